//! libFuzzer's entry to the target `challenge`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_registry::fuzz_challenge(input));
