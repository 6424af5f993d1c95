//! Decodes the key or the value of a user header by its kind, which is Iggy's word for its type.

use std::fmt;

/// The names of the kinds 1 to 15.
const KIND_NAMES: [&str; 15] = [
    "raw", "string", "bool", "int8", "int16", "int32", "int64", "int128", "uint8", "uint16",
    "uint32", "uint64", "uint128", "float32", "float64",
];

/// The name of a kind, such as `uint32`. One that Iggy does not define is named like `kind_99`.
pub(crate) fn kind_name(kind: u8) -> String {
    let known = usize::from(kind).checked_sub(1).and_then(|index| KIND_NAMES.get(index));
    known.map_or_else(|| format!("kind_{kind}"), |name| (*name).to_owned())
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum HeaderValue<'a> {
    Text(&'a str),
    Bool(bool),
    Signed(i128),
    Unsigned(u128),
    /// A finite number.
    Float(f64),
    /// Binary data, or bytes that do not fit their kind. No server checks that they do.
    Bytes(&'a [u8]),
}

impl<'a> HeaderValue<'a> {
    pub fn decode(kind: u8, bytes: &'a [u8]) -> HeaderValue<'a> {
        Self::decode_valid(kind, bytes).unwrap_or(HeaderValue::Bytes(bytes))
    }

    fn decode_valid(kind: u8, bytes: &'a [u8]) -> Option<HeaderValue<'a>> {
        let float = |number: f64| number.is_finite().then_some(HeaderValue::Float(number));
        // Extends a little-endian integer to 128 bits.
        let widened = |fill: u8| std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(fill));
        match (kind, bytes) {
            (1, _) => {
                let text = str::from_utf8(bytes).ok();
                text.filter(|text| !text.contains(char::is_control)).map(HeaderValue::Text)
            }
            (2, _) => str::from_utf8(bytes).ok().map(HeaderValue::Text),
            (3, [byte @ (0 | 1)]) => Some(HeaderValue::Bool(*byte == 1)),
            (4..=8, [.., highest]) if has_width_of(kind, bytes) => {
                let sign = if *highest < 0x80 { 0 } else { 0xff };
                Some(HeaderValue::Signed(i128::from_le_bytes(widened(sign))))
            }
            (9..=13, _) if has_width_of(kind, bytes) => {
                Some(HeaderValue::Unsigned(u128::from_le_bytes(widened(0))))
            }
            // A plain conversion would turn 0.1 into 0.10000000149011612.
            (14, _) => float(f32::from_le_bytes(bytes.try_into().ok()?).to_string().parse().ok()?),
            (15, _) => float(f64::from_le_bytes(bytes.try_into().ok()?)),
            _ => None,
        }
    }
}

/// Whether `bytes` have the length of this kind of integer.
fn has_width_of(kind: u8, bytes: &[u8]) -> bool {
    matches!(
        (kind, bytes.len()),
        (4 | 9, 1) | (5 | 10, 2) | (6 | 11, 4) | (7 | 12, 8) | (8 | 13, 16)
    )
}

/// Text is written as it is, so the caller must escape it for a terminal.
impl fmt::Display for HeaderValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HeaderValue::Text(text) => f.write_str(text),
            HeaderValue::Bool(truth) => write!(f, "{truth}"),
            HeaderValue::Signed(number) => write!(f, "{number}"),
            HeaderValue::Unsigned(number) => write!(f, "{number}"),
            HeaderValue::Float(number) => write!(f, "{number:?}"),
            HeaderValue::Bytes(bytes) => {
                f.write_str("0x")?;
                bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }
    }
}
