//! Divides the budget of a path among the shards.
//!
//! A shard is *active* if the budget has recently limited its requests. The active shards get equal
//! shares. On a slow link, a share could be smaller than one request. The shards then take turns: a
//! *request permit* allows one request, and passes to the next waiting shard when that request has
//! ended.

use std::collections::VecDeque;
use std::time::Duration;

use super::sample::TransferReport;
use super::{MIN_REQUEST_BYTES, requests_fitting_budget};
use crate::time::Millis;

/// What the controller knows about one shard's use of the path.
#[derive(Clone, Copy, Debug, Default)]
struct ShardDemand {
    /// When the budget last limited a request of the shard. It is `None` if the shard is not
    /// active.
    limited_by_budget_at: Option<Millis>,
    reported_at: Millis,
    bytes_in_flight: u64,
    /// The number of the latest permit for one request that the shard was given.
    last_given_permit: u32,
    /// The number of the latest permit whose request has ended. The shard holds a permit while this
    /// differs from `last_given_permit`.
    last_finished_permit: u32,
}

/// One shard's part of a budget.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardShare {
    /// The budget is divided into this many equal parts, of which the shard gets one.
    pub budget_divisor: usize,
    /// Set while the budget is too small to divide among the shards. The shard may then begin one
    /// request each time that this number changes.
    pub request_permit_number: Option<u32>,
}

#[derive(Debug)]
pub(super) struct ShardShares {
    shards: Vec<ShardDemand>,
    /// The shards that wait for a permit to make one request, oldest first.
    shards_awaiting_permit: VecDeque<u16>,
}

impl ShardShares {
    pub fn new(shards: u16) -> ShardShares {
        let shards = vec![ShardDemand::default(); usize::from(shards.max(1))];
        ShardShares { shards, shards_awaiting_permit: VecDeque::new() }
    }

    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    fn budget_limited_shards(&self) -> impl Iterator<Item = &ShardDemand> {
        self.shards.iter().filter(|shard| shard.limited_by_budget_at.is_some())
    }

    /// Returns the share of `shard`. An inactive shard gets the share that it would have if all
    /// shards were active. If that is too small for one request, it must ask for a permit for each
    /// request.
    pub fn share_of_shard(&self, budget: u64, shard: u16) -> ShardShare {
        let demand = self.shards[usize::from(shard)];
        let parts = match demand.limited_by_budget_at {
            Some(_) => self.budget_limited_shards().count(),
            None => self.shards.len(),
        };
        let most = max_budget_shares(budget);
        ShardShare {
            budget_divisor: parts.min(most),
            request_permit_number: (parts > most).then_some(demand.last_given_permit),
        }
    }

    /// The number of shards that have recently reported bytes in flight. The connections to the
    /// cluster are divided among them.
    pub fn busy_shard_count(&self) -> usize {
        self.shards.iter().filter(|shard| shard.bytes_in_flight > 0).count()
    }

    /// Estimates the bytes that all shards together have in flight. While the shards take turns,
    /// only some of them have a request at any moment, so the sum of their reports is scaled down.
    pub fn total_bytes_in_flight(&self, budget: u64) -> f64 {
        let sum: u64 = self.shards.iter().map(|shard| shard.bytes_in_flight).sum();
        let count = self.budget_limited_shards().count().max(1);
        sum as f64 * count.min(max_budget_shares(budget)) as f64 / count as f64
    }

    /// Records a shard's report. Returns whether the shard has just become active, which changes
    /// the shares of all shards.
    pub fn handle_report(&mut self, now: Millis, shard: u16, report: &TransferReport) -> bool {
        let demand = &mut self.shards[usize::from(shard)];
        demand.bytes_in_flight = report.mean_bytes_in_flight;
        if report.last_finished_permit == demand.last_given_permit {
            demand.last_finished_permit = demand.last_given_permit;
        }
        if report.wants_request_permit && !self.shards_awaiting_permit.contains(&shard) {
            self.shards_awaiting_permit.push_back(shard);
        }
        demand.reported_at = now;
        (report.ended_since_report.was_limited_by_budget || report.wants_request_permit)
            && demand.limited_by_budget_at.replace(now).is_none()
    }

    /// Marks a shard as inactive if it neither holds nor awaits a request permit, and the budget
    /// has not limited it for `patience`. Returns whether any shard has become inactive.
    pub fn forget_silent_shards(&mut self, now: Millis, patience: Duration) -> bool {
        let active = self.budget_limited_shards().count();
        for (number, shard) in (0..).zip(&mut self.shards) {
            if shard.last_given_permit == shard.last_finished_permit
                && !self.shards_awaiting_permit.contains(&number)
            {
                shard.limited_by_budget_at.take_if(|at| now.since(*at) > patience);
                if now.since(shard.reported_at) > patience {
                    shard.bytes_in_flight = 0;
                }
            }
        }
        self.budget_limited_shards().count() < active
    }

    /// Gives the free permits, each of which allows one request, to the shards that have waited
    /// longest. Returns whether any shard has received one.
    pub fn give_request_permits(&mut self, budget: u64) -> bool {
        let most = max_budget_shares(budget);
        if self.budget_limited_shards().count() <= most {
            self.shards_awaiting_permit.clear();
            self.shards
                .iter_mut()
                .for_each(|shard| shard.last_finished_permit = shard.last_given_permit);
            return false;
        }
        let taken = self
            .shards
            .iter()
            .filter(|shard| shard.last_given_permit != shard.last_finished_permit)
            .count();
        let free = most.saturating_sub(taken).min(self.shards_awaiting_permit.len());
        for shard in self.shards_awaiting_permit.drain(..free) {
            let demand = &mut self.shards[usize::from(shard)];
            demand.last_given_permit = demand.last_given_permit.wrapping_add(1);
        }
        free > 0
    }
}

/// The largest number of shares into which `budget` can be divided, so that each still allows a
/// request of the smallest size.
fn max_budget_shares(budget: u64) -> usize {
    usize::try_from(requests_fitting_budget(budget, MIN_REQUEST_BYTES)).unwrap_or(usize::MAX)
}
