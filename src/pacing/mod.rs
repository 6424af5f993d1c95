//! Limits the bytes in flight to keep the network link to a cluster busy without flooding it.
//!
//! Each direction of the path to a cluster has one *budget*: the bytes of all polls, or of all
//! sends, that may be in flight at once. It resembles TCP's congestion window, but all connections
//! of the daemon share it. A budget that is too small leaves the link idle. One that is too large
//! only lengthens the queue in front of the link, which delays its other users.
//!
//! ```text
//! shard:    InFlightWindow ──TransferReport──▶ PathController    :control thread
//!           admits requests ◀─────Grant─────── adjusts the budget once per round
//! ```
//!
//! A program with one thread, such as `tidegate verify`, connects the two directly. Sizes and rates
//! are counted in Iggy's frames. If a gateway compresses them, the path simply appears faster.

mod base_delay;
mod connections;
mod controller;
#[cfg(test)]
mod model;
mod sample;
mod shares;
mod window;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::controller::PathController;
pub(crate) use self::sample::TransferReport;
pub(crate) use self::window::{InFlightWindow, PacedTransfer};

/// The budget never limits a request to fewer bytes than this. Smaller requests would waste the
/// link, because the headers of a request and its reply take about 800 bytes, 5 % of this size.
pub(crate) const MIN_REQUEST_BYTES: u64 = 16 << 10;
/// The usual size of a *range*, which is a poll that reads ahead over a connection of its own.
/// Ranges are delivered in offset order, so a lost packet in one range delays all later ranges
/// until that range is complete (head-of-line blocking). Larger ranges lengthen this delay.
pub(crate) const READ_AHEAD_POLL_BYTES: u64 = 2 << 20;

/// Which way the messages travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    /// From the cluster, in the replies to polls.
    Read,
    /// To the cluster, in sends.
    Write,
}

/// One direction of the path to one cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathKey {
    /// The cluster's key in `[clusters]`.
    pub cluster: Arc<str>,
    pub direction: Direction,
}

/// The round-trip time of a TCP connection, as the kernel measures it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TcpRoundTrip {
    /// The moving average over the latest packets (TCP's SRTT).
    pub smoothed: Duration,
    /// The minimum that the kernel has seen on this connection.
    pub minimum: Duration,
}

/// The share of a path's budget that the controller gives to one shard, with the rules for using
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    /// The number of the controller's current round of measurement. The shard records it with each
    /// request, because only the requests that begin in a round show the effect of its budget.
    pub round_number: u32,
    /// The bytes that the shard may have in flight.
    pub max_bytes_in_flight: u64,
    /// Set while the budget is too small to divide, so that the shards must take turns. It is the
    /// number of the shard's latest *request permit*: the shard may begin one request each time
    /// that this number changes.
    pub request_permit_number: Option<u32>,
    /// The request size below which the shard does not divide its share any further. When more
    /// feeds compete, they wait for each other instead of making smaller requests.
    pub efficient_request_bytes: u64,
    /// The shard staggers its requests so that `bytes` are spread over this time. Requests that
    /// begin together also end together, and would then leave the link idle for a round trip.
    pub stagger_period: Duration,
    /// The number of connections over which the shard may read a backlog.
    pub max_read_connections: usize,
    /// After this long, a request no longer counts as in flight. Otherwise a partition whose server
    /// does not answer would hold up all the others.
    pub request_overdue_after: Duration,
    /// The minimum time between two reports of a shard while the budget limits its requests.
    pub report_interval: Duration,
    /// Whether the round-trip time is at least `LONG_PATH`. The controller tolerates less queueing
    /// delay on such a path than on a local one.
    pub has_long_round_trip: bool,
    /// Whether the path is saturated, so that more bytes in flight would only wait in a queue.
    pub is_path_saturated: bool,
    /// Whether the path is saturated because of the network link, and not because of the server.
    pub is_link_saturated: bool,
}

/// Returns how many requests of `size` bytes fit into `budget`, and at least one. The last request
/// may exceed the budget by three quarters of its size, because on a slow link one request fewer
/// would leave the link idle.
fn requests_fitting_budget(budget: u64, size: u64) -> u64 {
    ((budget + size * 3 / 4) / size).max(1)
}
