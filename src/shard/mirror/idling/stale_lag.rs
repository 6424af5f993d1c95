//! Keeps the lag current for feeds that do not poll, because they have stopped or wait for the
//! destination or the disk. Their topics are looked up every [`IdlePace::lag_lookup`].
//!
//! A lookup cannot tell growth from a purge that was followed by more messages. When the end of a
//! partition has changed, its *anchor*, the last copied message, is therefore polled too. If it is
//! still there, the end in that reply belongs to the copied log, and a later purge is a known loss.
//! A log that has followed the copied one has no anchor, so its *head* is polled instead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::watch::{IDLE_REQUEST_RETRY_DELAY, IdleFeedView, IdleMonitorCtx};
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::IdlePace;
use crate::config::budget::SHARD_RESERVE;
use crate::iggy_wire::{PollFrom, Polled, Request, TopicInfo, Verify};
use crate::shard::event::Wake;
use crate::shard::mirror::history::shown_log;
use crate::shard::mirror::parts::{FeedConfig, MirrorFeedComponents, PartitionQuery};
use crate::shard::mirror::resuming::compare::last_message_len;
use crate::shard::pipeline::conns::{MAX_TOPIC_REPLY_BYTES, topic_lookup_request};
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::time::{Millis, Now};

/// A feed's reported lag counts as stale if the feed is not idle and yet has had no reply to a poll
/// for this long.
const LAG_STALE_AFTER: Duration = Duration::from_secs(1);
/// At most this many requests are sent per [`IDLE_REQUEST_RETRY_DELAY`]. The others stay queued.
const LOOKUPS_AT_ONCE: usize = 12;

#[derive(Debug, Default)]
pub(crate) struct StaleLagLookups {
    next_turn_at: Millis,
    /// When each source's stale lags are looked up next.
    next_lookup_by_source: BTreeMap<SourceKey, Millis>,
    /// The requests that are yet to be sent, each with the feed whose connection carries it.
    queued_requests: VecDeque<(FeedId, Request)>,
    /// What each feed has been asked to poll in this round. A reply does not show that, so a feed
    /// has one poll at a time.
    polls: BTreeMap<FeedId, IdlePoll>,
    /// The feeds whose head does not fit a reply, until they copy again.
    with_large_head: BTreeSet<FeedId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdlePoll {
    Anchor,
    Head,
}

impl StaleLagLookups {
    pub fn remove_source(&mut self, source: &SourceKey) {
        self.next_lookup_by_source.remove(source);
    }

    /// Looks up the next topics that have a feed with a stale lag. Returns when to call it again.
    pub fn turn(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        pace_of: impl Fn(&SourceKey) -> IdlePace,
    ) -> Wake {
        if !cx.feeds.has_mirrors() || cx.draining {
            return None;
        }
        if cx.now >= self.next_turn_at {
            if self.queued_requests.is_empty() {
                self.queue_stale_feeds(cx, pace_of);
            }
            self.send_lookups(cx);
            let is_done = self.queued_requests.is_empty();
            self.next_turn_at =
                cx.now + if is_done { LAG_STALE_AFTER } else { IDLE_REQUEST_RETRY_DELAY };
        }
        Some(self.next_turn_at)
    }

    /// Queues one feed of each topic whose reported lag is out of date, if it is time to refresh
    /// the lags of its source.
    fn queue_stale_feeds(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        pace_of: impl Fn(&SourceKey) -> IdlePace,
    ) {
        let mut seen = BTreeSet::new();
        for feed in cx.feeds.mirrors_mut().map(|feed| feed.as_idle_feed_view()) {
            let FeedConfig { id, plan, topic, .. } = &feed.parts.config;
            let due_at = self.next_lookup_by_source.get(&plan.key);
            if cx.conns.is_up(feed.parts.upstream.conn())
                && has_stale_lag(&feed, cx.now)
                && due_at.is_none_or(|at| *at <= cx.now)
            {
                // A poll of the last round that has had no reply is lost.
                self.polls.remove(id);
                if seen.insert((plan.key.clone(), topic.upstream.clone())) {
                    self.queued_requests.push_back((*id, topic_lookup_request(&topic.upstream)));
                }
            }
        }
        for (source, _) in seen {
            let next_lookup_at = cx.now + pace_of(&source).lag_lookup();
            self.next_lookup_by_source.insert(source, next_lookup_at);
        }
    }

    fn send_lookups(&mut self, cx: &mut IdleMonitorCtx<'_>) {
        for _ in 0..LOOKUPS_AT_ONCE {
            // While the reserve has no memory for the reply, the topic stays at the front of the
            // queue.
            let reserve = &cx.budget.reserve;
            if reserve.waiting() > 0 || reserve.lent() + MAX_TOPIC_REPLY_BYTES > SHARD_RESERVE {
                break;
            }
            let Some((id, request)) = self.queued_requests.pop_front() else { break };
            if cx.is_connected(id) {
                cx.request(id, request, RequestPurpose::InactiveLookup, MAX_TOPIC_REPLY_BYTES);
            }
        }
    }

    /// Updates the stale lags among the `feeds` of one topic from the reply to its lookup.
    pub fn handle_lookup(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        feeds: &[FeedId],
        info: &TopicInfo,
    ) {
        for id in feeds {
            let Some(feed) = cx.feeds.mirror_mut(*id) else { continue };
            let feed = feed.as_idle_feed_view();
            let MirrorFeedComponents { config, checkpoint, upstream, .. } = &*feed.parts;
            let known = checkpoint
                .entry_with_position()
                .map_or(upstream.history().topic_created_at(), |entry| entry.upstream_created_at);
            if known == info.created_at
                && has_stale_lag(&feed, cx.now)
                && let Some(row) = info.partition(config.partition)
            {
                let counters_lag = cx.conns.may_topic_counts_lag(feed.parts.upstream.conn());
                let reader = feed.parts.upstream.reader_mut();
                let least = if counters_lag { reader.reported_end() } else { 0 };
                reader.saw_end(row.end().max(least));
                feed.parts.track_progress(cx.now, false);
            }
        }
        self.show_lookup(cx, feeds, Some(info));
    }

    /// Shows a lookup to those `feeds` of its topic that do not poll. A feed gets a turn to save
    /// its ledger or to report a loss.
    pub fn show_lookup(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        feeds: &[FeedId],
        info: Option<&TopicInfo>,
    ) {
        let now = Now { mono: cx.now, wall: cx.wall };
        for id in feeds {
            let feed = cx.feeds.mirror_mut(*id).map(|feed| feed.as_idle_feed_view());
            let Some(feed) = feed.filter(|it| !it.is_copying || has_stale_lag(it, cx.now)) else {
                continue;
            };
            let MirrorFeedComponents { upstream, checkpoint, .. } = &mut *feed.parts;
            let history = upstream.history_mut();
            if !feed.is_copying {
                history.handle_idle_lookup(checkpoint, cx.conns, info, now);
            } else if !cx.conns.may_lag(history.node().conn) || history.ledger().is_read_log(info) {
                history.count_lookup(checkpoint, cx.conns, info, now);
            }
            let balance = history.balance();
            let has_backlog = balance.end > checkpoint.position() || balance.later_waiting > 0;
            cx.ready_feeds.extend((has_backlog || history.may_have_ended()).then_some(*id));
            let row = history.topic().row().filter(|_| history.ledger().is_read_log(info));
            let is_free = !feed.is_copying && !self.polls.contains_key(id);
            let is_due = |row| is_free && history.ledger_at(checkpoint).poll_anchor(&row);
            let has_changed = row.is_some_and(is_due);
            match anchor_poll(feed.parts).filter(|_| has_changed) {
                _ if feed.is_copying => _ = self.with_large_head.remove(id),
                _ if self.polls.contains_key(id) => {}
                Some(poll) => {
                    self.polls.insert(*id, IdlePoll::Anchor);
                    self.queued_requests.push_back((*id, poll));
                }
                None => self.queue_head_poll(feed.parts),
            }
        }
        self.hurry(cx.now);
    }

    fn hurry(&mut self, now: Millis) {
        if !self.queued_requests.is_empty() {
            self.next_turn_at = self.next_turn_at.min(now + IDLE_REQUEST_RETRY_DELAY);
        }
    }

    /// Queues a lookup, unless another partition of the topic has just done so.
    fn queue_lookup(&mut self, id: FeedId, name: &TopicName) {
        let is_queued = matches!(
            self.queued_requests.back(),
            Some((_, Request::Topic { stream, topic }))
                if *stream == name.stream && *topic == name.topic
        );
        if !is_queued {
            self.queued_requests.push_back((id, topic_lookup_request(name)));
        }
    }

    fn queue_head_poll(&mut self, parts: &mut MirrorFeedComponents) {
        let id = parts.config.id;
        if !self.with_large_head.contains(&id) && parts.upstream.history_mut().poll_head() {
            let query = PartitionQuery::single_message(RequestPurpose::Poll, PollFrom::First);
            self.polls.insert(id, IdlePoll::Head);
            self.queued_requests.push_back((id, parts.config.poll_request(query)));
        }
    }

    /// Records that a reply was too large. That ends the connection, so no head is polled again.
    pub fn handle_too_large(&mut self, id: FeedId) {
        if self.polls.remove(&id) == Some(IdlePoll::Head) {
            self.with_large_head.insert(id);
        }
    }

    /// Takes the reply to the poll of a feed's witness or of a head.
    pub fn handle_poll(&mut self, cx: &mut IdleMonitorCtx<'_>, id: FeedId, polled: &Polled) {
        let Some(poll) = self.polls.remove(&id) else { return };
        let feed = cx.feeds.mirror_mut(id).map(|feed| feed.as_idle_feed_view());
        let Some(IdleFeedView { parts, is_copying: false, .. }) = feed else { return };
        let records = polled.scan(Verify::Full).unwrap_or_default();
        let from = if poll == IdlePoll::Anchor { probe_offset(parts) } else { 0 };
        let shown = shown_log(from, parts.checkpoint.position(), polled, &records);
        let history = parts.upstream.history_mut();
        let before = history.balance().ending;
        let had_losses = history.ledger().has_losses();
        match poll {
            IdlePoll::Head => history.count_reply(cx.conns, polled, cx.now),
            IdlePoll::Anchor => {
                history.handle_idle_poll(&parts.checkpoint, cx.conns, shown, cx.now)
            }
        }
        if !history.node().observer(cx.conns).confirms_head(parts.config.partition, shown) {
            cx.out.push(history.node().comparison_request(parts.config.partition));
        }
        // Only a lookup shows which log has followed one that has ended.
        let has_ended =
            history.balance().ending != before || (history.ledger().has_losses() && !had_losses);
        if has_ended || history.ledger().awaits_lookup() {
            self.queue_lookup(id, &parts.config.topic.upstream);
        } else {
            self.queue_head_poll(parts);
        }
        self.hurry(cx.now);
        cx.ready_feeds.push_back(id);
    }
}

/// The poll of the witness, unless its reply might not fit.
fn anchor_poll(parts: &MirrorFeedComponents) -> Option<Request> {
    let fits = last_message_len(&parts.checkpoint) <= MAX_TOPIC_REPLY_BYTES / 2;
    parts.checkpoint.entry_with_position().filter(|_| fits)?;
    let from = PollFrom::Offset(probe_offset(parts));
    Some(parts.config.poll_request(PartitionQuery::single_message(RequestPurpose::Poll, from)))
}

/// A feed that has no witness polls the first message of its backlog, which becomes one.
fn probe_offset(parts: &MirrorFeedComponents) -> u64 {
    let known = parts.upstream.history().known_log(&parts.checkpoint);
    known.witness.probe_offset().unwrap_or(known.end)
}

/// Whether the feed's reported lag is out of date, because the feed has not polled lately although
/// it is not caught up and idle.
fn has_stale_lag(feed: &IdleFeedView<'_>, now: Millis) -> bool {
    let reader = feed.parts.upstream.reader();
    let is_renewing = feed.is_copying && reader.has_paused_longest() && reader.is_waiting();
    !feed.is_caught_up_and_idle()
        && !is_renewing
        && !feed.parts.upstream.history().topic().is_deleted()
        && now.since(reader.replied_at()) >= LAG_STALE_AFTER
}
