//! Queries whether a cluster has several nodes, which determines its settle time.

use std::time::Duration;

use super::topic::{Step, describe_failure};
use super::{Provisioner, RequestError, Side};
use crate::config::TopicPlan;
use crate::iggy_wire::{Reply, ServerError};
use crate::shard::event::Failure;
use crate::status::reason::{self, Reason};
use crate::time::Now;

impl Provisioner {
    /// The settle time must be known before a change, and before feeds that wait for one.
    pub(super) fn needs_nodes(&self, step: Step) -> bool {
        let side = step.side();
        self.links[side as usize].several.is_none()
            && (side == Side::Downstream || step.changes_something())
    }

    /// Takes the roster. A cluster that cannot tell has one node per configured address.
    pub(super) fn nodes(
        &mut self,
        now: Now,
        key: &TopicPlan,
        side: Side,
        answer: Result<Reply, RequestError>,
    ) {
        let configured = self.cluster(side).addresses.len();
        let several = match answer {
            Ok(Reply::Cluster(nodes)) if !nodes.is_empty() => nodes.len() > 1,
            Ok(_) => configured > 1,
            Err(RequestError::Unreachable(error)) => {
                return self.unreachable(now, key, side, &error);
            }
            Err(RequestError::Failed(failure)) => match failure {
                Failure::Refused(code) if !ServerError { code }.is_passing() => configured > 1,
                failure => {
                    let cluster = &self.cluster(side).key;
                    let why = describe_failure(&failure);
                    let detail = format!("asking which nodes cluster {cluster} has: {why}");
                    return self.retry(now, key, silent(side), detail);
                }
            },
        };
        self.links[side as usize].several = Some(several);
    }

    /// How long a change may still take to have effect; the longest where that is not known yet.
    pub(super) fn settle(&self, side: Side) -> Duration {
        let several = self.links[side as usize].several;
        self.cluster(side).settle.among(several.unwrap_or(true))
    }
}

/// The status reason for a cluster that does not answer.
pub(super) fn silent(side: Side) -> Reason {
    match side {
        Side::Upstream => reason::UPSTREAM_UNREACHABLE,
        Side::Downstream => reason::DESTINATION_UNREACHABLE,
    }
}
