//! How far one table is read, acked, durable and committed, and the checkpoint of all tables.
//!
//! A position has two parts. Every row up to the *floor* is sent. The *journal* lists the rows
//! above the floor that are sent too: by 8 bytes of their id, or in a destructive source by their
//! key and `xmin`, from their ack until they are deleted or marked. It is a queue of bytes with
//! absolute offsets.

use std::collections::VecDeque;
use std::ops::Range;

use hashbrown::HashSet;
use serde::{Deserialize, Serialize};

use super::history::History;
use super::key::Key;
use crate::ingest::source::{BatchId, CheckpointFormat};

pub(super) const FORMAT: CheckpointFormat = CheckpointFormat { kind: "postgres_poll", version: 1 };
/// Bytes of all journals. With the keys of every table, a checkpoint stays below its 1 MiB.
pub(super) const MAX_JOURNAL_BYTES: usize = 512 * 1024;

/// What a position refers to. Under another identity it means nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Identity {
    /// The system identifier of the server, and the OID of the database.
    pub system_id: i64,
    pub database: u32,
    /// The table's OID; 0 until the table is first found.
    pub oid: u32,
    /// The tracking column, followed by the other columns of the primary key.
    pub key_columns: Vec<String>,
    pub delete_after_read: bool,
    pub processed_column: Option<String>,
}

impl Identity {
    fn is_destructive(&self) -> bool {
        self.delete_after_read || self.processed_column.is_some()
    }
}

/// One table in the checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct SavedTable {
    pub name: String,
    pub identity: Identity,
    pub floor: Option<Key>,
    pub journal: Vec<u8>,
    pub history: History,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Position {
    floor: Option<Key>,
    journal: Range<u64>,
}

/// The positions of one table.
#[derive(Default)]
pub(super) struct Progress {
    pub identity: Identity,
    pub history: History,
    read: Position,
    acked: Position,
    /// The position in the last checkpoint, which may not be on disk yet.
    saving: Position,
    durable: Position,
    /// Sealed batches that moved this table and are not acked, with the position at their end.
    sealed: VecDeque<(BatchId, Position)>,
    /// The journal from offset `base` on.
    journal: Vec<u8>,
    base: u64,
    /// The ids in the journal of `read`.
    sent: HashSet<u64>,
}

impl Progress {
    pub fn restore(SavedTable { identity, floor, journal, history, .. }: SavedTable) -> Progress {
        let acked = Position { floor, journal: 0..journal.len() as u64 };
        let (saving, durable) = (acked.clone(), acked.clone());
        let mut progress =
            Progress { identity, history, acked, saving, durable, journal, ..Progress::default() };
        progress.rewind();
        progress
    }

    /// The acked position.
    pub fn save(&mut self, name: String) -> SavedTable {
        self.saving.clone_from(&self.acked);
        let (identity, floor) = (self.identity.clone(), self.acked.floor.clone());
        let (journal, history) = (self.slice(&self.acked.journal).to_vec(), self.history.clone());
        SavedTable { name, identity, floor, journal, history }
    }

    /// Records the table's identity at its first lookup. An imported offset is kept, unless the
    /// source deletes or marks rows: such a source starts from the first remaining row.
    pub fn adopt(&mut self, identity: Identity) {
        if self.floor().is_some() && !identity.is_destructive() {
            self.identity = identity;
        } else {
            self.reset(identity);
        }
    }

    /// Starts over under another identity.
    pub fn reset(&mut self, identity: Identity) {
        let base = self.journal_end();
        let read = Position { floor: None, journal: base..base };
        let [acked, saving, durable] = [(); 3].map(|()| read.clone());
        let (history, empty) = (std::mem::take(&mut self.history), Progress::default());
        *self = Progress { identity, history, read, acked, saving, durable, base, ..empty };
    }

    pub fn floor(&self) -> Option<&Key> {
        self.read.floor.as_ref()
    }

    /// The floor, or else `initial_offset`.
    pub fn low(&self) -> Option<&Key> {
        self.floor().or(self.history.start())
    }

    #[inline]
    pub fn floor_mut(&mut self) -> &mut Option<Key> {
        &mut self.read.floor
    }

    pub fn journal_end(&self) -> u64 {
        self.read.journal.end
    }

    /// Bytes of the journal at the read position.
    #[inline]
    pub fn journal_len(&self) -> usize {
        self.slice(&self.read.journal).len()
    }

    #[inline]
    pub fn is_sent(&self, id: u128) -> bool {
        !self.sent.is_empty() && self.sent.contains(&(id as u64))
    }

    /// Records a row above the floor.
    pub fn record_id(&mut self, id: u128) {
        self.sent.insert(id as u64);
        self.record(&(id as u64).to_le_bytes());
    }

    /// Records row versions that their destination has acked.
    pub fn record_acked(&mut self, versions: &[u8]) {
        self.record(versions);
        self.acked.journal.end = self.read.journal.end;
    }

    fn record(&mut self, entry: &[u8]) {
        self.journal.extend_from_slice(entry);
        self.read.journal.end += entry.len() as u64;
    }

    /// Forgets the ids before this offset, because the floor has passed their rows.
    pub fn forget_ids(&mut self, until: u64) {
        let passed: Vec<u64> = ids(self.slice(&(self.read.journal.start..until))).collect();
        for id in &passed {
            self.sent.remove(id);
        }
        self.read.journal.start = until;
    }

    /// The read position differs from that of the last batch.
    pub fn has_moved(&self) -> bool {
        self.read != *self.sealed.back().map_or(&self.acked, |(_, position)| position)
    }

    /// Everything that was read is acked.
    pub fn is_acked(&self) -> bool {
        self.read == self.acked
    }

    pub fn seal(&mut self, id: BatchId) {
        if self.has_moved() {
            self.sealed.push_back((id, self.read.clone()));
        }
    }

    pub fn ack(&mut self, below: BatchId) {
        while let Some((_, position)) = self.sealed.pop_front_if(|(id, _)| *id < below) {
            self.acked = position;
        }
        self.trim(self.acked.journal.start);
    }

    pub fn handle_saved(&mut self) {
        self.durable.clone_from(&self.saving);
    }

    /// The row versions that may be deleted or marked, and the offset after them.
    pub fn committable(&self) -> Option<(&[u8], u64)> {
        let versions = self.slice(&self.durable.journal);
        (self.identity.is_destructive() && !versions.is_empty())
            .then_some((versions, self.durable.journal.end))
    }

    /// Drops the journal before this offset.
    pub fn trim(&mut self, until: u64) {
        self.journal.drain(..until.saturating_sub(self.base) as usize);
        self.base = self.base.max(until);
    }

    /// Goes back to the acked position.
    pub fn rewind(&mut self) {
        self.sealed.clear();
        self.read = self.acked.clone();
        self.journal.truncate((self.read.journal.end - self.base) as usize);
        if !self.identity.is_destructive() {
            self.sent = ids(self.slice(&self.read.journal)).collect();
        }
    }

    /// The acked and the durable position as text.
    pub fn describe(&self) -> [String; 2] {
        [&self.acked, &self.durable].map(|position| {
            let floor = position.floor.as_ref().map(|key| format!("({})", key.texts().join(", ")));
            let journal = self.slice(&position.journal);
            match (self.identity.is_destructive(), floor.unwrap_or_else(|| "start".into())) {
                (true, _) if journal.is_empty() => "committed".into(),
                (true, _) => "commit pending".into(),
                (false, floor) if position.journal.is_empty() => floor,
                (false, floor) => {
                    format!(
                        "{floor} + {} rows",
                        (position.journal.end - position.journal.start) / 8
                    )
                }
            }
        })
    }

    /// The part of `range` that is not trimmed.
    fn slice(&self, range: &Range<u64>) -> &[u8] {
        let index = |offset: u64| offset.saturating_sub(self.base) as usize;
        &self.journal[index(range.start)..index(range.end)]
    }
}

fn ids(journal: &[u8]) -> impl Iterator<Item = u64> {
    journal.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id))
}
