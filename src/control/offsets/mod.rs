//! Copies the offsets of consumers to the destination of a mirror.
//!
//! A [`Pass`] visits every topic once. It reads each group's offsets upstream, translates them
//! through the offset maps ([`copies`]), and advances the destination's group where that is needed
//! and allowed ([`group`]). [`Rounds`] repeats passes in the daemon, and [`task`] does the I/O.

mod copies;
mod group;
mod pass;
mod report;
mod rounds;
pub(super) mod task;
#[cfg(test)]
mod tests;
mod topic;

use std::time::Duration;

pub(crate) use self::copies::Copies;
use self::group::IfAhead;
pub(crate) use self::pass::Pass;
pub(crate) use self::report::Report;
pub(crate) use self::rounds::Rounds;
pub(crate) use self::task::sync_once;
use super::provision::Side;
use crate::config::ConsumerId;
use crate::iggy_wire::management::{Answer, Call, Consumer};
use crate::shard::event::RequestError;

/// How a call has ended.
pub(crate) type Ending = Result<Answer, RequestError>;

/// What a pass may do, and which consumers it knows besides the groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    /// It only reads.
    pub is_dry: bool,
    /// It moves a consumer that is ahead at the destination back to upstream's position.
    pub rewinds: bool,
    /// The names of the consumers that may be ahead, and stay so.
    pub kept: Vec<String>,
    pub standalone: Vec<Consumer>,
}

impl Rules {
    pub fn with_standalone(self, consumers: &[ConsumerId]) -> Rules {
        let consumer = |it: &ConsumerId| match it {
            ConsumerId::Name(name) => Consumer::Named(name.clone()),
            ConsumerId::Number(id) => Consumer::Numbered(*id),
        };
        Rules { standalone: consumers.iter().map(consumer).collect(), ..self }
    }

    fn if_ahead(&self, consumer: &Consumer) -> IfAhead {
        match self.kept.iter().any(|it| **it == *consumer.name()) {
            true => IfAhead::Keep,
            false if self.rewinds => IfAhead::Rewind,
            false => IfAhead::Refuse,
        }
    }
}

/// What the host does next.
#[derive(Debug)]
pub(crate) enum Next {
    /// Send this, and hand its [`Ending`] back.
    Call(Side, Call),
    Sleep(Duration),
    /// Close the connection to the destination, which ends a membership.
    Disconnect,
    Done,
}
