//! Reads and writes compressed blocks on the connection between a daemon and a gateway. Both ends
//! use this code, and `gateway::codec` defines the format.
//!
//! Each call packs or unpacks about one block, so a large request cannot stall the thread. The link
//! stays busy meanwhile, because the socket's buffers carry one block while the next is processed.
//! A connection buffers at most one packed block in each direction, and an idle connection only
//! [`AHEAD`] bytes. The codec's history comes on top of that.

#![allow(clippy::disallowed_methods, reason = "the time of compressing is measured")]

use std::cell::Cell;
use std::io;
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use monoio::buf::SliceMut;
use monoio::io::{AsyncReadRent, AsyncWriteRent, AsyncWriteRentExt};
use zeroize::{Zeroize, Zeroizing};

use crate::gateway::codec::{
    BLOCK_HEADER_LEN, BlockHeader, Direction, Format, MAX_BLOCK_LEN, Packer, UnpackError, Unpacker,
};
use crate::gateway::governor::{EffortGovernor, PackingSample};
use crate::net::socket;

/// How many bytes a read requests beyond the end of the current block. The next header, or a small
/// block, then arrives without another system call.
const AHEAD: usize = 4096;
/// Asking the kernel whether the socket has unsent bytes costs a system call, so a writer asks only
/// when it writes at least this much uncompressed data.
const WORTH_A_SYSTEM_CALL: usize = 16 << 10;
/// The parts of a write of at most this size are joined before they are packed, so that a burst of
/// small requests shares one block. A larger write is not worth the copy.
const MAX_JOINED_LEN: usize = 64 << 10;
/// Under epoll, a write to a socket that has room completes without yielding, so a busy writer
/// could starve the thread's other tasks. A writer therefore sleeps for a millisecond each time it
/// has spent this long packing.
const LONGEST_TURN: Duration = Duration::from_millis(20);

thread_local! {
    static PACKING_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The total time that the calling thread has spent packing, for all of its connections.
pub(crate) fn thread_packing_time() -> Duration {
    PACKING_TIME.get()
}

/// Reads blocks from a connection and unpacks them.
pub(crate) struct BlockReader {
    unpacker: Unpacker,
    /// The bytes that have been received but not unpacked yet. They always start at a block's
    /// header.
    arrived: Vec<u8>,
    last_packed_len: usize,
    on_arrival: Option<Box<dyn Fn()>>,
}

impl BlockReader {
    pub fn new() -> BlockReader {
        let unpacker = Unpacker::new();
        let arrived = Vec::new();
        BlockReader { unpacker, arrived, last_packed_len: 0, on_arrival: None }
    }

    /// Registers `listener`, which is called after each read that returns data, even if the block
    /// is still incomplete.
    pub fn on_arrival(&mut self, listener: impl Fn() + 'static) {
        self.on_arrival = Some(Box::new(listener));
    }

    /// The size that the most recently returned block had on the wire, including its header.
    pub fn last_packed_len(&self) -> usize {
        self.last_packed_len
    }

    /// Reads the next block and returns its original bytes, or `None` if the connection ends first.
    /// Fails with `InvalidData` if the block is damaged, or if it announces more than `max_len()`
    /// original bytes.
    pub async fn next(
        &mut self,
        transport: &mut impl AsyncReadRent,
        max_len: impl Fn() -> usize,
    ) -> io::Result<Option<Vec<u8>>> {
        loop {
            let mut wanted = AHEAD;
            if let Some(header) = BlockHeader::parse(&self.arrived).map_err(damaged)? {
                let len = header.original_len();
                let limit = max_len();
                if len > limit {
                    let why = format!("a block announces {len} bytes, expected at most {limit}");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, why));
                }
                let mut original = Vec::new();
                let unpacked = self.unpacker.unpack_next(&self.arrived, &mut original);
                if let Some(end) = unpacked.map_err(damaged)? {
                    self.arrived.drain(..end);
                    self.last_packed_len = end;
                    return Ok(Some(original));
                }
                wanted += BLOCK_HEADER_LEN + header.packed_len();
            } else {
                self.arrived.shrink_to(AHEAD);
            }
            let mut buffer = std::mem::take(&mut self.arrived);
            let filled = buffer.len();
            buffer.reserve_exact(wanted - filled);
            let (read, slice) = transport.read(SliceMut::new(buffer, filled, wanted)).await;
            self.arrived = slice.into_inner();
            if read? == 0 {
                return Ok(None);
            }
            self.on_arrival.iter().for_each(|listener| listener());
        }
    }
}

fn damaged(error: UnpackError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("on the gateway's link, {error}"))
}

/// Packs outgoing bytes into blocks and writes them to a connection, at an effort that it adapts to
/// the link.
pub(crate) struct BlockWriter {
    packer: Packer,
    governor: EffortGovernor,
    /// The socket to which the blocks are written. Unsent bytes in its queue show that the link is
    /// the bottleneck.
    fd: RawFd,
    started: Instant,
    /// `blocks` holds the blocks that have not been written yet. `taken` counts the original bytes
    /// that are in those blocks or still buffered in the packer.
    blocks: Vec<u8>,
    taken: usize,
    /// The time spent packing since the writer last slept to let other tasks run.
    turn: Duration,
    /// Whether the next write is the connection's first request. That is the login, so every buffer
    /// that holds a copy of it must be wiped.
    is_login: bool,
}

impl BlockWriter {
    pub fn new(direction: Direction, format: Format, fd: RawFd) -> BlockWriter {
        let packer = Packer::new(direction, format);
        let governor = EffortGovernor::default();
        BlockWriter {
            packer,
            governor,
            fd,
            started: Instant::now(),
            blocks: Vec::new(),
            taken: 0,
            turn: Duration::ZERO,
            is_login: direction == Direction::Requests,
        }
    }

    /// Packs up to [`MAX_BLOCK_LEN`] bytes from the start of `parts`, and returns how many it took.
    pub fn pack<'a>(&mut self, parts: impl Iterator<Item = &'a [u8]>) -> usize {
        let parts = Vec::from_iter(parts);
        if self.is_login {
            // The credentials must leave no copy in freed memory. The packer buffers nothing if it
            // gets the frame in one piece, and reserving space keeps `blocks` from being
            // reallocated.
            let login = Zeroizing::new(parts.concat());
            self.blocks.reserve(BLOCK_HEADER_LEN + login.len());
            return self.pack_parts(&[&login[..]]);
        }
        if parts.len() > 1 && parts.iter().map(|part| part.len()).sum::<usize>() <= MAX_JOINED_LEN {
            return self.pack_parts(&[&parts.concat()[..]]);
        }
        self.pack_parts(&parts)
    }

    fn pack_parts(&mut self, parts: &[&[u8]]) -> usize {
        let began = Instant::now();
        let mut room = MAX_BLOCK_LEN;
        for part in parts {
            let len = part.len().min(room);
            self.packer.pack(&part[..len], self.governor.effort(), &mut self.blocks);
            room -= len;
            if room == 0 {
                break;
            }
        }
        let spent = began.elapsed();
        PACKING_TIME.set(PACKING_TIME.get() + spent);
        self.turn += spent;
        self.taken += MAX_BLOCK_LEN - room;
        MAX_BLOCK_LEN - room
    }

    /// Whether the packer has buffered the start of a frame, and waits for more of it.
    pub fn is_holding(&self) -> bool {
        self.packer.held_len() > 0
    }

    /// Packs the buffered start of a frame into a block, without waiting for the rest.
    pub fn release_held(&mut self) {
        self.packer.flush(self.governor.effort(), &mut self.blocks);
    }

    /// Writes the finished blocks to `transport`, and returns their total size in bytes.
    pub async fn write_to(&mut self, transport: &mut impl AsyncWriteRent) -> io::Result<usize> {
        if self.blocks.is_empty() {
            return Ok(0);
        }
        let original_bytes = self.taken - self.packer.held_len();
        self.taken -= original_bytes;
        self.governor.record(PackingSample {
            now: self.started.elapsed(),
            thread_packing_time: thread_packing_time(),
            original_bytes,
            packed_bytes: self.blocks.len(),
            is_link_behind: original_bytes >= WORTH_A_SYSTEM_CALL
                && socket::has_unsent_bytes(self.fd),
        });
        let (written, mut blocks) = transport.write_all(std::mem::take(&mut self.blocks)).await;
        if std::mem::take(&mut self.is_login) {
            blocks.zeroize();
        }
        if self.turn >= LONGEST_TURN && monoio::utils::is_legacy() {
            self.turn = Duration::ZERO;
            monoio::time::sleep(Duration::from_millis(1)).await;
        }
        written
    }
}
