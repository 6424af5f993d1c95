//! The measurements that a shard takes of its requests on one path, and the report that carries
//! them to the controller.

use std::ops::AddAssign;
use std::time::Duration;

/// The measurements of one request that has been answered, or that is overdue.
#[derive(Clone, Copy, Debug)]
pub(super) struct FinishedTransfer {
    pub bytes: u64,
    /// The time from the request until the end of its reply.
    pub latency: Duration,
    /// The round-trip time of a single packet during the request, if it is known. For a poll this
    /// is the time until the first byte of the reply, and for a send it is TCP's smoothed
    /// round-trip time. Unlike `latency`, it does not include the time to transfer the request's
    /// bytes.
    pub packet_round_trip: Option<Duration>,
    /// The minimum round-trip time that the kernel has seen on the connection. Only sends have it.
    pub kernel_round_trip: Option<Duration>,
}

/// The accumulated measurements of several requests. Each `weighted_` field is the sum of a value
/// multiplied by the request's bytes. The means are thus weighted by size, so that many small
/// requests do not hide what happens to the large ones.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TransferSample {
    pub bytes: f64,
    byte_weighted_size_sum: f64,
    byte_weighted_latency_sum: f64,
    byte_weighted_delay_sum: f64,
    min_delay: Option<Duration>,
    pub min_latency: Option<Duration>,
    pub kernel_round_trip: Option<Duration>,
    /// Whether the budget has delayed one of these requests, or probably reduced its size.
    pub was_limited_by_budget: bool,
}

/// The measurements and the demand that a shard sends to the controller of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransferReport {
    /// The round in which the requests of `begun_in_round` began.
    pub(super) round_number: u32,
    pub(super) begun_in_round: TransferSample,
    /// All requests that have ended since the previous report, whenever they began. A round ends
    /// before its slowest requests do, so `begun_in_round` alone would overstate the rate.
    pub(super) ended_since_report: TransferSample,
    /// The mean number of bytes that the shard had in flight when its latest requests began.
    pub(super) mean_bytes_in_flight: u64,
    /// The number of the latest request permit that the shard has finished with. When the budget is
    /// too small to divide, a shard needs such a permit for each request.
    pub(super) last_finished_permit: u32,
    /// Whether the shard asks for a permit to make one more request.
    pub(super) wants_request_permit: bool,
}

impl TransferSample {
    pub fn add_transfer(&mut self, transfer: FinishedTransfer) {
        let bytes = transfer.bytes as f64;
        *self += TransferSample {
            bytes,
            byte_weighted_size_sum: bytes * bytes,
            byte_weighted_latency_sum: bytes * transfer.latency.as_secs_f64(),
            byte_weighted_delay_sum: bytes
                * transfer.packet_round_trip.unwrap_or_default().as_secs_f64(),
            min_delay: transfer.packet_round_trip,
            min_latency: Some(transfer.latency),
            kernel_round_trip: transfer.kernel_round_trip,
            was_limited_by_budget: false,
        };
    }

    /// The mean size of a request in bytes.
    pub fn mean_request_bytes(&self) -> f64 {
        self.byte_weighted_size_sum / self.bytes
    }

    /// The mean latency in seconds. It is never zero, so that callers can divide by it.
    pub fn mean_latency_secs(&self) -> f64 {
        (self.byte_weighted_latency_sum / self.bytes).max(1e-5)
    }

    /// Estimates the delay that all the requests have in common.
    ///
    /// A queue in front of the link delays every request, whereas a pause of the server delays only
    /// some, so the minimum delay is usually the best estimate. But when requests travel in a
    /// burst, the first one meets no queue, and the minimum is too low. The result is therefore
    /// never more than `spread` below the mean.
    pub fn delay_common_to_requests(&self, spread: Duration) -> Option<Duration> {
        let mean = Duration::from_secs_f64(self.byte_weighted_delay_sum / self.bytes);
        self.min_delay.map(|least| least.max(mean.saturating_sub(spread)))
    }

    /// The mean time in seconds that a request spent transferring its own bytes, which is its
    /// latency minus its delay.
    pub fn mean_transfer_secs(&self) -> f64 {
        (self.byte_weighted_latency_sum - self.byte_weighted_delay_sum) / self.bytes
    }
}

impl AddAssign for TransferSample {
    fn add_assign(&mut self, other: TransferSample) {
        self.bytes += other.bytes;
        self.byte_weighted_size_sum += other.byte_weighted_size_sum;
        self.byte_weighted_latency_sum += other.byte_weighted_latency_sum;
        self.byte_weighted_delay_sum += other.byte_weighted_delay_sum;
        self.min_delay = min_known_duration(self.min_delay, other.min_delay);
        self.min_latency = min_known_duration(self.min_latency, other.min_latency);
        self.kernel_round_trip =
            min_known_duration(self.kernel_round_trip, other.kernel_round_trip);
        self.was_limited_by_budget |= other.was_limited_by_budget;
    }
}

/// Returns the smaller of two times, ignoring one that is unknown.
pub(super) fn min_known_duration(
    one: Option<Duration>,
    other: Option<Duration>,
) -> Option<Duration> {
    one.into_iter().chain(other).min()
}
