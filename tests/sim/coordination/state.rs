//! The sources of a simulated group, and the saved state of their units.

use std::collections::BTreeMap;

use crate::batch::{DeltaPiece, Fingerprint, SourceKey, TopicName};
use crate::coordination::{Record, TopicFilter, Unit};
use crate::statefile::control::TopicPair;
use crate::statefile::routed::{Checkpoint, DeliveryState, OpaqueCheckpoint, RoutedState};
use crate::statefile::{FeedState, LastMessage, StateFile};

/// Every other source is routed.
pub const MIRROR: &str = "mirror";

/// The variant of each source's configuration. Variant `n` of the mirror lacks topic `n`.
pub type Config = BTreeMap<SourceKey, usize>;

/// What the sources read.
pub struct Upstream {
    pub topics: Vec<TopicPair>,
    /// Of each topic.
    pub partitions: u32,
    pub checkpoint_bytes: usize,
    pub is_busy: bool,
}

impl Upstream {
    pub fn new(topics: usize, partitions: u32) -> Upstream {
        let topic = |n| TopicName::new("orders", &format!("region-{n:03}"));
        let topics = (0..topics).map(|n| (topic(n), topic(n))).collect();
        Upstream { topics, partitions, checkpoint_bytes: 8, is_busy: true }
    }

    pub fn units(&self, source: &SourceKey, variant: usize) -> Vec<Unit> {
        if **source != *MIRROR {
            return vec![Unit::of_source(source)];
        }
        let mut units = Vec::new();
        for (_, topic) in self.topics.iter().enumerate().filter(|(n, _)| *n != variant) {
            let unit = |partition| Unit::of_topic(source, topic.clone(), Some(partition));
            units.extend((0..self.partitions).map(unit));
        }
        units
    }

    pub fn selector(&self, source: &str, variant: usize) -> Option<TopicFilter> {
        let lacked = self.topics.get(variant).cloned();
        let has: TopicFilter = Box::new(move |topic: &TopicPair| Some(topic) != lacked.as_ref());
        (source == MIRROR).then_some(has)
    }
}

/// What a unit saves. The default is that of a unit which has never run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Grows with every change.
    pub sequence: u64,
    /// The sequence of the last change that was not a mirror's progress.
    pub needed: u64,
    pub is_clean: bool,
}

impl Position {
    pub fn of(record: &Record) -> Position {
        if let Some(entry) = record.entry() {
            let sequence = entry.sequence;
            let needed = entry.downstream_created_at;
            return Position { sequence, needed, is_clean: entry.clean_stop };
        }
        let entry = record.file.as_ref().and_then(|file| file.opaque_entries.first());
        entry.map_or(Position::default(), |entry| {
            let DeliveryState { sequence, clean_stop, .. } = entry.delivery;
            Position { sequence, needed: sequence, is_clean: clean_stop }
        })
    }

    pub fn decode(unit: &Unit, value: &[u8]) -> Position {
        Position::of(&Record::decode(unit, value).expect("a readable record"))
    }

    /// After a change that the next owner needs.
    pub fn changed(self, is_clean: bool) -> Position {
        Position { sequence: self.sequence + 1, needed: self.sequence + 1, is_clean }
    }

    pub fn record(self, unit: &Unit) -> Record {
        Record { file: Some(file(&unit.source, &[(unit.clone(), self)], 8)), ..Record::default() }
    }
}

/// A shard's state file.
pub fn file(
    source: &SourceKey,
    entries: &[(Unit, Position)],
    checkpoint_bytes: usize,
) -> StateFile {
    let mut feeds = Vec::new();
    let mut routed = Vec::new();
    for (unit, Position { sequence, needed, is_clean }) in entries.iter().cloned() {
        let (Some((upstream, downstream)), Some(partition)) = (unit.topic, unit.partition) else {
            let delivery = DeliveryState { sequence, clean_stop: is_clean, ..Default::default() };
            let kind = "model".into();
            let bytes = vec![0; checkpoint_bytes];
            let checkpoint = OpaqueCheckpoint { kind, version: 1, bytes, display: String::new() };
            routed.push(RoutedState { delivery, checkpoint: Checkpoint::Opaque(checkpoint) });
            continue;
        };
        let fingerprint =
            Fingerprint { id: 1, origin_timestamp: 1, payload_len: 1, headers_len: 0, hash: 1 };
        feeds.push(FeedState {
            sequence,
            position: sequence + 1,
            deltas: vec![DeltaPiece { from_upstream: 0, delta: 0 }],
            last: Some(LastMessage { offset: sequence, fingerprint }),
            downstream_created_at: needed,
            clean_stop: is_clean,
            ..FeedState::fresh(upstream, downstream, partition)
        });
    }
    let source = source.clone();
    let captures = Vec::new();
    let state = StateFile { feeds, captures, ..StateFile::empty(source, 0, 1, 1) };
    state.with_routed(routed)
}
