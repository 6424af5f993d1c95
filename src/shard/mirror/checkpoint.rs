//! A mirror feed's entry in the state file, and every rule by which that entry changes.
//!
//! One case needs explaining. A destination that reports an empty log after a single message was
//! acked has either lost that *sole message* and assigns offset 0 again, or retention has removed
//! it and offset 1 is next. If the feed goes on, as in a refill, only an append tells which:
//!
//! ```text
//!                          upstream has it: sent again     upstream no longer has it
//! append lands at 0: lost  nothing to record               a gap record
//! append lands at 1        a repeat record                 nothing to record
//! ```
//!
//! Until then the open question is saved as a repeat record of that one message, next to a position
//! that maps to offset 0. The record is removed if nothing was repeated.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::{Fingerprint, Gap, OffsetMap, Repeat, target};
use crate::config::{InitialOffset, Partitions, TopicPlan};
use crate::iggy_wire::Batch;
use crate::ingest::history::fingerprint;
use crate::shard::event::FeedSpec;
use crate::shard::pipeline::context::Ctx;
use crate::shard::snapshot::FeedMap;
use crate::statefile::{Counters, FeedState, LastMessage};
use crate::time::Millis;

/// A copy starts at destination offset `end`. Removes repeat records that would pass for an open
/// question about a sole message.
pub(crate) fn forget_sole_message(entry: &mut FeedState, end: u64) {
    while entry.repeats.pop_if(|repeat| end == 0 && repeat.len() == 1).is_some() {}
}

pub(super) struct Ledger {
    entry: FeedState,
    map: OffsetMap,
    /// Offsets correspond on both sides, which they do not in balanced mode.
    is_exact: bool,
    /// The entry has a position: it was loaded, or its start was located.
    is_started: bool,
    /// A save must be requested before the next send.
    needs_barrier: bool,
    /// The generation that must be on disk before the next send, even across reconnects.
    barrier: Option<u64>,
    /// The feed stopped in order and has sent nothing since.
    is_clean: bool,
    /// When a send was lost that the destination may still append.
    unsettled_since: Option<Millis>,
    /// Acked messages that the destination later lacked. Status keeps counting them.
    missed: u64,
    last_error: String,
    /// Why the latest epoch began. Later errors replace `last_error` before that is logged.
    epoch_cause: Option<Arc<str>>,
}

impl Ledger {
    pub fn new(spec: FeedSpec, now: Millis) -> Ledger {
        let TopicPlan { upstream, downstream } = spec.plan.topics[spec.topic].clone();
        let is_exact = spec.plan.partitions == Partitions::Preserve;
        let is_started = spec.saved.is_some();
        let fresh = || FeedState::fresh(upstream, downstream, spec.partition);
        let mut entry = spec.saved.unwrap_or_else(fresh);
        entry.first_count = Some(spec.first_count);
        let is_clean = std::mem::take(&mut entry.clean_stop);
        Ledger {
            map: entry.map(),
            entry,
            is_exact,
            is_started,
            needs_barrier: true,
            barrier: None,
            is_clean,
            unsettled_since: (is_started && !is_clean && is_exact).then_some(now),
            missed: 0,
            last_error: String::new(),
            epoch_cause: None,
        }
    }

    pub fn entry(&self) -> &FeedState {
        &self.entry
    }

    /// The entry, once it has a position.
    pub fn started(&self) -> Option<&FeedState> {
        self.is_started.then_some(&self.entry)
    }

    pub fn map(&self) -> &OffsetMap {
        &self.map
    }

    /// The next upstream offset to copy.
    pub fn position(&self) -> u64 {
        self.entry.position
    }

    /// The destination offset that belongs to the position.
    pub fn known_end(&self) -> Option<u64> {
        self.map.downstream(self.entry.position)
    }

    /// The destination offset at which the copy began.
    pub fn first_copy(&self) -> Option<u64> {
        self.map.pieces().first().filter(|_| self.is_started).map(target)
    }

    /// Whether the destination should hold any copy, retention aside.
    pub fn has_copies(&self) -> bool {
        let range = self.first_copy().zip(self.known_end());
        range.is_some_and(|(first, end)| self.map.count(first, end) > 0)
    }

    /// The message right before the position, if it is known. After a gap it is not.
    pub fn message_before(&self) -> Option<Fingerprint> {
        let last = self.entry.last.filter(|last| last.offset + 1 == self.entry.position)?;
        Some(last.fingerprint)
    }

    /// Whether the position is still a numeric `initial_offset`, which may lie beyond the log.
    pub fn is_at_start(&self, initial: InitialOffset) -> bool {
        initial == InitialOffset::At(self.position())
            && self.map.pieces().last().is_some_and(|it| it.from_upstream == self.position())
    }

    pub fn is_clean(&self) -> bool {
        self.is_clean
    }

    pub fn unsettled_since(&self) -> Option<Millis> {
        self.unsettled_since
    }

    /// The counters for status, which never fall while the daemon runs.
    pub fn counters(&self) -> Counters {
        Counters { messages: self.entry.counters.messages + self.missed, ..self.entry.counters }
    }

    pub fn last_error(&self) -> &str {
        &self.last_error
    }

    pub fn error(&mut self, detail: impl Into<String>) {
        self.entry.counters.errors += 1;
        self.last_error = detail.into();
    }

    /// Counts the error that leads to a new epoch.
    pub fn explain_epoch(&mut self, detail: String) {
        self.epoch_cause = Some(detail.as_str().into());
        self.error(detail);
    }

    /// The map for the control thread, once the entry has a position.
    pub fn report(&self) -> Option<FeedMap> {
        let entry = self.started()?;
        let created_at = (entry.upstream_created_at, entry.downstream_created_at);
        Some(FeedMap { map: self.map.clone(), created_at, epoch_cause: self.epoch_cause.clone() })
    }

    /// Has the next save carry the entry.
    pub fn touch(&mut self, ctx: &mut Ctx<'_>) {
        self.entry.sequence += 1;
        ctx.lane.mark();
    }

    /// Requests a save that must be on disk before the next send. Returns its generation.
    pub fn save_first(&mut self, ctx: &mut Ctx<'_>) -> u64 {
        self.entry.sequence += 1;
        self.entry.deltas = self.map.pieces().to_vec();
        self.needs_barrier = false;
        *self.barrier.insert(ctx.lane.barrier())
    }

    /// Resume has finished. Returns the generation to wait for before the first send, if any.
    pub fn resumed(&mut self, ctx: &mut Ctx<'_>) -> Option<u64> {
        (self.unsettled_since, self.is_clean) = (None, false);
        if self.needs_barrier {
            return Some(self.save_first(ctx));
        }
        self.touch(ctx);
        self.barrier.filter(|generation| !ctx.lane.reached(*generation))
    }

    /// The outcome of a send is unknown.
    pub fn unsettle(&mut self, now: Millis) {
        self.unsettled_since = self.is_exact.then_some(now);
    }

    /// The feed pauses with no send in flight. `was_copying` means that it knows the destination.
    pub fn pause(&mut self, was_copying: bool) {
        self.is_clean |= was_copying && self.unsettled_since.is_none();
    }

    /// Requests the last save. The stop is clean only if the outcome of every send is known.
    pub fn close(&mut self, ctx: &mut Ctx<'_>, was_copying: bool) -> u64 {
        self.entry.clean_stop = (was_copying || self.is_clean) && self.unsettled_since.is_none();
        self.save_first(ctx)
    }

    /// Starts a copy from upstream offset `start` to destination offset `end`. `created_at` holds
    /// the creation times of the upstream and the destination topic.
    pub fn start(&mut self, start: u64, end: u64, created_at: (u64, u64)) {
        if self.is_started {
            self.new_epoch();
        }
        self.map = OffsetMap::starting(start, end);
        (self.is_started, self.needs_barrier) = (true, true);
        (self.entry.position, self.entry.last) = (start, None);
        (self.entry.upstream_created_at, self.entry.downstream_created_at) = created_at;
        forget_sole_message(&mut self.entry, end);
    }

    /// Records the message before a start, which is not copied.
    pub fn anchor(&mut self, before: Option<LastMessage>) {
        self.entry.last = before;
    }

    /// Starts the copy again from upstream offset `start`, to offset `end` of the destination topic
    /// with this creation time. Records what that leaves out of the uncopied messages, and the
    /// `strays` among them that a purged destination holds already.
    pub fn refill(
        &mut self,
        ctx: &Ctx<'_>,
        start: u64,
        (end, strays): (u64, u64),
        created_at: u64,
    ) {
        let (position, found_at) = (self.entry.position, ctx.now.wall.0);
        let is_same_topic = created_at == self.entry.downstream_created_at;
        let lacks_sole = is_same_topic && self.is_exact && end == 0 && self.known_end() == Some(1);
        let sole = self.map.upstream(0).filter(|_| lacks_sole);
        let next = position.saturating_add(if is_same_topic { strays } else { 0 });
        if start > next {
            self.record_gap(Gap { first: next, last: start - 1, found_at }, start - next);
        } else if position.max(start) < next {
            self.entry.record_repeat(Repeat {
                first: position.max(start),
                last: next - 1,
                found_at,
            });
        }
        self.start(start, end, (self.entry.upstream_created_at, created_at));
        if let Some(offset) = sole {
            self.entry.record_repeat(Repeat { first: offset, last: offset, found_at });
            self.uncount(1);
        }
    }

    /// The destination has acked the batch that begins at the position.
    pub fn advance(&mut self, ctx: &mut Ctx<'_>, batch: &Batch) {
        self.sole_message_was_lost(ctx);
        self.entry.position = batch.next_offset();
        let last = batch.last();
        self.entry.last =
            last.map(|last| LastMessage { offset: last.offset, fingerprint: fingerprint(&last) });
        self.count(u64::from(batch.count()));
        self.entry.counters.bytes += batch.len() as u64;
        self.is_clean = false;
        self.touch(ctx);
    }

    /// Adopts what a comparison found: the destination ends at `end`, with the message `last`,
    /// and that corresponds to upstream offset `position`.
    pub fn adopt(&mut self, ctx: &Ctx<'_>, position: u64, end: u64, last: Option<Fingerprint>) {
        // Counts use destination offsets, because upstream offsets may span a gap.
        let known = self.known_end().unwrap_or(end);
        if end == 0 && known == 1 {
            let found_at = ctx.now.wall.0;
            self.entry.record_repeat(Repeat { first: position, last: position, found_at });
        }
        if position < self.entry.position {
            self.explain_epoch(format!(
                "the destination lost its tail: messages from upstream offset {position} to {} \
                 are sent again",
                self.entry.position - 1
            ));
            self.uncount(self.map.count(end, known));
            self.map.forget_holes(end);
            self.new_epoch();
            self.needs_barrier = true;
        } else if position > self.entry.position {
            self.count(self.map.count(known, end));
        } else if end < known {
            self.explain_epoch("the destination lost messages that upstream never had".into());
            self.map.forget_holes(end);
            self.new_epoch();
            self.needs_barrier = true;
        }
        let end = self.map.shared_end(end);
        let newest = last.zip(self.map.piece_of(end.saturating_sub(1)));
        let newest = newest.map(|(fingerprint, piece)| LastMessage {
            offset: (end - 1).saturating_add_signed(-piece.delta),
            fingerprint,
        });
        let is_valid = |kept: &LastMessage| {
            kept.offset + 1 == position
                || self.map.downstream(kept.offset).is_some_and(|at| at < end)
        };
        self.entry.last = newest.or(self.entry.last.filter(is_valid));
        self.entry.position = position;
    }

    /// Skips to upstream offset `to`, which will land at destination offset `end`.
    pub fn skip(&mut self, ctx: &Ctx<'_>, to: u64, end: u64) {
        let from = self.entry.position;
        // Whether a sole message is a gap is decided by the next append.
        let is_sole = self.sole_message() == Some(from) && self.map.downstream(to) == Some(1);
        if to > from && !is_sole {
            let gap = Gap { first: from, last: to - 1, found_at: ctx.now.wall.0 };
            // Count only the offsets that no earlier gap has counted. The offset map and the saved
            // gap records each omit some earlier gaps, so both overestimate: take the lower count.
            self.record_gap(gap, self.map.newly_missing(&gap).min(self.unrecorded(from..to)));
        }
        self.continue_at(to, end);
    }

    /// How many of these offsets are in no gap record.
    fn unrecorded(&self, offsets: Range<u64>) -> u64 {
        let mut gaps: Vec<_> = self.entry.gaps.iter().map(|it| (it.first, it.last + 1)).collect();
        gaps.sort_unstable();
        let (mut next, mut count) = (offsets.start, 0);
        for (first, end) in gaps.into_iter().chain([(offsets.end, offsets.end)]) {
            count += first.min(offsets.end).saturating_sub(next);
            next = next.max(end);
        }
        count
    }

    /// Like [`Ledger::skip`] without a gap record, for offsets that upstream has skipped.
    pub fn continue_at(&mut self, to: u64, end: u64) {
        self.map.push(to, end);
        self.entry.position = to;
    }

    /// Leaves out the message at the position and requests the save. A gap record that ends right
    /// before it grows by one.
    pub fn skip_message(&mut self, ctx: &mut Ctx<'_>) {
        let (offset, end) = (self.entry.position, self.known_end().unwrap_or(0));
        // A lost tail and a hole in the destination bring a skipped message up again.
        let is_recorded = self.entry.has_gap_at(offset);
        match self.entry.gaps.last_mut().filter(|gap| gap.last + 1 == offset) {
            _ if is_recorded => {}
            Some(gap) => {
                gap.last = offset;
                self.entry.counters.gap_messages += 1;
            }
            None => {
                let gap = Gap { first: offset, last: offset, found_at: ctx.now.wall.0 };
                self.entry.record_gap(gap, 1);
            }
        }
        self.continue_at(offset + 1, end);
        self.save_first(ctx);
    }

    /// Undoes the latest [`Ledger::skip_message`] calls, which began at `first`. Nothing has been
    /// copied since.
    pub fn take_back(&mut self, ctx: &mut Ctx<'_>, first: u64) {
        let (end, skipped) = (self.known_end().unwrap_or(0), first..self.entry.position);
        let FeedState { gaps, counters, .. } = &mut self.entry;
        gaps.retain_mut(|gap| {
            if !skipped.contains(&gap.last) {
                return true;
            }
            let (stays, taken) = (gap.first < first, gap.last + 1 - gap.first.max(first));
            counters.gap_messages = counters.gap_messages.saturating_sub(taken);
            counters.gaps = counters.gaps.saturating_sub(u64::from(!stays));
            gap.last = first.saturating_sub(1);
            stays
        });
        self.continue_at(first, end);
        self.epoch_cause = Some("messages that were skipped are sent again".into());
        self.new_epoch();
        self.save_first(ctx);
    }

    /// The next recorded gap above the position, which a destination that lost its tail leaves.
    /// Upstream may still have those messages, but the saved map has no place for them.
    pub fn gap_ahead(&self) -> Option<Range<u64>> {
        let pieces = self.map.pieces();
        let steps = pieces.iter().zip(pieces.iter().skip(1));
        let gaps = steps.map(|(before, piece)| {
            target(piece).saturating_add_signed(-before.delta)..piece.from_upstream
        });
        let mut ahead = gaps.filter(|gap| !gap.is_empty() && gap.start >= self.entry.position);
        ahead.find(|gap| self.entry.has_gap_at(gap.start))
    }

    /// The position has reached [`Ledger::gap_ahead`], which ends before `to`.
    pub fn pass_gap(&mut self, ctx: &mut Ctx<'_>, to: u64) {
        self.entry.position = to;
        self.touch(ctx);
    }

    /// The destination has skipped offsets: upstream offset `position` has landed at offset `to`.
    /// [`Ledger::adopt`] follows.
    pub fn record_hole(&mut self, ctx: &Ctx<'_>, position: u64, to: u64) {
        self.sole_message_was_lost(ctx);
        self.map.push_hole(position, to);
        self.needs_barrier = true;
    }

    /// The upstream offset of the sole message, while its fate is open.
    pub fn sole_message(&self) -> Option<u64> {
        let repeat = self.entry.repeats.last().filter(|repeat| repeat.len() == 1)?;
        (self.known_end() == Some(0) && self.is_exact).then_some(repeat.first)
    }

    /// The destination has assigned offset 0 again.
    pub fn sole_message_was_lost(&mut self, ctx: &Ctx<'_>) {
        let Some(offset) = self.sole_message() else { return };
        forget_sole_message(&mut self.entry, 0);
        if self.was_passed_over(offset) {
            self.record_gap(Gap { first: offset, last: offset, found_at: ctx.now.wall.0 }, 1);
        }
    }

    /// The destination has continued at offset 1.
    pub fn sole_message_had_expired(&mut self) {
        let Some(offset) = self.sole_message() else { return };
        if offset < self.entry.position {
            self.entry.repeats.pop();
        }
        self.count(u64::from(self.was_passed_over(offset)));
        self.map.push(self.entry.position, 1);
        self.entry.deltas = self.map.pieces().to_vec();
        self.needs_barrier = true;
    }

    /// Whether the offset was neither sent again nor recorded as a gap.
    fn was_passed_over(&self, offset: u64) -> bool {
        offset < self.entry.position && !self.entry.has_gap_at(offset)
    }

    /// `missing` offsets of the gap are in no earlier gap.
    fn record_gap(&mut self, gap: Gap, missing: u64) {
        self.error(format!("offsets {} to {} are missing upstream", gap.first, gap.last));
        self.entry.record_gap(gap, missing);
        // Missed messages in the gap were copied once and will not be copied again.
        self.count(missing.min(self.missed));
    }

    fn count(&mut self, messages: u64) {
        self.entry.counters.messages += messages;
        self.missed = self.missed.saturating_sub(messages);
    }

    /// The destination lacks this many messages that were counted.
    fn uncount(&mut self, messages: u64) {
        let lost = messages.min(self.entry.counters.messages);
        self.entry.counters.messages -= lost;
        self.missed += lost;
    }

    /// Only a new epoch lets the watermark move back (I1).
    fn new_epoch(&mut self) {
        self.entry.epoch += 1;
        self.entry.counters.resets += 1;
    }
}
