//! The control thread's side of the shards: their mailboxes, latest status and progress of a stop.
//!
//! Commands that do not fit into a mailbox wait here in order, so the control thread never blocks.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::ControlOptions;
use crate::batch::{FeedId, TopicName};
use crate::config::Config;
use crate::net::resolve::ResolverThread;
use crate::os::mailbox::{ChannelSender, mailbox};
use crate::pg_wire::Lsn;
use crate::shard::driver::event_loop::{ShardStart, start_thread};
use crate::shard::message::{ShardCommand, ShardMessage};
use crate::shard::pipeline::PipelineConfig;
use crate::shard::pipeline::paths::Pacing;
use crate::state_dir::StateDir;
use crate::status::report::{FeedReport, ShardReport};
use crate::workers::Port;

/// Capacity of each shard's mailbox.
const TO_SHARD: usize = 1024;

/// All shards, by number.
pub(super) struct ShardSet(Vec<RefCell<ShardHandle>>);

struct ShardHandle {
    sender: ChannelSender<ShardCommand>,
    backlog: VecDeque<ShardCommand>,
    status: Option<ShardReport>,
    /// Whether the shard has reported since the last time that all shards had.
    has_new_status: bool,
    drained: bool,
    ended: bool,
}

impl ShardSet {
    /// Starts one thread for each of `options.sizing.cpus`.
    pub fn start(
        config: &Config,
        options: &ControlOptions,
        state_dir: &Arc<StateDir>,
        resolver: &ResolverThread,
        to_control: &ChannelSender<(u16, ShardMessage)>,
    ) -> io::Result<ShardSet> {
        let buffer_limit = options.sizing.buffers / u64::from(options.sizing.shards().max(1));
        let pacing = match options.in_process {
            Some(_) => Pacing::Off,
            None => Pacing::SharedBy(options.sizing.shards()),
        };
        let mut shards = Vec::new();
        for (shard, cpu) in (0..).zip(&options.sizing.cpus) {
            let (sender, inbox, signal) = mailbox(TO_SHARD)?;
            let start = ShardStart {
                pipeline: PipelineConfig { shard, buffer_limit, seed: fastrand::u64(..), pacing },
                cpu: options.sizing.is_pinned.then_some(*cpu),
                runtimes: options.runtimes.clone(),
                clusters: config.clusters.clone(),
                state_dir: state_dir.clone(),
                faults: options.faults.clone(),
                resolver: resolver.clone(),
                inside: options.in_process.clone(),
                inbox: (inbox, signal),
                post: to_control.clone(),
            };
            // The thread is not joined: its last message reports that it has ended.
            drop(start_thread(start)?);
            let backlog = VecDeque::new();
            shards.push(ShardHandle {
                sender,
                backlog,
                status: None,
                has_new_status: false,
                drained: false,
                ended: false,
            });
        }
        Ok(ShardSet(shards.into_iter().map(RefCell::new).collect()))
    }

    pub fn count(&self) -> u16 {
        u16::try_from(self.0.len()).unwrap_or(u16::MAX)
    }

    pub fn send(&self, shard: u16, command: impl Into<ShardCommand>) {
        let mut shard = self.0[usize::from(shard)].borrow_mut();
        shard.backlog.push_back(command.into());
        shard.flush();
    }

    /// The way from a worker to a feed of this shard.
    pub fn port(&self, shard: u16, feed: FeedId) -> Port {
        Port::new(feed, self.0[usize::from(shard)].borrow().sender.clone())
    }

    pub fn broadcast<C: Into<ShardCommand>>(&self, command: impl Fn() -> C) {
        (0..self.count()).for_each(|shard| self.send(shard, command()));
    }

    /// Retries the commands that did not fit; true if some still wait.
    pub fn flush(&self) -> bool {
        self.0.iter().for_each(|shard| shard.borrow_mut().flush());
        self.0.iter().any(|shard| !shard.borrow().backlog.is_empty())
    }

    /// Keeps the status. Returns whether to publish early, because every shard has a new status, or
    /// because a mirror feed was added, removed or changed its condition.
    pub fn handle_status(&self, shard: u16, status: ShardReport) -> bool {
        let conditions = |status: &ShardReport| {
            let of = |feed: &FeedReport| (feed.condition.status, feed.condition.reason);
            status.feeds.iter().map(of).collect::<Vec<_>>()
        };
        let now = conditions(&status);
        let before = self.0[usize::from(shard)].borrow_mut().status.replace(status);
        self.0[usize::from(shard)].borrow_mut().has_new_status = true;
        let are_all_new = self.0.iter().all(|shard| shard.borrow().has_new_status);
        if are_all_new {
            self.0.iter().for_each(|shard| shard.borrow_mut().has_new_status = false);
        }
        are_all_new || before.as_ref().map(conditions) != Some(now)
    }

    /// Takes a source out of the shard's latest status, which is older than its removal.
    pub fn handle_removed(&self, shard: u16, source: &str) {
        if let Some(status) = &mut self.0[usize::from(shard)].borrow_mut().status {
            status.feeds.retain(|feed| *feed.source != *source);
            status.routed.retain(|feed| *feed.source != *source);
        }
    }

    /// The latest status of every shard that has reported.
    pub fn statuses(&self) -> Vec<ShardReport> {
        self.0.iter().filter_map(|shard| shard.borrow().status.clone()).collect()
    }

    /// The existing topics that a routed source writes to.
    pub fn destinations_of(&self, source: &str) -> Vec<TopicName> {
        let mut topics = Vec::new();
        for shard in self.0.iter().map(RefCell::borrow) {
            let feeds = shard.status.iter().flat_map(|status| &status.routed);
            let all = feeds.filter(|it| *it.source == *source).flat_map(|it| &it.destinations);
            topics.extend(all.filter(|it| it.partitions.is_some()).map(|it| it.topic.clone()));
        }
        topics
    }

    pub fn mark_drained(&self, shard: u16) {
        self.0[usize::from(shard)].borrow_mut().drained = true;
    }

    pub fn mark_ended(&self, shard: u16) {
        self.mark_drained(shard);
        self.0[usize::from(shard)].borrow_mut().ended = true;
    }

    pub fn not_drained(&self) -> Vec<u16> {
        (0..).zip(&self.0).filter(|(_, shard)| !shard.borrow().drained).map(|(n, _)| n).collect()
    }

    pub fn have_ended(&self) -> bool {
        self.0.iter().all(|shard| shard.borrow().ended)
    }

    pub fn log_final_positions(&self) {
        let statuses = self.statuses();
        for feed in statuses.iter().flat_map(|status| &status.feeds) {
            tracing::info!(
                source = %feed.source, topic = %feed.upstream, partition = feed.partition,
                position = feed.position, durable = feed.durable_position, delta = feed.delta,
                "final position"
            );
        }
        for feed in statuses.iter().flat_map(|status| &status.routed) {
            let slot = feed.status.slot.as_ref();
            tracing::info!(
                source = %feed.source, slot = slot.map(|slot| display(&slot.slot)),
                position = %feed.status.position, durable = %feed.status.durable_position,
                confirmed = slot.map(|slot| display(Lsn(slot.confirmed))), "final position"
            );
        }
    }
}

impl ShardHandle {
    fn flush(&mut self) {
        if self.ended {
            self.backlog.clear();
        }
        while let Some(command) = self.backlog.pop_front() {
            if let Err(command) = self.sender.send(command) {
                return self.backlog.push_front(command);
            }
        }
    }
}
