//! What one node of a cluster has shown of the cluster and of its topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::batch::TopicName;
use crate::iggy_wire::decode::StreamTotals;
use crate::iggy_wire::{Node, TopicInfo};
use crate::ingest::iggy::evidence::TopicScope;

/// The order to ask one node. `iggy_client::admin::inspect` carries it out.
#[derive(Clone, Debug)]
pub(crate) struct Inspection {
    pub address: Arc<str>,
    pub scope: Arc<TopicScope>,
    /// The node's previous answer, whose unchanged parts need not be requested again. The caller
    /// must clear it on a new connection, because another server may answer there.
    pub known: Option<Arc<NodeInventory>>,
    pub asks_roster: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeInventory {
    /// Empty if the server refuses to list its nodes.
    pub roster: Vec<Node>,
    /// The counters of all streams, unless they are refused or not worth their size.
    pub streams: Option<BTreeMap<Arc<str>, StreamTotals>>,
    /// How many topics each stream had when it was last listed.
    pub listed_counts: BTreeMap<Arc<str>, usize>,
    pub topics: BTreeMap<TopicName, ShownTopic>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShownTopic {
    pub created_at: u64,
    /// The end offset of each partition.
    pub ends: Vec<u64>,
    /// The offset of each partition's first message, or its end if it has none.
    pub starts: Vec<u64>,
    /// How many nodes keep each partition, on Iggy 0.10. Otherwise all do.
    pub replicas: Option<usize>,
    messages: u64,
    bytes: u64,
    /// Whether two lookups in a row were equal. A server does not change a topic's counters and its
    /// offsets in one step, so until then equal counters do not imply equal offsets.
    pub is_stable: bool,
}

impl NodeInventory {
    /// The node that this one takes for the leader.
    pub fn leader(&self) -> Option<&Node> {
        self.roster.iter().find(|node| node.leader)
    }

    /// The creation times of the streams and topics, by which a cluster can be recognized.
    pub fn creation_times(&self) -> impl Iterator<Item = u64> {
        let streams = self.streams.iter().flatten().map(|(_, stream)| stream.created_at);
        streams.chain(self.topics.values().map(|topic| topic.created_at))
    }
}

impl ShownTopic {
    pub fn new(info: &TopicInfo, previous: Option<&ShownTopic>) -> ShownTopic {
        let end_of = |partition| info.partition(partition).map_or(0, |row| row.end());
        let ends: Vec<u64> = (0..info.partitions.len() as u32).map(end_of).collect();
        let start_of = |partition| info.partition(partition).map_or(0, |row| row.start());
        let starts = (0..ends.len() as u32).map(start_of).collect();
        let factor = info.options.iter().find(|option| option.key == "replication_factor");
        ShownTopic {
            created_at: info.created_at,
            replicas: factor.and_then(|it| it.value.parse().ok()).filter(|count| *count > 0),
            messages: info.messages_count,
            bytes: info.size,
            is_stable: previous.is_some_and(|it| it.has_counters_of(info) && it.ends == ends),
            ends,
            starts,
        }
    }

    /// Whether a listing's row shows the topic as it was.
    pub fn has_counters_of(&self, row: &TopicInfo) -> bool {
        self.identity() == (row.created_at, row.partitions_count as usize)
            && (self.messages, self.bytes) == (row.messages_count, row.size)
    }

    /// The creation time and the number of partitions, which only a change of metadata alters.
    pub fn identity(&self) -> (u64, usize) {
        (self.created_at, self.ends.len())
    }
}
