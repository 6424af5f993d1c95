//! `scripts/fuzz mirror_events`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("mirror_events", data));
