//! The status of feeds and sources, as operators see it in `/status`, in metrics and in the log.
//!
//! A [`Status`] says how a feed is doing. A [`Condition`] adds the [`reason`] code, the time since
//! which it holds, and the [`advice`] on what to do. The other modules hold the figures that are
//! published beside it. Everything here is a plain value, without I/O.

pub(crate) mod admin_command;
pub(crate) mod advice;
pub(crate) mod bottleneck;
pub(crate) mod cluster_names;
pub(crate) mod dead_letters;
pub(crate) mod delivery;
pub(crate) mod failover;
pub(crate) mod files;
pub(crate) mod group;
pub(crate) mod lag;
pub(crate) mod losses;
pub(crate) mod member_report;
pub(crate) mod nodes;
pub(crate) mod numeric_names;
pub(crate) mod offsets;
pub(crate) mod outcomes;
pub(crate) mod problem;
pub(crate) mod readiness;
pub(crate) mod reason;
pub(crate) mod reload;
mod remedies;
pub(crate) mod report;
pub(crate) mod requests;
pub(crate) mod slot;
pub(crate) mod snapshots;
pub(crate) mod template;
pub(crate) mod traffic;

use self::problem::Problem;
use self::reason::Reason;
use self::template::ConditionAdvice;
use crate::time::Now;

/// The state of a feed or source, as operators see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// Connecting, or finding the position to resume from.
    Starting,
    /// Copying or caught up.
    Running,
    /// Retrying without progress. No data is lost.
    Degraded,
    /// Draining.
    Stopping,
    /// Stopped cleanly.
    Stopped,
    /// Stopped until an operator acts.
    Error,
}

impl Status {
    /// Ranks the status with this label. An unknown one, as of a later release, is the worst.
    pub(crate) fn severity_of(label: &str) -> usize {
        use Status::{Degraded, Error, Running, Starting, Stopped, Stopping};
        let ascending = [Running, Stopped, Stopping, Starting, Degraded, Error];
        ascending.iter().position(|it| it.as_str() == label).unwrap_or(ascending.len())
    }

    /// The label in status and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Starting => "Starting",
            Status::Running => "Running",
            Status::Degraded => "Degraded",
            Status::Stopping => "Stopping",
            Status::Stopped => "Stopped",
            Status::Error => "Error",
        }
    }
}

/// A status with its cause, its start time and advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Status.
    pub status: Status,
    /// Machine-readable reason, for example `diverged`, `waiting_upstream`; empty when all is well.
    pub reason: &'static str,
    /// The observed facts and figures, or empty.
    pub detail: String,
    /// What an operator should do. Reports fill in placeholders such as `<source>`.
    pub advice: ConditionAdvice,
    /// The start time, in microseconds since the Unix epoch.
    pub since: u64,
}

impl Condition {
    /// The condition that has had this problem since a time in microseconds since the Unix epoch.
    pub fn new(problem: impl Into<Problem>, since: u64) -> Condition {
        let Problem { reason, detail, advice } = problem.into();
        let advice = match advice {
            Some(advice) => ConditionAdvice::ForCase(advice.into()),
            None => ConditionAdvice::OfReason(reason.advice),
        };
        Condition { status: reason.status, reason: reason.code, detail, advice, since }
    }

    /// Replaces the condition. It keeps its `since` as long as the reason stays the same.
    pub fn update(&mut self, problem: Problem, now: Now) {
        let is_same = (self.reason, self.status) == (problem.reason.code, problem.reason.status);
        *self = Condition::new(problem, if is_same { self.since } else { now.wall.0 });
    }

    /// Gives a running feed that reports nothing else this reason, if there is a `detail` for it.
    pub fn or_note(self, reason: Reason, detail: impl FnOnce() -> Option<String>) -> Self {
        self.or_problem(|| Some((reason, detail()?).into()))
    }

    /// Gives a running feed that reports nothing else this problem, if there is one. The feed is
    /// still running then.
    pub fn or_problem(self, problem: impl FnOnce() -> Option<Problem>) -> Self {
        let is_plain = self.status == Status::Running && self.reason.is_empty();
        match is_plain.then(problem).flatten() {
            Some(problem) => {
                Condition { status: self.status, ..Condition::new(problem, self.since) }
            }
            None => self,
        }
    }
}

/// A condition that begins now.
pub fn condition(reason: Reason, detail: String, now: Now) -> Condition {
    Condition::new((reason, detail), now.wall.0)
}
