//! Recognizes the nodes of a cluster at the addresses that it advertises.
//!
//! From here, such an address may lead to another cluster, perhaps to the other side of the mirror.
//! Its server must therefore list the same nodes as a configured one does. That is not enough if
//! two sites use the same private names. Unless the list includes a configured server, both must
//! also have a stream or topic that was created in the same microsecond.

use std::collections::BTreeSet;

use super::inventory::NodeInventory;
use super::nodes::address_of;
use crate::iggy_wire::Node;
use crate::net::error::Place;

#[derive(Debug, Default)]
pub(crate) struct ClusterIdentity {
    roster: Vec<Node>,
    roster_has_configured_node: bool,
    creation_times: BTreeSet<u64>,
}

impl ClusterIdentity {
    /// Takes the answer of the server at a configured address.
    pub fn handle_configured(&mut self, inventory: &NodeInventory, place: &Place) {
        if !have_same_nodes(&self.roster, &inventory.roster) {
            *self = ClusterIdentity { roster: inventory.roster.clone(), ..Default::default() };
        }
        let mut advertised = self.roster.iter().filter_map(|node| address_of(node, place));
        self.roster_has_configured_node |= advertised.any(|address| place.is(&address));
        self.creation_times.extend(inventory.creation_times());
    }

    /// Takes the answers of the recognized nodes in one round, so that they can vouch for each
    /// other while no configured one answers.
    pub fn renew<'a>(&mut self, inventories: impl Iterator<Item = &'a NodeInventory>) {
        let times: BTreeSet<u64> = inventories.flat_map(NodeInventory::creation_times).collect();
        if !times.is_empty() {
            self.creation_times = times;
        }
    }

    /// Whether a server lists the same nodes, but there is nothing yet to recognize it by.
    pub fn is_undecided(&self, inventory: &NodeInventory) -> bool {
        let has_no_times =
            self.creation_times.is_empty() || inventory.creation_times().next().is_none();
        has_no_times
            && !self.roster_has_configured_node
            && have_same_nodes(&self.roster, &inventory.roster)
    }

    /// Why a server with this answer cannot be taken for a node of the cluster, if so.
    pub fn objection(&self, inventory: &NodeInventory) -> Option<&'static str> {
        if !have_same_nodes(&self.roster, &inventory.roster) {
            return Some("lists other nodes, so it belongs to another cluster");
        }
        let is_recognized = self.roster_has_configured_node
            || inventory.creation_times().any(|time| self.creation_times.contains(&time));
        (!is_recognized).then_some("shares no stream with a configured node")
    }
}

/// Whether two rosters name the same nodes, in whatever roles.
pub(crate) fn have_same_nodes(left: &[Node], right: &[Node]) -> bool {
    fn names(roster: &[Node]) -> BTreeSet<(&str, &str, u16)> {
        roster.iter().map(|node| (&*node.name, &*node.ip, node.tcp_port)).collect()
    }
    names(left) == names(right)
}
