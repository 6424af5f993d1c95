//! The times at which a shard's feeds want a turn.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::feeds::{Feeds, ScheduledFeed};
use crate::batch::FeedId;
use crate::shard::event::Wake;
use crate::time::Millis;

#[derive(Default)]
pub(super) struct Timers(BinaryHeap<Reverse<(Millis, FeedId)>>);

impl Timers {
    /// Schedules a turn for the feed at `wake`, but at least a millisecond from now. Does nothing
    /// if an earlier turn is already scheduled.
    pub fn set(&mut self, now: Millis, id: FeedId, feed: &mut ScheduledFeed, wake: Wake) {
        let at = wake.unwrap_or(Millis::NEVER).max(Millis(now.0 + 1));
        if at < feed.timer.unwrap_or(Millis::NEVER) {
            feed.timer = Some(at);
            self.0.push(Reverse((at, id)));
        }
    }

    pub fn poll_timeout(&self) -> Wake {
        self.0.peek().map(|Reverse((at, _))| *at)
    }

    /// Adds the feeds that are due to `ready`.
    pub fn handle_timeout(&mut self, now: Millis, feeds: &mut Feeds, ready: &mut VecDeque<FeedId>) {
        while let Some(&Reverse((at, id))) = self.0.peek().filter(|next| next.0.0 <= now) {
            self.0.pop();
            if let Some(feed) = feeds.scheduled(id) {
                feed.timer.take_if(|timer| *timer <= at);
            }
            ready.push_back(id);
        }
    }
}
