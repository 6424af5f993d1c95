//! Status, `cutover` and `failback` claim no more than upstream has shown.

use std::path::Path;

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::Crash;
use tidegate::statefile::format::HEADER_LEN;
use twox_hash::{XxHash3_64, XxHash3_128};

use super::deleted::{CUTOVER, FAILBACK, write};
use super::rig::{LIMIT, Rig};
use crate::support::{Config, Daemon, Groups, Loopbacks, Pair, Proxy, eventually, when};

/// A mirror of a whole stream, with a second topic that nothing happens to.
fn standby(pair: &Pair, messages: u64) -> Rig {
    let mut rig = Rig::new(pair, 2, messages);
    rig.has_pattern = true;
    rig.config = rig.config.clone().up("settle", "100ms");
    let other = TopicName::new(&rig.topic.stream, "other");
    pair.up.create_topic(&other, 1);
    write(&*pair.up, &other, 0..5);
    rig
}

fn following(pair: &Pair) -> Rig {
    let mut rig = standby(pair, 30);
    rig.config = rig.config.clone().source("on_history_changed", "follow");
    rig.config = rig.config.clone().source("reset_grace", "1s");
    rig
}

fn source(daemon: &Daemon) -> Option<Value> {
    Some(daemon.status()?["sources"][0].clone())
}

/// Whether the source has stopped or reports a loss.
fn warns(daemon: &Daemon) -> bool {
    source(daemon).is_some_and(|source| {
        source["status"] == "Error" || source["losses"].as_array().is_some_and(|it| !it.is_empty())
    })
}

#[test]
fn a_crash_is_no_purge_so_no_group_skips_the_only_copy() {
    let Some(brokers) = Loopbacks::start("a crash under the policy follow") else { return };
    let Pair { up, down } = &brokers.pair;
    let mut rig = following(&brokers.pair);
    rig.config = rig.config.clone().source("sync_consumer_offsets", true);
    rig.config = rig.config.clone().source("consumer_offsets_interval", "100ms");
    let topic = &rig.topic;
    Groups::at(&up.address()).commit(topic, "billing", 0, 4);
    let daemon = rig.mirror();
    let offset = |group: &str| Groups::at(&down.address()).offset(topic, group, 0);
    eventually(LIMIT, "the group's offset", || when(offset("billing") == Some(4)));

    brokers.up.stop();
    // The server had saved nothing of this partition, and begins it anew.
    brokers.up.reset_log(&topic.stream, &topic.topic, 0).expect("a partition");
    brokers.up.start().expect("its port");
    rig.write(&**up, 0, 100..110);
    eventually(LIMIT, "a verdict", || when(down.end(topic, 0) == 40 || warns(&daemon)));
    // The cutover syncs the offsets a last time.
    let (code, said) = rig.run(&CUTOVER);
    assert_eq!(offset("billing"), Some(4), "the group skips what it has not read: {said}");
    if code == 0 {
        rig.says(&FAILBACK, 0, &[]);
        let only_copy = Rig::message(0, 5).payload;
        eventually(LIMIT, "the messages that the crash has taken", || {
            when(up.dump(topic, 0, 0).iter().any(|message| message.payload == only_copy))
        });
    } else {
        assert!(warns(&daemon), "{said}");
    }
}

#[test]
fn a_crash_that_skips_offsets_moves_no_group_either() {
    let Some(brokers) = Loopbacks::start("a crash that skips offsets") else { return };
    let Pair { up, down } = &brokers.pair;
    let mut rig = following(&brokers.pair);
    rig.config = rig.config.clone().source("sync_consumer_offsets", true);
    rig.config = rig.config.clone().source("consumer_offsets_interval", "100ms");
    let topic = &rig.topic;
    Groups::at(&up.address()).create(topic, "billing");
    let daemon = rig.mirror();

    brokers.up.stop();
    let crash = Crash { lose_tail: 30, ..Crash::default() };
    brokers.up.crash_partition(&topic.stream, &topic.topic, 0, crash).expect("a partition");
    brokers.up.start().expect("its port");
    rig.write(&**up, 0, 100..110);
    eventually(LIMIT, "a verdict", || when(down.end(topic, 0) == 40 || warns(&daemon)));
    let (_, said) = rig.run(&CUTOVER);
    assert_eq!(Groups::at(&down.address()).offset(topic, "billing", 0), None, "{said}");
}

#[test]
fn a_failback_brings_back_a_topic_that_a_restore_has_taken() {
    let Some(brokers) = Loopbacks::start("a failback after a restore") else { return };
    let Pair { up, down } = &brokers.pair;
    let rig = following(&brokers.pair);
    let recent = TopicName::new(&rig.topic.stream, "recent");
    up.create_topic(&recent, 1);
    write(&**up, &recent, 0..5);
    let daemon = rig.mirror();
    eventually(LIMIT, "a copy", || when(daemon.feed(&recent, 0)?["durable_position"] == 5));

    // The server returns from a backup that is older than the topic.
    brokers.up.stop();
    brokers.up.delete_topic(&recent.stream, &recent.topic).expect("a topic");
    brokers.up.start().expect("its port");
    eventually(LIMIT, "the topic's end", || {
        when(daemon.status().is_some() && daemon.feed(&recent, 0).is_none())
    });
    rig.says(&CUTOVER, 0, &[]);
    rig.says(&FAILBACK, 0, &[]);
    eventually(LIMIT, "the only copy to return", || when(up.end(&recent, 0) == 5));
    assert_eq!(down.end(&recent, 0), 5);
}

/// Lets `end_log` take a backlog of 500 messages that status has shown, and cuts over at once.
fn assert_cutover_keeps_the_loss(pair: &Pair, copied: u64, end_log: impl Fn(&Rig)) {
    let mut rig = standby(pair, copied);
    rig.config = rig.config.clone().source("reset_grace", "1h");
    let mut daemon = rig.mirror();
    assert_eq!(daemon.order("/sources/mirror/pause").expect("a reply").0, 200);
    daemon.wait_for_reason(LIMIT, &rig.topic, 1, "paused");
    rig.write(&*pair.up, 1, copied..copied + 500);
    eventually(LIMIT, "the backlog", || when(daemon.feed(&rig.topic, 1)?["lag_messages"] == 500));
    end_log(&rig);
    assert_eq!(daemon.order("/sources/mirror/resume").expect("a reply").0, 200);

    let (code, said) = rig.run(&[&CUTOVER[..], &["--timeout", "10s"]].concat());
    let reported: u64 = eventually(LIMIT, "the status", || {
        let source = source(&daemon)?;
        let losses = source["losses"].as_array().into_iter().flatten();
        Some(losses.filter_map(|loss| loss["count"].as_u64()).sum())
    });
    let names_count = said.split_whitespace().any(|word| word == "500");
    assert!(code != 0 || names_count || reported >= 500, "{reported} are reported: {said}");
}

#[test]
fn a_cutover_within_the_grace_keeps_the_backlog_of_a_deleted_topic() {
    let pair = Pair::start();
    assert_cutover_keeps_the_loss(&pair, 100, |rig| pair.up.delete_topic(&rig.topic));
}

#[test]
fn a_cutover_within_the_grace_keeps_the_backlog_of_a_removed_partition() {
    let pair = Pair::start();
    assert_cutover_keeps_the_loss(&pair, 100, |rig| pair.up.remove_last_partition(&rig.topic));
}

#[test]
fn a_cutover_within_the_grace_keeps_a_purged_backlog_of_which_nothing_was_copied() {
    let pair = Pair::start();
    assert_cutover_keeps_the_loss(&pair, 0, |rig| pair.up.purge(&rig.topic));
}

#[test]
fn a_verification_is_not_complete_while_a_seen_backlog_is_missing_upstream() {
    let pair = Pair::start();
    let mut rig = standby(&pair, 30);
    rig.config = rig.config.clone().source("reset_grace", "1h");
    let mut daemon = rig.mirror();
    assert_eq!(daemon.order("/sources/mirror/pause").expect("a reply").0, 200);
    daemon.wait_for_reason(LIMIT, &rig.topic, 1, "paused");
    rig.write(&*pair.up, 1, 30..530);
    eventually(LIMIT, "the backlog", || when(daemon.feed(&rig.topic, 1)?["lag_messages"] == 500));
    daemon.stop();
    pair.up.delete_topic(&rig.topic);

    rig.says(&["verify"], 0, &["500 seen by the mirror and missing upstream"]);
    assert_eq!(rig.json(&["verify"], 0)["complete"], false);

    for file in rig.home.state_dir().read_dir().expect("the directory") {
        spoil_last_ledger(&file.expect("an entry").path());
    }
    rig.says(&["verify"], 3, &["counts of upstream's messages cannot be read"]);
    assert_eq!(rig.json(&["verify"], 3)["complete"], false);
}

/// If this is a state file with ledgers, makes the last one unreadable and renews the checksums.
fn spoil_last_ledger(file: &Path) {
    let Ok(mut bytes) = std::fs::read(file) else { return };
    let after = b"the latest acks";
    let Some(end) = bytes.windows(after.len()).position(|it| it == after) else { return };
    bytes[end - 16..end].fill(0xff);
    let body_len = u64::from_le_bytes(bytes[16..24].try_into().expect("8 bytes")) as usize;
    let of_body = XxHash3_128::oneshot(&bytes[HEADER_LEN..][..body_len]);
    bytes[32..48].copy_from_slice(&of_body.to_le_bytes());
    let of_header = XxHash3_64::oneshot(&bytes[..56]);
    bytes[56..HEADER_LEN].copy_from_slice(&of_header.to_le_bytes());
    std::fs::write(file, bytes).expect("the file");
}

#[test]
fn a_silent_upstream_is_never_unreachable_with_a_lag_of_0() {
    let pair = Pair::start();
    let mut rig = Rig::new(&pair, 1, 20);
    let way = Proxy::start(&pair.up.address());
    rig.config = Config::between(way.address(), pair.down.address()).topic(&rig.topic);
    let daemon = rig.mirror();
    way.pause();
    rig.write(&*pair.up, 0, 20..50);
    eventually(LIMIT, "the silence to be reported", || {
        let status = daemon.status()?;
        let text = status.to_string().to_lowercase();
        let is_reported = text.contains(":\"upstream_unreachable\"");
        if is_reported || text.contains(":\"unreachable\"") {
            let source = &status["sources"][0];
            assert_ne!(source["totals"]["lag_messages"], 0, "{status}");
            assert_ne!(source["feeds"][0]["lag_messages"], 0, "{status}");
        }
        when(is_reported)
    });
    way.resume();
    eventually(LIMIT, "the backlog's copy", || when(pair.down.end(&rig.topic, 0) == 50));
}
