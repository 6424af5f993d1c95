//! `scripts/fuzz admin_address`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("admin_address", data));
