//! The step of resume that checks that the last messages readable on both sides are equal.
//!
//! ```text
//! destination's last 16 ─▶ the same messages upstream ─┬─ equal ────────────▶ go on
//!                                                      ├─ different ────────▶ diverged
//!                                                      └─ gone (retention) ─▶ saved fingerprint
//! ```
//!
//! If the destination has a new hole, the messages before it are compared first, and then those
//! after it.

use super::ledger::Ledger;
use super::parts::{Flow, Parts, hold, records_of};
use super::stop::with_loss;
use super::tail::{Hole, Tail};
use crate::batch::{Fingerprint, OffsetMap, target};
use crate::iggy_wire::{PollFrom, Polled, Record};
use crate::ingest::history::{end_of_empty_reply, end_of_log_read, end_of_reply, fingerprint};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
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
    pub tail: Tail,
    /// Where the compared messages end: at the end of the destination, or before its new hole,
    /// or before the messages there that upstream never had.
    end: u64,
    /// The destination has such messages after `end`.
    has_unshared: bool,
    /// The upstream offset that corresponds to `end`.
    pub position: u64,
    /// The destination's last messages were found upstream.
    pub has_match: bool,
    /// The upstream and the destination offset after the new hole, once the comparison is past it.
    pub hole: Option<(u64, u64)>,
    /// The ledger's map, with that hole.
    map: OffsetMap,
    one_by_one: bool,
    /// Offsets and fingerprints of the destination's last messages, ascending.
    seen: Vec<(u64, Fingerprint)>,
}

impl Comparison {
    /// `one_by_one` is set after a reply that was too large.
    pub fn begin(
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        tail: Tail,
        one_by_one: bool,
    ) -> (Comparison, Verdict) {
        let (map, position) = (parts.ledger.map().clone(), parts.ledger.position());
        let (end, has_match, hole, seen) = (tail.end, false, None, Vec::new());
        let has_unshared = false;
        let mut it = Comparison {
            tail,
            end,
            has_unshared,
            position,
            has_match,
            hole,
            map,
            one_by_one,
            seen,
        };
        let known = parts.ledger.known_end().unwrap_or(0);
        let verdict = match tail.hole {
            None => it.start(parts, ctx, end),
            Some(Hole::Between { from, to }) if from < known => {
                let detail = format!("the destination has messages from offset {to} on");
                Verdict::Diverged(with_loss(format!("{detail}, after a hole"), from, known))
            }
            Some(Hole::Between { from, .. }) => it.start(parts, ctx, from),
            Some(Hole::First { to } | Hole::Lost { to } | Hole::Possible { to }) => {
                it.cross(parts, ctx, to)
            }
        };
        let verdict = it.proceed(parts, ctx, verdict);
        (it, verdict)
    }

    /// Compares the messages before destination offset `end`.
    fn start(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, end: u64) -> Verdict {
        let first = self.map.pieces().first().map_or(0, target);
        (self.end, self.has_match, self.seen) = (end, false, Vec::new());
        let Some(position) = self.map.upstream(end) else {
            let place = if end < first {
                format!("below offset {first} where this copy began")
            } else {
                "among offsets that it had skipped".to_owned()
            };
            return Verdict::Diverged(format!("the destination ends at offset {end}, {place}"));
        };
        (self.position, self.end) = (position, self.map.shared_end(end));
        self.has_unshared = self.end < end;
        let end = self.end;
        if end == first {
            return Verdict::Equal(None);
        }
        if self.has_sole_message(&parts.ledger) {
            // An append has no known ack. The destination's first offset tells where it landed.
            parts.poll(ctx, Purpose::CompareSaved, PollFrom::First, 1);
        } else {
            let fit = COMPARE_BYTES / (last_len(&parts.ledger) + MESSAGE_OVERHEAD);
            let most = if self.one_by_one { 1 } else { fit.clamp(1, COMPARE_MESSAGES) };
            let count = most.min(end - first);
            let from = PollFrom::Offset(end - count);
            parts.poll(ctx, Purpose::CompareDownstream, from, u32::try_from(count).unwrap_or(1));
        }
        Verdict::Pending
    }

    /// Compares the messages after the hole, which must continue at the position.
    fn cross(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, to: u64) -> Verdict {
        self.map.push_hole(self.position, to);
        self.hole = Some((self.position, to));
        self.start(parts, ctx, self.tail.end)
    }

    /// Starts the next part of the comparison, if one has ended and another follows.
    fn proceed(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, verdict: Verdict) -> Verdict {
        match (self.tail.hole, self.hole, &verdict) {
            (_, _, Verdict::Pending) => verdict,
            (Some(Hole::Between { to, .. }), None, Verdict::Equal(_)) => self.cross(parts, ctx, to),
            _ if self.is_tentative() && !self.has_match => {
                (self.map, self.hole) = (parts.ledger.map().clone(), None);
                self.start(parts, ctx, self.tail.end)
            }
            (Some(Hole::First { to } | Hole::Possible { to }), Some(_), Verdict::Equal(_))
                if parts.ledger.has_copies() =>
            {
                parts.ledger.error(format!(
                    "the destination crashed and has no message below offset {to}: retention is \
                     assumed to have removed them, and they are not sent again"
                ));
                verdict
            }
            _ => verdict,
        }
    }

    /// A possible hole is assumed, and only equal messages will confirm it.
    fn is_tentative(&self) -> bool {
        matches!(self.tail.hole, Some(Hole::Possible { .. })) && self.hole.is_some()
    }

    fn has_sole_message(&self, ledger: &Ledger) -> bool {
        ledger.sole_message().is_some() && self.hole.is_none()
    }

    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        polled: &Polled,
    ) -> Flow<Verdict> {
        let records = records_of(polled)?;
        let verdict = match purpose {
            Purpose::CompareDownstream => self.handle_destination(parts, ctx, polled, &records)?,
            Purpose::CompareUpstream => self.handle_upstream(parts, ctx, polled, &records)?,
            _ if !self.has_sole_message(&parts.ledger) => self.handle_saved(parts, &records),
            _ => {
                match records.first().map(Record::first_offset) {
                    Some(0) => parts.ledger.sole_message_was_lost(ctx),
                    None if end_of_empty_reply(polled) != self.end => return self.not_ready(),
                    _ => parts.ledger.sole_message_had_expired(),
                }
                Verdict::Repeat
            }
        };
        Ok(self.proceed(parts, ctx, verdict))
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
        let reported = end_of_empty_reply(polled);
        if last.is_none() && (reported == end || self.has_unshared && reported > end) {
            // Retention has removed all copies. Only the length of the upstream log can be checked.
            // A message that was skipped may be unreadable.
            let before = self.position.saturating_sub(1);
            let is_skipped = parts.ledger.entry().has_gap_at(before);
            let from = PollFrom::Offset(if is_skipped { self.position } else { before });
            parts.poll(ctx, Purpose::CompareUpstream, from, 1);
            return Ok(Verdict::Pending);
        }
        let Some((last, piece)) = last.zip(self.map.piece_of(end - 1)) else {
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
        let map = &self.map;
        let first = records.first().map(Record::first_offset);
        // Retention can explain later messages than those requested, but never earlier ones.
        let asked = self.seen.first().and_then(|(at, _)| map.upstream(*at));
        if let Some((asked, got)) = asked.zip(first).filter(|(asked, got)| got < asked) {
            let detail = format!("asked upstream for offset {asked}, got {got}");
            return hold(reason::WAITING_UPSTREAM, detail);
        }
        let until = asked.unwrap_or(0) + self.seen.len() as u64;
        let (mut has_match, mut next) = (false, u64::MAX);
        for message in records.iter().flat_map(Record::messages) {
            if next < message.offset.min(until) {
                return Ok(self.upstream_lacks(&parts.ledger, records, next));
            }
            next = message.offset + 1;
            let Some(there) = map.downstream(message.offset) else { continue };
            let Some(seen) = self.seen_at(there) else { continue };
            if fingerprint(&message) != seen {
                let detail = format!(
                    "upstream offset {} and destination offset {there} hold different messages",
                    message.offset
                );
                return Ok(self.difference(&parts.ledger, records, first.unwrap_or(0), detail));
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
        if let Some(asked) = asked.filter(|_| parts.history.messages() > shown) {
            if now.since(parts.history.short_since(now)) < parts.plan.reset_grace {
                let detail =
                    "upstream returns no message to compare, and fewer messages than it reports";
                return parts.recheck(ctx, reason::WAITING_UPSTREAM, detail.into());
            }
            if first.is_some() {
                // Upstream has older messages, so retention has not removed these.
                return Ok(self.upstream_lacks(&parts.ledger, records, asked));
            }
        }
        Ok(self.compare_with_saved(parts, ctx))
    }

    /// Upstream has a hole at `offset`, where the destination has a message.
    fn upstream_lacks(&self, ledger: &Ledger, records: &[Record], offset: u64) -> Verdict {
        let detail = format!("upstream skips offset {offset}, which the destination has a copy of");
        self.difference(ledger, records, offset, detail)
    }

    /// Upstream is the side that changed if the destination still has the message that was saved as
    /// the last one, and upstream has another or none in its place. Retention explains what is
    /// missing below offset `from`.
    fn difference(&self, ledger: &Ledger, records: &[Record], from: u64, why: String) -> Verdict {
        let Some(saved) = ledger.entry().last else { return Verdict::Diverged(why) };
        let is_copy = |(at, seen): &(u64, Fingerprint)| {
            ledger.map().downstream(saved.offset) == Some(*at) && *seen == saved.fingerprint
        };
        let mut messages = records.iter().flat_map(Record::messages);
        let upstream = messages.find(|message| message.offset == saved.offset);
        let has_changed = from <= saved.offset
            && self.seen.iter().any(is_copy)
            && upstream.is_none_or(|message| fingerprint(&message) != saved.fingerprint);
        if has_changed { Verdict::OtherHistory(why) } else { Verdict::Diverged(why) }
    }

    /// The upstream log ends below what the destination holds. It is not ready, or it lost data.
    fn upstream_is_short(&self, parts: &mut Parts, ctx: &Ctx<'_>, log_end: u64) -> Flow<Verdict> {
        let since = parts.history.short_since(ctx.now.mono);
        let detail = format!(
            "the upstream log ends at offset {log_end}, but messages were copied up to {}",
            self.position
        );
        let (reason, detail) = parts.history.explain_lag(ctx, since, detail);
        if ctx.now.mono.since(since) < parts.plan.reset_grace || parts.history.may_lag(ctx) {
            return parts.recheck(ctx, reason, detail);
        }
        // Without the possible hole the log is shorter still, so the wait is not repeated.
        if !self.is_tentative() {
            parts.history.clear_short();
        }
        // If upstream has all that is known to be copied, the destination has too much.
        let is_intact = log_end >= parts.ledger.position();
        Ok(if is_intact { Verdict::Diverged(detail) } else { Verdict::HistoryLost(detail) })
    }

    /// Retention has removed the upstream messages, so the saved fingerprint stands in for them.
    fn compare_with_saved(&self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Verdict {
        let Some((at, saved)) = saved_copy(&parts.ledger).filter(|(at, _)| *at < self.end) else {
            let detail =
                "no message is left to compare; the mirror relies on the saved offset mapping";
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
            "retention removed what could be compared on both sides; the mirror relies on the \
             saved offset mapping",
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
