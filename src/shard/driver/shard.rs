//! The loop of one shard thread: events in, one step, commands out, sleep.
//!
//! A turn takes at most [`EVENTS`] events, steps the pipeline once and starts its commands, without
//! blocking. Connections and saves run as tasks on the same thread and put their completions into
//! the event queue. The loop counts its turns and tracks the longest one; a shard whose count stops
//! is stuck. Messages that do not fit the control thread's mailbox are kept for the next turn,
//! except snapshots, which the next one replaces.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::alarm::Alarm;
use super::clock::Clock;
use super::conn::{Conn, Dial};
pub use super::decide::Decide;
use super::files::{self, FileFaults, StateDir};
use super::in_process::{self, InProcessConn, MakeBroker, Peer};
use super::pg::conn::{PgConn, PgDial};
use super::queue::EventQueue;
use super::resolve::{Resolver, ResolverThread};
use super::routed_inbox::RoutedInbox;
use super::runtime::{IoDriver, Runtimes};
use super::spills::Spills;
use super::wake::{listen, yield_once};
use crate::batch::SourceKey;
pub use crate::compat::paths::shard_driver_shard::*;
use crate::config::ClusterPlan;
use crate::shard::client::Memory;
use crate::shard::event::{
    Command, ConnError, ConnId, Event, Failure, PgCommand, PgConnId, PgEvent, Wake,
};
use crate::shard::mailbox::{
    ChannelSender, FromShard, Inbox, ShardCommand, ShardMessage, SharedSave, ToShard,
};
use crate::shard::pin;
use crate::shard::pipeline::leaving::Removed;
use crate::shard::snapshot::{OffsetStatus, ShardSnapshot, ShardStatus};
use crate::time::{Millis, Now};

/// Events of one turn at most.
const EVENTS: usize = 1024;
/// Turns without a sleep at most: timers only move while the thread sleeps.
const BUSY_TURNS: u32 = 64;
/// Time between two snapshots.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);
/// When a message that did not fit is tried again.
const RETRY_SEND: Duration = Duration::from_millis(10);
/// How long a stopping shard waits for its connections and saves.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// What a shard thread is started with. `In` and `Out` are the messages of its two mailboxes.
pub struct ShardStart<In = ToShard, Out = FromShard> {
    /// The shard's number.
    pub shard: u16,
    /// The CPU to pin the thread to; `None` leaves the choice to the kernel.
    pub cpu: Option<u16>,
    /// Builds the shard's runtime.
    pub runtimes: Runtimes,
    /// `[clusters]`.
    pub clusters: BTreeMap<Arc<str>, Arc<ClusterPlan>>,
    /// Where state files go.
    pub state_dir: Arc<StateDir>,
    /// Injected file errors, none in production.
    pub faults: FileFaults,
    /// Resolves host names.
    pub resolver: ResolverThread,
    /// An in-process broker that replaces every cluster. With `None`, clusters are dialled.
    pub inside: Option<MakeBroker>,
    /// Commands of the control thread, and the socket that signals them.
    pub inbox: (Inbox<In>, UnixStream),
    /// Messages to the control thread, each with the shard's number.
    pub post: ChannelSender<(u16, Out)>,
}

/// Starts the thread. Its last message is [`ShardMessage::Ended`], also after a panic.
pub(crate) fn start_thread<D: Decide>(
    start: ShardStart<
        impl Into<ShardCommand> + Send + 'static,
        impl From<ShardMessage> + Send + 'static,
    >,
    make: impl FnOnce() -> D + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let name = format!("shard-{}", start.shard);
    thread::Builder::new().name(name).spawn(move || {
        let (shard, post) = (start.shard, start.post.clone());
        let outcome = match catch_unwind(AssertUnwindSafe(|| run(start, make))) {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(panic) => Err(panic_text(&*panic)),
        };
        let mut message = (shard, ShardMessage::Ended(outcome).into());
        // The control thread reads until every shard has ended, so there will be room.
        for _ in 0..100 {
            match post.send(message) {
                Ok(()) => return,
                Err(back) => message = back,
            }
            thread::sleep(RETRY_SEND);
        }
    })
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    format!("panicked: {}", text.unwrap_or_else(|| "no message".into()))
}

fn run<D: Decide>(
    start: ShardStart<impl Into<ShardCommand> + 'static, impl From<ShardMessage>>,
    make: impl FnOnce() -> D,
) -> io::Result<()> {
    let cpu = start.cpu.filter(|cpu| match pin::pin(*cpu) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(shard = start.shard, cpu, %error, "not pinned");
            false
        }
    });
    let (mut runtime, driver) = start.runtimes.build()?;
    runtime.block_on(async move {
        // Construct the shard on its own thread, so that its memory is first touched by the CPU
        // that uses it.
        Shard::new(start, cpu, driver, make())?.run().await;
        Ok(())
    })
}

struct Shard<D, Out> {
    number: u16,
    cpu: Option<u16>,
    driver: IoDriver,
    decide: D,
    clock: Clock,
    alarm: Alarm,
    clusters: BTreeMap<Arc<str>, Arc<ClusterPlan>>,
    state_dir: Arc<StateDir>,
    faults: FileFaults,
    resolver: Rc<Resolver>,
    events: Rc<EventQueue>,
    /// Creates the in-process `brokers` that replace clusters, if any do.
    inside: Option<MakeBroker>,
    brokers: HashMap<Arc<str>, in_process::Shared>,
    conns: HashMap<ConnId, Peer>,
    /// By cluster.
    memories: HashMap<Arc<str>, Memory>,
    pg_conns: HashMap<PgConnId, PgConn>,
    /// The removed sources whose connections to Postgres are closing.
    removed: Vec<Removed>,
    saving: Rc<Cell<u32>>,
    /// The latest save of a shared source has failed. That stops nothing, because etcd has it.
    is_cache_failing: Rc<Cell<bool>>,
    spills: Spills,
    stopped: Rc<Cell<bool>>,
    routed: Rc<RefCell<RoutedInbox>>,
    sender: ChannelSender<(u16, Out)>,
    outbox: VecDeque<Out>,
    batch: Vec<Event>,
    commands: Vec<Command>,
    turns: u64,
    busy_turns: u32,
    longest: Duration,
    snapshot_at: Millis,
}

impl<D: Decide, Out: From<ShardMessage>> Shard<D, Out> {
    fn new(
        start: ShardStart<impl Into<ShardCommand> + 'static, Out>,
        cpu: Option<u16>,
        driver: IoDriver,
        decide: D,
    ) -> io::Result<Self> {
        let events = Rc::new(EventQueue::default());
        let stopped = Rc::new(Cell::new(false));
        let routed = Rc::new(RefCell::new(RoutedInbox::default()));
        let (inbox, signal) = start.inbox;
        let (queue, stop, arrived) = (events.clone(), stopped.clone(), routed.clone());
        monoio::spawn(listen(signal, inbox, move |command| {
            match command.into() {
                ShardCommand::Pipeline(message) => queue.push(Event::Control(message)),
                ShardCommand::AddRouted(spec, worker) => arrived.borrow_mut().add(*spec, worker),
                ShardCommand::Worker(feed, event) => arrived.borrow_mut().push(feed, event),
                ShardCommand::Mirror(feed, event) => {
                    arrived.borrow_mut().mirror.push((feed, event))
                }
                ShardCommand::Snapshot(order) => arrived.borrow_mut().snapshots.push(order),
                ShardCommand::Remove(key, limit) => {
                    arrived.borrow_mut().removals.push((key, limit))
                }
                ShardCommand::Cluster(key, plan) => arrived.borrow_mut().clusters.push((key, plan)),
                ShardCommand::Lease(sources, until) => {
                    arrived.borrow_mut().fence.renew(sources, until)
                }
                ShardCommand::Shared(save, result) => {
                    arrived.borrow_mut().shared.push((save, result))
                }
                ShardCommand::Release(feed) => arrived.borrow_mut().releases.push(feed),
                ShardCommand::Stop => stop.set(true),
            }
            queue.wake();
            !stop.get()
        }));
        let spills = Spills::start(start.state_dir.path().to_owned(), events.clone());
        Ok(Shard {
            number: start.shard,
            cpu,
            driver,
            decide,
            clock: Clock::start(),
            alarm: Alarm::start(events.clone())?,
            clusters: start.clusters,
            state_dir: start.state_dir,
            faults: start.faults,
            resolver: Resolver::new(start.resolver)?,
            events,
            inside: start.inside,
            brokers: HashMap::new(),
            conns: HashMap::new(),
            memories: HashMap::new(),
            pg_conns: HashMap::new(),
            removed: Vec::new(),
            saving: Rc::default(),
            is_cache_failing: Rc::default(),
            spills,
            stopped,
            routed,
            sender: start.post,
            outbox: VecDeque::new(),
            batch: Vec::new(),
            commands: Vec::new(),
            turns: 0,
            busy_turns: 0,
            longest: Duration::ZERO,
            snapshot_at: Millis(0),
        })
    }

    async fn run(mut self) {
        while !self.stopped.get() {
            let began = Instant::now();
            let wake = self.turn();
            self.turns += 1;
            self.longest = self.longest.max(began.elapsed());
            self.sleep(wake).await;
        }
        self.end().await;
    }

    /// Performs all due work without waiting.
    fn turn(&mut self) -> Wake {
        let now = self.clock.now();
        // A new source must see a pause that was sent before it, and a removal every new feed, so
        // such a turn takes every event.
        let max = if self.routed.borrow().adds_or_removes() { usize::MAX } else { EVENTS };
        self.begin_changes(now);
        self.follow_group(now);
        self.events.take_into(&mut self.batch, max);
        self.routed.borrow_mut().deliver(now, &mut self.decide, &mut self.commands);
        self.forget_ended();
        for event in self.events.take_conn_events() {
            self.decide.handle_conn(now, event);
        }
        let wake = self.decide.step(now, &mut self.batch, &mut self.commands);
        for command in std::mem::take(&mut self.commands) {
            self.execute(command);
        }
        for (conn, command) in self.decide.take_wait_commands() {
            // A wait starts only on a slot that is up, and only a socket can wait.
            if let Some(Peer::Socket(conn)) = self.conns.get(&conn) {
                conn.wait(command);
            }
        }
        self.routed.borrow().flush(&mut self.decide);
        self.finish_removals();
        self.flush_outbox();
        if now.mono >= self.snapshot_at {
            self.publish(now);
        }
        wake
    }

    /// Takes the new clusters. A source that leaves reports once more, so that its stops are saved.
    fn begin_changes(&mut self, now: Now) {
        for (key, plan) in self.routed.borrow_mut().clusters.drain(..) {
            self.memories.remove(&key);
            self.clusters.remove(&key);
            self.clusters.extend(plan.map(|plan| (key, plan)));
        }
        let is_removing = self.routed.borrow().removes();
        if is_removing {
            self.publish(now);
        }
    }

    /// Applies the lease, and writes the files of the saves that etcd has taken.
    fn follow_group(&mut self, now: Now) {
        if let Some(sources) = self.routed.borrow_mut().fence.poll(&self.clock, now.mono) {
            self.decide.fence(sources, &mut self.commands);
        }
        let shared = std::mem::take(&mut self.routed.borrow_mut().shared);
        for (SharedSave { source, generation, image }, result) in shared {
            match result {
                Ok(()) => self.save(source, generation, image),
                result => self.events.push(Event::Persisted { source, generation, result }),
            }
        }
    }

    /// Ends the workers and the connections to Postgres of removed sources, and then reports them.
    fn finish_removals(&mut self) {
        let released = self.decide.take_released().into_iter();
        self.outbox.extend(released.map(ShardMessage::Released).map(Out::from));
        for removed in self.decide.take_removed() {
            self.routed.borrow_mut().remove_workers(&removed.feeds);
            let own = self.pg_conns.iter().filter(|(id, _)| removed.feeds.contains(&id.feed()));
            own.for_each(|(_, conn)| conn.close());
            self.removed.push(removed);
        }
        let is_closed =
            |it: &mut Removed| self.pg_conns.keys().all(|id| !it.feeds.contains(&id.feed()));
        let closed = self.removed.extract_if(.., is_closed);
        self.outbox.extend(closed.map(ShardMessage::Removed).map(Out::from));
    }

    /// Drops the connections whose end is among the events.
    fn forget_ended(&mut self) {
        for event in &self.batch {
            match event {
                Event::ConnDown { conn, .. } => drop(self.conns.remove(conn)),
                Event::Pg { conn, event: PgEvent::Down(_) } => drop(self.pg_conns.remove(conn)),
                _ => {}
            }
        }
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Connect { conn, cluster, node } => self.connect(conn, &cluster, node),
            Command::Close { conn } => {
                if let Some(conn) = self.conns.get(&conn) {
                    conn.close();
                }
            }
            Command::Request { conn, ticket, request, reply_limit, timeout } => {
                match self.conns.get(&conn) {
                    Some(conn) => conn.request(ticket, &request, reply_limit, timeout),
                    // The connection has ended, and the pipeline has not seen that event yet.
                    None => self.events.push(Event::Replied { ticket, result: Err(Failure::Lost) }),
                }
            }
            Command::Persist { source, generation, image } => {
                if self.routed.borrow().fence.is_shared(&source) {
                    let save = ShardMessage::Save(SharedSave { source, generation, image });
                    return self.outbox.push_back(save.into());
                }
                self.save(source, generation, image);
            }
            Command::Pg { conn, command: PgCommand::Connect { plan, replication } } => {
                let (events, resolver) = (self.events.clone(), self.resolver.clone());
                let dial = PgDial { conn, plan, replication, events, resolver };
                let previous = self.pg_conns.insert(conn, PgConn::open(dial));
                assert!(previous.is_none(), "slot {conn:?} was dialled while it was up");
            }
            Command::Pg { conn, command } => {
                // A missing connection has ended, and the pipeline has not seen that event yet.
                if let Some(conn) = self.pg_conns.get(&conn) {
                    conn.command(command);
                }
            }
            Command::Spill { feed, op } => self.spills.push(feed, op),
            Command::Control(it) => self.outbox.push_back(ShardMessage::Pipeline(it).into()),
        }
    }

    fn connect(&mut self, conn: ConnId, cluster: &Arc<str>, node: Option<Arc<str>>) {
        let Some(plan) = self.clusters.get(cluster) else {
            let (address, why) = (cluster.to_string(), "no such cluster in the plan".to_owned());
            self.events.push(Event::ConnDown { conn, cause: ConnError::Dial { address, why } });
            return;
        };
        let dial = Dial {
            conn,
            cluster: plan.clone(),
            node,
            events: self.events.clone(),
            resolver: self.resolver.clone(),
        };
        let memory = self.memories.entry(cluster.clone()).or_default().clone();
        let peer = match &self.inside {
            None => Peer::Socket(Conn::reopen(dial, memory)),
            Some(make) => {
                let broker = self.brokers.entry(cluster.clone());
                let broker = broker.or_insert_with(|| Rc::new(RefCell::new(make(&dial.cluster))));
                Peer::InProcess(InProcessConn::open(&dial, memory, broker.clone()).into())
            }
        };
        let previous = self.conns.insert(conn, peer);
        assert!(previous.is_none(), "slot {conn:?} was dialled while it was up");
    }

    fn save(&mut self, source: SourceKey, generation: u64, image: Vec<u8>) {
        let save = self.state_dir.begin(&source, self.number, image);
        let (dir, faults) = (self.state_dir.clone(), self.faults.clone());
        let (events, saving) = (self.events.clone(), self.saving.clone());
        saving.set(saving.get() + 1);
        let cache =
            self.routed.borrow().fence.is_shared(&source).then(|| self.is_cache_failing.clone());
        monoio::spawn(async move {
            let mut result = files::save(&dir, save, &faults).await;
            if let Some(was_failing) = cache {
                let error = std::mem::replace(&mut result, Ok(())).err();
                if let (false, Some(error)) = (was_failing.replace(error.is_some()), error) {
                    tracing::warn!(%source, %error, "the cache of the shared state is not written");
                }
            }
            saving.set(saving.get() - 1);
            events.push(Event::Persisted { source, generation, result });
        });
    }

    /// Sends to the control thread what its mailbox takes.
    fn flush_outbox(&mut self) {
        while let Some(message) = self.outbox.pop_front() {
            if let Err((_, message)) = self.sender.send((self.number, message)) {
                return self.outbox.push_front(message);
            }
        }
    }

    fn publish(&mut self, now: Now) {
        self.snapshot_at = now.mono + SNAPSHOT_INTERVAL;
        let (buffered, buffer_limit) = self.decide.buffered();
        let (saves, save_failures) = self.decide.saves();
        let snapshot = ShardSnapshot {
            shard: self.number,
            taken_at: now.wall.0,
            loop_turns: self.turns,
            loop_max_us: u64::try_from(self.longest.as_micros()).unwrap_or(u64::MAX),
            io_driver: self.driver.as_str(),
            cpu: self.cpu,
            buffered,
            buffer_limit,
            saves,
            save_failures,
            feeds: self.decide.snapshot(now),
            captures: Vec::new(),
        };
        self.longest = Duration::ZERO;
        let (routed, lag_times) = (self.decide.routed(now), self.decide.lag_times(now));
        let offsets = OffsetStatus { maps: self.decide.offset_maps(), figures: Vec::new() };
        let status = ShardStatus {
            shard: snapshot,
            offsets,
            routed,
            lag_times,
            lags: Default::default(),
            unstarted: Default::default(),
        };
        let _ = self.sender.send((self.number, ShardMessage::Status(Box::new(status)).into()));
    }

    /// Sleeps until an event arrives or a deadline is due. If work is due now, it only yields to
    /// other tasks, and periodically to the timers.
    async fn sleep(&mut self, wake: Wake) {
        let mut at = wake.unwrap_or(Millis(u64::MAX)).min(self.snapshot_at);
        at = at.min(self.routed.borrow().fence.poll_timeout());
        if !self.outbox.is_empty() {
            at = at.min(self.clock.now().mono + RETRY_SEND);
        }
        if !self.events.is_empty() || self.clock.until(at).is_zero() {
            self.busy_turns += 1;
            if self.busy_turns < BUSY_TURNS {
                return yield_once().await;
            }
            self.busy_turns = 0;
            return monoio::time::sleep(Duration::from_millis(1)).await;
        }
        self.busy_turns = 0;
        self.alarm.set(&self.clock, at);
        poll_fn(|cx| {
            let has_work = !self.events.is_empty() || !self.routed.borrow().is_empty();
            if has_work || self.stopped.get() || self.alarm.has_rung() {
                return Poll::Ready(());
            }
            self.events.register(cx.waker());
            Poll::Pending
        })
        .await;
    }

    /// Publishes a last snapshot, closes every connection, and waits a limited time for the
    /// connections and saves to end.
    async fn end(mut self) {
        self.publish(self.clock.now());
        // Lost connections have left sessions, which new ones bind and log out.
        let left = self.memories.iter().flat_map(|(key, it)| vec![key.clone(); it.sessions()]);
        for (cluster, conn) in left.collect::<Vec<_>>().iter().zip((0..=u32::MAX).rev()) {
            self.connect(ConnId(conn), cluster, None);
        }
        self.conns.values().for_each(Peer::close);
        self.pg_conns.values().for_each(PgConn::close);
        let deadline = Instant::now() + STOP_GRACE;
        let is_open = |shard: &Self| !shard.conns.is_empty() || !shard.pg_conns.is_empty();
        while Instant::now() < deadline && (is_open(&self) || self.saving.get() > 0) {
            self.events.take_into(&mut self.batch, EVENTS);
            self.forget_ended();
            self.batch.clear();
            monoio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}
