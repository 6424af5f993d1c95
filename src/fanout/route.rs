//! Routes a row to its destination. The part that depends only on the table is computed once per
//! relation version ([`Router::bind`]). A row then costs two column reads and one lookup in the
//! destination table, whose record caches the admission verdict.
//!
//! `by_table` takes precedence over the columns. A NULL or missing column selects the default
//! stream or topic. If no rule applies, `on_missing_destination` decides.

mod key;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) use self::key::CHOSEN_KEY;
use self::key::Key;
use super::admission::{Disposition, Reason, disposition, judge};
use super::dead_letter::Origin;
use super::destinations::{DestId, Destinations, Standing};
use super::naming::{Conversion, Named, RoutingColumn, RoutingColumns, Stripped};
use super::partition::{self, PartitionRequest};
use super::transform::Transforms;
use crate::batch::TopicName;
use crate::config::{
    AdmissionPlan, DeliveryPlan, KeyEncoding, OnMissingDestination, PartitionBy, RoutingPlan,
};

/// A row's columns as text, by position.
pub trait Columns {
    /// The text of a column; `None` for NULL and for a value the row does not carry.
    fn text(&self, index: usize) -> Option<&[u8]>;

    /// The texts of two columns.
    fn two_texts(&self, indexes: [Option<usize>; 2]) -> [Option<&[u8]>; 2] {
        indexes.map(|index| index.and_then(|index| self.text(index)))
    }
}

/// The routing, resolved for one relation version.
#[derive(Clone, Debug)]
pub struct BoundRoute {
    place: Place,
    /// The destination of every row, unless it comes from the row's columns.
    meant: Option<TopicName>,
    key: Key,
    stripped: Vec<usize>,
    pub(super) columns: RoutingColumns,
    pub(super) origin: Option<Arc<Origin>>,
}

impl BoundRoute {
    /// Positions of the columns that stay out of the payload, ascending, if the row has a value in
    /// each and goes to the destination that they name.
    pub fn stripped(&self) -> &[usize] {
        &self.stripped
    }

    /// Those of them that have a value in this row.
    #[inline]
    pub(super) fn stripped_of(&self, row: &Named<impl Columns>) -> Stripped {
        if self.stripped.is_empty() { Stripped::default() } else { self.columns.carried(row) }
    }

    /// The position and name of each column that decides where a row goes.
    pub(crate) fn columns_read(&self) -> impl Iterator<Item = (usize, &str)> {
        self.columns.all()
    }

    /// The same route for a relation in which the text of some columns is not their name.
    pub(crate) fn with_conversions(
        mut self,
        conversion_at: impl Fn(usize) -> Option<Conversion>,
    ) -> BoundRoute {
        self.columns.set_conversions(conversion_at);
        let columns = self.columns.clone();
        let route = match &mut self.place {
            Place::Transformed(untransformed, _) => untransformed,
            _ => &mut self,
        };
        if let Place::Columns { stream, topic } = &mut route.place {
            [*stream, *topic] = columns.name_positions();
        }
        route.columns = columns;
        self
    }

    /// The source's transforms, and the route of a message for which they choose none.
    #[inline]
    pub(super) fn transforms(&self) -> Option<(&BoundRoute, &Transforms)> {
        let Place::Transformed(untransformed, transforms) = &self.place else { return None };
        Some((untransformed, transforms))
    }

    /// A route with neither a key nor stripped columns.
    fn fixed(verdict: Verdict, meant: Option<&TopicName>) -> BoundRoute {
        let (place, meant) = (Place::Fixed(verdict), meant.cloned());
        let (stripped, columns) = Default::default();
        BoundRoute { place, meant, key: Key::None, stripped, columns, origin: None }
    }

    /// The same route with the key that every message of the source has, if there is one.
    fn with_source_key(self, plan: &DeliveryPlan) -> BoundRoute {
        let key = Key::Column { index: 0, encoding: KeyEncoding::KeyU32 };
        if plan.is_keyed { BoundRoute { key, ..self } } else { self }
    }

    /// The same route for a message after the transforms, which may have chosen its key.
    fn with_chosen_key(self, plan: &DeliveryPlan) -> BoundRoute {
        match plan.partition_key() {
            Some(_) => BoundRoute { key: Key::Chosen(Box::new(self.key)), ..self },
            None => self,
        }
    }

    /// Which partition a row asks for.
    #[inline(always)]
    pub fn wish(&self, row: &impl Columns) -> PartitionRequest {
        match self.key {
            Key::None => PartitionRequest::Balanced,
            _ => self.key.request(row),
        }
    }

    /// Positions of the columns that routing reads: their values must be text.
    pub fn reads(&self) -> impl Iterator<Item = usize> {
        self.columns_read().map(|(index, _)| index)
    }
}

#[derive(Clone, Debug)]
#[repr(u8)] // a plain tag is cheaper to test for each row than one packed into a field
enum Place {
    /// The same for every row.
    Fixed(Verdict),
    /// Read from the row; the default where a part is absent.
    Columns { stream: Option<usize>, topic: Option<usize> },
    /// The transforms come first, and may choose another route than this one.
    Transformed(Box<BoundRoute>, Arc<Transforms>),
}

/// The admission verdict for a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The destination has a record, which holds its admission status.
    Record(DestId),
    /// Refused without a record: its messages are dropped or become dead target.
    Refused(Reason, Disposition),
    /// No destination, by policy.
    Missing(OnMissingDestination),
}

/// Which group of a destination a row joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChoice {
    /// This partition.
    Partition(u32),
    /// A partition that is resolved once the topic's partitions are known.
    Later(PartitionRequest),
}

/// Where a row goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routed {
    /// To this destination.
    Destination(DestId, KeyChoice),
    /// The row is written for this destination like any other, and is held there.
    Held(DestId, KeyChoice, Reason),
    /// The row has no destination and is held.
    Unmatched(DestId),
    /// To the dead-letter topic, with the headers of [`super::admission::dead_letter_headers`].
    DeadLetter(DestId, Reason),
    /// The row is counted and discarded. `None` means that it had no destination.
    Dropped(Option<Reason>),
}

/// A routing column has disappeared from a table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "table {table} has no column {column:?} any more, which {key} of the source names; put it \
     back, or name the table's destination in by_table or another {key}, and restart"
)]
pub struct RouteError {
    /// Schema and name.
    pub table: String,
    /// The column.
    pub column: String,
    /// The configuration key that names the column.
    pub key: &'static str,
}

/// Messages by routing outcome, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteCounters {
    /// Not sent to their destination, by [`Reason::index`].
    pub rejected: [u64; Reason::ALL.len()],
    /// Without a destination of their own, gone to the default.
    pub unmatched_default: u64,
    /// Without a destination, dropped.
    pub unmatched_drop: u64,
    /// Without a destination, held.
    pub unmatched_error: u64,
}

/// Routes the rows of one source.
#[derive(Debug)]
pub struct Router {
    plan: Arc<DeliveryPlan>,
    /// Routing columns that a table had, by schema and name.
    seen: BTreeMap<(String, String), BTreeSet<String>>,
    dead_letter: Option<DestId>,
    /// The dead-letter record, if the lists do not admit that topic. No row may be routed to it
    /// directly.
    reserved: Option<(DestId, Reason)>,
    pub(super) counters: RouteCounters,
    transforms: Option<Arc<Transforms>>,
}

impl Router {
    /// Reserves records for the destinations that the plan names, so that rows cannot use up the
    /// limit and leave the default without one.
    pub(crate) fn with_plan(plan: Arc<DeliveryPlan>, table: &mut Destinations) -> Router {
        for name in plan.literals() {
            let dest = table.admit(&name.stream, &name.topic);
            if let Some(dest) = dest.filter(|_| plan.routing.default.as_ref() == Some(&name)) {
                table.mark_unused(dest);
            }
        }
        let admission = &plan.routing.admission;
        let target = admission.dead_letter.as_ref();
        let dead_letter = target.and_then(|to| table.admit(&to.stream, &to.topic));
        let refusal =
            target.and_then(|to| judge(admission, to.stream.as_bytes(), to.topic.as_bytes()).err());
        let (reserved, counters) = (dead_letter.zip(refusal), RouteCounters::default());
        let mut bind = |to: Option<&TopicName>| match to {
            Some(name) => {
                let (stream, topic) = (name.stream.as_bytes(), name.topic.as_bytes());
                BoundRoute::fixed(admit(admission, table, stream, topic), to)
            }
            None => BoundRoute::fixed(Verdict::Missing(OnMissingDestination::Default), None),
        };
        let bind = |to: Option<&TopicName>| bind(to).with_source_key(&plan).with_chosen_key(&plan);
        let transforms =
            (!plan.transforms.is_empty()).then(|| Arc::new(Transforms::new(plan.clone(), bind)));
        Router { plan, seen: BTreeMap::new(), dead_letter, reserved, counters, transforms }
    }

    /// Remembers the routing columns that tables had before this start.
    pub fn remember(&mut self, tables: impl IntoIterator<Item = ((String, String), Vec<String>)>) {
        for (table, columns) in tables {
            self.seen.entry(table).or_default().extend(columns);
        }
    }

    /// Lets the tables of this schema lose their routing columns.
    pub(crate) fn forget(&mut self, schema: &str) {
        self.seen.retain(|table, _| table.0 != schema);
    }

    /// Every table seen that had a column that the plan routes by, with those columns.
    pub fn routed(&self) -> impl Iterator<Item = (&(String, String), Vec<String>)> {
        let RoutingPlan { topic_column, stream_column, partition_key_column, .. } =
            &self.plan.routing;
        let named = [topic_column, stream_column, partition_key_column];
        let of_plan = move |table, columns: &BTreeSet<String>| {
            let counts = |column: &&String| named.iter().any(|name| name.as_ref() == Some(column));
            let kept: Vec<String> = columns.iter().filter(counts).cloned().collect();
            (!kept.is_empty()).then_some((table, kept))
        };
        self.seen.iter().filter_map(move |(table, columns)| of_plan(table, columns))
    }

    /// The routing outcomes so far.
    pub fn counters(&self) -> &RouteCounters {
        &self.counters
    }

    /// The dead-letter topic.
    pub fn dead_letter(&self) -> Option<DestId> {
        self.dead_letter
    }

    /// Counts a message that could not be sent for a reason found after routing.
    pub fn reject(&mut self, reason: Reason) {
        self.counters.rejected[reason.index()] += 1;
    }

    /// The route of a relation: its columns with whether they belong to the key.
    pub fn bind(
        &mut self,
        table: &mut Destinations,
        schema: &str,
        name: &str,
        columns: &[(&str, bool)],
    ) -> Result<BoundRoute, RouteError> {
        let plan = self.plan.clone();
        let routing = &plan.routing;
        let mut find = |key: &'static str, column: &Option<String>| -> Result<_, RouteError> {
            let Some(column) = column else { return Ok(None) };
            let index = columns.iter().position(|(name, _)| *name == column);
            let place = (schema.to_owned(), name.to_owned());
            if index.is_some() {
                self.seen.entry(place).or_default().insert(column.clone());
            } else if self.seen.get(&place).is_some_and(|seen| seen.contains(column)) {
                let (table, column) = (format!("{schema}.{name}"), column.clone());
                return Err(RouteError { table, column, key });
            }
            Ok(index)
        };
        let by_table = routing.by_table.iter().find(|(table, _)| table.is(schema, name));
        let fixed = by_table.map(|(_, to)| to).or(routing.bound.as_ref());
        let topic = find("topic_column", &routing.topic_column);
        let stream = find("stream_column", &routing.stream_column);
        let key_column = find("partition_key_column", &routing.partition_key_column);
        // A table with a fixed destination ignores the topic and stream columns. One in by_table
        // may also lose its key column.
        let (topic, stream) = match fixed {
            Some(_) => (None, None),
            None => (topic?, stream?),
        };
        let key_column = if by_table.is_some() { key_column.unwrap_or(None) } else { key_column? };
        let (place, meant) = match fixed {
            Some(to) => (Place::Fixed(self.admit(table, to)), Some(to)),
            None if routing.topic_column.is_some() || routing.stream_column.is_some() => {
                (Place::Columns { stream, topic }, None)
            }
            None => {
                let missing = Verdict::Missing(routing.on_missing_destination);
                (Place::Fixed(missing), routing.default.as_ref())
            }
        };
        let key = match (key_column, routing.partition_by) {
            (Some(index), _) => Key::Column { index, encoding: routing.partition_key_encoding },
            (None, PartitionBy::Identity) => {
                let keys = columns.iter().enumerate().filter(|(_, (_, is_key))| *is_key);
                Key::Identity(keys.map(|(index, _)| index).collect())
            }
            (None, PartitionBy::Balanced) => Key::None,
        };
        let mut stripped: Vec<usize> =
            if routing.strip { topic.into_iter().chain(stream).collect() } else { Vec::new() };
        stripped.sort_unstable();
        stripped.dedup();
        let column = |index: usize| RoutingColumn::new(index, columns[index].0);
        let columns = RoutingColumns {
            names: [stream.map(column), topic.map(column)],
            key: key.indexes().iter().copied().map(column).collect(),
        };
        let (meant, origin) = (meant.cloned(), Origin::of_table(schema, name));
        Ok(self.with_transforms(BoundRoute { place, meant, key, stripped, columns, origin }))
    }

    /// The route of a message that names its destination. With `key`, column 0 has its key.
    pub(super) fn bind_own(
        &self,
        table: &mut Destinations,
        to: &TopicName,
        key: Option<KeyEncoding>,
    ) -> BoundRoute {
        let route = BoundRoute::fixed(self.admit(table, to), Some(to));
        let key = key.map_or(Key::None, |encoding| Key::Column { index: 0, encoding });
        self.with_transforms(BoundRoute { key, ..route })
    }

    fn with_transforms(&self, route: BoundRoute) -> BoundRoute {
        let route = route.with_source_key(&self.plan);
        let Some(transforms) = self.transforms.clone() else { return route };
        let untransformed = Box::new(route.clone().with_chosen_key(&self.plan));
        BoundRoute { place: Place::Transformed(untransformed, transforms), ..route }
    }

    /// The record for a message that the route transform cannot read because of its size: the
    /// default destination, or that of the messages without one. `None` without that transform.
    pub(super) fn unreadable(&self, table: &mut Destinations) -> Option<DestId> {
        let default = &self.plan.route()?.default;
        let default = default.as_ref().and_then(|to| table.admit(&to.stream, &to.topic));
        Some(default.unwrap_or_else(|| table.nowhere()))
    }

    /// The stream and topic that a row requests, valid or not, for the headers of a dead letter.
    pub fn meant<'r>(
        &'r self,
        bound: &'r BoundRoute,
        row: &'r impl Columns,
    ) -> (&'r [u8], &'r [u8]) {
        let bound = bound.transforms().map_or(bound, |(route, _)| route);
        let usual = bound.meant.as_ref().or(self.plan.routing.default.as_ref());
        let usual =
            usual.map_or((&[][..], &[][..]), |to| (to.stream.as_bytes(), to.topic.as_bytes()));
        let Place::Columns { stream, topic } = &bound.place else { return usual };
        let own = |index: &Option<usize>| index.and_then(|index| row.text(index));
        (own(stream).unwrap_or(usual.0), own(topic).unwrap_or(usual.1))
    }

    /// The fast path of [`Router::route`], for the common row that needs no decision and no
    /// counter. With `None`, the caller must use `route`.
    #[inline(always)]
    pub fn settled(
        &self,
        table: &Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Option<(DestId, u32)> {
        let dest = match bound.place {
            Place::Fixed(Verdict::Record(dest)) => dest,
            Place::Fixed(_) | Place::Transformed(..) => return None,
            Place::Columns { stream, topic } => {
                let RoutingPlan { default, topic_column, stream_column, .. } = &self.plan.routing;
                let unless =
                    |column: &Option<String>| default.as_ref().filter(|_| column.is_none());
                let [stream, topic] = row.two_texts([stream, topic]);
                table.find(
                    stream.or_else(|| Some(unless(stream_column)?.stream.as_bytes()))?,
                    topic.or_else(|| Some(unless(topic_column)?.topic.as_bytes()))?,
                )?
            }
        };
        if self.reserved_for(dest).is_some() {
            return None;
        }
        let record = table.at(dest);
        let count =
            record.partitions().filter(|_| record.is_live() && !record.breaker.is_open())?;
        match choose(bound.wish(row), Some(count), record.turn) {
            KeyChoice::Partition(partition) if partition < count => Some((dest, partition)),
            _ => None,
        }
    }

    /// Routes a row and counts the outcome.
    pub fn route(
        &mut self,
        table: &mut Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Routed {
        let verdict = match &bound.place {
            Place::Fixed(verdict) => *verdict,
            Place::Columns { stream, topic } => self.read(table, row, *stream, *topic),
            Place::Transformed(untransformed, _) => return self.route(table, untransformed, row),
        };
        let verdict = match verdict {
            Verdict::Missing(OnMissingDestination::Default) => {
                self.counters.unmatched_default += 1;
                let default = self.plan.routing.default.as_ref();
                default.map_or(verdict, |to| self.admit(table, to))
            }
            other => other,
        };
        match verdict {
            Verdict::Record(dest) => {
                table.mark_used(dest);
                self.towards(table, dest, bound, row)
            }
            Verdict::Refused(reason, policy) => self.refuse(reason, policy),
            Verdict::Missing(OnMissingDestination::Error) => {
                self.counters.unmatched_error += 1;
                Routed::Unmatched(table.nowhere())
            }
            Verdict::Missing(_) => {
                self.counters.unmatched_drop += 1;
                Routed::Dropped(None)
            }
        }
    }

    /// Whether the row names a place that admission never lets a message reach.
    pub(super) fn is_unreachable(
        &self,
        table: &Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> bool {
        let (stream, topic) = self.meant(bound, row);
        let count = table.find(stream, topic).and_then(|dest| table.at(dest).partitions());
        let count = count.unwrap_or(partition::MOST_PARTITIONS);
        matches!(bound.wish(row), PartitionRequest::Id(id) if id >= count)
            || judge(&self.plan.routing.admission, stream, topic).is_err()
    }

    /// Why a row may not select this record directly.
    #[inline(always)]
    fn reserved_for(&self, dest: DestId) -> Option<Reason> {
        self.reserved.filter(|(target, _)| *target == dest).map(|(_, reason)| reason)
    }

    /// Chooses the partition for a row whose destination has a record, and applies admission.
    fn towards(
        &mut self,
        table: &Destinations,
        dest: DestId,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Routed {
        if let Some(reason) = self.reserved_for(dest) {
            return self.refuse(reason, Disposition::DeadLetter);
        }
        let record = table.at(dest);
        let choice = choose(bound.wish(row), record.partitions(), record.turn);
        let reason = match record.standing {
            Standing::Live if record.breaker.is_open() => Some(Reason::CircuitOpen),
            Standing::Live => None,
            Standing::Refused(reason) => Some(reason),
            Standing::Nowhere => return Routed::Unmatched(dest),
        };
        let is_outside = matches!((choice, record.partitions()),
            (KeyChoice::Partition(id), Some(count)) if id >= count);
        let outside = is_outside.then_some(Reason::PartitionIdOutOfRange);
        let Some(reason) = reason.or(outside) else {
            return Routed::Destination(dest, choice);
        };
        match disposition(&self.plan.routing.admission, reason) {
            Disposition::Keep => {
                self.reject(reason);
                Routed::Held(dest, choice, reason)
            }
            policy => self.refuse(reason, policy),
        }
    }

    fn read(
        &mut self,
        table: &mut Destinations,
        row: &impl Columns,
        stream: Option<usize>,
        topic: Option<usize>,
    ) -> Verdict {
        let RoutingPlan { default, topic_column, stream_column, .. } = &self.plan.routing;
        // A plan has no column without a default.
        let Some(default) = default else {
            return Verdict::Missing(OnMissingDestination::Error);
        };
        let [own_stream, own_topic] = row.two_texts([stream, topic]);
        let lacks_topic = topic_column.is_some() && own_topic.is_none();
        let lacks_stream = stream_column.is_some() && own_stream.is_none();
        self.counters.unmatched_default += u64::from(lacks_topic || lacks_stream);
        let stream = own_stream.unwrap_or(default.stream.as_bytes());
        let topic = own_topic.unwrap_or(default.topic.as_bytes());
        admit(&self.plan.routing.admission, table, stream, topic)
    }

    fn admit(&self, table: &mut Destinations, to: &TopicName) -> Verdict {
        let admission = &self.plan.routing.admission;
        admit(admission, table, to.stream.as_bytes(), to.topic.as_bytes())
    }

    fn refuse(&mut self, reason: Reason, policy: Disposition) -> Routed {
        self.reject(reason);
        let to = self.dead_letter.filter(|_| policy == Disposition::DeadLetter);
        to.map_or(Routed::Dropped(Some(reason)), |dest| Routed::DeadLetter(dest, reason))
    }
}

/// Finds these names in the table, or checks new names against the admission lists.
fn admit(plan: &AdmissionPlan, table: &mut Destinations, stream: &[u8], topic: &[u8]) -> Verdict {
    if let Some(dest) = table.find(stream, topic) {
        return Verdict::Record(dest);
    }
    let admitted = judge(plan, stream, topic).and_then(|(stream, topic)| {
        table.admit(stream, topic).map(Verdict::Record).ok_or(Reason::Cap)
    });
    admitted.unwrap_or_else(|reason| match disposition(plan, reason) {
        Disposition::Keep => Verdict::Record(table.refuse(stream, topic, reason)),
        policy => Verdict::Refused(reason, policy),
    })
}

/// Resolves a request for a topic of `partitions`. An out-of-range id is returned for the caller to
/// refuse. All balanced messages of a batch go to the partition of the round-robin `turn`, so that
/// they stay in row order.
pub fn choose(request: PartitionRequest, partitions: Option<u32>, turn: u32) -> KeyChoice {
    match (request, partitions) {
        (_, None) => KeyChoice::Later(request),
        (PartitionRequest::Balanced, Some(count)) => {
            KeyChoice::Partition(partition::among(turn, count))
        }
        (PartitionRequest::Hash(hash), Some(count)) => {
            KeyChoice::Partition(partition::among(hash, count))
        }
        (PartitionRequest::Id(id), Some(_)) => KeyChoice::Partition(id),
    }
}

#[cfg(test)]
mod tests;
