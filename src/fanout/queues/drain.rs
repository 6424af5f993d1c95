//! Decides which batches an orderly stop finishes.
//!
//! The source's position moves by whole batches, so the next start would repeat the acked part of
//! an incomplete batch. A stop therefore finishes the batches that are begun, and begins no other.
//! It also leaves out the first batch that waiting cannot complete, and all later ones.

use super::PartitionQueues;
use super::queue::PartitionQueue;
use crate::fanout::destinations::{Destination, Destinations};
use crate::time::Millis;

impl PartitionQueues {
    /// Begins an orderly stop, in which no send starts from `until` on. Only the first call has an
    /// effect.
    pub fn drain(&mut self, until: Millis) {
        self.drain_deadline.get_or_insert(until);
    }

    /// Whether an orderly stop has begun.
    pub fn is_draining(&self) -> bool {
        self.drain_deadline.is_some()
    }

    /// Whether a batch has begun to be sent, but is not fully acked. A restart reads that whole
    /// batch again, so the messages that have already arrived would be duplicated.
    pub fn is_half_done(&self) -> bool {
        self.complete() < self.first_unsent_batch
    }

    /// Whether an orderly stop has a batch left to finish, and the time to do so.
    pub(crate) fn has_batches_to_finish(&self, now: Millis, destinations: &Destinations) -> bool {
        self.is_draining() && self.complete() < self.first_blocked_batch(now, destinations)
    }

    /// The lowest batch number for which no request may be made now.
    pub(crate) fn first_blocked_batch(&self, now: Millis, destinations: &Destinations) -> u64 {
        match self.drain_deadline {
            None => u64::MAX,
            Some(until) if now >= until => 0,
            Some(_) => self.first_batch_left_out(destinations),
        }
    }

    /// The lowest batch number that an orderly stop does not finish, however much time it has.
    pub(crate) fn first_batch_left_out(&self, destinations: &Destinations) -> u64 {
        let queues = self.scheduler.all_queues().iter();
        let queued = queues
            .filter(|queue| self.is_stuck(queue, destinations.at(queue.dest)))
            .filter_map(PartitionQueue::oldest_batch_number);
        let unplaced = self
            .partition_assigner
            .oldest_per_destination()
            .filter(|(dest, _)| takes_no_messages(destinations.at(*dest)))
            .map(|(_, item)| item.batch_number);
        queued.chain(unplaced).fold(self.first_unsent_batch, u64::min)
    }

    /// Whether a stop would wait in vain for the first message group of this queue.
    fn is_stuck(&self, queue: &PartitionQueue, entry: &Destination) -> bool {
        if queue.has_outstanding_send {
            return false;
        }
        let is_held = queue.next_sendable_sequence().is_none();
        let lacks_partition = entry
            .partitions()
            .is_some_and(|count| queue.target_partition(count, self.options.by_id).is_none());
        is_held
            || lacks_partition
            || queue.has_lasting_failure(&self.options)
            || takes_no_messages(entry)
    }
}

/// Whether a destination is refused, or fails for a cause of its own. A topic that is only being
/// looked up, created or read back will take messages soon.
fn takes_no_messages(entry: &Destination) -> bool {
    let has_failed_lookup = entry.facts.is_none() && entry.is_suspect();
    let is_denied =
        entry.is_permission_denied() && (entry.is_suspect() || entry.is_held_by_exactly_once);
    !entry.is_live()
        || entry.is_volatile
        || entry.breaker.is_open()
        || has_failed_lookup
        || is_denied
}
