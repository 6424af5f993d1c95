//! Decodes a request as far as that is possible without the broker's state. This includes verifying
//! a batch, and happens before the core is locked, so that connections can do it in parallel.

use iggy_binary_protocol::WireDecode;
use iggy_binary_protocol::requests::messages::PollMessagesRequest;
use twox_hash::XxHash3_64;

use super::core::{NON_REPLICATED, POLL, POLL_ON_PRIMARY, REGISTER, SEND};
use super::faults::Op;
use super::frame::{Acks, Header, RequestHead};
use super::log::{BatchError, VerifiedBatch};
use super::messages::SendBody;
use super::v0_10::{BIND, Context, DEFERRED_POLL, FETCH, Read};

/// A request, decoded as far as that needs no state.
#[derive(Debug)]
pub struct Inbound {
    /// Header fields.
    pub head: RequestHead,
    pub(super) context: Context,
    pub(super) stamp_matches: bool,
    pub(super) action: Action,
}

#[derive(Debug)]
pub(super) enum Action {
    Send(Box<SendBody>),
    Poll(Option<PollMessagesRequest>),
    /// A deferred poll or a fetch.
    Read(Option<Box<Read>>),
    Other(Vec<u8>),
}

impl Inbound {
    /// Decodes a request. A batch is checked here, so that the core's lock is not held for it.
    pub fn decode(head: RequestHead, body: Vec<u8>) -> Inbound {
        Inbound::decode_with(head, Context::default(), body, VerifiedBatch::check)
    }

    /// The same from the whole header. Only this form carries what 0.10 needs.
    pub fn read(header: &Header, body: Vec<u8>) -> Inbound {
        let head = RequestHead::read(header);
        Inbound::decode_with(head, Context::read(header), body, VerifiedBatch::check)
    }

    /// The same for a core that discards: a batch is counted and not checked. `beyond`: bytes at
    /// the end of a send's body that were left out of `body`.
    pub fn counted(head: RequestHead, body: Vec<u8>, beyond: usize) -> Inbound {
        Inbound::counted_in(Context::default(), head, body, beyond)
    }

    pub(super) fn counted_in(
        context: Context,
        head: RequestHead,
        body: Vec<u8>,
        beyond: usize,
    ) -> Inbound {
        Inbound::decode_with(head, context, body, |body, at| {
            VerifiedBatch::trusted(body, at, beyond)
        })
    }

    fn decode_with(
        head: RequestHead,
        context: Context,
        body: Vec<u8>,
        check: impl Fn(Vec<u8>, usize) -> Result<VerifiedBatch, BatchError>,
    ) -> Inbound {
        let stamp_matches =
            head.checksum == 0 || head.checksum == u128::from(XxHash3_64::oneshot(&body));
        let action = match (head.operation, head.code) {
            (SEND, _) => Action::Send(Box::new(SendBody::decode(body, check))),
            (NON_REPLICATED, POLL | POLL_ON_PRIMARY) => {
                Action::Poll(PollMessagesRequest::decode_from(&body).ok())
            }
            (NON_REPLICATED, DEFERRED_POLL) => {
                Action::Read(Read::deferred(&body, context).map(Box::new))
            }
            (NON_REPLICATED, FETCH) => Action::Read(Read::fetch(&body).map(Box::new)),
            _ => Action::Other(body),
        };
        Inbound { head, context, stamp_matches, action }
    }

    /// True for a send, whatever becomes of it.
    pub fn is_send(&self) -> bool {
        matches!(self.action, Action::Send(_))
    }

    /// The messages of a send whose batch is right.
    pub fn batch(&self) -> Option<&VerifiedBatch> {
        match &self.action {
            Action::Send(send) => send.batch.as_ref().ok(),
            Action::Poll(_) | Action::Read(_) | Action::Other(_) => None,
        }
    }

    /// What a confirmation of this request would ack; origin timestamps only if `watched`.
    pub(super) fn acks(&self, watched: bool) -> Option<Acks> {
        let batch = self.batch()?;
        let origins = if watched { batch.origins() } else { Vec::new() };
        Some(Acks { count: batch.count(), origins })
    }

    pub(super) fn op(&self) -> Op {
        match self.action {
            Action::Send(_) => Op::Send,
            Action::Poll(_) | Action::Read(_) => Op::Poll,
            Action::Other(_) if self.head.operation == REGISTER => Op::Login,
            Action::Other(_) if self.head.operation == NON_REPLICATED && self.head.code == BIND => {
                Op::Login
            }
            Action::Other(_) => Op::Other,
        }
    }
}
