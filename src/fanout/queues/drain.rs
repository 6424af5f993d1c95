//! An orderly stop (O2, C4). The position passes whole batches only, so what was acked of a batch
//! that stays incomplete comes again at the next start. Batches of which anything went out are
//! therefore finished; no other is begun, and nothing that failed is tried again.

use super::{DestId, PartitionQueues};
use crate::time::Millis;

impl PartitionQueues {
    /// Begins the stop: from `until` on nothing is sent at all. The first call counts.
    pub fn drain(&mut self, until: Millis) {
        self.drain_until.get_or_insert(until);
    }

    /// A stop has begun.
    pub fn is_draining(&self) -> bool {
        self.drain_until.is_some()
    }

    /// Something went out of a batch that the position has not passed.
    pub fn is_half_done(&self) -> bool {
        self.complete() < self.begun
    }

    /// A stop has time for this topic, and a batch that is begun waits for it.
    pub fn drain_needs(&self, now: Millis, dest: DestId) -> bool {
        let first = self.waiting.get(&dest).and_then(|items| items.front());
        self.drain_until.is_some_and(|until| now < until)
            && first.is_some_and(|first| first.item.batch < self.begun)
    }

    /// Batches below this number may be sent. A stop sends nothing of or behind one that it cannot
    /// complete: that would only be more to repeat.
    pub(super) fn sendable(&self, now: Millis) -> u64 {
        let Some(until) = self.drain_until else { return u64::MAX };
        if now >= until {
            return 0;
        }
        let idle = self.lanes.iter().filter(|lane| !lane.outstanding);
        let stuck = idle.filter(|lane| lane.sealed.is_some() || lane.ready.is_none());
        let unplaced = self.waiting.values().filter_map(|items| Some(items.front()?.item.batch));
        stuck.filter_map(|lane| lane.next_batch()).chain(unplaced).fold(self.begun, u64::min)
    }
}
