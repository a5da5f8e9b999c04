//! libFuzzer's entry to the target `transport`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_cluster::fuzz_transport(input));
