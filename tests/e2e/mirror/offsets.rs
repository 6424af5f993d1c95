//! The offsets of consumer groups follow the copy.

use std::time::Duration;

use serde_json::Value;
use tidegate::loopback::ServerVersion;

use super::{Rig, limit, loopbacks, number, source, text, write};
use crate::support::{
    Config, Daemon, Groups, Loopbacks, Pair, Versions, eventually, throughout, unique_topic, when,
};

fn syncing(pair: &Pair, partitions: u32) -> Rig {
    let mut rig = Rig::without_topic(pair, partitions);
    let topic = unique_topic("offsets");
    pair.up.create_topic(&topic, partitions);
    rig.config = Config::new(pair).topic(&topic);
    rig.topic = topic;
    rig.with(|config| {
        config.source("sync_consumer_offsets", true).source("consumer_offsets_interval", "100ms")
    })
}

fn sessions(pair: &Pair) -> (Groups, Groups) {
    (Groups::at(&pair.up.address()), Groups::at(&pair.down.address()))
}

#[track_caller]
fn shown(daemon: &Daemon, key: &str, count: u64) -> Value {
    eventually(limit(), &format!("{key} = {count}"), || {
        Some(source(daemon, "mirror")?["consumer_offsets"].clone()).filter(|it| it[key] == count)
    })
}

#[track_caller]
fn reaches(rig: &Rig, down: &mut Groups, (group, partition): (&str, u32), offset: u64) {
    eventually(limit(), &format!("offset {offset} of {group} in partition {partition}"), || {
        when(down.offset(&rig.topic, group, partition) >= Some(offset))
    });
    assert_eq!(down.offset(&rig.topic, group, partition), Some(offset));
}

#[test]
fn offsets_are_translated_never_rewound_and_kept_from_active_groups() {
    let pair = Pair::start();
    let rig = syncing(&pair, 2).with(|config| {
        config.source("on_nonempty_destination", "append").source("initial_offset", 10)
    });
    let (mut up, mut down) = sessions(&pair);
    let topic = &rig.topic;
    rig.write_all(0..50);
    // Upstream offset 10 becomes 30 in partition 0, and 0 in partition 1.
    pair.down.create_topic(topic, 2);
    write(&*pair.down, topic, &rig.workload, 0, 1_000..1_030);
    for (group, offset) in [("billing", 19), ("early", 9), ("ahead", 12), ("busy", 25)] {
        (0..2).for_each(|partition| up.commit(topic, group, partition, offset));
    }
    up.commit(topic, "tidegate.own", 0, 20);
    down.join(topic, "busy");

    let daemon = rig.start();
    reaches(&rig, &mut down, ("billing", 0), 39);
    reaches(&rig, &mut down, ("billing", 1), 9);
    assert_eq!(pair.down.dump(topic, 0, 40)[0].payload, pair.up.dump(topic, 0, 20)[0].payload);
    reaches(&rig, &mut down, ("early", 0), 29);
    let figures = shown(&daemon, "groups_synced", 3);
    assert!(figures["groups_active"] == 1 && figures["last_round"].is_string(), "{figures}");
    assert_eq!([down.offset(topic, "early", 1), down.offset(topic, "busy", 0)], [None, None]);

    down.commit(topic, "ahead", 0, 60);
    up.commit(topic, "ahead", 0, 15);
    down.leave(topic, "busy");
    reaches(&rig, &mut down, ("busy", 0), 45);
    eventually(limit(), "a group that is ahead", || {
        when(shown(&daemon, "groups_ahead", 1)["groups_synced"] == 3)
    });
    assert_eq!(down.offset(topic, "ahead", 0), Some(60));
    let (_, metrics) = daemon.get("/metrics").expect("metrics");
    assert!(metrics.contains("consumer_groups{source=\"mirror\",state=\"ahead\"} 1"), "{metrics}");

    // The client has used the group, so none of its partitions is advanced.
    up.commit(topic, "ahead", 1, 15);
    for offset in [20, 21] {
        up.commit(topic, "billing", 1, offset);
        reaches(&rig, &mut down, ("billing", 1), offset - 10);
    }
    assert_eq!(down.offset(topic, "ahead", 1), Some(2));
    daemon.stop();
    let mut groups = down.list(topic);
    let own = ["tidegate.copy-of.", "tidegate.synced."];
    groups.retain(|(name, _)| !own.iter().any(|prefix| name.starts_with(prefix)));
    assert_eq!(groups, ["ahead", "billing", "busy", "early"].map(|name| (name.to_owned(), 0)));
}

#[test]
fn a_paused_source_moves_no_offset() {
    let pair = Pair::start();
    let rig = syncing(&pair, 1);
    let (mut up, mut down) = sessions(&pair);
    rig.write(0, 0..20);
    up.commit(&rig.topic, "g", 0, 4);
    let mut daemon = rig.start();
    reaches(&rig, &mut down, ("g", 0), 4);
    assert_eq!(daemon.order("/sources/mirror/pause").expect("a reply").0, 200);
    rig.reason(&mut daemon, 0, "paused");
    rig.write(0, 20..40);
    up.commit(&rig.topic, "g", 0, 33);
    throughout(Duration::from_millis(500), "the offset stays", || {
        down.offset(&rig.topic, "g", 0) == Some(4)
    });
    assert_eq!(daemon.order("/sources/mirror/resume").expect("a reply").0, 200);
    reaches(&rig, &mut down, ("g", 0), 33);
    daemon.stop();
}

#[test]
fn an_offset_in_a_gap_continues_with_the_first_message_after_it() {
    let Some(both) = loopbacks("offsets in a gap") else { return };
    let rig = syncing(&both.pair, 1);
    let (mut up, mut down) = sessions(&both.pair);
    rig.write(0, 0..10);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    daemon.stop();
    rig.write(0, 10..50);
    up.commit(&rig.topic, "inside", 0, 17);
    up.commit(&rig.topic, "after", 0, 34);
    both.up.retain_from(&rig.topic.stream, &rig.topic.topic, 0, 30).expect("a partition");
    let daemon = rig.start();
    reaches(&rig, &mut down, ("inside", 0), 9);
    reaches(&rig, &mut down, ("after", 0), 14);
    daemon.stop();
}

/// Carries out the first remedy of OFFSETS_NOT_SYNCED.
#[test]
fn a_missing_grant_is_named_and_the_sync_continues_once_it_is_given() {
    let Some(both) = loopbacks("offsets without a grant") else { return };
    let rig = syncing(&both.pair, 1);
    let (mut up, mut down) = sessions(&both.pair);
    rig.write(0, 0..20);
    up.commit(&rig.topic, "g", 0, 4);
    let mut daemon = rig.start();
    reaches(&rig, &mut down, ("g", 0), 4);
    both.up.set_user("iggy", "iggy", &["poll_messages"]).expect("a user");
    let grant =
        format!("upstream: unauthorized (41): the user lacks read_topic on topic {}", rig.topic);
    eventually(limit(), "the finding", || {
        let findings = source(&daemon, "mirror")?["findings"].as_array()?.clone();
        let is_it = |it: &Value| it["reason"] == "offsets_not_synced";
        when(findings.iter().any(|it| is_it(it) && text(&it["detail"]).contains(&grant)))
    });
    both.up.set_user("iggy", "iggy", &["manage_streams"]).expect("a user");
    up.commit(&rig.topic, "g", 0, 9);
    reaches(&rig, &mut down, ("g", 0), 9);
    rig.source_reason(&mut daemon, "");
    daemon.stop();
}

#[test]
fn on_0_9_an_offset_reaches_a_primary_that_is_not_the_metadata_leader() {
    let Some(both) = Loopbacks::of("offsets on 0.9 nodes", Versions::default(), 3) else { return };
    let rig = syncing(&both.pair, 2);
    let (mut up, mut down) = sessions(&both.pair);
    rig.write_all(0..20);
    let daemon = rig.start();
    for (primary, offset) in [(1, 5), (2, 8)] {
        both.down.nodes(|nodes| nodes.set_primary(Some(primary)));
        (0..2).for_each(|partition| up.commit(&rig.topic, "g", partition, offset));
        (0..2).for_each(|partition| reaches(&rig, &mut down, ("g", partition), offset));
    }
    daemon.stop();
}

#[test]
fn each_offset_goes_to_its_own_primary_and_no_session_is_left() {
    let versions = Versions { up: ServerVersion::V0_9, down: ServerVersion::V0_10 };
    let Some(both) = Loopbacks::of("offsets on three nodes", versions, 3) else { return };
    let rig = syncing(&both.pair, 3);
    both.down.nodes(|nodes| nodes.spread_primaries(3));
    rig.write_all(0..20);
    let mut up = Groups::at(&both.pair.up.address());
    (0..3).for_each(|partition| up.commit(&rig.topic, "g", partition, 5 + u64::from(partition)));
    let daemon = rig.start();
    // The first sync may come before every partition has begun to copy.
    eventually(limit(), "three stored offsets", || {
        when(number(&shown(&daemon, "groups_synced", 1)["offsets_stored"]) >= 3)
    });
    daemon.stop();
    assert_eq!(both.down.sessions(), 0);
    for partition in 0..3 {
        let primary = both.down.nodes(|nodes| nodes.primary_of(partition)).expect("a primary");
        let mut down = Groups::at(&both.nodes[primary].address().to_string());
        assert_eq!(down.offset(&rig.topic, "g", partition), Some(5 + u64::from(partition)));
    }
}
