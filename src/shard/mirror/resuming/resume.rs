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
use std::ops::Range;
use std::sync::Arc;

use super::ack_check::AckCheck;
use super::compare::{ComparisonOutcome, LogTailComparison};
use super::end_check::{DestinationEndCheck, ExpectedEnd};
use super::leader_discovery::{self, LeaderSearch};
use super::locate::{StartOffsetSearch, StartOffsetSearchStep};
use super::new_topic::{self, NewTopicWait};
use super::overlap::{OverlapCheck, OverlapOutcome};
use super::poison;
use super::purge::PurgeDetector;
use super::query_failure::{handle_failed_query, is_lookup, is_passing, unexpected_reply};
use super::query_size::QuerySize;
use super::step::{ResumeAction, ResumeStep};
use super::tail::{DestinationLogTail, ExpectedTail, Hole, TailSearch, TailSearchStep};
use crate::iggy_client::cluster::nodes::Nodes;
use crate::iggy_client::cluster::quorum::Shown;
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::{PollFrom, Polled, Reply, Request, ServerError, TopicInfo};
use crate::sabotage::Sabotage;
use crate::shard::mirror::buffers::MAX_ROSTER_REPLY_BYTES;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::copy_state::{CopyState, CopyTarget};
use crate::shard::mirror::copying::read_back::AckedSample;
use crate::shard::mirror::destination::Destination;
use crate::shard::mirror::history::{NewCopyCause, describe_older_topic};
use crate::shard::mirror::parts::{
    FeedTransition, Flow, MirrorFeedComponents, PartitionQuery, report_and_recheck, retry_later,
};
use crate::shard::mirror::stop::{UnresolvedStop, fail_different_logs, fail_diverged};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::lookups::SharedTopicLookup;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::statefile::balanced_acks::BalancedAcks;
use crate::statefile::control::{Divergence, StopCause};
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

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
    new_topic: NewTopicWait,
    end_check: DestinationEndCheck,
    /// Whether the previous attempt found a difference between the two logs. The feed acts on a
    /// difference only if new connections show it again.
    last_attempt_saw_difference: bool,
    query_size: QuerySize,
    /// Set if the destination acked a send at a lower offset than expected. The feed stops with
    /// this detail unless the resume finds that the destination topic was replaced.
    pub destination_behind_detail: Option<String>,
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
    pub overlap: OverlapCheck,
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
        let may_search =
            parts.upstream.history().is_following_change() || self.overlap.is_recheck_due();
        if may_search { u64::MAX } else { self.query_size.bytes_to_borrow(&parts.checkpoint) }
    }

    /// Whether the feed has seen a sign that the two logs differ, which no resume has ruled out.
    pub fn doubts_copy(&self) -> bool {
        self.unresolved_stop.is_some()
            || self.topic_missing_since.is_some()
            || self.destination_behind_detail.is_some()
            || self.last_attempt_saw_difference
    }

    /// Whether a stop has already told the operator that the destination's copy is not intact.
    /// Status no longer shows a divergence once the topic `is_deleted`.
    pub fn has_reported_copy(&self, is_deleted: bool) -> bool {
        let is_diverged = |stop: &UnresolvedStop| matches!(stop.cause, StopCause::Diverged(_));
        self.has_stopped_for_lost_destination()
            || (!is_deleted && self.unresolved_stop.as_ref().is_some_and(is_diverged))
    }

    pub fn awaits_roster(&self) -> bool {
        matches!(self.step, ResumeStep::Searching(LeaderSearch::AwaitingRoster))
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
    pub fn handle_suspected_purge(&mut self, destination: &Destination, ctx: &Ctx<'_>) -> Flow {
        self.suspects_purge = !self.may_have_crashed(destination, ctx);
        if self.suspects_purge { Break(FeedTransition::ResumeAgain) } else { Continue(()) }
    }

    fn may_have_crashed(&self, destination: &Destination, ctx: &Ctx<'_>) -> bool {
        !self.purge_detector.rules_out_server_crash(destination.may_lag(ctx))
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
        let mut lookup = lookup.clone();
        if purpose == RequestPurpose::UpstreamTopic {
            let info = lookup.info.as_deref();
            parts.upstream.history_mut().check_lookup(&mut parts.checkpoint, ctx, info)?;
            let step = std::mem::replace(&mut self.step, ResumeStep::IdentifyingDestination);
            let ResumeStep::Identifying(Some(early)) = step else { return Continue(()) };
            lookup = early;
        } else if let ResumeStep::Identifying(early) = &mut self.step {
            *early = Some(lookup);
            return Continue(());
        }
        let name = &parts.config.topic.downstream;
        let info = lookup.info.as_deref();
        if info.is_none() && parts.destination.may_lag(ctx) {
            self.new_topic.handle_miss(ctx.now.mono, &parts.checkpoint)?;
        }
        let leader = parts.destination.leader_mut();
        leader.check_node_shows_same_topic(ctx, &mut parts.checkpoint, name, info)?;
        let action = self.check_destination_topic(&mut parts.copy(), ctx, &lookup)?;
        self.carry_out(parts, ctx, action)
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
            ResumeStep::Searching(search @ LeaderSearch::AwaitingVotes(_)) => search,
            step => {
                self.step = step;
                return Continue(());
            }
        };
        self.carry_out(parts, ctx, ResumeAction::Search(search))
    }

    pub fn handle_reply(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        purpose: RequestPurpose,
        reply: Result<Reply, Failure>,
    ) -> Flow {
        use RequestPurpose::{Primary, Uptime, Vote};
        if matches!(purpose, Primary | Vote) && new_topic::is_miss(&reply) {
            self.new_topic.handle_miss(ctx.now.mono, &parts.checkpoint)?;
        }
        let may_lack_send = parts.checkpoint.may_have_unacked_copies();
        let leader = parts.destination.leader_mut();
        let action = match (purpose, &reply, &mut self.step) {
            (Vote, _, ResumeStep::Searching(LeaderSearch::AwaitingVotes(read))) => {
                read.handle_reply(leader, &mut parts.checkpoint, ctx, conn, &reply);
                return self.turn(parts, ctx);
            }
            (Uptime, _, &mut ResumeStep::ReadingUptime(end)) if !is_passing(&reply) => {
                let copy = parts.copy();
                copy.history.refuse_change_by_crash(copy.checkpoint, ctx, reply.as_ref().ok())?;
                self.search_start_offset(&copy, end)?
            }
            (Primary, Ok(Reply::Primary(node)), _) => {
                let may_be_short = self.end_check.is_in_doubt()
                    || (may_lack_send && leader.needs_majority_after_lost_reply(ctx));
                let search = leader_discovery::handle_primary(leader, ctx, node, may_be_short)?;
                ResumeAction::Search(search)
            }
            (Primary, Err(Failure::Refused(ServerError::NOT_ACCEPTED)), _) => {
                return Break(leader.handle_no_primary(ctx));
            }
            (Primary, &Err(Failure::Refused(code)), _)
                if (ServerError { code }).is_unsupported() =>
            {
                ctx.conns.no_primaries(leader.conn());
                ResumeAction::Search(leader_discovery::query_other_nodes_for_end(leader)?)
            }
            (_, Ok(Reply::Polled(polled)), ResumeStep::Searching(LeaderSearch::Here(highest))) => {
                let highest = highest.take();
                let search = TailSearch::new(polled, self.expected_tail(&parts.copy()))?;
                let end = search.end();
                if let Some(Shown { place, end: higher }) = highest.filter(|it| it.end > end) {
                    let why =
                        format!("has the partition up to offset {higher}, this one up to {end}");
                    let leader = parts.destination.leader_mut();
                    return Break(leader.follow_redirect(ctx, place.address, &why));
                }
                self.continue_tail_search(&mut parts.copy(), ctx, search)?
            }
            (_, Ok(Reply::Polled(polled)), step) => {
                if matches!(step, ResumeStep::Comparing(_)) && parts.is_truncated(polled)? {
                    self.query_size.handle_truncated(parts.buffers.max_query_reply_bytes());
                    return Break(FeedTransition::ResumeAgain);
                }
                self.handle_query_reply(&mut parts.copy(), ctx, purpose, polled)?
            }
            (_, Err(failure), _) => {
                return self.handle_failure(&mut parts.copy(), purpose, failure);
            }
            (_, Ok(_), _) => return unexpected_reply(purpose),
        };
        self.carry_out(parts, ctx, action)
    }

    fn carry_out(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        action: ResumeAction,
    ) -> Flow {
        match action {
            ResumeAction::Query(query) => parts.send_query(ctx, query),
            ResumeAction::ReadUptime => {
                parts.request(ctx, Request::Stats, RequestPurpose::Uptime, MAX_ROSTER_REPLY_BYTES)
            }
            ResumeAction::AcceptTopics(info) => {
                let next = self.handle_topics_verified(parts, ctx, info)?;
                self.carry_out(parts, ctx, next)?;
            }
            ResumeAction::Search(mut search) => {
                if let LeaderSearch::AwaitingVotes(read) = search {
                    search = read.advance(parts, ctx)?;
                }
                if let LeaderSearch::Absent(detail) = search {
                    parts.copy().apply_on_destination_lost(detail)?;
                    return Break(FeedTransition::RecreateDestination);
                } else if let LeaderSearch::Here(_) = search {
                    let last = PartitionQuery::single_message(RequestPurpose::Tail, PollFrom::Last);
                    parts.send_query(ctx, last);
                }
                self.step = ResumeStep::Searching(search);
            }
            ResumeAction::AcceptComparison(last) => {
                let ResumeStep::Comparing(comparison) = &self.step else { return Continue(()) };
                let end = comparison.tail.end;
                let position =
                    comparison.upstream_end_offset + u64::from(Sabotage::OffByOneResume.is_on());
                poison::assess_lost_send(parts, ctx, position)?;
                if position > parts.checkpoint.position() {
                    parts.health.clear_failures();
                }
                if let Some((position, to)) = comparison.offsets_after_hole {
                    parts.checkpoint.record_hole(ctx, position, to);
                }
                parts.copy().adopt_copies(ctx, position, end, last);
                return self.finish(end);
            }
        }
        Continue(())
    }

    /// Passes the reply to a query on to the current step.
    fn handle_query_reply(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        purpose: RequestPurpose,
        polled: &Polled,
    ) -> Flow<ResumeAction> {
        match std::mem::take(&mut self.step) {
            ResumeStep::ReadingTail(mut search) => {
                search.handle_reply(polled)?;
                self.continue_tail_search(copy, ctx, search)
            }
            ResumeStep::CheckingOverlap(search) => {
                if purpose == RequestPurpose::CompareUpstream {
                    copy.history.reject_reply_of_deleted_topic(ctx, polled)?;
                }
                let created_at = self.destination_created_at;
                match (self.overlap.handle_reply(copy, ctx, polled, created_at)?, search) {
                    (OverlapOutcome::Poll(query), search) => self.check_overlap(query, search),
                    (OverlapOutcome::Repeats(repeats), Some(search)) => {
                        self.locate(search.first_poll(), search, repeats)
                    }
                    (OverlapOutcome::Repeats(_), None) => Break(FeedTransition::ResumeAgain),
                    (OverlapOutcome::Continued(end), _) => {
                        self.finish(end).map_break(|_| FeedTransition::CopyStarted(end))
                    }
                }
            }
            ResumeStep::Locating(mut search, repeats) => {
                match search.handle_reply(copy.history, ctx, polled)? {
                    StartOffsetSearchStep::Poll(from) => self.locate(from, search, repeats),
                    StartOffsetSearchStep::Found(start) => {
                        let end = search.destination_end_offset;
                        let target = CopyTarget {
                            created_at: self.destination_created_at,
                            end,
                            messages_appended_after_loss: self.messages_appended_after_loss,
                            repeats,
                        };
                        copy.start_copy(ctx, start, target, polled);
                        self.finish(end).map_break(|_| FeedTransition::CopyStarted(end))
                    }
                }
            }
            ResumeStep::Comparing(mut comparison) => {
                let outcome =
                    comparison.handle_reply(copy.checkpoint, copy.history, ctx, purpose, polled)?;
                self.handle_comparison(copy, ctx, comparison, outcome)
            }
            ResumeStep::ReadingBack(info) => {
                let missed = self.oversize_sample.take().filter(|it| it.is_missing_from(polled));
                if let Some(sample) = missed {
                    self.oversize_sample = sample.judge_miss(&info, copy, ctx)?;
                }
                match self.oversize_sample {
                    Some(_) => Break(FeedTransition::Recheck),
                    None => Continue(ResumeAction::AcceptTopics(info)),
                }
            }
            ResumeStep::CheckingAcks(info) => {
                let may_have_crashed = self.may_have_crashed(copy.destination, ctx);
                self.ack_check.handle_reply(copy, ctx, &info, polled, may_have_crashed)?;
                self.check_next_ack(copy.checkpoint, ctx, info)
            }
            _ => unexpected_reply(purpose),
        }
    }

    /// Polls the next span of acks. If none is left, the position moves back to the oldest loss.
    fn check_next_ack(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &Ctx<'_>,
        info: Arc<TopicInfo>,
    ) -> Flow<ResumeAction> {
        if let Some(query) = self.ack_check.next_query(checkpoint) {
            self.step = ResumeStep::CheckingAcks(info);
            return Continue(ResumeAction::Query(query));
        }
        if let Some((position, cause)) = self.ack_check.finish() {
            checkpoint.resend_balanced_from(ctx, position, cause);
        }
        self.finish(0)
    }

    pub fn handle_failure(
        &mut self,
        copy: &mut CopyState<'_>,
        purpose: RequestPurpose,
        why: &Failure,
    ) -> Flow {
        if let Failure::TooLarge { size } = *why
            && !is_lookup(purpose)
            && self.query_size.handle_too_large(size.into())
        {
            copy.history.retry_message_before_start();
            return Break(FeedTransition::ResumeAgain);
        }
        handle_failed_query(copy, purpose, why)
    }

    /// Checks that a lookup shows the destination topic that the feed has copied to.
    fn check_destination_topic(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &Ctx<'_>,
        lookup: &SharedTopicLookup,
    ) -> Flow<ResumeAction> {
        let name = &copy.config.topic.downstream;
        let info = lookup.info.as_ref();
        let saved = copy.checkpoint.state_entry().downstream_created_at;
        let newest = saved.max(self.destination_created_at);
        let Some(info) = info else { return self.handle_missing_topic(copy, ctx, newest) };
        let seen = info.created_at;
        if seen < newest && copy.destination.may_lag(ctx) {
            let node = ctx.conns.slot(copy.destination.conn()).address();
            let detail = describe_older_topic("destination", name, seen, newest);
            let detail = format!("{detail}; {node} is one of several nodes and may lag");
            return retry_later(reason::DESTINATION_NOT_READY, detail);
        }
        self.destination_created_at = seen;
        self.topic_missing_since = None;
        if seen == saved {
            copy.history.cancel_refill();
        } else if !copy.history.needs_refill() && copy.checkpoint.entry_with_position().is_some() {
            let detail = format!(
                "destination topic {name} was created at {}, messages were copied to the \
                 one created at {}",
                UnixMicros(seen),
                UnixMicros(saved)
            );
            copy.apply_on_destination_lost(detail)?;
        }
        // An ack below the expected offset is harmless only if the destination topic was replaced.
        // A replaced upstream topic does not explain it.
        let behind = self.destination_behind_detail.take();
        if let Some(detail) = behind.filter(|_| !copy.history.needs_refill()) {
            return fail_diverged(copy.config, Divergence::OtherMessages, detail);
        }
        if info.partitions_count <= copy.config.partition && !copy.config.is_balanced() {
            let detail = format!(
                "destination {name} has {} partitions, partition {} is missing",
                info.partitions_count, copy.config.partition
            );
            return retry_later(reason::WAITING_DESTINATION, detail);
        }
        let may_counts_lag = ctx.conns.may_topic_counts_lag(copy.destination.conn());
        if lookup.all_partitions_end_at_zero && !may_counts_lag {
            self.purge_detector.record_all_partitions_empty(info.partitions_count);
        }
        self.end_check.handle_lookup(info.partition(copy.config.partition), may_counts_lag);
        let produced =
            copy.checkpoint.state_entry().last.map_or(0, |last| last.fingerprint.origin_timestamp);
        self.retention_may_have_removed =
            info.may_have_removed_since(UnixMicros(produced), ctx.now.wall);
        Continue(ResumeAction::AcceptTopics(info.clone()))
    }

    /// Handles a missing destination topic. If the feed has copied to it, it counts as lost only
    /// when it has been missing for the settle time and, in a cluster, a majority of the nodes
    /// agree.
    fn handle_missing_topic(
        &mut self,
        copy: &CopyState<'_>,
        ctx: &Ctx<'_>,
        created_at: u64,
    ) -> Flow<ResumeAction> {
        let detail = format!("destination topic {} does not exist", copy.config.topic.downstream);
        if copy.checkpoint.entry_with_position().is_none() {
            return retry_later(reason::WAITING_DESTINATION, detail);
        }
        let now = ctx.now.mono;
        let detail = detail + " any more";
        let has_settled = now.since(*self.topic_missing_since.get_or_insert(now))
            >= copy.destination.settle_time(ctx);
        let nodes = ctx.conns.nodes(copy.destination.conn()).filter(|_| has_settled);
        let search = match nodes.map(Nodes::are_several) {
            None => return report_and_recheck(reason::DESTINATION_NOT_READY, detail),
            Some(true) => leader_discovery::query_other_nodes(created_at, Some(detail)),
            Some(false) => LeaderSearch::Absent(detail),
        };
        Continue(ResumeAction::Search(search))
    }

    /// Continues after both topics have passed their checks.
    fn handle_topics_verified(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        info: Arc<TopicInfo>,
    ) -> Flow<ResumeAction> {
        self.step = ResumeStep::Idle;
        parts.upstream.mark_topic_verified();
        parts.destination.partition_count = info.partitions_count;
        self.oversize_sample.take_if(|sample| sample.partition >= info.partitions_count);
        if let Some(sample) = self.oversize_sample {
            self.step = ResumeStep::ReadingBack(info);
            return Continue(ResumeAction::Query(sample.query(RequestPurpose::CompareSaved)));
        }
        if !parts.config.is_balanced() {
            return leader_discovery::begin(parts, ctx).map_continue(ResumeAction::Search);
        }
        parts.destination.forget_lost_send();
        self.resume_balanced_copy(&mut parts.copy(), ctx, info)
    }

    /// With balanced partitions, the feed has no destination partition of its own, so there is no
    /// end to read.
    fn resume_balanced_copy(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &Ctx<'_>,
        info: Arc<TopicInfo>,
    ) -> Flow<ResumeAction> {
        if copy.is_new_copy() {
            return self.begin_start_offset_search(copy, 0);
        }
        let copied = copy.checkpoint.expected_destination_end().unwrap_or(0);
        if self.purge_detector.is_balanced_topic_purged(copied, self.retention_may_have_removed) {
            self.await_stable_end(copy, ctx, 0, copied)?;
            let stop = UnresolvedStop::for_purged_destination(copy.config, copied);
            return self.apply_stop_policy(copy, stop, 0);
        }
        // A balanced feed compares no messages, so only the operator's restart can end a stop for
        // lost messages.
        let stands = |stop: &UnresolvedStop| match stop.cause {
            StopCause::Diverged(_) => stop.needs_operator(0, 0),
            _ => !stop.was_restarted_by_operator,
        };
        if let Some(stop) = self.unresolved_stop.clone().filter(stands) {
            return self.apply_stop_policy(copy, stop, 0);
        }
        if self.has_stopped_for_lost_destination() {
            // The operator has chosen to go on without the copies.
            copy.checkpoint.balanced_acks = BalancedAcks::default();
        }
        if let Some(query) = self.overlap.begin_recheck(copy, 0) {
            return self.check_overlap(query, None);
        }
        if !self.suspects_purge && !self.may_have_crashed(copy.destination, ctx) {
            return self.finish(0);
        }
        copy.checkpoint.balanced_acks.retain(|partition, _| partition < info.partitions_count);
        self.check_next_ack(copy.checkpoint, ctx, info)
    }

    fn expected_tail(&self, copy: &CopyState<'_>) -> ExpectedTail {
        ExpectedTail {
            end: copy.checkpoint.expected_destination_end().filter(|_| !copy.is_new_copy()),
            includes_every_ack: self.has_ever_finished,
            retention_may_have_removed: self.retention_may_have_removed,
        }
    }

    fn continue_tail_search(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        mut search: TailSearch,
    ) -> Flow<ResumeAction> {
        match search.advance(copy.checkpoint) {
            TailSearchStep::Poll(query) => {
                self.step = ResumeStep::ReadingTail(search);
                Continue(ResumeAction::Query(query))
            }
            TailSearchStep::Found(tail) => self.handle_tail(copy, ctx, tail),
        }
    }

    /// Decides how to go on, now that the end of the destination's log is known.
    fn handle_tail(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        tail: DestinationLogTail,
    ) -> Flow<ResumeAction> {
        let end = tail.end;
        let saved_end = copy.checkpoint.expected_destination_end();
        let expected_end = saved_end.filter(|_| !copy.is_new_copy()).unwrap_or(0);
        if end > expected_end {
            copy.destination.leader().require_no_surplus(ctx)?;
        }
        let is_foreign = end > expected_end && tail.hole.is_none() && !copy.history.needs_refill();
        if let Some(detail) = self.destination_ahead_detail.take_if(|_| is_foreign) {
            return fail_diverged(copy.config, Divergence::OtherMessages, detail);
        }
        // The copy of a new upstream history is appended to the old copy. Expect the old copy's
        // end, so that a server that is starting is not taken for an empty one.
        let follows_copy = copy.history.new_copy_cause() == Some(NewCopyCause::HistoryChanged)
            && self.is_same_topic(copy);
        let acked = saved_end.filter(|_| follows_copy).unwrap_or(expected_end);
        self.await_stable_end(copy, ctx, end, acked)?;
        let first = tail.hole.and_then(Hole::log_start_offset);
        self.end_check.restart();
        self.messages_appended_after_loss = end - first.unwrap_or(0);
        let is_reported = self.has_reported_copy(false);
        if !is_reported && self.is_same_topic(copy) && self.may_have_crashed(copy.destination, ctx)
        {
            copy.report_lost_earlier_logs(ctx, end);
        }
        let stands = |stop: &UnresolvedStop| follows_copy && stop.needs_operator(end, acked);
        if let Some(stop) = self.unresolved_stop.clone().filter(stands) {
            return self.apply_stop_policy(copy, stop, end);
        }
        if copy.is_new_copy() {
            return self.begin_start_offset_search(copy, end);
        }
        let was_lost = self.has_stopped_for_lost_destination() && expected_end > 0;
        let is_purged = self.purge_detector.is_partition_purged(
            expected_end,
            copy.destination.may_lag(ctx),
            self.retention_may_have_removed,
        );
        if end == 0 && (was_lost || is_purged) {
            let stop = UnresolvedStop::for_purged_destination(copy.config, expected_end);
            return self.apply_stop_policy(copy, stop, 0);
        }
        let is_lost = matches!(tail.hole, Some(Hole::Lost { .. }));
        if let Some(first) = first.filter(|_| is_lost || was_lost) {
            let stop = UnresolvedStop::for_crashed_destination(copy.config, expected_end, first);
            if !was_lost {
                // The topic may have been given an expiry since it was looked up.
                self.confirm_difference(copy.checkpoint, &stop.detail)?;
                self.last_attempt_saw_difference = false;
            }
            return self.apply_stop_policy(copy, stop, end);
        }
        if let Some(stop) =
            self.unresolved_stop.clone().filter(|stop| stop.needs_operator(end, expected_end))
        {
            return self.apply_stop_policy(copy, stop, end);
        }
        if end > expected_end && copy.checkpoint.has_stopped_cleanly() {
            return self.fail_grown_since_shutdown(copy, end, expected_end);
        }
        if let Some(query) = self.overlap.begin_recheck(copy, end) {
            return self.check_overlap(query, None);
        }
        self.begin_comparison(copy, ctx, tail)
    }

    /// Stops the feed, because the destination has grown since a shutdown with no send in flight.
    fn fail_grown_since_shutdown(
        &mut self,
        copy: &mut CopyState<'_>,
        end: u64,
        expected_end: u64,
    ) -> Flow<ResumeAction> {
        let detail = format!(
            "the destination ends at offset {end}, but it ended at {expected_end} at the last \
             clean shutdown: another producer wrote to it, or an old state file was restored"
        );
        self.confirm_difference(copy.checkpoint, &detail)?;
        fail_different_logs(copy, detail, end)
    }

    fn has_stopped_for_lost_destination(&self) -> bool {
        self.unresolved_stop.as_ref().is_some_and(|stop| stop.cause == StopCause::DestinationLost)
    }

    /// Applies the configured policy to a stop whose cause remains: either stops the feed, or
    /// starts a new copy at the destination's `end`.
    fn apply_stop_policy(
        &mut self,
        copy: &mut CopyState<'_>,
        stop: UnresolvedStop,
        end: u64,
    ) -> Flow<ResumeAction> {
        let UnresolvedStop { cause, detail, .. } = self.unresolved_stop.insert(stop).clone();
        match cause {
            StopCause::Diverged(Divergence::OtherMessages) => {
                return fail_different_logs(copy, detail, end);
            }
            StopCause::Diverged(divergence) => {
                return fail_diverged(copy.config, divergence, detail);
            }
            StopCause::DestinationLost => copy.apply_on_destination_lost(detail)?,
            StopCause::HistoryLost => {
                copy.history.apply_loss_policy(copy.checkpoint, detail)?;
                // The check of the kept copy precedes the new one.
                return Break(FeedTransition::ResumeAgain);
            }
        }
        self.begin_start_offset_search(copy, end)
    }

    /// Makes the feed wait while the destination's `end` is in doubt.
    fn await_stable_end(
        &mut self,
        copy: &CopyState<'_>,
        ctx: &Ctx<'_>,
        end: u64,
        acked: u64,
    ) -> Flow {
        let is_loss_known = self.has_stopped_for_lost_destination();
        let expected = ExpectedEnd {
            acked,
            may_be_starting: !is_loss_known && self.may_have_crashed(copy.destination, ctx),
            has_lost_send: copy.destination.has_lost_send(),
            has_stopped_cleanly: copy.checkpoint.has_stopped_cleanly(),
            is_electing: copy.destination.leader().is_electing(ctx),
            reset_grace: copy.config.plan.reset_grace,
            settle: copy.destination.settle_time(ctx),
        };
        self.end_check.confirm(ctx.now.mono, end, expected)
    }

    fn begin_start_offset_search(&mut self, copy: &CopyState<'_>, end: u64) -> Flow<ResumeAction> {
        if copy.history.follows_unseen_change(copy.checkpoint).is_none() {
            return self.search_start_offset(copy, end);
        }
        self.step = ResumeStep::ReadingUptime(end);
        Continue(ResumeAction::ReadUptime)
    }

    fn search_start_offset(&mut self, copy: &CopyState<'_>, end: u64) -> Flow<ResumeAction> {
        let CopyState { config, checkpoint, history, .. } = copy;
        let order = history.fixed_start().and_then(|start| start.recopy);
        let may_append = self.is_same_topic(copy)
            || order.is_some_and(|order| order.may_append_to(self.destination_created_at));
        let search = StartOffsetSearch::new(config, checkpoint, history, end, may_append)?;
        match self.overlap.begin(copy, end) {
            Some(query) => self.check_overlap(query, Some(search)),
            None => self.locate(search.first_poll(), search, 0..0),
        }
    }

    fn check_overlap(
        &mut self,
        query: PartitionQuery,
        search: Option<StartOffsetSearch>,
    ) -> Flow<ResumeAction> {
        self.step = ResumeStep::CheckingOverlap(search);
        Continue(ResumeAction::Query(query))
    }

    fn locate(
        &mut self,
        from: PollFrom,
        search: StartOffsetSearch,
        repeats: Range<u64>,
    ) -> Flow<ResumeAction> {
        self.step = ResumeStep::Locating(search, repeats);
        Continue(ResumeAction::Query(PartitionQuery::single_message(RequestPurpose::Locate, from)))
    }

    /// Whether the destination is the topic that the feed has a position in.
    fn is_same_topic(&self, copy: &CopyState<'_>) -> bool {
        copy.checkpoint
            .entry_with_position()
            .is_some_and(|entry| entry.downstream_created_at == self.destination_created_at)
    }

    fn begin_comparison(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        tail: DestinationLogTail,
    ) -> Flow<ResumeAction> {
        // Forget that the destination was ahead. The comparison may lead to a new copy, which reads
        // the destination's end again and must not stop the feed for that old observation.
        self.destination_ahead_detail = None;
        let is_last_only = self.query_size.exceeds_reserve();
        let (comparison, outcome) = LogTailComparison::begin(copy.checkpoint, tail, is_last_only);
        self.handle_comparison(copy, ctx, comparison, outcome)
    }

    /// Acts on the outcome of one step of the comparison.
    fn handle_comparison(
        &mut self,
        copy: &mut CopyState<'_>,
        ctx: &mut Ctx<'_>,
        comparison: LogTailComparison,
        outcome: ComparisonOutcome,
    ) -> Flow<ResumeAction> {
        let LogTailComparison { tail, found_equal_messages: has_match, .. } = comparison;
        let position = comparison.upstream_end_offset;
        self.step = ResumeStep::Comparing(comparison);
        let end = tail.end;
        let expected_end = copy.checkpoint.expected_destination_end().unwrap_or(0);
        // Only an equal message can refute the one that has shown another log.
        let has_ended = !has_match && copy.history.balance().has_other_log();
        let outcome = match outcome {
            ComparisonOutcome::Equal(_) if has_ended => {
                ComparisonOutcome::LogEnded("upstream has shown another log".into())
            }
            outcome => outcome,
        };
        let stands = |stop: &UnresolvedStop| match outcome {
            ComparisonOutcome::Equal(last) => !stop.is_resolved_by(
                has_match,
                end == expected_end,
                last.is_some() || !copy.checkpoint.has_copied_messages(),
            ),
            ComparisonOutcome::Diverged(_) => stop.cause == StopCause::DestinationLost,
            _ => false,
        };
        if let Some(stop) = self.unresolved_stop.clone().filter(stands) {
            return self.apply_stop_policy(copy, stop, end);
        }
        match outcome {
            ComparisonOutcome::Poll(query) => Continue(ResumeAction::Query(query)),
            ComparisonOutcome::Repeat => self.begin_comparison(copy, ctx, tail),
            ComparisonOutcome::Diverged(detail) => {
                // The copies end where a hole begins.
                let end = if let Some(Hole::Between { from, .. }) = tail.hole { from } else { end };
                let node = copy.history.node();
                if !node.observer(ctx.conns).is_vouched_for() {
                    return node.await_majority(ctx, ctx.now.mono, detail);
                }
                self.confirm_difference(copy.checkpoint, &detail)?;
                fail_different_logs(copy, detail, end)
            }
            ComparisonOutcome::LogEnded(detail) => {
                // Messages beyond the expected end were copied without an ack, and are not lost.
                if position > copy.checkpoint.position() && tail.hole.is_none() {
                    copy.adopt_copies(ctx, position, end, None);
                }
                self.last_attempt_saw_difference = false;
                copy.history.end_log(copy.checkpoint, ctx, detail)
            }
            ComparisonOutcome::Equal(last) => {
                copy.history.handle_equal_logs(copy.checkpoint, has_match);
                self.last_attempt_saw_difference = false;
                Continue(ResumeAction::AcceptComparison(last))
            }
        }
    }

    /// Continues only if the previous attempt saw a difference too. Otherwise it resumes again on
    /// new connections, because acting on a difference stops the feed or starts a new copy.
    fn confirm_difference(&mut self, checkpoint: &mut MirrorCheckpoint, detail: &str) -> Flow {
        if std::mem::replace(&mut self.last_attempt_saw_difference, true) {
            return Continue(());
        }
        checkpoint.record_error(detail);
        Break(FeedTransition::ResumeOnNewConns)
    }

    fn finish<T>(&mut self, end: u64) -> Flow<T> {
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
