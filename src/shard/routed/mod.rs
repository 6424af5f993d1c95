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

mod delivery;
mod health;
mod memory;
mod offsets;
mod runner;
mod sender;
mod sizing;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::delivery::FeedDelivery;
use self::health::RoutedHealth;
use self::runner::SourceRunner;
use super::admin_command::{Abandon, Refused, SnapshotOrder};
use super::cluster::rotation::Dialer;
use super::event::{ConnFailure, ConnId, Failure, SaveError};
use super::pipeline::context::Ctx;
use super::snapshot::RoutedSnapshot;
use crate::batch::{FeedId, SourceKey};
use crate::commit::policy::{Backoff, CommitPolicy};
use crate::config::DeliveryPlan;
use crate::fanout::producer::Token;
use crate::iggy_wire::Reply;
use crate::ingest::io::SourceEvent;
use crate::ingest::source::{Source, SourceError, Stop};
use crate::statefile::routed::{DeliveryState, RoutedState};
use crate::status::{Status, condition, reason};
use crate::time::{Millis, Now};

/// A source with a backlog asks to keep each batch open for some extra time. The interval between
/// saves may then grow to this multiple of that time.
const LINGERS_PER_SAVE: u32 = 4;

/// A routed source as the control thread hands it to its shard.
pub(crate) struct RoutedSpec {
    /// The feed's id, which no other mirror feed or routed feed in this process has.
    pub id: FeedId,
    pub plan: Arc<DeliveryPlan>,
    pub source: Box<dyn Source>,
    /// The delivery counters and the epoch from the newest state file, or `None` at the first
    /// start.
    pub saved: Option<DeliveryState>,
    /// The destination offsets that `exactly_once` saved in the state file, if any.
    pub offsets: Option<RoutedState>,
    /// State-file entries from earlier configurations of this source. Every save writes them again,
    /// so that a return to such a configuration finds its position.
    pub carried: Vec<RoutedState>,
    /// The highest generation number among the source's state files. New saves get higher numbers
    /// (I4).
    pub generation: u64,
}

impl std::fmt::Debug for RoutedSpec {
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
    /// The daemon is stopping. The feed waits for the sends in flight, at most until `until`.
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
    policy: CommitPolicy,
    /// The total of acked bytes when the last save began. The bytes acked since then would be sent
    /// again if the daemon were killed.
    saved_bytes: u64,
}

impl RoutedFeed {
    pub fn new(spec: RoutedSpec, ctx: &mut Ctx<'_>) -> RoutedFeed {
        let RoutedSpec { id, plan, source, saved, offsets, .. } = spec;
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let policy = CommitPolicy::new(source.mode(), &plan);
        let (key, cluster) = (plan.key.clone(), plan.to.clone());
        let dialer = Dialer { feed: id, source: key, cluster, backoff: backoff.clone() };
        let mut delivery = FeedDelivery::new(ctx, plan, dialer, saved);
        delivery.restore_offsets(ctx, offsets.as_ref());
        RoutedFeed {
            id,
            stage: RoutedStage::Backoff { until: ctx.now.mono },
            policy,
            saved_bytes: delivery.state.counters.bytes,
            runner: SourceRunner::new(ctx.now, id, source, delivery, backoff),
        }
    }

    /// Runs one turn of the feed: commits, polls the source, seals a batch, sends, and passes acks
    /// on, as far as the current stage allows.
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.answer_saved(ctx);
        self.commit(ctx);
        self.update_stage(ctx);
        if self.stage == RoutedStage::Running {
            self.run(ctx, SourceRunner::poll_source);
        }
        if !self.is_ended() {
            self.runner.seal_if_due(ctx);
            self.send(ctx);
            self.runner.pass_acked_batches(ctx);
            ctx.wake(self.runner.delivery.wake_at(ctx.now.mono));
        }
        let may_read = self.stage == RoutedStage::Running;
        self.run(ctx, |runner, ctx| runner.account(ctx, may_read));
        self.run(ctx, |runner, ctx| runner.call(ctx, |source, cx| source.handle_timeout(cx)));
        // The source may have finished a commit during the calls above. If so, request another turn
        // to handle its result.
        ctx.wake(self.runner.commit_result.as_ref().map(|_| ctx.now.mono));
        if let RoutedStage::Backoff { until }
        | RoutedStage::Draining { until }
        | RoutedStage::Failing { until } = self.stage
        {
            ctx.wake(Some(until));
        }
        self.pace_saves(ctx);
    }

    /// Whether the feed has finished, after an orderly stop or an error.
    pub fn is_ended(&self) -> bool {
        self.stage == RoutedStage::Ended
    }

    /// Whether an error or an orderly stop has ended the polling of the source. Only an operator
    /// can restart it.
    pub fn has_stopped(&self) -> bool {
        matches!(self.stage, RoutedStage::Failing { .. } | RoutedStage::Ended)
    }

    /// Closes the source's connections and frees its buffers, when an ended feed is removed.
    pub fn release(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.rewind(ctx);
        self.runner.stop(ctx, Stop::Suspend);
        self.runner.memory.release(ctx);
    }

    pub fn handle_event(&mut self, ctx: &mut Ctx<'_>, event: SourceEvent) {
        self.run(ctx, |runner, ctx| runner.handle_event(ctx, event));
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

    pub fn handle_probe(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, reply: Result<Reply, Failure>) {
        self.runner.delivery.handle_probe(ctx, conn, reply);
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        if !self.has_stopped() {
            self.runner.delivery.handle_conn_down(ctx, conn, cause);
        }
    }

    pub fn handle_oversize_permit(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.memory.handle_permit(ctx, &self.runner.source.input());
    }

    /// Handles an operator's restart command: the source starts again from its acked position, even
    /// if an error has stopped it.
    pub fn handle_restart(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.draining
            || matches!(self.stage, RoutedStage::Draining { .. } | RoutedStage::Closing { .. })
        {
            return;
        }
        self.runner.rewind(ctx);
        self.runner.stop(ctx, Stop::Suspend);
        self.runner.backoff.reset();
        self.policy.reset();
        self.runner.report(reason::CONNECTING, String::new(), ctx.now);
        self.start(ctx);
    }

    pub fn handle_abandon(&mut self, ctx: &mut Ctx<'_>, command: u64, range: Abandon) {
        match self.command_refusal(ctx) {
            Some(why) => runner::answer(ctx, command, Err(Refused::Conflict(why.into()))),
            None => self.runner.abandon(ctx, command, range),
        }
    }

    pub fn handle_snapshot(&mut self, ctx: &mut Ctx<'_>, order: SnapshotOrder) {
        // The request must be saved, which is impossible until the feed has an entry in the state
        // file.
        let is_new = !self.runner.delivery.has_state_entry();
        let too_early = is_new.then_some("the source has not started yet: wait until it runs");
        match self.command_refusal(ctx).or(too_early) {
            Some(why) => runner::answer(ctx, order.number, Err(Refused::Conflict(why.into()))),
            None => self.runner.snapshot(ctx, order.number, order.request),
        }
    }

    /// The reason why an operator's command cannot be accepted at the moment, if there is one.
    fn command_refusal(&self, ctx: &Ctx<'_>) -> Option<&'static str> {
        match (ctx.draining, self.has_stopped()) {
            (true, _) => Some("the daemon is stopping"),
            (_, true) => {
                Some("the source has stopped: first remove the cause that its status names")
            }
            _ => None,
        }
    }

    /// Notes that a save of the state file begins. Returns the number of acked batches that the
    /// save covers, or `None` if the feed has no entry in the file yet.
    pub fn begin_save(&mut self, now: Millis) -> Option<u64> {
        let delivery = &mut self.runner.delivery;
        self.saved_bytes = delivery.state.counters.bytes;
        delivery.has_state_entry().then(|| delivery.barrier.begin_save(now))
    }

    /// The feed's entry for the state file, if it has one yet.
    pub fn entry(&mut self) -> Option<RoutedState> {
        let SourceRunner { delivery, source, .. } = &mut self.runner;
        let entry =
            || RoutedState { delivery: delivery.state.clone(), checkpoint: source.checkpoint() };
        delivery.has_state_entry().then(entry)
    }

    /// The state-file entry with the destination offsets of `exactly_once`. It is saved together
    /// with [`RoutedFeed::entry`].
    pub fn offsets(&mut self) -> Option<RoutedState> {
        self.runner.report_covered_messages();
        self.runner.delivery.offsets()
    }

    /// Handles the completion of the latest save: its checkpoint is on disk, so the source may
    /// commit it.
    pub fn handle_saved(&mut self, ctx: &mut Ctx<'_>) {
        self.runner
            .delivery
            .producer
            .exactly_once
            .iter_mut()
            .for_each(|exactly_once| exactly_once.handle_saved());
        if let Some(took) = self.runner.delivery.barrier.end_save(ctx.now.mono, true) {
            self.runner.stages.save.add(took);
            self.runner.source.saved();
        }
        self.commit(ctx);
    }

    /// Counts a failed save. The commit lane retries the save, whatever the source's mode is.
    pub fn handle_save_error(&mut self, ctx: &Ctx<'_>, error: &SaveError) {
        self.runner.delivery.barrier.end_save(ctx.now.mono, false);
        self.runner.delivery.count_failure(error.to_string());
    }

    /// The key of the feed's source, and the time up to which the source's lag includes everything
    /// that was written upstream.
    pub fn lag_as_of(&self) -> (&SourceKey, Option<Millis>) {
        (&self.runner.delivery.plan.key, self.runner.source.lag_as_of())
    }

    pub fn snapshot(&self, now: Now) -> RoutedSnapshot {
        let SourceRunner { source, delivery, .. } = &self.runner;
        let FeedDelivery { plan, producer, barrier, state, .. } = delivery;
        let (unreachable, last_error) = (delivery.connection_error(), delivery.last_error());
        let (policy, input) = (&self.policy, source.input());
        let starved_since = self.runner.memory.starved_since;
        let health = RoutedHealth {
            plan,
            barrier,
            policy,
            producer,
            input,
            starved_since,
            down_since: delivery.down_since(),
            unreachable,
            possible_repeats: delivery.possible_repeats(now.mono),
            last_error,
        };
        RoutedSnapshot {
            id: self.id,
            source: plan.key.clone(),
            condition: health.condition(&self.runner.condition, now),
            status: source.status(now.mono),
            held_by: producer.pinned_by().cloned(),
            pending_batches: barrier.pending(),
            pending_bytes: producer.pending_bytes() as u64,
            counters: state.counters,
            stages: self.runner.stages.clone(),
            outlet: producer.counters(),
            outcomes: producer.outcomes.clone(),
            destinations: producer.destinations(),
            last_error: last_error.into(),
            failures: barrier.failures(),
            last_abandon_at: state.last_abandon_at,
            epoch: state.epoch,
        }
    }

    /// Runs a step that calls the source, and handles the source's error.
    fn run(
        &mut self,
        ctx: &mut Ctx<'_>,
        step: impl FnOnce(&mut SourceRunner, &mut Ctx<'_>) -> Result<(), SourceError>,
    ) {
        if let Err(error) = step(&mut self.runner, ctx) {
            self.handle_error(ctx, error);
        }
    }

    fn enter(&mut self, stage: RoutedStage) {
        self.stage = stage;
        self.runner.is_idle = matches!(stage, RoutedStage::Paused | RoutedStage::Ended);
    }

    /// Changes the stage if the daemon is stopping, an operator has paused or resumed the source,
    /// or the stage's deadline has passed.
    fn update_stage(&mut self, ctx: &mut Ctx<'_>) {
        match self.stage {
            RoutedStage::Closing { generation, until } if ctx.lane.reached(generation) => {
                match self.runner.delivery.barrier.is_committing() && ctx.now.mono < until {
                    true => ctx.wake(Some(until)),
                    false => self.close(ctx),
                }
            }
            RoutedStage::Closing { .. } | RoutedStage::Ended => {}
            RoutedStage::Failing { until } => self.finish_failing(ctx, until),
            RoutedStage::Draining { until } => self.finish_draining(ctx, until),
            _ if ctx.draining => {
                let until = ctx.now.mono + self.runner.delivery.plan.commit_stop_grace;
                self.runner.report(reason::DRAINING, String::new(), ctx.now);
                self.runner.stop(ctx, Stop::Drain);
                self.enter(RoutedStage::Draining { until });
                self.finish_draining(ctx, until);
            }
            RoutedStage::Paused if ctx.paused => {}
            _ if ctx.paused => self.pause(ctx),
            RoutedStage::Backoff { until } if ctx.now.mono < until => {}
            RoutedStage::Backoff { .. } | RoutedStage::Paused => self.start(ctx),
            RoutedStage::Running => {}
        }
    }

    fn start(&mut self, ctx: &mut Ctx<'_>) {
        self.enter(RoutedStage::Running);
        self.run(ctx, |runner, ctx| runner.call(ctx, |source, cx| source.start(cx)));
    }

    fn send(&mut self, ctx: &mut Ctx<'_>) {
        let may_send = match self.stage {
            RoutedStage::Paused | RoutedStage::Closing { .. } => false,
            RoutedStage::Failing { .. } => !ctx.paused,
            _ => true,
        };
        self.runner.delivery.send(ctx, may_send);
    }

    /// Lets the source commit the saved checkpoint upstream. If the commit fails, the
    /// [`CommitPolicy`] decides between a retry and a stop.
    fn commit(&mut self, ctx: &mut Ctx<'_>) {
        self.handle_committed(ctx);
        if self.policy.may_commit(ctx.now.mono)
            && let Some(durable) = self.runner.delivery.barrier.begin_commit()
        {
            self.policy.set_mode(self.runner.source.mode());
            self.runner.call(ctx, |source, cx| source.commit(cx, durable));
            self.handle_committed(ctx);
        }
        ctx.wake(self.policy.retry_at().filter(|at| *at > ctx.now.mono));
    }

    fn handle_committed(&mut self, ctx: &mut Ctx<'_>) {
        match self.runner.commit_result.take() {
            None => {}
            Some(Ok(())) => self.policy.reset(),
            Some(Err(error))
                if self.policy.handle_failure(ctx.now.mono, error.clone(), ctx.rng) =>
            {
                self.runner.delivery.count_error(error);
            }
            Some(Err(error)) => {
                self.handle_error(ctx, SourceError::Fatal(reason::COMMIT_FAILED, error));
            }
        }
    }

    /// Saves less often while the source works through a backlog. It does so only while the unsaved
    /// and the pending bytes together stay below `max_in_flight_batches` full batches, which limits
    /// how much is sent again if the daemon is killed.
    fn pace_saves(&self, ctx: &mut Ctx<'_>) {
        let FeedDelivery { plan, producer, state, .. } = &self.runner.delivery;
        let unsaved = state.counters.bytes.saturating_sub(self.saved_bytes);
        let may_wait = unsaved + (producer.pending_bytes() as u64) < plan.window_bytes()
            && self.runner.condition.status == Status::Running;
        let lingers = if may_wait { LINGERS_PER_SAVE } else { 0 };
        ctx.lane.set_interval(self.runner.extra_linger() * lingers);
    }

    #[cold]
    fn handle_error(&mut self, ctx: &mut Ctx<'_>, error: SourceError) {
        let has_ended_or_closes =
            self.has_stopped() || matches!(self.stage, RoutedStage::Closing { .. });
        let runner = &mut self.runner;
        let is_bad_message = matches!(error, SourceError::BadMessage(..));
        match error {
            // Ignore the error of a source that has stopped or is about to close, because a retry
            // would start it again.
            _ if has_ended_or_closes => {}
            SourceError::Retry(reason, detail) => {
                runner.delivery.count_failure(detail.clone());
                runner.report(reason, detail, ctx.now);
                runner.stop(ctx, Stop::Suspend);
                let until = ctx.now.mono + runner.backoff.failed(ctx.rng);
                self.enter(RoutedStage::Backoff { until });
            }
            SourceError::Fatal(reason, detail) | SourceError::BadMessage(reason, detail) => {
                runner.delivery.count_error(detail.clone());
                runner.condition = condition(reason, detail, ctx.now);
                runner.stop(ctx, Stop::Fail);
                if !is_bad_message {
                    return self.end(ctx);
                }
                // Deliver and save the batches before the bad message first. Otherwise every
                // restart would repeat those that were partly sent.
                runner.delivery.save(ctx);
                let until = ctx.now.mono + runner.delivery.plan.commit_stop_grace;
                self.enter(RoutedStage::Failing { until });
                self.finish_failing(ctx, until);
            }
        }
    }

    fn pause(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.report(reason::PAUSED, String::new(), ctx.now);
        self.runner.stop(ctx, Stop::Suspend);
        // Only one feed of the daemon can hold the oversize permit. A paused feed must not keep it,
        // so it drops the oversized message and reads it again later.
        if self.runner.memory.holds_permit() {
            self.runner.rewind(ctx);
            self.runner.memory.release(ctx);
        }
        self.enter(RoutedStage::Paused);
    }

    /// Finishes the partly sent batches during a drain. Sends start only in the first half of the
    /// remaining time, which leaves the second half for their acks and the last save. Returns
    /// whether a reply is outstanding.
    fn send_while_draining(&mut self, ctx: &mut Ctx<'_>, until: Millis) -> bool {
        let now = ctx.now.mono;
        let send_until = if ctx.paused { now } else { now + until.since(now) / 2 };
        self.runner.delivery.producer.drain(send_until);
        self.send(ctx);
        self.runner.delivery.producer.outstanding() > 0
    }

    fn finish_draining(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        if self.send_while_draining(ctx, until) && ctx.now.mono < until {
            return;
        }
        self.runner.pass_acked_batches(ctx);
        let delivery = &mut self.runner.delivery;
        if !delivery.has_state_entry() {
            return self.close(ctx);
        }
        if delivery.producer.is_half_done() && delivery.producer.exactly_once.is_none() {
            let text =
                "not every batch was finished: the next start repeats messages, under their ids";
            delivery.log(ctx, true, text.to_owned());
        }
        delivery.state.clean_stop = delivery.producer.is_empty();
        let generation = delivery.save_now(ctx);
        self.enter(RoutedStage::Closing { generation, until });
    }

    fn close(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.stop(ctx, Stop::Close);
        self.runner.memory.release(ctx);
        self.runner.report(reason::DRAINED, String::new(), ctx.now);
        self.enter(RoutedStage::Ended);
    }

    fn finish_failing(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        self.runner.pass_acked_batches(ctx);
        let is_waiting = match (ctx.draining, ctx.paused) {
            (true, _) => self.send_while_draining(ctx, until),
            (false, true) => self.runner.delivery.producer.outstanding() > 0,
            (false, false) => !self.runner.delivery.producer.is_empty(),
        };
        if !is_waiting || ctx.now.mono >= until {
            self.end(ctx);
        }
    }

    /// Ends the feed after an error, and frees its buffers for other feeds.
    fn end(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.rewind(ctx);
        self.runner.memory.release(ctx);
        self.enter(RoutedStage::Ended);
        if self.runner.delivery.has_state_entry() {
            self.runner.delivery.save(ctx);
        }
    }
}
