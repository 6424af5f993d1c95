//! Applies the reply to a poll to the partition's position, according to the source's policies.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::{AnswerEffect, PolledPage, UpstreamRequest, UpstreamSession};
use crate::iggy_wire::{Polled, Record, Verify};
use crate::ingest::iggy::fingerprint::{end_of_log_shown, is_from_deleted_topic};
use crate::ingest::iggy::ledger::{Accepted, LossCause, POSSIBLE_GAP, Passing, ShownMessages};
use crate::ingest::iggy::log_identity::{Ending, KnownLog, Observation, Probe, ShownLog, Verdict};
use crate::ingest::iggy_routed::advice::{describe_hole, problem_in, report};
use crate::ingest::iggy_routed::io::LinkAnswer;
use crate::ingest::iggy_routed::ledgers::report_losses;
use crate::ingest::iggy_routed::partition::{PollOutcome, PollReply};
use crate::ingest::iggy_routed::policy::{apply_on_history_changed, apply_on_offset_expired};
use crate::ingest::iggy_routed::position::{
    Basis, MirrorPosition, PartitionCursor, TopicPosition, first_message,
};
use crate::ingest::iggy_routed::schedule::ShownEnd;
use crate::ingest::iggy_routed::topic::UpstreamTopic;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::status::reason;
use crate::time::Millis;

/// The idle partitions take turns, one for each `poll_interval`, to prove that their logs have not
/// been replaced. A round lasts at least this many intervals, and at most this time.
const MIN_IDLE_INTERVALS: usize = 10;
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(5);

/// A round of thousands of partitions lasts longer, so that it leaves room for the other polls.
const MIN_IDLE_POLL_SPACING: Duration = Duration::from_micros(1500);

impl UpstreamSession {
    /// Records that a partition has had no message since its start time.
    pub(super) fn await_start_time(
        &mut self,
        now: Millis,
        (topic, id): (usize, u32),
        asked_at: Millis,
    ) {
        let partition = self.partition(topic, id);
        partition.end = Some((0, asked_at));
        partition.short_since = None;
        self.schedule_poll(now, topic, id, ShownEnd { new_records: 0, cursor: 0, end: u64::MAX });
    }

    pub(super) fn handle_polled(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &mut MirrorPosition,
        (topic, id, asked_at): (usize, u32, Millis),
        (polled, connection): (&Polled, Option<u64>),
        is_acked: bool,
    ) -> Result<AnswerEffect, SourceError> {
        let place = self.place(topic);
        let has_retention = self.topics[topic].has_retention;
        let cursor = position.cursor(place, id);
        let has_first_messages = cursor.next == 0 && polled.count > 0;
        self.nodes.handle_reply(connection);
        if self.waits_for_removal(cx, (topic, id), cursor, polled) {
            return Ok(AnswerEffect::None);
        }
        let Some(records) = self.scan((topic, id), cursor, polled)? else {
            return Ok(AnswerEffect::None);
        };
        self.count_reply(cx, position, (topic, id), polled, &records);
        if self.waits_for_majority(cx, (topic, id), has_first_messages) {
            return Ok(AnswerEffect::None);
        }
        let lacks_anchor = records.first().is_some_and(|it| it.first_offset() == cursor.next);
        if lacks_anchor && cursor.next > 0 && self.topics[topic].ledgers.balance(id).has_other_log()
        {
            let has_moved =
                self.leave_log(cx, &mut position.topics[place], (topic, id), is_acked)?;
            return Ok(if has_moved { AnswerEffect::Moved } else { AnswerEffect::None });
        }
        let partition = self.partition(topic, id);
        let reply = PollReply { polled, records, connection, asked_at };
        let outcome = partition.handle_reply(cursor, reply, has_retention);
        if matches!(outcome, PollOutcome::Records(_) | PollOutcome::CaughtUp) {
            partition.measure(polled);
            partition.clear_doubt();
        }
        if !matches!(
            outcome,
            PollOutcome::Doubtful(_) | PollOutcome::Again | PollOutcome::OverlapAlone
        ) {
            partition.short_since = None;
        }
        let end = partition.end.map_or(0, |(end, _)| end);
        if let Some(shown) = partition.handle_outcome(cursor, &outcome) {
            self.schedule_poll(cx.now.mono, topic, id, shown);
        }
        let saved = &mut position.topics[place];
        let is_gap = matches!(outcome, PollOutcome::Expired(_));
        let effect = match outcome {
            PollOutcome::Records(records) => {
                let records = self.accept(cx, saved, (topic, id), records, end);
                let bytes = polled.body_len();
                AnswerEffect::Page(PolledPage { topic, partition: id, records, bytes, end })
            }
            outcome => match self.apply_policy(cx, (topic, id), saved, outcome, is_acked)? {
                true => AnswerEffect::Moved,
                false => AnswerEffect::None,
            },
        };
        let ledger = self.topics[topic].ledgers.get(saved, id);
        report_losses(cx, &self.plan.topics[topic].upstream, ledger);
        if is_gap {
            let skipped = saved.cursor(id).next.saturating_sub(cursor.next);
            position.expired = position.expired.saturating_add(skipped);
        }
        Ok(effect)
    }

    /// Returns the records of a reply, or `None` if those before a bad one are to be polled first.
    fn scan(
        &mut self,
        (topic, id): (usize, u32),
        cursor: PartitionCursor,
        polled: &Polled,
    ) -> Result<Option<Vec<Record>>, SourceError> {
        let verify = if self.plan.verify_checksums { Verify::Full } else { Verify::FramingOnly };
        match polled.scan(verify) {
            Ok(records) => Ok(Some(records)),
            Err(_) if self.partition(topic, id).handle_damaged(cursor) => Ok(None),
            Err(error) => {
                let detail = self.about(topic, id, &error.to_string());
                Err(SourceError::BadMessage(reason::ROUTED_BAD_RECORD, detail))
            }
        }
    }

    /// Shows the ledger an answer that may wait in a queue, or be dropped.
    pub fn count_arrival(&mut self, request: UpstreamRequest, answer: &LinkAnswer) {
        if let (Some(topic), LinkAnswer::Polled(polled, _)) = (request.topic(), answer) {
            self.topics[topic].ledgers.observe_arrival(polled);
        }
    }

    /// Counts what the answer to a poll shows of a log that has ended meanwhile.
    pub(super) fn count_late_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &MirrorPosition,
        partition: (usize, u32),
        answer: LinkAnswer,
    ) {
        if let LinkAnswer::Polled(polled, _) = answer {
            let records = polled.scan(Verify::FramingOnly).unwrap_or_default();
            self.count_reply(cx, position, partition, &polled, &records);
        }
    }

    /// Shows the partition's ledger a reply, whether or not the reader will use its `records`.
    fn count_reply(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &MirrorPosition,
        (topic, id): (usize, u32),
        polled: &Polled,
        records: &[Record],
    ) {
        let saved = &position.topics[self.place(topic)];
        let next = saved.cursor(id).next;
        let shown =
            ShownLog::new(next, first_message(records), end_of_log_shown(polled, records, next));
        let by = self.nodes.observer(&self.plan, topic);
        self.topics[topic].ledgers.observe_reply(cx, (by.topic, saved), id, shown, &by);
    }

    /// Shows the partition's ledger the new `records` of a log that has this `end`.
    fn accept(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &TopicPosition,
        (topic, id): (usize, u32),
        records: Vec<Record>,
        end: u64,
    ) -> Accepted<VecDeque<Record>> {
        let by = self.nodes.observer(&self.plan, topic);
        let ledger = self.topics[topic].ledgers.get(saved, id);
        let first = records.first().map_or(0, Record::first_offset);
        let shown = ShownMessages {
            offsets: first..records.last().map_or(0, Record::next_offset),
            appended_at: records.iter().map(|it| it.appended_at().0).max().unwrap_or(0),
            log_end: end,
        };
        let accepted = ledger.accept(VecDeque::from(records), shown, cx.now.mono);
        for (record, next) in accepted.iter().zip(accepted.iter().skip(1)) {
            if record.next_offset() < next.first_offset() {
                ledger.observe_hole(record.next_offset()..next.first_offset(), cx.now.mono);
            }
        }
        // A reply that was read ahead may be older than the latest lookup.
        ledger.restart_grace_periods();
        if end > ledger.balance().end {
            cx.request(Action::Save);
        }
        ledger.observe_poll(end, &by, cx.now.mono);
        accepted
    }

    /// Acts on a reply without usable messages, and returns whether the cursor has changed. It
    /// passes no offset until all that was read `is_acked`, because those messages could be needed
    /// again.
    fn apply_policy(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        saved: &mut TopicPosition,
        outcome: PollOutcome,
        is_acked: bool,
    ) -> Result<bool, SourceError> {
        use PollOutcome::{Begins, Expired, Hole, Vanished};
        let now = cx.now.mono;
        let cursor = saved.cursor(id);
        let created_at = saved.created_at.unwrap_or(0);
        let known = self.partition(topic, id).known_log(cursor, created_at, id);
        let end = self.partition(topic, id).end.map_or(0, |(end, _)| end);
        // An empty reply cannot refute the message that has shown another log.
        let is_empty = match outcome {
            PollOutcome::CaughtUp => !self.partition(topic, id).has_shown_message(),
            Expired(_) | Vanished(_) => true,
            _ => false,
        };
        let by = self.nodes.observer(&self.plan, topic);
        let ledgers = &mut self.topics[topic].ledgers;
        let has_ended = is_empty && ledgers.balance(id).has_other_log();
        let awaits_comparison = ledgers.get(saved, id).awaits_comparison(&by);
        match outcome {
            Begins(start) | Expired(start) | Vanished(start)
                if !by.confirms_start(&known, start) || awaits_comparison =>
            {
                self.request_comparison(cx, topic, id);
                self.partition(topic, id).doubt_start();
                self.wait(now, topic, id);
            }
            Expired(_) | Hole(_) | Vanished(_) if !is_acked => self.await_acks(now, topic, id),
            _ if has_ended => return self.leave_log(cx, saved, (topic, id), is_acked),
            Begins(_) | Expired(_) | Hole(_) => {
                self.skip(cx, (topic, id), saved, outcome, end)?;
                return Ok(true);
            }
            Vanished(_) if cursor.basis == Basis::Earliest => {}
            Vanished(end) => self.handle_vanished(cx, (topic, id), cursor.next..end),
            PollOutcome::CaughtUp => ledgers.get(saved, id).observe_poll(end, &by, now),
            PollOutcome::Records(_) | PollOutcome::Again | PollOutcome::OverlapAlone => {}
            PollOutcome::NeedsLookup => self.look_up_now(now, topic),
            PollOutcome::Anchored(cursor) => {
                saved.set_witness(id, cursor);
                return Ok(true);
            }
            PollOutcome::Wrong(why) => {
                let detail = self.about(topic, id, &why);
                return Err(SourceError::Retry(reason::UPSTREAM_PROTOCOL, detail));
            }
            PollOutcome::Doubtful(shown) => {
                return self.judge(cx, topic, saved, (&known, shown), is_acked);
            }
        }
        Ok(false)
    }

    /// Leaves a log whose successor the ledger has seen, once all that was read `is_acked`. Returns
    /// whether it has.
    fn leave_log(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        (topic, id): (usize, u32),
        is_acked: bool,
    ) -> Result<bool, SourceError> {
        if is_acked {
            let detail = self.about(topic, id, "it has another log than the one that was read");
            self.end_log(cx, saved, (topic, id), LossCause::Rewritten, detail)?;
        } else {
            self.await_acks(cx.now.mono, topic, id);
        }
        Ok(is_acked)
    }

    /// Handles a log that has no message at the `missing` offsets, which reach up to its end. If
    /// the next lookup shows an emptied log, the ledger counts the messages.
    fn handle_vanished(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        missing: Range<u64>,
    ) {
        let Range { start, end } = missing;
        self.look_up_now(cx.now.mono, topic);
        if self.topics[topic].rows.get(id as usize).is_none_or(|row| row.start() != end) {
            let why = format!("the log ends at {end}, but has no message from {start} on");
            report(cx, (POSSIBLE_GAP, 1), self.about(topic, id, &why));
        }
    }

    /// Moves the cursor over the offsets that a log with this `end` has no messages at.
    fn skip(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        saved: &mut TopicPosition,
        outcome: PollOutcome,
        end: u64,
    ) -> Result<(), SourceError> {
        let name = &self.plan.topics[topic].upstream;
        let subject = format!("{name} partition {id}");
        let next = saved.cursor(id).next;
        let ledgers = &mut self.topics[topic].ledgers;
        match outcome {
            PollOutcome::Begins(start) => ledgers.begin_at(cx, (name, saved), id, start),
            PollOutcome::Hole(to) => {
                cx.warn(format!("{subject}: {}", describe_hole(next, to)));
                let step = ledgers.get(saved, id).pass(to, Passing::Hole, cx.now.mono);
                saved.pass(id, &step, Basis::Reached);
            }
            PollOutcome::Expired(start) => {
                let has_had_ending = ledgers.has_had_ending;
                let log = (&*subject, ledgers.get(saved, id));
                let (step, basis) =
                    apply_on_offset_expired(&self.plan, cx, log, next, start..end, has_had_ending)?;
                saved.pass(id, &step, basis);
            }
            _ => {}
        }
        Ok(())
    }

    /// Repeats a poll a little later, when the messages before it may have been acked.
    fn await_acks(&mut self, now: Millis, topic: usize, id: u32) {
        let pause = self.plan.poll_interval;
        self.partition(topic, id).doubt_start();
        self.partition(topic, id).schedule.back_off_until(now + pause);
    }

    /// Shows a reply to the partition's judge, and returns whether the cursor has changed.
    fn judge(
        &mut self,
        cx: &mut SourceCtx<'_>,
        topic: usize,
        saved: &mut TopicPosition,
        (known, shown): (&KnownLog, ShownLog),
        is_acked: bool,
    ) -> Result<bool, SourceError> {
        let id = known.partition;
        let now = cx.now.mono;
        let by = self.nodes.observer(&self.plan, topic);
        let reader = &mut self.topics[topic].partitions[id as usize];
        let has_differed = shown.first.is_some() && !reader.is_probing();
        let verdict = reader.judge(known, &Observation::Poll(shown), &by, now);
        if let Some(Ending::Rewritten(_)) = verdict.likely_ending() {
            self.topics[topic].ledgers.get(saved, id).observe_other_log(shown.end);
        } else if verdict.awaits_comparison() {
            self.request_comparison(cx, topic, id);
        }
        match verdict {
            Verdict::Continue | Verdict::Ended(_) if !is_acked => self.wait(now, topic, id),
            // This node has kept what the others have trimmed, so its message becomes the anchor.
            Verdict::Continue if has_differed => {
                saved.set_witness(id, PartitionCursor::reached(0));
                return Ok(true);
            }
            Verdict::Doubted(doubt) if doubt.probe() == Some(Probe::Lookup) => {
                self.look_up_now(now, topic)
            }
            Verdict::Continue | Verdict::Doubted(_) => self.wait(now, topic, id),
            Verdict::Ended(ending) => {
                let detail = self.about(topic, id, &ending.describe(known, &shown));
                self.end_log(cx, saved, (topic, id), ending.into(), detail)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Handles the verdict that a partition has another log, and moves its cursor to that one.
    pub(super) fn end_log(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        (topic, id): (usize, u32),
        cause: LossCause,
        detail: String,
    ) -> Result<(), SourceError> {
        let name = &self.plan.topics[topic].upstream;
        let UpstreamTopic { partitions, ledgers, rows, .. } = &mut self.topics[topic];
        partitions.get_mut(id as usize).map(std::mem::take);
        self.nodes.handle_ending();
        let by = self.nodes.observer(&self.plan, topic);
        let unread = ledgers.close(cx, (name, saved), Some(id), cause);
        // At offset 0 no policy applies, because the next log is read from the same offset.
        if saved.cursor(id).next > 0 {
            let problem = problem_in(name, Some(id), reason::ROUTED_HISTORY_LOST, detail);
            apply_on_history_changed(&self.plan, cx, problem, unread)
                .inspect_err(|_| ledgers.report_heads(cx, &by, rows))?;
        }
        ledgers.end_reading(Some(id), cx.now.mono);
        saved.restart(id, Basis::Reached);
        self.look_up_now(cx.now.mono, topic);
        Ok(())
    }

    /// Schedules a lookup of the topic before its next poll.
    fn look_up_now(&mut self, now: Millis, topic: usize) {
        self.topics[topic].lookup_at = self.topics[topic].lookup_at.min(now);
    }

    /// Returns whether a reply must be dropped, because its node may have missed a purge. Nothing
    /// else ties the first messages of a partition to its present log.
    fn waits_for_majority(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        is_first: bool,
    ) -> bool {
        let has_left_node = std::mem::take(&mut self.partition(topic, id).has_left_node);
        let is_doubted = is_first && self.nodes.doubts_first_messages(&self.plan, topic);
        if is_doubted && self.nodes.may_have_reached_ended_log() {
            self.request_comparison(cx, topic, id);
        }
        if is_doubted {
            self.wait(cx.now.mono, topic, id);
        }
        is_doubted || (is_first && has_left_node)
    }

    /// Requests an early comparison of the nodes, which includes the starts of this partition.
    pub(super) fn request_comparison(&self, cx: &mut SourceCtx<'_>, topic: usize, partition: u32) {
        let cluster = self.plan.from.key.clone();
        cx.request(Action::CompareStarts { cluster, topic: self.name(topic).clone(), partition });
    }

    /// Delays the partition's next poll if this one was answered from a deleted topic, and returns
    /// whether it did.
    ///
    /// In a cluster the wait ends after `reset_grace`, because the suspicion may be false there. A
    /// node without a replica can report the partition as empty for ever, and clock skew can make
    /// its messages seem older than the partition.
    fn waits_for_removal(
        &mut self,
        cx: &mut SourceCtx<'_>,
        (topic, id): (usize, u32),
        cursor: PartitionCursor,
        polled: &Polled,
    ) -> bool {
        // Once a message has been read, each poll checks by itself that the log is still the same.
        let row = self.topics[topic].rows.get(id as usize).filter(|_| !cursor.has_message());
        if !row.is_some_and(|row| is_from_deleted_topic(polled, row)) {
            self.partition(topic, id).deleted_topic_seen_since = None;
            return false;
        }
        let now = cx.now.mono;
        let since = *self.partition(topic, id).deleted_topic_seen_since.get_or_insert(now);
        if now.since(since) < self.plan.reset_grace || !self.nodes.may_lag() {
            self.wait(now, topic, id);
            return true;
        }
        if polled.count > 0 {
            let why = "messages that are older than the partition are read after reset_grace; \
                       they belong to a deleted topic unless the clocks of the nodes differ";
            cx.warn(self.about(topic, id, why));
        }
        false
    }

    /// Delays a partition whose log is in doubt. The topic is looked up first, because it may have
    /// been replaced.
    pub(super) fn wait(&mut self, now: Millis, topic: usize, id: u32) {
        let pause = self.plan.retry_interval;
        self.topics[topic].lookup_at = self.topics[topic].lookup_at.min(now + pause);
        let partition = self.partition(topic, id);
        partition.schedule.back_off_until(now + pause);
        partition.short_since.get_or_insert(now);
    }

    /// Schedules a partition's next poll after a reply that has shown the end of its log.
    fn schedule_poll(&mut self, now: Millis, topic: usize, id: u32, shown: ShownEnd) {
        let interval = self.plan.poll_interval;
        // An Iggy 0.10 node without a replica shows the partition as empty, also to the watcher.
        let row = self.topics[topic].rows.get(id as usize);
        let is_hidden = shown.cursor > 0 && row.is_some_and(|row| row.end() == 0);
        let turns = if is_hidden { 1 } else { self.partition_count.max(MIN_IDLE_INTERVALS) };
        let longest = MAX_IDLE_PAUSE.max(MIN_IDLE_POLL_SPACING * turns as u32);
        let idle_pause = interval.saturating_mul(turns as u32).min(longest).max(interval);
        let round_trip = self.long_round_trip;
        self.partition(topic, id).schedule.handle_end(now, shown, round_trip, idle_pause);
    }
}
