//! The producer's state as status and metrics show it.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::fanout::admission::Reason;
use crate::fanout::destinations::{
    DestId, Destination, DestinationCounters, Destinations, Standing,
};
use crate::fanout::queues::PartitionQueues;
use crate::fanout::route::RouteCounters;

/// One destination at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationSnapshot {
    /// The stream and topic.
    pub topic: TopicName,
    /// Partitions, once known.
    pub partitions: Option<u32>,
    /// `ready`, `preparing` until the topic is found, or the reason why its messages are held.
    pub state: &'static str,
    /// `closed`, `open` or `half_open`.
    pub breaker: &'static str,
    /// Consecutive failures.
    pub failures: u32,
    /// Times the breaker opened.
    pub trips: u64,
    /// Groups that are queued or outstanding.
    pub held_groups: u64,
    /// The size of those groups.
    pub held_bytes: u64,
    /// Delivery counters.
    pub counters: DestinationCounters,
    /// The latest error text.
    pub last_error: Option<Arc<str>>,
    /// Why an ack from this topic does not mean that the message is on disk.
    pub not_durable: Option<String>,
}

/// Totals for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerCounters {
    /// Messages acked.
    pub routed: u64,
    /// Live destinations.
    pub destinations: u32,
    /// Destinations whose breaker is not closed.
    pub circuits_open: u32,
    /// Messages that were rejected or had no destination.
    pub rejected: RouteCounters,
    /// How long topic creation took.
    pub created: Latency,
    /// How often a destination lost messages that it had acked.
    pub lost_tails: u64,
}

/// A histogram of durations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    /// The number of samples in each bucket of [`Latency::BOUNDS_MS`]; the last is unbounded.
    pub counts: [u64; Latency::BOUNDS_MS.len() + 1],
    /// The sum of all samples.
    pub sum: Duration,
}

impl Latency {
    /// Upper bounds, milliseconds.
    pub const BOUNDS_MS: [u64; 9] = [5, 10, 25, 50, 100, 250, 1_000, 5_000, 30_000];

    /// Records a sample.
    pub fn add(&mut self, took: Duration) {
        let fits = |bound: &u64| took <= Duration::from_millis(*bound);
        let place = Latency::BOUNDS_MS.iter().position(fits);
        self.counts[place.unwrap_or(Latency::BOUNDS_MS.len())] += 1;
        self.sum += took;
    }
}

/// A problem that keeps messages from their destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationError {
    /// Machine-readable: a [`Reason`], or `no_destination`, `waiting_destination`, `not_durable`,
    /// `destination_lost_tail`.
    pub reason: &'static str,
    /// The destination. The names are empty for messages that have none.
    pub topic: TopicName,
    /// The error text.
    pub detail: String,
}

/// Read access to one destination and its queues.
pub(super) struct DestinationView<'a> {
    pub dest: DestId,
    pub record: &'a Destination,
    table: &'a Destinations,
    queues: &'a PartitionQueues,
}

impl<'a> DestinationView<'a> {
    pub fn all(table: &'a Destinations, queues: &'a PartitionQueues) -> impl Iterator<Item = Self> {
        table.all().map(move |(dest, record)| DestinationView { dest, record, table, queues })
    }

    pub fn snapshot(self) -> DestinationSnapshot {
        let record = self.record;
        let (held_groups, held_bytes) = self.queues.held_for(self.dest);
        let usual = match record.standing {
            Standing::Refused(reason) => reason.as_str(),
            Standing::Nowhere => self.table.why_nowhere(self.dest),
            Standing::Live if record.facts.is_some() => "ready",
            Standing::Live => "preparing",
        };
        DestinationSnapshot {
            topic: record.topic.clone(),
            partitions: record.partitions(),
            state: self.hold_reason().unwrap_or(usual),
            breaker: record.breaker.as_str(),
            failures: record.breaker.failures(),
            trips: record.breaker.trips(),
            held_groups,
            held_bytes,
            counters: record.counters,
            last_error: self.last_error(),
            not_durable: record.facts.as_ref().and_then(|facts| facts.not_durable.clone()),
        }
    }

    /// The latest error, followed by the first row that waits for an operator's decision.
    pub fn last_error(&self) -> Option<Arc<str>> {
        let (record, complete) = (self.record, self.queues.complete());
        let Some((_, row)) = record.kept.iter().find(|(batch, _)| *batch >= complete) else {
            return record.last_error.clone();
        };
        let error = record.last_error.as_deref().map(|error| format!("{error}; "));
        Some(format!("{}the first that waits is {row}", error.unwrap_or_default()).into())
    }

    /// The problem to report: a recently lost tail, or else whatever holds the messages.
    pub fn error(&self, has_lost_tail: bool) -> Option<DestinationError> {
        let reason = if has_lost_tail { "destination_lost_tail" } else { self.hold_reason()? };
        let detail = self.last_error().as_deref().unwrap_or_default().to_owned();
        Some(DestinationError { reason, topic: self.record.topic.clone(), detail })
    }

    /// Why the destination's messages are held, if they are.
    pub fn hold_reason(&self) -> Option<&'static str> {
        let (record, waits) = (self.record, self.queues.waits_for(self.dest));
        match record.standing {
            Standing::Refused(reason) => waits.then_some(reason.as_str()),
            Standing::Nowhere => waits.then_some(self.table.why_nowhere(self.dest)),
            Standing::Live if record.breaker.is_open() => Some(Reason::CircuitOpen.as_str()),
            Standing::Live => {
                if let Some(reason) = self.queues.stuck(self.table, self.dest) {
                    return Some(reason.as_str());
                }
                if record.is_volatile {
                    return waits.then_some("not_durable");
                }
                let failing = record.facts.is_none() && record.last_error.is_some()
                    || record.is_held && record.is_denied();
                (waits && failing).then_some("waiting_destination")
            }
        }
    }
}
