//! Records the context in which a saved cursor is valid: the types and collations of its columns,
//! and the WAL history of the server on which its values were read. If either changes, rows may
//! sort differently or appear behind the cursor.

use serde::{Deserialize, Serialize};

use super::catalog::CatalogColumn;

/// The types that hold each other's values, if they have the digits.
const FAMILIES: &[&[&str]] =
    &[&["int2", "int4", "int8", "numeric"], &["date", "timestamp"], &["varchar", "text"]];
const TIMES: &[&str] = &["date", "timestamp", "timestamptz"];
const MAX_MARKS: usize = 12;

/// A column of the key.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Definition {
    number: u32,
    /// The first type of its family.
    family: String,
    /// After the point; -1 for a date.
    digits: i32,
    collation: u32,
}

impl Definition {
    fn of(column: &CatalogColumn) -> Definition {
        let name = column.text("typname");
        let modifier = column.number("atttypmod");
        let digits = match name {
            "date" => -1,
            "timestamp" | "timestamptz" => modifier.map_or(6, u32::cast_signed),
            // The scale has 11 bits and a sign.
            "numeric" => modifier.map_or(i32::MAX, |it| (it.cast_signed() - 4) << 21 >> 21),
            _ => 0,
        };
        let family = FAMILIES.iter().find(|it| it.contains(&name)).map_or(name, |it| it[0]);
        let [number, collation] =
            ["attnum", "attcollation"].map(|it| column.number(it).unwrap_or(0));
        Definition { number, family: family.to_owned(), digits, collation }
    }

    /// Rows keep their values and their order when the column becomes `new`.
    fn widens_to(&self, new: &Definition) -> bool {
        *self == Definition { digits: self.digits, ..new.clone() } && self.digits <= new.digits
    }
}

/// How the key's columns differ from those that the cursor was saved for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyChange {
    /// Not at all, or they are wider.
    Harmless,
    /// Rows may have another order. `initial_offset` keeps its value.
    Order,
    /// The tracking column has values of another kind.
    Kind,
}

/// What a probe shows of the server's write-ahead log.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbedWal {
    /// When the server was started.
    pub started: i64,
    pub timeline: i64,
    /// Every visible row was committed before this position.
    pub end: i64,
    pub is_standby: bool,
    /// Where the recovery after that start has ended.
    pub recovered: Option<i64>,
    /// It has followed a primary since that start.
    pub has_streamed: bool,
}

/// The acked floor at a position of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct FloorMark {
    position: i64,
    floor: Option<i64>,
}

/// The server lacks rows that were seen, and gives their numbers to other rows.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WalFork {
    /// Rows up to this value are common to both histories.
    pub floor: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct CursorOrigin {
    /// Empty until the table is described.
    key: Vec<Definition>,
    /// The start and the timeline of the server, and whether it is a standby.
    server: Option<(i64, i64, bool)>,
    /// Ascending, and further apart with age. Every row that was seen precedes the last.
    marks: Vec<FloorMark>,
    /// The greatest tracking value of the last probe that found one, if it is an integer.
    pub newest: Option<i64>,
    /// The sequence gives values below those of existing rows.
    pub is_sequence_behind: bool,
}

impl CursorOrigin {
    pub fn is_defined(&self) -> bool {
        !self.key.is_empty()
    }

    /// Takes the columns of the key.
    pub fn define(&mut self, key: &[CatalogColumn]) -> KeyChange {
        let old = std::mem::replace(&mut self.key, key.iter().map(Definition::of).collect());
        if old.iter().zip(&self.key).all(|(old, new)| old.widens_to(new)) {
            return KeyChange::Harmless;
        }
        let families = [&old[0], &self.key[0]].map(|it| it.family.as_str());
        let is_alike = families[0] == families[1] || families.iter().all(|it| TIMES.contains(it));
        if is_alike { KeyChange::Order } else { KeyChange::Kind }
    }

    /// The table is started over.
    pub fn reset(&mut self) {
        *self = CursorOrigin { key: std::mem::take(&mut self.key), ..CursorOrigin::default() };
    }

    /// The cluster was upgraded. The new one continues the positions of the log on timeline 1.
    pub fn follow_upgrade(&mut self) {
        self.server = self.server.map(|(started, ..)| (started, 1, false));
    }

    /// Takes a probe with its `newest` value and the acked `floor`. `has_sent`: rows were sent
    /// since the last one, which may lie below a value that is far ahead.
    pub fn follow(
        &mut self,
        wal: ProbedWal,
        (newest, floor): (Option<i64>, Option<i64>),
        has_sent: bool,
    ) -> Option<WalFork> {
        let seen = self.marks.last().map_or(0, |mark| mark.position);
        let server = (wal.started, wal.timeline, wal.is_standby);
        let (started, timeline, was_standby) = self.server.unwrap_or(server);
        if wal.is_standby && (wal.timeline, wal.end) < (timeline, seen) {
            return None;
        }
        self.server = Some(server);
        let common = match wal.timeline - timeline {
            _ if wal.started == started => Some(seen),
            0 if wal.is_standby => Some(seen),
            // The primary of a standby may have recovered long ago.
            0 => wal.recovered.filter(|_| !was_standby).or((wal.end >= seen).then_some(seen)),
            // Without streaming, the last recovery may be one after the promotion.
            1 if !wal.is_standby && wal.has_streamed => wal.recovered,
            _ => None,
        };
        if common.unwrap_or(0) < seen {
            self.marks.retain(|mark| Some(mark.position) <= common);
            self.newest = None;
            return Some(WalFork { floor: self.marks.last().and_then(|mark| mark.floor) });
        }
        if has_sent || newest.is_some() && newest != self.newest {
            self.newest = newest.or(self.newest);
            self.mark(FloorMark { position: wal.end.max(seen), floor });
        }
        None
    }

    /// Drops the mark that leaves the smallest gap for its age.
    fn mark(&mut self, mark: FloorMark) {
        self.marks.push(mark);
        let gap = |marks: &[FloorMark]| {
            let age = mark.position - marks[2].position + 1;
            (marks[2].position - marks[0].position) as f64 / age as f64
        };
        let gaps = self.marks.windows(3).map(gap).enumerate();
        let smallest = gaps.min_by(|(_, one), (_, other)| one.total_cmp(other));
        if let Some((index, _)) = smallest.filter(|_| self.marks.len() > MAX_MARKS) {
            self.marks.remove(index + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIMARY: ProbedWal = ProbedWal {
        started: 1,
        timeline: 1,
        end: 0,
        is_standby: false,
        recovered: None,
        has_streamed: false,
    };

    /// What follows from `wal` after the rows 1 to 1000 were seen at ten times their number.
    fn fork(wal: ProbedWal) -> Option<Option<i64>> {
        let mut origin = CursorOrigin::default();
        for row in 1..=1000 {
            let wal = ProbedWal { end: row * 10, ..PRIMARY };
            assert_eq!(origin.follow(wal, (Some(row), Some(row - 1)), false), None);
        }
        assert_eq!(origin.marks.len(), MAX_MARKS);
        origin.follow(wal, (None, Some(1000)), false).map(|fork| fork.floor)
    }

    #[test]
    fn a_server_that_lacks_seen_rows_leads_back_to_a_common_mark() {
        let restarted = ProbedWal { started: 2, end: 20_000, ..PRIMARY };
        let promoted = ProbedWal { timeline: 2, has_streamed: true, ..restarted };
        assert_eq!(fork(restarted), None);
        assert_eq!(fork(ProbedWal { recovered: Some(10_000), ..promoted }), None);
        assert_eq!(
            fork(ProbedWal { is_standby: true, end: 50, ..restarted }),
            None,
            "it only lags"
        );
        let floor = fork(ProbedWal { recovered: Some(9_900), ..promoted }).flatten().unwrap();
        assert!((900..990).contains(&floor), "{floor}");
        assert_eq!(fork(promoted), Some(None), "the point of the fork is unknown");
        assert_eq!(fork(ProbedWal { end: 9_000, ..restarted }), Some(None), "a copy was restored");
    }
}
