//! Builds the state entry that results from a rebuild, with a gap or repeat record for the upstream
//! offsets between the saved position and the new one.
//!
//! Every entry opens a new epoch, so it wins over a file restored from a backup. It claims no clean
//! stop, so the next start settles and compares before it sends. The offset map is kept only if the
//! search confirmed it. Otherwise it begins at the earliest compared message, or at the
//! destination's end if no message was found equal.

use std::ops::Range;

use super::matching::Place;
use crate::batch::{Fingerprint, Gap, OffsetMap, Repeat, TopicName};
use crate::shard::mirror::checkpoint::drop_single_message_repeats;
use crate::statefile::{FeedState, LastMessage};

/// A feed and the current identities of its topics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Upstream topic.
    pub upstream: TopicName,
    /// Destination topic.
    pub downstream: TopicName,
    /// Partition on both sides.
    pub partition: u32,
    /// Creation time of the upstream topic, microseconds.
    pub upstream_created_at: u64,
    /// Creation time of the destination topic, microseconds.
    pub downstream_created_at: u64,
}

/// The entry for a position that the operator named.
#[derive(Clone, Debug, PartialEq)]
pub struct Accepted {
    /// What to save.
    pub entry: FeedState,
    /// Upstream offsets that will never be copied; part of the entry.
    pub gap: Option<Gap>,
    /// Upstream offsets below the saved position that are copied once more; part of the entry.
    pub repeats: Option<Repeat>,
}

/// The entry for a position that was found, or `None` if the saved entry already agrees.
pub fn found(
    identity: &Identity,
    saved: Option<&FeedState>,
    end: u64,
    place: Place,
    last: Fingerprint,
) -> Option<FeedState> {
    let last = Some(LastMessage { offset: place.offset, fingerprint: last });
    let mut map = saved.map(FeedState::map).unwrap_or_default();
    // The messages that were skipped right after the last copy stay skipped.
    let next = place.offset + 1;
    let is_before_gap = saved.is_some_and(|it| identity.is_of(it) && it.has_gap_at(next))
        && map.downstream(place.offset).is_some_and(|at| at + 1 == end);
    let position = map.upstream(end).filter(|_| is_before_gap).unwrap_or(next);
    // The map also holds for a new upstream that has the last copy at the same offset.
    let applies = |saved: &&FeedState| identity.is_of(saved) || identity.had_other_upstream(saved);
    let known = saved.filter(applies).filter(|_| map.upstream(end) == Some(position));
    let own = known.filter(|known| identity.is_of(known));
    if own.is_some_and(|own| own.position == position && own.last == last) {
        return None;
    }
    let mut entry = identity.next_epoch(saved);
    match known {
        Some(known) => {
            // If the destination lost acked messages, they are sent again and are not counted here.
            let acked = map.downstream(known.position).unwrap_or(end);
            let messages = entry.counters.messages + map.count(acked, end);
            entry.counters.messages = messages.saturating_sub(map.count(end, acked));
            map.forget_holes(end);
            entry.deltas = map.pieces().to_vec();
        }
        None => {
            let there = end - (position - place.from);
            entry.deltas = OffsetMap::starting(place.from, there).pieces().to_vec();
        }
    }
    entry.position = position;
    entry.last = last;
    Some(entry)
}

/// The number of messages that the destination lacks below its end, according to the saved delta. A
/// smaller delta means a hole in the copy, which no position can repair.
pub fn missing(
    identity: &Identity,
    saved: Option<&FeedState>,
    end: u64,
    position: u64,
) -> Option<u64> {
    let saved = saved.filter(|saved| identity.is_of(saved))?;
    let expected = saved.map().downstream(position)?;
    expected.checked_sub(end).filter(|missing| *missing > 0)
}

/// The acked upstream offsets that a destination lacks if it ends below what it acked. They begin
/// at `agreed`. Without that, nothing shows that any of the copy is left, so they begin with it.
pub(crate) fn lost(
    identity: &Identity,
    saved: Option<&FeedState>,
    end: u64,
    agreed: Option<u64>,
) -> Option<Range<u64>> {
    let saved = saved.filter(|saved| saved.upstream_created_at == identity.upstream_created_at)?;
    let acked = saved.map().downstream(saved.position)?;
    let start = saved.deltas.first()?.from_upstream;
    let first = agreed.filter(|agreed| *agreed < saved.position).unwrap_or(start);
    (end < acked && first < saved.position).then_some(first..saved.position)
}

/// The entry that maps the destination's end to upstream offset `position`, as the operator
/// requests. Skips and repeats are measured from `agreed`, the upstream offset up to which both
/// sides are equal, or else from the start of a copy that the destination has lost, or else from
/// the saved position.
pub fn accepted(
    identity: &Identity,
    saved: Option<&FeedState>,
    end: u64,
    position: u64,
    agreed: Option<u64>,
    now: u64,
) -> Accepted {
    let mut entry = identity.next_epoch(saved);
    drop_single_message_repeats(&mut entry, end);
    // Offsets of a replaced upstream topic are not comparable with the current ones.
    let known = saved.filter(|saved| saved.upstream_created_at == identity.upstream_created_at);
    let map = known.map(FeedState::map).unwrap_or_default();
    let agreed = lost(identity, saved, end, agreed).map(|lost| lost.start).or(agreed);
    let known = agreed.or(known.map(|saved| saved.position)).unwrap_or(position);
    let gap = (position > known).then(|| Gap { first: known, last: position - 1, found_at: now });
    if let Some(gap) = gap {
        entry.record_gap(gap, map.newly_missing(&gap));
    }
    let repeats =
        (position < known).then(|| Repeat { first: position, last: known - 1, found_at: now });
    if let Some(repeats) = repeats {
        entry.record_repeat(repeats);
    }
    entry.deltas = OffsetMap::starting(position, end).pieces().to_vec();
    entry.position = position;
    entry.last = None;
    Accepted { entry, gap, repeats }
}

impl Identity {
    /// Whether the entry belongs to this partition and neither topic has been recreated.
    pub fn is_of(&self, saved: &FeedState) -> bool {
        (&saved.upstream, &saved.downstream, saved.partition)
            == (&self.upstream, &self.downstream, self.partition)
            && saved.upstream_created_at == self.upstream_created_at
            && saved.downstream_created_at == self.downstream_created_at
    }

    /// Whether the entry belongs to this destination partition, and was copied from another
    /// upstream topic of the same name.
    pub(crate) fn had_other_upstream(&self, saved: &FeedState) -> bool {
        let upstream_created_at = saved.upstream_created_at;
        upstream_created_at != self.upstream_created_at
            && Identity { upstream_created_at, ..self.clone() }.is_of(saved)
    }

    /// The saved entry, or an empty one, in a new epoch.
    pub(crate) fn next_epoch(&self, saved: Option<&FeedState>) -> FeedState {
        let fresh =
            || FeedState::fresh(self.upstream.clone(), self.downstream.clone(), self.partition);
        let mut entry = saved.cloned().unwrap_or_else(fresh);
        entry.epoch += 1;
        entry.sequence += 1;
        entry.clean_stop = false;
        entry.counters.resets += 1;
        entry.upstream_created_at = self.upstream_created_at;
        entry.downstream_created_at = self.downstream_created_at;
        entry
    }
}
