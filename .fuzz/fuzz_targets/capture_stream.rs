//! `scripts/fuzz capture_stream`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("capture_stream", data));
