//! One connection of a link, from its dial to its end. A task of its own hands each reply to the
//! caller that waits for it, so a caller may give up at any time without disturbing the others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use crate::config::ClusterPlan;
use crate::iggy_client::client::SessionCache;
use crate::iggy_client::conn::{Conn, Dial};
use crate::iggy_client::event::{CallError, ClientEvent, ConnId, Failure, Ticket};
use crate::iggy_client::wait::ConnEvent;
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::net::error::{ConnFailure, Place};
use crate::net::resolve::Resolver;
use crate::os::queue::EventQueue;
use crate::pacing::TcpRoundTrip;

const LOST: CallError = CallError::Failed(Failure::Lost);

pub(super) struct Session {
    conn: Conn,
    request_timeout: Duration,
    phase: watch::Sender<SessionPhase>,
    /// The link has accepted the peer, and nothing has begun to end the connection.
    is_usable: Cell<bool>,
    had_oversize_reply: Cell<bool>,
    /// A reply above its limit leaves the connection intact if it has at most this size.
    max_skipped_bytes: Cell<u32>,
    closes_when_idle: Cell<bool>,
    last_ticket: Cell<u64>,
    /// What TCP had measured at the latest large reply.
    latest_round_trip: Cell<Option<TcpRoundTrip>>,
    in_flight: RefCell<BTreeMap<Ticket, InFlight>>,
}

#[derive(Clone)]
enum SessionPhase {
    Dialling,
    Up(Place),
    Down(ConnFailure),
}

struct InFlight {
    caller: oneshot::Sender<Result<Reply, Failure>>,
    /// The request keeps its place in the link's window even if its caller has given up.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Session {
    /// Begins to dial `node`, or else the configured addresses.
    pub fn open(
        cluster: Arc<ClusterPlan>,
        node: Option<Arc<str>>,
        resolver: Rc<Resolver>,
        session_cache: SessionCache,
    ) -> Rc<Session> {
        let events = Rc::<EventQueue<ClientEvent>>::default();
        let request_timeout = cluster.request_timeout;
        let dial = Dial { conn: ConnId(0), cluster, node, events: events.sink(), resolver };
        let session = Rc::new(Session {
            conn: Conn::open(dial, session_cache),
            request_timeout,
            phase: watch::Sender::new(SessionPhase::Dialling),
            is_usable: Cell::new(false),
            had_oversize_reply: Cell::new(false),
            max_skipped_bytes: Cell::new(0),
            closes_when_idle: Cell::new(false),
            last_ticket: Cell::new(0),
            latest_round_trip: Cell::default(),
            in_flight: RefCell::default(),
        });
        monoio::spawn(session.clone().deliver(events));
        session
    }

    /// Waits for the end of the dial.
    pub async fn logged_in(&self) -> Result<Place, ConnFailure> {
        self.wait_for(|phase| match phase {
            SessionPhase::Dialling => None,
            SessionPhase::Up(place) => Some(Ok(place.clone())),
            SessionPhase::Down(cause) => Some(Err(cause.clone())),
        })
        .await
    }

    /// Lets the link's callers use the connection.
    pub fn admit(&self) {
        self.is_usable.set(!self.is_down());
    }

    pub fn is_usable(&self) -> bool {
        self.is_usable.get()
    }

    /// Whether a reply above its limit has ended the connection.
    pub fn had_oversize_reply(&self) -> bool {
        self.had_oversize_reply.get()
    }

    pub fn set_idle_ping(&self, silence: Duration) {
        self.conn.set_idle_ping_interval(silence);
    }

    pub fn skip_oversize_replies(&self, max_bytes: u32) {
        self.conn.skip_oversize_replies(max_bytes);
        self.max_skipped_bytes.set(max_bytes);
    }

    pub fn round_trip(&self) -> Duration {
        self.conn.take_tcp_counters().round_trip
    }

    pub fn latest_round_trip(&self) -> Option<TcpRoundTrip> {
        self.latest_round_trip.get()
    }

    pub async fn call(
        &self,
        call: Request,
        limit: u32,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Reply, CallError> {
        let send = |ticket| self.conn.call(ticket, call, limit, self.request_timeout);
        self.exchange(permit, send).await
    }

    pub async fn query(
        &self,
        query: &Query,
        limit: u32,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Bytes, CallError> {
        let send = |ticket| self.conn.query(ticket, query, limit, self.request_timeout);
        match self.exchange(permit, send).await? {
            Reply::QueryBody(body) => Ok(body),
            _ => Err(LOST),
        }
    }

    /// Closes the connection unless it has ended, and returns the cause of its end.
    pub async fn end(&self) -> ConnFailure {
        self.close();
        self.wait_for(|phase| match phase {
            SessionPhase::Down(cause) => Some(cause.clone()),
            _ => None,
        })
        .await
    }

    /// Closes the connection as soon as no request is in flight.
    pub fn close_when_idle(&self) {
        self.is_usable.set(false);
        self.closes_when_idle.set(true);
        if self.in_flight.borrow().is_empty() {
            self.close();
        }
    }

    fn close(&self) {
        self.is_usable.set(false);
        self.conn.close();
    }

    fn is_down(&self) -> bool {
        matches!(*self.phase.borrow(), SessionPhase::Down(_))
    }

    async fn wait_for<T>(&self, outcome: impl Fn(&SessionPhase) -> Option<T>) -> T {
        let mut phases = self.phase.subscribe();
        loop {
            if let Some(outcome) = outcome(&phases.borrow_and_update()) {
                return outcome;
            }
            phases.changed().await.expect("the session owns the sender");
        }
    }

    async fn exchange(
        &self,
        permit: Option<OwnedSemaphorePermit>,
        send: impl FnOnce(Ticket),
    ) -> Result<Reply, CallError> {
        if self.is_down() {
            return Err(LOST);
        }
        self.last_ticket.set(self.last_ticket.get() + 1);
        let ticket = Ticket(self.last_ticket.get());
        let (caller, reply) = oneshot::channel();
        let request = InFlight { caller, _permit: permit };
        self.in_flight.borrow_mut().insert(ticket, request);
        send(ticket);
        reply.await.map_err(|_| LOST)?.map_err(CallError::Failed)
    }

    /// Runs until the connection has ended.
    async fn deliver(self: Rc<Session>, events: Rc<EventQueue<ClientEvent>>) {
        loop {
            match events.next_input().await {
                ClientEvent::Conn(ConnEvent::RoundTrip(_, time)) => {
                    self.latest_round_trip.set(Some(time))
                }
                ClientEvent::ConnUp { place, .. } => {
                    drop(self.phase.send_replace(SessionPhase::Up(place)))
                }
                ClientEvent::Replied { ticket, result, .. } => self.handle_reply(ticket, result),
                ClientEvent::ConnDown { cause, .. } => {
                    self.is_usable.set(false);
                    self.in_flight.borrow_mut().clear();
                    self.phase.send_replace(SessionPhase::Down(cause));
                    return;
                }
                _ => {}
            }
        }
    }

    fn handle_reply(&self, ticket: Ticket, result: Result<Reply, Failure>) {
        match &result {
            Err(Failure::TooLarge { size }) if *size > self.max_skipped_bytes.get() => {
                self.had_oversize_reply.set(true);
                self.is_usable.set(false);
            }
            Err(Failure::Lost) => self.is_usable.set(false),
            Err(Failure::Refused(code)) if ServerError { code: *code }.is_unauthenticated() => {
                self.close();
            }
            _ => {}
        }
        if let Some(request) = self.in_flight.borrow_mut().remove(&ticket) {
            // The caller may have given up.
            let _ = request.caller.send(result);
        }
        if self.closes_when_idle.get() {
            self.close_when_idle();
        }
    }
}
