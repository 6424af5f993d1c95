//! Counts what the logs under a feed's name have taken with them when they ended.
//!
//! However a log ends, its account is closed before any policy applies: the messages that were
//! known and not copied become a loss, and are no lag any more. The backlog of a renamed topic is
//! no loss, because the feed of its new name copies it.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;
use std::time::Duration;

use super::checkpoint::MirrorCheckpoint;
use super::known_end::KnownEnd;
use super::later_logs::LaterLogs;
use super::parts::{FeedTransition, Flow, report_and_recheck};
use super::topic::UpstreamTopic;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::log_identity::Observer;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::witness::Witness;
use crate::status::losses::LossKind;
use crate::status::reason;
use crate::time::Millis;

/// How many renames a feed remembers while it cannot copy.
const MAX_RENAMED_TOPICS: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct LogAccounts {
    /// The account of the copied log.
    known_end: KnownEnd,
    later_logs: LaterLogs,
    /// The creation times of the latest topics that have left this name by a rename.
    renamed_topics: Vec<u64>,
    /// The creation time of the latest of them that was copied, and the backlog that it took along.
    renamed_backlog: Option<(u64, Range<u64>)>,
    /// The creation time of a renamed topic, and the partition's end under its new name.
    end_after_rename: Option<(u64, u64)>,
    /// The number of messages that a purge has probably taken, until the feed reports them.
    unreported_purge: u64,
    /// Whether the copied topic had lost this partition when it was last seen.
    was_partition_removed: bool,
    /// Since when resumes have found another topic, and have waited for the news of a rename.
    replaced_since: Option<Millis>,
    /// Whether the end that the reader knows no longer counts as a backlog.
    has_dropped_backlog: bool,
}

impl LogAccounts {
    pub fn known_end(&self) -> &KnownEnd {
        &self.known_end
    }

    /// Continues with the end of a backlog that was saved.
    pub fn restore(&mut self, backlog_end: u64) {
        self.known_end = KnownEnd::restored(backlog_end);
    }

    /// Continues after a stop for a purge, whose account was closed before.
    pub fn restore_closed(&mut self) {
        self.known_end = KnownEnd::closed();
    }

    /// See [`KnownEnd::update_saved`].
    pub fn update_saved(&mut self, now: Millis, position: u64, is_stopping: bool) -> bool {
        self.known_end.update_saved(now, position, is_stopping)
    }

    pub fn confirm_by_read(&mut self, end: u64) {
        self.known_end.confirm_by_read(end);
    }

    /// Takes the end from a lookup for a feed that does not poll. Returns whether it has risen.
    pub fn confirm_by_lookup(&mut self, end: u64) -> bool {
        self.known_end.confirm_by_lookup(end)
    }

    /// Records that a poll has found the first message of the backlog, which nothing precedes.
    pub fn confirm_by_first_message(&mut self) {
        self.known_end.confirm_by_first_message();
    }

    /// Records that a poll has found another log, which ends at `end`.
    pub fn handle_other_log(&mut self, end: u64) {
        self.known_end.handle_other_log(end);
    }

    /// Takes the partition from a resume's lookup of the copied topic.
    pub fn handle_row(&mut self, row: &PartitionInfo, by: &Observer<'_>) {
        if by.may_counts_lag || self.known_end.has_log_ended() {
            return;
        }
        self.known_end.check_for_shrinking(row.end());
        // No poll will confirm an expired backlog, and a purge may come before its gap is recorded.
        if row.messages_count == 0 && row.end() > self.known_end.highest() {
            self.known_end.confirm_by_lookup(row.end());
            self.known_end.confirm_by_first_message();
        }
    }

    /// Withdraws the gap of a closed account if the copied log was only hidden, and is back with
    /// those messages.
    pub fn reopen(&mut self, checkpoint: &mut MirrorCheckpoint, topic: &UpstreamTopic) {
        if let Some(end) = topic.row().and_then(|row| checkpoint.withdraw_deleted_backlog(&row)) {
            self.known_end.confirm_by_read(end);
        }
    }

    /// Enters a lookup of the topic that has the name. Returns whether a later log has ended.
    pub fn handle_lookup(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        witness: &Witness,
        info: &TopicInfo,
        by: &Observer<'_>,
        now: Millis,
    ) -> bool {
        let Some(entry) = checkpoint.entry_with_position() else { return false };
        let row = info.partition(entry.partition);
        if row.is_none() && entry.partition < info.partitions_count {
            return false;
        }
        self.renamed_topics.retain(|created_at| *created_at != info.created_at);
        let is_same_topic = info.created_at == entry.upstream_created_at;
        if is_same_topic {
            self.was_partition_removed = row.is_none();
        }
        let is_short =
            self.known_end.has_shrunk() || row.is_none_or(|row| row.end() < entry.position);
        // A configured position may lie beyond the end of the same log.
        let was_reached = checkpoint.has_copied_messages()
            || (1..=witness.proven_end()).contains(&entry.position);
        let seems_purged = is_short && !by.may_counts_lag && was_reached;
        if is_same_topic && !seems_purged && !self.known_end.has_log_ended() {
            self.later_logs.handle_copied_log(now, info.created_at);
            return false;
        }
        !entry.is_reversed(info.created_at)
            && self.later_logs.handle_lookup(info, entry.partition, by, now)
    }

    /// Records that the feed reads the present log of this topic.
    pub fn handle_copying(&mut self, now: Millis, topic_created_at: u64) {
        self.replaced_since = None;
        self.later_logs.handle_copied_log(now, topic_created_at);
    }

    /// Records that a resume has found the copied log, or has begun to copy another.
    pub fn handle_resumed(&mut self) {
        self.known_end.handle_resumed();
    }

    /// Opens the account of the present log, whose copy begins.
    pub fn handle_new_copy(&mut self) {
        self.known_end = KnownEnd::default();
        self.later_logs.handle_new_copy();
    }

    pub fn handle_outage(&mut self) {
        self.replaced_since = None;
    }

    pub fn handle_renamed(&mut self, created_at: u64) {
        self.renamed_topics.retain(|known| *known != created_at);
        self.renamed_topics.insert(0, created_at);
        self.renamed_topics.truncate(MAX_RENAMED_TOPICS);
        self.end_after_rename = None;
    }

    /// Records where the partition of a renamed topic ends under its new name. If that lies below
    /// the backlog which was handed over, a purge has come in between.
    pub fn handle_end_after_rename(&mut self, created_at: u64, end: u64) {
        self.end_after_rename = Some((created_at, end));
    }

    /// Whether the copied log lives on under another name.
    pub fn is_renamed(&self, checkpoint: &MirrorCheckpoint) -> bool {
        let has_ended = self.known_end.has_log_ended()
            || self.known_end.has_shrunk()
            || self.was_partition_removed;
        !has_ended && self.renamed_topics.contains(&checkpoint.state_entry().upstream_created_at)
    }

    fn is_open(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.entry_with_position().is_some_and(|it| it.position < self.known_end.highest())
            && checkpoint.deleted_backlog().is_none()
    }

    /// Whether the account must stay open, because a part of its backlog may have been copied.
    pub fn awaits_count_of_copies(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.may_have_unacked_copies() && self.is_open(checkpoint)
    }

    /// Forgets the known end, because nothing up to it is left to be copied under this name.
    pub fn drop_backlog(&mut self) {
        self.known_end = KnownEnd::default();
        self.has_dropped_backlog = true;
    }

    /// Whether the backlog was dropped since the last call. The reader must then forget its end.
    pub fn take_dropped_backlog(&mut self) -> bool {
        std::mem::take(&mut self.has_dropped_backlog)
    }

    /// Leaves the backlog of a renamed topic to the feed of its new name.
    pub fn hand_over_backlog(&mut self, checkpoint: &MirrorCheckpoint) {
        if self.is_open(checkpoint) {
            let backlog = checkpoint.position()..self.known_end.highest();
            self.renamed_backlog = Some((checkpoint.state_entry().upstream_created_at, backlog));
        }
        self.drop_backlog();
    }

    /// Closes the account of a topic whose name another one has taken, once the loss is certain.
    pub fn close_replaced(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        topic: &UpstreamTopic,
    ) -> Flow {
        let waited = ctx.now.mono.since(*self.replaced_since.get_or_insert(ctx.now.mono));
        if self.is_renamed(checkpoint) {
            self.hand_over_backlog(checkpoint);
        } else if self.awaits_count_of_copies(checkpoint) {
            return Break(FeedTransition::Recheck);
        } else if self.is_open(checkpoint) && waited < topic.rename_delay() {
            let detail = "the upstream topic was replaced; looking for it under another name";
            return report_and_recheck(reason::RESUMING, detail.into());
        }
        let end = std::mem::take(&mut self.known_end).highest();
        checkpoint.record_deleted_backlog(ctx, end, topic.created_at());
        Continue(())
    }

    /// Closes the account of a log that was purged, or has lost copied messages in a crash. The
    /// messages that may belong to the next log are only suspected. Another call changes nothing.
    pub fn close_purged(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        topic: &UpstreamTopic,
    ) {
        let known = std::mem::replace(&mut self.known_end, KnownEnd::closed());
        let certain = known.before_purge().max(checkpoint.position());
        let certain = checkpoint.deleted_backlog().map_or(certain, |gap| certain.max(gap.last + 1));
        self.unreported_purge += known.suspected_before_purge().saturating_sub(certain);
        self.report_purge(checkpoint, ctx);
        checkpoint.record_deleted_backlog(ctx, certain, topic.created_at());
    }

    /// Closes the account of a log that was purged while the position was 0. The next log, which
    /// ends at `next_end`, takes its place.
    pub fn close_purged_at_zero(&mut self, next_end: u64) {
        self.unreported_purge += std::mem::take(&mut self.known_end).suspected_before_purge();
        self.known_end.confirm_by_lookup(next_end);
    }

    /// Closes the account of a partition that upstream no longer has, and that was known to end at
    /// `end`. If the log had ended before, `end` may be that of its successor and does not count.
    pub fn close_absent(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        topic: &UpstreamTopic,
        mut end: u64,
    ) {
        // Discovery reports a rename before it confirms a deletion.
        if topic.is_routinely_missing() && !topic.is_deleted() {
            return;
        }
        self.later_logs.handle_deleted(ctx.now.mono);
        if self.awaits_count_of_copies(checkpoint) {
            return;
        } else if self.known_end.has_log_ended() {
            return self.close_purged(checkpoint, ctx, topic);
        } else if checkpoint.is_in_other_topic(topic.created_at()) {
            end = std::mem::take(&mut self.known_end).highest();
        }
        checkpoint.record_deleted_backlog(ctx, end, topic.created_at());
    }

    pub fn has_unreported_losses(&self) -> bool {
        self.unreported_purge > 0 || self.later_logs.has_ended_logs()
    }

    /// Reports the losses that no gap record describes.
    pub fn report_losses(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        topic: &UpstreamTopic,
    ) {
        if let Some((created_at, end)) = self.end_after_rename
            && let Some((_, backlog)) = self.renamed_backlog.take_if(|it| it.0 == created_at)
            && end < backlog.end
        {
            self.unreported_purge += backlog.end - backlog.start;
        }
        if !self.has_unreported_losses() {
            return;
        }
        self.report_purge(checkpoint, ctx);
        let delay = if ctx.draining { Duration::ZERO } else { topic.rename_delay() };
        while let Some(log) = self.later_logs.take_lost(ctx.now.mono, &self.renamed_topics, delay) {
            let cause = "upstream began another log, and removed it before its copy had begun";
            // The same topic after a crash has copied messages too, and so has one that returns.
            let entry = checkpoint.state_entry();
            let is_new = entry.epoch == 0 && log.is_deleted_successor(entry.upstream_created_at);
            let (kind, code) = if is_new {
                (LossKind::Skipped, "gap")
            } else {
                (LossKind::Suspected, "possible_gap")
            };
            checkpoint.report_loss(ctx, kind, code, log.message_count(), cause);
        }
        ctx.request_turn_at(self.later_logs.has_ended_logs().then_some(ctx.now.mono + delay));
    }

    fn report_purge(&mut self, checkpoint: &mut MirrorCheckpoint, ctx: &mut Ctx<'_>) {
        let count = std::mem::take(&mut self.unreported_purge);
        if count > 0 {
            let cause = format!(
                "the upstream partition was purged or lost its tail after it had shown a backlog \
                 of {count} messages"
            );
            checkpoint.suspect_loss(ctx, "possible_gap", count, &cause);
            checkpoint.mark_changed(ctx);
        }
    }
}
