//! Recognizes a table that `pg_upgrade` has carried into a new cluster, where its cursor stays
//! valid.
//!
//! `pg_upgrade` keeps the OIDs, the data files and the transaction counter, and creates the catalog
//! anew. The rows of such a table are therefore older than its own catalog entry. That is not so in
//! a cluster that merely has the same OIDs, because it was set up by the same script or from a
//! dump.

use super::catalog::PolledLayout;
use super::key::CursorKey;
use super::progress::TableIdentity;
use super::sql::{self, Statement};
use crate::pg_wire::query::Rows;

/// How many rows are examined at each end of those that were read.
const EXAMINED_ROWS: usize = 100;

/// Whether the table may be the `saved` one in an upgraded cluster. A system identifier begins with
/// the time of `initdb`, so that of the new cluster is greater.
pub(super) fn is_possible(saved: &TableIdentity, layout: &PolledLayout) -> bool {
    let now = &layout.identity;
    (saved.database, saved.oid) == (now.database, now.oid)
        && saved.system_id.cast_unsigned() < now.system_id.cast_unsigned()
        && layout.shows_xmin()
}

/// The query for [`is_proven`].
pub(super) fn query(layout: &PolledLayout, floor: Option<&CursorKey>) -> Statement {
    let table = sql::table_name(&layout.table);
    let tracking = &sql::order(layout)[0];
    let mut query = Statement::default();
    let bound = match floor.and_then(|floor| floor.texts().into_iter().next()) {
        Some(value) => format!("WHERE {tracking} <= {}", query.bind(value)),
        None => String::new(),
    };
    let [first, last] = ["ASC", "DESC"].map(|order| {
        format!(
            "(SELECT age(t.xmin) AS age FROM {table} t {bound} ORDER BY {tracking} {order} \
             LIMIT {EXAMINED_ROWS})"
        )
    });
    // No DDL rewrites the catalog row of the system column `ctid`.
    query.sql = format!(
        "SELECT age(xmin) >= 0 AND age(xmin) < (SELECT max(age) FROM ({first} UNION ALL {last}) r) \
         FROM pg_attribute WHERE attrelid = {}::oid AND attname = 'ctid'",
        layout.identity.oid
    );
    query
}

pub(super) fn is_proven(answer: &[Rows]) -> bool {
    answer.first().and_then(|rows| rows.rows.first()?.first()?.as_deref()) == Some("t")
}
