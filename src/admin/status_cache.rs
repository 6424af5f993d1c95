//! Holds the latest status: the control thread writes it, and requests read it.
//!
//! [`Board::update`] derives an [`Overview`] and swaps it in; a reader clones one `Arc` and renders
//! without a lock. The pure [`Deriver`] does the derivation, and the board adds the lock and clock.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::derive::Deriver;
use super::member_report::member_report;
use super::overview::{Daemon, Overview, wall_clock};
use crate::shard::snapshot::{ShardStatus, SourceFinding};
use crate::status::group::GroupStatus;
use crate::status::member_report::MemberReport;
use crate::time::{Millis, Now};

/// The shared handle. Clones refer to the same board.
#[derive(Clone, Debug)]
pub struct Board {
    started: Instant,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    deriver: Deriver,
    view: Arc<Overview>,
}

impl Board {
    /// An empty board: every source is `Starting`, every shard has [`STUCK_AFTER`] to report.
    pub(crate) fn of(info: Daemon) -> Board {
        let mut deriver = Deriver::new(info);
        let now = Now { mono: Millis(0), wall: wall_clock() };
        let view = Arc::new(deriver.derive(now, Vec::new(), Vec::new()));
        Board { started: Instant::now(), state: Arc::new(Mutex::new(State { deriver, view })) }
    }

    /// Publishes a new view. `shards` holds the latest snapshot of every shard that has reported,
    /// changed or not, and `findings` holds all current findings.
    pub(crate) fn update(&self, shards: Vec<ShardStatus>, findings: Vec<SourceFinding>) {
        let now = self.now();
        let mut state = self.lock();
        state.view = Arc::new(state.deriver.derive(now, shards, findings));
    }

    /// The next view shows this group.
    pub(crate) fn set_group(&self, group: Arc<GroupStatus>) {
        self.lock().deriver.set_group(group);
    }

    /// Makes this member's report of the latest view.
    pub(crate) fn reporter(&self) -> Box<dyn Fn() -> Option<(MemberReport, bool)>> {
        let board = self.clone();
        Box::new(move || member_report(&board.overview(), board.now()))
    }

    /// The next view lists the sources of `info`.
    pub(crate) fn reconfigure(&self, info: Daemon) {
        self.lock().deriver.reconfigure(info);
    }

    /// The latest view.
    pub(crate) fn overview(&self) -> Arc<Overview> {
        self.lock().view.clone()
    }

    /// Reads the clocks against which views are evaluated.
    pub fn now(&self) -> Now {
        let mono = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Now { mono: Millis(mono), wall: wall_clock() }
    }

    /// Ignores lock poisoning: a view is replaced whole, so a panic cannot leave a partial update.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{at, info, running, shard};
    use super::*;
    use crate::admin::View;

    #[test]
    fn a_shard_that_never_reports_has_a_grace_and_no_more() {
        let board = Board::new(info(2, &[]));
        let view = board.view();
        assert!(view.shards.iter().all(|shard| shard.is_live(at(5).mono)));
        assert!(view.shards.iter().all(|shard| !shard.is_live(at(6).mono)));
    }

    #[test]
    fn clones_of_a_board_show_what_any_of_them_published() {
        let board = Board::new(info(1, &["orders"]));
        let before = board.view();
        board.clone().publish(vec![shard(0, 1, vec![running("orders", 0, 7)])], Vec::new());
        let messages = |view: &View| view.sources.first().map(|source| source.totals.messages);
        assert_eq!(messages(&board.view()), Some(7));
        assert_eq!(messages(&before), Some(0), "a view once taken does not change");
    }
}
