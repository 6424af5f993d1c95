//! The messages that a search reads, and what their times prove.
//!
//! A message has two times. Its producer sets the *origin time*, which every copy keeps. Each
//! server sets an *append time* of its own. Neither alone says when the message came to exist: a
//! refill gives old messages new append times, and a producer's clock can be wrong. A time is
//! therefore believed only if the other one agrees, and a wrong clock costs a longer search.

use std::time::Duration;

use crate::batch::Fingerprint;
use crate::iggy_wire::Record;
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::shard::mirror::resuming::compare::MESSAGE_OVERHEAD_BYTES;
use crate::statefile::LastMessage;
use crate::time::UnixMicros;

/// Times count as equal up to this difference, which allows for a producer's batching and for
/// clocks that drift.
pub(super) const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
const TOLERANCE_MICROS: i128 = CLOCK_TOLERANCE.as_micros() as i128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredMessage {
    pub offset: u64,
    pub fingerprint: Fingerprint,
    pub appended_at: UnixMicros,
}

/// The reply to one poll.
#[derive(Debug)]
pub(super) struct Page {
    pub messages: Vec<StoredMessage>,
    /// The offset after the log's last message. It is 1 for a log that never had one.
    pub log_end: u64,
}

impl Page {
    pub fn new(records: &[Record], current_offset: u64) -> Page {
        let messages = records.iter().flat_map(|record| {
            record.messages().map(|message| StoredMessage {
                offset: message.offset,
                fingerprint: fingerprint(&message),
                appended_at: record.appended_at(),
            })
        });
        let messages: Vec<_> = messages.collect();
        let last = messages.last().map_or(0, |last| last.offset).max(current_offset);
        Page { messages, log_end: last.saturating_add(1) }
    }

    pub fn first(&self) -> Option<StoredMessage> {
        self.messages.first().copied()
    }
}

impl StoredMessage {
    pub fn identity(self) -> LastMessage {
        LastMessage { offset: self.offset, fingerprint: self.fingerprint }
    }

    /// The most bytes that the message takes in a reply.
    pub fn reply_bytes(self) -> u64 {
        let Fingerprint { payload_len, headers_len, .. } = self.fingerprint;
        u64::from(payload_len) + u64::from(headers_len) + MESSAGE_OVERHEAD_BYTES
    }

    /// A short form of the fingerprint.
    pub fn digest(self) -> u64 {
        let Fingerprint { id, origin_timestamp, hash, .. } = self.fingerprint;
        let mut bytes = [0; 24];
        bytes[..16].copy_from_slice(&id.to_le_bytes());
        bytes[16..].copy_from_slice(&origin_timestamp.to_le_bytes());
        twox_hash::XxHash3_64::oneshot_with_seed(hash, &bytes)
    }

    /// Whether it was appended when it was produced, and so has not been in another log before.
    pub fn is_original(self) -> bool {
        self.delay().abs() <= TOLERANCE_MICROS
    }

    /// Whether the times of this upstream message can be believed. Its producer's clock must be
    /// right, or be wrong by as much as that of the `newest_copy`.
    pub fn is_dated(self, newest_copy: Option<StoredMessage>) -> bool {
        let has_same_error =
            |copy: StoredMessage| (self.delay() - copy.delay()).abs() <= TOLERANCE_MICROS;
        self.is_original() || newest_copy.is_some_and(has_same_error)
    }

    /// Whether both of its times are clearly later than those of `other`.
    pub fn is_later_than(self, other: StoredMessage) -> bool {
        let appended = i128::from(self.appended_at.0) - i128::from(other.appended_at.0);
        appended.min(self.origin() - other.origin()) > TOLERANCE_MICROS
    }

    /// Whether the origin times have advanced faster than the append times since `earlier`.
    pub fn has_caught_up_since(self, earlier: StoredMessage) -> bool {
        earlier.delay() - self.delay() > TOLERANCE_MICROS
    }

    fn origin(self) -> i128 {
        self.fingerprint.origin_timestamp.into()
    }

    fn delay(self) -> i128 {
        i128::from(self.appended_at.0) - self.origin()
    }
}
