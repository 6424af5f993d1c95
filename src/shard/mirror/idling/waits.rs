//! Long polls for partitions that have caught up. A *long poll* (a `Wait` in the code) is one
//! request for several partitions of a topic, which the server answers when one has new messages or
//! the time is up.
//!
//! The feeds of a topic that share a connection and a primary form a *group*, which has one long
//! poll at a time. The reply brings the messages. The feeds take them in their next turn, and the
//! next long poll starts in the same step, so a message costs one exchange. A feed that cannot take
//! its messages, or that has a backlog, leaves the group and polls. When a feed joins, the long
//! poll is replaced. If the server has no room for a group's long poll, or it keeps failing, the
//! watcher of [`super::watch`] takes over.
//!
//! A reply does not confirm the end offset of every partition that it leaves out. A feed whose end
//! has not been confirmed for a long time therefore polls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::spread::{MOVE_TIMEOUT, open_conns};
use super::watch::{IDLE_REQUEST_RETRY_DELAY, IdleFeedView, IdleMonitorCtx};
use crate::batch::{FeedId, TopicName};
use crate::config::IdlePace;
use crate::config::budget::FEED_SHARE;
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_client::wait::{Finding, Wait, WaitCommand, WaitId, WaitLimit, Waited};
use crate::iggy_wire::ServerError;
use crate::iggy_wire::v010::request::MOST_TARGETS;
use crate::shard::event::{Output, Wake};
use crate::shard::pipeline::conns::{Conns, Side};
use crate::time::Millis;

/// The most long polls on one connection. By default a server admits 64 concurrent reads of a
/// session, and ordinary polls need the rest.
const MAX_LONG_POLLS_PER_CONN: usize = 48;
/// The most long polls that all shards of a daemon, or of a group of daemons, keep at one cluster.
/// By default a server's shard admits 1,024 for all its clients, and refuses further ones. We
/// cannot tell which of its shards serves a partition, so this leaves half of each to applications.
pub(crate) const MAX_LONG_POLLS_PER_CLUSTER: usize = 512;
/// The least memory that a long poll reserves for its reply. It is small, because every idle topic
/// holds it.
const MIN_REPLY_BYTES: u64 = 16 << 10;
/// The minimum time between two long polls of a group, for each partition in them, because a long
/// poll costs the server one read per partition. The total is capped at
/// [`IDLE_REQUEST_RETRY_DELAY`].
const LONG_POLL_PAUSE_PER_PARTITION: Duration = Duration::from_micros(50);
/// After this many failed long polls in a row, a group uses none for [`LONG_POLL_SUSPENSION`].
const MAX_LONG_POLL_FAILURES: u32 = 3;
const LONG_POLL_SUSPENSION: Duration = Duration::from_secs(30);

/// What the feeds of a group have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    cluster: Arc<str>,
    conn: ConnId,
    topic: TopicName,
    primary: u8,
    /// Numbers the ranges of [`MOST_TARGETS`] partitions, because a request can name no more.
    partition_range: usize,
}

#[derive(Debug, Default)]
struct Group {
    /// The waiting feeds, each with its partition. Two feeds may copy one partition.
    feeds: BTreeSet<(u32, FeedId)>,
    pace: IdlePace,
    /// The long poll in flight, and the memory that is reserved for its reply.
    in_flight: Option<(WaitId, u64)>,
    /// When the long poll is to be started or replaced.
    due_at: Option<Millis>,
    started_at: Millis,
    /// The earliest time at which the next long poll may start.
    next_start_at: Millis,
    /// The bytes of the messages in the latest reply.
    latest_reply_bytes: u64,
    consecutive_failures: u32,
    suspended_until: Millis,
}

/// Counts the groups that have a place for their long poll, on each connection and at each cluster.
#[derive(Debug)]
pub(crate) struct LongPollPlaces {
    /// This shard's part of [`MAX_LONG_POLLS_PER_CLUSTER`].
    pub max_per_cluster: usize,
    taken_by_conn: BTreeMap<ConnId, usize>,
    taken_by_cluster: BTreeMap<Arc<str>, usize>,
}

impl Default for LongPollPlaces {
    fn default() -> LongPollPlaces {
        let (taken_by_conn, taken_by_cluster) = Default::default();
        LongPollPlaces {
            max_per_cluster: MAX_LONG_POLLS_PER_CLUSTER,
            taken_by_conn,
            taken_by_cluster,
        }
    }
}

impl LongPollPlaces {
    fn taken_at(&self, cluster: &str) -> usize {
        self.taken_by_cluster.get(cluster).copied().unwrap_or(0)
    }

    fn has_room_at(&self, cluster: &str) -> bool {
        self.taken_at(cluster) < self.max_per_cluster
    }

    fn has_room_for(&self, key: &GroupKey) -> bool {
        let on_conn = self.taken_by_conn.get(&key.conn).copied().unwrap_or(0);
        on_conn < MAX_LONG_POLLS_PER_CONN && self.has_room_at(&key.cluster)
    }

    fn take(&mut self, key: &GroupKey) {
        *self.taken_by_conn.entry(key.conn).or_default() += 1;
        *self.taken_by_cluster.entry(key.cluster.clone()).or_default() += 1;
    }

    fn release(&mut self, key: &GroupKey) {
        self.taken_by_conn.entry(key.conn).and_modify(|count| *count -= 1);
        self.taken_by_cluster.entry(key.cluster.clone()).and_modify(|count| *count -= 1);
    }
}

#[derive(Debug, Default)]
pub(crate) struct IdleLongPolls {
    groups: BTreeMap<GroupKey, Group>,
    groups_by_due_time: BTreeSet<(Millis, GroupKey)>,
    groups_by_wait: BTreeMap<WaitId, GroupKey>,
    pub places: LongPollPlaces,
    /// For each connection, the primary that a long poll has named last.
    latest_primary_by_conn: BTreeMap<ConnId, u8>,
    last_wait_id: u64,
}

impl IdleLongPolls {
    /// Whether the feed's group can use long polls at the moment. A feed that has not learned its
    /// primary yet is grouped with those that have, because a single server leads all partitions.
    pub fn admits(&self, now: Millis, feed: &mut IdleFeedView<'_>) -> bool {
        let upstream = &mut feed.parts.upstream;
        if let Some(primary) = self.latest_primary_by_conn.get(&upstream.conn()) {
            upstream.guess_primary(*primary);
        }
        let key = GroupKey::of(feed);
        self.has_room_for(&key) && self.groups.get(&key).is_none_or(|it| now >= it.suspended_until)
    }

    /// Adds a feed to the long poll of its group, which must admit it.
    pub fn add_feed(&mut self, feed: &IdleFeedView<'_>, pace: IdlePace) {
        let key = GroupKey::of(feed);
        let group = self.groups.entry(key.clone()).or_default();
        group.pace = pace;
        let is_new = group.feeds.insert((feed.parts.config.partition, feed.parts.config.id));
        if is_new || !feed.parts.upstream.reader().is_in_long_poll() {
            let at = group.next_start_at;
            self.schedule(key, at);
        }
    }

    /// If the feed's connection has no room for its long poll, tells the feed to move to one that
    /// has, preferably to the other feeds of its topic. If there is none, opens enough connections
    /// for the source's `topic_count` topics. Returns when the feed needs its next turn for that.
    pub fn move_feed_if_conn_is_full(
        &mut self,
        now: Millis,
        conns: &mut Conns,
        feed: &mut IdleFeedView<'_>,
        topic_count: usize,
    ) -> Wake {
        let own = GroupKey::of(feed);
        let is_worthwhile = !self.has_room_for(&own) && self.places.has_room_at(&own.cluster);
        if !is_worthwhile || !feed.can_change_conn() {
            return None;
        }
        let plan = &feed.parts.config.plan;
        let best = conns
            .slots_of_source(&plan.key, Side::Upstream)
            .filter(|conn| conns.is_up(*conn) && conns.slot(*conn).capabilities.can_wait)
            .map(|conn| GroupKey { conn, ..own.clone() })
            .filter(|key| self.has_room_for(key))
            .min_by_key(|key| !self.has_place(key));
        let Some(key) = best else {
            let free = self.places.max_per_cluster - self.places.taken_at(&own.cluster);
            let count = topic_count.min(free).div_ceil(MAX_LONG_POLLS_PER_CONN);
            return open_conns(now, conns, feed, count);
        };
        feed.parts.upstream.request_move(key.conn);
        if !self.has_place(&key) {
            self.schedule(key, now + MOVE_TIMEOUT);
        }
        Some(now)
    }

    /// Forgets a feed. A long poll in flight still includes its partition until it ends.
    pub fn remove_feed(&mut self, id: FeedId) {
        self.groups.retain(|_, group| {
            group.feeds.retain(|(_, feed)| *feed != id);
            group.has_place()
        });
    }

    /// Starts the long polls that are due, and returns when the next one is due.
    pub fn turn(&mut self, cx: &mut IdleMonitorCtx<'_>) -> Wake {
        while self.groups_by_due_time.first().is_some_and(|(at, _)| *at <= cx.now) {
            let (_, key) = self.groups_by_due_time.pop_first()?;
            self.start_long_poll(cx, key);
        }
        self.groups_by_due_time.first().map(|(at, _)| *at)
    }

    fn has_place(&self, key: &GroupKey) -> bool {
        self.groups.get(key).is_some_and(Group::has_place)
    }

    fn has_room_for(&self, key: &GroupKey) -> bool {
        self.places.has_room_for(key) || self.has_place(key)
    }

    /// Sets the time at which the group's long poll is started or replaced.
    fn schedule(&mut self, key: GroupKey, at: Millis) {
        let group = self.groups.entry(key.clone()).or_default();
        if !group.has_place() {
            self.places.take(&key);
        }
        if let Some(earlier) = group.due_at.replace(at) {
            self.groups_by_due_time.remove(&(earlier, key.clone()));
        }
        self.groups_by_due_time.insert((at, key));
    }

    fn start_long_poll(&mut self, cx: &mut IdleMonitorCtx<'_>, key: GroupKey) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        let now = cx.now;
        let conn = key.conn;
        group.due_at = None;
        if let Some((id, bytes)) = group.in_flight.take() {
            self.groups_by_wait.remove(&id);
            cx.budget.release_long_poll(bytes);
            cx.out.push(Output::Wait(conn, WaitCommand::Cancel(id)));
        }
        // The shard's part shrinks when a daemon joins the group.
        let has_place = self.places.taken_at(&key.cluster) <= self.places.max_per_cluster;
        let is_usable = cx.conns.is_up(conn) && !cx.draining && has_place;
        // A long poll that is replaced again and again has no reply, and so confirms no end.
        let max_age = group.pace.poll();
        group.wake_feeds_unless(cx, &key, |_, feed| {
            let confirmed_at = feed.parts.upstream.reader().end_confirmed_at();
            let is_outdated = confirmed_at.is_some_and(|at| now.since(at) > max_age);
            is_usable && !is_outdated && feed.can_await_messages(now)
        });
        let Some(limit) = group.reserve_memory(cx) else {
            group.wake_feeds_unless(cx, &key, |_, _| false);
            return self.places.release(&key);
        };
        self.last_wait_id += 1;
        let id = WaitId(self.last_wait_id);
        let targets = group.begin_long_poll(cx);
        let pause =
            LONG_POLL_PAUSE_PER_PARTITION * u32::try_from(targets.len()).unwrap_or(u32::MAX);
        group.next_start_at = now + pause.clamp(Duration::from_millis(1), IDLE_REQUEST_RETRY_DELAY);
        let reserved = if let WaitLimit::Keep(bytes) = limit { bytes.into() } else { 0 };
        group.in_flight = Some((id, reserved));
        group.started_at = now;
        let topic = key.topic.clone();
        let primary = key.primary;
        let duration = group.pace.wait();
        let wait = Wait { id, topic, primary, targets, limit, duration };
        cx.out.push(Output::Wait(conn, WaitCommand::Start(wait)));
        self.groups_by_wait.insert(id, key);
    }

    /// Handles the end of a long poll by passing the new messages to their feeds. If it failed, all
    /// its feeds poll to find out why.
    pub fn handle_reply(&mut self, cx: &mut IdleMonitorCtx<'_>, id: WaitId, waited: Waited) {
        let Some(key) = self.groups_by_wait.remove(&id) else { return };
        let Some(group) = self.groups.get_mut(&key) else { return };
        let now = cx.now;
        let asked_at = group.started_at;
        let goes_on = group.count_outcome(now, &waited);
        let findings: BTreeMap<u32, Finding> = waited.into_iter().flatten().collect();
        // The next reply may be a whole wait away.
        let confirm_within = group.pace.poll().saturating_sub(group.pace.wait());
        let has_messages = findings.values().any(|it| matches!(it, Finding::Messages { .. }));
        // A reply that comes early does not tell for how long the server has waited.
        let silent_until =
            Some(asked_at + group.pace.wait()).filter(|until| *until <= now && !has_messages);
        let mut feeds_with_news = Vec::new();
        group.wake_feeds_unless(cx, &key, |partition, feed| {
            let upstream = &mut feed.parts.upstream;
            if !goes_on || !upstream.reader_mut().end_long_poll(now) {
                // A feed that has joined after the start waits for the next long poll.
                return goes_on;
            }
            let Some(finding) = findings.get(&partition) else {
                let confirmed_at = upstream.reader().end_confirmed_at();
                return confirmed_at.is_some_and(|at| now.since(at) <= confirm_within);
            };
            if let Finding::OtherPrimary(primary) = finding {
                self.latest_primary_by_conn.insert(key.conn, *primary);
            }
            if matches!(finding, Finding::Messages { .. } | Finding::OtherPrimary(_)) {
                feeds_with_news.push(feed.parts.config.id);
            }
            let stays = upstream.handle_finding(finding, asked_at);
            if let Some(until) = silent_until.filter(|_| stays) {
                upstream.reader_mut().handle_silence(until);
            }
            stays
        });
        cx.ready_feeds.extend(feeds_with_news);
        let message_bytes = |finding: &Finding| match finding {
            Finding::Messages { bytes, .. } => u64::from(*bytes),
            _ => 0,
        };
        group.latest_reply_bytes = findings.values().map(message_bytes).sum();
        if !has_messages {
            // Pause before the next long poll, in case the server answers each one at once.
            group.next_start_at = asked_at + IDLE_REQUEST_RETRY_DELAY;
        }
        // The group is scheduled while its long poll still holds its place on the connection.
        let at = group.next_start_at;
        self.schedule(key.clone(), at);
        let ended = self.groups.get_mut(&key).and_then(|group| group.in_flight.take());
        cx.budget.release_long_poll(ended.map_or(0, |(_, bytes)| bytes));
    }
}

impl GroupKey {
    fn of(feed: &IdleFeedView<'_>) -> GroupKey {
        let parts = &*feed.parts;
        GroupKey {
            cluster: parts.config.plan.from.key.clone(),
            conn: parts.upstream.conn(),
            topic: parts.config.topic.upstream.clone(),
            primary: parts.upstream.primary(),
            partition_range: parts.config.partition as usize / MOST_TARGETS,
        }
    }
}

impl Group {
    /// Whether the group has one of the [`LongPollPlaces`].
    fn has_place(&self) -> bool {
        self.in_flight.is_some() || self.due_at.is_some()
    }

    /// Forgets the feeds that have stopped waiting in this group. Of the others, removes those for
    /// which `waits` returns false, and makes them poll.
    fn wake_feeds_unless(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        key: &GroupKey,
        mut waits: impl FnMut(u32, &mut IdleFeedView<'_>) -> bool,
    ) {
        self.feeds.retain(|&(partition, id)| {
            let Some(mut feed) = cx.feed(id) else { return false };
            let upstream = &feed.parts.upstream;
            let has_moved = (upstream.conn(), upstream.primary()) != (key.conn, key.primary);
            if has_moved || !upstream.reader().is_polling_suspended() {
                return false;
            }
            let stays = waits(partition, &mut feed);
            if !stays {
                feed.parts.upstream.reader_mut().leave_long_polls();
                cx.ready_feeds.push_back(id);
            }
            stays
        });
    }

    /// Reserves memory for two of the largest expected messages, or for twice the latest reply.
    ///
    /// Without that memory, or under a rate limit, the long poll is only a notification, and its
    /// messages cross the link twice. A group with large messages is left to the watcher instead.
    /// Returns `None` in that case, and if the group has no feeds.
    fn reserve_memory(&mut self, cx: &mut IdleMonitorCtx<'_>) -> Option<WaitLimit> {
        let mut is_throttled = false;
        let sizes = self.feeds.iter().filter_map(|(_, id)| {
            let feed = cx.feed(*id)?;
            is_throttled |= feed.parts.upstream.is_throttled();
            Some(feed.parts.upstream.reader().message_size())
        });
        let message_bytes = sizes.max()?;
        let expected = message_bytes.max(self.latest_reply_bytes.min(FEED_SHARE));
        let bytes = u32::try_from((2 * expected).max(MIN_REPLY_BYTES)).unwrap_or(u32::MAX);
        if !is_throttled && cx.budget.reserve_long_poll(bytes.into()) {
            return Some(WaitLimit::Keep(bytes));
        }
        if message_bytes <= MIN_REPLY_BYTES {
            return u32::try_from(message_bytes).ok().map(WaitLimit::Discard);
        }
        self.suspended_until = cx.now + LONG_POLL_SUSPENSION;
        None
    }

    /// Tells the readers that a long poll begins, and returns its partitions, each once and with
    /// its offset. The partition that has had no messages for the longest time comes first, so that
    /// a busy one cannot crowd it out of the reply.
    fn begin_long_poll(&self, cx: &mut IdleMonitorCtx<'_>) -> Vec<(u32, u64)> {
        let now = cx.now;
        let mut targets = Vec::new();
        for &(partition, id) in &self.feeds {
            let Some(feed) = cx.feed(id) else { continue };
            let reader = feed.parts.upstream.reader_mut();
            reader.begin_long_poll(now);
            targets.push((partition, reader.awaited_offset(), reader.replied_at()));
        }
        targets.sort_unstable();
        targets.dedup_by_key(|(partition, ..)| *partition);
        targets.sort_by_key(|(.., replied_at)| *replied_at);
        targets.into_iter().map(|(partition, offset, _)| (partition, offset)).collect()
    }

    /// Counts a failed long poll, and returns whether the feeds may go on waiting.
    fn count_outcome(&mut self, now: Millis, waited: &Waited) -> bool {
        let is_refusal = |(_, finding): &(u32, Finding)| matches!(finding, Finding::Refused(_));
        self.consecutive_failures = match waited {
            Ok(findings) if !findings.iter().any(is_refusal) => 0,
            Err(Failure::Lost) => 0,
            Err(Failure::Refused(ServerError::TOO_MANY_POLLS)) => MAX_LONG_POLL_FAILURES,
            _ => self.consecutive_failures + 1,
        };
        if self.consecutive_failures >= MAX_LONG_POLL_FAILURES {
            self.consecutive_failures = 0;
            self.suspended_until = now + LONG_POLL_SUSPENSION;
        }
        waited.is_ok() && now >= self.suspended_until
    }
}
