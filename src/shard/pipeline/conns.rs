//! The connections of a shard to Iggy clusters, and the requests that are in flight on them.
//!
//! A *slot* stands for one connection across its reconnects, and is identified by a [`ConnId`]. It
//! leads either to one named node, or to the first configured address that answers. A slot that
//! goes down is dialled again after a back-off, for as long as it is wanted:
//!
//! A feed *uses* a slot for its polls or its sends, and *visits* one to ask another node a
//! question. A *pooled* slot serves polls that read ahead or staged sends, and stays open for a
//! while when no feed needs it. Any other slot is closed, and may later be reused for another node.

mod staging;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::clusters::KnownClusters;
use super::lookups::SharedTopicLookups;
use super::paths::{PacedPaths, Pacing, PathId};
use super::waiter;
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::commit::policy::Backoff;
use crate::config::{ClusterPlan, MirrorPlan, same_address};
use crate::iggy_client::cluster::nodes::Nodes;
use crate::iggy_client::cluster::send_choice::WriteKind;
use crate::iggy_client::cluster::view::ClusterView;
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_client::wait::Capabilities;
use crate::iggy_wire::{Node, Reply, Request, ServerError};
use crate::net::error::{ConnFailure, Place};
use crate::pacing::{Delivery, Direction, PathKey, TcpRoundTrip};
use crate::shard::event::Output;
use crate::time::{Millis, Now};

/// The most upstream connections that the feeds of one source are assigned on one shard. There are
/// several because the server answers the polls of a connection one at a time. Further connections
/// are opened only to read ahead, or when long polls have filled these.
pub const UPSTREAM_CONNECTIONS: usize = 4;
/// The most connections of one source to one destination node on one shard. The feeds start on as
/// few as upstream, because every login delays them. The others are opened for large backlogs.
pub const DOWNSTREAM_CONNECTIONS: usize = 16;

/// The reply to a topic lookup fits [`MAX_TOPIC_REPLY_BYTES`] if the topic has at most this many
/// partitions.
pub(crate) const MAX_PARTITIONS: u64 = 4096;
/// The largest reply to accept for a topic lookup, in bytes. Each partition takes 40 bytes on
/// server 0.9, and 66 plus two for each replica on 0.10. The rest is room for the topic's name and
/// options.
pub(crate) const MAX_TOPIC_REPLY_BYTES: u64 = MAX_PARTITIONS * 96;

/// Builds the request for a topic's creation time and partitions.
pub(crate) fn topic_lookup_request(topic: &TopicName) -> Request {
    Request::Topic { stream: topic.stream.clone(), topic: topic.topic.clone() }
}

/// The direction in which a connection carries messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// The cluster that messages are read from.
    Upstream,
    /// The cluster that messages are written to.
    Downstream,
}

/// The state of a slot. `proven` means that a request has succeeded since the login.
#[derive(Debug)]
enum SlotState {
    Down { dial_at: Millis },
    Dialling,
    Up { proven: bool },
    Closing { proven: bool },
}

/// Describes the connection that a feed needs.
#[derive(Clone, Copy, Debug)]
pub struct ConnOptions<'a> {
    /// The feed that needs the connection.
    pub feed: FeedId,
    /// The feed's source. Sources never share a connection.
    pub source: &'a SourceKey,
    /// Whether the feed reads or writes over the connection.
    pub side: Side,
    /// The cluster to connect to.
    pub cluster: &'a Arc<ClusterPlan>,
    /// The node to connect to, or `None` for the first configured address that answers.
    pub node: Option<&'a Arc<str>>,
}

impl<'a> ConnOptions<'a> {
    /// The options of a mirror feed's connection to upstream.
    pub(crate) fn upstream(feed: FeedId, plan: &'a MirrorPlan) -> ConnOptions<'a> {
        let source = &plan.key;
        let cluster = &plan.from;
        ConnOptions { feed, source, side: Side::Upstream, cluster, node: None }
    }
}

/// Whether a slot can take requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reach {
    /// The connection is logged in.
    Up,
    /// The connection is being dialled, or is about to be.
    Soon,
    /// The last dial failed with this error, and the next one is not due yet.
    Failed(String),
}

/// One connection to Iggy across its reconnects, with the feeds that depend on it.
#[derive(Debug)]
pub struct Slot {
    /// The source that owns the slot. It is empty once that source has been removed.
    source: SourceKey,
    side: Side,
    pub(crate) cluster: Arc<ClusterPlan>,
    node: Option<Arc<str>>,
    state: SlotState,
    backoff: Backoff,
    /// Whether a dial has failed since the slot was last up.
    pub(crate) has_failed_dial: bool,
    /// Feeds that use this slot.
    pub feeds: Vec<FeedId>,
    /// Feeds that send queries here but are assigned to another slot.
    pub visitors: Vec<FeedId>,
    /// For a slot in the read pool (the connections for reading ahead), the time until which it
    /// stays open without a feed.
    in_read_pool_until: Option<Millis>,
    /// The number of requests that await their reply.
    pub(crate) requests_in_flight: u32,
    /// Why the connection is down, if it has failed since it was last up.
    pub(crate) down_cause: Option<ConnFailure>,
    /// The server that the last successful dial reached.
    place: Option<Place>,
    roster: RosterState,
    /// Whether the server can report the leader of a partition.
    can_report_primaries: bool,
    /// The round-trip time to this server is known to be short.
    pub is_near: bool,
    /// What the server supported at the latest login.
    pub(crate) capabilities: Capabilities,
    /// The pacing window in which this connection's polls or sends count as in flight.
    pub(crate) pacing_path: PathId,
    /// The round-trip time that TCP had measured at the latest large request or reply.
    round_trip: Option<TcpRoundTrip>,
    has_met_window_limit: bool,
    latest_staging_feed: Option<FeedId>,
}

/// What is known of the *roster*, which is the server's list of the nodes in its cluster.
#[derive(Debug, PartialEq, Eq)]
enum RosterState {
    Unasked,
    Asked,
    Known(Nodes),
}

/// All connection slots of a shard, and the requests that await a reply on them.
#[derive(Debug, Default)]
pub struct Conns {
    /// The sources that must not send, because the daemon's lease has run out.
    sources_without_lease: BTreeSet<SourceKey>,
    slots: Vec<Slot>,
    pending_requests: HashMap<Ticket, (ConnId, waiter::RequestOrigin)>,
    last_ticket: u64,
    /// For each request that could not reach its partition's primary, the reason.
    unreachable_primary_cause: BTreeMap<Ticket, ConnFailure>,
    /// The ticket of the reply that is being delivered to a feed.
    ticket_being_delivered: Option<Ticket>,
    pub(crate) clusters: KnownClusters,
    pub(crate) paced_paths: PacedPaths,
    pub(crate) topic_lookups: SharedTopicLookups,
}

impl Conns {
    pub fn new(pacing: Pacing) -> Conns {
        Conns { paced_paths: PacedPaths::new(pacing), ..Conns::default() }
    }

    /// Assigns a slot to a feed. Each feed gets a slot of its own until the source has
    /// [`UPSTREAM_CONNECTIONS`] to that node. After that, it shares the slot with the fewest feeds.
    pub fn assign(&mut self, options: ConnOptions<'_>, now: Millis, backoff: Backoff) -> ConnId {
        self.assign_unshared(options, now, backoff, UPSTREAM_CONNECTIONS).unwrap_or_else(|| {
            let used = self.slots.iter().enumerate().filter(|(_, slot)| slot.is_used_for(&options));
            let index = used.min_by_key(|(_, slot)| slot.feeds.len()).map_or(0, |(index, _)| index);
            self.slots[index].feeds.push(options.feed);
            conn_id_of_index(index)
        })
    }

    /// Assigns a feed a slot of its own, unless the source already uses `limit` slots to that node.
    pub(crate) fn assign_unshared(
        &mut self,
        options: ConnOptions<'_>,
        now: Millis,
        backoff: Backoff,
        limit: usize,
    ) -> Option<ConnId> {
        if self.slots.iter().filter(|slot| slot.is_used_for(&options)).count() >= limit {
            return None;
        }
        let index = self.find_or_add_vacant_slot(&options, now, backoff);
        self.slots[index].feeds.push(options.feed);
        Some(conn_id_of_index(index))
    }

    /// Gives a feed temporary use of a slot, for queries to a node other than the one that it polls
    /// or sends to. An existing slot to that node is reused.
    pub fn visit(&mut self, options: ConnOptions<'_>, now: Millis, backoff: Backoff) -> ConnId {
        let is_shared = |slot: &Slot| slot.should_stay_open() && slot.staging_feed().is_none();
        let known = self.slots.iter().position(|it| it.matches_options(&options) && is_shared(it));
        let index = known.unwrap_or_else(|| self.find_or_add_vacant_slot(&options, now, backoff));
        let visitors = &mut self.slots[index].visitors;
        if !visitors.contains(&options.feed) {
            visitors.push(options.feed);
        }
        conn_id_of_index(index)
    }

    /// Opens a further connection for polls that read ahead. It stays open until `until`.
    pub(crate) fn open_read_pool_slot(
        &mut self,
        options: ConnOptions<'_>,
        now: Millis,
        backoff: Backoff,
        until: Millis,
    ) {
        let index = self.find_or_add_vacant_slot(&options, now, backoff);
        self.keep_in_read_pool(conn_id_of_index(index), until);
    }

    /// Opens up to `wanted` slots to which feeds can move, but leaves the source no more than
    /// `limit`. They stay in the read pool for `period`. Opens none while another slot is being
    /// dialled. Returns whether any slot may be about to come up.
    pub(crate) fn open_spare_slots(
        &mut self,
        options: ConnOptions<'_>,
        backoff: &Backoff,
        period: Range<Millis>,
        wanted: usize,
        limit: usize,
    ) -> bool {
        let slots = self.slots_of_source(options.source, options.side);
        let open: Vec<ConnId> = slots.filter(|conn| self.slot(*conn).should_stay_open()).collect();
        if open.iter().any(|conn| !self.is_up(*conn)) {
            return true;
        }
        let count = wanted.min(limit.saturating_sub(open.len()));
        for _ in 0..count {
            self.open_read_pool_slot(options, period.start, backoff.clone(), period.end);
        }
        count > 0
    }

    /// How many upstream slots beyond [`UPSTREAM_CONNECTIONS`] the feeds of a source keep open
    /// outside the read pool.
    pub(crate) fn extra_slots_with_feeds(&self, source: &SourceKey) -> usize {
        let slots = self.slots_of_source(source, Side::Upstream).map(|conn| self.slot(conn));
        let kept = slots.filter(|slot| !slot.feeds.is_empty() && slot.in_read_pool_until.is_none());
        kept.count().saturating_sub(UPSTREAM_CONNECTIONS)
    }

    pub(crate) fn keep_in_read_pool(&mut self, conn: ConnId, until: Millis) {
        self.slots[conn.0 as usize].in_read_pool_until = Some(until);
    }

    /// Takes a slot that feeds use out of the read pool. It stays open for those feeds.
    pub(crate) fn remove_from_read_pool(&mut self, conn: ConnId) {
        self.slots[conn.0 as usize].in_read_pool_until = None;
    }

    /// Gives up a connection for reading ahead that has not logged in yet. Its login may still be
    /// queued behind other logins, and is then never sent.
    pub(crate) fn cancel_read_pool_dial(&mut self, conn: ConnId, out: &mut Vec<Output>) {
        let slot = &mut self.slots[conn.0 as usize];
        if slot.is_dialling_for_read_pool() && slot.feeds.is_empty() && slot.visitors.is_empty() {
            slot.in_read_pool_until = None;
            // The dial has not failed, so the next one need not wait for a back-off.
            slot.state = SlotState::Closing { proven: true };
            out.push(Output::Close { conn });
        }
    }

    /// The slots of a source's read pool, which serve the polls that read ahead.
    pub(crate) fn read_pool_slots(&self, source: &SourceKey) -> impl Iterator<Item = ConnId> {
        let is_pooled = |conn: &ConnId| self.slot(*conn).in_read_pool_until.is_some();
        self.slots_of_source(source, Side::Upstream).filter(is_pooled)
    }

    pub(crate) fn slots_of_source(
        &self,
        source: &SourceKey,
        side: Side,
    ) -> impl Iterator<Item = ConnId> {
        let own = self.slots.iter().enumerate();
        own.filter(move |(_, slot)| slot.side == side && slot.source == *source)
            .map(|(index, _)| conn_id_of_index(index))
    }

    /// Returns the index of a slot without feeds for this target. It prefers an unused slot to the
    /// same node, then recycles an abandoned slot, and only then adds one.
    fn find_or_add_vacant_slot(
        &mut self,
        options: &ConnOptions<'_>,
        now: Millis,
        backoff: Backoff,
    ) -> usize {
        let free = |slot: &Slot| {
            slot.matches_options(options)
                && slot.feeds.is_empty()
                && slot.in_read_pool_until.is_none()
        };
        if let Some(index) = self.slots.iter().position(free) {
            return index;
        }
        let direction = match options.side {
            Side::Upstream => Direction::Read,
            Side::Downstream => Direction::Write,
        };
        let path = self
            .paced_paths
            .find_or_add_path(&PathKey { cluster: options.cluster.key.clone(), direction });
        let new_slot = Slot::new(options, backoff, path);
        match self.slots.iter().position(|slot| slot.is_recyclable(now)) {
            Some(index) => {
                self.slots[index] = new_slot;
                index
            }
            None => {
                self.slots.push(new_slot);
                self.slots.len() - 1
            }
        }
    }

    pub(crate) fn add_feed_to_slot(&mut self, feed: FeedId, conn: ConnId) {
        self.slots[conn.0 as usize].feeds.push(feed);
    }

    /// Ends a feed's use of a slot.
    pub(crate) fn release_slot(&mut self, feed: FeedId, conn: ConnId, out: &mut Vec<Output>) {
        self.slots[conn.0 as usize].feeds.retain(|user| *user != feed);
        self.close_if_unwanted(conn, out);
    }

    /// Whether a request of this feed is in flight.
    pub(super) fn has_request_of(&self, feed: FeedId) -> bool {
        self.pending_requests.values().any(|(_, waiter)| waiter.feed == feed)
    }

    /// Releases every slot that a feed holds, whether for its polls and sends or for queries to
    /// other nodes.
    pub(super) fn remove_feed(&mut self, feed: FeedId, out: &mut Vec<Output>) {
        (0..self.slots.len())
            .for_each(|index| self.release_slot(feed, conn_id_of_index(index), out));
        self.release_other_node_slots(feed, out);
    }

    /// Closes every slot of a source, even one that is being dialled. Returns true if all of them
    /// are already down.
    pub(super) fn close_source(&mut self, source: &SourceKey, out: &mut Vec<Output>) -> bool {
        let mut are_down = true;
        for (index, slot) in
            self.slots.iter_mut().enumerate().filter(|(_, slot)| slot.source == *source)
        {
            slot.in_read_pool_until = None;
            if matches!(slot.state, SlotState::Dialling | SlotState::Up { .. }) {
                slot.state = SlotState::Closing { proven: false };
                out.push(Output::Close { conn: conn_id_of_index(index) });
            }
            are_down &= matches!(slot.state, SlotState::Down { .. });
        }
        are_down
    }

    /// Closes the slots of these sources, whose lease in etcd has expired, and dials none of them
    /// until the next call.
    pub(super) fn set_sources_without_lease(
        &mut self,
        sources: BTreeSet<SourceKey>,
        out: &mut Vec<Output>,
    ) {
        sources.iter().for_each(|source| _ = self.close_source(source, out));
        self.sources_without_lease = sources;
    }

    /// Makes the slots of a removed source available to other sources. They must be down and
    /// without feeds.
    pub(super) fn forget_source(&mut self, source: &SourceKey) {
        for slot in self.slots.iter_mut().filter(|slot| slot.source == *source) {
            slot.source = SourceKey::default();
            slot.state = SlotState::Down { dial_at: Millis(0) };
        }
    }

    /// Releases the slots that a feed held only to query other nodes.
    pub(crate) fn release_other_node_slots(&mut self, feed: FeedId, out: &mut Vec<Output>) {
        for index in 0..self.slots.len() {
            let visitors = &mut self.slots[index].visitors;
            if visitors.contains(&feed) {
                visitors.retain(|visitor| *visitor != feed);
                self.close_if_unwanted(conn_id_of_index(index), out);
            }
        }
    }

    /// Closes the slot if no feed needs it and it is not in the read pool.
    pub(crate) fn close_if_unwanted(&mut self, conn: ConnId, out: &mut Vec<Output>) {
        if !self.slot(conn).should_stay_open() {
            self.close_slot(conn, out);
        }
    }

    /// Whether the slot can take requests.
    pub fn reach(&self, conn: ConnId, now: Millis) -> Reach {
        let slot = self.slot(conn);
        match (&slot.state, &slot.down_cause) {
            (SlotState::Up { .. }, _) => Reach::Up,
            (SlotState::Down { dial_at }, Some(why)) if *dial_at > now => {
                Reach::Failed(why.to_string())
            }
            _ => Reach::Soon,
        }
    }

    /// Returns the error if every slot to this node has failed to connect and is waiting to retry.
    pub fn unreachable(&self, options: ConnOptions<'_>, now: Millis) -> Option<String> {
        let slots_to_node =
            (0..self.slots.len()).filter(|index| self.slots[*index].matches_options(&options));
        let mut reaches =
            slots_to_node.map(|index| self.reach(conn_id_of_index(index), now)).peekable();
        reaches.peek()?;
        let failed = |reach| if let Reach::Failed(why) = reach { Some(why) } else { None };
        reaches.map(failed).collect::<Option<Vec<String>>>()?.pop()
    }

    /// Whether the caller is to request the list of nodes on this connection. Only the first caller
    /// after each login gets true.
    pub fn takes_roster(&mut self, conn: ConnId) -> bool {
        let slot = &mut self.slots[conn.0 as usize];
        let takes = slot.roster == RosterState::Unasked;
        if takes {
            slot.roster = RosterState::Asked;
        }
        takes
    }

    /// Records the server's list of nodes. `None` means that the request failed, so that a feed
    /// will ask again.
    pub fn roster(&mut self, conn: ConnId, roster: Option<&[Node]>) {
        let slot = &mut self.slots[conn.0 as usize];
        slot.roster = match (roster, &slot.place) {
            (Some(nodes), Some(place)) => {
                let nodes = Nodes::new(&slot.cluster.addresses, nodes, place);
                self.clusters.handle_roster(&slot.cluster.key, nodes.are_several());
                if slot.guest().is_none() {
                    self.clusters
                        .write_hints(&slot.cluster.key)
                        .handle_roster(nodes.clone(), place);
                }
                RosterState::Known(nodes)
            }
            _ => RosterState::Unasked,
        };
    }

    /// Handles the reply to a request for the list of nodes. After a failure, the list can be
    /// requested again.
    pub(super) fn handle_roster(
        &mut self,
        conn: ConnId,
        reply: Result<Reply, Failure>,
    ) -> Result<(), Failure> {
        let roster = match reply {
            Ok(Reply::Cluster(nodes)) => {
                self.proven(conn);
                Ok(nodes)
            }
            // A permanent refusal, such as a missing permission, will not change. The configured
            // addresses then have to serve as the list.
            Err(Failure::Refused(code)) if !(ServerError { code }).is_passing() => Ok(Vec::new()),
            Ok(_) => Err(Failure::Malformed("unexpected reply type".into())),
            Err(failure) => Err(failure),
        };
        self.roster(conn, roster.as_deref().ok());
        roster.map(drop)
    }

    /// Moves the slots that may lead to any node of a cluster to the node that `view` has in use.
    pub(super) fn follow_view(
        &mut self,
        cluster: &Arc<str>,
        view: &ClusterView,
        out: &mut Vec<Output>,
    ) {
        self.leave_lost_nodes(cluster, view, out);
        let used_before = self.clusters.view(cluster).and_then(|view| view.in_use.as_ref());
        let has_new_node = view.in_use.is_some() && view.in_use.as_ref() != used_before;
        for (index, slot) in self.slots.iter_mut().enumerate() {
            if slot.cluster.key != *cluster || slot.node.is_some() {
                continue;
            }
            let polls_there = slot.side == Side::Upstream && !slot.capabilities.polls_primaries;
            match (&slot.state, &slot.place) {
                (SlotState::Up { .. }, Some(place)) if view.should_leave(place, polls_there) => {
                    // Nothing has failed, so the next dial need not wait for a back-off.
                    slot.state = SlotState::Closing { proven: true };
                    out.push(Output::Close { conn: conn_id_of_index(index) });
                }
                (SlotState::Down { .. }, _) if has_new_node => {
                    slot.state = SlotState::Down { dial_at: Millis(0) }
                }
                _ => {}
            }
        }
    }

    /// Closes the slots that send to a node which the cluster has lost since the previous view.
    /// Their feeds then move without waiting for a timeout. They may return if no other node leads.
    fn leave_lost_nodes(&mut self, cluster: &str, view: &ClusterView, out: &mut Vec<Output>) {
        for conn in (0..self.slots.len()).map(conn_id_of_index) {
            let slot = self.slot(conn);
            let is_lost = |view: &ClusterView| view.has_lost(slot.address());
            let sends_there = slot.side == Side::Downstream && *slot.cluster.key == *cluster;
            if sends_there && is_lost(view) && !self.clusters.view(cluster).is_some_and(is_lost) {
                self.close_slot(conn, out);
            }
        }
    }

    /// Tells the shard's other feeds that the node of `conn` accepts such writes.
    pub(crate) fn handle_accepted_write(&mut self, conn: ConnId, kind: WriteKind) {
        if let Slot { cluster, place: Some(place), .. } = &self.slots[conn.0 as usize] {
            self.clusters.write_hints(&cluster.key).handle_accepted(kind, place);
        }
    }

    /// Makes all feeds of the shard doubt the node of `conn`.
    pub(crate) fn handle_unanswered_write(&mut self, conn: ConnId, now: Millis) {
        if let Slot { cluster, place: Some(place), .. } = &self.slots[conn.0 as usize] {
            self.clusters.write_hints(&cluster.key).handle_silence(now, place.clone());
        }
    }

    /// Whether the node of `conn` may have lost its peers.
    pub(crate) fn is_doubted(&self, conn: ConnId, now: Millis) -> bool {
        let slot = self.slot(conn);
        self.clusters.is_doubted(&slot.cluster.key, now, slot.address())
    }

    /// The nodes of the cluster, once the server has reported them.
    pub fn nodes(&self, conn: ConnId) -> Option<&Nodes> {
        match &self.slot(conn).roster {
            RosterState::Known(nodes) => Some(nodes),
            RosterState::Unasked | RosterState::Asked => None,
        }
    }

    /// Whether the node of `conn` may lag behind others. Until the connection has a roster of its
    /// own, the cluster's latest one decides.
    pub(crate) fn may_lag(&self, conn: ConnId) -> bool {
        let latest = || self.clusters.may_lag(&self.slot(conn).cluster.key);
        self.nodes(conn).map_or_else(latest, Nodes::are_several)
    }

    /// Whether the message counts in a topic lookup may be behind what a poll returns. That happens
    /// in a cluster of version 0.10, where another node than the primary may answer the lookup. A
    /// node without a replica of the partition may never count any message.
    pub(crate) fn may_topic_counts_lag(&self, conn: ConnId) -> bool {
        self.slot(conn).capabilities.polls_primaries && self.may_lag(conn)
    }

    /// Whether the server can be asked for a partition's primary.
    pub fn names_primaries(&self, conn: ConnId) -> bool {
        self.slot(conn).can_report_primaries
    }

    /// Records that the server cannot be asked for a partition's primary.
    pub fn no_primaries(&mut self, conn: ConnId) {
        self.slots[conn.0 as usize].can_report_primaries = false;
    }

    /// Records that the round-trip time to this server is short, on every slot that leads there.
    pub fn near(&mut self, conn: ConnId) {
        if self.slot(conn).is_near {
            return;
        }
        let place = self.slot(conn).place.clone();
        for slot in self.slots.iter_mut().filter(|slot| slot.place == place) {
            slot.is_near = true;
        }
    }

    /// Returns the slot with this id.
    pub fn slot(&self, conn: ConnId) -> &Slot {
        &self.slots[conn.0 as usize]
    }

    /// Whether the connection is logged in.
    pub fn is_up(&self, conn: ConnId) -> bool {
        matches!(self.slot(conn).state, SlotState::Up { .. })
    }

    /// Whether the pipeline has asked to close the connection, and the driver has not reported its
    /// end yet.
    pub fn is_closing(&self, conn: ConnId) -> bool {
        matches!(self.slot(conn).state, SlotState::Closing { .. })
    }

    /// Closes the read pool's idle slots whose time is over, and dials the slots that are due, if
    /// their source `may_dial`. Returns when either is due next.
    pub(crate) fn dial_due_slots(
        &mut self,
        now: Millis,
        may_dial: impl Fn(&SourceKey) -> bool,
        out: &mut Vec<Output>,
    ) -> Option<Millis> {
        let mut next: Option<Millis> = None;
        let mut wake_at = |at: Millis| next = Some(next.map_or(at, |next| next.min(at)));
        for index in 0..self.slots.len() {
            let slot = &mut self.slots[index];
            if let Some(until) = slot.in_read_pool_until.filter(|until| *until > now) {
                wake_at(until);
            } else if slot.requests_in_flight == 0 && slot.in_read_pool_until.take().is_some() {
                self.close_if_unwanted(conn_id_of_index(index), out);
            }
            let slot = &mut self.slots[index];
            let SlotState::Down { dial_at } = slot.state else { continue };
            if !slot.should_stay_open()
                || self.sources_without_lease.contains(&slot.source)
                || !may_dial(&slot.source)
            {
                continue;
            }
            if dial_at > now {
                wake_at(dial_at);
                continue;
            }
            slot.state = SlotState::Dialling;
            let cluster = slot.cluster.key.clone();
            let node = slot.node.clone();
            out.push(Output::Connect { conn: conn_id_of_index(index), cluster, node });
        }
        next
    }

    pub(super) fn set_capabilities(&mut self, conn: ConnId, capabilities: Capabilities) {
        self.slots[conn.0 as usize].capabilities = capabilities;
    }

    /// Records that a connection has logged in at `place`.
    pub fn up(&mut self, conn: ConnId, place: Place) {
        let is_there = |slot: &&Slot| {
            matches!(slot.state, SlotState::Up { .. }) && slot.place.as_ref() == Some(&place)
        };
        let is_near = self.slots.iter().filter(is_there).any(|slot| slot.is_near);
        let slot = &mut self.slots[conn.0 as usize];
        slot.is_near = is_near;
        slot.state = SlotState::Up { proven: false };
        slot.has_failed_dial = false;
        slot.down_cause = None;
        slot.place = Some(place);
        slot.roster = RosterState::Unasked;
        slot.can_report_primaries = true;
    }

    /// Records the end of a connection, and schedules the next dial. The back-off is skipped only
    /// if we closed the connection ourselves after a request had succeeded on it.
    pub(crate) fn handle_down(
        &mut self,
        conn: ConnId,
        cause: ConnFailure,
        now: Millis,
        rng: &mut fastrand::Rng,
    ) {
        let slot = &mut self.slots[conn.0 as usize];
        let closed_by_us = !cause.is_unintended_close();
        let has_dial_failed = !closed_by_us && matches!(slot.state, SlotState::Dialling);
        slot.has_failed_dial |= has_dial_failed;
        // A feed that stages is connected to the node already, so this dial says nothing about it.
        let doubts_node = has_dial_failed && slot.staging_feed().is_none();
        if let Some(node) = slot.node.as_ref().filter(|_| doubts_node) {
            self.clusters.write_hints(&slot.cluster.key).handle_failed_dial(now, node);
        }
        let proven = matches!(
            slot.state,
            SlotState::Up { proven: true } | SlotState::Closing { proven: true }
        );
        let wait = if closed_by_us && proven { Duration::ZERO } else { slot.backoff.failed(rng) };
        slot.state = SlotState::Down { dial_at: now + wait };
        slot.down_cause = (!closed_by_us).then_some(cause);
        slot.in_read_pool_until = None;
    }

    /// Makes the slots that are down dial at once, because their cluster answers again.
    pub(super) fn end_backoffs(&mut self, cluster: &str) {
        for slot in self.slots.iter_mut().filter(|slot| *slot.cluster.key == *cluster) {
            if matches!(slot.state, SlotState::Down { .. }) {
                slot.state = SlotState::Down { dial_at: Millis(0) };
            }
        }
    }

    /// Records that a request has succeeded on the connection, which resets its back-off.
    pub fn proven(&mut self, conn: ConnId) {
        let slot = &mut self.slots[conn.0 as usize];
        if let SlotState::Up { proven } = &mut slot.state {
            *proven = true;
            slot.backoff.reset();
        }
    }

    /// Closes a slot that is up.
    pub(crate) fn close_slot(&mut self, conn: ConnId, out: &mut Vec<Output>) {
        let slot = &mut self.slots[conn.0 as usize];
        if let SlotState::Up { proven } = slot.state {
            slot.state = SlotState::Closing { proven };
            out.push(Output::Close { conn });
        }
    }

    /// Sends a request on behalf of a feed.
    pub(crate) fn send_request(
        &mut self,
        conn: ConnId,
        request: Request,
        reply_limit: u64,
        waiter: waiter::RequestOrigin,
        out: &mut Vec<Output>,
    ) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.pending_requests.insert(ticket, (conn, waiter));
        self.slots[conn.0 as usize].requests_in_flight += 1;
        let reply_limit = u32::try_from(reply_limit).unwrap_or(u32::MAX);
        let timeout = self.slot(conn).cluster.request_timeout;
        out.push(Output::Request { conn, ticket, request, reply_limit, timeout });
        ticket
    }

    /// Sends the topic lookups for which feeds are waiting.
    pub(super) fn send_due_lookups(&mut self, out: &mut Vec<Output>) {
        let mut lookups = std::mem::take(&mut self.topic_lookups);
        lookups.send_due(|conn, topic, origin| {
            self.send_request(conn, topic_lookup_request(topic), MAX_TOPIC_REPLY_BYTES, origin, out)
        });
        self.topic_lookups = lookups;
    }

    pub(super) fn set_round_trip(&mut self, conn: ConnId, round_trip: TcpRoundTrip) {
        self.slots[conn.0 as usize].round_trip = Some(round_trip);
    }

    /// Tells pacing that a request has ended, so that its bytes no longer count as in flight.
    pub(super) fn end_paced_transfer(
        &mut self,
        now: Now,
        conn: ConnId,
        ticket: Ticket,
        result: &Result<Reply, Failure>,
    ) {
        let Slot { pacing_path, round_trip: tcp_round_trip, .. } = *self.slot(conn);
        let Some(window) = self.paced_paths.window(pacing_path) else { return };
        let reply_bytes = result.as_ref().ok().map(Reply::polled_bytes);
        let connection = conn.0 as usize;
        let delivery =
            reply_bytes.map(|reply_bytes| Delivery { reply_bytes, tcp_round_trip, connection });
        window.end_request(now, ticket.0, delivery);
    }

    /// The ticket of the reply that is being delivered.
    pub(crate) fn ticket_being_delivered(&self) -> Option<Ticket> {
        self.ticket_being_delivered
    }

    /// Ends the request with this ticket, and returns its slot and the recipient of its reply.
    pub(crate) fn take_pending_request(
        &mut self,
        ticket: Ticket,
    ) -> Option<(ConnId, waiter::RequestOrigin)> {
        if let Some(earlier) = self.ticket_being_delivered.replace(ticket) {
            self.unreachable_primary_cause.remove(&earlier);
        }
        self.pending_requests
            .remove(&ticket)
            .inspect(|(conn, _)| self.slots[conn.0 as usize].requests_in_flight -= 1)
    }

    pub(super) fn handle_unreachable_primary(&mut self, ticket: Ticket, cause: ConnFailure) {
        self.unreachable_primary_cause.insert(ticket, cause);
    }

    /// If the request whose reply is being delivered could not reach its partition's primary,
    /// returns the reason. Such a request was certainly not executed.
    pub(crate) fn unreachable_primary_cause(&self) -> Option<&ConnFailure> {
        self.unreachable_primary_cause.get(&self.ticket_being_delivered?)
    }
}

impl Slot {
    fn new(options: &ConnOptions<'_>, backoff: Backoff, path: PathId) -> Slot {
        Slot {
            source: options.source.clone(),
            side: options.side,
            cluster: options.cluster.clone(),
            node: options.node.cloned(),
            state: SlotState::Down { dial_at: Millis(0) },
            backoff,
            has_failed_dial: false,
            feeds: Vec::new(),
            visitors: Vec::new(),
            in_read_pool_until: None,
            requests_in_flight: 0,
            down_cause: None,
            place: None,
            roster: RosterState::Unasked,
            can_report_primaries: true,
            is_near: false,
            capabilities: Capabilities::default(),
            pacing_path: path,
            round_trip: None,
            has_met_window_limit: false,
            latest_staging_feed: None,
        }
    }

    fn is_used_for(&self, options: &ConnOptions<'_>) -> bool {
        self.matches_options(options) && !self.feeds.is_empty()
    }

    pub(crate) fn source(&self) -> &SourceKey {
        &self.source
    }

    /// The node that the slot must connect to, or `None` if any configured address will do.
    pub fn node(&self) -> Option<&Arc<str>> {
        self.node.as_ref()
    }

    /// The slot's node, if its address comes from the cluster's list of nodes and not from the
    /// configuration. Such an address may lead to another cluster.
    pub fn guest(&self) -> Option<&Arc<str>> {
        let is_configured = |node: &Arc<str>| {
            self.cluster.addresses.iter().any(|address| same_address(address, node))
        };
        self.node.as_ref().filter(|node| !is_configured(node))
    }

    /// Whether the current or last peer is the server at `address`.
    pub fn is_at(&self, address: &str) -> bool {
        self.place.as_ref().is_some_and(|place| place.is(address))
    }

    /// The address of the latest login. Before any login, this is the slot's node, or else the
    /// cluster's key.
    pub fn address(&self) -> &str {
        match (&self.place, &self.node) {
            (Some(place), _) => &place.address,
            (None, Some(node)) => node,
            (None, None) => &self.cluster.key,
        }
    }

    /// The server that the slot is connected to, or was connected to last.
    pub fn place(&self) -> Option<&Place> {
        self.place.as_ref()
    }

    fn matches_options(&self, options: &ConnOptions<'_>) -> bool {
        (&self.source, self.side, self.node.as_ref())
            == (options.source, options.side, options.node)
    }

    fn is_dialling_for_read_pool(&self) -> bool {
        self.in_read_pool_until.is_some() && matches!(self.state, SlotState::Dialling)
    }

    fn should_stay_open(&self) -> bool {
        !self.feeds.is_empty() || !self.visitors.is_empty() || self.in_read_pool_until.is_some()
    }

    /// Whether the slot may be recycled for another node or source: it is down, its back-off has
    /// expired, no feed wants it, and it either led to one specific node or belonged to a removed
    /// source.
    fn is_recyclable(&self, now: Millis) -> bool {
        let is_down = matches!(self.state, SlotState::Down { dial_at } if dial_at <= now);
        let is_unused = !self.should_stay_open() && self.requests_in_flight == 0;
        is_down && (self.node.is_some() || self.source.is_empty()) && is_unused
    }
}

fn conn_id_of_index(index: usize) -> ConnId {
    ConnId(u32::try_from(index).unwrap_or(u32::MAX))
}
