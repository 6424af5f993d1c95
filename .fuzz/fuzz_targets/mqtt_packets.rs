//! `scripts/fuzz mqtt_packets`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("mqtt_packets", data));
