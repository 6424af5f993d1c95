//! A state directory that a release has written opens whole.
//!
//! `tests/golden/state/<version>/` is such a directory without its locks, and `<version>.json` is
//! what `state show --json` of that release has printed, without `files`.

mod release_0_7_0;
mod release_0_8_0;
mod servers;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tidegate::batch::TopicName;

use crate::support::stage::limit;
use crate::support::{Daemon, Home, Port, eventually, when};

struct Release {
    version: &'static str,
    /// The names of the two clusters, upstream first.
    clusters: [&'static str; 2],
    sources: &'static str,
}

/// The mirror `dr` has copied two topics, of which `scratch` was then deleted and retired. The
/// capture `shop` was stopped in a repair, between the TRUNCATE of `users` and that table's rows.
const V0_6_0: Release = Release {
    version: "0.6.0",
    clusters: ["east", "destination"],
    sources: r#"
[sources.dr]
kind = "iggy"
from = "east"
to = "destination"
include = [{ stream = "live", topic = "*" }]
reset_grace = "10m"

[sources.shop]
kind = "postgres_cdc"
require_durable = "warn"
to = "destination"
connection = "postgresql://tidegate@$POSTGRES/shop"
tables = ["public.*"]
snapshot = "initial"
row_headers = true
max_repair_bytes = "256MiB"
routing = { stream_template = "shop", topic_template = "{table}" }
"#,
};

/// * `dr` has followed a purge and a recreation, retired `scratch`, and synced consumer groups.
/// * `back` has failed back, without the deleted topic `gone` and the purged part of `emptied`.
/// * `held` has stopped at the nonempty destination `busy`, and must copy `again` once more.
/// * `hooks` has made seven dead letters, and replayed the three refunds among them.
/// * `shop` has captured a plain table and a partitioned one.
const V0_7_0: Release = Release {
    version: "0.7.0",
    clusters: ["east", "west"],
    sources: r#"
[sources.dr]
kind = "iggy"
from = "east"
to = "west"
include = [{ stream = "live", topic = "*" }]
on_history_changed = "follow"
sync_consumer_offsets = true
discovery_interval = "1s"
consumer_offsets_interval = "1s"

[sources.back]
kind = "iggy"
from = "east"
to = "west"
include = [{ stream = "site", topic = "*" }]
on_history_changed = "follow"
sync_consumer_offsets = true
discovery_interval = "1s"
consumer_offsets_interval = "1s"

[sources.held]
kind = "iggy"
from = "east"
to = "west"
include = [{ stream = "jobs", topic = "*" }]
on_history_changed = "follow"
sync_consumer_offsets = true
discovery_interval = "1s"
consumer_offsets_interval = "1s"

[sources.hooks]
kind = "http"
require_durable = "warn"
to = "west"
listen = "$WEBHOOKS"
path = "/events"
allow_unauthenticated = true

[sources.hooks.transforms.route]
topic_field = "type"
default_stream = "hooks"
mapping = { order = "order", refund = "refund", signup = "signup", spam = "spam" }

[sources.hooks.transforms.unwrap_envelope]
field = "data"

[sources.hooks.routing.admission]
mode = "denylist"
denylist = [{ stream = "hooks", topic = "spam" }]
on_admission_failure = "dead_letter"
dead_letter = { stream = "hooks", topic = "dead" }

[sources.shop]
kind = "postgres_cdc"
require_durable = "warn"
to = "west"
connection = "postgresql://tidegate@$POSTGRES/shop"
tables = ["public.*"]
snapshot = "initial"
row_headers = true
max_repair_bytes = "256MiB"
routing = { stream_template = "shop", topic_template = "{table}" }
"#,
};

/// * `dr` has copied ten messages of each topic, and has retired `scratch`. While the destination
///   was away, it has seen five more messages of `behind`.
/// * `sorted` has routed three orders by a rule, and has made dead letters of two refunds.
const V0_8_0: Release = Release {
    version: "0.8.0",
    clusters: ["east", "west"],
    sources: r#"
[sources.dr]
kind = "iggy"
from = "east"
to = "west"
include = [{ stream = "live", topic = "*" }]
discovery_interval = "1s"
reset_grace = "2s"

[sources.sorted]
kind = "iggy"
from = "east"
to = "west"
include = [{ stream = "mixed", topic = "events" }]
require_durable = "warn"
reset_grace = "2s"

[sources.sorted.routing]
default_stream = "sorted"
default_topic = "order"
rules = [{ stream = "sorted", topic = "{field.kind}" }]

[sources.sorted.routing.admission]
mode = "allowlist"
allowlist = [{ stream = "sorted", topic = "order" }, { stream = "sorted", topic = "refund" }]
on_admission_failure = "dead_letter"
dead_letter = { stream = "sorted", topic = "dead" }
"#,
};

/// A home with the state of a release. Its Postgres server is down.
struct Upgrade {
    home: Home,
    _ports: [Port; 2],
}

impl Upgrade {
    fn new(release: &Release, clusters: [SocketAddr; 2]) -> Upgrade {
        let home = Home::new();
        copy_files(&golden(release.version), &home.state_dir());
        let [postgres, webhooks] = [Port::hold(), Port::hold()];
        let mut text = format!("[daemon]\nstate_dir = {:?}\nshards = 2\n", home.state_dir());
        text += &format!("[admin]\nlisten = '{}'\n", home.admin());
        let sources = release.sources.replace("$POSTGRES", &postgres.address().to_string());
        text += &sources.replace("$WEBHOOKS", &webhooks.address().to_string());
        for (cluster, address) in release.clusters.into_iter().zip(clusters) {
            text += &format!("[clusters.{cluster}]\naddress = '{address}'\n");
            text += "username = 'iggy'\npassword = 'iggy'\n";
        }
        fs::write(home.config_file(), text).unwrap();
        Upgrade { home, _ports: [postgres, webhooks] }
    }

    fn start(&self) -> Daemon {
        Daemon::start_written(&self.home, &[])
    }

    /// What a subcommand prints with `--json`.
    #[track_caller]
    fn ask(&self, words: &[&str], exit: i32) -> Value {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&[words, &["--json", "--config", &config]].concat());
        assert_eq!(code, exit, "{out}{err}");
        serde_json::from_str(&out).unwrap()
    }
}

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/state").join(name)
}

fn copy_files(from: &Path, to: &Path) {
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

fn source_status(daemon: &Daemon, key: &str) -> Option<Value> {
    daemon.status()?["sources"].as_array()?.iter().find(|it| it["key"] == key).cloned()
}

/// Waits until a partition of the topic has this reason code.
#[track_caller]
fn await_reason(daemon: &Daemon, source: &str, topic: &TopicName, reason: &str) {
    let is_it =
        |feed: &Value| feed["upstream"]["topic"] == *topic.topic && feed["reason"] == reason;
    eventually(limit(), &format!("reason {reason:?} of {topic}"), || {
        when(source_status(daemon, source)?["feeds"].as_array()?.iter().any(is_it))
    });
}

#[track_caller]
fn await_letters(daemon: &Daemon, source: &str, waiting: u64) {
    eventually(limit(), &format!("{waiting} waiting letters"), || {
        let count = &source_status(daemon, source)?["dead_letters"];
        when(count["waiting"] == waiting && count["expired"] == 0 && count["exact"] == true)
    });
}

/// Later releases may add fields. Those in `changing` are not compared.
#[track_caller]
fn assert_contains(seen: &Value, released: &Value, changing: &[&str]) {
    match released {
        Value::Object(fields) => {
            for (name, value) in fields.iter().filter(|it| !changing.contains(&it.0.as_str())) {
                assert_contains(&seen[name], value, changing);
            }
        }
        Value::Array(items) => {
            assert_eq!(seen.as_array().map(Vec::len), Some(items.len()), "{seen} for {released}");
            for (index, item) in items.iter().enumerate() {
                assert_contains(&seen[index], item, changing);
            }
        }
        _ => assert_eq!(seen, released),
    }
}

/// Compares `state show` with the release's, before and after a run during which all servers are
/// down.
fn assert_outlasts_a_run(release: &Release) -> Upgrade {
    let clusters = [Port::hold(), Port::hold()];
    let upgrade = Upgrade::new(release, clusters.each_ref().map(Port::address));
    let released = fs::read(golden(&format!("{}.json", release.version))).unwrap();
    let released = serde_json::from_slice(&released).unwrap();
    assert_contains(&upgrade.ask(&["state", "show"], 0), &released, &[]);

    let daemon = upgrade.start();
    // With upstream down, only the saved mark can tell the daemon of the deletion.
    await_reason(&daemon, "dr", &TopicName::new("live", "scratch"), "upstream_deleted");
    daemon.stop();
    let changing = ["shard", "sequence", "clean_stop", "errors"];
    assert_contains(&upgrade.ask(&["state", "show"], 0), &released, &changing);
    upgrade
}

#[test]
fn a_retired_topic_and_an_unfinished_repair_of_0_6_0_outlast_a_run() {
    assert_outlasts_a_run(&V0_6_0);
}

#[test]
fn the_positions_stops_and_watched_tables_of_0_7_0_outlast_a_run() {
    let upgrade = assert_outlasts_a_run(&V0_7_0);
    // `state show` omits a table's fingerprint, and whether a partition has rows.
    let files = (0..2).map(|shard| upgrade.home.state_dir().join(format!("shop.{shard}.state")));
    let saved: Vec<u8> = files.filter_map(|file| fs::read(file).ok()).flatten().collect();
    let fingerprint =
        "2 0 0 bf1ca8e2 84e1247a 8366446d fe5cd5a4 f1b63d16 61d84e45 e9ca40df 4 public.users";
    for entry in [fingerprint, "events_2\x000 0"] {
        assert!(String::from_utf8_lossy(&saved).contains(entry), "{entry:?}");
    }
}

#[test]
fn the_positions_of_0_8_0_outlast_a_run() {
    assert_outlasts_a_run(&V0_8_0);
}
