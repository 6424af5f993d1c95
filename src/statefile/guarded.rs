//! The saved columns of those captured tables for which the configuration selects columns. With
//! them, a restarted capture recognizes an excluded column even if it was renamed. They were added
//! in format 7. The record of a reset holds them too, encoded with serde.

use serde::{Deserialize, Serialize};

/// Marks the number of a column that changes still to be read may have, and the catalog has not.
const FORMER: u16 = 1 << 15;

/// A table to which `exclude_columns` or `include_columns` applied.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct GuardedTable {
    pub oid: u32,
    /// Its name, followed by those of the tables that it was a part of.
    pub lineage: Vec<GuardedName>,
    /// Those of the catalog, followed by the former ones. Empty for a partition whose changes carry
    /// the name of its root.
    pub columns: Vec<GuardedColumn>,
    /// The end of the WAL when a set-up first missed the table, or last found a former column;
    /// else 0.
    pub missing_at: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct GuardedName {
    pub schema: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct GuardedColumn {
    pub name: String,
    /// Its `attnum`, with [`FORMER`] set if it was dropped or renamed since. Earlier builds wrote 0
    /// for a column that only a change had shown.
    pub number: u16,
    pub is_sent: bool,
}

impl GuardedColumn {
    pub fn attnum(&self) -> u16 {
        self.number & !FORMER
    }

    pub fn is_former(&self) -> bool {
        self.number & FORMER != 0
    }

    pub fn into_former(self) -> GuardedColumn {
        GuardedColumn { number: self.number | FORMER, ..self }
    }
}
