//! The checkpoint of a routed mirror: each topic's creation time and each partition's next offset.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::batch::TopicName;
use crate::config::{InitialOffset, ROUTED_MIRROR, RoutedMirrorPlan};
use crate::iggy_wire::{MessageView, TopicInfo};
use crate::ingest::history::fingerprint;
use crate::ingest::source::{CheckpointError, CheckpointFormat};
use crate::statefile::routed::Checkpoint;

pub(super) const FORMAT: CheckpointFormat = CheckpointFormat { kind: ROUTED_MIRROR, version: 1 };
/// A message above this size is large. It may not fit one reply together with the next message.
const MAX_OVERLAP_BYTES: usize = 16 << 10;
/// The partitions that the position names as text.
const MAX_SHOWN: usize = 16;

/// The position in one partition. The default is that of a new partition.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct PartitionCursor {
    pub next: u64,
    pub basis: Basis,
}

/// What is known about the log before a cursor.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) enum Basis {
    /// The copy begins wherever the log does.
    #[default]
    Earliest,
    /// The offset is configured, and the log may not have reached it yet.
    Configured,
    /// The log has reached the offset.
    Reached,
    /// This message was read at the offset before.
    Message { hash: u64, is_large: bool },
    /// The copy begins at the first message that is appended at or after this time, in
    /// microseconds since the Unix epoch. Its offset is not known yet.
    Since(u64),
}

impl PartitionCursor {
    pub fn reached(next: u64) -> PartitionCursor {
        PartitionCursor { next, basis: Basis::Reached }
    }

    pub fn after(message: &MessageView<'_>) -> PartitionCursor {
        let id = (message.id >> 64) as u64 ^ message.id as u64;
        let hash = fingerprint(message).hash ^ id ^ message.origin_timestamp.rotate_left(32);
        let is_large = message.payload.len() + message.user_headers.len() > MAX_OVERLAP_BYTES;
        PartitionCursor {
            next: message.offset.saturating_add(1),
            basis: Basis::Message { hash, is_large },
        }
    }

    pub fn has_message(self) -> bool {
        matches!(self.basis, Basis::Message { .. })
    }

    pub fn has_large_message(self) -> bool {
        matches!(self.basis, Basis::Message { is_large: true, .. })
    }
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct TopicPosition {
    stream: String,
    topic: String,
    /// `initial_offset` has been applied.
    pub is_started: bool,
    /// Microseconds since the Unix epoch; `None` until the topic has been seen.
    pub created_at: Option<u64>,
    pub partitions: BTreeMap<u32, PartitionCursor>,
}

impl TopicPosition {
    /// Applies `initial_offset`. What appears later begins at its first message.
    pub fn start(&mut self, plan: &RoutedMirrorPlan, info: Option<&TopicInfo>) {
        self.is_started = true;
        self.created_at = info.map(|info| info.created_at);
        for row in info.iter().flat_map(|info| &info.partitions) {
            self.partitions.entry(row.id).or_insert(match plan.initial_offset {
                InitialOffset::Earliest => PartitionCursor {
                    next: 0,
                    basis: plan.start_time.map_or(Basis::Earliest, Basis::Since),
                },
                InitialOffset::Latest => PartitionCursor::reached(row.end()),
                InitialOffset::At(next) => PartitionCursor { next, basis: Basis::Configured },
            });
        }
    }
}

/// Topics that are no longer configured stay, so that they continue if they are listed again.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct MirrorPosition {
    pub topics: Vec<TopicPosition>,
    /// The offsets that retention removed before they were read.
    pub expired: u64,
    /// The messages that this process has read up to here.
    #[serde(skip)]
    pub read: u64,
}

impl MirrorPosition {
    /// The index of a topic, which is added if it is new.
    pub fn place(&mut self, name: &TopicName) -> usize {
        let is_it = |it: &TopicPosition| *it.stream == *name.stream && *it.topic == *name.topic;
        self.topics.iter().position(is_it).unwrap_or_else(|| {
            let (stream, topic) = (name.stream.to_string(), name.topic.to_string());
            self.topics.push(TopicPosition { stream, topic, ..TopicPosition::default() });
            self.topics.len() - 1
        })
    }

    pub fn cursor(&self, place: usize, partition: u32) -> PartitionCursor {
        self.topics[place].partitions.get(&partition).copied().unwrap_or_default()
    }

    pub fn checkpoint(&self) -> Checkpoint {
        FORMAT.encode(self, self.to_string())
    }
}

impl fmt::Display for MirrorPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cursors = self.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(move |(id, cursor)| (topic, id, cursor.next))
        });
        let show = |(it, id, next): (&TopicPosition, &u32, u64)| {
            format!("{}/{}/{id}={next}", it.stream, it.topic)
        };
        let shown: Vec<String> = cursors.take(MAX_SHOWN).map(show).collect();
        f.write_str(&if shown.is_empty() { "none".to_owned() } else { shown.join(" ") })?;
        let count: usize = self.topics.iter().map(|topic| topic.partitions.len()).sum();
        if count > MAX_SHOWN {
            write!(f, " and {} more partitions", count - MAX_SHOWN)?;
        }
        if self.expired > 0 {
            write!(f, " ({} offsets expired)", self.expired)?;
        }
        Ok(())
    }
}

/// The checkpoint that reads a partition, or whatever topic has this name, from its first message.
pub(crate) fn rewound(
    saved: &Checkpoint,
    name: &TopicName,
    partition: Option<u32>,
) -> Result<Checkpoint, CheckpointError> {
    let mut position: MirrorPosition = FORMAT.decode(saved)?;
    let place = position.place(name);
    let topic = &mut position.topics[place];
    if let Some(partition) = partition {
        topic.partitions.insert(partition, PartitionCursor::default());
    } else {
        topic.is_started = true;
        topic.created_at = None;
        topic.partitions.clear();
    }
    Ok(position.checkpoint())
}

/// The checkpoint that continues at the offsets of Iggy's connector.
pub(crate) fn import(plan: &RoutedMirrorPlan, bytes: &[u8]) -> Result<Checkpoint, String> {
    let [topic] = &plan.topics[..] else {
        return Err(format!(
            "it has the offsets of one topic, and include has {}",
            plan.topics.len()
        ));
    };
    let offsets = crate::ingest::import::mirror_offsets(bytes)?.into_iter();
    let mut position = MirrorPosition::default();
    let place = position.place(&topic.upstream);
    position.topics[place].partitions =
        offsets.map(|(id, next)| (id, PartitionCursor::reached(next))).collect();
    Ok(position.checkpoint())
}
