//! `scripts/fuzz iggy_0_8_replies`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("iggy_0_8_replies", data));
