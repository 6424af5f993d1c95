//! Matches the addresses that the operator has configured for a cluster with those that its nodes
//! advertise in the *roster*, the server's list of nodes. A quorum read needs this to count each
//! node once.
//!
//! A quorum read asks either the configured or the advertised addresses, never a mixture, because a
//! node with two names would count twice ([`Nodes::told_apart`]). The roster determines the number
//! of nodes. Nodes that share an address, as behind NAT, have one vote together, while a majority
//! is still counted among all nodes.
//!
//! An advertised loopback address is used only if the cluster itself was reached over loopback.
//! From another machine it would lead to a different server, perhaps even to the other side of the
//! mirror.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::config::same_address;
use crate::iggy_wire::Node;
use crate::net::error::Place;

/// The most redirects that are followed in a row.
pub const MOST_HOPS: u32 = 3;

/// The known nodes of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nodes {
    configured: Vec<Arc<str>>,
    /// The distinct roster addresses that can be dialled from here.
    advertised: Vec<Arc<str>>,
    /// The addresses that several nodes advertise.
    shared: Vec<Arc<str>>,
    /// How many nodes there are.
    count: usize,
    /// The advertised address of the node that the roster names as the leader.
    leader: Option<Arc<str>>,
}

/// The addresses that a quorum read queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voters {
    /// One address per node.
    pub addresses: Vec<Arc<str>>,
    /// The addresses come from the roster.
    pub is_advertised: bool,
}

/// How many nodes took part in a quorum read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Heard {
    /// How many distinct nodes certainly answered.
    pub nodes: usize,
    /// How many addresses answered. Several of them may lead to the same node.
    pub answers: usize,
}

impl Place {
    /// Whether this is the server at `address`.
    pub fn is(&self, address: &str) -> bool {
        same_address(&self.address, address) || same_address(&self.peer, address)
    }
}

impl Nodes {
    /// Combines the configured addresses with the roster that the server at `place` returned. If
    /// the roster is empty, every configured address counts as a node.
    pub fn new(configured: &[String], roster: &[Node], place: &Place) -> Nodes {
        let mut nodes = Nodes::without_roster(configured);
        for address in roster.iter().filter_map(|node| address_of(node, place)) {
            match unless_known(&nodes.advertised, address.clone()) {
                Some(new) => nodes.advertised.push(new),
                None => nodes.shared.extend(unless_known(&nodes.shared, address)),
            }
        }
        nodes.count = if roster.is_empty() { nodes.configured.len() } else { roster.len() };
        let leader = roster.iter().find(|node| node.leader && node.healthy);
        nodes.leader = leader.and_then(|node| nodes.locate(node, place));
        nodes
    }

    /// Takes every configured address for a node.
    pub(crate) fn without_roster(configured: &[String]) -> Nodes {
        let mut nodes = Nodes::default();
        for address in configured {
            nodes.configured.extend(unless_known(&nodes.configured, address.as_str().into()));
        }
        nodes.count = nodes.configured.len();
        nodes
    }

    pub(crate) fn leader(&self) -> Option<&Arc<str>> {
        self.leader.as_ref()
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Whether the server at `place` is a node that advertises this address.
    pub(crate) fn advertises(&self, place: &Place) -> bool {
        self.advertised.iter().any(|address| place.is(address))
    }

    /// Whether there are enough configured addresses for every node to have one.
    pub(crate) fn are_all_configured(&self) -> bool {
        self.configured.len() >= self.count
    }

    /// Picks the answers that may be counted together, which are those from one set of [`Voters`].
    /// Also returns how many distinct nodes have certainly given them.
    pub(crate) fn distinct<'a>(
        &self,
        answers: impl Iterator<Item = &'a Place> + Clone,
    ) -> (Vec<Place>, usize) {
        let mut best = (Vec::new(), usize::from(answers.clone().next().is_some()));
        for Voters { addresses, .. } in self.voters() {
            let mut places: Vec<Place> = Vec::new();
            for address in addresses {
                let is_new = |place: &Place| places.iter().all(|known| known.peer != place.peer);
                let there = answers.clone().filter(|place| place.is(&address) && is_new(place));
                let place = there.min_by_key(|place| !same_address(&place.address, &address));
                places.extend(place.cloned());
            }
            // On a tie the advertised addresses win, because each of them is a node of its own.
            let heard = self.told_apart(&places);
            if heard >= best.1 {
                best = (places, heard);
            }
        }
        best
    }

    /// Whether there is more than one node, so that a follower's replies may lag.
    pub fn are_several(&self) -> bool {
        self.count > 1
    }

    /// How many nodes form a majority.
    pub fn majority(&self) -> usize {
        self.count / 2 + 1
    }

    /// The sets of addresses that a quorum read can ask, in the order in which to try them.
    ///
    /// The configured addresses qualify if there are at least as many as nodes. Fewer prove
    /// nothing: the IPv4 and the IPv6 address of one node would count as two of three. The
    /// advertised addresses qualify if they are a majority.
    pub fn voters(&self) -> Vec<Voters> {
        let configured = Voters { addresses: self.configured.clone(), is_advertised: false };
        let advertised = Voters { addresses: self.advertised.clone(), is_advertised: true };
        let mut all = Vec::new();
        if self.are_all_configured() {
            all.push(configured);
        }
        if self.advertised.len() >= self.majority() {
            all.push(advertised);
        }
        all
    }

    /// Returns a lower bound for the number of distinct nodes among `places`, which must all come
    /// from one set of [`Voters`].
    ///
    /// A node may have several addresses, and only its advertised one identifies it. If any
    /// configured address or peer matches an advertised one, only the matching places count. If
    /// none does, as behind NAT, the operator is trusted to have listed every node. Each configured
    /// address beyond the number of nodes is then assumed to be a duplicate.
    pub fn told_apart(&self, places: &[Place]) -> usize {
        let advertised_index =
            |peer: &str| self.advertised.iter().position(|address| same_address(address, peer));
        let index_of = |place: &Place| {
            advertised_index(&place.peer).or_else(|| advertised_index(&place.address))
        };
        let is_unique = |name: usize| !self.is_shared(&self.advertised[name]);
        let mut peers = Vec::new();
        let mut names = Vec::new();
        let mut named = 0_usize;
        let mut unnamed = 0;
        let mut duplicates = 0;
        for place in places {
            let name = index_of(place);
            let is_new =
                !peers.contains(&&place.peer) && !name.is_some_and(|name| names.contains(&name));
            peers.push(&place.peer);
            names.extend(name);
            match name {
                _ if !is_new => duplicates += 1,
                Some(_) => named += 1,
                None => unnamed += 1,
            }
        }
        let identifies_node = |address: &Arc<str>| advertised_index(address).is_some_and(is_unique);
        let can_identify = names.iter().any(|name| is_unique(*name))
            || self.configured.iter().any(identifies_node);
        let possible_duplicates =
            (self.configured.len().saturating_sub(duplicates)).saturating_sub(self.count);
        let certain = if can_identify {
            named
        } else {
            (named + unnamed).saturating_sub(possible_duplicates)
        };
        certain.max(usize::from(!places.is_empty()))
    }

    /// Whether several nodes advertise this address, so that it identifies none of them.
    pub fn is_shared(&self, address: &str) -> bool {
        self.shared.iter().any(|shared| same_address(shared, address))
    }

    /// The address of a node that a server at `place` has named, unless other nodes share it.
    pub(crate) fn locate(&self, node: &Node, place: &Place) -> Option<Arc<str>> {
        address_of(node, place).filter(|address| !self.is_shared(address))
    }

    /// Whether an address is configured.
    pub fn is_configured(&self, address: &str) -> bool {
        self.configured.iter().any(|known| same_address(known, address))
    }

    /// Whether an address is configured or advertised at all.
    pub fn names(&self, address: &str) -> bool {
        self.to_try().iter().any(|known| same_address(known, address))
    }

    /// All addresses at which a refused send can be tried: first the configured ones, then the
    /// other advertised ones.
    pub fn to_try(&self) -> Vec<Arc<str>> {
        let mut all = self.configured.clone();
        for address in &self.advertised {
            all.extend(unless_known(&all, address.clone()));
        }
        all
    }

    /// Explains to the operator that too few nodes answered, with advice if addresses are missing
    /// or ambiguous.
    pub fn too_few(&self, heard: Heard, silent: &str) -> String {
        let count = self.count;
        let majority = self.majority();
        let configured = self.configured.len();
        let Heard { nodes, answers } = heard;
        let few = if configured < count {
            let advertised = self.advertised.len();
            format!(
                "; {configured} configured and {advertised} usable advertised addresses are \
                 known: name every node in addresses"
            )
        } else if answers > nodes {
            format!(
                "; {answers} addresses answered, which may lead to fewer nodes: name each node \
                 once in addresses, as it is advertised"
            )
        } else {
            String::new()
        };
        format!(
            "{nodes} nodes reported the state of the destination, and a majority needs {majority} \
             of {count}{few}{silent}"
        )
    }
}

/// Returns the address unless it is already in `known`.
fn unless_known(known: &[Arc<str>], address: Arc<str>) -> Option<Arc<str>> {
    (!known.iter().any(|known| same_address(known, &address))).then_some(address)
}

/// The address at which a client that reached `place` can dial a node.
pub fn address_of(node: &Node, place: &Place) -> Option<Arc<str>> {
    let host = node.ip.trim_start_matches('[').trim_end_matches(']');
    let ip = host.parse::<IpAddr>().ok();
    let is_here = ip.is_some_and(|ip| ip.is_loopback()) || host.eq_ignore_ascii_case("localhost");
    let from_here = place.peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip().is_loopback());
    let is_nowhere = ip.is_some_and(|ip| ip.is_unspecified());
    let is_odd = host.is_empty() || host.chars().any(|c| c.is_whitespace() || c.is_control());
    if node.tcp_port == 0 || is_nowhere || is_odd || (is_here && !from_here) {
        return None;
    }
    let port = node.tcp_port;
    Some(match ip {
        Some(IpAddr::V6(ip)) => format!("[{ip}]:{port}").into(),
        _ => format!("{host}:{port}").into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(address: &str, peer: &str) -> Place {
        Place { address: address.into(), peer: peer.into() }
    }

    fn node(ip: &str, tcp_port: u16) -> Node {
        Node { name: "n".into(), ip: ip.into(), tcp_port, leader: false, healthy: true }
    }

    fn texts(addresses: &[Arc<str>]) -> Vec<&str> {
        addresses.iter().map(AsRef::as_ref).collect()
    }

    fn nodes(configured: &[&str], roster: &[(&str, u16)]) -> Nodes {
        let configured: Vec<String> = configured.iter().map(|a| (*a).to_owned()).collect();
        let roster: Vec<Node> = roster.iter().map(|(ip, port)| node(ip, *port)).collect();
        Nodes::new(&configured, &roster, &place("a.example:1", "10.0.0.1:1"))
    }

    #[test]
    fn a_node_is_known_by_name_and_by_address() {
        let place = place("a.example:8090", "10.0.0.1:8090");
        assert!(place.is("A.example.:8090") && place.is("10.0.0.1:8090"));
        assert!(!place.is("10.0.0.1:8091") && !place.is("b.example:8090"));
    }

    #[test]
    fn addresses_that_lead_elsewhere_are_not_used() {
        let far = place("a.example:1", "10.0.0.1:1");
        let near = place("localhost:1", "127.0.0.1:1");
        for (ip, port) in [("0.0.0.0", 1), ("", 1), ("10.0.0.2", 0), ("a b", 1), ("::", 1)] {
            assert_eq!(address_of(&node(ip, port), &near), None, "{ip}:{port}");
        }
        for ip in ["127.0.0.1", "localhost", "::1"] {
            assert_eq!(address_of(&node(ip, 1), &far), None, "{ip} from afar");
            assert!(address_of(&node(ip, 1), &near).is_some(), "{ip} from here");
        }
        assert_eq!(address_of(&node("2001:db8::1", 9), &far).as_deref(), Some("[2001:db8::1]:9"));
        assert_eq!(address_of(&node("n2.internal", 9), &far).as_deref(), Some("n2.internal:9"));
    }

    /// The sets that are asked: each by its first letter, and its addresses.
    fn sets(nodes: &Nodes) -> Vec<(bool, Vec<String>)> {
        let owned = |set: Voters| {
            let addresses = set.addresses.iter().map(|address| address.to_string()).collect();
            (set.is_advertised, addresses)
        };
        nodes.voters().into_iter().map(owned).collect()
    }

    fn set(is_advertised: bool, addresses: &[&str]) -> (bool, Vec<String>) {
        (is_advertised, addresses.iter().map(|address| (*address).to_owned()).collect())
    }

    #[test]
    fn voters_are_never_mixed_and_always_a_majority_of_all_nodes() {
        let three = [("10.0.0.1", 1), ("10.0.0.2", 1), ("10.0.0.3", 1)];
        let advertised = set(true, &["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"]);
        let all = nodes(&["a:1", "b:1", "c:1"], &three);
        assert_eq!(sets(&all), [set(false, &["a:1", "b:1", "c:1"]), advertised.clone()]);
        let some = nodes(&["a:1", "b:1"], &three);
        assert_eq!(
            sets(&some),
            std::slice::from_ref(&advertised),
            "two names of one node, perhaps"
        );
        let hidden = nodes(&["a:1", "b:1"], &[("", 1), ("", 1), ("", 1)]);
        assert_eq!(sets(&hidden), []);
        assert_eq!(sets(&nodes(&["a:1"], &three)), [advertised], "one of three says nothing");
        for nodes in [&all, &some] {
            assert_eq!(nodes.majority(), 2);
        }
        let five = [("10.0.0.1", 1), ("10.0.0.2", 1), ("", 1), ("", 1), ("", 1)];
        let five = nodes(&["a:1"], &five);
        assert_eq!((five.majority(), sets(&five)), (3, vec![]), "of five, two in sight");
        let heard = |nodes, answers| Heard { nodes, answers };
        let few = five.too_few(heard(0, 0), "");
        assert!(few.contains("a majority needs 3 of 5; 1 configured and 2"), "{few}");
        assert!(some.too_few(heard(1, 1), "").contains("name every node"));
        assert!(!all.too_few(heard(1, 1), "").contains("; name"));
        assert!(all.too_few(heard(1, 2), "").contains("2 addresses answered"));
    }

    /// The number of nodes that these addresses are certain to cover. Each is `name@peer` or only
    /// the peer.
    fn apart(nodes: &Nodes, heard: &[&str]) -> usize {
        let place_of = |text: &&str| {
            let (address, peer) = text.split_once('@').unwrap_or((text, text));
            place(address, peer)
        };
        nodes.told_apart(&heard.iter().map(place_of).collect::<Vec<_>>())
    }

    #[test]
    fn two_addresses_of_one_node_are_one_vote() {
        let three = [("10.0.0.1", 1), ("10.0.0.2", 1), ("10.0.0.3", 1)];
        // As many addresses as nodes, and two of them lead to the first one.
        let twice = nodes(&["10.0.0.1:1", "[fd00::1]:1", "10.0.0.2:1"], &three);
        assert_eq!(apart(&twice, &["10.0.0.1:1", "[fd00::1]:1"]), 1);
        assert_eq!(apart(&twice, &["[fd00::1]:1", "10.0.0.2:1"]), 1, "who the first is, who knows");
        assert_eq!(apart(&twice, &["[fd00::1]:1"]), 1, "one at least");
        assert_eq!(apart(&twice, &["10.0.0.1:1", "[fd00::1]:1", "10.0.0.2:1"]), 2);
        // Host names are distinguished by their peer addresses.
        let named = nodes(&["a:1", "a6:1", "b:1"], &three);
        assert_eq!(apart(&named, &["a:1@10.0.0.1:1", "a6:1@[fd00::1]:1"]), 1);
        assert_eq!(apart(&named, &["a:1@10.0.0.1:1", "b:1@10.0.0.2:1"]), 2);
        assert_eq!(apart(&named, &["a:1@10.0.0.1:1", "b:1@10.0.0.1:1"]), 1);
        let by_name = nodes(&["n1:1", "n2:1", "n3:1"], &[("n1", 1), ("n2", 1), ("n3", 1)]);
        assert_eq!(apart(&by_name, &["n1:1@10.0.0.1:1", "n2:1@10.0.0.2:1"]), 2);
        assert_eq!(apart(&by_name, &[]), 0);
    }

    #[test]
    fn addresses_that_no_node_advertises_are_believed_to_name_every_node() {
        let hidden = [("172.17.0.2", 1), ("172.17.0.3", 1), ("172.17.0.4", 1)];
        let each = nodes(&["a:1", "b:1", "c:1"], &hidden);
        assert_eq!(apart(&each, &["a:1", "b:1"]), 2);
        assert_eq!(apart(&each, &["a:1@10.0.0.1:1", "b:1@10.0.0.1:1"]), 1);
        // With one address too many, any two of them may be the same node.
        let more = nodes(&["a:1", "a6:1", "b:1", "c:1"], &hidden);
        assert_eq!(apart(&more, &["a:1", "a6:1"]), 1);
        assert_eq!(apart(&more, &["a:1", "a6:1", "b:1"]), 2);
        // Known peer addresses resolve the ambiguity.
        assert_eq!(apart(&more, &["a:1@10.0.0.1:1", "a6:1@10.0.0.1:1", "b:1"]), 2);
        let alike = nodes(&["10.0.0.1:1", "b:1", "c:1"], &[("10.0.0.1", 1); 3]);
        assert_eq!(apart(&alike, &["10.0.0.1:1", "b:1"]), 2, "what all are called tells nothing");
        assert_eq!(apart(&nodes(&["a:1", "b:1"], &[]), &["a:1", "b:1"]), 2);
    }

    #[test]
    fn nodes_that_share_an_address_have_one_vote() {
        let shared = [("10.0.0.1", 1), ("10.0.0.1", 1), ("10.0.0.1", 1)];
        let one = nodes(&["a:1"], &shared);
        assert_eq!((one.majority(), sets(&one)), (2, vec![]));
        assert!(one.is_shared("10.0.0.1:1") && one.are_several());
        let listed = nodes(&["a:1", "b:1", "c:1"], &shared);
        assert_eq!(sets(&listed), [set(false, &["a:1", "b:1", "c:1"])]);
        let two = nodes(&["a:1"], &[("n1", 1), ("N1.", 1), ("n2", 1)]);
        assert_eq!(sets(&two), [set(true, &["n1:1", "n2:1"])]);
        assert!(two.is_shared("n1:1") && !two.is_shared("n2:1"));
        assert_eq!(texts(&two.to_try()), ["a:1", "n1:1", "n2:1"]);
        let twice = nodes(&["a:1", "A.:1"], &[("n1", 1), ("n2", 1)]);
        assert_eq!(sets(&twice), [set(true, &["n1:1", "n2:1"])], "one configured node");
    }

    #[test]
    fn one_server_is_one_node_whatever_is_configured() {
        assert!(!nodes(&["a:1", "b:1"], &[("10.0.0.1", 1)]).are_several());
        assert!(nodes(&["a:1", "b:1"], &[]).are_several());
        assert!(!nodes(&["a:1"], &[]).are_several());
        assert!(nodes(&["a:1"], &[("10.0.0.1", 1), ("10.0.0.2", 1)]).are_several());
    }

    #[test]
    fn a_send_is_tried_once_at_each_address() {
        let nodes = nodes(&["b:1", "10.0.0.2:1"], &[("10.0.0.1", 1), ("10.0.0.2", 1)]);
        assert_eq!(texts(&nodes.to_try()), ["b:1", "10.0.0.2:1", "10.0.0.1:1"]);
    }
}
