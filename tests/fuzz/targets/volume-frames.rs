//! libFuzzer's entry to the target `volume-frames`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| berth_volumes::fuzz_volume_frames(input));
