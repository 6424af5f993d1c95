//! The reading half of the copy: polls ahead of the sends, as far as the buffers allow.

use std::time::Duration;

use super::bad_record::{self, Cause};
use super::bottleneck::Awaited;
use super::gap::GapDetector;
use super::parts::{Flow, Parts, Transition, describe_failure, fail};
use super::read_ahead::{ReadAhead, range_bytes};
use super::send::is_moving;
use super::throttle::Demand;
use crate::config::budget::{FEED_SHARE, USUAL_BATCH};
use crate::fanout::send_size;
use crate::iggy_wire::run::PARTS_MOST;
use crate::iggy_wire::{PollFrom, Polled, ServerError, TopicInfo};
use crate::ingest::iggy::{Outcome, PollRequest, Reader};
use crate::sabotage::{self, Sabotage};
use crate::shard::event::Failure;
use crate::shard::pipeline::budget::LARGE_SLOT;
use crate::shard::pipeline::buffer_wait::{BufferWait, WantedPoll};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::paths::PathId;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::bottleneck::LONG_PATH;
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

/// The pause between polls of a log that returns less than it held.
const NOT_READY_PAUSE: Duration = Duration::from_millis(250);

/// The bytes of a poll and of its reply, without any message.
const EMPTY_POLL_BYTES: u64 = 600;
/// A poll that repeats a message to prove the history asks for at least this many new ones,
/// whatever its path allows, unless they exceed [`send_size::LEAST`].
const NEW_MESSAGES_PER_REPEAT: u64 = 8;

/// On a long path, the second poll of a backlog may ask for this many bytes already.
const FIRST_FAR_POLL: u64 = 256 << 10;

/// A record that could not be read.
#[derive(Debug)]
struct BadRecord {
    offset: u64,
    why: String,
    /// How often it was the next record to read.
    seen: u32,
    /// The reader's cursor when it was found.
    cursor: u64,
    /// The latest poll asked for that message and no other.
    is_alone: bool,
}

/// What the budget of the path from upstream allows a poll.
#[derive(Clone, Copy, Debug)]
struct PacedPoll {
    path: PathId,
    allowance: u64,
    /// The most new messages.
    count: u64,
}

#[derive(Debug, Default)]
pub(super) struct Poller {
    /// What the latest turn waited for.
    pub wait: BufferWait,
    pub ahead: ReadAhead,
    gaps: GapDetector,
    /// A lookup of the topic or of the nodes is in flight.
    pub is_looking_up: bool,
    /// Since when the feed has waited to look the topic up.
    asked_at: Option<Millis>,
    bad: Option<BadRecord>,
    /// The next message is larger than the shard's budget allows.
    needs_slot: bool,
    /// The cursor before which one connection has shown another message than was read there.
    mismatch_at: Option<u64>,
    /// The bytes of the latest reply, which predict those of the next if no backlog is known.
    latest_reply: u64,
}

impl Poller {
    /// No reply to an earlier lookup or query will be used.
    pub fn forget_queries(&mut self) {
        (self.is_looking_up, self.asked_at) = (false, None);
        self.gaps.set_jump(None);
    }

    /// The feed leaves the copy phase.
    pub fn stop(&mut self) {
        self.forget_queries();
        self.gaps.forget_gap();
        self.ahead.stop();
    }

    /// The feed enters the copy phase.
    pub fn start(&mut self, position: u64) {
        self.needs_slot = false;
        // The messages before a damaged record are read again and copied first.
        self.bad.take_if(|bad| bad.cursor != position);
    }

    /// What keeps the feed from polling, if it is memory.
    pub fn waits_for(&self) -> Option<&'static str> {
        if self.wait.is_starved() {
            return Some("room in max_buffered_bytes");
        }
        self.needs_slot.then_some("the buffer for large messages")
    }

    /// What the feed waits for, if it has a backlog and no limit or fault holds it.
    pub fn awaited(&self, parts: &Parts) -> Option<Awaited> {
        let Parts { reader, writer, ledger, throttle, health, .. } = parts;
        let backlog = reader.reported_end().saturating_sub(ledger.position());
        let has_backlog = backlog.saturating_mul(reader.message_size()) > send_size::LEAST;
        let is_free = health.is(reason::RUNNING) && !throttle.is_on;
        let lacks_memory = self.waits_for().is_some() || self.ahead.lacks_memory;
        (has_backlog && is_free).then(|| match writer.waiting() {
            1.. => Awaited::Ack,
            0 if lacks_memory => Awaited::Memory,
            0 if self.ahead.is_off() => Awaited::SoleConnection,
            0 => Awaited::Reply,
        })
    }

    pub fn forget_bad_record(&mut self) {
        self.bad = None;
    }

    pub fn turn(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
        self.gaps.skip_when_acked(parts, ctx)?;
        let may_read_ahead = self.may_read_ahead(parts);
        if !may_read_ahead {
            self.ahead.clear(parts, ctx);
        }
        if !ctx.conns.is_up(parts.up) || self.gaps.has_gap() {
            return Ok(());
        }
        if self.gaps.has_jump() {
            self.explain_jump(parts, ctx);
        } else if !parts.history.is_verified {
            return self.look_up_topic(parts, ctx);
        } else if let Some(bad) = self.bad.as_ref().filter(|bad| bad.seen > 1) {
            if parts.writer.is_empty() {
                let detail = format!("upstream offset {}: {}", bad.offset, bad.why);
                ctx.wake(Some(ctx.now.mono));
                return bad_record::condemn(parts, bad.offset, Cause::Corrupt, detail);
            }
        } else if let Some(to) = reached_gap(parts) {
            if parts.writer.is_empty() {
                parts.ledger.pass_gap(ctx, to);
                parts.seek(None);
                ctx.wake(Some(ctx.now.mono));
            }
        } else {
            while !has_enough(parts) && self.ahead.join(parts, ctx) {}
            let reads_ahead =
                may_read_ahead && is_moving(parts, ctx.now.mono) && self.ahead.request(parts, ctx);
            let is_covered = self.ahead.start().is_some_and(|at| at <= parts.reader.cursor());
            if !has_enough(parts) && !is_covered {
                self.poll(parts, ctx, reads_ahead);
            }
        }
        Ok(())
    }

    /// Whether the log goes on plainly from a message that a range can be compared with.
    fn may_read_ahead(&self, parts: &Parts) -> bool {
        let Parts { reader, gap_ahead, throttle, poison, bad, buffers, .. } = parts;
        let is_plain = self.bad.is_none() && !bad.has_verdict() && gap_ahead.is_none();
        let is_large = self.needs_slot || buffers.claims_slot();
        let is_known = parts.history.is_verified
            && reader.last_read().is_some()
            && reader.not_ready_since().is_none();
        is_plain && is_known && !is_large && !throttle.is_on && !poison.is_outage
    }

    /// Queries share one loan, so a lookup in flight comes first.
    fn explain_jump(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) {
        if !self.is_looking_up {
            self.gaps.query(parts, ctx);
        }
    }

    /// Each new connection looks up the nodes and then the topic before its first poll.
    fn look_up_topic(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
        let asked_at = *self.asked_at.get_or_insert(ctx.now.mono);
        if self.is_looking_up || !parts.buffers.borrow_for_lookup(ctx) {
            return Ok(());
        }
        self.is_looking_up = true;
        if parts.request_roster(ctx, Purpose::UpstreamRoster) {
            return Ok(());
        }
        let Some(lookup) = parts.look_up(ctx, Purpose::Identity, asked_at) else { return Ok(()) };
        parts.buffers.return_loan(ctx);
        // No reply will bring the next turn.
        ctx.wake(Some(ctx.now.mono));
        self.handle_topic(parts, ctx, lookup.info.as_ref())?;
        self.turn(parts, ctx)
    }

    /// While the feed `reads_ahead`, its own polls have the size of a range.
    fn poll(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, reads_ahead: bool) {
        let now = ctx.now.mono;
        if self.needs_slot && !parts.buffers.has_slot() {
            return request_slot(parts, ctx);
        }
        let (moving, is_outage) = (is_moving(parts, now), parts.poison.is_outage);
        // During an outage one message is enough to see whether it has ended.
        let room = if is_outage { 0 } else { ctx.budget.available(&parts.buffers.polls, moving) };
        let range_size = reads_ahead.then(|| range_bytes(parts));
        let size = range_size.unwrap_or_else(|| poll_size(parts));
        let (count, bytes) = parts.reader.whole_records(size);
        // Reserve more than a small poll expects, so that a rare large message fits the reply.
        let most = u64::from(parts.plan.max_batch_bytes).min(room / 2);
        let target = bytes.max(range_size.unwrap_or(USUAL_BATCH.into())).min(most);
        parts.reader.set_limits_bytes(ctx.conns.slot(parts.up).capabilities.limits_bytes);
        if parts.rtt.poll_size.delay().is_some_and(|delay| delay >= LONG_PATH) {
            parts.reader.raise_count(FIRST_FAR_POLL / parts.reader.likely_message_size());
        }
        let Some(mut poll) = parts.reader.ask(now, target) else {
            return ctx.wake(Some(parts.reader.next_at()));
        };
        if poll.reserve > ctx.budget.ceiling() {
            // Together with the message that proves the history, the reply would never fit.
            poll = parts.reader.ask(now, 0).unwrap_or(poll);
        }
        self.stop_short(parts, &mut poll);
        let Some(paced) = self.pace(parts, ctx, poll, reads_ahead) else { return };
        let Some(count) = throttled(parts, ctx, poll, count.min(paced.count)) else { return };
        let wanted = WantedPoll {
            feed: parts.id,
            source: &parts.plan.key,
            conns: [parts.up, parts.down()],
            backlog_bytes: parts.reader.appetite(),
            target_bytes: size,
            available_bytes: most,
        };
        if parts.buffers.has_slot() {
            (poll.count, poll.reserve) = (1, LARGE_SLOT);
        } else if poll.count <= 2 && poll.reserve > ctx.budget.ceiling() / 2 {
            self.needs_slot = true;
            return request_slot(parts, ctx);
        } else if moving
            && !is_outage
            // A large message without room must keep its place in the fair queue.
            && poll.reserve <= room.max(FEED_SHARE)
            && self.wait.queue_up(ctx, wanted)
        {
            return;
        } else if ctx.budget.reserve(&mut parts.buffers.polls, poll.reserve, moving) {
            parts.buffers.withdraw_request();
        } else {
            // The ranges after this poll may hold the memory that it needs.
            self.ahead.clear(parts, ctx);
            // A feed that does not move needs its own ack first, which brings a turn.
            if moving {
                self.wait_for_memory(parts, ctx, poll.reserve);
            }
            return;
        }
        self.send_poll(parts, ctx, poll, PacedPoll { count, ..paced });
    }

    /// Returns how many messages pacing allows this poll to ask for. Returns `None` if the feed
    /// has to wait, because too many bytes from upstream are in flight already.
    fn pace(
        &self,
        parts: &Parts,
        ctx: &mut Ctx<'_>,
        poll: PollRequest,
        reads_ahead: bool,
    ) -> Option<PacedPoll> {
        let (reader, path) = (&parts.reader, parts.path_for(ctx, Purpose::Poll));
        let paths = &mut ctx.conns.paths;
        // A feed that waits for memory was admitted before. It would lose its place in that queue
        // if it had to wait here again.
        let expected = self.expected_bytes(reader, poll);
        if !self.wait.was_waiting() && !paths.admit(path, parts.id, expected) {
            return None;
        }
        let allowance =
            paths.allowance(path, if reads_ahead { paths.connections(path) } else { 1 });
        let least = match reader.must_prove(ctx.now.mono) {
            true => (NEW_MESSAGES_PER_REPEAT * reader.likely_message_size()).min(send_size::LEAST),
            false => 0,
        };
        let count = reader.count_within(allowance.max(least), paths.is_full(path));
        Some(PacedPoll { path, allowance, count })
    }

    fn expected_bytes(&self, reader: &Reader, poll: PollRequest) -> u64 {
        let message = reader.likely_message_size();
        let backlog = (reader.end() - reader.cursor()).saturating_mul(message);
        let asked = u64::from(poll.count).saturating_mul(message).min(poll.reserve);
        asked.min(backlog.max(self.latest_reply)) + EMPTY_POLL_BYTES
    }

    fn send_poll(&self, parts: &mut Parts, ctx: &mut Ctx<'_>, poll: PollRequest, paced: PacedPoll) {
        let now = ctx.now.mono;
        // On a full path the allowance sets the size, so a probe would only leave the link idle.
        let is_probe = parts.rtt.poll_size.wants_probe() && !ctx.conns.paths.is_full(paced.path);
        parts.rtt.is_poll_probe = is_probe;
        let poll = parts.reader.shorten(now, poll, if is_probe { 1 } else { paced.count });
        parts.reader.asked_at(now, poll);
        if parts.throttle.is_on {
            parts.throttle.handle_poll();
        }
        let expected = self.expected_bytes(&parts.reader, poll);
        parts.prepare_poll(ctx, parts.up, expected);
        parts.poll_within(ctx, Purpose::Poll, poll.from, poll.count, poll.reserve);
        parts.begin_transfer(ctx, paced.path, expected, paced.allowance);
    }

    /// Polls up to a damaged record, a recorded gap or a range that is read ahead, not into it.
    fn stop_short(&mut self, parts: &Parts, poll: &mut PollRequest) {
        let PollFrom::Offset(from) = poll.from else { return };
        let mut end_before = |offset: u64| {
            let most = offset.saturating_sub(from).max(1);
            poll.count = poll.count.min(u32::try_from(most).unwrap_or(u32::MAX));
        };
        if let Some(bad) = &mut self.bad {
            bad.is_alone = from == bad.offset;
            end_before(bad.offset);
        }
        if let Some(gap) = &parts.gap_ahead {
            end_before(gap.start);
        }
        self.ahead.start().into_iter().for_each(end_before);
    }

    /// Joins the fair queue. Slow feeds may hold the pool for minutes, so a large message that has
    /// waited for long also asks for the slot, and takes whichever comes first.
    fn wait_for_memory(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, bytes: u64) {
        ctx.budget.wait_for(&parts.buffers.polls, bytes);
        if self.wait.starve(ctx.now.mono) && bytes > FEED_SHARE {
            request_slot(parts, ctx);
        }
    }

    pub fn handle_topic(
        &mut self,
        parts: &mut Parts,
        ctx: &Ctx<'_>,
        info: Option<&TopicInfo>,
    ) -> Flow {
        (self.is_looking_up, self.asked_at) = (false, None);
        if let Some(seen) = parts.history.check_age(ctx, &parts.ledger, info)? {
            let detail = format!(
                "upstream topic {} was created at {}, expected the topic created at {}",
                parts.topic.upstream,
                UnixMicros(seen),
                UnixMicros(parts.ledger.entry().upstream_created_at)
            );
            parts.history.changed(&mut parts.ledger, detail)?;
            return Err(Transition::Restart);
        }
        parts.history.check_partition(info, parts.partition)?;
        parts.history.is_verified = true;
        if parts.reader.not_ready_since().is_none() {
            parts.report(ctx, reason::RUNNING, "");
        }
        Ok(())
    }

    pub fn handle_earliest(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow {
        let had_jump = self.gaps.has_jump();
        let loss = self.gaps.handle_reply(parts, ctx, polled);
        if had_jump && !self.gaps.has_jump() {
            parts.buffers.release_slot(ctx);
            self.needs_slot = false;
        }
        loss?.map_or(Ok(()), |detail| self.handle_mismatch(parts, ctx, detail))
    }

    pub fn handle_poll(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, polled: Polled) -> Flow {
        let (bytes, asked, answered) = (polled.body_len(), parts.partition, polled.partition);
        parts.rtt.handle_poll(bytes);
        self.latest_reply = bytes;
        let outcome = if answered == asked {
            parts.reader.handle_reply(ctx.now.mono, polled, ctx.reply_scan.take())
        } else {
            Outcome::Wrong(format!(
                "polled partition {asked}, but the reply is for partition {answered}"
            ))
        };
        let has_records = matches!(outcome, Outcome::Records(_));
        if !has_records {
            ctx.budget.arrived(&mut parts.buffers.polls, 0, 0);
        }
        let has_more = parts.reader.reported_end() > parts.reader.cursor();
        if parts.throttle.is_on {
            // A poll that only confirms the end is free, or an idle source could use up its limit.
            let counted = if has_records || has_more { bytes } else { 0 };
            parts.throttle.handle_reply(ctx.bucket, ctx.now.mono, counted);
        }
        let keeps_slot =
            matches!((&outcome, has_more), (Outcome::Idle, true) | (Outcome::Jump { .. }, _));
        if parts.buffers.has_slot() && !keeps_slot {
            self.needs_slot = false;
            if !has_records {
                parts.buffers.release_slot(ctx);
            }
        }
        match outcome {
            Outcome::Records(run) => {
                let held = (bytes + run.overhead()).min(parts.buffers.polls.for_reply().max(bytes));
                ctx.budget.arrived(&mut parts.buffers.polls, held, run.next_offset());
                self.bad.take_if(|bad| bad.offset < run.next_offset());
                if parts.writer.is_empty() {
                    parts.health.moved(ctx.now.mono);
                }
                parts.writer.push(*run);
                self.report_running(parts, ctx);
            }
            // Only the proof has come, from a log that still owes the messages after it.
            Outcome::Idle if parts.reader.not_ready_since().is_some() => {}
            Outcome::Idle => {
                if parts.writer.is_empty() && !has_more {
                    // Nothing is left to send, so earlier failures no longer matter.
                    parts.leader.handle_accepted();
                    parts.poison.end_outage();
                    parts.health.clear_failures();
                }
                self.report_running(parts, ctx);
            }
            Outcome::NotReady(detail) => self.handle_not_ready(parts, ctx, detail)?,
            Outcome::Jump { found } => self.handle_jump(parts, ctx, found),
            Outcome::Wrong(detail) => distrust(parts, ctx, detail),
            Outcome::OtherHistory(detail) => self.handle_mismatch(parts, ctx, detail)?,
            Outcome::Bad(error) => self.handle_bad_record(parts, ctx, error.offset, error.why),
        }
        Ok(())
    }

    fn report_running(&mut self, parts: &mut Parts, ctx: &Ctx<'_>) {
        self.mismatch_at = None;
        parts.backoff.reset();
        parts.report(ctx, reason::RUNNING, "");
    }

    fn handle_jump(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, found: u64) {
        self.gaps.set_jump(Some(found));
        self.explain_jump(parts, ctx);
    }

    /// The last message read has changed. A second connection rules out damage in transit.
    fn handle_mismatch(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, detail: String) -> Flow {
        let cursor = parts.reader.cursor();
        if self.mismatch_at.replace(cursor) != Some(cursor) {
            parts.ledger.error(detail);
            ctx.conns.close_slot(parts.up, ctx.out);
            return Ok(());
        }
        parts.history.lost(&mut parts.ledger, detail)?;
        self.mismatch_at = None;
        Err(Transition::Restart)
    }

    fn handle_not_ready(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, detail: String) -> Flow {
        let now = ctx.now.mono;
        let since = parts.reader.not_ready_since().unwrap_or(now);
        let (reason, detail) = parts.history.explain_lag(ctx, since, detail);
        let is_lasting = now.since(since) >= parts.plan.reset_grace
            || sabotage::is(Sabotage::EmptyAnswerIsReset);
        let end = parts.reader.reported_end();
        if is_lasting && end > parts.reader.cursor() {
            // Retention or a crash may have removed the messages. The start of the log tells.
            self.handle_jump(parts, ctx, end);
            return Ok(());
        }
        if is_lasting && !parts.history.may_lag(ctx) {
            parts.history.lost(&mut parts.ledger, detail)?;
            return Err(Transition::Restart);
        }
        if !parts.health.is(reason) {
            parts.ledger.error(detail.clone());
        }
        parts.report(ctx, reason, detail);
        parts.reader.sleep_until(now + NOT_READY_PAUSE);
        (parts.history.is_verified, self.asked_at) = (false, None);
        Ok(())
    }

    fn handle_bad_record(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        offset: u64,
        why: String,
    ) {
        let cursor = parts.reader.cursor();
        parts.ledger.error(format!("upstream offset {offset}: {why}"));
        let earlier = self.bad.take().filter(|bad| bad.cursor == cursor);
        if offset > cursor && earlier.is_none() {
            // The messages before it are copied first.
            self.bad = Some(BadRecord { offset, why, seen: 0, cursor, is_alone: false });
            return;
        }
        // A damaged header may name any offset, so the damaged record is the one at the cursor.
        let earlier = earlier.filter(|bad| bad.offset == cursor);
        let mut seen = 1 + earlier.as_ref().map_or(0, |bad| bad.seen);
        if parts.bad.skips && earlier.is_some_and(|bad| !bad.is_alone) {
            // The damage may be in the message that proves the history. It was copied before.
            parts.reader.seek(cursor, None);
            seen = 1;
        }
        self.bad = Some(BadRecord { offset: cursor, why, seen, cursor, is_alone: false });
        if seen == 1 {
            // A second connection tells damage in transit from damage on disk.
            ctx.conns.close_slot(parts.up, ctx.out);
        }
    }

    /// A poll, lookup or query has failed. It is repeated, on a new connection if this one ends.
    pub fn handle_failure(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        failure: &Failure,
    ) -> Flow {
        parts.ledger.error(describe_failure(purpose, failure));
        let is_poll = purpose == Purpose::Poll;
        if is_poll {
            ctx.budget.arrived(&mut parts.buffers.polls, 0, 0);
            // Its size may have been the cause.
            parts.rtt.poll_size.restart();
        } else {
            self.forget_queries();
        }
        match failure {
            Failure::TooLarge { size } if parts.buffers.has_slot() => {
                let detail = format!(
                    "the message at upstream offset {} needs a frame of {size} bytes, at most \
                     {LARGE_SLOT} can be buffered",
                    parts.reader.cursor()
                );
                if !is_poll {
                    return fail(reason::BAD_RECORD, detail);
                }
                let offset = parts.reader.cursor();
                bad_record::condemn(parts, offset, Cause::TooLarge, detail)?;
                return Err(Transition::Restart);
            }
            Failure::TooLarge { size } if is_poll => parts.reader.too_large(u64::from(*size)),
            Failure::TooLarge { .. } => {
                self.needs_slot = true;
                parts.reader.unanswered();
            }
            _ if is_poll => parts.reader.unanswered(),
            _ => {}
        }
        // The slot can serve another feed meanwhile.
        parts.buffers.release_empty_slot(ctx, parts.reader.is_waiting());
        if let Failure::Refused(code) = *failure {
            let (reason, detail) = match code {
                ServerError::UNAUTHORIZED => (reason::UNAUTHORIZED, parts.denied_read(parts.up)),
                _ => (reason::WAITING_UPSTREAM, format!("upstream refused with code {code}")),
            };
            parts.report(ctx, reason, detail);
            parts.reader.sleep_until(ctx.now.mono + parts.backoff.failed(ctx.rng));
            (parts.history.is_verified, self.asked_at) = (false, None);
            if (ServerError { code }).is_unauthenticated() {
                ctx.conns.close_slot(parts.up, ctx.out);
            }
        }
        Ok(())
    }
}

/// The bytes to poll for. They follow upstream's delay, but are at least a quarter of a send,
/// because a feed holds at most [`PARTS_MOST`] replies for the outstanding send and the next.
fn poll_size(parts: &Parts) -> u64 {
    let most = u64::from(parts.plan.max_batch_bytes);
    let part = parts.rtt.send_size.bytes().min(most) / (PARTS_MOST as u64 / 4);
    parts.rtt.poll_size.bytes().max(part).min(most)
}

/// The end of the recorded gap that the reader has come to.
fn reached_gap(parts: &Parts) -> Option<u64> {
    parts.gap_ahead.as_ref().filter(|gap| gap.start == parts.reader.cursor()).map(|gap| gap.end)
}

/// Lowers the `count` of a poll to what `max_bytes_per_second` allows, or waits. The holder of the
/// large slot has had its turn, and must not keep the slot from others.
fn throttled(parts: &mut Parts, ctx: &mut Ctx<'_>, poll: PollRequest, count: u64) -> Option<u64> {
    if !parts.throttle.is_on || parts.buffers.has_slot() {
        return Some(count);
    }
    let (reader, message) = (&parts.reader, parts.reader.message_size());
    let most = count.min(poll.count.into()).saturating_mul(message).min(poll.reserve);
    let backlog = if reader.knows_end() { reader.end() - reader.cursor() } else { 1 };
    let demand = Demand { most, known: backlog.saturating_mul(message), message };
    let admitted = parts.throttle.admit(ctx.bucket, ctx.now.mono, demand);
    admitted.map(|allowed| allowed.min(count)).map_err(|at| ctx.wake(Some(at))).ok()
}

/// Whether enough is read, or being read, for the next send.
fn has_enough(parts: &Parts) -> bool {
    // A reply of whole records may have as little as half of the size that was wanted.
    let size = parts.rtt.send_size.bytes().min(parts.plan.max_batch_bytes.into());
    let most = match parts.writer.waiting() + poll_size(parts).min(size) / 2 > size {
        _ if parts.buffers.has_slot() => 1,
        // One that is being sent, and one that is ready.
        true => 2,
        false => PARTS_MOST,
    };
    parts.reader.is_waiting() || parts.buffers.polls.replies() >= most
}

fn request_slot(parts: &mut Parts, ctx: &mut Ctx<'_>) {
    if ctx.now.mono < parts.reader.next_at() {
        ctx.wake(Some(parts.reader.next_at()));
    } else if parts.writer.is_empty() && parts.buffers.polls.total() == 0 && !ctx.lane.failing() {
        parts.buffers.request_slot(ctx);
    }
}

/// A reply cannot be trusted. The poll is repeated on a new connection after a back-off.
pub(super) fn distrust(parts: &mut Parts, ctx: &mut Ctx<'_>, detail: String) {
    parts.ledger.error(detail.clone());
    parts.report(ctx, reason::WAITING_UPSTREAM, detail);
    parts.reader.unanswered();
    parts.reader.punish_until(ctx.now.mono + parts.backoff.failed(ctx.rng));
    ctx.conns.close_slot(parts.up, ctx.out);
}
