//! Implements `--accept-tail auto`. If the search has found no single position, this picks the
//! offset up to which both logs agree. It keeps the refusal wherever accepting that offset could
//! skip messages.
//!
//! A saved position counts only while upstream still has the saved message before it, or retention
//! has removed that message.

use std::ops::Range;

use super::entry::{Identity, lost};
use super::{Refusal, Verdict};
use crate::statefile::FeedState;

/// What is known of a partition apart from the search's verdict.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PartitionEvidence {
    /// The saved entry was made from one of the opposite direction.
    pub is_reversed: bool,
    /// The offset at which upstream begins, if that was read.
    pub earliest: Option<u64>,
    /// See [`super::Search::unmapped`].
    pub unmapped: u64,
    /// See [`super::Search::common_end`].
    pub common_end: Option<u64>,
    /// Upstream has lost or replaced the saved last message.
    pub has_changed: bool,
    /// Both sides hold that message where the saved map says.
    pub has_last: bool,
    /// The destination's retention has removed that message, and all before it.
    pub is_trimmed: bool,
}

/// Upstream offset `position` is the next to copy, to a destination that ends at `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Agreement {
    pub end: u64,
    pub position: u64,
    /// The destination offset up to which the saved map is confirmed.
    pub common_end: Option<u64>,
}

/// The saved position, if a destination that retention has emptied still ends there.
pub(crate) fn trimmed_position(
    own: Option<&FeedState>,
    (end, upstream_end): (u64, u64),
    seen: &PartitionEvidence,
) -> Option<u64> {
    let saved = own.filter(|saved| saved.position <= upstream_end && !seen.has_changed)?;
    (saved.map().downstream(saved.position) == Some(end)).then_some(saved.position)
}

pub(crate) fn agreed(
    verdict: &Verdict,
    identity: &Identity,
    saved: Option<&FeedState>,
    seen: &PartitionEvidence,
) -> Option<Agreement> {
    let own = saved.filter(|saved| identity.is_of(saved));
    let former = saved.filter(|saved| identity.had_other_upstream(saved));
    let known = own.map(|it| it.position);
    let map = own.or(former).map(FeedState::map).unwrap_or_default();
    let unconfirmed = |end, position| Agreement { end, position, common_end: None };
    // The destination's last message equals the one before `position`.
    let matched = |end: u64, position: u64| {
        let is_mapped = map.downstream(position - 1).is_some_and(|at| at + 1 == end);
        Agreement { end, position, common_end: is_mapped.then_some(end) }
    };
    let at_last = |end| {
        let common_end = Some(map.downstream(own?.last?.offset)? + 1);
        // A rebuild that is repeated finds the destination's end where it has put the position.
        let is_unchanged = map.downstream(known?) == Some(end);
        ((seen.is_reversed || is_unchanged) && seen.has_last).then_some(Agreement {
            end,
            position: known?,
            common_end,
        })
    };
    let refusal = match verdict {
        Verdict::Refused(refusal) => refusal,
        // Nothing that a new upstream holds can be at an empty destination.
        Verdict::Empty if former.is_some() => return Some(unconfirmed(0, seen.earliest?)),
        Verdict::Empty => return Some(unconfirmed(0, refill(identity, saved, 0, seen)?)),
        _ => return None,
    };
    match *refusal {
        Refusal::Forked { end, position, .. } | Refusal::Mingled { end, position, .. } => {
            Some(Agreement { end, position, common_end: seen.common_end })
        }
        Refusal::Nowhere { end, tail, nearest: Some(near), .. } => {
            let next = near.offset + 1;
            // The tail may span offsets that the destination has skipped.
            let there = map.nth(map.count(0, end).saturating_sub(tail) + near.index as u64 + 1);
            let lacks_copies = map.downstream(next) > Some(there);
            let skips_none = next.saturating_sub(near.len) <= known?;
            (skips_none && !lacks_copies).then(|| matched(end, next)).or_else(|| at_last(end))
        }
        Refusal::Nowhere { end, tail, first, upstream_end, .. } => at_last(end).or_else(|| {
            let position = unmatched(identity, saved, (end, tail), first..upstream_end, seen);
            Some(unconfirmed(end, position?))
        }),
        Refusal::TooFew { end, place } => {
            let found = matched(end, place.offset + 1);
            let is_known =
                known == Some(found.position) && lost(identity, own, end, None).is_none();
            // A new upstream has the only match, and the destination ends where its copy did.
            let is_followed =
                former.is_some_and(|old| old.map().downstream(old.position) == Some(end));
            (found.common_end.is_some() || is_known || is_followed)
                .then_some(found)
                .or_else(|| at_last(end))
        }
        Refusal::TwoPlaces { end, .. } => at_last(end),
        Refusal::BehindEnd { .. } | Refusal::NoAnswer { .. } => None,
    }
}

/// The position if none of the `tail` last messages of the destination, which ends at `end`, is
/// among the `upstream` offsets.
fn unmatched(
    identity: &Identity,
    saved: Option<&FeedState>,
    (end, tail): (u64, u64),
    upstream: Range<u64>,
    seen: &PartitionEvidence,
) -> Option<u64> {
    let own = saved.filter(|saved| identity.is_of(saved));
    let is_new = saved.is_none() || (seen.is_reversed && own.is_none());
    let known = own.map(|own| own.position);
    match tail {
        // A new topic that has never had a message can only be copied from its start.
        _ if is_new && upstream.end == 0 => Some(0),
        _ if seen.is_reversed => after_failover(own, tail == 0, upstream.end, seen),
        0 => {
            refill(identity, saved, end, seen).or(trimmed_position(own, (end, upstream.end), seen))
        }
        _ if seen.has_changed => None,
        _ => refill(identity, own, end, seen).or(known.filter(|known| *known <= upstream.start)),
    }
}

/// Where the copy begins again at a destination that holds none of it, if it has to.
fn refill(
    identity: &Identity,
    saved: Option<&FeedState>,
    end: u64,
    seen: &PartitionEvidence,
) -> Option<u64> {
    if seen.is_reversed || seen.has_changed {
        return seen.earliest;
    }
    lost(identity, saved, end, None).map(|lost| lost.start)
}

/// The position for a former upstream that has no message in common with its former copy. Unless
/// retention explains that, it has lost them, and gets all that the copy has.
fn after_failover(
    own: Option<&FeedState>,
    is_empty: bool,
    upstream_end: u64,
    seen: &PartitionEvidence,
) -> Option<u64> {
    match own.filter(|own| !seen.has_changed && own.position <= upstream_end) {
        Some(own) if seen.is_trimmed => Some(own.position),
        _ if is_empty => seen.earliest,
        Some(own) if own.map().shared(own.position).next().is_none() => Some(own.position),
        Some(own) => Some(seen.earliest?.min(own.position)),
        None => None,
    }
}
