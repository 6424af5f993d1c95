//! Limits the bytes in flight to and from each cluster, so that TCP is kept busy but is not asked
//! for far too much. Polls and sends, with or without a gateway, follow the rule of BBR:
//! **budget = gain × highest recent delivery rate × least recent round trip**.
//!
//! * The highest rate expires within seconds, but only while the path holds the requests back.
//! * The round trip is the latency of a small request, or 50 ms on a short path. After 10 to 30 s,
//!   or when the rate has halved, our own bytes are *drained* from the path to measure it again.
//!   Jitter, a slow disk and a queue that other traffic keeps filled therefore count as distance.
//! * The gain is 4 while TCP's packets meet no queue, and falls to 1.8 as the queue grows to half a
//!   round trip. If only a few requests can be in flight, it is raised, by at most 4 s for each.
//! * The budget is at least 256 KiB, or two requests of the smallest size on a saturated path.
//!   The budget of polls has up to 64 KiB added, because a partly received reply counts in full.
//!
//! The shards that have a backlog share the budget equally, and spread the starts of their requests
//! over one or two round trips. `connections` calculates how many carry a backlog.

mod connections;
mod controller;
mod feed_queue;
mod lanes;
#[cfg(test)]
mod model;
mod sample;
mod shares;
mod window;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::controller::PathController;
pub(crate) use self::lanes::PacedLanes;
pub(crate) use self::sample::{Delivery, TransferReport};
pub(crate) use self::window::{InFlightWindow, PacedTransfer};

/// The budget never limits a request to fewer bytes than this. Smaller requests would waste the
/// link, because the headers of a request and its reply take about 800 bytes, 5 % of this size.
pub(crate) const MIN_REQUEST_BYTES: u64 = 16 << 10;
/// The usual size of a *range*, which is a poll that reads ahead. Two of them fill the send buffer
/// of a connection, which Linux limits to 4 MiB by default.
pub(crate) const READ_AHEAD_POLL_BYTES: u64 = 2 << 20;
/// The polls that a connection has in flight while it reads a backlog. With only one, TCP would be
/// idle for a round trip after each reply, and then send the next in a burst.
pub(crate) const POLLS_PER_CONNECTION: usize = 2;
/// The budget is divided into this many requests, or into more if the connections can carry them.
/// Further feeds wait for their turn, so that requests do not become inefficiently small.
const REQUESTS_PER_BUDGET: usize = 8;
/// The highest rate is remembered for between one and two periods of this length, or of twice the
/// requests' target latency if that is longer. A busy shard reports at least once in this time.
const MIN_RATE_PERIOD: Duration = Duration::from_secs(1);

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

/// The round-trip time of a TCP connection, as the kernel measures it. Unlike the latency of a
/// request, it grows only if packets wait in the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TcpRoundTrip {
    /// The moving average over the latest packets, in the direction that carries the messages.
    pub smoothed: Duration,
    /// The minimum that the kernel has seen on this connection.
    pub minimum: Duration,
}

/// The share of a path's budget that the controller gives to one shard, with the rules for using
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Grant {
    /// The bytes that the shard may have in flight.
    pub max_bytes_in_flight: u64,
    /// Set while the budget is too small to divide, so that the shards must take turns. It is the
    /// number of the shard's latest *permit*: the shard may begin one request each time that this
    /// number changes.
    pub permit: Option<u32>,
    /// The request size below which the shard does not divide its share any further. When more
    /// feeds compete, they wait for each other instead of making smaller requests.
    pub efficient_request_bytes: u64,
    /// The shard spreads the starts of the requests that fill its share over this time. It is zero
    /// on a short path.
    pub stagger_period: Duration,
    /// Set while the path is drained. The shard then makes only requests of the smallest size, and
    /// reports their latency with this number.
    pub drain_number: Option<u32>,
    /// The number of connections over which the shard may read a backlog.
    pub max_read_connections: usize,
    /// After this long, a request no longer counts as in flight. Otherwise a partition whose server
    /// does not answer would hold up all the others.
    pub request_overdue_after: Duration,
    /// Whether requests wait for the link or for the server, so that a batch which exceeds its part
    /// of the budget should be split.
    pub is_path_saturated: bool,
    /// Whether TCP's packets wait in a queue, which shows that the network link is full.
    pub is_link_saturated: bool,
}

impl Grant {
    /// Whether the path has been measured, and is not a short one.
    pub fn is_path_long(&self) -> bool {
        !self.stagger_period.is_zero()
    }
}

/// Whether a request of this size is a *bulk* request, which is assumed to be copying a backlog.
pub(crate) fn is_bulk(bytes: u64) -> bool {
    bytes >= MIN_REQUEST_BYTES / 2
}
