//! Checks that a circuit breaker opens only after errors of its own destination, and never because
//! the shared connection failed.

use std::collections::{BTreeSet, HashMap};

use crate::batch::TopicName;
use crate::iggy_client::event::{Failure, Ticket};
use crate::iggy_wire::{Reply, Request, ServerError};

#[derive(Default)]
pub struct Blame {
    /// The topic, unless it is about all of them; and whether it is a send.
    asked: HashMap<(u16, Ticket), (Option<TopicName>, bool)>,
    blamed: BTreeSet<TopicName>,
    /// Whether a request that all topics depend on has failed.
    is_general: bool,
}

impl Blame {
    /// Records a shard's request about a topic.
    pub fn asked(&mut self, who: (u16, Ticket), request: &Request) {
        let about = match request {
            Request::Send { stream, topic, .. } => (Some(TopicName::new(stream, topic)), true),
            Request::Topic { stream, topic } | Request::CreateTopic { stream, topic, .. } => {
                (Some(TopicName::new(stream, topic)), false)
            }
            Request::CreateStream { .. } | Request::DescribeTopicOptions => (None, false),
            _ => return,
        };
        self.asked.insert(who, about);
    }

    pub fn answered(&mut self, who: (u16, Ticket), result: &Result<Reply, Failure>) {
        let Some((topic, is_send)) = self.asked.remove(&who) else { return };
        let is_own = match result {
            Ok(Reply::Sent { base_offset: None }) => true,
            Ok(_) | Err(Failure::Lost) => false,
            Err(Failure::Refused(code)) => {
                let error = ServerError { code: *code };
                let is_answer = error.is_not_found() || error.is_exists() || error.is_unsupported();
                let is_passing = error.is_not_accepted() || error.is_unknown_outcome();
                !is_passing && (is_send || !is_answer)
            }
            Err(_) => true,
        };
        match topic.filter(|_| is_own) {
            Some(topic) => drop(self.blamed.insert(topic)),
            None => self.is_general |= is_own,
        }
    }

    pub fn is_blamed(&self, topic: &TopicName) -> bool {
        self.is_general || self.blamed.contains(topic)
    }
}
