//! What the operator sees of a cluster of three nodes while some of them are silent.

use serde_json::Value;

use super::{Rig, each, limit, ready, source, text};
use crate::support::{Config, Daemon, Loopbacks, Port, eventually, when};

fn addresses(brokers: &Loopbacks) -> Vec<String> {
    brokers.nodes.iter().map(|node| node.address().to_string()).collect()
}

/// A mirror that reads from the three nodes, and lists the first `count` of them.
fn reading_rig(brokers: &mut Loopbacks, count: usize) -> Rig {
    std::mem::swap(&mut brokers.pair.up, &mut brokers.pair.down);
    let mut rig = Rig::new(&brokers.pair, 1);
    list_nodes(&mut rig, &addresses(brokers)[..count]);
    rig.write(0, 0..10);
    rig
}

fn list_nodes(rig: &mut Rig, nodes: &[String]) {
    rig.config = Config::between(nodes.join(","), rig.pair.down.address()).topic(&rig.topic);
}

/// Runs a command beside the daemon, requires its exit code, and returns what it has printed.
#[track_caller]
fn run(rig: &Rig, line: &str, expected: i32) -> String {
    let config = rig.home.config_file().display().to_string();
    let arguments = Vec::from_iter(line.split(' ').chain(["--config", config.as_str()]));
    let (code, out, err) = rig.home.run(&arguments);
    assert_eq!(code, expected, "{out}{err}");
    out + &err
}

/// Waits until the only cluster of several nodes has these states.
#[track_caller]
fn await_nodes(daemon: &Daemon, majority: &str, states: [&str; 3]) {
    eventually(limit(), &format!("{majority} with {states:?}"), || {
        let (_, body) = daemon.get("/status?max_lag_age=1s").ok()?;
        let status: Value = serde_json::from_str(&body).ok()?;
        let cluster =
            status["clusters"].as_array()?.iter().find(|it| it["majority"] == majority)?;
        when(cluster["nodes"].as_array()?.iter().map(|node| text(&node["state"])).eq(states))
    });
}

#[track_caller]
fn await_finding(daemon: &Daemon, reason: &str) -> Value {
    eventually(limit(), reason, || {
        let source = source(daemon, "mirror")?;
        source["findings"].as_array()?.iter().find(|it| it["reason"] == reason).cloned()
    })
}

/// Carries out the first remedy of UPSTREAM_NO_MAJORITY.
#[test]
fn a_mirror_claims_to_have_caught_up_only_while_a_majority_answers() {
    each(&[false, true], |&is_routed| {
        let Some(mut brokers) = Loopbacks::with_nodes("a silent majority", 3) else { return };
        let mut rig = reading_rig(&mut brokers, 3);
        if is_routed {
            rig.set(Config::routed);
        }
        let mut daemon = rig.start();
        await_nodes(&daemon, "answers", ["current"; 3]);

        brokers.nodes[2].stop();
        await_nodes(&daemon, "answers", ["current", "current", "silent"]);
        let shown = run(&rig, "status --wait-caught-up --timeout 60s", 0);
        assert!(shown.contains("up: a majority of its 3 nodes answers"), "{shown}");
        assert!(shown.contains("leader, used") && !shown.contains("cutover"), "{shown}");

        brokers.nodes[1].stop();
        let degraded = rig.source_reason(&mut daemon, "upstream_no_majority");
        for node in &addresses(&brokers)[1..] {
            assert!(text(&degraded["detail"]).contains(&format!("{node} is silent")), "{degraded}");
        }
        assert!(degraded["totals"]["lag_messages"].is_null(), "{degraded:#}");
        assert!(degraded["feeds"][0]["lag_messages"].is_null(), "{degraded:#}");
        assert_eq!(daemon.get("/readyz").expect("a reply").0, 503);
        run(&rig, "status --wait-caught-up --timeout 4s", 1);
        let totals = &source(&daemon, "mirror").expect("a source")["totals"];
        assert!(is_routed || totals["failover_loss_seconds"].as_f64() >= Some(4.0), "{totals}");

        run(&rig, "pause mirror", 0);
        rig.source_reason(&mut daemon, "paused");
        run(&rig, "resume mirror", 0);
        brokers.nodes[0].stop();
        rig.source_reason(&mut daemon, "upstream_unreachable");

        for node in &brokers.nodes {
            node.start().expect("the node's port");
        }
        run(&rig, "status --wait-caught-up --timeout 60s", 0);
        daemon.stop();
    });
}

/// Carries out the first remedy of UPSTREAM_ONE_NODE.
#[test]
fn figures_that_rest_on_one_node_say_so_until_all_nodes_are_listed() {
    let Some(mut brokers) = Loopbacks::with_nodes("one node in reach", 3) else { return };
    let closed = [Port::hold(), Port::hold(), Port::hold()];
    for (node, port) in closed.iter().enumerate() {
        brokers.down.nodes(|nodes| nodes.advertise(node, "127.0.0.1", port.number()));
    }
    let mut rig = reading_rig(&mut brokers, 1);
    let mut daemon = rig.start();
    rig.source_reason(&mut daemon, "upstream_one_node");
    let shown = run(&rig, "status --wait-caught-up --timeout 60s", 0);
    assert!(shown.contains("; this rests on one node of up"), "{shown}");

    list_nodes(&mut rig, &addresses(&brokers));
    std::fs::write(rig.home.config_file(), rig.config.text(&rig.home)).expect("the configuration");
    run(&rig, "reload", 0);
    await_nodes(&daemon, "answers", ["current"; 3]);
    rig.source_reason(&mut daemon, "");
    daemon.stop();
}

/// Carries out the first remedy of DESTINATION_NO_MAJORITY.
#[test]
fn the_silent_nodes_of_a_destination_are_named() {
    let Some(brokers) = Loopbacks::with_nodes("a silent destination", 3) else { return };
    let nodes = addresses(&brokers);
    let rig = Rig::new(&brokers.pair, 1).with(|config| config.down_addresses(&nodes));
    rig.write(0, 0..10);
    let mut daemon = rig.start();
    rig.copied(&mut daemon);
    await_nodes(&daemon, "answers", ["current"; 3]);

    brokers.nodes[1..].iter().for_each(|node| node.stop());
    await_nodes(&daemon, "lost", ["unconfirmed", "silent", "silent"]);
    let finding = await_finding(&daemon, "destination_no_majority");
    assert!(nodes[1..].iter().all(|node| text(&finding["detail"]).contains(node)), "{finding}");
    assert!(run(&rig, "status", 1).contains("down: no majority of its 3 nodes answers"));

    brokers.nodes[1].start().expect("the node's port");
    rig.write(0, 10..20);
    rig.copied(&mut daemon);
    ready(&mut daemon);
    daemon.stop();
    rig.assert_exact();
}
