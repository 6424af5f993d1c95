//! What the provisioner knows about one cluster: whether it answers, and for how long a request
//! without a reply may still take effect there.

use std::sync::Arc;
use std::time::Duration;

use super::Side;
use crate::commit::policy::Backoff;
use crate::config::{ClusterPlan, MirrorPlan};
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{Reply, ServerError};
use crate::net::error::ConnFailure;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, condition};
use crate::time::{Millis, Now};

pub(super) struct ClusterReachability {
    cluster: Arc<ClusterPlan>,
    /// The status reason for when the cluster does not answer.
    pub silent: Reason,
    backoff: Backoff,
    pub retry_at: Millis,
    /// Whether the cluster has several nodes, once its roster was queried.
    pub several: Option<bool>,
    /// Why the cluster cannot be reached.
    pub condition: Option<Condition>,
    has_outage_ended: bool,
}

impl ClusterReachability {
    pub fn new(plan: &MirrorPlan, side: Side) -> ClusterReachability {
        let (cluster, silent) = match side {
            Side::Upstream => (plan.from.clone(), reason::UPSTREAM_UNREACHABLE),
            Side::Downstream => (plan.to.clone(), reason::DESTINATION_UNREACHABLE),
        };
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        ClusterReachability {
            cluster,
            silent,
            backoff,
            retry_at: Millis(0),
            several: None,
            condition: None,
            has_outage_ended: false,
        }
    }

    /// How long a change may still take effect. Without a roster, the longer time applies.
    pub fn settle(&self) -> Duration {
        self.cluster.settle.among(self.several.unwrap_or(true))
    }

    /// A request has reached the cluster.
    pub fn handle_contact(&mut self) {
        self.backoff.reset();
        self.has_outage_ended |= self.condition.take().is_some();
    }

    /// The cluster's key, once after each outage that a request has ended.
    pub fn take_ended_outage(&mut self) -> Option<Arc<str>> {
        std::mem::take(&mut self.has_outage_ended).then(|| self.cluster.key.clone())
    }

    /// Ends the back-off if another connection has reached this cluster.
    pub fn handle_cluster_reached(&mut self, now: Now, cluster: &str) {
        if *self.cluster.key == *cluster {
            self.retry_at = self.retry_at.min(now.mono);
        }
    }

    pub fn handle_unreachable(&mut self, now: Now, error: &ConnFailure, rng: &mut fastrand::Rng) {
        // The requests that were in flight together count as one failure.
        if now.mono >= self.retry_at {
            self.retry_at = now.mono + self.backoff.failed(rng);
        }
        self.several = None;
        let reason = error.status_reason(self.silent);
        let known = self.condition.get_or_insert_with(|| condition(reason, String::new(), now));
        known.update((reason, error.to_string()).into(), now);
    }

    /// Takes the roster. A cluster that cannot tell has one node per configured address.
    pub fn handle_roster(&mut self, reply: Result<Reply, Failure>) -> Result<(), String> {
        let configured = self.cluster.addresses.len();
        let nodes = match reply {
            Ok(Reply::Cluster(nodes)) if !nodes.is_empty() => nodes.len(),
            Ok(_) => configured,
            Err(Failure::Refused(code)) if !ServerError { code }.is_passing() => configured,
            Err(failure) => {
                let cluster = &self.cluster.key;
                let why = failure.to_string();
                return Err(format!("asking which nodes cluster {cluster} has: {why}"));
            }
        };
        self.several = Some(nodes > 1);
        Ok(())
    }
}
