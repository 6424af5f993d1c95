//! What a routed mirror knows of the nodes of its upstream cluster.

use std::sync::Arc;

use crate::config::RoutedMirrorPlan;
use crate::ingest::iggy::evidence::Evidence;
use crate::ingest::iggy::log_identity::Observer;

#[derive(Debug)]
pub(super) struct UpstreamNodes {
    /// Whether the node that answers may lag behind others, once this session has a roster.
    may_lag: Option<bool>,
    /// What a majority of the nodes has shown. It outlasts the session.
    evidence: Evidence,
    in_use: Option<Arc<str>>,
    /// Whether this source has seen a log end, which some node may still have.
    has_seen_ending: bool,
    /// The number of the connection that the latest poll was answered over.
    connection: Option<u64>,
    /// Whether that connection has outlasted a comparison, which moves the worker to the chosen
    /// node. A new one may lead to any node.
    is_connection_checked: bool,
}

impl Default for UpstreamNodes {
    fn default() -> UpstreamNodes {
        UpstreamNodes {
            may_lag: None,
            evidence: Evidence::Pending,
            in_use: None,
            has_seen_ending: false,
            connection: None,
            is_connection_checked: false,
        }
    }
}

impl UpstreamNodes {
    /// What the next session begins with.
    pub fn take_for_next_session(&mut self) -> UpstreamNodes {
        UpstreamNodes { may_lag: None, connection: None, ..std::mem::take(self) }
    }

    pub fn has_roster(&self) -> bool {
        self.may_lag.is_some()
    }

    pub fn may_lag(&self) -> bool {
        self.may_lag != Some(false)
    }

    pub fn handle_roster(&mut self, node_count: usize) {
        self.may_lag = Some(node_count > 1);
    }

    /// Takes the latest comparison of the nodes, and returns whether it has chosen another one.
    pub fn handle_evidence(&mut self, evidence: Evidence, in_use: Option<&Arc<str>>) -> bool {
        self.evidence = evidence;
        self.is_connection_checked = true;
        std::mem::replace(&mut self.in_use, in_use.cloned()) != self.in_use
    }

    /// Takes the number of the connection that has answered a poll, or `None` if it may be new.
    pub fn handle_reply(&mut self, connection: Option<u64>) {
        self.is_connection_checked &= connection.is_some() && connection == self.connection;
        self.connection = connection;
    }

    /// Whether a log has ended, and a new connection may lead to a node that still has it.
    pub fn may_have_reached_ended_log(&self) -> bool {
        self.has_seen_ending && !self.is_connection_checked && self.evidence().majority().is_some()
    }

    pub fn handle_ending(&mut self) {
        self.has_seen_ending = true;
    }

    /// Whether the first messages of a partition must wait, because the node may return a log that
    /// has ended. While the majority is lost, they wait only if a log is known to have ended.
    pub fn doubts_first_messages(&self, plan: &RoutedMirrorPlan, topic: usize) -> bool {
        let is_majority_lost = self.evidence().majority().is_some_and(|it| !it.is_current);
        let is_node_doubted = (self.has_seen_ending || !is_majority_lost)
            && self.observer(plan, topic).may_show_ended_log();
        is_node_doubted || self.may_have_reached_ended_log()
    }

    pub fn evidence(&self) -> &Evidence {
        if self.may_lag() { &self.evidence } else { &Evidence::OneNode }
    }

    /// The node that answers a lookup between polls. Nothing checks which node has answered it, so
    /// only the polls may raise an end in a cluster.
    pub fn unchecked_observer<'a>(
        &'a self,
        plan: &'a RoutedMirrorPlan,
        topic: usize,
    ) -> Observer<'a> {
        Observer { is_chosen_node: false, ..self.observer(plan, topic) }
    }

    /// The node that answers for the topic with this index. The worker moves to the chosen node
    /// before its next request.
    pub fn observer<'a>(&'a self, plan: &'a RoutedMirrorPlan, topic: usize) -> Observer<'a> {
        let name = &plan.topics[topic].upstream;
        Observer {
            may_lag: self.may_lag(),
            is_chosen_node: self.in_use.is_some(),
            ..Observer::new(name, self.evidence(), plan.reset_grace)
        }
    }
}
