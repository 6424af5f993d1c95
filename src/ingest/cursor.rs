//! The rule by which every polling source moves its cursor: the cursor moves only past rows that
//! can no longer change, so that a row that commits late is not missed.
//!
//! The *settled* key stays behind the lowest tracking value that a row can still get. Rows beyond
//! it are sent at once, read again until they settle, and recognized in a bounded *journal*. A
//! periodic count behind the settled key finds rows that came later still.
//!
//! In each pass, a poller:
//!
//! 1. Finds the bound up to which rows are final, by a proof of the server or by a [`LookBack`].
//! 2. Reads from [`Cursor::settled`] to the bound, sends the rows that [`Cursor::sent_version`]
//!    does not know, and calls [`Cursor::pass`] and [`Cursor::forget`]. This takes no memory.
//! 3. Reads beyond the bound and sends rows by the same test, with [`Cursor::record`], until
//!    [`Cursor::journal_len`] leaves no room. Further rows wait for step 2.
//! 4. Counts the rows of [`Cursor::count_range`], if there is one, for [`Cursor::handle_count`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::source::BatchId;
use crate::time::Millis;

/// The time between two counts.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// A count covers between one and two times this many rows, once so many were passed.
const COUNTED_ROWS: u64 = 50_000;
/// The entries of a saved journal that share one value.
const GROUP_ENTRIES: usize = 64;
/// The observations that a [`LookBack`] keeps apart within its duration.
const OBSERVATIONS: u32 = 16;

/// A row beyond the settled key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    /// Its tracking value, or any number that [`Cursor::forget`] gets only after the row is passed.
    pub value: i64,
    /// A hash of its identity.
    pub id: u64,
    /// 0 if rows have no versions, which takes no room in a checkpoint.
    pub version: u64,
}

/// The rows that the settled key has passed since it was `after`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Passed<K> {
    after: Option<K>,
    rows: u64,
}

impl<K: Clone> Passed<K> {
    fn nothing(settled: &Option<K>) -> [Passed<K>; 2] {
        [(); 2].map(|()| Passed { after: settled.clone(), rows: 0 })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct CursorPosition<K> {
    settled: Option<K>,
    /// The range that is counted, and the one that replaces it when that has grown.
    passed: [Passed<K>; 2],
    /// The number of the next entry.
    entries: u64,
    /// Entries up to this value are not needed.
    forgotten: Option<i64>,
}

/// Entries of a saved journal, with the greatest of their values.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct JournalGroup {
    value: i64,
    ids: Vec<[u8; 8]>,
    /// Empty if all are 0.
    versions: Vec<u64>,
}

/// A cursor in a checkpoint: three keys, and for each entry 8 bytes and its version as a varint.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct SavedCursor<K> {
    settled: Option<K>,
    /// `None`: counts begin at the settled key.
    passed: Option<[Passed<K>; 2]>,
    journal: Vec<JournalGroup>,
}

impl<K: Clone> SavedCursor<K> {
    /// A cursor that has sent all rows up to `settled`, and these `entries`.
    pub fn new(settled: Option<K>, mut entries: Vec<Entry>) -> SavedCursor<K> {
        entries.sort_unstable();
        let group = |entries: &[Entry]| {
            let has_versions = entries.iter().any(|entry| entry.version != 0);
            JournalGroup {
                value: entries.last().map_or(i64::MAX, |entry| entry.value),
                ids: entries.iter().map(|entry| entry.id.to_le_bytes()).collect(),
                versions: entries.iter().filter(|_| has_versions).map(|it| it.version).collect(),
            }
        };
        let journal = entries.chunks(GROUP_ENTRIES).map(group).collect();
        SavedCursor { settled, passed: None, journal }
    }

    /// Leaves out the range of the count if a key of it `is_long`.
    pub fn shorten(&mut self, is_long: impl Fn(&K) -> bool) {
        self.passed.take_if(|it| it.iter().filter_map(|range| range.after.as_ref()).any(is_long));
    }

    /// The cursor that has yet to pass the rows which a count covers.
    pub fn before_counted_rows(self) -> SavedCursor<K> {
        let settled = self.passed.map_or(self.settled, |[counted, _]| counted.after);
        SavedCursor { settled, passed: None, journal: self.journal }
    }

    /// Without its journal a cursor only repeats rows.
    pub fn clear_journal(&mut self) {
        self.journal.clear();
    }
}

impl<K: Clone> Default for SavedCursor<K> {
    fn default() -> SavedCursor<K> {
        SavedCursor::new(None, Vec::new())
    }
}

/// Which rows are read, and which are acked. `K` is a place in the order of the rows, which only
/// the server has to be able to compare. After a rewind, reading continues at the settled key.
#[derive(Debug)]
pub(crate) struct Cursor<K> {
    read: CursorPosition<K>,
    /// The position at the end of each batch that moved the cursor and is not acked.
    sealed: VecDeque<(BatchId, CursorPosition<K>)>,
    acked: CursorPosition<K>,
    /// By id and number. An entry stays until the position that forgets or replaces it is acked.
    journal: BTreeMap<(u64, u64), Entry>,
    /// The number of each entry that replaces another, and the key of that other.
    replaced: VecDeque<(u64, (u64, u64))>,
    count_at: Option<Millis>,
    /// The counted range keeps its start, because it will be read again.
    pub holds_counted_range: bool,
}

impl<K: Clone + PartialEq> Default for Cursor<K> {
    fn default() -> Cursor<K> {
        Cursor::restore(SavedCursor::default())
    }
}

impl<K: Clone + PartialEq> Cursor<K> {
    pub fn restore(SavedCursor { settled, passed, journal: groups }: SavedCursor<K>) -> Cursor<K> {
        let mut journal = BTreeMap::new();
        for JournalGroup { value, ids, versions } in groups {
            for (index, id) in ids.into_iter().map(u64::from_le_bytes).enumerate() {
                let version = versions.get(index).copied().unwrap_or(0);
                journal.insert((id, 0), Entry { value, id, version });
            }
        }
        let passed = passed.unwrap_or_else(|| Passed::nothing(&settled));
        let acked = CursorPosition { settled, passed, entries: 1, forgotten: None };
        let sealed = VecDeque::new();
        let replaced = VecDeque::new();
        Cursor {
            read: acked.clone(),
            sealed,
            acked,
            journal,
            replaced,
            count_at: None,
            holds_counted_range: false,
        }
    }

    /// The acked position.
    pub fn save(&self) -> SavedCursor<K> {
        let acked = self.journal.iter().filter(|((_, number), _)| *number < self.acked.entries);
        let entries = acked.map(|(_, entry)| *entry).collect();
        let saved = SavedCursor::new(self.acked.settled.clone(), entries);
        SavedCursor { passed: Some(self.acked.passed.clone()), ..saved }
    }

    /// Every row up to this key is sent.
    pub fn settled(&self) -> Option<&K> {
        self.read.settled.as_ref()
    }

    /// The settled key of the acked position, and the number of acked rows beyond it.
    pub fn acked(&self) -> (Option<&K>, usize) {
        let rows = match self.acked.entries {
            entries if entries == self.read.entries => self.journal.len(),
            entries => self.journal.keys().filter(|(_, number)| *number < entries).count(),
        };
        (self.acked.settled.as_ref(), rows)
    }

    /// Passes this many `rows`, whether they were sent now or before. The caller stores the new
    /// settled key in the result, so it can reuse the memory of the old one.
    #[inline]
    pub fn pass(&mut self, rows: u64) -> &mut Option<K> {
        let CursorPosition { settled, passed, .. } = &mut self.read;
        if passed[1].rows >= COUNTED_ROWS && !self.holds_counted_range {
            passed[0] = Passed { after: settled.clone(), rows: 0 };
            passed.swap(0, 1);
        }
        passed.iter_mut().for_each(|range| range.rows += rows);
        settled
    }

    /// Every row with a value up to this one is passed. The room is free once that is acked.
    pub fn forget(&mut self, value: i64) {
        if !self.journal.is_empty() {
            self.read.forgotten = Some(value);
        }
    }

    /// The last version of this row that was sent, if the journal has it. Its entry takes `value`,
    /// because a checkpoint rounds values up.
    #[inline]
    pub fn sent_version(&mut self, id: u64, value: impl FnOnce() -> i64) -> Option<u64> {
        if self.journal.is_empty() {
            return None;
        }
        let (_, entry) = self.journal.range_mut((id, 0)..=(id, u64::MAX)).next_back()?;
        entry.value = value();
        Some(entry.version)
    }

    /// The last entry of this row.
    pub fn sent(&self, id: u64) -> Option<&Entry> {
        self.last(id).map(|(_, entry)| entry)
    }

    fn last(&self, id: u64) -> Option<(&(u64, u64), &Entry)> {
        self.journal.range((id, 0)..=(id, u64::MAX)).next_back()
    }

    /// This row is passed, though others of its value are not. An entry with a later value stays.
    pub fn forget_row(&mut self, row: &Entry) {
        if let Some((&key, _)) = self.last(row.id).filter(|(_, entry)| entry.value <= row.value) {
            self.replaced.push_back((self.read.entries, key));
            self.read.entries += 1;
        }
    }

    /// Records a row that was sent from beyond the settled key. It replaces an earlier version.
    pub fn record(&mut self, entry: Entry) {
        let id = entry.id;
        let number = self.read.entries;
        self.replaced.extend(self.last(id).map(|(key, _)| (number, *key)));
        self.journal.insert((id, number), entry);
        self.read.entries += 1;
    }

    /// The entries in memory, which the caller bounds.
    #[inline]
    pub fn journal_len(&self) -> usize {
        self.journal.len()
    }

    /// If a count is due, its range: above the first key, and up to the second. The cursor must not
    /// pass a row until the answer is handled.
    pub fn count_range(&mut self, now: Millis) -> Option<(Option<&K>, &K)> {
        if now < *self.count_at.get_or_insert(now + COUNT_INTERVAL) {
            return None;
        }
        self.count_at = Some(now + COUNT_INTERVAL);
        let after = self.read.passed[0].after.as_ref();
        let settled = self.read.settled.as_ref()?;
        (after != Some(settled)).then_some((after, settled))
    }

    /// Takes the number of rows in that range, and returns how many of them appeared after the
    /// cursor had passed. A row that left the range since the last count hides one of those.
    pub fn handle_count(&mut self, rows: u64) -> u64 {
        let [counted, next] = &mut self.read.passed;
        let missed = rows.saturating_sub(counted.rows);
        counted.rows = rows;
        next.rows = rows.min(next.rows + missed).max(next.rows);
        missed
    }

    /// The result of [`Cursor::handle_count`], which later counts then find again.
    pub fn missed_rows(&self, rows: u64) -> u64 {
        rows.saturating_sub(self.read.passed[0].rows)
    }

    /// Whether the counted range is so large that its start is due to move.
    pub fn is_counted_range_full(&self) -> bool {
        self.read.passed[1].rows >= COUNTED_ROWS
    }

    /// Later counts begin at the settled key, because other rows lie behind it than were read.
    pub fn restart_count(&mut self) {
        self.read.passed = Passed::nothing(&self.read.settled);
    }

    /// The read position differs from that of the last batch.
    pub fn has_moved(&self) -> bool {
        self.read != *self.sealed.back().map_or(&self.acked, |(_, position)| position)
    }

    /// Everything that was read is acked.
    pub fn is_acked(&self) -> bool {
        self.read == self.acked
    }

    pub fn seal(&mut self, id: BatchId) {
        if self.has_moved() {
            self.sealed.push_back((id, self.read.clone()));
        }
    }

    pub fn ack(&mut self, below: BatchId) {
        let mut has_passed = false;
        while let Some((_, position)) = self.sealed.pop_front_if(|(id, _)| *id < below) {
            has_passed |= position.forgotten != self.acked.forgotten
                || position.settled != self.acked.settled;
            self.acked = position;
        }
        let CursorPosition { entries, forgotten, .. } = self.acked;
        while let Some((_, key)) = self.replaced.pop_front_if(|(number, _)| *number < entries) {
            self.journal.remove(&key);
        }
        if has_passed {
            self.journal.retain(|key, entry| key.1 >= entries || Some(entry.value) > forgotten);
        }
    }

    /// Goes back to the acked position.
    pub fn rewind(&mut self) {
        self.sealed.clear();
        self.replaced.clear();
        self.read = self.acked.clone();
        self.journal.retain(|(_, number), _| *number < self.acked.entries);
    }
}

/// Bounds the cursor where the server gives no proof, if no row is later than a given duration.
///
/// Where tracking values are times, the bound is the newest value that is not in the future, minus
/// that duration. Only rows move it, so it waits for a writer or a replica that stalls. This type
/// gives the bound for other values, and for a journal that is full of rows within the duration:
/// the newest value as it was that long ago.
#[derive(Debug)]
pub(crate) struct LookBack<V> {
    duration: Duration,
    /// The newest value in each step of time, with the first and the last time of that step.
    seen: VecDeque<(Millis, Millis, V)>,
}

impl<V: PartialEq> LookBack<V> {
    pub fn new(duration: Duration) -> LookBack<V> {
        LookBack { duration, seen: VecDeque::new() }
    }

    /// Takes the newest value that the server has, whether it was read or not.
    pub fn observe(&mut self, now: Millis, newest: V) {
        match self.seen.back_mut() {
            Some((_, _, last)) if *last == newest => {}
            Some((first, at, last)) if now.since(*first) < self.duration / OBSERVATIONS => {
                *at = now;
                *last = newest;
            }
            _ => self.seen.push_back((now, now, newest)),
        }
        while self.seen.get(1).is_some_and(|(_, at, _)| now.since(*at) >= self.duration) {
            self.seen.pop_front();
        }
    }

    /// The newest value that was observed at least the duration ago.
    pub fn bound(&self, now: Millis) -> Option<&V> {
        let aged = self.seen.iter().take_while(|(_, at, _)| now.since(*at) >= self.duration);
        aged.last().map(|(_, _, value)| value)
    }
}

#[cfg(test)]
mod tests;
