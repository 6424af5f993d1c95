//! Keeps the [`Ledger`] of each partition of one topic of a routed mirror, and reports its losses.
//!
//! A cursor skips offsets or leaves its log only when all messages before it are acked. The ledgers
//! therefore belong to the acked position as well, and are saved with it.

use std::collections::BTreeMap;

use super::advice::report;
use super::position::{Basis, PartitionCursor, TopicPosition};
use crate::batch::TopicName;
use crate::iggy_wire::{PartitionInfo, Polled, TopicInfo};
use crate::ingest::iggy::ledger::{Balance, Ledger, LogLoss, LossCause, POSSIBLE_GAP, Passing};
use crate::ingest::iggy::log_identity::{KnownLog, Observer, ShownLog, Verdict};
use crate::ingest::io::{Action, SourceCtx};
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

/// The room for ledgers within the 1 MiB of a checkpoint that has the most cursors (I5).
pub(super) const MAX_SAVED_BYTES: usize = 256 << 10;
/// The part of it that is kept for the ledgers that know more than a creation time.
const BACKLOG_BYTES: usize = MAX_SAVED_BYTES / 2;

/// The name of a topic, and the position in it.
type Subject<'a> = (&'a TopicName, &'a TopicPosition);

#[derive(Default)]
pub(super) struct TopicLedgers {
    by_partition: BTreeMap<u32, Ledger>,
    /// Whether this process has moved on to another log.
    pub has_had_ending: bool,
}

impl TopicLedgers {
    /// Prepares for a session that begins at the `saved` position. Upstream has been out of sight
    /// for an unknown time.
    pub fn begin_session(&mut self, saved: &mut TopicPosition) {
        let loaded = std::mem::take(&mut saved.ledgers).into_iter();
        self.by_partition.extend(loaded.filter_map(|(id, it)| Some((id, Ledger::decode(&it)?))));
        self.record_positions(saved);
        self.handle_outage(UnixMicros(0));
    }

    fn record_positions(&mut self, saved: &TopicPosition) {
        for id in saved.cursors().keys().filter(|_| saved.created_at.is_some()) {
            self.get(saved, *id);
        }
    }

    pub fn handle_outage(&mut self, since: UnixMicros) {
        self.by_partition.values_mut().for_each(|ledger| ledger.handle_outage(since));
    }

    /// Adds the ledgers to the `acked` position, as far as they fit into `room` bytes.
    pub fn save_with(&self, acked: &mut TopicPosition, room: &mut usize) {
        for (id, ledger) in &self.by_partition {
            let has_backlog = ledger.knows_more_than(acked.cursor(*id).next);
            if *room > 0 && (has_backlog || (ledger.is_looked_up() && *room > BACKLOG_BYTES)) {
                let bytes = ledger.encode(UnixMicros(0));
                // The partition and the length take at most 5 bytes.
                *room = room.saturating_sub(bytes.len() + 5);
                acked.ledgers.insert(*id, bytes);
            }
        }
    }

    /// The ledger of a partition whose topic has been seen.
    pub fn get(&mut self, saved: &TopicPosition, id: u32) -> &mut Ledger {
        let cursor = saved.cursor(id);
        let created_at = saved.created_at.unwrap_or(0);
        let ledger = self.by_partition.entry(id);
        let ledger = ledger.or_insert_with(|| Ledger::reading(id, created_at, cursor.reply.end));
        ledger.record_position(cursor.next);
        ledger
    }

    pub fn balance(&self, id: u32) -> Balance {
        self.by_partition.get(&id).map(Ledger::balance).unwrap_or_default()
    }

    /// Shows a lookup to the ledgers. If all that was read `is_acked`, it closes the logs whose
    /// topic or partition is gone.
    pub fn observe_lookup(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (name, saved): Subject<'_>,
        info: Option<&TopicInfo>,
        by: &Observer<'_>,
        is_acked: bool,
    ) {
        self.record_positions(saved);
        let younger = info.filter(|it| saved.owes_whole_topic(it.created_at));
        for row in younger.iter().flat_map(|info| &info.partitions) {
            self.by_partition.entry(row.id).or_insert_with(|| Ledger::new(row.id));
        }
        // The start of a copy from a time is not known yet.
        let counted = self.by_partition.iter_mut();
        for (&id, ledger) in counted.filter(|(id, _)| !saved.cursor(**id).awaits_time()) {
            let cursor = saved.cursors().get(&id);
            let before = ledger.balance();
            ledger.observe_lookup(info, by, cx.now);
            let own = info.filter(|info| Some(info.created_at) == saved.created_at);
            if let Some((info, row)) = own.and_then(|info| Some((info, *info.partition(id)?))) {
                if cursor.is_some() && !ledger.is_reading() {
                    ledger.begin_reading(info.created_at, Some(row), 0, cx.now.mono);
                }
                if cursor.is_some_and(|cursor| awaits_start(*cursor, before)) {
                    ledger.observe_start(row.start(), cx.now.mono);
                }
            }
            let balance = ledger.balance();
            let verdict = ledger.verdict(by, cx.now.mono);
            match balance.ending.filter(|_| is_acked && !balance.is_closed) {
                Some(cause @ LossCause::Removed) if verdict.likely_ending().is_some() => {
                    if close(cx, name, ledger, cause).is_none() {
                        let text = format!("{name} lost partition {id}, and any unread messages");
                        report(cx, (POSSIBLE_GAP, 1), text);
                    }
                }
                Some(cause @ LossCause::Deleted) if matches!(verdict, Verdict::Ended(_)) => {
                    close(cx, name, ledger, cause);
                }
                // No reader will come soon, and the next log may end too.
                Some(cause) if cx.is_idle && balance.has_other_log() => {
                    close(cx, name, ledger, cause);
                }
                _ => _ = report_losses(cx, name, ledger),
            }
            if balance != before && ledger.knows_more_than(saved.cursor(id).next) {
                cx.request(Action::Save);
            }
        }
    }

    pub fn observe_arrival(&mut self, polled: &Polled) {
        self.by_partition.entry(polled.partition).and_modify(|it| it.observe_arrival(polled));
    }

    /// Takes the reply to a poll of the reader.
    pub fn observe_reply(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (name, saved): Subject<'_>,
        id: u32,
        shown: ShownLog,
        by: &Observer<'_>,
    ) {
        let ledger = self.get(saved, id);
        let before = (ledger.identities(), ledger.highest_end());
        ledger.observe_reply(shown, saved.cursor(id).witness(), by, cx.now.mono);
        if (ledger.identities(), ledger.highest_end()) != before {
            cx.request(Action::Save);
        }
        report_losses(cx, name, ledger);
    }

    /// Returns whether the head of the log in this `row` of a lookup must be polled.
    pub fn poll_head(&mut self, row: &PartitionInfo) -> bool {
        self.by_partition.get_mut(&row.id).is_some_and(|ledger| ledger.poll_head(row))
    }

    /// Takes the reply to that poll. Returns whether it has ended a log, so that a lookup must show
    /// the next one.
    pub fn observe_head(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (name, saved): Subject<'_>,
        id: u32,
        shown: ShownLog,
        by: &Observer<'_>,
    ) -> bool {
        let cursor = saved.cursor(id);
        let ledger = self.by_partition.get_mut(&id).filter(|_| !cursor.awaits_time());
        let Some(ledger) = ledger else { return false };
        let before = ledger.balance();
        if let Some(first) = shown.first.filter(|_| awaits_start(cursor, before)) {
            ledger.observe_start(first.offset, cx.now.mono);
        }
        ledger.observe_head(shown, cursor.witness(), by, cx.now.mono);
        if ledger.balance() != before || ledger.knows_more_than(cursor.next) {
            cx.request(Action::Save);
        }
        report_losses(cx, name, ledger).is_some()
            || ledger.balance().ending != before.ending
            || ledger.awaits_lookup()
    }

    /// Moves a cursor that has read nothing yet to the `start` of its log. The messages before it
    /// are a loss if they were seen.
    pub fn begin_at(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (name, saved): (&TopicName, &mut TopicPosition),
        id: u32,
        start: u64,
    ) {
        let ledger = self.get(saved, id);
        let was_seen = ledger.balance().end > 0;
        let step = ledger.pass(start, Passing::Expired, cx.now.mono);
        if was_seen && step.lost() > 0 {
            let why = "the first messages have expired since the log was looked up";
            report(cx, (POSSIBLE_GAP, step.lost()), format!("{name} partition {id}: {why}"));
        }
        saved.pass(id, &step, Basis::LogStart);
    }

    /// Gives a witness to each cursor at the end of a log that has no message left to be one.
    /// A copy from the earliest message begins at that end. Returns whether a cursor has changed.
    pub fn note_emptied_logs(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        info: &TopicInfo,
        by: &Observer<'_>,
    ) -> bool {
        let mut has_changed = false;
        for row in info.partitions.iter().filter(|row| row.messages_count == 0 && row.end() > 0) {
            let known = KnownLog {
                topic_created_at: info.created_at,
                partition: row.id,
                ..KnownLog::default()
            };
            let cursor = saved.cursor(row.id);
            let is_at_end = match cursor.basis {
                Basis::Earliest => true,
                Basis::Reached | Basis::Configured => cursor.next == row.end(),
                Basis::Message { .. } | Basis::Since(_) | Basis::LogStart => false,
            };
            if is_at_end && by.confirms_start(&known, row.end()) {
                self.begin_at(cx, (by.topic, saved), row.id, row.end());
                has_changed = true;
            }
        }
        has_changed
    }

    /// Closes the log of one partition, or those of all. Returns what [`close`] does.
    pub fn close(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (name, saved): Subject<'_>,
        only: Option<u32>,
        cause: LossCause,
    ) -> Option<u64> {
        let ids = saved.cursors().keys().filter(|id| only.is_none_or(|only| only == **id));
        let counts = ids.filter_map(|id| close(cx, name, self.get(saved, *id), cause));
        counts.reduce(u64::saturating_add)
    }

    /// Reports the expired heads of those logs in `rows` that follow closed ones, because they will
    /// not be read until an operator steps in.
    pub fn report_heads(
        &mut self,
        cx: &mut SourceCtx<'_>,
        by: &Observer<'_>,
        rows: &[PartitionInfo],
    ) {
        for row in rows {
            let ledger = self.by_partition.get_mut(&row.id);
            if let Some(ledger) = ledger.filter(|it| it.balance().is_closed) {
                ledger.observe_unread_start(row.start(), by, cx.now.mono);
                report_losses(cx, by.topic, ledger);
            }
        }
    }

    /// Leaves the closed log of one partition, or those of all. The next lookup shows which log is
    /// read then.
    pub fn end_reading(&mut self, only: Option<u32>, now: Millis) {
        self.has_had_ending = true;
        let ended = self.by_partition.iter_mut();
        for (_, ledger) in ended.filter(|(id, _)| only.is_none_or(|only| only == **id)) {
            ledger.end_reading(now);
        }
    }

    /// Forgets all logs, because the source continues in a topic that is not their successor.
    pub fn clear(&mut self) {
        self.has_had_ending = true;
        self.by_partition.clear();
    }
}

/// Whether a copy from the earliest message has not seen any yet, so that its start still moves.
fn awaits_start(cursor: PartitionCursor, balance: Balance) -> bool {
    cursor.basis == Basis::Earliest && balance == Balance::default()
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
