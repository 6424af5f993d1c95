//! The listeners of the webhook sources: one thread for each address.
//!
//! ```text
//! sender ─▶ server ─▶ endpoint ─▶ body ─▶ exchange ──Reserve, Submit, Cancel──▶ source (shard)
//!    ◀────── reply ◀─────────────────────────────◀── the reply, after Iggy's ack ──┘
//! ```
//!
//! A listener authenticates, reads and inflates a request. The source splits, routes and acks it.

mod body;
mod connection;
mod endpoint;
mod exchange;
mod paths;
mod pool;
mod reply;
mod server;
mod signature;
pub(crate) mod tls;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::thread::JoinHandle;

use socket2::{Domain, Socket, Type};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use self::endpoint::Endpoint;
use self::exchange::PortCell;
use self::paths::Paths;
use self::server::{Message, Server};
use super::Port;
use crate::batch::SourceKey;
use crate::config::http::HttpPlan;
use crate::config::http::listener::{Address, ListenerPlan};
use crate::config::{Config, RoutedPlan};
use crate::ingest::worker_io::WorkerRequest;
use crate::shard::mailbox::WorkerHandle;
use crate::status::requests::RequestCounts;

/// Connections that the kernel queues until they are accepted.
const BACKLOG: i32 = 1024;

/// Every listener of the daemon. To drop it after the shards writes the last replies.
pub(crate) struct Listeners {
    /// The port of each source, the inbox of its listener, and its number there.
    sources: BTreeMap<SourceKey, (PortCell, UnboundedSender<Message>, usize)>,
    threads: Vec<JoinHandle<()>>,
}

impl Listeners {
    /// Binds every address and starts its thread. A source answers 503 until it is connected.
    pub fn start(config: &Config, counts: &RequestCounts) -> io::Result<Listeners> {
        let mut listeners = Listeners { sources: BTreeMap::new(), threads: Vec::new() };
        for sources in by_address(config) {
            listeners.start_one(&sources, counts).map_err(|error| {
                io::Error::new(error.kind(), format!("sources.{}: {error}", sources[0].key))
            })?;
        }
        Ok(listeners)
    }

    /// Connects a source to its listener.
    pub fn connect(&self, source: &SourceKey, port: Port) -> WorkerHandle {
        let (cell, inbox, number) = self.sources[source].clone();
        assert!(cell.set(port).is_ok(), "a source is connected once");
        // A request gets at most two replies, which bounds the channel.
        Box::new(move |request| {
            let _ = match request {
                WorkerRequest::Http(id, reply) => inbox.send(Message::Reply(id, reply)),
                WorkerRequest::Listener(update) => inbox.send(Message::Update(number, update)),
                _ => Ok(()),
            };
        })
    }

    fn start_one(&mut self, sources: &[&Arc<HttpPlan>], counts: &RequestCounts) -> io::Result<()> {
        let plan = sources[0].listener.clone();
        let tls = plan.tls.as_ref().map(tls::load).transpose().map_err(io::Error::other)?;
        let socket = bind(&plan).map_err(|error| {
            let advice = "free that address or set another `listen`";
            let text = format!("cannot listen on {}: {error}; {advice}", plan.address);
            io::Error::new(error.kind(), text)
        })?;
        let address = socket.local_addr()?;
        let (sender, inbox) = unbounded_channel();
        let mut paths = Paths::default();
        for &source in sources {
            let key = &source.key;
            let (port, counts) = (PortCell::default(), counts.get(key).cloned());
            let endpoint = Endpoint::new(source.clone(), port.clone(), counts.unwrap_or_default());
            self.sources.insert(key.clone(), (port, sender.clone(), paths.add(endpoint)));
            tracing::info!(source = %key, %address, tls = tls.is_some(), "webhook listener");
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
                    runtime.block_on(Server::new(plan, tls, paths).run(socket, inbox));
                }
                Err(error) => drop(failure.send(error)),
            }
        };
        self.threads.push(std::thread::Builder::new().name("tidegate-http".into()).spawn(serve)?);
        failed.recv().map_or(Ok(()), Err)
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        for (_, inbox, _) in self.sources.values() {
            let _ = inbox.send(Message::Stop);
        }
        for thread in self.threads.drain(..) {
            // The panic hook has reported a panic of that thread.
            let _ = thread.join();
        }
    }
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
        Address::Ip(address) => *address,
        Address::Name(host, port) => {
            (host.as_str(), *port).to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?
        }
    };
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
