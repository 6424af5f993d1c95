//! Classifies the errors and notices that the server sends while it streams.
//!
//! Messages are in the language of `lc_messages`, which only a superuser may set, so the
//! classification relies on the SQLSTATE and the routine.

use super::fixes::{self, ACCEPT, NEW_SLOT, RESET, SkipTarget};
use crate::ingest::postgres::finding::{Finding, is_in_recovery};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::{Lsn, Notice, ServerError};

/// The finding for an error that ended a stream of `slot`, if an operator has to act before a new
/// stream can succeed.
pub(crate) fn of_lasting_error(slot: &str, error: &ServerError) -> Option<Finding> {
    let server_text = error.server_text();
    let (code, wanted, fix) = match error.code.as_str() {
        "42704" if is_of_publication(error) => (
            "publication_younger",
            "a publication that is older than the changes to decode",
            format!("changes from before the publication was made cannot be decoded: {NEW_SLOT}")
                .into(),
        ),
        "42704" => ("slot_missing", "the slot that was read before", Fix::from(ACCEPT).or(RESET)),
        "55000" if is_lost(&server_text) => (
            "slot_lost",
            "a slot whose WAL is still retained",
            fixes::invalidated(&server_text).into(),
        ),
        "42501" => (
            "privilege_missing",
            "the REPLICATION attribute",
            Fix::sql("`ALTER ROLE <role> REPLICATION`")
                .or(Fix::sql("on Amazon RDS, `GRANT rds_replication TO <role>`")),
        ),
        _ => return of_encoding_error(slot, error, SkipTarget::EndOfWal),
    };
    Some(Finding::refusal(code, format!("slot {slot:?}: {error}"), wanted, fix))
}

/// The finding for a row whose text is invalid in the database's encoding, if `error` reports one.
pub(crate) fn of_encoding_error(
    slot: &str,
    error: &ServerError,
    skip: SkipTarget,
) -> Option<Finding> {
    let wanted = "text in the encoding of the database";
    (error.code == "22021").then(|| {
        Finding::refusal("encoding", format!("slot {slot:?}: {error}"), wanted, skip.advice())
    })
}

/// A notice that means lost changes: Postgres 18 skips what it cannot decode, and only warns.
pub(crate) fn of_skipped_changes(slot: &str, notice: &Notice) -> Option<Finding> {
    let skipped = notice.is("55000") && is_of_publication(notice);
    skipped.then(|| {
        Finding::refusal(
            "publication_younger",
            format!("slot {slot:?}: {notice}"),
            "a publication that is older than the changes to decode",
            format!("the server skipped changes: {NEW_SLOT}"),
        )
    })
}

/// `get_publication_oid` up to Postgres 17, then `LoadPublications`.
fn is_of_publication(notice: &Notice) -> bool {
    notice.routine.as_ref().is_some_and(|name| name.to_ascii_lowercase().contains("publication"))
}

/// Matches only the English message. In other languages the stream is retried, and set-up finds the
/// lost slot in the catalog.
fn is_lost(server_text: &str) -> bool {
    ["reserved size", "invalidated", "can no longer"]
        .iter()
        .any(|words| server_text.contains(words))
}

/// Detects an error that recurs at the same LSN, which indicates a row that the server cannot send.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Poison {
    last: Option<(String, Lsn)>,
    times: u32,
}

/// The consecutive failures after which the capture stops.
pub const POISON_TIMES: u32 = 5;

impl Poison {
    /// Records that the stream ended with `error`, with nothing received after `at`. The finding
    /// advises to advance the slot to `skip`.
    pub(crate) fn count_server_error(
        &mut self,
        error: &ServerError,
        at: Lsn,
        skip: SkipTarget,
    ) -> Option<Finding> {
        self.count(error.code.clone(), at);
        // Connection, resource and recovery errors are transient.
        let class = error.code.get(..2).unwrap_or_default();
        let passes = matches!(class, "57" | "08" | "53" | "55") || is_in_recovery(error);
        if self.times < POISON_TIMES || passes {
            return None;
        }
        Some(Finding::refusal(
            "poison_row",
            format!("the same error occurred {} times after {at}: {error}", self.times),
            "a transaction that the server can send",
            skip.advice(),
        ))
    }

    /// Records that the data after `at` failed to decode with `error`. The finding advises to
    /// advance the slot to `skip`.
    pub(crate) fn count_decoding_error(
        &mut self,
        error: &str,
        at: Lsn,
        skip: SkipTarget,
    ) -> Option<Finding> {
        self.count(error.to_owned(), at);
        (self.times >= POISON_TIMES).then(|| {
            Finding::refusal(
                "poison_row",
                format!(
                    "the same decoding error occurred {} times after {at}: {error}",
                    self.times
                ),
                "a replication stream that can be decoded",
                Fix::from("check any proxy between the daemon and the server")
                    .or(format!("if the data is the cause, {}", skip.advice())),
            )
        })
    }

    fn count(&mut self, what: String, at: Lsn) {
        let this = (what, at);
        self.times = if self.last.as_ref() == Some(&this) { self.times + 1 } else { 1 };
        self.last = Some(this);
    }
}
