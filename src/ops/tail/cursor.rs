//! Reads a range of one partition's offsets in order, with polls of a limited size.
//!
//! A purge starts the offsets again at 0, so they cannot show that a log was purged and refilled
//! between two looks. A cursor that follows a log therefore asks for the first message that is
//! newer than all that it has seen. That is normally the next message, or none, so the question
//! transfers nothing twice. After a purge, the answer has an offset that the cursor has passed.
//!
//! Each further poll overlaps the last message polled. The records of any other poll may belong to
//! a topic that has taken the name, so the caller looks the topic up before it prints them.

use std::collections::VecDeque;
use std::ops::Range;

use crate::batch::{Fingerprint, TopicName};
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, PartitionClient};
use crate::iggy_wire::{PollFrom, Record, TopicInfo};
use crate::ingest::iggy::anchor::begins_with;
use crate::ingest::iggy::fingerprint::fingerprint;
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
    /// The partition's end offset when the cursor was opened or refreshed.
    pub end: u64,
    /// Whether some offsets of the range could not be read, for example because of retention.
    pub has_missed_messages: bool,
    /// Whether the buffered records have no tie to an earlier message. The caller clears this.
    pub needs_lookup: bool,
    topic: TopicName,
    /// The last message that was taken.
    anchor: Option<(u64, Fingerprint)>,
    /// The offsets that have not been taken yet.
    unread: Range<u64>,
    /// The first records of `unread`. They keep the buffers of their replies in memory.
    polled: VecDeque<Record>,
    /// The offset at which the next poll begins.
    polled_end: u64,
    /// The size of the latest reply.
    reply_bytes: u64,
    poll_count: u32,
    /// No message below the offset `seen_end` was appended after `seen_until`.
    seen_end: u64,
    seen_until: UnixMicros,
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
        let mut end = log.reported_end().await?;
        // Iggy 0.9 can answer for an unwritten partition from a deleted topic that had its id. On
        // 0.10, whose sessions need a logout, it is the lookup that may be wrong.
        let is_unwritten = |it: &TopicInfo| it.partition(partition).is_some_and(|it| it.end() == 0);
        if end > 0 && is_unwritten(info) && !cluster.needs_logout() {
            let is_written = cluster.topic(topic).await?.is_some_and(|info| !is_unwritten(&info));
            end = if is_written { log.reported_end().await? } else { 0 };
        }
        Ok(PartitionCursor {
            log,
            partition,
            end,
            has_missed_messages: false,
            needs_lookup: false,
            topic: topic.clone(),
            anchor: None,
            unread: 0..end,
            polled: VecDeque::new(),
            polled_end: 0,
            reply_bytes: 0,
            poll_count: FIRST_POLL_COUNT,
            seen_end: 0,
            seen_until: UnixMicros(0),
        })
    }

    pub fn unread(&self) -> Range<u64> {
        self.unread.clone()
    }

    pub fn is_at_end(&self) -> bool {
        self.unread.is_empty()
    }

    pub fn seek(&mut self, offsets: Range<u64>) {
        self.polled_end = offsets.start;
        self.unread = offsets;
        self.polled.clear();
    }

    /// Whether [`PartitionCursor::refresh`] would notice that the log was purged and refilled.
    pub fn has_seen_messages(&self) -> bool {
        self.seen_end > 0
    }

    /// Looks at the last message of the log, if the range has no message that would date it.
    pub async fn date_skipped_messages(&mut self) -> Result<(), AdminError> {
        if !self.is_at_end() || self.end == 0 {
            return Ok(());
        }
        match self.log.message_at(PollFrom::Last).await? {
            Some(last) => self.mark_seen(&last),
            None if self.log.log_start().await? >= self.end => self.seen_end = self.end,
            None => {}
        }
        Ok(())
    }

    /// Extends the range to the present end of the log, for which it asks only if the log
    /// `may_have_grown`. Returns whether the log has started again, so that the range went back.
    pub async fn refresh(&mut self, may_have_grown: bool) -> Result<bool, AdminError> {
        let mut end = if may_have_grown { self.log.reported_end().await? } else { self.end };
        let newer = match self.has_seen_messages() {
            true => self.log.message_since(UnixMicros(self.seen_until.0.saturating_add(1))).await?,
            false => None,
        };
        let first = newer.as_ref().map(Record::first_offset);
        let is_refilled = first.is_some_and(|first| first < self.seen_end);
        if is_refilled {
            // The end may have been read before the purge.
            end = self.log.reported_end().await?;
        } else if self.log.is_replicated() && self.has_seen_messages() && self.is_at_end() {
            // This node may trail the previous one. A purge shows with the next message instead.
            end = end.max(self.end);
        }
        let has_restarted = is_refilled || end < self.end;
        let mut start = self.unread.start;
        if has_restarted {
            start = start.min(first.unwrap_or(end));
            self.seen_end = self.seen_end.min(start);
            self.anchor = None;
            let cause = "it was purged or has lost messages";
            self.warn(&format!("{cause}; following from offset {start}"));
        }
        self.end = newer.as_ref().map_or(end, |record| end.max(record.next_offset()));
        self.seek(start..self.end);
        match newer {
            Some(record) if first == Some(start) => {
                self.reply_bytes = record.len() as u64;
                self.polled_end = record.next_offset();
                self.polled.push_back(record);
                self.needs_lookup = true;
            }
            // The range begins at a future offset, and this message must not be received again.
            Some(_) => self.date_skipped_messages().await?,
            None => {}
        }
        Ok(has_restarted)
    }

    fn mark_seen(&mut self, record: &Record) {
        self.seen_end = self.seen_end.max(record.next_offset());
        self.seen_until = self.seen_until.max(record.appended_at());
    }

    pub fn needs_poll(&self) -> bool {
        self.polled.is_empty() && !self.is_at_end()
    }

    /// Whether the cursor can read ahead, if it may hold about `bytes`. Large messages are polled
    /// only when they are due, because [`PartitionCursor::shrink_to`] would drop them.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.polled_end < self.unread.end
            && self.reply_bytes <= bytes
            && size_of_records(&self.polled) < bytes.min(POLL_BYTES) / 2
    }

    /// The time at which the next record was appended, or `None` at the end of the range. If no
    /// record is buffered, this polls for about `bytes`.
    pub async fn next_time(&mut self, bytes: u64) -> Result<Option<UnixMicros>, AdminError> {
        if self.needs_poll() {
            self.poll(bytes).await?;
        }
        Ok(self.polled.front().map(Record::appended_at))
    }

    /// Takes the record that [`PartitionCursor::next_time`] has found.
    pub fn take_record(&mut self) -> Option<Record> {
        let record = self.polled.pop_front()?;
        self.skip_to_next_record();
        self.anchor = anchor_of(&record);
        self.mark_seen(&record);
        Some(record)
    }

    /// Passes the offsets before the next record, for which the polls have returned nothing.
    fn skip_to_next_record(&mut self) {
        self.unread.start = self.polled.front().map_or(self.polled_end, Record::first_offset);
    }

    /// Frees the buffers if the latest is larger than `bytes`. Their records are polled again.
    pub fn shrink_to(&mut self, bytes: u64) {
        if self.reply_bytes > bytes {
            self.seek(self.unread());
        }
    }

    pub fn warn(&self, text: &str) {
        let cluster = self.log.cluster();
        let topic = &self.topic;
        let partition = self.partition;
        complain(&format!("warning: {topic:#} partition {partition} on {cluster}: {text}"));
    }

    /// Adds about half of `bytes` to the buffered records.
    pub async fn poll(&mut self, bytes: u64) -> Result<(), AdminError> {
        let start = self.polled_end;
        let end = self.unread.end;
        let count = self.poll_count.min(u32::try_from(end - start).unwrap_or(u32::MAX));
        let Some(records) = self.read_tied(start, count).await? else {
            self.warn(&format!("it was purged or replaced before offset {start} was read"));
            self.polled_end = end;
            self.skip_to_next_record();
            self.has_missed_messages = true;
            return Ok(());
        };
        let first = records.first().map(Record::first_offset);
        if first != Some(start) {
            self.check_skipped(first).await?;
        }
        self.polled_end = records.last().map_or(end, Record::next_offset).min(end);

        self.reply_bytes = size_of_records(&records);
        let received: u32 = records.iter().map(Record::count).sum();
        // Half of the allowance leaves room for messages that are larger than the last ones.
        let fitting = bytes.min(POLL_BYTES) / 2 * u64::from(received) / self.reply_bytes.max(1);
        let most = received.saturating_mul(POLL_GROWTH).clamp(1, MAX_POLL_COUNT);
        self.poll_count = u32::try_from(fitting).unwrap_or(most).clamp(1, most);

        let wanted = records.iter().filter(|record| record.first_offset() < end);
        let left = |record: &Record| u32::try_from(end - record.first_offset()).unwrap_or(u32::MAX);
        self.polled.extend(wanted.map(|record| record.truncated(left(record))));
        self.skip_to_next_record();
        Ok(())
    }

    /// Reads up to `count` messages. Returns `None` if the anchor shows that the log has changed.
    async fn read_tied(
        &mut self,
        start: u64,
        count: u32,
    ) -> Result<Option<Vec<Record>>, AdminError> {
        // A message that needs a poll of its own would be read twice.
        let anchor = self.polled.back().map_or(self.anchor, anchor_of);
        let anchor = anchor.filter(|(offset, _)| offset + 1 == start && self.poll_count > 1);
        if let Some((offset, expected)) = anchor {
            let records = self.log.read_from(offset, count + 1).await?;
            let is_same = begins_with(&records, offset, expected);
            let new: Vec<_> = records.into_iter().filter_map(|it| it.from_offset(start)).collect();
            if is_same == Some(false) || (is_same.is_some() && !new.is_empty()) {
                return Ok(is_same.filter(|is_same| *is_same).map(|_| new));
            }
        }
        self.needs_lookup = true;
        self.log.read_from(start, count).await.map(Some)
    }

    /// Warns if messages are missing before the offset `found`, which a poll has returned instead
    /// of the requested one. A hole, which a server leaves after a crash, never had any messages.
    async fn check_skipped(&mut self, found: Option<u64>) -> Result<(), AdminError> {
        let start = self.polled_end;
        let end = self.unread.end;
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

fn anchor_of(record: &Record) -> Option<(u64, Fingerprint)> {
    record.messages().last().map(|last| (last.offset, fingerprint(&last)))
}

fn size_of_records<'r>(records: impl IntoIterator<Item = &'r Record>) -> u64 {
    records.into_iter().map(|record| record.len() as u64).sum()
}
