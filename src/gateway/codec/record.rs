//! The field offsets and checksums of Iggy's records (batches) and messages, as far as the block
//! format relies on them.
//!
//! `iggy_wire::blob` describes the same two headers. They are repeated here on purpose: the
//! receiver of a block recomputes fields by these rules, so the rules are part of the gateway's
//! protocol and must stay the same even if Iggy changes its format.

use twox_hash::XxHash3_64;

pub(super) const RECORD_HEADER_LEN: usize = 256;
pub(super) const MESSAGE_HEADER_LEN: usize = 48;

pub(super) type RecordHeader = [u8; RECORD_HEADER_LEN];

// The byte offsets of the fields in a record's header.
pub(super) const RECORD_LENGTH_AT: usize = 32;
pub(super) const RECORD_CHECKSUM_AT: usize = 40;
pub(super) const RECORD_COUNT_AT: usize = 48;
const PRODUCER_AT: usize = 52;
const RECORD_RESERVED_AT: usize = 72;

/// The offsets of the fields that change regularly or not at all from one record to the next, and
/// are therefore sent as differences. They are the partition, the base offset, and three pieces
/// that cover the producer's id, epoch and sequence number. Each is read as eight bytes.
pub(super) const RECORD_COUNTERS_AT: [usize; 5] = [0, 8, PRODUCER_AT, 60, 68];
/// The offsets of a record's two timestamps: when the server appended it, and when it originated.
pub(super) const RECORD_TIMES_AT: [usize; 2] = [16, 24];

// The byte offsets of the fields in a message's header. The checksum is at offset 0, and covers all
// of the message that follows it.
pub(super) const ID_AT: usize = 8;
pub(super) const OFFSET_DELTA_AT: usize = 24;
pub(super) const TIME_DELTA_AT: usize = 28;
pub(super) const USER_HEADERS_LEN_AT: usize = 32;
pub(super) const PAYLOAD_LEN_AT: usize = 36;
pub(super) const MESSAGE_RESERVED_AT: usize = 40;

/// Returns the length of the record at the start of `bytes`. Returns `None` unless `bytes` begins
/// with a plausible record header that announces at most `limit` bytes.
pub(super) fn record_len(bytes: &[u8], limit: usize) -> Option<usize> {
    let header: &RecordHeader = bytes.first_chunk()?;
    let len = usize::try_from(u64_at(header, RECORD_LENGTH_AT)).ok()?;
    let room = len.checked_sub(RECORD_HEADER_LEN)? / MESSAGE_HEADER_LEN;
    let count = u32_at(header, RECORD_COUNT_AT) as usize;
    let reserved = header[RECORD_RESERVED_AT..].iter().fold(0, |any, byte| any | byte);
    (len <= limit && (1..=room).contains(&count) && reserved == 0).then_some(len)
}

/// Returns the length of the message at the start of `bytes`, or `None` if its header is
/// incomplete.
#[inline]
pub(super) fn message_len(bytes: &[u8]) -> Option<usize> {
    let header: &[u8; MESSAGE_HEADER_LEN] = bytes.first_chunk()?;
    let payload = u32_at(header, PAYLOAD_LEN_AT) as usize;
    let user_headers = u32_at(header, USER_HEADERS_LEN_AT) as usize;
    Some(payload.saturating_add(user_headers).saturating_add(MESSAGE_HEADER_LEN))
}

/// Returns the message at the start of `bytes`, or `None` if it is incomplete.
#[inline]
pub(super) fn whole_message(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(..message_len(bytes)?)
}

/// Computes the checksum that belongs in the first eight bytes of this complete message.
#[inline]
pub(super) fn message_checksum(message: &[u8]) -> u64 {
    XxHash3_64::oneshot(&message[ID_AT..])
}

/// Computes the checksum that belongs in the header of a record with these complete `messages`.
/// `hashed` is a scratch buffer.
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

/// Returns the `N` bytes at offset `at`. Offsets are constants and never come from input, so bad
/// input cannot make this panic.
#[inline(always)]
pub(super) fn field<const N: usize, const LEN: usize>(header: &[u8; LEN], at: usize) -> [u8; N] {
    *header[at..].first_chunk().expect("a field within its header")
}

#[inline(always)] // one store
pub(super) fn set_field<const N: usize>(header: &mut [u8], at: usize, value: [u8; N]) {
    header[at..at + N].copy_from_slice(&value);
}
