//! Finds the tables whose UPDATE and DELETE Postgres refuses because they are published.
//!
//! That happens to a table without a replica identity and, from Postgres 18 on, to one whose
//! identity has a generated column that is not published. It does not matter whether the capture
//! wants the table: a publication of a schema also covers the tables in `exclude_tables`, and the
//! partitions of its tables in other schemas. Set-up and the periodic check both use this query.

use super::setup::{few, read_all};
use crate::config::TableName;
use crate::ingest::postgres::finding::{Finding, Level, quoted};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::query::{Rows, quote_literal};

/// The most tables that one query returns. The next ones appear when these have been repaired.
const MAX_TABLES: usize = 1000;

/// Whether column `a` is generated, and would make an UPDATE fail as part of the replica identity.
const IS_UNPUBLISHED: &str = "a.attrelid = c.oid AND a.attgenerated <> '' AND NOT a.attisdropped \
    AND (b.sent ? a.attname::pg_catalog.text) IS NOT TRUE \
    AND pg_catalog.current_setting('server_version_num')::pg_catalog.int4 >= 180000";

/// A published table that the application can neither update nor delete from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnwritableTable {
    pub name: TableName,
    /// The table under whose name the publication has it, which differs for a partition.
    pub root: TableName,
    /// Whether it has a replica identity, but one with a generated column that is not published.
    pub has_identity: bool,
    has_default_identity: bool,
    /// Whether its primary key could be its replica identity, or `None` if it has no such key.
    is_key_usable: Option<bool>,
    is_full_usable: bool,
}

/// The query about the tables of `publication`. If that does not exist, the query is about the
/// tables that a publication of `schemas` would have.
pub(super) fn sql<'a>(publication: &str, schemas: impl Iterator<Item = &'a str>) -> String {
    let publication = quote_literal(publication);
    let is_in_schema = super::schemas::matches_schemas("n", schemas);
    format!(
        "WITH RECURSIVE covered (schema, name, sent) AS (SELECT t.schemaname, t.tablename, \
         pg_catalog.to_jsonb(t) -> 'attnames' FROM pg_catalog.pg_publication_tables t \
         JOIN pg_catalog.pg_publication p USING (pubname) \
         WHERE pubname = {publication} AND (p.pubupdate OR p.pubdelete) \
         UNION ALL SELECT n.nspname, c.relname, NULL FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relkind IN ('r', 'p') AND {is_in_schema} AND NOT EXISTS (SELECT \
         FROM pg_catalog.pg_publication p WHERE p.pubname = {publication})), \
         below (id, schema, name, sent) AS (SELECT c.oid, r.* FROM covered r \
         JOIN pg_catalog.pg_namespace n ON n.nspname = r.schema \
         JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = r.name \
         UNION ALL SELECT c.oid, b.schema, b.name, b.sent FROM below b \
         JOIN pg_catalog.pg_inherits h ON h.inhparent = b.id \
         JOIN pg_catalog.pg_class c ON c.oid = h.inhrelid AND c.relispartition) \
         SELECT DISTINCT ON (1, 2) n.nspname AS unwritable_schema, c.relname AS name, \
         b.schema AS root_schema, b.name AS root_name, c.relreplident = 'd' AS is_default, \
         c.relreplident = 'f' OR i.indrelid IS NOT NULL AS has_identity, \
         (SELECT k.indimmediate AND k.indisvalid AND NOT EXISTS (SELECT \
         FROM pg_catalog.pg_attribute a WHERE {IS_UNPUBLISHED} AND a.attnum = ANY (k.indkey)) \
         FROM pg_catalog.pg_index k WHERE k.indrelid = c.oid AND k.indisprimary) AS is_key_usable, \
         NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a WHERE {IS_UNPUBLISHED}) \
         AS is_full_usable FROM below b JOIN pg_catalog.pg_class c ON c.oid = b.id \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         LEFT JOIN pg_catalog.pg_index i ON i.indrelid = c.oid AND i.indisvalid \
         AND i.indimmediate AND CASE c.relreplident WHEN 'd' THEN i.indisprimary \
         WHEN 'i' THEN i.indisreplident END \
         WHERE c.relkind = 'r' AND c.relpersistence = 'p' \
         AND (c.relreplident <> 'f' AND i.indrelid IS NULL OR EXISTS (SELECT \
         FROM pg_catalog.pg_attribute a WHERE {IS_UNPUBLISHED} AND (c.relreplident = 'f' \
         OR a.attnum = ANY ((i.indkey::pg_catalog.int2[])[:i.indnkeyatts - 1])))) \
         ORDER BY 1, 2 LIMIT {MAX_TABLES}"
    )
}

/// Reads an answer that may include the one to [`sql`].
pub(super) fn read(answer: &[Rows]) -> Result<Vec<UnwritableTable>, Finding> {
    let is_ours = |rows: &Rows| rows.columns.first().is_some_and(|it| it == "unwritable_schema");
    let Some(at) = answer.iter().position(is_ours) else { return Ok(Vec::new()) };
    read_all("the replica identities", &answer[at..=at], |row| {
        Ok(UnwritableTable {
            name: row.table("unwritable_schema", "name")?,
            root: row.table("root_schema", "root_name")?,
            has_identity: row.flag("has_identity")?,
            has_default_identity: row.flag("is_default")?,
            is_key_usable: row.value("is_key_usable").map(|it| it == "t"),
            is_full_usable: row.flag("is_full_usable")?,
        })
    })
}

/// The finding about `tables`, with advice for the first one. It is a refusal if they are not
/// published yet. `after_new_key` ends the advice to add a primary key.
pub(super) fn finding(
    tables: &[UnwritableTable],
    is_published: bool,
    after_new_key: &str,
) -> Option<Finding> {
    let fix = tables.first()?.remedies(after_new_key);
    let names = few(&tables.iter().map(|table| table.name.to_string()).collect::<Vec<_>>());
    let (level, found) = match is_published {
        true => (Level::Warning, format!("UPDATE and DELETE of {names} fail in the application")),
        false => (
            Level::Refusal,
            format!(
                "a publication of the whole schema is needed, and would make UPDATE and DELETE of \
                 {names} fail in the application"
            ),
        ),
    };
    let wanted = "a replica identity without unpublished generated columns on every table of the \
                  publication, even on one that is not captured";
    Some(Finding::new(level, "replica_identity", found, wanted, fix))
}

impl UnwritableTable {
    fn remedies(&self, after_new_key: &str) -> Fix {
        let alter = format!("ALTER TABLE {}", quoted(&self.name));
        let use_key = if self.has_default_identity { "" } else { ", REPLICA IDENTITY DEFAULT" };
        match self.is_key_usable {
            Some(true) => Fix::sql(format!("`{alter} REPLICA IDENTITY DEFAULT`")),
            Some(false) => Fix::from(
                "make a unique index its replica identity that is not deferrable and has no \
                 generated column",
            ),
            None => Fix::sql(format!(
                "with the columns that identify a row, run `{alter} ADD PRIMARY KEY \
                 (<columns>){use_key}`{after_new_key}"
            )),
        }
        .or(match self.is_full_usable && self.is_key_usable != Some(true) {
            true => Fix::sql(format!(
                "`{alter} REPLICA IDENTITY FULL`, which writes more WAL, and sends whole rows \
                 with each DELETE"
            )),
            false => Fix::default(),
        })
    }
}
