//! Checks for conflicts between sources, such as mirrors that form a cycle, two feeds that write to
//! the same destination partition, or two captures on one replication slot.
//!
//! To find cycles, it builds a graph in which topics are nodes and `include` entries are edges.
//! Clusters that share an address count as one. Entries are added in the order of the file, and an
//! entry that closes a cycle of any length is refused, because messages would be copied around that
//! cycle for ever. The module `routed` adds the edges of routed mirrors.

mod routed;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use super::OnBadRecord;
use super::clusters::{DeclaredClusters, canonical_address};
use super::reader::{Document, FindingText, words};
use super::sources::iggy::Edge;
use super::sources::{DeclaredSources, LocatedRouted, SourcePlan};
use crate::batch::TopicName;

/// A topic of a cluster; clusters are numbered by identity, not by key.
type ClusterTopic<'e> = (usize, &'e TopicName);

pub(super) fn check(
    doc: &Document<'_>,
    clusters: &DeclaredClusters,
    sources: &mut DeclaredSources,
) {
    let edges = &sources.edges;
    let identities = identify(clusters, edges);
    let identity = |key: &str| identities.get(key).copied().unwrap_or(usize::MAX);
    let mut written: HashMap<ClusterTopic<'_>, usize> = HashMap::new();
    let mut graph = Graph::default();
    for (index, edge) in edges.iter().enumerate() {
        let from = (identity(&edge.from), &edge.topic.upstream);
        let to = (identity(&edge.to), &edge.topic.downstream);
        let said = if from == to {
            Some(onto_itself(edge))
        } else if let Some(first) = written.get(&to) {
            Some(second_feed(doc, edge, &edges[*first]))
        } else {
            graph.path(to, from).map(|path| circle(doc, edge, edges, &path))
        };
        if let Some(said) = said {
            doc.fail(edge.at, edge.path.clone(), said);
            continue;
        }
        written.insert(to, index);
        graph.add(from, to, index);
    }
    routed::refuse_loops(doc, &graph, &sources.routed, &identity);
    for LocatedRouted { plan, path, at } in &mut sources.routed {
        let reads =
            plan.mirror().filter(|it| identity(&it.from.key) == identity(&plan.delivery.to.key));
        let reads: Vec<TopicName> =
            reads.iter().flat_map(|it| &it.topics).map(|topic| topic.upstream.clone()).collect();
        let delivery = Arc::make_mut(&mut plan.delivery);
        let cluster = identity(&delivery.to.key);
        for to in delivery.literals() {
            if let Some(first) = written.get(&(cluster, &to)) {
                doc.fail(*at, path.clone(), into_a_mirror(doc, &to, &edges[*first]));
            }
        }
        let mirrored = written.keys().filter(|(at, _)| *at == cluster);
        delivery.routing.admission.mirrored = mirrored.map(|(_, topic)| (*topic).clone()).collect();
        // A mapping that is fetched later must not name them either.
        delivery.routing.admission.mirrored.extend(reads);
        delivery.routing.admission.mirrored.sort();
        if let SourcePlan::PostgresCdc(capture) = &mut plan.source {
            Arc::make_mut(capture).routing = delivery.routing.clone();
        }
    }
    dead_letters(doc, sources, identity);
    shared_slots(doc, &sources.routed);
    super::sources::mqtt::check_client_ids(doc, &sources.routed);
}

/// Refuses a dead-letter topic that a mirror writes, or would write once a pattern finds a match.
fn dead_letters(doc: &Document<'_>, sources: &DeclaredSources, identity: impl Fn(&str) -> usize) {
    let mirrors = || sources.mirrors.iter();
    for plan in mirrors() {
        let OnBadRecord::DeadLetter(topic) = &plan.on_bad_record else { continue };
        let mut there = mirrors().filter(|it| identity(&it.to.key) == identity(&plan.to.key));
        let writer = there.find_map(|other| {
            let listed = other.topics.iter().find(|it| it.downstream == *topic);
            let listed = listed.map(|it| it.upstream.clone());
            Some((&other.key, listed.or_else(|| other.selection.original_of(topic))?))
        });
        let Some((source, upstream)) = writer else { continue };
        let said = words(
            format!("sources.{source} copies {upstream} to {topic} on {:?}", plan.to.key),
            "a dead-letter topic that no mirror writes",
            format!("choose another topic, or add {upstream} to exclude in sources.{source}"),
        );
        let (path, at) = &sources.mirror_places[&plan.key];
        doc.fail(*at, format!("{path}.dead_letter"), said);
    }
}

/// Refuses two sources on one slot, because each would consume the other's changes.
fn shared_slots(doc: &Document<'_>, routed: &[LocatedRouted]) {
    let captures = routed.iter().filter_map(|source| Some((source, source.plan.capture()?)));
    for (index, (source, capture)) in captures.clone().enumerate() {
        let first = captures.clone().take(index).find(|(_, other)| {
            other.slot == capture.slot && other.postgres.same_server(&capture.postgres)
        });
        let Some((first, _)) = first else { continue };
        let line = doc.line_of(first.at);
        let said = words(
            format!("slot {:?} is read by {} on line {line}", capture.slot, first.path),
            "a slot for each source: two readers take each other's changes",
            "give one of them another slot",
        );
        doc.fail(source.at, source.path.clone(), said);
    }
}

/// Numbers the clusters so that two keys with a common address get one number.
fn identify<'c>(clusters: &'c DeclaredClusters, edges: &'c [Edge]) -> BTreeMap<&'c str, usize> {
    let mut by_address: HashMap<String, usize> = HashMap::new();
    let mut by_key: BTreeMap<&str, usize> = BTreeMap::new();
    for (number, plan) in clusters.usable().enumerate() {
        by_key.insert(&plan.key, number);
        for address in plan.addresses.iter().map(|address| canonical_address(address)) {
            let Some(other) = by_address.insert(address, number) else { continue };
            for value in by_key.values_mut().chain(by_address.values_mut()) {
                if *value == other {
                    *value = number;
                }
            }
        }
    }
    // A cluster with errors has no addresses, but still needs a number.
    for key in edges.iter().flat_map(|edge| [&edge.from, &edge.to]) {
        let number = usize::MAX - by_key.len();
        by_key.entry(key).or_insert(number);
    }
    by_key
}

/// Accepted edges by the topic they read.
#[derive(Default)]
struct Graph<'e> {
    next: HashMap<ClusterTopic<'e>, Vec<(ClusterTopic<'e>, usize)>>,
}

impl<'e> Graph<'e> {
    fn add(&mut self, from: ClusterTopic<'e>, to: ClusterTopic<'e>, edge: usize) {
        self.next.entry(from).or_default().push((to, edge));
    }

    /// The edges of a shortest path from `start` to `end`, in order.
    fn path(&self, start: ClusterTopic<'e>, end: ClusterTopic<'e>) -> Option<Vec<usize>> {
        let mut came_by: HashMap<ClusterTopic<'e>, (ClusterTopic<'e>, usize)> = HashMap::new();
        let mut queue = VecDeque::from([start]);
        while let Some(node) = queue.pop_front() {
            if node == end {
                let mut path = Vec::new();
                let mut at = end;
                while let Some((before, edge)) = came_by.get(&at).filter(|_| at != start) {
                    path.push(*edge);
                    at = *before;
                }
                path.reverse();
                return Some(path);
            }
            for (to, edge) in self.next.get(&node).into_iter().flatten() {
                if *to != start && !came_by.contains_key(to) {
                    came_by.insert(*to, (node, *edge));
                    queue.push_back(*to);
                }
            }
        }
        None
    }
}

fn onto_itself(edge: &Edge) -> FindingText {
    let topic = &edge.topic.upstream;
    let place = if edge.from == edge.to {
        format!("cluster {:?}", edge.from)
    } else {
        format!("clusters {:?} and {:?} (the same address)", edge.from, edge.to)
    };
    words(
        format!("{topic} would be copied onto itself on {place}"),
        "a destination other than the source",
        "choose another cluster in to, or rename with to_stream or to_topic",
    )
}

fn second_feed(doc: &Document<'_>, edge: &Edge, first: &Edge) -> FindingText {
    let topic = &edge.topic.downstream;
    let line = doc.line_of(first.at);
    let place = if edge.to == first.to {
        format!("cluster {:?}", edge.to)
    } else {
        format!("cluster {:?} (the same as {:?} by address)", edge.to, first.to)
    };
    words(
        format!("{} on line {line} already writes to {topic} on {place}", first.path),
        "one writer for every destination partition",
        "rename one of the two with to_stream or to_topic, or remove it; to merge them in one \
         topic, make both routed mirrors with exactly_once (see docs/guides/topologies.md)",
    )
}

fn into_a_mirror(doc: &Document<'_>, topic: &TopicName, first: &Edge) -> FindingText {
    let line = doc.line_of(first.at);
    words(
        format!("{} on line {line} already writes to {topic} on {:?}", first.path, first.to),
        "one writer for every partition that a mirror writes",
        "capture into a topic of its own, or rename the mirror's with to_stream or to_topic",
    )
}

fn circle(doc: &Document<'_>, edge: &Edge, edges: &[Edge], path: &[usize]) -> FindingText {
    let advice = "remove one direction, or rename with to_stream or to_topic so that each \
                  direction has topics of its own";
    let back: Vec<String> = path
        .iter()
        .filter_map(|index| edges.get(*index))
        .map(|edge| format!("{} on line {}", edge.path, doc.line_of(edge.at)))
        .collect();
    let seen = format!(
        "{} of {:?} goes to {} of {:?} and comes back by {}",
        edge.topic.upstream,
        edge.from,
        edge.topic.downstream,
        edge.to,
        back.join(", then ")
    );
    let expected = if path.len() == 1 {
        "one direction for one topic: copies would be copied back for ever"
    } else {
        "topics that do not go in a circle: messages would be copied in an endless loop"
    };
    words(seen, expected, advice)
}
