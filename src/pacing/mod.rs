//! Keeps the link to a cluster full without flooding it.
//!
//! Each direction of the path to a cluster has one *budget*: the bytes of all polls, or of all
//! sends, that may be in flight at once. A budget that is too small leaves the link idle. One that
//! is too large only lengthens the queue in front of the link, which delays its other users.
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

/// The budget never limits a request to fewer bytes than this. The headers of a request and its
/// reply take about 800 bytes, which is 5 % of this size.
pub(crate) const SMALLEST_REQUEST: u64 = 16 << 10;
/// The usual size of a range, which is a poll that reads ahead over a connection of its own.
/// Ranges are handed on in order, so a lost packet delays all later ranges until its own has
/// arrived, and that takes longer the larger the range is.
pub(crate) const RANGE_BYTES: u64 = 2 << 20;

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

/// The round trip of a connection, as its kernel measures it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TcpRoundTrip {
    /// The mean over the latest packets.
    pub smoothed: Duration,
    pub least: Duration,
}

/// A shard's part of the budget of one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    /// The controller's round. Only the requests that begin in a round show its budget's effect.
    pub round: u32,
    /// The bytes that the shard may have in flight.
    pub bytes: u64,
    /// Set while the shards take turns. Each new number allows one request.
    pub turn: Option<u32>,
    /// When many feeds compete, they take turns at requests of this size instead of smaller ones.
    pub efficient_request: u64,
    /// Requests begin one after another, so that `bytes` go out within this time. Requests that
    /// begin together also end together, and would leave the link idle for a round trip.
    pub spread: Duration,
    /// The connections over which the shard may read a backlog.
    pub connections: usize,
    /// After this long, a request no longer counts as in flight. Otherwise a partition whose server
    /// does not answer would hold up all the others.
    pub overdue_after: Duration,
    /// The least time between two reports of a shard that the budget limits.
    pub report_interval: Duration,
    /// The path is long, so that its queue is kept short.
    pub is_long: bool,
    /// More bytes in flight would only wait in a queue.
    pub is_full: bool,
    /// That queue is in front of the link, and not inside the server.
    pub is_link_full: bool,
}

/// How many requests of `size` fit into `budget`. The last one may exceed it by three quarters of
/// its size, because on a thin link one request less would leave the link idle.
fn requests_within(budget: u64, size: u64) -> u64 {
    ((budget + size * 3 / 4) / size).max(1)
}
