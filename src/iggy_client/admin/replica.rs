//! Chooses the node at which a command reads one partition.
//!
//! The comparison of the nodes says which of them can be believed, but even a healthy follower
//! learns of a commit a moment late. The choice therefore goes to the partition's primary if the
//! server names one, and otherwise to the node that shows the highest end offset now.

use std::sync::Arc;

use super::{AdminClient, side_by_side};
use crate::batch::TopicName;
use crate::iggy_client::cluster::nodes::{MOST_HOPS, address_of};
use crate::iggy_client::cluster::quorum::EndOffsetQuery;
use crate::iggy_client::cluster::view::{ClusterView, NodeHealth, NodeView, Quorum};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::{Reply, Request};

/// Which log is read if one node keeps messages that the majority does not show.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WantedLog {
    Agreed,
    Longest,
}

pub(super) struct ReplicaSearch<'a> {
    pub client: &'a AdminClient,
    pub topic: &'a TopicName,
    pub partition: u32,
    /// A node that reports another creation time has a different topic of the same name.
    pub created_at: u64,
    pub wanted: WantedLog,
}

impl ReplicaSearch<'_> {
    /// Returns `None` if the longest log is wanted, and too few nodes answer to find it.
    pub async fn run(&self, view: &ClusterView) -> Result<Option<Arc<str>>, CallError> {
        if let Some(primary) = self.find_primary(view).await? {
            return Ok(Some(primary));
        }
        if self.wanted == WantedLog::Longest && view.quorum != Quorum::Reached {
            return Ok(None);
        }
        let candidates = || view.nodes.iter().filter(|node| self.is_candidate(node));
        let ends = side_by_side(candidates(), async |node| self.end_at(&node.address).await).await;
        let ends: Vec<_> = ends.into_iter().collect::<Result<_, _>>()?;
        let addresses = candidates().map(|node| &node.address);
        let highest = addresses
            .zip(ends)
            .max_by_key(|(node, end)| (*end, view.in_use.as_ref() == Some(*node)));
        Ok(highest.map(|(node, _)| node).or(view.in_use.as_ref()).cloned())
    }

    fn is_candidate(&self, node: &NodeView) -> bool {
        let has_surplus = match &node.health {
            NodeHealth::Behind(deviation) => deviation.surplus_topics.contains(self.topic),
            _ => false,
        };
        is_usable_for(node, self.topic) && (self.wanted == WantedLog::Longest || !has_surplus)
    }

    /// Follows the redirects from the node in use to a node that names itself as the primary.
    async fn find_primary(&self, view: &ClusterView) -> Result<Option<Arc<str>>, CallError> {
        let TopicName { stream, topic } = self.topic.clone();
        let request = Request::Primary { stream, topic, partition: self.partition };
        let mut next = view.node_in_use();
        for _ in 0..=MOST_HOPS {
            let Some(NodeView { address: asked, place: Some(place), .. }) = next else { break };
            let Ok(Reply::Primary(named)) = self.ask(asked, request.clone()).await? else { break };
            let Some(address) = address_of(&named, place) else { break };
            // Nodes that advertise one address cannot be told apart by it.
            if self.client.nodes.get().is_some_and(|nodes| nodes.is_shared(&address)) {
                break;
            }
            if place.is(&address) {
                return Ok(Some(asked.clone()));
            }
            let mut usable = view.nodes.iter().filter(|node| is_usable_for(node, self.topic));
            next = usable.find(|node| node.place.as_ref().is_some_and(|it| it.is(&address)));
        }
        Ok(None)
    }

    /// Returns `None` if the node does not show the partition.
    async fn end_at(&self, node: &Arc<str>) -> Result<Option<u64>, CallError> {
        let mut query = EndOffsetQuery::new(self.topic, self.partition, self.created_at);
        loop {
            let reply = self.ask(node, query.request()).await?;
            if let Some(end) = query.answered(&reply) {
                return Ok(end.ok());
            }
        }
    }

    /// The outer error says that the node has fallen silent, so that the view is outdated.
    async fn ask(
        &self,
        node: &Arc<str>,
        request: Request,
    ) -> Result<Result<Reply, Failure>, CallError> {
        match self.client.node_link(node).call(&request).await {
            Err(error @ CallError::Failed(Failure::Lost | Failure::TimedOut)) => Err(error),
            Err(CallError::Failed(failure)) => Ok(Err(failure)),
            answer => answer.map(Ok),
        }
    }
}

/// Whether the node answers, and keeps up with its cluster's metadata. One that lacks messages of
/// the topic may still be the primary of another partition.
pub(super) fn is_usable_for(node: &NodeView, topic: &TopicName) -> bool {
    match &node.health {
        NodeHealth::Behind(it) => !it.has_other_leader && !it.outdated_topics.contains(topic),
        _ => node.answers(),
    }
}
