//! libFuzzer's entry to the target `deploy`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_cluster_model::fuzz_deploy(input));
