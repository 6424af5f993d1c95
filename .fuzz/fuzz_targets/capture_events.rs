//! `scripts/fuzz capture_events`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("capture_events", data));
