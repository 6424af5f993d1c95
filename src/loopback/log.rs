//! The in-memory log of one partition. It stores whole batches (records), and finds them by offset.
//!
//! A record is stored as it arrived, except for the four header fields that the server assigns. A
//! poll returns records by reference. If it needs only a part of a record, it gets a new 256-byte
//! header with the same base offset, but with the length, count and batch checksum of that part.
//! The messages keep their offset deltas.
//!
//! Like a real server, the log assigns offsets from the header alone. It therefore accepts a batch
//! whose deltas do not start at 0, and is damaged by it in the same way.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;
use iggy_binary_protocol::batch::{BATCH_HEADER_SIZE, BatchHeader, BatchMessageHeader, BatchRef};
use twox_hash::XxHash3_64;

use super::producer::{Producer, batch_checksum, decode_header, encode_header};
use super::v0_10::Writers;

/// From this size on, the frames of a repeatedly appended batch are stored only once.
const SHARE_FROM: usize = 16 << 10;

/// A batch that passed every check and waits for its offsets.
#[derive(Clone, Debug)]
pub struct VerifiedBatch {
    /// Buffer that ends with the batch.
    buffer: Vec<u8>,
    /// Where the batch starts in `buffer`.
    start: usize,
    /// Header as sent.
    header: BatchHeader,
    producer: Option<Producer>,
    /// The offset deltas do not count from 0.
    misnumbered: bool,
    /// The frames' checksum fields, back to back: all that the batch checksum needs.
    checksums: Vec<u8>,
}

/// Why a batch is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// Header, lengths or reserved bytes are wrong.
    #[error("batch layout is not what its header says")]
    Layout,
    /// A message checksum does not match.
    #[error("message {index} does not match its checksum")]
    MessageChecksum {
        /// Position in the batch.
        index: u32,
    },
    /// The batch checksum does not match.
    #[error("batch does not match its checksum")]
    BatchChecksum,
}

/// A stored record.
#[derive(Clone, Debug)]
struct Record {
    base: u64,
    count: u32,
    timestamp: u64,
    /// Header and frames, or the header alone where the frames are those of other records too.
    bytes: Bytes,
    /// The shared frames, if they do not follow the header.
    shared: Bytes,
}

#[derive(Clone, Copy, Debug, Default)]
struct Segment {
    records: usize,
    bytes: u64,
    /// The append that fills a segment seals it, so retention can leave a log without messages.
    is_sealed: bool,
}

/// What a poll found.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// Records back to back.
    pub pieces: Vec<Bytes>,
    /// Messages in them.
    pub count: u32,
    /// Offset of the last one.
    pub last: Option<u64>,
}

/// The log of one partition.
#[derive(Clone, Debug, Default)]
pub struct Log {
    records: VecDeque<Record>,
    segments: VecDeque<Segment>,
    /// The offset of the next append.
    next: u64,
    /// The end that the server reports. It lies below `next` from a [`Crash`] to the next append.
    end: u64,
    messages: u64,
    bytes: u64,
    /// On 0.10, the metadata revision that created the partition.
    pub(super) incarnation: u64,
    pub(super) writers: Writers,
    /// On 0.9, the log of a deleted partition with the same ids, until the server has removed it.
    /// It answers the polls, and sends are refused.
    pub(super) awaiting_removal: Option<Box<Log>>,
}

/// An unclean stop of a single node of 0.9.0 or later. The node had reserved offsets ahead and
/// continues above them, so the log gets a hole and no offset is given out twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crash {
    /// Messages each partition loses at its end.
    pub lose_tail: u64,
    /// Offsets that are skipped beyond those already given out.
    pub skip: u64,
    /// `current_offset` keeps naming the last message before the crash, even if that was lost.
    pub keeps_current: bool,
}

impl Default for Crash {
    fn default() -> Crash {
        Crash { lose_tail: 0, skip: 65_536, keeps_current: false }
    }
}

impl VerifiedBatch {
    /// Checks the batch that fills `buffer` from `start` on: layout, both checksums.
    pub fn check(buffer: Vec<u8>, start: usize) -> Result<VerifiedBatch, BatchError> {
        let VerifiedBatch { buffer, header, producer, .. } =
            VerifiedBatch::trusted(buffer, start, 0)?;
        let blob = &buffer[start + BATCH_HEADER_SIZE..];
        let mut checksums = Vec::new();
        let mut at = 0;
        let mut index = 0;
        let mut misnumbered = false;
        while at < blob.len() {
            let frame = BatchMessageHeader::decode(&blob[at..]).map_err(|_| BatchError::Layout)?;
            let end = at + frame.total_size();
            let cover = blob.get(at + 8..end).ok_or(BatchError::Layout)?;
            if XxHash3_64::oneshot(cover) != frame.checksum {
                return Err(BatchError::MessageChecksum { index });
            }
            checksums.extend_from_slice(&frame.checksum.to_le_bytes());
            misnumbered |= frame.offset_delta != index;
            at = end;
            index += 1;
        }
        if index != header.message_count {
            return Err(BatchError::Layout);
        }
        if batch_checksum(&header, producer, &checksums) != header.batch_checksum {
            return Err(BatchError::BatchChecksum);
        }
        Ok(VerifiedBatch { buffer, start, header, producer, misnumbered, checksums })
    }

    /// Like `check`, but reads only the header, for a log that stores nothing. `beyond` is the
    /// number of the batch's bytes that are not in `buffer`.
    pub fn trusted(
        buffer: Vec<u8>,
        start: usize,
        beyond: usize,
    ) -> Result<VerifiedBatch, BatchError> {
        let batch = buffer.get(start..).ok_or(BatchError::Layout)?;
        let (header, producer) = decode_header(batch).ok_or(BatchError::Layout)?;
        let length = batch.len().saturating_add(beyond) as u64;
        if header.batch_length != length || header.message_count == 0 {
            return Err(BatchError::Layout);
        }
        Ok(VerifiedBatch {
            buffer,
            start,
            header,
            producer,
            misnumbered: false,
            checksums: Vec::new(),
        })
    }

    /// The same messages with a producer section; `None` if its numbers are out of range.
    pub fn with_producer(self, producer: Producer) -> Option<VerifiedBatch> {
        producer.is_valid().then_some(VerifiedBatch { producer: Some(producer), ..self })
    }

    pub(super) fn producer(&self) -> Option<Producer> {
        self.producer
    }

    pub(super) fn is_misnumbered(&self) -> bool {
        self.misnumbered
    }

    /// Messages in the batch.
    pub fn count(&self) -> u32 {
        self.header.message_count
    }

    /// Origin timestamps of its messages.
    pub fn origins(&self) -> Vec<u64> {
        let blob = self.buffer.get(self.start + BATCH_HEADER_SIZE..).unwrap_or_default();
        let messages = BatchRef::new(self.header, blob).iter_with_offsets();
        let first = self.header.origin_timestamp;
        messages.map(|at| first + u64::from(at.message.header.timestamp_delta)).collect()
    }
}

impl Log {
    /// Appends and returns the first offset. `segment_bytes` is where a segment is full.
    pub fn append(
        &mut self,
        batch: VerifiedBatch,
        partition: u32,
        now: u64,
        segment_bytes: u64,
    ) -> u64 {
        let header = self.stamped(&batch, partition, now);
        let VerifiedBatch { mut buffer, start, producer, .. } = batch;
        encode_header(&header, producer, &mut buffer[start..]);
        self.push(Bytes::from(buffer).slice(start..), Bytes::new(), &header, segment_bytes);
        header.base_offset
    }

    /// Appends the same batch `copies` times. Frames above [`SHARE_FROM`] bytes are kept once.
    pub fn append_copies(
        &mut self,
        batch: &VerifiedBatch,
        partition: u32,
        now: u64,
        segment_bytes: u64,
        copies: u64,
    ) {
        let frames = &batch.buffer[batch.start + BATCH_HEADER_SIZE..];
        if frames.len() < SHARE_FROM {
            (0..copies).for_each(|_| {
                self.append(batch.clone(), partition, now, segment_bytes);
            });
            return;
        }
        let shared = Bytes::copy_from_slice(frames);
        for _ in 0..copies {
            let header = self.stamped(batch, partition, now);
            self.push(encoded(&header, batch.producer), shared.clone(), &header, segment_bytes);
        }
    }

    /// The header that a batch gets here.
    fn stamped(&self, batch: &VerifiedBatch, partition: u32, now: u64) -> BatchHeader {
        let mut header = batch.header;
        header.partition_id = u64::from(partition);
        header.base_offset = self.next;
        // Append times only rise, as on the real server, because timestamp polls search them.
        header.base_timestamp = self.records.back().map_or(now, |it| now.max(it.timestamp + 1));
        header.batch_checksum = batch_checksum(&header, batch.producer, &batch.checksums);
        header
    }

    /// Gives out offsets for a batch and forgets it. A sole message at offset 0 is kept until the
    /// next append, because the log would otherwise answer exactly like one that was purged.
    pub(super) fn discard(&mut self, batch: VerifiedBatch, partition: u32, now: u64) -> u64 {
        let is_verified = !batch.checksums.is_empty();
        if self.next == 0 && batch.count() == 1 && is_verified {
            return self.append(batch, partition, now, u64::MAX);
        }
        self.retain_from(self.next);
        self.skip(batch.count())
    }

    /// Gives out offsets for messages that are forgotten at once.
    pub fn skip(&mut self, count: u32) -> u64 {
        let base = self.next;
        self.next += u64::from(count);
        self.end = self.next;
        base
    }

    /// At most `count` messages from `from` on.
    pub fn read(&self, from: u64, count: u32) -> Found {
        self.read_within(from, count, u64::MAX).0
    }

    /// The same in at most `bytes` of records, and whether that limit left messages out.
    pub(super) fn read_within(&self, from: u64, count: u32, mut bytes: u64) -> (Found, bool) {
        let mut found = Found::default();
        let first = self.records.partition_point(|record| record.next() <= from);
        for record in self.records.range(first..) {
            let left = count - found.count;
            if left == 0 {
                break;
            }
            if record.base >= from && record.count <= left && record.len() <= bytes {
                found.pieces.push(record.bytes.clone());
                found.pieces.extend((!record.shared.is_empty()).then(|| record.shared.clone()));
                found.count += record.count;
                found.last = Some(record.next() - 1);
                bytes -= record.len();
                continue;
            }
            let tight = record.len() > bytes;
            if let Some(cut) = record.cut(from, left, bytes) {
                bytes -= (cut.header.len() + cut.blob.len()) as u64;
                found.pieces.extend([cut.header, cut.blob]);
                found.count += cut.count;
                found.last = Some(cut.last);
            }
            if tight && found.count < count && found.last < Some(record.next() - 1) {
                return (found, true);
            }
        }
        (found, false)
    }

    /// The log as seen on a node that lags by `lag` messages.
    pub fn without_last(&self, lag: u64) -> Cow<'_, Log> {
        if lag == 0 {
            return Cow::Borrowed(self);
        }
        let mut seen = self.clone();
        seen.lose_tail(lag);
        Cow::Owned(seen)
    }

    /// Offset of the first message whose record was appended at or after `timestamp`.
    pub fn offset_at(&self, timestamp: u64) -> u64 {
        let first = self.records.partition_point(|record| record.timestamp < timestamp);
        self.records.get(first).map_or(self.next, |record| record.base)
    }

    /// How many messages were appended after `timestamp`.
    pub(super) fn appended_after(&self, timestamp: u64) -> u64 {
        let later = self.records.iter().rev().take_while(|record| record.timestamp > timestamp);
        later.map(|record| u64::from(record.count)).sum()
    }

    /// First offset still there; [`Log::next`] when empty.
    pub fn earliest(&self) -> u64 {
        self.records.front().map_or(self.next, |record| record.base)
    }

    /// Offset of the next append.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The end as the server reports it: [`Log::next`], unless a skip is pending.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The offset after the last stored message; [`Log::end`] when there is none.
    pub fn stored_end(&self) -> u64 {
        self.records.back().map_or(self.end, Record::next)
    }

    /// Offset of the last message as the server reports it: 0 when nothing was ever appended.
    pub fn current(&self) -> u64 {
        self.end.saturating_sub(1)
    }

    /// Messages stored.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Bytes stored.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The sealed segments and the active one, which may be empty.
    pub fn segments(&self) -> u32 {
        let sealed = self.segments.len() - usize::from(self.has_open_segment());
        u32::try_from(sealed + 1).unwrap_or(u32::MAX)
    }

    fn has_open_segment(&self) -> bool {
        self.segments.back().is_some_and(|segment| !segment.is_sealed)
    }

    /// Append time of the oldest record.
    pub fn oldest_timestamp(&self) -> Option<u64> {
        self.records.front().map(|record| record.timestamp)
    }

    /// Drops up to `count` sealed segments, oldest first, and says how many went.
    pub fn drop_segments(&mut self, count: u32) -> u32 {
        let dropped = count.min(self.segments() - 1);
        for segment in self.segments.drain(..dropped as usize) {
            let records = self.records.drain(..segment.records);
            self.messages -= records.map(|record| u64::from(record.count)).sum::<u64>();
            self.bytes -= segment.bytes;
        }
        dropped
    }

    /// Serves `DeleteSegments`, which drops up to `count` sealed segments, oldest first.
    ///
    /// The server turns the count into the last offset to delete, and takes offset 0 to mean that
    /// there is nothing to delete. A segment that ends at offset 0 is therefore deleted only
    /// together with a later one, or by retention.
    pub(super) fn delete_segments_on_request(&mut self, count: u32) {
        let segments = self.segments.iter().take(count.min(self.segments() - 1) as usize);
        let records: usize = segments.map(|segment| segment.records).sum();
        let last = records.checked_sub(1).map(|index| &self.records[index]);
        if last.is_some_and(|record| record.next() > 1) {
            self.drop_segments(count);
        }
    }

    /// Drops every record that lies wholly below `offset`, wherever segments end.
    pub fn retain_from(&mut self, offset: u64) {
        while self.records.front().is_some_and(|record| record.next() <= offset) {
            let record = self.records.pop_front().expect("the front was just seen");
            let segment = self.segments.front_mut().expect("a record lies in a segment");
            segment.records -= 1;
            segment.bytes -= record.len();
            self.bytes -= record.len();
            self.messages -= u64::from(record.count);
            if segment.records == 0 {
                self.segments.pop_front();
            }
        }
    }

    /// Forgets the last `count` messages, as a crash before a flush does; their offsets are given
    /// out again.
    pub fn lose_tail(&mut self, count: u64) {
        let mut left = count;
        let mut end = self.end;
        while let Some(record) = self.records.pop_back_if(|_| left > 0) {
            let segment = self.segments.back_mut().expect("a record lies in a segment");
            segment.is_sealed = false;
            segment.records -= 1;
            segment.bytes -= record.len();
            self.bytes -= record.len();
            self.messages -= u64::from(record.count);
            if segment.records == 0 {
                self.segments.pop_back();
            }
            let keep = record.count.saturating_sub(u32::try_from(left).unwrap_or(u32::MAX));
            left -= u64::from(record.count - keep);
            end = record.base;
            if let Some(cut) = record.cut(record.base, keep, u64::MAX).filter(|_| keep > 0) {
                let bytes = Bytes::from([cut.header, cut.blob].concat());
                let (header, _) = decode_header(&bytes).expect("a cut keeps the layout");
                self.push(bytes, Bytes::new(), &header, u64::MAX);
            }
        }
        if count > 0 {
            self.end = self.records.back().map_or(end.saturating_sub(left), Record::next);
            self.next = self.end;
            self.writers.truncate(self.end);
        }
    }

    /// Loses the tail, if any, and makes the next append skip offsets.
    pub fn crash(&mut self, crash: Crash) {
        let next = self.next;
        let end = self.end;
        let lost = crash.lose_tail.min(self.messages);
        self.lose_tail(lost);
        if lost > 0 && self.messages == 0 {
            self.end = 0;
        }
        // The first reservation of an unused partition begins at 1.
        self.next = next.max(1) + crash.skip;
        if crash.keeps_current {
            self.end = end;
        }
    }

    /// Lets a deleted partition answer the polls of this one, or ends that with `None`.
    #[cfg(test)]
    pub(crate) fn set_awaiting_removal(&mut self, deleted: Option<Log>) {
        self.awaiting_removal = deleted.map(Box::new);
    }

    /// Back to empty: offsets start at 0.
    pub fn clear(&mut self) {
        *self = Log { incarnation: self.incarnation, ..Log::default() };
    }

    fn push(&mut self, bytes: Bytes, shared: Bytes, header: &BatchHeader, segment_bytes: u64) {
        if !self.has_open_segment() {
            self.segments.push_back(Segment::default());
        }
        let segment = self.segments.back_mut().expect("pushed above when missing");
        segment.records += 1;
        segment.bytes += header.batch_length;
        segment.is_sealed = segment.bytes >= segment_bytes;
        self.bytes += header.batch_length;
        self.next = header.base_offset + u64::from(header.message_count);
        self.end = self.next;
        self.messages += u64::from(header.message_count);
        self.records.push_back(Record {
            base: header.base_offset,
            count: header.message_count,
            timestamp: header.base_timestamp,
            bytes,
            shared,
        });
    }
}

struct Cut {
    header: Bytes,
    blob: Bytes,
    count: u32,
    last: u64,
}

impl Record {
    fn next(&self) -> u64 {
        self.base + u64::from(self.count)
    }

    fn frames(&self) -> Bytes {
        match self.shared.is_empty() {
            true => self.bytes.slice(BATCH_HEADER_SIZE..),
            false => self.shared.clone(),
        }
    }

    /// Bytes of header and frames, wherever they are.
    fn len(&self) -> u64 {
        (self.bytes.len() + self.shared.len()) as u64
    }

    /// The first `limit` messages with an offset of at least `from`, as a record of at most
    /// `bytes`. It keeps the producer section of the whole.
    fn cut(&self, from: u64, limit: u32, bytes: u64) -> Option<Cut> {
        let (mut header, producer) = decode_header(&self.bytes).expect("checked at the append");
        let frames = self.frames();
        let batch = BatchRef::new(header, &frames);
        let offset = |delta: u32| self.base + u64::from(delta);
        let wanted =
            batch.iter_with_offsets().filter(|at| offset(at.message.header.offset_delta) >= from);
        let mut wanted = (1..=limit).zip(wanted).peekable();
        let start = wanted.peek()?.1.start;
        let fitting =
            wanted.take_while(|(_, at)| (BATCH_HEADER_SIZE + at.end - start) as u64 <= bytes);
        let (count, end) = fitting.last()?;
        let blob = frames.slice(start..end.end);
        let last = offset(end.message.header.offset_delta);
        header.batch_length = (BATCH_HEADER_SIZE + blob.len()) as u64;
        header.message_count = count;
        let mut checksums = Vec::with_capacity(8 * count as usize);
        for message in &BatchRef::new(header, &blob) {
            checksums.extend_from_slice(&message.header.checksum.to_le_bytes());
        }
        header.batch_checksum = batch_checksum(&header, producer, &checksums);
        Some(Cut { header: encoded(&header, producer), blob, count, last })
    }
}

fn encoded(header: &BatchHeader, producer: Option<Producer>) -> Bytes {
    let mut bytes = vec![0; BATCH_HEADER_SIZE];
    encode_header(header, producer, &mut bytes);
    bytes.into()
}

#[cfg(test)]
mod tests;
