//! Rounds of a survey with scripted answers of three nodes.

use super::*;
use crate::batch::TopicName;
use crate::iggy_client::cluster::inventory::ShownTopic;
use crate::iggy_wire::{Node, PartitionInfo, TopicInfo};
use crate::time::UnixMicros;

const ADVERTISED: [&str; 3] = ["10.0.0.0:1", "10.0.0.1:1", "10.0.0.2:1"];
/// A host name that may lead to any node. In these tests it leads to the first.
const NAME_OF_ALL: &str = "iggy:1";
const CREATED_AT: u64 = 77;

fn topic() -> TopicName {
    TopicName::new("s", "t")
}

/// The answer of a node that names this leader, and whose only partition has this end.
fn answer(leader: usize, end: u64) -> Option<NodeInventory> {
    let node = |number| Node {
        name: format!("n{number}"),
        ip: format!("10.0.0.{number}"),
        tcp_port: 1,
        leader: number == leader,
        healthy: true,
    };
    let current_offset = end.saturating_sub(1);
    let row = PartitionInfo { id: 0, created_at: CREATED_AT, current_offset, messages_count: end };
    let info = TopicInfo {
        size: end,
        messages_count: end,
        partitions: vec![row],
        ..TopicInfo::example("t", CREATED_AT)
    };
    let topics = [(topic(), ShownTopic::new(&info, None))].into();
    Some(NodeInventory { roster: (0..3).map(node).collect(), topics, ..Default::default() })
}

struct Rig {
    survey: ClusterSurvey,
    now: Millis,
}

impl Rig {
    fn new(configured: &[&str]) -> Rig {
        let configured: Vec<String> = configured.iter().map(ToString::to_string).collect();
        let mut survey = ClusterSurvey::new(&configured);
        survey.set_scope(TopicScope { names: [topic()].into(), selections: Vec::new() });
        Rig { survey, now: Millis(10_000) }
    }

    fn round_with(&mut self, answer_at: impl Fn(&str) -> Option<NodeInventory>) -> ClusterView {
        self.now = self.now.max(self.survey.poll_timeout());
        let now = Now { mono: self.now, wall: UnixMicros(self.now.0 * 1000) };
        loop {
            let inspections = self.survey.poll_inspections(self.now);
            if inspections.is_empty() {
                assert!(self.survey.poll_round_end(self.now));
                return self.survey.view().clone();
            }
            for Inspection { address, .. } in inspections {
                let peer = if &*address == NAME_OF_ALL { ADVERTISED[0] } else { &address };
                let place = Place { address: address.clone(), peer: peer.into() };
                let result = answer_at(&address).map(|it| (place, it)).ok_or("refused".into());
                self.survey.handle_result(now, &address, result);
            }
        }
    }

    fn round(&mut self, answers: [Option<NodeInventory>; 3]) -> ClusterView {
        self.round_with(|address| answers[ADVERTISED.iter().position(|it| *it == address)?].clone())
    }
}

fn end(view: &ClusterView) -> u64 {
    view.evidence.end(&topic(), CREATED_AT, 0)
}

fn dated(view: &ClusterView) -> Option<Millis> {
    view.evidence.date_end(&topic(), CREATED_AT, Millis::NEVER)
}

#[test]
fn a_seed_leads_to_the_leader_and_late_followers_raise_no_alarm() {
    let mut rig = Rig::new(&ADVERTISED[..1]);
    for at_leader in [10, 20, 30] {
        let late = answer(1, at_leader - 5);
        let view = rig.round([late.clone(), answer(1, at_leader), late]);
        assert_eq!(view.in_use.as_deref(), Some(ADVERTISED[1]));
        assert_eq!(end(&view), at_leader);
        assert_eq!(dated(&view), Some(rig.now.before(COMMIT_DELAY)));
        assert!(view.nodes.iter().all(|node| node.health == NodeHealth::Current));
    }
}

#[test]
fn a_deposed_leader_is_left_and_its_purged_messages_do_not_count() {
    let mut rig = Rig::new(&ADVERTISED);
    rig.round([answer(0, 100), answer(0, 100), answer(0, 100)]);
    let after_purge = || [answer(0, 100), answer(2, 3), answer(2, 3)];
    let view = rig.round(after_purge());
    assert_eq!(view.in_use.as_deref(), Some(ADVERTISED[2]));
    assert_eq!(end(&view), 3);
    assert_eq!(dated(&view), None, "the feeds have read the old log until now");
    assert!(dated(&rig.round(after_purge())).is_some());
}

#[test]
fn a_leader_that_is_still_copying_is_used_only_once_it_has_caught_up() {
    let mut rig = Rig::new(&ADVERTISED);
    rig.round([answer(0, 0), answer(0, 100), answer(0, 100)]);
    let view = rig.round([answer(0, 5), answer(0, 100), answer(0, 101)]);
    assert_eq!(view.in_use.as_deref(), Some(ADVERTISED[2]));
    let view = rig.round([answer(0, 101), answer(0, 101), answer(0, 101)]);
    assert_eq!(view.in_use.as_deref(), Some(ADVERTISED[0]));
}

#[test]
fn a_node_that_is_always_ahead_replaces_the_leader_for_good() {
    let mut rig = Rig::new(&ADVERTISED);
    let mut in_use = |end| rig.round([answer(0, end), answer(0, end + 1), answer(0, end)]).in_use;
    let chosen = [1, 2, 3, 4, 5].map(|end| in_use(end).expect("a node"));
    assert_eq!(chosen, [0, 0, 0, 1, 1].map(|node| Arc::from(ADVERTISED[node])));
}

#[test]
fn a_silent_node_may_have_everything_and_a_minority_proves_nothing() {
    let mut rig = Rig::new(&ADVERTISED[..1]);
    rig.round([answer(2, 5), answer(2, 5), answer(2, 5)]);
    let with_majority = rig.round([answer(2, 5), answer(2, 9), None]);
    assert_eq!(end(&with_majority), 9);
    let view = rig.round([answer(2, 5), None, None]);
    assert_eq!(view.quorum, Quorum::Lost);
    assert_eq!(dated(&view), dated(&with_majority));
    assert!(view.describe_missing_majority().contains("10.0.0.2:1 is silent (refused)"));
    assert!(view.evidence.settled_topic(&topic(), Millis(0), Duration::ZERO).is_none());
}

#[test]
fn a_node_that_has_lost_its_disk_does_not_vouch_for_a_silent_one() {
    let mut rig = Rig::new(&ADVERTISED);
    rig.round([answer(0, 5), answer(0, 5), answer(0, 5)]);
    let before = rig.round([answer(0, 5), answer(0, 5), answer(0, 5)]);
    for _ in 0..5 {
        assert_eq!(dated(&rig.round([answer(0, 5), answer(0, 0), None])), dated(&before));
    }
    assert!(dated(&rig.round([answer(0, 5), answer(0, 5), None])) > dated(&before));

    let mut rig = Rig::new(&ADVERTISED);
    for _ in 0..3 {
        assert_eq!(dated(&rig.round([answer(0, 5), answer(0, 0), None])), None);
    }
}

#[test]
fn a_load_balancer_has_no_vote_of_its_own() {
    let reachable = |addresses: &'static [&str]| {
        move |address: &str| answer(0, 5).filter(|_| addresses.contains(&address))
    };
    let view = Rig::new(&["lb:1"]).round_with(reachable(&["lb:1", "10.0.0.0:1"]));
    assert_eq!(view.quorum, Quorum::OutOfReach);
    let view = Rig::new(&["lb:1"]).round_with(|_| answer(0, 5));
    assert_eq!(view.quorum, Quorum::Reached);
    assert_eq!(view.dial_order(), ADVERTISED.map(Arc::from));
}

#[test]
fn a_name_of_all_nodes_does_not_stand_for_one_of_them() {
    let view = Rig::new(&[NAME_OF_ALL]).round_with(|_| answer(0, 5));
    assert_eq!(view.dial_order(), ADVERTISED.map(Arc::from));
}

#[test]
fn a_seed_that_returns_without_its_peers_does_not_replace_them() {
    let mut rig = Rig::new(&ADVERTISED[..1]);
    rig.round([answer(1, 5), answer(1, 5), answer(1, 5)]);
    let mut alone = answer(0, 0).expect("an answer");
    alone.roster.truncate(1);
    for _ in 0..3 {
        let view = rig.round([Some(alone.clone()), answer(1, 9), answer(1, 9)]);
        assert_eq!((view.quorum, end(&view)), (Quorum::Reached, 9));
    }
}

#[test]
fn a_leader_that_has_never_answered_means_an_election() {
    let mut rig = Rig::new(&[NAME_OF_ALL, ADVERTISED[1], "dead:1"]);
    rig.round_with(|address| answer(2, 5).filter(|_| address != "dead:1"));
    assert!(rig.survey.view().is_electing());
}

#[test]
fn a_leader_that_has_missed_a_deletion_is_outvoted() {
    let mut rig = Rig::new(&ADVERTISED);
    let deleted = || Some(NodeInventory { topics: [].into(), ..answer(0, 0)? });
    rig.round([answer(0, 5), deleted(), deleted()]);
    let view = rig.round([answer(0, 5), deleted(), deleted()]);
    assert_eq!(view.evidence.topic(&topic()), None);
    assert_eq!(view.dial_order(), [1, 2].map(|node| Arc::from(ADVERTISED[node])));
}

#[test]
fn another_site_with_the_same_private_addresses_is_never_used() {
    let view = Rig::new(&["lb:1"]).round_with(|address| {
        let mut inventory = answer(0, 5)?;
        inventory.topics.get_mut(&topic())?.created_at += u64::from(address != "lb:1");
        Some(inventory)
    });
    assert_eq!(view.quorum, Quorum::OutOfReach);
    assert_eq!(view.dial_order(), [Arc::from("lb:1")]);
}
