//! Maps the errors of Postgres and of its stream to the feed's policy: retry, or stop.

use crate::ingest::postgres::columns::redact;
use crate::ingest::postgres::errors::refused;
use crate::ingest::postgres_cdc::StreamError;
use crate::ingest::postgres_cdc::setup::{Poison, StreamFailure, fixes, of_stream_error};
use crate::ingest::source::SourceError;
use crate::pg_wire::{Lsn, ServerError};
use crate::status::reason;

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
