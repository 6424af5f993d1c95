//! Decides which topics a round of the daemon need not compare, so that the cost of a round follows
//! what has changed.
//!
//! A topic is *quiet* if its latest comparison had nothing to move or to report, and each of its
//! consumers had read all that was copied. No offset can then advance until the copy does, or until
//! upstream has a new group. The rounds compare the quiet topics in turn, to find a rewind or a
//! change at the destination.

use std::collections::BTreeSet;

use super::copies::CopiedPartition;
use super::report::Report;

/// In a mirror of up to this many topics, a round compares every topic that has consumers.
pub(super) const TOPICS_PER_ROUND: usize = 16;
/// A quiet topic is compared at least once in this many rounds.
const MAX_PERIOD: usize = 30;
/// A topic without consumers is compared at most once in this many rounds.
const MIN_PERIOD_WITHOUT_CONSUMERS: usize = 6;

/// What the latest comparison of a quiet topic has found.
pub(super) struct QuietTopic {
    pub report: Report,
    pub upstream_groups: BTreeSet<String>,
    /// The copies at the latest listing of those groups. Its consumers have read them to the end.
    pub partitions: Vec<(u32, Option<CopiedPartition>)>,
    pub has_consumers: bool,
    /// When the round of that comparison ended, in microseconds since the Unix epoch.
    pub compared_at: Option<u64>,
}

impl QuietTopic {
    /// Whether the comparison may be left out, unless upstream has other groups now. `turn` is the
    /// sum of the round's number and the topic's, which spreads the topics over the rounds.
    pub fn may_rest(
        &self,
        partitions: &[(u32, Option<CopiedPartition>)],
        turn: usize,
        topic_count: usize,
    ) -> bool {
        let period = topic_count.div_ceil(TOPICS_PER_ROUND).min(MAX_PERIOD);
        match self.has_consumers {
            true => self.partitions == partitions && !turn.is_multiple_of(period),
            false => !turn.is_multiple_of(period.max(MIN_PERIOD_WITHOUT_CONSUMERS)),
        }
    }
}
