//! The query APIs of InfluxDB 2 and 3.
//!
//! The user's query orders rows by time alone, so rows with equal times come in any order. The
//! cursor therefore holds a time and the hashes of the rows at that time that were read. Each query
//! starts one nanosecond earlier, which includes them whether it compares with `>` or `>=`, and its
//! limit is raised by their number.

mod flux;
mod sql;

use std::collections::{BTreeSet, HashMap};
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;
use twox_hash::XxHash3_128;

use super::dialect::{Bounds, Dialect, Page, Row, quoted};
use super::io::{NAME_SIGNS, Query, percent_encoded};
use crate::config::{CellFormat, InfluxPlan, InfluxVersion};
use crate::ingest::source::{CheckpointFormat, SourceError};
use crate::status::reason;
use crate::time::Timestamp;

/// The most rows with one time. Their hashes take half of the largest checkpoint.
pub(super) const MAX_TIES: usize = 50_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Cursor {
    /// Every earlier row is read. `None` at `initial_offset`.
    pub time: Option<Timestamp>,
    /// The hashes of the rows at `time` that are read.
    pub ties: BTreeSet<u64>,
    /// The rows at `time` that Iggy's connector has read, which saves only their number.
    pub imported: u32,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time {
            Some(time) => time.fmt(f),
            None => f.write_str("start"),
        }
    }
}

/// One row of a reply.
struct Point<R> {
    /// The table of the reply that holds it. Flux applies a limit to each table.
    table: usize,
    time: Timestamp,
    /// A hash of the cells that are the same in every reply.
    hash: u128,
    record: R,
}

/// The cells of a row.
trait Record {
    /// The payload of a source without `payload_column`.
    fn whole(&self, plan: &InfluxPlan) -> Vec<u8>;

    /// The text of a cell, if the row has it. For [`CellFormat::Json`] it should be JSON.
    fn cell(&self, column: &str, format: CellFormat) -> Option<String>;
}

pub(super) struct Influx {
    plan: InfluxPlan,
    /// Room in the limit for rows before the cursor, which some queries return.
    overlap: usize,
}

impl Influx {
    pub fn new(plan: &InfluxPlan) -> Influx {
        Influx { plan: plan.clone(), overlap: 0 }
    }

    fn limit(&self, cursor: &Cursor, bounds: Bounds) -> usize {
        bounds.size as usize + cursor.ties.len() + cursor.imported as usize + self.overlap
    }

    /// The time up to which the reply has every row, if a table may have been cut at the limit.
    /// Rows at that very time may be missing.
    fn horizon<R>(points: &[Point<R>], limit: usize) -> Result<Option<Timestamp>, SourceError> {
        let mut horizons = Vec::new();
        for table in points.chunk_by(|one, other| one.table == other.table) {
            let Some(last) = table.get(limit - 1) else { continue };
            if !table.is_sorted_by_key(|point| point.time) {
                let detail = "the rows of a full page are not in ascending order of cursor_field, \
                              so some would be skipped; sort by it before the limit of the query";
                return Err(SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail.into()));
            }
            horizons.push(last.time);
        }
        Ok(horizons.into_iter().min())
    }

    /// The rows of a reply that follow the cursor, and before which no row can be missing.
    fn select<R: Record>(
        &mut self,
        cursor: &mut Cursor,
        bounds: Bounds,
        mut points: Vec<Point<R>>,
    ) -> Result<Page<(Timestamp, u64)>, SourceError> {
        let limit = if self.plan.is_limited { self.limit(cursor, bounds) } else { usize::MAX };
        let horizon = Influx::horizon(&points, limit)?;
        let end = horizon.map_or(bounds.until, |horizon| horizon.min(bounds.until));
        let mut page = Page::new(horizon.is_some_and(|horizon| horizon <= bounds.until));
        let all = points.len();
        points.retain(|point| Some(point.time) >= cursor.time);
        self.overlap = 2 * (all - points.len());
        points.sort_by_key(|point| point.time);
        number_duplicates(&mut points);
        if cursor.imported > 0 && !resolve_import(cursor, &points, horizon) {
            return Ok(page);
        }
        let mut ties = (cursor.time, cursor.ties.len());
        for Point { time, hash, record, .. } in points.into_iter().take_while(|it| it.time <= end) {
            if Some(time) == cursor.time && cursor.ties.contains(&(hash as u64)) {
                continue;
            }
            ties = (Some(time), if ties.0 == Some(time) { ties.1 + 1 } else { 1 });
            let payload = if ties.1 > MAX_TIES {
                let advice = "divide the query among several sources";
                let detail = format!("more than {MAX_TIES} rows have the time {time}; {advice}");
                Err((reason::UPSTREAM_UNSUITED, detail))
            } else {
                let explain = |why| (reason::PAYLOAD_COLUMN, format!("a row at {time} {why}"));
                self.payload(&record).map_err(explain)
            };
            let row = Row { key: (time, hash as u64), id: hash, time: Some(time), payload };
            if !page.push(row, bounds) {
                break;
            }
        }
        Ok(page)
    }

    fn payload(&self, record: &impl Record) -> Result<Vec<u8>, String> {
        let Some(column) = &self.plan.payload_column else { return Ok(record.whole(&self.plan)) };
        let format = self.plan.payload_format;
        let text = record.cell(column, format).ok_or_else(|| format!("lacks column {column:?}"))?;
        let refuse = |form| format!("has a value in column {column:?} that is not {form}");
        match format {
            CellFormat::Base64 => STANDARD.decode(&text).map_err(|_| refuse("base64")),
            CellFormat::Json if !text.is_empty() && !is_json(&text) => Err(refuse("JSON")),
            CellFormat::Json | CellFormat::Text => Ok(text.into_bytes()),
        }
    }
}

impl Dialect for Influx {
    const FORMAT: CheckpointFormat = CheckpointFormat { kind: "influxdb", version: 1 };
    type Cursor = Cursor;
    type Key = (Timestamp, u64);

    fn query(&self, cursor: &Cursor, bounds: Bounds) -> Query {
        let before = cursor.time.map(|time| Timestamp(time.0.saturating_sub(1)));
        let from = before.unwrap_or(self.plan.initial_offset);
        let query = self.plan.render(from, self.limit(cursor, bounds) as u64);
        let (path, accept, body) = match self.plan.version {
            InfluxVersion::V2 => {
                let path =
                    format!("/api/v2/query?org={}", percent_encoded(&self.plan.scope, NAME_SIGNS));
                let dialect = json!({ "annotations": ["datatype", "group", "default"] });
                (path, "application/csv", json!({ "query": query, "dialect": dialect }))
            }
            InfluxVersion::V3 => {
                let body = json!({ "db": self.plan.scope, "q": query, "format": "jsonl" });
                ("/api/v3/query_sql".to_owned(), "application/json", body)
            }
        };
        Query { path, accept, body: body.to_string() }
    }

    fn page(
        &mut self,
        cursor: &mut Cursor,
        bounds: Bounds,
        body: &[u8],
    ) -> Result<Page<Self::Key>, SourceError> {
        match self.plan.version {
            InfluxVersion::V2 => {
                let points = flux::parse(body, &self.plan.cursor_field)?;
                self.select(cursor, bounds, points)
            }
            InfluxVersion::V3 => {
                let points = sql::parse(body, &self.plan.cursor_field)?;
                self.select(cursor, bounds, points)
            }
        }
    }

    fn advance(&self, cursor: &mut Cursor, (time, hash): Self::Key) {
        if cursor.time != Some(time) {
            *cursor = Cursor { time: Some(time), ..Cursor::default() };
        }
        cursor.ties.insert(hash);
    }
}

/// Gives equal rows different hashes. Which of them gets which does not matter.
fn number_duplicates<R>(points: &mut [Point<R>]) {
    let mut counts: HashMap<u128, u128> = HashMap::new();
    for point in points {
        let count = counts.entry(point.hash).or_default();
        point.hash = point.hash.wrapping_add(*count);
        *count += 1;
    }
}

/// Replaces the imported number of ties by their hashes. If upstream has more ties than that, it is
/// unknown which were read, so all are read again. False if this reply cannot tell.
fn resolve_import<R>(cursor: &mut Cursor, sorted: &[Point<R>], horizon: Option<Timestamp>) -> bool {
    let ties = &sorted[..sorted.partition_point(|point| Some(point.time) == cursor.time)];
    if ties.len() <= cursor.imported as usize {
        if horizon.is_some() && horizon <= cursor.time {
            return false;
        }
        cursor.ties = ties.iter().map(|point| point.hash as u64).collect();
    }
    cursor.imported = 0;
    true
}

/// A hash of named cells that does not depend on their order.
fn hash_cells<'a>(cells: impl Iterator<Item = (&'a str, &'a str)>) -> u128 {
    let hash = |(name, value): (&str, &str)| {
        let seed = XxHash3_128::oneshot(name.as_bytes()) as u64;
        XxHash3_128::oneshot_with_seed(seed, value.as_bytes())
    };
    cells.map(hash).fold(0, u128::wrapping_add)
}

/// The time in a row's cell of the cursor column.
fn time_of(cell: Option<&str>, column: &str) -> Result<Timestamp, SourceError> {
    cell.and_then(Timestamp::parse).ok_or_else(|| {
        let seen = cell.map_or("nothing".to_owned(), |cell| format!("{:?}", quoted(cell)));
        let detail = format!(
            "a row has {seen} in column {column:?}, expected {}; correct cursor_field, or select \
             the column in the query",
            Timestamp::EXPECTED
        );
        SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail)
    })
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}
