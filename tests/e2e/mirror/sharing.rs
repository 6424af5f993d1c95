//! Many mirrors between the same two clusters, which share the control thread's connections, its
//! watcher and the lists of discovery.

use tidegate::batch::TopicName;
use tidegate::loopback::{Control, ServerVersion};

use super::{Rig, limit, ready, write};
use crate::support::{Daemon, Loopbacks, Versions, eventually, when};

const MIRRORS: u64 = 12;
const LOGIN: u32 = 40;
const POLL: u32 = 100;
const STREAM_LIST: u32 = 201;
const TOPIC_LOOKUP: u32 = 300;
const TOPIC_LIST: u32 = 301;

fn brokers(test: &str) -> Option<Loopbacks> {
    Loopbacks::of(test, Versions { up: ServerVersion::V0_9, down: ServerVersion::V0_9 }, 1)
}

/// Gives the rig's source siblings, each with one topic in the same stream. Their entries of
/// `include` end with `suffix`. Returns the topics of all sources.
fn add_mirrors(rig: &mut Rig, suffix: &str) -> Vec<TopicName> {
    let mut topics = vec![rig.topic.clone()];
    for number in 1..MIRRORS {
        let topic = TopicName::new(&rig.topic.stream, &format!("t{number:02}"));
        rig.pair.up.create_topic(&topic, 1);
        let entry = TopicName::new(&topic.stream, &format!("{}{suffix}", topic.topic));
        rig.set(|config| config.second_source(&format!("m{number}"), &entry));
        topics.push(topic);
    }
    topics
}

/// Writes message `number` to each topic, and waits for the copies.
fn copy_message(rig: &Rig, daemon: &mut Daemon, topics: &[TopicName], number: u64) {
    for topic in topics {
        write(&*rig.pair.up, topic, &rig.workload, 0, number..number + 1);
    }
    eventually(limit(), "the copies", || {
        daemon.assert_running();
        when(topics.iter().all(|topic| rig.pair.down.end(topic, 0) > number))
    });
}

/// How many requests with `code` upstream gets while `clock` gets `ticks` of its code.
fn requests_during(up: &Control, code: u32, clock: (&Control, u32), ticks: u64) -> u64 {
    let before = up.requests(code);
    let end = clock.0.requests(clock.1) + ticks;
    eventually(limit(), "periodic requests", || when(clock.0.requests(clock.1) >= end));
    up.requests(code) - before
}

fn until_watched(up: &Control) {
    eventually(limit(), "summaries without lookups", || {
        when(requests_during(up, TOPIC_LOOKUP, (up, STREAM_LIST), 20) == 0)
    });
}

#[test]
fn twelve_standbys_have_the_control_connections_of_one() {
    let Some(brokers) = brokers("twelve_standbys") else { return };
    let mut rig = Rig::new(&brokers.pair, 1).with(|config| {
        let config = config.up("request_timeout", "30s").down("request_timeout", "30s");
        config.source("sync_consumer_offsets", true).source("consumer_offsets_interval", "100ms")
    });
    let topics = add_mirrors(&mut rig, "");
    let logins = || [&brokers.up, &brokers.down].map(|it| it.requests(LOGIN));
    let before = logins();
    let mut daemon = rig.start();
    ready(&mut daemon);
    copy_message(&rig, &mut daemon, &topics, 0);
    // Each feed has a connection to each cluster, and the control thread has two.
    assert_eq!(logins(), before.map(|count| count + MIRRORS + 2));
}

#[test]
fn one_watcher_serves_twelve_mirrors_while_some_are_paused_or_reloaded() {
    let Some(brokers) = brokers("one_watcher_serves_twelve") else { return };
    let up = &brokers.up;
    let mut rig = Rig::new(&brokers.pair, 1).with(|config| {
        let config = config.up("request_timeout", "30s");
        config.source("idle_interval", "20ms").source("discovery_interval", "1h")
    });
    let topics = add_mirrors(&mut rig, "");
    let mut daemon = rig.start();
    ready(&mut daemon);
    copy_message(&rig, &mut daemon, &topics, 0);
    until_watched(up);
    // An idle topic is polled once in 125 summaries of its watcher.
    let summaries = requests_during(up, STREAM_LIST, (up, POLL), 2 * MIRRORS);
    assert!(summaries <= 4 * 125, "{summaries} summaries");

    // The first source has opened the links, and has started the watcher.
    let logins = up.requests(LOGIN);
    rig.set(|config| config.source("state_interval", "70ms"));
    std::fs::write(rig.home.config_file(), rig.config.text(&rig.home)).expect("written");
    let config = rig.home.config_file().display().to_string();
    let (code, out, err) = rig.home.run(&["reload", "--config", &config]);
    assert_eq!(code, 0, "{out}{err}");
    copy_message(&rig, &mut daemon, &topics, 1);
    until_watched(up);
    assert_eq!(up.requests(LOGIN), logins + 2, "only the command and the reloaded feed log in");

    assert!(daemon.order("/sources/mirror/pause").expect("a reply").0 < 300);
    copy_message(&rig, &mut daemon, &topics[1..], 2);
    write(&*rig.pair.up, &rig.topic, &rig.workload, 0, 2..3);
    assert!(daemon.order("/sources/mirror/resume").expect("a reply").0 < 300);
    copy_message(&rig, &mut daemon, &topics, 3);
    until_watched(up);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn the_patterns_of_many_mirrors_share_each_listing_and_find_new_topics() {
    let Some(brokers) = brokers("the_patterns_of_many_mirrors") else { return };
    let mut rig = Rig::new(&brokers.pair, 1).with(|config| config.source("idle_interval", "1m"));
    add_mirrors(&mut rig, "*");
    let mut daemon = rig.start();
    ready(&mut daemon);
    // Each mirror looks its copy up once in each `discovery_interval`.
    let clock = (&brokers.down, TOPIC_LOOKUP);
    requests_during(&brokers.up, TOPIC_LIST, clock, 2 * MIRRORS);
    let listings = requests_during(&brokers.up, TOPIC_LIST, clock, 10 * MIRRORS);
    assert!((1..=30).contains(&listings), "{listings} listings in ten intervals");

    let new = ["t03-new", "t07-new"].map(|name| TopicName::new(&rig.topic.stream, name));
    new.iter().for_each(|topic| rig.pair.up.create_topic(topic, 1));
    copy_message(&rig, &mut daemon, &new, 0);
}
