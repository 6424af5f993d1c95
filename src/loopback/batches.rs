//! Converts between plain messages and Iggy's batch records, for tests and demos that write or read
//! a partition's log directly instead of through a connection.

use bytes::{Bytes, BytesMut};
use iggy_binary_protocol::batch::{BATCH_HEADER_SIZE, BatchRef};
use iggy_binary_protocol::requests::messages::{RawMessage, SendMessagesEncoder};
use iggy_binary_protocol::{WireIdentifier, WirePartitioning};

use super::control::ControlError;
use super::log::VerifiedBatch;
use super::messages::SendBody;
use super::producer::decode_header;

/// A message to append past the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Id as stored.
    pub id: u128,
    /// Microseconds since the Unix epoch.
    pub origin_timestamp: u64,
    /// Payload.
    pub payload: Bytes,
    /// User headers as TLV bytes.
    pub user_headers: Bytes,
}

/// A message in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    /// Absolute offset.
    pub offset: u64,
    /// Id as stored.
    pub id: u128,
    /// Microseconds since the Unix epoch.
    pub origin_timestamp: u64,
    /// Payload.
    pub payload: Bytes,
    /// User headers as TLV bytes.
    pub user_headers: Bytes,
}

/// The messages as a batch that a server takes.
pub(super) fn verified(
    partition: u32,
    messages: &[Message],
) -> Result<VerifiedBatch, ControlError> {
    let raw = messages.iter().map(|message| RawMessage {
        id: message.id,
        origin_timestamp: message.origin_timestamp,
        headers: (!message.user_headers.is_empty()).then_some(&message.user_headers[..]),
        payload: &message.payload,
    });
    let raw: Vec<_> = raw.collect();
    let id = WireIdentifier::numeric(0);
    let to = WirePartitioning::PartitionId(partition);
    let mut body = BytesMut::new();
    SendMessagesEncoder::encode(&mut body, &id, &id, &to, &raw)
        .map_err(|error| ControlError::Batch(error.to_string()))?;
    let batch = SendBody::decode(body.into(), VerifiedBatch::check).batch;
    batch.map_err(|error| ControlError::Batch(error.to_string()))
}

/// The messages of records that a log returned.
pub(super) fn messages_of(records: &Bytes) -> Vec<StoredMessage> {
    let mut messages = Vec::new();
    let mut at = 0;
    while at < records.len() {
        let (header, _) = decode_header(&records[at..]).expect("checked when it was appended");
        let batch = BatchRef::new(header, &records[at..][BATCH_HEADER_SIZE..header.total_size()]);
        messages.extend(batch.iter().map(|message| StoredMessage {
            offset: batch.header.base_offset + u64::from(message.header.offset_delta),
            id: message.header.id,
            origin_timestamp: batch.header.origin_timestamp
                + u64::from(message.header.timestamp_delta),
            payload: records.slice_ref(message.payload),
            user_headers: records.slice_ref(message.user_headers),
        }));
        at += batch.header.total_size();
    }
    messages
}
