//! Adds the nodes of each cluster, and the [findings](super::node_findings) that follow from them,
//! to the status that the control thread publishes.

use super::Control;
use super::node_findings::SourceClusters;
use crate::batch::TopicName;
use crate::iggy_client::cluster::view::{ClusterView, NodeHealth, NodeView, Quorum};
use crate::status::nodes::{ClusterNodes, Majority, NodeState, NodeStatus};
use crate::status::outcomes::excerpt;
use crate::status::report::{ShardReport, SourceFinding};
use crate::time::Now;

/// `findings` must have all other findings already.
pub(super) fn add(
    control: &Control,
    shards: &mut [ShardReport],
    findings: &mut Vec<SourceFinding>,
    now: Now,
) {
    let views = control.clusters.views();
    if let Some(first) = shards.first_mut() {
        first.nodes = views.iter().map(|(key, view)| (key.clone(), cluster_nodes(view))).collect();
    }
    let mirrors = control.mirrors.borrow();
    let routed = control.routed.borrow();
    let mut sources = Vec::new();
    for mirror in mirrors.iter() {
        let reads = move |name: &TopicName| {
            mirror.plan.topics.iter().any(|topic| topic.upstream == *name)
                || mirror.plan.selection.matching(name).is_some()
        };
        sources.push(SourceClusters {
            key: mirror.plan.key.clone(),
            upstream: views.get(&mirror.plan.from.key),
            destination: views.get(&mirror.plan.to.key),
            reads: Box::new(reads),
        });
    }
    for (key, source) in routed.iter() {
        let mirror = source.plan.mirror();
        let reads = move |name: &TopicName| {
            mirror.is_some_and(|plan| plan.topics.iter().any(|topic| topic.upstream == *name))
        };
        sources.push(SourceClusters {
            key: key.clone(),
            upstream: mirror.and_then(|plan| views.get(&plan.from.key)),
            destination: views.get(&source.plan.delivery.to.key),
            reads: Box::new(reads),
        });
    }
    let mut node_findings = control.node_findings.borrow_mut();
    node_findings.update(&sources, shards, findings, now);
    if node_findings.take_wants_comparison() {
        control.clusters.hurry();
    }
}

fn cluster_nodes(view: &ClusterView) -> ClusterNodes {
    let majority = match view.quorum {
        Quorum::Unknown => Majority::Unknown,
        Quorum::Reached => Majority::Answers,
        Quorum::Lost => Majority::Lost,
        Quorum::OutOfReach => Majority::OutOfReach,
    };
    let nodes = view.nodes.iter().map(|node| node_status(view, node)).collect();
    ClusterNodes { majority, node_count: view.node_count, nodes }
}

fn node_status(view: &ClusterView, node: &NodeView) -> NodeStatus {
    let has_majority = view.quorum == Quorum::Reached;
    let (state, detail) = match &node.health {
        NodeHealth::Current if has_majority => (NodeState::Current, String::new()),
        NodeHealth::Current => (NodeState::Unconfirmed, String::new()),
        NodeHealth::Behind(how) => (NodeState::Behind, how.describe().unwrap_or_default()),
        NodeHealth::Silent(why) => (NodeState::Silent, why.clone()),
        NodeHealth::Foreign(why) => (NodeState::Foreign, (*why).to_owned()),
    };
    NodeStatus {
        address: node.address.clone(),
        state,
        is_used: view.in_use.as_ref() == Some(&node.address),
        is_leader: view.leader.as_ref() == Some(&node.address),
        answered_at: node.answered_at.map(|at| at.to_string()),
        detail: excerpt(&detail),
    }
}
