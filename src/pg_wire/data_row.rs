//! Parses the RowDescription and DataRow messages of a query result, without copying their values.
//!
//! ```text
//! 'T' count:2 ( name\0 table:4 column:2 type:4 length:2 modifier:4 format:2 ) ...
//! 'D' count:2 ( length:4 (-1 is NULL) value ) ...
//! ```

use super::error::PgWireError;
use super::reader::{Reader, wide};

/// The tag of RowDescription.
pub(crate) const DESCRIPTION: u8 = b'T';
/// The tag of DataRow.
pub(crate) const ROW: u8 = b'D';

/// One column of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Field<'a> {
    pub name: &'a str,
    /// The OID of its table and its number there, or zeros for an expression.
    pub origin: (u32, u16),
    /// For a domain, the base type.
    pub type_oid: u32,
}

/// Parses the body of a RowDescription.
pub(crate) fn fields(body: &[u8]) -> Result<Vec<Field<'_>>, PgWireError> {
    let mut reader = Reader::new(body);
    let mut fields = Vec::new();
    for _ in 0..reader.u16("column count")? {
        let name = reader.text("column name")?;
        let origin = (reader.u32("column's table")?, reader.u16("column's number")?);
        fields.push(Field { name, origin, type_oid: reader.u32("column's type")? });
        reader.array::<8>("column description")?;
    }
    reader.end("row description")?;
    Ok(fields)
}

/// The values of a DataRow after its count; `None` is NULL. Ends at the first incomplete value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Values<'a> {
    rest: &'a [u8],
}

impl<'a> Values<'a> {
    pub fn new(wire: &'a [u8]) -> Values<'a> {
        Values { rest: wire }
    }

    /// The bytes of the remaining values.
    pub fn wire_len(&self) -> usize {
        self.rest.len()
    }

    /// Passes `count` values and returns their bytes, unless one is NULL or incomplete.
    #[inline]
    pub fn split_off(&mut self, count: usize) -> Option<&'a [u8]> {
        let all = self.rest;
        for _ in 0..count {
            self.next()??;
        }
        all.get(..all.len() - self.rest.len())
    }
}

impl<'a> Iterator for Values<'a> {
    type Item = Option<&'a [u8]>;

    #[inline]
    fn next(&mut self) -> Option<Option<&'a [u8]>> {
        let (length, after) = self.rest.split_first_chunk()?;
        let length = u32::from_be_bytes(*length);
        if length == u32::MAX {
            self.rest = after;
            return Some(None);
        }
        let value;
        (value, self.rest) = after.split_at_checked(wide(length))?;
        Some(Some(value))
    }
}

/// Appends a value of less than 2 GiB.
pub(crate) fn put_value(out: &mut Vec<u8>, value: &[u8]) {
    out.extend_from_slice(&u32::try_from(value.len()).unwrap_or(u32::MAX).to_be_bytes());
    out.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_row_yields_its_whole_values_and_random_bytes_never_panic() {
        let mut rng = fastrand::Rng::with_seed(3);
        for _ in 0..2_000 {
            let random = |rng: &mut fastrand::Rng| -> Vec<u8> {
                (0..rng.usize(..40)).map(|_| rng.u8(..3)).collect()
            };
            let values: Vec<Vec<u8>> = (0..4).map(|_| random(&mut rng)).collect();
            let mut wire = Vec::new();
            values.iter().for_each(|value| put_value(&mut wire, value));
            let cut = rng.usize(..=wire.len());
            let read: Vec<&[u8]> = Values::new(&wire[..cut]).flatten().collect();
            assert_eq!(read, values[..read.len()]);
            assert_eq!(Values::new(&wire[..cut]).split_off(4).is_some(), cut == wire.len());
            let _ = fields(&values[0]);
        }
        assert_eq!(Values::new(&[255; 4]).split_off(1), None);
    }
}
