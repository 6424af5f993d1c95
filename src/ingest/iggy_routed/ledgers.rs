//! Keeps the [`Ledger`] of each partition of one topic of a routed mirror, and reports its losses.
//!
//! The ledgers describe the logs that are being read, whereas a checkpoint has the acked position,
//! which may still lie in a log that has ended. So both count the topic's endings, and the ledgers
//! belong to a position only while the counts are equal.

use std::collections::BTreeMap;

use super::advice::report;
use super::position::{Basis, TopicPosition};
use crate::batch::TopicName;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::ledger::{Ledger, LogLoss, LossCause, POSSIBLE_GAP};
use crate::ingest::iggy::log_identity::{Observer, Verdict};
use crate::ingest::io::{Action, SourceCtx};
use crate::status::reason;
use crate::time::UnixMicros;

/// The room for ledgers within the 1 MiB of a checkpoint that has the most cursors (I5).
pub(super) const MAX_SAVED_BYTES: usize = 256 << 10;
/// The part of it that is kept for the ledgers that know more than a creation time.
const BACKLOG_BYTES: usize = MAX_SAVED_BYTES / 2;

#[derive(Default)]
pub(super) struct TopicLedgers {
    by_partition: BTreeMap<u32, Ledger>,
    endings: u32,
}

impl TopicLedgers {
    /// Prepares for a session that begins at the `saved` position. Upstream has been out of sight
    /// for an unknown time.
    pub fn begin_session(&mut self, saved: &mut TopicPosition) {
        if std::mem::replace(&mut self.endings, saved.endings) != saved.endings {
            self.by_partition.clear();
        }
        let loaded = std::mem::take(&mut saved.ledgers).into_iter();
        self.by_partition.extend(loaded.filter_map(|(id, it)| Some((id, Ledger::decode(&it)?))));
        for id in saved.partitions.keys() {
            self.get(saved, *id).into_iter().for_each(|it| it.handle_outage(UnixMicros(0)));
        }
    }

    /// Adds the ledgers to the `acked` position, as far as they fit into `room` bytes.
    pub fn save_with(&self, acked: &mut TopicPosition, room: &mut usize) {
        for (id, ledger) in self.by_partition.iter().filter(|_| self.endings == acked.endings) {
            let has_backlog = ledger.knows_more_than(acked.cursor(*id).next);
            if *room > 0 && (has_backlog || (ledger.is_looked_up() && *room > BACKLOG_BYTES)) {
                let bytes = ledger.encode(UnixMicros(0));
                // The partition and the length take at most 5 bytes.
                *room = room.saturating_sub(bytes.len() + 5);
                acked.ledgers.insert(*id, bytes);
            }
        }
    }

    /// The ledger of a partition, unless its copy has no first offset yet.
    pub fn get(&mut self, saved: &TopicPosition, id: u32) -> Option<&mut Ledger> {
        let cursor = saved.cursor(id);
        let created_at = saved.created_at.filter(|_| !matches!(cursor.basis, Basis::Since(_)))?;
        let ledger = self.by_partition.entry(id);
        let ledger = ledger.or_insert_with(|| Ledger::reading(id, created_at, cursor.reply.end));
        ledger.record_position(cursor.next);
        Some(ledger)
    }

    /// Shows a lookup to the ledgers, and closes the logs whose topic or partition is gone.
    pub fn observe_lookup(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (name, saved): (&TopicName, &TopicPosition),
        info: Option<&TopicInfo>,
        by: &Observer<'_>,
    ) {
        // Nothing checks which node has answered, so only polls may raise an end in a cluster.
        let by = &Observer { is_chosen_node: false, ..*by };
        for (&id, cursor) in &saved.partitions {
            let Some(ledger) = self.get(saved, id) else { continue };
            let before = ledger.balance();
            ledger.observe_lookup(info, by, cx.now);
            if cursor.basis == Basis::Earliest && before.end == 0 && ledger.is_read_log(info) {
                let row = info.and_then(|info| info.partition(id));
                ledger.observe_start(row.map_or(0, PartitionInfo::start));
            }
            let balance = ledger.balance();
            let verdict = ledger.verdict(by, cx.now.mono);
            match balance.ending.filter(|_| !balance.is_closed) {
                Some(cause @ LossCause::Removed) if verdict.likely_ending().is_some() => {
                    if close(cx, name, ledger, cause).is_none() {
                        let text = format!("{name} lost partition {id}, and any unread messages");
                        report(cx, (POSSIBLE_GAP, 1), text);
                    }
                }
                Some(cause @ LossCause::Deleted) if matches!(verdict, Verdict::Ended(_)) => {
                    close(cx, name, ledger, cause);
                }
                _ => _ = report_losses(cx, name, ledger),
            }
            if balance != before && ledger.knows_more_than(cursor.next) {
                cx.request(Action::Save);
            }
        }
    }

    /// Closes the log of one partition, or those of all. Returns what [`close`] does.
    pub fn close(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (name, saved): (&TopicName, &TopicPosition),
        only: Option<u32>,
        cause: LossCause,
    ) -> Option<u64> {
        let ids = saved.partitions.keys().filter(|id| only.is_none_or(|only| only == **id));
        let counts = ids.filter_map(|id| close(cx, name, self.get(saved, *id)?, cause));
        counts.reduce(u64::saturating_add)
    }

    /// Reports the expired heads of the logs in `rows`, which follow closed ones and will not be
    /// read until an operator steps in.
    pub fn report_heads(
        &mut self,
        cx: &mut SourceCtx<'_>,
        name: &TopicName,
        rows: &[PartitionInfo],
    ) {
        for row in rows {
            if let Some(ledger) = self.by_partition.get_mut(&row.id) {
                ledger.observe_later_start(row.start(), cx.now.mono);
                report_losses(cx, name, ledger);
            }
        }
    }

    /// Begins to count the next log of one partition, or those of another topic.
    pub fn begin_next(&mut self, saved: &mut TopicPosition, only: Option<u32>) {
        self.by_partition.retain(|id, _| only.is_some_and(|only| only != *id));
        saved.endings += 1;
        self.endings = saved.endings;
    }
}

/// Closes a log, and reports what it has taken along. Returns the number of those messages that
/// were seen, unless there is nothing to report.
fn close(
    cx: &mut SourceCtx<'_>,
    name: &TopicName,
    ledger: &mut Ledger,
    cause: LossCause,
) -> Option<u64> {
    let loss = ledger.close(cause, 0, cx.now.mono);
    cx.request(Action::Save);
    let own = loss.map(|loss| report_loss(cx, name, ledger.partition(), &loss));
    own.into_iter().chain(report_losses(cx, name, ledger)).reduce(u64::saturating_add)
}

/// Reports the losses that wait in a ledger, and returns their sum if there are any.
pub(super) fn report_losses(
    cx: &mut SourceCtx<'_>,
    name: &TopicName,
    ledger: &mut Ledger,
) -> Option<u64> {
    // The policy reports a loss of unknown size, once for a whole topic. A deletion has no policy.
    let is_first = ledger.partition() == 0;
    let is_due =
        |loss: &LogLoss| loss.count() > 0 || (is_first && loss.cause == LossCause::Deleted);
    let losses = ledger.take_losses(|_| true).into_iter().filter(is_due);
    let counts = losses.map(|loss| report_loss(cx, name, ledger.partition(), &loss));
    counts.reduce(u64::saturating_add).inspect(|_| cx.request(Action::Save))
}

fn report_loss(cx: &mut SourceCtx<'_>, name: &TopicName, id: u32, loss: &LogLoss) -> u64 {
    let reason = match loss.cause {
        _ if !loss.is_certain() => POSSIBLE_GAP,
        LossCause::Removed => "partition_removed",
        cause if cause.is_departure() => reason::HISTORY_CHANGED.code,
        _ => reason::ROUTED_HISTORY_LOST.code,
    };
    let text = format!("{name} partition {id}: {}", loss.describe(id));
    report(cx, (reason, loss.count().max(1)), text);
    loss.count()
}
