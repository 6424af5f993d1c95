//! The statements that read a table. Names are quoted, and keys are bound as parameters.

use super::PREFIX;
use super::catalog::{KeyColumn, SnapshotLayout};
use crate::ingest::postgres_cdc::partitions;
use crate::pg_wire::data_row::Values;
use crate::pg_wire::money;
use crate::pg_wire::query::{self, quote_identifier, quote_literal};

/// The driver reads the rows of a named portal against credits.
const PORTAL: &str = "chunk";
/// Tells two servers apart, because each session chooses among the hosts for itself.
const SERVER: &str = "pg_catalog.pg_postmaster_start_time() AS server";
const SNAPSHOT: &str = "pg_catalog.pg_current_snapshot() AS snapshot";

/// Run after the login. A chunk never queues behind DDL for long, and a row security policy gives
/// an error instead of fewer rows. The other timeouts end a transaction that has lost its client.
pub fn settings(is_sql_ascii: bool) -> String {
    // As on the streaming session, values then arrive as they are stored.
    let encoding = if is_sql_ascii { "SET client_encoding = 'SQL_ASCII'" } else { "" };
    format!(
        "SET lock_timeout = '500ms'; SET row_security = off; \
         SET max_parallel_workers_per_gather = 0; SET statement_timeout = '10min'; \
         SET idle_in_transaction_session_timeout = '1min'; {encoding}; {}",
        money::SETTINGS
    )
}

/// Ends a chunk whose session was closed. A server that is still searching for rows would otherwise
/// continue, and keep its lock, until it next writes. Some platforms refuse the setting.
pub const CONNECTION_CHECK: &str = "SET client_connection_check_interval = '250ms'";

/// The table and its partitions.
fn relations(layout: &SnapshotLayout) -> String {
    let oid = format!("{}::pg_catalog.oid", layout.oid);
    format!("SELECT {oid} UNION SELECT relid FROM pg_catalog.pg_partition_tree({oid})")
}

/// The transactions that may have committed a change of the table without being visible yet, such
/// as one that waits for a synchronous standby. They hold their locks until they are visible. One
/// that is known to be idle has not committed. Also returns a snapshot and the estimated rows.
pub fn writers(layout: &SnapshotLayout) -> String {
    let relations = relations(layout);
    format!(
        "WITH l AS MATERIALIZED (SELECT * FROM pg_catalog.pg_locks WHERE granted) \
         SELECT {SNAPSHOT}, (SELECT pg_catalog.string_agg(DISTINCT \
         x.transactionid::pg_catalog.text, ',') FROM l x JOIN l r USING (virtualtransaction) \
         WHERE x.locktype = 'transactionid' AND x.mode = 'ExclusiveLock' \
         AND r.mode IN ('RowExclusiveLock', 'AccessExclusiveLock') AND r.relation IN ({relations}) \
         AND r.database = (SELECT oid FROM pg_catalog.pg_database \
         WHERE datname = pg_catalog.current_database()) \
         AND NOT EXISTS (SELECT FROM pg_catalog.pg_stat_activity a \
         WHERE a.pid = x.pid AND a.state = 'idle in transaction')) AS writers, \
         (SELECT pg_catalog.sum(reltuples::pg_catalog.int8) FROM pg_catalog.pg_class \
         WHERE oid IN ({relations}) AND relkind = 'r' AND reltuples >= 0) AS estimate"
    )
}

fn qualified(layout: &SnapshotLayout) -> String {
    [&layout.table.schema, &layout.table.name].map(|it| quote_identifier(it)).join(".")
}

fn table_name(layout: &SnapshotLayout) -> String {
    format!("{}{}", if layout.is_partitioned { "" } else { "ONLY " }, qualified(layout))
}

/// Begins a chunk. The last two results are that of `describe` and the snapshot.
///
/// The lock comes first, because a table that is rewritten looks empty to an older snapshot.
/// A role with column grants can take it only with a query, which takes the snapshot before it. So
/// the result tells whether the snapshot `is_current`: no DDL has come in between.
///
/// Without a condition or an order column, sorting is disabled: stale statistics could make each
/// chunk sort the table. A table that is read in the order of its file must not use an index.
pub fn begin(layout: &SnapshotLayout, describe: &str, has_condition: bool) -> String {
    let table = table_name(layout);
    let may_sort = has_condition || layout.order_by.is_some();
    let may_use_index = layout.files.is_none() || layout.order_by.is_some();
    let (lock, is_current) = match layout.may_lock {
        true => (format!("LOCK TABLE {table} IN ACCESS SHARE MODE"), "true".to_owned()),
        false => (format!("SELECT FROM {table} LIMIT 0"), is_current(layout)),
    };
    let partitions = match layout.is_partitioned {
        true => partitions::scanned_sql(layout.oid) + "; ",
        false => String::new(),
    };
    format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {lock}; {partitions}\
         {describe}; SELECT {SNAPSHOT}, {SERVER}, {is_current} AS is_current, \
         pg_catalog.set_config('enable_sort', '{may_sort}', true), \
         pg_catalog.set_config('enable_indexscan', '{may_use_index}', true), \
         pg_catalog.set_config('synchronize_seqscans', 'off', true)"
    )
}

/// Compares the files and names in the snapshot with those of functions that see the latest ones.
fn is_current(layout: &SnapshotLayout) -> String {
    let relations = relations(layout);
    let name = quote_literal(&qualified(layout));
    format!(
        "pg_catalog.to_regclass({name})::pg_catalog.oid = {oid}::pg_catalog.oid \
         AND NOT EXISTS (SELECT FROM ({relations}) r (id) LEFT JOIN pg_catalog.pg_class c \
         ON c.oid = id WHERE NULLIF(relfilenode, 0) IS DISTINCT FROM \
         pg_catalog.pg_relation_filenode(id)) AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute \
         WHERE attrelid = {oid}::pg_catalog.oid AND attnum > 0 AND NOT attisdropped \
         AND attname <> (pg_catalog.pg_identify_object_as_address(\
         'pg_catalog.pg_class'::pg_catalog.regclass, attrelid, attnum)).object_names[3])",
        oid = layout.oid
    )
}

/// Commits a watermark. The commit flushes the WAL up to it, and waits for no standby.
pub fn watermark() -> String {
    format!(
        "SET LOCAL synchronous_commit = local; SELECT {SERVER}, \
         pg_catalog.pg_logical_emit_message(true, {}, ''::pg_catalog.text) AS lsn",
        quote_literal(PREFIX)
    )
}

/// The rows of a chunk. A key or a cursor is the values of its columns as a DataRow has them.
#[derive(Clone, Copy)]
pub enum Range<'a> {
    /// At most this many rows after the cursor, or from the start.
    After(Option<&'a [u8]>, u64),
    Keys(&'a [Vec<u8>]),
}

/// The type and the value of each parameter of a statement.
type Parameters<'a> = Vec<(u32, Option<&'a [u8]>)>;

/// The messages that read a chunk. Its columns are those of a cursor, followed by all that are not
/// in the key.
pub fn chunk(layout: &SnapshotLayout, condition: Option<&str>, range: Range<'_>) -> Vec<u8> {
    let (sql, parameters) = select(layout, condition, range);
    let (types, values): (Vec<u32>, Vec<Option<&[u8]>>) = parameters.into_iter().unzip();
    // A key has at most 32 columns, and a chunk at most `queue::REREAD_KEYS` keys.
    let bind = query::bind_bytes(PORTAL, "", &values).expect("the keys fit a Bind");
    let describe = query::describe_portal(PORTAL);
    let execute = query::execute(PORTAL);
    let parse = query::parse_typed("", &sql, &types);
    [parse, bind, describe, execute, query::sync().to_vec()].concat()
}

/// The statement that reads a chunk, and its parameters.
pub(super) fn select<'a>(
    layout: &SnapshotLayout,
    condition: Option<&str>,
    range: Range<'a>,
) -> (String, Parameters<'a>) {
    let key = &layout.key;
    let rows = |bound: Option<&str>| select_where(layout, bound, condition);
    let (cursor, limit) = match range {
        Range::After(cursor, limit) => (cursor, limit),
        Range::Keys(keys) => {
            let one = |number: usize| equal(key, number * key.len());
            let any = (0..keys.len()).map(one).collect::<Vec<_>>().join(" OR ");
            return (rows(Some(&any)), keys.iter().flat_map(|it| parameters(key, it)).collect());
        }
    };
    let sorted = layout.sort_columns();
    // The server does not know that it scans one file in the order of `ctid`, and would sort it.
    let is_in_order = layout.files.is_some() && !layout.is_partitioned && layout.order_by.is_none();
    let order = if is_in_order { String::new() } else { format!(" ORDER BY {}", ordered(&sorted)) };
    let page = |bound: Option<&str>| format!("{}{order} LIMIT {limit}", rows(bound));
    let Some(cursor) = cursor else { return (page(None), Vec::new()) };
    let Some(column) = &layout.order_by else {
        return (page(Some(&after(key))), parameters(key, cursor));
    };
    // IS NULL would also hold for a composite value whose fields are all NULL.
    let is_null = format!("{} IS NOT DISTINCT FROM NULL", quote_identifier(&column.name));
    if let Some(last_key) = cursor.strip_prefix(&(-1_i32).to_be_bytes()) {
        let bound = format!("{is_null} AND {}", after(key));
        return (page(Some(&bound)), parameters(key, last_key));
    }
    // NULL sorts last, but fails every comparison, and an OR could not use an index. The session
    // has no parallel workers, so the server runs the two parts in turn.
    let with_value = page(Some(&after(&sorted)));
    let with_null = page(Some(&is_null));
    (format!("({with_value}) UNION ALL ({with_null}) LIMIT {limit}"), parameters(&sorted, cursor))
}

/// Selects the published rows that lie within `bound` and meet the operator's `condition`.
fn select_where(layout: &SnapshotLayout, bound: Option<&str>, condition: Option<&str>) -> String {
    let key = &layout.key;
    let others = layout.columns.iter().filter(|it| it.is_read).map(|column| &column.name);
    let others = others.filter(|name| key.iter().all(|column| column.name != **name));
    let names = layout.order_by.iter().chain(key).map(|column| &column.name).chain(others);
    let columns = names.map(|name| quote_identifier(name)).collect::<Vec<_>>().join(", ");
    let conditions = [Some("true"), bound, layout.filter.as_deref(), condition];
    let conditions = conditions.into_iter().flatten().collect::<Vec<_>>().join(") AND (");
    format!("SELECT {columns} FROM {} WHERE ({conditions})", table_name(layout))
}

/// Gives each of the values the type of its column. The server would infer `record` for a composite
/// type and `oid` for `regclass`, and neither accepts the text of such a value.
fn parameters<'a>(columns: &[KeyColumn], values: &'a [u8]) -> Parameters<'a> {
    columns.iter().map(|column| column.base_oid).zip(Values::new(values)).collect()
}

fn collated(column: &KeyColumn) -> String {
    let collate = column.collation.as_ref().map(|name| format!(" COLLATE {name}"));
    quote_identifier(&column.name) + &collate.unwrap_or_default()
}

fn ordered(key: &[KeyColumn]) -> String {
    key.iter().map(collated).collect::<Vec<_>>().join(", ")
}

/// Compares a column with the parameter at `index`. The session has no `search_path`, so a bare
/// operator could compare a type such as citext as text, in another order than its index.
fn compare(column: &KeyColumn, operator: &str, index: usize) -> String {
    let schema = quote_identifier(&column.operator_schema);
    format!("{} OPERATOR({schema}.{operator}) ${}", collated(column), index + 1)
}

/// The columns equal the parameters from index `first` on.
fn equal(key: &[KeyColumn], first: usize) -> String {
    let each = key.iter().zip(first..).map(|(column, index)| compare(column, "=", index));
    each.collect::<Vec<_>>().join(" AND ")
}

/// The key is greater than the parameters. A row comparison has one operator for all columns.
fn after(key: &[KeyColumn]) -> String {
    let first = &key[0];
    if key.iter().all(|column| column.operator_schema == first.operator_schema) {
        let values: Vec<String> = (1..=key.len()).map(|number| format!("${number}")).collect();
        let schema = quote_identifier(&first.operator_schema);
        return format!("({}) OPERATOR({schema}.>) ({})", ordered(key), values.join(", "));
    }
    let greater_at = |at: usize| match at {
        0 => compare(first, ">", 0),
        _ => format!("{} AND {}", equal(&key[..at], 0), compare(&key[at], ">", at)),
    };
    let any: Vec<String> = (0..key.len()).map(greater_at).collect();
    format!("{} AND ({})", compare(first, ">=", 0), any.join(" OR "))
}
