//! A mirror with transforms, with the real binary: a split by a payload field, under faults.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::iggy_wire::record::encode_header;
use tidegate::loopback::{Crash, Fault, Message, Scope, Times};

use crate::support::stage::limit;
use crate::support::{ADMIN_TOKEN, Advice, Authority, Daemon, Home, Loopbacks, Pair, Versions};
use crate::support::{eventually, throughout, unique_topic, when};

const POLL: u32 = 100;
const TOPIC_LOOKUP: u32 = 300;
const ROUTE: &str = "transforms.route = { topic_field = 'type', default_stream = '$stream', \
                     mapping = { 0 = 'even', 1 = 'odd' } }";

/// An upstream topic of two partitions, and the source `split` that reads it.
struct Rig {
    home: Home,
    pair: Pair,
    topic: TopicName,
    /// Further keys of the upstream cluster.
    up_keys: String,
}

/// Message `number`. Its origin times lie further apart than one record can hold.
fn message(number: u64, padding: usize) -> Message {
    let kind = number % 2;
    let text = "x".repeat(padding);
    let mut headers = Vec::new();
    encode_header(&mut headers, "number", &number.to_string());
    Message {
        id: u128::from(number) + 1,
        origin_timestamp: 1_700_000_000_000_000 + number * 60_000_000,
        payload: format!(r#"{{"type":{kind},"text":"{text}"}}"#).into(),
        user_headers: headers.into(),
    }
}

impl Rig {
    fn new(pair: &Pair) -> Rig {
        let topic = unique_topic("routed");
        pair.up.create_topic(&topic, 2);
        Rig { home: Home::new(), pair: pair.clone(), topic, up_keys: String::new() }
    }

    fn start(&self, keys: &str) -> Daemon {
        let login = "username = 'iggy'\npassword = 'iggy'\nallow_untested_server = true";
        let TopicName { stream, topic } = &self.topic;
        let text = format!(
            "[daemon]\nstate_dir = {:?}\nshards = 1\n[admin]\nlisten = '{}'\n\
             token = {ADMIN_TOKEN:?}\n[clusters.up]\naddress = '{}'\n{login}\n{}\n\
             [clusters.down]\naddress = '{}'\n{login}\n[sources.split]\nkind = 'iggy'\n\
             from = 'up'\nto = 'down'\ninclude = [{{ stream = '{stream}', topic = '{topic}' }}]\n\
             retry_interval = '50ms'\nmax_retry_interval = '500ms'\n\
             discovery_interval = '200ms'\n{}\n",
            self.home.state_dir().display().to_string(),
            self.home.admin(),
            self.pair.up.address(),
            self.up_keys,
            self.pair.down.address(),
            keys.replace("$stream", stream),
        );
        std::fs::write(self.home.config_file(), text).expect("written");
        Daemon::start_written(&self.home, &[])
    }

    fn write(&self, partition: u32, numbers: Range<u64>) {
        let messages: Vec<_> = numbers.map(|number| message(number, 10)).collect();
        for batch in messages.chunks(50) {
            self.pair.up.append(&self.topic, partition, batch);
        }
    }

    /// The output of a command that succeeds.
    #[track_caller]
    fn run(&self, arguments: &[&str]) -> String {
        let config = self.home.config_file().display().to_string();
        let (code, out, err) = self.home.run(&[arguments, &["--config", &config]].concat());
        assert_eq!(code, 0, "{out}{err}");
        out
    }

    /// The first copy of each message in a partition of the destination.
    fn copies(&self, topic: &str, partition: u32) -> Vec<Message> {
        let topic = TopicName::new(&self.topic.stream, topic);
        let mut ids = BTreeSet::new();
        let stored =
            self.pair.down.topic(&topic).map(|_| self.pair.down.dump(&topic, partition, 0));
        let first = stored.into_iter().flatten().filter(|it| ids.insert(it.id));
        let copy = first.map(|it| Message {
            id: it.id,
            origin_timestamp: it.origin_timestamp,
            payload: it.payload,
            user_headers: it.user_headers,
        });
        copy.collect()
    }

    #[track_caller]
    fn wait_for(&self, count: usize) {
        eventually(limit(), &format!("{count} messages"), || {
            when(self.copies("even", 0).len() + self.copies("odd", 0).len() >= count)
        });
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if self.pair.up.control().is_none() && !std::thread::panicking() {
            self.pair.up.delete_stream(&self.topic.stream);
            self.pair.down.delete_stream(&self.topic.stream);
        }
    }
}

#[track_caller]
fn source_with(daemon: &Daemon, reason: &str) -> Value {
    eventually(limit(), &format!("reason {reason:?}"), || {
        Some(daemon.status()?["sources"][0].clone()).filter(|source| source["reason"] == reason)
    })
}

#[test]
fn large_messages_are_received_less_than_twice_and_a_refilled_log_is_noticed() {
    for size in [20_000, 1_200_000] {
        let Some(brokers) = Loopbacks::of("routed_large_messages", Versions::chosen(), 1) else {
            return;
        };
        let rig = Rig::new(&brokers.pair);
        let daemon = rig.start(ROUTE);
        source_with(&daemon, "");
        for number in 0..8 {
            rig.pair.up.append(&rig.topic, 0, &[message(number, size)]);
            rig.wait_for(number as usize + 1);
            std::thread::sleep(Duration::from_millis(300));
        }
        let received = eventually(limit(), "the traffic", || {
            let status = daemon.status()?;
            let up = status["clusters"].as_array()?.iter().find(|it| it["key"] == "up")?;
            up["received_bytes"].as_u64().filter(|bytes| *bytes >= 8 * size as u64)
        });
        // Each empty reply has a header, and their number depends on how long the test has taken.
        let headers = 512 * (brokers.up.requests(POLL) + brokers.up.requests(TOPIC_LOOKUP));
        assert!(received < 14 * size as u64 + headers, "{received} bytes, each of {size}");

        brokers.up.pause();
        brokers.up.purge(&rig.topic.stream, &rig.topic.topic).expect("a topic");
        (10..18).for_each(|number| _ = rig.pair.up.append(&rig.topic, 0, &[message(number, size)]));
        brokers.up.resume();
        source_with(&daemon, "history_changed");
    }
}

#[test]
fn a_missing_upstream_topic_is_created_only_if_it_was_never_read() {
    let rig = Rig::new(&Pair::start());
    rig.pair.up.delete_stream(&rig.topic.stream);
    let daemon = rig.start(&format!("{ROUTE}\non_missing_upstream = 'create'"));
    let created = eventually(limit(), "the topic", || rig.pair.up.topic(&rig.topic));
    assert_eq!(created.partitions_count, 1);
    rig.write(0, 0..10);
    rig.wait_for(10);
    rig.pair.up.delete_topic(&rig.topic);
    source_with(&daemon, "waiting_upstream");
    throughout(Duration::from_secs(1), "no topic", || rig.pair.up.topic(&rig.topic).is_none());
}

#[test]
fn a_topic_is_split_by_a_field_across_kills_with_ids_headers_and_times() {
    let rig = Rig::new(&Pair::start());
    for round in 0..3 {
        let daemon = rig.start(ROUTE);
        rig.write(0, round * 200..round * 200 + 200);
        rig.write(1, 1000 + round * 200..1200 + round * 200);
        rig.wait_for(round as usize * 400 + 1);
        daemon.kill();
    }
    let daemon = rig.start(ROUTE);
    rig.pair.up.add_partitions(&rig.topic, 1);
    rig.pair.up.append(&rig.topic, 2, &[message(2000, 2 << 20)]);
    rig.wait_for(1201);
    for (topic, kind) in [("even", 0), ("odd", 1)] {
        let copies = rig.copies(topic, 0);
        for (numbers, padding) in [(0..600, 10), (1000..1600, 10), (2000..2001, 2 << 20)] {
            let seen = copies.iter().filter(|it| numbers.contains(&(it.id as u64 - 1))).cloned();
            let expected = numbers.clone().filter(|it| it % 2 == kind);
            assert!(seen.eq(expected.map(|it| message(it, padding))), "{topic}, {numbers:?}");
        }
    }
    rig.run(&["status", "--wait-caught-up"]);
    let source = source_with(&daemon, "");
    assert_eq!(source["kind"], "iggy_routed");
    assert_eq!(source["totals"]["lag_messages"], 0);
    daemon.stop();
    assert!(rig.run(&["state", "show"]).contains(&format!("{}/1=600", rig.topic)));
    rig.run(&["check"]);
    let explained =
        rig.run(&["route", "explain", "--source", "split", "--payload", "{\"type\":1}"]);
    assert!(explained.contains("/odd"), "{explained}");
}

#[test]
fn outages_holes_pauses_and_a_purge_over_tls() {
    let Some(brokers) = Loopbacks::start("a routed mirror under faults") else { return };
    let mut rig = Rig::new(&brokers.pair);
    let authority = Authority::new("upstream");
    let leaf = authority.issue(&["127.0.0.1"]);
    let ca_file = rig.home.path().join("ca.pem");
    brokers.up.serve_tls(&leaf.certificate_pem, &leaf.key_pem).expect("a certificate");
    std::fs::write(&ca_file, authority.certificate_pem()).expect("written");
    rig.up_keys = format!("tls = {{ ca_file = {:?} }}", ca_file.display().to_string());
    let daemon = rig.start(ROUTE);
    rig.write(0, 0..10);
    rig.wait_for(10);
    brokers.up.stop();
    source_with(&daemon, "upstream_unreachable");
    brokers.up.start().expect("a start");
    brokers.up.crash(Crash { skip: 1000, ..Crash::default() }).expect("a restart");
    rig.write(0, 10..20);
    rig.wait_for(20);
    daemon.says("as after a crash");

    rig.run(&["pause", "split"]);
    source_with(&daemon, "paused");
    rig.pair.up.purge(&rig.topic);
    rig.write(0, 20..2000);
    rig.run(&["resume", "split"]);
    source_with(&daemon, "history_changed");
    daemon.stop();
    let daemon = rig.start(&format!("{ROUTE}\non_history_changed = 'restart'"));
    rig.wait_for(2000);
    daemon.stop();
}

/// Routes 10 messages, and replaces them upstream by the next 20. Returns the daemon, whose source
/// has stopped, and its advice.
fn start_and_purge(rig: &Rig) -> (Daemon, Advice) {
    let daemon = rig.start(&format!("{ROUTE}\nreset_grace = '1s'"));
    rig.write(0, 0..10);
    rig.wait_for(10);
    rig.pair.up.purge(&rig.topic);
    rig.write(0, 10..30);
    let advice = Advice::of(&source_with(&daemon, "history_changed"));
    (daemon, advice)
}

#[test]
fn the_advice_after_a_purge_or_a_recreation_applies_once() {
    let rig = Rig::new(&Pair::start());
    let (mut daemon, advice) = start_and_purge(&rig);
    daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.wait_for(30);

    rig.pair.up.delete_topic(&rig.topic);
    rig.pair.up.create_topic(&rig.topic, 2);
    let advice = Advice::of(&source_with(&daemon, "history_changed"));
    rig.write(0, 30..60);
    daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.wait_for(60);
    daemon.stop();
}

/// A recreation is reported as a purge if a poll reaches the new messages before a lookup shows the
/// new topic. That order is rare, so the test gets the same report from a real purge.
#[test]
fn the_advice_for_a_purge_repeats_nothing_if_the_topic_was_recreated() {
    let rig = Rig::new(&Pair::start());
    let (mut daemon, advice) = start_and_purge(&rig);
    rig.pair.up.delete_topic(&rig.topic);
    rig.pair.up.create_topic(&rig.topic, 2);
    rig.write(0, 10..30);

    daemon = advice.follow(&rig.home, Some(daemon), None).expect("a daemon");
    let source = eventually(limit(), "the report of the recreation", || {
        let source = daemon.status()?["sources"][0].clone();
        source["detail"].to_string().contains("was created at").then_some(source)
    });
    daemon = Advice::of(&source).follow(&rig.home, Some(daemon), None).expect("a daemon");
    rig.wait_for(30);
    daemon.stop();
    for topic in ["even", "odd"] {
        let topic = TopicName::new(&rig.topic.stream, topic);
        assert_eq!(rig.pair.down.total(&topic, 1), 15, "{topic}");
    }
}

#[test]
fn a_mirror_that_gains_or_loses_its_transforms_stops_until_it_is_reset() {
    let rig = Rig::new(&Pair::start());
    let routed = "initial_offset = 'latest'\nrequire_durable = 'warn'\n\
                  transforms.delete_fields.fields = ['text']";
    rig.write(0, 0..4);
    let daemon = rig.start("");
    eventually(limit(), "the copy", || when(rig.copies(&rig.topic.topic, 0).len() == 4));
    daemon.stop();
    let daemon = rig.start(routed);
    let source = source_with(&daemon, "state_unreadable");
    assert!(source["detail"].to_string().contains("exactly-once mirror"), "{source}");
    daemon.stop();

    rig.run(&["state", "reset", "--source", "split", "--yes"]);
    let daemon = rig.start(routed);
    source_with(&daemon, "");
    rig.write(0, 4..6);
    let payloads = eventually(limit(), "the new messages", || {
        let copies = [0, 1].map(|partition| rig.copies(&rig.topic.topic, partition));
        let new = copies.iter().map(|all| all.iter().filter(|it| it.id > 4).collect::<Vec<_>>());
        let both = new.into_iter().find(|new| new.len() == 2)?;
        Some(both.iter().map(|it| it.payload.clone()).collect::<Vec<_>>())
    });
    assert_eq!(payloads, [r#"{"type":0}"#, r#"{"type":1}"#]);
    assert_eq!(rig.pair.down.total(&rig.topic, 2), 6);
    daemon.stop();
    let daemon = rig.start("");
    source_with(&daemon, "state_unreadable");
    daemon.stop();
}

#[test]
fn a_start_time_skips_the_messages_that_were_appended_before_it() {
    let rig = Rig::new(&Pair::start());
    rig.write(0, 0..4);
    let daemon = rig.start(&format!("{ROUTE}\ninitial_offset = '2200-01-01T00:00:00Z'"));
    source_with(&daemon, "");
    rig.run(&["status", "--wait-caught-up"]);
    assert_eq!(rig.copies("even", 0), []);
    daemon.stop();
    rig.run(&["state", "reset", "--source", "split", "--yes"]);
    let daemon = rig.start(&format!("{ROUTE}\ninitial_offset = '2000-01-01T00:00:00Z'"));
    rig.wait_for(4);
    daemon.stop();
}

#[test]
fn the_messages_of_a_deleted_topic_are_not_routed_and_do_not_move_the_start() {
    let Some(brokers) = Loopbacks::of("routed_deleted_topic", Versions::default(), 1) else {
        return;
    };
    // In the last case, retention had emptied the deleted topic.
    for (start, oldest) in [("earliest", 50), ("2020-01-01T00:00:00Z", 50), ("latest", 100)] {
        let rig = Rig::new(&brokers.pair);
        let TopicName { stream, topic } = &rig.topic;
        rig.write(0, 1000..1100);
        brokers.up.retain_from(stream, topic, 0, oldest).expect("a partition");
        brokers.up.recreate_before_removal(stream, topic).expect("a topic");

        let daemon = rig.start(&format!("{ROUTE}\ninitial_offset = '{start}'"));
        let source = source_with(&daemon, "waiting_upstream");
        assert!(source["advice"].to_string().contains("has removed them"), "{source:#}");
        brokers.up.finish_removal(stream, topic).expect("a topic");
        rig.write(0, 0..140);
        rig.wait_for(140);
        let even: Vec<_> = (0..140).step_by(2).map(|number| message(number, 10)).collect();
        assert_eq!(rig.copies("even", 0), even, "{start}");
        source_with(&daemon, "");
        daemon.stop();
    }
}

#[test]
fn a_new_topic_is_not_taken_for_a_copy_while_the_deleted_one_answers() {
    let Some(brokers) = Loopbacks::of("routed_deleted_copy", Versions::default(), 1) else {
        return;
    };
    let rig = Rig::new(&brokers.pair);
    rig.write(0, 0..100);
    let daemon = rig.start(ROUTE);
    rig.wait_for(100);
    brokers.up.recreate_before_removal(&rig.topic.stream, &rig.topic.topic).expect("a topic");
    assert_eq!(source_with(&daemon, "history_changed")["status"], "Error");
    daemon.stop();
}

#[test]
fn a_distant_backlog_is_read_over_several_connections_and_keeps_its_order() {
    for (keys, expected) in [("", 4..=70), ("max_upstream_connections = 4", 4..=6)] {
        let Some(brokers) = Loopbacks::start("a distant routed backlog") else { return };
        let rig = Rig::new(&brokers.pair);
        let messages = Vec::from_iter((0..20_000).map(|number| message(number, 500)));
        messages.chunks(50).for_each(|batch| _ = rig.pair.up.append(&rig.topic, 0, batch));
        let delay = Fault::Slow(Duration::from_millis(60));
        brokers.up.fault(delay, Scope::any(), Times::UntilCleared);
        let daemon = rig.start(&format!("{keys}\n{ROUTE}"));
        let mut most = 0;
        eventually(limit(), "the copy", || {
            most = most.max(brokers.up.connections());
            when(rig.copies("even", 0).len() + rig.copies("odd", 0).len() == messages.len())
        });
        daemon.stop();
        let even = messages.iter().step_by(2).map(|it| it.id);
        assert!(rig.copies("even", 0).iter().map(|it| it.id).eq(even));
        assert!(expected.contains(&most), "{most} connections with {keys:?}");
    }
}

#[test]
fn the_send_window_follows_the_memory_unless_a_key_fixes_it() {
    for (keys, expected_mib) in [("", 24..76), ("max_batch_bytes = '1MiB'", 4..12)] {
        let Some(brokers) = Loopbacks::start("the send window") else { return };
        let rig = Rig::new(&brokers.pair);
        for number in 0..1000 {
            rig.pair.up.append(&rig.topic, 0, &[message(number, 80_000)]);
        }
        // The window fills only if the destination is slower than the reader on a busy machine.
        let delay = Fault::Slow(Duration::from_millis(900));
        brokers.down.fault(delay, Scope::any(), Times::UntilCleared);
        let daemon = rig.start(&format!("{keys}\n{ROUTE}"));
        let pending_mib = || {
            let status = daemon.status()?;
            Some(status["sources"][0]["routed"]["pending"]["bytes"].as_u64()? >> 20)
        };
        eventually(limit(), "a full window", || when(pending_mib()? >= expected_mib.start));
        throughout(Duration::from_secs(1), "the limit", || pending_mib() < Some(expected_mib.end));
        daemon.kill();
    }
}
