//! The measurements that a shard takes of its requests on one path, and the report that carries
//! them to the controller.

use super::TcpRoundTrip;

/// What the reply to a successful request shows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Delivery {
    /// The size of a poll's reply, which may differ from the size that was expected.
    pub reply_bytes: Option<u64>,
    pub tcp_round_trip: Option<TcpRoundTrip>,
    /// Identifies the connection that has carried the request, among those of its shard.
    pub connection: usize,
}

/// A mean in which each request counts by its size, so that many small requests do not hide what
/// happens to the large ones.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WeightedMean {
    sum: f64,
    pub bytes: u64,
}

impl WeightedMean {
    pub fn add(&mut self, value: f64, bytes: u64) {
        self.sum += value * bytes as f64;
        self.bytes += bytes;
    }

    /// The mean, or zero if no value was added.
    pub fn get(&self) -> f64 {
        self.sum / self.bytes.max(1) as f64
    }
}

/// The requests that have ended on one shard since its previous report. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TransferReport {
    /// The time from a request until the end of its reply.
    pub(super) latency: WeightedMean,
    pub(super) min_latency: Option<f64>,
    /// The bytes that all of the shard's requests have delivered during the lifetime of a request.
    pub(super) delivered_meanwhile: WeightedMean,
    pub(super) tcp_round_trip: WeightedMean,
    pub(super) tcp_min_round_trip: WeightedMean,
    /// The number of a drain, and the latency of a request that began during it.
    pub(super) drained_latency: Option<(u32, f64)>,
    /// The most requests among which the shard has divided its share.
    pub(super) request_slots: u64,
    /// The number of connections that have lately carried a bulk request.
    pub(super) open_connections: usize,
    /// Whether the shard was using up its share when one of these requests began.
    pub(super) was_limited_by_budget: bool,
    /// The number of the latest permit that the shard has finished with.
    pub(super) finished_permit: u32,
    /// Whether the shard asks for a permit to make one more request.
    pub(super) wants_permit: bool,
}

impl TransferReport {
    /// The shard's delivery rate in bytes per second. Each request measures it over at least a
    /// round trip, so a burst does not inflate it, and the shard's idle time does not lower it.
    pub(super) fn bytes_per_second(&self) -> f64 {
        self.delivered_meanwhile.get() / self.latency.get().max(1e-6)
    }
}
