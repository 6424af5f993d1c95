//! Derives the status of a mirror feed. It also tracks the feed's progress, so that a feed which
//! has messages to copy but does not advance is reported as stalled.

use std::time::Duration;

use crate::config::MirrorPlan;
use crate::statefile::control::StopCause;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status, condition};
use crate::time::{Millis, Now};

pub(crate) struct FeedHealth {
    condition: Condition,
    /// The cause of the stop that `condition` reports, if any. It is cleared whenever the condition
    /// is replaced.
    pub stop_cause: Option<StopCause>,
    /// Consecutive attempts that did not move the position.
    attempts_without_progress: u32,
    /// When the position last moved, or work began to wait.
    progressed_at: Millis,
    /// While messages wait to be copied: the position, and since when it has not moved. A retry
    /// does not restart this time.
    backlog_position_and_since: Option<(u64, Millis)>,
    /// Since when pacing has made the feed wait because the network link is fully used. That time
    /// does not count as a stall, because among many partitions a feed may wait for minutes. If the
    /// link carries nothing at all, the feeds that have requests in flight report the stall.
    waits_for_link_since: Option<Millis>,
}

impl FeedHealth {
    pub fn new(now: Now) -> FeedHealth {
        let condition = condition(reason::CONNECTING, String::new(), now);
        FeedHealth {
            condition,
            stop_cause: None,
            attempts_without_progress: 0,
            progressed_at: now.mono,
            backlog_position_and_since: None,
            waits_for_link_since: None,
        }
    }

    pub fn set_condition(&mut self, reason: Reason, detail: String, now: Now) {
        self.condition.update((reason, detail).into(), now);
        self.stop_cause = None;
    }

    pub fn has_reason(&self, reason: Reason) -> bool {
        self.condition.reason == reason.code
    }

    pub fn is_error(&self) -> bool {
        self.condition.status == Status::Error
    }

    pub fn count_failure(&mut self) {
        self.attempts_without_progress = self.attempts_without_progress.saturating_add(1);
    }

    pub fn has_failures(&self) -> bool {
        self.attempts_without_progress > 0
    }

    pub fn clear_failures(&mut self) {
        self.attempts_without_progress = 0;
    }

    pub fn record_progress(&mut self, now: Millis) {
        self.progressed_at = now;
    }

    pub fn time_since_progress(&self, now: Millis) -> Duration {
        now.since(self.progressed_at)
    }

    /// Records whether messages wait to be copied, in the buffers or upstream.
    pub fn track_backlog(&mut self, now: Millis, position: u64, has_work: bool) {
        if !has_work || self.condition.status == Status::Stopped {
            self.backlog_position_and_since = None;
        } else if self.backlog_position_and_since.is_none_or(|(at, _)| at != position) {
            self.backlog_position_and_since = Some((position, now));
        }
    }

    /// Records whether pacing makes the feed wait because the network link is fully used, and keeps
    /// that time from counting as a stall.
    pub fn set_waiting_for_link(&mut self, now: Millis, is_queued: bool) {
        let earlier = std::mem::replace(&mut self.waits_for_link_since, is_queued.then_some(now));
        if let (Some(queued_since), Some((_, since))) =
            (earlier, &mut self.backlog_position_and_since)
        {
            *since = now.min(*since + now.since(queued_since));
        }
    }

    /// The condition to show: the latest one that was set, or `stalled` if the feed makes no
    /// progress. `waits_for` names the memory that the feed lacks, if any.
    pub fn current_condition(
        &self,
        now: Now,
        plan: &MirrorPlan,
        waits_for: Option<&str>,
        error: &str,
    ) -> Condition {
        let Condition { status, reason, detail, .. } = &self.condition;
        let is_running = *status == Status::Running;
        let until = self.waits_for_link_since.unwrap_or(now.mono);
        let quiet =
            self.backlog_position_and_since.map_or(Duration::ZERO, |(_, since)| until.since(since));
        if is_running && self.attempts_without_progress >= plan.commit_failure_threshold {
            let detail = format!(
                "{} consecutive attempts made no progress: {error}",
                self.attempts_without_progress
            );
            condition(reason::STALLED, detail, now)
        } else if (is_running || *status == Status::Starting) && quiet > plan.degraded_after {
            let micros = u64::try_from(quiet.as_micros()).unwrap_or(u64::MAX);
            let since = now.wall.0.saturating_sub(micros);
            let why = match waits_for {
                Some(memory) if is_running => format!(": it waits for {memory}"),
                _ if is_running => String::new(),
                _ if detail.is_empty() => format!(": {reason}"),
                _ => format!(": {reason}, {detail}"),
            };
            let detail =
                format!("the partition has made no progress for {} s{why}", quiet.as_secs());
            Condition::new((reason::STALLED, detail), since)
        } else {
            self.condition.clone()
        }
    }
}
