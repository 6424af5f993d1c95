//! Checks the copy of a log that has ended, because upstream has deleted, replaced or purged it.
//!
//! The copy then holds the only instance of its messages, and no resume would notice that the
//! destination has lost some. This check looks up the copy and runs an [`AckCheck`]. After a loss
//! the position moves back, as it would before the messages are sent again, and they become part of
//! the deleted backlog's gap. A copy that was deleted is no loss.
//!
//! The check precedes the copy of a new history. For a deleted topic of a pattern, it runs once on
//! each connection to the destination. Otherwise it is repeated every `discovery_interval`, because
//! a purge of the copy can be told from a crash only until the next lost connection.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use super::ack_check::AckCheck;
use super::purge::PurgeDetector;
use crate::fanout::verdict::is_counted;
use crate::iggy_wire::{PollFrom, Polled, Record, TopicInfo};
use crate::ingest::iggy::holes::LastBelow;
use crate::ingest::iggy::ledger::Passing;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::copy_state::CopyState;
use crate::shard::mirror::history::NewCopyCause;
use crate::shard::mirror::parts::{FeedTransition, Flow, PartitionQuery, records_of, retry_later};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::lookups::SharedTopicLookup;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::reason;
use crate::time::Millis;

#[derive(Debug, Default)]
enum KeptCopyStep {
    #[default]
    LookingUp,
    /// The destination counts messages beyond the position. The first is polled to rule out a hole.
    CountingUnacked(Arc<TopicInfo>),
    CheckingAcks(Arc<TopicInfo>),
    /// The last message of an exact copy is lost for this cause, and the newest one that is left is
    /// being searched for.
    FindingEnd(LastBelow, &'static str),
}

#[derive(Debug, Default)]
pub(crate) struct KeptCopyCheck {
    step: KeptCopyStep,
    due: Millis,
    /// Whether a check has come to its end on the current connection.
    is_done: bool,
    ack_check: AckCheck,
    /// The cause of the loss that the check has just recorded as a gap. It is kept here until the
    /// shard reports that loss.
    pub gap_cause: Option<&'static str>,
}

impl KeptCopyCheck {
    pub fn is_due(&self, copy: &CopyState<'_>, ctx: &Ctx<'_>) -> bool {
        let now = ctx.now.mono;
        let history = &copy.history;
        let is_deleted = history.is_deleted(ctx);
        if (is_deleted || history.has_other_partition(copy.checkpoint))
            && history.awaits_count_of_copies(copy.checkpoint)
        {
            return true;
        }
        let is_deleted = is_deleted && !copy.is_new_copy();
        let has_ended = is_deleted
            || history.is_closed_by_purge() && !copy.is_new_copy()
            || history.new_copy_cause() == Some(NewCopyCause::HistoryChanged);
        let is_time = if history.topic().is_deleted() { !self.is_done } else { now >= self.due };
        let has_acks = copy.checkpoint.newest_ack_below(0, u64::MAX).is_some()
            && !history.is_renamed(copy.checkpoint);
        has_ended && is_time && (has_acks || keeps_removed_partition(copy, ctx))
    }

    /// Begins a check. The feed looks up the copy, and has borrowed memory as for a resume.
    pub fn begin(&mut self, next_check_at: Millis) {
        self.step = KeptCopyStep::LookingUp;
        self.due = next_check_at;
    }

    /// Makes the next attempt repeat the check, because a reply did not fit the borrowed memory.
    pub fn handle_too_large(&mut self) {
        (self.due, self.ack_check) = Default::default();
    }

    pub fn handle_lookup(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        purge_detector: &mut PurgeDetector,
        lookup: &SharedTopicLookup,
    ) -> Flow<PartitionQuery> {
        let info = lookup.info.as_ref();
        let created_at = copy.checkpoint.state_entry().downstream_created_at;
        if ctx.conns.nodes(copy.destination.conn()).is_none() {
            return Break(FeedTransition::Recheck);
        }
        let Some(info) = info.filter(|info| info.created_at == created_at) else {
            copy.checkpoint.settle_unacked_copies();
            return self.finish();
        };
        let end = info.partition(copy.config.partition).map_or(0, |row| row.end());
        let expected_end = copy.checkpoint.expected_destination_end().unwrap_or(end);
        if !copy.history.awaits_count_of_copies(copy.checkpoint) {
            return self.check_acks(copy, ctx, purge_detector, info);
        } else if end <= expected_end {
            return self.finish_count(copy.checkpoint);
        }
        self.step = KeptCopyStep::CountingUnacked(info.clone());
        Continue(PartitionQuery::single_message(
            RequestPurpose::CompareSaved,
            PollFrom::Offset(expected_end),
        ))
    }

    /// Lets the feed close the log, after which the acks are checked.
    fn finish_count(&mut self, checkpoint: &mut MirrorCheckpoint) -> Flow<PartitionQuery> {
        checkpoint.settle_unacked_copies();
        self.due = Millis(0);
        Break(FeedTransition::ResumeAgain)
    }

    fn check_acks(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        purge_detector: &mut PurgeDetector,
        info: &Arc<TopicInfo>,
    ) -> Flow<PartitionQuery> {
        if keeps_removed_partition(copy, ctx) && info.partitions_count <= copy.config.partition {
            // Both sides have removed the partition, so one that is added again starts afresh.
            let created_at = copy.history.topic_created_at();
            copy.history.drop_backlog(ctx.now.mono);
            copy.checkpoint.record_epoch_cause("both clusters have removed the partition".into());
            copy.checkpoint.mark_outdated_gaps(created_at);
            let step = copy.pass(ctx, 0, Passing::Start);
            copy.checkpoint.start_copy(step, 0, created_at, info.created_at);
            copy.checkpoint.save_before_send(ctx);
        }
        let checkpoint = &mut *copy.checkpoint;
        checkpoint.retain_acks(|partition, _| partition < info.partitions_count);
        let first = checkpoint.newest_ack_below(0, u64::MAX);
        let mut newest =
            std::iter::successors(first, |(id, _)| checkpoint.newest_ack_below(*id, 0));
        let is_all_counted = newest.all(|(id, span)| {
            info.partition(id).is_some_and(|row| is_counted(span.last_offset, row))
        });
        // Only a server that has crashed counts messages that it does not return.
        if is_all_counted && purge_detector.rules_out_server_crash(false) {
            return self.finish();
        }
        self.step = KeptCopyStep::CheckingAcks(info.clone());
        self.advance(copy, ctx, purge_detector)
    }

    pub fn handle_poll(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        purge_detector: &mut PurgeDetector,
        polled: &Polled,
    ) -> Flow<PartitionQuery> {
        match &mut self.step {
            KeptCopyStep::LookingUp => return Break(FeedTransition::ResumeAgain),
            KeptCopyStep::CountingUnacked(info) => {
                let first = records_of(polled)?.first().map(Record::first_offset);
                if first == copy.checkpoint.expected_destination_end() {
                    adopt_unacked_copies(copy, ctx, info);
                }
                return self.finish_count(copy.checkpoint);
            }
            KeptCopyStep::CheckingAcks(info) => {
                let may_lag = copy.destination.may_lag(ctx);
                let may_have_crashed = !purge_detector.rules_out_server_crash(may_lag);
                self.ack_check.may_lag = may_lag;
                let flow = self.ack_check.handle_reply(copy, ctx, info, polled, may_have_crashed);
                if let Some(place) = self.ack_check.suspected_loss.take() {
                    suspect_loss_at(copy.checkpoint, ctx, place);
                }
                if matches!(flow, Break(FeedTransition::ReportAndRecheck(..))) {
                    // The verdict is pending, so the next attempt continues the check.
                    self.due = ctx.now.mono;
                }
                flow?;
            }
            KeptCopyStep::FindingEnd(search, _) => {
                let first = records_of(polled)?.first().map(Record::first_offset);
                if let Err(detail) = search.handle_reply(first) {
                    return retry_later(reason::DESTINATION_NOT_READY, detail);
                }
            }
        }
        self.advance(copy, ctx, purge_detector)
    }

    /// Returns the next poll. If none is left, it records any loss and ends the check.
    fn advance(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        purge_detector: &mut PurgeDetector,
    ) -> Flow<PartitionQuery> {
        let loss = if let KeptCopyStep::FindingEnd(search, cause) = &self.step {
            if let Some(from) = search.probe().map(PollFrom::Offset) {
                let query = PartitionQuery::single_message(RequestPurpose::CompareSaved, from);
                return Continue(query);
            }
            let end = search.end().unwrap_or(0);
            copy.report_lost_earlier_logs(ctx, end);
            Some((copy.checkpoint.first_copied_from(end), *cause))
        } else if let Some(query) = self.ack_check.next_query(copy.checkpoint) {
            return Continue(query);
        } else {
            let loss = self.ack_check.finish();
            if let Some((first, cause)) = loss.filter(|_| !copy.config.is_balanced()) {
                let lost = copy.checkpoint.map().downstream(first).unwrap_or(0);
                self.step = KeptCopyStep::FindingEnd(LastBelow::new(lost, 0), cause);
                return self.advance(copy, ctx, purge_detector);
            }
            loss
        };
        if let Some((first, cause)) = loss {
            copy.checkpoint.record_lost_copies(ctx, first, cause);
            self.gap_cause = Some(cause);
        }
        // A resume that follows at once must still allow for a server that is starting.
        if copy.history.new_copy_cause().is_none()
            && copy.history.topic().is_missing_for_grace(ctx.now.mono)
        {
            purge_detector.handle_resumed();
        }
        self.finish()
    }

    fn finish(&mut self) -> Flow<PartitionQuery> {
        self.is_done = true;
        Break(FeedTransition::ResumeAgain)
    }
}

/// Whether the policy `follow` keeps a position in the copy of a removed partition.
fn keeps_removed_partition(copy: &CopyState<'_>, ctx: &Ctx<'_>) -> bool {
    copy.history.followed_removal_at().is_some()
        && copy.history.is_deleted(ctx)
        && !copy.config.is_balanced()
        && copy.checkpoint.expected_destination_end() > Some(0)
}

/// Moves the position past the messages of the known backlog that the destination holds.
fn adopt_unacked_copies(copy: &mut CopyState<'_>, ctx: &mut Ctx<'_>, info: &TopicInfo) {
    let map = copy.checkpoint.map();
    let end = info.partition(copy.config.partition).map(|row| row.end());
    if let Some(end) = end.min(map.downstream(copy.history.balance().end))
        && let Some(position) = map.upstream(end).filter(|it| *it > copy.checkpoint.position())
    {
        copy.adopt_copies(ctx, position, end, None);
        copy.checkpoint.mark_changed(ctx);
    }
}

/// Reports that a node of a cluster has long lacked the message at this destination partition and
/// offset.
fn suspect_loss_at(checkpoint: &mut MirrorCheckpoint, ctx: &Ctx<'_>, place: (u32, u64)) {
    let (partition, offset) = place;
    let cause = format!(
        "partition {partition} of {} lacks the acked offset {offset}: the cluster lost its tail, \
         an operator removed it, or the node lags",
        checkpoint.state_entry().downstream
    );
    checkpoint.suspect_loss(ctx, "possibly_lost_tail", 0, &cause);
}
