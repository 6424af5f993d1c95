//! `scripts/fuzz plugin_replies`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("plugin_replies", data));
