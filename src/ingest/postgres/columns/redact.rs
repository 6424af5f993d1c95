//! Removes text that may quote a row from the errors of a source that excludes columns.

use crate::config::ColumnRules;
use crate::ingest::pg_io::PgEvent;
use crate::ingest::postgres::errors::{REWRITTEN, change_lsn};
use crate::pg_wire::ServerError;

/// Replaces a text that may quote a row.
pub(crate) const WITHHELD_TEXT_NOTICE: &str =
    "the text is withheld because it may quote an excluded column";

/// The SQLSTATE classes whose messages describe the session, the statement or the server, and are
/// safe to show. Other classes, such as constraint violations, may quote data.
const SQLSTATE_CLASSES_WITHOUT_DATA: &[&str] =
    &["08", "0A", "25", "28", "3D", "3F", "40", "42", "53", "54", "55", "57", "58", "XX"];
/// The server routine that executes RAISE. A trigger chooses both the SQLSTATE and the text of such
/// an error, so it may quote data in any class.
const PLPGSQL_RAISE_ROUTINE: &str = "exec_stmt_raise";

/// Removes any text that may quote a row from the error in a session's event, if columns are
/// excluded.
pub(crate) fn redact_event(rules: &ColumnRules, mut event: PgEvent) -> PgEvent {
    let is_of_stream = matches!(event, PgEvent::CopyEnded(_));
    if let PgEvent::Answer(Err(error)) | PgEvent::CopyEnded(Some(error)) = &mut event
        && !rules.lists.is_empty()
    {
        redact_server_error(error, is_of_stream);
    }
    event
}

/// Replaces the text of an error that may quote a row. If the error ended the replication stream,
/// the LSN of its change is kept, because the advice for skipping the change needs it.
fn redact_server_error(ServerError(error): &mut ServerError, is_of_stream: bool) {
    let is_raised = error.routine.as_deref() == Some(PLPGSQL_RAISE_ROUTINE);
    if !is_raised && SQLSTATE_CLASSES_WITHOUT_DATA.iter().any(|class| error.code.starts_with(class))
    {
        return;
    }
    error.message = match error.message.contains(REWRITTEN) {
        true => REWRITTEN.to_owned(),
        false => format!("{WITHHELD_TEXT_NOTICE}; see the server's log"),
    };
    let change = error.where_.as_deref().and_then(change_lsn).map(|lsn| format!("LSN {lsn}"));
    error.detail = None;
    error.hint = None;
    error.where_ = change.filter(|_| is_of_stream);
}
