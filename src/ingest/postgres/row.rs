//! Defines the decoded items of a replication stream, such as a changed row and the transaction
//! that it belongs to. Rows borrow from the received bytes, so that they need not be copied.

use super::relation::Relation;
use crate::fanout::route::Columns;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Column, OldKind, Tuple};

/// Set in the number of a snapshot row, so that its id differs from that of every change.
pub(crate) const ORDINAL_FLAG: u64 = 1 << 61;

/// The transaction a row belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxHead {
    /// The transaction id.
    pub xid: u32,
    /// The LSN of the commit record. test_decoding does not report that, so with it this is the end
    /// of the record.
    pub final_lsn: Lsn,
    /// The commit time, in microseconds since the Unix epoch.
    pub commit_time_us: i64,
}

/// The operation on a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// INSERT.
    Insert,
    /// UPDATE.
    Update,
    /// DELETE.
    Delete,
    /// TRUNCATE.
    Truncate,
}

impl Op {
    /// The SQL keyword.
    pub fn as_str(self) -> &'static str {
        match self {
            Op::Insert => "INSERT",
            Op::Update => "UPDATE",
            Op::Delete => "DELETE",
            Op::Truncate => "TRUNCATE",
        }
    }

    /// The first letter of the SQL keyword, as in the header `op`.
    pub fn letter(self) -> &'static str {
        match self {
            Op::Insert => "I",
            Op::Update => "U",
            Op::Delete => "D",
            Op::Truncate => "T",
        }
    }
}

/// One change to a row of a table.
#[derive(Clone, Copy, Debug)]
pub struct Row<'s, 'a> {
    /// The table's name and columns at the time of the change.
    pub relation: &'s Relation,
    /// Whether the change is an INSERT, UPDATE, DELETE or TRUNCATE.
    pub op: Op,
    /// The row after the change, or `None` for DELETE and TRUNCATE.
    pub new: Option<Tuple<'a>>,
    /// The row before the change, or only its key, as far as the replica identity supplies it.
    pub old: Option<(OldKind, Tuple<'a>)>,
    /// The transaction that made the change.
    pub tx: TxHead,
    /// The row's index in the transaction, from 0, counted before any filter.
    pub ordinal: u64,
}

impl<'a> Row<'_, 'a> {
    /// Whether a table snapshot read the row. Its `tx` then holds the LSN and the time of the
    /// snapshot watermark, which marks the row's chunk in the WAL.
    pub(crate) fn is_from_table_snapshot(&self) -> bool {
        self.ordinal & ORDINAL_FLAG != 0
    }

    /// A column's value for routing and payloads. It comes from the new row, or from the old row
    /// for an unchanged TOAST value or a delete. `None` means unknown, which differs from NULL.
    #[inline(always)]
    pub fn column(&self, index: usize) -> Option<Column<'a>> {
        match self.new {
            Some(new) => match new.nth(index)? {
                Column::Unchanged => self.unchanged_value(index).or(Some(Column::Unchanged)),
                known => Some(known),
            },
            None => self.old_value(index),
        }
    }

    /// The old row's value for an unchanged TOAST column. NULL counts as unknown, because a table
    /// partition may log only its key although its root table has REPLICA IDENTITY FULL. The server
    /// then sends NULL for the other columns.
    pub fn unchanged_value(&self, index: usize) -> Option<Column<'a>> {
        self.old_value(index).filter(|column| *column != Column::Null)
    }

    /// A column's value in the old row, if the server sent it. If only the key was sent, the other
    /// columns are unknown.
    pub fn old_value(&self, index: usize) -> Option<Column<'a>> {
        let (kind, old) = self.old?;
        if kind == OldKind::Key && !self.relation.columns.get(index)?.key {
            return None;
        }
        old.nth(index).filter(|column| *column != Column::Unchanged)
    }
}

impl Columns for Row<'_, '_> {
    #[inline]
    fn text(&self, index: usize) -> Option<&[u8]> {
        let Column::Text(text) = self.column(index)? else { return None };
        Some(text)
    }

    /// A TRUNCATE has no row, so its columns are absent and not unknown.
    fn is_unsent(&self, index: usize) -> bool {
        self.op != Op::Truncate && matches!(self.column(index), None | Some(Column::Unchanged))
    }
}

/// What decoding a replication message yields. A TRUNCATE yields several items, and so does the
/// commit of a transaction whose changes were buffered until then.
#[derive(Debug)]
pub enum Item<'s, 'a> {
    /// A change to deliver.
    Row(Row<'s, 'a>),
    /// A change that is too large for an Iggy message.
    TooLarge {
        /// The row without its values, which were not read.
        row: Row<'s, 'a>,
        /// The size of the server's message.
        size: u32,
    },
    /// A transaction is complete, with or without captured rows.
    TransactionEnd {
        /// The end of the commit record, which becomes the position once all rows are acked.
        end_lsn: Lsn,
        /// The LSN at which the commit record starts, or with test_decoding at which it ends.
        final_lsn: Lsn,
    },
    /// A keepalive of the server. Between transactions it lets the position move forward although
    /// no captured table has changed
    /// ([`crate::ingest::postgres_cdc::confirm::Confirm::keepalive`]).
    Keepalive {
        /// The WAL position up to which the server has decoded.
        wal_end: Lsn,
        /// Whether the server requests a reply.
        reply_requested: bool,
    },
    /// An operation that the caller must perform on a spill file, which buffers a large uncommitted
    /// transaction on disk.
    Spill(Spill),
    /// Nothing to deliver.
    Nothing,
}

/// An operation on the spill file of a transaction that was uncommitted when it arrived. The files
/// are valid for one connection, and are deleted at the start and after a reconnect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Spill {
    /// Write these bytes at `offset`, the end of the file. Offset 0 creates the file.
    Append {
        /// The transaction id.
        xid: u32,
        /// The offset in the file.
        offset: u64,
        /// The bytes to write.
        bytes: Vec<u8>,
    },
    /// Read `length` bytes at `offset` and hand them to
    /// [`crate::ingest::postgres_cdc::Stream::spilled`].
    Read {
        /// The transaction id.
        xid: u32,
        /// The offset in the file.
        offset: u64,
        /// The number of bytes to read.
        length: usize,
    },
    /// Delete the file.
    Drop {
        /// The transaction id.
        xid: u32,
    },
}
