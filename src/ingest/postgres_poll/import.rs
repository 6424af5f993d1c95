//! Builds a checkpoint from the offsets that Iggy's own Postgres source connector has saved.
//!
//! That connector saves only a value of the tracking column, and may have stopped among several
//! rows with that value. Those rows are therefore read again. A source that deletes or marks its
//! rows ignores the offset, because every remaining unmarked row is unsent, even below the offset.

use super::key::{CursorKey, MAX_KEY_BYTES};
use super::position_text;
use super::progress::{FORMAT, SavedTable};
use crate::config::{PollPlan, TableName};
use crate::ingest::cursor::SavedCursor;
use crate::ingest::import::postgres_offsets;
use crate::statefile::routed::Checkpoint;

pub(crate) fn import(plan: &PollPlan, bytes: &[u8]) -> Result<Checkpoint, String> {
    let mut offsets = postgres_offsets(bytes)?;
    let mut saved = Vec::new();
    let mut parts = Vec::new();
    if plan.is_destructive() {
        return Ok(FORMAT.encode(&saved, "the rows that are not deleted or marked".into()));
    }
    for (table, written) in plan.tables.iter().zip(&plan.written_tables) {
        let is_it = |name: &&String| TableName::parse(name).as_ref() == Ok(table);
        let name = offsets.keys().find(|name| *name == written).or(offsets.keys().find(is_it));
        let Some(offset) = name.cloned().and_then(|name| offsets.remove(&name)) else {
            parts.push(format!("{table} has no offset"));
            continue;
        };
        let floor = CursorKey::imported(&offset);
        if floor.wire_len() > MAX_KEY_BYTES || offset.contains('\0') {
            return Err(format!(
                "the offset of {table} has {} bytes, expected a key of at most {MAX_KEY_BYTES} \
                 without NUL",
                offset.len()
            ));
        }
        parts.push(format!("{table} ({offset})"));
        saved.push(SavedTable {
            name: table.to_string(),
            cursor: SavedCursor::new(Some(floor), Vec::new()),
            ..SavedTable::default()
        });
    }
    parts.extend(offsets.keys().map(|name| format!("{name} is not in tables")));
    Ok(FORMAT.encode(&saved, position_text(&parts)))
}
