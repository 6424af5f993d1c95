//! `scripts/fuzz mqtt_spool`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("mqtt_spool", data));
