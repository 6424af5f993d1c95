//! Routes a message: its rules choose a destination ([`bound`]), and admission decides whether that
//! may be used. If no rule matches, `on_missing_destination` decides.
//!
//! The part that depends only on the table is computed once per relation version
//! ([`Router::bind`]). A row then usually costs two column reads and one lookup in the destination
//! table, whose entry caches the result of admission.

mod binder;
mod bound;
mod key;
mod pinned;
mod quick;
#[cfg(test)]
mod released_results;

use std::sync::Arc;

use self::binder::RouteBinder;
pub use self::bound::BoundRoute;
pub(crate) use self::bound::{Choice, Intent};
use self::bound::{Place, Shortcut, Target};
pub(super) use self::pinned::PinnedRoutes;
pub(super) use self::quick::QuickResult;
use super::admission::{Disposition, disposition, judge};
use super::destinations::{DestId, Destinations, Standing};
use super::partition::{self, PartitionRequest};
use crate::batch::TopicName;
use crate::config::{AdmissionPlan, DeliveryPlan, KeyEncoding, OnMissingDestination};
use crate::status::delivery::{Reason, RouteCounters};

/// Gives routing the text of a row's columns, by column index.
pub trait Columns {
    /// The text of a column; `None` for NULL and for a value the row does not carry.
    fn text(&self, index: usize) -> Option<&[u8]>;

    /// Whether the table has this column, and the server has left its value out of the row.
    fn is_unsent(&self, _index: usize) -> bool {
        false
    }

    /// The texts of two columns.
    fn two_texts(&self, indexes: [Option<usize>; 2]) -> [Option<&[u8]>; 2] {
        indexes.map(|index| index.and_then(|index| self.text(index)))
    }
}

/// The columns of a message that is not a row.
pub(crate) struct NoColumns;

impl Columns for NoColumns {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

/// The result of admission for a stream and topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdmissionVerdict {
    /// The destination has this entry in the destination table, which says whether it is admitted.
    Known(DestId),
    /// The destination is refused and gets no entry, because its messages are dropped or become
    /// dead letters.
    Refused(Reason, Disposition),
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
    /// A rule sends the row to the dead-letter topic.
    SetAside(DestId),
    /// The row is counted and discarded. `None` means that it had no destination.
    Dropped(Option<Reason>),
}

impl Routed {
    /// The entry of the destination table under which the row is written, unless it is dropped.
    pub(super) fn entry(self) -> Option<DestId> {
        match self {
            Routed::Destination(dest, _)
            | Routed::Held(dest, ..)
            | Routed::Unmatched(dest)
            | Routed::SetAside(dest)
            | Routed::DeadLetter(dest, _) => Some(dest),
            Routed::Dropped(_) => None,
        }
    }
}

/// The [`RouteError::key`] of a column that a written rule names.
pub(crate) const WRITTEN_RULES: &str = "routing.rules";

/// A routing column has disappeared from a table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "table {table} has no column {column:?} any more, which {key} of the source names; put it \
     back, or change the routing of that table, and restart"
)]
pub struct RouteError {
    /// The table's name, qualified by its schema.
    pub table: String,
    /// The name of the missing column.
    pub column: String,
    /// The configuration key that names the column.
    pub key: &'static str,
}

/// Routes the rows of one source.
#[derive(Debug)]
pub struct Router {
    plan: Arc<DeliveryPlan>,
    binder: RouteBinder,
    dead_letter: Option<DestId>,
    /// The entry of the dead-letter topic and the reason, if the admission lists refuse that topic.
    /// It then takes dead letters only, and no row that names it.
    dead_letter_only_destination: Option<(DestId, Reason)>,
    pub(super) counters: RouteCounters,
}

impl Router {
    /// Creates a router. The destinations that the plan names get their entries first, so that
    /// destinations from rows cannot use up `max_destinations` before them.
    pub(crate) fn new(plan: Arc<DeliveryPlan>, destinations: &mut Destinations) -> Router {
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
        Router {
            binder: RouteBinder::new(plan.clone(), destinations),
            plan,
            dead_letter,
            dead_letter_only_destination: reserved_dead_letter,
            counters: RouteCounters::default(),
        }
    }

    /// Remembers the routing columns that tables had before this start.
    pub fn remember(&mut self, tables: impl IntoIterator<Item = ((String, String), Vec<String>)>) {
        self.binder.remember_columns(tables);
    }

    /// Forgets the routing columns of this schema's tables, so that losing one is no error.
    pub(crate) fn forget_routing_columns(&mut self, schema: &str) {
        self.binder.forget_columns(schema);
    }

    /// Each known table that has had one of the plan's routing columns, with the names of those
    /// columns.
    pub fn routed(&self) -> impl Iterator<Item = (&(String, String), Vec<String>)> {
        self.binder.remembered_columns()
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
        self.binder.bind_table(destinations, schema, name, columns)
    }

    /// Computes the route for messages that name their destination themselves, which applies unless
    /// a written rule matches. If `key` is given, column 0 of each message is its partition key, in
    /// that encoding.
    pub(super) fn bind_to_named_destination(
        &self,
        destinations: &mut Destinations,
        to: &TopicName,
        key: Option<KeyEncoding>,
    ) -> BoundRoute {
        self.binder.bind_named(destinations, to, key)
    }

    /// The entry for a message that is too large for the rules to read: the default destination, or
    /// else the placeholder for messages without one.
    pub(super) fn destination_for_unreadable(&self, destinations: &mut Destinations) -> DestId {
        let default = self.plan.routing.default.as_ref();
        let default = default.and_then(|to| destinations.admit(&to.stream, &to.topic));
        default.unwrap_or_else(|| destinations.nowhere())
    }

    /// The stream and topic that a message requests, valid or not. Without one, they are those of
    /// the default destination, or empty.
    pub(crate) fn names<'a>(&'a self, intent: Intent<'a>) -> (&'a [u8], &'a [u8]) {
        let to = match intent.target {
            Target::Named(stream, topic) => return (stream, topic),
            Target::Fixed(Place::Topic(to, _)) => Some(to),
            Target::Fixed(Place::Missing) => self.plan.routing.default.as_ref(),
            Target::Fixed(Place::Dropped | Place::SetAside) => None,
        };
        to.map_or((&[], &[]), |to| (to.stream.as_bytes(), to.topic.as_bytes()))
    }

    /// The fast path of routing. It returns the destination and partition if they follow from the
    /// row's columns alone, and the destination is admitted, known and healthy, so that nothing
    /// needs to be counted. On `None`, the caller must use [`Router::admit`].
    #[inline(always)]
    pub fn settled(
        &self,
        destinations: &Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Option<(DestId, u32)> {
        self.settled_by(&bound.shortcut, destinations, bound, row)
    }

    #[inline(always)]
    fn settled_by(
        &self,
        shortcut: &Shortcut,
        destinations: &Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Option<(DestId, u32)> {
        let dest = match shortcut {
            Shortcut::None => return None,
            Shortcut::Fixed(dest) => *dest,
            Shortcut::Columns { indexes, literal } => {
                let [stream, topic] = row.two_texts(*indexes);
                destinations.find(
                    stream.or_else(|| indexes[0].is_none().then(|| literal.stream.as_bytes()))?,
                    topic.or_else(|| indexes[1].is_none().then(|| literal.topic.as_bytes()))?,
                )?
            }
        };
        self.partition_if_healthy(destinations, dest, |count| bound.known_wish(count, row))
    }

    /// Like [`Router::settled`], for a message whose rules have run. `request` gives its partition
    /// for the number of partitions that the topic has.
    #[inline]
    pub(super) fn settled_intent(
        &self,
        destinations: &Destinations,
        intent: Intent<'_>,
        request: impl FnOnce(u32) -> PartitionRequest,
    ) -> Option<(DestId, u32)> {
        let dest = intent.known_destination(destinations)?;
        self.partition_if_healthy(destinations, dest, |count| Some(request(count)))
    }

    #[inline(always)]
    fn partition_if_healthy(
        &self,
        destinations: &Destinations,
        dest: DestId,
        request: impl FnOnce(u32) -> Option<PartitionRequest>,
    ) -> Option<(DestId, u32)> {
        if self.refusal_if_dead_letter_only(dest).is_some() {
            return None;
        }
        let entry = destinations.at(dest);
        let count = entry.partitions().filter(|_| entry.is_live() && !entry.breaker.is_open())?;
        match choose(request(count)?, Some(count), entry.turn) {
            KeyChoice::Partition(partition) if partition < count => Some((dest, partition)),
            _ => None,
        }
    }

    /// Applies admission to a message whose rules have run, and counts the outcome. The caller
    /// handles a message that a rule drops.
    pub(crate) fn admit(&mut self, destinations: &mut Destinations, intent: Intent<'_>) -> Routed {
        let routing = &self.plan.routing;
        let admission = &routing.admission;
        self.counters.unmatched_default += u64::from(intent.is_default);
        let verdict = match (intent.target, routing.on_missing_destination, &routing.default) {
            (Target::Named(stream, topic), ..) => {
                find_or_admit_destination(admission, destinations, stream, topic)
            }
            (Target::Fixed(Place::Topic(_, verdict)), ..) => *verdict,
            (Target::Fixed(Place::Dropped), ..) => return Routed::Dropped(None),
            (Target::Fixed(Place::SetAside), ..) => {
                let held = || Routed::Unmatched(destinations.nowhere());
                return self.dead_letter.map_or_else(held, Routed::SetAside);
            }
            (Target::Fixed(Place::Missing), OnMissingDestination::Default, Some(to)) => {
                self.counters.unmatched_default += 1;
                admit_destination(admission, destinations, to)
            }
            (Target::Fixed(Place::Missing), OnMissingDestination::Drop, _) => {
                self.counters.unmatched_drop += 1;
                return Routed::Dropped(None);
            }
            (Target::Fixed(Place::Missing), policy, _) => {
                if let (OnMissingDestination::DeadLetter, Some(dest)) = (policy, self.dead_letter) {
                    return Routed::Unmatched(dest);
                }
                self.counters.unmatched_error += 1;
                return Routed::Unmatched(destinations.nowhere());
            }
        };
        match verdict {
            AdmissionVerdict::Known(dest) => {
                destinations.count_toward_limit(dest);
                self.route_to_known_destination(destinations, dest, intent.partition)
            }
            AdmissionVerdict::Refused(reason, policy) => self.drop_or_dead_letter(reason, policy),
        }
    }

    /// Whether the message is dropped by a rule, or names a destination that admission always
    /// refuses, or a partition that does not exist.
    pub(super) fn is_undeliverable(&self, destinations: &Destinations, intent: Intent<'_>) -> bool {
        let (stream, topic) = self.names(intent);
        let count =
            destinations.find(stream, topic).and_then(|dest| destinations.at(dest).partitions());
        let count = count.unwrap_or(partition::MOST_PARTITIONS);
        matches!(intent.partition, PartitionRequest::Id(id) if id >= count)
            || judge(&self.plan.routing.admission, stream, topic).is_err()
    }

    /// Whether the topic of this message has only one partition. Until the topic is looked up, that
    /// is judged by the number of partitions with which it would be created.
    pub(super) fn has_one_partition(
        &self,
        destinations: &Destinations,
        intent: Intent<'_>,
    ) -> bool {
        let (stream, topic) = self.names(intent);
        let count =
            destinations.find(stream, topic).and_then(|dest| destinations.at(dest).partitions());
        count.unwrap_or(self.plan.routing.topic_defaults.partitions_count) == 1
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
        request: PartitionRequest,
    ) -> Routed {
        if let Some(reason) = self.refusal_if_dead_letter_only(dest) {
            return self.drop_or_dead_letter(reason, Disposition::DeadLetter);
        }
        let entry = destinations.at(dest);
        let choice = choose(request, entry.partitions(), entry.turn);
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

    fn drop_or_dead_letter(&mut self, reason: Reason, policy: Disposition) -> Routed {
        self.reject(reason);
        let to = self.dead_letter.filter(|_| policy == Disposition::DeadLetter);
        to.map_or(Routed::Dropped(Some(reason)), |dest| Routed::DeadLetter(dest, reason))
    }
}

fn admit_destination(
    plan: &AdmissionPlan,
    destinations: &mut Destinations,
    to: &TopicName,
) -> AdmissionVerdict {
    find_or_admit_destination(plan, destinations, to.stream.as_bytes(), to.topic.as_bytes())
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

#[cfg(test)]
mod tests;
