//! Holds the records that a mirror has polled and not yet sent, and cuts or merges them into
//! batches. The records stay in the buffer of their poll reply.
//!
//! ```text
//! a poll reply      header frames | header frames | header frames …
//! one record               frames                                     in place, by reference
//! large records            frames |        frames |        frames     renumbered in place
//! small records            frames frames frames                       moved together, renumbered
//! ```
//!
//! Each message frame (one message with its header) stores its offset as a delta from the start of
//! its batch. To *renumber* frames is to rewrite those deltas, and their checksums, for a new
//! batch. A record that has lost its first messages must be renumbered before it is sent, or the
//! destination would lose messages.

mod scan;

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

pub(crate) use self::scan::{PIECE, Scan, Scanned};
use self::scan::{PrecomputedChecksum, RecordEntry, RunIndex};
use super::blob::{BATCH_HEADER_LEN, BatchChecksum, BatchHeader, Frame, Renumber};
use super::checksum;
use super::layout::wide;
use super::record::{MessageView, Relay};
use crate::sabotage::{self, Sabotage};

/// The most poll replies whose records go into one merged batch.
pub const PARTS_MOST: usize = 16;
/// When records are merged, those up to this length are moved next to each other. A larger record
/// stays where it is, and becomes a separate part of the vectored write.
pub const SMALL_RECORD: usize = 64 * 1024;
/// The most messages in a merged batch. Servers were observed to accept this many.
pub const MERGED_MESSAGES_MOST: u32 = 100_000;

/// The records of one poll reply that are not sent yet. They are validated, and their offsets are
/// consecutive.
///
/// A [`Run`] owns the buffer of one reply, and hands out disjoint parts of it. Bytes that were sent
/// are therefore never written again, and merging needs no extra memory. A merged batch is written
/// from several parts: one for each reply, and one for each large record.
#[derive(Debug)]
pub struct Run {
    /// The message frames of the first record without its batch header, followed by the other
    /// records with their headers.
    bytes: BytesMut,
    front: FirstRecord,
    index: RunIndex,
    next_offset: u64,
    last: LastRecord,
    /// The record before the last one. It is `None` if there is none, or if [`Run::without_last`]
    /// has been called.
    second_last: Option<LastRecord>,
}

/// Describes an unsent record of a run. A run keeps one for its first record, whose batch header is
/// no longer in the buffer, and derives those of the later records from its index.
#[derive(Clone, Copy, Debug)]
struct FirstRecord {
    first_offset: u64,
    count: u32,
    origin_timestamp: u64,
    /// An upper bound for the timestamp deltas of the record's messages.
    max_timestamp_delta: u32,
    /// The length of the record's message frames, in bytes.
    len: usize,
    /// The index in [`RunIndex::lanes`] at which the intermediate checksum state of this record's
    /// messages begins. With that state, a checksum can be updated without reading the payload
    /// again.
    lanes_at: usize,
    /// The index of the following record in [`RunIndex::later`], the list of the records after the
    /// reply's first.
    next: usize,
}

/// The size of the first messages of a record: their number, their bytes, and the number of their
/// intermediate checksum states in [`RunIndex::lanes`].
#[derive(Default)]
struct RecordPrefix {
    count: u32,
    len: usize,
    lanes: usize,
}

/// Describes one of the last two records of a run, so that the last can be read or dropped without
/// a scan.
#[derive(Clone, Copy, Debug)]
struct LastRecord {
    first_offset: u64,
    /// The number of messages in the record, including any at its start that the poll did not
    /// return.
    count: u32,
    origin_timestamp: u64,
    /// The length of the record's batch header and message frames, in bytes.
    len: usize,
    /// The length of the record's last message frame, in bytes.
    frame: usize,
}

/// The limits of one send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The largest batch that fits a request, in bytes, including its batch header.
    pub bytes: usize,
    /// The most bytes of a batch that merges several records.
    pub merged: usize,
    /// The most messages in a batch. It must be at least 1.
    pub messages: u32,
    /// Records above this many bytes are not merged.
    pub large: usize,
}

/// The content of one send: one record, a part of one, or several merged. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Batch {
    relay: Relay,
    records: u32,
    origin_timestamp: u64,
    /// The length of the last message's frame, in bytes.
    last: usize,
}

/// The queue of a feed's unsent runs, in the order of their offsets.
#[derive(Debug, Default)]
pub struct Runs {
    runs: VecDeque<Run>,
    bytes: usize,
}

impl FirstRecord {
    fn new(first_offset: u64, entry: RecordEntry, next: usize) -> FirstRecord {
        let RecordEntry { origin_timestamp, count, max_timestamp_delta, len, lanes_at } = entry;
        let len = wide(len);
        let lanes_at = wide(lanes_at);
        FirstRecord {
            first_offset,
            count,
            origin_timestamp,
            max_timestamp_delta,
            len,
            lanes_at,
            next,
        }
    }

    /// Describes the record that follows this one in its run, if any.
    fn following(&self, index: &RunIndex) -> Option<FirstRecord> {
        let entry = index.later.get(self.next)?;
        Some(FirstRecord::new(self.next_offset(), *entry, self.next.saturating_add(1)))
    }

    /// Removes the record's first messages, whose size is `head`.
    fn drop_head(&mut self, head: &RecordPrefix) {
        self.first_offset = self.first_offset.saturating_add(u64::from(head.count));
        self.count = self.count.saturating_sub(head.count);
        self.len = self.len.saturating_sub(head.len);
        self.lanes_at = self.lanes_at.saturating_add(head.lanes);
    }

    fn next_offset(&self) -> u64 {
        self.first_offset.saturating_add(u64::from(self.count))
    }

    /// The record's origin timestamp and an upper bound for that of its newest message, or `None`
    /// if the bound overflows.
    fn span(&self) -> Option<(u64, u64)> {
        Some((
            self.origin_timestamp,
            self.origin_timestamp.checked_add(self.max_timestamp_delta.into())?,
        ))
    }

    /// The length of the record with its header, in bytes.
    fn size(&self) -> usize {
        BATCH_HEADER_LEN.saturating_add(self.len)
    }
}

impl Run {
    /// Absolute offset of the first message.
    pub fn first_offset(&self) -> u64 {
        self.front.first_offset
    }

    /// The offset after the last message.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// The number of messages, which is at least 1.
    pub fn count(&self) -> u64 {
        self.next_offset.saturating_sub(self.front.first_offset)
    }

    /// The first message.
    pub fn first(&self) -> Option<MessageView<'_>> {
        let frame = Frame::at(&self.bytes, 0)?;
        Some(view(&frame, self.front.first_offset, self.front.origin_timestamp))
    }

    /// The last message.
    pub fn last(&self) -> Option<MessageView<'_>> {
        let frame = Frame::at(&self.bytes, self.bytes.len().checked_sub(self.last.frame)?)?;
        Some(view(&frame, self.next_offset.saturating_sub(1), self.last.origin_timestamp))
    }

    /// Returns the length of the last record and the total length of the records before it, in
    /// bytes.
    pub fn last_and_rest(&self) -> (usize, usize) {
        let all = self.bytes.len().saturating_add(BATCH_HEADER_LEN);
        (self.last.len, all.saturating_sub(self.last.len))
    }

    /// Returns the message counts of the last record but one and of the last record. The reply may
    /// have ended within the last record.
    pub(crate) fn last_counts(&self) -> (Option<u32>, u32) {
        (self.second_last.map(|second_last| second_last.count), self.last.count)
    }

    /// Drops the last record. Returns `None` if it is the only one, or if this was called before.
    pub fn without_last(mut self) -> Option<Run> {
        let second_last = self.second_last.take()?;
        let rest = self.bytes.len().checked_sub(self.last.len)?;
        self.bytes.truncate(rest);
        self.index.later.pop();
        self.next_offset = self.last.first_offset;
        self.last = second_last;
        Some(self)
    }

    /// Drops the messages below `offset`. Returns `None` if no message is left.
    pub fn from_offset(mut self, offset: u64) -> Option<Run> {
        while self.front.next_offset() <= offset {
            self.bytes.advance(self.front.len.min(self.bytes.len()));
            self.advance_to_next_record().then_some(())?;
        }
        let dropped = offset.saturating_sub(self.front.first_offset);
        let dropped = u32::try_from(dropped).ok().filter(|dropped| *dropped > 0);
        if let Some(dropped) = dropped {
            let head = self.head(dropped)?;
            self.front.drop_head(&head);
            self.bytes.advance(head.len);
        }
        Some(self)
    }

    /// The bytes of the run's index, which it needs in addition to the reply's buffer.
    pub(crate) fn overhead(&self) -> u64 {
        u64::try_from(self.index.size()).unwrap_or(u64::MAX)
    }

    /// Iterates over the records, each with the byte index in the buffer at which its messages end.
    fn records(&self) -> impl Iterator<Item = (FirstRecord, usize)> {
        let mut next = Some((self.front, 0_usize));
        std::iter::from_fn(move || {
            let (record, at) = next?;
            let end = at.saturating_add(record.len);
            next = record
                .following(&self.index)
                .map(|record| (record, end.saturating_add(BATCH_HEADER_LEN)));
            Some((record, end))
        })
    }

    fn head(&self, count: u32) -> Option<RecordPrefix> {
        let mut head = RecordPrefix { count, ..RecordPrefix::default() };
        for _ in 0..count {
            let frame = Frame::at(&self.bytes, head.len)?;
            head.len = frame.end;
            head.lanes = head.lanes.saturating_add(checksum::blocks(frame.input().len()));
        }
        Some(head)
    }

    /// Advances to the next record after the front one was removed. Returns false if there is none.
    fn advance_to_next_record(&mut self) -> bool {
        let Some(front) = self.front.following(&self.index) else { return false };
        self.front = front;
        self.bytes.advance(BATCH_HEADER_LEN.min(self.bytes.len()));
        true
    }
}

impl Batch {
    /// The batch in the form that a send request takes.
    pub fn relay(&self) -> &Relay {
        &self.relay
    }

    /// The number of upstream records that the batch contains, wholly or in part.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// The number of messages.
    pub fn count(&self) -> u32 {
        self.relay.count()
    }

    /// The length of the batch header and the message frames, in bytes.
    #[expect(clippy::len_without_is_empty, reason = "a batch holds at least one message")]
    pub fn len(&self) -> usize {
        self.relay.len()
    }

    /// Upstream offset of the first message.
    pub fn first_offset(&self) -> u64 {
        self.relay.first_offset()
    }

    /// The upstream offset after the last message.
    pub fn next_offset(&self) -> u64 {
        self.first_offset().saturating_add(u64::from(self.count()))
    }

    /// The last message, with its upstream offset.
    pub fn last(&self) -> Option<MessageView<'_>> {
        let part = self.relay.more().last().unwrap_or(self.relay.blob());
        let frame = Frame::at(part, part.len().checked_sub(self.last)?)?;
        Some(view(&frame, self.next_offset().saturating_sub(1), self.origin_timestamp))
    }
}

fn view<'a>(frame: &Frame<'a>, offset: u64, origin_timestamp: u64) -> MessageView<'a> {
    MessageView {
        offset,
        id: frame.id,
        origin_timestamp: origin_timestamp.saturating_add(u64::from(frame.timestamp_delta)),
        payload: frame.payload,
        user_headers: frame.user_headers,
    }
}

/// The records at the front of the queue that fit one send.
#[derive(Debug, Default)]
struct SendPlan {
    records: u32,
    count: u32,
    /// The total length of the selected message frames, in bytes.
    len: usize,
    /// The oldest and the newest origin timestamp, or `None` if the first record must be sent by
    /// itself.
    span: Option<(u64, u64)>,
    next_offset: u64,
    /// The number of queued runs (poll replies) whose records all go into this send.
    runs: usize,
    /// If a part of the next run is sent too: the last record of that part, and the byte index in
    /// the run's buffer at which that record ends.
    rest: Option<(FirstRecord, usize)>,
}

impl SendPlan {
    /// Adds a record to the batch if it stays within `limits`, and returns whether it did.
    fn try_add(&mut self, record: &FirstRecord, limits: &Limits) -> bool {
        let len = self.len.saturating_add(record.len);
        let size = BATCH_HEADER_LEN.saturating_add(len);
        let count = self.count.saturating_add(record.count);
        let is_large = record.size() > limits.large;
        if size > limits.bytes || count > limits.messages {
            return false;
        }
        if self.records == 0 {
            // A record that is sent by itself keeps its timestamp deltas, so their range does not
            // matter.
            self.span = if is_large { None } else { record.span() };
        } else {
            let is_next = record.first_offset == self.next_offset;
            let fits = size <= limits.merged && count <= MERGED_MESSAGES_MOST;
            if is_large || !is_next || !fits || self.span.is_none() {
                return false;
            }
            let spans = self.span.zip(record.span());
            let span = spans.map(|(a, b)| (a.0.min(b.0), a.1.max(b.1)));
            // A message stores its timestamp as a 32-bit delta from the batch's timestamp, so the
            // messages of a batch can be at most 71 minutes apart.
            let Some(span) = span.filter(|(old, new)| new.abs_diff(*old) <= u64::from(u32::MAX))
            else {
                return false;
            };
            self.span = Some(span);
        }
        self.records = self.records.saturating_add(1);
        self.count = count;
        self.len = len;
        self.next_offset = record.next_offset();
        true
    }
}

impl Runs {
    /// Appends a run.
    pub fn push(&mut self, run: Run) {
        self.bytes = self.bytes.saturating_add(run.bytes.len());
        self.runs.push_back(run);
    }

    /// Drops all runs.
    pub fn clear(&mut self) {
        *self = Runs::default();
    }

    /// Whether no run is queued.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// The queued bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The offset of the first unsent message.
    pub fn first_offset(&self) -> Option<u64> {
        self.runs.front().map(Run::first_offset)
    }

    /// The first unsent message.
    pub(crate) fn first(&self) -> Option<MessageView<'_>> {
        self.runs.front()?.first()
    }

    /// Takes the next batch within `limits`: several records, one, or the first messages of one.
    /// `Err` holds the offset of a message that is too large by itself.
    pub fn take(&mut self, limits: &Limits) -> Result<Option<Batch>, u64> {
        let plan = self.plan(limits);
        let Some(run) = self.runs.front_mut() else { return Ok(None) };
        let batch = match plan.records {
            0 => split_first_record(run, limits)?,
            1 => take_first_record(run),
            _ => self.merged(&plan),
        };
        if self
            .runs
            .front_mut()
            .is_some_and(|run| run.front.len == 0 && !run.advance_to_next_record())
        {
            self.runs.pop_front();
        }
        self.bytes = self.runs.iter().map(|run| run.bytes.len()).sum();
        Ok(batch)
    }

    fn plan(&self, limits: &Limits) -> SendPlan {
        let mut plan = SendPlan::default();
        for run in self.runs.iter().take(PARTS_MOST) {
            for (record, end) in run.records() {
                if !plan.try_add(&record, limits) {
                    return plan;
                }
                plan.rest = Some((record, end));
            }
            plan.runs = plan.runs.saturating_add(1);
            plan.rest = None;
        }
        plan
    }

    /// Removes the records that `plan` has selected from the queue, and merges them into one batch.
    fn merged(&mut self, plan: &SendPlan) -> Option<Batch> {
        let (oldest, _) = plan.span?;
        let length = BATCH_HEADER_LEN.saturating_add(plan.len);
        let header = BatchHeader {
            origin_timestamp: oldest,
            batch_length: u64::try_from(length).unwrap_or(u64::MAX),
            message_count: plan.count,
            ..BatchHeader::default()
        };
        let mut merge = MergedBatch::new(&header);
        let first_offset = self.first_offset()?;
        for _ in 0..plan.runs {
            let Some(run) = self.runs.pop_front() else { break };
            merge.append_renumbered(run.front, run.bytes, &run.index);
        }
        if let Some((last, end)) = plan.rest
            && let Some(run) = self.runs.front_mut()
        {
            merge.append_renumbered(run.front, run.bytes.split_to(end), &run.index);
            run.front = FirstRecord { len: 0, ..last };
        }
        merge.batch(header, first_offset)
    }
}

/// Removes the front record from the run, as a batch of its own.
fn take_first_record(run: &mut Run) -> Option<Batch> {
    let front = run.front;
    let precomputed = &run.index.precomputed;
    let frames = run.bytes.split_to(std::mem::take(&mut run.front.len));
    // Checksums are precomputed for whole records only. A record that has lost its first messages
    // starts at another offset, so the search finds none.
    let found = precomputed.binary_search_by_key(&front.first_offset, |entry| entry.first_offset);
    renumbered_if_cut(
        front,
        frames,
        &run.index,
        found.ok().and_then(|at| precomputed.get(at).copied()),
    )
}

/// Splits a batch off the first record, which is too large for one send. The rest of the record
/// stays in the run.
fn split_first_record(run: &mut Run, limits: &Limits) -> Result<Option<Batch>, u64> {
    let mut count = run.front.count.min(limits.messages.max(1));
    loop {
        let Some(head) = run.head(count) else { return Ok(None) };
        if BATCH_HEADER_LEN.saturating_add(head.len) <= limits.bytes {
            let record = FirstRecord { count, len: head.len, ..run.front };
            run.front.drop_head(&head);
            return Ok(renumbered_if_cut(record, run.bytes.split_to(head.len), &run.index, None));
        }
        if count == 1 {
            return Err(run.front.first_offset);
        }
        count /= 2;
    }
}

/// Makes a batch of one record. If the record's first messages were removed, the offset deltas of
/// the others are rewritten to start at 0. Otherwise its message frames stay unchanged.
fn renumbered_if_cut(
    record: FirstRecord,
    frames: BytesMut,
    index: &RunIndex,
    known_checksum: Option<PrecomputedChecksum>,
) -> Option<Batch> {
    let length = BATCH_HEADER_LEN.saturating_add(frames.len());
    let header = BatchHeader {
        origin_timestamp: record.origin_timestamp,
        batch_length: u64::try_from(length).unwrap_or(u64::MAX),
        message_count: record.count,
        ..BatchHeader::default()
    };
    if let Some(PrecomputedChecksum { checksum, last, .. }) = known_checksum {
        let header = BatchHeader { batch_checksum: checksum, ..header };
        let relay = Relay::merged(frames.freeze(), Vec::new(), header, record.first_offset);
        let origin_timestamp = record.origin_timestamp;
        return Some(Batch { relay, records: 1, origin_timestamp, last });
    }
    let mut merge = MergedBatch::new(&header);
    match Frame::at(&frames, 0)?.offset_delta {
        0 => merge.keep(frames),
        _ if sabotage::is(Sabotage::HeadCutAsIs) => merge.keep(frames),
        _ => merge.append_renumbered(record, frames, index),
    }
    merge.batch(header, record.first_offset)
}

/// A merged batch under construction.
struct MergedBatch {
    /// The origin timestamp of the batch, which is the oldest of its records.
    oldest: u64,
    sum: BatchChecksum,
    parts: VecDeque<Bytes>,
    records: u32,
    /// The number of messages that have been added.
    count: u32,
    /// The length of the last message frame that was added, in bytes.
    last: usize,
}

impl MergedBatch {
    /// Starts a batch. `header` must be complete except for its checksum.
    fn new(header: &BatchHeader) -> MergedBatch {
        let sum = BatchChecksum::new(header);
        let parts = VecDeque::new();
        MergedBatch { oldest: header.origin_timestamp, sum, parts, records: 0, count: 0, last: 0 }
    }

    /// Adds the message frames of one record unchanged. Their offset deltas must already start at
    /// 0.
    fn keep(&mut self, frames: BytesMut) {
        let mut at = 0;
        while let Some(frame) = Frame::at(&frames, at) {
            self.sum.add(frame.checksum);
            self.last = frame.bytes.len();
            at = frame.end;
        }
        self.records = 1;
        self.parts.push_back(frames.freeze());
    }

    /// Adds all records in `bytes`, which begins with the messages of `record`. The offset deltas,
    /// timestamp deltas and checksums of their messages are rewritten in place for the merged
    /// batch, and the batch headers between them are left out.
    fn append_renumbered(
        &mut self,
        mut record: FirstRecord,
        mut bytes: BytesMut,
        index: &RunIndex,
    ) {
        let mut from = 0;
        let mut to = 0;
        loop {
            if from != to {
                bytes.copy_within(from..from + record.len, to);
            }
            let later = record.origin_timestamp.saturating_sub(self.oldest);
            let later = u32::try_from(later).unwrap_or(u32::MAX);
            let lanes = index.lanes.get(record.lanes_at..).unwrap_or_default();
            let renumber = Renumber { first: self.count, later, lanes };
            self.last = renumber.apply(&mut bytes[to..to + record.len], &mut self.sum);
            self.count = self.count.saturating_add(record.count);
            self.records = self.records.saturating_add(1);
            from += record.len + BATCH_HEADER_LEN;
            to += record.len;
            let Some(next) = record.following(index).filter(|_| from < bytes.len()) else { break };
            record = next;
            if record.len > SMALL_RECORD {
                self.parts.push_back(bytes.split_to(from).freeze().slice(..to));
                from = 0;
                to = 0;
            }
        }
        bytes.truncate(to);
        self.parts.push_back(bytes.freeze());
    }

    fn batch(mut self, header: BatchHeader, first_offset: u64) -> Option<Batch> {
        let header = BatchHeader { batch_checksum: self.sum.finish(&header, None), ..header };
        let relay = Relay::merged(self.parts.pop_front()?, self.parts.into(), header, first_offset);
        let records = self.records;
        let last = self.last;
        Some(Batch { relay, records, origin_timestamp: header.origin_timestamp, last })
    }
}

#[cfg(test)]
mod tests {
    use super::super::build::{Message, build_record};
    use super::super::{Polled, Verify};
    use super::*;

    const ANY: Limits =
        Limits { bytes: usize::MAX, merged: usize::MAX, messages: u32::MAX, large: usize::MAX };

    /// A reply with one message per record, at these offsets and origin times.
    fn polled(messages: &[(u64, u64)]) -> Polled {
        let record = |&(offset, origin_timestamp): &(u64, u64)| {
            let message = Message { origin_timestamp, payload: b"abc", ..Message::default() };
            build_record(&[message]).unwrap().stored(0, offset, 0).to_vec()
        };
        let records: Vec<u8> = messages.iter().flat_map(record).collect();
        let count = u32::try_from(messages.len()).unwrap();
        Polled { partition: 0, current_offset: 0, count, records: records.into() }
    }

    fn run(messages: &[(u64, u64)]) -> Run {
        polled(messages).take_run(Verify::Full).unwrap().unwrap()
    }

    /// Messages of each batch that everything goes out in.
    fn counts(run: Run) -> Vec<u32> {
        let mut runs = Runs::default();
        runs.push(run);
        std::iter::from_fn(|| runs.take(&ANY).unwrap()).map(|batch| batch.count()).collect()
    }

    #[test]
    fn a_merge_breaks_where_a_frame_cannot_say_how_much_younger_it_is() {
        let far = u64::from(u32::MAX);
        assert_eq!(counts(run(&[(0, 5), (1, 5 + far), (2, 9)])), [3]);
        assert_eq!(counts(run(&[(0, 5), (1, 6 + far), (2, 7 + far)])), [1, 2]);
        assert_eq!(counts(run(&[(0, 6 + far), (1, 7), (2, 5), (3, 6)])), [2, 2]);
        assert_eq!(counts(run(&[(0, u64::MAX), (1, u64::MAX)])), [2]);
    }

    #[test]
    fn a_large_record_goes_on_as_a_copy_of_it_would() {
        let payload = [7; 40_000];
        let message = |id| Message { id, payload: &payload, ..Message::default() };
        let records = build_record(&[message(1), message(2)]).unwrap().stored(3, 9, 77);
        let mut polled = Polled { partition: 3, current_offset: 10, count: 2, records };
        let copy = polled.scan(Verify::Full).unwrap().remove(0).relay();
        let mut runs = Runs::default();
        runs.push(polled.take_run(Verify::Full).unwrap().unwrap());
        let batch = runs.take(&ANY).unwrap().unwrap();
        assert_eq!(batch.relay().header(), copy.header());
        assert_eq!(batch.relay().blob(), copy.blob());
        assert_eq!(batch.last().map(|last| (last.offset, last.id)), Some((10, 2)));
    }

    #[test]
    fn large_records_are_merged_where_they_lie() {
        let sizes = [70_000, 10, 70_000, 70_000, 10, 10];
        let stored = |(offset, size): (u64, usize)| {
            let (id, payload) = (offset.into(), &vec![7; size]);
            let message =
                Message { id, origin_timestamp: 9 - offset, payload, ..Message::default() };
            build_record(&[message]).unwrap().stored(0, offset, 0).to_vec()
        };
        let records = (0..).zip(sizes).flat_map(stored).collect::<Vec<u8>>().into();
        let mut polled = Polled { partition: 0, current_offset: 5, count: 6, records };
        let mut runs = Runs::default();
        runs.push(polled.take_run(Verify::Full).unwrap().unwrap());
        let batch = runs.take(&ANY).unwrap().unwrap();
        assert_eq!((batch.records(), batch.relay().more().len()), (6, 2));
        assert_eq!(batch.last().map(|last| last.id), Some(5));
        let sent =
            super::super::record::scan(&batch.relay().stored(0, 0, 0), Verify::Full).unwrap();
        let seen = sent[0].messages().map(|it| (it.offset, it.origin_timestamp, it.payload.len()));
        assert!(seen.eq((0..).zip(sizes).map(|(offset, size)| (offset, 9 - offset, size))));
    }

    #[test]
    fn a_run_ends_before_a_hole_and_names_what_it_holds() {
        let run = run(&[(7, 1), (8, 2), (10, 3)]);
        assert_eq!((run.first_offset(), run.next_offset(), run.count()), (7, 9, 2));
        let seen = |message: Option<MessageView<'_>>| {
            message.map(|message| (message.offset, message.origin_timestamp))
        };
        assert_eq!((seen(run.first()), seen(run.last())), (Some((7, 1)), Some((8, 2))));
        assert_eq!(run.last_and_rest(), (256 + 51, 256 + 51));
        let short = run.without_last().unwrap();
        assert_eq!((short.next_offset(), seen(short.last())), (8, Some((7, 1))));
        assert!(short.without_last().is_none());
    }

    #[test]
    fn a_run_goes_on_at_any_of_its_messages_and_at_no_other() {
        let at = |offset| run(&[(7, 1), (8, 2), (9, 3)]).from_offset(offset);
        assert_eq!(at(0).map(|run| run.first_offset()), Some(7));
        for offset in 7..10 {
            let run = at(offset).unwrap();
            assert_eq!((run.first_offset(), run.next_offset()), (offset, 10));
            assert_eq!(counts(run), [u32::try_from(10 - offset).unwrap()]);
        }
        assert!(at(10).is_none() && at(u64::MAX).is_none());
    }

    #[test]
    fn a_reply_that_is_ours_alone_is_rewritten_where_it_lies_and_another_is_left_alone() {
        for is_shared in [false, true] {
            let mut polled = polled(&[(0, 1), (1, 2), (2, 3)]);
            let (before, at) = (polled.records.to_vec(), polled.records.as_ptr());
            let other = is_shared.then(|| polled.records.clone());
            let mut runs = Runs::default();
            runs.push(polled.take_run(Verify::Full).unwrap().unwrap());
            let batch = runs.take(&ANY).unwrap().unwrap();
            assert_eq!(batch.count(), 3);
            let is_there = batch.relay().blob().as_ptr() == at.wrapping_add(256);
            assert_eq!(is_there, !is_shared);
            assert!(other.is_none_or(|other| other == before));
        }
    }

    #[test]
    fn a_record_that_goes_alone_is_not_touched() {
        let mut polled = polled(&[(5, 1), (6, 2)]);
        let before = polled.records.to_vec();
        let mut runs = Runs::default();
        runs.push(polled.take_run(Verify::Full).unwrap().unwrap());
        let limits = Limits { large: 0, ..ANY };
        for (nth, frames) in before.chunks(256 + 51).enumerate() {
            let batch = runs.take(&limits).unwrap().unwrap();
            assert_eq!((batch.first_offset(), batch.records()), (5 + nth as u64, 1));
            assert_eq!(batch.relay().blob(), &frames[256..]);
        }
        assert!(runs.is_empty());
    }

    #[test]
    fn no_more_parts_and_messages_are_merged_than_named() {
        let mut runs = Runs::default();
        let parts = PARTS_MOST as u64;
        (0..parts + 2).for_each(|n| runs.push(run(&[(n, 1)])));
        assert_eq!(runs.take(&ANY).unwrap().unwrap().relay().more().len(), PARTS_MOST - 1);
        assert_eq!(runs.take(&ANY).unwrap().unwrap().count(), 2);
        let most = u64::from(MERGED_MESSAGES_MOST);
        let many: Vec<(u64, u64)> = (0..most + 5).map(|n| (n, n)).collect();
        assert_eq!(counts(run(&many)), [MERGED_MESSAGES_MOST, 5]);
    }
}
