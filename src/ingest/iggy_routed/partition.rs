//! The reader of one partition of a routed mirror: it sizes the next poll and interprets the reply.
//!
//! Each poll has a [`Tie`] to the last message read. If the cursor was placed without reading a
//! message, the one before it is read first. The first message that a reader sees has nothing to be
//! tied to, so it is accepted only when it is returned again after a lookup of the topic. The same
//! holds for the first message after a gap, and there another message in its place shows a purge.
//!
//! A reply that begins above the cursor is not used. A poll of the earliest message then tells
//! retention from a hole. A reply that suggests another log goes to the partition's [`Judge`].

use super::position::{Basis, PartitionCursor, ReplyFacts, first_message};
use super::read_ahead::Backlog;
use super::schedule::{PollSchedule, ShownEnd};
use super::upstream::USUAL_REPLY;
use crate::iggy_wire::{PollFrom, Polled, Record, TopicInfo};
use crate::ingest::iggy::anchor::{Anchor, AnchorReply, Tie};
use crate::ingest::iggy::fingerprint::{end_of_log_read, end_of_log_shown, end_of_reply};
use crate::ingest::iggy::holes::is_first_after_crash;
use crate::ingest::iggy::log_identity::{
    Ending, Judge, KnownLog, Observation, Observer, ShownLog, Verdict,
};
use crate::ingest::iggy::reader::COUNT_MOST;
use crate::ingest::source::MAX_INPUT;
use crate::time::{Millis, UnixMicros};

/// The messages of the first poll.
const FIRST_COUNT: u32 = 16;

/// A poll asks for this many bytes even if fewer are expected. Its reply may be twice as large.
pub(super) const MIN_POLL_BYTES: u64 = 64 << 10;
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

pub(super) struct PollPlan {
    pub from: PollFrom,
    pub count: u32,
    /// The limit on the reply.
    pub limit: u64,
    pub expected_bytes: u64,
    /// Set if the poll begins with the last message read, and nothing is in doubt.
    pub backlog: Option<Backlog>,
}

/// The reply to a poll, its checked records, and the number of the connection that it came over.
pub(super) struct PollReply<'a> {
    pub polled: &'a Polled,
    pub records: Vec<Record>,
    pub connection: Option<u64>,
    pub asked_at: Millis,
}

impl PollReply<'_> {
    /// The end of a log that was read up to `next`.
    fn end(&self, next: u64) -> u64 {
        end_of_log_shown(self.polled, &self.records, next)
    }

    /// What the reply to a poll from the offset `from` shows.
    fn shown(&self, from: u64, cursor: PartitionCursor) -> ShownLog {
        ShownLog::new(from, first_message(&self.records), self.end(cursor.next))
    }

    /// What the next tie needs to know of this reply, unless it has no message.
    fn describe(&self) -> Option<AnchorReply> {
        let (record, earlier) = self.records.split_last()?;
        let last = record.messages().last()?;
        let len = |record: &Record| record.next_offset() - record.base_offset();
        Some(AnchorReply {
            next_offset: record.next_offset(),
            log_end: end_of_reply(self.polled, record),
            appended_at: record.appended_at(),
            message_len: last.payload.len() + last.user_headers.len(),
            record_len: len(record),
            previous_record_len: earlier.last().map(len),
            reply_bytes: self.polled.body_len(),
        })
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
    /// The reply has only repeated the last message, although later ones exist.
    OverlapAlone,
    /// The reply has no tie. The poll is repeated after a lookup of the topic.
    NeedsLookup,
    /// The same cursor, with the message before it.
    Anchored(PartitionCursor),
    /// The reply may be that of another log, or is the probe that the judge has asked for.
    Doubtful(ShownLog),
    /// The first message of a copy from the earliest one has this offset, or will have.
    Begins(u64),
    /// The server has no messages from the cursor to this offset since a crash.
    Hole(u64),
    /// Retention has removed the messages from the cursor to this offset.
    Expired(u64),
    /// The log reports this end, and has no message from the cursor to it.
    Vanished(u64),
    /// The reply does not fit the request.
    Wrong(String),
}

#[derive(Debug, Default)]
pub(super) struct PartitionReader {
    pub schedule: PollSchedule,
    /// The cursor after the latest reply's messages, while the position may not have reached it.
    pub read_to: Option<PartitionCursor>,
    /// The end of the log, and the time up to which it counts every message.
    pub end: Option<(u64, Millis)>,
    /// Since when the partition has waited for its log.
    pub short_since: Option<Millis>,
    /// Since when the replies seem to come from a deleted topic.
    pub deleted_topic_seen_since: Option<Millis>,
    /// Whether the next reply may still come from a node that the source has left.
    pub has_left_node: bool,
    judge: Judge,
    /// If the next poll reads the log's first message for the judge: the end that was too low.
    probed_end: Option<u64>,
    anchor: Anchor,
    /// The first message of a reply without a tie, and whether a lookup has followed that reply.
    untied_message: Option<(PartitionCursor, bool)>,
    /// The number of the connection that the latest reply came over.
    connection: Option<u64>,
    /// The message before a cursor that has none was polled.
    has_tried_anchor: bool,
    jump: Option<OffsetJump>,
    /// An end that the log reports although it has no message from the cursor to it.
    pub vanished_end: Option<u64>,
    /// The most new messages to ask for; `None` before the first reply.
    count: Option<u32>,
    /// The number of messages in the latest reply, and their mean size in the latest that had any.
    latest_count: u64,
    message_bytes: Option<u64>,
    /// The reply size to allow for, after a large message.
    large: u64,
    /// The same for the latest reply with messages, which an idle partition does not keep room for.
    latest_large: u64,
}

impl PartitionReader {
    /// Sizes the next poll for the known backlog, but for at most about `target` bytes.
    pub fn plan(&self, cursor: PartitionCursor, target: u64) -> PollPlan {
        let (hinted_count, hinted_bytes) = self.schedule.hinted_size(cursor.next, target);
        let backlog = self.end.map_or(0, |(end, _)| end.saturating_sub(cursor.next));
        let wanted = backlog.saturating_mul(2).max(hinted_count).max(2 * self.latest_count);
        let each = self.message_bytes.unwrap_or(MIN_POLL_BYTES / u64::from(FIRST_COUNT));
        let fits = wanted.saturating_mul(each).clamp(MIN_POLL_BYTES, target) / each;
        let most = u64::from(self.count.unwrap_or(FIRST_COUNT));
        let (from, count) = self.poll(cursor, fits.clamp(1, most) as u32);
        let likely_count = u64::from(count).min(wanted / 2).max(1);
        let roomy =
            (2 * u64::from(count) * each).clamp(2 * MIN_POLL_BYTES, USUAL_REPLY.max(2 * target));
        let limit = roomy.max(hinted_bytes).max(self.large).min(MAX_INPUT);
        let is_plain = self.overlaps(cursor) && count > 1 && self.judge.finding().is_none();
        let backlog = is_plain.then(|| Backlog {
            from: cursor.next - 1,
            end: cursor.next + backlog,
            message_bytes: each,
        });
        PollPlan { from, count, limit, expected_bytes: likely_count * each, backlog }
    }

    /// Whether the next poll may ask for more than one message.
    fn may_poll_several(&self, cursor: PartitionCursor) -> bool {
        self.poll(cursor, self.count.unwrap_or(FIRST_COUNT)).1 > 1
    }

    /// The start and the count of a poll for `count` new messages.
    fn poll(&self, cursor: PartitionCursor, count: u32) -> (PollFrom, u32) {
        match self.overlaps(cursor) {
            _ if self.jump.is_some() || self.is_probing() => (PollFrom::First, 1),
            _ if self.needs_anchor(cursor) => (PollFrom::Offset(cursor.next - 1), 1),
            // The same log has no message below its start, and a new one would have.
            false if cursor.basis == Basis::LogStart => (PollFrom::Offset(cursor.next - 1), count),
            false => (PollFrom::Offset(cursor.next), count),
            true if cursor.has_large_message() && !self.has_room_for_overlap() => {
                (PollFrom::Offset(cursor.next - 1), 1)
            }
            true => (PollFrom::Offset(cursor.next - 1), count + 1),
        }
    }

    /// The time at which the next poll must start instead of its offset, if any.
    pub fn poll_start_time(&self, cursor: PartitionCursor) -> Option<UnixMicros> {
        match self.tie(cursor) {
            Tie::Time(time) => Some(time),
            _ => None,
        }
    }

    /// Records that a lookup has shown the topic that is being read. The mean size of its
    /// messages sizes the first poll.
    pub fn handle_lookup(&mut self, info: &TopicInfo) {
        let mean = info.size.checked_div(info.messages_count);
        self.message_bytes = self.message_bytes.or(mean.map(|bytes| bytes.clamp(1, MAX_INPUT)));
        self.untied_message.iter_mut().for_each(|(_, is_looked_up)| *is_looked_up = true);
    }

    /// The log of partition `id` of the topic that was created at that time, up to `cursor`.
    pub fn known_log(&self, cursor: PartitionCursor, topic_created_at: u64, id: u32) -> KnownLog {
        let mut witness = cursor.witness();
        let untied = self.untied_message.map(|(after, _)| after).unwrap_or_default();
        witness.message = witness.message.or(untied.witness().message);
        // Every log reaches offset 0, so a cursor there cannot reveal a purge. The log must then
        // reach the first message that was polled and not yet accepted.
        let end = if cursor.next == 0 { untied.next } else { cursor.next };
        KnownLog { topic_created_at, partition: id, partition_created_at: None, end, witness }
    }

    /// Returns the verdict on an observation. A short log is probed with every other poll.
    pub fn judge(
        &mut self,
        known: &KnownLog,
        seen: &Observation<'_>,
        by: &Observer<'_>,
        now: Millis,
    ) -> Verdict {
        let verdict = self.judge.observe(known, seen, by, now);
        if let Observation::Poll(shown) = seen {
            self.probed_end = match verdict {
                Verdict::Doubted(doubt) if doubt.ending == Ending::EndFell => {
                    self.probed_end.xor(Some(shown.end))
                }
                Verdict::Doubted(_) => self.probed_end,
                Verdict::Continue | Verdict::Ended(_) => None,
            };
            if verdict == Verdict::Continue && shown.first.is_some() {
                // The cursor may have lost its witness, so it looks for an anchor again.
                self.has_tried_anchor = false;
                self.untied_message = None;
            }
        }
        verdict
    }

    /// Whether the latest reply that has continued the log had a message.
    pub fn has_shown_message(&self) -> bool {
        self.latest_count > 0
    }

    pub fn is_probing(&self) -> bool {
        self.probed_end.is_some()
    }

    /// Ends any doubt, because a reply has continued the log or another node is read.
    pub fn clear_doubt(&mut self) {
        self.judge.clear();
    }

    /// Whether a reply has shown messages that the log of the cursor cannot have.
    pub fn is_contradicted(&self) -> bool {
        self.judge.has_contradiction()
    }

    /// Makes the next poll look again for the messages that this node lacks.
    pub fn doubt_start(&mut self) {
        self.vanished_end = None;
    }

    /// The next poll asks for one new message. Returns false if the last one did.
    fn narrow(&mut self, cursor: PartitionCursor) -> bool {
        if self.needs_anchor(cursor) {
            // A message that is not to be copied must not stop the source.
            self.has_tried_anchor = true;
            return true;
        }
        self.may_poll_several(cursor) && self.count.replace(1) != Some(1)
    }

    /// Adapts to a reply with a damaged record. Returns false if that record is at the cursor.
    pub fn handle_damaged(&mut self, cursor: PartitionCursor) -> bool {
        if self.probed_end.take().is_some() {
            return true;
        } else if self.poll_start_time(cursor).is_none() {
            return self.narrow(cursor);
        }
        // A poll by time may have skipped the intact rest of a record.
        self.handle_miss();
        true
    }

    /// Adapts to a reply of `size` bytes that exceeded its limit. Returns false if no limit fits.
    pub fn handle_too_large(&mut self, cursor: PartitionCursor, size: u64) -> bool {
        if size <= USUAL_REPLY && self.large < USUAL_REPLY {
            self.large = USUAL_REPLY;
            return true;
        }
        let is_narrowed = self.narrow(cursor);
        let had_large_overlap = cursor.has_large_message() && self.may_poll_several(cursor);
        // The connection may have ended with that reply.
        self.anchor.require_overlap();
        if is_narrowed {
            self.large = self.large.max(size.min(MAX_IDLE_LIMIT));
            return true;
        }
        self.large = size + size / 4;
        size <= MAX_INPUT || had_large_overlap
    }

    /// Checks the poll's tie, and interprets its reply.
    pub fn handle_reply(
        &mut self,
        cursor: PartitionCursor,
        reply: PollReply<'_>,
        has_retention: bool,
    ) -> PollOutcome {
        let is_new_connection = std::mem::replace(&mut self.connection, reply.connection)
            != reply.connection
            || reply.connection.is_none();
        if let Some(end) = self.probed_end {
            return PollOutcome::Doubtful(ShownLog { end, ..reply.shown(0, cursor) });
        }
        // Another node may have the messages that the earlier reply has skipped.
        if is_new_connection && self.jump.take().is_some() {
            return PollOutcome::Again;
        }
        let tie = self.tie(cursor);
        let end = end_of_log_read(reply.polled, cursor.next);
        let end = if self.vanished_end == Some(end) { cursor.next } else { end };
        let first = reply.records.first().map(|it| (it.first_offset(), it.appended_at()));
        if is_new_connection && matches!(tie, Tie::Time(_) | Tie::Record(_)) {
            self.require_overlap();
            return PollOutcome::Again;
        } else if tie.is_missed(cursor.next, first, end) {
            self.handle_miss();
            return PollOutcome::Again;
        } else if let Some(outcome) = self.check_untied_message(cursor, tie, &reply) {
            return outcome;
        }
        let shown = reply.describe();
        let outcome = self.interpret(cursor, reply, has_retention);
        match (&outcome, shown) {
            (PollOutcome::Records(_), Some(shown)) => self.anchor.handle_reply(shown, false),
            (PollOutcome::CaughtUp | PollOutcome::OverlapAlone, Some(shown)) => {
                let log_end = if self.vanished_end.is_some() { cursor.next } else { shown.log_end };
                self.anchor.handle_reply(AnchorReply { log_end, ..shown }, true);
            }
            (PollOutcome::CaughtUp, None) if tie != Tie::Overlap => {}
            _ => self.anchor.require_overlap(),
        }
        outcome
    }

    /// Remembers the first message of a reply if nothing ties it to the log. Returns the outcome
    /// unless the reply may be interpreted.
    fn check_untied_message(
        &mut self,
        cursor: PartitionCursor,
        tie: Tie,
        reply: &PollReply<'_>,
    ) -> Option<PollOutcome> {
        let first = reply.records.iter().flat_map(Record::messages).next()?;
        let facts = ReplyFacts { appended_at: 0, end: reply.end(cursor.next) };
        let seen = || PartitionCursor::default().advanced(&first, facts);
        if first.offset > cursor.next {
            // The cursor will probably move to this message, and there is none before it to poll.
            self.untied_message = Some((seen(), false));
            self.has_tried_anchor = true;
        }
        let is_below_start = cursor.basis == Basis::LogStart && first.offset < cursor.next;
        let lacks_anchor = tie == Tie::Overlap && first.offset == cursor.next;
        let is_tied = tie != Tie::Later && !lacks_anchor;
        if first.offset > cursor.next || is_below_start || is_tied || self.jump.is_some() {
            return None;
        }
        let seen = seen();
        let earlier = self.untied_message.filter(|(earlier, _)| earlier.next == seen.next);
        if earlier.is_some_and(|(earlier, _)| !earlier.is_same(seen)) && !cursor.has_message() {
            return Some(PollOutcome::Doubtful(reply.shown(first.offset, cursor)));
        }
        self.untied_message = Some((seen, false));
        if earlier.is_some_and(|(earlier, is_looked_up)| is_looked_up && earlier.is_same(seen)) {
            return None;
        }
        // A purged log does not return, so an anchor that is still there proves this reply.
        self.require_overlap();
        Some(PollOutcome::NeedsLookup)
    }

    fn interpret(
        &mut self,
        cursor: PartitionCursor,
        reply: PollReply<'_>,
        has_retention: bool,
    ) -> PollOutcome {
        let first = reply.records.first().map(Record::first_offset);
        let end = reply.end(cursor.next);
        let overlaps = self.overlaps(cursor);
        if let Some(jump) = self.jump.take() {
            return self.explain(cursor, jump, reply.shown(0, cursor), has_retention);
        }
        if self.needs_anchor(cursor) {
            self.has_tried_anchor = true;
            let anchored = reply.records.first().and_then(|record| {
                let facts = ReplyFacts { appended_at: record.appended_at().0, end };
                Some(cursor.advanced(&record.messages().next()?, facts))
            });
            let anchored = anchored.filter(|it| it.next == cursor.next);
            return anchored.map_or(PollOutcome::Again, PollOutcome::Anchored);
        }
        self.vanished_end.take_if(|vanished| *vanished != end || first >= Some(cursor.next));
        let end = if self.vanished_end.is_some() { cursor.next } else { end };
        self.end = Some((end, reply.asked_at));
        let asked = cursor.next - u64::from(overlaps || cursor.basis == Basis::LogStart);
        let is_short = match cursor.next {
            0 => end == 0 && self.untied_message.is_some() && self.vanished_end.is_none(),
            next => end < next && cursor.basis != Basis::Configured,
        };
        match first {
            Some(first) if first < asked => {
                PollOutcome::Wrong(format!("asked for offset {asked}, got {first}"))
            }
            Some(first) if first <= cursor.next => accept(cursor, reply, end),
            None if is_short => PollOutcome::Doubtful(ShownLog::new(asked, None, end)),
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

    /// Records that the answer to a poll is being used, after all messages that were read before.
    pub fn end_poll(&mut self) {
        self.schedule.handle_answer();
        self.read_to = None;
    }

    /// Notes how far a reply has read, and returns what it shows of the log's end.
    pub fn handle_outcome(
        &mut self,
        cursor: PartitionCursor,
        outcome: &PollOutcome,
    ) -> Option<ShownEnd> {
        let records = match outcome {
            PollOutcome::Records(records) => &records[..],
            PollOutcome::CaughtUp | PollOutcome::Vanished(_) => &[],
            _ => return None,
        };
        self.read_to = records.last().map(|record| PartitionCursor::after(&record.last()));
        let cursor = self.read_to.unwrap_or(cursor).next;
        Some(ShownEnd { new_records: records.len(), cursor, end: self.end?.0 })
    }

    /// Notes the sizes in a reply, from which the next poll is planned.
    pub fn measure(&mut self, polled: &Polled) {
        let bytes = polled.body_len();
        let each = bytes.div_ceil(u64::from(polled.count.max(1)));
        if polled.count > 0 || self.large > MAX_IDLE_LIMIT {
            self.large = if each > USUAL_REPLY / 2 { each + each / 4 } else { 0 };
        }
        if polled.count > 0 {
            self.latest_large = self.large;
            self.message_bytes = Some(each);
            let usual_count = (USUAL_REPLY / 2 / each) as u32;
            let grown = polled.count.saturating_mul(GROWTH).max(self.count.unwrap_or(usual_count));
            self.count = Some(if self.large > 0 { 1 } else { grown.min(COUNT_MOST) });
        }
        self.latest_count = polled.count.into();
    }

    fn needs_anchor(&self, cursor: PartitionCursor) -> bool {
        let is_unproven = cursor.basis == Basis::Reached && cursor.next > 0;
        is_unproven && !self.has_tried_anchor && self.jump.is_none()
    }

    /// How the next poll is tied to the last message read.
    fn tie(&self, cursor: PartitionCursor) -> Tie {
        match cursor.has_message() && cursor.next > 0 {
            true => self.anchor.choose_tie(cursor.next, self.schedule.path_kind()),
            false => Tie::Later,
        }
    }

    fn handle_miss(&mut self) {
        self.anchor.handle_miss();
        self.require_overlap();
    }

    /// Makes the next poll read the last message again, and gives it room for that message.
    fn require_overlap(&mut self) {
        self.anchor.require_overlap();
        self.large = self.large.max(self.latest_large);
    }

    fn overlaps(&self, cursor: PartitionCursor) -> bool {
        self.tie(cursor) == Tie::Overlap
    }

    /// Whether earlier replies have shown that the usual limit holds two messages.
    fn has_room_for_overlap(&self) -> bool {
        self.count.is_some() && self.large == 0
    }

    /// Explains a jump by the `earliest` offset of the log.
    fn explain(
        &mut self,
        cursor: PartitionCursor,
        OffsetJump { found, lacks_last }: OffsetJump,
        shown: ShownLog,
        has_retention: bool,
    ) -> PollOutcome {
        let next = cursor.next;
        let last_read = next.saturating_sub(1);
        let not_expired =
            |shown| PollOutcome::Doubtful(ShownLog { may_have_expired: false, ..shown });
        // The log does not return the last message read, whatever end it reports.
        let short = PollOutcome::Doubtful(ShownLog::new(last_read, None, last_read));
        match (shown.first.map(|first| first.offset), found) {
            (Some(earliest), _) if earliest > next => match cursor.basis {
                Basis::Earliest => PollOutcome::Begins(earliest),
                _ if next == 0 && is_first_after_crash(earliest) => PollOutcome::Hole(earliest),
                _ if !is_first_after_crash(earliest) || has_retention => {
                    PollOutcome::Expired(earliest)
                }
                Basis::Message { .. } => not_expired(shown),
                _ => PollOutcome::Hole(earliest),
            },
            (Some(earliest), _) if earliest == next => short,
            (Some(_), _) if cursor.basis == Basis::LogStart => PollOutcome::Doubtful(shown),
            (Some(_), Some(found)) if lacks_last => {
                not_expired(ShownLog::new(last_read, None, found))
            }
            (Some(_), Some(found)) => PollOutcome::Hole(found),
            (Some(_), None) if lacks_last => short,
            // The cursor stays: a server that is starting may yet return these messages.
            (_, None) if shown.end > next => {
                self.vanished_end = Some(shown.end);
                PollOutcome::Vanished(shown.end)
            }
            _ => short,
        }
    }
}

/// Takes a reply that begins at the cursor, or with the message before it.
fn accept(cursor: PartitionCursor, reply: PollReply<'_>, end: u64) -> PollOutcome {
    let first = reply.records.iter().flat_map(Record::messages).next();
    let appended_at = reply.records.first().map_or(0, |record| record.appended_at().0);
    let is_newer =
        |offset| cursor.witness().appended.is_some_and(|it| it.rules_out(offset, appended_at));
    if let Some(seen) = first.filter(|it| it.offset < cursor.next)
        && (is_newer(seen.offset) || !PartitionCursor::after(&seen).is_same(cursor))
    {
        return PollOutcome::Doubtful(reply.shown(seen.offset, cursor));
    }
    let new: Vec<Record> =
        reply.records.into_iter().filter_map(|record| record.from_offset(cursor.next)).collect();
    if new.windows(2).any(|pair| pair[1].first_offset() < pair[0].next_offset()) {
        return PollOutcome::Wrong("the offsets of a reply do not ascend".to_owned());
    }
    if !new.is_empty() {
        return PollOutcome::Records(new);
    }
    if end <= cursor.next { PollOutcome::CaughtUp } else { PollOutcome::OverlapAlone }
}
