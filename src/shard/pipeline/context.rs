//! The resources of the shard that a feed may use during one call: the time, the output queue, the
//! connections, the buffer budget, and what it shares with the other feeds of its source.

use super::budget::Budget;
use super::conns::Conns;
use crate::commit::lane::Lane;
use crate::fanout::send_limit::SendLimit;
use crate::iggy_wire::run::Scanned;
use crate::shard::event::Output;
use crate::shard::mirror::copying::read_pool::ReadPool;
use crate::shard::mirror::copying::send_claims::DestinationConnClaims;
use crate::shard::mirror::copying::throttle::ByteTokenBucket;
use crate::time::{Millis, Now};

/// The shard's resources that a feed may use.
pub(crate) struct Ctx<'a> {
    pub now: Now,
    pub outputs: &'a mut Vec<Output>,
    pub conns: &'a mut Conns,
    pub budget: &'a mut Budget,
    pub commit_lane: &'a mut Lane,
    pub rng: &'a mut fastrand::Rng,
    /// When the destination last acked a send of any feed of this source.
    pub source_last_acked_at: &'a mut Option<Millis>,
    /// The size limit of this source's mirror sends.
    pub send_limit: &'a mut SendLimit,
    /// The token bucket that limits this source's polls, if it has `max_bytes_per_second`.
    pub rate_limit_bucket: &'a mut ByteTokenBucket,
    pub read_pool: &'a mut ReadPool,
    pub send_claims: &'a mut DestinationConnClaims,
    /// The feed is to finish its sends, save and stop. This changes only at the start of a turn.
    pub draining: bool,
    /// The operator has paused the feed's source. This changes only at the start of a turn.
    pub paused: bool,
    /// When the feed needs its next turn. The scheduler reads this only after a turn, which is
    /// enough because a turn follows every event.
    pub next_turn_at: Option<Millis>,
    /// While a poll reply is delivered, the checksum verification that came with it, if any.
    pub reply_verification: Option<Box<Scanned>>,
}

impl Ctx<'_> {
    /// Requests a turn at `at` or earlier.
    pub fn request_turn_at(&mut self, at: Option<Millis>) {
        self.next_turn_at = [self.next_turn_at, at].into_iter().flatten().min();
    }
}
