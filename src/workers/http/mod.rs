//! The HTTP servers (listeners) that receive webhooks. Each address has its own thread, and may
//! serve several sources.
//!
//! ```text
//! sender ─▶ server ─▶ endpoint ─▶ body ─▶ exchange ──Reserve, Submit, Cancel──▶ source (shard)
//!    ◀────── reply ◀─────────────────────────────◀── the reply, after Iggy's ack ──┘
//! ```
//!
//! The listener authenticates a request, reads its body and decompresses it. The source, which runs
//! on a shard, splits the body into messages and routes them. The sender gets a success reply only
//! after Iggy has acknowledged those messages.

mod body;
mod connection;
mod credentials;
mod endpoint;
mod exchange;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod paths;
mod pool;
mod reply;
mod server;
mod signature;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::thread::JoinHandle;

use socket2::{Domain, Socket, Type};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use self::endpoint::WebhookEndpoint;
use self::exchange::PortCell;
use self::paths::EndpointPaths;
use self::server::{ListenerMessage, MAX_SURPLUS_CONNECTIONS, WebhookServer};
use super::Port;
use crate::batch::SourceKey;
use crate::config::http::HttpPlan;
use crate::config::http::listener::{ListenAddress, ListenerPlan};
use crate::config::{Config, RoutedPlan, SourcePlan};
use crate::ingest::worker_io::WorkerRequest;
use crate::net::server_tls;
use crate::os::limits::raise_open_files;
use crate::shard::message::WorkerHandle;
use crate::status::requests::RequestCounts;

/// Connections that the kernel queues until they are accepted.
const BACKLOG: i32 = 1024;
/// The connections that a listener keeps however few files the process may open.
const MIN_CONNECTIONS: usize = 8;

/// Every listener of the daemon. To drop it after the shards writes the last replies.
#[derive(Default)]
pub(crate) struct Listeners {
    all: Vec<WebhookListener>,
    /// The requests of a source that is about to start wait for it.
    is_reloading: bool,
    /// Why the listeners of the last start have failed.
    pub(super) errors: Vec<io::ErrorKind>,
}

/// One address. To drop it ends the thread, which frees the address.
struct WebhookListener {
    plan: ListenerPlan,
    inbox: UnboundedSender<ListenerMessage>,
    /// The port of each source. It is closed once the source has been removed from its shard.
    sources: BTreeMap<SourceKey, PortCell>,
    thread: Option<JoinHandle<()>>,
}

impl Listeners {
    /// Binds every address that has no listener yet, and starts its thread. A source answers 503
    /// until it is connected. Returns the sources whose listener cannot start, with the cause.
    pub fn start(
        &mut self,
        config: &Config,
        counts: &RequestCounts,
    ) -> BTreeMap<SourceKey, String> {
        let mut failed = BTreeMap::new();
        self.errors.clear();
        let open_files = raise_open_files().unwrap_or(u64::MAX);
        let room = connections_per_listener(config, open_files);
        for sources in by_address(config) {
            if self.all.iter().any(|listener| listener.suits(sources[0])) {
                continue;
            }
            match WebhookListener::start(&sources, counts, self.is_reloading, room) {
                Ok(listener) => self.all.push(listener),
                Err(why) => {
                    self.errors.push(why.kind());
                    failed.extend(sources.iter().map(|it| (it.key.clone(), why.to_string())))
                }
            }
        }
        failed
    }

    /// Gives each listener its sources in `config`, after those that differ have been disconnected,
    /// and ends a listener that has none. A new address may overlap with its address. Blocks.
    pub fn reload(&mut self, config: &Config, counts: &RequestCounts) {
        let groups: Vec<_> = by_address(config).collect();
        self.all.retain_mut(|listener| {
            let sources = groups.iter().find(|sources| listener.suits(sources[0]));
            sources.map(|sources| listener.reload(sources, counts)).is_some()
        });
    }

    /// Lets the requests of these sources wait until [`Listeners::end_reload`]. It must precede
    /// their stop.
    pub fn begin_reload(&mut self, stopped: &[SourceKey]) {
        self.is_reloading = true;
        for source in stopped {
            if let Some((_, inbox)) = self.find(source) {
                let _ = inbox.send(ListenerMessage::Restart(source.clone()));
            }
        }
    }

    /// Every source that could start is connected.
    pub fn end_reload(&mut self) {
        self.is_reloading = false;
        self.all.iter().for_each(|listener| listener.send(ListenerMessage::Reloaded));
    }

    /// Connects a source to its listener.
    pub fn connect(&self, source: &SourceKey, port: Port) -> WorkerHandle {
        let (cell, inbox) = self.find(source).expect("only a source with a listener is started");
        assert!(cell.set(port).is_ok(), "a source is connected once");
        let inbox = inbox.clone();
        let source = source.clone();
        // A request gets at most two replies, which bounds the channel.
        Box::new(move |request| {
            let message = match request {
                WorkerRequest::Http(id, reply) => ListenerMessage::Reply(id, reply),
                WorkerRequest::Listener(update) => ListenerMessage::Update(source.clone(), update),
                _ => return,
            };
            let _ = inbox.send(message);
        })
    }

    /// Ends the exchanges with a source that its shard has removed.
    pub fn disconnect(&self, source: &SourceKey) {
        if let Some((cell, inbox)) = self.find(source)
            && let Some(port) = cell.get()
        {
            port.close();
            let _ = inbox.send(ListenerMessage::Disconnect(port.feed));
        }
    }

    fn find(&self, source: &SourceKey) -> Option<(&PortCell, &UnboundedSender<ListenerMessage>)> {
        self.all.iter().find_map(|listener| Some((listener.sources.get(source)?, &listener.inbox)))
    }
}

impl Drop for Listeners {
    /// The listeners write their last replies at the same time.
    fn drop(&mut self) {
        self.all.iter().for_each(|listener| listener.send(ListenerMessage::Stop));
    }
}

impl WebhookListener {
    /// `room` is the number of connections for which the process has file descriptors.
    fn start(
        sources: &[&Arc<HttpPlan>],
        counts: &RequestCounts,
        is_reloading: bool,
        room: usize,
    ) -> io::Result<WebhookListener> {
        let mut plan = sources[0].listener.clone();
        let tls = plan.tls.as_ref().map(server_tls::load).transpose().map_err(io::Error::other)?;
        let socket = bind(&plan).map_err(|error| {
            let advice = "free that address or set another `listen`";
            let text = format!("cannot listen on {}: {error}; {advice}", plan.address);
            io::Error::new(error.kind(), text)
        })?;
        let address = socket.local_addr()?;
        let (sender, inbox) = unbounded_channel();
        let mut listener = WebhookListener {
            plan: plan.clone(),
            inbox: sender,
            sources: BTreeMap::new(),
            thread: None,
        };
        if plan.max_connections > room {
            plan.max_connections = room;
            tracing::warn!(
                %address,
                max_connections = room,
                "a webhook listener takes fewer connections than configured, so that the daemon \
                 keeps file descriptors for itself; raise the hard limit of open files (ulimit \
                 -Hn), or lower max_connections"
            );
        }
        let mut paths = EndpointPaths::default();
        for &source in sources {
            paths.add(listener.register(source, counts), is_reloading);
            tracing::info!(source = %source.key, %address, tls = tls.is_some(), "webhook listener");
        }
        // A local runtime cannot move between threads, so its thread reports a failure to build it.
        let (failure, failed) = std::sync::mpsc::channel();
        let serve = move || {
            let mut builder = Builder::new_current_thread();
            let runtime = builder.enable_all().build_local(LocalOptions::default());
            let parts = runtime.and_then(|runtime| {
                let socket =
                    runtime.block_on(async { tokio::net::TcpListener::from_std(socket) })?;
                Ok((runtime, socket))
            });
            match parts {
                Ok((runtime, socket)) => {
                    drop(failure);
                    runtime.block_on(WebhookServer::new(plan, tls, paths).run(socket, inbox));
                }
                Err(error) => drop(failure.send(error)),
            }
        };
        let thread = std::thread::Builder::new().name("tidegate-http".into());
        listener.thread = Some(thread.spawn(serve)?);
        failed.recv().map_or(Ok(listener), Err)
    }

    fn suits(&self, source: &HttpPlan) -> bool {
        self.plan.address == source.listener.address
            && self.plan.difference(&source.listener).is_none()
    }

    /// Serves these sources from now on, and reads the certificate again.
    fn reload(&mut self, sources: &[&Arc<HttpPlan>], counts: &RequestCounts) {
        let mut old = std::mem::take(&mut self.sources);
        for &source in sources {
            let is_connected = |cell: &PortCell| cell.get().is_some_and(|port| !port.is_closed());
            if let Some(cell) = old.remove(&source.key).filter(is_connected) {
                self.sources.insert(source.key.clone(), cell);
            } else {
                let endpoint = self.register(source, counts);
                self.send(ListenerMessage::Add(Box::new(endpoint)));
            }
        }
        old.into_keys().for_each(|source| self.send(ListenerMessage::Remove(source)));
        match self.plan.tls.as_ref().map(server_tls::load) {
            Some(Ok(tls)) => self.send(ListenerMessage::Tls(tls)),
            Some(Err(why)) => {
                let address = &self.plan.address;
                tracing::warn!(%address, why, "a webhook listener keeps its earlier certificate");
            }
            None => {}
        }
    }

    fn register(&mut self, source: &Arc<HttpPlan>, counts: &RequestCounts) -> WebhookEndpoint {
        let port = PortCell::default();
        let counts = counts.get(&source.key).cloned();
        self.sources.insert(source.key.clone(), port.clone());
        WebhookEndpoint::new(source.clone(), port, counts.unwrap_or_default())
    }

    fn send(&self, message: ListenerMessage) {
        // It fails only if the thread has ended.
        let _ = self.inbox.send(message);
    }
}

impl Drop for WebhookListener {
    fn drop(&mut self) {
        self.send(ListenerMessage::Stop);
        // After a panic of that thread the daemon is stopping.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The connections that one listener may keep. Webhooks share half of the process's `open_files`,
/// or a quarter if file sources take their half.
fn connections_per_listener(config: &Config, open_files: u64) -> usize {
    let has_files = config.routed.iter().any(|it| matches!(it.source, SourcePlan::File(_)));
    let of_all = usize::try_from(open_files / if has_files { 4 } else { 2 }).unwrap_or(usize::MAX);
    let of_one = of_all / by_address(config).count().max(1);
    of_one.saturating_sub(MAX_SURPLUS_CONNECTIONS).max(MIN_CONNECTIONS)
}

/// The webhook sources of each listener. No group is empty.
pub(crate) fn by_address(config: &Config) -> impl Iterator<Item = Vec<&Arc<HttpPlan>>> {
    let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for plan in config.routed.iter().filter_map(RoutedPlan::http) {
        groups.entry(plan.listener.address.to_string()).or_default().push(plan);
    }
    groups.into_values()
}

/// Listens on the address of `plan`; for a host name, on the first address that it resolves to.
pub(crate) fn bind(plan: &ListenerPlan) -> io::Result<TcpListener> {
    let address: SocketAddr = match &plan.address {
        ListenAddress::Ip(address) => *address,
        ListenAddress::Name(host, port) => {
            (host.as_str(), *port).to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?
        }
    };
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
