//! The readiness report in `plan`, status and `cutover`, and what a mirror copies for it.

use iggy_binary_protocol::codes;
use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::ServerVersion;

use super::rig::{LIMIT, Rig};
use crate::support::{Config, Daemon, Groups, Loopbacks, Pair, Versions, eventually, when};

const CUTOVER: [&str; 5] = ["cutover", "--source", "mirror", "--quiet-period", "1ms"];
const STANDALONE: u8 = 1;
const EXTERNAL: u8 = 3;

fn cutover<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [&CUTOVER[..], more].concat()
}

fn standby(pair: &Pair, messages: u64) -> Rig {
    let mut rig = Rig::new(pair, 1, messages);
    let config = rig.config.clone().source("sync_consumer_offsets", true);
    let config = config.source("consumer_offsets_interval", "50ms");
    rig.config = config.source("discovery_interval", "50ms");
    rig
}

fn sessions(rig: &Rig) -> [Groups; 2] {
    [&rig.pair.up, &rig.pair.down].map(|it| Groups::at(&it.address()))
}

fn kinds(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(|it| it["kind"].as_str()).collect()
}

/// Waits until status has this many entries of a kind in one list, and returns the report.
#[track_caller]
fn shown(daemon: &Daemon, list: &str, (count, kind): (usize, &str)) -> Value {
    eventually(LIMIT, kind, || {
        let report = daemon.status()?["sources"][0]["readiness"].clone();
        let seen = kinds(&report[list]).iter().filter(|it| **it == kind).count();
        (report["checked_at"].is_string() && seen == count).then_some(report)
    })
}

#[test]
fn a_group_that_is_ahead_is_refused_until_it_is_rewound_or_kept() {
    let rig = standby(&Pair::start(), 30);
    let [mut up, mut down] = sessions(&rig);
    let topic = &rig.topic;
    for (group, offset) in [("replay", 29), ("drill", 9), ("moved", 9), ("gone", 3)] {
        up.commit(topic, group, 0, offset);
    }
    up.create(topic, "unused");
    let daemon = rig.mirror();
    eventually(LIMIT, "five groups", || {
        when(daemon.status()?["sources"][0]["consumer_offsets"]["groups_synced"] == 5)
    });
    up.commit(topic, "replay", 0, 9);
    up.delete(topic, "gone");
    ["drill", "moved", "unused"].iter().for_each(|it| down.commit(topic, it, 0, 29));
    shown(&daemon, "warnings", (1, "group_only_at_destination"));
    let report = shown(&daemon, "obstacles", (4, "group_ahead"));
    let planned = rig.json(&["plan"], 0)["sources"][0]["readiness"].clone();
    assert_eq!(planned["obstacles"], report["obstacles"]);
    assert_eq!(rig.json(&cutover(&["--dry-run"]), 1)["readiness"], planned);
    rig.says(&["status"], 0, &["obstacle (group_ahead): group \"drill\"", "\"gone\""]);
    rig.says(&CUTOVER, 1, &["partition 0 is at 29 instead of 9", "--rewind-groups"]);

    rig.says(&cutover(&["--rewind-groups", "--dry-run"]), 0, &["would rewind: group \"moved\""]);
    rig.says(&cutover(&["--rewind-groups", "--keep-group", "moved"]), 0, &["rewound: group"]);
    let offsets = ["replay", "drill", "moved", "unused"].map(|it| down.offset(topic, it, 0));
    assert_eq!(offsets, [Some(9), Some(9), Some(29), None]);
}

#[test]
fn rewinds_and_deletions_are_followed_after_a_restart_unless_a_consumer_has_moved() {
    let mut rig = standby(&Pair::start(), 30);
    rig.config = rig.config.clone().source("on_history_changed", "follow");
    let [mut up, mut down] = sessions(&rig);
    let topic = &rig.topic;
    ["replay", "gone", "moved"].iter().for_each(|group| up.commit(topic, group, 0, 19));
    let daemon = rig.mirror();
    eventually(LIMIT, "three groups", || {
        when(daemon.status()?["sources"][0]["consumer_offsets"]["groups_synced"] == 3)
    });
    daemon.stop();
    ["replay", "gone", "moved"].iter().for_each(|group| up.delete(topic, group));
    up.commit(topic, "replay", 0, 4);
    down.commit(topic, "moved", 0, 25);

    let daemon = rig.mirror();
    shown(&daemon, "warnings", (1, "group_only_at_destination"));
    assert_eq!(["replay", "moved"].map(|it| down.offset(topic, it, 0)), [Some(4), Some(25)]);
    rig.says(&CUTOVER, 0, &["1 of 1"]);
    assert_eq!(down.list(topic), ["moved", "replay"].map(|name| (name.to_owned(), 0)));
}

#[test]
fn groups_that_skip_the_messages_of_a_lost_upstream_are_reported_until_the_cutover() {
    const SKIPPED: &str = "old_messages_skipped";
    let mut rig = standby(&Pair::start(), 30);
    rig.config = rig.config.clone().source("on_history_changed", "follow");
    let [mut up, mut down] = sessions(&rig);
    let topic = &rig.topic;
    up.commit(topic, "slow", 0, 9);
    up.commit(topic, "done", 0, 29);
    up.create(topic, "idle");
    let daemon = rig.mirror();
    eventually(LIMIT, "three groups", || {
        when(daemon.status()?["sources"][0]["consumer_offsets"]["groups_synced"] == 3)
    });
    daemon.stop();
    rig.pair.up.delete_stream(&topic.stream);
    rig.pair.up.create_topic(topic, 1);
    rig.write(&*rig.pair.up, 0, 100..105);

    // The sync sees the new topic without groups before the applications create them again.
    let daemon = rig.start();
    eventually(LIMIT, "the new log", || when(rig.pair.down.end(topic, 0) == 35));
    up.commit(topic, "new", 0, 2);
    eventually(LIMIT, "a round", || when(down.offset(topic, "new", 0) == Some(32)));
    for group in ["slow", "done", "idle"] {
        up.commit(topic, group, 0, 2);
        eventually(LIMIT, group, || when(down.offset(topic, group, 0) == Some(32)));
    }
    shown(&daemon, "warnings", (2, SKIPPED));
    daemon.stop();

    let daemon = rig.mirror();
    assert_eq!(shown(&daemon, "warnings", (2, SKIPPED))["obstacles"], json!([]));
    let ranges = ["offsets 10 to 29 of partition 0", "offsets 0 to 29 of partition 0"];
    rig.says(&["status"], 0, &ranges);
    down.delete(topic, "idle");
    shown(&daemon, "warnings", (1, SKIPPED));
    rig.says(&CUTOVER, 0, &["warning: group \"slow\"", ranges[0]]);
    assert_eq!(down.list(topic).len(), 4, "no receipt is left");
    rig.says(&["failback", "mirror", "--quiet-period", "0s"], 0, &["below offset 30"]);
}

#[test]
fn kafka_groups_and_named_consumers_continue_at_their_next_message() {
    for down in [ServerVersion::V0_10, ServerVersion::V0_9] {
        let versions = Versions { up: ServerVersion::V0_10, down };
        let Some(both) = Loopbacks::of("external offsets", versions, 1) else { return };
        let mut rig = Rig::new(&both.pair, 1, 20);
        let config = rig.config.clone().source("initial_offset", 4);
        rig.config = config.source("standalone_consumers", vec!["mailer", "idle"]);
        rig.mirror().stop();
        let [mut up, mut copy] = sessions(&rig);
        let topic = &rig.topic;
        let consumers = [(EXTERNAL, "start", 4), (EXTERNAL, "end", 20), (STANDALONE, "mailer", 9)];
        for (kind, name, offset) in consumers {
            (kind == EXTERNAL).then(|| up.create(topic, name));
            up.store_as(topic, (kind, name), 0, offset);
        }
        if down == ServerVersion::V0_9 {
            rig.says(&CUTOVER, 4, &["server 0.9 cannot keep the offsets of Kafka groups"]);
            assert_eq!(copy.offset_as(topic, (STANDALONE, "mailer"), 0), Some(5));
            continue;
        }
        rig.says(&CUTOVER, 0, &["3 of 3", "warning: standalone consumers"]);
        let offsets = consumers.map(|(kind, name, _)| copy.offset_as(topic, (kind, name), 0));
        assert_eq!(offsets, [Some(0), Some(16), Some(5)]);
    }
}

#[test]
fn more_partitions_and_missing_messages_are_obstacles_for_a_group_that_lags() {
    let mut rig = Rig::new(&Pair::start(), 1, 20);
    rig.config = rig.config.clone().source("initial_offset", 10);
    rig.pair.down.create_topic(&rig.topic, 3);
    rig.says(&["plan"], 0, &["cutover warning (partition_count)", "3 partitions"]);
    rig.mirror().stop();
    let [mut up, _] = sessions(&rig);
    up.commit(&rig.topic, "g", 0, 4);
    let report = rig.json(&CUTOVER, 1);
    assert_eq!(kinds(&report["obstacles"]), ["unread_missing", "partition_count"], "{report}");
    up.commit(&rig.topic, "g", 0, 19);
    rig.says(&CUTOVER, 0, &["warning: the partition count"]);
}

#[test]
fn a_group_misses_the_messages_of_a_partition_in_which_it_has_no_offset_yet() {
    let mut rig = Rig::new(&Pair::start(), 2, 20);
    rig.config = rig.config.clone().source("initial_offset", 10);
    rig.mirror().stop();
    let [mut up, _] = sessions(&rig);
    up.commit(&rig.topic, "g", 0, 19);
    let report = rig.json(&CUTOVER, 1);
    assert_eq!(kinds(&report["obstacles"]), ["unread_missing"], "{report}");
}

#[test]
fn permissions_are_compared_by_name_and_synced_on_request() {
    let Some(both) = Loopbacks::start("permissions by name") else { return };
    both.pair.down.create_topic(&TopicName::new("local", "t"), 1);
    let mut rig = standby(&both.pair, 5);
    let own = format!("read_stream {}", rig.topic.stream);
    both.up.set_user("app", "secret", &[&own]).unwrap();
    both.up.set_user("absent", "secret", &[]).unwrap();
    both.down.set_user("app", "secret", &["read_stream local"]).unwrap();
    let daemon = rig.mirror();
    shown(&daemon, "obstacles", (1, "permissions"));
    rig.says(&CUTOVER, 1, &["refused: user \"app\" has", "topic local/t", "\"absent\" is missing"]);
    daemon.stop();

    let plain = rig.config.clone();
    rig.config = plain.clone().source("sync_permissions", true);
    rig.says(&cutover(&["--dry-run"]), 0, &[]);
    both.down.set_user("iggy", "iggy", &["manage_streams"]).unwrap();
    rig.says(&CUTOVER, 1, &["refused: users and permissions were not compared", "read_users"]);
    both.down.set_user("iggy", "iggy", &["manage_streams", "read_users"]).unwrap();
    rig.says(&CUTOVER, 1, &["cannot be synced", "manage_users"]);
    both.down.set_user("iggy", "iggy", &["manage_streams", "manage_users"]).unwrap();
    let daemon = rig.mirror();
    shown(&daemon, "obstacles", (0, "permissions"));
    daemon.stop();

    rig.config = plain;
    let report = rig.json(&cutover(&["--dry-run"]), 0);
    // The stream `local` has taken upstream's id.
    let expected = ["users_missing", "standalone_consumers", "ids_differ"];
    assert_eq!(kinds(&report["readiness"]["warnings"]), expected);
    both.up.set_user("iggy", "iggy", &["read_streams"]).unwrap();
    rig.says(&CUTOVER, 0, &["warning: users and permissions were not compared", "read_users"]);
}

#[test]
fn an_older_account_loses_only_rights_that_upstream_has_shown() {
    let Some(both) = Loopbacks::start("rights that were never moved") else { return };
    let mut rig = standby(&both.pair, 5);
    rig.config = rig.config.clone().source("sync_permissions", true);
    rig.pair.down.create_topic(&rig.topic, 1);
    let reads = format!("read_stream {}", rig.topic.stream);
    // After a failback, the destination has the original account.
    both.down.set_user("app", "secret", &[&reads, "manage_users"]).unwrap();
    both.up.set_user("app", "secret", &[]).unwrap();
    let daemon = rig.mirror();
    shown(&daemon, "obstacles", (1, "permissions"));
    rig.says(&CUTOVER, 1, &["has the global manage_users", "never have been moved"]);

    both.up.set_user("app", "secret", &[&reads, "manage_users"]).unwrap();
    shown(&daemon, "obstacles", (0, "permissions"));
    assert_eq!(both.down.requests(codes::UPDATE_PERMISSIONS_CODE), 0);
    both.up.set_user("app", "secret", &[]).unwrap();
    eventually(LIMIT, "the revocation", || {
        when(both.down.requests(codes::UPDATE_PERMISSIONS_CODE) == 1)
    });
    rig.says(&CUTOVER, 0, &[]);
}

#[test]
fn the_destinations_own_administrator_keeps_its_rights() {
    let Some(both) = Loopbacks::start("the destination's administrator") else { return };
    let mut rig = standby(&both.pair, 5);
    rig.config = rig.config.clone().source("sync_permissions", true);
    both.up.set_user("ops", "secret", &["read_streams"]).unwrap();
    both.down.set_user("ops", "secret", &["read_streams", "manage_users"]).unwrap();
    rig.mirror().stop();
    rig.says(&CUTOVER, 0, &["has the global manage_users", "never have been moved"]);
    assert_eq!(both.down.requests(codes::UPDATE_PERMISSIONS_CODE), 0);
}

#[test]
fn an_empty_stream_is_copied_and_the_last_report_outlasts_upstream() {
    let Some(both) = Loopbacks::start("empty streams") else { return };
    let mut rig = Rig::new(&both.pair, 1, 5);
    rig.config = Config::new(&rig.pair).pattern("*", "*").source("discovery_interval", "50ms");
    let [mut up, mut down] = sessions(&rig);
    up.create_stream("tenant");
    let daemon = rig.mirror();
    eventually(LIMIT, "the stream", || when(down.has_stream("tenant")));
    assert_eq!(daemon.status().unwrap()["sources"][0]["readiness"], json!(null));
    daemon.stop();

    rig.config = rig.config.clone().source("sync_permissions", true);
    both.up.set_user("absent", "secret", &[]).unwrap();
    let daemon = rig.mirror();
    shown(&daemon, "warnings", (1, "users_missing"));
    drop(up);
    both.up.stop();
    rig.says(&cutover(&["--force"]), 0, &["warning: as of 20", "\"absent\" is missing"]);
}

#[test]
fn a_grant_on_a_topic_that_moves_at_another_time_is_still_translated() {
    let Some(both) = Loopbacks::start("permissions of one topic") else { return };
    let mut rig = Rig::new(&both.pair, 1, 5);
    let other = super::cutover::add_topic(&rig);
    let name = rig.topic.to_string();
    rig.config = rig.config.clone().topic(&other);
    let _daemon = rig.mirror();
    rig.says(&["status", "--wait-caught-up"], 0, &[]);
    let grants = [&rig.topic, &other].map(|topic| format!("read_topic {topic}"));
    for side in [&both.up, &both.down] {
        side.set_user("app", "secret", &[&grants[0], &grants[1]]).unwrap();
    }
    for flags in [&["--topic", &name][..], &[]] {
        let report = rig.json(&cutover(flags), 0);
        assert_eq!(kinds(&report["readiness"]["warnings"]), ["standalone_consumers"], "{report}");
    }
}
