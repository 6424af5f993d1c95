//! Finds the value that routes a message: a field of a JSON payload or of a form, or a header.

use std::borrow::Cow;
use std::fmt;

use super::scan::{JsonDepthLimit, JsonScanner, ScanError, json_type_of};
use crate::config::{JsonType, Selector};
use crate::fanout::naming::shortened;

const FORM_CONTENT_TYPE: &[u8] = b"application/x-www-form-urlencoded";
/// The field of a form in which GitHub and Slack send their JSON.
const FORM_FIELD_WITH_JSON: &str = "payload";

/// A JSON string, number or boolean, or a header's value, that selects a route or a partition.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RoutingScalar<'a> {
    /// The value as text. A string is unescaped and has no quotes; other values are as written.
    pub text: Cow<'a, [u8]>,
    is_string: bool,
}

impl RoutingScalar<'_> {
    fn into_owned(self) -> RoutingScalar<'static> {
        RoutingScalar { text: Cow::Owned(self.text.into_owned()), is_string: self.is_string }
    }
}

impl fmt::Display for RoutingScalar<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = shortened(&self.text);
        if self.is_string { write!(f, "{text:?}") } else { f.write_str(&text) }
    }
}

/// The parts of a message that a [`Selector`] can name.
#[derive(Clone, Copy)]
pub(crate) struct MessageParts<'a> {
    pub payload: &'a [u8],
    /// The message's headers, in the encoding of Iggy's user headers.
    pub headers: &'a [u8],
    /// Whether a payload without a content type may be a web form.
    pub may_be_web_form: bool,
}

impl<'a> MessageParts<'a> {
    /// Reads the field or header that `selector` names. Returns `None` if the value is absent,
    /// null, an array or an object.
    #[inline(always)]
    pub(super) fn read_selected_value(
        self,
        selector: &Selector,
        scanner: &mut JsonScanner,
    ) -> Result<Option<RoutingScalar<'a>>, ScanError> {
        match selector {
            Selector::Header(name) => Ok(find_header_value(self.headers, name)),
            Selector::Field(path) => json_scalar_at_path(self.payload, path, scanner)
                .or_else(|error| self.read_web_form_field(path, scanner).ok_or(error)),
        }
    }

    /// Reads `path` from a web form. The path starts at a field of the form, or else inside the
    /// JSON in the field [`FORM_FIELD_WITH_JSON`]. The outer `None` means that the payload is not a
    /// form with either field.
    #[cold]
    fn read_web_form_field(
        self,
        path: &[String],
        scanner: &mut JsonScanner,
    ) -> Option<Option<RoutingScalar<'a>>> {
        let is_form =
            find_header_value(self.headers, "content-type").map_or(self.may_be_web_form, |value| {
                let media_type = value.text.split(|byte| *byte == b';').next().unwrap_or_default();
                media_type.trim_ascii().eq_ignore_ascii_case(FORM_CONTENT_TYPE)
            });
        let (first, rest) = path.split_first().filter(|_| is_form)?;
        let field = |name: &str| {
            let named = form_urlencoded::parse(self.payload).filter(|(key, _)| key == name);
            named.last().map(|(_, value)| value.into_owned().into_bytes())
        };
        let (json, path) = match field(first) {
            Some(text) if rest.is_empty() => {
                return Some(Some(RoutingScalar { text: text.into(), is_string: true }));
            }
            Some(json) => (json, rest),
            None => (field(FORM_FIELD_WITH_JSON)?, path),
        };
        Some(json_scalar_at_path(&json, path, scanner).ok()?.map(RoutingScalar::into_owned))
    }
}

#[inline]
fn json_scalar_at_path<'j>(
    json: &'j [u8],
    path: &[String],
    scanner: &mut JsonScanner,
) -> Result<Option<RoutingScalar<'j>>, ScanError> {
    let value = scanner.value_at_path(json, path, JsonDepthLimit::Limited)?.unwrap_or_default();
    Ok(match json_type_of(value) {
        JsonType::String => {
            let written = &value[1..value.len() - 1];
            let unescape = || scanner.with_unescaped_string(value, |text| text.as_bytes().to_vec());
            let unescaped = written.contains(&b'\\').then(unescape).flatten();
            Some(RoutingScalar {
                text: unescaped.map_or(written.into(), Cow::Owned),
                is_string: true,
            })
        }
        JsonType::Number | JsonType::Boolean => {
            Some(RoutingScalar { text: value.into(), is_string: false })
        }
        JsonType::Null | JsonType::Array | JsonType::Object => None,
    })
}

/// Finds a header by name, preferring an exact match to one that differs in case. The search ends
/// at a truncated header.
fn find_header_value<'h>(mut encoded: &'h [u8], name: &str) -> Option<RoutingScalar<'h>> {
    let mut next = || {
        let (kind, rest) = encoded.split_first()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        encoded = rest;
        Some((*kind, bytes))
    };
    let mut similar = None;
    while let Some(((_, key), (kind, value))) = next().and_then(|key| Some((key, next()?))) {
        if key == name.as_bytes() {
            return decode_header_value(kind, value);
        }
        similar = similar.or(key.eq_ignore_ascii_case(name.as_bytes()).then_some((kind, value)));
    }
    let (kind, value) = similar?;
    decode_header_value(kind, value)
}

/// Converts an Iggy header value of the given `kind` to text. Numbers are stored in little-endian
/// order.
fn decode_header_value(kind: u8, bytes: &[u8]) -> Option<RoutingScalar<'_>> {
    let widened = |fill: u8| {
        let mut all = [fill; 16];
        all.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(all)
    };
    let text = match kind {
        3 => (*bytes.first()? != 0).to_string(),
        4..=8 => {
            let sign = if *bytes.last()? < 0x80 { 0 } else { 0xff };
            i128::from_le_bytes(widened(sign)?).to_string()
        }
        9..=13 => u128::from_le_bytes(widened(0)?).to_string(),
        14 => f32::from_le_bytes(bytes.try_into().ok()?).to_string(),
        15 => f64::from_le_bytes(bytes.try_into().ok()?).to_string(),
        _ => return Some(RoutingScalar { text: bytes.into(), is_string: true }),
    };
    Some(RoutingScalar { text: text.into_bytes().into(), is_string: false })
}
