//! Parses the annotated CSV with which InfluxDB 2 answers a Flux query. A reply consists of blocks,
//! each of which has its own annotations, header and rows. A block holds one or more tables, and
//! the column `table` says to which of them a row belongs.

use std::rc::Rc;

use csv::StringRecord;
use serde_json::{Map, Number, Value, json};

use super::{COUNT_COLUMN, Point, Record, hash_cells, time_of};
use crate::config::{CellFormat, InfluxPlan};
use crate::ingest::poller::dialect::bad_reply;
use crate::ingest::source::SourceError;
use crate::time::Timestamp;

/// The columns that describe the query and not the point.
const VARYING: [&str; 4] = ["result", "table", "_start", "_stop"];

struct Header {
    names: StringRecord,
    /// The `#datatype` annotation, or an empty record.
    types: StringRecord,
}

pub(super) struct Line {
    header: Rc<Header>,
    cells: StringRecord,
}

pub(super) fn parse(body: &[u8], cursor_field: &str) -> Result<Vec<Point<Line>>, SourceError> {
    if body.last().is_some_and(|last| *last != b'\n') {
        return Err(bad_reply("not annotated CSV: the reply ends within a line"));
    }
    let mut reader = csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(body);
    let mut types = StringRecord::new();
    let mut header = None::<Rc<Header>>;
    let mut points: Vec<Point<Line>> = Vec::new();
    for cells in reader.records() {
        let cells = cells.map_err(|error| bad_reply(format_args!("not annotated CSV: {error}")))?;
        if cells.get(0).is_some_and(|first| first.starts_with('#')) {
            header = None;
            if &cells[0] == "#datatype" {
                types = cells;
            }
            continue;
        }
        if cells.len() < 2 || !cells[0].is_empty() {
            return Err(bad_reply("not annotated CSV: a line lacks the annotation column"));
        }
        let Some(known) = header.clone().filter(|it| it.names != cells) else {
            let new = || Rc::new(Header { names: cells, types: std::mem::take(&mut types) });
            header.get_or_insert_with(new);
            continue;
        };
        let mut line = Line { header: known, cells };
        line.check()?;
        let time = time_of(line.text(cursor_field), cursor_field)?;
        let is_own = |name: &str| name == cursor_field || !VARYING.contains(&name);
        let hash = hash_cells(line.named().filter(|(name, it)| is_own(name) && !it.is_empty()));
        // The hash is taken first, because ids and checkpoints depend on the text as it was sent.
        line.restore_newlines();
        let table = points.last().map_or(0, |last| {
            let is_same = Rc::ptr_eq(&last.record.header, &line.header)
                && last.record.text("table") == line.text("table");
            last.table + usize::from(!is_same)
        });
        points.push(Point { table, time, hash, record: line });
    }
    Ok(points)
}

/// A query for the number of `rows` in a range. A `yield` would return the rows as well.
pub(super) fn count_query(
    rows: &str,
    field: &str,
    after: Option<Timestamp>,
    last: Timestamp,
) -> String {
    let rows = rows
        .rsplit_once("|>")
        .filter(|(_, step)| step.trim().starts_with("yield"))
        .map_or(rows, |(rows, _)| rows);
    let after = after.map(|time| format!("r[{field:?}] > {time} and ")).unwrap_or_default();
    format!(
        "{rows}\n|> filter(fn: (r) => {after}r[{field:?}] <= {last}) \
         |> map(fn: (r) => ({{r with {COUNT_COLUMN}: 1}})) |> sum(column: {COUNT_COLUMN:?}) \
         |> group() |> sum(column: {COUNT_COLUMN:?})"
    )
}

pub(super) fn count(body: &[u8]) -> Option<u64> {
    let mut reader = csv::ReaderBuilder::new().comment(Some(b'#')).from_reader(body);
    let column = reader.headers().ok()?.iter().position(|name| name == COUNT_COLUMN)?;
    reader.records().next()?.ok()?.get(column)?.parse().ok()
}

impl Line {
    fn named(&self) -> impl Iterator<Item = (&str, &str)> {
        self.header.names.iter().zip(&self.cells).skip(1)
    }

    fn text(&self, column: &str) -> Option<&str> {
        self.named().find(|(name, _)| *name == column).map(|(_, cell)| cell)
    }

    /// Flux writes each newline within a string as CR LF, like the end of a CSV line.
    fn restore_newlines(&mut self) {
        if self.cells.as_slice().contains("\r\n") {
            self.cells = self.cells.iter().map(|cell| cell.replace("\r\n", "\n")).collect();
        }
    }

    /// A query that fails after its first rows ends with a table of errors.
    fn check(&self) -> Result<(), SourceError> {
        let seen = self.cells.len();
        let expected = self.header.names.len();
        if self.header.names.get(1) == Some("error") {
            Err(bad_reply(format_args!("the query failed: {}", &self.cells[1])))
        } else if seen != expected {
            Err(bad_reply(format_args!("a CSV line has {seen} cells, expected {expected}")))
        } else {
            Ok(())
        }
    }
}

impl Record for Line {
    fn whole(&self, plan: &InfluxPlan) -> Vec<u8> {
        let mut row = Map::new();
        for (index, (name, cell)) in self.named().enumerate() {
            if plan.include_metadata || matches!(name, "_time" | "_value") {
                row.insert(name.to_owned(), typed(cell, self.header.types.get(index + 1)));
            }
        }
        let text = |column| self.text(column).unwrap_or_default();
        let payload = json!({
            "measurement": text("_measurement"),
            "field": text("_field"),
            "timestamp": text("_time"),
            "value": row.get("_value"),
            "row": row,
        });
        payload.to_string().into_bytes()
    }

    fn cell(&self, column: &str, _: CellFormat) -> Option<String> {
        self.text(column).map(str::to_owned)
    }
}

/// A cell as JSON. What JSON has no number for, such as `NaN`, stays text.
fn typed(cell: &str, datatype: Option<&str>) -> Value {
    let value = match datatype {
        _ if cell.is_empty() => Some(Value::Null),
        Some("boolean") => cell.parse().ok().map(Value::Bool),
        Some("long" | "unsignedLong" | "double") => {
            // The JSON parser can change the last digit of a float.
            let whole = cell.parse::<Number>().ok().filter(|number| !number.is_f64());
            whole.or_else(|| Number::from_f64(cell.parse().ok()?)).map(Value::Number)
        }
        _ => None,
    };
    value.unwrap_or_else(|| cell.into())
}
