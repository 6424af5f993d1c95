//! Builds the queries for the tables of a publication from the catalog alone.
//!
//! The view `pg_publication_tables` locks every published table in newer versions of Postgres. If
//! the capture read it, the migration of one table would hold up its start, and the snapshots and
//! repairs of all other tables.

use crate::ingest::postgres_cdc::migrations::LOCKED;
use crate::pg_wire::query::quote_literal;

/// The column list of the row `r` of `pg_publication_rel`, or NULL without one. The detour through
/// JSON works on versions that lack the catalog column.
const COLUMN_LIST: &str = "NULLIF(pg_catalog.to_jsonb(r) -> 'prattrs', 'null')";
/// Whether publication `p` sends stored generated columns, which it can from Postgres 18 on.
const SENDS_GENERATED: &str = "(pg_catalog.to_jsonb(p) ->> 'pubgencols' = 's') IS TRUE";

/// Whether column `a` is sent, if `p` is its table's row of [`published_tables`].
pub(crate) const IS_COLUMN_SENT: &str = "COALESCE(p.column_list @> pg_catalog.to_jsonb(a.attnum), \
    a.attgenerated = '' OR a.attgenerated = 's' AND p.sends_generated)";

/// A subquery for the tables under whose names a publication sends changes. `publication` is an SQL
/// literal. The columns are `schemaname`, `tablename`, `relid`, the OID `member` of the row of
/// `pg_publication_rel` that applies, the two that [`IS_COLUMN_SENT`] reads, and the JSON array
/// `generated` of the generated columns that are sent.
pub(crate) fn published_tables(publication: &str) -> String {
    let id =
        format!("(SELECT o.oid FROM pg_catalog.pg_publication o WHERE pubname = {publication})");
    // pg_depend leads to the schemas, whose own catalog Postgres 14 lacks.
    let schemas = format!(
        "SELECT e.refobjid FROM pg_catalog.pg_depend d \
         JOIN pg_catalog.pg_depend e ON (e.classid, e.objid) = (d.classid, d.objid) \
         WHERE d.refclassid = 'pg_catalog.pg_publication'::pg_catalog.regclass \
         AND e.refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass AND d.refobjid = {id}"
    );
    let listed = format!("SELECT prrelid FROM pg_catalog.pg_publication_rel WHERE prpubid = {id}");
    // A publication of all tables lists only those of its EXCEPT clause, so before Postgres 19 it
    // lists none. The partitions of such a table are excluded with it.
    let is_excepted = format!(
        "(p.puballtables AND (c.oid IN ({listed}) OR c.relispartition AND ARRAY({listed}) \
         && ARRAY(SELECT pg_catalog.pg_partition_ancestors(c.oid)::pg_catalog.oid)))"
    );
    // The OIDs below 16384 belong to system tables.
    let is_member = |class: &str| {
        format!(
            "({class}.relkind IN ('r', 'p') AND {class}.relpersistence = 'p' \
             AND {class}.oid >= 16384 AND (p.puballtables OR {class}.relnamespace IN ({schemas}) \
             OR {class}.oid IN ({listed})))"
        )
    };
    let is_below_member = format!(
        "(c.relispartition AND EXISTS (SELECT FROM pg_catalog.pg_class u WHERE u.oid <> c.oid \
         AND u.oid = ANY (ARRAY(SELECT pg_catalog.pg_partition_ancestors(c.oid))) AND {}))",
        is_member("u")
    );
    let is_member = is_member("c");
    // Without OFFSET 0, the join takes quadratic time until the catalog is analyzed.
    format!(
        "(SELECT n.nspname AS schemaname, c.relname AS tablename, c.oid AS relid, r.oid AS member, \
         {COLUMN_LIST} AS column_list, {SENDS_GENERATED} AS sends_generated, \
         (SELECT pg_catalog.jsonb_agg(a.attname) FROM pg_catalog.pg_attribute a \
         WHERE a.attrelid = c.oid AND a.attgenerated = 's' AND COALESCE({COLUMN_LIST} @> \
         pg_catalog.to_jsonb(a.attnum), {SENDS_GENERATED})) AS generated \
         FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         JOIN pg_catalog.pg_publication p ON p.pubname = {publication} \
         LEFT JOIN LATERAL (SELECT * FROM pg_catalog.pg_publication_rel WHERE prrelid = c.oid \
         OFFSET 0) r ON r.prpubid = p.oid \
         AND c.relnamespace NOT IN ({schemas}) WHERE c.relkind IN ('r', 'p', 'f') \
         AND NOT {is_excepted} \
         AND CASE WHEN p.pubviaroot THEN {is_member} AND NOT {is_below_member} \
         ELSE c.relkind <> 'p' AND ({is_member} OR NOT p.puballtables AND {is_below_member}) END)"
    )
}

/// The tables of a publication and, from Postgres 15 on, their row filters and excluded columns.
/// Printing a row filter locks its table, so the text is left out while a migration holds that.
pub(super) fn sql(publication: &str, version: u32) -> String {
    let columns = "SELECT pg_catalog.json_agg(a.attname ORDER BY a.attnum) \
        FROM pg_catalog.pg_attribute a WHERE a.attrelid = r.prrelid AND a.attnum > 0 \
        AND NOT a.attisdropped";
    let narrowing = format!(
        ", r.prqual IS NOT NULL AS has_filter, r.prattrs IS NOT NULL AS has_list, \
         CASE WHEN r.prqual IS NOT NULL AND t.relid NOT IN ({LOCKED}) \
         THEN pg_catalog.pg_get_expr(r.prqual, t.relid) END AS filter, \
         ({columns} AND a.attgenerated = '' AND a.attnum <> ALL (r.prattrs)) AS unlisted, \
         ({columns} AND r.prqual::pg_catalog.text LIKE '%:varattno ' || a.attnum || ' %') \
         AS filtered, t.generated AS sent_generated"
    );
    format!(
        "SELECT schemaname AS schema, tablename AS name{} FROM {} t \
         LEFT JOIN pg_catalog.pg_publication_rel r ON r.oid = t.member ORDER BY 1, 2",
        if version >= 150_000 { narrowing.as_str() } else { "" },
        published_tables(&quote_literal(publication))
    )
}
