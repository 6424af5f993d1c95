//! The `Dialect` trait, which hides the differences between the servers that can be polled. A
//! dialect builds the requests for a page of rows and for a count of rows, and parses their
//! replies.

use std::collections::VecDeque;
use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::io::{Answer, Query};
use crate::fanout::writer::PayloadDefect;
use crate::ingest::cursor::Entry;
use crate::ingest::source::SourceError;
use crate::status::reason::{self, Reason};
use crate::time::Timestamp;

/// The characters of a server's text that an error quotes.
const MAX_QUOTED: usize = 400;

/// The protocol of one kind of server.
pub(super) trait Dialect: Send {
    /// The request for the rows that follow `span.after`.
    fn query(&self, span: &Span) -> Query;

    /// Reads the reply to that request. A row for which `is_sent` holds gets no payload.
    fn page(&mut self, span: &Span, body: &[u8], is_sent: IsSent<'_>) -> Result<Page, SourceError>;

    /// Makes the next request cover a shorter time than this one. False if it cannot.
    fn narrow(&mut self, _: &Span) -> bool {
        false
    }

    /// Makes the next request sort by fewer keys than this one. False if it cannot.
    fn simplify_sort(&mut self) -> bool {
        false
    }

    /// The request that counts the rows later than `after`, up to and including `last`.
    fn count_query(&self, after: Option<Timestamp>, last: Timestamp) -> Query;

    /// Reads the reply to that request.
    fn count(&self, body: &[u8]) -> Option<u64>;

    /// The cause of a refusal with this body, if it is known.
    fn cause(&self, refusal: &str) -> Option<Cause>;
}

pub(super) type IsSent<'a> = &'a dyn Fn(&Entry) -> bool;

/// Why a server refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    TooManyRows,
    TooLongRange,
    UnsupportedSort,
    /// Only an operator can help, with this advice.
    Settings(&'static str),
}

/// The place behind a group of rows that sort equally, and that come in any order.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Place {
    pub time: Timestamp,
    /// A hash of the order among rows of one time, and the group's sort values in it. `None` behind
    /// all rows of `time`.
    pub within: Option<(u64, String)>,
}

impl Place {
    pub fn behind(time: Timestamp) -> Place {
        Place { time, within: None }
    }
}

/// The rows that one request asks for.
#[derive(Clone, Debug)]
pub(super) struct Span {
    /// `None` at the start.
    pub after: Option<Place>,
    /// Later rows are left for a later page.
    pub until: Timestamp,
    pub limit: usize,
    /// A page ends once its new rows take this much memory.
    pub bytes: u64,
}

impl Span {
    pub fn after_time(&self) -> Option<Timestamp> {
        self.after.as_ref().map(|place| place.time)
    }
}

/// The rows of one reply, in order. The last group may be incomplete.
#[derive(Default)]
pub(super) struct Page {
    pub rows: VecDeque<Row>,
    /// The memory that the rows take.
    pub bytes: u64,
    /// Upstream may have more rows up to [`Span::until`].
    pub has_more: bool,
    /// How many rows of this reply the next request returns again. They count toward its limit.
    pub repeated: usize,
    /// The request ended at this time, and the page has every row up to it.
    pub window_end: Option<Timestamp>,
    /// The part of `bytes` that new rows take. The others could fill a page without progress.
    new_bytes: u64,
}

pub(super) struct Row {
    /// A hash of the row's identity and content.
    pub id: u128,
    /// Its value is the row's time.
    pub entry: Entry,
    /// Set in the last row of a complete group.
    pub closes: Option<Place>,
    /// Or what is wrong with the row. `None` if the row was sent before.
    pub payload: Option<Result<Vec<u8>, BadRow>>,
}

/// A row that gives no payload.
#[derive(Debug)]
pub(super) struct BadRow {
    pub reason: Reason,
    pub why: String,
    /// Set if the row can become a dead letter instead of stopping the source.
    pub defect: Option<PayloadDefect>,
}

impl From<BadRow> for SourceError {
    fn from(row: BadRow) -> SourceError {
        SourceError::BadMessage(row.reason, row.why)
    }
}

impl Page {
    pub fn new(has_more: bool, repeated: usize) -> Page {
        Page { has_more, repeated, ..Page::default() }
    }

    /// Adds a row. Returns false if the page must end with it.
    pub fn push(&mut self, row: Row, span: &Span) -> bool {
        let payload = row.payload.iter().flatten().map(Vec::len).sum::<usize>();
        let within = row.closes.as_ref().and_then(|place| place.within.as_ref());
        let bytes = (size_of::<Row>() + payload + within.map_or(0, |it| it.1.len())) as u64;
        self.bytes += bytes;
        self.new_bytes += if row.payload.is_some() { bytes } else { 0 };
        let has_room = self.new_bytes < span.bytes && !matches!(row.payload, Some(Err(_)));
        self.rows.push_back(row);
        if !has_room {
            self.has_more = true;
            self.window_end = None;
        }
        has_room
    }

    pub fn has_new_rows(&self) -> bool {
        self.rows.iter().any(|row| row.payload.is_some())
    }
}

/// The body of an answer, or the failure to retry.
pub(super) fn body_of(dialect: &dyn Dialect, answer: Answer) -> Result<Vec<u8>, SourceError> {
    let (status, text) = match answer {
        Answer::Body(body) => return Ok(body),
        Answer::TooLarge => return Err(bad_reply("the reply exceeds max_reply_bytes")),
        Answer::Failed(why) => return Err(SourceError::Retry(reason::SERVER_UNREACHABLE, why)),
        Answer::Refused(status, text) => (status, text),
    };
    let (reason, remedy) = match (status, dialect.cause(&text)) {
        (401 | 403, _) => (reason::LOGIN_REFUSED, ""),
        (300..=399, _) => (reason::QUERY_FAILED, "redirects are not followed, so correct url"),
        (_, Some(Cause::Settings(remedy))) => (reason::QUERY_FAILED, remedy),
        (_, Some(Cause::TooLongRange)) => (
            reason::QUERY_FAILED,
            "to be read in windows, the query must have the condition time > '$cursor'",
        ),
        _ => (reason::QUERY_FAILED, ""),
    };
    let remedy = if remedy.is_empty() { String::new() } else { format!(" ({remedy})") };
    Err(SourceError::Retry(reason, format!("HTTP status {status}{remedy}: {}", quoted(&text))))
}

/// A reply that is incomplete or malformed. None of its rows is used.
pub(super) fn bad_reply(what: impl Display) -> SourceError {
    SourceError::Retry(reason::QUERY_FAILED, quoted(&what.to_string()))
}

/// The start of a server's text, on one line.
pub(super) fn quoted(text: &str) -> String {
    text.trim().chars().take(MAX_QUOTED).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// A position, for operators.
pub(super) fn shown(time: Option<Timestamp>) -> String {
    time.map_or_else(|| "start".to_owned(), |time| time.to_string())
}
