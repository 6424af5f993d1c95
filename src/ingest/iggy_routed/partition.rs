//! The reader of one partition of a routed mirror: it sizes the next poll and interprets the reply.
//!
//! Each poll makes a [`Proof`] that the log has not been replaced. A message that is too large to
//! share a reply is compared in a poll of its own, and the next poll relies on that unless a proof
//! by time is possible. If the cursor was placed without reading a message, the one before it is
//! read first, for later comparisons.
//!
//! A reply that begins above the cursor is not used. A poll of the earliest message then tells
//! retention from a hole, and both from the loss of messages that were read.

use std::ops::Range;

use super::position::{Basis, PartitionCursor};
use crate::iggy_wire::{PollFrom, Polled, Record};
use crate::ingest::history::{end_of_log_read, end_of_reply};
use crate::ingest::holes::is_first_after_crash;
use crate::ingest::iggy::proof::{Proof, ProofChoice, ProvenReply};
use crate::ingest::source::MAX_INPUT;
use crate::time::{Millis, UnixMicros};

/// The messages of the first poll, and the most of any.
const FIRST_COUNT: u32 = 16;
const MAX_COUNT: u32 = 8192;
/// The factor by which the count grows after a reply.
const GROWTH: u32 = 8;
/// An idle partition keeps room for a message as large as its last one, up to this size, because a
/// reply that exceeds its limit is lost and must be read again.
const MAX_IDLE_LIMIT: u64 = 4 << 20;

/// A reply that skipped the cursor.
#[derive(Clone, Copy, Debug)]
struct OffsetJump {
    /// Its first offset; `None` if it was empty although the log reports a later end.
    found: Option<u64>,
    /// It lacked the last message that was read.
    lacks_last: bool,
}

/// The reply to a poll, its checked records, and the number of the connection that it came over.
pub(super) struct PollReply<'a> {
    pub polled: &'a Polled,
    pub records: Vec<Record>,
    pub connection: u64,
    /// From the sending of the poll to the arrival of the reply.
    pub period: Range<Millis>,
}

impl PollReply<'_> {
    /// What the next proof needs to know of this reply, unless it has no message.
    fn describe(&self) -> Option<ProvenReply> {
        let record = self.records.last()?;
        let last = record.messages().last()?;
        Some(ProvenReply {
            asked_at: self.period.start,
            arrived_at: self.period.end,
            next_offset: record.next_offset(),
            log_end: end_of_reply(self.polled, record),
            records: self.records.len(),
            bytes: self.polled.body_len(),
            last_appended_at: record.appended_at(),
            last_message_len: last.payload.len() + last.user_headers.len(),
        })
    }

    /// Whether the reply begins at offset `next`, or is empty and shows the log's `known_end`.
    fn continues_at(&self, next: u64, known_end: u64) -> bool {
        match self.records.first() {
            Some(first) => first.first_offset() == next,
            None => end_of_log_read(self.polled, next) == known_end,
        }
    }
}

/// What a reply means.
#[derive(Debug)]
pub(super) enum PollOutcome {
    /// The records from the cursor on. Offsets between two of them are a hole.
    Records(Vec<Record>),
    CaughtUp,
    /// The next poll follows at once.
    Again,
    /// The same cursor, with the message before it.
    Anchored(PartitionCursor),
    /// The log ends before the cursor, which a starting or lagging server may show too.
    Short,
    /// The first message of a copy from the earliest one has this offset, or will have.
    Begins(u64),
    /// The server has no messages from the cursor to this offset since a crash.
    Hole(u64),
    /// Retention has removed the messages from the cursor to this offset.
    Expired(u64),
    /// The log reports this end, and has no message from the cursor to it.
    Vanished(u64),
    /// Messages that were read are gone or different.
    Lost(String),
    /// The reply does not fit the request.
    Wrong(String),
}

#[derive(Debug, Default)]
pub(super) struct PartitionReader {
    /// When the next poll is due, and the number of the last one, which orders equal times.
    pub due: (Millis, u64),
    /// The end of the log, and the time up to which it counts every message.
    pub end: Option<(u64, Millis)>,
    /// Since when the log has been too short.
    pub short_since: Option<Millis>,
    /// Since when the replies seem to come from a deleted topic.
    pub deleted_topic_seen_since: Option<Millis>,
    proofs: ProofChoice,
    /// The number of the connection that the latest reply came over.
    connection: u64,
    /// The latest reply has only repeated the last message, although later ones exist.
    has_read_overlap_alone: bool,
    /// A poll by time has failed within a backlog, probably because the cursor was inside a record.
    has_missed_record: bool,
    /// The message before a cursor that has none was polled.
    has_tried_anchor: bool,
    jump: Option<OffsetJump>,
    /// An end that the log reports although it has no message from the cursor to it.
    vanished_end: Option<u64>,
    /// The new messages to ask for; `None` before the first reply.
    count: Option<u32>,
    /// The reply size to allow for, after a large message.
    large: u64,
    /// The same for the latest reply with messages, which an idle partition does not keep room for.
    latest_large: u64,
}

impl PartitionReader {
    pub fn due_at(due: (Millis, u64)) -> PartitionReader {
        PartitionReader { due, ..PartitionReader::default() }
    }

    /// The start and the count of the next poll.
    pub fn poll(&self, cursor: PartitionCursor) -> (PollFrom, u32) {
        let count = self.count.unwrap_or(FIRST_COUNT);
        match self.overlaps(cursor) {
            _ if self.jump.is_some() => (PollFrom::First, 1),
            _ if self.needs_anchor(cursor) => (PollFrom::Offset(cursor.next - 1), 1),
            false => (PollFrom::Offset(cursor.next), count),
            true if cursor.has_large_message() && !self.has_room_for_overlap() => {
                (PollFrom::Offset(cursor.next - 1), 1)
            }
            true => (PollFrom::Offset(cursor.next - 1), count + 1),
        }
    }

    /// The time at which the next poll must start instead of its offset, if any.
    pub fn poll_start_time(&self, cursor: PartitionCursor) -> Option<UnixMicros> {
        match self.proof(cursor) {
            Some(Proof::StartTime(time)) => Some(time),
            _ => None,
        }
    }

    /// The limit on the next reply, given the `usual` one.
    pub fn limit(&self, usual: u64) -> u64 {
        usual.max(self.large).min(MAX_INPUT)
    }

    /// Makes the next poll in a backlog compare the last message.
    pub fn doubt(&mut self) {
        self.proofs.doubt_backlog();
    }

    /// The next poll asks for one new message. Returns false if the last one did.
    fn narrow(&mut self, cursor: PartitionCursor) -> bool {
        if self.needs_anchor(cursor) {
            // A message that is not to be copied must not stop the source.
            self.has_tried_anchor = true;
            return true;
        }
        self.poll(cursor).1 > 1 && self.count.replace(1) != Some(1)
    }

    /// Adapts to a reply with a damaged record. Returns false if that record is at the cursor.
    pub fn handle_damaged(&mut self, cursor: PartitionCursor) -> bool {
        if self.poll_start_time(cursor).is_none() {
            return self.narrow(cursor);
        }
        // A poll by time may have skipped the intact rest of a record.
        self.has_missed_record = true;
        self.require_overlap();
        true
    }

    /// Adapts to a reply of `size` bytes that exceeded its limit. Returns false if no limit fits.
    pub fn handle_too_large(&mut self, cursor: PartitionCursor, size: u64) -> bool {
        let is_narrowed = self.narrow(cursor);
        let had_large_overlap = cursor.has_large_message() && self.poll(cursor).1 > 1;
        // The connection has ended with that reply.
        self.proofs.require_overlap();
        if is_narrowed {
            return true;
        }
        self.large = size + size / 4;
        size <= MAX_INPUT || had_large_overlap
    }

    /// Checks the poll's proof, and interprets its reply.
    pub fn handle_reply(
        &mut self,
        cursor: PartitionCursor,
        reply: PollReply<'_>,
        has_retention: bool,
    ) -> PollOutcome {
        let is_new_connection =
            std::mem::replace(&mut self.connection, reply.connection) != reply.connection;
        let known_end = self.vanished_end.unwrap_or(cursor.next);
        let continues = !is_new_connection && reply.continues_at(cursor.next, known_end);
        let has_failed_proof = match self.proof(cursor) {
            Some(Proof::StartTime(_)) => {
                let has_backlog = self.end.is_some_and(|(end, _)| end > cursor.next);
                self.has_missed_record |= has_backlog && !continues && !is_new_connection;
                !continues
            }
            Some(Proof::AppendedBefore(time)) => {
                !continues || reply.records.first().is_none_or(|it| it.appended_at() >= time)
            }
            Some(Proof::Overlap) | None => false,
        };
        if has_failed_proof {
            // The log may have been replaced. A poll with an overlap will show what has happened.
            self.require_overlap();
            return PollOutcome::Again;
        }
        let (shown, was_overlap) = (reply.describe(), self.overlaps(cursor));
        let outcome = self.interpret(cursor, reply, has_retention);
        let is_proven = match outcome {
            PollOutcome::Records(_) => true,
            PollOutcome::CaughtUp => shown.is_some() || !was_overlap,
            _ => self.has_read_overlap_alone,
        };
        if is_new_connection || !is_proven {
            self.proofs.require_overlap();
        }
        if let Some(shown) = shown.filter(|_| is_proven) {
            let log_end = if self.vanished_end.is_some() { cursor.next } else { shown.log_end };
            self.proofs.handle_reply(ProvenReply { log_end, ..shown });
        }
        outcome
    }

    fn interpret(
        &mut self,
        cursor: PartitionCursor,
        PollReply { polled, records, period, .. }: PollReply<'_>,
        has_retention: bool,
    ) -> PollOutcome {
        let first = records.first().map(Record::first_offset);
        let end = records.last().map(|last| end_of_reply(polled, last));
        let end = end.unwrap_or_else(|| end_of_log_read(polled, cursor.next));
        let overlaps = self.overlaps(cursor);
        self.has_read_overlap_alone = false;
        if let Some(jump) = self.jump.take() {
            return self.explain(cursor, jump, (first, end), has_retention);
        }
        if self.needs_anchor(cursor) {
            self.has_tried_anchor = true;
            let seen = records.iter().flat_map(Record::messages).next();
            let anchored =
                seen.as_ref().map(PartitionCursor::after).filter(|it| it.next == cursor.next);
            return anchored.map_or(PollOutcome::Again, PollOutcome::Anchored);
        }
        self.vanished_end.take_if(|vanished| *vanished != end || first >= Some(cursor.next));
        let end = if self.vanished_end.is_some() { cursor.next } else { end };
        self.end = Some((end, period.start));
        let asked = cursor.next - u64::from(overlaps);
        match first {
            Some(first) if first < asked => {
                PollOutcome::Wrong(format!("asked for offset {asked}, got {first}"))
            }
            Some(first) if first <= cursor.next => self.accept(cursor, records, end),
            None if end < cursor.next && cursor.basis != Basis::Configured => PollOutcome::Short,
            None if end == 0 && cursor.basis == Basis::Earliest && self.vanished_end.is_none() => {
                PollOutcome::Begins(0)
            }
            None if end <= cursor.next => PollOutcome::CaughtUp,
            found => {
                self.jump = Some(OffsetJump { found, lacks_last: overlaps });
                PollOutcome::Again
            }
        }
    }

    /// Sizes the next poll by a reply, for half of the `usual` limit.
    pub fn measure(&mut self, polled: &Polled, usual: u64) {
        let bytes = polled.body_len();
        let each = bytes.div_ceil(u64::from(polled.count.max(1)));
        if polled.count > 0 || self.large > MAX_IDLE_LIMIT {
            self.large = if each > usual / 2 { each + each / 4 } else { 0 };
        }
        if polled.count > 0 {
            self.latest_large = self.large;
            let fits = u32::try_from(usual / 2 / each).unwrap_or(MAX_COUNT);
            let grown = polled.count.saturating_mul(GROWTH).max(self.count.unwrap_or(FIRST_COUNT));
            self.count = Some(grown.min(fits).clamp(1, MAX_COUNT));
        }
    }

    fn needs_anchor(&self, cursor: PartitionCursor) -> bool {
        let is_unproven = cursor.basis == Basis::Reached && cursor.next > 0;
        is_unproven && !self.has_tried_anchor && self.jump.is_none()
    }

    /// The proof that the next poll makes, if it needs one and one is possible.
    fn proof(&self, cursor: PartitionCursor) -> Option<Proof> {
        if !cursor.has_message() || cursor.next == 0 {
            return None;
        }
        let start_time = self.proofs.start_time(false, !self.has_missed_record);
        let by_time = self
            .proofs
            .unreplaced_at()
            .map(Proof::AppendedBefore)
            .or(start_time.map(Proof::StartTime));
        let overlap = (!self.has_read_overlap_alone).then_some(Proof::Overlap);
        by_time.filter(|_| self.proofs.next_offset() == Some(cursor.next)).or(overlap)
    }

    /// Makes the next poll read the last message again, and gives it room for that message.
    fn require_overlap(&mut self) {
        self.proofs.require_overlap();
        self.has_read_overlap_alone = false;
        self.large = self.large.max(self.latest_large);
    }

    fn overlaps(&self, cursor: PartitionCursor) -> bool {
        self.proof(cursor) == Some(Proof::Overlap)
    }

    /// Whether earlier replies have shown that the usual limit holds two messages.
    fn has_room_for_overlap(&self) -> bool {
        self.count.is_some() && self.large == 0
    }

    /// Takes records that begin at the cursor, or with the message before it.
    fn accept(&mut self, cursor: PartitionCursor, records: Vec<Record>, end: u64) -> PollOutcome {
        let first = records.iter().flat_map(Record::messages).next();
        if let Some(seen) = first.filter(|it| it.offset < cursor.next)
            && PartitionCursor::after(&seen) != cursor
        {
            let offset = seen.offset;
            return PollOutcome::Lost(format!(
                "offset {offset} holds another message than was read"
            ));
        }
        let new: Vec<Record> =
            records.into_iter().filter_map(|record| record.from_offset(cursor.next)).collect();
        if new.windows(2).any(|pair| pair[1].first_offset() < pair[0].next_offset()) {
            return PollOutcome::Wrong("the offsets of a reply do not ascend".to_owned());
        }
        if !new.is_empty() {
            return PollOutcome::Records(new);
        }
        if end <= cursor.next {
            return PollOutcome::CaughtUp;
        }
        self.has_read_overlap_alone = true;
        PollOutcome::Again
    }

    /// Explains a jump by the `earliest` offset of the log.
    fn explain(
        &mut self,
        cursor: PartitionCursor,
        OffsetJump { found, lacks_last }: OffsetJump,
        (earliest, end): (Option<u64>, u64),
        has_retention: bool,
    ) -> PollOutcome {
        let next = cursor.next;
        match (earliest, found) {
            (Some(earliest), _) if earliest > next => match cursor.basis {
                Basis::Earliest => PollOutcome::Begins(earliest),
                _ if next == 0 && is_first_after_crash(earliest) => PollOutcome::Hole(earliest),
                _ if !is_first_after_crash(earliest) || has_retention => {
                    PollOutcome::Expired(earliest)
                }
                Basis::Message { .. } => PollOutcome::Lost(format!(
                    "the log begins at offset {earliest} as after a crash, and retention cannot \
                     have removed the messages that were read"
                )),
                _ => PollOutcome::Hole(earliest),
            },
            (Some(earliest), _) if earliest == next => PollOutcome::Short,
            (Some(_), Some(found)) if lacks_last => PollOutcome::Lost(format!(
                "the log skips to offset {found}, and the message that was read at offset {} is \
                 gone",
                next - 1
            )),
            (Some(_), Some(found)) => PollOutcome::Hole(found),
            (Some(_), None) if lacks_last => PollOutcome::Short,
            // The cursor stays: a server that is starting may yet return these messages.
            (_, None) if end > next => {
                self.vanished_end = Some(end);
                PollOutcome::Vanished(end)
            }
            _ => PollOutcome::Short,
        }
    }
}
