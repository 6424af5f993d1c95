//! Finds out which sub-transactions of a streamed transaction were rolled back.
//!
//! The server normally reports a rollback with Stream Abort. But if it spilled the sub-transaction
//! to its own disk before streaming it, it sends the rows and no abort (seen on Postgres 14 to 18).
//! Those rows would be delivered, and would shift the ordinals of all later rows. At the commit,
//! the capture therefore queries the server's commit log for every sub-transaction that had rows.
//! The slot keeps the server from truncating that log.

use std::fmt::Write;

use super::setup::WAL_END;
use crate::pg_wire::Lsn;

/// Runs of sub-transactions at most, per transaction (I5).
pub const MAX_RUNS: usize = 1 << 20;
/// The most sub-transactions in one query.
const ASKED_AT_ONCE: u32 = 16_384;

/// The sub-transactions of one transaction.
#[derive(Debug, Default)]
pub struct Subtransactions {
    aborted: XidRuns,
    /// The sub-transactions that had rows and are not queried yet.
    unchecked: XidRuns,
}

impl Subtransactions {
    /// Records that a sub-transaction has a row.
    pub fn meet(&mut self, subxid: u32) {
        self.unchecked.cover(subxid);
    }

    /// Records an abort. Returns false if the limit is reached.
    pub fn abort(&mut self, subxid: u32) -> bool {
        self.aborted.insert(subxid)
    }

    /// Whether it is known to be rolled back.
    pub fn is_aborted(&self, subxid: u32) -> bool {
        self.aborted.contains(subxid)
    }

    /// The next query; `None` once every status is known. Its result has a row for each aborted
    /// sub-transaction, in column `xid`. A server that cannot know returns the top-level `xid`
    /// instead: one that considers it aborted, or whose WAL does not reach past its commit at
    /// `final_lsn`.
    pub fn question(&self, xid: u32, final_lsn: Lsn) -> Option<String> {
        let mut runs = String::new();
        for (first, last) in self.unchecked.top(ASKED_AT_ONCE) {
            // Writing into a String does not fail.
            let _ = write!(runs, ", ({first}, {last})");
        }
        // The stream carries the low 32 bits of an id. The full id is the one nearest to the
        // current id.
        (!runs.is_empty()).then(|| {
            format!(
                "SELECT xid FROM (VALUES ({xid}, {xid}){runs}) r (first, last), \
                 pg_catalog.generate_series(first::pg_catalog.int8, last) xid, \
                 pg_catalog.int8(pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) \
                 ::pg_catalog.text) present \
                 WHERE pg_catalog.pg_xact_status((present - 2147483648 \
                 + ((xid - present + 2147483648) & 4294967295)) \
                 ::pg_catalog.text::pg_catalog.xid8) = 'aborted' \
                 UNION ALL SELECT {xid} WHERE {WAL_END} <= '{final_lsn}' ORDER BY 1"
            )
        })
    }

    /// Records the result of [`Subtransactions::question`]. Returns false if the limit is reached.
    pub fn answer(&mut self, aborted: &[u32]) -> bool {
        if let Some((lowest, _)) = self.unchecked.top(ASKED_AT_ONCE).last() {
            self.unchecked.remove_from(lowest);
        }
        aborted.iter().all(|subxid| self.abort(*subxid))
    }
}

/// A set of mostly consecutive transaction ids.
#[derive(Debug, Default)]
struct XidRuns(Vec<(u32, u32)>);

impl XidRuns {
    /// Inserts an id. Returns false if the limit is reached.
    fn insert(&mut self, xid: u32) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < xid);
        if self.0.get(at).is_some_and(|(first, _)| *first <= xid) {
            return true;
        }
        let joins_before = at > 0 && self.0[at - 1].1.checked_add(1) == Some(xid);
        let joins_behind = self.0.get(at).is_some_and(|(first, _)| *first == xid.wrapping_add(1));
        match (joins_before, joins_behind) {
            (true, true) => {
                self.0[at - 1].1 = self.0[at].1;
                self.0.remove(at);
            }
            (true, false) => self.0[at - 1].1 = xid,
            (false, true) => self.0[at].0 = xid,
            (false, false) if self.0.len() >= MAX_RUNS => return false,
            (false, false) => self.0.insert(at, (xid, xid)),
        }
        true
    }

    /// Like `insert`, but at the limit extends a run to the id, so the set may hold extra ids.
    fn cover(&mut self, xid: u32) {
        if self.insert(xid) {
            return;
        }
        // Never extend across the wrap-around, because the ids in between were never assigned.
        let is_near = |other: u32| other.abs_diff(xid) < 1 << 31;
        let at = self.0.partition_point(|(_, last)| *last < xid);
        if at > 0 && is_near(self.0[at - 1].1) {
            self.0[at - 1].1 = xid;
        } else if self.0.get(at).is_some_and(|(first, _)| is_near(*first)) {
            self.0[at].0 = xid;
        } else {
            self.0.insert(at, (xid, xid));
        }
    }

    /// The highest ids, `most` of them or all, as runs from the top down.
    fn top(&self, most: u32) -> impl Iterator<Item = (u32, u32)> {
        self.0.iter().rev().scan(most, |left, &(first, last)| {
            let below = (last - first).min(left.checked_sub(1)?);
            *left -= below + 1;
            Some((last - below, last))
        })
    }

    fn remove_from(&mut self, xid: u32) {
        self.0.truncate(self.0.partition_point(|(first, _)| *first < xid));
        if let Some((_, last)) = self.0.last_mut() {
            *last = (*last).min(xid - 1);
        }
    }

    fn contains(&self, xid: u32) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < xid);
        self.0.get(at).is_some_and(|(first, _)| *first <= xid)
    }
}

#[cfg(test)]
mod tests;
