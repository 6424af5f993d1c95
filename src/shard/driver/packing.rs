//! Reads and writes the blocks of a gateway's link, in the daemon and in the gateway.
//!
//! Each step handles about one block, so it cannot stall its thread. The socket's buffers let the
//! link carry one block while the next is packed or unpacked. A connection holds at most one packed
//! block in each direction, and an idle one only [`AHEAD`] bytes.

use std::cell::Cell;
use std::io;
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use monoio::buf::SliceMut;
use monoio::io::{AsyncReadRent, AsyncWriteRent, AsyncWriteRentExt};
use zeroize::{Zeroize, Zeroizing};

use super::socket;
use crate::gateway::codec::{
    BLOCK_HEADER_LEN, BlockHeader, Direction, MAX_BLOCK_LEN, Packer, UnpackError, Unpacker,
};
use crate::gateway::governor::{EffortGovernor, PackingSample};

/// How far a read goes beyond the current block, so that a small block or the next header comes
/// without a read of its own.
const AHEAD: usize = 4096;
/// The queue of the socket is examined only for this many original bytes or more.
const WORTH_A_SYSTEM_CALL: usize = 16 << 10;
/// Under epoll a write to a socket with room does not give way to the thread's other tasks. A
/// writer therefore pauses for a millisecond after it has packed for this long.
const LONGEST_TURN: Duration = Duration::from_millis(20);

thread_local! {
    static PACKING_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The time that the calling thread has spent packing.
pub(super) fn thread_packing_time() -> Duration {
    PACKING_TIME.get()
}

/// The receiving end of one direction.
pub(super) struct BlockReader {
    unpacker: Unpacker,
    /// Begins with a block's header.
    arrived: Vec<u8>,
    last_packed_len: usize,
    on_arrival: Option<Box<dyn Fn()>>,
}

impl BlockReader {
    pub fn new() -> BlockReader {
        let (unpacker, arrived) = (Unpacker::new(), Vec::new());
        BlockReader { unpacker, arrived, last_packed_len: 0, on_arrival: None }
    }

    /// Has `listener` called after each read that brought bytes.
    pub fn on_arrival(&mut self, listener: impl Fn() + 'static) {
        self.on_arrival = Some(Box::new(listener));
    }

    /// The length that the latest block had on the link.
    pub fn last_packed_len(&self) -> usize {
        self.last_packed_len
    }

    /// The original bytes of the next block, or `None` if the connection ends first. A block that
    /// is damaged, or that announces more than `max_len` bytes, is `InvalidData`.
    pub async fn next(
        &mut self,
        transport: &mut impl AsyncReadRent,
        max_len: impl Fn() -> usize,
    ) -> io::Result<Option<Vec<u8>>> {
        loop {
            let mut wanted = AHEAD;
            if let Some(header) = BlockHeader::parse(&self.arrived).map_err(damaged)? {
                let (len, limit) = (header.original_len(), max_len());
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

/// The sending end of one direction.
pub(super) struct BlockWriter {
    packer: Packer,
    governor: EffortGovernor,
    /// The socket that the blocks go to. Its queue shows whether the link keeps up.
    fd: RawFd,
    started: Instant,
    /// The blocks that are not written yet, and the bytes that the packer has taken for them.
    blocks: Vec<u8>,
    taken: usize,
    /// The time in packing since the last pause.
    turn: Duration,
    /// The next write is a connection's first request, whose credentials must leave no copy.
    is_login: bool,
}

impl BlockWriter {
    pub fn new(direction: Direction, fd: RawFd) -> BlockWriter {
        let (packer, governor) = (Packer::new(direction), EffortGovernor::default());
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

    /// Packs the first [`MAX_BLOCK_LEN`] bytes of `parts`, and returns how many there were.
    pub fn pack<'a>(&mut self, parts: impl Iterator<Item = &'a [u8]>) -> usize {
        if self.is_login {
            // In one piece, the packer holds none of it, and the blocks are not moved as they grow.
            let login = Zeroizing::new(Vec::from_iter(parts).concat());
            self.blocks.reserve(BLOCK_HEADER_LEN + login.len());
            return self.pack_parts([&login[..]].into_iter());
        }
        self.pack_parts(parts)
    }

    fn pack_parts<'a>(&mut self, parts: impl Iterator<Item = &'a [u8]>) -> usize {
        let (began, mut room) = (Instant::now(), MAX_BLOCK_LEN);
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

    /// Whether the start of a frame waits for more bytes.
    pub fn is_holding(&self) -> bool {
        self.packer.held_len() > 0
    }

    /// Packs what is held, without waiting for more.
    pub fn release_held(&mut self) {
        self.packer.flush(self.governor.effort(), &mut self.blocks);
    }

    /// Writes the blocks that are ready, and returns their length.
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
