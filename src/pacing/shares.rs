//! Divides the budget of a path among the shards.
//!
//! The shards that the budget limits get equal parts. On a thin link a part would be smaller than
//! one request. The shards then take turns: a turn allows one request, and passes to the next
//! waiting shard when that request has ended.

use std::collections::VecDeque;
use std::time::Duration;

use super::sample::TransferReport;
use super::{SMALLEST_REQUEST, requests_within};
use crate::time::Millis;

#[derive(Clone, Copy, Debug, Default)]
struct ShardDemand {
    /// When the budget last limited the shard, while it counts as active.
    limited_at: Option<Millis>,
    reported_at: Millis,
    in_flight: u64,
    /// The number of the latest turn that the shard was given, and of the latest that has ended.
    turn: u32,
    ended_turn: u32,
}

/// One shard's part of a budget.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardShare {
    /// The budget is divided into this many parts.
    pub parts: usize,
    /// See [`super::Grant::turn`].
    pub turn: Option<u32>,
}

#[derive(Debug)]
pub(super) struct ShardShares {
    shards: Vec<ShardDemand>,
    /// The shards that wait for a turn.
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

    /// A shard that is not active gets a small part to begin with, or must ask for a turn.
    pub fn share(&self, budget: u64, shard: u16) -> ShardShare {
        let demand = self.shards[usize::from(shard)];
        let parts = match demand.limited_at {
            Some(_) => self.active().count(),
            None => self.shards.len(),
        };
        let most = most_parts(budget);
        ShardShare { parts: parts.min(most), turn: (parts > most).then_some(demand.turn) }
    }

    /// How many shards have reported lately, and so share the connections.
    pub fn busy_shards(&self) -> usize {
        self.shards.iter().filter(|shard| shard.in_flight > 0).count()
    }

    /// The bytes that all shards have in flight.
    pub fn in_flight(&self, budget: u64) -> f64 {
        let sum: u64 = self.shards.iter().map(|shard| shard.in_flight).sum();
        let count = self.active().count().max(1);
        sum as f64 * count.min(most_parts(budget)) as f64 / count as f64
    }

    /// Returns whether the shard has become active, which changes the parts.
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

    /// A shard that neither waits nor was limited for this long is no longer active. Returns
    /// whether there was one.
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

    /// Gives the free turns to the shards that have waited longest. Returns whether there were any.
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

fn most_parts(budget: u64) -> usize {
    usize::try_from(requests_within(budget, SMALLEST_REQUEST)).unwrap_or(usize::MAX)
}
