//! Finds values in JSON text without building a tree.
//!
//! A key counts as the text that its escapes stand for. Of duplicate keys the last one counts. The
//! scanner skips nested values in a loop, so their depth costs no stack. A leading byte order mark
//! is ignored.

use std::mem::take;
use std::ops::Range;

use jiter::{Jiter, JiterError, JiterErrorType, JsonErrorType, Peek};
use serde::de::IgnoredAny;

use super::encode::AvroMismatch;
use super::growth::MAX_INPUT_GROWTH_BYTES;
use crate::config::JsonType;
use crate::config::rules::{Cause, RuleValue};

/// The deepest nesting of a field's value under [`JsonDepthLimit::Limited`]. This is the fixed
/// limit of the JSON parser, the crate `jiter`.
pub(super) const MAX_JSON_DEPTH: usize = 200;
/// The most nested arrays that the path of an edit may pass through. Each costs a level of
/// recursion and another scan.
pub(super) const MAX_NESTED_ARRAYS: usize = 32;
/// The most bytes that nested edits may add to a payload. An edit sets its value in every element
/// of an array, so the growth has no other bound.
pub(super) const MAX_PAYLOAD_GROWTH_BYTES: usize = 16 << 20;

/// Stands for the range of a field whose path meets an array where it has no index.
const IN_ARRAY: Range<usize> = usize::MAX..usize::MAX;

/// Why a transform cannot read a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ScanError {
    #[error("the payload is not JSON (at byte {0})")]
    Malformed(usize),
    #[error("the payload has a value that is nested more than {MAX_JSON_DEPTH} levels deep")]
    TooDeep,
    #[error("the payload has text that is not Unicode")]
    NotText,
    #[error("{0} does not fit the Avro schema")]
    Misfit(AvroMismatch),
    #[error("its Avro datum is too large to send")]
    TooLong,
    #[error("the payload is {0}, not a JSON object")]
    NoObject(&'static str),
    #[error("split finds a single object at its path, or an array or JSON text on the way")]
    NoArray,
    #[error("a path leads into a string that holds JSON")]
    Encoded,
    #[error("a key along a path is not Unicode text")]
    BadKey,
    #[error("a path leads through more than {MAX_NESTED_ARRAYS} arrays")]
    TooManyArrays,
    #[error("the edits add more than {} MiB to the payload", MAX_PAYLOAD_GROWTH_BYTES >> 20)]
    TooMuchGrowth,
    #[error("it makes more than {0} messages")]
    TooManyElements(usize),
    #[error("its messages grow by more than {} MiB in all", MAX_INPUT_GROWTH_BYTES >> 20)]
    TooMuchOutput,
    /// Routing cannot decide where the message goes.
    #[error("{0}")]
    Undecided(Cause),
}

impl ScanError {
    /// Whether the input becomes more messages, or more bytes, than may be appended at once.
    pub fn is_too_much_at_once(self) -> bool {
        matches!(self, ScanError::TooManyElements(_) | ScanError::TooMuchOutput)
    }
}

/// Whether a scan refuses a value that is nested deeper than [`MAX_JSON_DEPTH`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JsonDepthLimit {
    Limited,
    /// Any depth is accepted. Edits use this, so that a deep value in one field cannot prevent the
    /// removal of another field.
    Unlimited,
}

/// One member of a JSON object.
#[derive(Clone, Copy, Debug)]
pub(super) struct JsonMember<'a> {
    /// The text that the key's escapes stand for.
    pub name: &'a str,
    /// The key as it is written in the JSON text, including its colon.
    pub raw_key: &'a [u8],
    pub value: &'a [u8],
}

/// A JSON scanner that keeps its buffer for unescaped strings between payloads.
#[derive(Debug, Default)]
pub(in crate::fanout) struct JsonScanner {
    unescape_buffer: Vec<u8>,
    /// The name of the current member, which the parser overwrites when it skips the value.
    member_name: String,
}

impl JsonScanner {
    /// The JSON text of the value at `path`, which leads through objects only. The whole of `json`
    /// must be well-formed.
    pub(super) fn value_at_path<'j>(
        &mut self,
        json: &'j [u8],
        path: &[String],
        nesting: JsonDepthLimit,
    ) -> Result<Option<&'j [u8]>, ScanError> {
        Ok(self.range_at_path(json, path, nesting)?.map(|value| &json[value]))
    }

    /// Like [`JsonScanner::value_at_path`], but returns the value's byte range in `json`.
    pub(super) fn range_at_path(
        &mut self,
        json: &[u8],
        path: &[String],
        nesting: JsonDepthLimit,
    ) -> Result<Option<Range<usize>>, ScanError> {
        self.scan_with_cursor(json, nesting, |cursor| cursor.range_at_path(path))
    }

    /// Finds all fields among `values` in one pass. `ranges` gets the byte range of each at its
    /// index: an empty one if the field is absent, and one outside `json` if its path meets an
    /// array where it has no index. There may be at most 64 values.
    pub fn find_fields(
        &mut self,
        json: &[u8],
        values: &[RuleValue],
        ranges: &mut Vec<Range<usize>>,
    ) -> Result<(), ScanError> {
        let fields = values.iter().filter(|value| value.name.field_path().is_some());
        let wanted = fields.fold(0, |bits, value| bits | 1 << value.number);
        self.find_fields_below(json, values, (wanted, 0), ranges)
    }

    /// Like [`JsonScanner::find_fields`], for the values that have a bit in `wanted`, and in the
    /// text to which the first `depth` keys of their paths lead.
    #[inline]
    pub(super) fn find_fields_below(
        &mut self,
        json: &[u8],
        values: &[RuleValue],
        (wanted, depth): (u64, usize),
        ranges: &mut Vec<Range<usize>>,
    ) -> Result<(), ScanError> {
        ranges.resize(values.len(), 0..0);
        self.scan_with_cursor(json, JsonDepthLimit::Unlimited, |cursor| {
            cursor.find_fields(values, wanted, depth, ranges)
        })
    }

    /// Calls `found` with the byte range of each element of the array `json`.
    pub fn for_each_array_element(
        &mut self,
        json: &[u8],
        mut found: impl FnMut(Range<usize>),
    ) -> Result<(), ScanError> {
        self.scan_with_cursor(json, JsonDepthLimit::Unlimited, |cursor| {
            let mut next = cursor.jiter.next_array()?;
            while next.is_some() {
                found(cursor.skip_value()?);
                next = cursor.jiter.array_step()?;
            }
            Ok(())
        })
    }

    /// Calls `found` with each member of the object `json`.
    pub(super) fn for_each_object_member(
        &mut self,
        json: &[u8],
        mut found: impl FnMut(JsonMember<'_>),
    ) -> Result<(), ScanError> {
        let mut name = take(&mut self.member_name);
        let result = self.scan_with_cursor(json, JsonDepthLimit::Unlimited, |cursor| {
            let mut end = cursor.byte_offset();
            let mut next = cursor.jiter.next_object()?;
            while let Some(key) = next {
                key.clone_into(&mut name);
                let value = cursor.skip_value()?;
                let separator = json[end..].iter().take_while(|byte| **byte != b'"').count();
                let raw_key = &json[end + separator..value.start];
                end = value.end;
                found(JsonMember { name: &name, raw_key, value: &json[value] });
                next = cursor.jiter.next_key()?;
            }
            Ok(())
        });
        self.member_name = name;
        result
    }

    /// Calls `read` with the unescaped text of `value`, if that is a JSON string of Unicode text.
    pub fn with_unescaped_string<T>(
        &mut self,
        value: &[u8],
        read: impl FnOnce(&str) -> T,
    ) -> Option<T> {
        self.scan_with_cursor(value, JsonDepthLimit::Limited, |cursor| {
            cursor.jiter.next_str().map(read)
        })
        .ok()
    }

    /// The capacity of the buffers for unescaped strings, in bytes.
    pub fn capacity(&self) -> usize {
        self.unescape_buffer.capacity() + self.member_name.capacity()
    }

    fn scan_with_cursor<'j, T>(
        &mut self,
        json: &'j [u8],
        nesting: JsonDepthLimit,
        read: impl FnOnce(&mut JsonCursor<'j>) -> Result<T, JiterError>,
    ) -> Result<T, ScanError> {
        let text = without_byte_order_mark(json);
        let jiter = Jiter::with_tape(text, take(&mut self.unescape_buffer));
        let mut cursor = JsonCursor {
            json,
            parser_start_offset: json.len() - text.len(),
            jiter,
            depth_limit: nesting,
        };
        let result = read(&mut cursor).and_then(|found| cursor.jiter.finish().map(|()| found));
        self.unescape_buffer = cursor.jiter.into_tape();
        result.map_err(|error| match is_too_deep(&error) && nesting == JsonDepthLimit::Limited {
            true => ScanError::TooDeep,
            false => ScanError::Malformed(cursor.parser_start_offset + error.index),
        })
    }
}

/// A parser's current position in JSON text.
struct JsonCursor<'j> {
    json: &'j [u8],
    /// Where the input of `jiter` begins in `json`.
    parser_start_offset: usize,
    jiter: Jiter<'j>,
    depth_limit: JsonDepthLimit,
}

impl JsonCursor<'_> {
    fn byte_offset(&self) -> usize {
        self.parser_start_offset + self.jiter.current_index()
    }

    /// Consumes one value, and returns the range of what it has at `path`. The recursion is bounded
    /// by the length of `path`, however deep the payload is.
    fn range_at_path(&mut self, path: &[String]) -> Result<Option<Range<usize>>, JiterError> {
        let Some((name, rest)) = path.split_first() else { return self.skip_value().map(Some) };
        if self.jiter.peek()? != Peek::Object {
            return self.skip_value().map(|_| None);
        }
        let mut found = None;
        let mut next = self.jiter.known_object()?;
        while let Some(key) = next {
            if key == name {
                found = self.range_at_path(rest)?;
            } else {
                self.skip_value()?;
            }
            next = self.jiter.next_key()?;
        }
        Ok(found)
    }

    /// Consumes the value to which the first `depth` keys of some paths lead. `wanted` has a bit
    /// for each of those paths, at the index of its entry in `values`.
    fn find_fields(
        &mut self,
        values: &[RuleValue],
        wanted: u64,
        depth: usize,
        ranges: &mut [Range<usize>],
    ) -> Result<(), JiterError> {
        let next_key = |index: usize| values[index].name.field_path()?.get(depth);
        let peek = self.jiter.peek()?;
        let goes_on = set_bits(wanted).any(|index| next_key(index).is_some());
        let start = self.byte_offset();
        // What an earlier member with the same key has given no longer counts.
        set_bits(wanted).for_each(|index| ranges[index] = 0..0);
        if goes_on && peek == Peek::Object {
            let mut next = self.jiter.known_object()?;
            while let Some(key) = next {
                let inner = set_bits(wanted).filter(|it| next_key(*it).is_some_and(|it| it == key));
                match inner.fold(0, |bits, index| bits | 1 << index) {
                    0 => _ = self.skip_value()?,
                    inner => self.find_fields(values, inner, depth + 1, ranges)?,
                }
                next = self.jiter.next_key()?;
            }
        } else if goes_on && peek == Peek::Array {
            self.find_elements(values, wanted, depth, ranges)?;
        } else {
            self.skip_value()?;
        }
        for index in set_bits(wanted).filter(|index| next_key(*index).is_none()) {
            ranges[index] = start..self.byte_offset();
        }
        Ok(())
    }

    /// Like [`JsonCursor::find_fields`], for an array. A key of digits is the index of an element.
    fn find_elements(
        &mut self,
        values: &[RuleValue],
        wanted: u64,
        depth: usize,
        ranges: &mut [Range<usize>],
    ) -> Result<(), JiterError> {
        let mut next = self.jiter.known_array()?;
        let mut positions = Vec::new();
        for index in set_bits(wanted).filter(|_| next.is_some()) {
            let key = values[index].name.field_path().and_then(|path| path.get(depth));
            match key.map(|key| key.parse::<usize>()) {
                Some(Ok(position)) => positions.push((position, index)),
                Some(Err(_)) => ranges[index] = IN_ARRAY,
                None => {}
            }
        }
        let mut position = 0;
        while next.is_some() {
            let here = positions.iter().filter(|(it, _)| *it == position);
            match here.fold(0, |bits, (_, index)| bits | 1_u64 << *index) {
                0 => _ = self.skip_value()?,
                inner => self.find_fields(values, inner, depth + 1, ranges)?,
            }
            position += 1;
            next = self.jiter.array_step()?;
        }
        Ok(())
    }

    /// Consumes one value and returns its byte range.
    #[inline]
    fn skip_value(&mut self) -> Result<Range<usize>, JiterError> {
        let peek = self.jiter.peek()?;
        let start = self.byte_offset();
        self.jiter.known_skip(peek).or_else(|error| self.skip_value_with_serde(start, error))?;
        Ok(start..self.byte_offset())
    }

    /// Skips a value that jiter has refused, using serde_json, which does not recurse either. jiter
    /// refuses some well-formed values that a Postgres row can contain: deep ones, numbers of
    /// thousands of digits, and lone surrogates.
    #[cold]
    fn skip_value_with_serde(&mut self, start: usize, error: JiterError) -> Result<(), JiterError> {
        if is_too_deep(&error) && self.depth_limit == JsonDepthLimit::Limited {
            return Err(error);
        }
        let mut values = serde_json::Deserializer::from_slice(&self.json[start..]).into_iter();
        let Some(Ok(IgnoredAny)) = values.next() else { return Err(error) };
        self.parser_start_offset = start + values.byte_offset();
        self.jiter = Jiter::new(&self.json[self.parser_start_offset..]);
        Ok(())
    }
}

/// The positions of the bits that are set, from the lowest.
pub(super) fn set_bits(mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lowest = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
        bits &= bits - 1;
        Some(lowest)
    })
}

fn is_too_deep(error: &JiterError) -> bool {
    error.error_type == JiterErrorType::JsonError(JsonErrorType::RecursionLimitExceeded)
}

fn without_byte_order_mark(json: &[u8]) -> &[u8] {
    json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json)
}

/// The type of a whole payload, if it is well-formed.
pub(super) fn json_type_of_payload(json: &[u8]) -> JsonType {
    json_type_of(without_byte_order_mark(json).trim_ascii_start())
}

/// Whether a value is a string that begins like a JSON object, or like an array of objects.
pub(super) fn is_json_in_string(value: &[u8]) -> bool {
    let Some(text) = value.strip_prefix(b"\"") else { return false };
    let inner = text.strip_prefix(b"[").unwrap_or(text).trim_ascii_start().strip_prefix(b"{");
    inner.is_some_and(|members| members.trim_ascii_start().starts_with(b"\\"))
}

/// The type of a well-formed value.
pub(super) fn json_type_of(value: &[u8]) -> JsonType {
    match value.first() {
        Some(b'"') => JsonType::String,
        Some(b'{') => JsonType::Object,
        Some(b'[') => JsonType::Array,
        Some(b't' | b'f') => JsonType::Boolean,
        Some(b'n') | None => JsonType::Null,
        Some(_) => JsonType::Number,
    }
}
