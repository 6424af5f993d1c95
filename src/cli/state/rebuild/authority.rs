//! Finds the node of the destination whose end offset can be trusted: the partition's primary if a
//! server names it, or else the node with the highest end among a majority. The rules are those of
//! a running feed, see [`crate::shard::cluster::quorum`] and [`crate::shard::cluster::nodes`].

use std::rc::Rc;
use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::ClusterPlan;
use crate::iggy_wire::{Reply, Request};
use crate::shard::cluster::nodes::{Heard, MOST_HOPS, Nodes, Voters};
use crate::shard::cluster::quorum::{self, EndOffsetQuery, Shown};
use crate::shard::driver::link::Link;
use crate::shard::driver::resolve::Resolver;
use crate::shard::event::{Place, RequestError};

/// The search for one partition.
pub(super) struct AuthoritySearch<'a> {
    pub cluster: &'a Arc<ClusterPlan>,
    pub resolver: &'a Rc<Resolver>,
    pub nodes: &'a Nodes,
    pub topic: &'a TopicName,
    pub partition: u32,
    /// The topic's creation time as a configured address shows it.
    pub created_at: u64,
}

impl AuthoritySearch<'_> {
    fn link(&self, node: &Arc<str>) -> Link {
        Link::to(self.cluster.clone(), self.resolver.clone(), Some(node.clone()))
    }

    /// Follows redirects from `start`. The primary must belong to this cluster and name itself.
    pub async fn primary(&self, start: Option<&Place>) -> Option<Link> {
        let TopicName { stream, topic } = self.topic.clone();
        let request = Request::Primary { stream, topic, partition: self.partition };
        let mut link = self.link(&start?.address);
        for _ in 0..=MOST_HOPS {
            let Ok(Reply::Primary(node)) = link.ask(&request).await else { break };
            let Some(place) = link.place() else { break };
            let Some(address) = self.nodes.locate(&node, place) else { break };
            if place.is(&address) {
                return Some(link);
            }
            link.close().await;
            link = self.link(&address);
            if self.end_at(&mut link).await.is_err() {
                break;
            }
        }
        link.close().await;
        None
    }

    /// The node with the highest end, once a majority has answered.
    pub async fn highest(&self) -> Result<Link, String> {
        let (mut heard, mut silent) = (Heard::default(), String::new());
        for Voters { addresses, .. } in self.nodes.voters() {
            let mut shown = Vec::new();
            silent.clear();
            for address in addresses {
                let mut link = self.link(&address);
                let end = self.end_at(&mut link).await;
                let peer = link.place().map_or(&address, |place| &place.peer).clone();
                link.close().await;
                match end {
                    Ok(end) => shown.push(Shown { place: Place { address, peer }, end }),
                    Err(why) => silent.push_str(&format!("; {address}: {why}")),
                }
            }
            heard = heard.max(quorum::heard(self.nodes, None, &shown));
            let is_majority = heard.nodes >= self.nodes.majority();
            if let Some(highest) = quorum::highest(&shown).filter(|_| is_majority) {
                return Ok(self.link(&highest.place.address));
            }
        }
        let why = self.nodes.too_few(heard, &silent);
        Err(format!("{} partition {}: {why}", self.topic, self.partition))
    }

    /// Where the partition ends at this node, or why the node has no vote.
    async fn end_at(&self, link: &mut Link) -> Result<u64, String> {
        let mut query = EndOffsetQuery::new(self.topic, self.partition, self.created_at);
        loop {
            let reply = match link.ask(&query.request()).await {
                Ok(reply) => Ok(reply),
                Err(RequestError::Failed(failure)) => Err(failure),
                Err(RequestError::Unreachable(error)) => return Err(error.to_string()),
            };
            if let Some(end) = query.answered(&reply) {
                return end.map_err(|why| why.to_string());
            }
        }
    }
}
