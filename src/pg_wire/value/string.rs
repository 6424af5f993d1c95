//! Writes text as a quoted and escaped JSON string.

use wide::i8x16;

/// Appends `text` as a JSON string. A sequence that is not UTF-8 becomes U+FFFD, so the result is
/// always valid JSON.
#[inline]
pub fn json_string(out: &mut Vec<u8>, text: &[u8]) {
    if !try_json_string(out, text) {
        out.push(b'"');
        inside(out, text);
        out.push(b'"');
    }
}

/// Like [`json_string`], but returns false and appends nothing if the text is not UTF-8.
#[inline]
pub fn try_json_string(out: &mut Vec<u8>, text: &[u8]) -> bool {
    let is_plain = is_plain(text);
    if !is_plain && std::str::from_utf8(text).is_err() {
        return false;
    }
    out.reserve(text.len().saturating_add(2));
    out.push(b'"');
    match is_plain {
        true => out.extend_from_slice(text),
        false => escaped(out, text),
    }
    out.push(b'"');
    true
}

/// Whether the text is ASCII that needs no escaping. Checks whole blocks, with an overlapping last
/// one.
#[inline]
fn is_plain(text: &[u8]) -> bool {
    match text.last_chunk() {
        Some(last) => text.as_chunks().0.iter().all(|block| odd(block) == 0) && odd(last) == 0,
        None => text.iter().all(|byte| byte.is_ascii() && !is_special(*byte)),
    }
}

/// Sixteen bytes as one vector. Those that are not ASCII are negative.
#[inline(always)]
pub(super) fn lanes(block: &[u8; 16]) -> i8x16 {
    wide::bytemuck::cast(*block)
}

/// A bit for each byte that is not ASCII or has to be escaped; the lowest is that of the first.
#[inline(always)]
pub(super) fn odd(block: &[u8; 16]) -> u32 {
    let bytes = lanes(block);
    let are = |byte: u8| bytes.simd_eq(i8x16::splat(byte.cast_signed()));
    (bytes.simd_lt(i8x16::splat(0x20)) | are(b'"') | are(b'\\')).to_bitmask()
}

/// Whether the byte must be escaped.
fn is_special(byte: u8) -> bool {
    matches!(byte, ..0x20 | b'"' | b'\\')
}

/// Whether the text is UTF-8. Most text is ASCII, which is faster to check.
#[inline(always)]
pub(super) fn is_utf8(text: &[u8]) -> bool {
    is_ascii(text) || std::str::from_utf8(text).is_ok()
}

/// Faster than the standard library's check for typical value lengths, and no slower for others.
#[inline(always)]
fn is_ascii(text: &[u8]) -> bool {
    let Some(last) = text.last_chunk() else { return text.is_ascii() };
    let is_low = |block: &[u8; 32]| block.iter().fold(0, |found, byte| found | byte) < 0x80;
    text.as_chunks().0.iter().all(is_low) && is_low(last)
}

/// The length that [`inside`] writes, if the text is UTF-8.
pub(super) fn escaped_len(text: &[u8]) -> usize {
    let length = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 8 | 12 => 2,
        0..0x20 => 6,
        _ => 1,
    };
    text.iter().map(length).sum()
}

/// Writes the content of the string, without its quotes.
pub(super) fn inside(out: &mut Vec<u8>, text: &[u8]) {
    if std::str::from_utf8(text).is_ok() {
        return escaped(out, text);
    }
    for chunk in text.utf8_chunks() {
        escaped(out, chunk.valid().as_bytes());
        if !chunk.invalid().is_empty() {
            out.extend_from_slice("\u{fffd}".as_bytes());
        }
    }
}

/// Runs without special bytes are copied whole.
fn escaped(out: &mut Vec<u8>, mut text: &[u8]) {
    loop {
        let Some((plain, rest)) = text.split_at_checked(special(text)) else { return };
        out.extend_from_slice(plain);
        let Some((byte, rest)) = rest.split_first() else { return };
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            8 => out.extend_from_slice(b"\\b"),
            12 => out.extend_from_slice(b"\\f"),
            byte => {
                out.extend_from_slice(b"\\u00");
                super::bytea::hex(out, *byte);
            }
        }
        text = rest;
    }
}

/// The index of the first byte that must be escaped, or the length.
fn special(text: &[u8]) -> usize {
    let mut rest = text;
    let within = loop {
        let Some((block, after)) = rest.split_first_chunk() else {
            break rest.iter().position(|byte| is_special(*byte)).unwrap_or(rest.len());
        };
        match odd(block) & !lanes(block).to_bitmask() {
            0 => rest = after,
            found => break crate::pg_wire::reader::wide(found.trailing_zeros()),
        }
    };
    text.len().saturating_sub(rest.len()).saturating_add(within)
}
