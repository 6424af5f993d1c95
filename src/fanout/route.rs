//! Routes a row to its destination. The part that depends only on the table is computed once per
//! relation version ([`Router::bind`]). A row then costs two column reads and one lookup in the
//! destination table, whose entry caches the result of admission.
//!
//! `by_table` takes precedence over the columns. A NULL or missing column selects the default
//! stream or topic, and so does a blank one that would otherwise be held. If no rule applies,
//! `on_missing_destination` decides.

mod pinned;
#[cfg(test)]
mod released_results;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::admission::{Disposition, Reason, disposition, judge};
use super::dead_letter::RouteOrigin;
use super::destinations::{DestId, Destinations, Standing};
use super::naming::{
    NameConversion, Named, RoutingColumn, RoutingColumns, Stripped, TOPIC_OF_VALUE, is_blank,
};
use super::partition::{self, PartitionRequest};
use super::transform::Transforms;
use crate::batch::TopicName;
use crate::config::{
    AdmissionPlan, DeliveryPlan, KeyEncoding, OnMissingDestination, PartitionBy, RoutingPlan,
    ValueTemplate,
};

/// Gives routing the text of a row's columns, by column index.
pub trait Columns {
    /// The text of a column; `None` for NULL and for a value the row does not carry.
    fn text(&self, index: usize) -> Option<&[u8]>;

    /// The texts of two columns.
    fn two_texts(&self, indexes: [Option<usize>; 2]) -> [Option<&[u8]>; 2] {
        indexes.map(|index| index.and_then(|index| self.text(index)))
    }
}

/// The routing rules as they apply to one version of a table, with column names resolved to column
/// indexes.
#[derive(Clone, Debug)]
pub struct BoundRoute {
    destination_rule: DestinationRule,
    /// The destination of every row, or `None` if each row names its own in its columns.
    fixed_destination: Option<TopicName>,
    partition_key_rule: PartitionKeyRule,
    stripped: Vec<usize>,
    pub(super) routing_columns: RoutingColumns,
    pub(super) dead_letter_origin: Option<Arc<RouteOrigin>>,
}

impl BoundRoute {
    /// The indexes of the routing columns that `strip` removes from the payload, in ascending
    /// order. They are removed only if the row has a value in each and goes to the destination that
    /// they name.
    pub fn stripped(&self) -> &[usize] {
        &self.stripped
    }

    /// The routing columns that `strip` removes from this row's payload: those of
    /// [`BoundRoute::stripped`] that have a value in the row.
    #[inline]
    pub(super) fn stripped_columns_of_row(&self, row: &Named<impl Columns>) -> Stripped {
        if self.stripped.is_empty() {
            Stripped::default()
        } else {
            self.routing_columns.carried(row)
        }
    }

    /// The index and name of each column that decides where a row goes.
    pub(crate) fn columns_read_by_routing(&self) -> impl Iterator<Item = (usize, &str)> {
        self.routing_columns.all()
    }

    /// Sets how the text of a routing column is turned into a stream or topic name, for column
    /// types whose text cannot be used as it is.
    pub(crate) fn with_name_conversions(
        mut self,
        conversion_at: impl Fn(usize) -> Option<NameConversion>,
    ) -> BoundRoute {
        self.routing_columns.set_conversions(conversion_at);
        let columns = self.routing_columns.clone();
        let route = match &mut self.destination_rule {
            DestinationRule::Transformed(untransformed, _) => untransformed,
            _ => &mut self,
        };
        if let DestinationRule::Columns { stream, topic } = &mut route.destination_rule {
            [*stream, *topic] = columns.name_positions();
        }
        route.routing_columns = columns;
        self
    }

    /// The source's transforms, and the route of a message for which they choose none.
    #[inline]
    pub(super) fn base_route_and_transforms(&self) -> Option<(&BoundRoute, &Transforms)> {
        let DestinationRule::Transformed(untransformed, transforms) = &self.destination_rule else {
            return None;
        };
        Some((untransformed, transforms))
    }

    /// Whether the admission lists may drop or dead-letter a message of this route of a transform.
    pub(super) fn may_be_refused(&self) -> bool {
        matches!(
            self.destination_rule,
            DestinationRule::Fixed(AdmissionVerdict::Refused(..)) | DestinationRule::Value(_)
        )
    }

    /// This route, with the topic named after each message's value.
    pub(super) fn with_value_template(self, template: &ValueTemplate) -> BoundRoute {
        BoundRoute { destination_rule: DestinationRule::Value(Arc::new(template.clone())), ..self }
    }

    /// The template of a route from [`BoundRoute::with_value_template`].
    #[inline]
    pub(super) fn value_template(&self) -> Option<&ValueTemplate> {
        let DestinationRule::Value(template) = &self.destination_rule else { return None };
        Some(template)
    }

    /// A route with a fixed destination, no partition key and no stripped columns.
    fn to_fixed_destination(
        verdict: AdmissionVerdict,
        fixed_destination: Option<&TopicName>,
    ) -> BoundRoute {
        let rule = DestinationRule::Fixed(verdict);
        let fixed_destination = fixed_destination.cloned();
        let (stripped, columns) = Default::default();
        BoundRoute {
            destination_rule: rule,
            fixed_destination,
            partition_key_rule: PartitionKeyRule::None,
            stripped,
            routing_columns: columns,
            dead_letter_origin: None,
        }
    }

    /// Makes the route read the partition key from column 0, if the source itself gives every
    /// message a key. Such a source presents the key as that column.
    fn with_source_partition_key(self, plan: &DeliveryPlan) -> BoundRoute {
        let key = PartitionKeyRule::Column { index: 0, encoding: KeyEncoding::KeyU32 };
        if plan.is_keyed { BoundRoute { partition_key_rule: key, ..self } } else { self }
    }

    /// Lets a partition key that a transform has chosen take precedence over the route's own key.
    fn with_transform_partition_key(self, plan: &DeliveryPlan) -> BoundRoute {
        match plan.partition_key() {
            Some(_) => BoundRoute {
                partition_key_rule: PartitionKeyRule::Chosen(Box::new(self.partition_key_rule)),
                ..self
            },
            None => self,
        }
    }

    /// The partition that a row asks for, according to its key.
    #[inline(always)]
    pub fn wish(&self, row: &impl Columns) -> PartitionRequest {
        match self.partition_key_rule {
            PartitionKeyRule::None => PartitionRequest::Balanced,
            _ => self.partition_key_rule.partition_request(row),
        }
    }

    /// The indexes of the columns that routing reads. Their values must be in text format.
    pub fn reads(&self) -> impl Iterator<Item = usize> {
        self.columns_read_by_routing().map(|(index, _)| index)
    }
}

#[derive(Clone, Debug)]
#[repr(u8)] // a plain tag is cheaper to test for each row than one packed into a field
enum DestinationRule {
    /// Every row has the same destination.
    Fixed(AdmissionVerdict),
    /// The row's columns at these indexes name the stream and the topic. A missing one is taken
    /// from the default destination.
    Columns { stream: Option<usize>, topic: Option<usize> },
    /// The `route` transform names the topic after a value, and the message has that name at
    /// [`TOPIC_OF_VALUE`].
    Value(Arc<ValueTemplate>),
    /// The transforms run first. The boxed route applies unless they choose another.
    Transformed(Box<BoundRoute>, Arc<Transforms>),
}

/// The result of admission for a stream and topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AdmissionVerdict {
    /// The destination has this entry in the destination table, which says whether it is admitted.
    Known(DestId),
    /// The destination is refused and gets no entry, because its messages are dropped or become
    /// dead letters.
    Refused(Reason, Disposition),
    /// The row names no destination, so this policy applies.
    Missing(OnMissingDestination),
}

/// The partition of its destination that a row is written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChoice {
    /// The row goes to the partition with this id.
    Partition(u32),
    /// The topic's partition count is not known yet, so this request is resolved later.
    Later(PartitionRequest),
}

/// The result of routing a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routed {
    /// The row goes to this destination and partition.
    Destination(DestId, KeyChoice),
    /// Admission refuses the row for this reason. It is written for its destination anyway, and
    /// waits in the queue.
    Held(DestId, KeyChoice, Reason),
    /// The row has no destination, and waits under this placeholder entry. With
    /// `on_missing_destination = "dead_letter"`, the entry is that of the dead-letter topic.
    Unmatched(DestId),
    /// The row goes to the dead-letter topic, with the headers of
    /// [`super::admission::dead_letter_headers`].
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
    /// The table's name, qualified by its schema.
    pub table: String,
    /// The name of the missing column.
    pub column: String,
    /// The configuration key that names the column.
    pub key: &'static str,
}

/// The number of messages with each unusual routing result, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteCounters {
    /// Messages that were not sent to their destination, indexed by [`Reason::index`].
    pub rejected: [u64; Reason::ALL.len()],
    /// Messages that named no destination and went to the default one.
    pub unmatched_default: u64,
    /// Messages that named no destination and were dropped.
    pub unmatched_drop: u64,
    /// Messages that named no destination and were held.
    pub unmatched_error: u64,
}

/// Routes the rows of one source.
#[derive(Debug)]
pub struct Router {
    plan: Arc<DeliveryPlan>,
    /// The routing columns that each table has had, by schema and table name. Losing one of them is
    /// an error.
    routing_columns_seen: BTreeMap<(String, String), BTreeSet<String>>,
    dead_letter: Option<DestId>,
    /// The entry of the dead-letter topic and the reason, if the admission lists refuse that topic.
    /// It then takes dead letters only, and no row that names it.
    dead_letter_only_destination: Option<(DestId, Reason)>,
    pub(super) counters: RouteCounters,
    transforms: Option<Arc<Transforms>>,
}

impl Router {
    /// Creates a router. The destinations that the plan names get their entries first, so that
    /// destinations from rows cannot use up `max_destinations` before them.
    pub(crate) fn with_plan(plan: Arc<DeliveryPlan>, destinations: &mut Destinations) -> Router {
        for name in plan.literals() {
            let dest = destinations.admit(&name.stream, &name.topic);
            if let Some(dest) = dest.filter(|_| plan.routing.default.as_ref() == Some(&name)) {
                destinations.exempt_from_limit(dest);
            }
        }
        let admission = &plan.routing.admission;
        let target = admission.dead_letter.as_ref();
        let dead_letter = target.and_then(|to| destinations.admit(&to.stream, &to.topic));
        let refusal =
            target.and_then(|to| judge(admission, to.stream.as_bytes(), to.topic.as_bytes()).err());
        let reserved_dead_letter = dead_letter.zip(refusal);
        let counters = RouteCounters::default();
        let mut bind = |to: Option<&TopicName>| match to {
            Some(name) => {
                let (stream, topic) = (name.stream.as_bytes(), name.topic.as_bytes());
                BoundRoute::to_fixed_destination(
                    find_or_admit_destination(admission, destinations, stream, topic),
                    to,
                )
            }
            None => BoundRoute::to_fixed_destination(
                AdmissionVerdict::Missing(OnMissingDestination::Default),
                None,
            ),
        };
        let bind = |to: Option<&TopicName>| {
            bind(to).with_source_partition_key(&plan).with_transform_partition_key(&plan)
        };
        let transforms =
            (!plan.transforms.is_empty()).then(|| Arc::new(Transforms::new(plan.clone(), bind)));
        Router {
            plan,
            routing_columns_seen: BTreeMap::new(),
            dead_letter,
            dead_letter_only_destination: reserved_dead_letter,
            counters,
            transforms,
        }
    }

    /// Remembers the routing columns that tables had before this start.
    pub fn remember(&mut self, tables: impl IntoIterator<Item = ((String, String), Vec<String>)>) {
        for (table, columns) in tables {
            self.routing_columns_seen.entry(table).or_default().extend(columns);
        }
    }

    /// Forgets the routing columns of this schema's tables, so that losing one is no error.
    pub(crate) fn forget_routing_columns(&mut self, schema: &str) {
        self.routing_columns_seen.retain(|table, _| table.0 != schema);
    }

    /// Each known table that has had one of the plan's routing columns, with the names of those
    /// columns.
    pub fn routed(&self) -> impl Iterator<Item = (&(String, String), Vec<String>)> {
        let RoutingPlan { topic_column, stream_column, partition_key_column, .. } =
            &self.plan.routing;
        let named = [topic_column, stream_column, partition_key_column];
        let of_plan = move |table, columns: &BTreeSet<String>| {
            let counts = |column: &&String| named.iter().any(|name| name.as_ref() == Some(column));
            let kept: Vec<String> = columns.iter().filter(counts).cloned().collect();
            (!kept.is_empty()).then_some((table, kept))
        };
        self.routing_columns_seen.iter().filter_map(move |(table, columns)| of_plan(table, columns))
    }

    /// The routing outcomes so far.
    pub fn counters(&self) -> &RouteCounters {
        &self.counters
    }

    /// The entry of the dead-letter topic, if one is configured.
    pub fn dead_letter(&self) -> Option<DestId> {
        self.dead_letter
    }

    /// Counts a message that could not be sent for a reason found after routing.
    pub fn reject(&mut self, reason: Reason) {
        self.counters.rejected[reason.index()] += 1;
    }

    /// Computes the route for one version of a table. `columns` has each column's name and whether
    /// it is part of the key.
    pub fn bind(
        &mut self,
        destinations: &mut Destinations,
        schema: &str,
        name: &str,
        columns: &[(&str, bool)],
    ) -> Result<BoundRoute, RouteError> {
        let plan = self.plan.clone();
        let routing = &plan.routing;
        let seen = &mut self.routing_columns_seen;
        let mut find = |key: &'static str, column: &Option<String>| -> Result<_, RouteError> {
            let Some(column) = column else { return Ok(None) };
            let index = columns.iter().position(|(name, _)| *name == column);
            let table = (schema.to_owned(), name.to_owned());
            if index.is_some() {
                seen.entry(table).or_default().insert(column.clone());
            } else if seen.get(&table).is_some_and(|names| names.contains(column)) {
                let table = format!("{schema}.{name}");
                let column = column.clone();
                return Err(RouteError { table, column, key });
            }
            Ok(index)
        };
        let by_table = routing.by_table.iter().find(|(table, _)| table.is(schema, name));
        let fixed = plan.destination_of_table(schema, name);
        let fixed = fixed.as_ref();
        let topic = find("topic_column", &routing.topic_column);
        let stream = find("stream_column", &routing.stream_column);
        let key_column = find("partition_key_column", &routing.partition_key_column);
        // It is an error if a routing column has been dropped. The exceptions are the topic and
        // stream columns if the destination is fixed, and the key column of a table in `by_table`.
        let (topic, stream) = if fixed.is_some() { (None, None) } else { (topic?, stream?) };
        let key_column = if by_table.is_some() { key_column.unwrap_or(None) } else { key_column? };
        let (rule, fixed_destination) = match fixed {
            Some(to) => (DestinationRule::Fixed(self.admit_destination(destinations, to)), fixed),
            None if routing.topic_column.is_some() || routing.stream_column.is_some() => {
                (DestinationRule::Columns { stream, topic }, None)
            }
            None => {
                let missing = AdmissionVerdict::Missing(routing.on_missing_destination);
                (DestinationRule::Fixed(missing), routing.default.as_ref())
            }
        };
        let key = match (key_column, routing.partition_by) {
            (Some(index), _) => PartitionKeyRule::of_column(index, routing),
            (None, PartitionBy::Identity) => {
                let keys = columns.iter().enumerate().filter(|(_, (_, is_key))| *is_key);
                PartitionKeyRule::Identity(keys.map(|(index, _)| index).collect())
            }
            (None, PartitionBy::Balanced) => PartitionKeyRule::None,
        };
        let mut stripped = Vec::from_iter([topic, stream].into_iter().flatten());
        stripped.retain(|_| routing.strip);
        stripped.sort_unstable();
        stripped.dedup();
        let column = |index: usize| RoutingColumn::new(index, columns[index].0);
        let columns = RoutingColumns {
            names: [stream.map(column), topic.map(column)],
            key: key.key_column_indexes().iter().copied().map(column).collect(),
            takes_blank_as_null: routing.admission.takes_blank_as_null(),
        };
        Ok(self.attach_transforms(BoundRoute {
            destination_rule: rule,
            fixed_destination: fixed_destination.cloned(),
            partition_key_rule: key,
            stripped,
            routing_columns: columns,
            dead_letter_origin: RouteOrigin::of_table(schema, name),
        }))
    }

    /// Computes the route for messages that name their destination themselves. If `key` is given,
    /// column 0 of each message is its partition key, in that encoding.
    pub(super) fn bind_to_named_destination(
        &self,
        destinations: &mut Destinations,
        to: &TopicName,
        key: Option<KeyEncoding>,
    ) -> BoundRoute {
        let routing = &self.plan.routing;
        let lacks_name = is_blank(to.stream.as_bytes()) || is_blank(to.topic.as_bytes());
        let route = if lacks_name && routing.admission.takes_blank_as_null() {
            let missing = AdmissionVerdict::Missing(routing.on_missing_destination);
            BoundRoute::to_fixed_destination(missing, routing.default.as_ref())
        } else {
            BoundRoute::to_fixed_destination(self.admit_destination(destinations, to), Some(to))
        };
        let key = key.map_or(PartitionKeyRule::None, |encoding| PartitionKeyRule::Column {
            index: 0,
            encoding,
        });
        self.attach_transforms(BoundRoute { partition_key_rule: key, ..route })
    }

    fn attach_transforms(&self, route: BoundRoute) -> BoundRoute {
        let route = route.with_source_partition_key(&self.plan);
        let Some(transforms) = self.transforms.clone() else { return route };
        let untransformed = Box::new(route.clone().with_transform_partition_key(&self.plan));
        BoundRoute {
            destination_rule: DestinationRule::Transformed(untransformed, transforms),
            ..route
        }
    }

    /// The entry for a message that is too large for the `route` transform to read: the default
    /// destination, or else the placeholder for messages without one. Returns `None` if there is no
    /// such transform.
    pub(super) fn destination_for_unreadable(
        &self,
        destinations: &mut Destinations,
    ) -> Option<DestId> {
        let default = &self.plan.route()?.default;
        let default = default.as_ref().and_then(|to| destinations.admit(&to.stream, &to.topic));
        Some(default.unwrap_or_else(|| destinations.nowhere()))
    }

    /// The stream and topic that a row requests, valid or not, for the headers of a dead letter.
    pub fn meant<'r>(
        &'r self,
        bound: &'r BoundRoute,
        row: &'r impl Columns,
    ) -> (&'r [u8], &'r [u8]) {
        let bound = bound.base_route_and_transforms().map_or(bound, |(route, _)| route);
        let default_name = bound.fixed_destination.as_ref().or(self.plan.routing.default.as_ref());
        let default_name = default_name
            .map_or((&[][..], &[][..]), |to| (to.stream.as_bytes(), to.topic.as_bytes()));
        let [stream, topic] = match &bound.destination_rule {
            DestinationRule::Columns { .. } => bound.routing_columns.names_in(row),
            DestinationRule::Value(template) => {
                [Some(template.stream.as_bytes()), row.text(TOPIC_OF_VALUE)]
            }
            _ => return default_name,
        };
        (stream.unwrap_or(default_name.0), topic.unwrap_or(default_name.1))
    }

    /// The fast path of [`Router::route`]. It returns the destination and partition if the
    /// destination is admitted, known and healthy, so that nothing needs to be counted. On `None`,
    /// the caller must use `route`.
    #[inline(always)]
    pub fn settled(
        &self,
        destinations: &Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Option<(DestId, u32)> {
        let dest = match bound.destination_rule {
            DestinationRule::Fixed(AdmissionVerdict::Known(dest)) => dest,
            DestinationRule::Fixed(_)
            | DestinationRule::Value(_)
            | DestinationRule::Transformed(..) => return None,
            DestinationRule::Columns { stream, topic } => {
                let RoutingPlan { default, topic_column, stream_column, .. } = &self.plan.routing;
                let unless =
                    |column: &Option<String>| default.as_ref().filter(|_| column.is_none());
                let [stream, topic] = row.two_texts([stream, topic]);
                destinations.find(
                    stream.or_else(|| Some(unless(stream_column)?.stream.as_bytes()))?,
                    topic.or_else(|| Some(unless(topic_column)?.topic.as_bytes()))?,
                )?
            }
        };
        if self.refusal_if_dead_letter_only(dest).is_some() {
            return None;
        }
        let entry = destinations.at(dest);
        let count = entry.partitions().filter(|_| entry.is_live() && !entry.breaker.is_open())?;
        match choose(bound.wish(row), Some(count), entry.turn) {
            KeyChoice::Partition(partition) if partition < count => Some((dest, partition)),
            _ => None,
        }
    }

    /// Routes a row and counts the outcome.
    pub fn route(
        &mut self,
        destinations: &mut Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Routed {
        let verdict = match &bound.destination_rule {
            DestinationRule::Fixed(verdict) => *verdict,
            DestinationRule::Columns { .. } => {
                self.destination_from_columns(destinations, bound.routing_columns.names_in(row))
            }
            DestinationRule::Value(_) => {
                let (stream, topic) = self.meant(bound, row);
                find_or_admit_destination(&self.plan.routing.admission, destinations, stream, topic)
            }
            DestinationRule::Transformed(untransformed, _) => {
                return self.route(destinations, untransformed, row);
            }
        };
        let verdict = match verdict {
            AdmissionVerdict::Missing(OnMissingDestination::Default) => {
                self.counters.unmatched_default += 1;
                let default = self.plan.routing.default.as_ref();
                default.map_or(verdict, |to| self.admit_destination(destinations, to))
            }
            other => other,
        };
        match verdict {
            AdmissionVerdict::Known(dest) => {
                destinations.count_toward_limit(dest);
                self.route_to_known_destination(destinations, dest, bound, row)
            }
            AdmissionVerdict::Refused(reason, policy) => self.drop_or_dead_letter(reason, policy),
            AdmissionVerdict::Missing(OnMissingDestination::Error) => {
                if let Some(dest) = self.dead_letter.filter(|_| self.plan.dead_letters_unmatched) {
                    return Routed::Unmatched(dest);
                }
                self.counters.unmatched_error += 1;
                Routed::Unmatched(destinations.nowhere())
            }
            AdmissionVerdict::Missing(_) => {
                self.counters.unmatched_drop += 1;
                Routed::Dropped(None)
            }
        }
    }

    /// Whether the row names a destination that admission always refuses, or a partition that does
    /// not exist.
    pub(super) fn is_row_undeliverable(
        &self,
        destinations: &Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> bool {
        let (stream, topic) = self.meant(bound, row);
        let count =
            destinations.find(stream, topic).and_then(|dest| destinations.at(dest).partitions());
        let count = count.unwrap_or(partition::MOST_PARTITIONS);
        matches!(bound.wish(row), PartitionRequest::Id(id) if id >= count)
            || judge(&self.plan.routing.admission, stream, topic).is_err()
    }

    /// The reason to refuse a row that names this destination, if the destination is reserved for
    /// dead letters.
    #[inline(always)]
    fn refusal_if_dead_letter_only(&self, dest: DestId) -> Option<Reason> {
        self.dead_letter_only_destination
            .filter(|(target, _)| *target == dest)
            .map(|(_, reason)| reason)
    }

    /// Chooses the partition for a row whose destination has an entry, and applies the admission
    /// policy.
    fn route_to_known_destination(
        &mut self,
        destinations: &Destinations,
        dest: DestId,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Routed {
        if let Some(reason) = self.refusal_if_dead_letter_only(dest) {
            return self.drop_or_dead_letter(reason, Disposition::DeadLetter);
        }
        let entry = destinations.at(dest);
        let choice = choose(bound.wish(row), entry.partitions(), entry.turn);
        let reason = match entry.standing {
            Standing::Live if entry.breaker.is_open() => Some(Reason::CircuitOpen),
            Standing::Live => None,
            Standing::Refused(reason) => Some(reason),
            Standing::Nowhere => return Routed::Unmatched(dest),
        };
        let is_outside = matches!((choice, entry.partitions()),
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
            policy => self.drop_or_dead_letter(reason, policy),
        }
    }

    fn destination_from_columns(
        &mut self,
        destinations: &mut Destinations,
        [own_stream, own_topic]: [Option<&[u8]>; 2],
    ) -> AdmissionVerdict {
        let RoutingPlan { default, topic_column, stream_column, .. } = &self.plan.routing;
        // The configuration requires a default destination with a routing column, so this does not
        // happen.
        let Some(default) = default else {
            return AdmissionVerdict::Missing(OnMissingDestination::Error);
        };
        let lacks_topic = topic_column.is_some() && own_topic.is_none();
        let lacks_stream = stream_column.is_some() && own_stream.is_none();
        self.counters.unmatched_default += u64::from(lacks_topic || lacks_stream);
        let stream = own_stream.unwrap_or(default.stream.as_bytes());
        let topic = own_topic.unwrap_or(default.topic.as_bytes());
        find_or_admit_destination(&self.plan.routing.admission, destinations, stream, topic)
    }

    fn admit_destination(
        &self,
        destinations: &mut Destinations,
        to: &TopicName,
    ) -> AdmissionVerdict {
        let admission = &self.plan.routing.admission;
        let (stream, topic) = (to.stream.as_bytes(), to.topic.as_bytes());
        find_or_admit_destination(admission, destinations, stream, topic)
    }

    fn drop_or_dead_letter(&mut self, reason: Reason, policy: Disposition) -> Routed {
        self.reject(reason);
        let to = self.dead_letter.filter(|_| policy == Disposition::DeadLetter);
        to.map_or(Routed::Dropped(Some(reason)), |dest| Routed::DeadLetter(dest, reason))
    }
}

/// Finds the entry for these names in the destination table. New names are checked against the
/// admission lists and get an entry.
fn find_or_admit_destination(
    plan: &AdmissionPlan,
    destinations: &mut Destinations,
    stream: &[u8],
    topic: &[u8],
) -> AdmissionVerdict {
    if let Some(dest) = destinations.find(stream, topic) {
        return AdmissionVerdict::Known(dest);
    }
    let admitted = judge(plan, stream, topic).and_then(|(stream, topic)| {
        destinations.admit(stream, topic).map(AdmissionVerdict::Known).ok_or(Reason::Cap)
    });
    admitted.unwrap_or_else(|reason| match disposition(plan, reason) {
        Disposition::Keep => AdmissionVerdict::Known(destinations.refuse(stream, topic, reason)),
        policy => AdmissionVerdict::Refused(reason, policy),
    })
}

/// Chooses the partition for a request, in a topic with this many `partitions`. An id that is out
/// of range is returned for the caller to refuse. All keyless messages of a batch go to the one
/// partition that the round-robin `turn` selects, so that they keep their order.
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

/// A column index that no real column has. At it, a transformed message returns the hash of the
/// partition key that a transform chose, as four little-endian bytes.
pub(super) const TRANSFORM_KEY_COLUMN_INDEX: usize = usize::MAX - 2;

/// Where a route finds the partition key of a row.
#[derive(Clone, Debug)]
#[repr(u8)]
enum PartitionKeyRule {
    None,
    Column {
        index: usize,
        encoding: KeyEncoding,
    },
    /// A column with a number, in which a blank value counts as NULL.
    NumberOrBlank {
        index: usize,
        encoding: KeyEncoding,
    },
    Identity(Vec<usize>),
    /// The key that a transform chose, read at [`TRANSFORM_KEY_COLUMN_INDEX`]. The boxed key
    /// applies if it chose none.
    Chosen(Box<PartitionKeyRule>),
    /// The partition was decided in advance, and so was the destination. No transform changes them.
    Pinned(PartitionRequest),
}

impl PartitionKeyRule {
    /// The rule for `partition_key_column`, which has this index.
    fn of_column(index: usize, routing: &RoutingPlan) -> PartitionKeyRule {
        let encoding = routing.partition_key_encoding;
        if encoding != KeyEncoding::Bytes && routing.admission.takes_blank_as_null() {
            PartitionKeyRule::NumberOrBlank { index, encoding }
        } else {
            PartitionKeyRule::Column { index, encoding }
        }
    }

    /// The indexes of the row's columns that make up the key.
    fn key_column_indexes(&self) -> &[usize] {
        match self {
            PartitionKeyRule::None | PartitionKeyRule::Pinned(_) => &[],
            PartitionKeyRule::Column { index, .. }
            | PartitionKeyRule::NumberOrBlank { index, .. } => std::slice::from_ref(index),
            PartitionKeyRule::Identity(indexes) => indexes,
            PartitionKeyRule::Chosen(otherwise) => otherwise.key_column_indexes(),
        }
    }

    fn partition_request(&self, row: &impl Columns) -> PartitionRequest {
        match self {
            PartitionKeyRule::None => PartitionRequest::Balanced,
            PartitionKeyRule::Pinned(request) => *request,
            PartitionKeyRule::Column { index, encoding } => match row.text(*index) {
                Some(text) => partition::wish(*encoding, text),
                None => PartitionRequest::Balanced,
            },
            PartitionKeyRule::NumberOrBlank { index, encoding } => match row.text(*index) {
                Some(text) if !is_blank(text) => partition::wish(*encoding, text),
                _ => PartitionRequest::Balanced,
            },
            PartitionKeyRule::Identity(indexes) => {
                partition::identity(indexes.len(), indexes.iter().map(|index| row.text(*index)))
            }
            PartitionKeyRule::Chosen(otherwise) => {
                match row.text(TRANSFORM_KEY_COLUMN_INDEX).and_then(<[u8]>::first_chunk) {
                    Some(hash) => PartitionRequest::Hash(u32::from_le_bytes(*hash)),
                    None => otherwise.partition_request(row),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
