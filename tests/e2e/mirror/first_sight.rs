//! A start is fixed when upstream is first seen, whatever the destination does.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use tidegate::batch::TopicName;

use super::refusals::start_with_text;
use super::{Rig, each, limit, loopbacks, number, ready, write};
use crate::support::{Pair, Switches, compare_logs, eventually, unique_topic, when};

/// The destination holds exactly the upstream messages from `first` on, behind `at` others.
#[track_caller]
fn assert_copied_from(rig: &Rig, topic: &TopicName, partition: u32, (first, at): (u64, u64)) {
    let count = rig.pair.up.end(topic, partition) - first;
    eventually(limit(), "the copy", || when(rig.pair.down.end(topic, partition) >= at + count));
    let up = rig.pair.up.seen(topic, partition, first);
    let report = compare_logs(&up, &rig.pair.down.seen(topic, partition, at));
    assert!(report.is_exact(), "{topic} partition {partition}: {report}");
}

fn latest(pair: &Pair, partitions: u32) -> Rig {
    let rig = Rig::new(pair, partitions);
    rig.write_all(0..20);
    rig.with(|config| config.source("initial_offset", "latest"))
}

#[test]
fn latest_is_fixed_before_the_destination_takes_anything() {
    let reasons = [
        "destination_unreachable",
        "login_refused",
        "waiting_destination",
        "nonempty_destination",
        "paused",
    ];
    each(&reasons, |&reason| {
        let brokers = Switches::start();
        let mut rig = latest(&brokers.pair, 2);
        let healthy = rig.config.clone();
        let marker = rig.home.state_dir().join("mirror.paused");
        let foreign = if reason == "nonempty_destination" { 7 } else { 0 };
        match reason {
            "destination_unreachable" => brokers.down.stop(),
            "login_refused" => {}
            "waiting_destination" => rig.set(|config| config.source("auto_create", false)),
            "paused" => std::fs::write(&marker, "").expect("a marker"),
            _ => {
                rig.pair.down.create_topic(&rig.topic, 2);
                (0..2).for_each(|p| write(&*rig.pair.down, &rig.topic, &rig.workload, p, 0..7));
            }
        }
        for written in [20, 30] {
            let mut text = rig.config.text(&rig.home);
            if reason == "login_refused" {
                let at = text.rfind("password = \"").expect("the destination's password");
                text.insert_str(at + "password = \"".len(), "not-");
            }
            let mut daemon = start_with_text(&rig.home, &text);
            rig.source_reason(&mut daemon, reason);
            let starts = eventually(limit(), "the starts", || {
                rig.saved("starts").filter(|starts| starts.len() == 2)
            });
            assert!(starts.iter().all(|start| start["position"] == 20), "{starts:?}");
            rig.write_all(written..written + 10);
            daemon.kill();
        }
        match reason {
            "destination_unreachable" => brokers.down.start().expect("the port"),
            "paused" => std::fs::remove_file(&marker).expect("the marker"),
            _ => {}
        }
        rig.config = healthy.source("on_nonempty_destination", "append");
        let mut daemon = rig.start();
        (0..2).for_each(|partition| assert_copied_from(&rig, &rig.topic, partition, (20, foreign)));
        ready(&mut daemon);
        // The control thread drops a start once a snapshot shows the partition's own entry.
        let control_file = rig.home.state_dir().join("mirror.control");
        eventually(limit(), "the removal of the starts", || when(!control_file.exists()));
        daemon.stop();
    });
}

#[test]
fn topics_and_partitions_that_appear_during_an_outage_are_copied_whole() {
    let brokers = Switches::start();
    let second = unique_topic("second");
    let late = unique_topic("late");
    let mut rig =
        latest(&brokers.pair, 1).with(|it| it.topic(&second).topic(&late).daemon("shards", 1));
    let fill = |rig: &Rig, topic, numbers| write(&*rig.pair.up, topic, &rig.workload, 0, numbers);
    rig.pair.up.create_topic(&second, 1);
    fill(&rig, &second, 0..30);
    brokers.down.stop();
    let mut daemon = rig.start();
    daemon.says("destination_unreachable");
    daemon.assert_running();
    daemon.kill();
    rig.pair.up.add_partitions(&rig.topic, 1);
    rig.pair.up.create_topic(&late, 1);
    rig.write(0, 20..30);
    rig.write(1, 0..10);
    fill(&rig, &second, 30..40);
    fill(&rig, &late, 0..10);
    brokers.down.start().expect("the port");
    rig.set(|config| config.daemon("shards", "auto"));
    let daemon = rig.start();
    for (topic, partition, first) in
        [(&rig.topic, 0, 20), (&rig.topic, 1, 0), (&second, 0, 30), (&late, 0, 0)]
    {
        assert_copied_from(&rig, topic, partition, (first, 0));
    }
    daemon.stop();
}

#[test]
fn what_retention_takes_behind_a_fixed_start_is_a_gap() {
    let cases = [(toml::Value::from("earliest"), 10), (15.into(), 15), ("latest".into(), 20)];
    each(&cases, |(initial, first)| {
        let Some(brokers) = loopbacks("what_retention_takes_behind_a_fixed_start") else { return };
        let rig = latest(&brokers.pair, 1).with(|it| it.source("initial_offset", initial.clone()));
        let TopicName { stream, topic } = &rig.topic;
        brokers.up.retain_from(stream, topic, 0, 10).expect("a partition");
        brokers.down.stop();
        let mut daemon = rig.start();
        rig.source_reason(&mut daemon, "destination_unreachable");
        rig.write(0, 20..40);
        brokers.up.retain_from(stream, topic, 0, 30).expect("a partition");
        brokers.down.start().expect("the port");
        assert_copied_from(&rig, &rig.topic, 0, (30, 0));
        daemon.stop();
        let gap = &rig.saved("feeds").expect("a position")[0]["gaps"][0];
        assert_eq!((number(&gap["first"]), number(&gap["last"])), (*first, 29));
    });
}

#[test]
fn a_purge_behind_a_fixed_start_moves_it_to_the_first_message() {
    // Whether the daemon restarts, whether upstream is purged, what is written, and how much later.
    let cases = [
        (false, true, 30, 2100),
        (true, true, 30, 2100),
        (true, true, 3, 0),
        (true, false, 30, 2100),
    ];
    each(&cases, |&(restarts, is_purged, count, millis)| {
        let pair = Pair::start();
        let rig = latest(&pair, 1).with(|it| it.source("auto_create", false));
        let mut daemon = rig.start();
        rig.source_reason(&mut daemon, "waiting_destination");
        eventually(limit(), "the start", || rig.saved("starts").filter(|it| it.len() == 1));
        let due = Instant::now() + Duration::from_millis(millis);
        let mut daemon = Some(daemon);
        if let Some(daemon) = daemon.take_if(|_| restarts) {
            daemon.kill();
        }
        eventually(limit(), "the margin for clock skew", || when(Instant::now() >= due));
        if is_purged {
            pair.up.purge(&rig.topic);
        }
        rig.write(0, 20..20 + count);
        rig.pair.down.create_topic(&rig.topic, 1);
        let daemon = daemon.unwrap_or_else(|| rig.start());
        assert_copied_from(&rig, &rig.topic, 0, (if is_purged { 0 } else { 20 }, 0));
        daemon.stop();
    });
}

#[test]
fn a_reset_or_another_initial_offset_fixes_the_start_again() {
    each(&["source", "partition", "setting"], |&how| {
        let brokers = Switches::start();
        let mut rig = latest(&brokers.pair, 1);
        brokers.down.stop();
        let mut daemon = rig.start();
        rig.source_reason(&mut daemon, "destination_unreachable");
        daemon.stop();
        rig.write(0, 20..30);
        let topic = rig.topic.to_string();
        match how {
            "source" => rig.state(&["reset"]),
            "partition" => rig.state(&["reset", "--topic", &topic, "--partition", "0"]),
            _ => rig.set(|config| config.source("initial_offset", 30)),
        }
        brokers.down.start().expect("the port");
        let mut daemon = rig.start();
        rig.reason(&mut daemon, 0, "");
        rig.write(0, 30..40);
        assert_copied_from(&rig, &rig.topic, 0, (30, 0));
        daemon.stop();
    });
}

#[test]
fn a_reset_that_skips_messages_records_them_as_a_gap() {
    each(&["source", "partition"], |&how| {
        let mut rig = Rig::new(&Pair::start(), 1);
        rig.write(0, 0..20);
        let daemon = rig.start();
        assert_copied_from(&rig, &rig.topic, 0, (0, 0));
        daemon.stop();
        rig.write(0, 20..30);
        let topic = rig.topic.to_string();
        match how {
            "source" => rig.state(&["reset"]),
            _ => rig.state(&["reset", "--topic", &topic, "--partition", "0"]),
        }
        rig.set(|config| config.source("initial_offset", "latest"));
        rig.set(|config| config.source("on_nonempty_destination", "append"));
        let daemon = rig.start();
        let has_gap = || daemon.feed(&rig.topic, 0).filter(|feed| feed["gaps"] == 1);
        let gap = eventually(limit(), "a gap", has_gap)["recent_gaps"][0].clone();
        assert_eq!((number(&gap["first"]), number(&gap["messages"])), (20, 10));
        rig.write(0, 30..40);
        assert_copied_from(&rig, &rig.topic, 0, (30, 20));
        daemon.stop();
    });
}

#[test]
fn a_start_by_time_is_saved_and_survives_a_kill() {
    let mut rig = Rig::new(&Pair::start(), 2);
    rig.write_all(0..20);
    // The first whole second after these messages, in RFC 3339.
    let since_epoch = || SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
    let second = since_epoch() + 1;
    let mut date = Command::new("date");
    let date = date.args(["-u", "-d", &format!("@{second}"), "+%FT%TZ"]).output().expect("date");
    let time = String::from_utf8(date.stdout).expect("a time");
    eventually(limit(), "that second", || when(since_epoch() >= second));
    rig.write(0, 20..30);
    rig.set(|config| config.source("initial_offset", time.trim()).source("auto_create", false));
    let mut daemon = rig.start();
    rig.source_reason(&mut daemon, "waiting_destination");
    let starts =
        eventually(limit(), "the starts", || rig.saved("starts").filter(|it| it.len() == 2));
    assert!(starts.iter().all(|start| start["position"] == 20), "{starts:?}");
    daemon.kill();
    rig.write(0, 30..40);
    rig.write(1, 20..25);
    rig.set(|config| config.source("auto_create", true));
    let daemon = rig.start();
    (0..2).for_each(|partition| assert_copied_from(&rig, &rig.topic, partition, (20, 0)));
    daemon.stop();
}
