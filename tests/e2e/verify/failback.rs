//! `tidegate failback`, and the repairs of one source beside a running daemon.

use std::process::{Command, Stdio};

use serde_json::json;
use tidegate::batch::TopicName;

use super::rig::{LIMIT, Rig};
use crate::support::{
    Cluster, Config, Daemon, Etcd, Home, Pair, compare, eventually, unique_topic, when,
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_tidegate");
const CUTOVER: [&str; 5] = ["cutover", "--source", "mirror", "--quiet-period", "100ms"];
const FAILBACK: [&str; 5] = ["failback", "--source", "mirror", "--quiet-period", "0s"];
const REBUILD: [&str; 5] = ["state", "rebuild", "--source", "mirror", "--yes"];

fn with<'a>(words: &[&'a str], more: &[&'a str]) -> Vec<&'a str> {
    [words, more].concat()
}

/// A mirror of two partitions, and the other name that its copy has.
fn renaming() -> (Rig, TopicName) {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    let copy = TopicName::new(&rig.topic.stream, "copy");
    rig.config = Config::new(&rig.pair).topic_to(&rig.topic, &copy).daemon("shards", 1);
    rig.config = rig.config.clone().up("settle", "100ms");
    (rig, copy)
}

/// Writes five messages to each partition of the primary, and waits for them at the standby.
#[track_caller]
fn flows(primary: (&dyn Cluster, &TopicName), standby: (&dyn Cluster, &TopicName)) {
    for partition in 0..2 {
        let end = primary.0.end(primary.1, partition);
        let messages: Vec<_> = (end..end + 5).map(|it| Rig::message(partition, it)).collect();
        primary.0.append(primary.1, partition, &messages);
    }
    eventually(LIMIT, "an exact copy", || {
        standby.0.topic(standby.1)?;
        when(compare(primary.0, primary.1, standby.0, standby.1, 2).is_exact())
    });
}

/// Runs a command with the file as it is.
#[track_caller]
fn succeeds(home: &Home, words: &[&str]) -> String {
    let file = home.config_file().display().to_string();
    let (code, out, err) = home.run(&with(words, &["--config", &file]));
    assert_eq!(code, 0, "{words:?}: {out}{err}");
    out
}

fn swap_by_hand(home: &Home) {
    let text = std::fs::read_to_string(home.config_file()).unwrap();
    let swapped = text.replace("from = \"up\"\nto = \"down\"", "from = \"down\"\nto = \"up\"");
    assert_ne!(text, swapped);
    std::fs::write(home.config_file(), swapped).unwrap();
}

#[track_caller]
fn await_reason(daemon: &Daemon, reason: &str) {
    eventually(LIMIT, reason, || when(daemon.status()?["sources"][0]["reason"] == reason));
}

#[test]
fn a_renaming_mirror_goes_back_and_forth_whatever_its_file_says() {
    let (rig, copy) = renaming();
    let (east, west) = ((&*rig.pair.up, &rig.topic), (&*rig.pair.down, &copy));
    let daemon = rig.start();
    flows(east, west);
    rig.says(&FAILBACK, 1, &["refused: the source is not cut over"]);
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&with(&FAILBACK, &["--dry-run"]), 0, &["ready to copy from down to up"]);
    await_reason(&daemon, "cut_over");
    rig.says(&FAILBACK, 0, &["failed back; the mirror copies from down to up"]);
    rig.says(&FAILBACK, 0, &["has failed back before"]);
    flows(west, east);
    assert!(succeeds(&rig.home, &["reload"]).contains("unchanged: mirror"));
    daemon.kill();
    let _daemon = rig.start();
    flows(west, east);

    swap_by_hand(&rig.home);
    succeeds(&rig.home, &["reload"]);
    flows(west, east);
    succeeds(&rig.home, &["verify"]);
    succeeds(&rig.home, &CUTOVER);
    succeeds(&rig.home, &FAILBACK);
    flows(east, west);
    succeeds(&rig.home, &["verify"]);
}

#[test]
fn an_interrupted_failback_is_finished_and_names_what_stays_behind() {
    let mut rig = Rig::new(&Pair::start(), 1, 20);
    rig.config = rig.config.clone().up("settle", "100ms");
    rig.has_pattern = true;
    let daemon = rig.mirror();
    rig.says(&CUTOVER, 0, &[]);
    let late = TopicName::new(&rig.topic.stream, "late");
    rig.pair.up.create_topic(&late, 1);
    rig.pair.up.append(&late, 0, &[Rig::message(0, 0)]);
    rig.write(&*rig.pair.up, 0, 20..23);
    rig.write(&*rig.pair.down, 0, 100..110);
    let report = rig.json(&with(&FAILBACK, &["--dry-run"]), 0);
    let only = report["only_old_primary"].as_array().unwrap().iter();
    let only: Vec<_> =
        only.map(|it| json!([it["topic"]["topic"], it["first"], it["last"]])).collect();
    assert_eq!(only, [json!([*rig.topic.topic, 20, 22]), json!(["late", 0, 0])], "{report}");
    let export = report["only_old_primary"][0]["export_command"].as_str().unwrap();
    let script = format!("tidegate() {{ \"$0\" \"$@\"; }}; {export} && cat up.*.20-22.jsonl");
    let mut shell = Command::new("bash");
    let saved = shell.args(["-c", &script, PROGRAM]).current_dir(rig.home.path()).output().unwrap();
    let saved =
        serde_json::Deserializer::from_slice(&saved.stdout).into_iter::<serde_json::Value>();
    assert_eq!(Vec::from_iter(saved.map(|line| line.unwrap()["offset"].clone())), [20, 21, 22]);

    // It ends after the positions are written, and before the commit.
    let mut command = Command::new(PROGRAM);
    command.args(FAILBACK).args(["--config", &rig.config_file()]);
    let output = command.env("TIDEGATE_FAULT_FILES", "mark_rename:eio").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(3) && text.contains("still cut over"), "{text}");
    await_reason(&daemon, "cut_over");
    rig.says(&FAILBACK, 0, &["the mirror copies from down to up"]);
    rig.says(&["status", "mirror", "--wait-caught-up"], 0, &[]);
    assert_eq!([&rig.pair.up, &rig.pair.down].map(|it| it.end(&rig.topic, 0)), [33, 30]);
}

#[test]
fn the_manual_steps_follow_a_failback() {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    rig.config = rig.config.clone().up("settle", "100ms");
    let (east, west) = ((&*rig.pair.up, &rig.topic), (&*rig.pair.down, &rig.topic));
    let _daemon = rig.mirror();
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&FAILBACK, 0, &[]);
    flows(west, east);
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&with(&REBUILD, &["--accept-tail", "auto"]), 0, &[]);
    std::fs::remove_file(rig.home.state_dir().join("mirror.cutover")).unwrap();
    rig.says(&["resume", "mirror"], 0, &[]);
    flows(east, west);
}

#[test]
fn every_member_of_a_group_follows_a_failback() {
    let etcd = Etcd::start();
    let (mut rig, copy) = renaming();
    rig.coordination = etcd.table("2s");
    let other = super::group::other_machine(&rig);
    let (east, west) = ((&*rig.pair.up, &rig.topic), (&*rig.pair.down, &copy));
    let first = rig.start();
    let _second = other.start();
    flows(east, west);
    rig.says(&CUTOVER, 0, &[]);
    other.says(&FAILBACK, 0, &["the mirror copies from down to up"]);
    flows(west, east);
    super::group::other_machine(&rig).says(&["verify"], 0, &["equal"]);
    first.stop();
    flows(west, east);
    other.says(&CUTOVER, 0, &[]);
    other.says(&FAILBACK, 0, &["the mirror copies from up to down"]);
    let _first = rig.start();
    flows(east, west);
    // The command is refused until this member has been given a partition.
    eventually(LIMIT, "a restart", || when(rig.run(&["restart", "mirror"]).0 == 0));
}

#[test]
fn one_source_is_reset_and_rebuilt_while_the_other_runs() {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    let other = unique_topic("other");
    rig.pair.up.create_topic(&other, 2);
    rig.config = rig.config.clone().second_source("other", &other);
    let (up, down) = (&*rig.pair.up, &*rig.pair.down);
    let mut daemon = rig.mirror();
    let reset = ["state", "reset", "--source", "mirror", "--yes"];
    rig.says(&reset, 3, &["is running", "tidegate pause mirror"]);
    rig.says(&["pause", "mirror"], 0, &[]);
    rig.says(&reset, 0, &["aside"]);
    rig.says(&["resume", "mirror"], 0, &[]);
    daemon.wait_for_reason(LIMIT, &rig.topic, 1, "nonempty_destination");

    // This command waits for its settle time until it is killed.
    let slow = rig.home.path().join("slow.toml");
    std::fs::write(&slow, rig.config.clone().down("settle", "5m").text(&rig.home)).unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(REBUILD).arg("--config").arg(&slow).stdout(Stdio::null());
    let mut killed = command.spawn().unwrap();
    await_reason(&daemon, "state_locked");
    rig.says(&REBUILD, 3, &["another command holds"]);
    daemon.kill();
    let daemon = rig.start();
    await_reason(&daemon, "state_locked");
    flows((up, &other), (down, &other));
    killed.kill().unwrap();
    killed.wait().unwrap();
    await_reason(&daemon, "nonempty_destination");

    rig.says(&REBUILD, 0, &["found"]);
    flows((up, &rig.topic), (down, &rig.topic));
    rig.says(&["restart", "mirror", "--accept-gap"], 2, &["is not a capture"]);
}

#[test]
fn the_loss_report_survives_a_restart() {
    let mut rig = Rig::new(&Pair::start(), 1, 20);
    rig.mirror().stop();
    rig.write(&*rig.pair.up, 0, 20..30);
    let between = |up: String, down: String| Config::between(up, down).topic(&rig.topic);
    let nowhere = || Home::new().admin().to_string();
    let no_destination = between(rig.pair.up.address(), nowhere());
    let no_upstream = between(nowhere(), rig.pair.down.address());
    rig.config = no_destination;
    let daemon = rig.start();
    eventually(LIMIT, "the end", || when(daemon.feed(&rig.topic, 0)?["upstream_end"] == 30));
    daemon.stop();
    rig.config = no_upstream;
    let daemon = rig.start();
    await_reason(&daemon, "upstream_unreachable");
    rig.says(&with(&CUTOVER, &["--dry-run"]), 4, &["offsets 20 to 29 on up"]);
}

#[test]
fn a_partition_without_agreement_needs_force_and_then_a_named_position() {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    rig.config = rig.config.clone().up("settle", "100ms");
    rig.mirror().stop();
    rig.says(&CUTOVER, 0, &[]);
    let topic = rig.topic.to_string();
    rig.says(&["state", "reset", "--source", "mirror", "--yes", "--topic", &topic], 0, &[]);
    rig.write(&*rig.pair.up, 1, 20..40);
    rig.write(&*rig.pair.down, 1, 100..105);
    let report = rig.json(&FAILBACK, 1);
    assert_eq!([&report["result"], &report["obstacles"][0]["kind"]], ["refused", "no_agreement"]);
    rig.says(&with(&FAILBACK, &["--force"]), 1, &["no daemon is running", "from down to up"]);

    let mut daemon = rig.start();
    daemon.wait_for_reason(LIMIT, &rig.topic, 1, "nonempty_destination");
    // The second repair finds the source on its way back to the stop.
    rig.says(&with(&REBUILD, &["--topic", &topic, "--partition", "1"]), 1, &["refused"]);
    rig.says(&with(&REBUILD, &["--topic", &topic, "--accept-tail", "1:20"]), 0, &[]);
    eventually(LIMIT, "the new messages", || when(rig.pair.up.end(&rig.topic, 1) == 45));
}

#[test]
fn a_failback_forgets_a_deleted_topic_and_refuses_to_leave_one_out() {
    let mut rig = Rig::new(&Pair::start(), 1, 20);
    rig.config = rig.config.clone().up("settle", "100ms").source("max_topics", 3);
    rig.has_pattern = true;
    let deleted = super::cutover::add_topic(&rig);
    let _daemon = rig.mirror();
    rig.says(&CUTOVER, 0, &[]);
    let many = ["a", "b", "c"].map(|name| TopicName::new(&rig.topic.stream, name));
    many.iter().for_each(|topic| rig.pair.down.create_topic(topic, 1));
    rig.says(&FAILBACK, 1, &["topics are left out", "not failed back"]);
    many.iter().chain([&deleted]).for_each(|topic| rig.pair.down.delete_topic(topic));
    rig.says(&FAILBACK, 0, &["its position is forgotten", &format!("only up has {deleted}")]);
    rig.says(&["status", "mirror", "--wait-caught-up"], 0, &[]);
    rig.says(&CUTOVER, 0, &[]);
}

#[test]
fn a_listed_topic_that_only_the_old_primary_has_is_created_or_left_behind() {
    for (was_copied, is_forced) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut rig = Rig::new(&Pair::start(), 1, 20);
        let late = TopicName::new(&rig.topic.stream, "late");
        let Pair { up, down } = rig.pair.clone();
        rig.config = rig.config.clone().up("settle", "100ms").topic(&late);
        let create = || {
            up.create_topic(&late, 1);
            up.append(&late, 0, &Vec::from_iter((0..7).map(|number| Rig::message(0, number))));
        };
        was_copied.then(create);
        let _daemon = rig.mirror();
        rig.says(&with(&CUTOVER, &["--force"]), 0, &[]);
        if was_copied {
            down.delete_topic(&late)
        } else {
            create()
        }

        let stranded = format!("only up has {late} partition 0: offsets 0 to 6");
        rig.says(&FAILBACK, 1, &["create it on down", &stranded, "down lacks 1 of the topics"]);
        if is_forced {
            rig.says(&with(&FAILBACK, &["--force"]), 1, &["counts as cut over", "from down to up"]);
        } else {
            down.create_topic(&late, 1);
            rig.says(&FAILBACK, 0, &[&stranded, "from down to up"]);
            down.append(&late, 0, &[Rig::message(0, 100)]);
        }
        let wait = ["status", "mirror", "--wait-caught-up", "--timeout", "1m"];
        for words in [&wait[..], &["verify"], &CUTOVER, &FAILBACK] {
            rig.says(words, 0, &[]);
        }
        let copied = if is_forced { 7 } else { 1 };
        eventually(LIMIT, "the copy", || when(down.topic(&late)?.messages_count == copied));
        assert_eq!(up.end(&late, 0), if is_forced { 7 } else { 8 });
    }
}

#[test]
fn a_topic_that_was_cut_over_singly_is_copied_in_the_opposite_direction() {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    rig.config = rig.config.clone().up("settle", "100ms");
    let (east, west) = ((&*rig.pair.up, &rig.topic), (&*rig.pair.down, &rig.topic));
    let name = rig.topic.to_string();
    let list = rig.home.state_dir().join("mirror.topics");
    let daemon = rig.mirror();
    rig.says(&with(&CUTOVER, &["--topic", &name]), 0, &[]);
    let held = std::fs::read(&list).unwrap();
    rig.says(&CUTOVER, 0, &[]);
    assert!(rig.run(&["status", "mirror"]).1.contains("tidegate failback --config"));
    // A cutover that is killed after its commit leaves the list.
    std::fs::write(&list, held).unwrap();
    rig.says(&FAILBACK, 0, &[]);
    flows(west, east);

    rig.says(&with(&CUTOVER, &["--topic", &name]), 0, &[]);
    rig.says(&FAILBACK, 1, &["only single topics are cut over"]);
    daemon.stop();
    std::fs::remove_file(rig.home.state_dir().join("mirror.direction")).unwrap();
    rig.says(&with(&REBUILD, &["--accept-tail", "auto"]), 0, &[]);
    let _daemon = rig.start();
    flows(east, west);
}
