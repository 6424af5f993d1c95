//! Searches the copy for the messages of a changed log, at any offset.
//!
//! ```text
//! the copy's newest and oldest ─▶ the log, from its start ─▶ the copy, from its end ─▶ verdict
//! ```
//!
//! The log is read for those two copies, and to take a sample. The copy is then read for the
//! sample. Each read ends where [the times](super::stored) show that the logs cannot overlap, which
//! after an ordinary purge is within seconds of it. Otherwise it goes on to the end of its log, so
//! no limit leaves the answer to a guess.

use std::collections::BTreeMap;
use std::ops::Range;

use super::stored::{CLOCK_TOLERANCE, Page, StoredMessage};
use crate::batch::Fingerprint;
use crate::iggy_wire::PollFrom;
use crate::shard::mirror::parts::PartitionQuery;
use crate::shard::mirror::resuming::compare::MAX_COMPARED_BYTES;
use crate::shard::pipeline::waiter::RequestPurpose::{CompareDownstream, CompareUpstream};
use crate::statefile::LastMessage;
use crate::time::Millis;

/// So much of each log is read whatever the times say.
const MIN_READ_BYTES: u64 = 1 << 20;
/// The size that a reply should have, which leaves room for larger messages.
const PAGE_BYTES: u64 = MAX_COMPARED_BYTES / 4;
/// The search pauses after so many bytes, because it holds memory that other resumes need.
const BYTES_BETWEEN_PAUSES: u64 = 64 << 20;
/// The most messages in the sample (I5).
const MAX_SAMPLED: usize = 4096;
/// The number of offsets in the first window of the copy.
const FIRST_WINDOW_LEN: u64 = 256;

#[derive(Clone, Debug)]
pub(super) struct SearchScope {
    /// The destination partitions that hold the copy.
    pub partitions: Range<u32>,
    /// The last copied message, which the destination may no longer have.
    pub last_copied: Option<Fingerprint>,
    /// The lowest destination offset at which the start of the log may be continued.
    pub continues_from: Option<u64>,
    /// Whether a log that is older than the whole copy is suspect even if nothing is shared.
    pub doubts_older_log: bool,
}

/// The copy ends with exactly the log's messages from `upstream_start` up to `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Continuation {
    pub upstream_start: u64,
    pub destination_start: u64,
    pub last: LastMessage,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SearchVerdict {
    Poll(PartitionQuery),
    /// The search goes on at a later [`CopySearch::resume`].
    Pause,
    /// One of the logs has lost messages during the search, which is therefore void.
    LogShrank,
    Disjoint,
    Continues(Continuation),
    /// The copy has the log's message at this offset.
    Shared(u64),
    /// The whole log is older than what retention has left of the copy.
    MayHaveExpired,
    /// The whole log is older than the copy, and is catching up with it.
    MayBeRefilling,
}

#[derive(Clone, Debug)]
enum SearchStep {
    ReadingNewestCopy,
    ReadingOldestCopy,
    /// The log is read from this offset on.
    ReadingLog(u64),
    /// The copy should have the log's first message at the start of this place.
    Confirming(Continuation),
    ReadingCopy(CopyWindow),
    /// The search begins again at this time, by when a refill has moved on.
    Waiting(Millis),
}

/// Polls only read forward, so the copy is read backward in windows that double in length.
#[derive(Clone, Debug)]
struct CopyWindow {
    start: u64,
    unread: Range<u64>,
    /// Whether the window begins with a message that was copied before the log began.
    precedes_log: bool,
}

/// The outer messages of the destination partition that is being searched.
#[derive(Clone, Copy, Debug, Default)]
struct CopyBounds {
    oldest: Option<StoredMessage>,
    newest: Option<StoredMessage>,
    end: u64,
}

/// The offsets of evenly spaced messages of the log, by digest. A short log is there in full.
#[derive(Debug, Default)]
struct Sample {
    offsets: BTreeMap<u64, u64>,
    /// One message in two to the power of this is kept.
    thinnings: u32,
}

#[derive(Debug)]
pub(super) struct CopySearch {
    scope: SearchScope,
    step: SearchStep,
    partition: u32,
    copy: CopyBounds,
    /// The log's first message, and the last one that was read.
    first: StoredMessage,
    last_read: StoredMessage,
    /// The latest origin time among the messages that were read of the log.
    latest_origin: u64,
    /// The log's end at its first page. Later messages are not searched.
    log_end: Option<u64>,
    sample: Sample,
    log_bytes: u64,
    copy_bytes: u64,
    bytes_since_pause: u64,
    /// The number of messages that the next page asks for.
    page_len: u64,
    /// Whether the whole log is older than some partition of the copy.
    is_older_than_copy: bool,
    has_waited: bool,
}

impl CopySearch {
    pub fn new(scope: SearchScope, first: StoredMessage) -> CopySearch {
        CopySearch {
            partition: scope.partitions.start,
            scope,
            step: SearchStep::ReadingNewestCopy,
            copy: CopyBounds::default(),
            first,
            last_read: first,
            latest_origin: 0,
            log_end: None,
            sample: Sample::default(),
            log_bytes: 0,
            copy_bytes: 0,
            bytes_since_pause: 0,
            page_len: 1,
            is_older_than_copy: false,
            has_waited: false,
        }
    }

    /// Whether this is the search for a log that now begins with `first`. Retention may have moved
    /// that start during a long search.
    pub fn is_of_log(&self, first: StoredMessage) -> bool {
        first == self.first
            || (first.offset > self.first.offset && first.appended_at >= self.first.appended_at)
    }

    /// Starts the search, or continues it after a pause or a poll that has failed.
    pub fn resume(&mut self, now: Millis) -> SearchVerdict {
        if matches!(self.step, SearchStep::Waiting(until) if now >= until) {
            let fresh = CopySearch::new(self.scope.clone(), self.first);
            *self = CopySearch { has_waited: true, ..fresh };
        }
        // The reply to the failed poll may have been too large.
        self.page_len = 1;
        self.bytes_since_pause = 0;
        self.next_poll()
    }

    /// Takes the reply to the latest poll.
    pub fn handle_page(&mut self, page: &Page, now: Millis) -> SearchVerdict {
        let verdict = match self.step.clone() {
            SearchStep::ReadingNewestCopy => self.handle_newest_copy(page),
            SearchStep::ReadingOldestCopy => self.handle_oldest_copy(page, now),
            SearchStep::ReadingLog(from) => self.handle_log_page(page, from, now),
            SearchStep::Confirming(place) => Some(self.confirm(place, page)),
            SearchStep::ReadingCopy(window) => self.handle_copy_page(page, window, now),
            SearchStep::Waiting(_) => None,
        };
        verdict.unwrap_or_else(|| self.next_poll())
    }

    fn next_poll(&self) -> SearchVerdict {
        let (purpose, from, count) = match &self.step {
            _ if self.bytes_since_pause >= BYTES_BETWEEN_PAUSES => return SearchVerdict::Pause,
            SearchStep::Waiting(_) => return SearchVerdict::Pause,
            SearchStep::ReadingNewestCopy => (CompareDownstream, PollFrom::Last, 1),
            SearchStep::ReadingOldestCopy => (CompareDownstream, PollFrom::First, 1),
            SearchStep::ReadingLog(from) => {
                (CompareUpstream, PollFrom::Offset(*from), self.page_len)
            }
            SearchStep::Confirming(place) => {
                (CompareDownstream, PollFrom::Offset(place.destination_start), 1)
            }
            SearchStep::ReadingCopy(CopyWindow { unread, .. }) => {
                let count = self.page_len.min(unread.end - unread.start);
                (CompareDownstream, PollFrom::Offset(unread.start), count)
            }
        };
        let query = PartitionQuery::new(purpose, from, count as u32);
        let is_of_copy = purpose == CompareDownstream;
        SearchVerdict::Poll(if is_of_copy { query.in_partition(self.partition) } else { query })
    }

    /// Sizes the next page by this one, and returns this one's bytes.
    fn measure(&mut self, page: &Page) -> u64 {
        let sizes = page.messages.iter().map(|message| message.reply_bytes());
        if let Some(largest) = sizes.clone().max() {
            self.page_len = (16 * self.page_len).min(PAGE_BYTES / largest).max(1);
        }
        let bytes = sizes.sum();
        self.bytes_since_pause += bytes;
        bytes
    }

    fn handle_newest_copy(&mut self, page: &Page) -> Option<SearchVerdict> {
        self.copy = CopyBounds { oldest: None, newest: page.first(), end: page.log_end };
        self.step = SearchStep::ReadingOldestCopy;
        None
    }

    fn handle_oldest_copy(&mut self, page: &Page, now: Millis) -> Option<SearchVerdict> {
        self.copy.oldest = page.first();
        if page.log_end < self.copy.end {
            return Some(SearchVerdict::LogShrank);
        } else if self.partition > self.scope.partitions.start {
            return self.read_copy_below(self.copy.end, now);
        }
        self.step = SearchStep::ReadingLog(self.first.offset);
        None
    }

    fn handle_log_page(&mut self, page: &Page, from: u64, now: Millis) -> Option<SearchVerdict> {
        self.log_bytes += self.measure(page);
        let has_lost_start = self.log_end.is_none()
            && page.first().map(StoredMessage::identity) != Some(self.first.identity());
        let log_end = *self.log_end.get_or_insert(page.log_end);
        if has_lost_start || page.log_end < log_end {
            return Some(SearchVerdict::LogShrank);
        }
        let mut next = log_end;
        for message in page.messages.iter().filter(|message| message.offset >= from) {
            if let Some(place) = self.continuation_after(*message) {
                self.step = SearchStep::Confirming(place);
                return None;
            } else if self.is_outer_copy(*message) {
                return Some(SearchVerdict::Shared(message.offset));
            }
            self.sample.add(*message, self.first.offset);
            self.last_read = *message;
            self.latest_origin = self.latest_origin.max(message.fingerprint.origin_timestamp);
            next = message.offset.saturating_add(1);
        }
        let newest = self.copy.newest;
        let has_passed_copy = self.last_read.is_dated(newest)
            && newest.is_none_or(|newest| self.last_read.is_later_than(newest));
        if next < log_end && (self.log_bytes < MIN_READ_BYTES || !has_passed_copy) {
            self.step = SearchStep::ReadingLog(next);
            return None;
        }
        self.sample.offsets.insert(self.last_read.digest(), self.last_read.offset);
        self.read_copy_below(self.copy.end, now)
    }

    /// The first message is left to the search of the copy, because the log may continue it.
    fn is_outer_copy(&self, message: StoredMessage) -> bool {
        let oldest = self.copy.oldest.filter(|_| message != self.first);
        let outer = [oldest, self.copy.newest].map(|copy| copy.map(|it| it.fingerprint));
        let found = Some(message.fingerprint);
        outer.contains(&found) || self.scope.last_copied == found
    }

    /// The place of the log in the copy, if `message` is the newest copy. A producer may send equal
    /// messages, so only one with a true origin time identifies a place.
    fn continuation_after(&self, message: StoredMessage) -> Option<Continuation> {
        let newest = self.copy.newest.filter(|it| it.fingerprint == message.fingerprint)?;
        let start = newest.offset.checked_sub(message.offset - self.first.offset)?;
        let is_usable = start >= self.scope.continues_from?
            && newest.offset + 1 == self.copy.end
            && message.is_original();
        is_usable.then_some(Continuation {
            upstream_start: self.first.offset,
            destination_start: start,
            last: message.identity(),
        })
    }

    fn confirm(&self, place: Continuation, page: &Page) -> SearchVerdict {
        let expected = LastMessage { offset: place.destination_start, ..self.first.identity() };
        match page.first().map(StoredMessage::identity) == Some(expected) {
            true => SearchVerdict::Continues(place),
            false => SearchVerdict::Shared(place.last.offset),
        }
    }

    /// Begins the window that ends at `end`, unless the partition has nothing below that.
    fn read_copy_below(&mut self, end: u64, now: Millis) -> Option<SearchVerdict> {
        let Some(oldest) = self.copy.oldest.filter(|oldest| oldest.offset < end) else {
            return self.check_age().or_else(|| self.finish_partition(now));
        };
        let len = (self.copy.end - end).max(FIRST_WINDOW_LEN);
        let start = end.saturating_sub(len).max(oldest.offset);
        let window = CopyWindow { start, unread: start..end, precedes_log: false };
        self.step = SearchStep::ReadingCopy(window);
        None
    }

    fn handle_copy_page(
        &mut self,
        page: &Page,
        mut window: CopyWindow,
        now: Millis,
    ) -> Option<SearchVerdict> {
        self.copy_bytes += self.measure(page);
        let shared = page.messages.iter().find_map(|it| self.sample.offsets.get(&it.digest()));
        if let Some(offset) = shared {
            return Some(SearchVerdict::Shared(*offset));
        } else if page.log_end < self.copy.end {
            return Some(SearchVerdict::LogShrank);
        }
        if window.unread.start == window.start {
            window.precedes_log = self.first.is_dated(self.copy.newest)
                && page.first().is_some_and(|copy| self.first.is_later_than(copy));
        }
        let last = page.messages.last().filter(|last| last.offset >= window.unread.start);
        window.unread.start = last.map_or(u64::MAX, |last| last.offset.saturating_add(1));
        if !window.unread.is_empty() {
            self.step = SearchStep::ReadingCopy(window);
            None
        } else if window.precedes_log && self.copy_bytes >= MIN_READ_BYTES {
            self.finish_partition(now)
        } else {
            self.read_copy_below(window.start, now)
        }
    }

    /// Judges a log that shares nothing with a whole partition, in case it lies entirely before it.
    fn check_age(&mut self) -> Option<SearchVerdict> {
        let oldest = self.copy.oldest.map(|it| it.fingerprint).or(self.scope.last_copied)?;
        let is_older = self.latest_origin < oldest.origin_timestamp && self.scope.doubts_older_log;
        self.is_older_than_copy |= is_older;
        let has_expired = self.copy.oldest.map_or(self.copy.end > 1, |oldest| oldest.offset > 0);
        (is_older && has_expired).then_some(SearchVerdict::MayHaveExpired)
    }

    fn finish_partition(&mut self, now: Millis) -> Option<SearchVerdict> {
        self.partition += 1;
        if self.scope.partitions.contains(&self.partition) {
            self.step = SearchStep::ReadingNewestCopy;
            return None;
        }
        // A refill that begins before the copy looks like a producer whose clock is behind, until
        // it reaches the copy's messages or at least gains on them.
        let may_be_refill = self.is_older_than_copy && !self.first.is_original();
        if may_be_refill && !self.has_waited {
            self.step = SearchStep::Waiting(now + CLOCK_TOLERANCE);
            return None;
        }
        let is_refill = may_be_refill && self.last_read.has_caught_up_since(self.first);
        Some(if is_refill { SearchVerdict::MayBeRefilling } else { SearchVerdict::Disjoint })
    }
}

impl Sample {
    fn add(&mut self, message: StoredMessage, first_offset: u64) {
        let is_kept =
            |offset: u64, thinnings| (offset - first_offset).trailing_zeros() >= thinnings;
        if is_kept(message.offset, self.thinnings) {
            self.offsets.entry(message.digest()).or_insert(message.offset);
        }
        while self.offsets.len() > MAX_SAMPLED {
            self.thinnings += 1;
            self.offsets.retain(|_, offset| is_kept(*offset, self.thinnings));
        }
    }
}
