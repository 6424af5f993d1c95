//! Finds the elements of the array that the `split` transform turns into messages, and derives
//! their message ids.

use std::ops::Range;

use twox_hash::{XxHash3_64, XxHash3_128};

use super::scan::{
    JsonDepthLimit, JsonScanner, ScanError, is_json_in_string, json_type_of_payload,
};
use crate::config::JsonType;

/// The bytes that Iggy adds to each message for its header, rounded up.
const MESSAGE_HEADER_BYTES: usize = 64;
/// The most bytes of message headers and user headers that one payload may turn into. Without this
/// limit, a payload of many short lines or elements would grow to many times its size.
const MAX_SPLIT_HEADER_BYTES: usize = 8 << 20;

/// The most messages that one payload may become, if each has this many bytes of user headers.
pub(crate) const fn max_messages_per_payload(header_bytes: usize) -> usize {
    MAX_SPLIT_HEADER_BYTES / (MESSAGE_HEADER_BYTES + header_bytes)
}

/// The byte ranges of the elements of the array at `path`, or `None` if there is no array. More
/// than `max` elements are an error.
pub(super) fn array_element_ranges(
    json: &[u8],
    path: &[String],
    max: usize,
    scanner: &mut JsonScanner,
) -> Result<Option<Vec<Range<usize>>>, ScanError> {
    let found = match path {
        [] => Some(0..json.len()),
        _ => scanner.range_at_path(json, path, JsonDepthLimit::Unlimited)?,
    };
    let Some(array) =
        found.filter(|range| json_type_of_payload(&json[range.clone()]) == JsonType::Array)
    else {
        let is_hidden = !path.is_empty() && has_elements_in_other_shape(json, path, scanner);
        return if is_hidden { Err(ScanError::NoArray) } else { Ok(None) };
    };
    let start = array.start;
    let mut elements = Vec::new();
    scanner.for_each_array_element(&json[array], |element| {
        if elements.len() <= max {
            elements.push(start + element.start..start + element.end);
        }
    })?;
    if elements.len() > max { Err(ScanError::TooManyElements(max)) } else { Ok(Some(elements)) }
}

/// Whether a payload that has no array at `path` seems to hold its elements in another shape: a
/// single object there, or an array or a string of JSON along the path.
fn has_elements_in_other_shape(json: &[u8], path: &[String], scanner: &mut JsonScanner) -> bool {
    (0..=path.len()).any(|keys| {
        let value =
            scanner.value_at_path(json, &path[..keys], JsonDepthLimit::Unlimited).ok().flatten();
        let other = if keys == path.len() { JsonType::Object } else { JsonType::Array };
        value.is_some_and(|value| json_type_of_payload(value) == other || is_json_in_string(value))
    })
}

/// Derives the message id of an array element from the id and origin time of the message that was
/// split. The result is never 0, which Iggy would replace by a random id.
pub(super) fn element_message_id(id: u128, origin_us: u64, index: usize, element: &[u8]) -> u128 {
    // Many messages can have the id 0, and their elements would get the same ids. For those, hash
    // the element's content and the origin time instead.
    let id = if id == 0 { XxHash3_64::oneshot_with_seed(origin_us, element).into() } else { id };
    XxHash3_128::oneshot_with_seed(index as u64, &id.to_le_bytes()).max(1)
}
