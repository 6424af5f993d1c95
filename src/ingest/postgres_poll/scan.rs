//! Decides which key range of a table is read next, so that a row that commits late is not missed.
//!
//! A probe returns the greatest key that the cursor may pass, and then the transactions that are
//! open. Only those can still commit a row below that key, because later ones take greater tracking
//! values. The key and its transactions form a *horizon*, which is *settled* when they have all
//! ended. The *floor*, below which nothing is read again, never passes an unsettled horizon.
//!
//! Rows are read without waiting for their horizon to settle. When a transaction ends, its rows may
//! have become visible, so the source reads again from the horizon that precedes the transaction's
//! own. The *top* range lies above all horizons. A row can appear anywhere in it, so the source
//! spends a small share of its time reading that range again from its start.

use std::time::Duration;

use super::catalog::PolledLayout;
use super::key::CursorKey;
use super::probe::TableProbe;
use crate::time::{Millis, Now};

/// The top range rests this many times as long as reading it took, up to [`LONGEST_REST`].
const REST_FACTOR: u32 = 20;
const LONGEST_REST: Duration = Duration::from_secs(10);
/// The horizons of a standby, which cannot be merged.
const MAX_STANDBY_HORIZONS: usize = 2;

/// An open transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Transaction {
    pub virtual_id: String,
    /// `None` for a prepared transaction.
    pub pid: Option<String>,
}

#[derive(Debug, Default)]
struct Horizon {
    key: CursorKey,
    /// The journal's entries up to this value are not needed once the floor is at the key.
    value: i64,
    /// Open transactions that no earlier horizon has.
    open: Vec<Transaction>,
    /// The transactions of the next probe count too. A transaction reads the clock for `now()`
    /// shortly before it appears in `pg_locks`.
    awaits_probe: bool,
    /// A standby shows only that a transaction of its primary below this id is open.
    awaits_xid: Option<u64>,
}

impl Horizon {
    fn is_settled(&self) -> bool {
        self.open.is_empty() && !self.awaits_probe && self.awaits_xid.is_none()
    }
}

/// A reading of the top range from its start.
#[derive(Clone, Copy, Debug)]
struct TopRangeRead {
    began: Now,
    /// The next transaction id, if none was running. No row has appeared while that stays so.
    idle_at: Option<u64>,
}

/// The horizons above the floor in ascending order, and the cursor among them.
#[derive(Debug, Default)]
pub(super) struct HorizonScan {
    /// Only the first can be settled, so there are no more than open transactions, plus two.
    horizons: Vec<Horizon>,
    /// The index of the horizon that the cursor is moving towards.
    reading: usize,
    /// The last key that was read below the top range. `None`: the floor.
    cursor: Option<CursorKey>,
    /// The end of the top range, while it is to be read.
    top: Option<CursorKey>,
    /// The last key that was read in the top range.
    ahead: Option<CursorKey>,
    /// The reading of the top range that has begun, and the last that has ended.
    rereading: Option<TopRangeRead>,
    reread: Option<TopRangeRead>,
    reread_at: Option<Millis>,
    /// The time of the last probe, by which the journal orders rows whose values have no rank.
    stamp: i64,
    /// This pass finds every row that the probe saw.
    pub is_exhaustive: bool,
}

impl HorizonScan {
    /// No probe was made yet.
    pub fn is_new(&self) -> bool {
        self.stamp == 0
    }

    /// The key of the newest horizon.
    pub fn newest(&self) -> Option<&CursorKey> {
        self.horizons.last().map(|horizon| &horizon.key)
    }

    /// The lower bound of the next page; `None` for the floor.
    pub fn cursor(&self) -> Option<&CursorKey> {
        self.ahead.as_ref().filter(|_| self.reading == self.horizons.len()).or(self.cursor.as_ref())
    }

    #[inline]
    pub fn cursor_mut(&mut self) -> &mut Option<CursorKey> {
        if self.reading == self.horizons.len() { &mut self.ahead } else { &mut self.cursor }
    }

    /// The upper bound of the next page; `None` if everything is read.
    pub fn target(&self) -> Option<&CursorKey> {
        self.horizons.get(self.reading).map(|horizon| &horizon.key).or(self.top.as_ref())
    }

    /// No row can appear any more in the range that is being read.
    pub fn is_settled(&self) -> bool {
        self.reading == 0 && self.horizons.first().is_some_and(Horizon::is_settled)
    }

    /// The journal's value for a row of the current range that has no rank. A row that a whole
    /// reading of the top range did not meet is gone, or lies below the horizons that follow.
    pub fn unranked(&self) -> i64 {
        if self.is_settled() { i64::MIN } else { self.stamp }
    }

    /// The transaction that keeps the floor from moving.
    pub fn blocker(&self) -> Option<String> {
        let horizon = self.horizons.first()?;
        let on_primary = horizon.awaits_xid.map(|_| "a transaction on the primary".into());
        let name = |transaction: &Transaction| match &transaction.pid {
            Some(pid) => format!("the transaction of pid {pid}"),
            None => "a prepared transaction".into(),
        };
        horizon.open.first().map(name).or(on_primary)
    }

    /// Takes a probe, whose horizon is above all others.
    pub fn handle_probe(&mut self, now: Now, layout: &PolledLayout, probe: TableProbe) {
        let rule = &layout.rule;
        let facts = layout.tracking();
        let unmet = self.reread.map_or(i64::MIN, |it| it.began.wall.0.cast_signed() - 1);
        let bare = |key: CursorKey| Horizon {
            value: rule.rank(key.wire()).unwrap_or(unmet),
            key,
            ..Horizon::default()
        };
        let xids = probe.xids.filter(|_| facts.is("is_standby"));
        let has_room = xids.is_none() || self.horizons.len() < MAX_STANDBY_HORIZONS;
        let new = probe.horizon.filter(|_| has_room).map(|key| Horizon {
            awaits_probe: rule.is_time() && !layout.identity.is_destructive(),
            awaits_xid: xids.filter(|(oldest, next)| oldest < next).map(|(_, next)| next),
            ..bare(key)
        });
        let old = probe.old.map(bare);
        let ahead = self.ahead.as_ref().and_then(|key| rule.rank(key.wire()));
        if new.iter().chain(&old).any(|horizon| ahead <= Some(horizon.value)) {
            self.ahead = None;
        }
        self.follow_transactions(new, &probe.open, xids.map(|(oldest, _)| oldest));
        old.into_iter().for_each(|horizon| self.insert_settled(horizon));
        self.merge();

        let shows_writers = facts.is("is_table") && !layout.has_custom_query;
        let idle_at = probe.xids.filter(|(oldest, next)| shows_writers && oldest == next);
        let idle_at = idle_at.map(|(_, next)| next);
        let is_unchanged = idle_at.is_some() && self.reread.is_some_and(|it| it.idle_at == idle_at);
        if !is_unchanged && self.rereading.is_none() && self.reread_at <= Some(now.mono) {
            self.ahead = None;
        }
        if self.ahead.is_none() {
            self.rereading = Some(TopRangeRead { began: now, idle_at });
        }
        self.is_exhaustive = is_unchanged || self.ahead.is_none();
        self.stamp = now.wall.0.cast_signed().max(1);
        self.top =
            probe.top.filter(|top| ![self.newest(), self.ahead.as_ref()].contains(&Some(top)));
        if self.top.is_none() {
            self.finish_top(now.mono);
        }
    }

    /// Adds a `new` horizon, and goes back to the lowest one of which a transaction has ended.
    fn follow_transactions(
        &mut self,
        new: Option<Horizon>,
        open: &[Transaction],
        xid: Option<u64>,
    ) {
        let awaiting = self.horizons.iter().position(|horizon| horizon.awaits_probe);
        let mut changed = None;
        for (index, horizon) in self.horizons.iter_mut().enumerate() {
            let before = horizon.open.len();
            horizon.open.retain(|transaction| open.contains(transaction));
            let has_ended = horizon.awaits_xid.take_if(|next| Some(*next) <= xid).is_some();
            if std::mem::take(&mut horizon.awaits_probe) || horizon.open.len() < before || has_ended
            {
                changed.get_or_insert(index);
            }
        }
        let owner = awaiting.unwrap_or(self.horizons.len());
        self.horizons.extend(new);
        for transaction in open {
            // PREPARE gives a transaction of any age a new name.
            let owner = if transaction.pid.is_none() { 0 } else { owner };
            let is_known = self.horizons.iter().any(|it| it.open.contains(transaction));
            if let Some(horizon) = self.horizons.get_mut(owner).filter(|_| !is_known) {
                horizon.open.push(transaction.clone());
            }
        }
        if let Some(index) = changed.filter(|index| *index <= self.reading) {
            self.reading = index;
            self.cursor = index.checked_sub(1).map(|below| self.horizons[below].key.clone());
        }
    }

    /// Replaces the horizons up to `settled`. Their transactions can still write above it.
    fn insert_settled(&mut self, settled: Horizon) {
        let covered = self.horizons.iter().take_while(|it| it.value <= settled.value).count();
        let open: Vec<_> = self.horizons.drain(..covered).flat_map(|it| it.open).collect();
        if let Some(next) = self.horizons.first_mut() {
            next.open.extend(open);
        }
        self.horizons.insert(0, settled);
        self.reading = 0;
        self.cursor = None;
    }

    /// A horizon without transactions of its own settles with the one before it.
    fn merge(&mut self) {
        for index in (1..self.horizons.len()).rev() {
            if self.horizons[index].is_settled() {
                let Horizon { key, value, .. } = self.horizons.remove(index);
                let below = &mut self.horizons[index - 1];
                (below.key, below.value) = (key, value);
                self.reading -= usize::from(self.reading >= index);
            }
        }
    }

    fn finish_top(&mut self, now: Millis) {
        self.top = None;
        if let Some(reading) = self.rereading.take() {
            let rest = (now.since(reading.began.mono) * REST_FACTOR).min(LONGEST_REST);
            self.reread = Some(reading);
            self.reread_at = Some(now + rest);
        }
    }

    /// The range is read to its end. If it was settled, returns its key and its value.
    pub fn finish_range(&mut self, now: Millis) -> Option<(CursorKey, i64)> {
        if self.is_settled() {
            self.cursor = None;
            let Horizon { key, value, .. } = self.horizons.remove(0);
            return Some((key, value));
        }
        match self.horizons.get(self.reading) {
            Some(horizon) => {
                (self.cursor, self.reading) = (Some(horizon.key.clone()), self.reading + 1)
            }
            None => self.finish_top(now),
        }
        None
    }
}
