//! The worker threads, which do the I/O that a shard cannot do, because it would block or because
//! its library needs the tokio runtime. A source sends a request to its worker, and later receives
//! the result as an event:
//!
//! ```text
//! source ── Action::Worker ──▶ WorkerHandle ──▶ worker thread
//!    ▲                                               │
//!    └── SourceEvent::Worker ◀── mailbox ◀── Port ◀──┘
//! ```
//!
//! The control thread starts the workers. A thread that a shard started would inherit the shard's
//! CPU affinity, and compete with it for that core.

#![allow(clippy::disallowed_methods, reason = "workers have clocks, files, sockets and threads")]

pub(crate) mod etcd;
pub(crate) mod file;
pub(crate) mod http;
pub(crate) mod link;
pub(crate) mod mapping;
pub(crate) mod mqtt;
pub(crate) mod plugin;
pub(crate) mod poller;
pub(crate) mod spool;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crate::batch::{FeedId, SourceKey};
use crate::config::{Config, RoutedPlan, SourcePlan};
use crate::ingest::worker_io::WorkerEvent;
use crate::net::resolve::ResolverThread;
use crate::os::mailbox::ChannelSender;
use crate::shard::event::Input;
use crate::shard::message::{ShardCommand, WorkerHandle};
use crate::status::requests::RequestCounts;

/// The workers of one run. They stop when this is dropped, after the shards have ended.
#[derive(Default)]
pub(crate) struct Workers {
    listeners: http::Listeners,
    /// Where the listeners count their replies.
    requests: RequestCounts,
    /// The CPUs of the shards.
    pinned: Vec<u16>,
    /// The threads that supervise a child process.
    plugins: BTreeMap<SourceKey, JoinHandle<()>>,
    files: BTreeMap<SourceKey, file::OpenFiles>,
}

impl Workers {
    /// No thread runs yet. `cpus` are those to which shards are pinned.
    pub fn new(requests: RequestCounts, cpus: &[u16]) -> Workers {
        Workers { requests, pinned: cpus.to_vec(), ..Workers::default() }
    }

    /// Starts the listeners of `config` that do not run yet. Returns the sources that have none,
    /// with the cause. Blocks.
    pub fn listen(&mut self, config: &Config) -> BTreeMap<SourceKey, String> {
        self.listeners.start(config, &self.requests)
    }

    /// The kind of each error of the last [`Workers::listen`].
    pub fn listen_errors(&self) -> &[io::ErrorKind] {
        &self.listeners.errors
    }

    /// These sources are about to stop. Their webhooks wait until [`Workers::end_reload`].
    pub fn begin_reload(&mut self, stopped: &[SourceKey]) {
        self.listeners.begin_reload(stopped);
    }

    /// The sources of the new configuration have started, as far as they can.
    pub fn end_reload(&mut self) {
        self.listeners.end_reload();
    }

    /// The source's shard has removed it.
    pub fn disconnect(&mut self, source: &SourceKey) {
        self.listeners.disconnect(source);
    }

    /// Closes the files of a source that another member of the group takes over.
    pub fn close_files(&mut self, source: &SourceKey) {
        self.files.remove(source);
    }

    /// Whether the child process of the source's plug-in may still run.
    pub fn has_child(&self, source: &str) -> bool {
        self.plugins.get(source).is_some_and(|thread| !thread.is_finished())
    }

    /// Waits for the child processes of the `stopped` sources, and changes the listeners to those
    /// of `config`. Returns the sources that have no listener, with the cause. Blocks.
    pub fn reload(
        &mut self,
        config: &Config,
        requests: RequestCounts,
        stopped: &[SourceKey],
    ) -> BTreeMap<SourceKey, String> {
        for thread in stopped.iter().filter_map(|source| self.plugins.remove(source)) {
            // After a panic of that thread the daemon is stopping.
            let _ = thread.join();
        }
        let files = config.routed.iter().filter(|it| matches!(it.source, SourcePlan::File(_)));
        self.files.retain(|key, _| files.clone().any(|it| it.delivery.key == *key));
        spool::warn_of_abandoned_spools(config);
        self.requests = requests;
        self.listeners.reload(config, &self.requests);
        self.listen(config)
    }

    /// Connects a source to its worker, if its kind has one.
    pub fn connect(
        &mut self,
        plan: &RoutedPlan,
        state_dir: &Path,
        resolver: ResolverThread,
        port: Port,
    ) -> io::Result<Option<WorkerHandle>> {
        match &plan.source {
            SourcePlan::Poller(plan) => poller::start(plan.clone(), port).map(Some),
            SourcePlan::RoutedMirror(plan) => {
                link::start(plan.from.clone(), resolver, port).map(Some)
            }
            SourcePlan::File(files) => {
                let open = self.files.entry(plan.delivery.key.clone()).or_default();
                file::start(files.clone(), open.clone(), port).map(Some)
            }
            SourcePlan::Http(plan) => Ok(Some(self.listeners.connect(&plan.key, port))),
            SourcePlan::Mqtt(broker) => {
                let spool = spool::start(state_dir, &plan.delivery.key, port.clone())?;
                mqtt::start(broker.clone(), spool, port).map(Some)
            }
            SourcePlan::Plugin(plugin) => {
                let (handle, thread) = plugin::start(plugin.clone(), self.pinned.clone(), port)?;
                self.plugins.insert(plan.delivery.key.clone(), thread);
                Ok(Some(handle))
            }
            _ => Ok(None),
        }
    }
}

/// A worker's way to its source.
#[derive(Clone)]
pub(crate) struct Port {
    feed: FeedId,
    shard: ChannelSender<ShardCommand>,
    /// The feed has been removed, and answers no event.
    is_closed: Arc<AtomicBool>,
}

impl Port {
    pub fn new(feed: FeedId, shard: ChannelSender<ShardCommand>) -> Port {
        Port { feed, shard, is_closed: Arc::default() }
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Returns the event if the shard's mailbox is full, or if the shard has ended.
    pub fn send(&self, event: WorkerEvent) -> Result<(), WorkerEvent> {
        match self.shard.send(Input::Worker(self.feed, event).into()) {
            Err(ShardCommand::Input(Input::Worker(_, event))) => Err(event),
            _ => Ok(()),
        }
    }
}
