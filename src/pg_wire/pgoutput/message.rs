//! The decoded `pgoutput` messages, borrowed from the input.

use crate::pg_wire::lsn::Lsn;

use super::relation::{RelationBody, RelationIds};
use super::tuple::Tuple;

/// One message. Times are microseconds since 2000-01-01 UTC. A change has an `xid` only between
/// [`Message::StreamStart`] and [`Message::StreamStop`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// The start of a committed transaction.
    Begin {
        /// The LSN of the commit record.
        final_lsn: Lsn,
        /// The time of the commit.
        commit_time: i64,
        /// The transaction id.
        xid: u32,
    },
    /// The end of a transaction.
    Commit {
        /// The LSN of the commit record.
        commit_lsn: Lsn,
        /// The end of the commit record, which is the position to confirm.
        end_lsn: Lsn,
        /// The time of the commit.
        commit_time: i64,
    },
    /// The transaction was replicated from another server.
    Origin {
        /// The commit LSN on the origin server.
        lsn: Lsn,
        /// Name of the replication origin.
        name: &'a str,
    },
    /// A relation's schema for the changes that follow.
    Relation {
        /// The transaction id, which is present only inside a streamed block.
        xid: Option<u32>,
        /// The relation's name and columns.
        relation: RelationBody<'a>,
    },
    /// Name of a type that is not builtin.
    Type {
        /// The transaction id, which is present only inside a streamed block.
        xid: Option<u32>,
        /// The type's OID.
        id: u32,
        /// The type's schema. An empty string stands for `pg_catalog`.
        namespace: &'a str,
        /// The type's name; for a domain, the name of its base type.
        name: &'a str,
    },
    /// A new row.
    Insert {
        /// The transaction id, which is present only inside a streamed block.
        xid: Option<u32>,
        /// The OID of the row's table.
        relation: u32,
        /// The inserted row.
        new: Tuple<'a>,
    },
    /// A changed row.
    Update {
        /// The transaction id, which is present only inside a streamed block.
        xid: Option<u32>,
        /// The OID of the row's table.
        relation: u32,
        /// The old row, as far as the replica identity provides it.
        old: Option<(OldKind, Tuple<'a>)>,
        /// The new row.
        new: Tuple<'a>,
    },
    /// A removed row.
    Delete {
        /// The transaction id, which is present only inside a streamed block.
        xid: Option<u32>,
        /// The OID of the row's table.
        relation: u32,
        /// Whether `old` is the key or the full row.
        kind: OldKind,
        /// The row, or its key with nulls in the other columns.
        old: Tuple<'a>,
    },
    /// Truncated tables.
    Truncate {
        /// The transaction id, which is present only inside a streamed block.
        xid: Option<u32>,
        /// The OIDs of the truncated tables.
        relations: RelationIds<'a>,
        /// Whether the statement had CASCADE, which also truncates referencing tables.
        cascade: bool,
        /// Whether the statement had RESTART IDENTITY, which resets the tables' sequences.
        restart_identity: bool,
    },
    /// A message of `pg_logical_emit_message`.
    Logical {
        /// The transaction id, which is present only inside a streamed block.
        xid: Option<u32>,
        /// Whether the message is part of its transaction. Otherwise it is never rolled back.
        transactional: bool,
        /// The WAL position of the message.
        lsn: Lsn,
        /// The prefix, which identifies the intended reader.
        prefix: &'a str,
        /// The bytes that the application emitted.
        content: &'a [u8],
    },
    /// The start of a streamed block of an in-progress transaction.
    StreamStart {
        /// The id of the top-level transaction.
        xid: u32,
        /// Whether this is the transaction's first block.
        first: bool,
    },
    /// The end of a streamed block.
    StreamStop,
    /// A streamed transaction committed.
    StreamCommit {
        /// The id of the top-level transaction.
        xid: u32,
        /// The LSN of the commit record.
        commit_lsn: Lsn,
        /// The end of the commit record.
        end_lsn: Lsn,
        /// The time of the commit.
        commit_time: i64,
    },
    /// A streamed transaction, or one of its subtransactions, aborted.
    StreamAbort {
        /// The id of the top-level transaction.
        xid: u32,
        /// The subtransaction; equal to `xid` if the whole transaction aborted.
        subxid: u32,
        /// The LSN and time of the abort, with `streaming = parallel`.
        abort: Option<(Lsn, i64)>,
    },
    /// The start of a two-phase transaction, which ends with [`Message::Prepare`].
    BeginPrepare(Prepared<'a>),
    /// The transaction was prepared.
    Prepare(Prepared<'a>),
    /// A prepared transaction committed.
    CommitPrepared(Prepared<'a>),
    /// A prepared transaction was rolled back.
    RollbackPrepared {
        /// The prepared transaction. `lsn` is the end of the prepare record, and `end_lsn` the end
        /// of the rollback record.
        prepared: Prepared<'a>,
        /// The time of the rollback.
        rollback_time: i64,
    },
    /// A streamed transaction was prepared.
    StreamPrepare(Prepared<'a>),
}

/// A step of a two-phase commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prepared<'a> {
    /// The LSN of the WAL record of the prepare, commit or rollback.
    pub lsn: Lsn,
    /// The end of the WAL record of the prepare, commit or rollback.
    pub end_lsn: Lsn,
    /// The time of the prepare or commit, in microseconds since 2000-01-01. For a rollback it is
    /// the time of the prepare.
    pub time: i64,
    /// The id of the top-level transaction.
    pub xid: u32,
    /// The global identifier that PREPARE TRANSACTION gave the transaction.
    pub gid: &'a str,
}

/// How much of the old row the server sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldKind {
    /// Only the columns of the replica identity. The other columns are sent as NULL.
    Key,
    /// The full row.
    Full,
}
