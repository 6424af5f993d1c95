//! Decides from two readings of the catalog whether a migration has changed a table's rows.
//!
//! A new name or type shows directly, and so does a column that was added with a constant default.
//! Every other such migration rewrites the table into new files. So do VACUUM FULL, CLUSTER and
//! TRUNCATE, which are harmless, so a rewrite counts only together with a change of a column. Any
//! change counts, because sending rows again does no harm.

use serde::Deserialize;
use twox_hash::XxHash3_64;

use crate::config::{TableName, TableSelection};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres_cdc::schemas::{is_named, may_select};
use crate::ingest::postgres_cdc::setup::facts::Record;
use crate::ingest::postgres_cdc::setup::{IS_COLUMN_SENT, name_row, published_tables};
use crate::pg_wire::query::quote_literal;

/// The most tables that a query returns, the watched ones first. It leaves room for those in
/// `snapshot_exclude`.
const MAX_TABLES: usize = 2 * super::MAX_WATCHED;
/// A query describes further tables only until they have this many columns, which take about 4 MB.
const COLUMNS_PER_QUERY: usize = 16_384;

/// The OIDs of table `c` and of its partitions. `pg_partition_tree` would lock them.
const TREE: &str = "WITH RECURSIVE below (id) AS (SELECT c.oid UNION SELECT h.inhrelid FROM below \
    JOIN pg_catalog.pg_inherits h ON h.inhparent = id AND c.relkind = 'p') \
    SELECT pg_catalog.array_agg(id) AS ids FROM below";

/// The columns `a` of table `c`, each with its type `t`.
const COLUMNS: &str = "pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
    AND a.attrelid = c.oid AND a.attnum > 0";

/// Whether column `a` is in the key of table `c`.
const IS_KEY: &str = "(SELECT pg_catalog.bool_or(a.attnum = ANY (i.indkey)) \
    FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND (i.indisprimary OR i.indisreplident)) \
    IS NOT FALSE";

/// The labels `e` of type `t`, if that is an enum, or an array or domain of one.
const LABELS: &str =
    "pg_catalog.pg_enum e WHERE e.enumtypid IN (t.oid, t.typelem, t.typbasetype) ORDER BY e.oid";

/// The tables that a migration has locked. Measuring one would wait for that migration.
pub(crate) const LOCKED: &str = "SELECT relation FROM pg_catalog.pg_locks \
    WHERE mode = 'AccessExclusiveLock' AND relation IS NOT NULL";

/// A subquery for the tables whose changes the replication stream has, like [`published_tables`].
fn streamed_tables(publication: Option<&str>) -> String {
    match publication {
        Some(name) => published_tables(&quote_literal(name)),
        None => "(SELECT schemaname, tablename, NULL::pg_catalog.jsonb AS column_list, \
                 true AS sends_generated FROM pg_catalog.pg_tables \
                 WHERE schemaname !~ '^(pg_|information_schema$)')"
            .to_owned(),
    }
}

/// The query for the bytes of these tables with their partitions. A dropped table has 0 bytes. The
/// size is NULL if the rows cannot be sent now, because the table is unpublished, locked,
/// unreadable or without a key.
pub(super) fn sizes_sql(publication: Option<&str>, tables: &[&TableName]) -> String {
    format!(
        "SELECT k.schema AS stale_schema, k.name, CASE WHEN (n.nspname, c.relname) IN \
         (SELECT schemaname, tablename FROM {} t) THEN CASE WHEN NOT tree.ids && ARRAY({LOCKED}) \
         AND pg_catalog.has_any_column_privilege(c.oid, 'SELECT') \
         AND NOT pg_catalog.row_security_active(c.oid) AND (c.relreplident = 'f' OR c.oid IN \
         (SELECT indrelid FROM pg_catalog.pg_index WHERE indisprimary OR indisreplident)) \
         THEN (SELECT pg_catalog.sum(pg_catalog.pg_table_size(id)) \
         FROM pg_catalog.unnest(tree.ids) id) END \
         WHEN c.oid IS NULL OR c.relispartition THEN 0 END AS bytes \
         FROM (VALUES {}) k (schema, name) \
         LEFT JOIN pg_catalog.pg_namespace n ON n.nspname = k.schema \
         LEFT JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = k.name \
         AND c.relkind IN ('r', 'p') CROSS JOIN LATERAL ({TREE}) tree",
        streamed_tables(publication),
        tables.iter().copied().map(name_row).collect::<Vec<_>>().join(", ")
    )
}

/// The query for [`CatalogTable::rekeyed_by`] of table `c`. A table's first file has the number of
/// the table, and the catalog row of a system column is written only when the table is created.
fn rekeyed_by_sql() -> String {
    format!(
        "SELECT writer FROM (SELECT a.xmin AS writer FROM {COLUMNS} \
         JOIN pg_catalog.pg_attribute sys ON sys.attrelid = c.oid AND sys.attnum = -1 \
         WHERE c.relfilenode NOT IN (0, c.oid) AND {IS_KEY} \
         AND (a.xmin <> sys.xmin OR c.xmin = sys.xmin AND NOT a.cmin = sys.cmin)) w \
         WHERE pg_catalog.age(writer) >= 0 ORDER BY pg_catalog.age(writer) LIMIT 1"
    )
}

/// The query for the [`CatalogTable`]s of `captured`. It omits the columns of the tables that have
/// these `digests`, and of those that it defers to the next query. It measures a table only if
/// nobody has locked it, so that it never waits for a migration.
pub(super) fn sql<'a>(
    publication: Option<&str>,
    captured: &TableSelection,
    watched: impl Iterator<Item = &'a TableName>,
    digests: &[i64],
) -> String {
    let is_watched = is_named(watched);
    let tables = streamed_tables(publication);
    let is_sent = if publication.is_some() { IS_COLUMN_SENT } else { "true" };
    let digests: Vec<String> = digests.iter().map(i64::to_string).collect();
    let is_captured = may_select(captured);
    let rekeyed_by = rekeyed_by_sql();
    let has_room = format!(
        "pg_catalog.sum(c.relnatts) FILTER (WHERE NOT k.is_known) OVER (ORDER BY c.oid) \
         - c.relnatts < {COLUMNS_PER_QUERY}"
    );
    format!(
        "WITH p AS (SELECT c.oid AS id, t.column_list, t.sends_generated \
         FROM (SELECT * FROM {tables} t WHERE {is_captured}) t \
         JOIN pg_catalog.pg_namespace n ON n.nspname = t.schemaname \
         JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename \
         ORDER BY {is_watched} DESC, c.oid LIMIT {MAX_TABLES}) \
         SELECT d.digest, c.oid, n.nspname AS schema, c.relname AS name, f.files, \
         c.relnatts AS last_column, NOT k.is_known AND NOT {has_room} AS is_deferred, \
         CASE WHEN NOT k.is_known AND c.relkind = 'r' AND c.relpages = 0 AND c.oid NOT IN \
         ({LOCKED}) THEN pg_catalog.pg_relation_size(c.oid) = 0 END AS is_empty, \
         CASE WHEN NOT k.is_known THEN ({rekeyed_by}) END AS rekeyed_by, \
         CASE WHEN NOT k.is_known AND {has_room} THEN (SELECT COALESCE(pg_catalog.json_agg(x \
         ORDER BY x.number), '[]') FROM (SELECT a.attnum AS number, a.attname AS name, \
         NOT a.attisdropped AND {is_sent} AS is_sent, {IS_KEY} AS is_key, \
         COALESCE(NULLIF(t.oid, 1043), 25)::pg_catalog.int8 AS type_oid, \
         ARRAY(SELECT pg_catalog.json_build_array(e.oid::pg_catalog.int8, e.enumlabel) \
         FROM {LABELS}) AS labels, a.xmin::pg_catalog.text AS version, \
         EXISTS (SELECT FROM pg_catalog.pg_attribute m WHERE m.attrelid = ANY (tree.ids) \
         AND m.attname = a.attname AND m.atthasmissing) AS has_fast_default \
         FROM {COLUMNS}) x) END AS columns \
         FROM p JOIN pg_catalog.pg_class c ON c.oid = p.id \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         CROSS JOIN LATERAL ({TREE}) tree CROSS JOIN LATERAL (SELECT pg_catalog.hashtext(\
         pg_catalog.concat(pg_catalog.array_agg(relfilenode ORDER BY oid))) AS files \
         FROM pg_catalog.pg_class WHERE oid = ANY (tree.ids)) f \
         CROSS JOIN LATERAL (SELECT pg_catalog.hashtextextended(pg_catalog.concat_ws(' ', c.oid, \
         n.nspname, c.relname, c.relnatts, f.files, p.column_list, p.sends_generated, \
         pg_catalog.array_agg(pg_catalog.concat(a.xmin, \
         ARRAY(SELECT e.enumlabel FROM {LABELS})) ORDER BY a.attnum)), 0) AS digest \
         FROM {COLUMNS}) d CROSS JOIN LATERAL (SELECT \
         d.digest = ANY ('{{{}}}'::pg_catalog.int8[]) AS is_known) k ORDER BY c.oid",
        digests.join(",")
    )
}

/// A column as the catalog has it now.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct CatalogColumn {
    pub number: u32,
    pub name: String,
    pub is_sent: bool,
    /// Whether the column is in the table's key. All columns are if the table has none.
    pub is_key: bool,
    /// `varchar` counts as `text`, because a change between the two keeps every value.
    pub type_oid: u32,
    /// The OID and the text of each label of an enum.
    pub labels: Vec<(u32, String)>,
    /// The transaction that last wrote the column's catalog row.
    pub version: String,
    /// Whether the catalog supplies the value for the rows that are older than the column.
    pub has_fast_default: bool,
}

impl CatalogColumn {
    /// The column's place in a set of 32 bits, which it may share with others.
    fn bit(&self) -> u32 {
        1 << (self.number % u32::BITS)
    }
}

/// A table as the catalog has it now.
#[derive(Clone, Debug)]
pub(super) struct CatalogTable {
    /// A hash of the table's catalog rows, unless the query has left them to the next one.
    pub digest: Option<i64>,
    pub oid: u32,
    pub name: TableName,
    /// A hash of the numbers of its data files.
    pub files: u32,
    pub is_empty: bool,
    /// The xid of the latest DDL that may have converted a key column.
    pub rekeyed_by: Option<u32>,
    /// The number of its newest column, even if that was dropped.
    pub last_column: u32,
    /// `None` if nothing has changed since the previous query, or if the next one will have them.
    pub columns: Option<Vec<CatalogColumn>>,
}

/// What a migration has changed in the rows of a table, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MigrationEffect {
    Values,
    /// The table was rewritten, and a key column was altered but has kept its name and type.
    ValuesAndPerhapsKeys,
    Keys,
}

/// What is remembered of a table. Its size does not depend on the number of columns. Later columns
/// and labels have greater numbers, so the hashes can be computed again for just the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    last_column: u32,
    last_label: u32,
    /// The [`CatalogColumn::bit`]s of the columns that `versions` omits. Only older releases
    /// have omitted any.
    omitted: u32,
    files: u32,
    /// The hash of the table's name, and of the names, types and labels of its columns.
    definition: u32,
    /// The hash of the transactions that last wrote the catalog rows of its columns.
    versions: u32,
    /// The hash of the definitions of the key columns, or 0 if an older release has saved none.
    pub key_definition: u32,
    /// The hash of the table's name alone.
    pub name: u32,
    /// The hash of the definitions and versions of the key columns.
    key: u32,
}

impl Fingerprint {
    /// The fields in the order in which they are saved.
    pub fn to_numbers(self) -> [u32; 9] {
        let Fingerprint { last_column, last_label, omitted, files, name, key, .. } = self;
        let Fingerprint { definition, versions, key_definition, .. } = self;
        [last_column, last_label, omitted, files, definition, versions, key_definition, name, key]
    }

    pub fn from_numbers(numbers: [u32; 9]) -> Fingerprint {
        let [last_column, last_label, omitted, files, hashes @ ..] = numbers;
        let [definition, versions, key_definition, name, key] = hashes;
        Fingerprint {
            last_column,
            last_label,
            omitted,
            files,
            definition,
            versions,
            key_definition,
            name,
            key,
        }
    }
}

pub(super) fn name_hash(table: &TableName) -> u32 {
    XxHash3_64::oneshot(table.to_string().as_bytes()) as u32
}

impl CatalogTable {
    pub fn read(row: Record<'_>) -> Result<CatalogTable, Finding> {
        Ok(CatalogTable {
            digest: row.optional("digest")?.filter(|_| row.value("is_deferred") != Some("t")),
            oid: row.parsed("oid")?,
            name: row.table("schema", "name")?,
            files: row.parsed::<i32>("files")?.cast_unsigned(),
            last_column: row.parsed("last_column")?,
            is_empty: row.value("is_empty") == Some("t"),
            rekeyed_by: row.optional("rekeyed_by")?,
            columns: row.json("columns")?,
        })
    }

    /// Whether keys that transaction `xid` has written may have disappeared without a message.
    pub fn may_have_lost_keys_since(&self, xid: u32) -> bool {
        self.rekeyed_by.is_some_and(|writer| writer.wrapping_sub(xid).cast_signed() >= 0)
    }

    fn sent_columns(&self) -> impl Iterator<Item = &CatalogColumn> {
        self.columns.iter().flatten().filter(|column| column.is_sent)
    }

    pub fn fingerprint(&self) -> Fingerprint {
        let last_label = self.sent_columns().flat_map(|it| &it.labels).map(|label| label.0).max();
        self.fingerprint_of(self.last_column, last_label.unwrap_or(0), 0)
    }

    fn fingerprint_of(&self, last_column: u32, last_label: u32, omitted: u32) -> Fingerprint {
        let hash = |omitted: u32, describe: &dyn Fn(&CatalogColumn) -> String| {
            let columns = self.sent_columns().filter(|it| it.number <= last_column);
            let texts: Vec<String> =
                columns.filter(|it| it.bit() & omitted == 0).map(describe).collect();
            XxHash3_64::oneshot(texts.join("\0").as_bytes()) as u32
        };
        let definition = |CatalogColumn { number, name, type_oid, labels, .. }: &CatalogColumn| {
            let labels = labels.iter().filter(|label| label.0 <= last_label);
            let labels: Vec<&str> = labels.map(|label| label.1.as_str()).collect();
            format!("{} {number} {type_oid} {name} {}", self.name, labels.join("\0"))
        };
        let key = || self.sent_columns().filter(|it| it.is_key && it.number <= last_column);
        let key_definition: String = key().map(definition).collect();
        let key: String = key().map(|column| definition(column) + &column.version).collect();
        Fingerprint {
            last_column,
            last_label,
            omitted,
            files: self.files,
            definition: hash(0, &definition),
            versions: hash(omitted, &|column| column.version.clone()),
            key_definition: XxHash3_64::oneshot(key_definition.as_bytes()) as u32,
            name: name_hash(&self.name),
            key: XxHash3_64::oneshot(key.as_bytes()) as u32,
        }
    }

    /// How the rows may differ from what the messages have said since the table was `before`.
    pub fn effect_since(&self, before: &Fingerprint) -> Option<MigrationEffect> {
        let now = self.fingerprint_of(before.last_column, before.last_label, before.omitted);
        let is_rewritten = now.files != before.files;
        let is_added = |column: &&CatalogColumn| column.number > before.last_column;
        let has_altered_column = now.versions != before.versions || before.omitted != 0;
        // Messages may have carried a column that was both added and dropped since.
        let remaining = self.columns.iter().flatten().filter(is_added).count();
        let has_lost_column = before.last_column as usize + remaining < self.last_column as usize;
        let has_migrated = now.definition != before.definition
            || is_rewritten && has_altered_column
            || has_lost_column
            || self.sent_columns().filter(is_added).any(|it| is_rewritten || it.has_fast_default);
        let effect = match before.key_definition {
            _ if now.key == before.key => MigrationEffect::Values,
            0 => MigrationEffect::ValuesAndPerhapsKeys,
            known if known != now.key_definition => MigrationEffect::Keys,
            _ if is_rewritten => MigrationEffect::ValuesAndPerhapsKeys,
            _ => MigrationEffect::Values,
        };
        (has_migrated && !self.is_empty).then_some(effect)
    }
}
