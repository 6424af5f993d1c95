//! Resume finds the position from which a feed can send without losing or repeating a message. It
//! runs at every start, and after every failure that leaves the destination's end in doubt.
//!
//! ```text
//! Identifying ─▶ Searching ─▶ read the end ─┬─ no position ─▶ Locating ──┬─▶ resumed
//!                                           └─ a position ──▶ Comparing ─┘
//! ```
//!
//! The destination's log is authoritative: its end offset, translated by the saved offset map,
//! gives the upstream position. An end that is lower than expected is accepted only if it lasts,
//! because a server that is starting answers as if it were empty.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use super::checkpoint::MirrorCheckpoint;
use super::compare::{COMPARE_BYTES, Comparison, ComparisonOutcome, last_message_len};
use super::history::{NewCopyCause, check_upstream, describe_older_topic};
use super::leader_discovery::{self, LeaderSearch};
use super::locate::{CopyStart, StartSearch, StartStep};
use super::lookups::SharedLookup;
use super::parts::{
    FeedParts, Flow, PartitionQuery, Transition, describe_failure, fail_with_cause, recheck,
    retry_later,
};
use super::poison;
use super::purge::PurgeDetector;
use super::stop::{OpenStop, divergence_reason, with_loss};
use super::tail::{ExpectedTail, Hole, Tail, TailSearch, TailStep};
use crate::config::OnDestinationLost;
use crate::iggy_wire::{PollFrom, Polled, Reply, ServerError};
use crate::sabotage::{self, Sabotage};
use crate::shard::cluster::nodes::Nodes;
use crate::shard::cluster::quorum::Shown;
use crate::shard::event::{ConnId, Failure};
use crate::shard::pipeline::conns::{MAX_PARTITIONS, TOPIC_REPLY};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::statefile::control::StopCause;
use crate::status::reason;
use crate::time::{Millis, UnixMicros};

#[derive(Debug, Default)]
enum ResumeStep {
    #[default]
    Idle,
    /// Both topics are being looked up. Upstream's reply is checked first, because the destination
    /// would wrongly look lost if `from` and `to` were swapped. The destination's reply waits here
    /// if it arrives first.
    Identifying(Option<Arc<SharedLookup>>),
    IdentifyingDestination,
    Searching(LeaderSearch),
    ReadingTail(TailSearch),
    Locating(StartSearch),
    Comparing(Comparison),
}

/// The state of a feed's resume: its current step, and what earlier attempts have seen of the
/// destination.
#[derive(Debug, Default)]
pub(super) struct Resume {
    step: ResumeStep,
    /// The destination topic's creation time at the latest lookup, in microseconds.
    created_at: u64,
    /// The destination partition's message count at the latest lookup.
    messages: u64,
    /// Whether retention can have removed the last copied message, according to the latest lookup.
    has_retention: bool,
    /// The number of messages that were appended to the destination after it lost its content.
    stray_messages: u64,
    /// Since when lookups have not found the destination topic.
    absent_since: Option<Millis>,
    /// While the destination ends below what it has acked: since when, and at which offset.
    low_end: Option<(Millis, u64)>,
    /// Whether the previous attempt found a difference between the two logs. The feed acts on a
    /// difference only if new connections show it again.
    has_differed: bool,
    /// Whether a reply exceeded the memory for queries, so that the next attempt needs the oversize
    /// permit.
    has_large_message: bool,
    /// Set if the destination acked a send at a lower offset than expected. The feed stops with
    /// this detail unless the resume finds that the destination topic was replaced.
    behind_detail: Option<String>,
    /// Set if the destination was at a higher offset than expected. The feed stops with this detail
    /// unless the resume finds a replaced topic or a hole.
    pub ahead_detail: Option<String>,
    /// Whether any resume has finished since the feed was loaded. Only then does the position
    /// include every ack.
    has_finished: bool,
    /// An earlier stop of the feed, for example after a divergence. The feed copies again only once
    /// a resume has found evidence that its cause is gone.
    pub stop: Option<OpenStop>,
    pub purge: PurgeDetector,
}

impl Resume {
    pub fn new(created_at: u64) -> Resume {
        Resume { created_at, ..Resume::default() }
    }

    pub fn created_at(&self) -> u64 {
        self.created_at
    }

    pub fn needs_permit(&self, parts: &FeedParts) -> bool {
        self.has_large_message || last_message_len(&parts.checkpoint) > COMPARE_BYTES
    }

    pub fn awaits_roster(&self) -> bool {
        matches!(self.step, ResumeStep::Searching(LeaderSearch::AwaitingRoster))
    }

    pub fn set_behind_detail(&mut self, detail: String) {
        self.behind_detail = Some(detail);
    }

    /// Handles the operator's `restart` command, after which the logs are examined afresh.
    pub fn handle_restart(&mut self) {
        self.stop.iter_mut().for_each(|stop| stop.is_restarted = true);
        self.behind_detail = None;
        self.ahead_detail = None;
        self.has_differed = false;
    }

    /// Restarts the grace periods, because the feed could not see the destination for a while.
    pub fn restart_grace_periods(&mut self) {
        self.low_end = None;
        self.absent_since = None;
    }

    /// Starts a resume by looking up both topics. It may use other feeds' lookups that were
    /// requested after `asked_at`, the time since which this feed has been ready.
    pub fn begin(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>, asked_at: Millis) -> Flow {
        self.step = ResumeStep::Identifying(None);
        parts.request_roster(ctx, Purpose::UpstreamRoster);
        parts.request_roster(ctx, Purpose::Roster);
        for purpose in [Purpose::UpstreamTopic, Purpose::DownstreamTopic] {
            if let Some(lookup) = parts.look_up(ctx, purpose, asked_at) {
                self.handle_lookup(parts, ctx, purpose, lookup)?;
            }
        }
        Continue(())
    }

    pub fn handle_lookup(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        lookup: Arc<SharedLookup>,
    ) -> Flow {
        if purpose == Purpose::UpstreamTopic {
            check_upstream(parts, ctx, lookup.info.as_ref())?;
            let step = std::mem::replace(&mut self.step, ResumeStep::IdentifyingDestination);
            let ResumeStep::Identifying(Some(early)) = step else { return Continue(()) };
            return self.handle_destination(parts, ctx, &early);
        }
        let ResumeStep::Identifying(early) = &mut self.step else {
            return self.handle_destination(parts, ctx, &lookup);
        };
        *early = Some(lookup);
        Continue(())
    }

    /// Continues the search for the leader, which may be waiting for the list of nodes or for
    /// connections to them.
    pub fn turn(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>) -> Flow {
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
        self.search(parts, ctx, search)
    }

    pub fn handle_reply(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        purpose: Purpose,
        reply: Result<Reply, Failure>,
    ) -> Flow {
        match (purpose, &reply, &mut self.step) {
            (Purpose::Primary, ..) => self.handle_primary(parts, ctx, &reply),
            (Purpose::Vote, _, ResumeStep::Searching(LeaderSearch::AwaitingVotes(read))) => {
                read.handle_reply(parts, ctx, conn, &reply);
                self.turn(parts, ctx)
            }
            (
                Purpose::Tail,
                Ok(Reply::Polled(polled)),
                ResumeStep::Searching(LeaderSearch::Here(highest)),
            ) => {
                let highest = highest.take();
                self.handle_last(parts, ctx, polled, highest)
            }
            (Purpose::Tail, Ok(Reply::Polled(polled)), ResumeStep::ReadingTail(search)) => {
                search.handle_reply(polled)?;
                let step = search.advance(&parts.checkpoint);
                self.follow_tail(parts, ctx, step)
            }
            (Purpose::Locate, Ok(Reply::Polled(polled)), ResumeStep::Locating(search)) => {
                let end = search.end;
                match search.handle_reply(parts.upstream.history_mut(), ctx, polled)? {
                    StartStep::Poll(from) => {
                        parts.query(ctx, PartitionQuery::one(Purpose::Locate, from))
                    }
                    StartStep::Found(start) => self.start_copy(parts, ctx, start, end)?,
                }
                Continue(())
            }
            (_, Ok(Reply::Polled(polled)), ResumeStep::Comparing(_))
                if parts.is_truncated(polled)? =>
            {
                self.retry_with_last_message()
            }
            (
                Purpose::CompareDownstream | Purpose::CompareUpstream | Purpose::CompareSaved,
                Ok(Reply::Polled(polled)),
                ResumeStep::Comparing(comparison),
            ) => {
                let history = parts.upstream.history_mut();
                let checkpoint = &mut parts.checkpoint;
                let outcome = comparison.handle_reply(checkpoint, history, ctx, purpose, polled)?;
                self.handle_comparison(parts, ctx, outcome)
            }
            (_, Err(failure), _) => self.handle_failure(parts, purpose, failure),
            (_, Ok(_), _) => self.handle_unexpected(parts, purpose),
        }
    }

    /// Handles the reply to the question which node is the primary of the destination partition.
    fn handle_primary(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        reply: &Result<Reply, Failure>,
    ) -> Flow {
        let search = match reply {
            Ok(Reply::Primary(node)) => leader_discovery::handle_primary(parts, ctx, node)?,
            Err(Failure::Refused(ServerError::NOT_ACCEPTED)) => {
                let detail = "the destination partition has no primary at the moment (58)";
                return recheck(reason::NOT_ACCEPTED, detail.into());
            }
            &Err(Failure::Refused(code)) if (ServerError { code }).is_unsupported() => {
                ctx.conns.no_primaries(parts.destination.conn());
                leader_discovery::read_ends(parts, ctx)?
            }
            Err(failure) => return self.handle_failure(parts, Purpose::Primary, failure),
            Ok(_) => return self.handle_unexpected(parts, Purpose::Primary),
        };
        self.search(parts, ctx, search)
    }

    fn handle_unexpected(&mut self, parts: &mut FeedParts, purpose: Purpose) -> Flow {
        let failure = Failure::Malformed("unexpected reply type".into());
        self.handle_failure(parts, purpose, &failure)
    }

    /// Handles a failed request. A failure that also ends the connection needs no transition here,
    /// because the lost connection restarts the resume.
    pub fn handle_failure(
        &mut self,
        parts: &mut FeedParts,
        purpose: Purpose,
        why: &Failure,
    ) -> Flow {
        let (conn, detail) = (parts.conn_for(purpose), describe_failure(purpose, why));
        let waiting = if conn == parts.upstream.conn() {
            reason::WAITING_UPSTREAM
        } else {
            reason::WAITING_DESTINATION
        };
        match why {
            Failure::TooLarge { size }
                if matches!(purpose, Purpose::UpstreamTopic | Purpose::DownstreamTopic) =>
            {
                parts.checkpoint.record_error(format!(
                    "the topic's description has {size} bytes, expected at most {TOPIC_REPLY}: \
                     a mirrored topic may have {MAX_PARTITIONS} partitions"
                ));
                Continue(())
            }
            Failure::TooLarge { .. } | Failure::Lost => {
                self.has_large_message |= matches!(why, Failure::TooLarge { .. });
                parts.checkpoint.record_error(detail);
                Continue(())
            }
            Failure::Refused(ServerError::UNAUTHORIZED) => {
                retry_later(reason::UNAUTHORIZED, parts.describe_denied_read(conn))
            }
            &Failure::Refused(code) if (ServerError { code }).is_unauthenticated() => {
                Break(Transition::Relogin(conn, waiting, detail))
            }
            Failure::Refused(_) => retry_later(waiting, detail),
            Failure::TimedOut | Failure::Malformed(_) => retry_later(reason::RESUMING, detail),
        }
    }

    /// Checks that a lookup shows the destination topic that the feed has copied to.
    fn handle_destination(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        lookup: &SharedLookup,
    ) -> Flow {
        let (name, info) = (parts.config.topic.downstream.clone(), lookup.info.as_ref());
        parts.destination.leader_mut().check_node(ctx, &mut parts.checkpoint, &name, info)?;
        let saved = parts.checkpoint.entry().downstream_created_at;
        let newest = saved.max(self.created_at);
        let Some(info) = info else { return self.handle_absence(parts, ctx, newest) };
        let seen = info.created_at;
        if seen < newest && ctx.conns.nodes(parts.destination.conn()).is_none_or(Nodes::are_several)
        {
            let node = ctx.conns.slot(parts.destination.conn()).address();
            let detail = describe_older_topic("destination", &name, seen, newest);
            let detail = format!("{detail}; {node} is one of several nodes and may lag");
            return retry_later(reason::DESTINATION_NOT_READY, detail);
        }
        self.created_at = seen;
        self.absent_since = None;
        let is_refill =
            |parts: &FeedParts| parts.upstream.history().new_copy == Some(NewCopyCause::Refill);
        if seen == saved && is_refill(parts) {
            // The topic was unavailable, not lost.
            parts.upstream.history_mut().new_copy = None;
        } else if seen != saved && !is_refill(parts) && parts.checkpoint.started_entry().is_some() {
            let detail = format!(
                "destination topic {name} was created at {}, messages were copied to the \
                 one created at {}",
                UnixMicros(seen),
                UnixMicros(saved)
            );
            destination_lost(parts, detail)?;
        }
        // An ack below the expected offset is harmless only if the destination topic was replaced.
        // A replaced upstream topic does not explain it.
        if let Some(detail) = self.behind_detail.take().filter(|_| !is_refill(parts)) {
            return fail_with_cause(StopCause::Diverged, reason::DIVERGED, detail);
        }
        if info.partitions_count <= parts.config.partition && !parts.config.is_balanced() {
            let detail = format!(
                "destination {name} has {} partitions, partition {} is missing",
                info.partitions_count, parts.config.partition
            );
            return retry_later(reason::WAITING_DESTINATION, detail);
        }
        if lookup.is_unwritten && !ctx.conns.counters_lag(parts.destination.conn()) {
            self.purge.handle_unwritten(info.partitions_count);
        }
        self.messages = info.partition(parts.config.partition).map_or(0, |row| row.messages_count);
        let produced =
            parts.checkpoint.entry().last.map_or(0, |last| last.fingerprint.origin_timestamp);
        self.has_retention = info.may_have_removed_since(UnixMicros(produced), ctx.now.wall);
        self.handle_identified(parts, ctx)
    }

    /// Handles a missing destination topic. If the feed has copied to it, it counts as lost only
    /// when it has been missing for the settle time and, in a cluster, a majority of the nodes
    /// agree.
    fn handle_absence(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        created_at: u64,
    ) -> Flow {
        let detail = format!("destination topic {} does not exist", parts.config.topic.downstream);
        if parts.checkpoint.started_entry().is_none() {
            return retry_later(reason::WAITING_DESTINATION, detail);
        }
        let (now, detail) = (ctx.now.mono, detail + " any more");
        let has_settled =
            now.since(*self.absent_since.get_or_insert(now)) >= parts.settle_time(ctx);
        let nodes = ctx.conns.nodes(parts.destination.conn()).filter(|_| has_settled);
        let search = match nodes.map(Nodes::are_several) {
            None => return recheck(reason::DESTINATION_NOT_READY, detail),
            Some(true) => leader_discovery::confirm_absence(parts, ctx, created_at, detail)?,
            Some(false) => LeaderSearch::Absent(detail),
        };
        self.search(parts, ctx, search)
    }

    /// Continues after both topics have passed their checks.
    fn handle_identified(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>) -> Flow {
        self.step = ResumeStep::Idle;
        parts.upstream.mark_verified();
        if !parts.config.is_balanced() {
            let search = leader_discovery::begin(parts, ctx)?;
            return self.search(parts, ctx, search);
        }
        // With balanced partitions, the feed has no destination partition of its own, so there is
        // no end to read.
        parts.destination.forget_lost_send();
        if parts.is_new_copy() {
            return self.locate(parts, ctx, 0);
        }
        let copied = parts.checkpoint.expected_end().unwrap_or(0);
        if self.purge.explains_balanced(copied, self.has_retention) {
            self.await_stable_end(parts, ctx, 0, copied)?;
            return self.apply_stop_policy(parts, ctx, OpenStop::purged(&parts.config, copied), 0);
        }
        // A balanced feed compares no messages, so only the operator's restart can end a stop for
        // lost messages.
        match self
            .stop
            .clone()
            .filter(|stop| stop.cause != StopCause::Diverged && !stop.is_restarted)
        {
            Some(stop) => self.apply_stop_policy(parts, ctx, stop, 0),
            None => self.finish(0),
        }
    }

    fn search(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>, search: LeaderSearch) -> Flow {
        match search {
            LeaderSearch::Absent(detail) => {
                destination_lost(parts, detail)?;
                return Break(Transition::RecreateDestination);
            }
            LeaderSearch::Here(_) => {
                parts.query(ctx, PartitionQuery::one(Purpose::Tail, PollFrom::Last))
            }
            _ => {}
        }
        self.step = ResumeStep::Searching(search);
        Continue(())
    }

    /// Handles the poll for the destination's last message. `highest` is the highest end that
    /// another node has shown; if this node has less, the feed moves there.
    fn handle_last(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        highest: Option<Shown>,
    ) -> Flow {
        let expected_end = parts.checkpoint.expected_end().filter(|_| !parts.is_new_copy());
        let Resume { has_finished: is_current, has_retention, .. } = *self;
        let expected = ExpectedTail { end: expected_end, is_current, has_retention };
        let mut search = TailSearch::new(polled, expected)?;
        let end = search.end();
        if let Some(Shown { place, end: higher }) = highest.filter(|highest| highest.end > end) {
            let why = format!("has the partition up to offset {higher}, this one up to {end}");
            return Break(parts.destination.leader_mut().follow_redirect(ctx, place.address, &why));
        }
        let step = search.advance(&parts.checkpoint);
        self.step = ResumeStep::ReadingTail(search);
        self.follow_tail(parts, ctx, step)
    }

    fn follow_tail(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>, step: TailStep) -> Flow {
        match step {
            TailStep::Poll(query) => parts.query(ctx, query),
            TailStep::Found(tail) => self.handle_tail(parts, ctx, tail)?,
        }
        Continue(())
    }

    /// Decides how to go on, now that the end of the destination's log is known.
    fn handle_tail(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>, tail: Tail) -> Flow {
        let end = tail.end;
        let expected_end =
            parts.checkpoint.expected_end().filter(|_| !parts.is_new_copy()).unwrap_or(0);
        let is_foreign = end > expected_end
            && tail.hole.is_none()
            && parts.upstream.history().new_copy != Some(NewCopyCause::Refill);
        if let Some(detail) = self.ahead_detail.take_if(|_| is_foreign) {
            return fail_with_cause(StopCause::Diverged, reason::DIVERGED, detail);
        }
        // The copy of a new upstream history is appended to the old copy. Expect the old copy's
        // end, so that a server that is starting is not taken for an empty one.
        let follows_copy = parts.upstream.history().new_copy == Some(NewCopyCause::HistoryChanged)
            && self.is_same_topic(parts);
        let acked =
            parts.checkpoint.expected_end().filter(|_| follows_copy).unwrap_or(expected_end);
        self.await_stable_end(parts, ctx, end, acked)?;
        let first = tail.hole.and_then(Hole::first_message);
        self.low_end = None;
        self.stray_messages = end - first.unwrap_or(0);
        if parts.is_new_copy() {
            return self.locate(parts, ctx, end);
        }
        let was_lost =
            self.open_stop_with(StopCause::DestinationLost).is_some() && expected_end > 0;
        let is_purged =
            self.purge.explains(expected_end, is_single_node(parts, ctx), self.has_retention);
        if end == 0 && (was_lost || is_purged) {
            return self.apply_stop_policy(
                parts,
                ctx,
                OpenStop::purged(&parts.config, expected_end),
                0,
            );
        }
        let is_lost = matches!(tail.hole, Some(Hole::Lost { .. }));
        if let Some(first) = first.filter(|_| is_lost || was_lost) {
            return self.apply_stop_policy(
                parts,
                ctx,
                OpenStop::crashed(&parts.config, expected_end, first),
                end,
            );
        }
        if let Some(stop) =
            self.open_stop_with(StopCause::Diverged).filter(|stop| !stop.is_restarted)
            && end > expected_end
        {
            return self.apply_stop_policy(parts, ctx, stop, end);
        }
        if end > expected_end && parts.checkpoint.is_clean() {
            let detail = format!(
                "the destination ends at offset {end}, but it ended at {expected_end} at the \
                 last clean shutdown: another producer wrote to it, or an old state file was \
                 restored"
            );
            return self.diverged(parts, ctx, detail, end);
        }
        self.compare(parts, ctx, tail)
    }

    fn open_stop_with(&self, cause: StopCause) -> Option<OpenStop> {
        self.stop.clone().filter(|stop| stop.cause == cause)
    }

    /// Applies the configured policy to a stop whose cause remains: either stops the feed, or
    /// starts a new copy at the destination's `end`.
    fn apply_stop_policy(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        stop: OpenStop,
        end: u64,
    ) -> Flow {
        let OpenStop { cause, detail, .. } = self.stop.insert(stop).clone();
        match cause {
            StopCause::Diverged => return fail_diverged(&parts.checkpoint, detail, end),
            StopCause::DestinationLost => destination_lost(parts, detail)?,
            StopCause::HistoryLost => {
                parts.upstream.history_mut().apply_loss_policy(&mut parts.checkpoint, detail)?;
            }
        }
        self.locate(parts, ctx, end)
    }

    /// Makes the feed wait while the destination's `end` is suspiciously low. A log that is empty
    /// but should have messages must stay so for `reset_grace`, since the server may be starting.
    /// The shorter settle time is enough in three cases: a server restart is ruled out or the loss
    /// is already known; the log is too short but not empty; or an unanswered send may still arrive
    /// in an empty log.
    fn await_stable_end(
        &mut self,
        parts: &FeedParts,
        ctx: &Ctx<'_>,
        end: u64,
        expected_end: u64,
    ) -> Flow {
        let is_certain = self.open_stop_with(StopCause::DestinationLost).is_some()
            || self.purge.has_not_crashed(is_single_node(parts, ctx));
        let wait = if end == 0 && ((expected_end > 0 && !is_certain) || self.messages > 0) {
            parts.config.plan.reset_grace
        } else if end < expected_end || (end == 0 && parts.destination.has_lost_send()) {
            parts.settle_time(ctx)
        } else {
            return Continue(());
        };
        self.low_end.take_if(|(_, at)| *at != end);
        let (since, _) = *self.low_end.get_or_insert((ctx.now.mono, end));
        if ctx.now.mono.since(since) >= wait {
            return Continue(());
        }
        let detail = format!(
            "the destination ends at offset {end}, but it acked messages up to {expected_end}; \
             the topic reports {} messages",
            self.messages
        );
        recheck(reason::DESTINATION_NOT_READY, detail)
    }

    fn locate(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>, end: u64) -> Flow {
        let is_same_topic = self.is_same_topic(parts);
        let history = parts.upstream.history();
        let search =
            StartSearch::new(&parts.config, &parts.checkpoint, history, end, is_same_topic)?;
        parts.query(ctx, PartitionQuery::one(Purpose::Locate, search.first_poll()));
        self.step = ResumeStep::Locating(search);
        Continue(())
    }

    /// Whether the destination is the topic that the feed has a position in.
    fn is_same_topic(&self, parts: &FeedParts) -> bool {
        parts
            .checkpoint
            .started_entry()
            .is_some_and(|entry| entry.downstream_created_at == self.created_at)
    }

    fn start_copy(
        &mut self,
        parts: &mut FeedParts,
        ctx: &Ctx<'_>,
        at: CopyStart,
        end: u64,
    ) -> Flow {
        let upstream = parts.upstream.history().created_at();
        let CopyStart { offset: start, anchor } = at;
        parts.upstream.history_mut().forget_short_log();
        if parts.upstream.history_mut().new_copy.take() == Some(NewCopyCause::Refill)
            && parts.checkpoint.entry().upstream_created_at == upstream
        {
            parts.checkpoint.refill(ctx, start, end, self.stray_messages, self.created_at);
        } else {
            parts.checkpoint.start(start, end, upstream, self.created_at);
            parts.checkpoint.set_anchor(anchor);
        }
        self.finish(end)
    }

    /// Resumes again with a comparison of only the last message, because several did not fit one
    /// reply.
    fn retry_with_last_message(&mut self) -> Flow {
        self.has_large_message = true;
        Break(Transition::ResumeAgain)
    }

    fn compare(&mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>, tail: Tail) -> Flow {
        // Forget that the destination was ahead. The comparison may lead to a new copy, which reads
        // the destination's end again and must not stop the feed for that old observation.
        self.ahead_detail = None;
        let (comparison, outcome) =
            Comparison::begin(&mut parts.checkpoint, tail, self.has_large_message);
        self.step = ResumeStep::Comparing(comparison);
        self.handle_comparison(parts, ctx, outcome)
    }

    /// Acts on the outcome of one step of the comparison.
    fn handle_comparison(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        outcome: ComparisonOutcome,
    ) -> Flow {
        let ResumeStep::Comparing(Comparison { tail, position, has_match, hole, .. }) = self.step
        else {
            return Continue(());
        };
        let (end, expected_end) = (tail.end, parts.checkpoint.expected_end().unwrap_or(0));
        let stands = |stop: &OpenStop| match outcome {
            ComparisonOutcome::Equal(last) => !stop.is_over(
                has_match,
                end == expected_end,
                last.is_some() || !parts.checkpoint.has_copies(),
            ),
            ComparisonOutcome::Diverged(_) => stop.cause == StopCause::DestinationLost,
            _ => false,
        };
        if let Some(stop) = self.stop.clone().filter(stands) {
            return self.apply_stop_policy(parts, ctx, stop, end);
        }
        match outcome {
            ComparisonOutcome::Poll(query) => {
                parts.query(ctx, query);
                Continue(())
            }
            ComparisonOutcome::Repeat => self.compare(parts, ctx, tail),
            ComparisonOutcome::Diverged(detail) => self.diverged(parts, ctx, detail, end),
            ComparisonOutcome::OtherHistory(detail) => {
                self.confirm_difference(parts, ctx, &detail)?;
                parts.upstream.history_mut().handle_lost_messages(&mut parts.checkpoint, detail)?;
                self.has_differed = false;
                self.search(parts, ctx, LeaderSearch::Here(None))
            }
            ComparisonOutcome::HistoryLost(detail) => {
                parts.upstream.history_mut().handle_lost_messages(&mut parts.checkpoint, detail)?;
                self.search(parts, ctx, LeaderSearch::Here(None))
            }
            ComparisonOutcome::Equal(last) => {
                let position = position + u64::from(sabotage::is(Sabotage::OffByOneResume));
                parts.upstream.history_mut().forget_short_log();
                self.has_differed = false;
                poison::assess_lost_send(parts, ctx, position)?;
                if position > parts.checkpoint.position() {
                    parts.health.clear_failures();
                }
                if let Some((position, to)) = hole {
                    parts.checkpoint.record_hole(ctx, position, to);
                }
                parts.checkpoint.adopt(ctx, position, end, last);
                self.finish(end)
            }
        }
    }

    fn diverged(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        detail: String,
        end: u64,
    ) -> Flow {
        self.confirm_difference(parts, ctx, &detail)?;
        fail_diverged(&parts.checkpoint, detail, end)
    }

    /// Continues only if the previous attempt saw a difference too. Otherwise it resumes again on
    /// new connections, because acting on a difference stops the feed or starts a new copy.
    fn confirm_difference(
        &mut self,
        parts: &mut FeedParts,
        ctx: &mut Ctx<'_>,
        detail: &str,
    ) -> Flow {
        if std::mem::replace(&mut self.has_differed, true) {
            return Continue(());
        }
        parts.checkpoint.record_error(detail);
        parts.upstream.close(ctx);
        parts.destination.close(ctx);
        Break(Transition::ResumeAgain)
    }

    fn finish(&mut self, end: u64) -> Flow {
        self.step = ResumeStep::Idle;
        self.has_large_message = false;
        self.absent_since = None;
        self.stop = None;
        self.low_end = None;
        self.ahead_detail = None;
        self.has_finished = true;
        self.purge.handle_resumed();
        Break(Transition::Resumed(end))
    }
}

/// Stops the feed because the logs differ. The advice depends on whether the destination's `end` is
/// below what it had acked.
fn fail_diverged(checkpoint: &MirrorCheckpoint, detail: String, end: u64) -> Flow {
    let detail = with_loss(detail, end, checkpoint.expected_end().unwrap_or(0));
    fail_with_cause(StopCause::Diverged, divergence_reason(&detail), detail)
}

fn is_single_node(parts: &FeedParts, ctx: &Ctx<'_>) -> bool {
    ctx.conns.nodes(parts.destination.conn()).is_some_and(|nodes| !nodes.are_several())
}

/// Applies `on_destination_lost`: stops the feed, or makes this resume copy everything again from
/// upstream's first message.
fn destination_lost(parts: &mut FeedParts, detail: String) -> Flow {
    match parts.config.plan.on_destination_lost {
        OnDestinationLost::Fail => {
            return fail_with_cause(StopCause::DestinationLost, reason::DESTINATION_LOST, detail);
        }
        OnDestinationLost::Refill => {
            parts.upstream.history_mut().new_copy = Some(NewCopyCause::Refill)
        }
    }
    parts.checkpoint.record_epoch_cause(detail);
    Continue(())
}
