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
const MAX_TIMED: usize = 4096;

/// Batches of one feed are numbered from 0 in the order in which they are sealed.
pub(crate) type BatchId = u64;

/// Proof that a checkpoint is on disk. Only a finished save constructs it, so a source cannot
/// commit before the state is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Durable(BatchId);

impl Durable {
    /// The checkpoint covers every batch below this one.
    pub fn below(self) -> BatchId {
        self.0
    }
}

/// Tracks how far one routed feed's batches are sealed (closed for further messages), acked,
/// durable and committed, and which save and which commit are in progress.
#[derive(Debug, Default)]
pub(crate) struct Barrier {
    sealed: BatchId,
    acked: BatchId,
    durable: BatchId,
    committed: BatchId,
    /// Sealed batches that are not acked.
    pending: Range<BatchId>,
    /// When each unacked batch with messages was sealed.
    timed: VecDeque<(BatchId, Millis)>,
    /// The save in progress: the batch number below which it covers everything, and when it began.
    saving: Option<(BatchId, Millis)>,
    /// Whether a save has finished whose checkpoint is not yet committed to the source.
    needs_commit: bool,
    /// The batch number below which the commit in progress covers everything.
    committing: Option<BatchId>,
    /// When the feed last made progress, or when a batch was sealed while none was waiting.
    moved_at: Millis,
    /// How many sends, saves and reconnects have failed since the feed last made progress.
    failures: u32,
}

impl Barrier {
    pub fn new(now: Millis) -> Barrier {
        Barrier { moved_at: now, ..Barrier::default() }
    }

    pub fn seal(&mut self, now: Millis, id: BatchId, has_messages: bool) {
        assert!(id >= self.sealed, "I1: batch {id} is sealed twice: {self:?}");
        // Time without pending work does not count as a stall.
        if self.pending.is_empty() {
            self.moved_at = now;
            self.pending.start = id;
        }
        self.sealed = id + 1;
        self.pending.end = id + 1;
        if has_messages && self.timed.len() < MAX_TIMED {
            self.timed.push_back((id, now));
        }
    }

    /// Marks the batches below `complete` as acked, and calls `took` with the latency of each one
    /// that has messages. If that acks any further batch, returns the number of the first batch
    /// that is still not acked.
    pub fn ack(
        &mut self,
        now: Millis,
        complete: BatchId,
        mut took: impl FnMut(Duration),
    ) -> Option<BatchId> {
        let below =
            Some(complete.min(self.pending.end)).filter(|below| *below > self.pending.start)?;
        self.acked = below;
        self.pending.start = below;
        while let Some((_, sealed_at)) = self.timed.pop_front_if(|(id, _)| *id < below) {
            took(now.since(sealed_at));
        }
        self.check();
        Some(below)
    }

    /// Forgets the batches that are not acked.
    pub fn discard(&mut self) {
        self.pending.start = self.pending.end;
        self.timed.clear();
    }

    /// Records that a save of the acked position begins. The save covers every batch below the
    /// returned number.
    pub fn begin_save(&mut self, now: Millis) -> BatchId {
        self.saving = Some((self.acked, now));
        self.acked
    }

    /// Records the end of the save. If it succeeded, the batches that it covers become durable, and
    /// the result is how long the save took.
    pub fn end_save(&mut self, now: Millis, is_durable: bool) -> Option<Duration> {
        let (below, began_at) = self.saving.take().filter(|_| is_durable)?;
        self.durable = below;
        self.needs_commit = true;
        self.check();
        Some(now.since(began_at))
    }

    /// Begins to commit the durable checkpoint, unless that is done or a commit is in progress.
    pub fn begin_commit(&mut self) -> Option<Durable> {
        if self.is_committing() || !std::mem::take(&mut self.needs_commit) {
            return None;
        }
        self.committing = Some(self.durable);
        Some(Durable(self.durable))
    }

    /// Records the end of the commit in progress. A commit that failed or was interrupted becomes
    /// due again.
    pub fn end_commit(&mut self, is_done: bool) {
        match self.committing.take() {
            Some(below) if is_done => self.committed = below,
            interrupted => self.needs_commit |= interrupted.is_some(),
        }
        self.check();
    }

    pub fn acked(&self) -> BatchId {
        self.acked
    }

    pub fn is_committing(&self) -> bool {
        self.committing.is_some()
    }

    /// Records that the position has moved, which resets the count of failures.
    pub fn record_progress(&mut self, now: Millis) {
        self.moved_at = now;
        self.failures = 0;
    }

    /// Counts a failed send, save or reconnect, if a batch is waiting for it.
    pub fn record_failure(&mut self) {
        self.failures = self.failures.saturating_add(u32::from(!self.pending.is_empty()));
    }

    /// The number of sealed batches that are not acked.
    pub fn pending(&self) -> usize {
        (self.pending.end - self.pending.start) as usize
    }

    pub fn failures(&self) -> u32 {
        self.failures
    }

    pub fn moved_at(&self) -> Millis {
        self.moved_at
    }

    pub fn saving_since(&self) -> Option<Millis> {
        self.saving.map(|(_, since)| since)
    }

    fn check(&self) {
        let order = [self.committed, self.durable, self.acked, self.sealed];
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
        (0..3).for_each(|id| barrier.seal(NOW, id, true));
        assert_eq!(barrier.ack(NOW, 1, drop), Some(1));
        barrier.begin_save(NOW);
        assert_eq!(barrier.ack(NOW, 3, drop), Some(3));
        assert_eq!(barrier.begin_commit(), None, "nothing is on disk yet");
        barrier.end_save(NOW, true);
        assert_eq!(barrier.begin_commit().map(Durable::below), Some(1));
        barrier.begin_save(NOW);
        barrier.end_save(NOW, true);
        assert_eq!(barrier.begin_commit(), None, "one commit at a time");
        barrier.end_commit(true);
        assert_eq!(barrier.begin_commit().map(Durable::below), Some(3));
        barrier.end_commit(false);
        assert_eq!(barrier.begin_commit().map(Durable::below), Some(3));
        barrier.end_commit(true);
        assert_eq!(barrier.begin_commit(), None);
    }

    #[test]
    fn a_failed_save_and_a_discarded_batch_move_nothing() {
        let mut barrier = Barrier::new(NOW);
        barrier.seal(NOW, 0, true);
        barrier.discard();
        assert_eq!(barrier.ack(NOW, 2, drop), None);
        barrier.begin_save(NOW);
        assert_eq!((barrier.end_save(NOW, false), barrier.begin_commit()), (None, None));
    }

    #[test]
    fn batches_behind_one_that_is_not_acked_take_bounded_memory() {
        let mut barrier = Barrier::new(NOW);
        (0..10_000).for_each(|id| barrier.seal(NOW, id, true));
        assert_eq!((barrier.pending(), barrier.timed.len()), (10_000, MAX_TIMED));
        assert_eq!((barrier.ack(NOW, 9_000, drop), barrier.pending()), (Some(9_000), 1_000));
    }

    #[test]
    #[should_panic(expected = "I1")]
    fn a_commit_beyond_the_durable_position_panics() {
        Barrier { committing: Some(1), ..Barrier::new(NOW) }.end_commit(true);
    }
}
