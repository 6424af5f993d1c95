//! The validated form of `[sources.<key>.routing]`. It says how each message's stream, topic and
//! partition are chosen, which destinations are allowed, and how missing ones are created.

use std::collections::BTreeSet;
use std::time::Duration;

use super::capture_plan::TableName;
use super::selection::NamePattern;
use crate::batch::{TopicName, is_numeric_name};

/// The routing of a source. It has either `bound`, or at least one of the columns, `by_table` and
/// `default`. A column always comes with `default`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutingPlan {
    /// The source's `stream` and `topic`, which receive all messages.
    pub bound: Option<TopicName>,
    /// Column that names the topic.
    pub topic_column: Option<String>,
    /// Column that names the stream.
    pub stream_column: Option<String>,
    /// `default_stream` and `default_topic`.
    pub default: Option<TopicName>,
    /// Leave the topic and stream columns out of the payload. Default false.
    pub strip: bool,
    /// Column that is the partition key.
    pub partition_key_column: Option<String>,
    /// How the key's text is encoded.
    pub partition_key_encoding: KeyEncoding,
    /// How the partition is chosen without a key column.
    pub partition_by: PartitionBy,
    /// Tables with a destination of their own, in the order of the file.
    pub by_table: Vec<(TableName, TopicName)>,
    /// How missing topics are created.
    pub topic_defaults: TopicDefaults,
    /// Which destinations are admitted.
    pub admission: AdmissionPlan,
    /// The circuit breaker of each destination.
    pub breaker: BreakerPlan,
    /// The policy for a message without a destination.
    pub on_missing_destination: OnMissingDestination,
    /// The time limit for creating the known destinations at the start. Default 60 s.
    pub startup_prewarm_deadline: Duration,
}

/// `partition_key_encoding`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyEncoding {
    /// The bytes of its text.
    Bytes,
    /// A number from 0 to 2^32 − 1 as four little-endian bytes.
    KeyU32,
    /// The number of the partition itself.
    PartitionId,
}

/// `partition_by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionBy {
    /// Round robin.
    Balanced,
    /// The replica identity (primary key) is the key.
    Identity,
    /// The default for rows. It is like `Identity`, but demands nothing of a table, and changes no
    /// message for a topic of one partition.
    Auto,
    /// The name of the table is the key. `Auto` becomes this in a capture of binary values, because
    /// a key is hashed as text.
    Table,
}

/// `[sources.<key>.routing.topic_defaults]`. `None`: the server's default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicDefaults {
    /// Partitions of a created topic, 1 to 1000. Default 1.
    pub partitions_count: u32,
    /// `none` or `gzip`.
    pub compression_algorithm: Option<String>,
    /// The number of nodes with a copy of each partition. Only servers of 0.10 have the option.
    pub replication_factor: Option<u8>,
    /// Microseconds, `u64::MAX` never.
    pub message_expiry: Option<u64>,
    /// Bytes, `u64::MAX` unlimited.
    pub max_topic_size: Option<u64>,
    /// The durability that an ack guarantees. Default persisted.
    pub durability: Durability,
}

/// `durability`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// On disk.
    Persisted,
    /// In the memory of a quorum. A single node is its own quorum.
    Replicated,
}

/// `[sources.<key>.routing.admission]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionPlan {
    /// Which list decides.
    pub mode: AdmissionMode,
    /// Its entries; empty in mode `open`. Those with a `*` come first, and the others are sorted,
    /// so that a long list can be searched.
    pub entries: Vec<DestinationPattern>,
    /// Most live destinations, whatever the mode. Default 256.
    pub max_destinations: u32,
    /// Most sends outstanding at once. Default 64.
    pub max_concurrent_destinations: u32,
    /// What happens to a message whose destination is not admitted.
    pub on_failure: OnAdmissionFailure,
    /// Whether `on_admission_failure` is set explicitly. Only then does `dead_letter` also apply to
    /// `circuit_open` and `cap`.
    pub written_by_operator: bool,
    /// Whether the source accepts the risk `numeric_name`.
    pub accepts_numeric_names: bool,
    /// The dead-letter topic, which is always admitted.
    pub dead_letter: Option<TopicName>,
    /// The topics of this cluster that mirrors in the same configuration write to. They are refused
    /// in every mode, because a foreign message would stop the mirror. The list is sorted.
    pub mirrored: Vec<TopicName>,
}

/// `admission.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionMode {
    /// Every valid name.
    Open,
    /// Only the listed destinations.
    Allowlist,
    /// All but the listed destinations.
    Denylist,
}

/// `{ stream = SEG, topic = SEG }`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DestinationPattern {
    /// A name in which each `*` stands for any text, or `None` for `*` alone.
    pub stream: Option<String>,
    /// A name in which each `*` stands for any text, or `None` for `*` alone.
    pub topic: Option<String>,
}

impl DestinationPattern {
    /// Whether the pattern matches this destination.
    pub fn covers(&self, stream: &str, topic: &str) -> bool {
        let fits = |segment: &Option<String>, name: &str| {
            segment.as_deref().is_none_or(|pattern| NamePattern::text_matches(pattern, name))
        };
        fits(&self.stream, stream) && fits(&self.topic, topic)
    }

    /// The one destination it names, if it has no `*`.
    pub fn literal(&self) -> Option<TopicName> {
        self.literal_names().map(|(stream, topic)| TopicName::new(stream, topic))
    }

    /// The same as two names, by which [`AdmissionPlan::entries`] is sorted.
    pub(crate) fn literal_names(&self) -> Option<(&str, &str)> {
        let stream = self.stream.as_deref().filter(|name| !name.contains('*'))?;
        let topic = self.topic.as_deref().filter(|name| !name.contains('*'))?;
        Some((stream, topic))
    }
}

/// `on_admission_failure`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnAdmissionFailure {
    /// Hold the message and report it. Later messages for its destination wait.
    Error,
    /// Count the message and discard it.
    Drop,
    /// Send the message to the dead-letter topic.
    DeadLetter,
}

/// `on_missing_destination`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMissingDestination {
    /// Send the message to the default destination.
    Default,
    /// Count the message and discard it.
    Drop,
    /// Hold the message and report it.
    Error,
    /// The row goes to the dead-letter topic.
    DeadLetter,
}

/// `[sources.<key>.routing.circuit_breaker]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BreakerPlan {
    /// Consecutive failures that open the breaker. Default 5.
    pub failure_threshold: u32,
    /// How long the breaker stays open before one probe. Default 30 s.
    pub cool_down: Duration,
}

impl AdmissionPlan {
    /// Whether the lists admit this destination.
    pub fn admits(&self, stream: &str, topic: &str) -> bool {
        if self.is_mirrored(stream, topic) {
            return false;
        }
        let listed = || {
            let wanted = Some((stream, topic));
            let mut patterns = self.entries.iter().take_while(|it| it.literal_names().is_none());
            self.entries.binary_search_by_key(&wanted, DestinationPattern::literal_names).is_ok()
                || patterns.any(|entry| entry.covers(stream, topic))
        };
        match self.mode {
            AdmissionMode::Open => true,
            AdmissionMode::Allowlist => listed(),
            AdmissionMode::Denylist => !listed(),
        }
    }
}

impl AdmissionPlan {
    /// Whether a blank routing value counts as NULL. It does where it would otherwise be held. A
    /// policy that drops invalid values or makes dead letters of them applies to blank ones too.
    pub(crate) fn takes_blank_as_null(&self) -> bool {
        self.on_failure == OnAdmissionFailure::Error
    }

    /// Whether this destination is refused because Iggy's clients take one of its names for an id.
    pub(crate) fn refuses_as_numeric(&self, stream: &str, topic: &str) -> bool {
        !self.accepts_numeric_names && (is_numeric_name(stream) || is_numeric_name(topic))
    }

    /// Whether a mirror writes there.
    pub fn is_mirrored(&self, stream: &str, topic: &str) -> bool {
        self.mirrored.binary_search_by_key(&(stream, topic), |it| (&*it.stream, &*it.topic)).is_ok()
    }
}

impl RoutingPlan {
    /// The distinct admitted destinations that the configuration names literally. They can be
    /// created before the first row.
    pub fn literals(&self) -> Vec<TopicName> {
        let allowed: &[DestinationPattern] = match self.admission.mode {
            AdmissionMode::Allowlist => &self.admission.entries,
            AdmissionMode::Open | AdmissionMode::Denylist => &[],
        };
        let named = self.bound.iter().chain(self.by_table.iter().map(|(_, to)| to));
        let named = named.chain(&self.default).cloned();
        let named = named.chain(allowed.iter().filter_map(DestinationPattern::literal));
        let admitted = named.filter(|to| self.admission.admits(&to.stream, &to.topic));
        let all = admitted.chain(self.admission.dead_letter.clone());
        let mut known = BTreeSet::new();
        all.filter(|to| known.insert(to.clone())).collect()
    }
}
