//! Converts a column value to a stream or topic name, for the types whose Postgres text is not what
//! a user would expect as a name. For example, `char(n)` loses its padding, and a JSON string loses
//! its quotes. An array becomes JSON, so that a rule can test its elements.

use super::envelope::write_decoded_bytea;
use crate::fanout::admission;
use crate::fanout::naming::{ArrayConversion, NameConversion, of_boolean};
use crate::pg_wire::oid;
use crate::pg_wire::value::{Form, ValueOptions, json_from_text};

const BOOL_ARRAY: u32 = 1000;
const TEXT_ARRAY: u32 = 1009;
const NUMERIC_ARRAY: u32 = 1231;
const JSONB_ARRAY: u32 = 3807;

/// The conversion for a builtin type. `None`: the server's text is the name.
pub(crate) fn conversion(type_oid: u32) -> Option<NameConversion> {
    match type_oid {
        oid::BOOL => Some(of_boolean),
        oid::BPCHAR => Some(without_padding),
        oid::JSON | oid::JSONB => Some(of_json),
        oid::BYTEA => Some(of_bytes),
        oid::MONEY => Some(of_money),
        _ => None,
    }
}

/// The conversion for a type that can hold an array. `base_oid` is the type beneath a domain, and
/// `form` knows the arrays of types that are not builtin.
pub(crate) fn array_conversion(base_oid: u32, form: Form) -> Option<ArrayConversion> {
    if matches!(base_oid, oid::JSON | oid::JSONB) {
        return Some(json_if_array);
    }
    match oid::element_of(base_oid).or(form.element())? {
        oid::BOOL => Some(array_as_json::<BOOL_ARRAY>),
        oid::JSON | oid::JSONB => Some(array_as_json::<JSONB_ARRAY>),
        oid::INT2 | oid::INT4 | oid::INT8 | oid::FLOAT4 | oid::FLOAT8 | oid::NUMERIC => {
            Some(array_as_json::<NUMERIC_ARRAY>)
        }
        _ => Some(array_as_json::<TEXT_ARRAY>),
    }
}

fn json_if_array(text: &[u8]) -> Option<Vec<u8>> {
    let json = text.trim_ascii();
    json.starts_with(b"[").then(|| json.to_vec())
}

/// Writes the elements as those of the array type with this OID.
fn array_as_json<const TYPE: u32>(text: &[u8]) -> Option<Vec<u8>> {
    let mut json = Vec::with_capacity(2 * text.len());
    json_from_text(&mut json, TYPE, text, ValueOptions::default()).ok()?;
    Some(json)
}

fn without_padding(text: &[u8]) -> Option<Vec<u8>> {
    let end = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
    Some(text[..end].to_vec())
}

/// As the operator `#>> '{}'`: a string loses its quotes and escapes, and `null` is NULL.
fn of_json(text: &[u8]) -> Option<Vec<u8>> {
    match serde_json::from_slice::<Option<String>>(text) {
        Ok(string) => string.map(String::into_bytes),
        Err(_) => Some(text.trim_ascii().to_vec()),
    }
}

/// The bytes if they are a valid name that no other value has as its hexadecimal form.
fn of_bytes(text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let is_name = write_decoded_bytea(&mut bytes, text).is_ok()
        && admission::name(&bytes).is_some_and(|name| !name.starts_with("\\x"));
    Some(if is_name { bytes } else { text.to_vec() })
}

/// The amount as a plain decimal, such as `-1234.50` for `-$1,234.50`. The locale chooses the
/// separators, so a text such as `1.000 kr`, which has two readings, stays as it is.
fn of_money(text: &[u8]) -> Option<Vec<u8>> {
    let first = text.iter().position(u8::is_ascii_digit)?;
    let amount = &text[first..=text.iter().rposition(u8::is_ascii_digit)?];
    let is_mark = |byte: &u8| matches!(*byte, b'.' | b',');
    let mut point = amount.iter().rposition(is_mark);
    // Three digits after the last mark may be a group of thousands.
    if let Some(at) = point.filter(|at| amount.len() - at == 4 && amount[0] != b'0') {
        match amount[..at].iter().find(|byte| is_mark(byte)) {
            Some(earlier) if *earlier != amount[at] => {}
            None if amount[at] == b'.' => return Some(text.to_vec()),
            _ => point = None,
        }
    }
    let is_negative = text.iter().any(|byte| matches!(*byte, b'-' | b'('));
    let mut decimal = Vec::from_iter(is_negative.then_some(b'-'));
    for (at, byte) in amount.iter().enumerate() {
        if byte.is_ascii_digit() {
            decimal.push(*byte);
        } else if Some(at) == point {
            decimal.push(b'.');
        }
    }
    Some(decimal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_is_json_with_the_elements_of_its_type() {
        for (name, text, expected) in [
            ("text[]", r#"{a,"b,c",NULL}"#, Some(r#"["a","b,c",null]"#)),
            ("integer[]", "[2:3]={1,20}", Some("[1,20]")),
            ("boolean[]", "{t,f}", Some("[true,false]")),
            ("jsonb[]", r#"{"\"a\"",7}"#, Some(r#"["a",7]"#)),
            ("jsonb", r#"["a"]"#, Some(r#"["a"]"#)),
            ("jsonb", r#""[a]""#, None),
            ("text", "{a}", None),
        ] {
            let type_oid = oid::of_type_name(name).unwrap();
            let json =
                array_conversion(type_oid, type_oid.into()).and_then(|it| it(text.as_bytes()));
            assert_eq!(json.as_deref(), expected.map(str::as_bytes), "{name} {text}");
        }
    }

    #[test]
    fn money_is_a_plain_decimal_unless_it_has_two_readings() {
        for (text, expected) in [
            ("-$1,234.50", "-1234.50"),
            ("($0.05)", "-0.05"),
            ("kr. 1.234,50", "1234.50"),
            ("1\u{202f}234,50 €", "1234.50"),
            ("￥1,000", "1000"),
            ("$1.000.000", "1000000"),
            ("KD 1,234.500", "1234.500"),
            ("1.000 kr", "1.000 kr"),
        ] {
            assert_eq!(of_money(text.as_bytes()), Some(expected.as_bytes().to_vec()), "{text}");
        }
    }
}
