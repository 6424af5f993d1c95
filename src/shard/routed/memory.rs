//! A routed feed's share of the shard's buffer budget, and its use of the daemon's one slot for an
//! oversized message.

use std::ops::Range;
use std::time::Duration;

use crate::batch::FeedId;
use crate::fanout::producer::Producer;
use crate::ingest::source::{BatchId, Input, MAX_INPUT, Oversized};
use crate::shard::event::Output;
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::budget::{LARGE_SLOT, Reservation};
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// Free bytes that a feed needs to append more messages.
const HEADROOM: u64 = 256 * 1024;
/// A feed that had an ack within this time may draw from the shared pool.
const RECENT_ACK: Duration = Duration::from_secs(2);
const _: () = assert!(MAX_INPUT <= LARGE_SLOT);

/// The feed's claim on the slot for an oversized message.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Slot {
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
    slot: Slot,
    acked_at: Millis,
    /// Since when the source's next read has found no room.
    pub starved_since: Option<Millis>,
}

impl Memory {
    pub fn new(feed: FeedId, now: Millis) -> Memory {
        Memory {
            feed,
            reservation: Reservation::default(),
            slot: Slot::None,
            acked_at: now,
            starved_since: None,
        }
    }

    pub fn record_ack(&mut self, now: Millis) {
        self.acked_at = now;
    }

    pub fn holds_slot(&self) -> bool {
        !matches!(self.slot, Slot::None | Slot::Wanted)
    }

    /// The source's next message is the one that the slot was granted for.
    pub fn has_oversized_input(&self) -> bool {
        self.slot == Slot::Input
    }

    /// Follows the oversized message into the source's buffer, or out of it when the source has
    /// dropped its input. A second one that arrives meanwhile is held in the pool.
    pub fn track(&mut self, oversized: Oversized) {
        match (&self.slot, oversized) {
            (Slot::Empty, Oversized::Received(_)) => self.slot = Slot::Input,
            (Slot::Input, Oversized::None) => self.slot = Slot::Empty,
            _ => {}
        }
    }

    /// The oversized message was appended to these batches. Their acks free the slot.
    pub fn appended(&mut self, batches: Range<BatchId>, bytes: u64) {
        if self.has_oversized_input() {
            self.slot = Slot::Batches(batches, bytes);
        }
    }

    /// Takes the slot, or returns it if the message has found room in the pool meanwhile.
    pub fn handle_slot(&mut self, ctx: &mut Ctx<'_>, input: &Input) {
        self.slot = Slot::Empty;
        ctx.budget.hold_slot(&mut self.reservation, Some(0));
        if !matches!(input.oversized, Oversized::Announced { .. }) || input.reading.is_some() {
            self.return_slot(ctx);
        }
    }

    /// Releases everything. The next [`Memory::account`] books what the feed still holds.
    pub fn release(&mut self, ctx: &mut Ctx<'_>) {
        ctx.budget.release(&mut self.reservation);
        self.return_slot(ctx);
    }

    /// Books what the producer and the source hold.
    pub fn account(&mut self, ctx: &mut Ctx<'_>, producer: &Producer, input: &Input) {
        let in_slot = match (&self.slot, input.oversized) {
            (Slot::Input, Oversized::Received(bytes)) => Some(bytes),
            (Slot::Input, _) | (Slot::Empty, Oversized::Announced { .. }) => Some(0),
            (Slot::Batches(batches, bytes), _) => {
                (producer.holds(batches.clone()) || input.is_spilling).then_some(*bytes)
            }
            _ => None,
        };
        let (reading, held) = (input.reading.unwrap_or(0), producer.bytes() as u64 + input.held);
        ctx.budget.keep(&mut self.reservation, reading, held, in_slot.unwrap_or(0));
        // The next oversized message queues again, because other feeds may have waited longer.
        if in_slot.is_none() {
            self.return_slot(ctx);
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
        if is_oversized && self.slot == Slot::Empty {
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
        if (bytes > ctx.budget.ceiling() || is_starved) && self.slot == Slot::None {
            self.slot = Slot::Wanted;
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

    fn return_slot(&mut self, ctx: &mut Ctx<'_>) {
        if self.holds_slot() {
            self.slot = Slot::None;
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
