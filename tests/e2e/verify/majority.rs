//! The commands on an upstream of three nodes, some of which are cut off, empty or silent.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tidegate::batch::TopicName;
use tidegate::loopback::{Control, ServerVersion};

use super::rig::{LIMIT, Rig};
use crate::support::{Config, Groups, Loopbacks, Pair, Versions, eventually, when};

const CUTOVER: [&str; 5] = ["cutover", "--source", "mirror", "--quiet-period", "1ms"];
const TOO_FEW: &str = "a majority needs 2 of 3";

/// A mirror of one stream, whose only topic has 20 messages.
struct ThreeNodes {
    rig: Rig,
    brokers: Loopbacks,
}

impl ThreeNodes {
    /// The configuration has the addresses of the first `listed` nodes.
    fn start(listed: usize, version: ServerVersion) -> Option<ThreeNodes> {
        let versions = Versions { up: version, down: version };
        let brokers = Loopbacks::of("commands on three nodes", versions, 3)?;
        let pair = Pair { up: brokers.pair.down.clone(), down: brokers.pair.up.clone() };
        let mut rig = Rig::new(&pair, 1, 20);
        let addresses = brokers.nodes[..listed].iter().map(|node| node.address().to_string());
        let config = Config::between(Vec::from_iter(addresses).join(","), pair.down.address());
        rig.config = config.pattern(&rig.topic.stream, "*").daemon("shards", 1);
        Some(ThreeNodes { rig, brokers })
    }

    /// All nodes are listed, and a daemon has copied the messages and stopped.
    fn copied(version: ServerVersion) -> Option<ThreeNodes> {
        let up = ThreeNodes::start(3, version)?;
        up.rig.mirror().stop();
        Some(up)
    }

    fn node(&self, node: usize) -> &Control {
        &self.brokers.nodes[node]
    }

    fn address(&self, node: usize) -> String {
        self.node(node).address().to_string()
    }

    fn elect(&self, node: usize) {
        self.node(node).nodes(|nodes| {
            nodes.set_leader(node);
            nodes.set_primary(Some(node));
        });
    }

    fn write(&self, numbers: std::ops::Range<u64>) {
        self.rig.write(&*self.rig.pair.up, 0, numbers);
    }

    #[track_caller]
    fn cut_over(&self, flags: &[&str], code: i32) -> Value {
        self.rig.json(&[&CUTOVER, flags].concat(), code)
    }
}

#[test]
fn the_commands_see_what_the_first_node_lacks() {
    let cut_off: fn(&ThreeNodes) = |up| up.node(0).cut_off(0);
    let wipe: fn(&ThreeNodes) = |up| up.node(0).nodes(|nodes| nodes.set_unaware(0, true));
    let cases = [
        (cut_off, ServerVersion::V0_9),
        (cut_off, ServerVersion::V0_10),
        (wipe, ServerVersion::V0_9),
    ];
    for (harm, version) in cases {
        let Some(up) = ThreeNodes::copied(version) else { return };
        let rig = &up.rig;
        harm(&up);
        up.elect(1);
        up.write(20..27);
        let late = TopicName::new(&rig.topic.stream, "late");
        rig.pair.up.create_topic(&late, 1);
        rig.pair.up.append(&late, 0, &[Rig::message(0, 0)]);
        let late = late.to_string();

        rig.says(&["verify"], 0, &["20 messages compared", "8 not yet copied"]);
        rig.says(&["plan"], 0, &["8 messages to copy"]);
        rig.says(&["topics", "up"], 0, &["late"]);
        rig.says(&["tail", "up", &late], 0, &["offset 0"]);
        rig.says(&["check"], 0, &[&format!("warning: clusters.up: {}", up.address(0))]);
        rig.says(&CUTOVER, 1, &["offsets 20 to 26 on up", &late]);
    }
}

#[test]
fn a_frozen_first_node_is_passed_over() {
    let Some(up) = ThreeNodes::copied(ServerVersion::V0_9) else { return };
    up.node(0).pause();
    up.elect(1);
    assert_eq!(up.cut_over(&[], 0)["result"], "cut_over");
}

#[test]
fn a_cutover_copies_a_group_that_the_first_node_lacks() {
    let Some(up) = ThreeNodes::copied(ServerVersion::V0_9) else { return };
    let Rig { topic, pair, .. } = &up.rig;
    up.node(0).cut_off(0);
    Groups::at(&up.address(1)).commit(topic, "billing", 0, 11);
    assert_eq!(up.cut_over(&[], 0)["sole_nodes"], json!([]));
    assert_eq!(Groups::at(&pair.down.address()).offset(topic, "billing", 0), Some(11));

    up.write(20..25);
    let failback = ["failback", "--source", "mirror", "--quiet-period", "1ms", "--dry-run"];
    up.rig.says(&failback, 0, &["--from-offset 20 --to-offset 24"]);
}

#[test]
fn a_node_that_has_missed_a_purge_is_not_read() {
    let Some(up) = ThreeNodes::start(3, ServerVersion::V0_9) else { return };
    up.node(0).nodes(|nodes| nodes.set_routes(false));
    up.elect(1);
    up.node(0).cut_off(0);
    up.rig.pair.up.purge(&up.rig.topic);
    up.write(0..3);
    assert_eq!(up.rig.json(&["tail", "up", &up.rig.topic.to_string(), "-n", "1"], 0)["offset"], 2);
}

#[test]
fn without_a_majority_nothing_is_complete_and_a_forced_cutover_gives_a_lower_bound() {
    let Some(up) = ThreeNodes::copied(ServerVersion::V0_9) else { return };
    let rig = &up.rig;
    let topic = rig.topic.to_string();
    up.node(1).stop();
    up.node(2).stop();
    let commands: [&[&str]; 8] = [
        &["verify"],
        &["check"],
        &["plan"],
        &["topics", "up"],
        &["tail", "up", &topic],
        &["tail", "up", "no/such"],
        &["state", "rebuild", "--source", "mirror", "--yes"],
        &CUTOVER,
    ];
    for words in commands {
        rig.says(words, 4, &[TOO_FEW, &up.address(1), &up.address(2)]);
    }
    up.write(20..27);
    rig.says(&["tail", "up", &topic, "--partition", "0", "--to-offset", "26"], 0, &["offset 26"]);
    let forced = [&CUTOVER[..], &["--force"]].concat();
    rig.says(&forced, 0, &["at least 7 messages exist only on up", "lower bound", TOO_FEW]);
    let daemon = rig.start();
    eventually(LIMIT, "the loss", || when(daemon.status()?.to_string().contains("stranded")));
}

#[test]
fn a_cutover_during_an_election_is_refused_and_can_be_repeated() {
    let Some(up) = ThreeNodes::copied(ServerVersion::V0_9) else { return };
    up.node(0).stop();
    up.rig.says(&CUTOVER, 4, &["after the election", &up.address(0), "not cut over"]);
    up.elect(2);
    assert_eq!(up.cut_over(&[], 0)["result"], "cut_over");
}

#[test]
fn the_commands_say_that_their_figures_rest_on_the_only_node_in_reach() {
    let Some(up) = ThreeNodes::start(1, ServerVersion::V0_9) else { return };
    up.node(1).stop();
    up.node(2).stop();
    let _daemon = up.rig.mirror();
    let caveat = format!("the figures for up rest on the node at {}", up.address(0));
    let text = up.rig.says(&["check"], 0, &[&caveat]);
    assert!(!text.contains("addresses = "), "unreachable addresses are advised: {text}");
    up.rig.says(&["verify"], 0, &[&caveat, "equal: 20 messages"]);
    up.rig.says(&[&CUTOVER[..], &["--dry-run"]].concat(), 0, &[&caveat]);
    let sole = json!([{"cluster": "up", "node": up.address(0)}]);
    assert_eq!(up.rig.json(&["verify"], 0)["sources"][0]["sole_nodes"], sole);
    assert_eq!(up.cut_over(&[], 0)["sole_nodes"], sole);
}

#[test]
fn the_daemon_tells_a_command_that_the_peers_of_its_seed_are_down() {
    let Some(up) = ThreeNodes::start(1, ServerVersion::V0_9) else { return };
    let daemon = up.rig.mirror();
    let advice = format!("addresses = {:?}", [0, 1, 2].map(|node| up.address(node)));
    up.rig.says(&["check"], 0, &["lists 1 of the cluster's 3 nodes", &advice]);
    up.rig.says(&["status", "mirror", "--wait-caught-up"], 0, &[]);
    up.node(1).stop();
    up.node(2).stop();
    eventually(LIMIT, "the lost majority", || {
        when(daemon.status()?["sources"][0]["reason"] == "upstream_no_majority")
    });
    up.rig.says(&["verify"], 4, &[TOO_FEW]);
    up.rig.says(&["pause", "mirror"], 0, &[]);
    assert_eq!(up.cut_over(&[], 4)["obstacles"][0]["kind"], "upstream_unreachable");
    assert_eq!(up.cut_over(&["--force"], 0)["consumer_restart"]["reason"], "messages_missing");
}

#[test]
fn following_leaves_a_node_that_is_cut_off_or_stopped_and_reports_a_lost_majority() {
    let Some(up) = ThreeNodes::start(1, ServerVersion::V0_9) else { return };
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.args(["tail", "up", &up.rig.topic.to_string(), "--json", "--follow", "-n", "1"]);
    command.args(["--config", &up.rig.config_file()]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut offsets = lines.map(|line| line.parse::<Value>().unwrap()["offset"].clone());
    let mut warnings = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(offsets.next().unwrap(), 19);

    up.node(0).cut_off(0);
    up.write(20..21);
    assert_eq!(offsets.next().unwrap(), 20);
    up.node(0).rejoin(0);
    up.node(1).stop();
    up.elect(2);
    up.write(21..22);
    assert_eq!(offsets.next().unwrap(), 21);
    up.node(0).stop();
    assert!(warnings.any(|line| line.contains(TOO_FEW) && line.contains(&up.address(0))));
    up.write(22..23);
    assert_eq!(offsets.next().unwrap(), 22);
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn no_copy_is_pruned_on_the_word_of_a_minority() {
    let Some(mut up) = ThreeNodes::start(3, ServerVersion::V0_9) else { return };
    up.rig.config = up.rig.config.clone().source("reset_grace", "1s");
    let (_daemon, [deleted]) = super::deleted::retire(&up.rig, ["deleted"]);
    up.node(1).stop();
    up.node(2).stop();
    up.rig.says(&["prune", "mirror", "--yes"], 4, &[TOO_FEW, "nothing was removed"]);
    assert!(up.rig.pair.down.topic(&deleted).is_some());
}
