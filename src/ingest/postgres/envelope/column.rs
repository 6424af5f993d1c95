//! Implements `payload_column`, which sends one column's value as the payload. The other columns
//! serve only for routing.

use serde::de::IgnoredAny;

use super::{Envelope, EnvelopeError, NoPayload, Rendered};
use crate::config::PayloadFormat;
use crate::fanout::writer::PayloadDefect;
use crate::ingest::postgres::relation::RelationColumn;
use crate::ingest::postgres::row::Row;
use crate::pg_wire::oid;
use crate::pg_wire::pgoutput::Column;
use crate::pg_wire::value::json_least;

/// What a JSON format expects of a column of text or bytes. It is the only expectation that one row
/// can miss while others meet it.
const JSON_DOCUMENT: &str = "a JSON document";

/// How a column's value is treated when `payload_format` is a JSON format.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonColumnTreatment {
    /// The value is the text of a JSON document, and is sent as it is.
    Document,
    /// The value is converted to JSON, as it would be inside an envelope.
    Value,
    /// The type is not built in, so a value is sent as it is if it is a JSON object or array, and
    /// is otherwise converted. For example, `citext` may hold a document, and an enum does not.
    Unknown,
}

impl JsonColumnTreatment {
    fn of_column(column: &RelationColumn) -> JsonColumnTreatment {
        match column.base_oid {
            oid::TEXT | oid::VARCHAR | oid::BPCHAR | oid::NAME | oid::BYTEA => {
                JsonColumnTreatment::Document
            }
            _ if !column.form.is_opaque() => JsonColumnTreatment::Value,
            oid::JSON | oid::JSONB => JsonColumnTreatment::Document,
            base if oid::of_oid(base).is_none() => JsonColumnTreatment::Unknown,
            _ => JsonColumnTreatment::Value,
        }
    }
}

impl Envelope {
    /// What is wrong with this one row, if that is why rendering it gave `declined`. A DELETE that
    /// does not carry the column is normal, and a column of the wrong type concerns every row.
    #[cold]
    pub(crate) fn payload_defect(
        &self,
        row: &Row<'_, '_>,
        declined: &Result<NoPayload, EnvelopeError>,
    ) -> Option<PayloadDefect> {
        let name = match declined {
            Ok(NoPayload::NoRow) => return None,
            Ok(_) => return Some(PayloadDefect::Missing),
            Err(EnvelopeError::WrongForm { column, expected: JSON_DOCUMENT, .. }) => column,
            Err(_) => return None,
        };
        let columns = &row.relation.columns;
        let index = columns.iter().position(|column| column.name == *name)?;
        let mut value = Vec::new();
        let type_oid = columns[index].base_oid;
        write_unconverted_value(&mut value, type_oid, row.column(index)?, PayloadFormat::Raw)
            .ok()?;
        Some(if value.is_empty() { PayloadDefect::Missing } else { PayloadDefect::Invalid(value) })
    }

    pub(super) fn write_column_payload(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        name: &str,
        format: PayloadFormat,
    ) -> Result<Rendered, EnvelopeError> {
        let columns = &row.relation.columns;
        let Some((index, definition)) =
            columns.iter().enumerate().find(|(_, column)| column.name == name)
        else {
            return Err(EnvelopeError::NoColumn {
                column: name.to_owned(),
                table: row.relation.table.clone(),
                lsn: row.tx.final_lsn,
            });
        };
        let json = is_json_format(format);
        let value = match row.column(index) {
            None => return Ok(Rendered::Nothing(NoPayload::NoRow)),
            Some(Column::Unchanged) => return Ok(Rendered::Nothing(NoPayload::Unchanged)),
            Some(Column::Null) if !json => return Ok(Rendered::Nothing(NoPayload::Null)),
            Some(value) => value,
        };
        let before = out.len();
        let mut odd_values = 0;
        let written = match json.then(|| JsonColumnTreatment::of_column(definition)) {
            None => write_unconverted_value(out, definition.type_oid, value, format),
            Some(JsonColumnTreatment::Document) if value != Column::Null => {
                write_json_document(out, definition.base_oid, value)
            }
            Some(JsonColumnTreatment::Unknown)
                if try_write_object_or_array(out, definition.base_oid, value) =>
            {
                Ok(())
            }
            _ => {
                odd_values = self.write_json_value(out, definition, value);
                Ok(())
            }
        };
        if let Err(expected) = written {
            out.truncate(before);
            self.check_text(row, false)?;
            let seen = match value {
                Column::Text(seen) | Column::Binary(seen) => seen,
                Column::Null | Column::Unchanged => b"",
            };
            return Err(EnvelopeError::WrongForm {
                column: name.to_owned(),
                table: row.relation.table.clone(),
                seen: seen.get(..32).unwrap_or(seen).escape_ascii().to_string(),
                expected,
                lsn: row.tx.final_lsn,
            });
        }
        if out.len() == before {
            return Ok(Rendered::Nothing(NoPayload::Empty));
        }
        self.finish_payload(out, before, row, odd_values)
    }
}

/// A lower bound on the size of the payload that the column `name` yields.
pub(super) fn min_column_payload_len(
    row: &Row<'_, '_>,
    name: &str,
    format: PayloadFormat,
) -> usize {
    let columns = &row.relation.columns;
    let found = columns.iter().enumerate().find(|(_, column)| column.name == name);
    let Some((value, definition)) = found.and_then(|(index, at)| Some((row.column(index)?, at)))
    else {
        return 0;
    };
    match value {
        _ if is_json_format(format)
            && JsonColumnTreatment::of_column(definition) == JsonColumnTreatment::Value =>
        {
            json_least(definition.form, value)
        }
        Column::Text(text) if is_json_format(format) && text.starts_with(b"\\x") => {
            text.len() / 2 - 1
        }
        // The text of a bytea has `\x` and two hexadecimal digits for each byte.
        Column::Text(text)
            if definition.type_oid == oid::BYTEA && format != PayloadFormat::Text =>
        {
            text.len().saturating_sub(2) / 2
        }
        Column::Text(bytes) | Column::Binary(bytes) => bytes.len(),
        Column::Null | Column::Unchanged => 0,
    }
}

pub(super) fn is_json_format(format: PayloadFormat) -> bool {
    matches!(format, PayloadFormat::JsonDirect | PayloadFormat::Jsonb)
}

/// Appends the JSON document that a column of text or bytes holds.
fn write_json_document(
    out: &mut Vec<u8>,
    type_oid: u32,
    value: Column<'_>,
) -> Result<(), &'static str> {
    let start = out.len();
    match value {
        // Decode the value as bytea. No JSON begins with `\x`, and a domain over bytea may have an
        // unknown type.
        Column::Text(text) if !is_text_type(type_oid) && text.starts_with(b"\\x") => {
            write_decoded_bytea(out, text).map_err(|_| JSON_DOCUMENT)?;
        }
        _ => write_unconverted_value(out, type_oid, value, PayloadFormat::Raw)?,
    }
    let is_json = |text: &str| serde_json::from_str::<IgnoredAny>(text).is_ok();
    std::str::from_utf8(&out[start..]).is_ok_and(is_json).then_some(()).ok_or(JSON_DOCUMENT)
}

/// Appends the value and returns true if it is a JSON object or array. Scalars do not count,
/// because an enum's label such as `1` or `true` is not meant as JSON.
fn try_write_object_or_array(out: &mut Vec<u8>, type_oid: u32, value: Column<'_>) -> bool {
    let start = out.len();
    let is_put = write_json_document(out, type_oid, value).is_ok()
        && matches!(out[start..].trim_ascii_start().first(), Some(b'{' | b'['));
    if !is_put {
        out.truncate(start);
    }
    is_put
}

/// Appends a value without converting it to JSON. A bytea is decoded if the format asks for bytes.
fn write_unconverted_value(
    out: &mut Vec<u8>,
    type_oid: u32,
    value: Column<'_>,
    format: PayloadFormat,
) -> Result<(), &'static str> {
    let bytes = type_oid == oid::BYTEA;
    match (value, format) {
        (Column::Text(text), PayloadFormat::Bytea | PayloadFormat::Raw) if bytes => {
            write_decoded_bytea(out, text)
        }
        (_, PayloadFormat::Bytea) if !bytes => Err("a column of type bytea"),
        (Column::Text(text), _) => {
            out.extend_from_slice(text);
            Ok(())
        }
        // For bytea and the text types, the binary format is the content itself.
        (Column::Binary(raw), _) if bytes || is_text_type(type_oid) => {
            out.extend_from_slice(raw);
            Ok(())
        }
        _ => Err("a value in text form: set binary = false"),
    }
}

fn is_text_type(type_oid: u32) -> bool {
    matches!(type_oid, oid::TEXT | oid::VARCHAR | oid::BPCHAR | oid::NAME | oid::JSON | oid::XML)
}

/// Decodes a bytea from its text format, such as `\x00ff`, and appends the bytes.
pub(crate) fn write_decoded_bytea(out: &mut Vec<u8>, text: &[u8]) -> Result<(), &'static str> {
    const EXPECTED: &str = "bytea in hexadecimal: \\x and two digits a byte";
    let digits = text.strip_prefix(b"\\x").ok_or(EXPECTED)?;
    if digits.len() % 2 != 0 {
        return Err(EXPECTED);
    }
    out.reserve(digits.len() / 2);
    for pair in digits.as_chunks::<2>().0 {
        let high = hex_digit_value(pair[0]).ok_or(EXPECTED)?;
        let low = hex_digit_value(pair[1]).ok_or(EXPECTED)?;
        out.push(high << 4 | low);
    }
    Ok(())
}

fn hex_digit_value(digit: u8) -> Option<u8> {
    match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        b'A'..=b'F' => Some(digit - b'A' + 10),
        _ => None,
    }
}
