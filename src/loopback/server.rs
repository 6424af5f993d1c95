//! The broker's TCP server. It has one thread that accepts connections, two threads for each
//! connection, one for appends that a fault has delayed, and one for deadlines.
//!
//! The requests of a connection are passed to the core in the order in which they were read. The
//! core is behind one lock, which is never held during socket I/O or while a batch is verified.
//! While the broker is stopped, its port stays bound, so that no other process can take it before
//! the restart.
#![allow(clippy::disallowed_methods)] // the broker's front owns sockets, threads and the clock

use std::collections::HashMap;
use std::io::{self, BufReader, Read};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use iggy_binary_protocol::HEADER_SIZE;
use rustls::ServerConfig;
use socket2::{Domain, SockRef, Socket, Type};

use super::arrivals::Tally;
use super::control::Control;
use super::core::{Core, Effect, Inbound, ServerOptions};
use super::frame::{Framing, MAX_REQUEST_SIZE, framing};
use super::hashing::Hashing;
use super::hub::Hub;
use super::messages::LateSend;
use super::outbox::{Gate, Link, lock, wait};
use super::transport::Transport;
use super::version::ServerVersion;

/// Bytes a connection reads ahead; larger bodies go straight into their own buffer.
const READ_AHEAD: usize = 16 << 10;

/// Connections the kernel keeps for the accept thread.
const BACKLOG: i32 = 1024;

/// The number of brokers that this process has started.
static STARTED: AtomicUsize = AtomicUsize::new(0);

/// A running broker; dropping it ends every thread and connection.
#[derive(Debug)]
pub struct Server {
    shared: Arc<Shared>,
    timers: Vec<JoinHandle<()>>,
}

/// What front, timer and controls share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) core: Arc<Hub>,
    /// The node of the core that this server represents.
    node: usize,
    /// All threads of this broker have this name, and no others.
    pub(super) thread_name: String,
    pub(super) gate: Gate,
    pub(super) tally: Tally,
    pub(super) hashing: Hashing,
    /// The largest request frame that does not close its connection.
    pub(super) frame_limit: AtomicUsize,
    /// For the connections that are accepted from now on; `None` for plain TCP.
    pub(super) tls: Mutex<Option<Arc<ServerConfig>>>,
    links: Mutex<HashMap<u64, Arc<Link>>>,
    links_changed: Condvar,
    listening: Mutex<Option<Listening>>,
    late: Mutex<Vec<(Instant, LateSend)>>,
    late_changed: Condvar,
    ending: AtomicBool,
    pub(super) address: SocketAddr,
    /// Bound but never listening, to reserve the port while the broker is stopped.
    _reserved: Socket,
}

#[derive(Debug)]
struct Listening {
    listener: Arc<TcpListener>,
    stopping: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Server {
    /// Listens and serves.
    pub fn start(options: ServerOptions) -> io::Result<Server> {
        let (reserved, address) = reserve(options.address)?;
        let core = Hub::new(Core::new(ServerOptions { address, ..options }));
        Server::open(core, 0, reserved, address)
    }

    /// Starts `count` nodes of one cluster, each with its own port. The first leads and listens on
    /// the given address. All have the same log:
    /// see [`super::Nodes`] for what makes them differ.
    pub fn start_cluster(options: ServerOptions, count: usize) -> io::Result<Vec<Server>> {
        let any_port = SocketAddr::new(options.address.ip(), 0);
        let address = |node| if node == 0 { options.address } else { any_port };
        let doors: Vec<_> =
            (0..count).map(|node| reserve(address(node))).collect::<io::Result<_>>()?;
        let Some((_, first)) = doors.first() else { return Ok(Vec::new()) };
        let mut core = Core::new(ServerOptions { address: *first, ..options });
        for (_, address) in &doors[1..] {
            core.nodes().add(&address.ip().to_string(), address.port());
        }
        let core = Hub::new(core);
        let open =
            |(node, (reserved, address))| Server::open(Arc::clone(&core), node, reserved, address);
        doors.into_iter().enumerate().map(open).collect()
    }

    fn open(
        core: Arc<Hub>,
        node: usize,
        reserved: Socket,
        address: SocketAddr,
    ) -> io::Result<Server> {
        let shared = Arc::new(Shared {
            core,
            node,
            thread_name: format!("loopback-{}", STARTED.fetch_add(1, Ordering::Relaxed)),
            tally: Tally::default(),
            hashing: Hashing::new(),
            frame_limit: AtomicUsize::new(MAX_REQUEST_SIZE),
            gate: Gate::default(),
            tls: Mutex::new(None),
            links: Mutex::new(HashMap::new()),
            links_changed: Condvar::new(),
            listening: Mutex::new(None),
            late: Mutex::new(Vec::new()),
            late_changed: Condvar::new(),
            ending: AtomicBool::new(false),
            address,
            _reserved: reserved,
        });
        shared.listen()?;
        let timer = shared.new_thread().spawn({
            let shared = Arc::clone(&shared);
            move || shared.run_late_appends()
        })?;
        let mut server = Server { shared, timers: vec![timer] };
        server.timers.push(server.shared.new_thread().spawn({
            let shared = Arc::clone(&server.shared);
            move || shared.core.run_timer(&shared.ending)
        })?);
        Ok(server)
    }

    /// The same broker with the protocol of this release, on all nodes of its cluster.
    pub fn with_version(self, version: ServerVersion) -> Server {
        self.control().set_server_version(version);
        self
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// A handle to inspect the broker and inject faults.
    pub fn control(&self) -> Control {
        Control { shared: Arc::clone(&self.shared) }
    }

    /// Ends every connection and thread.
    pub fn shutdown(self) {
        drop(self);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.ending.store(true, Ordering::Release);
        self.shared.gate.set(false);
        self.shared.silence();
        drop(lock(&self.shared.late));
        self.shared.late_changed.notify_all();
        self.shared.core.wake_timers();
        for timer in self.timers.drain(..) {
            // A panic of that thread has already been printed.
            let _ = timer.join();
        }
    }
}

impl Shared {
    fn new_thread(&self) -> std::thread::Builder {
        std::thread::Builder::new().name(self.thread_name.clone())
    }

    /// Opens the port; nothing happens when it is open.
    pub(super) fn listen(self: &Arc<Shared>) -> io::Result<()> {
        let mut listening = lock(&self.listening);
        if listening.is_some() || self.ending.load(Ordering::Acquire) {
            return Ok(());
        }
        let socket = bound_socket(self.address)?;
        socket.listen(BACKLOG)?;
        let listener = Arc::new(TcpListener::from(socket));
        let stopping = Arc::new(AtomicBool::new(false));
        let thread = self.new_thread().spawn({
            let shared = Arc::clone(self);
            let listener = Arc::clone(&listener);
            let stopping = Arc::clone(&stopping);
            move || shared.run_accept(&listener, &stopping)
        })?;
        *listening = Some(Listening { listener, stopping, thread });
        Ok(())
    }

    /// Closes the port and every connection, and waits until their threads are gone.
    pub(super) fn silence(&self) {
        if let Some(Listening { listener, stopping, thread }) = lock(&self.listening).take() {
            stopping.store(true, Ordering::Release);
            // Wakes the thread out of accept; the listener goes with the last reference.
            let _ = SockRef::from(&*listener).shutdown(Shutdown::Both);
            self.gate.nudge();
            drop(listener);
            let _ = thread.join();
        }
        self.disconnect_all();
        let mut links = lock(&self.links);
        while !links.is_empty() {
            links = wait(&self.links_changed, links, None);
        }
    }

    /// Closes every connection; the port stays open.
    pub(super) fn disconnect_all(&self) {
        for link in self.all_links() {
            link.close();
        }
        self.gate.nudge();
    }

    pub(super) fn all_links(&self) -> Vec<Arc<Link>> {
        lock(&self.links).values().cloned().collect()
    }

    pub(super) fn link(&self, id: u64) -> Option<Arc<Link>> {
        lock(&self.links).get(&id).cloned()
    }

    /// Sends waiting to be appended after their connection went.
    pub(super) fn pending_late_appends(&self) -> usize {
        lock(&self.late).len()
    }

    fn run_accept(self: &Arc<Shared>, listener: &TcpListener, stopping: &AtomicBool) {
        let stopped = || stopping.load(Ordering::Acquire);
        while !stopped() {
            match listener.accept() {
                Ok((socket, peer)) => {
                    self.gate.pass(stopped);
                    if stopped() {
                        return;
                    }
                    // Out of descriptors or threads: this peer sees a close, the next may fit.
                    let _ = self.adopt(socket, peer);
                }
                Err(_) if stopped() => return,
                // Out of descriptors: they come back when connections end.
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }

    fn adopt(self: &Arc<Shared>, socket: TcpStream, peer: SocketAddr) -> io::Result<()> {
        socket.set_nodelay(true)?;
        let socket = Transport::new(socket, lock(&self.tls).clone())?;
        let link = Arc::new(Link::new(socket, self.tally.clone()));
        let writer = self.new_thread();
        let writer = writer.spawn({
            let shared = Arc::clone(self);
            let link = Arc::clone(&link);
            move || link.run_timed(&shared.gate)
        })?;
        let id = self.core.connect(self.node, peer.to_string(), &link);
        lock(&self.links).insert(id, Arc::clone(&link));
        let reader = self.new_thread().spawn({
            let shared = Arc::clone(self);
            let link = Arc::clone(&link);
            move || {
                // How a connection ended is for its client to notice.
                let _ = shared.serve(id, &link);
                link.close();
                let _ = writer.join();
                shared.forget(id);
            }
        });
        if reader.is_err() {
            link.close();
            self.forget(id);
        }
        reader.map(drop)
    }

    /// Reads requests until the connection ends.
    fn serve(&self, id: u64, link: &Link) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(READ_AHEAD, link.socket().reader());
        if self.core.lock().server_version() == ServerVersion::V0_8 {
            return super::v0_8::serve(self, id, link, reader);
        }
        loop {
            let mut header = [0; HEADER_SIZE];
            reader.read_exact(&mut header)?;
            let body = match framing(&header) {
                Framing::Close => return Ok(()),
                Framing::Request(length)
                    if HEADER_SIZE + length > self.frame_limit.load(Ordering::Relaxed) =>
                {
                    return Ok(());
                }
                Framing::Ignore(length) => {
                    // If the body is cut short, the read of the next header fails.
                    io::copy(&mut reader.by_ref().take(length as u64), &mut io::sink())?;
                    continue;
                }
                Framing::Request(length) => {
                    let mut body = vec![0; length];
                    reader.read_exact(&mut body)?;
                    body
                }
            };
            self.gate.pass(|| link.is_closed());
            if link.is_closed() {
                return Ok(());
            }
            let inbound = Inbound::read(&header, body);
            if inbound.is_send() {
                link.send_arrived();
            }
            let mut acks = inbound.acks(self.tally.is_watching());
            let mut core = self.core.lock();
            let effects = core.handle(id, inbound, unix_micros());
            let has_password = std::mem::take(&mut core.has_hashed);
            drop(core);
            self.hashing.wait(has_password);
            for effect in effects {
                match effect {
                    Effect::Reply(mut frame, delivery) => {
                        frame.acks = acks.take_if(|_| frame.answers_send && frame.is_ok());
                        link.deliver(&self.gate, frame, delivery)?;
                    }
                    Effect::Close => return Ok(()),
                    Effect::LateAppend(after, send) => {
                        self.close_and_append_later(link, after, send);
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Under one lock, so that whoever sees the close also sees the pending append, and the append
    /// never comes first.
    fn close_and_append_later(&self, link: &Link, after: Duration, send: LateSend) {
        let mut late = lock(&self.late);
        late.push((Instant::now() + after, send));
        link.close();
        drop(late);
        self.late_changed.notify_all();
    }

    fn forget(&self, id: u64) {
        self.core.disconnect(id);
        lock(&self.links).remove(&id);
        self.links_changed.notify_all();
    }

    fn run_late_appends(&self) {
        let mut late = lock(&self.late);
        while !self.ending.load(Ordering::Acquire) {
            let next = late.iter().map(|(due, _)| *due).zip(0..).min();
            let Some((_, next)) = next.filter(|(due, _)| *due <= Instant::now()) else {
                late = wait(&self.late_changed, late, next.map(|(due, _)| due));
                continue;
            };
            // Held until it is appended, so that "none pending" means "all appended".
            let (_, send) = late.remove(next);
            self.core.lock().late_append(send, unix_micros());
        }
    }
}

/// Microseconds since the Unix epoch.
pub(super) fn unix_micros() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// A port that is ours, whether we listen or not.
fn reserve(wanted: SocketAddr) -> io::Result<(Socket, SocketAddr)> {
    let reserved = bound_socket(wanted)?;
    let address = reserved.local_addr()?.as_socket();
    let address = address.ok_or_else(|| io::Error::from(io::ErrorKind::AddrNotAvailable))?;
    Ok((reserved, address))
}

/// `SO_REUSEADDR` lets the listening socket share the port with the reserving one.
fn bound_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}
