//! `scripts/fuzz poller_replies`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("poller_replies", data));
