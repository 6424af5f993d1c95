//! A mirror feed's checkpoint: its entry in the state file, and the rules by which it changes.
//!
//! Suppose that exactly one message was acked, and the destination then reports an empty log.
//! Either it has lost this *sole message* and will assign offset 0 again, or retention has removed
//! it and offset 1 is next. If the feed goes on, as in a refill, only the next append tells which:
//!
//! ```text
//!                          upstream has it: sent again     upstream no longer has it
//! append lands at 0: lost  nothing to record               a gap record
//! append lands at 1        a repeat record                 nothing to record
//! ```
//!
//! Until then, the question is saved as a repeat record for that message, with a position that maps
//! to destination offset 0. The record is removed if nothing was repeated.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::{Fingerprint, Gap, OffsetMap, Repeat, target};
use crate::config::{InitialOffset, Partitions, TopicPlan};
use crate::iggy_wire::{Batch, PartitionInfo};
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::ingest::iggy::ledger::{LogLoss, Move};
use crate::shard::event::FeedSpec;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::balanced_acks::{AckedSpan, BalancedAcks, short_fingerprint};
use crate::statefile::{Counters, FeedState, LastMessage};
use crate::status::losses::{Loss, LossKind, partition_subject};
use crate::status::report::FeedMap;
use crate::time::Millis;

/// Prepares `entry` for a copy that starts at destination offset `end`. If that is 0, trailing
/// repeat records of one message are removed. Such a record would otherwise be read as the marker
/// that the only copied message is missing at the destination (see the module's description).
pub(crate) fn drop_single_message_repeats(entry: &mut FeedState, end: u64) {
    while entry.repeats.pop_if(|repeat| end == 0 && repeat.len() == 1).is_some() {}
}

fn gaps_found_before(entry: &FeedState, time: u64) -> Vec<Gap> {
    entry.gaps.iter().copied().filter(|gap| gap.found_at < time).collect()
}

pub(crate) struct MirrorCheckpoint {
    state_entry: FeedState,
    /// Translates between upstream and destination offsets. It is saved as the entry's deltas.
    map: OffsetMap,
    /// Whether each upstream offset has a known destination offset. This is false with balanced
    /// partitions.
    maps_offsets: bool,
    /// With balanced partitions, where the destination has stored the copies.
    pub balanced_acks: BalancedAcks,
    /// The gap records of an earlier upstream history, whose offsets named other messages. They are
    /// recognized by being older than the upstream topic.
    outdated_gaps: Vec<Gap>,
    /// Whether the entry has a position, either loaded from a state file or found by the first
    /// resume.
    has_position: bool,
    /// Whether the entry has a change that must be on disk before the next send, and for which no
    /// save was requested yet.
    needs_urgent_save: bool,
    /// The generation of the state file that must be on disk before the next send, even if the feed
    /// resumes in between.
    required_generation: Option<u64>,
    /// Whether the feed last stopped with no send in flight and has sent nothing since. Any further
    /// message at the destination then comes from another producer.
    has_stopped_cleanly: bool,
    /// When the reply to a send was lost, if no resume has finished since. The destination may
    /// still append that send for a while.
    lost_send_at: Option<Millis>,
    /// The number of acked messages that the destination later lost and that were not yet copied
    /// again. The status report adds them to the saved count of copied messages, so that the
    /// reported counter never falls.
    messages_lost_after_ack: u64,
    /// The losses without a gap record, until the shard reports them.
    unreported_losses: Vec<Loss>,
    /// How many messages of the newest gap were reported while the feed was stopped.
    pub reported_gap_messages: u64,
    /// Whether the destination may hold copies beyond the position, which nobody has counted yet.
    may_have_unacked_copies: bool,
    /// The destination offset from which the copies of earlier logs have been reported as lost.
    pub earlier_logs_end: u64,
    last_error: String,
    /// Why the current epoch began. It is kept apart from `last_error`, which a later error may
    /// replace before the control thread logs the cause.
    epoch_cause: Option<Arc<str>>,
}

impl MirrorCheckpoint {
    pub fn new(spec: FeedSpec, now: Millis) -> MirrorCheckpoint {
        let TopicPlan { upstream, downstream } = spec.plan.topics[spec.topic].clone();
        let maps_offsets = spec.plan.partitions == Partitions::Preserve;
        let is_started = spec.saved.is_some();
        let fresh = || FeedState::fresh(upstream, downstream, spec.partition);
        let mut entry = spec.saved.unwrap_or_else(fresh);
        entry.first_count = Some(spec.first_count);
        let is_clean = std::mem::take(&mut entry.clean_stop);
        MirrorCheckpoint {
            map: entry.map(),
            outdated_gaps: gaps_found_before(&entry, entry.upstream_created_at),
            state_entry: entry,
            maps_offsets,
            balanced_acks: BalancedAcks::default(),
            has_position: is_started,
            needs_urgent_save: true,
            required_generation: None,
            has_stopped_cleanly: is_clean,
            lost_send_at: (is_started && !is_clean && maps_offsets).then_some(now),
            messages_lost_after_ack: 0,
            unreported_losses: Vec::new(),
            reported_gap_messages: 0,
            may_have_unacked_copies: is_started && !is_clean && maps_offsets,
            earlier_logs_end: u64::MAX,
            last_error: String::new(),
            epoch_cause: None,
        }
    }

    pub fn state_entry(&self) -> &FeedState {
        &self.state_entry
    }

    /// The entry, or `None` until it has a position.
    pub fn entry_with_position(&self) -> Option<&FeedState> {
        self.has_position.then_some(&self.state_entry)
    }

    /// Whether the entry has a position in another upstream topic than the one created then.
    pub fn is_in_other_topic(&self, created_at: u64) -> bool {
        self.has_position && self.state_entry.upstream_created_at != created_at
    }

    /// Drops the position, so that the next save leaves the entry out.
    pub fn forget(&mut self) {
        self.has_position = false;
    }

    pub fn map(&self) -> &OffsetMap {
        &self.map
    }

    /// The next upstream offset to copy.
    pub fn position(&self) -> u64 {
        self.state_entry.position
    }

    /// The offset at which the destination should end, given the position.
    pub fn expected_destination_end(&self) -> Option<u64> {
        self.map.downstream(self.state_entry.position)
    }

    /// The destination offset at which the copy began.
    pub fn first_destination_offset(&self) -> Option<u64> {
        self.map.pieces().first().filter(|_| self.has_position).map(target)
    }

    /// Whether at least one message was copied. Retention may have removed it since.
    pub fn has_copied_messages(&self) -> bool {
        let range = self.first_destination_offset().zip(self.expected_destination_end());
        range.is_some_and(|(first, end)| self.map.count(first, end) > 0)
    }

    /// The fingerprint of the message right before the position. It is unknown after a gap.
    pub fn previous_fingerprint(&self) -> Option<Fingerprint> {
        let last =
            self.state_entry.last.filter(|last| last.offset + 1 == self.state_entry.position)?;
        Some(last.fingerprint)
    }

    /// Whether the position is still the number given in `initial_offset`. The upstream log may not
    /// have reached that offset yet.
    pub fn is_at_initial_offset(&self, initial: InitialOffset) -> bool {
        initial == InitialOffset::At(self.position())
            && self.map.pieces().last().is_some_and(|piece| piece.from_upstream == self.position())
    }

    pub fn has_stopped_cleanly(&self) -> bool {
        self.has_stopped_cleanly
    }

    pub fn lost_send_at(&self) -> Option<Millis> {
        self.lost_send_at
    }

    /// The counters for status, which never fall while the daemon runs.
    pub fn counters(&self) -> Counters {
        Counters {
            messages: self.state_entry.counters.messages + self.messages_lost_after_ack,
            ..self.state_entry.counters
        }
    }

    pub fn last_error(&self) -> &str {
        &self.last_error
    }

    /// Counts an error, and keeps its text for status.
    pub fn record_error(&mut self, detail: impl Into<String>) {
        self.state_entry.counters.errors += 1;
        self.last_error = detail.into();
    }

    /// Counts an error, and records it as the reason for the epoch that is about to begin.
    pub fn record_epoch_cause(&mut self, detail: String) {
        self.epoch_cause = Some(detail.as_str().into());
        self.record_error(detail);
    }

    /// The offset map for the control thread, or `None` until the entry has a position.
    pub fn feed_map(&self) -> Option<FeedMap> {
        let entry = self.entry_with_position()?;
        let created_at = (entry.upstream_created_at, entry.downstream_created_at);
        Some(FeedMap { map: self.map.clone(), created_at, epoch_cause: self.epoch_cause.clone() })
    }

    /// Marks the entry as changed, so that the next regular save writes it.
    pub fn mark_changed(&mut self, ctx: &mut Ctx<'_>) {
        self.state_entry.sequence += 1;
        ctx.commit_lane.mark();
    }

    /// Requests a save that must be on disk before the next send. Returns its generation.
    pub fn save_before_send(&mut self, ctx: &mut Ctx<'_>) -> u64 {
        self.state_entry.sequence += 1;
        self.state_entry.deltas = self.map.pieces().to_vec();
        self.needs_urgent_save = false;
        *self.required_generation.insert(ctx.commit_lane.barrier())
    }

    /// Records that a resume has finished. Returns the generation of the state file that must be on
    /// disk before the first send, if the feed has to wait for one.
    pub fn handle_resumed(&mut self, ctx: &mut Ctx<'_>) -> Option<u64> {
        self.lost_send_at = None;
        self.may_have_unacked_copies = false;
        self.has_stopped_cleanly = false;
        if self.needs_urgent_save {
            return Some(self.save_before_send(ctx));
        }
        self.mark_changed(ctx);
        self.required_generation.filter(|generation| !ctx.commit_lane.reached(*generation))
    }

    /// Records that a send got no reply, so the destination may still append it.
    pub fn handle_unknown_outcome(&mut self, now: Millis) {
        self.lost_send_at = self.maps_offsets.then_some(now);
        self.may_have_unacked_copies = self.maps_offsets;
    }

    pub fn may_have_unacked_copies(&self) -> bool {
        self.may_have_unacked_copies
    }

    /// Records that the copies beyond the position have been counted, or cannot be. Returns whether
    /// there may have been any.
    pub fn settle_unacked_copies(&mut self) -> bool {
        std::mem::take(&mut self.may_have_unacked_copies)
    }

    pub fn take_unreported_losses(&mut self) -> Vec<Loss> {
        std::mem::take(&mut self.unreported_losses)
    }

    /// Records that the feed pauses with no send in flight. `was_copying` means that a resume had
    /// confirmed the destination's end.
    pub fn pause(&mut self, was_copying: bool) {
        self.has_stopped_cleanly |= was_copying && self.lost_send_at.is_none();
    }

    /// Requests the last save before a shutdown, and returns its generation. The stop is saved as
    /// clean only if the outcome of every send is known.
    pub fn request_final_save(&mut self, ctx: &mut Ctx<'_>, was_copying: bool) -> u64 {
        self.state_entry.clean_stop =
            (was_copying || self.has_stopped_cleanly) && self.lost_send_at.is_none();
        self.save_before_send(ctx)
    }

    /// Prepares for a copy of the upstream topic that was created at `created_at`. If the entry has
    /// a position, that copy is of another history, so all of its gap records are outdated. Those
    /// that a restart could not recognize as outdated, as after a purge, are removed, because they
    /// would hide a new loss at the same offsets. The counters and the ledger of losses keep them.
    pub fn mark_outdated_gaps(&mut self, created_at: u64) {
        self.outdated_gaps = gaps_found_before(&self.state_entry, created_at);
        if self.has_position {
            self.state_entry.gaps.clone_from(&self.outdated_gaps);
        }
    }

    /// The gap records of the upstream history that is being copied.
    fn current_gaps(&self) -> impl Iterator<Item = &Gap> {
        self.state_entry.gaps.iter().filter(|gap| !self.outdated_gaps.contains(gap))
    }

    fn has_current_gap_at(&self, offset: u64) -> bool {
        self.current_gaps().any(|gap| (gap.first..=gap.last).contains(&offset))
    }

    /// Starts a copy in which upstream offset `start` lands at destination offset `end`. If the
    /// entry had a position, a new epoch begins.
    pub fn start_copy(
        &mut self,
        start: Move,
        end: u64,
        upstream_created_at: u64,
        downstream_created_at: u64,
    ) {
        let start = start.to();
        if self.has_position {
            self.new_epoch();
        }
        self.map = OffsetMap::starting(start, end);
        self.earlier_logs_end = u64::MAX;
        self.balanced_acks = BalancedAcks::default();
        self.has_position = true;
        self.needs_urgent_save = true;
        self.state_entry.position = start;
        self.state_entry.last = None;
        self.state_entry.upstream_created_at = upstream_created_at;
        self.state_entry.downstream_created_at = downstream_created_at;
        drop_single_message_repeats(&mut self.state_entry, end);
    }

    /// Moves a copy that has just started past `last`, because the destination already has the
    /// messages up to it.
    pub fn continue_after_copies(&mut self, step: Move, last: LastMessage) {
        self.state_entry.position = step.to();
        self.state_entry.last = Some(last);
        self.needs_urgent_save = true;
    }

    /// Records a gap up to the start of a new copy, if it should have begun at the offset
    /// `owed_from`.
    pub fn record_gap_before_start(&mut self, ctx: &Ctx<'_>, owed_from: Option<u64>) {
        let start = self.state_entry.position;
        if let Some(first) = owed_from.filter(|first| *first < start) {
            let gap = self.new_gap(ctx, first..start);
            self.state_entry.record_gap(gap, start - first);
        }
    }

    /// Records that the new copy repeats these upstream offsets, as far as it includes them.
    pub fn record_repeats(&mut self, ctx: &Ctx<'_>, offsets: Range<u64>) {
        let first = offsets.start.max(self.position());
        if first < offsets.end {
            self.state_entry.record_repeat(Repeat {
                first,
                last: offsets.end - 1,
                found_at: ctx.now.wall.0,
            });
        }
    }

    /// Records the message before the start of the copy. It is not copied, but later polls compare
    /// with it to notice a replaced log.
    pub fn set_message_before_start(&mut self, before: Option<LastMessage>) {
        self.state_entry.last = before;
    }

    /// Starts the copy again after the destination was lost: the offset of `step` lands at
    /// offset `end` of the topic created at `created_at`. Uncopied messages below it are
    /// recorded as a gap. `stray_messages` is the number of messages that were appended to the
    /// destination after its loss. If they are sent again, they are recorded as duplicates (a
    /// repeat record).
    pub fn restart_after_destination_loss(
        &mut self,
        ctx: &Ctx<'_>,
        step: Move,
        end: u64,
        stray_messages: u64,
        created_at: u64,
    ) {
        let start = step.to();
        let position = self.state_entry.position;
        let found_at = ctx.now.wall.0;
        let is_same_topic = created_at == self.state_entry.downstream_created_at;
        let lacks_sole = is_same_topic
            && self.maps_offsets
            && end == 0
            && self.expected_destination_end() == Some(1);
        let sole = self.map.upstream(0).filter(|_| lacks_sole);
        let next = position.saturating_add(if is_same_topic { stray_messages } else { 0 });
        if start > next {
            self.record_gap(self.new_gap(ctx, next..start), start - next);
        } else if position.max(start) < next {
            let (first, last) = (position.max(start), next - 1);
            self.state_entry.record_repeat(Repeat { first, last, found_at });
        }
        self.start_copy(step, end, self.state_entry.upstream_created_at, created_at);
        if let Some(offset) = sole {
            self.state_entry.record_repeat(Repeat { first: offset, last: offset, found_at });
            self.count_lost(1);
        }
    }

    /// Moves the position past `batch`, which the destination has acked. The batch must begin at
    /// the position.
    pub fn advance(&mut self, ctx: &mut Ctx<'_>, batch: &Batch) {
        self.record_only_message_lost(ctx);
        self.state_entry.position = batch.next_offset();
        let last = batch.last();
        self.state_entry.last =
            last.map(|last| LastMessage { offset: last.offset, fingerprint: fingerprint(&last) });
        self.count_copied(u64::from(batch.count()));
        self.state_entry.counters.bytes += batch.len() as u64;
        self.has_stopped_cleanly = false;
        self.mark_changed(ctx);
    }

    /// With balanced partitions, records that the batch which the position has just passed ends at
    /// `last_offset` of this destination partition.
    pub fn record_balanced_ack(
        &mut self,
        ctx: &Ctx<'_>,
        first_upstream_offset: u64,
        partition: u32,
        last_offset: u64,
    ) {
        let Some(last) = self.previous_fingerprint().filter(|_| !self.maps_offsets) else { return };
        let span = AckedSpan {
            first_upstream_offset,
            last_offset,
            len: last.payload_len.saturating_add(last.headers_len),
            fingerprint: short_fingerprint(&last),
            acked_at: ctx.now.wall.0 / 1_000_000,
        };
        self.balanced_acks.record(partition, span);
    }

    /// See [`BalancedAcks::newest_below`]. The only span of an exact copy is its last message.
    pub fn newest_ack_below(&self, partition: u32, offset: u64) -> Option<(u32, AckedSpan)> {
        if !self.maps_offsets {
            return self.balanced_acks.newest_below(partition, offset);
        }
        let id = self.state_entry.partition;
        let last = self.state_entry.last?;
        let span = AckedSpan {
            first_upstream_offset: last.offset,
            last_offset: self.map.downstream(last.offset)?,
            len: last.fingerprint.payload_len.saturating_add(last.fingerprint.headers_len),
            fingerprint: short_fingerprint(&last.fingerprint),
            acked_at: last.fingerprint.origin_timestamp / 1_000_000,
        };
        (id > partition || (id == partition && span.last_offset < offset)).then_some((id, span))
    }

    /// Keeps only the spans for which `is_wanted` is true. Its first argument is the partition.
    pub fn retain_acks(&mut self, is_wanted: impl Fn(u32, &AckedSpan) -> bool) {
        if !self.maps_offsets {
            self.balanced_acks.retain(is_wanted);
        } else if self.newest_ack_below(0, u64::MAX).is_some_and(|(id, it)| !is_wanted(id, &it)) {
            self.state_entry.last = None;
        }
    }

    /// The upstream offset of the first message that was copied to destination offset `end` or
    /// above.
    pub fn first_copied_from(&self, end: u64) -> u64 {
        let mut ranges = self.map.shared(self.position());
        let range = ranges.find(|it| it.downstream.saturating_add(it.len) > end);
        range.map_or(self.position(), |it| it.upstream + end.saturating_sub(it.downstream))
    }

    /// Moves the position back to upstream offset `first`, because the destination has lost the
    /// copies from there on. Upstream has deleted them too, so they join the deleted backlog.
    pub fn record_lost_copies(&mut self, ctx: &mut Ctx<'_>, first: u64, cause: &str) {
        let position = self.position();
        let has_backlog = self.deleted_backlog().is_some();
        let ends = self.map.downstream(first).zip(self.expected_destination_end());
        if first >= position {
            return;
        }
        let count = ends.map_or(position - first, |(end, expected)| self.map.count(end, expected));
        match ends.filter(|_| self.maps_offsets) {
            Some((end, _)) => self.set_compared_position(ctx, first, end, None),
            None => self.resend_balanced_from(ctx, first, cause),
        }
        let FeedState { gaps, counters, .. } = &mut self.state_entry;
        if let Some(gap) = gaps.last_mut().filter(|_| has_backlog) {
            gap.first = first;
            counters.gap_messages += count;
        } else {
            let gap = self.new_gap(ctx, first..position);
            self.state_entry.record_gap(gap, count);
        }
        self.count_copied(count.min(self.messages_lost_after_ack));
        self.record_epoch_cause(format!(
            "{cause}: messages from upstream offset {first} to {} cannot be sent again",
            position - 1
        ));
        self.save_before_send(ctx);
    }

    /// Moves the position of a balanced copy back to upstream offset `first`, in a new epoch. The
    /// destination may have kept some of the later messages, so they get a repeat record.
    pub fn resend_balanced_from(&mut self, ctx: &Ctx<'_>, first: u64, cause: &str) {
        let Some(last) = self.position().checked_sub(1).filter(|last| *last >= first) else {
            return;
        };
        self.record_epoch_cause(format!(
            "{cause}: messages from upstream offset {first} to {last} are sent again"
        ));
        let copied = self.expected_destination_end().unwrap_or(0);
        let kept = copied.saturating_sub(last - first + 1);
        self.count_lost(copied - kept);
        self.map = OffsetMap::starting(first, kept);
        self.balanced_acks.retain(|_, span| span.first_upstream_offset < first);
        self.state_entry.record_repeat(Repeat { first, last, found_at: ctx.now.wall.0 });
        self.state_entry.position = first;
        self.state_entry.last = None;
        self.new_epoch();
    }

    /// Records the offsets from the position up to `end` as a gap, because their log has ended. The
    /// position stays, in case the log was only hidden for a while. If a newer topic has taken its
    /// place, the gap is dated before `next_created_at`, so that it never counts as one of those.
    pub fn record_deleted_backlog(&mut self, ctx: &mut Ctx<'_>, end: u64, next_created_at: u64) {
        let first = self.position();
        if !self.has_position || end <= first || self.has_current_gap_at(first) {
            return;
        }
        self.record_error(format!("offsets {first} to {} were deleted upstream uncopied", end - 1));
        let mut gap = self.new_gap(ctx, first..end);
        if next_created_at > self.state_entry.upstream_created_at {
            gap.found_at = gap.found_at.min(next_created_at - 1);
        }
        self.state_entry.record_gap(gap, gap.len());
        self.save_before_send(ctx);
    }

    /// A gap record that is found now. Its date also tags it with the history that is being copied,
    /// so it is never before the topic's creation, even if the daemon's clock is behind upstream's.
    fn new_gap(&self, ctx: &Ctx<'_>, offsets: Range<u64>) -> Gap {
        let found_at = ctx.now.wall.0.max(self.state_entry.upstream_created_at);
        Gap { first: offsets.start, last: offsets.end - 1, found_at }
    }

    /// Keeps a loss of `count` messages that is not certain, until the shard reports it.
    pub fn suspect_loss(&mut self, ctx: &Ctx<'_>, reason: &str, count: u64, cause: &str) {
        let loss = self.new_loss(ctx, reason, count, cause);
        self.unreported_losses.push(Loss { kind: LossKind::Suspected, ..loss });
    }

    /// Keeps a loss of the ledger that no gap record describes, and saves the ledger without it.
    pub fn report_log_loss(&mut self, ctx: &mut Ctx<'_>, loss: &LogLoss) {
        let cause = loss.describe(self.state_entry.partition);
        self.unreported_losses.push(self.new_loss(ctx, loss.reason(), loss.count(), &cause));
        self.mark_changed(ctx);
    }

    /// Reports the offsets of `loss` as a suspected loss, unless it has none.
    pub fn suspect_offsets(&mut self, ctx: &mut Ctx<'_>, loss: LogLoss) {
        if loss.count() > 0 {
            self.report_log_loss(ctx, &LogLoss { certain_end: loss.first, ..loss });
        }
    }

    fn new_loss(&self, ctx: &Ctx<'_>, reason: &str, count: u64, cause: &str) -> Loss {
        let subject = partition_subject(&self.state_entry.upstream, self.state_entry.partition);
        Loss::new(reason, &subject, count, cause, ctx.now.wall)
    }

    /// The gap of [`MirrorCheckpoint::record_deleted_backlog`], if the current upstream topic has
    /// one. Unlike any other gap, it begins at the position, and the offset map does not skip it.
    pub fn deleted_backlog(&self) -> Option<Gap> {
        self.state_entry.gaps.last().copied().filter(|gap| {
            gap.first == self.position()
                && gap.found_at >= self.state_entry.upstream_created_at
                && !self.outdated_gaps.contains(gap)
                && self.expected_destination_end().is_some()
        })
    }

    /// Withdraws that gap if `row`, which belongs to the same topic, has its messages. A partition
    /// that was deleted and added again does not have them.
    pub fn withdraw_deleted_backlog(&mut self, row: &PartitionInfo) {
        let is_back = |gap: &Gap| row.end() > gap.last && row.created_at <= gap.found_at;
        let Some(gap) = self.deleted_backlog().filter(is_back) else { return };
        let FeedState { gaps, counters, .. } = &mut self.state_entry;
        gaps.pop();
        counters.gaps = counters.gaps.saturating_sub(1);
        counters.gap_messages = counters.gap_messages.saturating_sub(gap.len());
    }

    /// Takes over the result of a comparison: the destination ends at `end`, which corresponds to
    /// upstream offset `position`, and its last message is `last`. If the position moves back, a
    /// new epoch begins.
    pub fn adopt_compared_position(
        &mut self,
        ctx: &Ctx<'_>,
        position: Move,
        end: u64,
        last: Option<Fingerprint>,
    ) {
        self.set_compared_position(ctx, position.to(), end, last);
    }

    fn set_compared_position(
        &mut self,
        ctx: &Ctx<'_>,
        position: u64,
        end: u64,
        last: Option<Fingerprint>,
    ) {
        // Counts use destination offsets, because upstream offsets may span a gap.
        let expected_end = self.expected_destination_end().unwrap_or(end);
        if end == 0 && expected_end == 1 {
            let found_at = ctx.now.wall.0;
            self.state_entry.record_repeat(Repeat { first: position, last: position, found_at });
        }
        if position < self.state_entry.position {
            self.record_epoch_cause(format!(
                "the destination lost its tail: messages from upstream offset {position} to {} \
                 are sent again",
                self.state_entry.position - 1
            ));
            self.count_lost(self.map.count(end, expected_end));
            self.map.forget_holes(end);
            self.new_epoch();
        } else if position > self.state_entry.position {
            self.count_copied(self.map.count(expected_end, end));
        } else if end < expected_end {
            self.record_epoch_cause("the destination lost messages that upstream never had".into());
            self.map.forget_holes(end);
            self.new_epoch();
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
        self.state_entry.last = newest.or(self.state_entry.last.filter(is_valid));
        self.state_entry.position = position;
    }

    /// Moves the position forward to upstream offset `to`, which will land at destination offset
    /// `end`, and records the offsets in between as a gap.
    pub fn skip_as_gap(&mut self, ctx: &Ctx<'_>, to: Move, end: u64) {
        let from = self.state_entry.position;
        let reported = to.reported();
        let to = to.to();
        // If the only copied message is missing at the destination, it is not recorded as a gap
        // yet. Only the next append shows whether it was lost or removed by retention.
        let is_sole =
            self.missing_only_message() == Some(from) && self.map.downstream(to) == Some(1);
        if to > from && !is_sole {
            let gap = self.new_gap(ctx, from..to);
            // Count only the offsets that no earlier gap has counted. The offset map and the saved
            // gap records each omit some earlier gaps, so both overestimate: take the lower count.
            let outside_gaps = self.count_offsets_outside_gaps(from..to);
            let count = self.map.newly_missing(&gap).min(outside_gaps);
            self.reported_gap_messages = reported.min(count);
            self.record_gap(gap, count);
        }
        self.continue_at(to, end);
    }

    /// How many of these offsets are in no gap record of the current history.
    fn count_offsets_outside_gaps(&self, offsets: Range<u64>) -> u64 {
        let mut gaps: Vec<_> = self.current_gaps().map(|gap| (gap.first, gap.last + 1)).collect();
        gaps.sort_unstable();
        let mut next = offsets.start;
        let mut count = 0;
        for (first, end) in gaps.into_iter().chain([(offsets.end, offsets.end)]) {
            count += first.min(offsets.end).saturating_sub(next);
            next = next.max(end);
        }
        count
    }

    /// Like [`MirrorCheckpoint::skip_as_gap`], but records no gap. This is for a hole: offsets that
    /// upstream never gave to a message.
    pub fn skip_hole(&mut self, to: Move, end: u64) {
        self.continue_at(to.to(), end);
    }

    fn continue_at(&mut self, to: u64, end: u64) {
        self.map.push(to, end);
        self.state_entry.position = to;
    }

    /// Leaves out the message at the position and requests the save. A gap record that ends right
    /// before it grows by one.
    pub fn skip_message(&mut self, ctx: &mut Ctx<'_>, next: Move) {
        let offset = self.state_entry.position;
        let end = self.expected_destination_end().unwrap_or(0);
        // The same message is skipped again when the feed copies a lost tail again. It is counted
        // only once.
        let is_recorded = self.has_current_gap_at(offset);
        let newest = self.state_entry.gaps.last_mut();
        match newest.filter(|gap| gap.last + 1 == offset && !self.outdated_gaps.contains(&**gap)) {
            _ if is_recorded => {}
            Some(gap) => {
                gap.last = offset;
                self.state_entry.counters.gap_messages += 1;
            }
            None => {
                let gap = self.new_gap(ctx, offset..offset + 1);
                self.state_entry.record_gap(gap, 1);
            }
        }
        self.continue_at(next.to(), end);
        self.save_before_send(ctx);
    }

    /// Undoes the latest calls of [`MirrorCheckpoint::skip_message`], so that copying continues at
    /// upstream offset `first`. Nothing may have been copied since those calls.
    pub fn undo_skips(&mut self, ctx: &mut Ctx<'_>, first: u64) {
        let end = self.expected_destination_end().unwrap_or(0);
        let skipped = first..self.state_entry.position;
        let FeedState { gaps, counters, .. } = &mut self.state_entry;
        gaps.retain_mut(|gap| {
            if !skipped.contains(&gap.last) {
                return true;
            }
            let stays = gap.first < first;
            let taken = gap.last + 1 - gap.first.max(first);
            counters.gap_messages = counters.gap_messages.saturating_sub(taken);
            counters.gaps = counters.gaps.saturating_sub(u64::from(!stays));
            gap.last = first.saturating_sub(1);
            stays
        });
        self.continue_at(first, end);
        self.epoch_cause = Some("messages that were skipped are sent again".into());
        self.new_epoch();
        self.save_before_send(ctx);
    }

    /// The next recorded gap at or above the position. There is one when the position has moved
    /// back because the destination lost its tail. The feed skips the gap again even if upstream
    /// has the messages, because the saved map has no destination offsets for them.
    pub fn next_recorded_gap(&self) -> Option<Range<u64>> {
        let pieces = self.map.pieces();
        let steps = pieces.iter().zip(pieces.iter().skip(1));
        let gaps = steps.map(|(before, piece)| {
            target(piece).saturating_add_signed(-before.delta)..piece.from_upstream
        });
        let mut ahead =
            gaps.filter(|gap| !gap.is_empty() && gap.start >= self.state_entry.position);
        ahead.find(|gap| self.state_entry.has_gap_at(gap.start))
    }

    /// Moves the position over the gap from [`MirrorCheckpoint::next_recorded_gap`], to the offset
    /// `to` after it.
    pub fn move_past_recorded_gap(&mut self, ctx: &mut Ctx<'_>, to: Move) {
        self.state_entry.position = to.to();
        self.mark_changed(ctx);
    }

    /// Records a hole in the destination's log: upstream offset `position` has landed at offset
    /// `to`, higher than expected. Call [`MirrorCheckpoint::adopt_compared_position`] afterwards.
    pub fn record_hole(&mut self, ctx: &Ctx<'_>, position: u64, to: u64) {
        self.record_only_message_lost(ctx);
        self.map.push_hole(position, to);
        self.needs_urgent_save = true;
    }

    /// If exactly one message was copied and the destination's log is now empty, returns that
    /// message's upstream offset, until it is known whether the message was lost or removed by
    /// retention.
    pub fn missing_only_message(&self) -> Option<u64> {
        let repeat = self.state_entry.repeats.last().filter(|repeat| repeat.len() == 1)?;
        (self.expected_destination_end() == Some(0) && self.maps_offsets).then_some(repeat.first)
    }

    /// Records that the only copied message was lost, which is certain once the destination has
    /// assigned offset 0 again.
    pub fn record_only_message_lost(&mut self, ctx: &Ctx<'_>) {
        let Some(offset) = self.missing_only_message() else { return };
        drop_single_message_repeats(&mut self.state_entry, 0);
        if self.is_skipped_without_gap(offset) {
            self.record_gap(self.new_gap(ctx, offset..offset + 1), 1);
        }
    }

    /// Records that retention had removed the only copied message, which is certain once the
    /// destination has continued at offset 1.
    pub fn record_only_message_expired(&mut self) {
        let Some(offset) = self.missing_only_message() else { return };
        if offset < self.state_entry.position {
            self.state_entry.repeats.pop();
        }
        self.count_copied(u64::from(self.is_skipped_without_gap(offset)));
        self.map.push(self.state_entry.position, 1);
        self.state_entry.deltas = self.map.pieces().to_vec();
        self.needs_urgent_save = true;
    }

    /// Whether the offset was neither sent again nor recorded as a gap.
    fn is_skipped_without_gap(&self, offset: u64) -> bool {
        offset < self.state_entry.position && !self.state_entry.has_gap_at(offset)
    }

    /// Records a gap. `missing` is the number of its offsets that no earlier gap has counted.
    fn record_gap(&mut self, gap: Gap, missing: u64) {
        self.record_error(format!("offsets {} to {} are missing upstream", gap.first, gap.last));
        self.state_entry.record_gap(gap, missing);
        // Messages that the destination lost and that lie in this gap will never be copied again.
        // They were subtracted from the saved count of copied messages until then, so add them back
        // now.
        self.count_copied(missing.min(self.messages_lost_after_ack));
    }

    fn count_copied(&mut self, messages: u64) {
        self.state_entry.counters.messages += messages;
        self.messages_lost_after_ack = self.messages_lost_after_ack.saturating_sub(messages);
    }

    /// Takes messages that the destination has lost out of the saved count.
    fn count_lost(&mut self, messages: u64) {
        let lost = messages.min(self.state_entry.counters.messages);
        self.state_entry.counters.messages -= lost;
        self.messages_lost_after_ack += lost;
    }

    /// Begins a new epoch, which is the only way for the position to move back (I1).
    fn new_epoch(&mut self) {
        self.state_entry.epoch += 1;
        self.state_entry.counters.resets += 1;
        self.needs_urgent_save = true;
    }
}
