//! The manual steps of a failback, after each thing that can have happened to the two clusters.

use tidegate::batch::TopicName;
use tidegate::loopback::Crash;

use super::rig::{LIMIT, Rig};
use crate::support::{Cluster, Config, Etcd, Groups, Loopbacks, Pair, eventually, when};

const AUTO: [&str; 7] =
    ["state", "rebuild", "--source", "mirror", "--yes", "--accept-tail", "auto"];
const RESET: [&str; 5] = ["state", "reset", "--source", "mirror", "--yes"];
const CUTOVER: [&str; 6] = ["cutover", "--source", "mirror", "--quiet-period", "100ms", "--json"];

/// Swaps `from` and `to`, and lets the source run again.
fn swap(rig: &mut Rig) {
    rig.pair = Pair { up: rig.pair.down.clone(), down: rig.pair.up.clone() };
    rig.config = Config::new(&rig.pair).topic(&rig.topic).daemon("shards", 1);
    for marker in ["mirror.paused", "mirror.cutover"] {
        _ = std::fs::remove_file(rig.home.state_dir().join(marker));
    }
}

#[track_caller]
fn assert_holds(rig: &Rig, cluster: &dyn Cluster, partition: u32, numbers: Vec<u64>) {
    let seen = cluster.dump(&rig.topic, partition, 0).into_iter().map(|it| it.payload);
    let expected = numbers.iter().map(|number| Rig::message(partition, *number).payload);
    assert!(seen.eq(expected), "partition {partition} lacks {numbers:?}, or has more");
}

#[test]
fn what_the_old_primary_lost_in_a_crash_is_copied_back() {
    for keeps_current in [false, true] {
        let Some(brokers) = Loopbacks::start("a failback after a crash") else { return };
        let mut rig = Rig::new(&brokers.pair, 3, 20);
        rig.write(&*rig.pair.up, 1, 20..22);
        rig.write(&*rig.pair.up, 2, 20..60);
        rig.mirror().stop();
        let crash = Crash { lose_tail: 20, keeps_current, ..Crash::default() };
        brokers.up.crash(crash).expect("a restart");
        swap(&mut rig);
        (0..3).for_each(|partition| rig.write(&*rig.pair.up, partition, 100..110));
        rig.says(&AUTO, 0, &[]);
        rig.mirror().stop();
        for (partition, end) in [(0, 20), (1, 22), (2, 60)] {
            assert_holds(&rig, &*rig.pair.down, partition, (0..end).chain(100..110).collect());
        }
        rig.says(&["verify"], 0, &["132 messages compared"]);
    }
}

#[test]
fn lagging_groups_return_exactly_and_unshared_messages_stay_where_they_are() {
    let mut rig = Rig::new(&Pair::start(), 1, 50);
    rig.config = rig.config.clone().source("initial_offset", 10);
    rig.mirror().stop();
    rig.write(&*rig.pair.up, 0, 50..80);
    swap(&mut rig);
    // A second run, and a start with nothing to copy, leave the map as it is.
    rig.says(&AUTO, 0, &["keeps offsets 50 to 79"]);
    rig.says(&AUTO, 0, &[]);
    rig.mirror().stop();
    rig.write(&*rig.pair.up, 0, 100..110);
    let commit = |rig: &Rig, group, offset| {
        Groups::at(&rig.pair.up.address()).commit(&rig.topic, group, 0, offset);
    };
    let offset =
        |rig: &Rig, group| Groups::at(&rig.pair.down.address()).offset(&rig.topic, group, 0);
    commit(&rig, "slow", 4);
    commit(&rig, "fast", 44);
    rig.mirror().stop();
    rig.says(&["verify"], 0, &["50 messages compared"]);
    rig.says(&CUTOVER, 0, &[]);
    assert_eq!((offset(&rig, "slow"), offset(&rig, "fast")), (Some(14), Some(84)));

    swap(&mut rig);
    rig.write(&*rig.pair.up, 0, 200..205);
    commit(&rig, "slow", 29);
    rig.says(&AUTO, 0, &[]);
    let daemon = rig.mirror();
    // The messages that the first swap stranded are no new loss.
    let source = daemon.status().expect("a status")["sources"][0].clone();
    assert!(source["totals"]["gaps"] == 0 && source["losses"][0].is_null(), "{source:#}");
    daemon.stop();
    rig.says(&["verify"], 0, &["55 messages compared", "gap: offsets 50 to 79 on up"]);
    rig.says(&CUTOVER, 0, &[]);
    assert_eq!(offset(&rig, "slow"), Some(19));
    assert_holds(&rig, &*rig.pair.down, 0, (10..50).chain(100..110).chain(200..205).collect());
}

#[test]
fn a_refill_records_no_gap_for_the_messages_that_one_side_had_alone() {
    let mut rig = Rig::copied(&Pair::start(), 1, 40);
    rig.write(&*rig.pair.up, 0, 40..60);
    swap(&mut rig);
    rig.write(&*rig.pair.up, 0, 100..110);
    rig.says(&AUTO, 0, &["keeps offsets 40 to 59"]);
    rig.mirror().stop();
    swap(&mut rig);
    rig.pair.down.purge(&rig.topic);
    rig.says(&AUTO, 0, &[]);
    rig.mirror().stop();
    let text = rig.says(&["verify"], 0, &["70 messages compared"]);
    assert!(!text.contains("gap:"), "{text}");
}

#[test]
fn the_end_of_the_old_copy_is_compared_before_it_is_trusted() {
    let Some(brokers) = Loopbacks::start("a failback from a changed copy") else { return };
    let mut rig = Rig::copied(&brokers.pair, 3, 40);
    (0..3).for_each(|partition| rig.write(&*rig.pair.up, partition, 40..60));
    let TopicName { stream, topic } = &rig.topic;
    for (broker, partition, lost) in [(&brokers.down, 0, 10), (&brokers.down, 1, 40)] {
        broker.lose_tail(stream, topic, partition, lost).expect("a partition");
    }
    brokers.up.lose_tail(stream, topic, 2, 60).expect("a partition");
    rig.write(&*rig.pair.up, 2, 500..550);
    swap(&mut rig);
    (0..3).for_each(|partition| rig.write(&*rig.pair.up, partition, 100..150));
    let report = rig.json(&AUTO, 1);
    let positions = [0, 1, 2].map(|id| report["partitions"][id]["position"].as_u64());
    assert_eq!(positions, [Some(30), None, Some(0)], "{report:#}");
    assert_eq!(report["partitions"][1]["candidates"], serde_json::json!([0]));
}

#[test]
fn a_named_position_is_compared_at_the_next_start() {
    let rig = Rig::copied(&Pair::start(), 1, 20);
    rig.write(&*rig.pair.up, 0, 20..40);
    let topic = rig.topic.to_string();
    rig.says(&[&AUTO[..6], &["0:30", "--topic", &topic]].concat(), 0, &[]);
    rig.pair.up.purge(&rig.topic);
    rig.write(&*rig.pair.up, 0, 100..150);
    rig.start().wait_for_reason(LIMIT, &rig.topic, 0, "history_changed");
    assert_eq!(rig.pair.down.end(&rig.topic, 0), 20);
}

#[test]
fn a_start_at_the_end_is_compared_although_nothing_was_copied() {
    let mut rig = Rig::new(&Pair::start(), 1, 20);
    rig.config = rig.config.clone().source("initial_offset", "latest");
    rig.mirror().stop();
    rig.pair.up.purge(&rig.topic);
    rig.write(&*rig.pair.up, 0, 100..150);
    let mut daemon = rig.start();
    daemon.wait_for_reason(LIMIT, &rig.topic, 0, "history_changed");
    daemon.stop();
    rig.says(&AUTO[..5], 1, &["--accept-tail auto"]);
    rig.says(&AUTO, 0, &[]);
    rig.mirror().stop();
    assert_holds(&rig, &*rig.pair.down, 0, (100..150).collect());
}

#[test]
fn initial_offset_applies_to_every_reset_but_a_recovery() {
    for (command, is_shared) in [&RESET[..], &AUTO].map(|it| [(it, false), (it, true)]).concat() {
        let etcd = is_shared.then(Etcd::start);
        let mut rig = Rig::new(&Pair::start(), 1, 20);
        rig.coordination = etcd.as_ref().map_or(String::new(), |etcd| etcd.table("10s"));
        rig.mirror().stop();
        rig.has_pattern = true;
        let first = TopicName::new(&rig.topic.stream, "a-first");
        rig.pair.up.delete_stream(&rig.topic.stream);
        swap(&mut rig);
        rig.config = rig.config.clone().source("initial_offset", "latest");
        rig.pair.up.create_topic(&first, 1);
        rig.pair.up.append(&first, 0, &[Rig::message(0, 0)]);
        rig.says(command, 0, &[]);
        rig.says(command, 0, &[]);
        let daemon = rig.mirror();
        eventually(LIMIT, "the new topic", || {
            when(rig.pair.down.topic(&first)?.messages_count == 1)
        });
        daemon.stop();
        assert_holds(&rig, &*rig.pair.down, 0, (0..20).collect());

        rig.pair.down.delete_stream(&rig.topic.stream);
        rig.says(&RESET, 0, &[]);
        rig.mirror().stop();
        assert_holds(&rig, &*rig.pair.down, 0, Vec::new());
    }
}
