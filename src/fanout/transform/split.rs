//! Finds the elements of the array that `split` makes messages of, and derives their ids.

use std::ops::Range;

use twox_hash::{XxHash3_64, XxHash3_128};

use super::scan::{Nesting, ScanError, Scanner, is_encoded, type_of_payload};
use crate::config::JsonType;

/// What Iggy's frame adds to a message, rounded up.
const FRAME_BYTES: usize = 64;
/// The frames and user headers of the messages in one payload may take this many bytes. A payload
/// of short lines or elements would otherwise grow to many times its size.
const MAX_OVERHEAD: usize = 8 << 20;

/// The most messages that one payload may become, if each has this many bytes of user headers.
pub(crate) const fn max_messages(header_bytes: usize) -> usize {
    MAX_OVERHEAD / (FRAME_BYTES + header_bytes)
}

/// The positions of the elements, at most `max`; `None` if `json` has no array at `path`.
pub(super) fn elements(
    json: &[u8],
    path: &[String],
    max: usize,
    scanner: &mut Scanner,
) -> Result<Option<Vec<Range<usize>>>, ScanError> {
    let found = match path {
        [] => Some(0..json.len()),
        _ => scanner.locate(json, path, Nesting::Unlimited)?,
    };
    let Some(array) = found.filter(|it| type_of_payload(&json[it.clone()]) == JsonType::Array)
    else {
        let is_hidden = !path.is_empty() && hides_elements(json, path, scanner);
        return if is_hidden { Err(ScanError::NoArray) } else { Ok(None) };
    };
    let (start, mut elements) = (array.start, Vec::new());
    scanner.elements(&json[array], |element| {
        if elements.len() <= max {
            elements.push(start + element.start..start + element.end);
        }
    })?;
    if elements.len() > max { Err(ScanError::TooManyElements(max)) } else { Ok(Some(elements)) }
}

/// Whether a payload without an array at `path` may have its elements in another shape.
fn hides_elements(json: &[u8], path: &[String], scanner: &mut Scanner) -> bool {
    (0..=path.len()).any(|keys| {
        let value = scanner.find(json, &path[..keys], Nesting::Unlimited).ok().flatten();
        let other = if keys == path.len() { JsonType::Object } else { JsonType::Array };
        value.is_some_and(|value| type_of_payload(value) == other || is_encoded(value))
    })
}

/// The id of an element of the message with this id and origin time. It is never 0, which Iggy
/// would replace.
pub(super) fn element_id((id, origin_us): (u128, u64), index: usize, element: &[u8]) -> u128 {
    // The id 0 does not tell one message from another.
    let id = if id == 0 { XxHash3_64::oneshot_with_seed(origin_us, element).into() } else { id };
    XxHash3_128::oneshot_with_seed(index as u64, &id.to_le_bytes()).max(1)
}
