//! Idle partitions of a 0.10 upstream wait at the server instead of being polled.

use std::time::Duration;

use tidegate::batch::TopicName;
use tidegate::loopback::{Control, Fault, Message, Scope, ServerVersion, Times};

use super::{Rig, THEN, each, limit, source};
use crate::support::{Daemon, Loopbacks, Versions, eventually, throughout, when};

const BIND: u32 = 15;
const CANCEL: u32 = 108;
const LOGIN: u32 = 40;
const TOPIC_LOOKUP: u32 = 300;
const ROUTE: u32 = 105;
const POLL: u32 = 106;
const FETCH: u32 = 109;

fn brokers(test: &str) -> Option<Loopbacks> {
    Loopbacks::of(test, Versions { up: ServerVersion::V0_10, ..Versions::chosen() }, 1)
}

/// A shard has four upstream connections. A wait lasts 1.8 s.
fn one_shard(brokers: &Loopbacks, partitions: u32) -> Rig {
    Rig::new(&brokers.pair, partitions)
        .with(|config| config.daemon("shards", 1).source("idle_interval", "30ms"))
}

/// Waits until so many reads are parked, and neither a poll nor a fetch has come for a while.
fn until_parked(up: &Control, reads: usize) {
    eventually(limit(), &format!("{reads} parked reads"), || {
        let requests = || [POLL, FETCH].map(|code| up.requests(code));
        let before = requests();
        std::thread::sleep(Duration::from_millis(400));
        when(up.parked_reads() == reads && requests() == before)
    });
}

/// Upstream is a cluster of three nodes.
fn three_nodes(test: &str) -> Option<Loopbacks> {
    let versions = Versions { up: ServerVersion::V0_9, down: ServerVersion::V0_10 };
    let mut brokers = Loopbacks::of(test, versions, 3)?;
    std::mem::swap(&mut brokers.pair.up, &mut brokers.pair.down);
    brokers.nodes[0].nodes(|nodes| nodes.spread_primaries(12));
    Some(brokers)
}

/// The time up to which the lag counts everything upstream. Such texts sort by time.
fn lag_as_of(daemon: &Daemon) -> Option<String> {
    source(daemon, "mirror")?["totals"]["lag_as_of"].as_str().map(str::to_owned)
}

fn now_at(daemon: &Daemon) -> String {
    eventually(limit(), "the time", || {
        daemon.status()?["daemon"]["now"].as_str().map(str::to_owned)
    })
}

#[track_caller]
fn assert_no_errors(rig: &Rig, daemon: &Daemon) {
    for partition in 0..rig.partitions {
        let feed = eventually(limit(), "the copy in status", || {
            daemon.feed(&rig.topic, partition).filter(|it| it["messages"] == rig.up_end(partition))
        });
        assert_eq!(feed["errors"], 0, "{feed}");
    }
}

#[test]
fn idle_partitions_on_every_primary_are_caught_up_without_a_poll() {
    let Some(brokers) = three_nodes("idle_partitions_on_every_primary") else { return };
    let up = &brokers.nodes[0];
    let rig = one_shard(&brokers, 12);
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    until_parked(up, 12);
    let polls = up.requests(POLL);
    let idle_since = now_at(&daemon);
    eventually(limit(), "a later lag", || lag_as_of(&daemon).filter(|time| *time > idle_since));
    assert_eq!(up.requests(POLL), polls);
}

#[test]
fn the_lag_is_renewed_although_no_wait_lasts() {
    each(&["the server cuts waits", "a neighbour has messages"], |&case| {
        let Some(brokers) = brokers("the_lag_is_renewed") else { return };
        let up = &brokers.up;
        let rig = one_shard(&brokers, 8);
        let is_cut = case == "the server cuts waits";
        if is_cut {
            up.behaviour(|it| it.longest_wait = Duration::from_secs(1));
        }
        let daemon = rig.start();
        until_parked(up, 4);
        let idle_since = now_at(&daemon);
        eventually(limit(), "a later lag", || {
            if !is_cut {
                (0..4).for_each(|it| rig.write(it, rig.up_end(it)..rig.up_end(it) + 1));
                std::thread::sleep(Duration::from_millis(300));
            }
            lag_as_of(&daemon).filter(|it| *it > idle_since)
        });
    });
}

#[test]
fn one_large_message_in_each_of_many_partitions_takes_few_waits() {
    let Some(brokers) = brokers("one_large_message_in_each") else { return };
    let up = &brokers.up;
    let rig = one_shard(&brokers, 200);
    let mut daemon = rig.start();
    until_parked(up, 4);
    // The daemon hears of the first message when all are written.
    let held = up.fault(Fault::HoldReply, Scope::polls(), Times::UntilCleared);
    for partition in 0..rig.partitions {
        let message = rig.workload.message(partition, 0, THEN);
        let large = Message { payload: vec![7; 20_000].into(), ..message };
        brokers.pair.up.append(&rig.topic, partition, &[large]);
    }
    let fetches = up.requests(FETCH);
    up.fault(Fault::Slow(Duration::from_millis(80)), Scope::any(), Times::UntilCleared);
    up.clear(held);
    up.release_held();
    rig.copied(&mut daemon);
    let fetches = up.requests(FETCH) - fetches;
    assert!(fetches < 100, "{fetches} fetches, of which each names one of 200 partitions");
    rig.assert_exact();
}

#[test]
fn a_long_poll_brings_the_messages_without_a_poll_or_a_cancel() {
    each(&[1, 3], |&nodes| {
        let test = "a_long_poll_brings_the_messages";
        let Some(brokers) = (if nodes == 1 { brokers(test) } else { three_nodes(test) }) else {
            return;
        };
        let up: &Control = if nodes == 1 { &brokers.up } else { &brokers.nodes[0] };
        let rig = Rig::new(&brokers.pair, 12).with(|config| config.daemon("shards", 1));
        let mut daemon = rig.start();
        until_parked(up, 4 * nodes);
        let requests = || [POLL, CANCEL].map(|code| up.requests(code));
        let before = requests();
        for round in 0..5 {
            rig.write_all(round..round + 1);
            rig.copied(&mut daemon);
        }
        // A busy machine may delay a long poll so much that its feeds check their logs by a poll.
        let extra: u64 = requests().iter().zip(before).map(|(now, before)| now - before).sum();
        assert!(extra < 30, "{extra} polls and cancels for 60 messages");
        rig.assert_exact();
    });
}

#[test]
fn many_topics_get_further_connections_within_the_limit() {
    each(&[5, 32], |&limit_of_conns| {
        let Some(brokers) = brokers("many_topics_get_further_connections") else { return };
        let topics: Vec<_> = (0..260).map(|it| TopicName::new("many", &format!("t{it}"))).collect();
        topics.iter().for_each(|topic| brokers.pair.up.create_topic(topic, 2));
        let rig = Rig::new(&brokers.pair, 1).with(|config| {
            let config = topics.iter().fold(config, |config, topic| config.topic(topic));
            config.daemon("shards", 1).source("max_upstream_connections", limit_of_conns)
        });
        let mut daemon = rig.start();
        // Four connections have room for 192 long polls, and each further one for 48. On
        // those, the partitions of a topic share one.
        let expected = if limit_of_conns == 5 { 240..=240 } else { 260..=260 + 192 / 2 };
        let parked = || brokers.up.parked_reads();
        eventually(limit(), "more long polls", || when(expected.contains(&parked())));
        let places = || topics.iter().flat_map(|topic| (0..2).map(move |it| (topic, it)));
        for (topic, partition) in places() {
            brokers.pair.up.append(topic, partition, &[rig.workload.message(partition, 0, THEN)]);
        }
        eventually(limit(), "the copy", || {
            daemon.assert_running();
            when(places().all(|(topic, partition)| brokers.pair.down.end(topic, partition) == 1))
        });
        assert!(parked() <= *expected.end(), "{} long polls", parked());
    });
}

#[test]
fn the_shards_together_leave_half_of_a_servers_long_polls_to_applications() {
    let Some(brokers) = brokers("the_shards_together_leave_half") else { return };
    let topics: Vec<_> = (0..600).map(|it| TopicName::new("many", &format!("t{it}"))).collect();
    topics.iter().for_each(|topic| brokers.pair.up.create_topic(topic, 1));
    let rig = Rig::new(&brokers.pair, 1).with(|config| {
        topics.iter().fold(config, |config, topic| config.topic(topic)).daemon("shards", 2)
    });
    let mut daemon = rig.start();
    eventually(limit(), "many long polls", || when(brokers.up.parked_reads() >= 400));
    for topic in &topics {
        brokers.pair.up.append(topic, 0, &[rig.workload.message(0, 0, THEN)]);
    }
    eventually(limit(), "the copy", || {
        daemon.assert_running();
        assert!(brokers.up.parked_reads() <= 512, "{} long polls", brokers.up.parked_reads());
        when(topics.iter().all(|topic| brokers.pair.down.end(topic, 0) == 1))
    });
}

#[test]
fn a_poll_that_the_server_has_no_room_for_keeps_its_route_and_is_no_error() {
    let Some(brokers) = brokers("a_poll_that_the_server_has_no_room_for") else { return };
    let up = &brokers.up;
    let rig = one_shard(&brokers, 1);
    // A connection for reading ahead would ask for a route of its own.
    let rig = rig.with(|it| it.up("request_timeout", "20s").source("max_upstream_connections", 4));
    let mut daemon = rig.start();
    until_parked(up, 1);
    let routes = up.requests(ROUTE);
    up.fault(Fault::Reject { code: 90, applied: false }, Scope::polls(), Times::Next(3));
    // The long poll brings only the first of these messages.
    rig.write_all(0..3_000);
    rig.copied(&mut daemon);
    assert_no_errors(&rig, &daemon);
    assert_eq!((up.applied_faults().len(), up.requests(ROUTE)), (3, routes));
}

#[test]
fn waits_that_take_the_whole_quota_give_way_to_polls() {
    let Some(brokers) = brokers("waits_that_take_the_whole_quota") else { return };
    let up = &brokers.up;
    let rig = one_shard(&brokers, 8);
    let rig = rig.with(|config| config.up("request_timeout", "20s"));
    let mut daemon = rig.start();
    until_parked(up, 4);
    up.behaviour(|it| it.parked_per_session = 1);
    rig.write(0, 0..5_000);
    rig.copied(&mut daemon);
    eventually(limit(), "a wait that has given way", || when(up.parked_reads() == 3));
    rig.write(0, 5_000..5_010);
    rig.copied(&mut daemon);
    assert_no_errors(&rig, &daemon);
    rig.assert_exact();
}

#[test]
fn idle_partitions_are_not_polled_and_wake_for_a_message_of_any_size() {
    let Some(brokers) = brokers("idle_partitions_are_not_polled") else { return };
    let up = &brokers.up;
    let rig = one_shard(&brokers, 12);
    up.behaviour(|it| it.answer_cancelled = true);
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    until_parked(up, 4);
    let [polls, fetches, lookups] = [POLL, FETCH, TOPIC_LOOKUP].map(|it| up.requests(it));
    // Longer than a wait, and than the 5 s after which a feed that does not wait polls.
    throughout(Duration::from_millis(5_500), "no poll", || up.requests(POLL) == polls);
    assert!(up.requests(FETCH) > fetches && up.requests(TOPIC_LOOKUP) < lookups + 40);

    rig.write(5, 3..4);
    let large = Message { payload: vec![7; 3 << 20].into(), ..rig.workload.message(6, 3, THEN) };
    brokers.pair.up.append(&rig.topic, 6, &[large]);
    rig.copied(&mut daemon);
    until_parked(up, 4);
    rig.write_all(4..9);
    rig.copied(&mut daemon);
    rig.assert_exact();
    assert!(!daemon.lines().iter().any(|line| line.contains("no outstanding request")));
    daemon.stop();
    assert_eq!((up.parked_reads(), up.sessions()), (0, 0));
}

#[test]
fn partitions_that_the_server_has_no_room_for_are_looked_up() {
    let Some(brokers) = brokers("partitions_that_the_server_has_no_room_for") else { return };
    let up = &brokers.up;
    let rig = one_shard(&brokers, 4);
    up.behaviour(|it| it.parked = 1);
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    until_parked(up, 1);
    let lookups = up.requests(TOPIC_LOOKUP);
    eventually(limit(), "lookups", || when(up.requests(TOPIC_LOOKUP) > lookups + 20));
    rig.write_all(3..6);
    rig.copied(&mut daemon);
    rig.assert_exact();
}

#[test]
fn a_waiting_partition_notices_that_its_topic_was_replaced() {
    let Some(brokers) = brokers("a_waiting_partition_notices") else { return };
    let up = &brokers.up;
    let rig = one_shard(&brokers, 1);
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    until_parked(up, 1);
    up.recreate(&rig.topic.stream, &rig.topic.topic).expect("a topic");
    rig.reason(&mut daemon, 0, "history_changed");
}

#[test]
fn partitions_wait_at_their_primaries_and_follow_them() {
    let Some(brokers) = three_nodes("partitions_wait_at_their_primaries") else { return };
    let up = &brokers.nodes[0];
    let rig = one_shard(&brokers, 12);
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    // Each of the four connections has a partition on each node.
    until_parked(up, 12);
    up.nodes(|nodes| nodes.set_primary(Some(2)));
    until_parked(up, 4);
    rig.write_all(3..6);
    rig.copied(&mut daemon);
    rig.assert_exact();
}

#[test]
fn messages_that_grow_a_thousandfold_overflow_no_reply() {
    let Some(brokers) = brokers("messages_that_grow_a_thousandfold") else { return };
    let up = &brokers.up;
    let rig = one_shard(&brokers, 1);
    // On a busy machine the daemon would otherwise log in to read ahead.
    let rig = rig.with(|config| config.source("max_upstream_connections", 4));
    let mut daemon = rig.start();
    until_parked(up, 1);
    let logins = up.requests(LOGIN) + up.requests(BIND);
    let message = |number| {
        let payload = vec![7; if number < 5_000 { 40 } else { 40_000 }].into();
        Message { payload, ..rig.workload.message(0, number, THEN) }
    };
    brokers.pair.up.append(&rig.topic, 0, &(0..5_400).map(message).collect::<Vec<_>>());
    rig.copied(&mut daemon);
    rig.assert_exact();
    assert_eq!(up.requests(LOGIN) + up.requests(BIND), logins, "a connection was lost");
}
