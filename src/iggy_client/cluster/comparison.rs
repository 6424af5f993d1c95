//! Compares the answers of a cluster's nodes: finds what the cluster has, and which nodes lack it.
//!
//! A message is committed once a majority of its partition's replicas has it. The partition's end
//! is therefore the highest one that a majority can have reached, given that a silent node may have
//! everything. For example, three nodes that end at 90, 100 and 120 agree on 100. If the first one
//! is silent, the end is 120.
//!
//! A follower learns of a commit a moment late, so a node counts as behind only if it lacks what
//! the cluster had in the previous comparison too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::inventory::{NodeInventory, ShownTopic};
use crate::batch::TopicName;
use crate::ingest::iggy::evidence::{AgreedPartition, AgreedStart, AgreedTopic};

/// Iggy commits a message once half of its replicas have it, but never waits for more than these.
/// That is a majority of three or five replicas, and less than one of four or seven.
const MAX_COMMIT_QUORUM: usize = 3;

pub(crate) type AgreedTopics = BTreeMap<TopicName, AgreedTopic>;

/// The answers of distinct nodes in one round.
pub(crate) struct Votes<'a> {
    pub inventories: Vec<&'a NodeInventory>,
    /// The answer of the node that a majority names as the leader.
    pub leader: Option<&'a NodeInventory>,
    pub node_count: usize,
    pub silent_count: usize,
}

impl Votes<'_> {
    /// The topics of the cluster. One with too few answering replicas is marked as disputed.
    pub fn agreed_topics(&self) -> AgreedTopics {
        let names: BTreeSet<_> = self.inventories.iter().flat_map(|it| it.topics.keys()).collect();
        let agreed = |name: &TopicName| Some((name.clone(), self.agreed_topic(name)?));
        names.into_iter().filter_map(agreed).collect()
    }

    fn agreed_topic(&self, name: &TopicName) -> Option<AgreedTopic> {
        let model = self.agreed_metadata(name)?;
        let end_at = |node: &NodeInventory, partition: usize| {
            let topic = node.topics.get(name).filter(|it| it.created_at == model.created_at);
            topic.and_then(|topic| topic.ends.get(partition).copied()).unwrap_or(0)
        };
        let replicas = model.replicas.unwrap_or(self.node_count).min(self.node_count);
        let mut topic = AgreedTopic {
            created_at: model.created_at,
            partitions: vec![],
            is_disputed: false,
            has_replica_majority: 2 * self.silent_count < replicas,
            has_majority_in_step: true,
        };
        for partition in 0..model.ends.len() {
            let ends = self.inventories.iter().map(|node| end_at(node, partition));
            let end = committed_end(ends.collect(), replicas, self.silent_count);
            // A leader that the majority follows has missed no purge, so all that it shows counts.
            let at_leader = self.leader.map_or(0, |leader| end_at(leader, partition));
            topic.is_disputed |= end.is_none();
            let end = end.unwrap_or(0).max(at_leader);
            let start = self.agreed_start(name, model, partition);
            topic.partitions.push(AgreedPartition { end, start, absent_at: None });
        }
        Some(topic)
    }

    fn agreed_start(&self, name: &TopicName, model: &ShownTopic, partition: usize) -> AgreedStart {
        if model.replicas.is_some() {
            return AgreedStart::AtPrimary;
        }
        let topics = self.inventories.iter().filter_map(|node| node.topics.get(name));
        let logs = topics
            .filter(|topic| topic.created_at == model.created_at)
            .filter_map(|it| Some(*it.starts.get(partition)?..*it.ends.get(partition)?));
        majority_start(logs.collect(), self.node_count)
    }

    /// A topic is absent only if a majority of all nodes lacks it. The leader has no say of its
    /// own, because a cluster that has lost its quorum can elect a node that has missed a deletion.
    fn agreed_metadata(&self, name: &TopicName) -> Option<&ShownTopic> {
        let shown = || self.inventories.iter().map(|node| node.topics.get(name));
        let has_majority = |topic: &Option<&ShownTopic>| {
            let identity = topic.map(ShownTopic::identity);
            let equal = shown().filter(|other| other.map(ShownTopic::identity) == identity);
            equal.count() > self.node_count / 2
        };
        let newest = || shown().flatten().max_by_key(|topic| topic.identity());
        shown().find(has_majority).unwrap_or_else(newest)
    }
}

/// The highest end that a quorum of a partition's `replicas` can have reached, or `None` if the
/// `silent` nodes could be such a quorum. A node without a replica shows the end 0.
fn committed_end(mut ends: Vec<u64>, replicas: usize, silent: usize) -> Option<u64> {
    ends.sort_unstable_by(|a, b| b.cmp(a));
    // With one or two replicas, every commit includes the one that answers the polls.
    if replicas <= 2 {
        return ends.first().copied();
    }
    let answering_replicas = ends.iter().filter(|end| **end > 0).count();
    let silent_replicas = silent.min(replicas.saturating_sub(answering_replicas));
    let quorum = replicas.div_ceil(2).min(MAX_COMMIT_QUORUM);
    ends.get((quorum - 1).checked_sub(silent_replicas)?).copied()
}

/// The start of a partition, from the offsets that each answering node holds.
fn majority_start(mut logs: Vec<Range<u64>>, node_count: usize) -> AgreedStart {
    let others = node_count / 2;
    logs.sort_unstable_by_key(|log| log.start);
    let lacks_below = logs.iter().rev().nth(others).map_or(0, |log| log.start);
    let holding = logs.iter().filter(|log| !log.is_empty()).nth(others);
    AgreedStart::Counted { lacks_below, holds_from: holding.map_or(u64::MAX, |log| log.start) }
}

/// How one node differs from its cluster, beyond the delay of a healthy follower.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeDeviation {
    /// It names another leader than the majority does.
    pub has_other_leader: bool,
    /// The topics whose creation, deletion or change of partitions it has missed.
    pub outdated_topics: Vec<TopicName>,
    /// The topics in which it lacks messages.
    pub short_topics: Vec<TopicName>,
    /// The topics in which it has kept messages that the cluster no longer has.
    pub surplus_topics: Vec<TopicName>,
    /// Whether it has had a surplus for so long that no election will bring it to the others.
    pub is_surplus_lasting: bool,
}

/// One node's answer and the cluster's topics in the same round.
#[derive(Clone, Copy)]
pub(crate) struct NodeInRound<'a> {
    pub node: &'a NodeInventory,
    pub agreed: &'a AgreedTopics,
}

impl<'a> NodeInRound<'a> {
    fn has_other_metadata(self, name: &TopicName) -> bool {
        let agreed = self.agreed.get(name).map(|it| (it.created_at, it.partitions.len()));
        self.node.topics.get(name).map(ShownTopic::identity) != agreed
    }

    /// The node's end and the cluster's end of each partition, if both have the same topic.
    fn ends(self, name: &TopicName) -> impl Iterator<Item = (u64, u64)> + use<'a> {
        let both = self.node.topics.get(name).zip(self.agreed.get(name));
        let both = both.filter(|(shown, agreed)| shown.created_at == agreed.created_at);
        both.into_iter().flat_map(|(shown, agreed)| {
            shown.ends.iter().copied().zip(agreed.partitions.iter().map(|it| it.end))
        })
    }

    pub fn exceeds_cluster_in(self, name: &TopicName) -> bool {
        self.ends(name).any(|(shown, agreed)| shown > agreed)
    }

    /// Whether the node's log of a partition begins later than that of the majority.
    pub fn lacks_first_messages(self, name: &TopicName, partition: u32) -> bool {
        let partition = partition as usize;
        let own = self.node.topics.get(name).and_then(|topic| topic.starts.get(partition));
        let agreed = self.agreed.get(name).and_then(|topic| topic.partitions.get(partition));
        own.zip(agreed).is_some_and(|(own, agreed)| match agreed.start {
            AgreedStart::Counted { lacks_below, .. } => *own > lacks_below,
            AgreedStart::AtPrimary => false,
        })
    }

    /// Whether the node has every topic and every message of the cluster.
    pub fn is_complete(self, node_count: usize) -> bool {
        self.agreed.keys().all(|name| self.node.topics.contains_key(name))
            && self.deviation(self, node_count).short_topics.is_empty()
    }

    pub fn deviation(self, before: NodeInRound<'_>, node_count: usize) -> NodeDeviation {
        let mut deviation = NodeDeviation::default();
        let names: BTreeSet<_> = self.node.topics.keys().chain(self.agreed.keys()).collect();
        for name in names {
            if self.has_other_metadata(name) && before.has_other_metadata(name) {
                deviation.outdated_topics.push(name.clone());
            }
            let replicas = self.node.topics.get(name).and_then(|topic| topic.replicas);
            let may_lack_replica = replicas.is_some_and(|count| count < node_count);
            let mut is_short = false;
            let mut has_surplus = false;
            for (now, before) in self.ends(name).zip(before.ends(name)) {
                let (shown, agreed) = now;
                let (shown_before, agreed_before) = before;
                is_short |= shown < agreed.min(agreed_before) && !(shown == 0 && may_lack_replica);
                has_surplus |= agreed < shown.min(shown_before);
            }
            deviation.short_topics.extend(is_short.then(|| name.clone()));
            deviation.surplus_topics.extend(has_surplus.then(|| name.clone()));
        }
        deviation
    }
}

impl NodeDeviation {
    /// Orders the nodes by how unfit they are to be read from. It is 0 for a current node.
    pub fn severity(&self) -> usize {
        let topics =
            self.outdated_topics.len() + self.short_topics.len() + self.surplus_topics.len();
        topics + usize::from(self.has_other_leader)
    }

    /// The topics in which the node differs in any way.
    pub fn topics(&self) -> BTreeSet<&TopicName> {
        self.outdated_topics.iter().chain(&self.short_topics).chain(&self.surplus_topics).collect()
    }

    /// Whether the node's lookups of topics cannot be believed.
    pub fn has_old_metadata(&self) -> bool {
        self.has_other_leader || !self.outdated_topics.is_empty()
    }

    /// The most telling difference, in words that follow the node's address.
    pub fn describe(&self) -> Option<String> {
        let leader = "names another leader than the majority does";
        let outdated = |name| format!("has missed a change of topic {name}");
        let short = |name| format!("lacks messages of {name}");
        let surplus = |name| format!("has messages of {name} that the majority lacks");
        (self.has_other_leader.then(|| leader.to_owned()))
            .or_else(|| self.outdated_topics.first().map(outdated))
            .or_else(|| self.short_topics.first().map(short))
            .or_else(|| self.surplus_topics.first().map(surplus))
    }
}

/// Whether `node` has a message that `other` does not show yet.
pub(crate) fn is_ahead_somewhere(node: &NodeInventory, other: &NodeInventory) -> bool {
    node.topics.iter().any(|(name, topic)| {
        let same = other.topics.get(name).filter(|it| it.created_at == topic.created_at);
        same.is_some_and(|same| topic.ends.iter().zip(&same.ends).any(|(own, other)| own > other))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_needs_a_majority_and_stays_open_while_a_silent_node_could_decide_it() {
        for (logs, lacks_below, holds_from) in [
            (vec![20..30, 0..30, 0..30], 0, 0),
            (vec![20..30, 10..30, 0..30], 10, 10),
            (vec![20..30, 0..30], 0, 20),
            (vec![30..30, 30..30], 30, u64::MAX),
            (vec![20..30, 0..0], 0, u64::MAX),
        ] {
            assert_eq!(majority_start(logs, 3), AgreedStart::Counted { lacks_below, holds_from });
        }
    }

    #[test]
    fn an_end_needs_a_majority_of_the_replicas_and_not_of_the_nodes() {
        assert_eq!(committed_end(vec![90, 120, 100], 3, 0), Some(100));
        assert_eq!(committed_end(vec![120, 100], 3, 1), Some(120));
        assert_eq!(committed_end(vec![0, 0, 7], 1, 0), Some(7));
        assert_eq!(committed_end(vec![0, 0, 90, 100, 120], 3, 0), Some(100));
        assert_eq!(committed_end(vec![0, 90, 100], 3, 2), Some(100));
        assert_eq!(committed_end(vec![0, 0, 90], 3, 2), None);
    }

    #[test]
    fn fewer_replicas_than_a_majority_commit_in_groups_of_four_or_seven() {
        assert_eq!(committed_end(vec![5, 5, 9, 9], 4, 0), Some(9));
        assert_eq!(committed_end(vec![5, 5, 5, 5, 9, 9, 9], 7, 0), Some(9));
    }
}
