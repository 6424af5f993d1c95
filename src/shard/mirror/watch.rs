//! Checks the idle partitions of a topic for new messages together, so that they need not be polled
//! one by one.
//!
//! Where the server supports long polls, the partitions share one ([`IdleLongPolls`]). Otherwise a
//! cheap request that covers many topics runs often, and shows where a more detailed one is needed:
//!
//! ```text
//! summary of all streams ─▶ listing of a stream ─▶ lookup of a topic ─▶ poll of a partition
//! (the control thread)      (if it has many topics)  ([`IdleTopicMonitor`])
//! ```
//!
//! These are only hints, so an idle feed still polls every [`IdlePace::poll`]. Feeds that do not
//! poll at all, because they stopped or wait for the destination or the disk, get their lag from a
//! lookup every [`IdlePace::lag_lookup`].

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::parts::{FeedConfig, MirrorFeedComponents};
use super::topic_watch::{IdleLookupPolicy, IdleTopicMonitor, TopicTotals};
use super::waits::IdleLongPolls;
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::IdlePace;
use crate::config::budget::SHARD_RESERVE;
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::ingest::iggy::ACTIVE_PARTITION_PERIOD;
use crate::shard::event::{Failure, Output, Wake};
use crate::shard::pipeline::conns::{Conns, MAX_TOPIC_REPLY_BYTES, topic_lookup_request};
use crate::shard::pipeline::feeds::Feeds;
use crate::shard::pipeline::reserve::{Reserve, Use};
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::shard::wait::{WaitId, Waited};
use crate::time::Millis;

/// A request that is due but cannot be sent is tried again after this time.
pub(super) const IDLE_REQUEST_RETRY_DELAY: Duration = Duration::from_millis(50);
/// A feed's reported lag counts as stale if the feed is not idle and yet has had no reply to a poll
/// for this long, for example because it has stopped.
const LAG_STALE_AFTER: Duration = Duration::from_secs(1);
/// At most this many topic lookups that refresh a stale lag are sent per
/// [`IDLE_REQUEST_RETRY_DELAY`]. The other topics stay queued.
const LAG_LOOKUPS_AT_ONCE: usize = 12;
/// [`IdleEvent::RenewEnds`] does not renew an end offset that was confirmed within this time.
pub(crate) const MIN_END_REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// A stream's topics are listed in one request if that replaces more than this many lookups.
const MAX_LOOKUPS_BEFORE_LISTING: usize = 4;
/// The pause between two listings of a stream grows by [`IDLE_REQUEST_RETRY_DELAY`] for every this
/// many topics, because a longer listing costs the server more.
const TOPICS_PER_LISTING_DELAY: u32 = 256;
/// The initial reply limit of a listing, enough for about 2,000 topics.
const INITIAL_LISTING_REPLY_BYTES: u64 = 1 << 20;
/// The topics of a stream with a longer listing are looked up one by one.
const MAX_LISTING_REPLY_BYTES: u64 = 4 << 20;
/// After this many consecutive failures, a listing is only tried every
/// [`FAILED_LISTING_RETRY_DELAY`].
const MAX_LISTING_FAILURES: u32 = 2;
const FAILED_LISTING_RETRY_DELAY: Duration = Duration::from_secs(5);

type TopicKey = (SourceKey, TopicName);
type StreamKey = (SourceKey, Arc<str>);

/// What the control thread tells a shard about the idle partitions of one mirror.
#[derive(Clone, Debug)]
pub(crate) enum IdleEvent {
    /// How often the source's idle topics are checked. The event is sent before the source's feeds
    /// are added.
    Pace(IdlePace),
    /// The control thread has seen a change in these upstream streams. Until
    /// [`IdleEvent::SummaryLost`], every further change is reported too.
    StreamsChanged(Arc<[Arc<str>]>),
    SummaryLost,
    /// Makes every idle feed poll at once if its end offset was last confirmed longer ago than
    /// this.
    RenewEnds(Duration),
}

/// The parts of a mirror feed that are read and changed while its idle topic is checked for new
/// messages.
pub(crate) struct IdleFeedView<'a> {
    pub(super) parts: &'a mut MirrorFeedComponents,
    pub(super) is_copying: bool,
}

impl IdleFeedView<'_> {
    fn topic_key(&self) -> TopicKey {
        (self.parts.config.plan.key.clone(), self.parts.config.topic.upstream.clone())
    }

    /// Whether the feed is caught up, has nothing in flight and expects no message soon.
    pub(super) fn is_caught_up_and_idle(&self) -> bool {
        let MirrorFeedComponents { upstream, destination, buffers, .. } = &*self.parts;
        let reader = upstream.reader();
        let is_idle =
            reader.is_idle() && !reader.is_waiting() && reader.not_ready_since().is_none();
        self.is_copying
            && upstream.is_topic_verified()
            && is_idle
            && destination.writer().is_empty()
            && !upstream.throttle().is_queued()
            // A feed gives the oversize permit back only after a poll, and other feeds may need it.
            && !buffers.holds_or_awaits_permit()
    }

    /// Whether topic lookups must check for this feed's new messages. A feed that takes part in a
    /// long poll needs them only after its topic has changed.
    fn needs_lookups(&self, is_changed: bool) -> bool {
        self.parts.upstream.reader().is_idle()
            && (is_changed || !self.parts.upstream.reader().is_polling_suspended())
    }

    /// Whether the feed's reported lag is out of date, because the feed has not polled lately
    /// although it is not caught up and idle.
    fn has_stale_lag(&self, now: Millis) -> bool {
        let reader = self.parts.upstream.reader();
        let is_renewing = self.is_copying && reader.is_idle() && reader.is_waiting();
        !self.is_caught_up_and_idle()
            && !is_renewing
            && now.since(reader.replied_at()) >= LAG_STALE_AFTER
    }
}

/// The parts of the pipeline that the checks of idle topics may use during one call.
pub(crate) struct IdleMonitorCtx<'a> {
    pub now: Millis,
    pub feeds: &'a mut Feeds,
    pub conns: &'a mut Conns,
    pub reserve: &'a mut Reserve,
    /// The queue of feeds that will get a turn. An idle feed is woken by adding it here.
    pub ready_feeds: &'a mut VecDeque<FeedId>,
    pub out: &'a mut Vec<Output>,
    pub draining: bool,
}

impl IdleMonitorCtx<'_> {
    pub(super) fn feed(&mut self, id: FeedId) -> Option<IdleFeedView<'_>> {
        self.feeds.mirror_mut(id).map(|feed| feed.as_idle_feed_view())
    }

    /// Sends a request on a feed's upstream connection. Returns false if the reserve has no room.
    fn request(
        &mut self,
        feed: FeedId,
        request: Request,
        purpose: RequestPurpose,
        limit: u64,
    ) -> bool {
        let Some(conn) = self.feed(feed).map(|feed| feed.parts.upstream.conn()) else {
            return false;
        };
        let has_room = self.reserve.borrow_now(feed, reserve_use_for(purpose), limit);
        if has_room {
            let waiter = RequestOrigin { feed, feed_attempt_number: 0, purpose };
            self.conns.send_request(conn, request, limit, waiter, self.out);
        }
        has_room
    }
}

/// The kind of use under which the reply to a lookup or listing with this `purpose` borrows memory
/// from the shard's reserve.
pub(crate) fn reserve_use_for(purpose: RequestPurpose) -> Use {
    match purpose {
        RequestPurpose::Watch => Use::Watch,
        RequestPurpose::ListTopics => Use::List,
        _ => Use::Look,
    }
}

/// Checks all idle upstream topics of a shard for new messages. It keeps the state of the lookups
/// for each source and topic, and of the topic listings for each source and stream.
#[derive(Debug, Default)]
pub(crate) struct IdleTopicMonitors {
    long_polls: IdleLongPolls,
    /// A source without an entry has the default policy.
    policies: BTreeMap<SourceKey, IdleLookupPolicy>,
    topics: BTreeMap<TopicKey, IdleTopicMonitor>,
    stream_listings: BTreeMap<StreamKey, StreamListing>,
    /// No lookup of an idle topic is due before this time.
    next_lookup_at: Wake,
    lag_lookup_at: Millis,
    /// When each source's stale lags are looked up next.
    next_lag_lookup_by_source: BTreeMap<SourceKey, Millis>,
    /// One feed of each topic that is yet to be looked up for its lag.
    feeds_with_stale_lag: VecDeque<FeedId>,
}

#[derive(Debug, Default)]
struct StreamListing {
    is_in_flight: bool,
    requested_at: Millis,
    /// The largest reply to accept. If it exceeds [`MAX_LISTING_REPLY_BYTES`], the stream is no
    /// longer listed.
    max_reply_bytes: u64,
    consecutive_failures: u32,
}

/// The result of an attempt to request a stream's listing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListingState {
    Sent,
    /// An earlier listing is in flight, or the reserve has no room.
    Postponed,
    /// Listings do not work for this stream, so its topics are looked up one by one.
    Unavailable,
}

/// The idle topics of one stream that are due to be checked for new messages, each with a feed
/// whose connection can carry the request.
#[derive(Debug, Default)]
struct DueTopicLookups {
    changed_topics: Vec<(TopicKey, FeedId)>,
    unchanged_topics: Vec<(TopicKey, FeedId)>,
    /// Whether one of the topics that are not known to have changed has had no recent messages.
    has_inactive_topic: bool,
}

impl IdleTopicMonitors {
    /// How often the idle topics of `source` are checked, if the control thread has started that
    /// mirror.
    pub fn idle_check_intervals(&self, source: &SourceKey) -> Option<IdlePace> {
        self.policies.get(source).map(|policy| policy.idle_check_intervals)
    }

    fn policy(&self, source: &SourceKey) -> IdleLookupPolicy {
        self.policies.get(source).copied().unwrap_or_default()
    }

    /// If the feed is idle, suspends its polls and has its topic checked for new messages instead.
    /// Returns the time at which the feed will poll even if no check wakes it.
    pub fn monitor_feed_if_idle(
        &mut self,
        now: Millis,
        conns: &Conns,
        feed: IdleFeedView<'_>,
    ) -> Wake {
        // A poll that is due may be waiting only because pacing has no room on the link. It must
        // not be put off.
        let is_queued = conns
            .paced_paths
            .is_queued(conns.slot(feed.parts.upstream.conn()).pacing_path, feed.parts.config.id);
        if !feed.is_caught_up_and_idle() || is_queued {
            return None;
        }
        let pace = self.policy(&feed.parts.config.plan.key).idle_check_intervals;
        if conns.slot(feed.parts.upstream.conn()).capabilities.can_wait {
            if feed.parts.upstream.reader().reported_end() > feed.parts.upstream.reader().cursor() {
                return None;
            }
            if self.long_polls.add_idle_feed(now, &feed, pace) {
                feed.parts.upstream.reader_mut().suspend_polling();
                return Some(Millis::NEVER);
            }
        }
        let watch =
            self.topics.entry(feed.topic_key()).or_insert_with(|| IdleTopicMonitor::new(now));
        let FeedConfig { id, partition, .. } = &feed.parts.config;
        let reader = feed.parts.upstream.reader_mut();
        if watch.has_messages_unseen_by(*partition, reader)
            && reader.next_at() <= now + IDLE_REQUEST_RETRY_DELAY
        {
            return None;
        }
        watch.add_idle_feed(now, *id, reader);
        self.next_lookup_at = earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
        let at = reader.replied_at()
            + if reader.was_busy_lately() { ACTIVE_PARTITION_PERIOD } else { pace.poll() };
        reader.sleep_until(at);
        Some(at)
    }

    pub fn handle_event(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        source: SourceKey,
        event: IdleEvent,
    ) {
        match event {
            IdleEvent::Pace(pace) => {
                self.policies.insert(
                    source,
                    IdleLookupPolicy {
                        idle_check_intervals: pace,
                        gets_stream_change_reports: false,
                    },
                );
            }
            IdleEvent::StreamsChanged(streams) => {
                for stream in streams.iter() {
                    let key = (source.clone(), stream.clone());
                    for (_, watch) in monitors_of_stream(&mut self.topics, &key) {
                        watch.handle_stream_changed(cx.now);
                        self.next_lookup_at =
                            earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
                    }
                }
                self.policies.entry(source).or_default().gets_stream_change_reports = true;
            }
            IdleEvent::SummaryLost => {
                for (_, watch) in self.topics.iter_mut().filter(|(key, _)| key.0 == source) {
                    watch.handle_stream_changed(cx.now);
                    self.next_lookup_at =
                        earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
                }
                self.policies.entry(source).or_default().gets_stream_change_reports = false;
            }
            IdleEvent::RenewEnds(max_age) => refresh_end_offsets(cx, &source, max_age),
        }
    }

    pub fn remove_source(&mut self, source: &SourceKey) {
        self.policies.remove(source);
        self.next_lag_lookup_by_source.remove(source);
    }

    /// Forgets a feed that has no request in flight, and stops checking the topics that have no
    /// other idle feed.
    pub fn remove_feed(&mut self, id: FeedId) {
        self.long_polls.remove_feed(id);
        self.topics.retain(|_, watch| {
            watch.idle_feeds.remove(&id);
            watch.is_lookup_in_flight() || !watch.idle_feeds.is_empty()
        });
        self.stream_listings.retain(|(source, stream), list| {
            let is_of_stream = |key: &TopicKey| (&key.0, &key.1.stream) == (source, stream);
            list.is_in_flight || self.topics.keys().any(is_of_stream)
        });
    }

    pub fn handle_long_poll_reply(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        id: WaitId,
        waited: Waited,
    ) {
        for id in self.long_polls.handle_long_poll_reply(cx, id, waited) {
            let Some(key) = cx.feed(id).map(|feed| feed.topic_key()) else { continue };
            let watch = self.topics.entry(key).or_insert_with(|| IdleTopicMonitor::new(cx.now));
            watch.handle_partial_long_poll(cx.now, id);
            self.next_lookup_at = earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
        }
    }

    /// Sends the long polls, topic lookups and stream listings that are due. Returns when the next
    /// ones are due.
    pub fn turn(&mut self, cx: &mut IdleMonitorCtx<'_>) -> Wake {
        let (waits, lookups) = (self.long_polls.turn(cx), self.send_due_lookups(cx));
        // A feed that was just woken needs a turn, so ask to be called again at once.
        let woken = (!cx.ready_feeds.is_empty()).then_some(cx.now);
        [waits, lookups, woken].into_iter().flatten().min()
    }

    fn send_due_lookups(&mut self, cx: &mut IdleMonitorCtx<'_>) -> Wake {
        if self.next_lookup_at.is_some_and(|at| at <= cx.now) {
            let mut due: Vec<_> = self.take_due_topics(cx).into_iter().collect();
            // The reserve may have room for only a few listings, so the streams take turns.
            due.sort_by_key(|(stream, _)| {
                self.stream_listings.get(stream).map(|list| list.requested_at)
            });
            for (stream, due) in due {
                self.query_stream(cx, &stream, due);
            }
        }
        if !cx.feeds.has_mirrors() || cx.draining {
            return self.next_lookup_at;
        }
        if cx.now >= self.lag_lookup_at {
            self.look_up_lag(cx);
        }
        earlier_wake_time(self.next_lookup_at, self.lag_lookup_at)
    }

    /// Queues one feed of each topic whose reported lag is out of date, if it is time to refresh
    /// the lags of its source.
    fn queue_stale_lags(&mut self, cx: &mut IdleMonitorCtx<'_>) {
        let mut seen = BTreeSet::new();
        for feed in cx.feeds.mirrors_mut().map(|feed| feed.as_idle_feed_view()) {
            if cx.conns.is_up(feed.parts.upstream.conn())
                && feed.has_stale_lag(cx.now)
                && self
                    .next_lag_lookup_by_source
                    .get(&feed.parts.config.plan.key)
                    .is_none_or(|at| *at <= cx.now)
                && seen.insert(feed.topic_key())
            {
                self.feeds_with_stale_lag.push_back(feed.parts.config.id);
            }
        }
        for (source, _) in seen {
            let next_lookup_at = cx.now + self.policy(&source).idle_check_intervals.lag_lookup();
            self.next_lag_lookup_by_source.insert(source, next_lookup_at);
        }
    }

    /// Looks up the next topics that have a feed with a stale lag.
    fn look_up_lag(&mut self, cx: &mut IdleMonitorCtx<'_>) {
        if self.feeds_with_stale_lag.is_empty() {
            self.queue_stale_lags(cx);
        }
        for _ in 0..LAG_LOOKUPS_AT_ONCE {
            // While the reserve has no memory for the reply, the topic stays at the front of the
            // queue.
            if cx.reserve.waiting() > 0 || cx.reserve.lent() + MAX_TOPIC_REPLY_BYTES > SHARD_RESERVE
            {
                break;
            }
            let Some(id) = self.feeds_with_stale_lag.pop_front() else { break };
            let feed = cx.feed(id).map(|feed| {
                (
                    feed.parts.upstream.conn(),
                    topic_lookup_request(&feed.parts.config.topic.upstream),
                )
            });
            if let Some((_, lookup)) = feed.filter(|(up, _)| cx.conns.is_up(*up)) {
                cx.request(id, lookup, RequestPurpose::InactiveLookup, MAX_TOPIC_REPLY_BYTES);
            }
        }
        self.lag_lookup_at = cx.now
            + if self.feeds_with_stale_lag.is_empty() {
                LAG_STALE_AFTER
            } else {
                IDLE_REQUEST_RETRY_DELAY
            };
    }

    /// Returns the idle topics that are due to be checked, by stream. They are due again after
    /// [`IDLE_REQUEST_RETRY_DELAY`] unless a request is sent.
    fn take_due_topics(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
    ) -> BTreeMap<StreamKey, DueTopicLookups> {
        let mut found: BTreeMap<StreamKey, DueTopicLookups> = BTreeMap::new();
        self.next_lookup_at = None;
        for (key, watch) in self.topics.iter_mut().filter(|(_, watch)| !watch.is_lookup_in_flight())
        {
            if watch.next_lookup_at <= cx.now {
                let is_changed = watch.is_changed();
                watch
                    .idle_feeds
                    .retain(|id| cx.feed(*id).is_some_and(|feed| feed.needs_lookups(is_changed)));
                if watch.idle_feeds.is_empty() {
                    continue;
                }
                watch.next_lookup_at = cx.now + IDLE_REQUEST_RETRY_DELAY;
                let is_up = |id: &&_| {
                    cx.feed(**id)
                        .map(|feed| feed.parts.upstream.conn())
                        .is_some_and(|up| cx.conns.is_up(up))
                };
                if let Some(feed) = watch.idle_feeds.iter().find(is_up) {
                    let due = found.entry((key.0.clone(), key.1.stream.clone())).or_default();
                    due.has_inactive_topic |= !is_changed && !watch.is_active(cx.now);
                    let topics = if is_changed {
                        &mut due.changed_topics
                    } else {
                        &mut due.unchanged_topics
                    };
                    topics.push((key.clone(), *feed));
                }
            }
            self.next_lookup_at = earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
        }
        found
    }

    fn query_stream(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        stream: &StreamKey,
        mut due: DueTopicLookups,
    ) {
        // If only a few topics are due, look them up one by one, because a listing would also
        // return all the others.
        let served = monitors_of_stream(&mut self.topics, stream)
            .filter(|(_, watch)| !watch.idle_feeds.is_empty())
            .filter(|(_, watch)| due.has_inactive_topic || watch.is_active(cx.now));
        if served.count() > MAX_LOOKUPS_BEFORE_LISTING
            && let Some(&(_, feed)) = due.unchanged_topics.first()
        {
            let listing = self.request_stream_listing(cx, stream, feed);
            if listing == ListingState::Sent {
                self.reschedule_listed_topics(cx.now, stream);
            }
            if listing != ListingState::Unavailable {
                due.unchanged_topics.clear();
            }
        }
        for (key, feed) in due.changed_topics.into_iter().chain(due.unchanged_topics) {
            if cx.request(
                feed,
                topic_lookup_request(&key.1),
                RequestPurpose::Watch,
                MAX_TOPIC_REPLY_BYTES,
            ) {
                self.topics.entry(key).and_modify(|watch| watch.handle_lookup_sent(cx.now));
            }
        }
    }

    /// Postpones the next lookup of each unchanged idle topic of a stream, because the listing that
    /// was just sent covers them all.
    fn reschedule_listed_topics(&mut self, now: Millis, stream: &StreamKey) {
        let policy = self.policy(&stream.0);
        let count = u32::try_from(self.topics.len()).unwrap_or(u32::MAX);
        let shortest = policy.idle_check_intervals.active_lookup()
            + IDLE_REQUEST_RETRY_DELAY * (count / TOPICS_PER_LISTING_DELAY);
        for (_, watch) in monitors_of_stream(&mut self.topics, stream) {
            if !watch.idle_feeds.is_empty() && !watch.is_changed() {
                watch.next_lookup_at = now + watch.lookup_interval(now, policy).max(shortest);
                self.next_lookup_at = earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
            }
        }
    }

    fn request_stream_listing(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        key: &StreamKey,
        feed: FeedId,
    ) -> ListingState {
        let list = self.stream_listings.entry(key.clone());
        let list = list.or_insert(StreamListing {
            max_reply_bytes: INITIAL_LISTING_REPLY_BYTES,
            ..StreamListing::default()
        });
        let works = list.consecutive_failures < MAX_LISTING_FAILURES;
        if list.max_reply_bytes > MAX_LISTING_REPLY_BYTES
            || (!works && cx.now < list.requested_at + FAILED_LISTING_RETRY_DELAY)
        {
            return ListingState::Unavailable;
        }
        let request = Request::Topics { stream: key.1.clone() };
        let is_sent = !list.is_in_flight
            && cx.request(feed, request, RequestPurpose::ListTopics, list.max_reply_bytes);
        if is_sent {
            list.is_in_flight = true;
            list.requested_at = cx.now;
        }
        match (works, is_sent) {
            (false, _) => ListingState::Unavailable,
            (true, false) => ListingState::Postponed,
            (true, true) => ListingState::Sent,
        }
    }

    /// Handles the reply to a lookup or a listing. The caller has already returned the memory
    /// borrowed for it.
    pub fn handle_reply(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        to: RequestOrigin,
        reply: Result<Reply, Failure>,
    ) {
        let Some(key) = cx.feed(to.feed).map(|feed| feed.topic_key()) else { return };
        match (to.purpose, reply) {
            (RequestPurpose::ListTopics, reply) => {
                self.handle_listing_reply(cx.now, &(key.0, key.1.stream), reply)
            }
            (RequestPurpose::Watch, Ok(Reply::Topic(info))) => self.handle_lookup(cx, &key, info),
            (RequestPurpose::Watch, _) => self.handle_lookup(cx, &key, None),
            (_, Ok(Reply::Topic(Some(info)))) if !cx.draining => update_lag(cx, &key, &info),
            _ => {}
        }
    }

    /// Handles a listing of a stream's topics. A lookup becomes due for each topic that has
    /// changed, and for all of them if the listing has failed.
    fn handle_listing_reply(
        &mut self,
        now: Millis,
        key: &StreamKey,
        reply: Result<Reply, Failure>,
    ) {
        let Some(list) = self.stream_listings.get_mut(key) else { return };
        let topics = list.handle_reply(reply);
        let shown: Option<HashMap<&str, TopicTotals>> = topics.as_ref().map(|topics| {
            topics.iter().map(|info| (info.name.as_str(), TopicTotals::of(info))).collect()
        });
        for (name, watch) in monitors_of_stream(&mut self.topics, key) {
            match &shown {
                Some(shown) => watch.handle_listing_entry(now, shown.get(&*name.topic).copied()),
                None => {
                    watch.next_lookup_at = watch.next_lookup_at.min(now + IDLE_REQUEST_RETRY_DELAY)
                }
            }
            if !watch.idle_feeds.is_empty() {
                self.next_lookup_at = earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
            }
        }
    }

    /// Handles a topic lookup by waking the idle feeds whose partitions have changed. If the lookup
    /// failed, all of them poll to find out why.
    fn handle_lookup(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        key: &TopicKey,
        info: Option<TopicInfo>,
    ) {
        let policy = self.policy(&key.0);
        let Some(watch) = self.topics.get_mut(key) else { return };
        for id in &watch.idle_feeds {
            let Some(IdleFeedView { parts, .. }) = cx.feed(*id) else { continue };
            if let Some(info) = &info {
                // If the partition is missing, wake its feed, whose poll will report the removal.
                let row = info.partition(parts.config.partition);
                if info.created_at != parts.checkpoint.state_entry().upstream_created_at {
                    parts.upstream.require_topic_lookup();
                } else if row.is_some_and(|row| {
                    !watch.lookup_requires_poll(info, row, parts.upstream.reader())
                }) {
                    continue;
                }
            }
            parts.upstream.throttle_mut().expects_message = true;
            parts.upstream.reader_mut().nudge();
            cx.ready_feeds.push_back(*id);
        }
        watch.handle_lookup(cx.now, info, policy);
        self.next_lookup_at = earlier_wake_time(self.next_lookup_at, watch.next_lookup_at);
    }
}

impl StreamListing {
    /// The topics of the stream, unless the listing has failed.
    fn handle_reply(&mut self, reply: Result<Reply, Failure>) -> Option<Vec<TopicInfo>> {
        self.is_in_flight = false;
        match reply {
            Ok(Reply::Topics(topics)) => {
                self.consecutive_failures = 0;
                return Some(topics);
            }
            Err(Failure::TooLarge { size }) => {
                let size = u64::from(size);
                self.max_reply_bytes = if size > MAX_LISTING_REPLY_BYTES {
                    size
                } else {
                    (2 * size).min(MAX_LISTING_REPLY_BYTES)
                };
            }
            // A user who may read a topic may not be allowed to list the stream.
            Err(Failure::Refused(code))
                if code == ServerError::UNAUTHORIZED || (ServerError { code }).is_unsupported() =>
            {
                self.max_reply_bytes = u64::MAX;
            }
            _ => self.consecutive_failures = self.consecutive_failures.saturating_add(1),
        }
        None
    }
}

/// Iterates over the lookup state of each monitored topic in one stream.
fn monitors_of_stream<'a>(
    topics: &'a mut BTreeMap<TopicKey, IdleTopicMonitor>,
    (source, stream): &'a StreamKey,
) -> impl Iterator<Item = (&'a TopicName, &'a mut IdleTopicMonitor)> {
    let first = (source.clone(), TopicName { stream: stream.clone(), topic: Arc::default() });
    let following = topics.range_mut(first..);
    let own = following.take_while(move |(key, _)| key.0 == *source && key.1.stream == *stream);
    own.map(|(key, watch)| (&key.1, watch))
}

/// Makes the idle feeds of a source poll, unless upstream has confirmed their ends lately.
fn refresh_end_offsets(cx: &mut IdleMonitorCtx<'_>, source: &SourceKey, max_age: Duration) {
    let max_age = max_age.max(MIN_END_REFRESH_INTERVAL);
    for feed in cx.feeds.mirrors_mut().map(|feed| feed.as_idle_feed_view()) {
        let is_old = feed
            .parts
            .upstream
            .reader()
            .end_confirmed_at()
            .is_none_or(|at| cx.now.since(at) >= max_age);
        if is_old && feed.parts.config.plan.key == *source && feed.is_caught_up_and_idle() {
            feed.parts.upstream.reader_mut().nudge();
            cx.ready_feeds.push_back(feed.parts.config.id);
        }
    }
}

fn earlier_wake_time(known: Wake, at: Millis) -> Wake {
    Some(known.map_or(at, |known| known.min(at)))
}

fn update_lag(cx: &mut IdleMonitorCtx<'_>, key: &TopicKey, info: &TopicInfo) {
    for feed in cx.feeds.mirrors_mut().map(|feed| feed.as_idle_feed_view()) {
        let MirrorFeedComponents { config, checkpoint, upstream, .. } = &*feed.parts;
        let FeedConfig { plan, topic, partition, .. } = config;
        let known = checkpoint
            .entry_with_position()
            .map_or(upstream.history().topic_created_at(), |entry| entry.upstream_created_at);
        let is_same = (known, &plan.key, &topic.upstream) == (info.created_at, &key.0, &key.1);
        if is_same
            && feed.has_stale_lag(cx.now)
            && let Some(row) = info.partition(*partition)
        {
            let counters_lag = cx.conns.may_topic_counts_lag(feed.parts.upstream.conn());
            let reader = feed.parts.upstream.reader_mut();
            let least = if counters_lag { reader.reported_end() } else { 0 };
            reader.saw_end(row.end().max(least));
            feed.parts.track_progress(cx.now, false);
        }
    }
}
