//! The settings of a mirror that the released `MirrorPlan` has no place for.

use std::time::Duration;

use super::selection::Selection;
use crate::batch::TopicName;
use crate::time::Timestamp;

/// The default of `max_upstream_connections`.
pub(crate) const MAX_UPSTREAM_CONNECTIONS: usize = 32;

/// The default is what a `MirrorPlan` means on its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MirrorOptions {
    pub selection: Selection,
    /// `None` syncs the options of the topics that a pattern adds, and not those of listed ones.
    pub sync_topic_options: Option<bool>,
    /// How often the offsets of consumer groups are copied, if they are.
    pub sync_consumer_offsets: Option<Duration>,
    pub on_bad_record: BadRecordPolicy,
    /// The limit on the whole source's reads from upstream.
    pub max_bytes_per_second: Option<u64>,
    /// `None` for [`MAX_UPSTREAM_CONNECTIONS`].
    pub max_upstream_connections: Option<usize>,
    /// `initial_offset` as a time. The plan then says `InitialOffset::Earliest`.
    pub start_time: Option<Timestamp>,
}

/// `on_bad_record`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum BadRecordPolicy {
    #[default]
    Fail,
    Skip,
    /// A topic of the destination cluster.
    DeadLetter(TopicName),
}
