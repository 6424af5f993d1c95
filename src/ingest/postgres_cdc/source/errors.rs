//! Maps the errors of Postgres and of its replication stream to the feed's policy: retry, or stop.

use super::encoder::describe_row;
use crate::ingest::postgres::envelope::EnvelopeError;
use crate::ingest::postgres::errors::{invalid_text_error, refused};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::relation::RelationError;
use crate::ingest::postgres::row::Row;
use crate::ingest::postgres_cdc::StreamError;
use crate::ingest::postgres_cdc::setup::fixes::SkipTarget;
use crate::ingest::postgres_cdc::setup::{Poison, of_encoding_error, of_lasting_error};
use crate::ingest::source::SourceError;
use crate::pg_wire::{Lsn, ServerError};
use crate::status::reason::{self, Reason};

/// The error for a transaction that cannot be read, whose `finding` advises the operator to skip
/// it. The feed delivers the earlier transactions before it stops, because advancing the
/// replication slot would skip them too.
fn unreadable_transaction_error(finding: &Finding) -> SourceError {
    let reason = Reason { code: finding.code, ..reason::CAPTURE_REFUSED };
    SourceError::of(SourceError::BadMessage, finding.problem(reason))
}

/// The error for a row that the envelope cannot write.
#[cold]
pub(super) fn row_error(row: &Row<'_, '_>, error: EnvelopeError) -> SourceError {
    match error {
        EnvelopeError::InvalidText { column } => {
            invalid_text_error(&describe_row(row), &column, row.is_from_table_snapshot())
        }
        other => SourceError::BadMessage(reason::PAYLOAD_COLUMN, other.to_string()),
    }
}

/// Classifies the errors of the replication stream. An error that keeps recurring at the same
/// position stops the source.
#[derive(Default)]
pub(super) struct StreamErrorClassifier {
    recurring_error_counter: Poison,
    /// Whether a column's type had no binary format, so that later replication streams must request
    /// text values.
    pub needs_text_format: bool,
    /// Whether columns are excluded. Errors must then not quote a test_decoding line, which could
    /// contain their values.
    pub must_redact_values: bool,
}

impl StreamErrorClassifier {
    /// Classifies the error with which the server refused START_REPLICATION or ended the stream.
    pub fn classify_server_error(
        &mut self,
        slot: &str,
        error: &ServerError,
        at: Lsn,
        skip: SkipTarget,
    ) -> SourceError {
        let recurring = self.recurring_error_counter.count_server_error(error, at, skip);
        if let Some(finding) = recurring.or_else(|| of_encoding_error(slot, error, skip)) {
            return unreadable_transaction_error(&finding);
        }
        match of_lasting_error(slot, error) {
            Some(finding) => refused(finding),
            None => {
                let finding = Finding::of_error(&format!("slot {slot:?}"), error);
                SourceError::Retry(reason::UPSTREAM_ENDED_STREAM, finding.to_string())
            }
        }
    }

    /// Classifies a message of the replication stream that cannot be decoded or accepted.
    pub fn classify_decoding_error(
        &mut self,
        error: &StreamError,
        at: Lsn,
        skip: SkipTarget,
    ) -> SourceError {
        let detail = match self.must_redact_values {
            true => error.clone().redacted().to_string(),
            false => error.to_string(),
        };
        self.needs_text_format |=
            matches!(error, StreamError::Relation(RelationError::NoBinaryForm { .. }));
        match error {
            _ if error.is_transient() => {
                match self.recurring_error_counter.count_decoding_error(&detail, at, skip) {
                    Some(finding) => unreadable_transaction_error(&finding),
                    None => SourceError::Retry(reason::UPSTREAM_PROTOCOL, detail),
                }
            }
            _ => SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail),
        }
    }
}
