//! Holds the instructions that the advice of several findings shares. They are templates whose
//! placeholders [`crate::status::advice`] fills in.

use crate::config::{TableName, TableSelection};
use crate::ingest::postgres::finding::quoted;
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::Lsn;
use crate::status::advice::{sql_name, toml_text};

/// The advice for continuing although changes are missing.
pub const ACCEPT: &str = "continue with <restart --accept-gap>, which records what is missing and \
                          does not deliver it";

/// The advice for discarding the saved position.
pub const RESET: &str = "forget the position, which can skip changes without a record, with \
                         `tidegate state reset --config <config> --source <source>`<start>";

/// How far an operator is advised to advance the slot, to pass a transaction that cannot be read.
#[derive(Clone, Copy, Debug)]
pub enum SkipTarget {
    /// The end of the WAL, because nothing says which transaction it is.
    EndOfWal,
    /// This position, which is just after the transaction's commit.
    EndOfTransaction(Lsn),
    /// The end of the transaction that contains the change at this position.
    TransactionOfChange(Lsn),
}

impl SkipTarget {
    /// The narrowest target, given the transaction's `end` or one `change` in it, if known.
    pub fn narrowest(end: Option<Lsn>, change: Option<Lsn>) -> SkipTarget {
        let by_change = change.map(SkipTarget::TransactionOfChange);
        end.map(SkipTarget::EndOfTransaction).or(by_change).unwrap_or(SkipTarget::EndOfWal)
    }

    pub fn advice(self) -> String {
        match self {
            SkipTarget::EndOfWal => SKIP.to_owned(),
            SkipTarget::EndOfTransaction(end) => skip_to(&format!("'{end}'")),
            SkipTarget::TransactionOfChange(change) => skip_to(&end_of_transaction(change)),
        }
    }
}

/// The advice for skipping a transaction that cannot be read, if nothing says which one it is.
const SKIP: &str = "changing the row or the publication does not change the WAL: skip to its \
    end with `SELECT pg_replication_slot_advance('<slot>', pg_current_wal_lsn())` (on a standby \
    with pg_last_wal_replay_lsn(); the LSN of the transaction's commit skips less), copy the \
    skipped rows by hand, and continue with <restart --accept-gap>";

/// Returns the advice for skipping one transaction. `end` is an SQL expression for a position just
/// after its commit.
pub fn skip_to(end: &str) -> String {
    format!(
        "changing the row or the publication does not change the WAL: skip that transaction with \
         `SELECT pg_replication_slot_advance('<slot>', {end})`, copy its rows by hand, and \
         continue with <restart --accept-gap>"
    )
}

/// An SQL expression for the end of the transaction that has the change at `lsn`. It reads a
/// temporary copy of the slot with test_decoding, which applies no filter and no encoding.
pub fn end_of_transaction(lsn: Lsn) -> String {
    format!(
        "(SELECT max(lsn) FROM (SELECT lsn, bool_or(lsn = '{lsn}') OVER (PARTITION BY xid::text) \
         AS is_it FROM pg_logical_slot_peek_binary_changes((pg_copy_logical_replication_slot(\
         '<slot>', 'tidegate_skip', true, 'test_decoding')).slot_name, NULL, NULL)) c WHERE is_it)"
    )
}

/// The advice for replacing the slot by a new one.
pub const NEW_SLOT: &str = "drop the slot with `SELECT pg_drop_replication_slot('<slot>')`, which \
                            loses its unread changes, and continue with <restart --accept-gap>, \
                            which records what is missing";

/// The advice for making the primary keep the catalog rows that a standby's slot needs.
pub const FEEDBACK: &str = "on the standby, `ALTER SYSTEM SET hot_standby_feedback = on` and \
                            `SELECT pg_reload_conf()`, with a physical slot in primary_slot_name \
                            so that the feedback outlasts a disconnect";

/// Returns the advice for a slot that the server has invalidated: remove the cause, and replace the
/// slot. `cause` is the slot's `invalidation_reason`, or the server's error.
pub fn invalidated(cause: &str) -> String {
    let has = |word| cause.contains(word);
    let prevention = if has("wal_level") {
        "restore wal_level = logical on the primary"
    } else if has("rows_removed") || has("recovery") {
        FEEDBACK
    } else if has("idle") {
        "raise idle_replication_slot_timeout"
    } else {
        "raise max_slot_wal_keep_size"
    };
    format!("the slot's changes are lost: {prevention}, then {NEW_SLOT}")
}

/// Returns the advice for a captured table that was renamed to `now`. `has_heir` says whether
/// another table has taken its former name.
pub fn renamed(tables: &TableSelection, was: &TableName, now: &TableName, has_heir: bool) -> Fix {
    let listed = tables.entries().unwrap_or_default();
    let kept: Vec<&TableName> = listed.iter().filter(|it| has_heir || *it != was).collect();
    let setting = |tables: &[&TableName]| {
        let names: Vec<String> = tables.iter().map(|it| toml_text(&it.to_string())).collect();
        format!("`tables = [{}]` in [sources.<source>]", names.join(", "))
    };
    let listed = setting(&[&kept[..], &[now]].concat());
    let mut fix = Fix::setting(format!("to capture its rows, set {listed}"));
    if has_heir {
        return fix.or(format!("skip them permanently: {ACCEPT}"));
    }
    if was.schema == now.schema {
        let table = quoted(now);
        let name = sql_name(&was.name);
        fix =
            fix.or(Fix::sql(format!("rename it back with `ALTER TABLE {table} RENAME TO {name}`")));
    }
    if !kept.is_empty() {
        fix = fix.or(Fix::setting(format!("skip them permanently with {}", setting(&kept))));
    }
    fix
}

/// Returns the advice for tables of extensions that a pattern selects. It is empty without any.
pub fn exclude_extension_tables<'a>(tables: impl IntoIterator<Item = &'a TableName>) -> Fix {
    let names: Vec<String> = tables.into_iter().map(|it| toml_text(&it.to_string())).collect();
    if names.is_empty() {
        return Fix::default();
    }
    Fix::setting(format!(
        "leave out the tables of extensions: add {} to `exclude_tables` in [sources.<source>]",
        names.join(", ")
    ))
}
