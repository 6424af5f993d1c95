//! Holds a routed feed's connections to its destination cluster, and chooses the connection for
//! each request.

use super::sizing::SendSizer;
use crate::batch::FeedId;
use crate::config::{DeliveryPlan, Settle};
use crate::fanout::Failure as SendFailure;
use crate::fanout::producer::{Producer, ProducerRequest, Token};
use crate::fanout::queues::QueueId;
use crate::iggy_wire::frame::HEADER_LEN;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::ingest::iggy::RESERVE_LEAST;
use crate::pacing::PacedTransfer;
use crate::shard::cluster::leader_cache::LeaderCache;
use crate::shard::cluster::node_conns::{ConnChoice, NodeConns};
use crate::shard::cluster::rotation::Dialer;
use crate::shard::event::{ConnFailure, ConnId, Failure};
use crate::shard::pipeline::conns::TOPIC_REPLY;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::{Purpose, Waiter};
use crate::time::Millis;

/// The bytes that pacing allows in flight are divided among the queues that are ready to send. At
/// most this many queues are counted, so that the sends do not become too small.
const MAX_COUNTED_QUEUES: usize = 16;

/// Takes requests from the producer and sends each on a suitable connection.
pub(super) struct RequestSender {
    feed: FeedId,
    /// Connections to the configured addresses.
    conns: NodeConns,
    pub leaders: LeaderCache,
    /// The time since which no connection to the destination cluster has been up.
    pub down_since: Option<Millis>,
    /// Whether requests are due but pacing allows no more bytes in flight to this cluster. The
    /// pipeline gives the feed a turn when there is room again.
    pub waits_for_path: bool,
    unreachable: Option<ConnFailure>,
    /// The token of a request whose partition's primary cannot be reached, with the connection
    /// error.
    no_primary: Option<(Token, ConnFailure)>,
    /// The largest reply, in bytes, that is accepted for a poll of a single message.
    poll_limit: u64,
    sizing: SendSizer,
    settle: Settle,
}

impl RequestSender {
    pub fn new(ctx: &mut Ctx<'_>, dialer: Dialer, plan: &DeliveryPlan) -> RequestSender {
        RequestSender {
            feed: dialer.feed,
            conns: NodeConns::new(ctx, &dialer, None),
            leaders: LeaderCache::new(dialer),
            down_since: Some(ctx.now.mono),
            waits_for_path: false,
            unreachable: None,
            no_primary: None,
            poll_limit: u64::from(plan.max_batch_bytes) + TOPIC_REPLY,
            sizing: SendSizer::new(plan),
            settle: plan.to.settle,
        }
    }

    /// The error of the last connection that failed, while no connection is up.
    pub fn unreachable(&self) -> Option<&ConnFailure> {
        self.unreachable.as_ref()
    }

    /// The connection error, while a request waits because its partition's primary cannot be
    /// reached.
    pub fn no_primary(&self) -> Option<&ConnFailure> {
        self.no_primary.as_ref().map(|(_, cause)| cause)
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
            self.sizing.handle_reply(ctx.now, queue, reply.as_ref().err());
        }
        if let Some(cause) = ctx.conns.no_primary() {
            // Do not look for another leader, because every node would name the same primary.
            self.no_primary = Some((token, cause.clone()));
            return None;
        }
        self.no_primary.take_if(|(held, _)| *held == token);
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
        self.conns.handle_down(ctx, &self.leaders.dialer, conn);
        self.leaders.handle_conn_down(ctx, conn);
        if let Some(cause) = fault {
            self.unreachable = self.any_live_connection(ctx).is_none().then(|| cause.clone());
        }
    }

    /// Verifies that newly found nodes belong to the destination cluster and, if `may_send`, sends
    /// every request that is due.
    pub fn send(&mut self, ctx: &mut Ctx<'_>, producer: &mut Producer, may_send: bool) {
        self.leaders.probe_nodes(ctx, |queue| producer.identity(queue));
        let Some(fallback) = self.any_live_connection(ctx) else {
            self.down_since.get_or_insert(ctx.now.mono);
            return;
        };
        self.down_since = None;
        self.unreachable = None;
        self.no_primary.take_if(|_| producer.is_empty());
        if let Some(exactly_once) = &mut producer.exactly_once {
            exactly_once
                .set_settle(self.settle.among(self.leaders.may_have_several(ctx, fallback)));
        }
        let path = ctx.conns.slot(fallback).path;
        let is_path_full = ctx.conns.paths.is_full(path);
        loop {
            let ready = producer.ready_queues(MAX_COUNTED_QUEUES);
            let allowance = ctx.conns.paths.allowance(path, ready + self.sizing.outstanding());
            producer.set_bounds(self.sizing.bounds(allowance, is_path_full));
            let wanted_bytes = producer.pending_bytes() as u64;
            self.waits_for_path =
                may_send && ready > 0 && !ctx.conns.paths.admit(path, self.feed, wanted_bytes);
            if !may_send || self.waits_for_path {
                return;
            }
            let Some(next) = producer.next(ctx.now.mono) else { return };
            let mut transfer = None;
            if let (Token::Send(queue), Request::Send { record, .. }) = (next.token, &next.request)
            {
                self.sizing.handle_send(ctx.now, queue, record.len(), is_path_full);
                let bytes = (HEADER_LEN + record.len()) as u64;
                transfer = Some(PacedTransfer { feed: self.feed, bytes, allowance });
            }
            let limit = match next.token {
                Token::Send(_) => RESERVE_LEAST,
                Token::Ensure(_) if is_poll(&next) => {
                    read_back(producer, &next).map_or(self.poll_limit, |(_, limit)| limit)
                }
                Token::Ensure(_) => TOPIC_REPLY,
            };
            let wanted = match next.suspect {
                true => ConnChoice::Suspect,
                false => ConnChoice::Plain { most: self.sizing.connections() },
            };
            let conn = self
                .leader(ctx, producer, &next)
                .and_then(|token| self.leaders.pick(ctx, token, wanted))
                .or_else(|| self.conns.pick(ctx, &self.leaders.dialer, wanted));
            let waiter = Waiter { feed: self.feed, round: 0, purpose: Purpose::from(next.token) };
            let conn = conn.unwrap_or(fallback);
            let ticket = ctx.conns.send_request(conn, next.request, limit, waiter, ctx.out);
            if let Some(transfer) = transfer {
                ctx.conns.paths.begin(path, ctx.now, ticket, transfer);
            }
        }
    }

    /// The token under which the leader for this request is cached, or `None` if the request must
    /// go to a configured address. Topic lookups always do, because only those addresses are
    /// trusted to tell a topic's identity.
    fn leader(&self, ctx: &Ctx<'_>, producer: &Producer, next: &ProducerRequest) -> Option<Token> {
        // A poll goes to the same node as the sends for its partition.
        let polled =
            || read_back(producer, next).map_or(producer.polled_queue(), |(queue, _)| queue);
        let token = if is_poll(next) { Token::Send(polled()?) } else { next.token };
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
        self.conns.all().chain(leaders).find(|conn| ctx.conns.is_up(*conn))
    }
}

fn is_poll(next: &ProducerRequest) -> bool {
    matches!(next.request, Request::Poll { .. })
}

/// If the request is a poll with which `exactly_once` reads a partition back, returns the queue of
/// that partition and the largest acceptable reply.
fn read_back(producer: &Producer, next: &ProducerRequest) -> Option<(Option<QueueId>, u64)> {
    let Token::Ensure(dest) = next.token else { return None };
    producer.exactly_once.as_ref()?.polled(dest)
}

/// Whether a reply counts as an error of the feed.
pub(super) fn is_error(producer: &Producer, token: Token, reply: &Result<Reply, Failure>) -> bool {
    match (token, reply) {
        // A lost connection is counted once, when it goes down.
        (_, Ok(_) | Err(Failure::Lost)) => false,
        // These refusals are normal while a topic is created: the topic is missing, it exists
        // already, or the server has no topic options. So is a denied creation of the stream,
        // because the stream may exist.
        (Token::Ensure(dest), Err(Failure::Refused(code))) => {
            let error = ServerError { code: *code };
            let is_denied_stream = error.is_unauthorized() && producer.creates_stream(dest);
            !(is_denied_stream
                || error.is_not_found()
                || error.is_exists()
                || error.is_unsupported())
        }
        (_, Err(_)) => true,
    }
}

/// Converts the driver's failure into the producer's type.
pub(super) fn send_failure(failure: Failure) -> SendFailure {
    match failure {
        Failure::Refused(code) => SendFailure::Refused(code),
        Failure::TimedOut => SendFailure::TimedOut,
        Failure::Lost => SendFailure::Lost,
        Failure::TooLarge { size } => SendFailure::Malformed(format!("a reply of {size} bytes")),
        Failure::Malformed(why) => SendFailure::Malformed(why),
    }
}
