//! The memory that a mirror feed holds. It has three kinds: buffers for polled messages, memory
//! that is borrowed from the shard's reserve for the replies to queries, and the *oversize permit*,
//! which lets one feed in the whole daemon hold a message that exceeds its shard's buffers. A
//! *query* is a small request that inspects a log or a topic, and whose reply is not copied.
//!
//! When a feed goes back to resume, replies to its earlier requests still arrive. Their memory
//! stays booked until the last one has ended, so the budget never counts less than is in use.

use super::resuming::compare::MAX_COMPARED_BYTES;
use crate::batch::FeedId;
use crate::config::budget::OVERSIZE_PERMIT_BYTES;
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::budget::Reservation;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::reserve::Use;

/// The most bytes that a feed borrows from the shard's reserve for its queries: enough for the
/// compared messages and their record headers.
pub(crate) const MAX_QUERY_REPLY_BYTES: u64 = MAX_COMPARED_BYTES + 64 * 1024;
/// The least bytes that it borrows for them. The reserve then serves 512 feeds at once, which is as
/// many requests as the feeds' connections have in flight.
pub(crate) const MIN_QUERY_REPLY_BYTES: u64 = 16 << 10;
/// How many nodes a resume queries for the end offset at once. They share the borrowed memory.
pub(crate) const MAX_PARALLEL_NODE_QUERIES: usize = 4;
/// The largest reply with a cluster's list of nodes. A connection requests that list only once, so
/// like the reply to its login, it takes no memory from the shard's budget.
pub(crate) const MAX_ROSTER_REPLY_BYTES: u64 = 160 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OversizePermit {
    None,
    Requested,
    /// The request is no longer needed, and the permit will be returned as soon as it is granted.
    /// The request is not cancelled, because the grant may already be on its way.
    Withdrawn,
    Held,
}

pub(crate) struct FeedBuffers {
    feed: FeedId,
    /// The bytes that the shard's budget has booked for this feed's polled messages.
    pub poll_reservation: Reservation,
    permit: OversizePermit,
    /// The bytes that the feed has last asked to borrow for its queries.
    query_bytes: u64,
    /// Whether a request that checks the destination while the feed copies is using the memory that
    /// the feed has borrowed from the shard's reserve. Other queries wait for its reply.
    is_checking_destination: bool,
    /// Whether all memory is to be released as soon as no request is in flight.
    pub is_release_pending: bool,
    /// Whether the feed has given up its guaranteed share of the shard's buffers.
    has_given_up_share: bool,
}

impl FeedBuffers {
    pub fn new(feed: FeedId) -> FeedBuffers {
        FeedBuffers {
            feed,
            poll_reservation: Reservation::default(),
            permit: OversizePermit::None,
            query_bytes: MAX_QUERY_REPLY_BYTES,
            is_checking_destination: false,
            is_release_pending: false,
            has_given_up_share: false,
        }
    }

    /// Gives up the feed's guaranteed share, which a retired feed does not need, or takes it back.
    pub fn set_share_given_up(&mut self, ctx: &mut Ctx<'_>, is_given_up: bool) {
        match (std::mem::replace(&mut self.has_given_up_share, is_given_up), is_given_up) {
            (true, false) => ctx.budget.add_feed(),
            (false, true) => ctx.budget.remove_feed(),
            _ => {}
        }
    }

    /// Whether the feed holds memory that other feeds may need: more than its fair share of the
    /// buffers, or the oversize permit.
    pub fn exceeds_fair_share(&self, ctx: &Ctx<'_>) -> bool {
        self.poll_reservation.total() > ctx.budget.fair_bytes_per_feed()
            || self.has_oversize_permit()
    }

    /// Borrows memory for replies of up to `bytes`. Returns false if the feed has to wait.
    pub fn borrow_for_query(&mut self, ctx: &mut Ctx<'_>, bytes: u64) -> bool {
        self.query_bytes = bytes.clamp(MIN_QUERY_REPLY_BYTES, MAX_QUERY_REPLY_BYTES);
        self.has_oversize_permit()
            || (!self.is_checking_destination
                && ctx.budget.reserve.borrow(self.feed, Use::Question, self.query_bytes))
    }

    pub fn return_query_memory(&self, ctx: &mut Ctx<'_>) {
        if !self.is_checking_destination {
            ctx.budget.reserve.give_back(self.feed, Use::Question);
        }
    }

    /// Borrows memory for the reply to a request that checks the destination. Returns false
    /// if the feed has already borrowed memory, or would have to wait for it.
    pub fn begin_destination_check(&mut self, ctx: &mut Ctx<'_>, bytes: u64) -> bool {
        let is_lent = ctx.budget.reserve.borrow_now(self.feed, Use::Question, bytes);
        self.is_checking_destination |= is_lent;
        is_lent
    }

    pub fn is_checking_destination(&self) -> bool {
        self.is_checking_destination
    }

    pub fn end_destination_check(&mut self, ctx: &mut Ctx<'_>) {
        self.is_checking_destination = false;
        self.return_query_memory(ctx);
    }

    pub fn max_query_reply_bytes(&self) -> u64 {
        if self.has_oversize_permit() { OVERSIZE_PERMIT_BYTES } else { self.query_bytes }
    }

    pub fn release(&mut self, ctx: &mut Ctx<'_>) {
        self.is_release_pending = false;
        self.is_checking_destination = false;
        ctx.budget.release(&mut self.poll_reservation);
        self.return_query_memory(ctx);
        self.release_permit(ctx);
    }

    pub fn has_oversize_permit(&self) -> bool {
        self.permit == OversizePermit::Held
    }

    /// Whether the feed holds the oversize permit, or will keep it when it is granted.
    pub fn holds_or_awaits_permit(&self) -> bool {
        matches!(self.permit, OversizePermit::Requested | OversizePermit::Held)
    }

    pub fn request_permit(&mut self, ctx: &mut Ctx<'_>) {
        if self.permit == OversizePermit::None {
            ctx.outputs
                .push(Output::ToControl(ShardMessage::OversizePermitWanted { feed: self.feed }));
        }
        if !self.has_oversize_permit() {
            self.permit = OversizePermit::Requested;
        }
    }

    /// Handles the grant of the oversize permit. Returns true if the feed keeps it, and gives it
    /// back otherwise.
    pub fn handle_permit_granted(&mut self, ctx: &mut Ctx<'_>, can_use: bool) -> bool {
        let is_empty = self.poll_reservation.total() == 0 && !self.is_release_pending;
        let keeps = can_use && is_empty && self.permit == OversizePermit::Requested;
        self.permit = OversizePermit::Held;
        if keeps {
            ctx.budget.hold_slot(&mut self.poll_reservation, Some(u64::MAX));
        } else {
            self.release_permit(ctx);
        }
        keeps
    }

    /// Gives the oversize permit back, or withdraws the request for it.
    pub fn release_permit(&mut self, ctx: &mut Ctx<'_>) {
        match self.permit {
            OversizePermit::Held => {
                ctx.budget.hold_slot(&mut self.poll_reservation, None);
                ctx.outputs.push(Output::ToControl(ShardMessage::OversizePermitReleased {
                    feed: self.feed,
                }));
                self.permit = OversizePermit::None;
            }
            OversizePermit::Requested => self.permit = OversizePermit::Withdrawn,
            OversizePermit::None | OversizePermit::Withdrawn => {}
        }
    }

    /// Withdraws the request for the oversize permit, because the shard's buffers had room first.
    pub fn withdraw_permit_request(&mut self) {
        if self.permit == OversizePermit::Requested {
            self.permit = OversizePermit::Withdrawn;
        }
    }

    /// Gives the oversize permit back if the feed holds no message and has no poll in flight.
    pub fn release_unused_permit(&mut self, ctx: &mut Ctx<'_>, is_polling: bool) {
        if self.has_oversize_permit() && self.poll_reservation.total() == 0 && !is_polling {
            self.release_permit(ctx);
        }
    }
}
