//! `envelope = "iggy"`: the payload of the Postgres source of Iggy's connectors runtime.
//!
//! That source has two ways to write values. A change has what the text of `test_decoding` gives
//! without knowing types: numbers, booleans, and strings. A polled row is typed.

use serde_json::Value;

use super::{Envelope, open};
use crate::ingest::postgres::relation::RelationColumn;
use crate::ingest::postgres::row::Row;
use crate::pg_wire::oid;
use crate::pg_wire::pgoutput::{Column, Tuple};
use crate::pg_wire::value::{json_from_text, json_string};

/// The OID of `text[]`.
const TEXT_ARRAY: u32 = 1009;

/// Where the rows come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IggyRows {
    Captured,
    /// From a table with this spelling in the configuration.
    Polled(String),
}

impl IggyRows {
    pub(super) fn put_table(&self, out: &mut Vec<u8>, row: &Row<'_, '_>) {
        match self {
            IggyRows::Captured => json_string(out, row.relation.name.as_bytes()),
            IggyRows::Polled(table) => json_string(out, table.as_bytes()),
        }
    }
}

impl Envelope {
    pub(super) fn iggy_record(&self, out: &mut Vec<u8>, row: &Row<'_, '_>, strip: &[usize]) {
        out.extend_from_slice(&self.common.head);
        let is_nested = !self.options.include_metadata;
        let (before, after) = if is_nested { (r#"{"data":"#, "}") } else { ("", "") };
        out.extend_from_slice(before.as_bytes());
        let old = row.old.map(|(_, old)| old);
        self.iggy_object(out, row, row.new.or(old), row.new.is_none(), strip);
        out.extend_from_slice(after.as_bytes());
        out.extend_from_slice(b",\"old_data\":");
        match row.new.and(old) {
            Some(old) => self.iggy_object(out, row, Some(old), true, &[]),
            None => out.extend_from_slice(b"null"),
        }
        out.push(b'}');
    }

    /// An old row has no member for NULL, which is also every column outside its key.
    fn iggy_object(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        tuple: Option<Tuple<'_>>,
        is_old: bool,
        strip: &[usize],
    ) {
        let start = out.len();
        let values = tuple.iter().flat_map(|tuple| tuple.iter());
        for (index, (value, column)) in values.zip(&row.relation.columns).enumerate() {
            if strip.contains(&index) || is_old && value == Column::Null {
                continue;
            }
            column.put_key(out);
            let is_put = match (value, &self.iggy) {
                (Column::Text(text), _) if self.is_numeric_string(column) => put_string(out, text),
                (Column::Text(text), Some(IggyRows::Captured)) => {
                    put_captured(out, column.type_oid, text)
                }
                (Column::Text(text), _) => self.put_polled(out, column.base_oid, text),
                _ => false,
            };
            if !is_put {
                self.value(out, column, value);
            }
        }
        open(out, start, b'{');
        out.push(b'}');
    }

    fn is_numeric_string(&self, column: &RelationColumn) -> bool {
        self.values.numeric_as_string && column.base_oid == oid::NUMERIC
    }

    /// Returns false for a type that is written as in the other envelopes.
    fn put_polled(&self, out: &mut Vec<u8>, type_oid: u32, text: &[u8]) -> bool {
        let element = oid::element_of(type_oid);
        let Some(convert) = conversion(element.unwrap_or(type_oid)) else {
            return json_from_text(out, type_oid, text, self.values).is_ok();
        };
        let value = if element.is_some() {
            let mut strings = Vec::new();
            let parsed = json_from_text(&mut strings, TEXT_ARRAY, text, self.values).ok();
            parsed.and_then(|()| serde_json::from_slice(&strings).ok()).map(|it| each(it, convert))
        } else {
            str::from_utf8(text).ok().map(convert)
        };
        value.is_some_and(|value| serde_json::to_writer(out, &value).is_ok())
    }
}

fn put_string(out: &mut Vec<u8>, text: &[u8]) -> bool {
    json_string(out, text);
    true
}

/// A domain counts as its own type, and so is a string.
fn put_captured(out: &mut Vec<u8>, type_oid: u32, text: &[u8]) -> bool {
    match type_oid {
        oid::BOOL | oid::INT2 | oid::INT4 | oid::INT8 | oid::OID => false,
        oid::FLOAT4 | oid::FLOAT8 | oid::NUMERIC => {
            let word = str::from_utf8(text).unwrap_or_default();
            let float = || word.parse().ok().and_then(serde_json::Number::from_f64);
            match word.parse::<i64>().ok().map(serde_json::Number::from).or_else(float) {
                Some(number) => serde_json::to_writer(out, &number).is_ok(),
                None => put_string(out, text),
            }
        }
        oid::BIT | oid::VARBIT => put_string(out, &[b"B'", text, b"'"].concat()),
        _ => put_string(out, text),
    }
}

type Conversion = fn(&str) -> Value;

/// For the types whose polled values differ from ours. A number that is not finite becomes null.
fn conversion(type_oid: u32) -> Option<Conversion> {
    Some(match type_oid {
        oid::FLOAT4 => |text| text.parse::<f32>().map_or(Value::Null, |it| f64::from(it).into()),
        oid::FLOAT8 | oid::NUMERIC => |text| text.parse::<f64>().map_or(Value::Null, Value::from),
        oid::TIME | oid::TIMESTAMP => |text| with_fraction(text, 3).into(),
        oid::TIMETZ => |text| with_minutes(with_fraction(text, 3)).into(),
        oid::TIMESTAMPTZ => {
            |text| with_minutes(with_fraction(text, 3)).replacen(' ', "T", 1).into()
        }
        oid::INTERVAL => |text| interval(text).into(),
        _ => return None,
    })
}

fn each(value: Value, convert: Conversion) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(|item| each(item, convert)).collect(),
        Value::String(text) => convert(&text),
        other => other,
    }
}

/// Pads the fraction of a second to a multiple of `digits`.
fn with_fraction(text: &str, digits: usize) -> String {
    let Some((whole, rest)) = text.split_once('.') else { return text.to_owned() };
    let (fraction, zone) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    let width = fraction.len().next_multiple_of(digits);
    format!("{whole}.{fraction:0<width$}{zone}")
}

/// The server leaves out the minutes of a zone if they are 0.
fn with_minutes(text: String) -> String {
    let is_hours = matches!(text.as_bytes(), [.., b'+' | b'-', _, _]);
    if is_hours { text + ":00" } else { text }
}

/// As the server's text, but without plus signs, and with -1 as a singular.
fn interval(text: &str) -> String {
    let text = with_fraction(text, 6).replace('+', "");
    let words: Vec<&str> = text.split(' ').collect();
    let pairs = words.chunks(2).map(|pair| match pair {
        ["-1", unit] => format!("-1 {}", unit.trim_end_matches('s')),
        _ => pair.join(" "),
    });
    pairs.collect::<Vec<_>>().join(" ")
}
