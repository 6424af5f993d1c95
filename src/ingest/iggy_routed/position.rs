//! The checkpoint of a routed mirror: each topic's creation time and each partition's next offset.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::batch::TopicName;
use crate::config::{InitialOffset, ROUTED_MIRROR, RoutedMirrorPlan};
use crate::iggy_wire::{MessageView, PartitionInfo, Record, TopicInfo};
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::ingest::iggy::ledger::{Accepted, Ledger, Move};
use crate::ingest::iggy::log_identity::ShownMessage;
use crate::ingest::source::{CheckpointError, CheckpointFormat};
use crate::statefile::routed::Checkpoint;
use crate::statefile::witness::{AppendTime, KnownMessage, Witness};
use crate::time::{Millis, UnixMicros};

const FORMAT: CheckpointFormat = CheckpointFormat { kind: ROUTED_MIRROR, version: 1 };
/// A message above this size is large. It may not fit one reply together with the next message.
const MAX_OVERLAP_BYTES: usize = 16 << 10;
/// The partitions that the position names as text.
const MAX_SHOWN: usize = 16;

/// The position in one partition. A default cursor reads from the log's first remaining message.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct PartitionCursor {
    pub next: u64,
    pub basis: Basis,
    /// It is saved behind the position, where a checkpoint of an earlier release has nothing.
    #[serde(skip)]
    pub reply: ReplyFacts,
}

/// What the reply with a cursor's message has shown of the log. Both are 0 if they are not known.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct ReplyFacts {
    /// The latest append time up to that message, in microseconds.
    pub appended_at: u64,
    pub end: u64,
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
    /// The log has reached the offset, and had no message below it.
    LogStart,
}

impl PartitionCursor {
    pub fn new(next: u64, basis: Basis) -> PartitionCursor {
        PartitionCursor { next, basis, reply: ReplyFacts::default() }
    }

    pub fn reached(next: u64) -> PartitionCursor {
        PartitionCursor::new(next, Basis::Reached)
    }

    pub fn after(message: &MessageView<'_>) -> PartitionCursor {
        let is_large = message.payload.len() + message.user_headers.len() > MAX_OVERLAP_BYTES;
        let basis = Basis::Message { hash: message_hash(message), is_large };
        PartitionCursor::new(message.offset.saturating_add(1), basis)
    }

    /// The cursor after a later `message` of the same log, whose reply has shown these facts.
    pub fn advanced(self, message: &MessageView<'_>, reply: ReplyFacts) -> PartitionCursor {
        let appended_at = reply.appended_at.max(self.reply.appended_at);
        PartitionCursor {
            reply: ReplyFacts { appended_at, ..reply },
            ..PartitionCursor::after(message)
        }
    }

    /// Whether both cursors follow the same message.
    pub fn is_same(self, other: PartitionCursor) -> bool {
        (self.next, self.basis) == (other.next, other.basis)
    }

    pub fn witness(self) -> Witness {
        match (self.basis, self.next.checked_sub(1)) {
            (Basis::Message { hash, .. }, Some(offset)) => {
                let micros = self.reply.appended_at;
                let message = Some(KnownMessage { offset, hash: hash as u32 });
                Witness {
                    start: 0,
                    message,
                    appended: (micros > 0).then_some(AppendTime { offset, micros }),
                }
            }
            (Basis::LogStart, _) => Witness { start: self.next, ..Witness::default() },
            _ => Witness::default(),
        }
    }

    /// Whether the copy begins at a time whose offset is not known yet.
    pub fn awaits_time(self) -> bool {
        matches!(self.basis, Basis::Since(_))
    }

    pub fn has_message(self) -> bool {
        matches!(self.basis, Basis::Message { .. })
    }

    pub fn has_large_message(self) -> bool {
        matches!(self.basis, Basis::Message { is_large: true, .. })
    }
}

fn message_hash(message: &MessageView<'_>) -> u64 {
    let id = (message.id >> 64) as u64 ^ message.id as u64;
    fingerprint(message).hash ^ id ^ message.origin_timestamp.rotate_left(32)
}

/// The first message of these records, as the judge compares it with a cursor's witness.
pub(super) fn first_message(records: &[Record]) -> Option<ShownMessage> {
    ShownMessage::first_of(records, |message| message_hash(message) as u32)
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct TopicPosition {
    stream: String,
    topic: String,
    /// `initial_offset` has been applied.
    pub is_started: bool,
    /// Microseconds since the Unix epoch; `None` until the topic has been seen.
    pub created_at: Option<u64>,
    partitions: BTreeMap<u32, PartitionCursor>,
    /// The encoded ledgers, which are saved behind the [`ReplyFacts`]. A session takes them over.
    #[serde(skip)]
    pub ledgers: BTreeMap<u32, Vec<u8>>,
}

impl TopicPosition {
    pub fn cursor(&self, partition: u32) -> PartitionCursor {
        self.partitions.get(&partition).copied().unwrap_or_default()
    }

    pub fn cursors(&self) -> &BTreeMap<u32, PartitionCursor> {
        &self.partitions
    }

    /// Moves a cursor past a message of the accepted page.
    pub fn advance<T>(&mut self, id: u32, _: &Accepted<T>, cursor: PartitionCursor) {
        self.partitions.insert(id, cursor);
    }

    /// Moves a cursor over offsets that the ledger has counted.
    pub fn pass(&mut self, id: u32, step: &Move, basis: Basis) {
        let is_first = basis == Basis::LogStart && step.to() == 0;
        let basis = if is_first { Basis::Reached } else { basis };
        self.partitions.insert(id, PartitionCursor::new(step.to(), basis));
    }

    /// Changes what a cursor knows of the message before it. The cursor keeps its offset.
    pub fn set_witness(&mut self, id: u32, known: PartitionCursor) {
        self.partitions.entry(id).and_modify(|it| *it = PartitionCursor { next: it.next, ..known });
    }

    /// Moves a cursor back to offset 0.
    pub fn restart(&mut self, id: u32, basis: Basis) {
        self.partitions.insert(id, PartitionCursor::new(0, basis));
    }

    /// Continues in the topic that was created at that time. `found` has the cursors after those
    /// messages of it that are equal to the last ones read.
    pub fn enter_topic(&mut self, created_at: u64, found: BTreeMap<u32, PartitionCursor>) {
        self.created_at = Some(created_at);
        self.partitions = found;
    }

    /// Takes over the moves without a message that a `later` position has made, in one partition or
    /// in all. They need no ack, because all messages before them were acked.
    pub fn adopt_moves(&mut self, later: &TopicPosition, only: Option<u32>) {
        if (self.is_started, self.created_at) != (later.is_started, later.created_at) {
            return self.clone_from(later);
        }
        let cursors = later.partitions.range(only.map_or(0..=u32::MAX, |id| id..=id));
        self.partitions.extend(cursors.filter(|(_, cursor)| !cursor.has_message()));
    }

    /// Gives `cursor` to each partition that has none. Returns whether there was one.
    pub fn add_partitions(&mut self, rows: &[PartitionInfo], cursor: PartitionCursor) -> bool {
        let before = self.partitions.len();
        rows.iter().for_each(|row| _ = self.partitions.entry(row.id).or_insert(cursor));
        self.partitions.len() > before
    }

    /// Whether the topic that was created at this time is younger than the mirror, so that its logs
    /// are owed from offset 0.
    pub fn owes_whole_topic(&self, created_at: u64) -> bool {
        let was_missing = || self.is_started && self.cursor(0).basis == Basis::Reached;
        self.created_at.map_or_else(was_missing, |known| known <= created_at)
    }

    /// Applies `initial_offset`. What appears later begins at its first message.
    pub fn start(&mut self, plan: &RoutedMirrorPlan, info: Option<&TopicInfo>) {
        self.is_started = true;
        self.created_at = info.map(|info| info.created_at);
        if info.is_none() {
            self.partitions.entry(0).or_insert(PartitionCursor::reached(0));
        }
        for row in info.iter().flat_map(|info| &info.partitions) {
            self.partitions.entry(row.id).or_insert(match plan.initial_offset {
                InitialOffset::Earliest => {
                    PartitionCursor::new(0, plan.start_time.map_or(Basis::Earliest, Basis::Since))
                }
                InitialOffset::Latest => PartitionCursor::reached(row.end()),
                InitialOffset::At(next) => PartitionCursor::new(next, Basis::Configured),
            });
        }
    }
}

/// Topics that are no longer configured stay, so that they continue if they are listed again.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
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
        self.topics[place].cursor(partition)
    }

    pub fn checkpoint(&self) -> Checkpoint {
        let cursors = self.topics.iter().flat_map(|topic| topic.partitions.values());
        let facts: Vec<ReplyFacts> = cursors.map(|cursor| cursor.reply).collect();
        let ledgers = Vec::from_iter(self.topics.iter().map(|topic| &topic.ledgers));
        match facts.iter().all(|it| *it == ReplyFacts::default()) {
            _ if ledgers.iter().any(|it| !it.is_empty()) => {
                FORMAT.encode(&(self, facts, ledgers), self.to_string())
            }
            true => FORMAT.encode(self, self.to_string()),
            false => FORMAT.encode(&(self, facts), self.to_string()),
        }
    }

    pub fn decode(saved: &Checkpoint) -> Result<MirrorPosition, CheckpointError> {
        let Ok((mut position, facts)) = FORMAT.decode::<(MirrorPosition, Vec<ReplyFacts>)>(saved)
        else {
            return FORMAT.decode(saved);
        };
        let cursors = position.topics.iter_mut().flat_map(|topic| topic.partitions.values_mut());
        cursors.zip(facts).for_each(|(cursor, facts)| cursor.reply = facts);
        if let Ok((_, _, all)) = FORMAT.decode::<(MirrorPosition, Vec<ReplyFacts>, Vec<_>)>(saved) {
            position.topics.iter_mut().zip(all).for_each(|(topic, it)| topic.ledgers = it);
        }
        Ok(position)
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
    let mut position = MirrorPosition::decode(saved)?;
    let place = position.place(name);
    let topic = &mut position.topics[place];
    // The logs that have followed the read one are still owed.
    let cursors = &topic.partitions;
    topic.ledgers.retain(|id, bytes| {
        if partition.is_some_and(|partition| partition != *id) {
            return true;
        }
        let mut ledger = Ledger::decode(bytes).unwrap_or_default();
        ledger.record_position(cursors.get(id).map_or(0, |cursor| cursor.next));
        ledger.end_reading(Millis(0));
        *bytes = ledger.encode(UnixMicros(0));
        ledger.knows_more_than(0)
    });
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
