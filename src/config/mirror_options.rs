//! The further options of a mirror, such as the copying of consumer offsets and the rate limit.
//! They are separate from `MirrorPlan` because that is a released type and cannot get new fields.

use std::sync::Arc;
use std::time::Duration;

use super::idle_pace::IdlePace;
use super::selection::Selection;
use crate::batch::TopicName;
use crate::time::Timestamp;

/// The default is what a `MirrorPlan` means on its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MirrorOptions {
    pub selection: Selection,
    /// `None` syncs the options of the topics that a pattern adds, and not those of listed ones.
    pub sync_topic_options: Option<bool>,
    /// How often the offsets of consumer groups are copied, if they are.
    pub sync_consumer_offsets: Option<Duration>,
    /// The consumers outside groups whose offsets are copied too.
    pub standalone_consumers: Vec<ConsumerId>,
    pub sync_permissions: bool,
    /// `on_history_changed = "follow"`. The plan then says `OnHistoryChanged::Fail`, which applies
    /// to a change that cannot be followed safely.
    pub follows_history: bool,
    pub on_bad_record: BadRecordPolicy,
    /// The limit on the whole source's reads from upstream.
    pub max_bytes_per_second: Option<u64>,
    pub max_upstream_connections: MaxConnections,
    pub idle_pace: IdlePace,
    /// The most topics whose lag the metrics show. `None` shows none.
    pub topic_lag_metrics: Option<usize>,
    /// `initial_offset` as a time. The plan then says `InitialOffset::Earliest`.
    pub start_time: Option<Timestamp>,
}

/// An entry of `standalone_consumers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerId {
    Name(Arc<str>),
    Number(u32),
}

/// `max_upstream_connections`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MaxConnections(pub usize);

impl Default for MaxConnections {
    fn default() -> MaxConnections {
        MaxConnections(64)
    }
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
