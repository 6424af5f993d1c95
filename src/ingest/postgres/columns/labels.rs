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
use crate::fanout::writer::{MessageOrigin, PayloadDefect, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::postgres::relation::Relation;
use crate::ingest::postgres::row::{Op, Row};
use crate::pg_wire::oid;
use crate::pg_wire::pgoutput::Column;

/// Iggy's codes for the types of header values.
const HEADER_KIND_RAW: u8 = 1;
const HEADER_KIND_STRING: u8 = 2;

/// The columns of one table that supply a message's user headers (`header_columns`) and its id
/// (`id_column`).
#[derive(Default)]
pub(crate) struct HeaderAndIdColumns {
    header_columns: Vec<HeaderColumn>,
    /// The index and the type OID of `id_column`.
    id_from_column: Option<(usize, u32)>,
    has_seen_null_id: Cell<bool>,
    warnings: RefCell<Vec<String>>,
}

struct HeaderColumn {
    column_index: usize,
    header_name: String,
    /// The name of the substitute header, `tidegate_omitted_<column>`. It is sent if the column's
    /// value is empty, too long or unknown, and its value says which.
    omission_header_name: String,
    has_warned_of_long_value: Cell<bool>,
}

impl HeaderAndIdColumns {
    pub fn new(rules: &ColumnRules, relation: &Relation) -> HeaderAndIdColumns {
        let find = |name: &String| relation.columns.iter().position(|column| column.name == *name);
        let header = |name: &String| {
            let key = name.clone();
            let omitted_key = format!("tidegate_omitted_{name}");
            Some(HeaderColumn {
                column_index: find(name)?,
                header_name: key,
                omission_header_name: omitted_key,
                has_warned_of_long_value: Cell::new(false),
            })
        };
        let id = rules.id.as_ref().and_then(find);
        HeaderAndIdColumns {
            header_columns: rules.headers.iter().filter_map(header).collect(),
            id_from_column: id.map(|index| (index, relation.columns[index].base_oid)),
            ..HeaderAndIdColumns::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.header_columns.is_empty() && self.id_from_column.is_none()
    }

    /// Wraps the `message` of `row`, so that it gets the headers and the id from the row's columns.
    pub fn wrap_message<'r, M>(
        &'r self,
        row: &'r Row<'r, 'r>,
        message: M,
    ) -> MessageWithColumnHeaders<'r, M> {
        MessageWithColumnHeaders { header_and_id_columns: self, row, message }
    }

    /// Takes the warnings since the last call. Each kind of warning is produced only once.
    pub fn take_warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    /// The message id from `id_column`, for an INSERT only. If later changes of the row had the
    /// same id, consumers would drop them as duplicates. That includes an UPDATE of the key that is
    /// sent as an INSERT.
    pub(crate) fn id_from_column(&self, row: &Row<'_, '_>) -> Option<u128> {
        let (index, type_oid) =
            self.id_from_column.filter(|_| row.op == Op::Insert && row.old.is_none())?;
        if let Column::Text(text) = row.column(index)? {
            return Some(message_id_from_value(type_oid, text));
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
        for header in self.header_columns.iter().filter(|_| row.op != Op::Truncate) {
            let why = match row.column(header.column_index) {
                Some(Column::Null) => continue,
                Some(Column::Text(b"")) => "empty",
                Some(Column::Text(text)) => {
                    let kind = if str::from_utf8(text).is_ok() {
                        HEADER_KIND_STRING
                    } else {
                        HEADER_KIND_RAW
                    };
                    if encode_typed(out, &header.header_name, kind, text) {
                        continue;
                    }
                    self.warn_of_long_header_value(header, row);
                    "too_long"
                }
                _ => "unknown",
            };
            encode_header(out, &header.omission_header_name, why);
        }
    }

    fn warn_of_long_header_value(&self, header: &HeaderColumn, row: &Row<'_, '_>) {
        if !header.has_warned_of_long_value.replace(true) {
            self.warnings.borrow_mut().push(format!(
                "header_columns: {:?} of a row of {} exceeds the 255 bytes of a header; such rows \
                 have the header {} instead",
                header.header_name, row.relation.table, header.omission_header_name
            ));
        }
    }
}

/// Derives a message id from the text of a column value, by using an integer or a UUID as a number,
/// and hashing any other value. The result is never 0.
pub(crate) fn message_id_from_value(type_oid: u32, text: &[u8]) -> u128 {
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
pub(crate) struct MessageWithColumnHeaders<'r, M> {
    header_and_id_columns: &'r HeaderAndIdColumns,
    row: &'r Row<'r, 'r>,
    message: M,
}

impl<M: SourceMessage> SourceMessage for MessageWithColumnHeaders<'_, M> {
    type Error = M::Error;

    fn identity(&mut self) -> (u128, u64) {
        let (id, origin_us) = self.message.identity();
        (self.header_and_id_columns.id_from_column(self.row).unwrap_or(id), origin_us)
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
        self.header_and_id_columns.write_headers(out, self.row);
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

    fn origin(&self) -> MessageOrigin<'_> {
        self.message.origin()
    }

    fn payload_defect(&self, error: &M::Error) -> Option<PayloadDefect> {
        self.message.payload_defect(error)
    }

    fn check_text(&self) -> Result<(), M::Error> {
        self.message.check_text()
    }

    fn mark_held(&mut self) {
        self.message.mark_held();
    }
}

impl<M: SourceMessage> Columns for MessageWithColumnHeaders<'_, M> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.message.text(index)
    }

    fn is_unsent(&self, index: usize) -> bool {
        self.message.is_unsent(index)
    }
}
