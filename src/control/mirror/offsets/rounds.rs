//! Keeps the results of the daemon's repeated offset sync passes, and derives the status from them.

use std::cell::RefCell;

use super::pass::{OffsetSyncPass, PassMemory, SyncScope};
use super::{Report, Rules};
use crate::iggy_client::admin::ClusterAdmin;
use crate::status::offsets::OffsetFigures;
use crate::status::readiness::{CutoverConcern, RepeatedCheck};
use crate::status::{Condition, condition, reason};
use crate::time::Now;

pub(crate) struct OffsetSyncRounds {
    rules: Rules,
    memory: PassMemory,
    results: RefCell<RoundResults>,
}

#[derive(Default)]
struct RoundResults {
    figures: OffsetFigures,
    condition: Option<Condition>,
    checked: RepeatedCheck,
    /// The last report, with the earlier findings that it could not check.
    known: Report,
}

impl OffsetSyncRounds {
    pub fn new(rules: Rules) -> OffsetSyncRounds {
        OffsetSyncRounds { rules, memory: PassMemory::default(), results: RefCell::default() }
    }

    /// The part of the readiness report that concerns consumers and partitions.
    pub fn checked(&self) -> RepeatedCheck {
        self.results.borrow().checked.clone()
    }

    pub fn figures(&self) -> OffsetFigures {
        self.results.borrow().figures
    }

    /// What failed in the last round.
    pub fn condition(&self) -> Option<Condition> {
        self.results.borrow().condition.clone()
    }

    /// Whether a round has joined a group at the destination and not left it.
    pub fn has_memberships(&self) -> bool {
        !self.memory.joined.borrow().is_empty()
    }

    /// Makes one round, and returns the new entries of the readiness report. Rounds must not
    /// overlap.
    pub async fn run(
        &self,
        scope: &SyncScope<'_, impl ClusterAdmin>,
        now: impl Fn() -> Now,
    ) -> Vec<CutoverConcern> {
        // A pass that was cancelled for a moment has a partial report, so it stays cancelled.
        let is_cut = std::cell::Cell::new(false);
        let is_cancelled = &|| {
            is_cut.set(is_cut.get() || (scope.is_cancelled)());
            is_cut.get()
        };
        let scope = SyncScope { is_cancelled, ..*scope };
        let pass = OffsetSyncPass::new(&scope, &self.rules, &self.memory);
        let report = pass.run_round(self.figures().rounds as usize).await;
        let mut results = self.results.borrow_mut();
        results.figures.rounds += 1;
        let stored = report.groups.iter().map(|group| group.moves.len() as u64);
        results.figures.stored += stored.sum::<u64>();
        let now = now();
        let compared_at = self.memory.date_comparisons(now.wall.0);
        if is_cut.get() { Vec::new() } else { results.update(report, now, compared_at) }
    }
}

impl RoundResults {
    /// Takes the report of a whole pass, and returns the new entries of the readiness report. Its
    /// oldest findings are as of `compared_at`.
    fn update(&mut self, mut report: Report, now: Now, compared_at: u64) -> Vec<CutoverConcern> {
        let completed_at = report.problems.is_empty().then_some(now.wall.0);
        self.figures.completed_at = completed_at.or(self.figures.completed_at);
        let mut failures = report.failures();
        let detail = failures.next().map(|first| match failures.count() {
            0 => first,
            more => format!("{first} (and {more} more)"),
        });
        self.condition = detail.map(|detail| {
            let fresh = condition(reason::OFFSETS_NOT_SYNCED, detail, now);
            Condition { since: self.condition.as_ref().map_or(fresh.since, |it| it.since), ..fresh }
        });
        report.carry_over(std::mem::take(&mut self.known));
        self.known = report;
        self.figures.groups = self.known.counts();
        self.checked.update(self.known.readiness(), completed_at.and(Some(compared_at)))
    }
}
