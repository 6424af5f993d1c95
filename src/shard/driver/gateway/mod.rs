//! The threads of `tidegate gateway`. Each is pinned, has a runtime, and shares only counters.
//!
//! A thread gets accepted sockets through its mailbox and runs one task for each. The task shakes
//! hands and dials the node ([`opening`]), and then forwards both directions ([`relay`]). One timer
//! enforces the time limits of all connections ([`connection`]).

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
pub(super) use self::opening::greet;
use super::access::Tls;
use super::packing::thread_packing_time;
use super::resolve::{Resolver, ResolverThread};
use super::runtime::Runtimes;
use super::tcp;
use super::wake::listen;
use crate::config::access::CongestionControl;
use crate::gateway::counters::{GatewayCounters, ResetCause, ShardCounters};
use crate::shard::mailbox::{ChannelSender, Inbox, mailbox};
use crate::shard::pin;

/// The connections without an accepted login, over all threads. A further one replaces the oldest
/// of the host that has the most, so a stranger who opens many cannot lock a daemon out.
pub(crate) const MAX_STRANGERS: usize = 512;
/// The least of them that one thread allows.
const MIN_STRANGERS_PER_SHARD: usize = 16;
/// The accepted sockets that may wait for a thread.
const MAILBOX_CAPACITY: usize = 256;
/// The interval of the timer.
const TICK: Duration = Duration::from_millis(100);
/// A thread that has not run for this long resets its connections. If the whole machine was paused,
/// the reset of a daemon that gave up may have been lost. This is the shortest default of `settle`.
const STALL: Duration = Duration::from_secs(2);

/// What the operator has chosen.
pub(crate) struct GatewayOptions {
    /// `host:port` of the only nodes that may be dialled.
    pub nodes: Vec<String>,
    pub node_tls: Option<Tls>,
    /// From accepting a connection until Iggy has accepted its login.
    pub login_timeout: Duration,
    pub max_connections: u64,
    /// One for each thread.
    pub cpus: Vec<u16>,
}

/// A connection on its way to a thread.
pub(crate) struct Accepted {
    pub socket: std::net::TcpStream,
    pub peer: SocketAddr,
    /// The current certificate, if the gateway serves TLS.
    pub tls: Option<Arc<ServerConfig>>,
}

/// What all threads read.
struct Common {
    options: GatewayOptions,
    counters: Arc<GatewayCounters>,
    can_enlarge_send_buffer: bool,
    started: Instant,
    is_stopping: AtomicBool,
}

/// The running threads.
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
            options,
            can_enlarge_send_buffer: tcp::can_enlarge_send_buffer(),
            started: Instant::now(),
            is_stopping: AtomicBool::new(false),
        });
        let resolver = ResolverThread::start()?;
        let (mut mailboxes, mut threads) = (Vec::new(), Vec::new());
        for (index, &cpu) in common.options.cpus.iter().enumerate() {
            let (sender, inbox, bell) = mailbox(MAILBOX_CAPACITY)?;
            let (common, resolver, runtimes) = (common.clone(), resolver.clone(), runtimes.clone());
            let run = move || {
                if let Err(error) = pin::pin(cpu) {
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

    /// The time from which the threads count their ticks.
    pub fn started(&self) -> Instant {
        self.common.started
    }

    /// Gives a connection to the thread that has the fewest. If that thread is too far behind to
    /// take it, the connection is closed.
    pub fn assign(&self, accepted: Accepted) {
        let shards = self.common.counters.shards.iter().zip(&self.mailboxes);
        if let Some((counters, mailbox)) = shards.min_by_key(|(of, _)| of.connections.value()) {
            counters.connections.add(1);
            if mailbox.send(accepted).is_err() {
                counters.connections.decrement();
                counters.resets(ResetCause::Crowded).add(1);
            }
        }
    }

    /// Whether a thread has ended without a request to stop.
    pub fn has_failed(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Lets the requests in flight be answered, closes every connection, and ends the threads.
    pub fn stop(self) -> io::Result<()> {
        self.common.is_stopping.store(true, Ordering::Relaxed);
        let join = |thread: JoinHandle<_>| {
            thread.join().unwrap_or_else(|_| Err(io::Error::other("a shard has panicked")))
        };
        self.threads.into_iter().map(join).fold(Ok(()), Result::and)
    }
}

/// What the tasks of one thread share.
struct Shard {
    common: Arc<Common>,
    index: usize,
    resolver: Rc<Resolver>,
    /// In the order of their arrival.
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
        let (connections, ticked_at) = (RefCell::default(), Cell::new(Instant::now()));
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

    /// Whether the thread has just come back from a long stall, which its timer has not seen yet.
    fn has_stalled(&self) -> bool {
        // The monotonic clock stands still while the machine is suspended.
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
        // Of equal maxima the last one wins, so the oldest must come last.
        if let Some(oldest) = strangers.iter().rev().max_by_key(|open| by_host[&open.peer.ip()]) {
            let why = format!("{limit} connections of one shard wait for a login");
            oldest.reset_for(ResetCause::Crowded, &why);
        }
    }

    fn tick(&self) {
        let (has_stalled, now) = (self.has_stalled(), Instant::now());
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
