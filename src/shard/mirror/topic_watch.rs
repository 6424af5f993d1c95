//! Decides when an idle upstream topic is looked up next, and which of its partitions' feeds the
//! result wakes. The *summary* below is the control thread's report of which streams have changed.
//!
//! | the topic | is looked up |
//! |---|---|
//! | is active: it has just had two messages | every [`IdlePace::active_lookup`] |
//! | is silent, and no summary covers it | every [`IdlePace::interval`] |
//! | is silent, and a summary covers it | when its stream has changed, then less and less often |
//!
//! After a change, the topic is looked up repeatedly, because the summary may come from a node that
//! is ahead of the node that answers the lookups.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use super::watch::IDLE_REQUEST_RETRY_DELAY;
use crate::batch::FeedId;
use crate::config::IdlePace;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::{ACTIVE_PARTITION_PERIOD, Reader};
use crate::time::Millis;

/// After a stream has changed, its topics are looked up less and less often: each pause is this
/// many times the time since the change.
const LOOKUP_BACKOFF_FACTOR: u32 = 8;
/// When a listing of a stream's topics shows that one has changed, that topic is looked up
/// repeatedly for at most this long, because a server's partition counts may lag its topic counts.
const CHANGED_TOPIC_LOOKUP_PERIOD: Duration = Duration::from_millis(200);

/// The settings that decide how often the idle topics of one source are checked for new messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IdleLookupPolicy {
    pub idle_check_intervals: IdlePace,
    /// Whether the control thread currently reports which upstream streams have changed.
    pub gets_stream_change_reports: bool,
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
pub(super) struct IdleTopicMonitor {
    /// The idle feeds of this topic, which are woken when a lookup shows new messages for them.
    pub idle_feeds: BTreeSet<FeedId>,
    pub next_lookup_at: Millis,
    /// When the lookup in flight was sent.
    lookup_sent_at: Option<Millis>,
    latest_lookup: Option<LatestLookup>,
    /// The topic's message count and size, as the latest listing of its stream or lookup showed
    /// them.
    totals: Option<TopicTotals>,
    /// Set when a listing of the stream or a long poll has shown that this topic has changed.
    /// Lookups are repeated until they show which partitions have changed, or until the period
    /// ends.
    change_lookup_period: Option<Range<Millis>>,
    /// When the control thread last reported a change somewhere in the topic's stream.
    stream_changed_at: Millis,
    /// When a lookup last showed new messages.
    new_messages_seen_at: Option<Millis>,
    expects_messages_until: Millis,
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

impl IdleTopicMonitor {
    pub fn new(now: Millis) -> IdleTopicMonitor {
        IdleTopicMonitor { stream_changed_at: now, ..IdleTopicMonitor::default() }
    }

    pub fn is_lookup_in_flight(&self) -> bool {
        self.lookup_sent_at.is_some()
    }

    /// Whether the topic is already known to have changed, so that listing its stream would add
    /// nothing.
    pub fn is_changed(&self) -> bool {
        self.change_lookup_period.is_some()
    }

    pub fn is_active(&self, now: Millis) -> bool {
        now < self.expects_messages_until
    }

    /// Whether a lookup has shown messages that the reader's last poll was too early to see.
    pub fn has_messages_unseen_by(&self, partition: u32, reader: &Reader) -> bool {
        let newer = self
            .latest_lookup
            .as_ref()
            .filter(|seen| reader.end_confirmed_at() < Some(seen.replied_at));
        newer
            .and_then(|seen| seen.partition(partition))
            .is_some_and(|row| has_unread_messages(row, reader))
    }

    /// Adds a feed that has stopped polling.
    pub fn add_idle_feed(&mut self, now: Millis, feed: FeedId, reader: &Reader) {
        self.idle_feeds.insert(feed);
        if !self.is_active(now) && now < reader.expects_messages_until() {
            self.next_lookup_at = self.next_lookup_at.min(now);
        }
        self.expects_messages_until =
            self.expects_messages_until.max(reader.expects_messages_until());
    }

    /// The time until this topic is next checked for new messages, by a lookup or by a listing of
    /// its stream.
    pub fn lookup_interval(&self, now: Millis, policy: IdleLookupPolicy) -> Duration {
        let pace = policy.idle_check_intervals;
        if self.is_active(now) || self.is_changed() {
            pace.active_lookup()
        } else if policy.gets_stream_change_reports {
            (now.since(self.stream_changed_at) * LOOKUP_BACKOFF_FACTOR)
                .clamp(pace.interval(), pace.poll() * 4)
        } else {
            pace.interval()
        }
    }

    pub fn handle_stream_changed(&mut self, now: Millis) {
        self.stream_changed_at = now;
        if !self.is_active(now) {
            self.next_lookup_at = self.next_lookup_at.min(now);
        }
    }

    /// Makes a lookup due, because the reply to a long poll may have left out partitions that have
    /// new messages.
    pub fn handle_partial_long_poll(&mut self, now: Millis, feed: FeedId) {
        self.idle_feeds.insert(feed);
        self.change_lookup_period = Some(now..now);
        self.next_lookup_at = self.next_lookup_at.min(now + IDLE_REQUEST_RETRY_DELAY);
    }

    /// Handles this topic's `totals` from a listing of its stream's topics. A lookup becomes due if
    /// they have changed, or if the topic is missing from the listing.
    pub fn handle_listing_entry(&mut self, now: Millis, totals: Option<TopicTotals>) {
        if !self.idle_feeds.is_empty() && (totals.is_none() || totals != self.totals) {
            // The first listing has nothing to compare with. Look the topic up once, in case
            // messages have arrived since its last poll.
            let period =
                if self.totals.is_some() { CHANGED_TOPIC_LOOKUP_PERIOD } else { Duration::ZERO };
            self.totals = totals;
            self.change_lookup_period = Some(now..now + period);
            self.next_lookup_at = now;
        }
    }

    pub fn handle_lookup_sent(&mut self, now: Millis) {
        self.lookup_sent_at = Some(now);
    }

    /// Whether the reply to a lookup requires this reader to poll. That is so if its partition has
    /// new messages, or has changed in a way that appends do not explain, as after a purge. Call
    /// this before [`IdleTopicMonitor::handle_lookup`], which replaces the previous lookup.
    pub fn lookup_requires_poll(
        &self,
        info: &TopicInfo,
        row: &PartitionInfo,
        reader: &Reader,
    ) -> bool {
        let is_shorter = row.end() < reader.cursor();
        let known =
            self.latest_lookup.as_ref().and_then(|seen| Some((seen, seen.partition(row.id)?)));
        let is_rewritten = match known {
            None => is_shorter,
            Some((_, before)) if before != row => is_shorter || before.end() == row.end(),
            Some((seen, _)) => {
                seen.totals.messages == info.messages_count && seen.totals.bytes != info.size
            }
        };
        has_unread_messages(row, reader) || is_rewritten
    }

    /// Takes the reply to a lookup, which is `None` if it failed or the topic is missing.
    pub fn handle_lookup(
        &mut self,
        now: Millis,
        info: Option<TopicInfo>,
        policy: IdleLookupPolicy,
    ) {
        let asked_at = self.lookup_sent_at.take().unwrap_or(now);
        let is_consistent = info.as_ref().is_some_and(partition_counts_match_total);
        self.change_lookup_period.take_if(|period| asked_at >= period.start && is_consistent);
        self.change_lookup_period.take_if(|period| asked_at >= period.start && now >= period.end);
        let is_recent = now.since(self.stream_changed_at) < Duration::from_secs(1);
        if info.is_some() && !is_consistent && is_recent {
            // The partitions' counts do not include the change yet. Keep looking the topic up,
            // because the control thread will not report the same change again.
            self.change_lookup_period.get_or_insert(now..now + CHANGED_TOPIC_LOOKUP_PERIOD);
        }
        match info {
            Some(info) => self.store_lookup(now, info, is_consistent),
            None => {
                self.idle_feeds.clear();
                self.latest_lookup = None;
            }
        }
        let is_outdated = asked_at < self.stream_changed_at && !self.is_active(now);
        self.next_lookup_at = match (self.latest_lookup.is_some(), is_outdated) {
            (false, _) => now + policy.idle_check_intervals.active_lookup(),
            (true, true) => now,
            (true, false) => now + self.lookup_interval(now, policy),
        };
    }

    fn store_lookup(&mut self, now: Millis, info: TopicInfo, is_consistent: bool) {
        let totals = TopicTotals::of(&info);
        let has_grown = |seen: &LatestLookup| {
            let mut rows = seen.partitions.iter().zip(&info.partitions);
            rows.any(|(before, after)| after.end() > before.end())
        };
        if self.latest_lookup.as_ref().is_some_and(has_grown)
            && self
                .new_messages_seen_at
                .replace(now)
                .is_some_and(|before| now.since(before) < ACTIVE_PARTITION_PERIOD)
        {
            self.expects_messages_until = now + ACTIVE_PARTITION_PERIOD;
        }
        if is_consistent {
            self.totals = Some(totals);
        }
        self.latest_lookup =
            Some(LatestLookup { replied_at: now, totals, partitions: info.partitions });
    }
}

fn has_unread_messages(row: &PartitionInfo, reader: &Reader) -> bool {
    // An empty partition and one with a single message both report offset 0.
    row.messages_count > 0 && row.current_offset >= reader.cursor()
}

/// Whether the partitions account for all messages of the topic.
fn partition_counts_match_total(info: &TopicInfo) -> bool {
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

    fn summarized() -> IdleLookupPolicy {
        IdleLookupPolicy { gets_stream_change_reports: true, ..IdleLookupPolicy::default() }
    }

    /// Makes the lookup that is due next, and returns its time.
    fn look_up(watch: &mut IdleTopicMonitor, info: TopicInfo) -> u64 {
        let now = watch.next_lookup_at;
        watch.handle_lookup_sent(now);
        watch.handle_lookup(now, Some(info), summarized());
        now.0
    }

    #[test]
    fn the_lookups_after_a_summary_become_rare_but_never_end() {
        let mut watch = IdleTopicMonitor::new(Millis(0));
        let times = [(); 7].map(|()| look_up(&mut watch, topic(0..5, 500)));
        assert_eq!(times, [0, 200, 1_800, 16_200, 116_200, 216_200, 316_200]);
        watch.handle_stream_changed(Millis(400_000));
        assert_eq!(look_up(&mut watch, topic(0..6, 600)), 400_000);
        assert_eq!(look_up(&mut watch, topic(0..7, 700)), 400_200);
        assert_eq!(watch.next_lookup_at, Millis(400_250), "two messages make the topic active");
    }

    #[test]
    fn a_lookup_that_was_sent_before_a_summary_is_repeated_at_once() {
        let mut watch = IdleTopicMonitor::new(Millis(0));
        watch.handle_lookup_sent(Millis(1_000));
        watch.handle_stream_changed(Millis(1_020));
        watch.handle_lookup(Millis(1_040), Some(topic(0..5, 500)), summarized());
        assert_eq!(watch.next_lookup_at, Millis(1_040));
    }

    #[test]
    fn messages_that_a_lookup_shows_while_a_poll_is_in_flight_are_not_forgotten() {
        let (mut watch, mut reader) = (IdleTopicMonitor::new(Millis(0)), reader_at(5));
        watch.handle_lookup(Millis(1_000), Some(topic(0..6, 600)), summarized());
        reader.confirm_end(Millis(990));
        assert!(watch.has_messages_unseen_by(0, &reader));
        reader.confirm_end(Millis(1_010));
        assert!(!watch.has_messages_unseen_by(0, &reader), "a later poll has disproved the lookup");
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
            let (mut watch, reader) = (IdleTopicMonitor::new(Millis(0)), reader_at(cursor));
            look_up(&mut watch, topic(0..5, 500));
            let row = &after.partitions[0];
            assert_eq!(watch.lookup_requires_poll(&after, row, &reader), is_polled, "{after:?}");
            look_up(&mut watch, after.clone());
            assert_eq!(
                watch.lookup_requires_poll(&after, row, &reader),
                row.end() > cursor,
                "{after:?}"
            );
        }
    }
}
