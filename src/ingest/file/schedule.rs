//! Decides which followed files stay open, since a source may use only a limited number of file
//! descriptors, and which file is read next.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hashbrown::HashSet;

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

/// The entry to read next. Files take turns, and the previous turn was that of `last`. Archives
/// are read one after another, because the worker has one decoder.
pub(super) fn choose<'a>(
    entries: impl Iterator<Item = (&'a u64, &'a Entry)>,
    last: Option<u64>,
) -> Option<u64> {
    let mut names = HashSet::new();
    let mut has_archive = false;
    let mut ready = entries
        .filter(|(_, it)| it.has_unread() && names.insert(it.name.as_os_str()) && it.is_ready())
        .filter(|(_, it)| !it.record.is_archive || !std::mem::replace(&mut has_archive, true))
        .map(|(serial, _)| *serial);
    let first = ready.next()?;
    [first].into_iter().chain(ready).find(|serial| Some(*serial) > last).or(Some(first))
}
