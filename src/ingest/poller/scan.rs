//! Decides where each query of a polling source begins and which rows are new, by applying the
//! [cursor rule](crate::ingest::cursor) to rows that are ordered by time.
//!
//! A row may become visible after rows with a later time, and no server can prove that this will
//! not happen. A time therefore counts as settled only once the source has seen a row that is newer
//! by at least `look_back`. Each pass reads from the settled position to the newest row, and skips
//! the rows that it has already sent.

use std::collections::VecDeque;
use std::time::Duration;

use super::dialect::{Page, Place, Row};
use crate::ingest::cursor::{Cursor, Entry};
use crate::time::Timestamp;

/// The rows that are read ahead. They and the largest group fit into a checkpoint.
pub(super) const MAX_JOURNAL: usize = 40_000;
/// The times that are kept apart within one look-back.
const SAMPLES: i64 = 16;

pub(super) struct Scan {
    pub cursor: Cursor<Place>,
    pub capacity: usize,
    /// In nanoseconds. `None` if every row is final when it is read.
    look_back: Option<i64>,
    /// Where the next page begins.
    after: Option<Place>,
    /// No row between the settled place and `after` was left unsettled.
    is_settling: bool,
    /// The time of the first row that was.
    first_open: Option<i64>,
    /// The final rows of the group that is being read.
    group: Vec<Entry>,
    /// The rows of this page that were passed, and those that were not.
    tally: (usize, usize),
    /// Rows before this time are final.
    bound: i64,
    /// The newest time that was seen, and some of the times within the look-back before it.
    newest: i64,
    samples: VecDeque<i64>,
    /// The journal was full at this time, so up to there the clock stands in for newer rows.
    overflow: Option<i64>,
}

impl Scan {
    pub fn new(cursor: Cursor<Place>, look_back: Option<Duration>) -> Scan {
        Scan {
            capacity: MAX_JOURNAL,
            look_back: look_back.map(|it| it.as_nanos().try_into().unwrap_or(i64::MAX)),
            after: cursor.settled().cloned(),
            is_settling: true,
            first_open: None,
            group: Vec::new(),
            tally: (0, 0),
            // A restart can fall between two groups of one time.
            bound: cursor.settled().map_or(i64::MIN, |place| place.time.0.saturating_add(1)),
            newest: i64::MIN,
            samples: VecDeque::new(),
            overflow: None,
            cursor,
        }
    }

    pub fn after(&self) -> Option<&Place> {
        self.after.as_ref()
    }

    /// The next page begins at the settled place.
    pub fn is_at_settled(&self) -> bool {
        self.after.as_ref() == self.cursor.settled()
    }

    pub fn go_back(&mut self) {
        self.after = self.cursor.settled().cloned();
    }

    /// This version of the row, or a later one, was sent. A lower version with a later time belongs
    /// to an index that was created again.
    pub fn is_sent(&self, row: &Entry) -> bool {
        let sent = self.cursor.sent(row.id);
        sent.is_some_and(|sent| row.version <= sent.version && row.value <= sent.value)
    }

    /// Takes note of a page that was requested up to `until`, before its rows are taken.
    pub fn begin(&mut self, page: &Page, until: Timestamp) {
        if self.is_at_settled() {
            self.is_settling = true;
            self.first_open = None;
        }
        self.group.clear();
        self.tally = (0, 0);
        let Some(look_back) = self.look_back else {
            self.bound = i64::MAX;
            return;
        };
        for time in page.rows.iter().map(|row| row.entry.value) {
            self.newest = self.newest.max(time);
            let last = self.samples.back();
            if last.is_none_or(|last| time.saturating_sub(*last) > look_back / SAMPLES) {
                self.samples.push_back(time);
            }
        }
        // The bound is the time of a row, so it never divides a unit of a coarse timestamp.
        let aged = self.newest.saturating_sub(look_back);
        while let Some(time) = self.samples.pop_front_if(|time| *time <= aged) {
            self.bound = self.bound.max(time);
        }
        self.bound = self.bound.max(self.bound_by_clock(until));
    }

    fn bound_by_clock(&self, until: Timestamp) -> i64 {
        let aged = until.0.saturating_sub(self.look_back.unwrap_or(0));
        self.overflow.map_or(i64::MIN, |time| time.min(aged).saturating_add(1))
    }

    fn is_final(&self, time: i64) -> bool {
        self.is_settling && time < self.bound
    }

    pub fn has_room(&self, row: &Row) -> bool {
        row.payload.is_none()
            || self.is_final(row.entry.value)
            || self.cursor.journal_len() < self.capacity
    }

    /// Moves past the next row of the page. `is_new` if it was sent just now.
    pub fn advance(&mut self, entry: Entry, closes: Option<Place>, is_new: bool) {
        self.is_settling = self.is_final(entry.value);
        if is_new && !(self.is_settling && closes.is_some()) {
            self.cursor.record(entry);
        }
        if self.is_settling {
            self.group.push(entry);
        } else {
            self.first_open.get_or_insert(entry.value);
            self.tally.1 += 1;
        }
        let Some(place) = closes else { return };
        if self.is_settling {
            self.pass(&place);
        }
        self.after = Some(place);
    }

    fn pass(&mut self, place: &Place) {
        *self.cursor.pass(self.group.len() as u64) = Some(place.clone());
        self.tally.0 += self.group.len();
        if place.within.is_some() {
            self.group.iter().for_each(|entry| self.cursor.forget_row(entry));
        }
        self.cursor.forget(place.time.0.saturating_sub(place.within.is_some().into()));
        self.group.clear();
    }

    /// Follows the last row of a page.
    pub fn end(&mut self, page: &Page) {
        if let Some(time) = page.window_end {
            self.is_settling = self.is_final(time.0);
            self.after = Some(Place::behind(time));
        }
        // Reading a few rows again now saves reading the rest of a backlog twice.
        let (passed, open) = self.tally;
        if page.has_more && open > 0 && open * 4 <= passed {
            self.go_back();
        }
    }

    /// The journal has no room for a row at `time`, so the pass ends. Returns whether the next one
    /// can settle enough to begin at once.
    pub fn handle_overflow(&mut self, time: i64, until: Timestamp) -> bool {
        let middle = self.first_open.unwrap_or(time).midpoint(time);
        if self.bound <= middle {
            self.overflow = Some(self.newest);
        }
        self.go_back();
        self.bound.max(self.bound_by_clock(until)) > middle
    }
}
