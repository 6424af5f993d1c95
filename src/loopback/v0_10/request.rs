//! Decodes the parts of requests that are new in protocol 0.12.2: three header fields, listed after
//! their byte offsets, and the bodies of the deferred poll (code 106) and the fetch (code 109).
//!
//! ```text
//! header  200 incarnation  208 owner generation  216 minimum metadata op
//! 106     poll | wait u64 | min_count u32 | max_bytes u32 | timeout u64
//! 109     consumer | stream | topic | wait u64 | timeout u64 | min_count u32 | count u32
//!         | max_bytes u32 | auto_commit u8 | n u32
//!         | n x { partition u32, strategy, max_bytes u32, incarnation u64, owner u64 }
//! ```

use std::collections::HashSet;

use bytes::Buf;
use iggy_binary_protocol::requests::consumer_offsets::GetConsumerOffsetRequest;
use iggy_binary_protocol::requests::messages::PollMessagesRequest;
use iggy_binary_protocol::{
    KIND_CONSUMER_GROUP, WireConsumer, WireDecode, WireIdentifier, WirePollingStrategy,
};

pub(super) use crate::iggy_wire::management::KIND_EXTERNAL_GROUP;
use crate::loopback::frame::Header;

const SECOND: u64 = 1_000_000;
const MAX_WAIT: u64 = 600 * SECOND;
const MAX_TIMEOUT: u64 = 630 * SECOND;
/// The head of a poll reply, a batch header and a message header.
const MIN_MAX_BYTES: u64 = 344;
const MAX_PARTS: u32 = 1000;

/// The history and the owner of a partition that a request or a reply refers to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::loopback) struct Context {
    pub incarnation: u64,
    pub owner_generation: u64,
    pub metadata_op: u64,
}

/// A poll (100), a deferred poll (106) or a fetch (109).
#[derive(Debug)]
pub(in crate::loopback) struct Read {
    pub consumer: WireConsumer,
    pub stream: WireIdentifier,
    pub topic: WireIdentifier,
    pub count: u32,
    pub auto_commit: bool,
    /// Microseconds.
    pub wait: u64,
    pub min_count: u32,
    /// As the request gives it; a plain poll has no limit.
    pub max_bytes: Option<u64>,
    pub parts: Vec<Part>,
}

/// One partition of a read.
#[derive(Debug)]
pub(in crate::loopback) struct Part {
    pub partition: u32,
    pub strategy: WirePollingStrategy,
    pub max_bytes: u64,
    pub context: Context,
    /// The status that a fault gives this section.
    pub rejection: Option<u32>,
    /// The log's end when the read arrived.
    pub end: u64,
}

impl Context {
    pub(in crate::loopback) fn read(header: &Header) -> Context {
        let mut fields = &header[200..];
        Context {
            incarnation: fields.get_u64_le(),
            owner_generation: fields.get_u64_le(),
            metadata_op: fields.get_u64_le(),
        }
    }
}

impl Part {
    fn new(partition: u32, strategy: WirePollingStrategy, context: Context) -> Part {
        Part { partition, strategy, max_bytes: u64::MAX, context, rejection: None, end: 0 }
    }

    /// Makes a read by offset start at `from`.
    pub(in crate::loopback) fn redirect(&mut self, from: u64) {
        if self.strategy.kind == WirePollingStrategy::offset(from).kind {
            self.strategy = WirePollingStrategy::offset(from);
        }
    }
}

impl Read {
    pub(in crate::loopback) fn plain(poll: PollMessagesRequest, context: Context) -> Read {
        Read {
            parts: vec![Part::new(poll.partition_id.unwrap_or(0), poll.strategy, context)],
            consumer: poll.consumer,
            stream: poll.stream_id,
            topic: poll.topic_id,
            count: poll.count,
            auto_commit: poll.auto_commit,
            wait: 0,
            min_count: 0,
            max_bytes: None,
        }
    }

    /// Code 106; `None` if it is malformed or breaks a limit.
    pub(in crate::loopback) fn deferred(mut body: &[u8], context: Context) -> Option<Read> {
        let mut read = Read::plain(take(&mut body)?, context);
        read.wait = body.try_get_u64_le().ok()?;
        read.min_count = body.try_get_u32_le().ok()?;
        read.max_bytes = Some(body.try_get_u32_le().ok()?.into());
        let timeout = body.try_get_u64_le().ok()?;
        let margin = if read.wait == 0 { 1 } else { SECOND };
        (body.is_empty() && read.is_within_limits(timeout, margin)).then_some(read)
    }

    /// Code 109; `None` if it is malformed or breaks a limit.
    pub(in crate::loopback) fn fetch(mut body: &[u8]) -> Option<Read> {
        let body = &mut body;
        let consumer = take(body)?;
        let stream = take(body)?;
        let topic = take(body)?;
        let wait = body.try_get_u64_le().ok()?;
        let timeout = body.try_get_u64_le().ok()?;
        let min_count = body.try_get_u32_le().ok()?;
        let count = body.try_get_u32_le().ok()?;
        let limit = u64::from(body.try_get_u32_le().ok()?);
        let auto_commit = body.try_get_u8().ok()? != 0;
        let parts = body.try_get_u32_le().ok().filter(|parts| (1..=MAX_PARTS).contains(parts))?;
        let parts: Vec<_> = (0..parts).map(|_| take_part(body, limit)).collect::<Option<_>>()?;
        let distinct: HashSet<_> = parts.iter().map(|part| part.partition).collect();
        let sound = body.is_empty() && distinct.len() == parts.len();
        let max_bytes = Some(limit);
        let read =
            Read { consumer, stream, topic, count, auto_commit, wait, min_count, max_bytes, parts };
        (sound && read.is_within_limits(timeout, SECOND)).then_some(read)
    }

    fn is_within_limits(&self, timeout: u64, margin: u64) -> bool {
        self.wait <= MAX_WAIT
            && (self.wait + margin..=MAX_TIMEOUT).contains(&timeout)
            && (1..=self.count).contains(&self.min_count)
            && self.max_bytes >= Some(MIN_MAX_BYTES)
    }
}

fn take_part(body: &mut &[u8], limit: u64) -> Option<Part> {
    let partition = body.try_get_u32_le().ok()?;
    let strategy: WirePollingStrategy = take(body)?;
    let max_bytes = u64::from(body.try_get_u32_le().ok()?);
    let context = Context {
        incarnation: body.try_get_u64_le().ok()?,
        owner_generation: body.try_get_u64_le().ok()?,
        metadata_op: 0,
    };
    let kinds = [WirePollingStrategy::offset(0).kind, WirePollingStrategy::next().kind];
    (kinds.contains(&strategy.kind) && (MIN_MAX_BYTES..=limit).contains(&max_bytes))
        .then(|| Part { max_bytes, ..Part::new(partition, strategy, context) })
}

/// Decodes a value from the front of `body` and moves past it.
pub(super) fn take<T: WireDecode>(body: &mut &[u8]) -> Option<T> {
    let (value, used) = T::decode(body).ok()?;
    *body = body.get(used..)?;
    Some(value)
}

/// The fields that begin every request about a consumer offset, and the bytes after them.
pub(super) fn offset_request(body: &[u8]) -> Option<(GetConsumerOffsetRequest, &[u8])> {
    // The decoder of 0.9 knows no external groups.
    let kind = *body.first()?;
    let mut known = body.to_vec();
    if kind == KIND_EXTERNAL_GROUP {
        known[0] = KIND_CONSUMER_GROUP;
    }
    let (mut request, used) = GetConsumerOffsetRequest::decode(&known).ok()?;
    request.consumer.kind = kind;
    Some((request, body.get(used..)?))
}
