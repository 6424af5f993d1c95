//! Holds a routed feed's connections to its destination cluster, and chooses the connection for
//! each request.

use super::routes::{NodeRoutes, RouteState, WriteTarget};
use super::sizing::SendSizer;
use crate::batch::FeedId;
use crate::config::{DeliveryPlan, Settle};
use crate::fanout::Failure as SendFailure;
use crate::fanout::producer::{Producer, ProducerRequest, TAIL_CHECK_TOKEN, Token};
use crate::fanout::queues::QueueId;
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::frame::HEADER_LEN;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::ingest::iggy::reader::RESERVE_LEAST;
use crate::net::error::ConnFailure;
use crate::pacing::PacedTransfer;
use crate::shard::cluster::dialer::Dialer;
use crate::shard::cluster::node_conns::{ConnChoice, NodeConns};
use crate::shard::pipeline::conns::MAX_TOPIC_REPLY_BYTES;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::time::Millis;

/// The bytes that pacing allows in flight are divided among the queues that are ready to send. At
/// most this many queues are counted, so that the sends do not become too small.
const MAX_QUEUES_SHARING_ALLOWANCE: usize = 16;

/// A request that the producer has handed out, with the state of pacing at that time.
struct DueRequest {
    next: ProducerRequest,
    allowed_bytes: u64,
    is_path_full: bool,
}

/// Takes requests from the producer and sends each on a suitable connection.
pub(super) struct RequestSender {
    feed: FeedId,
    /// Connections to the first node that answers. They carry all requests to a single server.
    configured_node_conns: NodeConns,
    pub routes: NodeRoutes,
    /// The requests whose node is being dialled or probed. The producer counts them as outstanding,
    /// which bounds their number.
    waiting: Vec<DueRequest>,
    /// The time since which no connection to the destination cluster has been up.
    pub destination_down_since: Option<Millis>,
    /// Whether requests are due but pacing allows no more bytes in flight to this cluster. The
    /// pipeline gives the feed a turn when there is room again.
    pub waits_for_pacing: bool,
    cluster_connection_error: Option<ConnFailure>,
    /// The token of a request whose partition's primary cannot be reached, with the connection
    /// error.
    unreachable_primary_error: Option<(Token, ConnFailure)>,
    /// The largest reply, in bytes, that is accepted for a poll of a single message.
    max_poll_reply_bytes: u64,
    send_sizer: SendSizer,
    settle_time: Settle,
}

impl RequestSender {
    pub fn new(ctx: &mut Ctx<'_>, dialer: Dialer, plan: &DeliveryPlan) -> RequestSender {
        RequestSender {
            feed: dialer.feed,
            configured_node_conns: NodeConns::new(ctx, &dialer, None),
            routes: NodeRoutes::new(dialer),
            waiting: Vec::new(),
            destination_down_since: Some(ctx.now.mono),
            waits_for_pacing: false,
            cluster_connection_error: None,
            unreachable_primary_error: None,
            max_poll_reply_bytes: u64::from(plan.max_batch_bytes) + MAX_TOPIC_REPLY_BYTES,
            send_sizer: SendSizer::new(plan),
            settle_time: plan.to.settle,
        }
    }

    /// The error of the last connection that failed, while no connection is up.
    pub fn cluster_connection_error(&self) -> Option<&ConnFailure> {
        self.cluster_connection_error.as_ref()
    }

    /// The connection error, while a request waits because its partition's primary cannot be
    /// reached.
    pub fn unreachable_primary_error(&self) -> Option<&ConnFailure> {
        self.unreachable_primary_error.as_ref().map(|(_, cause)| cause)
    }

    /// Updates the send sizes and the known leaders from a reply. Returns a line for the log if
    /// requests will go to another node.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        token: Token,
        reply: &Result<Reply, Failure>,
    ) -> Option<String> {
        if let Token::Send(queue) = token {
            self.send_sizer.handle_reply(ctx.now, queue, reply.as_ref().err());
        }
        if let Some(cause) = ctx.conns.unreachable_primary_cause() {
            // Do not look for another leader, because every node would name the same primary.
            self.unreachable_primary_error = Some((token, cause.clone()));
            return None;
        }
        self.unreachable_primary_error.take_if(|(held, _)| *held == token);
        self.routes.handle_reply(ctx, conn, token, reply)
    }

    /// Handles a connection that has ended. `fault` is the cause, or `None` if the daemon closed
    /// it.
    pub fn handle_conn_down(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        conn: ConnId,
        fault: Option<&ConnFailure>,
    ) {
        self.configured_node_conns.handle_down(ctx, &self.routes.dialer, conn);
        self.routes.handle_conn_down(ctx, conn, fault);
        // A send must not go to another node before `exactly_once` has read that node's log.
        self.return_waiting_requests(ctx, producer);
        if let Some(cause) = fault {
            self.cluster_connection_error =
                self.any_live_connection(ctx).is_none().then(|| cause.clone());
        }
    }

    /// Keeps track of the connections and, if `may_send`, sends every request that is due.
    pub fn send_due_requests(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        may_send: bool,
    ) {
        if !may_send {
            self.return_waiting_requests(ctx, producer);
        }
        let Some(fallback) = self.any_live_connection(ctx) else {
            self.destination_down_since.get_or_insert(ctx.now.mono);
            return;
        };
        self.destination_down_since = None;
        self.cluster_connection_error = None;
        self.unreachable_primary_error.take_if(|_| producer.is_empty());
        self.routes.follow_roster(ctx, fallback);
        let may_have_several = self.routes.has_several_nodes.unwrap_or(true);
        producer.set_has_followers(self.routes.has_several_nodes == Some(true));
        if let Some(exactly_once) = &mut producer.exactly_once {
            exactly_once.set_settle(self.settle_time.among(may_have_several));
        }
        for due in std::mem::take(&mut self.waiting) {
            self.dispatch(ctx, producer, due, fallback);
        }
        let path = ctx.conns.slot(fallback).pacing_path;
        let is_path_full = ctx.conns.paced_paths.is_path_saturated(path);
        loop {
            let ready = producer.ready_queue_count(MAX_QUEUES_SHARING_ALLOWANCE);
            let allowance = ctx
                .conns
                .paced_paths
                .max_request_bytes(path, ready + self.send_sizer.outstanding_sends());
            producer.set_send_bounds(self.send_sizer.next_send_bounds(allowance, is_path_full));
            let wanted_bytes = producer.pending_bytes() as u64;
            self.waits_for_pacing = may_send
                && ready > 0
                && !ctx.conns.paced_paths.admit_or_enqueue(path, self.feed, wanted_bytes);
            if !may_send || self.waits_for_pacing {
                return;
            }
            let Some(next) = producer.next(ctx.now.mono) else { return };
            if next.token == TAIL_CHECK_TOKEN {
                producer.allow_for_followers(|| may_have_several);
            }
            let due = DueRequest { next, allowed_bytes: allowance, is_path_full };
            self.dispatch(ctx, producer, due, fallback);
        }
    }

    /// Hands the requests that wait for their node back to the producer, which repeats them soon.
    pub fn return_waiting_requests(&mut self, ctx: &mut Ctx<'_>, producer: &mut Producer) {
        self.waiting.drain(..).for_each(|due| return_unsent(ctx, producer, due));
    }

    /// Sends a request to its node, or lets it wait for that node.
    fn dispatch(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        due: DueRequest,
        fallback: ConnId,
    ) {
        let next = &due.next;
        let wanted = match next.suspect {
            true => ConnChoice::Suspect,
            false => ConnChoice::Plain { most: self.send_sizer.wanted_connection_count() },
        };
        if self.routes.has_several_nodes != Some(true) {
            let conn = self.configured_node_conns.pick(ctx, &self.routes.dialer, wanted);
            return self.send(ctx, producer, due, conn.unwrap_or(fallback));
        }
        let queue = queue_of(producer, next).map(QueueId::number);
        let target = queue.map_or(WriteTarget::Metadata, WriteTarget::Queue);
        let suits_any_node =
            next.token == TAIL_CHECK_TOKEN || (queue.is_none() && !is_creation(next));
        let conn = match self.routes.pick(ctx, target, wanted) {
            RouteState::Open(conn) => conn,
            RouteState::Dialling => return self.waiting.push(due),
            _ if suits_any_node => fallback,
            RouteState::Broken => return return_unsent(ctx, producer, due),
            RouteState::Unproven(conn) => match producer.identity(queue) {
                Some((topic, created_at)) => {
                    self.routes.probe(ctx, conn, &topic, created_at);
                    return self.waiting.push(due);
                }
                // No topic is known by which the node could be recognized. The first one is created
                // without that check, and counts once a trusted node shows it.
                None => conn,
            },
        };
        if is_creation(next) {
            self.routes.begin_creation(next.token);
        }
        self.send(ctx, producer, due, conn);
    }

    fn send(&mut self, ctx: &mut Ctx<'_>, producer: &Producer, due: DueRequest, conn: ConnId) {
        let DueRequest { next, allowed_bytes, is_path_full } = due;
        let mut transfer = None;
        if let (Token::Send(queue), Request::Send { record, .. }) = (next.token, &next.request) {
            self.send_sizer.record_send_start(ctx.now, queue, record.len(), is_path_full);
            let bytes = (HEADER_LEN + record.len()) as u64;
            transfer = Some(PacedTransfer { feed: self.feed, bytes, allowed_bytes });
        }
        let limit = self.max_reply_bytes(producer, &next);
        let purpose = RequestPurpose::from(next.token);
        let waiter = RequestOrigin { feed: self.feed, feed_attempt_number: 0, purpose };
        let ticket = ctx.conns.send_request(conn, next.request, limit, waiter, ctx.outputs);
        if let Some(transfer) = transfer {
            let path = ctx.conns.slot(conn).pacing_path;
            ctx.conns.paced_paths.begin_request(path, ctx.now, ticket, transfer);
        }
    }

    /// The size of the largest reply that is accepted for this request.
    fn max_reply_bytes(&self, producer: &Producer, next: &ProducerRequest) -> u64 {
        match next.token {
            Token::Send(_) => RESERVE_LEAST,
            Token::Ensure(_) if is_poll_request(next) => {
                let of_tail_check =
                    self.max_poll_reply_bytes.saturating_add(producer.bytes_under_tail_check());
                read_back_queue_and_limit(producer, next).map_or(of_tail_check, |(_, limit)| limit)
            }
            Token::Ensure(_) => MAX_TOPIC_REPLY_BYTES,
        }
    }

    /// Converts the driver's failure into the producer's type. The primary of a new partition may
    /// learn of the topic after the leader, and is then only not ready for the send.
    pub fn to_producer_failure(
        &self,
        ctx: &Ctx<'_>,
        token: Token,
        failure: Failure,
    ) -> SendFailure {
        let may_be_early =
            matches!(token, Token::Send(_)) && self.routes.has_new_topic(ctx.now.mono);
        match failure {
            Failure::Refused(code) if may_be_early && (ServerError { code }).needs_lookup() => {
                SendFailure::Refused(ServerError::NOT_ACCEPTED)
            }
            Failure::Refused(code) => SendFailure::Refused(code),
            Failure::TimedOut => SendFailure::TimedOut,
            Failure::Lost => SendFailure::Lost,
            Failure::TooLarge { size } => {
                SendFailure::Malformed(format!("a reply of {size} bytes"))
            }
            Failure::Malformed(why) => SendFailure::Malformed(why),
        }
    }

    fn any_live_connection(&self, ctx: &Ctx<'_>) -> Option<ConnId> {
        self.configured_node_conns.any_up(ctx).or_else(|| self.routes.any_trusted_conn(ctx))
    }
}

/// Tells the producer that a request was certainly not executed.
fn return_unsent(ctx: &mut Ctx<'_>, producer: &mut Producer, due: DueRequest) {
    let refusal = SendFailure::Refused(ServerError::NOT_ACCEPTED);
    producer.answer(ctx.now.mono, due.next.token, Err(refusal), ctx.rng);
}

/// The queue of the partition that a request sends to or polls.
fn queue_of(producer: &Producer, next: &ProducerRequest) -> Option<QueueId> {
    match next.token {
        Token::Send(queue) => Some(queue),
        Token::Ensure(_) if is_poll_request(next) => read_back_queue_and_limit(producer, next)
            .map_or(producer.queue_under_tail_check(), |(queue, _)| queue),
        Token::Ensure(_) => None,
    }
}

fn is_creation(next: &ProducerRequest) -> bool {
    matches!(next.request, Request::CreateStream { .. } | Request::CreateTopic { .. })
}

fn is_poll_request(next: &ProducerRequest) -> bool {
    matches!(next.request, Request::Poll { .. })
}

/// If the request is a poll with which `exactly_once` reads a partition back, returns the queue of
/// that partition and the largest acceptable reply.
fn read_back_queue_and_limit(
    producer: &Producer,
    next: &ProducerRequest,
) -> Option<(Option<QueueId>, u64)> {
    let Token::Ensure(dest) = next.token else { return None };
    producer.exactly_once.as_ref()?.polled(dest)
}

/// Whether a reply counts as an error of the feed.
pub(super) fn counts_as_feed_error(
    producer: &Producer,
    token: Token,
    reply: &Result<Reply, Failure>,
) -> bool {
    match (token, reply) {
        // A lost connection is counted once, when it goes down.
        (_, Ok(_) | Err(Failure::Lost)) => false,
        // A check for lost messages holds nothing up, and the user may lack the right to poll.
        (TAIL_CHECK_TOKEN, _) => false,
        // These refusals are normal while a topic is created: the topic is missing, it exists
        // already, or the server has no topic options. So is a denied creation of the stream,
        // because the stream may exist.
        (Token::Ensure(dest), Err(Failure::Refused(code))) => {
            let error = ServerError { code: *code };
            let is_denied_stream = error.is_unauthorized() && producer.is_creating_stream(dest);
            !(is_denied_stream
                || error.is_not_found()
                || error.is_exists()
                || error.is_unsupported())
        }
        (_, Err(_)) => true,
    }
}
