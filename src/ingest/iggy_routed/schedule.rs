//! Decides when one partition of a routed mirror is polled, with the timer and the hints that a
//! plain mirror uses.

use std::time::Duration;

use crate::ingest::iggy::anchor::PathKind;
use crate::ingest::iggy::poll_timer::PollTimer;
use crate::ingest::iggy::reader::{ChangeHint, PendingHints};
use crate::time::Millis;

/// A new schedule is due at once.
#[derive(Debug, Default)]
pub(super) struct PollSchedule {
    timer: PollTimer,
    hints: Option<PendingHints>,
    /// Whether the latest poll that was planned had a hint.
    was_hinted: bool,
    /// Whether a poll was sent whose answer has not been used yet.
    is_polling: bool,
}

/// What a reply has shown of the log's end.
pub(super) struct ShownEnd {
    pub new_records: usize,
    /// The offset after the messages that have been read.
    pub cursor: u64,
    pub end: u64,
}

impl PollSchedule {
    pub fn due_at(&self) -> Millis {
        if self.is_polling { Millis::NEVER } else { self.timer.next_poll_at }
    }

    pub fn is_polling(&self) -> bool {
        self.is_polling
    }

    /// The circumstances of the next poll. They stay the same until its reply has been interpreted.
    pub fn path_kind(&self) -> PathKind {
        self.timer.path_kind(self.was_hinted)
    }

    /// Must be called before a poll is planned.
    pub fn prepare_poll(&mut self) {
        self.was_hinted = self.hints.is_some();
    }

    /// See [`PendingHints::poll_size`].
    pub fn hinted_size(&self, cursor: u64, target: u64) -> (u64, u64) {
        self.hints.map(|hints| hints.poll_size(cursor, target)).unwrap_or_default()
    }

    pub fn handle_hint(&mut self, hint: ChangeHint, cursor: u64) {
        self.hints = Some(PendingHints::merge(self.hints, hint, cursor));
        self.timer.wake_after_back_off();
    }

    pub fn handle_sent(&mut self) {
        self.is_polling = true;
        self.hints.iter_mut().for_each(PendingHints::handle_poll_sent);
    }

    /// Ends a poll. The next one is due at once, unless one of the methods below delays it.
    pub fn handle_answer(&mut self) {
        self.is_polling = false;
    }

    pub fn back_off_until(&mut self, at: Millis) {
        self.timer.back_off_until(at);
    }

    /// Schedules the next poll. An idle partition waits for a hint, but at most for `idle_pause`.
    pub fn handle_end(
        &mut self,
        now: Millis,
        shown: ShownEnd,
        long_round_trip: Option<Duration>,
        idle_pause: Duration,
    ) {
        self.timer.long_round_trip = long_round_trip;
        self.timer.handle_reply(now, shown.new_records);
        let retry = self.hints.as_mut().and_then(|it| it.handle_reply(shown.cursor, shown.end));
        self.hints.take_if(|_| retry.is_none());
        if shown.new_records > 0 && shown.cursor < shown.end {
            self.timer.make_due();
        } else if self.timer.is_idle() {
            self.timer.next_poll_at = now + retry.unwrap_or(idle_pause).min(idle_pause);
        }
    }
}
