#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| claimlock::testing::fuzz_json(data));
