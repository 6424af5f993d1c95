//! Validates the records of a poll reply in one pass, which can follow the bytes as they arrive.
//! [`super::record`] has the rules.

use std::ops::Range;

use super::blob::{BATCH_HEADER_LEN, BatchChecksum, BatchHeader, Frame, Producer};
use super::checksum::{self, Lanes};
use super::record::{RecordError, Verify};
use super::v08;

/// A record that was validated in place.
#[derive(Debug)]
pub(super) struct CheckedRecord {
    pub(super) header: BatchHeader,
    /// The position of the record's frames in the reply.
    pub(super) frames: Range<usize>,
    pub(super) first_delta: u32,
    /// The position of the last frame, counted from the start of the first.
    pub(super) last: usize,
    /// The largest timestamp delta.
    pub(super) max_timestamp_delta: u32,
}

impl CheckedRecord {
    /// Absolute offset of the first message.
    pub(super) fn first_offset(&self) -> u64 {
        self.header.base_offset.saturating_add(u64::from(self.first_delta))
    }

    /// The offset after the last message.
    pub(super) fn next_offset(&self) -> u64 {
        self.first_offset().saturating_add(u64::from(self.header.message_count))
    }
}

/// A record that has arrived only in part, and how far it is validated.
#[derive(Debug)]
struct PartialRecord {
    record: CheckedRecord,
    producer: Option<Producer>,
    /// The number of frames that are validated. The next field is their length in bytes.
    count: u32,
    len: usize,
}

/// The pass over the records of one reply.
#[derive(Debug)]
pub(super) struct RecordChecker {
    verify: Verify,
    /// The total length of the records, including those that have not arrived yet.
    len: usize,
    /// The position of the next record. The next field is the offset to name in the error if that
    /// record is unreadable.
    at: usize,
    expected: u64,
    walk: Option<PartialRecord>,
    /// Collects the checksums of the latest record's frames, from which its batch checksum is
    /// computed.
    pub(super) sum: BatchChecksum,
}

#[cold]
fn refuse<T>(offset: u64, why: String) -> Result<T, RecordError> {
    Err(RecordError { offset, why })
}

impl RecordChecker {
    pub(super) fn new(len: usize, verify: Verify) -> RecordChecker {
        RecordChecker { verify, len, at: 0, expected: 0, walk: None, sum: BatchChecksum::default() }
    }

    /// Continues to validate the bytes that have `arrived`, and returns the next record once it is
    /// complete. `keep` receives the intermediate checksum state of every verified frame.
    #[inline]
    pub(super) fn next(
        &mut self,
        arrived: &[u8],
        keep: impl FnMut(Lanes),
    ) -> Result<Option<CheckedRecord>, RecordError> {
        let header_end = self.at.saturating_add(BATCH_HEADER_LEN).min(self.len);
        if self.at == self.len || arrived.len() < header_end {
            return Ok(None);
        }
        let mut walk = match self.walk.take() {
            Some(walk) => walk,
            None => self.begin(arrived)?,
        };
        let Range { start, end } = walk.record.frames;
        self.add_frames(&mut walk, &arrived[start..end.min(arrived.len())], keep)?;
        if arrived.len() < end {
            self.walk = Some(walk);
            return Ok(None);
        }
        self.finish(walk).map(Some)
    }

    #[inline]
    fn begin(&mut self, arrived: &[u8]) -> Result<PartialRecord, RecordError> {
        let have = self.len - self.at;
        let Some(h) = arrived[self.at..].first_chunk::<BATCH_HEADER_LEN>() else {
            let why = format!("its header is truncated: need 256 bytes, have {have}");
            return refuse(self.expected, why);
        };
        let header = BatchHeader::read(h);
        let base = header.base_offset;
        let producer = match BatchHeader::producer(h) {
            Ok(producer) => producer,
            Err(byte) => return refuse(base, format!("reserved header byte {byte} is not zero")),
        };
        let length = usize::try_from(header.batch_length).unwrap_or(usize::MAX);
        if length < BATCH_HEADER_LEN {
            return refuse(base, format!("its length is {length}, expected at least 256 bytes"));
        }
        if length > have {
            return refuse(base, format!("it is truncated: need {length} bytes, have {have}"));
        }
        if header.message_count == 0 {
            return refuse(base, describe_empty(&header).to_owned());
        }
        self.sum.restart(&header);
        let frames = self.at + BATCH_HEADER_LEN..self.at + length;
        let record =
            CheckedRecord { header, frames, first_delta: 0, last: 0, max_timestamp_delta: 0 };
        Ok(PartialRecord { record, producer, count: 0, len: 0 })
    }

    /// Validates the frames that are complete in `blob` and were not validated before.
    #[inline]
    fn add_frames(
        &mut self,
        walk: &mut PartialRecord,
        blob: &[u8],
        mut keep: impl FnMut(Lanes),
    ) -> Result<(), RecordError> {
        let PartialRecord { record, count, len, .. } = walk;
        while *count < record.header.message_count
            && let Some(frame) = Frame::at(blob, *len)
        {
            if *count == 0 {
                record.first_delta = frame.offset_delta;
            }
            let expected = count.saturating_add(record.first_delta);
            let offset = || record.header.base_offset.saturating_add(expected.into());
            if frame.offset_delta != expected {
                let seen = frame.offset_delta;
                let why = format!("offset deltas do not count up: saw {seen}, expected {expected}");
                return refuse(offset(), why);
            }
            if frame.reserved != 0 {
                return refuse(offset(), "reserved frame bytes are not zero".to_owned());
            }
            if self.verify == Verify::Full {
                let seen = frame.checksum;
                let computed = checksum::compute(frame.input(), &mut keep);
                if computed != seen {
                    return mismatch(offset(), "message", seen, computed);
                }
            }
            self.sum.add(frame.checksum);
            record.max_timestamp_delta = record.max_timestamp_delta.max(frame.timestamp_delta);
            record.last = *len;
            *len = frame.end;
            *count += 1;
        }
        Ok(())
    }

    #[inline]
    fn finish(&mut self, walk: PartialRecord) -> Result<CheckedRecord, RecordError> {
        let PartialRecord { record, producer, count, len } = walk;
        let header = &record.header;
        let offset = record.first_offset();
        let left = record.frames.len() - len;
        if count < header.message_count {
            let why = format!(
                "message {count} of {} is truncated, {left} bytes left",
                header.message_count
            );
            return refuse(offset.saturating_add(count.into()), why);
        }
        if left > 0 {
            return refuse(offset, format!("{left} bytes after its last message"));
        }
        if self.verify == Verify::Full {
            let computed = self.sum.finish(header, producer);
            if computed != header.batch_checksum {
                return mismatch(offset, "batch", header.batch_checksum, computed);
            }
        }
        let first = header.base_offset.checked_add(record.first_delta.into());
        let Some(next) = first.and_then(|first| first.checked_add(count.into())) else {
            return refuse(header.base_offset, "its offsets pass the end of 64 bits".to_owned());
        };
        self.at = record.frames.end;
        self.expected = next;
        Ok(record)
    }
}

#[cold]
fn describe_empty(header: &BatchHeader) -> &'static str {
    match v08::is_placeholder(header) {
        true => "the message is damaged on the server, which does not return it",
        false => "it holds no message",
    }
}

#[cold]
fn mismatch<T>(offset: u64, of: &str, seen: u64, computed: u64) -> Result<T, RecordError> {
    refuse(offset, format!("{of} checksum: saw {seen:016x}, computed {computed:016x}"))
}
