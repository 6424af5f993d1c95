//! The step of resume that checks that the last messages readable on both sides are equal.
//!
//! ```text
//! destination's last 16 ─▶ the same messages upstream ─┬─ equal ────────────▶ go on
//!                                                      ├─ different ────────▶ the judge
//!                                                      └─ gone (retention) ─▶ saved fingerprint
//! ```
//!
//! If the destination has a new hole, the messages before it are compared first, and then those
//! after it. If it has copies whose acks were never saved, the messages at the saved position are
//! compared first, because a rewritten log may end with the same messages as the copied one.

use std::ops::ControlFlow::{Break, Continue};

use super::tail::{DestinationLogTail, Hole};
use crate::batch::{Fingerprint, OffsetMap, TopicName, target};
use crate::iggy_wire::{PollFrom, Polled, Record};
use crate::ingest::iggy::fingerprint::{end_of_empty_reply, fingerprint};
use crate::ingest::iggy::log_identity::{Ending, KnownLog, Observation, Probe, ShownLog, Verdict};
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::history::{UpstreamHistory, shown_log};
use crate::shard::mirror::parts::{
    FeedTransition, Flow, PartitionQuery, records_of, report_and_recheck, retry_later,
};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::statefile::witness::AppendTime;
use crate::status::reason;

/// The most messages that are compared.
pub(crate) const MAX_COMPARED_MESSAGES: u64 = 16;
/// The most bytes that are compared at once. A larger message needs the oversize permit.
pub(crate) const MAX_COMPARED_BYTES: u64 = 1024 * 1024;
/// The header bytes to allow for each message: its own header, and a record header in case the
/// message is alone in its record.
pub(crate) const MESSAGE_OVERHEAD_BYTES: u64 = 48 + 256;

/// The result of one step of a comparison.
pub(crate) enum ComparisonOutcome {
    /// The comparison needs the reply to this poll.
    Poll(PartitionQuery),
    /// The two logs agree. The fingerprint is that of the destination's last message, if that
    /// message could be verified.
    Equal(Option<Fingerprint>),
    /// The offset map has changed, so the comparison must be repeated.
    Repeat,
    /// The destination holds messages that were not copied from upstream.
    Diverged(String),
    /// Upstream no longer has the log that was copied.
    LogEnded(String),
}

impl ComparisonOutcome {
    fn poll(purpose: RequestPurpose, from: PollFrom, count: u32) -> ComparisonOutcome {
        ComparisonOutcome::Poll(PartitionQuery::new(purpose, from, count))
    }
}

#[derive(Debug)]
pub(crate) struct LogTailComparison {
    pub tail: DestinationLogTail,
    /// The destination offset at which the compared messages end. It is the end of the log, unless
    /// a new hole or messages that upstream never had come last.
    compared_end_offset: u64,
    /// Whether the destination has messages after the compared ones that upstream never had, and
    /// that an operator has accepted.
    has_foreign_tail: bool,
    /// The upstream offset that corresponds to the end of the compared destination messages.
    pub upstream_end_offset: u64,
    /// Whether the destination's last messages were found upstream, and were equal.
    pub found_equal_messages: bool,
    /// Once the comparison has passed a new hole: the upstream and the destination offset of the
    /// first message after it.
    pub offsets_after_hole: Option<(u64, u64)>,
    /// The checkpoint's offset map, with the new hole added.
    map: OffsetMap,
    /// Whether to compare only the last message, because several did not fit one reply.
    compares_only_last_message: bool,
    /// Whether the messages at the saved position are being compared, and not yet the last ones.
    is_at_saved_position: bool,
    /// Offsets and fingerprints of the destination's last messages, ascending.
    destination_tail: Vec<(u64, Fingerprint)>,
    probe: Option<UpstreamProbe>,
}

/// A poll that asks whether upstream still has the copied log, after the logs have differed.
#[derive(Debug)]
struct UpstreamProbe {
    /// The offset of the witness, or `None` for the log's first message.
    from: Option<u64>,
    /// The log is expected to reach this offset.
    end: u64,
    may_have_expired: bool,
    /// How the logs differ.
    detail: String,
}

impl UpstreamProbe {
    fn query(&self) -> ComparisonOutcome {
        let from = self.from.map_or(PollFrom::First, PollFrom::Offset);
        ComparisonOutcome::poll(RequestPurpose::CompareUpstream, from, 1)
    }
}

impl LogTailComparison {
    /// Starts a comparison of the messages before `tail`, and returns it with its first outcome.
    pub fn begin(
        checkpoint: &mut MirrorCheckpoint,
        tail: DestinationLogTail,
        is_last_only: bool,
    ) -> (LogTailComparison, ComparisonOutcome) {
        let end = tail.end;
        let mut comparison = LogTailComparison {
            tail,
            compared_end_offset: end,
            has_foreign_tail: false,
            upstream_end_offset: checkpoint.position(),
            found_equal_messages: false,
            offsets_after_hole: None,
            map: checkpoint.map().clone(),
            compares_only_last_message: is_last_only,
            is_at_saved_position: false,
            destination_tail: Vec::new(),
            probe: None,
        };
        let expected_end = checkpoint.expected_destination_end().unwrap_or(0);
        let outcome = match tail.hole {
            None if end >= expected_end + comparison.most_messages(checkpoint).max(2) => {
                comparison.is_at_saved_position = true;
                comparison.compare_before_offset(checkpoint, expected_end + 1)
            }
            None => comparison.compare_before_offset(checkpoint, end),
            Some(Hole::Between { from, to }) if from < expected_end => {
                let detail =
                    format!("the destination has messages from offset {to} on, after a hole");
                ComparisonOutcome::Diverged(detail)
            }
            Some(Hole::Between { from, .. }) => comparison.compare_before_offset(checkpoint, from),
            Some(Hole::First { to } | Hole::Lost { to } | Hole::Possible { to }) => {
                comparison.continue_after_hole(checkpoint, to)
            }
        };
        let outcome = comparison.start_next_part(checkpoint, outcome);
        (comparison, outcome)
    }

    /// Compares the messages before destination offset `end`.
    fn compare_before_offset(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        end: u64,
    ) -> ComparisonOutcome {
        let first = self.map.pieces().first().map_or(0, target);
        self.compared_end_offset = end;
        self.found_equal_messages = false;
        self.destination_tail = Vec::new();
        let Some(position) = self.map.upstream(end) else {
            let place = if end < first {
                format!("below offset {first} where this copy began")
            } else {
                "among offsets that it had skipped".to_owned()
            };
            return ComparisonOutcome::Diverged(format!(
                "the destination ends at offset {end}, {place}"
            ));
        };
        self.upstream_end_offset = position;
        self.compared_end_offset = self.map.shared_end(end);
        self.has_foreign_tail = self.compared_end_offset < end;
        let end = self.compared_end_offset;
        if end == first {
            return ComparisonOutcome::Equal(None);
        }
        if self.lacks_only_copied_message(checkpoint) {
            // The only copied message was missing at the destination. The destination's first
            // offset shows whether it was lost or removed by retention.
            return ComparisonOutcome::poll(RequestPurpose::CompareSaved, PollFrom::First, 1);
        }
        let count = self.most_messages(checkpoint).min(end - first);
        let from = PollFrom::Offset(end - count);
        let count = u32::try_from(count).unwrap_or(1);
        ComparisonOutcome::poll(RequestPurpose::CompareDownstream, from, count)
    }

    /// How many messages one part of the comparison has at most.
    fn most_messages(&self, checkpoint: &MirrorCheckpoint) -> u64 {
        let fit = MAX_COMPARED_BYTES / (last_message_len(checkpoint) + MESSAGE_OVERHEAD_BYTES);
        let most = if self.is_at_saved_position { 2 } else { MAX_COMPARED_MESSAGES };
        if self.compares_only_last_message { 1 } else { fit.clamp(1, most) }
    }

    /// Compares the messages after a hole that ends at destination offset `to`. They must be the
    /// copies of the upstream messages from the position on.
    fn continue_after_hole(&mut self, checkpoint: &MirrorCheckpoint, to: u64) -> ComparisonOutcome {
        self.map.push_hole(self.upstream_end_offset, to);
        self.offsets_after_hole = Some((self.upstream_end_offset, to));
        self.compare_before_offset(checkpoint, self.tail.end)
    }

    /// Starts the next part of the comparison, if one has ended and another follows.
    fn start_next_part(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        outcome: ComparisonOutcome,
    ) -> ComparisonOutcome {
        match (self.tail.hole, self.offsets_after_hole, &outcome) {
            (_, _, ComparisonOutcome::Poll(_)) => outcome,
            _ if std::mem::take(&mut self.is_at_saved_position) => {
                // This also sets the offsets that any other outcome refers to.
                let last_part = self.compare_before_offset(checkpoint, self.tail.end);
                if matches!(outcome, ComparisonOutcome::Equal(_)) { last_part } else { outcome }
            }
            (Some(Hole::Between { to, .. }), None, ComparisonOutcome::Equal(_)) => {
                self.continue_after_hole(checkpoint, to)
            }
            _ if self.assumes_unconfirmed_hole() && !self.found_equal_messages => {
                self.map = checkpoint.map().clone();
                self.offsets_after_hole = None;
                self.compare_before_offset(checkpoint, self.tail.end)
            }
            (
                Some(Hole::First { to } | Hole::Possible { to }),
                Some(_),
                ComparisonOutcome::Equal(_),
            ) if checkpoint.has_copied_messages() => {
                checkpoint.record_error(format!(
                    "the destination crashed and has no message below offset {to}: retention is \
                     assumed to have removed them, and they are not sent again"
                ));
                outcome
            }
            _ => outcome,
        }
    }

    /// Whether the comparison assumes a hole in the destination's log that is not certain. The
    /// assumption is kept only if the messages after the hole equal those upstream.
    fn assumes_unconfirmed_hole(&self) -> bool {
        matches!(self.tail.hole, Some(Hole::Possible { .. })) && self.offsets_after_hole.is_some()
    }

    fn lacks_only_copied_message(&self, checkpoint: &MirrorCheckpoint) -> bool {
        checkpoint.missing_only_message().is_some() && self.offsets_after_hole.is_none()
    }

    pub fn handle_reply(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        history: &mut UpstreamHistory,
        ctx: &mut Ctx<'_>,
        purpose: RequestPurpose,
        polled: &Polled,
    ) -> Flow<ComparisonOutcome> {
        let records = records_of(polled)?;
        let outcome = match purpose {
            RequestPurpose::CompareDownstream => {
                self.handle_destination_messages(checkpoint, polled, &records)?
            }
            RequestPurpose::CompareUpstream => match self.probe.take() {
                Some(probe) => {
                    let shown = shown_log(probe.from.unwrap_or(0), probe.end, polled, &records);
                    self.judge(checkpoint, history, ctx, probe, shown)?
                }
                None => {
                    self.handle_upstream_messages(checkpoint, history, ctx, polled, &records)?
                }
            },
            _ if !self.lacks_only_copied_message(checkpoint) => {
                self.check_saved_fingerprint(checkpoint, &records)
            }
            _ => {
                match records.first().map(Record::first_offset) {
                    Some(0) => checkpoint.record_only_message_lost(ctx),
                    None if end_of_empty_reply(polled) != self.compared_end_offset => {
                        return self.retry_destination_not_ready();
                    }
                    _ => checkpoint.record_only_message_expired(),
                }
                ComparisonOutcome::Repeat
            }
        };
        Continue(self.start_next_part(checkpoint, outcome))
    }

    /// Takes the destination's last messages and polls upstream for the same ones.
    fn handle_destination_messages(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        polled: &Polled,
        records: &[Record],
    ) -> Flow<ComparisonOutcome> {
        let end = self.compared_end_offset;
        let messages =
            records.iter().flat_map(Record::messages).filter(|message| message.offset < end);
        self.destination_tail =
            messages.map(|message| (message.offset, fingerprint(&message))).collect();
        let last = self.destination_tail.last().map(|(offset, _)| *offset);
        if last.is_none() && self.is_at_saved_position {
            // Retention has removed these copies, so only the last ones can be compared.
            return Continue(ComparisonOutcome::Equal(None));
        }
        let reported = end_of_empty_reply(polled);
        if last.is_none() && (reported == end || self.has_foreign_tail && reported > end) {
            // Retention has removed all copies, so only the length of the upstream log can be
            // checked. Avoid polling a message that was skipped, since it may be unreadable.
            let before = self.upstream_end_offset.saturating_sub(1);
            let is_skipped = checkpoint.state_entry().has_gap_at(before);
            let from = PollFrom::Offset(if is_skipped { self.upstream_end_offset } else { before });
            return Continue(ComparisonOutcome::poll(RequestPurpose::CompareUpstream, from, 1));
        }
        let Some((last, piece)) = last.zip(self.map.piece_of(end - 1)) else {
            return self.retry_destination_not_ready();
        };
        if last + 1 != end {
            let detail = format!("asked for the message before {end}, got {last}");
            return retry_later(reason::DESTINATION_NOT_READY, detail);
        }
        // Keep only the messages since the last change of the delta, because only those have
        // consecutive upstream offsets.
        self.destination_tail.retain(|(offset, _)| *offset >= target(&piece));
        let first = self.destination_tail.first().map_or(last, |(offset, _)| *offset);
        let from = PollFrom::Offset(first.saturating_add_signed(-piece.delta));
        let count = u32::try_from(end - first).unwrap_or(1);
        Continue(ComparisonOutcome::poll(RequestPurpose::CompareUpstream, from, count))
    }

    fn handle_upstream_messages(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        history: &mut UpstreamHistory,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        records: &[Record],
    ) -> Flow<ComparisonOutcome> {
        history.count_reply(ctx.conns, polled, ctx.now.mono);
        let first = records.first().map(Record::first_offset);
        // A reply may begin after the requested offset because of retention, but never before it.
        let asked = self.destination_tail.first().and_then(|(at, _)| self.map.upstream(*at));
        if let Some((asked, got)) = asked.zip(first).filter(|(asked, got)| got < asked) {
            let detail = format!("asked upstream for offset {asked}, got {got}");
            return retry_later(reason::WAITING_UPSTREAM, detail);
        }
        let until = asked.unwrap_or(0) + self.destination_tail.len() as u64;
        let mut has_match = false;
        let mut next = u64::MAX;
        for message in records.iter().flat_map(Record::messages) {
            if next < message.offset.min(until) {
                return Continue(self.handle_missing_offset(checkpoint, history, next));
            }
            next = message.offset + 1;
            let Some(there) = self.map.downstream(message.offset) else { continue };
            let Some(seen) = self.destination_fingerprint_at(there) else { continue };
            if fingerprint(&message) != seen {
                let detail = format!(
                    "upstream offset {} and destination offset {there} hold different messages",
                    message.offset
                );
                let from = first.unwrap_or(0);
                return Continue(self.handle_difference(checkpoint, history, from, detail));
            }
            has_match = true;
        }
        let end = self.upstream_end_offset;
        let shown = shown_log(asked.unwrap_or(end), end, polled, records);
        let log_end = shown.end;
        if log_end < end {
            let detail = format!(
                "the upstream log ends at offset {log_end}, but messages were copied up to {end}"
            );
            let probe = UpstreamProbe { from: Some(end), end, may_have_expired: true, detail };
            return self.judge(checkpoint, history, ctx, probe, ShownLog::new(end, None, log_end));
        }
        let known = history.known_log(checkpoint);
        // If retention has removed the copies, the saved append time still identifies the log.
        if has_match || (self.destination_tail.is_empty() && has_known_record(&known, records)) {
            if let Some((probe, shown)) = find_rewrite(&known, end, polled, records) {
                return self.judge(checkpoint, history, ctx, probe, shown);
            }
            let last = records.iter().rfind(|record| record.first_offset() < end);
            let appended = last.map(|record| AppendTime {
                offset: record.next_offset().min(end) - 1,
                micros: record.appended_at().0,
            });
            history.handle_read(checkpoint, ctx, log_end, appended);
        }
        if has_match {
            self.found_equal_messages = true;
            let last = self.destination_tail.last().map(|(_, seen)| *seen);
            return Continue(ComparisonOutcome::Equal(last));
        }
        self.handle_no_match(checkpoint, history, ctx, asked, (first, log_end))
    }

    /// Handles a reply that has none of the messages from the offset `asked` on. It begins with the
    /// message at `first`, if it has any.
    fn handle_no_match(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        history: &mut UpstreamHistory,
        ctx: &mut Ctx<'_>,
        asked: Option<u64>,
        (first, log_end): (Option<u64>, u64),
    ) -> Flow<ComparisonOutcome> {
        let now = ctx.now.mono;
        let shown = first.map_or(0, |first| log_end.saturating_sub(first));
        if let Some(asked) = asked.filter(|_| history.message_count() > shown) {
            if history.is_short_within_grace(now) {
                let detail =
                    "upstream returns no message to compare, and fewer messages than it reports";
                return report_and_recheck(reason::WAITING_UPSTREAM, detail.into());
            }
            if first.is_some() {
                // Upstream has older messages, so retention has not removed these.
                return Continue(self.handle_missing_offset(checkpoint, history, asked));
            }
        }
        // Another node may still have the messages that this one lacks.
        let known = history.known_log(checkpoint);
        let start = first.filter(|first| asked.is_some_and(|asked| *first > asked));
        if let Some((reason, detail)) = start.and_then(|it| history.doubt_start(ctx, &known, it)) {
            return report_and_recheck(reason, detail);
        }
        Continue(self.compare_with_saved(checkpoint, &history.node().topic))
    }

    /// Handles an upstream log that has no message at `offset`, although the destination has a copy
    /// of one.
    fn handle_missing_offset(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        history: &UpstreamHistory,
        offset: u64,
    ) -> ComparisonOutcome {
        let detail = format!("upstream skips offset {offset}, which the destination has a copy of");
        self.handle_difference(checkpoint, history, offset, detail)
    }

    /// Finds out which side has changed. Only the message that was saved as the last one can show
    /// that it is upstream. Messages below upstream offset `from` may have expired.
    fn handle_difference(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        history: &UpstreamHistory,
        from: u64,
        detail: String,
    ) -> ComparisonOutcome {
        let Some(saved) = checkpoint.state_entry().last else {
            return ComparisonOutcome::Diverged(detail);
        };
        let is_copy_intact = last_copied_message(checkpoint)
            .is_some_and(|(at, message)| self.destination_fingerprint_at(at) == Some(message));
        // After a crash, the compared messages may not include the saved one. Only `follow` may go
        // on then, because it checks that the new copy repeats nothing.
        let has_moved =
            self.upstream_end_offset != checkpoint.position() && self.tail.hole.is_none();
        let is_move_followed = has_moved && history.follows_changes();
        if !is_copy_intact && !is_move_followed {
            return ComparisonOutcome::Diverged(detail);
        }
        let end = checkpoint.position();
        let may_have_expired = from > saved.offset;
        let probe = UpstreamProbe { from: Some(saved.offset), end, may_have_expired, detail };
        self.probe.insert(probe).query()
    }

    /// Asks the judge whether upstream still has the copied log, and carries out the verdict.
    fn judge(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        history: &mut UpstreamHistory,
        ctx: &mut Ctx<'_>,
        probe: UpstreamProbe,
        shown: ShownLog,
    ) -> Flow<ComparisonOutcome> {
        let UpstreamProbe { from, end, may_have_expired, detail } = probe;
        let known = KnownLog { end, ..history.known_log(checkpoint) };
        let doubt = match history.judge_poll(ctx, &known, ShownLog { may_have_expired, ..shown }) {
            // The short log has grown meanwhile.
            Verdict::Continue if from.is_none() => return Break(FeedTransition::Recheck),
            Verdict::Continue => return Continue(ComparisonOutcome::Diverged(detail)),
            // The log reaches the position, so the further copies may be those of another writer.
            Verdict::Ended(_) if (checkpoint.position()..end).contains(&shown.end) => {
                return Continue(match history.follows_changes() {
                    true => self.handle_difference(checkpoint, history, u64::MAX, detail),
                    false => ComparisonOutcome::Diverged(detail),
                });
            }
            Verdict::Ended(_) => return Continue(ComparisonOutcome::LogEnded(detail)),
            Verdict::Doubted(doubt) => doubt,
        };
        let has_messages = shown.end > 0 || history.message_count() > 0;
        match doubt.probe() {
            Some(Probe::FirstMessage) if from.is_some() && has_messages => {
                let probe = UpstreamProbe { from: None, end, may_have_expired: true, detail };
                Continue(self.probe.insert(probe).query())
            }
            Some(Probe::FirstMessage) => {
                let (reason, detail) = history.node().describe_doubt(ctx, doubt.since, detail);
                report_and_recheck(reason, detail)
            }
            Some(Probe::Lookup) => {
                checkpoint.record_error(detail);
                Break(FeedTransition::ResumeOnNewConns)
            }
            None => history.node().await_majority(ctx, doubt.since, detail),
        }
    }

    /// Compares the destination with the saved fingerprint of the last copied message, because
    /// retention has removed the upstream messages.
    fn compare_with_saved(
        &self,
        checkpoint: &mut MirrorCheckpoint,
        upstream: &TopicName,
    ) -> ComparisonOutcome {
        let Some((at, saved)) =
            last_copied_message(checkpoint).filter(|(at, _)| *at < self.compared_end_offset)
        else {
            let detail =
                "no message is left to compare; the mirror relies on the saved offset mapping";
            checkpoint.record_error(format!("{upstream}: {detail}"));
            return ComparisonOutcome::Equal(None);
        };
        if let Some(seen) = self.destination_fingerprint_at(at) {
            return self.outcome_for_saved(at, seen == saved);
        }
        ComparisonOutcome::poll(RequestPurpose::CompareSaved, PollFrom::Offset(at), 1)
    }

    /// Handles the destination's message that should match the saved fingerprint.
    fn check_saved_fingerprint(
        &self,
        checkpoint: &mut MirrorCheckpoint,
        records: &[Record],
    ) -> ComparisonOutcome {
        let Some((at, saved)) = last_copied_message(checkpoint) else {
            return ComparisonOutcome::Repeat;
        };
        if let Some(seen) =
            records.iter().flat_map(Record::messages).find(|message| message.offset == at)
        {
            return self.outcome_for_saved(at, fingerprint(&seen) == saved);
        }
        checkpoint.record_error(
            "retention removed what could be compared on both sides; the mirror relies on the \
             saved offset mapping",
        );
        ComparisonOutcome::Equal(None)
    }

    fn outcome_for_saved(&self, at: u64, is_equal: bool) -> ComparisonOutcome {
        if is_equal {
            let end = self.compared_end_offset;
            let last = self.destination_tail.last().filter(|(offset, _)| *offset + 1 == end);
            return ComparisonOutcome::Equal(last.map(|(_, seen)| *seen));
        }
        ComparisonOutcome::Diverged(format!(
            "destination offset {at} does not hold the message saved for it"
        ))
    }

    fn destination_fingerprint_at(&self, at: u64) -> Option<Fingerprint> {
        self.destination_tail.iter().find(|(offset, _)| *offset == at).map(|(_, seen)| *seen)
    }

    fn retry_destination_not_ready(&self) -> Flow<ComparisonOutcome> {
        let detail =
            format!("the destination returned nothing below its end {}", self.compared_end_offset);
        retry_later(reason::DESTINATION_NOT_READY, detail)
    }
}

/// The destination offset and the fingerprint of the last message that was copied.
fn last_copied_message(checkpoint: &MirrorCheckpoint) -> Option<(u64, Fingerprint)> {
    let last = checkpoint.state_entry().last?;
    Some((checkpoint.map().downstream(last.offset)?, last.fingerprint))
}

/// Bytes of payload and headers of the last message that was copied.
pub(crate) fn last_message_len(checkpoint: &MirrorCheckpoint) -> u64 {
    let last = checkpoint.state_entry().last.map(|last| last.fingerprint);
    last.map_or(0, |last| u64::from(last.payload_len) + u64::from(last.headers_len))
}

/// Whether one of these upstream records has the append time that is known of the copied log.
fn has_known_record(known: &KnownLog, records: &[Record]) -> bool {
    let Some(appended) = known.witness.appended else { return false };
    records.iter().any(|record| record.appended_at().0 == appended.micros)
}

/// Producers may repeat their messages, so the saved one must also be as old as it was. Returns the
/// doubt if these records of a log that was copied up to `end` contradict it.
fn find_rewrite(
    known: &KnownLog,
    end: u64,
    polled: &Polled,
    records: &[Record],
) -> Option<(UpstreamProbe, ShownLog)> {
    let contradiction_at = |offset: u64| {
        let record = records.iter().find_map(|record| record.clone().from_offset(offset))?;
        let shown = shown_log(offset, end, polled, &[record]);
        let ending = known.compare(&Observation::Poll(shown));
        Some((offset, shown, ending.filter(|it| matches!(it, Ending::Rewritten(_)))?))
    };
    // The known append time may be that of a message before the saved one.
    let offsets = [known.witness.message?.offset, records.first()?.first_offset()];
    let (offset, shown, ending) = offsets.into_iter().find_map(contradiction_at)?;
    let detail = ending.describe(known, &shown);
    let probe =
        UpstreamProbe { from: Some(offset), end: known.end, may_have_expired: true, detail };
    Some((probe, shown))
}
