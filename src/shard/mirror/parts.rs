//! The components that the two phases of a mirror feed share, and the [`FeedTransition`]s by which
//! a step asks the feed to change its stage.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use super::buffers::{FeedBuffers, MAX_ROSTER_REPLY_BYTES};
use super::checkpoint::MirrorCheckpoint;
use super::copy_state::CopyState;
use super::copying::bad_record::BadRecords;
use super::copying::read_back::AckedSample;
use super::destination::Destination;
use super::health::FeedHealth;
use super::rtt::RttEstimator;
use super::upstream::Upstream;
use crate::batch::{FeedId, Fingerprint, TopicName};
use crate::commit::policy::Backoff;
use crate::config::{MirrorPlan, Partitions, TopicPlan};
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::run::PIECE;
use crate::iggy_wire::{PollFrom, Polled, Record, Request, Run, Verify, record};
use crate::ingest::iggy::ledger::Accepted;
use crate::net::error::ConnFailure;
use crate::pacing::PacedTransfer;
use crate::sabotage::Sabotage;
use crate::shard::event::{FeedSpec, Output};
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::conns::Side;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::paths::PathId;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::statefile::control::StopCause;
use crate::status::reason::{self, Reason};
use crate::time::{Millis, UnixMicros};

/// How long a feed waits after [`FeedTransition::Recheck`] before it resumes.
pub(crate) const RESUME_RECHECK_DELAY: Duration = Duration::from_millis(250);

/// A change of the feed's stage. A step returns it in a [`Flow`], and only the feed carries it out.
#[derive(Debug)]
pub(crate) enum FeedTransition {
    /// Start copying, because resume has finished. The destination ends at this offset.
    Resumed(u64),
    /// The same for a new copy, which may be of another log than the one that was read before.
    CopyStarted(u64),
    /// Stop sending until the checkpoint has been saved.
    SaveBeforeSend,
    /// Abandon what is in flight, and resume again at once.
    ResumeAgain,
    /// Close both connections, and resume again on new ones.
    ResumeOnNewConns,
    /// The destination has not answered the send in flight, for this reason. Give the send up, and
    /// resume again to find out whether it was appended.
    SendUnanswered(&'static str),
    /// Resume again with the oversize permit, and first check that the destination returns this
    /// message.
    ReadBackOversize(AckedSample),
    /// Resume again at this node of the destination.
    MoveToNode(Arc<str>),
    /// The destination acked a batch at a lower offset than expected. Resume again, and stop with
    /// this detail unless the destination topic turns out to have been replaced.
    DestinationBehind(String),
    /// The destination is at a higher offset than expected. Resume again, and stop with this detail
    /// unless a replaced topic or a hole in the destination's log explains it.
    DestinationAhead(String),
    /// The destination has lost all its messages. Resume again, and apply `on_destination_lost` if
    /// resume confirms the loss.
    DestinationEmptied(String),
    /// Resume again after a short pause, because the problem may be temporary.
    Recheck,
    /// Show this status, and then do as for [`FeedTransition::Recheck`].
    ReportAndRecheck(Reason, String),
    /// Count an error, show this status, and resume again after a growing delay.
    RetryLater(Reason, String),
    /// Upstream lacks a topic that a pattern had matched. Look for it again later, and count no
    /// error.
    AwaitTopic(String),
    /// Like [`FeedTransition::RetryLater`], but also close the connection that requests with this
    /// purpose use, because its session has expired.
    Relogin(RequestPurpose, Reason, String),
    /// The destination accepts no sends. Release the feed's memory to other feeds, and resume again
    /// after a growing delay.
    BackOffForOutage,
    /// Have the control thread create the destination topic again.
    RecreateDestination,
    /// Stop this feed until the operator restarts the source. With a `cause`, the feed copies again
    /// only after a resume has found evidence that the cause is gone.
    Fail { reason: Reason, detail: String, cause: Option<StopCause> },
}

/// The result of a step: `Continue` stays in the current stage, and `Break` leaves it. The `?`
/// operator passes a transition up to the feed.
pub(crate) type Flow<T = ()> = ControlFlow<FeedTransition, T>;

/// Leaves the stage with [`FeedTransition::RetryLater`].
pub(crate) fn retry_later<T>(reason: Reason, detail: String) -> Flow<T> {
    Break(FeedTransition::RetryLater(reason, detail))
}

/// Leaves the stage with [`FeedTransition::ReportAndRecheck`].
pub(crate) fn report_and_recheck<T>(reason: Reason, detail: String) -> Flow<T> {
    Break(FeedTransition::ReportAndRecheck(reason, detail))
}

/// Stops the feed. No cause is saved with the stop, because the next resume would find the same
/// fault again by itself.
pub(crate) fn fail<T>(reason: Reason, detail: String) -> Flow<T> {
    Break(FeedTransition::Fail { reason, detail, cause: None })
}

/// Stops the feed, and lets it resume only with proof that `cause` is gone.
pub(crate) fn fail_with_cause<T>(cause: StopCause, reason: Reason, detail: String) -> Flow<T> {
    Break(FeedTransition::Fail { reason, detail, cause: Some(cause) })
}

/// Splits the reply to a query into its records. Checksums are not verified, because resume
/// compares the messages themselves.
pub(crate) fn records_of(polled: &Polled) -> Flow<Vec<Record>> {
    match record::scan(&polled.records, Verify::FramingOnly) {
        Ok(records) => Continue(records),
        Err(error) => retry_later(reason::RESUMING, format!("a message to compare: {error}")),
    }
}

/// A small poll that inspects a log. Its messages are not copied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionQuery {
    /// Decides which side is polled, and which step gets the reply.
    pub purpose: RequestPurpose,
    /// The partition to poll, if it may be another than the feed's own.
    pub partition: Option<u32>,
    pub from: PollFrom,
    pub count: u32,
}

impl PartitionQuery {
    /// A query for up to `count` messages of the feed's own partition.
    pub fn new(purpose: RequestPurpose, from: PollFrom, count: u32) -> PartitionQuery {
        PartitionQuery { purpose, partition: None, from, count }
    }

    /// A query for a single message.
    pub fn single_message(purpose: RequestPurpose, from: PollFrom) -> PartitionQuery {
        PartitionQuery::new(purpose, from, 1)
    }

    pub fn in_partition(self, partition: u32) -> PartitionQuery {
        PartitionQuery { partition: Some(partition), ..self }
    }
}

/// What a feed mirrors. It never changes while the feed exists.
pub(crate) struct FeedConfig {
    pub id: FeedId,
    pub plan: Arc<MirrorPlan>,
    pub topic: TopicPlan,
    pub partition: u32,
}

impl FeedConfig {
    /// Whether the feed writes to all destination partitions in turn. It then has no end offset to
    /// read back, so it delivers at least once.
    pub fn is_balanced(&self) -> bool {
        self.plan.partitions == Partitions::Balanced
    }

    /// The status detail for a read that the server refused for lack of a permission.
    pub fn describe_denied_read(&self, purpose: RequestPurpose) -> String {
        let side = if is_upstream(purpose) { "upstream" } else { "the destination" };
        let TopicName { stream, topic } = self.topic_for(purpose);
        format!("reading {side}: {}", Right::ReadTopic.lacking(stream, topic))
    }

    pub fn poll_request(&self, query: PartitionQuery) -> Request {
        let PartitionQuery { purpose, partition, from, count } = query;
        let TopicName { stream, topic } = self.topic_for(purpose).clone();
        Request::Poll { stream, topic, partition: partition.unwrap_or(self.partition), from, count }
    }

    fn topic_for(&self, purpose: RequestPurpose) -> &TopicName {
        if is_upstream(purpose) { &self.topic.upstream } else { &self.topic.downstream }
    }
}

/// The components of a feed that both phases use. Each one guards its own state. This type adds
/// the bookkeeping of requests in flight, which involves several of them.
pub(crate) struct MirrorFeedComponents {
    pub config: FeedConfig,
    pub upstream: Upstream,
    pub destination: Destination,
    pub checkpoint: MirrorCheckpoint,
    pub buffers: FeedBuffers,
    pub bad_records: BadRecords,
    pub health: FeedHealth,
    pub rtt: RttEstimator,
    /// The delay before the next attempt after a failure.
    pub backoff: Backoff,
    /// Grows each time the feed abandons its requests. Each request carries the number, so that a
    /// reply to an abandoned request can be ignored.
    request_generation: u32,
    /// The number of requests that await a reply, including abandoned ones.
    requests_in_flight: u32,
    pub latest_request_ticket: Ticket,
    /// Whether a send awaits its reply. Unlike the writer, this flag still counts an abandoned
    /// send, because no second send may be in flight beside it either (I2).
    is_sending: bool,
    /// How many messages the latest [`MirrorFeedComponents::send_query`] asked for.
    queried_message_count: u32,
    /// The side whose partition primary cannot be reached, with the reason that status shows for
    /// it.
    unreachable_primary: Option<(Side, Reason)>,
}

impl MirrorFeedComponents {
    pub fn new(spec: FeedSpec, ctx: &mut Ctx<'_>) -> MirrorFeedComponents {
        let plan = spec.plan.clone();
        let topic = plan.topics[spec.topic].clone();
        let backoff = Backoff::new(plan.retry_interval, plan.max_retry_interval);
        MirrorFeedComponents {
            config: FeedConfig { id: spec.id, plan, topic, partition: spec.partition },
            upstream: Upstream::new(&spec, ctx, &backoff),
            destination: Destination::new(&spec, ctx, &backoff),
            buffers: FeedBuffers::new(spec.id),
            bad_records: BadRecords::new(&spec.plan.on_bad_record),
            checkpoint: MirrorCheckpoint::new(spec, ctx.now.mono),
            health: FeedHealth::new(ctx.now),
            rtt: RttEstimator::default(),
            backoff,
            request_generation: 0,
            requests_in_flight: 0,
            latest_request_ticket: Ticket(0),
            is_sending: false,
            queried_message_count: 0,
            unreachable_primary: None,
        }
    }

    /// The connection that requests with this purpose use.
    pub fn conn_for(&self, purpose: RequestPurpose) -> ConnId {
        if is_upstream(purpose) { self.upstream.conn() } else { self.destination.conn() }
    }

    /// The part of the feed that most steps of a resume work on.
    pub fn copy(&mut self) -> CopyState<'_> {
        let MirrorFeedComponents { config, destination, checkpoint, upstream, .. } = self;
        CopyState { config, destination, checkpoint, history: upstream.history_mut() }
    }

    /// Sends a request to the side that `purpose` belongs to. `limit` is the largest reply, in
    /// bytes.
    pub fn request(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: Request,
        purpose: RequestPurpose,
        limit: u64,
    ) {
        self.request_on_conn(ctx, self.conn_for(purpose), request, purpose, limit);
    }

    /// The network path, as pacing knows it, that requests with this purpose travel over.
    pub fn path_for(&self, ctx: &Ctx<'_>, purpose: RequestPurpose) -> PathId {
        ctx.conns.slot(self.conn_for(purpose)).pacing_path
    }

    /// Counts the request that was just sent, a poll or a send of about `bytes`, among the bytes in
    /// flight on its path.
    pub fn begin_paced_transfer(
        &self,
        ctx: &mut Ctx<'_>,
        path: PathId,
        bytes: u64,
        allowance: u64,
    ) {
        let transfer = PacedTransfer { feed: self.config.id, bytes, allowed_bytes: allowance };
        ctx.conns.paced_paths.begin_request(path, ctx.now, self.latest_request_ticket, transfer);
    }

    /// Records whether the feed is waiting only because its path has too many bytes in flight. Such
    /// a wait does not count as a stall.
    pub fn record_pacing_wait(&mut self, ctx: &Ctx<'_>) {
        let is_queued =
            |purpose| ctx.conns.paced_paths.is_queued(self.path_for(ctx, purpose), self.config.id);
        let is_queued = is_queued(RequestPurpose::Poll) || is_queued(RequestPurpose::Send);
        self.health.set_waiting_for_link(ctx.now.mono, is_queued && self.requests_in_flight == 0);
    }

    /// Sends a request on a given connection, which may lead to another node than the feed's own.
    pub fn request_on_conn(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        request: Request,
        purpose: RequestPurpose,
        limit: u64,
    ) {
        if conn == self.conn_for(purpose) {
            self.rtt.handle_request(purpose, ctx.now);
        }
        self.request_untimed(ctx, conn, request, purpose, limit);
    }

    /// Sends a request without timing it. The duration of a read-ahead poll, for example, would be
    /// mistaken for that of the feed's own poll.
    pub fn request_untimed(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        request: Request,
        purpose: RequestPurpose,
        limit: u64,
    ) {
        if purpose == RequestPurpose::Send {
            self.record_send();
        }
        if purpose == RequestPurpose::Poll
            && self.config.plan.verify_checksums
            && limit > PIECE as u64
        {
            ctx.outputs.push(Output::ScanPolls(conn));
        }
        let waiter = self.begin_request(purpose);
        self.latest_request_ticket =
            ctx.conns.send_request(conn, request, limit, waiter, ctx.outputs);
    }

    /// Records that a complete send is leaving.
    pub fn record_send(&mut self) {
        let is_second = std::mem::replace(&mut self.is_sending, true);
        assert!(!is_second || Sabotage::WindowOfTwo.is_on(), "I2: two sends in flight");
    }

    /// Counts a request as in flight, and returns the recipient of its reply.
    fn begin_request(&mut self, purpose: RequestPurpose) -> RequestOrigin {
        self.requests_in_flight += 1;
        RequestOrigin {
            feed: self.config.id,
            feed_attempt_number: self.request_generation,
            purpose,
        }
    }

    /// Looks up the topic on the side of `purpose`.
    pub fn look_up_topic(&mut self, ctx: &mut Ctx<'_>, purpose: RequestPurpose) {
        self.rtt.handle_request(purpose, ctx.now);
        if is_upstream(purpose) {
            self.upstream.history_mut().handle_lookup_sent(ctx.now.mono);
        }
        self.look_up_topic_on_conn(ctx, self.conn_for(purpose), purpose);
    }

    /// Looks up the topic on a given connection, together with the other feeds that need it.
    pub fn look_up_topic_on_conn(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        purpose: RequestPurpose,
    ) {
        let topic = self.config.topic_for(purpose).clone();
        ctx.conns.topic_lookups.request(conn, topic, self.begin_request(purpose));
    }

    /// Records that a request has succeeded on `conn`, and how long it has taken.
    pub fn record_answer(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, purpose: RequestPurpose) {
        ctx.conns.proven(conn);
        if self.rtt.handle_reply(purpose, ctx.now) {
            ctx.conns.near(conn);
        }
    }

    /// Sends a small poll that inspects a log. Its reply may be as large as the memory that the
    /// feed has borrowed for such queries.
    pub fn send_query(&mut self, ctx: &mut Ctx<'_>, query: PartitionQuery) {
        self.queried_message_count = query.count;
        self.poll_with_limit(ctx, query, self.buffers.max_query_reply_bytes());
    }

    /// Whether the reply to [`MirrorFeedComponents::send_query`] has fewer messages than were
    /// requested and available. A 0.10 server truncates a reply at its byte limit, whereas a 0.9
    /// server exceeds the limit.
    pub fn is_truncated(&self, polled: &Polled) -> Flow<bool> {
        let has_more = |last: &Record| last.next_offset() <= polled.current_offset;
        let is_short = polled.count < self.queried_message_count;
        Continue(is_short && records_of(polled)?.last().is_some_and(has_more))
    }

    /// Sends a poll, for whose reply the caller has reserved `limit` bytes.
    pub fn poll_with_limit(&mut self, ctx: &mut Ctx<'_>, poll: PartitionQuery, limit: u64) {
        self.request(ctx, self.config.poll_request(poll), poll.purpose, limit);
    }

    /// Polls upstream for the messages that were appended at or after `time`.
    pub fn poll_since(&mut self, ctx: &mut Ctx<'_>, time: UnixMicros, count: u32, limit: u64) {
        let TopicName { stream, topic } = self.config.topic.upstream.clone();
        let poll =
            Request::PollSince { stream, topic, partition: self.config.partition, time, count };
        self.request_on_conn(ctx, self.upstream.conn(), poll, RequestPurpose::Poll, limit);
    }

    /// Requests the *roster*, the list of a cluster's nodes. It is needed once per connection, so
    /// this returns false and sends nothing if another feed has requested it.
    pub fn request_roster(&mut self, ctx: &mut Ctx<'_>, purpose: RequestPurpose) -> bool {
        let is_first = ctx.conns.takes_roster(self.conn_for(purpose));
        if is_first {
            self.request(ctx, Request::ClusterMetadata, purpose, MAX_ROSTER_REPLY_BYTES);
        }
        is_first
    }

    /// Requests upstream's roster for a paused feed. Its ledger needs a comparison of the nodes,
    /// which begins once they are known.
    pub fn learn_upstream_nodes(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.now.mono < self.upstream.roster_retry_at {
            ctx.request_turn_at(Some(self.upstream.roster_retry_at));
        } else if ctx.conns.is_up(self.upstream.conn()) {
            self.request_roster(ctx, RequestPurpose::UpstreamRoster);
        }
    }

    /// Counts what upstream loses while an error stops the feed. A stop for expired messages names
    /// them itself.
    pub fn count_while_stopped(&mut self, ctx: &mut Ctx<'_>) {
        if self.health.is_error() && !self.health.has_reason(reason::OFFSET_EXPIRED) {
            self.upstream.history_mut().count_while_stopped(&mut self.checkpoint, ctx);
        }
    }

    /// Counts a request as answered. Returns false if the feed had abandoned it.
    pub fn end_request(&mut self, waiter: RequestOrigin) -> bool {
        assert!(self.requests_in_flight > 0, "more replies than requests: {:?}", waiter.purpose);
        self.requests_in_flight -= 1;
        self.is_sending &= waiter.purpose != RequestPurpose::Send;
        waiter.feed_attempt_number == self.request_generation
    }

    /// Gives up the send in flight. Its outcome stays unknown until a resume has read the
    /// destination's end. `is_unanswered` means that the destination had the chance to answer.
    pub fn abandon_send(&mut self, ctx: &mut Ctx<'_>, is_unanswered: bool) {
        self.destination.abandon_send(ctx, is_unanswered);
        self.health.count_failure();
        self.checkpoint.handle_unknown_outcome(ctx.now.mono);
    }

    /// Abandons all requests in flight. Their memory is released when the last one has ended.
    pub fn abandon_requests(&mut self, ctx: &mut Ctx<'_>) {
        self.destination.staging.stop(self.config.id, ctx);
        self.request_generation += 1;
        self.buffers.is_release_pending = true;
        self.release_abandoned_memory(ctx);
    }

    /// Releases the memory of abandoned requests, unless a reply is still due or the kernel may
    /// still read a send's buffer on a closing connection (I3).
    pub fn release_abandoned_memory(&mut self, ctx: &mut Ctx<'_>) {
        if self.buffers.is_release_pending
            && self.requests_in_flight == 0
            && !ctx.conns.is_closing(self.destination.conn())
        {
            self.buffers.release(ctx);
        }
    }

    /// The time until which the destination may still append a lost send, or `None` if that time
    /// has passed.
    pub fn lost_send_settles_at(&self, ctx: &Ctx<'_>) -> Option<Millis> {
        let until = self.checkpoint.lost_send_at()? + self.destination.settle_time(ctx);
        (ctx.now.mono < until && !Sabotage::LateAppendIgnored.is_on()).then_some(until)
    }

    /// Requests the oversize permit once a poll is due and the feed holds no other messages.
    pub fn request_permit_when_idle(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.now.mono < self.upstream.reader().next_at() {
            ctx.request_turn_at(Some(self.upstream.reader().next_at()));
        } else if self.destination.writer().is_empty()
            && self.buffers.poll_reservation.total() == 0
            && !ctx.commit_lane.failing()
        {
            self.buffers.request_permit(ctx);
        }
    }

    /// Rejects a reply of upstream that contradicts its request or an earlier reply. The poll is
    /// repeated on a new connection after a delay.
    pub fn reject_reply(&mut self, ctx: &mut Ctx<'_>, detail: String) {
        self.report_error(ctx, reason::WAITING_UPSTREAM, detail);
        let until = ctx.now.mono + self.backoff.failed(ctx.rng);
        self.upstream.reconnect_at(ctx, until);
    }

    /// Moves the reader to the checkpoint's position. `last` is the message before it, if known.
    pub fn seek_reader_to_position(&mut self, last: Option<Fingerprint>) {
        self.upstream.seek(&self.checkpoint, self.config.plan.initial_offset, last);
    }

    /// Passes new records to the writer. The time for which they wait counts from now.
    pub fn queue_for_sending(&mut self, now: Millis, run: Accepted<Run>) {
        if self.destination.writer().is_empty() {
            self.health.record_progress(now);
        }
        self.destination.writer_mut().push(run.into_inner());
    }

    /// Tells `health` whether messages are waiting to be copied, because only then can the feed be
    /// stalled. `is_starved` means that it waits for memory.
    pub fn track_progress(&mut self, now: Millis, is_starved: bool) {
        let position = self.checkpoint.position();
        let has_work = is_starved
            || !self.destination.writer().is_empty()
            || (self.upstream.reader().reported_end() > position
                && !self.upstream.throttle.has_delayed_recently(now));
        self.health.track_backlog(now, position, has_work);
    }

    /// Records that the partition's primary on the side of `conn` cannot be reached, and returns
    /// the reason to show.
    pub fn handle_primary_unreachable(&mut self, conn: ConnId, cause: &ConnFailure) -> Reason {
        let side = self.side_of(conn);
        let reason = cause.status_reason(match side {
            Side::Upstream => reason::UPSTREAM_UNREACHABLE,
            Side::Downstream => reason::DESTINATION_UNREACHABLE,
        });
        self.unreachable_primary = Some((side, reason));
        reason
    }

    /// Records that the partition's primary on the side of `conn` has answered. Returns true if the
    /// status still calls it unreachable.
    pub fn handle_primary_reply(&mut self, conn: ConnId) -> bool {
        let reached = self.side_of(conn);
        let ended = self.unreachable_primary.take_if(|(side, _)| *side == reached);
        ended.is_some_and(|(_, reason)| self.health.has_reason(reason))
    }

    fn side_of(&self, conn: ConnId) -> Side {
        if conn == self.upstream.conn() { Side::Upstream } else { Side::Downstream }
    }

    /// Counts an error, and shows it as the feed's status.
    pub fn report_error(&mut self, ctx: &Ctx<'_>, reason: Reason, detail: String) {
        self.checkpoint.record_error(detail.clone());
        self.set_status(ctx, reason, detail);
    }

    /// Sets the feed's status. While the destination refuses sends or a primary cannot be reached,
    /// `Running` and `Resuming` are ignored, so that each retry does not hide the fault.
    pub fn set_status(&mut self, ctx: &Ctx<'_>, reason: Reason, detail: impl Into<String>) {
        let is_good = reason == reason::RUNNING || reason == reason::RESUMING;
        let lacks_primary =
            self.unreachable_primary.is_some_and(|(_, reason)| self.health.has_reason(reason));
        let is_refused = self.destination.is_refusing()
            || (self.health.has_reason(reason::NOT_ACCEPTED) && self.health.has_failures());
        let is_masked = (is_good && (is_refused || lacks_primary))
            || ((is_good || reason == reason::SETTLING) && self.destination.is_in_outage());
        if !is_masked {
            self.health.set_condition(reason, detail.into(), ctx.now);
        }
    }

    /// Requests a regular save for a new witness or backlog. A feed that drains has a last save.
    /// One without a position has no entry, so its ledger goes into the control file.
    pub fn save_known_log(&mut self, ctx: &mut Ctx<'_>) {
        let MirrorFeedComponents { config, upstream, checkpoint, .. } = self;
        let has_news = upstream.history_mut().poll_save(checkpoint, ctx);
        let ledger = upstream.history().ledger();
        if !ledger.is_reading() && (has_news || ctx.draining) {
            let ledger = ledger.encode(ctx.now.wall);
            let message = ShardMessage::SaveLedger { feed: config.id, ledger };
            ctx.outputs.push(Output::ToControl(message));
        } else if has_news && checkpoint.entry_with_position().is_some() && !ctx.draining {
            checkpoint.mark_changed(ctx);
        }
    }
}

/// Names a failed request and the cause, for the operator.
pub(crate) fn describe_failure(purpose: RequestPurpose, failure: &Failure) -> String {
    let request = match purpose {
        RequestPurpose::UpstreamTopic
        | RequestPurpose::DownstreamTopic
        | RequestPurpose::Identity => "topic lookup",
        RequestPurpose::Roster | RequestPurpose::UpstreamRoster | RequestPurpose::Primary => {
            "lookup of the nodes"
        }
        RequestPurpose::Uptime => "request for statistics",
        _ => "poll",
    };
    let side = if is_upstream(purpose) { "upstream" } else { "at the destination" };
    format!("a {request} {side} failed: {failure}")
}

/// Names the first offset of a poll's reply, for the operator.
pub(crate) fn describe_offset(first: Option<u64>) -> String {
    first.map_or_else(|| "no message".to_owned(), |offset| format!("offset {offset}"))
}

pub(crate) fn is_upstream(purpose: RequestPurpose) -> bool {
    use RequestPurpose::{
        CompareUpstream, Earliest, Identity, Locate, Poll, UpstreamRoster, UpstreamTopic, Uptime,
    };
    matches!(
        purpose,
        UpstreamTopic
            | UpstreamRoster
            | Locate
            | CompareUpstream
            | Identity
            | Earliest
            | Poll
            | Uptime
    )
}
