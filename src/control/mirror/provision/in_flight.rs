//! Tracks the requests of a provisioner that have not been answered yet. Each topic has at most
//! one.

use std::collections::BTreeMap;

use super::topic::{ProvisionStep, ProvisionedTopic};
use crate::iggy_client::admin::MAX_CALLERS;
use crate::time::Millis;

/// The most topics with a request in flight. Half of what the link can carry is left to the watcher
/// and to discovery.
const MAX_REQUESTS: usize = MAX_CALLERS / 2;
/// The most partitions that the creations in flight may have in all. A server creates them one
/// after another, and a new copy's mark waits behind them, although it has to follow at once.
const MAX_CREATED_PARTITIONS: u32 = 64;
/// A topic counts as at least this many partitions, because its creation has a cost of its own.
const MIN_PARTITIONS: u32 = 4;
/// The most creations in flight.
pub(super) const MAX_CREATED_TOPICS: usize = (MAX_CREATED_PARTITIONS / MIN_PARTITIONS) as usize;

/// The requests by the index of their topic.
#[derive(Default)]
pub(super) struct TopicRequests(BTreeMap<usize, TopicRequest>);

#[derive(Clone, Copy, Default)]
pub(super) struct TopicRequest {
    /// The request is the roster query, not the topic's step.
    pub is_roster: bool,
    /// It is the lookup that fixes where the topic's copy starts.
    pub is_first_sight: bool,
    /// The time under which the topic stood among the due ones.
    pub due_at: Option<Millis>,
    /// Its share of [`MAX_CREATED_PARTITIONS`].
    pub partitions: u32,
}

impl TopicRequests {
    pub fn has(&self, topic: &ProvisionedTopic) -> bool {
        self.0.contains_key(&topic.index)
    }

    pub fn is_full(&self) -> bool {
        self.0.len() >= MAX_REQUESTS
    }

    pub fn has_first_sights(&self) -> bool {
        self.0.values().any(|request| request.is_first_sight)
    }

    /// The share of [`MAX_CREATED_PARTITIONS`] that the topic's step takes, if that much is free.
    pub fn room_for(&self, topic: &ProvisionedTopic) -> Option<u32> {
        let wanted = match topic.step {
            ProvisionStep::CreateTopic | ProvisionStep::CreateUpstreamTopic => {
                let count = topic.upstream.as_ref().map_or(1, |info| info.partitions_count);
                count.clamp(MIN_PARTITIONS, MAX_CREATED_PARTITIONS)
            }
            // Behind other changes, it could take effect later than the settle time after a lost
            // connection, and so be done twice.
            ProvisionStep::Grow { .. } => MAX_CREATED_PARTITIONS,
            _ => return Some(0),
        };
        let used: u32 = self.0.values().map(|request| request.partitions).sum();
        (used + wanted <= MAX_CREATED_PARTITIONS).then_some(wanted)
    }

    pub fn insert(&mut self, topic: &ProvisionedTopic, request: TopicRequest) {
        let earlier = self.0.insert(topic.index, request);
        assert!(earlier.is_none(), "a topic has one request at a time");
    }

    pub fn remove(&mut self, topic: &ProvisionedTopic) -> Option<TopicRequest> {
        self.0.remove(&topic.index)
    }
}
