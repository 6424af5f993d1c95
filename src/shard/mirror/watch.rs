//! Watches the idle partitions of a topic together, so that they need not be polled one by one.
//!
//! Where the server can announce new messages, the partitions wait for that ([`Waits`]). Otherwise
//! one topic lookup tells which partitions have new messages. When many topics of a stream are due,
//! one listing of the stream tells which topics to look up. These are only hints: such a feed still
//! polls every [`IDLE_POLL`]. Feeds that do not poll at all, because they stopped or wait for the
//! destination or the disk, get their lag from a lookup every [`LAG_LOOKUP`].

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::parts::Parts;
use super::waits::Waits;
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::budget::SHARD_RESERVE;
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::shard::event::{Failure, Output, Wake};
use crate::shard::pipeline::conns::{Conns, Purpose, TOPIC_REPLY, Waiter, look_up};
use crate::shard::pipeline::feeds::Feeds;
use crate::shard::pipeline::reserve::{Reserve, Use};
use crate::shard::wait::{WaitId, Waited};
use crate::time::Millis;

/// How often an idle topic is looked up.
pub(super) const IDLE_LOOKUP: Duration = Duration::from_millis(50);
/// How often a watched feed polls by itself, and how long a wait lasts.
pub(super) const IDLE_POLL: Duration = Duration::from_secs(5);
/// How often the end offsets of feeds that do not poll are looked up.
const LAG_LOOKUP: Duration = Duration::from_secs(1);
/// At most this many of those lookups are sent per [`IDLE_LOOKUP`]. The others take their turn.
const LAG_LOOKUPS_AT_ONCE: usize = 12;
/// A stream with more due topics than this is listed.
const FEW_TOPICS: usize = 4;
/// The listing interval grows by [`IDLE_LOOKUP`] per this many topics, because the cost does too.
const LISTED_AT_ONCE: u64 = 256;
/// A topic that a listing shows as changed is looked up for this long, because a server's partition
/// counts may lag its topic counts.
const CHANGED_FOR: Duration = Duration::from_millis(200);
/// The initial reply limit of a listing, enough for about 2,000 topics.
const LIST_REPLY: u64 = 1 << 20;
/// The topics of a stream with a longer listing are looked up one by one.
const LIST_MOST: u64 = 4 << 20;
/// After this many consecutive failures, a listing is only tried every [`IDLE_POLL`].
const LIST_TRIES: u32 = 2;

type TopicKey = (SourceKey, TopicName);
type StreamKey = (SourceKey, Arc<str>);

/// A mirror feed as the watches see it.
pub(crate) struct Watched<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) is_copying: bool,
}

impl Watched<'_> {
    fn key(&self) -> TopicKey {
        (self.parts.plan.key.clone(), self.parts.topic.upstream.clone())
    }

    /// Caught up, with nothing in flight and nothing expected soon.
    pub(super) fn is_quiet(&self) -> bool {
        let Parts { history, reader, writer, throttle, buffers, .. } = &*self.parts;
        let is_idle =
            reader.is_idle() && !reader.is_waiting() && reader.not_ready_since().is_none();
        self.is_copying
            && history.is_verified
            && is_idle
            && writer.is_empty()
            && !throttle.is_queued()
            // Only a poll returns the slot, which the whole daemon shares.
            && !buffers.claims_slot()
    }

    /// A feed that waits at the server needs lookups only after a change of its topic.
    fn needs_lookups(&self, is_changed: bool) -> bool {
        self.parts.reader.is_idle() && (is_changed || !self.parts.reader.is_parked())
    }

    /// Neither watched nor polling, so its lag is out of date.
    fn has_stale_lag(&self, now: Millis) -> bool {
        !self.is_quiet() && now.since(self.parts.reader.replied_at()) >= LAG_LOOKUP
    }
}

/// What the pipeline lends to the watches for one call.
pub(crate) struct WatchCtx<'a> {
    pub now: Millis,
    pub feeds: &'a mut Feeds,
    pub conns: &'a mut Conns,
    pub reserve: &'a mut Reserve,
    /// The feeds that get a turn.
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
        let Some(conn) = self.feed(feed).map(|feed| feed.parts.up) else { return false };
        let has_room = self.reserve.borrow_now(feed, loan_for(purpose), limit);
        if has_room {
            let waiter = Waiter { feed, round: 0, purpose };
            self.conns.send_request(conn, request, limit, waiter, self.out);
        }
        has_room
    }
}

/// The loan from the reserve that covers a watch's request.
pub(crate) fn loan_for(purpose: Purpose) -> Use {
    match purpose {
        Purpose::Watch => Use::Watch,
        Purpose::List => Use::List,
        _ => Use::Look,
    }
}

/// One watch per source and upstream topic, and one listing per source and stream.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    waits: Waits,
    topics: BTreeMap<TopicKey, Watch>,
    lists: BTreeMap<StreamKey, List>,
    /// No watch is due before this time.
    next_at: Wake,
    lag_lookup_at: Millis,
    /// One feed of each topic that is yet to be looked up for its lag.
    stale: VecDeque<FeedId>,
}

#[derive(Debug, Default)]
struct Watch {
    idle: BTreeSet<FeedId>,
    next_at: Millis,
    is_in_flight: bool,
    /// Creation time, message count and size in the latest listing.
    listed: Option<(u64, u64, u64)>,
    /// A listing or a wait showed a change, so the topic is looked up until a reply arrives after
    /// this time.
    changed_until: Option<Millis>,
}

#[derive(Debug, Default)]
struct List {
    is_in_flight: bool,
    requested_at: Millis,
    /// The reply limit. Above [`LIST_MOST`] the stream is not listed.
    limit: u64,
    failures: u32,
}

/// The due topics of one stream, each with a feed whose connection is up.
#[derive(Debug, Default)]
struct Due {
    changed: Vec<(TopicKey, FeedId)>,
    quiet: Vec<(TopicKey, FeedId)>,
}

impl Watches {
    /// Watches a feed if it is quiet. Returns when it then polls by itself.
    pub fn watch_if_quiet(&mut self, now: Millis, conns: &Conns, feed: Watched<'_>) -> Wake {
        if !feed.is_quiet() {
            return None;
        }
        if conns.slot(feed.parts.up).capabilities.can_wait {
            if feed.parts.reader.reported_end() > feed.parts.reader.cursor() {
                return None;
            }
            if self.waits.join(now, &feed) {
                feed.parts.reader.park();
                return Some(Millis::NEVER);
            }
        }
        let watch = self.topics.entry(feed.key()).or_default();
        watch.idle.insert(feed.parts.id);
        self.next_at = earlier(self.next_at, watch.next_at);
        let at = feed.parts.reader.replied_at() + IDLE_POLL;
        feed.parts.reader.sleep_until(at);
        Some(at)
    }

    /// Forgets a feed that has no request in flight, and the watches that only it needed.
    pub fn remove_feed(&mut self, id: FeedId) {
        self.waits.remove_feed(id);
        self.topics.retain(|_, watch| {
            watch.idle.remove(&id);
            watch.is_in_flight || !watch.idle.is_empty()
        });
        self.lists.retain(|(source, stream), list| {
            let is_of_stream = |key: &TopicKey| (&key.0, &key.1.stream) == (source, stream);
            list.is_in_flight || self.topics.keys().any(is_of_stream)
        });
    }

    pub fn handle_waited(&mut self, cx: &mut WatchCtx<'_>, id: WaitId, waited: Waited) {
        for id in self.waits.handle_waited(cx, id, waited) {
            let Some(key) = cx.feed(id).map(|feed| feed.key()) else { continue };
            let watch = self.topics.entry(key).or_default();
            watch.idle.insert(id);
            watch.changed_until = watch.changed_until.max(Some(cx.now));
            self.next_at = earlier(self.next_at, watch.next_at);
        }
    }

    /// Sends the waits, lookups and listings that are due. Returns when the next ones are.
    pub fn turn(&mut self, cx: &mut WatchCtx<'_>) -> Wake {
        let (waits, lookups) = (self.waits.turn(cx), self.look_up(cx));
        // A feed that was woken just now needs a step.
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

    /// Looks up the next topics that have a feed with a stale lag.
    fn look_up_lag(&mut self, cx: &mut WatchCtx<'_>) {
        if self.stale.is_empty() {
            let mut seen = BTreeSet::new();
            let feeds = cx.feeds.mirrors_mut().map(|feed| feed.watched());
            let stale = feeds.filter(|it| cx.conns.is_up(it.parts.up) && it.has_stale_lag(cx.now));
            self.stale.extend(stale.filter(|it| seen.insert(it.key())).map(|it| it.parts.id));
        }
        for _ in 0..LAG_LOOKUPS_AT_ONCE {
            // A topic keeps its turn while the reserve has no room.
            if cx.reserve.waiting() > 0 || cx.reserve.lent() + TOPIC_REPLY > SHARD_RESERVE {
                break;
            }
            let Some(id) = self.stale.pop_front() else { break };
            let feed = cx.feed(id).map(|it| (it.parts.up, look_up(&it.parts.topic.upstream)));
            if let Some((_, lookup)) = feed.filter(|(up, _)| cx.conns.is_up(*up)) {
                cx.request(id, lookup, Purpose::Look, TOPIC_REPLY);
            }
        }
        self.lag_lookup_at = cx.now + if self.stale.is_empty() { LAG_LOOKUP } else { IDLE_LOOKUP };
    }

    /// The due topics by stream. They are due again after [`IDLE_LOOKUP`] in any case.
    fn take_due(&mut self, cx: &mut WatchCtx<'_>) -> BTreeMap<StreamKey, Due> {
        let mut found: BTreeMap<StreamKey, Due> = BTreeMap::new();
        self.next_at = None;
        for (key, watch) in self.topics.iter_mut().filter(|(_, watch)| !watch.is_in_flight) {
            if watch.next_at <= cx.now {
                let is_changed = watch.changed_until.is_some();
                watch.idle.retain(|id| cx.feed(*id).is_some_and(|it| it.needs_lookups(is_changed)));
                if watch.idle.is_empty() {
                    continue;
                }
                watch.next_at = cx.now + IDLE_LOOKUP;
                let is_up = |id: &&_| {
                    cx.feed(**id).map(|it| it.parts.up).is_some_and(|up| cx.conns.is_up(up))
                };
                if let Some(feed) = watch.idle.iter().find(is_up) {
                    let due = found.entry((key.0.clone(), key.1.stream.clone())).or_default();
                    let topics = if is_changed { &mut due.changed } else { &mut due.quiet };
                    topics.push((key.clone(), *feed));
                }
            }
            self.next_at = earlier(self.next_at, watch.next_at);
        }
        found
    }

    fn query_stream(&mut self, cx: &mut WatchCtx<'_>, stream: &StreamKey, mut due: Due) {
        // A stream stays listed, so that topics which are due alone join the others.
        let wants_list = due.quiet.len() > FEW_TOPICS || self.lists.contains_key(stream);
        if wants_list && self.list(cx, stream, due.quiet.first().map(|(_, feed)| *feed)) {
            // Align the topics in time, so that one listing serves them all.
            let steps = 1 + self.topics.len() as u64 / LISTED_AT_ONCE;
            let every = steps * IDLE_LOOKUP.as_millis() as u64;
            let next_at = Millis((cx.now.0 / every + 1) * every);
            for (key, _) in due.quiet.drain(..) {
                self.topics.entry(key).and_modify(|watch| watch.next_at = next_at);
            }
        }
        for (key, feed) in due.changed.into_iter().chain(due.quiet) {
            if cx.request(feed, look_up(&key.1), Purpose::Watch, TOPIC_REPLY) {
                self.topics.entry(key).and_modify(|watch| watch.is_in_flight = true);
            }
        }
    }

    /// Lists a stream unless that is in flight. Returns whether listings work for this stream.
    fn list(&mut self, cx: &mut WatchCtx<'_>, key: &StreamKey, feed: Option<FeedId>) -> bool {
        let list = self.lists.entry(key.clone());
        let list = list.or_insert(List { limit: LIST_REPLY, ..List::default() });
        let works = list.failures < LIST_TRIES;
        if list.limit > LIST_MOST || (!works && cx.now < list.requested_at + IDLE_POLL) {
            return false;
        }
        if let Some(feed) = feed.filter(|_| !list.is_in_flight)
            && cx.request(
                feed,
                Request::Topics { stream: key.1.clone() },
                Purpose::List,
                list.limit,
            )
        {
            (list.is_in_flight, list.requested_at) = (true, cx.now);
        }
        works
    }

    /// Takes a reply. The caller has returned its loan.
    pub fn handle_reply(
        &mut self,
        cx: &mut WatchCtx<'_>,
        to: Waiter,
        reply: Result<Reply, Failure>,
    ) {
        let Some(key) = cx.feed(to.feed).map(|feed| feed.key()) else { return };
        match (to.purpose, reply) {
            (Purpose::List, reply) => self.handle_list(cx.now, &(key.0, key.1.stream), reply),
            (Purpose::Watch, Ok(Reply::Topic(info))) => self.handle_lookup(cx, &key, info.as_ref()),
            (Purpose::Watch, _) => self.handle_lookup(cx, &key, None),
            (_, Ok(Reply::Topic(Some(info)))) if !cx.draining => update_lag(cx, &key, &info),
            _ => {}
        }
    }

    /// Makes the topics due that a listing shows as changed.
    fn handle_list(&mut self, now: Millis, key: &StreamKey, reply: Result<Reply, Failure>) {
        let Some(list) = self.lists.get_mut(key) else { return };
        list.is_in_flight = false;
        let topics = match reply {
            Ok(Reply::Topics(topics)) => topics,
            Err(Failure::TooLarge { size }) => {
                let size = u64::from(size);
                list.limit = if size > LIST_MOST { size } else { (2 * size).min(LIST_MOST) };
                return;
            }
            // A user who may read a topic may not be allowed to list the stream.
            Err(Failure::Refused(code))
                if code == ServerError::UNAUTHORIZED || (ServerError { code }).is_unsupported() =>
            {
                list.limit = u64::MAX;
                return;
            }
            _ => {
                list.failures = list.failures.saturating_add(1);
                return;
            }
        };
        list.failures = 0;
        let shown: HashMap<&str, _> = topics
            .iter()
            .map(|it| (it.name.as_str(), (it.created_at, it.messages_count, it.size)))
            .collect();
        let first = (key.0.clone(), TopicName { stream: key.1.clone(), topic: Arc::default() });
        for ((source, name), watch) in self.topics.range_mut(first..) {
            if (source, &name.stream) != (&key.0, &key.1) {
                break;
            }
            let listed = shown.get(&*name.topic).copied();
            if !watch.idle.is_empty() && (listed.is_none() || listed != watch.listed) {
                // A topic's first listing leads to one lookup, for messages since its last poll.
                let period = if watch.listed.is_some() { CHANGED_FOR } else { Duration::ZERO };
                (watch.listed, watch.changed_until) = (listed, Some(now + period));
                (watch.next_at, self.next_at) = (now, Some(now));
            }
        }
    }

    /// Wakes the feeds that have new messages. If the lookup failed, all poll to find out why.
    fn handle_lookup(&mut self, cx: &mut WatchCtx<'_>, key: &TopicKey, info: Option<&TopicInfo>) {
        let Some(watch) = self.topics.get_mut(key) else { return };
        watch.is_in_flight = false;
        watch.changed_until.take_if(|until| cx.now >= *until);
        watch.next_at = cx.now + IDLE_LOOKUP;
        self.next_at = earlier(self.next_at, watch.next_at);
        for id in &watch.idle {
            let Some(Watched { parts, .. }) = cx.feed(*id) else { continue };
            if let Some(info) = info {
                let Some(row) = info.partition(parts.partition) else { continue };
                // An empty partition and one with a single message both report offset 0.
                let end =
                    if row.messages_count == 0 { 0 } else { row.current_offset.saturating_add(1) };
                if info.created_at != parts.ledger.entry().upstream_created_at {
                    parts.history.is_verified = false;
                } else if end <= parts.reader.cursor() {
                    continue;
                }
            }
            parts.throttle.expects_message = true;
            parts.reader.nudge();
            cx.ready.push_back(*id);
        }
        if info.is_none() {
            watch.idle.clear();
        }
    }
}

fn earlier(known: Wake, at: Millis) -> Wake {
    Some(known.map_or(at, |known| known.min(at)))
}

fn update_lag(cx: &mut WatchCtx<'_>, key: &TopicKey, info: &TopicInfo) {
    for feed in cx.feeds.mirrors_mut().map(|feed| feed.watched()) {
        let Parts { plan, topic, ledger, history, partition, .. } = &*feed.parts;
        let known = ledger.started().map_or(history.created_at(), |it| it.upstream_created_at);
        let is_same = (known, &plan.key, &topic.upstream) == (info.created_at, &key.0, &key.1);
        if is_same
            && feed.has_stale_lag(cx.now)
            && let Some(row) = info.partition(*partition)
        {
            let Parts { up, reader, .. } = &mut *feed.parts;
            let least = if cx.conns.counters_lag(*up) { reader.reported_end() } else { 0 };
            reader.saw_end(row.end().max(least));
            feed.parts.track_progress(cx.now, false);
        }
    }
}
