//! Decides how long a capture that is catching up may wait between reads of its socket.
//!
//! A row that was committed seconds ago can wait a few more milliseconds, and fewer, larger reads
//! save CPU time on both sides. The allowed wait (`patience`) grows while the server sends
//! continuously. It shrinks after a break in the stream, because the server may have been blocked
//! on a full socket.
//!
//! Only the server's timestamps are used. On a standby, the commit times come from the clock of its
//! primary.

use std::time::Duration;

use super::stream::POSTGRES_EPOCH_US;

/// The longest delay, in µs.
const LONGEST_US: i64 = 100_000;
/// A shorter delay counts as none, because a busy stream already lingers this long. In µs.
const SHORTEST_US: i64 = 4_000;
/// The delay is at most the age of the rows divided by this.
const OF_AGE: i64 = 32;
/// The delay is at most the duration of continuous sending divided by this.
const OF_STREAK: i64 = 8;
/// A silence counts as a break if it exceeds the current delay divided by this.
const BREAK: i64 = 4;

/// Tracks the send times of one capture's messages, in µs since 2000-01-01.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    last: i64,
    /// The start of continuous sending.
    since: i64,
}

impl Backlog {
    /// Records the send time of the next message.
    #[inline]
    pub fn sent(&mut self, at: i64) {
        if !(0..=SHORTEST_US).contains(&at.wrapping_sub(self.last)) {
            self.silent_until(at);
        }
        self.last = at;
    }

    /// The allowed delay for rows committed at this time, in µs since the Unix epoch. It is zero
    /// unless the capture is lagging.
    pub fn patience(&self, commit_time_us: i64) -> Duration {
        let age = self.last.saturating_sub(commit_time_us.saturating_sub(POSTGRES_EPOCH_US));
        match self.earned().min(age / OF_AGE) {
            ..=SHORTEST_US => Duration::ZERO,
            micros => Duration::from_micros(micros.unsigned_abs()),
        }
    }

    fn earned(&self) -> i64 {
        (self.last.saturating_sub(self.since) / OF_STREAK).clamp(0, LONGEST_US)
    }

    /// Handles a silence that ends at `at`. If it was a break, the new delay is half of the part of
    /// the old one during which the server was not blocked.
    #[cold]
    fn silent_until(&mut self, at: i64) {
        let earned = self.earned();
        let silence = at.saturating_sub(self.last).saturating_abs();
        if silence > earned / BREAK {
            self.since = at.saturating_sub((earned - silence).max(0) / 2 * OF_STREAK);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: i64 = 800_000_000_000_000;

    fn send_for(backlog: &mut Backlog, from: i64, micros: i64) -> i64 {
        (from..=from + micros).step_by(100).for_each(|at| backlog.sent(at));
        from + micros
    }

    #[test]
    fn only_late_rows_of_a_steady_stream_wait() {
        let mut backlog = Backlog::default();
        let now = send_for(&mut backlog, START, 10_000);
        assert_eq!(backlog.patience(0), Duration::ZERO, "not earned yet");
        let now = send_for(&mut backlog, now, 1_000_000);
        let aged = |age| backlog.patience(now + POSTGRES_EPOCH_US - age).as_millis();
        assert_eq!([-5_000_000, 0, 100_000, 320_000, 60_000_000].map(aged), [0, 0, 0, 10, 100]);
        for jump in [now + LONGEST_US, now - LONGEST_US, i64::MIN, i64::MAX] {
            let mut backlog = backlog;
            backlog.sent(jump);
            assert_eq!(backlog.patience(i64::MIN), Duration::ZERO, "{jump}");
        }
    }

    #[test]
    fn a_server_whose_socket_is_full_soon_waits_little() {
        for room in (4_000..120_000).step_by(1_000) {
            let mut backlog = Backlog::default();
            let mut now = START;
            let mut waited = 0;
            for _ in 0..1_000 {
                let pause = (backlog.patience(0).as_micros() as i64).max(SHORTEST_US);
                send_for(&mut backlog, now, pause.min(room));
                now += pause;
                waited += (pause - room).max(0);
            }
            assert!(waited * 4 <= now - START, "room for {room} µs: {waited} of {}", now - START);
        }
    }
}
