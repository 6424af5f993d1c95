//! Decides which followed files stay open, since a source may use only a limited number of file
//! descriptors, and which file is read next.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use super::entry::{Entry, Presence, Stage};
use super::io::Inode;

/// The number of newest files with unread lines that are opened before any older file.
const NEWEST_FIRST: usize = 8;

/// Why a file should be open, the strongest reason first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// It might not be found again.
    Unmatched,
    Newest,
    Readable,
    Backlog,
    Idle,
    Missing,
}

/// The files in order of priority for the available descriptors. An idle file stays
/// open if it can, since its last lines are otherwise lost if it is written and deleted at once.
pub(super) fn open_order(entries: &BTreeMap<u64, Entry>) -> Vec<Inode> {
    let mut names = HashSet::new();
    let mut all = Vec::new();
    let is_followed = |it: &&Entry| it.stage == Stage::Followed && it.presence != Presence::Gone;
    for entry in entries.values().filter(is_followed) {
        let is_first = entry.has_unread() && names.insert(entry.name.as_os_str());
        let age = u64::MAX - entry.record.modified;
        let rank = match entry.presence {
            Presence::Open if !entry.place.is_matched => (Need::Unmatched, 0),
            Presence::Missing => (Need::Missing, 0),
            _ if is_first && entry.cursor.held.is_none() => (Need::Readable, entry.read_at.0),
            _ if entry.backlog() > 0 => (Need::Backlog, age),
            _ => (Need::Idle, age),
        };
        all.push((rank, entry.record.inode, entry.record.modified));
    }
    let mut readable: Vec<_> = all.iter_mut().filter(|it| it.0.0 == Need::Readable).collect();
    readable.sort_by_key(|it| Reverse(it.2));
    readable.into_iter().take(NEWEST_FIRST).for_each(|it| it.0.0 = Need::Newest);
    all.sort_by_key(|it| it.0);
    all.into_iter().map(|it| it.1).collect()
}

/// The entries that had something to read after the last scan, so that idle ones cost no time.
#[derive(Default)]
pub(super) struct ReadQueue {
    serials: BTreeSet<u64>,
    /// The same by name, oldest first. That is the order in which the files of a log are read.
    by_name: HashMap<Arc<Path>, Vec<u64>>,
}

impl ReadQueue {
    pub fn new(entries: &BTreeMap<u64, Entry>) -> ReadQueue {
        let mut queue = ReadQueue::default();
        for (&serial, entry) in entries.iter().filter(|(_, entry)| entry.has_unread()) {
            queue.serials.insert(serial);
            queue.by_name.entry(entry.name.clone()).or_default().push(serial);
        }
        queue
    }

    /// The entry to read next, among those below the serial number `limit`. Files take turns, and
    /// the previous turn was that of `last`. Archives are read one after another, because the
    /// worker has one decoder.
    pub fn choose(
        &mut self,
        entries: &BTreeMap<u64, Entry>,
        limit: u64,
        last: Option<u64>,
    ) -> Option<u64> {
        let has_unread = |serial: &u64| entries[serial].has_unread();
        if let Some(last) = last.filter(|it| self.serials.contains(it) && !has_unread(it)) {
            self.serials.remove(&last);
        }
        let is_ready = |serial: &u64| {
            let entry = &entries[serial];
            let log = &self.by_name[&entry.name];
            entry.is_ready() && log.iter().copied().find(has_unread) == Some(*serial)
        };
        let ready =
            |from: u64| self.serials.range(from.min(limit)..limit).copied().filter(is_ready);
        let is_archive = |serial: &u64| entries[serial].record.is_archive;
        let has_turn =
            |serial: &u64| !is_archive(serial) || ready(0).find(is_archive) == Some(*serial);
        ready(last.map_or(0, |last| last + 1)).chain(ready(0)).find(has_turn)
    }
}
