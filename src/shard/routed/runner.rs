//! Connects a source to the delivery of its messages. The runner polls the source into batches,
//! seals them, reports acks to the source, grants it memory for reads, and performs its requests.
//! The feed decides when each of these happens.

use std::time::Duration;

use super::delivery::FeedDelivery;
use super::memory::{MIN_FREE_BYTES_TO_APPEND, MemoryAccount};
use crate::batch::FeedId;
use crate::commit::policy::Backoff;
use crate::fanout::linger::{Linger, Open};
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::source::{Oversized, Polled, Source, SourceError, Stop};
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::context::Ctx;
use crate::status::admin_command::{Abandon, Answer, Refused};
use crate::status::outcomes::MessageOutcome;
use crate::status::problem::Problem;
use crate::status::reason::{self, Reason};
use crate::status::report::Stages;
use crate::status::snapshots::SnapshotRequest;
use crate::status::{Condition, condition};
use crate::time::Now;

/// The buffer budget is checked again whenever the source has appended this many bytes. One check
/// per read would not suffice, because a message can be many times larger than the input that it
/// was made from.
const BYTES_BETWEEN_BUDGET_CHECKS: usize = 64 * 1024;
/// The most polls in one turn, so that a source with endless input leaves time for other feeds.
const MAX_POLLS_PER_TURN: usize = 64;
/// If more than this many full batches await their acks, the destination is the bottleneck, and the
/// source's request to keep batches open longer is ignored.
const MAX_PENDING_BATCHES_TO_LINGER: usize = 4;

/// A source, together with the delivery of its messages and the accounting of its memory.
pub(super) struct SourceRunner {
    id: FeedId,
    pub source: Box<dyn Source>,
    pub delivery: FeedDelivery,
    pub memory: MemoryAccount,
    /// The delay before a failed source is started again. It is reset when the source makes
    /// progress.
    pub restart_backoff: Backoff,
    pub condition: Condition,
    pub stage_latencies: Stages,
    /// Whether the feed is paused or has ended. The source sees it as [`SourceCtx::is_idle`].
    pub is_paused_or_ended: bool,
    /// The result of the source's latest commit, until the feed applies its
    /// [`crate::commit::policy`] to it.
    pub commit_result: Option<Result<(), String>>,
    /// Decides how long the batch under construction stays open.
    linger: Linger,
    /// The size of the batch under construction when the budget was last checked.
    batch_bytes_at_budget_check: usize,
    /// Whether the source must not start on new input until acks have freed memory.
    is_waiting_for_acks: bool,
    /// The actions that the source requests during a call. The buffer is reused.
    requested_actions: Vec<Action>,
    /// The generation of the save that the source requested with [`Action::SaveNow`] and waits for.
    awaited_save_generation: Option<u64>,
    /// Nothing is sent until the save with this generation is on disk.
    generation_before_sending: u64,
    /// The number that identifies the operator's abandon command (an order to give up undelivered
    /// batches) that the source is working on.
    abandon_command_number: Option<u64>,
    /// Admin commands that have been carried out, and whose answers wait for a save.
    answers_awaiting_save: Vec<AnswerAwaitingSave>,
}

/// The answer to an admin command, which is sent once the command's effect is on disk.
struct AnswerAwaitingSave {
    command_number: u64,
    /// The generation of the save that contains the effect.
    save_generation: u64,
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
            restart_backoff: backoff,
            condition: condition(reason::CONNECTING, String::new(), now),
            stage_latencies: Stages::default(),
            is_paused_or_ended: false,
            commit_result: None,
            linger: Linger::default(),
            batch_bytes_at_budget_check: 0,
            is_waiting_for_acks: false,
            requested_actions: Vec::new(),
            awaited_save_generation: None,
            generation_before_sending: 0,
            abandon_command_number: None,
            answers_awaiting_save: Vec::new(),
        }
    }

    /// Calls a method of the source, and then performs the actions that the source requested in it.
    pub fn call_source<T>(
        &mut self,
        ctx: &mut Ctx<'_>,
        call: impl FnOnce(&mut dyn Source, &mut SourceCtx<'_>) -> T,
    ) -> T {
        self.delivery.producer.outcomes.set_time(ctx.now.wall);
        let yield_at = self.batch_bytes_at_budget_check + BYTES_BETWEEN_BUDGET_CHECKS;
        let mut cx = SourceCtx {
            now: ctx.now,
            rng: ctx.rng,
            batch: BatchWriter::new(
                &mut self.delivery.producer,
                yield_at,
                self.is_waiting_for_acks,
            ),
            is_idle: self.is_paused_or_ended && !ctx.draining,
            actions: &mut self.requested_actions,
        };
        let result = call(&mut *self.source, &mut cx);
        if !self.requested_actions.is_empty() {
            let mut actions = std::mem::take(&mut self.requested_actions);
            actions.drain(..).for_each(|action| self.perform_source_action(ctx, action));
            self.requested_actions = actions;
        }
        result
    }

    pub fn handle_event(
        &mut self,
        ctx: &mut Ctx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        let result = self.call_source(ctx, |source, cx| source.handle_event(cx, event));
        self.track_oversized_message();
        result
    }

    /// Sets the condition that status shows. The condition's start time changes only if the reason
    /// does.
    pub fn set_condition(&mut self, reason: Reason, detail: String, now: Now) {
        self.set_problem((reason, detail).into(), now);
    }

    /// As [`SourceRunner::set_condition`], and keeps the advice of the problem.
    pub fn set_problem(&mut self, problem: Problem, now: Now) {
        self.condition.update(problem, now);
    }

    /// Whether the save that [`Action::SaveBeforeSending`] has requested is not on disk yet.
    pub fn sends_await_save(&self, ctx: &Ctx<'_>) -> bool {
        !ctx.commit_lane.reached(self.generation_before_sending)
    }

    /// Polls the source until it is idle or the buffers are full.
    pub fn poll_source(&mut self, ctx: &mut Ctx<'_>) -> Result<(), SourceError> {
        if self
            .awaited_save_generation
            .take_if(|generation| ctx.commit_lane.reached(*generation))
            .is_some()
        {
            self.handle_event(ctx, SourceEvent::Saved)?;
        }
        if self.delivery.producer.is_counting_places(ctx.now.mono) {
            return Ok(());
        }
        self.is_waiting_for_acks = self.must_wait_for_acks(ctx);
        if self.is_waiting_for_acks || !self.memory.has_oversized_input() {
            return self.poll_until_idle_or_full(ctx);
        }
        // Put an oversized message into batches of its own, so that the oversize permit can be
        // returned as soon as those are acked.
        self.seal_batch(ctx);
        let first = self.delivery.producer.batches();
        let before = self.delivery.producer.bytes();
        self.poll_until_idle_or_full(ctx)?;
        self.seal_batch(ctx);
        let producer = &self.delivery.producer;
        let bytes = producer.bytes().saturating_sub(before) as u64;
        self.memory.record_oversized_batches(first..producer.batches(), bytes);
        Ok(())
    }

    fn poll_until_idle_or_full(&mut self, ctx: &mut Ctx<'_>) -> Result<(), SourceError> {
        for _ in 0..MAX_POLLS_PER_TURN {
            let polled = self.call_source(ctx, |source, cx| source.poll(cx))?;
            if polled == Polled::Seal || self.delivery.producer.is_full() {
                self.seal_batch(ctx);
            }
            if polled == Polled::Idle {
                return Ok(());
            }
            let open = self.delivery.producer.open_bytes();
            if open >= self.batch_bytes_at_budget_check + BYTES_BETWEEN_BUDGET_CHECKS || open == 0 {
                self.batch_bytes_at_budget_check = open;
                if self.must_wait_for_acks(ctx) {
                    // Seal the open batch, because only its acks can free its memory.
                    self.seal_batch(ctx);
                    if self.must_wait_for_acks(ctx) {
                        return Ok(());
                    }
                }
                self.is_waiting_for_acks = false;
            }
        }
        ctx.request_turn_at(Some(ctx.now.mono));
        Ok(())
    }

    /// Whether the source must stop appending until acks arrive, because the buffer budget or the
    /// send window is used up. It never waits if no ack is pending.
    fn must_wait_for_acks(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let producer = &mut self.delivery.producer;
        if producer.is_empty() {
            return false;
        }
        producer.update_send_window(ctx.now.mono, self.memory.free_bytes(ctx, producer));
        let input = self.source.input();
        // Some sources read only when the feed gives them a credit (permission for one read), and
        // they get none while the send window is full. The window is checked here for the other
        // sources.
        if (!input.uses_credits || input.reads_side_by_side)
            && (producer.has_filled_send_window() || producer.is_send_window_full())
        {
            return true;
        }
        (input.reading.is_none() || input.reads_side_by_side)
            && !self.memory.has_room_for(ctx, producer, &input, MIN_FREE_BYTES_TO_APPEND)
    }

    /// Closes the batch under construction and queues it for sending, if it has waited long enough
    /// for more rows.
    pub fn seal_if_due(&mut self, ctx: &mut Ctx<'_>) {
        let has_messages = self.delivery.producer.open_messages() > 0;
        if !has_messages && !self.source.unsealed().moves_position {
            return;
        }
        // The send window is full, so keep the batch open. The next ack frees the window and gives
        // the feed a turn.
        if has_messages && self.delivery.producer.is_send_window_full() {
            return;
        }
        let busy = self.delivery.producer.busy_batches();
        let limit = self.delivery.plan.max_in_flight_batches as usize;
        let open = Open { patience: self.extra_linger(), ..Open::new(has_messages, busy, limit) };
        match self.linger.until(ctx.now.mono, open) {
            Some(until) => ctx.request_turn_at(Some(until)),
            None => self.seal_batch(ctx),
        }
    }

    /// The extra linger time that the source asks for while it has a backlog. It is zero if batches
    /// already queue up, because the queues can then merge small batches into full sends.
    pub fn extra_linger(&self) -> Duration {
        let limit = MAX_PENDING_BATCHES_TO_LINGER * self.delivery.plan.max_batch_bytes as usize;
        match self.delivery.producer.pending_bytes() <= limit {
            true => self.source.unsealed().linger,
            false => Duration::ZERO,
        }
    }

    fn seal_batch(&mut self, ctx: &Ctx<'_>) {
        let FeedDelivery { producer, barrier, state, .. } = &mut self.delivery;
        let messages = producer.open_messages();
        let unsealed = self.source.unsealed();
        if messages == 0 && !unsealed.moves_position {
            return;
        }
        if let Some(time) = unsealed.event_time.filter(|_| messages > 0) {
            self.stage_latencies
                .read
                .add(Duration::from_micros(ctx.now.wall.0.saturating_sub(time)));
        }
        self.batch_bytes_at_budget_check = 0;
        state.clean_stop &= messages == 0;
        self.linger.closed(ctx.now.mono, producer.open_bytes());
        let id = producer.close(ctx.now.mono);
        barrier.record_sealed_batch(ctx.now.mono, id, messages > 0);
        self.source.sealed(id, messages);
    }

    /// Moves the ack barrier past the batches that are completely acked, tells the source, and
    /// requests a save.
    pub fn advance_ack_barrier(&mut self, ctx: &mut Ctx<'_>) {
        let FeedDelivery { producer, barrier, .. } = &mut self.delivery;
        let took = |took| self.stage_latencies.send.add(took);
        if let Some(below) = barrier.ack_batches_below(ctx.now.mono, producer.complete(), took) {
            self.source.acked(below);
            self.delivery.request_save(ctx);
            self.perform_source_action(ctx, Action::Moved);
        }
    }

    /// Records the feed's memory in the shard's budget. If `may_read`, it also reserves memory for
    /// each read that the source wants, and gives the source a credit, which is the permission for
    /// that read.
    pub fn charge_memory_and_grant_reads(
        &mut self,
        ctx: &mut Ctx<'_>,
        may_read: bool,
    ) -> Result<(), SourceError> {
        let mut starved_since = self.memory.waiting_for_memory_since.take();
        if ctx.budget.has_feeds_awaiting_memory() && self.delivery.producer.is_empty() {
            self.delivery.producer.trim();
        }
        for _ in 0..MAX_POLLS_PER_TURN {
            let mut input = self.source.input();
            let producer = &mut self.delivery.producer;
            self.memory.charge_held_bytes(ctx, producer, &input);
            if input.reads_side_by_side && may_read {
                self.source.plan_read(ctx.now, self.memory.free_bytes(ctx, producer));
                input = self.source.input();
            }
            let Some(bytes) = input.wanted.filter(|_| may_read) else { return Ok(()) };
            let allows_several = input.ignores_window
                || (input.reads_side_by_side && input.oversized == Oversized::None);
            producer.update_send_window(ctx.now.mono, self.memory.free_bytes(ctx, producer));
            let is_open = allows_several || !producer.is_send_window_full();
            if !is_open || ctx.commit_lane.failing() {
                return Ok(());
            }
            if !self.memory.reserve_for_read(ctx, producer, &input, bytes) {
                self.memory.waiting_for_memory_since = starved_since.or(Some(ctx.now.mono));
                return Ok(());
            }
            starved_since = None;
            self.handle_event(ctx, SourceEvent::Credit { linger: self.extra_linger() })?;
            if !allows_several {
                return Ok(());
            }
        }
        ctx.request_turn_at(Some(ctx.now.mono));
        Ok(())
    }

    /// Stops the source. The messages that it has appended are sealed into a batch, so that its
    /// next start continues after them.
    pub fn stop_source(&mut self, ctx: &mut Ctx<'_>, why: Stop) {
        self.awaited_save_generation = None;
        self.call_source(ctx, |source, cx| source.stop(cx, why));
        self.track_oversized_message();
        if why != Stop::Drain {
            self.delivery.barrier.end_commit(false);
            self.seal_batch(ctx);
        }
    }

    /// Discards every batch that is not acked; the source reads those messages again.
    pub fn rewind_to_acked(&mut self, ctx: &mut Ctx<'_>) {
        self.report_checkpointed_messages();
        self.call_source(ctx, |source, cx| source.rewind(cx));
        self.delivery.discard_unacked_batches(ctx);
    }

    /// Tells `exactly_once`, for each destination, which messages the source would not read again
    /// after a restart. Those need no protection against repeats.
    pub fn report_checkpointed_messages(&mut self) {
        let acked = self.delivery.barrier.acked_below();
        if let Some(exactly_once) = &mut self.delivery.producer.exactly_once {
            exactly_once.cover(|dest| self.source.covered(acked, dest));
        }
    }

    /// Passes an operator's abandon command, which gives up undelivered batches, to the source.
    pub fn handle_abandon_command(&mut self, ctx: &mut Ctx<'_>, command: u64, range: Abandon) {
        self.seal_batch(ctx);
        let earlier = self.abandon_command_number.replace(command);
        let result =
            self.call_source(ctx, |source, cx| source.abandon(cx, range.oldest, range.through));
        if let Err(why) = result {
            self.abandon_command_number = earlier;
            answer_admin_command(ctx, command, Err(Refused::Conflict(why)));
        }
    }

    /// Passes an operator's request for a snapshot to the source.
    pub fn request_table_snapshot(
        &mut self,
        ctx: &mut Ctx<'_>,
        command: u64,
        request: SnapshotRequest,
    ) {
        let done = format!("the snapshot of {} is queued", request.table);
        match self.call_source(ctx, |source, cx| source.snapshot(cx, request)) {
            Ok(()) => {
                let generation = self.delivery.request_immediate_save(ctx);
                self.answers_awaiting_save.push(AnswerAwaitingSave {
                    command_number: command,
                    save_generation: generation,
                    text: done,
                });
            }
            Err(why) => answer_admin_command(ctx, command, Err(Refused::Conflict(why))),
        }
    }

    /// Answers the admin commands whose effect has been saved to disk.
    pub fn answer_saved_commands(&mut self, ctx: &mut Ctx<'_>) {
        while self
            .answers_awaiting_save
            .first()
            .is_some_and(|first| ctx.commit_lane.reached(first.save_generation))
        {
            let AnswerAwaitingSave { command_number: command, text, .. } =
                self.answers_awaiting_save.remove(0);
            answer_admin_command(ctx, command, Ok(text));
        }
    }

    fn track_oversized_message(&mut self) {
        if self.memory.holds_oversize_permit() {
            self.memory.track_oversized_message(self.source.input().oversized);
        }
    }

    fn perform_source_action(&mut self, ctx: &mut Ctx<'_>, action: Action) {
        let delivery = &mut self.delivery;
        match action {
            Action::Pg(conn, command) => ctx.outputs.push(Output::Pg { conn, command }),
            Action::Spill(op) => ctx.outputs.push(Output::Spill { feed: self.id, op }),
            Action::Worker(request) => ctx.outputs.push(Output::Worker(self.id, request)),
            Action::Wake(at) => ctx.request_turn_at(Some(at)),
            Action::Report(reason, detail) => self.set_condition(reason, detail, ctx.now),
            Action::ReportProblem(problem) => self.set_problem(problem, ctx.now),
            Action::Log { is_warning, text } => delivery.log(ctx, is_warning, text),
            Action::CountError(detail) => delivery.count_error(detail),
            Action::Save => delivery.request_save(ctx),
            Action::SaveNow => {
                delivery.state.clean_stop = false;
                self.awaited_save_generation = Some(delivery.request_immediate_save(ctx));
            }
            Action::SaveBeforeSending => {
                self.generation_before_sending = delivery.request_immediate_save(ctx);
            }
            Action::Committed(result) => {
                delivery.barrier.end_commit(result.is_ok());
                self.commit_result = Some(result);
            }
            Action::Moved => {
                delivery.barrier.record_progress(ctx.now.mono);
                self.restart_backoff.reset();
            }
            Action::CompareNodes(cluster) => ctx.conns.clusters.handle_roster(&cluster, true),
            Action::CompareStarts { cluster, topic, partition } => {
                let message = ShardMessage::CompareStarts { cluster, topic, partition };
                ctx.outputs.push(Output::ToControl(message));
            }
            Action::NewEpoch => {
                self.report_checkpointed_messages();
                self.delivery.begin_epoch(ctx);
            }
            Action::Discard => {
                self.report_checkpointed_messages();
                self.delivery.discard_unacked_batches(ctx);
            }
            Action::Abandon(through) => {
                delivery.producer.abandon(ctx.now.mono, through);
                self.advance_ack_barrier(ctx);
            }
            Action::Abandoned(outcome) => match (self.abandon_command_number.take(), outcome) {
                (Some(command), Ok(text)) => {
                    delivery.state.last_abandon_at = ctx.now.wall.0;
                    let outcomes = &mut delivery.producer.outcomes;
                    outcomes.record((MessageOutcome::Lost, "abandoned"), 1, || text.clone());
                    let generation = delivery.request_immediate_save(ctx);
                    self.answers_awaiting_save.push(AnswerAwaitingSave {
                        command_number: command,
                        save_generation: generation,
                        text,
                    });
                }
                (Some(command), Err(why)) => {
                    answer_admin_command(ctx, command, Err(Refused::Conflict(why)))
                }
                (None, _) => {}
            },
        }
    }
}

/// Sends the answer to an operator's command to the control thread.
pub(super) fn answer_admin_command(ctx: &mut Ctx<'_>, order: u64, answer: Answer) {
    ctx.outputs.push(Output::ToControl(ShardMessage::CommandAnswered { order, answer }));
}

#[cfg(test)]
impl SourceRunner {
    pub fn set_abandon_command(&mut self, command: u64) {
        self.abandon_command_number = Some(command);
    }
}
