//! A connection to Postgres: its queries, its replication stream and its end.
//!
//! While the server streams changes (COPY) or the rows of a named portal, the socket is read only
//! with a *grant*: the source has reserved memory and sent one [`PgCommand::Read`], which yields
//! one chunk of messages. At other times a read is always pending, so that a closed connection is
//! noticed. Writes never wait for reads. [`PgEvent::Down`] is the last event.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::intake::{Front, Intake};
use super::{login, traffic};
use crate::config::PostgresPlan;
use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent};
use crate::ingest::postgres_cdc::coalesce::Coalescer;
use crate::net::dial::ConnTask;
use crate::net::resolve::Resolver;
use crate::net::socket;
use crate::net::tls::Session;
use crate::os::queue::Sink;
use crate::pg_wire::frame::Messages;
use crate::pg_wire::query::{Collector, MOST_ANSWER_BYTES, QueryEnd, encode_query};
use crate::pg_wire::{Notice, ServerError, replication};

/// The most notices that are passed on between two other events.
const MOST_NOTICES: usize = 64;
/// The most bytes that may be queued for a server that does not read.
const MAX_UNSENT_BYTES: usize = 4 << 20;
/// How long the watchdog sleeps when there is nothing to watch.
const IDLE_WATCHDOG_SLEEP: Duration = Duration::from_secs(3600);

/// What a connection needs from its thread.
pub struct PgConnSpec {
    /// The id under which the connection's events are reported.
    pub conn: PgConnId,
    /// The server's address and login.
    pub login: Arc<PostgresPlan>,
    /// Whether to open a replication connection instead of an ordinary one.
    pub replication: bool,
    /// The queue that receives the connection's events.
    pub events: Sink<(PgConnId, PgEvent)>,
    /// Resolves host names.
    pub resolver: Rc<Resolver>,
}

/// A connection, from its dial to its [`PgEvent::Down`]. A clone is another handle to it.
#[derive(Clone)]
pub struct PgConn {
    shared: Rc<PgConnState>,
}

/// The state that a [`PgConn`] shares with its task, which runs on the same thread.
pub(super) struct PgConnState {
    pub(super) dial: PgConnSpec,
    /// The TLS session, once the server has agreed to use TLS.
    pub(super) tls: RefCell<Option<Session>>,
    /// How long the reader may let rows accumulate in the socket, as the latest grant allows.
    pub(super) linger: Cell<Duration>,
    pub(super) task: ConnTask<PgConnError>,
    state: RefCell<ProtocolState>,
}

/// The protocol phase, which decides how the server's messages are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ProtocolPhase {
    /// The login is in progress.
    #[default]
    Starting,
    /// The server answers queries.
    Querying,
    /// A named portal is running. Its rows are read as grants allow, and the end of the query
    /// follows.
    Fetching,
    /// The server streams data, which is read as grants allow.
    Copying,
    /// The server has ended COPY, and the end of its query follows. A server in the middle of a
    /// transaction still sends the rest of it, which is dropped: the next stream repeats it.
    CopyOver,
}

/// What the source allows the reader to take from the socket next: one chunk of at most `most`
/// bytes or one message of at most `largest`, or the next message in order to skip it.
#[derive(Clone, Copy)]
enum ReadGrant {
    Read { most: u32, largest: u32 },
    Skip,
}

#[derive(Default)]
struct ProtocolState {
    phase: ProtocolPhase,
    /// The unanswered queries, including the one that started the copy. Each is given by the phase
    /// in which its result is read.
    unanswered: VecDeque<ProtocolPhase>,
    answered: u64,
    collector: Collector,
    /// The number of notices since the last other event. Those beyond [`MOST_NOTICES`] are dropped.
    notices: usize,
    grant: Option<ReadGrant>,
    unsent: Vec<u8>,
    is_writing: bool,
    /// Whether CopyDone was sent.
    sent_copy_done: bool,
    silence: Option<Duration>,
    /// When the read began that is still waiting for its first byte.
    waiting_since: Option<Instant>,
}

impl ProtocolState {
    /// Whether the server is answering queries, or waiting for one.
    fn takes_queries(&self) -> bool {
        matches!(self.phase, ProtocolPhase::Querying | ProtocolPhase::Fetching)
    }

    /// Enters the phase of the oldest unanswered query.
    fn await_next_result(&mut self) {
        self.phase = self.unanswered.front().copied().unwrap_or(ProtocolPhase::Querying);
    }
}

/// What the reader needs before it can process the next message.
pub(super) enum ReaderNeeds {
    /// More bytes from the socket, to complete a message of this size.
    Bytes(usize),
    /// The source's permission to take more, which is a [`PgCommand::Read`] or a
    /// [`PgCommand::Skip`].
    Grant,
}

impl PgConn {
    /// Starts to connect and to log in. The result arrives as an event.
    pub fn dial(dial: PgConnSpec) -> PgConn {
        let (tls, linger, state) = Default::default();
        let shared = Rc::new(PgConnState { dial, tls, linger, task: ConnTask::new(), state });
        monoio::spawn(run(shared.clone()));
        PgConn { shared }
    }

    /// Performs a command. [`PgCommand::Connect`] is handled by [`PgConn::dial`].
    pub fn command(&self, command: PgCommand) {
        match command {
            PgCommand::Connect { .. } => {}
            PgCommand::Query(sql) => self.query(&sql),
            PgCommand::Read { most, largest, patience } => {
                self.shared.linger.set(patience);
                self.read(most, largest);
            }
            PgCommand::Skip => self.grant(ReadGrant::Skip),
            PgCommand::Write(bytes) => self.write(&bytes),
            PgCommand::Watch(silence) => self.watch(silence),
            PgCommand::Close => self.close(),
        }
    }

    /// See [`PgCommand::Query`].
    pub fn query(&self, sql: &str) {
        let mut state = self.shared.state.borrow_mut();
        if !state.takes_queries() {
            drop(state);
            let why = "a query was issued during COPY or before the login".to_owned();
            return self.shared.fail(PgConnError::Protocol(why));
        }
        state.unanswered.push_back(ProtocolPhase::Querying);
        drop(state);
        self.shared.enqueue(&encode_query(sql));
    }

    /// See [`PgCommand::Read`].
    pub fn read(&self, most: u32, largest: u32) {
        self.grant(ReadGrant::Read { most, largest });
    }

    fn grant(&self, grant: ReadGrant) {
        self.shared.state.borrow_mut().grant = Some(grant);
        self.shared.task.wake();
    }

    /// See [`PgCommand::Write`].
    pub fn write(&self, bytes: &[u8]) {
        let mut state = self.shared.state.borrow_mut();
        let mut phase_of_result = ProtocolPhase::Querying;
        for message in Messages::new(bytes) {
            match message {
                (b'c', _) => state.sent_copy_done = true,
                (b'E', [1..=u8::MAX, ..]) => phase_of_result = ProtocolPhase::Fetching,
                (b'S', _) if state.takes_queries() => {
                    state.unanswered.push_back(phase_of_result);
                    state.await_next_result();
                }
                _ => {}
            }
        }
        drop(state);
        self.shared.enqueue(bytes);
    }

    /// See [`PgCommand::Watch`].
    pub fn watch(&self, silence: Option<Duration>) {
        self.shared.state.borrow_mut().silence = silence;
        self.shared.task.wake();
    }

    /// See [`PgCommand::Close`].
    pub fn close(&self) {
        self.shared.close();
    }
}

async fn run(shared: Rc<PgConnState>) {
    let cause = match login::establish(&shared).await {
        Ok(login::Established { stream, intake, info, loopback_tcp }) => {
            shared.state.borrow_mut().phase = ProtocolPhase::Querying;
            shared.push(PgEvent::Up(Box::new(info)));
            traffic::run(&shared, stream, intake, Coalescer::new(loopback_tcp)).await;
            shared.task.cause().unwrap_or_else(|| PgConnError::Lost("ended without a cause".into()))
        }
        Err(cause) => cause,
    };
    shared.task.set_cause(cause.clone());
    shared.push(PgEvent::Down(cause));
}

impl PgConnState {
    /// Ends the connection with this cause, unless it is already ending for another one.
    pub(super) fn fail(&self, cause: PgConnError) {
        // A second reset could drop the Terminate message that `close` has just sent.
        if !self.task.is_ending() {
            self.task.fail(cause);
        }
    }

    /// The bytes to write, encrypted if TLS is on; empty if there are none.
    pub(super) fn take_output(&self) -> Vec<u8> {
        let plain = std::mem::take(&mut self.state.borrow_mut().unsent);
        self.seal(plain)
    }

    /// Encrypts `plain` if TLS is on.
    pub(super) fn seal(&self, plain: Vec<u8>) -> Vec<u8> {
        let Some(tls) = &mut *self.tls.borrow_mut() else { return plain };
        let mut bytes = Vec::new();
        tls.send(&plain);
        tls.take_output(&mut bytes);
        bytes
    }

    pub(super) fn has_output(&self) -> bool {
        !self.state.borrow().unsent.is_empty()
            || self.tls.borrow().as_ref().is_some_and(Session::has_output)
    }

    pub(super) fn set_writing(&self, is_writing: bool) {
        self.state.borrow_mut().is_writing = is_writing;
    }

    pub(super) fn is_copying(&self) -> bool {
        self.state.borrow().phase == ProtocolPhase::Copying
    }

    /// The number of the query whose rows are read against grants, if there is one.
    pub(super) fn fetching(&self) -> Option<u64> {
        let state = self.state.borrow();
        (state.phase == ProtocolPhase::Fetching).then_some(state.answered)
    }

    pub(super) fn has_grant(&self) -> bool {
        self.state.borrow().grant.is_some()
    }

    /// Records when a read began, or with `None` that it has returned.
    pub(super) fn waits_since(&self, now: Option<Instant>) {
        self.state.borrow_mut().waiting_since = now;
    }

    /// When to check next whether the server has been silent for too long.
    pub(super) fn watch_at(&self) -> Instant {
        self.overdue_at().unwrap_or_else(|| Instant::now() + IDLE_WATCHDOG_SLEEP)
    }

    /// Ends a connection that is silent for too long.
    pub(super) fn handle_timeout(&self, now: Instant) {
        let Some(silence) = self.state.borrow().silence else { return };
        if self.overdue_at().is_some_and(|at| at <= now) {
            self.fail(PgConnError::Silent(silence));
        }
    }

    /// Processes the buffered messages, as far as grants allow.
    pub(super) fn handle_input(&self, intake: &mut Intake) -> Result<ReaderNeeds, PgConnError> {
        loop {
            let (phase, grant) = {
                let state = self.state.borrow();
                (state.phase, state.grant)
            };
            let front = match (phase, grant) {
                (ProtocolPhase::Copying | ProtocolPhase::Fetching, None) => {
                    return Ok(ReaderNeeds::Grant);
                }
                (ProtocolPhase::Copying, Some(ReadGrant::Read { most, largest })) => {
                    intake.chunk(most, largest)
                }
                (ProtocolPhase::Fetching, Some(ReadGrant::Read { most, largest })) => {
                    intake.rows(most, largest)
                }
                (ProtocolPhase::Copying | ProtocolPhase::Fetching, Some(ReadGrant::Skip)) => {
                    intake.skip()
                }
                _ => intake.message(u32::try_from(MOST_ANSWER_BYTES).unwrap_or(u32::MAX)),
            };
            match front.map_err(|error| PgConnError::Protocol(error.to_string()))? {
                Front::Cut(need) => return Ok(ReaderNeeds::Bytes(need)),
                Front::Chunk(bytes) => self.complete_grant(PgEvent::Chunk(bytes)),
                Front::Skipped(size, head) => self.complete_grant(PgEvent::Skipped { size, head }),
                Front::TooLarge(size)
                    if matches!(phase, ProtocolPhase::Copying | ProtocolPhase::Fetching) =>
                {
                    self.complete_grant(PgEvent::TooLarge { size });
                }
                Front::TooLarge(size) => {
                    return Err(PgConnError::Protocol(format!("message of {size} bytes")));
                }
                Front::Message(tag, body) => self.message(phase, tag, &body)?,
            }
        }
    }

    fn complete_grant(&self, event: PgEvent) {
        let mut state = self.state.borrow_mut();
        state.grant = None;
        state.notices = 0;
        drop(state);
        self.push(event);
    }

    fn message(&self, phase: ProtocolPhase, tag: u8, body: &Bytes) -> Result<(), PgConnError> {
        let wire = |error: crate::pg_wire::PgWireError| PgConnError::Protocol(error.to_string());
        match tag {
            b'N' => {
                let notice = Notice::parse(body).map_err(wire)?;
                let mut state = self.state.borrow_mut();
                state.notices += 1;
                let has_room = state.notices <= MOST_NOTICES;
                drop(state);
                if has_room {
                    self.push(PgEvent::Notice(Box::new(notice)));
                }
                return Ok(());
            }
            b'E' => {
                let error = ServerError::parse(body).map_err(wire)?;
                if error.is_fatal() {
                    return Err(PgConnError::Ended(error));
                }
            }
            b'd' if phase == ProtocolPhase::CopyOver => return Ok(()),
            _ => {}
        }
        if phase == ProtocolPhase::Copying && matches!(tag, b'c' | b'E') {
            self.handle_copy_end(tag == b'c');
        }
        let end = self.state.borrow_mut().collector.push(tag, body).map_err(wire)?;
        end.map_or(Ok(()), |end| self.handle_query_end(end))
    }

    /// Handles the end of COPY. If the server ended it with CopyDone, we must answer with our own.
    /// After an error it ignores what we send.
    fn handle_copy_end(&self, got_copy_done: bool) {
        let mut state = self.state.borrow_mut();
        state.phase = ProtocolPhase::CopyOver;
        state.grant = None;
        let must_answer = got_copy_done && !state.sent_copy_done;
        drop(state);
        if must_answer {
            self.enqueue(&replication::copy_done());
        }
    }

    fn handle_query_end(&self, end: QueryEnd) -> Result<(), PgConnError> {
        let mut state = self.state.borrow_mut();
        if state.unanswered.is_empty() {
            return Err(PgConnError::Protocol("a query result without a pending query".into()));
        }
        if end == QueryEnd::CopyBoth {
            state.phase = ProtocolPhase::Copying;
            state.sent_copy_done = false;
            drop(state);
            self.push(PgEvent::CopyStarted);
            return Ok(());
        }
        state.unanswered.pop_front();
        state.answered += 1;
        state.notices = 0;
        if state.phase == ProtocolPhase::Fetching {
            state.grant = None;
        }
        let was_copying = !state.takes_queries();
        state.await_next_result();
        drop(state);
        self.push(match (was_copying, end) {
            (true, QueryEnd::Failed(error)) => PgEvent::CopyEnded(Some(error)),
            (true, _) => PgEvent::CopyEnded(None),
            (false, QueryEnd::Failed(error)) => PgEvent::Answer(Err(error)),
            (false, QueryEnd::Done(rows)) => PgEvent::Answer(Ok(rows)),
            (false, QueryEnd::CopyBoth) => PgEvent::CopyStarted,
        });
        Ok(())
    }

    fn close(&self) {
        if self.task.is_ending() {
            return;
        }
        self.task.set_cause(PgConnError::Closed);
        let mut state = self.state.borrow_mut();
        let can_write = state.phase != ProtocolPhase::Starting && !state.is_writing;
        state.unsent.extend_from_slice(&replication::terminate());
        drop(state);
        if let Some(fd) = self.task.fd() {
            if can_write {
                if let Some(tls) = &mut *self.tls.borrow_mut() {
                    // The close notification follows the Terminate message.
                    tls.send(&std::mem::take(&mut self.state.borrow_mut().unsent));
                    tls.send_close();
                }
                socket::send_now(fd, &self.take_output());
                socket::hang_up(fd);
            } else {
                socket::abort(fd);
            }
        }
        self.task.wake();
    }

    fn enqueue(&self, bytes: &[u8]) {
        let mut state = self.state.borrow_mut();
        state.unsent.extend_from_slice(bytes);
        let is_stuck = state.unsent.len() > MAX_UNSENT_BYTES && state.is_writing;
        drop(state);
        if is_stuck {
            self.fail(PgConnError::Lost("the server does not read what it is sent".into()));
        }
        self.task.wake();
    }

    fn push(&self, event: PgEvent) {
        (self.dial.events)((self.dial.conn, event));
    }

    /// The time at which a server that sends nothing during COPY counts as lost.
    fn overdue_at(&self) -> Option<Instant> {
        let state = self.state.borrow();
        if state.phase != ProtocolPhase::Copying || self.task.is_ending() {
            return None;
        }
        Some(state.waiting_since? + state.silence?)
    }
}
