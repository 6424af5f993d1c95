//! Builds a batch in place, message by message. The caller writes the payload and user headers
//! directly after the header of its message frame (one message with its header). Nothing is copied
//! when the batch is sealed, which is the final step that makes it ready to send.
//!
//! ```text
//! frame while unsealed: | 0 | id:16 | 0:8 | headers length:4 | payload length:4 | origin:8 | …
//! ```
//!
//! The batch's origin timestamp is that of its oldest message, which is unknown until the batch is
//! sealed. So an unsealed frame keeps its absolute origin timestamp in its reserved bytes. One
//! final pass numbers the frames, writes the timestamp deltas, and computes every checksum once.

use std::convert::Infallible;

use twox_hash::XxHash3_64;

use super::blob::{
    BATCH_HEADER_LEN, BatchChecksum, BatchHeader, FRAME_HEADER_LEN, Frame, unsealed_frame_header,
};
use super::layout::put;
use super::record::Relay;

/// A batch under construction.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    message_frames: Vec<u8>,
    timestamp_range: TimestampRange,
    /// The range of timestamps before the last message was added, so that the message can be taken
    /// out again.
    range_before_last_message: TimestampRange,
    count: u32,
    /// The byte index in the buffer at which the last message frame starts.
    last_frame_start: usize,
}

/// One message of an unsealed batch.
#[derive(Clone, Copy, Debug)]
pub struct UnsealedMessage<'a> {
    frame_bytes: &'a [u8],
    origin_timestamp_us: u64,
}

impl<'a> UnsealedMessage<'a> {
    /// The message's id.
    pub fn id(&self) -> u128 {
        self.parse_frame().map_or(0, |frame| frame.id)
    }

    /// Absolute origin timestamp, microseconds.
    pub fn origin_timestamp(&self) -> u64 {
        self.origin_timestamp_us
    }

    /// The message's payload.
    pub fn payload(&self) -> &'a [u8] {
        self.parse_frame().map_or(&[], |frame| frame.payload)
    }

    /// The user headers in Iggy's type-length-value encoding.
    pub fn user_headers(&self) -> &'a [u8] {
        self.parse_frame().map_or(&[], |frame| frame.user_headers)
    }

    fn parse_frame(&self) -> Option<Frame<'a>> {
        Frame::at(self.frame_bytes, 0)
    }
}

/// Why a message was not added to the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftOut<E> {
    /// The message is too large: a record with only this message would have at least this many
    /// bytes.
    TooLarge(usize),
    /// The closure that writes the message's payload returned this error.
    Declined(E),
}

/// A closure that writes a message: it appends the payload, then the user headers, and returns the
/// headers' length.
pub trait Body<E>: FnOnce(&mut Vec<u8>) -> Result<usize, LeftOut<E>> {}

impl<E, F: FnOnce(&mut Vec<u8>) -> Result<usize, LeftOut<E>>> Body<E> for F {}

/// The oldest and the newest origin timestamp in a batch.
#[derive(Clone, Copy, Debug)]
struct TimestampRange {
    oldest_us: u64,
    newest_us: u64,
}

impl Default for TimestampRange {
    /// An empty range. The timestamp of the first message becomes both the oldest and the newest.
    fn default() -> TimestampRange {
        TimestampRange { oldest_us: u64::MAX, newest_us: 0 }
    }
}

impl TimestampRange {
    fn extended_to(self, origin: u64) -> TimestampRange {
        TimestampRange {
            oldest_us: self.oldest_us.min(origin),
            newest_us: self.newest_us.max(origin),
        }
    }

    fn fits_timestamp_delta(self) -> bool {
        timestamp_delta_between(self.oldest_us, self.newest_us).is_some()
    }
}

impl BatchBuilder {
    /// An empty batch that reuses this buffer's capacity.
    pub fn in_buffer(mut buffer: Vec<u8>) -> BatchBuilder {
        buffer.clear();
        BatchBuilder { message_frames: buffer, ..BatchBuilder::default() }
    }

    /// The number of messages.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Whether the batch is empty.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The size of the sealed record: the batch header and the message frames, in bytes.
    pub fn record_len(&self) -> usize {
        BATCH_HEADER_LEN.saturating_add(self.message_frames.len())
    }

    /// The size of a record that would hold only the last message.
    pub fn last_len(&self) -> usize {
        BATCH_HEADER_LEN
            .saturating_add(self.message_frames.len().saturating_sub(self.last_frame_start))
    }

    /// The bytes that the last message added to the record. For the first, this includes the batch
    /// header.
    pub fn last_added(&self) -> usize {
        if self.count == 1 {
            self.last_len()
        } else {
            self.message_frames.len().saturating_sub(self.last_frame_start)
        }
    }

    /// The bytes that the messages add to another batch.
    pub(crate) fn frames_len(&self) -> usize {
        self.message_frames.len()
    }

    /// The capacity of the buffer.
    pub fn capacity(&self) -> usize {
        self.message_frames.capacity()
    }

    /// Whether a message of this origin timestamp can join: a batch spans at most 2^32 − 1 µs
    /// (71.6 minutes) and holds at most 2^32 − 1 messages.
    pub fn takes(&self, origin_timestamp: u64) -> bool {
        self.count < u32::MAX
            && self.timestamp_range.extended_to(origin_timestamp).fits_timestamp_delta()
    }

    /// Adds a message unless a record with only this message would exceed `most` bytes. The caller
    /// must check [`BatchBuilder::takes`] first. A refused message leaves the batch unchanged.
    #[inline(always)]
    pub fn add<E>(
        &mut self,
        id: u128,
        origin_timestamp: u64,
        most: usize,
        body: impl Body<E>,
    ) -> Result<(), LeftOut<E>> {
        let start = self.message_frames.len();
        let mut header = unsealed_frame_header(id, 0, 0, 0);
        put::<40, 8, 48>(&mut header, origin_timestamp.to_le_bytes());
        self.message_frames.extend_from_slice(&header);
        let headers =
            body(&mut self.message_frames).inspect_err(|_| self.message_frames.truncate(start))?;
        let frame = self.message_frames.get_mut(start..).unwrap_or_default();
        let size = BATCH_HEADER_LEN.saturating_add(frame.len());
        if size > most || write_frame_lengths(frame, headers).is_none() {
            self.message_frames.truncate(start);
            return Err(LeftOut::TooLarge(size));
        }
        self.account_for_message(start, origin_timestamp);
        Ok(())
    }

    /// Moves the last message into a batch of its own. Call this only right after that message was
    /// added.
    pub fn take_last(&mut self) -> BatchBuilder {
        let mut taken = BatchBuilder::default();
        if self.count == 0 {
            return taken;
        }
        if let Some(message) = self.message_at_byte(self.last_frame_start) {
            taken.account_for_message(0, message.origin_timestamp_us);
        }
        // Copy whichever part is smaller, because the last message may have 64 MiB.
        if self.last_frame_start < self.message_frames.len() / 2 {
            let head =
                self.message_frames.get(..self.last_frame_start).unwrap_or_default().to_vec();
            self.message_frames.drain(..self.last_frame_start);
            taken.message_frames = std::mem::replace(&mut self.message_frames, head);
        } else {
            taken.message_frames = self.message_frames.split_off(self.last_frame_start);
        }
        self.timestamp_range = self.range_before_last_message;
        self.count = self.count.saturating_sub(1);
        taken
    }

    /// Iterates over the batch's messages in order.
    pub fn messages(&self) -> impl Iterator<Item = UnsealedMessage<'_>> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let message = self.message_at_byte(at)?;
            at = at.saturating_add(message.frame_bytes.len());
            Some(message)
        })
    }

    /// Appends a copy of a message from another batch.
    pub fn push(&mut self, message: UnsealedMessage<'_>) {
        self.account_for_message(self.message_frames.len(), message.origin_timestamp_us);
        self.message_frames.extend_from_slice(message.frame_bytes);
    }

    /// Appends a copy of a whole batch, unless the two cannot be merged or the record would exceed
    /// `most` bytes.
    pub fn append(&mut self, other: &BatchBuilder, most: usize) -> bool {
        if other.is_empty() {
            return true;
        }
        let TimestampRange { oldest_us: oldest, newest_us: newest } = other.timestamp_range;
        let span = self.timestamp_range.extended_to(oldest).extended_to(newest);
        let fits = span.fits_timestamp_delta()
            && self.record_len().saturating_add(other.message_frames.len()) <= most;
        let Some(count) = self.count.checked_add(other.count).filter(|_| fits) else {
            return false;
        };
        self.last_frame_start = self.message_frames.len().saturating_add(other.last_frame_start);
        self.range_before_last_message = self.timestamp_range.extended_to(oldest);
        self.timestamp_range = span;
        self.count = count;
        self.message_frames.extend_from_slice(&other.message_frames);
        true
    }

    /// Makes room for a record of `record_len` bytes, and for no more.
    pub(crate) fn reserve(&mut self, record_len: usize) {
        self.message_frames.reserve_exact(record_len.saturating_sub(self.record_len()));
    }

    /// Copies the batch into a buffer of exactly its size. Also returns the old buffer, for reuse.
    pub fn compact(mut self) -> (BatchBuilder, Vec<u8>) {
        let exact = self.message_frames.as_slice().to_vec();
        let old = std::mem::replace(&mut self.message_frames, exact);
        (self, old)
    }

    /// Returns the buffer for reuse.
    pub fn into_buffer(self) -> Vec<u8> {
        self.message_frames
    }

    /// Writes the offset deltas, timestamp deltas and checksums; `None` if the batch is empty.
    pub fn seal(mut self) -> Option<Relay> {
        if self.is_empty() {
            return None;
        }
        let oldest = self.timestamp_range.oldest_us;
        let length = u64::try_from(self.record_len()).unwrap_or(u64::MAX);
        let mut header = BatchHeader {
            origin_timestamp: oldest,
            message_count: self.count,
            batch_length: length,
            ..BatchHeader::default()
        };
        let mut sum = BatchChecksum::new(&header);
        let mut delta = 0u32;
        let mut next = write_frame_deltas(&mut self.message_frames, delta, oldest);
        while let Some((frame, rest)) = next {
            // Write the header of the next message frame before hashing this one. The CPU stalls
            // when it reads bytes that were just written in smaller pieces, and this gives those
            // writes time to finish.
            delta = delta.saturating_add(1);
            next = write_frame_deltas(rest, delta, oldest);
            let (place, hashed) = frame.split_first_chunk_mut()?;
            let checksum = XxHash3_64::oneshot(hashed);
            *place = checksum.to_le_bytes();
            sum.add(checksum);
        }
        if delta != self.count {
            return None;
        }
        header.batch_checksum = sum.finish(&header, None);
        Some(Relay::sealed(self.message_frames.into(), header))
    }

    /// Updates the message count and the timestamp range for a message whose frame starts at byte
    /// `start` of the buffer.
    #[inline(always)]
    fn account_for_message(&mut self, start: usize, origin: u64) {
        self.range_before_last_message = self.timestamp_range;
        self.timestamp_range = self.timestamp_range.extended_to(origin);
        self.last_frame_start = start;
        self.count = self.count.saturating_add(1);
    }

    fn message_at_byte(&self, at: usize) -> Option<UnsealedMessage<'_>> {
        let frame = Frame::at(&self.message_frames, at)?;
        Some(UnsealedMessage { frame_bytes: frame.bytes, origin_timestamp_us: frame.reserved })
    }
}

/// Writes the lengths of the payload and of the user headers into the header of a message frame,
/// whose last `headers` bytes are the user headers. Returns `None` if a length exceeds 32 bits.
#[inline(always)]
fn write_frame_lengths(frame: &mut [u8], headers: usize) -> Option<()> {
    let (header, body) = frame.split_first_chunk_mut::<FRAME_HEADER_LEN>()?;
    let payload = body.len().checked_sub(headers)?;
    put::<32, 4, 48>(header, u32::try_from(headers).ok()?.to_le_bytes());
    put::<36, 4, 48>(header, u32::try_from(payload).ok()?.to_le_bytes());
    Some(())
}

/// Returns a [`Body`] closure that writes a message by copying this payload and these user headers.
pub fn copy_of(payload: &[u8], user_headers: &[u8]) -> impl Body<Infallible> {
    move |out| {
        out.extend_from_slice(payload);
        out.extend_from_slice(user_headers);
        Ok(user_headers.len())
    }
}

/// Writes the offset delta and the timestamp delta into the first message frame of `blob`, which
/// then lacks only its checksum. Returns that message frame and the bytes after it.
#[inline(always)]
fn write_frame_deltas(
    blob: &mut [u8],
    offset_delta: u32,
    oldest: u64,
) -> Option<(&mut [u8], &mut [u8])> {
    let (frame, rest) = blob.split_at_mut_checked(Frame::at(blob, 0)?.end)?;
    let header = frame.first_chunk_mut::<FRAME_HEADER_LEN>()?;
    let origin = u64::from_le_bytes(super::layout::get::<40, 8, 48>(header));
    let timestamp_delta = timestamp_delta_between(oldest, origin)?;
    put::<24, 4, 48>(header, offset_delta.to_le_bytes());
    put::<28, 4, 48>(header, timestamp_delta.to_le_bytes());
    put::<40, 8, 48>(header, [0; 8]);
    Some((frame, rest))
}

fn timestamp_delta_between(oldest: u64, newest: u64) -> Option<u32> {
    u32::try_from(newest.saturating_sub(oldest)).ok()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::record::{Message, Record, Verify, build_record, encode_header, scan};
    use super::*;

    fn write(batch: &mut BatchBuilder, message: &Message<'_>) {
        assert!(batch.takes(message.origin_timestamp));
        let body = copy_of(message.payload, message.user_headers);
        batch.add(message.id, message.origin_timestamp, usize::MAX, body).unwrap();
    }

    fn headers() -> Vec<u8> {
        let mut headers = Vec::new();
        assert!(encode_header(&mut headers, "lsn", "0/16B3748"));
        headers
    }

    fn messages(headers: &[u8]) -> [Message<'_>; 3] {
        [(1, 5_000, "first"), (0, 4_000, ""), (u128::MAX, 9_000, "third")].map(
            |(id, origin_timestamp, payload)| Message {
                id,
                origin_timestamp,
                payload: payload.as_bytes(),
                user_headers: if id == 0 { &[] } else { headers },
            },
        )
    }

    fn built(messages: &[Message<'_>]) -> BatchBuilder {
        let mut batch = BatchBuilder::default();
        messages.iter().for_each(|message| write(&mut batch, message));
        batch
    }

    fn one(relay: &Relay) -> Record {
        scan(&relay.stored(0, 0, 0), Verify::Full).unwrap().remove(0)
    }

    #[test]
    fn a_batch_built_in_place_is_the_one_built_from_a_list() {
        let headers = headers();
        let messages = messages(&headers);
        let listed = build_record(&messages).unwrap();
        let batch = built(&messages);
        assert_eq!((batch.count(), batch.record_len()), (3, listed.len()));
        let sealed = batch.seal().unwrap();
        assert_eq!(sealed.blob(), listed.blob());
        assert_eq!(sealed.header(), listed.header());
        assert!(BatchBuilder::default().seal().is_none());
    }

    #[test]
    fn a_message_that_is_left_out_leaves_no_trace() {
        let headers = headers();
        let messages = messages(&headers);
        let mut batch = built(&messages[..1]);
        let before = batch.record_len();
        let declined = batch.add(9, 1, usize::MAX, |out| {
            out.extend_from_slice(b"half");
            Err(LeftOut::Declined("why"))
        });
        assert_eq!(declined, Err(LeftOut::Declined("why")));
        let late = u64::from(u32::MAX) + 4_999;
        let size = BATCH_HEADER_LEN + FRAME_HEADER_LEN + 4;
        assert_eq!(
            batch.add(9, late, size - 1, copy_of(b"long", b"")),
            Err(LeftOut::TooLarge(size))
        );
        assert_eq!(BatchBuilder::default().add(9, late, size, copy_of(b"long", b"")), Ok(()));
        write(&mut batch, &messages[2]);
        assert_eq!(batch.count(), 2);
        assert!(batch.record_len() > before);
        let expected = build_record(&[messages[0], messages[2]]).unwrap();
        assert_eq!(batch.seal().unwrap().blob(), expected.blob(), "its time is forgotten too");
    }

    #[test]
    fn a_body_cut_below_the_message_is_refused_and_forgotten() {
        let mut batch = BatchBuilder::default();
        let cut = batch.add::<()>(1, 1, usize::MAX, |out| {
            out.clear();
            Ok(0)
        });
        assert!(cut.is_err());
        assert!(
            batch.add::<()>(1, 1, usize::MAX, |_| Ok(1)).is_err(),
            "headers that are not there"
        );
        assert!(batch.is_empty() && batch.seal().is_none());
    }

    #[test]
    fn the_last_message_can_leave_for_a_batch_of_its_own() {
        let headers = headers();
        let messages = messages(&headers);
        let mut batch = built(&messages);
        let taken = batch.take_last();
        assert_eq!((batch.count(), taken.count()), (2, 1));
        assert_eq!(taken.record_len(), built(&messages[2..]).record_len());
        for (batch, messages) in [(batch, &messages[..2]), (taken, &messages[2..])] {
            assert_eq!(batch.seal().unwrap().blob(), build_record(messages).unwrap().blob());
        }
        assert!(BatchBuilder::default().take_last().is_empty());
    }

    #[test]
    fn batches_join_and_fall_apart_message_by_message() {
        let headers = headers();
        let messages = messages(&headers);
        let whole = build_record(&messages).unwrap();
        let mut head = built(&messages[..1]);
        let tail = built(&messages[1..]);
        assert!(!head.append(&tail, whole.len() - 1), "too long together");
        assert_eq!(head.count(), 1);
        assert!(head.append(&tail, whole.len()));
        let last = head.messages().last().unwrap();
        let parts = (last.id(), last.origin_timestamp(), last.payload(), last.user_headers());
        assert_eq!(parts, (u128::MAX, 9_000, &b"third"[..], headers.as_slice()));
        let mut copy = BatchBuilder::in_buffer(vec![1, 2, 3]);
        head.messages().for_each(|message| copy.push(message));
        assert_eq!(copy.take_last().record_len(), head.last_len());
        copy.push(head.messages().nth(2).unwrap());
        assert_eq!(head.seal().unwrap().blob(), whole.blob());
        assert_eq!(copy.seal().unwrap().blob(), whole.blob());
    }

    #[test]
    fn a_batch_never_spans_more_than_its_distances_can_say() {
        let limit = u64::from(u32::MAX);
        let at = |origin_timestamp| Message { origin_timestamp, ..Message::default() };
        let mut batch = built(&[at(1_000)]);
        assert!(batch.takes(1_000 + limit) && !batch.takes(1_001 + limit));
        write(&mut batch, &at(1_000 + limit));
        assert!(batch.takes(1_000) && !batch.takes(999));
        assert!(!batch.append(&built(&[at(999)]), usize::MAX));
        assert!(batch.append(&built(&[at(1_001)]), usize::MAX));
        assert!(batch.append(&BatchBuilder::default(), 0));
        assert_eq!(one(&batch.seal().unwrap()).messages().last().unwrap().origin_timestamp, 1_001);
    }

    #[test]
    fn a_compact_copy_gives_its_buffer_back() {
        let mut batch = BatchBuilder::in_buffer(Vec::with_capacity(1 << 16));
        write(&mut batch, &Message { payload: b"x", ..Message::default() });
        let (small, buffer) = batch.compact();
        assert!(small.capacity() < 100 && buffer.capacity() == 1 << 16);
        let sealed: Bytes = small.seal().unwrap().blob().clone();
        assert_eq!(sealed.len(), 49);
    }
}
