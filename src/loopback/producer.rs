//! Encodes and decodes a batch header that has the producer section of server 0.10, and computes
//! its checksum. As in Kafka's idempotent producer, the section lets the server recognize a
//! repeated batch. Each field is listed after its byte offset:
//!
//! ```text
//! 52 present  56 producer id  64 epoch  68 sequence of the first message    other bytes: zero
//! ```

use std::hash::Hasher;

use bytes::{Buf, BufMut};
use iggy_binary_protocol::batch::{BATCH_HEADER_SIZE, BATCH_RESERVED_OFFSET, BatchHeader};
use twox_hash::XxHash3_64;

const SECTION: std::ops::Range<usize> = BATCH_RESERVED_OFFSET..72;

/// Sequences wrap to 0 after this one.
const LAST_SEQUENCE: u32 = (1 << 31) - 1;

/// The producer section of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    /// Producer id, below 2^63.
    pub id: u64,
    /// Epoch, below 2^15.
    pub epoch: u16,
    /// Sequence of the batch's first message, below 2^31.
    pub sequence: u32,
}

impl Producer {
    /// The sequence that follows a batch of `count` messages.
    pub(super) fn sequence_after(self, count: u32) -> u32 {
        self.sequence.wrapping_add(count) & LAST_SEQUENCE
    }

    pub(super) fn is_valid(self) -> bool {
        self.id >> 63 == 0 && self.epoch >> 15 == 0 && self.sequence <= LAST_SEQUENCE
    }

    fn section(self) -> [u8; 20] {
        let mut section = [0; 20];
        let mut out = &mut section[..];
        out.put_u32_le(1);
        out.put_u64_le(self.id);
        out.put_u32_le(self.epoch.into());
        out.put_u32_le(self.sequence);
        section
    }
}

/// The header at the start of `record`; `None` if it is short or malformed.
pub(super) fn decode_header(record: &[u8]) -> Option<(BatchHeader, Option<Producer>)> {
    let mut header = *record.first_chunk::<BATCH_HEADER_SIZE>()?;
    if header[SECTION.start] == 0 {
        return Some((BatchHeader::decode(&header).ok()?, None));
    }
    let producer = Producer {
        id: (&header[56..]).get_u64_le(),
        epoch: (&header[64..]).get_u16_le(),
        sequence: (&header[68..]).get_u32_le(),
    };
    if !producer.is_valid() || header[SECTION] != producer.section() {
        return None;
    }
    header[SECTION].fill(0);
    Some((BatchHeader::decode(&header).ok()?, Some(producer)))
}

/// Writes a header over the start of `record`.
pub(super) fn encode_header(header: &BatchHeader, producer: Option<Producer>, record: &mut [u8]) {
    header.encode_into(record);
    if let Some(producer) = producer {
        record[SECTION].copy_from_slice(&producer.section());
    }
}

/// XXH3-64 over six header fields, the producer section without padding, and the checksum fields
/// of the frames.
pub(super) fn batch_checksum(
    header: &BatchHeader,
    producer: Option<Producer>,
    checksums: &[u8],
) -> u64 {
    let mut hasher = XxHash3_64::new();
    hasher.write(&header.partition_id.to_le_bytes());
    hasher.write(&header.base_offset.to_le_bytes());
    hasher.write(&header.base_timestamp.to_le_bytes());
    hasher.write(&header.origin_timestamp.to_le_bytes());
    hasher.write(&header.batch_length.to_le_bytes());
    hasher.write(&header.message_count.to_le_bytes());
    if let Some(producer) = producer {
        hasher.write(&[1]);
        hasher.write(&producer.id.to_le_bytes());
        hasher.write(&producer.epoch.to_le_bytes());
        hasher.write(&producer.sequence.to_le_bytes());
    }
    hasher.write(checksums);
    hasher.finish()
}
