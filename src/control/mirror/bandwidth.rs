//! Divides a mirror's `max_bytes_per_second` among the shards, by their reports.
//!
//! A shard that stays below its share gets a little more than it has used. The other shards divide
//! the rest in proportion to their partitions with a backlog. A share changes only in reply to a
//! report from its shard, and grows only by what other shards have given up, so the sum never
//! exceeds the limit.

use std::collections::BTreeMap;

use crate::config::MirrorPlan;
use crate::control::Control;
use crate::shard::event::Input;
use crate::shard::mirror::event::MirrorEvent;
use crate::status::reason;
use crate::status::report::{FeedReport, ShardReport};
use crate::time::Millis;

/// Idle shards share 1/50 of the bandwidth limit, so that their first message need not wait.
const IDLE_DIVISOR: u64 = 50;
/// The bytes of a record's header in a poll reply.
const RECORD_HEADER: u64 = 256;

/// What a shard's report says about the feeds of one source.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::control) struct ShardUsage {
    /// The bytes that they have read so far.
    bytes: u64,
    /// The feeds whose backlog waits for the limit.
    throttled: u64,
}

impl ShardUsage {
    pub fn of<'a>(feeds: impl Iterator<Item = &'a FeedReport>) -> ShardUsage {
        feeds.fold(ShardUsage::default(), |sum, feed| {
            // A merged send lacks the headers of all its records but one.
            let headers = feed.sent_records.saturating_sub(feed.sends) * RECORD_HEADER;
            let is_throttled = feed.condition.reason == reason::THROTTLED.code;
            ShardUsage {
                bytes: sum.bytes.saturating_add(feed.counters.bytes).saturating_add(headers),
                throttled: sum.throttled + u64::from(is_throttled),
            }
        })
    }
}

#[derive(Debug)]
struct ShardShare {
    usage: ShardUsage,
    reported_at: Millis,
    /// Bytes per second between the last two reports.
    used: u64,
    granted: u64,
}

impl ShardShare {
    fn weight(&self) -> u64 {
        self.usage.throttled.max(1)
    }
}

/// The parts of one source's limit, in bytes per second.
#[derive(Debug, Default)]
pub(in crate::control) struct Bandwidth(BTreeMap<u16, ShardShare>);

impl Bandwidth {
    /// Answers a shard's report with its part of the mirror's limit, if there is one.
    pub fn answer_report(&mut self, control: &Control, plan: &MirrorPlan, report: &ShardReport) {
        let Some(limit) = plan.max_bytes_per_second else { return };
        // The members of a group divide the limit by the partitions that they own.
        let share = control.group.as_ref().map(|group| group.status().share(&plan.key));
        let (own, all) = share.filter(|(own, _)| *own > 0).unwrap_or((1, 1));
        let limit = (limit / all as u64 * own as u64).max(1);
        let shard = report.figures.shard;
        let feeds = report.feeds.iter().filter(|feed| feed.source == plan.key);
        let Some(feed) = feeds.clone().next() else { return self.remove(shard) };
        let rate =
            self.handle_report(limit, control.clock.now().mono, shard, ShardUsage::of(feeds));
        control.shards.send(shard, Input::Mirror(feed.id, MirrorEvent::Rate(rate)));
    }

    /// Takes the report of a shard, and returns its new part of `limit`.
    pub fn handle_report(&mut self, limit: u64, now: Millis, shard: u16, usage: ShardUsage) -> u64 {
        let used = self.0.remove(&shard).map_or(0, |before| {
            let millis = now.0.saturating_sub(before.reported_at.0).max(1);
            usage.bytes.saturating_sub(before.usage.bytes).saturating_mul(1000) / millis
        });
        let free = limit.saturating_sub(self.0.values().map(|part| part.granted).sum());
        self.0.insert(shard, ShardShare { usage, reported_at: now, used, granted: 0 });
        let granted = self.fair_part(limit, shard).min(free);
        self.0.entry(shard).and_modify(|part| part.granted = granted);
        granted
    }

    /// The shard has no feed of the source.
    pub fn remove(&mut self, shard: u16) {
        self.0.remove(&shard);
    }

    /// The weighted max-min fair part. What no shard asks for is spread evenly.
    fn fair_part(&self, limit: u64, shard: u16) -> u64 {
        let count = self.0.len() as u64;
        let floor = (limit / IDLE_DIVISOR / count).max(1);
        let wanted = |part: &ShardShare| match part.usage.throttled {
            1.. => u64::MAX,
            0 => part.used.saturating_add(part.used / 4 + floor),
        };
        let mut parts: Vec<_> = self.0.iter().collect();
        parts.sort_by_key(|(_, part)| wanted(part) / part.weight());
        let mut left = limit;
        let mut weights = self.0.values().map(ShardShare::weight).sum::<u64>();
        let mut own = 0;
        for (number, part) in parts {
            let given = wanted(part).min(left.saturating_mul(part.weight()) / weights);
            left -= given;
            weights -= part.weight();
            own = if *number == shard { given } else { own };
        }
        own + left / count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1_000_000;

    /// Each shard has this many partitions with a backlog, or else a steady flow of bytes per
    /// second. Returns the parts after two seconds.
    fn settle(it: &mut Bandwidth, from: u64, shards: &[(u64, u64)]) -> Vec<u64> {
        for now in (from..from + 2000).step_by(500) {
            for (shard, &(throttled, flow)) in (0..).zip(shards) {
                let usage = ShardUsage { bytes: flow * now / 1000, throttled };
                it.handle_report(LIMIT, Millis(now), shard, usage);
                assert!(it.0.values().map(|part| part.granted).sum::<u64>() <= LIMIT);
            }
        }
        it.0.values().map(|part| part.granted).collect()
    }

    #[test]
    fn the_limit_follows_the_backlog_and_is_never_exceeded() {
        let it = &mut Bandwidth::default();
        assert_eq!(settle(it, 0, &[(0, 0); 4]), [250_000; 4]);
        let alone = settle(it, 2000, &[(0, 0), (0, 0), (1, 0), (0, 0)]);
        assert_eq!(alone, [5000, 5000, 985_000, 5000]);
        let by_partitions = settle(it, 4000, &[(3, 0), (0, 0), (1, 0), (0, 0)]);
        assert_eq!(by_partitions, [742_500, 5000, 247_500, 5000]);
        let beside_a_flow = settle(it, 6000, &[(1, 0), (0, 100_000), (0, 0), (0, 0)]);
        assert_eq!(beside_a_flow, [860_000, 130_000, 5000, 5000]);
        (1..4).for_each(|shard| it.remove(shard));
        assert_eq!(settle(it, 8000, &[(1, 0)]), [LIMIT]);
    }
}
