//! The notice of a test that does not run, in whole or in part.
//!
//! The test harness counts a test that returns early as passed. With the variable `CI` set, a skip
//! therefore fails unless [`ALLOWED_IN_CI`] lists it. The library's unit tests include this file.
#![allow(clippy::disallowed_methods)] // the environment and standard error

use std::io::Write;

/// What may be skipped on a machine that has everything installed, each with its reason.
const ALLOWED_IN_CI: [(&str, &str); 5] = [
    (
        "a_row_of_more_than_a_gigabyte_stops_the_loop_and_can_be_passed",
        "it takes 3 GB of memory; the soak switch runs it",
    ),
    // These three parts apply to server 0.9 only, and run in the suite for that release.
    (
        "a_leader_that_leads_to_another_cluster_makes_nothing_there",
        "no finding: on 0.10 a foreign node refuses the session",
    ),
    (
        "the_end_is_read_where_it_is_certain_in_a_cluster_of_several_nodes",
        "the vote: on 0.10 only a primary shows the end",
    ),
    ("the distance between probes", "on 0.10 a probe without an answer is written twice"),
    // This test needs a Postgres older than 17, and a newer distribution has no such package.
    ("failover_version", "the installed server has such slots"),
];

/// Says why a test, or a part of it, is not run here. With `CI` set, it panics unless the skip is
/// in [`ALLOWED_IN_CI`].
#[track_caller]
pub fn skipped(what: &str, why: &str) {
    // Print past the test harness, which hides the output of passing tests.
    let _ = std::io::stderr().write_all(format!("skipped: {what}: {why}\n").as_bytes());
    let is_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
    assert!(
        !is_ci || ALLOWED_IN_CI.contains(&(what, why)),
        "CI is set, so this skip is a failure: {what}: {why}. Provide what the test needs, or \
         list the skip with its reason in tests/support/skip.rs"
    );
}
