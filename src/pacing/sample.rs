//! What a shard has measured about its requests on one path.

use std::ops::AddAssign;
use std::time::Duration;

/// One request that has been answered, or that is overdue.
#[derive(Clone, Copy, Debug)]
pub(super) struct FinishedTransfer {
    pub bytes: u64,
    /// The time from the request until the end of its reply.
    pub latency: Duration,
    /// The round trip of one packet at that time, if it is known. Unlike the latency, it does not
    /// grow with the size of the request, or when losses keep the connection's TCP window small.
    pub delay: Option<Duration>,
    /// The least round trip that the kernel has seen on the connection of a send.
    pub kernel_round_trip: Option<Duration>,
}

/// The sums over some requests. Their means are weighted by bytes, so that many small requests do
/// not hide what happens to the large ones.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TransferSample {
    pub bytes: f64,
    weighted_size: f64,
    weighted_latency: f64,
    weighted_delay: f64,
    least_delay: Option<Duration>,
    pub least_latency: Option<Duration>,
    pub kernel_round_trip: Option<Duration>,
    /// The budget has delayed a request or reduced its size.
    pub was_limited: bool,
}

/// A shard's message to the controller of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransferReport {
    /// The round in which the sampled requests began.
    pub(super) round: u32,
    pub(super) sample: TransferSample,
    /// All requests that have ended since the previous report, whenever they began. A round ends
    /// before its slowest requests do, so `sample` alone would overstate the rate.
    pub(super) finished: TransferSample,
    /// The mean bytes that the shard had in flight when its latest requests began.
    pub(super) in_flight: u64,
    /// The number of the shard's latest turn that is over, and whether it waits for another one.
    pub(super) ended_turn: u32,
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

    /// The mean bytes of a request.
    pub fn size(&self) -> f64 {
        self.weighted_size / self.bytes
    }

    /// The mean latency in seconds. It is never zero, so that it can divide.
    pub fn latency(&self) -> f64 {
        (self.weighted_latency / self.bytes).max(1e-5)
    }

    /// The delay that the requests have in common. A queue in front of the link delays all of them,
    /// whereas a pause of the server delays only some, so this is usually the least delay. But if
    /// the requests travel as a convoy, its first one meets no queue. The result is therefore at
    /// most `spread` below the mean.
    pub fn common_delay(&self, spread: Duration) -> Option<Duration> {
        let mean = Duration::from_secs_f64(self.weighted_delay / self.bytes);
        self.least_delay.map(|least| least.max(mean.saturating_sub(spread)))
    }

    /// The mean seconds that a request's own bytes took to pass.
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

/// The lesser of the times that are known.
pub(super) fn least(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    one.into_iter().chain(other).min()
}
