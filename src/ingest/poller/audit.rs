//! Detects rows that a polling source has missed because they appeared too late. From time to time
//! it asks the server to count the rows behind the cursor, and reports in the status if there are
//! more than were read.

use std::time::Duration;

use super::dialect::{Cause, Dialect, Place, body_of};
use super::io::{Answer, Query};
use crate::ingest::cursor::Cursor;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::status::outcomes::MessageOutcome;
use crate::status::reason;
use crate::time::Millis;

/// How long status shows that rows were missed.
const SHOWN_FOR: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Audit {
    /// The count to request before the next pass.
    pub query: Option<Query>,
    /// The last count has failed, which is in the log.
    is_failing: bool,
    /// When rows were last found missing, and how many since the start.
    missed: Option<(Millis, u64)>,
}

impl Audit {
    /// Prepares a count if one is due.
    pub fn prepare(&mut self, now: Millis, cursor: &mut Cursor<Place>, dialect: &dyn Dialect) {
        let range = cursor.count_range(now);
        let range = range.map(|(after, last)| (after.map(|it| it.time), last.time));
        self.query = range.map(|(after, last)| dialect.count_query(after, last));
    }

    /// A failure does not stop reading.
    pub fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        cursor: &mut Cursor<Place>,
        dialect: &dyn Dialect,
        answer: Answer,
    ) {
        if let Answer::Refused(_, text) = &answer
            && dialect.cause(text) == Some(Cause::TooLongRange)
        {
            return cursor.restart_count();
        }
        let counted = body_of(dialect, answer).map(|body| dialect.count(&body));
        let was_failing = std::mem::replace(&mut self.is_failing, !matches!(counted, Ok(Some(_))));
        let text = match counted.map(|rows| rows.map(|rows| cursor.handle_count(rows))) {
            Ok(Some(0)) => return,
            Ok(Some(rows)) => {
                self.missed = Some((cx.now.mono, self.missed.map_or(0, |it| it.1) + rows));
                cx.record((MessageOutcome::Lost, reason::ROWS_MISSED.code), rows, &describe(rows));
                cx.request(Action::CountError(describe(rows)));
                self.report(cx);
                format!("{}: {}", reason::ROWS_MISSED.code, describe(rows))
            }
            _ if was_failing => return,
            Err(SourceError::Retry(_, why)) => format!("missed rows cannot be counted: {why}"),
            _ => "missed rows cannot be counted: the reply has no count".to_owned(),
        };
        cx.request(Action::Log { is_warning: true, text });
    }

    /// Shows the condition of a source whose last request has succeeded.
    pub fn report(&self, cx: &mut SourceCtx<'_>) {
        cx.request(match self.missed.filter(|(at, _)| cx.now.mono.since(*at) < SHOWN_FOR) {
            Some((_, rows)) => Action::Report(reason::ROWS_MISSED, describe(rows)),
            None => Action::Report(reason::RUNNING, String::new()),
        });
    }
}

fn describe(rows: u64) -> String {
    format!("{rows} rows appeared behind the cursor, and were not sent")
}
