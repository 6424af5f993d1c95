//! What a routed mirror and its worker send to each other: one request at a time, and its answer.

use std::sync::Arc;

use crate::batch::TopicName;
use crate::iggy_wire::management::Call;
use crate::iggy_wire::{Polled, Reply, Request, ServerError};
use crate::status::reason::Reason;
use crate::time::UnixMicros;

#[derive(Debug)]
pub(crate) enum LinkRequest {
    /// A request for the upstream cluster, with the limit on its reply in bytes.
    Ask(Request, u32),
    /// A poll by offset or by time, with the same limit.
    Poll(Call, u32),
    /// Finds the first message of a partition that was appended at or after this time.
    FirstSince(TopicName, u32, UnixMicros),
    /// Moves to the first of these nodes, and tries them in order from now on. It has no answer.
    Prefer(Vec<Arc<str>>),
    /// Ends the session, without an answer. The next request opens a new one.
    Close,
}

/// How a request has ended.
#[derive(Debug)]
pub(crate) enum LinkAnswer {
    Reply(Reply),
    /// The answer to [`LinkRequest::Poll`], with the number of the connection that it came over.
    Polled(Polled, u64),
    /// The answer to [`LinkRequest::FirstSince`], if there is such a message yet.
    Offset(Option<u64>),
    /// The reply has this many bytes, which exceeds the limit.
    TooLarge(u32),
    Refused(ServerError),
    /// There was no usable reply.
    Failed(Reason, String),
}
