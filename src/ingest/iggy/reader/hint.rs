//! Remembers what a watcher has reported about one partition, until a poll has answered it.

use std::time::Duration;

use super::IDLE_LONGEST;
use crate::time::Millis;

/// A partition is polled at most this often for messages that a watcher has seen, because its node
/// may lag behind the watcher's. The pauses double from [`IDLE_LONGEST`], and add up to 3 s.
const MAX_POLLS_FOR_HINT: u32 = 7;

/// A watcher's report that the partition may have changed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChangeHint {
    /// The partition's end offset, if the watcher has seen it.
    pub end: Option<u64>,
    /// How many messages and bytes the partition may have gained.
    pub messages: u64,
    pub bytes: u64,
    /// The change has happened after this time, if it is known.
    pub unseen_since: Option<Millis>,
}

/// The hints that no reply has answered yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingHints {
    /// The end offset that the watcher has seen, or `u64::MAX` if it has only seen a change.
    end: u64,
    messages: u64,
    bytes: u64,
    pub unseen_since: Option<Millis>,
    /// Whether a poll has been sent since the latest hint, so that its reply answers them all.
    is_polled: bool,
    /// How many polls have not found the messages up to `end`.
    polls_in_vain: u32,
}

impl PendingHints {
    /// Adds `hint` to the `earlier` ones of a reader at `cursor`.
    pub fn merge(earlier: Option<PendingHints>, hint: ChangeHint, cursor: u64) -> PendingHints {
        let ChangeHint { end, messages, bytes, unseen_since } = hint;
        let earlier = earlier.unwrap_or(PendingHints { unseen_since, ..PendingHints::default() });
        PendingHints {
            end: earlier.end.max(end.filter(|end| *end > cursor).unwrap_or(u64::MAX)),
            messages: earlier.messages.saturating_add(messages),
            bytes: earlier.bytes.saturating_add(bytes),
            is_polled: false,
            ..earlier
        }
    }

    /// The messages and bytes that a poll at `cursor` should expect. Both are doubled, because more
    /// messages may have arrived since the watcher has seen them. If the whole topic's gain exceeds
    /// `target` bytes, only the partition's own messages are counted.
    pub fn poll_size(&self, cursor: u64, target: u64) -> (u64, u64) {
        if self.bytes <= target / 2 {
            return (self.messages.saturating_mul(2), 2 * self.bytes);
        }
        (self.messages_beyond(cursor).saturating_mul(2), 0)
    }

    /// The most messages that the watcher has seen beyond `cursor`, or 0 if it has counted none.
    pub fn messages_beyond(&self, cursor: u64) -> u64 {
        self.messages.min(self.end.saturating_sub(cursor))
    }

    pub fn handle_poll_sent(&mut self) {
        self.is_polled = true;
    }

    /// Handles a reply that has shown the end of the log. Returns the pause before the next poll,
    /// or `None` if the hints are answered. They are not if the poll was sent too early, or if its
    /// node does not have the hinted messages yet.
    pub fn handle_reply(&mut self, cursor: u64, reported_end: u64) -> Option<Duration> {
        let is_reported = self.end == u64::MAX || self.end <= reported_end;
        if self.end <= cursor || (self.is_polled && is_reported) {
            return None;
        } else if !self.is_polled || cursor < reported_end {
            return Some(Duration::ZERO);
        }
        let pause = IDLE_LONGEST * (1 << self.polls_in_vain);
        self.polls_in_vain += 1;
        (self.polls_in_vain < MAX_POLLS_FOR_HINT).then_some(pause)
    }
}
