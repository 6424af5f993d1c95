//! Checks the idle partitions of a topic for new messages together, so that they need not be polled
//! one by one.
//!
//! Where the server supports long polls, the partitions share one ([`Waits`]). Otherwise a cheap
//! request that covers many topics runs often, and shows where a more detailed one is needed:
//!
//! ```text
//! summary of all streams ─▶ listing of a stream ─▶ lookup of a topic ─▶ poll of a partition
//! (the control thread)      (if it has many topics)  ([`TopicWatch`])
//! ```
//!
//! These are only hints, so an idle feed still polls every [`IdlePace::poll`]. Feeds that do not
//! poll at all, because they stopped or wait for the destination or the disk, get their lag from a
//! lookup every [`IdlePace::lag_lookup`].

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::parts::{FeedConfig, FeedParts};
use super::topic_watch::{TopicTotals, TopicWatch, WatchPolicy};
use super::waits::Waits;
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::IdlePace;
use crate::config::budget::SHARD_RESERVE;
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::ingest::iggy::ACTIVE_FOR;
use crate::shard::event::{Failure, Output, Wake};
use crate::shard::pipeline::conns::{Conns, TOPIC_REPLY, look_up};
use crate::shard::pipeline::feeds::Feeds;
use crate::shard::pipeline::reserve::{Reserve, Use};
use crate::shard::pipeline::waiter::{Purpose, Waiter};
use crate::shard::wait::{WaitId, Waited};
use crate::time::Millis;

/// A request that is due but cannot be sent is tried again after this time.
pub(super) const RETRY: Duration = Duration::from_millis(50);
/// A feed's reported lag counts as stale if the feed is not idle and yet has had no reply to a poll
/// for this long, for example because it has stopped.
const LAG_STALE_AFTER: Duration = Duration::from_secs(1);
/// At most this many topic lookups that refresh a stale lag are sent per [`RETRY`]. The other
/// topics stay queued.
const LAG_LOOKUPS_AT_ONCE: usize = 12;
/// [`IdleEvent::RenewEnds`] does not renew an end offset that was confirmed within this time.
pub(crate) const RENEW_AT_MOST_EVERY: Duration = Duration::from_millis(250);
/// A stream's topics are listed in one request if that replaces more than this many lookups.
const FEW_TOPICS: usize = 4;
/// The pause between two listings of a stream grows by [`RETRY`] for every this many topics,
/// because a longer listing costs the server more.
const LISTED_AT_ONCE: u32 = 256;
/// The initial reply limit of a listing, enough for about 2,000 topics.
const LIST_REPLY: u64 = 1 << 20;
/// The topics of a stream with a longer listing are looked up one by one.
const LIST_MOST: u64 = 4 << 20;
/// After this many consecutive failures, a listing is only tried every [`LIST_RETRY`].
const LIST_TRIES: u32 = 2;
const LIST_RETRY: Duration = Duration::from_secs(5);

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
pub(crate) struct Watched<'a> {
    pub(super) parts: &'a mut FeedParts,
    pub(super) is_copying: bool,
}

impl Watched<'_> {
    fn key(&self) -> TopicKey {
        (self.parts.config.plan.key.clone(), self.parts.config.topic.upstream.clone())
    }

    /// Whether the feed is caught up, has nothing in flight and expects no message soon.
    pub(super) fn is_quiet(&self) -> bool {
        let FeedParts { upstream, destination, buffers, .. } = &*self.parts;
        let reader = upstream.reader();
        let is_idle =
            reader.is_idle() && !reader.is_waiting() && reader.not_ready_since().is_none();
        self.is_copying
            && upstream.is_verified()
            && is_idle
            && destination.writer().is_empty()
            && !upstream.throttle().is_queued()
            // A feed gives the oversize permit back only after a poll, and other feeds may need it.
            && !buffers.claims_permit()
    }

    /// Whether topic lookups must check for this feed's new messages. A feed that takes part in a
    /// long poll needs them only after its topic has changed.
    fn needs_lookups(&self, is_changed: bool) -> bool {
        self.parts.upstream.reader().is_idle()
            && (is_changed || !self.parts.upstream.reader().is_parked())
    }

    /// Whether the feed's reported lag is out of date, because the feed has not polled lately
    /// although it is not caught up and idle.
    fn has_stale_lag(&self, now: Millis) -> bool {
        let reader = self.parts.upstream.reader();
        let is_renewing = self.is_copying && reader.is_idle() && reader.is_waiting();
        !self.is_quiet() && !is_renewing && now.since(reader.replied_at()) >= LAG_STALE_AFTER
    }
}

/// The parts of the pipeline that the checks of idle topics may use during one call.
pub(crate) struct WatchCtx<'a> {
    pub now: Millis,
    pub feeds: &'a mut Feeds,
    pub conns: &'a mut Conns,
    pub reserve: &'a mut Reserve,
    /// The queue of feeds that will get a turn. An idle feed is woken by adding it here.
    pub ready: &'a mut VecDeque<FeedId>,
    pub out: &'a mut Vec<Output>,
    pub draining: bool,
}

impl WatchCtx<'_> {
    pub(super) fn feed(&mut self, id: FeedId) -> Option<Watched<'_>> {
        self.feeds.mirror_mut(id).map(|feed| feed.watched())
    }

    /// Sends a request on a feed's upstream connection. Returns false if the reserve has no room.
    fn request(&mut self, feed: FeedId, request: Request, purpose: Purpose, limit: u64) -> bool {
        let Some(conn) = self.feed(feed).map(|feed| feed.parts.upstream.conn()) else {
            return false;
        };
        let has_room = self.reserve.borrow_now(feed, loan_for(purpose), limit);
        if has_room {
            let waiter = Waiter { feed, round: 0, purpose };
            self.conns.send_request(conn, request, limit, waiter, self.out);
        }
        has_room
    }
}

/// The kind of use under which the reply to a lookup or listing with this `purpose` borrows memory
/// from the shard's reserve.
pub(crate) fn loan_for(purpose: Purpose) -> Use {
    match purpose {
        Purpose::Watch => Use::Watch,
        Purpose::ListTopics => Use::List,
        _ => Use::Look,
    }
}

/// Checks all idle upstream topics of a shard for new messages. It keeps the state of the lookups
/// for each source and topic, and of the topic listings for each source and stream.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    waits: Waits,
    /// A source without an entry has the default policy.
    policies: BTreeMap<SourceKey, WatchPolicy>,
    topics: BTreeMap<TopicKey, TopicWatch>,
    lists: BTreeMap<StreamKey, StreamListing>,
    /// No lookup of an idle topic is due before this time.
    next_at: Wake,
    lag_lookup_at: Millis,
    /// When each source's stale lags are looked up next.
    lag_rounds: BTreeMap<SourceKey, Millis>,
    /// One feed of each topic that is yet to be looked up for its lag.
    stale: VecDeque<FeedId>,
}

#[derive(Debug, Default)]
struct StreamListing {
    is_in_flight: bool,
    requested_at: Millis,
    /// The largest reply to accept. If it exceeds [`LIST_MOST`], the stream is no longer listed.
    limit: u64,
    failures: u32,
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
struct DueRequests {
    changed: Vec<(TopicKey, FeedId)>,
    quiet: Vec<(TopicKey, FeedId)>,
    /// Whether one of the topics that are not known to have changed has had no recent messages.
    has_silent: bool,
}

impl Watches {
    /// How often the idle topics of `source` are checked, if the control thread has started that
    /// mirror.
    pub fn pace_of(&self, source: &SourceKey) -> Option<IdlePace> {
        self.policies.get(source).map(|policy| policy.pace)
    }

    fn policy(&self, source: &SourceKey) -> WatchPolicy {
        self.policies.get(source).copied().unwrap_or_default()
    }

    /// If the feed is idle, suspends its polls and has its topic checked for new messages instead.
    /// Returns the time at which the feed will poll even if no check wakes it.
    pub fn watch_if_quiet(&mut self, now: Millis, conns: &Conns, feed: Watched<'_>) -> Wake {
        // A poll that is due may be waiting only because pacing has no room on the link. It must
        // not be put off.
        let is_queued = conns
            .paths
            .is_queued(conns.slot(feed.parts.upstream.conn()).path, feed.parts.config.id);
        if !feed.is_quiet() || is_queued {
            return None;
        }
        let pace = self.policy(&feed.parts.config.plan.key).pace;
        if conns.slot(feed.parts.upstream.conn()).capabilities.can_wait {
            if feed.parts.upstream.reader().reported_end() > feed.parts.upstream.reader().cursor() {
                return None;
            }
            if self.waits.join(now, &feed, pace) {
                feed.parts.upstream.reader_mut().park();
                return Some(Millis::NEVER);
            }
        }
        let watch = self.topics.entry(feed.key()).or_insert_with(|| TopicWatch::new(now));
        let FeedConfig { id, partition, .. } = &feed.parts.config;
        let reader = feed.parts.upstream.reader_mut();
        if watch.is_ahead_of(*partition, reader) && reader.next_at() <= now + RETRY {
            return None;
        }
        watch.join(now, *id, reader);
        self.next_at = earlier(self.next_at, watch.next_at);
        let at =
            reader.replied_at() + if reader.was_busy_lately() { ACTIVE_FOR } else { pace.poll() };
        reader.sleep_until(at);
        Some(at)
    }

    pub fn handle_event(&mut self, cx: &mut WatchCtx<'_>, source: SourceKey, event: IdleEvent) {
        match event {
            IdleEvent::Pace(pace) => {
                self.policies.insert(source, WatchPolicy { pace, is_summarized: false });
            }
            IdleEvent::StreamsChanged(streams) => {
                for stream in streams.iter() {
                    let key = (source.clone(), stream.clone());
                    for (_, watch) in of_stream(&mut self.topics, &key) {
                        watch.handle_stream_changed(cx.now);
                        self.next_at = earlier(self.next_at, watch.next_at);
                    }
                }
                self.policies.entry(source).or_default().is_summarized = true;
            }
            IdleEvent::SummaryLost => {
                for (_, watch) in self.topics.iter_mut().filter(|(key, _)| key.0 == source) {
                    watch.handle_stream_changed(cx.now);
                    self.next_at = earlier(self.next_at, watch.next_at);
                }
                self.policies.entry(source).or_default().is_summarized = false;
            }
            IdleEvent::RenewEnds(max_age) => renew_ends(cx, &source, max_age),
        }
    }

    pub fn remove_source(&mut self, source: &SourceKey) {
        self.policies.remove(source);
        self.lag_rounds.remove(source);
    }

    /// Forgets a feed that has no request in flight, and stops checking the topics that have no
    /// other idle feed.
    pub fn remove_feed(&mut self, id: FeedId) {
        self.waits.remove_feed(id);
        self.topics.retain(|_, watch| {
            watch.idle.remove(&id);
            watch.is_in_flight() || !watch.idle.is_empty()
        });
        self.lists.retain(|(source, stream), list| {
            let is_of_stream = |key: &TopicKey| (&key.0, &key.1.stream) == (source, stream);
            list.is_in_flight || self.topics.keys().any(is_of_stream)
        });
    }

    pub fn handle_waited(&mut self, cx: &mut WatchCtx<'_>, id: WaitId, waited: Waited) {
        for id in self.waits.handle_waited(cx, id, waited) {
            let Some(key) = cx.feed(id).map(|feed| feed.key()) else { continue };
            let watch = self.topics.entry(key).or_insert_with(|| TopicWatch::new(cx.now));
            watch.handle_incomplete_wait(cx.now, id);
            self.next_at = earlier(self.next_at, watch.next_at);
        }
    }

    /// Sends the long polls, topic lookups and stream listings that are due. Returns when the next
    /// ones are due.
    pub fn turn(&mut self, cx: &mut WatchCtx<'_>) -> Wake {
        let (waits, lookups) = (self.waits.turn(cx), self.look_up(cx));
        // A feed that was just woken needs a turn, so ask to be called again at once.
        let woken = (!cx.ready.is_empty()).then_some(cx.now);
        [waits, lookups, woken].into_iter().flatten().min()
    }

    fn look_up(&mut self, cx: &mut WatchCtx<'_>) -> Wake {
        if self.next_at.is_some_and(|at| at <= cx.now) {
            let mut due: Vec<_> = self.take_due(cx).into_iter().collect();
            // The reserve may have room for only a few listings, so the streams take turns.
            due.sort_by_key(|(stream, _)| self.lists.get(stream).map(|list| list.requested_at));
            for (stream, due) in due {
                self.query_stream(cx, &stream, due);
            }
        }
        if !cx.feeds.has_mirrors() || cx.draining {
            return self.next_at;
        }
        if cx.now >= self.lag_lookup_at {
            self.look_up_lag(cx);
        }
        earlier(self.next_at, self.lag_lookup_at)
    }

    /// Queues one feed of each topic whose reported lag is out of date, if it is time to refresh
    /// the lags of its source.
    fn queue_stale_lags(&mut self, cx: &mut WatchCtx<'_>) {
        let mut seen = BTreeSet::new();
        for feed in cx.feeds.mirrors_mut().map(|feed| feed.watched()) {
            if cx.conns.is_up(feed.parts.upstream.conn())
                && feed.has_stale_lag(cx.now)
                && self.lag_rounds.get(&feed.parts.config.plan.key).is_none_or(|at| *at <= cx.now)
                && seen.insert(feed.key())
            {
                self.stale.push_back(feed.parts.config.id);
            }
        }
        for (source, _) in seen {
            let abandon_requests = cx.now + self.policy(&source).pace.lag_lookup();
            self.lag_rounds.insert(source, abandon_requests);
        }
    }

    /// Looks up the next topics that have a feed with a stale lag.
    fn look_up_lag(&mut self, cx: &mut WatchCtx<'_>) {
        if self.stale.is_empty() {
            self.queue_stale_lags(cx);
        }
        for _ in 0..LAG_LOOKUPS_AT_ONCE {
            // While the reserve has no memory for the reply, the topic stays at the front of the
            // queue.
            if cx.reserve.waiting() > 0 || cx.reserve.lent() + TOPIC_REPLY > SHARD_RESERVE {
                break;
            }
            let Some(id) = self.stale.pop_front() else { break };
            let feed = cx.feed(id).map(|feed| {
                (feed.parts.upstream.conn(), look_up(&feed.parts.config.topic.upstream))
            });
            if let Some((_, lookup)) = feed.filter(|(up, _)| cx.conns.is_up(*up)) {
                cx.request(id, lookup, Purpose::InactiveLookup, TOPIC_REPLY);
            }
        }
        self.lag_lookup_at = cx.now + if self.stale.is_empty() { LAG_STALE_AFTER } else { RETRY };
    }

    /// Returns the idle topics that are due to be checked, by stream. They are due again after
    /// [`RETRY`] unless a request is sent.
    fn take_due(&mut self, cx: &mut WatchCtx<'_>) -> BTreeMap<StreamKey, DueRequests> {
        let mut found: BTreeMap<StreamKey, DueRequests> = BTreeMap::new();
        self.next_at = None;
        for (key, watch) in self.topics.iter_mut().filter(|(_, watch)| !watch.is_in_flight()) {
            if watch.next_at <= cx.now {
                let is_changed = watch.is_changed();
                watch
                    .idle
                    .retain(|id| cx.feed(*id).is_some_and(|feed| feed.needs_lookups(is_changed)));
                if watch.idle.is_empty() {
                    continue;
                }
                watch.next_at = cx.now + RETRY;
                let is_up = |id: &&_| {
                    cx.feed(**id)
                        .map(|feed| feed.parts.upstream.conn())
                        .is_some_and(|up| cx.conns.is_up(up))
                };
                if let Some(feed) = watch.idle.iter().find(is_up) {
                    let due = found.entry((key.0.clone(), key.1.stream.clone())).or_default();
                    due.has_silent |= !is_changed && !watch.is_active(cx.now);
                    let topics = if is_changed { &mut due.changed } else { &mut due.quiet };
                    topics.push((key.clone(), *feed));
                }
            }
            self.next_at = earlier(self.next_at, watch.next_at);
        }
        found
    }

    fn query_stream(&mut self, cx: &mut WatchCtx<'_>, stream: &StreamKey, mut due: DueRequests) {
        // If only a few topics are due, look them up one by one, because a listing would also
        // return all the others.
        let served = of_stream(&mut self.topics, stream)
            .filter(|(_, watch)| !watch.idle.is_empty())
            .filter(|(_, watch)| due.has_silent || watch.is_active(cx.now));
        if served.count() > FEW_TOPICS
            && let Some(&(_, feed)) = due.quiet.first()
        {
            let listing = self.list(cx, stream, feed);
            if listing == ListingState::Sent {
                self.schedule_listed(cx.now, stream);
            }
            if listing != ListingState::Unavailable {
                due.quiet.clear();
            }
        }
        for (key, feed) in due.changed.into_iter().chain(due.quiet) {
            if cx.request(feed, look_up(&key.1), Purpose::Watch, TOPIC_REPLY) {
                self.topics.entry(key).and_modify(|watch| watch.handle_sent(cx.now));
            }
        }
    }

    /// Postpones the next lookup of each unchanged idle topic of a stream, because the listing that
    /// was just sent covers them all.
    fn schedule_listed(&mut self, now: Millis, stream: &StreamKey) {
        let policy = self.policy(&stream.0);
        let count = u32::try_from(self.topics.len()).unwrap_or(u32::MAX);
        let shortest = policy.pace.active_lookup() + RETRY * (count / LISTED_AT_ONCE);
        for (_, watch) in of_stream(&mut self.topics, stream) {
            if !watch.idle.is_empty() && !watch.is_changed() {
                watch.next_at = now + watch.pause(now, policy).max(shortest);
                self.next_at = earlier(self.next_at, watch.next_at);
            }
        }
    }

    fn list(&mut self, cx: &mut WatchCtx<'_>, key: &StreamKey, feed: FeedId) -> ListingState {
        let list = self.lists.entry(key.clone());
        let list = list.or_insert(StreamListing { limit: LIST_REPLY, ..StreamListing::default() });
        let works = list.failures < LIST_TRIES;
        if list.limit > LIST_MOST || (!works && cx.now < list.requested_at + LIST_RETRY) {
            return ListingState::Unavailable;
        }
        let request = Request::Topics { stream: key.1.clone() };
        let is_sent =
            !list.is_in_flight && cx.request(feed, request, Purpose::ListTopics, list.limit);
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
        cx: &mut WatchCtx<'_>,
        to: Waiter,
        reply: Result<Reply, Failure>,
    ) {
        let Some(key) = cx.feed(to.feed).map(|feed| feed.key()) else { return };
        match (to.purpose, reply) {
            (Purpose::ListTopics, reply) => self.handle_list(cx.now, &(key.0, key.1.stream), reply),
            (Purpose::Watch, Ok(Reply::Topic(info))) => self.handle_lookup(cx, &key, info),
            (Purpose::Watch, _) => self.handle_lookup(cx, &key, None),
            (_, Ok(Reply::Topic(Some(info)))) if !cx.draining => update_lag(cx, &key, &info),
            _ => {}
        }
    }

    /// Handles a listing of a stream's topics. A lookup becomes due for each topic that has
    /// changed, and for all of them if the listing has failed.
    fn handle_list(&mut self, now: Millis, key: &StreamKey, reply: Result<Reply, Failure>) {
        let Some(list) = self.lists.get_mut(key) else { return };
        let topics = list.handle_reply(reply);
        let shown: Option<HashMap<&str, TopicTotals>> = topics.as_ref().map(|topics| {
            topics.iter().map(|info| (info.name.as_str(), TopicTotals::of(info))).collect()
        });
        for (name, watch) in of_stream(&mut self.topics, key) {
            match &shown {
                Some(shown) => watch.handle_listed(now, shown.get(&*name.topic).copied()),
                None => watch.next_at = watch.next_at.min(now + RETRY),
            }
            if !watch.idle.is_empty() {
                self.next_at = earlier(self.next_at, watch.next_at);
            }
        }
    }

    /// Handles a topic lookup by waking the idle feeds whose partitions have changed. If the lookup
    /// failed, all of them poll to find out why.
    fn handle_lookup(&mut self, cx: &mut WatchCtx<'_>, key: &TopicKey, info: Option<TopicInfo>) {
        let policy = self.policy(&key.0);
        let Some(watch) = self.topics.get_mut(key) else { return };
        for id in &watch.idle {
            let Some(Watched { parts, .. }) = cx.feed(*id) else { continue };
            if let Some(info) = &info {
                // If the partition is missing, wake its feed, whose poll will report the removal.
                let row = info.partition(parts.config.partition);
                if info.created_at != parts.checkpoint.entry().upstream_created_at {
                    parts.upstream.require_verification();
                } else if row
                    .is_some_and(|row| !watch.calls_for_poll(info, row, parts.upstream.reader()))
                {
                    continue;
                }
            }
            parts.upstream.throttle_mut().expects_message = true;
            parts.upstream.reader_mut().nudge();
            cx.ready.push_back(*id);
        }
        watch.handle_lookup(cx.now, info, policy);
        self.next_at = earlier(self.next_at, watch.next_at);
    }
}

impl StreamListing {
    /// The topics of the stream, unless the listing has failed.
    fn handle_reply(&mut self, reply: Result<Reply, Failure>) -> Option<Vec<TopicInfo>> {
        self.is_in_flight = false;
        match reply {
            Ok(Reply::Topics(topics)) => {
                self.failures = 0;
                return Some(topics);
            }
            Err(Failure::TooLarge { size }) => {
                let size = u64::from(size);
                self.limit = if size > LIST_MOST { size } else { (2 * size).min(LIST_MOST) };
            }
            // A user who may read a topic may not be allowed to list the stream.
            Err(Failure::Refused(code))
                if code == ServerError::UNAUTHORIZED || (ServerError { code }).is_unsupported() =>
            {
                self.limit = u64::MAX;
            }
            _ => self.failures = self.failures.saturating_add(1),
        }
        None
    }
}

/// Iterates over the lookup state of each monitored topic in one stream.
fn of_stream<'a>(
    topics: &'a mut BTreeMap<TopicKey, TopicWatch>,
    (source, stream): &'a StreamKey,
) -> impl Iterator<Item = (&'a TopicName, &'a mut TopicWatch)> {
    let first = (source.clone(), TopicName { stream: stream.clone(), topic: Arc::default() });
    let following = topics.range_mut(first..);
    let own = following.take_while(move |(key, _)| key.0 == *source && key.1.stream == *stream);
    own.map(|(key, watch)| (&key.1, watch))
}

/// Makes the idle feeds of a source poll, unless upstream has confirmed their ends lately.
fn renew_ends(cx: &mut WatchCtx<'_>, source: &SourceKey, max_age: Duration) {
    let max_age = max_age.max(RENEW_AT_MOST_EVERY);
    for feed in cx.feeds.mirrors_mut().map(|feed| feed.watched()) {
        let is_old =
            feed.parts.upstream.reader().end_as_of().is_none_or(|at| cx.now.since(at) >= max_age);
        if is_old && feed.parts.config.plan.key == *source && feed.is_quiet() {
            feed.parts.upstream.reader_mut().nudge();
            cx.ready.push_back(feed.parts.config.id);
        }
    }
}

fn earlier(known: Wake, at: Millis) -> Wake {
    Some(known.map_or(at, |known| known.min(at)))
}

fn update_lag(cx: &mut WatchCtx<'_>, key: &TopicKey, info: &TopicInfo) {
    for feed in cx.feeds.mirrors_mut().map(|feed| feed.watched()) {
        let FeedParts { config, checkpoint, upstream, .. } = &*feed.parts;
        let FeedConfig { plan, topic, partition, .. } = config;
        let known = checkpoint
            .started_entry()
            .map_or(upstream.history().created_at(), |entry| entry.upstream_created_at);
        let is_same = (known, &plan.key, &topic.upstream) == (info.created_at, &key.0, &key.1);
        if is_same
            && feed.has_stale_lag(cx.now)
            && let Some(row) = info.partition(*partition)
        {
            let counters_lag = cx.conns.counters_lag(feed.parts.upstream.conn());
            let reader = feed.parts.upstream.reader_mut();
            let least = if counters_lag { reader.reported_end() } else { 0 };
            reader.saw_end(row.end().max(least));
            feed.parts.track_progress(cx.now, false);
        }
    }
}
