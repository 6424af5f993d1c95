//! Tracks the destination node that a mirror feed sends to, and moves the feed to other nodes.
//!
//! An address that a cluster advertises may lead to a different cluster from here. A node that is
//! not in the configuration must therefore show the same topic as a configured address does. If it
//! does not, the feed ignores its replies, quarantines it, and returns to the configured addresses.

use std::iter::once;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use super::checkpoint::MirrorCheckpoint;
use super::parts::{FeedTransition, Flow};
use crate::batch::TopicName;
use crate::iggy_wire::TopicInfo;
use crate::shard::cluster::nodes::MOST_HOPS;
use crate::shard::cluster::quarantine::NodeQuarantine;
use crate::shard::cluster::quorum;
use crate::shard::cluster::rotation::{Dialer, Rotation};
use crate::shard::event::ConnId;
use crate::shard::pipeline::conns::Side;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason;

pub(crate) struct DestinationLeader {
    pub quarantine: NodeQuarantine,
    dialer: Dialer,
    conn: ConnId,
    refusal_node_rotation: Rotation,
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
    pub fn new(dialer: Dialer, ctx: &mut Ctx<'_>) -> DestinationLeader {
        DestinationLeader {
            quarantine: NodeQuarantine::default(),
            conn: dialer.assign(ctx, None),
            dialer,
            refusal_node_rotation: Rotation::default(),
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
        if std::mem::take(&mut self.must_use_configured_address) {
            self.use_configured_address(ctx);
        }
    }

    pub fn end_resume(&mut self) {
        self.redirects_followed = 0;
    }

    pub fn use_configured_address(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.conns.slot(self.conn).node().is_some() {
            self.use_node(ctx, None);
        }
    }

    pub fn use_node(&mut self, ctx: &mut Ctx<'_>, node: Option<&Arc<str>>) {
        ctx.conns.release_slot(self.dialer.feed, self.conn, ctx.outputs);
        self.conn = self.dialer.assign(ctx, node);
    }

    /// Claims the current connection for this feed, which has a large backlog and needs a TCP
    /// window of its own. If another feed has claimed it, this one moves to an unclaimed connection
    /// to the same server or to a new one, and has to resume there.
    pub fn claim_conn_for_backlog(&mut self, ctx: &mut Ctx<'_>) -> Flow {
        let (feed, conns, now) = (self.dialer.feed, &*ctx.conns, ctx.now.mono);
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
        self.refusal_node_rotation.is_refused()
    }

    /// Forgets earlier refusals, because a send was acked or nothing is left to send.
    pub fn handle_accepted(&mut self) {
        self.refusal_node_rotation = Rotation::default();
    }

    /// Records that the node has refused a send. Once it has refused for too long, returns the move
    /// to the next node.
    pub fn handle_refusal(&mut self, ctx: &Ctx<'_>) -> Option<FeedTransition> {
        self.refusal_node_rotation.handle_refusal(ctx.now.mono).then(|| {
            let can_reach = |node: &_| self.dialer.can_reach(ctx, &self.quarantine, node);
            let next = self.refusal_node_rotation.next_node(ctx, self.conn, can_reach);
            next.inspect(|_| self.redirects_followed = 0)
                .map_or(FeedTransition::Recheck, FeedTransition::MoveToNode)
        })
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
