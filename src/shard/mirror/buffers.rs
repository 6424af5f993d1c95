//! The memory that a mirror feed holds. It has three kinds: buffers for polled messages, memory
//! that is borrowed from the shard's reserve for the replies to queries, and the *oversize permit*,
//! which lets one feed in the whole daemon hold a message that exceeds its shard's buffers. A
//! *query* is a small request that inspects a log or a topic, and whose reply is not copied.
//!
//! When a feed goes back to resume, replies to its earlier requests still arrive. Their memory
//! stays booked until the last one has ended, so the budget never counts less than is in use.

use super::compare::COMPARE_BYTES;
use crate::batch::FeedId;
use crate::shard::event::Output;
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::budget::{OVERSIZE_PERMIT_BYTES, Reservation};
use crate::shard::pipeline::conns::TOPIC_REPLY;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::reserve::Use;

/// The bytes that a resume borrows from the shard's reserve: enough for the compared messages and
/// their record headers. At other steps the same memory holds four lookups (the topic and the nodes
/// of both sides), or the end offsets from [`VOTES_AT_ONCE`] nodes.
const QUERY_BYTES: u64 = COMPARE_BYTES + 64 * 1024;
/// How many nodes a resume queries for the end offset at once.
pub(super) const VOTES_AT_ONCE: usize = 4;
/// The largest reply from a node that is asked for the partition's end offset. A 0.9 server answers
/// with the topic's whole description. From a 0.10 server, only the short reply that the topic is
/// missing is needed.
pub(super) const VOTE_REPLY: u64 = QUERY_BYTES / VOTES_AT_ONCE as u64;
/// The largest reply with a cluster's list of nodes. A resume has two such lists and two topic
/// lookups in flight, and all four must fit into the memory that it has borrowed.
pub(super) const ROSTER_REPLY: u64 = QUERY_BYTES / 2 - TOPIC_REPLY;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OversizePermit {
    None,
    Requested,
    /// The request is no longer needed, and the permit will be returned as soon as it is granted.
    /// The request is not cancelled, because the grant may already be on its way.
    Withdrawn,
    Held,
}

pub(super) struct FeedBuffers {
    feed: FeedId,
    /// The bytes that the shard's budget has booked for this feed's polled messages.
    pub polls: Reservation,
    permit: OversizePermit,
    /// Whether a poll that checks for an empty destination is using the memory that the feed has
    /// borrowed from the shard's reserve. Other queries wait for its reply.
    is_probing: bool,
    /// Whether all memory is to be released as soon as no request is in flight.
    pub is_abandoned: bool,
}

impl FeedBuffers {
    pub fn new(feed: FeedId) -> FeedBuffers {
        FeedBuffers {
            feed,
            polls: Reservation::default(),
            permit: OversizePermit::None,
            is_probing: false,
            is_abandoned: false,
        }
    }

    /// Whether the feed holds memory that other feeds may need: more than its fair share of the
    /// buffers, or the oversize permit.
    pub fn exceeds_share(&self, ctx: &Ctx<'_>) -> bool {
        self.polls.total() > ctx.budget.fair_share() || self.has_permit()
    }

    /// Borrows memory for replies of up to [`FeedBuffers::query_limit`] bytes. Returns false if the
    /// feed has to wait.
    pub fn borrow_for_query(&self, ctx: &mut Ctx<'_>) -> bool {
        self.has_permit() || self.borrow(ctx, QUERY_BYTES)
    }

    pub fn borrow_for_lookup(&self, ctx: &mut Ctx<'_>) -> bool {
        self.borrow(ctx, TOPIC_REPLY)
    }

    fn borrow(&self, ctx: &mut Ctx<'_>, bytes: u64) -> bool {
        !self.is_probing && ctx.budget.reserve.borrow(self.feed, Use::Question, bytes)
    }

    pub fn return_loan(&self, ctx: &mut Ctx<'_>) {
        if !self.is_probing {
            ctx.budget.reserve.give_back(self.feed, Use::Question);
        }
    }

    /// Borrows memory for the reply to a poll that checks for an empty destination. Returns false
    /// if the feed has already borrowed memory, or would have to wait for it.
    pub fn begin_probe(&mut self, ctx: &mut Ctx<'_>, bytes: u64) -> bool {
        let is_lent = ctx.budget.reserve.borrow_now(self.feed, Use::Question, bytes);
        self.is_probing |= is_lent;
        is_lent
    }

    pub fn is_probing(&self) -> bool {
        self.is_probing
    }

    pub fn end_probe(&mut self, ctx: &mut Ctx<'_>) {
        self.is_probing = false;
        self.return_loan(ctx);
    }

    pub fn query_limit(&self) -> u64 {
        if self.has_permit() { OVERSIZE_PERMIT_BYTES } else { QUERY_BYTES }
    }

    pub fn release(&mut self, ctx: &mut Ctx<'_>) {
        self.is_abandoned = false;
        self.is_probing = false;
        ctx.budget.release(&mut self.polls);
        self.return_loan(ctx);
        self.release_permit(ctx);
    }

    pub fn has_permit(&self) -> bool {
        self.permit == OversizePermit::Held
    }

    /// Whether the feed holds the oversize permit, or will keep it when it is granted.
    pub fn claims_permit(&self) -> bool {
        matches!(self.permit, OversizePermit::Requested | OversizePermit::Held)
    }

    pub fn request_permit(&mut self, ctx: &mut Ctx<'_>) {
        if self.permit == OversizePermit::None {
            ctx.out.push(Output::ToControl(ShardMessage::OversizePermitWanted { feed: self.feed }));
        }
        if !self.has_permit() {
            self.permit = OversizePermit::Requested;
        }
    }

    /// Handles the grant of the oversize permit. Returns true if the feed keeps it, and gives it
    /// back otherwise.
    pub fn handle_grant(&mut self, ctx: &mut Ctx<'_>, can_use: bool) -> bool {
        let is_empty = self.polls.total() == 0 && !self.is_abandoned;
        let keeps = can_use && is_empty && self.permit == OversizePermit::Requested;
        self.permit = OversizePermit::Held;
        if keeps {
            ctx.budget.hold_slot(&mut self.polls, Some(u64::MAX));
        } else {
            self.release_permit(ctx);
        }
        keeps
    }

    /// Gives the oversize permit back, or withdraws the request for it.
    pub fn release_permit(&mut self, ctx: &mut Ctx<'_>) {
        match self.permit {
            OversizePermit::Held => {
                ctx.budget.hold_slot(&mut self.polls, None);
                ctx.out.push(Output::ToControl(ShardMessage::OversizePermitReleased {
                    feed: self.feed,
                }));
                self.permit = OversizePermit::None;
            }
            OversizePermit::Requested => self.permit = OversizePermit::Withdrawn,
            OversizePermit::None | OversizePermit::Withdrawn => {}
        }
    }

    /// Withdraws the request for the oversize permit, because the shard's buffers had room first.
    pub fn withdraw_request(&mut self) {
        if self.permit == OversizePermit::Requested {
            self.permit = OversizePermit::Withdrawn;
        }
    }

    /// Gives the oversize permit back if the feed holds no message and has no poll in flight.
    pub fn release_unused_permit(&mut self, ctx: &mut Ctx<'_>, is_polling: bool) {
        if self.has_permit() && self.polls.total() == 0 && !is_polling {
            self.release_permit(ctx);
        }
    }
}
