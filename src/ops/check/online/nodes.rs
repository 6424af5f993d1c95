//! Reports on the nodes of a cluster that has several: whether a majority answers, which nodes are
//! silent or behind, and whether `addresses` lists them all.

use crate::config::ClusterPlan;
use crate::iggy_client::admin::{AdminClient, ClusterAdmin};
use crate::iggy_client::cluster::view::{ClusterView, NodeHealth, NodeView, Quorum};
use crate::ops::finding::{Class, Finding};

/// The findings of the client's latest comparison of the nodes.
pub(super) fn findings(client: &AdminClient, plan: &ClusterPlan) -> Vec<Finding> {
    let Some(view) = client.view() else { return Vec::new() };
    let subject = format!("clusters.{}", client.key());
    let majority = "answers from a majority of the nodes";
    if let Err(error) = client.require_majority() {
        let advice = "start the silent nodes, or correct their entries in addresses";
        return vec![Finding::new(Class::Peer, subject, error.cause.to_string(), majority, advice)];
    }
    let mut findings = Vec::new();
    let troubles = view.nodes.iter().filter_map(NodeView::describe_trouble);
    if let Some(node) = client.sole_node() {
        let seen = std::iter::once(node.text()).chain(troubles).collect::<Vec<_>>().join("; ");
        let advice = "start any node that is down, and make every node reachable from here";
        findings.push(Finding::new(Class::Warning, &subject, seen, majority, advice));
    } else {
        let expected = "a node that answers, and has what the majority has";
        let advice = "see the node's log, and its connections to this machine and the other nodes";
        let warning = |seen| Finding::new(Class::Warning, &subject, seen, expected, advice);
        findings.extend(troubles.map(warning));
    }
    findings.extend(unlisted_nodes(&subject, &view, plan));
    findings
}

/// The daemon learns the advertised nodes only from a listed one.
fn unlisted_nodes(subject: &str, view: &ClusterView, plan: &ClusterPlan) -> Option<Finding> {
    let listed = plan.addresses.len();
    let count = view.node_count;
    if listed >= count {
        return None;
    }
    let seen = format!(
        "the configuration lists {listed} of the cluster's {count} nodes, and a start of the \
         daemon or of a command needs a listed node that answers"
    );
    let advice = match address_list(view) {
        Some(list) => format!("write addresses = {list:?} in place of the present list or address"),
        None => "list every node once in addresses, as this machine reaches it".to_owned(),
    };
    Some(Finding::new(Class::Warning, subject, seen, "every node in addresses", advice))
}

/// One address for each node, unless the advertised addresses are not known to work from here.
/// Listing unreachable ones would make the majority count as lost.
fn address_list(view: &ClusterView) -> Option<Vec<&str>> {
    let is_foreign = |node: &NodeView| matches!(node.health, NodeHealth::Foreign(_));
    let is_proven = view.quorum == Quorum::Reached
        && view.nodes.len() == view.node_count
        && !view.nodes.iter().any(is_foreign);
    is_proven.then(|| view.nodes.iter().map(|node| &*node.address).collect())
}
