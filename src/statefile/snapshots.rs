//! The snapshots of a capture's tables, which format 7 saves beside the position of its slot.

use super::StateFile;
use super::format::Fault;
use super::guarded::GuardedTable;

/// The most tables with a snapshot in one capture.
pub(crate) const MAX_SNAPSHOTS: usize = 16_384;
/// The most rows of a table that wait to be read again.
pub(crate) const MAX_REREADS: usize = 4096;

/// The snapshots of one capture. The default is not saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Snapshots {
    /// The capture ran with `snapshot = "initial"`.
    pub is_initial: bool,
    /// In the order in which they are read.
    pub tables: Vec<TableSnapshot>,
}

/// What format 7 adds to a slot: its snapshots, or its tables with a list of columns, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotSnapshots {
    pub slot: String,
    pub snapshots: Snapshots,
    pub guarded: Vec<GuardedTable>,
}

/// The snapshot of one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableSnapshot {
    pub schema: String,
    pub name: String,
    /// 0 while it is unknown.
    pub oid: u32,
    /// An operator has requested it.
    pub is_requested: bool,
    /// The SQL condition of that request.
    pub condition: Option<String>,
    /// The names of the key's columns; empty until reading begins.
    pub key: Vec<String>,
    /// Their types and collations, which define the order of the rows.
    pub order: String,
    pub cursor: Cursor,
}

/// How far a snapshot is. A key has, for each column, a big-endian `u32` length and the text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The key of the last row that was read; empty before the first.
    pub after: Vec<u8>,
    /// No row follows that one.
    pub is_at_end: bool,
    /// The keys of rows that must be read again.
    pub rereads: Vec<Vec<u8>>,
    /// The rows that were sent.
    pub rows: u64,
}

impl Cursor {
    pub fn is_done(&self) -> bool {
        self.is_at_end && self.rereads.is_empty()
    }
}

/// The number of values in a key; `None` if it is malformed.
fn key_columns(mut key: &[u8]) -> Option<usize> {
    let mut count = 0;
    while let Some((length, rest)) = key.split_first_chunk() {
        key = rest.get(usize::try_from(u32::from_be_bytes(*length)).ok()?..)?;
        count += 1;
    }
    key.is_empty().then_some(count)
}

/// Checks the constraints that the archive's types cannot express.
pub(super) fn check(state: &StateFile) -> Result<(), Fault> {
    let all = &state.snapshots;
    for (index, SlotSnapshots { slot, snapshots, guarded }) in all.iter().enumerate() {
        let bad = |seen: String, expected| {
            Err(Fault::Inconsistent { place: format!("snapshots of {slot:?}"), seen, expected })
        };
        let is_known = state.captures.iter().any(|capture| capture.slot == *slot);
        if !is_known || all[..index].iter().any(|it| it.slot == *slot) {
            return bad("that slot".to_owned(), "one entry for a slot of this file");
        }
        if !guarded.is_sorted_by(|one, next| one.oid < next.oid)
            || guarded.iter().any(|table| table.lineage.is_empty())
        {
            return bad("its tables with a list".to_owned(), "ascending OIDs, each with a name");
        }
        let is_empty = *snapshots == Snapshots::default() && guarded.is_empty();
        if snapshots.tables.len() > MAX_SNAPSHOTS || is_empty {
            return bad(format!("{} tables", snapshots.tables.len()), "1 to 16384");
        }
        for TableSnapshot { name, key, cursor, .. } in &snapshots.tables {
            if key.len() > 32 || cursor.rereads.len() > MAX_REREADS {
                let columns = key.len();
                let rereads = cursor.rereads.len();
                let seen = format!("{columns} key columns and {rereads} rereads in {name:?}");
                return bad(seen, "at most 32 and 4096");
            }
            let after = Some(&cursor.after).filter(|after| !after.is_empty());
            if cursor.rereads.iter().chain(after).any(|it| key_columns(it) != Some(key.len())) {
                return bad(format!("a malformed key in {name:?}"), "a value for each key column");
            }
        }
    }
    Ok(())
}
