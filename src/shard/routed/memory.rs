//! A routed feed's share of the shard's buffer budget, and its use of the daemon's one slot for an
//! oversized message.

use std::ops::Range;
use std::time::Duration;

use crate::batch::FeedId;
use crate::fanout::producer::Producer;
use crate::ingest::source::{BatchId, Input, MAX_INPUT, Oversized};
use crate::shard::event::Output;
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::budget::{OVERSIZE_PERMIT_BYTES, Reservation};
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// Free bytes that a feed needs to append more messages.
const HEADROOM: u64 = 256 * 1024;
/// A feed that had an ack within this time may draw from the shared pool.
const RECENT_ACK: Duration = Duration::from_secs(2);
const _: () = assert!(MAX_INPUT <= OVERSIZE_PERMIT_BYTES);

/// The feed's claim on the slot for an oversized message.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PermitState {
    None,
    Wanted,
    /// Granted, and the message is not read yet.
    Empty,
    /// The message is in the source's buffer.
    Input,
    /// The message is in these batches, which have this many bytes.
    Batches(Range<BatchId>, u64),
}

/// The memory accounting of one feed.
pub(super) struct Memory {
    feed: FeedId,
    reservation: Reservation,
    permit: PermitState,
    acked_at: Millis,
    /// Since when the source's next read has found no room.
    pub starved_since: Option<Millis>,
}

impl Memory {
    pub fn new(feed: FeedId, now: Millis) -> Memory {
        Memory {
            feed,
            reservation: Reservation::default(),
            permit: PermitState::None,
            acked_at: now,
            starved_since: None,
        }
    }

    pub fn record_ack(&mut self, now: Millis) {
        self.acked_at = now;
    }

    pub fn holds_permit(&self) -> bool {
        !matches!(self.permit, PermitState::None | PermitState::Wanted)
    }

    /// The source's next message is the one that the slot was granted for.
    pub fn has_oversized_input(&self) -> bool {
        self.permit == PermitState::Input
    }

    /// Follows the oversized message into the source's buffer, or out of it when the source has
    /// dropped its input. A second one that arrives meanwhile is held in the pool.
    pub fn track(&mut self, oversized: Oversized) {
        match (&self.permit, oversized) {
            (PermitState::Empty, Oversized::Received(_)) => self.permit = PermitState::Input,
            (PermitState::Input, Oversized::None) => self.permit = PermitState::Empty,
            _ => {}
        }
    }

    /// The oversized message was appended to these batches. Their acks free the slot.
    pub fn appended(&mut self, batches: Range<BatchId>, bytes: u64) {
        if self.has_oversized_input() {
            self.permit = PermitState::Batches(batches, bytes);
        }
    }

    /// Takes the slot, or returns it if the message has found room in the pool meanwhile.
    pub fn handle_permit(&mut self, ctx: &mut Ctx<'_>, input: &Input) {
        self.permit = PermitState::Empty;
        ctx.budget.hold_slot(&mut self.reservation, Some(0));
        if !matches!(input.oversized, Oversized::Announced { .. }) || input.reading.is_some() {
            self.return_permit(ctx);
        }
    }

    /// Releases everything. The next [`Memory::account`] books what the feed still holds.
    pub fn release(&mut self, ctx: &mut Ctx<'_>) {
        ctx.budget.release(&mut self.reservation);
        self.return_permit(ctx);
    }

    /// Books what the producer and the source hold.
    pub fn account(&mut self, ctx: &mut Ctx<'_>, producer: &Producer, input: &Input) {
        let bytes_under_permit = match (&self.permit, input.oversized) {
            (PermitState::Input, Oversized::Received(bytes)) => Some(bytes),
            (PermitState::Input, _) | (PermitState::Empty, Oversized::Announced { .. }) => Some(0),
            (PermitState::Batches(batches, bytes), _) => {
                (producer.holds(batches.clone()) || input.is_spilling).then_some(*bytes)
            }
            _ => None,
        };
        let (reading, held) = (input.reading.unwrap_or(0), producer.bytes() as u64 + input.held);
        ctx.budget.keep(&mut self.reservation, reading, held, bytes_under_permit.unwrap_or(0));
        // The next oversized message queues again, because other feeds may have waited longer.
        if bytes_under_permit.is_none() {
            self.return_permit(ctx);
        }
    }

    pub fn has_room(&mut self, ctx: &mut Ctx<'_>, producer: &mut Producer, input: &Input) -> bool {
        self.has_room_for(ctx, producer, input, HEADROOM)
    }

    /// Reserves `bytes` for the source's next read. Requests the slot if only that can hold them.
    pub fn reserve(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        input: &Input,
        bytes: u64,
    ) -> bool {
        let is_oversized = matches!(input.oversized, Oversized::Announced { .. });
        if is_oversized && self.permit == PermitState::Empty {
            return true;
        }
        let is_moving = self.is_moving(ctx.now.mono, producer);
        if self.has_room_for(ctx, producer, input, bytes) {
            return ctx.budget.reserve(&mut self.reservation, bytes, is_moving);
        }
        if is_moving && bytes <= ctx.budget.ceiling() {
            ctx.budget.wait_for(&self.reservation, bytes);
        }
        // No ack of this feed will make room, and a stalled neighbour may hold the pool for ever.
        let is_starved = is_oversized && producer.is_empty();
        if (bytes > ctx.budget.ceiling() || is_starved) && self.permit == PermitState::None {
            self.permit = PermitState::Wanted;
            ctx.out.push(Output::ToControl(ShardMessage::OversizePermitWanted { feed: self.feed }));
        }
        false
    }

    /// Frees the producer's spare buffers if that is needed to make room.
    fn has_room_for(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        input: &Input,
        bytes: u64,
    ) -> bool {
        let is_moving = self.is_moving(ctx.now.mono, producer);
        self.account(ctx, producer, input);
        if ctx.budget.available(&self.reservation, is_moving) < bytes {
            producer.trim();
            self.account(ctx, producer, input);
        }
        ctx.budget.available(&self.reservation, is_moving) >= bytes
    }

    /// A destination has acked recently, or has nothing pending and so may well be healthy.
    fn is_moving(&self, now: Millis, producer: &Producer) -> bool {
        now.since(self.acked_at) < RECENT_ACK || producer.is_empty() || producer.has_idle()
    }

    fn return_permit(&mut self, ctx: &mut Ctx<'_>) {
        if self.holds_permit() {
            self.permit = PermitState::None;
            ctx.budget.hold_slot(&mut self.reservation, None);
            ctx.out
                .push(Output::ToControl(ShardMessage::OversizePermitReleased { feed: self.feed }));
        }
    }
}

#[cfg(test)]
impl Memory {
    pub fn reservation(&self) -> &Reservation {
        &self.reservation
    }
}
