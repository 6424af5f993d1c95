//! Decides when an idle upstream topic is looked up next, and which of its partitions' feeds the
//! result wakes. The *summary* below is the control thread's report of which streams have changed.
//!
//! | the topic | is looked up |
//! |---|---|
//! | is active: two messages have come within [`ACTIVE_FOR`] | every [`IdlePace::active_lookup`] |
//! | is silent, and no summary covers it | every [`IdlePace::interval`] |
//! | is silent, and a summary covers it | when its stream has changed, then less and less often |
//!
//! After a change, the topic is looked up repeatedly, because the summary may come from a node that
//! is ahead of the node that answers the lookups.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use super::watch::RETRY;
use crate::batch::FeedId;
use crate::config::IdlePace;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::{ACTIVE_FOR, Reader};
use crate::time::Millis;

/// After a stream has changed, its topics are looked up less and less often: each pause is this
/// many times the time since the change.
const BACK_OFF: u32 = 8;
/// When a listing of a stream's topics shows that one has changed, that topic is looked up
/// repeatedly for at most this long, because a server's partition counts may lag its topic counts.
const CHANGED_FOR: Duration = Duration::from_millis(200);

/// The settings that decide how often the idle topics of one source are checked for new messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WatchPolicy {
    pub pace: IdlePace,
    /// Whether the control thread currently reports which upstream streams have changed.
    pub is_summarized: bool,
}

/// A topic's creation time, message count and size. Both a listing of the stream's topics and a
/// lookup of the topic return these, so they show whether it has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TopicTotals {
    created_at: u64,
    messages: u64,
    bytes: u64,
}

/// The reply to a lookup.
#[derive(Debug)]
struct LatestLookup {
    replied_at: Millis,
    totals: TopicTotals,
    partitions: Vec<PartitionInfo>,
}

#[derive(Debug, Default)]
pub(super) struct TopicWatch {
    /// The idle feeds of this topic, which are woken when a lookup shows new messages for them.
    pub idle: BTreeSet<FeedId>,
    pub next_at: Millis,
    /// When the lookup in flight was sent.
    asked_at: Option<Millis>,
    latest: Option<LatestLookup>,
    /// The topic's message count and size, as the latest listing of its stream or lookup showed
    /// them.
    totals: Option<TopicTotals>,
    /// Set when a listing of the stream or a long poll has shown that this topic has changed.
    /// Lookups are repeated until they show which partitions have changed, or until the period
    /// ends.
    changed: Option<Range<Millis>>,
    /// When the control thread last reported a change somewhere in the topic's stream.
    stream_changed_at: Millis,
    /// When a lookup last showed new messages.
    grown_at: Option<Millis>,
    active_until: Millis,
}

impl TopicTotals {
    pub fn of(info: &TopicInfo) -> TopicTotals {
        TopicTotals { created_at: info.created_at, messages: info.messages_count, bytes: info.size }
    }
}

impl LatestLookup {
    fn partition(&self, id: u32) -> Option<&PartitionInfo> {
        let at_index = self.partitions.get(id as usize).filter(|row| row.id == id);
        at_index.or_else(|| self.partitions.iter().find(|row| row.id == id))
    }
}

impl TopicWatch {
    pub fn new(now: Millis) -> TopicWatch {
        TopicWatch { stream_changed_at: now, ..TopicWatch::default() }
    }

    pub fn is_in_flight(&self) -> bool {
        self.asked_at.is_some()
    }

    /// Whether the topic is already known to have changed, so that listing its stream would add
    /// nothing.
    pub fn is_changed(&self) -> bool {
        self.changed.is_some()
    }

    pub fn is_active(&self, now: Millis) -> bool {
        now < self.active_until
    }

    /// Whether a lookup has shown messages that the reader's last poll was too early to see.
    pub fn is_ahead_of(&self, partition: u32, reader: &Reader) -> bool {
        let newer = self.latest.as_ref().filter(|seen| reader.end_as_of() < Some(seen.replied_at));
        newer.and_then(|seen| seen.partition(partition)).is_some_and(|row| has_more(row, reader))
    }

    /// Adds a feed that has stopped polling.
    pub fn join(&mut self, now: Millis, feed: FeedId, reader: &Reader) {
        self.idle.insert(feed);
        if !self.is_active(now) && now < reader.active_until() {
            self.next_at = self.next_at.min(now);
        }
        self.active_until = self.active_until.max(reader.active_until());
    }

    /// The time until this topic is next checked for new messages, by a lookup or by a listing of
    /// its stream.
    pub fn pause(&self, now: Millis, policy: WatchPolicy) -> Duration {
        let pace = policy.pace;
        if self.is_active(now) || self.is_changed() {
            pace.active_lookup()
        } else if policy.is_summarized {
            (now.since(self.stream_changed_at) * BACK_OFF).clamp(pace.interval(), pace.poll() * 4)
        } else {
            pace.interval()
        }
    }

    pub fn handle_stream_changed(&mut self, now: Millis) {
        self.stream_changed_at = now;
        if !self.is_active(now) {
            self.next_at = self.next_at.min(now);
        }
    }

    /// Makes a lookup due, because the reply to a long poll may have left out partitions that have
    /// new messages.
    pub fn handle_incomplete_wait(&mut self, now: Millis, feed: FeedId) {
        self.idle.insert(feed);
        self.changed = Some(now..now);
        self.next_at = self.next_at.min(now + RETRY);
    }

    /// Handles this topic's `totals` from a listing of its stream's topics. A lookup becomes due if
    /// they have changed, or if the topic is missing from the listing.
    pub fn handle_listed(&mut self, now: Millis, totals: Option<TopicTotals>) {
        if !self.idle.is_empty() && (totals.is_none() || totals != self.totals) {
            // The first listing has nothing to compare with. Look the topic up once, in case
            // messages have arrived since its last poll.
            let period = if self.totals.is_some() { CHANGED_FOR } else { Duration::ZERO };
            self.totals = totals;
            self.changed = Some(now..now + period);
            self.next_at = now;
        }
    }

    pub fn handle_sent(&mut self, now: Millis) {
        self.asked_at = Some(now);
    }

    /// Whether the reply to a lookup requires this reader to poll. That is so if its partition has
    /// new messages, or has changed in a way that appends do not explain, as after a purge. Call
    /// this before [`TopicWatch::handle_lookup`], which replaces the previous lookup.
    pub fn calls_for_poll(&self, info: &TopicInfo, row: &PartitionInfo, reader: &Reader) -> bool {
        let is_shorter = row.end() < reader.cursor();
        let known = self.latest.as_ref().and_then(|seen| Some((seen, seen.partition(row.id)?)));
        let is_rewritten = match known {
            None => is_shorter,
            Some((_, before)) if before != row => is_shorter || before.end() == row.end(),
            Some((seen, _)) => {
                seen.totals.messages == info.messages_count && seen.totals.bytes != info.size
            }
        };
        has_more(row, reader) || is_rewritten
    }

    /// Takes the reply to a lookup, which is `None` if it failed or the topic is missing.
    pub fn handle_lookup(&mut self, now: Millis, info: Option<TopicInfo>, policy: WatchPolicy) {
        let asked_at = self.asked_at.take().unwrap_or(now);
        let is_consistent = info.as_ref().is_some_and(counts_add_up);
        self.changed.take_if(|period| asked_at >= period.start && is_consistent);
        self.changed.take_if(|period| asked_at >= period.start && now >= period.end);
        let is_recent = now.since(self.stream_changed_at) < Duration::from_secs(1);
        if info.is_some() && !is_consistent && is_recent {
            // The partitions' counts do not include the change yet. Keep looking the topic up,
            // because the control thread will not report the same change again.
            self.changed.get_or_insert(now..now + CHANGED_FOR);
        }
        match info {
            Some(info) => self.remember(now, info, is_consistent),
            None => {
                self.idle.clear();
                self.latest = None;
            }
        }
        let is_outdated = asked_at < self.stream_changed_at && !self.is_active(now);
        self.next_at = match (self.latest.is_some(), is_outdated) {
            (false, _) => now + policy.pace.active_lookup(),
            (true, true) => now,
            (true, false) => now + self.pause(now, policy),
        };
    }

    fn remember(&mut self, now: Millis, info: TopicInfo, is_consistent: bool) {
        let totals = TopicTotals::of(&info);
        let has_grown = |seen: &LatestLookup| {
            let mut rows = seen.partitions.iter().zip(&info.partitions);
            rows.any(|(before, after)| after.end() > before.end())
        };
        if self.latest.as_ref().is_some_and(has_grown)
            && self.grown_at.replace(now).is_some_and(|before| now.since(before) < ACTIVE_FOR)
        {
            self.active_until = now + ACTIVE_FOR;
        }
        if is_consistent {
            self.totals = Some(totals);
        }
        self.latest = Some(LatestLookup { replied_at: now, totals, partitions: info.partitions });
    }
}

fn has_more(row: &PartitionInfo, reader: &Reader) -> bool {
    // An empty partition and one with a single message both report offset 0.
    row.messages_count > 0 && row.current_offset >= reader.cursor()
}

/// Whether the partitions account for all messages of the topic.
fn counts_add_up(info: &TopicInfo) -> bool {
    let counts = info.partitions.iter().map(|row| row.messages_count);
    counts.fold(0, u64::saturating_add) == info.messages_count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::Verify;

    /// A topic of one partition that holds the offsets in this range, in so many bytes.
    fn topic(offsets: Range<u64>, size: u64) -> TopicInfo {
        let messages_count = offsets.end - offsets.start;
        let current_offset = offsets.end.saturating_sub(1);
        TopicInfo {
            name: "orders".into(),
            created_at: 1,
            partitions_count: 1,
            message_expiry: 0,
            compression: 1,
            max_size: 0,
            size,
            messages_count,
            options: Vec::new(),
            partitions: vec![PartitionInfo {
                id: 0,
                created_at: 1,
                current_offset,
                messages_count,
            }],
        }
    }

    fn reader_at(cursor: u64) -> Reader {
        let mut reader = Reader::new(Verify::Full);
        reader.seek(cursor, None);
        reader
    }

    fn summarized() -> WatchPolicy {
        WatchPolicy { is_summarized: true, ..WatchPolicy::default() }
    }

    /// Makes the lookup that is due next, and returns its time.
    fn look_up(watch: &mut TopicWatch, info: TopicInfo) -> u64 {
        let now = watch.next_at;
        watch.handle_sent(now);
        watch.handle_lookup(now, Some(info), summarized());
        now.0
    }

    #[test]
    fn the_lookups_after_a_summary_become_rare_but_never_end() {
        let mut watch = TopicWatch::new(Millis(0));
        let times = [(); 7].map(|()| look_up(&mut watch, topic(0..5, 500)));
        assert_eq!(times, [0, 200, 1_800, 16_200, 116_200, 216_200, 316_200]);
        watch.handle_stream_changed(Millis(400_000));
        assert_eq!(look_up(&mut watch, topic(0..6, 600)), 400_000);
        assert_eq!(look_up(&mut watch, topic(0..7, 700)), 400_200);
        assert_eq!(watch.next_at, Millis(400_250), "two messages make the topic active");
    }

    #[test]
    fn a_lookup_that_was_sent_before_a_summary_is_repeated_at_once() {
        let mut watch = TopicWatch::new(Millis(0));
        watch.handle_sent(Millis(1_000));
        watch.handle_stream_changed(Millis(1_020));
        watch.handle_lookup(Millis(1_040), Some(topic(0..5, 500)), summarized());
        assert_eq!(watch.next_at, Millis(1_040));
    }

    #[test]
    fn messages_that_a_lookup_shows_while_a_poll_is_in_flight_are_not_forgotten() {
        let (mut watch, mut reader) = (TopicWatch::new(Millis(0)), reader_at(5));
        watch.handle_lookup(Millis(1_000), Some(topic(0..6, 600)), summarized());
        reader.confirm_end(Millis(990));
        assert!(watch.is_ahead_of(0, &reader));
        reader.confirm_end(Millis(1_010));
        assert!(!watch.is_ahead_of(0, &reader), "a later poll has disproved the lookup");
    }

    #[test]
    fn every_change_but_the_messages_that_were_read_calls_for_one_poll() {
        for (after, cursor, is_polled) in [
            (topic(0..5, 500), 5, false),
            (topic(0..8, 800), 8, false),
            (topic(0..6, 600), 5, true),
            (topic(0..0, 0), 5, true),
            (topic(0..3, 300), 5, true),
            (topic(2..5, 300), 5, true),
            (topic(0..5, 444), 5, true),
        ] {
            let (mut watch, reader) = (TopicWatch::new(Millis(0)), reader_at(cursor));
            look_up(&mut watch, topic(0..5, 500));
            let row = &after.partitions[0];
            assert_eq!(watch.calls_for_poll(&after, row, &reader), is_polled, "{after:?}");
            look_up(&mut watch, after.clone());
            assert_eq!(watch.calls_for_poll(&after, row, &reader), row.end() > cursor, "{after:?}");
        }
    }
}
