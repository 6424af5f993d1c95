//! `scripts/fuzz routing_rules`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("routing_rules", data));
