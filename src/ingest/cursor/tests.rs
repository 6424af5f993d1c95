//! A seeded model of the rule: random writers and commit orders, rewinds and restarts.

use std::collections::BTreeSet;

use super::*;

/// The longest time between taking a value and committing it.
const LATE: u64 = 3_000;
/// A tracking value and a row's id.
type Key = (i64, u64);

/// A table with a time as its tracking column, a poller, and a destination.
#[derive(Default)]
struct Model {
    now: u64,
    /// Milliseconds of one tracking value.
    unit: u64,
    capacity: usize,
    /// The value and the version of each committed row.
    rows: BTreeMap<u64, (i64, u64)>,
    /// The commit time, the row and the value of each open transaction.
    open: Vec<(u64, u64, i64)>,
    cursor: Cursor<Key>,
    /// The open batch is the last.
    batches: VecDeque<Vec<(u64, u64)>>,
    acked: BatchId,
    /// What was acked when `disk` was written, and what was acked since.
    durable: BTreeSet<(u64, u64)>,
    delivered: BTreeSet<(u64, u64)>,
    disk: Vec<u8>,
    missed: u64,
}

impl Model {
    fn write(&mut self, rng: &mut fastrand::Rng) {
        let is_update = rng.u8(..3) == 0;
        let id = if is_update { rng.u64(..20) } else { rng.u64(..) };
        let ahead = if rng.u8(..200) == 0 && !is_update { 1 << 40 } else { 0 };
        if self.open.iter().all(|(_, locked, _)| *locked != id) {
            let value = (self.now / self.unit) as i64 + ahead;
            self.open.push((self.now + rng.u64(..LATE), id, value));
        }
    }

    fn tick(&mut self, millis: u64) {
        self.now += millis;
        for (_, id, value) in self.open.extract_if(.., |(at, ..)| *at <= self.now) {
            let row = self.rows.entry(id).or_default();
            *row = (value, row.1 + 1);
        }
    }

    /// One pass, which ends after `limit` rows.
    fn pass(&mut self, look_back: &mut LookBack<i64>, limit: usize) {
        let now = Millis(self.now);
        let reached = (self.now / self.unit) as i64;
        let mut rows: Vec<_> = self.rows.iter().map(|(id, it)| ((it.0, *id), it.1)).collect();
        rows.sort_unstable();
        let newest = rows.iter().map(|((value, _), _)| *value).rfind(|value| *value <= reached);
        newest.into_iter().for_each(|value| look_back.observe(now, value));
        let is_full = self.cursor.journal_len() >= self.capacity;
        let by_rows = newest.map(|value| value - LATE.div_ceil(self.unit) as i64 - 1);
        let bound = by_rows.max(look_back.bound(now).copied().filter(|_| is_full));
        if let Some((low, high)) = self.cursor.count_range(now) {
            let count = rows.iter().filter(|(key, _)| Some(key) > low && key <= high).count();
            self.missed += self.cursor.handle_count(count as u64);
        }
        rows.retain(|(key, _)| Some(key) > self.cursor.settled());
        for ((value, id), version) in rows.into_iter().take(limit) {
            let is_new = self.cursor.sent_version(id, || value) < Some(version);
            if Some(value) <= bound {
                *self.cursor.pass(1) = Some((value, id));
                self.cursor.forget(value - 1);
            } else {
                bound.into_iter().for_each(|value| self.cursor.forget(value));
                if is_new && self.cursor.journal_len() >= self.capacity {
                    return;
                } else if is_new {
                    self.cursor.record(Entry { value, id, version });
                }
            }
            if is_new {
                self.batches.back_mut().expect("an open batch").push((id, version));
            }
        }
    }

    fn seal(&mut self) {
        self.cursor.seal(self.acked + self.batches.len() as BatchId - 1);
        self.batches.push_back(Vec::new());
    }

    fn ack(&mut self) {
        if self.batches.len() > 1 {
            for row in self.batches.pop_front().expect("a sealed batch") {
                assert!(self.delivered.insert(row), "{row:?} is sent again after its ack");
            }
            self.acked += 1;
            self.cursor.ack(self.acked);
        }
    }

    fn save(&mut self) {
        self.disk = postcard::to_vec(&self.cursor.save()).unwrap();
        self.durable.clone_from(&self.delivered);
    }

    /// Runs a story, and returns the rows whose last version is not delivered.
    fn run(&mut self, seed: u64, slips: bool) -> usize {
        let rng = &mut fastrand::Rng::with_seed(seed);
        self.unit = [1, 1_000, 5_000][rng.usize(..3)];
        self.capacity = rng.usize(8..200);
        self.batches = [Vec::new()].into();
        let duration = Duration::from_millis(LATE + self.unit);
        let mut look_back = LookBack::new(duration);
        self.save();
        for _ in 0..600 {
            self.tick(rng.u64(..100));
            match rng.u8(..40) {
                0..20 => self.write(rng),
                20..26 => self.pass(&mut look_back, rng.usize(..300)),
                26..31 => self.seal(),
                31..36 => self.ack(),
                36 | 37 => self.save(),
                38 => {
                    self.cursor.rewind();
                    self.batches = [Vec::new()].into();
                }
                _ => {
                    self.cursor = Cursor::restore(postcard::from_bytes(&self.disk).unwrap());
                    self.delivered.clone_from(&self.durable);
                    self.batches = [Vec::new()].into();
                    look_back = LookBack::new(duration);
                }
            }
            assert!(self.cursor.journal_len() <= self.capacity);
        }
        for round in 0..12 {
            if slips && round == 9 {
                self.rows.insert(20, (-1, 1));
            }
            self.tick(COUNT_INTERVAL.as_millis() as u64);
            self.pass(&mut look_back, usize::MAX);
            self.seal();
            (0..self.batches.len()).for_each(|_| self.ack());
        }
        self.rows.iter().filter(|(id, it)| !self.delivered.contains(&(**id, it.1))).count()
    }
}

#[test]
fn no_row_is_lost_or_sent_after_its_ack_and_the_journal_stays_bounded() {
    for seed in 0..150 {
        let mut model = Model::default();
        assert_eq!((model.run(seed, false), model.missed), (0, 0), "seed {seed}");
    }
}

#[test]
fn a_row_that_appears_behind_the_cursor_is_counted_once() {
    for seed in 0..20 {
        let mut model = Model::default();
        assert_eq!((model.run(seed, true), model.missed), (1, 1), "seed {seed}");
    }
}

#[test]
fn a_count_covers_a_bounded_range() {
    let mut cursor = Cursor::<u64>::default();
    (1..=COUNTED_ROWS * 5).for_each(|row| *cursor.pass(1) = Some(row));
    assert_eq!(cursor.count_range(Millis(0)), None);
    let range = cursor.count_range(Millis(0) + COUNT_INTERVAL);
    assert_eq!(range, Some((Some(&(COUNTED_ROWS * 3)), &(COUNTED_ROWS * 5))));
    assert_eq!(cursor.handle_count(COUNTED_ROWS * 2 + 3), 3);
}
