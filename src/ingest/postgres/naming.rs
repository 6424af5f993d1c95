//! Converts a column value to a stream or topic name, for the types whose Postgres text is not what
//! a user would expect as a name. For example, `char(n)` loses its padding, and a JSON string loses
//! its quotes.

use super::envelope::write_decoded_bytea;
use crate::fanout::admission;
use crate::fanout::naming::{NameConversion, of_boolean};
use crate::pg_wire::oid;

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
