#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| claimlock_domain::fuzzing::fingerprint(data));
