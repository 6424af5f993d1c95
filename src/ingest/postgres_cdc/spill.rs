//! Buffers the transactions that Postgres streams before their commit, using bounded memory.
//!
//! The messages of each transaction form a byte stream, `( length:4 | message ) *`. Full chunks go
//! to a file, and the rest stays in memory. Integers are little endian:
//!
//! ```text
//! chunk, CHUNK bytes, number n at n × CHUNK
//! magic:4 | xid:4 | n:8 | length:4 | zero:4 | XXH3-64 of the 24 bytes before and the body:8
//! body, `length` bytes of the stream | zeros
//! ```
//!
//! Messages of aborted sub-transactions are left out when the stream is read back. The checksum
//! guards against a disk that returns wrong data. Crashes need no protection, because no file
//! outlives its connection.

use hashbrown::HashMap;
use twox_hash::XxHash3_64;

use super::subtransactions::{MAX_RUNS, Subtransactions};
use crate::ingest::postgres::row::Spill;
use crate::pg_wire::Lsn;

/// Bytes of a chunk, a multiple of every block size.
pub const CHUNK: usize = 256 * 1024;
/// Bytes of its header.
pub const CHUNK_HEADER: usize = 32;
/// Open transactions at most (I5).
pub const MAX_OPEN: usize = 4_096;

const BODY: usize = CHUNK - CHUNK_HEADER;
/// A message of this size starts its own chunk, and is never copied to make room.
const LARGE: usize = 16 * CHUNK;
const MAGIC: [u8; 4] = *b"TGSP";

/// Why a transaction cannot be kept or read back.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpillError {
    /// Too many transactions are open.
    #[error(
        "{MAX_OPEN} large transactions are open at once, no more can be kept; set \
         streaming = \"off\", the server then keeps them"
    )]
    TooManyOpen,
    /// Too many separate runs of aborted sub-transactions.
    #[error(
        "transaction {xid} has more than {MAX_RUNS} separate runs of aborted \
         sub-transactions; set streaming = \"off\", the server then leaves them out"
    )]
    TooManyAborted {
        /// The transaction.
        xid: u32,
    },
    /// A message is too long for its length field.
    #[error("a message of {length} bytes in transaction {xid}, expected less than 4 GiB")]
    TooLong {
        /// The transaction.
        xid: u32,
        /// Its length.
        length: usize,
    },
    /// The file does not hold what was written.
    #[error(
        "spill file of transaction {xid}, chunk {chunk}: {what} is {seen:#x}, expected \
         {expected:#x}; the transaction is read again from the server, check the disk"
    )]
    Damaged {
        /// The transaction.
        xid: u32,
        /// Number of the chunk.
        chunk: u64,
        /// The field that differs.
        what: &'static str,
        /// As read.
        seen: u64,
        /// As written.
        expected: u64,
    },
}

/// All open transactions of a connection.
#[derive(Debug)]
pub struct Spool {
    open: HashMap<u32, SpooledTransaction>,
    /// The bytes of all in-memory tails.
    in_memory: usize,
    most_in_memory: usize,
}

#[derive(Debug, Default)]
struct SpooledTransaction {
    chunks: u64,
    tail: Vec<u8>,
    subtransactions: Subtransactions,
}

impl Spool {
    /// Keeps up to `most_in_memory` bytes outside of files.
    pub fn new(most_in_memory: usize) -> Spool {
        Spool { open: HashMap::new(), in_memory: 0, most_in_memory }
    }

    /// Bytes in memory.
    pub fn in_memory(&self) -> usize {
        self.in_memory
    }

    /// Open transactions.
    pub fn len(&self) -> usize {
        self.open.len()
    }

    /// Starts a streamed block of a transaction.
    pub fn begin(&mut self, xid: u32) -> Result<(), SpillError> {
        if self.open.len() >= MAX_OPEN && !self.open.contains_key(&xid) {
            return Err(SpillError::TooManyOpen);
        }
        self.open.entry(xid).or_default();
        Ok(())
    }

    /// Records that the sub-transaction of this pgoutput change, or of its head, has rows.
    pub fn meet(&mut self, xid: u32, change: &[u8]) {
        let subxid =
            change.get(1..).and_then(<[u8]>::first_chunk).map(|it| u32::from_be_bytes(*it));
        if let Some(subxid) = subxid.filter(|subxid| *subxid != xid)
            && let Some(open) = self.open.get_mut(&xid)
        {
            open.subtransactions.meet(subxid);
        }
    }

    /// Stores a message, and returns the write that is due, if any.
    pub fn append(&mut self, xid: u32, message: &[u8]) -> Result<Option<Spill>, SpillError> {
        let length = u32::try_from(message.len())
            .map_err(|_| SpillError::TooLong { xid, length: message.len() })?;
        self.begin(xid)?;
        let Some(open) = self.open.get_mut(&xid) else { return Ok(None) };
        open.tail.extend_from_slice(&length.to_le_bytes());
        self.in_memory += 4;
        if message.len() >= LARGE {
            let waiting = open.tail.len();
            return Ok(self.write_out(xid, waiting, message));
        }
        open.tail.extend_from_slice(message);
        self.in_memory += message.len();
        if open.tail.len() >= BODY {
            let full = open.tail.len() - open.tail.len() % BODY;
            let all = self.in_memory - full > self.most_in_memory;
            let bytes = if all { open.tail.len() } else { full };
            return Ok(self.write_out(xid, bytes, &[]));
        }
        if self.in_memory > self.most_in_memory {
            let largest = self.open.iter().max_by_key(|(xid, open)| (open.tail.len(), **xid));
            let largest = largest.map(|(xid, open)| (*xid, open.tail.len()));
            return Ok(largest.and_then(|(xid, bytes)| self.write_out(xid, bytes, &[])));
        }
        Ok(None)
    }

    /// Aborts a sub-transaction or the whole transaction, and returns the file to delete.
    pub fn abort(&mut self, xid: u32, subxid: u32) -> Result<Option<Spill>, SpillError> {
        if xid == subxid {
            return Ok(self.take(xid).has_file().then_some(Spill::Drop { xid }));
        }
        if let Some(open) = self.open.get_mut(&xid)
            && !open.subtransactions.abort(subxid)
        {
            return Err(SpillError::TooManyAborted { xid });
        }
        Ok(None)
    }

    /// Removes a committed transaction and returns its replay.
    pub fn take(&mut self, xid: u32) -> Replay {
        let SpooledTransaction { chunks, tail, subtransactions } =
            self.open.remove(&xid).unwrap_or_default();
        self.in_memory -= tail.len();
        Replay { xid, chunks, next: 0, tail, subtransactions, window: Vec::new(), at: 0 }
    }

    /// Forgets all transactions, and returns those that have a file.
    pub fn clear(&mut self) -> Vec<u32> {
        self.in_memory = 0;
        let files = self.open.drain().filter(|(_, open)| open.chunks > 0);
        files.map(|(xid, _)| xid).collect()
    }

    /// Makes chunks of the first `bytes` of a tail, then of a `large` message that follows them.
    fn write_out(&mut self, xid: u32, bytes: usize, large: &[u8]) -> Option<Spill> {
        let open = self.open.get_mut(&xid)?;
        let body = open.tail.get(..bytes)?;
        let offset = open.chunks * CHUNK as u64;
        let mut file =
            Vec::with_capacity((bytes.div_ceil(BODY) + large.len().div_ceil(BODY)) * CHUNK);
        for body in body.chunks(BODY).chain(large.chunks(BODY)) {
            put_chunk(&mut file, xid, open.chunks, body);
            open.chunks += 1;
        }
        open.tail.drain(..bytes);
        shrink(&mut open.tail);
        self.in_memory -= bytes;
        Some(Spill::Append { xid, offset, bytes: file })
    }
}

/// Reads back a committed transaction.
#[derive(Debug)]
pub struct Replay {
    xid: u32,
    chunks: u64,
    /// Number of the chunk to read next.
    next: u64,
    tail: Vec<u8>,
    subtransactions: Subtransactions,
    /// The stream from `at` on, as far as it was read.
    window: Vec<u8>,
    at: usize,
}

/// The next step of a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplayStep {
    /// The next message is this range of [`Replay::bytes`].
    Message(std::ops::Range<usize>),
    /// Read this first, and hand it to [`Replay::chunk`].
    Read(Spill),
    /// The replay is complete.
    End,
}

impl Replay {
    /// The transaction.
    pub fn xid(&self) -> u32 {
        self.xid
    }

    /// Whether it has a file.
    pub fn has_file(&self) -> bool {
        self.chunks > 0
    }

    /// Bytes that its buffers take.
    pub fn in_memory(&self) -> usize {
        self.tail.capacity() + self.window.capacity()
    }

    /// The bytes that are read but not consumed.
    pub fn left(&self) -> usize {
        self.window.len().saturating_sub(self.at)
    }

    /// Forgets the file once it is completely read.
    pub fn forget_file(&mut self) {
        self.chunks = 0;
        self.next = 0;
    }

    /// Whether a sub-transaction was aborted.
    pub fn is_aborted(&self, subxid: u32) -> bool {
        self.subtransactions.is_aborted(subxid)
    }

    /// The query about its sub-transactions that must be answered before any row is used.
    pub fn question(&self, final_lsn: Lsn) -> Option<String> {
        self.subtransactions.question(self.xid, final_lsn)
    }

    /// Records the sub-transactions that were rolled back.
    pub fn answer(&mut self, aborted: &[u32]) -> Result<(), SpillError> {
        let fits = self.subtransactions.answer(aborted);
        fits.then_some(()).ok_or(SpillError::TooManyAborted { xid: self.xid })
    }

    /// The buffer for the ranges of [`ReplayStep::Message`], valid until the next [`Replay::step`].
    pub fn bytes(&self) -> &[u8] {
        &self.window
    }

    /// The next message, or the read that it needs. The read is repeated until its chunk arrives.
    pub fn step(&mut self) -> Result<ReplayStep, SpillError> {
        self.release();
        loop {
            let rest = self.window.get(self.at..).unwrap_or_default();
            if let Some((length, message)) = rest.split_first_chunk::<4>() {
                let length = u32::from_le_bytes(*length) as usize;
                if message.len() >= length {
                    let start = self.at + 4;
                    self.at = start + length;
                    return Ok(ReplayStep::Message(start..self.at));
                }
            }
            if self.next < self.chunks {
                let offset = self.next * CHUNK as u64;
                let read = Spill::Read { xid: self.xid, offset, length: CHUNK };
                return Ok(ReplayStep::Read(read));
            }
            if self.tail.is_empty() {
                return match rest.len() {
                    0 => Ok(ReplayStep::End),
                    left => Err(self.damaged("rest of a message", left as u64, 0)),
                };
            }
            let tail = std::mem::take(&mut self.tail);
            self.extend(&tail);
        }
    }

    /// Frees the last message if it is large. Its range is invalid afterwards.
    #[inline]
    pub(super) fn release(&mut self) {
        if self.at >= LARGE {
            self.window = self.window.split_off(std::mem::take(&mut self.at));
        }
    }

    /// The bytes that [`ReplayStep::Read`] asked for.
    pub fn chunk(&mut self, bytes: &[u8]) -> Result<(), SpillError> {
        let damaged = |what, seen, expected| Err(self.damaged(what, seen, expected));
        let (Some((header, rest)), CHUNK) =
            (bytes.split_first_chunk::<CHUNK_HEADER>(), bytes.len())
        else {
            return damaged("length of the chunk", bytes.len() as u64, CHUNK as u64);
        };
        let word = |at| u64::from(u32::from_le_bytes(field(header, at)));
        let known = [
            ("magic", word(0), u32::from_le_bytes(MAGIC).into()),
            ("transaction", word(4), self.xid.into()),
            ("zero", word(20), 0),
            ("number", u64::from_le_bytes(field(header, 8)), self.next),
        ];
        for (what, seen, expected) in known {
            if seen != expected {
                return damaged(what, seen, expected);
            }
        }
        let length = word(16);
        let Some(body) = rest.get(..length as usize) else {
            return damaged("length of the body", length, BODY as u64);
        };
        let seen = checksum(header, body);
        let expected = u64::from_le_bytes(field(header, 24));
        if seen != expected {
            return damaged("checksum", seen, expected);
        }
        self.next += 1;
        self.extend(body);
        Ok(())
    }

    fn extend(&mut self, more: &[u8]) {
        self.window.drain(..self.at.min(self.window.len()));
        self.at = 0;
        let next =
            self.window.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
        match next >= LARGE {
            true => self.window.reserve_exact((next + CHUNK).saturating_sub(self.window.len())),
            false => shrink(&mut self.window),
        }
        self.window.extend_from_slice(more);
    }

    fn damaged(&self, what: &'static str, seen: u64, expected: u64) -> SpillError {
        SpillError::Damaged { xid: self.xid, chunk: self.next, what, seen, expected }
    }
}

/// Shrinks a buffer after the large message that grew it is gone.
fn shrink(buffer: &mut Vec<u8>) {
    if buffer.capacity() > 4 * CHUNK && buffer.len() < buffer.capacity() / 4 {
        buffer.shrink_to(2 * CHUNK);
    }
}

fn put_chunk(file: &mut Vec<u8>, xid: u32, number: u64, body: &[u8]) {
    let mut header = [0; CHUNK_HEADER];
    header[0..4].copy_from_slice(&MAGIC);
    header[4..8].copy_from_slice(&xid.to_le_bytes());
    header[8..16].copy_from_slice(&number.to_le_bytes());
    header[16..20].copy_from_slice(&(body.len() as u32).to_le_bytes());
    let sum = checksum(&header, body);
    header[24..32].copy_from_slice(&sum.to_le_bytes());
    let end = file.len() + CHUNK;
    file.extend_from_slice(&header);
    file.extend_from_slice(body);
    file.resize(end, 0);
}

fn checksum(header: &[u8; CHUNK_HEADER], body: &[u8]) -> u64 {
    let seed = XxHash3_64::oneshot(&header[..24]);
    XxHash3_64::oneshot_with_seed(seed, body)
}

fn field<const N: usize>(header: &[u8; CHUNK_HEADER], at: usize) -> [u8; N] {
    std::array::from_fn(|i| header[at + i])
}

#[cfg(test)]
mod tests;
