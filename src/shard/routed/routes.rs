//! Keeps the node that each kind of request of a routed feed goes to, and the connections to it.
//! [`send_choice`](crate::iggy_client::cluster::send_choice) chooses the nodes.
//!
//! A read goes to the same node as the writes that depend on it. A lookup thus shows a topic that
//! was just created, and `exactly_once` reads the log to which it appends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::probes::NodeProbes;
use crate::batch::TopicName;
use crate::fanout::producer::{FOLLOWER_PATIENCE, Token};
use crate::iggy_client::cluster::send_choice::{NodeWalk, WriteKind};
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::net::error::ConnFailure;
use crate::shard::cluster::dialer::Dialer;
use crate::shard::cluster::node_conns::{ConnChoice, NodeConns};
use crate::shard::pipeline::conns::{MAX_TOPIC_REPLY_BYTES, Reach, topic_lookup_request};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::status::report::ForeignNode;
use crate::time::Millis;

/// The least time before a failed request for the roster is repeated on the same connection.
const ROSTER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The writes that share a leader: the sends of one partition queue, or all topic creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriteTarget {
    Queue(u32),
    Metadata,
}

impl WriteTarget {
    fn kind(self) -> WriteKind {
        if self == WriteTarget::Metadata { WriteKind::Metadata } else { WriteKind::Send }
    }
}

/// Whether the node of a [`WriteTarget`] can take a request.
pub(super) enum RouteState {
    Open(ConnId),
    /// The node is connected, but has not shown yet that it belongs to the cluster.
    Unproven(ConnId),
    Dialling,
    /// The node cannot be reached. The next request goes to another one, if there is any.
    Broken,
}

/// A write that the cluster has refused or left unanswered.
pub(super) struct FailedWrite {
    target: WriteTarget,
    pub at: Millis,
    pub detail: String,
}

struct Route {
    node: Arc<str>,
    walk: NodeWalk,
    /// Whether the node has accepted the latest write.
    is_confirmed: bool,
}

pub(super) struct NodeRoutes {
    pub dialer: Dialer,
    /// Whether the cluster has several nodes, once a roster has arrived.
    pub has_several_nodes: Option<bool>,
    /// The latest failed write, until a write of its target is accepted.
    pub failed_write: Option<FailedWrite>,
    roster_due_at: Millis,
    routes: BTreeMap<WriteTarget, Route>,
    conns: BTreeMap<Arc<str>, NodeConns>,
    probes: NodeProbes,
    /// The outstanding requests that create a stream or a topic.
    creations: BTreeSet<Token>,
    last_creation_at: Option<Millis>,
}

impl NodeRoutes {
    pub fn new(dialer: Dialer) -> NodeRoutes {
        NodeRoutes {
            dialer,
            has_several_nodes: None,
            failed_write: None,
            roster_due_at: Millis(0),
            routes: BTreeMap::new(),
            conns: BTreeMap::new(),
            probes: NodeProbes::default(),
            creations: BTreeSet::new(),
            last_creation_at: None,
        }
    }

    /// Requests the roster once after each login of `conn`, and notes the number of nodes. A roster
    /// of several nodes also starts their comparison on the control thread.
    pub fn follow_roster(&mut self, ctx: &mut Ctx<'_>, conn: ConnId) {
        if let Some(nodes) = ctx.conns.nodes(conn) {
            self.has_several_nodes = Some(nodes.are_several());
        } else if ctx.now.mono >= self.roster_due_at && ctx.conns.takes_roster(conn) {
            self.roster_due_at = ctx.now.mono + ROSTER_RETRY_DELAY;
            self.request(ctx, conn, Request::ClusterMetadata, RequestPurpose::Roster);
        }
    }

    /// A connection that is up, and whose node belongs to the cluster.
    pub fn any_trusted_conn(&self, ctx: &Ctx<'_>) -> Option<ConnId> {
        let mut up = self.conns.values().filter_map(|conns| conns.any_up(ctx));
        up.find(|conn| self.trusts(ctx, *conn))
    }

    /// Picks a connection to the node of `target`. A new target begins at the best node.
    pub fn pick(
        &mut self,
        ctx: &mut Ctx<'_>,
        target: WriteTarget,
        wanted: ConnChoice,
    ) -> RouteState {
        let Some(Route { node, .. }) = self.routes.get(&target) else {
            let nodes = self.dialer.candidates(ctx, &self.probes.quarantine, target.kind());
            let Some(best) = nodes.into_iter().next() else { return RouteState::Broken };
            let route =
                Route { node: best.address, walk: NodeWalk::default(), is_confirmed: false };
            self.routes.insert(target, route);
            return self.pick(ctx, target, wanted);
        };
        match self.conns.get_mut(node) {
            Some(conns) => {
                if let Some(conn) = conns.pick(ctx, &self.dialer, wanted) {
                    return match self.trusts(ctx, conn) {
                        true => RouteState::Open(conn),
                        false => RouteState::Unproven(conn),
                    };
                }
                if conns.all().any(|conn| ctx.conns.reach(conn, ctx.now.mono) == Reach::Soon) {
                    return RouteState::Dialling;
                }
            }
            None if self.dialer.can_reach(ctx, &self.probes.quarantine, node) => {
                let conns = NodeConns::new(ctx, &self.dialer, Some(node.clone()));
                self.conns.insert(node.clone(), conns);
                return RouteState::Dialling;
            }
            None => {}
        }
        self.move_on(ctx, target);
        RouteState::Broken
    }

    /// Notes that the request with this token creates a stream or a topic.
    pub fn begin_creation(&mut self, token: Token) {
        self.creations.insert(token);
    }

    /// Whether a follower may still lack a topic that the feed has created.
    pub fn has_new_topic(&self, now: Millis) -> bool {
        self.last_creation_at.is_some_and(|at| now.since(at) < FOLLOWER_PATIENCE)
    }

    /// Learns from a reply whether its node leads. Returns a line for the log if the writes move to
    /// another node.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        token: Token,
        reply: &Result<Reply, Failure>,
    ) -> Option<String> {
        let target = match token {
            Token::Send(queue) => WriteTarget::Queue(queue.number()),
            Token::Ensure(_) if self.creations.remove(&token) => WriteTarget::Metadata,
            // Every node answers reads, so they say nothing about the leader.
            Token::Ensure(_) => return None,
        };
        match reply {
            Ok(_) => self.handle_accepted(ctx, conn, target),
            &Err(Failure::Refused(code)) if !(ServerError { code }).is_passing() => {
                self.failed_write.take_if(|failed| failed.target == target);
                if (ServerError { code }).is_exists() {
                    self.handle_accepted(ctx, conn, target);
                } else if (ServerError { code }).needs_lookup()
                    && (ctx.conns.is_doubted(conn, ctx.now.mono)
                        || !self.has_new_topic(ctx.now.mono))
                {
                    // A node that has returned empty lacks topics that the cluster has.
                    self.move_on(ctx, target);
                }
            }
            Err(failure) => return self.handle_failure(ctx, conn, target, failure),
        }
        None
    }

    fn handle_accepted(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, target: WriteTarget) {
        self.failed_write.take_if(|failed| failed.target == target);
        let Some(route) = self.routes.get_mut(&target) else { return };
        if target == WriteTarget::Metadata {
            self.last_creation_at = Some(ctx.now.mono);
        }
        if !std::mem::replace(&mut route.is_confirmed, true) {
            route.walk = NodeWalk::default();
            ctx.conns.handle_accepted_write(conn, target.kind());
        }
    }

    fn handle_failure(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        target: WriteTarget,
        failure: &Failure,
    ) -> Option<String> {
        let now = ctx.now.mono;
        let node = ctx.conns.slot(conn).node()?;
        let what = if target == WriteTarget::Metadata { "a new topic" } else { "a send" };
        let detail = format!("{node} has not accepted {what}: {failure}");
        self.failed_write = Some(FailedWrite { target, at: now, detail: detail.clone() });
        // Several creations may be in flight, and the first reply has moved them all.
        let route = self.routes.get_mut(&target).filter(|route| route.node == *node)?;
        route.is_confirmed = false;
        match failure {
            Failure::Refused(ServerError::NOT_ACCEPTED) if route.walk.handle_refusal(now) => {}
            Failure::TimedOut | Failure::Refused(ServerError::UNKNOWN_OUTCOME) => {
                ctx.conns.handle_unanswered_write(conn, now);
            }
            _ => return None,
        }
        self.move_on(ctx, target).map(|next| format!("{detail}; trying {next}"))
    }

    /// Moves `target` to the next node, and returns that node if there is one.
    fn move_on(&mut self, ctx: &Ctx<'_>, target: WriteTarget) -> Option<Arc<str>> {
        let route = self.routes.get_mut(&target)?;
        let nodes = self.dialer.candidates(ctx, &self.probes.quarantine, target.kind());
        route.node = route.walk.next_node(ctx.now.mono, &route.node, nodes)?;
        route.is_confirmed = false;
        Some(route.node.clone())
    }

    /// Leaves a node that has lost its last connection through a fault, or that is doubted.
    pub fn handle_conn_down(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        fault: Option<&ConnFailure>,
    ) {
        self.roster_due_at = Millis(0);
        let Some(node) = ctx.conns.slot(conn).node().cloned() else { return };
        let Some(conns) = self.conns.get_mut(&node) else { return };
        conns.handle_down(ctx, &self.dialer, conn);
        if conns.any_up(ctx).is_some() {
            return;
        }
        // After a reconnect, another server may answer at the same address.
        self.probes.forget(&node);
        if fault.is_some() || ctx.conns.is_doubted(conn, ctx.now.mono) {
            self.leave(ctx, &node);
        }
        let view = ctx.conns.clusters.view(&self.dialer.cluster.key);
        let is_lost = view.is_some_and(|view| view.has_lost(&node));
        if is_lost || fault.is_some_and(ConnFailure::is_dial_failure) {
            self.disconnect(ctx, &node);
        }
    }

    /// Continues the walks that are at `node`. Its other targets begin anew at their next request.
    fn leave(&mut self, ctx: &Ctx<'_>, node: &Arc<str>) {
        self.routes.retain(|_, route| route.node != *node || route.walk.is_refused());
        let walking = self.routes.iter().filter(|(_, route)| route.node == *node);
        for target in walking.map(|(target, _)| *target).collect::<Vec<_>>() {
            self.move_on(ctx, target);
        }
    }

    fn disconnect(&mut self, ctx: &mut Ctx<'_>, node: &Arc<str>) {
        for conn in self.conns.remove(node).iter().flat_map(NodeConns::all) {
            ctx.conns.release_slot(self.dialer.feed, conn, ctx.outputs);
        }
    }

    /// Whether the node of this connection is configured, has passed its probe, or is recognized by
    /// the comparison of the nodes.
    fn trusts(&self, ctx: &Ctx<'_>, conn: ConnId) -> bool {
        let Some(node) = ctx.conns.slot(conn).guest() else { return true };
        let view = || ctx.conns.clusters.view(&self.dialer.cluster.key);
        self.probes.has_passed(node) || view().is_some_and(|view| view.recognizes(node))
    }

    /// Asks the unproven node of `conn` for a known topic, unless it is being asked.
    pub fn probe(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, topic: &TopicName, created_at: u64) {
        if self.probes.begin(ctx, conn, topic, created_at) {
            self.request(ctx, conn, topic_lookup_request(topic), RequestPurpose::VerifyNode);
        }
    }

    /// Handles the reply to a probe, and returns the node if it belongs to another cluster. The
    /// next request then finds its route broken.
    pub fn handle_probe(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        reply: Result<Reply, Failure>,
    ) -> Option<ForeignNode> {
        let now = ctx.now.mono;
        let address = ctx.conns.slot(conn).guest()?;
        let foreign = self.probes.handle_reply(now, address, reply, self.has_new_topic(now))?;
        self.disconnect(ctx, &foreign.address);
        Some(foreign)
    }

    fn request(&self, ctx: &mut Ctx<'_>, conn: ConnId, request: Request, purpose: RequestPurpose) {
        let waiter = RequestOrigin { feed: self.dialer.feed, feed_attempt_number: 0, purpose };
        ctx.conns.send_request(conn, request, MAX_TOPIC_REPLY_BYTES, waiter, ctx.outputs);
    }
}
