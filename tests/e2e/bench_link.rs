//! `tidegate bench relay`, `live` and `restart` across a link in network namespaces of its own.

use std::process::{Command, Output};

use tidegate::loopback::{Server, ServerOptions};

use crate::bench::{number, report, scratch};
use crate::support::require_program;

const SMALL: &str = "relay --record 100 --messages 2000 --runs 1 --link-round-trip 10";

/// Runs a shell script as root of a user namespace; `$0` is the program.
fn in_user_namespace(script: &str) -> Output {
    let mut command = Command::new(require_program("unshare"));
    command.args(["--map-root-user", "sh", "-c", script, env!("CARGO_BIN_EXE_tidegate")]);
    command.output().expect("the program unshare")
}

/// Whether this machine allows a link, judged without the program. Otherwise reports `test` as
/// skipped.
pub fn has_link(test: &str) -> bool {
    require_program("ip");
    let script = ": <>/dev/net/tun && echo 1 >/proc/sys/net/ipv4/tcp_no_metrics_save";
    let is_allowed = ["--net", "--map-root-user"].into_iter().any(|flag| {
        let output = Command::new(require_program("unshare"))
            .args([flag, "--net", "sh", "-c", script])
            .output();
        output.expect("the program unshare").status.success()
    });
    if !is_allowed {
        crate::support::skipped(test, "the kernel refuses network namespaces or /dev/net/tun");
    }
    is_allowed
}

#[test]
fn a_message_takes_at_least_the_delay_of_a_lossy_link() {
    if !has_link("a_message_takes_at_least_the_delay_of_a_lossy_link") {
        return;
    }
    for far in ["up", "down --tls"] {
        let line = format!("{SMALL} --size 200 --latency 1 --link-loss 0.5 --link-far {far}");
        let report = report(&scratch(), &line);
        let link = &report["machine"]["link"];
        assert!(number(&link["measured_round_trip_ms"]) >= 10.0, "{link:#}");
        assert!(number(&report["ours"]["p50_us"]) >= 5_000.0, "one way: {report:#}");
        assert!(number(&report["peer"]["messages_per_second"]) > 0.0, "{report:#}");
        assert_eq!(link["congestion_control"], "cubic");
        assert_eq!(link["tcp_rmem"], "4096 131072 6291456");
        assert_eq!(link["tcp_wmem"], "4096 16384 4194304");
        let limit = std::fs::read_to_string("/proc/sys/net/core/wmem_max").ok();
        assert_eq!(link["wmem_max"].as_str(), limit.as_deref().map(str::trim));
        for side in [&report["ours"], &report["peer"]] {
            // Every message counts, because the time runs from the launch.
            let messages = number(&side["messages_per_second"]) * number(&side["seconds"]);
            assert!((messages - 2_000.0).abs() < 100.0, "{side:#}");
            assert!(number(&side["start_megabytes"]) <= 0.4, "{side:#}");
        }
    }
}

#[test]
fn a_limited_link_carries_the_lines_of_a_file_and_counts_its_bytes() {
    if !has_link("a_limited_link_carries_the_lines_of_a_file") {
        return;
    }
    let dir = scratch();
    let file = dir.path().join("payloads.jsonl");
    std::fs::write(&file, format!("{}\n{}\n", "a".repeat(100), "b".repeat(300))).expect("a file");
    let report =
        report(&scratch(), &format!("{SMALL} --link-rate 8Mbit --payloads {}", file.display()));
    let machine = &report["machine"];
    assert_eq!([&machine["size"], &machine["payloads"]["lines"]], [200, 2], "{machine:#}");
    assert_eq!(machine["link"]["bits_per_second"], 8_000_000);
    for side in [&report["ours"], &report["peer"]] {
        assert!(number(&side["link_bytes_per_message"]) > 248.0, "{side:#}");
        assert!(number(&side["neighbour_round_trip_ms"]) >= 10.0, "{side:#}");
    }
}

#[test]
fn downloads_run_beside_both_sides_and_their_bytes_do_not_count() {
    if !has_link("downloads_run_beside_both_sides") {
        return;
    }
    for far in ["up", "down"] {
        let link = "--link-rate 20 --link-jitter 2 --link-queue 30 --link-downloads 2";
        let report = report(&scratch(), &format!("{SMALL} --size 500 {link} --link-far {far}"));
        let link = &report["machine"]["link"];
        assert_eq!([&link["jitter_ms"], &link["queue_ms"], &link["downloads"]], [2, 30, 2]);
        for side in [&report["ours"], &report["peer"]] {
            assert!(number(&side["download_share_percent"]) > 0.0, "{side:#}");
        }
        // A message has 548 bytes, and the downloads would add about twice as many.
        let bytes = number(&report["ours"]["link_bytes_per_message"]);
        assert!((548.0..1_200.0).contains(&bytes), "{report:#}");
    }
}

#[test]
fn a_gateway_saves_bytes_of_events_but_not_of_random_payloads() {
    if !has_link("a_gateway_saves_bytes_of_events") {
        return;
    }
    let bytes = |flags: &str| {
        let report = report(&scratch(), &format!("{SMALL} --gateway {flags}"));
        assert_eq!(report["machine"]["peer"], "baseline");
        ["ours", "peer"].map(|side| number(&report[side]["link_bytes_per_message"]))
    };
    let [packed, plain] = bytes("--events --link-far up");
    assert!(packed < plain / 2.0, "{packed} and {plain} bytes per message");
    let [packed, _] = bytes("--size 300 --link-far down");
    assert!(packed > 300.0, "{packed} bytes per message");
}

#[test]
fn named_servers_are_reached_across_a_link() {
    if !has_link("named_servers_are_reached_across_a_link") {
        return;
    }
    let servers = [(); 2].map(|()| Server::start(ServerOptions::default()).expect("a port"));
    let [up, down] = servers.each_ref().map(Server::address);
    let line = format!("{SMALL} --events --link-congestion reno --up {up} --down {down}");
    let machine = &report(&scratch(), &line)["machine"];
    assert_eq!([&machine["servers"], &machine["link"]["congestion_control"]], ["real", "reno"]);
}

#[test]
fn live_traffic_lags_by_at_least_half_the_round_trip() {
    if !has_link("live_traffic_lags_by_at_least_half_the_round_trip") {
        return;
    }
    let servers = [(); 2].map(|()| Server::start(ServerOptions::default()).expect("a port"));
    let [up, down] = servers.each_ref().map(Server::address);
    let check = |flags: &str| {
        let small = "live --topics 3 --sends 50 --seconds 1 --runs 1 --link-round-trip 10";
        let report = report(&scratch(), &format!("{small} {flags}"));
        let times = ["half_round_trip", "p50", "p90", "p99", "max"];
        let times = times.map(|name| number(&report[format!("{name}_ms")]));
        assert!(times[0] == 5.0 && times.is_sorted(), "{report:#}");
        assert!(number(&report["messages_per_second"]) <= 200.0, "{report:#}");
        assert_eq!(report["machine"]["link"]["bits_per_second"], 100_000_000);
        let stored = number(&report["stored_bytes_per_message"]);
        assert!((180.0..300.0).contains(&stored), "{report:#}");
        // Only a gateway can carry a message in fewer bytes than its payload has.
        let least = if report["machine"]["gateway"] == true { 16.0 } else { 150.0 };
        assert!(number(&report["link_bytes_per_message"]) > least, "{report:#}");
    };
    let named = format!("--up {up} --down {down}");
    std::thread::scope(|scope| {
        for flags in ["--server-version 0.10 --busy 500", "--gateway --link-far down", &named] {
            scope.spawn(move || check(flags));
        }
    });
}

#[test]
fn a_restart_takes_some_round_trips_and_a_crash_the_settle_time_too() {
    if !has_link("a_restart_takes_some_round_trips_and_a_crash_the_settle_time_too") {
        return;
    }
    let report = report(&scratch(), "restart --topics 3 --seconds 1 --runs 1 --link-round-trip 50");
    let row = &report["rows"][0];
    assert_eq!(row["topics"], 3, "{report:#}");
    for (name, least) in [
        ("first_start_seconds", 0.15),
        ("restart_seconds", 0.15),
        ("crash_seconds", 2.0),
        ("idle_bytes_per_second", 1.0),
    ] {
        assert!(number(&row[name]) >= least, "{name}: {report:#}");
    }
}

#[test]
fn live_traffic_beyond_a_limit_is_refused_with_a_remedy() {
    for (flags, remedy) in [
        ("--topics 4000 --partitions 5", "lower --topics or --partitions"),
        ("--sends 100000 --record 1000", "lower --seconds"),
        ("--up 127.0.0.1:1 --down 127.0.0.1:2 --server-version 0.10", "cannot be used with"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
        let output = command.args(["bench", "live"]).args(flags.split(' ')).output();
        let Output { status, stderr, .. } = output.expect("the binary");
        let words = String::from_utf8_lossy(&stderr);
        assert!(status.code() == Some(2) && words.contains(remedy), "{flags}: {status}, {words}");
    }
}

#[test]
fn a_refused_namespace_is_explained() {
    // The limit holds only within the test's own user namespace.
    let script = "echo 0 >/proc/sys/user/max_net_namespaces || exit 99; exec \"$0\" bench";
    if !in_user_namespace(&format!("{script} --help")).status.success() {
        return crate::support::skipped("a_refused_namespace_is_explained", "no user namespaces");
    }
    let output = in_user_namespace(&format!("{script} {SMALL}"));
    let words = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{words}");
    assert!(words.contains("the kernel refuses a network namespace"), "{words}");
    assert!(words.contains("run as root, or allow unprivileged user namespaces"), "{words}");
}
