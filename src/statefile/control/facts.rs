//! The *facts* of a control file: everything in it that is neither a start nor a stop.
//!
//! Each fact has a kind, and is about one topic or about the whole source. [`super::stored`] has
//! their bytes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{ControlState, Recopy};
use crate::batch::TopicName;
use crate::statefile::FeedState;
use crate::statefile::departures::{Departures, SeenTopics, UNKNOWN_CREATION};
use crate::statefile::leftover::{Leftover, LeftoverKind};

/// How many former destinations are saved. One that upstream still has is enough.
const MAX_DESTINATIONS: usize = 32;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fact {
    /// When a source with patterns first listed upstream.
    FirstListing(u64),
    /// The source has copied to this topic before a reset or a rebuild. A mirror in the opposite
    /// direction is therefore a recovery.
    FormerDestination {
        created_at: u64,
    },
    /// The positions that a reset has forgotten, so that a later start beyond them becomes a gap.
    Forgotten(TopicOffsets),
    /// The end offsets of the partitions that have no position, as releases up to 0.8.0 saved them.
    KnownEnds(TopicOffsets),
    /// The ledgers of the partitions that have no position, or have only just got one.
    Ledgers(TopicLedgers),
    /// An operator's orders, by partition.
    Recopy(BTreeMap<u32, Recopy>),
    /// When a deleted topic was retired.
    Retired(u64),
    Leftover(Leftover),
    /// The latest complete listing of upstream.
    SeenTopics(SeenTopics),
    Departures(Departures),
}

/// Offsets by partition, in the upstream topic with this creation time.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TopicOffsets {
    pub created_at: u64,
    pub offsets: BTreeMap<u32, u64>,
}

/// Encoded ledgers by partition, and the creation time of the topic that was seen last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TopicLedgers {
    pub created_at: u64,
    pub ledgers: BTreeMap<u32, Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FactKind {
    FirstListing,
    FormerDestination,
    Forgotten,
    KnownEnds,
    Ledgers,
    Recopy,
    Retired,
    Leftover(LeftoverKind),
    SeenTopics,
    Departures,
    /// A group is deleting the topic's records. Only etcd has this key, and it holds no fact.
    Discarded,
}

/// A source has at most one fact with each key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FactKey {
    pub kind: FactKind,
    /// Both names are empty in a fact about the whole source.
    pub topic: TopicName,
}

impl Fact {
    fn kind(&self) -> FactKind {
        match self {
            Fact::FirstListing(_) => FactKind::FirstListing,
            Fact::FormerDestination { .. } => FactKind::FormerDestination,
            Fact::Forgotten(_) => FactKind::Forgotten,
            Fact::KnownEnds(_) => FactKind::KnownEnds,
            Fact::Ledgers(_) => FactKind::Ledgers,
            Fact::Recopy(_) => FactKind::Recopy,
            Fact::Retired(_) => FactKind::Retired,
            Fact::Leftover(leftover) => FactKind::Leftover(leftover.kind),
            Fact::SeenTopics(_) => FactKind::SeenTopics,
            Fact::Departures(_) => FactKind::Departures,
        }
    }
}

impl FactKind {
    pub fn of(self, topic: &TopicName) -> FactKey {
        FactKey { kind: self, topic: topic.clone() }
    }

    pub fn of_source(self) -> FactKey {
        FactKey { kind: self, topic: TopicName::new("", "") }
    }

    /// Whether such a fact is a *remnant*: it is what remains of a topic, and outlasts a reset.
    pub fn is_remnant(self) -> bool {
        match self {
            FactKind::FirstListing
            | FactKind::FormerDestination
            | FactKind::Ledgers
            | FactKind::SeenTopics => false,
            FactKind::Forgotten
            | FactKind::KnownEnds
            | FactKind::Recopy
            | FactKind::Retired
            | FactKind::Leftover(_)
            | FactKind::Departures
            | FactKind::Discarded => true,
        }
    }
}

impl ControlState {
    pub fn facts(&self) -> impl Iterator<Item = (&FactKey, &Fact)> {
        self.facts.iter()
    }

    pub fn remnants(&self) -> impl Iterator<Item = (&FactKey, &Fact)> {
        self.facts().filter(|(key, _)| key.kind.is_remnant())
    }

    pub fn fact(&self, key: &FactKey) -> Option<&Fact> {
        self.facts.get(key)
    }

    /// Adds or replaces a fact about `topic`. Returns whether that has changed anything.
    pub fn set_fact(&mut self, topic: &TopicName, fact: Fact) -> bool {
        let key = fact.kind().of(topic);
        let is_new = self.facts.get(&key) != Some(&fact);
        self.facts.insert(key, fact);
        is_new
    }

    /// Returns whether there was such a fact.
    pub fn remove_fact(&mut self, key: &FactKey) -> bool {
        self.facts.remove(key).is_some()
    }

    pub fn remove_facts_of_kind(&mut self, kind: FactKind) {
        self.facts.retain(|key, _| key.kind != kind);
    }

    /// Records the position of `entry`, which a reset forgets.
    pub fn add_forgotten_position(&mut self, entry: &FeedState) {
        let created_at = entry.upstream_created_at;
        let mut offsets = match self.facts.remove(&FactKind::Forgotten.of(&entry.upstream)) {
            Some(Fact::Forgotten(known)) if known.created_at == created_at => known.offsets,
            _ => BTreeMap::new(),
        };
        offsets.insert(entry.partition, entry.position);
        self.set_fact(&entry.upstream, Fact::Forgotten(TopicOffsets { created_at, offsets }));
    }

    /// Where a partition of the upstream topic with this creation time stood before a reset.
    pub fn forgotten_position(
        &self,
        upstream: &TopicName,
        created_at: u64,
        partition: u32,
    ) -> Option<u64> {
        match self.fact(&FactKind::Forgotten.of(upstream))? {
            Fact::Forgotten(known) if known.created_at == created_at => {
                known.offsets.get(&partition).copied()
            }
            _ => None,
        }
    }

    /// The saved end offsets of an upstream topic, after the creation time of that topic.
    pub fn known_ends(&self, upstream: &TopicName) -> Option<(u64, &BTreeMap<u32, u64>)> {
        match self.fact(&FactKind::KnownEnds.of(upstream))? {
            Fact::KnownEnds(ends) => Some((ends.created_at, &ends.offsets)),
            _ => None,
        }
    }

    pub fn ledgers(&self, upstream: &TopicName) -> Option<&TopicLedgers> {
        match self.fact(&FactKind::Ledgers.of(upstream))? {
            Fact::Ledgers(saved) => Some(saved),
            _ => None,
        }
    }

    /// Replaces the ledgers and the known ends, and returns whether that has changed anything.
    pub fn set_ledgers(&mut self, upstream: &TopicName, saved: TopicLedgers) -> bool {
        let had_ends = self.remove_fact(&FactKind::KnownEnds.of(upstream));
        let has_changed = match saved.ledgers.is_empty() {
            true => self.remove_fact(&FactKind::Ledgers.of(upstream)),
            false => self.set_fact(upstream, Fact::Ledgers(saved)),
        };
        had_ends || has_changed
    }

    pub fn recopy(&self, upstream: &TopicName, partition: u32) -> Option<Recopy> {
        match self.fact(&FactKind::Recopy.of(upstream))? {
            Fact::Recopy(orders) => orders.get(&partition).copied(),
            _ => None,
        }
    }

    pub fn add_recopy(&mut self, upstream: &TopicName, partition: u32, order: Recopy) {
        let mut orders = match self.facts.remove(&FactKind::Recopy.of(upstream)) {
            Some(Fact::Recopy(orders)) => orders,
            _ => BTreeMap::new(),
        };
        orders.insert(partition, order);
        self.set_fact(upstream, Fact::Recopy(orders));
    }

    /// Withdraws the orders for the selected upstream partitions.
    pub fn cancel_recopies(&mut self, is_selected: impl Fn(&TopicName, u32) -> bool) {
        self.facts.retain(|key, fact| {
            let Fact::Recopy(orders) = fact else { return true };
            orders.retain(|partition, _| !is_selected(&key.topic, *partition));
            !orders.is_empty()
        });
    }

    /// Removes a partition from the facts that end when it has a position. Returns whether any of
    /// them had it.
    pub(super) fn remove_partition_facts(&mut self, upstream: &TopicName, partition: u32) -> bool {
        let mut has_changed = false;
        for kind in [FactKind::Forgotten, FactKind::Recopy, FactKind::KnownEnds] {
            let key = kind.of(upstream);
            let (had_partition, is_empty) = match self.facts.get_mut(&key) {
                Some(Fact::Forgotten(known) | Fact::KnownEnds(known)) => {
                    (known.offsets.remove(&partition).is_some(), known.offsets.is_empty())
                }
                Some(Fact::Recopy(orders)) => {
                    (orders.remove(&partition).is_some(), orders.is_empty())
                }
                _ => continue,
            };
            if is_empty {
                self.facts.remove(&key);
            }
            has_changed |= had_partition || is_empty;
        }
        has_changed
    }

    /// Removes the facts that last only while their topic has a position in `entries`.
    pub(super) fn remove_facts_without_position(&mut self, entries: &[FeedState]) {
        let saved: BTreeSet<_> = entries.iter().map(|entry| &entry.upstream).collect();
        self.facts.retain(|key, fact| match fact {
            Fact::Retired(_) => saved.contains(&key.topic),
            // The original of a leftover has no position, and `prune` needs its departure.
            Fact::Departures(it) => saved.contains(&key.topic) || it.explains(UNKNOWN_CREATION),
            _ => true,
        });
    }

    /// When a deleted upstream topic was retired.
    pub fn retired_at(&self, upstream: &TopicName) -> Option<u64> {
        match self.fact(&FactKind::Retired.of(upstream))? {
            Fact::Retired(since) => Some(*since),
            _ => None,
        }
    }

    /// Marks a topic as retired, or removes the mark. Returns whether that has changed anything.
    pub fn set_retired(&mut self, upstream: &TopicName, since: Option<u64>) -> bool {
        match since {
            Some(since) => self.set_fact(upstream, Fact::Retired(since)),
            None => self.remove_fact(&FactKind::Retired.of(upstream)),
        }
    }

    /// When a source with patterns first listed upstream. `initial_offset` does not apply to the
    /// topics that were created later.
    pub fn first_listing(&self) -> Option<u64> {
        match self.fact(&FactKind::FirstListing.of_source())? {
            Fact::FirstListing(at) => Some(*at),
            _ => None,
        }
    }

    pub fn set_first_listing(&mut self, at: u64) {
        self.facts.insert(FactKind::FirstListing.of_source(), Fact::FirstListing(at));
    }

    pub fn seen_topics(&self) -> Option<&SeenTopics> {
        match self.fact(&FactKind::SeenTopics.of_source())? {
            Fact::SeenTopics(seen) => Some(seen),
            _ => None,
        }
    }

    /// Returns whether that has changed anything.
    pub fn set_seen_topics(&mut self, seen: SeenTopics) -> bool {
        self.set_fact(&FactKind::SeenTopics.of_source().topic, Fact::SeenTopics(seen))
    }

    /// The topics that have left this upstream name.
    pub fn departures(&self, upstream: &TopicName) -> Departures {
        match self.fact(&FactKind::Departures.of(upstream)) {
            Some(Fact::Departures(departures)) => departures.clone(),
            _ => Departures::default(),
        }
    }

    /// Replaces them, and returns whether that has changed anything.
    pub fn set_departures(&mut self, upstream: &TopicName, departures: Departures) -> bool {
        if departures.is_empty() {
            return self.remove_fact(&FactKind::Departures.of(upstream));
        }
        self.set_fact(upstream, Fact::Departures(departures))
    }

    /// The creation time and the name of topics that the source has copied to.
    pub fn destinations(&self) -> BTreeSet<(u64, TopicName)> {
        let destination = |(key, fact): (&FactKey, &Fact)| match fact {
            Fact::FormerDestination { created_at } => Some((*created_at, key.topic.clone())),
            _ => None,
        };
        self.facts().filter_map(destination).collect()
    }

    /// Those and the destinations of `entries`, without the topics that `entries` are copied from.
    pub fn destinations_with(&self, entries: &[FeedState]) -> BTreeSet<(u64, TopicName)> {
        let mut all = self.destinations();
        all.extend(entries.iter().map(|it| (it.downstream_created_at, it.downstream.clone())));
        for entry in entries {
            all.remove(&(entry.upstream_created_at, entry.upstream.clone()));
        }
        all
    }

    pub fn set_destinations(&mut self, destinations: impl Iterator<Item = (u64, TopicName)>) {
        self.remove_facts_of_kind(FactKind::FormerDestination);
        for (created_at, name) in destinations.take(MAX_DESTINATIONS) {
            self.set_fact(&name, Fact::FormerDestination { created_at });
        }
    }

    /// The leftover in the former copy of this name.
    pub fn leftover(&self, copy: &TopicName) -> Option<Leftover> {
        LeftoverKind::ALL.into_iter().find_map(|kind| {
            match self.fact(&FactKind::Leftover(kind).of(copy))? {
                Fact::Leftover(leftover) => Some(leftover.clone()),
                _ => None,
            }
        })
    }

    pub fn leftovers(&self) -> BTreeMap<TopicName, Leftover> {
        let names = self.facts.keys().map(|key| &key.topic);
        names.filter_map(|name| Some((name.clone(), self.leftover(name)?))).collect()
    }

    /// Replaces the leftover of this name, or with `None` removes it.
    pub fn set_leftover(&mut self, copy: &TopicName, leftover: Option<Leftover>) {
        for kind in LeftoverKind::ALL {
            self.remove_fact(&FactKind::Leftover(kind).of(copy));
        }
        if let Some(leftover) = leftover {
            self.set_fact(copy, Fact::Leftover(leftover));
        }
    }
}
