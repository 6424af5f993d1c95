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
    pub reading: Reading,
    pub cursor: Cursor,
}

/// What must stay the same while a table is read, also across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reading {
    /// The types and collations of the columns that order the rows.
    pub order: String,
    /// The column that an operator has put before the key in that order.
    pub order_by: Option<String>,
    /// The random seed of the rows' message ids; 0 until reading begins.
    pub id_seed: u64,
}

impl Reading {
    /// The stored text: `order`, and if they are set, the seed and the column, each after a NUL.
    pub(super) fn encode(&self) -> String {
        let Reading { order, order_by, id_seed } = self;
        match (id_seed, order_by) {
            (0, None) => order.clone(),
            (_, None) => format!("{order}\0{id_seed}"),
            (_, Some(column)) => format!("{order}\0{id_seed}\0{column}"),
        }
    }

    pub(super) fn decode(text: &str) -> Reading {
        let mut parts = text.splitn(3, '\0');
        let order = parts.next().unwrap_or_default().to_owned();
        let id_seed = parts.next().and_then(|seed| seed.parse().ok()).unwrap_or(0);
        Reading { order, order_by: parts.next().map(str::to_owned), id_seed }
    }
}

/// How far a snapshot is. A key has, for each column, a big-endian `u32` length and the text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The key of the last row that was read; empty before the first. With `order_by`, the row's
    /// value in that column comes first, and may be NULL.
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

/// The key in the cursor of a snapshot with `order_by`; `None` if the first value is malformed.
fn after_order_value(cursor: &[u8]) -> Option<&[u8]> {
    let (length, rest) = cursor.split_first_chunk()?;
    match u32::from_be_bytes(*length) {
        u32::MAX => Some(rest),
        length => rest.get(usize::try_from(length).ok()?..),
    }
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
        for TableSnapshot { name, key, reading, cursor, .. } in &snapshots.tables {
            if key.len() > 32 || cursor.rereads.len() > MAX_REREADS {
                let columns = key.len();
                let rereads = cursor.rereads.len();
                let seen = format!("{columns} key columns and {rereads} rereads in {name:?}");
                return bad(seen, "at most 32 and 4096");
            }
            let is_key = |bytes: &[u8]| key_columns(bytes) == Some(key.len());
            let is_position = match reading.order_by {
                _ if cursor.after.is_empty() => true,
                Some(_) => after_order_value(&cursor.after).is_some_and(is_key),
                None => is_key(&cursor.after),
            };
            if !is_position || !cursor.rereads.iter().all(|it| is_key(it)) {
                return bad(format!("a malformed key in {name:?}"), "a value for each key column");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_reading_is_frozen() {
        let golden = include_str!("../../tests/golden/state/v1.snapshot_reading");
        let order_by = Some("created_at".to_owned());
        let reading = Reading { order: "1184 ,20 ".into(), order_by, id_seed: 4711 };
        assert_eq!(reading.encode(), golden);
        assert_eq!(Reading::decode(golden), reading);
    }

    #[test]
    fn any_text_gives_a_reading_that_is_stored_without_loss() {
        let mut rng = fastrand::Rng::with_seed(5);
        let characters = ['\0', '0', '7', ' ', 'é'];
        for _ in 0..5_000 {
            let length = rng.usize(..12);
            let text: String = (0..length).map(|_| characters[rng.usize(..5)]).collect();
            let reading = Reading::decode(&text);
            assert_eq!(Reading::decode(&reading.encode()), reading, "{text:?}");
        }
    }

    #[test]
    fn an_order_value_may_be_null_but_not_incomplete() {
        assert_eq!(after_order_value(b"\xff\xff\xff\xffkey"), Some(&b"key"[..]));
        assert_eq!(after_order_value(b"\0\0\0\x01vkey"), Some(&b"key"[..]));
        assert_eq!(after_order_value(b"\0\0\0\x09v"), None);
    }
}
