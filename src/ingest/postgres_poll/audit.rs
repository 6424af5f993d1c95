//! Detects rows that a polling source has missed, by periodically counting the rows behind its
//! cursor, and has the counted range read again. It also reports when a table has to wait because
//! its journal is full. The journal lists the rows beyond the cursor that were already sent; see
//! `ingest::cursor`.

use std::time::Duration;

use super::catalog::PolledLayout;
use super::key::CursorKey;
use super::progress::TableProgress;
use super::scan::HorizonScan;
use super::sql::{self, Statement};
use super::watermark::Watermark;
use crate::config::{PollPlan, TableName};
use crate::ingest::cursor::Cursor;
use crate::ingest::io::{Action, SourceCtx};
use crate::pg_wire::ServerError;
use crate::pg_wire::query::Rows;
use crate::status::outcomes::MessageOutcome;
use crate::status::reason::{self, Reason};
use crate::time::{Millis, Now};

/// How long status shows that rows were missed.
const SHOWN_FOR: Duration = Duration::from_secs(3600);
/// The time after which a crowded journal should have had room, if no value is about to settle.
const CROWDED_FOR: Duration = Duration::from_secs(5);
/// The pauses before a rereading, if the last one has found nothing.
const LEAST_PAUSE: Duration = Duration::from_secs(20);
const MOST_PAUSE: Duration = Duration::from_secs(600);

/// What a count means for the reading of its table.
pub(super) enum CountVerdict {
    Continue,
    /// Few of the journal's rows were left. Those repeat.
    JournalCleared,
    /// The counted range has unsent rows. A count cannot tell which, so the others repeat.
    Reread,
}

/// Spaces out rereadings that find nothing, after which as many rows are missed as before. New late
/// rows can look the same, so a rereading is only ever delayed, and never dropped.
#[derive(Default)]
struct RereadBackoff {
    /// The missed rows of the last count.
    missed: u64,
    pause: Duration,
    /// When the delayed rereading is due.
    due_at: Option<Millis>,
}

impl RereadBackoff {
    /// Takes the `missed` rows of a count. If a rereading is due, returns how many it looks for.
    fn handle_count(&mut self, now: Millis, missed: u64, may_wait: bool) -> Option<u64> {
        if missed == 0 || missed != self.missed {
            // A deleted row may hide one for which a rereading was delayed.
            let delayed = self.due_at.map_or(0, |_| self.missed);
            *self = RereadBackoff { missed, ..RereadBackoff::default() };
            return Some(missed.max(delayed)).filter(|rows| *rows > 0);
        }
        if self.due_at.is_none() {
            self.pause = (self.pause * 2).clamp(LEAST_PAUSE, MOST_PAUSE);
            self.due_at = Some(now + self.pause);
        }
        self.due_at.take_if(|at| *at <= now || !may_wait).map(|_| missed)
    }
}

/// The counts of one table.
#[derive(Default)]
pub(super) struct RowCountAudit {
    missed: u64,
    missed_at: Option<Millis>,
    /// Whether the cursor was a random UUID when rows were last missed.
    is_random: bool,
    is_failing: bool,
    /// Since when the journal is more than half full.
    crowded_since: Option<Millis>,
    /// The count is of the rows beyond the cursor.
    is_beyond: bool,
    backoff: RereadBackoff,
}

impl RowCountAudit {
    /// The count that is due. A journal that stays full may hold rows that were deleted or updated
    /// and that the cursor never passes, so then the rows beyond the cursor are counted.
    pub fn poll_count(
        &mut self,
        now: Now,
        (plan, layout): (&PollPlan, &PolledLayout),
        (progress, watermark): (&mut TableProgress, &Watermark),
        journal_limit: usize,
    ) -> Option<Statement> {
        let used = progress.journal_len();
        self.crowded_since =
            self.crowded_since.or(Some(now.mono)).filter(|_| used > journal_limit / 2);
        let patience = layout.rule.look_back.saturating_mul(2).saturating_add(CROWDED_FOR);
        let is_stuck = |since: &mut Millis| {
            let settling_since = watermark.changed_at().map(|at| at.min(*since));
            used >= journal_limit
                && now.mono.since(*since) > CROWDED_FOR
                && settling_since.is_none_or(|at| now.mono.since(at) > patience)
        };
        self.is_beyond =
            progress.cursor.is_acked() && self.crowded_since.take_if(is_stuck).is_some();
        let bounds = if self.is_beyond {
            (progress.low(), None)
        } else {
            let (low, high) = progress.cursor.count_range(now.mono)?;
            (low.or(progress.history.start()), Some(high))
        };
        Some(sql::count(plan, layout, bounds, now.wall))
    }

    /// Unless the tracking column `is_ordered`, missed rows are reported as lost. They then keep
    /// appearing anywhere in the table, so a rereading would never end and still not find them all.
    pub fn handle_count(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (table, cursor): (&TableName, &mut Cursor<CursorKey>),
        is_ordered: bool,
        answer: Result<Vec<Rows>, ServerError>,
    ) -> CountVerdict {
        let was_failing = std::mem::replace(&mut self.is_failing, answer.is_err());
        let rows = match answer {
            Ok(rows) => {
                rows.first().and_then(|it| it.rows.first()?.first()?.as_ref()?.parse().ok())
            }
            Err(_) if was_failing => None,
            Err(error) => {
                cx.warn(format!("the rows of {table} cannot be counted: {error}"));
                None
            }
        };
        let Some(rows): Option<u64> = rows else { return CountVerdict::Continue };
        if self.is_beyond {
            let is_stale = rows < cursor.journal_len() as u64 / 2;
            if is_stale {
                let mut saved = cursor.save();
                saved.clear_journal();
                *cursor = Cursor::restore(saved);
            }
            return if is_stale { CountVerdict::JournalCleared } else { CountVerdict::Continue };
        }
        let missed = if is_ordered { cursor.missed_rows(rows) } else { 0 };
        let due = self.backoff.handle_count(cx.now.mono, missed, !cursor.is_counted_range_full());
        cursor.holds_counted_range = self.backoff.due_at.is_some();
        if cursor.holds_counted_range {
            return CountVerdict::Continue;
        }
        if let Some(missed) = due {
            let text = format!(
                "rows_reread: {missed} rows of {table} appeared behind the cursor, so the last \
                 {rows} rows are sent again; a longer look_back avoids such duplicates"
            );
            cx.warn(text.clone());
            cx.request(Action::CountError(text));
            return CountVerdict::Reread;
        }
        let missed = cursor.handle_count(rows);
        if missed > 0 {
            self.is_random = cursor.settled().is_some_and(CursorKey::is_random_uuid);
            self.missed += missed;
            self.missed_at = Some(cx.now.mono);
            cx.warn(format!("rows_missed: {}", describe(table, missed)));
            let cause = describe(table, missed);
            cx.record((MessageOutcome::Lost, reason::ROWS_MISSED.code), missed, &cause);
            cx.request(Action::CountError(describe(table, missed)));
        }
        CountVerdict::Continue
    }

    pub fn condition(&self, table: &TableName, now: Millis) -> Option<(Reason, String)> {
        if self.backoff.due_at.is_some() {
            let missed = describe(table, self.backoff.missed);
            let pause = self.backoff.pause.as_secs();
            let detail = format!("{missed}; the table is read again after a pause of {pause} s");
            return Some((reason::ROWS_MISSED, detail));
        }
        let is_recent = self.missed_at.is_some_and(|at| now.since(at) < SHOWN_FOR);
        let reason = if self.is_random { reason::RANDOM_CURSOR } else { reason::ROWS_MISSED };
        is_recent.then(|| (reason, describe(table, self.missed)))
    }
}

fn describe(table: &TableName, rows: u64) -> String {
    format!("{rows} rows of {table} appeared behind the cursor, and were not sent")
}

/// The condition of a table whose journal has been full for this long.
pub(super) fn wait(
    plan: &PollPlan,
    layout: &PolledLayout,
    scan: &HorizonScan,
    waited: Duration,
) -> (Reason, String) {
    let table = &layout.table;
    let column = layout.tracking().name();
    let (reason, patience, detail) = match scan.blocker() {
        Some(who) => (
            reason::TRANSACTION_OPEN,
            Duration::ZERO,
            format!("{table} waits for {who}, which may still commit a row"),
        ),
        None => (
            reason::JOURNAL_FULL,
            layout.rule.look_back,
            format!(
                "{table} waits for rows to settle: their {column:?} is within look_back, in the \
                 current day, or ahead of its clock or sequence; setval moves a sequence past them"
            ),
        ),
    };
    (
        if waited > plan.degraded_after.saturating_add(patience) {
            reason
        } else {
            reason::RUNNING
        },
        detail,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rereadings_that_find_nothing_become_rare() {
        let mut backoff = RereadBackoff::default();
        let is_due = |second: &u64| backoff.handle_count(Millis(second * 1000), 3, true).is_some();
        let due: Vec<u64> = (0..=2000).step_by(10).filter(is_due).collect();
        assert_eq!(due, [0, 30, 80, 170, 340, 670, 1280, 1890]);
    }

    #[test]
    fn another_count_or_a_full_range_ends_the_pause() {
        for (missed, may_wait, sought) in [(4, true, 4), (0, true, 3), (3, false, 3)] {
            let mut backoff = RereadBackoff::default();
            assert_eq!(backoff.handle_count(Millis(0), 3, true), Some(3));
            assert_eq!(backoff.handle_count(Millis(1), 3, true), None);
            assert_eq!(backoff.handle_count(Millis(2), missed, may_wait), Some(sought));
            assert_eq!(backoff.handle_count(Millis(3), 0, true), None);
        }
    }
}
