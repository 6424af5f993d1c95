//! The steps of a [resume](super::resume), and what each one asks of the feed.

use std::ops::Range;
use std::sync::Arc;

use super::compare::LogTailComparison;
use super::leader_discovery::LeaderSearch;
use super::locate::StartOffsetSearch;
use super::tail::TailSearch;
use crate::batch::Fingerprint;
use crate::iggy_wire::TopicInfo;
use crate::shard::mirror::parts::PartitionQuery;
use crate::shard::pipeline::lookups::SharedTopicLookup;

#[derive(Debug, Default)]
pub(super) enum ResumeStep {
    #[default]
    Idle,
    /// Both topics are being looked up. Upstream's reply is checked first, because the destination
    /// would wrongly look lost if `from` and `to` were swapped. The destination's reply waits here
    /// if it arrives first.
    Identifying(Option<SharedTopicLookup>),
    IdentifyingDestination,
    /// A message that is too large for the copy phase's read-back is being polled.
    ReadingBack(Arc<TopicInfo>),
    CheckingAcks(Arc<TopicInfo>),
    Searching(LeaderSearch),
    ReadingTail(TailSearch),
    /// Upstream's statistics are being read. This is the destination's end.
    ReadingUptime(u64),
    /// The search for the start follows, unless the copy has begun.
    CheckingOverlap(Option<StartOffsetSearch>),
    /// The new copy will repeat the upstream offsets in the range.
    Locating(StartOffsetSearch, Range<u64>),
    Comparing(LogTailComparison),
}

/// What a step needs of the feed's other components before the resume can go on.
pub(super) enum ResumeAction {
    Query(PartitionQuery),
    ReadUptime,
    /// Both topics have passed their checks, and this is the lookup of the destination.
    AcceptTopics(Arc<TopicInfo>),
    Search(LeaderSearch),
    /// The comparison has found the logs equal. The fingerprint is that of the last copy.
    AcceptComparison(Option<Fingerprint>),
}
