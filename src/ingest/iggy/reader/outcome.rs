//! What the reader of a partition concludes from the reply to a poll.

use crate::iggy_wire::{RecordError, Run};

/// The interpretation of a poll reply.
#[derive(Debug)]
pub enum Outcome {
    /// The reply has new records, which continue at the cursor.
    Records(Box<Run>),
    /// The reply has no new message to copy.
    Idle,
    /// The log is empty, is shorter than before, or returns nothing where it has messages. The
    /// server may be starting: look up the topic's identity and poll again later.
    NotReady(String),
    /// The reply begins above the requested offset. Poll the log's earliest message to find out
    /// why.
    Jump {
        /// The first offset in the reply.
        found: u64,
    },
    /// The reply does not match the request. Reconnect and poll again.
    Wrong(String),
    /// A different message is at the offset of the last one read.
    OtherHistory(String),
    /// A record has failed its checks, and must not be copied.
    Bad(RecordError),
}
