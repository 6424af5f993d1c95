//! The faults of single nodes in clusters of three or five.
//!
//! They never befall more than a minority, so they excuse no stop, repeat or gap. They also outlast
//! the repair of all other faults, so a seed comes to rest only if the mirror follows the majority.

use crate::iggy_client::cluster::survey::COMMIT_DELAY;
use crate::loopback::catalog::Slots;

use crate::sim::REGRESSIONS;
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, MOST_PARTITIONS};
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, WEST};

/// The followers replace a leader that has been silent for so many milliseconds.
const ELECTION_TIMEOUT: u64 = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFault {
    /// The node loses its peers, and goes on answering.
    IsCutOff,
    /// The node restarts with an empty disk, and knows no topic yet.
    ReturnsEmpty,
    /// The same, once it has the metadata and the beginnings of some logs.
    IsStillCopying,
    /// The followers learn of each commit up to half a second late.
    LearnsLate,
    /// All nodes restart, and all but this one lose their last messages.
    KeepsTail,
    /// The node stops. If it has led, the others learn of its last commits only in the election.
    Stops,
    /// The node becomes a primary, while the leader of the metadata stays.
    TakesPartitions,
    Recovers,
}

impl NodeFault {
    const ALL: [NodeFault; 8] = [
        NodeFault::IsCutOff,
        NodeFault::ReturnsEmpty,
        NodeFault::IsStillCopying,
        NodeFault::LearnsLate,
        NodeFault::KeepsTail,
        NodeFault::Stops,
        NodeFault::TakesPartitions,
        NodeFault::Recovers,
    ];
}

/// Whether both clusters of this seed have one, three or five nodes, which fail one by one.
pub fn has_node_faults(seed: u64) -> bool {
    seed % 7 == 5 && !REGRESSIONS.contains(&seed)
}

impl Cluster {
    /// The nodes that do not follow the cluster.
    pub fn failed_nodes(&self) -> Vec<usize> {
        let healthy = self.core.healthy_nodes();
        (0..self.nodes.len()).filter(|node| !healthy.contains(node)).collect()
    }

    /// Takes back any role that another fault has given to a failed node.
    pub fn depose_failed_nodes(&mut self) {
        let healthy = self.core.healthy_nodes();
        if healthy.len() < self.nodes.len() {
            self.core.nodes().elect_among(&healthy);
        }
    }
}

impl Sim {
    /// Applies any fault to a node of either cluster, most often to its primary.
    pub fn strike_any_node(&mut self) {
        let sides = [EAST, WEST].into_iter().filter(|it| self.world.clusters[*it].nodes.len() > 1);
        let Some(side) = self.rng.choice(sides.collect::<Vec<_>>()) else { return };
        let fault = self.rng.choice(NodeFault::ALL).expect("a fault");
        let core = &mut self.world.clusters[side].core;
        let primary = core.nodes().primary().filter(|_| self.rng.bool());
        let node = primary.or(self.rng.choice(core.healthy_nodes())).expect("a majority");
        self.strike_node(side, node, fault);
    }

    pub fn strike_node(&mut self, side: usize, node: usize, fault: NodeFault) {
        if !matches!(fault, NodeFault::LearnsLate | NodeFault::TakesPartitions) {
            self.make_room_for_failure(side);
        }
        let now = self.world.agenda.wall();
        let is_newer = self.is_newer(side);
        let cluster = &mut self.world.clusters[side];
        self.world.story.tell(|| format!("{} {fault:?}", cluster.nodes[node].address));
        match fault {
            NodeFault::IsCutOff => cluster.core.cut_off(node, now),
            NodeFault::ReturnsEmpty => {
                *cluster.core.stall(node, now) = Slots::default();
                self.disconnect_node(side, node);
            }
            NodeFault::IsStillCopying => self.shorten_logs(side, node),
            NodeFault::LearnsLate => {
                let longest = COMMIT_DELAY.as_micros() as u64;
                for node in 0..cluster.nodes.len() {
                    cluster.core.nodes().set_commit_delay(node, self.rng.u64(longest / 2..longest));
                }
            }
            NodeFault::KeepsTail => {
                // A restart takes time, so the two logs have no append time in common after it.
                self.run_for(1);
                self.world.clusters[side].core.stall(node, self.world.agenda.wall());
                self.strike([Fault::UpstreamForks, Fault::DestinationLosesTail][side]);
            }
            NodeFault::Stops => self.stop_node(side, node),
            NodeFault::TakesPartitions if is_newer => {
                cluster.core.nodes().move_primary(self.rng.u32(0..MOST_PARTITIONS / 2), node);
            }
            NodeFault::TakesPartitions => cluster.core.nodes().set_primary(Some(node)),
            NodeFault::Recovers => {
                cluster.failed_nodes().into_iter().for_each(|node| self.recover_node(side, node));
            }
        }
    }

    /// Lets a node recover if the failure of another one would leave no majority.
    fn make_room_for_failure(&mut self, side: usize) {
        let cluster = &mut self.world.clusters[side];
        let failed = cluster.failed_nodes();
        if failed.len() == cluster.nodes.len() / 2 {
            self.world.story.tell(|| format!("{} has caught up", cluster.nodes[failed[0]].address));
            self.recover_node(side, failed[0]);
        }
    }

    fn recover_node(&mut self, side: usize, node: usize) {
        let cluster = &mut self.world.clusters[side];
        cluster.core.rejoin(node);
        cluster.nodes[node].up = true;
        // No writer could notice that a log shrinks between its look at the end and its send.
        if side == WEST {
            self.disconnect_node(side, node);
        }
    }

    fn shorten_logs(&mut self, side: usize, node: usize) {
        let streams = self.world.clusters[side].core.stall(node, self.world.agenda.wall());
        let topics = streams.values_mut().flat_map(|stream| stream.topics.values_mut());
        for partition in topics.flat_map(|topic| &mut topic.partitions) {
            let log = &mut partition.log;
            match self.rng.bool() {
                true => log.clear(),
                false => log.lose_tail(self.rng.u64(0..=log.messages())),
            }
        }
        self.disconnect_node(side, node);
    }

    fn stop_node(&mut self, side: usize, node: usize) {
        let now = self.world.agenda.wall();
        let core = &mut self.world.clusters[side].core;
        let has_led = core.nodes().primary() == Some(node) && core.nodes().leader() == node;
        let mut electors = core.healthy_nodes();
        electors.retain(|other| has_led && *other != node);
        // Until the election, each follower stays at its commit point and names the old leader.
        electors.iter().for_each(|elector| core.cut_off(*elector, now));
        core.cut_off(node, now);
        self.hide_node(side, node);
        if has_led {
            let pause = self.rng.u64(0..ELECTION_TIMEOUT);
            self.run_for(pause);
            self.world.story.tell(|| "the election ends".into());
        }
        let core = &mut self.world.clusters[side].core;
        electors.into_iter().for_each(|elector| core.rejoin(elector));
    }

    /// Makes a node unreachable for the daemon.
    pub fn hide_node(&mut self, side: usize, node: usize) {
        self.world.clusters[side].nodes[node].up = false;
        self.disconnect_node(side, node);
    }

    fn disconnect_node(&mut self, side: usize, node: usize) {
        if let Some(daemon) = &mut self.daemon {
            daemon.wires.cut(&mut self.world, side, Some(node));
        }
    }
}
