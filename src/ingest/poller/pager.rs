//! Chooses how many rows each request of a polling source asks for. The page must be small enough
//! for the server to accept it and for the reply to fit `max_reply_bytes`, but large enough to get
//! past rows that sort equally.

use super::dialect::{Cause, Dialect, IsSent, Page, Place, Span, body_of, shown};
use super::io::Answer;
use crate::ingest::source::SourceError;
use crate::status::reason;
use crate::time::Timestamp;

/// The most rows that a request asks for, apart from those of the last reply.
const MAX_SIZE: usize = 10_000;

pub(super) struct Pager {
    pub dialect: Box<dyn Dialect>,
    max_reply_bytes: u64,
    /// [`MAX_SIZE`], or less after a reply that was too large.
    max_size: usize,
    /// See [`Page::repeated`].
    repeated: usize,
    /// The last reply ended within its first group, so a smaller one is of no use.
    is_stuck: bool,
}

impl Pager {
    pub fn new(dialect: Box<dyn Dialect>, max_reply_bytes: u64) -> Pager {
        Pager { dialect, max_reply_bytes, max_size: MAX_SIZE, repeated: 0, is_stuck: false }
    }

    /// The next request, for at most `size` further rows.
    pub fn span(&self, after: Option<Place>, until: Timestamp, size: usize) -> Span {
        let limit = size.min(self.max_size) + self.repeated;
        Span { after, until, limit, bytes: self.max_reply_bytes }
    }

    /// The page of an answer, or `None` if a smaller one must be requested.
    pub fn handle_answer(
        &mut self,
        span: &Span,
        answer: Answer,
        is_sent: IsSent<'_>,
    ) -> Result<Option<Page>, SourceError> {
        let cause = match &answer {
            Answer::Refused(_, text) => self.dialect.cause(text),
            Answer::TooLarge if self.shrink(span) => return Ok(None),
            Answer::TooLarge => return Err(too_large(span)),
            _ => None,
        };
        if cause == Some(Cause::TooManyRows) && self.shrink(span)
            || cause == Some(Cause::TooLongRange) && self.dialect.narrow(span)
            || cause == Some(Cause::UnsupportedSort) && self.dialect.simplify_sort()
        {
            return Ok(None);
        }
        let body = body_of(&*self.dialect, answer)?;
        let page = self.dialect.page(span, &body, is_sent)?;
        if body.len() as u64 <= span.bytes / 2 {
            self.max_size = (self.max_size * 2).min(MAX_SIZE);
        }
        self.repeated = page.repeated;
        self.is_stuck = page.rows.iter().all(|row| row.closes.is_none());
        Ok(Some(page))
    }

    fn shrink(&mut self, span: &Span) -> bool {
        let size = span.limit - self.repeated;
        self.max_size = (size / 2).max(1);
        if size == 1 && self.repeated > 0 && !self.is_stuck {
            self.repeated = 0;
            return true;
        }
        size > 1 || self.dialect.narrow(span)
    }
}

fn too_large(span: &Span) -> SourceError {
    let detail = format!(
        "the smallest useful reply after position {} exceeds max_reply_bytes = {}",
        shown(span.after_time()),
        span.bytes
    );
    SourceError::BadMessage(reason::REPLY_TOO_LARGE, detail)
}
