//! libFuzzer's entry to the target `ssh-streams`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_cli::fuzz_ssh_streams(input));
