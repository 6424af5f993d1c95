//! Polls InfluxDB 2 and InfluxDB 3 through their query APIs.
//!
//! The user's query orders rows only by time, so rows with the same time may arrive in any order.
//! To know which of them were already sent, the source identifies each row by a hash of its cells.
//!
//! If the server refuses to scan a long time range, the source adds an end time to the query. This
//! window is halved after each refusal, and doubled after it has been read successfully.
//!
//! InfluxDB 3 Core refuses more than about three days of data. Rows with the same time must fit
//! into one reply together with the next row of each series, or the source stops.

mod flux;
mod sql;

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::utf8_percent_encode;
use serde::de::IgnoredAny;
use serde_json::json;
use twox_hash::XxHash3_128;

use super::dialect::{BadRow, Cause, Dialect, IsSent, Page, Place, Row, Span, quoted};
use super::io::{ENCODED, Query};
use crate::config::{CellFormat, InfluxPlan, InfluxVersion};
use crate::fanout::writer::PayloadDefect;
use crate::ingest::cursor::Entry;
use crate::ingest::source::SourceError;
use crate::status::reason;
use crate::time::Timestamp;

/// The most rows with one time. Their hashes take less than half of the largest checkpoint.
pub(super) const MAX_TIES: usize = 50_000;
/// A window is not narrowed below one second.
const MIN_WINDOW: i64 = 1_000_000_000;
/// The column in which a count is returned.
const COUNT_COLUMN: &str = "tidegate_rows";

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
    /// See [`Saved::imported`](super::checkpoint::Saved::imported).
    imported: Option<(Timestamp, u32)>,
    /// The query has returned a row at `$cursor` itself.
    is_inclusive: bool,
    /// The nanoseconds that one query covers, once the server has refused more.
    window: Option<i64>,
}

impl Influx {
    pub fn new(plan: &InfluxPlan, imported: Option<(Timestamp, u32)>) -> Influx {
        Influx { plan: plan.clone(), imported, is_inclusive: false, window: None }
    }

    /// The value of `$cursor` for the rows later than `after`.
    fn cursor(&self, after: Option<Timestamp>) -> Timestamp {
        // A window function such as `lag` needs the last row again.
        let step = if self.plan.query.is_aggregate { -1 } else { self.is_inclusive.into() };
        let next = |time: Timestamp| Timestamp(time.0.saturating_add(step));
        after.map_or(self.plan.initial_offset, next)
    }

    /// The last time of the window, if the query gets one.
    fn window_end(&self, span: &Span) -> Option<Timestamp> {
        let start = self.cursor(span.after_time());
        let end = Timestamp(start.0.saturating_add(self.window?)).min(span.until);
        (end > start).then_some(end)
    }

    fn request(&self, query: &str) -> Query {
        let (path, accept, body) = match self.plan.version {
            InfluxVersion::V2 => {
                let path =
                    format!("/api/v2/query?org={}", utf8_percent_encode(&self.plan.scope, ENCODED));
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

    /// A page without rows yet, the last time that belongs into it, and the reply's horizon.
    fn extent<R>(
        &mut self,
        span: &Span,
        points: &[Point<R>],
    ) -> Result<(Page, Timestamp, Option<Timestamp>), SourceError> {
        let limit = if self.plan.query.is_limited { span.limit } else { usize::MAX };
        let after = span.after_time();
        let end = self.window_end(span).unwrap_or(span.until);
        let horizon = Influx::horizon(points, limit)?.filter(|horizon| *horizon <= end);
        // The limit may apply to each table, so the one that repeats most counts.
        let is_repeated = |it: &&Point<R>| Some(it.time) <= after || Some(it.time) == horizon;
        let tables = points.chunk_by(|one, other| one.table == other.table);
        let repeated = tables.map(|table| table.iter().filter(is_repeated).count()).max();
        let mut page = Page::new(horizon.is_some() || end < span.until, repeated.unwrap_or(0));
        if horizon.is_none() && end < span.until {
            page.window_end = Some(end);
            self.window = self.window.map(|window| window.saturating_mul(2));
        }
        let cursor = self.cursor(after);
        // The time of an aggregate says nothing about the points that it was computed from.
        self.is_inclusive |=
            !self.plan.query.is_aggregate && points.iter().any(|point| point.time == cursor);
        Ok((page, horizon.unwrap_or(end), horizon))
    }

    /// The rows of a reply that follow the cursor, and before which no row can be missing.
    fn select<R: Record>(
        &mut self,
        span: &Span,
        mut points: Vec<Point<R>>,
        is_sent: IsSent<'_>,
    ) -> Result<Page, SourceError> {
        let (mut page, last, horizon) = self.extent(span, &points)?;
        points.retain(|point| Some(point.time) > span.after_time() && point.time <= last);
        points.sort_by_key(|point| point.time);
        number_duplicates(&mut points);
        for group in points.chunk_by(|one, other| one.time == other.time) {
            let time = group[0].time;
            // If upstream has more rows than were imported, it is unknown which, so all are sent.
            let is_imported =
                self.imported.is_some_and(|(at, rows)| at == time && group.len() <= rows as usize);
            for (number, point) in (1..).zip(group) {
                let entry = Entry { value: time.0, id: point.hash as u64, version: 0 };
                let payload = if number > MAX_TIES {
                    let advice = "divide the query among several sources";
                    let detail =
                        format!("more than {MAX_TIES} rows have the time {time}; {advice}");
                    Some(Err(BadRow {
                        reason: reason::UPSTREAM_UNSUITED,
                        why: detail,
                        defect: None,
                    }))
                } else {
                    let is_new = !is_imported && !is_sent(&entry);
                    is_new.then(|| self.payload(&point.record, time))
                };
                let is_last = number == group.len() && Some(time) != horizon;
                let closes = is_last.then(|| Place::behind(time));
                if !page.push(Row { id: point.hash, entry, closes, payload }, span) {
                    return Ok(page);
                }
            }
        }
        Ok(page)
    }

    fn payload(&self, record: &impl Record, time: Timestamp) -> Result<Vec<u8>, BadRow> {
        let Some(column) = &self.plan.payload_column else { return Ok(record.whole(&self.plan)) };
        let format = self.plan.payload_format;
        let bad_row = |why: String, defect| BadRow {
            reason: reason::PAYLOAD_COLUMN,
            why: format!("a row at {time} {why}"),
            defect: Some(defect),
        };
        let lacks = || bad_row(format!("lacks column {column:?}"), PayloadDefect::Missing);
        let text = record.cell(column, format).ok_or_else(lacks)?;
        let refuse = |form| {
            let why = format!("has a value in column {column:?} that is not {form}");
            bad_row(why, PayloadDefect::Invalid(text.clone().into_bytes()))
        };
        match format {
            CellFormat::Base64 => STANDARD.decode(&text).map_err(|_| refuse("base64")),
            CellFormat::Json if !text.is_empty() && !is_json(&text) => Err(refuse("JSON")),
            CellFormat::Json | CellFormat::Text => Ok(text.into_bytes()),
        }
    }
}

impl Dialect for Influx {
    fn query(&self, span: &Span) -> Query {
        let cursor = self.cursor(span.after_time());
        self.request(&self.plan.query.render(cursor, self.window_end(span), span.limit))
    }

    fn page(&mut self, span: &Span, body: &[u8], is_sent: IsSent<'_>) -> Result<Page, SourceError> {
        let field = &self.plan.cursor_field;
        match self.plan.version {
            InfluxVersion::V2 => {
                let points = flux::parse(body, field)?;
                self.select(span, points, is_sent)
            }
            InfluxVersion::V3 => {
                let points = sql::parse(body, field)?;
                self.select(span, points, is_sent)
            }
        }
    }

    fn narrow(&mut self, span: &Span) -> bool {
        let end = self.window_end(span).unwrap_or(span.until);
        let half = end.0.saturating_sub(self.cursor(span.after_time()).0) / 2;
        let can_narrow = self.plan.query.can_end() && half >= MIN_WINDOW;
        if can_narrow {
            self.window = Some(half);
        }
        can_narrow
    }

    fn count_query(&self, after: Option<Timestamp>, last: Timestamp) -> Query {
        let rows = self.plan.query.render(self.cursor(after), Some(last), i32::MAX as usize);
        let count = match self.plan.version {
            InfluxVersion::V2 => flux::count_query,
            InfluxVersion::V3 => sql::count_query,
        };
        self.request(&count(&rows, &self.plan.cursor_field, after, last))
    }

    fn count(&self, body: &[u8]) -> Option<u64> {
        match self.plan.version {
            InfluxVersion::V2 => flux::count(body),
            InfluxVersion::V3 => sql::count(body),
        }
    }

    fn cause(&self, refusal: &str) -> Option<Cause> {
        refusal.contains("file limit").then_some(Cause::TooLongRange)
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
