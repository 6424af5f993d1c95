//! What the control thread's lookups have shown of a feed's topics, until the feed's next turn.

use std::ops::Range;

use super::compare::{COMPARE_BYTES, last_len};
use super::parts::{Flow, Parts, RECHECK_AFTER, Transition, fail};
use super::send;
use super::stop::OpenStop;
use crate::batch::TopicName;
use crate::iggy_wire::{PollFrom, Reply, Request};
use crate::shard::event::Failure;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::reason;
use crate::time::{Millis, Now};

/// The reply limit of a probe, without the message that it may return.
const PROBE_REPLY: u64 = 4096;
/// A probe polls this far beyond the end, which no send reaches while the probe is in flight.
const PROBE_DISTANCE: u64 = 1 << 32;
/// Where a probe polls a partition whose end is unknown.
const BEYOND_ANY_END: u64 = 1 << 62;

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// See [`DestinationEmpty`](super::event::MirrorEvent::DestinationEmpty).
    pub empty: Option<u32>,
    /// See [`DestinationEnd`](super::event::MirrorEvent::DestinationEnd).
    pub end: Option<u64>,
    /// See [`Echo`](super::event::MirrorEvent::Echo).
    pub echo: Option<String>,
    /// The destination partitions of a balanced copy that are yet to be probed.
    unprobed: Range<u32>,
    emptiness: Option<Emptiness>,
}

/// A period in which a balanced copy's destination has shown no sign of its messages.
#[derive(Clone, Copy, Debug)]
struct Emptiness {
    since: Millis,
    seen_at: Millis,
    /// The feed's position throughout.
    position: u64,
}

impl Findings {
    /// Takes the findings, and returns what follows from them.
    pub fn judge(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, is_copying: bool) -> Flow {
        let (empty, end, echo) = (self.empty.take(), self.end.take(), self.echo.take());
        if let Some(detail) = echo.filter(|_| !ctx.draining) {
            return fail(reason::ECHO, detail);
        }
        if !is_copying {
            return Ok(());
        }
        let is_idle =
            parts.writer.is_empty() && parts.health.since_moved(ctx.now.mono) >= RECHECK_AFTER;
        let known = parts.ledger.known_end().filter(|known| is_idle && *known > 0);
        if let Some((known, partitions)) = known.zip(empty) {
            self.check_empty(parts, ctx, known, partitions)?;
        }
        end.map_or(Ok(()), |end| send::check_end(parts, end))
    }

    /// The detail of [`reason::DESTINATION_EMPTY`], while lookups keep showing that.
    pub fn note(&self, parts: &Parts, now: Now) -> Option<String> {
        let Emptiness { since, seen_at, .. } = self.emptiness(parts, now.mono)?;
        let (name, copied) = (&parts.topic.downstream, parts.ledger.known_end()?);
        // One lookup may trail an ack.
        (seen_at > since).then(|| {
            format!("destination {name} shows none of the {copied} messages that were copied")
        })
    }

    fn emptiness(&self, parts: &Parts, now: Millis) -> Option<Emptiness> {
        let longest = 2 * parts.plan.discovery_interval + parts.plan.to.request_timeout;
        let is_current = |it: &Emptiness| now.since(it.seen_at) <= longest;
        self.emptiness.filter(is_current).filter(|it| it.position == parts.ledger.position())
    }

    /// The destination of a balanced copy shows no message now. Returns since when it has not.
    fn handle_emptiness(&mut self, parts: &Parts, now: Millis) -> Millis {
        let since = self.emptiness(parts, now).map_or(now, |known| known.since);
        self.emptiness = Some(Emptiness { since, seen_at: now, position: parts.ledger.position() });
        since
    }

    /// A lookup may trail a recent ack, so only a resume decides whether the copies are gone. A
    /// node of 0.10 without a copy of the partition shows it as empty in every lookup. There the
    /// feed first probes the primary with a poll, and goes on copying meanwhile.
    fn check_empty(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        known: u64,
        partitions: u32,
    ) -> Flow {
        if !ctx.conns.counters_lag(parts.down()) {
            if parts.is_balanced() {
                self.handle_emptiness(parts, ctx.now.mono);
            }
            return Err(Transition::Restart);
        }
        if !ctx.conns.is_up(parts.down()) {
            return Ok(());
        }
        // A balanced copy has no partition of its own, so it probes one after the other.
        if parts.is_balanced() {
            if !parts.buffers.is_probing() {
                self.unprobed = 0..partitions;
                self.probe_next(parts, ctx);
            }
            return Ok(());
        }
        // A poll beyond the end returns only the last offset. That is 0 for a single message too.
        let (from, message) = match parts.ledger.entry().last {
            _ if known > 1 => (PollFrom::Offset(known.saturating_add(PROBE_DISTANCE)), 0),
            Some(_) => (PollFrom::First, last_len(&parts.ledger)),
            None => (PollFrom::First, COMPARE_BYTES),
        };
        if message > COMPARE_BYTES {
            // Only a resume can get the buffer for large messages.
            return Err(Transition::Restart);
        }
        if parts.buffers.begin_probe(ctx, message + PROBE_REPLY) {
            parts.poll_within(ctx, Purpose::Tail, from, 1, message + PROBE_REPLY);
        } else {
            self.empty = Some(partitions);
            ctx.wake(Some(ctx.now.mono + RECHECK_AFTER));
        }
        Ok(())
    }

    /// Without room for the probe, the next lookup starts them all again.
    fn probe_next(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) {
        if let Some(partition) = self.unprobed.next()
            && parts.buffers.begin_probe(ctx, PROBE_REPLY)
        {
            let TopicName { stream, topic } = parts.topic.downstream.clone();
            let from = PollFrom::Offset(BEYOND_ANY_END);
            let poll = Request::Poll { stream, topic, partition, from, count: 1 };
            parts.request(ctx, poll, Purpose::Tail, PROBE_REPLY);
        }
    }

    /// Resumes unless the probe shows that the partition has an end. A send's ack tells that too.
    pub fn handle_probe(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        reply: &Result<Reply, Failure>,
    ) -> Flow {
        parts.buffers.end_probe(ctx);
        let has_end =
            matches!(reply, Ok(Reply::Polled(it)) if it.count > 0 || it.current_offset > 0);
        match has_end || !parts.writer.is_empty() {
            true => self.emptiness = None,
            false if !parts.is_balanced() => return Err(Transition::Restart),
            false if reply.is_err() => {}
            false if !self.unprobed.is_empty() => self.probe_next(parts, ctx),
            false => return self.handle_no_end(parts, ctx.now.mono),
        }
        Ok(())
    }

    /// Every partition of a balanced copy ends at offset 0, and so has had one message at most. A
    /// server that is starting shows the same, so it has to last.
    fn handle_no_end(&mut self, parts: &Parts, now: Millis) -> Flow {
        let (since, copied) = (self.handle_emptiness(parts, now), parts.ledger.known_end());
        let lost = copied.filter(|copied| *copied > u64::from(self.unprobed.end));
        match lost.filter(|_| now.since(since) >= parts.plan.reset_grace) {
            Some(copied) => Err(Transition::Emptied(OpenStop::purged(parts, copied).detail)),
            None => Ok(()),
        }
    }
}
