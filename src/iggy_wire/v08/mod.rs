//! Presents Iggy 0.8 as a server of 0.9 that can only be read. The [`Translator`] of a socket
//! rewrites each request and each reply, so that no other code knows the old layouts.
//!
//! ```text
//! request  length:4 | code:4 | body        the length includes the code
//! reply    status:4 | length:4 | body
//! ```
//!
//! A reply has no request number, so it belongs to the oldest unanswered request. A request that
//! the server must not see travels as a ping, which keeps its place in that order. Only the reads
//! that [`Translator::plan`] names ever reach the server.

pub(crate) mod login;
mod messages;
mod poll;
mod rows;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod samples;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};
use iggy_binary_protocol::responses::system::get_cluster_metadata::{
    ClusterMetadataResponse, ClusterNodeResponse,
};
use iggy_binary_protocol::{WireEncode, codes};

pub(super) use self::messages::is_placeholder;
use self::messages::{Checksums, MAX_GROWTH_PER_MESSAGE};
pub(crate) use self::poll::MAX_POLL_MESSAGES;
use self::poll::Poll;
pub(crate) use self::rows::{CreationTime, CreationTimes};
use self::rows::{Listing, RowTranslator};
use super::command::Node;
use super::encode::Outgoing;
use super::error::{ServerError, WireError};
use super::frame::{HEADER_LEN, OP_NON_REPLICATED, ReplyHeader, RequestHeader};
use super::layout::{get, wide};

/// The length of the head of a reply.
pub(crate) const HEAD_LEN: usize = 8;

const UNKNOWN_COMMAND: u32 = 3;
const STOPPING: u32 = 8;

/// What precedes the body of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplyHead {
    /// 0 for success, and otherwise an error code.
    pub status: u32,
    pub body_len: u32,
}

impl ReplyHead {
    pub fn read(bytes: &[u8; HEAD_LEN]) -> ReplyHead {
        ReplyHead {
            status: u32::from_le_bytes(get::<0, 4, HEAD_LEN>(bytes)),
            body_len: u32::from_le_bytes(get::<4, 4, HEAD_LEN>(bytes)),
        }
    }

    /// Whether this is how Iggy 0.8 answers a newer login, whose leading zeros it takes for an
    /// unknown command. The reply of a newer server begins with zeros.
    pub fn rejects_newer_login(self) -> bool {
        self == ReplyHead { status: UNKNOWN_COMMAND, body_len: 0 }
    }

    /// Whether the server is shutting down, and serves no more requests.
    pub fn is_stopping(self) -> bool {
        self.status == STOPPING
    }
}

/// What a whole reply of the old server leads to.
#[derive(Debug)]
pub(crate) enum Translated {
    /// The reply that a server of 0.9 would have sent.
    Reply { status: u32, body: Bytes },
    /// The request stays unanswered, and this frame must be written for it.
    AskAgain(Outgoing),
}

/// How the reply to a request is made.
#[derive(Debug)]
enum ReplyPlan {
    Unchanged,
    Rows(RowTranslator),
    Poll(Poll),
    /// The server advertises nodes that replicate nothing, so its own roster is not used.
    Roster,
    Refusal(u32),
}

/// A request that the server has not answered yet.
#[derive(Debug)]
struct Exchange {
    number: u64,
    operation: u8,
    plan: ReplyPlan,
}

/// The translation for one socket that has logged in. The frames that it returns must be written
/// in the order in which they were returned.
#[derive(Debug)]
pub(crate) struct Translator {
    node: Node,
    /// The oldest comes first. It is bounded (I5), because a request that times out is followed by
    /// a ping, and the socket ends unless the server then catches up.
    unanswered: VecDeque<Exchange>,
    /// The request whose reply is arriving, and the status of that reply.
    arriving: Option<(Exchange, u32)>,
    checksums: Checksums,
}

impl Translator {
    /// `node` is the server as the socket has reached it.
    pub fn new(node: Node) -> Translator {
        let checksums = Checksums::Unproven;
        Translator { node, unanswered: VecDeque::new(), arriving: None, checksums }
    }

    /// Returns the frame to write in place of a request of 0.9. The reply to a poll is shortened to
    /// `reply_limit` bytes, unless its first message alone is longer.
    pub fn translate_request(
        &mut self,
        request: &Outgoing,
        reply_limit: u32,
        times: CreationTimes,
    ) -> Outgoing {
        let header = RequestHeader::parse(&request.head).ok().flatten().unwrap_or_default();
        let body = request.head.get(HEADER_LEN..).unwrap_or_default();
        let plan = Translator::plan(&header, body, reply_limit, times);
        let frame = match &plan {
            ReplyPlan::Unchanged | ReplyPlan::Rows(_) => encode_request(header.code, body),
            ReplyPlan::Poll(poll) => poll.encode(),
            ReplyPlan::Roster | ReplyPlan::Refusal(_) => encode_request(codes::PING_CODE, &[]),
        };
        let RequestHeader { request: number, operation, .. } = header;
        self.unanswered.push_back(Exchange { number, operation, plan });
        frame
    }

    fn plan(header: &RequestHeader, body: &[u8], limit: u32, times: CreationTimes) -> ReplyPlan {
        if header.operation != OP_NON_REPLICATED {
            return ReplyPlan::Refusal(ServerError::READ_ONLY);
        }
        let rows = |listing| ReplyPlan::Rows(RowTranslator::new(listing, body, times));
        match header.code {
            codes::PING_CODE
            | codes::GET_STATS_CODE
            | codes::GET_ME_CODE
            | codes::GET_PERSONAL_ACCESS_TOKENS_CODE
            | codes::GET_CONSUMER_GROUPS_CODE
            | codes::GET_CONSUMER_OFFSET_CODE => ReplyPlan::Unchanged,
            codes::GET_STREAM_CODE => rows(Listing::Stream),
            codes::GET_STREAMS_CODE => rows(Listing::Streams),
            codes::GET_TOPIC_CODE => rows(Listing::Topic),
            codes::GET_TOPICS_CODE => rows(Listing::Topics),
            codes::GET_USER_CODE => rows(Listing::User),
            codes::GET_USERS_CODE => rows(Listing::Users),
            codes::GET_CLUSTER_METADATA_CODE => ReplyPlan::Roster,
            codes::POLL_MESSAGES_CODE if let Some(poll) = Poll::parse(body, wide(limit)) => {
                ReplyPlan::Poll(poll)
            }
            _ => ReplyPlan::Refusal(UNKNOWN_COMMAND),
        }
    }

    /// Matches the head of a reply to its request, and returns the header that 0.9 would have sent.
    /// Its size is exact for a poll of one message, and otherwise an estimate. The caller may
    /// discard the body instead of passing it to [`Translator::handle_body`].
    pub fn handle_head(&mut self, head: ReplyHead) -> Result<ReplyHeader, WireError> {
        let exchange = self.unanswered.pop_front().ok_or_else(|| unexpected_reply(head.status))?;
        let is_poll = matches!(exchange.plan, ReplyPlan::Poll(_));
        let growth = HEADER_LEN + if is_poll { MAX_GROWTH_PER_MESSAGE } else { 0 };
        let header = ReplyHeader {
            size: u32::try_from(wide(head.body_len).saturating_add(growth)).unwrap_or(u32::MAX),
            request: exchange.number,
            operation: exchange.operation,
            status: head.status,
            ..ReplyHeader::default()
        };
        self.arriving = Some((exchange, head.status));
        Ok(header)
    }

    /// Translates the body of the reply whose head came last.
    pub fn handle_body(&mut self, body: Bytes) -> Result<Translated, WireError> {
        let (mut exchange, status) = self.arriving.take().ok_or_else(|| unexpected_reply(0))?;
        let translated = match &mut exchange.plan {
            ReplyPlan::Poll(poll) => poll.handle_reply(status, &body, &mut self.checksums)?,
            ReplyPlan::Refusal(code) => Translated::refusal(*code),
            _ if status != 0 => Translated::refusal(status),
            ReplyPlan::Unchanged => Translated::success(body),
            ReplyPlan::Rows(rows) => Translated::success(rows.translate(&body)?),
            ReplyPlan::Roster => Translated::success(roster_of(&self.node)),
        };
        if matches!(translated, Translated::AskAgain(_)) {
            self.unanswered.push_back(exchange);
        }
        Ok(translated)
    }
}

impl Translated {
    fn success(body: impl Into<Bytes>) -> Translated {
        Translated::Reply { status: 0, body: body.into() }
    }

    fn refusal(status: u32) -> Translated {
        Translated::Reply { status, body: Bytes::new() }
    }
}

fn encode_request(code: u32, body: &[u8]) -> Outgoing {
    let mut frame = Vec::with_capacity(8 + body.len());
    put_request(&mut frame, code, body);
    Outgoing { head: frame.into(), tail: None, more: Vec::new() }
}

fn put_request(frame: &mut Vec<u8>, code: u32, body: &[u8]) {
    frame.put_u32_le(u32::try_from(4 + body.len()).unwrap_or(u32::MAX));
    frame.put_u32_le(code);
    frame.put_slice(body);
}

/// A roster of one healthy node, which leads.
fn roster_of(node: &Node) -> Bytes {
    let only = ClusterNodeResponse {
        name: node.name.clone(),
        ip: node.ip.clone(),
        tcp_port: node.tcp_port,
        quic_port: 0,
        http_port: 0,
        websocket_port: 0,
        role: 0,
        status: 0,
    };
    ClusterMetadataResponse { name: "single-node".to_owned(), nodes: vec![only] }.to_bytes()
}

fn unexpected_reply(status: u32) -> WireError {
    let seen = format!("status {status} without a request");
    WireError::Invalid { what: "reply of Iggy 0.8", seen, expected: "one reply to each request" }
}
