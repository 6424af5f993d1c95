//! Reads a range of one partition's offsets in order, with polls of a limited size.

use std::collections::VecDeque;
use std::ops::Range;

use crate::admin_client::{AdminClient, AdminError, PartitionClient};
use crate::batch::TopicName;
use crate::iggy_wire::{Record, TopicInfo};
use crate::ops::text::complain;
use crate::time::UnixMicros;

/// A poll is limited by a number of messages, and their sizes are not known in advance. The number
/// therefore starts low, and grows by this factor while the replies stay small.
const POLL_GROWTH: u32 = 4;
const FIRST_POLL_COUNT: u32 = 4;
const MAX_POLL_COUNT: u32 = 4096;
/// The size that one reply should not exceed.
const POLL_BYTES: u64 = 2 << 20;

pub(super) struct PartitionCursor<'a> {
    pub log: PartitionClient<'a>,
    pub partition: u32,
    /// The partition's end offset when the cursor was opened.
    pub end: u64,
    /// Whether some offsets of the range could not be read, for example because of retention.
    pub has_missed_messages: bool,
    topic: TopicName,
    /// The offsets that have not been taken yet.
    unread: Range<u64>,
    /// The first records of `unread`. They share the buffer of one reply, of `reply_bytes`.
    polled: VecDeque<Record>,
    reply_bytes: u64,
    poll_count: u32,
}

impl<'a> PartitionCursor<'a> {
    /// Opens a cursor over all messages that the partition has now.
    pub async fn open(
        cluster: &'a AdminClient,
        topic: &TopicName,
        partition: u32,
        info: &TopicInfo,
    ) -> Result<PartitionCursor<'a>, AdminError> {
        let log = cluster.partition(topic, partition, info).await?;
        let end = log.reported_end().await?;
        Ok(PartitionCursor {
            log,
            partition,
            end,
            has_missed_messages: false,
            topic: topic.clone(),
            unread: 0..end,
            polled: VecDeque::new(),
            reply_bytes: 0,
            poll_count: FIRST_POLL_COUNT,
        })
    }

    pub fn unread(&self) -> Range<u64> {
        self.unread.clone()
    }

    pub fn is_at_end(&self) -> bool {
        self.unread.is_empty()
    }

    pub fn seek(&mut self, offsets: Range<u64>) {
        self.unread = offsets;
        self.polled.clear();
    }

    /// Continues where an earlier cursor of the same partition has stopped.
    pub fn continue_after(&mut self, earlier: &PartitionCursor<'_>) {
        self.unread.start = earlier.unread.start;
        self.poll_count = earlier.poll_count;
        if self.end < earlier.end {
            self.warn(&format!(
                "its end has gone back from offset {} to {}, so it was purged or has lost \
                 messages; following from there",
                earlier.end, self.end
            ));
            self.unread.start = self.unread.start.min(self.end);
        }
    }

    /// The time at which the next record was appended, or `None` at the end of the range. If no
    /// record is buffered, this polls for about `bytes`.
    pub async fn next_time(&mut self, bytes: u64) -> Result<Option<UnixMicros>, AdminError> {
        if self.polled.is_empty() && !self.is_at_end() {
            self.poll(bytes.min(POLL_BYTES)).await?;
        }
        Ok(self.polled.front().map(Record::appended_at))
    }

    /// Takes the record that [`PartitionCursor::next_time`] has found.
    pub fn take_record(&mut self) -> Option<Record> {
        self.polled.pop_front().inspect(|record| self.unread.start = record.next_offset())
    }

    /// Frees the buffer if it is larger than `bytes`. Its records are polled again later.
    pub fn shrink_to(&mut self, bytes: u64) {
        if self.reply_bytes > bytes {
            self.polled.clear();
        }
    }

    pub fn warn(&self, text: &str) {
        let (cluster, topic, partition) = (self.log.cluster(), &self.topic, self.partition);
        complain(&format!("warning: {topic} partition {partition} on {cluster}: {text}"));
    }

    async fn poll(&mut self, bytes: u64) -> Result<(), AdminError> {
        let Range { start, end } = self.unread;
        let count = self.poll_count.min(u32::try_from(end - start).unwrap_or(u32::MAX));
        let records = self.log.read_from(start, count).await?;
        let first = records.first().map(Record::first_offset);
        if first != Some(start) {
            self.check_skipped(first).await?;
        }
        self.unread.start = first.unwrap_or(end).min(end);

        self.reply_bytes = records.iter().map(|record| record.len() as u64).sum();
        let received: u32 = records.iter().map(Record::count).sum();
        // Half of the allowance leaves room for messages that are larger than the last ones.
        let fitting = bytes / 2 * u64::from(received) / self.reply_bytes.max(1);
        let most = received.saturating_mul(POLL_GROWTH).clamp(1, MAX_POLL_COUNT);
        self.poll_count = u32::try_from(fitting).unwrap_or(most).clamp(1, most);

        let wanted = records.iter().filter(|record| record.first_offset() < end);
        let left = |record: &Record| u32::try_from(end - record.first_offset()).unwrap_or(u32::MAX);
        self.polled = wanted.map(|record| record.truncated(left(record))).collect();
        Ok(())
    }

    /// Warns if messages are missing before the offset `found`, which a poll has returned instead
    /// of the requested one. A hole, which a server leaves after a crash, never had any messages.
    async fn check_skipped(&mut self, found: Option<u64>) -> Result<(), AdminError> {
        let Range { start, end } = self.unread;
        let oldest = self.log.log_start().await?;
        if oldest > start {
            let last = oldest.min(end) - 1;
            self.warn(&format!("offsets {start} to {last} are no longer stored"));
        } else if found.is_none() {
            self.warn(&format!("the server returns nothing for offsets {start} to {}", end - 1));
        } else {
            return Ok(());
        }
        self.has_missed_messages = true;
        Ok(())
    }
}
