//! `scripts/fuzz test_decoding`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("test_decoding", data));
