//! `scripts/fuzz iggy_frames`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("iggy_frames", data));
