//! The shards and buffers that a daemon chooses, and the benchmark of their placement.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::process::Command;

use serde_json::Value;

use crate::support::{Config, Daemon, Home, Pair, Port, eventually, skipped, unique_topic, when};

const LIMIT: std::time::Duration = std::time::Duration::from_secs(120);

fn json(home: &Home, arguments: &[&str]) -> Value {
    let (code, out, err) = home.run(arguments);
    assert_eq!(code, 0, "{out}{err}");
    serde_json::from_str(&out).expect("one JSON object")
}

#[test]
fn check_show_the_log_and_the_status_agree_on_the_effective_sizes() {
    let pair = Pair::start();
    let home = Home::new();
    let config = Config::new(&pair).topic(&unique_topic("sizing"));
    let daemon = Daemon::start(&home, &config.daemon("shards", "auto"));
    let file = home.config_file().display().to_string();
    let report = json(&home, &["check", "--offline", "--json", "--config", &file]);
    let [shards, bytes] =
        ["shards", "max_buffered_bytes"].map(|key| report[key].as_u64().expect("a number"));
    daemon.says(&format!("\"max_buffered_bytes\":{bytes},"));
    eventually(LIMIT, "the buffers of every shard", || {
        let status = daemon.status()?;
        let all = status["shards"].as_array()?;
        let parts: BTreeSet<_> = all.iter().map(|it| it["buffer_limit_bytes"].as_u64()).collect();
        when(all.len() as u64 == shards && parts == [Some(bytes / shards)].into())
    });
    let (_, _, checked) = home.run(&["check", "--offline", "--config", &file]);
    assert!(checked.contains(&format!("on this machine: shards = {shards}, ")), "{checked}");
    let (_, shown, _) = home.run(&["config", "show", "--config", &file]);
    assert!(shown.contains("max_buffered_bytes = \"auto\"  # default"), "{shown}");
    let line = checked.lines().find_map(|line| line.split_once("on this machine")).unwrap().1;
    assert!(shown.contains(&format!("# on this machine{line}\n")), "{shown}");
}

/// Starts `program` in namespaces whose files of cgroup v1 and v2 show a quota of `cpus`.
fn under_quota(cpus: usize, program: &str) -> Command {
    let script = format!(
        "mount -t tmpfs none /sys/fs/cgroup && (cd /sys/fs/cgroup && mkdir cpu && \
         echo {cpus}000 > cpu/cpu.cfs_quota_us && echo 1000 > cpu/cpu.cfs_period_us && \
         echo cpu > cgroup.controllers && echo {cpus}000 1000 > cpu.max) && exec \"$@\""
    );
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "--cgroup", "sh", "-c", &script, "sh", program]);
    command
}

/// Whether a thread of the process may run on one CPU only.
fn has_pinned_thread(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten();
    let all = String::from_iter(
        threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("status"))),
    );
    let mut masks = all.lines().filter_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    masks.any(|mask| mask.trim().parse::<u16>().is_ok())
}

#[test]
fn a_daemon_and_a_gateway_pin_only_if_their_quota_covers_the_allowed_cpus() {
    const PROGRAM: &str = env!("CARGO_BIN_EXE_tidegate");
    let allowed = tidegate::internals::allowed_cpus().expect("a mask").len();
    if allowed < 2 || !under_quota(1, "true").status().is_ok_and(|status| status.success()) {
        return skipped("a CPU quota", "it needs two CPUs, and user namespaces");
    }
    for (quota, is_pinned) in [(allowed - 1, false), (allowed, true)] {
        let pair = Pair::start();
        let home = Home::new();
        let port = Port::hold();
        let config = Config::new(&pair).topic(&unique_topic("quota")).daemon("shards", 1);
        std::fs::write(home.config_file(), config.text(&home)).expect("a file");
        let daemon = Daemon::start_command(under_quota(quota, PROGRAM), &home, &[]);
        let cpu = eventually(LIMIT, "a report of the shard", || {
            let shard = daemon.status()?["shards"][0].clone();
            (shard["buffer_limit_bytes"].as_u64()? > 0).then(|| shard["cpu"].as_u64())
        });
        assert_eq!(cpu.is_some(), is_pinned);

        let mut command = under_quota(quota, PROGRAM);
        command.args(["gateway", "--login-timeout=1ms", "--to", &pair.down.address()]);
        command.arg(format!("--listen={}", port.address()));
        let gateway = Daemon::spawn(command, &home);
        let _idle = eventually(LIMIT, "the gateway", || TcpStream::connect(port.address()).ok());
        // A shard that resets a connection is past the point at which it pins itself.
        gateway.says("login_timeout");
        for process in [daemon, gateway] {
            process.says(&format!("\"pinned\":{is_pinned}"));
            assert_eq!(has_pinned_thread(process.id()), is_pinned);
        }
    }
}

#[test]
fn bench_placement_reports_both_placements_of_every_case() {
    if std::thread::available_parallelism().map_or(1, usize::from) < 2 {
        return skipped("two shards", "this process may run on one CPU only");
    }
    let line = "bench placement --window 1 --round-trip 1 --rate 20 --runs 1 --json";
    let report = json(&Home::new(), &line.split(' ').collect::<Vec<_>>());
    let cases = report["cases"].as_array().expect("cases");
    assert_eq!(cases.len(), 4, "{report}");
    for case in cases {
        let is_positive = |value: &Value| value.as_f64().is_some_and(|number| number > 0.0);
        assert!(is_positive(&case["ratio"]), "{case}");
        for side in [&case["together"], &case["apart"]] {
            assert!(is_positive(&side["megabytes_per_second"]), "{case}");
            assert!(side["shard_running_percent"].is_number(), "{case}");
        }
    }
}
