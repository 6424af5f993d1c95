//! What the control thread's lookups have shown of a feed's topics, until the feed's next turn.

use std::time::Duration;

use super::parts::{Flow, Parts, RECHECK_AFTER, Transition, fail};
use super::send;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;
use crate::time::Millis;

/// A node of 0.10 without a copy of the partition always shows it as empty. Its word is checked
/// this often.
const DOUBT_EVERY: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// See [`DestinationEmpty`](super::event::MirrorEvent::DestinationEmpty).
    pub empty: Option<u64>,
    /// See [`DestinationEnd`](super::event::MirrorEvent::DestinationEnd).
    pub end: Option<u64>,
    /// See [`Echo`](super::event::MirrorEvent::Echo).
    pub echo: Option<String>,
    ignored_until: Millis,
}

impl Findings {
    /// Takes the findings, and returns what follows from them.
    pub fn judge(&mut self, parts: &Parts, ctx: &Ctx<'_>, is_copying: bool) -> Flow {
        let (empty, end, echo) = (self.empty.take(), self.end.take(), self.echo.take());
        if let Some(detail) = echo.filter(|_| !ctx.draining) {
            return fail(reason::ECHO, detail);
        }
        if !is_copying {
            return Ok(());
        }
        // A lookup may trail a recent ack, so only a resume decides whether there was a purge.
        let now = ctx.now.mono;
        let is_idle = parts.writer.is_empty() && parts.health.since_moved(now) >= RECHECK_AFTER;
        let is_short = empty.is_some_and(|explained| parts.ledger.known_end() > Some(explained));
        if is_idle && is_short && now >= self.ignored_until {
            if ctx.conns.counters_lag(parts.down()) {
                self.ignored_until = now + DOUBT_EVERY;
            }
            return Err(Transition::Restart);
        }
        end.map_or(Ok(()), |end| send::check_end(parts, end))
    }
}
