//! The connection of the control thread and of commands to one cluster. It is dialled on demand,
//! and carries up to [`MAX_IN_FLIGHT`] requests side by side. Many requests therefore cost one
//! login and few round trips. If far more reads wait for a distant cluster, they overflow to *spare
//! links* to the same node, so that their number does not multiply the distance.
//!
//! A follower refuses changes with code 58. The link then moves to the node that
//! [`send_choice`](crate::iggy_client::cluster::send_choice) names, and repeats the change there.
//! It also leaves a node at which a change times out. A node that is not configured must report the
//! same nodes. Otherwise it belongs to another cluster, and requests would act on the wrong one.

mod session;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::session::Session;
use crate::config::{ClusterPlan, same_address};
use crate::iggy_client::client::{MAX_IN_FLIGHT, SessionCache};
use crate::iggy_client::cluster::identity::have_same_nodes;
use crate::iggy_client::cluster::nodes::{Nodes, address_of};
use crate::iggy_client::cluster::send_choice::{NodeWalk, WriteHints, WriteKind};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::decode::MOST_NODES;
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::management::offset_route;
use crate::iggy_wire::{Node, Reply, Request, ServerError};
use crate::net::error::{ConnFailure, Place};
use crate::net::resolve::{DialOrder, Resolver};
use crate::os::clock::Clock;
use crate::pacing::TcpRoundTrip;
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// Reads overflow to the next link when a link has this many callers. Fewer are not worth a new
/// connection, because its login takes two round trips.
const CALLERS_PER_LINK: usize = 2 * MAX_IN_FLIGHT;
const MAX_SPARE_LINKS: usize = 7;
/// The number of callers that a link and its spares can keep busy.
pub(crate) const MAX_CALLERS: usize = (1 + MAX_SPARE_LINKS) * CALLERS_PER_LINK;
/// How often a refused change is repeated at another node before its caller sees the refusal.
const MAX_REPEATS: u32 = 4;
/// While no node accepts changes, the link tries all of them at most this often.
const LAP_INTERVAL: Duration = Duration::from_secs(1);
/// The reply limit of a lookup. A topic with a thousand partitions and every option takes a tenth
/// of it.
const REPLY_LIMIT: u32 = 1 << 20;
/// The reply limit of a poll for one message, which may be as large as a request, and of a list.
const MESSAGE_LIMIT: u32 = 65 << 20;

/// One cluster, possibly connected, for any number of callers on one thread.
pub struct SharedLink {
    cluster: Arc<ClusterPlan>,
    resolver: Rc<Resolver>,
    session_cache: SessionCache,
    /// The node to dial after a lost connection. A link to a specific node never moves to another.
    home: Option<Arc<str>>,
    state: RefCell<LinkState>,
    /// A request holds one permit until its reply. A move to another node takes them all.
    window: Arc<Semaphore>,
    /// Each caller holds a clone of this while its request waits or is in flight.
    caller_token: Rc<()>,
    /// Held by the one caller that dials for all.
    dial_turn: Semaphore,
    /// A change of metadata holds one permit, or all if it must be the only one in flight.
    change_turn: Semaphore,
    /// How often the link has looked for the leader.
    leader_searches: Cell<u64>,
    idle_ping: Cell<Duration>,
    max_skipped_bytes: Cell<u32>,
    clock: Clock,
}

#[derive(Default)]
struct LinkState {
    session: Option<Rc<Session>>,
    /// The current or last peer.
    place: Option<Place>,
    /// The node to dial; `None`: whichever configured address answers first.
    node: Option<Arc<str>>,
    /// The latest roster of a node that belongs to the cluster.
    roster: Vec<Node>,
    hints: WriteHints,
    walk: NodeWalk,
    /// The order of the nodes that the link has last followed.
    followed: Option<DialOrder>,
    dials: u64,
    failed_dials: u64,
    /// Why the latest dial has failed, if it has.
    dial_error: Option<CallError>,
    /// Links to specific nodes, by address. On 0.9, for example, they store offsets at other nodes.
    attached: BTreeMap<Arc<str>, Rc<SharedLink>>,
    spares: Vec<Rc<SharedLink>>,
}

impl LinkState {
    /// Chooses another node for the next dial, and returns whether there is one.
    fn choose_next_node(&mut self, now: Millis, configured: &[String]) -> bool {
        let Some(place) = &self.place else { return false };
        self.hints.handle_roster(Nodes::new(configured, &self.roster, place), place);
        let mut nodes = self.hints.rank(now, None, WriteKind::Metadata);
        nodes.retain(|node| !place.is(&node.address));
        let Some(next) = self.walk.next_node(now, &place.address, nodes) else { return false };
        self.node = Some(next);
        true
    }
}

impl SharedLink {
    /// Creates an unconnected link, which connects only to `node` if one is given.
    pub fn new(
        cluster: Arc<ClusterPlan>,
        resolver: Rc<Resolver>,
        node: Option<Arc<str>>,
    ) -> Rc<SharedLink> {
        Rc::new(SharedLink {
            cluster,
            resolver,
            session_cache: SessionCache::default(),
            home: node.clone(),
            state: RefCell::new(LinkState { node, ..LinkState::default() }),
            window: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            caller_token: Rc::new(()),
            dial_turn: Semaphore::new(1),
            change_turn: Semaphore::new(MAX_CALLERS),
            leader_searches: Cell::new(0),
            clock: Clock::start(),
            idle_ping: Cell::new(super::conn::IDLE_PING),
            max_skipped_bytes: Cell::new(0),
        })
    }

    /// Lets the connections that are dialled from now on stay silent for this long before a ping.
    pub(crate) fn set_idle_ping(&self, silence: Duration) {
        self.idle_ping.set(silence);
    }

    /// Makes the connections that are dialled from now on outlast a reply that exceeds its limit,
    /// if it has at most `max_bytes`.
    pub(crate) fn skip_oversize_replies(&self, max_bytes: u32) {
        self.max_skipped_bytes.set(max_bytes);
    }

    /// Sets the order in which this thread tries the cluster's nodes, and moves to the first one.
    pub(crate) fn prefer(&self, nodes: Vec<Arc<str>>) {
        self.resolver.set_dial_order(&self.cluster.key, nodes);
    }

    /// How many connections the link has dialled.
    pub(crate) fn dial_count(&self) -> u64 {
        self.state.borrow().dials
    }

    /// The least round trip that the kernel has measured, while the link is connected.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.usable_session().map(|session| session.round_trip())
    }

    /// What TCP had measured at the latest large reply, while the link is connected.
    pub(crate) fn latest_round_trip(&self) -> Option<TcpRoundTrip> {
        self.usable_session()?.latest_round_trip()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.usable_session().is_some()
    }

    /// Another link to the current or last peer's address, which is closed together with this one.
    pub(crate) async fn link_to_same_node(&self) -> Option<Rc<SharedLink>> {
        let link = self.attached_link(self.place()?.address).await;
        link.set_idle_ping(self.idle_ping.get());
        Some(link)
    }

    /// The current or last peer.
    pub(crate) fn place(&self) -> Option<Place> {
        self.state.borrow().place.clone()
    }

    /// Whether a session stays on the server if the process ends without [`SharedLink::close`].
    pub(crate) fn needs_logout(&self) -> bool {
        self.session_cache.needs_logout()
    }

    /// The server's release, or `None` before the first login.
    pub(crate) fn server_dialect(&self) -> Option<Dialect> {
        self.session_cache.server_dialect()
    }

    /// Logs in before the first call. A failure is left for the calls to find and report.
    pub(crate) async fn connect_early(&self) {
        let failed_dials = self.state.borrow().failed_dials;
        _ = self.connect(failed_dials).await;
    }

    /// Sends one call, over a new connection if there is none. Group memberships end with the
    /// connection, without notice.
    pub(crate) async fn call(&self, call: &Request) -> Result<Reply, CallError> {
        let limit = match call {
            Request::Streams
            | Request::Topics { .. }
            | Request::FirstSince { .. }
            | Request::StreamIds
            | Request::StreamTotals
            | Request::TopicIds { .. }
            | Request::Users => MESSAGE_LIMIT,
            _ => REPLY_LIMIT,
        };
        let answer = self.call_within(call, limit).await;
        if refusal(&answer).is_some_and(|error| error.code == ServerError::NOT_ACCEPTED)
            && let Some(stored) = self.store_at_primary(call).await
        {
            return stored;
        }
        answer
    }

    /// Sends one call with this reply limit, over a new connection if there is none.
    pub async fn call_within(&self, call: &Request, limit: u32) -> Result<Reply, CallError> {
        if self.is_crowded() && may_use_any_connection(call) {
            let failed_dials = self.state.borrow().failed_dials;
            self.connect(failed_dials).await?;
            if let Some(spare) = self.spare_link() {
                let answer = spare.call_on_own_connection(call, limit).await;
                // A name may lead to several nodes, and a server may refuse further connections.
                if spare.is_connected() && spare.place() == self.place() {
                    return answer;
                }
            }
        }
        self.call_on_own_connection(call, limit).await
    }

    fn is_crowded(&self) -> bool {
        Rc::strong_count(&self.caller_token) > CALLERS_PER_LINK
    }

    /// Returns a spare link that has room for a read, if this link is crowded and its node is far.
    fn spare_link(&self) -> Option<Rc<SharedLink>> {
        let is_needed = self.is_crowded() && self.round_trip()? >= LONG_PATH;
        let node = Some(self.place().filter(|_| is_needed)?.address);
        let spares = &mut self.state.borrow_mut().spares;
        if let Some(spare) = spares.iter().find(|it| it.home == node && !it.is_crowded()) {
            return Some(spare.clone());
        } else if spares.len() >= MAX_SPARE_LINKS {
            return None;
        }
        let spare = self.link_to(node);
        spares.push(spare.clone());
        Some(spare)
    }

    /// A new link with the settings of this one, which connects only to `node` if one is given.
    pub(crate) fn link_to(&self, node: Option<Arc<str>>) -> Rc<SharedLink> {
        let link = SharedLink::new(self.cluster.clone(), self.resolver.clone(), node);
        link.set_idle_ping(self.idle_ping.get());
        link.skip_oversize_replies(self.max_skipped_bytes.get());
        link
    }

    async fn call_on_own_connection(&self, call: &Request, limit: u32) -> Result<Reply, CallError> {
        let _caller = self.caller_token.clone();
        let is_store = matches!(call, Request::StoreOffset { .. });
        let failed_dials = self.state.borrow().failed_dials;
        let mut _change_turn = None;
        if !call.is_read() && !is_store {
            self.connect(failed_dials).await?;
            // A session of 0.10 keeps the reply to only one write. Behind other changes, new
            // partitions could appear after the settle time of a lost connection, and so twice.
            let is_alone = self.needs_logout() || matches!(call, Request::CreatePartitions { .. });
            let permits = if is_alone { MAX_CALLERS as u32 } else { 1 };
            _change_turn = self.change_turn.acquire_many(permits).await.ok();
        }
        let mut repeats = 0;
        loop {
            let permit = self.permit().await;
            let session = self.connect(failed_dials).await?;
            let searches = self.leader_searches.get();
            let answer = session.call(call.clone(), limit, permit).await;
            let is_lost = matches!(answer, Err(CallError::Failed(Failure::Lost)));
            if is_lost && call.is_read() && session.had_oversize_reply() {
                // The reply to another request has ended the connection, and that request fails.
                continue;
            }
            // After a store, another connection would not be a member of the group.
            if refusal(&answer).is_some_and(ServerError::is_not_accepted) && !is_store {
                self.leave_follower(&session, searches).await;
                // Another caller may be moving the link.
                drop(self.permit().await);
                let is_portable = !call.is_read() && !matches!(call, Request::LeaveGroup { .. });
                if is_portable && !session.is_usable() && repeats < MAX_REPEATS {
                    repeats += 1;
                    continue;
                }
            } else if !call.is_read() {
                self.handle_write_result(&session, &answer);
            } else if let Ok(Reply::Cluster(roster)) = &answer {
                self.state.borrow_mut().roster.clone_from(roster);
            }
            return answer;
        }
    }

    /// Sends a query over the current connection, and returns the reply's body.
    pub(crate) async fn query(&self, query: &Query) -> Result<Bytes, CallError> {
        let permit = self.permit().await;
        let session = self.usable_session().ok_or(CallError::Failed(Failure::Lost))?;
        session.query(query, REPLY_LIMIT, permit).await
    }

    /// Closes the connections, and waits for their end. The requests in flight are lost.
    pub async fn close(&self) {
        let attached = std::mem::take(&mut self.state.borrow_mut().attached);
        let spares = std::mem::take(&mut self.state.borrow_mut().spares);
        let others: Vec<_> = attached.into_values().chain(spares).collect();
        join_all(others.iter().map(|link| link.hang_up())).await;
        self.hang_up().await;
    }

    async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        self.window.clone().acquire_owned().await.ok()
    }

    fn usable_session(&self) -> Option<Rc<Session>> {
        self.state.borrow().session.clone().filter(|session| session.is_usable())
    }

    /// On 0.9 only the metadata leader takes a join, and only the partition's primary a store. A
    /// connection to the primary therefore borrows this session's membership. `None` if the
    /// cluster names no other node; its edge releases never do.
    async fn store_at_primary(&self, call: &Request) -> Option<Result<Reply, CallError>> {
        let query = call.route_query().filter(|_| !self.needs_logout())?;
        let (primary, attach) = offset_route(&self.query(&query).await.ok()?).ok()?;
        let place = self.place()?;
        let address = address_of(&primary, &place).filter(|address| !place.is(address))?;
        let link = self.attached_link(address).await;
        let stored = async {
            let failed_dials = link.state.borrow().failed_dials;
            link.connect(failed_dials).await?;
            link.query(&attach).await?;
            link.call_within(call, REPLY_LIMIT).await.map(|_| Reply::Done)
        };
        // The cluster is reachable, and its other primaries may be.
        Some(stored.await).filter(|stored| !matches!(stored, Err(CallError::Unreachable(_))))
    }

    async fn attached_link(&self, address: Arc<str>) -> Rc<SharedLink> {
        let (link, evicted) = {
            let attached = &mut self.state.borrow_mut().attached;
            let is_full = attached.len() >= MOST_NODES && !attached.contains_key(&address);
            let evicted = if is_full { attached.pop_first() } else { None };
            let node = Some(address.clone());
            let new = || SharedLink::new(self.cluster.clone(), self.resolver.clone(), node);
            (attached.entry(address).or_insert_with(new).clone(), evicted)
        };
        if let Some((_, evicted)) = evicted {
            evicted.hang_up().await;
        }
        link
    }

    /// Leaves a follower, so that the next connection goes to another node if there is one.
    /// `searches` is the number of searches before the refused request, so that one search serves
    /// all the requests that were in flight together.
    async fn leave_follower(&self, session: &Session, searches: u64) {
        if self.home.is_some() || self.leader_searches.get() != searches {
            return;
        }
        self.leader_searches.set(searches + 1);
        // The other requests get their replies first, and new ones wait for the move.
        let _window = self.window.acquire_many(MAX_IN_FLIGHT as u32).await;
        self.leader_searches.set(searches + 2);
        if !session.is_usable() {
            return;
        }
        let roster = ask_roster(session).await.unwrap_or_default();
        let now = self.clock.now().mono;
        let has_next_node = {
            let state = &mut *self.state.borrow_mut();
            state.roster = roster;
            // An election may have ended since the last lap, and the caller may not try again soon.
            if state.walk.refused_for(now) >= LAP_INTERVAL && !state.walk.is_in_first_lap() {
                state.walk = NodeWalk::default();
            }
            state.walk.handle_refusal(now) && state.choose_next_node(now, &self.cluster.addresses)
        };
        if has_next_node {
            self.close().await;
        }
    }

    /// Leaves a node that could not commit a write, because it may have lost its peers. The other
    /// requests in flight still get their replies.
    fn handle_write_result(&self, session: &Session, answer: &Result<Reply, CallError>) {
        let state = &mut *self.state.borrow_mut();
        let is_current = state.session.as_deref().is_some_and(|own| std::ptr::eq(own, session));
        let Some(place) = state.place.clone().filter(|_| is_current && self.home.is_none()) else {
            return;
        };
        let is_unanswered = matches!(answer, Err(CallError::Failed(Failure::TimedOut)))
            || refusal(answer).is_some_and(ServerError::is_unknown_outcome);
        if !is_unanswered {
            state.walk = NodeWalk::default();
            return;
        }
        let now = self.clock.now().mono;
        state.hints.handle_silence(now, place);
        if state.choose_next_node(now, &self.cluster.addresses) {
            state.session = None;
            session.close_when_idle();
        }
    }

    async fn hang_up(&self) {
        if self.end_session().await != Some(ConnFailure::Closed)
            && self.session_cache.orphaned_session_count() > 0
        {
            // A lost connection has left its session, which a new one binds and logs out. Any node
            // can do that, and this link's own may be down.
            let order = self.resolver.dial_order(&self.cluster.key);
            let in_use = order.and_then(|nodes| nodes.first().cloned());
            self.open(in_use).end().await;
        }
    }

    /// Ends the current connection, if there is one, and returns the cause of its end.
    async fn end_session(&self) -> Option<ConnFailure> {
        let session = self.state.borrow_mut().session.take()?;
        let cause = session.end().await;
        if cause != ConnFailure::Closed {
            self.state.borrow_mut().node.clone_from(&self.home);
        }
        Some(cause)
    }

    /// Begins to dial `node`, or else the link's own node.
    fn open(&self, node: Option<Arc<str>>) -> Rc<Session> {
        let node = node.or_else(|| self.state.borrow().node.clone());
        let cluster = self.cluster.clone();
        let resolver = self.resolver.clone();
        let session = Session::open(cluster, node, resolver, self.session_cache.clone());
        session.set_idle_ping(self.idle_ping.get());
        session.skip_oversize_replies(self.max_skipped_bytes.get());
        session
    }

    /// The connection, which is dialled if there is none. A caller that has waited since before a
    /// dial failed shares that failure, so that a silent node costs all callers one timeout.
    async fn connect(&self, failed_dials: u64) -> Result<Rc<Session>, CallError> {
        let _turn = self.dial_turn.acquire().await;
        self.follow_node_in_use();
        if let Some(session) = self.usable_session() {
            return Ok(session);
        }
        let shared_error = {
            let state = self.state.borrow();
            state.dial_error.clone().filter(|_| state.failed_dials != failed_dials)
        };
        if let Some(error) = shared_error {
            return Err(error);
        }
        let dialled = self.dial().await;
        let state = &mut *self.state.borrow_mut();
        state.dial_error = dialled.as_ref().err().cloned();
        if dialled.is_err() {
            state.failed_dials += 1;
            if let Some(node) = std::mem::replace(&mut state.node, self.home.clone()) {
                state.hints.handle_failed_dial(self.clock.now().mono, &node);
            }
        }
        dialled
    }

    /// Moves to the node in use, at most once after each comparison of the nodes. A link that has
    /// gone to the leader for a change stays while that node is current. The requests in flight
    /// still get their replies.
    fn follow_node_in_use(&self) {
        let order = self.resolver.dial_order(&self.cluster.key);
        let Some(order) = order.filter(|it| self.home.is_none() && !it.is_empty()) else { return };
        let state = &mut *self.state.borrow_mut();
        if state.followed.replace(order.clone()).is_some_and(|known| Arc::ptr_eq(&known, &order)) {
            return;
        }
        let is_there = |node: &Arc<str>| state.place.as_ref().is_some_and(|place| place.is(node));
        let allowed = if state.node.is_some() { &order[..] } else { &order[..1] };
        if !allowed.iter().any(is_there) {
            state.node = None;
            state.session.take().inspect(|session| session.close_when_idle());
        }
    }

    async fn dial(&self) -> Result<Rc<Session>, CallError> {
        self.end_session().await;
        let session = self.open(None);
        self.state.borrow_mut().dials += 1;
        self.state.borrow_mut().session = Some(session.clone());
        let place = session.logged_in().await.map_err(CallError::Unreachable)?;
        self.state.borrow_mut().place = Some(place);
        self.check_leader(&session).await?;
        session.admit();
        Ok(session)
    }

    /// Checks that an advertised leader belongs to this cluster.
    async fn check_leader(&self, session: &Session) -> Result<(), CallError> {
        let is_known = |node: &Arc<str>| {
            self.cluster.addresses.iter().any(|address| same_address(address, node))
        };
        let node = self.state.borrow().node.clone();
        let Some(node) = node.filter(|node| self.home.is_none() && !is_known(node)) else {
            return Ok(());
        };
        let roster = ask_roster(session).await?;
        if have_same_nodes(&roster, &self.state.borrow().roster) {
            return Ok(());
        }
        self.close().await;
        let why = "reports other cluster members than the node that named it as the leader: it \
            belongs to another cluster; correct what the nodes advertise, or name every node in \
            addresses";
        Err(CallError::Unreachable(ConnFailure::Dial {
            address: node.to_string(),
            why: why.into(),
        }))
    }
}

/// Whether the call is a read that does not depend on its connection. A read of a consumer group's
/// offset does, because only a member may make it.
fn may_use_any_connection(call: &Request) -> bool {
    use Request::{Poll, Topic, Topics};
    matches!(call, Poll { .. } | Topic { .. } | Topics { .. } | Request::Groups { .. })
}

async fn ask_roster(session: &Session) -> Result<Vec<Node>, CallError> {
    let answer = session.call(Request::ClusterMetadata, REPLY_LIMIT, None).await?;
    Ok(if let Reply::Cluster(roster) = answer { roster } else { Vec::new() })
}

/// The server's error, if it has refused the request.
pub(crate) fn refusal<T>(result: &Result<T, CallError>) -> Option<ServerError> {
    match result {
        Err(CallError::Failed(Failure::Refused(code))) => Some(ServerError { code: *code }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;
    use crate::config::{Credentials, Settle};
    use crate::loopback::{Server, ServerOptions, ServerVersion};
    use crate::net::resolve::ResolverThread;
    use crate::os::runtime::{IoDriver, Runtimes};

    #[test]
    fn new_partitions_are_not_requested_while_another_change_is_in_flight() {
        let server = Server::start(ServerOptions::default()).unwrap();
        let server = server.with_version(ServerVersion::V0_9);
        assert!(server.control().create_topic("s", "t", 1));
        let timeout = Duration::from_secs(20);
        let plan = Arc::new(ClusterPlan {
            key: "down".into(),
            addresses: vec![server.address().to_string()],
            credentials: Credentials::Password { username: "iggy".into(), password: "iggy".into() },
            connect_timeout: timeout,
            request_timeout: timeout,
            settle: Settle::always(timeout),
            allow_untested_server: true,
            access: Default::default(),
        });
        let calls = [
            Request::CreateStream { stream: "a".into() },
            Request::CreateStream { stream: "b".into() },
            Request::CreatePartitions { stream: "s".into(), topic: "t".into(), add: 2 },
        ];
        Runtimes::new(IoDriver::Epoll).build().unwrap().0.block_on(async {
            let resolver = Resolver::new(ResolverThread::start().unwrap()).unwrap();
            let link = SharedLink::new(plan, resolver, None);
            link.call(&Request::Ping).await.unwrap();
            let mut answers = pin!(join_all(calls.iter().map(|call| link.call(call))));
            assert!(answers.as_mut().now_or_never().is_none());
            assert_eq!(link.window.available_permits(), MAX_IN_FLIGHT - 2);
            assert!(answers.await.iter().all(Result::is_ok));
            link.close().await;
        });
        assert_eq!(server.control().partitions("s", "t").unwrap(), 3);
    }

    fn node(port: u16, leader: bool) -> Node {
        Node {
            name: port.to_string(),
            ip: "10.0.0.1".into(),
            tcp_port: port,
            leader,
            healthy: true,
        }
    }

    #[test]
    fn a_cluster_is_known_by_the_nodes_it_names() {
        let ours = [node(1, false), node(2, true)];
        let moved = [node(2, false), node(1, true)];
        assert!(have_same_nodes(&ours, &moved), "roles move");
        assert!(
            !have_same_nodes(&ours, &ours[..1])
                && !have_same_nodes(&ours, &[node(1, false), node(3, true)])
        );
    }
}
