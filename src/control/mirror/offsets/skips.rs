//! Reports the messages of an earlier upstream log that the sync moves a consumer past.
//!
//! The copy of a new log follows that of the old one, and a consumer has only one offset for both.
//! It belongs in the new log, and so skips what it had not read of the old one. That is intended
//! after a purge and harmful after a loss of data, and the mirror cannot tell these apart.
//!
//! The move overwrites the only evidence, so the skipped offsets are first written to receipts.

use std::ops::Range;

use super::group::{GroupSync, WantedOffset};
use super::pass::PassInterruption;
use super::receipts::{OffsetKey, Offsets};
use crate::iggy_client::admin::ClusterAdmin;

/// An offset, and its value at the destination.
type Compared = (WantedOffset, Option<u64>);

impl<A: ClusterAdmin> GroupSync<'_, A> {
    /// Records what the `moves` will skip, and reports it with what earlier passes have skipped.
    /// `compared` has all the consumer's offsets.
    pub async fn record_skips(
        &mut self,
        compared: &[Compared],
        moves: &[Compared],
    ) -> Result<(), PassInterruption> {
        let mut firsts = Offsets::new();
        let mut lasts = Offsets::new();
        for moved in moves {
            let Some(skipped) = self.skipped_by(*moved, compared) else { continue };
            let key = OffsetKey { partition: moved.0.partition, is_external: false };
            let first = self.held_skip(key).map_or(skipped.start, |earlier| earlier.start);
            firsts.insert(key, Some(first.min(skipped.start)));
            lasts.insert(key, Some(skipped.end - 1));
        }
        if !firsts.is_empty() {
            let changes = self.skips.replace(&[&firsts, &lasts]);
            if self.pass.rules.follows && !self.pass.rules.is_dry {
                self.apply_receipt_changes(&changes).await?;
            }
        }
        let keys = self.skips.keys().into_iter();
        let held = keys.filter_map(|key| Some((key.partition, self.held_skip(key)?)));
        self.report.skipped = held.collect();
        Ok(())
    }

    /// The offsets below upstream's present log that a move passes.
    fn skipped_by(&self, (wanted, stored): Compared, compared: &[Compared]) -> Option<Range<u64>> {
        let copies = self.pass.scope.copies.borrow();
        let end = copies.in_epoch(self.topic, wanted.partition, wanted.epoch)?.log_start()?;
        if stored >= wanted.offset || next_message(wanted, stored).unwrap_or(0) >= end {
            return None;
        }
        // A group may have an offset of each kind in the partition, of which it uses one.
        let own = compared.iter().filter(|(other, _)| other.partition == wanted.partition);
        let next = own.filter_map(|(other, stored)| next_message(*other, *stored)).max();
        // Without an offset, only a receipt shows that the consumer is not a new one.
        let next = next.or(self.receipts.span(wanted.key()).map(|_| 0))?;
        (next < end).then_some(next..end)
    }

    /// The recorded skip of a partition that this member copies, as far as the copy still holds it.
    fn held_skip(&self, key: OffsetKey) -> Option<Range<u64>> {
        if !self.pass.scope.copies.borrow().contains(self.topic, key.partition) {
            return None;
        }
        let (first, last) = self.skips.span(key)?;
        let row = self.copy.partition(key.partition)?;
        let start = first?.max(row.end().saturating_sub(row.messages_count));
        let end = last?.saturating_add(1).min(row.end());
        (start < end).then_some(start..end)
    }
}

/// An external offset names the next message, and any other the last one that was processed.
fn next_message(wanted: WantedOffset, stored: Option<u64>) -> Option<u64> {
    stored.map(|offset| offset.saturating_add(u64::from(!wanted.is_external)))
}
