//! `scripts/fuzz etcd_records`

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidegate::fuzz::run("etcd_records", data));
