//! A connection to an Iggy cluster over real sockets.
//!
//! The protocol logic is in [`Client`], a state machine without I/O, and this module does the I/O
//! that it asks for. Each socket has a task, which connects and logs in ([`super::connect`]) and
//! then reads and writes ([`super::traffic`]). One more task watches the deadlines. The rest of the
//! thread holds a [`Conn`], whose methods never wait: they change the state and wake those tasks.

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
use super::dial::ConnTask;
use super::frames::Frame;
use super::intake::Intake;
use super::log_limit::LogLimit;
use super::meter::{METER_INTERVAL, SocketMeter};
use super::queue::EventQueue;
use super::resolve::Resolver;
use super::stream::Stream;
use super::{tcp, traffic};
use crate::config::{ClusterPlan, Credentials};
use crate::iggy_wire::Request;
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::management::Call;
pub use crate::shard::client::IDLE_PING;
use crate::shard::client::{
    Client, ClientOptions, ClientOutput, SessionCache, SocketId, SocketProgress, handshake_header,
};
use crate::shard::event::{ConnFailure, ConnId, Input, Ticket};
use crate::shard::mirror::bottleneck::TcpCounters;
use crate::shard::wait::{ConnEvent, WaitCommand};
use crate::time::Millis;

/// How long the timer sleeps when nothing is due.
const IDLE_TIMER_SLEEP: Duration = Duration::from_secs(3600);

/// While it sends a request of at least this many bytes, TCP takes enough samples for a useful
/// round-trip time.
const LONG_REQUEST: usize = 4096;

/// What a connection needs from its thread.
pub struct Dial {
    /// The id under which the connection's events are reported.
    pub conn: ConnId,
    /// The cluster's addresses, credentials and timeouts.
    pub cluster: Arc<ClusterPlan>,
    /// The node to connect to, or `None` to try the configured addresses in order.
    pub node: Option<Arc<str>>,
    /// The queue that receives the connection's events.
    pub events: Rc<EventQueue>,
    /// Resolves host names.
    pub resolver: Rc<Resolver>,
}

/// A connection, from its dial to its [`crate::shard::event::Event::ConnDown`].
pub struct Conn {
    shared: Rc<ConnState>,
}

/// The state that a [`Conn`] shares with its tasks, which all run on one thread.
pub(super) struct ConnState {
    pub(super) dial: Dial,
    client: RefCell<Client>,
    sockets: RefCell<BTreeMap<SocketId, Rc<SocketHandle>>>,
    /// The instant from which the client's [`Millis`] count.
    start: Instant,
    /// When the timer task will wake by itself. If a deadline moves before that, `timer_waker`
    /// wakes it.
    alarm_at: Cell<Millis>,
    timer: RefCell<Option<Waker>>,
    /// When the timer task next reads the kernel's counters of the sockets, or `None` while they
    /// are idle.
    next_meter_read: Cell<Option<Millis>>,
    /// Whether the checksums of large poll replies are verified while they arrive, when their bytes
    /// are still in the CPU's cache.
    pub(super) scans_polls: Cell<bool>,
    strays: Cell<u64>,
    log: RefCell<LogLimit>,
}

/// What a socket's task shares with the rest of its connection.
pub(super) struct SocketHandle {
    pub id: SocketId,
    pub task: ConnTask<ConnFailure>,
    pub unsent: RefCell<VecDeque<Frame>>,
    /// The kernel's counters at the latest [`Conn::take_counters`].
    reported_counters: Cell<TcpCounters>,
    meter: RefCell<SocketMeter>,
    /// A request of at least [`LONG_REQUEST`] bytes has been written since the latest reply.
    has_sent_long_request: Cell<bool>,
}

impl Dial {
    /// Creates the protocol state machine, whose first output opens a socket.
    pub(super) fn client(&self, session_cache: SessionCache) -> Client {
        let conn = self.conn;
        let cluster = self.cluster.clone();
        let node = self.node.clone();
        let entropy = Box::new(|bytes: &mut [u8]| {
            SystemRandom::new().fill(bytes).expect("the kernel has random bytes");
        });
        Client::new(ClientOptions { conn, cluster, node, session_cache, entropy })
    }
}

impl Conn {
    /// Starts to connect and to log in. The result arrives as an event.
    pub fn open(dial: Dial) -> Conn {
        Conn::reopen(dial, SessionCache::default())
    }

    /// Like [`Conn::open`], but reuses the protocol version and the sessions of earlier connections
    /// to the cluster.
    pub(super) fn reopen(dial: Dial, session_cache: SessionCache) -> Conn {
        let shared = Rc::new(ConnState {
            client: RefCell::new(dial.client(session_cache)),
            dial,
            sockets: RefCell::default(),
            start: Instant::now(),
            alarm_at: Cell::default(),
            timer: RefCell::default(),
            next_meter_read: Cell::default(),
            scans_polls: Cell::default(),
            strays: Cell::default(),
            log: RefCell::default(),
        });
        shared.drive(|_, _| ());
        monoio::spawn(run_timer(shared.clone()));
        Conn { shared }
    }

    /// Sends a request, whose result arrives as an event. See
    /// [`crate::shard::event::Command::Request`].
    pub fn request(&self, ticket: Ticket, request: &Request, reply_limit: u32, timeout: Duration) {
        self.shared.drive(|client, now| client.request(now, ticket, request, reply_limit, timeout));
    }

    /// Sends any kind of call, such as one about consumer groups. Its result arrives as an event.
    pub(super) fn call(&self, ticket: Ticket, call: Call, reply_limit: u32, timeout: Duration) {
        self.shared.drive(|client, now| client.call(now, ticket, call, reply_limit, timeout));
    }

    /// Sends a query. The answer is the undecoded body of its reply.
    pub(super) fn query(&self, ticket: Ticket, query: &Query, limit: u32, timeout: Duration) {
        self.shared.drive(|client, _| client.query(ticket, query, limit, timeout));
    }

    pub(super) fn wait(&self, command: WaitCommand) {
        self.shared.drive(|client, now| client.wait(now, command));
    }

    pub(super) fn set_idle_ping(&self, silence: Duration) {
        self.shared.client.borrow_mut().set_idle_ping(silence);
    }

    pub(super) fn scan_polls(&self) {
        self.shared.scans_polls.set(true);
    }

    /// Closes the connection. Its outstanding requests fail as lost, and an event then reports that
    /// it is down.
    pub fn close(&self) {
        self.shared.drive(Client::close);
    }

    /// What the kernel has counted on the sockets since the previous call.
    pub(super) fn take_counters(&self) -> TcpCounters {
        let mut sum = TcpCounters::default();
        for socket in self.shared.sockets.borrow().values() {
            let Some(counters) = socket.task.fd().and_then(tcp::counters) else { continue };
            sum += counters.since(socket.reported_counters.replace(counters));
        }
        sum
    }

    /// The number of replies so far that matched no outstanding request.
    pub fn strays(&self) -> u64 {
        self.shared.strays.get()
    }
}

impl ConnState {
    /// Calls the client's state machine, and then starts the I/O and queues the events that it asks
    /// for.
    pub(super) fn drive<T>(self: &Rc<Self>, call: impl FnOnce(&mut Client, Millis) -> T) -> T {
        let mut client = self.client.borrow_mut();
        let result = call(&mut client, self.now());
        while let Some(output) = client.poll_output() {
            self.perform(output);
        }
        if self.is_alarm_late(&client)
            && let Some(timer) = self.timer.take()
        {
            timer.wake();
        }
        result
    }

    /// The current time for the client. It is rounded up, so that a deadline which is counted from
    /// it is never early.
    fn now(&self) -> Millis {
        Millis(0) + (self.start.elapsed() + Duration::from_micros(999))
    }

    fn is_alarm_late(&self, client: &Client) -> bool {
        client.has_ended() || self.next_alarm(client).is_some_and(|at| at < self.alarm_at.get())
    }

    fn next_alarm(&self, client: &Client) -> Option<Millis> {
        client.poll_timeout().into_iter().chain(self.next_meter_read.get()).min()
    }

    /// Counts a frame that is sent or received, and makes sure that the timer reads the socket's
    /// counters soon.
    pub(super) fn count_frame(&self, socket: &SocketHandle, bytes: usize) {
        socket.meter.borrow_mut().count_frame(bytes as u64);
        if self.next_meter_read.get().is_none() {
            self.next_meter_read.set(Some(self.now() + METER_INTERVAL));
        }
    }

    /// If a large request has just been sent, reports the round-trip time that TCP measured for it.
    /// Call this before the reply is delivered.
    pub(super) fn report_round_trip(&self, socket: &SocketHandle) {
        let fd = socket.task.fd().filter(|_| socket.has_sent_long_request.take());
        if let Some(round_trip) = fd.and_then(tcp::round_trip) {
            let event = ConnEvent::RoundTrip(self.dial.conn, round_trip);
            self.dial.events.push_input(Input::Conn(event));
        }
    }

    /// Reads the kernel's counters of the socket, and adds them to the cluster's traffic metrics.
    /// Returns the progress since the previous call.
    pub(super) fn read_meter(&self, socket: &SocketHandle) -> Option<SocketProgress> {
        let mut meter = socket.meter.borrow_mut();
        let counters = socket.task.fd().and_then(tcp::progress);
        let progress = counters.map(|counters| meter.handle_counters(self.now(), counters));
        meter.report(self.dial.resolver.traffic(), &self.dial.cluster.key);
        progress
    }

    /// Lets the client check its deadlines. It first learns what the kernel has transferred, so
    /// that a request on a slow but working link does not time out.
    fn check_deadlines(&self, client: &mut Client, now: Millis) {
        let mut is_moving = false;
        for socket in self.sockets.borrow().values() {
            if let Some(progress) = self.read_meter(socket) {
                client.handle_kernel_progress(socket.id, progress);
                is_moving |= progress.received_at.is_some() || socket.meter.borrow().is_sending();
            }
        }
        self.next_meter_read.set(is_moving.then(|| now + METER_INTERVAL));
        client.handle_timeout(now);
    }

    fn perform(self: &Rc<Self>, output: ClientOutput) {
        let cluster = &self.dial.cluster.key;
        match output {
            ClientOutput::Open { socket: id, address } => {
                let socket = Rc::new(SocketHandle {
                    id,
                    task: ConnTask::new(),
                    unsent: RefCell::default(),
                    reported_counters: Cell::default(),
                    meter: RefCell::default(),
                    has_sent_long_request: Cell::default(),
                });
                self.sockets.borrow_mut().insert(id, socket.clone());
                monoio::spawn(run_socket(self.clone(), socket, address));
            }
            ClientOutput::Write { socket, number, frame } => {
                if let Some(socket) = self.sockets.borrow().get(&socket) {
                    self.count_frame(socket, frame.len());
                    socket.has_sent_long_request.update(|has| has || frame.len() >= LONG_REQUEST);
                    socket.unsent.borrow_mut().push_back(Frame { number, bytes: frame });
                    socket.task.wake();
                }
            }
            ClientOutput::Reset { socket } => {
                if let Some(socket) = self.sockets.borrow().get(&socket) {
                    // Read the kernel's counters first, because the reset clears them.
                    self.read_meter(socket);
                    socket.task.fail(ConnFailure::Closed);
                }
            }
            ClientOutput::Event(event) => self.dial.events.push_input(event),
            ClientOutput::ConnEvent(event) => self.dial.events.push_input(Input::Conn(event)),
            ClientOutput::Stray { size } => {
                let total = self.strays.get() + 1;
                self.strays.set(total);
                if let Some(left_out) = self.log.borrow_mut().allow(Instant::now()) {
                    tracing::warn!(
                        %cluster, size, total, left_out,
                        "a reply to no outstanding request was ignored"
                    );
                }
            }
            ClientOutput::NodeUnreachable(error) => {
                if let Some(left_out) = self.log.borrow_mut().allow(Instant::now()) {
                    let advice = match error.is_tls() {
                        true => "change what the error names",
                        false => "start the node, or list every node in addresses",
                    };
                    tracing::warn!(
                        %cluster, %error, left_out, advice,
                        "a node of the cluster cannot be reached"
                    );
                }
            }
        }
    }
}

async fn run_socket(shared: Rc<ConnState>, socket: Rc<SocketHandle>, address: Arc<str>) {
    let id = socket.id;
    let cause = match log_in_socket(&shared, &socket, &address).await {
        Ok((stream, place, intake)) => {
            shared.drive(|client, now| client.handle_opened(now, id, place));
            traffic::run(&shared, &socket, stream, intake).await;
            socket.task.cause().unwrap_or_else(|| ConnFailure::Lost("ended without a cause".into()))
        }
        Err(cause) => cause,
    };
    shared.sockets.borrow_mut().remove(&id);
    drop(socket);
    shared.drive(|client, now| client.handle_closed(now, id, cause));
}

/// Connects to `address` and logs in. The returned [`Intake`] holds any bytes that arrived after
/// the reply to the login.
async fn log_in_socket(
    shared: &Rc<ConnState>,
    socket: &SocketHandle,
    address: &str,
) -> Result<Opened<Intake>, ConnFailure> {
    let cluster = &*shared.dial.cluster;
    let resolver = &*shared.dial.resolver;
    let lost = |error: std::io::Error| ConnFailure::Lost(format!("{address}: {error}"));
    let log_in = async |stream: &mut Stream, credentials: &Credentials| {
        // A gateway's block can take long to arrive on a slow link. Report its first bytes, so that
        // the client does not time out meanwhile.
        let listener = shared.clone();
        let id = socket.id;
        stream.on_arrival(move || listener.drive(|client, now| client.handle_progress(now, id)));
        let frame = shared.drive(|client, _| client.handshake(socket.id, credentials))?;
        traffic::write_frame(stream, frame).await.map_err(lost)?;
        let mut intake = Intake::default();
        loop {
            let header = intake.header(stream).await.map_err(lost)?;
            let (header, len) = handshake_header(address, &header)?;
            let body = intake.body(stream, len, |_| ()).await.map_err(lost)?;
            if shared.drive(|client, _| client.handle_handshake(socket.id, header, body.into()))? {
                return Ok(intake);
            }
        }
    };
    let needs_turn =
        &|credentials: &Credentials| shared.drive(|client, _| client.needs_turn(credentials));
    Connector { task: &socket.task, cluster, resolver, needs_turn }.open(address, log_in).await
}

async fn run_timer(shared: Rc<ConnState>) {
    while !shared.client.borrow().has_ended() {
        let at =
            shared.next_alarm(&shared.client.borrow()).unwrap_or(shared.now() + IDLE_TIMER_SLEEP);
        shared.alarm_at.set(at);
        let deadline = shared.start + Duration::from_millis(at.0);
        let mut sleep = pin!(monoio::time::sleep_until(deadline.into()));
        let has_rung = poll_fn(|cx| {
            if shared.is_alarm_late(&shared.client.borrow()) {
                return Poll::Ready(false);
            }
            shared.timer.replace(Some(cx.waker().clone()));
            sleep.as_mut().poll(cx).map(|()| true)
        });
        if has_rung.await {
            shared.drive(|client, now| shared.check_deadlines(client, now));
        }
    }
}
