//! Decides when to pause before reading the replication socket, so that more rows arrive per read.
//!
//! Postgres sends one small packet per row. A reader that takes each at once is woken once per row,
//! and every wake-up slows the sender. When small reads are frequent, a pause of a millisecond lets
//! hundreds of rows arrive together. The pauses continue while they collect enough data. They then
//! resume only after another series of small reads, so nothing is delayed at low rates.
//!
//! Pauses are longer for a server on this host. The local kernel merges the data that does not fit
//! into the TCP window and delivers it as soon as the window opens, so the reader gets all of it
//! after the pause. Pauses are longest while the capture is lagging ([`super::backlog`]).
//!
//! The rate is measured as reads per interval, not as the duration of a read, because the same
//! thread processes rows between reads.

use std::time::Duration;

/// The number of small reads that starts the pauses.
pub const STREAK: u32 = 32;
/// The time within which those reads must occur, which amounts to 4,000 a second.
pub const WINDOW: Duration = Duration::from_millis(8);
/// A read below this size is small. Pauses shrink if they collect less than this per millisecond.
pub const SMALL: usize = 4 * 1024;
/// The initial pause.
pub const PAUSE: Duration = Duration::from_millis(1);
/// The longest pause for a server on this host. Rows linger this long in their batch anyway
/// ([`crate::fanout::linger`]).
pub const PAUSE_ON_HOST: Duration = Duration::from_millis(4);
/// A read of this size from this host has emptied the window, so more data follows at once. The
/// same holds after the first read that follows a pause, whatever its size, because a server holds
/// a packet until all of it fits the window.
pub const WINDOWFUL: usize = 8 * 1024;
/// The receive buffer for a stream from this host, in bytes; the kernel doubles it. It is set
/// before connecting, because a sender sizes packets by the largest window it has seen, and packets
/// for a larger window would wait for a timer.
pub const HOST_BUFFER: usize = 32 * 1024;
/// The most bytes that a pause extended by lag may collect. Linux initially gives a local sender a
/// buffer of 2.5 MiB, including its own overhead.
const MOST_GATHERED: u32 = 2 << 20;

/// Watches the reads of one socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coalescer {
    /// Whether the server is on this host and reached over TCP.
    on_host: bool,
    /// The time of the first counted read or the start of the last pause, from an arbitrary origin.
    began: Duration,
    reads: u32,
    /// The last pause, while pausing is active.
    pause: Option<Duration>,
    /// The bytes read since that pause.
    brought: usize,
    patience: Duration,
}

impl Coalescer {
    /// `on_host` is true for a server on this host that is reached over TCP.
    pub fn new(on_host: bool) -> Coalescer {
        Coalescer { on_host, ..Coalescer::default() }
    }

    /// Sets how long rows may be delayed; see [`super::backlog`].
    pub fn set_patience(&mut self, patience: Duration) {
        self.patience = patience;
    }

    /// Records a read of `bytes` at `now`, from an arbitrary origin, and returns the pause before
    /// the next read. `filled` is true if the read filled its buffer.
    #[inline]
    pub fn after_read(&mut self, now: Duration, bytes: usize, filled: bool) -> Option<Duration> {
        let is_first = self.brought == 0;
        self.brought += bytes;
        if filled || self.pause.is_some() && self.on_host && (is_first || bytes >= WINDOWFUL) {
            // More data is waiting, or will arrive through the window that this read opened.
            return None;
        }
        let brought = std::mem::take(&mut self.brought);
        if let Some(pause) = self.pause {
            let passed = now.saturating_sub(self.began);
            self.began = now;
            self.reads = 0;
            self.pause = self.next(pause, passed.max(pause), brought);
        } else if bytes < SMALL {
            if self.reads == 0 || now.saturating_sub(self.began) > WINDOW {
                self.began = now;
                self.reads = 0;
            }
            self.reads += 1;
            if self.reads >= STREAK {
                self.began = now;
                self.pause = Some(PAUSE);
            }
        }
        self.pause
    }

    /// The next pause, given the time `passed` and the bytes `brought` since the last one began.
    /// Pauses shrink gradually, so a briefly stalled sender soon gets long pauses again.
    fn next(self, pause: Duration, passed: Duration, brought: usize) -> Option<Duration> {
        let bytes = u32::try_from(brought).unwrap_or(u32::MAX).max(1);
        let patience = self.patience.min(passed.saturating_mul(MOST_GATHERED) / bytes);
        let longest = if self.on_host { PAUSE_ON_HOST.max(patience) } else { PAUSE };
        let much = usize::try_from(passed.as_millis()).unwrap_or(usize::MAX).saturating_mul(SMALL);
        match brought >= much {
            true => Some((pause * 2).min(longest)),
            false => Some(pause / 2).filter(|half| *half >= PAUSE && passed <= WINDOW),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: usize = 350;

    fn at(micros: u64) -> Duration {
        Duration::from_micros(micros)
    }

    /// Performs a streak of single-row reads `apart` µs apart. Returns the pause and the last
    /// read's time.
    fn streak(coalescer: &mut Coalescer, apart: u64) -> (Option<Duration>, u64) {
        let ends: Vec<_> = (1..=u64::from(STREAK))
            .map(|read| coalescer.after_read(at(read * apart), ROW, false))
            .collect();
        let (last, before) = ends.split_last().unwrap();
        assert!(before.iter().all(Option::is_none), "{before:?}");
        (*last, u64::from(STREAK) * apart)
    }

    #[test]
    fn small_reads_that_come_thick_pause_for_as_long_as_that_brings_much() {
        let mut coalescer = Coalescer::default();
        let (last, mut now) = streak(&mut coalescer, 20);
        assert_eq!(last, Some(PAUSE));
        for _ in 0..100 {
            now += 1_100;
            assert_eq!(coalescer.after_read(at(now), 80_000, false), Some(PAUSE));
        }
        assert_eq!(coalescer.after_read(at(now + 1_100), SMALL - 1, false), None, "one too many");
        assert_eq!(coalescer.after_read(at(now + 1_120), ROW, false), None, "begins again at one");
    }

    #[test]
    fn a_server_on_this_host_is_left_alone_for_longer_and_then_read_to_the_end() {
        let mut coalescer = Coalescer::new(true);
        let (last, now) = streak(&mut coalescer, 20);
        assert_eq!(last, Some(PAUSE));
        let mut read = |bytes| coalescer.after_read(at(now), bytes, false);
        assert_eq!(read(SMALL), None, "the server held back what did not fit the window any more");
        assert_eq!(read(ROW), Some(PAUSE * 2));
        for _ in 0..100 {
            assert_eq!(read(ROW), None);
            assert_eq!(read(30_000), None, "the window was full");
            assert_eq!(read(WINDOWFUL), None);
            assert_eq!(read(ROW), Some(PAUSE_ON_HOST), "all reads since the last pause count");
        }
        // A brief lull must not return to one wake-up per row.
        for pause in [Some(PAUSE * 2), Some(PAUSE), None] {
            assert_eq!([read(ROW), read(ROW)], [None, pause]);
        }
        assert_eq!(read(30_000), None);
        assert_eq!(read(ROW), None, "begins again at one");
    }

    #[test]
    fn patience_makes_pauses_on_this_host_longer_as_far_as_the_sender_has_room() {
        for (on_host, per_ms, longest) in
            [(true, 40 << 10, 32), (true, 256 << 10, 8), (true, 1 << 20, 4), (false, 40 << 10, 1)]
        {
            let mut coalescer = Coalescer::new(on_host);
            let mut now = at(streak(&mut coalescer, 20).1);
            let mut pause = PAUSE;
            let mut round = |patience| {
                coalescer.set_patience(Duration::from_millis(patience));
                now += pause;
                coalescer.after_read(now, per_ms * pause.as_millis() as usize - ROW, true);
                pause = coalescer.after_read(now, ROW, false).expect("a pause");
                pause.as_millis()
            };
            assert_eq!([32; 10].map(&mut round)[9], longest);
            assert_eq!(round(0), longest.min(4), "it has caught up");
        }
    }

    #[test]
    fn a_busy_moment_delays_nothing_that_comes_later_at_a_low_rate() {
        // Transactions at this interval, in two reads each.
        for apart in [1_000_000, 5_000] {
            let mut coalescer = Coalescer::new(true);
            let (_, mut now) = streak(&mut coalescer, 20);
            for _ in 0..3 {
                now += 4_100;
                coalescer.after_read(at(now), 30_000, false);
                coalescer.after_read(at(now), ROW, false);
            }
            assert_eq!(coalescer.pause, Some(PAUSE_ON_HOST));
            let late = (0..100).filter(|_| {
                now += apart;
                let reads = [(now, 50), (now + 100, 9_000)];
                reads.map(|(at_, bytes)| coalescer.after_read(at(at_), bytes, false)) != [None; 2]
            });
            assert_eq!(late.count(), 0, "{apart} µs apart");
        }
    }

    #[test]
    fn work_between_reads_does_not_hide_a_streak() {
        let apart = u64::try_from(WINDOW.as_micros()).unwrap() / u64::from(STREAK);
        assert_eq!(streak(&mut Coalescer::default(), apart).0, Some(PAUSE));
        assert_eq!(streak(&mut Coalescer::default(), apart + 10).0, None);
    }

    #[test]
    fn reads_that_find_much_need_no_pause() {
        let mut coalescer = Coalescer::new(true);
        for read in 0..1_000 {
            // A small one every quarter of a millisecond and a bit.
            let bytes = if read % 16 == 0 { ROW } else { SMALL };
            assert_eq!(coalescer.after_read(at(read * 17), bytes, false), None);
        }
    }

    #[test]
    fn a_large_read_now_and_then_does_not_hide_a_streak() {
        let mut coalescer = Coalescer::default();
        let mut reads = (0..64).map(|read| {
            let bytes = if read % 8 == 0 { 10 * SMALL } else { ROW };
            coalescer.after_read(at(read * 20), bytes, false)
        });
        assert!(reads.any(|pause| pause == Some(PAUSE)));
    }

    #[test]
    fn a_filled_buffer_is_read_on_at_once() {
        let mut coalescer = Coalescer::default();
        let (_, now) = streak(&mut coalescer, 20);
        assert_eq!(coalescer.after_read(at(now + 1_100), 262_144, true), None);
        assert_eq!(coalescer.after_read(at(now + 1_200), 80_000, false), Some(PAUSE));
    }

    #[test]
    fn single_rows_at_a_low_rate_are_never_delayed() {
        let mut coalescer = Coalescer::default();
        // 450 transactions a second, each three messages close together.
        for read in 0..3_000 {
            let now = at(read / 3 * 2_222 + read % 3 * 20);
            assert_eq!(coalescer.after_read(now, 120, false), None);
        }
    }
}
