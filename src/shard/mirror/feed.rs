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
use std::time::Duration;

use super::copying::findings::TopicLookupFindings;
use super::copying::poll::FeedPoller;
use super::copying::read_back::ReadBack;
use super::copying::{bad_record, send, staging};
use super::event::MirrorEvent;
use super::history::describe_deleted;
use super::idling::watch::IdleFeedView;
use super::parts::{
    FeedTransition, Flow, MirrorFeedComponents, RESUME_RECHECK_DELAY, is_upstream, retry_later,
};
use super::report::FeedReporter;
use super::resuming::kept_copy::KeptCopyCheck;
use super::resuming::resume::Resume;
use super::stage::FeedStage;
use super::stop::UnresolvedStop;
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::Reply;
use crate::net::error::ConnFailure;
use crate::shard::event::{FeedSpec, Output};
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::buffer_wait::BufferWait;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::lookups::SharedTopicLookup;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::statefile::FeedState;
use crate::statefile::balanced_acks::{BalancedAcks, SavedLog};
use crate::statefile::control::StopCause;
use crate::statefile::held_topics::TopicHold;
use crate::status::losses::Loss;
use crate::status::reason::{self, Reason};
use crate::time::{Millis, UnixMicros};

pub(crate) struct Feed {
    stage: FeedStage,
    parts: MirrorFeedComponents,
    resume: Resume,
    kept_copy: KeptCopyCheck,
    poller: FeedPoller,
    read_back: ReadBack,
    /// The position in the latest state file that is on disk.
    durable_position: u64,
    control_findings: TopicLookupFindings,
    /// Set while a cutover of the feed's topic pauses it.
    cutover_pause: Option<TopicHold>,
}

impl Feed {
    pub fn new(spec: FeedSpec, ctx: &mut Ctx<'_>) -> Feed {
        let resume = Resume::new(spec.downstream_created_at);
        let mut poller = FeedPoller::default();
        poller.read_ahead.max_connections = spec.plan.max_upstream_connections;
        let mut parts = MirrorFeedComponents::new(spec, ctx);
        if let Some(gap) = parts.checkpoint.deleted_backlog() {
            parts.upstream.reader_mut().saw_end(gap.last + 1);
        }
        let durable_position = parts.checkpoint.position();
        Feed {
            stage: FeedStage::Waiting,
            parts,
            resume,
            kept_copy: KeptCopyCheck::default(),
            poller,
            read_back: ReadBack::default(),
            durable_position,
            control_findings: TopicLookupFindings::default(),
            cutover_pause: None,
        }
    }

    /// The feed's entry for the state file, or `None` until it has a position.
    pub fn entry(&self) -> Option<&FeedState> {
        self.parts.checkpoint.entry_with_position()
    }

    pub fn balanced_acks(&self) -> &BalancedAcks {
        &self.parts.checkpoint.balanced_acks
    }

    /// What to save of the upstream log together with the entry.
    pub fn saved_log(&self, now: UnixMicros) -> SavedLog {
        self.parts.upstream.history().saved_log(now)
    }

    /// Returns the cause of the newest gap once, if the destination has lost those messages.
    pub fn take_gap_cause(&mut self) -> Option<&'static str> {
        self.kept_copy.gap_cause.take()
    }

    /// Returns once how many messages of the newest gap the ledger has reported already.
    pub fn take_reported_gap_messages(&mut self) -> u64 {
        std::mem::take(&mut self.parts.checkpoint.reported_gap_messages)
    }

    pub fn take_unreported_losses(&mut self) -> Vec<Loss> {
        self.parts.checkpoint.take_unreported_losses()
    }

    pub fn is_retired(&self) -> bool {
        self.parts.upstream.history().topic().is_retired()
    }

    pub fn is_ended(&self) -> bool {
        self.stage == FeedStage::Ended
    }

    /// Whether the feed has ended and has returned its memory.
    pub fn has_ended_and_freed_memory(&self) -> bool {
        self.is_ended() && !self.parts.buffers.is_release_pending
    }

    /// Returns the feed's memory before it is dropped. A removal that has run out of time does not
    /// wait until the feed has ended.
    pub fn release_resources(&mut self, ctx: &mut Ctx<'_>) {
        self.parts.buffers.release(ctx);
    }

    pub fn buffer_wait(&self) -> &BufferWait {
        &self.poller.buffer_wait
    }

    /// Takes over what was saved together with the feed's entry.
    pub fn restore(&mut self, acks: BalancedAcks, log: SavedLog) {
        self.parts.checkpoint.balanced_acks = acks;
        self.parts.upstream.history_mut().restore(self.parts.checkpoint.state_entry(), &log);
    }

    /// When the feed must next check that the destination returns an acked message.
    pub fn read_back_due(&self, now: Millis) -> Option<Millis> {
        self.read_back.due_after(now).filter(|_| self.stage == FeedStage::Copying)
    }

    /// Returns the view of this feed that the shard needs to check its idle topic for new messages.
    pub fn as_idle_feed_view(&mut self) -> IdleFeedView<'_> {
        IdleFeedView {
            parts: &mut self.parts,
            is_copying: self.stage == FeedStage::Copying,
            has_query: self.poller.is_at_gap() || self.poller.is_lookup_in_flight,
            max_connections: self.poller.read_ahead.max_connections.0,
        }
    }

    /// Does all the work that is possible without waiting. The pipeline calls this after each event
    /// for the feed, and when the feed's timer expires.
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        self.poller.buffer_wait.begin_turn();
        let flow =
            self.control_findings.apply(&mut self.parts, ctx, self.stage == FeedStage::Copying);
        self.apply_transition(ctx, flow);
        if let Some(rate) = self.parts.upstream.throttle.new_rate.take() {
            ctx.rate_limit_bucket.set_rate(ctx.now.mono, rate);
        }
        // A feed that drains takes its share back, because the shard removes one for each feed.
        let gives_up_share = self.is_retired() && !ctx.draining;
        self.parts.buffers.set_share_given_up(ctx, gives_up_share);
        // What a cutover leaves behind is reported by that command.
        if self.cutover_pause.is_none() {
            self.parts.upstream.close_ended_logs(&mut self.parts.checkpoint, ctx, self.stage);
            self.parts.count_while_stopped(ctx);
        }
        let flow = self.advance(ctx);
        self.apply_transition(ctx, flow);
        // Messages that the feed has not taken are charged to no budget, so they cannot be kept.
        self.parts.upstream.long_poll_messages = None;
        if !self.poller.later_tie.holds_records() {
            let has_queue = !self.parts.destination.writer().is_empty();
            self.parts.upstream.confirm_end_if_read(&self.parts.checkpoint, ctx, has_queue);
        }
        self.parts.save_known_log(ctx);
        self.parts.record_pacing_wait(ctx);
        self.parts.track_progress(ctx.now.mono, self.poller.buffer_wait.has_no_room_to_poll());
        let is_settled = self.stage == FeedStage::Copying
            && !self.parts.destination.is_refusing()
            && !self.parts.bad_records.has_pending_skip();
        if is_settled
            || matches!(
                self.stage,
                FeedStage::Dormant | FeedStage::Paused | FeedStage::Closing(_) | FeedStage::Ended
            )
        {
            self.parts.destination.leader_mut().release_other_node_conns(ctx);
        }
    }

    fn advance(&mut self, ctx: &mut Ctx<'_>) -> Flow {
        match self.stage {
            FeedStage::Closing(generation) if ctx.commit_lane.reached(generation) => self.end(ctx),
            FeedStage::Ended if self.has_stopped_for_missing_log() && !ctx.draining => {
                self.parts.set_status(ctx, reason::RESUMING, "");
                self.begin_resume(ctx);
            }
            FeedStage::Closing(_) | FeedStage::Ended => {}
            _ if ctx.draining => self.drain(ctx),
            _ if ctx.paused || self.cutover_pause.is_some() => self.pause(ctx),
            FeedStage::BackingOff(until) if ctx.now.mono < until => {
                ctx.request_turn_at(Some(until))
            }
            FeedStage::Waiting
            | FeedStage::BackingOff(_)
            | FeedStage::Dormant
            | FeedStage::Paused => self.begin_resume(ctx),
            FeedStage::Resuming => self.resume.turn(&mut self.parts, ctx)?,
            FeedStage::Saving(generation) if ctx.commit_lane.reached(generation) => {
                self.stage = FeedStage::Copying;
                self.parts.set_status(ctx, reason::RUNNING, "");
                self.advance(ctx)?;
            }
            FeedStage::Copying if self.poller.later_tie.holds_records() => {
                self.poller.turn(&mut self.parts, ctx)?
            }
            FeedStage::Copying if self.parts.bad_records.has_pending_skip() => {
                if bad_record::turn(&mut self.parts, ctx)? {
                    self.poller.turn(&mut self.parts, ctx)?;
                }
            }
            FeedStage::Copying
                if self.control_findings.has_destination_shrunk
                    && self.parts.destination.writer().is_empty() =>
            {
                self.control_findings.has_destination_shrunk = false;
                ctx.request_turn_at(Some(ctx.now.mono));
                self.resume.handle_suspected_purge(&self.parts.destination, ctx)?;
                self.advance(ctx)?;
            }
            FeedStage::Copying => {
                self.poller.take_long_poll_messages(&mut self.parts, ctx);
                if self.as_idle_feed_view().can_change_conn() {
                    self.parts.upstream.change_conn_if_wanted(self.parts.config.id, ctx);
                }
                if !self.parts.destination.writer().is_empty() {
                    self.parts.upstream.history_mut().check_start(&self.parts.checkpoint, ctx)?;
                    self.resume.overlap.check_queue(&self.parts, ctx)?;
                }
                self.read_back.turn(&mut self.parts, ctx)?;
                send::turn(&mut self.parts, ctx)?;
                self.poller.turn(&mut self.parts, ctx)?;
            }
            FeedStage::Saving(_)
            | FeedStage::WaitingForPermit
            | FeedStage::Recreating
            | FeedStage::CheckingKeptCopy => {}
        }
        Continue(())
    }

    /// Starts a resume, unless the feed has to wait. All earlier requests must have ended, both
    /// connections must be up, no lost send may still be appended, and memory for the replies must
    /// be available.
    fn begin_resume(&mut self, ctx: &mut Ctx<'_>) {
        let has_failed = matches!(self.stage, FeedStage::BackingOff(_));
        self.stage = FeedStage::Waiting;
        let parts = &mut self.parts;
        if parts.buffers.is_release_pending {
            return;
        }
        let is_deleted = parts.upstream.history().topic().is_deleted();
        let is_reported = self.resume.has_reported_copy(is_deleted);
        if is_reported && parts.checkpoint.settle_unacked_copies() {
            ctx.request_turn_at(Some(ctx.now.mono));
        }
        let checks_copy = !is_reported && self.kept_copy.is_due(&parts.copy(), ctx);
        if is_deleted && !checks_copy {
            let detail = describe_deleted(&parts.config.topic.upstream);
            parts.set_status(ctx, reason::TOPIC_GONE, detail);
            parts.buffers.release(ctx);
            self.stage = FeedStage::Dormant;
            return;
        }
        if has_failed {
            parts.destination.leader_mut().leave_lost_node(ctx);
        }
        parts.destination.leader_mut().begin_resume(ctx);
        if !ctx.conns.is_up(parts.upstream.conn()) || !ctx.conns.is_up(parts.destination.conn()) {
            return;
        }
        if let Some(until) = parts.lost_send_settles_at(ctx) {
            let detail = "a send on a lost connection may still reach the destination";
            parts.set_status(ctx, reason::SETTLING, detail);
            ctx.request_turn_at(Some(until));
        } else if self.resume.needs_permit(parts) && !parts.buffers.has_oversize_permit() {
            parts.set_status(ctx, reason::RESUMING, "waiting for the buffer for large messages");
            parts.buffers.request_permit(ctx);
            self.stage = FeedStage::WaitingForPermit;
        } else if !parts.buffers.borrow_for_query(ctx, self.resume.query_bytes(parts)) {
            let detail = "waiting while other partitions of this shard are being compared";
            parts.set_status(ctx, reason::RESUMING, detail);
        } else if checks_copy {
            self.stage = FeedStage::CheckingKeptCopy;
            self.kept_copy.begin(ctx.now.mono + parts.config.plan.discovery_interval);
            parts.request_roster(ctx, RequestPurpose::Roster);
            parts.look_up_topic(ctx, RequestPurpose::DownstreamTopic);
        } else {
            parts.set_status(ctx, reason::RESUMING, "");
            self.stage = FeedStage::Resuming;
            self.resume.begin(parts, ctx);
        }
    }

    /// Pauses the feed once its send in flight has been answered. Until then the queued records are
    /// kept, because the operator may end the pause first.
    fn pause(&mut self, ctx: &mut Ctx<'_>) {
        let reason = if ctx.paused { reason::PAUSED } else { reason::CUTTING_OVER };
        self.parts.set_status(ctx, reason, "");
        if self.stage == FeedStage::Paused {
            self.parts.learn_upstream_nodes(ctx);
        }
        if self.stage != FeedStage::Paused && !self.parts.destination.writer().is_waiting() {
            self.parts.checkpoint.pause(self.has_resumed());
            self.leave_stage_for(ctx, FeedStage::Paused);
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
        self.leave_stage_for(ctx, FeedStage::Ended);
        if self.entry().is_none() {
            return self.end(ctx);
        }
        self.stage = FeedStage::Closing(self.parts.checkpoint.request_final_save(ctx, was_copying));
    }

    fn end(&mut self, ctx: &Ctx<'_>) {
        self.parts.set_status(ctx, reason::DRAINED, "");
        self.stage = FeedStage::Ended;
    }

    /// Whether the log for which `on_history_changed` has stopped the feed is gone too.
    fn has_stopped_for_missing_log(&self) -> bool {
        self.parts.upstream.history().is_stop_outdated()
            && self.parts.health.has_reason(reason::HISTORY_CHANGED)
    }

    fn has_resumed(&self) -> bool {
        matches!(self.stage, FeedStage::Copying | FeedStage::Saving(_))
    }

    /// Carries out the transition in `flow`, if there is one.
    fn apply_transition(&mut self, ctx: &mut Ctx<'_>, flow: Flow) {
        let Break(transition) = flow else { return };
        let parts = &mut self.parts;
        let now = ctx.now.mono;
        let mut next = FeedStage::Waiting;
        match transition {
            FeedTransition::Resumed(end) => return self.start_copying(ctx, end),
            FeedTransition::CopyStarted(end) => {
                parts.upstream.handle_new_copy();
                return self.start_copying(ctx, end);
            }
            FeedTransition::ResumeAgain => {}
            FeedTransition::ResumeOnNewConns => {
                parts.upstream.close(ctx);
                parts.destination.close(ctx);
            }
            FeedTransition::SendUnanswered(why) => {
                parts.checkpoint.record_error(format!("outcome of a send is unknown: {why}"));
                parts.rtt.send_size.restart();
                parts.abandon_send(ctx, true);
            }
            FeedTransition::SaveBeforeSend => {
                self.stage = FeedStage::Saving(parts.checkpoint.save_before_send(ctx));
                return;
            }
            FeedTransition::ReadBackOversize(sample) => self.resume.oversize_sample = Some(sample),
            FeedTransition::MoveToNode(node) => {
                self.leave_stage_for(ctx, next);
                return self.parts.destination.leader_mut().use_node(ctx, Some(&node));
            }
            FeedTransition::DestinationBehind(detail) => {
                self.resume.destination_behind_detail = Some(detail)
            }
            FeedTransition::DestinationAhead(detail) => {
                self.resume.destination_ahead_detail = Some(detail)
            }
            FeedTransition::DestinationEmptied(detail) => {
                let stop = UnresolvedStop::new(StopCause::DestinationLost, detail);
                self.resume.unresolved_stop = Some(stop);
            }
            FeedTransition::Recheck => next = FeedStage::BackingOff(now + RESUME_RECHECK_DELAY),
            FeedTransition::ReportAndRecheck(reason, detail) => {
                parts.set_status(ctx, reason, detail);
                next = FeedStage::BackingOff(now + RESUME_RECHECK_DELAY);
            }
            FeedTransition::RetryLater(reason, detail) => {
                next = FeedStage::BackingOff(now + parts.backoff.failed(ctx.rng));
                parts.report_error(ctx, reason, detail);
            }
            FeedTransition::AwaitTopic(detail) => {
                parts.set_status(ctx, reason::TOPIC_GONE, detail);
                let delay = parts.backoff.failed(ctx.rng).min(parts.config.plan.discovery_interval);
                next = FeedStage::BackingOff(now + delay);
            }
            FeedTransition::Relogin(purpose, reason, detail) => {
                let conn = parts.conn_for(purpose);
                self.apply_transition(ctx, retry_later(reason, detail));
                return ctx.conns.close_slot(conn, ctx.outputs);
            }
            FeedTransition::BackOffForOutage => {
                next = FeedStage::BackingOff(parts.destination.back_off(ctx))
            }
            FeedTransition::RecreateDestination => return self.request_new_destination(ctx),
            FeedTransition::Fail { reason, detail, cause } => {
                return self.stop(ctx, reason, detail, cause);
            }
        }
        self.leave_stage_for(ctx, next);
    }

    fn request_new_destination(&mut self, ctx: &mut Ctx<'_>) {
        self.parts.destination.leader_mut().restart_at_configured();
        self.leave_stage_for(ctx, FeedStage::Recreating);
        let feed = self.parts.config.id;
        ctx.outputs.push(Output::ToControl(ShardMessage::EnsureDestination { feed }));
    }

    /// Stops the feed with an error.
    fn stop(
        &mut self,
        ctx: &mut Ctx<'_>,
        reason: Reason,
        detail: String,
        cause: Option<StopCause>,
    ) {
        if let Some(cause) = cause {
            self.resume.unresolved_stop = Some(UnresolvedStop::new(cause, detail.clone()));
        }
        self.parts.report_error(ctx, reason, detail);
        self.leave_stage_for(ctx, FeedStage::Ended);
        self.parts.health.stop_cause = cause;
        self.parts.upstream.history_mut().handle_stop();
        if self.entry().is_some() {
            // Save the checkpoint, so that the error count survives a restart of the
            // daemon.
            self.parts.checkpoint.mark_changed(ctx);
        }
    }

    /// Enters the copy phase after a resume has found that the destination ends at `end`.
    fn start_copying(&mut self, ctx: &mut Ctx<'_>, end: u64) {
        let parts = &mut self.parts;
        parts.upstream.history_mut().handle_resumed(&parts.checkpoint, ctx);
        parts.destination.leader_mut().end_resume();
        parts.destination.writer_mut().restart(end);
        parts.seek_reader_to_position(parts.checkpoint.previous_fingerprint());
        parts.health.record_progress(ctx.now.mono);
        parts.buffers.return_query_memory(ctx);
        parts.buffers.release_permit(ctx);
        self.poller.start(parts.checkpoint.position());
        self.read_back.handle_resumed(&mut parts.destination);
        self.kept_copy = KeptCopyCheck::default();
        self.stage =
            parts.checkpoint.handle_resumed(ctx).map_or(FeedStage::Copying, FeedStage::Saving);
    }

    /// Leaves the current stage for `next`. Queued records are dropped and requests in flight are
    /// abandoned, so the outcome of a send in flight becomes unknown.
    fn leave_stage_for(&mut self, ctx: &mut Ctx<'_>, next: FeedStage) {
        if self.parts.destination.writer().is_waiting() {
            self.parts.abandon_send(ctx, false);
        }
        self.parts.destination.writer_mut().clear_queue();
        self.parts.upstream.reader_mut().reconnected();
        self.poller.stop();
        self.parts.bad_records.abandon_dead_letter();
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
            self.kept_copy = KeptCopyCheck::default();
        }
    }

    /// Handles the end of one of the feed's requests. `reply` is `None` for a list of nodes,
    /// because the pipeline stores that with the connection.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        waiter: RequestOrigin,
        reply: Option<Result<Reply, Failure>>,
    ) {
        let is_current = self.parts.end_request(waiter) && !self.is_ended();
        match waiter.purpose {
            RequestPurpose::Earliest => self.parts.buffers.return_query_memory(ctx),
            RequestPurpose::UpstreamRoster if self.stage == FeedStage::Copying => {
                self.poller.is_lookup_in_flight = false;
            }
            _ => {}
        }
        if let Some(Ok(Reply::Polled(polled))) = &reply
            && is_upstream(waiter.purpose)
        {
            let history = self.parts.upstream.history_mut();
            history.ledger_at(&self.parts.checkpoint).observe_arrival(polled);
        }
        if let Some(reply) = reply.filter(|_| is_current) {
            let flow = self.dispatch_reply(ctx, conn, waiter.purpose, reply);
            self.apply_transition(ctx, flow);
        }
        self.parts.release_abandoned_memory(ctx);
    }

    /// Handles the reply to a topic lookup, which the feed may share with others.
    pub fn handle_lookup(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        waiter: RequestOrigin,
        lookup: &SharedTopicLookup,
    ) {
        if self.parts.end_request(waiter) && !self.is_ended() {
            let Feed { parts, poller, resume, kept_copy, .. } = self;
            parts.record_answer(ctx, conn, waiter.purpose);
            let flow = match waiter.purpose {
                RequestPurpose::Identity => {
                    poller.handle_topic_lookup(parts, ctx, lookup.info.as_deref())
                }
                RequestPurpose::Vote => {
                    let reply = Ok(Reply::Topic(lookup.info.as_deref().cloned()));
                    resume.handle_reply(parts, ctx, conn, waiter.purpose, reply)
                }
                _ if self.stage == FeedStage::CheckingKeptCopy => {
                    let purges = &mut resume.purge_detector;
                    let query = kept_copy.handle_lookup(&mut parts.copy(), ctx, purges, lookup);
                    query.map_continue(|query| parts.send_query(ctx, query))
                }
                purpose => resume.handle_lookup(parts, ctx, purpose, lookup),
            };
            self.apply_transition(ctx, flow);
        }
        self.parts.release_abandoned_memory(ctx);
    }

    /// Notes what a reply shows about its connection, and passes it to the step that requested it.
    fn dispatch_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        purpose: RequestPurpose,
        reply: Result<Reply, Failure>,
    ) -> Flow {
        use RequestPurpose::Earliest;
        let Feed { parts, poller, .. } = self;
        if purpose == RequestPurpose::Poll && poller.read_ahead.is_reply_for_range(ctx) {
            let partition = (parts.config.partition, parts.upstream.reader_mut());
            poller.read_ahead.handle_reply(partition, &mut parts.buffers, ctx, conn, reply);
            return Continue(());
        }
        if reply.is_ok() {
            parts.record_answer(ctx, conn, purpose);
        } else if parts.destination.staging.has_lost_send(conn, &reply) {
            // The server may have crashed, although the feed's own connection still seems open.
            self.resume.handle_conn_down(true);
        }
        let unreachable = ctx.conns.unreachable_primary_cause();
        if let Some(cause) = unreachable.filter(|_| purpose != RequestPurpose::Vote) {
            let reason = parts.handle_primary_unreachable(conn, cause);
            let detail = cause.to_string();
            match purpose {
                RequestPurpose::Poll | Earliest => {
                    poller.handle_failure(parts, ctx, purpose, &Failure::TimedOut)?;
                    parts.upstream.require_topic_lookup();
                    parts.set_status(ctx, reason, detail);
                    return Continue(());
                }
                RequestPurpose::Send => parts.destination.writer_mut().put_back(),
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
        self.pass_reply_to_step(ctx, conn, purpose, reply)
    }

    fn pass_reply_to_step(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        purpose: RequestPurpose,
        reply: Result<Reply, Failure>,
    ) -> Flow {
        use RequestPurpose::{Earliest, Identity};
        let Feed { parts, poller, resume, kept_copy, .. } = self;
        let is_checking_copy = self.stage == FeedStage::CheckingKeptCopy;
        match (purpose, reply) {
            (RequestPurpose::CompareSaved, Ok(Reply::Polled(polled))) if is_checking_copy => {
                let purges = &mut resume.purge_detector;
                let query = kept_copy.handle_poll(&mut parts.copy(), ctx, purges, &polled);
                query.map_continue(|query| parts.send_query(ctx, query))
            }
            (_, Err(failure @ Failure::TooLarge { .. })) if is_checking_copy => {
                kept_copy.handle_too_large();
                resume.handle_failure(&mut parts.copy(), purpose, &failure)
            }
            (RequestPurpose::Tail, reply) if parts.buffers.is_checking_destination() => {
                self.control_findings.handle_emptiness_check_reply(parts, ctx, &reply)
            }
            (RequestPurpose::ReadBack, reply) => {
                parts.buffers.end_destination_check(ctx);
                self.read_back.handle_reply(&parts.copy(), ctx, &reply)
            }
            (RequestPurpose::Send, reply) if parts.bad_records.has_pending_skip() => {
                let Some(mut dead_letters) = parts.bad_records.dead_letters.take() else {
                    return Continue(());
                };
                let progress = dead_letters.handle_reply(parts, ctx, reply);
                parts.bad_records.dead_letters = Some(dead_letters);
                bad_record::apply_letter_progress(parts, ctx, progress).map_continue(drop)
            }
            (RequestPurpose::Send, reply) => send::handle_reply(parts, ctx, reply),
            (RequestPurpose::Staging, reply) => staging::handle_reply(parts, ctx, conn, reply),
            (RequestPurpose::Poll, Ok(Reply::Polled(polled))) => {
                poller.handle_poll(parts, ctx, polled)
            }
            (Earliest, Ok(Reply::Polled(polled))) if poller.is_probing() => {
                poller.handle_probe_reply(parts, ctx, &polled)
            }
            (Earliest, Ok(Reply::Polled(polled))) => {
                poller.handle_jump_query_reply(parts, ctx, &polled)
            }
            (RequestPurpose::Poll | Earliest | Identity, Err(failure)) => {
                poller.handle_failure(parts, ctx, purpose, &failure)
            }
            (_, reply) => resume.handle_reply(parts, ctx, conn, purpose, reply),
        }
    }

    /// Handles a failed request for a cluster's list of nodes, which another feed on `conn` may
    /// have sent.
    pub fn handle_roster_failure(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, failure: &Failure) {
        self.parts.upstream.roster_retry_at = ctx.now.mono + self.parts.config.plan.retry_interval;
        if self.stage == FeedStage::Resuming
            && self.resume.awaits_roster()
            && conn == self.parts.destination.conn()
        {
            let flow =
                self.resume.handle_failure(&mut self.parts.copy(), RequestPurpose::Roster, failure);
            self.apply_transition(ctx, flow);
        }
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        self.parts.release_abandoned_memory(ctx);
        if conn == self.parts.destination.conn() {
            self.resume.handle_conn_down(cause.is_unintended_close());
            self.read_back.has_caused_resume = false;
            self.kept_copy = KeptCopyCheck::default();
        }
        let is_up = conn == self.parts.upstream.conn();
        let is_fault = cause.is_unintended_close();
        if is_up && is_fault {
            let since = ctx.now.wall.0.saturating_sub(cause.silence().as_micros() as u64);
            let ledger = self.parts.upstream.history_mut().ledger_at(&self.parts.checkpoint);
            ledger.handle_outage(UnixMicros(since));
        }
        if self.is_ended() {
            return;
        }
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
        let may_change_node = ctx.conns.clusters.view(&self.parts.config.plan.from.key).is_some();
        let needs_comparison = (is_fault || may_change_node)
            && self.parts.checkpoint.state_entry().last.is_some()
            && self.parts.upstream.reader().last_read().is_none();
        // Records that wait for a lookup must not keep the oversize permit during an outage.
        let blocks_permit = is_fault
            && self.poller.later_tie.holds_records()
            && self.parts.buffers.has_oversize_permit();
        if is_up && self.has_resumed() && !needs_comparison && !blocks_permit {
            // Only upstream is affected, so the queued records are still sent. The poll in flight
            // will be repeated.
            ctx.budget.arrived(&mut self.parts.buffers.poll_reservation, 0, 0);
            self.parts.buffers.return_query_memory(ctx);
            self.parts.buffers.release_unused_permit(ctx, false);
        } else if !matches!(self.stage, FeedStage::Closing(_) | FeedStage::BackingOff(_)) {
            self.leave_stage_for(ctx, FeedStage::Waiting);
        }
        let mut too_large = None;
        if conn == self.parts.destination.conn() {
            if cause.is_dial_failure() {
                self.parts.bad_records.handle_outage();
            } else if self.parts.bad_records.may_skip {
                self.parts.destination.count_small_send_unanswered(cause);
            }
            too_large = self.parts.destination.handle_conn_down(ctx, cause);
            self.parts.rtt.forget_round_trip();
        }
        if let Some(detail) = too_large.filter(|_| !ctx.draining) {
            self.parts.set_status(ctx, reason::CONNECTING, detail.clone());
            if self.parts.destination.refused_frame_len().is_some() {
                self.parts.bad_records.handle_conn_reset(&self.parts.checkpoint, detail);
                // Back off, because each reset also interrupts the other feeds on this connection.
                self.apply_transition(ctx, Break(FeedTransition::BackOffForOutage));
            }
        } else if is_fault && !ctx.draining {
            let silent =
                if is_up { reason::UPSTREAM_UNREACHABLE } else { reason::DESTINATION_UNREACHABLE };
            self.parts.set_status(ctx, cause.status_reason(silent), cause.to_string());
        }
    }

    pub(crate) fn degraded_after(&self) -> Duration {
        self.parts.config.plan.degraded_after
    }

    pub fn handle_event(&mut self, event: MirrorEvent) {
        self.parts.upstream.history_mut().handle_event(&event, &self.parts.checkpoint);
        let findings = &mut self.control_findings;
        match event {
            MirrorEvent::Recalled { stop, .. } => {
                self.resume.unresolved_stop =
                    stop.map(|(cause, detail)| UnresolvedStop::new(cause, detail));
            }
            MirrorEvent::SavedAcks(saved) => {
                let entry = self.parts.checkpoint.state_entry();
                self.restore(saved.of(entry), saved.log_of(entry));
            }
            MirrorEvent::DestinationPartitions(count) => {
                self.parts.destination.partition_count = count
            }
            MirrorEvent::DestinationShrunk => findings.has_destination_shrunk = true,
            MirrorEvent::LoopDetected(detail) => findings.mirror_loop_detail = Some(detail),
            MirrorEvent::OtherMirror(detail) => findings.other_mirror_detail = detail,
            MirrorEvent::DestinationEmpty(partitions) => {
                findings.empty_topic_partition_count = Some(partitions)
            }
            MirrorEvent::DestinationEnd(end) => findings.destination_end_offset = Some(end),
            MirrorEvent::Ledger(_)
            | MirrorEvent::Renamed(_)
            | MirrorEvent::RenamedHere(_)
            | MirrorEvent::EndAfterRename { .. }
            | MirrorEvent::Discovered
            | MirrorEvent::Retire => {}
            MirrorEvent::PartitionChanged => self.parts.upstream.reader_mut().nudge(),
            MirrorEvent::UpstreamDeleted(is_deleted) => {
                let ends_stop = is_deleted && self.parts.health.is_error();
                if ends_stop || matches!(self.stage, FeedStage::BackingOff(_)) {
                    self.stage = FeedStage::Waiting;
                }
            }
            MirrorEvent::Forget => self.parts.checkpoint.forget(),
            MirrorEvent::Hold(hold) => self.cutover_pause = hold,
            MirrorEvent::Rate(rate) => self.parts.upstream.throttle.new_rate = Some(rate),
        }
    }

    /// Leaves a destination node that has kept a lost tail. The resume then sends that tail again.
    pub fn handle_cluster_view(&mut self, ctx: &mut Ctx<'_>) {
        let destination = &self.parts.destination;
        if self.stage == FeedStage::Copying
            && destination.writer().is_empty()
            && let Some(node) = destination.leader().node_without_lost_tail(ctx)
        {
            self.apply_transition(ctx, Break(FeedTransition::MoveToNode(node)));
        }
    }

    pub fn handle_saved(&mut self, position: u64) {
        self.durable_position = position;
    }

    pub fn handle_oversize_permit(&mut self, ctx: &mut Ctx<'_>) {
        let can_poll =
            self.stage == FeedStage::Copying && ctx.conns.is_up(self.parts.upstream.conn());
        let can_use = (can_poll || self.stage == FeedStage::WaitingForPermit) && !ctx.draining;
        if self.parts.buffers.handle_permit_granted(ctx, can_use) && !can_poll {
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
        self.leave_stage_for(ctx, FeedStage::Waiting);
    }

    /// Handles the control thread's answer to [`FeedTransition::RecreateDestination`]. `refusal`
    /// says why the topic was not created.
    pub fn handle_destination_recreated(&mut self, ctx: &mut Ctx<'_>, refusal: Option<String>) {
        if self.stage == FeedStage::Recreating {
            if refusal.is_none() {
                // A follower may lack the new topic for a moment.
                self.resume.restart_grace_periods();
            }
            let retry = |why| FeedTransition::RetryLater(reason::WAITING_DESTINATION, why);
            self.apply_transition(ctx, Break(refusal.map_or(FeedTransition::ResumeAgain, retry)));
        }
    }

    /// The destination topic is about to be created again. A send to the old topic must not land
    /// in the new one, so the feed abandons it and identifies the topic before the next send.
    pub fn release_destination(&mut self, ctx: &mut Ctx<'_>) {
        self.recheck_destination_topic(ctx);
        let feed = self.parts.config.id;
        let began_in = self.entry().map(|entry| entry.downstream_created_at);
        ctx.outputs.push(Output::ToControl(ShardMessage::DestinationReleased { feed, began_in }));
    }

    /// Resumes again if the control thread has seen another destination topic than the feed knows.
    /// `created_at` is 0 if it has seen none.
    pub fn handle_destination_seen(&mut self, ctx: &mut Ctx<'_>, created_at: u64) {
        if self.resume.destination_created_at() != created_at {
            self.recheck_destination_topic(ctx);
        }
    }

    fn recheck_destination_topic(&mut self, ctx: &mut Ctx<'_>) {
        if !matches!(self.stage, FeedStage::Recreating | FeedStage::Closing(_) | FeedStage::Ended) {
            let restart = self.parts.destination.leader_mut().restart_at_configured();
            self.apply_transition(ctx, Break(restart));
        }
    }

    /// Returns the view from which the shard makes its status report.
    pub fn reporter(&self) -> FeedReporter<'_> {
        let history = self.parts.upstream.history();
        let is_copy_in_doubt = match self.stage {
            FeedStage::Saving(_) | FeedStage::Copying | FeedStage::Dormant => false,
            FeedStage::Recreating => true,
            _ if history.followed_removal_at().is_some() => false,
            FeedStage::Waiting
            | FeedStage::WaitingForPermit
            | FeedStage::Resuming
            | FeedStage::CheckingKeptCopy
            | FeedStage::BackingOff(_)
            | FeedStage::Paused
            | FeedStage::Closing(_)
            | FeedStage::Ended => {
                self.resume.doubts_copy()
                    || history.is_contradicted()
                    || history.new_copy_cause().is_some()
                    || history.has_other_log(&self.parts.checkpoint)
            }
        };
        FeedReporter {
            parts: &self.parts,
            poller: &self.poller,
            control_findings: &self.control_findings,
            durable_position: self.durable_position,
            is_copying: self.stage == FeedStage::Copying,
            is_cut_over: self.cutover_pause == Some(TopicHold::CutOver),
            is_copy_in_doubt,
        }
    }
}
