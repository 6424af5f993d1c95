//! Tracks how far each polled table has been read, acknowledged, saved and committed, and encodes
//! the checkpoint of all tables.
//!
//! A table normally has a [`Cursor`]. Its settled key, below which no new row is expected, is
//! called the *floor*. A *destructive* source, which deletes or marks the rows that it has sent,
//! needs no cursor. It lists each row by key and `xmin` from its acknowledgement until it is
//! deleted or marked. That list is a queue of bytes, addressed by absolute offsets.

use serde::{Deserialize, Serialize};

use super::history::TableHistory;
use super::key::CursorKey;
use super::origin::CursorOrigin;
use super::reuse::{ReuseMark, ReuseWatch};
use crate::ingest::cursor::{Cursor, Entry, SavedCursor};
use crate::ingest::source::{CheckpointError, CheckpointFormat};
use crate::statefile::routed::Checkpoint;

pub(super) const FORMAT: CheckpointFormat = CheckpointFormat { kind: "postgres_poll", version: 2 };
/// Bytes of all journals. With the keys of every table, a checkpoint stays below its 1 MiB.
pub(super) const MAX_JOURNAL_BYTES: usize = 512 * 1024;
/// The longest key with which the range of a count is saved.
const MAX_COUNTED_KEY_BYTES: usize = 128;

/// What a position refers to. Under another identity it means nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct TableIdentity {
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

impl TableIdentity {
    pub fn is_same_table(&self, other: &TableIdentity) -> bool {
        (self.system_id, self.database, self.oid) == (other.system_id, other.database, other.oid)
    }

    pub fn is_destructive(&self) -> bool {
        self.delete_after_read || self.processed_column.is_some()
    }
}

/// One table in the checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct SavedTable {
    pub name: String,
    pub identity: TableIdentity,
    pub cursor: SavedCursor<CursorKey>,
    /// The rows that are to be deleted or marked.
    pub versions: Vec<u8>,
    pub history: TableHistory,
    pub origin: CursorOrigin,
    /// The numbers and names of the excluded columns.
    pub excluded: Vec<(u32, String)>,
    /// It is stored behind the last table; see [`encode`].
    #[serde(skip)]
    pub reuse_mark: Option<ReuseMark>,
}

/// A table in version 1: its name, identity, floor, journal and history.
type TableV1 = (String, TableIdentity, Option<CursorKey>, Vec<u8>, TableHistory);

/// Writes a checkpoint of version 2. If any table has a [`ReuseMark`], a list with the mark of each
/// table follows the tables. Releases that do not know the marks ignore those bytes.
pub(super) fn encode(tables: &[SavedTable], display: String) -> Checkpoint {
    let marks: Vec<_> = tables.iter().map(|table| table.reuse_mark.as_ref()).collect();
    if marks.iter().any(Option::is_some) {
        FORMAT.encode(&(tables, marks), display)
    } else {
        FORMAT.encode(&tables, display)
    }
}

/// Reads a checkpoint of any version.
pub(super) fn decode(saved: &Checkpoint) -> Result<Vec<SavedTable>, CheckpointError> {
    if !matches!(saved, Checkpoint::Opaque(saved) if saved.version == 1) {
        let Ok((mut tables, marks)) = FORMAT.decode::<(Vec<SavedTable>, Vec<_>)>(saved) else {
            return FORMAT.decode(saved);
        };
        tables.iter_mut().zip(marks).for_each(|(table, mark)| table.reuse_mark = mark);
        return Ok(tables);
    }
    let convert = |(name, identity, floor, journal, history): TableV1| {
        let (versions, ids) =
            if identity.is_destructive() { (journal, Vec::new()) } else { (Vec::new(), journal) };
        // An entry gets its value when its row is read again.
        let entry =
            |id: &[u8; 8]| Entry { value: i64::MIN, id: u64::from_le_bytes(*id), version: 0 };
        let cursor = SavedCursor::new(floor, ids.as_chunks().0.iter().map(entry).collect());
        SavedTable { name, identity, cursor, versions, history, ..SavedTable::default() }
    };
    let tables: Vec<TableV1> = CheckpointFormat { version: 1, ..FORMAT }.decode(saved)?;
    Ok(tables.into_iter().map(convert).collect())
}

/// How far a checkpoint reaches.
#[derive(Clone, Default)]
struct SavedExtent {
    /// The cursor as text.
    shown: String,
    /// The offset after its versions.
    end: u64,
}

/// The positions of one table.
#[derive(Default)]
pub(super) struct TableProgress {
    pub identity: TableIdentity,
    pub history: TableHistory,
    pub origin: CursorOrigin,
    pub excluded: Vec<(u32, String)>,
    pub cursor: Cursor<CursorKey>,
    pub reuse: ReuseWatch,
    /// The journal's entries have versions, which doubles their size.
    pub has_versions: bool,
    /// The acked row versions from offset `base` on.
    versions: Vec<u8>,
    base: u64,
    /// The last checkpoint, which may not be on disk yet.
    saving: SavedExtent,
    durable: SavedExtent,
}

impl TableProgress {
    pub fn restore(saved: SavedTable) -> TableProgress {
        let SavedTable {
            identity, cursor, versions, history, origin, excluded, reuse_mark, ..
        } = saved;
        let cursor = Cursor::restore(cursor);
        let mut progress = TableProgress {
            identity,
            history,
            origin,
            excluded,
            cursor,
            versions,
            reuse: ReuseWatch::new(reuse_mark),
            ..TableProgress::default()
        };
        progress.saving = progress.acked();
        progress.handle_saved();
        progress
    }

    /// The acked position.
    pub fn save(&mut self, name: String) -> SavedTable {
        self.saving = self.acked();
        let mut cursor = self.cursor.save();
        cursor.shorten(|key| key.wire_len() > MAX_COUNTED_KEY_BYTES);
        let identity = self.identity.clone();
        let versions = self.versions.clone();
        let history = self.history.clone();
        let origin = self.origin.clone();
        SavedTable {
            name,
            identity,
            cursor,
            versions,
            history,
            origin,
            excluded: self.excluded.clone(),
            reuse_mark: self.reuse.mark.clone(),
        }
    }

    fn acked(&self) -> SavedExtent {
        let (floor, rows) = self.cursor.acked();
        let floor = floor.map_or("start".into(), |key| format!("({})", key.texts().join(", ")));
        let shown = if rows == 0 { floor } else { format!("{floor} + {rows} rows") };
        SavedExtent { shown, end: self.versions_end() }
    }

    /// Records the table's identity at its first lookup. An imported offset is kept, unless the
    /// source deletes or marks rows: such a source starts from the first remaining row.
    pub fn adopt(&mut self, identity: TableIdentity) {
        if self.cursor.settled().is_some() && !identity.is_destructive() {
            self.identity = identity;
        } else {
            self.reset(identity);
        }
    }

    /// Keeps the position in the cluster with this identifier, which `pg_upgrade` has made of the
    /// saved one. The statistics of the new cluster begin at zero.
    pub fn follow_upgrade(&mut self, system_id: i64) {
        self.identity.system_id = system_id;
        self.origin.follow_upgrade();
        self.history.follow_upgrade();
        self.reuse = ReuseWatch::default();
    }

    /// Starts over under another identity.
    pub fn reset(&mut self, identity: TableIdentity) {
        self.trim(self.versions_end());
        self.identity = identity;
        self.origin.reset();
        self.go_back(None);
    }

    /// Reads the rows above `value` again, and those above the acked floor.
    pub fn go_back(&mut self, value: Option<i64>) {
        let value = value.min(self.cursor.acked().0.and_then(CursorKey::number));
        let start = self.history.start().and_then(CursorKey::number);
        self.set_floor(value.filter(|_| value > start).map(|it| it.to_string()).as_deref());
    }

    /// Empties the journal, and puts the floor at this tracking value, whose rows may be unsent.
    pub fn set_floor(&mut self, value: Option<&str>) {
        self.cursor = Cursor::restore(SavedCursor::new(value.map(CursorKey::imported), Vec::new()));
        self.reuse = ReuseWatch::default();
        self.saving = self.acked();
        self.handle_saved();
    }

    /// Puts the floor at the start of the counted range. The journal stays, so that the rows beyond
    /// the old floor are not repeated.
    pub fn reread_counted_rows(&mut self) {
        self.cursor = Cursor::restore(self.cursor.save().before_counted_rows());
        self.saving = self.acked();
        self.handle_saved();
    }

    /// The floor, or else `initial_offset`.
    pub fn low(&self) -> Option<&CursorKey> {
        self.cursor.settled().or(self.history.start())
    }

    pub fn versions_end(&self) -> u64 {
        self.base + self.versions.len() as u64
    }

    /// The bytes of a checkpoint that one entry of the journal takes at most.
    #[inline]
    pub fn entry_bytes(&self) -> usize {
        if self.has_versions { 16 } else { 8 }
    }

    /// Bytes of the journal, or of the row versions.
    #[inline]
    pub fn journal_len(&self) -> usize {
        self.versions.len() + self.cursor.journal_len() * self.entry_bytes()
    }

    /// Records row versions that their destination has acked.
    pub fn record_acked(&mut self, versions: &[u8]) {
        self.versions.extend_from_slice(versions);
    }

    pub fn handle_saved(&mut self) {
        self.durable.clone_from(&self.saving);
    }

    /// The row versions that may be deleted or marked, and the offset after them.
    pub fn committable(&self) -> Option<(&[u8], u64)> {
        let versions = &self.versions[..self.durable.end.saturating_sub(self.base) as usize];
        (!versions.is_empty()).then_some((versions, self.durable.end))
    }

    /// Drops the row versions before this offset.
    pub fn trim(&mut self, until: u64) {
        self.versions.drain(..until.saturating_sub(self.base) as usize);
        self.base = self.base.max(until);
    }

    /// The acked and the durable position as text.
    pub fn describe(&self) -> [String; 2] {
        [self.acked(), self.durable.clone()].map(|SavedExtent { shown, end }| {
            match self.identity.is_destructive() {
                true if end <= self.base => "committed".into(),
                true => "commit pending".into(),
                false => shown,
            }
        })
    }
}
