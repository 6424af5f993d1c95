//! Decides when a member sends its next transaction to etcd, and of which kind. Only one
//! transaction is in flight at a time.

use std::time::Duration;

use super::View;
use super::session::RETRY;
use super::store::Revision;
use crate::time::Millis;

/// The group as a whole writes one transaction of progress in this time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// The least time between two reports of a member, and the bytes of reports that the group as a
/// whole writes in a millisecond.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_BYTES_PER_MS: usize = 64;
/// The pause after a transaction whose condition failed, in which the view catches up.
const CONFLICT_PAUSE: Duration = Duration::from_millis(20);

/// What a transaction writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnKind {
    /// The member's own key.
    Member,
    /// A header, or new records.
    Source,
    Claims,
    /// Saves that wait, and releases.
    Urgent,
    Progress,
    Report,
}

impl TxnKind {
    /// Whether it is decided from the view alone, and not from the holdings.
    fn is_from_view(self) -> bool {
        !matches!(self, TxnKind::Urgent | TxnKind::Progress | TxnKind::Report)
    }
}

#[derive(Debug, Default)]
pub(super) struct TxnScheduler {
    in_flight: Option<TxnKind>,
    was_from_view: bool,
    /// The next transaction from the view waits until the view shows the last one.
    awaited: Revision,
    paused_until: Millis,
    progress_at: Millis,
    reported_at: Option<Millis>,
    /// A write of the member's key has failed, and may take effect until another one succeeds.
    pub is_member_in_doubt: bool,
    pub problem: Option<String>,
    /// Since when every transaction has ended in an error.
    pub failing_since: Option<Millis>,
}

impl TxnScheduler {
    /// The kinds that may be sent now, in the order of their turns. Those from the view alternate
    /// with urgent ones, so that neither starves. Progress and reports come when they are due.
    pub fn turns(&self, now: Millis, view: &View) -> impl Iterator<Item = TxnKind> + use<> {
        use TxnKind::{Claims, Member, Progress, Report, Source, Urgent};
        let order = match self.was_from_view {
            true => [Progress, Report, Urgent, Member, Source, Claims],
            false => [Progress, Report, Member, Source, Claims, Urgent],
        };
        let is_ready = self.in_flight.is_none() && now >= self.paused_until && view.revision != 0;
        let is_due = now >= self.progress_at;
        let is_shown = self.is_shown_by(view);
        order.into_iter().filter(move |kind| match kind {
            Progress => is_ready && is_due,
            Urgent | Report => is_ready,
            Member | Source | Claims => is_ready && is_shown,
        })
    }

    /// Whether the view shows every transaction that was decided from it.
    pub fn is_shown_by(&self, view: &View) -> bool {
        !self.in_flight.is_some_and(TxnKind::is_from_view) && view.revision >= self.awaited
    }

    pub fn is_report_due(&self, now: Millis, view: &View) -> bool {
        let bytes: usize = view.reports.values().map(|(_, report)| report.len()).sum();
        let pause = Duration::from_millis((bytes / REPORT_BYTES_PER_MS) as u64);
        self.reported_at.is_none_or(|at| now.since(at) >= pause.max(REPORT_INTERVAL))
    }

    pub fn handle_sent(&mut self, now: Millis, view: &View, kind: TxnKind) {
        self.in_flight = Some(kind);
        if kind == TxnKind::Progress {
            let members = u32::try_from(view.members.len()).unwrap_or(u32::MAX);
            self.progress_at = now + PROGRESS_INTERVAL.saturating_mul(members);
        } else if kind == TxnKind::Report {
            self.reported_at = Some(now);
        } else {
            self.was_from_view = kind.is_from_view();
        }
    }

    /// Returns the revision of the transaction, if it is known to have succeeded.
    pub fn handle_committed(
        &mut self,
        now: Millis,
        result: Result<Option<Revision>, String>,
    ) -> Option<Revision> {
        let kind = self.in_flight.take()?;
        let revision = result.clone().ok().flatten();
        match revision {
            Some(revision) if kind.is_from_view() => self.awaited = revision,
            Some(_) => {}
            None => self.paused_until = now + if result.is_ok() { CONFLICT_PAUSE } else { RETRY },
        }
        if kind == TxnKind::Member {
            self.is_member_in_doubt = revision.is_none();
        }
        self.failing_since = result.is_err().then(|| self.failing_since.unwrap_or(now));
        self.problem = result.err();
        revision
    }

    /// The member has lost its lease, or has a new one.
    pub fn reset(&mut self) {
        self.awaited = 0;
        self.problem = None;
        self.failing_since = None;
    }

    pub fn deadlines(&self) -> [Millis; 2] {
        [self.paused_until, self.progress_at]
    }
}
