//! Keeps the messages of an MQTT source from their arrival until Iggy has them, and decides when
//! they go to the spool and when the broker gets their acknowledgements.
//!
//! The messages form one sequence of spool entries, and a position counts its bytes. The sequence
//! is acknowledged and delivered strictly in order, whichever parts of it pass through the spool:
//!
//! ```text
//! delivered              spooled                  end
//!     ├── in the spool ─────┼── only in memory ────┤
//!     └───▶ taken, the next entry for a batch
//! ```
//! A message is *safe*, and is acknowledged, once it is delivered or spooled. While Iggy keeps up,
//! `delivered` runs ahead of `spooled` and the disk is not touched. Messages are spooled when Iggy
//! has stalled, and from then on for as long as they would have to wait behind spooled ones.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, Bytes};

use super::io::{Ack, SpoolRead, SpoolRequest};
use crate::ingest::source::BatchId;
use crate::time::{Millis, UnixMicros};

/// Iggy has stalled if it has stored nothing for this long. The time is short, because a broker's
/// default queue of 1,000 messages can fill within a fraction of a second.
const STALLED_AFTER: Duration = Duration::from_millis(50);
/// Without a spool, a stall is a suspected loss, which one slow sync of Iggy must not cause.
const STALLED_WITHOUT_SPOOL_AFTER: Duration = Duration::from_millis(500);
/// How long the next write waits for the broker to refill its window. With a window of 20 messages,
/// the number of messages in each sync decides whether the spool keeps up.
const REFILL_WAIT: Duration = Duration::from_millis(2);
const RETRY_WRITE_AFTER: Duration = Duration::from_secs(1);
/// A write takes no further chunk once it has this size. The source stops reading from the broker
/// while as many bytes wait for a write.
const WRITE_BYTES: u64 = 256 << 10;

/// The messages of one read from the broker.
pub(super) struct Chunk {
    pub start: u64,
    pub entries: Bytes,
    pub arrived_at: UnixMicros,
    /// The acknowledgements that are owed, each with the position after its message.
    pub acks: VecDeque<(u64, Ack)>,
    /// False if the payload of a message was not read, so that only the broker can keep it.
    pub is_spoolable: bool,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.start + self.entries.len() as u64
    }

    /// The entries from `position` on, which must not lie beyond the end.
    fn entries_from(&self, position: u64) -> Bytes {
        self.entries.slice(position.saturating_sub(self.start) as usize..)
    }

    fn memory(&self) -> usize {
        size_of::<Chunk>() + self.entries.len() + self.acks.capacity() * size_of::<(u64, Ack)>()
    }
}

/// Why the spool does not take the messages that it should.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpoolObstacle {
    Disabled,
    Full,
    WriteFailed,
    UnspoolableMessage,
}

#[derive(Default)]
pub(super) struct Backlog {
    max_spool_bytes: u64,
    /// The messages that are not safe yet.
    chunks: VecDeque<Chunk>,
    chunk_memory: usize,
    /// Entries from `taken` on, out of a chunk or the spool.
    next_entries: Bytes,
    /// The position after each sealed batch that is not acked.
    sealed: VecDeque<(BatchId, u64)>,
    /// The spool has been told to forget everything before this position.
    released: u64,
    delivered: u64,
    taken: u64,
    spooled: u64,
    end: u64,
    /// The position after the write that is under way.
    writing_to: Option<u64>,
    is_reading: bool,
    is_releasing: bool,
    /// When Iggy counts as stalled, unless it stores something before.
    stalled_at: Option<Millis>,
    /// The next write waits until this time, or until this many messages are unacknowledged.
    write_delay: Option<(Millis, usize)>,
    has_write_failed: bool,
    /// The acknowledgements that have become due, and when their messages arrived.
    due: Vec<(UnixMicros, Vec<Ack>)>,
}

impl Backlog {
    /// A backlog that begins with the `spooled` bytes of an earlier run.
    pub fn new(max_spool_bytes: u64, spooled: u64) -> Backlog {
        Backlog { max_spool_bytes, spooled, end: spooled, ..Backlog::default() }
    }

    /// The position at which the next chunk starts.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn push(&mut self, chunk: Chunk) {
        self.end = chunk.end();
        self.chunk_memory += chunk.memory();
        self.chunks.push_back(chunk);
        self.collect_due();
    }

    fn safe(&self) -> u64 {
        self.delivered.max(self.spooled)
    }

    fn collect_due(&mut self) {
        let safe = self.safe();
        while let Some(chunk) = self.chunks.front_mut() {
            let count = chunk.acks.partition_point(|(end, _)| *end <= safe);
            if count > 0 {
                let acks = chunk.acks.drain(..count).map(|(_, ack)| ack).collect();
                self.due.push((chunk.arrived_at, acks));
            }
            if chunk.end() > safe {
                break;
            }
            self.chunk_memory -= chunk.memory();
            self.chunks.pop_front();
        }
    }

    pub fn take_due(&mut self) -> Vec<(UnixMicros, Vec<Ack>)> {
        std::mem::take(&mut self.due)
    }

    /// Whether a message that is in a batch has not been acknowledged.
    pub fn owes_acks(&self) -> bool {
        let oldest = self.chunks.iter().find_map(|chunk| chunk.acks.front());
        oldest.is_some_and(|(end, _)| *end <= self.taken)
    }

    /// The connection has ended, and its packet ids with it. Its messages are still delivered,
    /// because the broker repeats none of QoS 0 or of a session that it has lost.
    pub fn forget_acks(&mut self) {
        self.chunks.iter_mut().for_each(|chunk| chunk.acks.clear());
        self.due.clear();
    }

    /// Goes back to the first message that is not delivered, and leaves those that are neither in
    /// the spool nor on their way there to the broker.
    pub fn rewind(&mut self) {
        self.end = self.safe().max(self.writing_to.unwrap_or(0));
        let end = self.end;
        self.chunks.retain(|chunk| chunk.end() <= end);
        self.chunk_memory = self.chunks.iter().map(Chunk::memory).sum();
        self.taken = self.delivered;
        self.next_entries = Bytes::new();
        self.sealed.clear();
    }

    /// Whether any message is in no batch yet.
    pub fn has_waiting(&self) -> bool {
        self.taken < self.end
    }

    /// Whether the next message for a batch is in the spool, and so not at the broker any more.
    pub fn is_next_spooled(&self) -> bool {
        self.taken < self.spooled
    }

    /// The next entries for a batch. There are none if they must first be read from the spool.
    pub fn next_entries(&mut self) -> Bytes {
        if self.next_entries.is_empty() && !self.is_next_spooled() {
            let index = self.chunks.partition_point(|chunk| chunk.end() <= self.taken);
            if let Some(chunk) = self.chunks.get(index) {
                self.next_entries = chunk.entries_from(self.taken);
            }
        }
        self.next_entries.clone()
    }

    /// The first `size` bytes of [`Backlog::next_entries`] are in the batch under construction.
    pub fn take(&mut self, size: usize) {
        self.taken += size as u64;
        self.next_entries.advance(size);
        if self.next_entries.is_empty() {
            // Even an empty slice would keep its buffer.
            self.next_entries = Bytes::new();
        }
    }

    /// Whether the batch under construction covers any part of the sequence.
    pub fn has_unsealed(&self) -> bool {
        self.sealed.back().map_or(self.delivered, |(_, end)| *end) < self.taken
    }

    pub fn seal(&mut self, id: BatchId) {
        if self.has_unsealed() {
            self.sealed.push_back((id, self.taken));
        }
    }

    pub fn handle_acked(&mut self, below: BatchId) {
        while let Some((_, end)) = self.sealed.pop_front_if(|(id, _)| *id < below) {
            self.delivered = end;
            self.stalled_at = None;
        }
        self.collect_due();
    }

    pub fn memory(&self) -> u64 {
        let of_spool = if self.is_next_spooled() { self.next_entries.len() } else { 0 };
        (self.chunk_memory + of_spool + self.sealed.len() * size_of::<(BatchId, u64)>()) as u64
    }

    /// The bytes in the spool that Iggy does not have yet.
    pub fn spooled_bytes(&self) -> u64 {
        self.spooled.saturating_sub(self.delivered)
    }

    /// Starts the clock if messages wait for Iggy. Returns when the next write may become due.
    pub fn handle_timeout(&mut self, now: Millis) -> Option<Millis> {
        let is_waiting = self.delivered < self.end;
        let has_spool = self.max_spool_bytes > 0;
        let patience = if has_spool { STALLED_AFTER } else { STALLED_WITHOUT_SPOOL_AFTER };
        self.stalled_at = is_waiting.then(|| self.stalled_at.unwrap_or(now + patience));
        self.write_delay.take_if(|(until, _)| *until <= now);
        let stalled_at = self.stalled_at.filter(|at| *at > now);
        let delayed_until = self.write_delay.map(|(until, _)| until);
        stalled_at.into_iter().chain(delayed_until).min()
    }

    fn needs_spool(&self, now: Millis) -> bool {
        self.is_next_spooled() || self.stalled_at.is_some_and(|at| at <= now)
    }

    fn obstacle_for(&self, chunk: &Chunk) -> Option<SpoolObstacle> {
        if self.max_spool_bytes == 0 {
            Some(SpoolObstacle::Disabled)
        } else if !chunk.is_spoolable {
            Some(SpoolObstacle::UnspoolableMessage)
        } else {
            (chunk.end() - self.delivered > self.max_spool_bytes).then_some(SpoolObstacle::Full)
        }
    }

    /// What keeps the oldest unsafe message out of the spool, if it belongs there.
    pub fn obstacle(&self, now: Millis) -> Option<SpoolObstacle> {
        let oldest = self.chunks.front().filter(|_| self.needs_spool(now))?;
        self.obstacle_for(oldest).or(self.has_write_failed.then_some(SpoolObstacle::WriteFailed))
    }

    /// When the oldest unsafe message arrived.
    pub fn waiting_since(&self) -> Option<UnixMicros> {
        self.chunks.front().map(|chunk| chunk.arrived_at)
    }

    /// Whether further messages from the broker would go to the spool.
    pub fn wants_input_for_spool(&self, now: Millis) -> bool {
        let unwritten = self.end - self.safe().max(self.writing_to.unwrap_or(0));
        self.max_spool_bytes > 0
            && self.needs_spool(now)
            && self.obstacle(now).is_none()
            && unwritten < WRITE_BYTES
    }

    fn unacknowledged(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.acks.len()).sum()
    }

    pub fn poll_append(&mut self, now: Millis) -> Option<SpoolRequest> {
        if self.writing_to.is_some()
            || !self.needs_spool(now)
            || self.write_delay.is_some_and(|(_, count)| self.unacknowledged() < count)
        {
            return None;
        }
        let start = self.safe();
        let mut end = start;
        let mut pieces = Vec::new();
        for chunk in &self.chunks {
            if end - start >= WRITE_BYTES || self.obstacle_for(chunk).is_some() {
                break;
            }
            pieces.push(chunk.entries_from(start));
            end = chunk.end();
        }
        self.writing_to = Some(end).filter(|end| *end > start);
        self.writing_to.map(|_| SpoolRequest::Append(start, pieces))
    }

    pub fn handle_appended(&mut self, now: Millis, is_stored: bool) {
        let Some(end) = self.writing_to.take() else { return };
        self.has_write_failed = !is_stored;
        if is_stored {
            self.write_delay = Some((now + REFILL_WAIT, self.unacknowledged()));
            self.spooled = end;
            self.collect_due();
        } else {
            self.write_delay = Some((now + RETRY_WRITE_AFTER, usize::MAX));
        }
    }

    /// The read that [`Backlog::next_entries`] waits for, unless it is under way.
    pub fn poll_read(&mut self) -> Option<SpoolRequest> {
        let is_due = !self.is_reading && self.is_next_spooled() && self.next_entries.is_empty();
        self.is_reading |= is_due;
        is_due.then_some(SpoolRequest::Read(self.taken))
    }

    /// A read that has failed, or that a rewind has overtaken, is requested again.
    pub fn handle_read(&mut self, read: Option<&SpoolRead>) {
        self.is_reading = false;
        if let Some(read) = read.filter(|read| read.start == self.taken) {
            self.taken = read.end - read.entries.len() as u64;
            self.next_entries = read.entries.clone();
        }
    }

    fn releasable(&self) -> u64 {
        self.delivered.min(self.spooled)
    }

    pub fn poll_release(&mut self) -> Option<SpoolRequest> {
        if self.is_releasing || self.released == self.releasable() {
            return None;
        }
        self.is_releasing = true;
        self.released = self.releasable();
        Some(SpoolRequest::Release(self.released))
    }

    pub fn handle_released(&mut self) {
        self.is_releasing = false;
    }

    /// Whether no write is under way, and the spool knows all that Iggy has stored.
    pub fn is_settled(&self) -> bool {
        self.writing_to.is_none() && !self.is_releasing && self.released == self.releasable()
    }
}
