//! The polls that the reader of a partition asks its caller to send.

use crate::iggy_wire::PollFrom;

/// A poll to send upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollRequest {
    /// The offset or the end of the log at which the poll starts.
    pub from: PollFrom,
    /// The most messages to return.
    pub count: u32,
    /// The bytes to reserve for the reply before the poll is sent.
    pub reserve: u64,
}

/// A reply that was dropped because it exceeded the memory that was reserved for it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DroppedReply {
    /// The offset after the messages that its poll asked for.
    pub end_offset: u64,
    pub bytes: u64,
}
