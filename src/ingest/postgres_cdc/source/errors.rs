//! Maps the errors of Postgres and of its stream to the feed's policy: retry, or stop.

use crate::config::TableName;
use crate::fanout::route::RouteError;
use crate::ingest::pg_io::PgConnError;
use crate::ingest::postgres_cdc::StreamError;
use crate::ingest::postgres_cdc::columns::redact;
use crate::ingest::postgres_cdc::setup::{
    Finding, Level, Poison, StreamFailure, fixes, of_passing_login, of_stream_error,
};
use crate::ingest::source::SourceError;
use crate::pg_wire::{Lsn, ServerError};
use crate::status::advice::{toml_text, with_fix};
use crate::status::reason::{self, Reason};

/// A finding that prevents streaming. One that needs an operator becomes a reason of its own.
pub(super) fn refused(finding: Finding) -> SourceError {
    if finding.level == Level::Wait {
        let (reason, detail) = finding.condition(reason::CAPTURE_WAITING);
        return SourceError::Retry(reason, detail);
    }
    let (reason, detail) =
        finding.condition(Reason { code: finding.code, ..reason::CAPTURE_REFUSED });
    SourceError::Fatal(reason, detail)
}

/// A table has lost a column that routing reads.
pub(crate) fn unroutable(schema: &str, name: &str, error: &RouteError) -> SourceError {
    let table = toml_text(&TableName { schema: schema.into(), name: name.into() }.to_string());
    let fix = format!(
        "rows that were written without the column stay without it: give them a destination with \
         `{table} = <default>` in [sources.<source>.routing.by_table]; or change the routing"
    );
    let (reason, detail) = with_fix(reason::ROUTING_COLUMN_MISSING, &error.to_string(), &fix);
    SourceError::BadMessage(reason, detail)
}

/// A session could not be opened, or has ended without a replication error.
pub(crate) fn disconnected(cause: &PgConnError) -> SourceError {
    match (cause, cause.server()) {
        (PgConnError::Login { address, .. }, Some(error)) if !cause.is_final() => {
            refused(of_passing_login(address, error))
        }
        (PgConnError::Login { error, .. }, _) => {
            SourceError::Retry(reason::LOGIN_REFUSED, format!("{cause}; {}", error.advice()))
        }
        (PgConnError::Tls { .. }, _) => SourceError::Retry(reason::TLS_FAILED, cause.to_string()),
        _ => SourceError::Retry(reason::UPSTREAM_UNREACHABLE, cause.to_string()),
    }
}

/// The position in the context of an error that the server raised while it decoded a change.
pub(crate) fn change_lsn(context: &str) -> Option<Lsn> {
    let words = context.lines().last()?.split(|it: char| !it.is_ascii_hexdigit() && it != '/');
    words.rev().find_map(|word| word.parse().ok())
}

/// Narrows the advice to skip WAL down to one transaction: the one that ends at `end`, or else the
/// one with the `change`. Earlier ones are delivered first, since the advice would skip them too.
pub(super) fn skip_one(error: SourceError, end: Option<Lsn>, change: Option<Lsn>) -> SourceError {
    match error {
        SourceError::Fatal(reason, detail) if detail.contains(fixes::SKIP) => {
            let end = end.map(|end| format!("'{end}'")).or(change.map(fixes::end_of_transaction));
            let fix = end.map_or(fixes::SKIP.to_owned(), |end| fixes::skip_to(&end));
            SourceError::BadMessage(reason, detail.replace(fixes::SKIP, &fix))
        }
        other => other,
    }
}

/// Errors of the replication stream. One that recurs at the same position stops the source.
#[derive(Default)]
pub(super) struct StreamErrors {
    poison: Poison,
    /// A type had no binary form, so later streams request text values.
    pub needs_text: bool,
    /// Columns are excluded, so no error may quote a line.
    pub hides_values: bool,
}

impl StreamErrors {
    /// The server has refused START_REPLICATION, or has ended the stream with an error.
    pub fn of_server(&mut self, slot: &str, error: &ServerError, at: Lsn) -> SourceError {
        if let Some(finding) = self.poison.failed(error, at) {
            return refused(finding);
        }
        match of_stream_error(slot, error) {
            StreamFailure::Stop(finding) => refused(finding),
            StreamFailure::Retry(finding) => {
                SourceError::Retry(reason::UPSTREAM_ENDED_STREAM, finding.to_string())
            }
        }
    }

    /// A message of the stream cannot be decoded or accepted.
    pub fn of_message(&mut self, error: &StreamError, at: Lsn) -> SourceError {
        let detail = match self.hides_values {
            true => redact::stream_error(error.clone()).to_string(),
            false => error.to_string(),
        };
        self.needs_text |= matches!(error, StreamError::NoBinaryForm { .. });
        match error {
            _ if error.is_transient() => match self.poison.unreadable(&detail, at) {
                Some(finding) => refused(finding),
                None => SourceError::Retry(reason::UPSTREAM_PROTOCOL, detail),
            },
            _ => SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail),
        }
    }
}
