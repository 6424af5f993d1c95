//! What an edit remembers about one JSON object while it copies the members. The memory depends on
//! the edit and not on the object, except where the edit must find duplicate names.

use std::cmp::Reverse;
use std::ops::Range;

use super::scan::{JsonScanner, ScanError};

/// What an edit does to a JSON value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueChange {
    Keep,
    Remove,
    /// The value is replaced by the bytes that the edit has appended to its output.
    Replace,
}

/// The buffers for the edit of one object, which are reused from one payload to the next.
#[derive(Debug, Default)]
pub(super) struct JsonObjectBuffers {
    pub scanner: JsonScanner,
    /// For each name that the edit may add, whether the output has a member of that name.
    pub is_present: Vec<bool>,
    /// The result of [`JsonObjectBuffers::find_superseded_members`].
    pub is_superseded: Vec<bool>,
    /// The unescaped names of all members, and each member's range in them and its index.
    names: String,
    members: Vec<(Range<u32>, u32)>,
}

impl JsonObjectBuffers {
    /// The bytes that the buffers occupy.
    pub fn capacity(&self) -> usize {
        let members = self.members.capacity() * size_of::<(Range<u32>, u32)>();
        members + self.names.capacity() + self.scanner.capacity()
    }

    /// Notes for each member of the object `json` whether a later member has the same name.
    pub fn find_superseded_members(&mut self, json: &[u8]) -> Result<(), ScanError> {
        let JsonObjectBuffers { scanner, is_superseded, names, members, .. } = self;
        names.clear();
        members.clear();
        scanner.for_each_object_member(json, |member| {
            let start = names.len() as u32;
            names.push_str(member.name);
            members.push((start..names.len() as u32, members.len() as u32));
        })?;
        let name = |range: &Range<u32>| &names[range.start as usize..range.end as usize];
        members.sort_unstable_by_key(|(range, index)| (name(range), Reverse(*index)));
        is_superseded.resize(members.len(), false);
        for [(later, _), (earlier, index)] in members.array_windows() {
            is_superseded[*index as usize] = name(later) == name(earlier);
        }
        Ok(())
    }
}

/// Ends an object of which `out` has the opening brace, and each member followed by a comma.
pub(super) fn close_object(out: &mut Vec<u8>) {
    out.pop_if(|last| *last == b',');
    out.push(b'}');
}
