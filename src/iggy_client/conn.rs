//! A connection to an Iggy cluster over real sockets.
//!
//! The protocol logic is in [`Client`], a state machine without I/O, and this module does the I/O
//! that it asks for. Each socket has a task, which connects and logs in ([`super::connect`]) and
//! then reads and writes ([`super::traffic`]). One more task watches the deadlines. The rest of the
//! thread holds a [`Conn`], whose methods never wait: they change the state and wake those tasks.

#![allow(clippy::disallowed_methods, reason = "a connection has a clock")]

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};

use super::connect::{Connector, Opened};
use super::frames::Frame;
use super::intake::Intake;
use super::login::LoginExchange;
use super::stream::Stream;
use super::traffic;
use super::window_limit::WindowMeter;
use crate::config::{ClusterPlan, Credentials};
pub use crate::iggy_client::client::IDLE_PING;
use crate::iggy_client::client::{Client, ClientOptions, ClientOutput, SessionCache, SocketId};
use crate::iggy_client::event::{ClientEvent, ConnId, Ticket};
use crate::iggy_client::wait::{ConnEvent, WaitCommand};
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::{Reply, Request};
use crate::net::counters::{SocketProgress, TcpCounters};
use crate::net::dial::ConnTask;
use crate::net::error::ConnFailure;
use crate::net::meter::{METER_INTERVAL, SocketMeter};
use crate::net::resolve::Resolver;
use crate::net::tcp;
use crate::os::queue::Sink;
use crate::pacing::is_bulk;
use crate::time::Millis;

/// How long the timer sleeps when nothing is due.
const IDLE_TIMER_SLEEP: Duration = Duration::from_secs(3600);

/// What a connection needs from its thread.
pub struct Dial {
    /// The id under which the connection's events are reported.
    pub conn: ConnId,
    /// The cluster's addresses, credentials and timeouts.
    pub cluster: Arc<ClusterPlan>,
    /// The node to connect to, or `None` to try the configured addresses in order.
    pub node: Option<Arc<str>>,
    /// The queue that receives the connection's events.
    pub events: Sink<ClientEvent>,
    /// Resolves host names.
    pub resolver: Rc<Resolver>,
}

/// A connection, from its dial to its [`crate::iggy_client::event::ClientEvent::ConnDown`].
pub struct Conn {
    shared: Rc<ConnState>,
}

/// The state that a [`Conn`] shares with its tasks, which all run on one thread.
pub(crate) struct ConnState {
    pub(crate) dial_options: Dial,
    client: RefCell<Client>,
    sockets: RefCell<BTreeMap<SocketId, Rc<SocketHandle>>>,
    /// The instant from which the client's [`Millis`] count.
    clock_origin: Instant,
    /// When the timer task will wake by itself. If a deadline moves before that, `timer_waker`
    /// wakes it.
    timer_wakes_at: Cell<Millis>,
    timer_waker: RefCell<Option<Waker>>,
    /// When the timer task next reads the kernel's counters of the sockets, or `None` while they
    /// are idle.
    next_tcp_counters_read_at: Cell<Option<Millis>>,
    /// Whether the checksums of large poll replies are verified while they arrive, when their bytes
    /// are still in the CPU's cache.
    pub(crate) verifies_polls_on_arrival: Cell<bool>,
    unmatched_reply_count: Cell<u64>,
}

/// What a socket's task shares with the rest of its connection.
pub(crate) struct SocketHandle {
    pub id: SocketId,
    pub task: ConnTask<ConnFailure>,
    pub unsent_frames: RefCell<VecDeque<Frame>>,
    /// The kernel's counters at the latest [`Conn::take_tcp_counters`].
    reported_counters: Cell<TcpCounters>,
    traffic_meter: RefCell<SocketMeter>,
    /// Whether a frame of a backlog has been written or has begun to arrive since the latest reply.
    has_carried_bulk_frame: Cell<bool>,
    /// Set from a large frame until the next ack.
    pub(super) window_meter: RefCell<Option<WindowMeter>>,
}

impl Dial {
    /// Creates the protocol state machine, whose first output opens a socket.
    pub(crate) fn new_client(&self, session_cache: SessionCache) -> Client {
        let conn = self.conn;
        let addresses = self.resolver.addresses_to_dial(&self.cluster);
        let cluster = Arc::new(ClusterPlan { addresses, ..ClusterPlan::clone(&self.cluster) });
        let node = self.node.clone();
        let entropy = Box::new(|bytes: &mut [u8]| {
            SystemRandom::new().fill(bytes).expect("the kernel has random bytes");
        });
        Client::new(ClientOptions { conn, cluster, node, session_cache, entropy })
    }
}

impl Conn {
    /// Starts to connect and to log in. The result arrives as an event. The cache has the protocol
    /// version and the sessions of earlier connections to the cluster.
    pub fn open(dial: Dial, session_cache: SessionCache) -> Conn {
        let shared = Rc::new(ConnState {
            client: RefCell::new(dial.new_client(session_cache)),
            dial_options: dial,
            sockets: RefCell::default(),
            clock_origin: Instant::now(),
            timer_wakes_at: Cell::default(),
            timer_waker: RefCell::default(),
            next_tcp_counters_read_at: Cell::default(),
            verifies_polls_on_arrival: Cell::default(),
            unmatched_reply_count: Cell::default(),
        });
        shared.with_client(|_, _| ());
        monoio::spawn(run_timer(shared.clone()));
        Conn { shared }
    }

    /// Sends a request, whose result arrives as an event.
    pub fn call(&self, ticket: Ticket, call: Request, reply_limit: u32, timeout: Duration) {
        self.shared
            .with_client(|client, now| client.send_call(now, ticket, call, reply_limit, timeout));
    }

    /// Sends a query. The answer is the undecoded body of its reply.
    pub(crate) fn query(&self, ticket: Ticket, query: &Query, limit: u32, timeout: Duration) {
        self.shared.with_client(|client, _| client.send_query(ticket, query, limit, timeout));
    }

    pub(crate) fn handle_long_poll_command(&self, command: WaitCommand) {
        self.shared.with_client(|client, now| client.handle_long_poll_command(now, command));
    }

    pub(crate) fn stage_next_send(&self) {
        self.shared.with_client(Client::stage_next_send);
    }

    pub(crate) fn complete_send(&self) {
        self.shared.with_client(|client, _| client.complete_send());
    }

    pub(crate) fn set_idle_ping_interval(&self, silence: Duration) {
        self.shared.client.borrow_mut().set_idle_ping_interval(silence);
    }

    pub(crate) fn skip_oversize_replies(&self, max_bytes: u32) {
        self.shared.client.borrow_mut().skip_oversize_replies(max_bytes);
    }

    pub(crate) fn enable_poll_verification(&self) {
        self.shared.verifies_polls_on_arrival.set(true);
    }

    /// Closes the connection. Its outstanding requests fail as lost, and an event then reports that
    /// it is down.
    pub fn close(&self) {
        self.shared.with_client(Client::close);
    }

    /// What the kernel has counted on the sockets since the previous call.
    pub(crate) fn take_tcp_counters(&self) -> TcpCounters {
        let mut sum = TcpCounters::default();
        for socket in self.shared.sockets.borrow().values() {
            let Some(counters) = socket.task.fd().and_then(tcp::counters) else { continue };
            sum += counters.since(socket.reported_counters.replace(counters));
        }
        sum
    }

    /// The number of replies so far that matched no outstanding request.
    #[cfg(test)]
    pub fn strays(&self) -> u64 {
        self.shared.unmatched_reply_count.get()
    }
}

impl ConnState {
    /// Calls the client's state machine, and then starts the I/O and queues the events that it asks
    /// for.
    pub(crate) fn with_client<T>(
        self: &Rc<Self>,
        call: impl FnOnce(&mut Client, Millis) -> T,
    ) -> T {
        let mut client = self.client.borrow_mut();
        let result = call(&mut client, self.now());
        while let Some(output) = client.poll_output() {
            self.perform_output(output);
        }
        if self.must_wake_timer_early(&client)
            && let Some(timer) = self.timer_waker.take()
        {
            timer.wake();
        }
        result
    }

    /// The current time for the client. It is rounded up, so that a deadline which is counted from
    /// it is never early.
    fn now(&self) -> Millis {
        Millis(0) + (self.clock_origin.elapsed() + Duration::from_micros(999))
    }

    fn must_wake_timer_early(&self, client: &Client) -> bool {
        client.has_ended()
            || self.next_timer_deadline(client).is_some_and(|at| at < self.timer_wakes_at.get())
    }

    fn next_timer_deadline(&self, client: &Client) -> Option<Millis> {
        client.poll_timeout().into_iter().chain(self.next_tcp_counters_read_at.get()).min()
    }

    /// Counts a frame that is sent or received, and makes sure that the timer reads the socket's
    /// counters soon.
    pub(crate) fn count_frame(&self, socket: &SocketHandle, bytes: usize) {
        socket.traffic_meter.borrow_mut().count_frame(bytes as u64);
        socket.has_carried_bulk_frame.update(|has| has || is_bulk(bytes as u64));
        if self.next_tcp_counters_read_at.get().is_none() {
            self.next_tcp_counters_read_at.set(Some(self.now() + METER_INTERVAL));
        }
    }

    /// If the reply that is arriving or its request is large, reports the round-trip time that TCP
    /// has measured. Call this before the reply is delivered.
    pub(crate) fn report_round_trip(&self, socket: &SocketHandle) {
        let fd = socket.task.fd().filter(|_| socket.has_carried_bulk_frame.take());
        if let Some(round_trip) = fd.and_then(tcp::round_trip) {
            let event = ConnEvent::RoundTrip(self.dial_options.conn, round_trip);
            (self.dial_options.events)(ClientEvent::Conn(event));
        }
    }

    fn report_window_limit(&self) {
        for socket in self.sockets.borrow().values() {
            if socket.window_meter.take().is_some_and(WindowMeter::end) {
                let event = ConnEvent::WindowLimit(self.dial_options.conn);
                (self.dial_options.events)(ClientEvent::Conn(event));
            }
        }
    }

    /// Reads the kernel's counters of the socket, and adds them to the cluster's traffic metrics.
    /// Returns the progress since the previous call.
    pub(crate) fn read_tcp_counters(&self, socket: &SocketHandle) -> Option<SocketProgress> {
        let mut meter = socket.traffic_meter.borrow_mut();
        let counters = socket.task.fd().and_then(tcp::progress);
        let progress = counters.map(|counters| meter.handle_counters(self.now(), counters));
        meter.report(self.dial_options.resolver.traffic(), &self.dial_options.cluster.key);
        progress
    }

    /// Lets the client check its deadlines. It first learns what the kernel has transferred, so
    /// that a request on a slow but working link does not time out.
    fn check_deadlines(&self, client: &mut Client, now: Millis) {
        let mut is_moving = false;
        for socket in self.sockets.borrow().values() {
            if let Some(progress) = self.read_tcp_counters(socket) {
                client.handle_kernel_progress(socket.id, progress);
                is_moving |=
                    progress.received_at.is_some() || socket.traffic_meter.borrow().is_sending();
            }
        }
        self.next_tcp_counters_read_at.set(is_moving.then(|| now + METER_INTERVAL));
        client.handle_timeout(now);
    }

    fn perform_output(self: &Rc<Self>, output: ClientOutput) {
        let cluster = &self.dial_options.cluster.key;
        match output {
            ClientOutput::Open { socket: id, address } => {
                let socket = Rc::new(SocketHandle {
                    id,
                    task: ConnTask::new(),
                    unsent_frames: RefCell::default(),
                    reported_counters: Cell::default(),
                    traffic_meter: RefCell::default(),
                    has_carried_bulk_frame: Cell::default(),
                    window_meter: RefCell::default(),
                });
                self.sockets.borrow_mut().insert(id, socket.clone());
                monoio::spawn(run_socket(self.clone(), socket, address));
            }
            ClientOutput::Write { socket, number, frame } => {
                if let Some(socket) = self.sockets.borrow().get(&socket) {
                    self.count_frame(socket, frame.len());
                    if let Some(meter) = WindowMeter::begin(socket.task.fd(), frame.len()) {
                        socket.window_meter.replace(Some(meter));
                    }
                    socket.unsent_frames.borrow_mut().push_back(Frame { number, bytes: frame });
                    socket.task.wake();
                }
            }
            ClientOutput::Reset { socket } => {
                if let Some(socket) = self.sockets.borrow().get(&socket) {
                    // Read the kernel's counters first, because the reset clears them.
                    self.read_tcp_counters(socket);
                    socket.task.fail(ConnFailure::Closed);
                }
            }
            ClientOutput::Event(event) => {
                if matches!(event, ClientEvent::Replied { result: Ok(Reply::Sent { .. }), .. }) {
                    self.report_window_limit();
                }
                (self.dial_options.events)(event)
            }
            ClientOutput::ConnEvent(event) => (self.dial_options.events)(ClientEvent::Conn(event)),
            ClientOutput::Stray { size } => {
                let total = self.unmatched_reply_count.get() + 1;
                self.unmatched_reply_count.set(total);
                tracing::warn!(
                    %cluster, size, total,
                    "a reply to no outstanding request was ignored"
                );
            }
            ClientOutput::NodeUnreachable(error) => {
                let advice = match error.is_tls() {
                    true => "change what the error names",
                    false => "start the node, or list every node in addresses",
                };
                tracing::warn!(%cluster, %error, advice, "a node of the cluster cannot be reached");
            }
        }
    }
}

async fn run_socket(shared: Rc<ConnState>, socket: Rc<SocketHandle>, address: Arc<str>) {
    let id = socket.id;
    let cause = match log_in_socket(&shared, &socket, &address).await {
        Ok((stream, place, intake)) => {
            shared.with_client(|client, now| client.handle_opened(now, id, place));
            traffic::run(&shared, &socket, stream, intake).await;
            socket.task.cause().unwrap_or_else(|| ConnFailure::Lost("ended without a cause".into()))
        }
        Err(cause) => cause,
    };
    shared.sockets.borrow_mut().remove(&id);
    drop(socket);
    shared.with_client(|client, now| client.handle_closed(now, id, cause));
}

/// Connects to `address` and logs in. The returned [`Intake`] holds any bytes that arrived after
/// the reply to the login.
async fn log_in_socket(
    shared: &Rc<ConnState>,
    socket: &SocketHandle,
    address: &str,
) -> Result<Opened<Intake>, ConnFailure> {
    let cluster = &*shared.dial_options.cluster;
    let resolver = &*shared.dial_options.resolver;
    let lost = |error: std::io::Error| ConnFailure::Lost(format!("{address}: {error}"));
    let log_in = async |stream: &mut Stream, credentials: &Credentials| {
        // A gateway's block can take long to arrive on a slow link. Report its first bytes, so that
        // the client does not time out meanwhile.
        let listener = shared.clone();
        let id = socket.id;
        stream.on_arrival(move || {
            listener.with_client(|client, now| client.handle_body_progress(now, id))
        });
        let frame =
            shared.with_client(|client, _| client.encode_handshake(socket.id, credentials))?;
        traffic::write_frame(stream, frame).await.map_err(lost)?;
        let mut exchange = LoginExchange { shared, id, address, stream, intake: Intake::default() };
        exchange.read_replies().await?;
        Ok(exchange.intake)
    };
    let needs_turn = &|credentials: &Credentials| {
        shared.with_client(|client, _| client.needs_login_pacing(credentials))
    };
    Connector { task: &socket.task, cluster, resolver, needs_turn }.open(address, log_in).await
}

async fn run_timer(shared: Rc<ConnState>) {
    while !shared.client.borrow().has_ended() {
        let at = shared
            .next_timer_deadline(&shared.client.borrow())
            .unwrap_or(shared.now() + IDLE_TIMER_SLEEP);
        shared.timer_wakes_at.set(at);
        let deadline = shared.clock_origin + Duration::from_millis(at.0);
        let mut sleep = pin!(monoio::time::sleep_until(deadline.into()));
        let has_rung = poll_fn(|cx| {
            if shared.must_wake_timer_early(&shared.client.borrow()) {
                return Poll::Ready(false);
            }
            shared.timer_waker.replace(Some(cx.waker().clone()));
            sleep.as_mut().poll(cx).map(|()| true)
        });
        if has_rung.await {
            shared.with_client(|client, now| shared.check_deadlines(client, now));
        }
    }
}
