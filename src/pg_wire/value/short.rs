//! Short values whose JSON is their text, with quotes or without: most keys, names and counts.
//! They are checked and copied as two words that may overlap, without a loop or a call.

use super::number::are_eight_digits;
use super::string::odd;
use super::{Codec, Form};

/// Bytes of a short value, at most.
pub const SHORT: usize = 16;
/// Bytes of its JSON.
pub const SHORT_JSON: usize = SHORT + 2;

/// Writes what [`super::json_from_text`] would append, and gives its length. `None` if the value
/// is not of this kind: then anything may be in `room`.
#[inline(always)]
pub fn json_short(room: &mut [u8; SHORT_JSON], form: Form, text: &[u8]) -> Option<usize> {
    match form.codec {
        Codec::Text => {
            let [quote, inside @ ..] = room;
            *quote = b'"';
            copy_if(inside.first_chunk_mut()?, text, |word| odd(word) == 0)?;
            *inside.get_mut(text.len())? = b'"';
            text.len().checked_add(2)
        }
        Codec::Int2 | Codec::Int4 | Codec::Int8 if !matches!(text, [b'0', _, ..]) => {
            copy_if(room.first_chunk_mut()?, text, |word| are_eight_digits(word.to_le_bytes()))?;
            Some(text.len())
        }
        _ => None,
    }
}

/// Copies one byte or more, and has words judged that hold all of them and no others.
#[inline(always)]
fn copy_if(room: &mut [u8; SHORT], text: &[u8], is_sound: impl Fn(u64) -> bool) -> Option<()> {
    let room = room.get_mut(..text.len())?;
    let sound = if let Some([first, last]) = copy_ends(room, text) {
        is_sound(u64::from_le_bytes(first)) && is_sound(u64::from_le_bytes(last))
    } else if let Some([first, last]) = copy_ends(room, text) {
        is_sound(u64::from(u32::from_le_bytes(first)) << 32 | u64::from(u32::from_le_bytes(last)))
    } else if let Some([[a, b], [c, d]]) = copy_ends(room, text) {
        is_sound(u64::from_le_bytes([a, b, c, d, a, b, c, d]))
    } else {
        let [[only], _] = copy_ends(room, text)?;
        is_sound(u64::from_le_bytes([only; 8]))
    };
    sound.then_some(())
}

/// Copies and gives the first and the last `N` bytes, if there are so many.
#[inline(always)]
fn copy_ends<const N: usize>(room: &mut [u8], text: &[u8]) -> Option<[[u8; N]; 2]> {
    let (first, last) = (*text.first_chunk()?, *text.last_chunk()?);
    *room.first_chunk_mut()? = first;
    *room.last_chunk_mut()? = last;
    Some([first, last])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg_wire::oid;
    use crate::pg_wire::value::{ValueOptions, json_from_text};

    fn short(type_oid: u32, text: &[u8]) -> Option<Vec<u8>> {
        let mut room = [0; SHORT_JSON];
        json_short(&mut room, type_oid.into(), text).map(|length| room[..length].to_vec())
    }

    #[test]
    fn any_byte_at_any_place_comes_out_as_on_the_long_way_or_not_at_all() {
        for type_oid in [oid::TEXT, oid::INT2, oid::INT4, oid::INT8] {
            for length in 0..=SHORT + 2 {
                let plain = &b"123456789987654321"[..length];
                assert_eq!(short(type_oid, plain).is_some(), (1..=SHORT).contains(&length));
                for (at, byte) in (0..length).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
                    let (mut text, mut long) = (plain.to_vec(), Vec::new());
                    text[at] = byte;
                    let Some(short) = short(type_oid, &text) else { continue };
                    json_from_text(&mut long, type_oid, &text, ValueOptions::default()).unwrap();
                    assert_eq!(short, long);
                    assert!(serde_json::from_slice::<serde_json::Value>(&short).is_ok());
                }
            }
        }
    }
}
