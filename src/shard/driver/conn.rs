//! A connection to Iggy: its requests in flight and their deadlines.
//!
//! One task runs the login ([`super::login`]) and then the reader, writer and watchdog
//! ([`super::traffic`]). The rest of the thread holds a [`Conn`], which only changes state and
//! wakes that task. Every connection ends the same way: the socket is reset and closed, every
//! outstanding request fails as [`Failure::Lost`], and [`Event::ConnDown`] comes last.
//!
//! Deadlines measure silence. The server answers reads and pings in order, so a byte of any reply
//! restarts their timers, until a later request has been answered; from then on only their own
//! bytes count. For a send, only its own bytes ever count. A read that times out triggers a ping;
//! a send that times out ends the connection. So does a read whose reply stops halfway: no other
//! reply can arrive, and its buffer must be freed before the request returns its reservation.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::dial::ConnTask;
use super::frames::Frame;
use super::log_limit::LogLimit;
use super::queue::EventQueue;
use super::resolve::Resolver;
use super::{login, traffic};
use crate::config::ClusterPlan;
use crate::iggy_wire::encode::Outgoing;
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::session::Session;
use crate::iggy_wire::{Reply, Request, WireError};
use crate::shard::event::{ConnError, ConnId, Event, Failure, Ticket};

/// An idle connection is pinged after this long.
pub const IDLE_PING: Duration = Duration::from_secs(5);
/// The frame size limit for replies to the driver's own pings.
const PING_LIMIT: u32 = 4096;
/// How long the watchdog sleeps when there is nothing to watch.
const FAR: Duration = Duration::from_secs(3600);

/// What a connection needs from its thread.
pub struct Dial {
    /// The connection slot.
    pub conn: ConnId,
    /// Where and how to log in.
    pub cluster: Arc<ClusterPlan>,
    /// The node to reach; `None`: the configured addresses in order.
    pub node: Option<Arc<str>>,
    /// The queue that receives the connection's events.
    pub events: Rc<EventQueue>,
    /// Resolves host names.
    pub resolver: Rc<Resolver>,
}

/// A connection, from its dial to its [`Event::ConnDown`].
pub struct Conn {
    shared: Rc<Shared>,
}

/// State of a connection, shared by its task and its [`Conn`]; one thread.
pub(super) struct Shared {
    pub(super) dial: Dial,
    pub(super) task: ConnTask<ConnError>,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// Present while logged in.
    session: Option<Session>,
    unsent: VecDeque<Frame>,
    /// The outstanding requests by number, which is the order of submission.
    flights: BTreeMap<u64, Flight>,
    pinging: bool,
    heard_at: Option<Instant>,
    /// The next check of the deadlines.
    watch_at: Option<Instant>,
    strays: u64,
    stray_log: LogLimit,
}

/// A request without a reply.
struct Flight {
    kind: Kind,
    reply_limit: u32,
    timeout: Duration,
    stage: Stage,
    /// Whether a later read or ping was answered first, which shows that this request is not queued
    /// behind others.
    overtaken: bool,
    /// Its reply was announced, and a buffer of that size is being filled.
    arriving: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Ping,
    Read(Ticket),
    Send(Ticket),
}

/// A request's stage, and the time of its last progress.
#[derive(Clone, Copy)]
enum Stage {
    /// Waiting for the writer; the requests ahead of it have deadlines.
    Queued,
    Writing(Instant),
    Waiting(Instant),
}

/// The result of one check of the deadlines.
#[derive(Default)]
struct Overdue {
    events: Vec<Event>,
    ping: Option<Duration>,
    cause: Option<ConnError>,
}

impl Conn {
    /// Dials, in a task of its own.
    pub fn open(dial: Dial) -> Conn {
        let shared = Rc::new(Shared { dial, task: ConnTask::new(), state: RefCell::default() });
        monoio::spawn(run(shared.clone()));
        Conn { shared }
    }

    /// See [`crate::shard::event::Command::Request`].
    pub fn request(&self, ticket: Ticket, request: &Request, reply_limit: u32, timeout: Duration) {
        let kind = match request {
            Request::Send { .. } => Kind::Send(ticket),
            _ => Kind::Read(ticket),
        };
        self.shared.enqueue(request, Flight::new(kind, reply_limit, timeout));
    }

    /// Sends a query, one at a time. [`Conn::take_query_reply`] has the body once it is answered.
    pub(super) fn query(&self, ticket: Ticket, query: &Query, limit: u32, timeout: Duration) {
        let flight = Flight::new(Kind::Read(ticket), limit, timeout);
        self.shared.enqueue_with(flight, |session| session.query(query));
    }

    pub(super) fn take_query_reply(&self) -> Option<Bytes> {
        self.shared.state.borrow_mut().session.as_mut()?.take_query_reply()
    }

    /// See [`crate::shard::event::Command::Close`].
    pub fn close(&self) {
        self.shared.task.fail(ConnError::Closed);
    }

    /// The number of unsolicited replies so far.
    pub fn strays(&self) -> u64 {
        self.shared.state.borrow().strays
    }
}

async fn run(shared: Rc<Shared>) {
    let cause = match login::establish(&shared).await {
        Ok(login::Established { stream, intake, session, server_version, place }) => {
            let now = Instant::now();
            {
                let mut state = shared.state.borrow_mut();
                state.session = Some(session);
                state.heard_at = Some(now);
                state.watch_at = Some(now + IDLE_PING);
            }
            let conn = shared.dial.conn;
            shared.dial.events.push(Event::ConnUp { conn, server_version, place });
            traffic::run(&shared, stream, intake).await;
            shared.task.cause().unwrap_or_else(|| ConnError::Lost("ended without a cause".into()))
        }
        Err(cause) => cause,
    };
    shared.report_end(cause);
}

impl Shared {
    fn enqueue(&self, request: &Request, flight: Flight) {
        self.enqueue_with(flight, |session| session.request(request));
    }

    fn enqueue_with(
        &self,
        flight: Flight,
        encode: impl FnOnce(&mut Session) -> Result<(u64, Outgoing), WireError>,
    ) {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        let session = match &mut state.session {
            Some(session) if !self.task.is_ending() => session,
            _ => return self.dial.events.extend(flight.failed(Failure::Lost)),
        };
        match encode(session) {
            Ok((number, bytes)) => {
                state.flights.insert(number, flight);
                state.unsent.push_back(Frame { number, bytes });
                drop(guard);
                self.task.wake();
            }
            Err(error) => {
                drop(guard);
                let why = format!("request cannot be encoded: {error}");
                self.dial.events.extend(flight.failed(Failure::Malformed(why.clone())));
                self.task.fail(ConnError::Protocol(why));
            }
        }
    }

    /// Hands frames to the writer.
    pub(super) fn take_unsent(&self, take: impl FnOnce(&mut VecDeque<Frame>)) {
        take(&mut self.state.borrow_mut().unsent);
    }

    /// Whether a frame waits to be written.
    pub(super) fn has_unsent(&self) -> bool {
        !self.state.borrow().unsent.is_empty()
    }

    /// Records write progress for these requests.
    pub(super) fn writing(&self, numbers: impl Iterator<Item = u64>, now: Instant) {
        let mut state = self.state.borrow_mut();
        for number in numbers {
            state.move_to(number, Stage::Writing(now), now);
        }
    }

    /// Records that this request is completely written.
    pub(super) fn written(&self, number: u64, now: Instant) {
        self.state.borrow_mut().move_to(number, Stage::Waiting(now), now);
    }

    /// Records that reply bytes arrived, for request `number` if it is known.
    pub(super) fn heard(&self, number: Option<u64>, now: Instant) {
        let mut state = self.state.borrow_mut();
        state.heard_at = Some(now);
        if let Some(flight) = number.and_then(|number| state.flights.get_mut(&number)) {
            flight.stage = Stage::Waiting(now);
        }
    }

    /// Runs `f` on the session of a connection that is up.
    pub(super) fn with_session<T>(&self, f: impl FnOnce(&mut Session) -> T) -> Option<T> {
        self.state.borrow_mut().session.as_mut().map(f)
    }

    /// Checks the announced `size` of the reply to `number`. False ends the connection.
    pub(super) fn admits(&self, number: u64, size: u32) -> bool {
        let mut state = self.state.borrow_mut();
        let Some(flight) = state.flights.get_mut(&number) else { return true };
        let limit = flight.reply_limit;
        if size <= limit {
            flight.arriving = true;
            return true;
        }
        let flight = state.flights.remove(&number);
        drop(state);
        self.dial
            .events
            .extend(flight.and_then(|flight| flight.failed(Failure::TooLarge { size })));
        self.task.fail(ConnError::TooLarge { size, limit });
        false
    }

    /// Completes request `number`.
    pub(super) fn answered(&self, number: u64, result: Result<Reply, Failure>) {
        let mut state = self.state.borrow_mut();
        let Some(flight) = state.flights.remove(&number) else { return };
        if flight.kind.is_in_order() {
            state.overtake(number);
        }
        match flight.kind {
            Kind::Ping => state.pinging = false,
            Kind::Read(ticket) | Kind::Send(ticket) => {
                self.dial.events.push(Event::Replied { ticket, result });
            }
        }
    }

    /// Counts a reply that is unsolicited or no longer awaited.
    pub(super) fn stray(&self, size: usize, now: Instant) {
        let mut state = self.state.borrow_mut();
        state.strays += 1;
        if let Some(left_out) = state.stray_log.allow(now) {
            tracing::warn!(
                cluster = %self.dial.cluster.key, size, total = state.strays, left_out,
                "a reply to no outstanding request was ignored"
            );
        }
    }

    /// The next check of the deadlines.
    pub(super) fn watch_at(&self) -> Instant {
        self.state.borrow().watch_at.unwrap_or_else(|| Instant::now() + FAR)
    }

    /// Fails the overdue requests and schedules the next check.
    pub(super) fn handle_timeout(&self, now: Instant) {
        if self.task.is_ending() {
            self.state.borrow_mut().watch_at = None;
            return;
        }
        let overdue = self.state.borrow_mut().overdue(now, self.dial.cluster.request_timeout);
        self.dial.events.extend(overdue.events);
        if let Some(timeout) = overdue.ping {
            self.state.borrow_mut().pinging = true;
            self.enqueue(&Request::Ping, Flight::new(Kind::Ping, PING_LIMIT, timeout));
        }
        if let Some(cause) = overdue.cause {
            self.task.fail(cause);
        }
    }

    /// Fails the outstanding requests in order, then reports the end of the connection.
    fn report_end(&self, cause: ConnError) {
        let mut state = self.state.borrow_mut();
        state.session = None;
        state.unsent = VecDeque::new();
        self.task.set_cause(cause.clone());
        let flights = std::mem::take(&mut state.flights);
        drop(state);
        for flight in flights.into_values() {
            self.dial.events.extend(flight.failed(Failure::Lost));
        }
        self.dial.events.push(Event::ConnDown { conn: self.dial.conn, cause });
    }
}

impl Kind {
    /// Whether the server answers this kind of request in order. A send is answered only once it is
    /// stored.
    fn is_in_order(self) -> bool {
        matches!(self, Kind::Ping | Kind::Read(_))
    }
}

impl Flight {
    fn new(kind: Kind, reply_limit: u32, timeout: Duration) -> Flight {
        Flight {
            kind,
            reply_limit,
            timeout,
            stage: Stage::Queued,
            overtaken: false,
            arriving: false,
        }
    }

    fn failed(self, failure: Failure) -> Option<Event> {
        match self.kind {
            Kind::Ping => None,
            Kind::Read(ticket) | Kind::Send(ticket) => {
                Some(Event::Replied { ticket, result: Err(failure) })
            }
        }
    }

    /// The request's deadline. `heard` is when the last byte of any reply arrived.
    fn deadline(&self, heard: Option<Instant>) -> Option<Instant> {
        let moved = match self.stage {
            Stage::Queued => return None,
            Stage::Writing(since) | Stage::Waiting(since) => since,
        };
        let heard = heard.filter(|_| self.kind.is_in_order() && !self.overtaken);
        Some(heard.map_or(moved, |heard| heard.max(moved)) + self.timeout)
    }
}

impl State {
    fn move_to(&mut self, number: u64, stage: Stage, now: Instant) {
        if let Some(flight) = self.flights.get_mut(&number) {
            flight.stage = stage;
            let deadline = now + flight.timeout;
            if self.watch_at.is_none_or(|at| deadline < at) {
                self.watch_at = Some(deadline);
            }
        }
    }

    /// Earlier requests that are still unanswered get their timeout once more, counted from their
    /// own bytes alone: traffic for other requests must not hide a reply that never comes.
    fn overtake(&mut self, number: u64) {
        let Some(heard) = self.heard_at else { return };
        for flight in self.flights.range_mut(..number).map(|(_, flight)| flight) {
            if flight.kind.is_in_order() && !flight.overtaken {
                flight.overtaken = true;
                flight.stage = Stage::Waiting(heard);
            }
        }
    }

    fn overdue(&mut self, now: Instant, ping_timeout: Duration) -> Overdue {
        let mut found = Overdue::default();
        let heard = self.heard_at;
        let is_due = |flight: &Flight| flight.deadline(heard).is_some_and(|at| at <= now);
        let due: Vec<u64> =
            self.flights.iter().filter(|(_, f)| is_due(f)).map(|(number, _)| *number).collect();
        for number in due {
            let arriving =
                |flight: &&Flight| flight.arriving && matches!(flight.kind, Kind::Read(_));
            if let Some(flight) = self.flights.get(&number).filter(arriving) {
                // The request ends with the connection, once its buffer is released.
                found.cause.get_or_insert(ConnError::Silent(flight.timeout));
                continue;
            }
            let Some(flight) = self.flights.remove(&number) else { continue };
            let timeout = flight.timeout;
            if matches!(
                (flight.kind, flight.stage),
                (Kind::Ping | Kind::Send(_), _) | (_, Stage::Writing(_))
            ) {
                found.cause.get_or_insert(ConnError::Silent(timeout));
            } else {
                found.ping = Some(timeout);
            }
            if let Some(session) = &mut self.session {
                session.forget(number);
            }
            found.events.extend(flight.failed(Failure::TimedOut));
        }
        let idle_at = self.heard_at.map_or(now + FAR, |heard| heard + IDLE_PING);
        if self.flights.is_empty() && found.ping.is_none() && idle_at <= now {
            found.ping = Some(ping_timeout);
        }
        if self.pinging || found.cause.is_some() {
            found.ping = None;
        }
        let deadlines = self.flights.values().filter_map(|flight| flight.deadline(heard));
        let look_again = if self.flights.is_empty() && found.ping.is_none() && idle_at > now {
            idle_at
        } else {
            now + IDLE_PING
        };
        self.watch_at = deadlines.chain([look_again]).min();
        found
    }
}
