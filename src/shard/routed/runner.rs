//! Connects a source to the delivery of its messages. The runner polls the source into batches,
//! seals them, reports acks to the source, grants it memory for reads, and performs its requests.
//! The feed decides when each of these happens.

use std::time::Duration;

use super::delivery::FeedDelivery;
use super::memory::MemoryAccount;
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

/// The buffer budget is checked again whenever the source has appended this many bytes. One check
/// per read would not suffice, because a message can be many times larger than the input that it
/// was made from.
const BUDGET_CHECK_BYTES: usize = 64 * 1024;
/// The most polls in one turn, so that a source with endless input leaves time for other feeds.
const POLLS_PER_TURN: usize = 64;
/// If more than this many full batches await their acks, the destination is the bottleneck, and the
/// source's request to keep batches open longer is ignored.
const MAX_QUEUED_FOR_LINGER: usize = 4;

/// A source, together with the delivery of its messages and the accounting of its memory.
pub(super) struct SourceRunner {
    id: FeedId,
    pub source: Box<dyn Source>,
    pub delivery: FeedDelivery,
    pub memory: MemoryAccount,
    /// The delay before a failed source is started again. It is reset when the source makes
    /// progress.
    pub backoff: Backoff,
    pub condition: Condition,
    pub stages: Stages,
    /// Whether the feed is paused or has ended. The source sees it as [`SourceCtx::is_idle`].
    pub is_idle: bool,
    /// The result of the source's latest commit, until the feed applies its
    /// [`crate::commit::policy`] to it.
    pub commit_result: Option<Result<(), String>>,
    /// Decides how long the batch under construction stays open.
    linger: Linger,
    /// The size of the batch under construction when the budget was last checked.
    bytes_at_last_check: usize,
    /// Whether the source must not start on new input until acks have freed memory.
    is_blocked: bool,
    /// The actions that the source requests during a call. The buffer is reused.
    actions: Vec<Action>,
    /// The generation of the save that the source requested with [`Action::SaveNow`] and waits for.
    awaited_save: Option<u64>,
    /// The number that identifies the operator's abandon command (an order to give up undelivered
    /// batches) that the source is working on.
    abandon_command: Option<u64>,
    /// Admin commands that have been carried out, and whose answers wait for a save.
    unsaved_answers: Vec<UnsavedAnswer>,
}

/// The answer to an admin command, which is sent once the command's effect is on disk.
struct UnsavedAnswer {
    command: u64,
    /// The generation of the save that contains the effect.
    generation: u64,
    text: String,
}

impl SourceRunner {
    pub fn new(
        now: Now,
        id: FeedId,
        source: Box<dyn Source>,
        delivery: FeedDelivery,
        backoff: Backoff,
    ) -> SourceRunner {
        SourceRunner {
            id,
            source,
            delivery,
            memory: MemoryAccount::new(id, now.mono),
            backoff,
            condition: condition(reason::CONNECTING, String::new(), now),
            stages: Stages::default(),
            is_idle: false,
            commit_result: None,
            linger: Linger::default(),
            bytes_at_last_check: 0,
            is_blocked: false,
            actions: Vec::new(),
            awaited_save: None,
            abandon_command: None,
            unsaved_answers: Vec::new(),
        }
    }

    /// Calls a method of the source, and then performs the actions that the source requested in it.
    pub fn call<T>(
        &mut self,
        ctx: &mut Ctx<'_>,
        call: impl FnOnce(&mut dyn Source, &mut SourceCtx<'_>) -> T,
    ) -> T {
        self.delivery.producer.outcomes.set_time(ctx.now.wall);
        let yield_at = self.bytes_at_last_check + BUDGET_CHECK_BYTES;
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

    /// Sets the condition that status shows. The condition's start time changes only if the reason
    /// does.
    pub fn report(&mut self, reason: Reason, detail: String, now: Now) {
        self.condition.update(reason, detail, now);
    }

    /// Polls the source until it is idle or the buffers are full.
    pub fn poll_source(&mut self, ctx: &mut Ctx<'_>) -> Result<(), SourceError> {
        if self.awaited_save.take_if(|generation| ctx.lane.reached(*generation)).is_some() {
            self.handle_event(ctx, SourceEvent::Saved)?;
        }
        self.is_blocked = self.must_wait_for_acks(ctx);
        if self.is_blocked || !self.memory.has_oversized_input() {
            return self.poll(ctx);
        }
        // Put an oversized message into batches of its own, so that the oversize permit can be
        // returned as soon as those are acked.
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
        for _ in 0..POLLS_PER_TURN {
            let polled = self.call(ctx, |source, cx| source.poll(cx))?;
            if polled == Polled::Seal || self.delivery.producer.is_full() {
                self.seal(ctx);
            }
            if polled == Polled::Idle {
                return Ok(());
            }
            let open = self.delivery.producer.open_bytes();
            if open >= self.bytes_at_last_check + BUDGET_CHECK_BYTES || open == 0 {
                self.bytes_at_last_check = open;
                if self.must_wait_for_acks(ctx) {
                    // Seal the open batch, because only its acks can free its memory.
                    self.seal(ctx);
                    if self.must_wait_for_acks(ctx) {
                        return Ok(());
                    }
                }
                self.is_blocked = false;
            }
        }
        ctx.wake(Some(ctx.now.mono));
        Ok(())
    }

    /// Whether the source must stop appending until acks arrive, because the buffer budget or the
    /// send window is used up. It never waits if no ack is pending.
    fn must_wait_for_acks(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let FeedDelivery { plan, producer, .. } = &mut self.delivery;
        if producer.is_empty() {
            return false;
        }
        let input = self.source.input();
        // Some sources read only when the feed gives them a credit (permission for one read), and
        // they get none while the send window is full. The window is checked here for the other
        // sources.
        let window = producer.window().saturating_mul(plan.max_batch_bytes as usize);
        if !input.uses_credits && (producer.pending_bytes() >= window || producer.is_window_full())
        {
            return true;
        }
        input.reading.is_none() && !self.memory.has_room(ctx, producer, &input)
    }

    /// Closes the batch under construction and queues it for sending, if it has waited long enough
    /// for more rows.
    pub fn seal_if_due(&mut self, ctx: &mut Ctx<'_>) {
        let has_messages = self.delivery.producer.open_messages() > 0;
        if !has_messages && !self.source.unsealed().moves_position {
            return;
        }
        let in_flight = self.delivery.producer.in_flight();
        let limit = self.delivery.producer.window();
        // The send window is full, so keep the batch open. The next ack frees the window and gives
        // the feed a turn.
        if has_messages && in_flight >= limit {
            return;
        }
        let extra_linger = self.extra_linger();
        let open = Open { patience: extra_linger, ..Open::new(has_messages, in_flight, limit) };
        match self.linger.until(ctx.now.mono, open) {
            Some(until) => ctx.wake(Some(until)),
            None => self.seal(ctx),
        }
    }

    /// The extra linger time that the source asks for while it has a backlog. It is zero if batches
    /// already queue up, because the queues can then merge small batches into full sends.
    pub fn extra_linger(&self) -> Duration {
        let limit = MAX_QUEUED_FOR_LINGER * self.delivery.plan.max_batch_bytes as usize;
        match self.delivery.producer.pending_bytes() <= limit {
            true => self.source.unsealed().linger,
            false => Duration::ZERO,
        }
    }

    fn seal(&mut self, ctx: &Ctx<'_>) {
        let FeedDelivery { producer, barrier, state, .. } = &mut self.delivery;
        let (messages, unsealed) = (producer.open_messages(), self.source.unsealed());
        if messages == 0 && !unsealed.moves_position {
            return;
        }
        if let Some(time) = unsealed.event_time.filter(|_| messages > 0) {
            self.stages.read.add(Duration::from_micros(ctx.now.wall.0.saturating_sub(time)));
        }
        self.bytes_at_last_check = 0;
        state.clean_stop &= messages == 0;
        self.linger.closed(ctx.now.mono, producer.open_bytes());
        let id = producer.close(ctx.now.mono);
        barrier.seal(ctx.now.mono, id, messages > 0);
        self.source.sealed(id, messages);
    }

    /// Moves the ack barrier past the batches that are completely acked, tells the source, and
    /// requests a save.
    pub fn pass_acked_batches(&mut self, ctx: &mut Ctx<'_>) {
        let FeedDelivery { producer, barrier, .. } = &mut self.delivery;
        let took = |took| self.stages.send.add(took);
        if let Some(below) = barrier.ack(ctx.now.mono, producer.complete(), took) {
            self.source.acked(below);
            self.delivery.save(ctx);
            self.perform(ctx, Action::Moved);
        }
    }

    /// Records the feed's memory in the shard's budget. If `may_read`, it also reserves memory for
    /// each read that the source wants, and gives the source a credit, which is the permission for
    /// that read.
    pub fn account(&mut self, ctx: &mut Ctx<'_>, may_read: bool) -> Result<(), SourceError> {
        let mut starved_since = self.memory.starved_since.take();
        if ctx.budget.is_contended() && self.delivery.producer.is_empty() {
            self.delivery.producer.trim();
        }
        for _ in 0..POLLS_PER_TURN {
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
            // Only a source that ignores the send window may have several reads in flight.
            if !input.ignores_window {
                return Ok(());
            }
        }
        ctx.wake(Some(ctx.now.mono));
        Ok(())
    }

    /// Stops the source. The messages that it has appended are sealed into a batch, so that its
    /// next start continues after them.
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
        self.report_covered_messages();
        self.call(ctx, |source, cx| source.rewind(cx));
        self.delivery.discard(ctx);
    }

    /// Tells `exactly_once`, for each destination, which messages the source would not read again
    /// after a restart. Those need no protection against repeats.
    pub fn report_covered_messages(&mut self) {
        let acked = self.delivery.barrier.acked();
        if let Some(exactly_once) = &mut self.delivery.producer.exactly_once {
            exactly_once.cover(|dest| self.source.covered(acked, dest));
        }
    }

    /// Passes an operator's abandon command, which gives up undelivered batches, to the source.
    pub fn abandon(&mut self, ctx: &mut Ctx<'_>, command: u64, range: Abandon) {
        self.seal(ctx);
        let earlier = self.abandon_command.replace(command);
        let result = self.call(ctx, |source, cx| source.abandon(cx, range.oldest, range.through));
        if let Err(why) = result {
            self.abandon_command = earlier;
            answer(ctx, command, Err(Refused::Conflict(why)));
        }
    }

    /// Passes an operator's request for a snapshot to the source.
    pub fn snapshot(&mut self, ctx: &mut Ctx<'_>, command: u64, request: SnapshotRequest) {
        let done = format!("the snapshot of {} is queued", request.table);
        match self.call(ctx, |source, cx| source.snapshot(cx, request)) {
            Ok(()) => {
                let generation = self.delivery.save_now(ctx);
                self.unsaved_answers.push(UnsavedAnswer { command, generation, text: done });
            }
            Err(why) => answer(ctx, command, Err(Refused::Conflict(why))),
        }
    }

    /// Answers the admin commands whose effect has been saved to disk.
    pub fn answer_saved(&mut self, ctx: &mut Ctx<'_>) {
        while self.unsaved_answers.first().is_some_and(|first| ctx.lane.reached(first.generation)) {
            let UnsavedAnswer { command, text, .. } = self.unsaved_answers.remove(0);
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
                self.commit_result = Some(result);
            }
            Action::Moved => {
                delivery.barrier.record_progress(ctx.now.mono);
                self.backoff.reset();
            }
            Action::NewEpoch => {
                self.report_covered_messages();
                self.delivery.begin_epoch(ctx);
            }
            Action::Discard => {
                self.report_covered_messages();
                self.delivery.discard(ctx);
            }
            Action::Abandon(through) => {
                delivery.producer.abandon(ctx.now.mono, through);
                self.pass_acked_batches(ctx);
            }
            Action::Abandoned(outcome) => match (self.abandon_command.take(), outcome) {
                (Some(command), Ok(text)) => {
                    delivery.state.last_abandon_at = ctx.now.wall.0;
                    let outcomes = &mut delivery.producer.outcomes;
                    outcomes.record((MessageOutcome::Lost, "abandoned"), 1, || text.clone());
                    let generation = delivery.save_now(ctx);
                    self.unsaved_answers.push(UnsavedAnswer { command, generation, text });
                }
                (Some(command), Err(why)) => answer(ctx, command, Err(Refused::Conflict(why))),
                (None, _) => {}
            },
        }
    }
}

/// Sends the answer to an operator's command to the control thread.
pub(super) fn answer(ctx: &mut Ctx<'_>, order: u64, answer: Answer) {
    ctx.out.push(Output::ToControl(ShardMessage::CommandAnswered { order, answer }));
}

#[cfg(test)]
impl SourceRunner {
    pub fn set_abandon_command(&mut self, command: u64) {
        self.abandon_command = Some(command);
    }
}
