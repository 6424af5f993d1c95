//! Closes the feed's [ledger](crate::ingest::iggy::ledger) when a log has ended, and records what
//! the ledger counts as lost.
//!
//! However a log ends, this precedes any policy: the messages that were seen and not copied become
//! a loss, and are no lag any more. The backlog of a renamed topic is no loss, because the feed of
//! its new name copies it.

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use super::UpstreamHistory;
use crate::ingest::iggy::ledger::{LogLoss, LossCause};
use crate::ingest::iggy::log_identity::Verdict;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::parts::{FeedTransition, Flow, report_and_recheck};
use crate::shard::mirror::stage::FeedStage;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::witness::Witness;
use crate::status::reason;
use crate::time::Millis;

/// How many renames a feed remembers while it cannot copy.
const MAX_RENAMED_TOPICS: usize = 8;

/// What discovery has said of the topics that have left the feed's name by a rename.
#[derive(Debug, Default)]
pub(super) struct Renames {
    /// Their creation times, the latest first.
    topics: Vec<u64>,
    /// The backlog that the latest copied one has taken along.
    backlog: Option<LogLoss>,
    /// The creation time of one of them, and the partition's end under its new name. If that lies
    /// below the backlog, a purge has come in between.
    pub end_under_new_name: Option<(u64, u64)>,
    /// Since when resumes have found another topic, and have waited for the news of a rename.
    pub awaited_since: Option<Millis>,
}

impl Renames {
    pub fn insert(&mut self, created_at: u64) {
        self.remove(created_at);
        self.topics.insert(0, created_at);
        self.topics.truncate(MAX_RENAMED_TOPICS);
        self.end_under_new_name = None;
    }

    pub fn remove(&mut self, created_at: u64) {
        self.topics.retain(|known| *known != created_at);
    }
}

impl UpstreamHistory {
    /// Whether the copied log lives on under another name.
    pub fn is_renamed(&self, checkpoint: &MirrorCheckpoint) -> bool {
        self.balance().ending.is_none_or(LossCause::is_departure)
            && self.renames.topics.contains(&checkpoint.state_entry().upstream_created_at)
    }

    fn has_backlog(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.position() < self.balance().end && checkpoint.deleted_backlog().is_none()
    }

    /// Whether the log must stay open, because a part of its backlog may have been copied.
    pub fn awaits_count_of_copies(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.may_have_unacked_copies() && self.has_backlog(checkpoint)
    }

    /// Closes the logs whose end no poll shows. `shown_end` is the end in the reader's latest
    /// reply. Returns whether the reader must forget that end.
    pub(in crate::shard::mirror) fn close_ended_logs(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        stage: FeedStage,
        shown_end: u64,
    ) -> bool {
        let has_resumed = matches!(stage, FeedStage::Copying | FeedStage::Saving(_));
        let is_renamed = !has_resumed && self.is_renamed(checkpoint);
        if is_renamed {
            self.close_log(checkpoint, ctx, LossCause::Deleted, 0);
        }
        let has_dropped_backlog = std::mem::take(&mut self.has_dropped_backlog) || is_renamed;
        // A lookup that is in flight may yet show the partition, and discovery reports a rename
        // before it confirms a deletion.
        let is_waiting = has_resumed || ctx.draining || stage == FeedStage::Resuming;
        let awaits_discovery = self.topic.is_routinely_missing() && !self.topic.is_deleted();
        if !is_waiting && !awaits_discovery && self.is_deleted(ctx) {
            self.ledger.close_later_logs(ctx.now.mono);
            if !self.awaits_count_of_copies(checkpoint) {
                let is_own = !has_dropped_backlog && !self.is_replaced(checkpoint);
                let shown_end = if is_own { shown_end } else { 0 };
                self.close_log(checkpoint, ctx, LossCause::Deleted, shown_end);
            }
        }
        if !has_resumed && self.balance().ending.is_some() {
            self.close_unread_log(checkpoint, ctx, stage);
        }
        self.report_losses(checkpoint, ctx);
        has_dropped_backlog
    }

    /// Acts on what the lookups alone show of a feed that does not copy.
    fn close_unread_log(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        stage: FeedStage,
    ) {
        let balance = self.balance();
        let verdict = self.ledger.verdict(&self.node.observer(ctx.conns), ctx.now.mono);
        let is_same_topic = !self.is_replaced(checkpoint) && self.ledger.has_later_log();
        let is_likely = balance.has_other_log() || verdict.likely_ending().is_some();
        let is_waiting = matches!(stage, FeedStage::Ended | FeedStage::Paused);
        if checkpoint.position() == 0 && !balance.is_closed && is_same_topic && is_likely {
            self.end_log_at_zero(checkpoint, ctx);
        } else if is_waiting && !ctx.draining && self.ledger.has_later_log() {
            // No resume will come soon, and retention goes on.
            let is_proven = balance.has_other_log() || matches!(verdict, Verdict::Ended(_));
            if is_proven && !self.awaits_count_of_copies(checkpoint) {
                _ = self.close_replaced(checkpoint, ctx);
            }
            if balance.is_closed {
                self.count_expired(ctx);
            }
        }
    }

    fn count_expired(&mut self, ctx: &Ctx<'_>) {
        let Some(row) = self.topic.row() else { return };
        self.ledger.observe_unread_start(row.start(), &self.node.observer(ctx.conns), ctx.now.mono);
    }

    /// Counts what upstream loses while an error has stopped the feed. No resume will count the
    /// copies whose acks were lost, so a backlog that may have some is a suspected loss.
    pub(in crate::shard::mirror) fn count_while_stopped(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
    ) {
        let verdict = self.ledger.verdict(&self.node.observer(ctx.conns), ctx.now.mono);
        let has_ended = self.balance().has_other_log() || matches!(verdict, Verdict::Ended(_));
        if has_ended && self.awaits_count_of_copies(checkpoint) {
            let loss = self.ledger_at(checkpoint).close(LossCause::Replaced, 0, ctx.now.mono);
            loss.into_iter().for_each(|loss| checkpoint.suspect_offsets(ctx, loss));
        }
        self.count_expired(ctx);
        self.report_losses(checkpoint, ctx);
    }

    /// Closes a log in whose place upstream has another one, once no rename can explain that.
    pub(super) fn close_replaced(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
    ) -> Flow {
        let waited = ctx.now.mono.since(*self.renames.awaited_since.get_or_insert(ctx.now.mono));
        if !self.is_renamed(checkpoint) && self.has_backlog(checkpoint) {
            if self.awaits_count_of_copies(checkpoint) {
                return Break(FeedTransition::Recheck);
            } else if self.is_replaced(checkpoint) && waited < self.topic.rename_delay() {
                let detail = "the upstream topic was replaced; looking for it under another name";
                return report_and_recheck(reason::RESUMING, detail.into());
            }
        }
        self.close_log(checkpoint, ctx, LossCause::Replaced, 0);
        Continue(())
    }

    /// Closes the copied log. What it has certainly taken along becomes a gap.
    pub(super) fn close_log(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        cause: LossCause,
        shown_end: u64,
    ) {
        let ledger = self.ledger_at(checkpoint);
        let Some(loss) = ledger.close(cause, shown_end, ctx.now.mono) else { return };
        if self.is_renamed(checkpoint) {
            self.renames.backlog = Some(loss);
            return;
        }
        // A gap record begins at the position.
        if loss.certain_end > loss.first && loss.first == checkpoint.position() {
            checkpoint.record_deleted_backlog(ctx, loss.certain_end, self.topic.created_at());
        }
        let first = checkpoint.deleted_backlog().map_or(loss.first, |gap| gap.last + 1);
        checkpoint.suspect_offsets(ctx, LogLoss { first, ..loss });
    }

    /// No policy applies to a log that ends while the position is 0, because the copy of the next
    /// log begins at the same position. A gap record would seem to belong to that log.
    pub(super) fn end_log_at_zero(&mut self, checkpoint: &mut MirrorCheckpoint, ctx: &mut Ctx<'_>) {
        let loss = self.ledger_at(checkpoint).close(LossCause::Rewritten, 0, ctx.now.mono);
        loss.into_iter().for_each(|loss| checkpoint.suspect_offsets(ctx, loss));
        self.begin_reading(0, ctx.now.mono);
        self.judge.clear();
        self.witness = Witness::default();
        self.is_start_checked = false;
    }

    /// Reports the losses that no gap record describes.
    pub(super) fn report_losses(&mut self, checkpoint: &mut MirrorCheckpoint, ctx: &mut Ctx<'_>) {
        if let Some((created_at, end)) = self.renames.end_under_new_name
            && let Some(backlog) = self.renames.backlog.take_if(|it| it.topic == created_at)
            && end < backlog.end
        {
            checkpoint.suspect_offsets(ctx, LogLoss { cause: LossCause::Shortened, ..backlog });
        }
        if !self.ledger.has_losses() {
            return;
        }
        let now = ctx.now.mono;
        let delay = if ctx.draining { Duration::ZERO } else { self.topic.rename_delay() };
        let is_due = |loss: &LogLoss| !loss.may_be_renamed() || now.since(loss.found_at) >= delay;
        for mut loss in self.ledger.take_losses(is_due) {
            // The topic may have been copied in an earlier epoch, or under a former name.
            if checkpoint.state_entry().epoch > 0 || self.renamed_here == Some(loss.topic) {
                loss.certain_end = loss.first;
            }
            if !(loss.may_be_renamed() && self.renames.topics.contains(&loss.topic)) {
                checkpoint.report_log_loss(ctx, &loss);
            }
        }
        ctx.request_turn_at(self.ledger.has_losses().then_some(now + delay));
    }
}
