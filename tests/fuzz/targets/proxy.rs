//! libFuzzer's entry to the target `proxy`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_https::fuzz_proxy(input));
