//! Finds and remembers which node of the destination cluster accepts each write of a routed feed.
//!
//! Each partition has its own leader, and topics are created at the metadata leader. A write that a
//! node refuses as "not accepted" was not executed, so it can be repeated at any node. When a node
//! keeps refusing the writes of a [`WriteTarget`], they move to the next node, and stay at the
//! first that accepts them.
//!
//! An advertised address may lead to another cluster. A node that is not in the configuration
//! therefore gets no send until it has passed a *probe*: a lookup of one of the feed's topics must
//! return the expected creation time.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::node_conns::{ConnChoice, NodeConns};
use super::nodes::Nodes;
use super::quarantine::NodeQuarantine;
use super::quorum;
use super::rotation::{Dialer, Rotation};
use crate::batch::TopicName;
use crate::fanout::producer::Token;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::shard::event::{ConnId, Failure};
use crate::shard::pipeline::conns::{MAX_TOPIC_REPLY_BYTES, topic_lookup_request};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::shard::snapshot::ForeignNode;

/// The writes that share a leader: the sends of one partition queue, or all topic creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WriteTarget {
    Queue(u32),
    Metadata,
}

impl WriteTarget {
    fn of(token: Token) -> WriteTarget {
        match token {
            Token::Send(queue) => WriteTarget::Queue(queue.number()),
            Token::Ensure(_) => WriteTarget::Metadata,
        }
    }
}

#[derive(Debug, Default)]
struct KnownLeader {
    node: Option<Arc<str>>,
    rotation: Rotation,
}

/// The topic that a node must show to prove that it belongs to the cluster.
#[derive(Debug)]
struct NodeProbe {
    topic: TopicName,
    /// The expected creation time of the topic, in microseconds.
    created_at: u64,
    passed: bool,
}

/// The leaders that one feed has found, and the connections to them.
#[derive(Debug)]
pub(crate) struct LeaderCache {
    pub dialer: Dialer,
    /// The leader of each target that a node has refused at some time. All other targets use a
    /// configured address.
    leaders: BTreeMap<WriteTarget, KnownLeader>,
    conns: BTreeMap<Arc<str>, NodeConns>,
    probes: BTreeMap<Arc<str>, NodeProbe>,
    quarantine: NodeQuarantine,
}

impl LeaderCache {
    pub fn new(dialer: Dialer) -> LeaderCache {
        LeaderCache {
            dialer,
            leaders: BTreeMap::new(),
            conns: BTreeMap::new(),
            probes: BTreeMap::new(),
            quarantine: NodeQuarantine::default(),
        }
    }

    /// The connections to the leader for this request, if one was found.
    pub fn conns(&self, token: Token) -> Option<&NodeConns> {
        let node = self.leaders.get(&WriteTarget::of(token))?.node.as_ref()?;
        self.conns.get(node)
    }

    /// Picks one of the connections to the leader for this request, if a leader was found. See
    /// [`NodeConns::pick`].
    pub fn pick(&mut self, ctx: &mut Ctx<'_>, token: Token, wanted: ConnChoice) -> Option<ConnId> {
        let node = self.leaders.get(&WriteTarget::of(token))?.node.as_ref()?;
        self.conns.get_mut(node)?.pick(ctx, &self.dialer, wanted)
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId) {
        self.conns.values_mut().for_each(|conns| conns.handle_down(ctx, &self.dialer, conn));
    }

    /// The connections to all leaders.
    pub fn all(&self) -> impl Iterator<Item = ConnId> {
        self.conns.values().flat_map(NodeConns::all)
    }

    /// Whether the node of this connection is configured or has passed its probe.
    pub fn trusts(&self, ctx: &Ctx<'_>, conn: ConnId) -> bool {
        let unconfigured = ctx.conns.slot(conn).guest();
        unconfigured.is_none_or(|node| self.probes.get(node).is_some_and(|probe| probe.passed))
    }

    /// Whether the cluster has several nodes, or their number is still unknown. The first call on
    /// each connection requests the list of nodes.
    pub fn may_have_several(&self, ctx: &mut Ctx<'_>, conn: ConnId) -> bool {
        if ctx.conns.takes_roster(conn) {
            self.request(ctx, conn, Request::ClusterMetadata, RequestPurpose::Roster);
        }
        ctx.conns.nodes(conn).is_none_or(Nodes::are_several)
    }

    /// Learns from a reply whether its node is the leader. Returns a line for the log if the writes
    /// move to another node.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        token: Token,
        reply: &Result<Reply, Failure>,
    ) -> Option<String> {
        let target = WriteTarget::of(token);
        match reply {
            // Every node answers reads, so their success says nothing about the leader.
            Ok(Reply::Topic(_) | Reply::Options(_) | Reply::Polled(_)) => {}
            Ok(_) => self.leaders.get_mut(&target)?.rotation = Rotation::default(),
            Err(Failure::Refused(ServerError::NOT_ACCEPTED)) => {
                return self.handle_refusal(ctx, conn, target);
            }
            Err(_) => {}
        }
        None
    }

    fn handle_refusal(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        target: WriteTarget,
    ) -> Option<String> {
        if ctx.conns.takes_roster(conn) {
            self.request(ctx, conn, Request::ClusterMetadata, RequestPurpose::Roster);
        }
        let leader = self.leaders.entry(target).or_default();
        if !leader.rotation.handle_refusal(ctx.now.mono) {
            return None;
        }
        let can_reach = |node: &_| self.dialer.can_reach(ctx, &self.quarantine, node);
        let node = leader.rotation.next_node(ctx, conn, can_reach)?;
        leader.node = Some(node.clone());
        let here = ctx.conns.slot(conn).address().to_owned();
        let open = || NodeConns::new(ctx, &self.dialer, Some(node.clone()));
        self.conns.entry(node.clone()).or_insert_with(open);
        self.release_unused(ctx);
        let what = if target == WriteTarget::Metadata { "new topics" } else { "sends" };
        Some(format!("{here} does not accept {what} (58): trying {node}"))
    }

    /// Probes each connected leader that is not configured. `known_topic` returns a topic and its
    /// creation time, if possible that of the given partition queue.
    pub fn probe_nodes(
        &mut self,
        ctx: &mut Ctx<'_>,
        known_topic: impl Fn(Option<u32>) -> Option<(TopicName, u64)>,
    ) {
        // After a reconnect, another server may answer at the same address.
        let is_up = |conns: &NodeConns| conns.any_up(ctx).is_some();
        self.probes.retain(|node, _| self.conns.get(node).is_some_and(is_up));
        for (node, conns) in &self.conns {
            let conn = conns.any_up(ctx).filter(|conn| ctx.conns.slot(*conn).guest().is_some());
            let Some(conn) = conn.filter(|_| !self.probes.contains_key(node)) else { continue };
            let queue = self.leaders.iter().find_map(|(target, leader)| match target {
                WriteTarget::Queue(queue) if leader.node.as_ref() == Some(node) => Some(*queue),
                _ => None,
            });
            if let Some((topic, created_at)) = known_topic(queue) {
                self.request(ctx, conn, topic_lookup_request(&topic), RequestPurpose::VerifyNode);
                self.probes.insert(node.clone(), NodeProbe { topic, created_at, passed: false });
            }
        }
    }

    /// Handles the reply to a probe. If the node belongs to another cluster, it is quarantined and
    /// returned.
    pub fn handle_probe(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        reply: Result<Reply, Failure>,
    ) -> Option<ForeignNode> {
        let address = ctx.conns.slot(conn).guest()?.clone();
        let probe = self.probes.remove(&address)?;
        // A failed probe proves nothing and is repeated.
        let Ok(Reply::Topic(info)) = reply else { return None };
        let Some(why) = quorum::stranger(info.as_ref(), &probe.topic, probe.created_at) else {
            self.quarantine.remove(&address);
            self.probes.insert(address, NodeProbe { passed: true, ..probe });
            return None;
        };
        self.quarantine.insert(&address, why.clone(), ctx.now.mono);
        for leader in self.leaders.values_mut() {
            leader.node.take_if(|node| *node == address);
        }
        self.release_unused(ctx);
        Some(ForeignNode { address, why })
    }

    fn release_unused(&mut self, ctx: &mut Ctx<'_>) {
        let leads =
            |node: &_| self.leaders.values().any(|leader| leader.node.as_ref() == Some(node));
        for conn in
            self.conns.extract_if(.., |node, _| !leads(node)).flat_map(|(_, conns)| conns.all())
        {
            ctx.conns.release_slot(self.dialer.feed, conn, ctx.outputs);
        }
    }

    fn request(&self, ctx: &mut Ctx<'_>, conn: ConnId, request: Request, purpose: RequestPurpose) {
        let waiter = RequestOrigin { feed: self.dialer.feed, feed_attempt_number: 0, purpose };
        ctx.conns.send_request(conn, request, MAX_TOPIC_REPLY_BYTES, waiter, ctx.outputs);
    }
}
