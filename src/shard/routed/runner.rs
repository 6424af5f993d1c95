//! Runs a source against a delivery: fills and seals batches, passes acks on, grants reads, and
//! carries out the source's requests. When to do which is decided by the feed.

use std::time::Duration;

use super::delivery::Delivery;
use super::memory::Memory;
use crate::batch::FeedId;
use crate::commit::policy::Backoff;
use crate::fanout::linger::{Linger, Open};
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::source::{Polled, Source, SourceError, Stop};
use crate::shard::admin_command::{Abandon, Answer, Refused};
use crate::shard::event::Output;
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::context::Ctx;
use crate::shard::snapshot::Stages;
use crate::status::outcomes::MessageOutcome;
use crate::status::reason::{self, Reason};
use crate::status::snapshots::SnapshotRequest;
use crate::status::{Condition, condition};
use crate::time::Now;

/// Bytes that a source appends between two checks of the buffer budget. A message can be many
/// times larger than the input that it was made from.
const STEP_BYTES: usize = 64 * 1024;
/// Polls in one turn, so that a source with endless input leaves time for other feeds.
const STEPS_PER_TURN: usize = 64;
/// With more full batches pending, the destination is the bottleneck and extra linger is useless.
const QUEUED_BATCHES: usize = 4;

/// A source with its delivery.
pub(super) struct Runner {
    id: FeedId,
    pub source: Box<dyn Source>,
    pub delivery: Delivery,
    pub memory: Memory,
    /// The wait before the source is started again. Progress resets it.
    pub backoff: Backoff,
    pub condition: Condition,
    pub stages: Stages,
    /// See [`SourceCtx::is_idle`].
    pub is_idle: bool,
    /// The source's answer to a commit, for the feed's policy.
    pub committed: Option<Result<(), String>>,
    /// Messages to the source's worker, which the pipeline takes after each call.
    linger: Linger,
    /// The size of the batch under construction when the budget was last checked.
    checked_at: usize,
    is_blocked: bool,
    actions: Vec<Action>,
    /// The generation that answers the source's [`Action::SaveNow`].
    awaited_save: Option<u64>,
    /// The abandon command that the source is working on.
    abandoning: Option<u64>,
    /// Finished admin commands, each with the generation that makes it durable and its answer.
    answers: Vec<(u64, u64, String)>,
}

impl Runner {
    pub fn new(
        now: Now,
        id: FeedId,
        source: Box<dyn Source>,
        delivery: Delivery,
        backoff: Backoff,
    ) -> Runner {
        Runner {
            id,
            source,
            delivery,
            memory: Memory::new(id, now.mono),
            backoff,
            condition: condition(reason::CONNECTING, String::new(), now),
            stages: Stages::default(),
            is_idle: false,
            committed: None,
            linger: Linger::default(),
            checked_at: 0,
            is_blocked: false,
            actions: Vec::new(),
            awaited_save: None,
            abandoning: None,
            answers: Vec::new(),
        }
    }

    /// Calls the source, then carries out its requests.
    pub fn call<T>(
        &mut self,
        ctx: &mut Ctx<'_>,
        call: impl FnOnce(&mut dyn Source, &mut SourceCtx<'_>) -> T,
    ) -> T {
        self.delivery.producer.outcomes.set_time(ctx.now.wall);
        let yield_at = self.checked_at + STEP_BYTES;
        let mut cx = SourceCtx {
            now: ctx.now,
            rng: ctx.rng,
            batch: BatchWriter::new(&mut self.delivery.producer, yield_at, self.is_blocked),
            is_idle: self.is_idle && !ctx.draining,
            actions: &mut self.actions,
        };
        let result = call(&mut *self.source, &mut cx);
        if !self.actions.is_empty() {
            let mut actions = std::mem::take(&mut self.actions);
            actions.drain(..).for_each(|action| self.perform(ctx, action));
            self.actions = actions;
        }
        result
    }

    pub fn handle_event(
        &mut self,
        ctx: &mut Ctx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        let result = self.call(ctx, |source, cx| source.handle_event(cx, event));
        self.track_oversized();
        result
    }

    /// Sets the condition. Its start time changes only with its reason.
    pub fn report(&mut self, reason: Reason, detail: String, now: Now) {
        self.condition.update(reason, detail, now);
    }

    /// Polls the source until it is idle or the buffers are full.
    pub fn fill(&mut self, ctx: &mut Ctx<'_>) -> Result<(), SourceError> {
        if self.awaited_save.take_if(|generation| ctx.lane.reached(*generation)).is_some() {
            self.handle_event(ctx, SourceEvent::Saved)?;
        }
        self.is_blocked = self.must_wait(ctx);
        if self.is_blocked || !self.memory.has_oversized_input() {
            return self.poll(ctx);
        }
        // An oversized message gets batches of its own, so that their acks free the slot.
        self.seal(ctx);
        let (first, before) = (self.delivery.producer.batches(), self.delivery.producer.bytes());
        self.poll(ctx)?;
        self.seal(ctx);
        let producer = &self.delivery.producer;
        let bytes = producer.bytes().saturating_sub(before) as u64;
        self.memory.appended(first..producer.batches(), bytes);
        Ok(())
    }

    fn poll(&mut self, ctx: &mut Ctx<'_>) -> Result<(), SourceError> {
        for _ in 0..STEPS_PER_TURN {
            let polled = self.call(ctx, |source, cx| source.poll(cx))?;
            if polled == Polled::Seal || self.delivery.producer.is_full() {
                self.seal(ctx);
            }
            if polled == Polled::Idle {
                return Ok(());
            }
            let open = self.delivery.producer.open_bytes();
            if open >= self.checked_at + STEP_BYTES || open == 0 {
                self.checked_at = open;
                if self.must_wait(ctx) {
                    // The acks of this batch make room.
                    self.seal(ctx);
                    if self.must_wait(ctx) {
                        return Ok(());
                    }
                }
                self.is_blocked = false;
            }
        }
        ctx.wake(Some(ctx.now.mono));
        Ok(())
    }

    /// The buffers or the send window are full, and acks are pending that will make room.
    fn must_wait(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let Delivery { plan, producer, .. } = &mut self.delivery;
        if producer.is_empty() {
            return false;
        }
        let input = self.source.input();
        // Withholding a credit bounds the other sources.
        let window = producer.window().saturating_mul(plan.max_batch_bytes as usize);
        if !input.uses_credits && (producer.pending_bytes() >= window || producer.is_window_full())
        {
            return true;
        }
        input.reading.is_none() && !self.memory.has_room(ctx, producer, &input)
    }

    /// Seals the batch under construction if its linger has expired.
    pub fn seal_if_due(&mut self, ctx: &mut Ctx<'_>) {
        let has_messages = self.delivery.producer.open_messages() > 0;
        if !has_messages && !self.source.unsealed().moves_position {
            return;
        }
        let in_flight = self.delivery.producer.in_flight();
        let most = self.delivery.producer.window();
        // An ack opens the window again, and brings a turn.
        if has_messages && in_flight >= most {
            return;
        }
        let patience = self.extra_linger();
        let open = Open { patience, ..Open::new(has_messages, in_flight, most) };
        match self.linger.until(ctx.now.mono, open) {
            Some(until) => ctx.wake(Some(until)),
            None => self.seal(ctx),
        }
    }

    /// The source's extra linger, unless batches queue up: then small ones fill the sends better.
    pub fn extra_linger(&self) -> Duration {
        let most = QUEUED_BATCHES * self.delivery.plan.max_batch_bytes as usize;
        match self.delivery.producer.pending_bytes() <= most {
            true => self.source.unsealed().linger,
            false => Duration::ZERO,
        }
    }

    fn seal(&mut self, ctx: &Ctx<'_>) {
        let Delivery { producer, barrier, state, .. } = &mut self.delivery;
        let (messages, unsealed) = (producer.open_messages(), self.source.unsealed());
        if messages == 0 && !unsealed.moves_position {
            return;
        }
        if let Some(time) = unsealed.event_time.filter(|_| messages > 0) {
            self.stages.read.add(Duration::from_micros(ctx.now.wall.0.saturating_sub(time)));
        }
        self.checked_at = 0;
        state.clean_stop &= messages == 0;
        self.linger.closed(ctx.now.mono, producer.open_bytes());
        let id = producer.close(ctx.now.mono);
        barrier.seal(ctx.now.mono, id, messages > 0);
        self.source.sealed(id, messages);
    }

    /// Moves the barrier over the batches that are acked whole, and requests a save.
    pub fn advance(&mut self, ctx: &mut Ctx<'_>) {
        let Delivery { producer, barrier, .. } = &mut self.delivery;
        let took = |took| self.stages.send.add(took);
        if let Some(below) = barrier.ack(ctx.now.mono, producer.complete(), took) {
            self.source.acked(below);
            self.delivery.save(ctx);
            self.perform(ctx, Action::Moved);
        }
    }

    /// Books the feed's memory and, if `may_read`, grants the reads that the source wants.
    pub fn account(&mut self, ctx: &mut Ctx<'_>, may_read: bool) -> Result<(), SourceError> {
        let mut starved_since = self.memory.starved_since.take();
        if ctx.budget.is_contended() && self.delivery.producer.is_empty() {
            self.delivery.producer.trim();
        }
        for _ in 0..STEPS_PER_TURN {
            let (input, producer) = (self.source.input(), &mut self.delivery.producer);
            self.memory.account(ctx, producer, &input);
            let Some(bytes) = input.wanted.filter(|_| may_read) else { return Ok(()) };
            let is_open = input.ignores_window || !producer.is_window_full();
            if !is_open || ctx.lane.failing() {
                return Ok(());
            }
            if !self.memory.reserve(ctx, producer, &input, bytes) {
                self.memory.starved_since = starved_since.or(Some(ctx.now.mono));
                return Ok(());
            }
            starved_since = None;
            self.handle_event(ctx, SourceEvent::Credit { linger: self.extra_linger() })?;
            // The other sources make one read at a time.
            if !input.ignores_window {
                return Ok(());
            }
        }
        ctx.wake(Some(ctx.now.mono));
        Ok(())
    }

    /// Stops the source. Its appended messages are sealed, so the next start continues after them.
    pub fn stop(&mut self, ctx: &mut Ctx<'_>, why: Stop) {
        self.awaited_save = None;
        self.call(ctx, |source, cx| source.stop(cx, why));
        self.track_oversized();
        if why != Stop::Drain {
            self.delivery.barrier.end_commit(false);
            self.seal(ctx);
        }
    }

    /// Discards every batch that is not acked; the source reads those messages again.
    pub fn rewind(&mut self, ctx: &mut Ctx<'_>) {
        self.cover();
        self.call(ctx, |source, cx| source.rewind(cx));
        self.delivery.discard(ctx);
    }

    /// Tells `exactly_once` which messages the source would not read again.
    pub fn cover(&mut self) {
        let acked = self.delivery.barrier.acked();
        if let Some(once) = &mut self.delivery.producer.once {
            once.cover(|dest| self.source.covered(acked, dest));
        }
    }

    /// Passes an operator's abandon command to the source.
    pub fn abandon(&mut self, ctx: &mut Ctx<'_>, command: u64, range: Abandon) {
        self.seal(ctx);
        let earlier = self.abandoning.replace(command);
        let result = self.call(ctx, |source, cx| source.abandon(cx, range.oldest, range.through));
        if let Err(why) = result {
            self.abandoning = earlier;
            answer(ctx, command, Err(Refused::Conflict(why)));
        }
    }

    /// Passes an operator's request for a snapshot to the source.
    pub fn snapshot(&mut self, ctx: &mut Ctx<'_>, command: u64, request: SnapshotRequest) {
        let done = format!("the snapshot of {} is queued", request.table);
        match self.call(ctx, |source, cx| source.snapshot(cx, request)) {
            Ok(()) => self.answers.push((command, self.delivery.save_now(ctx), done)),
            Err(why) => answer(ctx, command, Err(Refused::Conflict(why))),
        }
    }

    /// Answers the commands whose outcome is on disk.
    pub fn answer_saved(&mut self, ctx: &mut Ctx<'_>) {
        while self.answers.first().is_some_and(|(_, saved_by, _)| ctx.lane.reached(*saved_by)) {
            let (command, _, text) = self.answers.remove(0);
            answer(ctx, command, Ok(text));
        }
    }

    fn track_oversized(&mut self) {
        if self.memory.holds_permit() {
            self.memory.track(self.source.input().oversized);
        }
    }

    fn perform(&mut self, ctx: &mut Ctx<'_>, action: Action) {
        let delivery = &mut self.delivery;
        match action {
            Action::Pg(conn, command) => ctx.out.push(Output::Pg { conn, command }),
            Action::Spill(op) => ctx.out.push(Output::Spill { feed: self.id, op }),
            Action::Worker(request) => ctx.out.push(Output::Worker(self.id, request)),
            Action::Wake(at) => ctx.wake(Some(at)),
            Action::Report(reason, detail) => self.report(reason, detail, ctx.now),
            Action::Log { is_warning, text } => delivery.log(ctx, is_warning, text),
            Action::CountError(detail) => delivery.count_error(detail),
            Action::Save => delivery.save(ctx),
            Action::SaveNow => {
                delivery.state.clean_stop = false;
                self.awaited_save = Some(delivery.save_now(ctx));
            }
            Action::Committed(result) => {
                delivery.barrier.end_commit(result.is_ok());
                self.committed = Some(result);
            }
            Action::Moved => {
                delivery.barrier.record_progress(ctx.now.mono);
                self.backoff.reset();
            }
            Action::NewEpoch => {
                self.cover();
                self.delivery.begin_epoch(ctx);
            }
            Action::Discard => {
                self.cover();
                self.delivery.discard(ctx);
            }
            Action::Abandon(through) => {
                delivery.producer.abandon(ctx.now.mono, through);
                self.advance(ctx);
            }
            Action::Abandoned(outcome) => match (self.abandoning.take(), outcome) {
                (Some(command), Ok(text)) => {
                    delivery.state.last_abandon_at = ctx.now.wall.0;
                    let outcomes = &mut delivery.producer.outcomes;
                    outcomes.record((MessageOutcome::Lost, "abandoned"), 1, || text.clone());
                    self.answers.push((command, delivery.save_now(ctx), text));
                }
                (Some(command), Err(why)) => answer(ctx, command, Err(Refused::Conflict(why))),
                (None, _) => {}
            },
        }
    }
}

/// Answers an operator's command.
pub(super) fn answer(ctx: &mut Ctx<'_>, order: u64, answer: Answer) {
    ctx.out.push(Output::ToControl(ShardMessage::CommandAnswered { order, answer }));
}

#[cfg(test)]
impl Runner {
    pub fn set_abandoning(&mut self, command: u64) {
        self.abandoning = Some(command);
    }
}
