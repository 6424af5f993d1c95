//! Parses the JSON lines with which InfluxDB 3 answers an SQL query. Each line is an object for one
//! row. Values are kept exactly as the server wrote them.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::{COUNT_COLUMN, Point, Record, hash_cells, time_of};
use crate::config::{CellFormat, InfluxPlan};
use crate::ingest::poller::dialect::bad_reply;
use crate::ingest::source::SourceError;
use crate::time::Timestamp;

type Cells<'a> = BTreeMap<String, &'a RawValue>;

/// A line that holds an object.
pub(super) struct Line<'a>(&'a [u8]);

pub(super) fn parse<'a>(
    body: &'a [u8],
    cursor_field: &str,
) -> Result<Vec<Point<Line<'a>>>, SourceError> {
    let point = |line: &'a [u8]| {
        let cells: Cells<'_> = serde_json::from_slice(line)
            .map_err(|error| bad_reply(format_args!("not JSON lines: {error}")))?;
        let time = time_of(cells.get(cursor_field).map(|it| text(it)).as_deref(), cursor_field)?;
        // A column that is added to the table later is null in this row.
        let present = cells.iter().map(|(name, value)| (name.as_str(), value.get()));
        let hash = hash_cells(present.filter(|(_, value)| *value != "null"));
        Ok(Point { table: 0, time, hash, record: Line(line) })
    };
    let lines = body.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.filter(|line| !line.is_empty()).map(point).collect()
}

/// A query for the number of `rows` in a range.
pub(super) fn count_query(
    rows: &str,
    field: &str,
    after: Option<Timestamp>,
    last: Timestamp,
) -> String {
    let rows = rows.trim_end().trim_end_matches(';');
    let field = field.replace('"', "\"\"");
    let after = after.map(|time| format!("\"{field}\" > '{time}' AND ")).unwrap_or_default();
    format!(
        "SELECT count(*) AS {COUNT_COLUMN} FROM ({rows}\n) WHERE {after}\"{field}\" <= '{last}'"
    )
}

pub(super) fn count(body: &[u8]) -> Option<u64> {
    serde_json::from_slice::<Cells<'_>>(body).ok()?.get(COUNT_COLUMN)?.get().parse().ok()
}

impl Line<'_> {
    fn cells(&self) -> Cells<'_> {
        serde_json::from_slice(self.0).expect("the line was parsed before")
    }
}

impl Record for Line<'_> {
    fn whole(&self, plan: &InfluxPlan) -> Vec<u8> {
        if plan.include_metadata {
            return self.0.to_vec();
        }
        let mut cells = self.cells();
        cells.remove(&plan.cursor_field);
        serde_json::to_vec(&cells).expect("the keys are strings")
    }

    fn cell(&self, column: &str, format: CellFormat) -> Option<String> {
        let value = *self.cells().get(column)?;
        Some(if format == CellFormat::Json { value.get().to_owned() } else { text(value) })
    }
}

/// The content of a string, or the JSON of any other value.
fn text(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned())
}
