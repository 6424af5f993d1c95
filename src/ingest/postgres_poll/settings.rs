//! Sets the Postgres session parameters that a polling source needs. Each request is one
//! transaction and sets them only for itself, so they cannot affect the next user of a pooled
//! session.
//!
//! The parameters make the text form of values predictable. But the application's own SQL, such as
//! a view, a policy or a trigger, expects the role's `search_path` and time zone. A query that runs
//! such SQL therefore collects its rows under the role's parameters, and switches to ours before
//! the server converts the rows to text.

use crate::ingest::pg_io::QUERIES_AT_ONCE;
use crate::pg_wire::query::{self, Rows, quote_literal};
use crate::pg_wire::startup::{PINNED_SETTINGS, ServerInfo};
use crate::pg_wire::{ServerError, money};

/// Each statement of a probe needs its own snapshot, and a DELETE must skip a row that is updated
/// meanwhile instead of failing. This form ends with the transaction, and unlike SET TRANSACTION
/// draws no warning outside a block.
const ISOLATION: &str = "SET transaction_isolation = 'read committed'";
/// These replace or extend [`PINNED_SETTINGS`].
const OWN: &[(&str, &str)] = &[
    // A locked table must not hold up the others. This is below the server's default
    // `deadlock_timeout`, so that in a deadlock our statement fails and not the application's.
    ("lock_timeout", "500ms"),
    // A daemon that is frozen or cut off in the middle of a page must not keep its lock.
    ("tcp_user_timeout", "10s"),
];
/// The pinned settings that mean nothing for one transaction.
const OF_A_SESSION: &[&str] = &["client_encoding", "idle_session_timeout"];

/// Restores the role's `search_path`.
pub(super) const ROLE_PATH: &str =
    "SELECT WHERE pg_catalog.set_config('search_path', NULL, true) IS NULL";
/// Restores the role's `search_path` and time zone.
pub(super) const ROLE_PATH_AND_ZONE: &str = "SELECT WHERE pg_catalog.concat(\
    pg_catalog.set_config('search_path', NULL, true), \
    pg_catalog.set_config('TimeZone', NULL, true)) IS NULL";

/// The OID that [`search`] has found, or NULL.
pub(super) const FOUND: &str = "nullif(current_setting('tidegate.found'), '')::oid";

/// Statements that look a quoted name up in the role's `search_path`, and return no row.
pub(super) fn search(name: &str) -> String {
    format!(
        "{ROLE_PATH}; SELECT WHERE pg_catalog.set_config('tidegate.found', pg_catalog.concat(\
         pg_catalog.to_regclass({})::pg_catalog.oid), true) IS NULL; \
         SELECT WHERE pg_catalog.set_config('search_path', '', true) IS NULL; ",
        quote_literal(name)
    )
}

/// How to send requests to one server.
pub(crate) struct SessionSettings {
    /// The statement that applies the settings.
    sql: String,
    /// Whether no pooler stands between. A pooler's login names a process that does not exist.
    is_direct: bool,
}

impl SessionSettings {
    /// The query that follows a login.
    pub fn query(server: &ServerInfo) -> String {
        let pid = server.backend_pid;
        let is_direct = format!("pg_catalog.pg_backend_pid() = {pid}");
        format!("{} AS has_two_decimals, {is_direct} AS is_direct", money::HAS_TWO_DECIMALS)
    }

    /// Takes the answer to [`SessionSettings::query`].
    pub fn new(answer: Result<Vec<Rows>, ServerError>) -> Result<SessionSettings, ServerError> {
        let results = match answer {
            Err(error) if money::is_unusable_locale(&error) => Vec::new(),
            answer => answer?,
        };
        let row = results.last().and_then(|result| result.rows.first());
        let value = |column: usize| row?.get(column)?.as_deref();
        let keeps_currency = value(0) == Some("f");
        let is_direct = value(1) == Some("t");
        Ok(SessionSettings { is_direct, ..SessionSettings::with_currency(keeps_currency) })
    }

    /// How many requests may be outstanding. PgBouncer gives a server to another client when it has
    /// answered every complete request, even if a part of the next one has been passed on.
    pub fn requests_at_once(&self) -> usize {
        if self.is_direct { QUERIES_AT_ONCE } else { 1 }
    }

    fn with_currency(keeps_currency: bool) -> SessionSettings {
        let is_own = |name: &str| OWN.iter().any(|(own, _)| *own == name);
        let pinned =
            PINNED_SETTINGS.iter().filter(|it| !OF_A_SESSION.contains(&it.0) && !is_own(it.0));
        let currency = (!keeps_currency).then_some(&("lc_monetary", "C"));
        let set = |(name, value): &(&str, &str)| {
            format!("pg_catalog.set_config('{name}', {}, true)", quote_literal(value))
        };
        let calls: Vec<String> = pinned.chain(OWN).chain(currency).map(set).collect();
        SessionSettings {
            sql: format!("SELECT WHERE pg_catalog.concat({}) IS NULL", calls.join(", ")),
            is_direct: false,
        }
    }

    /// A simple query under the settings.
    pub fn simple(&self, sql: &str) -> String {
        format!("{ISOLATION}; {}; {sql}", self.sql)
    }

    /// The `messages` of an extended query under the settings.
    pub fn extended(&self, messages: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        encode_silent(ISOLATION, &mut out);
        encode_silent(&self.sql, &mut out);
        out.extend_from_slice(messages);
        out
    }
}

impl Default for SessionSettings {
    fn default() -> SessionSettings {
        SessionSettings::with_currency(false)
    }
}

/// Encodes a statement that returns no row. It has no Describe, because a RowDescription would be
/// taken for that of a page.
pub(super) fn encode_silent(sql: &str, out: &mut Vec<u8>) {
    out.extend(query::parse("", sql));
    out.extend(query::bind("", "", &[]).expect("there are no parameters"));
    out.extend(query::execute(""));
}

/// An answer without the entries of the statements that only change settings.
pub(crate) fn results(mut answer: Vec<Rows>) -> Vec<Rows> {
    answer.retain(|rows| !rows.columns.is_empty());
    answer
}

/// A query that returns the rows of `sql`, in their order, with times in UTC. Without
/// `keeps_path`, object names in its values include their schema.
pub(super) fn with_fixed_text(sql: &str, keeps_path: bool) -> String {
    let path = if keeps_path { "" } else { ", pg_catalog.set_config('search_path', '', true)" };
    format!(
        "WITH result AS MATERIALIZED ({sql}) SELECT * FROM result WHERE (SELECT pg_catalog.concat(\
         pg_catalog.count(*), pg_catalog.set_config('TimeZone', 'UTC', true){path}) FROM result) \
         IS NOT NULL"
    )
}
