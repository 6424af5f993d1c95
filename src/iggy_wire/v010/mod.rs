//! Protocol 0.12.2 of server 0.10, as far as it differs from that of 0.9.
//!
//! Requests and replies keep their types. [`header`], [`request`] and [`reply`] have the layouts.

mod header;
pub(crate) mod reply;
pub(crate) mod request;

use bytes::{Bytes, BytesMut};

pub(crate) use self::header::{Context, Mark};
pub(crate) use self::reply::{Replica, Route};
pub(crate) use self::request::{BindSecret, Fetch, PollLimits};
use super::command::{Reply, Request};
use super::decode::{self, Expect, outcome};
use super::dialect::Dialect;
use super::encode::{
    self, Credentials, Envelope, Outgoing, POLL_CONSUMER_ID, SDK_NAME, UnfinishedRequest,
    buffer_with_blank_header,
};
use super::error::{ServerError, WireError};
use super::frame::{HEADER_LEN, OP_NON_REPLICATED, OP_REGISTER, ReplyHeader};

/// Room for any login or bind, so that no copy of a secret is left behind by a growing buffer.
const HANDSHAKE_ROOM: usize = 1024;

/// The fields of a request's header that do not depend on its body. A retry repeats all of them, so
/// that the server recognizes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamps {
    pub envelope: Envelope,
    /// A random value other than 0 in a login, a logout or a change of metadata. It is 0 in every
    /// other request.
    pub stamp: u128,
    pub context: Context,
}

impl Route {
    pub fn context(&self) -> Context {
        Context { incarnation: self.incarnation, metadata_op: self.metadata_op }
    }
}

impl From<Envelope> for Stamps {
    fn from(envelope: Envelope) -> Stamps {
        Stamps { envelope, stamp: 0, context: Context::default() }
    }
}

impl Stamps {
    /// Checks that the committed result is that of the request with these stamps.
    pub fn verify(&self, mark: Mark, reply: &ReplyHeader) -> Result<(), WireError> {
        let differences = [
            (reply.client != self.envelope.client, "another client"),
            (reply.request_checksum != self.stamp, "another stamp"),
            (mark.incarnation != self.context.incarnation, "another incarnation"),
            (reply.op == 0 || reply.op != reply.commit, "an operation that is not committed"),
        ];
        differences.into_iter().find(|(differs, _)| *differs).map_or(Ok(()), |(_, seen)| {
            let what = "committed result";
            let seen = seen.to_owned();
            Err(WireError::Invalid { what, seen, expected: "that of the request" })
        })
    }
}

/// Encodes `request` for server 0.10. `limits` apply only to a poll. A send must name its
/// partition.
pub(crate) fn encode(
    request: &Request,
    stamps: Stamps,
    limits: PollLimits,
) -> Result<Outgoing, WireError> {
    let draft = encode::encode_request_body(request, Dialect::V010)?;
    match request {
        Request::Poll { .. } | Request::PollSince { .. } => seal_poll(draft, stamps, limits),
        _ => seal(draft, stamps),
    }
}

/// Finishes a poll of server 0.9 as one of server 0.10, which has `limits`.
fn seal_poll(
    mut draft: UnfinishedRequest,
    stamps: Stamps,
    limits: PollLimits,
) -> Result<Outgoing, WireError> {
    draft.command_code = request::POLL_CODE;
    request::put_poll_limits(&mut draft.header_and_body, &limits);
    seal(draft, stamps)
}

/// Encodes a login. Its buffer is overwritten with zeros when it is dropped.
pub(crate) fn encode_login(
    credentials: &Credentials,
    secret: &BindSecret,
    stamps: Stamps,
) -> Result<Outgoing, WireError> {
    let mut head = handshake_head()?;
    let (user, password) = match credentials {
        Credentials::Password { username, password } => (Some(username.as_str()), password),
        Credentials::Token(token) => (None, token),
    };
    request::put_login(&mut head, secret, user, password.expose())?;
    seal(UnfinishedRequest::new(OP_REGISTER, 0, head), stamps).map(Outgoing::zeroed_on_drop)
}

/// Encodes a bind, which adds a socket to an existing session. Its buffer is overwritten with zeros
/// when it is dropped.
pub(crate) fn encode_bind(
    secret: &BindSecret,
    watermark: u64,
    envelope: Envelope,
) -> Result<Outgoing, WireError> {
    let mut head = handshake_head()?;
    request::put_bind(&mut head, secret, (envelope.client, envelope.session), watermark);
    seal_read(request::BIND_CODE, head, envelope.into()).map(Outgoing::zeroed_on_drop)
}

/// The frame that ends a session, on all its connections.
pub(crate) fn encode_logout(stamps: Stamps) -> Result<Outgoing, WireError> {
    seal(encode::encode_request_body(&Request::Logout, Dialect::V010)?, stamps)
}

/// The frame that asks for a partition's [`Route`].
pub(crate) fn encode_route(
    (stream, topic): (&str, &str),
    partition: u32,
    envelope: Envelope,
) -> Result<Outgoing, WireError> {
    let mut head = buffer_with_blank_header(0);
    request::put_route(&mut head, stream, topic, partition)?;
    seal_read(request::ROUTE_CODE, head, envelope.into())
}

/// Encodes a fetch, whose reply [`reply::sections`] decodes. Each target names the incarnation of
/// its partition, so the header names none.
pub(crate) fn encode_fetch(fetch: &Fetch, stamps: Stamps) -> Result<Outgoing, WireError> {
    let mut head = buffer_with_blank_header(0);
    request::put_fetch(&mut head, POLL_CONSUMER_ID, fetch)?;
    seal_read(request::FETCH_CODE, head, stamps)
}

/// The frame that cancels the waiting poll or fetch with this number. It has no reply.
pub(crate) fn encode_cancel(envelope: Envelope) -> Result<Outgoing, WireError> {
    seal_read(request::CANCEL_CODE, buffer_with_blank_header(0), envelope.into())
}

/// Like [`decode::decode`], for a request that was sent with `context`.
pub(crate) fn decode(
    expect: Expect,
    context: Context,
    header: &ReplyHeader,
    body: Bytes,
) -> Result<Result<Reply, ServerError>, WireError> {
    let payload = match outcome(header, body)? {
        Ok(payload) => payload,
        Err(refused) => return Ok(Err(refused)),
    };
    let is_absent = payload.is_empty();
    Ok(Ok(match expect {
        Expect::Cluster => {
            Reply::Cluster(roster(&payload)?.into_iter().map(|replica| replica.node).collect())
        }
        Expect::Options => Reply::Options(reply::catalogue(&payload)?),
        Expect::Streams => Reply::Streams(reply::streams(&payload)?),
        Expect::Stream if !is_absent => Reply::Stream(Some(reply::stream(&payload)?)),
        Expect::Topics if !is_absent => Reply::Topics(reply::topics(&payload)?),
        Expect::Topic if is_absent => Reply::Topic(None),
        Expect::Topic | Expect::TopicCreated => Reply::Topic(Some(reply::topic(&payload)?)),
        Expect::Polled | Expect::FirstOffset => match reply::polled(&payload)? {
            (0, _) => return Ok(Err(ServerError { code: ServerError::SHARD_SILENT })),
            (incarnation, polled) if incarnation == context.incarnation => {
                expect.reply_to_poll(polled)?
            }
            _ => return Ok(Err(ServerError { code: ServerError::OTHER_INCARNATION })),
        },
        _ => decode::decode_payload(expect, Dialect::V010, payload)?,
    }))
}

/// Decodes the list of nodes in the reply to [`Request::ClusterMetadata`].
pub(crate) fn roster(payload: &[u8]) -> Result<Vec<Replica>, WireError> {
    let replicas = reply::roster(payload)?;
    decode::check_node_count(replicas.len())?;
    Ok(replicas)
}

fn handshake_head() -> Result<BytesMut, WireError> {
    let mut head = buffer_with_blank_header(HANDSHAKE_ROOM);
    request::put_prefix(&mut head, SDK_NAME, env!("CARGO_PKG_VERSION"))?;
    Ok(head)
}

fn seal_read(code: u32, head: BytesMut, stamps: Stamps) -> Result<Outgoing, WireError> {
    seal(UnfinishedRequest::new(OP_NON_REPLICATED, code, head), stamps)
}

fn seal(mut draft: UnfinishedRequest, stamps: Stamps) -> Result<Outgoing, WireError> {
    if let Some(header) = draft.header_and_body.first_chunk_mut::<HEADER_LEN>() {
        stamps.context.write(header);
    }
    draft.finish_header(stamps.envelope, stamps.stamp)
}
