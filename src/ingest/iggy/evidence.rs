//! What a majority of a cluster's nodes has shown of its topics.
//!
//! Messages may be read from any node, because a node shows only committed messages. But a node
//! that has lost its peers goes on answering, so one node cannot tell that there are no further
//! messages, or that a topic is gone. Both kinds of mirror therefore pass each such claim through
//! the [`Evidence`]. `iggy_client::cluster::survey` gathers it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::config::selection::{NamePattern, Selection};
use crate::sabotage::Sabotage;
use crate::time::Millis;

/// The topics by which the nodes of a cluster are compared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TopicScope {
    pub names: BTreeSet<TopicName>,
    pub selections: Vec<Selection>,
}

impl TopicScope {
    pub fn stream_patterns(&self) -> impl Iterator<Item = &NamePattern> {
        self.selections.iter().flat_map(|it| &it.patterns).map(|it| &it.pattern.stream)
    }

    pub fn contains(&self, topic: &TopicName) -> bool {
        self.names.contains(topic) || self.selections.iter().any(|it| it.matching(topic).is_some())
    }
}

/// A topic as the majority has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AgreedTopic {
    pub created_at: u64,
    pub partitions: Vec<AgreedPartition>,
    /// The node in use has kept messages that the majority lacks, as after a purge that it has
    /// missed. An offset that was read there cannot be compared with the majority's end.
    pub is_disputed: bool,
    /// Whether a majority of the replicas has certainly answered, which on Iggy 0.10 may be kept by
    /// only some of the nodes.
    pub has_replica_majority: bool,
    /// Whether a majority of the nodes answers, and shows the topic as the cluster has it. A silent
    /// node counts as having every message, so without that a lost tail could pass for the log.
    pub has_majority_in_step: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AgreedPartition {
    /// No message from this offset on was committed.
    pub end: u64,
    pub start: AgreedStart,
    /// The last time at which the majority lacked the partition, by the control thread's clock.
    pub absent_at: Option<Millis>,
}

/// Where a partition's log begins. Each replica trims by itself, so the nodes may differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgreedStart {
    /// A majority has no message below `lacks_below`, and a majority has one at or below
    /// `holds_from`. The two differ while a node is silent.
    Counted { lacks_below: u64, holds_from: u64 },
    /// On Iggy 0.10 only the partition's primary can be polled, and no purge can lower its start.
    AtPrimary,
}

/// The latest comparison in which a majority of the nodes has answered.
#[derive(Clone, Debug)]
pub(crate) struct MajorityTopics {
    /// `topics` counts everything that was committed before this time. It is `None` if the time
    /// precedes the start of this thread's clock.
    pub as_of: Option<Millis>,
    /// Whether no later comparison has lacked a majority.
    pub is_current: bool,
    /// For how long the majority has had one leader, while the same node was in use. It is `None`
    /// without a leader, because the nodes may then hold messages that they do not show yet.
    pub steady_for: Option<Duration>,
    /// When the readers last went over to another node, whose logs may be others.
    pub moved_at: Option<Millis>,
    pub scope: Arc<TopicScope>,
    pub topics: Arc<BTreeMap<TopicName, AgreedTopic>>,
}

/// What supports a claim about the messages that a cluster has or lacks.
#[derive(Clone, Debug, Default)]
pub(crate) enum Evidence {
    /// The answering node is believed, because there is no other, or no other can be reached with
    /// this configuration.
    #[default]
    OneNode,
    /// The cluster has several nodes, and no majority has answered yet.
    Pending,
    Majority(MajorityTopics),
}

impl Evidence {
    /// Whether a lag of zero can be believed now.
    pub fn is_current(&self) -> bool {
        match self {
            Evidence::OneNode => true,
            Evidence::Pending => false,
            Evidence::Majority(majority) => majority.is_current,
        }
    }

    pub fn majority(&self) -> Option<&MajorityTopics> {
        if let Evidence::Majority(majority) = self { Some(majority) } else { None }
    }

    /// The topic, if a majority has shown it.
    pub fn topic(&self, name: &TopicName) -> Option<&AgreedTopic> {
        self.majority()?.topics.get(name)
    }

    /// The majority's end offset of a partition, or 0 if it has shown no such log.
    pub fn end(&self, name: &TopicName, created_at: u64, partition: u32) -> u64 {
        let topic = self.topic(name).filter(|topic| topic.created_at == created_at);
        topic.and_then(|topic| topic.end(partition)).unwrap_or(0)
    }

    /// Takes the time at which one node has shown the end of a partition. Returns the time at which
    /// the cluster had no message beyond both that end and [`Evidence::end`].
    pub fn date_end(&self, name: &TopicName, created_at: u64, seen_at: Millis) -> Option<Millis> {
        let is_other_log = |topic: &AgreedTopic| topic.created_at > created_at || topic.is_disputed;
        self.date(name, seen_at).filter(|_| !self.topic(name).is_some_and(is_other_log))
    }

    /// Whether a date from [`Evidence::date_end`] is one of the node in use. A node that the
    /// readers have left, or that follows no leader of the majority, may have an ended log of the
    /// same length.
    pub fn is_of_node_in_use(&self, date: Millis) -> bool {
        self.majority().is_none_or(|it| it.steady_for.is_some() && it.moved_at <= Some(date))
    }

    /// Takes the time at which one node has lacked a partition, and returns the time at which the
    /// cluster has.
    pub fn date_absence(&self, name: &TopicName, partition: u32, at: Millis) -> Option<Millis> {
        let end = self.topic(name).and_then(|topic| topic.end(partition));
        self.date(name, at).filter(|_| end.is_none())
    }

    fn date(&self, name: &TopicName, seen_at: Millis) -> Option<Millis> {
        if matches!(self, Evidence::OneNode) || Sabotage::OneNodeDatesEnd.is_on() {
            return Some(seen_at);
        }
        let majority = self.majority().filter(|majority| majority.scope.contains(name))?;
        Some(majority.as_of?.min(seen_at))
    }

    /// Whether a partition counts as deleted that one node has lacked `since` that time.
    pub fn confirms_absence(
        &self,
        name: &TopicName,
        partition: u32,
        since: Millis,
        grace: Duration,
    ) -> bool {
        let is_absent = self.date_absence(name, partition, since).is_some();
        matches!(self, Evidence::OneNode)
            || (is_absent && self.is_settled(since, grace))
            || Sabotage::MinorityConfirmsDeletion.is_on()
    }

    /// The majority's topic, if it can confirm a loss that one node has shown `since` that time.
    pub fn settled_topic(
        &self,
        name: &TopicName,
        since: Millis,
        grace: Duration,
    ) -> Option<&AgreedTopic> {
        self.topic(name).filter(|_| self.is_settled(since, grace))
    }

    /// Nodes that are starting show too little, so the cluster must have been steady for `grace`.
    fn is_settled(&self, since: Millis, grace: Duration) -> bool {
        self.majority().is_some_and(|majority| {
            majority.is_current
                && majority.as_of >= Some(since)
                && majority.steady_for >= Some(grace)
        })
    }
}

impl AgreedTopic {
    pub fn end(&self, partition: u32) -> Option<u64> {
        Some(self.partitions.get(partition as usize)?.end)
    }

    /// Whether this is the topic that was created at that time, and the partition no longer reaches
    /// `offset`.
    pub fn ends_below(&self, created_at: u64, partition: u32, offset: u64) -> bool {
        self.has_replica_majority
            && self.created_at == created_at
            && self.end(partition).is_some_and(|end| end < offset)
    }
}
