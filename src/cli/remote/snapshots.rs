//! The table snapshots of captures, as `status` and `top` show them. The code is pure.

use std::time::Duration;

use indicatif::HumanCount;

use super::model::{Progress, Snapshots, Source, Text};
use super::tables::{TextTable, span};

impl Snapshots {
    /// The snapshots of a capture, unless all are done.
    pub fn unfinished(source: &Source) -> Option<&Snapshots> {
        source.capture.as_ref().map(|it| &it.snapshots).filter(|it| it.count() > it.done)
    }

    pub fn has_unfinished(&self, table: &Text) -> bool {
        self.tables.iter().any(|it| it.table == *table && *it.stage != *"done")
    }

    /// The part that is done, from 0 to 1: of the rows, or without an estimate of the tables.
    pub fn fraction(&self) -> f64 {
        let Progress { rows_done, rows_estimate, .. } = self.progress;
        let (done, all) = rows_estimate.map_or((self.done, self.count()), |all| (rows_done, all));
        done as f64 / all.max(1) as f64
    }

    /// The progress in one line.
    pub fn summary(&self) -> String {
        let Snapshots { done, progress, .. } = self;
        let rows = HumanCount(progress.rows_done);
        let mut line = format!("snapshot: {done} of {} tables done, {rows} rows", self.count());
        line.extend(progress.rate().map(|rate| format!(", {rate}")));
        line.extend(progress.eta().map(|eta| format!(", ETA {eta}")));
        line
    }

    fn count(&self) -> u64 {
        [self.reading, self.blocked, self.queued].into_iter().fold(self.done, u64::saturating_add)
    }
}

impl Progress {
    fn rate(&self) -> Option<String> {
        self.rows_per_second.map(|it| format!("{} rows/s", HumanCount(it.round() as u64)))
    }

    fn eta(&self) -> Option<String> {
        Duration::try_from_secs_f64(self.eta_seconds?.ceil()).ok().map(span)
    }

    fn cells(&self) -> [String; 4] {
        let count = |rows: u64| HumanCount(rows).to_string();
        [Some(count(self.rows_done)), self.rows_estimate.map(count), self.rate(), self.eta()]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }
}

/// For each source the totals of its tables, if it has several, and then at most `most` tables.
pub(super) fn table<'s>(sources: impl IntoIterator<Item = &'s Source>, most: usize) -> TextTable {
    let mut rows = Vec::new();
    for source in sources {
        let Some(all) = source.capture.as_ref().map(|it| &it.snapshots) else { continue };
        let mut push = |name: String, stage: String, progress: &Progress, condition: &str| {
            let cells = [source.key.to_string(), name, stage].into_iter().chain(progress.cells());
            rows.push(cells.chain([condition.to_owned()]).collect());
        };
        if all.count() > 1 {
            let name = format!("all {} tables", all.count());
            push(name, format!("{} done", all.done), &all.progress, "");
        }
        for it in all.tables.iter().take(most) {
            let condition = it.condition.as_deref().unwrap_or_default();
            push(it.table.to_string(), it.stage.to_string(), &it.progress, condition);
        }
    }
    TextTable {
        head: &["SOURCE", "SNAPSHOT", "STAGE", "ROWS", "~TOTAL", "RATE", "~ETA", "WHERE"],
        rows,
    }
}

/// The same as a part of an overview: a few tables of each source whose snapshots are not done.
pub(super) fn overview(sources: &[Source]) -> TextTable {
    table(sources.iter().filter(|it| Snapshots::unfinished(it).is_some()), 3)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{report, snapshotting};
    use super::*;

    #[test]
    fn an_overview_has_the_totals_and_only_sources_that_are_not_done() {
        let status = report([snapshotting("reading"), snapshotting("done")]);
        let rows: Vec<_> = overview(&status.sources).rows.iter().map(|it| it.join("|")).collect();
        let expected = [
            "shop|all 3 tables|2 done|1,500|4,000|250 rows/s|10s|",
            r"shop|public.a|reading|500|-|-|-|id\u{1b}",
        ];
        assert_eq!(rows, expected);
        assert_eq!(table(&status.sources, 9).rows.len(), 4);
    }
}
