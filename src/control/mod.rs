//! The control thread: starts and stops the shards, and owns what they must not share.
//!
//! ```text
//! stop signal ────┐                         ┌─▶ shard commands: AddFeed, AddRouted, Drain, …
//! shard messages ─┼─▶ control thread ───────┤
//! admin commands ─┘   (epoll)               └─▶ published snapshots and findings
//! ```
//! Each mirror has a task that runs its provisioner ([`provision::task`]); a routed source is
//! opened once and handed to its shard. [`reload`] replaces sources, and retries those that could
//! not start. A stop drains all shards for at most `drain_timeout`, then waits at most
//! [`STOP_TIMEOUT`] for their threads. A failed shard stops the daemon in the same way, because it
//! means that an invariant is broken. The thread blocks only on small files in the state directory.

#![allow(clippy::disallowed_methods, reason = "the control thread has a clock and owns files")]

pub(crate) mod clusters;
mod commands;
pub(crate) mod dead_letters;
pub(crate) mod group;
pub(crate) mod import;
pub(crate) mod losses;
pub(crate) mod machine;
pub(crate) mod mirror;
mod node_findings;
mod node_status;
pub(crate) mod oversize_permit;
pub(crate) mod paths;
pub(crate) mod placement;
mod publisher;
pub(crate) mod reload;
mod requests;
pub(crate) mod saved;
mod security;
mod shards;
pub(crate) mod sizing;
mod sources;
mod stopping;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::clusters::Clusters;
use self::commands::AdminCommands;
use self::dead_letters::WaitingLetters;
use self::group::{GroupTask, PublishGroup};
use self::losses::LocalLedgers;
use self::mirror::discovery::Destinations;
use self::mirror::links::MirrorLinks;
use self::mirror::{provision, topic_watch};
use self::node_findings::NodeFindings;
use self::oversize_permit::OversizePermit;
use self::paths::PathControllers;
use self::publisher::{MIN_PUBLISH_INTERVAL, Publisher};
use self::reload::{ReloadOptions, SharedWorkers};
use self::requests::Requests;
use self::security::SecurityFindings;
use self::shards::ShardSet;
use self::sizing::Sizing;
use self::sources::SourceStartInputs;
use self::stopping::Stopping;
use crate::batch::{FeedId, SourceKey};
use crate::config::budget::BudgetShort;
use crate::config::{Config, RoutedPlan};
use crate::net::resolve::{Resolver, ResolverThread};
use crate::os::clock::Clock;
use crate::os::mailbox::{Inbox, mailbox};
use crate::os::notify::Notify;
use crate::os::pin::PinError;
use crate::os::runtime::{IoDriver, Runtimes};
use crate::os::signals::StopWaker;
use crate::os::wake::{Listener, listen};
use crate::shard::driver::in_process::MakeBroker;
use crate::shard::driver::spills;
use crate::shard::event::Input;
use crate::shard::message::{ShardCommand, ShardMessage};
use crate::state_dir::{BlockingCalls, FileFaults, StateDir};
use crate::statefile::StateFiles;
use crate::status::admin_command::AdminCommand;
use crate::status::advice::Advisor;
use crate::status::report::{ShardReport, SourceFinding};
use crate::status::traffic::TrafficByCluster;
use crate::workers::Workers;

/// Capacity of the mailbox that all shards write to.
const FROM_SHARDS: usize = 8192;
/// The longest sleep of the main loop.
const TICK: Duration = Duration::from_millis(250);
/// The sleep while a shard's mailbox is full.
const RETRY_SEND: Duration = Duration::from_millis(10);
/// How long the shard threads have to exit after the drain.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The inputs of a run besides the configuration.
pub(crate) struct ControlOptions {
    pub sizing: Sizing,
    pub runtimes: Runtimes,
    /// Injected file errors, none in production.
    pub faults: FileFaults,
    /// Where the threads record their blocking calls to the state directory.
    pub blocking_calls: Arc<BlockingCalls>,
    /// Any of these requests an orderly stop.
    pub stop: Vec<StopWaker>,
    /// Set when a stop begins, for `publish` to read.
    pub draining: Rc<Cell<bool>>,
    pub publish: publisher::Publish,
    /// Called before `publish` when the group has changed.
    pub publish_group: PublishGroup,
    pub make_report: group::reports::MakeReport,
    /// Commands of the admin interface, and the socket that signals them.
    pub commands: (Inbox<AdminCommand>, UnixStream),
    /// The captures that continue after changes that the database no longer has, and record a gap.
    pub accept_gap: Vec<SourceKey>,
    /// Replaces every cluster with a broker in the shard's thread, for benchmarks.
    pub in_process: Option<MakeBroker>,
    /// With the webhook listeners that could be started.
    pub workers: Workers,
    /// The sources that lack their mapping or their listener, with the cause.
    pub failed: BTreeMap<SourceKey, String>,
    /// The sources whose lock a command held before the state was read.
    pub locked: BTreeSet<SourceKey>,
    pub reload: Option<ReloadOptions>,
}

/// How a run ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Ended {
    /// Everything that was read is acked and saved, or was dropped by policy.
    Drained,
    /// `drain_timeout` expired. In-flight data is copied again after the next start.
    TimedOut {
        /// Shards that had not drained.
        shards: Vec<u16>,
    },
    /// A shard ended by itself; the daemon drained the others.
    ShardFailed {
        /// The shard's number.
        shard: u16,
        /// Its error.
        why: String,
    },
}

/// Why the daemon does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The CPUs for the shards are not available.
    #[error(transparent)]
    Pin(#[from] PinError),
    /// `max_buffered_bytes` is too small.
    #[error(transparent)]
    Buffers(#[from] BudgetShort),
    /// A thread or socket cannot be created.
    #[error("cannot start: {0}{hint}", hint = limit_hint(.0))]
    Io(#[from] io::Error),
}

/// Names the limit behind a refused thread or socket, which the kernel's error text does not.
fn limit_hint(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::ENOMEM) => {
            "; memory or threads are short: see ulimit -v, ulimit -u and the container's limits"
        }
        Some(libc::EMFILE | libc::ENFILE) => "; too many files are open: see ulimit -n",
        _ => "",
    }
}

/// Runs the daemon on the calling thread until it is asked to stop or a shard fails. `files` come
/// from a directory that this process has locked. Also returns the last status of every shard.
pub(crate) fn run(
    config: &Config,
    files: &StateFiles,
    mut options: ControlOptions,
) -> Result<(Ended, Vec<ShardReport>), StartError> {
    let workers = SharedWorkers::new(std::mem::take(&mut options.workers));
    let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build()?;
    runtime.block_on(async move {
        let (sender, inbox, signal) = mailbox(FROM_SHARDS)?;
        let resolver = ResolverThread::for_clusters(&config.clusters)?;
        let calls = options.blocking_calls.clone();
        let state_dir = Arc::new(StateDir::watched(config.daemon.state_dir.clone(), calls));
        let shards = ShardSet::start(config, &options, &state_dir, &resolver, &sender)?;
        let clock = Clock::shared();
        let observer = (options.publish_group, options.make_report);
        let group = config.coordination.as_ref().map(|it| GroupTask::new(config, it, observer));
        let (group, replies) = group.transpose()?.unzip();
        let control = Rc::new(Control {
            security: RefCell::new(SecurityFindings::new(config, clock.now())),
            clock,
            advisor: RefCell::new(Advisor::new(config)),
            state_dir,
            faults: options.faults,
            resolver: Resolver::new(resolver.clone())?,
            paths: RefCell::new(PathControllers::new(shards.count())),
            traffic: RefCell::default(),
            shards,
            group,
            clusters: Clusters::default(),
            links: MirrorLinks::default(),
            node_findings: RefCell::default(),
            mirrors: RefCell::default(),
            destinations: RefCell::new(Destinations::new(config, files)),
            routed: RefCell::default(),
            feeds: RefCell::default(),
            feeds_started: Cell::new(0),
            stopping_sources: Stopping::default(),
            commands: AdminCommands::default(),
            local_ledgers: LocalLedgers::default(),
            waiting_letters: WaitingLetters::default(),
            requests: Requests::default(),
            oversize_permit: RefCell::default(),
            publisher: RefCell::new(Publisher::new(options.publish)),
            draining: options.draining,
            stopping: Cell::new(false),
            failed: RefCell::default(),
            wake: Notify::default(),
        });
        hear_shards(control.clone(), inbox, signal);
        options.stop.into_iter().for_each(|waker| stop_on(control.clone(), waker));
        let mut files = files.clone();
        let imports = import::apply(config, &mut files, |_| true);
        remove_spills(&control.state_dir);
        let ControlOptions { accept_gap, failed, locked, .. } = options;
        let start = SourceStartInputs { files, imports, accept_gap, failed, locked };
        start.apply(&control, config, &mut workers.lock());
        replies.into_iter().for_each(|it| group::spawn(control.clone(), workers.clone(), it));
        if let Some(options) = options.reload {
            reload::spawn(&control, config, &workers, resolver, start.accept_gap, options);
        }
        commands::serve(&control, options.commands);
        let ended = control.main_loop(config.daemon.drain_timeout).await;
        if let Some(group) = &control.group {
            group.await_left().await;
        }
        provision::task::await_logouts(&control).await;
        workers.stop();
        Ok((ended, control.shards.statuses()))
    })
}

fn hear_shards(control: Rc<Control>, inbox: Inbox<(u16, ShardMessage)>, signal: UnixStream) {
    monoio::spawn(listen(signal, inbox, move |(shard, message)| {
        control.handle_message(shard, message);
        true
    }));
}

fn remove_spills(dir: &StateDir) {
    if let Err(error) = spills::remove_all(&dir.access()) {
        tracing::warn!(%error, "spill files of an earlier run cannot be removed");
    }
}

/// Begins an orderly stop when `waker` is signalled.
fn stop_on(control: Rc<Control>, waker: StopWaker) {
    monoio::spawn(async move {
        if let Ok(mut listener) = Listener::new(waker)
            && listener.heard().await
        {
            tracing::info!("asked to stop");
            control.drain();
        }
    });
}

/// State of the control thread, shared by its tasks.
struct Control {
    clock: Clock,
    advisor: RefCell<Advisor>,
    state_dir: Arc<StateDir>,
    faults: FileFaults,
    resolver: Rc<Resolver>,
    shards: ShardSet,
    paths: RefCell<PathControllers>,
    /// The bytes of all threads since the start.
    traffic: RefCell<TrafficByCluster>,
    /// `None` without `[coordination]`.
    group: Option<GroupTask>,
    clusters: Clusters,
    links: MirrorLinks,
    node_findings: RefCell<NodeFindings>,
    mirrors: RefCell<Vec<Rc<provision::task::MirrorTask>>>,
    destinations: RefCell<Destinations>,
    routed: RefCell<BTreeMap<SourceKey, RoutedSource>>,
    feeds: RefCell<BTreeMap<FeedId, FeedHome>>,
    feeds_started: Cell<u32>,
    stopping_sources: Stopping,
    commands: AdminCommands,
    local_ledgers: LocalLedgers,
    waiting_letters: WaitingLetters,
    requests: Requests,
    oversize_permit: RefCell<OversizePermit>,
    security: RefCell<SecurityFindings>,
    publisher: RefCell<Publisher>,
    draining: Rc<Cell<bool>>,
    stopping: Cell<bool>,
    /// The first shard that failed, and its error.
    failed: RefCell<Option<(u16, String)>>,
    /// Wakes the main loop.
    wake: Notify,
}

/// A routed source, and its feed or the finding that keeps it from starting.
struct RoutedSource {
    plan: RoutedPlan,
    feed: Result<FeedId, SourceFinding>,
}

/// The shard that runs a feed.
#[derive(Clone)]
struct FeedHome {
    shard: u16,
}

impl Control {
    /// Runs until every shard has ended, or until the time limits of a stop have passed.
    async fn main_loop(self: &Rc<Self>, drain_timeout: Duration) -> Ended {
        let mut deadline: Option<Instant> = None;
        // Once the drain is over: the shards that had not drained by then.
        let mut late: Option<Vec<u16>> = None;
        loop {
            clusters::start_tasks(self);
            clusters::retry_reached(self);
            let has_backlog = self.shards.flush();
            self.resolver.traffic().drain_into(&mut self.traffic.borrow_mut());
            let now = Instant::now();
            if self.publisher.borrow_mut().poll_due(now) {
                self.publish();
                self.publisher.borrow_mut().handle_published(Instant::now());
            }
            if self.draining.get() && late.is_none() {
                let until = *deadline.get_or_insert(now + drain_timeout);
                let waiting = self.shards.not_drained();
                // A shard must outlast the group's orders to drop its feeds.
                let is_released = self.group.as_ref().is_none_or(GroupTask::has_stopped);
                if waiting.is_empty() && is_released || now >= until {
                    late = Some(waiting);
                    deadline = Some(now + STOP_TIMEOUT);
                    self.stopping.set(true);
                    self.shards.broadcast(|| ShardCommand::Stop);
                    continue;
                }
            }
            let is_over = self.shards.have_ended() || deadline.is_some_and(|at| now >= at);
            if let Some(late) = late.take_if(|_| is_over) {
                self.publish();
                self.shards.log_final_positions();
                return match self.failed.take() {
                    Some((shard, why)) => Ended::ShardFailed { shard, why },
                    None if late.is_empty() => Ended::Drained,
                    None => Ended::TimedOut { shards: late },
                };
            }
            let sleep = match (has_backlog, self.publisher.borrow().has_changes()) {
                (true, _) => RETRY_SEND,
                (false, true) => MIN_PUBLISH_INTERVAL,
                (false, false) => TICK,
            };
            let left = deadline.map_or(sleep, |deadline| deadline.saturating_duration_since(now));
            self.wake.wait(sleep.min(left.max(Duration::from_millis(1)))).await;
        }
    }

    /// The findings about each source that arise when it is started or provisioned.
    fn source_findings(&self) -> Vec<SourceFinding> {
        let mut findings = self.own_findings();
        findings.extend(self.group.iter().flat_map(|group| group.failures(self)));
        findings
    }

    /// The same without those of the group.
    fn own_findings(&self) -> Vec<SourceFinding> {
        let mirrors = self.mirrors.borrow();
        let routed = self.routed.borrow();
        let routed = routed.values().filter_map(|source| source.feed.clone().err());
        mirrors.iter().flat_map(|source| source.findings()).chain(routed).collect()
    }

    fn publish(&self) {
        let mut statuses = self.shards.statuses();
        let now = self.clock.now();
        self.commands.hide_ended_pauses(&mut statuses, now);
        self.save_ledgers();
        if let Some(first) = statuses.first_mut() {
            first.traffic = self.traffic.borrow().clone();
            first.ledgers = self.published_ledgers();
            first.dead_letters = self.waiting_letters.counts();
        }
        let mut findings = self.own_findings();
        self.group.iter().for_each(|group| group.weigh(self, &statuses, &findings));
        findings.extend(self.group.iter().flat_map(|group| group.publish(self)));
        findings.extend(self.commands.pause_findings(&statuses, now));
        findings.extend(self.security.borrow().of_reported(&statuses));
        node_status::add(self, &mut statuses, &mut findings, now);
        self.publisher.borrow_mut().publish(statuses, findings);
        self.group.iter().for_each(|group| group.send_report(self));
    }

    /// Asks every shard to drain. Later calls do nothing.
    fn drain(&self) {
        if self.draining.replace(true) {
            return;
        }
        self.broadcast(|| Input::Drain);
        self.group.iter().for_each(GroupTask::leave);
        self.waiting_letters.end();
        self.mirrors.borrow().iter().for_each(|source| source.end());
    }

    fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// A condition has changed, so the next publication is due early.
    fn changed(&self) {
        self.publisher.borrow_mut().mark_changed();
        self.wake.notify();
    }

    fn next_feed_id(&self) -> FeedId {
        FeedId(self.feeds_started.get())
    }

    fn register_feed(&self, home: FeedHome) -> FeedId {
        let id = self.next_feed_id();
        self.feeds_started.set(id.0.checked_add(1).expect("a run starts fewer than 2^32 feeds"));
        self.feeds.borrow_mut().insert(id, home);
        id
    }

    fn home(&self, feed: FeedId) -> Option<FeedHome> {
        self.feeds.borrow().get(&feed).cloned()
    }

    fn mirror(&self, source: &str) -> Option<Rc<provision::task::MirrorTask>> {
        self.mirrors.borrow().iter().find(|mirror| *mirror.plan.key == *source).cloned()
    }

    /// The group, if it shares this source.
    fn group_of(&self, source: &str) -> Option<&GroupTask> {
        self.group.as_ref().filter(|group| group.has(source))
    }

    /// The mirror that a feed belongs to, and the index of its topic.
    fn mirror_of(&self, feed: FeedId) -> Option<(Rc<provision::task::MirrorTask>, usize)> {
        self.mirrors.borrow().iter().find_map(|it| Some((it.clone(), it.topic_of(feed)?)))
    }

    fn handle_message(&self, shard: u16, message: ShardMessage) {
        if matches!(message, ShardMessage::Removed(_) | ShardMessage::Drained) {
            self.mirrors.borrow().iter().for_each(|it| it.handle_ended_feeds(self));
        }
        match message {
            ShardMessage::Status(status) => return self.handle_shard_status(shard, *status),
            ShardMessage::Transfers(transfers) => {
                let (path, report) = *transfers;
                let now = self.clock.now().mono;
                let grants = self.paths.borrow_mut().handle_report(now, shard, &path, report);
                grants.into_iter().for_each(|(shard, grant)| self.shards.send(shard, grant));
                return;
            }
            ShardMessage::CompareStarts { cluster, topic, partition } => {
                return self.clusters.compare_starts(&cluster, topic, partition);
            }
            ShardMessage::ClusterReached(cluster) => self.clusters.handle_reached(cluster),
            ShardMessage::Proven(source, proofs) => {
                return topic_watch::share_proofs(self, &source, proofs);
            }
            ShardMessage::Removed(removed) => {
                self.feeds.borrow_mut().retain(|id, _| !removed.feeds.contains(id));
                self.shards.handle_removed(shard, &removed.source);
                self.stopping_sources.handle_removed(&removed);
                self.group.iter().for_each(|group| group.stopping.handle_removed(&removed));
            }
            ShardMessage::Loss(source, change) => self.handle_loss(&source, *change),
            ShardMessage::Save(save) => self.handle_save(shard, save),
            ShardMessage::Released(feed) => self.handle_released(feed),
            ShardMessage::Ended(result) => self.handle_ended(shard, result),
            ShardMessage::Drained => self.shards.mark_drained(shard),
            ShardMessage::EnsureDestination { feed } => {
                if let Some((source, topic)) = self.mirror_of(feed) {
                    source.update(|it| it.ensure(self.clock.now(), topic, feed));
                }
            }
            ShardMessage::DestinationReleased { feed, began_in } => {
                if let Some((source, topic)) = self.mirror_of(feed) {
                    source.update(|it| it.released(self.clock.now(), topic, feed, began_in));
                }
            }
            ShardMessage::SaveLedger { feed, ledger } => {
                if let Some((source, _)) = self.mirror_of(feed) {
                    source.handle_feed_ledger(feed, ledger);
                }
            }
            ShardMessage::OversizePermitWanted { feed } => {
                self.grant_oversize_permit(self.oversize_permit.borrow_mut().wanted(shard, feed));
            }
            ShardMessage::OversizePermitReleased { feed } => {
                self.grant_oversize_permit(self.oversize_permit.borrow_mut().released(shard, feed));
            }
            ShardMessage::Note { source, unusual: true, text } => tracing::warn!(%source, "{text}"),
            ShardMessage::Note { source, unusual: false, text } => {
                tracing::info!(%source, "{text}")
            }
            ShardMessage::CommandAnswered { order, answer } => {
                self.commands.handle_answer(order, answer)
            }
        }
        self.wake.notify();
    }

    fn handle_released(&self, feed: FeedId) {
        self.feeds.borrow_mut().remove(&feed);
        let now = self.clock.now();
        let unit = self.mirror_of(feed).and_then(|(it, _)| it.handle_released(now, feed));
        self.group.iter().zip(unit).for_each(|(group, unit)| group.handle_unit_stopped(&unit));
    }

    fn handle_shard_status(&self, shard: u16, mut status: ShardReport) {
        for cluster in &status.clusters_awaiting_views {
            self.clusters.handle_several_nodes(cluster);
        }
        self.mirrors.borrow().iter().for_each(|it| it.handle_status(self, &mut status));
        self.review_stranded(&status.feeds);
        if self.shards.handle_status(shard, status) {
            self.changed();
        }
    }

    fn handle_ended(&self, shard: u16, result: Result<(), String>) {
        self.shards.mark_ended(shard);
        self.grant_oversize_permit(self.oversize_permit.borrow_mut().shard_ended(shard));
        self.wake.notify();
        let why = match result {
            Ok(()) if self.stopping.get() => return,
            Ok(()) => "exited unexpectedly".to_owned(),
            Err(why) => why,
        };
        tracing::error!(shard, why, "shard failed; draining the others");
        self.failed.borrow_mut().get_or_insert((shard, why));
        self.drain();
    }

    fn grant_oversize_permit(&self, next: Option<(u16, FeedId)>) {
        if let Some((shard, feed)) = next {
            self.send(shard, Input::OversizePermitGranted { feed });
        }
    }

    fn send(&self, shard: u16, message: Input) {
        self.shards.send(shard, message);
        self.wake.notify();
    }

    fn broadcast(&self, message: impl Fn() -> Input) {
        self.shards.broadcast(message);
        self.wake.notify();
    }
}
