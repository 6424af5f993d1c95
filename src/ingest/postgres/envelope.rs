//! A row as the payload and the user headers of a message.
//!
//! ```text
//! record  {"table_name":"s.t","operation_type":"UPDATE","timestamp":"…Z",
//!          "data":{…}|null,"old_data":{…}|null[,"unchanged":["a",…]]}
//! flat    {…}  the new row; after DELETE what is known of the old one; {} after TRUNCATE
//! iggy    as record, with the names and values of Iggy's own source
//! column  the value of one column
//! headers lsn: string, xid: uint64, commit_ts: uint64 (µs), table: string, op: string I U D T
//! ```
//! Field order is frozen. A column whose value is not known is left out, never written as null:
//! an unchanged large value (named in `unchanged`), the rest of a row of which only the key is
//! sent. Everything is appended in place; a row allocates nothing, and the part that all rows
//! of a transaction, table and operation share is written once and copied.

mod column;
mod debezium;
mod iggy;
mod size;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

pub(crate) use self::column::put_bytea;
pub(crate) use self::debezium::Debezium;
pub(crate) use self::iggy::IggyRows;
use super::relation::RelationColumn;
use super::row::{Op, Row, TxHead};
use crate::config::EnvelopePlan;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_typed;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Column, OldKind, Tuple, TupleColumns};
use crate::pg_wire::value::{
    SHORT, ValueOptions, json_from_binary, json_from_text, json_opaque, json_string,
};
use crate::time::civil_from_days;

/// Kinds of header values.
const KIND_STRING: u8 = 2;
pub(crate) const KIND_UINT64: u8 = 12;
/// The size limit of a key's values in a report.
const LARGEST_KEY: usize = 4096;

/// The options for a message's format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvelopeOptions {
    /// The payload format.
    pub form: EnvelopePlan,
    /// Table, operation and time in the payload of `record`.
    pub include_metadata: bool,
    /// Numeric as a JSON string.
    pub numeric_as_string: bool,
}

/// Writes rows as messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    options: EnvelopeOptions,
    values: ValueOptions,
    common: Common,
    writer: Writer,
    iggy: Option<IggyRows>,
    pub(crate) debezium: Option<Box<Debezium>>,
}

/// Which function writes a payload. One byte decides, so that a format costs the others nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writer {
    Record,
    Flat,
    Other,
}

/// The parts that all rows of one transaction, table and operation share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Common {
    of: Option<(TxHead, u32, Op)>,
    /// The rows were read by a query.
    is_select: bool,
    /// The start of a record up to its `data`.
    head: Vec<u8>,
    /// The user headers.
    headers: Vec<u8>,
}

/// The result of rendering a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rendered {
    /// A payload was appended.
    Payload {
        /// Values that did not match their type's format and were sent as the server's text.
        odd_values: u32,
    },
    /// The payload would exceed the frame limit. Nothing was appended.
    TooLarge {
        /// A lower bound on the payload's size.
        least: usize,
    },
    /// There is nothing to send: Iggy's SDK takes no empty payload. Nothing was appended.
    Nothing(NoPayload),
}

impl Rendered {
    /// The number of odd values, or why the batch gets no message.
    #[inline(always)]
    pub(crate) fn into_payload(
        rendered: Result<Rendered, EnvelopeError>,
    ) -> Result<u32, LeftOut<Result<NoPayload, EnvelopeError>>> {
        match rendered {
            Ok(Rendered::Payload { odd_values }) => Ok(odd_values),
            Ok(Rendered::TooLarge { least }) => Err(LeftOut::TooLarge(least)),
            Ok(Rendered::Nothing(why)) => Err(LeftOut::Declined(Ok(why))),
            Err(error) => Err(LeftOut::Declined(Err(error))),
        }
    }
}

/// Why `payload_column` gives no payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NoPayload {
    /// The column is NULL.
    Null,
    /// The column is empty.
    Empty,
    /// The column is an unchanged TOAST value that the server did not send.
    Unchanged,
    /// DELETE without that column in the replica identity, or TRUNCATE.
    NoRow,
}

impl std::fmt::Display for NoPayload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            NoPayload::Null => "its payload_column is NULL",
            NoPayload::Empty => "its payload_column is empty",
            NoPayload::Unchanged => {
                "its payload_column is large and unchanged (REPLICA IDENTITY FULL supplies it)"
            }
            NoPayload::NoRow => {
                "it does not carry payload_column (with REPLICA IDENTITY FULL a DELETE does)"
            }
        })
    }
}

/// Why a row cannot be written as configured. The feed stops: an operator has to decide.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// The table lacks the payload column.
    #[error(
        "payload_column {column:?}: table {table} has no such column in the transaction at {lsn}"
    )]
    NoColumn {
        /// The column's name.
        column: String,
        /// The table.
        table: String,
        /// The transaction.
        lsn: Lsn,
    },
    /// The payload column's value does not match `payload_format`.
    #[error(
        "payload_column {column:?} of {table} reads {seen:?} in the transaction at {lsn}, expected \
         {expected}; choose another payload_format"
    )]
    WrongForm {
        /// The column's name.
        column: String,
        /// The table.
        table: String,
        /// Beginning of the value.
        seen: String,
        /// What the format takes.
        expected: &'static str,
        /// The transaction.
        lsn: Lsn,
    },
}

impl Envelope {
    /// Creates an envelope with these options.
    pub fn new(options: EnvelopeOptions) -> Envelope {
        let values = ValueOptions { numeric_as_string: options.numeric_as_string };
        let writer = match options.form {
            EnvelopePlan::Record => Writer::Record,
            EnvelopePlan::Flat => Writer::Flat,
            EnvelopePlan::Column { .. } => Writer::Other,
        };
        Envelope { options, values, common: Common::default(), writer, iggy: None, debezium: None }
    }

    /// Writes records as Iggy's source does for these rows, if there are any.
    pub(crate) fn with_iggy(self, iggy: Option<IggyRows>) -> Envelope {
        let writer = if iggy.is_some() { Writer::Other } else { self.writer };
        Envelope { writer, iggy, ..self }
    }

    pub(crate) fn with_debezium(self, debezium: Debezium) -> Envelope {
        Envelope { writer: Writer::Other, debezium: Some(Box::new(debezium)), ..self }
    }

    /// Appends the payload of a row without the columns of index `strip`, ascending. After an
    /// error `out` is as it was.
    #[inline(always)]
    pub fn render(
        &mut self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
    ) -> Result<Rendered, EnvelopeError> {
        if let Some(least) = self.too_large(out, row, strip) {
            return Ok(Rendered::TooLarge { least });
        }
        self.look_at(row);
        let odd_values = match self.writer {
            Writer::Record => self.record(out, row, strip),
            Writer::Flat => self.flat(out, row, strip),
            Writer::Other => {
                if let EnvelopePlan::Column { column, format } = &self.options.form {
                    return self.column(out, row, column, *format);
                }
                self.foreign_record(out, row, strip)
            }
        };
        Ok(Rendered::Payload { odd_values })
    }

    /// The row's key columns as a JSON object, with `null` where they are unknown or large.
    pub fn key(&self, row: &Row<'_, '_>) -> Vec<u8> {
        let size = |tuple: &Tuple<'_>| {
            let keys = tuple.iter().zip(&row.relation.columns).filter(|(_, column)| column.key);
            let sizes = keys.map(|(value, _)| match value {
                Column::Text(bytes) | Column::Binary(bytes) => bytes.len(),
                Column::Null | Column::Unchanged => 0,
            });
            sizes.sum::<usize>()
        };
        let tuple = row.new.or(row.old.map(|(_, old)| old));
        let mut out = Vec::new();
        match tuple.filter(|tuple| (1..=LARGEST_KEY).contains(&size(tuple))) {
            Some(tuple) => _ = self.object(&mut out, row, tuple, Image::Old(OldKind::Key), &[]),
            None => out.extend_from_slice(b"null"),
        }
        out
    }

    /// Appends the user headers of a row.
    #[inline(always)]
    pub fn headers(&mut self, out: &mut Vec<u8>, row: &Row<'_, '_>) {
        self.look_at(row);
        self.headers_of_rendered(out);
    }

    /// The same for the row whose payload [`Envelope::render`] has just written.
    #[inline(always)]
    pub(crate) fn headers_of_rendered(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.common.headers);
    }

    /// Updates [`Common`] for this row.
    #[inline(always)]
    fn look_at(&mut self, row: &Row<'_, '_>) {
        let of = Some((row.tx, row.relation.version, row.op));
        if self.common.of != of {
            self.write_common(row);
        }
    }

    #[inline(never)]
    fn write_common(&mut self, row: &Row<'_, '_>) {
        if row.is_of_snapshot() {
            return self.begin_select(row);
        }
        let headers = &mut self.common.headers;
        headers.clear();
        let mut text = [0; 17];
        encode_typed(headers, "lsn", KIND_STRING, lsn_text(row.tx.final_lsn, &mut text));
        encode_typed(headers, "xid", KIND_UINT64, &u64::from(row.tx.xid).to_le_bytes());
        let commit_ts = u64::try_from(row.tx.commit_time_us).unwrap_or(0);
        encode_typed(headers, "commit_ts", KIND_UINT64, &commit_ts.to_le_bytes());
        self.finish_common(row, row.op.as_str(), row.op.letter());
    }

    /// Rows with the relation, time and operation of `row` are written as read by a query: their
    /// operation is SELECT, and their headers name no transaction.
    pub(crate) fn begin_select(&mut self, row: &Row<'_, '_>) {
        self.common.headers.clear();
        self.finish_common(row, "SELECT", "S");
    }

    #[inline(always)]
    fn finish_common(&mut self, row: &Row<'_, '_>, operation: &str, letter: &str) {
        let Common { of, is_select, head, headers } = &mut self.common;
        (*of, *is_select) = (Some((row.tx, row.relation.version, row.op)), letter == "S");
        encode_typed(headers, "table", KIND_STRING, row.relation.table.as_bytes());
        encode_typed(headers, "op", KIND_STRING, letter.as_bytes());
        head.clear();
        head.push(b'{');
        if self.options.include_metadata || self.iggy.is_some() {
            head.extend_from_slice(b"\"table_name\":");
            match &self.iggy {
                None => head.extend_from_slice(&row.relation.table_json),
                Some(rows) => rows.put_table(head, row),
            }
            head.extend_from_slice(b",\"operation_type\":\"");
            head.extend_from_slice(operation.as_bytes());
            head.extend_from_slice(b"\",\"timestamp\":\"");
            put_timestamp(head, row.tx.commit_time_us);
            head.extend_from_slice(b"\",");
        }
        head.extend_from_slice(b"\"data\":");
    }

    #[inline(always)]
    fn record(&mut self, out: &mut Vec<u8>, row: &Row<'_, '_>, strip: &[usize]) -> u32 {
        out.extend_from_slice(&self.common.head);
        let mut written = Written::default();
        match row.new {
            Some(new) => written = self.object(out, row, new, Image::New, strip),
            None => out.extend_from_slice(b"null"),
        }
        match row.old {
            Some((kind, old)) => {
                out.extend_from_slice(b",\"old_data\":");
                written.odd += self.old_data(out, row, (kind, old), strip);
            }
            None => out.extend_from_slice(b",\"old_data\":null"),
        }
        if written.unchanged {
            out.extend_from_slice(b",\"unchanged\":");
            unchanged(out, row, strip);
        }
        out.push(b'}');
        written.odd
    }

    /// The record of Debezium or of Iggy's source.
    #[inline(never)]
    fn foreign_record(&mut self, out: &mut Vec<u8>, row: &Row<'_, '_>, strip: &[usize]) -> u32 {
        let Some(debezium) = &self.debezium else {
            self.iggy_record(out, row, strip);
            return 0;
        };
        debezium.row(out, row, strip, self.common.is_select)
    }

    /// Appends the old row. The destination's name has the new value of a column in `strip`, so an
    /// old value that differs stays.
    #[inline(never)]
    fn old_data(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        (kind, old): (OldKind, Tuple<'_>),
        strip: &[usize],
    ) -> u32 {
        let is_same = |at: &usize| row.old_value(*at).is_none_or(|it| row.column(*at) == Some(it));
        let strip: Cow<'_, [usize]> = match strip.iter().all(is_same) {
            true => strip.into(),
            false => strip.iter().copied().filter(is_same).collect(),
        };
        self.object(out, row, old, Image::Old(kind), &strip).odd
    }

    #[inline(never)]
    fn flat(&self, out: &mut Vec<u8>, row: &Row<'_, '_>, strip: &[usize]) -> u32 {
        match (row.new, row.old) {
            (Some(new), _) => self.object(out, row, new, Image::New, strip).odd,
            (None, Some((kind, old))) => self.object(out, row, old, Image::Old(kind), strip).odd,
            (None, None) => {
                out.extend_from_slice(b"{}");
                0
            }
        }
    }

    #[inline(always)]
    fn object(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        tuple: Tuple<'_>,
        image: Image,
        strip: &[usize],
    ) -> Written {
        let (start, mut values) = (out.len(), tuple.iter());
        let columns = &*row.relation.columns;
        let next = self.texts(out, plain(columns, 0, image, strip), &mut values);
        let written = match next < columns.len() {
            true => self.members(out, row, (next, values), image, strip),
            false => Written::default(),
        };
        open(out, start, b'{');
        out.push(b'}');
        written
    }

    /// Appends the members from the column of index `next` on, whatever their values are.
    #[inline(never)]
    fn members(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        (mut next, mut values): (usize, TupleColumns<'_>),
        image: Image,
        mut strip: &[usize],
    ) -> Written {
        let (columns, mut written) = (&*row.relation.columns, Written::default());
        while let (index, Some(column)) = (next, columns.get(next)) {
            let value = match (values.next(), strip) {
                (_, [stripped, behind @ ..]) if *stripped == index => {
                    strip = behind;
                    None
                }
                _ if image == Image::Old(OldKind::Key) && !column.key => None,
                (Some(Column::Unchanged), _) if image == Image::New => {
                    let old = row.unchanged_value(index);
                    written.unchanged |= old.is_none();
                    old
                }
                (value, _) => value.filter(|value| *value != Column::Unchanged),
            };
            if let Some(value) = value {
                column.put_key(out);
                written.odd += self.value(out, column, value);
            }
            next += 1 + self.texts(out, plain(columns, next + 1, image, strip), &mut values);
        }
        written
    }

    /// Appends members while their values are NULL or valid text, and returns their number.
    #[inline(never)] // a loop with so little to keep has it all in registers
    fn texts(
        &self,
        out: &mut Vec<u8>,
        columns: &[RelationColumn],
        values: &mut TupleColumns<'_>,
    ) -> usize {
        let mut ahead = *values;
        for (done, column) in columns.iter().enumerate() {
            let here = ahead;
            match ahead.next() {
                Some(Column::Text(text))
                    if text.len() <= SHORT
                        && here
                            .peek()
                            .is_some_and(|block| column.put_short(out, block, text.len()))
                        || self.member(out, column, text) => {}
                Some(Column::Null) => {
                    column.put_key(out);
                    out.extend_from_slice(b"null");
                }
                _ => {
                    *values = here;
                    return done;
                }
            }
        }
        *values = ahead;
        columns.len()
    }

    /// Appends a key and its value, or nothing if the value does not match its type's format.
    #[inline(never)]
    fn member(&self, out: &mut Vec<u8>, column: &RelationColumn, text: &[u8]) -> bool {
        let start = out.len();
        column.put_key(out);
        json_from_text(out, column.form, text, self.values).map_err(|_| out.truncate(start)).is_ok()
    }

    /// Appends a value. Returns 1 if it does not match its type's format.
    #[inline(never)]
    fn value(&self, out: &mut Vec<u8>, column: &RelationColumn, value: Column<'_>) -> u32 {
        match value {
            Column::Text(text) => {
                if json_from_text(out, column.form, text, self.values).is_err() {
                    json_string(out, text);
                    return 1;
                }
            }
            Column::Binary(bytes) => {
                if json_from_binary(out, column.type_oid, bytes, self.values).is_err() {
                    json_opaque(out, bytes);
                    return 1;
                }
            }
            Column::Null | Column::Unchanged => out.extend_from_slice(b"null"),
        }
        0
    }
}

/// Which side of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Image {
    New,
    Old(OldKind),
}

#[derive(Clone, Copy, Debug, Default)]
struct Written {
    odd: u32,
    /// A value was left out.
    unchanged: bool,
}

/// The columns from `next` up to the first that may have to be left out.
#[inline(always)]
fn plain<'r>(
    columns: &'r [RelationColumn],
    next: usize,
    image: Image,
    strip: &[usize],
) -> &'r [RelationColumn] {
    let kept = columns.get(next..strip.first().copied().unwrap_or(columns.len()));
    kept.filter(|_| image != Image::Old(OldKind::Key)).unwrap_or_default()
}

#[cold]
fn unchanged(out: &mut Vec<u8>, row: &Row<'_, '_>, strip: &[usize]) {
    let Some(new) = row.new else { return };
    let start = out.len();
    for (index, (value, column)) in new.iter().zip(&row.relation.columns).enumerate() {
        let known = value != Column::Unchanged || row.unchanged_value(index).is_some();
        if known || strip.contains(&index) {
            continue;
        }
        out.extend_from_slice(column.json_key.strip_suffix(b":").unwrap_or_default());
    }
    open(out, start, b'[');
    out.push(b']');
}

/// Replaces the leading comma of the output since `start`, if there is any, with `bracket`.
#[inline]
fn open(out: &mut Vec<u8>, start: usize, bracket: u8) {
    match out.get_mut(start) {
        Some(comma) => *comma = bracket,
        None => out.push(bracket),
    }
}

/// RFC 3339 in UTC with microseconds, of µs since the Unix epoch from 1970 to 9999.
fn put_timestamp(out: &mut Vec<u8>, micros: i64) {
    const LAST: u64 = 253_402_300_799_999_999;
    let micros = u64::try_from(micros).unwrap_or(0).min(LAST);
    let (seconds, fraction) = (micros / 1_000_000, micros % 1_000_000);
    let (days, of_day) = (seconds / 86_400, seconds % 86_400);
    let (year, month, day) = civil_from_days(days.cast_signed());
    let mut text = *b"0000-00-00T00:00:00.000000Z";
    put_digits(&mut text[0..4], year.cast_unsigned());
    put_digits(&mut text[5..7], month);
    put_digits(&mut text[8..10], day);
    put_digits(&mut text[11..13], of_day / 3_600);
    put_digits(&mut text[14..16], of_day / 60 % 60);
    put_digits(&mut text[17..19], of_day % 60);
    put_digits(&mut text[20..26], fraction);
    out.extend_from_slice(&text);
}

/// Decimal digits, right-aligned.
fn put_digits(place: &mut [u8], mut number: u64) {
    for digit in place.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

/// `16/B374D848`, without the formatting machinery.
fn lsn_text(lsn: Lsn, room: &mut [u8; 17]) -> &[u8] {
    let slash = put_hex(room, 17, lsn.0 & 0xffff_ffff) - 1;
    room[slash] = b'/';
    let start = put_hex(room, slash, lsn.0 >> 32);
    &room[start..]
}

/// Writes hexadecimal digits that end before `end`, and returns their start.
fn put_hex(room: &mut [u8; 17], end: usize, mut number: u64) -> usize {
    let mut at = end;
    loop {
        at -= 1;
        room[at] = b"0123456789ABCDEF"[(number & 15) as usize];
        number >>= 4;
        if number == 0 {
            return at;
        }
    }
}
