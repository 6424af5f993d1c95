//! Repeats a [`Pass`] in the daemon, and keeps what status shows of it.

use std::time::Duration;

use super::copies::Copies;
use super::pass::{Memory, Pass};
use super::{Ending, Next};
use crate::status::offsets::OffsetFigures;
use crate::status::{Condition, condition, reason};
use crate::time::{Millis, Now};

/// Every so many rounds all groups are compared again, because the destination may have lost one.
const FULL_ROUND: u64 = 30;

pub(crate) struct Rounds {
    interval: Duration,
    due_at: Millis,
    pass: Option<Pass>,
    /// The current pass was stopped, so its report is partial.
    is_cut: bool,
    memory: Memory,
    figures: OffsetFigures,
    condition: Option<Condition>,
}

impl Rounds {
    /// A round begins `interval` after the end of the one before it.
    pub fn new(interval: Duration) -> Rounds {
        let (due_at, pass, is_cut, memory, figures, condition) = Default::default();
        Rounds { interval, due_at, pass, is_cut, memory, figures, condition }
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
                memory.settled.clear();
            }
            (self.pass, self.is_cut) = (Some(Pass::after(memory, copies, false)), false);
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
        if report.problems.is_empty() {
            self.figures.completed_at = Some(now.wall.0);
        }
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
