//! Decides whether the upstream partition is still the log that was copied, and applies
//! `on_history_changed` when it is not.
//!
//! A short log or an older topic may only mean that the node lags, and a different message that it
//! has missed a purge. In a cluster the feed therefore waits, and reports what it sees, until a
//! majority of the nodes supports that node.
//!
//! However a log ends, [`UpstreamHistory::close_account`] records its uncopied messages before the
//! policy applies. The policy decides only what happens next.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::absence::{MissingPart, UpstreamAbsence};
use super::checkpoint::MirrorCheckpoint;
use super::event::SavedStartOffset;
use super::known_end::KnownEnd;
use super::later_logs::LaterLogs;
use super::parts::{FeedTransition, Flow, fail, report_and_recheck, retry_later};
use crate::batch::TopicName;
use crate::config::{MirrorPlan, OnHistoryChanged};
use crate::iggy_wire::{MessageView, PartitionInfo, Polled, TopicInfo};
use crate::ingest::evidence::{AgreedTopic, Evidence};
use crate::ingest::history::is_from_deleted_topic;
use crate::sabotage::UnitSabotage;
use crate::shard::cluster::nodes::Nodes;
use crate::shard::event::{ConnId, FeedSpec};
use crate::shard::pipeline::clusters::KnownClusters;
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::control::StopCause;
use crate::status::losses::LossKind;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status, condition};
use crate::time::{Millis, Now, UnixMicros};

/// How many renames a feed remembers while it cannot copy.
const MAX_RENAMED_TOPICS: usize = 8;

/// Why the next resume starts a new copy from the first upstream message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewCopyCause {
    /// The upstream topic was replaced, or has lost messages that were copied.
    HistoryChanged,
    /// The destination topic was lost.
    Refill,
}

/// How the log that a feed copies has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LogEnding {
    /// Upstream no longer has the partition, which was known to end at this offset.
    Deleted(u64),
    /// Another topic has taken the name.
    Replaced,
    /// The topic is the same, but was purged or has lost copied messages in a crash.
    Purged,
}

pub(crate) struct UpstreamHistory {
    plan: Arc<MirrorPlan>,
    pub topic: TopicName,
    partition_id: u32,
    /// The connection over which the feed reads upstream.
    pub conn: ConnId,
    /// Set if the next resume must start a new copy.
    new_copy_cause: Option<NewCopyCause>,
    /// The start offset that the control thread chose and saved when it first saw this partition.
    /// It is cleared once the feed has a position.
    fixed_start: Option<SavedStartOffset>,
    /// Whether the feed has tried to read the message before the start of the copy.
    tried_message_before_start: bool,
    /// Whether the source has `on_history_changed = "follow"`.
    follows_changes: bool,
    /// The creation times of the latest topics that have left this name by a rename.
    renamed_topics: Vec<u64>,
    /// The creation time of the latest of them that was copied, and the backlog that it took along.
    renamed_backlog: Option<(u64, Range<u64>)>,
    /// The creation time of a renamed topic, and the partition's end under its new name.
    end_after_rename: Option<(u64, u64)>,
    /// Whether the first message of the present log has been compared with the copy.
    is_start_checked: bool,
    pub absence: UpstreamAbsence,
    pub known_end: KnownEnd,
    later_logs: LaterLogs,
    /// Whether the log for which the feed has stopped has ended too, so that a resume may succeed.
    is_stop_outdated: bool,
    /// Whether the copied topic had lost this partition when it was last seen.
    was_partition_removed: bool,
    /// Since when resumes have found another topic, and have waited for the news of a rename.
    replaced_since: Option<Millis>,
    /// Whether the end that the reader knows no longer counts as a backlog.
    has_dropped_backlog: bool,
    /// The topic's creation time at the latest lookup, in microseconds.
    topic_created_at: u64,
    /// The partition as the latest lookup has shown it.
    partition: Option<PartitionInfo>,
    /// Whether retention can have removed messages, according to the latest lookup.
    retention_may_have_removed: bool,
    /// Since when the log is shorter than what was copied.
    log_too_short_since: Option<Millis>,
    /// Since when lookups show a topic that was created earlier than the one seen before.
    older_topic_seen_since: Option<Millis>,
}

impl UpstreamHistory {
    pub fn new(spec: &FeedSpec, conn: ConnId) -> UpstreamHistory {
        UpstreamHistory {
            plan: spec.plan.clone(),
            topic: spec.plan.topics[spec.topic].upstream.clone(),
            partition_id: spec.partition,
            conn,
            new_copy_cause: None,
            fixed_start: None,
            tried_message_before_start: false,
            follows_changes: false,
            renamed_topics: Vec::new(),
            renamed_backlog: None,
            end_after_rename: None,
            is_start_checked: false,
            absence: UpstreamAbsence::new(spec.plan.reset_grace, spec.plan.discovery_interval),
            known_end: KnownEnd::default(),
            later_logs: LaterLogs::default(),
            is_stop_outdated: false,
            was_partition_removed: false,
            replaced_since: None,
            has_dropped_backlog: false,
            topic_created_at: spec.upstream_created_at,
            partition: None,
            retention_may_have_removed: true,
            log_too_short_since: None,
            older_topic_seen_since: None,
        }
    }

    pub fn topic_created_at(&self) -> u64 {
        self.topic_created_at
    }

    pub fn retention_may_have_removed(&self) -> bool {
        self.retention_may_have_removed
    }

    pub fn follows_changes(&self) -> bool {
        self.follows_changes
    }

    /// Selects the policy `follow`, which lasts as long as the feed.
    pub fn follow_changes(&mut self) {
        self.follows_changes = true;
    }

    pub fn new_copy_cause(&self) -> Option<NewCopyCause> {
        self.new_copy_cause
    }

    /// Whether the next resume copies everything again, because the destination was lost.
    pub fn needs_refill(&self) -> bool {
        self.new_copy_cause == Some(NewCopyCause::Refill)
    }

    /// Makes the next resume copy everything again. The new epoch records `detail` as its cause.
    pub fn require_refill(&mut self, checkpoint: &mut MirrorCheckpoint, detail: String) {
        self.new_copy_cause = Some(NewCopyCause::Refill);
        checkpoint.record_epoch_cause(detail);
    }

    /// Withdraws a refill, because the destination topic was only unavailable.
    pub fn cancel_refill(&mut self) {
        self.new_copy_cause.take_if(|cause| *cause == NewCopyCause::Refill);
    }

    /// Records that a new copy begins, and returns whether it refills the copy of the same log.
    pub fn begin_new_copy(&mut self, checkpoint: &MirrorCheckpoint) -> bool {
        let is_refill = self.needs_refill() && !self.is_replaced(checkpoint);
        self.new_copy_cause = None;
        self.is_start_checked |= is_refill;
        is_refill
    }

    /// Records the start of the comparison of a new log with the copy. A log that has no message
    /// yet is compared again by [`UpstreamHistory::check_start`].
    pub fn handle_overlap_check(&mut self, has_message: bool) {
        self.is_start_checked = has_message;
    }

    pub fn fixed_start(&self) -> Option<SavedStartOffset> {
        self.fixed_start
    }

    /// Takes the start that the control thread has chosen, unless the feed has a position.
    pub fn set_fixed_start(&mut self, start: Option<SavedStartOffset>, has_position: bool) {
        self.fixed_start = start.filter(|_| !has_position);
    }

    pub fn take_fixed_start(&mut self) -> Option<SavedStartOffset> {
        self.fixed_start.take()
    }

    /// Whether to read the message before the start of the copy, which is tried only once.
    pub fn try_message_before_start(&mut self) -> bool {
        !std::mem::replace(&mut self.tried_message_before_start, true)
    }

    /// Allows another try, because that read has failed only for lack of memory.
    pub fn retry_message_before_start(&mut self) {
        self.tried_message_before_start = false;
    }

    pub fn is_stop_outdated(&self) -> bool {
        self.is_stop_outdated
    }

    /// Records that the feed has stopped for the log that upstream has now.
    pub fn handle_stop(&mut self) {
        self.is_stop_outdated = false;
    }

    /// Whether the backlog was dropped since the last call. The reader must then forget its end.
    pub fn take_dropped_backlog(&mut self) -> bool {
        std::mem::take(&mut self.has_dropped_backlog)
    }

    /// Records where the partition of a renamed topic ends under its new name.
    pub fn handle_end_after_rename(&mut self, created_at: u64, end: u64) {
        self.end_after_rename = Some((created_at, end));
    }

    pub fn message_count(&self) -> u64 {
        self.partition.map_or(0, |row| row.messages_count)
    }

    /// The partition's end offset according to the latest lookup.
    pub fn looked_up_end(&self) -> u64 {
        self.partition.map_or(0, |row| row.end())
    }

    /// Records that another topic has taken the name, as seen while the feed does not poll.
    pub fn handle_other_topic(&mut self, created_at: u64) {
        self.topic_created_at = created_at;
    }

    pub fn handle_renamed(&mut self, created_at: u64) {
        self.renamed_topics.retain(|known| *known != created_at);
        self.renamed_topics.insert(0, created_at);
        self.end_after_rename = None;
        self.renamed_topics.truncate(MAX_RENAMED_TOPICS);
    }

    /// Whether the latest lookup has shown a partition that ends at `end` and has no message left.
    pub fn is_emptied_up_to(&self, end: u64) -> bool {
        self.partition.is_some_and(|row| row.messages_count == 0 && row.end() == end)
    }

    /// Whether upstream has shown another log than the one that `checkpoint` has a position in.
    pub fn has_other_log(&self, checkpoint: &MirrorCheckpoint) -> bool {
        self.known_end.has_log_ended() || self.is_replaced(checkpoint)
    }

    /// Whether another topic has taken the name of the one that `checkpoint` has a position in.
    pub fn is_replaced(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint
            .entry_with_position()
            .is_some_and(|it| it.upstream_created_at != self.topic_created_at)
    }

    /// Whether the copied log lives on under another name.
    pub fn is_renamed(&self, checkpoint: &MirrorCheckpoint) -> bool {
        let has_ended = self.known_end.has_log_ended()
            || self.known_end.has_shrunk()
            || self.was_partition_removed;
        !has_ended && self.renamed_topics.contains(&checkpoint.state_entry().upstream_created_at)
    }

    /// Whether the policy `follow` is about to copy another log.
    pub fn is_following_change(&self) -> bool {
        self.follows_changes && self.new_copy_cause == Some(NewCopyCause::HistoryChanged)
    }

    /// Under the policy `follow`, returns when a lookup has last shown the partition as removed.
    pub fn followed_removal_at(&self) -> Option<Millis> {
        self.absence.partition_missing_at().filter(|_| self.follows_changes)
    }

    pub fn may_have_ended(&self) -> bool {
        self.is_stop_outdated || self.later_logs.has_ended_logs()
    }

    /// Enters a lookup into the accounts. Its topic must not be an outdated one of a lagging node.
    pub fn account_for_lookup(
        &mut self,
        now: Millis,
        conns: &Conns,
        checkpoint: &MirrorCheckpoint,
        info: Option<&TopicInfo>,
    ) {
        self.is_stop_outdated |= info.is_none();
        let missing = MissingPart::of(info, self.partition_id);
        let info = info.filter(|_| missing != Some(MissingPart::Description));
        let Some((info, entry)) = info.zip(checkpoint.entry_with_position()) else { return };
        self.renamed_topics.retain(|created_at| *created_at != info.created_at);
        let row = info.partition(self.partition_id);
        let is_same_topic = info.created_at == entry.upstream_created_at;
        if is_same_topic {
            self.was_partition_removed = row.is_none();
        }
        // A new connection learns the cluster's nodes only when a feed resumes, and no feed can
        // resume while the destination is down. Until then, the last known answer applies.
        let is_one_node = match conns.nodes(self.conn) {
            Some(nodes) => !nodes.are_several(),
            None => !conns.clusters.has_several_nodes(&self.plan.from.key),
        };
        let is_short =
            self.known_end.has_shrunk() || row.is_none_or(|row| row.end() < entry.position);
        let seems_purged = is_one_node && is_short && checkpoint.has_copied_messages();
        if is_same_topic && !seems_purged && !self.known_end.has_log_ended() {
            self.later_logs.handle_copied_log(now, info.created_at);
        } else if !entry.is_reversed(info.created_at) {
            let may_counts_lag = conns.may_topic_counts_lag(self.conn);
            let has_ended =
                self.later_logs.handle_lookup(now, info.created_at, row, may_counts_lag);
            self.is_stop_outdated |= has_ended && self.follows_changes;
        }
    }

    /// Records that the feed reads upstream's present log.
    pub fn handle_copying(&mut self, now: Millis) {
        self.is_stop_outdated = false;
        self.replaced_since = None;
        self.later_logs.handle_copied_log(now, self.topic_created_at);
    }

    /// How long discovery may take to report that a topic which has left its name was renamed.
    fn rename_delay(&self) -> Duration {
        let may_hear = self.absence.is_discovered && !self.absence.is_topic_deleted;
        if may_hear { 2 * self.plan.discovery_interval } else { Duration::ZERO }
    }

    fn has_open_account(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.entry_with_position().is_some_and(|it| it.position < self.known_end.highest())
            && checkpoint.deleted_backlog().is_none()
    }

    /// Whether the account must stay open, because a part of its backlog may have been copied.
    pub fn awaits_count_of_copies(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.may_have_unacked_copies() && self.has_open_account(checkpoint)
    }

    /// Forgets the known end, because nothing up to it is left to be copied under this name.
    pub fn drop_backlog(&mut self) {
        self.known_end = KnownEnd::default();
        self.has_dropped_backlog = true;
    }

    /// Leaves the backlog of a renamed topic to the feed of its new name.
    pub fn hand_over_backlog(&mut self, checkpoint: &MirrorCheckpoint) {
        if self.has_open_account(checkpoint) {
            let backlog = checkpoint.position()..self.known_end.highest();
            self.renamed_backlog = Some((checkpoint.state_entry().upstream_created_at, backlog));
        }
        self.drop_backlog();
    }

    /// Reports that backlog if its log had ended before it was seen under the new name.
    pub fn report_failed_handover(&mut self, checkpoint: &mut MirrorCheckpoint, ctx: &mut Ctx<'_>) {
        if let Some((created_at, end)) = self.end_after_rename
            && let Some((_, backlog)) = self.renamed_backlog.take_if(|it| it.0 == created_at)
            && end < backlog.end
        {
            suspect_purge(checkpoint, ctx, backlog.end - backlog.start);
        }
    }

    /// Checks the first messages of a log that follows an old copy, before they are sent.
    ///
    /// No anchor ties them to the new log, so a node that the majority does not support may have
    /// returned the old one. The policy `follow` also checks a log that was empty when its copy
    /// began, because another mirror may be refilling it with the old messages.
    pub fn check_start(&mut self, checkpoint: &MirrorCheckpoint, ctx: &mut Ctx<'_>) -> Flow {
        let follows_old_copy = checkpoint.state_entry().epoch > 0
            && checkpoint.position() == 0
            && checkpoint.expected_destination_end() > Some(0);
        if follows_old_copy && self.may_node_keep_old_log(ctx) {
            let detail = "the copy of a new upstream log has not begun".to_owned();
            let (reason, detail) = self.describe_lagging_node(ctx, ctx.now.mono, detail);
            return retry_later(reason, detail);
        }
        let is_checked =
            !self.follows_changes || std::mem::replace(&mut self.is_start_checked, true);
        if is_checked || !follows_old_copy {
            return Continue(());
        }
        ctx.request_turn_at(Some(ctx.now.mono));
        self.new_copy_cause = Some(NewCopyCause::HistoryChanged);
        Break(FeedTransition::ResumeAgain)
    }

    /// Closes the account of a topic whose name another one has taken, once the loss is certain.
    pub fn close_account_of_replaced_log(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
    ) -> Flow {
        let waited = ctx.now.mono.since(*self.replaced_since.get_or_insert(ctx.now.mono));
        if self.is_renamed(checkpoint) {
            self.hand_over_backlog(checkpoint);
        } else if self.awaits_count_of_copies(checkpoint) {
            return Break(FeedTransition::Recheck);
        } else if self.has_open_account(checkpoint) && waited < self.rename_delay() {
            let detail = "the upstream topic was replaced; looking for it under another name";
            return report_and_recheck(reason::RESUMING, detail.into());
        }
        self.close_account(checkpoint, ctx, LogEnding::Replaced);
        Continue(())
    }

    /// Reports the logs that have begun and ended while the feed was not copying.
    pub fn report_later_logs(&mut self, checkpoint: &mut MirrorCheckpoint, ctx: &mut Ctx<'_>) {
        if !self.later_logs.has_ended_logs() {
            return;
        }
        let delay = if ctx.draining { Duration::ZERO } else { self.rename_delay() };
        while let Some(log) = self.later_logs.take_lost(ctx.now.mono, &self.renamed_topics, delay) {
            let cause = "upstream began another log, and removed it before its copy had begun";
            // The same topic after a crash has copied messages too, and so has one that returns.
            let entry = checkpoint.state_entry();
            let is_new = entry.epoch == 0 && log.topic_created_at != entry.upstream_created_at;
            let (kind, code) = if is_new {
                (LossKind::Skipped, "gap")
            } else {
                (LossKind::Suspected, "possible_gap")
            };
            checkpoint.report_loss(ctx, kind, code, log.message_count, cause);
        }
        ctx.request_turn_at(self.later_logs.has_ended_logs().then_some(ctx.now.mono + delay));
    }

    /// Records the known messages that were not copied as a gap, so that they are no longer lag.
    /// Those that may belong to the next log are only suspected. Another call changes nothing.
    pub fn close_account(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        ending: LogEnding,
    ) {
        let end = match ending {
            LogEnding::Deleted(end) => end,
            LogEnding::Replaced => std::mem::take(&mut self.known_end).highest(),
            LogEnding::Purged => {
                let known = std::mem::replace(&mut self.known_end, KnownEnd::closed());
                let certain = known.before_purge().max(checkpoint.position());
                let certain =
                    checkpoint.deleted_backlog().map_or(certain, |gap| certain.max(gap.last + 1));
                let suspected = known.suspected_before_purge().saturating_sub(certain);
                suspect_purge(checkpoint, ctx, suspected);
                certain
            }
        };
        checkpoint.record_deleted_backlog(ctx, end, self.topic_created_at);
    }

    /// Closes the account of a partition that upstream no longer has, and that was known to end at
    /// `end`. If the log had ended before, `end` may be that of its successor and does not count.
    pub fn close_account_of_absent_log(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        end: u64,
    ) {
        // Discovery reports a rename before it confirms a deletion.
        if self.absence.is_routine() && !self.absence.is_topic_deleted {
            return;
        }
        self.later_logs.handle_deleted(ctx.now.mono);
        if self.awaits_count_of_copies(checkpoint) {
            return;
        }
        let ending = match self.has_other_log(checkpoint) {
            true if self.known_end.has_log_ended() => LogEnding::Purged,
            true => LogEnding::Replaced,
            false => LogEnding::Deleted(end),
        };
        self.close_account(checkpoint, ctx, ending);
    }

    /// Checks the `first` message that a feed without an anchor has read. After a purge at offset
    /// 0 no policy applies, because the copy of the next log begins at the same position.
    pub fn check_backlog_head(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        first: &MessageView<'_>,
    ) -> Flow {
        self.known_end.check_backlog_head(first);
        if !std::mem::take(&mut self.known_end.is_position_in_other_log) {
            return Continue(());
        }
        let name = &self.topic;
        let offset = first.offset;
        let detail = format!("upstream {name} was purged: it has another message at {offset} now");
        self.apply_loss_policy(checkpoint, detail)?;
        Break(FeedTransition::ResumeAgain)
    }

    /// Reports a backlog that was purged before the feed had copied anything.
    pub fn report_purge_without_anchor(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
    ) {
        let is_at_start = checkpoint.entry_with_position().is_some_and(|it| it.position == 0);
        let is_conclusive = is_at_start && !self.may_be_lagging_follower(ctx);
        suspect_purge(checkpoint, ctx, self.known_end.take_purged_without_anchor(is_conclusive));
    }

    /// Withdraws the gap of [`UpstreamHistory::close_account`] if the copied log was only hidden,
    /// and is back with those messages.
    pub fn reopen_account(&mut self, checkpoint: &mut MirrorCheckpoint) {
        if let Some(end) = self.partition.and_then(|row| checkpoint.withdraw_deleted_backlog(&row))
        {
            self.known_end.confirm_by_read(end);
        }
    }

    /// Replaces the feed's `own` condition if it is only waiting for a topic that was deleted.
    pub fn condition_if_topic_deleted(
        &self,
        own: Condition,
        lag: u64,
        now: Now,
        clusters: &KnownClusters,
    ) -> Condition {
        let is_waiting = matches!(own.status, Status::Starting | Status::Degraded);
        // Without a majority, the node may be one that has returned with an empty disk.
        let is_credible = self.absence.is_topic_deleted || self.evidence(clusters).is_current();
        let is_removed = self.followed_removal_at().is_some();
        if !is_waiting || !is_credible || !(is_removed || self.absence.is_routine()) {
            return own;
        }
        let detail = match is_removed {
            true => {
                format!("partition {} of upstream {} was removed", self.partition_id, self.topic)
            }
            false => describe_deleted(&self.topic),
        };
        let (reason, detail) = match lag {
            0 if is_removed => (reason::RUNNING, String::new()),
            0 => (reason::UPSTREAM_DELETED, detail),
            _ => (reason::DELETED_UNCOPIED, format!("{detail} with {lag} messages not copied")),
        };
        Condition { since: own.since, ..condition(reason, detail, now) }
    }

    /// Records that the log is shorter than what was copied, and returns since when it has been.
    pub fn log_too_short_since(&mut self, now: Millis) -> Millis {
        *self.log_too_short_since.get_or_insert(now)
    }

    /// Like [`UpstreamHistory::log_too_short_since`], but returns whether `reset_grace` has not
    /// passed yet.
    pub fn is_short_within_grace(&mut self, now: Millis) -> bool {
        now.since(self.log_too_short_since(now)) < self.plan.reset_grace
    }

    pub fn forget_short_log(&mut self) {
        self.log_too_short_since = None;
    }

    /// Restarts the grace periods, because the feed could not see upstream for a while.
    pub fn restart_grace_periods(&mut self) {
        self.log_too_short_since = None;
        self.older_topic_seen_since = None;
        self.replaced_since = None;
        self.absence.handle_outage();
    }

    /// Whether the upstream node may be a follower that lags. This is assumed until the cluster's
    /// list of nodes is known.
    pub fn may_be_lagging_follower(&self, ctx: &Ctx<'_>) -> bool {
        ctx.conns.nodes(self.conn).is_none_or(Nodes::are_several)
    }

    fn evidence<'a>(&self, clusters: &'a KnownClusters) -> &'a Evidence {
        clusters.evidence(&self.plan.from.key)
    }

    /// The partition's end offset at a majority of the nodes, or 0 if that is not known.
    pub fn majority_end(&self, clusters: &KnownClusters) -> u64 {
        self.evidence(clusters).end(&self.topic, self.topic_created_at, self.partition_id)
    }

    /// See [`Evidence::date_end`].
    pub fn date_end(&self, clusters: &KnownClusters, seen_at: Option<Millis>) -> Option<Millis> {
        self.evidence(clusters).date_end(&self.topic, self.topic_created_at, seen_at?)
    }

    /// The time up to which upstream has had no such partition, and so no new message.
    pub fn absent_at(&self, clusters: &KnownClusters) -> Option<Millis> {
        let before_outage = self.absence.removal_confirmed_at().filter(|_| self.follows_changes);
        let at = self.absence.confirmed_at().or(self.followed_removal_at()).or(before_outage)?;
        self.evidence(clusters).date_absence(&self.topic, self.partition_id, at)
    }

    /// Whether the partition counts as deleted.
    pub fn is_deleted(&self, ctx: &Ctx<'_>) -> bool {
        let is_confirmed = |since| {
            let evidence = self.evidence(&ctx.conns.clusters);
            evidence.confirms_absence(&self.topic, self.partition_id, since, self.plan.reset_grace)
        };
        self.absence.has_lasted(ctx.now.mono)
            && (self.absence.is_topic_deleted || self.absence.since().is_some_and(is_confirmed))
    }

    /// Whether the log really ends below `offset`, as the feed's node has shown `since` that time.
    pub fn is_short_log_conclusive(&self, ctx: &Ctx<'_>, since: Millis, offset: u64) -> bool {
        let is_short =
            |it: &AgreedTopic| it.ends_below(self.topic_created_at, self.partition_id, offset);
        !self.may_be_lagging_follower(ctx)
            || self.settled_topic(ctx, since).is_some_and(is_short)
            || UnitSabotage::MinorityConfirmsPurge.is_on()
    }

    /// Makes the feed wait unless a majority supports the node that has shown the difference in
    /// `detail`. Any other node may have kept a log that the cluster has replaced.
    pub fn require_supported_node(&self, ctx: &Ctx<'_>, detail: &str) -> Flow {
        let evidence = self.evidence(&ctx.conns.clusters);
        if matches!(evidence, Evidence::OneNode) || UnitSabotage::MinorityShowsFork.is_on() {
            return Continue(());
        }
        let view = ctx.conns.clusters.view(&self.plan.from.key);
        let is_agreed = evidence.topic(&self.topic).is_some_and(|topic| !topic.is_disputed)
            && view.is_some_and(|view| view.has_majority_in_step(&self.topic));
        let has_leader =
            evidence.majority().is_some_and(|it| it.is_current && it.steady_for.is_some());
        if has_leader && is_agreed && self.reads_chosen_node(ctx) {
            return Continue(());
        }
        let (reason, detail) = self.describe_lagging_node(ctx, ctx.now.mono, detail.to_owned());
        retry_later(reason, detail)
    }

    /// Whether the feed polls the node that the comparison has chosen, or the partition's primary.
    fn reads_chosen_node(&self, ctx: &Ctx<'_>) -> bool {
        let slot = ctx.conns.slot(self.conn);
        let in_use = ctx.conns.clusters.view(&self.plan.from.key).and_then(|it| it.node_in_use());
        let is_in_use = in_use.zip(slot.place()).is_some_and(|(node, place)| node.is_at(place));
        is_in_use || slot.capabilities.polls_primaries
    }

    /// Whether the cluster has had a majority, and no current one vouches for the feed's node.
    fn may_node_keep_old_log(&self, ctx: &Ctx<'_>) -> bool {
        let majority = self.evidence(&ctx.conns.clusters).majority();
        majority.is_some_and(|it| !it.is_current || !self.reads_chosen_node(ctx))
    }

    fn settled_topic<'a>(&self, ctx: &'a Ctx<'_>, since: Millis) -> Option<&'a AgreedTopic> {
        self.evidence(&ctx.conns.clusters).settled_topic(&self.topic, since, self.plan.reset_grace)
    }

    /// Checks the topic's creation time from a lookup, and returns it if it differs from the saved
    /// one. The feed waits while a node that may lag shows an older topic.
    pub fn check_topic_creation_time(
        &mut self,
        ctx: &Ctx<'_>,
        checkpoint: &MirrorCheckpoint,
        info: Option<&TopicInfo>,
    ) -> Flow<Option<u64>> {
        let missing = MissingPart::of(info, checkpoint.state_entry().partition);
        self.absence.handle_lookup(ctx.now.mono, missing);
        let Some(info) = info else { return Continue(None) };
        let seen = info.created_at;
        self.retention_may_have_removed = info.may_have_removed_any(ctx.now.wall);
        if checkpoint.entry_with_position().is_some_and(|entry| entry.is_reversed(seen)) {
            return fail(reason::REVERSED, describe_reversed(&self.topic));
        }
        let saved = checkpoint.state_entry().upstream_created_at;
        let known = saved.max(self.topic_created_at);
        let agreed = self.older_topic_seen_since.and_then(|since| self.settled_topic(ctx, since));
        let is_agreed = agreed.is_some_and(|topic| topic.created_at == seen);
        if seen >= known || is_agreed || !self.may_be_lagging_follower(ctx) {
            self.topic_created_at = seen;
            self.older_topic_seen_since = None;
            return Continue((seen != saved).then_some(seen));
        }
        let since = *self.older_topic_seen_since.get_or_insert(ctx.now.mono);
        let detail = describe_older_topic("upstream", &self.topic, seen, known);
        let (reason, detail) = self.describe_lagging_node(ctx, since, detail);
        retry_later(reason, detail)
    }

    /// Records what a lookup shows of the partition. The feed waits if it does not exist.
    pub fn check_partition(
        &mut self,
        info: Option<&TopicInfo>,
        partition: u32,
    ) -> Flow<PartitionInfo> {
        if let Some(row) = info.and_then(|info| info.partition(partition)) {
            return Continue(*self.partition.insert(*row));
        }
        let detail = format!("upstream {} has no partition {partition}", self.topic);
        match MissingPart::of(info, partition) {
            Some(MissingPart::Topic) if self.absence.is_discovered => {
                Break(FeedTransition::AwaitTopic(detail))
            }
            Some(MissingPart::Partition) if self.follows_changes => {
                Break(FeedTransition::AwaitTopic(detail))
            }
            Some(MissingPart::Topic) => retry_later(reason::TOPIC_GONE, detail),
            Some(MissingPart::Partition) => retry_later(reason::PARTITION_REMOVED, detail),
            _ => retry_later(reason::WAITING_UPSTREAM, detail),
        }
    }

    /// Makes the feed wait if its poll may have been answered from a deleted topic. That is ruled
    /// out once a lookup counts a message, because the server refuses sends until it has removed
    /// the old partition. The check is skipped in a 0.10 cluster, whose counts can lag.
    pub fn reject_reply_of_deleted_topic(&mut self, ctx: &Ctx<'_>, polled: &Polled) -> Flow {
        let row = self.partition.filter(|_| !ctx.conns.may_topic_counts_lag(self.conn));
        let Some(row) = row else { return Continue(()) };
        if is_from_deleted_topic(polled, &row) {
            let detail = format!("upstream {} answers with a log that is not its own", self.topic);
            return report_and_recheck(reason::UPSTREAM_REMOVING, detail);
        }
        // The first message has probably arrived just now, and the next lookup will count it.
        if row.end() == 0 && polled.count > 0 && self.is_short_within_grace(ctx.now.mono) {
            return Break(FeedTransition::Recheck);
        }
        Continue(())
    }

    /// The reason and detail to show for an upstream that has shown a short log or an older topic
    /// since the time `since`.
    pub fn describe_lagging_node(
        &self,
        ctx: &Ctx<'_>,
        since: Millis,
        detail: String,
    ) -> (Reason, String) {
        if !self.may_be_lagging_follower(ctx) {
            return (reason::WAITING_UPSTREAM, detail);
        }
        let node = ctx.conns.slot(self.conn).address();
        let why = "is one of several nodes and may lag, so its reply alone is not conclusive";
        let is_recent = ctx.now.mono.since(since) < self.plan.reset_grace;
        let reason = if is_recent { reason::WAITING_UPSTREAM } else { reason::UPSTREAM_BEHIND };
        (reason, format!("{detail}; {node} {why}"))
    }

    /// Applies `on_history_changed` to a topic that is the same, but has lost messages that were
    /// copied.
    pub fn handle_lost_messages(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        detail: String,
    ) -> Flow {
        if !UnitSabotage::MinorityConfirmsPurge.is_on() {
            self.require_supported_node(ctx, &detail)?;
        }
        let name = &self.topic;
        let known = checkpoint.state_entry().upstream_created_at;
        let detail = format!(
            "{detail}; upstream topic {name} is still the one created at {}: it lost \
             messages that were copied, in a crash or a purge",
            UnixMicros(known)
        );
        self.close_account(checkpoint, ctx, LogEnding::Purged);
        self.apply_loss_policy(checkpoint, detail)
    }

    /// Applies `on_history_changed` to a loss of copied messages that `detail` describes in full.
    pub fn apply_loss_policy(&mut self, checkpoint: &mut MirrorCheckpoint, detail: String) -> Flow {
        let cause = Some(StopCause::HistoryLost);
        self.apply_on_history_changed(checkpoint, reason::HISTORY_LOST, detail, cause)
    }

    /// Stops the feed, because the policy `follow` could copy messages twice.
    pub fn refuse_change<T>(&mut self, checkpoint: &MirrorCheckpoint, why: &str) -> Flow<T> {
        self.new_copy_cause = None;
        let (change, cause) = match self.is_replaced(checkpoint) {
            true => ("is another topic than the one that was copied", None),
            false => ("has lost messages that were copied", Some(StopCause::HistoryLost)),
        };
        let detail = format!("upstream {} {change}, and {why}", self.topic);
        Break(FeedTransition::Fail { reason: reason::HISTORY_FORKED, detail, cause })
    }

    /// Applies `on_history_changed`: stops the feed, or makes the next resume start a new copy.
    pub fn apply_on_history_changed(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        reason: Reason,
        detail: String,
        cause: Option<StopCause>,
    ) -> Flow {
        if self.plan.on_history_changed == OnHistoryChanged::Fail && !self.follows_changes {
            return Break(FeedTransition::Fail { reason, detail, cause });
        }
        self.new_copy_cause = Some(NewCopyCause::HistoryChanged);
        checkpoint.record_epoch_cause(detail);
        Continue(())
    }
}

/// Reports that a purge has probably taken `count` uncopied messages, unless that is 0.
fn suspect_purge(checkpoint: &mut MirrorCheckpoint, ctx: &mut Ctx<'_>, count: u64) {
    if count > 0 {
        let cause = format!(
            "the upstream partition was purged or lost its tail after it had shown a backlog of \
             {count} messages"
        );
        checkpoint.suspect_loss(ctx, "possible_gap", count, &cause);
        checkpoint.mark_changed(ctx);
    }
}

/// The detail of [`reason::UPSTREAM_DELETED`].
pub(crate) fn describe_deleted(upstream: &TopicName) -> String {
    format!("upstream topic {upstream} was deleted")
}

/// The detail of [`reason::REVERSED`].
pub(crate) fn describe_reversed(upstream: &TopicName) -> String {
    format!("upstream topic {upstream} is the one that the saved positions were copied to")
}

pub(crate) fn describe_older_topic(side: &str, topic: &TopicName, seen: u64, known: u64) -> String {
    format!(
        "{side} topic {topic} is shown as created at {}, the one created at {} was \
         seen before",
        UnixMicros(seen),
        UnixMicros(known)
    )
}
