//! Holds a routed feed's connections to its destination cluster, and chooses the connection for
//! each request.

use super::sizing::SendSizer;
use crate::batch::FeedId;
use crate::config::{DeliveryPlan, Settle};
use crate::fanout::Failure as SendFailure;
use crate::fanout::producer::{Producer, ProducerRequest, TAIL_CHECK_TOKEN, Token};
use crate::fanout::queues::QueueId;
use crate::iggy_wire::frame::HEADER_LEN;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::ingest::iggy::RESERVE_LEAST;
use crate::pacing::PacedTransfer;
use crate::shard::cluster::leader_cache::LeaderCache;
use crate::shard::cluster::node_conns::{ConnChoice, NodeConns};
use crate::shard::cluster::rotation::Dialer;
use crate::shard::event::{ConnFailure, ConnId, Failure};
use crate::shard::pipeline::conns::MAX_TOPIC_REPLY_BYTES;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::{RequestOrigin, RequestPurpose};
use crate::time::Millis;

/// The bytes that pacing allows in flight are divided among the queues that are ready to send. At
/// most this many queues are counted, so that the sends do not become too small.
const MAX_QUEUES_SHARING_ALLOWANCE: usize = 16;

/// Takes requests from the producer and sends each on a suitable connection.
pub(super) struct RequestSender {
    feed: FeedId,
    /// Connections to the configured addresses.
    configured_node_conns: NodeConns,
    pub leaders: LeaderCache,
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
            leaders: LeaderCache::new(dialer),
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
        self.leaders.handle_reply(ctx, conn, token, reply)
    }

    /// Handles a connection that has ended. `fault` is the cause, or `None` if the daemon closed
    /// it.
    pub fn handle_conn_down(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        fault: Option<&ConnFailure>,
    ) {
        self.configured_node_conns.handle_down(ctx, &self.leaders.dialer, conn);
        self.leaders.handle_conn_down(ctx, conn);
        if let Some(cause) = fault {
            self.cluster_connection_error =
                self.any_live_connection(ctx).is_none().then(|| cause.clone());
        }
    }

    /// Verifies that newly found nodes belong to the destination cluster and, if `may_send`, sends
    /// every request that is due.
    pub fn send_due_requests(
        &mut self,
        ctx: &mut Ctx<'_>,
        producer: &mut Producer,
        may_send: bool,
    ) {
        self.leaders.probe_nodes(ctx, |queue| producer.identity(queue));
        let Some(fallback) = self.any_live_connection(ctx) else {
            self.destination_down_since.get_or_insert(ctx.now.mono);
            return;
        };
        self.destination_down_since = None;
        self.cluster_connection_error = None;
        self.unreachable_primary_error.take_if(|_| producer.is_empty());
        if let Some(exactly_once) = &mut producer.exactly_once {
            exactly_once
                .set_settle(self.settle_time.among(self.leaders.may_have_several(ctx, fallback)));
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
                producer.allow_for_followers(|| self.leaders.may_have_several(ctx, fallback));
            }
            let mut transfer = None;
            if let (Token::Send(queue), Request::Send { record, .. }) = (next.token, &next.request)
            {
                self.send_sizer.record_send_start(ctx.now, queue, record.len(), is_path_full);
                let bytes = (HEADER_LEN + record.len()) as u64;
                transfer = Some(PacedTransfer { feed: self.feed, bytes, allowed_bytes: allowance });
            }
            let limit = self.max_reply_bytes(producer, &next);
            let wanted = match next.suspect {
                true => ConnChoice::Suspect,
                false => ConnChoice::Plain { most: self.send_sizer.wanted_connection_count() },
            };
            let conn = self
                .leader_cache_key(ctx, producer, &next)
                .and_then(|token| self.leaders.pick(ctx, token, wanted))
                .or_else(|| self.configured_node_conns.pick(ctx, &self.leaders.dialer, wanted));
            let waiter = RequestOrigin {
                feed: self.feed,
                feed_attempt_number: 0,
                purpose: RequestPurpose::from(next.token),
            };
            let conn = conn.unwrap_or(fallback);
            let ticket = ctx.conns.send_request(conn, next.request, limit, waiter, ctx.outputs);
            if let Some(transfer) = transfer {
                ctx.conns.paced_paths.begin_request(path, ctx.now, ticket, transfer);
            }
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

    /// The token under which the leader for this request is cached, or `None` if the request must
    /// go to a configured address. Topic lookups always do, because only those addresses are
    /// trusted to tell a topic's identity.
    fn leader_cache_key(
        &self,
        ctx: &Ctx<'_>,
        producer: &Producer,
        next: &ProducerRequest,
    ) -> Option<Token> {
        // A poll goes to the same node as the sends for its partition.
        let polled = || {
            read_back_queue_and_limit(producer, next)
                .map_or(producer.queue_under_tail_check(), |(queue, _)| queue)
        };
        let token = if is_poll_request(next) { Token::Send(polled()?) } else { next.token };
        let conns = self.leaders.conns(token)?;
        let is_trusted = conns.all().all(|conn| self.leaders.trusts(ctx, conn));
        let is_allowed = match (token, &next.request) {
            (Token::Send(_), _) => is_trusted,
            (_, Request::Topic { .. }) => false,
            // A node's identity is verified by comparing the creation time of a known topic. Until
            // a topic is known, the node must be used without that check.
            _ => is_trusted || producer.identity(None).is_none(),
        };
        is_allowed.then_some(token)
    }

    fn any_live_connection(&self, ctx: &Ctx<'_>) -> Option<ConnId> {
        let leaders = self.leaders.all().filter(|conn| self.leaders.trusts(ctx, *conn));
        self.configured_node_conns.all().chain(leaders).find(|conn| ctx.conns.is_up(*conn))
    }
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

/// Converts the driver's failure into the producer's type.
pub(super) fn to_producer_failure(failure: Failure) -> SendFailure {
    match failure {
        Failure::Refused(code) => SendFailure::Refused(code),
        Failure::TimedOut => SendFailure::TimedOut,
        Failure::Lost => SendFailure::Lost,
        Failure::TooLarge { size } => SendFailure::Malformed(format!("a reply of {size} bytes")),
        Failure::Malformed(why) => SendFailure::Malformed(why),
    }
}
