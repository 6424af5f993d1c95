//! Detects two configured clusters that are one server under different names or addresses. The
//! configuration alone cannot show this, and a cycle of mirrors would copy messages for ever.
//!
//! Servers with default settings all report the same node names, and a restored backup keeps its
//! creation times. So both the nodes and the creation times must match, and the clusters must share
//! at least one stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::inventory::{ClusterAnswers, Inventory};
use crate::batch::TopicName;
use crate::config::Config;
use crate::ops::finding::{Class, Finding};

/// A topic on a server, independent of the server's configured name.
type ServerTopic<'a> = (&'a str, &'a TopicName);

/// One `include` entry.
struct MirroredTopic<'a> {
    source: &'a str,
    from: ServerTopic<'a>,
    to: ServerTopic<'a>,
    /// Whether the entry reads or writes a server that has several names.
    aliased: bool,
}

/// Reports the problems caused by clusters that are one server.
pub(super) fn findings(plan: &Config, inventory: &Inventory) -> Vec<Finding> {
    let names = first_names(inventory);
    let mut findings: Vec<Finding> = names
        .iter()
        .filter(|(key, first)| key != first)
        .map(|(key, first)| {
            let seen = format!(
                "is the same server as clusters.{first}: the same nodes, and streams created at \
                 the same microsecond"
            );
            Finding::note(format!("clusters.{key}"), seen)
        })
        .collect();
    if findings.is_empty() {
        return findings;
    }
    let edges = edges(plan, &names);
    for (index, edge) in edges.iter().enumerate() {
        let topic = edge.from.1;
        let earlier = || edges.iter().take(index);
        let twin = earlier().find(|other| other.to == edge.to);
        let seen = if !edge.aliased {
            continue;
        } else if edge.from == edge.to {
            format!("{topic} would be copied onto itself: both clusters are the same server")
        } else if let Some(twin) = twin {
            let source = twin.source;
            let target = edge.to.1;
            format!("sources.{source} writes to {target} too: both clusters are the same server")
        } else if leads_to(&edges, edge.to, edge.from) {
            format!("messages copied from {topic} to {} return to it in a loop", edge.to.1)
        } else {
            continue;
        };
        let subject = format!("sources.{}", edge.source);
        let expected = "one writer for every destination topic, and no replication loop";
        let advice = "correct the clusters' addresses, or rename with to_stream or to_topic";
        findings.push(Finding::new(Class::Other, subject, seen, expected, advice));
    }
    findings
}

/// Maps each cluster key to the first key, in sort order, that names the same server.
fn first_names(inventory: &Inventory) -> BTreeMap<Arc<str>, Arc<str>> {
    let reached: Vec<_> =
        inventory.clusters().filter(|(_, answers)| answers.is_reached()).collect();
    let first = |answers: &ClusterAnswers| {
        let same = reached.iter().find(|(_, other)| is_same(answers, other));
        same.map(|(key, _)| Arc::clone(key))
    };
    reached
        .iter()
        .map(|(key, answers)| (Arc::clone(key), first(answers).unwrap_or_else(|| Arc::clone(key))))
        .collect()
}

fn is_same(one: &ClusterAnswers, other: &ClusterAnswers) -> bool {
    std::ptr::eq(one, other)
        || (one.nodes == other.nodes
            && one.streams.iter().any(|(name, at)| other.streams.get(name) == Some(at)))
}

fn edges<'a>(plan: &'a Config, names: &'a BTreeMap<Arc<str>, Arc<str>>) -> Vec<MirroredTopic<'a>> {
    let name = |key: &'a Arc<str>| names.get(key).map_or(&**key, |first| &**first);
    let shared: BTreeSet<&str> =
        names.iter().filter(|(key, first)| key != first).map(|(_, first)| &**first).collect();
    let mut edges = Vec::new();
    for source in &plan.mirrors {
        let (from, to) = (name(&source.from.key), name(&source.to.key));
        for topic in &source.topics {
            edges.push(MirroredTopic {
                source: &source.key,
                from: (from, &topic.upstream),
                to: (to, &topic.downstream),
                aliased: shared.contains(from) || shared.contains(to),
            });
        }
    }
    edges
}

fn leads_to(edges: &[MirroredTopic<'_>], start: ServerTopic<'_>, end: ServerTopic<'_>) -> bool {
    let mut seen = BTreeSet::from([start]);
    loop {
        let next: Vec<ServerTopic<'_>> = edges
            .iter()
            .filter(|edge| seen.contains(&edge.from) && !seen.contains(&edge.to))
            .map(|edge| edge.to)
            .collect();
        if next.is_empty() {
            return seen.contains(&end);
        }
        seen.extend(next);
    }
}
