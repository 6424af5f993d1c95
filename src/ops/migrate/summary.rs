//! What a pass of a migration has done, and the exit code that follows from it.

use std::time::Duration;

use super::preview::MigrationPreview;
use super::wording::reword;
use super::{MigrationGoal, MigrationRequest};
use crate::config::Config;
use crate::ops::cutover::summary::{CutoverObstacle, CutoverSummary, few};
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::verify::compared_ends::NewlyCompared;
use crate::status::losses::Loss;
use crate::status::readiness::{CutoverConcern, CutoverReadiness};

pub(crate) struct PassSummary {
    pub goal: MigrationGoal,
    pub is_dry_run: bool,
    /// The topics and the messages that all passes together have moved.
    pub topics: usize,
    pub messages: u64,
    /// The figures of this pass.
    pub copied_messages: u64,
    pub copy_time: Duration,
    pub compared: NewlyCompared,
    pub warnings: Vec<String>,
    /// The losses that no earlier pass has accepted.
    pub losses: Vec<Loss>,
    /// The number of the last loss that the operator accepts in this run.
    pub accepted_through: u64,
    /// The result of the latest comparison. Its obstacles are not accepted.
    pub differences: CutoverReadiness,
    pub cutover: Option<CutoverSummary>,
    pub failure: Option<CommandFailure>,
}

impl PassSummary {
    pub(super) fn new(request: &MigrationRequest<'_>, preview: &MigrationPreview) -> PassSummary {
        PassSummary {
            goal: request.goal,
            is_dry_run: request.is_dry_run,
            topics: 0,
            messages: 0,
            copied_messages: 0,
            copy_time: Duration::ZERO,
            compared: NewlyCompared::default(),
            warnings: Vec::new(),
            losses: Vec::new(),
            accepted_through: 0,
            differences: preview.differences.clone(),
            cutover: None,
            failure: None,
        }
    }

    pub fn has_unaccepted_losses(&self) -> bool {
        self.losses.iter().any(|loss| loss.number > self.accepted_through)
    }

    pub(super) fn end(&mut self, config: &Config, outcome: Result<(), CommandFailure>) {
        self.failure = outcome.err().map(|(exit, why)| (exit, reword(config, &why)));
    }

    /// Fails unless each difference between the clusters is accepted.
    pub(super) fn require_no_obstacle(&self) -> Result<(), CommandFailure> {
        let obstacles = &self.differences.obstacles;
        let why = "do not move the clients yet, because the differences above are not accepted";
        match obstacles.iter().any(CutoverConcern::is_failure) {
            true => {
                Err((Exit::Peer, "the clusters cannot be compared; repeat this command".into()))
            }
            false if obstacles.is_empty() => Ok(()),
            false => Err((Exit::Findings, why.to_owned())),
        }
    }

    /// Fails unless the clients can move to the new cluster.
    pub(super) fn add_cutover(&mut self, cutover: CutoverSummary) -> Result<(), CommandFailure> {
        let cutover = self.cutover.insert(cutover);
        if cutover.synced_groups().is_some() {
            self.differences = cutover.readiness.clone();
        }
        cutover.failure.clone().map_or(Ok(()), Err)?;
        let Some((exit, _)) = cutover.obstacles.values().next() else {
            return self.require_no_obstacle();
        };
        // The copy was complete a moment ago, so only a producer can have put it behind.
        let writes = [CutoverObstacle::UpstreamGrows, CutoverObstacle::Behind];
        if writes.iter().any(|obstacle| cutover.obstacles.contains_key(obstacle)) {
            let missing = Vec::from_iter(cutover.missing.iter().map(|it| it.text(&cutover.from)));
            let why = format!(
                "a client still writes to the old cluster ({}); stop it, and repeat this command",
                few(&missing)
            );
            return Err((Exit::Findings, why));
        }
        let causes = Vec::from_iter(cutover.obstacles.values().map(|(_, why)| &**why));
        Err((*exit, causes.join("\n")))
    }

    pub fn exit(&self) -> Exit {
        match &self.failure {
            Some((exit, _)) => *exit,
            None if self.has_unaccepted_losses() => Exit::Findings,
            None => Exit::Ok,
        }
    }

    /// The result as a code.
    pub fn result(&self) -> &'static str {
        match self.exit() {
            Exit::Ok if self.is_dry_run => "ready",
            Exit::Ok if self.goal == MigrationGoal::Finish => "cut_over",
            Exit::Ok => "copied",
            _ if self.failure.is_some() => "failed",
            _ => "lost_messages",
        }
    }
}
