//! `scripts/fuzz state_file`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("state_file", data));
