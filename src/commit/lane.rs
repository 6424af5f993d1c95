//! Schedules the saves of one source's state file on one shard, so that the changes of all its
//! feeds share one write (a group commit).
//!
//! A feed tells the lane when its position moves. A save includes all changes so far, and changes
//! during a save go into the next one. A *save barrier* is an urgent save that a feed must wait for
//! before it sends, for example after a gap or a new epoch. It starts at once unless the file is
//! large ([`ENTRIES_PER_MS`]). Other saves start at least `state_interval` apart, and further apart
//! on a slow disk ([`PACE`]). Each save has a higher *generation* than the one before, even if that
//! one failed (I4).

use std::time::Duration;

use super::policy::Backoff;
use crate::batch::FeedId;
use crate::sabotage::Sabotage;
use crate::time::Millis;

/// The longest wait between retries of a failing save.
pub const SAVE_RETRY_LONGEST: Duration = Duration::from_secs(30);
/// First wait after a failed save.
pub const SAVE_RETRY_FIRST: Duration = Duration::from_secs(1);

/// Saves start at least this many times their own duration apart, so they keep the disk busy for at
/// most 1/32 of the time.
pub const PACE: u32 = 32;
/// The longest wait between saves that [`PACE`] may cause. It is limited because messages that were
/// acked after the last save may be sent again after a crash.
pub const PACE_LONGEST: Duration = Duration::from_millis(50);
/// Urgent saves start 1 ms apart for every this many entries in the file, but never further apart
/// than ordinary saves. Each save writes all entries, so thousands of starting feeds must not cause
/// a save each.
pub const ENTRIES_PER_MS: usize = 8;

/// Schedules the saves of one state file.
#[derive(Debug)]
pub struct Lane {
    min_save_interval: Duration,
    /// How long the last save took.
    last_save_duration: Duration,
    /// The minimum time from the start of the last save to the start of an urgent save.
    min_urgent_save_interval: Duration,
    /// The generation of the latest save that was started.
    started_generation: u64,
    /// The generation of the latest save that succeeded.
    durable_generation: u64,
    has_unsaved_changes: bool,
    needs_urgent_save: bool,
    last_save_started_at: Option<Millis>,
    /// While a save is running, the position of each feed that it writes.
    positions_being_saved: Option<Vec<(FeedId, u64)>>,
    save_retry_at: Option<Millis>,
    backoff: Backoff,
    successful_save_count: u64,
    failed_save_count: u64,
}

/// The result of a save.
#[derive(Debug, PartialEq, Eq)]
pub enum Saved {
    /// The save has succeeded, so these positions of the feeds are on disk.
    Durable(Vec<(FeedId, u64)>),
    /// The save has failed, and will be tried again with a new generation.
    Failed,
    /// The result belongs to another save than the one in flight, and was ignored.
    Unexpected,
}

impl Lane {
    /// `interval` is the minimum time between ordinary saves, and `generation` is the highest one
    /// on disk.
    pub fn new(interval: Duration, generation: u64) -> Lane {
        Lane {
            min_save_interval: interval,
            last_save_duration: Duration::ZERO,
            min_urgent_save_interval: Duration::ZERO,
            started_generation: generation,
            durable_generation: generation,
            has_unsaved_changes: false,
            needs_urgent_save: false,
            last_save_started_at: None,
            positions_being_saved: None,
            save_retry_at: None,
            backoff: Backoff::new(SAVE_RETRY_FIRST, SAVE_RETRY_LONGEST),
            successful_save_count: 0,
            failed_save_count: 0,
        }
    }

    /// Changes the minimum time between ordinary saves, counted from the last save.
    pub fn set_interval(&mut self, interval: Duration) {
        self.min_save_interval = interval;
    }

    /// Records that a feed's position has moved, so that a save becomes due.
    pub fn mark(&mut self) {
        self.has_unsaved_changes = true;
    }

    /// Requests an urgent save, and returns the generation to wait for.
    pub fn barrier(&mut self) -> u64 {
        self.has_unsaved_changes = true;
        self.needs_urgent_save = true;
        self.started_generation + 1
    }

    /// True once the save of `generation`, or a later one, is on disk.
    pub fn reached(&self, generation: u64) -> bool {
        self.durable_generation >= generation || Sabotage::AckBeforeDurable.is_on()
    }

    /// Whether the last save failed. Feeds must not send while this is true.
    pub fn failing(&self) -> bool {
        self.backoff.failures() > 0
    }

    /// The numbers of saves that have succeeded and that have failed.
    pub fn totals(&self) -> (u64, u64) {
        (self.successful_save_count, self.failed_save_count)
    }

    /// Whether no save is pending or running.
    pub fn is_quiet(&self) -> bool {
        !self.has_unsaved_changes && self.positions_being_saved.is_none()
    }

    /// When the save that is running began.
    pub(crate) fn saving_since(&self) -> Option<Millis> {
        self.last_save_started_at.filter(|_| self.positions_being_saved.is_some())
    }

    /// When to call [`Lane::start`] next, if a save is pending.
    pub fn due_at(&self) -> Option<Millis> {
        if !self.has_unsaved_changes || self.positions_being_saved.is_some() {
            return None;
        }
        if let Some(at) = self.save_retry_at {
            return Some(at);
        }
        let usual = self.min_save_interval.max(min_interval_after_save(self.last_save_duration));
        match self.last_save_started_at {
            Some(last) if !self.needs_urgent_save => Some(last + usual),
            Some(last) if !self.min_urgent_save_interval.is_zero() => {
                Some(last + self.min_urgent_save_interval.min(usual))
            }
            _ => Some(Millis(0)),
        }
    }

    /// Starts a save if one is due, and returns its generation. `positions` is called only in that
    /// case.
    pub fn start(
        &mut self,
        now: Millis,
        positions: impl FnOnce() -> Vec<(FeedId, u64)>,
    ) -> Option<u64> {
        if self.due_at()? > now {
            return None;
        }
        self.started_generation += 1;
        self.has_unsaved_changes = false;
        self.needs_urgent_save = false;
        self.save_retry_at = None;
        self.last_save_started_at = Some(now);
        let positions = positions();
        self.min_urgent_save_interval =
            Duration::from_millis((positions.len() / ENTRIES_PER_MS) as u64);
        self.positions_being_saved = Some(positions);
        Some(self.started_generation)
    }

    /// Handles the completion of a save.
    pub fn finished(
        &mut self,
        now: Millis,
        generation: u64,
        is_durable: bool,
        rng: &mut fastrand::Rng,
    ) -> Saved {
        let Some(positions) =
            self.positions_being_saved.take_if(|_| generation == self.started_generation)
        else {
            return Saved::Unexpected;
        };
        if is_durable {
            assert!(
                generation > self.durable_generation,
                "I4: generation {generation} after {}",
                self.durable_generation
            );
            self.durable_generation = generation;
            self.last_save_duration =
                self.last_save_started_at.map_or(Duration::ZERO, |start| now.since(start));
            self.backoff.reset();
            self.successful_save_count += 1;
            return Saved::Durable(positions);
        }
        // The next save includes the changes of the failed one, so a feed that waits for the failed
        // generation may continue as soon as any later one is on disk.
        self.has_unsaved_changes = true;
        self.failed_save_count += 1;
        self.save_retry_at = Some(now + self.backoff.failed(rng));
        Saved::Failed
    }
}

/// The minimum time between the starts of two saves, if the first one `took` this long. A save
/// counts as taking at least 1 ms.
fn min_interval_after_save(took: Duration) -> Duration {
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
        for (feeds, due) in [(7, 0), (80, 110), (4_000, 600), (10_000, 1_100)] {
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
