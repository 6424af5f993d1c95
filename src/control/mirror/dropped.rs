//! Counts the messages that upstream still holds and whose copies the destination's retention has
//! removed. A failover would lose them, although the mirror has no lag.

use std::collections::BTreeMap;

use crate::batch::OffsetMap;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::status::report::FeedReport;

/// The partitions of a topic whose copies no longer begin at offset 0, as the latest lookups of
/// upstream and of the destination have shown them.
#[derive(Debug, Default)]
pub(super) struct TrimmedPartitions {
    /// The creation times of the upstream and the destination topic.
    created_at: (u64, u64),
    rows: BTreeMap<u32, (PartitionInfo, PartitionInfo)>,
}

impl TrimmedPartitions {
    pub fn of(upstream: Option<&TopicInfo>, destination: &TopicInfo) -> TrimmedPartitions {
        let Some(upstream) = upstream else { return TrimmedPartitions::default() };
        let trimmed = destination.partitions.iter().filter(|copy| start(copy) > 0);
        let rows =
            trimmed.filter_map(|copy| Some((copy.id, (*upstream.partition(copy.id)?, *copy))));
        let created_at = (upstream.created_at, destination.created_at);
        TrimmedPartitions { created_at, rows: rows.collect() }
    }

    /// The dropped messages of the feed's partition.
    pub fn dropped(&self, feed: &FeedReport) -> u64 {
        let Some((original, copy)) = self.rows.get(&feed.partition) else { return 0 };
        let known = feed.offset_map.as_ref().filter(|it| it.created_at == self.created_at);
        known.map_or(0, |it| dropped_messages(&it.map, feed.position, original, copy))
    }
}

/// The least number of messages below `position` that were copied, that the `original` holds, and
/// that the `copy` lacks. Offsets would count holes too, so the numbers of messages are compared.
pub(super) fn dropped_messages(
    map: &OffsetMap,
    position: u64,
    original: &PartitionInfo,
    copy: &PartitionInfo,
) -> u64 {
    if start(copy) == 0 {
        return 0;
    }
    // The lookup of the copy may be older than the position.
    let position = map.upstream(copy.end()).map_or(position, |then| then.min(position));
    let first = start(original);
    let runs = map.shared(position);
    let copied: u64 = runs.map(|it| (it.upstream + it.len).saturating_sub(first).min(it.len)).sum();
    copied.saturating_sub(copy.messages_count)
}

/// The offset of a partition's first message, or a later one if the log has holes.
fn start(row: &PartitionInfo) -> u64 {
    row.end().saturating_sub(row.messages_count)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn row(held: Range<u64>) -> PartitionInfo {
        let messages_count = held.end - held.start;
        PartitionInfo { id: 0, created_at: 1, current_offset: held.end - 1, messages_count }
    }

    #[test]
    fn only_copied_messages_that_upstream_holds_count() {
        let whole = OffsetMap::starting(0, 0);
        assert_eq!(dropped_messages(&whole, 100, &row(0..120), &row(60..100)), 60);
        assert_eq!(dropped_messages(&whole, 100, &row(50..120), &row(60..100)), 10);
        assert_eq!(dropped_messages(&whole, 100, &row(70..120), &row(60..100)), 0);
        let late = OffsetMap::starting(40, 0);
        assert_eq!(dropped_messages(&late, 100, &row(0..100), &row(0..60)), 0);
        assert_eq!(dropped_messages(&late, 100, &row(0..100), &row(5..60)), 5);
    }

    #[test]
    fn copies_that_are_newer_than_the_lookup_are_not_missed() {
        let map = OffsetMap::starting(0, 0);
        assert_eq!(dropped_messages(&map, 200, &row(60..200), &row(60..100)), 0);
    }
}
