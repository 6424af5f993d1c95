//! Validates a poll reply and turns it into a [`Run`]. The same pass builds an index with
//! everything that merging will need, so that no payload is read a second time.

use bytes::{Buf, Bytes, BytesMut};

use super::{Run, SMALL_RECORD, TrailingRecord, UnsentRecord};
use crate::iggy_wire::blob::BATCH_HEADER_LEN;
use crate::iggy_wire::check::{CheckedRecord, RecordChecker};
use crate::iggy_wire::checksum::Lanes;
use crate::iggy_wire::command::Polled;
use crate::iggy_wire::record::{RecordError, Verify};

/// A reply above this size is validated while it arrives, in pieces of this size, which fit a
/// core's cache.
pub(crate) const PIECE: usize = 256 * 1024;

/// The index entry of one record. Lengths have 32 bits, like that of a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordEntry {
    pub origin_timestamp: u64,
    pub count: u32,
    /// An upper bound for the timestamp deltas of the record's messages.
    pub max_timestamp_delta: u32,
    /// The length of the record's frames, in bytes.
    pub len: u32,
    /// The index in [`RunIndex::lanes`] at which the saved checksum state of the record's frames
    /// begins.
    pub lanes_at: u32,
}

/// What is precomputed for a large record, so that it can be sent whole without another pass over
/// its frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct PrecomputedChecksum {
    pub first_offset: u64,
    /// The batch checksum of the outgoing header.
    pub checksum: u64,
    /// The length of the record's last frame, in bytes.
    pub last: usize,
}

/// The index of a run: what it knows about its records without reading them again.
#[derive(Debug, Default)]
pub(super) struct RunIndex {
    /// The records after the first.
    pub later: Vec<RecordEntry>,
    /// The precomputed checksums of the records above [`SMALL_RECORD`], in offset order. Smaller
    /// records are usually merged, which needs a new checksum anyway.
    pub precomputed: Vec<PrecomputedChecksum>,
    /// The intermediate checksum state of the frames, with which renumbering updates a checksum
    /// without reading the payload. It is empty if the checksums were not verified.
    pub lanes: Vec<Lanes>,
}

impl RunIndex {
    /// The memory that the index takes, in bytes.
    pub fn size(&self) -> usize {
        size_of_val(&*self.later) + size_of_val(&*self.precomputed) + size_of_val(&*self.lanes)
    }
}

/// A pass over the records of a reply. It validates all of them, and indexes those before the first
/// gap in the offsets.
#[derive(Debug)]
pub(crate) struct Scan {
    checker: RecordChecker,
    index: RunIndex,
    /// The index in [`RunIndex::lanes`] at which the entries of the next record will begin.
    lanes_at: usize,
    first: Option<UnsentRecord>,
    last: Option<TrailingRecord>,
    second_last: Option<TrailingRecord>,
    /// The offset after the last indexed record. `end` is the position in the reply at which that
    /// record ends.
    next_offset: u64,
    end: usize,
    /// The number of messages in all records, indexed or not.
    messages: u64,
}

/// A scan that the driver made while the reply arrived. It is valid only for the buffer in
/// `records`.
#[derive(Debug)]
pub(crate) struct Scanned {
    pub records: Bytes,
    pub scan: Scan,
}

impl Scan {
    /// Starts a pass over `len` bytes of records.
    pub fn new(len: usize, verify: Verify) -> Scan {
        Scan {
            checker: RecordChecker::new(len, verify),
            index: RunIndex::default(),
            lanes_at: 0,
            first: None,
            last: None,
            second_last: None,
            next_offset: 0,
            end: 0,
            messages: 0,
        }
    }

    /// Validates the records that have become complete. `arrived` is everything so far, from the
    /// first byte of the first record. After an error, the scan must be discarded.
    pub fn advance(&mut self, arrived: &[u8]) -> Result<(), RecordError> {
        while let Some(record) = self.checker.next(arrived, |lanes| self.index.lanes.push(lanes))? {
            let is_next = record.frames.start == self.end + BATCH_HEADER_LEN
                && (self.first.is_none() || record.first_offset() == self.next_offset);
            if is_next {
                self.add_to_index(&record);
            }
            self.messages = self.messages.saturating_add(record.header.message_count.into());
        }
        Ok(())
    }

    fn add_to_index(&mut self, record: &CheckedRecord) {
        let len = record.frames.len();
        let first_offset = record.first_offset();
        let origin_timestamp = record.header.origin_timestamp;
        let count = record.header.message_count;
        let lanes_at = std::mem::replace(&mut self.lanes_at, self.index.lanes.len());
        let [lanes_at, short_len] =
            [lanes_at, len].map(|value| u32::try_from(value).unwrap_or(u32::MAX));
        let max_timestamp_delta = record.max_timestamp_delta;
        let entry =
            RecordEntry { origin_timestamp, count, max_timestamp_delta, len: short_len, lanes_at };
        match self.first {
            None => self.first = Some(UnsentRecord::new(first_offset, entry, 0)),
            Some(_) => self.index.later.push(entry),
        }
        let frame = len - record.last;
        // A record without its first messages will be renumbered, so a precomputed checksum would
        // be wrong.
        if len > SMALL_RECORD && record.first_delta == 0 {
            let checksum = self.checker.sum.finish(&record.header.onward(), None);
            self.index.precomputed.push(PrecomputedChecksum {
                first_offset,
                checksum,
                last: frame,
            });
        }
        let count = record.first_delta.saturating_add(count);
        let len = BATCH_HEADER_LEN + len;
        self.second_last = self.last.replace(TrailingRecord {
            message_count: count,
            origin_timestamp,
            appended_at: record.header.base_timestamp,
            len_with_header: len,
            last_frame_len: frame,
        });
        self.next_offset = record.next_offset();
        self.end = record.frames.end;
    }
}

impl Polled {
    /// Validates the reply's records and moves them into a [`Run`], up to the first gap in their
    /// offsets. The reply's other fields stay. Returns `None` if there are no records.
    pub fn take_run(&mut self, verify: Verify) -> Result<Option<Run>, RecordError> {
        self.take_scanned(verify, None)
    }

    /// Like [`Polled::take_run`]. If the driver has already validated this reply while reading it,
    /// `scanned` holds the result, which is reused. A result for another buffer is ignored.
    pub(crate) fn take_scanned(
        &mut self,
        verify: Verify,
        scanned: Option<Box<Scanned>>,
    ) -> Result<Option<Run>, RecordError> {
        let records = std::mem::take(&mut self.records);
        let scanned =
            scanned.filter(|scanned| scanned.records.as_ptr_range() == records.as_ptr_range());
        let mut scan =
            scanned.map_or_else(|| Scan::new(records.len(), verify), |scanned| scanned.scan);
        scan.advance(&records)?;
        let Scan { index, first, last, second_last, next_offset, end, messages, .. } = scan;
        if messages != u64::from(self.count) {
            let offset = first.map_or(0, |first| first.first_offset);
            let why =
                format!("the reply announces {} messages, its records hold {messages}", self.count);
            return Err(RecordError { offset, why });
        }
        let (Some(front), Some(last)) = (first, last) else { return Ok(None) };
        // Normally nothing else refers to the reply's buffer, so it becomes writable without a
        // copy.
        let mut bytes =
            records.try_into_mut().unwrap_or_else(|shared| BytesMut::from(shared.as_ref()));
        bytes.truncate(end);
        bytes.advance(BATCH_HEADER_LEN);
        Ok(Some(Run {
            unsent_bytes: bytes,
            first_record: front,
            record_index: index,
            next_offset,
            last_record: last,
            second_last_record: second_last,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::build::{Message, build_record};
    use crate::iggy_wire::decode::{Expect, decode};
    use crate::iggy_wire::dialect::Dialect;
    use crate::iggy_wire::frame::ReplyHeader;
    use crate::iggy_wire::run::{Limits, Runs};
    use crate::iggy_wire::{Reply, record, v010};

    /// A reply of some records, with messages on both sides of each length at which XXH3 changes.
    fn reply(rng: &mut fastrand::Rng) -> Polled {
        let mut records = Vec::new();
        let mut count = 0;
        let mut payload = vec![0; 70_000];
        rng.fill(&mut payload);
        for _ in 0..rng.usize(1..6) {
            let mut message = |_| {
                let most = [100, 300, 300, 3_000, 3_000, 70_000][rng.usize(..6)];
                let payload = &payload[..rng.usize(..most)];
                let origin_timestamp = rng.u64(..900);
                Message { id: rng.u128(..), origin_timestamp, payload, user_headers: b"" }
            };
            let messages: Vec<_> = (0..1 + count % 7).map(&mut message).collect();
            let record = build_record(&messages).unwrap();
            records.extend_from_slice(&record.stored(0, count.into(), 0));
            count += record.count();
        }
        Polled { partition: 0, current_offset: 0, count, records: records.into() }
    }

    fn scan_in_pieces(records: &Bytes, rng: &mut fastrand::Rng) -> Result<Scanned, RecordError> {
        let mut scan = Scan::new(records.len(), Verify::Full);
        let mut end = 0;
        while end < records.len() {
            end = records.len().min(end + [1, 47, 255, 1_000, 40_000][rng.usize(..5)]);
            scan.advance(&records[..end])?;
        }
        Ok(Scanned { records: records.clone(), scan })
    }

    /// The batches of a run from `offset` on, as a destination would store them.
    fn sent(run: Run, offset: u64, messages: u32) -> Vec<Bytes> {
        let mut runs = Runs::default();
        run.from_offset(offset).into_iter().for_each(|run| runs.push(run));
        let limits = Limits { bytes: 1 << 24, merged: 1 << 24, messages, large: 1 << 24 };
        let batches = std::iter::from_fn(|| runs.take(&limits).unwrap());
        batches.map(|batch| batch.relay().stored(0, 0, 0)).collect()
    }

    #[test]
    fn a_scan_in_pieces_gives_the_batches_of_a_whole_or_an_unverified_scan() {
        for seed in 0..150 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut polled = reply(&mut rng);
            let offset = rng.u64(..u64::from(polled.count));
            let most = [1, 3, 99][rng.usize(..3)];
            let [whole, unverified] = [Verify::Full, Verify::FramingOnly].map(|verify| {
                sent(polled.clone().take_run(verify).unwrap().unwrap(), offset, most)
            });
            let scanned = Box::new(scan_in_pieces(&polled.records, &mut rng).unwrap());
            let frames = polled.records[BATCH_HEADER_LEN..].as_ptr();
            let run = polled.take_scanned(Verify::Full, Some(scanned)).unwrap().unwrap();
            assert_eq!(run.unsent_bytes.as_ptr(), frames, "the reply is not copied");
            assert_eq!(sent(run, offset, most), whole, "seed {seed}");
            assert_eq!(unverified, whole, "seed {seed}");
            let count = |batch| record::scan(batch, Verify::Full).unwrap()[0].count();
            assert_eq!(whole.iter().map(count).sum::<u32>(), polled.count - offset as u32);
        }
    }

    #[test]
    fn damage_is_found_in_pieces_too_and_the_scan_of_another_buffer_does_not_hide_it() {
        for seed in 0..150 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let good = reply(&mut rng);
            let mut bytes = good.records.to_vec();
            bytes[rng.usize(..good.records.len())] ^= 1 << rng.u8(..8);
            let mut bad = Polled { records: bytes.into(), ..good.clone() };
            let error = scan_in_pieces(&bad.records, &mut rng).unwrap_err();
            let other = Box::new(scan_in_pieces(&good.records, &mut rng).unwrap());
            assert_eq!(bad.take_scanned(Verify::Full, Some(other)).unwrap_err(), error);
        }
    }

    #[test]
    fn each_dialect_says_where_its_decoder_finds_the_records() {
        let body = Bytes::from(vec![1; 100]);
        let header = ReplyHeader::default();
        let Ok(Ok(Reply::Polled(old))) = decode(Expect::Polled, &header, body.clone()) else {
            panic!("a poll's reply")
        };
        assert_eq!(old.records, body[Dialect::V09.records_at()..]);
        let (_, new) = v010::reply::polled(&body).unwrap();
        assert_eq!(new.records, body[Dialect::V010.records_at()..]);
    }

    #[test]
    fn an_unverified_message_that_is_damaged_stays_so_in_a_merged_batch() {
        for len in [10, 150, 1_000] {
            let payload = vec![7; len];
            let record = build_record(&[Message { payload: &payload, ..Message::default() }]);
            let mut bytes = [0, 1].map(|at| record.as_ref().unwrap().stored(0, at, 0)).concat();
            *bytes.last_mut().unwrap() ^= 1;
            let mut polled =
                Polled { partition: 0, current_offset: 1, count: 2, records: bytes.into() };
            let batches = sent(polled.take_run(Verify::FramingOnly).unwrap().unwrap(), 0, 2);
            assert_eq!(record::scan(&batches[0], Verify::Full).unwrap_err().offset, 1);
        }
    }
}
