//! The figures that a routed feed publishes about its destinations and its refused messages.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;

/// The state of one destination, as status shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationReport {
    /// The stream and topic.
    pub topic: TopicName,
    /// The topic's partition count, once it has been looked up.
    pub partitions: Option<u32>,
    /// The destination's state: `ready`, `preparing` until the topic is found, `idle` if only an
    /// earlier run has used it, `deleted`, or the reason why its messages are held.
    pub state: &'static str,
    /// The state of the circuit breaker: `closed`, `open` or `half_open`.
    pub breaker: &'static str,
    /// The number of consecutive failed requests.
    pub failures: u32,
    /// How often the circuit breaker has opened.
    pub trips: u64,
    /// The number of message groups that are queued or being sent.
    pub held_groups: u64,
    /// The bytes of the message groups that are queued or being sent.
    pub held_bytes: u64,
    /// Delivery counters.
    pub counters: DestinationCounters,
    /// The latest error text.
    pub last_error: Option<Arc<str>>,
    /// Why an ack from this topic does not mean that the message is on disk.
    pub not_durable: Option<String>,
}

/// The counters of a destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DestinationCounters {
    /// The number of messages that were acked.
    pub messages: u64,
    /// The size of the records that were acked, in bytes.
    pub bytes: u64,
    /// The number of sends that were acked.
    pub sends: u64,
    /// The number of sends and topic creations that failed.
    pub errors: u64,
    /// How often the destination lost acked messages, which shows when it assigns an offset for a
    /// second time.
    pub lost_tails: u64,
}

/// Totals for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerCounters {
    /// The number of messages that were acked.
    pub routed: u64,
    /// The number of admitted destinations.
    pub destinations: u32,
    /// The number of destinations whose circuit breaker is not closed.
    pub circuits_open: u32,
    /// Messages that were rejected or had no destination.
    pub rejected: RouteCounters,
    /// How long topic creation took.
    pub created: Latency,
    /// How often a destination lost messages that it had acked.
    pub lost_tails: u64,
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

/// Why a message is not sent to its destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The source has reached `max_destinations`.
    Cap,
    /// The denylist matches the destination.
    Denylist,
    /// The allowlist does not match the destination.
    Unknown,
    /// The name is not valid in Iggy.
    InvalidName,
    /// The destination's circuit breaker is open, because its requests keep failing.
    CircuitOpen,
    /// The topic has no such partition.
    PartitionIdOutOfRange,
    /// The message exceeds the frame limit.
    TooLarge,
    /// Iggy's clients take the name of the stream or topic for a numeric id.
    NumericName,
}

impl Reason {
    /// Every reason, in the order of [`Reason::index`].
    pub const ALL: [Reason; 8] = [
        Reason::Cap,
        Reason::Denylist,
        Reason::Unknown,
        Reason::InvalidName,
        Reason::CircuitOpen,
        Reason::PartitionIdOutOfRange,
        Reason::TooLarge,
        Reason::NumericName,
    ];

    /// The reason's name, as used in metrics, dead-letter headers and status.
    pub fn as_str(self) -> &'static str {
        match self {
            Reason::Cap => "cap",
            Reason::Denylist => "denylist",
            Reason::Unknown => "unknown",
            Reason::InvalidName => "invalid_name",
            Reason::CircuitOpen => "circuit_open",
            Reason::PartitionIdOutOfRange => "partition_id_out_of_range",
            Reason::TooLarge => "too_large",
            Reason::NumericName => "numeric_name",
        }
    }

    /// The index in [`Reason::ALL`].
    pub fn index(self) -> usize {
        self as usize
    }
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
    /// The upper bounds of the buckets, in milliseconds.
    pub const BOUNDS_MS: [u64; 9] = [5, 10, 25, 50, 100, 250, 1_000, 5_000, 30_000];

    /// Records a sample.
    pub fn add(&mut self, took: Duration) {
        let fits = |bound: &u64| took <= Duration::from_millis(*bound);
        let place = Latency::BOUNDS_MS.iter().position(fits);
        self.counts[place.unwrap_or(Latency::BOUNDS_MS.len())] += 1;
        self.sum += took;
    }
}
