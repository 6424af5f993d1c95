//! Derives a message's user headers and id from the columns of a row. The type of the id column
//! decides how its value becomes a 128-bit id:
//!
//! ```text
//! uuid      its 128 bits, the first digit being the most significant
//! integer   its value; a negative one as two's complement of 128 bits
//! other     XXH3-128, seed 0, of the server's text
//! ```
//!
//! An Iggy server takes the id 0 to mean "no id", so the integer 0 and the nil UUID are hashed as
//! text. These rules must never change, because consumers deduplicate by id across our releases.

use std::cell::{Cell, RefCell};

use twox_hash::XxHash3_128;

use crate::config::ColumnRules;
use crate::fanout::route::Columns;
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::postgres::relation::Relation;
use crate::ingest::postgres::row::{Op, Row};
use crate::pg_wire::oid;
use crate::pg_wire::pgoutput::Column;

/// Iggy's codes for the types of header values.
const KIND_RAW: u8 = 1;
const KIND_STRING: u8 = 2;

/// The columns of one table that supply a message's user headers (`header_columns`) and its id
/// (`id_column`).
#[derive(Default)]
pub(crate) struct ColumnLabels {
    headers: Vec<HeaderColumn>,
    /// The index and the type OID of `id_column`.
    id: Option<(usize, u32)>,
    has_seen_null_id: Cell<bool>,
    warnings: RefCell<Vec<String>>,
}

struct HeaderColumn {
    index: usize,
    key: String,
    /// The name of the substitute header, `tidegate_omitted_<column>`. It is sent if the column's
    /// value is empty, too long or unknown, and its value says which.
    omitted_key: String,
    has_seen_long: Cell<bool>,
}

impl ColumnLabels {
    pub fn new(rules: &ColumnRules, relation: &Relation) -> ColumnLabels {
        let find = |name: &String| relation.columns.iter().position(|column| column.name == *name);
        let header = |name: &String| {
            let (key, omitted_key) = (name.clone(), format!("tidegate_omitted_{name}"));
            Some(HeaderColumn {
                index: find(name)?,
                key,
                omitted_key,
                has_seen_long: Cell::new(false),
            })
        };
        let id = rules.id.as_ref().and_then(find);
        ColumnLabels {
            headers: rules.headers.iter().filter_map(header).collect(),
            id: id.map(|index| (index, relation.columns[index].base_oid)),
            ..ColumnLabels::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.headers.is_empty() && self.id.is_none()
    }

    /// Wraps the `message` of `row`, so that it gets the headers and the id from the row's columns.
    pub fn attach<'r, M>(&'r self, row: &'r Row<'r, 'r>, message: M) -> Labelled<'r, M> {
        Labelled { labels: self, row, message }
    }

    /// Takes the warnings since the last call. Each kind of warning is produced only once.
    pub fn take_warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    /// The message id from `id_column`, for an INSERT only. If later changes of the row had the
    /// same id, consumers would drop them as duplicates. That includes an UPDATE of the key that is
    /// sent as an INSERT.
    pub(crate) fn id(&self, row: &Row<'_, '_>) -> Option<u128> {
        let (index, type_oid) = self.id.filter(|_| row.op == Op::Insert && row.old.is_none())?;
        if let Column::Text(text) = row.column(index)? {
            return Some(id_of(type_oid, text));
        }
        if !self.has_seen_null_id.replace(true) {
            self.warnings.borrow_mut().push(format!(
                "id_column: a row of {} has no value in it; such rows keep their usual id",
                row.relation.table
            ));
        }
        None
    }

    pub(crate) fn write_headers(&self, out: &mut Vec<u8>, row: &Row<'_, '_>) {
        for header in self.headers.iter().filter(|_| row.op != Op::Truncate) {
            let why = match row.column(header.index) {
                Some(Column::Null) => continue,
                Some(Column::Text(b"")) => "empty",
                Some(Column::Text(text)) => {
                    let kind = if str::from_utf8(text).is_ok() { KIND_STRING } else { KIND_RAW };
                    if encode_typed(out, &header.key, kind, text) {
                        continue;
                    }
                    self.warn_of_long(header, row);
                    "too_long"
                }
                _ => "unknown",
            };
            encode_header(out, &header.omitted_key, why);
        }
    }

    fn warn_of_long(&self, header: &HeaderColumn, row: &Row<'_, '_>) {
        if !header.has_seen_long.replace(true) {
            self.warnings.borrow_mut().push(format!(
                "header_columns: {:?} of a row of {} exceeds the 255 bytes of a header; such rows \
                 have the header {} instead",
                header.key, row.relation.table, header.omitted_key
            ));
        }
    }
}

/// Derives a message id from the text of a column value, by using an integer or a UUID as a number,
/// and hashing any other value. The result is never 0.
pub(crate) fn id_of(type_oid: u32, text: &[u8]) -> u128 {
    let number = match type_oid {
        oid::INT2 | oid::INT4 | oid::INT8 => str::from_utf8(text)
            .ok()
            .and_then(|digits| digits.parse().ok())
            .map(i128::cast_unsigned),
        oid::UUID => text.iter().filter(|byte| **byte != b'-').try_fold(0, |id: u128, byte| {
            Some(id << 4 | u128::from(char::from(*byte).to_digit(16)?))
        }),
        _ => None,
    };
    number.filter(|id| *id != 0).unwrap_or_else(|| XxHash3_128::oneshot(text).max(1))
}

/// A row's message with the headers and the id of its columns.
pub(crate) struct Labelled<'r, M> {
    labels: &'r ColumnLabels,
    row: &'r Row<'r, 'r>,
    message: M,
}

impl<M: SourceMessage> SourceMessage for Labelled<'_, M> {
    type Error = M::Error;

    fn identity(&mut self) -> (u128, u64) {
        let (id, origin_us) = self.message.identity();
        (self.labels.id(self.row).unwrap_or(id), origin_us)
    }

    fn position(&mut self) -> MessagePosition {
        self.message.position()
    }

    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<M::Error>> {
        self.message.write_payload(out, stripped)
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        self.message.write_headers(out);
        self.labels.write_headers(out, self.row);
    }

    fn key(&self) -> Vec<u8> {
        self.message.key()
    }

    fn describe(&self) -> String {
        self.message.describe()
    }

    fn describe_with_key(&self, key: &str) -> String {
        self.message.describe_with_key(key)
    }

    fn mark_held(&mut self) {
        self.message.mark_held();
    }
}

impl<M: SourceMessage> Columns for Labelled<'_, M> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.message.text(index)
    }
}
