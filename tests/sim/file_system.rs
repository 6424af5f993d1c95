//! One directory of a file system that reuses inodes, and the worker of a file source on top of it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use crate::ingest::file::io::{
    Comparison, Data, FileEvent, FileRequest, Found, HEAD_BYTES, Inode, Listing, Packing, Position,
    Scan,
};
use crate::ingest::file::rotation::bases;

const DIRECTORY: &str = "/logs";
/// Modification times count from here, which is after any first start.
const EPOCH: u64 = 1 << 62;

#[derive(Default)]
struct Node {
    bytes: Vec<u8>,
    created: u64,
    modified: u64,
    /// It is listed as an archive of `bytes`.
    is_archive: bool,
    /// The name that it has, or had last.
    name: String,
}

#[derive(Default)]
pub struct FileSystem {
    device: u64,
    /// Whether files record when they were created.
    has_birth_times: bool,
    /// Counts changes, and serves as their time.
    clock: u64,
    nodes: BTreeMap<u64, Node>,
    names: BTreeMap<String, u64>,
    open: BTreeSet<u64>,
}

impl FileSystem {
    pub fn new(has_birth_times: bool) -> FileSystem {
        FileSystem { has_birth_times, ..FileSystem::default() }
    }

    /// Creates a file under the lowest inode number that is free.
    pub fn create(&mut self, name: &str, bytes: &[u8]) {
        self.nodes.retain(|n, node| self.open.contains(n) || self.names.get(&node.name) == Some(n));
        let number = (1..).find(|n| !self.nodes.contains_key(n)).expect("a free number");
        let created = if self.has_birth_times { self.clock + 1 } else { 0 };
        self.nodes.insert(number, Node { created, name: name.into(), ..Node::default() });
        self.names.insert(name.into(), number);
        self.append(name, bytes);
    }

    pub fn append(&mut self, name: &str, bytes: &[u8]) {
        self.change(name).extend(bytes);
    }

    pub fn truncate(&mut self, name: &str) {
        self.change(name).clear();
    }

    pub fn rename(&mut self, from: &str, to: &str) {
        let number = self.names.remove(from).expect("the file exists");
        self.nodes.get_mut(&number).expect("its node").name = to.into();
        self.names.insert(to.into(), number);
    }

    /// Replaces a file by its archive, which gets a new time unless it `keeps_time`.
    pub fn compress(&mut self, from: &str, to: &str, keeps_time: bool) {
        let Node { bytes, modified, .. } = &self.nodes[&self.names[from]];
        let bytes = bytes.clone();
        let modified = *modified;
        self.create(to, &bytes);
        let node = self.nodes.get_mut(&self.names[to]).expect("its node");
        node.is_archive = true;
        node.modified = if keeps_time { modified } else { node.modified };
        self.delete(from);
    }

    pub fn delete(&mut self, name: &str) {
        self.names.remove(name);
    }

    /// The worker is gone, and the device may come back under another number.
    pub fn reboot(&mut self, is_renumbered: bool) {
        self.open.clear();
        self.device += u64::from(is_renumbered);
    }

    fn change(&mut self, name: &str) -> &mut Vec<u8> {
        let node = self.nodes.get_mut(&self.names[name]).expect("its node");
        self.clock += 1;
        node.modified = self.clock;
        &mut node.bytes
    }

    /// What the worker answers, if its globs match the names for which `is_matched` is true.
    pub fn answer(&mut self, request: FileRequest, is_matched: impl Fn(&str) -> bool) -> FileEvent {
        match request {
            FileRequest::Scan(scan) => FileEvent::Listed(self.scan(&scan, is_matched)),
            FileRequest::Read { inode, offset, len, .. } => {
                assert!(self.open.contains(&inode.number), "a read of a file that is not open");
                let all = &self.nodes[&inode.number].bytes;
                let bytes = slice(all, offset as usize, len).to_vec();
                FileEvent::Read(Ok(Data { bytes, head: slice(all, 0, HEAD_BYTES).to_vec().into() }))
            }
        }
    }

    fn scan(&mut self, scan: &Scan, is_matched: impl Fn(&str) -> bool) -> Listing {
        let device = self.device;
        let is_kept = |number: u64| scan.keep.contains(&Inode { device, number });
        self.open.retain(|number| is_kept(*number));
        let bytes = |it: &Inode| self.nodes.get(&it.number).map(|node| &node.bytes);
        let differs = |Comparison { copy, original, position }: &&Comparison| {
            bytes(copy).zip(bytes(original)).is_none_or(|(copy, all)| {
                let before = slice(all, 0, position.offset as usize);
                !all.starts_with(copy) && Position::new(position.offset, before) == *position
            })
        };
        let differing =
            scan.compare.iter().filter(differs).map(|it| (it.copy, it.original)).collect();
        let mut files = Vec::new();
        for (&number, node) in &self.nodes {
            let is_linked = self.names.get(&node.name) == Some(&number);
            let is_named = is_linked && !node.is_archive && is_matched(&node.name);
            if !is_linked && !self.open.contains(&number) {
                continue;
            }
            self.open.extend(is_kept(number).then_some(number));
            let path: Arc<Path> = Path::new(DIRECTORY).join(&node.name).into();
            let base = bases(node.name.as_bytes()).next().filter(|_| is_linked);
            let log =
                base.map(|it| Path::new(DIRECTORY).join(String::from_utf8(it).expect("text")));
            let packing = match (node.is_archive, is_kept(number)) {
                (false, _) => Packing::Plain,
                (true, false) => Packing::Unmeasured,
                (true, true) => Packing::Whole,
            };
            files.push(Found {
                log: log.map(Arc::from),
                packing,
                is_deleted: !is_linked,
                inode: Inode { device, number },
                created: node.created,
                modified: EPOCH + node.modified,
                size: if packing == Packing::Unmeasured { 0 } else { node.bytes.len() as u64 },
                head: slice(&node.bytes, 0, HEAD_BYTES).to_vec().into(),
                name: is_named.then(|| path.clone()),
                path,
                is_open: is_kept(number),
                end: Position::default(),
            });
        }
        Listing { files, skipped: Vec::new(), differing }
    }
}

fn slice(bytes: &[u8], start: usize, len: usize) -> &[u8] {
    &bytes[start.min(bytes.len())..(start + len).min(bytes.len())]
}
