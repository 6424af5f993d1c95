//! Spreads the idle feeds of a distant upstream over more connections.
//!
//! TCP begins with a window of ten packets after a silence, and shrinks it after a loss. If a
//! hundred partitions answer at once over one connection, most replies then wait for further round
//! trips. With fewer partitions on each connection, the replies of one round fit that window.
//! Without this, `bench live --link-loss 1` has a sixth more median lag.

use std::time::Duration;

use super::watch::IdleFeedView;
use crate::iggy_client::event::ConnId;
use crate::shard::event::{Output, Wake};
use crate::shard::pipeline::conns::{ConnOptions, Conns, Side};
use crate::status::bottleneck::LONG_PATH;
use crate::time::Millis;

/// How long a new connection is kept for the feeds that are about to move there, and a place on a
/// connection for a feed that has moved.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a feed that wants to move looks whether it can.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A connection with more feeds than this is crowded. Their empty replies fill the initial window.
const FEEDS_PER_CONN: usize = 26;
/// The feeds of a source are spread over at most this many connections on one shard.
const MAX_SPREAD_CONNS: usize = 16;

/// If the feed's connection is crowded, moves the feed to one that is not, or opens more. Returns
/// when the feed needs its next turn, in which it checks its log or tries again.
pub(super) fn move_feed_if_conn_is_crowded(
    now: Millis,
    conns: &mut Conns,
    feed: &mut IdleFeedView<'_>,
    out: &mut Vec<Output>,
) -> Wake {
    let own = conns.slot(feed.parts.upstream.conn());
    let is_distant = feed.parts.rtt.poll_size.delay().is_some_and(|delay| delay >= LONG_PATH);
    if own.feeds.len() <= FEEDS_PER_CONN || !is_distant || !feed.can_change_conn() {
        return None;
    }
    if own.requests_in_flight as usize > FEEDS_PER_CONN {
        // The other feeds are still catching up, as after a restart. A server answers none of them
        // while it checks the password of a new connection.
        return Some(now + MOVE_CHECK_INTERVAL);
    }
    let feed_count = |conn: &ConnId| conns.slot(*conn).feeds.len();
    let slots = conns.slots_of_source(&feed.parts.config.plan.key, Side::Upstream);
    let usable: Vec<ConnId> = slots
        .filter(|conn| conns.is_up(*conn) && conns.slot(*conn).place() == own.place())
        .collect();
    let total: usize = usable.iter().map(feed_count).sum();
    let most = FEEDS_PER_CONN.max(total.div_ceil(MAX_SPREAD_CONNS));
    if own.feeds.len() <= most {
        return None;
    }
    match usable.iter().copied().min_by_key(feed_count).filter(|conn| feed_count(conn) < most) {
        Some(conn) => {
            // The feed moves at once, or all feeds of this step would choose the same connection.
            feed.parts.upstream.move_to(conn, feed.parts.config.id, conns, out);
            Some(now)
        }
        None => open_conns(now, conns, feed, total.div_ceil(most).saturating_sub(usable.len())),
    }
}

/// Opens up to `count` connections to which feeds can move, within `max_upstream_connections`.
/// Returns when the feed should look whether one of them is up.
pub(crate) fn open_conns(
    now: Millis,
    conns: &mut Conns,
    feed: &IdleFeedView<'_>,
    count: usize,
) -> Wake {
    let options = ConnOptions::upstream(feed.parts.config.id, &feed.parts.config.plan);
    let backoff = &feed.parts.backoff;
    let period = now..now + MOVE_TIMEOUT;
    let is_dialling = conns.open_spare_slots(options, backoff, period, count, feed.max_connections);
    is_dialling.then(|| now + MOVE_CHECK_INTERVAL)
}
