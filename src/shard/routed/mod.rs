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

use self::delivery::Delivery;
use self::health::Health;
use self::runner::Runner;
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

/// While a source drains a backlog, saves may be this many times its extra linger apart.
const LINGERS_PER_SAVE: u32 = 4;

/// A routed source as the control thread hands it to its shard.
pub(crate) struct RoutedSpec {
    /// Unique in this process, among feeds of both kinds.
    pub id: FeedId,
    pub plan: Arc<DeliveryPlan>,
    pub source: Box<dyn Source>,
    /// The feed's part of the newest saved entry, or `None` at the first start.
    pub saved: Option<DeliveryState>,
    /// The entry that `exactly_once` has saved.
    pub offsets: Option<RoutedState>,
    /// Entries of earlier configurations of this source, which every save keeps.
    pub carried: Vec<RoutedState>,
    /// The highest generation in the source's files. Saves continue above it (I4).
    pub generation: u64,
}

impl std::fmt::Debug for RoutedSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.plan.key)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The source is started at this time.
    Backoff {
        until: Millis,
    },
    Running,
    Paused,
    /// An orderly stop waits for the sends in flight, until this time.
    Draining {
        until: Millis,
    },
    /// An orderly stop waits for its last save, and until this time for the commit that follows.
    Closing {
        generation: u64,
        until: Millis,
    },
    /// The batches before a bad message are delivered, until this time.
    Failing {
        until: Millis,
    },
    Ended,
}

/// One routed source on its shard.
pub(crate) struct RoutedFeed {
    id: FeedId,
    stage: Stage,
    runner: Runner,
    policy: CommitPolicy,
    /// The acked bytes when the last save began.
    saved_bytes: u64,
}

impl RoutedFeed {
    pub fn new(spec: RoutedSpec, ctx: &mut Ctx<'_>) -> RoutedFeed {
        let RoutedSpec { id, plan, source, saved, offsets, .. } = spec;
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let policy = CommitPolicy::new(source.mode(), &plan);
        let (key, cluster) = (plan.key.clone(), plan.to.clone());
        let dialer = Dialer { feed: id, source: key, cluster, backoff: backoff.clone() };
        let mut delivery = Delivery::new(ctx, plan, dialer, saved);
        delivery.restore_offsets(ctx, offsets.as_ref());
        RoutedFeed {
            id,
            stage: Stage::Backoff { until: ctx.now.mono },
            policy,
            saved_bytes: delivery.state.counters.bytes,
            runner: Runner::new(ctx.now, id, source, delivery, backoff),
        }
    }

    /// Does whatever the stage allows now.
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.answer_saved(ctx);
        self.commit(ctx);
        self.update_stage(ctx);
        if self.stage == Stage::Running {
            self.run(ctx, Runner::fill);
        }
        if !self.is_ended() {
            self.runner.seal_if_due(ctx);
            self.send(ctx);
            self.runner.advance(ctx);
            ctx.wake(self.runner.delivery.wake_at(ctx.now.mono));
        }
        let may_read = self.stage == Stage::Running;
        self.run(ctx, |runner, ctx| runner.account(ctx, may_read));
        self.run(ctx, |runner, ctx| runner.call(ctx, |source, cx| source.handle_timeout(cx)));
        // A commit may also end in a poll or a timeout.
        ctx.wake(self.runner.committed.as_ref().map(|_| ctx.now.mono));
        if let Stage::Backoff { until } | Stage::Draining { until } | Stage::Failing { until } =
            self.stage
        {
            ctx.wake(Some(until));
        }
        self.pace_saves(ctx);
    }

    /// The feed is drained, or stopped by an error.
    pub fn is_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    /// The source is not polled again unless an operator restarts it.
    pub fn has_stopped(&self) -> bool {
        matches!(self.stage, Stage::Failing { .. } | Stage::Ended)
    }

    /// Ends the source's sessions and frees the buffers of an ended feed that is removed.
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

    /// Starts again from the acked position, also after an error.
    pub fn handle_restart(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.draining || matches!(self.stage, Stage::Draining { .. } | Stage::Closing { .. }) {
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
        match self.refusal(ctx) {
            Some(why) => runner::answer(ctx, command, Err(Refused::Conflict(why.into()))),
            None => self.runner.abandon(ctx, command, range),
        }
    }

    pub fn handle_snapshot(&mut self, ctx: &mut Ctx<'_>, order: SnapshotOrder) {
        // Without an entry, no save could keep the request.
        let is_new = !self.runner.delivery.has_entry();
        let too_early = is_new.then_some("the source has not started yet: wait until it runs");
        match self.refusal(ctx).or(too_early) {
            Some(why) => runner::answer(ctx, order.number, Err(Refused::Conflict(why.into()))),
            None => self.runner.snapshot(ctx, order.number, order.request),
        }
    }

    /// Why the source takes no command of an operator now.
    fn refusal(&self, ctx: &Ctx<'_>) -> Option<&'static str> {
        match (ctx.draining, self.has_stopped()) {
            (true, _) => Some("the daemon is stopping"),
            (_, true) => {
                Some("the source has stopped: first remove the cause that its status names")
            }
            _ => None,
        }
    }

    /// A save begins. Returns the acked batch number, if the feed has an entry yet.
    pub fn begin_save(&mut self, now: Millis) -> Option<u64> {
        let delivery = &mut self.runner.delivery;
        self.saved_bytes = delivery.state.counters.bytes;
        delivery.has_entry().then(|| delivery.barrier.begin_save(now))
    }

    /// The feed's entry for the state file, if it has one yet.
    pub fn entry(&mut self) -> Option<RoutedState> {
        let Runner { delivery, source, .. } = &mut self.runner;
        let entry =
            || RoutedState { delivery: delivery.state.clone(), checkpoint: source.checkpoint() };
        delivery.has_entry().then(entry)
    }

    /// The entry of `exactly_once` that goes with [`RoutedFeed::entry`].
    pub fn offsets(&mut self) -> Option<RoutedState> {
        self.runner.cover();
        self.runner.delivery.offsets()
    }

    /// The save that began last is on disk.
    pub fn handle_saved(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.delivery.producer.once.iter_mut().for_each(|once| once.handle_saved());
        if let Some(took) = self.runner.delivery.barrier.end_save(ctx.now.mono, true) {
            self.runner.stages.save.add(took);
            self.runner.source.saved();
        }
        self.commit(ctx);
    }

    /// The save has failed. The lane retries it in every mode.
    pub fn handle_save_error(&mut self, ctx: &Ctx<'_>, error: &SaveError) {
        self.runner.delivery.barrier.end_save(ctx.now.mono, false);
        self.runner.delivery.count_failure(error.to_string());
    }

    /// The feed's source, and the time up to which its lag counts everything upstream.
    pub fn lag_as_of(&self) -> (&SourceKey, Option<Millis>) {
        (&self.runner.delivery.plan.key, self.runner.source.lag_as_of())
    }

    pub fn snapshot(&self, now: Now) -> RoutedSnapshot {
        let Runner { source, delivery, .. } = &self.runner;
        let Delivery { plan, producer, barrier, state, .. } = delivery;
        let (unreachable, last_error) = (delivery.obstacle(), delivery.last_error());
        let (policy, input) = (&self.policy, source.input());
        let starved_since = self.runner.memory.starved_since;
        let health = Health {
            plan,
            barrier,
            policy,
            producer,
            input,
            starved_since,
            down_since: delivery.down_since(),
            unreachable,
            doubt: delivery.doubt(now.mono),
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
        step: impl FnOnce(&mut Runner, &mut Ctx<'_>) -> Result<(), SourceError>,
    ) {
        if let Err(error) = step(&mut self.runner, ctx) {
            self.handle_error(ctx, error);
        }
    }

    fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        self.runner.is_idle = matches!(stage, Stage::Paused | Stage::Ended);
    }

    /// Follows the daemon's drain, the operator's pause, and the stage's own deadline.
    fn update_stage(&mut self, ctx: &mut Ctx<'_>) {
        match self.stage {
            Stage::Closing { generation, until } if ctx.lane.reached(generation) => {
                match self.runner.delivery.barrier.is_committing() && ctx.now.mono < until {
                    true => ctx.wake(Some(until)),
                    false => self.close(ctx),
                }
            }
            Stage::Closing { .. } | Stage::Ended => {}
            Stage::Failing { until } => self.finish_failing(ctx, until),
            Stage::Draining { until } => self.finish_draining(ctx, until),
            _ if ctx.draining => {
                let until = ctx.now.mono + self.runner.delivery.plan.commit_stop_grace;
                self.runner.report(reason::DRAINING, String::new(), ctx.now);
                self.runner.stop(ctx, Stop::Drain);
                self.enter(Stage::Draining { until });
                self.finish_draining(ctx, until);
            }
            Stage::Paused if ctx.paused => {}
            _ if ctx.paused => self.pause(ctx),
            Stage::Backoff { until } if ctx.now.mono < until => {}
            Stage::Backoff { .. } | Stage::Paused => self.start(ctx),
            Stage::Running => {}
        }
    }

    fn start(&mut self, ctx: &mut Ctx<'_>) {
        self.enter(Stage::Running);
        self.run(ctx, |runner, ctx| runner.call(ctx, |source, cx| source.start(cx)));
    }

    fn send(&mut self, ctx: &mut Ctx<'_>) {
        let may_send = match self.stage {
            Stage::Paused | Stage::Closing { .. } => false,
            Stage::Failing { .. } => !ctx.paused,
            _ => true,
        };
        self.runner.delivery.send(ctx, may_send);
    }

    /// Lets the source commit the durable checkpoint, and applies the policy of its mode.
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
        match self.runner.committed.take() {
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

    /// Spaces saves out while the source drains a backlog, as long as a kill would repeat no more
    /// than `max_in_flight_batches` full batches, counting those that are acked and not saved.
    fn pace_saves(&self, ctx: &mut Ctx<'_>) {
        let Delivery { plan, producer, state, .. } = &self.runner.delivery;
        let unsaved = state.counters.bytes.saturating_sub(self.saved_bytes);
        let may_wait = unsaved + (producer.pending_bytes() as u64) < plan.window_bytes()
            && self.runner.condition.status == Status::Running;
        let lingers = if may_wait { LINGERS_PER_SAVE } else { 0 };
        ctx.lane.set_interval(self.runner.extra_linger() * lingers);
    }

    #[cold]
    fn handle_error(&mut self, ctx: &mut Ctx<'_>, error: SourceError) {
        let is_late = self.has_stopped() || matches!(self.stage, Stage::Closing { .. });
        let runner = &mut self.runner;
        let is_bad_message = matches!(error, SourceError::BadMessage(..));
        match error {
            // A retry must not revive a source that has stopped or is about to be closed.
            _ if is_late => {}
            SourceError::Retry(reason, detail) => {
                runner.delivery.count_failure(detail.clone());
                runner.report(reason, detail, ctx.now);
                runner.stop(ctx, Stop::Suspend);
                let until = ctx.now.mono + runner.backoff.failed(ctx.rng);
                self.enter(Stage::Backoff { until });
            }
            SourceError::Fatal(reason, detail) | SourceError::BadMessage(reason, detail) => {
                runner.delivery.count_error(detail.clone());
                runner.condition = condition(reason, detail, ctx.now);
                runner.stop(ctx, Stop::Fail);
                if !is_bad_message {
                    return self.end(ctx);
                }
                // Without delivering the batches before it, each restart would repeat some.
                runner.delivery.save(ctx);
                let until = ctx.now.mono + runner.delivery.plan.commit_stop_grace;
                self.enter(Stage::Failing { until });
                self.finish_failing(ctx, until);
            }
        }
    }

    fn pause(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.report(reason::PAUSED, String::new(), ctx.now);
        self.runner.stop(ctx, Stop::Suspend);
        // The daemon has only one slot for an oversized message, so that one is read again later.
        if self.runner.memory.holds_permit() {
            self.runner.rewind(ctx);
            self.runner.memory.release(ctx);
        }
        self.enter(Stage::Paused);
    }

    /// Completes begun batches in the first half of the remaining time, which leaves the second
    /// half for their acks and the last save. Returns whether a reply is outstanding.
    fn send_last(&mut self, ctx: &mut Ctx<'_>, until: Millis) -> bool {
        let now = ctx.now.mono;
        let send_until = if ctx.paused { now } else { now + until.since(now) / 2 };
        self.runner.delivery.producer.drain(send_until);
        self.send(ctx);
        self.runner.delivery.producer.outstanding() > 0
    }

    fn finish_draining(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        if self.send_last(ctx, until) && ctx.now.mono < until {
            return;
        }
        self.runner.advance(ctx);
        let delivery = &mut self.runner.delivery;
        if !delivery.has_entry() {
            return self.close(ctx);
        }
        if delivery.producer.is_half_done() && delivery.producer.once.is_none() {
            let text =
                "not every batch was finished: the next start repeats messages, under their ids";
            delivery.log(ctx, true, text.to_owned());
        }
        delivery.state.clean_stop = delivery.producer.is_empty();
        let generation = delivery.save_now(ctx);
        self.enter(Stage::Closing { generation, until });
    }

    fn close(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.stop(ctx, Stop::Close);
        self.runner.memory.release(ctx);
        self.runner.report(reason::DRAINED, String::new(), ctx.now);
        self.enter(Stage::Ended);
    }

    fn finish_failing(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        self.runner.advance(ctx);
        let is_waiting = match (ctx.draining, ctx.paused) {
            (true, _) => self.send_last(ctx, until),
            (false, true) => self.runner.delivery.producer.outstanding() > 0,
            (false, false) => !self.runner.delivery.producer.is_empty(),
        };
        if !is_waiting || ctx.now.mono >= until {
            self.end(ctx);
        }
    }

    /// Ends after an error and frees the buffers for other feeds.
    fn end(&mut self, ctx: &mut Ctx<'_>) {
        self.runner.rewind(ctx);
        self.runner.memory.release(ctx);
        self.enter(Stage::Ended);
        if self.runner.delivery.has_entry() {
            self.runner.delivery.save(ctx);
        }
    }
}
