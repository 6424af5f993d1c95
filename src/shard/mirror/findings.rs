//! What the control thread's lookups have shown of a feed's topics, until the feed's next turn.

use super::parts::{Flow, Parts, RECHECK_AFTER, Transition, fail};
use super::send;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// See [`DestinationEmpty`](super::event::MirrorEvent::DestinationEmpty).
    pub empty: Option<u64>,
    /// See [`DestinationEnd`](super::event::MirrorEvent::DestinationEnd).
    pub end: Option<u64>,
    /// See [`Echo`](super::event::MirrorEvent::Echo).
    pub echo: Option<String>,
}

impl Findings {
    /// Takes the findings, and returns what follows from them.
    pub fn judge(&mut self, parts: &Parts, ctx: &Ctx<'_>, is_copying: bool) -> Flow {
        let Findings { empty, end, echo } = std::mem::take(self);
        if let Some(detail) = echo.filter(|_| !ctx.draining) {
            return fail(reason::ECHO, detail);
        }
        if !is_copying {
            return Ok(());
        }
        // A lookup may trail a recent ack, and one node of several may never count anything. So
        // only a resume decides whether the destination was purged.
        let is_idle =
            parts.writer.is_empty() && parts.health.since_moved(ctx.now.mono) >= RECHECK_AFTER;
        if is_idle && empty.is_some_and(|explained| parts.ledger.known_end() > Some(explained)) {
            return Err(Transition::Restart);
        }
        end.map_or(Ok(()), |end| send::check_end(parts, end))
    }
}
