//! The comparison against two logs in memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::*;
use crate::batch::{Gap, OffsetMap, TopicName};
use crate::iggy_client::admin::testing::run_until_stalled;
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::record::{Message, build_record};
use crate::iggy_wire::{Polled, Verify};
use crate::statefile::LastMessage;

/// Seven messages that each have a record of their own.
const POLL_BYTES: u64 = 7 * 330;

const ALL: CompareOptions = CompareOptions {
    from: 0,
    share: 1.0,
    seed: 0,
    message_bytes: POLL_BYTES / 7,
    upstream_expires: true,
    destination_expires: true,
    destination_has_expiry: false,
};

/// Id, origin time, headers and payload.
type Content = [u64; 4];

#[derive(Clone, Default)]
struct Log {
    messages: BTreeMap<u64, Content>,
    end: u64,
}

impl Log {
    fn append(&mut self, content: Content) {
        self.messages.insert(self.end, content);
        self.end += 1;
    }

    fn expire(&mut self, below: u64) {
        self.messages.retain(|offset, _| *offset >= below);
    }

    fn cut(&mut self, end: u64) {
        self.messages.retain(|offset, _| *offset < end);
        self.end = end;
    }

    /// Returns at most `most` messages, as a server with a limit on its replies does.
    fn poll(&self, from: PollFrom, count: u32, most: usize) -> Polled {
        let from = match from {
            PollFrom::Offset(offset) => offset,
            PollFrom::First => 0,
            PollFrom::Last => self.end.saturating_sub(count.into()),
        };
        let mut records = Vec::new();
        let mut found = 0;
        for (offset, content) in self.messages.range(from..).take(most.min(count as usize)) {
            let [id, origin_timestamp, headers, payload] = *content;
            let payload = &payload.to_le_bytes();
            let user_headers = &headers.to_le_bytes();
            let message = Message { id: id.into(), origin_timestamp, payload, user_headers };
            records.extend_from_slice(&build_record(&[message]).unwrap().stored(0, *offset, 1));
            found += 1;
        }
        let current_offset = self.end.saturating_sub(1);
        Polled { partition: 0, current_offset, count: found, records: records.into() }
    }
}

/// A poll, and where its reply goes.
type QueuedPoll = (PollFrom, u32, oneshot::Sender<Result<Polled, AdminError>>);

/// One side, whose polls wait until the test answers them.
#[derive(Default)]
struct QueuedLog {
    cluster: Arc<str>,
    polls: RefCell<Vec<QueuedPoll>>,
}

impl LogReader for QueuedLog {
    fn cluster(&self) -> &Arc<str> {
        &self.cluster
    }

    fn poll_bytes(&self) -> u64 {
        POLL_BYTES
    }

    fn max_poll_messages(&self) -> Option<u32> {
        None
    }

    async fn read(&self, from: PollFrom, count: u32, _: u64) -> Result<Polled, AdminError> {
        let (caller, reply) = oneshot::channel();
        self.polls.borrow_mut().push((from, count, caller));
        reply.await.expect("every poll is answered")
    }
}

/// Runs a comparison. `answer` gets the side, 0 for upstream, and the poll. `between` is called
/// before each round trip.
fn compare(
    entry: &FeedState,
    options: CompareOptions,
    mut between: impl FnMut(),
    mut answer: impl FnMut(usize, PollFrom, u32) -> Result<Polled, AdminError>,
) -> Result<(MessageTally, Option<MessageDifference>), AdminError> {
    let sides = [QueuedLog::default(), QueuedLog::default()];
    let logs =
        ComparedLogs { originals: &sides[0], copies: &sides[1], memory: &ReplyMemory::new() };
    let mut comparison =
        pin!(PartitionComparison::new(&logs, entry, options).unwrap().run(&|_| ()));
    loop {
        if let Some(result) = run_until_stalled(comparison.as_mut()) {
            return result;
        }
        between();
        for (side, log) in sides.iter().enumerate() {
            for (from, count, caller) in log.polls.take() {
                let _ = caller.send(answer(side, from, count));
            }
        }
    }
}

#[derive(Clone)]
struct Mirror {
    up: Log,
    down: Log,
    entry: FeedState,
}

impl Mirror {
    fn new() -> Mirror {
        let name = TopicName::new("s", "t");
        let mut entry = FeedState::fresh(name.clone(), name, 0);
        entry.deltas = OffsetMap::starting(0, 0).pieces().to_vec();
        Mirror { up: Log::default(), down: Log::default(), entry }
    }

    fn of(count: u64) -> Mirror {
        let mut mirror = Mirror::new();
        mirror.copy(count);
        mirror
    }

    fn write(&mut self, count: u64) -> Range<u64> {
        let from = self.up.end;
        (from..from + count).for_each(|offset| self.up.append([offset; 4]));
        from..self.up.end
    }

    fn copy(&mut self, count: u64) {
        self.write(count).for_each(|offset| self.down.append([offset; 4]));
        self.entry.position = self.up.end;
    }

    fn remap(&mut self, change: fn(&mut OffsetMap, u64, u64)) {
        let mut map = self.entry.map();
        change(&mut map, self.up.end, self.down.end);
        self.entry.deltas = map.pieces().to_vec();
        self.entry.position = self.up.end;
    }

    fn gap(&mut self, count: u64) {
        let skipped = self.write(count);
        self.entry.record_gap(Gap { first: skipped.start, last: skipped.end - 1, found_at: 0 }, 0);
        self.remap(OffsetMap::push);
    }

    /// Calls `meanwhile` before each round trip.
    fn run(
        &mut self,
        options: CompareOptions,
        mut meanwhile: impl FnMut(&mut Log, &mut Log),
    ) -> (MessageTally, Option<MessageDifference>) {
        let logs = RefCell::new([&mut self.up, &mut self.down]);
        let between = || {
            let [up, down] = &mut *logs.borrow_mut();
            meanwhile(up, down);
        };
        // The limit of the destination cuts some replies short.
        let answer = |side: usize, from, count| {
            let is_cut = side == 1 && matches!(from, PollFrom::Offset(offset) if offset % 3 == 0);
            Ok(logs.borrow()[side].poll(from, count, if is_cut { 5 } else { 9 }))
        };
        compare(&self.entry, options, between, answer).unwrap()
    }

    #[track_caller]
    fn equal(&mut self, options: CompareOptions) -> MessageTally {
        let (tally, difference) = self.run(options, |_, _| ());
        assert_eq!(difference, None);
        tally
    }

    #[track_caller]
    fn different(&mut self, options: CompareOptions) -> (Option<u64>, Option<u64>, DifferingField) {
        let it = self.run(options, |_, _| ()).1.expect("a difference");
        (it.upstream_offset, it.destination_offset, it.field)
    }
}

/// A mirror with gaps and with holes on both sides.
fn eventful(random: &mut fastrand::Rng) -> Mirror {
    let mut mirror = Mirror::new();
    for _ in 0..random.u32(1..8) {
        match random.u32(0..4) {
            0 => mirror.gap(random.u64(1..5)),
            1 => {
                mirror.up.end += random.u64(1..100);
                mirror.remap(OffsetMap::push);
            }
            2 => {
                mirror.down.end += random.u64(1..100);
                mirror.remap(OffsetMap::push_hole);
            }
            _ => {}
        }
        mirror.copy(random.u64(1..20));
    }
    mirror
}

#[test]
fn every_copy_is_compared_and_any_change_is_found_where_it_is() {
    let fields = [
        DifferingField::Id,
        DifferingField::OriginTime,
        DifferingField::Headers,
        DifferingField::Payload,
    ];
    for seed in 0..200 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut mirror = eventful(&mut random);
        let pending = random.u64(0..3);
        mirror.write(pending);
        let tally = mirror.equal(ALL);
        let copies = mirror.down.messages.len();
        assert_eq!((tally.compared, tally.not_yet_copied), (copies as u64, pending), "{seed}");
        assert_eq!((tally.compared_bytes, tally.expired), (16 * tally.compared, 0), "{seed}");

        let (at, content) = mirror.down.messages.iter().nth(random.usize(..copies)).unwrap();
        let at = *at;
        let original = content[0];
        let field = random.usize(..4);
        let mut changed = mirror.clone();
        changed.down.messages.get_mut(&at).unwrap()[field] += 1;
        assert_eq!(changed.different(ALL), (Some(original), Some(at), fields[field]), "{seed}");
        mirror.down.messages.remove(&at);
        let strict = CompareOptions { destination_expires: false, ..ALL };
        assert_eq!(
            mirror.different(strict),
            (Some(original), Some(at), DifferingField::MissingCopy)
        );
    }
}

#[test]
fn every_offset_is_counted_once_whatever_is_left_out() {
    for seed in 0..200 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut mirror = eventful(&mut random);
        let copies = mirror.down.messages.len() as u64;
        let from = random.u64(0..40);
        let options = CompareOptions { from, share: random.f64().max(0.01), seed, ..ALL };
        let mut starts = [0, 0];
        let (tally, difference) = mirror.run(options, |up, down| {
            for (start, log) in starts.iter_mut().zip([up, down]) {
                *start += random.u64(0..6);
                log.expire(*start);
            }
        });
        let is_dropped = |it: &MessageDifference| it.detail.contains("still holds");
        assert!(difference.as_ref().is_none_or(is_dropped), "{seed}: {difference:?}");
        let MessageTally { compared, expired, sampled_out, before_since, .. } = tally;
        assert_eq!(compared + expired + sampled_out + before_since, copies, "{seed}");
    }
}

#[test]
fn a_sample_has_its_share_and_both_ends() {
    let mut mirror = Mirror::of(10_000);
    mirror.up.expire(1_000);
    let sample = CompareOptions { share: 0.1, ..ALL };
    let tally = mirror.equal(sample);
    assert!((600..1_300).contains(&tally.compared), "{tally:?}");
    assert_eq!((tally.expired, tally.compared + tally.sampled_out), (1_000, 9_000));
    for offset in [9_999, 1_000] {
        mirror.down.messages.insert(offset, [0; 4]);
        let tiny = CompareOptions { share: 1e-30, ..ALL };
        assert_eq!(mirror.different(tiny), (Some(offset), Some(offset), DifferingField::Id));
    }
}

#[test]
fn a_short_log_is_a_difference_on_either_side() {
    let mut mirror = Mirror::of(30);
    mirror.up.cut(20);
    assert_eq!(mirror.different(ALL), (Some(20), Some(20), DifferingField::MissingOriginal));
    mirror.down.cut(0);
    assert_eq!(mirror.different(ALL), (Some(0), Some(0), DifferingField::MissingCopy));
    let mut mirror = Mirror::of(30);
    mirror.up.expire(30);
    mirror.down.cut(20);
    assert_eq!(mirror.different(ALL), (Some(29), Some(29), DifferingField::MissingCopy));
}

#[test]
fn a_copy_may_expire_only_where_upstream_has_expired_too() {
    let mut mirror = Mirror::of(30);
    mirror.down.expire(10);
    assert_eq!(mirror.different(ALL), (Some(0), Some(0), DifferingField::MissingCopy));
    mirror.up.expire(9);
    assert_eq!(mirror.different(ALL), (Some(9), Some(9), DifferingField::MissingCopy));
    mirror.up.expire(10);
    assert_eq!(mirror.equal(ALL).expired, 10);
}

#[test]
fn a_sole_message_may_have_expired() {
    let mut mirror = Mirror::of(1);
    mirror.up.expire(1);
    assert_eq!(mirror.equal(ALL), MessageTally { expired: 1, ..MessageTally::default() });
    assert_eq!(mirror.equal(CompareOptions { upstream_expires: false, ..ALL }).expired, 1);
    mirror.down.expire(1);
    assert_eq!(mirror.equal(ALL).expired, 1);
    let strict = CompareOptions { destination_expires: false, ..ALL };
    assert_eq!(mirror.different(strict).2, DifferingField::MissingCopy);
}

#[test]
fn what_both_sides_removed_before_their_retention_was_raised_has_expired() {
    let mut mirror = Mirror::of(30);
    mirror.up.expire(10);
    mirror.down.expire(10);
    let archive = CompareOptions { destination_expires: false, ..ALL };
    assert_eq!(mirror.different(archive), (Some(0), Some(0), DifferingField::MissingCopy));
    let longer = CompareOptions { destination_has_expiry: true, ..archive };
    for raised in [longer, CompareOptions { upstream_expires: false, ..archive }] {
        let mut mirror = mirror.clone();
        let tally = mirror.equal(raised);
        assert_eq!((tally.expired, tally.compared), (10, 20));
        mirror.down.expire(15);
        assert_eq!(mirror.different(raised), (Some(10), Some(10), DifferingField::MissingCopy));
    }
}

#[test]
fn the_saved_fingerprint_stands_in_for_an_expired_last_message() {
    let mut mirror = Mirror::of(30);
    let polled = mirror.up.poll(PollFrom::Last, 1, 1);
    let last = fingerprint(&polled.scan(Verify::Full).unwrap()[0].last());
    mirror.entry.last = Some(LastMessage { offset: 29, fingerprint: last });
    mirror.up.expire(30);
    assert_eq!(mirror.equal(ALL).expired, 30);
    mirror.down.messages.insert(29, [0; 4]);
    assert_eq!(mirror.different(ALL), (None, Some(29), DifferingField::Foreign));
}

#[test]
fn copies_above_the_saved_position_are_told_from_foreign_messages() {
    for hole in [0, 50] {
        let mut mirror = Mirror::of(10);
        mirror.down.end += hole;
        mirror.copy(5);
        mirror.entry.position = 10;
        assert_eq!(mirror.equal(ALL).not_yet_copied, 5);
        mirror.down.append([0; 4]);
        let found = (Some(15), Some(15 + hole), DifferingField::Foreign);
        assert_eq!(mirror.different(ALL), found, "upstream ends there");
        mirror.write(3);
        assert_eq!(mirror.different(ALL), found, "upstream has another message");
    }
}

#[test]
fn offsets_that_the_map_skips_must_be_unused_or_a_gap() {
    let mut mirror = Mirror::of(10);
    mirror.gap(3);
    mirror.copy(10);
    mirror.down.end += 5;
    mirror.remap(OffsetMap::push_hole);
    mirror.copy(10);
    assert_eq!(mirror.equal(ALL).compared, 30);
    mirror.down.messages.insert(22, [0; 4]);
    assert_eq!(mirror.different(ALL), (None, Some(22), DifferingField::Foreign));
    mirror.entry.gaps.clear();
    assert_eq!(mirror.different(ALL), (Some(10), None, DifferingField::MissingCopy));
}

#[test]
fn a_skipped_message_is_not_read_and_its_record_excuses_no_other() {
    let mut mirror = Mirror::of(10);
    mirror.gap(1);
    mirror.gap(2);
    mirror.copy(10);
    let answer = |side: usize, from, count| {
        if let (0, PollFrom::Offset(from)) = (side, from) {
            assert!(from + u64::from(count) <= 10 || from >= 13, "{count} from {from}");
        }
        Ok([&mirror.up, &mirror.down][side].poll(from, count, 9))
    };
    compare(&mirror.entry, ALL, || (), answer).unwrap();
    assert_eq!(mirror.equal(ALL).compared, 20);
    mirror.entry.gaps[1].last = 11;
    assert_eq!(mirror.different(ALL), (Some(12), None, DifferingField::MissingCopy));
}

#[test]
fn messages_before_the_start_of_the_copy_are_counted() {
    let mut mirror = Mirror::new();
    mirror.write(20);
    mirror.up.expire(5);
    mirror.remap(OffsetMap::push);
    mirror.copy(3);
    let tally = mirror.equal(ALL);
    assert_eq!((tally.before_start, tally.compared), (15, 3));
}

#[test]
fn a_reply_from_below_the_cursor_is_refused_and_a_large_one_narrows_the_poll() {
    let mirror = Mirror::of(30);
    let first = |_, _, _| Ok(mirror.up.poll(PollFrom::First, 1, 1));
    let error =
        compare(&mirror.entry, CompareOptions { from: 10, ..ALL }, || (), first).unwrap_err();
    assert_eq!(error.cause.to_string(), "asked for offset 10, got 0");
    let too_large = CallError::Failed(Failure::TooLarge { size: u32::MAX });
    let narrow = |_, from, count| match count {
        1 => Ok(mirror.up.poll(from, 1, 1)),
        _ => Err(AdminError::new(&"east".into(), too_large.clone())),
    };
    assert_eq!(compare(&mirror.entry, ALL, || (), narrow).unwrap().0.compared, 30);
}

#[test]
fn a_long_partition_is_read_ahead_in_polls_of_the_size_that_the_path_allows() {
    let mirror = Mirror::of(2_000);
    let round_trips = Cell::new(0);
    let polled = Cell::new(0);
    let answer = |_, from, count| {
        let reply = mirror.up.poll(from, count, usize::MAX);
        assert!(reply.body_len() <= POLL_BYTES, "{count} messages");
        polled.set(polled.get() + reply.count);
        Ok(reply)
    };
    let between = || round_trips.set(round_trips.get() + 1);
    assert_eq!(compare(&mirror.entry, ALL, between, answer).unwrap().0.compared, 2_000);
    assert!(round_trips.get() <= 30, "{round_trips:?} round trips for 286 polls");
    assert_eq!(polled.get(), 2 * 2_001, "only the last message is read twice");
}

#[test]
fn a_history_that_was_copied_twice_differs_unless_a_repeat_record_says_so() {
    let again = |expired: u64| {
        let mut mirror = Mirror::of(20);
        mirror.up.expire(expired);
        mirror.entry.deltas = OffsetMap::starting(expired, 20).pieces().to_vec();
        (expired..20).for_each(|offset| mirror.down.append([offset; 4]));
        mirror
    };
    assert_eq!(again(0).different(ALL), (Some(0), Some(20), DifferingField::Duplicate));
    assert_eq!(again(5).different(ALL), (Some(19), Some(34), DifferingField::Duplicate));

    let mut recorded = again(5);
    recorded.entry.record_repeat(crate::batch::Repeat { first: 5, last: 19, found_at: 0 });
    assert_eq!(recorded.equal(ALL).compared, 15);

    let mut other_history = again(0);
    (0..20).for_each(|offset| _ = other_history.down.messages.insert(offset, [offset + 100; 4]));
    assert_eq!(other_history.equal(ALL).compared, 20);
}
