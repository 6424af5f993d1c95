//! The part of a feed that says how far its copy has come, and from which upstream log.
//!
//! Most steps of a resume take this instead of all of the feed's components. They can therefore
//! change neither its connections, nor its memory, nor its status, and return the next query
//! instead of sending it.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use super::checkpoint::MirrorCheckpoint;
use super::destination::Destination;
use super::history::UpstreamHistory;
use super::known_end::KnownEnd;
use super::parts::{FeedConfig, FeedTransition, Flow, fail_with_cause};
use super::resuming::locate::CopyStart;
use super::stop::destination_lost_reason;
use crate::config::OnDestinationLost;
use crate::iggy_wire::{Polled, TopicInfo};
use crate::shard::pipeline::context::Ctx;
use crate::statefile::control::StopCause;
use crate::status::reason;
use crate::time::UnixMicros;

/// The destination partition at the start of a new copy.
pub(crate) struct CopyTarget {
    pub created_at: u64,
    pub end: u64,
    pub messages_appended_after_loss: u64,
    /// The upstream offsets whose messages it holds already.
    pub repeats: Range<u64>,
}

pub(crate) struct CopyState<'a> {
    pub config: &'a FeedConfig,
    pub destination: &'a Destination,
    pub checkpoint: &'a mut MirrorCheckpoint,
    pub history: &'a mut UpstreamHistory,
}

impl CopyState<'_> {
    /// Whether the next resume starts a new copy instead of continuing from a saved position.
    pub fn is_new_copy(&self) -> bool {
        self.checkpoint.entry_with_position().is_none() || self.history.new_copy_cause().is_some()
    }

    /// Checks that a lookup shows the upstream partition that the position belongs to.
    pub fn check_upstream(&mut self, ctx: &mut Ctx<'_>, info: Option<&TopicInfo>) -> Flow {
        let other = self.history.check_topic_creation_time(ctx, self.checkpoint, info)?;
        self.history.account_for_lookup(ctx.now.mono, ctx.conns, self.checkpoint, info);
        if other.is_some() {
            self.history.close_account_of_replaced_log(self.checkpoint, ctx)?;
        }
        let is_removed = self.history.followed_removal_at().is_some();
        if let Some(seen) = other.filter(|_| !self.is_new_copy() && !is_removed) {
            let detail = format!(
                "upstream topic {} was created at {}, the saved position belongs to the one \
                 created at {}",
                self.config.topic.upstream,
                UnixMicros(seen),
                UnixMicros(self.checkpoint.state_entry().upstream_created_at)
            );
            let reason = reason::HISTORY_CHANGED;
            self.history.apply_on_history_changed(self.checkpoint, reason, detail, None)?;
            // The new copy would hide a lost tail of the old one, so `kept_copy` gets a turn first.
            return Break(FeedTransition::ResumeAgain);
        }
        let row = self.history.check_partition(info, self.config.partition)?;
        if other.is_none() && !self.history.known_end.has_log_ended() {
            if !ctx.conns.may_topic_counts_lag(self.history.conn) {
                self.history.known_end.check_for_shrinking(row.end());
            }
            self.history.reopen_account(self.checkpoint);
        }
        let is_added_again =
            self.checkpoint.deleted_backlog().is_some_and(|gap| gap.found_at < row.created_at);
        if is_added_again && self.history.follows_changes() && !self.is_new_copy() {
            // A comparison would not show this if nothing was copied.
            let detail = "the upstream partition was removed and added again".to_owned();
            self.history.apply_loss_policy(self.checkpoint, detail)?;
            return Break(FeedTransition::ResumeAgain);
        }
        Continue(())
    }

    /// Begins the copy of another log, or of the same one if the destination was lost. `polled` is
    /// the reply that has shown the start.
    pub fn start_copy(
        &mut self,
        ctx: &Ctx<'_>,
        at: CopyStart,
        target: CopyTarget,
        polled: &Polled,
    ) {
        let CopyTarget { created_at, end, messages_appended_after_loss, repeats } = target;
        let upstream = self.history.topic_created_at();
        self.history.forget_short_log();
        let is_begun = self.history.is_following_change()
            && !self.history.has_other_log(self.checkpoint)
            && self.checkpoint.deleted_backlog().is_none()
            && (at.offset, self.checkpoint.position()) == (0, 0)
            && self.checkpoint.expected_destination_end() == Some(end);
        if self.history.begin_new_copy(self.checkpoint) {
            self.checkpoint.restart_after_destination_loss(
                ctx,
                at.offset,
                end,
                messages_appended_after_loss,
                created_at,
            );
        } else if !is_begun {
            self.history.known_end = KnownEnd::default();
            self.checkpoint.mark_outdated_gaps(upstream);
            self.checkpoint.start_copy(at.offset, end, upstream, created_at);
            self.checkpoint.set_message_before_start(at.message_before_start);
            self.checkpoint.record_gap_of_reset(ctx, at.forgotten_position);
            self.checkpoint.record_repeats(ctx, repeats);
        }
        if at.offset > 0 && at.message_before_start.is_none() {
            self.history.known_end.set_backlog_head(polled);
        }
    }

    /// Reports the messages of earlier logs that a destination which ends at `end` has lost.
    pub fn report_lost_earlier_logs(&mut self, ctx: &Ctx<'_>, end: u64) {
        let first = self.checkpoint.first_destination_offset().unwrap_or(0);
        let first = first.min(self.checkpoint.earlier_logs_end);
        if end < first && self.checkpoint.state_entry().epoch > 0 {
            let cause = format!(
                "{} has lost its offsets {end} to {}, which precede upstream's present log",
                self.config.topic.downstream,
                first - 1
            );
            self.checkpoint.earlier_logs_end = end;
            self.checkpoint.suspect_loss(ctx, "possibly_lost_tail", first - end, &cause);
        }
    }

    /// Applies `on_destination_lost`: stops the feed, or makes this resume copy everything again
    /// from upstream's first message.
    pub fn apply_on_destination_lost(&mut self, detail: String) -> Flow {
        if self.config.plan.on_destination_lost == OnDestinationLost::Fail {
            let reason = destination_lost_reason(&self.config.plan);
            return fail_with_cause(StopCause::DestinationLost, reason, detail);
        }
        self.history.require_refill(self.checkpoint, detail);
        Continue(())
    }
}
