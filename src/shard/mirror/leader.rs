//! Tracks the destination node that a mirror feed sends to, and moves the feed to other nodes.
//!
//! An address that a cluster advertises may lead to a different cluster from here. A node that is
//! not in the configuration must therefore show the same topic as a configured address does. If it
//! does not, the feed ignores its replies, quarantines it, and returns to the configured addresses.

use std::iter::once;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use super::checkpoint::MirrorCheckpoint;
use super::parts::{FeedTransition, Flow, retry_later};
use crate::batch::TopicName;
use crate::iggy_client::cluster::nodes::MOST_HOPS;
use crate::iggy_client::cluster::quorum;
use crate::iggy_client::cluster::send_choice::{Candidate, NodeWalk, WriteKind};
use crate::iggy_client::cluster::view::Quorum;
use crate::iggy_client::event::ConnId;
use crate::iggy_wire::TopicInfo;
use crate::net::error::{ConnFailure, Place};
use crate::shard::cluster::dialer::Dialer;
use crate::shard::cluster::quarantine::NodeQuarantine;
use crate::shard::pipeline::conns::Side;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

pub(crate) struct DestinationLeader {
    pub quarantine: NodeQuarantine,
    dialer: Dialer,
    topic: TopicName,
    conn: ConnId,
    walk: NodeWalk,
    /// The search for a node that can name the partition's primary.
    primary_query_walk: NodeWalk,
    /// The nodes that have refused a send since the latest ack.
    refusing_nodes: Vec<Place>,
    /// Whether the current connection has acked a send.
    has_acked_here: bool,
    /// Redirects that were followed since the latest resume finished.
    redirects_followed: u32,
    /// Whether the feed holds temporary connections to other nodes, to ask them for the partition's
    /// end offset or to write a dead letter.
    holds_other_node_conns: bool,
    /// Whether the next resume must begin at a configured address.
    must_use_configured_address: bool,
    /// The topic's creation time as a configured address last showed it.
    trusted_topic_created_at: Option<u64>,
}

impl DestinationLeader {
    pub fn new(dialer: Dialer, topic: TopicName, ctx: &mut Ctx<'_>) -> DestinationLeader {
        DestinationLeader {
            quarantine: NodeQuarantine::default(),
            conn: dialer.assign(ctx, None),
            dialer,
            topic,
            walk: NodeWalk::default(),
            primary_query_walk: NodeWalk::default(),
            refusing_nodes: Vec::new(),
            has_acked_here: false,
            redirects_followed: 0,
            holds_other_node_conns: false,
            must_use_configured_address: false,
            trusted_topic_created_at: None,
        }
    }

    pub fn conn(&self) -> ConnId {
        self.conn
    }

    pub fn trusted_topic_created_at(&self) -> Option<u64> {
        self.trusted_topic_created_at
    }

    pub fn can_reach(&self, ctx: &Ctx<'_>, node: &Arc<str>) -> bool {
        self.dialer.can_reach(ctx, &self.quarantine, node)
    }

    /// The nodes that the feed can try for a write, the best one first.
    pub fn candidates(&self, ctx: &Ctx<'_>, kind: WriteKind) -> Vec<Candidate> {
        self.dialer.candidates(ctx, &self.quarantine, kind)
    }

    /// Checks that the current node's view of the topic can be trusted.
    pub fn check_node_shows_same_topic(
        &mut self,
        ctx: &Ctx<'_>,
        checkpoint: &mut MirrorCheckpoint,
        name: &TopicName,
        info: Option<&TopicInfo>,
    ) -> Flow {
        let Some(node) = ctx.conns.slot(self.conn).guest() else {
            let created_at = info.map(|info| info.created_at);
            if std::mem::replace(&mut self.trusted_topic_created_at, created_at) != created_at {
                // The topic has changed. Nodes that were avoided for showing a different topic may
                // be right after all, so forget them.
                self.quarantine = NodeQuarantine::default();
            }
            return Continue(());
        };
        let why = match self.trusted_topic_created_at {
            Some(created_at) => quorum::stranger(info, name, created_at),
            None => Some("was reached before any configured address showed the topic".into()),
        };
        let Some(why) = why else {
            self.quarantine.remove(node);
            return Continue(());
        };
        checkpoint.record_error(format!("{node} {why}"));
        self.quarantine.insert(node, why, ctx.now.mono);
        Break(self.restart_at_configured())
    }

    /// Makes the next resume begin at a configured address.
    pub fn restart_at_configured(&mut self) -> FeedTransition {
        self.must_use_configured_address = true;
        FeedTransition::ResumeAgain
    }

    pub fn begin_resume(&mut self, ctx: &mut Ctx<'_>) {
        // A node that has returned empty shows no topic by which another one could be verified.
        let is_stranded = self.trusted_topic_created_at.is_none()
            && ctx.conns.is_doubted(self.conn, ctx.now.mono);
        if std::mem::take(&mut self.must_use_configured_address) || is_stranded {
            self.use_configured_address(ctx);
        }
    }

    /// Moves to another node after a failure, if the majority has left the current one behind.
    pub fn leave_lost_node(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_lost(ctx, ctx.conns.slot(self.conn).address())
            && let Some(node) = self.replace_doubted_node(ctx)
        {
            self.use_node(ctx, Some(&node));
        }
    }

    /// Whether the majority goes on without the node at `address`.
    pub fn is_lost(&self, ctx: &Ctx<'_>, address: &str) -> bool {
        self.keeps_lost_tail(ctx, address)
            || ctx
                .conns
                .clusters
                .view(&self.dialer.cluster.key)
                .is_some_and(|it| it.has_lost(address))
    }

    pub fn end_resume(&mut self) {
        self.primary_query_walk = NodeWalk::default();
        self.redirects_followed = 0;
    }

    fn use_configured_address(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.conns.slot(self.conn).node().is_some() {
            self.use_node(ctx, None);
        }
    }

    pub fn use_node(&mut self, ctx: &mut Ctx<'_>, node: Option<&Arc<str>>) {
        ctx.conns.release_slot(self.dialer.feed, self.conn, ctx.outputs);
        self.conn = self.dialer.assign(ctx, node);
        self.has_acked_here = false;
    }

    /// Claims the current connection for this feed, which has a large backlog and needs a TCP
    /// window of its own. If another feed has claimed it, this one moves to an unclaimed connection
    /// to the same server or to a new one, and has to resume there.
    pub fn claim_conn_for_backlog(&mut self, ctx: &mut Ctx<'_>) -> Flow {
        let feed = self.dialer.feed;
        let conns = &*ctx.conns;
        let now = ctx.now.mono;
        let own = conns.slot(self.conn);
        let others = conns.slots_of_source(&self.dialer.source, Side::Downstream).filter(|conn| {
            let slot = conns.slot(*conn);
            let is_same = slot.node() == own.node() && slot.place() == own.place();
            is_same && conns.is_up(*conn) && !slot.feeds.is_empty()
        });
        let moved_to = match ctx.send_claims.claim(now, feed, once(self.conn).chain(others)) {
            Some(conn) if conn == self.conn => None,
            Some(conn) => {
                ctx.conns.add_feed_to_slot(feed, conn);
                Some(conn)
            }
            None => {
                let node = own.node().cloned();
                let new = self.dialer.assign_unshared(ctx, node.as_ref());
                ctx.send_claims.claim(now, feed, new.into_iter());
                new
            }
        };
        let Some(conn) = moved_to else { return Continue(()) };
        ctx.conns.release_slot(feed, std::mem::replace(&mut self.conn, conn), ctx.outputs);
        ctx.request_turn_at(Some(now));
        Break(FeedTransition::ResumeAgain)
    }

    /// Follows a redirect to the node at `address`. If the nodes keep redirecting to each other,
    /// the feed waits instead, and `why` goes into its status.
    pub fn follow_redirect(
        &mut self,
        ctx: &Ctx<'_>,
        address: Arc<str>,
        why: &str,
    ) -> FeedTransition {
        if self.redirects_followed < MOST_HOPS {
            self.redirects_followed += 1;
            return FeedTransition::MoveToNode(address);
        }
        self.redirects_followed = 0;
        let here = ctx.conns.slot(self.conn).address();
        let detail = format!(
            "{here} was reached after {MOST_HOPS} redirects between nodes, and yet another node, \
             {address}, {why}"
        );
        FeedTransition::RetryLater(reason::NOT_ACCEPTED, detail)
    }

    pub fn is_refusing(&self) -> bool {
        self.walk.is_refused()
    }

    /// Whether some node has not been tried yet, so that refusals are no sign of a fault.
    pub fn is_in_first_lap(&self) -> bool {
        self.walk.is_in_first_lap()
    }

    /// Whether the node at `place` has refused a send, and none has accepted one for `settle`. That
    /// means nothing during an election, in which every node refuses.
    pub fn keeps_refusing(&self, ctx: &Ctx<'_>, place: &Place) -> bool {
        !self.is_electing(ctx)
            && self.walk.refused_for(ctx.now.mono) >= self.dialer.cluster.settle.among(true)
            && self.refusing_nodes.iter().any(|node| node.peer == place.peer)
    }

    /// Whether the cluster has no leader. Its followers then lack the latest commits.
    pub fn is_electing(&self, ctx: &Ctx<'_>) -> bool {
        let view = ctx.conns.clusters.view(&self.dialer.cluster.key);
        view.is_some_and(|view| view.leader_name.is_none())
    }

    /// Whether the node at `address` has kept messages of the topic that the cluster has lost.
    pub fn keeps_lost_tail(&self, ctx: &Ctx<'_>, address: &str) -> bool {
        let view = ctx.conns.clusters.view(&self.dialer.cluster.key);
        view.is_some_and(|view| view.keeps_lost_tail(address, &self.topic))
    }

    /// Makes the feed wait while its node has messages of the topic that the majority lacks. They
    /// may be a tail that the cluster has lost, and would then look like those of another writer.
    pub fn require_no_surplus(&self, ctx: &Ctx<'_>) -> Flow {
        let node = ctx.conns.slot(self.conn).address();
        let view = ctx.conns.clusters.view(&self.dialer.cluster.key);
        if !view.is_some_and(|view| view.has_surplus(node, &self.topic)) {
            return Continue(());
        }
        if let Some(other) = self.node_without_lost_tail(ctx) {
            return Break(FeedTransition::MoveToNode(other));
        }
        let detail = format!("{node} has messages of {} that the majority lacks", self.topic);
        retry_later(reason::DESTINATION_NOT_READY, detail)
    }

    /// Whether only a majority can tell where the partition ends after a lost reply.
    ///
    /// While no majority is known to answer, a primary of Iggy 0.9 is believed, because it refuses
    /// the next send if it has been deposed. On Iggy 0.10 the client would take that send on to the
    /// new primary, which may have its messages already.
    pub fn needs_majority_after_lost_reply(&self, ctx: &Ctx<'_>) -> bool {
        let view = ctx.conns.clusters.view(&self.dialer.cluster.key);
        match view.map_or(Quorum::Unknown, |view| view.quorum) {
            Quorum::Reached => true,
            Quorum::Unknown | Quorum::Lost => {
                ctx.conns.slot(self.conn).capabilities.polls_primaries
            }
            Quorum::OutOfReach => false,
        }
    }

    /// The node to move to if the current one keeps a lost tail. An idle feed would otherwise learn
    /// of that loss only when a send is refused.
    pub fn node_without_lost_tail(&self, ctx: &Ctx<'_>) -> Option<Arc<str>> {
        if !self.keeps_lost_tail(ctx, ctx.conns.slot(self.conn).address()) {
            return None;
        }
        self.other_nodes(ctx).into_iter().next().map(|node| node.address)
    }

    pub fn handle_ack(&mut self, ctx: &mut Ctx<'_>) {
        if !std::mem::replace(&mut self.has_acked_here, true) || self.is_refusing() {
            ctx.conns.handle_accepted_write(self.conn, WriteKind::Send);
            self.forget_refusals();
        }
    }

    pub fn forget_refusals(&mut self) {
        self.walk = NodeWalk::default();
        self.refusing_nodes.clear();
    }

    /// Records that the node has refused a send, and returns the move to the next node if that is
    /// due. A balanced feed is slow to leave a node that has acked, which may lead other
    /// partitions.
    pub fn handle_refusal(&mut self, ctx: &Ctx<'_>, is_balanced: bool) -> Option<FeedTransition> {
        let slot = ctx.conns.slot(self.conn);
        let new_node = slot.place().filter(|place| !self.refusing_nodes.contains(place));
        self.refusing_nodes.extend(new_node.cloned());
        if is_balanced && self.has_acked_here {
            self.walk.slow_down();
        }
        if !self.walk.handle_refusal(ctx.now.mono) {
            return None;
        }
        self.redirects_followed = 0;
        let next = self.walk.next_node(ctx.now.mono, slot.address(), self.other_nodes(ctx));
        Some(next.map_or(FeedTransition::Recheck, FeedTransition::MoveToNode))
    }

    /// Handles a node that knows no primary of the partition. If that lasts, the feed asks the next
    /// one, because a node that has lost its peers never learns the result of an election.
    pub fn handle_no_primary(&mut self, ctx: &Ctx<'_>) -> FeedTransition {
        let here = ctx.conns.slot(self.conn).address();
        let others = self.other_nodes(ctx);
        let walk = &mut self.primary_query_walk;
        walk.slow_down();
        if walk.handle_refusal(ctx.now.mono)
            && let Some(next) = walk.next_node(ctx.now.mono, here, others)
        {
            return FeedTransition::MoveToNode(next);
        }
        let detail = "the destination partition has no primary at the moment (58)";
        FeedTransition::ReportAndRecheck(reason::NOT_ACCEPTED, detail.into())
    }

    /// Handles the end of the connection. The feed leaves a doubted node for one that is not.
    /// After any other fault, it takes the first node that answers.
    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, cause: &ConnFailure) {
        self.has_acked_here = false;
        if let Some(node) = self.replace_doubted_node(ctx) {
            self.use_node(ctx, Some(&node));
        } else if cause.is_unintended_close() {
            self.use_configured_address(ctx);
        }
    }

    fn replace_doubted_node(&mut self, ctx: &Ctx<'_>) -> Option<Arc<str>> {
        let can_verify_nodes = self.trusted_topic_created_at.is_some();
        if !can_verify_nodes || !ctx.conns.is_doubted(self.conn, ctx.now.mono) {
            return None;
        }
        let mut nodes = self.other_nodes(ctx);
        nodes.retain(|node| !node.is_doubted);
        self.walk.next_node(ctx.now.mono, ctx.conns.slot(self.conn).address(), nodes)
    }

    fn other_nodes(&self, ctx: &Ctx<'_>) -> Vec<Candidate> {
        let mut nodes = self.candidates(ctx, WriteKind::Send);
        nodes.retain(|node| !ctx.conns.slot(self.conn).is_at(&node.address));
        nodes.retain(|node| !self.keeps_lost_tail(ctx, &node.address));
        nodes
    }

    /// Returns a temporary connection to another node. It lasts until
    /// [`DestinationLeader::release_other_node_conns`].
    pub fn connect_to_other_node(&mut self, ctx: &mut Ctx<'_>, node: &Arc<str>) -> ConnId {
        self.holds_other_node_conns = true;
        self.dialer.visit(ctx, node)
    }

    pub fn release_other_node_conns(&mut self, ctx: &mut Ctx<'_>) {
        if std::mem::take(&mut self.holds_other_node_conns) {
            ctx.conns.release_other_node_slots(self.dialer.feed, ctx.outputs);
        }
    }
}
