//! The worker thread of a file source. It lists, opens and reads files at the source's request,
//! because these calls can block and a shard must not. The source in `ingest::file` makes all
//! decisions.

pub(crate) mod archive;
mod candidates;
mod walk;

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use crossbeam_channel::{Receiver, RecvTimeoutError};
use hashbrown::{HashMap, HashSet};

use self::archive::{DecodedStream, MAGIC_BYTES};
use self::candidates::{CandidateFile, Candidates};
use super::Port;
use crate::config::FilePlan;
use crate::ingest::file::io::{
    Comparison, Data, FileEvent, FileRequest, Found, HEAD_BYTES, Inode, Listing, MAX_OPEN, Packing,
    Position, Scan, Skip, Skipped, TAIL_BYTES,
};
use crate::ingest::file::rotation::{self, Logs};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::os::limits::raise_open_files;
use crate::shard::message::WorkerHandle;

/// The wait before an answer is offered again to a full mailbox.
const RESEND_AFTER: Duration = Duration::from_millis(1);
/// Bytes of one step of the search for a file's last newline.
const SEARCH_BYTES: u64 = 64 << 10;
/// A scan begins to measure no further archive once it has decoded this much.
const MEASURE_BYTES: u64 = 64 << 20;
/// What a decoder keeps beside one line: more than the two reads that search for its end.
const HISTORY_BYTES: usize = 512 << 10;

/// The readers of the process, which share half of its descriptors.
static READERS: AtomicUsize = AtomicUsize::new(0);

/// The open files of a source. They outlast its thread, so that a reload loses no deleted file.
#[derive(Clone, Default)]
pub(super) struct OpenFiles(Arc<Mutex<HashMap<Inode, Arc<File>>>>);

impl OpenFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<Inode, Arc<File>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts the thread, which ends when the handle is dropped.
pub(super) fn start(plan: Arc<FilePlan>, files: OpenFiles, port: Port) -> io::Result<WorkerHandle> {
    let (sender, requests) = crossbeam_channel::unbounded();
    let thread = std::thread::Builder::new().name("tidegate-file".to_owned());
    thread.spawn(move || serve(FileReader::new(plan), &files, &requests, &port))?;
    Ok(Box::new(move |request| {
        if let WorkerRequest::File(request) = request {
            sender.send(request).expect("the thread runs while the handle exists");
        }
    }))
}

fn serve(mut reader: FileReader, files: &OpenFiles, requests: &Receiver<FileRequest>, port: &Port) {
    reader.open = files.lock().clone();
    for request in requests {
        let event = reader.handle(request);
        if matches!(event, FileEvent::Listed(_)) {
            files.lock().clone_from(&reader.open);
        }
        let mut event = WorkerEvent::File(event);
        while let Err(returned) = port.send(event) {
            // The source sends no request before it has this answer.
            if let Err(RecvTimeoutError::Disconnected) = requests.recv_timeout(RESEND_AFTER) {
                return;
            }
            event = returned;
        }
    }
}

/// A file of the last listing. It is not read again while it is unchanged.
struct ListedFile {
    candidate: CandidateFile,
    /// A read has shown a change for which the time stamps were too coarse.
    is_stale: bool,
    found: Found,
}

/// The files of one source.
pub(crate) struct FileReader {
    plan: Arc<FilePlan>,
    /// Half of the process's limit, which leaves the rest to sockets and state files.
    max_open: usize,
    open: HashMap<Inode, Arc<File>>,
    /// The files that the present scan keeps open.
    kept: HashSet<Inode>,
    listed: HashMap<Inode, ListedFile>,
    /// The archive that was read last.
    stream: Option<(Inode, DecodedStream)>,
    /// Bytes that the present scan has decoded to measure archives.
    measured: u64,
}

impl Drop for FileReader {
    fn drop(&mut self) {
        READERS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl FileReader {
    pub fn new(plan: Arc<FilePlan>) -> FileReader {
        READERS.fetch_add(1, Ordering::Relaxed);
        let max_open = usize::try_from(raise_open_files().unwrap_or(0) / 2).unwrap_or(usize::MAX);
        let (open, kept, listed) = Default::default();
        FileReader { plan, max_open, open, kept, listed, stream: None, measured: 0 }
    }

    pub fn handle(&mut self, request: FileRequest) -> FileEvent {
        match request {
            FileRequest::Scan(scan) => FileEvent::Listed(self.scan(&scan)),
            FileRequest::Read { inode, offset, len, buffer } => {
                FileEvent::Read(self.read(inode, offset, len, buffer).map_err(|e| e.to_string()))
            }
        }
    }

    fn read(&mut self, inode: Inode, at: u64, len: usize, mut buffer: Vec<u8>) -> io::Result<Data> {
        let listed = self.listed.get_mut(&inode).ok_or(io::ErrorKind::NotFound)?;
        let file = match self.open.get(&inode) {
            Some(file) => file,
            None => &open(&listed.candidate.path, inode)?,
        };
        if !listed.found.is_archive() {
            let bytes = read_at(file, at, len, buffer)?;
            let head = read_head(file)?;
            listed.is_stale |= listed.found.head != head || bytes.len() < len;
            return Ok(Data { bytes, head });
        }
        let mut stream = match self.stream.take() {
            Some((last, stream)) if last == inode && stream.reaches(at, len) => stream,
            _ => DecodedStream::open(file)?.ok_or(io::ErrorKind::InvalidData)?,
        };
        buffer.clear();
        let history = self.plan.max_record_bytes() as usize + HISTORY_BYTES;
        buffer.extend_from_slice(stream.read(at, len, history));
        self.stream = Some((inode, stream));
        Ok(Data { bytes: buffer, head: listed.found.head.clone() })
    }

    pub fn scan(&mut self, scan: &Scan) -> Listing {
        let differing = scan.compare.iter().filter(|it| self.differs(it).unwrap_or(true));
        let differing = differing.map(|it| (it.copy, it.original)).collect();
        self.close_unwanted(&scan.keep);
        let mut listing = Listing { differing, ..Listing::default() };
        let plan = self.plan.clone();
        let mut seen = HashSet::new();
        let mut candidates = Candidates::new(scan);
        let has_extension =
            |it: &CandidateFile| rotation::unpacked(rotation::file_name(&it.path)).is_some();
        let (archives, plain): (Vec<_>, Vec<_>) =
            candidates.matched(&plan).into_iter().partition(has_extension);
        let mut logs = Logs::default();
        for candidate in plain {
            let name = Arc::<Path>::from(&*candidate.path);
            let candidate = CandidateFile { decodes: false, ..candidate };
            if let Some(found) = self.list(candidate, scan, true, &mut seen, &mut listing) {
                logs.add(&found.path, &name, false);
                found.name = Some(name);
            }
        }
        scan.followed.iter().for_each(|it| logs.add(&it.path, &it.name, it.is_rotated));
        if scan.is_starting {
            candidates::add_subdirectories(scan, &mut logs);
        }
        listing.files.iter_mut().for_each(|found| found.log = logs.known(&found.path));
        let matched: HashSet<Inode> = archives.iter().map(|it| inode_of(&it.metadata)).collect();
        for candidate in candidates.others(&logs, &plan, &seen) {
            let log = logs.name_of(&candidate.path, &plan);
            let is_due = log.is_some() && nanoseconds(candidate.metadata.modified()) >= scan.since;
            let inode = inode_of(&candidate.metadata);
            if has_extension(&candidate) && !candidate.decodes {
                continue;
            }
            let name = matched.contains(&inode).then(|| Arc::from(&*candidate.path));
            if let Some(found) = self.list(candidate, scan, is_due, &mut seen, &mut listing) {
                found.name = name.filter(|_| !found.is_archive());
                found.log = log;
            }
        }
        for candidate in archives {
            let name = Arc::from(&*candidate.path);
            if let Some(found) = self.list(candidate, scan, true, &mut seen, &mut listing) {
                found.name = (!found.is_archive()).then_some(name);
            }
        }
        self.list_unnamed(scan, &mut seen, &mut listing);
        self.listed.retain(|inode, _| seen.contains(inode));
        listing.skipped.append(&mut candidates.skipped);
        listing
    }

    fn close_unwanted(&mut self, keep: &[Inode]) {
        let share = (self.max_open / READERS.load(Ordering::Relaxed).max(1)).clamp(1, MAX_OPEN);
        let (first, rest) = keep.split_at(share.min(keep.len()));
        // After a reload, the source learns only from this scan which files are deleted.
        let inherited =
            rest.iter().filter(|it| self.listed.is_empty() && self.open.contains_key(*it));
        self.kept = first.iter().chain(inherited).copied().collect();
        self.open.retain(|inode, _| self.kept.contains(inode));
        self.stream.take_if(|(inode, _)| !self.kept.contains(inode));
        self.measured = 0;
    }

    /// Adds a file to the listing, unless its inode is in `seen`. A read error is reported only if
    /// `is_due` is set.
    fn list<'a>(
        &mut self,
        candidate: CandidateFile,
        scan: &Scan,
        is_due: bool,
        seen: &mut HashSet<Inode>,
        listing: &'a mut Listing,
    ) -> Option<&'a mut Found> {
        let inode = inode_of(&candidate.metadata);
        let path = candidate.path.clone();
        if !seen.insert(inode) {
            return None;
        }
        match self.describe(candidate, scan) {
            Ok(found) => {
                listing.files.push(found);
                return listing.files.last_mut();
            }
            Err(error) if is_absent(&error) => _ = seen.remove(&inode),
            Err(error) if is_due || self.kept.contains(&inode) => {
                listing.skipped.push(unreadable(&path, Some(inode), &error));
            }
            Err(_) => {}
        }
        None
    }

    /// Adds the open files that the scan did not find under any path.
    fn list_unnamed(&mut self, scan: &Scan, seen: &mut HashSet<Inode>, listing: &mut Listing) {
        let unnamed: Vec<Inode> =
            self.open.keys().copied().filter(|it| !seen.contains(it)).collect();
        for inode in unnamed {
            let file = &self.open[&inode];
            let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
            match file.metadata() {
                Ok(metadata) => {
                    let candidate = CandidateFile { path, metadata, decodes: true };
                    self.list(candidate, scan, true, seen, listing);
                }
                Err(error) => listing.skipped.push(unreadable(&path, Some(inode), &error)),
            }
        }
    }

    /// The file that a path led to, without its names. It stays open if it is to be kept.
    fn describe(&mut self, candidate: CandidateFile, scan: &Scan) -> io::Result<Found> {
        let CandidateFile { path, metadata, decodes } = &candidate;
        let inode = inode_of(metadata);
        let is_kept = self.kept.contains(&inode);
        let stamp = |it: &Metadata| (it.ctime(), it.ctime_nsec(), it.len(), it.nlink());
        if let Some(ListedFile { candidate: last, is_stale: false, found }) =
            self.listed.get(&inode)
            && (stamp(&last.metadata), last.decodes) == (stamp(metadata), *decodes)
            && (last.path.as_os_str(), found.is_open) == (path.as_os_str(), is_kept)
            && !(scan.find_ends || is_kept && found.packing == Packing::Unmeasured)
        {
            return Ok(found.clone());
        }
        let file = self.open.get(&inode).cloned().map_or_else(|| open(path, inode), Ok)?;
        if is_kept {
            self.open.insert(inode, file.clone());
        }
        let head = read_head(&file)?;
        // The head is read later than the size, and the two must agree.
        let size = match head.len() {
            HEAD_BYTES => metadata.len().max(HEAD_BYTES as u64),
            len => len as u64,
        };
        let last_path = || {
            let listed = self.listed.get(&inode).map(|it| &it.found.path);
            listed
                .or_else(|| Some(&scan.followed.iter().find(|it| it.inode == inode)?.path))
                .cloned()
        };
        let mut found = Found {
            inode,
            created: nanoseconds(metadata.created()),
            modified: nanoseconds(metadata.modified()),
            size,
            head,
            path: fs::canonicalize(path)
                .map(Arc::from)
                .or_else(|error| last_path().ok_or(error))?,
            name: None,
            log: None,
            packing: Packing::Plain,
            is_deleted: metadata.nlink() == 0,
            is_open: is_kept,
            end: Position::default(),
        };
        if *decodes {
            self.unpack(&file, metadata.len(), &mut found)?;
        }
        let finds_end = scan.find_ends && !found.is_archive();
        let end = if finds_end { last_line_end(&file, size)? } else { Position::default() };
        self.listed.insert(inode, ListedFile { candidate, is_stale: false, found: found.clone() });
        Ok(Found { end, ..found })
    }

    /// If the file of `len` bytes is an archive, describes its content in place of its bytes.
    fn unpack(&mut self, file: &Arc<File>, len: u64, found: &mut Found) -> io::Result<()> {
        if let Some(ListedFile { candidate, found: last, .. }) = self.listed.get(&found.inode)
            && (candidate.metadata.len(), last.modified) == (len, found.modified)
            && (last.created == found.created)
            && (matches!(last.packing, Packing::Whole | Packing::Partial)
                || last.is_archive() && (!found.is_open || self.measured >= MEASURE_BYTES))
        {
            found.head = last.head.clone();
            found.size = last.size;
            found.packing = last.packing;
            return Ok(());
        }
        let Some(mut stream) = DecodedStream::open(file)? else {
            let has_extension = rotation::unpacked(rotation::file_name(&found.path)).is_some();
            if has_extension && found.head.len() < MAGIC_BYTES {
                found.head = Bytes::new();
                found.size = 0;
                found.packing = Packing::Partial;
            }
            return Ok(());
        };
        found.head = Bytes::copy_from_slice(stream.read(0, HEAD_BYTES, 0));
        if found.is_open && self.measured < MEASURE_BYTES {
            stream.measure();
            self.measured += stream.end();
        }
        (found.size, found.packing) = match stream.is_whole {
            None => (0, Packing::Unmeasured),
            Some(true) => (stream.end(), Packing::Whole),
            Some(false) => (stream.end(), Packing::Partial),
        };
        Ok(())
    }

    /// `None` if a file cannot be read.
    fn differs(&mut self, pair: &Comparison) -> Option<bool> {
        let ListedFile { found, .. } = self.listed.get(&pair.copy)?;
        let start = found.size.saturating_sub(HEAD_BYTES as u64);
        let mut read = |inode, at, len| Some(self.read(inode, at, len, Vec::new()).ok()?.bytes);
        let last = read(pair.copy, start, HEAD_BYTES)?;
        let differs = read(pair.original, start, last.len())? != last;
        let offset = pair.position.offset;
        let len = pair.position.tail_len();
        let tail = read(pair.original, offset - len as u64, len)?;
        Some(differs && Position::new(offset, &tail) == pair.position)
    }
}

/// Opens `path` if it still leads to `inode`. A FIFO that has taken its place does not block.
fn open(path: &Path, inode: Inode) -> io::Result<Arc<File>> {
    let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    let is_same = metadata.is_file() && inode_of(&metadata) == inode;
    is_same.then(|| Arc::new(file)).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Reads `len` bytes, or up to the end of the file, into `buffer`.
fn read_at(file: &File, offset: u64, len: usize, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
    buffer.reserve_exact(len.saturating_sub(buffer.len()));
    buffer.resize(len, 0);
    let mut filled = 0;
    while filled < len {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer.truncate(filled);
    Ok(buffer)
}

fn read_head(file: &File) -> io::Result<Bytes> {
    read_at(file, 0, HEAD_BYTES, Vec::new()).map(Bytes::from)
}

fn position_at(file: &File, offset: u64) -> io::Result<Position> {
    let start = offset.saturating_sub(TAIL_BYTES as u64);
    Ok(Position::new(offset, &read_at(file, start, (offset - start) as usize, Vec::new())?))
}

/// The position after the last newline in the first `size` bytes, or 0.
fn last_line_end(file: &File, size: u64) -> io::Result<Position> {
    let mut end = size;
    let mut bytes = Vec::new();
    while end > 0 {
        let start = end.saturating_sub(SEARCH_BYTES);
        bytes = read_at(file, start, (end - start) as usize, bytes)?;
        if let Some(at) = memchr::memrchr(b'\n', &bytes) {
            return position_at(file, start + at as u64 + 1);
        }
        end = start;
    }
    Ok(Position::default())
}

fn inode_of(metadata: &Metadata) -> Inode {
    Inode { device: metadata.dev(), number: metadata.ino() }
}

fn nanoseconds(time: io::Result<SystemTime>) -> u64 {
    let since = time.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since.and_then(|since| since.as_nanos().try_into().ok()).unwrap_or(0)
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn unreadable(path: &Path, inode: Option<Inode>, error: &io::Error) -> Skipped {
    Skipped { path: path.into(), inode, why: Skip::Unreadable(error.to_string()) }
}
