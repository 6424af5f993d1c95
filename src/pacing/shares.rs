//! Adds up the rates of the shards, and divides the budget of a path among them.
//!
//! A shard is *active* if the budget has recently limited its requests. The active shards get equal
//! shares. On a slow link, a share could be smaller than one request. The shards then take turns: a
//! *permit* allows one request, and passes to the next waiting shard when that request has ended.

use std::collections::VecDeque;
use std::time::Duration;

use super::MIN_REQUEST_BYTES;
use super::sample::TransferReport;
use crate::time::Millis;

#[derive(Clone, Copy, Debug, Default)]
struct ShardDemand {
    bytes_per_second: f64,
    /// The rate counts until the successors of the reported requests should have ended.
    rate_valid_until: Millis,
    request_slots: u64,
    open_connections: usize,
    /// Until this time the shard counts as using the path, whether or not the budget limits it.
    busy_until: Millis,
    active_until: Millis,
    /// The number of the latest permit that the shard was given.
    permit: u32,
    /// Whether the request of that permit has not ended yet.
    holds_permit: bool,
}

#[derive(Debug)]
pub(super) struct ShardShares {
    shards: Vec<ShardDemand>,
    /// The shards that wait for a permit, oldest first.
    awaiting_permit: VecDeque<u16>,
}

impl ShardShares {
    pub fn new(shards: u16) -> ShardShares {
        let shards = vec![ShardDemand::default(); usize::from(shards.max(1))];
        ShardShares { shards, awaiting_permit: VecDeque::new() }
    }

    /// Records a shard's report. If the budget has limited it, it stays active for `patience`.
    pub fn handle_report(
        &mut self,
        now: Millis,
        shard: u16,
        report: &TransferReport,
        patience: Duration,
    ) {
        let demand = &mut self.shards[usize::from(shard)];
        if report.latency.bytes > 0 {
            demand.bytes_per_second = report.bytes_per_second();
            demand.rate_valid_until = now + Duration::from_secs_f64(report.latency.get());
            demand.request_slots = report.request_slots;
            demand.open_connections = report.open_connections;
            demand.busy_until = now + patience;
        }
        if report.was_limited_by_budget || report.wants_permit {
            demand.active_until = now + patience;
        }
        demand.holds_permit &= report.finished_permit != demand.permit;
        if report.wants_permit && !self.awaiting_permit.contains(&shard) {
            self.awaiting_permit.push_back(shard);
        }
        for waiting in &self.awaiting_permit {
            self.shards[usize::from(*waiting)].active_until = now + patience;
        }
    }

    /// The delivery rate of all shards together, in bytes per second.
    pub fn bytes_per_second(&self, now: Millis) -> f64 {
        let current = self.shards.iter().filter(|shard| shard.rate_valid_until >= now);
        current.map(|shard| shard.bytes_per_second).sum()
    }

    /// The number of requests that the active shards can have in flight together.
    pub fn request_slots(&self, now: Millis) -> u64 {
        self.active(now).map(|shard| shard.request_slots).sum()
    }

    /// The number of connections that carry the backlogs of all shards.
    pub fn open_connections(&self, now: Millis) -> usize {
        self.busy(now).map(|shard| shard.open_connections).sum()
    }

    /// Returns the number of equal parts of the budget, of which `shard` gets one. An inactive
    /// shard gets the part that it would have if all shards were active.
    pub fn budget_divisor(&self, now: Millis, shard: u16) -> usize {
        match self.shards[usize::from(shard)].active_until > now {
            true => self.active(now).count(),
            false => self.shards.len(),
        }
    }

    /// Returns the number of equal parts of the connections, of which `shard` gets one. Idle shards
    /// get no part, because a backlog of small requests needs connections even if it is not limited
    /// by the budget.
    pub fn connection_divisor(&self, now: Millis, shard: u16) -> usize {
        let parts = self.budget_divisor(now, shard);
        match self.busy(now).count() {
            0 => parts,
            busy => parts.min(busy),
        }
    }

    /// Returns the shard's latest permit, if its part of `budget` is too small for one request.
    pub fn permit(&self, now: Millis, shard: u16, budget: u64) -> Option<u32> {
        let must_take_turns = self.budget_divisor(now, shard) > max_shares(budget);
        must_take_turns.then_some(self.shards[usize::from(shard)].permit)
    }

    /// Gives the free permits to the shards that have waited longest, or to all that wait if they
    /// no longer need to take turns.
    pub fn give_permits(&mut self, now: Millis, budget: u64) {
        let mut free = self.awaiting_permit.len();
        if self.must_take_turns(now, budget) {
            let held = self.shards.iter().filter(|shard| shard.holds_permit).count();
            free = free.min(max_shares(budget).saturating_sub(held));
        } else {
            self.shards.iter_mut().for_each(|shard| shard.holds_permit = false);
        }
        for shard in self.awaiting_permit.drain(..free) {
            let demand = &mut self.shards[usize::from(shard)];
            demand.permit = demand.permit.wrapping_add(1);
            demand.holds_permit = true;
        }
    }

    /// Whether `budget` is too small for one request on each active shard.
    pub fn must_take_turns(&self, now: Millis, budget: u64) -> bool {
        self.active(now).count() > max_shares(budget)
    }

    fn busy(&self, now: Millis) -> impl Iterator<Item = &ShardDemand> {
        self.shards.iter().filter(move |shard| shard.busy_until > now)
    }

    fn active(&self, now: Millis) -> impl Iterator<Item = &ShardDemand> {
        self.shards.iter().filter(move |shard| shard.active_until > now)
    }
}

/// The largest number of shares into which `budget` can be divided, so that each still allows a
/// request of the smallest size.
fn max_shares(budget: u64) -> usize {
    usize::try_from(budget / MIN_REQUEST_BYTES).unwrap_or(usize::MAX).max(1)
}
