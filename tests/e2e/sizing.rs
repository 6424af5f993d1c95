//! The shards and buffers that a daemon chooses, and the benchmark of their placement.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::support::{Config, Daemon, Home, Pair, eventually, skipped, unique_topic, when};

const LIMIT: std::time::Duration = std::time::Duration::from_secs(120);

fn json(home: &Home, arguments: &[&str]) -> Value {
    let (code, out, err) = home.run(arguments);
    assert_eq!(code, 0, "{out}{err}");
    serde_json::from_str(&out).expect("one JSON object")
}

#[test]
fn check_show_the_log_and_the_status_agree_on_the_effective_sizes() {
    let (pair, home) = (Pair::start(), Home::new());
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
