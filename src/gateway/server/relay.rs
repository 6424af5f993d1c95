//! Forwards the data of an open connection through a gateway. It unpacks the daemon's requests for
//! the node, and packs the node's replies for the daemon.
//!
//! After a timeout, a mirror waits for `settle`, reads the destination's end offset, and resends
//! what is missing. If the gateway delivered the old request after that, the messages would be
//! duplicated. A daemon abandons its requests by resetting its socket, but the bytes that arrived
//! before the reset stay readable at the gateway. The gateway therefore checks the daemon's socket
//! immediately before every write to the node.

use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use monoio::BufResult;
use monoio::buf::{IoBuf, IoVecBuf};
use monoio::io::{AsyncReadRent, AsyncWriteRent, AsyncWriteRentExt};
use monoio::net::TcpStream;

use super::STALL;
use super::connection::Connection;
use super::opening::Opened;
use crate::gateway::codec::{Direction, Format, MAX_BLOCK_LEN};
use crate::gateway::counters::ResetCause;
use crate::gateway::packing::{BlockReader, BlockWriter};
use crate::net::socket::{self, with_socket};
use crate::net::transport::{Transport, bytes_of};

/// The size of the read buffer between replies. An idle connection keeps only this small buffer,
/// and a larger one is allocated while a long reply arrives.
const IDLE_BUFFER: usize = 8 << 10;
/// The start of a reply waits at most this long for enough data to fill its block, and is then sent
/// anyway. The daemon would otherwise mistake a slow node for one that does not answer.
const MAX_HOLD: Duration = Duration::from_millis(100);

/// Forwards data in both directions until the connection ends, and then closes both sockets.
pub(super) async fn run(connection: &Connection, opened: Opened) {
    let Opened { daemon, mut node, node_index, format } = opened;
    let to_node = node.writing_through(CheckedWriter { connection });
    let running = daemon.run(
        &connection.daemon,
        async |from_daemon| {
            if let Err(error) = forward_requests(connection, node_index, from_daemon, to_node).await
            {
                connection.reset_after_link_error(&error);
            }
            connection.reset();
        },
        async |to_daemon| {
            match forward_replies(connection, node_index, format, &mut node, to_daemon).await {
                Ok(()) => connection.close(),
                // The gateway itself has closed the node's socket. The daemon may still be reading
                // the last replies, so its socket must not be reset.
                Err(_) if connection.node.is_ending() => {}
                Err(error) => connection.reset_after_link_error(&error),
            }
        },
        std::future::pending(),
    );
    running.await;
    node.close(&connection.node);
}

/// Unpacks the daemon's requests and writes them to the node, until the daemon's socket ends or an
/// error occurs.
async fn forward_requests(
    connection: &Connection,
    node_index: usize,
    mut daemon: impl AsyncReadRent,
    mut node: Transport<CheckedWriter<'_>>,
) -> io::Result<()> {
    let Connection { shard, gate, .. } = connection;
    let mut blocks = BlockReader::new();
    let mut is_node_open = true;
    while let Some(mut bytes) = blocks.next(&mut daemon, || gate.borrow().max_block_len()).await? {
        if connection.daemon.is_ending() {
            break;
        }
        shard.counters().requests.packed.add(blocks.last_packed_len());
        shard.counters().requests.original.add(bytes.len());
        let admitted = gate.borrow_mut().admit(&bytes, shard.is_stopping());
        bytes.truncate(admitted.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?);
        if is_node_open && let Err(error) = node.write_all(bytes).await.0 {
            // If the node has closed the connection, it may have sent the reason first. That is not
            // treated as an error, so that `forward_replies` can still deliver the reason.
            let has_ended = connection.node.fd().is_some_and(socket::has_ended);
            if !has_ended || error.kind() == io::ErrorKind::TimedOut {
                reset_after_node_error(connection, node_index, &error);
                break;
            }
            is_node_open = false;
        }
    }
    Ok(())
}

/// Packs the node's replies and writes them to the daemon. Returns `Ok` once the node has closed
/// its socket and everything that it sent has been written.
async fn forward_replies(
    connection: &Connection,
    node_index: usize,
    format: Format,
    node: &mut Transport,
    mut daemon: impl AsyncWriteRent,
) -> io::Result<()> {
    let counters = &connection.shard.counters().replies;
    let fd = connection.daemon.fd().ok_or(io::ErrorKind::NotConnected)?;
    let mut blocks = BlockWriter::new(Direction::Replies, format, fd);
    let mut buffer = Vec::new();
    let mut release_at = None;
    loop {
        let is_long = connection.gate.borrow().is_within_reply();
        let size = if is_long { MAX_BLOCK_LEN } else { IDLE_BUFFER };
        if buffer.capacity() != size {
            buffer = Vec::with_capacity(size);
        }
        buffer.clear();
        let mut reading = pin!(node.read(buffer));
        let mut outcome = None;
        if blocks.is_holding() {
            let at = *release_at.get_or_insert_with(|| Instant::now() + MAX_HOLD);
            outcome = monoio::time::timeout_at(at.into(), &mut reading).await.ok();
            if outcome.is_none() {
                blocks.release_held();
                release_at = None;
                // The read from the node is still in flight and must not be dropped. A failed write
                // therefore resets the connection, which makes that read fail too.
                match blocks.write_to(&mut daemon).await {
                    Ok(len) => _ = counters.packed.add(len),
                    Err(error) => connection.reset_after_link_error(&error),
                }
            }
        }
        let (read, filled) = match outcome {
            Some(outcome) => outcome,
            None => reading.await,
        };
        buffer = filled;
        if !matches!(read, Ok(1..)) && !connection.node.is_ending() {
            if connection.gate.borrow().is_logging_in() {
                connection.shard.common.has_dropped_login[node_index]
                    .store(true, Ordering::Relaxed);
            }
            if let Err(error) = &read {
                reset_after_node_error(connection, node_index, error);
            }
        }
        let len = read?;
        connection.observe_replies(&buffer[..len]);
        counters.original.add(blocks.pack([&buffer[..len]].into_iter()));
        if len == 0 {
            blocks.release_held();
        }
        connection.is_writing_replies.set(true);
        let written = blocks.write_to(&mut daemon).await?;
        connection.is_writing_replies.set(false);
        counters.packed.add(written);
        release_at = release_at.filter(|_| written == 0);
        if len == 0 {
            return Ok(());
        }
    }
}

fn reset_after_node_error(connection: &Connection, node_index: usize, error: &io::Error) {
    let node = &connection.shard.options().nodes[node_index];
    let why = match error.kind() {
        io::ErrorKind::TimedOut => format!("{node} has not taken a request within {STALL:?}"),
        _ => format!("the connection to {node} has failed: {error}"),
    };
    connection.reset_for(ResetCause::NodeFailed, &why);
}

/// Writes to the node's socket, but only after checking that the daemon has not abandoned the
/// connection.
///
/// It writes with a direct system call instead of io_uring. A write that is submitted to the ring
/// would start only after the thread's other tasks have run, and the daemon could give up between
/// the check and the write.
struct CheckedWriter<'a> {
    connection: &'a Connection,
}

impl CheckedWriter<'_> {
    async fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        const FLAGS: libc::c_int = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        let connection = self.connection;
        let fd = connection.node.fd().ok_or(io::ErrorKind::NotConnected)?;
        while connection.confirm_daemon_waits() {
            match with_socket(fd, |socket| socket.send_with_flags(bytes, FLAGS)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return sent,
            }
            // `forward_replies` has borrowed the node's socket for reading, so this waits on a
            // duplicate of the file descriptor until the socket is writable.
            let twin = TcpStream::from_std(with_socket(fd, |socket| socket.try_clone())?.into())?;
            connection.is_waiting_for_node.set(true);
            let waited = twin.writable(false).await;
            connection.is_waiting_for_node.set(false);
            socket::close(twin);
            waited?;
        }
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

impl AsyncWriteRent for CheckedWriter<'_> {
    async fn write<T: IoBuf>(&mut self, buffer: T) -> BufResult<usize, T> {
        (self.send(bytes_of(&buffer)).await, buffer)
    }

    async fn writev<T: IoVecBuf>(&mut self, buffers: T) -> BufResult<usize, T> {
        (Err(io::ErrorKind::Unsupported.into()), buffers)
    }

    async fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn shutdown(&mut self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
