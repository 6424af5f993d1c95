//! The commands that read or change state, for a group with a real etcd.

use std::process::Command;

use serde_json::Value;

use super::cutover::{add_topic, assert_only_other_is_copied, is_marked};
use super::rig::{LIMIT, Rig};
use crate::support::{Daemon, Etcd, Home, Pair, compare, eventually, when};

const SHOW: [&str; 2] = ["state", "show"];
const RESET: [&str; 4] = ["state", "reset", "--source", "mirror"];
const REBUILD: [&str; 4] = ["state", "rebuild", "--source", "mirror"];
const EXPORT: [&str; 3] = ["state", "export", "--yes"];
const HEADER: &str = "/tidegate/test/sources/mirror";

fn with<'a>(words: &[&'a str], more: &[&'a str]) -> Vec<&'a str> {
    [words, more].concat()
}

/// The same configuration with an empty `state_dir`.
pub fn other_machine(rig: &Rig) -> Rig {
    Rig {
        pair: rig.pair.clone(),
        home: Home::new(),
        config: rig.config.clone(),
        topic: rig.topic.clone(),
        coordination: rig.coordination.clone(),
        ..*rig
    }
}

fn header(etcd: &Etcd) -> String {
    etcd.ctl(&["get", "--print-value-only", HEADER]).trim().to_owned()
}

fn has(rig: &Rig, name: &str) -> bool {
    let mut entries = std::fs::read_dir(rig.home.state_dir()).unwrap();
    entries.any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with(name))
}

fn positions(source: &Value) -> Vec<u64> {
    let feeds = source["feeds"].as_array().into_iter().flatten();
    feeds.filter_map(|feed| feed["position"].as_u64()).collect()
}

#[track_caller]
fn await_shared(rig: &Rig, expected: &[u64]) {
    eventually(LIMIT, &format!("the positions {expected:?} in etcd"), || {
        let shown: Value = serde_json::from_str(&rig.run(&with(&SHOW, &["--json"])).1).ok()?;
        let source = &shown["sources"][0];
        when(source["location"] == "etcd" && positions(source) == expected)
    });
}

#[track_caller]
fn await_reason(daemon: &Daemon, reason: &str) {
    eventually(LIMIT, reason, || when(daemon.status()?["sources"][0]["reason"] == reason));
}

/// Adds ten messages to each partition.
fn grow(rig: &Rig) {
    for partition in 0..rig.partitions {
        let end = rig.pair.up.end(&rig.topic, partition);
        rig.write(&*rig.pair.up, partition, end..end + 10);
    }
}

#[track_caller]
fn assert_exact(Rig { pair, topic, partitions, .. }: &Rig) {
    let report = compare(&*pair.up, topic, &*pair.down, topic, *partitions);
    assert!(report.is_exact(), "{report}");
}

#[test]
fn the_state_is_reset_and_rebuilt_beside_a_running_member() {
    let etcd = Etcd::start();
    let mut rig = Rig::copied(&Pair::start(), 2, 10);
    rig.coordination = etcd.table("10s");
    rig.says(&SHOW, 0, &["the state is in state_dir", "mirror.0.state"]);
    let mut daemon = rig.start();
    let far = other_machine(&rig);
    grow(&rig);
    await_shared(&far, &[20, 20]);
    far.says(&["verify"], 0, &["40 messages"]);
    far.says(&["check"], 0, &[]);

    let topic = rig.topic.to_string();
    let before = header(&etcd);
    let reset = |more: &[&'static str]| with(&with(&RESET, &["--topic", &topic]), more);
    far.says(&reset(&["--partition", "9", "--yes"]), 2, &["no position of", "partition 9"]);
    far.says(&reset(&["--partition", "1"]), 2, &["--yes"]);
    assert_eq!(header(&etcd), before, "a refused command stops no member");

    far.says(&reset(&["--partition", "1", "--yes"]), 0, &["partition 1, position 20, from etcd"]);
    assert!(has(&far, "mirror.0.state.aside-"));
    grow(&rig);
    daemon.wait_for_reason(LIMIT, &rig.topic, 1, "nonempty_destination");
    await_shared(&far, &[30]);
    far.says(&with(&REBUILD, &["--yes"]), 0, &["wrote etcd:/tidegate/test/state/mirror"]);
    await_shared(&far, &[30, 30]);

    etcd.ctl(&["del", HEADER]);
    etcd.ctl(&["del", "--prefix", "/tidegate/test/state/"]);
    await_reason(&daemon, "shared_state_missing");
    rig.says(&SHOW, 3, &["is missing in etcd", "only the local cache is shown"]);
    far.says(&["check"], 3, &["not checked", "is missing in etcd"]);
    far.says(&["verify"], 3, &["is missing in etcd"]);
    far.says(&with(&REBUILD, &["--yes", "--topic", &topic]), 3, &["is missing in etcd"]);
    far.says(&REBUILD, 2, &["--yes"]);
    assert_eq!(header(&etcd), "", "an unconfirmed rebuild lets no member start");
    far.says(&with(&REBUILD, &["--yes"]), 0, &[]);
    grow(&rig);
    await_shared(&far, &[40, 40]);
    assert_exact(&rig);
}

#[test]
fn an_interrupted_export_is_repeated_and_the_daemon_then_runs_alone() {
    let mut etcd = Etcd::start();
    let mut rig = Rig::copied(&Pair::start(), 2, 10);
    rig.coordination = etcd.table("10s");
    let daemon = rig.start();
    let mut heir = other_machine(&rig);
    grow(&rig);
    await_shared(&heir, &[20, 20]);

    let mut export = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    export.args(EXPORT).args(["--config", &heir.config_file()]);
    let failed = export.env("TIDEGATE_FAULT_FILES", "mark_remove:eio").output().unwrap();
    assert_eq!(failed.status.code(), Some(3), "{failed:?}");
    let moving = header(&etcd);
    await_reason(&daemon, "state_locked");
    rig.says(&SHOW, 3, &["is incomplete in etcd"]);
    heir.says(&EXPORT, 0, &["mirror: the state is now in"]);
    await_reason(&daemon, "shared_state_missing");
    daemon.stop();
    assert_eq!(etcd.ctl(&["get", "--prefix", "--keys-only", "/tidegate/test/"]).trim(), "");

    // A crash before the last step leaves the header without the records.
    etcd.ctl(&["put", HEADER, &moving]);
    heir.says(&EXPORT, 0, &[]);
    assert_eq!(header(&etcd), "");
    heir.says(&EXPORT, 0, &["no state to export"]);
    heir.coordination.clear();
    assert_eq!(positions(&heir.json(&SHOW, 0)["sources"][0]), [20, 20]);
    grow(&heir);
    heir.mirror().stop();
    assert_exact(&heir);

    etcd.kill();
    let shown = rig.json(&SHOW, 4);
    assert_eq!(shown["sources"][0]["location"], "cache");
    rig.says(&["plan"], 4, &["cannot be read from etcd"]);
    rig.coordination.clear();
    rig.says(&with(&RESET, &["--yes"]), 3, &["has no [coordination]", "mirror.shared"]);
}

#[test]
fn an_unreadable_record_is_reset_or_rebuilt() {
    let etcd = Etcd::start();
    let mut rig = Rig::copied(&Pair::start(), 3, 10);
    rig.coordination = etcd.table("10s");
    rig.mirror().stop();
    let topic = rig.topic.to_string();
    let prefix = "/tidegate/test/state/mirror";
    let damage = |partition: u32| {
        let key = format!("{prefix}/{topic}/{topic}/{partition}");
        etcd.ctl(&["put", &key, "\u{1}damaged"]);
        key
    };
    let keys = [damage(0), damage(1)];
    rig.says(&SHOW, 3, &[&keys[0], &keys[1]]);
    rig.says(&EXPORT, 3, &["cannot be read"]);
    rig.says(&with(&RESET, &["--yes", "--topic", &topic, "--partition", "0"]), 0, &[]);
    assert!(has(&rig, "mirror.0.record.aside-"));
    assert!(!rig.says(&SHOW, 3, &[&keys[1]]).contains(&keys[0]));
    rig.says(&with(&REBUILD, &["--yes"]), 0, &[&keys[1]]);
    assert_eq!(positions(&rig.json(&SHOW, 0)["sources"][0]), [10, 10, 10]);

    damage(2);
    rig.says(&with(&RESET, &["--yes"]), 0, &["mirror.0.state.aside-", "begins at initial_offset"]);
    let left = etcd.ctl(&["get", "--prefix", "--keys-only", prefix]);
    assert_eq!(left.trim(), format!("{prefix}//forgotten/{topic}"));
    assert_eq!(rig.json(&SHOW, 0)["sources"][0]["location"], "etcd");
}

#[test]
fn a_cutover_covers_every_member() {
    const CUTOVER: [&str; 5] = ["cutover", "--source", "mirror", "--quiet-period", "100ms"];
    let etcd = Etcd::start();
    let mut rig = Rig::copied(&Pair::start(), 2, 10);
    rig.coordination = etcd.table("10s");
    rig.has_pattern = true;
    let first = rig.mirror();
    let other = other_machine(&rig);
    other.says(&CUTOVER, 2, &["run the command on a member"]);
    let second = other.start();
    eventually(LIMIT, "a partition on the second member", || {
        (0..2).find_map(|partition| second.feed(&rig.topic, partition))
    });
    grow(&rig);
    eventually(LIMIT, "a mark", || when(is_marked(&rig)));
    rig.says(&CUTOVER, 0, &["40 messages compared", "mirror: cut over"]);
    [&first, &second].into_iter().for_each(|daemon| await_reason(daemon, "cut_over"));
    grow(&rig);
    other.says(&CUTOVER, 0, &["was cut over before", "offsets 20 to 29"]);
    [&first, &second].into_iter().for_each(|daemon| await_reason(daemon, "cut_over"));
    other.says(&["resume", "mirror"], 1, &["cut over"]);
    assert_eq!((rig.pair.down.total(&rig.topic, 2), is_marked(&rig)), (40, false));

    std::fs::remove_file(rig.home.state_dir().join("mirror.cutover")).unwrap();
    rig.says(&["resume", "mirror"], 0, &[]);
    await_shared(&rig, &[30, 30]);
    assert_exact(&rig);
}

#[test]
fn the_cutover_of_one_topic_is_adopted_holds_on_every_member_and_is_exported() {
    let etcd = Etcd::start();
    let mut rig = Rig::new(&Pair::start(), 4, 10);
    let other = add_topic(&rig);
    let name = rig.topic.to_string();
    let cutover = ["cutover", "--source", "mirror", "--quiet-period", "100ms", "--topic", &name];
    rig.has_pattern = true;
    rig.mirror().stop();
    rig.says(&cutover, 0, &["40 messages compared"]);
    rig.coordination = etcd.table("10s");
    let first = rig.start();
    let far = other_machine(&rig);
    await_reason(&first, "topic_cut_over");
    let second = far.start();
    eventually(LIMIT, "units on the second member", || {
        when(second.status()?["sources"][0]["units"]["owned"].as_u64() >= Some(2))
    });
    assert_only_other_is_copied(&far, &other);
    assert!(!has(&rig, "mirror.topics"));

    far.says(&with(&cutover, &["--undo"]), 0, &[]);
    eventually(LIMIT, "a new mark", || when(is_marked(&rig)));
    far.says(&cutover, 0, &["41 messages compared"]);
    assert_only_other_is_copied(&rig, &other);

    [first, second].into_iter().for_each(|daemon| _ = daemon.stop());
    rig.says(&EXPORT, 0, &[]);
    rig.coordination.clear();
    let _alone = rig.start();
    assert_only_other_is_copied(&rig, &other);
}

#[test]
fn a_dry_run_fails_if_etcd_would_refuse_the_writes_of_the_real_one() {
    let etcd = Etcd::start();
    let mut rig = Rig::new(&Pair::start(), 1, 10);
    rig.coordination = etcd.table("10s");
    rig.mirror().stop();
    let cutover = ["cutover", "--source", "mirror", "--quiet-period", "100ms"];
    rig.says(&with(&cutover, &["--dry-run"]), 0, &[]);
    let control = |line: &str| drop(etcd.ctl(&line.split(' ').collect::<Vec<_>>()));
    control("user add root:secret");
    control("user grant-role root root");
    control("user add reader:secret");
    control("role add readers");
    control("role grant-permission readers read /tidegate/ --prefix");
    control("user grant-role reader readers");
    control("auth enable");
    let open = rig.coordination.clone();
    let read_only = format!("{open}username = 'reader'\npassword = 'secret'\n");
    rig.coordination.clone_from(&read_only);
    rig.says(&with(&cutover, &["--dry-run"]), 4, &["etcd refuses to write"]);

    rig.coordination = format!("{open}username = 'root'\npassword = 'secret'\n");
    rig.says(&cutover, 0, &[]);
    let failback = ["failback", "--source", "mirror", "--quiet-period", "0s", "--dry-run"];
    rig.says(&failback, 0, &[]);
    rig.coordination = read_only;
    rig.says(&failback, 4, &["etcd refuses to write"]);
}
