//! What a routed mirror and its worker send to each other: calls, and their answers in any order.

use std::sync::Arc;

use crate::iggy_wire::{Polled, Reply, Request, ServerError};
use crate::ingest::iggy::watcher::StreamSummary;
use crate::status::reason::Reason;

/// The most calls that a source has at its worker, apart from one for its ledgers.
pub(crate) const MAX_CALLS: usize = 256;

#[derive(Debug)]
pub(crate) enum LinkRequest {
    /// A call for the upstream cluster, with the limit on its reply in bytes. It gets exactly one
    /// answer, which has the same ticket. It may use one of this many further connections.
    Call { ticket: u64, call: Request, limit: u32, spare_lanes: usize },
    /// Moves to the first of these nodes, and tries them in order from now on. It has no answer.
    Prefer(Vec<Arc<str>>),
    /// Ends the session and its calls. It has no answer, and the next call opens a new session.
    Close,
}

/// How a request has ended.
#[derive(Debug)]
pub(crate) enum LinkAnswer {
    Reply(Reply),
    /// The answer to a poll, with the number of the first connection. That is unknown
    /// if the link has dialled meanwhile.
    Polled(Polled, Option<u64>),
    /// The answer to [`Request::FirstSince`], if there is such a message yet.
    Offset(Option<u64>),
    Summary(StreamSummary),
    /// The reply has this many bytes, which exceeds the limit.
    TooLarge(u32),
    Refused(ServerError),
    /// There was no usable reply.
    Failed(Reason, String),
}

impl LinkAnswer {
    pub fn polled_bytes(&self) -> u64 {
        if let LinkAnswer::Polled(polled, _) = self { polled.body_len() } else { 0 }
    }
}
