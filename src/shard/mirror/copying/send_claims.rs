//! Spreads the busy feeds of a source over several connections to a distant destination.
//!
//! One TCP window limits all feeds on a connection. A feed with a large backlog therefore claims a
//! connection, and shares it only with feeds that have little to send.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::batch::FeedId;
use crate::iggy_client::event::ConnId;
use crate::time::Millis;

/// How long a claim lasts after the feed's latest send.
const CONN_CLAIM_LIFETIME: Duration = Duration::from_secs(10);

/// For each claimed connection of one source, the feed that has claimed it and the time of that
/// feed's latest send.
#[derive(Debug, Default)]
pub(crate) struct DestinationConnClaims(BTreeMap<ConnId, (FeedId, Millis)>);

impl DestinationConnClaims {
    /// Claims and returns the first connection that no other feed has claimed.
    pub(crate) fn claim(
        &mut self,
        now: Millis,
        feed: FeedId,
        mut conns: impl Iterator<Item = ConnId>,
    ) -> Option<ConnId> {
        self.0.retain(|_, (holder, at)| *holder != feed && now.since(*at) < CONN_CLAIM_LIFETIME);
        let conn = conns.find(|conn| !self.0.contains_key(conn))?;
        self.0.insert(conn, (feed, now));
        Some(conn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_feed_gets_an_unclaimed_connection_or_one_whose_feed_has_become_quiet() {
        let mut claims = DestinationConnClaims::default();
        for (now, feed, conns, expected) in [
            (0, 1, [0, 1], Some(0)),
            (0, 2, [0, 1], Some(1)),
            (9_000, 3, [0, 1], None),
            (9_000, 2, [1, 0], Some(1)),
            (10_000, 3, [1, 0], Some(0)),
        ] {
            let claimed = claims.claim(Millis(now), FeedId(feed), conns.map(ConnId).into_iter());
            assert_eq!(claimed, expected.map(ConnId), "feed {feed} at {now}");
        }
    }
}
