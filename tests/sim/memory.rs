//! An independent count of the memory that a shard's mirror holds, to check its accounting.

use crate::batch::FeedId;
use crate::iggy_wire::Request;
use crate::shard::event::{ConnId, Input, Output, Ticket};
use crate::shard::mailbox::ShardMessage;

use crate::sim::scenario::STREAM;

#[derive(Default)]
pub struct Memory {
    /// What a read may still bring, or a send holds, bytes.
    asked: Vec<(ConnId, Ticket, u64)>,
    /// The feed that holds the oversize permit.
    pub slot: Option<FeedId>,
}

impl Memory {
    pub fn bytes(&self) -> u64 {
        self.asked.iter().map(|(.., bytes)| bytes).sum()
    }

    pub fn output(&mut self, output: &Output) {
        match output {
            Output::Request { conn, ticket, request, reply_limit, .. } => {
                let (stream, bytes) = match request {
                    Request::Send { stream, record, .. } => (stream, record.blob().len() as u64),
                    Request::Poll { stream, .. }
                    | Request::Topic { stream, .. }
                    | Request::Topics { stream } => (stream, u64::from(*reply_limit)),
                    _ => return,
                };
                if stream.starts_with(STREAM) {
                    self.asked.push((*conn, *ticket, bytes));
                }
            }
            Output::Call { conn, ticket, reply_limit, .. } => {
                self.asked.push((*conn, *ticket, u64::from(*reply_limit)));
            }
            Output::ToControl(ShardMessage::OversizePermitReleased { feed }) => {
                self.slot.take_if(|holder| holder == feed);
            }
            _ => {}
        }
    }

    pub fn input(&mut self, input: &Input) {
        match input {
            Input::Replied { ticket, .. } => self.asked.retain(|(_, asked, _)| asked != ticket),
            Input::ConnDown { conn, .. } => self.asked.retain(|(over, ..)| over != conn),
            Input::OversizePermitGranted { feed } => self.slot = Some(*feed),
            _ => {}
        }
    }
}
