//! Decides whether the send window reaches beyond `max_in_flight_batches`.
//!
//! The more bytes wait, the larger is each send to one of many topics. The window therefore takes
//! 60 % of the free memory. The rest is for reads, other feeds and the allocator's overhead.
//! It holds no more than the destination acks in a few seconds, though, because an orderly stop may
//! have to deliver all of it.

use std::time::Duration;

use crate::time::Millis;

/// The acks of the current and the previous period of this length count as recent.
const PERIOD: Duration = Duration::from_secs(1);
/// The window holds at most this multiple of the recent acks.
const PENDING_BYTES_PER_ACKED_BYTE: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct SendWindow {
    period_began_at: Millis,
    /// The bytes that were acked in the current period, and in the previous one.
    acked_bytes: [u64; 2],
    is_wide: bool,
}

impl SendWindow {
    pub fn is_wide(&self) -> bool {
        self.is_wide
    }

    pub fn handle_ack(&mut self, now: Millis, bytes: u64) {
        self.advance(now);
        self.acked_bytes[0] += bytes;
    }

    pub fn update(&mut self, now: Millis, pending_bytes: u64, free_bytes: u64) {
        self.advance(now);
        let recent: u64 = self.acked_bytes.iter().sum();
        self.is_wide =
            pending_bytes < (free_bytes * 3 / 2).min(PENDING_BYTES_PER_ACKED_BYTE * recent);
    }

    fn advance(&mut self, now: Millis) {
        let age = now.since(self.period_began_at);
        if age >= PERIOD {
            self.acked_bytes = [0, if age < 2 * PERIOD { self.acked_bytes[0] } else { 0 }];
            self.period_began_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_ends_at_the_free_memory_or_at_some_seconds_of_acks() {
        let mut window = SendWindow::default();
        window.handle_ack(Millis(0), 100);
        for (now, pending, free, is_wide) in [
            (500, 399, 1000, true),
            (500, 400, 1000, false),
            (500, 300, 200, false),
            (1500, 399, 1000, true),
            (2500, 1, 1000, false),
        ] {
            window.update(Millis(now), pending, free);
            assert_eq!(window.is_wide(), is_wide, "{pending} and {free} bytes at {now} ms");
        }
    }
}
