//! Converts the values of stream and topic options between their typed wire format and the text
//! that the rest of the program uses.

/// A typed option value in the text form that creating a topic takes; bytes of a kind or length
/// this program does not know are shown as hex.
pub(super) fn value_text(kind: u8, value: &[u8]) -> String {
    let text = match kind {
        2 => std::str::from_utf8(value).ok().map(str::to_owned),
        3 => number(value, u8::from_le_bytes).map(|b| (b != 0).to_string()),
        4 => number(value, i8::from_le_bytes).map(|n| n.to_string()),
        5 => number(value, i16::from_le_bytes).map(|n| n.to_string()),
        6 => number(value, i32::from_le_bytes).map(|n| n.to_string()),
        7 => number(value, i64::from_le_bytes).map(|n| n.to_string()),
        8 => number(value, i128::from_le_bytes).map(|n| n.to_string()),
        9 => number(value, u8::from_le_bytes).map(|n| n.to_string()),
        10 => number(value, u16::from_le_bytes).map(|n| n.to_string()),
        11 => number(value, u32::from_le_bytes).map(|n| n.to_string()),
        12 => number(value, u64::from_le_bytes).map(|n| n.to_string()),
        13 => number(value, u128::from_le_bytes).map(|n| n.to_string()),
        14 => number(value, f32::from_le_bytes).map(|n| n.to_string()),
        15 => number(value, f64::from_le_bytes).map(|n| n.to_string()),
        _ => None,
    };
    text.unwrap_or_else(|| value.iter().map(|byte| format!("{byte:02x}")).collect())
}

fn number<const N: usize, T>(value: &[u8], read: fn([u8; N]) -> T) -> Option<T> {
    value.try_into().ok().map(read)
}
