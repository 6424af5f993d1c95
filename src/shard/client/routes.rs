//! The primary and the incarnation of each partition of a 0.10 cluster, and the socket to it.
//!
//! A route is asked for once, and again after a refusal. Any node answers, perhaps with an old
//! view, so a cached route never goes back. The first query goes to the node that the client logged
//! in at, its home. Later ones go to the node that refused and to the others in turn, because a
//! node that is cut off from its cluster keeps its old view.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::addresses::Addresses;
use super::pool::{Pool, Reach};
use super::socket::{Flight, Owner};
use super::{Home, SMALL_REPLY, SocketId};
use crate::batch::TopicName;
use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::v010::{self, Context, Replica, Route};
use crate::iggy_wire::{Request, WireError};
use crate::shard::event::ConnFailure;
use crate::time::Millis;

/// The most routes that are cached. Beyond that, they are all asked for again.
const MOST_ROUTES: usize = 1 << 17;
/// How long a topic's partition count is used for balanced sends.
const COUNT_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Partition {
    pub id: u32,
    pub topic: TopicName,
}

/// The socket that leads to a partition's primary.
#[derive(Clone, Debug)]
pub(super) struct Primary {
    pub socket: SocketId,
    pub address: Arc<str>,
    pub context: Context,
}

pub(super) enum Located {
    At(Primary),
    /// A query or a dial is under way.
    Pending,
    /// No address of the primary can be reached.
    Unreachable,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Freshness {
    #[default]
    Stale,
    Asked,
    Fresh,
}

#[derive(Default)]
struct Entry {
    route: Option<Route>,
    freshness: Freshness,
    answered_at: Millis,
    /// The node that has denied being the primary since the latest answer.
    denied_by: Option<Primary>,
    /// The latest query went to a node that had denied it.
    asked_denier: bool,
    /// How often the route was doubted since it last changed.
    doubts: usize,
    /// At partition 0: how many balanced sends the topic has had.
    turns: u32,
}

pub(super) struct Routes {
    pub home: Home,
    entries: BTreeMap<Partition, Entry>,
    addresses: Addresses,
    roster: Freshness,
    /// Requests wait only for the first roster.
    has_roster: bool,
}

impl Routes {
    pub fn new(home: Home) -> Routes {
        let (entries, addresses, roster) = Default::default();
        Routes { home, entries, addresses, roster, has_roster: false }
    }

    /// Starts whatever is missing to reach the primary.
    pub fn locate(
        &mut self,
        now: Millis,
        partition: &Partition,
        pool: &mut Pool,
    ) -> Result<Located, WireError> {
        if self.roster == Freshness::Stale {
            self.roster = Freshness::Asked;
            let timeout = pool.cluster.request_timeout;
            pool.send_read(self.home.socket, &Request::ClusterMetadata, Owner::Roster, timeout);
        }
        let route = self.route(now, partition, pool)?.filter(|_| self.has_roster);
        let Some(route) = route else { return Ok(Located::Pending) };
        let configured = &pool.cluster.addresses;
        let Some(address) = self.addresses.find(now, route.primary, configured, &self.home.place)
        else {
            self.doubt_roster();
            return Ok(Located::Unreachable);
        };
        Ok(match pool.reach(&address) {
            Reach::Up(socket) => Located::At(Primary { socket, address, context: route.context() }),
            Reach::Dialling => Located::Pending,
            Reach::Down => {
                pool.dial(address, VecDeque::new(), false);
                Located::Pending
            }
        })
    }

    /// The partition for the next balanced send. `first` is the topic's partition 0.
    pub fn balance(
        &mut self,
        now: Millis,
        first: &Partition,
        pool: &mut Pool,
    ) -> Result<Option<u32>, WireError> {
        if let Some(entry) = self.entries.get_mut(first)
            && entry.freshness == Freshness::Fresh
            && entry.answered_at + COUNT_LIFETIME < now
        {
            (entry.freshness, entry.doubts) = (Freshness::Stale, 0);
        }
        let route = self.route(now, first, pool)?;
        Ok(route.zip(self.entries.get_mut(first)).map(|(route, entry)| {
            let turn = entry.turns;
            entry.turns = turn.wrapping_add(1);
            turn % route.partitions.max(1)
        }))
    }

    /// The route, unless it is being asked for.
    fn route(
        &mut self,
        now: Millis,
        partition: &Partition,
        pool: &mut Pool,
    ) -> Result<Option<Route>, WireError> {
        match self.entries.get(partition) {
            Some(Entry { freshness: Freshness::Fresh, route, .. }) => return Ok(*route),
            Some(Entry { freshness: Freshness::Asked, .. }) => return Ok(None),
            None if self.entries.len() >= MOST_ROUTES => {
                self.entries.retain(|_, entry| entry.freshness == Freshness::Asked);
            }
            _ => {}
        }
        let (TopicName { stream, topic }, envelope) = (&partition.topic, pool.login.next(true));
        let frame = v010::encode_route((stream, topic), partition.id, envelope)?;
        let entry = self.entries.entry(partition.clone()).or_default();
        let denier = entry.denied_by.as_ref().filter(|_| !entry.asked_denier).map(|it| it.socket);
        (entry.freshness, entry.asked_denier) = (Freshness::Asked, denier.is_some());
        let (doubts, is_denied) = (entry.doubts, entry.denied_by.is_some());
        let primary = entry.route.map(|route| route.primary);
        if let Some(primary) = primary.filter(|_| doubts > 1) {
            self.dial_another_node(now, primary, doubts, pool);
        }
        // Deniers take every second turn, so halving lets each socket have one.
        let turn = if is_denied { doubts / 2 } else { doubts };
        let socket = denier.or_else(|| pool.socket_in_turn(turn)).unwrap_or(self.home.socket);
        let (owner, timeout) = (Owner::Route(partition.clone()), pool.cluster.request_timeout);
        let flight = Flight::new(owner, Expect::Primary, SMALL_REPLY, timeout);
        pool.send(socket, envelope.number, frame, flight);
        Ok(None)
    }

    /// Connects to a replica other than `primary`, so that a later query can go there.
    fn dial_another_node(&mut self, now: Millis, primary: u8, turn: usize, pool: &mut Pool) {
        let others: Vec<u8> = self.addresses.replicas().filter(|id| *id != primary).collect();
        let Some(&replica) = others.get(turn % others.len().max(1)) else { return };
        let address = self.addresses.find(now, replica, &pool.cluster.addresses, &self.home.place);
        if let Some(address) = address.filter(|it| matches!(pool.reach(it), Reach::Down)) {
            pool.dial(address, VecDeque::new(), false);
        }
    }

    /// The route is asked for again before its next use.
    pub fn doubt(&mut self, partition: &Partition, denied_by: Option<Primary>) {
        let Some(entry) = self.entries.get_mut(partition) else { return };
        if entry.freshness == Freshness::Fresh {
            (entry.freshness, entry.denied_by) = (Freshness::Stale, denied_by);
            entry.doubts += 1;
        }
    }

    /// The caller has been told that the partition is gone, so any incarnation may follow.
    pub fn forget(&mut self, partition: &Partition) {
        self.entries.remove(partition);
    }

    /// Takes the answer to a query, or `None` if it failed. Returns whether the partition is
    /// another one than before.
    pub fn handle_route(&mut self, now: Millis, partition: &Partition, new: Option<Route>) -> bool {
        let entry = self.entries.entry(partition.clone()).or_default();
        let denier = entry.denied_by.take();
        let Some(new) = new else {
            (entry.freshness, entry.doubts) = (Freshness::Stale, entry.doubts + 1);
            return false;
        };
        let old = entry.route.unwrap_or(new);
        let is_newer = (new.incarnation, new.view) >= (old.incarnation, old.view);
        let route = if is_newer { new } else { old };
        if entry.route.is_none() || route.view != old.view {
            entry.doubts = 0;
        }
        (entry.route, entry.freshness, entry.answered_at) = (Some(route), Freshness::Fresh, now);
        if let Some(denier) = denier.filter(|_| route.primary == old.primary) {
            self.addresses.handle_denial(route.primary, &denier.address);
            // A node may have joined the cluster or changed its address.
            self.doubt_roster();
        }
        route.incarnation != old.incarnation
    }

    /// Takes the roster, or `None` if the query failed. The known addresses then serve until one
    /// of them fails.
    pub fn handle_roster(&mut self, roster: Option<&[Replica]>) {
        (self.roster, self.has_roster) = (Freshness::Fresh, true);
        if let Some(roster) = roster {
            self.addresses.handle_roster(roster, &self.home.place);
        }
    }

    pub fn handle_dial_failure(&mut self, now: Millis, address: Arc<str>, error: ConnFailure) {
        self.addresses.handle_dial_failure(now, address, error);
    }

    /// Why the partition's primary cannot be reached, if a dial has failed.
    pub fn failure(&self, partition: &Partition, pool: &Pool) -> Option<ConnFailure> {
        let primary = self.entries.get(partition)?.route?.primary;
        let is_up = |address: &str| matches!(pool.reach(address), Reach::Up(_));
        let (address, error) = self.addresses.failure(primary, is_up)?;
        let why = match error {
            ConnFailure::Dial { why, .. } | ConnFailure::Tls { why, .. } => why.clone(),
            other => other.to_string(),
        };
        let Partition { id, topic } = partition;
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

    fn doubt_roster(&mut self) {
        if self.roster == Freshness::Fresh {
            self.roster = Freshness::Stale;
        }
    }
}
