//! The two ways in which a position can move forward: over messages that the ledger has accepted,
//! and over offsets whose fate it has counted. Only this file makes an [`Accepted`] or a [`Move`],
//! and both engines need one of them for each step.

use std::ops::{Deref, DerefMut, Range};

use super::{Ledger, LogLoss, LossCause};
use crate::statefile::witness::AppendTime;
use crate::time::Millis;

/// Messages that continue the read log, and that may be queued for sending.
#[derive(Debug)]
pub(crate) struct Accepted<T>(T);

/// The permission to move a position to [`Move::to`] without sending the offsets before it.
#[derive(Debug)]
pub(crate) struct Move {
    to: u64,
    lost: u64,
    reported: u64,
}

/// Why the offsets from the position on are not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Passing {
    /// They precede the start of the copy.
    Start,
    /// A comparison has found their messages at the destination.
    Copied,
    /// A gap record reports them.
    Recorded,
    /// The server has skipped them after a crash.
    Hole,
    /// Retention has removed them.
    Expired,
}

/// The new messages of a reply, and the end of their log.
#[derive(Clone, Debug)]
pub(crate) struct ShownMessages {
    pub offsets: Range<u64>,
    /// The append time of the last one, or of an earlier one if the clock has gone back since.
    pub appended_at: u64,
    pub log_end: u64,
}

impl<T> Accepted<T> {
    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> Deref for Accepted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Accepted<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl Move {
    pub fn to(&self) -> u64 {
        self.to
    }

    /// How many expired messages the move passes that were still owed. The owner reports them.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// How many expired messages the move passes that the ledger has reported already.
    pub fn reported(&self) -> u64 {
        self.reported
    }
}

impl Ledger {
    /// Takes the `messages` of a reply. If offsets before them are neither accepted nor counted,
    /// those become a suspected loss, whatever has made the reader skip them.
    pub fn accept<T>(&mut self, messages: T, shown: ShownMessages, now: Millis) -> Accepted<T> {
        let ShownMessages { offsets, appended_at, log_end } = shown;
        let last = AppendTime { offset: offsets.end.saturating_sub(1), micros: appended_at };
        if self.later.is_empty() {
            self.observe_message(last, log_end, now);
        } else if self.position == 0 {
            self.observe_later_message(last, log_end, now);
        }
        if let Some(log) = &self.read {
            let counted = self.accepted_end().max(self.position).max(log.owed_from);
            self.losses.extend(log.loss(LossCause::Cut, counted..offsets.start, now));
        }
        self.accepted = Some(last);
        Accepted(messages)
    }

    fn accepted_end(&self) -> u64 {
        self.accepted.map_or(0, |last| last.offset.saturating_add(1))
    }

    /// Counts the offsets from the position up to `to`, and allows the position to pass them.
    pub fn pass(&mut self, to: u64, why: Passing, now: Millis) -> Move {
        let mut lost = 0;
        let reported = self.read.as_mut().map_or(0, |log| log.take_reported(self.position..to));
        match why {
            Passing::Start => self.observe_copy_start(to),
            Passing::Recorded => {}
            Passing::Copied => self.observe_copies(to, now),
            Passing::Hole => self.observe_hole(self.position..to, now),
            Passing::Expired => lost = self.observe_start(to, now),
        }
        self.position = to;
        Move { to, lost, reported }
    }

    /// Records that the copy begins at `offset`, which may lie below the start that was expected.
    fn observe_copy_start(&mut self, offset: u64) {
        let Some(log) = &mut self.read else { return };
        log.owed_from = log.owed_from.min(offset.max(log.start));
    }

    /// Records that the destination has the offsets below `to`. If no poll has ever shown one of
    /// them, those copies may be of an earlier log.
    fn observe_copies(&mut self, to: u64, now: Millis) {
        let Some(log) = self.read.as_ref().filter(|_| self.position == 0) else { return };
        let known = log.landmarks.or(self.polled.as_ref().and_then(|it| it.landmarks));
        if known.map_or(log.emptied_at, |it| it.first.offset) >= to {
            self.losses.extend(log.loss(LossCause::Expired, log.owed_from..to, now));
        }
    }

    /// Records that the server has no message at these offsets of the read log since a crash.
    /// Those that it had shown before are lost, and the others never had a message.
    pub fn observe_hole(&mut self, hole: Range<u64>, now: Millis) {
        self.notice_hidden_purge(hole.clone(), now);
        let Some(log) = &mut self.read else { return };
        let lost = hole.start.max(log.owed_from)..log.end_before_hole(hole.end);
        self.losses.extend(log.loss(LossCause::Cut, lost, now));
        log.owed_from = log.owed_from.max(hole.end);
    }

    /// Records that retention has removed the messages below `start`. Returns how many of those
    /// from the position on were still owed.
    pub fn observe_start(&mut self, start: u64, now: Millis) -> u64 {
        self.notice_hidden_purge(0..start, now);
        let Some(log) = &mut self.read else { return 0 };
        let count = start.saturating_sub(log.owed_from.max(self.position));
        log.raise_start(start);
        count
    }

    /// Enters the next log if the read one seems to have ended, and the reader will not find out
    /// because the messages that could show it are `missing`.
    fn notice_hidden_purge(&mut self, missing: Range<u64>, now: Millis) {
        let is_short = self.balance().ending.is_some_and(LossCause::is_purge) && missing.end > 0;
        let is_hidden = missing.start == 0 && self.position <= missing.end;
        if is_hidden && (is_short || self.is_succeeded()) {
            self.enter_next_log(now);
        }
    }

    /// Counts a purge that the reader cannot notice, because the next log has no message below the
    /// position. The reader continues there.
    pub(super) fn enter_next_log(&mut self, now: Millis) {
        let Some(topic) = self.read.as_ref().map(|log| log.topic) else { return };
        let Ledger { position, accepted, .. } = *self;
        // The gap record of a closed log is withdrawn, because the reader needs its offsets again.
        let closed = self.read.as_ref().filter(|log| log.is_closed);
        let recorded =
            closed.and_then(|log| log.loss(LossCause::Shortened, position..log.proven, now));
        let backlog = self.close(LossCause::Shortened, 0, now).or(recorded);
        let head = self.begin_present_log(topic, None, position, now);
        let suspected = |loss: LogLoss| LogLoss { certain_end: loss.first, ..loss };
        self.losses.extend(backlog.into_iter().chain(head).map(suspected));
        self.position = position;
        self.accepted = accepted;
    }
}
