//! Reports when a polled standby has stopped replaying its primary's WAL. Its tables would
//! otherwise look merely idle.

use std::time::Duration;

use super::probe::StandbyHalt;
use crate::status::reason::{self, Reason};
use crate::time::Millis;

/// Follows the probes of one table.
#[derive(Default)]
pub(super) struct StandbyWatch {
    halted_since: Option<Millis>,
    /// The halt that probes have shown for `degraded_after`.
    lasting: Option<StandbyHalt>,
}

impl StandbyWatch {
    pub fn handle_probe(
        &mut self,
        now: Millis,
        halt: Option<StandbyHalt>,
        degraded_after: Duration,
    ) {
        self.halted_since = halt.and(self.halted_since.or(Some(now)));
        let has_lasted = self.halted_since.is_some_and(|at| now.since(at) >= degraded_after);
        self.lasting = halt.filter(|_| has_lasted);
    }

    pub fn condition(&self) -> Option<(Reason, String)> {
        let (reason, detail) = match self.lasting? {
            StandbyHalt::Paused => (
                reason::UPSTREAM_ENDED_STREAM,
                "the standby's replay is paused, so it gets no new rows; run \
                 pg_wal_replay_resume() there",
            ),
            StandbyHalt::Disconnected => (
                reason::UPSTREAM_ENDED_STREAM,
                "the standby is not connected to its primary, so it gets no new rows; see the \
                 standby's log",
            ),
            StandbyHalt::Restoring => (
                reason::RUNNING,
                "the standby is not connected to its primary, and gets new rows only from its \
                 archive",
            ),
        };
        Some((reason, detail.to_owned()))
    }
}
