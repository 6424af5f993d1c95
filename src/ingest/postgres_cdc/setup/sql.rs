//! The queries of set-up, for each server version. Every name is schema-qualified, so the role's
//! search_path does not matter.

use super::facts::Server;
use super::failover::{self, STANDBY_SLOTS};
use super::{TableOwner, published_tables};
use crate::batch::KnownTable;
use crate::config::{Decoder, Operations, TableName, TableSelection};
use crate::ingest::postgres::finding::quoted;
use crate::ingest::postgres::service::ManagedService;
use crate::ingest::postgres_cdc::columns::shapes::SHAPE;
use crate::ingest::postgres_cdc::deferrable_key::DEFERRABLE_KEY;
use crate::ingest::postgres_cdc::partitions::HAS_MOVED;
use crate::ingest::postgres_cdc::schemas::selects;
use crate::pg_wire::money;
use crate::pg_wire::query::quote_literal;
use crate::status::advice::sql_name;

/// About the server and the role. One row.
pub fn server() -> String {
    format!("{SERVER}, {} AS service_role", ManagedService::role_sql())
}

const SERVER: &str = "SELECT \
    pg_catalog.current_setting('server_version_num') AS version, \
    pg_catalog.current_database() AS database, current_user AS role, \
    COALESCE(pg_catalog.current_setting('effective_wal_level', true), \
    pg_catalog.current_setting('wal_level')) AS wal_level, \
    (SELECT setting FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout') \
    AS sender_timeout, \
    pg_catalog.current_setting('max_replication_slots') AS max_slots, \
    (SELECT pg_catalog.count(*) FROM pg_catalog.pg_replication_slots) AS slots, \
    pg_catalog.current_setting('max_wal_senders') AS max_senders, \
    (SELECT pg_catalog.count(*) FROM pg_catalog.pg_stat_replication) AS senders, \
    pg_catalog.current_setting('max_slot_wal_keep_size') AS keep_size, \
    pg_catalog.pg_is_in_recovery() AS standby, \
    pg_catalog.current_setting('hot_standby_feedback') AS feedback, \
    pg_catalog.current_setting('synchronous_standby_names') AS synchronous, \
    pg_catalog.current_setting('application_name') AS application, \
    pg_catalog.current_setting('server_encoding') AS encoding, \
    pg_catalog.current_setting('lc_monetary') AS lc_monetary, \
    pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE') AS may_create";

/// The settings of the streaming session that depend on the server, and so cannot be in the
/// start-up message. Empty if there are none.
pub fn settings(server: &Server, lease: Option<std::time::Duration>) -> String {
    let lease = lease.filter(|lease| server.sender_timeout.is_none_or(|it| it > *lease));
    let timeout = format!("SET wal_sender_timeout TO {}", lease.unwrap_or_default().as_millis());
    let settings = [
        // With UTF8, the server would fail for ever on the first row with invalid bytes.
        (server.encoding == "SQL_ASCII", "SET client_encoding TO 'SQL_ASCII'"),
        // Decoding runs inside a transaction, which lasts as long as the capture takes to read the
        // changes.
        (server.version >= 170_000, "SET transaction_timeout TO 0"),
        (server.has_money_locale, money::SETTINGS),
        (lease.is_some(), timeout.as_str()),
    ];
    let needed = settings.into_iter().filter_map(|(is_needed, sql)| is_needed.then_some(sql));
    needed.collect::<Vec<_>>().join("; ")
}

/// Why the server invalidated slot `s`. Postgres 16 tells only that recovery did.
fn invalidation(version: u32) -> &'static str {
    match version {
        170_000.. => "s.invalidation_reason",
        160_000.. => {
            "CASE WHEN s.conflicting AND s.restart_lsn IS NOT NULL \
             THEN 'conflict with recovery' END"
        }
        _ => "NULL",
    }
}

/// About one slot. No row if there is none.
pub fn slot(name: &str, version: u32) -> String {
    let reason = invalidation(version);
    let copied = if version >= failover::SINCE { ", s.failover, s.synced" } else { "" };
    format!(
        "SELECT s.plugin, s.slot_type, s.database, s.temporary, s.active, s.active_pid, \
         s.restart_lsn, s.confirmed_flush_lsn, s.wal_status, s.safe_wal_size, s.two_phase, \
         {reason} AS invalid, pg_catalog.age(s.catalog_xmin) AS age, a.client_addr, \
         a.application_name{copied} FROM pg_catalog.pg_replication_slots s \
         LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = s.active_pid \
         WHERE s.slot_name = {}",
        quote_literal(name)
    )
}

/// About publications by name, and whether the capture of `slot` has created them.
pub fn publications(names: &[String], slot: &str) -> String {
    format!(
        "SELECT pubname AS name, puballtables AS all_tables, pubinsert AS insert, \
         pubupdate AS update, pubdelete AS delete, pubtruncate AS truncate, \
         pubviaroot AS via_root, {} AS is_own, \
         pg_catalog.age(xmin) AS age FROM pg_catalog.pg_publication \
         WHERE pubname IN ({})",
        super::is_own_sql("pg_publication", slot),
        literals(names)
    )
}

/// The tables that a query covers.
#[derive(Clone, Copy, Debug)]
pub enum QueriedTables<'a> {
    /// The named tables.
    Named(&'a [TableName]),
    /// The named tables, and those of the patterns whose names this decoder sends.
    Schemas(&'a TableSelection, Decoder),
    /// The tables of this publication.
    Published(&'a str),
    /// All tables outside the system schemas.
    Every,
}

impl QueriedTables<'_> {
    /// The condition that class `c` in namespace `n` is one of the tables.
    pub fn condition(&self) -> String {
        match self {
            QueriedTables::Named([]) => "false".to_owned(),
            QueriedTables::Named(tables) => {
                let list = tables.iter().map(name_row).collect::<Vec<_>>().join(", ");
                let is_named = format!("(n.nspname, c.relname) IN ({list})");
                if !tables.iter().any(TableName::is_in_any_schema) {
                    return is_named;
                }
                format!(
                    "({is_named} OR ('*', c.relname) IN ({list}) AND c.relkind = 'r' \
                     AND c.relpersistence = 'p' AND {})",
                    QueriedTables::Every.condition()
                )
            }
            QueriedTables::Schemas(tables, decoder) => {
                let entries = tables.entries().unwrap_or_default();
                let named: Vec<_> = entries.iter().filter(|it| !it.is_pattern()).cloned().collect();
                let is_named = QueriedTables::Named(&named).condition();
                let is_sent = match decoder {
                    Decoder::TestDecoding => "c.relkind = 'r'".to_owned(),
                    Decoder::PgOutput => format!(
                        "c.relkind IN ('r', 'p') AND NOT (c.relispartition AND EXISTS (SELECT \
                         FROM pg_catalog.pg_partition_ancestors(c.oid) u \
                         JOIN pg_catalog.pg_class uc ON uc.oid = u.relid AND uc.oid <> c.oid \
                         JOIN pg_catalog.pg_namespace un ON un.oid = uc.relnamespace WHERE {}))",
                        selects(tables, "un", "uc")
                    ),
                };
                let is_selected = selects(tables, "n", "c");
                format!("({is_named} OR {is_selected} AND c.relpersistence = 'p' AND {is_sent})")
            }
            QueriedTables::Published(name) => {
                format!("c.oid IN (SELECT relid FROM {} t)", published_tables(&quote_literal(name)))
            }
            QueriedTables::Every => "c.relkind IN ('r', 'p') AND n.nspname NOT IN \
                ('pg_catalog', 'information_schema') AND n.nspname !~ '^pg_'"
                .to_owned(),
        }
    }
}

/// Column `a` is in the key of index `i`, not only included in it.
const IN_INDEX: &str = "a.attnum = ANY ((i.indkey::pg_catalog.int2[])[:i.indnkeyatts - 1])";

/// About tables and, under each partitioned one, its partitions. `pg_partition_tree` would wait for
/// a migration of any partition.
pub fn tables(which: QueriedTables<'_>) -> String {
    let owner = TableOwner::columns_sql();
    format!(
        "WITH asked AS (SELECT c.oid AS root FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE {}), \
         parts AS (SELECT root, root AS relid FROM asked UNION SELECT u.relid, c.oid \
         FROM pg_catalog.pg_class c, pg_catalog.unnest(ARRAY(SELECT \
         pg_catalog.pg_partition_ancestors(c.oid)::pg_catalog.oid)) u (relid) \
         WHERE c.relispartition AND (u.relid IN (SELECT root FROM asked)) IS TRUE) \
         SELECT rn.nspname AS root_schema, r.relname AS root_name, n.nspname AS schema, \
         c.relname AS name, c.oid, c.oid = r.oid AS is_root, c.relkind AS kind, \
         c.relpersistence AS persistence, c.relreplident AS identity, \
         EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisprimary \
         AND i.indimmediate AND i.indisvalid) AS has_key, \
         EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid \
         AND i.indisreplident AND i.indisvalid) AS has_index, \
         (SELECT x.relname FROM pg_catalog.pg_index i \
         JOIN pg_catalog.pg_class x ON x.oid = i.indexrelid WHERE i.indrelid = c.oid \
         AND i.indisunique AND i.indimmediate AND i.indisvalid AND i.indpred IS NULL \
         AND i.indexprs IS NULL AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a \
         WHERE a.attrelid = c.oid AND {IN_INDEX} AND (NOT a.attnotnull OR a.attgenerated <> '')) \
         ORDER BY i.indnkeyatts, x.relname LIMIT 1) AS unique_index, \
         (SELECT pg_catalog.array_to_string((pg_catalog.array_agg( \
         h.inhrelid::pg_catalog.regclass ORDER BY h.inhrelid))[:10], ', ') \
         FROM pg_catalog.pg_inherits h WHERE h.inhparent = c.oid AND c.relkind = 'r' \
         AND h.inhrelid NOT IN (SELECT root FROM asked)) AS children, \
         EXISTS (SELECT FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.oid \
         AND a.attgenerated <> '' AND NOT a.attisdropped) AS has_generated, \
         {owner}, {DEFERRABLE_KEY} \
         FROM parts p JOIN pg_catalog.pg_class c ON c.oid = p.relid \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         JOIN pg_catalog.pg_class r ON r.oid = p.root \
         JOIN pg_catalog.pg_namespace rn ON rn.oid = r.relnamespace \
         ORDER BY 1, 2, 5 DESC, 3, 4",
        which.condition()
    )
}

/// The type beneath column `a` if that is a domain, which inherits its output function.
const BASE_TYPE: &str = "(SELECT pg_catalog.min(b.oid) FROM pg_catalog.pg_type t \
    JOIN pg_catalog.pg_type b ON b.typoutput = t.typoutput AND b.typtype = 'b' \
    WHERE t.oid = a.atttypid AND t.typtype = 'd' AND t.typcategory <> 'A')";

/// The number of columns that one query returns. Even with the longest names, the answer then stays
/// well below the size limit for answers.
pub(super) const COLUMNS_PER_PAGE: usize = 65_536;

/// One page of the columns of tables, in their order. It begins with the table `first`, if given.
pub(super) fn columns_page(which: QueriedTables<'_>, first: Option<&TableName>) -> String {
    let start = first.map(|table| format!(" AND (n.nspname, c.relname) >= {}", name_row(table)));
    let condition = which.condition() + &start.unwrap_or_default();
    format!(
        "SELECT n.nspname AS schema, c.relname AS name, c.relreplident = 'f' AS is_full, \
         a.attname AS column, a.attnum AS number, \
         pg_catalog.format_type(a.atttypid, NULL) AS type_name, \
         a.atttypid AS type_oid, \
         a.attstorage <> 'p' AND (c.reltoastrelid <> 0 OR c.relkind = 'p') AS is_long, \
         a.attgenerated <> '' AS generated, {BASE_TYPE} AS base_oid, \
         (c.relreplident = 'f' AND NOT EXISTS (SELECT FROM pg_catalog.pg_index i \
         WHERE i.indrelid = c.oid AND i.indisprimary)) \
         OR EXISTS (SELECT FROM pg_catalog.pg_index i \
         WHERE i.indrelid = c.oid AND {IN_INDEX} \
         AND CASE WHEN c.relreplident IN ('d', 'f') THEN i.indisprimary \
         ELSE i.indisreplident END) AS key \
         FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid \
         WHERE {condition} AND a.attnum > 0 AND NOT a.attisdropped ORDER BY 1, 2, a.attnum \
         LIMIT {COLUMNS_PER_PAGE}"
    )
}

/// The shape of each table, and whether it may have had a parent or a child.
pub(super) fn shapes(which: QueriedTables<'_>) -> String {
    format!(
        "SELECT {SHAPE}, {HAS_MOVED} AS has_moved, \
         c.relkind = 'p' OR c.relhassubclass AS is_parent FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE {}",
        which.condition()
    )
}

/// One row for each table that one of these is a partition of, or inherits from, at any depth.
pub fn ancestors(which: QueriedTables<'_>) -> String {
    format!(
        "WITH RECURSIVE up AS (SELECT n.nspname, c.relname, h.inhparent \
         FROM pg_catalog.pg_inherits h JOIN pg_catalog.pg_class c ON c.oid = h.inhrelid \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE {} \
         UNION SELECT up.nspname, up.relname, h.inhparent \
         FROM up JOIN pg_catalog.pg_inherits h ON h.inhrelid = up.inhparent) \
         SELECT up.nspname AS schema, up.relname AS name, s.nspname AS parent_schema, \
         p.relname AS parent_name FROM up JOIN pg_catalog.pg_class p ON p.oid = up.inhparent \
         JOIN pg_catalog.pg_namespace s ON s.oid = p.relnamespace",
        which.condition()
    )
}

/// Creates a publication of these tables and their partitions. Inheriting tables are excluded: they
/// lack their parent's key, so their UPDATEs would begin to fail.
pub fn create_publication(
    name: &str,
    tables: &[TableName],
    operations: Operations,
    via_root: bool,
) -> String {
    let (schemas, tables): (Vec<_>, Vec<_>) = tables.iter().partition(|it| it.is_schema());
    let tables: Vec<String> = tables.iter().map(|t| format!("ONLY {}", quoted(t))).collect();
    let schemas: Vec<String> = schemas.iter().map(|it| sql_name(&it.schema)).collect();
    // A schema may get a partitioned table later.
    let options = publication_options(operations, via_root || !schemas.is_empty());
    let members = [("TABLE", tables), ("TABLES IN SCHEMA", schemas)].into_iter();
    let members = members.filter(|(_, list)| !list.is_empty());
    let members: Vec<String> =
        members.map(|(kind, list)| format!("{kind} {}", list.join(", "))).collect();
    let keyword = if members.is_empty() { "" } else { " FOR " };
    format!("CREATE PUBLICATION {}{keyword}{} {options}", sql_name(name), members.join(", "))
}

pub fn publish_all_tables(name: &str, operations: Operations) -> String {
    let options = publication_options(operations, true);
    format!("CREATE PUBLICATION {} FOR ALL TABLES {options}", sql_name(name))
}

/// The WITH clause of a publication.
fn publication_options(operations: Operations, via_root: bool) -> String {
    let wanted = [
        (operations.insert, "insert"),
        (operations.update, "update"),
        (operations.delete, "delete"),
        (operations.truncate, "truncate"),
    ];
    let publish: Vec<&str> = wanted.iter().filter(|(on, _)| *on).map(|(_, op)| *op).collect();
    let via_root = if via_root { ", publish_via_partition_root = true" } else { "" };
    format!("WITH (publish = '{}'{via_root})", publish.join(", "))
}

/// The open transactions, which keep a new slot from reaching its consistent point.
pub const BLOCKERS: &str = "SELECT pid::pg_catalog.text AS who, \
    pg_catalog.concat_ws(' ', usename, application_name, state) AS what, \
    pg_catalog.date_trunc('second', pg_catalog.now() - xact_start)::pg_catalog.text AS since \
    FROM pg_catalog.pg_stat_activity \
    WHERE backend_xid IS NOT NULL AND pid <> pg_catalog.pg_backend_pid() \
    UNION ALL SELECT 'prepared ' || gid, owner, \
    pg_catalog.date_trunc('second', pg_catalog.now() - prepared)::pg_catalog.text \
    FROM pg_catalog.pg_prepared_xacts ORDER BY 3 DESC LIMIT 10";

/// Terminates the session that is creating a slot, which also drops the unfinished slot.
pub fn abort_creation(slot: &str) -> String {
    format!(
        "SELECT pg_catalog.pg_terminate_backend(active_pid) \
         FROM pg_catalog.pg_replication_slots WHERE slot_name = {} AND active",
        quote_literal(slot)
    )
}

/// Where the log of a primary or of a standby ends.
pub const WAL_END: &str = "CASE WHEN pg_catalog.pg_is_in_recovery() \
    THEN pg_catalog.pg_last_wal_replay_lsn() ELSE pg_catalog.pg_current_wal_lsn() END";

/// Queries how much WAL a slot retains, how much more it may, the oldest open transaction, and
/// the standbys that it waits for.
pub fn watch_sql(slot: &str, version: u32) -> String {
    let reason = invalidation(version);
    let standbys = match version >= failover::SINCE {
        true => format!(", s.failover, {STANDBY_SLOTS}"),
        false => String::new(),
    };
    format!(
        "SELECT {WAL_END} AS wal_end, \
         restart_lsn, confirmed_flush_lsn, wal_status, safe_wal_size, {reason} AS invalid, \
         (SELECT pg_catalog.format('%s (%s, for %s)', who, what, since) \
         FROM ({BLOCKERS}) b LIMIT 1) \
         AS oldest{standbys} \
         FROM pg_catalog.pg_replication_slots AS s WHERE slot_name = {}",
        quote_literal(slot)
    )
}

/// Begins a query that locks tables.
pub const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout TO '1s'";

/// Finds the table that now has each name, and whether it, or else the original table, is in
/// `publication`. A dropped publication is reported by the stream instead.
pub fn names(known: &[&KnownTable], publication: Option<&str>) -> String {
    let table = |(at, KnownTable { oid, schema, name, .. }): (usize, &KnownTable)| {
        let schema = quote_literal(schema);
        let name = quote_literal(name);
        format!("({at}, {oid}::pg_catalog.oid, {schema}::pg_catalog.name, {name}::pg_catalog.name)")
    };
    let tables: Vec<String> = known.iter().copied().enumerate().map(table).collect();
    let is_published = publication.map(quote_literal).map_or("true".to_owned(), |publication| {
        format!(
            "NOT EXISTS (SELECT FROM pg_catalog.pg_publication WHERE pubname = {publication}) \
             OR (CASE WHEN t.oid IS NULL THEN n.nspname ELSE k.schema END, \
             COALESCE(t.relname, c.relname)) IN (SELECT schemaname, tablename FROM {} t)",
            published_tables(&publication)
        )
    });
    format!(
        "{LOCK_TIMEOUT}; WITH known (place, id, schema, name) AS (VALUES {}) \
         SELECT k.id, k.schema, k.name, n.nspname AS now_schema, c.relname AS now_name, \
         t.oid AS holder, t.relkind = 'p' AS is_partitioned, \
         k.place = pg_catalog.max(k.place) OVER (PARTITION BY k.schema, k.name) AS is_latest, \
         ({is_published}) IS TRUE AS is_published \
         FROM known k LEFT JOIN pg_catalog.pg_class c ON c.oid = k.id \
         LEFT JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         LEFT JOIN pg_catalog.pg_namespace s ON s.nspname = k.schema \
         LEFT JOIN pg_catalog.pg_class t ON t.relnamespace = s.oid AND t.relname = k.name \
         ORDER BY 2, 3",
        tables.join(", ")
    )
}

fn literals(names: &[String]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| quote_literal(name)).collect();
    quoted.join(", ")
}

/// The schema and the name of a table, as a row of two literals.
pub(crate) fn name_row(table: &TableName) -> String {
    format!("({}, {})", quote_literal(&table.schema), quote_literal(&table.name))
}
