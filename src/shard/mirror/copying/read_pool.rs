//! The additional upstream connections of one mirror on one shard, over which its feeds read ahead.
//!
//! One TCP connection cannot use the bandwidth to a distant server, because its window and packet
//! loss limit it. [`crate::pacing`] says how many connections are needed. For a backlog, the pool
//! opens as many as are missing beside the feeds' own. It closes a connection that has been unused
//! for [`IDLE_CONN_LIFETIME`].
//!
//! A feed that catches up before the others lends its connection to the pool. Its new messages may
//! then wait behind two ranges of another feed, but the last backlog still fills the link.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::batch::{FeedId, SourceKey};
use crate::commit::policy::Backoff;
use crate::iggy_client::event::ConnId;
use crate::pacing::POLLS_PER_CONNECTION;
use crate::shard::event::Output;
use crate::shard::pipeline::conns::{ConnOptions, Conns, UPSTREAM_CONNECTIONS};
use crate::time::Millis;

/// How long the read pool remembers that a feed had a backlog, or that there were too few
/// connections. A lent connection leaves the pool if no other feed uses it within this time.
const DEMAND_EXPIRY: Duration = Duration::from_secs(2);
/// How long an unused connection of the read pool stays open.
const IDLE_CONN_LIFETIME: Duration = Duration::from_secs(10);

/// How the connections to upstream are divided between the pool and the feeds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionQuota {
    /// How many connections the read pool may have, besides those of the feeds with a backlog.
    pub max_pooled_conns: usize,
    /// How many read-ahead polls one feed may have in flight.
    pub max_ranges_per_feed: usize,
    /// The path needs more connections than `max_upstream_connections` allows.
    pub is_at_connection_limit: bool,
}

impl ConnectionQuota {
    /// Whether the connections can carry more polls than the one that each feed makes anyway.
    pub fn allows_ranges(self) -> bool {
        self.max_pooled_conns > 0 || self.max_ranges_per_feed > 1
    }
}

/// A feed's request for a free connection.
pub(crate) struct ConnectionDemand<'a> {
    pub options: ConnOptions<'a>,
    pub backoff: &'a Backoff,
    /// The feed's own upstream connection, which can also carry read-ahead polls.
    pub feed_conn: ConnId,
    /// A connection that must not be chosen.
    pub stalled_conn: Option<ConnId>,
    /// Whether the feed has no poll in flight. It would then poll over its own connection however
    /// busy that is, so any connection with fewer polls is better.
    pub is_feed_stalled: bool,
    /// Whether the polls are large enough to be divided among more connections.
    pub can_split_polls: bool,
    pub quota: ConnectionQuota,
    /// The most connections that are worth opening for the feed's backlog, since each costs a
    /// login.
    pub max_conns_worth_opening: usize,
}

#[derive(Debug, Default)]
pub(crate) struct ReadPool {
    /// When each feed last wanted to read ahead.
    last_demand_by_feed: BTreeMap<FeedId, Millis>,
    demand_pruned_at: Millis,
    /// For each connection with room for a poll, how long its latest read-ahead poll took. A poll
    /// that was discarded before its reply came is not measured.
    last_poll_duration_by_conn: BTreeMap<ConnId, Duration>,
    /// Until this time, new connections are too recent for pacing to measure whether they help.
    adding_connections_until: Millis,
    /// Until this time, the status report names `max_upstream_connections` as the bottleneck.
    at_connection_limit_until: Millis,
}

impl ReadPool {
    /// Records that `feed` has a backlog, and divides the `needed` connections among the feeds that
    /// have one. `most` is the source's `max_upstream_connections`.
    pub(crate) fn register_and_compute_quota(
        &mut self,
        now: Millis,
        feed: FeedId,
        needed: usize,
        most: usize,
    ) -> ConnectionQuota {
        if now.since(self.demand_pruned_at) >= DEMAND_EXPIRY {
            self.last_demand_by_feed.retain(|_, at| now.since(*at) < DEMAND_EXPIRY);
            self.demand_pruned_at = now;
        }
        self.last_demand_by_feed.insert(feed, now);
        let own = self.last_demand_by_feed.len().min(UPSTREAM_CONNECTIONS);
        let wanted = needed.saturating_sub(own);
        let pooled = wanted.min(most.saturating_sub(UPSTREAM_CONNECTIONS));
        let per_feed =
            ((own + pooled) * POLLS_PER_CONNECTION).div_ceil(self.last_demand_by_feed.len());
        ConnectionQuota {
            max_pooled_conns: pooled,
            max_ranges_per_feed: per_feed,
            is_at_connection_limit: wanted > pooled,
        }
    }

    /// Records that `feed` has requested all of its backlog. If no other feed on its connection has
    /// one, the pool borrows that connection, which saves a login and TCP's slow start.
    pub(crate) fn withdraw(&mut self, now: Millis, conns: &mut Conns, feed: FeedId, conn: ConnId) {
        let demand = &mut self.last_demand_by_feed;
        if demand.remove(&feed).is_some()
            && !demand.is_empty()
            && !conns.slot(conn).feeds.iter().any(|other| demand.contains_key(other))
        {
            conns.keep_in_read_pool(conn, now + DEMAND_EXPIRY);
        }
    }

    /// Returns the least busy connection that has room for a poll, and among those the fastest.
    /// Opens the rest of the quota for later calls, if the polls could use more connections.
    pub(crate) fn take_free_conn(
        &mut self,
        now: Millis,
        conns: &mut Conns,
        demand: ConnectionDemand<'_>,
    ) -> Option<ConnId> {
        let ConnectionDemand { options, backoff, feed_conn: own, stalled_conn, quota, .. } = demand;
        let pooled: Vec<ConnId> =
            conns.read_pool_slots(options.source).take(quota.max_pooled_conns).collect();
        let load = |conn: &ConnId| conns.slot(*conn).requests_in_flight as usize;
        let duration = |conn: &ConnId| self.last_poll_duration_by_conn.get(conn).copied();
        let candidates = pooled.iter().copied().chain([own]).filter(|it| Some(*it) != stalled_conn);
        let best = candidates
            .filter(|conn| conns.is_up(*conn))
            .min_by_key(|conn| (load(conn), duration(conn).unwrap_or(Duration::MAX)));
        let is_free = best.is_some_and(|conn| load(&conn) < POLLS_PER_CONNECTION);
        if !is_free || demand.can_split_polls {
            let dialling = pooled.iter().filter(|conn| !conns.is_up(**conn)).count();
            let missing = quota.max_pooled_conns - pooled.len();
            for _ in 0..demand.max_conns_worth_opening.saturating_sub(dialling).min(missing) {
                conns.open_read_pool_slot(options, now, backoff.clone(), now + IDLE_CONN_LIFETIME);
            }
            if dialling > 0 {
                self.adding_connections_until = now + DEMAND_EXPIRY;
            }
        }
        let conn = best.filter(|_| is_free || demand.is_feed_stalled)?;
        self.last_poll_duration_by_conn.remove(&conn);
        if conn != own {
            conns.keep_in_read_pool(conn, now + IDLE_CONN_LIFETIME);
        }
        Some(conn)
    }

    /// Cancels the logins of connections beyond the quota.
    ///
    /// The quota shrinks during a start, when further feeds and shards begin to read. A server
    /// answers nobody while it checks a password, so each needless login would delay the polls.
    pub(crate) fn cancel_surplus_logins(
        conns: &mut Conns,
        source: &SourceKey,
        quota: ConnectionQuota,
        out: &mut Vec<Output>,
    ) {
        let surplus: Vec<ConnId> =
            conns.read_pool_slots(source).skip(quota.max_pooled_conns).collect();
        surplus.into_iter().for_each(|conn| conns.cancel_read_pool_dial(conn, out));
    }

    /// Records that a feed could read more, but has used all the connections of its quota.
    pub(crate) fn record_conn_shortage(&mut self, now: Millis, quota: ConnectionQuota) {
        if quota.is_at_connection_limit {
            self.at_connection_limit_until = now + DEMAND_EXPIRY;
        }
    }

    pub(crate) fn handle_reply(&mut self, conn: ConnId, time: Duration) {
        self.last_poll_duration_by_conn.insert(conn, time);
    }

    /// Whether it is too early to say that more connections do not help.
    pub fn is_adding_connections(&self, now: Millis) -> bool {
        now < self.adding_connections_until
    }

    /// Whether `max_upstream_connections` is what keeps the feeds from reading more.
    pub fn is_at_connection_limit(&self, now: Millis) -> bool {
        now < self.at_connection_limit_until
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::{ClusterPlan, Credentials, Settle};
    use crate::net::error::Place;
    use crate::shard::pipeline::conns::Side;

    const SECOND: Duration = Duration::from_secs(1);

    fn cluster() -> Arc<ClusterPlan> {
        Arc::new(ClusterPlan {
            key: "east".into(),
            addresses: vec!["10.0.0.1:8090".into()],
            credentials: Credentials::Password { username: "iggy".into(), password: "iggy".into() },
            connect_timeout: SECOND,
            request_timeout: SECOND,
            settle: Settle::always(SECOND),
            allow_untested_server: false,
            access: Default::default(),
        })
    }

    #[test]
    fn a_connection_joins_the_pool_when_none_of_its_feeds_has_a_backlog_any_more() {
        let source = &SourceKey::from("orders");
        let cluster = &cluster();
        let mut pool = ReadPool::default();
        let mut conns = Conns::default();
        let now = Millis(0);
        let assigned = [0, 1, 2, 3, 4].map(FeedId).map(|feed| {
            pool.register_and_compute_quota(now, feed, 4, 32);
            let options = ConnOptions { feed, source, side: Side::Upstream, cluster, node: None };
            conns.assign(options, now, Backoff::new(SECOND, SECOND))
        });
        assert_eq!(assigned[0], assigned[4]);
        for (feed, pooled_count) in [(0, 0), (1, 1), (4, 2), (2, 3)] {
            pool.withdraw(now, &mut conns, FeedId(feed), assigned[feed as usize]);
            assert_eq!(conns.read_pool_slots(source).count(), pooled_count, "feed {feed}");
        }
        let quota = pool.register_and_compute_quota(now, FeedId(3), 4, 32);
        assert_eq!((quota.max_pooled_conns, quota.max_ranges_per_feed), (3, 8));
    }

    #[test]
    fn a_smaller_quota_cancels_the_logins_beyond_it_but_keeps_open_connections() {
        let cluster = cluster();
        let source = SourceKey::from("orders");
        let options = ConnOptions {
            feed: FeedId(0),
            source: &source,
            side: Side::Upstream,
            cluster: &cluster,
            node: None,
        };
        let mut conns = Conns::default();
        for _ in 0..4 {
            conns.open_read_pool_slot(
                options,
                Millis(0),
                Backoff::new(SECOND, SECOND),
                Millis(10_000),
            );
        }
        conns.dial_due_slots(Millis(0), |_| true, &mut Vec::new());
        let address = cluster.addresses[0].as_str();
        conns.up(ConnId(2), Place { address: address.into(), peer: address.into() });

        let quota = ConnectionQuota {
            max_pooled_conns: 1,
            max_ranges_per_feed: 2,
            is_at_connection_limit: false,
        };
        let mut out = Vec::new();
        ReadPool::cancel_surplus_logins(&mut conns, &source, quota, &mut out);
        let closed = |output: &Output| match output {
            Output::Close { conn } => *conn,
            other => panic!("{other:?}"),
        };
        assert_eq!(Vec::from_iter(out.iter().map(closed)), [ConnId(1), ConnId(3)]);
        assert_eq!(Vec::from_iter(conns.read_pool_slots(&source)), [ConnId(0), ConnId(2)]);
    }

    #[test]
    fn the_pool_adds_only_what_the_feeds_own_connections_lack() {
        for (feeds, needed, expected) in [
            (1, 4, (3, 8, false)),
            (2, 2, (0, 2, false)),
            (100, 12, (8, 1, false)),
            (1, 60, (28, 58, true)),
        ] {
            let mut pool = ReadPool::default();
            let quotas = (0..feeds)
                .map(|feed| pool.register_and_compute_quota(Millis(0), FeedId(feed), needed, 32));
            let quota = quotas.collect::<Vec<_>>()[feeds as usize - 1];
            assert_eq!(
                (quota.max_pooled_conns, quota.max_ranges_per_feed, quota.is_at_connection_limit),
                expected,
                "{feeds} feeds"
            );
        }
    }
}
