//! Writes column values as Debezium does with its default settings.
//!
//! Decimals are the exception, because Debezium's default encoding of them cannot be read without a
//! schema. The setting `numeric_as` chooses between its other two modes, `double` and `string`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Deserializer, Value};

use super::time;
use crate::ingest::postgres::relation::{MAX_RELATIONS, RelationColumn};
use crate::pg_wire::oid;
use crate::pg_wire::pgoutput::Column;
use crate::pg_wire::value::{Form, ValueOptions, json_from_text, json_opaque, json_string};

/// Stands for an unchanged TOAST value that the server did not send.
const UNAVAILABLE: &str = "__debezium_unavailable_value";
const TEXT_ARRAY: u32 = 1009;
/// The flag in the type of an extended WKB geometry that announces an SRID.
const HAS_SRID: u32 = 0x2000_0000;

/// A type that is not written as its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DebeziumType {
    Builtin(u32),
    Hstore,
    Geometry,
}

/// Converts values by their types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DebeziumTypes {
    options: ValueOptions,
    /// The types of extensions, by OID (I5: at most [`MAX_RELATIONS`]).
    extensions: BTreeMap<u32, DebeziumType>,
}

impl DebeziumTypes {
    pub fn new(numeric_as_string: bool) -> DebeziumTypes {
        DebeziumTypes { options: ValueOptions { numeric_as_string }, extensions: BTreeMap::new() }
    }

    /// Records a type, whose name may have a schema.
    pub fn learn(&mut self, oid: u32, name: &str) {
        let known = match name.rsplit('.').next() {
            Some("hstore") => DebeziumType::Hstore,
            Some("geometry" | "geography") => DebeziumType::Geometry,
            _ => return,
        };
        if self.extensions.len() < MAX_RELATIONS {
            self.extensions.insert(oid, known);
        }
    }

    /// Appends a value. Returns false if it lacks the form of its type and was written as text.
    pub fn put(&self, out: &mut Vec<u8>, column: &RelationColumn, value: Column<'_>) -> bool {
        let of = match self.extensions.get(&column.base_oid) {
            Some(known) => *known,
            // An array of enums, for example.
            None if column.form == Form::from(TEXT_ARRAY) => DebeziumType::Builtin(TEXT_ARRAY),
            None => DebeziumType::Builtin(column.base_oid),
        };
        match value {
            Column::Null => out.extend_from_slice(b"null"),
            Column::Unchanged => put_unavailable(out, of),
            Column::Text(text) => return self.put_text(out, of, column.modifier, text),
            Column::Binary(bytes) => {
                json_opaque(out, bytes);
                return false;
            }
        }
        true
    }

    fn put_text(&self, out: &mut Vec<u8>, of: DebeziumType, modifier: i32, text: &[u8]) -> bool {
        let start = out.len();
        let written = match (of, str::from_utf8(text)) {
            (DebeziumType::Builtin(type_oid), Ok(text)) => {
                self.builtin(out, type_oid, modifier, text)
            }
            (DebeziumType::Hstore, Ok(text)) => hstore(text).map(|json| json_string(out, &json)),
            (DebeziumType::Geometry, Ok(text)) => put_geometry(out, text),
            (_, Err(_)) => None,
        };
        if written.is_none() {
            out.truncate(start);
            json_string(out, text);
        }
        written.is_some()
    }

    fn builtin(&self, out: &mut Vec<u8>, type_oid: u32, modifier: i32, text: &str) -> Option<()> {
        let is_string = self.options.numeric_as_string;
        match type_oid {
            oid::JSON | oid::JSONB => json_string(out, text.as_bytes()),
            oid::DATE => write!(out, "{}", time::date(text)?).ok()?,
            oid::TIME => write!(out, "{}", time::time(text, modifier)?).ok()?,
            oid::TIMESTAMP => write!(out, "{}", time::timestamp(text, modifier)?).ok()?,
            oid::INTERVAL => write!(out, "{}", time::interval(text)?).ok()?,
            oid::TIMETZ => json_string(out, time::zoned_time(text)?.as_bytes()),
            oid::TIMESTAMPTZ => json_string(out, time::zoned_timestamp(text, modifier)?.as_bytes()),
            oid::NUMERIC if is_string && text == "NaN" => json_string(out, b"NAN"),
            oid::NUMERIC if is_string && text.ends_with("Infinity") => {
                let sign = if text.starts_with('-') { "NEGATIVE" } else { "POSITIVE" };
                write!(out, "\"{sign}_INFINITY\"").ok()?;
            }
            oid::MONEY if text.contains('$') && text.rsplit_once('.')?.1.len() == 2 => {
                self.builtin(out, oid::NUMERIC, -1, &text.replace(['$', ','], ""))?;
            }
            oid::MONEY => return None,
            oid::BIT | oid::VARBIT => put_bits(out, modifier, text)?,
            oid::POINT => put_point(out, text)?,
            _ => match oid::element_of(type_oid).filter(|element| is_converted(*element)) {
                Some(element) => {
                    let mut strings = Vec::new();
                    json_from_text(&mut strings, TEXT_ARRAY, text.as_bytes(), self.options).ok()?;
                    // An array of times has microseconds at every precision.
                    let modifier = if element == oid::TIME { -1 } else { modifier };
                    self.array(out, (element, modifier), &strings)?;
                }
                None => json_from_text(out, type_oid, text.as_bytes(), self.options).ok()?,
            },
        }
        Some(())
    }

    /// Copies the JSON of an array of `strings`, with each string converted.
    fn array(&self, out: &mut Vec<u8>, element: (u32, i32), mut strings: &[u8]) -> Option<()> {
        while let Some(at) = strings.iter().position(|byte| *byte == b'"') {
            out.extend_from_slice(&strings[..at]);
            let mut texts = Deserializer::from_slice(&strings[at..]).into_iter::<String>();
            self.builtin(out, element.0, element.1, &texts.next()?.ok()?)?;
            strings = &strings[at + texts.byte_offset()..];
        }
        out.extend_from_slice(strings);
        Some(())
    }
}

#[cfg(any(test, feature = "fuzz"))]
impl super::super::Envelope {
    /// For the fuzzer: the JSON that `envelope = "debezium"` gives a text of a builtin type, of
    /// `hstore` and of `geometry`.
    pub fn debezium_values(type_oid: u32, modifier: i32, text: &[u8]) -> [Vec<u8>; 3] {
        [DebeziumType::Builtin(type_oid), DebeziumType::Hstore, DebeziumType::Geometry].map(|of| {
            let mut out = Vec::new();
            DebeziumTypes::new(modifier % 2 == 0).put_text(&mut out, of, modifier, text);
            out
        })
    }
}

/// Whether Debezium writes the type otherwise than the record envelope does.
fn is_converted(type_oid: u32) -> bool {
    use oid::{BIT, DATE, INTERVAL, JSON, JSONB, MONEY, NUMERIC, POINT, TIME, TIMETZ, VARBIT};
    let times = [DATE, TIME, TIMETZ, oid::TIMESTAMP, oid::TIMESTAMPTZ, INTERVAL];
    times.contains(&type_oid)
        || [JSON, JSONB, NUMERIC, MONEY, BIT, VARBIT, POINT].contains(&type_oid)
}

pub(super) fn put_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    // Writing into a Vec does not fail.
    let _ = write!(out, "\"{}\"", Base64Display::new(bytes, &STANDARD));
}

/// The placeholder, in the JSON type of the column.
fn put_unavailable(out: &mut Vec<u8>, of: DebeziumType) {
    let element = if let DebeziumType::Builtin(array) = of { oid::element_of(array) } else { None };
    match (of, element) {
        (DebeziumType::Builtin(oid::BYTEA), _) => put_base64(out, UNAVAILABLE.as_bytes()),
        (DebeziumType::Hstore, _) => {
            json_string(out, format!(r#"{{"{UNAVAILABLE}":"{UNAVAILABLE}"}}"#).as_bytes());
        }
        (_, Some(oid::INT2 | oid::INT4 | oid::INT8)) => {
            let _ = serde_json::to_writer(out, UNAVAILABLE.as_bytes());
        }
        (_, Some(element)) => {
            out.push(b'[');
            put_unavailable(out, DebeziumType::Builtin(element));
            out.push(b']');
        }
        (_, None) => json_string(out, UNAVAILABLE.as_bytes()),
    }
}

/// One bit is a boolean. More are a little-endian number without its leading zero bytes.
fn put_bits(out: &mut Vec<u8>, length: i32, text: &str) -> Option<()> {
    if !text.bytes().all(|digit| matches!(digit, b'0' | b'1')) {
        return None;
    }
    if length == 1 {
        return write!(out, "{}", text == "1").ok();
    }
    let byte = |digits: &[u8]| digits.iter().fold(0, |byte, digit| (byte << 1) | (digit & 1));
    let bytes: Vec<u8> = text.trim_start_matches('0').as_bytes().rchunks(8).map(byte).collect();
    put_base64(out, &bytes);
    Some(())
}

fn put_point(out: &mut Vec<u8>, text: &str) -> Option<()> {
    let (x, y) = text.strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
    let mut wkb = vec![1, 1, 0, 0, 0];
    for (key, number) in [("{\"x\":", x), (",\"y\":", y)] {
        wkb.extend(number.parse::<f64>().ok()?.to_le_bytes());
        out.extend_from_slice(key.as_bytes());
        json_from_text(out, oid::FLOAT8, number.as_bytes(), ValueOptions::default()).ok()?;
    }
    out.extend_from_slice(b",\"wkb\":");
    put_base64(out, &wkb);
    write!(out, ",\"srid\":null}}").ok()
}

/// The text of a PostGIS value is its extended WKB in hexadecimal.
fn put_geometry(out: &mut Vec<u8>, text: &str) -> Option<()> {
    let byte = |at: usize| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    let wkb: Vec<u8> = (0..text.len()).step_by(2).map(byte).collect::<Option<_>>()?;
    let word = |at: usize| {
        let bytes = *wkb.get(at..)?.first_chunk::<4>()?;
        Some(if wkb[0] == 0 { u32::from_be_bytes(bytes) } else { u32::from_le_bytes(bytes) })
    };
    let srid = if word(1)? & HAS_SRID == 0 { Value::Null } else { word(5)?.into() };
    out.extend_from_slice(b"{\"wkb\":");
    put_base64(out, &wkb);
    write!(out, ",\"srid\":{srid}}}").ok()
}

/// The JSON object of `"a"=>"1", "b"=>NULL`.
fn hstore(mut text: &str) -> Option<Vec<u8>> {
    let mut json = Vec::new();
    while !text.is_empty() {
        json.push(b',');
        text = put_quoted(&mut json, text)?.strip_prefix("=>")?;
        json.push(b':');
        text = match text.strip_prefix("NULL") {
            Some(rest) => {
                json.extend_from_slice(b"null");
                rest
            }
            None => put_quoted(&mut json, text)?,
        };
        text = text.strip_prefix(", ").unwrap_or(text);
    }
    super::replace_comma_with_bracket(&mut json, 0, b'{');
    json.push(b'}');
    Some(json)
}

/// Appends the quoted string at the start of `text`, and returns the rest.
fn put_quoted<'t>(out: &mut Vec<u8>, text: &'t str) -> Option<&'t str> {
    let mut chars = text.strip_prefix('"')?.chars();
    let mut plain = String::new();
    loop {
        match chars.next()? {
            '"' => break,
            '\\' => plain.push(chars.next()?),
            other => plain.push(other),
        }
    }
    json_string(out, plain.as_bytes());
    Some(chars.as_str())
}
