//! The catalog queries of a snapshot, and the check of whether a table can be read.
//!
//! `publication` is `None` for test_decoding, which sends every table with all its columns.

use crate::config::{CaptureSettings, ColumnFilter, Risk, TableName};
use crate::ingest::postgres::finding;
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::deferrable_key::{DEFERRABLE_KEY, DeferrableKey};
use crate::ingest::postgres_cdc::setup::facts::{Record, read_all, records};
use crate::ingest::postgres_cdc::setup::{IS_COLUMN_SENT, LOCK_TIMEOUT, published_tables};
use crate::pg_wire::oid;
use crate::pg_wire::query::{Rows, quote_literal};
use crate::statefile::snapshots::TableSnapshot;
use crate::status::advice::{shell_word, sql_name};

const WHAT: &str = "the table of a snapshot";

/// A table as the stream describes it, with the key in whose order it is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotLayout {
    pub table: TableName,
    pub oid: u32,
    pub is_partitioned: bool,
    /// The replica identity, as in `pg_class.relreplident`.
    pub identity: u8,
    /// The publication's row filter.
    pub filter: Option<String>,
    /// The published columns, in table order.
    pub columns: Vec<LayoutColumn>,
    /// In index order. For a table without a key, the system columns that locate a row.
    pub key: Vec<KeyColumn>,
    /// The column that orders the rows before the key does.
    pub order_by: Option<KeyColumn>,
    /// Set for a table without a key: identifies its files, in whose order it is read.
    pub files: Option<String>,
    /// LOCK TABLE needs a privilege on the whole table.
    pub may_lock: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LayoutColumn {
    pub name: String,
    pub type_oid: u32,
    /// The length or precision of the type, or -1.
    pub modifier: i32,
    /// The schema and name that a Type message gives for a type that is not builtin.
    pub type_name: Option<(String, String)>,
    /// False for an excluded column, which need not be granted.
    pub is_read: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyColumn {
    pub name: String,
    pub type_oid: u32,
    /// The type beneath a domain, and else the same.
    pub base_oid: u32,
    /// The index's collation as SQL, if the type has one.
    pub collation: Option<String>,
    /// The schema of the operator class that orders the column, which also holds its operators.
    pub operator_schema: String,
}

/// The risk of a snapshot of `table` by a capture that [misses rows which
/// move](CaptureSettings::snapshots_miss_moves).
pub(crate) fn missed_moves(plan: &CaptureSettings, table: &TableName) -> Finding {
    let found = format!(
        "capture_operations lacks UPDATE, so the snapshot of {table} misses a row whose key is \
         changed meanwhile, or any updated row if the table has no key"
    );
    let fix = "give the table a replica identity, and then add UPDATE to capture_operations and to \
               the publication";
    let risk = Risk::SnapshotWithoutUpdates;
    Finding::of_risk(risk, &plan.accepted_risks, found, "a capture of UPDATE", fix)
}

/// Lists the tables whose changes the stream has.
pub(crate) fn tables_sql(publication: Option<&str>) -> String {
    let condition = match publication {
        Some(publication) => {
            let published = published_tables(&quote_literal(publication));
            format!("c.oid IN (SELECT relid FROM {published} t)")
        }
        None => "c.relkind = 'r' AND c.relpersistence = 'p' \
                 AND n.nspname <> 'information_schema' AND n.nspname !~ '^pg_'"
            .to_owned(),
    };
    format!(
        "{LOCK_TIMEOUT}; SELECT c.oid, n.nspname AS schema, c.relname AS name \
         FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE {condition} ORDER BY 2, 3"
    )
}

/// The answer to [`tables_sql`]: each table with its OID.
pub(crate) fn read_tables(answer: &[Rows]) -> Result<Vec<(u32, TableName)>, Finding> {
    read_all(WHAT, answer, |row| Ok((row.parsed("oid")?, row.table("schema", "name")?)))
}

/// Describes a table to [`validate`], with one row for each column. The query changes nothing.
pub(crate) fn describe_sql(table: &TableName, publication: Option<&str>, version: u32) -> String {
    let schema = quote_literal(&table.schema);
    let name = quote_literal(&table.name);
    let (published, is_sent) = match publication.map(quote_literal) {
        None => ("SELECT true AS found, NULL AS rowfilter".to_owned(), "a.attgenerated <> 'v'"),
        Some(publication) => {
            let filter = match version {
                150_000.. => "pg_catalog.pg_get_expr(r.prqual, t.relid)",
                _ => "NULL",
            };
            let published = format!(
                "SELECT true AS found, {filter} AS rowfilter, t.column_list, t.sends_generated \
                 FROM {} t LEFT JOIN pg_catalog.pg_publication_rel r ON r.oid = t.member \
                 WHERE schemaname = {schema} AND tablename = {name}",
                published_tables(&publication)
            );
            (published, IS_COLUMN_SENT)
        }
    };
    format!(
        "WITH p AS MATERIALIZED ({published}) \
         SELECT c.oid, c.relkind = 'p' AS is_partitioned, c.relreplident AS identity, \
         p.found IS TRUE AS is_published, p.rowfilter AS filter, current_user AS role, \
         pg_catalog.pg_is_in_recovery() AS is_standby, \
         pg_catalog.has_schema_privilege(n.oid, 'USAGE') AS may_use, \
         pg_catalog.has_table_privilege(c.oid, 'SELECT') AS may_lock, \
         pg_catalog.has_column_privilege(c.oid, a.attnum, 'SELECT') AS may_select, \
         pg_catalog.has_column_privilege(c.oid, 'ctid', 'SELECT') AS may_select_ctid, \
         pg_catalog.has_column_privilege(c.oid, 'tableoid', 'SELECT') AS may_select_tableoid, \
         CASE WHEN i.indkey IS NULL THEN ({FILES}) END AS files, \
         pg_catalog.row_security_active(c.oid) AS has_policy, {DEFERRABLE_KEY}, \
         a.attname AS column, a.atttypid AS type_oid, ({is_sent}) IS TRUE AS is_sent, \
         a.atttypmod AS modifier, COALESCE(t.base_oid, a.atttypid) AS base_oid, \
         t.type_schema, t.type_name, k.place AS key_place, k.key_collation, k.operator_schema, \
         NULLIF(a.attcollation, 0)::pg_catalog.regcollation AS own_collation, \
         COALESCE(({ORDER_SCHEMA}), 'pg_catalog') AS order_schema \
         FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         LEFT JOIN p ON true LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid \
         AND a.attnum > 0 AND NOT a.attisdropped \
         LEFT JOIN LATERAL ({BASE_TYPE}) t ON true \
         LEFT JOIN LATERAL ({KEY_INDEX}) i ON true LEFT JOIN LATERAL ({KEY_PLACE}) k ON true \
         WHERE n.nspname = {schema} AND c.relname = {name} AND c.relkind IN ('r', 'p') \
         ORDER BY a.attnum"
    )
}

/// The type beneath the domains of column `a`, named as pgoutput names it.
const BASE_TYPE: &str = "WITH RECURSIVE chain (id) AS (SELECT a.atttypid UNION \
    SELECT d.typbasetype FROM chain JOIN pg_catalog.pg_type d ON d.oid = chain.id \
    AND d.typtype = 'd') SELECT COALESCE(NULLIF(s.nspname, 'pg_catalog'), '') AS type_schema, \
    b.typname AS type_name, b.oid AS base_oid \
    FROM chain JOIN pg_catalog.pg_type b ON b.oid = chain.id \
    JOIN pg_catalog.pg_namespace s ON s.oid = b.typnamespace \
    WHERE b.typtype <> 'd' AND a.atttypid >= 10000";

/// A hash of the files of table `c`, if its changes identify a row by all of its values.
const FILES: &str = "SELECT pg_catalog.hashtextextended(pg_catalog.concat(pg_catalog.array_agg(\
    f.relfilenode ORDER BY f.oid)), 0) FROM pg_catalog.pg_class f WHERE f.relkind = 'r' \
    AND f.oid IN (SELECT c.oid UNION SELECT relid FROM pg_catalog.pg_partition_tree(c.oid)) \
    HAVING pg_catalog.bool_and(f.relreplident = 'f') IS NOT FALSE AND NOT EXISTS (SELECT \
    FROM pg_catalog.pg_index x WHERE x.indrelid = c.oid AND x.indisprimary)";

/// The replica identity index of table `c`, or else its primary key.
const KEY_INDEX: &str = "SELECT x.indkey, x.indnkeyatts, x.indclass, x.indcollation \
    FROM pg_catalog.pg_index x WHERE x.indrelid = c.oid AND x.indisvalid AND x.indimmediate \
    AND (x.indisreplident OR x.indisprimary) ORDER BY x.indisreplident DESC LIMIT 1";

/// The place of column `a` in the key of index `i`, and how the column is ordered. Only a B-tree
/// has an order. A temporal key has a GiST index, so its columns take the default order of their
/// base type `t`. For a type without a class of its own, such as a range, that order is builtin.
const KEY_PLACE: &str = "SELECT place, COALESCE((SELECT s.nspname FROM pg_catalog.pg_opclass o \
    JOIN pg_catalog.pg_namespace s ON s.oid = o.opcnamespace \
    JOIN pg_catalog.pg_am m ON m.oid = o.opcmethod WHERE m.amname = 'btree' \
    AND (o.oid = i.indclass[place] \
    OR o.opcdefault AND o.opcintype = COALESCE(t.base_oid, a.atttypid)) \
    ORDER BY o.oid = i.indclass[place] DESC LIMIT 1), 'pg_catalog') \
    AS operator_schema, NULLIF(i.indcollation[place], 0)::pg_catalog.regcollation \
    AS key_collation FROM pg_catalog.generate_series(0, i.indnkeyatts - 1) place \
    WHERE i.indkey[place] = a.attnum LIMIT 1";

/// The schema of the class by which ORDER BY sorts column `a`, if its base type `t` has its own.
const ORDER_SCHEMA: &str = "SELECT s.nspname FROM pg_catalog.pg_opclass o \
    JOIN pg_catalog.pg_namespace s ON s.oid = o.opcnamespace \
    JOIN pg_catalog.pg_am m ON m.oid = o.opcmethod WHERE m.amname = 'btree' \
    AND o.opcdefault AND o.opcintype = t.base_oid LIMIT 1";

/// The layout in the answer to [`describe_sql`], or why `snapshot` cannot read the table.
pub(crate) fn validate(
    table: &TableName,
    filter: &ColumnFilter,
    snapshot: &TableSnapshot,
    answer: &[Rows],
) -> Result<SnapshotLayout, Finding> {
    let layout = layout_in_key_order(table, filter, answer)?;
    let Some(name) = snapshot.reading.order_by.as_deref() else { return Ok(layout) };
    let is_read = layout.columns.iter().any(|column| column.is_read && column.name == name);
    let Some(row) = records(WHAT, answer).find(|row| is_read && row.value("column") == Some(name))
    else {
        return Err(Finding::refusal(
            "snapshot_order",
            format!("{table} has no column {name:?} that the capture sends"),
            "a column for --order-by, spelled as Postgres stores its name",
            other_order(table, snapshot.condition.as_deref()),
        ));
    };
    let column = KeyColumn {
        name: name.to_owned(),
        type_oid: row.parsed("type_oid")?,
        base_oid: row.parsed("base_oid")?,
        collation: row.value("own_collation").map(str::to_owned),
        operator_schema: row.text("order_schema")?,
    };
    Ok(SnapshotLayout { order_by: Some(column), ..layout })
}

/// The requests that replace a snapshot whose order column is unusable. They keep its `condition`,
/// because consumers would otherwise get rows that nobody has asked for.
fn other_order(table: &TableName, condition: Option<&str>) -> Fix {
    let word = shell_word(&table.to_string());
    let flag = condition.map(|it| format!(" --where={}", shell_word(it))).unwrap_or_default();
    let command =
        format!("tidegate snapshot --config <config> --source <source> --table {word}{flag}");
    Fix::from(format!("replace the request, with the right column: `{command} --order-by COLUMN`"))
        .or(format!("if the order does not matter, replace it with `{command}`"))
}

/// The layout of the table when it is read in key order.
pub(crate) fn layout_in_key_order(
    table: &TableName,
    filter: &ColumnFilter,
    answer: &[Rows],
) -> Result<SnapshotLayout, Finding> {
    let first = records(WHAT, answer).next();
    let Some(first) = first.filter(|row| row.value("is_published") == Some("t")) else {
        return Err(Finding::refusal(
            "snapshot_table",
            format!("{table} does not exist, or the capture does not receive its changes"),
            "a published table",
            "create the table and add it to the publication",
        ));
    };
    validate_server(table, first)?;
    let mut columns = Vec::new();
    let mut key = Vec::new();
    let mut denied = Vec::new();
    for row in records(WHAT, answer).filter(|row| row.value("column").is_some()) {
        let name = row.text("column")?;
        let type_oid = row.parsed("type_oid")?;
        let is_sent = row.flag("is_sent")?;
        if let Some(place) = row.optional::<u16>("key_place")? {
            if !is_sent {
                return Err(unpublished_key(table, &name));
            }
            let collation = row.value("key_collation").map(str::to_owned);
            let name = name.clone();
            let operator_schema = row.text("operator_schema")?;
            let base_oid = row.parsed("base_oid")?;
            key.push((place, KeyColumn { name, type_oid, base_oid, collation, operator_schema }));
        }
        let type_name = row.value("type_schema").zip(row.value("type_name"));
        let type_name = type_name.map(|(schema, name)| (schema.to_owned(), name.to_owned()));
        let modifier = row.optional("modifier")?.unwrap_or(-1);
        let is_read = filter.sends(&name) || row.value("key_place").is_some();
        denied.extend((is_sent && is_read && !row.flag("may_select")?).then(|| sql_name(&name)));
        let column = LayoutColumn { name, type_oid, modifier, type_name, is_read };
        columns.extend(is_sent.then_some(column));
    }
    key.sort_by_key(|(place, _)| *place);
    let mut key: Vec<KeyColumn> = key.into_iter().map(|(_, column)| column).collect();
    let files = first.optional("files")?;
    let is_partitioned = first.flag("is_partitioned")?;
    if files.is_some() {
        key = location(is_partitioned);
        let is_granted = |name: &String| first.value(&format!("may_select_{name}")) == Some("t");
        denied.extend(key.iter().map(|it| it.name.clone()).filter(|name| !is_granted(name)));
    }
    validate_access(table, first, filter, &denied)?;
    if key.is_empty() {
        return Err(without_key(table, first.json("deferrable_key")?));
    }
    Ok(SnapshotLayout {
        table: table.clone(),
        oid: first.parsed("oid")?,
        is_partitioned,
        identity: first.text("identity")?.bytes().next().unwrap_or(0),
        filter: first.value("filter").map(str::to_owned),
        columns,
        key,
        order_by: None,
        files,
        may_lock: first.flag("may_lock")?,
    })
}

/// The system columns that give the place of a row.
fn location(is_partitioned: bool) -> Vec<KeyColumn> {
    let column = |(name, type_oid): (&str, u32)| KeyColumn {
        name: name.to_owned(),
        type_oid,
        base_oid: type_oid,
        collation: None,
        operator_schema: "pg_catalog".to_owned(),
    };
    let partition = is_partitioned.then_some(("tableoid", oid::OID));
    [("ctid", oid::TID)].into_iter().chain(partition).map(column).collect()
}

fn without_key(table: &TableName, deferrable_key: Option<DeferrableKey>) -> Finding {
    let add_key = match deferrable_key {
        Some(key) => key.remedies(),
        None => Fix::sql(format!(
            "with the columns that identify a row, run `ALTER TABLE {} ADD PRIMARY KEY \
             (<columns>);`",
            finding::quoted(table)
        ))
        .or("give it such an identity"),
    };
    Finding::refusal(
        "snapshot_key",
        format!("{table} has no key in whose order a snapshot can read it"),
        "a primary key that is not deferrable, a replica identity index, or REPLICA IDENTITY FULL \
         without a primary key",
        add_key.or("name it in snapshot_exclude, which skips its existing rows"),
    )
}

fn validate_server(table: &TableName, row: Record<'_>) -> Result<(), Finding> {
    if row.flag("is_standby")? {
        return Err(Finding::refusal(
            "snapshot_standby",
            format!("the server is a standby, which cannot write the watermarks to read {table}"),
            "a primary",
            "connect the capture to the primary, or promote this server",
        ));
    }
    Ok(())
}

/// `denied`: the columns to read that the role may not.
fn validate_access(
    table: &TableName,
    row: Record<'_>,
    filter: &ColumnFilter,
    denied: &[String],
) -> Result<(), Finding> {
    let role = sql_name(&row.text("role")?);
    let quoted = finding::quoted(table);
    if !row.flag("may_use")? || !denied.is_empty() {
        let schema = sql_name(&table.schema);
        let select = match (filter.is_empty(), denied) {
            (true, _) => format!(" GRANT SELECT ON {quoted} TO {role};"),
            (false, []) => String::new(),
            (false, _) => format!(" GRANT SELECT ({}) ON {quoted} TO {role};", denied.join(", ")),
        };
        return Err(Finding::refusal(
            "snapshot_privilege",
            format!("role {role} may not read {table}"),
            "USAGE on the schema and SELECT on the columns that are sent",
            format!("run `GRANT USAGE ON SCHEMA {schema} TO {role};{select}`"),
        ));
    }
    if row.flag("has_policy")? {
        return Err(Finding::refusal(
            "snapshot_row_security",
            format!("row security would hide rows of {table} from role {role}"),
            "a role that sees all rows, as replication does",
            format!("as an administrator, run `ALTER ROLE {role} BYPASSRLS;`"),
        ));
    }
    Ok(())
}

fn unpublished_key(table: &TableName, column: &str) -> Finding {
    Finding::refusal(
        "snapshot_key",
        format!("changes of {table} lack its key column {column:?}"),
        "a published key, by which a snapshot matches changes to its rows",
        "add the column to the publication's column list, or choose a replica identity index \
         whose columns are published",
    )
}

impl SnapshotLayout {
    /// Everything that a cursor depends on. A cursor from another order is of no use.
    pub fn order(&self) -> String {
        let column = |it: &KeyColumn| {
            format!("{} {}", it.type_oid, it.collation.as_deref().unwrap_or_default())
        };
        let columns = self.sort_columns();
        columns.iter().map(column).chain(self.files.clone()).collect::<Vec<_>>().join(",")
    }

    /// The columns in whose order the table is read. A cursor has a value for each.
    pub fn sort_columns(&self) -> Vec<KeyColumn> {
        self.order_by.iter().chain(&self.key).cloned().collect()
    }

    /// The columns by which a change is matched to a row: the key, or else all that are read.
    pub fn matched_names(&self) -> Vec<String> {
        let read = self.columns.iter().filter(|it| it.is_read).map(|it| it.name.clone());
        if self.files.is_some() { read.collect() } else { self.key_names() }
    }

    pub fn key_names(&self) -> Vec<String> {
        self.key.iter().map(|column| column.name.clone()).collect()
    }
}
