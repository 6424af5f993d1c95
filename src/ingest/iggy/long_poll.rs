//! Lets the reader accept the messages of a long poll without an overlap.
//!
//! A long poll goes to the node of the latest poll, and names the same incarnation of the
//! partition. It fails if the topic is replaced, the primary changes or the server restarts. As
//! long as each long poll follows the previous reply within [`STALL`], the log is therefore still
//! the one that was read.

use super::{IDLE_LONGEST, Reader, STALL};
use crate::iggy_wire::{Polled, Run};
use crate::time::Millis;

/// Whether upstream's log is known to be the one that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Continuity {
    Unknown,
    /// A reply at this time came from the log that was read.
    SeenAt(Millis),
    /// A long poll has followed such a reply, and is in flight.
    InLongPoll,
}

impl Reader {
    /// Whether a long poll that starts now would continue the log.
    pub(crate) fn can_begin_long_poll(&self, now: Millis) -> bool {
        match self.continuity {
            Continuity::Unknown => false,
            Continuity::SeenAt(at) => now.since(at) <= STALL,
            Continuity::InLongPoll => true,
        }
    }

    /// Records that a long poll was sent, which [`Reader::can_begin_long_poll`] must have allowed.
    pub(crate) fn begin_long_poll(&mut self, now: Millis) {
        (self.continuity, self.poll_sent_at) = (Continuity::InLongPoll, now);
        self.must_reread_last_message = true;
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
        self.must_reread_last_message = false;
        self.remember_last_append(run.last_append_time_and_message_len());
        self.sleep_until(now + IDLE_LONGEST);
        if self.reported_end_offset > self.cursor {
            self.timer.make_due();
        }
        self.handle_confirming_reply();
        Some(run)
    }
}
