//! Tests the entries that result from a search or from the operator's offset.

use super::*;
use crate::batch::{DeltaPiece, Gap, Repeat, TopicName};
use crate::ops::rebuild::search::entry::{Accepted, Identity, accepted, found, missing};
use crate::statefile::{FeedState, LastMessage, MAX_GAPS};

fn identity() -> Identity {
    Identity {
        upstream: TopicName::new("s", "a"),
        downstream: TopicName::new("copy", "a"),
        partition: 3,
        upstream_created_at: 10,
        downstream_created_at: 20,
    }
}

fn print(number: u64) -> Fingerprint {
    Fingerprint { id: 0, origin_timestamp: number, payload_len: 8, headers_len: 0, hash: number }
}

/// Copied up to `position` at destination offset `position + 100`, with a gap before 50.
fn saved(position: u64) -> FeedState {
    let lost = accepted(&identity(), None, 100, 0, None, 1).entry;
    let mut map = OffsetMap::starting(0, 110);
    map.push(50, 150);
    FeedState {
        epoch: 4,
        sequence: 9,
        position,
        deltas: map.pieces().to_vec(),
        last: Some(LastMessage { offset: position - 1, fingerprint: print(position - 1) }),
        clean_stop: true,
        ..lost
    }
}

fn at(offset: u64) -> Place {
    Place { offset, from: offset - 15, compared: 16 }
}

#[test]
fn a_lost_entry_is_made_of_what_was_compared() {
    let entry = found(&identity(), None, 300, at(199), print(199)).unwrap();
    assert_eq!((entry.epoch, entry.position, entry.clean_stop), (1, 200, false));
    assert_eq!(entry.deltas, [DeltaPiece { from_upstream: 184, delta: 100 }]);
    assert_eq!(entry.last, Some(LastMessage { offset: 199, fingerprint: print(199) }));
    assert_eq!((entry.upstream_created_at, entry.downstream_created_at), (10, 20));
    assert_eq!(OffsetMap::from_pieces(entry.deltas).upstream(300), Some(200));
}

#[test]
fn messages_that_were_skipped_after_the_last_copy_stay_skipped() {
    let mut saved = saved(200);
    let gap = Gap { first: 200, last: 201, found_at: 1 };
    saved.deltas.push(DeltaPiece { from_upstream: 202, delta: 98 });
    saved.record_gap(gap, 2);
    saved.position = 202;
    assert_eq!(found(&identity(), Some(&saved), 300, at(199), print(199)), None);
}

#[test]
fn an_entry_that_says_the_same_is_left_alone() {
    assert_eq!(found(&identity(), Some(&saved(200)), 300, at(199), print(199)), None);
    let other = Identity { downstream_created_at: 21, ..identity() };
    let entry = found(&other, Some(&saved(200)), 300, at(199), print(199)).unwrap();
    assert_eq!((entry.downstream_created_at, entry.deltas.len()), (21, 1));
}

#[test]
fn a_confirmed_mapping_is_kept_and_a_contradicted_one_is_not() {
    let entry = found(&identity(), Some(&saved(190)), 300, at(199), print(199)).unwrap();
    assert_eq!((entry.epoch, entry.sequence, entry.deltas.len()), (5, 10, 2));
    assert_eq!(entry.counters.messages, 10, "acked, but not yet saved");
    let mut saved_more = saved(210);
    saved_more.counters.messages = 110;
    let entry = found(&identity(), Some(&saved_more), 300, at(199), print(199)).unwrap();
    assert_eq!(entry.counters.messages, 100, "the last ten were lost and are sent again");
    let entry = found(&identity(), Some(&saved(200)), 400, at(199), print(199)).unwrap();
    assert_eq!(entry.deltas, [DeltaPiece { from_upstream: 184, delta: 200 }]);
    assert!(entry.version() > saved(200).version());
}

#[test]
fn what_the_operator_skips_is_a_gap_record() {
    let Accepted { entry, gap, repeats } = accepted_at(&saved(200), 300, 230);
    let expected = Gap { first: 200, last: 229, found_at: 77 };
    assert_eq!((gap, repeats), (Some(expected), None));
    assert_eq!(entry.gaps.last(), Some(&expected));
    assert_eq!((entry.counters.gaps, entry.counters.gap_messages), (1, 30));
    assert_eq!(entry.deltas, [DeltaPiece { from_upstream: 230, delta: 70 }]);
    assert_eq!((entry.position, entry.last, entry.clean_stop), (230, None, false));
}

#[test]
fn what_the_operator_repeats_is_named_and_counted_as_a_reset() {
    let Accepted { entry, gap, repeats } = accepted_at(&saved(200), 300, 150);
    let expected = Repeat { first: 150, last: 199, found_at: 77 };
    assert_eq!((gap, repeats), (None, Some(expected)));
    assert_eq!((entry.repeats.as_slice(), entry.gaps.len()), (&[expected][..], 0));
    assert_eq!((entry.position, entry.epoch), (150, 5));
    assert_eq!(entry.counters.resets, saved(200).counters.resets + 1);
}

#[test]
fn what_is_skipped_or_repeated_is_measured_from_where_both_sides_agree() {
    // Saved is 200, but upstream lost what it had from 150 on.
    let at = |position| accepted(&identity(), Some(&saved(200)), 300, position, Some(150), 77);
    let on = at(150);
    assert_eq!((on.gap, on.repeats, on.entry.position), (None, None, 150));
    assert_eq!(on.entry.deltas, [DeltaPiece { from_upstream: 150, delta: 150 }]);
    assert_eq!(at(160).gap, Some(Gap { first: 150, last: 159, found_at: 77 }));
    assert_eq!(at(140).repeats, Some(Repeat { first: 140, last: 149, found_at: 77 }));
}

#[test]
fn offsets_of_a_topic_that_is_no_more_are_not_compared() {
    let old = FeedState { upstream_created_at: 9, ..saved(200) };
    let Accepted { entry, gap, repeats } = accepted_at(&old, 300, 7);
    assert_eq!((gap, repeats, entry.position), (None, None, 7));
    assert_eq!(entry.upstream_created_at, 10);
}

#[test]
fn records_stay_bounded() {
    let mut full = saved(200);
    full.gaps = vec![Gap { first: 1, last: 2, found_at: 3 }; MAX_GAPS];
    let entry = accepted_at(&full, 300, 201).entry;
    assert_eq!(entry.gaps.len(), MAX_GAPS);
    assert_eq!(entry.gaps.last().unwrap().first, 200);
    full.repeats = vec![Repeat { first: 1, last: 2, found_at: 3 }; MAX_GAPS];
    let entry = accepted_at(&full, 300, 150).entry;
    assert_eq!(entry.repeats.len(), MAX_GAPS);
    assert_eq!(entry.repeats.last().unwrap().first, 150);
}

fn accepted_at(saved: &FeedState, end: u64, position: u64) -> Accepted {
    accepted(&identity(), Some(saved), end, position, None, 77)
}

#[test]
fn a_distance_that_became_smaller_is_a_hole_and_a_shorter_destination_is_none() {
    // The saved delta maps upstream offset 200 to 300.
    let saved = saved(200);
    assert_eq!(missing(&identity(), Some(&saved), 290, 200), Some(10), "ten are not there");
    assert_eq!(missing(&identity(), Some(&saved), 290, 190), None, "a lost tail alone");
    assert_eq!(missing(&identity(), Some(&saved), 300, 200), None);
    assert_eq!(missing(&identity(), Some(&saved), 310, 200), None, "others wrote before");
    assert_eq!(missing(&identity(), None, 290, 200), None, "nothing to compare with");
}
