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
use crate::sabotage::Sabotage;

/// The most poll replies whose records go into one merged batch. A nearby upstream can answer one
/// poll in each millisecond while a send crosses a long link and its ack returns.
pub const PARTS_MOST: usize = 512;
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
    unsent_bytes: BytesMut,
    first_record: UnsentRecord,
    record_index: RunIndex,
    next_offset: u64,
    last_record: TrailingRecord,
    /// The record before the last one. It is `None` if there is none.
    second_last_record: Option<TrailingRecord>,
}

/// Describes an unsent record of a run. A run keeps one for its first record, whose batch header is
/// no longer in the buffer, and derives those of the later records from its index.
#[derive(Clone, Copy, Debug)]
struct UnsentRecord {
    first_offset: u64,
    message_count: u32,
    origin_timestamp: u64,
    /// An upper bound for the timestamp deltas of the record's messages.
    max_timestamp_delta: u32,
    /// The length of the record's message frames, in bytes.
    frames_len: usize,
    /// The index in [`RunIndex::lanes`] at which the intermediate checksum state of this record's
    /// messages begins. With that state, a checksum can be updated without reading the payload
    /// again.
    first_checksum_state_index: usize,
    /// The index of the following record in [`RunIndex::later`], the list of the records after the
    /// reply's first.
    next_record_index: usize,
}

/// The size of the first messages of a record: their number, their bytes, and the number of their
/// intermediate checksum states in [`RunIndex::lanes`].
#[derive(Default)]
struct RecordPrefix {
    message_count: u32,
    frames_len: usize,
    checksum_state_count: usize,
}

/// Describes one of the last two records of a run, so that the last can be read without a scan.
#[derive(Clone, Copy, Debug)]
struct TrailingRecord {
    /// The number of messages in the record, including any at its start that the poll did not
    /// return.
    message_count: u32,
    origin_timestamp: u64,
    /// When the server appended the record, by its own clock.
    appended_at: u64,
    /// The length of the record's batch header and message frames, in bytes.
    len_with_header: usize,
    /// The length of the record's last message frame, in bytes.
    last_frame_len: usize,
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
    last_frame_len: usize,
}

/// The queue of a feed's unsent runs, in the order of their offsets.
#[derive(Debug, Default)]
pub struct Runs {
    runs: VecDeque<Run>,
    bytes: usize,
}

impl UnsentRecord {
    fn new(first_offset: u64, entry: RecordEntry, next: usize) -> UnsentRecord {
        let RecordEntry { origin_timestamp, count, max_timestamp_delta, len, lanes_at } = entry;
        let len = wide(len);
        let lanes_at = wide(lanes_at);
        UnsentRecord {
            first_offset,
            message_count: count,
            origin_timestamp,
            max_timestamp_delta,
            frames_len: len,
            first_checksum_state_index: lanes_at,
            next_record_index: next,
        }
    }

    /// Describes the record that follows this one in its run, if any.
    fn following_record(&self, index: &RunIndex) -> Option<UnsentRecord> {
        let entry = index.later.get(self.next_record_index)?;
        Some(UnsentRecord::new(
            self.next_offset(),
            *entry,
            self.next_record_index.saturating_add(1),
        ))
    }

    /// Removes the record's first messages, whose size is `head`.
    fn drop_first_messages(&mut self, head: &RecordPrefix) {
        self.first_offset = self.first_offset.saturating_add(u64::from(head.message_count));
        self.message_count = self.message_count.saturating_sub(head.message_count);
        self.frames_len = self.frames_len.saturating_sub(head.frames_len);
        self.first_checksum_state_index =
            self.first_checksum_state_index.saturating_add(head.checksum_state_count);
    }

    fn next_offset(&self) -> u64 {
        self.first_offset.saturating_add(u64::from(self.message_count))
    }

    /// The record's origin timestamp and an upper bound for that of its newest message, or `None`
    /// if the bound overflows.
    fn timestamp_range(&self) -> Option<(u64, u64)> {
        Some((
            self.origin_timestamp,
            self.origin_timestamp.checked_add(self.max_timestamp_delta.into())?,
        ))
    }

    /// The length of the record with its header, in bytes.
    fn len_with_header(&self) -> usize {
        BATCH_HEADER_LEN.saturating_add(self.frames_len)
    }
}

impl Run {
    /// Absolute offset of the first message.
    pub fn first_offset(&self) -> u64 {
        self.first_record.first_offset
    }

    /// The offset after the last message.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// The number of messages, which is at least 1.
    pub fn count(&self) -> u64 {
        self.next_offset.saturating_sub(self.first_record.first_offset)
    }

    /// The first message.
    pub fn first(&self) -> Option<MessageView<'_>> {
        let frame = Frame::at(&self.unsent_bytes, 0)?;
        Some(message_view_of_frame(
            &frame,
            self.first_record.first_offset,
            self.first_record.origin_timestamp,
        ))
    }

    /// The last message.
    pub fn last(&self) -> Option<MessageView<'_>> {
        let frame = Frame::at(
            &self.unsent_bytes,
            self.unsent_bytes.len().checked_sub(self.last_record.last_frame_len)?,
        )?;
        Some(message_view_of_frame(
            &frame,
            self.next_offset.saturating_sub(1),
            self.last_record.origin_timestamp,
        ))
    }

    /// Returns the length of the last record and the total length of the records before it, in
    /// bytes.
    pub fn last_and_rest(&self) -> (usize, usize) {
        let all = self.unsent_bytes.len().saturating_add(BATCH_HEADER_LEN);
        (self.last_record.len_with_header, all.saturating_sub(self.last_record.len_with_header))
    }

    /// Returns the message counts of the last record but one and of the last record. The reply may
    /// have ended within the last record.
    pub(crate) fn last_two_message_counts(&self) -> (Option<u32>, u32) {
        (
            self.second_last_record.map(|second_last| second_last.message_count),
            self.last_record.message_count,
        )
    }

    /// The number of unsent records, of which the first and the last may be incomplete.
    pub(crate) fn record_count(&self) -> usize {
        let later = self.record_index.later.len();
        later.saturating_sub(self.first_record.next_record_index).saturating_add(1)
    }

    /// Returns when the server appended the last record, and the bytes of its last message.
    pub(crate) fn last_append_time_and_message_len(&self) -> (u64, usize) {
        (self.last_record.appended_at, self.last_record.last_frame_len)
    }

    /// Drops the messages below `offset`. Returns `None` if no message is left.
    pub fn from_offset(mut self, offset: u64) -> Option<Run> {
        while self.first_record.next_offset() <= offset {
            self.unsent_bytes.advance(self.first_record.frames_len.min(self.unsent_bytes.len()));
            self.advance_to_next_record().then_some(())?;
        }
        let dropped = offset.saturating_sub(self.first_record.first_offset);
        let dropped = u32::try_from(dropped).ok().filter(|dropped| *dropped > 0);
        if let Some(dropped) = dropped {
            let head = self.measure_first_messages(dropped)?;
            self.first_record.drop_first_messages(&head);
            self.unsent_bytes.advance(head.frames_len);
        }
        Some(self)
    }

    /// The bytes of the run's index, which it needs in addition to the reply's buffer.
    pub(crate) fn index_memory_bytes(&self) -> u64 {
        u64::try_from(self.record_index.size()).unwrap_or(u64::MAX)
    }

    /// Iterates over the records, each with the byte index in the buffer at which its messages end.
    fn records_with_end_bytes(&self) -> impl Iterator<Item = (UnsentRecord, usize)> {
        let mut next = Some((self.first_record, 0_usize));
        std::iter::from_fn(move || {
            let (record, at) = next?;
            let end = at.saturating_add(record.frames_len);
            next = record
                .following_record(&self.record_index)
                .map(|record| (record, end.saturating_add(BATCH_HEADER_LEN)));
            Some((record, end))
        })
    }

    fn measure_first_messages(&self, count: u32) -> Option<RecordPrefix> {
        let mut head = RecordPrefix { message_count: count, ..RecordPrefix::default() };
        for _ in 0..count {
            let frame = Frame::at(&self.unsent_bytes, head.frames_len)?;
            head.frames_len = frame.end;
            head.checksum_state_count =
                head.checksum_state_count.saturating_add(checksum::blocks(frame.input().len()));
        }
        Some(head)
    }

    /// Advances to the next record after the front one was removed. Returns false if there is none.
    fn advance_to_next_record(&mut self) -> bool {
        let Some(front) = self.first_record.following_record(&self.record_index) else {
            return false;
        };
        self.first_record = front;
        self.unsent_bytes.advance(BATCH_HEADER_LEN.min(self.unsent_bytes.len()));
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
        let frame = Frame::at(part, part.len().checked_sub(self.last_frame_len)?)?;
        Some(message_view_of_frame(
            &frame,
            self.next_offset().saturating_sub(1),
            self.origin_timestamp,
        ))
    }
}

fn message_view_of_frame<'a>(
    frame: &Frame<'a>,
    offset: u64,
    origin_timestamp: u64,
) -> MessageView<'a> {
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
    record_count: u32,
    message_count: u32,
    /// The total length of the selected message frames, in bytes.
    frames_len: usize,
    /// The oldest and the newest origin timestamp, or `None` if the first record must be sent by
    /// itself.
    timestamp_range: Option<(u64, u64)>,
    next_offset: u64,
    /// The number of queued runs (poll replies) whose records all go into this send.
    whole_run_count: usize,
    /// If a part of the next run is sent too: the last record of that part, and the byte index in
    /// the run's buffer at which that record ends.
    partial_run_end: Option<(UnsentRecord, usize)>,
}

impl SendPlan {
    /// Adds a record to the batch if it stays within `limits`, and returns whether it did.
    fn try_add_record(&mut self, record: &UnsentRecord, limits: &Limits) -> bool {
        let len = self.frames_len.saturating_add(record.frames_len);
        let size = BATCH_HEADER_LEN.saturating_add(len);
        let count = self.message_count.saturating_add(record.message_count);
        let is_large = record.len_with_header() > limits.large;
        if size > limits.bytes || count > limits.messages {
            return false;
        }
        if self.record_count == 0 {
            // A record that is sent by itself keeps its timestamp deltas, so their range does not
            // matter.
            self.timestamp_range = if is_large { None } else { record.timestamp_range() };
        } else {
            let is_next = record.first_offset == self.next_offset;
            let fits = size <= limits.merged && count <= MERGED_MESSAGES_MOST;
            if is_large || !is_next || !fits || self.timestamp_range.is_none() {
                return false;
            }
            let spans = self.timestamp_range.zip(record.timestamp_range());
            let span = spans.map(|(a, b)| (a.0.min(b.0), a.1.max(b.1)));
            // A message stores its timestamp as a 32-bit delta from the batch's timestamp, so the
            // messages of a batch can be at most 71 minutes apart.
            let Some(span) = span.filter(|(old, new)| new.abs_diff(*old) <= u64::from(u32::MAX))
            else {
                return false;
            };
            self.timestamp_range = Some(span);
        }
        self.record_count = self.record_count.saturating_add(1);
        self.message_count = count;
        self.frames_len = len;
        self.next_offset = record.next_offset();
        true
    }
}

impl Runs {
    /// Appends a run.
    pub fn push(&mut self, run: Run) {
        self.bytes = self.bytes.saturating_add(run.unsent_bytes.len());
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

    /// The first offset and the origin timestamp of each queued record.
    pub(crate) fn record_times(&self) -> impl Iterator<Item = (u64, u64)> {
        let records = self.runs.iter().flat_map(|run| {
            let following = |record: &UnsentRecord| record.following_record(&run.record_index);
            std::iter::successors(Some(run.first_record), following)
                .take_while(|record| record.first_offset < run.next_offset)
        });
        records.map(|record| (record.first_offset, record.origin_timestamp))
    }

    /// Takes the next batch within `limits`: several records, one, or the first messages of one.
    /// `Err` holds the offset of a message that is too large by itself.
    pub fn take(&mut self, limits: &Limits) -> Result<Option<Batch>, u64> {
        let plan = self.plan_next_send(limits);
        let Some(run) = self.runs.front_mut() else { return Ok(None) };
        let batch = match plan.record_count {
            0 => split_first_record(run, limits)?,
            1 => take_first_record(run),
            _ => self.take_merged_batch(&plan),
        };
        if self
            .runs
            .front_mut()
            .is_some_and(|run| run.first_record.frames_len == 0 && !run.advance_to_next_record())
        {
            self.runs.pop_front();
        }
        self.bytes = self.runs.iter().map(|run| run.unsent_bytes.len()).sum();
        Ok(batch)
    }

    fn plan_next_send(&self, limits: &Limits) -> SendPlan {
        let mut plan = SendPlan::default();
        for run in self.runs.iter().take(PARTS_MOST) {
            for (record, end) in run.records_with_end_bytes() {
                if !plan.try_add_record(&record, limits) {
                    return plan;
                }
                plan.partial_run_end = Some((record, end));
            }
            plan.whole_run_count = plan.whole_run_count.saturating_add(1);
            plan.partial_run_end = None;
        }
        plan
    }

    /// Removes the records that `plan` has selected from the queue, and merges them into one batch.
    fn take_merged_batch(&mut self, plan: &SendPlan) -> Option<Batch> {
        let (oldest, _) = plan.timestamp_range?;
        let length = BATCH_HEADER_LEN.saturating_add(plan.frames_len);
        let header = BatchHeader {
            origin_timestamp: oldest,
            batch_length: u64::try_from(length).unwrap_or(u64::MAX),
            message_count: plan.message_count,
            ..BatchHeader::default()
        };
        let mut merge = MergedBatchBuilder::new(&header);
        let first_offset = self.first_offset()?;
        for _ in 0..plan.whole_run_count {
            let Some(run) = self.runs.pop_front() else { break };
            merge.append_renumbered(run.first_record, run.unsent_bytes, &run.record_index);
        }
        if let Some((last, end)) = plan.partial_run_end
            && let Some(run) = self.runs.front_mut()
        {
            merge.append_renumbered(
                run.first_record,
                run.unsent_bytes.split_to(end),
                &run.record_index,
            );
            run.first_record = UnsentRecord { frames_len: 0, ..last };
        }
        merge.finish_batch(header, first_offset)
    }
}

/// Removes the front record from the run, as a batch of its own.
fn take_first_record(run: &mut Run) -> Option<Batch> {
    let front = run.first_record;
    let precomputed = &run.record_index.precomputed;
    let frames = run.unsent_bytes.split_to(std::mem::take(&mut run.first_record.frames_len));
    // Checksums are precomputed for whole records only. A record that has lost its first messages
    // starts at another offset, so the search finds none.
    let found = precomputed.binary_search_by_key(&front.first_offset, |entry| entry.first_offset);
    single_record_batch(
        front,
        frames,
        &run.record_index,
        found.ok().and_then(|at| precomputed.get(at).copied()),
    )
}

/// Splits a batch off the first record, which is too large for one send. The rest of the record
/// stays in the run.
fn split_first_record(run: &mut Run, limits: &Limits) -> Result<Option<Batch>, u64> {
    let mut count = run.first_record.message_count.min(limits.messages.max(1));
    loop {
        let Some(head) = run.measure_first_messages(count) else { return Ok(None) };
        if BATCH_HEADER_LEN.saturating_add(head.frames_len) <= limits.bytes {
            let record = UnsentRecord {
                message_count: count,
                frames_len: head.frames_len,
                ..run.first_record
            };
            run.first_record.drop_first_messages(&head);
            return Ok(single_record_batch(
                record,
                run.unsent_bytes.split_to(head.frames_len),
                &run.record_index,
                None,
            ));
        }
        if count == 1 {
            return Err(run.first_record.first_offset);
        }
        count /= 2;
    }
}

/// Makes a batch of one record. If the record's first messages were removed, the offset deltas of
/// the others are rewritten to start at 0. Otherwise its message frames stay unchanged.
fn single_record_batch(
    record: UnsentRecord,
    frames: BytesMut,
    index: &RunIndex,
    known_checksum: Option<PrecomputedChecksum>,
) -> Option<Batch> {
    let length = BATCH_HEADER_LEN.saturating_add(frames.len());
    let header = BatchHeader {
        origin_timestamp: record.origin_timestamp,
        batch_length: u64::try_from(length).unwrap_or(u64::MAX),
        message_count: record.message_count,
        ..BatchHeader::default()
    };
    if let Some(PrecomputedChecksum { checksum, last, .. }) = known_checksum {
        let header = BatchHeader { batch_checksum: checksum, ..header };
        let relay = Relay::merged(frames.freeze(), Vec::new(), header, record.first_offset);
        let origin_timestamp = record.origin_timestamp;
        return Some(Batch { relay, records: 1, origin_timestamp, last_frame_len: last });
    }
    let mut merge = MergedBatchBuilder::new(&header);
    match Frame::at(&frames, 0)?.offset_delta {
        0 => merge.append_unchanged(frames),
        _ if Sabotage::HeadCutAsIs.is_on() => merge.append_unchanged(frames),
        _ => merge.append_renumbered(record, frames, index),
    }
    merge.finish_batch(header, record.first_offset)
}

/// A merged batch under construction.
struct MergedBatchBuilder {
    /// The origin timestamp of the batch, which is the oldest of its records.
    oldest_origin_timestamp: u64,
    batch_checksum: BatchChecksum,
    write_buffers: VecDeque<Bytes>,
    record_count: u32,
    /// The number of messages that have been added.
    message_count: u32,
    /// The length of the last message frame that was added, in bytes.
    last_frame_len: usize,
}

impl MergedBatchBuilder {
    /// Starts a batch. `header` must be complete except for its checksum.
    fn new(header: &BatchHeader) -> MergedBatchBuilder {
        let sum = BatchChecksum::new(header);
        let parts = VecDeque::new();
        MergedBatchBuilder {
            oldest_origin_timestamp: header.origin_timestamp,
            batch_checksum: sum,
            write_buffers: parts,
            record_count: 0,
            message_count: 0,
            last_frame_len: 0,
        }
    }

    /// Adds the message frames of one record unchanged. Their offset deltas must already start at
    /// 0.
    fn append_unchanged(&mut self, frames: BytesMut) {
        let mut at = 0;
        while let Some(frame) = Frame::at(&frames, at) {
            self.batch_checksum.add(frame.checksum);
            self.last_frame_len = frame.bytes.len();
            at = frame.end;
        }
        self.record_count = 1;
        self.write_buffers.push_back(frames.freeze());
    }

    /// Adds all records in `bytes`, which begins with the messages of `record`. The offset deltas,
    /// timestamp deltas and checksums of their messages are rewritten in place for the merged
    /// batch, and the batch headers between them are left out.
    fn append_renumbered(
        &mut self,
        mut record: UnsentRecord,
        mut bytes: BytesMut,
        index: &RunIndex,
    ) {
        let mut from = 0;
        let mut to = 0;
        loop {
            if from != to {
                bytes.copy_within(from..from + record.frames_len, to);
            }
            let later = record.origin_timestamp.saturating_sub(self.oldest_origin_timestamp);
            let later = u32::try_from(later).unwrap_or(u32::MAX);
            let lanes = index.lanes.get(record.first_checksum_state_index..).unwrap_or_default();
            let renumber = Renumber { first: self.message_count, later, lanes };
            self.last_frame_len =
                renumber.apply(&mut bytes[to..to + record.frames_len], &mut self.batch_checksum);
            self.message_count = self.message_count.saturating_add(record.message_count);
            self.record_count = self.record_count.saturating_add(1);
            from += record.frames_len + BATCH_HEADER_LEN;
            to += record.frames_len;
            let Some(next) = record.following_record(index).filter(|_| from < bytes.len()) else {
                break;
            };
            record = next;
            if record.frames_len > SMALL_RECORD {
                self.write_buffers.push_back(bytes.split_to(from).freeze().slice(..to));
                from = 0;
                to = 0;
            }
        }
        bytes.truncate(to);
        self.write_buffers.push_back(bytes.freeze());
    }

    fn finish_batch(mut self, header: BatchHeader, first_offset: u64) -> Option<Batch> {
        let header =
            BatchHeader { batch_checksum: self.batch_checksum.finish(&header, None), ..header };
        let relay = Relay::merged(
            self.write_buffers.pop_front()?,
            self.write_buffers.into(),
            header,
            first_offset,
        );
        let records = self.record_count;
        let last = self.last_frame_len;
        Some(Batch {
            relay,
            records,
            origin_timestamp: header.origin_timestamp,
            last_frame_len: last,
        })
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
            let id = offset.into();
            let payload = &vec![7; size];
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
            let before = polled.records.to_vec();
            let at = polled.records.as_ptr();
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
