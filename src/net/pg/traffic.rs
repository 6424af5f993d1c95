//! The reader and the writer of an established Postgres connection ([`duplex`]).
//!
//! During COPY the reader may pause between reads so that small packets accumulate ([`Coalescer`]).
//! It also pauses within a long query result, which the server sends in packets of 8 KiB.
//! The pause begins when a chunk is handed on, so it overlaps with the work on that chunk.

use std::cell::RefCell;
use std::time::Instant;

use monoio::buf::SliceMut;
use monoio::io::{AsyncReadRent, AsyncWriteRent, AsyncWriteRentExt};
use monoio::net::TcpStream;

use super::conn::{PgConnState, ReaderNeeds};
use super::intake::{BUFFER, Intake, LEAST_ROOM};
use crate::ingest::pg_io::PgConnError;
use crate::ingest::postgres_cdc::coalesce::{Coalescer, PAUSE};
use crate::net::duplex;
use crate::net::tls::{Session, TlsError};

/// Once a query result has this many bytes, the reader pauses between reads. Short results get no
/// pauses, because the last pause would delay the next query.
const LARGE_QUERY_RESULT_BYTES: usize = 1 << 20;

/// Runs the connection to its end and closes the socket.
pub(super) async fn run(
    shared: &PgConnState,
    stream: TcpStream,
    intake: Intake,
    coalescer: Coalescer,
) {
    duplex::run(
        &shared.task,
        stream,
        async |reading| read_all(shared, reading, intake, coalescer).await,
        async |writing| write_all(shared, writing).await,
        duplex::watch(|| shared.watch_at(), |now| shared.handle_timeout(now)),
    )
    .await;
}

/// Why a read failed.
pub(super) enum ReadError {
    /// The connection ended, for the given reason.
    Lost(String),
    /// The TLS session ended.
    Tls(TlsError),
}

/// The reading side of a connection.
pub(super) struct SocketReader<'a, R> {
    /// The reading half of the socket.
    pub(super) stream: &'a mut R,
    /// The received bytes that are not consumed yet.
    pub(super) receive_buffer: Intake,
    /// The buffer for encrypted input.
    ciphertext: Vec<u8>,
}

impl<'a, R: AsyncReadRent> SocketReader<'a, R> {
    pub(super) fn new(stream: &'a mut R, intake: Intake) -> SocketReader<'a, R> {
        SocketReader { stream, receive_buffer: intake, ciphertext: Vec::new() }
    }

    /// Reads once, decrypts if TLS is on, and returns the byte count at the socket.
    pub(super) async fn read(
        &mut self,
        tls: &RefCell<Option<Session>>,
        need: usize,
    ) -> Result<usize, ReadError> {
        let lost = |error: std::io::Error| ReadError::Lost(error.to_string());
        let closed = || ReadError::Lost("the server closed the connection".into());
        if tls.borrow().is_none() {
            let buffer = self.receive_buffer.lend(need);
            let filled = buffer.len();
            let capacity = buffer.capacity();
            let (read, slice) = self.stream.read(SliceMut::new(buffer, filled, capacity)).await;
            self.receive_buffer.put_back(slice.into_inner());
            return match read.map_err(lost)? {
                0 => Err(closed()),
                bytes => Ok(bytes),
            };
        }
        let mut ciphertext = std::mem::take(&mut self.ciphertext);
        ciphertext.clear();
        ciphertext.reserve_exact(BUFFER);
        let (read, ciphertext) = self.stream.read(ciphertext).await;
        self.ciphertext = ciphertext;
        let bytes = read.map_err(lost)?;
        if bytes == 0 {
            return Err(closed());
        }
        let goes_on = match &mut *tls.borrow_mut() {
            Some(tls) => tls
                .receive(&self.ciphertext, |chunk| self.receive_buffer.append(chunk, need))
                .map_err(ReadError::Tls)?,
            None => true,
        };
        // If the server has closed the TLS session, first process the data that arrived before
        // that. The next read reports the close.
        if goes_on || !self.receive_buffer.is_empty() { Ok(bytes) } else { Err(closed()) }
    }
}

async fn read_all(
    shared: &PgConnState,
    stream: &mut impl AsyncReadRent,
    intake: Intake,
    mut coalescer: Coalescer,
) {
    let mut source = SocketReader::new(stream, intake);
    let mut pause_until: Option<Instant> = None;
    let begun = Instant::now();
    // The query whose rows are arriving, and their bytes so far.
    let mut result = (0, 0);
    while !shared.task.is_ending() {
        let outcome = match shared.handle_input(&mut source.receive_buffer) {
            Ok(ReaderNeeds::Grant) => {
                duplex::until(|| shared.has_grant() || shared.task.is_ending()).await;
                Ok(0)
            }
            Ok(ReaderNeeds::Bytes(need)) => {
                if let Some(until) = pause_until.take() {
                    monoio::time::sleep_until(until.into()).await;
                }
                let asked_at = Instant::now();
                shared.waits_since(Some(asked_at));
                let outcome = source.read(&shared.tls, need).await.map_err(|error| match error {
                    ReadError::Lost(why) => PgConnError::Lost(why),
                    ReadError::Tls(error) => PgConnError::Lost(error.why),
                });
                shared.waits_since(None);
                if let (Ok(bytes), true) = (&outcome, shared.is_copying()) {
                    let now = Instant::now();
                    let filled = source.receive_buffer.is_filled();
                    coalescer.set_patience(shared.linger.get());
                    let pause = coalescer.after_read(now - begun, *bytes, filled);
                    pause_until = pause.map(|pause| now + pause);
                }
                if let (Ok(bytes), Some(query)) = (&outcome, shared.fetching()) {
                    result = (query, bytes + if result.0 == query { result.1 } else { 0 });
                    let is_drained = *bytes < LEAST_ROOM && result.1 >= LARGE_QUERY_RESULT_BYTES;
                    pause_until = is_drained.then(|| Instant::now() + PAUSE);
                }
                outcome
            }
            Err(cause) => Err(cause),
        };
        if let Err(cause) = outcome {
            shared.fail(cause);
        }
    }
}

async fn write_all(shared: &PgConnState, stream: &mut impl AsyncWriteRent) {
    while !shared.task.is_ending() {
        let bytes = shared.take_output();
        if bytes.is_empty() {
            duplex::until(|| shared.has_output() || shared.task.is_ending()).await;
            continue;
        }
        shared.set_writing(true);
        let (written, _) = stream.write_all(bytes).await;
        shared.set_writing(false);
        if let Err(error) = written {
            shared.fail(PgConnError::Lost(error.to_string()));
        }
    }
}
