//! The connection of the control thread and of commands to one cluster. It is dialled on demand and
//! carries one request at a time.
//!
//! A follower refuses changes with code 58. The next request then goes to the leader in the roster,
//! or to the next configured address if the leader is unreachable. A leader that is not configured
//! must report the same nodes. Otherwise it belongs to another cluster, and requests would act on
//! the wrong one.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::conn::{Conn, Dial};
use super::queue::EventQueue;
use super::resolve::Resolver;
use crate::config::{ClusterPlan, same_address};
use crate::iggy_wire::decode::MOST_NODES;
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::management::{Answer, Call, offset_route};
use crate::iggy_wire::{Node, Reply, Request, ServerError};
use crate::shard::client::Memory;
use crate::shard::cluster::nodes::{address_of, next_after};
use crate::shard::event::{ConnError, ConnId, Event, Failure, Place, RequestError, Ticket};

/// The reply limit of `ask`. A topic with a thousand partitions and every option takes a tenth of
/// it.
const REPLY_LIMIT: u32 = 1 << 20;
/// The reply limit of a poll for one message, which may be as large as a request, and of a list.
const MESSAGE_LIMIT: u32 = 65 << 20;
const CONN: ConnId = ConnId(0);

/// One cluster, possibly connected.
pub struct Link {
    cluster: Arc<ClusterPlan>,
    resolver: Rc<Resolver>,
    events: Rc<EventQueue>,
    conn: Option<Conn>,
    memory: Memory,
    /// The current or last peer.
    place: Option<Place>,
    /// The node to dial; `None`: whichever configured address answers first.
    node: Option<Arc<str>>,
    /// The node to dial after a lost connection. A link to a specific node never moves to another.
    home: Option<Arc<str>>,
    /// The roster of the node that named the leader.
    roster: Vec<Node>,
    /// A leader that the cluster named and that could not be reached.
    unreachable: Option<Arc<str>>,
    ticket: u64,
    /// On 0.9, the links that store offsets at other nodes, by address.
    attached: BTreeMap<Arc<str>, Link>,
}

impl Link {
    /// Creates an unconnected link.
    pub fn new(cluster: Arc<ClusterPlan>, resolver: Rc<Resolver>) -> Link {
        Link::to(cluster, resolver, None)
    }

    /// Creates a link that connects only to `node`, if one is given.
    pub fn to(cluster: Arc<ClusterPlan>, resolver: Rc<Resolver>, node: Option<Arc<str>>) -> Link {
        Link {
            cluster,
            resolver,
            events: Rc::default(),
            conn: None,
            memory: Memory::default(),
            place: None,
            node: node.clone(),
            home: node,
            roster: Vec::new(),
            unreachable: None,
            ticket: 0,
            attached: BTreeMap::new(),
        }
    }

    /// The least round trip that the kernel has measured, while the link is connected.
    pub(crate) fn round_trip(&self) -> Option<std::time::Duration> {
        self.conn.as_ref().map(|conn| conn.take_counters().round_trip)
    }

    /// Sends one request, over a new connection if there is none.
    pub async fn ask(&mut self, request: &Request) -> Result<Reply, RequestError> {
        self.ask_within(request, REPLY_LIMIT).await
    }

    /// Like `ask`, with another reply limit.
    pub async fn ask_within(
        &mut self,
        request: &Request,
        limit: u32,
    ) -> Result<Reply, RequestError> {
        self.send(Call::Plain(request.clone()), limit).await
    }

    /// Like `ask`, for any call. Group memberships end with the connection, without notice.
    pub(crate) async fn call(&mut self, call: &Call) -> Result<Answer, RequestError> {
        let limit = match call {
            Call::FirstSince { .. } | Call::StreamIds | Call::TopicIds { .. } | Call::Users => {
                MESSAGE_LIMIT
            }
            _ => REPLY_LIMIT,
        };
        let reply = self.send(call.clone(), limit).await;
        if matches!(reply, Err(RequestError::Failed(Failure::Refused(ServerError::NOT_ACCEPTED))))
            && let Some(stored) = self.store_at_primary(call).await
        {
            return stored;
        }
        let reply = reply?;
        let conn = self.conn.as_ref().ok_or(RequestError::Failed(Failure::Lost))?;
        Ok(conn.take_answer(Ticket(self.ticket), reply))
    }

    /// On 0.9 only the metadata leader takes a join, and only the partition's primary a store. A
    /// connection to the primary therefore borrows this session's membership. `None` if the
    /// cluster names no other node; its edge releases never do.
    async fn store_at_primary(&mut self, call: &Call) -> Option<Result<Answer, RequestError>> {
        let query = call.route_query().filter(|_| !self.needs_logout())?;
        let (primary, attach) = offset_route(&self.query(&query).await.ok()?).ok()?;
        let place = self.place.as_ref()?;
        let address = address_of(&primary, place).filter(|address| !place.is(address))?;
        if self.attached.len() >= MOST_NODES && !self.attached.contains_key(&address) {
            self.attached.pop_first()?.1.hang_up().await;
        }
        let link = Link::to(self.cluster.clone(), self.resolver.clone(), Some(address.clone()));
        let link = self.attached.entry(address).or_insert(link);
        let stored = async {
            link.ask(&Request::Ping).await?;
            link.query(&attach).await?;
            link.send(call.clone(), REPLY_LIMIT).await.map(|_| Answer::Done)
        };
        // The cluster is reachable, and its other primaries may be.
        Some(stored.await).filter(|it| !matches!(it, Err(RequestError::Unreachable(_))))
    }

    async fn send(&mut self, call: Call, limit: u32) -> Result<Reply, RequestError> {
        self.notice_the_end();
        if self.conn.is_none() {
            self.connect().await?;
        }
        // Another connection would not be a member of the group.
        let may_move = !matches!(call, Call::StoreOffset { .. });
        let answer = self.exchange(call, limit).await;
        if let Err(RequestError::Failed(Failure::Refused(code))) = answer {
            let error = ServerError { code };
            if error.is_unauthenticated() {
                self.close().await;
            } else if error.is_not_accepted() && may_move {
                self.go_elsewhere().await;
            }
        } else if matches!(answer, Err(RequestError::Failed(Failure::TooLarge { .. }))) {
            // Such a reply ends the connection, on 0.10 after a logout. The next request would be
            // lost with it.
            self.close().await;
        }
        answer
    }

    /// Sends a query over the connection of the last request, and returns the reply's body.
    pub(crate) async fn query(&mut self, query: &Query) -> Result<Bytes, RequestError> {
        self.notice_the_end();
        self.ticket += 1;
        let conn = self.conn.as_ref().ok_or(RequestError::Failed(Failure::Lost))?;
        conn.query(Ticket(self.ticket), query, REPLY_LIMIT, self.cluster.request_timeout);
        self.reply(Ticket(self.ticket)).await?;
        self.conn
            .as_ref()
            .and_then(Conn::take_query_reply)
            .ok_or(RequestError::Failed(Failure::Lost))
    }

    async fn exchange(&mut self, call: Call, limit: u32) -> Result<Reply, RequestError> {
        self.ticket += 1;
        let ticket = Ticket(self.ticket);
        if let Some(conn) = &self.conn {
            conn.call(ticket, call, limit, self.cluster.request_timeout);
        }
        self.reply(ticket).await
    }

    async fn reply(&mut self, ticket: Ticket) -> Result<Reply, RequestError> {
        loop {
            match self.events.next().await {
                Event::Replied { ticket: seen, result } if seen == ticket => {
                    return result.map_err(RequestError::Failed);
                }
                Event::ConnDown { .. } => {
                    self.conn = None;
                    self.node = self.home.clone();
                    return Err(RequestError::Failed(Failure::Lost));
                }
                _ => {}
            }
        }
    }

    async fn ask_roster(&mut self) -> Result<Vec<Node>, RequestError> {
        let reply = self.exchange(Call::Plain(Request::ClusterMetadata), REPLY_LIMIT).await?;
        Ok(if let Reply::Cluster(roster) = reply { roster } else { Vec::new() })
    }

    /// Leaves a follower, so that the next connection goes to another node if there is one.
    async fn go_elsewhere(&mut self) {
        if self.home.is_some() {
            return;
        }
        let roster = self.ask_roster().await.unwrap_or_default();
        let Some(place) = &self.place else { return };
        let next = elsewhere(&self.cluster.addresses, &roster, place, self.unreachable.as_deref());
        if let Some(next) = next {
            self.node = Some(next);
            self.roster = roster;
            self.close().await;
        }
    }

    /// Closes the connection, if any, and waits for its end.
    pub async fn close(&mut self) {
        while let Some((_, mut link)) = self.attached.pop_first() {
            link.hang_up().await;
        }
        self.hang_up().await;
    }

    async fn hang_up(&mut self) {
        if let Some(conn) = self.conn.take()
            && self.end(conn).await == ConnError::Closed
        {
            return;
        }
        if self.memory.sessions() > 0 {
            // A lost connection has left its session, which a new one binds and logs out.
            self.end(self.open()).await;
        }
    }

    /// Whether a session stays on the server if the process ends without [`Link::close`].
    pub(crate) fn needs_logout(&self) -> bool {
        self.memory.needs_logout()
    }

    async fn end(&self, conn: Conn) -> ConnError {
        conn.close();
        loop {
            if let Event::ConnDown { cause, .. } = self.events.next().await {
                return cause;
            }
        }
    }

    fn open(&self) -> Conn {
        let dial = Dial {
            conn: CONN,
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            events: self.events.clone(),
            resolver: self.resolver.clone(),
        };
        Conn::reopen(dial, self.memory.clone())
    }

    async fn connect(&mut self) -> Result<(), RequestError> {
        self.conn = Some(self.open());
        loop {
            match self.events.next().await {
                Event::ConnUp { place, .. } => {
                    self.place = Some(place);
                    return self.check_leader().await;
                }
                Event::ConnDown { cause, .. } => {
                    self.conn = None;
                    self.unreachable = std::mem::replace(&mut self.node, self.home.clone());
                    return Err(RequestError::Unreachable(cause));
                }
                _ => {}
            }
        }
    }

    /// Checks that an advertised leader belongs to this cluster.
    async fn check_leader(&mut self) -> Result<(), RequestError> {
        let is_known = |node: &Arc<str>| {
            self.cluster.addresses.iter().any(|address| same_address(address, node))
        };
        let Some(node) = self.node.clone().filter(|node| self.home.is_none() && !is_known(node))
        else {
            return Ok(());
        };
        if are_same(&self.ask_roster().await?, &self.roster) {
            return Ok(());
        }
        self.close().await;
        (self.unreachable, self.node) = (Some(node.clone()), None);
        let why = "reports other cluster members than the node that named it as the leader: it \
            belongs to another cluster; correct what the nodes advertise, or name every node in \
            addresses";
        Err(RequestError::Unreachable(ConnError::Dial {
            address: node.to_string(),
            why: why.into(),
        }))
    }

    /// The current or last peer.
    pub fn place(&self) -> Option<&Place> {
        self.place.as_ref()
    }

    /// Detects a connection that ended while it was idle.
    fn notice_the_end(&mut self) {
        let mut events = Vec::new();
        self.events.take_into(&mut events, usize::MAX);
        if events.iter().any(|event| matches!(event, Event::ConnDown { .. })) {
            self.conn = None;
            self.node = self.home.clone();
        }
    }
}

/// Whether two rosters name the same nodes, in whatever roles.
fn are_same(left: &[Node], right: &[Node]) -> bool {
    let names = |roster: &[Node]| {
        let names = roster.iter().map(|node| (node.name.clone(), node.ip.clone(), node.tcp_port));
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names
    };
    names(left) == names(right)
}

/// The address to try after a follower: the leader, or the next configured address.
fn elsewhere(
    configured: &[String],
    roster: &[Node],
    place: &Place,
    unreachable: Option<&str>,
) -> Option<Arc<str>> {
    let leader = roster.iter().find(|node| node.leader && node.healthy);
    let leader = leader.and_then(|node| address_of(node, place));
    let is_new = |address: &Arc<str>| {
        !place.is(address) && unreachable.is_none_or(|known| !same_address(known, address))
    };
    if let Some(leader) = leader.filter(is_new) {
        return Some(leader);
    }
    let here = configured.iter().position(|address| place.is(address));
    let next = next_after(configured, here, |address| !place.is(address))?;
    Some(configured[next].as_str().into())
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(are_same(&ours, &moved), "roles move");
        assert!(!are_same(&ours, &ours[..1]) && !are_same(&ours, &[node(1, false), node(3, true)]));
    }

    #[test]
    fn a_change_goes_to_the_leader_or_to_the_next_address() {
        let place = |address: &str| Place { address: address.into(), peer: address.into() };
        let configured = ["a:1".to_owned(), "b:1".to_owned(), "c:1".to_owned()];
        let roster = [node(1, false), node(2, true)];
        let at = |from: &str, roster: &[Node], unreachable: Option<&str>| {
            elsewhere(&configured, roster, &place(from), unreachable)
        };
        assert_eq!(at("a:1", &roster, None).as_deref(), Some("10.0.0.1:2"));
        assert_eq!(at("a:1", &roster, Some("10.0.0.1:2")).as_deref(), Some("b:1"));
        assert_eq!(at("c:1", &[], None).as_deref(), Some("a:1"));
        assert_eq!(at("10.0.0.1:2", &roster, None).as_deref(), Some("a:1"), "it says it leads");
        let alone = ["a:1".to_owned()];
        assert_eq!(elsewhere(&alone, &[node(1, true)], &place("a:1"), None).as_deref(), {
            Some("10.0.0.1:1")
        });
        assert_eq!(elsewhere(&alone, &[], &place("a:1"), None), None);
    }
}
