//! The status of a mirror feed, and the counts that tell when a running feed is stalled.

use std::time::Duration;

use crate::config::MirrorPlan;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status, condition};
use crate::time::{Millis, Now};

pub(super) struct Health {
    condition: Condition,
    /// Consecutive attempts that did not move the position.
    failures: u32,
    /// When the position last moved, or work began to wait.
    moved_at: Millis,
}

impl Health {
    pub fn new(now: Now) -> Health {
        let condition = condition(reason::CONNECTING, String::new(), now);
        Health { condition, failures: 0, moved_at: now.mono }
    }

    pub fn set(&mut self, reason: Reason, detail: String, now: Now) {
        self.condition.update(reason, detail, now);
    }

    pub fn is(&self, reason: Reason) -> bool {
        self.condition.reason == reason.code
    }

    pub fn count_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    pub fn clear_failures(&mut self) {
        self.failures = 0;
    }

    pub fn moved(&mut self, now: Millis) {
        self.moved_at = now;
    }

    pub fn since_moved(&self, now: Millis) -> Duration {
        now.since(self.moved_at)
    }

    /// The condition for status. `has_work` tells whether messages wait for an ack.
    pub fn shown(&self, now: Now, plan: &MirrorPlan, has_work: bool, error: &str) -> Condition {
        let is_running = self.condition.status == Status::Running;
        let quiet = self.since_moved(now.mono);
        if is_running && self.failures >= plan.commit_failure_threshold {
            let detail = format!("{} tries in a row moved nothing: {error}", self.failures);
            condition(reason::STALLED, detail, now)
        } else if is_running && has_work && quiet > plan.degraded_after {
            let micros = u64::try_from(quiet.as_micros()).unwrap_or(u64::MAX);
            let since = now.wall.0.saturating_sub(micros);
            let detail = format!("pending work has not moved for {} s", quiet.as_secs());
            Condition { since, ..condition(reason::STALLED, detail, now) }
        } else {
            self.condition.clone()
        }
    }
}
