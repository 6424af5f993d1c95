//! Decides whether unanswered sends are the fault of one message or of the destination.
//!
//! ```text
//! no answer, end unmoved, three times ─▶ halved ─▶ … ─▶ one message ─┬─ others are acked ─▶ stop
//!                                                                   └─ none is ─▶ retry, slower
//! ```
//!
//! A destination may answer reads but no sends for hours. A message therefore counts as poison
//! only after three sends that each followed an ack of another send of the same source and shard.
//! Without such acks the feed retries for ever, reports an outage, and keeps no more than its share
//! of the buffers. It never sends around the message, because that would change the order.

use super::bad_record::{self, Cause};
use super::parts::{Flow, Parts, Transition};
use crate::commit::policy::Backoff;
use crate::fanout::dispatch::{Lookup, Suspicion, UNKNOWNS_UNTIL_HALVED};
use crate::fanout::send_limit::Resets;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;
use crate::time::Millis;

pub(super) struct PoisonDetector {
    /// The source's latest ack when the latest send went out.
    pub acked_before: Option<Millis>,
    /// The send with an unknown outcome: first offset, next offset and message count.
    lost: Option<(u64, u64, u32)>,
    /// The destination had its chance to answer that send. A connection that ended for another
    /// reason says nothing about the message.
    is_unanswered: bool,
    /// The destination has accepted nothing for a while.
    pub is_outage: bool,
    backoff: Backoff,
}

impl PoisonDetector {
    pub fn new(backoff: Backoff) -> PoisonDetector {
        let (acked_before, lost) = (None, None);
        PoisonDetector { acked_before, lost, is_unanswered: false, is_outage: false, backoff }
    }

    pub fn set_lost(&mut self, lost: Option<(u64, u64, u32)>, is_unanswered: bool) {
        (self.lost, self.is_unanswered) = (lost, is_unanswered);
    }

    /// The destination has closed the connection on the lost send, which counts as no answer.
    pub fn blame_lost_send(&mut self) {
        self.is_unanswered = true;
    }

    pub fn has_lost_send(&self) -> bool {
        self.lost.is_some()
    }

    /// Begins an outage and returns when to try again. The pause grows until the outage ends.
    pub fn back_off(&mut self, ctx: &mut Ctx<'_>) -> Millis {
        self.is_outage = true;
        ctx.now.mono + self.backoff.failed(ctx.rng)
    }

    /// A send was acked, or nothing is left to send. Returns whether there was an outage.
    pub fn end_outage(&mut self) -> bool {
        self.backoff.reset();
        std::mem::take(&mut self.is_outage)
    }
}

/// Judges the lost send, now that the destination is known to end at upstream offset `position`.
pub(super) fn judge(parts: &mut Parts, ctx: &mut Ctx<'_>, position: u64) -> Flow {
    let poison = &mut parts.poison;
    if poison.lost.is_some_and(|(first, ..)| first != position) {
        // The send was appended, so its size was not at fault.
        parts.oversize.resets = Resets::default();
    }
    let Some(lost) = poison.lost.take().filter(|_| poison.is_unanswered) else { return Ok(()) };
    let at = Lookup { now: ctx.now.mono, behind: poison.acked_before };
    if position == lost.0 {
        bad_record::handle_silence(parts, ctx)?;
    }
    let suspicion = match parts.writer.looked(position, lost, at) {
        Suspicion::Message(offset) if parts.bad.doubts(offset) => Suspicion::Outage(offset),
        suspicion => suspicion,
    };
    match suspicion {
        Suspicion::None if position != lost.0 => {
            parts.poison.end_outage();
            Ok(())
        }
        Suspicion::None | Suspicion::Halved(_) => Ok(()),
        Suspicion::Message(offset) => {
            let detail = format!(
                "the destination does not ack the message at upstream offset {offset}: it was sent \
                 {UNKNOWNS_UNTIL_HALVED} times without a reply, while other messages were acked"
            );
            bad_record::condemn(parts, offset, Cause::Unanswered, detail)
        }
        Suspicion::Outage(offset) => {
            let detail = format!(
                "the destination answers reads, but has not acked the message at upstream offset \
                 {offset} or any other message since"
            );
            parts.ledger.error(detail.clone());
            parts.report(ctx, reason::UNANSWERED, detail);
            Err(Transition::Yield)
        }
    }
}
