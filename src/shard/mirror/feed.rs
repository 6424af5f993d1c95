//! One mirror feed. It holds the current stage, passes each event to the phase that expects it, and
//! carries out the transitions that the phases return.
//!
//! ```text
//! Waiting ─▶ Resuming ─▶ Saving ─▶ Copying ─▶ Closing ─▶ Ended
//!    ▲          │                     │
//!    └──────────┴─────────────────────┘ a lost connection, a refusal, an unknown outcome
//! ```
//!
//! Every way back to copying leads through resume, which reads the destination before any send.

use std::ops::ControlFlow::{Break, Continue};

use super::bottleneck::Awaited;
use super::event::MirrorEvent;
use super::findings::ControlFindings;
use super::parts::{FeedConfig, FeedParts, Flow, RECHECK_AFTER, Transition, retry_later};
use super::poll::FeedPoller;
use super::resume::Resume;
use super::stop::OpenStop;
use super::watch::Watched;
use super::{bad_record, send};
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
enum FeedStage {
    /// Waits for the preconditions in [`Feed::begin_resume`].
    Waiting,
    /// Waits for the oversize permit, which it needs to compare a very large message.
    WaitingForPermit,
    /// Is ready to resume since this time, and waits to borrow memory from the shard's reserve.
    Queued(Millis),
    Resuming,
    /// Waits for the control thread to create the destination topic again.
    Recreating,
    /// Waits until the state file of this generation is on disk, and then starts copying.
    Saving(u64),
    Copying,
    /// Waits after a failure, and resumes at this time.
    BackingOff(Millis),
    /// Paused by the operator, with no send in flight.
    Paused,
    /// Is shutting down, and waits until the state file of this generation is on disk.
    Closing(u64),
    /// Has shut down in order, or was stopped by an error.
    Ended,
}

pub(crate) struct Feed {
    stage: FeedStage,
    parts: FeedParts,
    resume: Resume,
    poller: FeedPoller,
    /// The position in the latest state file that is on disk.
    durable_position: u64,
    findings: ControlFindings,
    /// Set while a cutover of the feed's topic pauses it.
    hold: Option<TopicHold>,
}

impl Feed {
    pub fn new(spec: FeedSpec, ctx: &mut Ctx<'_>) -> Feed {
        let resume = Resume::new(spec.downstream_created_at);
        let parts = FeedParts::new(spec, ctx);
        let durable_position = parts.checkpoint.position();
        Feed {
            stage: FeedStage::Waiting,
            parts,
            resume,
            poller: FeedPoller::default(),
            durable_position,
            findings: ControlFindings::default(),
            hold: None,
        }
    }

    /// The feed's entry for the state file, or `None` until it has a position.
    pub fn entry(&self) -> Option<&FeedState> {
        self.parts.checkpoint.started_entry()
    }

    pub fn is_ended(&self) -> bool {
        self.stage == FeedStage::Ended
    }

    /// Whether the feed has ended and has returned its memory.
    pub fn is_released(&self) -> bool {
        self.is_ended() && !self.parts.buffers.is_abandoned
    }

    pub fn buffer_wait(&self) -> &BufferWait {
        &self.poller.buffer_wait
    }

    /// Returns the view of this feed that the shard needs to check its idle topic for new messages.
    pub fn watched(&mut self) -> Watched<'_> {
        Watched { parts: &mut self.parts, is_copying: self.stage == FeedStage::Copying }
    }

    /// Does all the work that is possible without waiting. The pipeline calls this after each event
    /// for the feed, and when the feed's timer expires.
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        self.poller.buffer_wait.begin_turn();
        let flow = self.findings.apply(&mut self.parts, ctx, self.stage == FeedStage::Copying);
        self.apply(ctx, flow);
        if let Some(rate) = self.parts.upstream.throttle_mut().new_rate.take() {
            ctx.bucket.set_rate(ctx.now.mono, rate);
        }
        let flow = self.advance(ctx);
        self.apply(ctx, flow);
        self.parts.note_path_wait(ctx);
        self.parts.track_progress(ctx.now.mono, self.poller.buffer_wait.is_starved());
        let is_settled = self.stage == FeedStage::Copying
            && !self.parts.destination.is_refusing()
            && !self.parts.bad_records.has_pending_skip();
        if is_settled
            || matches!(self.stage, FeedStage::Paused | FeedStage::Closing(_) | FeedStage::Ended)
        {
            self.parts.destination.leader_mut().end_visits(ctx);
        }
    }

    fn advance(&mut self, ctx: &mut Ctx<'_>) -> Flow {
        match self.stage {
            FeedStage::Closing(generation) if ctx.lane.reached(generation) => self.end(ctx),
            FeedStage::Closing(_) | FeedStage::Ended => {}
            _ if ctx.draining => self.drain(ctx),
            _ if ctx.paused || self.hold.is_some() => self.pause(ctx),
            FeedStage::BackingOff(until) if ctx.now.mono < until => ctx.wake(Some(until)),
            FeedStage::Waiting | FeedStage::BackingOff(_) | FeedStage::Paused => {
                self.begin_resume(ctx, ctx.now.mono)
            }
            FeedStage::Queued(since) => self.begin_resume(ctx, since),
            FeedStage::Resuming => self.resume.turn(&mut self.parts, ctx)?,
            FeedStage::Saving(generation) if ctx.lane.reached(generation) => {
                self.stage = FeedStage::Copying;
                self.parts.set_status(ctx, reason::RUNNING, "");
                self.advance(ctx)?;
            }
            FeedStage::Copying if self.parts.bad_records.has_pending_skip() => {
                if bad_record::turn(&mut self.parts, ctx)? {
                    self.poller.turn(&mut self.parts, ctx)?;
                }
            }
            FeedStage::Copying => {
                send::turn(&mut self.parts, ctx)?;
                self.poller.turn(&mut self.parts, ctx)?;
            }
            FeedStage::Saving(_) | FeedStage::WaitingForPermit | FeedStage::Recreating => {}
        }
        Continue(())
    }

    /// Starts a resume, unless the feed has to wait. All earlier requests must have ended, both
    /// connections must be up, no lost send may still be appended, and memory for the replies must
    /// be available.
    fn begin_resume(&mut self, ctx: &mut Ctx<'_>, asked_at: Millis) {
        self.stage = FeedStage::Waiting;
        let parts = &mut self.parts;
        if parts.buffers.is_abandoned {
            return;
        }
        parts.destination.leader_mut().begin_resume(ctx);
        if !ctx.conns.is_up(parts.upstream.conn()) || !ctx.conns.is_up(parts.destination.conn()) {
            return;
        }
        if let Some(until) = parts.settles_at(ctx) {
            parts.set_status(
                ctx,
                reason::SETTLING,
                "a send on a lost connection may still reach the destination",
            );
            ctx.wake(Some(until));
        } else if self.resume.needs_permit(parts) && !parts.buffers.has_permit() {
            parts.set_status(ctx, reason::RESUMING, "waiting for the buffer for large messages");
            parts.buffers.request_permit(ctx);
            self.stage = FeedStage::WaitingForPermit;
        } else if !parts.buffers.borrow_for_query(ctx) {
            let detail = "waiting while other partitions of this shard are being compared";
            parts.set_status(ctx, reason::RESUMING, detail);
            self.stage = FeedStage::Queued(asked_at);
        } else {
            parts.set_status(ctx, reason::RESUMING, "");
            self.stage = FeedStage::Resuming;
            let flow = self.resume.begin(parts, ctx, asked_at);
            ctx.wake(flow.is_break().then_some(ctx.now.mono));
            self.apply(ctx, flow);
        }
    }

    /// Pauses the feed once its send in flight has been answered. Until then the queued records are
    /// kept, because the operator may end the pause first.
    fn pause(&mut self, ctx: &mut Ctx<'_>) {
        self.parts.set_status(
            ctx,
            if ctx.paused { reason::PAUSED } else { reason::CUTTING_OVER },
            "",
        );
        if self.stage != FeedStage::Paused && !self.parts.destination.writer().is_waiting() {
            self.parts.checkpoint.pause(self.has_resumed());
            self.leave(ctx, FeedStage::Paused);
            self.restart_grace_periods(self.parts.upstream.conn());
            self.restart_grace_periods(self.parts.destination.conn());
        }
    }

    /// Shuts the feed down: drops the queued records, waits for the send in flight, and then
    /// requests a last save.
    fn drain(&mut self, ctx: &mut Ctx<'_>) {
        self.parts.set_status(ctx, reason::DRAINING, "");
        self.parts.destination.writer_mut().clear_queue();
        if self.parts.destination.writer().is_waiting() {
            return;
        }
        let was_copying = self.has_resumed();
        self.leave(ctx, FeedStage::Ended);
        match self.entry() {
            Some(_) => {
                self.stage = FeedStage::Closing(self.parts.checkpoint.close(ctx, was_copying))
            }
            None => self.end(ctx),
        }
    }

    fn end(&mut self, ctx: &Ctx<'_>) {
        self.parts.set_status(ctx, reason::DRAINED, "");
        self.stage = FeedStage::Ended;
    }

    fn has_resumed(&self) -> bool {
        matches!(self.stage, FeedStage::Copying | FeedStage::Saving(_))
    }

    /// Carries out the transition in `flow`, if there is one.
    fn apply(&mut self, ctx: &mut Ctx<'_>, flow: Flow) {
        let Break(transition) = flow else { return };
        let (parts, now) = (&mut self.parts, ctx.now.mono);
        match transition {
            Transition::Resumed(end) => self.start_copying(ctx, end),
            Transition::SaveBeforeSend => {
                self.stage = FeedStage::Saving(parts.checkpoint.save_before_send(ctx))
            }
            Transition::ResumeAgain => self.leave(ctx, FeedStage::Waiting),
            Transition::MoveToNode(node) => {
                self.leave(ctx, FeedStage::Waiting);
                self.parts.destination.leader_mut().use_node(ctx, Some(&node));
            }
            Transition::DestinationBehind(detail) => {
                self.resume.set_behind_detail(detail);
                self.leave(ctx, FeedStage::Waiting);
            }
            Transition::DestinationAhead(detail) => {
                self.resume.ahead_detail = Some(detail);
                self.leave(ctx, FeedStage::Waiting);
            }
            Transition::DestinationEmptied(detail) => {
                self.resume.stop = Some(OpenStop::new(StopCause::DestinationLost, detail));
                self.leave(ctx, FeedStage::Waiting);
            }
            Transition::Recheck => self.leave(ctx, FeedStage::BackingOff(now + RECHECK_AFTER)),
            Transition::ReportAndRecheck(reason, detail) => {
                parts.set_status(ctx, reason, detail);
                self.leave(ctx, FeedStage::BackingOff(now + RECHECK_AFTER));
            }
            Transition::RetryLater(reason, detail) => {
                let until = now + parts.backoff.failed(ctx.rng);
                self.leave_with_error(ctx, FeedStage::BackingOff(until), reason, detail);
            }
            Transition::Relogin(conn, reason, detail) => {
                self.apply(ctx, retry_later(reason, detail));
                ctx.conns.close_slot(conn, ctx.out);
            }
            Transition::BackOffForOutage => {
                let until = parts.destination.back_off(ctx);
                self.leave(ctx, FeedStage::BackingOff(until));
            }
            Transition::RecreateDestination => {
                parts.destination.leader_mut().restart_at_configured();
                self.leave(ctx, FeedStage::Recreating);
                let feed = self.parts.config.id;
                ctx.out.push(Output::ToControl(ShardMessage::EnsureDestination { feed }));
            }
            Transition::Fail { reason, detail, cause } => {
                if let Some(cause) = cause {
                    self.resume.stop = Some(OpenStop::new(cause, detail.clone()));
                }
                self.leave_with_error(ctx, FeedStage::Ended, reason, detail);
                self.parts.health.set_stop_cause(cause);
                if self.entry().is_some() {
                    // Save the checkpoint, so that the error count survives a restart of the
                    // daemon.
                    self.parts.checkpoint.mark_changed(ctx);
                }
            }
        }
    }

    /// Enters the copy phase after a resume has found that the destination ends at `end`.
    fn start_copying(&mut self, ctx: &mut Ctx<'_>, end: u64) {
        let parts = &mut self.parts;
        parts.destination.leader_mut().end_resume();
        parts.destination.writer_mut().restart(end);
        parts.seek(parts.checkpoint.message_before());
        parts.health.record_progress(ctx.now.mono);
        parts.buffers.return_loan(ctx);
        parts.buffers.release_permit(ctx);
        self.poller.start(parts.checkpoint.position());
        self.stage =
            parts.checkpoint.handle_resumed(ctx).map_or(FeedStage::Copying, FeedStage::Saving);
    }

    fn leave_with_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        next: FeedStage,
        reason: Reason,
        detail: String,
    ) {
        self.parts.checkpoint.record_error(detail.clone());
        self.parts.set_status(ctx, reason, detail);
        self.leave(ctx, next);
    }

    /// Leaves the current stage for `next`. Queued records are dropped and requests in flight are
    /// abandoned, so the outcome of a send in flight becomes unknown.
    fn leave(&mut self, ctx: &mut Ctx<'_>, next: FeedStage) {
        if self.parts.destination.writer().is_waiting() {
            send::abandon(&mut self.parts, ctx, false);
        }
        self.parts.destination.writer_mut().clear_queue();
        self.parts.upstream.reader_mut().reconnected();
        self.poller.stop();
        self.parts.bad_records.stop();
        self.parts.abandon_requests(ctx);
        self.stage = next;
    }

    /// Restarts the grace periods of the side that `conn` leads to. The feed acts on a log that is
    /// too short or a topic that is missing only if that lasts for a while, and time without a
    /// connection must not count.
    fn restart_grace_periods(&mut self, conn: ConnId) {
        if conn == self.parts.upstream.conn() {
            self.parts.upstream.restart_grace_periods();
        }
        if conn == self.parts.destination.conn() {
            self.resume.restart_grace_periods();
        }
    }

    /// Handles the end of one of the feed's requests. `reply` is `None` for a list of nodes,
    /// because the pipeline stores that with the connection.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        waiter: Waiter,
        reply: Option<Result<Reply, Failure>>,
    ) {
        let is_current = self.parts.end_request(waiter) && !self.is_ended();
        match waiter.purpose {
            Purpose::Identity | Purpose::Earliest => self.parts.buffers.return_loan(ctx),
            // Only a copying feed returns its borrowed memory here. A resume needs it for its next
            // requests.
            Purpose::UpstreamRoster if self.stage == FeedStage::Copying => {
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

    /// Passes a reply to the step that requested it.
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
        if purpose == Purpose::Poll && poller.read_ahead.awaits_reply(ctx) {
            poller.read_ahead.handle_reply(parts, ctx, conn, reply);
            return Continue(());
        }
        if reply.is_ok() && parts.rtt.handle_reply(purpose, ctx.now) {
            ctx.conns.near(conn);
        }
        if let Some(cause) = ctx.conns.no_primary().filter(|_| purpose != Purpose::Vote) {
            let (reason, detail) =
                (parts.handle_primary_unreachable(conn, cause), cause.to_string());
            match purpose {
                Purpose::Poll | Purpose::Earliest => {
                    poller.handle_failure(parts, ctx, purpose, &Failure::TimedOut)?;
                    parts.upstream.require_verification();
                    parts.set_status(ctx, reason, detail);
                    return Continue(());
                }
                Purpose::Send => parts.destination.writer_mut().put_back(),
                _ => {}
            }
            return retry_later(reason, detail);
        }
        if matches!(reply, Ok(Reply::Polled(_) | Reply::Sent { .. }))
            && parts.handle_primary_reply(conn)
        {
            let is_copying = self.stage == FeedStage::Copying;
            parts.set_status(ctx, if is_copying { reason::RUNNING } else { reason::RESUMING }, "");
        }
        match (purpose, reply) {
            (Purpose::Tail, reply) if parts.buffers.is_probing() => {
                self.findings.handle_probe(parts, ctx, &reply)
            }
            (Purpose::Send, reply) if parts.bad_records.has_pending_skip() => {
                bad_record::handle_reply(parts, ctx, reply)
            }
            (Purpose::Send, reply) => send::handle_reply(parts, ctx, reply),
            (Purpose::Poll, Ok(Reply::Polled(polled))) => poller.handle_poll(parts, ctx, polled),
            (Purpose::Earliest, Ok(Reply::Polled(polled))) => {
                poller.handle_earliest(parts, ctx, &polled)
            }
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
            (_, reply) => resume.handle_reply(parts, ctx, conn, purpose, reply),
        }
    }

    /// Handles a failed request for a cluster's list of nodes, which another feed on `conn` may
    /// have sent.
    pub fn handle_roster_failure(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, failure: &Failure) {
        if self.stage == FeedStage::Resuming
            && self.resume.awaits_roster()
            && conn == self.parts.destination.conn()
        {
            let flow = self.resume.handle_failure(&mut self.parts, Purpose::Roster, failure);
            self.apply(ctx, flow);
        }
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        self.parts.release_abandoned(ctx);
        if conn == self.parts.destination.conn() {
            self.resume.purge.handle_conn_down(cause.is_fault());
        }
        if self.is_ended() {
            return;
        }
        let (is_up, is_fault) = (conn == self.parts.upstream.conn(), cause.is_fault());
        if is_fault {
            self.parts.checkpoint.record_error(cause.to_string());
            self.restart_grace_periods(conn);
        }
        if is_up {
            self.parts.upstream.handle_conn_down();
            self.poller.forget_queries();
        }
        // Right after a gap the reader has no previous message by which a poll could show that the
        // log is unchanged. The feed then resumes, which compares the last copied messages.
        let needs_comparison = is_fault
            && self.parts.checkpoint.entry().last.is_some()
            && self.parts.upstream.reader().last_read().is_none();
        if is_up && self.has_resumed() && !needs_comparison {
            // Only upstream is affected, so the queued records are still sent. The poll in flight
            // will be repeated.
            ctx.budget.arrived(&mut self.parts.buffers.polls, 0, 0);
            self.parts.buffers.return_loan(ctx);
            self.parts.buffers.release_unused_permit(ctx, false);
        } else if !matches!(self.stage, FeedStage::Closing(_) | FeedStage::BackingOff(_)) {
            self.leave(ctx, FeedStage::Waiting);
        }
        let mut too_large = None;
        if conn == self.parts.destination.conn() {
            if cause.is_dial_failure() {
                self.parts.bad_records.handle_outage();
            } else if self.parts.bad_records.may_skip {
                self.parts.destination.blame_small_send(cause);
            }
            too_large = self.parts.destination.handle_conn_down(ctx, cause);
            self.parts.rtt.forget_round_trip();
        }
        if let Some(detail) = too_large.filter(|_| !ctx.draining) {
            self.parts.set_status(ctx, reason::CONNECTING, detail.clone());
            if self.parts.destination.refused_frame_len().is_some() {
                bad_record::handle_reset(&mut self.parts, detail);
                // Back off, because each reset also interrupts the other feeds on this connection.
                self.apply(ctx, Break(Transition::BackOffForOutage));
            }
        } else if is_fault && !ctx.draining {
            let silent =
                if is_up { reason::UPSTREAM_UNREACHABLE } else { reason::DESTINATION_UNREACHABLE };
            self.parts.set_status(ctx, cause.reason(silent), cause.to_string());
        }
    }

    pub fn handle_event(&mut self, event: MirrorEvent) {
        match event {
            MirrorEvent::Recalled { start, stop } => {
                let start = start.filter(|_| self.entry().is_none());
                self.parts.upstream.history_mut().fixed_start = start;
                self.resume.stop = stop.map(|(cause, detail)| OpenStop::new(cause, detail));
            }
            MirrorEvent::LoopDetected(detail) => self.findings.loop_detail = Some(detail),
            MirrorEvent::DestinationEmpty(partitions) => self.findings.empty = Some(partitions),
            MirrorEvent::DestinationEnd(end) => self.findings.end = Some(end),
            MirrorEvent::UpstreamDeleted(is_deleted) => {
                self.parts.upstream.history_mut().is_deleted = is_deleted
            }
            MirrorEvent::Hold(hold) => self.hold = hold,
            MirrorEvent::Policies { on_bad_record, is_throttled, connections } => {
                self.poller.read_ahead.max_connections = connections;
                self.parts.bad_records.set_policy(on_bad_record);
                self.parts.upstream.set_throttled(is_throttled);
            }
            MirrorEvent::Rate(rate) => self.parts.upstream.throttle_mut().new_rate = Some(rate),
        }
    }

    pub fn handle_saved(&mut self, position: u64) {
        self.durable_position = position;
    }

    pub fn handle_oversize_permit(&mut self, ctx: &mut Ctx<'_>) {
        let can_poll =
            self.stage == FeedStage::Copying && ctx.conns.is_up(self.parts.upstream.conn());
        let can_use = (can_poll || self.stage == FeedStage::WaitingForPermit) && !ctx.draining;
        if self.parts.buffers.handle_grant(ctx, can_use) && !can_poll {
            self.stage = FeedStage::Waiting;
        }
    }

    /// Handles the operator's `restart` command. The feed resumes as it does after a start of the
    /// daemon.
    pub fn handle_restart(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.draining {
            return;
        }
        self.poller.forget_bad_record();
        self.resume.handle_restart();
        self.parts.backoff.reset();
        self.parts.destination.end_outage();
        self.parts.set_status(ctx, reason::CONNECTING, "");
        self.leave(ctx, FeedStage::Waiting);
    }

    /// Handles the control thread's answer to [`Transition::RecreateDestination`]. `refusal` says
    /// why the topic was not created.
    pub fn handle_recreated(&mut self, ctx: &mut Ctx<'_>, refusal: Option<String>) {
        if self.stage == FeedStage::Recreating {
            let retry = |why| Transition::RetryLater(reason::WAITING_DESTINATION, why);
            self.apply(ctx, Break(refusal.map_or(Transition::ResumeAgain, retry)));
        }
    }

    /// The destination topic is about to be created again. A send to the old topic must not land
    /// in the new one, so the feed abandons it and identifies the topic before the next send.
    pub fn release_destination(&mut self, ctx: &mut Ctx<'_>) {
        self.identify_destination(ctx);
        let (feed, began_in) =
            (self.parts.config.id, self.entry().map(|entry| entry.downstream_created_at));
        ctx.out.push(Output::ToControl(ShardMessage::DestinationReleased { feed, began_in }));
    }

    /// Resumes again if the control thread has seen another destination topic than the feed knows.
    /// `created_at` is 0 if it has seen none.
    pub fn handle_destination_seen(&mut self, ctx: &mut Ctx<'_>, created_at: u64) {
        if self.resume.created_at() != created_at {
            self.identify_destination(ctx);
        }
    }

    fn identify_destination(&mut self, ctx: &mut Ctx<'_>) {
        if !matches!(self.stage, FeedStage::Recreating | FeedStage::Closing(_) | FeedStage::Ended) {
            let restart = self.parts.destination.leader_mut().restart_at_configured();
            self.apply(ctx, Break(restart));
        }
    }

    /// Returns the feed's source, and the time at which its lag was last confirmed: the lag
    /// includes every message that upstream had then.
    pub fn lag_as_of(&self) -> (&SourceKey, Option<Millis>) {
        // Nothing more is to be copied from a topic that was deleted or cut over.
        let has_ended =
            self.parts.upstream.history().is_deleted || self.hold == Some(TopicHold::CutOver);
        let for_ever = has_ended.then_some(Millis::NEVER);
        (&self.parts.config.plan.key, for_ever.or(self.parts.upstream.reader().end_as_of()))
    }

    /// What limits the feed's speed at this moment, or `None` unless it is copying a backlog.
    pub fn awaited(&self) -> Option<Awaited> {
        self.poller.awaited(&self.parts).filter(|_| self.stage == FeedStage::Copying)
    }

    /// If the feed has stopped for a cause that a later resume must rule out, such as a divergence,
    /// returns that cause.
    pub fn stop_cause(&self) -> Option<(FeedId, StopCause)> {
        Some((self.parts.config.id, self.parts.health.stop_cause()?))
    }

    pub fn offset_map(&self) -> Option<(FeedId, FeedMap)> {
        Some((self.parts.config.id, self.parts.checkpoint.feed_map()?))
    }

    pub fn snapshot(&self, now: Now, conns: &Conns) -> FeedSnapshot {
        let FeedParts { checkpoint, health, rtt, .. } = &self.parts;
        let FeedConfig { plan, topic, .. } = &self.parts.config;
        let reader = self.parts.upstream.reader();
        let node = |conn| conns.is_up(conn).then(|| conns.slot(conn).address().into());
        let (entry, position, end) =
            (checkpoint.entry(), checkpoint.position(), reader.reported_end());
        let own =
            health.current_condition(now, plan, self.poller.waits_for(), checkpoint.last_error());
        let own =
            self.parts.upstream.history().adjust_condition(own, end.saturating_sub(position), now);
        let has_backlog = end > position || !reader.knows_end();
        let is_throttled = has_backlog && self.parts.upstream.throttle().is_holding(now.mono);
        let own = own.or_note(reason::THROTTLED, || {
            is_throttled.then(|| "max_bytes_per_second holds the next poll back".into())
        });
        let own = own.or_note(reason::DESTINATION_EMPTY, || {
            self.findings.empty_destination_detail(&self.parts, now)
        });
        FeedSnapshot {
            id: self.parts.config.id,
            source: plan.key.clone(),
            upstream: topic.upstream.clone(),
            downstream: topic.downstream.clone(),
            partition: self.parts.config.partition,
            condition: self.parts.destination.explain_resets(conns, position, own),
            knows_end: reader.knows_end(),
            upstream_end: end,
            position,
            // A new epoch may begin below the saved position of the old one.
            durable_position: self.durable_position.min(position),
            delta: checkpoint.map().delta(position),
            lag_messages: end.saturating_sub(position),
            counters: checkpoint.counters(),
            gaps: entry.gaps.clone(),
            repeats: entry.repeats.clone(),
            last_error: checkpoint.last_error().into(),
            epoch: entry.epoch,
            upstream_node: node(self.parts.upstream.conn()),
            downstream_node: node(self.parts.destination.conn()),
            foreign_nodes: self.parts.destination.leader().quarantine.shown(),
            sends: rtt.sends,
            sent_records: rtt.records,
            round_trip: rtt.min_round_trip(),
        }
    }
}
