//! Lets the reader accept the messages of a long poll without an overlap.
//!
//! A long poll goes to the node of the latest poll, and names the same incarnation of the
//! partition. It fails if the topic is replaced, the primary changes or the server restarts. As
//! long as each long poll follows the previous reply within [`STALL`], the log is therefore still
//! the one that was read.

use super::STALL;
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

impl Continuity {
    /// Whether a long poll that starts at `now` would continue the log.
    pub fn is_unbroken_at(self, now: Millis) -> bool {
        match self {
            Continuity::Unknown => false,
            Continuity::SeenAt(at) => now.since(at) <= STALL,
            Continuity::InLongPoll => true,
        }
    }
}
