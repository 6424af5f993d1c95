//! The event loop of one shard thread.
//!
//! Each iteration takes a limited number of queued inputs, runs one step of the pipeline, starts
//! the I/O that the step asks for, and sleeps until an input arrives or a timer is due. Connections
//! and saves run as tasks on the same thread, and queue their results as inputs.
//!
//! The loop counts its iterations, so that `/livez` can tell when a shard is stuck. A message that
//! does not fit the control thread's mailbox is kept and sent later. Only a status report is
//! dropped, because the next one replaces it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::alarm::Alarm;
use super::fence::Fence;
use super::in_process::{self, IggyConn, InProcessConn, MakeBroker};
use super::spills::Spills;
use crate::batch::{FeedId, SourceKey};
use crate::config::ClusterPlan;
use crate::iggy_client::client::{MAX_SKIPPED_REPLY_BYTES, SessionCache};
use crate::iggy_client::conn::{Conn, Dial};
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_wire::Request;
use crate::ingest::pg_io::{PgCommand, PgConnId, PgEvent};
use crate::net::error::ConnFailure;
use crate::net::pg::conn::{PgConn, PgConnSpec};
use crate::net::resolve::{Resolver, ResolverThread};
use crate::os::clock::{Clock, thread_cpu_time};
use crate::os::mailbox::{ChannelSender, Inbox};
use crate::os::pin;
use crate::os::queue::{EventQueue, STEP_INPUTS};
use crate::os::runtime::{IoDriver, Runtimes};
use crate::os::wake::{Listener, yield_once};
use crate::shard::event::{Input, Output, Wake};
use crate::shard::message::{ShardCommand, ShardMessage, SharedSave, WorkerHandle};
use crate::shard::mirror::copying::bottleneck::ShardResourceUsage;
use crate::shard::pipeline::leaving::RemovedSource;
use crate::shard::pipeline::{Pipeline, PipelineConfig};
use crate::state_dir::{self, FileFaults, StateDir};
use crate::status::report::{ShardFigures, ShardReport};
use crate::time::{Millis, Now};

/// After this many iterations without a sleep, the loop sleeps for a millisecond. monoio fires
/// timers only when the thread sleeps, so a busy loop would otherwise starve them.
const MAX_TURNS_WITHOUT_SLEEP: u32 = 64;
/// The time between two status reports.
const STATUS_REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait before sending again when the control thread's mailbox is full.
const MAILBOX_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How long a stopping shard waits for its connections and saves.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// What a shard thread is started with.
pub(crate) struct ShardStart {
    pub pipeline: PipelineConfig,
    /// The CPU to pin the thread to; `None` leaves the choice to the kernel.
    pub cpu: Option<u16>,
    /// Builds the shard's runtime.
    pub runtimes: Runtimes,
    /// The configured clusters, by their key in `[clusters]`.
    pub clusters: BTreeMap<Arc<str>, Arc<ClusterPlan>>,
    /// The directory of the state files.
    pub state_dir: Arc<StateDir>,
    /// Errors that tests inject into saves. There are none in production.
    pub faults: FileFaults,
    /// Resolves host names.
    pub resolver: ResolverThread,
    /// An in-process broker that replaces every cluster. With `None`, clusters are dialled.
    pub inside: Option<MakeBroker>,
    /// The mailbox for commands of the control thread, and the socket that becomes readable when
    /// one arrives.
    pub inbox: (Inbox<ShardCommand>, UnixStream),
    /// Messages to the control thread, each with the shard's number.
    pub post: ChannelSender<(u16, ShardMessage)>,
}

/// Starts the thread. Its last message is [`ShardMessage::Ended`], also after a panic.
pub(crate) fn start_thread(start: ShardStart) -> io::Result<JoinHandle<()>> {
    let name = format!("shard-{}", start.pipeline.shard);
    thread::Builder::new().name(name).spawn(move || {
        let shard = start.pipeline.shard;
        let post = start.post.clone();
        let outcome = match catch_unwind(AssertUnwindSafe(|| run(start))) {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(panic) => Err(panic_text(&*panic)),
        };
        let mut message = (shard, ShardMessage::Ended(outcome));
        // The control thread reads until every shard has ended, so there will be room.
        for _ in 0..100 {
            match post.send(message) {
                Ok(()) => return,
                Err(back) => message = back,
            }
            thread::sleep(MAILBOX_RETRY_INTERVAL);
        }
    })
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    format!("panicked: {}", text.unwrap_or_else(|| "no message".into()))
}

fn run(start: ShardStart) -> io::Result<()> {
    let cpu = start.cpu.filter(|cpu| match pin::pin(*cpu) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(
                shard = start.pipeline.shard, cpu, %error,
                "the shard could not be pinned to its CPU"
            );
            false
        }
    });
    let (mut runtime, driver) = start.runtimes.build()?;
    runtime.block_on(async move {
        // Construct the shard on its own thread, so that its memory is first touched by the CPU
        // that uses it.
        let (shard, inbox) = EventLoop::new(start, cpu, driver)?;
        shard.run(inbox).await;
        Ok(())
    })
}

struct EventLoop {
    shard_number: u16,
    pinned_cpu: Option<u16>,
    driver: IoDriver,
    pipeline: Pipeline,
    clock: Clock,
    wakeup_timer: Alarm,
    clusters: BTreeMap<Arc<str>, Arc<ClusterPlan>>,
    state_dir: Arc<StateDir>,
    injected_file_faults: FileFaults,
    resolver: Rc<Resolver>,
    events: Rc<EventQueue<Input>>,
    /// In a benchmark, creates the in-process brokers that replace the clusters.
    make_broker: Option<MakeBroker>,
    in_process_brokers: HashMap<Arc<str>, in_process::SharedBroker>,
    conns: HashMap<ConnId, IggyConn>,
    /// For each cluster, what its connections remember across reconnects: the protocol version and
    /// open sessions.
    session_caches: HashMap<Arc<str>, SessionCache>,
    pg_conns: HashMap<PgConnId, PgConn>,
    /// Removed sources whose connections to Postgres are still closing. The control thread is told
    /// when they have closed.
    removed_sources_closing: Vec<RemovedSource>,
    /// The number of saves that are being written.
    saves_in_flight: Rc<Cell<u32>>,
    /// The local copy of a group's state could not be written at the latest save. That is logged
    /// once and stops nothing, because etcd has the state.
    is_local_state_copy_failing: Rc<Cell<bool>>,
    /// The sources whose next save must wait until the control thread has saved a loss.
    sources_with_new_loss: BTreeSet<SourceKey>,
    spill_files: Spills,
    workers: HashMap<FeedId, WorkerHandle>,
    lease_fence: Fence,
    /// The mailbox has woken the thread, and has not been emptied since.
    has_unread_commands: Rc<Cell<bool>>,
    control_sender: ChannelSender<(u16, ShardMessage)>,
    /// Messages for the control thread that are not in its mailbox yet.
    unsent_control_messages: VecDeque<ShardMessage>,
    /// The inputs of the current step.
    step_inputs: Vec<Input>,
    loop_iterations: u64,
    iterations_without_sleep: u32,
    /// The longest iteration of the loop since the previous status report.
    longest_iteration: Duration,
    next_report_at: Millis,
    /// When the CPU usage was last measured, and the thread's CPU time at that moment.
    last_cpu_sample: (Millis, Duration),
}

impl EventLoop {
    fn new(
        start: ShardStart,
        cpu: Option<u16>,
        driver: IoDriver,
    ) -> io::Result<(Self, Inbox<ShardCommand>)> {
        let events = Rc::new(EventQueue::default());
        let has_mail = Rc::new(Cell::new(false));
        let inbox = start.inbox.0;
        let mut listener = Listener::new(start.inbox.1)?;
        let queue = events.clone();
        let heard = has_mail.clone();
        monoio::spawn(async move {
            while listener.heard().await {
                heard.set(true);
                queue.wake();
            }
        });
        let spills = Spills::start(start.state_dir.path().to_owned(), events.clone());
        let shard = EventLoop {
            shard_number: start.pipeline.shard,
            pinned_cpu: cpu,
            driver,
            pipeline: Pipeline::new(start.pipeline),
            clock: Clock::shared(),
            wakeup_timer: Alarm::start(events.clone())?,
            clusters: start.clusters,
            state_dir: start.state_dir,
            injected_file_faults: start.faults,
            resolver: Resolver::new(start.resolver)?,
            events,
            make_broker: start.inside,
            in_process_brokers: HashMap::new(),
            conns: HashMap::new(),
            session_caches: HashMap::new(),
            pg_conns: HashMap::new(),
            removed_sources_closing: Vec::new(),
            saves_in_flight: Rc::default(),
            is_local_state_copy_failing: Rc::default(),
            sources_with_new_loss: BTreeSet::new(),
            spill_files: spills,
            workers: HashMap::new(),
            lease_fence: Fence::default(),
            has_unread_commands: has_mail,
            control_sender: start.post,
            unsent_control_messages: VecDeque::new(),
            step_inputs: Vec::new(),
            loop_iterations: 0,
            iterations_without_sleep: 0,
            longest_iteration: Duration::ZERO,
            next_report_at: Millis(0),
            last_cpu_sample: (Clock::shared().now().mono, Duration::ZERO),
        };
        Ok((shard, inbox))
    }

    async fn run(mut self, inbox: Inbox<ShardCommand>) {
        loop {
            let began = Instant::now();
            if self.has_unread_commands.take() && self.read_mailbox(&inbox).is_break() {
                break;
            }
            let wake = self.run_pipeline_step();
            self.loop_iterations += 1;
            self.longest_iteration = self.longest_iteration.max(began.elapsed());
            self.sleep(wake).await;
        }
        // With the mailbox closed, a worker's next send fails at once, so that the worker does not
        // wait for an answer.
        drop(inbox);
        self.shut_down().await;
    }

    /// Moves the commands in the mailbox to the input queue. Commands for the driver itself, such
    /// as a renewed lease, take effect at once. Returns `Break` if the shard is to stop.
    fn read_mailbox(&mut self, inbox: &Inbox<ShardCommand>) -> ControlFlow<()> {
        inbox.clear_bell();
        for _ in 0..STEP_INPUTS {
            let Some(command) = inbox.take() else { return ControlFlow::Continue(()) };
            match command {
                ShardCommand::Input(input) => self.events.push_input(input),
                ShardCommand::AddRouted(spec, worker) => {
                    self.workers.extend(worker.map(|worker| (spec.id, worker)));
                    self.events.push_input(Input::AddRouted(spec));
                }
                ShardCommand::Cluster(key, plan) => {
                    self.session_caches.remove(&key);
                    self.clusters.remove(&key);
                    self.clusters.extend(plan.map(|plan| (key, plan)));
                }
                ShardCommand::Lease(sources, to) => {
                    self.lease_fence.renew(sources, self.clock.millis(to))
                }
                ShardCommand::Shared(SharedSave { source, generation, image }, result) => {
                    match result {
                        Ok(()) => self.save(source, generation, image),
                        result => {
                            self.sources_with_new_loss.insert(source.clone());
                            self.events.push_input(Input::Persisted { source, generation, result })
                        }
                    }
                }
                ShardCommand::Stop => return ControlFlow::Break(()),
            }
        }
        self.has_unread_commands.set(true);
        ControlFlow::Continue(())
    }

    /// Runs one step of the pipeline and starts its outputs. Returns when the pipeline wants to run
    /// again.
    fn run_pipeline_step(&mut self) -> Wake {
        let now = self.clock.now();
        self.step_inputs.extend(self.lease_fence.poll(now.mono).map(Input::Fence));
        // Report the status of feeds that are about to be removed. The control thread learns from
        // the report which of them have stopped, and saves that.
        if self.take_inputs() {
            self.send_status_report(now);
        }
        let mut outputs = Vec::new();
        let wake = self.pipeline.advance(now, self.step_inputs.drain(..), &mut outputs);
        outputs.into_iter().for_each(|output| self.perform(output));
        let is_closed = |removed: &mut RemovedSource| {
            self.pg_conns.keys().all(|id| !removed.feeds.contains(&id.feed()))
        };
        let closed = self.removed_sources_closing.extract_if(.., is_closed);
        self.unsent_control_messages.extend(closed.map(ShardMessage::Removed));
        self.flush_outbox();
        if now.mono >= self.next_report_at {
            self.send_status_report(now);
        }
        wake
    }

    /// Takes the inputs for one step from the queue, and forgets the connections whose end they
    /// report. Returns true if an input removes a feed or a source.
    fn take_inputs(&mut self) -> bool {
        self.events.take_inputs(&mut self.step_inputs);
        let mut removes = false;
        for input in &self.step_inputs {
            match input {
                Input::ConnDown { conn, .. } => drop(self.conns.remove(conn)),
                Input::Pg { conn, event: PgEvent::Down(_) } => {
                    self.pg_conns.remove(conn);
                }
                Input::Remove(..) | Input::Release(_) => removes = true,
                Input::ClusterView(cluster, view) => {
                    let order = view.as_deref().map(|view| view.dial_order());
                    self.resolver.set_dial_order(cluster, order.unwrap_or_default());
                }
                _ => {}
            }
        }
        removes
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Wait(conn, command) => {
                self.with_network_conn(conn, |conn| conn.handle_long_poll_command(command))
            }
            Output::IdlePing(conn, silence) => {
                self.with_network_conn(conn, |conn| conn.set_idle_ping_interval(silence))
            }
            Output::SkipOversizeReplies(conn) => self.with_network_conn(conn, |conn| {
                conn.skip_oversize_replies(MAX_SKIPPED_REPLY_BYTES)
            }),
            Output::ScanPolls(conn) => self.with_network_conn(conn, Conn::enable_poll_verification),
            Output::StageNextSend(conn) => self.with_network_conn(conn, Conn::stage_next_send),
            Output::CompleteSend(conn) => self.with_network_conn(conn, Conn::complete_send),
            Output::Worker(feed, request) => {
                self.workers.get(&feed).expect("only a source with a worker sends to one")(request);
            }
            Output::Removed(removed) => {
                self.workers.retain(|feed, _| !removed.feeds.contains(feed));
                let own = self.pg_conns.iter().filter(|(id, _)| removed.feeds.contains(&id.feed()));
                own.for_each(|(_, conn)| conn.close());
                self.removed_sources_closing.push(removed);
            }
            Output::Connect { conn, cluster, node } => self.connect(conn, &cluster, node),
            Output::Close { conn } => {
                if let Some(conn) = self.conns.get(&conn) {
                    conn.close();
                }
            }
            Output::Request { conn, ticket, request, reply_limit, timeout } => {
                self.send_call(conn, ticket, request, reply_limit, timeout);
            }
            Output::Persist { source, generation, image } => {
                if self.sources_with_new_loss.remove(&source) || self.lease_fence.is_shared(&source)
                {
                    let save = ShardMessage::Save(SharedSave { source, generation, image });
                    return self.unsent_control_messages.push_back(save);
                }
                self.save(source, generation, image);
            }
            Output::Pg { conn, command: PgCommand::Connect { plan, replication } } => {
                let events = self.events.sink();
                let resolver = self.resolver.clone();
                let dial = PgConnSpec { conn, login: plan, replication, events, resolver };
                let previous = self.pg_conns.insert(conn, PgConn::dial(dial));
                assert!(previous.is_none(), "slot {conn:?} was dialled while it was up");
            }
            Output::Pg { conn, command } => {
                // A missing connection has ended, and the pipeline has not seen that event yet.
                if let Some(conn) = self.pg_conns.get(&conn) {
                    conn.command(command);
                }
            }
            Output::Spill { feed, op } => self.spill_files.push(feed, op),
            Output::ToControl(message) => self.send_to_control(message),
        }
    }

    fn send_to_control(&mut self, message: ShardMessage) {
        if let ShardMessage::Loss(source, _) = &message {
            self.sources_with_new_loss.insert(source.clone());
        }
        self.unsent_control_messages.push_back(message);
    }

    fn send_call(
        &self,
        conn: ConnId,
        ticket: Ticket,
        call: Request,
        limit: u32,
        timeout: Duration,
    ) {
        match self.conns.get(&conn) {
            Some(conn) => conn.call(ticket, call, limit, timeout),
            // The connection has ended, and the pipeline has not seen that event yet.
            None => self.events.push_input(Input::replied(ticket, Err(Failure::Lost))),
        }
    }

    /// Calls `act` if the connection still exists and leads to a real server. The in-process broker
    /// has no long polls, pings or partial reads.
    fn with_network_conn(&self, conn: ConnId, act: impl FnOnce(&Conn)) {
        if let Some(IggyConn::Socket(conn)) = self.conns.get(&conn) {
            act(conn);
        }
    }

    fn connect(&mut self, conn: ConnId, cluster: &Arc<str>, node: Option<Arc<str>>) {
        let Some(plan) = self.clusters.get(cluster) else {
            let address = cluster.to_string();
            let why = "no such cluster in the plan".to_owned();
            self.events
                .push_input(Input::ConnDown { conn, cause: ConnFailure::Dial { address, why } });
            return;
        };
        let dial = Dial {
            conn,
            cluster: plan.clone(),
            node,
            events: self.events.sink(),
            resolver: self.resolver.clone(),
        };
        let session_cache = self.session_caches.entry(cluster.clone()).or_default().clone();
        let peer = match &self.make_broker {
            None => IggyConn::Socket(Conn::open(dial, session_cache)),
            Some(make) => {
                let broker = self.in_process_brokers.entry(cluster.clone());
                let broker = broker.or_insert_with(|| Rc::new(RefCell::new(make(&dial.cluster))));
                IggyConn::InProcess(
                    InProcessConn::open(&dial, session_cache, broker.clone()).into(),
                )
            }
        };
        let previous = self.conns.insert(conn, peer);
        assert!(previous.is_none(), "slot {conn:?} was dialled while it was up");
    }

    /// Writes a state file in a task of its own, which queues [`Input::Persisted`] when it ends.
    fn save(&mut self, source: SourceKey, generation: u64, image: Vec<u8>) {
        let save = self.state_dir.begin(&source, self.shard_number, image);
        let dir = self.state_dir.clone();
        let faults = self.injected_file_faults.clone();
        let events = self.events.clone();
        let saves_in_flight = self.saves_in_flight.clone();
        saves_in_flight.set(saves_in_flight.get() + 1);
        let cache =
            self.lease_fence.is_shared(&source).then(|| self.is_local_state_copy_failing.clone());
        monoio::spawn(async move {
            let mut result = state_dir::save(&dir, save, &faults).await;
            if let Some(was_failing) = cache {
                let error = std::mem::replace(&mut result, Ok(())).err();
                if let (false, Some(error)) = (was_failing.replace(error.is_some()), error) {
                    tracing::warn!(
                        %source, %error,
                        "the local cache of the shared state cannot be written"
                    );
                }
            }
            saves_in_flight.set(saves_in_flight.get() - 1);
            events.push_input(Input::Persisted { source, generation, result });
        });
    }

    /// Sends queued messages to the control thread until its mailbox is full.
    fn flush_outbox(&mut self) {
        while let Some(message) = self.unsent_control_messages.pop_front() {
            if let Err((_, message)) = self.control_sender.send((self.shard_number, message)) {
                return self.unsent_control_messages.push_front(message);
            }
        }
    }

    /// Sends a status report to the control thread.
    fn send_status_report(&mut self, now: Now) {
        // All shards report at about the same moments, so that no report waits for its publication.
        let interval = STATUS_REPORT_INTERVAL.as_millis() as u64;
        self.next_report_at = Millis((now.mono.0 + 1).next_multiple_of(interval));
        let figures = ShardFigures {
            shard: self.shard_number,
            loop_turns: self.loop_iterations,
            loop_max_us: u64::try_from(self.longest_iteration.as_micros()).unwrap_or(u64::MAX),
            io_driver: self.driver.as_str(),
            cpu: self.pinned_cpu,
            ..ShardFigures::default()
        };
        self.longest_iteration = Duration::ZERO;
        let usage = self.measure_usage(now.mono);
        let mut status = Box::new(ShardReport { figures, ..ShardReport::default() });
        self.pipeline.report(now, &usage, &mut status);
        let _ = self.control_sender.send((self.shard_number, ShardMessage::Status(status)));
    }

    fn measure_usage(&mut self, now: Millis) -> ShardResourceUsage {
        let (since, used) = std::mem::replace(&mut self.last_cpu_sample, (now, thread_cpu_time()));
        let used = self.last_cpu_sample.1.saturating_sub(used);
        let counters = |(id, peer): (&ConnId, &IggyConn)| match peer {
            IggyConn::Socket(conn) => Some((*id, conn.take_tcp_counters())),
            IggyConn::InProcess(_) => None,
        };
        let cpu = used.div_duration_f64(now.since(since).max(STATUS_REPORT_INTERVAL));
        ShardResourceUsage {
            cpu_fraction: cpu,
            tcp: self.conns.iter().filter_map(counters).collect(),
        }
    }

    fn has_work(&self) -> bool {
        self.events.has_inputs() || self.has_unread_commands.get()
    }

    /// Sleeps until an input arrives or a deadline is due. If work is due now, it only yields to
    /// other tasks, and periodically to the timers.
    async fn sleep(&mut self, wake: Wake) {
        let mut at = wake.unwrap_or(Millis(u64::MAX)).min(self.next_report_at);
        at = at.min(self.lease_fence.poll_timeout());
        if !self.unsent_control_messages.is_empty() {
            at = at.min(self.clock.now().mono + MAILBOX_RETRY_INTERVAL);
        }
        if self.has_work() || self.clock.until(at).is_zero() {
            self.iterations_without_sleep += 1;
            if self.iterations_without_sleep < MAX_TURNS_WITHOUT_SLEEP {
                return yield_once().await;
            }
            self.iterations_without_sleep = 0;
            return monoio::time::sleep(Duration::from_millis(1)).await;
        }
        self.iterations_without_sleep = 0;
        self.wakeup_timer.set(&self.clock, at);
        poll_fn(|cx| {
            if self.has_work() || self.wakeup_timer.has_rung() {
                return Poll::Ready(());
            }
            self.events.register(cx.waker());
            Poll::Pending
        })
        .await;
    }

    /// Sends a last status report, closes every connection, and waits a limited time for the
    /// connections and saves to end.
    async fn shut_down(mut self) {
        self.send_status_report(self.clock.now());
        // A session of server 0.10 outlives a lost connection. Dial once for each such session, so
        // that closing the new connection logs it out.
        let left = self
            .session_caches
            .iter()
            .flat_map(|(key, cache)| vec![key.clone(); cache.orphaned_session_count()]);
        for (cluster, conn) in left.collect::<Vec<_>>().iter().zip((0..=u32::MAX).rev()) {
            self.connect(ConnId(conn), cluster, None);
        }
        self.conns.values().for_each(IggyConn::close);
        self.pg_conns.values().for_each(PgConn::close);
        let deadline = Instant::now() + STOP_GRACE_PERIOD;
        let is_open = |shard: &Self| !shard.conns.is_empty() || !shard.pg_conns.is_empty();
        while Instant::now() < deadline && (is_open(&self) || self.saves_in_flight.get() > 0) {
            self.take_inputs();
            self.step_inputs.clear();
            monoio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::Request;
    use crate::os::mailbox::mailbox;
    use crate::shard::pipeline::paths::Pacing;

    fn with_loop(test: impl AsyncFn(EventLoop)) {
        for driver in [IoDriver::Uring, IoDriver::Epoll] {
            let (_commands, inbox, signal) = mailbox(1).unwrap();
            let pacing = Pacing::SharedBy(1);
            let start = ShardStart {
                pipeline: PipelineConfig { shard: 0, buffer_limit: 64 << 20, seed: 1, pacing },
                cpu: None,
                runtimes: Runtimes::new(driver),
                clusters: BTreeMap::new(),
                state_dir: Arc::new(StateDir::new("/nowhere")),
                faults: FileFaults::default(),
                resolver: ResolverThread::start().unwrap(),
                inside: None,
                inbox: (inbox, signal),
                post: mailbox(1).unwrap().0,
            };
            let (mut runtime, driver) = start.runtimes.build().unwrap();
            runtime.block_on(async { test(EventLoop::new(start, None, driver).unwrap().0).await });
        }
    }

    #[test]
    fn an_output_for_a_connection_that_has_ended_fails_or_is_ignored() {
        with_loop(async |mut shard| {
            shard.perform(Output::Pg { conn: PgConnId(3), command: PgCommand::Close });
            shard.perform(Output::Request {
                conn: ConnId(3),
                ticket: Ticket(1),
                request: Request::Ping,
                reply_limit: 4096,
                timeout: Duration::from_secs(1),
            });
            shard.perform(Output::Connect { conn: ConnId(3), cluster: "gone".into(), node: None });
            shard.take_inputs();
            let [reply, down] = &shard.step_inputs[..] else { panic!("{:?}", shard.step_inputs) };
            assert!(matches!(reply, Input::Replied { result: Err(Failure::Lost), .. }));
            assert!(matches!(down, Input::ConnDown { cause: ConnFailure::Dial { .. }, .. }));
        });
    }

    #[test]
    fn a_pipeline_that_always_wants_to_run_does_not_starve_the_timers() {
        with_loop(async |mut shard| {
            let has_fired = Rc::new(Cell::new(false));
            let timer = has_fired.clone();
            monoio::spawn(async move {
                monoio::time::sleep(Duration::from_millis(5)).await;
                timer.set(true);
            });
            let deadline = Instant::now() + Duration::from_secs(10);
            while !has_fired.get() {
                assert!(Instant::now() < deadline, "the timer has not fired");
                shard.sleep(Some(Millis(0))).await;
            }
        });
    }
}
