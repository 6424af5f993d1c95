//! The queue in which mirror feeds wait for a large poll.
//!
//! A feed that cannot reserve a poll at all waits in the fair queue. A feed with a large backlog
//! could poll within its own share, but a thousand small polls each cost a request and a cut
//! record, and their bytes leave the CPU caches before they are sent. It therefore waits in
//! [`BufferWaitQueue`] for a large poll. No feed waits there for long, or for a pool that stalled
//! feeds hold, or with a long round trip, where the bytes in flight determine the rate.

use std::collections::VecDeque;
use std::time::Duration;

use super::context::Ctx;
use crate::batch::{FeedId, SourceKey};
use crate::config::budget::FEED_SHARE;
use crate::shard::event::{ConnId, Wake};
use crate::time::Millis;

/// A backlog up to this size is read sooner in a few small polls.
const BURST: u64 = 4 * FEED_SHARE;
/// The pool must have room for this many large replies.
const AT_ONCE: u64 = 8;
/// After waiting this long, a feed polls with the room that it has, or asks for the large slot.
const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// The wait queue is dissolved if no feed obtains a buffer within this time.
const STANDSTILL: Duration = Duration::from_millis(100);
/// A dissolved queue does not form again for this long.
const DISSOLVED_FOR: Duration = Duration::from_secs(2);

/// The feeds of a shard that wait for a large poll.
#[derive(Debug, Default)]
pub(crate) struct BufferWaitQueue {
    /// Each feed with the time it joined. An entry is stale if the feed reports another time.
    feeds: VecDeque<(FeedId, Millis)>,
    /// The source of these feeds. Other sources do not queue: their destination may be faster.
    source: SourceKey,
    /// When the queue formed or last obtained a buffer.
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

    /// The front feed has had its turn. Returns false if the queue cannot move on.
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

/// What one feed waited for in its latest turn.
#[derive(Debug, Default)]
pub(crate) struct BufferWait {
    is_starved: bool,
    starved_since: Option<Millis>,
    is_queued: bool,
    queued_since: Option<Millis>,
}

impl BufferWait {
    /// A feed keeps its place in the queue only by queueing up in every turn.
    pub fn begin_turn(&mut self) {
        self.queued_since.take_if(|_| !self.is_queued);
        self.starved_since.take_if(|_| !self.is_starved);
        (self.is_starved, self.is_queued) = (false, false);
    }

    /// The feed cannot reserve a poll. Returns whether that has lasted too long.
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

    /// Returns true if the feed is to wait for a poll of `size` bytes of its `backlog`, instead of
    /// polling `room` bytes.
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
