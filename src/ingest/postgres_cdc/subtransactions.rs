//! Which sub-transactions of a streamed transaction were rolled back.
//!
//! The server says so with Stream Abort, but not always: of one that it had spilled to its own disk
//! before streaming it, it sends the rows and never the abort (seen on 14 to 18). Those rows would
//! be delivered, and would shift the numbers of all behind them. So at the commit the server's
//! commit log is asked about every sub-transaction that had rows. The slot keeps that log.

use std::fmt::Write;

use super::setup::WAL_END;
use crate::pg_wire::Lsn;

/// Runs of sub-transactions at most, per transaction (I5).
pub const MAX_RUNS: usize = 1 << 20;
/// Sub-transactions in one question.
const ASKED_AT_ONCE: u32 = 16_384;

/// Those of one transaction.
#[derive(Debug, Default)]
pub struct Subtransactions {
    aborted: XidRuns,
    /// Had rows, and were not asked about yet.
    unchecked: XidRuns,
}

impl Subtransactions {
    /// It has a row.
    pub fn meet(&mut self, subxid: u32) {
        self.unchecked.cover(subxid);
    }

    /// It never happened. False if there is no more room to note that.
    pub fn abort(&mut self, subxid: u32) -> bool {
        self.aborted.insert(subxid)
    }

    /// Whether it is known to be rolled back.
    pub fn is_aborted(&self, subxid: u32) -> bool {
        self.aborted.contains(subxid)
    }

    /// The next query, `None` when all is known. Its answer has a row for each aborted one, in
    /// column `xid`. A server that cannot know names their transaction `xid` itself: one that
    /// calls it aborted, or whose log does not reach beyond its commit at `final_lsn`.
    pub fn question(&self, xid: u32, final_lsn: Lsn) -> Option<String> {
        let mut runs = String::new();
        for (first, last) in self.unchecked.top(ASKED_AT_ONCE) {
            // Writing into a String does not fail.
            let _ = write!(runs, ", ({first}, {last})");
        }
        // The stream has the low 32 bits of an id: the whole one is the nearest to the present.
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

    /// What [`Subtransactions::question`] found. False as for [`Subtransactions::abort`].
    pub fn answer(&mut self, aborted: &[u32]) -> bool {
        if let Some((lowest, _)) = self.unchecked.top(ASKED_AT_ONCE).last() {
            self.unchecked.remove_from(lowest);
        }
        aborted.iter().all(|subxid| self.abort(*subxid))
    }
}

/// A set of transaction ids that mostly come one after the other.
#[derive(Debug, Default)]
struct XidRuns(Vec<(u32, u32)>);

impl XidRuns {
    /// False if there is no more room.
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

    /// The same; without room a run grows up to it, and the set has more than was put in.
    fn cover(&mut self, xid: u32) {
        if self.insert(xid) {
            return;
        }
        // Not across the wrap-around of ids: what lies between was never given out.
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
