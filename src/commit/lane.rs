//! Group commit of one source's state file on one shard.
//!
//! Feeds mark themselves dirty; one save takes everything that is ready; what changes while it
//! runs goes into the next. A *barrier* is a save that something waits for (a gap, a new epoch,
//! the very first position) and starts at once, unless the file is large ([`ENTRIES_PER_MS`]).
//! Other saves keep `interval` apart, and [`PACE`] times as long as the last one took, up to
//! [`PACE_LONGEST`]: where nothing waits, a disk is not kept busy by saves that the next replaces.
//! I4: generations only grow, also over failed saves.

use std::time::Duration;

use super::policy::Backoff;
use crate::batch::FeedId;
use crate::sabotage::{self, Sabotage};
use crate::time::Millis;

/// Longest wait between two tries of a failing save.
pub const SAVE_RETRY_LONGEST: Duration = Duration::from_secs(30);
/// First wait after a failed save.
pub const SAVE_RETRY_FIRST: Duration = Duration::from_secs(1);

/// Saves start at least this many times their own duration apart, so they keep the disk busy for at
/// most 1/32 of the time.
pub const PACE: u32 = 32;
/// The longest wait that [`PACE`] may cause, because a crash repeats what was acked meanwhile.
pub const PACE_LONGEST: Duration = Duration::from_millis(50);
/// Barriers are 1 ms apart per this many entries, up to [`PACE_LONGEST`]. Every save writes all
/// entries, and feeds that start one after another would otherwise each cause a save.
pub const ENTRIES_PER_MS: usize = 8;

/// The lane.
#[derive(Debug)]
pub struct Lane {
    interval: Duration,
    /// How long the last save took.
    took: Duration,
    /// Least time from its start to that of a barrier.
    barrier_gap: Duration,
    generation: u64,
    durable: u64,
    dirty: bool,
    urgent: bool,
    last_start: Option<Millis>,
    /// The positions in the running save, whose generation is `generation`.
    in_flight: Option<Vec<(FeedId, u64)>>,
    retry_at: Option<Millis>,
    backoff: Backoff,
    saves: u64,
    failures: u64,
}

/// What a finished save means.
#[derive(Debug, PartialEq, Eq)]
pub enum Saved {
    /// These positions are on disk now.
    Durable(Vec<(FeedId, u64)>),
    /// Nothing changed on disk; a new file is tried later.
    Failed,
    /// Not the save that is in flight.
    Unexpected,
}

impl Lane {
    /// `interval`: least time between saves nobody waits for; `generation`: highest seen on disk.
    pub fn new(interval: Duration, generation: u64) -> Lane {
        Lane {
            interval,
            took: Duration::ZERO,
            barrier_gap: Duration::ZERO,
            generation,
            durable: generation,
            dirty: false,
            urgent: false,
            last_start: None,
            in_flight: None,
            retry_at: None,
            backoff: Backoff::new(SAVE_RETRY_FIRST, SAVE_RETRY_LONGEST),
            saves: 0,
            failures: 0,
        }
    }

    /// Another least time between saves that nobody waits for, from the last one on.
    pub fn set_interval(&mut self, interval: Duration) {
        self.interval = interval;
    }

    /// A position moved.
    pub fn mark(&mut self) {
        self.dirty = true;
    }

    /// Something must be on disk before it goes on: returns the generation to wait for.
    pub fn barrier(&mut self) -> u64 {
        self.dirty = true;
        self.urgent = true;
        self.generation + 1
    }

    /// True once the save of `generation`, or a later one, is on disk.
    pub fn reached(&self, generation: u64) -> bool {
        self.durable >= generation || sabotage::is(Sabotage::AckBeforeDurable)
    }

    /// The generation on disk.
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// True while the last try failed: nothing may be sent on.
    pub fn failing(&self) -> bool {
        self.backoff.failures() > 0
    }

    /// Saves that succeeded and failed.
    pub fn totals(&self) -> (u64, u64) {
        (self.saves, self.failures)
    }

    /// Nothing waits to be saved and nothing is being saved.
    pub fn is_quiet(&self) -> bool {
        !self.dirty && self.in_flight.is_none()
    }

    /// When [`Lane::start`] is worth calling, if not now.
    pub fn due_at(&self) -> Option<Millis> {
        if !self.dirty || self.in_flight.is_some() {
            return None;
        }
        if let Some(at) = self.retry_at {
            return Some(at);
        }
        let usual = self.interval.max(pace(self.took));
        match self.last_start {
            Some(last) if !self.urgent => Some(last + usual),
            Some(last) if !self.barrier_gap.is_zero() => Some(last + self.barrier_gap.min(usual)),
            _ => Some(Millis(0)),
        }
    }

    /// Starts a save if one is due: returns its generation. `positions` is read only then.
    pub fn start(
        &mut self,
        now: Millis,
        positions: impl FnOnce() -> Vec<(FeedId, u64)>,
    ) -> Option<u64> {
        if self.due_at()? > now {
            return None;
        }
        self.generation += 1;
        self.dirty = false;
        self.urgent = false;
        self.retry_at = None;
        self.last_start = Some(now);
        let positions = positions();
        let gap = Duration::from_millis((positions.len() / ENTRIES_PER_MS) as u64);
        self.barrier_gap = gap.min(PACE_LONGEST);
        self.in_flight = Some(positions);
        Some(self.generation)
    }

    /// The end of a save.
    pub fn finished(
        &mut self,
        now: Millis,
        generation: u64,
        good: bool,
        rng: &mut fastrand::Rng,
    ) -> Saved {
        let Some(positions) = self.in_flight.take_if(|_| generation == self.generation) else {
            return Saved::Unexpected;
        };
        if good {
            assert!(
                generation > self.durable,
                "I4: generation {generation} after {}",
                self.durable
            );
            self.durable = generation;
            self.took = self.last_start.map_or(Duration::ZERO, |start| now.since(start));
            self.backoff.reset();
            self.saves += 1;
            return Saved::Durable(positions);
        }
        // What the failed save held is still only in memory: the next one carries it, and a
        // barrier that waited for it is satisfied by any later generation.
        self.dirty = true;
        self.failures += 1;
        self.retry_at = Some(now + self.backoff.failed(rng));
        Saved::Failed
    }
}

/// The least time between the starts of two saves, given the first one's duration in whole ms.
fn pace(took: Duration) -> Duration {
    let took = took.max(Duration::from_millis(1));
    took.saturating_mul(PACE).min(took.saturating_add(PACE_LONGEST))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane() -> (Lane, fastrand::Rng) {
        (Lane::new(Duration::from_millis(1000), 5), fastrand::Rng::with_seed(1))
    }

    #[test]
    fn barriers_of_many_feeds_gather_for_a_moment() {
        for (feeds, due) in [(7, 0), (80, 110), (10_000, 150)] {
            let (mut lane, mut rng) = lane();
            lane.barrier();
            lane.start(Millis(100), || vec![(FeedId(0), 0); feeds]);
            lane.finished(Millis(101), 6, true, &mut rng);
            lane.barrier();
            assert_eq!(lane.due_at(), Some(Millis(due)), "{feeds} feeds");
        }
    }

    #[test]
    fn saves_keep_the_interval_and_barriers_do_not_wait() {
        let (mut lane, mut rng) = lane();
        assert_eq!(lane.start(Millis(0), Vec::new), None, "nothing to save");
        lane.mark();
        assert_eq!(lane.start(Millis(10), || vec![(FeedId(1), 7)]), Some(6));
        lane.mark();
        assert_eq!(lane.start(Millis(20), Vec::new), None, "one save at a time");
        let saved = lane.finished(Millis(30), 6, true, &mut rng);
        assert_eq!(saved, Saved::Durable(vec![(FeedId(1), 7)]));
        assert_eq!(lane.start(Millis(40), Vec::new), None);
        assert_eq!(lane.due_at(), Some(Millis(1010)));
        let wanted = lane.barrier();
        assert_eq!(lane.start(Millis(41), Vec::new), Some(wanted));
        assert!(!lane.reached(wanted));
        lane.finished(Millis(42), wanted, true, &mut rng);
        assert!(lane.reached(wanted));
    }

    #[test]
    fn a_slow_disk_is_not_kept_busy_and_a_barrier_does_not_care() {
        let (_, mut rng) = lane();
        let mut lane = Lane::new(Duration::ZERO, 0);
        lane.mark();
        assert_eq!(lane.start(Millis(100), Vec::new), Some(1));
        lane.finished(Millis(101), 1, true, &mut rng);
        lane.mark();
        assert_eq!(lane.due_at(), Some(Millis(132)));
        lane.barrier();
        assert_eq!(lane.start(Millis(104), Vec::new), Some(2));
        lane.finished(Millis(104), 2, true, &mut rng);
        lane.mark();
        assert_eq!(lane.due_at(), Some(Millis(136)), "no save is faster than the clock shows");
        assert_eq!(lane.start(Millis(136), Vec::new), Some(3));
        lane.finished(Millis(3_136), 3, true, &mut rng);
        lane.mark();
        assert_eq!(lane.due_at(), Some(Millis(3_186)), "one that stalled delays the next little");
    }

    #[test]
    fn a_failed_save_is_followed_by_a_new_generation() {
        let (mut lane, mut rng) = lane();
        let wanted = lane.barrier();
        assert_eq!(lane.start(Millis(0), Vec::new), Some(6));
        assert_eq!(lane.finished(Millis(1), 6, false, &mut rng), Saved::Failed);
        assert!(lane.failing() && !lane.reached(wanted));
        let at = lane.due_at().unwrap();
        assert!(at >= Millis(700), "backs off: {at:?}");
        assert_eq!(lane.start(at, Vec::new), Some(7));
        lane.finished(at, 7, true, &mut rng);
        assert!(lane.reached(wanted) && !lane.failing());
    }

    #[test]
    fn a_barrier_asked_during_a_save_waits_for_the_next_one() {
        let (mut lane, mut rng) = lane();
        lane.mark();
        assert_eq!(lane.start(Millis(0), Vec::new), Some(6));
        let wanted = lane.barrier();
        assert_eq!(wanted, 7);
        lane.finished(Millis(5), 6, true, &mut rng);
        assert!(!lane.reached(wanted));
        assert_eq!(lane.start(Millis(5), Vec::new), Some(7));
    }
}
