//! `scripts/fuzz log_files`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("log_files", data));
