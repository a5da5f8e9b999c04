//! libFuzzer's entry to the target `dockerfile`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_images::fuzz_dockerfile(input));
