//! How a feed or a source is doing: a [`Status`], and the [`Condition`] that explains it.

pub(crate) mod reason;

use self::reason::Reason;
use crate::time::Now;

/// The state of a feed or source, as operators see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// Connecting, settling, comparing.
    Starting,
    /// Copying or caught up.
    Running,
    /// Retrying; nothing is lost, nothing moves.
    Degraded,
    /// Draining.
    Stopping,
    /// Ended in order.
    Stopped,
    /// Ended until someone acts.
    Error,
}

impl Status {
    /// The word in status and metrics.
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

/// Status with its reason, since when, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Status.
    pub status: Status,
    /// Machine-readable reason, for example `diverged`, `waiting_upstream`; empty when all is well.
    pub reason: &'static str,
    /// What was seen, with figures; empty when there is nothing to say.
    pub detail: String,
    /// What an operator should do; empty when nothing.
    pub advice: &'static str,
    /// Since when, microseconds since the Unix epoch.
    pub since: u64,
}

/// A condition that begins now.
pub fn condition(reason: Reason, detail: String, now: Now) -> Condition {
    let Reason { code, status, advice } = reason;
    Condition { status, reason: code, detail, advice, since: now.wall.0 }
}
