//! The parts of a mirror feed that both phases use, and the way a step leaves its stage.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::bad_record::BadRecords;
use super::buffers::{Buffers, ROSTER_REPLY};
use super::health::Health;
use super::history::History;
use super::leader::Leader;
use super::ledger::Ledger;
use super::lookups::Lookup;
use super::oversize::Oversize;
use super::poison::PoisonDetector;
use super::rtt::RttEstimator;
use super::throttle::Throttle;
use crate::batch::{FeedId, Fingerprint, TopicName};
use crate::commit::policy::Backoff;
use crate::config::{MirrorPlan, Partitions, TopicPlan};
use crate::fanout::dispatch::Writer;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::run::PIECE;
use crate::iggy_wire::{PollFrom, Polled, Record, Request, TopicInfo, Verify, record};
use crate::ingest::iggy::Reader;
use crate::pacing::PacedTransfer;
use crate::sabotage::{self, Sabotage};
use crate::shard::cluster::nodes::Nodes;
use crate::shard::cluster::rotation::Dialer;
use crate::shard::event::{ConnFailure, ConnId, Failure, FeedSpec, Output, Ticket};
use crate::shard::pipeline::conns::{ConnOptions, Side, TOPIC_REPLY, look_up};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::paths::PathId;
use crate::shard::pipeline::waiter::{Purpose, Waiter};
use crate::statefile::control::StopCause;
use crate::status::reason::{self, Reason};
use crate::time::Millis;

/// The pause of [`Transition::Recheck`].
pub(super) const RECHECK_AFTER: Duration = Duration::from_millis(250);

/// A change of stage. A step returns it as its error, and only the feed carries it out.
#[derive(Debug)]
pub(super) enum Transition {
    /// Resume has finished. The destination ends at this offset.
    Resumed(u64),
    /// Save the entry before the next send.
    Save,
    /// Resume again at once.
    Restart,
    /// Resume again at this node of the destination.
    Move(Arc<str>),
    /// An ack had too low an offset. Resume again, and fail unless the topic was replaced.
    Diverged(String),
    /// An ack had too high an offset. The same, but a hole before the batch explains it too.
    Skipped(String),
    /// An ack had offset 0. Resume again, and apply `on_destination_lost` to what is found.
    Emptied(String),
    /// Resume again after a short pause, because what was seen may pass by itself.
    Recheck,
    /// Count an error and resume again after a back-off.
    Hold(Reason, String),
    /// The same, and close this connection, whose session has expired.
    Relogin(ConnId, Reason, String),
    /// The destination accepts nothing. Resume again after the poison detector's back-off.
    Yield,
    /// Have the control thread create the destination topic again.
    Recreate,
    /// Stop until the operator restarts the source. Other feeds go on.
    Fail { reason: Reason, detail: String, cause: Option<StopCause> },
}

/// The result of a step. `Ok` stays in the current stage.
pub(super) type Flow<T = ()> = Result<T, Transition>;

pub(super) fn hold<T>(reason: Reason, detail: String) -> Flow<T> {
    Err(Transition::Hold(reason, detail))
}

/// Stops the feed for a fault that the next resume would find again by itself.
pub(super) fn fail<T>(reason: Reason, detail: String) -> Flow<T> {
    Err(Transition::Fail { reason, detail, cause: None })
}

/// Stops the feed, and lets it resume only with proof that `cause` is gone.
pub(super) fn fail_with_cause<T>(cause: StopCause, reason: Reason, detail: String) -> Flow<T> {
    Err(Transition::Fail { reason, detail, cause: Some(cause) })
}

/// The records of a reply during resume. Only the framing is checked: contents are compared.
pub(super) fn records_of(polled: &Polled) -> Flow<Vec<Record>> {
    record::scan(&polled.records, Verify::FramingOnly)
        .or_else(|error| hold(reason::RESUMING, format!("a message to compare: {error}")))
}

/// What the feed mirrors, its parts, and its requests in flight.
pub(super) struct Parts {
    pub id: FeedId,
    pub plan: Arc<MirrorPlan>,
    pub topic: TopicPlan,
    pub partition: u32,
    /// The upstream connection. `leader` holds the one to the destination.
    pub up: ConnId,
    pub leader: Leader,
    pub ledger: Ledger,
    pub history: History,
    pub reader: Reader,
    pub writer: Writer,
    pub buffers: Buffers,
    pub poison: PoisonDetector,
    pub oversize: Oversize,
    pub bad: BadRecords,
    pub throttle: Throttle,
    /// See [`Ledger::gap_ahead`].
    pub gap_ahead: Option<Range<u64>>,
    pub health: Health,
    pub rtt: RttEstimator,
    pub backoff: Backoff,
    /// Replies to requests of an earlier round are ignored.
    round: u32,
    /// Requests without a reply, of all rounds.
    outstanding: u32,
    latest_ticket: Ticket,
    /// One of them is a send. The writer forgets an abandoned send, but I2 covers that too.
    is_sending: bool,
    /// How many messages the latest [`Parts::poll`] asked for.
    queried: u32,
    /// When the latest [`Parts::look_up`] sent its request.
    looked_up_at: Millis,
    /// The side whose primary cannot be reached, and the reason that says so.
    no_primary: Option<(Side, Reason)>,
}

impl Parts {
    pub fn new(spec: FeedSpec, ctx: &mut Ctx<'_>) -> Parts {
        let (id, plan) = (spec.id, spec.plan.clone());
        let topic = plan.topics[spec.topic].clone();
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let (source, cluster) = (&plan.key, &plan.from);
        let options = ConnOptions { feed: id, source, side: Side::Upstream, cluster, node: None };
        let up = ctx.conns.assign(options, ctx.now.mono, backoff.clone());
        let (source, cluster) = (plan.key.clone(), plan.to.clone());
        let verify = if plan.verify_checksums { Verify::Full } else { Verify::FramingOnly };
        Parts {
            leader: Leader::new(
                Dialer { feed: id, source, cluster, backoff: backoff.clone() },
                ctx,
            ),
            history: History::new(&spec, up),
            partition: spec.partition,
            ledger: Ledger::new(spec, ctx.now.mono),
            reader: Reader::new(verify),
            writer: Writer::default(),
            buffers: Buffers::new(id),
            poison: PoisonDetector::new(backoff.clone()),
            oversize: Oversize::default(),
            bad: BadRecords::default(),
            throttle: Throttle::default(),
            gap_ahead: None,
            health: Health::new(ctx.now),
            rtt: RttEstimator::default(),
            round: 0,
            outstanding: 0,
            latest_ticket: Ticket(0),
            is_sending: false,
            queried: 0,
            looked_up_at: Millis(0),
            no_primary: None,
            id,
            plan,
            topic,
            up,
            backoff,
        }
    }

    /// The connection to the destination.
    pub fn down(&self) -> ConnId {
        self.leader.conn()
    }

    /// The server picks the partition, so delivery is at least once and there is no end to read.
    pub fn is_balanced(&self) -> bool {
        self.plan.partitions == Partitions::Balanced
    }

    /// The connection that requests with this purpose use.
    pub fn conn_for(&self, purpose: Purpose) -> ConnId {
        if is_upstream(purpose) { self.up } else { self.down() }
    }

    fn topic_for(&self, purpose: Purpose) -> &TopicName {
        if is_upstream(purpose) { &self.topic.upstream } else { &self.topic.downstream }
    }

    /// Whether the next resume starts a copy, and does not continue from a position.
    pub fn is_new_copy(&self) -> bool {
        self.ledger.started().is_none() || self.history.reset.is_some()
    }

    /// The status detail for a read on `conn` that the user may not make.
    pub fn denied_read(&self, conn: ConnId) -> String {
        let (side, name) = match conn == self.up {
            true => ("upstream", &self.topic.upstream),
            false => ("the destination", &self.topic.downstream),
        };
        format!("reading {side}: {}", Right::ReadTopic.lacking(&name.stream, &name.topic))
    }

    pub fn request(&mut self, ctx: &mut Ctx<'_>, request: Request, purpose: Purpose, limit: u64) {
        self.request_at(ctx, self.conn_for(purpose), request, purpose, limit);
    }

    /// The path that requests with this purpose travel over.
    pub fn path_for(&self, ctx: &Ctx<'_>, purpose: Purpose) -> PathId {
        ctx.conns.slot(self.conn_for(purpose)).path
    }

    /// Counts the latest request, a poll or a send of about `bytes`, towards its path's budget.
    pub fn begin_transfer(&self, ctx: &mut Ctx<'_>, path: PathId, bytes: u64, allowance: u64) {
        let transfer = PacedTransfer { feed: self.id, bytes, allowance };
        ctx.conns.paths.begin(path, ctx.now, self.latest_ticket, transfer);
    }

    /// Precedes a poll of about `bytes` on `conn`, and measures its delay if that is worth a ping.
    pub fn prepare_poll(&self, ctx: &mut Ctx<'_>, conn: ConnId, bytes: u64) {
        if ctx.conns.paths.wants_ping(ctx.conns.slot(conn).path, bytes) {
            ctx.conns.ping_before_poll(conn, ctx.out);
        }
    }

    pub fn latest_ticket(&self) -> Ticket {
        self.latest_ticket
    }

    /// Notes whether the feed's turn has ended with a wait for room on a path.
    pub fn note_path_wait(&mut self, ctx: &Ctx<'_>) {
        let is_queued = |purpose| ctx.conns.paths.is_queued(self.path_for(ctx, purpose), self.id);
        let is_queued = is_queued(Purpose::Poll) || is_queued(Purpose::Send);
        self.health.set_queued(ctx.now.mono, is_queued && self.outstanding == 0);
    }

    pub fn request_at(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        request: Request,
        purpose: Purpose,
        limit: u64,
    ) {
        if conn == self.conn_for(purpose) {
            self.rtt.handle_request(purpose, ctx.now);
        }
        self.request_untimed(ctx, conn, request, purpose, limit);
    }

    /// Requests a range. Its time does not count, because it would be taken for the own poll's.
    pub fn request_range(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, poll: Request, limit: u64) {
        self.request_untimed(ctx, conn, poll, Purpose::Poll, limit);
    }

    fn request_untimed(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        request: Request,
        purpose: Purpose,
        limit: u64,
    ) {
        self.outstanding += 1;
        if purpose == Purpose::Send {
            let is_second = std::mem::replace(&mut self.is_sending, true);
            assert!(!is_second || sabotage::is(Sabotage::WindowOfTwo), "I2: two sends in flight");
        }
        if purpose == Purpose::Poll && self.plan.verify_checksums && limit > PIECE as u64 {
            ctx.out.push(Output::ScanPolls(conn));
        }
        let waiter = Waiter { feed: self.id, round: self.round, purpose };
        self.latest_ticket = ctx.conns.send_request(conn, request, limit, waiter, ctx.out);
    }

    /// Returns another feed's answer that was requested after `asked_at`, or else sends a lookup.
    pub fn look_up(
        &mut self,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        asked_at: Millis,
    ) -> Option<Arc<Lookup>> {
        if ctx.budget.reserve.waiting() == 0 {
            ctx.lookups.clear();
        }
        let (topic, now) = (self.topic_for(purpose), ctx.now.mono);
        let shared = ctx.lookups.get(self.conn_for(purpose), topic, asked_at..now);
        if shared.is_none() {
            self.request(ctx, look_up(topic), purpose, TOPIC_REPLY);
            self.looked_up_at = now;
        }
        shared
    }

    /// Takes the reply to [`Parts::look_up`], and keeps it for the feeds that are queued.
    pub fn share_lookup(
        &self,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        info: Option<TopicInfo>,
    ) -> Arc<Lookup> {
        let topic = self.topic_for(purpose).clone();
        let lookup = Arc::new(Lookup::new(topic, self.looked_up_at, info));
        if ctx.budget.reserve.waiting() > 0 {
            ctx.lookups.insert(self.conn_for(purpose), lookup.clone());
        }
        lookup
    }

    /// Polls the partition on the side that `purpose` belongs to.
    pub fn poll(&mut self, ctx: &mut Ctx<'_>, purpose: Purpose, from: PollFrom, count: u32) {
        self.queried = count;
        self.poll_within(ctx, purpose, from, count, self.buffers.query_limit());
    }

    /// Whether the reply to [`Parts::poll`] lacks messages that the partition has. A server of 0.10
    /// cuts a reply at its limit, where one of 0.9 exceeds the limit.
    pub fn is_cut(&self, polled: &Polled) -> Flow<bool> {
        let has_more = |last: &Record| last.next_offset() <= polled.current_offset;
        Ok(polled.count < self.queried && records_of(polled)?.last().is_some_and(has_more))
    }

    /// The same with a reply limit that the caller has reserved.
    pub fn poll_within(
        &mut self,
        ctx: &mut Ctx<'_>,
        purpose: Purpose,
        from: PollFrom,
        count: u32,
        limit: u64,
    ) {
        let name = self.topic_for(purpose);
        let (stream, topic, partition) = (name.stream.clone(), name.topic.clone(), self.partition);
        self.request(ctx, Request::Poll { stream, topic, partition, from, count }, purpose, limit);
    }

    /// Requests a cluster's nodes. Returns false if some feed of that connection has done so.
    pub fn request_roster(&mut self, ctx: &mut Ctx<'_>, purpose: Purpose) -> bool {
        let is_first = ctx.conns.takes_roster(self.conn_for(purpose));
        if is_first {
            self.request(ctx, Request::ClusterMetadata, purpose, ROSTER_REPLY);
        }
        is_first
    }

    /// A request has ended. Returns whether it belongs to the current round.
    pub fn end_request(&mut self, waiter: Waiter) -> bool {
        assert!(self.outstanding > 0, "more replies than requests: {:?}", waiter.purpose);
        self.outstanding -= 1;
        self.is_sending &= waiter.purpose != Purpose::Send;
        waiter.round == self.round
    }

    /// Abandons all requests in flight. Their memory is released when the last one has ended.
    pub fn next_round(&mut self, ctx: &mut Ctx<'_>) {
        self.round += 1;
        self.buffers.is_abandoned = true;
        self.release_abandoned(ctx);
    }

    /// Releases abandoned memory, unless a reply is due or a closing connection may still write.
    pub fn release_abandoned(&mut self, ctx: &mut Ctx<'_>) {
        if self.buffers.is_abandoned && self.outstanding == 0 && !ctx.conns.is_closing(self.down())
        {
            self.buffers.release(ctx);
        }
    }

    /// How long the destination may still append a send whose connection was lost.
    pub fn settle_time(&self, ctx: &Ctx<'_>) -> Duration {
        self.plan.to.settle.among(ctx.conns.nodes(self.down()).is_some_and(Nodes::are_several))
    }

    /// The end of that time, if it lies in the future.
    pub fn settles_at(&self, ctx: &Ctx<'_>) -> Option<Millis> {
        let until = self.ledger.unsettled_since()? + self.settle_time(ctx);
        (ctx.now.mono < until && !sabotage::is(Sabotage::LateAppendIgnored)).then_some(until)
    }

    /// Moves the reader to the ledger's position. `last` is the message before it, if known.
    pub fn seek(&mut self, last: Option<Fingerprint>) {
        self.reader.seek(self.ledger.position(), last);
        self.gap_ahead = self.ledger.gap_ahead();
        if self.ledger.is_at_start(self.plan.initial_offset) {
            self.reader.wait_for_cursor();
        }
    }

    /// Starts or stops the time after which the feed counts as stalled.
    pub fn track_progress(&mut self, now: Millis, is_starved: bool) {
        let position = self.ledger.position();
        let has_work = is_starved
            || !self.writer.is_empty()
            || (self.reader.reported_end() > position && !self.throttle.is_holding(now));
        self.health.track(now, position, has_work);
    }

    /// The primary behind `conn` cannot be reached. Returns the reason to report.
    pub fn miss_primary(&mut self, conn: ConnId, cause: &ConnFailure) -> Reason {
        let side = self.side_of(conn);
        let reason = cause.reason(match side {
            Side::Upstream => reason::UPSTREAM_UNREACHABLE,
            Side::Downstream => reason::DESTINATION_UNREACHABLE,
        });
        self.no_primary = Some((side, reason));
        reason
    }

    /// The primary behind `conn` has answered. Returns whether the status still says otherwise.
    pub fn reach_primary(&mut self, conn: ConnId) -> bool {
        let reached = self.side_of(conn);
        let ended = self.no_primary.take_if(|(side, _)| *side == reached);
        ended.is_some_and(|(_, reason)| self.health.is(reason))
    }

    fn side_of(&self, conn: ConnId) -> Side {
        if conn == self.up { Side::Upstream } else { Side::Downstream }
    }

    /// Sets the status. While the destination takes no sends, or a primary cannot be reached, good
    /// news does not replace that.
    pub fn report(&mut self, ctx: &Ctx<'_>, reason: Reason, detail: impl Into<String>) {
        let is_good = reason == reason::RUNNING || reason == reason::RESUMING;
        let lacks_primary = self.no_primary.is_some_and(|(_, reason)| self.health.is(reason));
        let is_masked = (is_good && (self.leader.is_refusing() || lacks_primary))
            || ((is_good || reason == reason::SETTLING) && self.poison.is_outage);
        if !is_masked {
            self.health.set(reason, detail.into(), ctx.now);
        }
    }

    /// Sets the status and returns [`Transition::Recheck`].
    pub fn recheck<T>(&mut self, ctx: &Ctx<'_>, reason: Reason, detail: String) -> Flow<T> {
        self.report(ctx, reason, detail);
        Err(Transition::Recheck)
    }
}

/// Names a failed request and the cause, for the operator.
pub(super) fn describe_failure(purpose: Purpose, failure: &Failure) -> String {
    let request = match purpose {
        Purpose::UpstreamTopic | Purpose::DownstreamTopic | Purpose::Identity => "topic lookup",
        Purpose::Roster | Purpose::UpstreamRoster | Purpose::Primary => "lookup of the nodes",
        _ => "poll",
    };
    let side = if is_upstream(purpose) { "upstream" } else { "at the destination" };
    format!("a {request} {side} failed: {failure}")
}

/// Names the first offset of a poll's reply, for the operator.
pub(super) fn describe_offset(first: Option<u64>) -> String {
    first.map_or_else(|| "no message".to_owned(), |offset| format!("offset {offset}"))
}

fn is_upstream(purpose: Purpose) -> bool {
    use Purpose::{
        CompareUpstream, Earliest, Identity, Locate, Poll, UpstreamRoster, UpstreamTopic,
    };
    matches!(
        purpose,
        UpstreamTopic | UpstreamRoster | Locate | CompareUpstream | Identity | Earliest | Poll
    )
}
