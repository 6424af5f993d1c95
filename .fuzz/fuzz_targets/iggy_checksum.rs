//! `scripts/fuzz iggy_checksum`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("iggy_checksum", data));
