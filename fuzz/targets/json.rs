#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| claimlock::rpc::fuzzing::json(data));
