//! `scripts/fuzz iggy_checksum`

#![no_main]

#[path = "../../tests/library/fuzz/targets/mod.rs"]
#[allow(dead_code, reason = "a program has one target")]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::iggy::checksum(data));
