//! Detects a replaced upstream log, from message fingerprints and the end offsets in poll replies.

use twox_hash::XxHash3_64;

use crate::batch::Fingerprint;
use crate::iggy_wire::{MessageView, PartitionInfo, Polled, Record};
use crate::time::UnixMicros;

/// Fingerprint of one message.
pub fn fingerprint(message: &MessageView<'_>) -> Fingerprint {
    let mut hasher = XxHash3_64::with_seed(0);
    std::hash::Hasher::write(&mut hasher, message.payload);
    std::hash::Hasher::write(&mut hasher, message.user_headers);
    Fingerprint {
        id: message.id,
        origin_timestamp: message.origin_timestamp,
        payload_len: u32::try_from(message.payload.len()).unwrap_or(u32::MAX),
        headers_len: u32::try_from(message.user_headers.len()).unwrap_or(u32::MAX),
        hash: std::hash::Hasher::finish(&hasher),
    }
}

/// Whether a poll was probably answered from a deleted topic. That is so if the earlier lookup
/// `row` shows an empty partition, but the reply has messages from before its creation, or has none
/// and reports an offset above 0. An append since the lookup can look the same, so a caller that
/// waits must repeat the lookup.
pub(crate) fn is_from_deleted_topic(polled: &Polled, row: &PartitionInfo) -> bool {
    match polled.first_appended_at() {
        Some(time) => row.is_empty_and_newer_than(UnixMicros(time)),
        None => row.end() == 0 && polled.current_offset > 0,
    }
}

/// The log's end offset according to a reply without messages. It is 0 if the reply reports 0,
/// which means either an empty log or one message at offset 0.
pub fn end_of_empty_reply(polled: &Polled) -> u64 {
    if polled.current_offset == 0 { 0 } else { polled.current_offset.saturating_add(1) }
}

/// The end offset of a log that was read up to `cursor`. After one message, a reported 0 is taken
/// to mean that message, which retention may have removed. If the log was replaced instead, the
/// next message at that offset reveals it.
pub fn end_of_log_read(polled: &Polled, cursor: u64) -> u64 {
    if polled.current_offset == 0 && cursor == 1 { 1 } else { end_of_empty_reply(polled) }
}

/// The end of a log that was read up to `position`, according to a reply with these `records`.
pub(crate) fn end_of_log_shown(polled: &Polled, records: &[Record], position: u64) -> u64 {
    match records.last() {
        Some(last) => end_of_reply(polled, last),
        None => end_of_log_read(polled, position),
    }
}

/// Where the log ends, from a poll of its last message and the records of that reply.
pub(crate) fn end_of_last_poll(polled: &Polled, records: &[Record]) -> u64 {
    records.last().map_or_else(|| end_of_empty_reply(polled), Record::next_offset)
}

/// The log's end offset according to a reply with messages.
pub fn end_of_reply(polled: &Polled, last: &Record) -> u64 {
    polled.current_offset.saturating_add(1).max(last.next_offset())
}
