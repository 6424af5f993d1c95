//! The producer's requests, and the reply that it expects to a send.

use crate::batch::TopicName;
use crate::fanout::Failure;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::queues::{QueueId, Send};
use crate::iggy_wire::{Reply, Request, SendTo};

/// Matches a reply to its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Token {
    /// The lookup or creation of a destination's topic.
    Ensure(DestId),
    /// A send.
    Send(QueueId),
}

/// A request for the caller to send.
#[derive(Clone, Debug)]
pub struct ProducerRequest {
    /// The token to pass back with the reply.
    pub token: Token,
    /// The request.
    pub request: Request,
    /// The destination has failed recently, and a timeout would hurt others on the connection.
    pub suspect: bool,
}

impl ProducerRequest {
    pub(super) fn of_send(send: Send, table: &Destinations) -> ProducerRequest {
        let TopicName { stream, topic } = table.at(send.dest).topic.clone();
        let (to, record) = (SendTo::Partition(send.partition), send.relay);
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
