//! Finds and caches the *route* of each partition of a 0.10 cluster: which node is its primary, and
//! which *incarnation* of the partition exists. A topic that is deleted and created again has a new
//! incarnation.
//!
//! The client asks for a route at its first use, and again after a node has refused a request. Any
//! node answers, but perhaps from an old view, so an older route never replaces a newer one. The
//! first query goes to the node at which the client logged in. Later ones alternate between the
//! node that refused and the other nodes, because a node that is cut off from its cluster keeps its
//! old view.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::addresses::ReplicaAddresses;
use super::pool::{SocketPool, SocketState};
use super::socket::{PendingRequest, ReplyRecipient};
use super::{LoginNode, MAX_INTERNAL_REPLY_BYTES, SocketId};
use crate::batch::TopicName;
use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::v010::{self, Context, Replica, Route};
use crate::iggy_wire::{Request, WireError};
use crate::net::error::ConnFailure;
use crate::time::Millis;

/// The most partitions whose primary node (their *route*) is cached. When the cache is full, it is
/// emptied.
const MAX_ROUTES: usize = 1 << 17;
/// How long a topic's partition count is cached for balanced sends, which go to its partitions
/// round-robin.
const PARTITION_COUNT_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicPartition {
    pub id: u32,
    pub topic: TopicName,
}

/// The socket that leads to a partition's primary.
#[derive(Clone, Debug)]
pub(super) struct PrimaryConnection {
    /// The node's [`Replica::id`].
    pub replica: u8,
    pub socket: SocketId,
    pub address: Arc<str>,
    pub routing_header_fields: Context,
}

pub(super) enum PrimaryLookup {
    At(PrimaryConnection),
    /// The route is being asked for, or the primary is being connected to.
    Pending,
    /// No address of the primary can be reached.
    Unreachable,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CacheFreshness {
    #[default]
    Stale,
    Asked,
    Fresh,
}

#[derive(Default)]
struct RouteEntry {
    route: Option<Route>,
    freshness: CacheFreshness,
    answered_at: Millis,
    /// The node that has denied being the primary since the latest answer.
    refusing_node: Option<PrimaryConnection>,
    /// The latest query went to the node that denied being the primary, so the next one goes to
    /// another.
    asked_refusing_node: bool,
    /// How often the route has been marked stale since it last changed. This selects the node to
    /// ask next.
    times_marked_stale: usize,
    /// In the entry of partition 0: the number of balanced sends to the topic, which selects the
    /// partition of the next one.
    balanced_send_count: u32,
}

pub(super) struct Routes {
    pub login_node: LoginNode,
    entries: BTreeMap<TopicPartition, RouteEntry>,
    addresses: ReplicaAddresses,
    roster_freshness: CacheFreshness,
    /// The list of nodes has arrived at least once. Requests do not wait for a later refresh.
    has_roster: bool,
}

impl Routes {
    pub fn new(home: LoginNode) -> Routes {
        Routes {
            login_node: home,
            entries: BTreeMap::new(),
            addresses: ReplicaAddresses::default(),
            roster_freshness: CacheFreshness::Stale,
            has_roster: false,
        }
    }

    /// Returns the socket to the partition's primary. If the list of nodes, the route or the socket
    /// is missing, starts to get it.
    pub fn locate_primary(
        &mut self,
        now: Millis,
        partition: &TopicPartition,
        pool: &mut SocketPool,
    ) -> Result<PrimaryLookup, WireError> {
        if self.roster_freshness == CacheFreshness::Stale {
            self.roster_freshness = CacheFreshness::Asked;
            let timeout = pool.cluster.request_timeout;
            pool.send_bodyless_request(
                self.login_node.socket,
                &Request::ClusterMetadata,
                ReplyRecipient::Roster,
                timeout,
            );
        }
        let route = self.find_or_request_route(now, partition, pool)?.filter(|_| self.has_roster);
        let Some(route) = route else { return Ok(PrimaryLookup::Pending) };
        let configured = &pool.cluster.addresses;
        let Some(address) = self.addresses.next_address_to_try(
            now,
            route.primary,
            configured,
            &self.login_node.remote_end,
        ) else {
            self.mark_roster_stale();
            return Ok(PrimaryLookup::Unreachable);
        };
        Ok(match pool.socket_state_of(&address) {
            SocketState::Up(socket) => PrimaryLookup::At(PrimaryConnection {
                replica: route.primary,
                socket,
                address,
                routing_header_fields: route.context(),
            }),
            SocketState::Dialling => PrimaryLookup::Pending,
            SocketState::Down => {
                pool.dial(address, VecDeque::new(), false);
                PrimaryLookup::Pending
            }
        })
    }

    /// Picks the partition for the next balanced send, round-robin. `first` is the topic's
    /// partition 0, whose route has the partition count. Returns `None` while that route is being
    /// asked for.
    pub fn next_balanced_partition(
        &mut self,
        now: Millis,
        first: &TopicPartition,
        pool: &mut SocketPool,
    ) -> Result<Option<u32>, WireError> {
        if let Some(entry) = self.entries.get_mut(first)
            && entry.freshness == CacheFreshness::Fresh
            && entry.answered_at + PARTITION_COUNT_LIFETIME < now
        {
            entry.freshness = CacheFreshness::Stale;
            entry.times_marked_stale = 0;
        }
        let route = self.find_or_request_route(now, first, pool)?;
        Ok(route.zip(self.entries.get_mut(first)).map(|(route, entry)| {
            let turn = entry.balanced_send_count;
            entry.balanced_send_count = turn.wrapping_add(1);
            turn % route.partitions.max(1)
        }))
    }

    /// Returns the cached route if it is fresh. Otherwise asks for it, unless a query is already in
    /// flight.
    fn find_or_request_route(
        &mut self,
        now: Millis,
        partition: &TopicPartition,
        pool: &mut SocketPool,
    ) -> Result<Option<Route>, WireError> {
        match self.entries.get(partition) {
            Some(RouteEntry { freshness: CacheFreshness::Fresh, route, .. }) => return Ok(*route),
            Some(RouteEntry { freshness: CacheFreshness::Asked, .. }) => return Ok(None),
            None if self.entries.len() >= MAX_ROUTES => {
                self.entries.retain(|_, entry| entry.freshness == CacheFreshness::Asked);
            }
            _ => {}
        }
        let TopicName { stream, topic } = &partition.topic;
        let envelope = pool.login.next_request_envelope(true);
        let frame = v010::encode_route((stream, topic), partition.id, envelope)?;
        let entry = self.entries.entry(partition.clone()).or_default();
        let refusing_node = entry
            .refusing_node
            .as_ref()
            .filter(|_| !entry.asked_refusing_node)
            .map(|refusing_node| refusing_node.socket);
        entry.freshness = CacheFreshness::Asked;
        entry.asked_refusing_node = refusing_node.is_some();
        let times_stale = entry.times_marked_stale;
        let is_denied = entry.refusing_node.is_some();
        let primary = entry.route.map(|route| route.primary);
        if let Some(primary) = primary.filter(|_| times_stale > 1) {
            self.dial_another_node(now, primary, times_stale, pool);
        }
        // Every second query goes to the node that refused. Halve the count, so that the queries in
        // between still reach every socket.
        let turn = if is_denied { times_stale / 2 } else { times_stale };
        let socket = refusing_node
            .or_else(|| pool.round_robin_socket(turn))
            .unwrap_or(self.login_node.socket);
        let recipient = ReplyRecipient::Route(partition.clone());
        let timeout = pool.cluster.request_timeout;
        let pending =
            PendingRequest::new(recipient, Expect::Primary, MAX_INTERNAL_REPLY_BYTES, timeout);
        pool.send(socket, envelope.number, frame, pending.holdable_if(true));
        Ok(None)
    }

    /// Connects to a replica other than `primary`, so that a later query can go there.
    fn dial_another_node(&mut self, now: Millis, primary: u8, turn: usize, pool: &mut SocketPool) {
        let others: Vec<u8> = self.addresses.replicas().filter(|id| *id != primary).collect();
        let Some(&replica) = others.get(turn % others.len().max(1)) else { return };
        let address = self.addresses.next_address_to_try(
            now,
            replica,
            &pool.cluster.addresses,
            &self.login_node.remote_end,
        );
        if let Some(address) =
            address.filter(|address| matches!(pool.socket_state_of(address), SocketState::Down))
        {
            pool.dial(address, VecDeque::new(), false);
        }
    }

    /// Marks the route as stale, so that it is asked for again before its next use. `denied_by` is
    /// the node that has just denied being the primary, if any.
    pub fn mark_stale(&mut self, partition: &TopicPartition, denied_by: Option<PrimaryConnection>) {
        let Some(entry) = self.entries.get_mut(partition) else { return };
        if entry.freshness == CacheFreshness::Fresh {
            entry.freshness = CacheFreshness::Stale;
            entry.refusing_node = denied_by;
            entry.times_marked_stale += 1;
        }
    }

    /// Drops the route of a partition that the caller knows to be gone, so that the route of a
    /// recreated topic is accepted.
    pub fn forget_route(&mut self, partition: &TopicPartition) {
        self.entries.remove(partition);
    }

    /// Records the answer to a query for a route, or `None` if the query failed. Returns true if
    /// the partition was deleted and created again since the previous answer.
    pub fn handle_route(
        &mut self,
        now: Millis,
        partition: &TopicPartition,
        new: Option<Route>,
    ) -> bool {
        let entry = self.entries.entry(partition.clone()).or_default();
        let refusing_node = entry.refusing_node.take();
        let Some(new) = new else {
            entry.freshness = CacheFreshness::Stale;
            entry.times_marked_stale += 1;
            return false;
        };
        let old = entry.route.unwrap_or(new);
        let is_newer = (new.incarnation, new.view) >= (old.incarnation, old.view);
        let route = if is_newer { new } else { old };
        if entry.route.is_none() || route.view != old.view {
            entry.times_marked_stale = 0;
        }
        entry.route = Some(route);
        entry.freshness = CacheFreshness::Fresh;
        entry.answered_at = now;
        if let Some(refusing_node) = refusing_node.filter(|_| route.primary == old.primary) {
            self.addresses.handle_not_primary(route.primary, &refusing_node.address);
            // A node may have joined the cluster or changed its address.
            self.mark_roster_stale();
        }
        route.incarnation != old.incarnation
    }

    /// Records the list of nodes, or `None` if the request for it failed. In that case the known
    /// addresses are used until one of them fails.
    pub fn handle_roster(&mut self, roster: Option<&[Replica]>) {
        self.roster_freshness = CacheFreshness::Fresh;
        self.has_roster = true;
        if let Some(roster) = roster {
            self.addresses.handle_roster(roster, &self.login_node.remote_end);
        }
    }

    pub fn handle_dial_failure(&mut self, now: Millis, address: Arc<str>, error: ConnFailure) {
        self.addresses.handle_dial_failure(now, address, error);
    }

    /// Why the partition's primary cannot be reached, if a dial has failed.
    pub fn primary_dial_failure(
        &self,
        partition: &TopicPartition,
        pool: &SocketPool,
    ) -> Option<ConnFailure> {
        let primary = self.entries.get(partition)?.route?.primary;
        let is_up = |address: &str| matches!(pool.socket_state_of(address), SocketState::Up(_));
        let (address, error) = self.addresses.dial_failure_of_replica(primary, is_up)?;
        let why = match error {
            ConnFailure::Dial { why, .. } | ConnFailure::Tls { why, .. } => why.clone(),
            other => other.to_string(),
        };
        let TopicPartition { id, topic } = partition;
        let why = format!(
            "{why}; it is the primary of {topic} partition {id}: start it, correct the address \
             that it advertises, or list every node in addresses"
        );
        let address = address.to_string();
        Some(match error {
            ConnFailure::Tls { .. } => ConnFailure::Tls { address, why },
            _ => ConnFailure::Dial { address, why },
        })
    }

    fn mark_roster_stale(&mut self) {
        if self.roster_freshness == CacheFreshness::Fresh {
            self.roster_freshness = CacheFreshness::Stale;
        }
    }
}
