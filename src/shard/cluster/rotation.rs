//! Moves a feed to the next node of a cluster when the current node refuses writes because it is
//! not the leader.
//!
//! Mirror feeds and routed feeds share these parts. [`Rotation`] chooses when and where to move,
//! and [`Dialer`] obtains the connection slots.

use std::sync::Arc;
use std::time::Duration;

use super::nodes::{Nodes, next_after};
use super::quarantine::NodeQuarantine;
use crate::batch::{FeedId, SourceKey};
use crate::commit::policy::Backoff;
use crate::config::ClusterPlan;
use crate::shard::event::ConnId;
use crate::shard::pipeline::conns::{ConnOptions, DOWNSTREAM_CONNECTIONS, Side};
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// How long a node may refuse writes before the next node is tried.
const ROTATE_AFTER: Duration = Duration::from_secs(2);

/// Obtains one feed's connection slots to the destination cluster.
#[derive(Debug)]
pub(crate) struct Dialer {
    pub feed: FeedId,
    pub source: SourceKey,
    pub cluster: Arc<ClusterPlan>,
    /// The back-off with which each new connection starts.
    pub backoff: Backoff,
}

impl Dialer {
    /// Assigns the feed a connection to `node`, or with `None` to the first configured address that
    /// answers.
    pub fn assign(&self, ctx: &mut Ctx<'_>, node: Option<&Arc<str>>) -> ConnId {
        ctx.conns.assign(self.options(node), ctx.now.mono, self.backoff.clone())
    }

    /// Like [`Dialer::assign`], for a connection that no other feed uses. Returns `None` if the
    /// source has all the connections that it may have.
    pub fn assign_unshared(&self, ctx: &mut Ctx<'_>, node: Option<&Arc<str>>) -> Option<ConnId> {
        let (options, backoff) = (self.options(node), self.backoff.clone());
        ctx.conns.assign_unshared(options, ctx.now.mono, backoff, DOWNSTREAM_CONNECTIONS)
    }

    /// Borrows a connection to `node` for a question, while the feed goes on sending over its own
    /// connection.
    pub fn visit(&self, ctx: &mut Ctx<'_>, node: &Arc<str>) -> ConnId {
        ctx.conns.visit(self.options(Some(node)), ctx.now.mono, self.backoff.clone())
    }

    /// Whether `node` is neither quarantined nor backing off after a failed dial.
    pub fn can_reach(&self, ctx: &Ctx<'_>, quarantine: &NodeQuarantine, node: &Arc<str>) -> bool {
        !quarantine.contains(node, ctx.now.mono)
            && ctx.conns.unreachable(self.options(Some(node)), ctx.now.mono).is_none()
    }

    fn options<'a>(&'a self, node: Option<&'a Arc<str>>) -> ConnOptions<'a> {
        let Dialer { feed, source, cluster, .. } = self;
        ConnOptions { feed: *feed, source, side: Side::Downstream, cluster, node }
    }
}

/// Tracks how long a node has been refusing writes, and which node to try next. Reset it to the
/// default when a write is accepted.
#[derive(Debug, Default)]
pub(crate) struct Rotation {
    /// The time of the first refusal at the current node.
    refused_since: Option<Millis>,
    /// The node that was tried last, as an index into [`Nodes::to_try`].
    tried: Option<usize>,
}

impl Rotation {
    pub fn is_refused(&self) -> bool {
        self.refused_since.is_some()
    }

    /// Records a refusal. Returns true when it is time for the next node.
    pub fn handle_refusal(&mut self, now: Millis) -> bool {
        let is_due = now.since(*self.refused_since.get_or_insert(now)) >= ROTATE_AFTER;
        if is_due {
            self.refused_since = Some(now);
        }
        is_due
    }

    /// The next node that `can_reach` accepts, other than the one that `conn` leads to.
    pub fn next_node(
        &mut self,
        ctx: &Ctx<'_>,
        conn: ConnId,
        can_reach: impl Fn(&Arc<str>) -> bool,
    ) -> Option<Arc<str>> {
        let all = ctx.conns.nodes(conn).map(Nodes::to_try)?;
        let is_here = |node: &Arc<str>| ctx.conns.slot(conn).is_at(node);
        let last = self.tried.or_else(|| all.iter().position(is_here));
        let next = next_after(&all, last, |node| !is_here(node) && can_reach(node))?;
        self.tried = Some(next);
        Some(all[next].clone())
    }
}
