//! Edits the members of one JSON object. The bytes of other members are copied as they are.

use std::cmp::Reverse;
use std::ops::Range;

use super::scan::{JsonMember, JsonScanner, ScanError};

/// The buffers of a [`JsonObject`], which are reused from one payload to the next.
#[derive(Debug, Default)]
pub(super) struct JsonObjectBuffers {
    members: Vec<JsonMember>,
    unescaped_names: String,
    /// The bytes of the keys and values that edits have added. A member's byte range that starts at
    /// or beyond the payload's length refers to this buffer, as if it followed the payload.
    added_json_bytes: Vec<u8>,
}

impl JsonObjectBuffers {
    /// The bytes that the buffers occupy.
    pub fn capacity(&self) -> usize {
        let members = self.members.capacity() * size_of::<JsonMember>();
        members + self.unescaped_names.capacity() + self.added_json_bytes.capacity()
    }
}

/// What an edit does to a JSON value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueChange {
    Keep,
    Remove,
    /// The value is replaced by the bytes that the edit has appended to its output.
    Replace,
}

/// A parsed JSON object, together with the edits that were made to it.
pub(super) struct JsonObject<'a> {
    json: &'a [u8],
    buffers: &'a mut JsonObjectBuffers,
    /// The number of members that the object had before any edit.
    original_member_count: usize,
}

impl<'a> JsonObject<'a> {
    /// Parses `json`. Returns `None` if it is well-formed but not an object.
    pub fn parse(
        json: &'a [u8],
        scanner: &mut JsonScanner,
        buffers: &'a mut JsonObjectBuffers,
    ) -> Result<Option<JsonObject<'a>>, ScanError> {
        let JsonObjectBuffers { members, unescaped_names: names, added_json_bytes: added } =
            buffers;
        members.clear();
        names.clear();
        added.clear();
        let is_object =
            scanner.for_each_object_member(json, names, |member| members.push(member))?;
        Ok(is_object.then_some(JsonObject { json, original_member_count: members.len(), buffers }))
    }

    pub fn has_member(&self, name: &str) -> bool {
        let JsonObjectBuffers { members, unescaped_names: names, .. } = &*self.buffers;
        members.iter().any(|member| names[member.unescaped_name_range.clone()] == *name)
    }

    /// Sets the member `name` to the value that `write` appends, or adds the member at the end.
    /// `json_key` is the name as a JSON string followed by a colon. Further members of that name
    /// are removed, because a copy of the value in each could make the payload exceed the frame
    /// limit.
    pub fn set_member(&mut self, name: &str, json_key: &str, write: impl FnOnce(&mut Vec<u8>)) {
        let value = self.append_added_bytes(write);
        let JsonObjectBuffers { members, unescaped_names: names, .. } = self.buffers;
        let mut unplaced = Some(value);
        members.retain_mut(|member| {
            names[member.unescaped_name_range.clone()] != *name
                || unplaced.take().map(|value| member.value_range = value).is_some()
        });
        if let Some(value) = unplaced {
            let key = self.append_added_bytes(|out| out.extend_from_slice(json_key.as_bytes()));
            let JsonObjectBuffers { members, unescaped_names: names, .. } = self.buffers;
            members.push(JsonMember {
                unescaped_name_range: names.len()..names.len() + name.len(),
                raw_key_range: key,
                value_range: value,
            });
            names.push_str(name);
        }
    }

    /// Calls `change` with the name and the JSON value of each member, and keeps, removes or
    /// replaces the member as it says. It must be called before any [`JsonObject::set_member`].
    pub fn rewrite_members(
        &mut self,
        mut change: impl FnMut(&str, &[u8], &mut Vec<u8>) -> Result<ValueChange, ScanError>,
    ) -> Result<(), ScanError> {
        let json = self.json;
        let mut result = Ok(ValueChange::Keep);
        let JsonObjectBuffers { members, unescaped_names: names, added_json_bytes: added } =
            self.buffers;
        members.retain_mut(|member| {
            let start = json.len() + added.len();
            if result.is_ok() {
                result = change(
                    &names[member.unescaped_name_range.clone()],
                    &json[member.value_range.clone()],
                    added,
                );
            }
            if result == Ok(ValueChange::Replace) {
                member.value_range = start..json.len() + added.len();
            }
            result != Ok(ValueChange::Remove)
        });
        result.map(drop)
    }

    /// Removes all but the last of the members that have the same name.
    pub fn remove_duplicate_members(&mut self) {
        let JsonObjectBuffers { members, unescaped_names: names, .. } = self.buffers;
        let name = |member: &JsonMember| &names[member.unescaped_name_range.clone()];
        members.sort_unstable_by_key(|member| (name(member), Reverse(member.raw_key_range.start)));
        members.dedup_by_key(|member| name(member));
        members.sort_unstable_by_key(|member| member.raw_key_range.start);
    }

    /// Whether a member was set or removed.
    pub fn is_edited(&self) -> bool {
        self.buffers.members.len() != self.original_member_count
            || !self.buffers.added_json_bytes.is_empty()
    }

    /// Appends the object, without white space between its members.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        for (index, member) in self.buffers.members.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            for part in [&member.raw_key_range, &member.value_range] {
                out.extend_from_slice(original_or_added_bytes(
                    self.json,
                    &self.buffers.added_json_bytes,
                    part,
                ));
            }
        }
        out.push(b'}');
    }

    fn append_added_bytes(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
        let start = self.json.len() + self.buffers.added_json_bytes.len();
        write(&mut self.buffers.added_json_bytes);
        start..self.json.len() + self.buffers.added_json_bytes.len()
    }
}

/// The bytes at `range` of `json` followed by `added`. No range spans both.
fn original_or_added_bytes<'b>(json: &'b [u8], added: &'b [u8], range: &Range<usize>) -> &'b [u8] {
    match range.start.checked_sub(json.len()) {
        Some(start) => &added[start..start + range.len()],
        None => &json[range.clone()],
    }
}
