//! The advice for a table whose primary key is `DEFERRABLE`.
//!
//! Two rows can share such a key for a while, so Postgres does not accept it as a replica identity.
//! The usual advice fails too, because a table cannot get a second primary key.

use serde::Deserialize;

use crate::ingest::postgres::fix::Fix;
use crate::status::advice::sql_name;

/// The output column `deferrable_key`, which has the [`DeferrableKey`] of class `c` as JSON. A key
/// that a partition inherits is described at its root, because only that one can be dropped.
pub(super) const DEFERRABLE_KEY: &str = "(SELECT (SELECT pg_catalog.json_build_object(\
    'schema', ks.nspname, 'table', kt.relname, 'name', kc.conname, 'columns', ARRAY(SELECT \
    ka.attname FROM pg_catalog.pg_attribute ka WHERE ka.attrelid = kt.oid \
    AND ka.attnum = ANY (kc.conkey) ORDER BY pg_catalog.array_position(kc.conkey, ka.attnum))) \
    FROM pg_catalog.pg_constraint kc JOIN pg_catalog.pg_class kt ON kt.oid = kc.conrelid \
    JOIN pg_catalog.pg_namespace ks ON ks.oid = kt.relnamespace WHERE kc.contype = 'p' \
    AND kc.conindid = COALESCE(pg_catalog.pg_partition_root(ki.indexrelid), ki.indexrelid)) \
    FROM pg_catalog.pg_index ki WHERE ki.indrelid = c.oid AND ki.indisprimary \
    AND NOT ki.indimmediate) AS deferrable_key";

#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
pub struct DeferrableKey {
    schema: String,
    table: String,
    name: String,
    columns: Vec<String>,
}

impl DeferrableKey {
    /// Postgres cannot alter a primary key, so the statement replaces it. No foreign key is in the
    /// way, because none can refer to a deferrable key.
    pub fn remedies(&self) -> Fix {
        let columns: Vec<String> = self.columns.iter().map(|it| sql_name(it)).collect();
        let name = sql_name(&self.name);
        Fix::sql(format!(
            "if the application never swaps or shifts keys, replace the deferrable primary key \
             with `ALTER TABLE {}.{} DROP CONSTRAINT IF EXISTS {name}, ADD CONSTRAINT {name} \
             PRIMARY KEY ({})` (blocks reads and writes while it runs)",
            sql_name(&self.schema),
            sql_name(&self.table),
            columns.join(", ")
        ))
        .or("create a unique index on other NOT NULL columns, and make it the replica identity")
    }
}
