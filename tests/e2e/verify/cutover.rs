//! `tidegate cutover` with the real binary.

use serde_json::{Value, json};
use tidegate::batch::TopicName;

use super::rig::{LIMIT, Rig};
use crate::support::{Config, Daemon, Groups, Home, Loopbacks, Pair, Writer, eventually, when};

const CUTOVER: [&str; 5] = ["cutover", "--source", "mirror", "--quiet-period", "100ms"];

const REBUILD: [&str; 5] = ["state", "rebuild", "--source", "mirror", "--yes"];

/// Swaps `from` and `to`.
fn turn_around(rig: &mut Rig) {
    rig.pair = Pair { up: rig.pair.down.clone(), down: rig.pair.up.clone() };
    rig.config = Config::new(&rig.pair).topic(&rig.topic).daemon("shards", 1);
}

fn cutover<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [&CUTOVER[..], more].concat()
}

/// Which of the two markers exist.
fn markers(rig: &Rig) -> Vec<&'static str> {
    let exists = |kind: &&str| rig.home.state_dir().join(format!("mirror.{kind}")).exists();
    ["paused", "cutover"].into_iter().filter(exists).collect()
}

pub fn is_marked(rig: &Rig) -> bool {
    let groups = Groups::at(&rig.pair.down.address()).list(&rig.topic);
    groups.iter().any(|(name, _)| name.starts_with("tidegate.copy-of."))
}

#[track_caller]
fn source_reason(daemon: &Daemon, reason: &str) -> Value {
    eventually(LIMIT, reason, || {
        Some(daemon.status()?["sources"][0].clone()).filter(|source| source["reason"] == reason)
    })
}

fn obstacles(report: &Value) -> Vec<&str> {
    let all = report["obstacles"].as_array().expect("obstacles");
    all.iter().filter_map(|it| it["kind"].as_str()).collect()
}

#[test]
fn a_cutover_moves_offsets_and_lasts_until_it_is_undone() {
    let mut rig = Rig::new(&Pair::start(), 2, 30);
    rig.has_pattern = true;
    let daemon = rig.mirror();
    eventually(LIMIT, "a mark", || when(is_marked(&rig)));
    let mut groups = Groups::at(&rig.pair.up.address());
    groups.commit(&rig.topic, "billing", 1, 19);
    groups.join(&rig.topic, "audit");
    let offset = || Groups::at(&rig.pair.down.address()).offset(&rig.topic, "billing", 1);

    rig.says(&cutover(&["--dry-run"]), 0, &["ready to cut over", "60 messages compared"]);
    assert_eq!((markers(&rig), is_marked(&rig), offset()), (vec![], true, None));

    // The daemon cannot know this topic yet.
    let late = TopicName::new(&rig.topic.stream, "late");
    rig.pair.up.create_topic(&late, 1);
    rig.pair.up.append(&late, 0, &[Rig::message(0, 0)]);
    rig.says(&CUTOVER, 0, &["61 messages compared", "audit", "mirror: cut over"]);
    assert_eq!(rig.pair.down.end(&late, 0), 1);
    assert_eq!((markers(&rig), is_marked(&rig)), (vec!["paused", "cutover"], false));
    assert_eq!(offset(), Some(19));
    assert_eq!(source_reason(&daemon, "cut_over")["status"], "Stopped");
    let metrics = daemon.get("/metrics").expect("metrics").1;
    assert!(metrics.contains("reason=\"cut_over\""), "{metrics}");

    rig.write(&*rig.pair.up, 0, 30..35);
    rig.says(&CUTOVER, 0, &["was cut over before", "not copied", "offsets 30 to 34"]);
    daemon.kill();
    std::fs::remove_file(rig.home.state_dir().join("mirror.paused")).unwrap();
    let mut daemon = rig.start();
    source_reason(&daemon, "cut_over");
    for command in ["resume", "restart"] {
        rig.says(&[command, "mirror"], 1, &["was cut over", "mirror.cutover"]);
    }
    assert_eq!((rig.pair.down.end(&rig.topic, 0), is_marked(&rig)), (30, false));

    std::fs::remove_file(rig.home.state_dir().join("mirror.cutover")).unwrap();
    rig.says(&["resume", "mirror"], 0, &[]);
    rig.catch_up(&mut daemon);
    eventually(LIMIT, "a new mark", || when(is_marked(&rig)));
}

#[test]
fn a_group_that_a_member_keeps_from_its_offset_is_an_obstacle() {
    let rig = Rig::copied(&Pair::start(), 1, 10);
    let [mut up, mut down] = [&rig.pair.up, &rig.pair.down].map(|it| Groups::at(&it.address()));
    for group in ["held", "moved"] {
        up.commit(&rig.topic, group, 0, 4);
    }
    down.commit(&rig.topic, "moved", 0, 7);
    for group in ["held", "moved"] {
        down.join(&rig.topic, group);
    }
    let phrases = ["refused: offsets are not synced", "held", "refused: group \"moved\""];
    rig.says(&CUTOVER, 4, &phrases);
    assert!(markers(&rig).is_empty());
    down.leave(&rig.topic, "held");
    rig.says(&cutover(&["--rewind-groups"]), 4, &["moved", "stop its members there"]);
    let mistyped = cutover(&["--rewind-groups", "--keep-group", "movd"]);
    let file = rig.config_file();
    let (code, out, err) = rig.home.run(&[&mistyped[..], &["--config", &file]].concat());
    assert!(code == 2 && !out.contains("movd"), "{code}: {out}");
    assert!(err.contains("group \"movd\"") && err.contains("did you mean \"moved\"?"), "{err}");
    rig.says(&cutover(&["--keep-group", "moved"]), 0, &["2 of 2 consumer groups"]);
    assert_eq!(down.offset(&rig.topic, "held", 0), Some(4));
}

#[test]
fn a_mistyped_name_or_pattern_in_include_is_refused_unless_forced() {
    let mut rig = Rig::copied(&Pair::start(), 1, 10);
    let real = add_topic(&rig);
    let correct = rig.config.clone();
    let typo = TopicName::new(&real.stream, "othre");
    rig.config = correct.clone().topic(&typo);
    let phrases = ["refused: include names what up does not have", &format!("mean \"{real}\"?")];
    rig.says(&CUTOVER, 1, &phrases);
    assert_eq!(obstacles(&rig.json(&cutover(&["--dry-run"]), 1)), ["topics_missing"]);
    rig.says(&cutover(&["--topic", &typo.to_string()]), 1, &phrases);
    rig.says(&["verify", "--topic", &typo.to_string()], 2, &["cluster up has no topic"]);
    rig.says(&["verify"], 2, &[&format!("cluster up has no topic {typo}"), "10 messages compared"]);

    let entry = format!("include = [\n{{ stream = {:?}, topic = \"oht*\" }},", real.stream);
    let file = rig.home.path().join("pattern.toml");
    std::fs::write(&file, correct.text(&rig.home).replace("include = [", &entry)).unwrap();
    let (code, out, err) = rig.home.run(&cutover(&["--config", file.to_str().unwrap()]));
    assert!(code == 1 && out.contains("no topic matches"), "{out}{err}");
    assert!(markers(&rig).is_empty());
    rig.says(&cutover(&["--force"]), 0, &["forced: include names", "mirror: cut over"]);
}

#[test]
fn a_dry_run_fails_like_the_real_one_if_the_daemon_would_refuse_its_token() {
    let mut rig = Rig::new(&Pair::start(), 1, 10);
    rig.config = rig.config.clone().up("settle", "100ms");
    let mut daemon = rig.mirror();
    let file = rig.home.path().join("token");
    std::fs::write(&file, "not the token").unwrap();
    let wrong = ["--token-file", file.to_str().unwrap()];
    let dry_run = [&wrong[..], &["--dry-run"]].concat();
    rig.says(&cutover(&dry_run), 4, &["10 messages compared", "refuses the token", "not cut over"]);
    // The refusal comes before the wait, which would outlast the test.
    let patient = ["cutover", "mirror", "--quiet-period", "1h", wrong[0], wrong[1]];
    assert!(!rig.says(&patient, 4, &["refuses the token"]).contains("paused"));
    assert_eq!(rig.json(&patient, 4)["result"], "failed");
    rig.write(&*rig.pair.up, 0, 10..20);
    rig.catch_up(&mut daemon);

    rig.says(&CUTOVER, 0, &[]);
    for flags in [&dry_run[..], &wrong] {
        let failback = [&["failback", "mirror", "--quiet-period", "0s"], flags].concat();
        rig.says(&failback, 3, &["refuses the token", "not failed back"]);
    }
}

#[test]
fn the_report_names_what_the_positions_do_not_cover() {
    let mut rig = Rig::new(&Pair::start(), 1, 10);
    rig.config = rig.config.clone().source("initial_offset", 4);
    rig.mirror().stop();
    rig.pair.down.purge(&rig.topic);
    let except = "offsets before the start of the saved copy and the findings of the tail \
                  comparison, down has everything";
    rig.says(&CUTOVER, 1, &[except]);
}

#[test]
fn a_growing_upstream_is_refused_unless_forced() {
    let rig = Rig::new(&Pair::start(), 1, 10);
    let daemon = rig.mirror();
    let writer = Writer::start(rig.pair.up.clone(), &rig.topic, 1, 500, 1);
    let patient = ["cutover", "--source", "mirror", "--quiet-period", "1m"];
    rig.says(&patient, 1, &["refused: up still gets messages", "stop its producers"]);
    assert!(markers(&rig).is_empty());
    let before = rig.pair.up.end(&rig.topic, 0);
    assert_eq!(rig.json(&cutover(&["--force"]), 0)["result"], "cut_over");
    source_reason(&daemon, "cut_over");
    writer.stop();
    assert!(rig.pair.down.end(&rig.topic, 0) >= before);
}

#[test]
fn without_a_daemon_only_a_complete_copy_is_cut_over() {
    let rig = Rig::copied(&Pair::start(), 1, 10);
    rig.write(&*rig.pair.up, 0, 10..15);
    rig.says(&CUTOVER, 1, &["offsets 10 to 14 on up", "no daemon runs"]);
    assert_eq!(obstacles(&rig.json(&cutover(&["--dry-run"]), 1)), ["behind"]);
    rig.mirror().stop();
    assert_eq!(rig.json(&CUTOVER, 0)["missing"], json!([]));
    assert_eq!(markers(&rig), ["paused", "cutover"]);
    let daemon = rig.start();
    source_reason(&daemon, "cut_over");
    rig.says(&CUTOVER, 0, &["was cut over before"]);
}

#[test]
fn a_failure_after_the_pause_leaves_a_running_mirror() {
    let rig = Rig::new(&Pair::start(), 2, 10);
    let mut daemon = rig.mirror();
    let file = rig.config_file();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.args(cutover(&["--config", &file])).env("TIDEGATE_FAULT_FILES", "mark_sync:enospc");
    let output = command.output().expect("the binary");
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(markers(&rig).is_empty());
    rig.write(&*rig.pair.up, 0, 10..20);
    rig.catch_up(&mut daemon);

    rig.write(&*rig.pair.down, 1, 90..91);
    assert_eq!(obstacles(&rig.json(&CUTOVER, 1)), ["tails"]);
    assert!(markers(&rig).is_empty());
    rig.write(&*rig.pair.up, 0, 20..30);
    eventually(LIMIT, "the copy", || when(rig.pair.down.end(&rig.topic, 0) == 30));
}

#[test]
fn a_command_that_was_killed_is_finished_by_the_next() {
    let rig = Rig::new(&Pair::start(), 1, 10);
    let mut daemon = rig.mirror();
    // Killed after the pause, and upstream has grown since.
    rig.says(&["pause", "mirror"], 0, &[]);
    eventually(LIMIT, "a paused feed", || when(daemon.feed(&rig.topic, 0)?["reason"] == "paused"));
    rig.write(&*rig.pair.up, 0, 10..20);
    rig.says(&CUTOVER, 1, &["the source is paused", "tidegate resume"]);
    rig.says(&["resume", "mirror"], 0, &[]);
    rig.catch_up(&mut daemon);
    // Killed after the marker.
    rig.says(&["pause", "mirror"], 0, &[]);
    std::fs::write(rig.home.state_dir().join("mirror.cutover"), "").unwrap();
    assert!(is_marked(&rig));
    assert_eq!(rig.json(&CUTOVER, 0)["marked_topics"], 1);
    assert!(!is_marked(&rig));
    source_reason(&daemon, "cut_over");
}

#[test]
fn without_upstream_a_stop_and_foreign_messages_are_named() {
    let Some(brokers) = Loopbacks::start("cutover of a diverged copy") else { return };
    let rig = Rig::copied(&brokers.pair, 2, 10);
    rig.write(&*rig.pair.down, 1, 90..93);
    let mut daemon = rig.start();
    daemon.wait_for_reason(LIMIT, &rig.topic, 1, "diverged");
    brokers.up.stop();
    let stopped = format!("stopped: {} partition 1: diverged", rig.topic);
    let foreign = "partition 1: different: offset 10 on down: the messages up to offset 12";
    let phrases = [stopped.as_str(), foreign, "tails: different: up was not read; 1 of 2"];
    rig.says(&cutover(&["--dry-run"]), 4, &phrases);
    daemon.kill();
    rig.says(&["verify"], 4, &["partition 0 and 1 more: not compared"]);
    let report = rig.json(&cutover(&["--force"]), 0);
    assert_eq!(report["stopped"][0]["reason"], "diverged", "{report}");
    assert_eq!(report["tails"]["partitions"][0]["result"], "last_copy_intact", "{report}");
}

#[test]
fn without_upstream_all_of_a_recreated_topic_is_missing_and_exported() {
    let Some(brokers) = Loopbacks::start("cutover of a recreated topic") else { return };
    let rig = Rig::copied(&brokers.pair, 1, 10);
    rig.pair.up.delete_topic(&rig.topic);
    rig.pair.up.create_topic(&rig.topic, 1);
    rig.write(&*rig.pair.up, 0, 100..115);
    let mut daemon = rig.start();
    daemon.wait_for_reason(LIMIT, &rig.topic, 0, "history_changed");
    brokers.up.stop();
    let report = rig.json(&cutover(&["--force"]), 0);
    let [missing] = &report["missing"].as_array().unwrap()[..] else { panic!("{report}") };
    assert!(missing["position"].is_null(), "{report}");
    assert!(missing["export_command"].as_str().unwrap().contains("--from-offset 0 "), "{report}");
    assert_eq!(report["consumer_restart"]["reason"], "messages_missing");
}

#[test]
fn a_way_back_leaves_skipped_copies_out() {
    let mut rig = Rig::new(&Pair::start(), 1, 10);
    rig.has_pattern = true;
    rig.mirror().stop();
    turn_around(&mut rig);
    rig.home = Home::new();
    let text = rig.says(&["verify"], 0, &["1 matching topics are skipped"]);
    assert!(!text.contains("not yet copied"), "{text}");
    let report = rig.json(&cutover(&["--dry-run"]), 0);
    assert_eq!((&report["missing"], &report["marked_topics"]), (&json!([]), &json!(0)));
    rig.says(&REBUILD, 0, &["nothing was changed"]);
    let topic = rig.topic.to_string();
    rig.says(&[&REBUILD[..], &["--topic", &topic]].concat(), 0, &["wrote"]);
}

#[test]
fn a_forced_cutover_is_failed_back_with_the_old_state_or_a_named_offset() {
    let mut rig = Rig::copied(&Pair::start(), 1, 20);
    rig.write(&*rig.pair.up, 0, 20..50);
    rig.says(&cutover(&["--force"]), 0, &["offsets 20 to 49 on up"]);
    rig.write(&*rig.pair.down, 0, 100..110);
    turn_around(&mut rig);
    let auto = [&REBUILD[..], &["--accept-tail", "auto"]].concat();
    rig.says(&auto, 0, &["so the direction is reversed"]);

    rig.home = Home::new();
    let mut daemon = rig.start();
    daemon.wait_for_reason(LIMIT, &rig.topic, 0, "nonempty_destination");
    daemon.stop();
    rig.says(&auto, 1, &["after a failover"]);
    let topic = rig.topic.to_string();
    rig.says(&[&REBUILD[..], &["--topic", &topic, "--accept-tail", "0:20"]].concat(), 0, &[]);
    let _daemon = rig.start();
    eventually(LIMIT, "the new messages", || when(rig.pair.down.end(&rig.topic, 0) == 60));
}

#[test]
fn the_messages_that_a_forced_cutover_strands_are_one_loss() {
    let rig = Rig::copied(&Pair::start(), 1, 20);
    let mut daemon = rig.start();
    rig.catch_up(&mut daemon);
    rig.says(&["pause", "mirror"], 0, &[]);
    daemon.wait_for_reason(LIMIT, &rig.topic, 0, "paused");
    rig.write(&*rig.pair.up, 0, 20..50);
    for _ in 0..2 {
        rig.says(&cutover(&["--force"]), 0, &["offsets 20 to 49 on up"]);
    }
    rig.says(&["acknowledge", "mirror"], 0, &["acknowledged 30 lost (stranded)"]);
}

#[test]
fn undoing_a_forced_cutover_retracts_its_loss() {
    for is_whole in [true, false] {
        let rig = Rig::copied(&Pair::start(), 1, 20);
        rig.write(&*rig.pair.up, 0, 20..50);
        let name = rig.topic.to_string();
        let scope = if is_whole { vec!["--force"] } else { vec!["--force", "--topic", &name] };
        rig.says(&cutover(&scope), 0, &["offsets 20 to 49 on up"]);
        let daemon = rig.start();
        let losses = || Some(daemon.status()?["sources"][0]["losses"].as_array()?.len());
        eventually(LIMIT, "the loss", || when(losses()? == 1));
        if is_whole {
            std::fs::remove_file(rig.home.state_dir().join("mirror.cutover")).unwrap();
            rig.says(&["resume", "mirror"], 0, &[]);
        } else {
            rig.says(&cutover(&["--topic", &name, "--undo"]), 0, &["is undone"]);
        }
        eventually(LIMIT, "the copies", || when(rig.pair.down.end(&rig.topic, 0) == 50));
        eventually(LIMIT, "no loss", || when(losses()? == 0));
    }
}

#[test]
fn a_lost_upstream_is_reported_and_needs_force() {
    let Some(brokers) = Loopbacks::start("cutover without upstream") else { return };
    let rig = Rig::new(&brokers.pair, 1, 10);
    let daemon = rig.mirror();
    eventually(LIMIT, "a dated lag", || {
        when(daemon.status()?["sources"][0]["totals"]["lag_as_of"].is_string())
    });
    brokers.up.stop();
    let phrases = ["up cannot be read", "or topics after 20", "tails: not compared"];
    rig.says(&CUTOVER, 4, &phrases);
    assert!(markers(&rig).is_empty());
    rig.says(&cutover(&["--force"]), 0, &["forced: up cannot be read", "mirror: cut over"]);
    source_reason(&daemon, "cut_over");
    assert!(!is_marked(&rig));

    daemon.stop();
    std::fs::remove_file(rig.home.state_dir().join("mirror.cutover")).unwrap();
    let TopicName { stream, topic } = &rig.topic;
    brokers.down.lose_tail(stream, topic, 0, 10).unwrap();
    rig.says(&CUTOVER, 4, &["or topics after 20", "lacks the last copy"]);
    std::fs::remove_file(rig.home.state_dir().join("mirror.seen")).unwrap();
    rig.says(&CUTOVER, 4, &["how much is missing is unknown"]);
}

/// A second topic of the rig's stream, with one message.
pub fn add_topic(rig: &Rig) -> TopicName {
    let other = TopicName::new(&rig.topic.stream, "other");
    rig.pair.up.create_topic(&other, 1);
    rig.pair.up.append(&other, 0, &[Rig::message(0, 0)]);
    other
}

/// Adds a message to both topics, and waits until the mirror has caught up.
#[track_caller]
pub fn assert_only_other_is_copied(rig: &Rig, other: &TopicName) {
    let Pair { up, down } = &rig.pair;
    let before = down.total(&rig.topic, rig.partitions);
    for topic in [&rig.topic, other] {
        up.append(topic, 0, &[Rig::message(0, up.end(topic, 0))]);
    }
    rig.says(&["status", "--wait-caught-up", "--timeout", "1m"], 0, &["topic_cut_over"]);
    assert_eq!(down.end(other, 0), up.end(other, 0));
    assert_eq!((down.total(&rig.topic, rig.partitions), is_marked(rig)), (before, false));
}

#[test]
fn one_topic_is_cut_over_while_the_others_are_copied() {
    let mut rig = Rig::new(&Pair::start(), 2, 10);
    let other = add_topic(&rig);
    let name = rig.topic.to_string();
    let config = rig.config.clone().topic(&other).source("sync_consumer_offsets", true);
    rig.config = config.source("consumer_offsets_interval", "200ms");
    let daemon = rig.mirror();
    let [mut up, mut down] = [&rig.pair.up, &rig.pair.down].map(|it| Groups::at(&it.address()));
    rig.says(&cutover(&["--topic", "no/such"]), 2, &["copies no topic \"no/such\""]);
    rig.says(&cutover(&["--topic", &name, "--undo"]), 2, &["is not cut over"]);

    // A refusal lets the topic continue.
    down.join(&rig.topic, "billing");
    up.commit(&rig.topic, "billing", 1, 4);
    rig.says(&cutover(&["--topic", &name]), 4, &["refused"]);
    source_reason(&daemon, "");
    down.leave(&rig.topic, "billing");

    let writer = Writer::start(rig.pair.up.clone(), &other, 1, 100, 1);
    rig.says(&cutover(&["--topic", &name]), 0, &["20 messages compared", ": cut over"]);
    rig.says(&["status"], 0, &["topic_cut_over"]);
    writer.stop();
    assert_eq!((markers(&rig), down.offset(&rig.topic, "billing", 1)), (vec![], Some(4)));
    up.commit(&rig.topic, "billing", 1, 8);
    assert_only_other_is_copied(&rig, &other);
    daemon.kill();
    let mut daemon = rig.start();
    assert_only_other_is_copied(&rig, &other);
    assert_eq!(down.offset(&rig.topic, "billing", 1), Some(4));
    rig.says(&cutover(&["--topic", &name]), 0, &["was cut over before", "offsets 10 to 11"]);

    rig.says(&cutover(&["--topic", &name, "--undo"]), 0, &["is undone"]);
    rig.catch_up(&mut daemon);
    eventually(LIMIT, "a new mark", || when(is_marked(&rig)));

    // What the clients write at the destination is no difference.
    rig.says(&cutover(&["--topic", &name]), 0, &[]);
    rig.write(&*rig.pair.down, 0, 50..55);
    for command in ["verify", "plan", "check"] {
        let text = rig.says(&[command], 0, &[]);
        assert!(!text.contains(&name), "{text}");
    }
    rig.says(&CUTOVER, 0, &["cut over before are left out", "mirror: cut over"]);
    assert!(!rig.home.state_dir().join("mirror.topics").exists());
}

/// Carries out the first remedy of CUTTING_OVER.
#[test]
fn an_interrupted_or_unreadable_cutover_of_a_topic_copies_nothing() {
    let rig = Rig::copied(&Pair::start(), 1, 10);
    let file = rig.home.state_dir().join("mirror.topics");
    let TopicName { stream, topic } = &rig.topic;
    rig.write(&*rig.pair.up, 0, 10..20);
    std::fs::write(&file, "[{").unwrap();
    let daemon = rig.start();
    source_reason(&daemon, "pause_unknown");
    let (code, text) = rig.run(&["resume", "mirror"]);
    assert!(code != 0 && text.contains("mirror.topics"), "{text}");
    let held = json!([{"stream": &**stream, "topic": &**topic, "hold": "cutting_over"}]);
    std::fs::write(&file, held.to_string()).unwrap();
    rig.says(&["resume", "mirror"], 0, &[]);
    source_reason(&daemon, "cutting_over");
    assert_eq!(rig.pair.down.end(&rig.topic, 0), 10);
    rig.says(&cutover(&["--topic", &rig.topic.to_string()]), 0, &["20 messages compared"]);
}

#[test]
fn the_loss_report_names_the_topics_that_were_left_out_even_without_a_daemon() {
    let Some(brokers) = Loopbacks::start("topics left out") else { return };
    let mut rig = Rig::new(&brokers.pair, 1, 10);
    rig.has_pattern = true;
    rig.config = rig.config.clone().source("max_topics", 1);
    let daemon = rig.mirror();
    let names = ["payments", "refunds"].map(|topic| TopicName::new(&rig.topic.stream, topic));
    names.iter().for_each(|name| rig.pair.up.create_topic(name, 1));
    let [payments, refunds] = names.map(|name| name.to_string());
    eventually(LIMIT, "the saved names", || {
        let seen = std::fs::read_to_string(rig.home.state_dir().join("mirror.seen")).ok()?;
        when(seen.contains(&payments) && seen.contains(&refunds))
    });
    let dry_run = cutover(&["--dry-run"]);
    rig.says(&dry_run, 1, &[&format!("left out: {refunds}: too_many_topics")]);

    brokers.up.stop();
    let phrases = ["left out: too_many_topics", &payments, &refunds];
    rig.says(&dry_run, 4, &phrases);
    daemon.stop();
    let text = rig.says(&dry_run, 4, &phrases);
    assert!(!text.contains("mirror: down has everything"), "{text}");
}
