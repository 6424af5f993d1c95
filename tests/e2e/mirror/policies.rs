//! `on_bad_record` and `max_bytes_per_second`.

use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::iggy_wire::record::encode_header;
use tidegate::loopback::{Fault, Message, Scope, StoredMessage, Times};

use super::{Rig, THEN, each, limit, loopbacks, number, ready, text};
use crate::support::{Daemon, Pair, Switches, eventually, when};

fn skipping(pair: &Pair, partitions: u32) -> Rig {
    Rig::new(pair, partitions).with(|config| config.source("on_bad_record", "skip"))
}

/// A rig with a dead-letter topic, which does not exist yet.
fn with_letters(pair: &Pair, partitions: u32) -> (Rig, TopicName) {
    let rig = Rig::new(pair, partitions);
    let stream = format!("{}-ops", rig.topic.stream);
    let table: toml::Table = format!("stream = {stream:?}\ntopic = 'bad'").parse().expect("TOML");
    let rig = rig.with(|it| it.source("on_bad_record", "dead_letter").source("dead_letter", table));
    (rig, TopicName::new(&stream, "bad"))
}

fn sends_to(topic: &TopicName) -> Scope {
    Scope::sends().topic(&topic.stream, &topic.topic)
}

fn reject(code: u32) -> Fault {
    Fault::Reject { code, applied: false }
}

fn sized(size: usize) -> Message {
    let payload = vec![7; size].into();
    let user_headers = Default::default();
    Message { id: size as u128, origin_timestamp: THEN, payload, user_headers }
}

fn has_header(message: &StoredMessage, key: &str, value: &str) -> bool {
    let mut header = Vec::new();
    assert!(encode_header(&mut header, key, value));
    message.user_headers.windows(header.len()).any(|it| it == header)
}

fn gaps(feed: &Value) -> Vec<(u64, u64)> {
    let gaps = feed["recent_gaps"].as_array().expect("a list");
    let mut gaps: Vec<_> =
        gaps.iter().map(|it| (number(&it["first"]), number(&it["last"]))).collect();
    gaps.sort_unstable();
    gaps
}

/// Partition 0 is copied to its end, but for exactly these gaps.
#[track_caller]
fn copied_without(rig: &Rig, daemon: &mut Daemon, expected: &[(u64, u64)]) {
    let is_copied = |it: &StoredMessage| !expected.iter().any(|g| (g.0..=g.1).contains(&it.offset));
    let content = |it: StoredMessage| (it.id, it.origin_timestamp, it.payload, it.user_headers);
    let up = rig.pair.up.dump(&rig.topic, 0, 0).into_iter().filter(is_copied);
    let up: Vec<_> = up.map(content).collect();
    let feed = eventually(limit(), "the end of upstream", || {
        daemon.assert_running();
        let feed = daemon.feed(&rig.topic, 0)?;
        let is_done = feed["durable_position"] == rig.up_end(0) && feed["status"] == "Running";
        (is_done && rig.down_end(0) >= up.len() as u64).then_some(feed)
    });
    assert_eq!(gaps(&feed), expected, "{feed:#}");
    let down: Vec<_> = rig.pair.down.dump(&rig.topic, 0, 0).into_iter().map(content).collect();
    assert!(up == down, "{} messages are expected, {} are there", up.len(), down.len());
}

#[test]
fn corrupt_messages_are_left_out_alone_across_kills_and_a_rebuild() {
    let pair = Pair::with_built_in_upstream();
    let (rig, letters) = with_letters(&pair, 1);
    let up = pair.up.control().expect("built in");
    let bad = [0, 14, 15, 16, 25, 29];
    for offset in bad {
        up.fault(Fault::CorruptRecord { offset }, Scope::polls(), Times::UntilCleared);
    }
    rig.write(0, 0..30);
    let daemon = rig.start();
    eventually(limit(), "some copies", || when(rig.down_end(0) > 13));
    daemon.kill();
    let mut daemon = rig.start();
    let expected = [(0, 0), (14, 16), (25, 25), (29, 29)];
    copied_without(&rig, &mut daemon, &expected);
    daemon.kill();
    rig.state(&["rebuild"]);
    let mut daemon = rig.start();
    rig.write(0, 30..40);
    copied_without(&rig, &mut daemon, &expected);
    daemon.stop();
    let mut stored = pair.down.dump(&letters, 0, 0);
    stored.dedup_by_key(|letter| letter.id);
    assert_eq!(stored.len(), bad.len());
    for (letter, offset) in stored.iter().zip(bad) {
        let offset = offset.to_string();
        let name = &rig.topic;
        let place = [("stream", &*name.stream), ("topic", &*name.topic), ("offset", &*offset)];
        let rest = [("source", "mirror"), ("partition", "0"), ("reason", "corrupt")];
        for (key, value) in place.into_iter().chain(rest) {
            assert!(has_header(letter, &format!("tidegate.{key}"), value), "{key}: {letter:?}");
        }
        assert!(String::from_utf8_lossy(&letter.payload).contains("checksum"), "{letter:?}");
    }
    [&letters.stream, &rig.topic.stream].into_iter().for_each(|it| pair.down.delete_stream(it));
}

#[test]
fn a_lost_tail_is_sent_again_around_the_messages_that_were_skipped() {
    let Some(brokers) = loopbacks("a lost tail around skipped messages") else { return };
    let rig = skipping(&brokers.pair, 1);
    brokers.up.fault(Fault::CorruptRecord { offset: 14 }, Scope::polls(), Times::UntilCleared);
    (0..20).for_each(|number| rig.write(0, number..number + 1));
    let mut daemon = rig.start();
    copied_without(&rig, &mut daemon, &[(14, 14)]);
    daemon.kill();
    brokers.up.clear_all();
    brokers.down.lose_tail(&rig.topic.stream, &rig.topic.topic, 0, 10).expect("a partition");
    let mut daemon = rig.start();
    copied_without(&rig, &mut daemon, &[(14, 14)]);
    daemon.stop();
}

#[test]
fn messages_above_the_frame_limit_are_described_in_the_dead_letter_topic() {
    let brokers = Switches::start();
    let (rig, letters) = with_letters(&brokers.pair, 1);
    let rig = rig.with(|config| config.down("settle", "50ms"));
    brokers.down.limit_frames(100_000);
    rig.pair.up.append(&rig.topic, 0, &[10, 200_000, 200_001, 50_000, 20].map(sized));
    let mut daemon = rig.start();
    copied_without(&rig, &mut daemon, &[(1, 2)]);
    daemon.stop();
    let stored = rig.pair.down.dump(&letters, 0, 0);
    assert!(stored.len() >= 2);
    for letter in &stored {
        assert!(has_header(letter, "tidegate.reason", "too_large"), "{letter:?}");
        assert!(has_header(letter, "tidegate.content", "description"), "{letter:?}");
    }
}

/// Carries out the first remedy of DEAD_LETTER_UNAVAILABLE.
#[test]
fn a_refused_message_waits_for_the_dead_letter_topic_and_holds_its_partition_alone() {
    let brokers = Switches::start();
    let (rig, letters) = with_letters(&brokers.pair, 2);
    let rig = rig.with(|config| config.source("auto_create", false).daemon("shards", 1));
    rig.pair.down.create_topic(&rig.topic, 2);
    brokers.down.fault(reject(4018), sends_to(&rig.topic).partition(0), Times::UntilCleared);
    rig.write(0, 0..1);
    let mut daemon = rig.start();
    let feed = rig.reason(&mut daemon, 0, "dead_letter_unavailable");
    assert!(text(&feed["detail"]).contains("does not exist") && gaps(&feed).is_empty(), "{feed:#}");
    rig.write(1, 0..20);
    rig.ends_at(&mut daemon, 1, 20);
    // The headers are refused there too, and the ack of the next attempt is lost.
    brokers.down.fault_once(reject(4018), sends_to(&letters));
    brokers.down.fault_once(Fault::EmptyConfirmation, sends_to(&letters));
    rig.pair.down.create_topic(&letters, 1);
    copied_without(&rig, &mut daemon, &[(0, 0)]);
    daemon.stop();
    let original = &rig.pair.up.dump(&rig.topic, 0, 0)[0];
    let stored = rig.pair.down.dump(&letters, 0, 0);
    assert!(stored.len() >= 2);
    for letter in &stored {
        assert_eq!((letter.id, &letter.payload), (stored[0].id, &original.payload));
        assert!(has_header(letter, "tidegate.reason", "refused"), "{letter:?}");
    }
}

#[test]
fn a_fault_that_hits_every_message_skips_none() {
    let cases = [(41, "unauthorized"), (4006, "send_refused"), (4022, "bad_record")];
    each(&cases, |&(code, reason)| {
        let brokers = Switches::start();
        let rig = skipping(&brokers.pair, 1);
        brokers.down.fault(reject(code), Scope::sends(), Times::UntilCleared);
        rig.pair.up.append(&rig.topic, 0, &(1..=110).map(sized).collect::<Vec<_>>());
        let mut daemon = rig.start();
        let feed = daemon.wait_for_reason(3 * limit(), &rig.topic, 0, reason);
        assert!(feed["position"] == 0 && gaps(&feed).is_empty(), "{feed:#}");
        daemon.stop();
        brokers.down.clear_all();
        let mut daemon = rig.start();
        copied_without(&rig, &mut daemon, &[]);
        daemon.stop();
    });
}

#[test]
fn a_partition_that_answers_no_send_gets_its_skipped_message_back() {
    let brokers = Switches::start();
    let rig = skipping(&brokers.pair, 2).with(|config| {
        config.daemon("shards", 1).down("request_timeout", "250ms").down("settle", "50ms")
    });
    brokers.down.fault(Fault::DropRequest, sends_to(&rig.topic).partition(0), Times::UntilCleared);
    rig.write(0, 0..1);
    let mut daemon = rig.start();
    let mut written = 0;
    eventually(limit(), "the verdict while others are taken", || {
        rig.write(1, written..written + 1);
        written += 1;
        daemon.feed(&rig.topic, 0).filter(|feed| gaps(feed) == [(0, 0)])
    });
    rig.write(0, 1..5);
    eventually(limit(), "the retraction", || {
        daemon.feed(&rig.topic, 0).filter(|feed| feed["position"] == 0 && gaps(feed).is_empty())
    });
    brokers.down.clear_all();
    copied_without(&rig, &mut daemon, &[]);
    daemon.stop();
}

#[test]
fn the_bandwidth_limit_covers_all_shards_and_is_no_fault() {
    let pair = Pair::start();
    let rig = Rig::new(&pair, 3)
        .with(|config| config.source("max_bytes_per_second", "100KiB").daemon("shards", 2));
    for partition in 0..3 {
        pair.up.append(&rig.topic, partition, &[1000; 150].map(sized));
    }
    let started = Instant::now();
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    // 460 KiB, less what may be read ahead of the allowance.
    assert!(started.elapsed() > Duration::from_secs(3), "{:?}", started.elapsed());
    rig.assert_exact();
    // The first of these passes, and the others wait for minutes.
    (0..3).for_each(|_| _ = pair.up.append(&rig.topic, 0, &[sized(6 << 20)]));
    let feed = eventually(limit(), "a large message", || {
        let feed = daemon.feed(&rig.topic, 0)?;
        (rig.down_end(0) > 150 && feed["reason"] == "throttled").then_some(feed)
    });
    assert_eq!(feed["status"], "Running");
    ready(&mut daemon);
    daemon.stop();
}

#[test]
fn a_fork_of_upstream_is_noticed_right_after_a_skipped_message() {
    let Some(brokers) = loopbacks("a fork after a skipped message") else { return };
    let rig = skipping(&brokers.pair, 1);
    brokers.up.fault(Fault::CorruptRecord { offset: 9 }, Scope::polls(), Times::UntilCleared);
    (0..10).for_each(|number| rig.write(0, number..number + 1));
    let mut daemon = rig.start();
    copied_without(&rig, &mut daemon, &[(9, 9)]);
    brokers.up.stop();
    brokers.up.clear_all();
    let TopicName { stream, topic } = &rig.topic;
    brokers.up.lose_tail(stream, topic, 0, 3).expect("a partition");
    brokers.up.append(stream, topic, 0, &[1, 2, 3, 4, 5].map(sized)).expect("a partition");
    brokers.up.start().expect("its port");
    rig.reason(&mut daemon, 0, "history_changed");
    assert_eq!(rig.down_end(0), 9);
    daemon.stop();
}
