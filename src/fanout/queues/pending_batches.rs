//! Counts the message groups that each batch still has to deliver, and the memory that they hold. A
//! message group is the part of a batch that goes to one destination partition.

use std::collections::BTreeMap;
use std::ops::Range;

use super::queue::QueuedMessageGroup;

/// The bytes that are charged to the memory budget for the bookkeeping of each incomplete batch.
const BATCH_OVERHEAD_BYTES: usize = 128;

#[derive(Debug, Default)]
pub(super) struct PendingBatches {
    /// The number of undelivered message groups of each incomplete batch.
    undelivered_parts_by_batch: BTreeMap<u64, u32>,
    charged_bytes: usize,
}

impl PendingBatches {
    /// Adds a message group to its batch's count, and charges its memory.
    pub fn add_message_group(&mut self, item: &QueuedMessageGroup) {
        self.charged_bytes += item.memory_bytes();
        self.add_undelivered_part(item.batch_number);
    }

    /// Keeps a batch incomplete until a matching call of [`PendingBatches::finish_one_part`].
    pub fn add_undelivered_part(&mut self, batch: u64) {
        *self.undelivered_parts_by_batch.entry(batch).or_insert_with(|| {
            self.charged_bytes += BATCH_OVERHEAD_BYTES;
            0
        }) += 1;
    }

    /// Counts one message group of a batch as delivered, unless the batch was abandoned.
    pub fn finish_one_part(&mut self, batch: u64) {
        let Some(remaining) = self.undelivered_parts_by_batch.get_mut(&batch) else { return };
        *remaining -= 1;
        if *remaining == 0 {
            self.undelivered_parts_by_batch.remove(&batch);
            self.release_bytes(BATCH_OVERHEAD_BYTES);
        }
    }

    pub fn abandon_through(&mut self, through: u64) {
        let kept = self.undelivered_parts_by_batch.split_off(&through.saturating_add(1));
        let abandoned = std::mem::replace(&mut self.undelivered_parts_by_batch, kept).len();
        self.release_bytes(abandoned * BATCH_OVERHEAD_BYTES);
    }

    pub fn release_bytes(&mut self, bytes: usize) {
        self.charged_bytes = self.charged_bytes.saturating_sub(bytes);
    }

    pub fn charged_bytes(&self) -> usize {
        self.charged_bytes
    }

    pub fn oldest_batch_number(&self) -> Option<u64> {
        self.undelivered_parts_by_batch.keys().next().copied()
    }

    pub fn contains(&self, batch: u64) -> bool {
        self.undelivered_parts_by_batch.contains_key(&batch)
    }

    pub fn contains_any(&self, batches: Range<u64>) -> bool {
        self.undelivered_parts_by_batch.range(batches).next().is_some()
    }
}
