//! Bytes of a batch: its header, its message frames, and the two checksums.
//!
//! ```text
//! batch header, 256 bytes, then `message_count` frames back to back
//!   0 partition_id:8 | 8 base_offset:8 | 16 base_timestamp:8 | 24 origin_timestamp:8
//!   32 batch_length:8 | 40 batch_checksum:8 | 48 message_count:4 | 52 producer:20 | 72 zero:184
//! producer, zero if absent: 52 01 | 53 zero:3 | 56 id:8 | 64 epoch:2 | 66 zero:2 | 68 sequence:4
//! frame, 48 bytes, then payload, then user headers
//!   0 checksum:8 | 8 id:16 | 24 offset_delta:4 | 28 timestamp_delta:4
//!   32 user_headers_length:4 | 36 payload_length:4 | 40 zero:8
//! ```
//!
//! A frame's checksum is XXH3-64 of the frame from byte 8 on. The batch's is XXH3-64 of the
//! first five header fields but the checksum, the count, a producer section that is present
//! without its padding, and every frame's checksum in order.

use std::hash::Hasher;

use twox_hash::XxHash3_64;
use twox_hash::xxhash3_64::{DEFAULT_SECRET_LENGTH, RawHasher, SecretBuffer};

use super::layout::{get, put, wide};

/// Length of a batch header.
pub(super) const BATCH_HEADER_LEN: usize = 256;
/// Length of a frame header.
pub(super) const FRAME_HEADER_LEN: usize = 48;

const PRODUCER_AT: usize = 52;

/// A producer section as the batch checksum covers it. It is never sent on: the destination would
/// take the batch for that producer's, and refuse it or drop it as a duplicate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Producer([u8; 15]);

/// A batch header's fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BatchHeader {
    pub(super) partition_id: u64,
    pub(super) base_offset: u64,
    pub(super) base_timestamp: u64,
    pub(super) origin_timestamp: u64,
    pub(super) batch_length: u64,
    pub(super) batch_checksum: u64,
    pub(super) message_count: u32,
}

impl BatchHeader {
    pub(super) fn read(h: &[u8; BATCH_HEADER_LEN]) -> BatchHeader {
        BatchHeader {
            partition_id: u64::from_le_bytes(get::<0, 8, 256>(h)),
            base_offset: u64::from_le_bytes(get::<8, 8, 256>(h)),
            base_timestamp: u64::from_le_bytes(get::<16, 8, 256>(h)),
            origin_timestamp: u64::from_le_bytes(get::<24, 8, 256>(h)),
            batch_length: u64::from_le_bytes(get::<32, 8, 256>(h)),
            batch_checksum: u64::from_le_bytes(get::<40, 8, 256>(h)),
            message_count: u32::from_le_bytes(get::<48, 4, 256>(h)),
        }
    }

    /// The header for relaying the batch: the server's fields are zero, and the checksum is not
    /// computed yet.
    pub(super) fn onward(&self) -> BatchHeader {
        BatchHeader {
            origin_timestamp: self.origin_timestamp,
            batch_length: self.batch_length,
            message_count: self.message_count,
            ..BatchHeader::default()
        }
    }

    pub(super) fn bytes(&self) -> [u8; BATCH_HEADER_LEN] {
        let mut h = [0; BATCH_HEADER_LEN];
        put::<0, 8, 256>(&mut h, self.partition_id.to_le_bytes());
        put::<8, 8, 256>(&mut h, self.base_offset.to_le_bytes());
        put::<16, 8, 256>(&mut h, self.base_timestamp.to_le_bytes());
        put::<24, 8, 256>(&mut h, self.origin_timestamp.to_le_bytes());
        put::<32, 8, 256>(&mut h, self.batch_length.to_le_bytes());
        put::<40, 8, 256>(&mut h, self.batch_checksum.to_le_bytes());
        put::<48, 4, 256>(&mut h, self.message_count.to_le_bytes());
        h
    }

    /// The producer section, or the position of the first reserved byte that is not zero.
    #[inline]
    pub(super) fn producer(h: &[u8; BATCH_HEADER_LEN]) -> Result<Option<Producer>, usize> {
        // All at once first: most records have no section, and a loop with an early end is slow.
        let (_, rest) = h.split_at(PRODUCER_AT);
        if rest.iter().fold(0, |any, byte| any | byte) == 0 {
            return Ok(None);
        }
        Producer::read(h).map(Some)
    }
}

impl Producer {
    #[cold]
    fn read(h: &[u8; BATCH_HEADER_LEN]) -> Result<Producer, usize> {
        let is_present = get::<PRODUCER_AT, 1, 256>(h) == [1];
        let is_field = |at| is_present && matches!(at, PRODUCER_AT | 56..66 | 68..72);
        let mut rest = h.iter().enumerate().skip(PRODUCER_AT);
        if let Some((at, _)) = rest.find(|(at, byte)| **byte != 0 && !is_field(*at)) {
            return Err(at);
        }
        let mut hashed = [1; 15];
        put::<1, 10, 15>(&mut hashed, get::<56, 10, 256>(h));
        put::<11, 4, 15>(&mut hashed, get::<68, 4, 256>(h));
        Ok(Producer(hashed))
    }
}

/// The values needed to send a record in place, computed during its validation. They are stored in
/// the reserved bytes of the record's own header, which were verified to be zero and are not read
/// again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seal {
    /// The batch checksum of the outgoing header.
    pub(super) checksum: u64,
    /// Length of its last frame.
    pub(super) last: u64,
}

impl Seal {
    pub(super) fn write(self, h: &mut [u8; BATCH_HEADER_LEN]) {
        put::<72, 8, 256>(h, self.checksum.to_le_bytes());
        put::<80, 8, 256>(h, self.last.to_le_bytes());
    }

    pub(super) fn read(h: &[u8; BATCH_HEADER_LEN]) -> Option<Seal> {
        let checksum = u64::from_le_bytes(get::<72, 8, 256>(h));
        let last = u64::from_le_bytes(get::<80, 8, 256>(h));
        // No frame is empty.
        (last > 0).then_some(Seal { checksum, last })
    }
}

/// Stores the largest timestamp delta of a validated record beside its [`Seal`].
pub(super) fn write_longest(h: &mut [u8; BATCH_HEADER_LEN], delta: u32) {
    put::<88, 4, 256>(h, delta.to_le_bytes());
}

pub(super) fn read_longest(h: &[u8; BATCH_HEADER_LEN]) -> u32 {
    u32::from_le_bytes(get::<88, 4, 256>(h))
}

/// One frame inside a blob.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<'a> {
    /// From the checksum to the end of the user headers.
    pub(super) bytes: &'a [u8],
    /// Where the next frame begins in the blob.
    pub(super) end: usize,
    pub(super) checksum: u64,
    pub(super) id: u128,
    pub(super) offset_delta: u32,
    pub(super) timestamp_delta: u32,
    pub(super) reserved: u64,
    pub(super) payload: &'a [u8],
    pub(super) user_headers: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The frame that begins at `at`, `None` if its bytes are not all there.
    pub(super) fn at(blob: &'a [u8], at: usize) -> Option<Frame<'a>> {
        let rest = blob.get(at..)?;
        let h = rest.first_chunk::<FRAME_HEADER_LEN>()?;
        let user_headers_length = wide(u32::from_le_bytes(get::<32, 4, 48>(h)));
        let payload_length = wide(u32::from_le_bytes(get::<36, 4, 48>(h)));
        let payload_end = FRAME_HEADER_LEN.checked_add(payload_length)?;
        let end = payload_end.checked_add(user_headers_length)?;
        Some(Frame {
            bytes: rest.get(..end)?,
            end: at.checked_add(end)?,
            checksum: u64::from_le_bytes(get::<0, 8, 48>(h)),
            id: u128::from_le_bytes(get::<8, 16, 48>(h)),
            offset_delta: u32::from_le_bytes(get::<24, 4, 48>(h)),
            timestamp_delta: u32::from_le_bytes(get::<28, 4, 48>(h)),
            reserved: u64::from_le_bytes(get::<40, 8, 48>(h)),
            payload: rest.get(FRAME_HEADER_LEN..payload_end)?,
            user_headers: rest.get(payload_end..end)?,
        })
    }

    /// The checksum these bytes should carry.
    pub(super) fn computed_checksum(&self) -> u64 {
        XxHash3_64::oneshot(self.bytes.get(8..).unwrap_or_default())
    }
}

/// Gives the frame at `at` another offset delta and the checksum that goes with it; returns
/// where the next frame begins.
pub(super) fn renumber(blob: &mut [u8], at: usize, offset_delta: u32) -> Option<usize> {
    let end = Frame::at(blob, at)?.end;
    let frame = blob.get_mut(at..end)?;
    let h = frame.first_chunk_mut::<FRAME_HEADER_LEN>()?;
    put::<24, 4, 48>(h, offset_delta.to_le_bytes());
    let checksum = XxHash3_64::oneshot(frame.get(8..)?);
    let h = frame.first_chunk_mut::<FRAME_HEADER_LEN>()?;
    put::<0, 8, 48>(h, checksum.to_le_bytes());
    Some(end)
}

/// Moves the frame at `from` down to `to` and gives it another offset delta and a timestamp delta
/// that is larger by `later`. Returns its length and its new checksum; `None`, and nothing is
/// changed, if it is not all there.
pub(super) fn resettle(
    bytes: &mut [u8],
    from: usize,
    to: usize,
    offset_delta: u32,
    later: u32,
) -> Option<(usize, u64)> {
    let frame = Frame::at(bytes, from)?;
    let (end, length) = (frame.end, frame.bytes.len());
    let timestamp_delta = frame.timestamp_delta.saturating_add(later);
    let unchanged = (frame.offset_delta == offset_delta && later == 0).then_some(frame.checksum);
    if from != to {
        bytes.copy_within(from..end, to);
    }
    if let Some(checksum) = unchanged {
        return Some((length, checksum));
    }
    let frame = bytes.get_mut(to..to.saturating_add(length))?;
    let h = frame.first_chunk_mut::<FRAME_HEADER_LEN>()?;
    // One store, because the hash loads these eight bytes at once and would wait for two.
    let deltas = u64::from(offset_delta) | u64::from(timestamp_delta) << 32;
    put::<24, 8, 48>(h, deltas.to_le_bytes());
    let checksum = XxHash3_64::oneshot(frame.get(8..)?);
    let h = frame.first_chunk_mut::<FRAME_HEADER_LEN>()?;
    put::<0, 8, 48>(h, checksum.to_le_bytes());
    Some((length, checksum))
}

/// A frame header without its checksum, which [`renumber`] computes.
pub(super) fn unsealed_frame_header(
    id: u128,
    timestamp_delta: u32,
    user_headers_length: u32,
    payload_length: u32,
) -> [u8; FRAME_HEADER_LEN] {
    let mut h = [0; FRAME_HEADER_LEN];
    put::<8, 16, 48>(&mut h, id.to_le_bytes());
    put::<28, 4, 48>(&mut h, timestamp_delta.to_le_bytes());
    put::<32, 4, 48>(&mut h, user_headers_length.to_le_bytes());
    put::<36, 4, 48>(&mut h, payload_length.to_le_bytes());
    h
}

/// An incremental batch checksum, kept on the stack. It buffers the frames' checksums, because the
/// hasher is slow with short inputs.
pub(super) struct BatchChecksum {
    /// The hash of the flushed input. A batch of few messages needs no hasher and is hashed in one
    /// call.
    hasher: Option<RawHasher<&'static [u8; DEFAULT_SECRET_LENGTH]>>,
    waiting: [u8; WAITING],
    used: usize,
}

/// Bytes of the header's fields that are hashed.
const FIELDS: usize = 44;
/// Room for them and a run of checksums.
const WAITING: usize = FIELDS + 32 * 8;

impl BatchChecksum {
    #[inline]
    pub(super) fn new(header: &BatchHeader) -> BatchChecksum {
        let mut waiting = [0; WAITING];
        put::<0, 8, WAITING>(&mut waiting, header.partition_id.to_le_bytes());
        put::<8, 8, WAITING>(&mut waiting, header.base_offset.to_le_bytes());
        put::<16, 8, WAITING>(&mut waiting, header.base_timestamp.to_le_bytes());
        put::<24, 8, WAITING>(&mut waiting, header.origin_timestamp.to_le_bytes());
        put::<32, 8, WAITING>(&mut waiting, header.batch_length.to_le_bytes());
        put::<40, 4, WAITING>(&mut waiting, header.message_count.to_le_bytes());
        BatchChecksum { hasher: None, waiting, used: FIELDS }
    }

    /// To be called before the first frame is added.
    pub(super) fn add_producer(&mut self, producer: Producer) {
        put::<FIELDS, 15, WAITING>(&mut self.waiting, producer.0);
        self.used = const { FIELDS + 15 };
    }

    #[inline]
    pub(super) fn add(&mut self, frame_checksum: u64) {
        if self.used > const { WAITING - 8 } {
            self.flush();
        }
        if let Some(place) = self.waiting.get_mut(self.used..).and_then(<[u8]>::first_chunk_mut) {
            *place = frame_checksum.to_le_bytes();
            self.used = self.used.saturating_add(8);
        }
    }

    /// Adds every frame of `blob`, which must consist of whole frames.
    pub(super) fn add_all(&mut self, blob: &[u8]) {
        let mut at = 0;
        while let Some(frame) = Frame::at(blob, at) {
            self.add(frame.checksum);
            at = frame.end;
        }
    }

    #[inline]
    pub(super) fn finish(mut self) -> u64 {
        let waiting = self.waiting.get(..self.used).unwrap_or_default();
        let Some(hasher) = &mut self.hasher else { return XxHash3_64::oneshot(waiting) };
        hasher.write(waiting);
        hasher.finish()
    }

    fn flush(&mut self) {
        let fresh = || RawHasher::new(SecretBuffer::default());
        let waiting = self.waiting.get(..self.used).unwrap_or_default();
        self.hasher.get_or_insert_with(fresh).write(waiting);
        self.used = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_of_any_number_of_frames_is_that_of_its_bytes_in_one_piece() {
        let header = BatchHeader {
            partition_id: 1,
            base_offset: 2,
            base_timestamp: 3,
            origin_timestamp: 4,
            batch_length: 5,
            batch_checksum: 6,
            message_count: 7,
        };
        let mut bytes: Vec<u8> = (1..=5u64).flat_map(u64::to_le_bytes).collect();
        bytes.extend(7u32.to_le_bytes());
        for count in 0..=3 * WAITING as u64 / 8 {
            let mut sum = BatchChecksum::new(&header);
            (0..count).for_each(|frame| sum.add(frame << 40));
            assert_eq!(sum.finish(), XxHash3_64::oneshot(&bytes), "{count}");
            bytes.extend((count << 40).to_le_bytes());
        }
    }
}
