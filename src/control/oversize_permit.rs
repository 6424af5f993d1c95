//! The oversize permit, which lets a feed hold one message that is too large for its shard's
//! buffers. The daemon has a single permit, which bounds its memory. Shards request it from the
//! control thread by message, and feeds get it in the order of their requests.

use std::collections::VecDeque;

use crate::batch::FeedId;

/// The holder of the oversize permit and the feeds that wait for it.
#[derive(Debug, Default)]
pub struct OversizePermit {
    /// The first entry holds the permit.
    queue: VecDeque<(u16, FeedId)>,
}

impl OversizePermit {
    /// Queues `feed` of `shard`, and returns it if it gets the slot at once.
    pub fn wanted(&mut self, shard: u16, feed: FeedId) -> Option<(u16, FeedId)> {
        if self.queue.contains(&(shard, feed)) {
            return None;
        }
        self.queue.push_back((shard, feed));
        (self.queue.len() == 1).then_some((shard, feed))
    }

    /// Removes `feed` as holder or waiter, and returns the next holder.
    pub fn released(&mut self, shard: u16, feed: FeedId) -> Option<(u16, FeedId)> {
        let held = self.queue.front() == Some(&(shard, feed));
        self.queue.retain(|entry| *entry != (shard, feed));
        if held { self.queue.front().copied() } else { None }
    }

    /// Removes the feeds of an ended shard, and returns the next holder.
    pub fn shard_ended(&mut self, shard: u16) -> Option<(u16, FeedId)> {
        let held = self.queue.front().is_some_and(|(holder, _)| *holder == shard);
        self.queue.retain(|(waiting, _)| *waiting != shard);
        if held { self.queue.front().copied() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slot_goes_round_in_the_order_of_asking() {
        let mut slot = OversizePermit::default();
        let a = FeedId(1);
        let b = FeedId(2);
        let c = FeedId(3);
        assert_eq!(slot.wanted(0, a), Some((0, a)));
        assert_eq!(slot.wanted(1, b), None);
        assert_eq!(slot.wanted(1, b), None, "asking twice gains nothing");
        assert_eq!(slot.wanted(0, c), None);
        assert_eq!(slot.released(0, a), Some((1, b)));
        assert_eq!(slot.released(0, c), None, "one that only waited passes nothing on");
        assert_eq!(slot.released(1, b), None);
        assert_eq!(slot.wanted(0, c), Some((0, c)));
    }

    #[test]
    fn a_shard_that_ends_gives_its_slot_back() {
        let mut slot = OversizePermit::default();
        slot.wanted(0, FeedId(1));
        slot.wanted(0, FeedId(2));
        slot.wanted(1, FeedId(3));
        assert_eq!(slot.shard_ended(0), Some((1, FeedId(3))));
        assert_eq!(slot.shard_ended(0), None);
    }
}
