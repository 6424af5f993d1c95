//! The byte layout of a batch and its checksums. Each field is given as `position name:length`.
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
//! A frame's checksum is the XXH3-64 of the frame from byte 8 on. The batch checksum is the XXH3-64
//! of the first five header fields, the message count, the producer section without its padding if
//! there is one, and the checksums of all frames in order.

use twox_hash::XxHash3_64;

use super::checksum::{self, Lanes};
use super::layout::{get, put, wide};

/// Length of a batch header.
pub(super) const BATCH_HEADER_LEN: usize = 256;
/// Length of a frame header.
pub(super) const FRAME_HEADER_LEN: usize = 48;

const PRODUCER_AT: usize = 52;

/// The part of a batch header that identifies an idempotent producer, as the batch checksum covers
/// it. A mirror never forwards it: the destination would attribute the batch to that producer, and
/// refuse it or drop it as a duplicate.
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

    /// Reads the header's producer section. If a reserved byte is not zero, returns its position as
    /// the error.
    #[inline]
    pub(super) fn producer(h: &[u8; BATCH_HEADER_LEN]) -> Result<Option<Producer>, usize> {
        // First test all bytes without a branch. Most records have no producer section, and a loop
        // that can end early is slower.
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

/// The frame of one message, borrowed from a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<'a> {
    /// The whole frame, from its checksum to the end of the user headers.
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
    #[inline]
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

    /// The bytes that its checksum covers.
    #[inline]
    pub(super) fn input(&self) -> &'a [u8] {
        self.bytes.get(8..).unwrap_or_default()
    }
}

/// Rewrites the offset and timestamp deltas of frames for another batch, and updates their
/// checksums. A checksum that was wrong stays wrong, so damage is not hidden.
pub(super) struct Renumber<'a> {
    /// The offset delta of the first frame.
    pub(super) first: u32,
    /// What is added to each timestamp delta.
    pub(super) later: u32,
    /// The saved checksum state of these frames, possibly followed by that of later ones. It is
    /// empty if the frames were not verified.
    pub(super) lanes: &'a [Lanes],
}

impl Renumber<'_> {
    /// Renumbers the frames in place, and adds their new checksums to `sum`. Returns the length of
    /// the last frame.
    #[inline]
    pub(super) fn apply(mut self, mut blob: &mut [u8], sum: &mut BatchChecksum) -> usize {
        let mut last = 0;
        while let Some(Frame { end, checksum: stored, timestamp_delta, .. }) = Frame::at(blob, 0) {
            let (frame, rest) = blob.split_at_mut(end);
            let (place, input) = frame.split_at_mut(8);
            let timestamp_delta = timestamp_delta.saturating_add(self.later);
            let deltas = u64::from(self.first) | u64::from(timestamp_delta) << 32;
            let kept = self.lanes.split_off(..checksum::blocks(input.len()));
            let updated = checksum::update(input, stored, deltas, kept);
            place.copy_from_slice(&updated.to_le_bytes());
            sum.add(updated);
            blob = rest;
            last = end;
            self.first = self.first.wrapping_add(1);
        }
        last
    }
}

/// A frame header without its checksum and its offset delta.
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

/// The input of a batch checksum: room for the header's fields, then the frames' checksums.
#[derive(Debug, Default)]
pub(super) struct BatchChecksum(Vec<[u8; 8]>);

/// The length of the header fields that the checksum covers. The next constant is the room for them
/// and a producer section, in 64-bit words.
const FIELDS: usize = 44;
const ROOM: usize = 8;

impl BatchChecksum {
    pub(super) fn new(header: &BatchHeader) -> BatchChecksum {
        let mut sum = BatchChecksum::default();
        sum.restart(header);
        sum
    }

    /// Starts the checksum of a batch. The header's length must have been validated, because it
    /// sizes an allocation.
    #[inline]
    pub(super) fn restart(&mut self, header: &BatchHeader) {
        let most = usize::try_from(header.batch_length).unwrap_or(0) / FRAME_HEADER_LEN;
        self.0.clear();
        self.0.reserve(ROOM + most.min(wide(header.message_count)));
        self.0.extend_from_slice(&[[0; 8]; ROOM]);
    }

    #[inline]
    pub(super) fn add(&mut self, frame_checksum: u64) {
        self.0.push(frame_checksum.to_le_bytes());
    }

    /// Adds every frame of `blob`, which must consist of whole frames.
    pub(super) fn add_all(&mut self, blob: &[u8]) {
        let mut at = 0;
        while let Some(frame) = Frame::at(blob, at) {
            self.add(frame.checksum);
            at = frame.end;
        }
    }

    /// Returns the batch checksum of this header and the frames that were added.
    #[inline]
    pub(super) fn finish(&mut self, header: &BatchHeader, producer: Option<Producer>) -> u64 {
        let section = producer.as_ref().map_or(&[][..], |producer| &producer.0);
        let input = &mut self.0.as_flattened_mut()[8 * ROOM - FIELDS - section.len()..];
        let Some((fields, rest)) = input.split_first_chunk_mut::<FIELDS>() else { return 0 };
        put::<0, 8, FIELDS>(fields, header.partition_id.to_le_bytes());
        put::<8, 8, FIELDS>(fields, header.base_offset.to_le_bytes());
        put::<16, 8, FIELDS>(fields, header.base_timestamp.to_le_bytes());
        put::<24, 8, FIELDS>(fields, header.origin_timestamp.to_le_bytes());
        put::<32, 8, FIELDS>(fields, header.batch_length.to_le_bytes());
        put::<40, 4, FIELDS>(fields, header.message_count.to_le_bytes());
        rest[..section.len()].copy_from_slice(section);
        XxHash3_64::oneshot(input)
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
        for count in 0..200 {
            let mut sum = BatchChecksum::new(&header);
            (0..count).for_each(|frame| sum.add(frame << 40));
            assert_eq!(sum.finish(&header, None), XxHash3_64::oneshot(&bytes), "{count}");
            bytes.extend((count << 40).to_le_bytes());
        }
    }
}
