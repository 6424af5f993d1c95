//! A destination of several nodes: the capture leaves a node that refuses sends for the leader.

use std::time::Duration;

use super::switches::row_ids;
use crate::support::stage::{Stage, limit};
use crate::support::{Loopbacks, Postgres, eventually, when};

const EVENTS: &str = "create table events (id bigint primary key, kind text)";
const BY_KIND: &str = r#"
tables = ["public.events"]
accept_risks = ['routing_identity']
[sources.shop.routing]
topic_column = "kind"
on_row_moved = "update_only"
default_topic = "unknown"
default_stream = "$stream"
partition_by = "identity"
[sources.shop.routing.topic_defaults]
partitions_count = 3
"#;

#[test]
fn a_capture_finds_the_primary_and_the_leader_and_follows_them() {
    for configured in [1, 3] {
        let test = "a_capture_finds_the_primary_and_the_leader_and_follows_them";
        let Some(brokers) = Loopbacks::with_nodes(test, 3) else { return };
        let mut stage = Stage::with_pair(Postgres::start(), EVENTS, BY_KIND, brokers.pair.clone());
        let addresses: Vec<String> =
            brokers.nodes.iter().map(|node| node.address().to_string()).collect();
        if configured > 1 {
            stage.address = addresses.join(",");
        }
        // Three different ones: where the daemon comes first, the leader of the metadata, and
        // the primary of the partitions.
        brokers.down.nodes(|nodes| {
            nodes.set_leader(2);
            nodes.set_primary(Some(1));
        });
        let mut daemon = stage.streaming();
        let write = |ids: std::ops::Range<i64>| {
            let rows = ids.map(|id| format!("insert into events values ({id}, 'k{}');", id % 4));
            stage.pg.sql(&rows.collect::<String>());
        };
        let mut arrived = |ids: std::ops::Range<i64>| {
            let all: Vec<i64> = ids.collect();
            eventually(limit(), &format!("{} rows", all.len()), || {
                daemon.assert_running();
                let topics = ["k0", "k1", "k2", "k3"].map(|topic| row_ids(&stage.got(topic)));
                let mut got = topics.concat();
                got.sort_unstable();
                when(got == all)
            });
        };
        write(0..40);
        arrived(0..40);
        brokers.down.nodes(|nodes| nodes.set_primary(Some(2)));
        write(40..80);
        arrived(0..80);
        // Nobody leads for a while, and then where it began.
        brokers.down.nodes(|nodes| nodes.set_primary(None));
        write(80..90);
        std::thread::sleep(Duration::from_millis(500));
        brokers.down.nodes(|nodes| nodes.set_primary(Some(0)));
        arrived(0..90);
        brokers.down.nodes(|nodes| nodes.set_primary(Some(1)));
        brokers.nodes[2].stop();
        brokers.down.nodes(|nodes| nodes.set_leader(0));
        write(90..120);
        arrived(0..120);
        stage.wait_confirmed(&mut daemon);
        daemon.stop();
    }
}

/// A capture with these further settings, which lists `configured` nodes from the last one
/// backwards. The test itself reads at node 0.
fn stage_on(brokers: &Loopbacks, configured: usize, settings: &str) -> Stage {
    let source = format!("{settings}{BY_KIND}");
    let mut stage = Stage::with_pair(Postgres::start(), EVENTS, &source, brokers.pair.clone());
    let listed = brokers.nodes.iter().rev().take(configured).map(|node| node.address().to_string());
    stage.address = listed.collect::<Vec<_>>().join(",");
    stage.cluster = "request_timeout = '2s'\nsettle = '400ms'".into();
    stage
}

#[test]
fn a_new_topic_is_used_although_the_first_node_does_not_show_it() {
    for configured in [1, 3] {
        let Some(brokers) = Loopbacks::with_nodes("a follower first", 3) else { return };
        let stage = stage_on(&brokers, configured, "");
        brokers.down.nodes(|nodes| {
            nodes.set_primary(Some(1));
            nodes.set_unaware(2, true);
        });
        let mut daemon = stage.streaming();
        for (id, kind) in ["a", "b"].into_iter().enumerate() {
            stage.pg.sql(&format!("insert into events values ({id}, '{kind}')"));
            stage.wait_for(&mut daemon, kind, 1);
        }
        daemon.stop();
    }
}

#[test]
fn a_capture_leaves_its_only_listed_node_when_that_stops_or_loses_its_peers() {
    for (stops, exactly_once) in [(true, true), (false, true), (false, false)] {
        let Some(brokers) = Loopbacks::with_nodes("a lost seed", 3) else { return };
        let stage = stage_on(&brokers, 1, &format!("exactly_once = {exactly_once}"));
        brokers.down.nodes(|nodes| {
            nodes.set_leader(2);
            nodes.set_primary(Some(2));
        });
        let mut daemon = stage.streaming();
        stage.pg.sql("insert into events select generate_series(0, 19), 'old'");
        stage.wait_for(&mut daemon, "old", 20);
        daemon.says("is used from now on");
        brokers.down.cut_off(2);
        if stops {
            brokers.nodes[2].stop();
        }
        stage.pg.sql("insert into events select generate_series(20, 39), 'old'");
        stage.pg.sql("insert into events values (40, 'new')");
        stage.wait_for(&mut daemon, "new", 1);
        stage.wait_confirmed(&mut daemon);
        daemon.stop();
        let mut ids = row_ids(&stage.got("old"));
        ids.sort_unstable();
        if !exactly_once {
            ids.dedup();
        }
        assert_eq!(ids, (0..40).collect::<Vec<_>>());
    }
}

#[test]
fn a_capture_does_not_claim_to_run_while_no_node_accepts_its_rows() {
    let Some(brokers) = Loopbacks::with_nodes("no primary", 3) else { return };
    let stage = stage_on(&brokers, 3, "");
    let mut daemon = stage.streaming();
    brokers.down.nodes(|nodes| nodes.set_primary(None));
    stage.pg.sql("insert into events values (1, 'a')");
    stage.reason(&mut daemon, "not_accepted");
    brokers.down.nodes(|nodes| nodes.set_primary(Some(2)));
    stage.wait_for(&mut daemon, "a", 1);
    stage.reason(&mut daemon, "");
    daemon.stop();
}

/// An advertised address leads to another cluster that has topics of the same names.
#[test]
fn nothing_is_sent_to_a_node_of_another_cluster() {
    let test = "nothing_is_sent_to_a_node_of_another_cluster";
    let Some(brokers) = Loopbacks::with_nodes(test, 3) else { return };
    let stage = Stage::with_pair(Postgres::start(), EVENTS, BY_KIND, brokers.pair.clone());
    let stranger = brokers.up.address();
    brokers.down.nodes(|nodes| {
        nodes.advertise(1, &stranger.ip().to_string(), stranger.port());
        nodes.set_primary(Some(0));
        nodes.set_leader(0);
    });
    let kinds = ["k0", "k1", "k2", "k3"];
    for kind in kinds {
        assert!(brokers.up.create_topic(&stage.stream, kind, 3));
    }
    let mut daemon = stage.streaming();
    let write = |ids: std::ops::Range<i64>| {
        let rows = ids.map(|id| format!("insert into events values ({id}, 'k{}');", id % 4));
        stage.pg.sql(&rows.collect::<String>());
    };
    let mut arrived = |ids: std::ops::Range<i64>| {
        let all: Vec<i64> = ids.collect();
        eventually(limit(), &format!("{} rows", all.len()), || {
            daemon.assert_running();
            let mut got = kinds.map(|topic| row_ids(&stage.got(topic))).concat();
            got.sort_unstable();
            when(got == all)
        });
    };
    write(0..40);
    arrived(0..40);
    // The way from one to the other leads past the stranger.
    brokers.down.nodes(|nodes| nodes.set_primary(Some(2)));
    write(40..80);
    arrived(0..80);
    for kind in kinds {
        let topic = stage.topic(kind);
        let strange: u64 =
            (0..3).map(|partition| brokers.pair.up.dump(&topic, partition, 0).len() as u64).sum();
        assert_eq!(strange, 0, "{kind}");
    }
    let lines = daemon.lines();
    // The comparison of the nodes' lists can find the stranger before a send meets it.
    let told = |line: &String| {
        line.contains("is left alone") && line.contains("as created at")
            || line.contains("belongs to another cluster")
    };
    // On 0.10 the route leads to the primary at once, and not past the stranger.
    let searches = brokers.down.server_version() == tidegate::loopback::ServerVersion::V0_9;
    assert!(!searches || lines.iter().any(told), "{}", lines.join("\n"));
    stage.wait_confirmed(&mut daemon);
    daemon.stop();
}
