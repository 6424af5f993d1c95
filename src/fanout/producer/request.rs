//! The producer's requests, and the reply that it expects to a send.

use crate::batch::TopicName;
use crate::fanout::Failure;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::queues::{QueueId, Send};
use crate::iggy_wire::{Reply, Request, SendTo};

/// Identifies a request, so that its reply reaches the right destination or queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Token {
    /// The lookup or creation of a destination's topic.
    Ensure(DestId),
    /// A send from this partition queue.
    Send(QueueId),
}

/// A request for the caller to send.
#[derive(Clone, Debug)]
pub struct ProducerRequest {
    /// The token to pass back with the reply.
    pub token: Token,
    /// The Iggy request to send.
    pub request: Request,
    /// Whether the destination has failed recently. The request then gets its own connection,
    /// because a timeout would also fail the other requests on it.
    pub suspect: bool,
}

impl ProducerRequest {
    pub(super) fn from_send(send: Send, destinations: &Destinations) -> ProducerRequest {
        let TopicName { stream, topic } = destinations.at(send.dest).topic.clone();
        let to = SendTo::Partition(send.partition);
        let record = send.relay;
        let request = Request::Send { stream, topic, to, record };
        ProducerRequest { token: Token::Send(send.lane), request, suspect: send.suspect }
    }
}

pub(super) fn confirmed_offset(reply: Result<Reply, Failure>) -> Result<u64, Failure> {
    let malformed = |why: &str| Failure::Malformed(why.to_owned());
    let Reply::Sent { base_offset } = reply? else {
        return Err(malformed("unexpected reply type"));
    };
    base_offset.ok_or_else(|| malformed("an empty confirmation"))
}
