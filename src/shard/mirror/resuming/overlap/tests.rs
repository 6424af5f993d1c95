//! The search, on logs in memory.

use std::ops::Range;

use super::search::{CopySearch, SearchScope, SearchVerdict};
use super::stored::{Page, StoredMessage};
use crate::batch::Fingerprint;
use crate::iggy_wire::PollFrom;
use crate::shard::pipeline::waiter::RequestPurpose::CompareUpstream;
use crate::time::{Millis, UnixMicros};

const HOUR: i64 = 3_600_000;
const EPOCH_MILLIS: i64 = 1_000 * HOUR;
/// Messages of this size make a log of 4,000 about four times as large as the least that is read.
const PAYLOAD_LEN: u32 = 700;

/// Message `n` is produced `100 n` milliseconds after the beginning.
#[derive(Clone, Copy)]
struct Producer {
    /// How far its clock is ahead, in milliseconds. `None` if it sets no origin time.
    error: Option<i64>,
}

const EXACT: Producer = Producer { error: Some(0) };
const AHEAD: Producer = Producer { error: Some(HOUR) };
const BEHIND: Producer = Producer { error: Some(-HOUR) };
const CLOCKLESS: Producer = Producer { error: None };
const PRODUCERS: [Producer; 4] = [EXACT, AHEAD, BEHIND, CLOCKLESS];

#[derive(Clone, Default)]
struct Log {
    messages: Vec<StoredMessage>,
    end: u64,
}

fn micros(millis: i64) -> u64 {
    (EPOCH_MILLIS + millis) as u64 * 1000
}

impl Log {
    fn of(producer: Producer, numbers: Range<u64>) -> Log {
        Log::default().then(producer, numbers)
    }

    fn then(mut self, producer: Producer, numbers: Range<u64>) -> Log {
        for number in numbers {
            let at = 100 * number as i64;
            let fingerprint = Fingerprint {
                id: 0,
                origin_timestamp: producer.error.map_or(0, |error| micros(at + error)),
                payload_len: PAYLOAD_LEN,
                headers_len: 0,
                hash: number,
            };
            let appended_at = UnixMicros(micros(at));
            self.messages.push(StoredMessage { offset: self.end, fingerprint, appended_at });
            self.end += 1;
        }
        self
    }

    /// The same messages, as a mirror appends them all at this time.
    fn refilled_at(mut self, millis: i64) -> Log {
        self.messages.iter_mut().for_each(|it| it.appended_at = UnixMicros(micros(millis)));
        self
    }

    fn expired_below(mut self, offset: u64) -> Log {
        self.messages.retain(|message| message.offset >= offset);
        self
    }

    fn poll(&self, from: PollFrom, count: u32) -> Page {
        let start = match from {
            PollFrom::First => 0,
            PollFrom::Last => self.messages.len().saturating_sub(1),
            PollFrom::Offset(offset) => self.messages.partition_point(|it| it.offset < offset),
        };
        let messages = self.messages[start..].iter().take(count as usize).copied().collect();
        Page { messages, log_end: self.end.max(1) }
    }
}

/// The verdict, and the number of messages that were read for it.
fn search_in(partitions: &[Log], log: &Log, continues_from: Option<u64>) -> (SearchVerdict, usize) {
    let scope = SearchScope {
        partitions: 0..partitions.len() as u32,
        last_copied: None,
        continues_from,
        doubts_older_log: true,
    };
    let mut search = CopySearch::new(scope, log.messages[0]);
    let mut now = Millis(0);
    let mut read = 0;
    let mut verdict = search.resume(now);
    loop {
        verdict = match verdict {
            SearchVerdict::Poll(query) => {
                let is_upstream = query.purpose == CompareUpstream;
                let side = match query.partition.filter(|_| !is_upstream) {
                    Some(partition) => &partitions[partition as usize],
                    None => log,
                };
                let page = side.poll(query.from, query.count);
                read += page.messages.len();
                search.handle_page(&page, now)
            }
            SearchVerdict::Pause => {
                now.0 += 250;
                search.resume(now)
            }
            verdict => return (verdict, read),
        };
    }
}

fn search(copy: &Log, log: &Log) -> SearchVerdict {
    search_in(std::slice::from_ref(copy), log, None).0
}

#[track_caller]
fn assert_shared(copy: &Log, log: &Log) {
    let verdict = search(copy, log);
    assert!(matches!(verdict, SearchVerdict::Shared(_)), "{verdict:?}");
}

#[test]
fn a_purge_costs_a_few_pages_however_long_the_logs_are() {
    for producer in [EXACT, AHEAD, BEHIND] {
        let copy = Log::of(producer, 0..100_000).expired_below(10);
        let (verdict, read) = search_in(&[copy], &Log::of(producer, 100_000..200_000), None);
        assert!(matches!(verdict, SearchVerdict::Disjoint) && read < 5_000, "{verdict:?} {read}");
    }
}

#[test]
fn a_new_log_is_accepted_whatever_the_producers_clocks_show() {
    for (old, new) in PRODUCERS.into_iter().flat_map(|old| PRODUCERS.map(|new| (old, new))) {
        let verdict = search(&Log::of(old, 0..4_000), &Log::of(new, 4_000..8_000));
        assert!(matches!(verdict, SearchVerdict::Disjoint), "{verdict:?}");
    }
}

#[test]
fn a_search_without_times_reads_both_logs_once_across_its_pauses() {
    let copy = Log::of(CLOCKLESS, 0..150_000);
    let (verdict, read) = search_in(&[copy], &Log::of(CLOCKLESS, 150_000..250_000), None);
    assert!(matches!(verdict, SearchVerdict::Disjoint), "{verdict:?}");
    assert_eq!(read, 250_002);
}

#[test]
fn a_refill_is_found_in_any_history_with_more_or_fewer_messages_and_with_any_clocks() {
    for (old, new) in PRODUCERS.into_iter().flat_map(|old| PRODUCERS.map(|new| (old, new))) {
        let copy = Log::of(new, 0..4_000).then(old, 5_000..9_000).then(new, 10_000..14_000);
        for numbers in [5_000..9_000, 5_000..5_001, 7_000..9_500, 4_500..6_000, 4_500..9_500] {
            let log = Log::of(old, numbers).refilled_at(1_500_000);
            assert_shared(&copy, &log);
            assert_shared(&copy.clone().expired_below(4_000), &log);
        }
    }
}

#[test]
fn a_refill_is_found_behind_a_batch_of_new_messages() {
    let mut log = Log::of(EXACT, 9_000..9_010).then(EXACT, 0..8_000);
    log.messages[10..].iter_mut().for_each(|it| it.appended_at = UnixMicros(micros(910_000)));
    assert_shared(&Log::of(EXACT, 0..8_000), &log);
}

#[test]
fn a_refill_is_found_in_any_partition_of_a_balanced_copy() {
    let partitions = [Log::of(EXACT, 0..4_000), Log::default(), Log::of(EXACT, 4_000..8_000)];
    let log = Log::of(EXACT, 4_100..4_110).refilled_at(HOUR);
    assert!(matches!(search_in(&partitions, &log, None).0, SearchVerdict::Shared(0)));
    let log = Log::of(EXACT, 8_000..8_010);
    assert!(matches!(search_in(&partitions, &log, None).0, SearchVerdict::Disjoint));
}

#[test]
fn a_log_that_precedes_the_whole_copy_is_accepted_only_without_doubt() {
    let copy = Log::of(EXACT, 1_000..2_000);
    let older = Log::of(EXACT, 0..500);
    assert!(matches!(search(&copy, &older), SearchVerdict::Disjoint));
    let verdict = search(&copy.clone().expired_below(1), &older);
    assert!(matches!(verdict, SearchVerdict::MayHaveExpired));
    assert!(matches!(search(&copy, &older.refilled_at(HOUR)), SearchVerdict::MayBeRefilling));
}

#[test]
fn a_log_is_continued_only_where_the_copy_ends_with_exactly_its_start() {
    let copy = [Log::of(EXACT, 0..9_000)];
    let log = Log::of(EXACT, 3_000..9_500);
    let SearchVerdict::Continues(place) = search_in(&copy, &log, Some(1)).0 else {
        panic!("the log is not continued");
    };
    assert_eq!(
        (place.upstream_start, place.destination_start, place.last.offset),
        (0, 3_000, 5_999)
    );

    let with_other_start = Log::of(EXACT, 20_000..20_001).then(EXACT, 3_001..9_500);
    let without_times = ([Log::of(CLOCKLESS, 0..9)], Log::of(CLOCKLESS, 8..9));
    for (verdict, _) in [
        search_in(&copy, &log, Some(3_001)),
        search_in(&copy, &with_other_start, Some(1)),
        search_in(&without_times.0, &without_times.1, Some(1)),
    ] {
        assert!(matches!(verdict, SearchVerdict::Shared(_)), "{verdict:?}");
    }
}
