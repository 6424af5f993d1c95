//! The source `kind = "file"`, which sends one message for each line of the files that match a list
//! of globs.
//!
//! ```text
//! scan ─▶ listing ─▶ registry ─▶ credit ─▶ read ─▶ chunk ─▶ lines ─▶ batch
//! ```
//!
//! A worker thread lists the directories and reads the files ([`io`]). The [`registry`] recognizes
//! each listed file, even after rotation, and keeps an [`entry`] for it. When the feed has room for
//! more messages (a credit), the source requests a read, and [`lines`] splits it into messages. A
//! new entry is saved before its file is read, because the message ids derive from the entry's
//! serial number and must stay the same after a crash.

mod checkpoint;
pub(crate) mod container;
mod copies;
mod entry;
pub(crate) mod io;
mod lines;
mod registry;
pub(crate) mod report;
pub(crate) mod rotation;
mod round;
mod schedule;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use twox_hash::XxHash3_128;

use self::checkpoint::Header;
use self::container::Partials;
use self::io::{Data, FileEvent, FileRequest, HEAD_BYTES, Listing, Position, TAIL_BYTES};
use self::lines::{Chunk, Cursor, Labels, Output, READ_BYTES, Stamp};
use self::registry::Registry;
use self::report::Reporter;
use super::io::{Action, SourceCtx, SourceEvent};
use super::source::{
    BatchId, CheckpointError, Durable, Input, Oversized, Polled, Source, SourceError, Stop,
    Unsealed,
};
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::config::{FileFormat, FilePlan, SourceMode};
use crate::fanout::route::BoundRoute;
use crate::statefile::routed::Checkpoint;
use crate::status::report::SourceStatus;
use crate::time::Millis;

/// The extra linger while more is to be read, which spaces out batches and saves.
const BACKLOG_LINGER: Duration = Duration::from_millis(5);
/// The pause after a scan is at least this many times as long as the scan took, up to
/// [`MAX_SCAN_PAUSE`]. Slow scans would otherwise leave no time for reads.
const PAUSE_PER_SCAN: u32 = 10;
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(1);

/// How far a batch has moved an entry.
#[derive(Clone, Copy)]
struct Progress {
    batch: BatchId,
    serial: u64,
    position: Position,
    /// See [`entry::Record::sent`].
    sent: u64,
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
    partials: Partials,
    /// The logs whose partial lines will never be completed.
    ended: Vec<Arc<Path>>,
    /// The entries whose cursors have moved since the last batch.
    moved: Vec<u64>,
    /// The position of each moved entry at the end of each batch that is not acked.
    sealed: VecDeque<Progress>,
    /// The same for the batches that are acked and not on disk.
    acked: VecDeque<Progress>,
}

impl Files {
    pub fn new(plan: Arc<FilePlan>, saved: Option<&Checkpoint>) -> Result<Files, CheckpointError> {
        let (header, entries) = saved.map(checkpoint::decode).transpose()?.unwrap_or_default();
        Ok(Files {
            seed: header.seed,
            registry: Registry::new(plan.clone(), header, entries),
            reporter: Reporter::new(plan.clone(), header.lost_bytes),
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
            partials: Partials::default(),
            ended: Vec::new(),
            moved: Vec::new(),
            sealed: VecDeque::new(),
            acked: VecDeque::new(),
        })
    }

    fn handle_listing(&mut self, cx: &mut SourceCtx<'_>, listing: &Listing, asked_at: Millis) {
        let is_first = self.seed.is_none();
        self.seed.get_or_insert_with(|| cx.rng.u64(..));
        let busy = self.last.filter(|_| self.chunk.is_some()).map(|read| read.serial);
        let changes = self.registry.handle_listing(listing, cx.now, busy);
        self.ended = match changes.is_complete && busy.is_none() {
            true => self.registry.ended(self.partials.names(), cx.now.mono),
            false => Vec::new(),
        };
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
        // A file that is not open may have been rotated since the scan. The next scan will tell.
        entry.error = result.as_ref().err().filter(|_| !entry.is_read_by_path).cloned();
        entry.may_read = result.is_ok();
        let Ok(Data { bytes, head }) = result else { return };
        let is_whole = bytes.len() as u64 == read.from.tail_len() as u64 + read.len;
        let is_cut = !is_whole || !entry.has_head(&head);
        self.chunk = Chunk::new(read.from, bytes).filter(|_| !is_cut);
        if self.chunk.is_some() {
            entry.verify();
        } else {
            entry.reject(is_cut);
        }
    }

    /// Lets `write` append lines of an entry. `None` if the entry is gone or the source is stopped.
    fn append<T>(
        &mut self,
        cx: &mut SourceCtx<'_>,
        serial: u64,
        write: impl FnOnce(&mut Cursor, &mut Output<'_, '_>) -> T,
    ) -> Option<T> {
        let route = self.route.as_ref()?;
        let entry = self.registry.entries.get_mut(&serial)?;
        let salt = XxHash3_128::oneshot_with_seed(self.seed.unwrap_or(0), &serial.to_le_bytes());
        let before = entry.cursor.next;
        let labels = Labels::new(&self.plan, &entry.name);
        let mut streams = self.partials.take(&entry.name);
        for partial in streams.iter_mut().flatten() {
            // A replay must see all that follows a partial line, also in the other stream.
            if partial.holds.iter().all(|hold| hold.0 != serial) {
                partial.holds.push((serial, before));
            }
            self.moved.extend(partial.holds.iter().map(|hold| hold.0));
        }
        let mut out = Output {
            batch: &mut cx.batch,
            route,
            plan: &self.plan,
            file: Stamp { path: &entry.path, salt, read_at: cx.now.wall.0, labels: &labels },
            serial,
            end: entry.is_finished.then_some(entry.record.size),
            streams: &mut streams,
            sent: entry.record.sent,
            empty_lines: &mut self.reporter.empty_lines,
        };
        let result = write(&mut entry.cursor, &mut out);
        self.partials.put(&entry.name, streams);
        if entry.cursor.next != before && self.moved.last() != Some(&serial) {
            self.moved.push(serial);
        }
        Some(result)
    }

    /// Sends the partial lines of the logs that have ended.
    fn flush_partials(&mut self, cx: &mut SourceCtx<'_>) {
        while let Some(name) = self.ended.pop() {
            let last = self.registry.entries.iter().rfind(|(serial, entry)| {
                entry.name == name && self.partials.hold(&name, **serial).is_some()
            });
            match last.map(|(serial, _)| *serial) {
                Some(serial) => {
                    _ = self.append(cx, serial, |cursor, out| cursor.held = out.flush())
                }
                None => _ = self.partials.take(&name),
            }
        }
    }

    /// Requests the read that a credit covers.
    fn read(&mut self, cx: &mut SourceCtx<'_>) {
        let Some((read @ Read { serial, from, len }, _)) = self.next.take() else { return };
        let Some(entry) = self.registry.entries.get_mut(&serial) else { return };
        entry.read_at = cx.now.mono;
        let inode = entry.record.inode;
        let offset = from.offset - from.tail_len() as u64;
        let len = from.tail_len() + len as usize;
        let buffer = std::mem::take(&mut self.spare);
        cx.request(request(FileRequest::Read { inode, offset, len, buffer }));
        self.pending = Some(Pending::Read(read));
        self.last = Some(read);
    }

    /// Starts a scan that is due, or else chooses the next read.
    fn proceed(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.is_scanning || self.pending.is_some() {
            return;
        }
        if cx.now.mono >= self.scan_at {
            let mut scan = self.registry.scan(cx.now);
            scan.find_ends = self.seed.is_none() && self.plan.starts_at_end;
            scan.is_starting = self.scanned_at.is_none();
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
        self.next = None;
        self.chunk = None;
        self.spare = Vec::new();
        self.ended.clear();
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
        self.route = Some(cx.batch.bind_tableless_route());
        self.scan_at = cx.now.mono;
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
        if self.route.is_none() || cx.batch.must_wait_for_acks() {
            return Ok(Polled::Idle);
        }
        self.flush_partials(cx);
        let (Some(mut chunk), Some(Read { serial, len, .. })) = (self.chunk.take(), self.last)
        else {
            return Ok(Polled::Idle);
        };
        if self.append(cx, serial, |cursor, out| chunk.append(cursor, out)) == Some(false) {
            self.chunk = Some(chunk);
            return Ok(Polled::More);
        }
        self.spare = if len <= READ_BYTES { chunk.bytes } else { Vec::new() };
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
        self.route = None;
        self.saving = None;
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

    fn sealed(&mut self, batch: BatchId, _: u64) {
        let progress = |serial| {
            let entry = self.registry.entries.get(&serial)?;
            let position = self.partials.hold(&entry.name, serial).unwrap_or(entry.cursor.next);
            let is_plain = self.plan.format == FileFormat::Lines;
            let sent = if is_plain { 0 } else { entry.cursor.next.offset.max(entry.record.sent) };
            Some(Progress { batch, serial, position, sent })
        };
        self.sealed.extend(self.moved.drain(..).filter_map(progress));
    }

    fn acked(&mut self, below: BatchId) {
        while let Some(progress) = self.sealed.pop_front_if(|it| it.batch < below) {
            if let Some(entry) = self.registry.entries.get_mut(&progress.serial) {
                entry.record.acked = progress.position;
                entry.record.sent = progress.sent;
            }
            self.acked.push_back(progress);
        }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let Registry { next_serial, history, .. } = self.registry;
        let lost_bytes = self.reporter.lost_bytes;
        let header = Header { seed: self.seed, next_serial, lost_bytes, history };
        let shown = report::position(&self.registry, |entry| entry.record.acked.offset);
        checkpoint::encode(header, &self.registry.entries, shown)
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable) {
        while let Some(done) =
            self.acked.pop_front_if(|it| it.batch < durable.covers_batches_below())
        {
            let entry = self.registry.entries.entry(done.serial);
            entry.and_modify(|it| it.durable = done.position.offset);
        }
        cx.request(Action::Committed(Ok(())));
    }

    fn rewind(&mut self, _: &mut SourceCtx<'_>) {
        self.drop_input();
        self.moved.clear();
        self.sealed.clear();
        self.partials = Partials::default();
        self.registry.rewind();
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
