//! The connections of a routed feed to one node, which are opened on demand.
//!
//! No other source uses them: a send that times out or exceeds the frame limit closes its
//! connection, and with it every request in flight.

use std::sync::Arc;

use super::rotation::Dialer;
use crate::shard::event::{ConnError, ConnId};
use crate::shard::pipeline::context::Ctx;

/// The most connections for healthy destinations.
const PLAIN: usize = 4;

/// Which connection a request should take.
#[derive(Clone, Copy)]
pub(crate) enum Wanted {
    /// The one for the queue or destination with this number. It is opened only if `is_busy`,
    /// which says that other requests are in flight.
    Plain { number: u32, is_busy: bool },
    /// The one for destinations that failed recently, so that their next timeout does not close
    /// the connection of a healthy destination.
    Suspect,
}

#[derive(Debug)]
pub(crate) struct NodeConns {
    /// `None`: whichever configured address answers first.
    node: Option<Arc<str>>,
    /// The first is always there, and the last is for [`Wanted::Suspect`].
    slots: [Option<ConnId>; PLAIN + 1],
}

impl NodeConns {
    pub fn new(ctx: &mut Ctx<'_>, dialer: &Dialer, node: Option<Arc<str>>) -> NodeConns {
        let mut slots = [None; PLAIN + 1];
        slots[0] = Some(dialer.assign(ctx, node.as_ref()));
        NodeConns { node, slots }
    }

    pub fn all(&self) -> impl Iterator<Item = ConnId> + use<> {
        self.slots.into_iter().flatten()
    }

    pub fn any_up(&self, ctx: &Ctx<'_>) -> Option<ConnId> {
        self.all().find(|conn| ctx.conns.is_up(*conn))
    }

    /// The wanted connection, or any other until that one is up.
    pub fn pick(&mut self, ctx: &mut Ctx<'_>, dialer: &Dialer, wanted: Wanted) -> Option<ConnId> {
        let other = self.any_up(ctx)?;
        let (slot, may_open) = match wanted {
            Wanted::Plain { number, is_busy } => (number as usize % PLAIN, is_busy),
            Wanted::Suspect => (PLAIN, true),
        };
        if may_open {
            self.slots[slot].get_or_insert_with(|| dialer.assign(ctx, self.node.as_ref()));
        }
        self.slots[slot].filter(|own| ctx.conns.is_up(*own)).or(Some(other))
    }

    /// A further plain connection is not dialled again until a request wants it, so that every
    /// source gets its first connection soon after a restart of the server. After a timeout, the
    /// connection for suspects is opened ahead of the retry.
    pub fn handle_down(&mut self, ctx: &mut Ctx<'_>, dialer: &Dialer, conn: ConnId) {
        let is_silent = matches!(ctx.conns.slot(conn).failure, Some(ConnError::Silent(_)));
        if is_silent && self.slots.contains(&Some(conn)) {
            self.slots[PLAIN].get_or_insert_with(|| dialer.assign(ctx, self.node.as_ref()));
        }
        if let Some(slot) = self.slots[1..PLAIN].iter_mut().find(|slot| **slot == Some(conn)) {
            *slot = None;
            ctx.conns.release_slot(dialer.feed, conn, ctx.out);
        }
    }
}
