//! The ack barrier of one routed feed: which batches are sealed, acked, durable and committed.
//!
//! Each of these four marks is a batch number: every batch below it has reached that state.
//! Whenever a mark moves, the barrier asserts I1, which is committed ≤ durable ≤ acked ≤ sealed.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use crate::time::Millis;

/// The most unacked batches whose latency is measured (I5). While one destination fails, sends to
/// the others continue, so nothing else limits the number of unacked batches.
const MAX_LATENCY_TIMED_BATCHES: usize = 4096;

/// Batches of one feed are numbered from 0 in the order in which they are sealed.
pub(crate) type BatchId = u64;

/// Proof that a checkpoint is on disk. Only a finished save constructs it, so a source cannot
/// commit before the state is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Durable(BatchId);

impl Durable {
    /// The checkpoint covers every batch below this one.
    pub fn covers_batches_below(self) -> BatchId {
        self.0
    }
}

/// Tracks how far one routed feed's batches are sealed (closed for further messages), acked,
/// durable and committed, and which save and which commit are in progress.
#[derive(Debug, Default)]
pub(crate) struct Barrier {
    sealed_below: BatchId,
    acked_below: BatchId,
    durable_below: BatchId,
    committed_below: BatchId,
    /// Sealed batches that are not acked.
    unacked_batches: Range<BatchId>,
    /// When each unacked batch with messages was sealed.
    batch_seal_times: VecDeque<(BatchId, Millis)>,
    /// The save in progress: the batch number below which it covers everything, and when it began.
    save_in_progress: Option<(BatchId, Millis)>,
    /// Whether a save has finished whose checkpoint is not yet committed to the source.
    needs_commit: bool,
    /// The batch number below which the commit in progress covers everything.
    committing_below: Option<BatchId>,
    /// When the feed last made progress, or when a batch was sealed while none was waiting.
    last_progress_at: Millis,
    /// How many sends, saves and reconnects have failed since the feed last made progress.
    failures_since_progress: u32,
}

impl Barrier {
    pub fn new(now: Millis) -> Barrier {
        Barrier { last_progress_at: now, ..Barrier::default() }
    }

    pub fn record_sealed_batch(&mut self, now: Millis, id: BatchId, has_messages: bool) {
        assert!(id >= self.sealed_below, "I1: batch {id} is sealed twice: {self:?}");
        // Time without pending work does not count as a stall.
        if self.unacked_batches.is_empty() {
            self.last_progress_at = now;
            self.unacked_batches.start = id;
        }
        self.sealed_below = id + 1;
        self.unacked_batches.end = id + 1;
        if has_messages && self.batch_seal_times.len() < MAX_LATENCY_TIMED_BATCHES {
            self.batch_seal_times.push_back((id, now));
        }
    }

    /// Marks the batches below `complete` as acked, and calls `took` with the latency of each one
    /// that has messages. If that acks any further batch, returns the number of the first batch
    /// that is still not acked.
    pub fn ack_batches_below(
        &mut self,
        now: Millis,
        complete: BatchId,
        mut took: impl FnMut(Duration),
    ) -> Option<BatchId> {
        let below = Some(complete.min(self.unacked_batches.end))
            .filter(|below| *below > self.unacked_batches.start)?;
        self.acked_below = below;
        self.unacked_batches.start = below;
        while let Some((_, sealed_at)) = self.batch_seal_times.pop_front_if(|(id, _)| *id < below) {
            took(now.since(sealed_at));
        }
        self.assert_marks_ordered();
        Some(below)
    }

    /// Forgets the batches that are not acked.
    pub fn discard_unacked(&mut self) {
        self.unacked_batches.start = self.unacked_batches.end;
        self.batch_seal_times.clear();
    }

    /// Records that a save of the acked position begins. The save covers every batch below the
    /// returned number.
    pub fn begin_save(&mut self, now: Millis) -> BatchId {
        self.save_in_progress = Some((self.acked_below, now));
        self.acked_below
    }

    /// Records the end of the save. If it succeeded, the batches that it covers become durable, and
    /// the result is how long the save took.
    pub fn end_save(&mut self, now: Millis, is_durable: bool) -> Option<Duration> {
        let (below, began_at) = self.save_in_progress.take().filter(|_| is_durable)?;
        self.durable_below = below;
        self.needs_commit = true;
        self.assert_marks_ordered();
        Some(now.since(began_at))
    }

    /// Begins to commit the durable checkpoint, unless that is done or a commit is in progress.
    pub fn begin_commit(&mut self) -> Option<Durable> {
        if self.is_committing() || !std::mem::take(&mut self.needs_commit) {
            return None;
        }
        self.committing_below = Some(self.durable_below);
        Some(Durable(self.durable_below))
    }

    /// Records the end of the commit in progress. A commit that failed or was interrupted becomes
    /// due again.
    pub fn end_commit(&mut self, is_done: bool) {
        match self.committing_below.take() {
            Some(below) if is_done => self.committed_below = below,
            interrupted => self.needs_commit |= interrupted.is_some(),
        }
        self.assert_marks_ordered();
    }

    pub fn acked_below(&self) -> BatchId {
        self.acked_below
    }

    pub fn is_committing(&self) -> bool {
        self.committing_below.is_some()
    }

    /// Records that the position has moved, which resets the count of failures.
    pub fn record_progress(&mut self, now: Millis) {
        self.last_progress_at = now;
        self.failures_since_progress = 0;
    }

    /// Counts a failed send, save or reconnect, if a batch is waiting for it.
    pub fn record_failure(&mut self) {
        self.failures_since_progress = self
            .failures_since_progress
            .saturating_add(u32::from(!self.unacked_batches.is_empty()));
    }

    /// The number of sealed batches that are not acked.
    pub fn unacked_batches(&self) -> usize {
        (self.unacked_batches.end - self.unacked_batches.start) as usize
    }

    pub fn failures_since_progress(&self) -> u32 {
        self.failures_since_progress
    }

    pub fn last_progress_at(&self) -> Millis {
        self.last_progress_at
    }

    pub fn saving_since(&self) -> Option<Millis> {
        self.save_in_progress.map(|(_, since)| since)
    }

    fn assert_marks_ordered(&self) {
        let order = [self.committed_below, self.durable_below, self.acked_below, self.sealed_below];
        assert!(order.is_sorted(), "I1: committed, durable, acked and sealed are {order:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Millis = Millis(0);

    #[test]
    fn a_commit_covers_what_was_acked_when_its_save_began() {
        let mut barrier = Barrier::new(NOW);
        (0..3).for_each(|id| barrier.record_sealed_batch(NOW, id, true));
        assert_eq!(barrier.ack_batches_below(NOW, 1, drop), Some(1));
        barrier.begin_save(NOW);
        assert_eq!(barrier.ack_batches_below(NOW, 3, drop), Some(3));
        assert_eq!(barrier.begin_commit(), None, "nothing is on disk yet");
        barrier.end_save(NOW, true);
        assert_eq!(barrier.begin_commit().map(Durable::covers_batches_below), Some(1));
        barrier.begin_save(NOW);
        barrier.end_save(NOW, true);
        assert_eq!(barrier.begin_commit(), None, "one commit at a time");
        barrier.end_commit(true);
        assert_eq!(barrier.begin_commit().map(Durable::covers_batches_below), Some(3));
        barrier.end_commit(false);
        assert_eq!(barrier.begin_commit().map(Durable::covers_batches_below), Some(3));
        barrier.end_commit(true);
        assert_eq!(barrier.begin_commit(), None);
    }

    #[test]
    fn a_failed_save_and_a_discarded_batch_move_nothing() {
        let mut barrier = Barrier::new(NOW);
        barrier.record_sealed_batch(NOW, 0, true);
        barrier.discard_unacked();
        assert_eq!(barrier.ack_batches_below(NOW, 2, drop), None);
        barrier.begin_save(NOW);
        assert_eq!((barrier.end_save(NOW, false), barrier.begin_commit()), (None, None));
    }

    #[test]
    fn batches_behind_one_that_is_not_acked_take_bounded_memory() {
        let mut barrier = Barrier::new(NOW);
        (0..10_000).for_each(|id| barrier.record_sealed_batch(NOW, id, true));
        assert_eq!(
            (barrier.unacked_batches(), barrier.batch_seal_times.len()),
            (10_000, MAX_LATENCY_TIMED_BATCHES)
        );
        assert_eq!(
            (barrier.ack_batches_below(NOW, 9_000, drop), barrier.unacked_batches()),
            (Some(9_000), 1_000)
        );
    }

    #[test]
    #[should_panic(expected = "I1")]
    fn a_commit_beyond_the_durable_position_panics() {
        Barrier { committing_below: Some(1), ..Barrier::new(NOW) }.end_commit(true);
    }
}
