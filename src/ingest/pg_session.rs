//! What the sources that read Postgres have in common: the state of a session, and a read buffer
//! that is filled only as far as the feed grants memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::io::{Action, SourceCtx};
use super::pg_io::{PgCommand, PgConnId};
use super::source::{Input, MAX_INPUT, Oversized};
use crate::config::PostgresPlan;
use crate::pg_wire::startup::ServerInfo;
use crate::time::Millis;

/// Bytes of an ordinary read. A larger message is announced first.
pub(super) const READ_BYTES: u32 = 256 * 1024;

pub(crate) enum State {
    Down,
    Dialling,
    Up(Box<ServerInfo>),
    Closing,
}

/// One session. `P` says what a query is for.
pub(crate) struct Session<P> {
    pub conn: PgConnId,
    pub state: State,
    /// Queries without an answer, oldest first.
    queries: VecDeque<P>,
}

impl<P: PartialEq> Session<P> {
    pub fn new(conn: PgConnId) -> Session<P> {
        Session { conn, state: State::Down, queries: VecDeque::new() }
    }

    pub fn command(&self, cx: &mut SourceCtx<'_>, command: PgCommand) {
        cx.request(Action::Pg(self.conn, command));
    }

    pub fn query(&mut self, cx: &mut SourceCtx<'_>, purpose: P, sql: String) {
        self.queries.push_back(purpose);
        self.command(cx, PgCommand::Query(sql));
    }

    /// Sends the messages of an extended query, which end with one Sync.
    pub fn extended_query(&mut self, cx: &mut SourceCtx<'_>, purpose: P, messages: Vec<u8>) {
        self.queries.push_back(purpose);
        self.command(cx, PgCommand::Write(messages));
    }

    /// Sends the query unless the session is down or the query is outstanding.
    pub fn query_once(&mut self, cx: &mut SourceCtx<'_>, purpose: P, sql: String) {
        if self.is_up() && !self.queries.contains(&purpose) {
            self.query(cx, purpose, sql);
        }
    }

    /// The purpose of the oldest query without an answer.
    pub fn outstanding(&self) -> Option<&P> {
        self.queries.front()
    }

    /// The purposes of all queries without an answer, oldest first.
    pub fn unanswered(&self) -> impl ExactSizeIterator<Item = &P> {
        self.queries.iter()
    }

    /// The purpose of the query that was just answered.
    pub fn answered(&mut self) -> Option<P> {
        self.queries.pop_front()
    }

    pub fn handle_up(&mut self, server: Box<ServerInfo>) {
        self.state = State::Up(server);
    }

    pub fn handle_down(&mut self) {
        self.state = State::Down;
        self.queries.clear();
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closing | State::Down)
    }

    pub fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_))
    }

    /// Connects if the session is down.
    pub fn dial(&mut self, cx: &mut SourceCtx<'_>, login: &Arc<PostgresPlan>, replication: bool) {
        if matches!(self.state, State::Down) {
            self.state = State::Dialling;
            let command = PgCommand::Connect { plan: login.clone(), replication };
            cx.request(Action::Pg(self.conn, command));
        }
    }

    pub fn close(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.is_closed() {
            self.state = State::Closing;
            self.command(cx, PgCommand::Close);
        }
    }
}

/// The input of a session: one read at a time, and the next only when the last is appended.
#[derive(Default)]
pub(super) struct ReadBuffer {
    /// Bytes that the read in progress may bring.
    reading: Option<u64>,
    chunk: Option<Bytes>,
    oversized: Oversized,
}

impl ReadBuffer {
    pub fn input(&self, may_read: bool) -> Input {
        let is_busy = self.reading.is_some() || self.chunk.is_some();
        Input {
            uses_credits: true,
            held: self.chunk.as_ref().map_or(0, Bytes::len) as u64,
            wanted: (may_read && !is_busy).then(|| self.next_read()),
            reading: self.reading,
            oversized: self.oversized,
            ..Input::default()
        }
    }

    /// Starts the read whose bytes the feed has reserved.
    pub fn handle_credit(&mut self, patience: Duration) -> PgCommand {
        self.reading = Some(self.next_read());
        match u32::try_from(self.next_read()) {
            Ok(0) | Err(_) => PgCommand::Skip,
            Ok(largest) => PgCommand::Read { most: READ_BYTES, largest, patience },
        }
    }

    /// Bytes of the next read; 0 if the next message fits no Iggy frame and is skipped.
    fn next_read(&self) -> u64 {
        match self.oversized {
            Oversized::Announced { size, .. } if u64::from(size) > MAX_INPUT => 0,
            Oversized::Announced { size, .. } => size.max(READ_BYTES).into(),
            _ => READ_BYTES.into(),
        }
    }

    pub fn handle_chunk(&mut self, chunk: Bytes) {
        if self.oversized != Oversized::None {
            self.oversized = Oversized::Received(chunk.len() as u64);
        }
        self.reading = None;
        self.chunk = Some(chunk);
    }

    pub fn handle_too_large(&mut self, now: Millis, size: u32) {
        self.reading = None;
        self.oversized = Oversized::Announced { size, since: now };
    }

    /// The chunk to append, unless the batch `is_blocked`.
    pub fn take(&mut self, is_blocked: bool) -> Option<Bytes> {
        let chunk = self.chunk.take_if(|_| !is_blocked)?;
        self.oversized = Oversized::None;
        Some(chunk)
    }

    /// No read is in progress.
    pub fn is_waiting(&self) -> bool {
        self.reading.is_none()
    }

    /// Frees the input. The next credit still has to cover a message that was announced.
    pub fn discard(&mut self) {
        let oversized = match self.oversized {
            announced @ Oversized::Announced { .. } => announced,
            _ => Oversized::None,
        };
        *self = ReadBuffer { oversized, ..ReadBuffer::default() };
    }

    /// Keeps the unread `rest` of a chunk.
    pub fn put_back(&mut self, rest: Bytes) {
        if !rest.is_empty() {
            self.chunk = Some(rest);
        }
    }
}
