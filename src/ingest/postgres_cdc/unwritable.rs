//! The one rule that decides whether a table is safe to publish.
//!
//! Postgres refuses the application's UPDATE and DELETE of a published table that has no replica
//! identity and, from Postgres 18 on, of one whose identity has a generated column that is not
//! published. It does not matter whether the capture wants the table: a publication of a schema
//! also covers the tables in `exclude_tables`, and the partitions of its tables in other schemas.
//! Set-up and the periodic check ask this before they publish a table or advise to.

use super::deferrable_key::{DEFERRABLE_KEY, DeferrableKey};
use super::schemas::SchemaInventory;
use super::setup::{TableOwner, few, published_tables, read_all, result_set};
use crate::config::TableName;
use crate::ingest::postgres::finding::{Finding, Level, quoted};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::query::{Rows, quote_literal};

/// Whether column `a` is generated, and would make an UPDATE fail as part of the replica identity.
const IS_UNPUBLISHED: &str = "a.attrelid = c.oid AND a.attgenerated <> '' AND NOT a.attisdropped \
    AND (b.sent ? a.attname::pg_catalog.text) IS NOT TRUE \
    AND pg_catalog.current_setting('server_version_num')::pg_catalog.int4 >= 180000";

/// A table that the application can neither update nor delete from while it is published.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts from the catalog")]
pub(crate) struct UnwritableTable {
    pub name: TableName,
    /// The table under whose name the publication has it, which differs for a partition.
    pub root: TableName,
    pub is_published: bool,
    /// Whether it has a replica identity, but one with a generated column that is not published.
    pub has_identity: bool,
    has_default_identity: bool,
    /// Whether its primary key could be its replica identity, or `None` if it has no such key.
    is_key_usable: Option<bool>,
    deferrable_key: Option<DeferrableKey>,
    is_full_usable: bool,
}

/// The query about the tables of `publication`, and about the `candidates` that it may get, which
/// are a condition on class `c` in namespace `n`. If there is no such publication, `has_changes`
/// says whether it would have UPDATE or DELETE. A partitioned candidate without partitions needs
/// the key that its later partitions will inherit.
pub(super) fn sql(publication: Option<&str>, candidates: &str, has_changes: bool) -> String {
    let publication = publication.map_or("NULL".to_owned(), quote_literal);
    let published = published_tables(&publication);
    format!(
        "WITH RECURSIVE covered (schema, name, sent, is_published) AS (SELECT t.schemaname, \
         t.tablename, t.generated, true FROM {published} t \
         UNION ALL SELECT n.nspname, c.relname, NULL, false FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relkind IN ('r', 'p') AND {candidates} \
         AND c.oid NOT IN (SELECT relid FROM {published} t)), \
         below (id, depth, schema, name, sent, is_published) AS (SELECT c.oid, 0, r.* \
         FROM covered r JOIN pg_catalog.pg_namespace n ON n.nspname = r.schema \
         JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = r.name \
         WHERE COALESCE((SELECT pubupdate OR pubdelete FROM pg_catalog.pg_publication \
         WHERE pubname = {publication}), {has_changes}) \
         UNION ALL SELECT c.oid, b.depth + 1, b.schema, b.name, b.sent, b.is_published \
         FROM below b JOIN pg_catalog.pg_inherits h ON h.inhparent = b.id \
         JOIN pg_catalog.pg_class c ON c.oid = h.inhrelid AND c.relispartition) \
         SELECT n.nspname AS unwritable_schema, c.relname AS name, b.is_published, \
         b.schema AS root_schema, b.name AS root_name, c.relreplident = 'd' AS is_default, \
         c.relreplident = 'f' AND c.relkind = 'r' OR i.indrelid IS NOT NULL AS has_identity, \
         (SELECT k.indimmediate AND k.indisvalid AND NOT EXISTS (SELECT \
         FROM pg_catalog.pg_attribute a WHERE {IS_UNPUBLISHED} AND a.attnum = ANY (k.indkey)) \
         FROM pg_catalog.pg_index k WHERE k.indrelid = c.oid AND k.indisprimary) AS is_key_usable, \
         {DEFERRABLE_KEY}, c.relkind = 'r' \
         AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a WHERE {IS_UNPUBLISHED}) \
         AS is_full_usable FROM (SELECT DISTINCT ON (id) * FROM below \
         ORDER BY id, is_published DESC, depth DESC) b JOIN pg_catalog.pg_class c ON c.oid = b.id \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         LEFT JOIN pg_catalog.pg_index i ON i.indrelid = c.oid AND i.indisvalid \
         AND i.indimmediate AND CASE c.relreplident WHEN 'd' THEN i.indisprimary \
         WHEN 'i' THEN i.indisreplident END \
         WHERE c.relpersistence = 'p' AND (c.relkind = 'r' OR c.relkind = 'p' \
         AND NOT b.is_published AND c.oid NOT IN (SELECT inhparent FROM pg_catalog.pg_inherits)) \
         AND ((c.relreplident <> 'f' OR c.relkind = 'p') AND i.indrelid IS NULL OR EXISTS (SELECT \
         FROM pg_catalog.pg_attribute a WHERE {IS_UNPUBLISHED} AND (c.relreplident = 'f' \
         OR a.attnum = ANY ((i.indkey::pg_catalog.int2[])[:i.indnkeyatts - 1])))) \
         ORDER BY 1, 2"
    )
}

/// Reads an answer that may include the one to [`sql`].
pub(super) fn read(answer: &[Rows]) -> Result<Vec<UnwritableTable>, Finding> {
    let Some(rows) = result_set(answer, "unwritable_schema") else { return Ok(Vec::new()) };
    read_all("the replica identities", rows, |row| {
        Ok(UnwritableTable {
            name: row.table("unwritable_schema", "name")?,
            root: row.table("root_schema", "root_name")?,
            is_published: row.flag("is_published")?,
            has_identity: row.flag("has_identity")?,
            has_default_identity: row.flag("is_default")?,
            is_key_usable: row.value("is_key_usable").map(|it| it == "t"),
            deferrable_key: row.json("deferrable_key")?,
            is_full_usable: row.flag("is_full_usable")?,
        })
    })
}

/// The finding about `tables`, with advice for the first one.
pub(super) fn finding<'a>(
    tables: impl Iterator<Item = &'a UnwritableTable>,
    level: Level,
) -> Option<Finding> {
    let tables: Vec<&UnwritableTable> = tables.collect();
    let names = few(&tables.iter().map(|table| table.name.to_string()).collect::<Vec<_>>());
    let effect = format!("UPDATE and DELETE of {names} fail in the application");
    let first = tables.first()?;
    let found = if first.is_published { effect } else { format!("publishing would make {effect}") };
    let wanted = "a replica identity without unpublished generated columns on every table of the \
                  publication, even on one that is not captured";
    Some(Finding::new(level, "replica_identity", found, wanted, first.remedies()))
}

/// If `proposal` advises to publish further tables, and one of those is not safe to publish,
/// replaces its statements by the advice for that table.
pub(super) fn withhold(
    proposal: &mut Finding,
    tables: &[UnwritableTable],
    inventory: &SchemaInventory,
) {
    let codes = ["publication_missing", "publication_privileges", "table_not_published"];
    let wanted = inventory.unlisted.iter().filter(|(_, owner)| *owner != TableOwner::Extension);
    let is_wanted = |table: &UnwritableTable| wanted.clone().any(|(it, _)| table.is_part_of(it));
    let at_risk =
        tables.iter().filter(|it| !it.is_published && (!inventory.is_listing || is_wanted(it)));
    if let Some(risk) = finding(at_risk, proposal.level).filter(|_| codes.contains(&proposal.code))
    {
        proposal.found = format!("{}; {}", proposal.found, risk.found);
        proposal.wanted = risk.wanted;
        proposal.fix = risk.fix.or(std::mem::take(&mut proposal.fix).without_statements());
    }
}

impl UnwritableTable {
    /// Whether publishing `table` publishes this one.
    pub fn is_part_of(&self, table: &TableName) -> bool {
        self.name == *table || self.root == *table
    }

    fn remedies(&self) -> Fix {
        let alter = format!("ALTER TABLE {}", quoted(&self.name));
        let use_key = if self.has_default_identity { "" } else { ", REPLICA IDENTITY DEFAULT" };
        match (self.is_key_usable, &self.deferrable_key) {
            (_, Some(key)) => key.remedies(),
            (Some(true), _) => Fix::sql(format!("`{alter} REPLICA IDENTITY DEFAULT`")),
            (Some(false), _) => Fix::from(
                "make a unique index its replica identity that is not deferrable and has no \
                 generated column",
            ),
            (None, _) => Fix::sql(format!(
                "with the columns that identify a row, run `{alter} ADD PRIMARY KEY \
                 (<columns>){use_key}`"
            )),
        }
        .or(match self.is_full_usable && self.is_key_usable != Some(true) {
            true => Fix::sql(format!(
                "`{alter} REPLICA IDENTITY FULL`, which writes more WAL, and lets no consumer tell \
                 equal rows apart"
            )),
            false => Fix::default(),
        })
        .or(match self.has_identity {
            false => "",
            true => {
                "if the generated column is stored, create the publication yourself WITH \
                      (publish_generated_columns = stored)"
            }
        })
    }
}
