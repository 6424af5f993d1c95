//! The messages that the control thread sends to a mirror feed.

use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::control::{Recopy, StopCause};
use crate::statefile::held_topics::TopicHold;
use crate::statefile::witness::Witness;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MirrorEvent {
    /// What the source's control file has saved for this partition: the offset at which its copy
    /// starts, and the cause and detail of a stop that is not resolved yet. The event is sent
    /// before the feed is added.
    Recalled { start: Option<Box<SavedStartOffset>>, stop: Option<(StopCause, String)> },
    /// The ends of backlogs, and where the destination has stored the copies of a balanced mirror,
    /// according to the state files. The event is sent before the feed is added.
    SavedAcks(SavedAcks),
    /// The partition's encoded ledger, which the provisioner has kept until now. The event is sent
    /// before the feed is added, or when its retired topic returns.
    Ledger(Vec<u8>),
    /// The upstream topic is itself a copy of the destination, so mirroring it would create a loop.
    /// The feed stops with this detail.
    LoopDetected(String),
    /// Describes the mark that a mirror of another topic has left on the destination, if there is
    /// one. This changes only the advice for a destination that is not empty.
    OtherMirror(Option<String>),
    /// A topic lookup shows that the feed's destination partition has never been written to. The
    /// value is the topic's number of partitions.
    DestinationEmpty(u32),
    /// A topic lookup shows this end offset at the destination. If it is higher than the feed
    /// expects, someone else has written there, such as the partition's former owner in a group.
    DestinationEnd(u64),
    /// A topic lookup shows this number of partitions at the destination of a balanced mirror.
    DestinationPartitions(u32),
    /// The partitions at the destination of a balanced mirror end lower than at the previous
    /// lookup. The topic may have been purged, and written to since.
    DestinationShrunk,
    /// The topic matches a wildcard in `include`, so its deletion is not a fault. The event is sent
    /// before the feed is added.
    Discovered,
    /// The upstream topic with this creation time has another name now, under which the source
    /// copies it from its first message. Its backlog is therefore no loss.
    Renamed(u64),
    /// The upstream topic with this creation time was listed under another name, and has this one
    /// now.
    RenamedHere(u64),
    /// Where the partition of a renamed topic has ended at its first lookup under the new name.
    EndAfterRename { created_at: u64, end: u64 },
    /// A lookup shows that the partition was removed or added again, which no count may show.
    PartitionChanged,
    /// Whether upstream has deleted the topic, which a pattern had matched.
    UpstreamDeleted(bool),
    /// The deleted topic has nothing left to report. Status leaves the feed out until it returns.
    Retire,
    /// The feed of a retired topic is to be dropped, together with its saved position.
    Forget,
    /// Pauses the feed because its topic is being cut over, or ends that pause with `None`.
    Hold(Option<TopicHold>),
    /// The bytes per second that all feeds of the source on this shard may read together.
    Rate(u64),
}

/// The offset at which a copy begins. The control thread fixes and saves it when it first sees the
/// upstream topic, so that `latest` does not move while the destination is unavailable.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SavedStartOffset {
    /// The creation time of the upstream topic that `offset` belongs to.
    pub topic_created_at: u64,
    /// Everything below the offset was copied by Iggy's connector.
    pub is_from_iggy_connector: bool,
    /// Whether the offset was found from a time in `initial_offset`. The feed then treats it like a
    /// start that was saved for `latest`.
    pub is_from_timestamp: bool,
    pub offset: u64,
    /// The position in the same topic that a reset has forgotten. A start beyond it leaves a gap.
    pub forgotten_position: Option<u64>,
    /// Set if an operator has ordered a copy from the first message.
    pub recopy: Option<Recopy>,
    /// What the log was like when `offset` was fixed.
    pub witness: Witness,
}
