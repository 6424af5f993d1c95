//! Chooses the size of the next send from the measured ack times. A mirror sizes its polls by the
//! same rule.
//!
//! A partition has one request outstanding, whose reply takes `delay + bytes / bandwidth`. The
//! delay is the time that even a small request needs, for the network round trip and the
//! destination's disk and replicas. The size is what a core moves in [`GAIN`] such delays. Larger
//! requests would add little throughput and cost CPU time, because their bytes leave the CPU caches
//! before they are sent.
//!
//! The size is only an upper limit: a request carries what is waiting, and never waits for more.
//! The link's bandwidth is not estimated here. On a slow link, [`crate::pacing`] derives a smaller
//! limit from the bandwidth-delay product.

use std::time::Duration;

/// The smallest limit. Below it, the cost of each request outweighs what the caches save.
pub(crate) const LEAST: u64 = 1 << 20;
/// A request of up to this many bytes measures the delay.
pub(crate) const SMALL: u64 = 64 << 10;
/// The size of a request, as a multiple of the bytes that a core moves during the delay.
const GAIN: u32 = 4;
/// The bytes per microsecond that keep a core busy, roughly.
const CORE_RATE: u64 = 1_000;
/// The delay is the minimum of this many recent samples, which filters out scheduling noise.
const SAMPLES: usize = 8;
/// While all requests are large, a small one follows after this many delays, or after
/// [`PROBE_SPACING`] if that is longer.
const PROBE_AFTER: u32 = 64;
const PROBE_SPACING: Duration = Duration::from_millis(100);

/// The size of the requests of one feed in one direction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendSize {
    bytes: u64,
    /// Half of the smallest request that was refused as too large.
    most: u64,
    /// A further limit, which a feed sets while it stages its sends.
    pub limit: u64,
    /// The times of the latest small requests, the newest first.
    samples: [Option<Duration>; SAMPLES],
    /// The time that large requests have taken since the newest sample.
    unsampled: Duration,
}

impl Default for SendSize {
    fn default() -> SendSize {
        SendSize {
            bytes: LEAST,
            most: u64::MAX,
            limit: u64::MAX,
            samples: [None; SAMPLES],
            unsampled: Duration::ZERO,
        }
    }
}

/// The request size for this delay, at a rate of [`CORE_RATE`].
pub(crate) fn size_for(delay: Duration) -> u64 {
    let micros = u64::try_from((delay * GAIN).as_micros()).unwrap_or(u64::MAX);
    micros.saturating_mul(CORE_RATE).max(LEAST)
}

impl SendSize {
    /// The most bytes that the next request should carry.
    pub fn bytes(&self) -> u64 {
        self.bytes.min(self.most).min(self.limit)
    }

    /// Whether the next request should be as small as possible, to measure the delay.
    pub fn wants_probe(&self) -> bool {
        let due = |delay: Duration| (delay * PROBE_AFTER).max(PROBE_SPACING);
        self.unsampled > self.delay().map_or(Duration::ZERO, due)
    }

    /// Returns to the smallest size after a failed request, whose size may have been the cause.
    pub fn restart(&mut self) {
        self.bytes = LEAST;
    }

    /// The server has refused a request of `bytes` as too large.
    pub fn handle_too_large(&mut self, bytes: u64) {
        self.most = self.most.min(bytes / 2).max(LEAST);
    }

    /// Updates the size from a request's bytes and its response time. A probe's time counts as a
    /// sample of the delay even if the probe was large, as a single large message is.
    pub fn handle_reply(&mut self, bytes: u64, took: Duration, is_probe: bool) {
        if bytes <= SMALL || is_probe {
            self.samples.rotate_right(1);
            self.samples[0] = Some(took);
            self.unsampled = Duration::ZERO;
        } else {
            self.unsampled += took.max(Duration::from_micros(1));
        }
        if bytes > SMALL {
            self.bytes = size_for(self.delay().map_or(took, |delay| delay.min(took)));
        }
    }

    /// The time that even a small request takes.
    pub fn delay(&self) -> Option<Duration> {
        self.samples.iter().flatten().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST: u64 = 40 << 20;

    /// A path with this delay in microseconds and this many bytes per microsecond.
    #[derive(Clone, Copy)]
    struct Path(u64, u64);

    /// Sends a backlog for `seconds`. Returns the bytes per microsecond.
    fn drain(size: &mut SendSize, Path(delay, bandwidth): Path, seconds: u64) -> f64 {
        let mut sent = 0;
        let mut spent = 0;
        while spent < seconds * 1_000_000 {
            let bytes = if size.wants_probe() { 100 } else { size.bytes().min(MOST) };
            let took = delay + bytes / bandwidth;
            size.handle_reply(bytes, Duration::from_micros(took), false);
            sent += bytes;
            spent += took;
        }
        sent as f64 / spent as f64
    }

    fn settled(path: Path) -> (SendSize, f64) {
        let mut size = SendSize::default();
        drain(&mut size, path, 20);
        let rate = drain(&mut size, path, 60);
        (size, rate)
    }

    #[test]
    fn the_size_is_what_a_core_moves_in_four_delays() {
        let (size, rate) = settled(Path(500, 1_000));
        assert_eq!(size.bytes(), 4 * 500 * 1_000);
        assert!(rate > 0.75 * 1_000.0, "{rate}");
        assert_eq!(settled(Path(30, 1_000)).0.bytes(), LEAST, "a short path stays in the caches");
    }

    #[test]
    fn a_path_that_is_slower_than_a_core_is_kept_full() {
        for path @ Path(delay, bandwidth) in [Path(1_000, 300), Path(5_000, 125), Path(40_000, 12)]
        {
            let (_, rate) = settled(path);
            assert!(rate > 0.9 * bandwidth as f64, "{rate} of {bandwidth} at {delay} µs");
        }
    }

    #[test]
    fn the_rate_never_rises_with_the_delay() {
        for bandwidth in [1, 12, 125, 1_250, 12_500] {
            let delays = [10, 100, 500, 1_000, 2_000, 5_000, 20_000, 80_000, 300_000, 2_000_000];
            let rates = delays.map(|delay| settled(Path(delay, bandwidth)).1);
            // Probes take up to one part in 64, depending on how whole requests fall between them.
            assert!(rates.is_sorted_by(|near, far| *far <= near * 1.016), "{rates:?}");
        }
    }

    #[test]
    fn a_disk_that_slows_during_a_backlog_counts_like_distance_until_it_recovers() {
        let fast = Path(30, 1_000);
        let slow = Path(2_000, 1_000);
        let (mut size, _) = settled(fast);
        drain(&mut size, slow, 2);
        assert!(size.bytes().abs_diff(settled(slow).0.bytes()) < LEAST, "{size:?}");
        drain(&mut size, fast, 1);
        assert_eq!(size.bytes(), LEAST);
    }

    #[test]
    fn a_refused_size_is_not_tried_again() {
        let path = Path(80_000, 1_000);
        let (mut size, _) = settled(path);
        size.handle_too_large(MOST);
        size.restart();
        assert_eq!(size.bytes(), LEAST);
        drain(&mut size, path, 20);
        assert_eq!(size.bytes(), MOST / 2);
    }

    #[test]
    fn small_requests_and_a_few_slow_ones_leave_the_size_alone() {
        let (mut size, _) = settled(Path(30, 1_000));
        for _ in 1..SAMPLES {
            size.handle_reply(100, Duration::from_millis(50), false);
            assert!(!size.wants_probe());
        }
        size.handle_reply(LEAST, Duration::from_millis(1), false);
        assert_eq!(size.bytes(), LEAST);

        let (mut size, _) = settled(Path(1_000, 1_000));
        let before = size.bytes();
        size.handle_reply(100, Duration::from_millis(1), false);
        size.handle_reply(2 * SMALL, Duration::from_micros(1_200), false);
        assert!(size.bytes().abs_diff(before) < 1_000, "a short backlog: {size:?}");
    }
}
