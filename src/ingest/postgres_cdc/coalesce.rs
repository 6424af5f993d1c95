//! When to let data gather before the next read of the replication socket.
//!
//! A server sends one small packet per row. A reader that takes each at once is woken once per
//! row, and every wake-up slows the sender. Where small reads come thick, a pause of a
//! millisecond lets hundreds of rows arrive together. Pauses go on for as long as they bring much;
//! then they have to be earned again, so that at low rates nothing is delayed.
//!
//! A server on this host is left alone for longer. What finds no window waits in this kernel,
//! which packs it, and is there as soon as the window opens: then everything is read. Longest of
//! all while its rows are late anyway ([`super::backlog`]).
//!
//! What counts is how many reads a stretch of time saw, not how long one took: between two reads
//! the same thread works on the rows of the first.

use std::time::Duration;

/// Small reads that make a streak,
pub const STREAK: u32 = 32;
/// if they come within this time: 4,000 a second.
pub const WINDOW: Duration = Duration::from_millis(8);
/// A read of fewer bytes is small, and fewer for each millisecond are too little to go on pausing.
pub const SMALL: usize = 4 * 1024;
/// The pause.
pub const PAUSE: Duration = Duration::from_millis(1);
/// The longest one between reads from this host: rows gather as long for their batch anyway
/// ([`crate::fanout::linger`]).
pub const PAUSE_ON_HOST: Duration = Duration::from_millis(4);
/// A read of this size from this host emptied the window: the rest follows at once. So it does
/// behind the first read after a pause, whatever that brings: a server sends no packet before all
/// of it fits the window.
pub const WINDOWFUL: usize = 8 * 1024;
/// Receive buffer of a stream from this host, bytes; the kernel adds as much again for itself. It
/// is set before the connection is made: a sender goes by the largest window it has seen, and what
/// it packed for a larger one would wait for a timer.
pub const HOST_BUFFER: usize = 32 * 1024;
/// A pause that patience makes longer gathers at most so many bytes: Linux gives a sender on this
/// host room for 2.5 MiB at first, its own books included.
const MOST_GATHERED: u32 = 2 << 20;

/// Watches the reads of one socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coalescer {
    /// The server is on this host, and not behind a unix socket.
    on_host: bool,
    /// When the first of the reads that are counted came, or the last pause began; since any fixed
    /// moment.
    began: Duration,
    reads: u32,
    /// The last pause, while they go on.
    pause: Option<Duration>,
    /// Bytes read since.
    brought: usize,
    patience: Duration,
}

impl Coalescer {
    /// For a server on this host that is reached over TCP, or any other.
    pub fn new(on_host: bool) -> Coalescer {
        Coalescer { on_host, ..Coalescer::default() }
    }

    /// Rows may wait so long from now on: see [`super::backlog`].
    pub fn set_patience(&mut self, patience: Duration) {
        self.patience = patience;
    }

    /// A read brought `bytes` at `now`, counted from any fixed moment, and had room for more if
    /// not `filled`: how long to wait before the next one.
    #[inline]
    pub fn after_read(&mut self, now: Duration, bytes: usize, filled: bool) -> Option<Duration> {
        let is_first = self.brought == 0;
        self.brought += bytes;
        if filled || self.pause.is_some() && self.on_host && (is_first || bytes >= WINDOWFUL) {
            // More is there already, or comes with the window that this read has opened.
            return None;
        }
        let brought = std::mem::take(&mut self.brought);
        if let Some(pause) = self.pause {
            let passed = now.saturating_sub(self.began);
            (self.began, self.reads) = (now, 0);
            self.pause = self.next(pause, passed.max(pause), brought);
        } else if bytes < SMALL {
            if self.reads == 0 || now.saturating_sub(self.began) > WINDOW {
                (self.began, self.reads) = (now, 0);
            }
            self.reads += 1;
            if self.reads >= STREAK {
                (self.began, self.pause) = (now, Some(PAUSE));
            }
        }
        self.pause
    }

    /// The pause behind one since which so much time passed and so much came. A sender that was
    /// held up for a moment has the long ones back soon.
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

    /// Reads of single rows so far apart; the time of the last.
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
        // A moment of little is no reason to wake up for every row again.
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
            let (mut now, mut pause) = (at(streak(&mut coalescer, 20).1), PAUSE);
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
        // Transactions so far apart, in two reads each.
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
