//! `scripts/fuzz gateway_handshake`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("gateway_handshake", data));
