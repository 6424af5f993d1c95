//! The further upstream connections of one mirror on one shard, over which its feeds read ahead.
//!
//! One TCP connection cannot fill a long path: its window and each loss limit it. The pool opens
//! connections while feeds have a backlog and find none free. It doubles their number as long as
//! that raises the rate, and a connection closes when it has been unused for [`KEPT_FOR`].

use std::collections::BTreeMap;
use std::time::Duration;

use crate::batch::FeedId;
use crate::commit::policy::Backoff;
use crate::shard::event::ConnId;
use crate::shard::pipeline::conns::{ConnOptions, Conns};
use crate::time::Millis;

/// The number of connections that is tried first.
const FIRST: usize = 16;
/// The time over which a rate is measured.
const PERIOD: Duration = Duration::from_secs(1);
/// The pause after more connections have brought no gain.
const HOLD: Duration = Duration::from_secs(10);
/// Longer than [`HOLD`], so that the next attempt needs no logins.
const KEPT_FOR: Duration = Duration::from_secs(30);

/// A feed's request for a free connection.
pub(super) struct Demand<'a> {
    pub options: ConnOptions<'a>,
    pub backoff: &'a Backoff,
    /// The limit that `max_upstream_connections` leaves for the pool.
    pub most: usize,
    /// How many connections the feed's backlog is worth a login for.
    pub worth: usize,
}

#[derive(Debug, Default)]
pub(crate) struct ReadPool {
    growth: Growth,
    /// When each feed last wanted to read ahead.
    readers: BTreeMap<FeedId, Millis>,
    pruned_at: Millis,
    /// How long each free connection took for its latest range, if that range was still wanted.
    times: BTreeMap<ConnId, Duration>,
    /// Until this time, the newest connections have not run long enough to judge their gain.
    growing_until: Millis,
}

impl ReadPool {
    /// How many connections a feed may use at once: its equal part, rounded up past the whole.
    pub(super) fn share(&mut self, now: Millis, feed: FeedId, most: usize) -> usize {
        if now.since(self.pruned_at) >= PERIOD {
            self.readers.retain(|_, at| now.since(*at) < PERIOD);
            self.pruned_at = now;
        }
        self.readers.insert(feed, now);
        self.growth.limit.min(most) / self.readers.len() + 1
    }

    /// The fastest connection without a request. If there is none, more are opened for a later
    /// call.
    pub(super) fn take(
        &mut self,
        now: Millis,
        conns: &mut Conns,
        it: Demand<'_>,
    ) -> Option<ConnId> {
        let limit = self.growth.limit.min(it.most);
        let pooled: Vec<ConnId> = conns.pooled(it.options.source).take(limit).collect();
        let is_free = |conn: &ConnId| conns.is_up(*conn) && conns.slot(*conn).in_flight == 0;
        let free = pooled.iter().copied().filter(is_free);
        if let Some(conn) = free.min_by_key(|it| self.times.get(it).unwrap_or(&Duration::MAX)) {
            self.times.remove(&conn);
            conns.keep_pooled(conn, now + KEPT_FOR);
            return Some(conn);
        }
        let dialling = pooled.iter().filter(|conn| !conns.is_up(**conn)).count();
        if pooled.len() == limit && dialling == 0 {
            self.growth.handle_shortage(now, it.most);
        }
        for _ in 0..it.worth.saturating_sub(dialling).min(limit - pooled.len()) {
            conns.open_pooled(it.options, now, it.backoff.clone(), now + KEPT_FOR);
        }
        if dialling > 0 {
            self.growing_until = now + PERIOD;
        }
        None
    }

    pub(super) fn handle_reply(&mut self, conn: ConnId, bytes: u64, time: Duration) {
        self.growth.bytes += bytes;
        self.times.insert(conn, time);
    }

    /// Whether it is too early to say that more connections do not help.
    pub fn is_growing(&self, now: Millis) -> bool {
        now < self.growing_until
    }

    /// Whether `max_upstream_connections` is what keeps the feeds from reading more.
    pub fn is_capped(&self, now: Millis) -> bool {
        self.growth.is_capped && now.since(self.growth.short_at) < PERIOD
    }
}

/// Finds the number of connections beyond which the rate no longer rises.
#[derive(Debug)]
struct Growth {
    limit: usize,
    /// Since when the connections have been short without a break, and what they have read since.
    since: Millis,
    bytes: u64,
    short_at: Millis,
    /// The limit before the latest step, and its rate in bytes per millisecond.
    before: Option<(usize, u64)>,
    held_until: Millis,
    is_capped: bool,
}

impl Default for Growth {
    fn default() -> Growth {
        let (since, bytes, short_at, before, held_until, is_capped) = Default::default();
        Growth { limit: FIRST, since, bytes, short_at, before, held_until, is_capped }
    }
}

impl Growth {
    /// A feed has found all connections busy.
    fn handle_shortage(&mut self, now: Millis, most: usize) {
        let had_break = now.since(std::mem::replace(&mut self.short_at, now)) >= PERIOD;
        if !had_break && now.since(self.since) < PERIOD {
            return;
        }
        let rate = self.bytes / (now.0 - self.since.0).max(1);
        (self.since, self.bytes) = (now, 0);
        if had_break || now < self.held_until {
            return;
        }
        self.is_capped = false;
        match self.before.take() {
            Some((limit, before)) if rate < before + before / 10 => {
                (self.limit, self.held_until) = (limit, now + HOLD);
            }
            _ if self.limit >= most => self.is_capped = true,
            _ => {
                (self.before, self.limit) = (Some((self.limit, rate)), most.min(self.limit * 2));
                // The next period begins when the new connections are up.
                self.short_at = Millis(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit at the end of each second, on a link that `useful` connections fill.
    fn limits(useful: usize, most: usize) -> (Vec<usize>, bool) {
        let mut growth = Growth::default();
        let mut second = |number: u64| {
            for tenth in 0..10 {
                growth.bytes += 100_000 * growth.limit.min(useful) as u64;
                growth.handle_shortage(Millis(number * 1000 + tenth * 100), most);
            }
            growth.limit
        };
        ((5..35).map(&mut second).collect(), growth.is_capped)
    }

    #[test]
    fn connections_double_up_to_the_cap_while_the_rate_rises() {
        let (limits, is_capped) = limits(100, 60);
        assert_eq!((&limits[..3], limits.last(), is_capped), (&[16, 32, 60][..], Some(&60), true));
    }

    #[test]
    fn connections_that_bring_nothing_are_given_up_and_tried_again_later() {
        let (limits, is_capped) = limits(32, 100);
        let seconds_at = |limit| limits.iter().filter(|it| **it == limit).count();
        assert!(seconds_at(32) > 22 && (2..6).contains(&seconds_at(64)), "{limits:?}");
        assert!(seconds_at(100) == 0 && !is_capped, "{limits:?}");
    }
}
