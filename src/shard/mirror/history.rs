//! Shows a feed's lookups and polls to the judge of `ingest::iggy::log_identity`, and applies
//! `on_history_changed` when the copied log has ended.
//!
//! The feed's ledger counts the log's uncopied messages first, in [`closing`]. The policy decides
//! only what happens next.

mod closing;

use std::ops::ControlFlow::{Break, Continue};

use self::closing::Renames;
use super::checkpoint::MirrorCheckpoint;
use super::event::{MirrorEvent, SavedStartOffset};
use super::node::UpstreamNode;
use super::parts::{FeedTransition, Flow, fail, report_and_recheck, retry_later};
use super::topic::UpstreamTopic;
use crate::batch::{Fingerprint, TopicName};
use crate::config::OnHistoryChanged;
use crate::iggy_client::event::ConnId;
use crate::iggy_wire::uptime::started_by;
use crate::iggy_wire::v08::CreationTime;
use crate::iggy_wire::{MessageView, PartitionInfo, Polled, Record, Reply, TopicInfo, Verify};
use crate::ingest::iggy::fingerprint::{end_of_log_shown, fingerprint, is_from_deleted_topic};
use crate::ingest::iggy::ledger::{Balance, Ledger, LogLoss, LossCause, Move, Passing};
use crate::ingest::iggy::log_identity::{
    Ending, Judge, KnownLog, Observation, ShownLog, ShownMessage, Verdict,
};
use crate::sabotage::Sabotage;
use crate::shard::event::FeedSpec;
use crate::shard::pipeline::clusters::KnownClusters;
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::FeedState;
use crate::statefile::balanced_acks::{SavedLog, short_fingerprint};
use crate::statefile::control::StopCause;
use crate::statefile::witness::{AppendTime, KnownMessage, Witness};
use crate::status::reason::{self, Reason};
use crate::time::{Millis, Now, UnixMicros};

/// Why the next resume starts a new copy from the first upstream message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewCopyCause {
    /// The upstream topic was replaced, or has lost messages that were copied.
    HistoryChanged,
    /// The destination topic was lost.
    Refill,
}

pub(crate) struct UpstreamHistory {
    node: UpstreamNode,
    policy: OnHistoryChanged,
    topic: UpstreamTopic,
    /// The doubt whether the topic still has the copied log.
    judge: Judge,
    /// Its message counts only while the checkpoint has no last one.
    witness: Witness,
    is_witness_unsaved: bool,
    /// A feed without a position gets it from the provisioner.
    ledger: Ledger,
    renames: Renames,
    /// Whether the end that the reader knows no longer counts as a backlog.
    has_dropped_backlog: bool,
    /// Set if the next resume must start a new copy.
    new_copy_cause: Option<NewCopyCause>,
    /// The start offset that the control thread chose and saved when it first saw this partition.
    /// It is cleared once the feed has a position.
    fixed_start: Option<SavedStartOffset>,
    /// Whether the feed has tried to read the message before the start of the copy.
    tried_message_before_start: bool,
    /// Whether the first message of the present log has been compared with the copy.
    is_start_checked: bool,
    /// The creation time of the latest topic that has come to this name from another one.
    renamed_here: Option<u64>,
    /// Whether the log for which the feed has stopped has ended too, so that a resume may succeed.
    is_stop_outdated: bool,
    /// Since when the log returns none of the messages that it counts.
    withheld_since: Option<Millis>,
}

impl UpstreamHistory {
    pub fn new(spec: &FeedSpec, conn: ConnId) -> UpstreamHistory {
        let topic = spec.plan.topics[spec.topic].upstream.clone();
        UpstreamHistory {
            node: UpstreamNode { plan: spec.plan.clone(), topic, conn },
            policy: spec.plan.on_history_changed,
            topic: UpstreamTopic::new(spec),
            judge: Judge::default(),
            witness: Witness::default(),
            is_witness_unsaved: false,
            ledger: match &spec.saved {
                Some(entry) => Ledger::of_entry(entry, &SavedLog::default()),
                None => Ledger::unread(spec.partition, spec.upstream_created_at, None, 0),
            },
            renames: Renames::default(),
            has_dropped_backlog: false,
            new_copy_cause: None,
            fixed_start: None,
            tried_message_before_start: false,
            is_start_checked: false,
            renamed_here: None,
            is_stop_outdated: false,
            withheld_since: None,
        }
    }

    pub fn node(&self) -> &UpstreamNode {
        &self.node
    }

    pub fn topic(&self) -> &UpstreamTopic {
        &self.topic
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub fn balance(&self) -> Balance {
        self.ledger.balance()
    }

    /// The ledger, once it knows the position of `checkpoint`.
    pub fn ledger_at(&mut self, checkpoint: &MirrorCheckpoint) -> &mut Ledger {
        self.ledger.record_position(checkpoint.position());
        &mut self.ledger
    }

    /// See [`Ledger::pass`].
    pub fn pass(&mut self, from: &MirrorCheckpoint, ctx: &Ctx<'_>, to: u64, why: Passing) -> Move {
        self.ledger_at(from).pass(to, why, ctx.now.mono)
    }

    /// Moves the feed to `conn`, and returns the connection that it leaves.
    pub fn replace_conn(&mut self, conn: ConnId) -> ConnId {
        std::mem::replace(&mut self.node.conn, conn)
    }

    pub fn topic_created_at(&self) -> u64 {
        self.topic.created_at()
    }

    pub fn message_count(&self) -> u64 {
        self.topic.row().map_or(0, |row| row.messages_count)
    }

    /// The partition's end offset according to the latest lookup.
    pub fn looked_up_end(&self) -> u64 {
        self.topic.row().map_or(0, |row| row.end())
    }

    pub fn follows_changes(&self) -> bool {
        self.policy == OnHistoryChanged::Follow
    }

    /// Takes those events of the control thread that concern the upstream topic.
    pub fn handle_event(&mut self, event: &MirrorEvent, checkpoint: &MirrorCheckpoint) {
        match *event {
            MirrorEvent::Recalled { ref start, ref stop } => {
                let start = start.as_deref().copied();
                self.fixed_start = start.filter(|_| checkpoint.entry_with_position().is_none());
                if matches!(stop, Some((StopCause::HistoryLost, _))) {
                    self.ledger.close(LossCause::Rewritten, 0, Millis(0));
                }
            }
            MirrorEvent::Ledger(ref bytes) => {
                Ledger::decode(bytes).into_iter().for_each(|it| self.ledger.take_over(it))
            }
            MirrorEvent::Renamed(created_at) => self.renames.insert(created_at),
            MirrorEvent::RenamedHere(created_at) => {
                self.renamed_here = Some(created_at);
                self.is_stop_outdated |= self.topic.older_topic_since().is_some();
            }
            MirrorEvent::EndAfterRename { created_at, end } => {
                self.renames.end_under_new_name = Some((created_at, end))
            }
            MirrorEvent::Discovered => self.topic.handle_discovered(),
            MirrorEvent::UpstreamDeleted(is_deleted) => self.topic.handle_deleted(is_deleted),
            // Status must not show a position that the next save leaves out.
            MirrorEvent::Retire | MirrorEvent::Forget => self.topic.retire(),
            _ => {}
        }
    }

    /// Takes over what was saved together with the feed's entry.
    pub fn restore(&mut self, entry: &FeedState, saved: &SavedLog) {
        self.witness = saved.witness;
        if saved.backlog_end.is_some() || !saved.ledger.is_empty() {
            self.ledger = Ledger::of_entry(entry, saved);
        }
    }

    /// What to save together with the feed's entry.
    pub fn saved_log(&self, now: UnixMicros) -> SavedLog {
        let backlog_end = self.ledger.saved_backlog_end();
        SavedLog { backlog_end, witness: self.witness, ledger: self.ledger.encode(now) }
    }

    /// Returns whether [`UpstreamHistory::saved_log`] has changed enough to be saved by itself.
    pub fn poll_save(&mut self, checkpoint: &MirrorCheckpoint, ctx: &Ctx<'_>) -> bool {
        std::mem::take(&mut self.is_witness_unsaved)
            | self.ledger_at(checkpoint).poll_save(ctx.now.mono, ctx.draining)
    }

    /// The log that `checkpoint` has a position in.
    pub fn known_log(&self, checkpoint: &MirrorCheckpoint) -> KnownLog {
        let entry = checkpoint.state_entry();
        let last = entry.last.map(|it| known_message(it.offset, &it.fingerprint));
        KnownLog {
            topic_created_at: entry.upstream_created_at,
            partition: entry.partition,
            end: entry.position,
            witness: Witness { message: last.or(self.witness.message), ..self.witness },
            ..KnownLog::default()
        }
    }

    /// Whether the log is known to have no message below `offset`.
    pub fn begins_at(&self, offset: u64) -> bool {
        offset > 0 && self.witness.start == offset
    }

    /// Records that the cluster has no message below `start`.
    pub fn handle_log_start(&mut self, start: u64) {
        self.is_witness_unsaved |= std::mem::replace(&mut self.witness.start, start) != start;
    }

    /// Keeps a message of the log as the witness, unless the feed has copied one that serves.
    pub fn adopt_witness(&mut self, checkpoint: &MirrorCheckpoint, message: Option<ShownMessage>) {
        let Some(message) = message else { return };
        self.witness.handle_append_time(message.append_time());
        if checkpoint.state_entry().last.is_none() {
            let identity = Some(message.identity());
            self.is_witness_unsaved |=
                std::mem::replace(&mut self.witness.message, identity) != identity;
        }
    }

    /// Takes the `end` in a reply that was tied to the copied log, and the time of the last message
    /// that was read.
    pub fn handle_read(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        ctx: &Ctx<'_>,
        end: u64,
        appended: Option<AppendTime>,
    ) {
        self.ledger.record_position(checkpoint.position());
        self.ledger.observe_poll(end, &self.node.observer(ctx.conns), ctx.now.mono);
        appended.into_iter().for_each(|time| self.witness.handle_append_time(time));
    }

    /// Ends any doubt about the copied log, because a reply has continued it.
    pub fn handle_same_log(&mut self) {
        self.withheld_since = None;
        self.judge.clear();
    }

    /// Returns the verdict on a poll of the log that is `known`.
    pub fn judge_poll(&mut self, ctx: &mut Ctx<'_>, known: &KnownLog, shown: ShownLog) -> Verdict {
        let by = self.node.observer(ctx.conns);
        self.ledger.observe_reply(shown, known.witness, &by, ctx.now.mono);
        let verdict = self.judge.observe(known, &Observation::Poll(shown), &by, ctx.now.mono);
        if matches!(verdict.likely_ending(), Some(Ending::Rewritten(_))) {
            // The lookups that confirm the verdict describe the next log.
            self.ledger.observe_other_log(u64::MAX);
        }
        if verdict.awaits_comparison() {
            ctx.outputs.push(self.node.comparison_request(known.partition));
        }
        let is_below_start = shown.first.is_some_and(|first| first.offset < self.witness.start);
        if verdict == Verdict::Continue && is_below_start {
            // This node has kept what the others have trimmed, so its message serves instead.
            self.witness.message = shown.first.map(ShownMessage::identity);
            self.handle_log_start(0);
        }
        verdict
    }

    /// Returns the status to wait in, unless the whole cluster has no message below `start`. The
    /// control thread then looks for a node that has more.
    pub fn doubt_start(
        &self,
        ctx: &mut Ctx<'_>,
        known: &KnownLog,
        start: u64,
    ) -> Option<(Reason, String)> {
        let by = self.node.observer(ctx.conns);
        // The latest comparison may be older than a purge.
        let is_current = !by.may_show_ended_log() && !self.ledger.awaits_comparison(&by);
        if is_current && by.confirms_start(known, start) {
            return None;
        }
        ctx.outputs.push(self.node.comparison_request(known.partition));
        let detail = format!("the upstream log has no message below offset {start}");
        Some(self.node.describe_doubt(ctx, ctx.now.mono, detail))
    }

    /// Takes the poll of the witness for a feed that does not copy. A reply without that message
    /// proves nothing, because retention may have removed it.
    pub fn handle_idle_poll(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        conns: &Conns,
        shown: ShownLog,
        now: Millis,
    ) {
        let known = self.known_log(checkpoint);
        let by = self.node.observer(conns);
        let before = self.judge.clone();
        let verdict = self.judge.observe(&known, &Observation::Poll(shown), &by, now);
        // A log that reaches the position may still be too short for the unsaved copies.
        let was_short = matches!(before.finding(), Some((Ending::EndFell, _)));
        if was_short && verdict == Verdict::Continue && checkpoint.may_have_unacked_copies() {
            self.judge = before;
        }
        let is_witness = shown.first.map(ShownMessage::identity) == known.witness.message;
        self.ledger.record_position(checkpoint.position());
        self.ledger.observe_reply(shown, known.witness, &by, now);
        match verdict.likely_ending() {
            Some(Ending::Rewritten(_)) => self.ledger.observe_other_log(shown.end),
            _ if verdict != Verdict::Continue || shown.first.is_none() => {}
            _ if is_witness => self.ledger.observe_poll(shown.end, &by, now),
            _ if checkpoint.state_entry().last.is_none()
                && by.confirms_head(known.partition, shown) =>
            {
                self.adopt_witness(checkpoint, shown.first)
            }
            _ => {}
        }
    }

    /// Returns whether a feed that does not copy must poll the head of a later log.
    pub fn poll_head(&mut self) -> bool {
        let row = self.topic.row().filter(|_| self.ledger.has_later_log());
        row.is_some_and(|row| self.ledger.poll_head(&row))
    }

    /// Shows the ledger a reply that the judge may not get to see.
    pub fn count_reply(&mut self, conns: &Conns, polled: &Polled, now: Millis) {
        let shown = shown_log(0, 0, polled, &polled.scan(Verify::Full).unwrap_or_default());
        self.ledger.observe_reply(shown, self.witness, &self.node.observer(conns), now);
    }

    /// Takes a lookup that was made to keep the lag of a feed current while it does not poll.
    pub fn handle_idle_lookup(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        conns: &Conns,
        info: Option<&TopicInfo>,
        now: Now,
    ) {
        if self.topic.is_deleted() {
            return;
        }
        self.is_stop_outdated |= info.is_none();
        let by = self.node.observer(conns);
        let Some(info) = info else {
            self.topic.judge(None, &by, now.mono);
            return self.count_lookup(checkpoint, conns, None, now);
        };
        let was_older = self.topic.older_topic_since().is_some();
        let is_believed = if info.partition(checkpoint.state_entry().partition).is_some() {
            !matches!(self.topic.judge(Some(info), &by, now.mono), Verdict::Doubted(_))
        } else {
            info.created_at >= self.topic.created_at() || !by.may_lag
        };
        if is_believed && !self.is_foreign_topic(checkpoint, info.created_at) {
            self.is_stop_outdated |= was_older;
            self.accept_lookup(checkpoint, conns, info, now);
        }
    }

    /// Shows a lookup to the ledger, unless `from` and `to` were swapped.
    pub fn count_lookup(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        conns: &Conns,
        info: Option<&TopicInfo>,
        now: Now,
    ) {
        let entry = checkpoint.entry_with_position();
        if !info.zip(entry).is_some_and(|(info, entry)| entry.is_reversed(info.created_at)) {
            let before = self.balance().later_end;
            self.ledger.record_position(checkpoint.position());
            self.ledger.observe_lookup(info, &self.node.observer(conns), now);
            self.is_stop_outdated |= self.follows_changes()
                && (self.ledger.has_losses() || self.balance().later_end < before);
        }
    }

    pub fn handle_lookup_sent(&mut self, now: Millis) {
        self.topic.handle_lookup_sent(now);
    }

    /// Checks that a lookup shows the upstream partition that the position belongs to.
    pub fn check_lookup(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        info: Option<&TopicInfo>,
    ) -> Flow {
        self.check_creation_time(checkpoint, ctx, info)?;
        self.is_stop_outdated |= info.is_none();
        let saved = checkpoint.state_entry().upstream_created_at;
        let other = info.map(|info| info.created_at).filter(|seen| *seen != saved);
        if other.is_some() {
            self.close_replaced(checkpoint, ctx)?;
        }
        let is_continued =
            checkpoint.entry_with_position().is_some() && self.new_copy_cause.is_none();
        if let Some(seen) = other.filter(|_| is_continued && self.followed_removal_at().is_none()) {
            let detail = format!(
                "upstream topic {} was created at {}, the saved position belongs to the one \
                 created at {}",
                self.node.topic,
                CreationTime(seen),
                CreationTime(saved)
            );
            self.apply_policy(checkpoint, reason::HISTORY_CHANGED, detail, None)?;
            // The new copy would hide a lost tail of the old one, so `kept_copy` gets a turn first.
            return Break(FeedTransition::ResumeAgain);
        }
        let row = self.require_partition(info, checkpoint.state_entry().partition)?;
        let balance = self.balance();
        if balance.ending.is_none() {
            checkpoint.withdraw_deleted_backlog(&row);
        } else if balance.ending == Some(LossCause::AddedAgain) && is_continued {
            if checkpoint.position() == 0 && checkpoint.deleted_backlog().is_none() {
                self.end_log_at_zero(checkpoint, ctx);
                return Break(FeedTransition::ResumeAgain);
            }
            // No comparison shows this if nothing was copied, or retention has trimmed the new log.
            self.close_replaced(checkpoint, ctx)?;
            let detail = "the upstream partition was removed and added again".to_owned();
            self.apply_loss_policy(checkpoint, detail)?;
            return Break(FeedTransition::ResumeAgain);
        }
        Continue(())
    }

    /// Accepts the topic of a lookup as the one that has the name, or makes the feed wait or stop.
    fn check_creation_time(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        ctx: &Ctx<'_>,
        info: Option<&TopicInfo>,
    ) -> Flow {
        let verdict = self.topic.judge(info, &self.node.observer(ctx.conns), ctx.now.mono);
        let Some(info) = info else {
            self.count_lookup(checkpoint, ctx.conns, None, ctx.now);
            return Continue(());
        };
        let name = &self.node.topic;
        if checkpoint.entry_with_position().is_some_and(|it| it.is_reversed(info.created_at)) {
            return fail(reason::REVERSED, describe_reversed(name));
        }
        let older =
            || describe_older_topic("upstream", name, info.created_at, self.topic.created_at());
        let since = self.topic.older_topic_since();
        if let (Some(since), Verdict::Doubted(_)) = (since, verdict) {
            return self.node.await_majority(ctx, since, older());
        } else if self.is_foreign_topic(checkpoint, info.created_at) {
            let detail = format!("{}, and it was never listed under another name", older());
            return match since.is_some_and(|it| ctx.now.mono.since(it) < self.topic.rename_delay())
            {
                true => report_and_recheck(reason::WAITING_UPSTREAM, detail),
                false => fail(reason::OLDER_UPSTREAM_TOPIC, detail),
            };
        }
        self.topic.note_retention(info, ctx.now.wall);
        self.accept_lookup(checkpoint, ctx.conns, info, ctx.now);
        Continue(())
    }

    /// Whether the policy `follow` must keep away from the topic that was created at that time. A
    /// recreated topic is newer than the copied one, and a renamed one was listed before. Any other
    /// belongs to another cluster or to a backup.
    fn is_foreign_topic(&self, checkpoint: &MirrorCheckpoint, created_at: u64) -> bool {
        self.follows_changes()
            && checkpoint
                .entry_with_position()
                .is_some_and(|it| created_at < it.upstream_created_at)
            && ![self.renamed_here, Some(self.topic.created_at())].contains(&Some(created_at))
            && !Sabotage::OlderTopicFollowed.is_on()
    }

    fn accept_lookup(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        conns: &Conns,
        info: &TopicInfo,
        now: Now,
    ) {
        let by = self.node.observer(conns);
        self.topic.accept(info, &by, now.mono);
        self.renames.remove(info.created_at);
        // Only a poll may apply a policy to a log, because counts can trail.
        let mut known = KnownLog { end: 0, ..self.known_log(checkpoint) };
        if checkpoint.entry_with_position().is_none() {
            known.topic_created_at = info.created_at;
        }
        match info.created_at == known.topic_created_at && info.partition(known.partition).is_some()
        {
            true => _ = self.judge.observe(&known, &Observation::Lookup(Some(info)), &by, now.mono),
            false => self.judge.clear(),
        }
        self.count_lookup(checkpoint, conns, Some(info), now);
    }

    /// Returns the partition of a lookup. The feed waits if it does not exist.
    fn require_partition(&self, info: Option<&TopicInfo>, partition: u32) -> Flow<PartitionInfo> {
        if let Some(row) = info.and_then(|info| info.partition(partition)) {
            return Continue(*row);
        }
        let detail = format!("upstream {} has no partition {partition}", self.node.topic);
        let is_removed = info.is_some_and(|info| info.partitions_count <= partition);
        match info {
            None if self.topic.is_discovered() => Break(FeedTransition::AwaitTopic(detail)),
            None => retry_later(reason::TOPIC_GONE, detail),
            _ if is_removed && self.follows_changes() => Break(FeedTransition::AwaitTopic(detail)),
            _ if is_removed => retry_later(reason::PARTITION_REMOVED, detail),
            _ => retry_later(reason::WAITING_UPSTREAM, detail),
        }
    }

    /// Makes the feed wait if its poll may have been answered from a deleted topic. That is ruled
    /// out once a lookup counts a message, because the server refuses sends until it has removed
    /// the old partition. The check is skipped in a 0.10 cluster, whose counts can lag.
    pub fn reject_reply_of_deleted_topic(&mut self, ctx: &Ctx<'_>, polled: &Polled) -> Flow {
        let row = self.topic.row().filter(|_| !ctx.conns.may_topic_counts_lag(self.node.conn));
        let Some(row) = row else { return Continue(()) };
        if is_from_deleted_topic(polled, &row) {
            let name = &self.node.topic;
            let detail = format!("upstream {name} answers with a log that is not its own");
            return report_and_recheck(reason::UPSTREAM_REMOVING, detail);
        }
        // The first message has probably arrived just now, and the next lookup will count it.
        if row.end() == 0 && polled.count > 0 && self.is_short_within_grace(ctx.now.mono) {
            return Break(FeedTransition::Recheck);
        }
        Continue(())
    }

    /// Records that the log returns none of the messages that it counts, as when its server is
    /// starting. Returns whether `reset_grace` has not passed yet.
    pub fn is_short_within_grace(&mut self, now: Millis) -> bool {
        now.since(*self.withheld_since.get_or_insert(now)) < self.node.plan.reset_grace
    }

    /// Records that a comparison has found no difference. With `has_match`, it has found upstream's
    /// messages, so the log is the copied one.
    pub fn handle_equal_logs(&mut self, checkpoint: &mut MirrorCheckpoint, has_match: bool) {
        self.withheld_since = None;
        if has_match {
            self.judge.clear();
            self.topic.row().inspect(|row| checkpoint.withdraw_deleted_backlog(row));
        }
    }

    /// Restarts the grace periods, because the feed could not see upstream for a while.
    pub fn restart_grace_periods(&mut self) {
        self.withheld_since = None;
        self.judge.clear();
        self.topic.handle_outage();
        self.renames.awaited_since = None;
    }

    /// Whether upstream has shown another log than the one that `checkpoint` has a position in.
    pub fn has_other_log(&self, checkpoint: &MirrorCheckpoint) -> bool {
        self.balance().has_other_log() || self.is_replaced(checkpoint)
    }

    /// Whether a lookup has shown another topic or partition in place of the copied one.
    pub fn has_other_partition(&self, checkpoint: &MirrorCheckpoint) -> bool {
        self.balance().ending == Some(LossCause::AddedAgain) || self.is_replaced(checkpoint)
    }

    /// Whether the same topic has another log now, and the copied one has been closed.
    pub fn is_closed_by_purge(&self) -> bool {
        self.balance().is_closed && self.balance().has_other_log()
    }

    /// Whether a reply has shown messages or a topic that the copied log cannot have.
    pub fn is_contradicted(&self) -> bool {
        self.judge.has_contradiction() || self.topic.older_topic_since().is_some()
    }

    /// Whether another topic has taken the name of the one that `checkpoint` has a position in.
    pub fn is_replaced(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.is_in_other_topic(self.topic.created_at())
    }

    /// Whether the partition counts as deleted.
    pub fn is_deleted(&self, ctx: &Ctx<'_>) -> bool {
        self.topic.is_gone(&self.node.observer(ctx.conns), ctx.now.mono)
    }

    /// Under the policy `follow`, returns when a lookup has last shown the partition as removed.
    pub fn followed_removal_at(&self) -> Option<Millis> {
        self.topic.partition_missing_at().filter(|_| self.follows_changes())
    }

    /// The time up to which upstream has had no such partition, and so no new message.
    pub fn absent_at(&self, partition: u32, clusters: &KnownClusters) -> Option<Millis> {
        let before_outage = self.topic.removal_confirmed_at().filter(|_| self.follows_changes());
        let at = self.topic.absent_at().or(self.followed_removal_at()).or(before_outage)?;
        self.node.evidence(clusters).date_absence(&self.node.topic, partition, at)
    }

    /// Records that the feed reads upstream's present log.
    pub fn handle_copying(&mut self, checkpoint: &MirrorCheckpoint, ctx: &Ctx<'_>) {
        self.is_stop_outdated = false;
        self.renames.awaited_since = None;
        // An emptied log has no message that could be the witness, whoever has set the position.
        let position = checkpoint.position();
        if self.witness.start < position
            && self.topic.is_emptied_up_to(position)
            && self.node.observer(ctx.conns).confirms_start(&self.known_log(checkpoint), position)
        {
            self.handle_log_start(position);
        }
    }

    /// Whether the feed needs a turn, to report a loss or to end a stop.
    pub fn may_have_ended(&self) -> bool {
        self.is_stop_outdated || self.ledger.has_losses() || self.balance().ending.is_some()
    }

    /// Begins an empty log in place of a partition that both clusters have removed.
    pub fn drop_backlog(&mut self, now: Millis) {
        self.ledger.begin_reading(self.topic.created_at(), None, 0, now);
        self.has_dropped_backlog = true;
        self.witness = Witness::default();
    }

    /// Lets the ledger count the present log as the copied one. It has no message below `start`.
    /// Returns the loss of those messages, unless they were trimmed under another name.
    pub fn begin_reading(&mut self, start: u64, now: Millis) -> Option<LogLoss> {
        let created_at = self.topic.created_at();
        let expired = self.ledger.begin_reading(created_at, self.topic.row(), start, now);
        expired.filter(|_| self.renamed_here != Some(created_at))
    }

    pub fn is_stop_outdated(&self) -> bool {
        self.is_stop_outdated
    }

    /// Records that the feed has stopped for the log that upstream has now.
    pub fn handle_stop(&mut self) {
        self.is_stop_outdated = false;
        self.judge.clear();
    }

    /// Records that a resume has found the copied log, or has begun to copy another.
    pub fn handle_resumed(&mut self, checkpoint: &MirrorCheckpoint, ctx: &Ctx<'_>) {
        let now = ctx.now.mono;
        let position = checkpoint.position();
        if self.topic.row().is_some_and(|row| row.start() >= position)
            && self.balance().ending.is_some()
            && self.node.observer(ctx.conns).confirms_start(&self.known_log(checkpoint), position)
        {
            self.ledger_at(checkpoint).observe_start(position, now);
        }
        if self.balance().is_closed && position == 0 {
            self.begin_reading(0, now);
        }
    }

    /// Handles the verdict that the topic has another log now, or has lost messages that were
    /// copied. `detail` says what was seen.
    pub fn end_log<T>(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        detail: String,
    ) -> Flow<T> {
        if checkpoint.position() == 0 {
            self.end_log_at_zero(checkpoint, ctx);
            return Break(FeedTransition::ResumeAgain);
        }
        self.judge.clear();
        let topic = &self.node.topic;
        let created_at = CreationTime(checkpoint.state_entry().upstream_created_at);
        let detail = match created_at.is_stand_in() {
            true => format!(
                "{detail}; upstream topic {topic} lost messages that were copied, in a crash, a \
                 purge or a recreation, which look alike on Iggy 0.8"
            ),
            false => format!(
                "{detail}; upstream topic {topic} is still the one created at {created_at}: it \
                 lost messages that were copied, in a crash or a purge"
            ),
        };
        self.close_log(checkpoint, ctx, LossCause::Rewritten, 0);
        self.apply_loss_policy(checkpoint, detail)?;
        Break(FeedTransition::ResumeAgain)
    }

    /// Applies `on_history_changed` to a loss of copied messages that `detail` describes in full.
    pub fn apply_loss_policy(&mut self, checkpoint: &mut MirrorCheckpoint, detail: String) -> Flow {
        self.apply_policy(checkpoint, reason::HISTORY_LOST, detail, Some(StopCause::HistoryLost))
    }

    /// Applies `on_history_changed`: stops the feed, or makes the next resume start a new copy.
    fn apply_policy(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        reason: Reason,
        detail: String,
        cause: Option<StopCause>,
    ) -> Flow {
        if self.policy == OnHistoryChanged::Fail {
            return Break(FeedTransition::Fail { reason, detail, cause });
        }
        self.new_copy_cause = Some(NewCopyCause::HistoryChanged);
        checkpoint.record_epoch_cause(detail);
        Continue(())
    }

    /// Stops the feed, because the policy `follow` could copy messages twice.
    pub fn refuse_change<T>(&mut self, checkpoint: &MirrorCheckpoint, why: &str) -> Flow<T> {
        self.new_copy_cause = None;
        let (change, cause) = match self.is_replaced(checkpoint) {
            true => ("is another topic than the one that was copied", None),
            false => ("has lost messages that were copied", Some(StopCause::HistoryLost)),
        };
        let detail = format!("upstream {} {change}, and {why}", self.node.topic);
        Break(FeedTransition::Fail { reason: reason::HISTORY_FORKED, detail, cause })
    }

    /// If the policy `follow` is about to take a change for a purge that has happened while
    /// upstream was out of sight, returns since when it was.
    pub fn follows_unseen_change(&self, checkpoint: &MirrorCheckpoint) -> Option<UnixMicros> {
        let is_purge = self.is_following_change() && !self.has_other_partition(checkpoint);
        self.ledger.unseen_since().filter(|_| is_purge)
    }

    /// Stops the feed if upstream's `statistics` show that its server has restarted meanwhile. A
    /// crash or a restore may then be the cause, and the copy may be the only one.
    pub fn refuse_change_by_crash(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        ctx: &Ctx<'_>,
        statistics: Option<&Reply>,
    ) -> Flow {
        let started_at = statistics.and_then(|reply| started_by(reply, ctx.now.wall));
        match self.follows_unseen_change(checkpoint).zip(started_at) {
            Some((since, at)) if since <= at && !self.node.observer(ctx.conns).may_lag => {
                self.refuse_change(checkpoint, "its server has restarted, so it may have crashed")
            }
            _ => Continue(()),
        }
    }

    pub fn new_copy_cause(&self) -> Option<NewCopyCause> {
        self.new_copy_cause
    }

    /// Whether the policy `follow` is about to copy another log.
    pub fn is_following_change(&self) -> bool {
        self.follows_changes() && self.new_copy_cause == Some(NewCopyCause::HistoryChanged)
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
        self.withheld_since = None;
        self.judge.clear();
        self.witness = Witness::default();
        is_refill
    }

    /// Records the start of the comparison of a new log with the copy. A log that has no message
    /// yet is compared again by [`UpstreamHistory::check_start`].
    pub fn handle_overlap_check(&mut self, has_message: bool) {
        self.is_start_checked = has_message;
    }

    /// Checks the first messages of a log that follows an old copy, before they are sent.
    ///
    /// No anchor ties them to the new log, so a node that the majority does not support may have
    /// returned the old one. The policy `follow` also checks a log that was empty when its copy
    /// began, because another mirror may be refilling it with the old messages.
    pub fn check_start(&mut self, checkpoint: &MirrorCheckpoint, ctx: &mut Ctx<'_>) -> Flow {
        let follows_old_log = checkpoint.state_entry().epoch > 0 && checkpoint.position() == 0;
        if follows_old_log && self.node.observer(ctx.conns).may_show_ended_log() {
            let detail = "the copy of a new upstream log has not begun".to_owned();
            return self.node.await_majority(ctx, ctx.now.mono, detail);
        }
        let follows_old_copy = follows_old_log && checkpoint.expected_destination_end() > Some(0);
        let is_checked =
            !self.follows_changes() || std::mem::replace(&mut self.is_start_checked, true);
        if is_checked || !follows_old_copy {
            return Continue(());
        }
        ctx.request_turn_at(Some(ctx.now.mono));
        self.new_copy_cause = Some(NewCopyCause::HistoryChanged);
        Break(FeedTransition::ResumeAgain)
    }

    pub fn fixed_start(&self) -> Option<SavedStartOffset> {
        self.fixed_start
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
}

/// Identifies the message at `offset` in the form in which a witness keeps it.
pub(crate) fn known_message(offset: u64, message: &Fingerprint) -> KnownMessage {
    KnownMessage { offset, hash: short_fingerprint(message) }
}

fn hash_of(message: &MessageView<'_>) -> u32 {
    short_fingerprint(&fingerprint(message))
}

/// The first message of these records, as the judge compares it with a witness.
pub(crate) fn first_message(records: &[Record]) -> Option<ShownMessage> {
    ShownMessage::first_of(records, hash_of)
}

/// What the reply to a poll from `from` shows of a log that was read up to `position`.
pub(crate) fn shown_log(from: u64, position: u64, polled: &Polled, records: &[Record]) -> ShownLog {
    ShownLog::new(from, first_message(records), end_of_log_shown(polled, records, position))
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
        CreationTime(seen),
        CreationTime(known)
    )
}
