//! Shows the progress of table snapshots, in which a Postgres capture sends the existing rows of a
//! table, in `/status` and `/metrics`. A table is never a label, so the number of series does not
//! grow with the number of tables.

use std::fmt;

use serde::Serialize;

use super::metric_writer::MetricWriter;
use super::report::tenths;
use crate::status::problem::Problem;
use crate::status::reason::ROWS_MIGRATED;
use crate::status::report::RoutedReport;
use crate::status::slot::SlotStatus;
use crate::status::snapshots::{SnapshotStage, SnapshotStatus};
use crate::status::{Condition, Status};
use crate::time::Now;

/// The tables that `/status` lists. The totals count all.
const TABLES_SHOWN: usize = 100;
/// The stages, in the order in which their tables are listed.
const STAGES: [&str; 4] = ["reading", "blocked", "queued", "done"];

#[derive(Clone, Debug, Serialize)]
pub(super) struct SnapshotsReport {
    #[serde(flatten)]
    totals: SnapshotTotals,
    tables: Vec<TableReport>,
}

#[derive(Clone, Debug, Serialize)]
struct SnapshotTotals {
    reading: u64,
    blocked: u64,
    queued: u64,
    done: u64,
    #[serde(flatten)]
    progress: RowProgressReport,
}

#[derive(Clone, Debug, Serialize)]
struct TableReport {
    table: String,
    #[serde(rename = "where")]
    condition: Option<String>,
    stage: &'static str,
    detail: String,
    #[serde(flatten)]
    progress: RowProgressReport,
}

#[derive(Clone, Debug, Serialize)]
struct RowProgressReport {
    rows_done: u64,
    rows_estimate: Option<u64>,
    rows_per_second: Option<f64>,
    eta_seconds: Option<f64>,
}

impl SnapshotsReport {
    pub(super) fn of(snapshots: &[SnapshotStatus]) -> SnapshotsReport {
        let (done, mut listed): (Vec<_>, Vec<_>) =
            snapshots.iter().partition(|it| it.stage == SnapshotStage::Done);
        listed.sort_by_key(|it| rank(&it.stage));
        let listed = listed.into_iter().chain(done.into_iter().rev()).take(TABLES_SHOWN);
        let tables = listed.map(TableReport::of).collect();
        SnapshotsReport { totals: SnapshotTotals::of(snapshots), tables }
    }
}

impl SnapshotTotals {
    fn of(snapshots: &[SnapshotStatus]) -> SnapshotTotals {
        let mut counts = [0; STAGES.len()];
        snapshots.iter().for_each(|it| counts[rank(&it.stage)] += 1);
        let [reading, blocked, queued, done] = counts;
        let rows_done = snapshots.iter().map(|it| it.rows_done).fold(0, u64::saturating_add);
        let rows_estimate =
            snapshots.iter().try_fold(0_u64, |sum, it| Some(sum.saturating_add(estimate(it)?)));
        let rate = snapshots.iter().filter_map(|it| it.rows_per_second).reduce(|a, b| a + b);
        // Nothing tells when a blocked table will be read.
        let left = rows_estimate.filter(|_| blocked == 0).map(|all| all - rows_done);
        let eta = left.zip(rate.filter(|it| *it > 0.0)).map(|(left, rate)| left as f64 / rate);
        let rows_per_second = rate.map(tenths);
        let eta_seconds = eta.map(tenths);
        let progress = RowProgressReport { rows_done, rows_estimate, rows_per_second, eta_seconds };
        SnapshotTotals { reading, blocked, queued, done, progress }
    }
}

impl TableReport {
    fn of(snapshot: &SnapshotStatus) -> TableReport {
        TableReport {
            table: snapshot.table.to_string(),
            condition: snapshot.condition.clone(),
            stage: STAGES[rank(&snapshot.stage)],
            detail: obstacle(snapshot).map(Problem::to_string).unwrap_or_default(),
            progress: RowProgressReport {
                rows_done: snapshot.rows_done,
                rows_estimate: estimate(snapshot),
                rows_per_second: snapshot.rows_per_second.map(tenths),
                eta_seconds: snapshot.eta.map(|eta| tenths(eta.as_secs_f64())),
            },
        }
    }
}

/// The index in [`STAGES`].
fn rank(stage: &SnapshotStage) -> usize {
    match stage {
        SnapshotStage::Reading => 0,
        SnapshotStage::Blocked(_) => 1,
        SnapshotStage::Queued => 2,
        SnapshotStage::Done => 3,
    }
}

/// The server's estimate, corrected by the rows that were found.
fn estimate(snapshot: &SnapshotStatus) -> Option<u64> {
    match snapshot.stage {
        SnapshotStage::Done => Some(snapshot.rows_done),
        _ => snapshot.rows_estimate.map(|rows| rows.max(snapshot.rows_done)),
    }
}

fn obstacle(snapshot: &SnapshotStatus) -> Option<&Problem> {
    let SnapshotStage::Blocked(problem) = &snapshot.stage else { return None };
    Some(problem)
}

/// Since when a capture has had a blocked table, in Unix microseconds.
#[derive(Debug, Default)]
pub(super) struct BlockedSince(Option<u64>);

impl BlockedSince {
    /// Shows a running capture as degraded while it has a blocked table.
    pub(super) fn apply(&mut self, now: Now, feed: &mut RoutedReport) {
        let all = feed.status.slot.iter().flat_map(|slot| &slot.snapshots);
        let mut blocked = all.filter_map(|it| Some((&it.table, obstacle(it)?)));
        let Some((table, problem)) = blocked.next() else { return self.0 = None };
        let since = *self.0.get_or_insert(now.wall.0);
        let tables = match blocked.count() {
            0 => table.to_string(),
            more => format!("{table} and {more} more"),
        };
        let detail = format!("{tables}: {}", problem.detail);
        // The remedy for migrated rows is a snapshot, so its obstacle is the more useful report.
        if feed.condition.status == Status::Running || feed.condition.reason == ROWS_MIGRATED.code {
            feed.condition = Condition::new(Problem { detail, ..problem.clone() }, since);
        }
    }
}

/// `slots` has each capture with the key of its source.
pub(super) fn encode<'v>(
    slots: impl Iterator<Item = (&'v str, &'v SlotStatus)>,
    out: &mut MetricWriter<'_>,
) -> fmt::Result {
    let totals: Vec<_> =
        slots.map(|(key, slot)| (key, SnapshotTotals::of(&slot.snapshots))).collect();
    let tables = totals.iter().flat_map(|(key, it)| {
        let counts = STAGES.into_iter().zip([it.reading, it.blocked, it.queued, it.done]);
        counts.map(|(stage, count)| ([("source", *key), ("stage", stage)], count))
    });
    let help = "Tables by the stage of their snapshot: queued, reading, blocked or done";
    out.gauge("tidegate_capture_snapshot_tables", help, tables)?;
    let rows = |of: fn(&RowProgressReport) -> Option<f64>| {
        totals.iter().filter_map(move |(key, it)| Some(([("source", *key)], of(&it.progress)?)))
    };
    let help = "Acked rows, summed over the latest snapshot of each table";
    out.gauge("tidegate_capture_snapshot_rows_done", help, rows(|it| Some(it.rows_done as f64)))?;
    let help = "Estimated rows, summed over the latest snapshot of each table; absent while \
                any table has no estimate";
    let estimates = rows(|it| it.rows_estimate.map(|rows| rows as f64));
    out.gauge("tidegate_capture_snapshot_rows_estimate", help, estimates)?;
    let help = "Recent rate of the snapshot; absent while no table is read";
    out.gauge("tidegate_capture_snapshot_rows_per_second", help, rows(|it| it.rows_per_second))?;
    let help = "Estimated time until all snapshots are done; absent if unknown";
    out.gauge("tidegate_capture_snapshot_eta_seconds", help, rows(|it| it.eta_seconds))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::fixture::{at, capture, condition};
    use super::*;
    use crate::config::TableName;

    fn table(number: usize, stage: SnapshotStage, rows_done: u64) -> SnapshotStatus {
        SnapshotStatus {
            table: TableName { schema: "public".into(), name: format!("t{number}") },
            condition: None,
            rows_per_second: (stage == SnapshotStage::Reading).then_some(50.0),
            stage,
            rows_done,
            rows_estimate: Some(100),
            eta: None,
        }
    }

    fn report(snapshots: &[SnapshotStatus]) -> Value {
        serde_json::to_value(SnapshotsReport::of(snapshots)).unwrap()
    }

    #[test]
    fn the_totals_cover_thousands_of_tables_and_the_list_has_the_unfinished_first() {
        let mut all: Vec<_> = (0..3000).map(|it| table(it, SnapshotStage::Done, 7)).collect();
        all.push(table(3000, SnapshotStage::Queued, 0));
        all.push(table(3001, SnapshotStage::Reading, 120));
        let shown = report(&all);
        assert_eq!([&shown["done"], &shown["queued"], &shown["blocked"]], [3000, 1, 0]);
        assert_eq!([&shown["rows_done"], &shown["rows_estimate"]], [21_120, 21_220]);
        assert_eq!([&shown["rows_per_second"], &shown["eta_seconds"]], [50.0, 2.0]);
        let tables = shown["tables"].as_array().unwrap();
        let first: Vec<_> = tables.iter().take(3).map(|it| it["table"].clone()).collect();
        assert_eq!(first, ["public.t3001", "public.t3000", "public.t2999"]);
        assert_eq!(tables.len(), TABLES_SHOWN);

        all[3000].stage = blocked();
        assert_eq!(report(&all)["eta_seconds"], json!(null));
        all[3000].rows_estimate = None;
        assert_eq!(report(&all)["rows_estimate"], json!(null));
    }

    fn blocked() -> SnapshotStage {
        let reason = crate::status::reason::SNAPSHOT_BLOCKED;
        let advice = Some("add one".into());
        SnapshotStage::Blocked(Problem { reason, detail: "no key".to_owned(), advice })
    }

    #[test]
    fn a_blocked_table_degrades_a_running_capture_and_hides_no_other_condition() {
        let mut memory = BlockedSince::default();
        let mut shown = |second, status, stage: SnapshotStage| {
            let mut feed = capture("shop", condition(status, "other", 0));
            let slot = feed.status.slot.as_mut().unwrap();
            slot.snapshots = vec![table(1, stage.clone(), 0), table(2, stage, 0)];
            memory.apply(at(second), &mut feed);
            feed.condition
        };
        let first = shown(1, Status::Running, blocked());
        assert_eq!((first.status, first.reason), (Status::Degraded, "snapshot_blocked"));
        assert_eq!(first.detail, "public.t1 and 1 more: no key");
        assert_eq!(shown(2, Status::Stopped, blocked()).reason, "other");
        assert_eq!(shown(3, Status::Running, blocked()), first);
        assert_eq!(shown(4, Status::Running, SnapshotStage::Queued).status, Status::Running);
        assert!(shown(5, Status::Running, blocked()).since > first.since);
    }
}
