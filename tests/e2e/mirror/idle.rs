//! What an idle mirror of a 0.9 upstream requests, and what it notices although it requests little.

use std::time::Duration;

use tidegate::batch::TopicName;
use tidegate::loopback::{Control, Fault, Message, Scope, ServerVersion, Times};

use super::{Rig, THEN, each, limit, ready, source};
use crate::support::{Daemon, Loopbacks, Versions, eventually, when};

const POLL: u32 = 100;
const STREAM_LIST: u32 = 201;
const TOPIC_LOOKUP: u32 = 300;
const TOPIC_LIST: u32 = 301;

fn brokers(test: &str) -> Option<Loopbacks> {
    Loopbacks::of(test, Versions { up: ServerVersion::V0_9, ..Versions::chosen() }, 1)
}

/// A daemon that has copied three messages of each partition. It looks for new partitions once.
fn idle_mirror(brokers: &Loopbacks, idle_interval: &str) -> (Rig, Daemon) {
    let rig = Rig::new(&brokers.pair, 2).with(|config| {
        config.source("idle_interval", idle_interval).source("discovery_interval", "1h")
    });
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    (rig, daemon)
}

/// Waits for a time in which upstream answers ten summaries, and no other read of a mirror.
fn until_only_summaries(up: &Control) {
    eventually(limit(), "nothing but summaries", || {
        let reads = || [POLL, TOPIC_LOOKUP, TOPIC_LIST].map(|code| up.requests(code));
        let before = reads();
        let summaries = up.requests(STREAM_LIST);
        eventually(limit(), "summaries", || when(up.requests(STREAM_LIST) >= summaries + 10));
        when(reads() == before)
    });
}

/// Waits until the mirror has made its first summary and the requests that follow from it. With an
/// `idle_interval` of a minute, it then asks for nothing by itself for that long.
fn until_asleep(up: &Control) {
    // A stream with new topics counts as busy at first, so the summary may follow a minute later.
    let patience = limit() + Duration::from_secs(60);
    eventually(patience, "a summary", || when(up.requests(STREAM_LIST) > 0));
    eventually(limit(), "silence", || {
        let reads = || [POLL, TOPIC_LOOKUP].map(|code| up.requests(code));
        let before = reads();
        std::thread::sleep(Duration::from_millis(2_500));
        when(reads() == before)
    });
}

#[test]
fn the_idle_feeds_of_a_distant_upstream_spread_over_connections_up_to_the_cap() {
    // The control thread has one connection of its own.
    each(&[(32, 7), (5, 6)], |(cap, expected)| {
        let Some(brokers) = brokers("idle feeds spread") else { return };
        let rig = Rig::new(&brokers.pair, 150)
            .with(|it| it.daemon("shards", 1).source("max_upstream_connections", *cap));
        rig.write_all(0..2);
        let delay = Fault::Slow(Duration::from_millis(10));
        brokers.up.fault(delay, Scope::any(), Times::UntilCleared);
        let others = brokers.up.connections();
        let mut daemon = rig.start();
        eventually(limit(), "connections", || when(brokers.up.connections() == others + expected));
        brokers.up.clear_all();
        rig.write_all(2..4);
        rig.copied(&mut daemon);
        assert_eq!(brokers.up.connections(), others + expected);
        daemon.stop();
        rig.assert_exact();
    });
}

#[test]
fn one_summary_watches_the_idle_topics_of_all_streams_and_shards() {
    let Some(brokers) = brokers("one_summary_watches") else { return };
    let topics = ["a", "b", "c", "d", "e", "f"].map(|stream| TopicName::new(stream, "events"));
    topics.iter().for_each(|topic| brokers.pair.up.create_topic(topic, 3));
    let rig = Rig::new(&brokers.pair, 1).with(|config| {
        let config = topics.iter().fold(config, |config, topic| config.topic(topic));
        config.source("discovery_interval", "1h").source("idle_interval", "100ms")
    });
    let mut daemon = rig.start();
    ready(&mut daemon);
    until_only_summaries(&brokers.up);
    let polls_for_message = |number| {
        let polls = brokers.up.requests(POLL);
        brokers.pair.up.append(&topics[4], 2, &[rig.workload.message(2, number, THEN)]);
        eventually(limit(), "the copy", || when(brokers.pair.down.end(&topics[4], 2) > number));
        until_only_summaries(&brokers.up);
        brokers.up.requests(POLL) - polls
    };
    // Every partition also polls when it has been idle for 5 s, which may fall into one attempt.
    let polls = [0, 1, 2].map(polls_for_message);
    assert!(polls.iter().any(|it| *it < 19), "{polls:?}, so the 19 partitions were polled in turn");
}

#[test]
fn one_partition_proves_the_logs_of_its_idle_topic_for_all_shards() {
    let Some(brokers) = brokers("one_partition_proves_the_logs") else { return };
    let rig = Rig::new(&brokers.pair, 24).with(|config| {
        config
            .daemon("shards", 2)
            .source("discovery_interval", "1h")
            .source("idle_interval", "40ms")
    });
    rig.write_all(0..3);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    // A proof is due every 5 s, so without them these 11 s would have 48 polls.
    eventually(limit(), "a period with few polls", || {
        let before = brokers.up.requests(POLL);
        std::thread::sleep(Duration::from_secs(11));
        when((1..24).contains(&(brokers.up.requests(POLL) - before)))
    });
    rig.write_all(3..4);
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

/// The summary and the lookups show the same counts and sizes as before.
#[test]
fn a_purge_followed_by_as_many_messages_of_the_same_size_is_noticed() {
    each(&["20ms", "1m"], |&idle_interval| {
        let Some(brokers) = brokers("a_purge_followed_by_as_many") else { return };
        let (rig, mut daemon) = idle_mirror(&brokers, idle_interval);
        let is_slow = idle_interval == "1m";
        if is_slow {
            until_asleep(&brokers.up)
        } else {
            until_only_summaries(&brokers.up)
        }
        brokers.up.pause();
        brokers.up.purge(&rig.topic.stream, &rig.topic.topic).expect("a topic");
        for partition in 0..rig.partitions {
            let other =
                |number| Message { id: 77, ..rig.workload.message(partition, number, THEN) };
            rig.pair.up.append(&rig.topic, partition, &[0, 1, 2].map(other));
        }
        brokers.up.resume();
        if is_slow {
            let (code, said) = wait_caught_up(&rig);
            assert!(code == 1 && said.contains("history_changed"), "{code}: {said}");
        }
        rig.reason(&mut daemon, 0, "history_changed");
    });
}

/// The timeout is shorter than any period of a mirror with an `idle_interval` of a minute.
fn wait_caught_up(rig: &Rig) -> (i32, String) {
    let config = rig.home.config_file().display().to_string();
    let wait = ["status", "--wait-caught-up", "--timeout", "40s", "--config", &config];
    let (code, out, err) = rig.home.run(&wait);
    (code, out + &err)
}

#[test]
fn a_wait_and_a_cutover_make_a_sleeping_mirror_ask_at_once() {
    let Some(brokers) = brokers("a_wait_and_a_cutover_make") else { return };
    let (rig, daemon) = idle_mirror(&brokers, "1m");
    until_asleep(&brokers.up);
    assert_eq!(source(&daemon, "mirror").expect("a source")["lag_interval_seconds"], 600);
    brokers.up.add_partitions(&rig.topic.stream, &rig.topic.topic, 1).expect("a topic");
    rig.write(0, 3..5);
    rig.write(2, 0..4);
    let (code, said) = wait_caught_up(&rig);
    assert_eq!((code, rig.down_end(0), rig.down_end(2)), (0, 5, 4), "{said}");

    rig.write(1, 3..9);
    let config = rig.home.config_file().display().to_string();
    let flags = ["--source", "mirror", "--quiet-period", "100ms", "--timeout", "20s"];
    let (code, out, err) = rig.home.run(&[&["cutover", "--config", &config], &flags[..]].concat());
    assert_eq!((code, rig.down_end(1)), (0, 9), "{out}{err}");
    let (code, body) = daemon.get("/status?max_lag_age=soon").expect("a reply");
    assert!(code == 400 && body.contains("max_lag_age is no duration"), "{code}: {body}");
}

#[test]
fn topics_are_looked_up_if_the_user_may_not_list_streams() {
    let Some(brokers) = brokers("topics_are_looked_up_if_the_user") else { return };
    let rig = Rig::new(&brokers.pair, 1).with(|config| config.source("discovery_interval", "1h"));
    brokers.up.set_user("iggy", "iggy", &["read_topics", "send_messages"]).expect("known grants");
    let mut daemon = rig.start();
    eventually(limit(), "a summary", || when(brokers.up.requests(STREAM_LIST) > 0));
    let summaries = brokers.up.requests(STREAM_LIST);
    let lookups = brokers.up.requests(TOPIC_LOOKUP);
    eventually(limit(), "lookups", || when(brokers.up.requests(TOPIC_LOOKUP) > lookups + 8));
    rig.write(0, 0..3);
    rig.copied(&mut daemon);
    ready(&mut daemon);
    assert_eq!(brokers.up.requests(STREAM_LIST), summaries);
}
