//! What a rebuild search asks for, and what it finds.

use super::matching::Place;
use super::refusal::Refusal;
use crate::batch::Fingerprint;
use crate::iggy_wire::PollFrom;

/// Which cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Where messages were copied from.
    Upstream,
    /// Where they were copied to.
    Destination,
}

/// A poll of the partition on one side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    /// Which side.
    pub side: Side,
    /// Where to start.
    pub from: PollFrom,
    /// How many messages.
    pub count: u32,
    /// Largest reply, bytes.
    pub limit: u64,
}

/// What to do next.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Send this poll.
    Ask(ReadRequest),
    /// Send this poll after a pause, on a new connection.
    AskAgain(ReadRequest),
    /// Finished.
    Done(Verdict),
}

/// The result of the search.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// The destination holds no message and never did.
    Empty,
    /// The destination's last messages occur at exactly one place upstream.
    Found {
        /// Where the destination ends.
        end: u64,
        /// The place.
        place: Place,
        /// Messages of the tail.
        tail: u64,
        /// The destination's last message.
        last: Fingerprint,
    },
    /// The operator's position, checked against the end offsets of both logs.
    Accepted {
        /// Where the destination ends.
        end: u64,
        /// Next upstream offset to copy.
        position: u64,
        /// The upstream offset up to which the destination holds the copy, if that could be seen.
        agreed: Option<u64>,
    },
    /// No position can be derived from the two logs.
    Refused(Refusal),
}
