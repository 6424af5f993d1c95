//! More feeds are behind than the pool has room for: they take turns at large polls (G6).
//!
//! Each could poll within its own share at any time. But a thousand small polls at once cost a
//! request and a cut record each, and their bytes have left the CPU's caches when they are sent. So
//! a feed with much to read stands in line for the pool. Nobody waits for long, nor for a pool that
//! stalled feeds hold, nor where a cluster is far: there the bytes on their way are the rate.

use std::collections::VecDeque;
use std::time::Duration;

use super::Pipeline;
use crate::batch::{FeedId, SourceKey};
use crate::config::budget::FEED_SHARE;
use crate::shard::event::{Command, Wake};
use crate::shard::mirror::feed::Feed;
use crate::shard::pipeline::context::Ctx;
use crate::time::{Millis, Now};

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

impl Pipeline {
    /// Lets the ready feeds act. Room goes to the line first, also what a turn frees.
    pub(crate) fn take_turns(&mut self, now: Now, out: &mut Vec<Command>) {
        self.serve_crowd(now, out);
        while let Some(feed) = self.ready.pop_front() {
            if self.captures.contains_key(&feed) {
                self.turn_capture(now, feed, out);
            } else {
                self.turn(now, feed, out);
            }
            if self.ready.is_empty() {
                self.serve_crowd(now, out);
            }
        }
    }

    /// Gives the line its turns, up to the first feed that goes on waiting.
    fn serve_crowd(&mut self, now: Now, out: &mut Vec<Command>) {
        while let Some(&(id, since)) = self.budget.crowd.line.front() {
            self.turn(now, id, out);
            let crowd = &mut self.budget.crowd;
            if self.feeds.get(&id).is_none_or(|feed| feed.crowded_since != Some(since)) {
                crowd.line.pop_front();
            } else if now.mono.since(crowd.moved_at) >= STANDSTILL {
                crowd.dispersed_until = now.mono + DISPERSED;
            } else {
                return;
            }
        }
    }
}
