//! Divides the budget of a path among the shards.
//!
//! A shard is *active* if the budget has recently limited its requests. The active shards get equal
//! shares. On a slow link, a share could be smaller than one request. The shards then take turns: a
//! *request permit* allows one request, and passes to the next waiting shard when that request has
//! ended.

use std::collections::VecDeque;
use std::time::Duration;

use super::sample::TransferReport;
use super::{SMALLEST_REQUEST, requests_within};
use crate::time::Millis;

/// What the controller knows about one shard's use of the path.
#[derive(Clone, Copy, Debug, Default)]
struct ShardDemand {
    /// When the budget last limited a request of the shard. It is `None` if the shard is not
    /// active.
    limited_at: Option<Millis>,
    reported_at: Millis,
    in_flight: u64,
    /// The number of the latest permit for one request that the shard was given.
    turn: u32,
    /// The number of the latest permit whose request has ended. The shard holds a permit while this
    /// differs from `last_given_permit`.
    ended_turn: u32,
}

/// One shard's part of a budget.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardShare {
    /// The budget is divided into this many equal parts, of which the shard gets one.
    pub parts: usize,
    /// Set while the budget is too small to divide among the shards. The shard may then begin one
    /// request each time that this number changes.
    pub turn: Option<u32>,
}

#[derive(Debug)]
pub(super) struct ShardShares {
    shards: Vec<ShardDemand>,
    /// The shards that wait for a permit to make one request, oldest first.
    waiting: VecDeque<u16>,
}

impl ShardShares {
    pub fn new(shards: u16) -> ShardShares {
        let shards = vec![ShardDemand::default(); usize::from(shards.max(1))];
        ShardShares { shards, waiting: VecDeque::new() }
    }

    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    fn active(&self) -> impl Iterator<Item = &ShardDemand> {
        self.shards.iter().filter(|shard| shard.limited_at.is_some())
    }

    /// Returns the share of `shard`. An inactive shard gets the share that it would have if all
    /// shards were active. If that is too small for one request, it must ask for a permit for each
    /// request.
    pub fn share(&self, budget: u64, shard: u16) -> ShardShare {
        let demand = self.shards[usize::from(shard)];
        let parts = match demand.limited_at {
            Some(_) => self.active().count(),
            None => self.shards.len(),
        };
        let most = most_parts(budget);
        ShardShare { parts: parts.min(most), turn: (parts > most).then_some(demand.turn) }
    }

    /// The number of shards that have recently reported bytes in flight. The connections to the
    /// cluster are divided among them.
    pub fn busy_shards(&self) -> usize {
        self.shards.iter().filter(|shard| shard.in_flight > 0).count()
    }

    /// Estimates the bytes that all shards together have in flight. While the shards take turns,
    /// only some of them have a request at any moment, so the sum of their reports is scaled down.
    pub fn in_flight(&self, budget: u64) -> f64 {
        let sum: u64 = self.shards.iter().map(|shard| shard.in_flight).sum();
        let count = self.active().count().max(1);
        sum as f64 * count.min(most_parts(budget)) as f64 / count as f64
    }

    /// Records a shard's report. Returns whether the shard has just become active, which changes
    /// the shares of all shards.
    pub fn handle_report(&mut self, now: Millis, shard: u16, report: &TransferReport) -> bool {
        let demand = &mut self.shards[usize::from(shard)];
        demand.in_flight = report.in_flight;
        if report.ended_turn == demand.turn {
            demand.ended_turn = demand.turn;
        }
        if report.wants_turn && !self.waiting.contains(&shard) {
            self.waiting.push_back(shard);
        }
        demand.reported_at = now;
        (report.finished.was_limited || report.wants_turn)
            && demand.limited_at.replace(now).is_none()
    }

    /// Marks a shard as inactive if it neither holds nor awaits a request permit, and the budget
    /// has not limited it for `patience`. Returns whether any shard has become inactive.
    pub fn forget_silent_shards(&mut self, now: Millis, patience: Duration) -> bool {
        let active = self.active().count();
        for (number, shard) in (0..).zip(&mut self.shards) {
            if shard.turn == shard.ended_turn && !self.waiting.contains(&number) {
                shard.limited_at.take_if(|at| now.since(*at) > patience);
                if now.since(shard.reported_at) > patience {
                    shard.in_flight = 0;
                }
            }
        }
        self.active().count() < active
    }

    /// Gives the free permits, each of which allows one request, to the shards that have waited
    /// longest. Returns whether any shard has received one.
    pub fn give_turns(&mut self, budget: u64) -> bool {
        let most = most_parts(budget);
        if self.active().count() <= most {
            self.waiting.clear();
            self.shards.iter_mut().for_each(|shard| shard.ended_turn = shard.turn);
            return false;
        }
        let taken = self.shards.iter().filter(|shard| shard.turn != shard.ended_turn).count();
        let free = most.saturating_sub(taken).min(self.waiting.len());
        for shard in self.waiting.drain(..free) {
            let demand = &mut self.shards[usize::from(shard)];
            demand.turn = demand.turn.wrapping_add(1);
        }
        free > 0
    }
}

/// The largest number of shares into which `budget` can be divided, so that each still allows a
/// request of the smallest size.
fn most_parts(budget: u64) -> usize {
    usize::try_from(requests_within(budget, SMALLEST_REQUEST)).unwrap_or(usize::MAX)
}
