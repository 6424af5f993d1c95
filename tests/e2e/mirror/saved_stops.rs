//! Stops that outlive the daemon and their evidence, and purged destinations.

use iggy_binary_protocol::codes::GET_TOPIC_CODE;
use tidegate::batch::TopicName;
use tidegate::loopback::{Restart, ServerVersion};

use super::{Rig, each, limit, loopbacks, number, text, write};
use crate::support::{Daemon, Loopbacks, Pair, Versions, Workload, compare_logs, eventually, when};

/// Copies `count` messages of each partition and waits until the positions are saved.
pub fn copy(rig: &Rig, count: u64) -> Daemon {
    rig.write_all(0..count);
    let daemon = rig.start();
    let is_saved = |p| daemon.feed(&rig.topic, p).is_some_and(|it| it["durable_position"] == count);
    eventually(limit(), "a save", || when((0..rig.partitions).all(is_saved)));
    daemon
}

#[test]
fn a_divergence_outlives_restarts_and_retention_until_it_is_rebuilt() {
    let Some(brokers) = loopbacks("a_divergence_outlives_restarts") else { return };
    let rig = Rig::new(&brokers.pair, 1);
    let TopicName { stream, topic } = &rig.topic;
    copy(&rig, 10).stop();
    write(&*rig.pair.down, &rig.topic, &Workload::new(99), 0, 0..5);
    let mut daemon = rig.start();
    let detail = rig.reason(&mut daemon, 0, "diverged")["detail"].clone();
    daemon.kill();
    rig.write(0, 10..30);
    brokers.up.retain_from(stream, topic, 0, 20).expect("a partition");
    for _ in 0..2 {
        let stop = &rig.saved("stops").expect("a stop")[0];
        assert_eq!((text(&stop["reason"]), &stop["detail"]), ("diverged", &detail));
        let mut daemon = rig.start();
        let since = rig.reason(&mut daemon, 0, "diverged")["since"].clone();
        assert_eq!(daemon.order("/sources/mirror/restart").expect("an answer").0, 200);
        eventually(limit(), "the same stop again", || {
            let feed = daemon.feed(&rig.topic, 0)?;
            when(feed["reason"] == "diverged" && feed["since"] != since)
        });
        daemon.stop();
        assert_eq!(rig.down_end(0), 15);
    }
    let config = rig.home.config_file().display().to_string();
    let (_, shown, _) = rig.home.run(&["state", "show", "--config", &config]);
    assert!(shown.contains("partition 0: stopped with diverged since"), "{shown}");

    let name = rig.topic.to_string();
    rig.state(&["rebuild", "--topic", &name, "--partition", "0", "--accept-tail", "10"]);
    assert_eq!(rig.saved("stops"), None);
    let mut daemon = rig.start();
    rig.ends_at(&mut daemon, 0, 25);
    daemon.stop();
    let gap = &rig.saved("feeds").expect("a position")[0]["gaps"][0];
    assert_eq!((number(&gap["first"]), number(&gap["last"])), (10, 19));
}

#[test]
fn a_foreign_message_in_the_place_of_a_lost_copy_outlives_retention() {
    let Some(brokers) = loopbacks("a foreign message in the place of a copy") else { return };
    let rig = Rig::new(&brokers.pair, 1);
    let TopicName { stream, topic } = &rig.topic;
    copy(&rig, 10).stop();
    brokers.down.lose_tail(stream, topic, 0, 1).expect("a partition");
    write(&*rig.pair.down, &rig.topic, &Workload::new(99), 0, 0..1);
    let mut daemon = rig.start();
    rig.reason(&mut daemon, 0, "diverged");
    daemon.stop();
    brokers.down.retain_from(stream, topic, 0, 10).expect("a partition");
    rig.write(0, 10..20);
    let mut daemon = rig.start();
    rig.reason(&mut daemon, 0, "diverged");
    daemon.stop();
    assert_eq!(rig.down_end(0), 10);
}

#[test]
fn a_lost_history_outlives_the_messages_that_showed_it() {
    each(&["preserve", "balanced"], |&partitions| {
        let Some(brokers) = loopbacks("a_lost_history_outlives_the_messages") else { return };
        let mut rig = Rig::new(&brokers.pair, 1).with(|it| it.source("partitions", partitions));
        copy(&rig, 20).stop();
        rig.pair.up.purge(&rig.topic);
        rig.write(0, 100..130);
        let mut daemon = rig.start();
        rig.reason(&mut daemon, 0, "history_changed");
        daemon.kill();
        brokers.up.retain_from(&rig.topic.stream, &rig.topic.topic, 0, 20).expect("a partition");
        let mut daemon = rig.start();
        rig.reason(&mut daemon, 0, "history_changed");
        daemon.stop();
        assert_eq!(rig.down_end(0), 20);
        rig.set(|config| config.source("on_history_changed", "restart"));
        let mut daemon = rig.start();
        rig.ends_at(&mut daemon, 0, 30);
        daemon.stop();
        assert_eq!(rig.saved("stops"), None);
    });
}

#[test]
fn on_destination_lost_decides_about_a_purge() {
    let pair = Pair::start();
    let cases = ["idle", "stopped", "balanced"].map(|when| [(when, "fail"), (when, "refill")]);
    each(cases.as_flattened(), |&(when_purged, policy)| {
        let partitions = if when_purged == "balanced" { "balanced" } else { "preserve" };
        let mut rig = Rig::new(&pair, 2)
            .with(|it| it.source("on_destination_lost", policy).source("partitions", partitions));
        let mut running = Some(copy(&rig, 100));
        if when_purged == "stopped" {
            running.take().map(Daemon::stop);
        }
        pair.down.purge(&rig.topic);
        let mut daemon = running.unwrap_or_else(|| rig.start());
        if policy == "fail" {
            for partition in 0..2 {
                let feed = rig.reason(&mut daemon, partition, "destination_lost");
                assert!(text(&feed["detail"]).contains("purged"), "{feed:#}");
            }
            daemon.stop();
            assert_eq!(pair.down.total(&rig.topic, 2), 0);
            rig.set(|config| config.source("on_destination_lost", "refill"));
            daemon = rig.start();
        }
        eventually(limit(), "the refill", || when(pair.down.total(&rig.topic, 2) == 200));
        daemon.stop();
        if when_purged != "balanced" {
            rig.assert_exact();
        }
    });
}

#[test]
fn idle_feeds_notice_a_purge_at_a_cluster_whose_counters_lag() {
    let versions = Versions { down: ServerVersion::V0_10, ..Versions::chosen() };
    let Some(brokers) = Loopbacks::of("a purge at a cluster of 0.10", versions, 3) else { return };
    each(&[1, 20], |&count| {
        let rig = Rig::new(&brokers.pair, 1).with(|it| it.source("on_destination_lost", "refill"));
        let daemon = copy(&rig, count);
        for resets in 1..=2 {
            rig.pair.down.purge(&rig.topic);
            eventually(limit(), "the refill", || {
                let feed = daemon.feed(&rig.topic, 0)?;
                when(feed["resets"] == resets && feed["position"] == count)
            });
            rig.assert_exact();
        }
        daemon.stop();
    });
}

#[test]
fn a_node_without_a_copy_does_not_interrupt_idle_feeds() {
    let versions = Versions { down: ServerVersion::V0_10, ..Versions::chosen() };
    let Some(brokers) = Loopbacks::of("a node without a copy", versions, 3) else { return };
    // The configured node is a backup whose counters never leave 0.
    brokers.down.nodes(|nodes| {
        nodes.set_primary(Some(1));
        nodes.set_lag(0, 20);
    });
    let rig = Rig::new(&brokers.pair, 2);
    rig.write(0, 0..1);
    rig.write(1, 0..20);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    let running =
        |daemon: &mut Daemon| [0, 1].map(|it| rig.reason(daemon, it, "")["since"].clone());
    let since = running(&mut daemon);
    let lookups = brokers.down.requests(GET_TOPIC_CODE);
    eventually(limit(), "more lookups", || {
        when(brokers.down.requests(GET_TOPIC_CODE) > lookups + 5)
    });
    assert_eq!(running(&mut daemon), since);
    rig.pair.down.purge(&rig.topic);
    eventually(limit(), "both copies again", || when(rig.pair.down.total(&rig.topic, 2) == 21));
    daemon.stop();
}

#[test]
fn an_emptied_balanced_copy_is_noticed_in_a_cluster_of_0_10() {
    let versions = Versions { down: ServerVersion::V0_10, ..Versions::chosen() };
    let Some(brokers) = Loopbacks::of("an emptied balanced copy", versions, 3) else { return };
    each(&[(20, "destination_lost"), (2, "destination_empty")], |&(count, reason)| {
        let rig = Rig::new(&brokers.pair, 2).with(|it| it.source("partitions", "balanced"));
        let mut daemon = copy(&rig, count);
        rig.pair.down.purge(&rig.topic);
        rig.reason(&mut daemon, 0, reason);
        daemon.stop();
    });
}

#[test]
fn a_balanced_copy_that_retention_may_have_emptied_says_so() {
    let pair = Pair::start();
    let rig = Rig::without_topic(&pair, 2).with(|it| it.source("partitions", "balanced"));
    for cluster in [&pair.up, &pair.down] {
        cluster.create_topic_with(&rig.topic, 2, &[("message_expiry", "50s")]);
    }
    let mut daemon = copy(&rig, 1);
    pair.down.purge(&rig.topic);
    rig.reason(&mut daemon, 0, "destination_empty");
    rig.write(0, 1..3);
    rig.reason(&mut daemon, 0, "");
    daemon.stop();
}

#[test]
fn a_purge_of_single_messages_is_noticed_like_any_other() {
    let pair = Pair::start();
    each(&["preserve", "balanced"], |&partitions| {
        let rig = Rig::new(&pair, 1).with(|it| it.source("partitions", partitions));
        let mut daemon = copy(&rig, 1);
        pair.down.purge(&rig.topic);
        rig.reason(&mut daemon, 0, "destination_lost");
        daemon.stop();
        assert_eq!(rig.down_end(0), 0);
    });
}

#[test]
fn a_purge_of_a_balanced_copy_outlives_later_writes_to_the_topic() {
    let pair = Pair::start();
    each(&["refill", "restart"], |&remedy| {
        let mut rig = Rig::new(&pair, 1).with(|it| it.source("partitions", "balanced"));
        let mut daemon = copy(&rig, 100);
        pair.down.purge(&rig.topic);
        rig.reason(&mut daemon, 0, "destination_lost");
        daemon.stop();
        write(&*pair.down, &rig.topic, &Workload::new(99), 0, 0..5);
        rig.write(0, 100..110);
        let mut daemon = rig.start();
        rig.reason(&mut daemon, 0, "destination_lost");
        assert_eq!(rig.down_end(0), 5);
        if remedy == "refill" {
            daemon.stop();
            rig.set(|config| config.source("on_destination_lost", "refill"));
            daemon = rig.start();
        } else {
            assert_eq!(daemon.order("/sources/mirror/restart").expect("an answer").0, 200);
        }
        rig.ends_at(&mut daemon, 0, if remedy == "refill" { 115 } else { 15 });
        daemon.stop();
        assert_eq!(rig.saved("stops"), None);
    });
}

#[test]
fn a_batch_that_lands_after_a_purge_is_no_divergence() {
    let pair = Pair::start();
    let mut rig = Rig::new(&pair, 2).with(|config| config.source("discovery_interval", "1h"));
    let mut daemon = copy(&rig, 100);
    pair.down.purge(&rig.topic);
    rig.write_all(100..110);
    (0..2).for_each(|partition| drop(rig.reason(&mut daemon, partition, "destination_lost")));
    daemon.kill();
    rig.set(|config| config.source("on_destination_lost", "refill"));
    let mut daemon = rig.start();
    (0..2).for_each(|partition| rig.ends_at(&mut daemon, partition, 120));
    daemon.stop();
    let (up, down) = (pair.up.seen(&rig.topic, 0, 0), pair.down.seen(&rig.topic, 0, 10));
    assert!(compare_logs(&up, &down).is_exact());
    let repeat = &rig.saved("feeds").expect("a position")[0]["repeats"][0];
    assert_eq!((number(&repeat["first"]), number(&repeat["last"])), (100, 109));
}

#[test]
fn a_crash_that_loses_everything_is_no_purge() {
    let Some(brokers) = loopbacks("a_crash_that_loses_everything_is_no_purge") else { return };
    let rig = Rig::new(&brokers.pair, 1);
    let mut daemon = copy(&rig, 100);
    brokers.down.restart(Restart { lose_tail: 100, ..Restart::default() }).expect("the port");
    rig.ends_at(&mut daemon, 0, 100);
    daemon.stop();
    rig.assert_exact();
}
