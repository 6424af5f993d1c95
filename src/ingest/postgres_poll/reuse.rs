//! Detects ids that were used again between two polls, as by a job that deletes the rows, sets the
//! sequence back and loads more rows than there were. No probe sees that sequence below the cursor.
//!
//! Such a job always replaces the last row behind the cursor, so each probe asks whether that row
//! was written after the cursor had passed it. An update looks the same. The source therefore waits
//! for the server's statistics, which tell whether the rows were updated or inserted.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::catalog::PolledLayout;
use super::sql::{self, Statement};
use super::tracking::Scale;
use crate::pg_wire::query::Rows;
use crate::time::Millis;

/// A session that has become idle reports its statistics within 10 s.
const STATISTICS_DELAY: Duration = Duration::from_secs(12);
/// The running transactions that a [`TableActivity`] lists. The oldest come first.
const MAX_RUNNING: usize = 16;

/// What the server has counted for a table and its partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
struct WriteCounts {
    inserted: u64,
    updated: u64,
}

impl WriteCounts {
    /// A query whose first two columns are the counts.
    fn query(layout: &PolledLayout, further_columns: &str) -> Statement {
        let oid = layout.identity.oid;
        Statement::plain(format!(
            "SELECT sum(pg_stat_get_tuples_inserted(id)), sum(pg_stat_get_tuples_updated(id)), \
             {further_columns} FROM (SELECT {oid}::oid AS id \
             UNION ALL SELECT inhrelid FROM pg_inherits WHERE inhparent = {oid}::oid) parts"
        ))
    }

    fn parse(row: &[Option<String>]) -> Option<WriteCounts> {
        Some(WriteCounts { inserted: value(row, 0)?, updated: value(row, 1)? })
    }
}

fn value<T: std::str::FromStr>(row: &[Option<String>], index: usize) -> Option<T> {
    row.get(index)?.as_deref()?.parse().ok()
}

/// The writes that had ended at one probe.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct TableActivity {
    counts: WriteCounts,
    /// No transaction from this id on had ended, and neither had those in `running`.
    next_xid: u32,
    running: Vec<u32>,
}

impl TableActivity {
    fn parse(row: &[Option<String>]) -> Option<TableActivity> {
        // A row's `xmin` has no epoch.
        let xid = |text: &str| text.parse::<u64>().ok().map(|xid| xid as u32);
        let mut snapshot = row.get(2)?.as_deref()?.split(':').skip(1);
        let next_xid = xid(snapshot.next()?)?;
        let running = snapshot.next()?.split(',').filter_map(xid).take(MAX_RUNNING).collect();
        Some(TableActivity { counts: WriteCounts::parse(row)?, next_xid, running })
    }

    /// The condition that the row `t` was written later. A frozen row can have any age, so the
    /// range is closed at both ends.
    fn precedes_row(&self) -> String {
        let running: String =
            self.running.iter().map(|xid| format!(" OR t.xmin = '{xid}'::xid")).collect();
        format!("(age(t.xmin) BETWEEN 0 AND age('{}'::xid){running})", self.next_xid)
    }
}

/// Every row up to `floor` was read as it was after `activity`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct ReuseMark {
    floor: i64,
    activity: TableActivity,
}

/// The ids above `last_kept` belong to other rows than were read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReusedIds {
    pub last_kept: Option<i64>,
}

#[derive(Debug, Default)]
pub(super) struct ReuseWatch {
    /// It is saved, and stays as it is during a suspicion.
    pub mark: Option<ReuseMark>,
    /// The activity at the last probe.
    probed: Option<TableActivity>,
    /// When a probe found the last row of the mark rewritten, and the activity at that probe.
    suspicion: Option<(Millis, TableActivity)>,
    /// The mark of that probe, which takes over if the suspicion proves wrong.
    next_mark: Option<ReuseMark>,
}

impl ReuseWatch {
    pub fn new(mark: Option<ReuseMark>) -> ReuseWatch {
        ReuseWatch { mark, ..ReuseWatch::default() }
    }

    /// Whether the table has ids that an index finds, and statistics on this server.
    fn applies_to(layout: &PolledLayout) -> bool {
        let tracking = layout.tracking();
        layout.rule.scale == Scale::Integer
            && layout.shows_xmin()
            && layout.is_indexed()
            && (tracking.is("is_unique") || layout.sequence().is_some())
            && !(layout.identity.is_destructive() || tracking.is("is_standby"))
    }

    /// The last statement of a probe, for [`ReuseWatch::handle_probe`].
    pub fn probe(&self, layout: &PolledLayout) -> Option<Statement> {
        let is_rewritten = self.mark.as_ref().map_or("false".to_owned(), |mark| {
            let table = sql::table_name(&layout.table);
            let id = sql::column(layout.tracking());
            let is_new = mark.activity.precedes_row();
            let floor = mark.floor;
            format!(
                "(SELECT {is_new} FROM {table} t WHERE {id} <= {floor} ORDER BY {id} DESC LIMIT 1)"
            )
        });
        let columns = format!("pg_current_snapshot(), {is_rewritten}");
        ReuseWatch::applies_to(layout).then(|| WriteCounts::query(layout, &columns))
    }

    pub fn handle_probe(&mut self, now: Millis, layout: &PolledLayout, answer: &[Rows]) {
        let row = answer.last().and_then(|rows| rows.rows.first());
        let Some(row) = row.filter(|_| ReuseWatch::applies_to(layout)) else {
            *self = ReuseWatch::default();
            return;
        };
        self.probed = TableActivity::parse(row);
        if self.suspicion.is_none() && row.get(3).and_then(Option::as_deref) == Some("t") {
            self.suspicion = self.probed.clone().map(|activity| (now, activity));
        }
    }

    /// The pass of the last probe has ended with the cursor at `floor`.
    pub fn handle_pass_end(&mut self, floor: Option<i64>) {
        let Some(activity) = self.probed.take() else { return };
        let mark = floor.map(|floor| ReuseMark { floor, activity });
        if self.suspicion.is_none() {
            self.mark = mark;
        } else if self.next_mark.is_none() {
            self.next_mark = mark;
        }
    }

    /// The query that settles a suspicion, once the statistics are complete. Beside the counts, it
    /// returns the last id whose row is as it was read, and how many rows were written between the
    /// mark and the suspicion: above that id up to the floor, and above the floor.
    pub fn poll_verdict(&self, now: Millis, layout: &PolledLayout) -> Option<Statement> {
        let (since, suspected) = self.suspicion.as_ref()?;
        let ReuseMark { floor, activity } = self.mark.as_ref()?;
        if now.since(*since) < STATISTICS_DELAY {
            return None;
        }
        let table = sql::table_name(&layout.table);
        let id = sql::column(layout.tracking());
        let is_new = activity.precedes_row();
        let is_later = suspected.precedes_row();
        let last_kept = format!(
            "(SELECT {id} FROM {table} t WHERE {id} <= {floor} AND NOT {is_new} \
             ORDER BY 1 DESC LIMIT 1)"
        );
        let count = format!("SELECT count(*) FROM {table} t WHERE {is_new} AND NOT {is_later}");
        let columns = format!(
            "{last_kept}, ({count} AND {id} <= {floor} AND {id} > coalesce({last_kept}, {})), \
             ({count} AND {id} > {floor})",
            -i64::MAX
        );
        Some(WriteCounts::query(layout, &columns))
    }

    /// Takes the answer to that query. Rows were replaced if updates do not explain them, and
    /// inserts do. A rewrite of the table, as by ALTER TABLE, counts as neither.
    pub fn handle_verdict(&mut self, answer: &[Rows]) -> Option<ReusedIds> {
        self.suspicion = None;
        let before = std::mem::replace(&mut self.mark, self.next_mark.take())?.activity.counts;
        let row = answer.first()?.rows.first()?;
        let counts = WriteCounts::parse(row)?;
        let behind = value::<u64>(row, 3)?;
        let ahead = value::<u64>(row, 4)?;
        let inserted = counts.inserted.checked_sub(before.inserted)?;
        let updated = counts.updated.checked_sub(before.updated)?;
        let is_replaced = behind > updated && inserted >= (behind - updated).saturating_add(ahead);
        is_replaced.then(|| ReusedIds { last_kept: value(row, 2) })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn row(text: &str) -> Vec<Option<String>> {
        text.split(' ').map(|value| (value != "-").then(|| value.to_owned())).collect()
    }

    /// 100 rows were read, after 100 inserts and 5 updates.
    pub fn mark() -> ReuseMark {
        let activity = TableActivity::parse(&row("100 5 4294967300:4294967305:4294967300"));
        ReuseMark { floor: 100, activity: activity.unwrap() }
    }

    #[test]
    fn only_inserts_behind_the_cursor_count_as_reuse() {
        for (case, answer, last_kept) in [
            ("reloaded", "250 5 - 100 50", Some(None)),
            ("the last ten are replaced", "111 8 90 10 1", Some(Some(90))),
            ("all are updated", "150 105 - 97 50", None),
            ("rewritten", "153 5 - 100 50", None),
            ("the statistics were reset", "50 0 - 100 50", None),
        ] {
            let answer = [Rows { rows: vec![row(answer)], ..Rows::default() }];
            let verdict = ReuseWatch::new(Some(mark())).handle_verdict(&answer);
            assert_eq!(verdict.map(|reused| reused.last_kept), last_kept, "{case}");
        }
    }
}
