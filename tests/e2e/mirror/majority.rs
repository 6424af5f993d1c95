//! An upstream of three nodes, of which some are cut off, lag or stop.

use std::time::Duration;

use serde_json::Value;
use tidegate::batch::TopicName;
use tidegate::loopback::Control;

use super::{Rig, each, limit, ready, source, write};
use crate::support::{Config, Daemon, Loopbacks, Pair, eventually, throughout, when};

#[derive(Clone, Copy, Debug)]
enum Engine {
    Plain,
    Routed,
}

const ENGINES: [Engine; 2] = [Engine::Plain, Engine::Routed];

/// A mirror that lists the first `listed` nodes of its upstream, which has 20 messages.
fn rig(engine: Engine, listed: usize) -> Option<(Rig, Vec<Control>)> {
    let Loopbacks { pair, nodes, .. } = Loopbacks::with_nodes("mirror::majority", 3)?;
    let mut rig = Rig::new(&Pair { up: pair.down, down: pair.up }, 1);
    let addresses: Vec<_> = nodes[..listed].iter().map(|node| node.address().to_string()).collect();
    let config = Config::between(addresses.join(","), rig.pair.down.address());
    rig.config = match engine {
        Engine::Plain => config.pattern(&rig.topic.stream, "*").source("idle_interval", "40ms"),
        Engine::Routed => config
            .topic(&rig.topic)
            .without_source_key("state_interval")
            .source("routing.default_stream", &*rig.topic.stream)
            .source("routing.default_topic", &*rig.topic.topic),
    };
    rig.write(0, 0..20);
    Some((rig, nodes))
}

fn total(daemon: &Daemon, field: &str) -> Value {
    source(daemon, "mirror").map_or(Value::Null, |source| source["totals"][field].clone())
}

/// Starts the daemon, and waits until a majority has confirmed that it has caught up.
fn start_and_catch_up(rig: &Rig) -> Daemon {
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    let config = rig.home.config_file().display().to_string();
    let wait = ["status", "--config", &config, "--wait-caught-up", "--timeout", "60s"];
    let (code, out, err) = rig.home.run(&wait);
    assert_eq!(code, 0, "{out}{err}");
    daemon
}

#[test]
fn a_mirror_leaves_a_leader_that_is_cut_off() {
    each(&ENGINES, |engine| {
        let Some((rig, nodes)) = rig(*engine, 3) else { return };
        let mut daemon = start_and_catch_up(&rig);
        nodes[0].cut_off(0);
        rig.write(0, 20..50);
        rig.ends_at(&mut daemon, 0, 50);
        ready(&mut daemon);
    });
}

#[test]
fn a_start_at_a_node_that_is_cut_off_finds_the_topics_of_the_majority() {
    let Some((rig, nodes)) = rig(Engine::Plain, 1) else { return };
    nodes[0].cut_off(0);
    let new = TopicName::new(&rig.topic.stream, "new");
    rig.pair.up.create_topic(&new, 1);
    write(&*rig.pair.up, &new, &rig.workload, 0, 0..10);
    start_and_catch_up(&rig).stop();
    assert_eq!(rig.pair.down.end(&new, 0), 10);
    rig.assert_exact();
}

#[test]
fn a_mirror_outlives_the_only_node_that_it_lists() {
    each(&ENGINES, |engine| {
        let Some((rig, nodes)) = rig(*engine, 1) else { return };
        let mut daemon = start_and_catch_up(&rig);
        nodes[1].nodes(|nodes| {
            nodes.set_leader(1);
            nodes.set_primary(Some(1));
        });
        nodes[0].stop();
        rig.write(0, 20..50);
        rig.ends_at(&mut daemon, 0, 50);
        ready(&mut daemon);
    });
}

#[test]
fn the_bound_grows_while_only_a_minority_answers() {
    let Some((rig, nodes)) = rig(Engine::Plain, 3) else { return };
    let mut daemon = start_and_catch_up(&rig);
    let bound = |daemon: &Daemon| total(daemon, "failover_loss_seconds").as_f64();
    eventually(limit(), "a bound", || bound(&daemon));
    nodes[0].cut_off(0);
    nodes[1..].iter().for_each(Control::stop);
    rig.write(0, 20..50);
    let written_at = std::time::Instant::now();
    throughout(Duration::from_secs(4), "a bound that covers the unseen messages", || {
        let age = written_at.elapsed().as_secs_f64();
        bound(&daemon).is_none_or(|seconds| seconds >= age)
    });
    nodes[1..].iter().for_each(|node| node.start().expect("the node's port"));
    rig.ends_at(&mut daemon, 0, 50);
    eventually(limit(), "a lag of 0", || when(total(&daemon, "lag_messages") == 0));
    rig.assert_exact();
}

#[test]
fn a_purge_that_a_majority_shows_is_a_changed_history() {
    each(&ENGINES, |engine| {
        let Some((rig, nodes)) = rig(*engine, 3) else { return };
        let mut daemon = start_and_catch_up(&rig);
        nodes[0].purge(&rig.topic.stream, &rig.topic.topic).expect("the topic");
        rig.source_reason(&mut daemon, "history_changed");
        assert_eq!(rig.down_end(0), 20);
    });
}

#[test]
fn a_purge_that_only_a_minority_shows_starts_no_second_copy() {
    each(&ENGINES, |engine| {
        let Some((rig, nodes)) = rig(*engine, 3) else { return };
        let rig = rig.with(|config| config.source("on_history_changed", "restart"));
        let mut daemon = start_and_catch_up(&rig);
        nodes[1..].iter().for_each(Control::stop);
        nodes[0].nodes(|nodes| {
            nodes.set_primary(Some(1));
            nodes.set_lag(0, 15);
        });
        // This is longer than reset_grace and one comparison of the nodes.
        throughout(Duration::from_secs(7), "one copy", || rig.down_end(0) == 20);
        nodes[1..].iter().for_each(|node| node.start().expect("the node's port"));
        nodes[0].nodes(|nodes| nodes.set_leader(1));
        rig.write(0, 20..30);
        rig.ends_at(&mut daemon, 0, 30);
    });
}

#[test]
fn copies_that_only_one_node_of_the_destination_shows_do_not_count() {
    let Some(brokers) = Loopbacks::with_nodes("mirror::majority", 3) else { return };
    let rig = Rig::new(&brokers.pair, 1).with(|config| config.source("idle_interval", "20ms"));
    rig.write(0, 0..20);
    let daemon = start_and_catch_up(&rig);
    let set_lag = |lag| brokers.down.nodes(|nodes| (1..3).for_each(|it| nodes.set_lag(it, lag)));
    brokers.down.nodes(|nodes| nodes.set_leader(1));
    set_lag(5);
    let is_unknown = |field| total(&daemon, field).is_null();
    eventually(limit(), "unknown figures", || {
        when(is_unknown("lag_messages") && is_unknown("failover_loss_seconds"))
    });
    set_lag(0);
    eventually(limit(), "a lag of 0", || when(total(&daemon, "lag_messages") == 0));
    rig.assert_exact();
}
