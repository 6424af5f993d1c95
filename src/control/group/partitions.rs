//! Decides when a partition of a shared mirror gets its feed: once this member owns it in etcd, and
//! the provisioner has also found it on both clusters.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::TopicPlan;
use crate::control::mirror::provision::NewFeed;
use crate::coordination::{Record, Unit};

pub(in crate::control) type PartitionKey = (TopicPlan, u32);

#[derive(Default)]
pub(in crate::control) struct OwnedPartitions {
    found: BTreeMap<PartitionKey, NewFeed>,
    /// The owned partitions without a feed.
    waiting: BTreeMap<PartitionKey, Box<Record>>,
    /// The partitions that were found or claimed since the last [`OwnedPartitions::take_changed`].
    changed: BTreeSet<PartitionKey>,
}

/// What a change of a partition that this member owns leads to.
pub(in crate::control) enum PartitionChange {
    Start(TopicPlan, Box<NewFeed>, Box<Record>),
    /// Another member has found it first.
    LookUp(PartitionKey),
}

pub(in crate::control) fn partition_of(unit: &Unit) -> Option<PartitionKey> {
    let (upstream, downstream) = unit.topic.clone()?;
    Some((TopicPlan { upstream, downstream }, unit.partition?))
}

impl OwnedPartitions {
    pub fn handle_found(&mut self, topic: TopicPlan, feed: NewFeed) {
        let partition = (topic, feed.partition);
        self.changed.insert(partition.clone());
        self.found.insert(partition, NewFeed { saved: None, ..feed });
    }

    pub fn handle_claimed(&mut self, partition: PartitionKey, record: Box<Record>) {
        self.changed.insert(partition.clone());
        self.waiting.insert(partition, record);
    }

    /// Returns the index of the partition's topic, unless the partition has had no feed.
    pub fn release(&mut self, partition: &PartitionKey) -> Option<usize> {
        let has_waited = self.waiting.remove(partition).is_some();
        self.found.get(partition).filter(|_| !has_waited).map(|feed| feed.topic)
    }

    /// The owned partitions that the provisioner has not found.
    pub fn unfound(&self) -> impl Iterator<Item = (&PartitionKey, &Record)> {
        let unfound =
            self.waiting.iter().filter(|(partition, _)| !self.found.contains_key(partition));
        unfound.map(|(partition, record)| (partition, &**record))
    }

    pub fn forget_topic(&mut self, topic: &TopicPlan) {
        self.found.retain(|(name, _), _| name != topic);
    }

    /// A partition whose topic `is_forgotten` waits until it is found in a new topic.
    pub fn take_changed(
        &mut self,
        is_forgotten: impl Fn(&TopicPlan) -> bool,
    ) -> Vec<PartitionChange> {
        let change = |partition: PartitionKey| {
            let Some(found) = self.found.get(&partition).filter(|_| !is_forgotten(&partition.0))
            else {
                return self
                    .waiting
                    .contains_key(&partition)
                    .then_some(PartitionChange::LookUp(partition));
            };
            let record = self.waiting.remove(&partition)?;
            let saved = record.entry().cloned();
            let start = record.control.starts.values().next().and_then(|start| start.found);
            let first_count = saved.as_ref().and_then(|entry| entry.first_count);
            let first_count = first_count.or(start.map(|(_, count)| count));
            let first_count = first_count.unwrap_or(found.first_count);
            // The record may be from a newer destination topic, or the lookup from an older one.
            let downstream_created_at =
                saved.as_ref().map_or(found.downstream_created_at, |it| it.downstream_created_at);
            let upstream_created_at =
                saved.as_ref().map_or(found.upstream_created_at, |it| it.upstream_created_at);
            let feed = NewFeed {
                saved,
                first_count,
                upstream_created_at,
                downstream_created_at,
                ..found.clone()
            };
            Some(PartitionChange::Start(partition.0, Box::new(feed), record))
        };
        std::mem::take(&mut self.changed).into_iter().filter_map(change).collect()
    }
}
