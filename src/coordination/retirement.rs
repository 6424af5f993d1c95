//! Retires and discards the records of a mirrored topic that upstream has deleted.
//!
//! Each of the two has a *mark*, which is a record under a reserved name. The partitions of a
//! retired topic no longer count as units. They keep an owner, because only a feed can notice that
//! the copy has lost messages, but they are balanced apart from the units.
//!
//! The partitions of a discarded topic are released. Any member then deletes their records, and
//! the marks last, so that no new copy begins beside an old position.
//!
//! The members also pool what they have seen of a topic's departure, so that the proof of one is
//! enough.

use std::collections::BTreeSet;

use super::store::{MAX_OPERATIONS, Revision, Txn, Write};
use super::view::UnitKeys;
use super::{Key, Record, Unit, View};
use crate::batch::{SourceKey, TopicName};
use crate::statefile::FeedState;
use crate::statefile::control::{ControlState, FactKind, TopicPair};
use crate::statefile::departures::{Departures, SeenTopics};

fn retirement_mark(source: &SourceKey, upstream: &TopicName) -> Unit {
    Unit::of_fact(source, &FactKind::Retired.of(upstream))
}

fn departures_unit(source: &SourceKey, upstream: &TopicName) -> Unit {
    Unit::of_fact(source, &FactKind::Departures.of(upstream))
}

/// This record is empty, so no export carries it.
fn discard_mark(source: &SourceKey, upstream: &TopicName) -> Unit {
    Unit::of_fact(source, &FactKind::Discarded.of(upstream))
}

/// The source and the upstream topic, if `key` is the mark of a discarded topic.
pub(crate) fn discarded_by(key: &Key) -> Option<(&SourceKey, &TopicName)> {
    let Key::State(unit) = key else { return None };
    let (_, upstream) = unit.topic.as_ref()?;
    (unit.fact_key()?.kind == FactKind::Discarded).then_some((&unit.source, upstream))
}

/// The marked topics of all sources.
#[derive(Default)]
pub(crate) struct TopicMarks<'a> {
    retired: BTreeSet<(&'a SourceKey, &'a TopicName)>,
    discarded: BTreeSet<(&'a SourceKey, &'a TopicName)>,
}

impl<'a> TopicMarks<'a> {
    pub fn of(view: &'a View) -> TopicMarks<'a> {
        let mut marks = TopicMarks::default();
        for source in view.headers.keys() {
            marks.retired.extend(marked(view, source, FactKind::Retired).map(|it| (source, it)));
            let discarded = marked(view, source, FactKind::Discarded);
            marks.discarded.extend(discarded.map(|it| (source, it)));
        }
        marks
    }

    pub fn is_discarded(&self, unit: &Unit) -> bool {
        unit.topic.as_ref().is_some_and(|(name, _)| self.discarded.contains(&(&unit.source, name)))
    }

    /// Whether the unit's topic is retired or discarded.
    pub fn has_ended(&self, unit: &Unit) -> bool {
        let is_retired = |(name, _): &TopicPair| self.retired.contains(&(&unit.source, name));
        unit.topic.as_ref().is_some_and(is_retired) || self.is_discarded(unit)
    }
}

/// The upstream topics that have a mark of this kind.
fn marked<'a>(
    view: &'a View,
    source: &'a SourceKey,
    kind: FactKind,
) -> impl Iterator<Item = &'a TopicName> {
    let units = view.units_copied_from(source, kind.reserved_upstream());
    units.filter_map(|(unit, _)| Some(&unit.topic.as_ref()?.1))
}

/// A write of one record, which is given up if a record that it was decided from has changed.
#[derive(Debug)]
pub(crate) struct Edit {
    pub(super) unit: Unit,
    /// `None` deletes the record.
    record: Option<Record>,
    decided_from: Vec<(Unit, Revision)>,
}

impl Edit {
    pub(super) fn into_txn(self, view: &View) -> Option<Txn> {
        let mut conditions = vec![view.header_condition(&self.unit.source)];
        for (unit, revision) in self.decided_from {
            if view.record_revision(&unit) != revision {
                return None;
            }
            conditions.push((Key::State(unit), revision));
        }
        let write = match self.record {
            Some(record) => Write::Put(Key::State(self.unit), record.encode(), None),
            None => Write::Delete(Key::State(self.unit)),
        };
        Some(Txn { conditions, writes: vec![write] })
    }
}

/// What the record of a fact holds. It is empty if the record is absent or cannot be read.
fn read_fact(view: &View, unit: &Unit) -> ControlState {
    let record = view.slot(unit).and_then(|slot| slot.record.as_ref());
    record.and_then(|(_, bytes)| Record::read(unit, bytes).ok()).unwrap_or_default().control
}

/// Replaces the record of a fact, or deletes it if `control` is empty.
fn replace_fact(view: &View, unit: Unit, control: ControlState) -> Edit {
    let decided_from = vec![(unit.clone(), view.record_revision(&unit))];
    let record = (!control.is_empty()).then_some(Record { control, file: None });
    Edit { unit, record, decided_from }
}

/// Writes a listing if etcd has other topics, or if it has another server run and `is_new_run`.
pub(crate) fn share_seen_topics(
    view: &View,
    source: &SourceKey,
    seen: &SeenTopics,
    is_new_run: bool,
) -> Option<Edit> {
    let unit = Unit::of_fact(source, &FactKind::SeenTopics.of_source());
    let mut shared = read_fact(view, &unit);
    let is_due = is_new_run || shared.seen_topics().is_none_or(|it| it.topics != seen.topics);
    (is_due && shared.set_seen_topics(seen.clone())).then(|| replace_fact(view, unit, shared))
}

/// What etcd has of one topic.
pub(crate) struct SharedTopic<'a> {
    pub view: &'a View,
    pub source: &'a SourceKey,
    pub topic: TopicPair,
}

impl SharedTopic<'_> {
    fn records(&self) -> impl Iterator<Item = (&Unit, &[u8])> {
        let units = self.view.units_copied_from(self.source, self.topic.0.clone());
        let units = units.filter(|(unit, _)| unit.topic.as_ref() == Some(&self.topic));
        units.filter_map(|(unit, keys)| Some((unit, &*keys.record.as_ref()?.1)))
    }

    pub fn has_records(&self) -> bool {
        self.records().next().is_some()
    }

    /// The positions of its partitions.
    pub fn entries(&self) -> Vec<FeedState> {
        let records = self.records().filter_map(|(unit, bytes)| Record::read(unit, bytes).ok());
        records.filter_map(|record| record.entry().cloned()).collect()
    }

    pub fn is_retired(&self) -> bool {
        self.view.record_revision(&retirement_mark(self.source, &self.topic.0)) != 0
    }

    pub fn is_discarded(&self) -> bool {
        self.view.record_revision(&discard_mark(self.source, &self.topic.0)) != 0
    }

    /// Marks the topic as retired since this time, unless it has a mark or no records.
    pub fn retire(&self, since: u64) -> Option<Edit> {
        if self.is_retired() || self.is_discarded() || !self.has_records() {
            return None;
        }
        let mut record = Record::default();
        record.control.set_retired(&self.topic.0, Some(since));
        Some(self.mark(retirement_mark(self.source, &self.topic.0), record))
    }

    /// Removes that mark, if the topic has it.
    pub fn revive(&self) -> Option<Edit> {
        self.is_retired().then(|| self.remove(retirement_mark(self.source, &self.topic.0)))
    }

    /// Adds a member's `own` departures to those in etcd, and removes that of the `listed` topic.
    pub fn share_departures(&self, own: &Departures, listed: Option<u64>) -> Option<Edit> {
        let upstream = &self.topic.0;
        let unit = departures_unit(self.source, upstream);
        let mut shared = read_fact(self.view, &unit);
        let mut departures = shared.departures(upstream);
        departures.merge(own);
        listed.into_iter().for_each(|present| departures.remove(present));
        let is_due = shared.set_departures(upstream, departures)
            && self.has_records()
            && !self.is_discarded();
        is_due.then(|| replace_fact(self.view, unit, shared))
    }

    /// Begins to discard the topic's records, unless that has begun.
    pub fn discard(&self) -> Option<Edit> {
        let mark = discard_mark(self.source, &self.topic.0);
        (!self.is_discarded()).then(|| self.mark(mark, Record::default()))
    }

    /// Removes the record of a partition that this member owns, and that has no position.
    pub fn remove_start(&self, partition: u32) -> Edit {
        self.remove(Unit::of_topic(self.source, self.topic.clone(), Some(partition)))
    }

    fn mark(&self, unit: Unit, record: Record) -> Edit {
        let units = self.records().map(|(unit, _)| unit).take(MAX_OPERATIONS / 2).chain([&unit]);
        let decided_from = units.map(|it| (it.clone(), self.view.record_revision(it))).collect();
        Edit { unit, record: Some(record), decided_from }
    }

    fn remove(&self, unit: Unit) -> Edit {
        let decided_from = vec![(unit.clone(), self.view.record_revision(&unit))];
        Edit { unit, record: None, decided_from }
    }
}

/// The next deletion of records of a discarded topic whose partitions have all been released.
pub(super) fn poll_deletion(view: &View, source: &SourceKey) -> Option<Txn> {
    let units_of = |upstream: &TopicName| view.units_copied_from(source, upstream.clone());
    let is_free = |(_, keys): (&Unit, &UnitKeys)| keys.owner.is_none();
    let mut discarded = marked(view, source, FactKind::Discarded);
    let upstream = discarded.find(|upstream| units_of(upstream).all(is_free))?;
    let mark = discard_mark(source, upstream);
    let is_marked = (Key::State(mark.clone()), view.record_revision(&mark));
    let mut txn =
        Txn { conditions: vec![view.header_condition(source), is_marked], writes: vec![] };
    let units = units_of(upstream).map(|(unit, _)| unit.clone());
    let orders = Unit::of_fact(source, &FactKind::Recopy.of(upstream));
    let marks =
        [orders, departures_unit(source, upstream), retirement_mark(source, upstream), mark];
    for unit in units.chain(marks).take(MAX_OPERATIONS - 2) {
        txn.conditions.push((Key::Owner(unit.clone()), 0));
        txn.writes.push(Write::Delete(Key::State(unit)));
    }
    Some(txn)
}
