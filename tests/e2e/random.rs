//! `kind = "random"` with the real binary: messages, restarts, status, state and commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::{Crash, Fault, Scope, ServerVersion, Times};
use twox_hash::{XxHash3_64, XxHash3_128};

use crate::support::schema::violations;
use crate::support::stage::{Got, got_in, limit};
use crate::support::{
    ADMIN_TOKEN, Daemon, Home, Loopbacks, Pair, Port, Versions, eventually, skipped, throughout,
    unique_topic, when,
};

const STEADY: &str = "interval = \"10ms\"\nmessages_range = [5, 15]\n";

struct Rig {
    home: Home,
    pair: Pair,
    topic: TopicName,
}

impl Rig {
    fn new(keys: &str) -> Rig {
        let rig = Rig { home: Home::new(), pair: Pair::start(), topic: unique_topic("random") };
        rig.configure(keys);
        rig
    }

    fn configure(&self, keys: &str) {
        let TopicName { stream, topic } = &self.topic;
        self.configure_source(&format!(
            "kind = \"random\"\nto = \"down\"\nstream = {stream:?}\ntopic = {topic:?}\n{keys}"
        ));
    }

    fn configure_source(&self, source: &str) {
        let text = format!(
            "[daemon]\nstate_dir = {:?}\n[admin]\nlisten = \"{}\"\ntoken = {ADMIN_TOKEN:?}\n\
             [clusters.down]\naddress = {:?}\nusername = \"iggy\"\npassword = \"iggy\"\n\
             allow_untested_server = true\n[sources.load]\n{source}\n",
            self.home.state_dir().display().to_string(),
            self.home.admin(),
            self.pair.down.address(),
        );
        fs::write(self.home.config_file(), text).expect("written");
    }

    fn start(&self) -> Daemon {
        Daemon::start_written(&self.home, &[])
    }

    fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        let config = self.home.config_file().display().to_string();
        self.home.run(&[arguments, &["--config", &config]].concat())
    }

    fn messages(&self) -> Vec<Got> {
        got_in(&*self.pair.down, &self.topic).concat()
    }

    fn count(&self) -> u64 {
        self.pair.down.topic(&self.topic).map_or(0, |_| self.pair.down.end(&self.topic, 0))
    }

    fn wait_for(&self, count: u64) {
        eventually(limit(), &format!("{count} messages"), || when(self.count() >= count));
    }

    fn checkpoint(&self) -> Value {
        let (code, out, err) = self.run(&["state", "show", "--json"]);
        assert_eq!(code, 0, "{out}{err}");
        let shown: Value = serde_json::from_str(&out).expect("JSON");
        shown["sources"][0]["checkpoints"][0].clone()
    }

    fn state_file(&self) -> PathBuf {
        self.home.state_dir().join("load.0.state")
    }
}

/// The source in `/status`, once `is_it` holds.
fn source(daemon: &Daemon, what: &str, is_it: impl Fn(&Value) -> bool) -> Value {
    eventually(limit(), what, || Some(daemon.status()?["sources"][0].clone()).filter(&is_it))
}

fn json(daemon: &Daemon, path: &str) -> Value {
    serde_json::from_str(&daemon.get(path).expect("an answer").1).expect("JSON")
}

#[test]
fn slow_acks_enlarge_the_sends_unless_max_batch_bytes_is_set() {
    const LOAD: &str = "interval = \"0s\"\npayload_size = 100000\nmax_count = 200\n";
    fn count_sends(keys: &str) -> Option<u64> {
        let Loopbacks { pair, down, .. } = Loopbacks::start("slow acks")?;
        down.fault(Fault::Slow(Duration::from_millis(400)), Scope::sends(), Times::UntilCleared);
        let rig = Rig { home: Home::new(), pair, topic: unique_topic("random") };
        rig.configure(&format!("{LOAD}{keys}"));
        let _daemon = rig.start();
        eventually(limit(), "every ack", || when(down.acked().messages >= 200));
        assert_eq!(rig.count(), 200);
        Some(down.acked().sends)
    }
    // Ten or eleven messages make 1 MiB.
    let Some((auto, fixed)) = count_sends("").zip(count_sends("max_batch_bytes = \"1MiB\"")) else {
        return;
    };
    assert!(auto < 18 && fixed >= 18, "{auto} and {fixed} sends");
}

#[test]
fn replication_factor_is_applied_where_the_server_has_it_and_reported_where_not() {
    for (down, factor) in [(ServerVersion::V0_10, Some("2")), (ServerVersion::V0_9, None)] {
        let versions = Versions { down, ..Versions::chosen() };
        let Some(brokers) = Loopbacks::of("replication_factor", versions, 3) else { return };
        let rig = Rig { home: Home::new(), pair: brokers.pair, topic: unique_topic("random") };
        rig.configure(&format!("{STEADY}topic_defaults.replication_factor = 2"));
        let (_, out, err) = rig.run(&["check"]);
        assert_eq!(
            (out.clone() + &err).contains("replication_factor"),
            factor.is_none(),
            "{out}{err}"
        );
        let _daemon = rig.start();
        rig.wait_for(1);
        let options = rig.pair.down.topic(&rig.topic).expect("the topic").options;
        let option = options.iter().find(|it| it.key == "replication_factor");
        assert_eq!(option.map(|it| it.value.as_str()), factor);
    }
}

#[test]
fn messages_have_the_documented_payload_and_show_everywhere() {
    let rig = Rig::new(&format!("{STEADY}payload_size = 37\nmax_count = 123"));
    let mut daemon = rig.start();
    let shown = source(&daemon, "all messages", |source| source["totals"]["messages"] == 123);
    assert_eq!((&shown["kind"], &shown["status"]), (&"random".into(), &"Running".into()));
    assert_eq!((&shown["capture"], &shown["routed"]["messages"]), (&Value::Null, &123.into()));
    let schema = json(&daemon, "/status/schema.json");
    assert_eq!(violations(&schema, &schema, &json(&daemon, "/status"), "$"), [""; 0]);
    assert_eq!(daemon.get("/readyz").expect("an answer").0, 200);
    let row = &json(&daemon, "/connectors")[0];
    assert_eq!((&row["kind"], &row["messages"]), (&"random".into(), &123.into()));
    assert_eq!(json(&daemon, "/connectors/load/destinations")[0]["topic"], *rig.topic.topic);
    let metrics = daemon.get("/metrics").expect("metrics").1;
    for line in [
        "tidegate_source_status{source=\"load\",status=\"Running\"} 1\n",
        "tidegate_capture_messages_total{source=\"load\"} 123\n",
        "iggy_connector_messages_routed_total{connector_key=\"load\"} 123\n",
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
    for absent in ["tidegate_capture_lag_bytes{", "tidegate_mirror_messages_total{"] {
        assert!(!metrics.contains(absent), "{absent}: {metrics}");
    }
    daemon.says("running");
    assert!(daemon.terminate().status.success());
    daemon.says("final position");

    let messages = rig.messages();
    let ids: BTreeSet<_> = messages.iter().map(|it| it.payload["id"].as_str()).collect();
    assert_eq!((messages.len(), ids.len()), (123, 123));
    for Got { payload, .. } in &messages {
        let [id, title, name, text] =
            ["id", "title", "name", "text"].map(|key| payload[key].as_str().expect(key));
        assert_eq!((title, name, text.len()), ("Hello", "World", 37), "{payload}");
        assert!(text.bytes().all(|b| b.is_ascii_alphanumeric()), "{payload}");
        let groups: Vec<usize> = id.split('-').map(str::len).collect();
        assert_eq!((&groups[..], &id[14..15]), (&[8, 4, 4, 4, 12][..], "4"), "{payload}");
    }
    let saved = rig.checkpoint();
    assert_eq!((&saved["kind"], &saved["clean_stop"]), (&"random".into(), &true.into()));
    assert_eq!(saved["counters"]["messages"], 123);
    let (_, text, _) = rig.run(&["state", "show"]);
    assert!(text.contains("1 checkpoint\n") && text.contains("  random  "), "{text}");
    assert!(text.contains("123"), "{text}");
}

#[test]
fn max_count_is_exact_over_orderly_restarts() {
    let rig = Rig::new(&format!("{STEADY}max_count = 1500"));
    for count in [100, 400, 1500] {
        let daemon = rig.start();
        rig.wait_for(count);
        daemon.stop();
        assert_eq!(rig.checkpoint()["counters"]["messages"], rig.count());
    }
    let daemon = rig.start();
    let shown = source(&daemon, "running", |source| source["status"] == "Running");
    let detail = shown["routed"]["detail"].as_str().expect("a detail");
    assert!(detail.contains("max_count = 1500 is reached"), "{shown}");
    daemon.stop();
    let ids: BTreeSet<u128> = rig.messages().iter().map(|it| it.id).collect();
    assert_eq!((rig.count(), ids.len()), (1500, 1500));

    let (code, said, _) = rig.run(&["state", "reset", "--source", "load", "--yes"]);
    assert!(code == 0 && said.contains("unread ones are skipped if initial_offset"), "{said}");
    rig.configure("max_count = 5");
    let daemon = rig.start();
    rig.wait_for(1505);
    daemon.stop();
    assert_eq!(rig.count(), 1505);
}

#[test]
fn kills_lose_no_message_and_repeats_keep_their_ids() {
    let rig = Rig::new(&format!("{STEADY}max_count = 1500"));
    for count in [1, 200, 500, 800] {
        let daemon = rig.start();
        rig.wait_for(count);
        daemon.kill();
    }
    let daemon = rig.start();
    source(&daemon, "all messages", |source| source["totals"]["messages"] == 1500);
    daemon.stop();
    let mut payloads = BTreeMap::new();
    for Got { id, payload, .. } in rig.messages() {
        assert_eq!(*payloads.entry(id).or_insert_with(|| payload.clone()), payload);
    }
    assert_eq!(payloads.len(), 1500);
}

#[test]
fn the_largest_messages_arrive_at_full_speed_in_the_smallest_batches() {
    let keys = "interval = \"0s\"\nmessages_range = [1000000, 1000000]\npayload_size = 131072\n\
                max_batch_bytes = \"4KiB\"\nmax_count = 40";
    let rig = Rig::new(keys);
    let daemon = rig.start();
    rig.wait_for(40);
    daemon.stop();
    assert_eq!(rig.count(), 40);
}

#[test]
fn it_waits_at_the_send_window_while_the_destination_is_away() {
    let rig = Rig::new("interval = \"0s\"\nmax_batch_bytes = \"128KiB\"");
    let config = fs::read_to_string(rig.home.config_file()).expect("the configuration");
    let away = Port::hold();
    let config = config.replace(&rig.pair.down.address(), &away.address().to_string());
    fs::write(rig.home.config_file(), config).expect("written");
    let daemon = rig.start();
    let pending = |source: &Value| source["routed"]["pending"]["bytes"].as_u64().unwrap_or(0);
    source(&daemon, "a full window", |source| pending(source) >= 1 << 20);
    throughout(Duration::from_secs(1), "eight batches and a step", || {
        pending(&source(&daemon, "status", |_| true)) < 3 << 19
    });
    daemon.kill();
}

#[test]
fn it_can_be_paused_resumed_and_restarted_but_abandons_nothing() {
    let rig = Rig::new(STEADY);
    let daemon = rig.start();
    rig.wait_for(10);
    assert_eq!(daemon.order("/sources/load/pause").expect("an answer").0, 200);
    source(&daemon, "the pause", |source| source["routed"]["status"] == "Stopped");
    let count = rig.count();
    daemon.stop();
    let daemon = rig.start();
    source(&daemon, "the pause", |source| source["routed"]["reason"] == "paused");
    throughout(Duration::from_millis(200), "no message in a pause", || rig.count() == count);
    for command in ["resume", "restart"] {
        assert_eq!(daemon.order(&format!("/sources/load/{command}")).expect("an answer").0, 200);
        rig.wait_for(rig.count() + 100);
    }
    let body = r#"{"oldest": "0/1", "through": "current", "confirm": "load"}"#;
    let (code, answer) = daemon.post("/sources/load/cdc/abandon-batch", body).expect("an answer");
    assert!(code == 422 && answer.contains("only a capture"), "{code} {answer}");
    daemon.stop();
}

/// Changes the version of the checkpoint in a state file, and corrects the checksums.
fn raise_checkpoint_version(file: &mut [u8]) {
    // `kind` is an inline string of 8 bytes, and `version` follows it.
    let at = file.windows(8).position(|bytes| bytes == b"random\xff\xff").expect("the kind");
    file[at + 8] = 99;
    let length = u64::from_le_bytes(file[16..24].try_into().expect("8 bytes")) as usize;
    let sum = XxHash3_128::oneshot(&file[64..64 + length]);
    file[32..48].copy_from_slice(&sum.to_le_bytes());
    let sum = XxHash3_64::oneshot(&file[..56]);
    file[56..64].copy_from_slice(&sum.to_le_bytes());
}

#[test]
fn a_refused_checkpoint_stops_the_source_until_the_operator_decides() {
    let rig = Rig::new("max_count = 5");
    let daemon = rig.start();
    rig.wait_for(5);
    daemon.stop();
    let mut bytes = fs::read(rig.state_file()).expect("a state file");
    raise_checkpoint_version(&mut bytes);
    fs::write(rig.state_file(), &bytes).expect("written");

    let (code, out, _) = rig.run(&["check", "--offline"]);
    assert!(code != 0 && out.contains("state: sources.load") && out.contains("99"), "{out}");
    let daemon = rig.start();
    let shown = source(&daemon, "the error", |source| source["status"] == "Error");
    assert_eq!(shown["reason"], "state_unreadable");
    assert!(shown["detail"].as_str().is_some_and(|it| it.contains("99")), "{shown}");
    assert_eq!(daemon.order("/sources/load/restart").expect("an answer").0, 409);
    daemon.stop();
    assert!(fs::read(rig.state_file()).expect("a state file") == bytes && rig.count() == 5);

    rig.configure("max_count = 5\non_corrupt_state = \"reset\"");
    let daemon = rig.start();
    rig.wait_for(10);
    daemon.says("checkpoint discarded");
    daemon.stop();
    assert_eq!(rig.checkpoint()["counters"]["resets"], 1);
}

#[test]
fn entries_of_other_kinds_under_its_key_are_kept() {
    let rig = Rig::new("max_count = 5");
    let golden = include_bytes!("../golden/state/v5.state");
    let mut state = tidegate::statefile::format::decode(golden, "golden").expect("a state");
    state.source = "load".into();
    state.shard = 0;
    state.feeds = Vec::new();
    fs::write(rig.state_file(), state.encode()).expect("written");
    let slots = || {
        let shown: Value = serde_json::from_str(&rig.run(&["state", "show", "--json"]).1).unwrap();
        shown["sources"][0]["captures"].clone()
    };
    let before = slots();
    let (_, out, _) = rig.run(&["check", "--offline"]);
    assert!(out.contains("keeps WAL until it is dropped"), "{out}");
    let daemon = rig.start();
    rig.wait_for(5);
    daemon.stop();
    assert_eq!((slots(), &rig.checkpoint()["kind"]), (before, &"random".into()));
}

#[test]
fn a_mirror_does_not_overwrite_its_checkpoint() {
    let rig = Rig::new("max_count = 5");
    let daemon = rig.start();
    rig.wait_for(5);
    daemon.stop();
    let before = rig.checkpoint();
    rig.configure_source(
        "kind = \"iggy\"\nfrom = \"down\"\nto = \"down\"\n\
         include = [{ stream = \"a\", topic = \"b\", to_topic = \"c\" }]",
    );
    let (code, out, _) = rig.run(&["check", "--offline"]);
    assert!(code == 3 && out.contains("give the mirror another name"), "{code} {out}");
    let daemon = rig.start();
    let shown = source(&daemon, "the error", |source| source["status"] == "Error");
    assert!(shown["detail"].as_str().is_some_and(|it| it.contains("\"random\"")), "{shown}");
    daemon.stop();
    assert_eq!(rig.checkpoint(), before);
}

#[test]
fn the_other_commands_know_it() {
    let rig = Rig::new("");
    let (code, out, _) = rig.run(&["check"]);
    assert!(code == 0 && out.contains("it will be created"), "{out}");
    assert!(!out.contains("used by no source"), "{out}");
    let (code, _, err) =
        rig.run(&["route", "explain", "--source", "load", "--table", "t", "--row", "{}"]);
    assert!(code == 2 && err.contains("has no tables"), "{err}");
    let (code, _, err) = rig.run(&["state", "rebuild", "--source", "load"]);
    assert!(code == 2 && err.contains("only a mirror's position"), "{err}");
    rig.configure("auto_create = false");
    let (code, out, _) = rig.run(&["check"]);
    assert!(code == 1 && out.contains("does not exist"), "{out}");
    rig.configure("messages_range = [50, 10]");
    let (code, _, err) = rig.run(&["run"]);
    assert!(code == 2 && err.contains("messages_range: [50, 10] is reversed"), "{err}");
}

#[test]
fn partitions_added_to_the_destination_are_used_without_a_restart() {
    let rig = Rig::new(STEADY);
    let _daemon = rig.start();
    rig.wait_for(10);
    rig.pair.down.add_partitions(&rig.topic, 2);
    eventually(limit(), "the last partition", || when(rig.pair.down.end(&rig.topic, 2) > 0));
}

#[test]
fn batches_above_the_frame_limit_of_the_destination_are_split() {
    let rig = Rig::new("payload_size = 1000\nmessages_range = [400, 400]\nmax_count = 400");
    let Some(broker) = rig.pair.down.control() else {
        return skipped("a frame limit", "real servers have no fault switches");
    };
    broker.limit_frames(40_000);
    let daemon = rig.start();
    let shown = source(&daemon, "all messages", |source| source["totals"]["messages"] == 400);
    assert_eq!((&shown["status"], &shown["reason"]), (&"Running".into(), &"send_limited".into()));
    assert_eq!(rig.count(), 400);
    daemon.says("sends are limited to");
}

#[test]
fn a_crash_of_the_destination_is_reported_only_if_acked_messages_are_gone() {
    let rig = Rig::new(&format!("{STEADY}retry_interval = \"20ms\"\ndegraded_after = \"60s\""));
    let Some(broker) = rig.pair.down.control() else {
        return skipped("a crash of the destination", "real servers have no fault switches");
    };
    let daemon = rig.start();
    let lost_tails = |source: &Value| source["routed"]["routing"]["lost_tails"].as_u64();
    for (lose_tail, lost) in [(0, 0), (u64::from(u32::MAX), 1)] {
        rig.wait_for(rig.count() + 50);
        broker.crash(Crash { lose_tail, ..Crash::default() }).expect("a restart");
        rig.wait_for(rig.count() + 100);
        let shown = source(&daemon, "the verdict", |source| lost_tails(source) == Some(lost));
        assert_eq!(shown["reason"] == "destination_lost_tail", lost == 1, "{shown:#}");
    }
    daemon.stop();
}
