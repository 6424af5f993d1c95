//! An independent count of the memory that a shard's mirror holds, to check its accounting.

use crate::batch::FeedId;
use crate::iggy_client::event::{ConnId, Ticket};
use crate::iggy_client::wait::{ConnEvent, Wait, WaitCommand, WaitId, WaitLimit};
use crate::iggy_wire::Request;
use crate::shard::event::{Input, Output};
use crate::shard::message::ShardMessage;

use crate::sim::scenario::STREAM;

#[derive(Default)]
pub struct Memory {
    /// What a read may still bring, or a send holds, bytes.
    asked: Vec<(ConnId, Ticket, u64)>,
    /// The bytes of messages that each long poll may still bring.
    long_polls: Vec<(WaitId, u64)>,
    /// The feed that holds the oversize permit.
    pub slot: Option<FeedId>,
}

impl Memory {
    pub fn bytes(&self) -> u64 {
        let long_polls = self.long_polls.iter().map(|(_, bytes)| bytes);
        self.asked.iter().map(|(.., bytes)| bytes).chain(long_polls).sum()
    }

    pub fn output(&mut self, output: &Output) {
        match output {
            Output::Request { conn, ticket, request, reply_limit, .. } => {
                let (stream, bytes) = match request {
                    Request::Send { stream, record, .. } => (stream, record.blob().len() as u64),
                    // The feeds' shared lookups of a topic take no memory from the budget.
                    Request::Poll { stream, .. }
                    | Request::PollSince { stream, .. }
                    | Request::Topics { stream } => (stream, u64::from(*reply_limit)),
                    _ => return,
                };
                if stream.starts_with(STREAM) {
                    self.asked.push((*conn, *ticket, bytes));
                }
            }
            Output::Wait(_, WaitCommand::Start(Wait { id, limit: WaitLimit::Keep(bytes), .. })) => {
                self.long_polls.push((*id, u64::from(*bytes)));
            }
            Output::Wait(_, WaitCommand::Cancel(id)) => self.long_polls.retain(|it| it.0 != *id),
            Output::ToControl(ShardMessage::OversizePermitReleased { feed }) => {
                self.slot.take_if(|holder| holder == feed);
            }
            _ => {}
        }
    }

    pub fn input(&mut self, input: &Input) {
        match input {
            Input::Replied { ticket, .. } => self.asked.retain(|(_, asked, _)| asked != ticket),
            Input::Conn(ConnEvent::Waited(id, _)) => self.long_polls.retain(|it| it.0 != *id),
            Input::ConnDown { conn, .. } => self.asked.retain(|(over, ..)| over != conn),
            Input::OversizePermitGranted { feed } => self.slot = Some(*feed),
            _ => {}
        }
    }
}
