//! Translates a routed mirror's position to another topic of the same name, such as the copy on a
//! standby cluster, where the same messages may have other offsets.
//!
//! Each partition continues after the last message that was read. That message is searched for at
//! its old offset first, and then from the start of the log. The first match is used, so identical
//! messages can cause duplicates but no loss.

use std::collections::BTreeMap;

use super::position::{PartitionCursor, TopicPosition};
use super::upstream::USUAL_REPLY;
use crate::iggy_wire::{PartitionInfo, PollFrom, Polled, Record, Verify};
use crate::ingest::source::MAX_INPUT;

/// The most messages of one poll.
const MAX_COUNT: u32 = 8192;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum FollowProgress {
    Searching,
    Found,
    /// The topic lacks the last message that was read from this partition.
    Missing(u32),
}

#[derive(Debug)]
pub(super) struct Follow {
    /// The creation time of the topic that is searched.
    pub created_at: u64,
    /// The cursors that are not found yet. The last one is being searched for.
    wanted: Vec<(u32, PartitionCursor)>,
    /// The cursors in that topic. A partition without one starts at its first message.
    pub found: BTreeMap<u32, PartitionCursor>,
    /// Where the scan continues; `None` while the old offset is tried.
    from: Option<u64>,
    count: u32,
    /// The reply size to allow for, after a large message.
    large: u64,
}

impl Follow {
    pub fn new(saved: &TopicPosition, created_at: u64) -> Follow {
        let cursors = saved.cursors().iter().map(|(id, cursor)| (*id, *cursor));
        let wanted = cursors.clone().filter(|(_, it)| it.has_message() && it.next > 0).collect();
        let found = cursors.filter(|(_, it)| it.awaits_time()).collect();
        Follow { created_at, wanted, found, from: None, count: 1, large: 0 }
    }

    /// The partition, the start and the count of the next poll, unless all cursors are found.
    pub fn poll(&self) -> Option<(u32, PollFrom, u32)> {
        let (partition, cursor) = *self.wanted.last()?;
        Some(match self.from {
            None => (partition, PollFrom::Offset(cursor.next - 1), 1),
            Some(0) => (partition, PollFrom::First, self.count),
            Some(from) => (partition, PollFrom::Offset(from), self.count),
        })
    }

    /// The limit on the next reply.
    pub fn limit(&self) -> u64 {
        USUAL_REPLY.max(self.large).min(MAX_INPUT)
    }

    pub fn handle_too_large(&mut self, size: u64) -> FollowProgress {
        match self.poll() {
            Some((_, _, 2..)) => self.count = 1,
            Some((partition, ..)) if size > MAX_INPUT => return FollowProgress::Missing(partition),
            _ => self.large = size,
        }
        FollowProgress::Searching
    }

    /// Searches a reply for the last message that was read, and sizes the next poll for half of the
    /// usual limit. `rows` are the partitions at the latest lookup. They identify messages that
    /// the server still returns from a deleted topic, which do not count as a match.
    pub fn handle_reply(&mut self, polled: &Polled, rows: &[PartitionInfo]) -> FollowProgress {
        let Some(&(partition, wanted)) = self.wanted.last() else { return FollowProgress::Found };
        let records = polled.scan(Verify::FramingOnly).unwrap_or_default();
        let row = rows.get(partition as usize);
        let is_own = |record: &&Record| {
            !row.is_some_and(|row| row.is_empty_and_newer_than(record.appended_at()))
        };
        let own_records = records.iter().filter(is_own);
        // Without an origin time, a topic that is newer than the message may only repeat it.
        let is_newer = (1..self.created_at).contains(&wanted.reply.appended_at);
        let messages = own_records.flat_map(Record::messages);
        let copies = messages.filter(|message| message.origin_timestamp > 0 || !is_newer);
        let mut cursors = copies.map(|message| PartitionCursor::after(&message));
        if let Some(cursor) = cursors.find(|cursor| cursor.basis == wanted.basis) {
            self.found.insert(partition, cursor);
            self.wanted.pop();
            self.from = None;
            self.large = 0;
            return if self.wanted.is_empty() {
                FollowProgress::Found
            } else {
                FollowProgress::Searching
            };
        }
        let next = records.last().map_or(0, Record::next_offset);
        self.from = match self.from {
            None => Some(0),
            Some(from) if next > from => Some(next),
            Some(_) => return FollowProgress::Missing(partition),
        };
        let each = polled.body_len().div_ceil(polled.count.max(1).into()).max(1);
        let fits = u32::try_from(USUAL_REPLY / 2 / each).unwrap_or(MAX_COUNT);
        self.count = fits.clamp(1, MAX_COUNT.min(self.count * 8));
        self.large = if each > USUAL_REPLY / 2 { each + each / 4 } else { 0 };
        FollowProgress::Searching
    }
}
