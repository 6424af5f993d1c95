//! Keeps the figures that need more than one status report: rates, totals that never fall, and the
//! history of status changes.
//!
//! Each figure keeps only the samples it needs, up to a named bound. The code is pure: the caller
//! passes the time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{SourceKey, TopicName};
use crate::status::report::{FeedReport, RoutedReport};
use crate::status::slot::StreamCounters;
use crate::status::{Condition, Status, reason};
use crate::time::{Millis, Now, UnixMicros};

/// Rates are taken over this much time.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Snapshots closer together than this add no sample, which bounds the samples of a window.
const SAMPLE_SPACING: Duration = Duration::from_millis(200);
/// The longest loop iteration is reported over this window, which exceeds a usual scrape interval.
const PEAK_WINDOW: Duration = Duration::from_secs(60);
/// Peaks kept per shard; closer ones are merged.
const MAX_PEAKS: usize = 60;

/// A feed's name, stable across restarts of the feed within the process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FeedKey {
    pub source: SourceKey,
    upstream: TopicName,
    downstream: TopicName,
    partition: u32,
}

impl FeedKey {
    pub(super) fn of(feed: &FeedReport) -> FeedKey {
        FeedKey {
            source: feed.source.clone(),
            upstream: feed.upstream.clone(),
            downstream: feed.downstream.clone(),
            partition: feed.partition,
        }
    }
}

/// Counters of a source, summed over every feed it ever had in this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Messages acked by the destination.
    pub messages: u64,
    /// The bytes of those messages.
    pub bytes: u64,
    /// Failed operations.
    pub errors: u64,
    /// Upstream or destination histories that ended.
    pub resets: u64,
    /// Gap records.
    pub gaps: u64,
    /// Offsets in those gaps.
    pub gap_messages: u64,
    /// Acked sends of mirrors.
    pub sends: u64,
    /// Upstream records in those sends.
    pub sent_records: u64,
}

impl Totals {
    pub(super) fn of(feed: &FeedReport) -> Totals {
        let c = feed.counters;
        Totals {
            messages: c.messages,
            bytes: c.bytes,
            errors: c.errors,
            resets: c.resets,
            gaps: c.gaps,
            gap_messages: c.gap_messages,
            sends: feed.sends,
            sent_records: feed.sent_records,
        }
    }

    /// `gap_messages` stays 0: the number of changes in a gap of a slot is unknown.
    pub(super) fn of_routed(feed: &RoutedReport) -> Totals {
        let c = feed.counters;
        let gaps = feed.status.gap_count().unwrap_or(0);
        let messages = c.messages;
        let bytes = c.bytes;
        let errors = c.errors;
        let resets = c.resets;
        Totals { messages, bytes, errors, resets, gaps, ..Totals::default() }
    }

    fn zip(self, other: Totals, f: impl Fn(u64, u64) -> u64) -> Totals {
        Totals {
            messages: f(self.messages, other.messages),
            bytes: f(self.bytes, other.bytes),
            errors: f(self.errors, other.errors),
            resets: f(self.resets, other.resets),
            gaps: f(self.gaps, other.gaps),
            gap_messages: f(self.gap_messages, other.gap_messages),
            sends: f(self.sends, other.sends),
            sent_records: f(self.sent_records, other.sent_records),
        }
    }

    pub(super) fn plus(self, other: Totals) -> Totals {
        self.zip(other, u64::saturating_add)
    }

    /// Adds the amount by which `seen` exceeds `high`, and raises `high`. A counter that fell adds
    /// nothing.
    pub(super) fn grow(&mut self, high: &mut Totals, seen: Totals) {
        let news = seen.zip(*high, u64::saturating_sub);
        *self = self.plus(news);
        *high = high.zip(seen, u64::max);
    }
}

/// A capture's stream counters, summed over all sessions. A new session may reset the raw counters.
#[derive(Debug, Default)]
pub(super) struct StreamMemory {
    total: StreamCounters,
    last: StreamCounters,
}

impl StreamMemory {
    /// Adds the increase in `seen` and returns the sums.
    pub(super) fn note(&mut self, seen: StreamCounters) -> StreamCounters {
        let last = std::mem::replace(&mut self.last, seen);
        let news = |seen: u64, last: u64| if seen < last { seen } else { seen - last };
        let t = self.total;
        self.total = StreamCounters {
            transactions: t.transactions + news(seen.transactions, last.transactions),
            repeated_transactions: t.repeated_transactions
                + news(seen.repeated_transactions, last.repeated_transactions),
            repeated_rows: t.repeated_rows + news(seen.repeated_rows, last.repeated_rows),
            filtered_rows: t.filtered_rows + news(seen.filtered_rows, last.filtered_rows),
            logical_messages: t.logical_messages
                + news(seen.logical_messages, last.logical_messages),
        };
        self.total
    }
}

/// Since when a routed feed has had pending batches without its position moving.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// The position, and the acked rows of the transaction after it: a large transaction makes
    /// progress without moving the position.
    seen: Option<(String, u64)>,
    since: Now,
}

impl Waiting {
    pub(super) fn note(&mut self, now: Now, feed: &RoutedReport) -> Option<Now> {
        let slot = feed.status.slot.as_ref();
        let waits = slot.map_or(feed.pending_batches > 0, |slot| slot.oldest_pending.is_some());
        let rows = slot.map_or(0, |slot| slot.position_rows);
        let seen = waits.then(|| (feed.status.position.clone(), rows));
        if seen != self.seen {
            self.seen = seen;
            self.since = now;
        }
        waits.then_some(self.since)
    }
}

/// When the latest error of a feed or a destination appeared.
#[derive(Debug, Default)]
pub(super) struct ErrorTime {
    seen: (u64, Arc<str>),
    at: UnixMicros,
}

impl ErrorTime {
    /// Takes the number of errors and the latest one's text, which is empty if there was none.
    pub(super) fn note(&mut self, now: Now, errors: u64, text: &Arc<str>) -> Option<UnixMicros> {
        if (errors, text) != (self.seen.0, &self.seen.1) {
            *self = ErrorTime { seen: (errors, text.clone()), at: now.wall };
        }
        (!text.is_empty()).then_some(self.at)
    }
}

/// When each present outage of a source began, by its reason.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<&'static str, u64>);

impl Outages {
    /// Dates the source's `conditions` of an outage from its beginning. A feed passes through other
    /// conditions whenever it tries again, so an outage lasts while any feed is trying.
    pub(super) fn date(&mut self, conditions: Vec<&mut Condition>) {
        let attempts = [reason::CONNECTING, reason::SETTLING, reason::RESUMING, reason::STALLED];
        let has = |code: &str| conditions.iter().any(|it| it.reason == code);
        self.0.retain(|code, _| has(code) || attempts.iter().any(|it| has(it.code)));
        for condition in conditions.iter().filter(|it| reason::is_outage(it.reason)) {
            let since = self.0.entry(condition.reason).or_insert(condition.since);
            *since = condition.since.min(*since);
        }
        for condition in conditions {
            condition.since = self.0.get(condition.reason).copied().unwrap_or(condition.since);
        }
    }
}

/// Messages and bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    /// Messages acked per second.
    pub messages_per_second: f64,
    /// Bytes acked per second.
    pub bytes_per_second: f64,
}

/// Samples of one feed over the rate window.
#[derive(Debug, Default)]
pub(super) struct RateWindow {
    samples: VecDeque<(Millis, u64, u64)>,
}

impl RateWindow {
    /// Records a sample and returns the rates since the oldest sample in the window.
    pub(super) fn sample(&mut self, now: Millis, messages: u64, bytes: u64) -> Rates {
        // Restart the window after a longer absence, so that the absence does not lower the rate.
        if self.samples.back().is_some_and(|last| now.since(last.0) > RATE_WINDOW) {
            self.samples.clear();
        }
        let spaced = self.samples.back().is_none_or(|last| now.since(last.0) >= SAMPLE_SPACING);
        if spaced {
            self.samples.push_back((now, messages, bytes));
        }
        // Keep the newest sample that is at least a full window old.
        while self.samples.get(1).is_some_and(|next| now.since(next.0) >= RATE_WINDOW) {
            self.samples.pop_front();
        }
        let Some(&(at, old_messages, old_bytes)) = self.samples.front() else {
            return Rates::default();
        };
        let seconds = now.since(at).as_secs_f64();
        if seconds <= 0.0 {
            return Rates::default();
        }
        Rates {
            messages_per_second: messages.saturating_sub(old_messages) as f64 / seconds,
            bytes_per_second: bytes.saturating_sub(old_bytes) as f64 / seconds,
        }
    }
}

/// One change of status or reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Status after the change.
    pub status: Status,
    /// Reason after the change.
    pub reason: &'static str,
    /// When, microseconds since the Unix epoch.
    pub since: u64,
}

/// The latest changes, oldest first, at most `limit`.
#[derive(Debug)]
pub(super) struct StatusHistory {
    limit: usize,
    changes: VecDeque<Change>,
}

impl StatusHistory {
    pub(super) fn new(limit: usize) -> StatusHistory {
        StatusHistory { limit, changes: VecDeque::new() }
    }

    /// Records the condition if it differs from the last one.
    pub(super) fn note(&mut self, condition: &Condition) {
        let Condition { status, reason, since, .. } = *condition;
        let known = self.changes.back().is_some_and(|last| {
            last.status == status && last.reason == reason && last.since == since
        });
        if !known {
            self.changes.push_back(Change { status, reason, since });
        }
        while self.changes.len() > self.limit {
            self.changes.pop_front();
        }
    }

    pub(super) fn last(&self) -> Option<&Change> {
        self.changes.back()
    }

    pub(super) fn to_vec(&self) -> Vec<Change> {
        self.changes.iter().cloned().collect()
    }
}

/// The largest of the values seen within the peak window.
#[derive(Debug, Default)]
pub(super) struct Peak {
    seen: VecDeque<(Millis, u64)>,
}

impl Peak {
    pub(super) fn note(&mut self, now: Millis, value: u64) -> u64 {
        // A value cannot become the peak again once a newer value is at least as large.
        while self.seen.back().is_some_and(|last| last.1 <= value) {
            self.seen.pop_back();
        }
        self.seen.push_back((now, value));
        let expired = |first: &(Millis, u64)| now.since(first.0) > PEAK_WINDOW;
        while self.seen.front().is_some_and(expired) || self.seen.len() > MAX_PEAKS {
            self.seen.pop_front();
        }
        self.seen.front().map_or(0, |first| first.1)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{at, capture, condition, slot};
    use super::*;

    #[test]
    fn rates_span_the_window_and_then_forget() {
        let mut window = RateWindow::default();
        assert_eq!(window.sample(Millis(0), 500, 5_000), Rates::default());
        let mut last = Rates::default();
        for step in 1..=60_u64 {
            last = window.sample(Millis(step * 500), 500 + step * 100, 5_000 + step * 1_000);
        }
        assert_eq!(last, Rates { messages_per_second: 200.0, bytes_per_second: 2_000.0 });
        for step in 61..=81_u64 {
            last = window.sample(Millis(step * 500), 6_500, 65_000);
        }
        assert_eq!(last, Rates::default(), "an idle window has no rate");
    }

    #[test]
    fn rate_samples_are_bounded_however_often_they_come() {
        let mut window = RateWindow::default();
        for millis in 0..60_000 {
            window.sample(Millis(millis), millis, millis);
        }
        assert!(window.samples.len() <= 52, "{} samples", window.samples.len());
        let rates = window.sample(Millis(60_000), 60_000, 60_000);
        assert!((rates.messages_per_second - 1_000.0).abs() < 1.0, "{rates:?}");
    }

    #[test]
    fn a_counter_that_falls_is_no_negative_rate() {
        let mut window = RateWindow::default();
        window.sample(Millis(0), 100, 100);
        assert_eq!(window.sample(Millis(1_000), 40, 40), Rates::default());
    }

    #[test]
    fn totals_never_fall_and_count_nothing_twice() {
        let mut total = Totals::default();
        let mut high = Totals::default();
        let seen = |messages| Totals { messages, ..Totals::default() };
        for (value, expected) in [(10, 10), (4, 10), (10, 10), (12, 12)] {
            total.grow(&mut high, seen(value));
            assert_eq!(total.messages, expected);
        }
    }

    #[test]
    fn a_stream_that_counts_from_zero_again_adds_to_what_was() {
        let mut memory = StreamMemory::default();
        let seen = |filtered_rows| StreamCounters { filtered_rows, ..StreamCounters::default() };
        for (value, expected) in [(10, 10), (10, 10), (15, 15), (0, 15), (4, 19), (5, 20)] {
            assert_eq!(memory.note(seen(value)).filtered_rows, expected, "after {value}");
        }
    }

    #[test]
    fn a_position_waits_since_it_became_the_oldest_one() {
        let mut waiting = Waiting::default();
        let mut since = Vec::new();
        for (second, oldest, position, rows) in [
            (1, None, 50, 0),
            (2, Some(100), 50, 0),
            (4, Some(100), 50, 0),
            (5, Some(100), 50, 7),
            (6, Some(100), 50, 7),
            (8, Some(200), 100, 0),
            (9, None, 200, 0),
            (11, Some(200), 200, 0),
        ] {
            let mut capture = capture("shop", condition(Status::Running, "", second));
            slot(&mut capture).oldest_pending = oldest;
            capture.status.position = position.to_string();
            slot(&mut capture).position_rows = rows;
            // Progress of other destinations does not reset the age.
            capture.counters.messages = second;
            let noted = waiting.note(at(second), &capture);
            since.push(noted.map(|since| since.mono.0 / 1_000));
        }
        let expected = [None, Some(2), Some(2), Some(5), Some(5), Some(8), None, Some(11)];
        assert_eq!(since, expected);
    }

    #[test]
    fn history_keeps_the_latest_changes_only() {
        let mut history = StatusHistory::new(3);
        let condition = |since| Condition {
            since,
            ..condition(if since % 2 == 0 { Status::Running } else { Status::Degraded }, "", 0)
        };
        for since in [1, 1, 2, 3, 4, 4, 5] {
            history.note(&condition(since));
        }
        let kept: Vec<u64> = history.to_vec().iter().map(|change| change.since).collect();
        assert_eq!(kept, [3, 4, 5]);
    }

    #[test]
    fn a_peak_outlives_smaller_values_until_its_window_ends() {
        let mut peak = Peak::default();
        assert_eq!(peak.note(Millis(0), 900), 900);
        assert_eq!(peak.note(Millis(30_000), 5), 900);
        assert_eq!(peak.note(Millis(60_001), 3), 5);
        let mut falling = Peak::default();
        for step in 0..10_000_u64 {
            falling.note(Millis(step), 10_000 - step);
        }
        assert!(falling.seen.len() <= MAX_PEAKS);
    }
}
