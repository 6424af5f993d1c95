//! Removes the texts that may quote a row from the errors of a source with excluded columns.

use crate::config::ColumnRules;
use crate::ingest::pg_io::PgEvent;
use crate::ingest::postgres::errors::change_lsn;
use crate::ingest::postgres_cdc::StreamError;
use crate::ingest::postgres_poll::sql::REWRITTEN;
use crate::pg_wire::ServerError;

const WITHHELD: &str = "the text is withheld because it may quote an excluded column";

/// The classes of SQLSTATE that describe the session, the statement or the server. The others
/// describe data, as a violated constraint does.
const WITHOUT_VALUES: &[&str] =
    &["08", "0A", "25", "28", "3D", "3F", "40", "42", "53", "54", "55", "57", "58", "XX"];
/// The server function behind RAISE, with which a trigger chooses both SQLSTATE and text.
const RAISE: &str = "exec_stmt_raise";

/// An event of a session, without the server's text about data.
pub(crate) fn event(rules: &ColumnRules, mut event: PgEvent) -> PgEvent {
    let is_of_stream = matches!(event, PgEvent::CopyEnded(_));
    if let PgEvent::Answer(Err(error)) | PgEvent::CopyEnded(Some(error)) = &mut event
        && !rules.lists.is_empty()
    {
        server_error(error, is_of_stream);
    }
    event
}

/// An error that `is_of_stream` keeps the position of its change.
fn server_error(ServerError(error): &mut ServerError, is_of_stream: bool) {
    let is_raised = error.routine.as_deref() == Some(RAISE);
    if !is_raised && WITHOUT_VALUES.iter().any(|class| error.code.starts_with(class)) {
        return;
    }
    error.message = match error.message.contains(REWRITTEN) {
        true => REWRITTEN.to_owned(),
        false => format!("{WITHHELD}; see the server's log"),
    };
    let change = error.where_.as_deref().and_then(change_lsn).map(|lsn| format!("LSN {lsn}"));
    (error.detail, error.hint, error.where_) = (None, None, change.filter(|_| is_of_stream));
}

/// An error of the stream, without the part of a line that it quotes.
pub(crate) fn stream_error(mut error: StreamError) -> StreamError {
    if let StreamError::Line { error, .. } = &mut error {
        WITHHELD.clone_into(&mut error.seen);
    }
    error
}
