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
