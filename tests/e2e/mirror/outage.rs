//! Clusters that are unreachable, half-open or restarted, or that return with lost data.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidegate::loopback::Restart;

use super::{Rig, each, limit, loopbacks, number, ready, source, text};
use crate::support::{
    Config, Daemon, Pair, Proxy, Switches, Toward, Writer, eventually, seed, soak, throughout, when,
};

/// Carries out the first remedy of UPSTREAM_UNREACHABLE and DESTINATION_UNREACHABLE.
#[test]
fn either_side_down_at_start_is_waited_for() {
    let brokers = Switches::start();
    let sides = [(&brokers.up, "upstream_unreachable"), (&brokers.down, "destination_unreachable")];
    for (side, reason) in sides {
        let rig = Rig::new(&brokers.pair, 2);
        rig.write_all(0..100);
        side.stop();
        let mut daemon = rig.start();
        let source = rig.source_reason(&mut daemon, reason);
        assert_eq!(source["status"], "Degraded");
        assert!(text(&source["detail"]).contains(&side.address().to_string()), "{source:#}");
        assert_eq!(daemon.get("/readyz").map(|(code, _)| code).ok(), Some(503));
        assert_eq!(daemon.get("/livez").map(|(code, _)| code).ok(), Some(200));
        side.start().expect("a free port");
        rig.copied(&mut daemon);
        ready(&mut daemon);
        daemon.stop();
        rig.assert_exact();
    }
}

#[test]
fn an_outage_of_either_side_heals_by_itself() {
    let test = "an_outage_of_either_side_heals_by_itself";
    let brokers = Switches::start();
    let outage = Duration::from_secs(if soak() { 90 } else { 3 });
    let rig = Rig::new(&brokers.pair, 2);
    let up = Arc::clone(&brokers.pair.up);
    let mut daemon = rig.start();
    let writer = Writer::start(up, &rig.topic, 2, 400, seed(test));
    let sides = [(&brokers.up, "upstream_unreachable"), (&brokers.down, "destination_unreachable")];
    for (side, reason) in sides {
        let before = rig.pair.down.total(&rig.topic, 2);
        eventually(limit(), "messages", || when(rig.pair.down.total(&rig.topic, 2) > before + 50));
        side.stop();
        let begun = Instant::now();
        rig.source_reason(&mut daemon, reason);
        std::thread::sleep(outage.saturating_sub(begun.elapsed()));
        assert_eq!(daemon.get("/readyz").map(|(code, _)| code).ok(), Some(503));
        let stood_at = rig.pair.down.total(&rig.topic, 2);
        side.start().expect("a free port");
        let begun = Instant::now();
        eventually(limit(), "messages", || when(rig.pair.down.total(&rig.topic, 2) > stood_at));
        let backoff_cap = Duration::from_secs(if soak() { 60 } else { 1 });
        let limit = backoff_cap + Duration::from_secs(5);
        assert!(begun.elapsed() < limit, "it took {:?}", begun.elapsed());
    }
    writer.stop();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_source_ends_its_backoff_when_another_one_reaches_the_cluster() {
    let brokers = Switches::start();
    for side in [&brokers.up, &brokers.down] {
        let patient = Rig::new(&brokers.pair, 1);
        let rig = Rig::new(&brokers.pair, 1).with(|config| {
            let config = config.source("retry_interval", "1h").source("max_retry_interval", "1h");
            let config = config.second_source("patient", &patient.topic);
            config.source("retry_interval", "50ms").source("max_retry_interval", "200ms")
        });
        let outage = |daemon: &mut Daemon, numbers: std::ops::Range<u64>| {
            eventually(limit(), "two sources in an outage", || {
                let is_cut_off = |key| Some(source(daemon, key)?["status"] == "Degraded");
                when(is_cut_off("mirror")? && is_cut_off("patient")?)
            });
            // The first source must fail a dial, because a mere reconnect is no news.
            std::thread::sleep(Duration::from_secs(1));
            side.start().expect("a free port");
            [&rig, &patient].iter().for_each(|it| it.write(0, numbers.clone()));
            [&rig, &patient].iter().for_each(|it| it.copied(daemon));
        };
        side.stop();
        let mut daemon = rig.start();
        outage(&mut daemon, 0..10);
        side.stop();
        outage(&mut daemon, 10..20);
        daemon.stop();
        patient.assert_exact();
    }
}

#[test]
fn half_open_connections_are_noticed_and_replaced() {
    let test = "half_open_connections_are_noticed_and_replaced";
    let pair = Pair::start();
    let (up, down) = (&pair.up, &pair.down);
    let up_way = Proxy::start(&up.address());
    let down_way = Proxy::start(&down.address());
    let rig = Rig::new(&pair, 2);
    let rig = rig.with(|_| Config::between(up_way.address(), down_way.address()));
    let topic = rig.topic.clone();
    let rig = rig.with(|config| {
        config.topic(&topic).up("connect_timeout", "1s").down("connect_timeout", "1s")
    });
    let mut daemon = rig.start();
    let writer = Writer::start(Arc::clone(up), &rig.topic, 2, 400, seed(test));
    for (way, reason) in [(&up_way, "upstream_unreachable"), (&down_way, "destination_unreachable")]
    {
        let before = down.total(&rig.topic, 2);
        eventually(limit(), "messages", || when(down.total(&rig.topic, 2) > before + 50));
        way.pause();
        rig.source_reason(&mut daemon, reason);
        // Drop the buffered bytes with the connection, as a network would. They must not arrive
        // late.
        way.cut();
        way.resume();
        let stood_at = down.total(&rig.topic, 2);
        eventually(limit(), "messages", || when(down.total(&rig.topic, 2) > stood_at));
    }
    writer.stop();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn connections_that_carry_one_direction_alone_are_replaced() {
    let cases =
        [true, false].map(|upstream| [Toward::Server, Toward::Client].map(|t| (upstream, t)));
    each(&cases.concat(), |(upstream, lost)| {
        let pair = Pair::start();
        let (up, down) = (&pair.up, &pair.down);
        let side = if *upstream { up } else { down };
        let way = Proxy::start(&side.address());
        let (from, to) = match upstream {
            true => (way.address().to_string(), down.address()),
            false => (up.address(), way.address().to_string()),
        };
        let rig = Rig::new(&pair, 2);
        let topic = rig.topic.clone();
        let rig = rig.with(|_| Config::between(from, to).topic(&topic));
        rig.write_all(0..100);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        way.pause_toward(*lost);
        rig.write_all(100..200);
        let reason = if *upstream { "upstream_unreachable" } else { "destination_unreachable" };
        rig.source_reason(&mut daemon, reason);
        // Drop the buffered bytes with the connection, as a network would. They must not arrive
        // late.
        way.cut();
        way.resume();
        rig.copied(&mut daemon);
        ready(&mut daemon);
        daemon.stop();
        rig.assert_exact();
    });
}

#[test]
fn an_idle_half_open_destination_is_noticed_too() {
    let pair = Pair::start();
    let way = Proxy::start(&pair.down.address());
    let rig = Rig::new(&pair, 1);
    rig.write_all(0..10);
    let topic = rig.topic.clone();
    let rig = rig.with(|_| {
        let config = Config::between(pair.up.address(), way.address()).topic(&topic);
        config.down("connect_timeout", "1s")
    });
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    way.pause();
    // No send is outstanding, so only a ping can detect the outage.
    rig.source_reason(&mut daemon, "destination_unreachable");
    way.cut();
    way.resume();
    ready(&mut daemon);
    rig.write_all(10..20);
    rig.copied(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn five_restarts_of_each_side_under_load_leave_no_hole() {
    let test = "five_restarts_of_each_side_under_load_leave_no_hole";
    let Some(brokers) = loopbacks(test) else { return };
    let rig = Rig::new(&brokers.pair, 3);
    rig.write_all(0..400);
    let mut daemon = rig.start();
    let up = Arc::clone(&brokers.pair.up);
    let writer = Writer::start(up, &rig.topic, 3, 400, seed(test));
    for _ in 0..5 {
        for side in [&brokers.up, &brokers.down] {
            // A server that starts answers as if its partitions were empty.
            let starting_for = Duration::from_millis(150);
            let downtime = Duration::from_millis(100);
            side.restart(Restart { lose_tail: 0, starting_for, downtime }).expect("the port");
            std::thread::sleep(Duration::from_millis(300));
        }
    }
    writer.stop();
    rig.copied(&mut daemon);
    ready(&mut daemon);
    for partition in 0..3 {
        let feed = rig.reason(&mut daemon, partition, "");
        assert_eq!((number(&feed["gaps"]), number(&feed["resets"])), (0, 0), "{feed:#}");
    }
    daemon.stop();
    rig.assert_exact();
}

#[test]
fn a_destination_that_lost_its_tail_gets_it_again() {
    let Some(brokers) = loopbacks("a_destination_that_lost_its_tail_gets_it_again") else {
        return;
    };
    for while_running in [true, false] {
        let rig = Rig::new(&brokers.pair, 2);
        rig.write(0, 0..300);
        rig.write(1, 0..40);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        eventually(limit(), "a save", || {
            when(daemon.feed(&rig.topic, 0).is_some_and(|f| f["durable_position"] == 300))
        });
        let mut running = Some(daemon);
        if !while_running {
            running.take().map(Daemon::stop);
        }
        brokers.down.restart(Restart { lose_tail: 70, ..Restart::default() }).expect("the port");
        let mut daemon = running.unwrap_or_else(|| rig.start());
        rig.copied(&mut daemon);
        // The second partition had less than was lost: all of it.
        for partition in 0..2 {
            let feed = eventually(limit(), "a reset", || {
                daemon.feed(&rig.topic, partition).filter(|feed| feed["resets"] == 1)
            });
            assert!(text(&feed["last_error"]).contains("lost its tail"), "{feed:#}");
        }
        rig.write_all(300..350);
        rig.ends_at(&mut daemon, 0, 350);
        rig.copied(&mut daemon);
        daemon.stop();
        rig.assert_exact();
    }
}

#[test]
fn an_upstream_that_lost_its_tail_is_another_history() {
    let Some(brokers) = loopbacks("an_upstream_that_lost_its_tail_is_another_history") else {
        return;
    };
    let rig = Rig::new(&brokers.pair, 2);
    rig.write(0, 0..300);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    brokers.up.restart(Restart { lose_tail: 70, ..Restart::default() }).expect("the port");
    // It may be a server that starts: waited for at first.
    rig.reason(&mut daemon, 0, "waiting_upstream");
    rig.reason(&mut daemon, 0, "history_changed");
    throughout(Duration::from_millis(300), "the destination is left alone", || {
        rig.down_end(0) == 300
    });
    rig.write(1, 0..10);
    rig.ends_at(&mut daemon, 1, 10);
    daemon.stop();
}

#[test]
fn an_outage_is_logged_once_at_its_start_and_once_at_its_end() {
    let brokers = Switches::start();
    for side in [&brokers.up, &brokers.down] {
        let rig = Rig::new(&brokers.pair, 4);
        rig.write_all(0..10);
        let mut daemon = rig.start();
        rig.copied(&mut daemon);
        let is_running = |line: &&String| line.contains("\"message\":\"running\"");
        eventually(limit(), "feeds", || {
            when(daemon.lines().iter().filter(is_running).count() >= 4)
        });
        let before = daemon.lines().len();
        side.stop();
        daemon.says("degraded");
        std::thread::sleep(Duration::from_secs(1));
        side.start().expect("a free port");
        let end = daemon.says("is reachable again");
        assert!(end.contains("\"feeds\":4") && end.contains("\"after\":"), "{end}");
        let lines = daemon.lines().split_off(before);
        let count = |words| lines.iter().filter(|line| line.contains(words)).count();
        assert_eq!((count("\"WARN\""), count("\"INFO\"")), (1, 1), "{lines:#?}");
    }
}

#[test]
fn sends_above_the_frame_limit_of_the_destination_are_halved() {
    let brokers = Switches::start();
    let rig = Rig::new(&brokers.pair, 1);
    rig.write_all(0..4000);
    // Above the largest message of the workload, which would be refused by itself.
    brokers.down.limit_frames(96 << 10);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    assert_eq!(rig.source_reason(&mut daemon, "send_limited")["status"], "Running");
    daemon.says("sends are limited to");
    daemon.stop();
    rig.assert_exact();
}
