//! Limits the bytes that a shard has in flight to and from each cluster.
//!
//! A *path* is one direction to one cluster, and has one [`InFlightWindow`] on each shard. The
//! shard reports its transfers to the control thread, which replies with a [`Grant`]: the new size
//! of the window.

use crate::batch::FeedId;
use crate::iggy_client::event::Ticket;
use crate::pacing::{Direction, Grant, InFlightWindow, PacedTransfer, PathController, PathKey};
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::time::{Millis, Now};

/// How many connections a pipeline without pacing uses to read a backlog from a distant cluster.
const UNPACED_READ_CONNECTIONS: usize = 20;

/// The most sends that a shard has in flight to one cluster. A shard of a 0.9 server queues 1,024
/// requests of all its clients, and silently drops further ones.
const MAX_SENDS_IN_FLIGHT: usize = 384;

/// Whether a pipeline limits its bytes in flight.
#[derive(Clone, Copy, Debug, Default)]
pub enum Pacing {
    /// This many shards share the limit of each path.
    SharedBy(u16),
    /// Every request is admitted at its full size. Only a benchmark's broker in the shard's own
    /// thread is used in this way, because it has no link that pacing could protect.
    #[default]
    Off,
}

/// Identifies a path on one shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PathId(usize);

#[derive(Debug, Default)]
pub(crate) struct PacedPaths {
    pacing: Pacing,
    keys: Vec<PathKey>,
    /// The window of each path, in the order of `keys`. It is empty without pacing.
    windows: Vec<InFlightWindow>,
}

impl PacedPaths {
    pub fn new(pacing: Pacing) -> PacedPaths {
        PacedPaths { pacing, ..PacedPaths::default() }
    }

    /// Returns the id of a path, and adds the path if it is new. Its window starts at the size that
    /// the control thread would grant first.
    pub(super) fn find_or_add_path(&mut self, key: &PathKey) -> PathId {
        if let Some(index) = self.keys.iter().position(|known| known == key) {
            return PathId(index);
        }
        if let Pacing::SharedBy(shards) = self.pacing {
            let grant = PathController::new(shards, key.direction).grant(Millis(0), 0);
            let window = InFlightWindow::new(grant);
            self.windows.push(match key.direction {
                Direction::Read => window,
                Direction::Write => window.with_max_requests(MAX_SENDS_IN_FLIGHT),
            });
        }
        self.keys.push(key.clone());
        PathId(self.keys.len() - 1)
    }

    pub(super) fn window(&mut self, path: PathId) -> Option<&mut InFlightWindow> {
        self.windows.get_mut(path.0)
    }

    pub(super) fn handle_grant(&mut self, key: &PathKey, grant: Grant) {
        let path = self.find_or_add_path(key);
        if let Some(window) = self.window(path) {
            window.handle_grant(grant);
        }
    }

    /// Whether the feed may start a transfer of this size now. If not, it is queued until the path
    /// has room.
    pub fn admit_or_enqueue(&mut self, path: PathId, feed: FeedId, wanted_bytes: u64) -> bool {
        self.window(path).is_none_or(|window| window.admit_or_enqueue(feed, wanted_bytes))
    }

    /// The most bytes that one request may carry. `side_by_side` is the number of requests that the
    /// feed could make concurrently.
    pub fn max_request_bytes(&mut self, path: PathId, side_by_side: usize) -> u64 {
        self.window(path).map_or(u64::MAX, |window| window.max_request_bytes(side_by_side))
    }

    /// Counts the request with this ticket as in flight until its reply.
    pub fn begin_request(
        &mut self,
        path: PathId,
        now: Now,
        ticket: Ticket,
        transfer: PacedTransfer,
    ) {
        if let Some(window) = self.window(path) {
            window.begin_request(now, ticket.0, transfer);
        }
    }

    /// Whether the feed waits for room on this path.
    pub fn is_queued(&self, path: PathId, feed: FeedId) -> bool {
        self.windows.get(path.0).is_some_and(|window| window.is_queued(feed))
    }

    fn grant(&self, path: PathId) -> Option<&Grant> {
        self.windows.get(path.0).map(InFlightWindow::grant)
    }

    /// The number of connections over which this shard may read a backlog on this path.
    pub fn max_read_connections(&self, path: PathId) -> usize {
        self.grant(path).map_or(UNPACED_READ_CONNECTIONS, |grant| grant.max_read_connections)
    }

    /// Whether requests wait for the link or for the server; see [`Grant::is_path_saturated`].
    pub fn is_path_saturated(&self, path: PathId) -> bool {
        self.grant(path).is_some_and(|grant| grant.is_path_saturated)
    }

    /// Whether TCP's packets wait in a queue, which shows that the network link is full.
    pub fn is_link_saturated(&self, path: PathId) -> bool {
        self.grant(path).is_some_and(|grant| grant.is_link_saturated)
    }

    /// Returns the next waiting feed for which a window has room. The caller must give it its turn
    /// before calling this again.
    pub(super) fn pop_admitted_feed(&mut self, now: Now) -> Option<FeedId> {
        self.windows.iter_mut().find_map(|window| window.pop_admitted_feed(now))
    }

    /// Sends the reports that are due to the control thread. Returns the time at which a waiting
    /// feed may get room even if no reply arrives.
    pub(super) fn send_due_reports(
        &mut self,
        now: Millis,
        out: &mut Vec<Output>,
    ) -> Option<Millis> {
        for (key, window) in self.keys.iter().zip(&mut self.windows) {
            if let Some(report) = window.poll_report(now) {
                let transfers = Box::new((key.clone(), report));
                out.push(Output::ToControl(ShardMessage::Transfers(transfers)));
            }
        }
        self.windows.iter().filter_map(InFlightWindow::poll_timeout).min()
    }
}
