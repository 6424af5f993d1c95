//! The worker threads (shards) of `tidegate gateway`, which forward connections from daemons to
//! Iggy nodes. Each thread has its own runtime. The only data that the threads change together are
//! counters, and a flag for each node.
//!
//! A thread receives accepted sockets through its mailbox, and runs one task for each. The task
//! performs the handshake and connects to the node ([`opening`]), and then forwards data in both
//! directions ([`relay`]). One timer per thread enforces the time limits of all its connections
//! ([`connection`]).

#![allow(clippy::disallowed_methods, reason = "a gateway has threads, sockets and clocks")]

mod connection;
mod opening;
mod relay;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use rustls::ServerConfig;

use self::connection::Connection;
pub(crate) use self::opening::greet;
use super::packing::thread_packing_time;
use crate::clear_text::CredentialGuard;
use crate::config::access::CongestionControl;
use crate::gateway::counters::{GatewayCounters, ResetCause, ShardCounters};
use crate::net::access::Tls;
use crate::net::resolve::{Resolver, ResolverThread};
use crate::net::tcp;
use crate::os::mailbox::{ChannelSender, Inbox, mailbox};
use crate::os::pin;
use crate::os::runtime::Runtimes;
use crate::os::wake::listen;

/// The maximum number of strangers, which are connections that have not logged in yet. It is
/// divided among the threads. At the limit, a new connection replaces the oldest one from the host
/// that has the most, so an attacker who opens many connections cannot lock a daemon out.
pub(crate) const MAX_STRANGERS: usize = 512;
/// Each thread allows at least this many strangers, however many threads share `MAX_STRANGERS`.
const MIN_STRANGERS_PER_SHARD: usize = 16;
/// The number of accepted sockets that may wait for one thread to pick them up.
const MAILBOX_CAPACITY: usize = 256;
/// How often each thread checks the time limits of its connections.
const TICK: Duration = Duration::from_millis(100);
/// A thread that has not run for this long resets all of its connections. A daemon may have timed
/// out its requests in the meantime, and if the whole machine was paused, the daemon's TCP reset
/// may have been lost. The value is the shortest default of `settle`, the time for which a mirror
/// assumes that an abandoned request can still take effect.
const STALL: Duration = Duration::from_secs(2);

/// The settings of a gateway, from its command line.
pub(crate) struct GatewayOptions {
    /// The `host:port` of each node that the gateway may connect to. It refuses all other
    /// addresses.
    pub nodes: Vec<String>,
    pub node_tls: Option<Tls>,
    /// Applies to the nodes, to which the gateway passes the credentials of its daemons.
    pub guard: CredentialGuard,
    /// The time limit from accepting a connection until Iggy has accepted its login.
    pub login_timeout: Duration,
    pub max_connections: u64,
    /// One thread is started for each of these CPUs.
    pub cpus: Vec<u16>,
    /// Whether each thread is pinned to its CPU.
    pub is_pinned: bool,
}

/// A connection that the listener has accepted, and hands to one of the threads.
pub(crate) struct Accepted {
    pub socket: std::net::TcpStream,
    pub peer: SocketAddr,
    /// The TLS configuration with the current certificate, if the gateway serves TLS.
    pub tls: Option<Arc<ServerConfig>>,
}

/// The settings and counters that all threads of the gateway share.
struct Common {
    options: GatewayOptions,
    counters: Arc<GatewayCounters>,
    /// For each of `options.nodes`, whether it has ended a connection instead of answering the
    /// login. Iggy's TLS port does that to a plain connection, so the next dial probes the port.
    has_dropped_login: Vec<AtomicBool>,
    can_enlarge_send_buffer: bool,
    started: Instant,
    is_stopping: AtomicBool,
}

/// The handle with which the listener gives connections to the gateway's threads, and stops them.
pub(crate) struct GatewayShards {
    common: Arc<Common>,
    mailboxes: Vec<ChannelSender<Accepted>>,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

impl GatewayShards {
    pub fn start(options: GatewayOptions, runtimes: &Runtimes) -> io::Result<GatewayShards> {
        if tcp::check_congestion_control(&CongestionControl::Named("bbr".into())).is_err() {
            tracing::warn!(
                "the kernel refuses BBR, so a long link that loses packets will be slow; run \
                 `modprobe tcp_bbr`, and restart the gateway"
            );
        }
        let common = Arc::new(Common {
            counters: Arc::new(GatewayCounters::new(options.cpus.len(), options.max_connections)),
            has_dropped_login: options.nodes.iter().map(|_| AtomicBool::new(false)).collect(),
            options,
            can_enlarge_send_buffer: tcp::can_enlarge_send_buffer(),
            started: Instant::now(),
            is_stopping: AtomicBool::new(false),
        });
        let resolver = ResolverThread::start()?;
        let mut mailboxes = Vec::new();
        let mut threads = Vec::new();
        for (index, &cpu) in common.options.cpus.iter().enumerate() {
            let (sender, inbox, bell) = mailbox(MAILBOX_CAPACITY)?;
            let common = common.clone();
            let resolver = resolver.clone();
            let runtimes = runtimes.clone();
            let run = move || {
                if common.options.is_pinned
                    && let Err(error) = pin::pin(cpu)
                {
                    tracing::warn!(shard = index, cpu, %error, "the shard could not be pinned");
                }
                runtimes.build()?.0.block_on(Shard::run(common, index, resolver, inbox, bell))
            };
            threads.push(thread::Builder::new().name(format!("shard-{index}")).spawn(run)?);
            mailboxes.push(sender);
        }
        Ok(GatewayShards { common, mailboxes, threads })
    }

    pub fn counters(&self) -> Arc<GatewayCounters> {
        self.common.counters.clone()
    }

    /// When the gateway started. Each thread's `ticked_at` counter is relative to this time.
    pub fn started(&self) -> Instant {
        self.common.started
    }

    /// Gives a connection to the thread that has the fewest connections. If that thread's mailbox
    /// is full, the connection is closed.
    pub fn assign(&self, accepted: Accepted) {
        let shards = self.common.counters.shards.iter().zip(&self.mailboxes);
        if let Some((counters, mailbox)) = shards.min_by_key(|(of, _)| of.connections.value()) {
            counters.connections.add(1);
            let peer = accepted.peer;
            if mailbox.send(accepted).is_err() {
                counters.connections.decrement();
                let why = format!("{MAILBOX_CAPACITY} new connections wait for one shard");
                report_reset(counters, peer, ResetCause::Crowded, &why);
            }
        }
    }

    /// Whether a thread has ended although it was not asked to stop.
    pub fn has_failed(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Shuts down gracefully: waits a limited time for the replies to the requests in flight,
    /// closes every connection, and joins the threads.
    pub fn stop(self) -> io::Result<()> {
        self.common.is_stopping.store(true, Ordering::Relaxed);
        let join = |thread: JoinHandle<_>| {
            thread.join().unwrap_or_else(|_| Err(io::Error::other("a shard has panicked")))
        };
        self.threads.into_iter().map(join).fold(Ok(()), Result::and)
    }
}

/// Counts and logs a reset. The log limits the rate of each cause separately, so a frequent cause
/// cannot hide a rare one.
fn report_reset(counters: &ShardCounters, peer: SocketAddr, cause: ResetCause, why: &str) {
    counters.resets(cause).add(1);
    tracing::warn!(%peer, cause = cause.as_str(), why, "a connection is reset");
}

/// The state of one thread, which all of its tasks share.
struct Shard {
    common: Arc<Common>,
    index: usize,
    resolver: Rc<Resolver>,
    /// The thread's open connections, from the oldest to the newest.
    connections: RefCell<Vec<Rc<Connection>>>,
    ticked_at: Cell<Instant>,
    ticked_at_wall: Cell<SystemTime>,
}

impl Shard {
    async fn run(
        common: Arc<Common>,
        index: usize,
        resolver: ResolverThread,
        inbox: Inbox<Accepted>,
        bell: UnixStream,
    ) -> io::Result<()> {
        let resolver = Resolver::new(resolver)?;
        let connections = RefCell::default();
        let ticked_at = Cell::new(Instant::now());
        let ticked_at_wall = Cell::new(SystemTime::now());
        let shard =
            Rc::new(Shard { common, index, resolver, connections, ticked_at, ticked_at_wall });
        let receiver = shard.clone();
        monoio::spawn(listen(bell, inbox, move |accepted| {
            receiver.begin(accepted);
            true
        }));
        while !(shard.is_stopping() && shard.connections.borrow().is_empty()) {
            monoio::time::sleep(TICK).await;
            shard.tick();
        }
        Ok(())
    }

    fn options(&self) -> &GatewayOptions {
        &self.common.options
    }

    fn counters(&self) -> &ShardCounters {
        &self.common.counters.shards[self.index]
    }

    fn is_stopping(&self) -> bool {
        self.common.is_stopping.load(Ordering::Relaxed)
    }

    /// Whether the thread's timer last fired more than `STALL` ago, which means that the thread has
    /// just resumed after a long stall.
    fn has_stalled(&self) -> bool {
        // The wall clock is checked too, because the monotonic clock does not advance while the
        // machine is suspended.
        self.ticked_at.get().elapsed() > STALL
            || self.ticked_at_wall.get().elapsed().is_ok_and(|time| time > STALL)
    }

    fn begin(self: &Rc<Self>, accepted: Accepted) {
        self.make_room_for_a_stranger();
        let connection = Rc::new(Connection::new(self.clone(), accepted.peer));
        self.connections.borrow_mut().push(connection.clone());
        let shard = self.clone();
        monoio::spawn(async move {
            if let Some(opened) = opening::open(&connection, accepted).await {
                relay::run(&connection, opened).await;
            }
            shard.connections.borrow_mut().retain(|other| !Rc::ptr_eq(other, &connection));
        });
    }

    fn make_room_for_a_stranger(&self) {
        let limit = (MAX_STRANGERS / self.options().cpus.len()).max(MIN_STRANGERS_PER_SHARD);
        let connections = self.connections.borrow();
        let strangers: Vec<_> = connections.iter().filter(|open| open.is_stranger()).collect();
        if strangers.len() < limit {
            return;
        }
        let mut by_host = HashMap::new();
        for stranger in &strangers {
            *by_host.entry(stranger.peer.ip()).or_insert(0_usize) += 1;
        }
        // `max_by_key` returns the last of several equal maxima, so the list is reversed to get the
        // oldest connection.
        if let Some(oldest) = strangers.iter().rev().max_by_key(|open| by_host[&open.peer.ip()]) {
            let why = format!("{limit} connections of one shard wait for a login");
            oldest.reset_for(ResetCause::Crowded, &why);
        }
    }

    fn tick(&self) {
        let has_stalled = self.has_stalled();
        let now = Instant::now();
        for connection in self.connections.borrow().iter() {
            if has_stalled {
                connection.reset_after_stall();
            }
            connection.tick(now);
        }
        self.ticked_at.set(now);
        self.ticked_at_wall.set(SystemTime::now());
        self.counters().ticked_at.set((now - self.common.started).as_millis() as u64);
        self.counters().packing_micros.set(thread_packing_time().as_micros() as u64);
    }
}
