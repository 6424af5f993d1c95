//! Gives each node of a cluster a state of its own, where that differs from the cluster's.
//!
//! A follower that keeps up shows the cluster's logs up to its own commit point. A node that no
//! longer follows has a [`Replica`], which takes the place of the cluster's state for the duration
//! of each of its requests. The handlers of requests therefore know nothing of replicas.
//!
//! Users and sessions are always shared. A node that is cut off thus accepts logins, which a real
//! one cannot commit. That is the harder case for a client, because dialling again does not help.

use std::mem::{replace, swap};

use iggy_binary_protocol::codes;

use super::answer::{Answer, Call};
use super::catalog::{Slots, Stream};
use super::core::{Core, Effect, Inbound, LOGOUT, NON_REPLICATED, REGISTER, SEND};
use super::messages::Target;
use super::nodes::{NOT_ACCEPTED, Nodes};

/// The requests whose replies have counters or the ends of partitions.
const LOOKUPS: [u32; 4] = [
    codes::GET_STREAMS_CODE,
    codes::GET_STREAM_CODE,
    codes::GET_TOPICS_CODE,
    codes::GET_TOPIC_CODE,
];

/// The metadata, logs and consumer offsets of a node that no longer follows its cluster.
#[derive(Debug)]
pub(super) struct Replica {
    streams: Slots<Stream>,
    /// The roles that the node knew when it was cut off. `None` if it still hears of elections.
    roles: Option<Nodes>,
}

impl Core {
    /// See [`Control::cut_off`](super::Control::cut_off).
    pub(crate) fn cut_off(&mut self, node: usize, now: u64) {
        let roles = self.nodes.frozen_at(now);
        self.replica(node, now).roles.get_or_insert(roles);
        self.replace_lost_roles();
    }

    /// Stops the node's replication, and returns its state for the caller to change. The node gives
    /// up its roles, and knows who has them.
    #[cfg(test)]
    pub(crate) fn stall(&mut self, node: usize, now: u64) -> &mut Slots<Stream> {
        self.replica(node, now);
        self.replace_lost_roles();
        &mut self.replica(node, now).streams
    }

    /// The node follows the cluster again, and has caught up at once.
    pub(crate) fn rejoin(&mut self, node: usize) {
        if self.replicas.remove(&node).is_some() {
            self.replace_lost_roles();
        }
    }

    /// The nodes that are neither cut off nor stalled.
    pub(crate) fn healthy_nodes(&self) -> Vec<usize> {
        (0..self.nodes.count()).filter(|node| !self.replicas.contains_key(node)).collect()
    }

    fn replica(&mut self, node: usize, now: u64) -> &mut Replica {
        let streams = self.committed_at(node, now);
        self.replicas.entry(node).or_insert(Replica { streams, roles: None })
    }

    fn replace_lost_roles(&mut self) {
        let healthy = self.healthy_nodes();
        self.nodes.elect_among(&healthy);
    }

    /// The cluster's state without the messages that the node does not have or show yet.
    fn committed_at(&self, node: usize, now: u64) -> Slots<Stream> {
        let mut streams = self.streams.clone();
        for topic in streams.values_mut().flat_map(|stream| stream.topics.values_mut()) {
            let factor = topic.options.replication_factor();
            for (id, partition) in (0..).zip(&mut topic.partitions) {
                let log = &mut partition.log;
                if self.nodes.members(id, factor).contains(&node) {
                    log.lose_tail(self.nodes.hidden_messages(id, node, log, now));
                } else {
                    log.clear();
                }
            }
        }
        streams
    }

    /// Whether a node that follows the cluster lacks any of its messages.
    fn lacks_messages(&self, node: usize, now: u64) -> bool {
        let mut topics = self.streams.iter().flat_map(|(_, _, stream)| stream.topics.iter());
        topics.any(|(_, _, topic)| {
            let mut logs = (0..).zip(topic.partitions.iter().map(|partition| &partition.log));
            topic.options.replication_factor().is_some_and(|count| count < self.nodes.count())
                || logs.any(|(id, log)| self.nodes.hidden_messages(id, node, log, now) > 0)
        })
    }

    /// How many messages at the end of a partition a poll of 0.9 does not find at its node.
    pub(super) fn hidden_from_poll(&self, call: &Call, target: Target) -> u64 {
        let node = self.node_of(call.connection);
        let topic = self.topic(target.stream, target.topic);
        match topic.and_then(|topic| topic.partition(target.partition)) {
            Some(found) if !self.replicas.contains_key(&node) => {
                self.nodes.hidden_messages(target.partition, node, &found.log, call.now)
            }
            _ => 0,
        }
    }

    /// Handles a request with the state of the node that has received it.
    pub(super) fn handle_at_node(
        &mut self,
        connection: u64,
        inbound: Inbound,
        now: u64,
    ) -> Vec<Effect> {
        let node = self.node_of(connection);
        let head = inbound.head;
        let is_lookup = head.operation == NON_REPLICATED && LOOKUPS.contains(&head.code);
        let handle = |core: &mut Core| core.handle_request(connection, inbound, now);
        // A session that ends must leave the groups of the cluster, not those of a copy.
        self.expire_leases(now);
        if matches!(head.operation, REGISTER | LOGOUT) {
            return handle(self);
        }
        if is_lookup && !self.replicas.contains_key(&node) && self.lacks_messages(node, now) {
            let shown = self.committed_at(node, now);
            let complete = replace(&mut self.streams, shown);
            let effects = handle(self);
            self.streams = complete;
            return effects;
        }
        self.with_replica_of(connection, handle)
    }

    /// Runs `act` on the replica of the connection's node, or on the cluster if it has none.
    pub(super) fn with_replica_of<T>(
        &mut self,
        connection: u64,
        act: impl FnOnce(&mut Core) -> T,
    ) -> T {
        if self.replicas.is_empty() {
            return act(self);
        }
        let node = self.node_of(connection);
        self.swap_replica(node);
        let result = act(self);
        self.swap_replica(node);
        result
    }

    fn swap_replica(&mut self, node: usize) {
        let Some(replica) = self.replicas.get_mut(&node) else { return };
        swap(&mut self.streams, &mut replica.streams);
        if let Some(roles) = &mut replica.roles {
            swap(&mut self.nodes, roles);
        }
    }

    /// The answer to a write at a node that is cut off, and that would otherwise accept it. The
    /// node waits for its peers, so the client hears nothing.
    pub(super) fn uncommitted_write(&self, call: &Call, target: Option<Target>) -> Option<Answer> {
        if !self.nodes.is_frozen() || call.head.operation == NON_REPLICATED {
            return None;
        }
        let node = self.node_of(call.connection);
        if call.head.operation < SEND {
            return self.nodes.is_leader(node).then_some(Answer::Silence);
        }
        if self.speaks_0_10() && self.nodes.has_lost_contact(call.now) {
            return Some(Answer::Denied(NOT_ACCEPTED));
        }
        let is_primary = match target {
            Some(target) => self.nodes.primary_of(target.partition) == Some(node),
            None => self.nodes.is_any_primary(node),
        };
        is_primary.then_some(Answer::Silence)
    }
}
