//! Runs every fuzz target as a test: each input that ever caused a failure, every recording, and
//! then mutated recordings for a bounded time. The programs in `.fuzz/` call the same functions.
//!
//! `TIDEGATE_SEED=N` repeats a run, `TIDEGATE_FUZZ_SECONDS=N` sets its duration, and
//! `TIDEGATE_FUZZ_TARGET` selects one target. A failing input is written to `target/fuzz/`; move it
//! to `tests/fuzz/crashes/<target>/` once the bug is fixed.
#![allow(clippy::disallowed_methods, reason = "the runner has files and a clock")]

mod corpus;
mod mutate;
pub mod runner;

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::recorded::{self as targets, TARGETS};
use runner::call;

/// The default duration per target.
const TIME: Duration = Duration::from_millis(1_500);

#[test]
fn every_target_has_a_corpus_and_a_program() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let programs = fs::read_to_string(root.join(".fuzz/Cargo.toml")).expect("a manifest");
    for (name, _) in TARGETS {
        assert!(corpus::seeds(name).len() > 1, "{name} has no recordings");
        assert!(programs.contains(&format!("name = \"{name}\"")), ".fuzz/ has no {name}");
        assert!(root.join(format!(".fuzz/fuzz_targets/{name}.rs")).is_file(), "{name}");
    }
    for entry in fs::read_dir(root.join("tests/fuzz/crashes")).into_iter().flatten().flatten() {
        let name = entry.file_name().into_string().expect("text");
        assert!(programs.contains(&format!("name = \"{name}\"")), "no target {name}");
    }
}

/// Writes what `cargo fuzz` begins with: `scripts/fuzz` runs this.
#[test]
#[ignore = "writes .fuzz/corpus"]
fn recordings_are_written_out() {
    for (name, _) in TARGETS {
        runner::write_corpus(name, &corpus::seeds(name));
    }
}

#[test]
fn choices_of_success_copy_everything() {
    let mirror = [vec![0], [13, 39].repeat(30), vec![3, 8, 0, 0], [13, 39].repeat(3)].concat();
    assert_eq!(targets::pipeline::run(&mirror), [14, 14]);
    let capture = [vec![0, 0], [15, 19].repeat(30), [9, 3, 5, 5, 5, 15, 19].repeat(4)].concat();
    let (end, told) = targets::capture::run(&capture);
    assert_eq!((end, told), (0x3000 + 4 * 0x60, end));
}

#[test]
fn recordings_of_the_relay_reach_large_records() {
    let seeds = corpus::seeds("iggy_relay");
    assert!(seeds.iter().any(|seed| targets::iggy::sent_as_they_lie(seed) > 0));
}

#[test]
fn inputs_that_once_broke_a_promise_do_not_any_more() {
    for target in TARGETS {
        for (file, input) in corpus::crashes(target.0) {
            call(target, &input, &file);
        }
    }
}

#[test]
fn no_input_breaks_a_promise() {
    for target in TARGETS {
        runner::run(target, &corpus::seeds(target.0), TIME);
    }
}

#[test]
fn any_bytes_to_the_admin_interface_are_answered_or_closed_and_change_nothing() {
    let mut rng = fastrand::Rng::with_seed(7);
    let seeds = corpus::seeds("admin");
    for round in 0..300 {
        let mut input = seeds[round % seeds.len()].clone();
        mutate::damage(&mut rng, &mut input, &seeds);
        call(("admin", targets::admin::request), &input, &format!("round {round}"));
    }
}
