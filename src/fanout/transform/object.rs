//! Edits the members of one JSON object. The bytes of other members are copied as they are.

use std::cmp::Reverse;
use std::ops::Range;

use super::scan::{Member, ScanError, Scanner};

/// The buffers of an [`Object`], kept between payloads.
#[derive(Debug, Default)]
pub(super) struct ObjectBuffers {
    members: Vec<Member>,
    names: String,
    /// New keys and values. Their positions continue those of the payload.
    added: Vec<u8>,
}

impl ObjectBuffers {
    /// The bytes that they take.
    pub fn capacity(&self) -> usize {
        let members = self.members.capacity() * size_of::<Member>();
        members + self.names.capacity() + self.added.capacity()
    }
}

/// What becomes of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Keep,
    Remove,
    /// Its replacement has been appended to the output.
    Replace,
}

/// A JSON object, and the edits so far.
pub(super) struct Object<'a> {
    json: &'a [u8],
    buffers: &'a mut ObjectBuffers,
    /// The number of members in `json`.
    parsed: usize,
}

impl<'a> Object<'a> {
    /// `None` if `json` is a value of another type.
    pub fn parse(
        json: &'a [u8],
        scanner: &mut Scanner,
        buffers: &'a mut ObjectBuffers,
    ) -> Result<Option<Object<'a>>, ScanError> {
        let ObjectBuffers { members, names, added } = buffers;
        members.clear();
        names.clear();
        added.clear();
        let is_object = scanner.members(json, names, |member| members.push(member))?;
        Ok(is_object.then_some(Object { json, parsed: members.len(), buffers }))
    }

    pub fn contains(&self, name: &str) -> bool {
        let ObjectBuffers { members, names, .. } = &*self.buffers;
        members.iter().any(|member| names[member.name.clone()] == *name)
    }

    /// Gives the member of this name the value that `write` appends, or adds one at the end.
    /// `json_key` is the name as a JSON string with a colon. Later members of that name are
    /// removed: with a copy of the value in each, a payload could outgrow any frame.
    pub fn set(&mut self, name: &str, json_key: &str, write: impl FnOnce(&mut Vec<u8>)) {
        let value = self.append(write);
        let ObjectBuffers { members, names, .. } = self.buffers;
        let mut unplaced = Some(value);
        members.retain_mut(|member| {
            names[member.name.clone()] != *name
                || unplaced.take().map(|value| member.value = value).is_some()
        });
        if let Some(value) = unplaced {
            let key = self.append(|out| out.extend_from_slice(json_key.as_bytes()));
            let ObjectBuffers { members, names, .. } = self.buffers;
            members.push(Member { name: names.len()..names.len() + name.len(), key, value });
            names.push_str(name);
        }
    }

    /// Asks `change` about the name and the JSON value of each member. No value may have been set.
    pub fn rewrite(
        &mut self,
        mut change: impl FnMut(&str, &[u8], &mut Vec<u8>) -> Result<Change, ScanError>,
    ) -> Result<(), ScanError> {
        let (json, mut result) = (self.json, Ok(Change::Keep));
        let ObjectBuffers { members, names, added } = self.buffers;
        members.retain_mut(|member| {
            let start = json.len() + added.len();
            if result.is_ok() {
                result = change(&names[member.name.clone()], &json[member.value.clone()], added);
            }
            if result == Ok(Change::Replace) {
                member.value = start..json.len() + added.len();
            }
            result != Ok(Change::Remove)
        });
        result.map(drop)
    }

    /// Removes all but the last of the members that have the same name.
    pub fn remove_duplicates(&mut self) {
        let ObjectBuffers { members, names, .. } = self.buffers;
        let name = |member: &Member| &names[member.name.clone()];
        members.sort_unstable_by_key(|member| (name(member), Reverse(member.key.start)));
        members.dedup_by_key(|member| name(member));
        members.sort_unstable_by_key(|member| member.key.start);
    }

    /// Whether a member was set or removed.
    pub fn is_edited(&self) -> bool {
        self.buffers.members.len() != self.parsed || !self.buffers.added.is_empty()
    }

    /// Appends the object, without white space between its members.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        for (index, member) in self.buffers.members.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            for part in [&member.key, &member.value] {
                out.extend_from_slice(bytes_at(self.json, &self.buffers.added, part));
            }
        }
        out.push(b'}');
    }

    fn append(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
        let start = self.json.len() + self.buffers.added.len();
        write(&mut self.buffers.added);
        start..self.json.len() + self.buffers.added.len()
    }
}

/// The bytes at `range` of `json` followed by `added`. No range spans both.
fn bytes_at<'b>(json: &'b [u8], added: &'b [u8], range: &Range<usize>) -> &'b [u8] {
    match range.start.checked_sub(json.len()) {
        Some(start) => &added[start..start + range.len()],
        None => &json[range.clone()],
    }
}
