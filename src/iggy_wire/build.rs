//! Builds batches from messages that were not polled, for writers, the demo and tests.

use bytes::{BufMut, BytesMut};
use twox_hash::XxHash3_64;

use super::blob::{BatchHeader, FRAME_HEADER_LEN, unsealed_frame_header};
use super::layout::put;
use super::record::{RecordError, Relay};

/// A message to put into a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Message<'a> {
    /// Message id, stored as it is; 0 allowed.
    pub id: u128,
    /// Absolute origin timestamp, microseconds.
    pub origin_timestamp: u64,
    /// Payload.
    pub payload: &'a [u8],
    /// User headers as TLV bytes, see [`encode_header`]; empty for none.
    pub user_headers: &'a [u8],
}

/// One batch of `messages` in order. Refused, naming the message's index: no messages at all,
/// origin timestamps more than 2^32 − 1 µs (71.6 minutes) apart, a part above 4 GiB.
pub fn build_record(messages: &[Message<'_>]) -> Result<Relay, RecordError> {
    let refuse = |index: u64, why: &str| RecordError { offset: index, why: why.to_owned() };
    let Some(origin_timestamp) = messages.iter().map(|m| m.origin_timestamp).min() else {
        return Err(refuse(0, "a batch needs at least one message"));
    };
    let message_count =
        u32::try_from(messages.len()).map_err(|_| refuse(0, "more than 2^32 messages"))?;
    let size = messages.iter().fold(0usize, |sum, m| {
        [FRAME_HEADER_LEN, m.payload.len(), m.user_headers.len()]
            .into_iter()
            .fold(sum, usize::saturating_add)
    });
    let mut blob = BytesMut::with_capacity(size);
    for (delta, message) in (0u32..).zip(messages) {
        let index = u64::from(delta);
        let apart = message.origin_timestamp.saturating_sub(origin_timestamp);
        let timestamp_delta = u32::try_from(apart).map_err(|_| {
            let why = format!(
                "origin timestamps span {apart} µs, a batch holds at most 4294967295 µs \
                 (71.6 minutes): start another batch here"
            );
            RecordError { offset: index, why }
        })?;
        let too_long = |_| refuse(index, "payload or user headers above 4 GiB");
        let headers_length = u32::try_from(message.user_headers.len()).map_err(too_long)?;
        let payload_length = u32::try_from(message.payload.len()).map_err(too_long)?;
        let mut header =
            unsealed_frame_header(message.id, timestamp_delta, headers_length, payload_length);
        put::<24, 4, FRAME_HEADER_LEN>(&mut header, delta.to_le_bytes());
        let start = blob.len();
        blob.put_slice(&header);
        blob.put_slice(message.payload);
        blob.put_slice(message.user_headers);
        let (checksum, input) = blob[start..].split_at_mut(8);
        checksum.copy_from_slice(&XxHash3_64::oneshot(input).to_le_bytes());
    }
    let header = BatchHeader { origin_timestamp, message_count, ..BatchHeader::default() };
    Ok(Relay::seal(blob.freeze(), header, 0))
}

/// Appends one user header with a text key and a text value (kind 2). Both must be 1 to 255
/// bytes; returns false, and appends nothing, otherwise.
///
/// ```text
/// key kind:1 | key length:4 | key | value kind:1 | value length:4 | value
/// ```
pub fn encode_header(headers: &mut Vec<u8>, key: &str, value: &str) -> bool {
    encode_typed(headers, key, KIND_STRING, value.as_bytes())
}

/// Like [`encode_header`], with a value of another kind.
pub fn encode_typed(headers: &mut Vec<u8>, key: &str, kind: u8, value: &[u8]) -> bool {
    let fits = |part: &[u8]| u8::try_from(part.len()).ok().filter(|n| *n > 0).map(u32::from);
    let (Some(key_length), Some(value_length)) = (fits(key.as_bytes()), fits(value)) else {
        return false;
    };
    for (kind, length, part) in
        [(KIND_STRING, key_length, key.as_bytes()), (kind, value_length, value)]
    {
        headers.push(kind);
        headers.extend_from_slice(&length.to_le_bytes());
        headers.extend_from_slice(part);
    }
    true
}

/// One user header as it is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UserHeader<'a> {
    /// Its position in the encoded headers.
    pub start: usize,
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The types of the key and of the value; see [`super::header_value`].
    pub key_kind: u8,
    pub value_kind: u8,
}

/// The headers that [`encode_typed`] has written, up to the first that is incomplete.
pub(crate) fn user_headers(encoded: &[u8]) -> impl Iterator<Item = UserHeader<'_>> {
    fn field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
        let (length, rest) = bytes.get(1..)?.split_first_chunk()?;
        rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)
    }
    let mut rest = encoded;
    std::iter::from_fn(move || {
        let start = encoded.len() - rest.len();
        let (key, after) = field(rest)?;
        let key_kind = *rest.first()?;
        let value_kind = *after.first()?;
        let (value, after) = field(after)?;
        rest = after;
        Some(UserHeader { start, key, value, key_kind, value_kind })
    })
}

const KIND_STRING: u8 = 2;
