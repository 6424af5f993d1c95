//! Remembers the keys that the replication stream has changed while a table is read in chunks. A
//! chunk's row is left out if the chunk could not see a change that was already delivered, because
//! the older row would otherwise overwrite that change.
//!
//! Visibility is decided by transaction id and not by LSN, because a transaction can be in the WAL,
//! and streamed, before a query sees it. A change is forgotten once a chunk's MVCC snapshot sees
//! it, since every later one does too.

use std::str::FromStr;

use hashbrown::HashMap;
use twox_hash::XxHash3_128;

use crate::ingest::postgres::row::{Op, Row};
use crate::pg_wire::data_row::put_value;
use crate::pg_wire::pgoutput::Column;

/// Changed keys in a window (I5), which then takes 1.6 MB.
pub(super) const MAX_KEYS: usize = 50_000;

/// The result of `pg_current_snapshot()`, without the epochs, which the stream does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Visibility {
    xmax: u32,
    /// The running transactions below `xmax`, sorted.
    running: Vec<u32>,
}

impl FromStr for Visibility {
    type Err = ();

    fn from_str(text: &str) -> Result<Visibility, ()> {
        let xid = |text: &str| text.parse::<u64>().map(|xid| xid as u32).map_err(drop);
        let [_, xmax, running] = text.split(':').collect::<Vec<_>>()[..] else { return Err(()) };
        let mut running = running.split_terminator(',').map(xid).collect::<Result<Vec<_>, _>>()?;
        running.sort_unstable();
        Ok(Visibility { xmax: xid(xmax)?, running })
    }
}

impl Visibility {
    /// Whether the transaction had ended when the snapshot was taken.
    pub fn sees(&self, xid: u32) -> bool {
        xid.wrapping_sub(self.xmax).cast_signed() < 0 && self.running.binary_search(&xid).is_err()
    }
}

/// The keys of one change, each as the values of its columns in a DataRow.
#[derive(Debug, Default)]
pub struct Change {
    pub xid: u32,
    /// The key that the row has afterwards, or that the deleted row had. Empty if it is unknown.
    pub key: Vec<u8>,
    /// The key that an UPDATE took from the row. Empty if the row kept its key.
    pub old_key: Vec<u8>,
    /// The change lacks an unchanged TOAST value.
    pub is_partial: bool,
}

impl Change {
    /// Takes the keys of `row`, whose key columns have these names, into the reused buffers.
    pub fn read(&mut self, row: &Row<'_, '_>, names: &[String]) {
        self.xid = row.tx.xid;
        self.is_partial = is_partial(row);
        write_key(&mut self.key, row, names, |index| row.column(index));
        self.old_key.clear();
        if row.op == Op::Update && row.old.is_some() {
            if !write_key(&mut self.old_key, row, names, |index| row.old_value(index)) {
                self.key.clear();
            }
            if self.old_key == self.key {
                self.old_key.clear();
            }
        }
    }

    /// The row may have moved behind the cursor, and consumers lack one of its values.
    pub fn needs_reread(&self) -> bool {
        self.is_partial && !self.key.is_empty() && !self.old_key.is_empty()
    }
}

/// Whether the change lacks an unchanged TOAST value.
pub fn is_partial(row: &Row<'_, '_>) -> bool {
    let lacks = |(index, value): (usize, Column<'_>)| {
        value == Column::Unchanged && row.unchanged_value(index).is_none()
    };
    row.op == Op::Update && row.new.is_some_and(|new| new.iter().enumerate().any(lacks))
}

/// Returns false, and leaves `out` empty, if a value is missing.
fn write_key<'a>(
    out: &mut Vec<u8>,
    row: &Row<'_, 'a>,
    names: &[String],
    value: impl Fn(usize) -> Option<Column<'a>>,
) -> bool {
    out.clear();
    for name in names {
        let index = row.relation.columns.iter().position(|column| column.name == *name);
        match index.and_then(&value) {
            Some(Column::Text(text)) => put_value(out, text),
            Some(Column::Null) if row.relation.identity == b'f' => {
                out.extend((-1_i32).to_be_bytes())
            }
            _ => {
                out.clear();
                return false;
            }
        }
    }
    true
}

/// What to do with a row of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Send,
    /// Consumers have a newer version of the row, or its deletion.
    Skip,
    /// Consumers have a newer version that lacks a TOAST value.
    Reread,
}

#[derive(Clone, Copy, Debug)]
struct Changed {
    /// The last transaction that changed the key.
    xid: u32,
    /// No change has given consumers all values.
    is_partial: bool,
}

/// The changes since the window was opened.
#[derive(Debug, Default)]
pub struct Window {
    /// By the hash of the key.
    changed: HashMap<[u64; 2], Changed>,
    /// The latest snapshot.
    visibility: Option<Visibility>,
    /// Transactions whose changes may have been delivered before the window was opened.
    writers: Vec<u32>,
    /// A change is not recorded: a TRUNCATE, one without its key, or one too many.
    is_broken: bool,
}

fn hash(key: &[u8]) -> [u64; 2] {
    let hash = XxHash3_128::oneshot(key);
    [hash as u64, (hash >> 64) as u64]
}

impl Window {
    /// Takes the writers of the table, which were queried after the window was opened.
    pub fn set_writers(&mut self, writers: Vec<u32>) {
        self.writers = writers;
    }

    /// Records that a TRUNCATE has undone the delivered changes. They can no longer stand in for
    /// rows, so no chunk may be read until it sees them.
    pub fn handle_copies_emptied(&mut self) {
        self.writers.extend(self.changed.values().map(|changed| changed.xid));
    }

    /// Takes a newer snapshot.
    pub fn set_visibility(&mut self, visibility: Visibility) {
        self.changed.retain(|_, changed| !visibility.sees(changed.xid));
        self.writers.retain(|xid| !visibility.sees(*xid));
        self.visibility = Some(visibility);
    }

    /// A transaction that the latest snapshot does not see, and whose keys are unknown. No row of
    /// that snapshot may be sent.
    pub fn awaited_writer(&self) -> Option<u32> {
        self.writers.first().copied()
    }

    /// No row may be sent any more.
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Records a delivered change.
    pub fn record(&mut self, change: &Change) {
        let Change { xid, ref key, ref old_key, is_partial } = *change;
        if self.visibility.as_ref().is_some_and(|visibility| visibility.sees(xid)) {
            return;
        }
        if key.is_empty() || self.changed.len() >= MAX_KEYS {
            self.is_broken = true;
            return;
        }
        let changed = self.changed.entry(hash(key)).or_insert(Changed { xid, is_partial });
        // The earlier changes of this key were those of another row, if the row has moved here.
        let was_partial = changed.is_partial || !old_key.is_empty();
        *changed = Changed { xid, is_partial: is_partial && was_partial };
        if !old_key.is_empty() {
            self.changed.insert(hash(old_key), Changed { xid, is_partial: false });
        }
    }

    /// Removes the first `count` of `rereads`, which a chunk has asked for, and of which it has
    /// `sent` these. A key stays, at the end, while its change is partial and not visible: the
    /// chunk may not even have found a row under it. Returns whether any stays.
    pub fn settle(&self, rereads: &mut Vec<Vec<u8>>, count: usize, sent: &[Vec<u8>]) -> bool {
        let asked = rereads.drain(..count.min(rereads.len()));
        let stays = |key: &Vec<u8>| self.validate(key) == Verdict::Reread && !sent.contains(key);
        let again: Vec<Vec<u8>> = asked.filter(stays).collect();
        let is_repeated = !again.is_empty();
        rereads.extend(again);
        is_repeated
    }

    /// Judges a row that the latest snapshot has read.
    #[inline]
    pub fn validate(&self, key: &[u8]) -> Verdict {
        if self.changed.is_empty() {
            return Verdict::Send;
        }
        match self.changed.get(&hash(key)) {
            None => Verdict::Send,
            Some(Changed { is_partial: true, .. }) => Verdict::Reread,
            Some(_) => Verdict::Skip,
        }
    }
}
