//! Converts a saved position for the opposite direction, after `from` and `to` of a mirror were
//! swapped.
//!
//! The result says where the old copy should be on both sides. It is only a claim: the search
//! compares the logs against it, as it does with an entry of the same direction.

use super::entry::Identity;
use crate::batch::{Gap, OffsetMap, Shared};
use crate::statefile::{FeedState, LastMessage};

impl Identity {
    /// Whether the entry is that of this partition's copy in the opposite direction. One of the two
    /// topics may have been recreated since.
    pub(crate) fn reverses(&self, saved: &FeedState) -> bool {
        let was_upstream = saved.upstream_created_at == self.downstream_created_at
            && saved.downstream_created_at != self.downstream_created_at;
        (&saved.downstream, &saved.upstream, saved.partition)
            == (&self.upstream, &self.downstream, self.partition)
            && (saved.is_reversed(self.upstream_created_at) || was_upstream)
    }
}

/// The entry of the opposite direction, which continues after the last message that `old` copied.
/// `now` dates its gap records, which name the messages that only its upstream has.
pub(crate) fn reversed(old: &FeedState, now: u64) -> FeedState {
    let old_map = old.map();
    let mut entry = FeedState {
        epoch: old.epoch,
        sequence: old.sequence,
        upstream_created_at: old.downstream_created_at,
        downstream_created_at: old.upstream_created_at,
        counters: old.counters,
        // `initial_offset` applies to no partition of a recovery.
        first_count: Some(0),
        ..FeedState::fresh(old.downstream.clone(), old.upstream.clone(), old.partition)
    };
    let mut ranges = old_map.shared(old.position).peekable();
    let start = ranges.peek().map(|first| (first.downstream, first.upstream));
    let (mut position, mut end) =
        start.unwrap_or((old_map.downstream(old.position).unwrap_or(0), old.position));
    let mut map = OffsetMap::starting(position, end);
    for Shared { upstream: there, downstream: here, len } in ranges {
        if there > end && old.gaps.iter().any(|gap| gap.first < there && gap.last >= end) {
            map.push_unshared(position, there);
        } else if there > end {
            map.push_hole(position, there);
        }
        if here > position {
            map.push_skip(here, there);
        }
        for only in old_map.unshared().filter(|only| (position..here).contains(&only.start)) {
            let gap = Gap { first: only.start, last: only.end - 1, found_at: now };
            entry.record_gap(gap, gap.len());
        }
        position = here + len;
        end = there + len;
    }
    // These gaps are the messages that an earlier cutover has stranded. That loss was reported
    // then, so it is not counted again.
    entry.counters.gaps = 0;
    entry.counters.gap_messages = 0;
    // `prune` compares this count with the destination's length, which has no earlier history.
    let shared = old_map.shared(old.position).map(|range| range.len).sum();
    entry.counters.messages = entry.counters.messages.min(shared);
    let last = old.last.and_then(|last| {
        let offset = old_map.downstream(last.offset).filter(|offset| *offset < position)?;
        Some(LastMessage { offset, ..last })
    });
    FeedState { position, deltas: map.pieces().to_vec(), last, ..entry }
}
