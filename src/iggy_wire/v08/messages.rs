//! Turns the messages of Iggy 0.8, which stand alone, into the records of 0.9.
//!
//! ```text
//! 0 checksum:8 | 8 id:16 | 24 offset:8 | 32 append_time:8 | 40 origin_time:8
//! 48 user_headers_length:4 | 52 payload_length:4 | 56 reserved:8 | 64 payload | user headers
//! ```
//!
//! The checksum is the XXH3-64 of the message from byte 8 on. Id, origin time, payload and user
//! headers are kept exactly. The messages of one send have one append time, and become one record
//! as far as their origin times allow.

use bytes::BufMut;
use twox_hash::XxHash3_64;

use super::poll::DAMAGED_ON_DISK;
use crate::iggy_wire::blob::{
    BATCH_HEADER_LEN, BatchChecksum, BatchHeader, FRAME_HEADER_LEN, unsealed_frame_header,
};
use crate::iggy_wire::layout::{Reader, get, put, wide};

const MESSAGE_HEAD_LEN: usize = 64;
/// The length of a reply's fields before its messages.
const POLL_HEAD_LEN: usize = 16;
/// A message grows by this many bytes if it becomes a record of its own.
pub(super) const MAX_GROWTH_PER_MESSAGE: usize =
    BATCH_HEADER_LEN + FRAME_HEADER_LEN - MESSAGE_HEAD_LEN;

/// What a connection has learned about the server's checksums.
///
/// A server that encrypts its data returns each message decrypted, with the checksum of the
/// encrypted one, and nothing tells a reader so. A wrong checksum therefore counts as damage only
/// after a right one has been seen. Either server checks what it reads from its disk by offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Checksums {
    Unproven,
    Valid,
}

impl Checksums {
    pub fn learn_from(&mut self, messages: &[Message<'_>]) {
        if messages.iter().any(|message| message.is_intact) {
            *self = Checksums::Valid;
        }
    }
}

/// The partition that a reply is from, and the offset of its last message.
#[derive(Clone, Copy, Debug)]
pub(super) struct PolledLog {
    pub partition: u32,
    pub current_offset: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Message<'a> {
    id: u128,
    offset: u64,
    pub appended_at: u64,
    origin_time: u64,
    user_headers_len: u32,
    payload_len: u32,
    /// The payload, followed by the user headers.
    content: &'a [u8],
    /// Whether its checksum is right.
    is_intact: bool,
}

impl<'a> Message<'a> {
    /// Returns `None` if the message's bytes are not all there.
    fn read(rest: &mut Reader<'a>) -> Option<Message<'a>> {
        let head = rest.rest().first_chunk::<MESSAGE_HEAD_LEN>()?;
        let user_headers_len = u32::from_le_bytes(get::<48, 4, MESSAGE_HEAD_LEN>(head));
        let payload_len = u32::from_le_bytes(get::<52, 4, MESSAGE_HEAD_LEN>(head));
        let content_len = wide(payload_len).checked_add(wide(user_headers_len))?;
        let whole = rest.bytes(content_len.checked_add(MESSAGE_HEAD_LEN)?, "message").ok()?;
        let (checksum, covered) = whole.split_first_chunk::<8>()?;
        Some(Message {
            id: u128::from_le_bytes(get::<8, 16, MESSAGE_HEAD_LEN>(head)),
            offset: u64::from_le_bytes(get::<24, 8, MESSAGE_HEAD_LEN>(head)),
            appended_at: u64::from_le_bytes(get::<32, 8, MESSAGE_HEAD_LEN>(head)),
            origin_time: u64::from_le_bytes(get::<40, 8, MESSAGE_HEAD_LEN>(head)),
            user_headers_len,
            payload_len,
            content: whole.get(MESSAGE_HEAD_LEN..)?,
            is_intact: u64::from_le_bytes(*checksum) == XxHash3_64::oneshot(covered),
        })
    }

    fn frame_len(&self) -> usize {
        FRAME_HEADER_LEN + self.content.len()
    }

    /// The timestamp delta of this message in a record that begins with `first`, if it fits there.
    fn delta_from(&self, first: &Message<'_>) -> Option<u32> {
        let delta = u32::try_from(self.origin_time.checked_sub(first.origin_time)?).ok()?;
        (self.appended_at == first.appended_at).then_some(delta)
    }
}

/// Reads at most `count` messages, as long as their offsets count up. A poll from below the start
/// of a log can return some messages twice, and the caller polls again for whatever is left out.
pub(super) fn read_consecutive(mut rest: Reader<'_>, count: usize) -> Vec<Message<'_>> {
    let mut found: Vec<Message<'_>> = Vec::new();
    while found.len() < count
        && let Some(message) = Message::read(&mut rest)
        && found.last().is_none_or(|last| last.offset.checked_add(1) == Some(message.offset))
    {
        found.push(message);
    }
    found
}

/// Encodes the reply of 0.9 with as many of the messages as fit into `room` bytes, and at least
/// one.
pub(super) fn encode_reply(
    log: PolledLog,
    messages: &[Message<'_>],
    checksums: Checksums,
    room: usize,
) -> Vec<u8> {
    let mut records: Vec<Vec<Message<'_>>> = Vec::new();
    let mut len = POLL_HEAD_LEN;
    let mut count = 0;
    for message in messages {
        let open = records.last_mut().filter(|record| message.delta_from(&record[0]).is_some());
        let added = message.frame_len() + if open.is_some() { 0 } else { BATCH_HEADER_LEN };
        if count > 0 && len + added > room {
            break;
        }
        match open {
            Some(record) => record.push(*message),
            None => records.push(vec![*message]),
        }
        len += added;
        count += 1;
    }
    let mut reply = begin_reply(log, count, len);
    for record in &records {
        put_record(&mut reply, log.partition, record, checksums);
    }
    reply
}

fn begin_reply(log: PolledLog, count: u32, len: usize) -> Vec<u8> {
    let mut reply = Vec::with_capacity(len);
    reply.put_u32_le(log.partition);
    reply.put_u64_le(log.current_offset);
    reply.put_u32_le(count);
    reply
}

fn put_record(reply: &mut Vec<u8>, partition: u32, messages: &[Message<'_>], checksums: Checksums) {
    let Some(first) = messages.first() else { return };
    let frames_len: usize = messages.iter().map(Message::frame_len).sum();
    let mut header = BatchHeader {
        partition_id: partition.into(),
        base_offset: first.offset,
        base_timestamp: first.appended_at,
        origin_timestamp: first.origin_time,
        batch_length: u64::try_from(BATCH_HEADER_LEN + frames_len).unwrap_or(u64::MAX),
        batch_checksum: 0,
        message_count: u32::try_from(messages.len()).unwrap_or(u32::MAX),
    };
    let header_at = reply.len();
    reply.put_bytes(0, BATCH_HEADER_LEN);
    let mut sum = BatchChecksum::new(&header);
    for (offset_delta, message) in (0..).zip(messages) {
        let time_delta = message.delta_from(first).unwrap_or(0);
        sum.add(put_frame(reply, message, (offset_delta, time_delta), checksums));
    }
    header.batch_checksum = sum.finish(&header, None);
    reply[header_at..][..BATCH_HEADER_LEN].copy_from_slice(&header.bytes());
}

/// Appends the frame of a message, and returns its checksum. That of a damaged message is made
/// wrong too, so that the damage is not hidden.
fn put_frame(
    reply: &mut Vec<u8>,
    message: &Message<'_>,
    (offset_delta, time_delta): (u32, u32),
    checksums: Checksums,
) -> u64 {
    let Message { id, user_headers_len, payload_len, .. } = *message;
    let mut head = unsealed_frame_header(id, time_delta, user_headers_len, payload_len);
    put::<24, 4, FRAME_HEADER_LEN>(&mut head, offset_delta.to_le_bytes());
    let frame_at = reply.len();
    reply.put_slice(&head);
    reply.put_slice(message.content);
    let (place, covered) = reply[frame_at..].split_at_mut(8);
    let is_damaged = checksums == Checksums::Valid && !message.is_intact;
    let checksum = XxHash3_64::oneshot(covered) ^ u64::from(is_damaged);
    place.copy_from_slice(&checksum.to_le_bytes());
    checksum
}

/// Encodes a reply for a message that the server cannot return. Its record has no frames, so no
/// reader accepts it, not even one that ignores checksums.
pub(super) fn encode_placeholder(partition: u32, offset: u64) -> Vec<u8> {
    let header = BatchHeader {
        partition_id: partition.into(),
        base_offset: offset,
        batch_length: BATCH_HEADER_LEN as u64,
        batch_checksum: DAMAGED_ON_DISK.into(),
        ..BatchHeader::default()
    };
    let log = PolledLog { partition, current_offset: offset };
    let mut reply = begin_reply(log, 1, POLL_HEAD_LEN + BATCH_HEADER_LEN);
    reply.put_slice(&header.bytes());
    reply
}

/// Whether a record without messages stands for a damaged message of Iggy 0.8.
pub(in crate::iggy_wire) fn is_placeholder(header: &BatchHeader) -> bool {
    header.batch_checksum == u64::from(DAMAGED_ON_DISK)
}
