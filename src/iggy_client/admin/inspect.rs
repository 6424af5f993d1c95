//! Asks one node where the partitions of some topics end, so that it can be compared with the
//! other nodes.
//!
//! ```text
//! counters of all streams ─▶ listing of each changed stream ─▶ lookup of each changed topic
//! ```
//!
//! An idle node therefore costs one request. A step is left out if the user has no right to it, or
//! if its reply would be much larger than the requests that it saves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{AdminError, ClusterAdmin, try_side_by_side};
use crate::batch::TopicName;
use crate::iggy_client::cluster::inventory::{Inspection, NodeInventory, ShownTopic};
use crate::iggy_wire::decode::StreamTotals;
use crate::iggy_wire::{Reply, Request};
use crate::ingest::iggy::evidence::TopicScope;

/// About so many streams in a list, or topics in a listing, take the bytes of one lookup.
const STREAMS_PER_LOOKUP: usize = 16;
const LISTED_TOPICS_PER_LOOKUP: usize = 3;

/// Carries out an inspection. `node` must lead to the inspection's address alone.
pub(crate) async fn inspect(
    node: &impl ClusterAdmin,
    inspection: &Inspection,
) -> Result<NodeInventory, AdminError> {
    let scope = &*inspection.scope;
    let is_first = inspection.known.is_none();
    let known = inspection.known.clone().unwrap_or_default();
    let mut found = NodeInventory { roster: known.roster.clone(), ..NodeInventory::default() };
    // A node with nothing to show must still be asked something, or it would never be silent.
    if (inspection.asks_roster || known.topics.is_empty())
        && let Some(Reply::Cluster(roster)) =
            unless_refused(node.call(&Request::ClusterMetadata).await)?
    {
        found.roster = roster;
    }
    if (is_first || wants_stream_counters(scope, &known))
        && let Some(Reply::StreamTotals(streams)) =
            unless_refused(node.call(&Request::StreamTotals).await)?
    {
        found.streams = Some(streams);
    }
    let streams = streams_in_scope(scope, &found);
    let changes = try_side_by_side(&streams, async |name| {
        let stream = StreamInScope { name, scope, known: &known };
        stream.find_changes(node, found.streams.as_ref()).await
    });
    let changes = changes.await?;
    let mut changed = Vec::new();
    for (stream, change) in streams.into_iter().zip(changes) {
        found.listed_counts.extend(change.listed_count.map(|count| (stream, count)));
        found.topics.extend(change.unchanged);
        changed.extend(change.to_look_up);
    }
    let lookups = try_side_by_side(&changed, async |name| unless_refused(node.topic(name).await));
    for (name, info) in changed.iter().zip(lookups.await?) {
        let topic = info.flatten().map(|info| ShownTopic::new(&info, known.topics.get(name)));
        found.topics.extend(topic.map(|topic| (name.clone(), topic)));
    }
    Ok(found)
}

/// A lasting refusal, such as a missing right, is the same at every node. Whoever needs the reply
/// reports it.
fn unless_refused<T>(result: Result<T, AdminError>) -> Result<Option<T>, AdminError> {
    match result {
        Err(error) if error.refusal().is_some() && !error.is_unavailable() => Ok(None),
        result => result.map(Some),
    }
}

fn wants_stream_counters(scope: &TopicScope, known: &NodeInventory) -> bool {
    let most = STREAMS_PER_LOOKUP * known.topics.len().max(1);
    scope.stream_patterns().any(|pattern| pattern.literal().is_none())
        || known.streams.as_ref().is_some_and(|streams| streams.len() <= most)
}

fn streams_in_scope(scope: &TopicScope, found: &NodeInventory) -> BTreeSet<Arc<str>> {
    let named = scope.names.iter().map(|name| name.stream.clone());
    let literal = scope.stream_patterns().filter_map(|pattern| pattern.literal().map(Arc::from));
    let listed = found.streams.iter().flat_map(BTreeMap::keys);
    let matching = listed.filter(|name| scope.stream_patterns().any(|it| it.matches(name)));
    named.chain(literal).chain(matching.cloned()).collect()
}

struct StreamInScope<'a> {
    name: &'a Arc<str>,
    scope: &'a TopicScope,
    known: &'a NodeInventory,
}

#[derive(Default)]
struct StreamChanges {
    listed_count: Option<usize>,
    unchanged: Vec<(TopicName, ShownTopic)>,
    to_look_up: Vec<TopicName>,
}

impl StreamChanges {
    /// Adds a topic. `known` is the previous lookup, if the topic's counters are still the same.
    fn add(&mut self, name: TopicName, known: Option<&ShownTopic>) {
        match known.filter(|topic| topic.is_stable) {
            Some(topic) => self.unchanged.push((name, topic.clone())),
            None => self.to_look_up.push(name),
        }
    }
}

impl StreamInScope<'_> {
    async fn find_changes(
        &self,
        node: &impl ClusterAdmin,
        counters: Option<&BTreeMap<Arc<str>, StreamTotals>>,
    ) -> Result<StreamChanges, AdminError> {
        let StreamInScope { name: stream, scope, known } = *self;
        let listed_count = known.listed_counts.get(stream).copied();
        let mut changes = StreamChanges { listed_count, ..StreamChanges::default() };
        let first = TopicName::new(stream, "");
        let both_counters = counters.zip(known.streams.as_ref());
        if both_counters.is_some_and(|(now, before)| now.get(stream) == before.get(stream)) {
            let topics = known.topics.range(&first..).take_while(|it| it.0.stream == *stream);
            topics.for_each(|(name, topic)| changes.add(name.clone(), Some(topic)));
            return Ok(changes);
        }
        let named = scope.names.range(&first..).take_while(|name| name.stream == *stream);
        let named: Vec<TopicName> = named.cloned().collect();
        let is_listing_cheaper =
            named.len() > 1 && listed_count.unwrap_or(0) <= named.len() * LISTED_TOPICS_PER_LOOKUP;
        let listing = Request::Topics { stream: stream.clone() };
        if (is_listing_cheaper || scope.stream_patterns().any(|it| it.matches(stream)))
            && let Some(Reply::Topics(rows)) = unless_refused(node.call(&listing).await)?
        {
            changes.listed_count = Some(rows.len());
            for row in rows {
                let name = TopicName::new(stream, &row.name);
                let same = known.topics.get(&name).filter(|topic| topic.has_counters_of(&row));
                if scope.contains(&name) {
                    changes.add(name, same);
                }
            }
        } else {
            changes.to_look_up = named;
        }
        Ok(changes)
    }
}
