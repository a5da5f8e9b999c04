//! libFuzzer's entry to the target `keys-socket`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_keys_socket::fuzz_keys_socket(input));
