//! Idle partitions of a topic are watched together: one look at the topic tells which of them
//! has news, so that they need not be polled one by one. Where many topics of a stream are due at
//! once, the list of the stream's topics stands in for the looks, and only those are looked at that
//! it shows changed. Hints only: every feed still polls by itself every [`ASLEEP`].
//!
//! Partitions that do not poll at all, because they stopped or wait for the destination or the
//! disk, are looked at in the same way every [`BLIND_AFTER`]: what piles up upstream meanwhile is
//! their lag (M9).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::resume::{TOPIC_REPLY, look_up};
use crate::batch::{FeedId, SourceKey};
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};
use crate::ingest::Source as _;
use crate::shard::event::{Command, Failure, Wake};
use crate::shard::pipeline::Pipeline;
use crate::shard::pipeline::conns::{Purpose, Waiter};
use crate::shard::pipeline::reserve::Use;
use crate::time::{Millis, Now};

/// How often an idle topic is looked at.
pub const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How often a watched feed polls by itself.
pub const ASLEEP: Duration = Duration::from_secs(5);
/// How often the end of partitions that do not poll is looked at.
pub const BLIND_AFTER: Duration = Duration::from_secs(1);
/// More topics of a stream than this are listed instead of looked at one by one.
const FEW_TOPICS: usize = 4;
/// For each so many topics the list comes [`LOOK_EVERY`] later: it costs what it is long.
const LISTED_AT_ONCE: u64 = 256;
/// A topic that the list shows changed is looked at by itself for so long: what servers say of a
/// partition may trail what they say of its topic.
const NEWS: Duration = Duration::from_millis(200);
/// Bytes for a list at first: some two thousand topics.
const LIST_REPLY: u64 = 1 << 20;
/// A stream whose list is longer is looked at topic by topic.
const LIST_MOST: u64 = 4 << 20;
/// After so many failed lists in a row the topics are looked at one by one, and the list is tried
/// every [`ASLEEP`].
const LIST_TRIES: u32 = 2;
const NEVER: Millis = Millis(u64::MAX);

/// One watch per source and topic, and one list per source and stream.
#[derive(Debug)]
pub(crate) struct Watches {
    topics: BTreeMap<TopicKey, Watch>,
    lists: BTreeMap<StreamKey, List>,
    /// Nothing is due before.
    next_at: Millis,
}

type TopicKey = (SourceKey, usize);
type StreamKey = (SourceKey, Arc<str>);

#[derive(Debug, Default)]
struct Watch {
    idle: Vec<FeedId>,
    next_at: Millis,
    asked: Option<FeedId>,
    /// As the last list showed the topic.
    seen: Option<Seen>,
    /// The list showed a change: the topic is looked at by itself, until an answer after this
    /// time.
    has_news: bool,
    news_until: Millis,
}

/// What changes with every message, and with the topic itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    created_at: u64,
    messages: u64,
    size: u64,
}

#[derive(Debug, Default)]
struct List {
    asked: bool,
    asked_at: Millis,
    /// Bytes to reserve for it; above [`LIST_MOST`] it is not asked for.
    reply: u64,
    /// In a row.
    failures: u32,
}

/// What is due in one stream: topics, each with a feed that can ask.
#[derive(Debug, Default)]
struct Due {
    news: Vec<FeedId>,
    quiet: Vec<FeedId>,
}

impl Default for Watches {
    fn default() -> Watches {
        Watches { topics: BTreeMap::new(), lists: BTreeMap::new(), next_at: NEVER }
    }
}

impl Watches {
    /// A feed expects nothing soon and will sleep.
    pub(crate) fn watch(&mut self, source: &SourceKey, topic: usize, feed: FeedId) {
        let watch = self.topics.entry((source.clone(), topic)).or_default();
        if !watch.idle.contains(&feed) {
            watch.idle.push(feed);
        }
        self.next_at = self.next_at.min(watch.next_at);
    }
}

impl Seen {
    fn of(info: &TopicInfo) -> Seen {
        Seen { created_at: info.created_at, messages: info.messages_count, size: info.size }
    }
}

impl Pipeline {
    /// Looks at idle topics that are due.
    pub(crate) fn watch(&mut self, now: Now, out: &mut Vec<Command>) -> Wake {
        if self.watches.next_at <= now.mono {
            let mut due: Vec<_> = self.due(now).into_iter().collect();
            // There may be room for a few lists only: the next time it is for others.
            let lists = &self.watches.lists;
            due.sort_by_key(|(stream, _)| lists.get(stream).map(|list| list.asked_at));
            for (stream, due) in due {
                // Once listed, always listed: topics that are due by themselves join the others.
                let is_many = due.quiet.len() > FEW_TOPICS;
                let is_listed = is_many || self.watches.lists.contains_key(&stream);
                let is_listed = is_listed && self.list(now, &stream, &due, out);
                if is_listed {
                    self.rest(now, &due.quiet);
                }
                let quiet = if is_listed { &[] } else { due.quiet.as_slice() };
                due.news.iter().chain(quiet).for_each(|feed| self.look_at(*feed, out));
            }
        }
        Some(self.watches.next_at).filter(|at| *at < NEVER)
    }

    /// Topics that are due, by stream. They are due again after [`LOOK_EVERY`], whatever becomes of
    /// this time.
    fn due(&mut self, now: Now) -> BTreeMap<StreamKey, Due> {
        let mut found: BTreeMap<StreamKey, Due> = BTreeMap::new();
        let mut next = NEVER;
        for ((source, _), watch) in &mut self.watches.topics {
            if watch.asked.is_some() {
                continue;
            }
            if watch.next_at <= now.mono {
                let feeds = &self.feeds;
                watch.idle.retain(|id| feeds.mirror(*id).is_some_and(|feed| feed.reader.is_idle()));
                if watch.idle.is_empty() {
                    continue;
                }
                watch.next_at = now.mono + LOOK_EVERY;
                let mut idle = watch.idle.iter().filter_map(|id| feeds.mirror(*id));
                if let Some(feed) = idle.find(|feed| self.conns.is_up(feed.up)) {
                    let stream = (source.clone(), feed.topic().upstream.stream.clone());
                    let due = found.entry(stream).or_default();
                    let which = if watch.has_news { &mut due.news } else { &mut due.quiet };
                    which.push(feed.spec.id);
                }
            }
            next = next.min(watch.next_at);
        }
        self.watches.next_at = next;
        found
    }

    /// The topics of these feeds are listed: the more there are, the less often, and all at the
    /// same times, so that one list is for all.
    fn rest(&mut self, now: Now, feeds: &[FeedId]) {
        let steps = 1 + self.watches.topics.len() as u64 / LISTED_AT_ONCE;
        let every = steps * LOOK_EVERY.as_millis() as u64;
        let next_at = Millis((now.mono.0 / every + 1) * every);
        for feed in feeds.iter().filter_map(|id| self.feeds.mirror(*id)) {
            let key = (feed.spec.plan.key.clone(), feed.spec.topic);
            if let Some(watch) = self.watches.topics.get_mut(&key) {
                watch.next_at = next_at;
            }
        }
    }

    /// Looks at the topic of this feed.
    fn look_at(&mut self, id: FeedId, out: &mut Vec<Command>) {
        let Some(feed) = self.feeds.mirror(id) else { return };
        let key = (feed.spec.plan.key.clone(), feed.spec.topic);
        let Some(watch) = self.watches.topics.get_mut(&key) else { return };
        if !self.budget.reserve.borrow_now(id, Use::Watch, TOPIC_REPLY) {
            return;
        }
        watch.asked = Some(id);
        let waiter = Waiter { feed: id, round: feed.round, purpose: Purpose::Watch };
        let topic = look_up(&feed.topic().upstream);
        self.conns.request(feed.up, topic, TOPIC_REPLY, waiter, out);
    }

    /// Asks for the topics of a stream, unless that is under way; false if it cannot be had.
    fn list(&mut self, now: Now, key: &StreamKey, due: &Due, out: &mut Vec<Command>) -> bool {
        let list = self.watches.lists.entry(key.clone());
        let list = list.or_insert(List { reply: LIST_REPLY, ..List::default() });
        let works = list.failures < LIST_TRIES;
        if list.reply > LIST_MOST || (!works && now.mono < list.asked_at + ASLEEP) {
            return false;
        }
        let feed = due.quiet.first().and_then(|id| self.feeds.mirror(*id));
        let Some(feed) = feed.filter(|_| !list.asked) else { return works };
        if self.budget.reserve.borrow_now(feed.spec.id, Use::List, list.reply) {
            (list.asked, list.asked_at) = (true, now.mono);
            let waiter = Waiter { feed: feed.spec.id, round: feed.round, purpose: Purpose::List };
            let topics = Request::Topics { stream: key.1.clone() };
            self.conns.request(feed.up, topics, list.reply, waiter, out);
        }
        works
    }

    /// What a list showed: topics that changed are looked at now.
    pub(crate) fn listed(&mut self, now: Now, asked: FeedId, result: Result<Reply, Failure>) {
        self.budget.reserve.give_back(asked, Use::List);
        self.wake_waiting();
        let Some(feed) = self.feeds.mirror(asked) else { return };
        let key = (feed.spec.plan.key.clone(), feed.topic().upstream.stream.clone());
        let Some(list) = self.watches.lists.get_mut(&key) else { return };
        list.asked = false;
        let topics = match result {
            Ok(Reply::Topics(topics)) => topics,
            Err(Failure::TooLarge { size }) => {
                let size = u64::from(size);
                list.reply = if size > LIST_MOST { size } else { (2 * size).min(LIST_MOST) };
                return;
            }
            // Whoever may see a topic need not see them all.
            Err(Failure::Refused(code))
                if (ServerError { code }).is_unauthorized()
                    || (ServerError { code }).is_unsupported() =>
            {
                list.reply = u64::MAX;
                return;
            }
            _ => {
                list.failures = list.failures.saturating_add(1);
                return;
            }
        };
        list.failures = 0;
        let shown: HashMap<&str, Seen> =
            topics.iter().map(|info| (info.name.as_str(), Seen::of(info))).collect();
        for ((source, _), watch) in &mut self.watches.topics {
            let feed = watch.idle.first().and_then(|id| self.feeds.mirror(*id));
            let Some(feed) = feed.filter(|_| *source == key.0) else { continue };
            let name = &feed.topic().upstream;
            let seen = shown.get(&*name.topic).copied();
            if name.stream == key.1 && (seen.is_none() || seen != watch.seen) {
                // Listed for the first time it is looked at once: something may have come since its
                // last poll.
                let news = if watch.seen.is_some() { NEWS } else { Duration::ZERO };
                watch.news_until = now.mono + news;
                (watch.seen, watch.has_news) = (seen, true);
                watch.next_at = now.mono;
                self.watches.next_at = now.mono;
            }
        }
    }

    /// What a look found: feeds with news poll at once.
    pub(crate) fn watched(&mut self, now: Now, asked: FeedId, result: Result<Reply, Failure>) {
        self.budget.reserve.give_back(asked, Use::Watch);
        self.wake_waiting();
        let Some(feed) = self.feeds.mirror(asked) else { return };
        let key = (feed.spec.plan.key.clone(), feed.spec.topic);
        let Some(watch) = self.watches.topics.get_mut(&key) else { return };
        watch.asked = None;
        watch.has_news &= now.mono < watch.news_until;
        watch.next_at = now.mono + LOOK_EVERY;
        self.watches.next_at = self.watches.next_at.min(watch.next_at);
        let info = match result {
            Ok(Reply::Topic(Some(info))) => info,
            // Anything else is for the feeds themselves to find out.
            _ => {
                for id in watch.idle.drain(..) {
                    if let Some(feed) = self.feeds.mirror_mut(id) {
                        feed.reader.nudge();
                    }
                    self.ready.push_back(id);
                }
                return;
            }
        };
        for id in &watch.idle {
            let Some(feed) = self.feeds.mirror_mut(*id) else { continue };
            let Some(row) = info.partition(feed.spec.partition) else { continue };
            // An empty partition and one with a single message both say offset 0.
            let end =
                if row.messages_count == 0 { 0 } else { row.current_offset.saturating_add(1) };
            let replaced = info.created_at != feed.entry.upstream_created_at;
            if end > feed.reader.position() || replaced {
                feed.identified &= !replaced;
                feed.reader.nudge();
                self.ready.push_back(*id);
            }
        }
    }

    /// Looks at topics of feeds that do not poll.
    pub(crate) fn look(&mut self, now: Now, out: &mut Vec<Command>) -> Wake {
        if !self.feeds.has_mirrors() || self.draining {
            return None;
        }
        if now.mono >= self.look_at {
            self.look_at = now.mono + BLIND_AFTER;
            let mut asked = BTreeSet::new();
            for feed in self.feeds.mirrors() {
                let ready = self.conns.is_up(feed.up) && feed.is_blind(now.mono);
                if !ready || !asked.insert((&feed.spec.plan.key, feed.spec.topic)) {
                    continue;
                }
                if !self.budget.reserve.borrow_now(feed.spec.id, Use::Look, TOPIC_REPLY) {
                    continue;
                }
                let topic = look_up(&feed.topic().upstream);
                let (feed, conn) = (feed.spec.id, feed.up);
                let waiter = Waiter { feed, round: 0, purpose: Purpose::Look };
                self.conns.request(conn, topic, TOPIC_REPLY, waiter, out);
            }
        }
        Some(self.look_at)
    }

    /// Where the partitions of a topic end.
    pub(crate) fn looked(&mut self, now: Now, asked: FeedId, result: Result<Reply, Failure>) {
        self.budget.reserve.give_back(asked, Use::Look);
        self.wake_waiting();
        // Anything else is for the feeds themselves to find out.
        let Ok(Reply::Topic(Some(info))) = result else { return };
        let Some(feed) = self.feeds.mirror(asked) else { return };
        let (source, topic) = (feed.spec.plan.key.clone(), feed.spec.topic);
        for id in self.sources.get(&source).map_or(&[][..], |source| &source.feeds) {
            let Some(feed) = self.feeds.mirror_mut(*id) else { continue };
            let ours = !self.draining && feed.spec.topic == topic;
            let entry = &feed.entry;
            let known =
                if feed.started { entry.upstream_created_at } else { feed.upstream_created_at };
            let same = info.created_at == known;
            let row = info.partition(feed.spec.partition);
            if let Some(row) = row.filter(|_| ours && same && feed.is_blind(now.mono)) {
                let empty = row.messages_count == 0 && row.current_offset == 0;
                feed.reader.saw_end(if empty { 0 } else { row.current_offset.saturating_add(1) });
            }
        }
    }
}
