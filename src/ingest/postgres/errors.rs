//! Decides whether a Postgres source retries or stops after a finding or a connection error.

use super::finding::{Finding, Level};
use super::fix::Fix;
use crate::config::{Risk, TableName};
use crate::fanout::route::{RouteError, WRITTEN_RULES};
use crate::ingest::pg_io::PgConnError;
use crate::ingest::source::SourceError;
use crate::pg_wire::{Lsn, ServerError};
use crate::status::advice::toml_text;
use crate::status::reason::{self, Reason};

/// Part of the error with which a polling source rolls back rows that a trigger has rewritten.
pub(crate) const REWRITTEN: &str = "tidegate_rewritten";

/// A finding that prevents streaming. One that needs an operator becomes a reason of its own.
pub(crate) fn refused(finding: Finding) -> SourceError {
    if finding.level == Level::Wait {
        return SourceError::of(SourceError::Retry, finding.problem(reason::CAPTURE_WAITING));
    }
    let reason = Reason { code: finding.code, ..reason::CAPTURE_REFUSED };
    SourceError::of(SourceError::Fatal, finding.problem(reason))
}

/// A table has lost a column that routing reads.
pub(crate) fn unroutable(schema: &str, name: &str, error: &RouteError) -> SourceError {
    let table = toml_text(&TableName { schema: schema.into(), name: name.into() }.to_string());
    let cause = "rows that were written without the column stay without it";
    // An entry in `by_table` does not help, because the written rules are tried before it.
    let fix = Fix::setting(match error.key == WRITTEN_RULES {
        true => format!(
            "{cause}: remove the column from the rules, or put a rule for the table above them"
        ),
        false => format!(
            "{cause}: give them a destination with `{table} = <default>` in \
             [sources.<source>.routing.by_table]"
        ),
    });
    let fix = fix.or("change the routing");
    let problem = fix.problem(reason::ROUTING_COLUMN_MISSING, error.to_string());
    SourceError::of(SourceError::BadMessage, problem)
}

/// The error for a `row` whose `column` has text that is not UTF-8. A change in the WAL keeps its
/// bytes, so correcting the table helps only if the row `is_queried`.
#[cold]
pub(crate) fn invalid_text_error(row: &str, column: &str, is_queried: bool) -> SourceError {
    let found = format!(
        "column {column:?} of {row} has bytes that are not in the encoding UTF-8, and would arrive \
         as U+FFFD"
    );
    let mut fix = Fix::default();
    if is_queried {
        fix = Fix::sql("convert the column's values to UTF-8");
    }
    let fix = fix
        .or(Fix::setting("add the column to `exclude_columns` in [sources.<source>]"))
        .or(Fix::setting(Risk::InvalidText.acceptance()));
    let finding = Finding::refusal(Risk::InvalidText.code(), found, "", fix);
    let reason = Reason { code: finding.code, ..reason::CAPTURE_REFUSED };
    SourceError::of(SourceError::BadMessage, finding.problem(reason))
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

/// The finding for a login that was refused because the server is full, starting or stopping, not
/// because of the credentials.
pub(crate) fn of_passing_login(address: &str, error: &ServerError) -> Finding {
    Finding::of_error(&format!("login to {address}"), error)
}

/// The error for a row that does not match its description.
pub(crate) fn protocol(error: impl ToString) -> SourceError {
    SourceError::Retry(reason::UPSTREAM_PROTOCOL, error.to_string())
}
