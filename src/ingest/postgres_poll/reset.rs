//! What a polling source keeps of its tables through `tidegate state reset`.

use serde::{Deserialize, Serialize};

use super::history;
use super::key::CursorKey;
use super::progress::{self, SavedTable, TableIdentity, TableProgress};
use crate::config::PollPlan;
use crate::statefile::routed::Checkpoint;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct ForgottenTable {
    name: String,
    identity: TableIdentity,
    /// The numbers and names of the excluded columns, so that a rename is still noticed.
    excluded: Vec<(u32, String)>,
    /// The tracking value up to which rows were read, if it is an integer.
    floor: Option<i64>,
    /// The hash of the `initial_offset` at which reading began.
    initial_offset: Option<u64>,
}

/// `None` if the checkpoint cannot be read.
pub(crate) fn forgotten_tables(saved: &Checkpoint) -> Option<Vec<ForgottenTable>> {
    let forget = |table: SavedTable| {
        let name = table.name.clone();
        let progress = TableProgress::restore(table);
        let floor = progress.low().and_then(CursorKey::number);
        let initial_offset = progress.history.resolved();
        let identity = progress.identity;
        let excluded = progress.excluded;
        ForgottenTable { name, identity, excluded, floor, initial_offset }
    };
    Some(progress::decode(saved).ok()?.into_iter().map(forget).collect())
}

/// A checkpoint without positions, which has only the excluded columns.
pub(crate) fn checkpoint(tables: &[ForgottenTable]) -> Checkpoint {
    let guarded = tables.iter().filter(|table| !table.excluded.is_empty()).cloned();
    let saved = guarded.map(|ForgottenTable { name, identity, excluded, .. }| SavedTable {
        name,
        identity,
        excluded,
        ..SavedTable::default()
    });
    progress::encode(&saved.collect::<Vec<_>>(), String::new())
}

/// Whether the `initial_offset` of `plan` is known not to lie beyond any of the positions.
pub(crate) fn skips_nothing(plan: &PollPlan, tables: &[ForgottenTable]) -> bool {
    let Some(text) = plan.initial_offset.as_deref() else { return true };
    // A word such as `now` has a later value each time.
    let is_fixed = text.starts_with(|first: char| first.is_ascii_digit());
    tables.iter().all(|table| {
        let is_same = is_fixed && table.initial_offset == Some(history::hash(text));
        is_same || text.parse().is_ok_and(|start: i64| Some(start) <= table.floor)
    })
}
