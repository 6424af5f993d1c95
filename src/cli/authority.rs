//! Finds the node of a cluster whose end offset can be trusted: the partition's primary if a
//! server names it, or else the node with the highest end among a majority. The rules are those of
//! a running feed, see [`crate::shard::cluster::quorum`] and [`crate::shard::cluster::nodes`].

use std::collections::BTreeMap;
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
#[derive(Clone, Copy)]
pub(super) struct AuthoritySearch<'a> {
    pub nodes: &'a Nodes,
    /// A configured address that has answered.
    pub start: Option<&'a Place>,
    pub topic: &'a TopicName,
    pub partition: u32,
    /// The topic's creation time as a configured address shows it.
    pub created_at: u64,
}

/// One connection to each node, shared by the searches for all partitions.
pub(super) struct NodeLinks {
    cluster: Arc<ClusterPlan>,
    resolver: Rc<Resolver>,
    links: BTreeMap<Arc<str>, Link>,
    /// With the cause. These nodes are dialled again only after a search has failed.
    unreachable: BTreeMap<Arc<str>, String>,
}

impl NodeLinks {
    pub fn new(cluster: Arc<ClusterPlan>, resolver: Rc<Resolver>) -> NodeLinks {
        NodeLinks { cluster, resolver, links: BTreeMap::new(), unreachable: BTreeMap::new() }
    }

    pub fn link(&mut self, node: &Arc<str>) -> &mut Link {
        let new = || Link::to(self.cluster.clone(), self.resolver.clone(), Some(node.clone()));
        self.links.entry(node.clone()).or_insert_with(new)
    }

    pub async fn close(&mut self) {
        for link in self.links.values_mut() {
            link.close().await;
        }
    }

    /// The address of the node to read the partition at.
    pub async fn authority(&mut self, search: AuthoritySearch<'_>) -> Result<Arc<str>, String> {
        match self.primary(search).await {
            Some(primary) => Ok(primary),
            None => self.highest(search).await.inspect_err(|_| self.unreachable.clear()),
        }
    }

    /// Follows redirects from the start. The primary must belong to this cluster and name itself.
    async fn primary(&mut self, search: AuthoritySearch<'_>) -> Option<Arc<str>> {
        let TopicName { stream, topic } = search.topic.clone();
        let request = Request::Primary { stream, topic, partition: search.partition };
        let mut asked = search.start?.address.clone();
        for _ in 0..=MOST_HOPS {
            let link = self.link(&asked);
            let Ok(Reply::Primary(node)) = link.ask(&request).await else { break };
            let place = link.place()?;
            let address = search.nodes.locate(&node, place)?;
            if place.is(&address) {
                return Some(asked);
            }
            self.end_at(&address, search).await.ok()?;
            asked = address;
        }
        None
    }

    /// The node with the highest end, once a majority has answered.
    async fn highest(&mut self, search: AuthoritySearch<'_>) -> Result<Arc<str>, String> {
        let AuthoritySearch { nodes, topic, partition, .. } = search;
        let (mut heard, mut silent) = (Heard::default(), String::new());
        for Voters { addresses, .. } in nodes.voters() {
            let mut shown = Vec::new();
            silent.clear();
            for address in addresses {
                let end = self.end_at(&address, search).await;
                let peer = self.link(&address).place().map_or(&address, |it| &it.peer).clone();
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

    /// Where the partition ends at this node, or why the node has no vote.
    async fn end_at(&mut self, node: &Arc<str>, of: AuthoritySearch<'_>) -> Result<u64, String> {
        let mut query = EndOffsetQuery::new(of.topic, of.partition, of.created_at);
        loop {
            if let Some(why) = self.unreachable.get(node) {
                return Err(why.clone());
            }
            let reply = match self.link(node).ask(&query.request()).await {
                Ok(reply) => Ok(reply),
                Err(RequestError::Failed(failure)) => Err(failure),
                Err(RequestError::Unreachable(error)) => {
                    self.unreachable.insert(node.clone(), error.to_string());
                    continue;
                }
            };
            if let Some(end) = query.answered(&reply) {
                return end.map_err(|why| why.to_string());
            }
        }
    }
}
