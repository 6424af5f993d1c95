//! Finds the node of a cluster that can be trusted for a partition's end offset, since a replica
//! may lag behind.
//!
//! That node is the partition's primary (its leader) if a server names one. Otherwise it is the
//! node with the highest end offset among a majority of the nodes. A running mirror follows the
//! same rules, which are in [`crate::shard::cluster::quorum`] and [`crate::shard::cluster::nodes`].

use std::sync::Arc;

use super::{AdminClient, AdminError, ClusterAdmin, side_by_side};
use crate::batch::TopicName;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::{Reply, Request};
use crate::shard::cluster::nodes::{Heard, MOST_HOPS, Nodes, Voters};
use crate::shard::cluster::quorum::{self, EndOffsetQuery, Shown};
use crate::shard::event::{CallError, Place};

/// The search for the node at which one partition should be read.
pub(super) struct AuthoritySearch<'a> {
    pub client: &'a AdminClient,
    pub nodes: &'a Nodes,
    pub topic: &'a TopicName,
    pub partition: u32,
    /// The topic's creation time, as one of the configured addresses reports it. A node that
    /// reports another time has a different topic of the same name.
    pub created_at: u64,
}

impl AuthoritySearch<'_> {
    /// Returns the address of the node at which the partition should be read.
    pub async fn run(&self) -> Result<Arc<str>, AdminError> {
        if let Some(primary) = self.primary().await {
            return Ok(primary);
        }
        self.highest().await.map_err(|why| {
            self.client.unreachable_nodes.borrow_mut().clear();
            AdminError::unavailable(self.client.key(), why)
        })
    }

    /// Finds the partition's primary by following redirects, starting at a configured address. A
    /// node is accepted only if it belongs to this cluster and names itself as the primary.
    async fn primary(&self) -> Option<Arc<str>> {
        let TopicName { stream, topic } = self.topic.clone();
        let call = Call::Plain(Request::Primary { stream, topic, partition: self.partition });
        let mut asked = self.client.link.place()?.address;
        for _ in 0..=MOST_HOPS {
            let link = self.client.node_link(&asked);
            let Ok(Reply::Primary(node)) = link.call(&call).await.map(Answer::into_reply) else {
                break;
            };
            let place = link.place()?;
            let address = self.nodes.locate(&node, &place)?;
            if place.is(&address) {
                return Some(asked);
            }
            self.end_at(&address).await.ok()?;
            asked = address;
        }
        None
    }

    /// Asks the nodes for their end offsets, and returns the node with the highest. Fails unless a
    /// majority of the nodes has answered.
    async fn highest(&self) -> Result<Arc<str>, String> {
        let AuthoritySearch { client, nodes, topic, partition, .. } = *self;
        let mut heard = Heard::default();
        let mut silent = String::new();
        for Voters { addresses, .. } in nodes.voters() {
            let ends = side_by_side(&addresses, async |address| self.end_at(address).await).await;
            let mut shown = Vec::new();
            silent.clear();
            for (address, end) in addresses.into_iter().zip(ends) {
                let place = client.node_link(&address).place();
                let peer = place.map_or_else(|| address.clone(), |place| place.peer);
                match end {
                    Ok(end) => shown.push(Shown { place: Place { address, peer }, end }),
                    Err(why) => silent.push_str(&format!("; {address}: {why}")),
                }
            }
            heard = heard.max(quorum::heard(nodes, None, &shown));
            let is_majority = heard.nodes >= nodes.majority();
            if let Some(highest) = quorum::highest(&shown).filter(|_| is_majority) {
                return Ok(highest.place.address.clone());
            }
        }
        Err(format!("{topic} partition {partition}: {}", nodes.too_few(heard, &silent)))
    }

    /// Returns the partition's end offset at this node, or the reason why the node does not count
    /// towards the majority.
    async fn end_at(&self, node: &Arc<str>) -> Result<u64, String> {
        let unreachable = &self.client.unreachable_nodes;
        let link = self.client.node_link(node);
        let mut query = EndOffsetQuery::new(self.topic, self.partition, self.created_at);
        loop {
            if let Some(why) = unreachable.borrow().get(node) {
                return Err(why.clone());
            }
            let reply = match link.call(&Call::Plain(query.request())).await {
                Ok(answer) => Ok(answer.into_reply()),
                Err(CallError::Failed(failure)) => Err(failure),
                Err(CallError::Unreachable(error)) => {
                    unreachable.borrow_mut().insert(node.clone(), error.to_string());
                    continue;
                }
            };
            if let Some(end) = query.answered(&reply) {
                return end.map_err(|why| why.to_string());
            }
        }
    }
}
