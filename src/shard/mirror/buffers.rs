//! The memory that a mirror feed holds: poll buffers, a loan from the shard's reserve for queries,
//! and the daemon-wide slot for one large message.
//!
//! When a feed goes back to resume, replies to its earlier requests still arrive. Their memory
//! stays booked until the last one has ended, so the budget never counts less than is in use.

use super::compare::COMPARE_BYTES;
use crate::batch::FeedId;
use crate::shard::event::Output;
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::budget::{LARGE_SLOT, Reservation};
use crate::shard::pipeline::conns::TOPIC_REPLY;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::reserve::Use;

/// The loan for a resume: the compared messages and slack for their record headers. A resume makes
/// one comparison at a time, or four lookups (topic and nodes of both sides), or [`VOTES_AT_ONCE`].
const QUERY_BYTES: u64 = COMPARE_BYTES + 64 * 1024;
/// How many nodes a resume queries for the end offset at once.
pub(super) const VOTES_AT_ONCE: usize = 4;
/// Reply limit of a vote. It fits a topic in the layout of 0.9; on 0.10 a vote counts only if it
/// finds no topic.
pub(super) const VOTE_REPLY: u64 = QUERY_BYTES / VOTES_AT_ONCE as u64;
/// Reply limit of a roster: what the two topic lookups leave of the loan.
pub(super) const ROSTER_REPLY: u64 = QUERY_BYTES / 2 - TOPIC_REPLY;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LargeSlot {
    None,
    Requested,
    /// No longer needed. The slot is returned when it is granted, because a cancellation could
    /// cross the grant on its way to the control thread.
    Withdrawn,
    Held,
}

pub(super) struct Buffers {
    feed: FeedId,
    /// The poll buffers, as the shard's budget books them.
    pub polls: Reservation,
    slot: LargeSlot,
    /// A probe of the destination holds the feed's loan, so other queries wait for its reply.
    is_probing: bool,
    /// Everything is to be released as soon as no request is in flight.
    pub is_abandoned: bool,
}

impl Buffers {
    pub fn new(feed: FeedId) -> Buffers {
        let (polls, slot) = (Reservation::default(), LargeSlot::None);
        Buffers { feed, polls, slot, is_probing: false, is_abandoned: false }
    }

    /// Whether the feed holds memory that other feeds may need: pool bytes or the large slot.
    pub fn exceeds_share(&self, ctx: &Ctx<'_>) -> bool {
        self.polls.total() > ctx.budget.fair_share() || self.has_slot()
    }

    /// Borrows room for replies of up to [`Buffers::query_limit`].
    pub fn borrow_for_query(&self, ctx: &mut Ctx<'_>) -> bool {
        self.has_slot() || self.borrow(ctx, QUERY_BYTES)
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

    /// Borrows room for the reply to a probe, unless the feed has a loan or would have to wait.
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
        if self.has_slot() { LARGE_SLOT } else { QUERY_BYTES }
    }

    pub fn release(&mut self, ctx: &mut Ctx<'_>) {
        (self.is_abandoned, self.is_probing) = (false, false);
        ctx.budget.release(&mut self.polls);
        self.return_loan(ctx);
        self.release_slot(ctx);
    }

    pub fn has_slot(&self) -> bool {
        self.slot == LargeSlot::Held
    }

    /// Whether the feed holds the slot, or will take it when it is granted.
    pub fn claims_slot(&self) -> bool {
        matches!(self.slot, LargeSlot::Requested | LargeSlot::Held)
    }

    pub fn request_slot(&mut self, ctx: &mut Ctx<'_>) {
        if self.slot == LargeSlot::None {
            ctx.out.push(Output::ToControl(ShardMessage::OversizePermitWanted { feed: self.feed }));
        }
        if !self.has_slot() {
            self.slot = LargeSlot::Requested;
        }
    }

    /// The slot was granted. Returns whether the feed keeps it.
    pub fn handle_grant(&mut self, ctx: &mut Ctx<'_>, can_use: bool) -> bool {
        let is_empty = self.polls.total() == 0 && !self.is_abandoned;
        let keeps = can_use && is_empty && self.slot == LargeSlot::Requested;
        self.slot = LargeSlot::Held;
        if keeps {
            ctx.budget.hold_slot(&mut self.polls, Some(u64::MAX));
        } else {
            self.release_slot(ctx);
        }
        keeps
    }

    /// Returns the slot, or withdraws the request for it.
    pub fn release_slot(&mut self, ctx: &mut Ctx<'_>) {
        match self.slot {
            LargeSlot::Held => {
                ctx.budget.hold_slot(&mut self.polls, None);
                ctx.out.push(Output::ToControl(ShardMessage::OversizePermitReleased {
                    feed: self.feed,
                }));
                self.slot = LargeSlot::None;
            }
            LargeSlot::Requested => self.slot = LargeSlot::Withdrawn,
            LargeSlot::None | LargeSlot::Withdrawn => {}
        }
    }

    /// The pool had room before the slot was granted.
    pub fn withdraw_request(&mut self) {
        if self.slot == LargeSlot::Requested {
            self.slot = LargeSlot::Withdrawn;
        }
    }

    /// Returns the slot if it holds no message and no poll can bring one.
    pub fn release_empty_slot(&mut self, ctx: &mut Ctx<'_>, is_polling: bool) {
        if self.has_slot() && self.polls.total() == 0 && !is_polling {
            self.release_slot(ctx);
        }
    }
}
