//! `scripts/fuzz dead_letters`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("dead_letters", data));
