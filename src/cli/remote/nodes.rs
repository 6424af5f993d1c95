//! The nodes of each cluster that has several, as `status` prints them.

use super::model::{ClusterTraffic, Node, Report};
use super::tables::span;
use crate::cli::report;

const HEAD: [&str; 5] = ["NODE", "STATE", "ROLE", "ANSWERED", "NOTE"];

/// A heading and a table for each such cluster.
pub(super) fn blocks(status: &Report) -> impl Iterator<Item = String> {
    status.clusters.iter().filter(|cluster| !cluster.nodes.is_empty()).map(move |cluster| {
        let rows = Vec::from_iter(cluster.nodes.iter().map(|node| row(status, node)));
        format!("{}\n{}", heading(cluster), report::table(&HEAD, &rows).trim_end())
    })
}

fn heading(cluster: &ClusterTraffic) -> String {
    let ClusterTraffic { key, node_count, .. } = cluster;
    match &*cluster.majority {
        "answers" => format!("{key}: a majority of its {node_count} nodes answers"),
        "lost" => format!("{key}: no majority of its {node_count} nodes answers"),
        "out_of_reach" => format!("{key}: a majority of its {node_count} nodes is out of reach"),
        _ => format!("{key}: {node_count} nodes"),
    }
}

fn row(status: &Report, node: &Node) -> Vec<String> {
    let role = match (node.is_leader, node.is_used) {
        (true, true) => "leader, used",
        (true, false) => "leader",
        (false, true) => "used",
        (false, false) => "-",
    };
    let answered = match &node.answered_at {
        Some(at) => format!("{} ago", span(status.age(at).unwrap_or_default())),
        None => "never".to_owned(),
    };
    let Node { address, state, detail, .. } = node;
    vec![address.to_string(), state.to_string(), role.to_owned(), answered, detail.to_string()]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fixture::{ago, gateway_report};
    use super::*;

    #[test]
    fn only_a_cluster_of_several_nodes_is_listed_and_its_words_stay_text() {
        let mut status = gateway_report();
        let nodes = json!([
            {"address": "a:1", "state": "current", "is_used": true, "answered_at": ago(1)},
            {"address": "b:1", "state": "silent", "answered_at": ago(90), "detail": "\u{1b}[2J"},
            {"address": "c:1", "state": "silent", "detail": "refused"},
        ]);
        status.clusters[0].nodes = serde_json::from_value(nodes).unwrap();
        status.clusters[0].node_count = 3;
        status.clusters[0].majority = "lost".to_owned().into();
        let expected = r"east: no majority of its 3 nodes answers
NODE  STATE    ROLE  ANSWERED    NOTE
a:1   current  used  1s ago
b:1   silent   -     1m 30s ago  \u{1b}[2J
c:1   silent   -     never       refused";
        assert_eq!(Vec::from_iter(blocks(&status)), [expected]);
    }
}
