//! Positions on disk: one file per source and shard, replaced whole by every save.
//!
//! [`mod@format`] defines the bytes, [`names`] names the files, [`store`] is the state machine of
//! an atomic write, and [`inspect`] builds the report of `tidegate state`. This module opens no
//! file: `state_dir` performs the operations. Generations only grow, and a torn file never wins
//! (I4).

mod archive;
pub(crate) mod balanced_acks;
mod capture;
pub(crate) mod control;
pub(crate) mod departures;
mod files;
pub mod format;
pub(crate) mod guarded;
pub(crate) mod held_topics;
pub mod inspect;
pub(crate) mod leftover;
pub(crate) mod markers;
#[cfg(test)]
pub mod model_disk;
pub mod names;
pub(crate) mod routed;
#[cfg(test)]
mod samples;
pub(crate) mod snapshots;
pub(crate) mod spool;
pub mod store;
pub(crate) mod witness;

use std::convert::Infallible;

use crate::batch::{DeltaPiece, Fingerprint, Gap, OffsetMap, Repeat, SourceKey, TopicName};

pub use capture::{
    CaptureCounters, CaptureState, LsnGap, MAX_DESTINATIONS, MAX_ROUTED, MAX_WHY, RoutedTable,
    UnfinishedState,
};
pub(crate) use files::{OpaqueState, StateFiles};

/// Why stored bytes are not the postcard encoding of a value.
pub(crate) type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// The mirror partitions and replication slots in one state file.
#[derive(Clone, Debug, PartialEq)]
pub struct StateFile {
    /// Key in `[sources.<key>]`.
    pub source: SourceKey,
    /// Shard that wrote the file.
    pub shard: u16,
    /// Grows by one with every save of this file (I4).
    pub generation: u64,
    /// When it was saved, microseconds since the Unix epoch.
    pub saved_at: u64,
    /// Mirror feeds in no particular order.
    pub feeds: Vec<FeedState>,
    /// Replication slots in no particular order.
    pub captures: Vec<CaptureState>,
    /// The entries of the sources that encode their own checkpoint.
    pub(crate) opaque_entries: Vec<OpaqueState>,
    /// The progress of the table snapshots of `captures`.
    pub(crate) snapshots: Vec<snapshots::SlotSnapshots>,
}

impl StateFile {
    /// A file without mirror feeds and replication slots.
    pub fn empty(source: SourceKey, shard: u16, generation: u64, saved_at: u64) -> Self {
        StateFile {
            source,
            shard,
            generation,
            saved_at,
            feeds: Vec::new(),
            captures: Vec::new(),
            opaque_entries: Vec::new(),
            snapshots: Vec::new(),
        }
    }
}

/// One mirror feed: an upstream partition and the position of its copy.
#[derive(Clone, Debug, PartialEq)]
pub struct FeedState {
    /// Upstream topic.
    pub upstream: TopicName,
    /// Destination topic.
    pub downstream: TopicName,
    /// Partition on both sides.
    pub partition: u32,
    /// Grows whenever the position may move back: after a lost tail, a refill, a new upstream
    /// history or a rebuild.
    pub epoch: u64,
    /// Grows with every change of this entry within an epoch. After the number of shards has
    /// changed, several files may have an entry for the feed, and the greatest (epoch, sequence)
    /// wins.
    pub sequence: u64,
    /// Next upstream offset to copy: everything below is acked, a gap, or before the start.
    pub position: u64,
    /// The offset map, as the difference between destination and upstream offsets for each range of
    /// offsets. It has at least one piece, and is sorted by `from_upstream`.
    pub deltas: Vec<DeltaPiece>,
    /// The last message that was copied, or the one before the start of the copy if that is known.
    pub last: Option<LastMessage>,
    /// Creation time of the upstream topic, microseconds.
    pub upstream_created_at: u64,
    /// Creation time of the destination topic, microseconds.
    pub downstream_created_at: u64,
    /// Whether this is the last save of an orderly stop, at which no send was in flight.
    pub clean_stop: bool,
    /// Counters since the feed's first start.
    pub counters: Counters,
    /// Latest gap records, oldest first, at most [`MAX_GAPS`].
    pub gaps: Vec<Gap>,
    /// The latest ranges of messages that the destination may hold twice, oldest first, at most
    /// [`MAX_GAPS`].
    pub repeats: Vec<Repeat>,
    /// How many partitions the upstream topic had when this source first started it; `None`
    /// in files older than version 3.
    pub first_count: Option<u32>,
}

impl FeedState {
    /// The state of a partition that has no position yet.
    pub fn fresh(upstream: TopicName, downstream: TopicName, partition: u32) -> FeedState {
        FeedState {
            upstream,
            downstream,
            partition,
            epoch: 0,
            sequence: 0,
            position: 0,
            deltas: Vec::new(),
            last: None,
            upstream_created_at: 0,
            downstream_created_at: 0,
            clean_stop: false,
            counters: Counters::default(),
            gaps: Vec::new(),
            repeats: Vec::new(),
            first_count: None,
        }
    }
}

/// The last copied message and its upstream offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastMessage {
    /// Upstream offset.
    pub offset: u64,
    /// The message's fingerprint.
    pub fingerprint: Fingerprint,
}

/// Counters that survive restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Messages acked by the destination, less those that it lost and that are not yet sent again.
    pub messages: u64,
    /// Bytes of all acked batch records, payloads and headers included.
    pub bytes: u64,
    /// Failed operations of any kind.
    pub errors: u64,
    /// The number of new epochs: new upstream histories, refills, lost tails and rebuilt positions.
    pub resets: u64,
    /// The total number of gap records.
    pub gaps: u64,
    /// The total number of offsets in all gaps.
    pub gap_messages: u64,
}

/// The most gap records, and the most repeat records, per feed. The counters include evicted ones.
pub const MAX_GAPS: usize = 256;

impl FeedState {
    /// Orders the entries of one feed in several files. The greatest wins.
    pub fn version(&self) -> (u64, u64) {
        (self.epoch, self.sequence)
    }

    /// Whether the upstream topic with this creation time is the former destination, which means
    /// that `from` and `to` were swapped.
    pub(crate) fn is_reversed(&self, upstream_created_at: u64) -> bool {
        upstream_created_at == self.downstream_created_at
            && upstream_created_at != self.upstream_created_at
    }

    /// The mapping between upstream and destination offsets.
    pub fn map(&self) -> OffsetMap {
        OffsetMap::from_pieces(self.deltas.clone())
    }

    /// Records and counts a gap, keeping the latest [`MAX_GAPS`]. `missing` is the number of its
    /// offsets that no earlier gap covers.
    pub fn record_gap(&mut self, gap: Gap, missing: u64) {
        self.counters.gaps += 1;
        self.counters.gap_messages += missing;
        self.gaps.push(gap);
        self.gaps.drain(..self.gaps.len().saturating_sub(MAX_GAPS));
    }

    /// Whether a gap record covers this upstream offset.
    pub(crate) fn has_gap_at(&self, offset: u64) -> bool {
        self.gaps.iter().any(|gap| (gap.first..=gap.last).contains(&offset))
    }

    /// Adds a repeat record. The oldest ones beyond [`MAX_GAPS`] are dropped.
    pub(crate) fn record_repeat(&mut self, repeat: Repeat) {
        self.repeats.push(repeat);
        self.repeats.drain(..self.repeats.len().saturating_sub(MAX_GAPS));
    }
}
