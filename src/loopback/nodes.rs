//! The nodes of a simulated cluster, with their addresses and roles.
//!
//! Each connection belongs to one node. One node is the *primary* of all partitions, and accepts
//! sends and offset writes. One node is the *leader*, and accepts changes of metadata. The other
//! nodes refuse these requests with error 58 (not accepted). Any node serves reads, but a node that
//! is not the primary hides the last `lag` messages of each partition, as a lagging replica would.
//! A node that is cut off keeps a frozen copy of the roles.
//!
//! On server 0.10, each partition may have its own primary, which also serves its polls. The other
//! nodes refuse with error 89.

use std::collections::BTreeMap;

use iggy_binary_protocol::responses::system::{ClusterMetadataResponse, ClusterNodeResponse};

use super::log::Log;

/// A node of 0.10 serves its partitions for so many microseconds after it last heard of a quorum.
const CONTACT_TIMEOUT: u64 = 8_000_000;

/// "Not accepted": this node is not the one that decides.
pub(super) const NOT_ACCEPTED: u32 = 58;

/// The nodes and what each of them does.
#[derive(Clone, Debug)]
pub struct Nodes {
    nodes: Vec<Node>,
    primary: Option<usize>,
    /// Primaries by partition id, where they differ from `primary`.
    moved: BTreeMap<u32, usize>,
    /// Counts the changes of primaries.
    view: u32,
    leader: usize,
    routes: bool,
    /// In the copy of a node that is cut off, the time of the cut.
    frozen_at: Option<u64>,
}

#[derive(Clone, Debug, Default)]
struct Node {
    ip: String,
    port: u16,
    lag: u64,
    /// How many microseconds after its primary the node shows a message.
    commit_delay: u64,
    /// Whether the node does not know any topic yet.
    unaware: bool,
    names: Option<usize>,
}

impl Nodes {
    /// One node, which leads.
    pub(super) fn single(ip: String, port: u16) -> Nodes {
        let node = Node { ip, port, ..Node::default() };
        Nodes {
            nodes: vec![node],
            primary: Some(0),
            moved: BTreeMap::new(),
            view: 1,
            leader: 0,
            routes: true,
            frozen_at: None,
        }
    }

    /// Adds a node and returns its number.
    pub fn add(&mut self, ip: &str, port: u16) -> usize {
        self.nodes.push(Node { ip: ip.to_owned(), port, ..Node::default() });
        self.nodes.len() - 1
    }

    /// The address a node advertises from now on.
    pub fn advertise(&mut self, node: usize, ip: &str, port: u16) {
        self.nodes[node].ip = ip.to_owned();
        self.nodes[node].port = port;
    }

    /// Sets the primary of all partitions. `None` means no primary, as during a view change.
    pub fn set_primary(&mut self, node: Option<usize>) {
        self.primary = node;
        self.moved.clear();
        self.view += 1;
    }

    /// On 0.10, gives the partitions with this id a primary of their own, in every topic, until the
    /// next [`Nodes::set_primary`].
    pub fn move_primary(&mut self, partition: u32, node: usize) {
        self.moved.insert(partition, node);
        self.view += 1;
    }

    /// On 0.10, spreads the primaries of the first partitions over the nodes, round robin.
    pub fn spread_primaries(&mut self, partitions: u32) {
        (0..partitions).for_each(|id| self.move_primary(id, id as usize % self.nodes.len()));
    }

    /// The primary of the partitions with this id, on 0.10.
    pub fn primary_of(&self, partition: u32) -> Option<usize> {
        self.moved.get(&partition).copied().or(self.primary)
    }

    /// The primary of all partitions.
    pub fn primary(&self) -> Option<usize> {
        self.primary
    }

    /// Sets the metadata leader.
    pub fn set_leader(&mut self, node: usize) {
        self.leader = node;
    }

    /// How many messages of every partition a node does not show unless it is the primary.
    pub fn set_lag(&mut self, node: usize, messages: u64) {
        self.nodes[node].lag = messages;
    }

    /// Sets how many microseconds late a node learns of commits, unless it is the primary.
    #[cfg(test)]
    pub(crate) fn set_commit_delay(&mut self, node: usize, micros: u64) {
        self.nodes[node].commit_delay = micros;
    }

    /// The leader of the metadata.
    #[cfg(test)]
    pub(crate) fn leader(&self) -> usize {
        self.leader
    }

    /// Gives the roles of all other nodes to the first of `healthy`. If these are no majority, the
    /// partitions have no primary.
    pub(crate) fn elect_among(&mut self, healthy: &[usize]) {
        if healthy.len() <= self.count() / 2 {
            return self.set_primary(None);
        }
        let successor = healthy[0];
        let roles = [&mut self.leader, self.primary.get_or_insert(successor)];
        for holder in roles.into_iter().chain(self.moved.values_mut()) {
            if !healthy.contains(holder) {
                *holder = successor;
            }
        }
        self.view += 1;
    }

    /// The roles as a node keeps them that is cut off at `now`.
    pub(super) fn frozen_at(&self, now: u64) -> Nodes {
        Nodes { frozen_at: Some(now), ..self.clone() }
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.frozen_at.is_some()
    }

    /// Whether a node of 0.10 with these roles has noticed that it is cut off.
    pub(super) fn has_lost_contact(&self, now: u64) -> bool {
        self.frozen_at.is_some_and(|at| now >= at + CONTACT_TIMEOUT)
    }

    pub(super) fn is_any_primary(&self, node: usize) -> bool {
        self.is_primary(node) || self.moved.values().any(|primary| *primary == node)
    }

    /// Sets whether a node reports every topic as missing.
    pub fn set_unaware(&mut self, node: usize, unaware: bool) {
        self.nodes[node].unaware = unaware;
    }

    pub(super) fn is_unaware(&self, node: usize) -> bool {
        self.nodes[node].unaware
    }

    /// Sets whether the query for a partition's primary (103) is supported.
    pub fn set_routes(&mut self, known: bool) {
        self.routes = known;
    }

    /// Sets the primary that a node reports. `None` means the true one.
    pub fn set_named(&mut self, node: usize, named: Option<usize>) {
        self.nodes[node].names = named;
    }

    pub(super) fn knows_routes(&self) -> bool {
        self.routes
    }

    pub(super) fn is_primary(&self, node: usize) -> bool {
        self.primary == Some(node)
    }

    pub(super) fn is_leader(&self, node: usize) -> bool {
        self.leader == node
    }

    /// How many messages at the end of a partition's log lie beyond the node's commit point.
    pub(super) fn hidden_messages(&self, partition: u32, node: usize, log: &Log, now: u64) -> u64 {
        let lag = self.lag_of(partition, node);
        let delay = self.nodes[node].commit_delay;
        if delay == 0 || self.primary_of(partition) == Some(node) {
            return lag;
        }
        lag.max(log.appended_after(now.saturating_sub(delay)))
    }

    /// The primary as a node sees it.
    pub(super) fn route(&self, node: usize) -> Result<ClusterNodeResponse, u32> {
        self.nodes[node].names.or(self.primary).map(|named| self.row(named)).ok_or(NOT_ACCEPTED)
    }

    pub(super) fn count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn view(&self) -> u32 {
        self.view
    }

    /// The view and the primary of a partition as a node sees them. A node that was told to name
    /// another primary is still in the first view.
    pub(super) fn route_of(&self, partition: u32, node: usize) -> Option<(u32, usize)> {
        let current = self.primary_of(partition).map(|primary| (self.view, primary));
        self.nodes[node].names.map(|named| (0, named)).or(current)
    }

    /// Messages of a partition that a node's counters leave out.
    pub(super) fn lag_of(&self, partition: u32, node: usize) -> u64 {
        if self.primary_of(partition) == Some(node) { 0 } else { self.nodes[node].lag }
    }

    /// The nodes with a copy of a partition: its primary and those after it.
    pub(super) fn members(&self, partition: u32, factor: Option<usize>) -> Vec<usize> {
        let first = self.primary_of(partition).unwrap_or(0);
        let count = self.nodes.len();
        (first..first + factor.unwrap_or(count)).map(|node| node % count).collect()
    }

    pub(super) fn roster(&self) -> ClusterMetadataResponse {
        let name = if self.nodes.len() == 1 { "single-node" } else { "loopback-cluster" };
        let nodes = (0..self.nodes.len()).map(|node| self.row(node)).collect();
        ClusterMetadataResponse { name: name.to_owned(), nodes }
    }

    fn row(&self, node: usize) -> ClusterNodeResponse {
        let single = self.nodes.len() == 1;
        let name = if single { "iggy-node".to_owned() } else { format!("iggy-node-{node}") };
        ClusterNodeResponse {
            name,
            ip: self.nodes[node].ip.clone(),
            tcp_port: self.nodes[node].port,
            quic_port: 0,
            http_port: 0,
            websocket_port: 0,
            role: u8::from(!self.is_leader(node)),
            status: 0,
        }
    }
}

/// A node's replica id, which differs from its position in the roster: 3, 0, 29, 26 and so on.
pub(super) fn replica_id(node: usize) -> u8 {
    ((node * 29 + 3) % 32) as u8
}

#[cfg(test)]
mod tests {
    use iggy_binary_protocol::requests::streams::CreateStreamRequest;
    use iggy_binary_protocol::responses::messages::PollRoutingResponse;
    use iggy_binary_protocol::{Operation, WireDecode, WireEncode, WireOptions, result_code};

    use super::super::testing::{Peer, STREAM, TOPIC, confirmed, name, poll_body, polled};
    use super::super::{Control, Server, ServerOptions};

    fn cluster(count: usize) -> (Vec<Server>, Control, Vec<Peer>) {
        let servers = Server::start_cluster(ServerOptions::default(), count).expect("free ports");
        let control = servers[0].control();
        assert!(control.create_topic(STREAM, TOPIC, 1));
        let peers = (1..).zip(&servers).map(|(id, server)| Peer::new(server.address(), id));
        let peers = peers.collect();
        (servers, control, peers)
    }

    fn route(peer: &mut Peer, request: u64) -> Result<u16, u32> {
        let mut body = poll_body(0, 0, 1);
        peer.write(Operation::NonReplicated, 103, request, &body);
        assert_ne!(peer.read().expect("a reply").status, 0, "routed without auto_commit");
        *body.last_mut().expect("auto_commit") = 1;
        peer.write(Operation::NonReplicated, 103, request, &body);
        let reply = peer.read().expect("a reply");
        if reply.status != 0 {
            return Err(reply.status);
        }
        let (route, _) = PollRoutingResponse::decode(&reply.body).expect("a route");
        Ok(route.primary.tcp_port)
    }

    #[test]
    fn only_the_primary_takes_sends_and_every_node_shows_them() {
        let (_servers, control, mut peers) = cluster(3);
        assert_eq!(confirmed(&peers[0].send(0, 1, 2)), 0);
        assert_eq!(peers[1].send(0, 3, 1).status, 58);
        control.nodes(|nodes| nodes.set_primary(Some(1)));
        assert_eq!(confirmed(&peers[1].send(0, 3, 1)), 2);
        assert_eq!(peers[0].send(0, 4, 1).status, 58);
        control.nodes(|nodes| nodes.set_primary(None));
        for peer in &mut peers {
            assert_eq!(polled(&peer.poll(0, 0, 10)), Ok(vec![0, 1, 2]));
            assert_eq!(peer.send(0, 4, 1).status, 58);
        }
    }

    #[test]
    fn a_follower_shows_less_until_it_leads() {
        let (_servers, control, mut peers) = cluster(2);
        peers[0].send(0, 1, 3);
        peers[0].send(0, 4, 3);
        control.nodes(|nodes| nodes.set_lag(1, 4));
        let seen = peers[1].poll(0, 0, 10);
        assert_eq!(polled(&seen), Ok(vec![0, 1]), "a record is cut");
        assert_eq!(seen.body[4..12], 1u64.to_le_bytes(), "the last offset");
        assert_eq!(polled(&peers[0].poll(0, 0, 10)).map(|seen| seen.len()), Ok(6));
        control.nodes(|nodes| nodes.set_primary(Some(1)));
        assert_eq!(polled(&peers[1].poll(0, 0, 10)).map(|seen| seen.len()), Ok(6));
    }

    #[test]
    fn a_node_that_is_cut_off_answers_from_its_own_state_and_acks_nothing() {
        let (servers, control, mut peers) = cluster(3);
        peers[0].send(0, 1, 2);
        control.cut_off(0);
        assert_eq!(confirmed(&peers[1].send(0, 3, 1)), 2);
        let body = CreateStreamRequest { name: name("new"), options: WireOptions::empty() };
        peers[0].write(Operation::CreateStream, 0, 70, &body.to_bytes());
        assert_eq!(polled(&peers[0].poll(0, 0, 10)), Ok(vec![0, 1]), "the next reply");
        assert_eq!(route(&mut peers[0], 71), Ok(servers[0].address().port()));
        assert_eq!(route(&mut peers[2], 71), Ok(servers[1].address().port()));
        control.rejoin(0);
        assert_eq!(polled(&peers[0].poll(0, 0, 10)), Ok(vec![0, 1, 2]));
        assert_eq!(peers[0].send(0, 4, 1).status, 58);
    }

    #[test]
    fn a_route_names_the_primary_or_whom_a_node_was_told_to_name() {
        let (servers, control, mut peers) = cluster(2);
        let ports: Vec<u16> = servers.iter().map(|server| server.address().port()).collect();
        assert_eq!(route(&mut peers[1], 1), Ok(ports[0]));
        control.nodes(|nodes| nodes.set_named(0, Some(1)));
        assert_eq!(route(&mut peers[0], 1), Ok(ports[1]));
        control.nodes(|nodes| nodes.set_primary(None));
        assert_eq!(route(&mut peers[1], 2), Err(58));
        control.nodes(|nodes| nodes.set_routes(false));
        assert_eq!(route(&mut peers[1], 3), Err(3));
    }

    #[test]
    fn metadata_changes_at_its_leader() {
        let (_servers, control, mut peers) = cluster(2);
        control.nodes(|nodes| nodes.set_leader(1));
        let body = CreateStreamRequest { name: name("new"), options: WireOptions::empty() };
        let codes = peers.iter_mut().map(|peer| {
            peer.write(Operation::CreateStream, 0, 7, &body.to_bytes());
            let reply = peer.read().expect("a reply");
            result_code(&reply.body)
        });
        assert_eq!(codes.collect::<Vec<_>>(), [Some(58), Some(0)]);
    }
}
