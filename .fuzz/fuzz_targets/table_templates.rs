//! `scripts/fuzz table_templates`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("table_templates", data));
