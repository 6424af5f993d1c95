//! Runs a mirror between clusters in which nothing fails but single nodes, the daemon, and the way
//! to upstream's majority. The checks can therefore be stricter than those of other seeds:
//!
//! * The mirror follows a healthy majority within [`FOLLOWING`], and its bound says so.
//! * It reports a loss or a deletion only if the majority has lost something.
//!
//! `claims` and `oracle` apply as well.

use crate::sabotage::{Sabotage, choose};
use crate::status::losses::LossKind;
use crate::status::reason;

use crate::sim::faults::{self, Fault, GRACE};
use crate::sim::nodes::NodeFault;
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, Policy, STREAM, Scenario, WEST};
use crate::sim::shadow::Line;
use crate::sim::{oracle, seeds};

/// The time in which the mirror must have caught up, in milliseconds. An idle feed may poll only
/// after half of it.
const FOLLOWING: u64 = 60_000;
/// The further time for a failed node of the destination, whose idle nodes are compared only once
/// a minute. The daemon compares them at once when a source becomes `Degraded`, but that rule is
/// part of its status, which is not simulated.
const DESTINATION_PAUSE: u64 = 60_000;
const ACTS: usize = 16;

fn run(seed: u64) {
    let mut scenario = Scenario::plain(Policy::GoOn, false, String::new());
    scenario.has_patterns = seed.is_multiple_of(3);
    scenario.draw_nodes(seed);
    let mut sim = Sim::with_scenario(seed, scenario);
    sim.start();
    sim.run_for(GRACE / 2);
    if sim.world.clusters[EAST].nodes.len() > 1 {
        play_opening(&mut sim, seed);
    }
    for _ in 0..ACTS {
        act(&mut sim);
        let longest = [5, 300, 300, 3000][sim.rng.usize(0..4)];
        let pause = sim.rng.u64(0..longest);
        sim.run_for(pause);
        assert_no_false_loss(&sim);
    }
    await_copy(&mut sim);
    assert_no_false_loss(&sim);
    let feeds = sim.feeds();
    sim.lines.iter().for_each(|line| oracle::judge(&mut sim.world, &sim.topics, line, &feeds));
}

/// Begins with a sequence of faults that chance would rarely bring together.
fn play_opening(sim: &mut Sim, seed: u64) {
    sim.write(0, 20);
    await_copy(sim);
    match seed % 5 {
        0 => {
            sim.strike_node(EAST, 0, NodeFault::ReturnsEmpty);
            hide_majority(sim);
        }
        1 => {
            // The mirror reads from the leader, which now learns of each message late.
            sim.strike_node(EAST, 1, NodeFault::TakesPartitions);
            sim.strike_node(EAST, 0, NodeFault::LearnsLate);
            for _ in 0..40 {
                sim.write(0, 1);
                sim.run_for(130);
            }
        }
        2 if !sim.is_newer(EAST) => purge_behind_a_node(sim),
        3 => {
            sim.strike_node(EAST, 0, NodeFault::LearnsLate);
            sim.write(0, 1);
            sim.strike_node(EAST, 0, NodeFault::Stops);
        }
        _ => {
            sim.strike_node(EAST, 0, NodeFault::IsCutOff);
            sim.strike(Fault::PartitionsAdded);
            (0..sim.lines.len()).for_each(|line| sim.write(line, 1));
            await_copy(sim);
        }
    }
}

/// A node misses a purge, and is later the only one that answers.
fn purge_behind_a_node(sim: &mut Sim) {
    let topic = (STREAM, "t0");
    sim.strike_node(EAST, 0, NodeFault::IsCutOff);
    sim.world.clusters[EAST].log(topic, 0).expect("a log").clear();
    sim.lines[0].upstream_changed();
    sim.write(0, 5);
    await_copy(sim);
    hide_majority(sim);
    assert_eq!(sim.world.clusters[WEST].read(topic, 0).len(), 25, "the old log is copied again");
}

fn act(sim: &mut Sim) {
    let (line, _) = sim.any_line();
    let count = sim.rng.u64(1..8);
    sim.write(line, count);
    match sim.rng.u8(0..40) {
        0..=11 => sim.strike_any_node(),
        12..=14 => {
            // A start needs a configured node.
            faults::mend(&mut sim.world);
            sim.kill();
            sim.start();
            sim.run_for(GRACE / 5);
        }
        15 | 16 => hide_majority(sim),
        17 => sim.strike(Fault::PartitionsAdded),
        18 => await_copy(sim),
        19 if sim.rng.bool() => sim.strike(Fault::UpstreamAnew),
        _ => {}
    }
}

/// For longer than `reset_grace`, the daemon reaches only upstream's failed nodes.
fn hide_majority(sim: &mut Sim) {
    sim.world.story.tell(|| "upstream's majority is out of reach".into());
    let healthy = sim.world.clusters[EAST].core.healthy_nodes();
    healthy.iter().for_each(|node| sim.hide_node(EAST, *node));
    sim.write(0, 3);
    for _ in 0..3 {
        sim.run_for(GRACE);
        let reasons = Vec::from_iter(sim.feeds().iter().map(|feed| feed.condition.reason));
        assert!(!reasons.contains(&reason::UPSTREAM_DELETED.code), "a minority deletes a topic");
    }
    assert_no_false_loss(sim);
    sim.world.story.tell(|| "upstream's majority is back".into());
    healthy.iter().for_each(|node| sim.world.clusters[EAST].nodes[*node].up = true);
}

fn await_copy(sim: &mut Sim) {
    let began_at = sim.world.agenda.wall();
    let is_destination_healthy = sim.world.clusters[WEST].failed_nodes().is_empty();
    let patience = if is_destination_healthy { FOLLOWING } else { FOLLOWING + DESTINATION_PAUSE };
    let deadline = sim.world.agenda.now() + patience;
    loop {
        [EAST, WEST].into_iter().for_each(|side| restart_only_known_node(sim, side));
        sim.run_for(500);
        let feeds = sim.feeds();
        let is_copied = oracle::is_at_rest(&mut sim.world, &sim.topics, &sim.lines, &feeds);
        let is_dated = sim.claims.copied_until >= Some(began_at)
            || sim.world.clusters[EAST].nodes.len() == 1
            || feeds.iter().any(oracle::is_beyond_help);
        if is_copied && is_dated {
            return;
        }
        let what =
            if is_copied { "the bound keeps growing" } else { "the majority is not followed" };
        let states = feeds.iter().map(|it| (it.position, it.upstream_end, &it.condition.detail));
        assert!(sim.world.agenda.now() < deadline, "{what}: {:?}", Vec::from_iter(states));
    }
}

/// A start needs a configured node, so one that has stopped before it named its peers returns.
fn restart_only_known_node(sim: &mut Sim, side: usize) {
    let Some(survey) = sim.daemon.as_ref().and_then(|it| it.surveys.get(&side)) else { return };
    let [known] = &survey.view().nodes[..] else { return };
    let mut nodes = sim.world.clusters[side].nodes.iter_mut();
    if let Some(node) = nodes.find(|node| node.address == known.address && !node.up) {
        sim.world.story.tell(|| format!("{} returns", node.address));
        node.up = true;
    }
}

fn assert_no_false_loss(sim: &Sim) {
    let is_intact = sim.lines.iter().all(Line::has_first_log);
    let loss = sim.world.losses.losses.iter().find(|it| it.kind != LossKind::Destination);
    assert!(loss.is_none() || !is_intact, "nothing was lost: {loss:?}");
    let records = sim.world.controls.get("mirror");
    let retired_at = records.and_then(|it| it.retired_at(&sim.topics[0].name));
    assert!(retired_at.is_none(), "a topic that exists counts as deleted");
}

#[test]
fn a_mirror_follows_the_majority_and_tells_the_truth() {
    seeds::run_trials(300, run);
}

#[test]
fn seeds_that_have_found_faults_of_nodes_pass() {
    // A node that had missed the deletion of a destination topic kept its feed waiting for ever.
    seeds::run_one(96);
    // A capture and a mirror stayed with a destination node that had returned empty.
    seeds::run_one(523);
    run(205);
    // A deposed primary made a feed take its acked messages for a lost tail.
    seeds::run_one(3715);
    seeds::run_one(4751);
    // A feed stayed at, or was redirected to, a node that the majority had left behind.
    seeds::run_one(9819);
    seeds::run_one(10_981);
    // The copy was checked as if it were the last one, although only a minority lacked the topic.
    run(695);
    // During an election, a node that had kept a tail restarted the copy.
    run(1264);
    // The tail that a destination node had kept was taken for the messages of another writer.
    seeds::run_one(19_780);
    // After a lost send, the end was read from a deposed primary.
    seeds::run_one(21_159);
    // The same on Iggy 0.10, just after the comparison of the nodes had lacked a majority.
    seeds::run_one(26_598);
    // While other nodes were silent, a lost tail passed for the cluster's log.
    seeds::run_one(26_080);
    run(1570);
    // A new copy began with the old log of a node that had missed the fork.
    run(1610);
    run(2236);
}

#[test]
fn an_idle_partition_leaves_a_destination_node_that_has_missed_a_purge() {
    run(932);
}

#[test]
fn a_mirror_waits_for_its_only_configured_node_if_that_stops_during_the_start() {
    run(2250);
}

#[test]
fn a_planted_bug_in_each_rule_of_the_majority_is_caught() {
    let bugs = [
        Sabotage::OneNodeDatesEnd,
        Sabotage::UnfoundPartitionIgnored,
        Sabotage::NodeNeverLeft,
        Sabotage::AdvertisedNodesUnused,
        Sabotage::CommitDelayIgnored,
        Sabotage::ElectionIgnored,
        Sabotage::MinorityConfirmsPurge,
        Sabotage::MinorityShowsFork,
        Sabotage::MinorityConfirmsDeletion,
    ];
    let escaped = seeds::on_all_cores(bugs.len(), |number| {
        let bug = bugs[number];
        choose(Some(bug));
        let failure = |seed| Some((seed, seeds::quietly(|| run(seed)).err()?));
        let Some((seed, why)) = (0..300).find_map(failure) else { return Some(bug) };
        seeds::show(&format!("{bug:?}, seed {seed}: {}", seeds::first_words(&why, 100)));
        None
    });
    assert_eq!(Vec::from_iter(escaped.into_iter().flatten()), []);
}

#[test]
#[ignore = "a part of every_seed"]
fn seeds_whose_nodes_fail() {
    seeds::run_those(crate::sim::nodes::has_node_faults);
}
