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
    pub delay: Option<Duration>,
    /// The minimum round-trip time that the kernel has seen on the connection. Only sends have it.
    pub kernel_round_trip: Option<Duration>,
}

/// The accumulated measurements of several requests. Each `weighted_` field is the sum of a value
/// multiplied by the request's bytes. The means are thus weighted by size, so that many small
/// requests do not hide what happens to the large ones.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TransferSample {
    pub bytes: f64,
    weighted_size: f64,
    weighted_latency: f64,
    weighted_delay: f64,
    least_delay: Option<Duration>,
    pub least_latency: Option<Duration>,
    pub kernel_round_trip: Option<Duration>,
    /// Whether the budget has delayed one of these requests, or probably reduced its size.
    pub was_limited: bool,
}

/// The measurements and the demand that a shard sends to the controller of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransferReport {
    /// The round in which the requests of `begun_in_round` began.
    pub(super) round: u32,
    pub(super) sample: TransferSample,
    /// All requests that have ended since the previous report, whenever they began. A round ends
    /// before its slowest requests do, so `begun_in_round` alone would overstate the rate.
    pub(super) finished: TransferSample,
    /// The mean number of bytes that the shard had in flight when its latest requests began.
    pub(super) in_flight: u64,
    /// The number of the latest request permit that the shard has finished with. When the budget is
    /// too small to divide, a shard needs such a permit for each request.
    pub(super) ended_turn: u32,
    /// Whether the shard asks for a permit to make one more request.
    pub(super) wants_turn: bool,
}

impl TransferSample {
    pub fn record(&mut self, transfer: FinishedTransfer) {
        let bytes = transfer.bytes as f64;
        *self += TransferSample {
            bytes,
            weighted_size: bytes * bytes,
            weighted_latency: bytes * transfer.latency.as_secs_f64(),
            weighted_delay: bytes * transfer.delay.unwrap_or_default().as_secs_f64(),
            least_delay: transfer.delay,
            least_latency: Some(transfer.latency),
            kernel_round_trip: transfer.kernel_round_trip,
            was_limited: false,
        };
    }

    /// The mean size of a request in bytes.
    pub fn size(&self) -> f64 {
        self.weighted_size / self.bytes
    }

    /// The mean latency in seconds. It is never zero, so that callers can divide by it.
    pub fn latency(&self) -> f64 {
        (self.weighted_latency / self.bytes).max(1e-5)
    }

    /// Estimates the delay that all the requests have in common.
    ///
    /// A queue in front of the link delays every request, whereas a pause of the server delays only
    /// some, so the minimum delay is usually the best estimate. But when requests travel in a
    /// burst, the first one meets no queue, and the minimum is too low. The result is therefore
    /// never more than `spread` below the mean.
    pub fn common_delay(&self, spread: Duration) -> Option<Duration> {
        let mean = Duration::from_secs_f64(self.weighted_delay / self.bytes);
        self.least_delay.map(|least| least.max(mean.saturating_sub(spread)))
    }

    /// The mean time in seconds that a request spent transferring its own bytes, which is its
    /// latency minus its delay.
    pub fn transfer_time(&self) -> f64 {
        (self.weighted_latency - self.weighted_delay) / self.bytes
    }
}

impl AddAssign for TransferSample {
    fn add_assign(&mut self, other: TransferSample) {
        self.bytes += other.bytes;
        self.weighted_size += other.weighted_size;
        self.weighted_latency += other.weighted_latency;
        self.weighted_delay += other.weighted_delay;
        self.least_delay = least(self.least_delay, other.least_delay);
        self.least_latency = least(self.least_latency, other.least_latency);
        self.kernel_round_trip = least(self.kernel_round_trip, other.kernel_round_trip);
        self.was_limited |= other.was_limited;
    }
}

/// Returns the smaller of two times, ignoring one that is unknown.
pub(super) fn least(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    one.into_iter().chain(other).min()
}
