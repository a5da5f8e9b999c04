//! libFuzzer's entry to the target `tunnel`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_exec::fuzz_tunnel(input));
