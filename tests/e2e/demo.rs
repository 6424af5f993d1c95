//! `tidegate demo`, run as a user would.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::{eventually, when};
use serde_json::Value;
use tidegate::internals::{Ended, Process, Signal};

const LIMIT: Duration = Duration::from_secs(120);

/// The demonstration with a directory of its own for its temporary files.
fn demo(directory: &Path, arguments: &[&str], environment: &[(&str, &str)]) -> Process {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.arg("demo").args(arguments).env("TMPDIR", directory);
    command.envs(environment.iter().copied());
    Process::spawn(command).expect("the binary")
}

/// Waits for the process to end, and returns its status and output.
fn end(mut process: Process) -> (Ended, String) {
    let ended = process.wait(LIMIT).expect("an end within two minutes");
    // Ended already: this only waits for the rest of its output.
    process.kill();
    (ended, process.lines().join("\n"))
}

fn is_empty(directory: &Path) -> bool {
    std::fs::read_dir(directory).expect("a directory").next().is_none()
}

#[test]
fn the_demonstration_loses_duplicates_and_reorders_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let arguments = ["--json", "--messages", "60000", "--partitions", "5"];
    let (ended, output) = end(demo(directory.path(), &arguments, &[]));
    assert!(ended.status.success(), "{}: {output}", ended.status);
    let result: Value = serde_json::from_str(&output).expect("one JSON object");
    let keys: BTreeSet<_> = result.as_object().expect("an object").keys().cloned().collect();
    let documented = [
        "cpu_seconds_per_million",
        "duplicates",
        "kills",
        "kills_with_unacked_sends",
        "lost",
        "megabytes_per_second",
        "messages",
        "messages_per_second",
        "reordered",
    ];
    assert_eq!(keys, documented.map(str::to_owned).into());
    assert_eq!(result["messages"], 60_000);
    for key in ["lost", "duplicates", "reordered"] {
        assert_eq!(result[key], 0, "{result}");
    }
    assert_eq!((&result["kills"], &result["kills_with_unacked_sends"]), (&2.into(), &2.into()));
    for key in ["messages_per_second", "megabytes_per_second", "cpu_seconds_per_million"] {
        assert!(result[key].as_f64().is_some_and(|figure| figure > 0.0), "{result}");
    }
    assert!(is_empty(directory.path()), "temporary files stay behind");
}

#[test]
fn the_demonstration_is_exact_between_releases_in_both_directions() {
    for (from, to) in [("0.9", "0.10"), ("0.10", "0.9")] {
        let directory = tempfile::tempdir().expect("a directory");
        let arguments = ["--from", from, "--to", to, "--messages", "20000", "--partitions", "3"];
        let (ended, output) = end(demo(directory.path(), &arguments, &[]));
        assert!(ended.status.success(), "{}: {output}", ended.status);
        for line in [
            &format!("Iggy {from} to {to}"),
            "compared   20,000 messages",
            "lost 0, duplicated 0, reordered 0",
            "kills      2, of which 2 with unacked sends",
        ] {
            assert!(output.contains(line), "{line}: {output}");
        }
    }
}

#[test]
fn a_kept_demonstration_answers_until_it_is_told_to_stop() {
    let directory = tempfile::tempdir().expect("a directory");
    let process = demo(directory.path(), &["--keep", "--messages", "2000"], &[]);
    let shown = eventually(LIMIT, "the admin address", || {
        process.lines().into_iter().find(|line| line.starts_with("running"))
    });
    let url = shown.split_whitespace().find(|word| word.ends_with("/status"));
    let address = url.and_then(|url| url.strip_prefix("http://")?.strip_suffix("/status"));
    let address = address.expect("an address");
    std::net::TcpStream::connect(address).expect("the mirror still runs");
    process.signal(Signal::Term);
    let address = address.to_owned();
    let (ended, output) = end(process);
    assert!(ended.status.success(), "{}: {output}", ended.status);
    assert!(std::net::TcpStream::connect(address).is_err(), "the mirror is gone");
    assert!(is_empty(directory.path()), "temporary files stay behind");
}

#[test]
fn a_mirror_that_cannot_run_is_shown_with_its_last_words() {
    let directory = tempfile::tempdir().expect("a directory");
    let nonsense = [("TIDEGATE_FAULT_FILES", "nonsense")];
    let (ended, output) = end(demo(directory.path(), &["--messages", "1000"], &nonsense));
    assert_eq!(ended.status.code(), Some(1), "{output}");
    assert!(output.contains("the mirror ended with"), "{output}");
    assert!(output.contains("TIDEGATE_FAULT_FILES"), "{output}");
    assert!(is_empty(directory.path()), "temporary files stay behind");
}

#[test]
fn an_interrupted_demonstration_leaves_nothing_behind() {
    let directory = tempfile::tempdir().expect("a directory");
    let process = demo(directory.path(), &["--messages", "3000000"], &[]);
    eventually(LIMIT, "the brokers", || when(!is_empty(directory.path())));
    process.signal(Signal::Term);
    let (ended, output) = end(process);
    assert_eq!(ended.status.code(), Some(1), "{output}");
    assert!(output.contains("interrupted while waiting for the backlog"), "{output}");
    assert!(is_empty(directory.path()), "temporary files stay behind");
}

#[test]
fn every_webhook_of_the_routing_demo_is_in_its_topic() {
    let directory = tempfile::tempdir().expect("a directory");
    let arguments = ["routing", "--json", "--webhooks", "1000"];
    let (ended, output) = end(demo(directory.path(), &arguments, &[]));
    assert!(ended.status.success(), "{}: {output}", ended.status);
    let result: Value = serde_json::from_str(&output).expect("one JSON object");
    let topics = result["topics"].as_array().expect("topics");
    let column = |name: &str| topics.iter().map(|topic| topic[name].clone()).collect::<Vec<_>>();
    assert_eq!(column("topic"), ["users", "orders", "shipments", "payments", "webhooks.unknown"]);
    assert_eq!(column("arrived"), [200, 400, 200, 100, 100]);
    // Each kill meets a full wave of requests, and the first one also a stored send.
    assert!(result["retries"].as_u64() >= Some(32), "{result}");
    assert!(column("repeated").iter().any(|count| *count != 0), "{result}");
    assert!(is_empty(directory.path()));
}

#[test]
fn the_link_demo_makes_two_exact_copies_and_the_gateway_saves_most_bytes() {
    let directory = tempfile::tempdir().expect("a directory");
    let arguments = ["link", "--json", "--events", "4100", "--mbit", "20"];
    let (ended, output) = end(demo(directory.path(), &arguments, &[]));
    assert!(ended.status.success(), "{}: {output}", ended.status);
    let result: Value = serde_json::from_str(&output).expect("one JSON object");
    let [direct, packed] = ["without_gateway", "with_gateway"].map(|name| {
        let run = &result[name];
        assert!(run["exact"] == true && run["events_per_second"].as_f64() > Some(0.0), "{result}");
        run["link_bytes"].as_u64().expect("a count")
    });
    assert_eq!(result["events"], 4_100);
    // An event has more than 130 bytes of payload and 48 of header, of which 16 cannot shrink.
    assert!(direct > 4_100 * 178 && (4_100 * 16..direct / 2).contains(&packed), "{result}");
    assert!(is_empty(directory.path()));
}

#[test]
fn the_failover_demo_accounts_for_every_message() {
    let directory = tempfile::tempdir().expect("a directory");
    let (ended, output) = end(demo(directory.path(), &["failover", "--json"], &[]));
    assert!(ended.status.success(), "{}: {output}", ended.status);
    // Only east has 80 messages. The group reads 50 of them, in the partition where it lags.
    let expected = serde_json::json!({
        "produced": 16_200, "consumed": 16_050, "repeated": 200, "only_old_primary": 30,
        "destroyed": 120, "unaccounted": 0, "false_claims": [],
    });
    assert_eq!(serde_json::from_str::<Value>(&output).expect("one JSON object"), expected);
    assert!(is_empty(directory.path()));
}
