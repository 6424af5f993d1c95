//! What differs between polled servers: the request for a page, its rows, and the cursor.

use std::collections::VecDeque;
use std::fmt::Display;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::io::{Answer, Query};
use crate::ingest::source::{CheckpointFormat, SourceError};
use crate::status::reason::{self, Reason};
use crate::time::Timestamp;

/// The characters of a server's text that an error quotes.
const MAX_QUOTED: usize = 400;

/// The protocol of one kind of server.
pub(super) trait Dialect: Send + 'static {
    const FORMAT: CheckpointFormat;
    /// The checkpoint: which rows have been read.
    type Cursor: Clone + Default + Display + Serialize + DeserializeOwned + Send;
    /// The place of one row in the order.
    type Key: Send;

    /// The request for the rows that follow `cursor`.
    fn query(&self, cursor: &Self::Cursor, bounds: Bounds) -> Query;

    /// Reads the reply to that request. It may restate the cursor, but not move it past a new row.
    fn page(
        &mut self,
        cursor: &mut Self::Cursor,
        bounds: Bounds,
        body: &[u8],
    ) -> Result<Page<Self::Key>, SourceError>;

    /// Moves the cursor past the next row of a page.
    fn advance(&self, cursor: &mut Self::Cursor, key: Self::Key);

    /// Advice for a refusal with this body, if its cause is known.
    fn remedy(_: &str) -> Option<&'static str> {
        None
    }
}

/// The limits of one page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// The new rows to ask for.
    pub size: u32,
    /// Later rows are left for a later page.
    pub until: Timestamp,
    /// A page ends once its rows take this much memory.
    pub bytes: u64,
}

/// The new rows of one reply, in order.
pub(super) struct Page<K> {
    pub rows: VecDeque<Row<K>>,
    /// The memory that the rows take.
    pub bytes: u64,
    /// Upstream may have more rows up to [`Bounds::until`].
    pub has_more: bool,
}

pub(super) struct Row<K> {
    pub key: K,
    /// A hash of the row's identity and content.
    pub id: u128,
    pub time: Option<Timestamp>,
    /// Or why the source stops at this row.
    pub payload: Result<Vec<u8>, (Reason, String)>,
}

impl<K> Page<K> {
    pub fn new(has_more: bool) -> Page<K> {
        Page { rows: VecDeque::new(), bytes: 0, has_more }
    }

    /// Adds a row. Returns false if the page must end with it.
    pub fn push(&mut self, row: Row<K>, bounds: Bounds) -> bool {
        self.bytes += (size_of::<Row<K>>() + row.payload.as_ref().map_or(0, Vec::len)) as u64;
        let has_room = row.payload.is_ok() && self.bytes < bounds.bytes;
        self.rows.push_back(row);
        self.has_more |= !has_room;
        has_room
    }
}

/// The body of an answer, `None` if it is too large, or the failure to retry.
pub(super) fn body_of<D: Dialect>(answer: Answer) -> Result<Option<Vec<u8>>, SourceError> {
    let (status, text) = match answer {
        Answer::Body(body) => return Ok(Some(body)),
        Answer::TooLarge => return Ok(None),
        Answer::Failed(why) => return Err(SourceError::Retry(reason::SERVER_UNREACHABLE, why)),
        Answer::Refused(status, text) => (status, text),
    };
    let (reason, remedy) = match status {
        401 | 403 => (reason::LOGIN_REFUSED, None),
        300..=399 => (reason::QUERY_FAILED, Some("redirects are not followed, so correct url")),
        _ => (reason::QUERY_FAILED, D::remedy(&text)),
    };
    let remedy = remedy.map(|it| format!(" ({it})")).unwrap_or_default();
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
