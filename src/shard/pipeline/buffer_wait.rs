//! The queue in which mirror feeds with a backlog wait until they can make one large poll.
//!
//! With many feeds on a shard, each could poll within its small share of the memory. That is slow,
//! because every poll costs a request and splits a record, and its bytes have left the CPU's caches
//! by the time they are sent. Feeds with a large backlog therefore take turns in using the common
//! pool.
//!
//! Waiting must not cost more than it saves. A feed waits for at most [`LONGEST_WAIT`], the queue
//! is suspended if stalled feeds hold the pool, and no feed queues on a distant link, where
//! throughput depends on the bytes in flight. A feed without room for any poll waits in
//! `fair_queue` instead.

use std::collections::VecDeque;
use std::time::Duration;

use super::context::Ctx;
use crate::batch::{FeedId, SourceKey};
use crate::config::budget::FEED_SHARE;
use crate::shard::event::{ConnId, Wake};
use crate::time::Millis;

/// A feed whose backlog has at most this many bytes does not queue, because a few small polls read
/// it sooner.
const BURST: u64 = 4 * FEED_SHARE;
/// A large poll is limited so that the pool has room for this many at once.
const AT_ONCE: u64 = 8;
/// After waiting this long, a feed polls with the room that it has. If it has none, it asks for the
/// oversize permit.
const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// The queue is emptied and suspended if no feed in it obtains a buffer within this time.
const STANDSTILL: Duration = Duration::from_millis(100);
/// How long a suspended queue accepts no feeds.
const DISSOLVED_FOR: Duration = Duration::from_secs(2);

/// The feeds of a shard that wait for a large poll.
#[derive(Debug, Default)]
pub(crate) struct BufferWaitQueue {
    /// Each feed with the time at which it joined. A feed that has left and joined again has
    /// another time, which marks its old entry as stale.
    feeds: VecDeque<(FeedId, Millis)>,
    /// The source of the queued feeds. Feeds of other sources do not queue behind them, because
    /// their destination may be faster.
    source: SourceKey,
    /// When the first feed joined, or when a feed last obtained its buffer.
    moved_at: Millis,
    dissolved_until: Millis,
}

impl BufferWaitQueue {
    pub(super) fn wake_at(&self) -> Wake {
        self.feeds.front().map(|_| self.moved_at + STANDSTILL)
    }

    pub(super) fn front(&self) -> Option<FeedId> {
        self.feeds.front().map(|(feed, _)| *feed)
    }

    /// Call this after the turn of the first feed, with that feed's state. Returns false if the
    /// feed is still waiting, so that the feeds behind it must wait too.
    pub(super) fn advance(&mut self, now: Millis, front: Option<&BufferWait>) -> bool {
        let since = front.filter(|wait| wait.is_queued).and_then(|wait| wait.queued_since);
        if self.feeds.front().map(|(_, since)| *since) != since {
            self.feeds.pop_front();
        } else if now.since(self.moved_at) >= STANDSTILL {
            self.dissolved_until = now + DISSOLVED_FOR;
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
    is_starved: bool,
    starved_since: Option<Millis>,
    is_queued: bool,
    queued_since: Option<Millis>,
}

impl BufferWait {
    /// Starts a turn. A feed keeps its position in the queue only if it asks to wait again in every
    /// turn.
    pub fn begin_turn(&mut self) {
        self.queued_since.take_if(|_| !self.is_queued);
        self.starved_since.take_if(|_| !self.is_starved);
        (self.is_starved, self.is_queued) = (false, false);
    }

    /// Records that the feed has no room for any poll. Returns true once that has lasted for
    /// [`LONGEST_WAIT`].
    pub fn starve(&mut self, now: Millis) -> bool {
        self.is_starved = true;
        now.since(*self.starved_since.get_or_insert(now)) >= LONGEST_WAIT
    }

    /// Whether the feed waited for memory in its previous turn.
    pub fn was_waiting(&self) -> bool {
        self.starved_since.is_some() || self.queued_since.is_some()
    }

    pub fn is_starved(&self) -> bool {
        self.is_starved
    }

    /// Decides whether the feed waits for a large poll. If this returns false, the feed polls at
    /// once with the memory that is available.
    pub fn queue_up(
        &mut self,
        ctx: &mut Ctx<'_>,
        (feed, source): (FeedId, &SourceKey),
        conns: [ConnId; 2],
        backlog: u64,
        (size, room): (u64, u64),
    ) -> bool {
        let now = ctx.now.mono;
        let wanted = backlog.min(size).min(ctx.budget.ceiling() / AT_ONCE);
        let queue = &mut ctx.budget.wait_queue;
        let is_other_source = !queue.feeds.is_empty() && queue.source != *source;
        if backlog <= BURST || wanted <= FEED_SHARE || is_other_source {
            return false;
        }
        if queue.front().is_none_or(|first| first == feed) && room >= wanted {
            queue.moved_at = now;
            return false;
        }
        if !conns.iter().all(|conn| ctx.conns.slot(*conn).is_near) || now < queue.dissolved_until {
            return false;
        }
        let since = *self.queued_since.get_or_insert_with(|| {
            if queue.feeds.is_empty() {
                (queue.source, queue.moved_at) = (source.clone(), now);
            }
            queue.feeds.push_back((feed, now));
            now
        });
        self.is_queued = now.since(since) < LONGEST_WAIT;
        self.is_queued
    }
}
