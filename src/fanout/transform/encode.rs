//! Encodes a payload as Avro or protobuf, in the forms that Iggy's connectors runtime has for its
//! schemas `avro` and `proto`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prost::encoding::{encode_varint, encoded_len_varint};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::scan::ScanError;
use crate::config::{AvroType, PayloadEncoding, lossless_float};
use crate::iggy_wire::frame::MAX_REQUEST;

const STRING_VALUE_TYPE_URL: &str = "type.googleapis.com/google.protobuf.StringValue";
const BYTES_VALUE_TYPE_URL: &str = "type.googleapis.com/google.protobuf.BytesValue";
/// The keys of the first two fields of a protobuf message, if they are strings or bytes.
const PROTOBUF_FIELD_1: u8 = 0x0a;
const PROTOBUF_FIELD_2: u8 = 0x12;

/// Names the innermost field whose value does not fit its Avro type. It holds the first bytes of
/// the name, padded with zeros, and is all zeros if the payload itself does not fit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AvroMismatch([u8; 23]);

impl AvroMismatch {
    fn with_field_name_if_unset(mut self, field: &str) -> AvroMismatch {
        if self == AvroMismatch::default() {
            self.0.iter_mut().zip(field.bytes()).for_each(|(place, byte)| *place = byte);
        }
        self
    }
}

impl fmt::Display for AvroMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match String::from_utf8_lossy(&self.0).trim_end_matches('\0') {
            "" => f.write_str("the payload"),
            name => write!(f, "the field {name:?}"),
        }
    }
}

/// Writes the encoded payload into the empty `out`.
pub(crate) fn encode_payload(
    encoding: &PayloadEncoding,
    payload: &[u8],
    origin_us: u64,
    out: &mut Vec<u8>,
) -> Result<(), ScanError> {
    let text = || str::from_utf8(payload).map_err(|_| ScanError::NotText);
    let json = || {
        let parsed = serde_json::from_str::<&RawValue>(text()?);
        parsed
            .map(RawValue::get)
            .map_err(|error| ScanError::Malformed(json_error_byte_offset(payload, &error)))
    };
    match encoding {
        PayloadEncoding::Avro(root) => {
            write_avro(root, json()?, out, &mut AvroLoss::default()).map_err(ScanError::Misfit)?;
            if out.len() > MAX_REQUEST {
                return Err(ScanError::TooLong);
            }
            // Refuse an empty datum, because Iggy does not store a message with an empty payload.
            if out.is_empty() {
                return Err(ScanError::Misfit(AvroMismatch::default()));
            }
        }
        PayloadEncoding::ProtoJson => {
            write_protobuf_any(STRING_VALUE_TYPE_URL, compact_json(json()?)?.as_bytes(), out)
        }
        PayloadEncoding::ProtoText => {
            let text = serde_json::Value::from(text()?);
            let millis = origin_us / 1000;
            let value = format!(r#"{{"text":{text},"timestamp":{millis},"encoding":"utf-8"}}"#);
            write_protobuf_any(STRING_VALUE_TYPE_URL, value.as_bytes(), out);
        }
        PayloadEncoding::ProtoBytes => write_protobuf_any(BYTES_VALUE_TYPE_URL, payload, out),
    }
    Ok(())
}

fn json_error_byte_offset(json: &[u8], error: &serde_json::Error) -> usize {
    let lines = json.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
    lines.map(<[u8]>::len).sum::<usize>() + error.column().saturating_sub(1)
}

/// Writes a `google.protobuf.Any` that holds the wrapper message which `type_url` names. The only
/// field of that message is `value`.
fn write_protobuf_any(type_url: &str, value: &[u8], out: &mut Vec<u8>) {
    let begin_field = |key: u8, len: usize, out: &mut Vec<u8>| {
        out.push(key);
        encode_varint(len as u64, out);
    };
    begin_field(PROTOBUF_FIELD_1, type_url.len(), out);
    out.extend_from_slice(type_url.as_bytes());
    // Protobuf omits empty fields.
    if !value.is_empty() {
        let wrapper_len = 1 + encoded_len_varint(value.len() as u64) + value.len();
        begin_field(PROTOBUF_FIELD_2, wrapper_len, out);
        begin_field(PROTOBUF_FIELD_1, value.len(), out);
        out.extend_from_slice(value);
    }
}

/// Rewrites well-formed JSON as Iggy's connectors do: without white space, with the fewest escapes,
/// and with the shortest digits of each float. A number that a float would round stays as it is.
fn compact_json(json: &str) -> Result<String, ScanError> {
    let mut out = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(first) = rest.bytes().next() {
        let mut len = 1;
        match first {
            b'"' => {
                let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                let text = strings.next().and_then(Result::ok).ok_or(ScanError::NotText)?;
                out.push_str(&serde_json::Value::from(text).to_string());
                len = strings.byte_offset();
            }
            b'-' | b'0'..=b'9' => {
                len = rest.bytes().take_while(|byte| b"0123456789+-.eE".contains(byte)).count();
                let number = &rest[..len];
                match lossless_float(number).filter(|_| number.contains(['.', 'e', 'E'])) {
                    Some(float) => out.push_str(ryu::Buffer::new().format_finite(float)),
                    None => out.push_str(normalize_negative_zero(number)),
                }
            }
            _ if first.is_ascii_whitespace() => {}
            _ => out.push(first.into()),
        }
        rest = &rest[len..];
    }
    Ok(out)
}

/// Turns `-0` into `0`, because Iggy's connectors parse it as an integer.
fn normalize_negative_zero(number: &str) -> &str {
    if number == "-0" { "0" } else { number }
}

/// What a datum does not keep of its JSON value. A union takes the branch with the least loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct AvroLoss {
    /// Members of objects for which their record has no field.
    dropped_members: usize,
    /// Numbers that were rounded, and strings that became bytes.
    changed_values: usize,
}

/// Appends the Avro datum of one well-formed JSON value, and adds to `loss` what it does not keep.
fn write_avro(
    kind: &AvroType,
    json: &str,
    out: &mut Vec<u8>,
    loss: &mut AvroLoss,
) -> Result<(), AvroMismatch> {
    match kind {
        AvroType::Null => parse_json_or_mismatch::<()>(json)?,
        AvroType::Boolean => out.push(parse_json_or_mismatch::<bool>(json)?.into()),
        AvroType::Int => {
            write_avro_long(ok_or_avro_mismatch(json.parse::<i32>().ok())?.into(), out)
        }
        AvroType::Long => write_avro_long(ok_or_avro_mismatch(json.parse().ok())?, out),
        AvroType::Float => {
            let float = parse_float(json, |double| f64::from(double as f32), loss)?;
            out.extend((float as f32).to_le_bytes());
        }
        AvroType::Double => out.extend(parse_float(json, |double| double, loss)?.to_le_bytes()),
        AvroType::Bytes if json.starts_with('[') => {
            write_avro_bytes(&parse_json_or_mismatch::<Vec<u8>>(json)?, out)
        }
        AvroType::Bytes | AvroType::String => {
            write_avro_bytes(parse_json_or_mismatch::<String>(json)?.as_bytes(), out);
            loss.changed_values += usize::from(matches!(kind, AvroType::Bytes));
        }
        AvroType::Enum(symbols) => {
            let symbol: String = parse_json_or_mismatch(json)?;
            write_avro_long(
                ok_or_avro_mismatch(symbols.iter().position(|known| *known == symbol))? as i64,
                out,
            );
        }
        AvroType::Array(kind) => {
            let items: Vec<&RawValue> = parse_json_or_mismatch(json)?;
            write_avro_block(items.iter(), out, |item, out| {
                write_avro(kind, item.get(), out, loss)
            })?;
        }
        AvroType::Map(kind) => {
            write_avro_block(parse_object_members(json)?.iter(), out, |(key, value), out| {
                write_avro_bytes(key.as_bytes(), out);
                write_avro(kind, value.get(), out, loss)
            })?
        }
        AvroType::Record(fields) => {
            let mut members = parse_object_members(json)?;
            for (name, kind) in fields {
                let value = members.remove(name).map_or("null", RawValue::get);
                write_avro(kind, value, out, loss)
                    .map_err(|mismatch| mismatch.with_field_name_if_unset(name))?;
            }
            loss.dropped_members += members.len();
        }
        AvroType::Union(branches) => write_avro_union(branches, json, out, loss)?,
        AvroType::Opaque => return Err(AvroMismatch::default()),
    }
    Ok(())
}

/// Appends the value as the first of the branches that lose the least of it. If several branches
/// take objects, only the members tell them apart, so a branch that would drop one does not fit.
fn write_avro_union(
    branches: &[Arc<AvroType>],
    json: &str,
    out: &mut Vec<u8>,
    loss: &mut AvroLoss,
) -> Result<(), AvroMismatch> {
    let takes_objects =
        |kind: &&Arc<AvroType>| matches!(***kind, AvroType::Record(_) | AvroType::Map(_));
    let may_drop_members = branches.iter().filter(takes_objects).count() < 2;
    let start = out.len();
    let mut innermost = AvroMismatch::default();
    // The best datum so far stays in `out`, and each further branch is tried behind it.
    let mut least: Option<AvroLoss> = None;
    for (index, kind) in (0..).zip(branches) {
        let attempt_start = out.len();
        let mut lost = AvroLoss::default();
        write_avro_long(index, out);
        let written = write_avro(kind, json, out, &mut lost);
        let fits = written.is_ok() && (may_drop_members || lost.dropped_members == 0);
        // A datum above the limit may be incomplete, and so must not replace a complete one.
        if fits && least.is_none_or(|least| lost < least && out.len() <= MAX_REQUEST) {
            out.drain(start..attempt_start);
            least = Some(lost);
        } else {
            out.truncate(attempt_start);
        }
        if least == Some(AvroLoss::default()) {
            break;
        }
        if innermost == AvroMismatch::default() {
            innermost = written.err().unwrap_or_default();
        }
    }
    let least = least.ok_or(innermost)?;
    loss.dropped_members += least.dropped_members;
    loss.changed_values += least.changed_values;
    Ok(())
}

/// Parses a number for the floating-point type to which `round` converts. A number that would
/// become infinite or zero there does not fit.
fn parse_float(
    json: &str,
    round: fn(f64) -> f64,
    loss: &mut AvroLoss,
) -> Result<f64, AvroMismatch> {
    let double: f64 = ok_or_avro_mismatch(normalize_negative_zero(json).parse().ok())?;
    let rounded = round(double);
    let mut mantissa = json.bytes().take_while(|byte| !matches!(byte, b'e' | b'E'));
    if !rounded.is_finite() || rounded == 0.0 && mantissa.any(|byte| matches!(byte, b'1'..=b'9')) {
        return Err(AvroMismatch::default());
    }
    let is_exact = json.parse::<i128>().map_or(rounded == double, |whole| rounded as i128 == whole);
    loss.changed_values += usize::from(!is_exact);
    Ok(rounded)
}

fn ok_or_avro_mismatch<T>(value: Option<T>) -> Result<T, AvroMismatch> {
    value.ok_or_else(AvroMismatch::default)
}

fn parse_json_or_mismatch<'j, T: Deserialize<'j>>(json: &'j str) -> Result<T, AvroMismatch> {
    ok_or_avro_mismatch(serde_json::from_str(json).ok())
}

fn parse_object_members(json: &str) -> Result<BTreeMap<String, &RawValue>, AvroMismatch> {
    parse_json_or_mismatch(json)
}

/// Writes the items of an Avro array or map as one block, followed by the empty block that ends it.
/// It stops adding items once the datum is too long to send, because absent fields can make it far
/// longer than the JSON.
fn write_avro_block<T>(
    mut items: impl ExactSizeIterator<Item = T>,
    out: &mut Vec<u8>,
    mut write: impl FnMut(T, &mut Vec<u8>) -> Result<(), AvroMismatch>,
) -> Result<(), AvroMismatch> {
    if items.len() > 0 {
        write_avro_long(items.len() as i64, out);
    }
    items.try_for_each(|item| if out.len() > MAX_REQUEST { Ok(()) } else { write(item, out) })?;
    write_avro_long(0, out);
    Ok(())
}

fn write_avro_long(value: i64, out: &mut Vec<u8>) {
    encode_varint(((value << 1) ^ (value >> 63)) as u64, out);
}

fn write_avro_bytes(value: &[u8], out: &mut Vec<u8>) {
    write_avro_long(value.len() as i64, out);
    out.extend_from_slice(value);
}
