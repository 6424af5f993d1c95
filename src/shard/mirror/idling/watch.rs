//! Lets the idle feeds of a shard sleep, and wakes them when their partitions have new messages.
//!
//! Where the server supports long polls, the idle partitions of a topic share one
//! ([`IdleLongPolls`]). Otherwise a [`watcher`](crate::ingest::iggy::watcher) reports which topics
//! have changed. That is only a hint, so one feed of each idle topic still polls now and then
//! ([`topic_proof`](super::topic_proof)).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::source_watch::SourceWatch;
use super::spread::move_feed_if_conn_is_crowded;
use super::stale_lag::StaleLagLookups;
use super::topic_proof::TopicProof;
use super::waits::IdleLongPolls;
use crate::batch::{FeedId, SourceKey};
use crate::config::IdlePace;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{Reply, Request};
use crate::ingest::iggy::watcher::TopicChange;
use crate::net::error::Place;
use crate::shard::event::{Output, Wake};
use crate::shard::message::ShardMessage;
use crate::shard::mirror::copying::poll_size::has_read_enough;
use crate::shard::mirror::parts::MirrorFeedComponents;
use crate::shard::pipeline::budget::Budget;
use crate::shard::pipeline::conns::{Conns, Side};
use crate::shard::pipeline::feeds::Feeds;
use crate::shard::pipeline::reserve::Use;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::time::{Millis, UnixMicros};

/// A request that is due but cannot be sent is tried again after this time.
pub(super) const IDLE_REQUEST_RETRY_DELAY: Duration = Duration::from_millis(50);
/// A feed that has read everything and awaits an ack polls this often, to keep its lag current.
const POLL_PAUSE_WHILE_SENDING: Duration = Duration::from_millis(500);

/// [`IdleEvent::RenewEnds`] does not renew an end offset that was confirmed within this time.
pub(crate) const MIN_END_REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// What the control thread tells a shard about the idle partitions of one mirror.
#[derive(Clone, Debug)]
pub(crate) enum IdleEvent {
    /// How often the source's idle topics are checked. The event is sent before the source's feeds
    /// are added.
    Pace(IdlePace),
    /// The control thread's watcher has found these changes.
    Changed(Arc<[TopicChange]>),
    /// That watcher has reported every change that this node has had for longer than this time.
    Seen(Place, Duration),
    /// The feeds of some shard have made these proofs.
    Proven(Arc<[TopicProof]>),
    /// The shard may keep this many long polls at each cluster, for all its sources together.
    LongPollPlaces(usize),
    /// Makes every idle feed poll at once if its end offset was last confirmed longer ago than
    /// this.
    RenewEnds(Duration),
}

/// The parts of a mirror feed that are read and changed while its idle topic is checked for new
/// messages.
pub(crate) struct IdleFeedView<'a> {
    pub(in crate::shard::mirror) parts: &'a mut MirrorFeedComponents,
    pub(in crate::shard::mirror) is_copying: bool,
    /// Whether the topic is being looked up, or a jump in the offsets explained or skipped.
    pub(in crate::shard::mirror) has_query: bool,
    /// The source's `max_upstream_connections`.
    pub(in crate::shard::mirror) max_connections: usize,
}

impl IdleFeedView<'_> {
    /// Whether the feed is caught up, has nothing in flight and expects no message soon.
    pub(super) fn is_caught_up_and_idle(&self) -> bool {
        self.has_nothing_to_read() && self.parts.destination.writer().is_empty()
    }

    /// Whether the feed may take part in a long poll. It may still be sending earlier messages.
    pub(super) fn can_await_messages(&self, now: Millis) -> bool {
        let reader = self.parts.upstream.reader();
        self.has_nothing_to_read()
            && reader.reported_end() <= reader.cursor()
            && reader.can_begin_long_poll(now)
            && !has_read_enough(self.parts)
    }

    /// Whether the feed may move to another upstream connection. It must await no reply on its own,
    /// and be able to check the log on the new one, which it cannot right after a gap.
    pub fn can_change_conn(&self) -> bool {
        let MirrorFeedComponents { upstream, checkpoint, .. } = &*self.parts;
        let can_check_log =
            upstream.reader().last_read().is_some() || checkpoint.state_entry().last.is_none();
        let is_waiting = upstream.reader().is_waiting() || self.has_query;
        upstream.is_topic_verified() && !is_waiting && can_check_log
    }

    fn has_nothing_to_read(&self) -> bool {
        let MirrorFeedComponents { upstream, buffers, .. } = &*self.parts;
        let reader = upstream.reader();
        let is_idle =
            reader.is_idle() && !reader.is_waiting() && reader.not_ready_since().is_none();
        self.is_copying
            && upstream.is_topic_verified()
            && is_idle
            && !upstream.throttle.is_queued()
            // A feed gives the oversize permit back only after a poll, and other feeds may need it.
            && !buffers.holds_or_awaits_permit()
    }
}

/// The parts of the pipeline that the checks of idle topics may use during one call.
pub(crate) struct IdleMonitorCtx<'a> {
    pub now: Millis,
    pub wall: UnixMicros,
    pub feeds: &'a mut Feeds,
    pub conns: &'a mut Conns,
    pub budget: &'a mut Budget,
    /// The queue of feeds that will get a turn. An idle feed is woken by adding it here.
    pub ready_feeds: &'a mut VecDeque<FeedId>,
    pub out: &'a mut Vec<Output>,
    pub draining: bool,
}

impl IdleMonitorCtx<'_> {
    pub(super) fn feed(&mut self, id: FeedId) -> Option<IdleFeedView<'_>> {
        self.feeds.mirror_mut(id).map(|feed| feed.as_idle_feed_view())
    }

    /// Whether the feed exists and has a connection to upstream.
    pub(super) fn is_connected(&mut self, id: FeedId) -> bool {
        let conn = self.feed(id).map(|feed| feed.parts.upstream.conn());
        conn.is_some_and(|conn| self.conns.is_up(conn))
    }

    /// Sends a request on a feed's upstream connection. Returns false if the reserve has no room.
    pub(super) fn request(
        &mut self,
        feed: FeedId,
        request: Request,
        purpose: RequestPurpose,
        limit: u64,
    ) -> bool {
        let Some(conn) = self.feed(feed).map(|feed| feed.parts.upstream.conn()) else {
            return false;
        };
        let has_room = self.budget.reserve.borrow_now(feed, reserve_use_for(purpose), limit);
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

/// Checks all idle upstream topics of a shard for new messages.
#[derive(Debug, Default)]
pub(crate) struct IdleTopicMonitors {
    pub long_polls: IdleLongPolls,
    sources: BTreeMap<SourceKey, SourceWatch>,
    stale_lags: StaleLagLookups,
}

impl IdleTopicMonitors {
    /// How often the idle topics of `source` are checked, if the control thread has started that
    /// mirror.
    pub fn idle_check_intervals(&self, source: &SourceKey) -> Option<IdlePace> {
        self.sources.get(source)?.announced_pace
    }

    /// The time up to which a watcher has reported every change of the topics of `source`.
    pub fn watched_at(&self, source: &SourceKey) -> Option<Millis> {
        self.sources.get(source)?.watched_at
    }

    /// Lets a new feed hear of the changes of its topic.
    pub fn add_feed(&mut self, feed: &IdleFeedView<'_>) {
        let config = &feed.parts.config;
        let source = self.sources.entry(config.plan.key.clone()).or_default();
        source.add_feed(&config.topic.upstream, config.id);
    }

    /// Forgets a feed that has no request in flight.
    pub fn remove_feed(&mut self, id: FeedId) {
        self.long_polls.remove_feed(id);
        self.sources.values_mut().for_each(|source| source.remove_feed(id));
    }

    pub fn remove_source(&mut self, source: &SourceKey) {
        self.sources.remove(source);
        self.stale_lags.remove_source(source);
    }

    /// If the feed is idle, suspends its polls and has its topic checked for new messages instead.
    /// Returns the time at which the feed will poll even if no check wakes it.
    pub fn monitor_feed_if_idle(
        &mut self,
        now: Millis,
        conns: &mut Conns,
        mut feed: IdleFeedView<'_>,
        out: &mut Vec<Output>,
    ) -> Wake {
        // A poll that is due may be waiting only because pacing has no room on the link. It must
        // not be put off.
        let slot = conns.slot(feed.parts.upstream.conn());
        let is_queued = conns.paced_paths.is_queued(slot.pacing_path, feed.parts.config.id);
        let can_wait = slot.capabilities.can_wait;
        let is_idle = feed.is_caught_up_and_idle();
        let may_join = can_wait && feed.can_await_messages(now);
        let is_suspended = feed.parts.upstream.reader().is_polling_suspended();
        let only_sends = !can_wait && !is_idle && feed.has_nothing_to_read();
        if is_queued || !(is_idle || only_sends || may_join || is_suspended) {
            return None;
        }
        let source = self.sources.get_mut(&feed.parts.config.plan.key)?;
        let is_admitted = can_wait && self.long_polls.admits(now, &mut feed);
        if may_join && is_admitted {
            self.long_polls.add_feed(&feed, source.pace());
            feed.parts.upstream.reader_mut().suspend_polling();
            // A feed that is still sending keeps its own timer.
            return is_idle.then_some(Millis::NEVER);
        }
        let reader = feed.parts.upstream.reader_mut();
        if is_suspended {
            reader.leave_long_polls();
            return Some(now);
        }
        if only_sends {
            reader.sleep_until(reader.replied_at() + POLL_PAUSE_WHILE_SENDING);
            source.watch(now, &feed.parts.config.topic.upstream);
        }
        if !is_idle || (can_wait && reader.reported_end() > reader.cursor()) {
            return None;
        }
        if is_admitted {
            // The feed's latest reply is too old for a long poll to follow it.
            reader.nudge();
            return Some(now + IDLE_REQUEST_RETRY_DELAY);
        }
        let poll_at = source.schedule_idle_poll(now, &mut feed, can_wait);
        let poll_at = feed.parts.upstream.reader_mut().sleep_while_idle(poll_at);
        source.watch(now, &feed.parts.config.topic.upstream);
        let topic_count = source.topic_count();
        let move_at = match can_wait {
            true => self.long_polls.move_feed_if_conn_is_full(now, conns, &mut feed, topic_count),
            false => move_feed_if_conn_is_crowded(now, conns, &mut feed, out),
        };
        Some(move_at.map_or(poll_at, |at| at.min(poll_at)))
    }

    pub fn handle_event(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        source: SourceKey,
        event: IdleEvent,
    ) {
        match (event, self.sources.get_mut(&source)) {
            (IdleEvent::Pace(pace), _) => self.sources.entry(source).or_default().set_pace(pace),
            (IdleEvent::Changed(changes), Some(watch)) => watch.wake_feeds(cx, &changes),
            (IdleEvent::Seen(node, age), Some(watch)) => {
                // Another node may lag behind the one that a feed polls, or be ahead of it.
                let conns = cx.conns.slots_of_source(&source, Side::Upstream);
                let mut open = conns.filter(|conn| cx.conns.is_up(*conn));
                if open.all(|conn| cx.conns.slot(conn).place() == Some(&node)) {
                    watch.handle_seen_by_control(cx.now, age);
                }
            }
            (IdleEvent::Proven(proofs), Some(watch)) => watch.handle_proofs(cx, &proofs),
            (IdleEvent::Changed(_) | IdleEvent::Seen(..) | IdleEvent::Proven(_), None) => {}
            (IdleEvent::LongPollPlaces(count), _) => self.long_polls.places.max_per_cluster = count,
            (IdleEvent::RenewEnds(max_age), _) => refresh_end_offsets(cx, &source, max_age),
        }
    }

    /// Sends the long polls, topic lookups and stream listings that are due. Returns when the next
    /// ones are due.
    pub fn turn(&mut self, cx: &mut IdleMonitorCtx<'_>) -> Wake {
        for (key, source) in &mut self.sources {
            let proofs = Some(source.proofs.take_unsent()).filter(|proofs| !proofs.is_empty());
            let message = proofs.map(|proofs| ShardMessage::Proven(key.clone(), proofs.into()));
            cx.out.extend(message.map(Output::ToControl));
        }
        let waits = self.long_polls.turn(cx);
        let watches = self.sources.values_mut().filter_map(|source| source.turn(cx)).min();
        let pace_of = |key: &SourceKey| self.sources.get(key).map(SourceWatch::pace);
        let lags = self.stale_lags.turn(cx, |key| pace_of(key).unwrap_or_default());
        // A feed that was just woken needs a turn, so ask to be called again at once.
        let woken = (!cx.ready_feeds.is_empty()).then_some(cx.now);
        [waits, watches, lags, woken].into_iter().flatten().min()
    }

    /// Handles the reply to a lookup or a listing. The caller has already returned the memory
    /// borrowed for it.
    pub fn handle_reply(
        &mut self,
        cx: &mut IdleMonitorCtx<'_>,
        to: RequestOrigin,
        reply: Result<Reply, Failure>,
    ) {
        let Some(config) = cx.feed(to.feed).map(|feed| &feed.parts.config) else { return };
        let Some(source) = self.sources.get_mut(&config.plan.key) else { return };
        if to.purpose != RequestPurpose::InactiveLookup {
            return source.handle_reply(cx, to, reply);
        }
        let feeds = source.feeds_of(&config.topic.upstream);
        match reply {
            _ if cx.draining => {}
            Ok(Reply::Topic(Some(info))) => self.stale_lags.handle_lookup(cx, &feeds, &info),
            Ok(Reply::Topic(None)) => self.stale_lags.show_lookup(cx, &feeds, None),
            Ok(Reply::Polled(polled)) => self.stale_lags.handle_poll(cx, to.feed, &polled),
            Err(Failure::TooLarge { .. }) => self.stale_lags.handle_too_large(to.feed),
            _ => {}
        }
    }
}

/// Makes the idle feeds of a source poll, unless upstream has confirmed their ends lately.
fn refresh_end_offsets(cx: &mut IdleMonitorCtx<'_>, source: &SourceKey, max_age: Duration) {
    let max_age = max_age.max(MIN_END_REFRESH_INTERVAL);
    for feed in cx.feeds.mirrors_mut().map(|feed| feed.as_idle_feed_view()) {
        let confirmed_at = feed.parts.upstream.reader().end_confirmed_at();
        let is_old = confirmed_at.is_none_or(|at| cx.now.since(at) >= max_age);
        if is_old && feed.parts.config.plan.key == *source && feed.is_caught_up_and_idle() {
            feed.parts.upstream.reader_mut().nudge();
            cx.ready_feeds.push_back(feed.parts.config.id);
        }
    }
}
