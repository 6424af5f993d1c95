//! The findings of one mirror for each state of its clusters.

use std::sync::Arc;

use super::*;
use crate::admin::fixture::{at, feed, shard};
use crate::iggy_client::cluster::comparison::NodeDeviation;
use crate::status::condition;

/// A cluster of three nodes, of which `n0` is used.
fn cluster(quorum: Quorum, health: [NodeHealth; 3]) -> Option<ClusterView> {
    let node = |(number, health)| {
        let address = format!("n{number}").into();
        NodeView { address, place: None, answered_at: None, health }
    };
    let nodes = health.into_iter().enumerate().map(node).collect();
    let in_use = Some("n0".into());
    Some(ClusterView { node_count: 3, nodes, in_use, quorum, ..ClusterView::unknown() })
}

fn silent() -> NodeHealth {
    NodeHealth::Silent("refused".into())
}

fn short_of(topic: &str) -> NodeHealth {
    let short_topics = vec![TopicName::new("orders", topic)];
    NodeHealth::Behind(Arc::new(NodeDeviation { short_topics, ..NodeDeviation::default() }))
}

/// A mirror of the topic `orders/events` with one feed.
#[derive(Default)]
struct Rig {
    findings: NodeFindings,
    upstream: Option<ClusterView>,
    destination: Option<ClusterView>,
    second: u64,
    lag: u64,
}

impl Rig {
    fn reading(quorum: Quorum, health: [NodeHealth; 3]) -> Rig {
        Rig { upstream: cluster(quorum, health), ..Rig::default() }
    }

    /// The feed's condition and the findings, ten seconds after the previous call.
    fn publish(&mut self, of_feed: Reason) -> (Condition, Vec<Condition>) {
        self.second += 10;
        let now = at(self.second);
        let mut feed = feed("dr", 0, condition(of_feed, String::new(), now));
        feed.lag_messages = self.lag;
        let mut shards = [shard(0, 1, vec![feed])];
        let source = SourceClusters {
            key: "dr".into(),
            upstream: self.upstream.as_ref(),
            destination: self.destination.as_ref(),
            reads: Box::new(|name| &*name.topic == "events"),
        };
        let mut findings = Vec::new();
        self.findings.update(&[source], &mut shards, &mut findings, now);
        let findings = findings.into_iter().map(|finding| finding.condition).collect();
        (shards[0].feeds[0].condition.clone(), findings)
    }

    fn reasons(&mut self, of_feed: Reason) -> Vec<&'static str> {
        self.publish(of_feed).1.iter().map(|condition| condition.reason).collect()
    }
}

#[test]
fn a_lost_majority_degrades_a_source_that_is_meant_to_copy() {
    let mut rig = Rig::reading(Quorum::Lost, [NodeHealth::Current, silent(), silent()]);
    let (_, first) = rig.publish(reason::RUNNING);
    assert_eq!((first[0].status, first[0].reason), (Status::Degraded, "upstream_no_majority"));
    assert!(first[0].detail.ends_with("n1 is silent (refused); n2 is silent (refused)"));
    assert_eq!(rig.publish(reason::UPSTREAM_UNREACHABLE).1, first, "it keeps its start");
    for halt in [reason::PAUSED, reason::CUT_OVER, reason::DRAINING, reason::STANDBY] {
        assert!(rig.reasons(halt).is_empty(), "{}", halt.code);
    }
    rig.destination = rig.upstream.take();
    assert_eq!(rig.reasons(reason::RUNNING), ["destination_no_majority"]);
}

#[test]
fn the_outage_of_a_whole_cluster_keeps_its_own_reason() {
    let mut rig = Rig::reading(Quorum::Lost, [silent(), silent(), silent()]);
    assert!(rig.reasons(reason::UPSTREAM_UNREACHABLE).is_empty());
    assert!(rig.reasons(reason::LOGIN_REFUSED).is_empty());
    assert_eq!(rig.reasons(reason::RUNNING), ["upstream_no_majority"]);
}

#[test]
fn a_failover_is_not_suggested_while_a_majority_answers() {
    for (quorum, is_suggested) in [(Quorum::Reached, false), (Quorum::Lost, true)] {
        let mut rig = Rig::reading(quorum, [silent(), silent(), silent()]);
        let (shown, _) = rig.publish(reason::UPSTREAM_UNREACHABLE);
        assert_eq!(
            AdviceTemplate::from(&shown.advice).to_string().contains("cutover"),
            is_suggested
        );
        assert!(rig.findings.take_wants_comparison());
        rig.publish(reason::UPSTREAM_UNREACHABLE);
        assert!(!rig.findings.take_wants_comparison(), "once for each outage");
    }
}

#[test]
fn notices_leave_the_source_running_and_outlast_a_pause() {
    let foreign = NodeHealth::Foreign("lists other nodes");
    let mut rig = Rig::reading(Quorum::OutOfReach, [NodeHealth::Current, foreign, silent()]);
    assert_eq!(rig.reasons(reason::PAUSED), ["foreign_node", "upstream_one_node"]);
    let (_, notices) = rig.publish(reason::RUNNING);
    assert!(notices.iter().all(|notice| notice.status == Status::Running));
    assert_eq!(notices[0].detail, "n1 lists other nodes");
    assert!(notices[1].detail.ends_with("rest on n0 alone"));
}

#[test]
fn a_lagging_node_degrades_only_a_source_that_it_holds_back() {
    let degraded = |used: NodeHealth, lags: [u64; 4]| {
        let mut rig = Rig::reading(Quorum::Reached, [used, short_of("events"), silent()]);
        lags.map(|lag| {
            rig.lag = lag;
            !rig.reasons(reason::RUNNING).is_empty()
        })
    };
    assert_eq!(degraded(short_of("events"), [5, 5, 9, 4]), [false, false, true, false]);
    assert_eq!(degraded(short_of("events"), [9, 8, 7, 6]), [false; 4]);
    assert_eq!(degraded(short_of("events"), [0; 4]), [false; 4]);
    assert_eq!(degraded(short_of("other"), [5; 4]), [false; 4]);
    assert_eq!(degraded(NodeHealth::Current, [5; 4]), [false; 4]);
    let outdated_topics = vec![TopicName::new("orders", "events")];
    let outdated = Arc::new(NodeDeviation { outdated_topics, ..NodeDeviation::default() });
    assert_eq!(degraded(NodeHealth::Behind(outdated), [0; 4]), [false, false, true, true]);
}
