//! Writes a row as the payload and the user headers of a message. These are the formats:
//!
//! ```text
//! record  {"table_name":"s.t","operation_type":"UPDATE","timestamp":"…Z",
//!          "data":{…}|null,"old_data":{…}|null[,"unchanged":["a",…]]}
//! flat    {…}  the new row; after DELETE what is known of the old one; {} after TRUNCATE
//! iggy    as record, with the names and values of Iggy's own source
//! column  the value of one column
//! headers lsn: string, xid: uint64, commit_ts: uint64 (µs), table: string, op: string I U D T
//!         tidegate_unchanged_<column>: string true, for each value that an UPDATE lacks
//! ```
//! The order of the fields must never change. A column whose value is not known is left out, and
//! never written as null. That applies to an unchanged TOAST value, which is named in `unchanged`,
//! and to the other columns of an old row of which the server sent only the key. What the rows of
//! one transaction, table and operation share is written once, and copied into the output buffer.

mod column;
mod debezium;
mod iggy;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

pub(crate) use self::column::write_decoded_bytea;
use self::column::{is_json_format, min_column_payload_len};
pub(crate) use self::debezium::DebeziumEventWriter;
pub(crate) use self::iggy::IggyConnectorFormat;
use super::relation::RelationColumn;
use super::row::{Op, Row, TxHead};
use crate::config::EnvelopePlan;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Column, OldKind, Tuple, TupleColumns};
use crate::pg_wire::value::{
    SHORT, ValueOptions, json_from_binary, json_from_text, json_least, json_opaque, json_string,
    try_json_from_text,
};
use crate::time::civil_from_days;

/// Iggy's codes for the types of header values.
const HEADER_KIND_STRING: u8 = 2;
pub(crate) const HEADER_KIND_UINT64: u8 = 12;
/// The most bytes of key values that are quoted in logs, status and dead letters.
const MAX_QUOTED_KEY_BYTES: usize = 4096;

/// The options for a message's format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvelopeOptions {
    /// The payload format.
    pub form: EnvelopePlan,
    /// Whether the `record` format includes the table, the operation and the time.
    pub include_metadata: bool,
    /// Whether values of type numeric are written as JSON strings, which keeps their precision.
    pub numeric_as_string: bool,
}

/// Writes rows as messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    options: EnvelopeOptions,
    json_value_options: ValueOptions,
    shared_row_parts: SharedRowParts,
    payload_writer: PayloadWriter,
    /// Whether the last payload may lack an unchanged TOAST value. The headers of other rows are
    /// written without a second pass over their columns.
    may_lack_unchanged_value: bool,
    /// Whether text that is not UTF-8 is an error. Otherwise its invalid bytes become U+FFFD.
    refuses_invalid_text: bool,
    iggy_connector_format: Option<IggyConnectorFormat>,
    pub(crate) debezium: Option<Box<DebeziumEventWriter>>,
}

/// Selects the function that writes a payload. It is decided once, so that each row tests only one
/// byte, however many formats exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PayloadWriter {
    Record,
    Flat,
    Other,
}

/// The encoded parts that all rows of one transaction, table and operation share. They are written
/// once and copied into each message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct SharedRowParts {
    cached_for_tx_table_op: Option<(TxHead, u32, Op)>,
    /// Whether the rows were read by a query, as in a snapshot, and not from the WAL.
    is_from_query: bool,
    /// The start of a `record` payload, up to and including the key `data`.
    payload_prefix: Vec<u8>,
    /// The encoded user headers.
    encoded_headers: Vec<u8>,
}

/// The result of rendering a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rendered {
    /// A payload was appended.
    Payload {
        /// The number of values that did not match their type's format and were sent as the
        /// server's text.
        odd_values: u32,
    },
    /// The payload would exceed the largest request that Iggy accepts. Nothing was appended.
    TooLarge {
        /// A lower bound on the payload's size.
        least: usize,
    },
    /// The row has no payload, for the given reason, and nothing was appended. Iggy's SDK does not
    /// accept an empty payload.
    Nothing(NoPayload),
}

impl Rendered {
    /// Converts the result of rendering into the type that `BatchWriter` expects: the number of
    /// malformed values, or the reason why the row is left out.
    #[inline(always)]
    pub(crate) fn into_batch_writer_result(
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
    /// The change does not carry the column: it is a TRUNCATE, or a DELETE whose replica identity
    /// lacks the column.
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
        /// The table's name.
        table: String,
        /// The commit LSN of the row's transaction.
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
        /// The table's name.
        table: String,
        /// The first bytes of the value.
        seen: String,
        /// What `payload_format` requires.
        expected: &'static str,
        /// The commit LSN of the row's transaction.
        lsn: Lsn,
    },
    /// A column has text that is not UTF-8, which JSON cannot hold. Even a UTF8 database can have
    /// such text, because Postgres checks only what clients send.
    #[error("column {column:?} has bytes that are not in the encoding UTF-8")]
    InvalidText {
        /// The column's name.
        column: String,
    },
}

impl Envelope {
    /// Creates an envelope with these options.
    pub fn new(options: EnvelopeOptions) -> Envelope {
        let values = ValueOptions { numeric_as_string: options.numeric_as_string };
        let writer = match options.form {
            EnvelopePlan::Record => PayloadWriter::Record,
            EnvelopePlan::Flat => PayloadWriter::Flat,
            EnvelopePlan::Column { .. } => PayloadWriter::Other,
        };
        Envelope {
            options,
            json_value_options: values,
            shared_row_parts: SharedRowParts::default(),
            payload_writer: writer,
            may_lack_unchanged_value: false,
            refuses_invalid_text: false,
            iggy_connector_format: None,
            debezium: None,
        }
    }

    /// Uses the format of Iggy's own Postgres connector, if `iggy` is given.
    pub(crate) fn with_iggy_connector_format(self, iggy: Option<IggyConnectorFormat>) -> Envelope {
        let writer = if iggy.is_some() { PayloadWriter::Other } else { self.payload_writer };
        Envelope { payload_writer: writer, iggy_connector_format: iggy, ..self }
    }

    /// Sets whether text that is not UTF-8 is an error.
    pub(crate) fn refusing_invalid_text(self, refuses_invalid_text: bool) -> Envelope {
        Envelope { refuses_invalid_text, ..self }
    }

    pub(crate) fn with_debezium(self, debezium: DebeziumEventWriter) -> Envelope {
        Envelope {
            payload_writer: PayloadWriter::Other,
            debezium: Some(Box::new(debezium)),
            ..self
        }
    }

    /// Appends the payload of a row, without the columns at the ascending indexes in `strip`. After
    /// an error, `out` is unchanged.
    #[inline(always)]
    pub fn render(
        &mut self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
    ) -> Result<Rendered, EnvelopeError> {
        if let Some(least) = self.check_size_and_reserve(out, row, strip) {
            return Ok(Rendered::TooLarge { least });
        }
        self.update_shared_parts(row);
        let start = out.len();
        let odd_values = match self.payload_writer {
            PayloadWriter::Record => self.write_record_payload(out, row, strip),
            PayloadWriter::Flat => self.write_flat_payload(out, row, strip),
            PayloadWriter::Other => {
                if let EnvelopePlan::Column { column, format } = &self.options.form {
                    return self.write_column_payload(out, row, column, *format);
                }
                self.write_debezium_or_iggy(out, row, strip)
            }
        };
        self.finish_payload(out, start, row, odd_values)
    }

    /// Keeps the payload that was written from `start` on, unless it has invalid text. The writers
    /// count such text among the `odd_values`, so a row without any needs no further check.
    #[inline(always)]
    fn finish_payload(
        &self,
        out: &mut Vec<u8>,
        start: usize,
        row: &Row<'_, '_>,
        odd_values: u32,
    ) -> Result<Rendered, EnvelopeError> {
        if odd_values > 0 {
            self.check_text(row, false).inspect_err(|_| out.truncate(start))?;
        }
        Ok(Rendered::Payload { odd_values })
    }

    /// The row's key columns as a JSON object. It is `null` if the key is unknown or larger than
    /// 4 KiB.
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
        match tuple.filter(|tuple| (1..=MAX_QUOTED_KEY_BYTES).contains(&size(tuple))) {
            Some(tuple) => {
                _ = self.write_row_as_json_object(
                    &mut out,
                    row,
                    tuple,
                    RowImage::Old(OldKind::Key),
                    &[],
                )
            }
            None => out.extend_from_slice(b"null"),
        }
        out
    }

    /// Appends the values of the row's key columns as a JSON array. Returns false if the server has
    /// not sent one of them.
    pub(crate) fn write_key_array(&self, out: &mut Vec<u8>, row: &Row<'_, '_>) -> bool {
        let start = out.len();
        for (index, column) in row.relation.columns.iter().enumerate().filter(|(_, it)| it.key) {
            let value = row.column(index).filter(|value| *value != Column::Unchanged);
            let Some(value) = value else { return false };
            out.push(b',');
            self.write_json_value(out, column, value);
        }
        replace_comma_with_bracket(out, start, b'[');
        out.push(b']');
        true
    }

    /// Appends the user headers of a row.
    #[inline(always)]
    pub fn headers(&mut self, out: &mut Vec<u8>, row: &Row<'_, '_>) {
        self.update_shared_parts(row);
        out.extend_from_slice(&self.shared_row_parts.encoded_headers);
        if row.op == Op::Update && !matches!(self.options.form, EnvelopePlan::Column { .. }) {
            write_unchanged_headers(out, row);
        }
    }

    /// Appends the user headers of the row whose payload [`Envelope::render`] has just written.
    /// That call has already cached the row's headers, so they are only copied.
    #[inline(always)]
    pub(crate) fn append_cached_headers(&self, out: &mut Vec<u8>, row: &Row<'_, '_>) {
        out.extend_from_slice(&self.shared_row_parts.encoded_headers);
        if self.may_lack_unchanged_value {
            write_unchanged_headers(out, row);
        }
    }

    /// Fails if [`Envelope::column_with_invalid_text`] finds a column and such text is refused. It
    /// scans the whole row, which [`Envelope::render`] makes unnecessary for most rows.
    #[cold]
    pub(crate) fn check_text(
        &self,
        row: &Row<'_, '_>,
        writes_key: bool,
    ) -> Result<(), EnvelopeError> {
        if self.refuses_invalid_text
            && let Some(column) = self.column_with_invalid_text(row, writes_key)
        {
            return Err(EnvelopeError::InvalidText { column: column.name.clone() });
        }
        Ok(())
    }

    /// Fails if [`Envelope::write_key_array`] would meet invalid text, and such text is refused.
    pub(crate) fn check_key_text(&self, row: &Row<'_, '_>) -> Result<(), EnvelopeError> {
        for (index, column) in row.relation.columns.iter().enumerate().filter(|(_, it)| it.key) {
            if row.column(index).is_some_and(|value| self.refuses_value(column, value)) {
                return Err(EnvelopeError::InvalidText { column: column.name.clone() });
            }
        }
        Ok(())
    }

    fn refuses_value(&self, column: &RelationColumn, value: Column<'_>) -> bool {
        self.refuses_invalid_text && column.form.has_invalid_text(value)
    }

    /// The first column whose text is not UTF-8 and would be written as JSON, which cannot hold it.
    /// With `writes_key`, the row's key is written as JSON too, whatever the payload is.
    pub(crate) fn column_with_invalid_text<'r>(
        &self,
        row: &Row<'r, '_>,
        writes_key: bool,
    ) -> Option<&'r RelationColumn> {
        let columns: &'r [RelationColumn] = &row.relation.columns;
        for tuple in row.new.into_iter().chain(row.old.map(|(_, old)| old)) {
            for (index, (value, column)) in tuple.iter().zip(columns).enumerate() {
                if !column.form.has_invalid_text(value) {
                    continue;
                }
                let is_current = row.column(index) == Some(value);
                let is_in_payload = match &self.options.form {
                    EnvelopePlan::Record => true,
                    EnvelopePlan::Flat => is_current,
                    EnvelopePlan::Column { column: name, format } => {
                        is_current && column.name == *name && is_json_format(*format)
                    }
                };
                if is_in_payload || writes_key && column.key {
                    return Some(column);
                }
            }
        }
        None
    }

    /// Rewrites the cached payload prefix and headers ([`SharedRowParts`]) if this row has another
    /// transaction, table or operation than the previous one.
    #[inline(always)]
    fn update_shared_parts(&mut self, row: &Row<'_, '_>) {
        let written_for = Some((row.tx, row.relation.version, row.op));
        if self.shared_row_parts.cached_for_tx_table_op != written_for {
            self.write_shared_parts(row);
        }
    }

    #[inline(never)]
    fn write_shared_parts(&mut self, row: &Row<'_, '_>) {
        if row.is_from_table_snapshot() && row.op != Op::Truncate {
            return self.prepare_for_queried_rows(row);
        }
        let headers = &mut self.shared_row_parts.encoded_headers;
        headers.clear();
        let mut text = [0; 17];
        encode_typed(headers, "lsn", HEADER_KIND_STRING, format_lsn(row.tx.final_lsn, &mut text));
        encode_typed(headers, "xid", HEADER_KIND_UINT64, &u64::from(row.tx.xid).to_le_bytes());
        let commit_ts = u64::try_from(row.tx.commit_time_us).unwrap_or(0);
        encode_typed(headers, "commit_ts", HEADER_KIND_UINT64, &commit_ts.to_le_bytes());
        self.finish_shared_parts(row, row.op.as_str(), row.op.letter());
    }

    /// Caches the payload prefix and the headers for rows that a query has read, which have the
    /// relation and time of `row`. Their operation is SELECT, and their headers name no
    /// transaction.
    pub(crate) fn prepare_for_queried_rows(&mut self, row: &Row<'_, '_>) {
        self.shared_row_parts.encoded_headers.clear();
        self.finish_shared_parts(row, "SELECT", "S");
    }

    #[inline(always)]
    fn finish_shared_parts(&mut self, row: &Row<'_, '_>, operation: &str, letter: &str) {
        let SharedRowParts {
            cached_for_tx_table_op: written_for,
            is_from_query: is_select,
            payload_prefix: head,
            encoded_headers: headers,
        } = &mut self.shared_row_parts;
        *written_for = Some((row.tx, row.relation.version, row.op));
        *is_select = letter == "S";
        encode_typed(headers, "table", HEADER_KIND_STRING, row.relation.table.as_bytes());
        encode_typed(headers, "op", HEADER_KIND_STRING, letter.as_bytes());
        head.clear();
        head.push(b'{');
        if self.options.include_metadata || self.iggy_connector_format.is_some() {
            head.extend_from_slice(b"\"table_name\":");
            match &self.iggy_connector_format {
                None => head.extend_from_slice(&row.relation.table_json),
                Some(rows) => rows.write_table_name(head, row),
            }
            head.extend_from_slice(b",\"operation_type\":\"");
            head.extend_from_slice(operation.as_bytes());
            head.extend_from_slice(b"\",\"timestamp\":\"");
            write_rfc3339_timestamp(head, row.tx.commit_time_us);
            head.extend_from_slice(b"\",");
        }
        head.extend_from_slice(b"\"data\":");
    }

    #[inline(always)]
    fn write_record_payload(
        &mut self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
    ) -> u32 {
        out.extend_from_slice(&self.shared_row_parts.payload_prefix);
        let mut written = WrittenRowSummary::default();
        match row.new {
            Some(new) => {
                written = self.write_row_as_json_object(out, row, new, RowImage::New, strip)
            }
            None => out.extend_from_slice(b"null"),
        }
        match row.old {
            Some((kind, old)) => {
                out.extend_from_slice(b",\"old_data\":");
                written.malformed_value_count += self.write_old_data(out, row, kind, old, strip);
            }
            None => out.extend_from_slice(b",\"old_data\":null"),
        }
        self.may_lack_unchanged_value = written.omits_unchanged_toast;
        if written.omits_unchanged_toast {
            out.extend_from_slice(b",\"unchanged\":");
            write_unchanged_names(out, row, strip);
        }
        out.push(b'}');
        written.malformed_value_count
    }

    /// Appends the payload in the format of Debezium or of Iggy's connector. Returns the number of
    /// malformed values.
    #[inline(never)]
    fn write_debezium_or_iggy(
        &mut self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
    ) -> u32 {
        self.may_lack_unchanged_value = row.op == Op::Update;
        let Some(debezium) = &self.debezium else {
            return self.write_iggy_payload(out, row, strip);
        };
        debezium.write_row_event(out, row, strip, self.shared_row_parts.is_from_query)
    }

    /// Appends the old row. `strip` lists the routing columns that are omitted because the
    /// destination's name contains their value. That name has only the new value, so a column that
    /// has changed stays in the old row.
    #[inline(never)]
    fn write_old_data(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        kind: OldKind,
        old: Tuple<'_>,
        strip: &[usize],
    ) -> u32 {
        let is_same =
            |at: &usize| row.old_value(*at).is_none_or(|old| row.column(*at) == Some(old));
        let strip: Cow<'_, [usize]> = match strip.iter().all(is_same) {
            true => strip.into(),
            false => strip.iter().copied().filter(is_same).collect(),
        };
        self.write_row_as_json_object(out, row, old, RowImage::Old(kind), &strip)
            .malformed_value_count
    }

    #[inline(never)]
    fn write_flat_payload(&mut self, out: &mut Vec<u8>, row: &Row<'_, '_>, strip: &[usize]) -> u32 {
        let written = match (row.new, row.old) {
            (Some(new), _) => self.write_row_as_json_object(out, row, new, RowImage::New, strip),
            (None, Some((kind, old))) => {
                self.write_row_as_json_object(out, row, old, RowImage::Old(kind), strip)
            }
            (None, None) => {
                out.extend_from_slice(b"{}");
                WrittenRowSummary::default()
            }
        };
        self.may_lack_unchanged_value = written.omits_unchanged_toast;
        written.malformed_value_count
    }

    #[inline(always)]
    fn write_row_as_json_object(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        tuple: Tuple<'_>,
        image: RowImage,
        strip: &[usize],
    ) -> WrittenRowSummary {
        let start = out.len();
        let mut values = tuple.iter();
        let columns = &*row.relation.columns;
        let next = self.write_columns_fast_path(
            out,
            fast_path_columns(columns, 0, image, strip),
            &mut values,
        );
        let written = match next < columns.len() {
            true => self.write_columns_slow_path(out, row, next, values, image, strip),
            false => WrittenRowSummary::default(),
        };
        replace_comma_with_bracket(out, start, b'{');
        out.push(b'}');
        written
    }

    /// Appends the columns from index `next` on as JSON members. This is the slow path, which also
    /// handles the omitted routing columns in `strip`, unchanged TOAST values, and binary or
    /// malformed values.
    #[inline(never)]
    fn write_columns_slow_path(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        mut next: usize,
        mut values: TupleColumns<'_>,
        image: RowImage,
        mut strip: &[usize],
    ) -> WrittenRowSummary {
        let columns = &*row.relation.columns;
        let mut written = WrittenRowSummary::default();
        while let (index, Some(column)) = (next, columns.get(next)) {
            let value = match (values.next(), strip) {
                (_, [stripped, behind @ ..]) if *stripped == index => {
                    strip = behind;
                    None
                }
                _ if image == RowImage::Old(OldKind::Key) && !column.key => None,
                (Some(Column::Unchanged), _) if image == RowImage::New => {
                    let old = row.unchanged_value(index);
                    written.omits_unchanged_toast |= old.is_none();
                    old
                }
                (value, _) => value.filter(|value| *value != Column::Unchanged),
            };
            if let Some(value) = value {
                column.put_key(out);
                written.malformed_value_count += self.write_json_value(out, column, value);
            }
            next += 1 + self.write_columns_fast_path(
                out,
                fast_path_columns(columns, next + 1, image, strip),
                &mut values,
            );
        }
        written
    }

    /// The fast path: appends columns as JSON members while their values are NULL or valid text.
    /// Returns how many it appended.
    #[inline(never)] // As a separate function, the loop keeps all its variables in registers.
    fn write_columns_fast_path(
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
                        || self.try_write_text_column(out, column, text) => {}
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

    /// Appends a column's name and value as a JSON member. If the value does not match its type's
    /// format or is not UTF-8, it appends nothing and returns false.
    #[inline(never)]
    fn try_write_text_column(
        &self,
        out: &mut Vec<u8>,
        column: &RelationColumn,
        text: &[u8],
    ) -> bool {
        let start = out.len();
        column.put_key(out);
        let is_written = try_json_from_text(out, column.form, text, self.json_value_options);
        if !is_written {
            out.truncate(start);
        }
        is_written
    }

    /// Appends a value as JSON. One that does not match its type's format is written as a string.
    /// Returns 1 in that case and for invalid text that is refused, and otherwise 0.
    #[inline(never)]
    fn write_json_value(
        &self,
        out: &mut Vec<u8>,
        column: &RelationColumn,
        value: Column<'_>,
    ) -> u32 {
        match value {
            Column::Text(text) => {
                if try_json_from_text(out, column.form, text, self.json_value_options) {
                    return 0;
                }
                if json_from_text(out, column.form, text, self.json_value_options).is_err() {
                    json_string(out, text);
                    return 1;
                }
            }
            Column::Binary(bytes) => {
                if json_from_binary(out, column.type_oid, bytes, self.json_value_options).is_err() {
                    json_opaque(out, bytes);
                    return 1;
                }
            }
            Column::Null | Column::Unchanged => out.extend_from_slice(b"null"),
        }
        u32::from(self.refuses_value(column, value))
    }
}

/// Whether a tuple is the row after a change or the row before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowImage {
    New,
    Old(OldKind),
}

#[derive(Clone, Copy, Debug, Default)]
struct WrittenRowSummary {
    malformed_value_count: u32,
    /// Whether an unchanged TOAST value was left out.
    omits_unchanged_toast: bool,
}

/// The columns that the fast path may write: those from index `next` up to the first that may have
/// to be left out.
#[inline(always)]
fn fast_path_columns<'r>(
    columns: &'r [RelationColumn],
    next: usize,
    image: RowImage,
    strip: &[usize],
) -> &'r [RelationColumn] {
    let kept = columns.get(next..strip.first().copied().unwrap_or(columns.len()));
    kept.filter(|_| image != RowImage::Old(OldKind::Key)).unwrap_or_default()
}

#[cold]
fn write_unchanged_names(out: &mut Vec<u8>, row: &Row<'_, '_>, strip: &[usize]) {
    let Some(new) = row.new else { return };
    let start = out.len();
    for (index, (value, column)) in new.iter().zip(&row.relation.columns).enumerate() {
        let known = value != Column::Unchanged || row.unchanged_value(index).is_some();
        if known || strip.contains(&index) {
            continue;
        }
        out.extend_from_slice(column.json_key.strip_suffix(b":").unwrap_or_default());
    }
    replace_comma_with_bracket(out, start, b'[');
    out.push(b']');
}

/// Appends a header for each unchanged TOAST value that the server did not send. Headers outlast
/// every transform and encoding of the payload, and a list of names might not fit into one.
#[inline(never)]
fn write_unchanged_headers(out: &mut Vec<u8>, row: &Row<'_, '_>) {
    let Some(new) = row.new else { return };
    for (index, (value, column)) in new.iter().zip(&row.relation.columns).enumerate() {
        if value == Column::Unchanged && row.unchanged_value(index).is_none() {
            encode_header(out, &format!("tidegate_unchanged_{}", column.name), "true");
        }
    }
}

/// Opens a JSON object or array that was written from `start` on. Each member is written with a
/// leading comma, so the first comma is replaced by `bracket`.
#[inline]
fn replace_comma_with_bracket(out: &mut Vec<u8>, start: usize, bracket: u8) {
    match out.get_mut(start) {
        Some(comma) => *comma = bracket,
        None => out.push(bracket),
    }
}

/// Appends a time as RFC 3339 in UTC. `micros` counts from the Unix epoch, and is clamped to the
/// years 1970 to 9999.
fn write_rfc3339_timestamp(out: &mut Vec<u8>, micros: i64) {
    const LAST: u64 = 253_402_300_799_999_999;
    let micros = u64::try_from(micros).unwrap_or(0).min(LAST);
    let seconds = micros / 1_000_000;
    let fraction = micros % 1_000_000;
    let days = seconds / 86_400;
    let of_day = seconds % 86_400;
    let (year, month, day) = civil_from_days(days.cast_signed());
    let mut text = *b"0000-00-00T00:00:00.000000Z";
    write_padded_decimal(&mut text[0..4], year.cast_unsigned());
    write_padded_decimal(&mut text[5..7], month);
    write_padded_decimal(&mut text[8..10], day);
    write_padded_decimal(&mut text[11..13], of_day / 3_600);
    write_padded_decimal(&mut text[14..16], of_day / 60 % 60);
    write_padded_decimal(&mut text[17..19], of_day % 60);
    write_padded_decimal(&mut text[20..26], fraction);
    out.extend_from_slice(&text);
}

/// Fills `place` with the decimal digits of `number`, padded with leading zeros.
fn write_padded_decimal(place: &mut [u8], mut number: u64) {
    for digit in place.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

/// Formats an LSN as in `16/B374D848`. It avoids `std::fmt`, which is slow for something done in
/// every transaction.
fn format_lsn(lsn: Lsn, room: &mut [u8; 17]) -> &[u8] {
    let slash = write_hex_backwards(room, 17, lsn.0 & 0xffff_ffff) - 1;
    room[slash] = b'/';
    let start = write_hex_backwards(room, slash, lsn.0 >> 32);
    &room[start..]
}

/// Writes `number` in hexadecimal so that it ends just before the index `end`. Returns the index of
/// its first digit.
fn write_hex_backwards(room: &mut [u8; 17], end: usize, mut number: u64) -> usize {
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

/// A row of fewer bytes than this always fits an Iggy request as JSON, unless its table has types
/// whose JSON can be far longer than the server's text.
const LARGE_ROW_BYTES: usize = 4 << 20;
/// A row of fewer bytes than this always fits an Iggy request, even if its table has types whose
/// JSON can be far longer than the server's text.
const LARGE_EXPANDING_ROW_BYTES: usize = 4 << 10;

/// Computes a lower bound on a large row's payload before it is written. Control characters grow
/// sixfold as JSON, and a payload that exceeds Iggy's request size limit must not be built.
impl Envelope {
    /// Returns a lower bound on the row's payload if that exceeds Iggy's request size limit.
    /// Otherwise it reserves room in `out` for a large row, so that the buffer need not grow by
    /// doubling.
    #[inline]
    fn check_size_and_reserve(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
    ) -> Option<usize> {
        let wire = |tuple: Option<Tuple<'_>>| tuple.map_or(0, |tuple| tuple.wire().len());
        let old = row.old.map(|(_, old)| old);
        let bytes = wire(row.new) + wire(old);
        if bytes < LARGE_EXPANDING_ROW_BYTES || bytes < LARGE_ROW_BYTES && !row.relation.swells {
            return None;
        }
        let least = self.min_payload_len(row, strip);
        if least > MAX_REQUEST {
            return Some(least);
        }
        if least >= LARGE_ROW_BYTES {
            out.reserve_exact(least + LARGE_ROW_BYTES);
        }
        None
    }

    /// A lower bound on the payload's size, counting only the columns that are sent.
    #[cold]
    fn min_payload_len(&self, row: &Row<'_, '_>, strip: &[usize]) -> usize {
        let len = |tuple| min_json_object_len(row, tuple, strip);
        let old = row.old.map(|(_, old)| old);
        match &self.options.form {
            EnvelopePlan::Record => row.new.map_or(0, len) + old.map_or(0, len),
            EnvelopePlan::Flat => row.new.or(old).map_or(0, len),
            EnvelopePlan::Column { column, format } => min_column_payload_len(row, column, *format),
        }
    }
}

fn min_json_object_len<'a>(row: &Row<'_, 'a>, tuple: Tuple<'a>, strip: &[usize]) -> usize {
    let columns = tuple.iter().zip(&row.relation.columns).enumerate();
    let kept = columns.filter(|(index, _)| !strip.contains(index));
    let sent = |index, value| match value {
        Column::Unchanged => row.unchanged_value(index).unwrap_or(value),
        value => value,
    };
    kept.map(|(index, (value, column))| json_least(column.form, sent(index, value))).sum()
}
