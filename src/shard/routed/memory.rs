//! Accounts for a routed feed's memory in the shard's buffer budget. A message that is too large
//! for that budget needs the oversize permit, which only one feed of the daemon can hold at a time.

use std::ops::Range;
use std::time::Duration;

use crate::batch::FeedId;
use crate::config::budget::OVERSIZE_PERMIT_BYTES;
use crate::fanout::producer::Producer;
use crate::ingest::source::{BatchId, Input, MAX_INPUT, Oversized};
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::budget::Reservation;
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// The free bytes that a feed needs in the budget before it appends more messages.
pub(super) const MIN_FREE_BYTES_TO_APPEND: u64 = 256 * 1024;
/// A feed that had an ack within this time counts as making progress, and may take memory from the
/// shard's shared pool.
const RECENT_ACK_MAX_AGE: Duration = Duration::from_secs(2);
const _: () = assert!(MAX_INPUT <= OVERSIZE_PERMIT_BYTES);

/// The state of the feed's claim on the oversize permit.
#[derive(Clone, Debug, PartialEq, Eq)]
enum OversizePermitState {
    None,
    Wanted,
    /// The permit is granted, and the source has not read the oversized message yet.
    Granted,
    /// The oversized message is in the source's read buffer.
    InSource,
    /// The oversized message is in these batches, which together have this many bytes.
    InBatches(Range<BatchId>, u64),
}

/// The memory accounting of one feed.
pub(super) struct MemoryAccount {
    feed: FeedId,
    reservation: Reservation,
    oversize_permit: OversizePermitState,
    last_ack_at: Millis,
    /// The time since which the source has been waiting for memory for its next read.
    pub waiting_for_memory_since: Option<Millis>,
}

impl MemoryAccount {
    pub fn new(feed: FeedId, now: Millis) -> MemoryAccount {
        MemoryAccount {
            feed,
            reservation: Reservation::default(),
            oversize_permit: OversizePermitState::None,
            last_ack_at: now,
            waiting_for_memory_since: None,
        }
    }

    pub fn record_ack(&mut self, now: Millis) {
        self.last_ack_at = now;
    }

    pub fn holds_oversize_permit(&self) -> bool {
        !matches!(self.oversize_permit, OversizePermitState::None | OversizePermitState::Wanted)
    }

    /// Whether the source's next message is the oversized one that the permit was granted for.
    pub fn has_oversized_input(&self) -> bool {
        self.oversize_permit == OversizePermitState::InSource
    }

    /// Updates the permit's state when the oversized message arrives in the source's buffer, or
    /// when the source drops its input. A second oversized message that arrives meanwhile is
    /// charged to the shared pool.
    pub fn track_oversized_message(&mut self, oversized: Oversized) {
        match (&self.oversize_permit, oversized) {
            (OversizePermitState::Granted, Oversized::Received(_)) => {
                self.oversize_permit = OversizePermitState::InSource
            }
            (OversizePermitState::InSource, Oversized::None) => {
                self.oversize_permit = OversizePermitState::Granted
            }
            _ => {}
        }
    }

    /// Records that the oversized message was appended to these batches. The oversize permit is
    /// returned when they are acked.
    pub fn record_oversized_batches(&mut self, batches: Range<BatchId>, bytes: u64) {
        if self.has_oversized_input() {
            self.oversize_permit = OversizePermitState::InBatches(batches, bytes);
        }
    }

    /// Handles the grant of the oversize permit. The permit is returned at once if the message has
    /// meanwhile found room in the shared pool.
    pub fn handle_oversize_permit(&mut self, ctx: &mut Ctx<'_>, input: &Input) {
        self.oversize_permit = OversizePermitState::Granted;
        ctx.budget.hold_slot(&mut self.reservation, Some(0));
        if !matches!(input.oversized, Oversized::Announced { .. }) || input.reading.is_some() {
            self.return_oversize_permit(ctx);
        }
    }

    /// Returns the feed's whole reservation and the oversize permit. The next
    /// [`MemoryAccount::charge_held_bytes`] charges whatever the feed still holds.
    pub fn release_all_memory(&mut self, ctx: &mut Ctx<'_>) {
        ctx.budget.release(&mut self.reservation);
        self.return_oversize_permit(ctx);
    }

    /// Charges the bytes that the producer and the source hold to the shard's budget.
    pub fn charge_held_bytes(&mut self, ctx: &mut Ctx<'_>, producer: &Producer, input: &Input) {
        let bytes_under_permit = match (&self.oversize_permit, input.oversized) {
            (OversizePermitState::InSource, Oversized::Received(bytes)) => Some(bytes),
            (OversizePermitState::InSource, _)
            | (OversizePermitState::Granted, Oversized::Announced { .. }) => Some(0),
            (OversizePermitState::InBatches(batches, bytes), _) => {
                (producer.holds(batches.clone()) || input.is_spilling).then_some(*bytes)
            }
            _ => None,
        };
        let reading = input.reading.unwrap_or(0);
        let held = producer.bytes() as u64 + input.held;
        ctx.budget.keep(&mut self.reservation, reading, held, bytes_under_permit.unwrap_or(0));
        // Return the permit even if another oversized message follows, because other feeds may have
        // waited longer for it.
        if bytes_under_permit.is_none() {
            self.return_oversize_permit(ctx);
        }
    }

    /// Reserves `bytes` for the source's next read, and returns whether that succeeded. If the
    /// shared pool cannot hold them, it requests the oversize permit.
    pub fn reserve_for_read(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        input: &Input,
        bytes: u64,
    ) -> bool {
        let is_oversized = matches!(input.oversized, Oversized::Announced { .. });
        if is_oversized && self.oversize_permit == OversizePermitState::Granted {
            return true;
        }
        let is_making_progress = self.is_making_progress(ctx.now.mono, producer);
        if self.has_room_for(ctx, producer, input, bytes) {
            return ctx.budget.reserve(&mut self.reservation, bytes, is_making_progress);
        }
        if is_making_progress && bytes <= ctx.budget.ceiling() {
            ctx.budget.enqueue_for_memory(&self.reservation, bytes);
        }
        // This feed has no pending ack that would free memory, and a stalled feed may hold the pool
        // indefinitely. Use the permit instead of waiting.
        let is_starved = is_oversized && producer.is_empty();
        if (bytes > ctx.budget.ceiling() || is_starved)
            && self.oversize_permit == OversizePermitState::None
        {
            self.oversize_permit = OversizePermitState::Wanted;
            ctx.outputs
                .push(Output::ToControl(ShardMessage::OversizePermitWanted { feed: self.feed }));
        }
        false
    }

    /// Whether the budget has `bytes` available for this feed. If necessary, the producer's spare
    /// buffers are freed first.
    pub fn has_room_for(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        input: &Input,
        bytes: u64,
    ) -> bool {
        let is_making_progress = self.is_making_progress(ctx.now.mono, producer);
        self.charge_held_bytes(ctx, producer, input);
        if ctx.budget.available(&self.reservation, is_making_progress) < bytes {
            producer.trim();
            self.charge_held_bytes(ctx, producer, input);
        }
        ctx.budget.available(&self.reservation, is_making_progress) >= bytes
    }

    pub fn free_bytes(&self, ctx: &Ctx<'_>, producer: &Producer) -> u64 {
        ctx.budget.available(&self.reservation, self.is_making_progress(ctx.now.mono, producer))
    }

    /// Whether the feed is likely to free memory soon: it had an ack recently, or one of its
    /// destinations has nothing pending and so is probably healthy.
    fn is_making_progress(&self, now: Millis, producer: &Producer) -> bool {
        now.since(self.last_ack_at) < RECENT_ACK_MAX_AGE
            || producer.is_empty()
            || producer.has_idle()
    }

    fn return_oversize_permit(&mut self, ctx: &mut Ctx<'_>) {
        if self.holds_oversize_permit() {
            self.oversize_permit = OversizePermitState::None;
            ctx.budget.hold_slot(&mut self.reservation, None);
            ctx.outputs
                .push(Output::ToControl(ShardMessage::OversizePermitReleased { feed: self.feed }));
        }
    }
}

#[cfg(test)]
impl MemoryAccount {
    pub fn reservation(&self) -> &Reservation {
        &self.reservation
    }
}
