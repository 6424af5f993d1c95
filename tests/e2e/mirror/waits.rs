//! Idle partitions of a 0.10 upstream wait at the server instead of being polled.

use std::time::Duration;

use tidegate::loopback::{Control, Message, ServerVersion};

use super::{Rig, THEN, limit};
use crate::support::{Loopbacks, Versions, eventually, throughout, when};

const BIND: u32 = 15;
const LOGIN: u32 = 40;
const TOPIC_LOOKUP: u32 = 300;
const POLL: u32 = 106;
const FETCH: u32 = 109;

fn brokers(test: &str) -> Option<Loopbacks> {
    Loopbacks::of(test, Versions { up: ServerVersion::V0_10, ..Versions::chosen() }, 1)
}

/// A shard has four upstream connections.
fn one_shard(brokers: &Loopbacks, partitions: u32) -> Rig {
    Rig::new(&brokers.pair, partitions).with(|config| config.daemon("shards", 1))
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

#[test]
fn idle_partitions_are_not_polled_and_wake_for_a_message_of_any_size() {
    let Some(brokers) = brokers("idle_partitions_are_not_polled") else { return };
    let (up, rig) = (&brokers.up, one_shard(&brokers, 12));
    up.behaviour(|it| (it.longest_wait, it.answer_cancelled) = (Duration::from_secs(1), true));
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    until_parked(up, 4);
    let [polls, fetches, lookups] = [POLL, FETCH, TOPIC_LOOKUP].map(|it| up.requests(it));
    // Longer than the 5 s after which a feed that does not wait polls.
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
    let (up, rig) = (&brokers.up, one_shard(&brokers, 4));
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
    let (up, rig) = (&brokers.up, one_shard(&brokers, 1));
    up.behaviour(|it| it.omit_empty_sections = true);
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    until_parked(up, 1);
    up.recreate(&rig.topic.stream, &rig.topic.topic).expect("a topic");
    rig.reason(&mut daemon, 0, "history_changed");
}

#[test]
fn partitions_wait_at_their_primaries_and_follow_them() {
    let versions = Versions { up: ServerVersion::V0_9, down: ServerVersion::V0_10 };
    let Some(mut brokers) = Loopbacks::of("partitions_wait_at_their_primaries", versions, 3) else {
        return;
    };
    // The cluster of three nodes is upstream here.
    std::mem::swap(&mut brokers.pair.up, &mut brokers.pair.down);
    let (up, rig) = (&brokers.nodes[0], one_shard(&brokers, 12));
    up.nodes(|nodes| nodes.spread_primaries(12));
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
    let (up, rig) = (&brokers.up, one_shard(&brokers, 1));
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
