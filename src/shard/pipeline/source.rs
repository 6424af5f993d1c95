//! The state that the feeds of one source share on a shard: the commit lane and the state file.

use std::time::Duration;

use super::budget::Budget;
use super::conns::Conns;
use super::context::Ctx;
use crate::batch::FeedId;
use crate::commit::lane::Lane;
use crate::shard::event::{Command, SaveError};
use crate::statefile::{CaptureState, FeedState};
use crate::status::{Condition, reason};
use crate::time::{Millis, Now};

/// One source on this shard: its lane and the highest generation found on disk.
pub(crate) struct Source {
    pub lane: Lane,
    pub problem: Option<SaveError>,
    pub feeds: Vec<FeedId>,
    /// When a send of it was acked last.
    pub acked_at: Option<Millis>,
    /// Entries of the file whose feeds do not run, saved as they are: a topic that left the plan
    /// may come back.
    pub carried: Vec<FeedState>,
    /// The same of slots that the source used before.
    pub carried_captures: Vec<CaptureState>,
}

impl Source {
    pub fn new(interval: Duration, generation: u64) -> Source {
        Source {
            lane: Lane::new(interval, generation),
            problem: None,
            feeds: Vec::new(),
            acked_at: None,
            carried: Vec::new(),
            carried_captures: Vec::new(),
        }
    }

    /// The context for a call into a feed of this source.
    pub fn ctx<'a>(
        &'a mut self,
        now: Now,
        out: &'a mut Vec<Command>,
        conns: &'a mut Conns,
        budget: &'a mut Budget,
        rng: &'a mut fastrand::Rng,
    ) -> Ctx<'a> {
        let (lane, acked_at) = (&mut self.lane, &mut self.acked_at);
        let (draining, paused, wake_at) = (false, false, None);
        Ctx { now, out, conns, budget, lane, rng, acked_at, draining, paused, wake_at }
    }

    /// What is shown of a feed: that its source's positions cannot be saved, or how it is.
    pub fn condition(&self, own: Condition, now: Now) -> Condition {
        let Some(problem) = &self.problem else { return own };
        let reason = match problem {
            SaveError::DiskFull { .. } => reason::DISK_FULL,
            SaveError::Io { .. } => reason::SAVE_FAILED,
        };
        Condition { since: own.since, ..crate::status::condition(reason, problem.to_string(), now) }
    }
}
