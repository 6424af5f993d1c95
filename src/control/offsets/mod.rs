//! Copies the offsets of consumer groups to the destination of a mirror.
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
pub(crate) use self::pass::Pass;
pub(crate) use self::report::{Outcome, Report};
pub(crate) use self::rounds::Rounds;
pub(crate) use self::task::sync_once;
use super::provision::Side;
use crate::iggy_wire::management::{Answer, Call};
use crate::shard::event::RequestError;

/// How a call has ended.
pub(crate) type Ending = Result<Answer, RequestError>;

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
