//! Measures whether a large send was limited by its connection alone: by the peer's receive window
//! or our send buffer, on a long path whose link has room for more.
//!
//! The measure is the part of that window which TCP has delivered in one round trip. The time for
//! which the window was full would mislead: BBR paces just below it, and losses on a full link or a
//! busy server fill it too.

use std::os::fd::RawFd;

use crate::net::tcp;
use crate::pacing::TcpRoundTrip;
use crate::status::bottleneck::LONG_PATH;

/// A smaller frame fits any usual window, and is not measured.
const MIN_MEASURED_BYTES: usize = 1 << 20;
/// A window of which this part is used is the limit. Linux keeps its buffers at twice what a
/// connection carries, unless they are at their maximum.
const FULL_WINDOW: f64 = 0.75;

/// The measurement of one send.
pub(crate) struct WindowMeter {
    fd: RawFd,
    /// In bytes per second.
    highest_rate: u64,
}

impl WindowMeter {
    /// Begins to measure a frame that is about to be written, if it is large and its path is long.
    pub fn begin(fd: Option<RawFd>, frame_len: usize) -> Option<WindowMeter> {
        let fd = fd.filter(|_| frame_len >= MIN_MEASURED_BYTES)?;
        (tcp::round_trip(fd)?.minimum >= LONG_PATH).then_some(WindowMeter { fd, highest_rate: 0 })
    }

    pub fn sample(&mut self) {
        self.highest_rate = self.highest_rate.max(tcp::delivery_rate(self.fd));
    }

    /// Ends the measurement at the send's ack, and returns whether the connection was the limit.
    pub fn end(mut self) -> bool {
        self.sample();
        let path = tcp::window(self.fd).zip(tcp::round_trip(self.fd));
        path.is_some_and(|(window, time)| is_window_limit(self.highest_rate, window, time))
    }
}

/// Packets that wait in a queue show that the link is full, whatever the window.
fn is_window_limit(rate: u64, window: u64, round_trip: TcpRoundTrip) -> bool {
    let carried = rate as f64 * round_trip.minimum.as_secs_f64();
    carried > window as f64 * FULL_WINDOW && round_trip.smoothed < round_trip.minimum * 5 / 4
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_connection_is_the_limit_if_it_carries_its_window_and_no_packets_queue() {
        for (rate, smoothed, expected) in
            [(48_000_000, 82, true), (25_000_000, 82, false), (48_000_000, 130, false)]
        {
            let [smoothed, minimum] = [smoothed, 80].map(Duration::from_millis);
            let round_trip = TcpRoundTrip { smoothed, minimum };
            assert_eq!(is_window_limit(rate, 4 << 20, round_trip), expected, "{rate}");
        }
    }
}
