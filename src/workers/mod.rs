//! The threads that do a source's I/O when it blocks or needs another runtime.
//!
//! ```text
//! source ── Action::Worker ──▶ WorkerHandle ──▶ worker thread
//!    ▲                                               │
//!    └── SourceEvent::Worker ◀── mailbox ◀── Port ◀──┘
//! ```
//!
//! The control thread starts the workers, so they do not inherit a shard's pinning.

#![allow(clippy::disallowed_methods, reason = "workers have clocks, files, sockets and threads")]

pub(crate) mod file;
pub(crate) mod http;
pub(crate) mod http_client;
mod link;
pub(crate) mod plugin;
pub(crate) mod poller;

use std::io;

use crate::batch::FeedId;
use crate::config::{Config, RoutedPlan, SourcePlan};
use crate::ingest::worker_io::WorkerEvent;
use crate::shard::mailbox::{ChannelSender, ShardCommand, WorkerHandle};
use crate::status::requests::RequestCounts;

/// The workers of one run. They stop when this is dropped, after the shards have ended.
pub(crate) struct Workers {
    listeners: http::Listeners,
    /// The CPUs of the shards.
    pinned: Vec<u16>,
}

impl Workers {
    /// Acquires what several sources share. An error refuses the start.
    pub fn start(config: &Config, requests: &RequestCounts, cpus: &[u16]) -> io::Result<Workers> {
        Ok(Workers { listeners: http::Listeners::start(config, requests)?, pinned: cpus.to_vec() })
    }

    /// Connects a source to its worker, if its kind has one.
    pub fn connect(&mut self, plan: &RoutedPlan, port: Port) -> io::Result<Option<WorkerHandle>> {
        match &plan.source {
            SourcePlan::Poller(plan) => poller::start(plan.clone(), port).map(Some),
            SourcePlan::RoutedMirror(plan) => link::start(plan.clone(), port).map(Some),
            SourcePlan::File(plan) => file::start(plan.clone(), port).map(Some),
            SourcePlan::Http(plan) => Ok(Some(self.listeners.connect(&plan.key, port))),
            SourcePlan::Plugin(plan) => {
                plugin::start(plan.clone(), self.pinned.clone(), port).map(Some)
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
}

impl Port {
    pub fn new(feed: FeedId, shard: ChannelSender<ShardCommand>) -> Port {
        Port { feed, shard }
    }

    /// Returns the event if the shard's mailbox is full, or if the shard has ended.
    pub fn send(&self, event: WorkerEvent) -> Result<(), WorkerEvent> {
        match self.shard.send(ShardCommand::Worker(self.feed, event)) {
            Err(ShardCommand::Worker(_, event)) => Err(event),
            _ => Ok(()),
        }
    }
}
