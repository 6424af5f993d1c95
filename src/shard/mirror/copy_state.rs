//! The part of a feed that says how far its copy has come, and from which upstream log.
//!
//! Most steps of a resume take this instead of all of the feed's components. They can therefore
//! change neither its connections, nor its memory, nor its status, and return the next query
//! instead of sending it.

use std::ops::ControlFlow::Continue;
use std::ops::Range;

use super::checkpoint::MirrorCheckpoint;
use super::destination::Destination;
use super::history::{UpstreamHistory, first_message};
use super::parts::{FeedConfig, Flow, fail_with_cause};
use super::resuming::locate::CopyStart;
use super::stop::destination_lost_reason;
use crate::batch::Fingerprint;
use crate::config::OnDestinationLost;
use crate::iggy_wire::{Polled, Verify};
use crate::ingest::iggy::holes::{is_first_after_crash, may_span_hole};
use crate::ingest::iggy::ledger::{LogLoss, Move, POSSIBLE_GAP, Passing};
use crate::shard::pipeline::context::Ctx;
use crate::statefile::control::StopCause;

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

    /// Asks the ledger to let the position move `to` that offset.
    pub fn pass(&mut self, ctx: &Ctx<'_>, to: u64, why: Passing) -> Move {
        self.history.pass(self.checkpoint, ctx, to, why)
    }

    /// Moves the position to where a comparison has found the copy's `end`.
    pub fn adopt_copies(&mut self, ctx: &Ctx<'_>, to: u64, end: u64, last: Option<Fingerprint>) {
        let step = self.pass(ctx, to, Passing::Copied);
        self.checkpoint.adopt_compared_position(ctx, step, end, last);
    }

    /// Begins the copy of another log, or of the same one if the destination was lost. `polled` is
    /// the reply that has shown the start.
    pub fn start_copy(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: CopyStart,
        target: CopyTarget,
        polled: &Polled,
    ) {
        let CopyTarget { created_at, end, messages_appended_after_loss, repeats } = target;
        let upstream = self.history.topic_created_at();
        let is_begun = self.history.is_following_change()
            && !self.history.has_other_log(self.checkpoint)
            && self.checkpoint.deleted_backlog().is_none()
            && (at.offset, self.checkpoint.position()) == (0, 0)
            && self.checkpoint.expected_destination_end() == Some(end);
        if self.history.begin_new_copy(self.checkpoint) {
            let step = self.pass(ctx, at.offset, Passing::Recorded);
            self.checkpoint.restart_after_destination_loss(
                ctx,
                step,
                end,
                messages_appended_after_loss,
                created_at,
            );
        } else if !is_begun {
            // The first messages of a log that continues or repeats the copy are no loss.
            let start = if repeats.is_empty() { at.log_start.min(at.offset) } else { 0 };
            let expired = self.history.begin_reading(start, ctx.now.mono);
            let owed_from = expired.filter(LogLoss::is_certain).map(|loss| loss.first);
            self.checkpoint.mark_outdated_gaps(upstream);
            let step = self.pass(ctx, at.offset, Passing::Start);
            self.checkpoint.start_copy(step, end, upstream, created_at);
            self.checkpoint.set_message_before_start(at.message_before_start);
            self.report_skipped_start(ctx, at.forgotten_position.or(owed_from), at.offset);
            if let Some(loss) = expired.filter(|_| owed_from.is_none()) {
                self.checkpoint.report_log_loss(ctx, &loss);
            }
            self.checkpoint.record_repeats(ctx, repeats);
        }
        self.history.handle_log_start(at.log_start);
        if at.offset > 0 {
            let records = polled.scan(Verify::Full).unwrap_or_default();
            self.history.adopt_witness(self.checkpoint, first_message(&records));
        }
    }

    /// Reports the offsets from `owed_from` up to the `start` of a new copy as a loss. They may
    /// never have held messages, because a server skips offsets after a crash.
    fn report_skipped_start(&mut self, ctx: &Ctx<'_>, owed_from: Option<u64>, start: u64) {
        match owed_from.filter(|first| may_span_hole(*first..start)) {
            None => self.checkpoint.record_gap_before_start(ctx, owed_from),
            Some(_) if is_first_after_crash(start) => {}
            Some(first) => {
                let cause = format!("upstream has no message at offsets {first} to {}", start - 1);
                self.checkpoint.suspect_loss(ctx, POSSIBLE_GAP, start - first, &cause);
            }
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
