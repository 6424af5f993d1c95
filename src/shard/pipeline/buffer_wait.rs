//! The queue in which mirror feeds with a backlog wait until they can make one large poll.
//!
//! With many feeds on a shard, each could poll within its small share of the memory. That is slow,
//! because every poll costs a request and splits a record, and its bytes have left the CPU's caches
//! by the time they are sent. Feeds with a large backlog therefore take turns in using the common
//! pool.
//!
//! Waiting must not cost more than it saves. A feed waits for at most [`MAX_BUFFER_WAIT`], the
//! queue is suspended if stalled feeds hold the pool, and no feed queues on a distant link, where
//! throughput depends on the bytes in flight. A feed without room for any poll waits in
//! `fair_queue` instead.

use std::collections::VecDeque;
use std::time::Duration;

use super::context::Ctx;
use crate::batch::{FeedId, SourceKey};
use crate::config::budget::FEED_SHARE;
use crate::iggy_client::event::ConnId;
use crate::shard::event::Wake;
use crate::time::Millis;

/// A feed whose backlog has at most this many bytes does not queue, because a few small polls read
/// it sooner.
const SMALL_BACKLOG_BYTES: u64 = 4 * FEED_SHARE;
/// A large poll is limited so that the pool has room for this many at once.
const CONCURRENT_LARGE_POLLS: u64 = 8;
/// After waiting this long, a feed polls with the room that it has. If it has none, it asks for the
/// oversize permit.
const MAX_BUFFER_WAIT: Duration = Duration::from_secs(2);
/// The queue is emptied and suspended if no feed in it obtains a buffer within this time.
const QUEUE_STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a suspended queue accepts no feeds.
const QUEUE_SUSPENSION_TIME: Duration = Duration::from_secs(2);

/// The feeds of a shard that wait for a large poll.
#[derive(Debug, Default)]
pub(crate) struct BufferWaitQueue {
    /// Each feed with the time at which it joined. A feed that has left and joined again has
    /// another time, which marks its old entry as stale.
    feeds: VecDeque<(FeedId, Millis)>,
    /// The source of the queued feeds. Feeds of other sources do not queue behind them, because
    /// their destination may be faster.
    source_of_queued_feeds: SourceKey,
    /// When the first feed joined, or when a feed last obtained its buffer.
    last_progress_at: Millis,
    suspended_until: Millis,
}

/// The poll that a feed would like to make.
pub(crate) struct WantedPoll<'a> {
    pub feed: FeedId,
    pub source: &'a SourceKey,
    /// The feed's connections to upstream and to the destination.
    pub conns: [ConnId; 2],
    /// The estimated size of the messages that the feed has not read yet.
    pub backlog_bytes: u64,
    /// The size of the poll if memory were plentiful.
    pub target_bytes: u64,
    /// The memory that the feed could reserve now.
    pub available_bytes: u64,
}

impl BufferWaitQueue {
    pub(super) fn wake_at(&self) -> Wake {
        self.feeds.front().map(|_| self.last_progress_at + QUEUE_STALL_TIMEOUT)
    }

    pub(super) fn front(&self) -> Option<FeedId> {
        self.feeds.front().map(|(feed, _)| *feed)
    }

    /// Removes the first feed from the queue if it no longer waits, or suspends a stalled queue.
    /// Call this after that feed's turn, with its state. Returns false if the feed is still
    /// waiting, so that the feeds behind it must wait too.
    pub(super) fn advance_past_first_feed(
        &mut self,
        now: Millis,
        front: Option<&BufferWait>,
    ) -> bool {
        let since =
            front.filter(|wait| wait.is_queued_for_large_poll).and_then(|wait| wait.queued_since);
        if self.feeds.front().map(|(_, since)| *since) != since {
            self.feeds.pop_front();
        } else if now.since(self.last_progress_at) >= QUEUE_STALL_TIMEOUT {
            self.suspended_until = now + QUEUE_SUSPENSION_TIME;
        } else {
            return false;
        }
        true
    }
}

/// Whether one feed has waited for memory in its latest turn, and since when. A *starved* feed had
/// no room for any poll. A *queued* feed chose to wait for a large one.
#[derive(Debug, Default)]
pub(crate) struct BufferWait {
    has_no_room_to_poll: bool,
    no_room_since: Option<Millis>,
    is_queued_for_large_poll: bool,
    queued_since: Option<Millis>,
}

impl BufferWait {
    /// Starts a turn. A feed keeps its place in the queue only if it asks to wait again in every
    /// turn.
    pub fn begin_turn(&mut self) {
        self.queued_since.take_if(|_| !self.is_queued_for_large_poll);
        self.no_room_since.take_if(|_| !self.has_no_room_to_poll);
        self.has_no_room_to_poll = false;
        self.is_queued_for_large_poll = false;
    }

    /// Records that the feed has no room for any poll. Returns true once that has lasted for
    /// [`MAX_BUFFER_WAIT`].
    pub fn record_no_room(&mut self, now: Millis) -> bool {
        self.has_no_room_to_poll = true;
        now.since(*self.no_room_since.get_or_insert(now)) >= MAX_BUFFER_WAIT
    }

    /// Whether the feed waited for memory in its previous turn.
    pub fn was_waiting_for_memory(&self) -> bool {
        self.no_room_since.is_some() || self.queued_since.is_some()
    }

    pub fn has_no_room_to_poll(&self) -> bool {
        self.has_no_room_to_poll
    }

    /// Decides whether the feed waits for a large poll. If this returns false, the feed polls at
    /// once with the memory that is available.
    pub fn should_wait_for_large_poll(&mut self, ctx: &mut Ctx<'_>, poll: WantedPoll<'_>) -> bool {
        let WantedPoll { feed, source, conns, backlog_bytes, target_bytes, available_bytes } = poll;
        let now = ctx.now.mono;
        let wanted =
            backlog_bytes.min(target_bytes).min(ctx.budget.ceiling() / CONCURRENT_LARGE_POLLS);
        let queue = &mut ctx.budget.large_poll_queue;
        let is_other_source = !queue.feeds.is_empty() && queue.source_of_queued_feeds != *source;
        if backlog_bytes <= SMALL_BACKLOG_BYTES || wanted <= FEED_SHARE || is_other_source {
            return false;
        }
        if queue.front().is_none_or(|first| first == feed) && available_bytes >= wanted {
            queue.last_progress_at = now;
            return false;
        }
        if !conns.iter().all(|conn| ctx.conns.slot(*conn).is_near) || now < queue.suspended_until {
            return false;
        }
        let since = *self.queued_since.get_or_insert_with(|| {
            if queue.feeds.is_empty() {
                queue.source_of_queued_feeds = source.clone();
                queue.last_progress_at = now;
            }
            queue.feeds.push_back((feed, now));
            now
        });
        self.is_queued_for_large_poll = now.since(since) < MAX_BUFFER_WAIT;
        self.is_queued_for_large_poll
    }
}
