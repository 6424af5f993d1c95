//! Tracks the sent rows of a source that deletes or marks them, until each row's destination has
//! acknowledged it.
//!
//! Such a source needs no position, because the table itself is its queue. A failing destination
//! therefore delays only its own rows. Those already sent wait here, and later ones are *deferred*,
//! which means that they stay in the table. A destination remains deferred for the rest of a pass,
//! and the next pass begins at the start of the table, so its rows keep their order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hashbrown::HashSet;

use crate::fanout::destinations::DestId;
use crate::ingest::source::BatchId;

/// The rows of one batch for one destination.
struct UnackedRows {
    batch: BatchId,
    /// Their entries for the journal.
    versions: Vec<u8>,
    ids: Vec<u64>,
}

#[derive(Default)]
struct UnackedQueue {
    groups: VecDeque<UnackedRows>,
    /// The size of all versions, which the limit of the journal bounds (I5).
    bytes: usize,
}

/// The unacked rows of a table. Empty for a source with a cursor.
#[derive(Default)]
pub(super) struct Unacked {
    /// The rows of one destination may pass those of another.
    pub may_defer: bool,
    /// A row has become several messages. It is queued for only one of their destinations.
    pub has_split_row: bool,
    /// No queue is empty. `None` has the rows that admission has dropped.
    queues: BTreeMap<Option<DestId>, UnackedQueue>,
    /// The bytes of the queues, apart from those of failing destinations if `may_defer`.
    bytes: usize,
    is_failing: bool,
    deferred: BTreeSet<DestId>,
    /// The rows that waited here when the pass began. Admission may route them otherwise by now.
    earlier: HashSet<u64>,
}

impl Unacked {
    /// Defers the destinations that still owe an ack.
    pub fn begin_pass(&mut self) {
        self.deferred = self.queues.keys().flatten().copied().collect();
        let groups = self.queues.values().flat_map(|queue| &queue.groups);
        self.earlier = groups.flat_map(|group| &group.ids).copied().collect();
    }

    /// The destinations whose rows this pass leaves in the table.
    #[inline]
    pub fn deferred(&self) -> &BTreeSet<DestId> {
        &self.deferred
    }

    #[inline]
    pub fn is_sent(&self, id: u128) -> bool {
        !self.earlier.is_empty() && self.earlier.contains(&(id as u64))
    }

    /// The journal bytes of the rows whose acks the table waits for before its next pass.
    #[inline]
    pub fn awaited_bytes(&self) -> usize {
        self.bytes
    }

    /// Any further row would wait behind a failing destination.
    pub fn is_blocked(&self) -> bool {
        self.is_failing && !self.may_defer
    }

    /// No row waits, here or in the table.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.deferred.is_empty()
    }

    pub fn push(&mut self, dest: Option<DestId>, batch: BatchId, id: u128, version: &[u8]) {
        let queue = self.queues.entry(dest).or_default();
        let last = queue.groups.pop_back_if(|group| group.batch == batch);
        let mut group =
            last.unwrap_or(UnackedRows { batch, versions: Vec::new(), ids: Vec::new() });
        group.versions.extend_from_slice(version);
        group.ids.push(id as u64);
        queue.groups.push_back(group);
        queue.bytes += version.len();
        self.bytes += version.len();
    }

    /// The oldest batch with rows for this destination.
    pub fn oldest(&self, dest: DestId) -> Option<BatchId> {
        let batch = |queue: &UnackedQueue| Some(queue.groups.front()?.batch);
        match self.has_split_row {
            true => self.queues.values().filter_map(batch).min(),
            false => self.queues.get(&Some(dest)).and_then(batch),
        }
    }

    /// Offers the versions of the acked rows to `take`, and keeps those that it refuses.
    pub fn take_acked(
        &mut self,
        delivered_below: impl Fn(DestId) -> BatchId,
        mut take: impl FnMut(&[u8]) -> bool,
    ) {
        self.queues.retain(|dest, queue| {
            let below = dest.map_or(BatchId::MAX, &delivered_below);
            let mut is_taken =
                |group: &mut UnackedRows| group.batch < below && take(&group.versions);
            while let Some(group) = queue.groups.pop_front_if(&mut is_taken) {
                queue.bytes -= group.versions.len();
            }
            !queue.groups.is_empty()
        });
    }

    /// Stops waiting for the destinations that fail, and waits again for those that have recovered.
    pub fn defer_failing(&mut self, is_failing: impl Fn(DestId) -> bool) {
        self.bytes = 0;
        self.is_failing = false;
        for (dest, queue) in &self.queues {
            let failing = dest.filter(|dest| is_failing(*dest));
            self.is_failing |= failing.is_some();
            match failing {
                Some(dest) if self.may_defer => _ = self.deferred.insert(dest),
                _ => self.bytes += queue.bytes,
            }
        }
    }

    /// The rows will be read again.
    pub fn clear(&mut self) {
        *self = Unacked { may_defer: self.may_defer, ..Unacked::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: DestId = DestId(0);
    const BAD: DestId = DestId(1);

    /// Takes what is acked if the two destinations have delivered the batches below these.
    fn acked(rows: &mut Unacked, below: [BatchId; 2]) -> String {
        let mut taken = String::new();
        let take = |versions: &[u8]| {
            taken += str::from_utf8(versions).unwrap();
            true
        };
        rows.take_acked(|dest| below[dest.index()], take);
        taken
    }

    #[test]
    fn a_row_waits_for_its_own_destination_which_stays_deferred_until_the_next_pass() {
        let mut rows = Unacked { may_defer: true, ..Unacked::default() };
        rows.push(Some(BAD), 0, 1, b"a");
        rows.push(Some(GOOD), 0, 2, b"b");
        rows.push(Some(GOOD), 1, 3, b"c");
        rows.push(None, 1, 4, b"d");
        assert_eq!(acked(&mut rows, [1, 0]), "db");
        rows.take_acked(|_| 2, |_| false);
        assert_eq!(acked(&mut rows, [2, 0]), "c", "a refused row is offered again");
        rows.defer_failing(|_| false);
        assert_eq!(rows.awaited_bytes(), 1, "a slow destination is awaited");
        rows.defer_failing(|dest| dest == BAD);
        assert!(rows.awaited_bytes() == 0 && !rows.is_blocked());

        rows.begin_pass();
        assert_eq!(acked(&mut rows, [2, 2]), "a");
        rows.defer_failing(|_| false);
        assert!(rows.is_sent(1) && rows.deferred().contains(&BAD) && !rows.is_empty());
        rows.begin_pass();
        assert!(!rows.is_sent(1) && rows.is_empty());
    }

    #[test]
    fn a_table_whose_rows_keep_one_order_waits_for_a_failing_destination() {
        let mut rows = Unacked::default();
        rows.push(Some(BAD), 0, 1, b"a");
        rows.defer_failing(|_| true);
        assert!(rows.is_blocked() && rows.awaited_bytes() == 1 && rows.deferred().is_empty());
    }
}
