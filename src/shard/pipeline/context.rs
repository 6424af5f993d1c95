//! What the shard lends to a feed for the length of one call.

use super::budget::Budget;
use super::conns::Conns;
use crate::commit::lane::Lane;
use crate::shard::event::Command;
use crate::time::{Millis, Now};

/// What a feed may use while it takes a turn.
pub(crate) struct Ctx<'a> {
    pub now: Now,
    pub out: &'a mut Vec<Command>,
    pub conns: &'a mut Conns,
    pub budget: &'a mut Budget,
    pub lane: &'a mut Lane,
    pub rng: &'a mut fastrand::Rng,
    /// When a send of this source was acked last.
    pub acked_at: &'a mut Option<Millis>,
}
