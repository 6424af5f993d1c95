//! The routed feed, which runs any [`Source`]: poll, route, admit, group, send, ack, persist,
//! commit. Read [`RoutedFeed::turn`] first.
//!
//! ```text
//! Backoff ⇄ Running ─▶ Draining ─▶ Closing ─▶ Ended     an orderly stop
//!           ⇅     └──▶ Failing ─────────────▶ Ended     an error that needs an operator
//!         Paused
//! ```
//! This file holds the life cycle. [`runner`] connects the source to the [`delivery`], which sends
//! through the [`sender`]; [`memory`] bounds the buffers, and [`health`] derives the status.
//! In a cluster of several nodes, [`routes`] keeps the node that each request goes to.

mod delivery;
mod drain;
mod health;
mod memory;
mod offsets;
mod probes;
mod routes;
mod runner;
mod sender;
mod sizing;
mod tails;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use self::delivery::FeedDelivery;
use self::health::RoutedHealth;
use self::runner::SourceRunner;
use super::cluster::dialer::Dialer;
use super::pipeline::context::Ctx;
use crate::batch::{FeedId, SourceKey};
use crate::commit::policy::{Backoff, CommitPolicy};
use crate::config::DeliveryPlan;
use crate::fanout::producer::Token;
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::Reply;
use crate::ingest::io::SourceEvent;
use crate::ingest::source::{Source, SourceError, Stop};
use crate::net::error::ConnFailure;
use crate::statefile::routed::{Checkpoint, DeliveryState, RoutedState};
use crate::statefile::store::SaveError;
use crate::status::admin_command::{Abandon, Refused, SnapshotOrder};
use crate::status::losses::Loss;
use crate::status::outcomes::MessageOutcome;
use crate::status::report::RoutedReport;
use crate::status::{Status, reason};
use crate::time::{Millis, Now};

/// A source with a backlog asks to keep each batch open for some extra time. The interval between
/// saves may then grow to this multiple of that time.
const SAVE_INTERVAL_LINGER_FACTOR: u32 = 4;
/// The interval between saves may also grow by 1 ms for this many bytes of the source's checkpoint.
/// Each save writes all of it, so its cost for each second would otherwise grow with its size.
const CHECKPOINT_BYTES_PER_MS: usize = 1024;

/// A routed source as the control thread hands it to its shard.
pub(crate) struct RoutedFeedSpec {
    /// The feed's id, which no other mirror feed or routed feed in this process has.
    pub id: FeedId,
    pub plan: Arc<DeliveryPlan>,
    pub source: Box<dyn Source>,
    /// The delivery counters and the epoch from the newest state file, or `None` at the first
    /// start.
    pub saved_delivery_state: Option<DeliveryState>,
    /// The destination offsets that `exactly_once` saved in the state file, if any.
    pub saved_exactly_once_offsets: Option<RoutedState>,
    /// The last ack of each destination partition, if the state file has them.
    pub saved_tails: Option<RoutedState>,
    /// State-file entries from earlier configurations of this source. Every save writes them again,
    /// so that a return to such a configuration finds its position.
    pub entries_of_earlier_configs: Vec<RoutedState>,
    /// The highest generation number among the source's state files. New saves get higher numbers
    /// (I4).
    pub state_file_generation: u64,
    pub reset_gap: Option<ResetGap>,
}

/// The data that a source has skipped by starting anew after a reset.
pub(crate) struct ResetGap {
    pub why: String,
    /// It arises from this start, and not from an earlier one.
    pub is_new: bool,
}

impl std::fmt::Debug for RoutedFeedSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.plan.key)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoutedStage {
    /// The source is stopped, and will be started at `until`.
    Backoff {
        until: Millis,
    },
    Running,
    Paused,
    /// The daemon is stopping. The feed finishes its partly sent batches, at most until `until`.
    Draining {
        until: Millis,
    },
    /// The daemon is stopping. The feed waits for the save with this `generation`, and then, at
    /// most until `until`, for the source to commit it upstream.
    Closing {
        generation: u64,
        until: Millis,
    },
    /// The source has met a message that it cannot deliver. The feed delivers the batches before
    /// that message, at most until `until`, and then ends.
    Failing {
        until: Millis,
    },
    Ended,
}

/// The feed of one routed source. It decides when the source starts, pauses, retries and stops.
pub(crate) struct RoutedFeed {
    id: FeedId,
    stage: RoutedStage,
    runner: SourceRunner,
    commit_policy: CommitPolicy,
    /// Whether status counts a [`ResetGap`] beside the gaps of the source.
    has_reset_gap: bool,
    /// The total of acked bytes when the last save began. The bytes acked since then would be sent
    /// again if the daemon were killed.
    acked_bytes_at_last_save: u64,
    /// See [`CHECKPOINT_BYTES_PER_MS`].
    save_interval_for_size: Duration,
    /// Both clocks at the latest turn, which convert the time of an ack for the state file.
    last_turn_at: Now,
}

impl RoutedFeed {
    pub fn new(spec: RoutedFeedSpec, ctx: &mut Ctx<'_>) -> RoutedFeed {
        let RoutedFeedSpec {
            id,
            plan,
            source,
            saved_delivery_state: saved,
            saved_exactly_once_offsets: offsets,
            reset_gap,
            saved_tails,
            ..
        } = spec;
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let policy = CommitPolicy::new(source.mode(), &plan);
        let key = plan.key.clone();
        let cluster = plan.to.clone();
        let dialer = Dialer { feed: id, source: key, cluster, backoff: backoff.clone() };
        let mut delivery = FeedDelivery::new(ctx, plan, dialer, saved);
        delivery.restore_exactly_once(ctx, offsets.as_ref());
        let outcomes = &mut delivery.producer.outcomes;
        outcomes.set_time(ctx.now.wall);
        if let Some(gap) = reset_gap.as_ref().filter(|gap| gap.is_new) {
            outcomes.record((MessageOutcome::Lost, "gap"), 1, || gap.why.clone());
        }
        delivery.restore_tails(ctx.now, saved_tails.as_ref());
        RoutedFeed {
            id,
            has_reset_gap: reset_gap.is_some(),
            stage: RoutedStage::Backoff { until: ctx.now.mono },
            last_turn_at: ctx.now,
            commit_policy: policy,
            acked_bytes_at_last_save: delivery.state.counters.bytes,
            save_interval_for_size: Duration::ZERO,
            runner: SourceRunner::new(ctx.now, id, source, delivery, backoff),
        }
    }

    /// Runs one turn of the feed: commits, polls the source, seals a batch, sends, and passes acks
    /// on, as far as the current stage allows.
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        self.last_turn_at = ctx.now;
        self.runner.answer_saved_commands(ctx);
        self.commit_upstream(ctx);
        self.update_stage(ctx);
        let is_backing_off = matches!(self.stage, RoutedStage::Backoff { .. });
        if self.stage == RoutedStage::Running
            || (is_backing_off && self.runner.source.input().has_local_backlog)
        {
            self.run_source_step(ctx, SourceRunner::poll_source);
        }
        if !self.is_ended() {
            self.runner.seal_if_due(ctx);
            self.send_due_requests(ctx);
            self.runner.advance_ack_barrier(ctx);
            ctx.request_turn_at(self.runner.delivery.next_request_due_at(ctx.now.mono));
        }
        let may_read = self.stage == RoutedStage::Running;
        self.run_source_step(ctx, |runner, ctx| {
            runner.charge_memory_and_grant_reads(ctx, may_read)
        });
        self.run_source_step(ctx, |runner, ctx| {
            runner.call_source(ctx, |source, cx| source.handle_timeout(cx))
        });
        // The source may have finished a commit during the calls above. If so, request another turn
        // to handle its result.
        ctx.request_turn_at(self.runner.commit_result.as_ref().map(|_| ctx.now.mono));
        if let RoutedStage::Backoff { until }
        | RoutedStage::Draining { until }
        | RoutedStage::Failing { until } = self.stage
        {
            ctx.request_turn_at(Some(until));
        }
        self.adjust_save_interval(ctx);
    }

    /// Whether the feed has finished, after an orderly stop or an error.
    pub fn is_ended(&self) -> bool {
        self.stage == RoutedStage::Ended
    }

    /// Whether the feed still needs connections while the daemon stops, to finish partly sent
    /// batches.
    pub fn is_finishing_batches(&self) -> bool {
        matches!(self.stage, RoutedStage::Draining { .. } | RoutedStage::Failing { .. })
            && self.runner.delivery.producer.is_half_done()
    }

    /// Whether an error or an orderly stop has ended the polling of the source. Only an operator
    /// can restart it.
    pub fn has_stopped_polling(&self) -> bool {
        matches!(self.stage, RoutedStage::Failing { .. } | RoutedStage::Ended)
    }

    /// Closes the source's connections and frees its buffers, when an ended feed is removed.
    pub fn release_resources(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.rewind_to_acked(ctx);
        self.runner.stop_source(ctx, Stop::Suspend);
        self.runner.memory.release_all_memory(ctx);
    }

    pub fn handle_event(&mut self, ctx: &mut Ctx<'_>, event: SourceEvent) {
        self.run_source_step(ctx, |runner, ctx| runner.handle_event(ctx, event));
    }

    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        token: Token,
        reply: Result<Reply, Failure>,
    ) {
        if matches!(token, Token::Send(_)) && reply.is_ok() {
            self.runner.memory.record_ack(ctx.now.mono);
        }
        self.runner.delivery.handle_reply(ctx, conn, token, reply);
    }

    /// Tells a source that reads an Iggy cluster what is known of its nodes.
    pub fn handle_cluster_view(&mut self, ctx: &Ctx<'_>) {
        let source = &mut self.runner.source;
        if let Some(view) = source.upstream_cluster().and_then(|key| ctx.conns.clusters.view(key)) {
            source.handle_evidence(view.evidence.clone(), view.dial_order());
        }
    }

    pub fn handle_node_identity_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        reply: Result<Reply, Failure>,
    ) {
        self.runner.delivery.handle_node_identity_reply(ctx, conn, reply);
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        if !self.has_stopped_polling() {
            self.runner.delivery.handle_conn_down(ctx, conn, cause);
        }
    }

    pub fn handle_oversize_permit(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.memory.handle_oversize_permit(ctx, &self.runner.source.input());
    }

    /// Handles an operator's restart command: the source starts again from its acked position, even
    /// if an error has stopped it.
    pub fn handle_restart(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.draining
            || matches!(self.stage, RoutedStage::Draining { .. } | RoutedStage::Closing { .. })
        {
            return;
        }
        self.runner.rewind_to_acked(ctx);
        self.runner.stop_source(ctx, Stop::Suspend);
        self.runner.restart_backoff.reset();
        self.commit_policy.reset();
        self.runner.set_condition(reason::CONNECTING, String::new(), ctx.now);
        self.start_source(ctx);
    }

    pub fn handle_abandon_command(&mut self, ctx: &mut Ctx<'_>, command: u64, range: Abandon) {
        match self.reason_to_refuse_commands(ctx) {
            Some(why) => {
                runner::answer_admin_command(ctx, command, Err(Refused::Conflict(why.into())))
            }
            None => self.runner.handle_abandon_command(ctx, command, range),
        }
    }

    pub fn handle_snapshot_command(&mut self, ctx: &mut Ctx<'_>, order: SnapshotOrder) {
        // The request must be saved, which is impossible until the feed has an entry in the state
        // file.
        let is_new = !self.runner.delivery.has_state_file_entry();
        let too_early = is_new.then_some("the source has not started yet: wait until it runs");
        match self.reason_to_refuse_commands(ctx).or(too_early) {
            Some(why) => {
                runner::answer_admin_command(ctx, order.number, Err(Refused::Conflict(why.into())))
            }
            None => self.runner.request_table_snapshot(ctx, order.number, order.request),
        }
    }

    /// The reason why an operator's command cannot be accepted at the moment, if there is one.
    fn reason_to_refuse_commands(&self, ctx: &Ctx<'_>) -> Option<&'static str> {
        match (ctx.draining, self.has_stopped_polling()) {
            (true, _) => Some("the daemon is stopping"),
            (_, true) => {
                Some("the source has stopped: first remove the cause that its status names")
            }
            _ => None,
        }
    }

    /// The losses that the feed has found since the last call.
    pub fn take_new_losses(&mut self) -> Vec<Loss> {
        self.runner.delivery.producer.outcomes.take_new_losses()
    }

    /// Notes that a save of the state file begins. Returns the number of acked batches that the
    /// save covers, or `None` if the feed has no entry in the file yet.
    pub fn begin_save(&mut self, now: Millis) -> Option<u64> {
        let delivery = &mut self.runner.delivery;
        self.acked_bytes_at_last_save = delivery.state.counters.bytes;
        delivery.has_state_file_entry().then(|| delivery.barrier.begin_save(now))
    }

    /// The feed's entry for the state file, if it has one yet.
    pub fn state_file_entry(&mut self) -> Option<RoutedState> {
        let SourceRunner { delivery, source, .. } = &mut self.runner;
        let entry =
            || RoutedState { delivery: delivery.state.clone(), checkpoint: source.checkpoint() };
        let entry = delivery.has_state_file_entry().then(entry)?;
        if let Checkpoint::Opaque(saved) = &entry.checkpoint {
            let millis = saved.bytes.len() / CHECKPOINT_BYTES_PER_MS;
            self.save_interval_for_size = Duration::from_millis(millis as u64);
        }
        Some(entry)
    }

    /// The state-file entry with the destination offsets of `exactly_once`. It is saved together
    /// with [`RoutedFeed::state_file_entry`].
    pub fn begin_offsets_save(&mut self) -> Option<RoutedState> {
        self.runner.report_checkpointed_messages();
        self.runner.delivery.begin_offsets_save()
    }

    /// The state-file entry with the last ack of each destination partition. It is saved together
    /// with `own_entry`, the result of [`RoutedFeed::state_file_entry`].
    pub fn tails_entry(&self, own_entry: &RoutedState) -> Option<RoutedState> {
        let delivery = &self.runner.delivery;
        // A further entry needs version 6 of the state file. A capture that needs it for nothing
        // else stays at version 5, which every release reads, unless a topic acks from memory.
        let has_version_6 = matches!(own_entry.checkpoint, Checkpoint::Opaque(_))
            || delivery.plan.exactly_once.is_some();
        delivery.tails_entry(self.last_turn_at, has_version_6)
    }

    /// Handles the completion of the latest save: its checkpoint is on disk, so the source may
    /// commit it.
    pub fn handle_saved(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(exactly_once) = &mut self.runner.delivery.producer.exactly_once {
            exactly_once.handle_saved();
        }
        if let Some(took) = self.runner.delivery.barrier.end_save(ctx.now.mono, true) {
            self.runner.stage_latencies.save.add(took);
            self.runner.source.saved();
        }
        self.commit_upstream(ctx);
    }

    /// Counts a failed save. The commit lane retries the save, whatever the source's mode is.
    pub fn handle_save_error(&mut self, ctx: &Ctx<'_>, error: &SaveError) {
        self.runner.delivery.barrier.end_save(ctx.now.mono, false);
        self.runner.delivery.count_stalling_error(error.to_string());
    }

    /// The key of the feed's source, and the time up to which the source's lag includes everything
    /// that was written upstream.
    pub fn source_key_and_lag_time(&self) -> (&SourceKey, Option<Millis>) {
        (&self.runner.delivery.plan.key, self.runner.source.lag_as_of())
    }

    pub fn status_report(&self, now: Now) -> RoutedReport {
        let SourceRunner { source, delivery, .. } = &self.runner;
        let FeedDelivery { plan, producer, barrier, state, .. } = delivery;
        let unreachable = delivery.connection_error();
        let last_error = delivery.last_error();
        let policy = &self.commit_policy;
        let input = source.input();
        let starved_since = self.runner.memory.waiting_for_memory_since;
        let health = RoutedHealth {
            plan,
            barrier,
            commit_policy: policy,
            producer,
            source_input: input,
            waiting_for_memory_since: starved_since,
            destination_down_since: delivery.destination_down_since(),
            connection_error: unreachable,
            failed_write: delivery.failed_write(),
            possible_repeats_reason: delivery.possible_repeats_note(now.mono),
            last_error,
        };
        let mut status = source.status(now.mono);
        if self.has_reset_gap {
            *status.gaps.get_or_insert(0) += 1;
        }
        let condition = health.current_condition(&self.runner.condition, now);
        RoutedReport {
            id: self.id,
            source: plan.key.clone(),
            condition: health::with_loss(condition, status.loss_meanwhile),
            status,
            held_by: producer.pinned_by().cloned(),
            restart_may_repeat: producer.restart_may_repeat(),
            pending_batches: barrier.unacked_batches(),
            pending_bytes: producer.pending_bytes() as u64,
            counters: state.counters,
            stages: self.runner.stage_latencies.clone(),
            outlet: producer.counters(),
            outcomes: producer.outcomes.clone(),
            rules: plan.rules.clone(),
            destinations: producer.destinations(),
            topics_acking_from_memory: producer.topics_acking_from_memory(),
            last_error: last_error.into(),
            failures: barrier.failures_since_progress(),
            last_abandon_at: state.last_abandon_at,
            epoch: state.epoch,
        }
    }

    /// Runs a step that calls the source, and handles the source's error.
    fn run_source_step(
        &mut self,
        ctx: &mut Ctx<'_>,
        step: impl FnOnce(&mut SourceRunner, &mut Ctx<'_>) -> Result<(), SourceError>,
    ) {
        if let Err(error) = step(&mut self.runner, ctx) {
            self.handle_source_error(ctx, error);
        }
    }

    fn enter_stage(&mut self, stage: RoutedStage) {
        self.stage = stage;
        self.runner.is_paused_or_ended = matches!(stage, RoutedStage::Paused | RoutedStage::Ended);
    }

    /// Changes the stage if the daemon is stopping, an operator has paused or resumed the source,
    /// or the stage's deadline has passed.
    fn update_stage(&mut self, ctx: &mut Ctx<'_>) {
        match self.stage {
            RoutedStage::Closing { generation, until } if ctx.commit_lane.reached(generation) => {
                match self.runner.delivery.barrier.is_committing() && ctx.now.mono < until {
                    true => ctx.request_turn_at(Some(until)),
                    false => self.finish_orderly_stop(ctx),
                }
            }
            RoutedStage::Closing { .. } | RoutedStage::Ended => {}
            RoutedStage::Failing { until } => self.end_once_delivered(ctx, until),
            RoutedStage::Draining { until } => self.finish_draining(ctx, until),
            _ if ctx.draining => {
                let until = ctx.now.mono + self.runner.delivery.plan.commit_stop_grace;
                self.runner.set_condition(reason::DRAINING, String::new(), ctx.now);
                self.runner.stop_source(ctx, Stop::Drain);
                self.enter_stage(RoutedStage::Draining { until });
                self.finish_draining(ctx, until);
            }
            RoutedStage::Paused if ctx.paused => {}
            _ if ctx.paused => self.pause(ctx),
            RoutedStage::Backoff { until } if ctx.now.mono < until => {}
            RoutedStage::Backoff { .. } | RoutedStage::Paused => self.start_source(ctx),
            RoutedStage::Running => {}
        }
    }

    fn start_source(&mut self, ctx: &mut Ctx<'_>) {
        self.enter_stage(RoutedStage::Running);
        self.run_source_step(ctx, |runner, ctx| {
            runner.call_source(ctx, |source, cx| source.start(cx))
        });
    }

    fn send_due_requests(&mut self, ctx: &mut Ctx<'_>) {
        let may_send = match self.stage {
            RoutedStage::Paused | RoutedStage::Closing { .. } => false,
            RoutedStage::Failing { .. } => !ctx.paused,
            _ => true,
        };
        let may_send = may_send && !self.runner.sends_await_save(ctx);
        self.runner.delivery.send_due_requests(ctx, may_send);
    }

    /// Lets the source commit the saved checkpoint upstream. If the commit fails, the
    /// [`CommitPolicy`] decides between a retry and a stop.
    fn commit_upstream(&mut self, ctx: &mut Ctx<'_>) {
        self.handle_commit_result(ctx);
        if self.commit_policy.may_commit(ctx.now.mono)
            && let Some(durable) = self.runner.delivery.barrier.begin_commit()
        {
            self.commit_policy.set_mode(self.runner.source.mode());
            self.runner.call_source(ctx, |source, cx| source.commit(cx, durable));
            self.handle_commit_result(ctx);
        }
        ctx.request_turn_at(self.commit_policy.commit_retry_at().filter(|at| *at > ctx.now.mono));
    }

    fn handle_commit_result(&mut self, ctx: &mut Ctx<'_>) {
        match self.runner.commit_result.take() {
            None => {}
            Some(Ok(())) => self.commit_policy.reset(),
            Some(Err(error))
                if self.commit_policy.handle_failure(ctx.now.mono, error.clone(), ctx.rng) =>
            {
                self.runner.delivery.count_error(error);
            }
            Some(Err(error)) => {
                self.handle_source_error(ctx, SourceError::Fatal(reason::COMMIT_FAILED, error));
            }
        }
    }

    /// Saves less often while the source works through a backlog, or if its checkpoint is large. It
    /// does so only while the unsaved and the pending bytes together stay below
    /// `max_in_flight_batches` full batches, which limits how much is sent again after a kill.
    fn adjust_save_interval(&self, ctx: &mut Ctx<'_>) {
        let FeedDelivery { plan, producer, state, .. } = &self.runner.delivery;
        let unsaved = state.counters.bytes.saturating_sub(self.acked_bytes_at_last_save);
        let may_wait = unsaved + (producer.pending_bytes() as u64) < plan.window_bytes()
            && self.runner.condition.status == Status::Running;
        let for_backlog = self.runner.extra_linger() * SAVE_INTERVAL_LINGER_FACTOR;
        let interval = for_backlog.max(self.save_interval_for_size);
        ctx.commit_lane.set_interval(if may_wait { interval } else { Duration::ZERO });
    }

    #[cold]
    fn handle_source_error(&mut self, ctx: &mut Ctx<'_>, error: SourceError) {
        let has_ended_or_closes =
            self.has_stopped_polling() || matches!(self.stage, RoutedStage::Closing { .. });
        let runner = &mut self.runner;
        let is_bad_message = matches!(error.kind(), SourceError::BadMessage(..));
        let is_retried = matches!(error.kind(), SourceError::Retry(..));
        match error.into_problem() {
            // Ignore the error of a source that has stopped or is about to close, because a retry
            // would start it again.
            _ if has_ended_or_closes => {}
            problem if is_retried => {
                runner.delivery.count_stalling_error(problem.detail.clone());
                runner.set_problem(problem, ctx.now);
                runner.stop_source(ctx, Stop::Suspend);
                let until = ctx.now.mono + runner.restart_backoff.failed(ctx.rng);
                self.enter_stage(RoutedStage::Backoff { until });
            }
            problem => {
                runner.delivery.count_error(problem.detail.clone());
                runner.set_problem(problem, ctx.now);
                runner.stop_source(ctx, Stop::Fail);
                if !is_bad_message {
                    return self.end_after_error(ctx);
                }
                // Deliver and save the batches before the bad message first. Otherwise every
                // restart would repeat those that were partly sent.
                runner.delivery.request_save(ctx);
                let until = ctx.now.mono + runner.delivery.plan.commit_stop_grace;
                self.enter_stage(RoutedStage::Failing { until });
                self.end_once_delivered(ctx, until);
            }
        }
    }

    fn pause(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.set_condition(reason::PAUSED, String::new(), ctx.now);
        self.runner.stop_source(ctx, Stop::Suspend);
        // Only one feed of the daemon can hold the oversize permit. A paused feed must not keep it,
        // so it drops the oversized message and reads it again later.
        if self.runner.memory.holds_oversize_permit() {
            self.runner.rewind_to_acked(ctx);
            self.runner.memory.release_all_memory(ctx);
        }
        self.enter_stage(RoutedStage::Paused);
    }

    /// Finishes the partly sent batches during a drain, unless the source is paused. Returns
    /// whether a reply is outstanding, or such a batch can still be finished.
    fn send_while_draining(&mut self, ctx: &mut Ctx<'_>, until: Millis) -> bool {
        let now = ctx.now.mono;
        self.runner.delivery.begin_drain(now, if ctx.paused { now } else { until });
        self.send_due_requests(ctx);
        let waits_until = self.runner.delivery.drain_waits_until(ctx);
        ctx.request_turn_at(waits_until);
        let producer = &self.runner.delivery.producer;
        let awaits_save = self.runner.sends_await_save(ctx) && producer.is_half_done();
        waits_until.is_some() || producer.outstanding() > 0 || awaits_save
    }

    fn finish_draining(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        if self.send_while_draining(ctx, until) && ctx.now.mono < until {
            return;
        }
        self.runner.advance_ack_barrier(ctx);
        let delivery = &mut self.runner.delivery;
        if !delivery.has_state_file_entry() {
            return self.finish_orderly_stop(ctx);
        }
        if delivery.producer.is_half_done() && delivery.producer.exactly_once.is_none() {
            let text =
                "not every batch was finished: the next start repeats messages, under their ids";
            delivery.log(ctx, true, text.to_owned());
        }
        delivery.state.clean_stop =
            delivery.producer.is_empty() && !self.runner.source.may_repeat();
        let generation = delivery.request_immediate_save(ctx);
        self.enter_stage(RoutedStage::Closing { generation, until });
    }

    fn finish_orderly_stop(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.stop_source(ctx, Stop::Close);
        self.runner.memory.release_all_memory(ctx);
        self.runner.set_condition(reason::DRAINED, String::new(), ctx.now);
        self.enter_stage(RoutedStage::Ended);
    }

    fn end_once_delivered(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        self.runner.advance_ack_barrier(ctx);
        let is_waiting = match (ctx.draining, ctx.paused) {
            (true, _) => self.send_while_draining(ctx, until),
            (false, true) => self.runner.delivery.producer.outstanding() > 0,
            (false, false) => !self.runner.delivery.producer.is_empty(),
        };
        if !is_waiting || ctx.now.mono >= until {
            self.end_after_error(ctx);
        }
    }

    /// Ends the feed after an error, and frees its buffers for other feeds.
    fn end_after_error(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.rewind_to_acked(ctx);
        self.runner.memory.release_all_memory(ctx);
        self.enter_stage(RoutedStage::Ended);
        if self.runner.delivery.has_state_file_entry() {
            self.runner.delivery.request_save(ctx);
        }
    }
}
