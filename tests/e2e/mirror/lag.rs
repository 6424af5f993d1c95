//! The lag in time and bytes, above all while the feeds do not poll.

use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate::batch::TopicName;

use super::{Rig, limit, number, ready, source, write};
use crate::support::{Clock, Config, Daemon, Pair, Switches, eventually, throughout};

#[track_caller]
fn totals(daemon: &Daemon, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(limit(), what, || Some(source(daemon, "mirror")?["totals"].clone()).filter(&holds))
}

fn age(totals: &Value) -> Option<f64> {
    totals["lag_seconds"].as_f64()
}

fn loss(totals: &Value) -> Option<f64> {
    totals["failover_loss_seconds"].as_f64()
}

/// Waits for a loss of three seconds, and checks that it covers the whole time `since`.
#[track_caller]
fn assert_loss_covers(daemon: &Daemon, since: Instant) -> Value {
    totals(daemon, "a growing loss", |it| loss(it) > Some(3.0));
    let elapsed = since.elapsed().as_secs_f64();
    let shown = totals(daemon, "the totals", |_| true);
    assert!(loss(&shown) >= Some(elapsed), "{elapsed}: {shown}");
    shown
}

#[test]
fn the_loss_of_a_failover_grows_during_a_pause_and_an_outage_and_is_unknown_after_a_restart() {
    let both = Switches::start();
    let rig = Rig::new(&both.pair, 2).with(|config| config.source("idle_interval", "20ms"));
    let config = rig.home.config_file().display().to_string();
    let output = |words: &[&str]| rig.home.run(&[words, &["--config", &config]].concat()).1;
    let is_small = |it: &Value| loss(it).is_some_and(|seconds| seconds < 3.0);
    rig.write_all(0..20);
    let mut daemon = rig.start();
    totals(&daemon, "a small loss", is_small);

    assert_eq!(daemon.order("/sources/mirror/pause").expect("a reply").0, 200);
    (0..2).for_each(|partition| _ = rig.reason(&mut daemon, partition, "paused"));
    rig.write(0, 20..50);
    assert_loss_covers(&daemon, Instant::now());
    totals(&daemon, "the backlog", |it| it["failover_loss_messages"].as_u64() >= Some(30));
    assert_eq!(daemon.order("/sources/mirror/resume").expect("a reply").0, 200);
    totals(&daemon, "a small loss again", is_small);

    both.up.stop();
    let shown = assert_loss_covers(&daemon, Instant::now());
    assert!(shown["lag_messages"].is_null(), "{shown}");
    let (_, metrics) = daemon.get("/metrics").expect("a reply");
    assert!(metrics.contains("tidegate_mirror_failover_loss_seconds{source=\"mirror\"}"));
    for command in [&["status"][..], &["cutover", "--source", "mirror", "--dry-run"]] {
        let said = output(command);
        assert!(said.contains("mirror: a failover now would lose at most the writes"), "{said}");
    }
    daemon.kill();

    let mut daemon = rig.start();
    rig.source_reason(&mut daemon, "upstream_unreachable");
    assert!(output(&["status"]).contains("mirror: what a failover now would lose is unknown"));
    daemon.kill();
}

#[test]
fn setting_the_clock_does_not_change_the_loss_of_a_failover() {
    let both = Switches::start();
    let rig = Rig::new(&both.pair, 2).with(|config| config.source("idle_interval", "20ms"));
    let Some(clock) = Clock::new(rig.home.path()) else { return };
    rig.write_all(0..20);
    let daemon = Daemon::start_with(&rig.home, &rig.config, &clock.environment());
    totals(&daemon, "a small loss", |it| loss(it).is_some_and(|seconds| seconds < 3.0));

    both.up.stop();
    let stopped_at = Instant::now();
    for ahead in [-3_600, 86_400, 0] {
        clock.step_to(ahead);
        throughout(Duration::from_secs(1), "the loss covers the outage and little more", || {
            let outage = stopped_at.elapsed().as_secs_f64();
            let shown = loss(&totals(&daemon, "the totals", |_| true));
            shown.is_some_and(|seconds| (outage..outage + 600.0).contains(&seconds))
        });
    }
    daemon.kill();
}

#[test]
fn a_paused_backlog_ages_and_keeps_its_age_over_a_restart() {
    let rig = Rig::new(&Pair::start(), 1);
    let mut daemon = rig.start();
    rig.write(0, 0..20);
    rig.copied(&mut daemon);
    let idle = totals(&daemon, "no lag", |it| it["messages"] == 20 && age(it) == Some(0.0));
    assert_eq!((&idle["lag_bytes"], &idle["catch_up_eta_seconds"]), (&0.into(), &0.0.into()));
    assert_eq!(daemon.order("/sources/mirror/pause").expect("a reply").0, 200);
    rig.reason(&mut daemon, 0, "paused");
    rig.write(0, 20..50);
    let before = totals(&daemon, "an old backlog", |it| age(it) >= Some(5.0));
    assert!(number(&before["lag_bytes"]) > 0 && before["catch_up_eta_seconds"].is_null());
    assert!(before["retention_headroom_seconds"].is_null(), "the topic has no limit");
    daemon.stop();

    let daemon = rig.start();
    // The origin times of the messages are years old, and must not count.
    let after = totals(&daemon, "an age", |it| age(it).is_some());
    assert!((5.0..86_400.0).contains(&age(&after).expect("an age")), "{after}");
    assert_eq!(daemon.order("/sources/mirror/resume").expect("a reply").0, 200);
    totals(&daemon, "no lag", |it| age(it) == Some(0.0));
    daemon.stop();
}

#[test]
fn every_one_of_many_topics_shows_its_headroom_after_a_restart_without_a_destination() {
    let both = Switches::start();
    let pair = both.pair.clone();
    let mut rig = Rig::new(&pair, 1);
    // More than a shard looks up at once.
    let topics: Vec<_> =
        (0..30).map(|n| TopicName::new(&rig.topic.stream, &format!("t{n}"))).collect();
    for topic in &topics {
        let options = [("message_expiry", "1h")];
        pair.up.create_topic_with(topic, 1, &options);
        rig.set(|config| config.topic(topic));
    }
    rig.set(|config| config.daemon("shards", 1));
    let mut daemon = rig.start();
    ready(&mut daemon);
    topics.iter().for_each(|topic| _ = daemon.wait_for_reason(limit(), topic, 0, ""));
    daemon.stop();
    both.down.stop();
    topics.iter().for_each(|topic| write(&*pair.up, topic, &rig.workload, 0, 0..10));

    let daemon = rig.start();
    let shown = eventually(limit(), "a headroom for every topic", || {
        source(&daemon, "mirror").filter(|source| {
            let feeds = source["feeds"].as_array().into_iter().flatten();
            feeds.filter(|it| it["retention_headroom_seconds"].is_number()).count() == topics.len()
        })
    });
    let totals = &shown["totals"];
    let sum = totals["retention_headroom_seconds"].as_f64().zip(age(totals)).map(|(a, b)| a + b);
    assert!(sum.is_some_and(|it| (it - 3600.0).abs() < 1.0), "{totals}");
    assert!(number(&totals["lag_bytes"]) > 0 && totals["catch_up_eta_seconds"].is_null());
    let (_, metrics) = daemon.get("/metrics").expect("a reply");
    assert!(metrics.contains("tidegate_mirror_retention_headroom_seconds{source=\"mirror\"} 3"));
    assert!(!metrics.contains("tidegate_mirror_catch_up_eta_seconds{"));
    daemon.kill();
}

#[test]
fn the_lag_of_a_replaced_topic_is_unknown_and_not_zero() {
    let rig = Rig::new(&Pair::start(), 1);
    rig.write(0, 0..20);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    totals(&daemon, "no lag", |it| age(it) == Some(0.0));
    rig.pair.up.delete_topic(&rig.topic);
    rig.pair.up.create_topic(&rig.topic, 1);
    rig.write(0, 0..5);
    rig.reason(&mut daemon, 0, "history_changed");
    totals(&daemon, "an unknown lag", |it| age(it).is_none() && loss(it).is_none());
    daemon.stop();
}

#[test]
fn what_a_failover_would_lose_is_unknown_once_the_copy_is_gone() {
    let rig = Rig::new(&Pair::start(), 1);
    rig.write(0, 0..20);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    totals(&daemon, "a known loss", |it| loss(it).is_some());
    rig.pair.down.delete_topic(&rig.topic);
    rig.reason(&mut daemon, 0, "destination_lost");
    assert_eq!(loss(&totals(&daemon, "the totals", |_| true)), None);
    daemon.stop();
}

#[test]
fn a_topic_that_is_born_while_the_destination_is_down_counts() {
    let both = Switches::start();
    let mut rig = Rig::new(&both.pair, 1);
    rig.config = Config::new(&both.pair).pattern(&rig.topic.stream, "*");
    rig.write(0, 0..20);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    totals(&daemon, "no lag", |it| it["lag_messages"] == 0 && age(it) == Some(0.0));
    both.down.stop();
    let born = TopicName::new(&rig.topic.stream, "born");
    let options = [("message_expiry", "1h")];
    both.pair.up.create_topic_with(&born, 2, &options);
    write(&*both.pair.up, &born, &rig.workload, 0, 0..200);
    write(&*both.pair.up, &born, &rig.workload, 1, 0..30);
    let shown = totals(&daemon, "the lag of the new topic", |it| {
        it["lag_messages"] == 230 && it["retention_headroom_seconds"].is_number()
    });
    let sum = shown["retention_headroom_seconds"].as_f64().zip(age(&shown)).map(|(a, b)| a + b);
    assert!(sum.is_some_and(|it| (it - 3600.0).abs() < 1.0), "{shown}");
    assert!(number(&shown["lag_bytes"]) > 0, "{shown}");
    let (_, metrics) = daemon.get("/metrics").expect("a reply");
    assert!(metrics.contains("tidegate_mirror_lag_messages_max{source=\"mirror\"} 200"));
    write(&*both.pair.up, &born, &rig.workload, 1, 30..40);
    totals(&daemon, "its growth", |it| it["lag_messages"] == 240);
    both.pair.up.delete_topic(&born);
    let losses = || source(&daemon, "mirror")?["losses"].get(0).cloned();
    let loss = eventually(limit(), "the loss of the deleted topic's backlog", losses);
    assert_eq!((&loss["reason"], &loss["count"]), (&"gap".into(), &240.into()), "{loss}");
    daemon.kill();
}
