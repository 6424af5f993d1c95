//! The upstream node that a feed reads, and how far its replies can be believed.

use std::sync::Arc;

use super::parts::{Flow, retry_later};
use crate::batch::TopicName;
use crate::config::MirrorPlan;
use crate::iggy_client::event::ConnId;
use crate::ingest::iggy::evidence::Evidence;
use crate::ingest::iggy::log_identity::Observer;
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::clusters::KnownClusters;
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::context::Ctx;
use crate::status::reason::{self, Reason};
use crate::time::Millis;

pub(crate) struct UpstreamNode {
    pub plan: Arc<MirrorPlan>,
    pub topic: TopicName,
    /// The connection over which the feed reads.
    pub conn: ConnId,
}

impl UpstreamNode {
    pub fn evidence<'a>(&self, clusters: &'a KnownClusters) -> &'a Evidence {
        clusters.evidence(&self.plan.from.key)
    }

    pub fn observer<'a>(&'a self, conns: &'a Conns) -> Observer<'a> {
        let slot = conns.slot(self.conn);
        let in_use = conns.clusters.view(&self.plan.from.key).and_then(|view| view.node_in_use());
        let is_in_use = in_use.zip(slot.place()).is_some_and(|(node, place)| node.is_at(place));
        Observer {
            topic: &self.topic,
            evidence: self.evidence(&conns.clusters),
            may_lag: conns.may_lag(self.conn),
            may_counts_lag: conns.may_topic_counts_lag(self.conn),
            is_chosen_node: is_in_use || slot.capabilities.polls_primaries,
            grace: self.plan.reset_grace,
        }
    }

    /// The reason and the detail to show while the feed doubts what it has seen `since` that time.
    pub fn describe_doubt(&self, ctx: &Ctx<'_>, since: Millis, detail: String) -> (Reason, String) {
        if !ctx.conns.may_lag(self.conn) {
            return (reason::WAITING_UPSTREAM, detail);
        }
        let node = ctx.conns.slot(self.conn).address();
        let why = "is one of several nodes and may lag, so its reply alone is not conclusive";
        let is_recent = ctx.now.mono.since(since) < self.plan.reset_grace;
        let reason = if is_recent { reason::WAITING_UPSTREAM } else { reason::UPSTREAM_BEHIND };
        (reason, format!("{detail}; {node} {why}"))
    }

    /// Makes the feed wait and try again, because a majority of the nodes has not confirmed what
    /// this node shows. `detail` describes that for status.
    pub fn await_majority<T>(&self, ctx: &Ctx<'_>, since: Millis, detail: String) -> Flow<T> {
        let (reason, detail) = self.describe_doubt(ctx, since, detail);
        retry_later(reason, detail)
    }

    /// Asks the control thread to look the topic up at every node soon.
    pub fn comparison_request(&self, partition: u32) -> Output {
        let cluster = self.plan.from.key.clone();
        let topic = self.topic.clone();
        Output::ToControl(ShardMessage::CompareStarts { cluster, topic, partition })
    }
}
