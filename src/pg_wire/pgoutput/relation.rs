//! The variable-length parts of messages other than rows: a relation's description and the relation
//! list of a truncate. Both are validated when they are decoded.

use crate::pg_wire::error::PgWireError;
use crate::pg_wire::reader::{Reader, wide};

use super::unexpected_byte_error;

/// The description of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelationBody<'a> {
    /// The relation's OID.
    pub id: u32,
    /// The relation's schema. An empty string stands for `pg_catalog`.
    pub namespace: &'a str,
    /// The relation's name, without quotes.
    pub name: &'a str,
    /// Replica identity: `d`efault, `n`othing, `f`ull or `i`ndex.
    pub identity: u8,
    columns: Columns<'a>,
}

/// One column of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColumnInfo<'a> {
    /// Whether the column is part of the replica identity.
    pub key: bool,
    /// The column's name, without quotes.
    pub name: &'a str,
    /// The OID of the column's type.
    pub type_oid: u32,
    /// The type modifier, such as a length or a precision, or -1 if there is none.
    pub type_modifier: i32,
}

impl<'a> RelationBody<'a> {
    pub(super) fn read(reader: &mut Reader<'a>) -> Result<RelationBody<'a>, PgWireError> {
        let id = reader.u32("relation")?;
        let namespace = reader.text("relation's schema")?;
        let name = reader.text("relation's name")?;
        let identity = reader.u8("replica identity")?;
        if !matches!(identity, b'd' | b'n' | b'f' | b'i') {
            return Err(unexpected_byte_error(
                "replica identity",
                identity,
                "'d', 'n', 'f' or 'i'",
            ));
        }
        let left = reader.u16("number of columns")?;
        let columns = Columns { reader: *reader, remaining_columns: left };
        for _ in 0..left {
            read_column_info(reader)?;
        }
        Ok(RelationBody { id, namespace, name, identity, columns })
    }

    /// The relation's columns, in the order of a row's values.
    pub fn columns(&self) -> Columns<'a> {
        self.columns
    }
}

/// An iterator over a relation's columns.
#[derive(Clone, Copy, Debug)]
pub struct Columns<'a> {
    reader: Reader<'a>,
    remaining_columns: u16,
}

impl<'a> Iterator for Columns<'a> {
    type Item = ColumnInfo<'a>;

    fn next(&mut self) -> Option<ColumnInfo<'a>> {
        self.remaining_columns = self.remaining_columns.checked_sub(1)?;
        // The bytes were validated during decoding, so this cannot fail.
        read_column_info(&mut self.reader).ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = usize::from(self.remaining_columns);
        (left, Some(left))
    }
}

impl ExactSizeIterator for Columns<'_> {}

impl PartialEq for Columns<'_> {
    fn eq(&self, other: &Self) -> bool {
        (*self).eq(*other)
    }
}

impl Eq for Columns<'_> {}

fn read_column_info<'a>(reader: &mut Reader<'a>) -> Result<ColumnInfo<'a>, PgWireError> {
    let key = super::read_bool_byte(reader, "column flags")?;
    Ok(ColumnInfo {
        key,
        name: reader.text("column's name")?,
        type_oid: reader.u32("column's type")?,
        type_modifier: reader.i32("column's type modifier")?,
    })
}

/// An iterator over relation OIDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelationIds<'a> {
    unread_oid_bytes: &'a [u8],
}

impl<'a> RelationIds<'a> {
    pub(super) fn read(reader: &mut Reader<'a>, count: u32) -> Result<Self, PgWireError> {
        let rest = reader.take(wide(count).saturating_mul(4), "list of relations")?;
        Ok(RelationIds { unread_oid_bytes: rest })
    }
}

impl Iterator for RelationIds<'_> {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        let (id, rest) = self.unread_oid_bytes.split_first_chunk()?;
        self.unread_oid_bytes = rest;
        Some(u32::from_be_bytes(*id))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.unread_oid_bytes.len() / 4;
        (left, Some(left))
    }
}

impl ExactSizeIterator for RelationIds<'_> {}
