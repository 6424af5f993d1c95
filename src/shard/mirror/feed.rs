//! One mirror feed: it holds the stage, hands each event to a phase, and carries out transitions.
//!
//! ```text
//! Waiting ─▶ Resuming ─▶ Saving ─▶ Copying ─▶ Closing ─▶ Ended
//!    ▲          │                     │
//!    └── Held ◀─┴─────────────────────┘ a lost connection, a refusal, an unknown outcome
//! ```
//!
//! Every way back to copying leads through resume, which reads the destination before any send.

use super::bottleneck::Awaited;
use super::event::MirrorEvent;
use super::findings::Findings;
use super::parts::{Flow, Parts, RECHECK_AFTER, Transition, hold};
use super::poll::Poller;
use super::resume::Resume;
use super::stop::OpenStop;
use super::watch::Watched;
use super::{bad_record, oversize, send};
use crate::batch::{FeedId, SourceKey};
use crate::iggy_wire::Reply;
use crate::shard::event::{ConnFailure, ConnId, Failure, FeedSpec, Output};
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::buffer_wait::BufferWait;
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::{Purpose, Waiter};
use crate::shard::snapshot::{FeedMap, FeedSnapshot};
use crate::statefile::FeedState;
use crate::statefile::control::StopCause;
use crate::statefile::held_topics::TopicHold;
use crate::status::reason::{self, Reason};
use crate::time::{Millis, Now};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waits for the preconditions in [`Feed::begin_resume`].
    Waiting,
    /// Waits for the daemon-wide slot, to compare a large message.
    WaitingForSlot,
    /// Has waited for nothing but the shard's reserve since this time.
    Queued(Millis),
    Resuming,
    /// Waits for the control thread to create the destination topic again.
    Recreating,
    /// Waits for the save of this generation before it copies.
    Saving(u64),
    Copying,
    /// Resumes at this time.
    Held(Millis),
    /// Paused by the operator, with no send in flight.
    Paused,
    /// Waits for the last save, of this generation.
    Closing(u64),
    /// Drained, or stopped by an error.
    Ended,
}

pub(crate) struct Feed {
    stage: Stage,
    parts: Parts,
    resume: Resume,
    poller: Poller,
    durable_position: u64,
    findings: Findings,
    hold: Option<TopicHold>,
}

impl Feed {
    pub fn new(spec: FeedSpec, ctx: &mut Ctx<'_>) -> Feed {
        let resume = Resume::new(spec.downstream_created_at);
        let parts = Parts::new(spec, ctx);
        let durable_position = parts.ledger.position();
        let (poller, findings) = Default::default();
        let stage = Stage::Waiting;
        Feed { stage, parts, resume, poller, durable_position, findings, hold: None }
    }

    /// The entry for the state file, once the feed has a position.
    pub fn entry(&self) -> Option<&FeedState> {
        self.parts.ledger.started()
    }

    pub fn is_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    /// Whether the feed has ended and has returned its memory.
    pub fn is_released(&self) -> bool {
        self.is_ended() && !self.parts.buffers.is_abandoned
    }

    pub fn buffer_wait(&self) -> &BufferWait {
        &self.poller.wait
    }

    /// The feed as the topic watches see it.
    pub fn watched(&mut self) -> Watched<'_> {
        Watched { parts: &mut self.parts, is_copying: self.stage == Stage::Copying }
    }

    /// Does whatever the stage allows now.
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        self.poller.wait.begin_turn();
        let flow = self.findings.judge(&mut self.parts, ctx, self.stage == Stage::Copying);
        self.apply(ctx, flow);
        if let Some(rate) = self.parts.throttle.new_rate.take() {
            ctx.bucket.set_rate(ctx.now.mono, rate);
        }
        let flow = self.advance(ctx);
        self.apply(ctx, flow);
        self.parts.note_path_wait(ctx);
        self.parts.track_progress(ctx.now.mono, self.poller.wait.is_starved());
        let is_settled = self.stage == Stage::Copying
            && !self.parts.leader.is_refusing()
            && !self.parts.bad.has_verdict();
        if is_settled || matches!(self.stage, Stage::Paused | Stage::Closing(_) | Stage::Ended) {
            self.parts.leader.end_visits(ctx);
        }
    }

    fn advance(&mut self, ctx: &mut Ctx<'_>) -> Flow {
        match self.stage {
            Stage::Closing(generation) if ctx.lane.reached(generation) => self.end(ctx),
            Stage::Closing(_) | Stage::Ended => {}
            _ if ctx.draining => self.drain(ctx),
            _ if ctx.paused || self.hold.is_some() => self.pause(ctx),
            Stage::Held(until) if ctx.now.mono < until => ctx.wake(Some(until)),
            Stage::Waiting | Stage::Held(_) | Stage::Paused => self.begin_resume(ctx, ctx.now.mono),
            Stage::Queued(since) => self.begin_resume(ctx, since),
            Stage::Resuming => self.resume.turn(&mut self.parts, ctx)?,
            Stage::Saving(generation) if ctx.lane.reached(generation) => {
                self.stage = Stage::Copying;
                self.parts.report(ctx, reason::RUNNING, "");
                self.advance(ctx)?;
            }
            Stage::Copying if self.parts.bad.has_verdict() => {
                if bad_record::turn(&mut self.parts, ctx)? {
                    self.poller.turn(&mut self.parts, ctx)?;
                }
            }
            Stage::Copying => {
                send::turn(&mut self.parts, ctx)?;
                self.poller.turn(&mut self.parts, ctx)?;
            }
            Stage::Saving(_) | Stage::WaitingForSlot | Stage::Recreating => {}
        }
        Ok(())
    }

    /// Resume needs earlier requests to have ended, both connections, no send that may still be
    /// appended, and memory for its replies.
    fn begin_resume(&mut self, ctx: &mut Ctx<'_>, asked_at: Millis) {
        self.stage = Stage::Waiting;
        let parts = &mut self.parts;
        if parts.buffers.is_abandoned {
            return;
        }
        parts.leader.begin_resume(ctx);
        if !ctx.conns.is_up(parts.up) || !ctx.conns.is_up(parts.down()) {
            return;
        }
        if let Some(until) = parts.settles_at(ctx) {
            parts.report(
                ctx,
                reason::SETTLING,
                "a send on a lost connection may still reach the destination",
            );
            ctx.wake(Some(until));
        } else if self.resume.needs_slot(parts) && !parts.buffers.has_slot() {
            parts.report(ctx, reason::RESUMING, "waiting for the buffer for large messages");
            parts.buffers.request_slot(ctx);
            self.stage = Stage::WaitingForSlot;
        } else if !parts.buffers.borrow_for_query(ctx) {
            let detail = "waiting while other partitions of this shard are being compared";
            parts.report(ctx, reason::RESUMING, detail);
            self.stage = Stage::Queued(asked_at);
        } else {
            parts.report(ctx, reason::RESUMING, "");
            self.stage = Stage::Resuming;
            let flow = self.resume.begin(parts, ctx, asked_at);
            ctx.wake(flow.is_err().then_some(ctx.now.mono));
            self.apply(ctx, flow);
        }
    }

    /// Waits for the send in flight. The queue is kept meanwhile, because the pause may end first.
    fn pause(&mut self, ctx: &mut Ctx<'_>) {
        self.parts.report(ctx, if ctx.paused { reason::PAUSED } else { reason::CUTTING_OVER }, "");
        if self.stage != Stage::Paused && !self.parts.writer.is_waiting() {
            self.parts.ledger.pause(self.has_resumed());
            self.leave(ctx, Stage::Paused);
            self.forget_lag(self.parts.up);
            self.forget_lag(self.parts.down());
        }
    }

    /// Waits for the send in flight, drops the queue and requests the last save.
    fn drain(&mut self, ctx: &mut Ctx<'_>) {
        self.parts.report(ctx, reason::DRAINING, "");
        self.parts.writer.clear_queue();
        if self.parts.writer.is_waiting() {
            return;
        }
        let was_copying = self.has_resumed();
        self.leave(ctx, Stage::Ended);
        match self.entry() {
            Some(_) => self.stage = Stage::Closing(self.parts.ledger.close(ctx, was_copying)),
            None => self.end(ctx),
        }
    }

    fn end(&mut self, ctx: &Ctx<'_>) {
        self.parts.report(ctx, reason::DRAINED, "");
        self.stage = Stage::Ended;
    }

    fn has_resumed(&self) -> bool {
        matches!(self.stage, Stage::Copying | Stage::Saving(_))
    }

    fn apply(&mut self, ctx: &mut Ctx<'_>, flow: Flow) {
        let Err(transition) = flow else { return };
        let (parts, now) = (&mut self.parts, ctx.now.mono);
        match transition {
            Transition::Resumed(end) => {
                parts.leader.end_resume();
                parts.writer.restart(end);
                parts.seek(parts.ledger.message_before());
                parts.health.moved(now);
                parts.buffers.return_loan(ctx);
                parts.buffers.release_slot(ctx);
                self.poller.start(parts.ledger.position());
                self.stage = parts.ledger.resumed(ctx).map_or(Stage::Copying, Stage::Saving);
            }
            Transition::Save => self.stage = Stage::Saving(parts.ledger.save_first(ctx)),
            Transition::Restart => self.leave(ctx, Stage::Waiting),
            Transition::Move(node) => {
                self.leave(ctx, Stage::Waiting);
                self.parts.leader.use_node(ctx, Some(&node));
            }
            Transition::Diverged(detail) => {
                self.resume.set_divergence(detail);
                self.leave(ctx, Stage::Waiting);
            }
            Transition::Skipped(detail) => {
                self.resume.skipped = Some(detail);
                self.leave(ctx, Stage::Waiting);
            }
            Transition::Emptied(detail) => {
                self.resume.stop = Some(OpenStop::new(StopCause::DestinationLost, detail));
                self.leave(ctx, Stage::Waiting);
            }
            Transition::Recheck => self.leave(ctx, Stage::Held(now + RECHECK_AFTER)),
            Transition::Hold(reason, detail) => {
                let until = now + parts.backoff.failed(ctx.rng);
                self.leave_with_error(ctx, Stage::Held(until), reason, detail);
            }
            Transition::Relogin(conn, reason, detail) => {
                self.apply(ctx, hold(reason, detail));
                ctx.conns.close_slot(conn, ctx.out);
            }
            Transition::Yield => {
                let until = parts.poison.back_off(ctx);
                self.leave(ctx, Stage::Held(until));
            }
            Transition::Recreate => {
                parts.leader.restart_at_configured();
                self.leave(ctx, Stage::Recreating);
                let feed = self.parts.id;
                ctx.out.push(Output::ToControl(ShardMessage::EnsureDestination { feed }));
            }
            Transition::Fail { reason, detail, cause } => {
                if let Some(cause) = cause {
                    self.resume.stop = Some(OpenStop::new(cause, detail.clone()));
                }
                self.leave_with_error(ctx, Stage::Ended, reason, detail);
                self.parts.health.set_stop_cause(cause);
                if self.entry().is_some() {
                    // The error count should survive a restart.
                    self.parts.ledger.touch(ctx);
                }
            }
        }
    }

    fn leave_with_error(&mut self, ctx: &mut Ctx<'_>, next: Stage, reason: Reason, detail: String) {
        self.parts.ledger.error(detail.clone());
        self.parts.report(ctx, reason, detail);
        self.leave(ctx, next);
    }

    /// Drops what is queued and abandons what is in flight. A send becomes an unknown outcome.
    fn leave(&mut self, ctx: &mut Ctx<'_>, next: Stage) {
        if self.parts.writer.is_waiting() {
            send::abandon(&mut self.parts, ctx, false);
        }
        self.parts.writer.clear_queue();
        self.parts.reader.reconnected();
        self.poller.stop();
        self.parts.bad.stop();
        self.parts.next_round(ctx);
        self.stage = next;
    }

    /// One side was out of sight. What must persist to be believed is timed from its next sight.
    fn forget_lag(&mut self, conn: ConnId) {
        if conn == self.parts.up {
            self.parts.history.forget_lag();
            self.parts.reader.forget_not_ready();
        }
        if conn == self.parts.down() {
            self.resume.forget_lag();
        }
    }

    /// A request has ended. `reply` is `None` for a roster, which belongs to the connection.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        (conn, waiter): (ConnId, Waiter),
        reply: Option<Result<Reply, Failure>>,
    ) {
        let is_current = self.parts.end_request(waiter) && !self.is_ended();
        match waiter.purpose {
            Purpose::Identity | Purpose::Earliest => self.parts.buffers.return_loan(ctx),
            // A resume keeps its loan for the requests that follow.
            Purpose::UpstreamRoster if self.stage == Stage::Copying => {
                self.poller.is_looking_up = false;
                self.parts.buffers.return_loan(ctx);
            }
            _ => {}
        }
        if let Some(reply) = reply.filter(|_| is_current) {
            let flow = self.dispatch(ctx, conn, waiter.purpose, reply);
            self.apply(ctx, flow);
        }
        self.parts.release_abandoned(ctx);
    }

    fn dispatch(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        purpose: Purpose,
        reply: Result<Reply, Failure>,
    ) -> Flow {
        let Feed { parts, poller, resume, .. } = self;
        if reply.is_ok() {
            ctx.conns.proven(conn);
        }
        if purpose == Purpose::Poll && poller.ahead.awaits_reply(ctx) {
            poller.ahead.handle_reply(parts, ctx, conn, reply);
            return Ok(());
        }
        if reply.is_ok() && parts.rtt.handle_reply(purpose, ctx.now) {
            ctx.conns.near(conn);
        }
        if let Some(cause) = ctx.conns.no_primary().filter(|_| purpose != Purpose::Vote) {
            let (reason, detail) = (parts.miss_primary(conn, cause), cause.to_string());
            match purpose {
                Purpose::Poll | Purpose::Earliest => {
                    poller.handle_failure(parts, ctx, purpose, &Failure::TimedOut)?;
                    parts.history.is_verified = false;
                    parts.report(ctx, reason, detail);
                    return Ok(());
                }
                Purpose::Send => parts.writer.put_back(),
                _ => {}
            }
            return hold(reason, detail);
        }
        if matches!(reply, Ok(Reply::Polled(_) | Reply::Sent { .. })) && parts.reach_primary(conn) {
            let is_copying = self.stage == Stage::Copying;
            parts.report(ctx, if is_copying { reason::RUNNING } else { reason::RESUMING }, "");
        }
        match (purpose, reply) {
            (Purpose::Tail, reply) if parts.buffers.is_probing() => {
                self.findings.handle_probe(parts, ctx, &reply)
            }
            (Purpose::Send, reply) if parts.bad.has_verdict() => {
                bad_record::handle_reply(parts, ctx, reply)
            }
            (Purpose::Send, reply) => send::handle_reply(parts, ctx, reply),
            (Purpose::Poll, Ok(Reply::Polled(polled))) => poller.handle_poll(parts, ctx, polled),
            (Purpose::Earliest, Ok(Reply::Polled(it))) => poller.handle_earliest(parts, ctx, &it),
            (Purpose::Identity, Ok(Reply::Topic(info))) => {
                let lookup = parts.share_lookup(ctx, purpose, info);
                poller.handle_topic(parts, ctx, lookup.info.as_ref())
            }
            (Purpose::UpstreamTopic | Purpose::DownstreamTopic, Ok(Reply::Topic(info))) => {
                let lookup = parts.share_lookup(ctx, purpose, info);
                resume.handle_lookup(parts, ctx, purpose, lookup)
            }
            (Purpose::Poll | Purpose::Earliest | Purpose::Identity, Err(failure)) => {
                poller.handle_failure(parts, ctx, purpose, &failure)
            }
            (_, reply) => resume.handle_reply(parts, ctx, (conn, purpose), reply),
        }
    }

    /// The roster request of a connection has failed.
    pub fn handle_roster_failure(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, failure: &Failure) {
        if self.stage == Stage::Resuming && self.resume.awaits_roster() && conn == self.parts.down()
        {
            let flow = self.resume.handle_failure(&mut self.parts, Purpose::Roster, failure);
            self.apply(ctx, flow);
        }
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        self.parts.release_abandoned(ctx);
        if conn == self.parts.down() {
            self.resume.purge.handle_conn_down(cause.is_fault());
        }
        if self.is_ended() {
            return;
        }
        let (is_up, is_fault) = (conn == self.parts.up, cause.is_fault());
        if is_fault {
            self.parts.ledger.error(cause.to_string());
            self.forget_lag(conn);
        }
        if is_up {
            self.parts.history.is_verified = false;
            self.parts.reader.reconnected();
            self.poller.forget_queries();
        }
        // After a gap no poll can prove the history, so a resume compares the last copies.
        let needs_comparison = is_fault
            && self.parts.ledger.entry().last.is_some()
            && self.parts.reader.last_read().is_none();
        if is_up && self.has_resumed() && !needs_comparison {
            // The queued messages are still sent, and the poll in flight is repeated.
            ctx.budget.arrived(&mut self.parts.buffers.polls, 0, 0);
            self.parts.buffers.return_loan(ctx);
            self.parts.buffers.release_empty_slot(ctx, false);
        } else if !matches!(self.stage, Stage::Closing(_) | Stage::Held(_)) {
            self.leave(ctx, Stage::Waiting);
        }
        let mut too_large = None;
        if conn == self.parts.down() {
            if cause.is_dial_failure() {
                self.parts.bad.handle_outage();
            } else if self.parts.bad.skips && self.parts.oversize.is_small_reset(cause) {
                self.parts.poison.blame_lost_send();
            }
            too_large = self.parts.oversize.handle_conn_down(ctx, cause);
            self.parts.rtt.forget();
            if is_fault {
                self.parts.leader.use_configured(ctx);
            }
        }
        if let Some(detail) = too_large.filter(|_| !ctx.draining) {
            self.parts.report(ctx, reason::CONNECTING, detail.clone());
            if self.parts.oversize.resets.refused_message().is_some() {
                bad_record::handle_reset(&mut self.parts, detail);
                // Each attempt also resets the feeds that share the connection.
                self.apply(ctx, Err(Transition::Yield));
            }
        } else if is_fault && !ctx.draining {
            let silent =
                if is_up { reason::UPSTREAM_UNREACHABLE } else { reason::DESTINATION_UNREACHABLE };
            self.parts.report(ctx, cause.reason(silent), cause.to_string());
        }
    }

    pub fn handle_event(&mut self, event: MirrorEvent) {
        match event {
            MirrorEvent::Recalled { start, stop } => {
                self.parts.history.start = start.filter(|_| self.entry().is_none());
                self.resume.stop = stop.map(|(cause, detail)| OpenStop::new(cause, detail));
            }
            MirrorEvent::Echo(detail) => self.findings.echo = Some(detail),
            MirrorEvent::DestinationEmpty(partitions) => self.findings.empty = Some(partitions),
            MirrorEvent::DestinationEnd(end) => self.findings.end = Some(end),
            MirrorEvent::UpstreamDeleted(is_deleted) => self.parts.history.is_deleted = is_deleted,
            MirrorEvent::Hold(hold) => self.hold = hold,
            MirrorEvent::Policies { on_bad_record, is_throttled, connections } => {
                self.poller.ahead.max_connections = connections;
                self.parts.bad.set_policy(on_bad_record);
                self.parts.throttle.is_on = is_throttled;
                self.parts.reader.keep_partial_records(is_throttled);
            }
            MirrorEvent::Rate(rate) => self.parts.throttle.new_rate = Some(rate),
        }
    }

    pub fn handle_saved(&mut self, position: u64) {
        self.durable_position = position;
    }

    pub fn handle_large_slot(&mut self, ctx: &mut Ctx<'_>) {
        let can_poll = self.stage == Stage::Copying && ctx.conns.is_up(self.parts.up);
        let can_use = (can_poll || self.stage == Stage::WaitingForSlot) && !ctx.draining;
        if self.parts.buffers.handle_grant(ctx, can_use) && !can_poll {
            self.stage = Stage::Waiting;
        }
    }

    /// The operator restarts the source. The feed resumes as after a start of the daemon.
    pub fn handle_restart(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.draining {
            return;
        }
        self.poller.forget_bad_record();
        self.resume.handle_restart();
        self.parts.backoff.reset();
        self.parts.poison.end_outage();
        self.parts.report(ctx, reason::CONNECTING, "");
        self.leave(ctx, Stage::Waiting);
    }

    /// The control thread has answered [`Transition::Recreate`].
    pub fn handle_recreated(&mut self, ctx: &mut Ctx<'_>, refusal: Option<String>) {
        if self.stage == Stage::Recreating {
            let hold = |why| Transition::Hold(reason::WAITING_DESTINATION, why);
            self.apply(ctx, Err(refusal.map_or(Transition::Restart, hold)));
        }
    }

    /// The destination topic is about to be created again. A send to the old topic must not land
    /// in the new one, so the feed abandons it and identifies the topic before the next send.
    pub fn release_destination(&mut self, ctx: &mut Ctx<'_>) {
        self.identify_destination(ctx);
        let (feed, began_in) = (self.parts.id, self.entry().map(|it| it.downstream_created_at));
        ctx.out.push(Output::ToControl(ShardMessage::DestinationReleased { feed, began_in }));
    }

    /// The control thread has seen a destination topic with this creation time, or none.
    pub fn handle_destination_seen(&mut self, ctx: &mut Ctx<'_>, created_at: u64) {
        if self.resume.created_at() != created_at {
            self.identify_destination(ctx);
        }
    }

    fn identify_destination(&mut self, ctx: &mut Ctx<'_>) {
        if !matches!(self.stage, Stage::Recreating | Stage::Closing(_) | Stage::Ended) {
            let restart = self.parts.leader.restart_at_configured();
            self.apply(ctx, Err(restart));
        }
    }

    /// The feed's source, and the time up to which its lag counts everything upstream.
    pub fn lag_as_of(&self) -> (&SourceKey, Option<Millis>) {
        // Nothing more is to be copied from a topic that was deleted or cut over.
        let has_ended = self.parts.history.is_deleted || self.hold == Some(TopicHold::CutOver);
        let for_ever = has_ended.then_some(Millis::NEVER);
        (&self.parts.plan.key, for_ever.or(self.parts.reader.end_as_of()))
    }

    /// What the feed waits for, if it copies a backlog as fast as it can.
    pub fn awaited(&self) -> Option<Awaited> {
        self.poller.awaited(&self.parts).filter(|_| self.stage == Stage::Copying)
    }

    /// The cause of the stop that the feed's status shows, if that stop has one.
    pub fn stop_cause(&self) -> Option<(FeedId, StopCause)> {
        Some((self.parts.id, self.parts.health.stop_cause()?))
    }

    pub fn offset_map(&self) -> Option<(FeedId, FeedMap)> {
        Some((self.parts.id, self.parts.ledger.report()?))
    }

    pub fn snapshot(&self, now: Now, conns: &Conns) -> FeedSnapshot {
        let Parts { plan, topic, ledger, reader, health, rtt, .. } = &self.parts;
        let node = |conn| conns.is_up(conn).then(|| conns.slot(conn).address().into());
        let (entry, position, end) = (ledger.entry(), ledger.position(), reader.reported_end());
        let own = health.shown(now, plan, self.poller.waits_for(), ledger.last_error());
        let own = self.parts.history.shown(own, end.saturating_sub(position), now);
        let has_backlog = end > position || !reader.knows_end();
        let is_throttled = has_backlog && self.parts.throttle.is_holding(now.mono);
        let own = own.or_note(reason::THROTTLED, || {
            is_throttled.then(|| "max_bytes_per_second holds the next poll back".into())
        });
        let own = own.or_note(reason::DESTINATION_EMPTY, || self.findings.note(&self.parts, now));
        FeedSnapshot {
            id: self.parts.id,
            source: plan.key.clone(),
            upstream: topic.upstream.clone(),
            downstream: topic.downstream.clone(),
            partition: self.parts.partition,
            condition: oversize::condition(&self.parts, conns, own),
            knows_end: reader.knows_end(),
            upstream_end: end,
            position,
            // A new epoch may begin below the saved position of the old one.
            durable_position: self.durable_position.min(position),
            delta: ledger.map().delta(position),
            lag_messages: end.saturating_sub(position),
            counters: ledger.counters(),
            gaps: entry.gaps.clone(),
            repeats: entry.repeats.clone(),
            last_error: ledger.last_error().into(),
            epoch: entry.epoch,
            upstream_node: node(self.parts.up),
            downstream_node: node(self.parts.down()),
            foreign_nodes: self.parts.leader.quarantine.shown(),
            sends: rtt.sends,
            sent_records: rtt.records,
            round_trip: rtt.least(),
        }
    }
}
