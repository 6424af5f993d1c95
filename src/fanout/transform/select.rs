//! Finds a value that routes a message: a field of a JSON payload or of a form, or a header.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::scan::{JsonDepthLimit, JsonScanner, ScanError, json_type_of, set_bits};
use crate::config::rules::{Cause, RoutingValue, RuleValue, ValueKind};
use crate::config::{DeliveryPlan, JsonType, Selector};
use crate::fanout::naming::shortened;

const FORM_CONTENT_TYPE: &[u8] = b"application/x-www-form-urlencoded";
/// The field of a form in which GitHub and Slack send their JSON.
const FORM_FIELD_WITH_JSON: &str = "payload";

/// A value that routing has read in a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MessageValue<'a> {
    /// The value as text. A string is unescaped and has no quotes; other values are as written.
    pub text: Cow<'a, [u8]>,
    pub kind: ValueKind,
}

impl<'a> MessageValue<'a> {
    pub const NULL: Self = MessageValue { text: Cow::Borrowed(b"null"), kind: ValueKind::NULL };

    pub fn unknown(cause: Cause) -> Self {
        MessageValue { text: Cow::Borrowed(b""), kind: ValueKind::Unknown(cause) }
    }

    /// The value at a range that [`JsonScanner::find_fields`] has found in `json`.
    #[inline]
    pub(in crate::fanout) fn at(
        json: &'a [u8],
        range: Range<usize>,
        scanner: &mut JsonScanner,
    ) -> Self {
        match json.get(range) {
            Some(value) => MessageValue::of_json(value, scanner),
            None => MessageValue::unknown(Cause::Array),
        }
    }

    /// The value with this well-formed JSON text, which is empty if the value is absent.
    #[inline]
    fn of_json(json: &'a [u8], scanner: &mut JsonScanner) -> Self {
        let text = match json_type_of(json) {
            JsonType::Null => return MessageValue::NULL,
            JsonType::String => {
                let written = &json[1..json.len() - 1];
                let unescape = || scanner.with_unescaped_string(json, |it| it.as_bytes().to_vec());
                let unescaped = written.contains(&b'\\').then(unescape).flatten();
                unescaped.map_or(written.into(), Cow::Owned)
            }
            _ => json.into(),
        };
        MessageValue { text, kind: ValueKind::Json(json_type_of(json)) }
    }

    fn into_owned(self) -> MessageValue<'static> {
        MessageValue { text: Cow::Owned(self.text.into_owned()), kind: self.kind }
    }
}

impl fmt::Display for MessageValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ValueKind::Text | ValueKind::Json(JsonType::String) => {
                write!(f, "{:?}", shortened(&self.text))
            }
            ValueKind::Json(JsonType::Number | JsonType::Boolean) => {
                f.write_str(&shortened(&self.text))
            }
            ValueKind::Json(JsonType::Array) => f.write_str("an array"),
            ValueKind::Json(JsonType::Object) => f.write_str("an object"),
            ValueKind::Json(JsonType::Null) => f.write_str("NULL"),
            ValueKind::Unknown(cause) => write!(f, "unknown ({cause})"),
        }
    }
}

/// The parts of a message that a [`Selector`] can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageParts<'a> {
    pub payload: &'a [u8],
    /// The message's headers, in the encoding of Iggy's user headers.
    pub headers: &'a [u8],
    /// Whether a payload without a content type may be a web form.
    pub may_be_web_form: bool,
}

impl<'a> MessageParts<'a> {
    /// The parts of a message of the source with this plan.
    #[inline]
    pub fn of(plan: &DeliveryPlan, payload: &'a [u8], headers: &'a [u8]) -> MessageParts<'a> {
        MessageParts { payload, headers, may_be_web_form: plan.has_forms }
    }

    /// Reads the field or header that `selector` names.
    #[inline(always)]
    pub(in crate::fanout) fn read(
        self,
        selector: &Selector,
        scanner: &mut JsonScanner,
    ) -> Result<MessageValue<'a>, ScanError> {
        match selector {
            Selector::Header(name) => {
                Ok(find_header_value(self.headers, name).unwrap_or(MessageValue::NULL))
            }
            Selector::Field(path) => json_value_at_path(self.payload, path, scanner)
                .or_else(|error| self.read_web_form_field(path, scanner).ok_or(error)),
        }
    }

    /// Like [`MessageParts::read`], for a caller that reads only now and then.
    pub fn value(self, selector: &Selector) -> Result<MessageValue<'a>, ScanError> {
        self.read(selector, &mut JsonScanner::default())
    }

    /// The value as the written rules see it, for which a payload may be nested to any depth, and a
    /// path may have the index of an element.
    pub fn any_depth(self, selector: &Selector) -> MessageValue<'a> {
        if let Selector::Header(name) = selector {
            return find_header_value(self.headers, name).unwrap_or(MessageValue::NULL);
        }
        let scanner = &mut JsonScanner::default();
        let values =
            [RuleValue { number: 0, name: Arc::new(RoutingValue::Part(selector.clone())) }];
        let mut ranges = Vec::new();
        match scanner.find_fields(self.payload, &values, &mut ranges) {
            Ok(()) => MessageValue::at(self.payload, ranges.swap_remove(0), scanner),
            Err(_) => self.read_web_form(&values, scanner).swap_remove(0),
        }
    }

    /// The text of a field or header, if it is a string, a number or a boolean.
    pub fn text(self, selector: &Selector) -> Option<Vec<u8>> {
        Some(self.value(selector).ok().filter(|it| it.kind.is_scalar())?.text.into_owned())
    }

    fn is_web_form(self) -> bool {
        find_header_value(self.headers, "content-type").map_or(self.may_be_web_form, |value| {
            let media_type = value.text.split(|byte| *byte == b';').next().unwrap_or_default();
            media_type.trim_ascii().eq_ignore_ascii_case(FORM_CONTENT_TYPE)
        })
    }

    /// Reads all fields among `values` from a payload that is not JSON, by their number. A form is
    /// decoded once, and so is the JSON in each of its fields.
    #[cold]
    pub(in crate::fanout) fn read_web_form(
        self,
        values: &[RuleValue],
        scanner: &mut JsonScanner,
    ) -> Vec<MessageValue<'a>> {
        // Many senders call any body a form, including JSON that is broken.
        let is_like_json = matches!(self.payload.trim_ascii_start(), [b'{' | b'[', ..]);
        if is_like_json || !self.payload.contains(&b'=') || !self.is_web_form() {
            return Vec::from_iter(values.iter().map(|_| MessageValue::unknown(Cause::NotJson)));
        }
        let path_of = |index: usize| values[index].name.field_path().unwrap_or_default();
        let bits_of = |is_wanted: &dyn Fn(&str) -> bool| {
            let has_key = |index: &usize| path_of(*index).first().is_some_and(|key| is_wanted(key));
            let indexes = (0..values.len()).filter(has_key);
            indexes.fold(0_u64, |bits, index| bits | 1 << index)
        };
        let mut fields: Vec<(Cow<'_, str>, Cow<'_, str>)> = Vec::new();
        for (name, text) in form_urlencoded::parse(self.payload) {
            if name == FORM_FIELD_WITH_JSON || bits_of(&|key: &str| name == key) != 0 {
                fields.retain(|(known, _)| *known != name);
                fields.push((name, text));
            }
        }
        let mut found = Vec::from_iter(values.iter().map(|_| MessageValue::NULL));
        let mut ranges = Vec::new();
        for (name, text) in &fields {
            let json = text.as_bytes();
            let named = bits_of(&|key: &str| *name == key);
            let unnamed = match *name == FORM_FIELD_WITH_JSON {
                true => bits_of(&|key: &str| fields.iter().all(|(known, _)| *known != key)),
                false => 0,
            };
            for (wanted, depth) in [(named, 1), (unnamed, 0)] {
                let has_inner = set_bits(wanted).any(|index| path_of(index).len() > depth);
                let is_json = has_inner
                    && scanner
                        .find_fields_below(json, values, (wanted, depth), &mut ranges)
                        .is_ok();
                for index in set_bits(wanted) {
                    found[index] = if path_of(index).len() == depth {
                        MessageValue { text: json.to_vec().into(), kind: ValueKind::Text }
                    } else if is_json {
                        MessageValue::at(json, ranges[index].clone(), scanner).into_owned()
                    } else {
                        MessageValue::unknown(Cause::NotJson)
                    };
                }
            }
        }
        found
    }

    /// Reads `path` from a web form. The path starts at a field of the form, or else inside the
    /// JSON in the field [`FORM_FIELD_WITH_JSON`]. `None` means that the payload is not a
    /// form with either field.
    #[cold]
    fn read_web_form_field(
        self,
        path: &[String],
        scanner: &mut JsonScanner,
    ) -> Option<MessageValue<'a>> {
        let (first, rest) = path.split_first().filter(|_| self.is_web_form())?;
        let field = |name: &str| {
            let named = form_urlencoded::parse(self.payload).filter(|(key, _)| key == name);
            named.last().map(|(_, value)| value.into_owned().into_bytes())
        };
        let (json, path) = match field(first) {
            Some(text) if rest.is_empty() => {
                return Some(MessageValue { text: text.into(), kind: ValueKind::Text });
            }
            Some(json) => (json, rest),
            None => (field(FORM_FIELD_WITH_JSON)?, path),
        };
        Some(json_value_at_path(&json, path, scanner).ok()?.into_owned())
    }
}

#[inline]
fn json_value_at_path<'j>(
    json: &'j [u8],
    path: &[String],
    scanner: &mut JsonScanner,
) -> Result<MessageValue<'j>, ScanError> {
    let value = scanner.value_at_path(json, path, JsonDepthLimit::Limited)?;
    Ok(MessageValue::of_json(value.unwrap_or_default(), scanner))
}

/// Finds a header by name, preferring an exact match to one that differs in case. The search ends
/// at a truncated header.
fn find_header_value<'h>(mut encoded: &'h [u8], name: &str) -> Option<MessageValue<'h>> {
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
fn decode_header_value(kind: u8, bytes: &[u8]) -> Option<MessageValue<'_>> {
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
        _ => return Some(MessageValue { text: bytes.into(), kind: ValueKind::Text }),
    };
    let json_type = if kind == 3 { JsonType::Boolean } else { JsonType::Number };
    Some(MessageValue { text: text.into_bytes().into(), kind: ValueKind::Json(json_type) })
}
