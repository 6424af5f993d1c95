//! Decides when the reader of a partition polls next, from the pace at which messages have arrived.
//!
//! The pause between polls doubles while they find nothing. At [`IDLE_LONGEST`] the partition
//! counts as *idle*, and a watcher or a long poll takes over. A long path may be billed by the
//! byte, so a distant partition becomes idle at once unless further messages are likely.

use std::time::Duration;

use super::iggy::{IDLE_FIRST, IDLE_LONGEST};
use crate::time::Millis;

/// How many polls are made between two messages that arrive at a steady pace.
const POLLS_BETWEEN_ARRIVALS: u32 = 3;
/// On a short path, a reply with this many messages is followed by the next poll at once.
const MIN_MESSAGES_TO_POLL_AT_ONCE: u32 = 8;
/// On a long path, that takes this many records, so that the headers of the additional polls are a
/// small part of the traffic.
const MIN_RECORDS_TO_POLL_AT_ONCE: usize = 8;
/// This many bytes suffice too, because a poll in vain adds only 4 % to them.
const MIN_BYTES_TO_POLL_AT_ONCE: u64 = 16 << 10;
/// On a short path, a partition that has just become idle is polled once more after this time. That
/// finds a purge early even if the same number of messages and bytes has followed it.
const FIRST_IDLE_POLL_DELAY: Duration = Duration::from_secs(5);

/// What a reply with new messages has brought.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplySize {
    pub messages: u32,
    pub records: usize,
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct PollTimer {
    pub next_poll_at: Millis,
    /// The round-trip time to upstream, or `None` if it is short.
    pub long_round_trip: Option<Duration>,
    backs_off_until: Millis,
    pause: Duration,
    was_last_reply_empty: bool,
    /// Whether messages arrive so fast that each poll follows the previous reply at once.
    polls_without_pause: bool,
    messages_arrived_at: Millis,
    /// A moving average of the time between replies that have messages.
    arrival_interval: Duration,
}

impl PollTimer {
    pub fn is_idle(&self) -> bool {
        self.pause >= IDLE_LONGEST
    }

    /// Whether no messages are expected, so that the next poll only checks for any.
    pub fn expects_no_messages(&self) -> bool {
        self.was_last_reply_empty || self.is_idle()
    }

    /// Makes a poll due at once, and starts again with the shortest pause.
    pub fn make_due(&mut self) {
        self.was_last_reply_empty = false;
        self.pause = Duration::ZERO;
        self.next_poll_at = Millis(0);
    }

    pub fn back_off_until(&mut self, at: Millis) {
        (self.backs_off_until, self.next_poll_at) = (at, at);
    }

    /// Makes a poll due at once, or at the end of a back-off.
    pub fn wake_after_back_off(&mut self) {
        self.next_poll_at = self.backs_off_until;
    }

    /// Schedules the poll of an idle partition at most `longest` after its latest reply, and
    /// returns its time.
    pub fn sleep_while_idle(&mut self, replied_at: Millis, longest: Duration) -> Millis {
        let is_first = replied_at.since(self.messages_arrived_at) < FIRST_IDLE_POLL_DELAY
            && self.long_round_trip.is_none();
        let delay = if is_first { longest.min(FIRST_IDLE_POLL_DELAY) } else { longest };
        self.next_poll_at = replied_at + delay;
        self.next_poll_at
    }

    /// Schedules the next poll after a reply with new messages.
    pub fn handle_messages(&mut self, now: Millis, reply: ReplySize) {
        let ReplySize { messages, records, bytes } = reply;
        let is_distant = self.long_round_trip.is_some();
        self.polls_without_pause = match is_distant {
            true => records >= MIN_RECORDS_TO_POLL_AT_ONCE || bytes >= MIN_BYTES_TO_POLL_AT_ONCE,
            false => self.polls_without_pause || messages >= MIN_MESSAGES_TO_POLL_AT_ONCE,
        };
        let silence = now.since(std::mem::replace(&mut self.messages_arrived_at, now));
        // The new value is capped, because a long silence does not predict the rate that follows.
        // If the first poll after a pause already found messages, the pause was too long, so the
        // new value is zero.
        let most = match self.was_last_reply_empty {
            true => (self.arrival_interval + IDLE_FIRST) * 2,
            false => Duration::ZERO,
        };
        self.arrival_interval = (self.arrival_interval + silence.min(most)) / 2;
        self.make_due();
        if !self.polls_without_pause {
            let is_sparse = is_distant && silence > 2 * IDLE_LONGEST;
            let usual = self.arrival_interval / POLLS_BETWEEN_ARRIVALS;
            self.delay_poll(now, if is_sparse { IDLE_LONGEST } else { usual });
        }
    }

    /// Schedules the next poll after a reply without new messages. The pause doubles if messages
    /// have been absent for more than twice their usual interval.
    pub fn handle_empty_reply(&mut self, now: Millis) {
        let is_late = now.since(self.messages_arrived_at) > self.arrival_interval * 2;
        let usual = self.arrival_interval / POLLS_BETWEEN_ARRIVALS;
        self.delay_poll(now, if is_late { self.pause * 2 } else { usual });
        self.was_last_reply_empty = true;
        self.polls_without_pause = false;
    }

    /// Delays the next poll by `pause`, but at least by a long round trip.
    fn delay_poll(&mut self, now: Millis, pause: Duration) {
        let shortest = self.long_round_trip.unwrap_or(IDLE_FIRST);
        self.pause = pause.max(shortest).min(IDLE_LONGEST);
        self.next_poll_at = now + (self.pause + Duration::from_micros(999));
    }
}
