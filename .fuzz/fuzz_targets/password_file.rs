//! `scripts/fuzz password_file`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("password_file", data));
