//! A blocking Postgres client for the benchmarks. It prepares the database, commits transactions at
//! a steady rate, and reads a replication stream. It can read as soon as data arrives, as libpq
//! does, or pause between reads, as the daemon does.
#![allow(clippy::disallowed_methods)] // owns a socket, reads the clock

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use crate::ingest::postgres_cdc::coalesce::{Coalescer, HOST_BUFFER};
use crate::pg_wire::frame::{Messages, prefix};
use crate::pg_wire::query::{Collector, QueryEnd, Rows, encode_query};
use crate::pg_wire::startup::{Startup, StartupConfig, StartupError, Step};
use crate::pg_wire::{PgWireError, ServerError};

/// Buffer space for one read.
const READ: usize = 64 << 10;
/// Largest accepted message; the benchmarks generate smaller ones.
const LARGEST: u32 = 64 << 20;

/// Why a session failed.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("the connection to the benchmark's server failed: {0}")]
    Io(#[from] io::Error),
    #[error("no session with the benchmark's server: {0}")]
    Startup(#[from] StartupError),
    #[error("the benchmark's server: {0}")]
    Wire(#[from] PgWireError),
    #[error("the benchmark's server refused {sql:?}: {error}")]
    Refused { sql: String, error: ServerError },
    #[error("the benchmark's server answered {sql:?} with {seen}")]
    Odd { sql: String, seen: &'static str },
}

impl SessionError {
    /// The read timeout of [`SqlSession::wait_at_most`] expired.
    pub fn is_timeout(&self) -> bool {
        let quiet = [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut];
        matches!(self, SessionError::Io(error) if quiet.contains(&error.kind()))
    }
}

/// An open session.
#[derive(Debug)]
pub struct SqlSession {
    socket: TcpStream,
    buffer: Vec<u8>,
    /// The bytes that were read but not yet consumed.
    unread: std::ops::Range<usize>,
    /// Present if reads are paced; holds the start of the session.
    paced: Option<(Coalescer, Instant)>,
}

impl SqlSession {
    /// Connects and logs in.
    pub fn connect(address: SocketAddr, config: StartupConfig) -> Result<SqlSession, SessionError> {
        SqlSession::log_in(TcpStream::connect(address)?, config, None)
    }

    /// Like [`SqlSession::connect`], for a reader that pauses between reads as the daemon does.
    pub fn connect_paced(
        address: SocketAddr,
        config: StartupConfig,
    ) -> Result<SqlSession, SessionError> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_recv_buffer_size(HOST_BUFFER)?;
        socket.connect(&address.into())?;
        SqlSession::log_in(socket.into(), config, Some((Coalescer::new(true), Instant::now())))
    }

    fn log_in(
        socket: TcpStream,
        config: StartupConfig,
        paced: Option<(Coalescer, Instant)>,
    ) -> Result<SqlSession, SessionError> {
        socket.set_nodelay(true)?;
        let mut session = SqlSession { socket, buffer: vec![0; READ], unread: 0..0, paced };
        let mut startup = Startup::new(config);
        let mut step = startup.begin();
        loop {
            match step {
                Step::Send(bytes) => session.send(&bytes)?,
                Step::Ready(_) => return Ok(session),
                Step::Continue => {}
                // These steps occur only with TLS.
                Step::StartTls | Step::Reconnect { .. } => {
                    return Err(io::Error::from(io::ErrorKind::ConnectionAborted).into());
                }
            }
            step = session.next(|tag, body| Ok(Some(startup.message(tag, body)?)))?;
        }
    }

    /// Runs a statement.
    pub fn query(&mut self, sql: &str) -> Result<Vec<Rows>, SessionError> {
        match self.ask(sql)? {
            QueryEnd::Done(rows) => Ok(rows),
            QueryEnd::Failed(error) => Err(SessionError::Refused { sql: brief(sql), error }),
            QueryEnd::CopyBoth => Err(SessionError::Odd { sql: brief(sql), seen: "a copy" }),
        }
    }

    /// The only value of its only row.
    pub fn value(&mut self, sql: &str) -> Result<String, SessionError> {
        let rows = self.query(sql)?;
        let value = rows.first().and_then(|rows| rows.rows.first()?.first()?.clone());
        value.ok_or_else(|| SessionError::Odd { sql: brief(sql), seen: "no value" })
    }

    /// Starts a stream of changes.
    pub fn stream(&mut self, sql: &str) -> Result<(), SessionError> {
        match self.ask(sql)? {
            QueryEnd::CopyBoth => Ok(()),
            QueryEnd::Done(_) => Err(SessionError::Odd { sql: brief(sql), seen: "no copy" }),
            QueryEnd::Failed(error) => Err(SessionError::Refused { sql: brief(sql), error }),
        }
    }

    /// How long [`SqlSession::next`] waits for bytes before it fails with `TimedOut`.
    pub fn wait_at_most(&self, limit: Duration) -> Result<(), SessionError> {
        Ok(self.socket.set_read_timeout(Some(limit))?)
    }

    /// See [`Coalescer::set_patience`].
    pub fn set_patience(&mut self, patience: Duration) {
        if let Some((coalescer, _)) = &mut self.paced {
            coalescer.set_patience(patience);
        }
    }

    /// Writes whole messages.
    pub fn send(&mut self, bytes: &[u8]) -> Result<(), SessionError> {
        Ok(self.socket.write_all(bytes)?)
    }

    /// Passes messages to `take` until it returns a value.
    pub fn next<T>(
        &mut self,
        mut take: impl FnMut(u8, &[u8]) -> Result<Option<T>, SessionError>,
    ) -> Result<T, SessionError> {
        loop {
            let run = self.buffer.get(self.unread.clone()).unwrap_or_default();
            let whole = prefix(run, LARGEST)?.complete;
            let mut messages = Messages::new(run.get(..whole).unwrap_or_default());
            while let Some((tag, body)) = messages.next() {
                let result = take(tag, body)?;
                if result.is_some() || messages.rest().is_empty() {
                    self.unread.start += whole - messages.rest().len();
                }
                if let Some(result) = result {
                    return Ok(result);
                }
            }
            self.read()?;
        }
    }

    fn ask(&mut self, sql: &str) -> Result<QueryEnd, SessionError> {
        self.send(&encode_query(sql))?;
        let mut collector = Collector::new();
        self.next(|tag, body| Ok(collector.push(tag, body)?))
    }

    /// One read from the socket.
    fn read(&mut self) -> io::Result<()> {
        self.buffer.copy_within(self.unread.clone(), 0);
        self.unread = 0..self.unread.len();
        if self.buffer.len() < self.unread.end + READ {
            self.buffer.resize(self.unread.end + READ, 0);
        }
        let room = self.buffer.get_mut(self.unread.end..).unwrap_or_default();
        match self.socket.read(room)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            read => {
                self.unread.end += read;
                if let Some((coalescer, begun)) = &mut self.paced
                    && let Some(pause) = coalescer.after_read(begun.elapsed(), read, false)
                {
                    std::thread::sleep(pause);
                }
                Ok(())
            }
        }
    }
}

/// The beginning of a statement, for errors.
fn brief(sql: &str) -> String {
    sql.chars().take(120).collect()
}
