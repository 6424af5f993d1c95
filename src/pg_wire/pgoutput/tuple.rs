//! Rows in `pgoutput` format, which are validated once and iterated many times, and their builder.
//!
//! ```text
//! tuple   count:2 column * count
//! column  'n' | 'u' | 't' length:4 bytes | 'b' length:4 bytes
//! ```
//!
//! Invariant: the slice of a [`Tuple`] was either validated by [`Tuple::read`] or written by
//! [`TupleBuilder`].

use crate::pg_wire::error::PgWireError;
use crate::pg_wire::reader::{Reader, wide};

/// The size of the kind byte and the length field that precede a value.
const VALUE_HEADER_LEN: usize = 5;
/// The most capacity that a builder keeps between rows, in bytes.
const MAX_KEPT_BUFFER_BYTES: usize = 1 << 20;

/// One value of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column<'a> {
    /// NULL.
    Null,
    /// An unchanged TOAST value that the server did not send. It is not NULL.
    Unchanged,
    /// The value in text format, in the session's client encoding.
    Text(&'a [u8]),
    /// The type's binary form.
    Binary(&'a [u8]),
}

/// A row in `pgoutput` format. It borrows its bytes, so it is cheap to copy.
#[derive(Clone, Copy, Debug)]
pub struct Tuple<'a> {
    column_count: u16,
    encoded_columns: &'a [u8],
}

impl<'a> Tuple<'a> {
    /// Reads and checks one row.
    #[inline]
    pub(super) fn read(reader: &mut Reader<'a>) -> Result<Tuple<'a>, PgWireError> {
        let count = reader.u16("number of columns")?;
        // A scan without error details is several times faster, so try it first.
        match skip_columns(count.into(), reader.rest()) {
            Some(after) => {
                let length = reader.rest().len().saturating_sub(after.len());
                Ok(Tuple { column_count: count, encoded_columns: reader.take(length, "columns")? })
            }
            None => Tuple::read_with_error_details(reader, count),
        }
    }

    /// Reads exactly one row; `None` if it is invalid or has trailing bytes.
    #[inline]
    pub(super) fn read_exact(bytes: &'a [u8]) -> Option<Tuple<'a>> {
        let (count, columns) = bytes.split_first_chunk()?;
        let count = u16::from_be_bytes(*count);
        skip_columns(count.into(), columns)?
            .is_empty()
            .then_some(Tuple { column_count: count, encoded_columns: columns })
    }

    #[cold]
    fn read_with_error_details(
        reader: &mut Reader<'a>,
        count: u16,
    ) -> Result<Tuple<'a>, PgWireError> {
        let columns = reader.rest();
        for _ in 0..count {
            match reader.u8("kind of column")? {
                b't' | b'b' => {
                    let length = reader.u32("column's length")?;
                    reader.take(wide(length), "column")?;
                }
                b'n' | b'u' => {}
                kind => {
                    return Err(super::unexpected_byte_error(
                        "kind of column",
                        kind,
                        "'n', 'u', 't' or 'b'",
                    ));
                }
            }
        }
        let length = columns.len().saturating_sub(reader.rest().len());
        let columns = columns.get(..length).unwrap_or_default();
        Ok(Tuple { column_count: count, encoded_columns: columns })
    }

    /// Number of columns.
    pub fn len(&self) -> usize {
        usize::from(self.column_count)
    }

    /// Whether the row has no columns.
    pub fn is_empty(&self) -> bool {
        self.column_count == 0
    }

    /// The row's values, in the order of the relation's columns.
    #[inline]
    pub fn iter(&self) -> TupleColumns<'a> {
        TupleColumns { unread_column_bytes: self.encoded_columns }
    }

    /// The value at `index`, found by a linear scan.
    #[inline]
    pub fn nth(&self, index: usize) -> Option<Column<'a>> {
        self.iter().nth(index)
    }

    /// The values at `first` and at the later index `last`, if both are text.
    #[inline(always)]
    pub fn two_texts(&self, first: usize, last: usize) -> Option<[&'a [u8]; 2]> {
        let between = last.checked_sub(first)?.checked_sub(1)?;
        let (one, rest) = split_off_text_column(skip_columns(first, self.encoded_columns)?)?;
        Some([one, split_off_text_column(skip_columns(between, rest)?)?.0])
    }

    /// The columns in wire format, without the leading count.
    pub fn wire(&self) -> &'a [u8] {
        self.encoded_columns
    }
}

/// Skips `count` columns; `None` if one is malformed.
#[inline(always)]
fn skip_columns(count: usize, mut rest: &[u8]) -> Option<&[u8]> {
    for _ in 0..count {
        rest = skip_column(rest)?;
    }
    Some(rest)
}

/// Skips one column; `None` if it is malformed.
#[inline(always)]
fn skip_column(columns: &[u8]) -> Option<&[u8]> {
    match split_off_text_column(columns) {
        Some((_, after)) => Some(after),
        None => split_off_non_text_column(columns).map(|(_, after)| after),
    }
}

/// Splits off the first column if it is text, which is the common case.
#[inline(always)]
fn split_off_text_column(columns: &[u8]) -> Option<(&[u8], &[u8])> {
    let ([b't', length @ ..], after) = columns.split_first_chunk::<VALUE_HEADER_LEN>()? else {
        return None;
    };
    after.split_at_checked(wide(u32::from_be_bytes(*length)))
}

/// Splits off the first column if it is not text.
#[inline(always)]
fn split_off_non_text_column(columns: &[u8]) -> Option<(Column<'_>, &[u8])> {
    std::hint::cold_path();
    match columns.split_first()? {
        (b'n', after) => Some((Column::Null, after)),
        (b'u', after) => Some((Column::Unchanged, after)),
        (b'b', after) => {
            let (length, after) = after.split_first_chunk()?;
            let (value, after) = after.split_at_checked(wide(u32::from_be_bytes(*length)))?;
            Some((Column::Binary(value), after))
        }
        _ => None,
    }
}

impl PartialEq for Tuple<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.column_count == other.column_count && self.encoded_columns == other.encoded_columns
    }
}

impl Eq for Tuple<'_> {}

impl<'a> IntoIterator for Tuple<'a> {
    type Item = Column<'a>;
    type IntoIter = TupleColumns<'a>;

    fn into_iter(self) -> TupleColumns<'a> {
        self.iter()
    }
}

/// An iterator over a row's values.
#[derive(Clone, Copy, Debug)]
pub struct TupleColumns<'a> {
    unread_column_bytes: &'a [u8],
}

impl<'a> TupleColumns<'a> {
    /// The first `N` bytes from the start of the next value's data, if the row has that many left.
    /// They may reach beyond the value, so that a short one can be copied as a fixed-size block.
    #[inline(always)]
    pub fn peek<const N: usize>(&self) -> Option<&'a [u8; N]> {
        self.unread_column_bytes.get(VALUE_HEADER_LEN..)?.first_chunk()
    }
}

impl<'a> Iterator for TupleColumns<'a> {
    type Item = Column<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Column<'a>> {
        let (column, rest) = match split_off_text_column(self.unread_column_bytes) {
            Some((text, rest)) => (Column::Text(text), rest),
            None => split_off_non_text_column(self.unread_column_bytes)?,
        };
        self.unread_column_bytes = rest;
        Some(column)
    }

    #[inline(always)]
    fn nth(&mut self, n: usize) -> Option<Column<'a>> {
        self.unread_column_bytes = skip_columns(n, self.unread_column_bytes).unwrap_or_default();
        self.next()
    }
}

/// The row has too many columns, or a value is too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a row of more than 65535 columns, or a value of more than 2147483647 bytes")]
pub struct Full;

/// Builds rows in `pgoutput` format. A reused builder stops allocating.
#[derive(Clone, Debug, Default)]
pub struct TupleBuilder {
    encoded_columns: Vec<u8>,
    column_count: u16,
}

impl TupleBuilder {
    /// An empty row.
    pub fn new() -> TupleBuilder {
        TupleBuilder::default()
    }

    /// Starts a new row, and keeps enough capacity for a typical one.
    pub fn clear(&mut self) {
        self.encoded_columns.clear();
        self.encoded_columns.shrink_to(MAX_KEPT_BUFFER_BYTES);
        self.column_count = 0;
    }

    /// Starts a new row and reserves `bytes` for it, so that a large row is not copied repeatedly
    /// as it grows.
    pub(crate) fn clear_and_reserve(&mut self, bytes: usize) {
        self.clear();
        self.encoded_columns.reserve(bytes);
    }

    /// Adds a NULL.
    pub fn null(&mut self) -> Result<(), Full> {
        self.begin_column(b'n')
    }

    /// Adds an unchanged TOAST value, which the server does not send.
    pub fn unchanged(&mut self) -> Result<(), Full> {
        self.begin_column(b'u')
    }

    /// Adds a value in text form.
    pub fn text(&mut self, value: &[u8]) -> Result<(), Full> {
        self.push_value(b't', |out| out.extend_from_slice(value))
    }

    /// Adds a value in text form which `write` appends, without a copy in between.
    pub fn text_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), Full> {
        self.push_value(b't', write)
    }

    /// Adds a value in binary form.
    pub fn binary(&mut self, value: &[u8]) -> Result<(), Full> {
        self.push_value(b'b', |out| out.extend_from_slice(value))
    }

    /// Adds a column of another row.
    pub fn column(&mut self, column: Column<'_>) -> Result<(), Full> {
        match column {
            Column::Null => self.null(),
            Column::Unchanged => self.unchanged(),
            Column::Text(value) => self.text(value),
            Column::Binary(value) => self.binary(value),
        }
    }

    /// The row that has been built so far.
    pub fn tuple(&self) -> Tuple<'_> {
        Tuple { column_count: self.column_count, encoded_columns: &self.encoded_columns }
    }

    /// Appends the row as it is on the wire, its number of columns first.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.column_count.to_be_bytes());
        out.extend_from_slice(&self.encoded_columns);
    }

    fn begin_column(&mut self, kind: u8) -> Result<(), Full> {
        self.column_count = self.column_count.checked_add(1).ok_or(Full)?;
        self.encoded_columns.push(kind);
        Ok(())
    }

    /// Adds a value. If it is too long, the row stays unchanged.
    fn push_value(&mut self, kind: u8, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), Full> {
        let before = self.encoded_columns.len();
        self.begin_column(kind)?;
        self.encoded_columns.extend_from_slice(&[0; 4]);
        let start = self.encoded_columns.len();
        write(&mut self.encoded_columns);
        let length = i32::try_from(self.encoded_columns.len().saturating_sub(start));
        let place = self.encoded_columns.get_mut(..start).and_then(|head| head.last_chunk_mut());
        match (length, place) {
            (Ok(length), Some(place)) => {
                *place = length.to_be_bytes();
                Ok(())
            }
            _ => {
                self.encoded_columns.truncate(before);
                self.column_count = self.column_count.saturating_sub(1);
                Err(Full)
            }
        }
    }
}
