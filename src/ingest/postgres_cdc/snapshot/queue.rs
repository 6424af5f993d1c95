//! Tracks the tables whose existing rows are being sent (a *snapshot*), and the progress of each.
//!
//! Each table has two cursors. One covers the rows that were appended to batches, and the other
//! only the rows whose batches are acknowledged. Only the second is saved, in the same checkpoint
//! as the WAL position of those batches, so a restart skips no row (I1).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use hashbrown::{HashMap, HashSet};

use super::catalog::SnapshotLayout;
use crate::config::{TableName, row_condition};
use crate::ingest::source::BatchId;
use crate::statefile::snapshots::{
    Cursor, MAX_REREADS, MAX_SNAPSHOTS, Reading, Snapshots, TableSnapshot,
};
use crate::status::problem::Problem;
use crate::status::snapshots::{SnapshotRequest, SnapshotStage, SnapshotStatus};
use crate::time::Millis;

/// The most keys that one chunk reads again.
pub const REREAD_KEYS: usize = 256;
/// With this many keys to read again, the scan waits. The rest of the room is for rows that move.
pub const MANY_REREADS: usize = MAX_REREADS / 2;
/// The rate is measured over one to two of these.
const RATE_PERIOD: Duration = Duration::from_secs(5);

/// What a repair that empties the consumers' copies needs of a snapshot, from the less to the more
/// urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepairStep {
    /// The snapshot gets ready to send its first row, and then waits for the TRUNCATE.
    Truncate,
    /// The copies are incomplete until the snapshot has finished.
    Refill,
}

/// The snapshot of one table.
#[derive(Debug)]
pub struct Entry {
    /// Unique in the queue. A snapshot that starts over gets a new one.
    pub id: u64,
    /// With the cursor of the acked batches.
    pub saved: TableSnapshot,
    /// The cursor of the appended rows.
    cursor: Cursor,
    /// That cursor has moved since the last batch.
    has_moved: bool,
    /// The cursor at the end of each batch that moved it and is not acked.
    sealed: VecDeque<(BatchId, Cursor)>,
    /// Why the table cannot be read.
    pub obstacle: Option<Problem>,
    pub retry_at: Millis,
    pub repair: Option<RepairStep>,
    pub estimate: Option<u64>,
    /// The acked rows at two earlier times.
    samples: Option<[(Millis, u64); 2]>,
}

impl Entry {
    fn new(id: u64, saved: TableSnapshot) -> Entry {
        let cursor = saved.cursor.clone();
        let sealed = VecDeque::new();
        let retry_at = Millis(0);
        let (has_moved, obstacle, estimate, samples) = Default::default();
        Entry {
            id,
            saved,
            cursor,
            has_moved,
            sealed,
            obstacle,
            retry_at,
            repair: None,
            estimate,
            samples,
        }
    }

    pub fn table(&self) -> TableName {
        TableName { schema: self.saved.schema.clone(), name: self.saved.name.clone() }
    }

    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// The cursor, to move it with the batch under construction.
    pub fn advance(&mut self) -> &mut Cursor {
        self.has_moved = true;
        &mut self.cursor
    }

    /// Reading has begun and is not finished, so the table's changes matter.
    pub fn is_under_way(&self) -> bool {
        !self.saved.key.is_empty() && !self.cursor.is_done()
    }

    /// Whether the snapshot sends all rows.
    fn renews_copy(&self) -> bool {
        self.saved.condition.is_none()
    }

    /// Adopts the table's key. Returns whether that has made the snapshot start over.
    pub fn adopt(&mut self, layout: &SnapshotLayout) -> bool {
        let saved = &mut self.saved;
        let key = layout.key_names();
        let order = layout.order();
        let is_same = (saved.oid, &saved.key, &saved.reading.order) == (layout.oid, &key, &order);
        let starts_over = !is_same && !saved.key.is_empty();
        saved.oid = layout.oid;
        saved.key = key;
        saved.reading.order = order;
        if starts_over {
            self.start_over();
        }
        starts_over
    }

    /// Whether an UPDATE that lacks a TOAST value may have moved the row with this key behind the
    /// cursor, by a new value in the order column. Changes do not tell the old value.
    pub fn may_pass_over(&self, key: &[u8]) -> bool {
        self.saved.reading.order_by.is_some()
            && !self.cursor.is_at_end
            && !key.is_empty()
            && !self.cursor.rereads.iter().any(|known| known == key)
    }

    /// Reading more rows than needed is always safe, so this takes effect without an ack. The rows
    /// get new ids, because consumers may need them again and must not drop them.
    fn start_over(&mut self) {
        self.saved.reading.id_seed = 0;
        self.saved.cursor = Cursor::default();
        self.samples = None;
        self.rewind();
    }

    /// Starts over under a new id, which ends the current scan.
    fn start_over_as(&mut self, id: u64) {
        self.start_over();
        self.saved.key.clear();
        self.id = id;
    }

    /// The step by which this snapshot precedes others. A blocked one interrupts them for another
    /// attempt only if its copies are incomplete.
    fn urgency(&self, now: Millis) -> Option<RepairStep> {
        let step = self.repair.filter(|_| !self.cursor.is_done())?;
        let is_due = self.obstacle.is_none() || step == RepairStep::Refill && self.retry_at <= now;
        is_due.then_some(step)
    }

    /// Goes back to the acked batches.
    fn rewind(&mut self) {
        self.sealed.clear();
        self.cursor = self.saved.cursor.clone();
        self.has_moved = false;
    }

    /// Later batches may lack rows that an abandoned change has replaced, so their rows are read
    /// again. Their changes are not, so the keys that those have added stay.
    fn abandon(&mut self, through: BatchId) {
        let kept = self.sealed.partition_point(|(batch, _)| *batch <= through);
        let last = self.sealed.range(..kept).next_back();
        let base = last.map_or(&self.saved.cursor, |(_, cursor)| cursor).clone();
        let known: HashSet<&Vec<u8>> = base.rereads.iter().collect();
        let later = self.sealed.range_mut(kept..).map(|(_, cursor)| cursor);
        let mut has_room = true;
        for cursor in later.chain([&mut self.cursor]) {
            let added = std::mem::replace(cursor, base.clone()).rereads;
            cursor.rereads.extend(added.into_iter().filter(|key| !known.contains(key)));
            has_room &= cursor.rereads.len() <= MAX_REREADS;
        }
        if !has_room {
            self.start_over();
        }
    }

    /// Records the acked rows for the rate.
    pub fn sample(&mut self, now: Millis) {
        let sample = (now, self.saved.cursor.rows);
        self.samples = Some(match self.samples {
            Some([_, newer]) if now.since(newer.0) > 2 * RATE_PERIOD => [sample; 2],
            Some([_, newer]) if now.since(newer.0) >= RATE_PERIOD => [newer, sample],
            samples => samples.unwrap_or([sample; 2]),
        });
    }

    fn status(&self, now: Millis, is_current: bool) -> SnapshotStatus {
        let stage = match &self.obstacle {
            _ if self.saved.cursor.is_done() => SnapshotStage::Done,
            Some(why) => SnapshotStage::Blocked(why.clone()),
            None if is_current || self.cursor.is_done() => SnapshotStage::Reading,
            None => SnapshotStage::Queued,
        };
        let rows_done = self.saved.cursor.rows;
        let sample = self.samples.map(|[older, _]| older).filter(|(at, _)| *at < now);
        let rate = sample
            .filter(|_| stage == SnapshotStage::Reading)
            .map(|(at, rows)| rows_done.saturating_sub(rows) as f64 / now.since(at).as_secs_f64());
        let left = self.estimate.and_then(|estimate| estimate.checked_sub(rows_done));
        let seconds = left.zip(rate).map(|(left, rate)| left as f64 / rate);
        SnapshotStatus {
            table: self.table(),
            condition: self.saved.condition.clone(),
            stage,
            rows_done,
            rows_estimate: self.estimate,
            rows_per_second: rate,
            eta: seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
        }
    }
}

/// What a list of the captured tables has changed.
pub struct Followed {
    pub has_changed: bool,
    /// The tables whose unfinished snapshots were dropped.
    pub dropped: Vec<TableName>,
    /// A table has found no room.
    pub is_full: bool,
}

/// The snapshots of a capture, in the order in which they are read.
#[derive(Debug, Default)]
pub struct Queue {
    entries: Vec<Entry>,
    /// The finished ones, which no turn has to look at.
    done: Vec<Entry>,
    /// `snapshot = "initial"`: every captured table gets an entry, which stays when it is done.
    is_initial: bool,
    /// The captured tables were listed since the start.
    is_listed: bool,
    /// A snapshot with an order column was queued since the start.
    pub has_had_order_by: bool,
    next_id: u64,
}

impl Queue {
    /// Continues `saved` under the current configuration, which `captures` these tables.
    pub fn new(saved: Snapshots, is_initial: bool, captures: impl Fn(&str, &str) -> bool) -> Queue {
        let mut queue = Queue { is_initial, ..Queue::default() };
        for table in saved.tables {
            let stays = match (saved.is_initial, is_initial) {
                (true, false) => table.is_requested && !table.cursor.is_done(),
                // The initial snapshot has all rows, and so replaces one with a condition.
                (false, true) => table.condition.is_none(),
                _ => true,
            };
            if stays && captures(&table.schema, &table.name) {
                queue.push(table);
            }
        }
        queue.set_aside();
        queue
    }

    /// Moves the entries whose last batch is acked.
    fn set_aside(&mut self) {
        self.done.extend(self.entries.extract_if(.., |entry| entry.saved.cursor.is_done()));
    }

    fn all(&self) -> impl Iterator<Item = &Entry> {
        self.done.iter().chain(&self.entries)
    }

    fn push(&mut self, table: TableSnapshot) {
        self.has_had_order_by |= table.reading.order_by.is_some();
        self.next_id += 1;
        self.entries.push(Entry::new(self.next_id, table));
    }

    /// The state that covers the acked batches.
    pub fn checkpoint(&self) -> Snapshots {
        let tables = self.all().map(|entry| &entry.saved);
        let tables = tables.filter(|table| self.is_initial || !table.cursor.is_done());
        Snapshots { is_initial: self.is_initial, tables: tables.cloned().collect() }
    }

    /// Whether the list of the captured tables is of interest.
    pub fn wants_tables(&self) -> bool {
        self.is_initial || self.has_work()
    }

    /// Whether a captured table may be due for its initial snapshot and have no entry yet.
    pub fn awaits_tables(&self) -> bool {
        self.is_initial && !self.is_listed
    }

    /// Whether rows remain to be read, or may.
    pub fn has_work(&self) -> bool {
        self.awaits_tables() && self.done.is_empty() || !self.entries.is_empty()
    }

    /// Queues an operator's request, which replaces an earlier snapshot of the table.
    pub fn request(&mut self, request: SnapshotRequest) -> Result<(), String> {
        let SnapshotRequest { table, condition, order_by, .. } = request;
        let condition = condition.as_deref().map(row_condition).transpose()?;
        let is_other = |entry: &Entry| !table.is(&entry.saved.schema, &entry.saved.name);
        let earlier = self.all().find(|entry| !is_other(entry)).map(|entry| &entry.saved);
        let owes_all_rows =
            earlier.map_or(self.is_initial, |it| it.condition.is_none() && !it.cursor.is_done());
        if condition.is_some() && owes_all_rows {
            return Err(format!(
                "the snapshot of all rows of {table} is not finished, and one with a condition \
                 would replace it; repeat the request when it is done"
            ));
        }
        let oid = earlier.map_or(0, |it| it.oid);
        if earlier.is_none() && self.all().count() >= MAX_SNAPSHOTS {
            return Err(format!("{MAX_SNAPSHOTS} tables have a snapshot, which is the limit"));
        }
        self.entries.retain(is_other);
        self.done.retain(is_other);
        let TableName { schema, name } = table;
        let requested = TableSnapshot { is_requested: true, ..TableSnapshot::default() };
        let reading = Reading { order_by, ..Reading::default() };
        self.push(TableSnapshot { schema, name, oid, condition, reading, ..requested });
        Ok(())
    }

    /// Follows the list of the captured tables with their OIDs.
    pub fn follow(&mut self, tables: &[(u32, TableName)]) -> Followed {
        self.entries.splice(..0, self.done.drain(..));
        let by_oid: HashMap<u32, &TableName> = tables.iter().map(|(oid, it)| (*oid, it)).collect();
        let by_name: HashMap<&TableName, u32> = tables.iter().map(|(oid, it)| (it, *oid)).collect();
        let mut has_changed = false;
        let mut dropped = Vec::new();
        let mut met = HashSet::new();
        self.entries.retain_mut(|entry| {
            let was = entry.table();
            let is_done = entry.saved.cursor.is_done();
            // A request is for whichever table has the name. A renamed table keeps its snapshot.
            let is_open_request = entry.saved.is_requested && !is_done;
            let named = by_name.get(&was).filter(|_| is_open_request).map(|oid| (*oid, &was));
            let found = by_oid.get(&entry.saved.oid).map(|table| (entry.saved.oid, *table));
            match named.or(found) {
                Some((oid, table)) if met.insert(oid) => {
                    has_changed |= *table != was;
                    entry.saved.schema.clone_from(&table.schema);
                    entry.saved.name.clone_from(&table.name);
                    true
                }
                // The list may be older than the request.
                None if is_open_request && entry.obstacle.is_none() => true,
                _ => {
                    dropped.extend((!is_done).then(|| was.clone()));
                    has_changed = true;
                    false
                }
            }
        });
        let is_initial = self.is_initial;
        let mut is_full = false;
        for (oid, table) in tables.iter().filter(|(oid, _)| is_initial && !met.contains(oid)) {
            if self.entries.len() >= MAX_SNAPSHOTS {
                is_full = true;
                break;
            }
            let TableName { schema, name } = table.clone();
            self.push(TableSnapshot { schema, name, oid: *oid, ..TableSnapshot::default() });
            has_changed = true;
        }
        self.is_listed = true;
        self.set_aside();
        Followed { has_changed, dropped, is_full }
    }

    /// Takes the steps of the repairs. A snapshot starts over if a TRUNCATE is to precede it.
    pub fn follow_repairs(&mut self, steps: &BTreeMap<&TableName, RepairStep>) {
        for entry in self.entries.iter_mut().filter(|entry| entry.renews_copy()) {
            let step = steps.get(&entry.table()).copied();
            if step != entry.repair && step == Some(RepairStep::Truncate) {
                self.next_id += 1;
                entry.start_over_as(self.next_id);
            }
            entry.repair = step;
        }
    }

    /// Whether a table that may be read now is more urgent than this one.
    pub fn must_give_way(&self, id: u64, now: Millis) -> bool {
        let own = self.entries.iter().find(|entry| entry.id == id).and_then(|entry| entry.repair);
        self.entries.iter().any(|it| it.urgency(now) > own)
    }

    /// The first of the most urgent tables that may be read now, or else when one may.
    pub fn next(&self, now: Millis) -> Result<&Entry, Option<Millis>> {
        let urgency = self.entries.iter().filter_map(|entry| entry.urgency(now)).max();
        let open =
            || self.entries.iter().filter(|it| !it.cursor.is_done() && it.urgency(now) == urgency);
        let due = || open().filter(|entry| entry.retry_at <= now);
        // Tables that are blocked must not take all the time from the others.
        let next = due().find(|entry| entry.obstacle.is_none());
        let next = next.or_else(|| due().min_by_key(|entry| entry.retry_at));
        next.ok_or_else(|| open().map(|entry| entry.retry_at).min())
    }

    pub fn has(&self, table: &TableName) -> bool {
        self.all().any(|entry| table.is(&entry.saved.schema, &entry.saved.name))
    }

    /// Whether a snapshot of all rows of this table is not acked yet.
    pub fn owes_all_rows(&self, table: &TableName) -> bool {
        self.entries.iter().any(|it| it.renews_copy() && table.is(&it.saved.schema, &it.saved.name))
    }

    /// Whether such a snapshot has rows left to read.
    pub fn is_reading(&self, table: &TableName) -> bool {
        self.entries
            .iter()
            .any(|it| it.renews_copy() && !it.cursor.is_done() && it.table() == *table)
    }

    /// Whether such a snapshot has read all rows, and only waits for their ack.
    pub fn awaits_last_ack(&self, table: &TableName) -> bool {
        self.entries
            .iter()
            .any(|it| it.renews_copy() && it.cursor.is_done() && it.table() == *table)
    }

    pub fn get(&mut self, id: u64) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }

    /// The first table other than this one that could be read.
    pub fn rival(&self, id: u64) -> Option<&Entry> {
        let is_ready = |entry: &Entry| entry.obstacle.is_none() && !entry.cursor.is_done();
        self.entries.iter().find(|entry| entry.id != id && is_ready(entry))
    }

    pub fn blocked(&self) -> usize {
        self.entries.iter().filter(|entry| entry.obstacle.is_some()).count()
    }

    pub fn has_begun(&self) -> bool {
        self.entries.iter().any(Entry::is_under_way)
    }

    pub fn under_way(&mut self) -> impl Iterator<Item = &mut Entry> {
        self.entries.iter_mut().filter(|entry| entry.is_under_way())
    }

    /// Has the row with this key read again. Without room for the key, the snapshot starts over,
    /// and the result is false.
    pub fn reread(&mut self, id: u64, key: &[u8]) -> bool {
        self.next_id += 1;
        let next_id = self.next_id;
        let Some(entry) = self.get(id) else { return true };
        let has_room = entry.cursor.rereads.len() < MAX_REREADS;
        if has_room {
            entry.advance().rereads.push(key.to_vec());
        } else {
            entry.start_over_as(next_id);
        }
        has_room
    }

    /// Sealing a batch would move a cursor.
    pub fn has_moved(&self) -> bool {
        self.entries.iter().any(|entry| entry.has_moved)
    }

    pub fn sealed(&mut self, batch: BatchId) {
        for entry in self.entries.iter_mut().filter(|entry| entry.has_moved) {
            entry.has_moved = false;
            entry.sealed.push_back((batch, entry.cursor.clone()));
        }
    }

    /// Returns the OIDs of the tables whose copies a snapshot has now made current.
    pub fn acked(&mut self, below: BatchId) -> Vec<u32> {
        for entry in &mut self.entries {
            while let Some((_, cursor)) = entry.sealed.pop_front_if(|(batch, _)| *batch < below) {
                entry.saved.cursor = cursor;
            }
        }
        let done = self.entries.iter().filter(|it| it.saved.cursor.is_done() && it.renews_copy());
        let renewed = done.map(|entry| entry.saved.oid).collect();
        self.set_aside();
        renewed
    }

    /// Starts the unfinished snapshot of a table over, because a migration has changed the rows
    /// that it has read. The new id ends the current scan.
    pub fn start_over_after_migration(&mut self, oid: u32) {
        for entry in
            self.entries.iter_mut().filter(|it| oid != 0 && it.saved.oid == oid && it.renews_copy())
        {
            self.next_id += 1;
            entry.start_over_as(self.next_id);
        }
    }

    /// A number that changes whenever a snapshot is queued.
    pub fn last_id(&self) -> u64 {
        self.next_id
    }

    /// The batches that are not acked are discarded.
    pub fn rewind(&mut self) {
        self.entries.iter_mut().for_each(Entry::rewind);
    }

    /// The batches up to this one are abandoned, and count as acked.
    pub fn abandon(&mut self, through: BatchId) {
        self.entries.iter_mut().for_each(|entry| entry.abandon(through));
    }

    /// The stream has a gap, so every unfinished snapshot starts over.
    pub fn start_over(&mut self) {
        self.entries.iter_mut().for_each(Entry::start_over);
    }

    /// `current`: the id of the table that is being read.
    pub fn status(&self, now: Millis, current: Option<u64>) -> Vec<SnapshotStatus> {
        self.all().map(|entry| entry.status(now, Some(entry.id) == current)).collect()
    }
}
