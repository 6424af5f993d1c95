//! Finds out whether a log that is about to be copied shares messages with the copy.
//!
//! ```text
//! first message ─▶ same_offsets ─┬─ `restart`, `append` ─▶ count the repeats
//!                                └─ `follow` ─▶ search ─▶ copy it, continue it, or stop
//! ```
//!
//! A log that has lost its tail in a crash has the old messages at the old offsets. Under `follow`,
//! a [`search`] must also rule out that the copy has them anywhere else.

mod same_offsets;
mod search;
mod stored;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use self::same_offsets::SameOffsets;
use self::search::{Continuation, CopySearch, SearchScope, SearchVerdict};
use self::stored::{Page, StoredMessage};
use super::locate::CopyStart;
use crate::batch::OffsetMap;
use crate::iggy_wire::{PollFrom, Polled, Verify};
use crate::ingest::iggy::ledger::Passing;
use crate::sabotage::Sabotage;
use crate::shard::mirror::copy_state::{CopyState, CopyTarget};
use crate::shard::mirror::history::NewCopyCause;
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, records_of, report_and_recheck,
};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose::CompareUpstream;
use crate::status::reason;
use crate::time::Millis;

/// A refill may follow one send of the refilling mirror, which has at most so many messages.
const MAX_MESSAGES_BEFORE_REFILL: u64 = 1 << 16;
/// Concurrent producers commonly put origin times out of order by so much.
const ORDER_TOLERANCE_MICROS: u64 = 100_000;

#[derive(Debug)]
pub(super) enum OverlapOutcome {
    Poll(PartitionQuery),
    /// The new copy may start. It repeats these upstream offsets, which may be none.
    Repeats(Range<u64>),
    /// The copy already ended with the start of the log, and the checkpoint now continues it at
    /// this destination offset.
    Continued(u64),
}

/// Whether a copy that has begun under `follow` is compared with upstream once more. Another mirror
/// may refill the log with old messages after the first comparison.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Recheck {
    /// It is due if an early message is older than its predecessor. A mirror learns of a purged
    /// destination from its next send, so one batch of new messages usually precedes its refill.
    #[default]
    IfOutOfOrder,
    /// It is due at the first message, because the log was empty.
    AtFirstMessage,
    /// The log is to be searched from this offset on.
    Due(u64),
    Passed,
}

#[derive(Debug, Default)]
enum OverlapStep {
    #[default]
    ReadingFirstMessage,
    Comparing(Box<(StoredMessage, SameOffsets)>),
    Searching,
}

/// One feed's comparison of a log with the copy. It outlasts a resume, so that a long search
/// survives a lost connection and can give way to other feeds.
#[derive(Debug, Default)]
pub(crate) struct OverlapCheck {
    step: OverlapStep,
    destination_end: u64,
    search: Option<Box<CopySearch>>,
    recheck: Recheck,
}

/// Whether [`OverlapCheck::check_queue`] must see the queued messages before they are sent.
pub(crate) fn watches_queue(parts: &MirrorFeedComponents) -> bool {
    parts.upstream.history().follows_changes()
        && parts.checkpoint.position() <= MAX_MESSAGES_BEFORE_REFILL
        && parts.checkpoint.state_entry().epoch > 0
}

impl OverlapCheck {
    /// Returns the first poll for a new copy, unless that cannot repeat anything.
    pub fn begin(&mut self, copy: &CopyState<'_>, destination_end: u64) -> Option<PartitionQuery> {
        self.recheck = Recheck::default();
        let is_refill = copy.history.new_copy_cause() == Some(NewCopyCause::Refill);
        let is_needed = !is_refill && (must_be_new(copy) || destination_end > 0);
        is_needed.then(|| self.read_first_message(PollFrom::First, destination_end))
    }

    /// Leaves the copy phase if the next queued messages may be old ones.
    pub fn check_queue(&mut self, parts: &MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
        let MirrorFeedComponents { destination, checkpoint, .. } = parts;
        let position = checkpoint.position();
        let is_watched = watches_queue(parts) && !destination.writer().is_waiting();
        let Some(next) = is_watched.then(|| destination.writer().first_queued_message()).flatten()
        else {
            return Continue(());
        };
        let from = match self.recheck {
            Recheck::IfOutOfOrder if must_not_repeat_older_copy(parts) => {
                let copied = checkpoint.previous_fingerprint().map_or(0, |it| it.origin_timestamp);
                // One send may hold both the last new messages and the first ones of the refill.
                let later = destination.writer().queued_record_times().skip(1);
                let first = (next.offset, next.origin_timestamp);
                first_out_of_order(copied, std::iter::once(first).chain(later))
            }
            Recheck::AtFirstMessage => Some(position),
            Recheck::Due(from) => Some(from),
            Recheck::IfOutOfOrder | Recheck::Passed => None,
        };
        let Some(from) = from else { return Continue(()) };
        self.recheck = Recheck::Due(from);
        ctx.request_turn_at(Some(ctx.now.mono));
        Break(FeedTransition::ResumeAgain)
    }

    pub fn is_recheck_due(&self) -> bool {
        matches!(self.recheck, Recheck::Due(_))
    }

    /// Whether the search that is due leaves out the start of the log, which has been found new.
    fn has_accepted_start(&self) -> bool {
        matches!(self.recheck, Recheck::Due(from) if from > 0)
    }

    /// Returns the first poll of the comparison that [`OverlapCheck::check_queue`] has asked for.
    pub fn begin_recheck(&mut self, copy: &CopyState<'_>, end: u64) -> Option<PartitionQuery> {
        let Recheck::Due(from) = self.recheck else { return None };
        let from = from.max(copy.checkpoint.position());
        Some(self.read_first_message(PollFrom::Offset(from), end))
    }

    fn read_first_message(&mut self, from: PollFrom, destination_end: u64) -> PartitionQuery {
        self.step = OverlapStep::ReadingFirstMessage;
        if std::mem::replace(&mut self.destination_end, destination_end) != destination_end {
            self.search = None;
        }
        PartitionQuery::single_message(CompareUpstream, from)
    }

    pub(super) fn handle_reply(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        destination_created_at: u64,
    ) -> Flow<OverlapOutcome> {
        let now = ctx.now.mono;
        let needs_proof = must_be_new(copy) || self.is_recheck_due();
        let records = match needs_proof {
            true => records_of(polled)?,
            false => polled.scan(Verify::FramingOnly).unwrap_or_default(),
        };
        let page = Page::new(&records, polled.current_offset);
        let verdict = match (&mut self.step, &mut self.search) {
            (OverlapStep::Searching, Some(search)) => search.handle_page(&page, now),
            (OverlapStep::Comparing(comparison), _) => {
                let (first, offsets) = &mut **comparison;
                if let Some(query) = offsets.handle_message(page.first()) {
                    return Continue(OverlapOutcome::Poll(query));
                }
                let (first, shared) = (*first, offsets.shared());
                match needs_proof {
                    false => return Continue(OverlapOutcome::Repeats(shared)),
                    true if shared.is_empty() => self.search(copy, first, now),
                    true => SearchVerdict::Shared(shared.start),
                }
            }
            _ => {
                copy.history.count_reply(ctx.conns, polled, now);
                let Some(first) = page.first() else { return self.handle_empty_log(copy, now) };
                copy.history.handle_overlap_check(true);
                let mut offsets = self.same_offsets(copy, first);
                match offsets.first_query().filter(|_| !self.is_recheck_due()) {
                    Some(query) => {
                        self.step = OverlapStep::Comparing(Box::new((first, offsets)));
                        SearchVerdict::Poll(query)
                    }
                    None if needs_proof => self.search(copy, first, now),
                    None => SearchVerdict::Disjoint,
                }
            }
        };
        if let SearchVerdict::Continues(place) = verdict {
            self.continue_copy(copy, ctx, place, polled, destination_created_at);
        }
        self.act_on(copy, verdict)
    }

    fn handle_empty_log(&mut self, copy: &mut CopyState<'_>, now: Millis) -> Flow<OverlapOutcome> {
        self.search = None;
        if self.is_recheck_due() {
            // The queued messages are gone, and the rest of the resume finds out why.
            let is_at_start = copy.checkpoint.position() == 0;
            self.recheck = if is_at_start { Recheck::AtFirstMessage } else { Recheck::default() };
            return Break(FeedTransition::Recheck);
        }
        copy.history.handle_overlap_check(false);
        if copy.history.message_count() > 0 && copy.history.is_short_within_grace(now) {
            let detail = "the upstream log counts messages and returns none";
            return report_and_recheck(reason::WAITING_UPSTREAM, detail.into());
        }
        // The checkpoint of an exact copy shows by itself that its first message needs a check.
        if must_be_new(copy) && copy.config.is_balanced() {
            self.recheck = Recheck::AtFirstMessage;
        }
        Continue(OverlapOutcome::Repeats(0..0))
    }

    fn same_offsets(&self, copy: &CopyState<'_>, first: StoredMessage) -> SameOffsets {
        let (map, copied_end) = match copy.history.new_copy_cause() {
            _ if self.destination_end == 0 => (OffsetMap::default(), 0),
            Some(_) => (copy.checkpoint.map().clone(), copy.checkpoint.position()),
            None => (OffsetMap::starting(0, 0), self.destination_end),
        };
        SameOffsets::new(first, map, copied_end)
    }

    /// Continues the search that an earlier resume has begun for this log, or begins one.
    fn search(&mut self, copy: &CopyState<'_>, first: StoredMessage, now: Millis) -> SearchVerdict {
        self.step = OverlapStep::Searching;
        let scope = self.scope(copy);
        let begun = self.search.take().filter(|search| search.is_of_log(first));
        let search = begun.unwrap_or_else(|| Box::new(CopySearch::new(scope, first)));
        self.search.insert(search).resume(now)
    }

    fn scope(&self, copy: &CopyState<'_>) -> SearchScope {
        let CopyState { config, checkpoint, destination, .. } = copy;
        let is_balanced = config.is_balanced();
        // A log that began earlier has been replaced once, which its return does not undo.
        let after_start = checkpoint.first_destination_offset().map(|start| start + 1);
        let continues_from = after_start.min(checkpoint.expected_destination_end());
        SearchScope {
            partitions: match is_balanced {
                true => 0..destination.partition_count.max(1),
                false => config.partition..config.partition + 1,
            },
            last_copied: checkpoint.state_entry().last.map(|last| last.fingerprint),
            continues_from: continues_from.filter(|_| !is_balanced && !self.is_recheck_due()),
            doubts_older_log: !self.has_accepted_start(),
        }
    }

    /// Begins the copy of the log at the place where an earlier run has put its first messages.
    fn continue_copy(
        &self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        place: Continuation,
        polled: &Polled,
        created_at: u64,
    ) {
        let Continuation { upstream_start, destination_start, last } = place;
        let message_before_start = Some(last);
        let start = CopyStart {
            offset: upstream_start,
            log_start: 0,
            message_before_start,
            forgotten_position: None,
        };
        let target = CopyTarget {
            created_at,
            end: destination_start,
            messages_appended_after_loss: 0,
            repeats: 0..0,
        };
        copy.start_copy(ctx, start, target, polled);
        let step = copy.pass(ctx, last.offset + 1, Passing::Copied);
        copy.checkpoint.continue_after_copies(step, last);
    }

    fn act_on(&mut self, copy: &mut CopyState<'_>, verdict: SearchVerdict) -> Flow<OverlapOutcome> {
        if !matches!(verdict, SearchVerdict::Poll(_) | SearchVerdict::Pause) {
            self.search = None;
        }
        let why = match verdict {
            SearchVerdict::Poll(query) => return Continue(OverlapOutcome::Poll(query)),
            SearchVerdict::Pause => {
                let detail = "searching the copy for messages of the changed upstream log";
                return report_and_recheck(reason::RESUMING, detail.into());
            }
            SearchVerdict::LogShrank => return Break(FeedTransition::Recheck),
            SearchVerdict::Continues(_) => {
                return Continue(OverlapOutcome::Continued(self.destination_end));
            }
            SearchVerdict::Disjoint => {
                if self.is_recheck_due() {
                    self.recheck = Recheck::Passed;
                }
                return Continue(OverlapOutcome::Repeats(0..0));
            }
            SearchVerdict::Shared(offset) => {
                format!("the copy already has its message at offset {offset}")
            }
            SearchVerdict::MayHaveExpired => {
                "its messages are so old that their copies may have expired".to_owned()
            }
            SearchVerdict::MayBeRefilling => {
                "it is being filled with messages that are older than the copy".to_owned()
            }
        };
        if self.has_accepted_start() {
            // An operator's rebuild may move the position, so only the next queue can tell.
            self.recheck = Recheck::default();
        }
        copy.history.refuse_change(copy.checkpoint, &why)
    }
}

/// Takes offsets with their origin times, and returns the first one whose time is clearly before
/// that of its predecessor. The first predecessor has the time `previous`.
fn first_out_of_order(mut previous: u64, times: impl Iterator<Item = (u64, u64)>) -> Option<u64> {
    for (offset, time) in times.take_while(|(offset, _)| *offset <= MAX_MESSAGES_BEFORE_REFILL) {
        if previous > time.saturating_add(ORDER_TOLERANCE_MICROS) {
            return Some(offset);
        }
        previous = time;
    }
    None
}

/// Whether the destination has the copy of an earlier log, and no repeats are expected.
fn must_not_repeat_older_copy(parts: &MirrorFeedComponents) -> bool {
    let MirrorFeedComponents { config, checkpoint, .. } = parts;
    let accepted = checkpoint.state_entry().repeats.last();
    !config.is_balanced()
        && checkpoint.first_destination_offset() > Some(0)
        && accepted.is_none_or(|repeat| repeat.last < checkpoint.position())
}

fn must_be_new(copy: &CopyState<'_>) -> bool {
    copy.history.is_following_change() && !Sabotage::ForkFollowed.is_on()
}
