//! What the control thread has found or decided for a mirror feed.

use crate::config::{BadRecordPolicy, MaxConnections};
use crate::statefile::control::StopCause;
use crate::statefile::held_topics::TopicHold;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MirrorEvent {
    /// The feed's part of the control file, with the detail of the stop. It precedes the feed.
    Recalled { start: Option<Start>, stop: Option<(StopCause, String)> },
    /// The upstream topic is a copy of the destination, as this detail says, so the feed stops.
    Echo(String),
    /// A lookup has shown the feed's destination with neither messages nor offsets. The topic has
    /// this many partitions.
    DestinationEmpty(u32),
    /// A lookup has shown this end of the destination, which a former owner may have moved.
    DestinationEnd(u64),
    /// Whether the topic is a discovered one that upstream has deleted. This changes only status.
    UpstreamDeleted(bool),
    /// Whether a cutover of the topic alone pauses the feed.
    Hold(Option<TopicHold>),
    /// The source's policies, unless they are the defaults. They precede the feed.
    Policies { on_bad_record: BadRecordPolicy, is_throttled: bool, connections: MaxConnections },
    /// The bytes per second that all feeds of the source on this shard may read together.
    Rate(u64),
}

/// Where a copy begins, as it was fixed when upstream was first seen.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Start {
    /// The creation time of the upstream topic that `offset` belongs to.
    pub created_at: u64,
    /// Everything below the offset was copied by Iggy's connector.
    pub is_imported: bool,
    /// `initial_offset` is a time. The feed treats the offset like a fixed `latest`.
    pub is_timed: bool,
    pub offset: u64,
    /// When `offset` was fixed, by the daemon's clock, in microseconds.
    pub seen_at: u64,
}
