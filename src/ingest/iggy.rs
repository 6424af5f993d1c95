//! The reader of one Iggy partition: it chooses the next poll and interprets the reply.
//!
//! The reader owns the cursor (the next offset to read, ahead of the acks) and the size of the next
//! poll. After a reconnect, an empty reply or a stall it polls from one message earlier, which must
//! equal the last one read and so proves the history. It never accepts a jump by itself: only
//! further polls can show a gap or a hole.
//!
//! A server that limits replies by bytes is asked for all that fits the reservation. Otherwise the
//! count follows from the size of earlier messages, and a reply that is too large is lost.

mod fetched;

use std::time::Duration;

pub(crate) use self::fetched::Fetched;
use super::history::{end_of_log_read, fingerprint};
use super::record_size::RecordSize;
use crate::batch::Fingerprint;
pub use crate::compat::paths::ingest_iggy::*;
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::{PollFrom, Polled, RecordError, Run, Verify};
use crate::sabotage::{self, Sabotage};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// Longest pause between two polls of an idle partition.
pub const IDLE_LONGEST: Duration = Duration::from_millis(50);
/// The shortest pause between two polls of an idle partition.
pub const IDLE_FIRST: Duration = Duration::from_millis(1);
/// After two messages within this time, a third one is expected for as long.
pub(crate) const ACTIVE_FOR: Duration = Duration::from_secs(5);
/// A reply with messages is isolated if the one before it came at least this much earlier.
const ISOLATED_AFTER: Duration = Duration::from_secs(1);
/// After this many isolated replies in a row, no second message is expected soon after a first.
const ISOLATED_IN_A_ROW: u8 = 2;
/// How many polls are made between two messages that arrive at a steady pace.
const PAUSES: u32 = 3;
/// A reply with this many messages is followed by the next poll at once.
const DENSE: u32 = 8;
/// After a longer interval between replies, the next poll verifies the history.
pub const STALL: Duration = Duration::from_secs(1);
/// Most messages one poll asks for: bounds the server's work on tiny messages.
pub const COUNT_MOST: u32 = 65_536;
/// The factor by which the count grows after a full reply.
const GROWTH: u32 = 8;
/// Bytes assumed per message before the first reply.
const SIZE_GUESS: u64 = 4096;
/// Least reservation of a poll: a larger message in a quiet partition should not cost the
/// connection.
pub const RESERVE_LEAST: u64 = 64 * 1024;
/// Reply header, record headers and slack on top of the messages' own bytes.
const REPLY_SLACK: u64 = 4096;

/// A poll to send upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollRequest {
    /// Where to start.
    pub from: PollFrom,
    /// How many messages.
    pub count: u32,
    /// Reply bytes to reserve before asking.
    pub reserve: u64,
}

/// The interpretation of a poll reply.
#[derive(Debug)]
pub enum Outcome {
    /// New records in order.
    Records(Box<Run>),
    /// Caught up.
    Idle,
    /// The log is empty, is shorter than before, or returns nothing where it has messages. The
    /// server may be starting: look up the topic's identity and poll again later.
    NotReady(String),
    /// The log lacks the next offset: poll its earliest message.
    Jump {
        /// First offset it returned.
        found: u64,
    },
    /// The reply does not fit what was asked: reconnect and poll again.
    Wrong(String),
    /// A different message is at the offset of the last one read.
    OtherHistory(String),
    /// A record that must not be sent on.
    Bad(RecordError),
}

/// The reader of one partition.
#[derive(Debug)]
pub struct Reader {
    verify: Verify,
    cursor: u64,
    last: Option<Fingerprint>,
    /// Whether the copy starts at a cursor that was given as a number, which may be past the log's
    /// end.
    ahead: bool,
    prove: bool,
    asked: Option<PollRequest>,
    /// The server cuts a reply at its reservation.
    limits_bytes: bool,
    /// See [`Reader::keep_partial_records`].
    keeps_partial: bool,
    per_message: u64,
    /// The mean bytes of a message in the latest reply that had any.
    latest_per_message: u64,
    record: RecordSize,
    count: u32,
    /// The last reply brought nothing.
    was_empty: bool,
    /// Messages arrive so fast that polls follow each other at once.
    is_dense: bool,
    /// The pause before the next poll.
    idle: Duration,
    /// When messages last arrived.
    found_at: Millis,
    /// A moving average of the time between such replies.
    gap: Duration,
    /// How many of the latest such replies were isolated.
    isolated: u8,
    active_until: Millis,
    next_at: Millis,
    back_off_until: Millis,
    replied_at: Millis,
    end: u64,
    heard_end: bool,
    /// When the last poll was sent.
    asked_at: Millis,
    /// `end` covers everything that upstream held at this time.
    end_as_of: Option<Millis>,
    /// A cursor, and an end above it that upstream reports although it has lost those messages.
    lost_end: Option<(u64, u64)>,
    not_ready_since: Option<Millis>,
}

impl Reader {
    /// A reader at offset 0; [`Reader::seek`] before use.
    pub fn new(verify: Verify) -> Reader {
        Reader {
            verify,
            cursor: 0,
            last: None,
            ahead: false,
            prove: false,
            asked: None,
            limits_bytes: false,
            keeps_partial: false,
            per_message: SIZE_GUESS,
            latest_per_message: SIZE_GUESS,
            record: RecordSize::default(),
            count: 1,
            was_empty: false,
            is_dense: false,
            idle: Duration::ZERO,
            found_at: Millis(0),
            gap: Duration::ZERO,
            isolated: 0,
            active_until: Millis(0),
            next_at: Millis(0),
            back_off_until: Millis(0),
            replied_at: Millis(0),
            end: 0,
            heard_end: false,
            asked_at: Millis(0),
            end_as_of: None,
            lost_end: None,
            not_ready_since: None,
        }
    }

    /// Continues at `cursor`. `last` is the message before it, if known.
    pub fn seek(&mut self, cursor: u64, last: Option<Fingerprint>) {
        self.cursor = cursor;
        self.last = last;
        self.ahead = false;
        self.end_as_of = None;
        self.prove = last.is_some();
        self.asked = None;
        self.wake();
        self.not_ready_since = None;
    }

    /// Marks the cursor as an explicit start offset. The reader counts as caught up until the log
    /// reaches it. This lasts until the first record or the next [`Reader::seek`].
    pub fn wait_for_cursor(&mut self) {
        self.ahead = true;
    }

    /// Forgets the outstanding poll after a reconnect.
    pub fn reconnected(&mut self) {
        self.asked = None;
        self.prove = self.last.is_some();
        self.wake();
        self.next_at = self.back_off_until;
    }

    /// Whether the server of the next poll limits replies by bytes.
    pub(crate) fn set_limits_bytes(&mut self, limits_bytes: bool) {
        self.limits_bytes = limits_bytes;
    }

    /// Keeps the message of an idle poll although its record may go on, so that it is read once.
    pub(crate) fn keep_partial_records(&mut self, keeps: bool) {
        self.keeps_partial = keeps;
    }

    /// The next offset to read.
    pub(crate) fn cursor(&self) -> u64 {
        self.cursor
    }

    /// The offset and the fingerprint of the message before the cursor, if it is known.
    pub(crate) fn last_read(&self) -> Option<(u64, Fingerprint)> {
        self.cursor.checked_sub(1).zip(self.last)
    }

    /// Upstream has no message from the cursor to `end`, which it still reports after a crash.
    pub(crate) fn ignore_end(&mut self, end: u64) {
        self.lost_end = Some((self.cursor, end));
        self.end = self.stored_end(self.end);
        self.not_ready_since = None;
    }

    /// The offset that upstream's next message has at least.
    pub(crate) fn awaited_offset(&self) -> u64 {
        self.lost_end.filter(|(cursor, _)| *cursor == self.cursor).map_or(self.cursor, |it| it.1)
    }

    fn stored_end(&self, reported: u64) -> u64 {
        if self.lost_end == Some((self.cursor, reported)) { self.cursor } else { reported }
    }

    /// A poll is outstanding.
    pub fn is_waiting(&self) -> bool {
        self.asked.is_some()
    }

    /// Next offset the log will give out, as last seen.
    pub fn end(&self) -> u64 {
        self.end.max(self.cursor)
    }

    /// The end offset that upstream last reported, even if it is below the cursor.
    pub fn reported_end(&self) -> u64 {
        self.end
    }

    /// Whether upstream has reported an end offset.
    pub fn knows_end(&self) -> bool {
        self.heard_end
    }

    /// The reported end covers everything that upstream held at this time. Topic lookups do not
    /// count, because their counters may lag.
    pub(crate) fn end_as_of(&self) -> Option<Millis> {
        self.end_as_of
    }

    /// A request that was sent at `asked_at` has confirmed the reported end.
    pub(crate) fn confirm_end(&mut self, asked_at: Millis) {
        self.end_as_of = self.end_as_of.max(Some(asked_at));
    }

    /// Takes the end from a topic lookup, while this reader does not poll.
    pub fn saw_end(&mut self, end: u64) {
        self.heard_end = true;
        self.end = self.stored_end(end);
    }

    /// When the next poll may go out.
    pub fn next_at(&self) -> Millis {
        self.next_at
    }

    /// When the last reply came.
    pub fn replied_at(&self) -> Millis {
        self.replied_at
    }

    /// True when the pauses between polls have reached their longest.
    pub fn is_idle(&self) -> bool {
        self.idle >= IDLE_LONGEST
    }

    /// Until when another message is expected, because the latest two came close together.
    pub(crate) fn active_until(&self) -> Millis {
        self.active_until
    }

    /// Whether the last reply came soon after messages that were not isolated.
    pub(crate) fn was_busy_lately(&self) -> bool {
        self.replied_at.since(self.found_at) < ACTIVE_FOR && self.isolated < ISOLATED_IN_A_ROW
    }

    /// Since when the log has been shorter than before.
    pub fn not_ready_since(&self) -> Option<Millis> {
        self.not_ready_since
    }

    /// Restarts that timer at the next reply, because the log was unreachable meanwhile.
    pub fn forget_not_ready(&mut self) {
        self.not_ready_since = None;
    }

    /// Makes the next poll due at once.
    pub fn nudge(&mut self) {
        self.next_at = Millis(0);
    }

    /// Backs off after an untrusted reply: no poll before `at`, even on a new connection.
    pub fn punish_until(&mut self, at: Millis) {
        self.back_off_until = at;
        self.next_at = at;
    }

    /// Pause until `at`.
    pub fn sleep_until(&mut self, at: Millis) {
        self.next_at = at;
    }

    /// No poll is due until [`Reader::nudge`], a seek or a new connection.
    pub(crate) fn park(&mut self) {
        self.next_at = Millis::NEVER;
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.next_at == Millis::NEVER
    }

    /// The next poll, for a reply of about `target` bytes, if one is due and none is in flight.
    pub fn ask(&self, now: Millis, target: u64) -> Option<PollRequest> {
        if self.asked.is_some() || now < self.next_at {
            return None;
        }
        let prove = self.must_prove(now);
        let lead = u64::from(prove);
        let fits = (target / self.per_message.max(1)).clamp(1, u64::from(COUNT_MOST));
        let count = self.wanted().min(fits) + lead;
        let (from, reserve) = (PollFrom::Offset(self.cursor - lead), self.reserve_for(count));
        if self.limits_bytes && self.reserve_for(1 + lead) <= target {
            return Some(PollRequest { from, count: COUNT_MOST, reserve: reserve.min(target) });
        }
        Some(PollRequest { from, count: u32::try_from(count).unwrap_or(u32::MAX), reserve })
    }

    /// The message count and expected bytes of a poll of about `size` that ends with a record.
    pub(crate) fn whole_records(&self, size: u64) -> (u64, u64) {
        let count = self.record.round(size / self.per_message.max(1));
        (count, count.saturating_mul(self.per_message).saturating_add(REPLY_SLACK))
    }

    /// Limits a poll to `count` new messages. Its reservation stays.
    pub(crate) fn shorten(&self, now: Millis, poll: PollRequest, count: u64) -> PollRequest {
        let count = u32::try_from(count + u64::from(self.must_prove(now))).unwrap_or(u32::MAX);
        PollRequest { count: poll.count.min(count), ..poll }
    }

    fn reserve_for(&self, count: u64) -> u64 {
        let expected = count.saturating_mul(self.per_message).saturating_add(REPLY_SLACK);
        expected.saturating_add(expected / 2).max(RESERVE_LEAST)
    }

    /// The known upstream backlog that the next poll would fetch if it had room, in bytes.
    pub fn appetite(&self) -> u64 {
        self.wanted().min(self.end.saturating_sub(self.cursor)).saturating_mul(self.per_message)
    }

    /// The estimated bytes of one message in a reply.
    pub(crate) fn message_size(&self) -> u64 {
        self.per_message
    }

    /// The likely bytes of one message. [`Reader::message_size`] errs on the high side instead.
    pub(crate) fn likely_message_size(&self) -> u64 {
        self.latest_per_message
    }

    /// Lets the next poll ask for `count` messages of a known backlog, without the usual steps by
    /// which the count grows. On a long path each step would cost a round trip.
    pub(crate) fn raise_count(&mut self, count: u64) {
        let count = count.min(self.end.saturating_sub(self.cursor)).min(u64::from(COUNT_MOST));
        self.count = self.count.max(count as u32);
    }

    /// The most messages that are likely to fit into `bytes`, and at least one. They end with a
    /// record, unless not even one record fits and `may_cut` allows a part of it.
    pub(crate) fn count_within(&self, bytes: u64, may_cut: bool) -> u64 {
        let count = (bytes / self.latest_per_message).clamp(1, u64::from(COUNT_MOST));
        let whole = self.record.round(count);
        if may_cut { whole.min(count) } else { whole }
    }

    /// Records that the poll was sent.
    pub fn asked(&mut self, ask: PollRequest) {
        self.asked = Some(ask);
    }

    /// Like [`Reader::asked`], with the time that dates the end in the reply.
    pub(crate) fn asked_at(&mut self, now: Millis, ask: PollRequest) {
        self.asked_at = now;
        self.asked(ask);
    }

    /// Handles a reply that exceeded its reservation: lowers the count and raises the size
    /// estimate.
    pub fn too_large(&mut self, size: u64) {
        let count = self.asked.take().map_or(1, |ask| u64::from(ask.count));
        // Only a single message exceeds a limit in bytes.
        let count = if self.limits_bytes { 1 } else { count };
        self.per_message = (size / count.max(1)).max(self.per_message.saturating_mul(2));
        self.count = (self.count / 2).max(1);
    }

    /// Handles a poll without a reply, which is then repeated.
    pub fn unanswered(&mut self) {
        self.asked = None;
    }

    /// A reply. Every outcome but [`Outcome::Records`] leaves the cursor where it was.
    pub fn replied(&mut self, now: Millis, polled: Polled) -> Outcome {
        self.handle_reply(now, polled, None)
    }

    /// The same, for a reply that may have been scanned while it arrived.
    pub(crate) fn handle_reply(
        &mut self,
        now: Millis,
        mut polled: Polled,
        scanned: Option<Box<Scanned>>,
    ) -> Outcome {
        let Some(ask) = self.asked.take() else {
            return Outcome::Wrong("a poll reply without a pending poll".into());
        };
        let PollFrom::Offset(asked) = ask.from else {
            return Outcome::Wrong("a reply to another kind of poll".into());
        };
        self.replied_at = now;
        let size = polled.records.len() as u64;
        let run = match polled.take_scanned(self.verify, scanned) {
            Ok(run) => run,
            Err(error) => return Outcome::Bad(error),
        };
        self.heard_end = true;
        let Some(run) = run else {
            return self.replied_empty(now, asked, &polled);
        };
        self.end = self.stored_end(polled.current_offset.saturating_add(1)).max(run.next_offset());
        match self.accept(asked, run) {
            Ok(run) => {
                // A poll from below the cursor has proven the history.
                self.prove &= asked == self.cursor;
                self.confirm_end(self.asked_at);
                self.advance(now, ask, polled.count, run, size)
            }
            Err(outcome) => outcome,
        }
    }

    /// The offset after those that the outstanding poll asks for, or the cursor.
    pub(crate) fn asked_until(&self) -> u64 {
        match self.asked {
            Some(PollRequest { from: PollFrom::Offset(from), count, .. }) => {
                from.saturating_add(count.into())
            }
            _ => self.cursor,
        }
    }

    /// Sizes a poll that reads about `size` bytes and at most `most` messages ahead of the cursor.
    /// Returns the number of new messages, and the bytes to reserve for them and the one before
    /// them, which it reads too.
    pub(crate) fn range_size(&self, size: u64, most: u64) -> (u32, u64) {
        let count = self.whole_records(size).0.min(most).clamp(1, u64::from(COUNT_MOST - 1));
        (u32::try_from(count).unwrap_or(1), self.reserve_for(count + 1))
    }

    /// Moves the cursor past a reply that was read ahead, and returns its new messages. The reply
    /// must repeat the last message read and add one; otherwise returns `None` and changes nothing.
    pub(crate) fn join(&mut self, fetched: Fetched) -> Option<Run> {
        let (end, time, size) = (fetched.end, fetched.time.clone(), fetched.size);
        let run = fetched.after(self.last_read()?)?;
        // The reply may be older than others, so it never lowers the end or its date.
        (self.end, self.replied_at) = (self.end.max(end), self.replied_at.max(time.end));
        self.confirm_end(time.start);
        self.learn(size.0, size.1);
        (self.cursor, self.last) = (run.next_offset(), run.last().map(|last| fingerprint(&last)));
        // The next poll runs on another connection, which has to show the same history.
        self.prove = true;
        Some(run)
    }

    /// The number of new messages to request. An idle poll uses the minimum.
    fn wanted(&self) -> u64 {
        if self.is_probing() { 1 } else { u64::from(self.count) }
    }

    /// Whether no messages are expected, so that the next poll only checks for any.
    fn is_probing(&self) -> bool {
        self.was_empty || self.is_idle()
    }

    /// Whether the next poll repeats the last message that was read, to prove the history.
    pub(crate) fn must_prove(&self, now: Millis) -> bool {
        let stalled = now.since(self.replied_at) > STALL;
        (self.prove || stalled) && self.last.is_some() && self.cursor > 0
    }

    fn replied_empty(&mut self, now: Millis, asked: u64, polled: &Polled) -> Outcome {
        self.prove = true;
        self.pause(now);
        // A poll below the cursor must return a message. At the cursor, the log may end.
        self.end = self.stored_end(end_of_log_read(polled, self.cursor));
        let not_there_yet = self.ahead && self.end < self.cursor;
        let caught_up = asked == self.cursor && (self.end == self.cursor || not_there_yet);
        // Retention may have removed everything up to the end: then the end has not moved.
        let emptied = asked < self.cursor && self.end == self.cursor && self.end > 0;
        if caught_up || emptied {
            self.not_ready_since = None;
            self.confirm_end(self.asked_at);
            return Outcome::Idle;
        }
        self.not_ready_since.get_or_insert(now);
        Outcome::NotReady(format!(
            "asked for offset {asked}, got no message; the log ends at {}, read so far {}",
            self.end, self.cursor
        ))
    }

    /// Checks where a reply begins and removes the message that proves the history. Messages before
    /// a hole are kept, and the next poll finds the hole.
    fn accept(&self, asked: u64, run: Run) -> Result<Option<Run>, Outcome> {
        let first = run.first_offset();
        if first < asked {
            return Err(Outcome::Wrong(format!("asked for offset {asked}, got {first}")));
        }
        if first > asked {
            return Err(Outcome::Jump { found: first });
        }
        if asked == self.cursor {
            return Ok(Some(run));
        }
        let Some(expected) = self.last else {
            return Err(Outcome::Wrong(format!(
                "polled offset {asked}, but no earlier message is known to compare with"
            )));
        };
        let seen = run.first().map(|message| fingerprint(&message));
        if seen != Some(expected) && !sabotage::is(Sabotage::ForkNotNoticed) {
            return Err(Outcome::OtherHistory(format!(
                "offset {asked} holds another message than the one read there: expected \
                 {expected}, \
                 found {}",
                seen.map_or_else(|| "none".to_owned(), |seen| seen.to_string())
            )));
        }
        Ok(run.from_offset(self.cursor))
    }

    fn advance(
        &mut self,
        now: Millis,
        ask: PollRequest,
        count: u32,
        run: Option<Run>,
        size: u64,
    ) -> Outcome {
        // The proof alone does not show that the log returns the messages that it reports.
        if run.is_some() || self.end <= self.cursor {
            self.not_ready_since = None;
        }
        self.learn(count, size);
        // The reply is full and the log has more, so the last record may be partial.
        let until = run.as_ref().map_or(self.cursor, Run::next_offset);
        let cut = (count >= ask.count || self.limits_bytes) && self.end > until;
        // An idle poll asks for one message. Its record is read again whole, to be sent unchanged.
        let rereads = cut && self.is_probing() && !self.keeps_partial;
        let run = run.filter(|run| !(rereads && run.last_and_rest().1 == 0));
        let Some(run) = run else {
            if self.end > self.cursor {
                // The reply held only the overlap message or a partial record, so request more.
                let growth = if self.limits_bytes { COUNT_MOST } else { GROWTH };
                self.count = self.count.max(2).saturating_mul(growth).min(COUNT_MOST);
                self.wake();
                return Outcome::Idle;
            }
            self.prove = true;
            self.pause(now);
            return Outcome::Idle;
        };
        self.cursor = run.next_offset();
        self.record.handle_reply(&run);
        self.last = run.last().map(|last| fingerprint(&last));
        self.ahead = false;
        self.found(now, count);
        if count >= ask.count || cut {
            let base = if self.limits_bytes { self.count.max(count) } else { self.count };
            self.count = base.saturating_mul(GROWTH).min(COUNT_MOST);
        }
        Outcome::Records(Box::new(run))
    }

    fn learn(&mut self, messages: u32, size: u64) {
        let seen = size.div_ceil(u64::from(messages.max(1)));
        self.latest_per_message = seen.max(1);
        // The estimate rises at once and falls slowly, because too low a value costs a connection.
        self.per_message = if seen >= self.per_message {
            seen + seen / 4
        } else {
            (self.per_message * 3 + seen) / 4
        }
        .max(64);
    }

    /// Schedules the next poll after a reply with messages.
    fn found(&mut self, now: Millis, count: u32) {
        self.is_dense |= count >= DENSE;
        let silence =
            if self.found_at == Millis(0) { ACTIVE_FOR } else { now.since(self.found_at) };
        self.isolated = if silence < ISOLATED_AFTER { 0 } else { self.isolated.saturating_add(1) };
        if silence < ACTIVE_FOR {
            self.active_until = now + ACTIVE_FOR;
        }
        // A long silence does not predict the pace that follows. Messages found by the first poll
        // show only that the pause was too long.
        let most = if self.was_empty { (self.gap + IDLE_FIRST) * 2 } else { Duration::ZERO };
        let since = now.since(self.found_at).min(most);
        (self.gap, self.found_at) = ((self.gap + since) / 2, now);
        self.wake();
        if self.end <= self.cursor && !self.is_dense {
            self.delay_poll(now, self.gap / PAUSES);
        }
    }

    /// Schedules the next poll after an empty reply. Overdue messages double the pause.
    fn pause(&mut self, now: Millis) {
        let is_late = now.since(self.found_at) > self.gap * 2;
        self.delay_poll(now, if is_late { self.idle * 2 } else { self.gap / PAUSES });
        (self.was_empty, self.is_dense) = (true, false);
    }

    /// Delays the next poll by `pause`, rounded up to whole milliseconds. A distant partition whose
    /// messages come one by one is idle at once, because the short pauses would only cost traffic.
    fn delay_poll(&mut self, now: Millis, pause: Duration) {
        let is_distant = now.since(self.asked_at) >= LONG_PATH;
        let is_sparse = self.isolated >= ISOLATED_IN_A_ROW && now < self.active_until;
        let shortest = if is_distant && is_sparse { IDLE_LONGEST } else { IDLE_FIRST };
        self.idle = pause.clamp(shortest, IDLE_LONGEST);
        self.next_at = now + (self.idle + Duration::from_micros(999));
    }

    fn wake(&mut self) {
        self.was_empty = false;
        self.idle = Duration::ZERO;
        self.next_at = Millis(0);
    }
}
