//! Describes how the copy of a message differs from its upstream original. The description never
//! contains the message's content, which may be confidential.

use serde::Serialize;

use crate::iggy_wire::{MessageView, Record};
use crate::ops::clusters::ClusterNames;
use crate::time::UnixMicros;

/// What differs. The first four are fields of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DifferingField {
    Id,
    OriginTime,
    Headers,
    Payload,
    /// The destination lacks a message.
    MissingCopy,
    /// Upstream lacks a message that was copied.
    MissingOriginal,
    /// The destination has a message that is no copy.
    Foreign,
    /// The destination has a message twice, and no repeat record says so.
    Duplicate,
    /// A topic is not the one that the position belongs to.
    Topic,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct MessageDifference {
    pub upstream_offset: Option<u64>,
    pub destination_offset: Option<u64>,
    pub field: DifferingField,
    pub detail: String,
}

impl MessageDifference {
    pub fn at(
        upstream: u64,
        destination: u64,
        field: DifferingField,
        detail: String,
    ) -> MessageDifference {
        let upstream_offset = Some(upstream);
        let destination_offset = Some(destination);
        MessageDifference { upstream_offset, destination_offset, field, detail }
    }

    pub fn of_topic(detail: String) -> MessageDifference {
        MessageDifference {
            upstream_offset: None,
            destination_offset: None,
            field: DifferingField::Topic,
            detail,
        }
    }

    pub fn foreign(destination: u64, why: &str) -> MessageDifference {
        MessageDifference {
            upstream_offset: None,
            destination_offset: Some(destination),
            field: DifferingField::Foreign,
            detail: format!("this message is not a copy: {why}"),
        }
    }

    /// The first field in which two messages differ.
    pub fn between(
        original: &MessageView<'_>,
        copy: &MessageView<'_>,
    ) -> Option<MessageDifference> {
        let (field, detail) = if original.id != copy.id {
            (
                DifferingField::Id,
                format!(
                    "the id is {:#x} in the original and {:#x} in the copy",
                    original.id, copy.id
                ),
            )
        } else if original.origin_timestamp != copy.origin_timestamp {
            let [up, down] = [original, copy].map(|it| UnixMicros(it.origin_timestamp));
            (
                DifferingField::OriginTime,
                format!("the origin time is {up} in the original and {down} in the copy"),
            )
        } else if original.user_headers != copy.user_headers {
            (DifferingField::Headers, bytes("headers", original.user_headers, copy.user_headers))
        } else if original.payload != copy.payload {
            (DifferingField::Payload, bytes("payloads", original.payload, copy.payload))
        } else {
            return None;
        };
        Some(MessageDifference::at(original.offset, copy.offset, field, detail))
    }

    pub fn text(&self, ClusterNames { from, to }: &ClusterNames) -> String {
        let sides = [(from, self.upstream_offset), (to, self.destination_offset)];
        let offsets = sides.map(|(side, offset)| offset.map(|it| format!("offset {it} on {side}")));
        let offsets: Vec<String> = offsets.into_iter().flatten().collect();
        match offsets.is_empty() {
            true => self.detail.clone(),
            false => format!("{}: {}", offsets.join(", "), self.detail),
        }
    }
}

fn bytes(what: &str, original: &[u8], copy: &[u8]) -> String {
    let same = original.iter().zip(copy).take_while(|(left, right)| left == right).count();
    let (up, down) = (original.len(), copy.len());
    format!(
        "the {what} differ from byte {same} on ({up} bytes in the original, {down} in the copy)"
    )
}

/// Records of both sides whose first `count` messages belong together.
#[derive(Debug)]
pub(super) struct Aligned {
    pub originals: Vec<Record>,
    pub copies: Vec<Record>,
    pub count: u64,
}

/// The equal messages before the first difference, if there is one.
#[derive(Debug, Default)]
pub(super) struct Compared {
    pub messages: u64,
    /// Of payloads and headers.
    pub bytes: u64,
    pub difference: Option<MessageDifference>,
}

impl Aligned {
    pub fn compare(self) -> Compared {
        let originals = self.originals.iter().flat_map(Record::messages);
        let pairs = originals.zip(self.copies.iter().flat_map(Record::messages));
        let mut compared = Compared::default();
        for (original, copy) in pairs.take(usize::try_from(self.count).unwrap_or(usize::MAX)) {
            if let Some(difference) = MessageDifference::between(&original, &copy) {
                return Compared { difference: Some(difference), ..compared };
            }
            compared.messages += 1;
            compared.bytes += (original.payload.len() + original.user_headers.len()) as u64;
        }
        compared
    }
}
