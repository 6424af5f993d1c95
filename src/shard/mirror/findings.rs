//! What the control thread's lookups have shown of a feed's topics, until the feed's next turn.

use super::compare::{COMPARE_BYTES, last_len};
use super::parts::{Flow, Parts, RECHECK_AFTER, Transition, fail};
use super::send;
use crate::iggy_wire::{PollFrom, Reply};
use crate::shard::event::Failure;
use crate::shard::pipeline::conns::Purpose;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

/// The reply limit of a probe, without the message that it may return.
const PROBE_REPLY: u64 = 4096;
/// A probe polls this far beyond the end, which no send reaches while the probe is in flight.
const PROBE_DISTANCE: u64 = 1 << 32;

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// See [`DestinationEmpty`](super::event::MirrorEvent::DestinationEmpty).
    pub is_empty: bool,
    /// See [`DestinationEnd`](super::event::MirrorEvent::DestinationEnd).
    pub end: Option<u64>,
    /// See [`Echo`](super::event::MirrorEvent::Echo).
    pub echo: Option<String>,
}

impl Findings {
    /// Takes the findings, and returns what follows from them.
    pub fn judge(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, is_copying: bool) -> Flow {
        let Findings { is_empty, end, echo } = std::mem::take(self);
        if let Some(detail) = echo.filter(|_| !ctx.draining) {
            return fail(reason::ECHO, detail);
        }
        if !is_copying {
            return Ok(());
        }
        let is_idle =
            parts.writer.is_empty() && parts.health.since_moved(ctx.now.mono) >= RECHECK_AFTER;
        if let Some(known) = parts.ledger.known_end().filter(|it| is_empty && is_idle && *it > 0) {
            self.check_empty(parts, ctx, known)?;
        }
        end.map_or(Ok(()), |end| send::check_end(parts, end))
    }

    /// A lookup may trail a recent ack, so only a resume decides whether the copies are gone. A
    /// node of 0.10 without a copy of the partition shows it as empty in every lookup. There the
    /// feed first probes the primary with a poll, and goes on copying meanwhile.
    fn check_empty(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, known: u64) -> Flow {
        if !ctx.conns.counters_lag(parts.down()) {
            return Err(Transition::Restart);
        }
        // A balanced copy has no partition of its own to poll.
        if parts.is_balanced() || !ctx.conns.is_up(parts.down()) {
            return Ok(());
        }
        // A poll beyond the end returns only the last offset. That is 0 for a single message too.
        let (from, message) = match parts.ledger.entry().last {
            _ if known > 1 => (PollFrom::Offset(known.saturating_add(PROBE_DISTANCE)), 0),
            Some(_) => (PollFrom::First, last_len(&parts.ledger)),
            None => (PollFrom::First, COMPARE_BYTES),
        };
        if message > COMPARE_BYTES {
            // Only a resume can get the slot for large messages.
            return Err(Transition::Restart);
        }
        if parts.buffers.begin_probe(ctx, message + PROBE_REPLY) {
            parts.poll_within(ctx, Purpose::Tail, from, 1, message + PROBE_REPLY);
        } else {
            self.is_empty = true;
            ctx.wake(Some(ctx.now.mono + RECHECK_AFTER));
        }
        Ok(())
    }
}

/// Resumes unless the probe shows that the partition has an end. A send's ack tells that too.
pub(super) fn handle_probe(
    parts: &mut Parts,
    ctx: &mut Ctx<'_>,
    reply: &Result<Reply, Failure>,
) -> Flow {
    parts.buffers.end_probe(ctx);
    let has_end = matches!(reply, Ok(Reply::Polled(it)) if it.count > 0 || it.current_offset > 0);
    if has_end || !parts.writer.is_empty() { Ok(()) } else { Err(Transition::Restart) }
}
