//! Lets one of upstream's three nodes show another log than the majority has.

use crate::sim::histories::trial::Trial;
use crate::sim::histories::upstream::TOPIC;
use crate::sim::nodes::NodeFault;
use crate::sim::scenario::EAST;

/// A node that has the right end of the log, and lacks its first messages.
#[derive(Clone, Copy)]
pub struct HeadlessNode {
    node: usize,
    log_start: u64,
    leads: bool,
}

impl Trial {
    pub fn leader(&mut self) -> usize {
        self.sim.world.clusters[EAST].core.nodes().leader()
    }

    /// Every node has the majority's log again.
    pub fn repair_nodes(&mut self) {
        self.headless_node = None;
        self.sim.strike_node(EAST, 0, NodeFault::Recovers);
    }

    /// The node loses its peers, and goes on answering with the log that it has now.
    pub fn cut_off(&mut self, node: usize) {
        self.repair_nodes();
        self.sim.strike_node(EAST, node, NodeFault::IsCutOff);
    }

    /// The node stops, and the others elect a leader at once if they need one.
    pub fn stop_node(&mut self, node: usize) {
        self.cut_off(node);
        self.tell(&format!("node {node} is down"));
        self.sim.hide_node(EAST, node);
    }

    /// A stopped node returns. It takes the messages from now on, and never gets the earlier ones.
    pub fn return_without_head(&mut self, node: usize) {
        let log_start = self.log().next();
        self.tell(&format!("node {node} returns without the offsets below {log_start}"));
        self.sim.world.clusters[EAST].nodes[node].up = true;
        self.headless_node = Some(HeadlessNode { node, log_start, leads: false });
        self.replicate_to_headless_node();
    }

    /// The leader is down for `millis`, and the node without the first messages takes over.
    pub fn restart_leader(&mut self, millis: u64) {
        let leader = self.leader();
        self.tell(&format!("node {leader} restarts, and the incomplete node leads"));
        self.sim.world.sightings.handle_interruption(self.sim.world.agenda.wall());
        self.headless_node.as_mut().expect("such a node").leads = true;
        self.replicate_to_headless_node();
        self.sim.hide_node(EAST, leader);
        self.run_for(millis);
        self.sim.world.clusters[EAST].nodes[leader].up = true;
    }

    /// For `millis`, the daemon reaches only the node that has failed.
    pub fn hide_majority(&mut self, millis: u64) {
        self.tell("upstream's majority is out of reach");
        self.sim.world.sightings.handle_interruption(self.sim.world.agenda.wall());
        let healthy = self.sim.world.clusters[EAST].core.healthy_nodes();
        healthy.iter().for_each(|node| self.sim.hide_node(EAST, *node));
        self.run_for(millis);
        self.tell("upstream's majority is back");
        healthy.iter().for_each(|node| self.sim.world.clusters[EAST].nodes[*node].up = true);
    }

    /// The end of the log also ends what the node lacks of it.
    pub fn repair_headless_node(&mut self) {
        if let Some(HeadlessNode { node, .. }) = self.headless_node.take() {
            self.sim.world.clusters[EAST].core.rejoin(node);
        }
    }

    /// Gives the node the majority's present state, without the first messages.
    pub fn replicate_to_headless_node(&mut self) {
        let Some(HeadlessNode { node, log_start, leads }) = self.headless_node else { return };
        let now = self.sim.world.agenda.wall();
        let core = &mut self.sim.world.clusters[EAST].core;
        core.rejoin(node);
        let streams = core.stall(node, now);
        let stream = streams.id_of(TOPIC.0).and_then(|id| streams.at_mut(id)).expect("a stream");
        let topics = &mut stream.topics;
        let topic = topics.id_of(TOPIC.1).and_then(|id| topics.at_mut(id)).expect("a topic");
        topic.partitions[0].log.retain_from(log_start);
        // The broker has taken the roles from the node, as from any that has a state of its own.
        if leads {
            core.nodes().set_leader(node);
            core.nodes().set_primary(Some(node));
        }
    }
}
