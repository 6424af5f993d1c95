//! What set-up has learned about tables from the catalog: their definitions, and the configured
//! names that they have had. The descriptions in a replication stream lack both.

use hashbrown::HashMap;

use crate::config::TableName;
use crate::pg_wire::Lsn;

/// A table's definition, as setup read it from the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableFact {
    /// Schema, without quotes.
    pub schema: String,
    /// Name, without quotes.
    pub name: String,
    /// The table's OID, or 0 if it is unknown.
    pub oid: u32,
    /// The end of the WAL when the definition was read.
    pub as_of: Lsn,
    /// REPLICA IDENTITY FULL.
    pub full: bool,
    /// The columns in table order.
    pub columns: Vec<FactColumn>,
}

/// A column of a [`TableFact`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FactColumn {
    /// Name, without quotes.
    pub name: String,
    /// Type as `format_type` writes it without a modifier.
    pub type_name: String,
    /// Part of the replica identity. With REPLICA IDENTITY FULL, part of the primary key if the
    /// table has one.
    pub key: bool,
}

/// How a table's rows are handled while it has a name that is not configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The configured name, by which the rows are routed.
    pub table: TableName,
    /// Commits before this LSN predate the table's capture.
    pub since: Lsn,
    /// The table had the configured name at this LSN, so commits up to it are delivered.
    pub as_of: Lsn,
    /// Whether later commits stop the capture. Otherwise they are skipped.
    pub holds: bool,
}

impl Claim {
    /// The claim of a table that is not known to regain its name.
    pub fn lost(table: TableName) -> Claim {
        Claim { table, since: Lsn::INVALID, as_of: Lsn::INVALID, holds: true }
    }
}

/// All claims of a connection.
#[derive(Debug, Default)]
pub struct Claims {
    /// The claims by OID, for a decoder that reports OIDs.
    pub by_oid: HashMap<u32, Claim>,
    /// The claims by former name, for a decoder that reports only names.
    pub by_name: HashMap<TableName, Claim>,
}

/// The key of a table in a map by schema and name.
pub(crate) fn table_key(schema: &str, name: &str) -> String {
    format!("{schema}\0{name}")
}
