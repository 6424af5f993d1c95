//! Repeats a [`Pass`] in the daemon, and keeps what status shows of it.

use std::sync::Arc;
use std::time::Duration;

use super::copies::Copies;
use super::pass::{Memory, Pass};
use super::{Ending, Next, Rules};
use crate::status::offsets::OffsetFigures;
use crate::status::readiness::{Checked, Concern};
use crate::status::{Condition, condition, reason};
use crate::time::{Millis, Now};

/// Every so many rounds the destination is asked about the topics without consumers too.
const FULL_ROUND: u64 = 6;

pub(crate) struct Rounds {
    interval: Duration,
    rules: Arc<Rules>,
    due_at: Millis,
    pass: Option<Pass>,
    /// The current pass was stopped, so its report is partial.
    is_cut: bool,
    memory: Memory,
    figures: OffsetFigures,
    condition: Option<Condition>,
    checked: Checked,
    /// The entries of the readiness report that are still to be logged.
    news: Vec<Concern>,
}

impl Rounds {
    /// A round begins `interval` after the end of the one before it.
    pub fn new(interval: Duration, rules: Rules) -> Rounds {
        let (due_at, pass, is_cut, memory, figures, condition, checked, news) = Default::default();
        let rules = Arc::new(rules);
        Rounds { interval, rules, due_at, pass, is_cut, memory, figures, condition, checked, news }
    }

    /// The part of the readiness report that concerns consumers and partitions.
    pub fn checked(&self) -> &Checked {
        &self.checked
    }

    pub fn take_news(&mut self) -> Vec<Concern> {
        std::mem::take(&mut self.news)
    }

    pub fn figures(&self) -> OffsetFigures {
        self.figures
    }

    /// What failed in the last round.
    pub fn condition(&self) -> Option<&Condition> {
        self.condition.as_ref()
    }

    /// While `rests`, a pass only leaves its group, and [`Next::Done`] follows.
    pub fn poll_next(&mut self, now: Now, copies: &Copies, rests: bool) -> Next {
        if self.pass.is_none() && !rests && now.mono >= self.due_at && !copies.is_empty() {
            let mut memory = std::mem::take(&mut self.memory);
            if self.figures.rounds.is_multiple_of(FULL_ROUND) {
                memory.plain.clear();
            }
            (self.pass, self.is_cut) =
                (Some(Pass::after(memory, copies, self.rules.clone())), false);
        }
        if let Some(pass) = &mut self.pass {
            if rests {
                pass.stop();
                self.is_cut = true;
            }
            match pass.poll_next(copies) {
                Next::Done => self.finish(now),
                next => return next,
            }
        }
        if rests || copies.is_empty() {
            Next::Done
        } else {
            Next::Sleep(self.due_at.since(now.mono))
        }
    }

    pub fn handle_ending(&mut self, ending: Ending) {
        if let Some(pass) = &mut self.pass {
            pass.handle_ending(ending);
        }
    }

    fn finish(&mut self, now: Now) {
        let Some((report, memory)) = self.pass.take().map(Pass::finish) else { return };
        (self.memory, self.due_at) = (memory, now.mono + self.interval);
        self.figures.rounds += 1;
        self.figures.stored += report.groups.iter().map(|it| it.moves.len() as u64).sum::<u64>();
        if self.is_cut {
            return;
        }
        self.figures.groups = report.counts();
        let completed_at = report.problems.is_empty().then_some(now.wall.0);
        self.figures.completed_at = completed_at.or(self.figures.completed_at);
        self.news = self.checked.update(report.readiness(), completed_at);
        let mut failures = report.failures();
        let detail = failures.next().map(|first| match failures.count() {
            0 => first,
            more => format!("{first} (and {more} more)"),
        });
        self.condition = detail.map(|detail| {
            let fresh = condition(reason::OFFSETS_NOT_SYNCED, detail, now);
            Condition { since: self.condition.as_ref().map_or(fresh.since, |it| it.since), ..fresh }
        });
    }
}
