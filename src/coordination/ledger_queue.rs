//! The changes to a shared source's ledger of losses that this member has yet to write to the
//! source's header.
//!
//! Every member may change the ledger, so a write that loses against another is repeated on top of
//! that one. A write without a reply is repeated unless the header shows its result. If another
//! member has changed the ledger meanwhile, its losses are thus counted twice rather than never.

use crate::status::losses::{LedgerChange, LossLedger};

#[derive(Debug, Default)]
pub(super) struct LedgerQueue {
    changes: Vec<LedgerChange>,
    last_write: Option<LedgerWrite>,
}

#[derive(Debug)]
struct LedgerWrite {
    /// The number of queued changes that it contains.
    changes: usize,
    ledger: LossLedger,
    /// `None` while the transaction is in flight.
    has_succeeded: Option<bool>,
}

impl LedgerQueue {
    pub fn push(&mut self, change: LedgerChange) {
        if !matches!(change, LedgerChange::Acknowledge(_)) || !self.changes.contains(&change) {
            self.changes.push(change);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The `stored` ledger with the changes that it does not have yet.
    pub fn applied_to(&self, stored: &LossLedger) -> LossLedger {
        let written = self.last_write.as_ref().filter(|write| write.ledger == *stored);
        let mut ledger = stored.clone();
        self.changes[written.map_or(0, |it| it.changes)..].iter().for_each(|it| ledger.apply(it));
        ledger
    }

    /// Returns the ledger with which the next transaction replaces `stored`, if changes wait.
    pub fn poll_write(&mut self, stored: &LossLedger) -> Option<LossLedger> {
        let ledger = (!self.is_empty()).then(|| self.applied_to(stored))?;
        let changes = self.changes.len();
        self.last_write =
            Some(LedgerWrite { changes, ledger: ledger.clone(), has_succeeded: None });
        Some(ledger)
    }

    /// The member's latest transaction, of whatever kind, has ended.
    pub fn handle_committed(&mut self, has_succeeded: bool) {
        if let Some(write) = &mut self.last_write {
            write.has_succeeded.get_or_insert(has_succeeded);
        }
    }

    /// Drops the changes that etcd has. `stored` must be from a view that shows every successful
    /// write of this member.
    pub fn handle_stored(&mut self, stored: &LossLedger) {
        let is_done = |it: &mut LedgerWrite| it.has_succeeded == Some(true) || it.ledger == *stored;
        if let Some(write) = self.last_write.take_if(is_done) {
            self.changes.drain(..write.changes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::losses::Loss;
    use crate::time::UnixMicros;

    fn lose(count: u64) -> LedgerChange {
        LedgerChange::Record(Loss::new("gap", "", count, "gone", UnixMicros(1)))
    }

    #[test]
    fn a_loss_is_counted_once_after_a_conflict_and_after_a_lost_reply() {
        let mut queue = LedgerQueue::default();
        let mut stored = LossLedger::default();
        queue.push(lose(1));
        queue.poll_write(&stored).unwrap();
        // Another member is faster, and then a transaction of another kind succeeds.
        stored.apply(&lose(10));
        queue.handle_committed(false);
        queue.handle_committed(true);
        queue.handle_stored(&stored);

        // etcd stores the second attempt, but its reply is lost.
        stored = queue.poll_write(&stored).unwrap();
        queue.push(lose(100));
        queue.handle_committed(false);
        assert_eq!(queue.applied_to(&stored).losses[0].count, 111);
        queue.handle_stored(&stored);

        // The third succeeds, and another member writes before the view shows it.
        stored = queue.poll_write(&stored).unwrap();
        stored.apply(&lose(1000));
        queue.handle_committed(true);
        queue.handle_stored(&stored);
        assert_eq!((stored.losses[0].count, queue.poll_write(&stored)), (1111, None));
    }
}
