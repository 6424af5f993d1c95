//! `scripts/fuzz iggy_relay`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("iggy_relay", data));
