//! The fast path for short values whose JSON is their text, quoted or not: most keys, names and
//! counts. A value is checked and copied as one fixed-size block that includes the bytes after it,
//! so there is no loop, call or branch on its length.

use wide::i8x16;

use super::string::{lanes, odd};
use super::{Codec, Form};
use crate::pg_wire::reader::wide;

/// The maximum length of a short value.
pub const SHORT: usize = 16;
/// The maximum length of its JSON.
pub const SHORT_JSON: usize = SHORT + 2;

/// Writes the output of [`super::json_from_text`] for the first `length` bytes of `block`, and
/// returns its length. The rest of `room` is unspecified. Returns `None` if the fast path does not
/// apply.
#[inline(always)]
pub fn json_short(
    room: &mut [u8; SHORT_JSON],
    form: Form,
    block: &[u8; SHORT],
    length: usize,
) -> Option<usize> {
    let ends_before = |marks: u32| length <= wide((marks | 1 << SHORT).trailing_zeros());
    if form.codec == Codec::Text {
        let [quote, inside @ ..] = room;
        *quote = b'"';
        *inside.first_chunk_mut()? = *block;
        *inside.get_mut(length)? = b'"';
        return length.checked_add(2).filter(|_| ends_before(odd(block)));
    }
    let is_integer = matches!(form.codec, Codec::Int2 | Codec::Int4 | Codec::Int8);
    if !is_integer || matches!((length, block), (0, _) | (2.., [b'0', ..])) {
        return None;
    }
    *room.first_chunk_mut()? = *block;
    ends_before(no_digits(block)).then_some(length)
}

/// A bit for each byte that is not a digit.
#[inline(always)]
fn no_digits(block: &[u8; SHORT]) -> u32 {
    let [zero, nine] = b"09".map(|digit| i8x16::splat(digit.cast_signed()));
    (lanes(block).simd_lt(zero) | lanes(block).simd_gt(nine)).to_bitmask()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg_wire::oid;
    use crate::pg_wire::value::{ValueOptions, json_from_text};

    fn short(type_oid: u32, text: &[u8]) -> Option<Vec<u8>> {
        let [one, others @ ..] = [b'7', b'"', 0, 0xff].map(|follows| {
            let block = std::array::from_fn(|at| text.get(at).copied().unwrap_or(follows));
            let mut room = [0; SHORT_JSON];
            let length = json_short(&mut room, type_oid.into(), &block, text.len());
            length.map(|length| room[..length].to_vec())
        });
        assert!(others.iter().all(|other| *other == one), "what follows {text:?} counts");
        one
    }

    #[test]
    fn any_byte_at_any_place_comes_out_as_on_the_long_way_or_not_at_all() {
        for type_oid in [oid::TEXT, oid::INT2, oid::INT4, oid::INT8] {
            for length in 0..=SHORT + 2 {
                let plain = &b"123456789987654321"[..length];
                let least = usize::from(type_oid != oid::TEXT);
                assert_eq!(short(type_oid, plain).is_some(), (least..=SHORT).contains(&length));
                for (at, byte) in (0..length).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
                    let mut text = plain.to_vec();
                    let mut long = Vec::new();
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
