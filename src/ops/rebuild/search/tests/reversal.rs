//! Tests entries that are turned around, and the offsets that `auto` accepts.

use super::*;
use crate::batch::{Gap, TopicName};
use crate::ops::rebuild::search::agreement::{PartitionEvidence, agreed};
use crate::ops::rebuild::search::entry::Identity;
use crate::ops::rebuild::search::reverse::reversed;
use crate::statefile::FeedState;

fn saved(map: &OffsetMap, position: u64) -> FeedState {
    let fresh = FeedState::fresh(TopicName::new("s", "a"), TopicName::new("s", "b"), 0);
    let deltas = map.pieces().to_vec();
    FeedState { deltas, position, upstream_created_at: 1, downstream_created_at: 2, ..fresh }
}

fn identity(entry: &FeedState) -> Identity {
    Identity {
        upstream: entry.upstream.clone(),
        downstream: entry.downstream.clone(),
        partition: entry.partition,
        upstream_created_at: entry.upstream_created_at,
        downstream_created_at: entry.downstream_created_at,
    }
}

#[test]
fn a_reversed_map_pairs_the_same_offsets_and_reverses_back() {
    for seed in 0..500 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut position = rng.u64(..3);
        let mut end = rng.u64(..3);
        let mut map = OffsetMap::starting(position, end);
        let mut gaps = vec![];
        let mut pairs = vec![];
        for round in 0..rng.usize(1..8) {
            if round > 0 && rng.bool() {
                end += 5;
                [OffsetMap::push_hole, OffsetMap::push_unshared][rng.usize(..2)](
                    &mut map, position, end,
                );
            }
            if round > 0 && rng.bool() {
                let gap = Gap { first: position, last: position + 2, found_at: 9 };
                gaps.extend(rng.bool().then_some(gap));
                position += 3;
                map.push_skip(position, end);
            }
            let len = rng.u64(1..4);
            pairs.extend((0..len).map(|n| (position + n, end + n)));
            position += len;
            end += len;
        }
        let old = FeedState { gaps, ..saved(&map, position) };
        let new = reversed(&old, 9);
        assert!(identity(&new).reverses(&old) && !identity(&old).reverses(&old));
        let mapped = (0..new.position).filter_map(|at| Some((at, new.map().downstream(at)?)));
        let shared = new.map().shared(new.position).map(|it| it.len).sum::<u64>();
        assert_eq!((new.position, shared), (end, pairs.len() as u64), "seed {seed}");
        assert_eq!(mapped.map(|(a, b)| (b, a)).collect::<Vec<_>>(), pairs, "seed {seed}");
        assert_eq!(new.gaps.len(), map.unshared().count(), "seed {seed}");
        let again = reversed(&new, 9);
        assert_eq!((again.deltas, again.gaps), (old.deltas, old.gaps), "seed {seed}");
    }
}

#[test]
fn missing_copies_are_not_accepted_when_the_tail_spans_skipped_offsets() {
    let mut map = OffsetMap::starting(0, 0);
    map.push_hole(20, 1000);
    let saved = saved(&map, 24);
    // The tail begins at destination offset 8, so the match ends at 13.
    for (offset, accepted) in [(13, Some((1004, 14))), (15, None)] {
        let nearest = Some(Stretch { index: 5, offset, len: 6 });
        let refusal = Refusal::Nowhere { end: 1004, tail: 16, first: 0, upstream_end: 30, nearest };
        let seen = PartitionEvidence::default();
        let agreed = agreed(&Verdict::Refused(refusal), &identity(&saved), Some(&saved), &seen);
        assert_eq!(agreed.map(|it| (it.end, it.position)), accepted);
    }
}

#[test]
fn without_a_common_message_only_retention_keeps_a_reversed_position() {
    let turned = reversed(&saved(&OffsetMap::starting(0, 0), 20), 9);
    let position = |tail, is_trimmed, has_changed| {
        let refusal = Refusal::Nowhere { end: 25, tail, first: 3, upstream_end: 30, nearest: None };
        let known = PartitionEvidence {
            is_reversed: true,
            earliest: Some(3),
            ..PartitionEvidence::default()
        };
        let seen = PartitionEvidence { is_trimmed, has_changed, ..known };
        let agreed = agreed(&Verdict::Refused(refusal), &identity(&turned), Some(&turned), &seen);
        agreed.map(|it| it.position)
    };
    assert_eq!([0, 5].map(|tail| position(tail, true, false)), [Some(20); 2]);
    assert_eq!([0, 5].map(|tail| position(tail, false, false)), [Some(3); 2]);
    assert_eq!([0, 5].map(|tail| position(tail, true, true)), [Some(3), None]);
}
