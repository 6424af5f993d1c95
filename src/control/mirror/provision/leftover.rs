//! Decides what a reversed mirror copies of a topic that holds a [`Leftover`]. The provisioner and
//! the commands share these rules.
//!
//! End offsets alone would hide the messages that a client has written after a purge. One partition
//! is therefore asked for its first message that is newer than the leftover. If that lies below the
//! leftover's end, the topic was purged, and all that it holds is copied.

use std::collections::BTreeMap;

use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::statefile::leftover::{Leftover, LeftoverKind};

impl Leftover {
    /// The partition to ask for [`Leftover::appended_before`]. The newest one also shows whether
    /// partitions were removed and added again.
    pub fn partition_to_probe<'a>(&self, info: &'a TopicInfo) -> Option<&'a PartitionInfo> {
        let rows = info.partitions.iter();
        let rows = rows.filter(|row| row.messages_count > 0 && self.start(row) > 0);
        rows.max_by_key(|row| row.created_at)
    }

    /// Takes the offset of the probed partition's first newer message.
    pub fn handle_probe(&mut self, partition: u32, first_newer: u64) {
        if self.ends.get(&partition).is_some_and(|end| first_newer < *end) {
            self.ends.clear();
        }
    }

    /// The first offset to copy, by partition.
    pub fn starts(&self, info: &TopicInfo) -> BTreeMap<u32, u64> {
        info.partitions.iter().map(|row| (row.id, self.start(row))).collect()
    }

    /// Whether this is the copy of a deleted topic that has had no message since.
    pub fn is_unused_topic(&self, info: &TopicInfo) -> bool {
        self.kind != LeftoverKind::Messages
            && info.partitions.iter().all(|row| row.end() == self.start(row))
    }

    /// A log that ends below the leftover is another log.
    fn start(&self, row: &PartitionInfo) -> u64 {
        self.ends.get(&row.id).copied().filter(|end| *end <= row.end()).unwrap_or(0)
    }
}
