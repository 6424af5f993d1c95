//! Chooses how a poll proves that upstream's log is still the one that was read. Without a proof, a
//! log that is purged and refilled past the cursor between two polls would seem to continue.
//!
//! Every message of a replaced log is appended after the server has answered the previous poll. Two
//! of the three proofs rest on that, and read no message twice. They compare times of the server's
//! clock, which may go back at a restart. They are therefore used only on the connection that has
//! shown the last message.

use std::time::Duration;

use crate::time::{Millis, UnixMicros};

/// A last message of up to this size is usually read again as the overlap, because it is no larger
/// than the headers of a poll. In a long log, polling by time instead costs a 0.9 server a read
/// from its disk, and about five times the CPU time.
const MAX_OVERLAP_BYTES: usize = 600;
/// A larger last message is cheap to read again if its reply was at least this many times as large.
const REPLY_BYTES_PER_OVERLAP_BYTE: u64 = 8;
/// [`Proof::AppendedBefore`] is used only if its margin of time spans this many of the usual pauses
/// between two records. Otherwise the next record would often miss it, and be fetched twice.
const RECORD_INTERVALS_PER_AGE: u32 = 8;

/// The proof that one poll makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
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
pub(crate) struct ProvenReply {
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

impl ProvenReply {
    fn leaves_backlog(&self) -> bool {
        self.next_offset < self.log_end
    }
}

/// Remembers what the proofs need to know about the last message read.
#[derive(Debug, Default)]
pub(crate) struct ProofChoice {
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
        if self.latest.is_some_and(|reply| reply.leaves_backlog()) {
            self.require_overlap();
        }
    }

    /// The offset after the last message, if a proof by time is possible there.
    pub fn next_offset(&self) -> Option<u64> {
        self.latest.map(|reply| reply.next_offset)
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

    /// Returns the time for [`Proof::StartTime`], if the last message is large or the caller
    /// `prefers_time`. A poll by time starts at the next record, so the cursor must be between two
    /// records. That is so at the end of the log, and likely if each record has only one message.
    pub fn start_time(
        &self,
        prefers_time: bool,
        has_single_message_records: bool,
    ) -> Option<UnixMicros> {
        let reply = self.latest?;
        let is_large = reply.last_message_len > MAX_OVERLAP_BYTES
            && reply.last_message_len as u64 > reply.bytes / REPLY_BYTES_PER_OVERLAP_BYTE;
        let is_worthwhile = match reply.leaves_backlog() {
            true => is_large && has_single_message_records,
            false => is_large || prefers_time,
        };
        is_worthwhile.then_some(UnixMicros(reply.last_appended_at.0.saturating_add(1)))
    }

    /// Returns the time for [`Proof::AppendedBefore`], if the next message is likely to be older.
    ///
    /// For example, the last message was appended at 10:00:00 by the server's clock, and we had
    /// known of it for 2 s when we sent the previous poll. That poll still found the old log, so a
    /// message that was appended before 10:00:02 cannot belong to a new one.
    pub fn unreplaced_at(&self) -> Option<UnixMicros> {
        let reply = self.latest.filter(ProvenReply::leaves_backlog)?;
        // Only half of the age counts, because the two clocks differ in rate and resolution.
        let age = reply.asked_at.since(self.known_end.1) / 2;
        let is_old = age > self.record_interval.saturating_mul(RECORD_INTERVALS_PER_AGE);
        let micros = u64::try_from(age.as_micros()).ok().filter(|_| is_old)?;
        Some(UnixMicros(reply.last_appended_at.0.saturating_add(micros)))
    }
}
