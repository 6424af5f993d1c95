//! Resume determines a feed's position, so that it can send safely.
//!
//! ```text
//! Identifying ─▶ Searching ─▶ read the end ─┬─ no position ─▶ Locating ──┬─▶ resumed
//!                                           └─ a position ──▶ Comparing ─┘
//! ```
//!
//! The destination's log is authoritative: its end offset, translated by the saved deltas, gives
//! the upstream position. An end below the known one is accepted only if it persists, because a
//! starting server answers as if it were empty.

use std::sync::Arc;

use super::compare::{COMPARE_BYTES, Comparison, Verdict, last_len};
use super::history::{Reset, check_upstream, older_topic};
use super::leader_discovery::{self, Search};
use super::locate::{Located, StartSearch};
use super::lookups::Lookup;
use super::parts::{Flow, Parts, Transition, describe_failure, fail_with_cause, hold};
use super::poison;
use super::purge::PurgeDetector;
use super::stop::{OpenStop, divergence_reason, with_loss};
use super::tail::{Expected, Hole, Tail, TailSearch};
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
enum Step {
    #[default]
    Idle,
    /// Both topics are being looked up. Upstream is judged first, because a destination looks lost
    /// when `from` and `to` were swapped. This holds the destination's reply if that came earlier.
    Identifying(Option<Arc<Lookup>>),
    IdentifyingDestination,
    Searching(Search),
    ReadingTail(TailSearch),
    Locating(StartSearch),
    Comparing(Comparison),
}

/// The current step, and what earlier attempts have seen of the destination.
#[derive(Debug, Default)]
pub(super) struct Resume {
    step: Step,
    /// The destination topic's creation time at the latest lookup, in microseconds.
    created_at: u64,
    /// The destination partition's message count at the latest lookup.
    messages: u64,
    /// By the same lookup, retention can have removed the last copy.
    has_retention: bool,
    /// How many messages a lost destination has received since the loss.
    strays: u64,
    absent_since: Option<Millis>,
    /// Since when the destination ends below what it acked, and at which offset.
    short_end: Option<(Millis, u64)>,
    /// The sides differed once. New connections must show the same before the feed acts on it.
    has_differed: bool,
    /// A message to compare did not fit the reserve.
    has_large_message: bool,
    /// See [`Transition::Diverged`].
    divergence: Option<String>,
    /// See [`Transition::Skipped`].
    pub skipped: Option<String>,
    /// A resume has finished since the feed was loaded.
    has_finished: bool,
    /// The latest stop, until a resume has finished.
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

    pub fn needs_slot(&self, parts: &Parts) -> bool {
        self.has_large_message || last_len(&parts.ledger) > COMPARE_BYTES
    }

    pub fn awaits_roster(&self) -> bool {
        matches!(self.step, Step::Searching(Search::AwaitingRoster))
    }

    pub fn set_divergence(&mut self, detail: String) {
        self.divergence = Some(detail);
    }

    /// The operator restarts the source.
    pub fn handle_restart(&mut self) {
        self.stop.iter_mut().for_each(|stop| stop.is_restarted = true);
        (self.divergence, self.skipped, self.has_differed) = (None, None, false);
    }

    /// The destination was out of sight, so the grace periods start again.
    pub fn forget_lag(&mut self) {
        (self.short_end, self.absent_since) = (None, None);
    }

    /// The feed has been ready to resume since `asked_at`.
    pub fn begin(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, asked_at: Millis) -> Flow {
        self.step = Step::Identifying(None);
        parts.request_roster(ctx, Purpose::UpstreamRoster);
        parts.request_roster(ctx, Purpose::Roster);
        for purpose in [Purpose::UpstreamTopic, Purpose::DownstreamTopic] {
            if let Some(lookup) = parts.look_up(ctx, purpose, asked_at) {
                self.handle_lookup(parts, ctx, purpose, lookup)?;
            }
        }
        Ok(())
    }

    pub fn handle_lookup(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        lookup: Arc<Lookup>,
    ) -> Flow {
        if purpose == Purpose::UpstreamTopic {
            check_upstream(parts, ctx, lookup.info.as_ref())?;
            let step = std::mem::replace(&mut self.step, Step::IdentifyingDestination);
            let Step::Identifying(Some(early)) = step else { return Ok(()) };
            return self.handle_destination(parts, ctx, &early);
        }
        let Step::Identifying(early) = &mut self.step else {
            return self.handle_destination(parts, ctx, &lookup);
        };
        *early = Some(lookup);
        Ok(())
    }

    /// Continues a search that waits for a roster or for connections.
    pub fn turn(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
        let search = match std::mem::take(&mut self.step) {
            Step::Searching(Search::AwaitingRoster) if ctx.conns.nodes(parts.down()).is_some() => {
                leader_discovery::begin(parts, ctx)?
            }
            Step::Searching(Search::AwaitingVotes(read)) => read.advance(parts, ctx)?,
            step => {
                self.step = step;
                return Ok(());
            }
        };
        self.search(parts, ctx, search)
    }

    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        (conn, purpose): (ConnId, Purpose),
        reply: Result<Reply, Failure>,
    ) -> Flow {
        match (purpose, &reply, &mut self.step) {
            (Purpose::Primary, Ok(Reply::Primary(node)), _) => {
                let search = leader_discovery::handle_primary(parts, ctx, node)?;
                self.search(parts, ctx, search)
            }
            (Purpose::Primary, Err(Failure::Refused(ServerError::NOT_ACCEPTED)), _) => {
                let detail = "the destination partition has no primary at the moment (58)";
                parts.recheck(ctx, reason::NOT_ACCEPTED, detail.into())
            }
            (Purpose::Primary, &Err(Failure::Refused(code)), _)
                if (ServerError { code }).is_unsupported() =>
            {
                ctx.conns.no_primaries(parts.down());
                let search = leader_discovery::read_ends(parts, ctx)?;
                self.search(parts, ctx, search)
            }
            (Purpose::Vote, _, Step::Searching(Search::AwaitingVotes(read))) => {
                read.handle_reply(parts, ctx, conn, &reply);
                self.turn(parts, ctx)
            }
            (Purpose::Tail, Ok(Reply::Polled(polled)), Step::Searching(Search::Here(highest))) => {
                let highest = highest.take();
                self.handle_last(parts, ctx, polled, highest)
            }
            (Purpose::Tail, Ok(Reply::Polled(polled)), Step::ReadingTail(search)) => {
                search.handle_reply(polled)?;
                search.advance(parts, ctx).map_or(Ok(()), |tail| self.handle_tail(parts, ctx, tail))
            }
            (Purpose::Locate, Ok(Reply::Polled(polled)), Step::Locating(search)) => {
                let Some(start) = search.handle_reply(parts, ctx, polled)? else { return Ok(()) };
                let end = search.end;
                self.start_copy(parts, ctx, start, end)
            }
            (_, Ok(Reply::Polled(it)), Step::Comparing(_)) if parts.is_cut(it)? => self.narrow(),
            (
                Purpose::CompareDownstream | Purpose::CompareUpstream | Purpose::CompareSaved,
                Ok(Reply::Polled(polled)),
                Step::Comparing(comparison),
            ) => {
                let verdict = comparison.handle_reply(parts, ctx, purpose, polled)?;
                self.conclude(parts, ctx, verdict)
            }
            (_, Err(failure), _) => self.handle_failure(parts, purpose, failure),
            (_, Ok(_), _) => {
                let failure = Failure::Malformed("unexpected reply type".into());
                self.handle_failure(parts, purpose, &failure)
            }
        }
    }

    /// A request has failed. If that ends the connection, the loss restarts resume.
    pub fn handle_failure(&mut self, parts: &mut Parts, purpose: Purpose, why: &Failure) -> Flow {
        let (conn, detail) = (parts.conn_for(purpose), describe_failure(purpose, why));
        let waiting =
            if conn == parts.up { reason::WAITING_UPSTREAM } else { reason::WAITING_DESTINATION };
        match why {
            Failure::TooLarge { size }
                if matches!(purpose, Purpose::UpstreamTopic | Purpose::DownstreamTopic) =>
            {
                parts.ledger.error(format!(
                    "the topic's description has {size} bytes, expected at most {TOPIC_REPLY}: \
                     a mirrored topic may have {MAX_PARTITIONS} partitions"
                ));
                Ok(())
            }
            Failure::TooLarge { .. } | Failure::Lost => {
                self.has_large_message |= matches!(why, Failure::TooLarge { .. });
                parts.ledger.error(detail);
                Ok(())
            }
            Failure::Refused(ServerError::UNAUTHORIZED) => {
                hold(reason::UNAUTHORIZED, parts.denied_read(conn))
            }
            &Failure::Refused(code) if (ServerError { code }).is_unauthenticated() => {
                Err(Transition::Relogin(conn, waiting, detail))
            }
            Failure::Refused(_) => hold(waiting, detail),
            Failure::TimedOut | Failure::Malformed(_) => hold(reason::RESUMING, detail),
        }
    }

    fn handle_destination(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        lookup: &Lookup,
    ) -> Flow {
        let (name, info) = (parts.topic.downstream.clone(), lookup.info.as_ref());
        parts.leader.check_node(ctx, &mut parts.ledger, &name, info)?;
        let saved = parts.ledger.entry().downstream_created_at;
        let newest = saved.max(self.created_at);
        let Some(info) = info else { return self.handle_absence(parts, ctx, newest) };
        let seen = info.created_at;
        if seen < newest && ctx.conns.nodes(parts.down()).is_none_or(Nodes::are_several) {
            let node = ctx.conns.slot(parts.down()).address();
            let detail = older_topic("destination", &name, seen, newest);
            let detail = format!("{detail}; {node} is one of several nodes and may lag");
            return hold(reason::DESTINATION_NOT_READY, detail);
        }
        (self.created_at, self.absent_since) = (seen, None);
        let is_refill = |parts: &Parts| parts.history.reset == Some(Reset::Refill);
        if seen == saved && is_refill(parts) {
            // The topic was unavailable, not lost.
            parts.history.reset = None;
        } else if seen != saved && !is_refill(parts) && parts.ledger.started().is_some() {
            let detail = format!(
                "destination topic {name} was created at {}, messages were copied to the \
                 one created at {}",
                UnixMicros(seen),
                UnixMicros(saved)
            );
            destination_lost(parts, detail)?;
        }
        // Only a new destination topic resolves a divergence. A new upstream history does not.
        if let Some(detail) = self.divergence.take().filter(|_| !is_refill(parts)) {
            return fail_with_cause(StopCause::Diverged, reason::DIVERGED, detail);
        }
        if info.partitions_count <= parts.partition && !parts.is_balanced() {
            let detail = format!(
                "destination {name} has {} partitions, partition {} is missing",
                info.partitions_count, parts.partition
            );
            return hold(reason::WAITING_DESTINATION, detail);
        }
        if lookup.is_unwritten && !ctx.conns.counters_lag(parts.down()) {
            self.purge.handle_unwritten(info.partitions_count);
        }
        self.messages = info.partition(parts.partition).map_or(0, |row| row.messages_count);
        let produced = parts.ledger.entry().last.map_or(0, |it| it.fingerprint.origin_timestamp);
        self.has_retention = info.may_have_removed_since(UnixMicros(produced), ctx.now.wall);
        self.identified(parts, ctx)
    }

    /// A topic that was copied to counts as lost only if it stays absent for the settle time, and
    /// in a cluster only if a majority of the nodes agrees.
    fn handle_absence(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, created_at: u64) -> Flow {
        let detail = format!("destination topic {} does not exist", parts.topic.downstream);
        if parts.ledger.started().is_none() {
            return hold(reason::WAITING_DESTINATION, detail);
        }
        let (now, detail) = (ctx.now.mono, detail + " any more");
        let has_settled =
            now.since(*self.absent_since.get_or_insert(now)) >= parts.settle_time(ctx);
        let nodes = ctx.conns.nodes(parts.down()).filter(|_| has_settled);
        let search = match nodes.map(Nodes::are_several) {
            None => return parts.recheck(ctx, reason::DESTINATION_NOT_READY, detail),
            Some(true) => leader_discovery::confirm_absence(parts, ctx, created_at, detail)?,
            Some(false) => Search::Absent(detail),
        };
        self.search(parts, ctx, search)
    }

    /// Both topics have passed their checks.
    fn identified(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow {
        self.step = Step::Idle;
        parts.history.is_verified = true;
        if !parts.is_balanced() {
            let search = leader_discovery::begin(parts, ctx)?;
            return self.search(parts, ctx, search);
        }
        // The feed has no destination partition of its own, so there is no end to read.
        parts.poison.set_lost(None, false);
        if parts.is_new_copy() {
            return self.locate(parts, ctx, 0);
        }
        let copied = parts.ledger.known_end().unwrap_or(0);
        if self.purge.explains_balanced(copied, self.has_retention) {
            self.await_stable_end(parts, ctx, 0, copied)?;
            return self.stop_again(parts, ctx, OpenStop::purged(parts, copied), 0);
        }
        // Nothing is compared either, so only the operator can end a stop for lost messages.
        match self.stop.clone().filter(|it| it.cause != StopCause::Diverged && !it.is_restarted) {
            Some(stop) => self.stop_again(parts, ctx, stop, 0),
            None => self.finish(0),
        }
    }

    fn search(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, search: Search) -> Flow {
        match search {
            Search::Absent(detail) => {
                destination_lost(parts, detail)?;
                return Err(Transition::Recreate);
            }
            Search::Here(_) => parts.poll(ctx, Purpose::Tail, PollFrom::Last, 1),
            _ => {}
        }
        self.step = Step::Searching(search);
        Ok(())
    }

    /// Takes the destination's last message. `highest` is the most that another node showed.
    fn handle_last(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
        highest: Option<Shown>,
    ) -> Flow {
        let known = parts.ledger.known_end().filter(|_| !parts.is_new_copy());
        let Resume { has_finished: is_current, has_retention, .. } = *self;
        let expected = Expected { end: known, is_current, has_retention };
        let mut search = TailSearch::new(polled, expected)?;
        let end = search.end();
        if let Some(Shown { place, end: higher }) = highest.filter(|highest| highest.end > end) {
            let why = format!("has the partition up to offset {higher}, this one up to {end}");
            return Err(parts.leader.hop(ctx, place.address, &why));
        }
        let tail = search.advance(parts, ctx);
        self.step = Step::ReadingTail(search);
        tail.map_or(Ok(()), |tail| self.handle_tail(parts, ctx, tail))
    }

    fn handle_tail(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, tail: Tail) -> Flow {
        let end = tail.end;
        let known = parts.ledger.known_end().filter(|_| !parts.is_new_copy()).unwrap_or(0);
        let is_foreign =
            end > known && tail.hole.is_none() && parts.history.reset != Some(Reset::Refill);
        if let Some(detail) = self.skipped.take_if(|_| is_foreign) {
            return fail_with_cause(StopCause::Diverged, reason::DIVERGED, detail);
        }
        // A new upstream history is appended to the old copy, whose end a starting server hides.
        let follows_copy = parts.history.reset == Some(Reset::History) && self.is_same_topic(parts);
        let acked = parts.ledger.known_end().filter(|_| follows_copy).unwrap_or(known);
        self.await_stable_end(parts, ctx, end, acked)?;
        let first = tail.hole.and_then(Hole::first_message);
        (self.short_end, self.strays) = (None, end - first.unwrap_or(0));
        if parts.is_new_copy() {
            return self.locate(parts, ctx, end);
        }
        let was_lost = self.stop_with(StopCause::DestinationLost).is_some() && known > 0;
        let is_purged = self.purge.explains(known, is_single(parts, ctx), self.has_retention);
        if end == 0 && (was_lost || is_purged) {
            return self.stop_again(parts, ctx, OpenStop::purged(parts, known), 0);
        }
        let is_lost = matches!(tail.hole, Some(Hole::Lost { .. }));
        if let Some(first) = first.filter(|_| is_lost || was_lost) {
            return self.stop_again(parts, ctx, OpenStop::crashed(parts, known, first), end);
        }
        if let Some(stop) = self.stop_with(StopCause::Diverged).filter(|it| !it.is_restarted)
            && end > known
        {
            return self.stop_again(parts, ctx, stop, end);
        }
        if end > known && parts.ledger.is_clean() {
            let detail = format!(
                "the destination ends at offset {end}, but it ended at {known} at the last clean \
                 shutdown: another producer wrote to it, or an old state file was restored"
            );
            return self.diverged(parts, ctx, detail, end);
        }
        self.compare(parts, ctx, tail)
    }

    fn stop_with(&self, cause: StopCause) -> Option<OpenStop> {
        self.stop.clone().filter(|stop| stop.cause == cause)
    }

    /// Applies the policy of a stop that is not over. The destination ends at `end`.
    fn stop_again(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        stop: OpenStop,
        end: u64,
    ) -> Flow {
        let OpenStop { cause, detail, .. } = self.stop.insert(stop).clone();
        match cause {
            StopCause::Diverged => return fail_diverged(parts, detail, end),
            StopCause::DestinationLost => destination_lost(parts, detail)?,
            StopCause::HistoryLost => {
                parts.history.apply_loss_policy(&mut parts.ledger, detail)?;
            }
        }
        self.locate(parts, ctx, end)
    }

    /// An empty log that should have messages must persist for `reset_grace`, unless its server
    /// cannot be starting or the loss is known. That one, a short log, and an empty one that a lost
    /// send may have landed in, must persist for the settle time.
    fn await_stable_end(&mut self, parts: &mut Parts, ctx: &Ctx<'_>, end: u64, known: u64) -> Flow {
        let is_certain = self.stop_with(StopCause::DestinationLost).is_some()
            || self.purge.has_not_crashed(is_single(parts, ctx));
        let wait = if end == 0 && ((known > 0 && !is_certain) || self.messages > 0) {
            parts.plan.reset_grace
        } else if end < known || (end == 0 && parts.poison.has_lost_send()) {
            parts.settle_time(ctx)
        } else {
            return Ok(());
        };
        self.short_end.take_if(|(_, at)| *at != end);
        let (since, _) = *self.short_end.get_or_insert((ctx.now.mono, end));
        if ctx.now.mono.since(since) >= wait {
            return Ok(());
        }
        let detail = format!(
            "the destination ends at offset {end}, but it acked messages up to {known}; the topic \
             reports {} messages",
            self.messages
        );
        parts.recheck(ctx, reason::DESTINATION_NOT_READY, detail)
    }

    fn locate(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, end: u64) -> Flow {
        let is_same_topic = self.is_same_topic(parts);
        self.step = Step::Locating(StartSearch::begin(parts, ctx, end, is_same_topic)?);
        Ok(())
    }

    /// Whether the destination is the topic that the feed has a position in.
    fn is_same_topic(&self, parts: &Parts) -> bool {
        parts.ledger.started().is_some_and(|it| it.downstream_created_at == self.created_at)
    }

    fn start_copy(&mut self, parts: &mut Parts, ctx: &Ctx<'_>, at: Located, end: u64) -> Flow {
        let (upstream, (start, anchor)) = (parts.history.created_at(), at);
        parts.history.clear_short();
        if parts.history.reset.take() == Some(Reset::Refill)
            && parts.ledger.entry().upstream_created_at == upstream
        {
            parts.ledger.refill(ctx, start, (end, self.strays), self.created_at);
        } else {
            parts.ledger.start(start, end, (upstream, self.created_at));
            parts.ledger.anchor(anchor);
        }
        self.finish(end)
    }

    /// The messages to compare do not fit one reply, so the next attempt compares only the last.
    fn narrow(&mut self) -> Flow {
        self.has_large_message = true;
        Err(Transition::Restart)
    }

    fn compare(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, tail: Tail) -> Flow {
        // The comparison may end in a new copy, whose tail is read again.
        self.skipped = None;
        let (comparison, verdict) = Comparison::begin(parts, ctx, tail, self.has_large_message);
        self.step = Step::Comparing(comparison);
        self.conclude(parts, ctx, verdict)
    }

    fn conclude(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, verdict: Verdict) -> Flow {
        let Step::Comparing(Comparison { tail, position, has_match, hole, .. }) = self.step else {
            return Ok(());
        };
        let (end, known) = (tail.end, parts.ledger.known_end().unwrap_or(0));
        let stands = |stop: &OpenStop| match verdict {
            Verdict::Equal(last) => {
                !stop.is_over(has_match, end == known, last.is_some() || !parts.ledger.has_copies())
            }
            Verdict::Diverged(_) => stop.cause == StopCause::DestinationLost,
            _ => false,
        };
        if let Some(stop) = self.stop.clone().filter(stands) {
            return self.stop_again(parts, ctx, stop, end);
        }
        match verdict {
            Verdict::Pending => Ok(()),
            Verdict::Repeat => self.compare(parts, ctx, tail),
            Verdict::Diverged(detail) => self.diverged(parts, ctx, detail, end),
            Verdict::OtherHistory(detail) => {
                self.confirm_difference(parts, ctx, &detail)?;
                parts.history.lost(&mut parts.ledger, detail)?;
                self.has_differed = false;
                self.search(parts, ctx, Search::Here(None))
            }
            Verdict::HistoryLost(detail) => {
                parts.history.lost(&mut parts.ledger, detail)?;
                self.search(parts, ctx, Search::Here(None))
            }
            Verdict::Equal(last) => {
                let position = position + u64::from(sabotage::is(Sabotage::OffByOneResume));
                parts.history.clear_short();
                self.has_differed = false;
                poison::judge(parts, ctx, position)?;
                if position > parts.ledger.position() {
                    parts.health.clear_failures();
                }
                if let Some((position, to)) = hole {
                    parts.ledger.record_hole(ctx, position, to);
                }
                parts.ledger.adopt(ctx, position, end, last);
                self.finish(end)
            }
        }
    }

    fn diverged(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, detail: String, end: u64) -> Flow {
        self.confirm_difference(parts, ctx, &detail)?;
        fail_diverged(parts, detail, end)
    }

    /// A difference has lasting effects, so its first sight only replaces both connections.
    fn confirm_difference(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, detail: &str) -> Flow {
        if std::mem::replace(&mut self.has_differed, true) {
            return Ok(());
        }
        parts.ledger.error(detail);
        ctx.conns.close_slot(parts.up, ctx.out);
        ctx.conns.close_slot(parts.down(), ctx.out);
        Err(Transition::Restart)
    }

    fn finish(&mut self, end: u64) -> Flow {
        (self.step, self.has_large_message, self.absent_since) = (Step::Idle, false, None);
        (self.stop, self.short_end, self.skipped, self.has_finished) = (None, None, None, true);
        self.purge.handle_resumed();
        Err(Transition::Resumed(end))
    }
}

/// Stops the feed. The advice depends on whether `end` lies below what the destination acked.
fn fail_diverged(parts: &Parts, detail: String, end: u64) -> Flow {
    let detail = with_loss(detail, end, parts.ledger.known_end().unwrap_or(0));
    fail_with_cause(StopCause::Diverged, divergence_reason(&detail), detail)
}

fn is_single(parts: &Parts, ctx: &Ctx<'_>) -> bool {
    ctx.conns.nodes(parts.down()).is_some_and(|nodes| !nodes.are_several())
}

/// Fails the feed or schedules a refill, as configured.
fn destination_lost(parts: &mut Parts, detail: String) -> Flow {
    match parts.plan.on_destination_lost {
        OnDestinationLost::Fail => {
            return fail_with_cause(StopCause::DestinationLost, reason::DESTINATION_LOST, detail);
        }
        OnDestinationLost::Refill => parts.history.reset = Some(Reset::Refill),
    }
    parts.ledger.explain_epoch(detail);
    Ok(())
}
