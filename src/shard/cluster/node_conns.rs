//! The connections of a routed feed to one node, which are opened on demand.
//!
//! No other source shares them, because a send that times out or exceeds the server's frame limit
//! closes its connection, and fails every request in flight there.

use std::sync::Arc;

use super::dialer::Dialer;
use crate::iggy_client::event::ConnId;
use crate::net::error::ConnFailure;
use crate::shard::pipeline::conns::DOWNSTREAM_CONNECTIONS;
use crate::shard::pipeline::context::Ctx;

/// The most connections for healthy destinations.
const MAX_HEALTHY_CONNS: usize = DOWNSTREAM_CONNECTIONS - 1;

/// Which connection a request should take.
#[derive(Clone, Copy)]
pub(crate) enum ConnChoice {
    /// The connection with the fewest requests in flight. If all are busy and there are fewer than
    /// `most`, one more is opened, so that a busy partition gets a TCP window of its own.
    Plain { most: usize },
    /// The separate connection for destinations that have failed recently, so that their next
    /// timeout does not close the connection of a healthy destination.
    Suspect,
}

#[derive(Debug)]
pub(crate) struct NodeConns {
    /// The node, or `None` for the first configured address that answers.
    node: Option<Arc<str>>,
    /// The connections that have been opened. The first always exists, and the last is for
    /// [`ConnChoice::Suspect`]. No connection may appear twice, because `release_slot` drops every
    /// use of a connection by the feed. Giving up an additional one would then release the first
    /// too, and nothing would dial the node again.
    slots: [Option<ConnId>; MAX_HEALTHY_CONNS + 1],
}

impl NodeConns {
    pub fn new(ctx: &mut Ctx<'_>, dialer: &Dialer, node: Option<Arc<str>>) -> NodeConns {
        let mut slots = [None; MAX_HEALTHY_CONNS + 1];
        slots[0] = Some(dialer.assign(ctx, node.as_ref()));
        NodeConns { node, slots }
    }

    pub fn all(&self) -> impl Iterator<Item = ConnId> + use<> {
        self.slots.into_iter().flatten()
    }

    pub fn any_up(&self, ctx: &Ctx<'_>) -> Option<ConnId> {
        self.all().find(|conn| ctx.conns.is_up(*conn))
    }

    /// Returns the wanted connection, and opens it if necessary. Until it is up, any other
    /// connection to the node stands in.
    pub fn pick(
        &mut self,
        ctx: &mut Ctx<'_>,
        dialer: &Dialer,
        wanted: ConnChoice,
    ) -> Option<ConnId> {
        let other = self.any_up(ctx)?;
        let ConnChoice::Plain { most } = wanted else {
            let own = self.open_suspect_conn(ctx, dialer);
            return own.filter(|conn| ctx.conns.is_up(*conn)).or(Some(other));
        };
        let plain = &mut self.slots[..MAX_HEALTHY_CONNS];
        let in_flight = |conn: &ConnId| ctx.conns.slot(*conn).requests_in_flight;
        let up = plain.iter().flatten().copied().filter(|conn| ctx.conns.is_up(*conn));
        let best = up.min_by_key(in_flight);
        // A connection that is still being dialled counts as idle, so only one is added at a time.
        if plain.iter().flatten().all(|conn| in_flight(conn) > 0)
            && let Some(free) = plain.iter_mut().take(most).find(|slot| slot.is_none())
        {
            *free = dialer.assign_unshared(ctx, self.node.as_ref());
        }
        best.or(Some(other))
    }

    /// Handles the loss of a connection.
    ///
    /// An additional connection is given up until a request needs it again. After a restart of the
    /// server, every source thus gets its first connection soon. After a timeout, the connection
    /// for failing destinations is opened, so that it is ready for the retry.
    pub fn handle_down(&mut self, ctx: &mut Ctx<'_>, dialer: &Dialer, conn: ConnId) {
        let is_silent = matches!(ctx.conns.slot(conn).down_cause, Some(ConnFailure::Silent(_)));
        if is_silent && self.slots.contains(&Some(conn)) {
            self.open_suspect_conn(ctx, dialer);
        }
        if let Some(slot) =
            self.slots[1..MAX_HEALTHY_CONNS].iter_mut().find(|slot| **slot == Some(conn))
        {
            *slot = None;
            ctx.conns.release_slot(dialer.feed, conn, ctx.outputs);
        }
    }

    fn open_suspect_conn(&mut self, ctx: &mut Ctx<'_>, dialer: &Dialer) -> Option<ConnId> {
        let slot = &mut self.slots[MAX_HEALTHY_CONNS];
        *slot = slot.or_else(|| dialer.assign_unshared(ctx, self.node.as_ref()));
        *slot
    }
}
