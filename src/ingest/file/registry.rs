//! Keeps an entry for each followed file, and matches each directory listing against the entries.
//!
//! An entry follows a file's content, because log rotation changes names and inodes. When an
//! entry's inode is missing or has other content, the next scan searches its directory for the
//! renamed file, a copy or a compressed archive.
//!
//! A file that belongs to no entry gets a new one, starting at offset 0, if it matches a glob or is
//! a new *sibling* (a rotated file of a matched log; see `rotation`). An entry is kept as long as a
//! sibling has its content, so that the sibling is not sent again.
//!
//! A file is recognized by its inode, its creation time, its first 1 KiB and the 256 bytes before
//! the position.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::{HashMap, HashSet};

use super::checkpoint::{self, Header, History};
use super::entry::{Entry, Origin, Presence, Stage};
use super::io::{
    Comparison, Followed, Found, Inode, Listing, Packing, Position, Scan, Skip, shown,
};
use super::lines::Cursor;
use super::report::Changes;
use super::round::Round;
use super::schedule::ReadQueue;
use super::{copies, rotation, schedule};
use crate::config::FilePlan;
use crate::time::{Millis, Now};

/// How long a missing file is searched for, because a scan can fall between a rotation's steps.
const SEARCH_TIME: Duration = Duration::from_secs(1);
/// The same if no other file waits for it, and the longest that other files wait for an archive.
const LONG_SEARCH_TIME: Duration = Duration::from_secs(5);
/// The least time for which a container's partial line waits for its rest in a log that is not
/// rotated, so that a short `rotate_wait` does not split the lines of a running container.
const MIN_PARTIAL_LINE_WAIT: Duration = Duration::from_secs(10);
/// The most entries of siblings that are not followed. Above it, [`History::since`] moves.
const MAX_RETIRED: usize = 1000;

/// The entries by serial number, which is the order in which they were created.
pub(super) struct Registry {
    plan: Arc<FilePlan>,
    pub entries: BTreeMap<u64, Entry>,
    pub next_serial: u64,
    pub history: History,
    /// The entries below this serial are on disk, so the ids of their lines survive a crash.
    pub saved_below: u64,
    /// The entries below this serial come from the checkpoint.
    restored_below: u64,
    unread: ReadQueue,
    /// A new file has found no room in the checkpoint.
    is_full: bool,
    /// The new siblings of the last scan, with their modification times and when those changed.
    sighted: HashMap<Inode, (u64, Millis)>,
}

impl Registry {
    pub fn new(plan: Arc<FilePlan>, header: Header, entries: BTreeMap<u64, Entry>) -> Registry {
        let Header { next_serial, history, .. } = header;
        Registry {
            plan,
            entries,
            next_serial,
            history,
            saved_below: next_serial,
            restored_below: next_serial,
            unread: ReadQueue::default(),
            is_full: false,
            sighted: HashMap::new(),
        }
    }

    /// The request for the next listing.
    pub fn scan(&self, now: Now) -> Scan {
        let since = self.history.since.unwrap_or(nanoseconds(now));
        let mut scan = Scan { keep: schedule::open_order(&self.entries), since, ..Scan::default() };
        for entry in self.entries.values().filter(|entry| entry.presence != Presence::Gone) {
            scan.followed.push(Followed {
                inode: entry.record.inode,
                path: entry.path.clone(),
                name: entry.name.clone(),
                is_rotated: entry.place.is_rotated,
                was_empty: entry.was_empty,
            });
            if entry.presence == Presence::Missing {
                scan.search.push((entry.directory().into(), entry.earliest_copy()));
            }
            scan.compare.extend(entry.successor.map(|successor| Comparison {
                copy: entry.record.inode,
                original: successor,
                position: Position::default(),
            }));
            if let Origin::CopyOf(originals, _) = &entry.origin {
                let originals = originals.iter().filter_map(|serial| self.entries.get(serial));
                scan.compare.extend(originals.map(|original| Comparison {
                    copy: entry.record.inode,
                    original: original.record.inode,
                    position: original.cursor.next,
                }));
            }
        }
        scan.search.sort_by(|a, b| (a.0.as_os_str(), a.1).cmp(&(b.0.as_os_str(), b.1)));
        scan.search.dedup_by(|a, b| a.0.as_os_str() == b.0.as_os_str());
        scan
    }

    /// Takes the answer to [`Registry::scan`]. Lines of the `busy` entry are still in memory.
    pub fn handle_listing(&mut self, listing: &Listing, now: Now, busy: Option<u64>) -> Changes {
        let mut round = Round::new(listing, now.mono, busy);
        let displaced = self.confirm(&mut round);
        round.reserve_unfinished_archives();
        if !displaced.is_empty() {
            round.index(&self.entries);
        }
        for serial in displaced.into_iter().rev() {
            match self.entries.get(&serial).map(|entry| entry.presence) {
                Some(Presence::Missing) => self.relocate(&mut round, serial),
                Some(_) => self.replace(&mut round, serial),
                None => {}
            }
        }
        // A file that looks new may be the one that an entry has just lost.
        if !round.changes.needs_scan {
            self.admit(&mut round, nanoseconds(now));
        }
        if round.changes.is_complete {
            let entries = &mut self.entries;
            let below = self.restored_below;
            round.changes.needs_save |=
                copies::detect(entries, &listing.differing, below, now.mono);
            self.forget_oldest_siblings(nanoseconds(now));
        }
        self.retire(&mut round);
        self.unread = ReadQueue::new(&self.entries);
        round.changes
    }

    /// The entry to read next, if the previous turn was that of `last`.
    pub fn choose(&mut self, last: Option<u64>) -> Option<u64> {
        self.unread.choose(&self.entries, self.saved_below, last)
    }

    /// Moves each cursor back to the acked position.
    pub fn rewind(&mut self) {
        for Entry { cursor, record, .. } in self.entries.values_mut() {
            let is_verified = cursor.is_verified;
            *cursor = Cursor::at(record.acked);
            cursor.is_verified = is_verified;
        }
        self.unread = ReadQueue::new(&self.entries);
    }

    pub fn followed(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.values().filter(|entry| entry.stage == Stage::Followed)
    }

    /// Those of the `names` whose logs have ended: their files are read, and are finished or have
    /// not changed for a long time. The log of a container that has exited stays in place.
    pub fn ended<'a>(
        &self,
        names: impl Iterator<Item = &'a Arc<Path>>,
        now: Millis,
    ) -> Vec<Arc<Path>> {
        let wait = self.plan.rotate_wait.max(MIN_PARTIAL_LINE_WAIT);
        let mut names: HashSet<&Arc<Path>> = names.collect();
        if !names.is_empty() {
            let has_ended = |entry: &Entry| {
                let is_quiet = now.since(entry.changed_at) >= wait;
                let is_over = entry.is_finished || entry.packing == Packing::Partial || is_quiet;
                (is_over && entry.is_read() || entry.presence == Presence::Gone)
                    && entry.cursor.held.is_none()
            };
            for entry in self.followed().filter(|entry| !has_ended(entry)) {
                names.remove(&entry.name);
            }
        }
        let mut names: Vec<_> = names.into_iter().cloned().collect();
        names.sort();
        names
    }

    /// Updates each entry whose file is still in place. Returns the entries whose file may have
    /// been replaced, or was already missing before this scan, newest entry first.
    fn confirm(&mut self, round: &mut Round<'_>) -> Vec<u64> {
        let listing = round.listing;
        let files: HashMap<Inode, &Found> = listing.files.iter().map(|it| (it.inode, it)).collect();
        let unreadable: HashSet<Inode> = listing.skipped.iter().filter_map(|it| it.inode).collect();
        let mut displaced = Vec::new();
        // After a truncation two entries may name one inode, which belongs to the younger.
        for (&serial, entry) in self.entries.iter_mut().rev() {
            let inode = entry.record.inode;
            let before = entry.presence;
            if before == Presence::Gone {
                continue;
            }
            let is_free = !round.claimed.contains_key(&inode);
            match files.get(&inode) {
                Some(found) if is_free && entry.is_continued_by(found) => {
                    round.claimed.insert(inode, serial);
                    let was_followed = entry.stage == Stage::Followed;
                    review(entry, found, &self.plan);
                    round.changes.needs_save |= entry.update(found, round.now);
                    entry.is_read_by_path = was_followed && !found.is_open && !found.is_archive();
                    // Its new place may have siblings that come before the new file.
                    round.changes.needs_scan |=
                        before == Presence::Missing && entry.path == found.path;
                    displaced.extend(entry.may_be_replaced().then_some(serial));
                    continue;
                }
                Some(found) if before != Presence::Missing && entry.has_inode(found) => {
                    entry.reject(true);
                }
                None if unreadable.contains(&inode) => {
                    entry.presence = Presence::Unreadable;
                    continue;
                }
                _ => entry.presence = Presence::Missing,
            }
            entry.successor = None;
            match before {
                Presence::Missing => displaced.push(serial),
                _ => round.changes.needs_scan = true,
            }
        }
        displaced
    }

    /// Moves an entry whose open file was deleted to a longer copy under its name, as rsync and
    /// editors leave one. That takes two scans, of which the second compares the files.
    fn replace(&mut self, round: &mut Round<'_>, serial: u64) {
        let archive = round.find_copy(&self.entries, serial).map(|found| found.inode);
        round.reserved.extend(archive);
        let found = round.find_replacement(&self.entries, serial).filter(|_| archive.is_none());
        let Some(entry) = self.entries.get_mut(&serial) else { return };
        let compared = entry.successor.take();
        let Some(found) = found else { return };
        round.changes.needs_scan = true;
        if compared != Some(found.inode) {
            entry.successor = Some(found.inode);
        } else if round.listing.differing.contains(&(entry.record.inode, found.inode)) {
            entry.reject_successor(found);
        } else {
            self.move_to_copy(round, serial, found, false);
        }
    }

    /// Moves a missing entry to the file that has its content now, or gives it up.
    fn relocate(&mut self, round: &mut Round<'_>, serial: u64) {
        let Some(entry) = self.entries.get(&serial) else { return };
        let is_truncated = round.is_truncated(entry);
        let renumbered = round.find_renumbered(entry);
        let copy = || round.find_copy(&self.entries, serial);
        let replacement = || round.find_replacement(&self.entries, serial);
        if renumbered.is_none()
            && let Some(found) = copy().or_else(replacement)
        {
            return self.move_to_copy(round, serial, found, is_truncated);
        }
        let Some(entry) = self.entries.get_mut(&serial) else { return };
        if let Some(found) = renumbered {
            round.claimed.insert(found.inode, serial);
            review(entry, found, &self.plan);
            entry.update(found, round.now);
            round.changes.needs_scan = true;
            round.changes.needs_save = true;
            return;
        }
        let searched = round.now.since(*entry.missing_since.get_or_insert(round.now));
        let is_followed = entry.stage == Stage::Followed;
        if searched < if is_followed { SEARCH_TIME } else { LONG_SEARCH_TIME }
            || round.awaits_directory(entry, self.is_full)
        {
            return;
        }
        if round.awaits_copy(entry) {
            entry.is_overdue = searched >= LONG_SEARCH_TIME;
            return;
        }
        if is_followed {
            round.changes.report_gone(entry, is_truncated);
        }
        entry.presence = Presence::Gone;
        entry.is_wanted = is_followed;
        entry.cursor = Cursor::at(entry.cursor.next);
        entry.error = None;
        round.changes.needs_save = true;
    }

    fn move_to_copy(&mut self, round: &mut Round<'_>, serial: u64, to: &Found, is_truncated: bool) {
        if let Some(unread) = round.claimed.insert(to.inode, serial) {
            self.entries.remove(&unread);
        }
        if is_truncated && to.is_archive() {
            // The copy from which the archive was made may have an entry too.
            let is_source = |it: &Entry| {
                let has_left = it.place.is_deleted || it.presence == Presence::Missing;
                let is_rotated = rotation::bases(rotation::file_name(&it.path)).next().is_some();
                has_left && is_rotated && it.origin != Origin::Distinct && it.resembles(&to.head)
            };
            let sources = self.entries.range(serial + 1..).filter(|(_, it)| is_source(it));
            let source = sources.min_by_key(|(_, it)| it.record.modified.abs_diff(to.modified));
            if let Some(source) = source.map(|it| *it.0) {
                self.entries.remove(&source);
            }
        }
        let Some(entry) = self.entries.get_mut(&serial) else { return };
        if entry.stage == Stage::Followed {
            let path = shown(&entry.path);
            let copy = shown(&to.path);
            let offset = entry.cursor.next.offset;
            let what = if is_truncated { "truncated" } else { "replaced" };
            let text = format!("{path} was {what}; its copy {copy} is read from {offset}");
            round.changes.notes.push(text);
        }
        entry.move_to_copy(to, is_truncated, round.now);
        round.changes.needs_scan = true;
        round.changes.needs_save = true;
    }

    /// Creates entries for the new siblings and then for the new matched files, oldest first.
    fn admit(&mut self, round: &mut Round<'_>, wall: u64) {
        let is_first = self.history.since.is_none();
        let Some(mut new) = self.new_siblings(round, wall) else {
            round.changes.needs_scan = true;
            return;
        };
        let since = *self.history.since.get_or_insert(wall);
        round.changes.is_complete = true;
        self.is_full = false;
        round.changes.needs_save |= is_first;
        self.reuse_empty_entries(round, &mut new);
        // A log that has just given its entry away may be the original of a later sibling.
        new.retain(|sibling| is_first || !self.awaits_truncation(round, sibling.record.inode));
        let listing = round.listing;
        let is_new = |it: &&Found| it.name.is_some() && round.is_free(it);
        let mut matched: Vec<&Found> = listing.files.iter().filter(is_new).collect();
        matched.retain(|it| it.modified >= self.history.skipped_before);
        matched.sort_by_key(|found| (found.modified, &found.name));
        for found in matched {
            let Some(name) = found.name.clone() else { continue };
            match found.unsuited() {
                Some(why) => round.changes.skip(name, found.inode, why),
                None => new.push(Entry::new(found, name, round.now)),
            }
        }
        if new.is_empty() {
            return;
        }
        let mut used: usize = checkpoint::sizes(self.entries.values()).iter().sum();
        let mut admitted = Vec::new();
        // If the checkpoint cannot hold every file, the newest files are admitted first.
        for (size, entry) in checkpoint::sizes(new.iter()).into_iter().zip(new).rev() {
            let modified = entry.record.modified;
            let room = if modified < since { checkpoint::ROOM_FOR_OLD } else { checkpoint::ROOM };
            if used + size <= room {
                used += size;
                admitted.push(entry);
            } else if is_first && self.plan.starts_at_end && self.restored_below == 0 {
                self.history.skipped_before =
                    self.history.skipped_before.max(since.min(modified + 1));
            } else if entry.stage == Stage::Followed {
                self.is_full = true;
                round.changes.skip(entry.path, entry.record.inode, Skip::TooMany);
            }
        }
        for entry in admitted.into_iter().rev() {
            round.changes.report_new(&entry);
            self.entries.insert(self.next_serial, entry);
            self.next_serial += 1;
        }
    }

    /// Entries for the siblings that hold lines which no entry has had. `None` if one is listed for
    /// the first time: the next scan shows whether it is part of a rotation that this one missed.
    fn new_siblings(&mut self, round: &mut Round<'_>, wall: u64) -> Option<Vec<Entry>> {
        let since = self.history.since;
        let listing = round.listing;
        let now = round.now;
        let is_new = |it: &&Found| {
            it.name.is_none()
                && it.log.as_ref().is_some_and(|log| round.is_free(it) && self.plan.matches(log))
                && (it.is_blank() || !it.head.is_empty())
                // An older file that is compressed later may get a new time, so it needs an entry.
                && (it.modified >= since.unwrap_or(wall) || since.is_none() && !it.is_archive())
        };
        let mut siblings: Vec<&Found> = listing.files.iter().filter(is_new).collect();
        let before = std::mem::take(&mut self.sighted);
        for found in &siblings {
            let unchanged = before.get(&found.inode).filter(|it| it.0 == found.modified);
            self.sighted.insert(found.inode, *unchanged.unwrap_or(&(found.modified, now)));
        }
        if since.is_some() && siblings.iter().any(|found| !before.contains_key(&found.inode)) {
            return None;
        }
        siblings.sort_by_cached_key(|&found| rotation::age(&found.path, found.modified));
        let mut new = Vec::new();
        for found in siblings {
            let Some(name) = found.log.clone() else { continue };
            if since.is_some() && self.awaits_truncation(round, found.inode) {
                continue;
            }
            let is_quiet = now.since(self.sighted[&found.inode].1) >= self.plan.rotate_wait;
            if let Some(why) = found.unsuited() {
                if since.is_some() {
                    round.changes.skip(found.path.clone(), found.inode, why);
                }
            } else if since.is_none() || !found.is_blank() || is_quiet {
                let mut entry = Entry::new(found, name, now);
                if since.is_none() || found.is_blank() {
                    entry.stage = Stage::Ignored;
                }
                if since.is_some() && found.is_blank() {
                    round.changes.report_damage(&entry);
                }
                new.push(entry);
            }
        }
        Some(new)
    }

    /// Whether a new sibling is the recent copy of a file without an entry. Both then wait, because
    /// the original is probably about to be truncated.
    fn awaits_truncation(&self, round: &mut Round<'_>, sibling: Inode) -> bool {
        let listing = round.listing;
        let changed_at = self.sighted.get(&sibling).map(|(_, changed_at)| *changed_at);
        changed_at.is_some_and(|changed_at| round.now.since(changed_at) < copies::COPY_WAIT)
            && listing
                .files
                .iter()
                .find(|found| found.inode == sibling)
                .is_some_and(|found| round.hold_original(found))
    }

    /// A file without a line has too few bytes for its copy to be recognized. Its entry therefore
    /// goes to the oldest new sibling, which keeps the order of the lines and their ids. If the
    /// file itself has been renamed since, it takes its place among the `siblings` by its age.
    fn reuse_empty_entries(&mut self, round: &mut Round<'_>, siblings: &mut Vec<Entry>) {
        for (serial, entry) in &mut self.entries {
            let is_empty = entry.has_no_line();
            let was_empty = std::mem::replace(&mut entry.was_empty, is_empty);
            let is_renamed = entry.place.is_sibling && entry.stage == Stage::Followed;
            let is_log = !entry.place.is_rotated || is_renamed;
            if !was_empty || !is_log || entry.cursor.next.offset > 0 {
                continue;
            }
            let is_copy = |sibling: &Entry| {
                sibling.stage == Stage::Followed
                    && sibling.name == entry.name
                    && !entry.resembles(&sibling.head)
                    && (!is_renamed || is_older(sibling, entry))
            };
            let Some(at) = siblings.iter().position(is_copy) else { continue };
            round.claimed.retain(|_, owner| owner != serial);
            let displaced = std::mem::replace(entry, siblings.remove(at));
            round.changes.report_new(entry);
            if is_renamed {
                round.reserved.insert(displaced.record.inode);
                let at = siblings.partition_point(|sibling| is_older(sibling, &displaced));
                siblings.insert(at, displaced);
            }
        }
    }

    fn forget_oldest_siblings(&mut self, wall: u64) {
        let retired = self.entries.iter().filter(|(_, entry)| entry.stage != Stage::Followed);
        let mut retired: Vec<_> =
            retired.map(|(serial, it)| (it.record.modified, *serial)).collect();
        retired.sort_unstable();
        let excess = retired.len().saturating_sub(MAX_RETIRED);
        for (modified, serial) in retired.into_iter().take(excess).filter(|it| it.0 < wall) {
            self.entries.remove(&serial);
            self.history.since = self.history.since.max(Some(modified + 1));
        }
    }

    /// Finishes rotated files, reports lost bytes, and closes what has nothing more to deliver.
    fn retire(&mut self, round: &mut Round<'_>) {
        let Round { now, changes, busy, .. } = round;
        let wait = self.plan.rotate_wait;
        self.entries.retain(|serial, entry| {
            changes.needs_save |= !entry.is_wanted;
            if !entry.is_wanted || entry.stage != Stage::Followed || *busy == Some(*serial) {
                return entry.is_wanted;
            }
            let is_quiet = entry.packing == Packing::Whole || now.since(entry.changed_at) >= wait;
            // The next scan may still find a successor.
            let is_settled = changes.is_complete;
            let has_ended = entry.is_present() && entry.place.is_rotated && is_quiet;
            entry.is_finished =
                has_ended && entry.packing != Packing::Partial && (is_settled || entry.is_finished);
            let is_read = entry.is_read();
            let is_expired = is_read && has_ended && is_settled && !entry.place.is_matched;
            let is_over = is_expired || entry.presence == Presence::Gone;
            if is_over || (is_read && entry.packing != Packing::Partial) {
                changes.report_loss(entry, is_over);
                // No read verifies a copy that ends before the position.
                entry.verify();
            }
            if !is_over || entry.record.acked != entry.cursor.next {
                return true;
            }
            changes.needs_save = true;
            if is_expired {
                changes.report_closed(entry);
                entry.stage = Stage::Retired;
            }
            is_expired && (entry.place.is_sibling || entry.place.is_deleted)
        });
    }
}

/// Decides whether an entry is still wanted, given the file that it is about to be updated from.
fn review(entry: &mut Entry, found: &Found, plan: &FilePlan) {
    entry.resume_if_changed(found);
    let was_blank = entry.record.head_len == 0 && !found.head.is_empty();
    if entry.stage == Stage::Ignored && (found.name.is_some() || was_blank) {
        entry.is_wanted = false;
    } else if let Some(Skip::Compressed | Skip::Utf16) = found.unsuited() {
        // The file was empty when it was found.
        entry.is_wanted = false;
    } else if !entry.is_listed && !plan.matches(&entry.name) {
        // The globs have changed since the last run.
        match found.name.clone().or(found.log.clone().filter(|log| plan.matches(log))) {
            Some(name) => entry.name = name,
            None => entry.is_wanted = false,
        }
    }
}

/// Whether the rotated file of `entry` was rotated before that of `other`.
fn is_older(entry: &Entry, other: &Entry) -> bool {
    rotation::age(&entry.path, entry.record.modified)
        < rotation::age(&other.path, other.record.modified)
}

fn nanoseconds(now: Now) -> u64 {
    now.wall.0.saturating_mul(1000)
}
