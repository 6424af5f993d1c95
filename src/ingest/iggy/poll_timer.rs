//! Decides when a partition is polled: when something has shown that it has grown, or when it very
//! likely has.
//!
//! A reply, a watcher or a long poll can show growth. Growth is very likely only while records
//! arrive about as often as the partition can be polled. Each record therefore keeps its partition
//! *busy* for a moment. A partition that is not busy is *idle*, and waits for a hint.

use std::time::Duration;

use super::anchor::PathKind;
use super::reader::{IDLE_FIRST, IDLE_LONGEST};
use crate::time::Millis;

/// How long one record keeps a nearby partition busy, which pays for two polls. On a long path, it
/// does so for half of a round trip.
const BUSY_TIME_PER_RECORD: Duration = Duration::from_millis(3);

/// A partition stays busy for the time of at most this many records. After a reply that has as
/// many, the next poll follows without a pause.
const BURST_RECORDS: u32 = 8;

/// On a short path, a partition that has just become idle is polled once more after this time. That
/// finds a purge early even if the same number of messages and bytes has followed it.
const FIRST_IDLE_POLL_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct PollTimer {
    pub next_poll_at: Millis,
    /// The round-trip time to upstream, or `None` if it is short.
    pub long_round_trip: Option<Duration>,
    backs_off_until: Millis,
    pause: Duration,
    /// It is never before the latest reply, so that no record is counted for an earlier time.
    busy_until: Millis,
    messages_arrived_at: Millis,
}

impl PollTimer {
    pub fn is_idle(&self) -> bool {
        self.pause >= IDLE_LONGEST
    }

    /// The circumstances of the next poll, by which its tie is chosen.
    pub fn path_kind(&self, is_hinted: bool) -> PathKind {
        match self.long_round_trip {
            None => PathKind::Nearby,
            Some(_) if self.is_idle() && !is_hinted => PathKind::DistantIdle,
            Some(_) => PathKind::Distant,
        }
    }

    /// Makes a poll due at once.
    pub fn make_due(&mut self) {
        self.pause = Duration::ZERO;
        self.next_poll_at = Millis(0);
    }

    pub fn back_off_until(&mut self, at: Millis) {
        self.backs_off_until = at;
        self.next_poll_at = at;
    }

    /// Makes a poll due at once, or at the end of a back-off.
    pub fn wake_after_back_off(&mut self) {
        self.next_poll_at = self.backs_off_until;
    }

    /// Schedules the poll of an idle partition at most `longest` after its latest reply, and
    /// returns its time.
    pub fn sleep_while_idle(&mut self, replied_at: Millis, longest: Duration) -> Millis {
        let is_first = replied_at.since(self.messages_arrived_at) < FIRST_IDLE_POLL_DELAY
            && self.long_round_trip.is_none();
        let delay = if is_first { longest.min(FIRST_IDLE_POLL_DELAY) } else { longest };
        self.next_poll_at = replied_at + delay;
        self.next_poll_at
    }

    /// Schedules the next poll after a reply with this number of new records.
    pub fn handle_reply(&mut self, now: Millis, records: usize) {
        let records = u32::try_from(records).unwrap_or(u32::MAX);
        let per_record = self.long_round_trip.map_or(BUSY_TIME_PER_RECORD, |time| time / 2);
        let earned = self.busy_until + per_record.saturating_mul(records);
        self.busy_until = earned.clamp(now, now + per_record * BURST_RECORDS);
        self.pause = if self.busy_until == now {
            IDLE_LONGEST
        } else if records == 0 {
            self.pause.min(IDLE_FIRST) + IDLE_FIRST
        } else if records < BURST_RECORDS {
            self.pause.min(IDLE_FIRST)
        } else {
            Duration::ZERO
        };
        self.next_poll_at = now + self.pause;
        if records > 0 {
            self.messages_arrived_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the polls for each record, and the mean wait of a record in milliseconds. Records
    /// arrive at random, and a watcher looks every 10 ms.
    fn polls_and_wait(records_per_second: u32) -> (f64, f64) {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut timer = PollTimer::default();
        let [mut unread, mut records, mut polls, mut waited] = [0; 4];
        for now in (1..60_000).map(Millis) {
            unread += (0..10).filter(|_| rng.u32(..10_000) < records_per_second).count();
            let is_hinted = unread > 0 && now.0.is_multiple_of(10);
            if is_hinted || (!timer.is_idle() && now >= timer.next_poll_at) {
                timer.handle_reply(now, unread);
                records += std::mem::take(&mut unread);
                polls += 1;
            }
            waited += unread;
        }
        (polls as f64 / records as f64, waited as f64 / records as f64)
    }

    #[test]
    fn a_record_costs_one_poll_unless_its_partition_is_busy_and_never_two() {
        for (rate, most) in [(2, 1.1), (10, 1.1), (100, 1.1), (300, 2.0), (500, 2.0), (5000, 1.0)] {
            let (polls, _) = polls_and_wait(rate);
            assert!(polls <= most, "{polls} polls for each of {rate} records a second");
        }
    }

    #[test]
    fn a_busy_partition_does_not_wait_for_the_watcher() {
        for rate in [500, 1250, 5000] {
            let (_, wait) = polls_and_wait(rate);
            assert!(wait < 1.0, "{wait} ms at {rate} records a second");
        }
    }

    #[test]
    fn a_burst_after_a_silence_predicts_nothing() {
        let mut timer = PollTimer::default();
        timer.handle_reply(Millis(1000), 0);
        timer.handle_reply(Millis(2000), 50);
        assert!(timer.is_idle());
    }
}
