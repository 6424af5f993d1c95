//! `kind = "file"`: one message for each line of the files that match a list of globs.
//!
//! ```text
//! scan ─▶ listing ─▶ registry ─▶ credit ─▶ read ─▶ chunk ─▶ lines ─▶ batch
//! ```
//!
//! The worker scans and reads ([`io`]). The [`registry`] decides which file is which and keeps an
//! [`entry`] for each, and [`lines`] splits a read into messages. A new entry is saved before its
//! file is read, because the ids of its lines derive from its serial number.

mod entry;
pub(crate) mod io;
mod lines;
mod registry;
pub(crate) mod report;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use self::entry::{Entry, SavedEntry};
use self::io::{Data, FileEvent, FileRequest, HEAD_BYTES, Listing, Position, TAIL_BYTES};
use self::lines::{Chunk, Cursor, Output, READ_BYTES, Stamp};
use self::registry::Registry;
use self::report::Reporter;
use super::io::{Action, SourceCtx, SourceEvent};
use super::source::{
    BatchId, CheckpointError, CheckpointFormat, Durable, Input, Oversized, Polled, Source,
    SourceError, SourceStatus, Stop, Unsealed,
};
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::config::{FilePlan, SourceMode};
use crate::fanout::route::BoundRoute;
use crate::statefile::routed::Checkpoint;
use crate::time::Millis;

const FORMAT: CheckpointFormat = CheckpointFormat { kind: "file", version: 1 };
/// The extra linger while more is to be read, which spaces out batches and saves.
const BACKLOG_LINGER: Duration = Duration::from_millis(5);
/// The pause after a scan is at least this many times as long as the scan took, up to
/// [`MAX_SCAN_PAUSE`]. Slow scans would otherwise leave no time for reads.
const PAUSE_PER_SCAN: u32 = 10;
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(1);

/// The checkpoint.
#[derive(Default, Deserialize, Serialize)]
struct State {
    /// Drawn at the first scan of the first start.
    seed: Option<u64>,
    next_serial: u64,
    lost_bytes: u64,
    entries: Vec<(u64, SavedEntry)>,
}

/// The request that the worker has not answered.
#[derive(Clone, Copy)]
enum Pending {
    /// A scan that was requested at this time.
    Scan(Millis),
    Read(Read),
    /// A read of this many bytes whose answer is not used.
    Cancelled(u64),
}

/// A read of `len` bytes after the position `from` in the file of an entry.
#[derive(Clone, Copy)]
struct Read {
    serial: u64,
    from: Position,
    len: u64,
}

impl Read {
    /// The memory that the answer takes.
    fn bytes(&self) -> u64 {
        self.len + (TAIL_BYTES + HEAD_BYTES) as u64
    }
}

/// The file source.
pub(crate) struct Files {
    plan: Arc<FilePlan>,
    seed: Option<u64>,
    registry: Registry,
    reporter: Reporter,
    /// Set while the source runs.
    route: Option<BoundRoute>,
    /// Set while the source runs or is paused. A pause must not miss a rotation.
    is_scanning: bool,
    /// The next serial number when the save that is awaited was requested.
    saving: Option<u64>,
    pending: Option<Pending>,
    scan_at: Millis,
    /// When the last scan that saw every file was requested.
    scanned_at: Option<Millis>,
    /// The read that waits for a credit, and since when.
    next: Option<(Read, Millis)>,
    /// The last read, and its bytes until their lines are appended.
    last: Option<Read>,
    chunk: Option<Chunk>,
    /// The buffer of the last read, kept while more is to be read.
    spare: Vec<u8>,
    /// The entries whose cursors have moved since the last batch.
    moved: Vec<u64>,
    /// The position of each moved entry at the end of each batch that is not acked.
    sealed: VecDeque<(BatchId, u64, Position)>,
    /// The same for the batches that are acked and not on disk.
    acked: VecDeque<(BatchId, u64, Position)>,
}

impl Files {
    pub fn new(plan: Arc<FilePlan>, saved: Option<&Checkpoint>) -> Result<Files, CheckpointError> {
        let state: State = saved.map(|saved| FORMAT.decode(saved)).transpose()?.unwrap_or_default();
        let entries = state.entries.into_iter().map(|(serial, it)| (serial, Entry::restore(it)));
        Ok(Files {
            seed: state.seed,
            registry: Registry::new(plan.clone(), entries.collect(), state.next_serial),
            reporter: Reporter::new(plan.clone(), state.lost_bytes),
            plan,
            route: None,
            is_scanning: false,
            saving: None,
            pending: None,
            scan_at: Millis(0),
            scanned_at: None,
            next: None,
            last: None,
            chunk: None,
            spare: Vec::new(),
            moved: Vec::new(),
            sealed: VecDeque::new(),
            acked: VecDeque::new(),
        })
    }

    fn handle_listing(&mut self, cx: &mut SourceCtx<'_>, listing: &Listing, asked_at: Millis) {
        let is_first = self.seed.is_none();
        self.seed.get_or_insert_with(|| cx.rng.u64(..));
        let busy = self.last.filter(|_| self.chunk.is_some()).map(|read| read.serial);
        let changes = self.registry.handle_listing(listing, cx.now.mono, busy);
        if changes.needs_save {
            cx.request(Action::Save);
        }
        self.save_new_entries(cx, is_first);
        if changes.is_complete && !changes.needs_scan {
            self.scanned_at = Some(asked_at);
        }
        let took = cx.now.mono.since(asked_at);
        let pause = (took * PAUSE_PER_SCAN).min(MAX_SCAN_PAUSE).max(self.plan.poll_interval);
        self.scan_at = if changes.needs_scan { cx.now.mono } else { cx.now.mono + pause };
        self.reporter.handle_changes(cx, changes);
        if self.route.is_some() {
            self.reporter.report_condition(cx, &self.registry);
        }
        // Each scan is followed by another try.
        self.registry.entries.values_mut().for_each(|entry| entry.may_read = true);
    }

    /// One save is awaited at a time, so that a stream of new files cannot postpone it for ever.
    fn save_new_entries(&mut self, cx: &mut SourceCtx<'_>, is_first: bool) {
        let Registry { next_serial, saved_below, .. } = self.registry;
        if self.saving.is_none() && (is_first || saved_below < next_serial) {
            self.saving = Some(next_serial);
            cx.request(Action::SaveNow);
        }
    }

    /// Keeps the bytes if they continue the file, and otherwise has the file searched for.
    fn handle_read(&mut self, read: Read, result: Result<Data, String>) {
        let Some(entry) = self.registry.entries.get_mut(&read.serial) else { return };
        entry.error = result.as_ref().err().cloned();
        entry.may_read = result.is_ok();
        let Ok(Data { bytes, head }) = result else { return };
        let is_whole = bytes.len() as u64 == read.from.tail_len() as u64 + read.len;
        self.chunk = Chunk::new(read.from, bytes).filter(|_| is_whole && entry.has_head(&head));
        if self.chunk.is_some() {
            entry.verify();
        } else {
            entry.reject();
        }
    }

    /// Requests the read that a credit covers.
    fn read(&mut self, cx: &mut SourceCtx<'_>) {
        let Some((read @ Read { serial, from, len }, _)) = self.next.take() else { return };
        let inode = self.registry.entries[&serial].record.inode;
        let (offset, len) = (from.offset - from.tail_len() as u64, from.tail_len() + len as usize);
        let buffer = std::mem::take(&mut self.spare);
        cx.request(request(FileRequest::Read { inode, offset, len, buffer }));
        (self.pending, self.last) = (Some(Pending::Read(read)), Some(read));
    }

    /// Starts a scan that is due, or else chooses the next read.
    fn proceed(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.is_scanning || self.pending.is_some() {
            return;
        }
        if cx.now.mono >= self.scan_at {
            let mut scan = self.registry.scan();
            scan.find_ends = self.seed.is_none() && self.plan.starts_at_end;
            cx.request(request(FileRequest::Scan(scan)));
            self.pending = Some(Pending::Scan(cx.now.mono));
        } else if self.route.is_some() && self.chunk.is_none() {
            let since = self.next.map_or(cx.now.mono, |(_, since)| since);
            self.next = self.registry.choose(self.last.map(|it| it.serial)).map(|serial| {
                let entry = &self.registry.entries[&serial];
                let (from, len) = entry.cursor.next_read(entry.record.size);
                (Read { serial, from, len }, since)
            });
            if self.next.is_none() {
                self.spare = Vec::new();
            }
        }
    }

    /// Drops what is read and not appended. The cursors still point to it.
    fn drop_input(&mut self) {
        (self.next, self.chunk, self.spare) = (None, None, Vec::new());
        if let Some(Pending::Read(read)) = self.pending {
            self.pending = Some(Pending::Cancelled(read.bytes()));
        }
    }
}

impl Source for Files {
    fn mode(&self) -> SourceMode {
        SourceMode::Polling { destructive: false }
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        (self.route, self.scan_at) = (Some(cx.batch.bind_fixed()), cx.now.mono);
        self.is_scanning = true;
        self.proceed(cx);
        Ok(())
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        match event {
            SourceEvent::Credit { .. } => self.read(cx),
            SourceEvent::Saved => {
                self.registry.saved_below = self.saving.take().unwrap_or(self.registry.saved_below);
                self.save_new_entries(cx, false);
            }
            SourceEvent::Worker(WorkerEvent::File(event)) => match (self.pending.take(), event) {
                (Some(Pending::Scan(at)), FileEvent::Listed(listing)) if self.is_scanning => {
                    self.handle_listing(cx, &listing, at);
                }
                (Some(Pending::Read(read)), FileEvent::Read(data)) => self.handle_read(read, data),
                _ => {}
            },
            _ => {}
        }
        self.proceed(cx);
        Ok(())
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        let (Some(route), Some(chunk), Some(Read { serial, len, .. }), false) =
            (&self.route, &mut self.chunk, self.last, cx.batch.is_blocked())
        else {
            return Ok(Polled::Idle);
        };
        if let Some(entry) = self.registry.entries.get_mut(&serial) {
            let salt =
                XxHash3_128::oneshot_with_seed(self.seed.unwrap_or(0), &serial.to_le_bytes());
            let mut out = Output {
                batch: &mut cx.batch,
                route,
                max_line_bytes: self.plan.max_line_bytes,
                file: Stamp { path: &entry.path, salt, read_at: cx.now.wall.0 },
                empty_lines: &mut self.reporter.empty_lines,
            };
            let before = entry.cursor.next;
            let is_used_up = chunk.append(&mut entry.cursor, &mut out);
            if entry.cursor.next != before && self.moved.last() != Some(&serial) {
                self.moved.push(serial);
            }
            if !is_used_up {
                return Ok(Polled::More);
            }
        }
        let used = self.chunk.take().filter(|_| len <= READ_BYTES);
        self.spare = used.map(|chunk| chunk.bytes).unwrap_or_default();
        self.proceed(cx);
        Ok(Polled::Idle)
    }

    /// Scans go on under back-pressure, so that a file is open before it can be deleted.
    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        if cx.now.mono >= self.scan_at {
            self.proceed(cx);
        } else if self.is_scanning {
            cx.request(Action::Wake(self.scan_at));
        }
        Ok(())
    }

    fn stop(&mut self, _: &mut SourceCtx<'_>, why: Stop) {
        self.is_scanning = why == Stop::Suspend;
        (self.route, self.saving) = (None, None);
        self.drop_input();
    }

    fn input(&self) -> Input {
        let held = self.last.filter(|_| self.chunk.is_some());
        let reading = match self.pending {
            Some(Pending::Read(read)) => Some(read.bytes()),
            Some(Pending::Cancelled(bytes)) => Some(bytes),
            Some(Pending::Scan(_)) | None => None,
        };
        let announced = match self.pending {
            Some(Pending::Read(read)) => Some((read, Millis(0))),
            _ => self.next,
        };
        let oversized = match (held, announced) {
            (Some(read), _) if read.len > READ_BYTES => Oversized::Received(read.bytes()),
            (_, Some((read, since))) if read.len > READ_BYTES => {
                Oversized::Announced { size: u32::try_from(read.len).unwrap_or(u32::MAX), since }
            }
            _ => Oversized::None,
        };
        Input {
            uses_credits: true,
            held: held.map_or(0, |read| read.bytes()),
            wanted: self.next.filter(|_| self.pending.is_none()).map(|(read, _)| read.bytes()),
            reading,
            oversized,
            ..Input::default()
        }
    }

    fn unsealed(&self) -> Unsealed {
        let has_backlog = self.last.is_some_and(|read| read.len == READ_BYTES)
            && (self.next.is_some() || self.pending.is_some() || self.chunk.is_some());
        let linger = if has_backlog { BACKLOG_LINGER } else { Duration::ZERO };
        Unsealed { moves_position: !self.moved.is_empty(), linger, event_time: None }
    }

    fn sealed(&mut self, id: BatchId, _: u64) {
        let entries = &self.registry.entries;
        let position = |serial| Some((id, serial, entries.get(&serial)?.cursor.next));
        self.sealed.extend(self.moved.drain(..).filter_map(position));
    }

    fn acked(&mut self, below: BatchId) {
        while let Some((id, serial, position)) = self.sealed.pop_front_if(|it| it.0 < below) {
            self.registry.entries.entry(serial).and_modify(|entry| entry.record.acked = position);
            self.acked.push_back((id, serial, position));
        }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let Registry { entries, next_serial, .. } = &self.registry;
        let state = State {
            seed: self.seed,
            next_serial: *next_serial,
            lost_bytes: self.reporter.lost_bytes,
            entries: entries.iter().map(|(serial, entry)| (*serial, entry.save())).collect(),
        };
        FORMAT.encode(&state, report::position(&self.registry, |entry| entry.record.acked.offset))
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable) {
        while let Some((_, serial, position)) = self.acked.pop_front_if(|it| it.0 < durable.below())
        {
            self.registry.entries.entry(serial).and_modify(|it| it.durable = position.offset);
        }
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, _: &mut SourceCtx<'_>) {
        self.drop_input();
        self.moved.clear();
        self.sealed.clear();
        for entry in self.registry.entries.values_mut() {
            entry.cursor = Cursor::at(entry.record.acked);
        }
    }

    fn lag_as_of(&self) -> Option<Millis> {
        self.scanned_at
    }

    fn status(&self, _: Millis) -> SourceStatus {
        SourceStatus {
            position: report::position(&self.registry, |entry| entry.record.acked.offset),
            durable_position: report::position(&self.registry, |entry| entry.durable),
            files: Some(self.reporter.figures(&self.registry)),
            ..SourceStatus::default()
        }
    }
}

fn request(request: FileRequest) -> Action {
    Action::Worker(WorkerRequest::File(request))
}

#[cfg(test)]
pub(crate) mod tests;
