//! `scripts/fuzz iggy_records`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("iggy_records", data));
