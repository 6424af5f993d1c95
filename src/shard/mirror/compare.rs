//! The step of resume that checks that the last messages readable on both sides are equal.
//!
//! ```text
//! destination's last 16 ─▶ the same messages upstream ─┬─ equal ────────────▶ go on
//!                                                      ├─ different ────────▶ diverged
//!                                                      └─ gone (retention) ─▶ saved fingerprint
//! ```

use super::ledger::Ledger;
use super::parts::{Flow, Parts, hold, records_of};
use crate::batch::{Fingerprint, target};
use crate::iggy_wire::{PollFrom, Polled, Record};
use crate::ingest::history::{end_of_empty_reply, end_of_log_read, end_of_reply, fingerprint};
use crate::shard::pipeline::conns::Purpose;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

/// The most messages that are compared.
const COMPARE_MESSAGES: u64 = 16;
/// The most bytes that are compared at once. A larger message needs the large slot.
pub(super) const COMPARE_BYTES: u64 = 1024 * 1024;
/// Bytes of a message's header and of its part of a record header.
const MESSAGE_OVERHEAD: u64 = 48 + 256;

/// The result of one step of a comparison.
pub(super) enum Verdict {
    /// A poll is in flight.
    Pending,
    /// The sides agree. The fingerprint is that of the destination's last message, if verified.
    Equal(Option<Fingerprint>),
    /// The offset map has changed, so the comparison must be repeated.
    Repeat,
    /// The destination holds messages that were not copied from upstream.
    Diverged(String),
    /// Upstream holds other messages than those that were copied from it.
    OtherHistory(String),
    /// Upstream has lacked copied messages for `reset_grace`.
    HistoryLost(String),
}

#[derive(Debug)]
pub(super) struct Comparison {
    /// The destination's end offset.
    pub end: u64,
    /// The upstream offset that corresponds to `end`.
    pub position: u64,
    /// The destination's last messages were found upstream.
    pub has_match: bool,
    /// Offsets and fingerprints of the destination's last messages, ascending.
    seen: Vec<(u64, Fingerprint)>,
}

impl Comparison {
    /// `one_by_one` is set after a reply that was too large.
    pub fn begin(
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        end: u64,
        one_by_one: bool,
    ) -> (Comparison, Verdict) {
        let first = parts.ledger.map().pieces().first().map_or(0, target);
        let position = parts.ledger.map().upstream(end);
        let verdict = if position.is_none() {
            Verdict::Diverged(format!(
                "the destination ends at offset {end}, below offset {first} where this copy began"
            ))
        } else if end == first {
            Verdict::Equal(None)
        } else if parts.ledger.sole_message().is_some() {
            // An append has no known ack. The destination's first offset tells where it landed.
            parts.poll(ctx, Purpose::CompareSaved, PollFrom::First, 1);
            Verdict::Pending
        } else {
            let fit = COMPARE_BYTES / (last_len(&parts.ledger) + MESSAGE_OVERHEAD);
            let most = if one_by_one { 1 } else { fit.clamp(1, COMPARE_MESSAGES) };
            let count = most.min(end - first);
            let from = PollFrom::Offset(end - count);
            parts.poll(ctx, Purpose::CompareDownstream, from, u32::try_from(count).unwrap_or(1));
            Verdict::Pending
        };
        (
            Comparison { end, position: position.unwrap_or(0), has_match: false, seen: Vec::new() },
            verdict,
        )
    }

    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        polled: &Polled,
    ) -> Flow<Verdict> {
        let records = records_of(polled)?;
        match purpose {
            Purpose::CompareDownstream => self.handle_destination(parts, ctx, polled, &records),
            Purpose::CompareUpstream => self.handle_upstream(parts, ctx, polled, &records),
            _ if parts.ledger.sole_message().is_none() => Ok(self.handle_saved(parts, &records)),
            _ => {
                match records.first().map(Record::first_offset) {
                    Some(0) => parts.ledger.sole_message_was_lost(ctx),
                    None if end_of_empty_reply(polled) != self.end => return self.not_ready(),
                    _ => parts.ledger.sole_message_had_expired(),
                }
                Ok(Verdict::Repeat)
            }
        }
    }

    /// Takes the destination's last messages and polls upstream for the same ones.
    fn handle_destination(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        records: &[Record],
    ) -> Flow<Verdict> {
        let end = self.end;
        let messages = records.iter().flat_map(Record::messages).filter(|it| it.offset < end);
        self.seen = messages.map(|message| (message.offset, fingerprint(&message))).collect();
        let last = self.seen.last().map(|(offset, _)| *offset);
        if last.is_none() && end_of_empty_reply(polled) == end {
            // Retention has removed all copies. Only the length of the upstream log can be checked.
            let from = PollFrom::Offset(self.position.saturating_sub(1));
            parts.poll(ctx, Purpose::CompareUpstream, from, 1);
            return Ok(Verdict::Pending);
        }
        let Some((last, piece)) = last.zip(parts.ledger.map().piece_of(end - 1)) else {
            return self.not_ready();
        };
        if last + 1 != end {
            let detail = format!("asked for the message before {end}, got {last}");
            return hold(reason::DESTINATION_NOT_READY, detail);
        }
        // Only the messages of the last piece are contiguous upstream.
        self.seen.retain(|(offset, _)| *offset >= target(&piece));
        let first = self.seen.first().map_or(last, |(offset, _)| *offset);
        let from = PollFrom::Offset(first.saturating_add_signed(-piece.delta));
        parts.poll(ctx, Purpose::CompareUpstream, from, u32::try_from(end - first).unwrap_or(1));
        Ok(Verdict::Pending)
    }

    fn handle_upstream(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        records: &[Record],
    ) -> Flow<Verdict> {
        let map = parts.ledger.map();
        let first = records.first().map(Record::first_offset);
        // Retention can explain later messages than those requested, but never earlier ones.
        let asked = self.seen.first().and_then(|(at, _)| map.upstream(*at));
        if let Some((asked, got)) = asked.zip(first).filter(|(asked, got)| got < asked) {
            let detail = format!("asked upstream for offset {asked}, got {got}");
            return hold(reason::WAITING_UPSTREAM, detail);
        }
        let mut has_match = false;
        for message in records.iter().flat_map(Record::messages) {
            let Some(there) = map.downstream(message.offset) else { continue };
            let Some(seen) = self.seen_at(there) else { continue };
            if fingerprint(&message) != seen {
                let detail = format!(
                    "upstream offset {} and destination offset {there} hold different messages",
                    message.offset
                );
                if self.upstream_differs(&parts.ledger, records) {
                    return Ok(Verdict::OtherHistory(detail));
                }
                return Ok(Verdict::Diverged(detail));
            }
            has_match = true;
        }
        let log_end = match records.last() {
            Some(last) => end_of_reply(polled, last),
            None => end_of_log_read(polled, self.position),
        };
        if log_end < self.position {
            return self.upstream_is_short(parts, ctx, log_end);
        }
        if has_match {
            self.has_match = true;
            return Ok(Verdict::Equal(self.seen.last().map(|(_, seen)| *seen)));
        }
        let (now, shown) = (ctx.now.mono, first.map_or(0, |first| log_end.saturating_sub(first)));
        if !self.seen.is_empty()
            && parts.history.messages() > shown
            && now.since(parts.history.short_since(now)) < parts.plan.reset_grace
        {
            let detail = "upstream shows nothing to compare, and fewer messages than it counts";
            return parts.recheck(ctx, reason::WAITING_UPSTREAM, detail.into());
        }
        Ok(self.compare_with_saved(parts, ctx))
    }

    /// Whether upstream is the side that changed: the destination still has the message that was
    /// saved as the last one, and upstream has another in its place.
    fn upstream_differs(&self, ledger: &Ledger, records: &[Record]) -> bool {
        let Some(saved) = ledger.entry().last else { return false };
        let is_copy = |(at, seen): &(u64, Fingerprint)| {
            ledger.map().downstream(saved.offset) == Some(*at) && *seen == saved.fingerprint
        };
        let mut messages = records.iter().flat_map(Record::messages);
        let upstream = messages.find(|message| message.offset == saved.offset);
        let has_expired = records.first().is_some_and(|first| first.first_offset() > saved.offset);
        !has_expired
            && self.seen.iter().any(is_copy)
            && upstream.is_none_or(|message| fingerprint(&message) != saved.fingerprint)
    }

    /// The upstream log ends below what the destination holds. It is not ready, or it lost data.
    fn upstream_is_short(&self, parts: &mut Parts, ctx: &Ctx<'_>, log_end: u64) -> Flow<Verdict> {
        let since = parts.history.short_since(ctx.now.mono);
        let detail = format!(
            "the upstream log ends at offset {log_end}, copied were messages up to {}",
            self.position
        );
        let (reason, detail) = parts.history.explain_lag(ctx, since, detail);
        if ctx.now.mono.since(since) < parts.plan.reset_grace || parts.history.may_lag(ctx) {
            return parts.recheck(ctx, reason, detail);
        }
        parts.history.clear_short();
        // If upstream has all that is known to be copied, the destination has too much.
        let is_intact = log_end >= parts.ledger.position();
        Ok(if is_intact { Verdict::Diverged(detail) } else { Verdict::HistoryLost(detail) })
    }

    /// Retention has removed the upstream messages, so the saved fingerprint stands in for them.
    fn compare_with_saved(&self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Verdict {
        let Some((at, saved)) = saved_copy(&parts.ledger).filter(|(at, _)| *at < self.end) else {
            let detail = "nothing is left to compare; the saved distance decides";
            parts.ledger.error(format!("{}: {detail}", parts.topic.upstream));
            return Verdict::Equal(None);
        };
        if let Some(seen) = self.seen_at(at) {
            return self.saved_verdict(at, seen == saved);
        }
        parts.poll(ctx, Purpose::CompareSaved, PollFrom::Offset(at), 1);
        Verdict::Pending
    }

    /// Handles the destination's message that should match the saved fingerprint.
    fn handle_saved(&self, parts: &mut Parts, records: &[Record]) -> Verdict {
        let Some((at, saved)) = saved_copy(&parts.ledger) else { return Verdict::Pending };
        if let Some(seen) = records.iter().flat_map(Record::messages).find(|it| it.offset == at) {
            return self.saved_verdict(at, fingerprint(&seen) == saved);
        }
        parts.ledger.error(
            "retention removed what could be compared on both sides; the saved distance decides",
        );
        Verdict::Equal(None)
    }

    fn saved_verdict(&self, at: u64, is_equal: bool) -> Verdict {
        if is_equal {
            let last = self.seen.last().filter(|(offset, _)| *offset + 1 == self.end);
            return Verdict::Equal(last.map(|(_, seen)| *seen));
        }
        Verdict::Diverged(format!("destination offset {at} does not hold the message saved for it"))
    }

    fn seen_at(&self, at: u64) -> Option<Fingerprint> {
        self.seen.iter().find(|(offset, _)| *offset == at).map(|(_, seen)| *seen)
    }

    fn not_ready(&self) -> Flow<Verdict> {
        let detail = format!("the destination returned nothing below its end {}", self.end);
        hold(reason::DESTINATION_NOT_READY, detail)
    }
}

/// The destination offset and the fingerprint of the last message that was copied.
fn saved_copy(ledger: &Ledger) -> Option<(u64, Fingerprint)> {
    let last = ledger.entry().last?;
    Some((ledger.map().downstream(last.offset)?, last.fingerprint))
}

/// Bytes of payload and headers of the last message that was copied.
pub(super) fn last_len(ledger: &Ledger) -> u64 {
    let last = ledger.entry().last.map(|last| last.fingerprint);
    last.map_or(0, |last| u64::from(last.payload_len) + u64::from(last.headers_len))
}
