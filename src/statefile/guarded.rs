//! The columns of the captured tables that have a list of columns, which format 7 saves so that a
//! start recognizes an excluded column under another name.

/// A table to which `exclude_columns` or `include_columns` applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GuardedTable {
    pub oid: u32,
    /// Its name, followed by those of the tables that it was a part of.
    pub lineage: Vec<GuardedName>,
    /// Those of the catalog, followed by those that changes have shown since.
    pub columns: Vec<GuardedColumn>,
    /// The end of the WAL when a set-up first missed the table; 0 while it is captured.
    pub missing_at: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GuardedName {
    pub schema: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GuardedColumn {
    pub name: String,
    /// Its `attnum`; 0 if only a change has shown the column.
    pub number: u16,
    pub is_sent: bool,
}
