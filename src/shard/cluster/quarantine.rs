//! Advertised addresses that were found to lead to another cluster.
//!
//! That can happen when a cluster's list of nodes is out of date, when the network translates
//! addresses, or when an address has been reassigned. A feed avoids such an address for a while,
//! and shows it in its status.

use std::sync::Arc;
use std::time::Duration;

use crate::iggy_client::cluster::nodes::Nodes;
use crate::status::report::ForeignNode;
use crate::time::Millis;

/// How long an address is avoided. It is tried again afterwards, because the node may be a follower
/// of the right cluster that had not yet learned of the topic.
const QUARANTINE: Duration = Duration::from_secs(60);

/// The nodes, each with the end of its quarantine.
#[derive(Debug, Default)]
pub(crate) struct NodeQuarantine(Vec<(ForeignNode, Millis)>);

impl NodeQuarantine {
    pub fn contains(&self, address: &str, now: Millis) -> bool {
        self.0.iter().any(|(node, until)| *node.address == *address && *until > now)
    }

    pub fn insert(&mut self, address: &Arc<str>, why: String, now: Millis) {
        self.remove(address);
        self.0.push((ForeignNode { address: address.clone(), why }, now + QUARANTINE));
    }

    pub fn remove(&mut self, address: &str) {
        self.0.retain(|(node, _)| *node.address != *address);
    }

    /// Forgets the addresses that are no longer configured or advertised.
    pub fn keep_named(&mut self, nodes: &Nodes) {
        self.0.retain(|(node, _)| nodes.names(&node.address));
    }

    /// The nodes to show in status, including those whose quarantine has expired.
    pub fn shown(&self) -> Vec<ForeignNode> {
        self.0.iter().map(|(node, _)| node.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::error::Place;

    #[test]
    fn only_addresses_that_are_named_stay_quarantined() {
        let mut quarantine = NodeQuarantine::default();
        quarantine.insert(&"10.0.0.9:1".into(), "shows another topic".into(), Millis(0));
        quarantine.insert(&"10.0.0.1:1".into(), "shows another topic".into(), Millis(0));
        let place = Place { peer: "10.0.0.1:1".into(), address: "10.0.0.1:1".into() };
        quarantine.keep_named(&Nodes::new(&["10.0.0.1:1".into()], &[], &place));
        let shown: Vec<_> = quarantine.shown().into_iter().map(|node| node.address).collect();
        assert_eq!(shown, ["10.0.0.1:1".into()]);
        assert!(!quarantine.contains("10.0.0.9:1", Millis(1)));
    }
}
