//! The reader of one Iggy partition: it chooses the next poll and interprets the reply.
//!
//! The reader owns the *cursor*, the next offset to read, which is ahead of the acked position. It
//! never accepts a jump in the offsets by itself, because only further polls can explain it.
//!
//! Each poll is tied to the last message read, in one of the ways that `iggy::anchor` describes.
//! The usual one is the *overlap*: the poll starts one message early.
//!
//! A server that can limit a reply by bytes is asked for as much as fits the reserved memory. For
//! other servers the message count is estimated from earlier messages, and a reply that turns out
//! too large is dropped. Its header has given its size, so the next polls for those messages
//! reserve enough.

mod continuity;
mod hint;
mod outcome;
mod read_ahead;
mod request;

use std::time::Duration;

use self::continuity::Continuity;
pub(crate) use self::hint::{ChangeHint, PendingHints};
pub use self::outcome::Outcome;
pub(crate) use self::read_ahead::ReadAheadReply;
pub(crate) use self::request::DroppedReply;
pub use self::request::PollRequest;
use super::anchor::{Anchor, AnchorReply, Tie};
use super::fingerprint::{end_of_log_read, fingerprint};
use super::poll_timer::PollTimer;
use super::record_size::RecordSize;
use crate::batch::Fingerprint;
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::{PollFrom, Polled, Run, Verify};
use crate::sabotage::Sabotage;
use crate::statefile::witness::AppendTime;
use crate::time::{Millis, UnixMicros};

/// Longest pause between two polls of an idle partition.
pub const IDLE_LONGEST: Duration = Duration::from_millis(50);
/// The shortest pause between two polls of an idle partition.
pub const IDLE_FIRST: Duration = Duration::from_millis(1);
/// A long poll must follow the previous reply within this time. After a longer pause, an ordinary
/// poll checks first that upstream's log is unchanged.
pub const STALL: Duration = Duration::from_secs(1);
/// The most messages that one poll asks for. This bounds the server's work when messages are tiny.
pub const COUNT_MOST: u32 = 65_536;
/// The factor by which the number of messages per poll grows after a reply that had as many
/// messages as were requested.
const POLL_COUNT_GROWTH_FACTOR: u32 = 8;
/// Bytes assumed per message before the first reply.
const INITIAL_MESSAGE_BYTES_GUESS: u64 = 4096;
/// The least memory reserved for a reply, so that an unexpectedly large message in a quiet
/// partition does not end the connection.
pub const RESERVE_LEAST: u64 = 64 * 1024;
/// The bytes reserved for the headers of a reply and of its records, in addition to the messages.
const REPLY_HEADER_MARGIN_BYTES: u64 = 4096;

/// The reader of one partition.
#[derive(Debug)]
pub struct Reader {
    record_verification: Verify,
    cursor: u64,
    /// The message before the cursor, if it is known.
    last_read_fingerprint: Option<Fingerprint>,
    /// The message that the latest [`Outcome::OtherHistory`] has found in its place, and its append
    /// time.
    other_message: Option<(Fingerprint, UnixMicros)>,
    /// Whether the cursor is a numeric `initial_offset` that the log may not have reached yet.
    awaits_initial_offset: bool,
    anchor: Anchor,
    /// What a witness or a read-ahead reply has shown of the messages before the cursor.
    pub(crate) known_append_time: Option<AppendTime>,
    continuity: Continuity,
    /// The poll in flight.
    poll_in_flight: Option<PollRequest>,
    tie_in_flight: Tie,
    pending_hints: Option<PendingHints>,
    /// Whether the server truncates a reply to the reserved bytes.
    pub(crate) server_caps_reply_bytes: bool,
    /// An idle reader polls for one message, and normally reads a record again if that message is
    /// only its beginning. If this is set, it accepts the partial record, so that no message is
    /// read twice.
    pub(crate) keeps_partial_records: bool,
    /// A cautiously high estimate of the bytes of one message.
    message_size_estimate: u64,
    /// The mean bytes of a message in the latest reply that had any.
    latest_message_size: u64,
    record_size: RecordSize,
    dropped_reply: DroppedReply,
    /// How many messages the next poll asks for, unless the partition is idle or memory is short.
    messages_per_poll: u32,
    timer: PollTimer,
    replied_at: Millis,
    /// The end offset that upstream last reported.
    reported_end_offset: u64,
    has_reported_end: bool,
    /// When the last poll or long poll was sent.
    poll_sent_at: Millis,
    /// When upstream last confirmed its end offset: it had no later message at that time.
    end_confirmed_at: Option<Millis>,
    /// Since when a message of the log has been known, and when the latest poll that has confirmed
    /// the end was sent.
    proven_period: (Option<Millis>, Millis),
    /// The end of the latest long poll that has run its full time without a message.
    silent_until: Millis,
    /// Set if upstream keeps reporting an end offset whose last messages it has lost in a crash:
    /// the cursor at which the stored messages really end, and the higher end that is reported.
    cursor_and_stale_end: Option<(u64, u64)>,
    not_ready_since: Option<Millis>,
}

impl Reader {
    /// Creates a reader at offset 0. Call [`Reader::seek`] before the first poll.
    pub fn new(verify: Verify) -> Reader {
        Reader {
            record_verification: verify,
            cursor: 0,
            last_read_fingerprint: None,
            other_message: None,
            awaits_initial_offset: false,
            anchor: Anchor::default(),
            known_append_time: None,
            continuity: Continuity::Unknown,
            poll_in_flight: None,
            tie_in_flight: Tie::Later,
            pending_hints: None,
            server_caps_reply_bytes: false,
            keeps_partial_records: false,
            message_size_estimate: INITIAL_MESSAGE_BYTES_GUESS,
            latest_message_size: INITIAL_MESSAGE_BYTES_GUESS,
            record_size: RecordSize::default(),
            dropped_reply: DroppedReply::default(),
            messages_per_poll: 1,
            timer: PollTimer::default(),
            replied_at: Millis(0),
            reported_end_offset: 0,
            has_reported_end: false,
            poll_sent_at: Millis(0),
            end_confirmed_at: None,
            proven_period: (None, Millis(0)),
            silent_until: Millis(0),
            cursor_and_stale_end: None,
            not_ready_since: None,
        }
    }

    /// Continues at `cursor`. `last` is the message before it, if known.
    pub fn seek(&mut self, cursor: u64, last: Option<Fingerprint>) {
        self.cursor = cursor;
        self.last_read_fingerprint = last;
        self.dropped_reply = DroppedReply::default();
        self.awaits_initial_offset = false;
        self.end_confirmed_at = None;
        self.proven_period.0.take_if(|_| last.is_none());
        self.anchor.require_overlap();
        self.continuity = Continuity::Unknown;
        self.poll_in_flight = None;
        self.timer.make_due();
        self.not_ready_since = None;
    }

    /// Marks the cursor as an explicit start offset. The reader counts as caught up until the log
    /// reaches it. This lasts until the first record or the next [`Reader::seek`].
    pub fn wait_for_cursor(&mut self) {
        self.awaits_initial_offset = true;
    }

    /// Forgets the outstanding poll after a reconnect.
    pub fn reconnected(&mut self) {
        self.poll_in_flight = None;
        self.anchor.require_overlap();
        self.continuity = Continuity::Unknown;
        self.timer.make_due();
        self.timer.wake_after_back_off();
    }

    /// Sets the round-trip time to upstream, or `None` if it is short.
    pub(crate) fn set_long_round_trip(&mut self, round_trip: Option<Duration>) {
        self.timer.long_round_trip = round_trip;
    }

    /// The next offset to read.
    pub(crate) fn cursor(&self) -> u64 {
        self.cursor
    }

    /// The offset and the fingerprint of the message before the cursor, if it is known.
    pub(crate) fn last_read(&self) -> Option<(u64, Fingerprint)> {
        self.cursor.checked_sub(1).zip(self.last_read_fingerprint)
    }

    /// The message that an [`Outcome::OtherHistory`] has found before the cursor.
    pub(crate) fn other_message(&self) -> Option<(u64, (Fingerprint, UnixMicros))> {
        self.cursor.checked_sub(1).zip(self.other_message)
    }

    /// The append time of the latest message that the reader's own polls have brought.
    fn append_time(&self) -> Option<AppendTime> {
        let reply = self.anchor.latest().filter(|it| it.next_offset <= self.cursor)?;
        Some(AppendTime { offset: reply.next_offset.checked_sub(1)?, micros: reply.appended_at.0 })
    }

    /// Treats the reported `end` as equal to the cursor, because a crash has lost all messages in
    /// between.
    pub(crate) fn ignore_stale_end_offset(&mut self, end: u64) {
        self.cursor_and_stale_end = Some((self.cursor, end));
        self.reported_end_offset = self.corrected_end_offset(self.reported_end_offset);
        self.not_ready_since = None;
    }

    /// The lowest offset that upstream's next message can have.
    pub(crate) fn awaited_offset(&self) -> u64 {
        self.cursor_and_stale_end
            .filter(|(cursor, _)| *cursor == self.cursor)
            .map_or(self.cursor, |(_, end)| end)
    }

    fn corrected_end_offset(&self, reported: u64) -> u64 {
        if self.cursor_and_stale_end == Some((self.cursor, reported)) {
            self.cursor
        } else {
            reported
        }
    }

    /// Whether a poll is in flight.
    pub fn is_waiting(&self) -> bool {
        self.poll_in_flight.is_some()
    }

    /// The offset of upstream's next message as last reported, but not less than the cursor.
    pub fn end(&self) -> u64 {
        self.reported_end_offset.max(self.cursor)
    }

    /// The end offset that upstream last reported, even if it is below the cursor.
    pub fn reported_end(&self) -> u64 {
        self.reported_end_offset
    }

    /// Whether upstream has reported an end offset.
    pub fn knows_end(&self) -> bool {
        self.has_reported_end
    }

    /// The time at which the reported end was last confirmed: upstream had no later message then.
    /// Topic lookups do not confirm it, because their counters may lag.
    pub(crate) fn end_confirmed_at(&self) -> Option<Millis> {
        self.end_confirmed_at
    }

    /// The period for which this reader's own polls have shown that the log was not replaced. It
    /// has no start while the reader knows no message of the log, or only the one at offset 0: a
    /// server describes a purged log in the same way as one whose only message has expired.
    pub(crate) fn proven_period(&self) -> (Option<Millis>, Millis) {
        (self.proven_period.0.filter(|_| self.cursor > 1), self.proven_period.1)
    }

    /// Sets the time since which a message of the log has been known, or `None` for a new log.
    pub(crate) fn set_known_since(&mut self, since: Option<Millis>) {
        self.proven_period.0 = since;
    }

    /// Records that a request sent at `asked_at` has confirmed the reported end.
    pub(crate) fn confirm_end(&mut self, asked_at: Millis) {
        self.end_confirmed_at = self.end_confirmed_at.max(Some(asked_at));
    }

    /// The time up to which the reported end includes every message that upstream had. `watched_at`
    /// is the time up to which a watcher has passed on every change as a hint.
    pub(crate) fn end_seen_at(&self, watched_at: Option<Millis>) -> Option<Millis> {
        let watched_at = self.pending_hints.map_or(watched_at, |hints| hints.unseen_since);
        let watched_at = watched_at.unwrap_or_default().max(self.silent_until);
        self.end_confirmed_at.map(|confirmed_at| confirmed_at.max(watched_at))
    }

    /// Records that a long poll has waited in vain until at least this time.
    pub(crate) fn handle_silence(&mut self, until: Millis) {
        self.silent_until = until;
    }

    /// Makes a poll due that is large enough for the messages of `hint`. The partition does not
    /// count as idle until a reply has answered the hint.
    pub(crate) fn handle_hint(&mut self, hint: ChangeHint) {
        self.pending_hints = Some(PendingHints::merge(self.pending_hints, hint, self.cursor));
        if self.not_ready_since.is_none() {
            self.timer.wake_after_back_off();
        }
    }

    /// Records that a reply has shown the end of the log. Another poll follows if that has not
    /// answered the hints.
    fn handle_confirming_reply(&mut self) {
        self.confirm_end(self.poll_sent_at);
        let anchored_at = self.last_read_fingerprint.map(|_| self.replied_at);
        self.proven_period = (self.proven_period.0.or(anchored_at), self.poll_sent_at);
        self.continuity = Continuity::SeenAt(self.replied_at);
        let cursor = self.cursor;
        let end = self.reported_end_offset;
        match self.pending_hints.as_mut().and_then(|hints| hints.handle_reply(cursor, end)) {
            Some(pause) => self.sleep_until(self.replied_at + pause),
            None => self.pending_hints = None,
        }
    }

    /// Whether a long poll that starts now would continue the log.
    pub(crate) fn can_begin_long_poll(&self, now: Millis) -> bool {
        self.continuity.is_unbroken_at(now)
    }

    /// Records that a long poll was sent, which [`Reader::can_begin_long_poll`] must have allowed.
    pub(crate) fn begin_long_poll(&mut self, now: Millis) {
        self.continuity = Continuity::InLongPoll;
        self.poll_sent_at = now;
    }

    /// Whether a long poll is in flight, and the reader has not polled or moved since it began.
    pub(crate) fn is_in_long_poll(&self) -> bool {
        self.continuity == Continuity::InLongPoll
    }

    /// Records the reply to a long poll. Returns false if the reply does not apply to this reader.
    pub(crate) fn end_long_poll(&mut self, now: Millis) -> bool {
        let applies = self.is_in_long_poll();
        if applies {
            self.continuity = Continuity::SeenAt(now);
        }
        applies
    }

    /// Makes a poll due, which must show the log again before another long poll may begin.
    pub(crate) fn leave_long_polls(&mut self) {
        self.continuity = Continuity::Unknown;
        self.nudge();
    }

    /// Moves the cursor past the messages that a long poll has just brought, and returns them. If
    /// they are damaged or do not continue the log, returns `None` and changes nothing.
    pub(crate) fn accept_long_poll_reply(&mut self, mut polled: Polled) -> Option<Run> {
        let Continuity::SeenAt(now) = self.continuity else { return None };
        let size = polled.records.len() as u64;
        let run = polled.take_scanned(self.record_verification, None).ok()??;
        if run.first_offset() != self.cursor {
            return None;
        }
        self.replied_at = now;
        self.move_cursor_past(&run);
        self.saw_end(polled.current_offset.saturating_add(1).max(self.cursor));
        self.update_size_estimate(polled.count, size);
        self.anchor.handle_reply(self.describe_reply(&run, size), false);
        self.sleep_until(now + IDLE_LONGEST);
        if self.reported_end_offset > self.cursor {
            self.timer.make_due();
        }
        self.handle_confirming_reply();
        Some(run)
    }

    /// Takes the end offset from a topic lookup, which keeps the lag current while this reader does
    /// not poll.
    pub fn saw_end(&mut self, end: u64) {
        self.has_reported_end = true;
        self.reported_end_offset = self.corrected_end_offset(end);
    }

    /// Forgets the reported end if it exceeds `limit`, because it is then that of an earlier log.
    pub(crate) fn forget_end_above(&mut self, limit: u64) {
        if self.reported_end_offset > limit {
            self.has_reported_end = false;
            self.reported_end_offset = 0;
        }
    }

    /// When the next poll may go out.
    pub fn next_at(&self) -> Millis {
        self.timer.next_poll_at
    }

    /// When the last reply came.
    pub fn replied_at(&self) -> Millis {
        self.replied_at
    }

    /// Whether the partition is idle: new messages are not likely, and nothing has shown any.
    pub fn is_idle(&self) -> bool {
        self.has_paused_longest() && self.pending_hints.is_none()
    }

    pub(crate) fn has_paused_longest(&self) -> bool {
        self.timer.is_idle()
    }

    /// Puts off the next poll of an idle partition until `latest` at most, and returns its time.
    pub(crate) fn sleep_while_idle(&mut self, latest: Millis) -> Millis {
        self.timer.sleep_while_idle(self.replied_at, latest.since(self.replied_at))
    }

    /// Since when the log has been shorter than before.
    pub fn not_ready_since(&self) -> Option<Millis> {
        self.not_ready_since
    }

    /// Forgets since when the log has been shorter than before. The server was unreachable
    /// meanwhile, and that time must not count towards `reset_grace`.
    pub fn forget_not_ready(&mut self) {
        self.not_ready_since = None;
    }

    /// Makes the next poll due at once.
    pub fn nudge(&mut self) {
        self.timer.next_poll_at = Millis(0);
    }

    /// Sends no poll before `at`, even on a new connection. This is the back-off after a reply that
    /// contradicted its request.
    pub fn punish_until(&mut self, at: Millis) {
        self.timer.back_off_until(at);
    }

    /// Sends no poll before `at`, unless the connection is replaced.
    pub fn sleep_until(&mut self, at: Millis) {
        self.timer.next_poll_at = at;
    }

    /// Suspends polling until [`Reader::nudge`] makes a poll due, the cursor is moved, or the
    /// connection is replaced.
    pub(crate) fn suspend_polling(&mut self) {
        self.timer.next_poll_at = Millis::NEVER;
    }

    pub(crate) fn is_polling_suspended(&self) -> bool {
        self.timer.next_poll_at == Millis::NEVER
    }

    /// The next poll, for a reply of about `target` bytes, if one is due and none is in flight.
    pub fn ask(&self, now: Millis, target: u64) -> Option<PollRequest> {
        if self.poll_in_flight.is_some() || now < self.timer.next_poll_at {
            return None;
        }
        let lead = u64::from(self.next_tie() == Tie::Overlap);
        // A dropped reply that would fill most of `target` is split by the larger estimate instead.
        let dropped = Some(self.dropped_reply().bytes).filter(|it| *it <= target / 2).unwrap_or(0);
        let fits = (target - dropped) / self.message_size_estimate.max(1);
        let hinted = self.pending_hints.map(|hints| hints.poll_size(self.cursor, target));
        let (hinted_count, hinted_bytes) = hinted.unwrap_or_default();
        let wanted = self.wanted_message_count().max(hinted_count);
        let count = wanted.min(fits.clamp(1, u64::from(COUNT_MOST))) + lead;
        let from = PollFrom::Offset(self.cursor - lead);
        let reserve = (self.reply_bytes_to_reserve(count) + dropped).max(hinted_bytes);
        if self.server_caps_reply_bytes && self.reply_bytes_to_reserve(1 + lead) <= target {
            return Some(PollRequest { from, count: COUNT_MOST, reserve: reserve.min(target) });
        }
        Some(PollRequest { from, count: u32::try_from(count).unwrap_or(u32::MAX), reserve })
    }

    /// For a poll of about `size` bytes, returns a message count that is likely to end with a whole
    /// record, and the expected bytes of the reply.
    pub(crate) fn size_poll_to_whole_records(&self, size: u64) -> (u64, u64) {
        let count = self.record_size.round(size / self.message_size_estimate.max(1));
        (count, self.expected_reply_bytes(count))
    }

    /// Limits `poll` to `count` new messages, without changing the memory that it reserves.
    pub(crate) fn limit_poll_count(&self, poll: PollRequest, count: u64) -> PollRequest {
        let count =
            u32::try_from(count + u64::from(self.next_tie() == Tie::Overlap)).unwrap_or(u32::MAX);
        PollRequest { count: poll.count.min(count), ..poll }
    }

    fn expected_reply_bytes(&self, count: u64) -> u64 {
        count.saturating_mul(self.message_size_estimate).saturating_add(REPLY_HEADER_MARGIN_BYTES)
    }

    fn reply_bytes_to_reserve(&self, count: u64) -> u64 {
        let expected = self.expected_reply_bytes(count);
        expected.saturating_add(expected / 2).max(RESERVE_LEAST)
    }

    /// The known upstream backlog that the next poll would fetch if it had room, in bytes.
    pub fn appetite(&self) -> u64 {
        self.wanted_message_count()
            .min(self.reported_end_offset.saturating_sub(self.cursor))
            .saturating_mul(self.message_size_estimate)
    }

    /// The estimated bytes of one message in a reply.
    pub(crate) fn message_size(&self) -> u64 {
        self.message_size_estimate
    }

    /// The likely bytes of one message. [`Reader::message_size`] errs on the high side instead.
    pub(crate) fn likely_message_size(&self) -> u64 {
        self.latest_message_size
    }

    /// The likely bytes of one of upstream's records.
    pub(crate) fn record_bytes(&self) -> u64 {
        self.record_size.messages().saturating_mul(self.latest_message_size)
    }

    /// Lets the next poll ask for `count` messages of a known backlog at once. Normally the count
    /// grows from poll to poll, but with a distant server each such step costs a long round trip.
    pub(crate) fn raise_messages_per_poll(&mut self, count: u64) {
        let count = count
            .min(self.reported_end_offset.saturating_sub(self.cursor))
            .min(u64::from(COUNT_MOST));
        self.messages_per_poll = self.messages_per_poll.max(count as u32);
    }

    /// The most messages that are likely to fit into `bytes`, and at least one. The count is
    /// rounded to whole records. If not even one record fits, `may_cut` allows a part of a record.
    pub(crate) fn messages_fitting_bytes(&self, bytes: u64, may_cut: bool) -> u64 {
        let count = (bytes / self.latest_message_size).clamp(1, u64::from(COUNT_MOST));
        let whole = self.record_size.round(count);
        if may_cut { whole.min(count) } else { whole }
    }

    /// Records that the poll was sent.
    pub fn asked(&mut self, ask: PollRequest) {
        self.tie_in_flight = self.next_tie();
        self.poll_in_flight = Some(ask);
        self.continuity = Continuity::Unknown;
        self.pending_hints.iter_mut().for_each(PendingHints::handle_poll_sent);
    }

    /// Like [`Reader::asked`], but also records when the poll was sent. The reply will show that
    /// the log had no later message at that time. If this returns a time, the poll must start at
    /// that time instead of its offset.
    pub(crate) fn poll_sent_at(&mut self, now: Millis, ask: PollRequest) -> Option<UnixMicros> {
        self.asked(ask);
        self.poll_sent_at = now;
        match self.tie_in_flight {
            Tie::Time(time) if !Sabotage::TimeTieByOffset.is_on() => Some(time),
            _ => None,
        }
    }

    /// Handles a reply that exceeded its reservation: lowers the count and raises the size
    /// estimate.
    pub fn too_large(&mut self, size: u64) {
        // If the reply had only one new message, the larger estimate below already has room for it.
        if !self.server_caps_reply_bytes && self.poll_in_flight.is_some_and(|ask| ask.count > 2) {
            // A poll may ask for many more messages than the log has.
            let end_offset = self.requested_end_offset().min(self.end().max(self.cursor + 1));
            self.expect_reply(DroppedReply { end_offset, bytes: size });
        }
        let mut count = self.poll_in_flight.take().map_or(1, |ask| u64::from(ask.count));
        if self.timer.is_idle()
            && let Some(seen @ 1..) = self.pending_hints.map(|it| it.messages_beyond(self.cursor))
        {
            // The poll has asked for twice the messages that the watcher has seen.
            count = count.min(seen.saturating_add((self.tie_in_flight == Tie::Overlap).into()));
        }
        // A server that limits replies by bytes exceeds the limit only for a single message.
        let count = if self.server_caps_reply_bytes { 1 } else { count };
        self.message_size_estimate =
            (size / count.max(1)).max(self.message_size_estimate.saturating_mul(2));
        self.messages_per_poll = (self.messages_per_poll / 2).max(1);
    }

    /// Lets every poll reserve room for a dropped reply, until the cursor has passed its messages.
    pub(crate) fn expect_reply(&mut self, dropped: DroppedReply) {
        let earlier = self.dropped_reply();
        self.dropped_reply = DroppedReply {
            end_offset: earlier.end_offset.max(dropped.end_offset),
            bytes: earlier.bytes.max(dropped.bytes),
        };
    }

    /// The dropped reply whose messages have not all been read yet, or else an empty one.
    pub(crate) fn dropped_reply(&self) -> DroppedReply {
        Some(self.dropped_reply).filter(|it| self.cursor < it.end_offset).unwrap_or_default()
    }

    /// Handles a poll without a reply, which is then repeated.
    pub fn unanswered(&mut self) {
        self.poll_in_flight = None;
    }

    /// Interprets the reply to the poll in flight. Only [`Outcome::Records`] moves the cursor.
    pub fn replied(&mut self, now: Millis, polled: Polled) -> Outcome {
        self.handle_reply(now, polled, None)
    }

    /// Like [`Reader::replied`], for a reply whose records the driver may have `scanned` while they
    /// arrived.
    pub(crate) fn handle_reply(
        &mut self,
        now: Millis,
        mut polled: Polled,
        scanned: Option<Box<Scanned>>,
    ) -> Outcome {
        let Some(ask) = self.poll_in_flight.take() else {
            return Outcome::Wrong("a poll reply without a pending poll".into());
        };
        let PollFrom::Offset(asked) = ask.from else {
            return Outcome::Wrong("a reply to another kind of poll".into());
        };
        self.replied_at = now;
        let size = polled.records.len() as u64;
        let first_appended_at = polled.first_appended_at().map(UnixMicros);
        let run = match polled.take_scanned(self.record_verification, scanned) {
            Ok(run) => run,
            Err(error) => return Outcome::Bad(error),
        };
        let first = run.as_ref().map(Run::first_offset).zip(first_appended_at);
        let end = self.corrected_end_offset(end_of_log_read(&polled, self.cursor));
        if self.tie_in_flight.is_missed(self.cursor, first, end) {
            self.anchor.handle_miss();
            self.timer.make_due();
            return Outcome::Idle;
        }
        self.has_reported_end = true;
        let Some(run) = run else {
            return self.handle_empty_reply(now, asked, &polled);
        };
        self.reported_end_offset = self
            .corrected_end_offset(polled.current_offset.saturating_add(1))
            .max(run.next_offset());
        let reply = self.describe_reply(&run, size);
        let run = match self.check_reply_continuity(asked, run, first_appended_at) {
            Ok(run) => run,
            Err(outcome) => return outcome,
        };
        let is_repeated = run.is_none();
        let outcome = self.advance_cursor(now, ask, polled.count, run, size);
        if reply.next_offset == self.cursor {
            self.anchor.handle_reply(reply, is_repeated);
        }
        self.handle_confirming_reply();
        outcome
    }

    fn describe_reply(&self, run: &Run, reply_bytes: u64) -> AnchorReply {
        let (appended_at, message_len) = run.last_append_time_and_message_len();
        let (previous_record_len, record_len) = run.last_two_message_counts();
        AnchorReply {
            next_offset: run.next_offset(),
            log_end: self.reported_end_offset,
            appended_at: UnixMicros(appended_at),
            message_len,
            record_len: record_len.into(),
            previous_record_len: previous_record_len.map(u64::from),
            reply_bytes,
        }
    }

    fn move_cursor_past(&mut self, run: &Run) {
        self.cursor = run.next_offset();
        self.record_size.handle_reply(run);
        self.last_read_fingerprint = run.last().map(|last| fingerprint(&last));
        self.awaits_initial_offset = false;
    }

    /// The offset after those that the outstanding poll asks for, or the cursor.
    pub(crate) fn requested_end_offset(&self) -> u64 {
        match self.poll_in_flight {
            Some(PollRequest { from: PollFrom::Offset(from), count, .. }) => {
                from.saturating_add(count.into())
            }
            _ => self.cursor,
        }
    }

    /// Sizes a read-ahead poll of about `size` bytes and at most `most` messages. Returns the
    /// number of new messages, and the bytes to reserve. Those bytes include one earlier message,
    /// which the poll reads again to check that the log continues.
    pub(crate) fn size_read_ahead_poll(&self, size: u64, most: u64) -> (u32, u64) {
        let count =
            self.size_poll_to_whole_records(size).0.min(most).clamp(1, u64::from(COUNT_MOST - 1));
        (u32::try_from(count).unwrap_or(1), self.reply_bytes_to_reserve(count + 1))
    }

    /// Moves the cursor past a reply that was read ahead, and returns its new messages. The reply
    /// must repeat the last message read and add one; otherwise returns `None` and changes nothing.
    pub(crate) fn accept_read_ahead_reply(&mut self, fetched: ReadAheadReply) -> Option<Run> {
        let end = fetched.log_end_offset;
        let time = fetched.request_period.clone();
        let (count, bytes) = fetched.message_count_and_bytes;
        let (last_offset, last_message) = self.last_read()?;
        if fetched.first_append_time.is_some_and(|it| self.is_too_new(it.offset, it.micros)) {
            return None;
        }
        let run = fetched.messages_after(last_offset, last_message)?;
        let (micros, _) = run.last_append_time_and_message_len();
        self.known_append_time = Some(AppendTime { offset: run.next_offset() - 1, micros });
        // The reply may be older than others, so it must not lower the end or the time of its
        // confirmation.
        self.reported_end_offset = self.reported_end_offset.max(end);
        self.replied_at = self.replied_at.max(time.end);
        self.confirm_end(time.start);
        self.update_size_estimate(count, bytes);
        self.cursor = run.next_offset();
        self.last_read_fingerprint = run.last().map(|last| fingerprint(&last));
        // These messages came over another connection, possibly from another node. The next regular
        // poll reads the last one again, to check that its own node has the same log.
        self.anchor.require_overlap();
        self.continuity = Continuity::Unknown;
        Some(run)
    }

    /// The number of new messages to request, which is 1 while no messages are expected.
    fn wanted_message_count(&self) -> u64 {
        if self.timer.is_idle() { 1 } else { u64::from(self.messages_per_poll) }
    }

    /// How the next poll is tied to the last message read.
    pub(crate) fn next_tie(&self) -> Tie {
        let path_kind = self.timer.path_kind(self.pending_hints.is_some());
        self.last_read().map_or(Tie::Later, |_| self.anchor.choose_tie(self.cursor, path_kind))
    }

    /// Whether a reply or a watcher has reported messages beyond the cursor.
    pub(crate) fn has_known_backlog(&self) -> bool {
        self.reported_end_offset > self.cursor || self.pending_hints.is_some()
    }

    fn handle_empty_reply(&mut self, now: Millis, asked: u64, polled: &Polled) -> Outcome {
        self.timer.handle_reply(now, 0);
        // A poll that reads the last message again must return at least that message. Only a poll
        // that starts at the cursor may come back empty.
        self.reported_end_offset = self.corrected_end_offset(end_of_log_read(polled, self.cursor));
        let not_there_yet = self.awaits_initial_offset && self.reported_end_offset < self.cursor;
        let caught_up =
            asked == self.cursor && (self.reported_end_offset == self.cursor || not_there_yet);
        // The last message read may be missing because retention has emptied the log. The log then
        // still ends at the cursor.
        let emptied = asked < self.cursor
            && self.reported_end_offset == self.cursor
            && self.reported_end_offset > 0;
        if caught_up || emptied {
            self.not_ready_since = None;
            self.handle_confirming_reply();
            return Outcome::Idle;
        }
        self.anchor.require_overlap();
        self.not_ready_since.get_or_insert(now);
        Outcome::NotReady(format!(
            "asked for offset {asked}, got no message; the log ends at {}, read so far {}",
            self.reported_end_offset, self.cursor
        ))
    }

    /// Whether a message appended at `micros` is newer than the one that was read at `offset`.
    fn is_too_new(&self, offset: u64, micros: u64) -> bool {
        let own = self.append_time().filter(|it| it.offset == offset);
        own.or(self.known_append_time).is_some_and(|known| known.rules_out(offset, micros))
    }

    /// Checks that a reply begins at the requested offset. If the poll read the last message again,
    /// checks that it is unchanged and removes it. Messages before a hole are kept, and the next
    /// poll finds the hole.
    fn check_reply_continuity(
        &mut self,
        asked: u64,
        run: Run,
        appended_at: Option<UnixMicros>,
    ) -> Result<Option<Run>, Outcome> {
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
        let Some(expected) = self.last_read_fingerprint else {
            return Err(Outcome::Wrong(format!(
                "polled offset {asked}, but no earlier message is known to compare with"
            )));
        };
        let seen = run.first().map(|message| fingerprint(&message));
        let is_newer = appended_at.is_some_and(|at| self.is_too_new(asked, at.0));
        if (seen != Some(expected) || is_newer) && !Sabotage::ForkNotNoticed.is_on() {
            self.other_message = seen.zip(appended_at);
            return Err(Outcome::OtherHistory(format!(
                "offset {asked} holds another message than the one read there: expected \
                 {expected}, \
                 found {}",
                seen.map_or_else(|| "none".to_owned(), |seen| seen.to_string())
            )));
        }
        Ok(run.from_offset(self.cursor))
    }

    fn advance_cursor(
        &mut self,
        now: Millis,
        ask: PollRequest,
        count: u32,
        run: Option<Run>,
        size: u64,
    ) -> Outcome {
        // A reply with only the message that was read before does not show that the server can
        // return the later messages that it reports.
        if run.is_some() || self.reported_end_offset <= self.cursor {
            self.not_ready_since = None;
        }
        self.update_size_estimate(count, size);
        // The reply is full and the log has more, so the last record may be partial.
        let until = run.as_ref().map_or(self.cursor, Run::next_offset);
        let cut = (count >= ask.count || self.server_caps_reply_bytes)
            && self.reported_end_offset > until;
        // An idle poll asks for one message, which may be only the start of a record. Read that
        // record again whole, so that it can be sent on unchanged.
        let rereads = cut
            && self.timer.is_idle()
            && self.pending_hints.is_none()
            && !self.keeps_partial_records;
        let run = run.filter(|run| !(rereads && run.last_and_rest().1 == 0));
        let Some(run) = run else {
            if self.reported_end_offset > self.cursor {
                // The reply held only the message that was read before, or a partial record, so
                // request more.
                let growth = if self.server_caps_reply_bytes {
                    COUNT_MOST
                } else {
                    POLL_COUNT_GROWTH_FACTOR
                };
                self.messages_per_poll =
                    self.messages_per_poll.max(2).saturating_mul(growth).min(COUNT_MOST);
                self.timer.make_due();
                return Outcome::Idle;
            }
            self.timer.handle_reply(now, 0);
            return Outcome::Idle;
        };
        self.move_cursor_past(&run);
        self.timer.handle_reply(now, run.record_count());
        if self.reported_end_offset > self.cursor {
            self.timer.make_due();
        }
        if count >= ask.count || cut {
            let base = if self.server_caps_reply_bytes {
                self.messages_per_poll.max(count)
            } else {
                self.messages_per_poll
            };
            self.messages_per_poll = base.saturating_mul(POLL_COUNT_GROWTH_FACTOR).min(COUNT_MOST);
        }
        Outcome::Records(Box::new(run))
    }

    fn update_size_estimate(&mut self, messages: u32, size: u64) {
        let seen = size.div_ceil(u64::from(messages.max(1)));
        self.latest_message_size = seen.max(1);
        // The estimate rises at once and falls slowly, because a reply that exceeds its reservation
        // ends the connection.
        self.message_size_estimate = if seen >= self.message_size_estimate {
            seen + seen / 4
        } else {
            (self.message_size_estimate * 3 + seen) / 4
        }
        .max(64);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::iggy_wire::build::{Message, build_record};

    /// A reply with these offsets of a log that ends at `end`. Each history has other payloads.
    fn reply(offsets: Range<u64>, end: u64, history: &[u8]) -> Polled {
        let message =
            |offset: u64| Message { id: offset.into(), payload: history, ..Message::default() };
        let batch = build_record(&offsets.clone().map(message).collect::<Vec<_>>());
        let batch = batch.unwrap();
        let count = batch.count();
        let records = batch.stored(0, offsets.start, 0);
        Polled { partition: 0, current_offset: end - 1, count, records }
    }

    /// A reader that has read 10 of 100 messages at 1,000 ms.
    fn reader() -> Reader {
        let mut reader = Reader::new(Verify::Full);
        let poll = PollRequest { from: PollFrom::Offset(0), count: 10, reserve: RESERVE_LEAST };
        reader.poll_sent_at(Millis(1000), poll);
        let outcome = reader.replied(Millis(1001), reply(0..10, 100, b"a"));
        assert!(matches!(outcome, Outcome::Records(_)));
        reader
    }

    fn join(reader: &mut Reader, asked_at: u64, polled: Polled) -> Option<Range<u64>> {
        let fetched =
            ReadAheadReply::new(reader, Millis(asked_at)..Millis(asked_at + 1), polled, None)?;
        reader.accept_read_ahead_reply(fetched).map(|run| run.first_offset()..run.next_offset())
    }

    /// A reader that has read the last two of a log's ten large messages.
    fn caught_up_reader() -> Reader {
        let mut reader = Reader::new(Verify::Full);
        reader.seek(8, None);
        let poll = PollRequest { from: PollFrom::Offset(8), count: 16, reserve: RESERVE_LEAST };
        reader.poll_sent_at(Millis(0), poll);
        reader.replied(Millis(1), reply(8..10, 10, &[b'a'; 1000]));
        reader
    }

    /// Sends the next poll. Returns its offset, and whether it starts at a time instead.
    fn poll(reader: &mut Reader, now: u64) -> (PollFrom, bool) {
        let poll = reader.ask(Millis(now), 1 << 20).expect("a poll is due");
        (poll.from, reader.poll_sent_at(Millis(now), poll).is_some())
    }

    fn empty_reply(end: u64) -> Polled {
        Polled { partition: 0, current_offset: end - 1, count: 0, records: Default::default() }
    }

    #[test]
    fn a_large_last_message_is_not_read_again_while_the_log_continues() {
        let mut reader = caught_up_reader();
        assert_eq!(poll(&mut reader, 5_000), (PollFrom::Offset(10), true));
        assert!(matches!(reader.replied(Millis(5_001), empty_reply(10)), Outcome::Idle));
        assert_eq!(poll(&mut reader, 9_000), (PollFrom::Offset(10), true));
        let outcome = reader.replied(Millis(9_001), reply(10..11, 11, &[b'a'; 1000]));
        assert!(matches!(outcome, Outcome::Records(_)) && reader.cursor() == 11);

        reader.reconnected();
        assert_eq!(poll(&mut reader, 9_002), (PollFrom::Offset(10), false));
    }

    #[test]
    fn any_other_reply_to_a_poll_by_time_is_dropped_and_the_overlap_decides() {
        let other = [b'b'; 1000];
        let replies =
            [reply(0..1, 10, &other), reply(11..12, 12, &other), empty_reply(3), empty_reply(12)];
        for unexpected in replies {
            let mut reader = caught_up_reader();
            poll(&mut reader, 5_000);
            assert!(matches!(reader.replied(Millis(5_001), unexpected), Outcome::Idle));
            assert_eq!((reader.cursor(), reader.end_confirmed_at()), (10, Some(Millis(0))));
            assert_eq!(poll(&mut reader, 5_001), (PollFrom::Offset(9), false));
            let outcome = reader.replied(Millis(5_002), reply(9..11, 11, &other));
            assert!(matches!(outcome, Outcome::OtherHistory(_)), "{outcome:?}");
        }
    }

    #[test]
    fn a_long_poll_continues_the_log_only_in_an_unbroken_chain() {
        let wait = |reader: &mut Reader, offsets: Range<u64>, meanwhile: fn(&mut Reader)| {
            reader.begin_long_poll(Millis(2));
            meanwhile(reader);
            reader.end_long_poll(Millis(9_000));
            reader.accept_long_poll_reply(reply(offsets.clone(), offsets.end, b"a")).is_some()
        };
        let mut reader = caught_up_reader();
        assert!(
            reader.can_begin_long_poll(Millis(2)) && !reader.can_begin_long_poll(Millis(2_000))
        );
        assert!(!wait(&mut reader, 11..12, |_| ()) && !wait(&mut reader, 9..12, |_| ()));
        assert!(wait(&mut reader, 10..12, |_| ()) && reader.can_begin_long_poll(Millis(9_001)));
        assert_eq!((reader.cursor(), reader.end_confirmed_at()), (12, Some(Millis(2))));

        let breaks: [fn(&mut Reader); 3] =
            [Reader::reconnected, Reader::leave_long_polls, |reader| reader.seek(10, None)];
        for meanwhile in breaks {
            let mut reader = caught_up_reader();
            assert!(!wait(&mut reader, 10..12, meanwhile));
            assert!(reader.cursor() == 10 && !reader.can_begin_long_poll(Millis(9_001)));
        }
    }

    /// A reader that has just read the last three messages of a log of small ones.
    fn busy_reader(end: u64, round_trip: Option<Duration>) -> Reader {
        let mut reader = Reader::new(Verify::FramingOnly);
        reader.seek(end - 3, None);
        reader.set_long_round_trip(round_trip);
        let from = PollFrom::Offset(end - 3);
        reader.poll_sent_at(Millis(0), PollRequest { from, count: 8, reserve: RESERVE_LEAST });
        reader.replied(Millis(80), reply(end - 3..end, end, b"a"));
        reader
    }

    #[test]
    fn every_poll_at_the_end_of_a_log_proves_it() {
        let distant = Some(Duration::from_millis(80));
        for (end, round_trip, now, from, is_by_time) in [
            (3, distant, 150, 3, true),
            (3, distant, 5_000, 3, true),
            (5_000, distant, 150, 4_999, false),
            (5_000, distant, 5_000, 4_999, false),
            (3, None, 150, 2, false),
        ] {
            let seen = poll(&mut busy_reader(end, round_trip), now);
            assert_eq!(seen, (PollFrom::Offset(from), is_by_time), "{end} {round_trip:?} {now}");
        }
    }

    /// A reply from a log of 1,000 messages, whose record was appended at this millisecond.
    fn backlog_reply(offsets: Range<u64>, appended_at: u64, history: &[u8]) -> Polled {
        let message =
            |offset: u64| Message { id: offset.into(), payload: history, ..Message::default() };
        let batch = build_record(&offsets.clone().map(message).collect::<Vec<_>>()).unwrap();
        let records = batch.stored(0, offsets.start, appended_at * 1000);
        Polled { partition: 0, current_offset: 999, count: batch.count(), records }
    }

    #[test]
    fn a_backlog_of_small_messages_always_overlaps_even_if_they_are_old() {
        let mut reader = Reader::new(Verify::Full);
        poll(&mut reader, 1_000);
        reader.replied(Millis(1_010), backlog_reply(0..9, 100, b"a"));
        assert_eq!(poll(&mut reader, 60_000).0, PollFrom::Offset(8));
        let outcome = reader.replied(Millis(60_010), backlog_reply(8..20, 50, b"b"));
        assert!(matches!(outcome, Outcome::OtherHistory(_)), "{outcome:?}");
    }

    #[test]
    fn a_young_backlog_of_large_single_messages_is_proven_by_time() {
        let mut reader = Reader::new(Verify::Full);
        for offset in 0..4 {
            assert_eq!(poll(&mut reader, offset * 2_000), (PollFrom::Offset(offset), offset > 0));
            let single = backlog_reply(offset..offset + 1, offset * 60_000, &[b'a'; 1000]);
            reader.replied(Millis(offset * 2_000 + 1), single);
        }
        assert_eq!(reader.cursor(), 4);
    }

    #[test]
    fn a_message_that_does_not_fit_beside_the_overlap_is_read_alone() {
        let mut reader = reader();
        assert_eq!(poll(&mut reader, 1_001).0, PollFrom::Offset(9));
        reader.replied(Millis(1_002), reply(9..10, 100, b"a"));
        assert_eq!(poll(&mut reader, 1_002).0, PollFrom::Offset(10));
        reader.replied(Millis(1_003), reply(10..11, 100, b"a"));
        assert_eq!(reader.cursor(), 11);
    }

    #[test]
    fn a_node_that_lacks_the_hinted_messages_is_asked_again_for_three_seconds() {
        let mut reader = caught_up_reader();
        let mut times = vec![5_000];
        reader.set_long_round_trip(Some(Duration::from_millis(80)));
        let hint = ChangeHint { end: Some(11), messages: 1, bytes: 1_000, unseen_since: None };
        reader.handle_hint(hint);
        while let Some(&now) = times.last().filter(|_| !reader.is_idle()) {
            poll(&mut reader, now);
            reader.replied(Millis(now), empty_reply(10));
            times.extend((!reader.is_idle()).then(|| reader.next_at().0));
        }
        assert_eq!(times, [5_000, 5_050, 5_150, 5_350, 5_750, 6_550, 8_150]);
    }

    #[test]
    fn a_hint_is_answered_only_by_a_poll_that_was_sent_after_it() {
        let mut reader = caught_up_reader();
        reader.set_long_round_trip(Some(Duration::from_millis(80)));
        poll(&mut reader, 5_000);
        let unseen_since = Some(Millis(5_010));
        reader.handle_hint(ChangeHint { end: None, messages: 3, bytes: 600_000, unseen_since });
        reader.replied(Millis(5_080), empty_reply(10));
        assert!(!reader.is_idle());
        assert_eq!(reader.end_seen_at(Some(Millis(5_070))), unseen_since);

        let second = reader.ask(Millis(5_080), 8 << 20).unwrap();
        assert!(second.count >= 3 && second.reserve >= 600_000, "{second:?}");
        reader.poll_sent_at(Millis(5_080), second);
        reader.replied(Millis(5_160), empty_reply(10));
        assert!(reader.is_idle());
        assert_eq!(reader.end_seen_at(Some(Millis(5_150))), Some(Millis(5_150)));
    }

    #[test]
    fn the_poll_after_a_dropped_reply_has_room_for_it_until_its_messages_are_read() {
        let mut reader = reader();
        let now = Millis(1002);
        let target = 10 << 20;
        let size = 5 << 20;
        reader.raise_messages_per_poll(50);
        let first = reader.ask(now, target).unwrap();
        assert!(first.count == 51 && first.reserve < size, "{first:?}");
        reader.poll_sent_at(now, first);
        reader.too_large(size);
        reader.reconnected();

        // The large message may be the first one, so asking for fewer messages is not enough.
        let second = reader.ask(now, target).unwrap();
        assert!(second.reserve >= size, "{second:?}");
        assert_eq!(reader.ask(now, 0).map(|poll| poll.reserve < size), Some(true), "no memory");
        assert!(join(&mut reader, 1003, reply(9..59, 100, b"a")).is_some());
        assert_eq!(reader.dropped_reply().bytes, size);
        assert!(join(&mut reader, 1004, reply(58..60, 100, b"a")).is_some());
        assert_eq!(reader.dropped_reply().bytes, 0);
    }

    #[test]
    fn a_range_counts_only_if_it_overlaps_the_last_message_and_goes_on() {
        for (offsets, history, expected) in [
            (9..20, b"a", Some(10..20)),
            (4..20, b"a", Some(10..20)),
            (9..20, b"b", None),
            (10..20, b"a", None),
            (15..20, b"a", None),
            (4..10, b"a", None),
            (2..6, b"a", None),
        ] {
            let mut reader = reader();
            let joined = join(&mut reader, 1002, reply(offsets.clone(), 100, history));
            assert_eq!(reader.cursor(), joined.as_ref().map_or(10, |it| it.end));
            assert_eq!(joined, expected, "{offsets:?}");
        }
    }

    #[test]
    fn an_old_range_lowers_neither_the_end_nor_its_date_and_the_next_poll_proves_the_history() {
        let mut reader = reader();
        assert!(join(&mut reader, 500, reply(9..20, 20, b"a")).is_some());
        assert_eq!((reader.reported_end(), reader.end_confirmed_at()), (100, Some(Millis(1000))));
        assert!(join(&mut reader, 1200, reply(19..30, 120, b"a")).is_some());
        assert_eq!((reader.reported_end(), reader.end_confirmed_at()), (120, Some(Millis(1200))));
        assert_eq!(reader.ask(Millis(1300), 1 << 20).unwrap().from, PollFrom::Offset(29));
    }
}
