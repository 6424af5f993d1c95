//! Runs each fuzz target as an ordinary test, on the inputs that once broke it, on its seed inputs,
//! and on mutations of those.
#![allow(clippy::disallowed_methods, reason = "the runner has files and a clock")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::recorded_tests::runner;
use super::{TARGETS, run, target};

fn fuzz(name: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    assert!(root.join(format!(".fuzz/fuzz_targets/{name}.rs")).is_file(), "no program");
    let (_, check, seeds) = target(name);
    let mut seeds = seeds();
    for (nth, seed) in seeds.iter().enumerate() {
        assert!(check(seed), "{name} refuses seed {nth}");
    }
    let crashes = fs::read_dir(root.join("tests/fuzz/crashes").join(name));
    for entry in crashes.into_iter().flatten().flatten() {
        seeds.push(fs::read(entry.path()).expect("a file"));
    }
    runner::run((name, |data: &[u8]| run(name, data)), &seeds, Duration::from_millis(500));
}

/// `scripts/fuzz` runs this.
#[test]
#[ignore = "writes .fuzz/corpus"]
fn recordings_are_written_out() {
    for (name, _, seeds) in TARGETS {
        runner::write_corpus(name, &seeds());
    }
}

#[test]
fn plugin_replies() {
    fuzz("plugin_replies");
}

#[test]
fn poller_replies() {
    fuzz("poller_replies");
}

#[test]
fn etcd_records() {
    fuzz("etcd_records");
}

#[test]
fn log_files() {
    fuzz("log_files");
}

#[test]
fn mqtt_packets() {
    fuzz("mqtt_packets");
}

#[test]
fn mqtt_spool() {
    fuzz("mqtt_spool");
}

#[test]
fn dead_letters() {
    fuzz("dead_letters");
}

#[test]
fn webhooks() {
    fuzz("webhooks");
}

#[test]
fn gateway_blocks() {
    fuzz("gateway_blocks");
}

#[test]
fn gateway_handshake() {
    fuzz("gateway_handshake");
}

#[test]
fn routing_rules() {
    fuzz("routing_rules");
}

#[test]
fn table_templates() {
    fuzz("table_templates");
}

#[test]
fn iggy_0_8_replies() {
    fuzz("iggy_0_8_replies");
}
