//! The step of resume that finds the upstream offset at which a new copy starts.
//!
//! A start that is too high loses messages without a trace. The offset from one poll is therefore
//! accepted only when a different poll agrees: no message is right below it, or for `latest` the
//! log ends there or has grown from there.
//!
//! A start that was fixed when upstream was first seen takes precedence. If retention has passed it
//! since, the first poll finds a gap there. If a purge has restarted the offsets since, every
//! message came after the start, and the copy begins at 0.
//!
//! The message before the start is read too, if there is one. It is the *anchor*, by which later
//! polls prove the history although nothing was copied yet.

use super::compare::COMPARE_BYTES;
use super::event::Start;
use super::history::Reset;
use super::parts::{Flow, Parts, describe_offset, fail, hold, records_of};
use crate::config::{InitialOffset, OnNonemptyDestination};
use crate::iggy_wire::{PollFrom, Polled, Record, Verify};
use crate::ingest::history::{end_of_empty_reply, fingerprint};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::statefile::LastMessage;
use crate::status::reason;

/// How much younger than a start the oldest message must be to show a purge. The two times come
/// from different clocks.
const CLOCK_MARGIN_MICROS: u64 = 2_000_000;

#[derive(Debug)]
pub(super) struct StartSearch {
    /// The destination's end offset.
    pub end: u64,
    /// The result of the first poll, which the second must confirm.
    candidate: Option<u64>,
    /// A fixed `latest` start and the end of the log, while the oldest message is polled.
    checking: Option<(Start, u64)>,
    /// The start, while its anchor is polled.
    anchoring: Option<u64>,
}

/// The upstream offset at which a copy starts, and the message before it if that is known.
pub(super) type Located = (u64, Option<LastMessage>);

impl StartSearch {
    /// `is_same_topic`: the destination is the topic of the feed's position. What it holds then
    /// is the old history, or a batch that landed after a purge.
    pub fn begin(
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        end: u64,
        is_same_topic: bool,
    ) -> Flow<StartSearch> {
        let is_known = is_same_topic || parts.history.reset == Some(Reset::History);
        let is_foreign = end > 0 && !parts.is_balanced() && !is_known;
        if is_foreign && parts.plan.on_nonempty_destination == OnNonemptyDestination::Fail {
            let detail = format!(
                "destination {} partition {} already ends at offset {end} and no saved position \
                 accounts for its messages",
                parts.topic.downstream, parts.partition
            );
            return fail(reason::NONEMPTY_DESTINATION, detail);
        }
        let from = match initial_offset(parts) {
            InitialOffset::Earliest => PollFrom::First,
            InitialOffset::Latest => PollFrom::Last,
            InitialOffset::At(offset) => PollFrom::Offset(offset),
        };
        parts.poll(ctx, Purpose::Locate, from, 1);
        Ok(StartSearch { end, candidate: None, checking: None, anchoring: None })
    }

    /// Returns the start once it is certain.
    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow<Option<Located>> {
        let located = match self.anchoring {
            Some(start) => (start, anchor(polled, start)),
            None => {
                let Some(start) = self.settle(parts, ctx, polled)? else { return Ok(None) };
                // One attempt only: a message that is not to be copied must not hold the feed.
                if start > 0
                    && initial_offset(parts) != InitialOffset::Earliest
                    && !std::mem::replace(&mut parts.history.has_tried_anchor, true)
                {
                    self.anchoring = Some(start);
                    parts.poll(ctx, Purpose::Locate, PollFrom::Offset(start - 1), 1);
                    return Ok(None);
                }
                (start, None)
            }
        };
        parts.history.start = None;
        Ok(Some(located))
    }

    /// Decides between the start that was fixed and the one that is found now.
    fn settle(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow<Option<u64>> {
        if let Some((fixed, log_end)) = self.checking {
            return check_fixed(parts, ctx, polled, fixed, log_end).map(Some);
        }
        let Some(found) = self.find(parts, ctx, polled)? else { return Ok(None) };
        let is_latest = initial_offset(parts) == InitialOffset::Latest;
        let fixed = parts.history.start;
        Ok(Some(match fixed.filter(|it| it.created_at == parts.history.created_at()) {
            Some(fixed) if fixed.is_imported && fixed.offset > 0 => fixed.offset,
            Some(fixed) if is_latest && fixed.offset > 0 => {
                self.checking = Some((fixed, found));
                parts.poll(ctx, Purpose::Locate, PollFrom::First, 1);
                return Ok(None);
            }
            // The earliest offset was computed from a message count, which may trail.
            Some(fixed) => fixed.offset.min(found),
            None => found,
        }))
    }

    /// Where the copy would start if upstream were first seen now.
    fn find(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, polled: &Polled) -> Flow<Option<u64>> {
        let records = records_of(polled)?;
        let first = records.first().map(Record::first_offset);
        let initial = initial_offset(parts);
        let is_latest = initial == InitialOffset::Latest;
        if let Some(start) = self.candidate {
            let ends_there = first.is_none() && end_of_empty_reply(polled) == start;
            if first == Some(start) || (is_latest && ends_there) {
                return Ok(Some(start));
            }
            let first = describe_offset(first);
            let detail = format!(
                "the upstream log begins at {start} according to one poll, but another poll \
                 returned {first}"
            );
            return hold(reason::WAITING_UPSTREAM, detail);
        }
        let start = if is_latest { records.last().map(Record::next_offset) } else { first };
        let Some(start) = start else {
            return start_of_empty_log(parts, ctx, end_of_empty_reply(polled)).map(Some);
        };
        if start == 0 || initial == InitialOffset::At(start) {
            return Ok(Some(start));
        }
        self.candidate = Some(start);
        let probe = if is_latest { start } else { start - 1 };
        parts.poll(ctx, Purpose::Locate, PollFrom::Offset(probe), 1);
        Ok(None)
    }
}

/// The message right before `start`, if it is sound and small enough to be read at each reconnect.
fn anchor(polled: &Polled, start: u64) -> Option<LastMessage> {
    let records = polled.scan(Verify::Full).ok().filter(|_| polled.body_len() <= COMPARE_BYTES)?;
    let message = records.iter().flat_map(Record::messages).next()?;
    let last = LastMessage { offset: message.offset, fingerprint: fingerprint(&message) };
    (last.offset == start - 1).then_some(last)
}

/// The fixed start, or 0 if the log was purged since. `oldest` is a poll of its first message.
///
/// Only the oldest message is dated, so a server clock that runs ahead is mistaken for a purge
/// only if the whole log is younger than the skew. A short log may be that of a lagging follower.
fn check_fixed(
    parts: &mut Parts,
    ctx: &Ctx<'_>,
    oldest: &Polled,
    fixed: Start,
    log_end: u64,
) -> Flow<u64> {
    let is_short = log_end < fixed.offset && !parts.history.may_lag(ctx);
    let Some(first) = records_of(oldest)?.first().map(Record::first_offset) else {
        let now = ctx.now.mono;
        let may_be_starting =
            is_short && now.since(parts.history.short_since(now)) < parts.plan.reset_grace;
        if may_be_starting || parts.history.messages() > 0 {
            let detail = "the upstream log returns no message although it had some";
            return parts.recheck(ctx, reason::WAITING_UPSTREAM, detail.into());
        }
        return Ok(if is_short { 0 } else { fixed.offset });
    };
    let limit = fixed.seen_at.saturating_add(CLOCK_MARGIN_MICROS);
    let is_younger = first < fixed.offset && oldest.first_appended_at() > Some(limit);
    Ok(if is_short || is_younger { 0 } else { fixed.offset })
}

/// Partitions that were added later, refills and new histories start at the first message.
fn initial_offset(parts: &Parts) -> InitialOffset {
    let is_late = parts.ledger.entry().first_count.is_some_and(|count| parts.partition >= count);
    let (start, created_at) = (parts.history.start, parts.history.created_at());
    let is_replaced = start.is_some_and(|it| it.created_at < created_at);
    if is_late || is_replaced || parts.history.reset.is_some() {
        InitialOffset::Earliest
    } else if start.is_some_and(|it| it.is_timed && it.created_at == created_at) {
        InitialOffset::Latest
    } else {
        parts.plan.initial_offset
    }
}

/// A server that is starting returns no messages either. A log that has had messages is therefore
/// taken as empty only after `reset_grace`, and only if it counts none or its end is the start.
fn start_of_empty_log(parts: &mut Parts, ctx: &Ctx<'_>, log_end: u64) -> Flow<u64> {
    if let InitialOffset::At(offset) = initial_offset(parts)
        && offset >= log_end
    {
        return Ok(offset);
    }
    let (now, counts_some) = (ctx.now.mono, parts.history.messages() > 0);
    if log_end > 0 || counts_some {
        let is_recent = now.since(parts.history.short_since(now)) < parts.plan.reset_grace;
        // After a crash the end may name a lost message, and later ones come above it.
        let is_latest = initial_offset(parts) == InitialOffset::Latest && log_end > 0;
        if is_recent || (counts_some && !is_latest) {
            let detail =
                "the upstream log returns no message although it is not empty; it may be starting";
            return parts.recheck(ctx, reason::WAITING_UPSTREAM, detail.into());
        }
    }
    Ok(log_end)
}
