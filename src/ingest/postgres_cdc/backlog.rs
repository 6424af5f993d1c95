//! How long rows may gather while a capture catches up.
//!
//! A row that was committed seconds ago loses nothing by some milliseconds more, and both sides
//! gain by every wake-up that is spared. That *patience* is earned while the server sends without a
//! break, and lost at one: a break may mean that its socket was full and it waited for us. Our
//! clock has no part in it; on a standby, that of its primary has.

use std::time::Duration;

use super::stream::POSTGRES_EPOCH_US;

/// Longest patience, µs.
const LONGEST_US: i64 = 100_000;
/// A shorter one is none, µs: rows that come thick gather so long anyway.
const SHORTEST_US: i64 = 4_000;
/// Patience is at most one part in so many of the age of the rows,
const OF_AGE: i64 = 32;
/// and of the time that the server has been sending.
const OF_STREAK: i64 = 8;
/// A silence is a break from one part in so many of what was earned on.
const BREAK: i64 = 4;

/// Watches when the messages of one capture were sent, in µs since 2000-01-01.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    last: i64,
    /// From when the streak counts.
    since: i64,
}

impl Backlog {
    /// The next message was sent then.
    #[inline]
    pub fn sent(&mut self, at: i64) {
        if !(0..=SHORTEST_US).contains(&at.wrapping_sub(self.last)) {
            self.silent_until(at);
        }
        self.last = at;
    }

    /// For rows of a commit at this time, µs since the Unix epoch; zero unless they are late.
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

    /// A server that waited could send for the rest of the pause: half of that is kept.
    #[cold]
    fn silent_until(&mut self, at: i64) {
        let (earned, silence) = (self.earned(), at.saturating_sub(self.last).saturating_abs());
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
            let (mut backlog, mut now, mut waited) = (Backlog::default(), START, 0);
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
