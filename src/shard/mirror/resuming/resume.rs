//! Resume finds the position from which a feed can send without losing or repeating a message. It
//! runs at every start, and after every failure that leaves the destination's end in doubt.
//!
//! ```text
//! Identifying ─▶ Searching ─▶ read the end ─┬─ no position ─▶ Locating ──┬─▶ resumed
//!                                           └─ a position ──▶ Comparing ─┘
//! ```
//!
//! The destination's log is authoritative: its end offset, translated by the saved offset map,
//! gives the upstream position. An unexpected end is accepted only if it lasts; see `end_check`.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use super::ack_check::AckCheck;
use super::compare::{ComparisonOutcome, LogTailComparison};
use super::end_check::{DestinationEndCheck, ExpectedEnd};
use super::leader_discovery::{self, LeaderSearch};
use super::locate::{CopyStart, StartOffsetSearch, StartOffsetSearchStep};
use super::poison;
use super::purge::PurgeDetector;
use super::query_failure::{handle_failed_query, is_lookup};
use super::query_size::QuerySize;
use super::tail::{DestinationLogTail, ExpectedTail, Hole, TailSearch, TailSearchStep};
use crate::iggy_wire::{PollFrom, Polled, Reply, ServerError, TopicInfo};
use crate::sabotage::{self, Sabotage};
use crate::shard::cluster::nodes::Nodes;
use crate::shard::cluster::quorum::Shown;
use crate::shard::event::{ConnId, Failure};
use crate::shard::mirror::copying::read_back::AckedSample;
use crate::shard::mirror::history::{
    NewCopyCause, check_upstream, describe_older_topic, end_history,
};
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, report_and_recheck, retry_later,
};
use crate::shard::mirror::stop::{
    UnresolvedStop, apply_on_destination_lost, fail_different_logs, fail_diverged,
};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::lookups::SharedTopicLookup;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::statefile::balanced_acks::BalancedAcks;
use crate::statefile::control::{Divergence, StopCause};
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

#[derive(Debug, Default)]
enum ResumeStep {
    #[default]
    Idle,
    /// Both topics are being looked up. Upstream's reply is checked first, because the destination
    /// would wrongly look lost if `from` and `to` were swapped. The destination's reply waits here
    /// if it arrives first.
    Identifying(Option<SharedTopicLookup>),
    IdentifyingDestination,
    /// A message that is too large for the copy phase's read-back is being polled.
    ReadingBack(Arc<TopicInfo>),
    CheckingAcks(Arc<TopicInfo>),
    Searching(LeaderSearch),
    ReadingTail(TailSearch),
    Locating(StartOffsetSearch),
    Comparing(LogTailComparison),
}

/// The state of a feed's resume: its current step, and what earlier attempts have seen of the
/// destination.
#[derive(Debug, Default)]
pub(crate) struct Resume {
    step: ResumeStep,
    /// The destination topic's creation time at the latest lookup, in microseconds.
    destination_created_at: u64,
    /// Whether retention can have removed the last copied message, according to the latest lookup.
    retention_may_have_removed: bool,
    /// The number of messages that were appended to the destination after it lost its content.
    messages_appended_after_loss: u64,
    /// Since when lookups have not found the destination topic.
    topic_missing_since: Option<Millis>,
    end_check: DestinationEndCheck,
    /// Whether the previous attempt found a difference between the two logs. The feed acts on a
    /// difference only if new connections show it again.
    last_attempt_saw_difference: bool,
    query_size: QuerySize,
    /// Set if the destination acked a send at a lower offset than expected. The feed stops with
    /// this detail unless the resume finds that the destination topic was replaced.
    destination_behind_detail: Option<String>,
    /// Set if the destination was at a higher offset than expected. The feed stops with this detail
    /// unless the resume finds a replaced topic or a hole.
    pub destination_ahead_detail: Option<String>,
    /// Whether any resume has finished since the feed was loaded. Only then does the position
    /// include every ack.
    has_ever_finished: bool,
    /// An earlier stop of the feed, for example after a divergence. The feed copies again only once
    /// a resume has found evidence that its cause is gone.
    pub unresolved_stop: Option<UnresolvedStop>,
    /// An acked message that this resume must read back first.
    pub oversize_sample: Option<AckedSample>,
    /// Whether this resume checks the acks although the server cannot have crashed.
    suspects_purge: bool,
    ack_check: AckCheck,
    pub purge_detector: PurgeDetector,
}

impl Resume {
    pub fn new(created_at: u64) -> Resume {
        Resume { destination_created_at: created_at, ..Resume::default() }
    }

    pub fn destination_created_at(&self) -> u64 {
        self.destination_created_at
    }

    pub fn needs_permit(&self, parts: &MirrorFeedComponents) -> bool {
        self.oversize_sample.is_some() || self.query_size.needs_permit(&parts.checkpoint)
    }

    /// The bytes to borrow for the replies of the next attempt.
    pub fn query_bytes(&self, parts: &MirrorFeedComponents) -> u64 {
        self.query_size.bytes_to_borrow(&parts.checkpoint)
    }

    /// Whether the feed has seen a sign that the two logs differ, which no resume has ruled out.
    pub fn doubts_copy(&self) -> bool {
        self.unresolved_stop.is_some()
            || self.topic_missing_since.is_some()
            || self.destination_behind_detail.is_some()
            || self.last_attempt_saw_difference
    }

    pub fn awaits_roster(&self) -> bool {
        matches!(self.step, ResumeStep::Searching(LeaderSearch::AwaitingRoster))
    }

    pub fn set_behind_detail(&mut self, detail: String) {
        self.destination_behind_detail = Some(detail);
    }

    /// Handles the operator's `restart` command, after which the logs are examined afresh.
    pub fn handle_restart(&mut self) {
        self.unresolved_stop.iter_mut().for_each(|stop| stop.was_restarted_by_operator = true);
        self.destination_behind_detail = None;
        self.destination_ahead_detail = None;
        self.last_attempt_saw_difference = false;
    }

    /// Restarts the grace periods, because the feed could not see the destination for a while.
    pub fn restart_grace_periods(&mut self) {
        self.end_check.restart();
        self.topic_missing_since = None;
        self.ack_check = AckCheck::default();
    }

    /// Handles the end of the destination's connection, after which the server may have crashed.
    pub fn handle_conn_down(&mut self, is_fault: bool) {
        self.purge_detector.handle_conn_down(is_fault);
        self.oversize_sample = None;
        self.ack_check = AckCheck::default();
    }

    /// Resumes to forget the acks that a purge has removed, while the open connection still rules
    /// out a crash. A later resume would take those messages for lost, and send them again.
    pub fn handle_suspected_purge(&mut self, parts: &MirrorFeedComponents, ctx: &Ctx<'_>) -> Flow {
        self.suspects_purge = !self.may_have_crashed(parts, ctx);
        if self.suspects_purge { Break(FeedTransition::ResumeAgain) } else { Continue(()) }
    }

    fn may_have_crashed(&self, parts: &MirrorFeedComponents, ctx: &Ctx<'_>) -> bool {
        !self.purge_detector.rules_out_server_crash(parts.is_destination_one_node(ctx))
    }

    /// Starts a resume by looking up both topics.
    pub fn begin(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
        self.step = ResumeStep::Identifying(None);
        parts.request_roster(ctx, RequestPurpose::UpstreamRoster);
        parts.request_roster(ctx, RequestPurpose::Roster);
        parts.look_up_topic(ctx, RequestPurpose::UpstreamTopic);
        parts.look_up_topic(ctx, RequestPurpose::DownstreamTopic);
    }

    pub fn handle_lookup(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        purpose: RequestPurpose,
        lookup: &SharedTopicLookup,
    ) -> Flow {
        if purpose == RequestPurpose::UpstreamTopic {
            check_upstream(parts, ctx, lookup.info.as_deref())?;
            let step = std::mem::replace(&mut self.step, ResumeStep::IdentifyingDestination);
            let ResumeStep::Identifying(Some(early)) = step else { return Continue(()) };
            return self.check_destination_topic(parts, ctx, &early);
        }
        let ResumeStep::Identifying(early) = &mut self.step else {
            return self.check_destination_topic(parts, ctx, lookup);
        };
        *early = Some(lookup.clone());
        Continue(())
    }

    /// Continues the search for the leader, which may be waiting for the list of nodes or for
    /// connections to them.
    pub fn turn(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
        let search = match std::mem::take(&mut self.step) {
            ResumeStep::Searching(LeaderSearch::AwaitingRoster)
                if ctx.conns.nodes(parts.destination.conn()).is_some() =>
            {
                leader_discovery::begin(parts, ctx)?
            }
            ResumeStep::Searching(LeaderSearch::AwaitingVotes(read)) => read.advance(parts, ctx)?,
            step => {
                self.step = step;
                return Continue(());
            }
        };
        self.continue_leader_search(parts, ctx, search)
    }

    pub fn handle_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        purpose: RequestPurpose,
        reply: Result<Reply, Failure>,
    ) -> Flow {
        match (purpose, &reply, &mut self.step) {
            (RequestPurpose::Primary, ..) => self.handle_primary(parts, ctx, &reply),
            (RequestPurpose::Vote, _, ResumeStep::Searching(LeaderSearch::AwaitingVotes(read))) => {
                read.handle_reply(parts, ctx, conn, &reply);
                self.turn(parts, ctx)
            }
            (
                RequestPurpose::Tail,
                Ok(Reply::Polled(polled)),
                ResumeStep::Searching(LeaderSearch::Here(highest)),
            ) => {
                let highest = highest.take();
                self.handle_last_message_reply(parts, ctx, polled, highest)
            }
            (RequestPurpose::Tail, Ok(Reply::Polled(polled)), ResumeStep::ReadingTail(search)) => {
                search.handle_reply(polled)?;
                let step = search.advance(&parts.checkpoint);
                self.continue_tail_search(parts, ctx, step)
            }
            (RequestPurpose::Locate, Ok(Reply::Polled(polled)), ResumeStep::Locating(search)) => {
                let end = search.destination_end_offset;
                match search.handle_reply(parts.upstream.history_mut(), ctx, polled)? {
                    StartOffsetSearchStep::Poll(from) => parts.send_query(
                        ctx,
                        PartitionQuery::single_message(RequestPurpose::Locate, from),
                    ),
                    StartOffsetSearchStep::Found(start) => {
                        self.start_copy(parts, ctx, start, end)?
                    }
                }
                Continue(())
            }
            (
                _,
                Ok(Reply::Polled(polled)),
                ResumeStep::ReadingBack(_) | ResumeStep::CheckingAcks(_),
            ) => self.handle_acked_message(parts, ctx, polled),
            (_, Ok(Reply::Polled(polled)), ResumeStep::Comparing(_))
                if parts.is_truncated(polled)? =>
            {
                self.query_size.handle_truncated(parts.buffers.max_query_reply_bytes());
                Break(FeedTransition::ResumeAgain)
            }
            (
                RequestPurpose::CompareDownstream
                | RequestPurpose::CompareUpstream
                | RequestPurpose::CompareSaved,
                Ok(Reply::Polled(polled)),
                ResumeStep::Comparing(comparison),
            ) => {
                let history = parts.upstream.history_mut();
                let checkpoint = &mut parts.checkpoint;
                let outcome = comparison.handle_reply(checkpoint, history, ctx, purpose, polled)?;
                self.handle_comparison(parts, ctx, outcome)
            }
            (_, Err(failure), _) => self.handle_failure(parts, purpose, failure),
            (_, Ok(_), _) => self.handle_unexpected_reply(parts, purpose),
        }
    }

    /// Handles the reply to a poll for a message that the destination has acked.
    fn handle_acked_message(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow {
        match std::mem::take(&mut self.step) {
            ResumeStep::ReadingBack(info) => {
                let missed = self.oversize_sample.take().filter(|it| it.is_missing_from(polled));
                if let Some(sample) = missed {
                    self.oversize_sample = sample.judge_miss(&info, parts, ctx)?;
                }
                match self.oversize_sample {
                    Some(_) => Break(FeedTransition::Recheck),
                    None => self.handle_topics_verified(parts, ctx, &info),
                }
            }
            ResumeStep::CheckingAcks(info) => {
                let may_have_crashed = self.may_have_crashed(parts, ctx);
                let is_judged =
                    self.ack_check.handle_reply(parts, ctx, &info, polled, may_have_crashed)?;
                self.step = ResumeStep::CheckingAcks(info);
                if is_judged { self.check_next_ack(parts, ctx) } else { Continue(()) }
            }
            _ => Continue(()),
        }
    }

    fn check_next_ack(&mut self, parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow {
        if self.ack_check.advance(parts, ctx) { self.finish(0) } else { Continue(()) }
    }

    /// Handles the reply to the question which node is the primary of the destination partition.
    fn handle_primary(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        reply: &Result<Reply, Failure>,
    ) -> Flow {
        let search = match reply {
            Ok(Reply::Primary(node)) => leader_discovery::handle_primary(parts, ctx, node)?,
            Err(Failure::Refused(ServerError::NOT_ACCEPTED)) => {
                let detail = "the destination partition has no primary at the moment (58)";
                return report_and_recheck(reason::NOT_ACCEPTED, detail.into());
            }
            &Err(Failure::Refused(code)) if (ServerError { code }).is_unsupported() => {
                ctx.conns.no_primaries(parts.destination.conn());
                leader_discovery::query_other_nodes_for_end(parts, ctx)?
            }
            Err(failure) => return self.handle_failure(parts, RequestPurpose::Primary, failure),
            Ok(_) => return self.handle_unexpected_reply(parts, RequestPurpose::Primary),
        };
        self.continue_leader_search(parts, ctx, search)
    }

    fn handle_unexpected_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        purpose: RequestPurpose,
    ) -> Flow {
        let failure = Failure::Malformed("unexpected reply type".into());
        self.handle_failure(parts, purpose, &failure)
    }

    pub fn handle_failure(
        &mut self,
        parts: &mut MirrorFeedComponents,
        purpose: RequestPurpose,
        why: &Failure,
    ) -> Flow {
        let Failure::TooLarge { size } = *why else {
            return handle_failed_query(parts, purpose, why);
        };
        if is_lookup(purpose) || !self.query_size.handle_too_large(size.into()) {
            return handle_failed_query(parts, purpose, why);
        }
        // The poll for the message before the start has failed only for lack of memory.
        parts.upstream.history_mut().tried_message_before_start = false;
        Break(FeedTransition::ResumeAgain)
    }

    /// Checks that a lookup shows the destination topic that the feed has copied to.
    fn check_destination_topic(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        lookup: &SharedTopicLookup,
    ) -> Flow {
        let (name, info) = (parts.config.topic.downstream.clone(), lookup.info.as_ref());
        parts.destination.leader_mut().check_node_shows_same_topic(
            ctx,
            &mut parts.checkpoint,
            &name,
            info.map(Arc::as_ref),
        )?;
        let saved = parts.checkpoint.state_entry().downstream_created_at;
        let newest = saved.max(self.destination_created_at);
        let Some(info) = info else { return self.handle_missing_topic(parts, ctx, newest) };
        let seen = info.created_at;
        if seen < newest && ctx.conns.nodes(parts.destination.conn()).is_none_or(Nodes::are_several)
        {
            let node = ctx.conns.slot(parts.destination.conn()).address();
            let detail = describe_older_topic("destination", &name, seen, newest);
            let detail = format!("{detail}; {node} is one of several nodes and may lag");
            return retry_later(reason::DESTINATION_NOT_READY, detail);
        }
        self.destination_created_at = seen;
        self.topic_missing_since = None;
        let is_refill = |parts: &MirrorFeedComponents| {
            parts.upstream.history().new_copy_cause == Some(NewCopyCause::Refill)
        };
        if seen == saved && is_refill(parts) {
            // The topic was unavailable, not lost.
            parts.upstream.history_mut().new_copy_cause = None;
        } else if seen != saved
            && !is_refill(parts)
            && parts.checkpoint.entry_with_position().is_some()
        {
            let detail = format!(
                "destination topic {name} was created at {}, messages were copied to the \
                 one created at {}",
                UnixMicros(seen),
                UnixMicros(saved)
            );
            apply_on_destination_lost(parts, detail)?;
        }
        // An ack below the expected offset is harmless only if the destination topic was replaced.
        // A replaced upstream topic does not explain it.
        if let Some(detail) = self.destination_behind_detail.take().filter(|_| !is_refill(parts)) {
            return fail_diverged(&parts.config, Divergence::OtherMessages, detail);
        }
        if info.partitions_count <= parts.config.partition && !parts.config.is_balanced() {
            let detail = format!(
                "destination {name} has {} partitions, partition {} is missing",
                info.partitions_count, parts.config.partition
            );
            return retry_later(reason::WAITING_DESTINATION, detail);
        }
        let may_counts_lag = ctx.conns.may_topic_counts_lag(parts.destination.conn());
        if lookup.all_partitions_end_at_zero && !may_counts_lag {
            self.purge_detector.record_all_partitions_empty(info.partitions_count);
        }
        self.end_check.handle_lookup(info.partition(parts.config.partition), may_counts_lag);
        let produced =
            parts.checkpoint.state_entry().last.map_or(0, |last| last.fingerprint.origin_timestamp);
        self.retention_may_have_removed =
            info.may_have_removed_since(UnixMicros(produced), ctx.now.wall);
        self.handle_topics_verified(parts, ctx, info)
    }

    /// Handles a missing destination topic. If the feed has copied to it, it counts as lost only
    /// when it has been missing for the settle time and, in a cluster, a majority of the nodes
    /// agree.
    fn handle_missing_topic(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        created_at: u64,
    ) -> Flow {
        let detail = format!("destination topic {} does not exist", parts.config.topic.downstream);
        if parts.checkpoint.entry_with_position().is_none() {
            return retry_later(reason::WAITING_DESTINATION, detail);
        }
        let (now, detail) = (ctx.now.mono, detail + " any more");
        let has_settled =
            now.since(*self.topic_missing_since.get_or_insert(now)) >= parts.settle_time(ctx);
        let nodes = ctx.conns.nodes(parts.destination.conn()).filter(|_| has_settled);
        let search = match nodes.map(Nodes::are_several) {
            None => return report_and_recheck(reason::DESTINATION_NOT_READY, detail),
            Some(true) => leader_discovery::confirm_topic_missing(parts, ctx, created_at, detail)?,
            Some(false) => LeaderSearch::Absent(detail),
        };
        self.continue_leader_search(parts, ctx, search)
    }

    /// Continues after both topics have passed their checks.
    fn handle_topics_verified(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        info: &Arc<TopicInfo>,
    ) -> Flow {
        self.step = ResumeStep::Idle;
        parts.upstream.mark_topic_verified();
        parts.destination.partition_count = info.partitions_count;
        self.oversize_sample.take_if(|sample| sample.partition >= info.partitions_count);
        if let Some(AckedSample { partition, offset, .. }) = self.oversize_sample {
            let (from, limit) = (PollFrom::Offset(offset), parts.buffers.max_query_reply_bytes());
            parts.poll_destination(ctx, RequestPurpose::CompareSaved, partition, from, limit);
            self.step = ResumeStep::ReadingBack(info.clone());
            return Continue(());
        }
        if !parts.config.is_balanced() {
            let search = leader_discovery::begin(parts, ctx)?;
            return self.continue_leader_search(parts, ctx, search);
        }
        // With balanced partitions, the feed has no destination partition of its own, so there is
        // no end to read.
        parts.destination.forget_lost_send();
        if parts.is_new_copy() {
            return self.begin_start_offset_search(parts, ctx, 0);
        }
        let copied = parts.checkpoint.expected_destination_end().unwrap_or(0);
        if self.purge_detector.is_balanced_topic_purged(copied, self.retention_may_have_removed) {
            self.await_stable_end(parts, ctx, 0, copied)?;
            return self.apply_stop_policy(
                parts,
                ctx,
                UnresolvedStop::for_purged_destination(&parts.config, copied),
                0,
            );
        }
        // A balanced feed compares no messages, so only the operator's restart can end a stop for
        // lost messages.
        let stands = |stop: &UnresolvedStop| match stop.cause {
            StopCause::Diverged(_) => stop.needs_operator(0, 0),
            _ => !stop.was_restarted_by_operator,
        };
        if let Some(stop) = self.unresolved_stop.clone().filter(stands) {
            return self.apply_stop_policy(parts, ctx, stop, 0);
        }
        if self.unresolved_stop_with_cause(StopCause::DestinationLost).is_some() {
            // The operator has chosen to go on without the copies.
            parts.checkpoint.balanced_acks = BalancedAcks::default();
        }
        if !self.suspects_purge && !self.may_have_crashed(parts, ctx) {
            return self.finish(0);
        }
        parts.checkpoint.balanced_acks.retain(|partition, _| partition < info.partitions_count);
        self.step = ResumeStep::CheckingAcks(info.clone());
        self.check_next_ack(parts, ctx)
    }

    fn continue_leader_search(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        search: LeaderSearch,
    ) -> Flow {
        match search {
            LeaderSearch::Absent(detail) => {
                apply_on_destination_lost(parts, detail)?;
                return Break(FeedTransition::RecreateDestination);
            }
            LeaderSearch::Here(_) => parts.send_query(
                ctx,
                PartitionQuery::single_message(RequestPurpose::Tail, PollFrom::Last),
            ),
            _ => {}
        }
        self.step = ResumeStep::Searching(search);
        Continue(())
    }

    /// Handles the poll for the destination's last message. `highest` is the highest end that
    /// another node has shown; if this node has less, the feed moves there.
    fn handle_last_message_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        highest: Option<Shown>,
    ) -> Flow {
        let expected_end =
            parts.checkpoint.expected_destination_end().filter(|_| !parts.is_new_copy());
        let Resume {
            has_ever_finished: is_current, retention_may_have_removed: has_retention, ..
        } = *self;
        let expected = ExpectedTail {
            end: expected_end,
            includes_every_ack: is_current,
            retention_may_have_removed: has_retention,
        };
        let mut search = TailSearch::new(polled, expected)?;
        let end = search.end();
        if let Some(Shown { place, end: higher }) = highest.filter(|highest| highest.end > end) {
            let why = format!("has the partition up to offset {higher}, this one up to {end}");
            return Break(parts.destination.leader_mut().follow_redirect(ctx, place.address, &why));
        }
        let step = search.advance(&parts.checkpoint);
        self.step = ResumeStep::ReadingTail(search);
        self.continue_tail_search(parts, ctx, step)
    }

    fn continue_tail_search(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        step: TailSearchStep,
    ) -> Flow {
        match step {
            TailSearchStep::Poll(query) => parts.send_query(ctx, query),
            TailSearchStep::Found(tail) => self.handle_tail(parts, ctx, tail)?,
        }
        Continue(())
    }

    /// Decides how to go on, now that the end of the destination's log is known.
    fn handle_tail(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        tail: DestinationLogTail,
    ) -> Flow {
        let end = tail.end;
        let saved_end = parts.checkpoint.expected_destination_end();
        let expected_end = saved_end.filter(|_| !parts.is_new_copy()).unwrap_or(0);
        let is_foreign = end > expected_end
            && tail.hole.is_none()
            && parts.upstream.history().new_copy_cause != Some(NewCopyCause::Refill);
        if let Some(detail) = self.destination_ahead_detail.take_if(|_| is_foreign) {
            return fail_diverged(&parts.config, Divergence::OtherMessages, detail);
        }
        // The copy of a new upstream history is appended to the old copy. Expect the old copy's
        // end, so that a server that is starting is not taken for an empty one.
        let follows_copy = parts.upstream.history().new_copy_cause
            == Some(NewCopyCause::HistoryChanged)
            && self.is_same_topic(parts);
        let acked = saved_end.filter(|_| follows_copy).unwrap_or(expected_end);
        self.await_stable_end(parts, ctx, end, acked)?;
        let first = tail.hole.and_then(Hole::log_start_offset);
        self.end_check.restart();
        self.messages_appended_after_loss = end - first.unwrap_or(0);
        if parts.is_new_copy() {
            return self.begin_start_offset_search(parts, ctx, end);
        }
        let was_lost = self.unresolved_stop_with_cause(StopCause::DestinationLost).is_some()
            && expected_end > 0;
        let is_purged = self.purge_detector.is_partition_purged(
            expected_end,
            parts.is_destination_one_node(ctx),
            self.retention_may_have_removed,
        );
        if end == 0 && (was_lost || is_purged) {
            return self.apply_stop_policy(
                parts,
                ctx,
                UnresolvedStop::for_purged_destination(&parts.config, expected_end),
                0,
            );
        }
        let is_lost = matches!(tail.hole, Some(Hole::Lost { .. }));
        if let Some(first) = first.filter(|_| is_lost || was_lost) {
            let stop = UnresolvedStop::for_crashed_destination(&parts.config, expected_end, first);
            if !was_lost {
                // The topic may have been given an expiry since it was looked up.
                self.confirm_difference(parts, ctx, &stop.detail)?;
                self.last_attempt_saw_difference = false;
            }
            return self.apply_stop_policy(parts, ctx, stop, end);
        }
        if let Some(stop) =
            self.unresolved_stop.clone().filter(|stop| stop.needs_operator(end, expected_end))
        {
            return self.apply_stop_policy(parts, ctx, stop, end);
        }
        if end > expected_end && parts.checkpoint.has_stopped_cleanly() {
            let detail = format!(
                "the destination ends at offset {end}, but it ended at {expected_end} at the \
                 last clean shutdown: another producer wrote to it, or an old state file was \
                 restored"
            );
            return self.handle_divergence(parts, ctx, detail, end);
        }
        self.begin_comparison(parts, ctx, tail)
    }

    fn unresolved_stop_with_cause(&self, cause: StopCause) -> Option<UnresolvedStop> {
        self.unresolved_stop.clone().filter(|stop| stop.cause == cause)
    }

    /// Applies the configured policy to a stop whose cause remains: either stops the feed, or
    /// starts a new copy at the destination's `end`.
    fn apply_stop_policy(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        stop: UnresolvedStop,
        end: u64,
    ) -> Flow {
        let UnresolvedStop { cause, detail, .. } = self.unresolved_stop.insert(stop).clone();
        match cause {
            StopCause::Diverged(Divergence::OtherMessages) => {
                return fail_different_logs(parts, detail, end);
            }
            StopCause::Diverged(divergence) => {
                return fail_diverged(&parts.config, divergence, detail);
            }
            StopCause::DestinationLost => apply_on_destination_lost(parts, detail)?,
            StopCause::HistoryLost => {
                parts.upstream.history_mut().apply_loss_policy(&mut parts.checkpoint, detail)?;
            }
        }
        self.begin_start_offset_search(parts, ctx, end)
    }

    /// Makes the feed wait while the destination's `end` is in doubt.
    fn await_stable_end(
        &mut self,
        parts: &MirrorFeedComponents,
        ctx: &Ctx<'_>,
        end: u64,
        acked: u64,
    ) -> Flow {
        let is_loss_known = self.unresolved_stop_with_cause(StopCause::DestinationLost).is_some();
        let expected = ExpectedEnd {
            acked,
            may_be_starting: !is_loss_known && self.may_have_crashed(parts, ctx),
            has_lost_send: parts.destination.has_lost_send(),
            reset_grace: parts.config.plan.reset_grace,
            settle: parts.settle_time(ctx),
        };
        self.end_check.confirm(ctx.now.mono, end, expected)
    }

    fn begin_start_offset_search(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        end: u64,
    ) -> Flow {
        let is_same_topic = self.is_same_topic(parts);
        let history = parts.upstream.history();
        let search =
            StartOffsetSearch::new(&parts.config, &parts.checkpoint, history, end, is_same_topic)?;
        parts.send_query(
            ctx,
            PartitionQuery::single_message(RequestPurpose::Locate, search.first_poll()),
        );
        self.step = ResumeStep::Locating(search);
        Continue(())
    }

    /// Whether the destination is the topic that the feed has a position in.
    fn is_same_topic(&self, parts: &MirrorFeedComponents) -> bool {
        parts
            .checkpoint
            .entry_with_position()
            .is_some_and(|entry| entry.downstream_created_at == self.destination_created_at)
    }

    fn start_copy(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &Ctx<'_>,
        at: CopyStart,
        end: u64,
    ) -> Flow {
        let upstream = parts.upstream.history().topic_created_at();
        let CopyStart { offset: start, message_before_start: anchor, forgotten_position } = at;
        parts.upstream.reader_mut().set_known_since(None);
        parts.upstream.history_mut().forget_short_log();
        if parts.upstream.history_mut().new_copy_cause.take() == Some(NewCopyCause::Refill)
            && parts.checkpoint.state_entry().upstream_created_at == upstream
        {
            parts.checkpoint.restart_after_destination_loss(
                ctx,
                start,
                end,
                self.messages_appended_after_loss,
                self.destination_created_at,
            );
        } else {
            end_history(parts, ctx, end);
            parts.checkpoint.mark_outdated_gaps(upstream);
            parts.checkpoint.start_copy(start, end, upstream, self.destination_created_at);
            parts.checkpoint.set_message_before_start(anchor);
            parts.checkpoint.record_gap_of_reset(ctx, forgotten_position);
        }
        self.finish(end)
    }

    fn begin_comparison(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        tail: DestinationLogTail,
    ) -> Flow {
        // Forget that the destination was ahead. The comparison may lead to a new copy, which reads
        // the destination's end again and must not stop the feed for that old observation.
        self.destination_ahead_detail = None;
        let is_last_only = self.query_size.exceeds_reserve();
        let (comparison, outcome) =
            LogTailComparison::begin(&mut parts.checkpoint, tail, is_last_only);
        self.step = ResumeStep::Comparing(comparison);
        self.handle_comparison(parts, ctx, outcome)
    }

    /// Acts on the outcome of one step of the comparison.
    fn handle_comparison(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        outcome: ComparisonOutcome,
    ) -> Flow {
        let ResumeStep::Comparing(LogTailComparison {
            tail,
            upstream_end_offset: position,
            found_equal_messages: has_match,
            offsets_after_hole: hole,
            ..
        }) = self.step
        else {
            return Continue(());
        };
        let (end, expected_end) =
            (tail.end, parts.checkpoint.expected_destination_end().unwrap_or(0));
        let stands = |stop: &UnresolvedStop| match outcome {
            ComparisonOutcome::Equal(last) => !stop.is_resolved_by(
                has_match,
                end == expected_end,
                last.is_some() || !parts.checkpoint.has_copied_messages(),
            ),
            ComparisonOutcome::Diverged(_) => stop.cause == StopCause::DestinationLost,
            _ => false,
        };
        if let Some(stop) = self.unresolved_stop.clone().filter(stands) {
            return self.apply_stop_policy(parts, ctx, stop, end);
        }
        match outcome {
            ComparisonOutcome::Poll(query) => {
                parts.send_query(ctx, query);
                Continue(())
            }
            ComparisonOutcome::Repeat => self.begin_comparison(parts, ctx, tail),
            ComparisonOutcome::Diverged(detail) => {
                // The copies end where a hole begins.
                let end = if let Some(Hole::Between { from, .. }) = tail.hole { from } else { end };
                self.handle_divergence(parts, ctx, detail, end)
            }
            ComparisonOutcome::OtherHistory(detail) => {
                self.confirm_difference(parts, ctx, &detail)?;
                parts.upstream.history_mut().handle_lost_messages(&mut parts.checkpoint, detail)?;
                self.last_attempt_saw_difference = false;
                self.continue_leader_search(parts, ctx, LeaderSearch::Here(None))
            }
            ComparisonOutcome::HistoryLost(detail) => {
                parts.upstream.history_mut().handle_lost_messages(&mut parts.checkpoint, detail)?;
                self.continue_leader_search(parts, ctx, LeaderSearch::Here(None))
            }
            ComparisonOutcome::Equal(last) => {
                let position = position + u64::from(sabotage::is(Sabotage::OffByOneResume));
                parts.upstream.history_mut().forget_short_log();
                self.last_attempt_saw_difference = false;
                poison::assess_lost_send(parts, ctx, position)?;
                if position > parts.checkpoint.position() {
                    parts.health.clear_failures();
                }
                if let Some((position, to)) = hole {
                    parts.checkpoint.record_hole(ctx, position, to);
                }
                parts.checkpoint.adopt_compared_position(ctx, position, end, last);
                self.finish(end)
            }
        }
    }

    fn handle_divergence(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        detail: String,
        end: u64,
    ) -> Flow {
        self.confirm_difference(parts, ctx, &detail)?;
        fail_different_logs(parts, detail, end)
    }

    /// Continues only if the previous attempt saw a difference too. Otherwise it resumes again on
    /// new connections, because acting on a difference stops the feed or starts a new copy.
    fn confirm_difference(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        detail: &str,
    ) -> Flow {
        if std::mem::replace(&mut self.last_attempt_saw_difference, true) {
            return Continue(());
        }
        parts.checkpoint.record_error(detail);
        parts.upstream.close(ctx);
        parts.destination.close(ctx);
        Break(FeedTransition::ResumeAgain)
    }

    fn finish(&mut self, end: u64) -> Flow {
        self.step = ResumeStep::Idle;
        self.query_size.handle_resumed();
        self.topic_missing_since = None;
        self.unresolved_stop = None;
        self.end_check.restart();
        self.destination_ahead_detail = None;
        self.ack_check = AckCheck::default();
        self.suspects_purge = false;
        self.has_ever_finished = true;
        self.purge_detector.handle_resumed();
        Break(FeedTransition::Resumed(end))
    }
}
