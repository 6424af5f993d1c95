//! Chooses how a poll proves that upstream's log is still the one that was read. Without a proof, a
//! log that is purged and refilled past the cursor between two polls would seem to continue.
//!
//! Every message of a replaced log is appended after the server has answered the previous poll. Two
//! of the three proofs rest on that, and read no message twice. They compare times of the server's
//! clock, so they are used only on the connection that has shown the last message.

use std::time::Duration;

use crate::ingest::history::AfterLastMessage;
use crate::time::{Millis, UnixMicros};

/// A message that is at most this part of its reply is cheap to read again, whatever its size.
const REPLY_BYTES_PER_OVERLAP_BYTE: u64 = 8;
/// A backlog is proven by its age only if that is this many times the usual time between two of its
/// records. The next record then rarely seems too new, which would waste a reply.
const RECORD_INTERVALS_PER_AGE: u32 = 8;

/// The proof that one poll makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    /// The poll starts one message early, and that message must equal the last one read.
    Overlap,
    /// The poll starts at this time, just after the last message. The reply must begin at the
    /// cursor, whereas that of a replaced log would begin at its first message.
    StartTime(UnixMicros),
    /// The poll starts at the cursor, whose message must have been appended before this time. That
    /// shows that it was already waiting when the previous poll was sent.
    AppendedBefore(UnixMicros),
}

/// What a proven reply with messages has shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProvenReply {
    /// When its poll was sent, and when it arrived.
    pub asked_at: Millis,
    pub arrived_at: Millis,
    /// The offset after its last message, and that of the log's end.
    pub next_offset: u64,
    pub log_end: u64,
    pub records: usize,
    pub bytes: u64,
    pub last_appended_at: UnixMicros,
    pub last_message_len: usize,
}

/// Remembers what the proofs need to know about the last message read.
#[derive(Debug, Default)]
pub(super) struct ProofChoice {
    /// The reply that has brought the last message over the current connection.
    latest: Option<ProvenReply>,
    /// An end of the log that includes that message, and the time since which it is known.
    known_end: (u64, Millis),
    /// A high estimate of the time between the appends of two records.
    record_interval: Duration,
}

impl ProofChoice {
    /// Makes the next proof an overlap.
    pub fn require_overlap(&mut self) {
        (self.latest, self.known_end) = Default::default();
    }

    /// Makes the next proof an overlap if it would rest on the age of a backlog.
    pub fn doubt_backlog(&mut self) {
        if self.latest.is_some_and(|reply| reply.next_offset < reply.log_end) {
            self.require_overlap();
        }
    }

    pub fn handle_reply(&mut self, reply: ProvenReply) {
        if let Some(earlier) = self.latest.replace(reply) {
            let span = reply.last_appended_at.0.saturating_sub(earlier.last_appended_at.0);
            let interval = Duration::from_micros(span / reply.records.max(1) as u64);
            self.record_interval = interval.max(self.record_interval / 2);
        }
        if reply.next_offset > self.known_end.0 {
            self.known_end = (reply.log_end, reply.arrived_at);
        }
    }

    /// The time at which a poll can start instead of an overlap, if the last message is large or
    /// the caller `prefers_time`. Such a poll would skip the rest of a record, which wastes a
    /// reply. The whole log must therefore have been read, unless it `has_single_message_records`.
    pub fn start_time(
        &self,
        prefers_time: bool,
        has_single_message_records: bool,
    ) -> Option<UnixMicros> {
        let reply = self.latest?;
        let is_at_end = reply.next_offset == reply.log_end;
        let after = AfterLastMessage::new(reply.last_appended_at, reply.last_message_len);
        let is_large = after.is_large
            && reply.last_message_len as u64 > reply.bytes / REPLY_BYTES_PER_OVERLAP_BYTE;
        let is_worthwhile = match is_at_end {
            true => is_large || prefers_time,
            false => is_large && has_single_message_records,
        };
        is_worthwhile.then_some(after.time)
    }

    /// A time of the server's clock at which the log was not yet replaced, if the next message of a
    /// backlog is probably older. For example, if the last message was known for 2 s when the
    /// previous poll was sent, a replaced log has nothing from the 2 s after that message.
    pub fn unreplaced_at(&self) -> Option<UnixMicros> {
        let reply = self.latest.filter(|reply| reply.next_offset < reply.log_end)?;
        // Only half of the age counts, because the two clocks differ in rate and resolution.
        let age = reply.asked_at.since(self.known_end.1) / 2;
        let is_old = age > self.record_interval.saturating_mul(RECORD_INTERVALS_PER_AGE);
        let micros = u64::try_from(age.as_micros()).ok().filter(|_| is_old)?;
        Some(UnixMicros(reply.last_appended_at.0.saturating_add(micros)))
    }
}
