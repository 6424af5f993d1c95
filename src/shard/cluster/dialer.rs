//! Obtains a feed's connections to the nodes of its destination cluster.

use std::sync::Arc;

use super::quarantine::NodeQuarantine;
use crate::batch::{FeedId, SourceKey};
use crate::commit::policy::Backoff;
use crate::config::ClusterPlan;
use crate::iggy_client::cluster::send_choice::{Candidate, WriteKind};
use crate::iggy_client::event::ConnId;
use crate::shard::pipeline::conns::{ConnOptions, DOWNSTREAM_CONNECTIONS, Side};
use crate::shard::pipeline::context::Ctx;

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
        let options = self.options(node);
        let backoff = self.backoff.clone();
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

    /// The nodes that the feed can reach for a write, the best one first.
    pub fn candidates(
        &self,
        ctx: &Ctx<'_>,
        quarantine: &NodeQuarantine,
        kind: WriteKind,
    ) -> Vec<Candidate> {
        let mut nodes = ctx.conns.clusters.rank_for_write(&self.cluster.key, ctx.now.mono, kind);
        nodes.retain(|node| self.can_reach(ctx, quarantine, &node.address));
        nodes
    }

    fn options<'a>(&'a self, node: Option<&'a Arc<str>>) -> ConnOptions<'a> {
        let Dialer { feed, source, cluster, .. } = self;
        ConnOptions { feed: *feed, source, side: Side::Downstream, cluster, node }
    }
}
