//! Implements `envelope = "iggy"`, the payload format of the Postgres source in Iggy's connectors
//! runtime.
//!
//! That source writes values in two ways. For a captured change it parses the text of
//! `test_decoding` without knowing the types, which gives numbers, booleans and strings. For a
//! polled row it converts each value by its type. Where that source would round a number, or
//! replace it by null, the number is written as in the other envelopes.

use serde_json::Value;

use super::{Envelope, replace_comma_with_bracket};
use crate::config::lossless_float;
use crate::ingest::postgres::relation::RelationColumn;
use crate::ingest::postgres::row::Row;
use crate::pg_wire::oid;
use crate::pg_wire::pgoutput::{Column, Tuple};
use crate::pg_wire::value::{ValueOptions, json_string, try_json_from_text, try_json_string};

/// The OID of `text[]`.
const TEXT_ARRAY_OID: u32 = 1009;

/// Whether the rows are captured or polled, which Iggy's source formats differently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IggyConnectorFormat {
    Captured,
    /// The rows are polled from a table, whose name is given as the configuration spells it.
    Polled(String),
}

impl IggyConnectorFormat {
    pub(super) fn write_table_name(&self, out: &mut Vec<u8>, row: &Row<'_, '_>) {
        match self {
            IggyConnectorFormat::Captured => json_string(out, row.relation.name.as_bytes()),
            IggyConnectorFormat::Polled(table) => json_string(out, table.as_bytes()),
        }
    }
}

impl Envelope {
    /// Appends the payload. If the source refuses text that is not UTF-8, this returns the number
    /// of values that have such text, and the caller must discard the payload unless that is 0.
    pub(super) fn write_iggy_payload(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
    ) -> u32 {
        out.extend_from_slice(&self.shared_row_parts.payload_prefix);
        let is_nested = !self.options.include_metadata;
        let (before, after) = if is_nested { (r#"{"data":"#, "}") } else { ("", "") };
        out.extend_from_slice(before.as_bytes());
        let old = row.old.map(|(_, old)| old);
        let mut refused =
            self.write_iggy_row_object(out, row, row.new.or(old), row.new.is_none(), strip);
        out.extend_from_slice(after.as_bytes());
        out.extend_from_slice(b",\"old_data\":");
        match row.new.and(old) {
            Some(old) => refused += self.write_iggy_row_object(out, row, Some(old), true, &[]),
            None => out.extend_from_slice(b"null"),
        }
        out.push(b'}');
        refused
    }

    /// Appends a row as a JSON object. NULLs are left out of an old row, which also omits the
    /// columns outside its key. Returns the row's part of the count that
    /// [`Envelope::write_iggy_payload`] returns.
    fn write_iggy_row_object(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        tuple: Option<Tuple<'_>>,
        is_old: bool,
        strip: &[usize],
    ) -> u32 {
        let start = out.len();
        let mut refused = 0;
        let values = tuple.iter().flat_map(|tuple| tuple.iter());
        for (index, (value, column)) in values.zip(&row.relation.columns).enumerate() {
            if strip.contains(&index) || is_old && value == Column::Null {
                continue;
            }
            column.put_key(out);
            let value = match value {
                Column::Unchanged => row.unchanged_value(index).unwrap_or(value),
                known => known,
            };
            let is_put = match (value, &self.iggy_connector_format) {
                (Column::Text(text), _) if self.writes_numeric_as_string(column) => {
                    try_json_string(out, text)
                }
                (Column::Text(text), Some(IggyConnectorFormat::Captured)) => {
                    self.try_write_captured_value(out, column, text)
                }
                (Column::Text(text), _) => self.try_write_polled_value(out, column.base_oid, text),
                _ => false,
            };
            if !is_put {
                self.write_json_value(out, column, value);
                refused += u32::from(self.refuses_value(column, value));
            }
        }
        replace_comma_with_bracket(out, start, b'{');
        out.push(b'}');
        refused
    }

    fn writes_numeric_as_string(&self, column: &RelationColumn) -> bool {
        self.json_value_options.numeric_as_string && column.base_oid == oid::NUMERIC
    }

    /// Appends a value of a polled row. Returns false if the caller must write it as in the other
    /// envelopes.
    fn try_write_polled_value(&self, out: &mut Vec<u8>, type_oid: u32, text: &[u8]) -> bool {
        let element = oid::element_of(type_oid);
        let Some(convert) = polled_value_conversion(element.unwrap_or(type_oid)) else {
            return try_json_from_text(out, type_oid.into(), text, self.json_value_options);
        };
        let value = if element.is_some() {
            let mut strings = Vec::new();
            let form = TEXT_ARRAY_OID.into();
            try_json_from_text(&mut strings, form, text, self.json_value_options)
                .then(|| serde_json::from_slice(&strings).ok())
                .flatten()
                .and_then(|array| convert_array_elements(array, convert))
        } else {
            str::from_utf8(text).ok().and_then(convert)
        };
        match value {
            Some(value) => serde_json::to_writer(out, &value).is_ok(),
            None => try_json_from_text(out, type_oid.into(), text, ValueOptions::default()),
        }
    }

    /// Appends a value of a captured row, or returns false if the caller must write it as in the
    /// other envelopes. A domain is not resolved to its base type, and so becomes a string.
    fn try_write_captured_value(
        &self,
        out: &mut Vec<u8>,
        column: &RelationColumn,
        text: &[u8],
    ) -> bool {
        match column.type_oid {
            oid::BOOL | oid::INT2 | oid::INT4 | oid::INT8 | oid::OID => false,
            oid::FLOAT4 | oid::FLOAT8 | oid::NUMERIC => {
                let word = str::from_utf8(text).unwrap_or_default();
                let float = || lossless_float(word).and_then(serde_json::Number::from_f64);
                match word.parse::<i64>().ok().map(serde_json::Number::from).or_else(float) {
                    Some(number) => serde_json::to_writer(out, &number).is_ok(),
                    None => false,
                }
            }
            oid::BIT | oid::VARBIT => try_json_string(out, &[b"B'", text, b"'"].concat()),
            _ if self.refuses_invalid_text => try_json_string(out, text),
            _ => {
                json_string(out, text);
                true
            }
        }
    }
}

/// Returns `None` for a value that the conversion would change.
type ValueConversion = fn(&str) -> Option<Value>;

/// The conversion for a type whose polled values Iggy's source writes differently from our
/// envelopes.
fn polled_value_conversion(type_oid: u32) -> Option<ValueConversion> {
    Some(match type_oid {
        oid::FLOAT4 => |text| {
            let float = text.parse::<f32>().ok().filter(|float| float.is_finite())?;
            Some(f64::from(float).into())
        },
        oid::FLOAT8 | oid::NUMERIC => |text| lossless_float(text).map(Value::from),
        oid::TIME | oid::TIMESTAMP => |text| Some(pad_second_fraction(text, 3).into()),
        oid::TIMETZ => |text| Some(add_zone_offset_minutes(pad_second_fraction(text, 3)).into()),
        oid::TIMESTAMPTZ => |text| {
            let text = add_zone_offset_minutes(pad_second_fraction(text, 3));
            Some(text.replacen(' ', "T", 1).into())
        },
        oid::INTERVAL => |text| Some(format_iggy_interval(text).into()),
        _ => return None,
    })
}

fn convert_array_elements(value: Value, convert: ValueConversion) -> Option<Value> {
    match value {
        Value::Array(items) => {
            let items = items.into_iter().map(|item| convert_array_elements(item, convert));
            items.collect::<Option<Vec<Value>>>().map(Value::Array)
        }
        Value::String(text) => convert(&text),
        other => Some(other),
    }
}

/// Pads the fraction of a second to a multiple of `digits`.
fn pad_second_fraction(text: &str, digits: usize) -> String {
    let Some((whole, rest)) = text.split_once('.') else { return text.to_owned() };
    let (fraction, zone) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    let width = fraction.len().next_multiple_of(digits);
    format!("{whole}.{fraction:0<width$}{zone}")
}

/// Appends `:00` to a time zone offset, whose minutes the server leaves out if they are 0.
fn add_zone_offset_minutes(text: String) -> String {
    let is_hours = matches!(text.as_bytes(), [.., b'+' | b'-', _, _]);
    if is_hours { text + ":00" } else { text }
}

/// Formats an interval as Iggy's source does: like the server, but without plus signs, and with a
/// singular unit after -1.
fn format_iggy_interval(text: &str) -> String {
    let text = pad_second_fraction(text, 6).replace('+', "");
    let words: Vec<&str> = text.split(' ').collect();
    let pairs = words.chunks(2).map(|pair| match pair {
        ["-1", unit] => format!("-1 {}", unit.trim_end_matches('s')),
        _ => pair.join(" "),
    });
    pairs.collect::<Vec<_>>().join(" ")
}
