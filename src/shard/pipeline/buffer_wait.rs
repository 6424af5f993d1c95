//! More feeds are behind than the pool has room for: they take turns at large polls (G6).
//!
//! Each could poll within its own share at any time. But a thousand small polls at once cost a
//! request and a cut record each, and their bytes have left the CPU's caches when they are sent. So
//! a feed with much to read stands in line for the pool. Nobody waits for long, nor for a pool that
//! stalled feeds hold, nor where a cluster is far: there the bytes on their way are the rate.

use std::collections::VecDeque;
use std::time::Duration;

use crate::batch::{FeedId, SourceKey};
use crate::config::budget::FEED_SHARE;
use crate::shard::event::Wake;
use crate::shard::mirror::feed::Feed;
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// Bytes of a reply that are worth waiting for.
const WORTHWHILE: u64 = 4 << 20;
/// So little is read sooner in a few small polls.
const BURST: u64 = 4 * FEED_SHARE;
/// The pool has to hold so many such replies.
const AT_ONCE: u64 = 8;
/// After so long a feed polls with what room it has.
const PATIENCE: Duration = Duration::from_secs(2);
/// A line in which nobody found room for so long breaks up,
const STANDSTILL: Duration = Duration::from_millis(100);
/// and no other forms for so long.
const DISPERSED: Duration = Duration::from_secs(2);

/// The line of one shard.
#[derive(Debug, Default)]
pub(crate) struct BufferWaitQueue {
    /// Who waits and since when. A feed that names another time has left this place.
    line: VecDeque<(FeedId, Millis)>,
    /// Whose feeds these are. Those of others pass: their destination may be faster.
    source: SourceKey,
    /// When it formed, or somebody in it found room.
    moved_at: Millis,
    dispersed_until: Millis,
}

impl BufferWaitQueue {
    /// When it breaks up unless it moves.
    pub(crate) fn wake_at(&self) -> Wake {
        self.line.front().map(|_| self.moved_at + STANDSTILL)
    }

    pub(super) fn front(&self) -> Option<FeedId> {
        self.line.front().map(|(feed, _)| *feed)
    }

    /// The front feed had its turn and now waits `since` then, if at all. Returns false if the
    /// queue cannot move on.
    pub(super) fn advance(&mut self, now: Millis, since: Option<Millis>) -> bool {
        if self.line.front().map(|(_, since)| *since) != since {
            self.line.pop_front();
        } else if now.since(self.moved_at) >= STANDSTILL {
            self.dispersed_until = now + DISPERSED;
        } else {
            return false;
        }
        true
    }
}

impl Feed {
    /// Whether it stands in line instead of polling for `target` bytes.
    pub(crate) fn awaits_room(&mut self, ctx: &mut Ctx<'_>, target: u64) -> bool {
        let now = ctx.now.mono;
        let most = u64::from(self.spec.plan.max_batch_bytes).min(ctx.budget.ceiling() / AT_ONCE);
        let crowd = &mut ctx.budget.crowd;
        let appetite = self.reader.appetite();
        let wanted = appetite.min(WORTHWHILE).min(most);
        let is_theirs = !crowd.line.is_empty() && crowd.source != self.spec.plan.key;
        if appetite <= BURST || wanted <= FEED_SHARE || is_theirs {
            return false;
        }
        let is_next = crowd.line.front().is_none_or(|(first, _)| *first == self.spec.id);
        if is_next && target >= wanted {
            crowd.moved_at = now;
            return false;
        }
        let is_near = [self.up, self.down].iter().all(|conn| ctx.conns.slot(*conn).is_near);
        if !is_near || now < crowd.dispersed_until {
            return false;
        }
        let since = *self.crowded_since.get_or_insert_with(|| {
            if crowd.line.is_empty() {
                (crowd.source, crowd.moved_at) = (self.spec.plan.key.clone(), now);
            }
            crowd.line.push_back((self.spec.id, now));
            now
        });
        now.since(since) < PATIENCE
    }
}
