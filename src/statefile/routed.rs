//! The saved entry of a routed source: the feed's own counters, and the source's checkpoint.

use std::collections::BTreeMap;

use super::guarded::GuardedTable;
use super::snapshots::Snapshots;
use super::{CaptureCounters, CaptureState};
use crate::batch::TopicName;

/// The kind of the entry with the destination offsets of `exactly_once`. No source has it.
pub(crate) const OFFSETS_KIND: &str = "exactly_once";
/// The kind of the entry that a reset leaves of a position. No source has it either.
pub(crate) const RESET_KIND: &str = "reset";
/// An entry of kind [`RESET_KIND`] with this version holds the acks of a balanced mirror. They have
/// no kind of their own, because release 0.4.0 refuses any other kind in a mirror's file.
pub(crate) const MIRROR_ACKS_VERSION: u16 = 1001;
/// The number in the name of the file in which a reset leaves that entry. No shard has it, so the
/// file can be written before the others are set aside.
pub(crate) const RESET_SHARD: u16 = u16::MAX;
/// The kind of the entry with the last ack of each destination partition. No source has it.
pub(crate) const TAILS_KIND: &str = "tails";
/// The kind of source that saves a [`Checkpoint::Slot`].
pub(crate) const SLOT_KIND: &str = "postgres_cdc";

/// The entry of one routed source.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RoutedState {
    pub delivery: DeliveryState,
    pub checkpoint: Checkpoint,
}

/// What the routed feed saves for every kind of source.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DeliveryState {
    /// Grows when the position may move back.
    pub epoch: u64,
    /// Grows with every change of the entry within an epoch.
    pub sequence: u64,
    /// True only in the last save of an orderly stop with nothing in flight.
    pub clean_stop: bool,
    pub counters: DeliveryCounters,
    /// When a batch was last abandoned, in microseconds since the Unix epoch; 0 for never.
    pub last_abandon_at: u64,
    /// The creation time of each topic that has acked messages, to notice one that was recreated.
    pub destinations: BTreeMap<TopicName, u64>,
}

/// Counters of a routed source since its first start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) struct DeliveryCounters {
    /// Messages that their destinations acked.
    pub messages: u64,
    /// Payload and header bytes of those messages.
    pub bytes: u64,
    /// Failed operations of any kind.
    pub errors: u64,
    /// Epochs that ended.
    pub resets: u64,
}

/// The state that a source restarts from. Only the source interprets it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Checkpoint {
    /// A replication slot, which format 5 stores field by field. Its [`DeliveryState`] fields are
    /// overwritten when it is saved. Format 7 adds the snapshots of its tables, and the tables
    /// with a list of columns.
    Slot(Box<CaptureState>, Snapshots, Vec<GuardedTable>),
    /// Any other kind of source.
    Opaque(OpaqueCheckpoint),
}

/// A checkpoint in the source's own encoding.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct OpaqueCheckpoint {
    /// The `kind` of the source that wrote it.
    pub kind: String,
    /// The layout of `bytes`, numbered by that kind.
    pub version: u16,
    /// The value, encoded with postcard.
    pub bytes: Vec<u8>,
    /// The position for people, as `tidegate state show` prints it.
    pub display: String,
}

impl OpaqueCheckpoint {
    pub fn is_mirror_acks(&self) -> bool {
        self.kind == RESET_KIND && self.version == MIRROR_ACKS_VERSION
    }

    /// Whether a mirror's state file may hold this entry: its acks, or the record of a reset.
    pub fn is_allowed_for_mirror(&self) -> bool {
        self.kind == RESET_KIND
    }

    pub fn is_tails(&self) -> bool {
        self.kind == TAILS_KIND
    }

    /// Whether this is a source's position, and not an entry that the feed saves beside it.
    pub fn is_of_source(&self) -> bool {
        ![OFFSETS_KIND, RESET_KIND, TAILS_KIND].contains(&&*self.kind)
    }
}

impl From<CaptureState> for RoutedState {
    fn from(slot: CaptureState) -> RoutedState {
        RoutedState::of_slot(slot, Snapshots::default(), Vec::new())
    }
}

impl RoutedState {
    pub fn has_offsets(&self) -> bool {
        matches!(&self.checkpoint, Checkpoint::Opaque(saved) if saved.kind == OFFSETS_KIND)
    }

    pub fn is_reset_record(&self) -> bool {
        matches!(&self.checkpoint, Checkpoint::Opaque(saved) if saved.kind == RESET_KIND)
    }

    pub fn has_tails(&self) -> bool {
        matches!(&self.checkpoint, Checkpoint::Opaque(saved) if saved.is_tails())
    }

    pub fn of_slot(
        mut slot: CaptureState,
        snapshots: Snapshots,
        guarded: Vec<GuardedTable>,
    ) -> RoutedState {
        let CaptureCounters { messages, bytes, errors, resets, .. } = slot.counters;
        let delivery = DeliveryState {
            epoch: slot.epoch,
            sequence: slot.sequence,
            clean_stop: slot.clean_stop,
            counters: DeliveryCounters { messages, bytes, errors, resets },
            last_abandon_at: slot.last_abandon_at,
            destinations: std::mem::take(&mut slot.destinations),
        };
        RoutedState { delivery, checkpoint: Checkpoint::Slot(Box::new(slot), snapshots, guarded) }
    }
}

impl DeliveryState {
    /// The format 5 entry of a slot with these delivery fields.
    pub fn with_slot(self, slot: CaptureState) -> CaptureState {
        let DeliveryCounters { messages, bytes, errors, resets } = self.counters;
        CaptureState {
            epoch: self.epoch,
            sequence: self.sequence,
            clean_stop: self.clean_stop,
            counters: CaptureCounters { messages, bytes, errors, resets, ..slot.counters },
            last_abandon_at: self.last_abandon_at,
            destinations: self.destinations,
            ..slot
        }
    }
}
