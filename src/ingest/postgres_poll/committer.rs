//! Deletes rows, or marks them as processed, once a saved checkpoint lists them as delivered. It
//! handles one table after another.
//!
//! It uses its own Postgres session, because back-pressure can block the session that reads.

use super::settings::SessionSettings;
use super::sql;
use super::table::PolledTableState;
use crate::config::PollPlan;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::{PgConnError, PgConnId, PgEvent};
use crate::ingest::pg_session::Session;
use crate::ingest::postgres::errors::REWRITTEN;
use crate::pg_wire::ServerError;
use crate::pg_wire::query::Rows;

/// The index of a table and the journal offset that its statement covers.
type CommitStatement = (usize, u64);

/// A commit in progress.
#[derive(Default)]
struct CommitRound {
    next_table: usize,
    /// The first failure. The other tables are still committed.
    error: Option<String>,
}

/// The commits of one source.
pub(super) struct Committer {
    session: Session<CommitStatement>,
    round: Option<CommitRound>,
    /// The failure of the last commit, which is logged when it changes.
    failure: Option<String>,
}

impl Committer {
    pub fn new(conn: PgConnId) -> Committer {
        Committer { session: Session::new(conn), round: None, failure: None }
    }

    pub fn begin(&mut self) {
        self.round = Some(CommitRound::default());
    }

    /// Drops the commit in progress, which the feed repeats.
    pub fn stop(&mut self, cx: &mut SourceCtx<'_>) {
        self.round = None;
        self.session.close(cx);
    }

    /// Sends the next statements, or reports the outcome. A source that `is_reading` will describe
    /// its tables, and keeps this session open.
    pub fn advance(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (plan, settings): (&PollPlan, &SessionSettings),
        tables: &[PolledTableState],
        is_reading: bool,
    ) {
        let Some(round) = &mut self.round else { return };
        while let Some(table) = tables.get(round.next_table) {
            if self.session.unanswered().len() >= settings.requests_at_once() {
                return;
            }
            match (table.progress.committable(), &table.layout) {
                (None, _) => {}
                (Some(_), None) if is_reading && table.error.is_none() => return,
                (Some(_), None) => {
                    let error = format!(
                        "rows of {} cannot be deleted or marked until the table can be read",
                        table.name
                    );
                    round.error.get_or_insert(error);
                }
                (Some(_), Some(_)) if !self.session.is_up() => {
                    return self.session.dial(cx, &plan.postgres, false);
                }
                (Some((versions, until)), Some(layout)) => {
                    let purpose = (round.next_table, until);
                    let messages = sql::encode(layout, &sql::commit(layout, versions));
                    self.session.extended_query(cx, purpose, settings.extended(&messages));
                }
            }
            round.next_table += 1;
        }
        if self.session.outstanding().is_some() {
            return;
        }
        let failure = round.error.take();
        self.finish(cx, failure);
        if !is_reading {
            self.session.close(cx);
        }
    }

    fn finish(&mut self, cx: &mut SourceCtx<'_>, failure: Option<String>) {
        if let Some(new) = failure.as_ref().filter(|_| failure != self.failure) {
            cx.warn(format!("the commit failed and is retried: {new}"));
        }
        self.round = None;
        self.failure = failure.clone();
        cx.request(Action::Committed(failure.map_or(Ok(()), Err)));
    }

    pub fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        tables: &mut [PolledTableState],
        event: PgEvent,
    ) {
        match event {
            PgEvent::Down(cause) => {
                self.session.handle_down();
                if self.round.take_if(|_| cause != PgConnError::Closed).is_some() {
                    self.finish(cx, Some(format!("rows are not committed: {cause}")));
                }
            }
            _ if self.session.is_closed() => {}
            PgEvent::Up(server) => self.session.handle_up(server),
            PgEvent::Answer(answer) => {
                let Some((index, until)) = self.session.answered() else { return };
                let table = &mut tables[index];
                match (outcome(answer), &mut self.round) {
                    (Ok(()), _) => {
                        table.progress.trim(until);
                        cx.request(Action::Save);
                    }
                    (Err(why), Some(CommitRound { error: error @ None, .. })) => {
                        let name = &table.name;
                        *error = Some(format!("rows of {name} are not deleted or marked: {why}"));
                    }
                    (Err(_), _) => {}
                }
            }
            _ => {}
        }
    }
}

/// Rows that stay without an error would be sent again for ever, so that is a failure too.
fn outcome(answer: Result<Vec<Rows>, ServerError>) -> Result<(), String> {
    let answer = answer.map_err(|error| match error.server_text().contains(REWRITTEN) {
        true => "a trigger or rule rewrote a row and left it \
            undeleted or unprocessed, so the statement was rolled back"
            .to_owned(),
        false => error.to_string(),
    })?;
    match answer.last().and_then(|count| count.rows.first()?.first()?.as_deref()) {
        Some("0") => Ok(()),
        left => Err(format!(
            "the statement left {} of them; see the table's triggers, rules and row-level security",
            left.unwrap_or("some")
        )),
    }
}
