//! Messages of the `pgoutput` plugin, protocol versions 1 to 4, borrowed from the input. Decoding
//! validates the whole message, so iterating over its columns cannot fail. Trailing bytes are
//! refused.
//!
//! ```text
//! 'B' final_lsn:8 time:8 xid:4                 'C' flags:1 commit:8 end:8 time:8
//! 'R' [xid:4] id:4 namespace\0 name\0 identity:1 n:2 ( key:1 name\0 type:4 modifier:4 ) * n
//! 'Y' [xid:4] id:4 namespace\0 name\0          'O' lsn:8 name\0
//! 'I' [xid:4] relation:4 'N' tuple             'D' [xid:4] relation:4 'K'|'O' tuple
//! 'U' [xid:4] relation:4 ['K'|'O' tuple] 'N' tuple
//! 'T' [xid:4] n:4 flags:1 ( relation:4 ) * n   'M' [xid:4] flags:1 lsn:8 prefix\0 len:4 content
//! 'S' xid:4 first:1   'E'   'c' xid:4 flags:1 commit:8 end:8 time:8
//! 'A' xid:4 subxid:4 [lsn:8 time:8]            'b' prepare:8 end:8 time:8 xid:4 gid\0
//! 'P' 'K' 'p' flags:1 lsn:8 end:8 time:8 xid:4 gid\0    'r' as these, with a second time:8
//! ```

mod logical;
mod message;
mod relation;
#[cfg(test)]
mod tests;
mod tuple;

use super::error::PgWireError;
use super::lsn::Lsn;
use super::reader::Reader;

pub(crate) use logical::LogicalMessageHeader;
pub use message::{Message, OldKind, Prepared};
pub use relation::{ColumnInfo, Columns, RelationBody, RelationIds};
pub use tuple::{Column, Full, Tuple, TupleBuilder, TupleColumns};

/// A message that does not follow its layout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("pgoutput message {tag:?} of {length} bytes, at byte {offset}: {problem}")]
pub struct DecodeError {
    /// The message's first byte, or NUL if the message is empty.
    pub tag: char,
    /// The message's length in bytes.
    pub length: usize,
    /// The byte offset in the message at which decoding failed.
    pub offset: usize,
    /// What was wrong with the bytes at which decoding failed.
    pub problem: PgWireError,
}

/// Decodes one message. `streamed` is true between Stream Start and Stream Stop, where each change
/// begins with a transaction id.
pub fn decode(data: &[u8], streamed: bool) -> Result<Message<'_>, DecodeError> {
    let mut reader = Reader::new(data);
    let message = read_message(&mut reader, streamed);
    match message.and_then(|message| reader.end("message").map(|()| message)) {
        Ok(message) => Ok(message),
        Err(problem) => Err(decode_error(data, reader, problem)),
    }
}

/// The fast path for a valid Insert outside a streamed block. It returns the same relation and row
/// as [`decode`], without the cost of moving the large enum.
#[inline]
pub fn plain_insert(data: &[u8]) -> Option<(u32, Tuple<'_>)> {
    let ([b'I', a, b, c, d, b'N'], tuple) = data.split_first_chunk()? else { return None };
    Some((u32::from_be_bytes([*a, *b, *c, *d]), Tuple::read_exact(tuple)?))
}

/// Decodes the start of an Insert, Update or Delete: the transaction id if `streamed`, and the
/// relation.
pub fn change_head(head: &[u8], streamed: bool) -> Result<(Option<u32>, u32), DecodeError> {
    let mut reader = Reader::new(head);
    let mut read = || {
        reader.u8("tag")?;
        let xid = streamed.then(|| reader.u32("transaction")).transpose()?;
        Ok((xid, reader.u32("relation")?))
    };
    read().map_err(|problem| decode_error(head, reader, problem))
}

#[cold]
fn decode_error(data: &[u8], reader: Reader<'_>, problem: PgWireError) -> DecodeError {
    let tag = data.first().copied().map_or('\0', char::from);
    let offset = data.len().saturating_sub(reader.rest().len());
    DecodeError { tag, length: data.len(), offset, problem }
}

fn read_message<'a>(reader: &mut Reader<'a>, streamed: bool) -> Result<Message<'a>, PgWireError> {
    let tag = reader.u8("tag")?;
    if let b'I' | b'U' | b'D' | b'R' | b'Y' | b'T' | b'M' = tag {
        let xid = if streamed { Some(reader.u32("transaction")?) } else { None };
        return match tag {
            b'I' => read_insert(reader, xid),
            b'U' => read_update(reader, xid),
            b'D' => read_delete(reader, xid),
            b'R' => Ok(Message::Relation { xid, relation: RelationBody::read(reader)? }),
            b'Y' => read_type_message(reader, xid),
            b'T' => read_truncate(reader, xid),
            _ => read_logical_message(reader, xid),
        };
    }
    match tag {
        b'B' => Ok(Message::Begin {
            final_lsn: read_lsn(reader, "final LSN")?,
            commit_time: reader.i64("commit time")?,
            xid: reader.u32("transaction")?,
        }),
        b'C' => read_commit(reader),
        b'O' => Ok(Message::Origin {
            lsn: read_lsn(reader, "origin's LSN")?,
            name: reader.text("origin's name")?,
        }),
        b'S' => Ok(Message::StreamStart {
            xid: reader.u32("transaction")?,
            first: read_bool_byte(reader, "first piece")?,
        }),
        b'E' => Ok(Message::StreamStop),
        b'c' => read_stream_commit(reader),
        b'A' => read_stream_abort(reader),
        b'b' => Ok(Message::BeginPrepare(read_prepared_transaction(reader)?)),
        b'P' => read_prepared_with_flags(reader).map(Message::Prepare),
        b'K' => read_prepared_with_flags(reader).map(Message::CommitPrepared),
        b'p' => read_prepared_with_flags(reader).map(Message::StreamPrepare),
        b'r' => read_rollback_prepared(reader),
        _ => Err(unexpected_byte_error("tag", tag, "a message of pgoutput versions 1 to 4")),
    }
}

fn read_insert<'a>(reader: &mut Reader<'a>, xid: Option<u32>) -> Result<Message<'a>, PgWireError> {
    let relation = reader.u32("relation")?;
    match reader.u8("kind of tuple")? {
        b'N' => Ok(Message::Insert { xid, relation, new: Tuple::read(reader)? }),
        kind => Err(unexpected_byte_error("kind of tuple", kind, "'N'")),
    }
}

fn read_update<'a>(reader: &mut Reader<'a>, xid: Option<u32>) -> Result<Message<'a>, PgWireError> {
    let relation = reader.u32("relation")?;
    let mut kind = reader.u8("kind of tuple")?;
    let mut old = None;
    if let Some(old_kind) = old_row_kind_of_tag(kind) {
        old = Some((old_kind, Tuple::read(reader)?));
        kind = reader.u8("kind of the new tuple")?;
    }
    match kind {
        b'N' => Ok(Message::Update { xid, relation, old, new: Tuple::read(reader)? }),
        kind if old.is_some() => Err(unexpected_byte_error("kind of the new tuple", kind, "'N'")),
        kind => Err(unexpected_byte_error("kind of tuple", kind, "'K', 'O' or 'N'")),
    }
}

fn read_delete<'a>(reader: &mut Reader<'a>, xid: Option<u32>) -> Result<Message<'a>, PgWireError> {
    let relation = reader.u32("relation")?;
    let kind = reader.u8("kind of tuple")?;
    match old_row_kind_of_tag(kind) {
        Some(kind) => Ok(Message::Delete { xid, relation, kind, old: Tuple::read(reader)? }),
        None => Err(unexpected_byte_error("kind of tuple", kind, "'K' or 'O'")),
    }
}

fn old_row_kind_of_tag(kind: u8) -> Option<OldKind> {
    match kind {
        b'K' => Some(OldKind::Key),
        b'O' => Some(OldKind::Full),
        _ => None,
    }
}

fn read_type_message<'a>(
    reader: &mut Reader<'a>,
    xid: Option<u32>,
) -> Result<Message<'a>, PgWireError> {
    Ok(Message::Type {
        xid,
        id: reader.u32("type")?,
        namespace: reader.text("type's schema")?,
        name: reader.text("type's name")?,
    })
}

fn read_truncate<'a>(
    reader: &mut Reader<'a>,
    xid: Option<u32>,
) -> Result<Message<'a>, PgWireError> {
    let count = reader.u32("number of relations")?;
    let flags = reader.u8("truncate flags")?;
    if flags & !3 != 0 {
        return Err(unexpected_byte_error("truncate flags", flags, "cascade 1 and restart 2"));
    }
    let relations = RelationIds::read(reader, count)?;
    let cascade = flags & 1 != 0;
    let restart_identity = flags & 2 != 0;
    Ok(Message::Truncate { xid, relations, cascade, restart_identity })
}

fn read_logical_message<'a>(
    reader: &mut Reader<'a>,
    xid: Option<u32>,
) -> Result<Message<'a>, PgWireError> {
    let transactional = read_bool_byte(reader, "message flags")?;
    let lsn = read_lsn(reader, "message's LSN")?;
    let prefix = reader.text("message's prefix")?;
    let length = reader.u32("message's length")?;
    let content = reader.take(super::reader::wide(length), "message's content")?;
    Ok(Message::Logical { xid, transactional, lsn, prefix, content })
}

fn read_commit<'a>(reader: &mut Reader<'a>) -> Result<Message<'a>, PgWireError> {
    read_unused_flags(reader)?;
    Ok(Message::Commit {
        commit_lsn: read_lsn(reader, "commit LSN")?,
        end_lsn: read_lsn(reader, "end LSN")?,
        commit_time: reader.i64("commit time")?,
    })
}

fn read_stream_commit<'a>(reader: &mut Reader<'a>) -> Result<Message<'a>, PgWireError> {
    let xid = reader.u32("transaction")?;
    read_unused_flags(reader)?;
    Ok(Message::StreamCommit {
        xid,
        commit_lsn: read_lsn(reader, "commit LSN")?,
        end_lsn: read_lsn(reader, "end LSN")?,
        commit_time: reader.i64("commit time")?,
    })
}

fn read_stream_abort<'a>(reader: &mut Reader<'a>) -> Result<Message<'a>, PgWireError> {
    let xid = reader.u32("transaction")?;
    let subxid = reader.u32("subtransaction")?;
    let abort = if reader.rest().is_empty() {
        None
    } else {
        Some((read_lsn(reader, "abort LSN")?, reader.i64("abort time")?))
    };
    Ok(Message::StreamAbort { xid, subxid, abort })
}

fn read_prepared_with_flags<'a>(reader: &mut Reader<'a>) -> Result<Prepared<'a>, PgWireError> {
    read_unused_flags(reader)?;
    read_prepared_transaction(reader)
}

fn read_prepared_transaction<'a>(reader: &mut Reader<'a>) -> Result<Prepared<'a>, PgWireError> {
    Ok(Prepared {
        lsn: read_lsn(reader, "prepare LSN")?,
        end_lsn: read_lsn(reader, "end LSN")?,
        time: reader.i64("prepare time")?,
        xid: reader.u32("transaction")?,
        gid: reader.text("name of the prepared transaction")?,
    })
}

fn read_rollback_prepared<'a>(reader: &mut Reader<'a>) -> Result<Message<'a>, PgWireError> {
    read_unused_flags(reader)?;
    let at = read_lsn(reader, "prepare's end LSN")?;
    let end_lsn = read_lsn(reader, "rollback's end LSN")?;
    let time = reader.i64("prepare time")?;
    let rollback_time = reader.i64("rollback time")?;
    let xid = reader.u32("transaction")?;
    let gid = reader.text("name of the prepared transaction")?;
    let prepared = Prepared { lsn: at, end_lsn, time, xid, gid };
    Ok(Message::RollbackPrepared { prepared, rollback_time })
}

fn read_lsn(reader: &mut Reader<'_>, what: &'static str) -> Result<Lsn, PgWireError> {
    reader.u64(what).map(Lsn)
}

/// Reads a flags byte that no protocol version uses.
fn read_unused_flags(reader: &mut Reader<'_>) -> Result<(), PgWireError> {
    match reader.u8("flags")? {
        0 => Ok(()),
        flags => Err(unexpected_byte_error("flags", flags, "0")),
    }
}

fn read_bool_byte(reader: &mut Reader<'_>, what: &'static str) -> Result<bool, PgWireError> {
    match reader.u8(what)? {
        0 => Ok(false),
        1 => Ok(true),
        other => Err(unexpected_byte_error(what, other, "0 or 1")),
    }
}

#[cold]
fn unexpected_byte_error(what: &'static str, seen: u8, expected: &'static str) -> PgWireError {
    let seen = if seen.is_ascii_graphic() {
        format!("'{}'", char::from(seen))
    } else {
        format!("{seen:#04x}")
    };
    PgWireError::Invalid { what, seen, expected }
}
