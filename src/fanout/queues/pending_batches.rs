//! Counts the message groups that each batch still has to deliver, and the memory that they hold. A
//! message group is the part of a batch that goes to one destination partition.

use std::collections::BTreeMap;
use std::ops::Range;

use super::queue::QueuedGroup;

/// The bytes that are charged to the memory budget for the bookkeeping of each incomplete batch.
const BATCH_COST: usize = 128;

#[derive(Debug, Default)]
pub(super) struct PendingBatches {
    /// The number of undelivered message groups of each incomplete batch.
    remaining: BTreeMap<u64, u32>,
    bytes: usize,
}

impl PendingBatches {
    /// Adds a message group to its batch's count, and charges its memory.
    pub fn add(&mut self, item: &QueuedGroup) {
        self.bytes += item.cost();
        self.hold(item.batch);
    }

    /// Keeps a batch incomplete until a matching call of [`PendingBatches::finish`].
    pub fn hold(&mut self, batch: u64) {
        *self.remaining.entry(batch).or_insert_with(|| {
            self.bytes += BATCH_COST;
            0
        }) += 1;
    }

    /// Counts one message group of a batch as delivered, unless the batch was abandoned.
    pub fn finish(&mut self, batch: u64) {
        let Some(remaining) = self.remaining.get_mut(&batch) else { return };
        *remaining -= 1;
        if *remaining == 0 {
            self.remaining.remove(&batch);
            self.release(BATCH_COST);
        }
    }

    pub fn abandon(&mut self, through: u64) {
        let kept = self.remaining.split_off(&through.saturating_add(1));
        let abandoned = std::mem::replace(&mut self.remaining, kept).len();
        self.release(abandoned * BATCH_COST);
    }

    pub fn release(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn oldest(&self) -> Option<u64> {
        self.remaining.keys().next().copied()
    }

    pub fn contains(&self, batch: u64) -> bool {
        self.remaining.contains_key(&batch)
    }

    pub fn contains_any(&self, batches: Range<u64>) -> bool {
        self.remaining.range(batches).next().is_some()
    }
}
