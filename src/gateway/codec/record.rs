//! The parts of Iggy's batch records that the format of a block relies on.
//!
//! `iggy_wire::blob` describes both headers. The few rules here are separate from that module,
//! because they belong to the format: they must stay as they are when Iggy changes.

use twox_hash::XxHash3_64;

pub(super) const RECORD_HEADER_LEN: usize = 256;
pub(super) const MESSAGE_HEADER_LEN: usize = 48;

pub(super) type RecordHeader = [u8; RECORD_HEADER_LEN];

// Positions in a record's header.
pub(super) const RECORD_LENGTH_AT: usize = 32;
pub(super) const RECORD_CHECKSUM_AT: usize = 40;
pub(super) const RECORD_COUNT_AT: usize = 48;
const PRODUCER_AT: usize = 52;
const RECORD_RESERVED_AT: usize = 72;

/// The partition, the base offset and the two parts of the producer section that hold its id, its
/// epoch and its sequence. Each is read as eight bytes, and changes regularly or not at all.
pub(super) const RECORD_COUNTERS_AT: [usize; 5] = [0, 8, PRODUCER_AT, 60, 68];
/// The time of the append and the time of origin.
pub(super) const RECORD_TIMES_AT: [usize; 2] = [16, 24];

// Positions in a message's header. Its checksum comes first, and covers all that follows it.
pub(super) const ID_AT: usize = 8;
pub(super) const OFFSET_DELTA_AT: usize = 24;
pub(super) const TIME_DELTA_AT: usize = 28;
pub(super) const USER_HEADERS_LEN_AT: usize = 32;
pub(super) const PAYLOAD_LEN_AT: usize = 36;
pub(super) const MESSAGE_RESERVED_AT: usize = 40;

/// The length of the record at the start of `bytes`, if they begin with a plausible header of a
/// record that is at most `limit` bytes long.
pub(super) fn record_len(bytes: &[u8], limit: usize) -> Option<usize> {
    let header: &RecordHeader = bytes.first_chunk()?;
    let len = usize::try_from(u64_at(header, RECORD_LENGTH_AT)).ok()?;
    let room = len.checked_sub(RECORD_HEADER_LEN)? / MESSAGE_HEADER_LEN;
    let count = u32_at(header, RECORD_COUNT_AT) as usize;
    let reserved = header[RECORD_RESERVED_AT..].iter().fold(0, |any, byte| any | byte);
    (len <= limit && (1..=room).contains(&count) && reserved == 0).then_some(len)
}

/// The length of the message at the start of `bytes`, if they contain its header.
#[inline]
pub(super) fn message_len(bytes: &[u8]) -> Option<usize> {
    let header: &[u8; MESSAGE_HEADER_LEN] = bytes.first_chunk()?;
    let payload = u32_at(header, PAYLOAD_LEN_AT) as usize;
    let user_headers = u32_at(header, USER_HEADERS_LEN_AT) as usize;
    Some(payload.saturating_add(user_headers).saturating_add(MESSAGE_HEADER_LEN))
}

/// The message at the start of `bytes`, if they contain all of it.
#[inline]
pub(super) fn whole_message(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(..message_len(bytes)?)
}

/// The checksum that a whole message should begin with.
#[inline]
pub(super) fn message_checksum(message: &[u8]) -> u64 {
    XxHash3_64::oneshot(&message[ID_AT..])
}

/// The checksum that the header of a record with these whole `messages` should have.
pub(super) fn record_checksum(header: &RecordHeader, messages: &[u8], hashed: &mut Vec<u8>) -> u64 {
    hashed.clear();
    hashed.extend_from_slice(&header[..RECORD_CHECKSUM_AT]);
    hashed.extend_from_slice(&header[RECORD_COUNT_AT..PRODUCER_AT]);
    if header[PRODUCER_AT] == 1 {
        hashed.push(1);
        hashed.extend_from_slice(&header[56..66]);
        hashed.extend_from_slice(&header[68..RECORD_RESERVED_AT]);
    }
    let mut rest = messages;
    while let Some(message) = whole_message(rest) {
        hashed.extend_from_slice(&message[..ID_AT]);
        rest = &rest[message.len()..];
    }
    XxHash3_64::oneshot(hashed)
}

#[inline(always)] // one load
pub(super) fn u32_at<const LEN: usize>(header: &[u8; LEN], at: usize) -> u32 {
    u32::from_le_bytes(field(header, at))
}

#[inline(always)] // one load
pub(super) fn u64_at<const LEN: usize>(header: &[u8; LEN], at: usize) -> u64 {
    u64::from_le_bytes(field(header, at))
}

/// Positions are constants, never input.
#[inline(always)]
pub(super) fn field<const N: usize, const LEN: usize>(header: &[u8; LEN], at: usize) -> [u8; N] {
    *header[at..].first_chunk().expect("a field within its header")
}

#[inline(always)] // one store
pub(super) fn set_field<const N: usize>(header: &mut [u8], at: usize, value: [u8; N]) {
    header[at..at + N].copy_from_slice(&value);
}
