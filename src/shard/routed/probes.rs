//! Checks that an advertised address leads to the destination cluster, and not to another one.
//!
//! The node must pass a *probe* before it gets a send: a lookup of one of the feed's topics must
//! return the expected creation time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::iggy_client::cluster::quorum;
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::Reply;
use crate::shard::cluster::quarantine::NodeQuarantine;
use crate::shard::pipeline::context::Ctx;
use crate::status::report::ForeignNode;
use crate::time::Millis;

/// The pause after a probe that has proved nothing.
const RETRY_DELAY: Duration = Duration::from_millis(100);

enum ProbeState {
    Asked { topic: TopicName, created_at: u64 },
    RetryAt(Millis),
    Passed,
}

#[derive(Default)]
pub(super) struct NodeProbes {
    pub quarantine: NodeQuarantine,
    states: BTreeMap<Arc<str>, ProbeState>,
}

impl NodeProbes {
    pub fn has_passed(&self, node: &str) -> bool {
        matches!(self.states.get(node), Some(ProbeState::Passed))
    }

    pub fn forget(&mut self, node: &str) {
        self.states.remove(node);
    }

    /// Returns whether the caller is to look up `topic` on `conn` now.
    pub fn begin(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        topic: &TopicName,
        created_at: u64,
    ) -> bool {
        let Some(node) = ctx.conns.slot(conn).guest().cloned() else { return false };
        match self.states.get(&node) {
            Some(ProbeState::Asked { .. } | ProbeState::Passed) => false,
            Some(&ProbeState::RetryAt(at)) if ctx.now.mono < at => {
                ctx.request_turn_at(Some(at));
                false
            }
            _ => {
                self.states.insert(node, ProbeState::Asked { topic: topic.clone(), created_at });
                true
            }
        }
    }

    /// Handles the reply to a probe. A node of another cluster is quarantined and returned. With
    /// `is_topic_new`, a node that lacks the topic is asked again.
    pub fn handle_reply(
        &mut self,
        now: Millis,
        address: &Arc<str>,
        reply: Result<Reply, Failure>,
        is_topic_new: bool,
    ) -> Option<ForeignNode> {
        let state = self.states.get_mut(address)?;
        let asked = std::mem::replace(state, ProbeState::RetryAt(now + RETRY_DELAY));
        let ProbeState::Asked { topic, created_at } = asked else { return None };
        let Ok(Reply::Topic(info)) = reply else { return None };
        if info.is_none() && is_topic_new {
            return None;
        }
        let Some(why) = quorum::stranger(info.as_ref(), &topic, created_at) else {
            *state = ProbeState::Passed;
            self.quarantine.remove(address);
            return None;
        };
        self.quarantine.insert(address, why.clone(), now);
        Some(ForeignNode { address: address.clone(), why })
    }
}
