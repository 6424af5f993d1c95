//! The reading half of the copy phase. It polls upstream while earlier messages are still being
//! sent, as far as the feed's buffers allow, and queues the records for [`super::send`].

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use super::bad_record::BadRecordCause;
use super::bottleneck::FeedWaitCause;
use super::gap::{GapDetector, JumpFinding};
use super::later_tie::{AnchorSize, AwaitedProof, LaterTie};
use super::poll_size::{
    count_toward_rate_limit, has_read_enough, rate_limited_message_count, target_poll_bytes,
};
use super::probe::{
    self, LogProbe, ProbeOutcome, handle_contradiction, message_below_start, offset_below_start,
    shown_message,
};
use super::read_ahead::{ReadAhead, parallel_polls};
use super::send::is_making_progress;
use super::unreadable::UnreadableRecordCheck;
use crate::config::budget::{FEED_SHARE, OVERSIZE_PERMIT_BYTES, USUAL_BATCH};
use crate::fanout::dispatch::Writer;
use crate::fanout::send_size;
use crate::iggy_client::event::Failure;
use crate::iggy_wire::{PollFrom, Polled, Run, ServerError, TopicInfo, Verify};
use crate::ingest::iggy::anchor::Tie;
use crate::ingest::iggy::fingerprint::fingerprint;
use crate::ingest::iggy::ledger::{LossCause, Passing};
use crate::ingest::iggy::log_identity::KnownLog;
use crate::ingest::iggy::log_identity::ShownLog;
use crate::ingest::iggy::reader::{Outcome, PollRequest, Reader};
use crate::shard::mirror::buffers::FeedBuffers;
use crate::shard::mirror::history::shown_log;
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, describe_failure, fail,
};
use crate::shard::mirror::rtt::RttEstimator;
use crate::shard::mirror::upstream::Upstream;
use crate::shard::pipeline::buffer_wait::{BufferWait, WantedPoll};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::paths::PathId;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::bottleneck::LONG_PATH;
use crate::status::reason;
use crate::time::UnixMicros;

/// The pause between polls while upstream's log is shorter than it was, as when the server is
/// starting.
const SHORT_LOG_POLL_PAUSE: Duration = Duration::from_millis(250);

/// The bytes of a poll and of its reply, without any message.
const EMPTY_POLL_BYTES: u64 = 600;
/// A poll that reads the last message again asks for at least this many new ones, even if pacing
/// allows fewer, so that the repeated message is a small part of the reply. This minimum never
/// exceeds [`send_size::LEAST`] bytes.
const MIN_NEW_MESSAGES_WITH_REREAD: u64 = 8;

/// From a distant upstream, the second poll of a backlog may already ask for this many bytes.
/// Growing in small steps would cost a round trip for each step.
const DISTANT_POLL_START_BYTES: u64 = 256 << 10;

/// The limits that pacing sets for one poll.
#[derive(Clone, Copy, Debug)]
struct PollPacingLimits {
    path: PathId,
    /// The bytes that one request may have on this path.
    max_request_bytes: u64,
    /// The largest number of new messages to ask for.
    max_new_messages: u64,
}

#[derive(Debug, Default)]
pub(crate) struct FeedPoller {
    /// The feed's wait for buffer memory, if its latest turn ended in one.
    pub buffer_wait: BufferWait,
    pub read_ahead: ReadAhead,
    gap_detector: GapDetector,
    /// Whether a lookup of the upstream topic or of the cluster's nodes is in flight.
    pub is_lookup_in_flight: bool,
    pub later_tie: LaterTie,
    /// Whether the feed asks upstream nothing until its queue has been acked.
    awaits_acks: bool,
    unreadable_record: UnreadableRecordCheck,
    /// Whether the next message is too large for the shard's buffers, so that the feed needs the
    /// oversize permit.
    needs_oversize_permit: bool,
    probe: LogProbe,
    /// The bytes of the latest reply, which predict those of the next if no backlog is known.
    latest_reply_bytes: u64,
}

impl FeedPoller {
    /// Forgets the lookup and the queries in flight, whose replies will not be used.
    pub fn forget_queries(&mut self) {
        self.is_lookup_in_flight = false;
        self.probe.forget_request();
        self.gap_detector.set_unexplained_jump(None);
    }

    /// Resets the poller when the feed leaves the copy phase.
    pub fn stop(&mut self) {
        self.forget_queries();
        self.gap_detector.forget_gap();
        self.read_ahead.stop();
        self.later_tie.stop();
        self.probe = LogProbe::default();
    }

    /// Prepares the poller when the feed enters the copy phase at `position`.
    pub fn start(&mut self, position: u64) {
        self.needs_oversize_permit = false;
        self.unreadable_record.start(position);
    }

    /// Names the memory that the feed is waiting for, if any, for the status detail.
    pub fn awaited_memory_name(&self) -> Option<&'static str> {
        if self.buffer_wait.has_no_room_to_poll() {
            return Some("room in max_buffered_bytes");
        }
        self.needs_oversize_permit.then_some("the buffer for large messages")
    }

    /// What limits the feed's speed at this moment. Returns `None` if it has no backlog, is
    /// throttled, or has a fault.
    pub fn wait_cause(&self, parts: &MirrorFeedComponents) -> Option<FeedWaitCause> {
        let MirrorFeedComponents { upstream, destination, checkpoint, health, .. } = parts;
        let reader = upstream.reader();
        let backlog = reader.reported_end().saturating_sub(checkpoint.position());
        let has_backlog = backlog.saturating_mul(reader.message_size()) > send_size::LEAST;
        let is_free = health.has_reason(reason::RUNNING) && !upstream.is_throttled();
        let lacks_memory = self.awaited_memory_name().is_some() || self.read_ahead.lacks_memory;
        (has_backlog && is_free).then(|| match destination.writer().waiting() {
            1.. => FeedWaitCause::Ack,
            0 if lacks_memory => FeedWaitCause::Memory,
            0 if self.read_ahead.is_disabled_by_conn_limit() => FeedWaitCause::SoleConnection,
            0 => FeedWaitCause::Reply,
        })
    }

    pub fn forget_bad_record(&mut self) {
        self.unreadable_record = UnreadableRecordCheck::default();
    }

    /// Sends the next upstream request, if one is due. Anything unexplained, such as a jump in the
    /// offsets, is investigated before more messages are read.
    pub fn turn(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
        if self.gap_detector.skip_when_acked(parts, ctx) {
            parts.seek_reader_to_position(None);
            return Break(FeedTransition::SaveBeforeSend);
        }
        let may_read_ahead = self.may_read_ahead(parts);
        if !may_read_ahead {
            self.read_ahead.clear(&mut parts.buffers, ctx);
        }
        let is_up = ctx.conns.is_up(parts.upstream.conn());
        match self.later_tie.awaited().filter(|_| is_up) {
            Some(AwaitedProof::Lookup) => self.look_up_topic(parts, ctx),
            Some(AwaitedProof::Anchor) => {
                let witness = parts.upstream.history().known_log(&parts.checkpoint).witness;
                let from = witness.message.map_or(0, |message| message.offset);
                self.probe.send(parts, ctx, PollFrom::Offset(from));
                return Continue(());
            }
            None => {}
        }
        self.awaits_acks &= !parts.destination.writer().is_empty();
        if !is_up || self.awaits_acks || self.gap_detector.has_offsets_to_skip() {
            return Continue(());
        }
        if self.gap_detector.has_unexplained_jump() {
            // The query waits for a lookup in flight, because the topic may have been replaced.
            let cursor = parts.upstream.reader().cursor();
            if !self.is_lookup_in_flight
                && let Some(query) = self.gap_detector.next_query(cursor, &mut parts.buffers, ctx)
            {
                parts.send_query(ctx, query);
            }
        } else if !parts.upstream.is_topic_verified() {
            self.look_up_topic(parts, ctx);
        } else if self.probe.wants_first_message() {
            self.probe.send(parts, ctx, PollFrom::First);
        } else if let Some((offset, detail)) = self.unreadable_record.corrupt_record() {
            if parts.destination.writer().is_empty() {
                ctx.request_turn_at(Some(ctx.now.mono));
                let cause = BadRecordCause::Corrupt;
                return parts.bad_records.reject_message(&parts.checkpoint, offset, cause, detail);
            }
        } else if let Some(to) = parts.upstream.end_of_gap_at_cursor() {
            if parts.destination.writer().is_empty() {
                let step = parts.copy().pass(ctx, to, Passing::Recorded);
                parts.checkpoint.move_past_recorded_gap(ctx, step);
                parts.seek_reader_to_position(None);
                ctx.request_turn_at(Some(ctx.now.mono));
            }
        } else {
            self.read(parts, ctx, may_read_ahead);
        }
        Continue(())
    }

    /// Queues what has been read ahead, and requests more messages.
    fn read(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>, may_read_ahead: bool) {
        while !has_read_enough(parts)
            && let Some(run) =
                self.read_ahead.take_next_run(parts.upstream.reader_mut(), &mut parts.buffers, ctx)
        {
            let run = parts.upstream.accept(&parts.checkpoint, ctx, run);
            parts.queue_for_sending(ctx.now.mono, run);
            if parts.handle_primary_reply(parts.upstream.conn()) {
                parts.set_status(ctx, reason::RUNNING, "");
            }
            ctx.request_turn_at(Some(ctx.now.mono));
        }
        let reads_ahead = may_read_ahead
            && is_making_progress(parts, ctx.now.mono)
            && self.read_ahead.request_ranges(parts, ctx);
        let cursor = parts.upstream.reader().cursor();
        let is_covered = self.read_ahead.first_range_offset().is_some_and(|at| at <= cursor);
        if !has_read_enough(parts) && !is_covered {
            self.poll(parts, ctx, reads_ahead);
        }
    }

    pub fn is_probing(&self) -> bool {
        self.probe.is_in_flight()
    }

    pub fn handle_probe_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow {
        match self.probe.handle_reply(parts, ctx, polled)? {
            Some(ProbeOutcome::SameLog) => self.later_tie.handle_anchor(),
            Some(_) => self.later_tie.restart_proof(),
            None => {}
        }
        Continue(())
    }

    /// Puts off the verdict on a log that seems to have ended, if messages that were read from it
    /// can still be sent. They would otherwise be dropped and counted as lost.
    fn sends_queue_first(&mut self, writer: &Writer) -> bool {
        self.awaits_acks = !writer.is_empty() && !self.later_tie.holds_records();
        self.awaits_acks
    }

    /// Whether reading ahead is safe. The last message read must be known, so that a read-ahead
    /// reply can be checked against it.
    fn may_read_ahead(&self, parts: &MirrorFeedComponents) -> bool {
        parts.upstream.reader().last_read().is_some() && self.is_undisturbed(parts)
    }

    /// Whether no gap, bad record, oversize message, rate limit or outage needs attention.
    fn is_undisturbed(&self, parts: &MirrorFeedComponents) -> bool {
        let MirrorFeedComponents { upstream, destination, bad_records, buffers, .. } = parts;
        let is_plain = !self.unreadable_record.is_active()
            && !bad_records.has_pending_skip()
            && upstream.next_recorded_gap().is_none();
        let is_large = self.needs_oversize_permit || buffers.holds_or_awaits_permit();
        let is_known =
            upstream.is_topic_verified() && upstream.reader().not_ready_since().is_none();
        is_plain && is_known && !is_large && !upstream.is_throttled() && !destination.is_in_outage()
    }

    /// Whether a jump in the offsets is being explained or skipped.
    pub fn is_at_gap(&self) -> bool {
        self.gap_detector.has_unexplained_jump() || self.gap_detector.has_offsets_to_skip()
    }

    /// Queues the messages that a long poll has brought. If anything is unusual or memory is short,
    /// they are dropped, and an ordinary poll reads them again.
    pub fn take_long_poll_messages(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
        let Some(polled) = parts.upstream.long_poll_messages.take() else { return };
        if !self.is_undisturbed(parts) || self.is_at_gap() || has_read_enough(parts) {
            return;
        }
        // The index of the records takes up to a twelfth of their size.
        let bytes = polled.body_len();
        let is_progressing = is_making_progress(parts, ctx.now.mono);
        let reservation = &mut parts.buffers.poll_reservation;
        if !ctx.budget.reserve(reservation, bytes + bytes / 12, is_progressing) {
            return;
        }
        match parts.upstream.reader_mut().accept_long_poll_reply(polled) {
            Some(run) => self.queue_run(parts, ctx, run, bytes),
            None => ctx.budget.arrived(reservation, 0, 0),
        }
    }

    /// Passes the new records of a reply of `bytes` to the writer, and charges the feed for them.
    fn queue_run(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        run: Run,
        bytes: u64,
    ) {
        let held = (bytes + run.index_memory_bytes())
            .min(parts.buffers.poll_reservation.pending_poll_bytes().max(bytes));
        ctx.budget.arrived(&mut parts.buffers.poll_reservation, held, run.next_offset());
        self.unreadable_record.handle_read(run.next_offset());
        let run = parts.upstream.accept(&parts.checkpoint, ctx, run);
        parts.queue_for_sending(ctx.now.mono, run);
        self.report_running(parts, ctx);
    }

    /// Each new connection looks up the nodes and then the topic before its first poll.
    fn look_up_topic(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
        if !std::mem::replace(&mut self.is_lookup_in_flight, true)
            && !parts.request_roster(ctx, RequestPurpose::UpstreamRoster)
        {
            parts.look_up_topic(ctx, RequestPurpose::Identity);
            self.later_tie.handle_lookup_sent();
        }
    }

    /// Sizes the next poll, reserves memory for its reply and sends it, unless something makes the
    /// feed wait. While the feed `reads_ahead`, the poll shares the pacing budget with its ranges.
    fn poll(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>, reads_ahead: bool) {
        let now = ctx.now.mono;
        if self.needs_oversize_permit && !parts.buffers.has_oversize_permit() {
            return parts.request_permit_when_idle(ctx);
        }
        let is_progressing = is_making_progress(parts, now);
        let is_outage = parts.destination.is_in_outage();
        // During an outage at the destination, read only one message. That is enough to test
        // whether sends work again.
        let room = if is_outage {
            0
        } else {
            ctx.budget.available(&parts.buffers.poll_reservation, is_progressing)
        };
        let range_size = self.read_ahead.own_poll_bytes(parts, ctx);
        let size = range_size.unwrap_or_else(|| target_poll_bytes(parts));
        let (count, bytes) = parts.upstream.reader().size_poll_to_whole_records(size);
        // Reserve more than a small poll expects, so that a rare large message fits the reply.
        let most = u64::from(parts.config.plan.max_batch_bytes).min(room / 2);
        let usual = bytes.max(range_size.unwrap_or(USUAL_BATCH.into()));
        let target = usual.max(2 * parts.upstream.reader().dropped_reply().bytes).min(most);
        let Some(mut poll) = plan_poll(&mut parts.upstream, &parts.rtt, ctx, target) else {
            return ctx.request_turn_at(Some(parts.upstream.reader().next_at()));
        };
        self.trim_poll_to_readable_range(&parts.upstream, &mut poll);
        let Some(paced) = self.pacing_limits_for_poll(parts, ctx, poll, reads_ahead) else {
            return;
        };
        let count = count.min(paced.max_new_messages);
        let Some(count) =
            rate_limited_message_count(&mut parts.upstream, &parts.buffers, ctx, poll, count)
        else {
            return;
        };
        let wanted = WantedPoll {
            feed: parts.config.id,
            source: &parts.config.plan.key,
            conns: [parts.upstream.conn(), parts.destination.conn()],
            backlog_bytes: parts.upstream.reader().appetite(),
            target_bytes: size,
            available_bytes: most,
        };
        if parts.buffers.has_oversize_permit() {
            poll.count = 1;
            poll.reserve = OVERSIZE_PERMIT_BYTES;
        } else if poll.count <= 2 && poll.reserve > ctx.budget.ceiling() / 2 {
            self.needs_oversize_permit = true;
            return parts.request_permit_when_idle(ctx);
        } else {
            // A large message that has no room yet must not join the feeds that wait for a
            // full-sized poll, or it would lose its place in the budget's own queue for memory.
            let may_wait = is_progressing && !is_outage && poll.reserve <= room.max(FEED_SHARE);
            if may_wait && self.buffer_wait.should_wait_for_large_poll(ctx, wanted) {
                return;
            }
            if !self.reserve_or_wait(&mut parts.buffers, ctx, poll.reserve, is_progressing) {
                // Slow feeds may hold the buffers for minutes, so a large message that has waited
                // long also requests the oversize permit, and uses whichever comes first.
                if is_progressing
                    && self.buffer_wait.record_no_room(now)
                    && poll.reserve > FEED_SHARE
                {
                    parts.request_permit_when_idle(ctx);
                }
                return;
            }
        }
        self.send_poll(parts, ctx, poll, PollPacingLimits { max_new_messages: count, ..paced });
    }

    /// Reserves `bytes` of memory for the reply to a poll. Returns false if the feed has to wait.
    fn reserve_or_wait(
        &mut self,
        buffers: &mut FeedBuffers,
        ctx: &mut Ctx<'_>,
        bytes: u64,
        is_progressing: bool,
    ) -> bool {
        if ctx.budget.reserve(&mut buffers.poll_reservation, bytes, is_progressing) {
            buffers.withdraw_permit_request();
            return true;
        }
        // Drop the ranges that were read ahead, because they may hold the memory that this poll
        // needs.
        self.read_ahead.clear(buffers, ctx);
        // A feed whose sends are not being acked does not queue for memory. Its next ack frees
        // some, and gives the feed another turn.
        if is_progressing {
            ctx.budget.enqueue_for_memory(&buffers.poll_reservation, bytes);
        }
        false
    }

    /// Returns how many messages pacing allows this poll to ask for. Returns `None` if the feed
    /// has to wait, because too many bytes from upstream are in flight already.
    fn pacing_limits_for_poll(
        &self,
        parts: &MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        poll: PollRequest,
        reads_ahead: bool,
    ) -> Option<PollPacingLimits> {
        let reader = parts.upstream.reader();
        let path = parts.path_for(ctx, RequestPurpose::Poll);
        let side_by_side = if reads_ahead { parallel_polls(parts, ctx) } else { 1 };
        let paths = &mut ctx.conns.paced_paths;
        // A feed that waits for memory has passed this check before. It would lose its place in the
        // queue for memory if it had to wait here again.
        let expected = self.expected_bytes(reader, poll);
        if !self.buffer_wait.was_waiting_for_memory()
            && !paths.admit_or_enqueue(path, parts.config.id, expected)
        {
            return None;
        }
        let allowance = paths.max_request_bytes(path, side_by_side);
        let least = match reader.next_tie() == Tie::Overlap {
            true => {
                (MIN_NEW_MESSAGES_WITH_REREAD * reader.likely_message_size()).min(send_size::LEAST)
            }
            false => 0,
        };
        let count =
            reader.messages_fitting_bytes(allowance.max(least), paths.is_path_saturated(path));
        Some(PollPacingLimits { path, max_request_bytes: allowance, max_new_messages: count })
    }

    /// Estimates the bytes that a poll and its reply will put on the path.
    fn expected_bytes(&self, reader: &Reader, poll: PollRequest) -> u64 {
        let message = reader.likely_message_size();
        let backlog = (reader.end() - reader.cursor()).saturating_mul(message);
        let asked = u64::from(poll.count).saturating_mul(message).min(poll.reserve);
        asked.min(backlog.max(self.latest_reply_bytes)) + EMPTY_POLL_BYTES
    }

    fn send_poll(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        poll: PollRequest,
        paced: PollPacingLimits,
    ) {
        let now = ctx.now.mono;
        // Now and then a poll asks for only one message, to measure the network delay. While the
        // link is fully used, pacing decides the size anyway, so such a poll would only waste
        // bandwidth.
        let is_probe = parts.rtt.poll_size.wants_probe()
            && !ctx.conns.paced_paths.is_path_saturated(paced.path);
        parts.rtt.poll_measures_delay = is_probe;
        let most = if is_probe { 1 } else { paced.max_new_messages };
        let poll = parts.upstream.reader().limit_poll_count(poll, most);
        let is_tied = parts.upstream.reader().next_tie() != Tie::Later;
        self.later_tie.handle_poll_sent(is_tied);
        let since = parts.upstream.reader_mut().poll_sent_at(now, poll);
        if parts.upstream.is_throttled() {
            parts.upstream.throttle.handle_poll();
        }
        let expected = self.expected_bytes(parts.upstream.reader(), poll);
        let PollRequest { mut from, count, reserve } = poll;
        if let Some(offset) = offset_below_start(&parts.upstream) {
            from = PollFrom::Offset(offset);
        }
        match since {
            Some(time) => parts.poll_since(ctx, time, count, reserve),
            None => {
                let query = PartitionQuery::new(RequestPurpose::Poll, from, count);
                parts.poll_with_limit(ctx, query, reserve);
            }
        }
        parts.begin_paced_transfer(ctx, paced.path, expected, paced.max_request_bytes);
        if !is_tied && parts.upstream.reader().has_known_backlog() {
            // The lookup that the reply will need travels behind the poll, to save a round trip.
            self.look_up_topic(parts, ctx);
        }
    }

    /// Shortens `poll` so that it ends before an unreadable record, a recorded gap, or the first
    /// range that is being read ahead.
    fn trim_poll_to_readable_range(&mut self, upstream: &Upstream, poll: &mut PollRequest) {
        let PollFrom::Offset(from) = poll.from else { return };
        let mut end_before = |offset: u64| {
            let most = offset.saturating_sub(from).max(1);
            poll.count = poll.count.min(u32::try_from(most).unwrap_or(u32::MAX));
        };
        self.unreadable_record.limit_poll(from).into_iter().for_each(&mut end_before);
        if let Some(gap) = upstream.next_recorded_gap() {
            end_before(gap.start);
        }
        self.read_ahead.first_range_offset().into_iter().for_each(end_before);
    }

    /// Checks that a lookup shows the upstream topic that the position belongs to.
    pub fn handle_topic_lookup(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        info: Option<&TopicInfo>,
    ) -> Flow {
        self.is_lookup_in_flight = false;
        parts.upstream.require_topic_lookup();
        let is_same = parts.upstream.history().ledger().is_read_log(info);
        if !is_same && self.sends_queue_first(parts.destination.writer()) {
            return Continue(());
        }
        parts.upstream.history_mut().check_lookup(&mut parts.checkpoint, ctx, info)?;
        parts.upstream.mark_topic_verified();
        let known = parts.upstream.history().known_log(&parts.checkpoint);
        let first = parts.destination.writer().first_queued_message();
        let head = first.as_ref().map(|first| (first.offset, fingerprint(first)));
        if let Some(head) = head.filter(|head| self.holds_witness(&known, head.0))
            && probe::judge(parts, ctx, &known, shown_message((head.0, (head.1, UnixMicros(0)))))?
                != ProbeOutcome::SameLog
        {
            return Continue(());
        }
        let anchor = AnchorSize::of(&known, &parts.checkpoint, &parts.buffers);
        self.later_tie.handle_same_topic(anchor, head.map(|(_, message)| message))?;
        if parts.upstream.reader().not_ready_since().is_none() {
            parts.set_status(ctx, reason::RUNNING, "");
        }
        Continue(())
    }

    /// Whether the held records begin at the witness, and a lookup has followed their poll.
    fn holds_witness(&self, known: &KnownLog, first_offset: u64) -> bool {
        self.later_tie.holds_records()
            && !self.later_tie.is_lookup_too_early()
            && known.witness.message.is_some_and(|message| message.offset == first_offset)
    }

    /// Handles the reply to a query that explains a jump in the offsets.
    pub fn handle_jump_query_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow {
        let MirrorFeedComponents { upstream, checkpoint, buffers, .. } = parts;
        let had_jump = self.gap_detector.has_unexplained_jump();
        let finding = self.gap_detector.handle_reply(upstream, checkpoint, polled, ctx.now.mono);
        if had_jump && !self.gap_detector.has_unexplained_jump() {
            buffers.release_permit(ctx);
            self.needs_oversize_permit = false;
        }
        match finding {
            JumpFinding::None => {}
            JumpFinding::LacksLastMessage(shown) => handle_contradiction(parts, ctx, shown)?,
            JumpFinding::Contradiction(detail) => parts.reject_reply(ctx, detail),
            JumpFinding::BeginsAt(start) => self.handle_log_start(parts, ctx, start, polled)?,
        }
        Continue(())
    }

    /// Handles a log that has no message below the cursor. It begins at `start`, and `first` has
    /// its first message.
    fn handle_log_start(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        start: u64,
        first: &Polled,
    ) -> Flow {
        let known = probe::log_read(parts);
        let shown = shown_log(0, known.end, first, &first.scan(Verify::Full).unwrap_or_default());
        if probe::judge(parts, ctx, &known, shown)? != ProbeOutcome::SameLog {
            return Continue(());
        }
        if let Some((reason, detail)) = parts.upstream.history().doubt_start(ctx, &known, start) {
            parts.set_status(ctx, reason, detail);
            parts.upstream.reader_mut().sleep_until(ctx.now.mono + SHORT_LOG_POLL_PAUSE);
            return Continue(());
        }
        let MirrorFeedComponents { config, upstream, checkpoint, .. } = parts;
        if start == upstream.reader().cursor() {
            // Only the anchor is gone, so the copy goes on without one.
            if start == checkpoint.position() {
                upstream.history_mut().ledger_at(checkpoint).observe_start(start, ctx.now.mono);
            }
            upstream.forget_anchor();
            return Continue(());
        }
        upstream.history_mut().adopt_witness(checkpoint, shown.first);
        self.gap_detector.handle_expired_offsets(config, upstream, checkpoint, ctx, start)
    }

    /// Handles the reply to a poll. New records go to the writer's queue.
    pub fn handle_poll(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        polled: Polled,
    ) -> Flow {
        let bytes = polled.body_len();
        parts.rtt.handle_poll(bytes);
        self.latest_reply_bytes = bytes;
        let below_start = message_below_start(&parts.upstream, &polled);
        let end = polled.current_offset.saturating_add(1);
        let outcome = show_reply_to_reader(parts, ctx, polled, below_start.is_some());
        let has_records = matches!(outcome, Outcome::Records(_));
        if !has_records {
            ctx.budget.arrived(&mut parts.buffers.poll_reservation, 0, 0);
        }
        let has_more = parts.upstream.reader().reported_end() > parts.upstream.reader().cursor();
        count_toward_rate_limit(&mut parts.upstream, ctx, bytes, has_records || has_more);
        let keeps_permit =
            matches!((&outcome, has_more), (Outcome::Idle, true) | (Outcome::Jump { .. }, _));
        if parts.buffers.has_oversize_permit() && !keeps_permit {
            self.needs_oversize_permit = false;
            if !has_records {
                parts.buffers.release_permit(ctx);
            }
        }
        match outcome {
            Outcome::Records(run) => {
                self.later_tie.handle_records();
                self.queue_run(parts, ctx, *run, bytes);
            }
            // Only the message that was read before has arrived, although upstream reports later
            // ones. Keep the status that reports this problem.
            Outcome::Idle if parts.upstream.reader().not_ready_since().is_some() => {}
            Outcome::Idle => {
                if parts.destination.writer().is_empty() && !has_more {
                    // Nothing is left to send, so earlier failures no longer matter.
                    parts.destination.handle_caught_up();
                    parts.health.clear_failures();
                }
                self.report_running(parts, ctx);
            }
            Outcome::NotReady(detail) => self.handle_not_ready(parts, ctx, detail)?,
            Outcome::Jump { found } => self.gap_detector.set_unexplained_jump(Some(found)),
            Outcome::Wrong(detail) => parts.reject_reply(ctx, detail),
            Outcome::OtherHistory(_) if self.sends_queue_first(parts.destination.writer()) => {}
            Outcome::OtherHistory(_) => {
                let shown =
                    below_start.or(parts.upstream.reader().other_message().map(shown_message));
                let shown = shown.map(|shown| ShownLog { end: end.max(shown.end), ..shown });
                shown.map_or(Continue(()), |shown| handle_contradiction(parts, ctx, shown))?
            }
            Outcome::Bad(error) => {
                let MirrorFeedComponents { upstream, checkpoint, bad_records, .. } = parts;
                let may_skip = bad_records.may_skip;
                self.unreadable_record.handle_bad_record(upstream, checkpoint, ctx, error, may_skip)
            }
        }
        Continue(())
    }

    fn report_running(&mut self, parts: &mut MirrorFeedComponents, ctx: &Ctx<'_>) {
        if !self.later_tie.holds_records() {
            parts.upstream.history_mut().handle_same_log();
            self.probe.handle_same_log();
        }
        parts.backoff.reset();
        parts.set_status(ctx, reason::RUNNING, "");
    }

    /// Handles a log that is shorter than before or withholds messages. The server may be starting.
    fn handle_not_ready(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        detail: String,
    ) -> Flow {
        let now = ctx.now.mono;
        let since = parts.upstream.reader().not_ready_since().unwrap_or(now);
        let end = parts.upstream.reader().reported_end();
        if end < parts.upstream.reader().cursor() {
            if !self.sends_queue_first(parts.destination.writer()) {
                self.probe.handle_short_log(parts, ctx)?;
            }
        } else if now.since(since) >= parts.config.plan.reset_grace {
            // Retention or a crash may have removed the messages. A query for the start of the log
            // will show which.
            self.gap_detector.set_unexplained_jump(Some(end));
            return Continue(());
        }
        let (reason, detail) = parts.upstream.history().node().describe_doubt(ctx, since, detail);
        if !parts.health.has_reason(reason) {
            parts.checkpoint.record_error(detail.clone());
        }
        parts.set_status(ctx, reason, detail);
        parts.upstream.reader_mut().sleep_until(now + SHORT_LOG_POLL_PAUSE);
        parts.upstream.require_topic_lookup();
        Continue(())
    }

    /// Handles a failed poll, lookup or query. A later turn repeats it, on a new connection if the
    /// failure has ended this one.
    pub fn handle_failure(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        purpose: RequestPurpose,
        failure: &Failure,
    ) -> Flow {
        parts.checkpoint.record_error(describe_failure(purpose, failure));
        if purpose == RequestPurpose::Earliest && self.probe.is_in_flight() {
            if self.probe.handle_failure(failure)? {
                self.later_tie.handle_anchor();
            }
            return Continue(());
        }
        let is_poll = purpose == RequestPurpose::Poll;
        if is_poll {
            ctx.budget.arrived(&mut parts.buffers.poll_reservation, 0, 0);
            // The size of the poll may have caused the failure, so start again with small polls.
            parts.rtt.poll_size.restart();
            // The messages count towards the rate limit only when they are read again.
            parts.upstream.throttle.handle_reply(ctx.rate_limit_bucket, ctx.now.mono, 0);
        } else {
            self.forget_queries();
        }
        match failure {
            Failure::TooLarge { size } if parts.buffers.has_oversize_permit() => {
                let detail = format!(
                    "the message at upstream offset {} needs a frame of {size} bytes, at most \
                     {OVERSIZE_PERMIT_BYTES} can be buffered",
                    parts.upstream.reader().cursor()
                );
                if !is_poll {
                    return fail(reason::BAD_RECORD, detail);
                }
                let offset = parts.upstream.reader().cursor();
                let cause = BadRecordCause::TooLarge;
                parts.bad_records.reject_message(&parts.checkpoint, offset, cause, detail)?;
                return Break(FeedTransition::ResumeAgain);
            }
            Failure::TooLarge { size } if is_poll => {
                parts.upstream.reader_mut().too_large(u64::from(*size))
            }
            Failure::TooLarge { .. } => {
                self.needs_oversize_permit = true;
                parts.upstream.reader_mut().unanswered();
            }
            _ if is_poll => parts.upstream.reader_mut().unanswered(),
            _ => {}
        }
        // Let another feed use the oversize permit until the poll is repeated.
        parts.buffers.release_unused_permit(ctx, parts.upstream.reader().is_waiting());
        if let Failure::Refused(code) = *failure {
            handle_refusal(parts, ctx, purpose, code);
        }
        Continue(())
    }
}

/// Returns what the reply to a poll means. A reply that `is_below_start` belongs to another log.
fn show_reply_to_reader(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    polled: Polled,
    is_below_start: bool,
) -> Outcome {
    let asked = parts.config.partition;
    let answered = polled.partition;
    if answered == asked && parts.upstream.reader().last_read().is_none() {
        // No anchor ties this reply to the log.
        parts.upstream.history_mut().count_reply(ctx.conns, &polled, ctx.now.mono);
    }
    let cursor = parts.upstream.reader().cursor();
    // A node that lacks the first messages of a new log answers as the old log would.
    let may_lack_head = offset_below_start(&parts.upstream).is_some()
        && parts.upstream.history().balance().ending.is_some_and(LossCause::is_purge)
        && polled.first_record_offset_and_time().is_some_and(|(first, _)| first == cursor);
    let reader = parts.upstream.reader_mut();
    if answered != asked {
        Outcome::Wrong(format!(
            "polled partition {asked}, but the reply is for partition {answered}"
        ))
    } else if is_below_start {
        reader.unanswered();
        Outcome::OtherHistory(String::new())
    } else if may_lack_head {
        reader.unanswered();
        Outcome::Jump { found: cursor }
    } else {
        reader.handle_reply(ctx.now.mono, polled, ctx.reply_verification.take())
    }
}

/// Reports a request that upstream has refused, and has the topic looked up after a pause.
fn handle_refusal(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    purpose: RequestPurpose,
    code: u32,
) {
    let (reason, detail) = match code {
        ServerError::UNAUTHORIZED => {
            (reason::UNAUTHORIZED, parts.config.describe_denied_read(purpose))
        }
        _ => (reason::WAITING_UPSTREAM, format!("upstream refused with code {code}")),
    };
    // The lookup below shows whether a topic of a pattern was merely deleted.
    let is_discovered = parts.upstream.history().topic().is_discovered();
    if !(purpose == RequestPurpose::Poll && is_discovered && ServerError { code }.is_not_found()) {
        parts.set_status(ctx, reason, detail);
    }
    parts.upstream.reader_mut().sleep_until(ctx.now.mono + parts.backoff.failed(ctx.rng));
    parts.upstream.require_topic_lookup();
    if (ServerError { code }).is_unauthenticated() {
        parts.upstream.close(ctx);
    }
}

/// Plans the next poll, for a reply of about `target` bytes. Returns `None` if no poll is due.
fn plan_poll(
    upstream: &mut Upstream,
    rtt: &RttEstimator,
    ctx: &Ctx<'_>,
    target: u64,
) -> Option<PollRequest> {
    let now = ctx.now.mono;
    let limits_bytes = ctx.conns.slot(upstream.conn()).capabilities.limits_bytes;
    let distance = rtt.poll_size.delay().filter(|delay| *delay >= LONG_PATH);
    let reader = upstream.reader_mut();
    reader.server_caps_reply_bytes = limits_bytes;
    reader.set_long_round_trip(distance);
    if distance.is_some() {
        let count = DISTANT_POLL_START_BYTES / reader.likely_message_size();
        reader.raise_messages_per_poll(count);
    }
    let poll = reader.ask(now, target)?;
    if poll.reserve > ctx.budget.ceiling() {
        // With the repeated previous message, the reply would never fit, so ask for less.
        return Some(reader.ask(now, 0).unwrap_or(poll));
    }
    Some(poll)
}
