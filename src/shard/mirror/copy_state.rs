//! The part of a feed that says how far its copy has come, and from which upstream log.
//!
//! Most steps of a resume take this instead of all of the feed's components. They can therefore
//! change neither its connections, nor its memory, nor its status, and return the next query
//! instead of sending it.

use std::ops::ControlFlow::{Break, Continue};

use super::checkpoint::MirrorCheckpoint;
use super::destination::Destination;
use super::history::{LogEnding, NewCopyCause, UpstreamHistory};
use super::parts::{FeedConfig, FeedTransition, Flow, fail_with_cause};
use super::stop::destination_lost_reason;
use crate::config::OnDestinationLost;
use crate::iggy_wire::TopicInfo;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::control::StopCause;
use crate::status::reason;
use crate::time::UnixMicros;

pub(crate) struct CopyState<'a> {
    pub config: &'a FeedConfig,
    pub destination: &'a Destination,
    pub checkpoint: &'a mut MirrorCheckpoint,
    pub history: &'a mut UpstreamHistory,
}

impl CopyState<'_> {
    /// Whether the next resume starts a new copy instead of continuing from a saved position.
    pub fn is_new_copy(&self) -> bool {
        self.checkpoint.entry_with_position().is_none() || self.history.new_copy_cause.is_some()
    }

    /// Checks that a lookup shows the upstream partition that the position belongs to.
    pub fn check_upstream(&mut self, ctx: &mut Ctx<'_>, info: Option<&TopicInfo>) -> Flow {
        let other = self.history.check_topic_creation_time(ctx, self.checkpoint, info)?;
        if other.is_some() {
            self.history.close_account(self.checkpoint, ctx, LogEnding::Replaced);
        }
        if let Some(seen) = other.filter(|_| !self.is_new_copy()) {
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
        Continue(())
    }

    /// Applies `on_destination_lost`: stops the feed, or makes this resume copy everything again
    /// from upstream's first message.
    pub fn apply_on_destination_lost(&mut self, detail: String) -> Flow {
        if self.config.plan.on_destination_lost == OnDestinationLost::Fail {
            let reason = destination_lost_reason(&self.config.plan);
            return fail_with_cause(StopCause::DestinationLost, reason, detail);
        }
        self.history.new_copy_cause = Some(NewCopyCause::Refill);
        self.checkpoint.record_epoch_cause(detail);
        Continue(())
    }
}
