//! `scripts/fuzz gateway_blocks`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("gateway_blocks", data));
