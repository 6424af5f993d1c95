//! Fills a long link from one partition, although only one send may be outstanding (I2).
//!
//! The next sends are *staged*: each travels on a connection of its own, without its last byte. A
//! server cannot execute a frame that it has not received whole, and discards it when the
//! connection ends. The byte follows once the send before has been acked at its expected offset.
//!
//! That ack must show that the staged send is at the leader too. A connection is therefore used
//! only if it leads to the feed's own node, shows the feed's topic, and was up before the acked
//! send left. A server that has restarted, and may have lost messages, cannot be behind it.
//!
//! The number of staged sends rises while their connections' windows limit them, and otherwise
//! falls to none. That replaces pacing for them. Their bytes stay in the buffers of their polls,
//! and so in the memory budget, until they are acked.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::poll_size::has_read_enough;
use super::send::{frame_overhead, send_limits, send_request};
use crate::batch::FeedId;
use crate::iggy_client::event::{ConnId, Failure, Ticket};
use crate::iggy_wire::Reply;
use crate::ingest::iggy::reader::RESERVE_LEAST;
use crate::sabotage::Sabotage;
use crate::shard::event::Output;
use crate::shard::mirror::parts::{Flow, MirrorFeedComponents};
use crate::shard::mirror::resuming::overlap::watches_queue;
use crate::shard::pipeline::conns::{
    ConnOptions, MAX_TOPIC_REPLY_BYTES, Side, topic_lookup_request,
};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::time::Millis;

/// How many sends a feed stages at first, and at most. The first send of a new connection is slow
/// and holds up the later ones, so most connections begin together.
const FIRST_DEPTH: usize = 4;
const MAX_DEPTH: usize = 5;
/// While a feed stages, a send has this part of the shard's buffers. They also have to hold the
/// outstanding send, the one that is being collected, and a poll.
const SENDS_PER_BUDGET: u64 = MAX_DEPTH as u64 + 3;
/// One send completes in each round trip, so it must be several times a connection's window.
const MIN_SEND_BYTES: u64 = 12 << 20;
/// How long an unused connection stays open.
const IDLE_CONN_LIFETIME: Duration = Duration::from_secs(10);
/// The staged sends are discarded if the send before them has no ack after this time and
/// [`SLOW_START_ROUND_TRIPS`], so that they do not crowd a link that has become slow.
const MAX_ACK_WAIT: Duration = Duration::from_secs(3);
const SLOW_START_ROUND_TRIPS: u32 = 16;
/// How long a feed stages nothing after a failure.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnState {
    Opening,
    /// The topic is being looked up.
    Verifying,
    Verified,
}

#[derive(Clone, Copy)]
struct StagedSend {
    conn: ConnId,
    ticket: Ticket,
    /// The destination offset that its first message must get.
    offset: u64,
}

/// The staged sends of one feed, and their connections.
#[derive(Default)]
pub(crate) struct Staging {
    /// How many sends may be staged.
    depth: usize,
    conns: BTreeMap<ConnId, ConnState>,
    sends: VecDeque<StagedSend>,
    /// The connection of the outstanding send, if that was staged.
    sending_conn: Option<ConnId>,
    ack_overdue_at: Millis,
    paused_until: Millis,
}

impl Staging {
    /// Whether `reply` says that `conn` has failed while its completed send was outstanding.
    pub fn has_lost_send(&self, conn: ConnId, reply: &Result<Reply, Failure>) -> bool {
        self.sending_conn == Some(conn) && matches!(reply, Err(Failure::Lost | Failure::TimedOut))
    }

    /// Closes all connections, which discards the staged sends. The writer still has their batches.
    pub fn stop(&mut self, feed: FeedId, ctx: &mut Ctx<'_>) {
        self.sending_conn = None;
        self.discard_sends(feed, ctx);
    }

    /// Like [`Staging::stop`] after a failure, but lets the outstanding send finish.
    fn pause(&mut self, feed: FeedId, ctx: &mut Ctx<'_>) {
        self.paused_until = ctx.now.mono + PAUSE_AFTER_FAILURE;
        self.discard_sends(feed, ctx);
    }

    fn discard_sends(&mut self, feed: FeedId, ctx: &mut Ctx<'_>) {
        self.forget_closed_conns(feed, ctx);
        for (conn, _) in self.conns.extract_if(.., |conn, _| Some(*conn) != self.sending_conn) {
            ctx.conns.remove_from_read_pool(conn);
            ctx.conns.close_if_unwanted(conn, ctx.outputs);
        }
        self.sends.clear();
        self.depth = 0;
    }

    /// When the last connection has closed, the measurements that led to it are outdated too.
    /// A failed dial pauses the staging, because every ack would otherwise lead to new dials.
    fn forget_closed_conns(&mut self, feed: FeedId, ctx: &Ctx<'_>) {
        let had_conns = !self.conns.is_empty();
        let is_closed = |conn: &ConnId| ctx.conns.slot(*conn).staging_feed() != Some(feed);
        for (conn, _) in self.conns.extract_if(.., |conn, _| is_closed(conn)) {
            if ctx.conns.slot(conn).has_failed_dial {
                self.paused_until = ctx.now.mono + PAUSE_AFTER_FAILURE;
            }
        }
        if had_conns && self.conns.is_empty() {
            self.depth = 0;
        }
    }
}

/// Completes the staged send that begins where the destination ends, if there is one. No send may
/// be outstanding.
pub(super) fn complete_next(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> bool {
    let end = parts.destination.writer().next_offset();
    let staging = &mut parts.destination.staging;
    let Some(send) = staging.sends.pop_front_if(|send| send.offset == end) else { return false };
    if !ctx.conns.is_up(send.conn) {
        staging.pause(parts.config.id, ctx);
        return false;
    }
    staging.sending_conn = Some(send.conn);
    let record = parts.destination.writer_mut().next_cut_batch().expect("the staged batch");
    let frame_len = frame_overhead(parts) + record.len();
    let acked_at = *ctx.source_last_acked_at;
    parts.destination.begin_send(&parts.config, frame_len, record.count(), acked_at);
    parts.record_send();
    ctx.conns.complete_staged_send(send.ticket, ctx.outputs);
    handle_send(parts, ctx);
    true
}

/// Records that a complete send is leaving, and looks the topic up on the connections that have
/// come up before it.
pub(super) fn handle_send(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
    let slow_start = parts.rtt.min_round_trip().unwrap_or_default() * SLOW_START_ROUND_TRIPS;
    let own = parts.destination.conn();
    let staging = &mut parts.destination.staging;
    staging.ack_overdue_at = ctx.now.mono + MAX_ACK_WAIT + slow_start;
    staging.forget_closed_conns(parts.config.id, ctx);
    for (conn, state) in staging.conns.clone() {
        let is_at_own_node = ctx.conns.slot(conn).place() == ctx.conns.slot(own).place();
        if state == ConnState::Opening && ctx.conns.is_up(conn) && is_at_own_node {
            parts.destination.staging.conns.insert(conn, ConnState::Verifying);
            let lookup = topic_lookup_request(&parts.config.topic.downstream);
            let purpose = RequestPurpose::Staging;
            parts.request_untimed(ctx, conn, lookup, purpose, MAX_TOPIC_REPLY_BYTES);
        }
    }
}

/// Stages the next send, if one is outstanding and a full batch waits behind it.
pub(super) fn turn(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) {
    let is_waiting = parts.destination.writer().is_waiting();
    let staging = &mut parts.destination.staging;
    if !staging.sends.is_empty() {
        if ctx.now.mono >= staging.ack_overdue_at {
            return staging.pause(parts.config.id, ctx);
        }
        ctx.request_turn_at(Some(staging.ack_overdue_at));
    }
    if is_waiting && staging.sends.len() < staging.depth && has_full_batch(parts) {
        open_conns(parts, ctx);
        stage(parts, ctx);
    }
}

/// Whether the poller has stopped because the queue is full. Records that are still to be checked
/// for an overlap must stay in the queue.
fn has_full_batch(parts: &MirrorFeedComponents) -> bool {
    let size = parts.rtt.send_size.bytes().min(parts.config.plan.max_batch_bytes.into());
    parts.destination.writer().waiting() >= size / 2
        && has_read_enough(parts)
        && !parts.upstream.reader().is_waiting()
        && !watches_queue(parts)
}

/// Opens a connection for each send that may be staged, and one for the outstanding send.
fn open_conns(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Option<()> {
    let node = ctx.conns.slot(parts.destination.conn()).place()?.address.clone();
    let options = ConnOptions {
        feed: parts.config.id,
        source: &parts.config.plan.key,
        side: Side::Downstream,
        cluster: &parts.config.plan.to,
        node: Some(&node),
    };
    let now = ctx.now.mono;
    let staging = &mut parts.destination.staging;
    staging.forget_closed_conns(parts.config.id, ctx);
    while staging.depth > 0 && staging.conns.len() <= staging.depth {
        let backoff = parts.backoff.clone();
        let conn = ctx.conns.open_staging_slot(options, now, backoff, now + IDLE_CONN_LIFETIME)?;
        staging.conns.insert(conn, ConnState::Opening);
    }
    Some(())
}

fn stage(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Option<()> {
    let (&conn, _) = parts.destination.staging.conns.iter().find(|(conn, state)| {
        let is_free = ctx.conns.slot(**conn).requests_in_flight == 0;
        **state == ConnState::Verified && ctx.conns.is_up(**conn) && is_free
    })?;
    let limits = send_limits(parts, ctx, u64::MAX, usize::MAX);
    let (record, offset) = parts.destination.writer_mut().cut_ahead(limits)?;
    let send = send_request(parts, parts.config.partition, record);
    ctx.outputs.push(Output::StageNextSend(conn));
    parts.request_untimed(ctx, conn, send, RequestPurpose::Staging, RESERVE_LEAST);
    if Sabotage::StagedSendCompletedEarly.is_on() {
        ctx.outputs.push(Output::CompleteSend(conn));
    }
    let ticket = parts.latest_request_ticket;
    parts.destination.staging.sends.push_back(StagedSend { conn, ticket, offset });
    ctx.conns.keep_in_read_pool(conn, ctx.now.mono + IDLE_CONN_LIFETIME);
    // The queue may hold another full batch.
    ctx.request_turn_at(Some(ctx.now.mono));
    Some(())
}

/// Handles the end of the outstanding send. An ack adjusts the depth and the size of the sends.
pub(super) fn handle_outcome(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>, is_ack: bool) {
    let own = parts.destination.conn();
    let size = (ctx.budget.ceiling() / SENDS_PER_BUDGET).max(MIN_SEND_BYTES);
    // A smaller send fills the window only while that is still opening.
    let least = size.min(parts.config.plan.max_batch_bytes.into()) / 2;
    let is_large = parts.destination.latest_frame_len() as u64 >= least;
    let staging = &mut parts.destination.staging;
    let staged_on = staging.sending_conn.take();
    let is_window_limit = ctx.conns.take_window_limit(staged_on.unwrap_or(own));
    let slot = ctx.conns.slot(own);
    let may_stage = slot.capabilities.can_stage
        && !parts.config.is_balanced()
        && !ctx.conns.paced_paths.is_link_saturated(slot.pacing_path)
        && ctx.now.mono >= staging.paused_until;
    staging.depth = match is_window_limit && is_large && may_stage {
        true if staging.depth == 0 => FIRST_DEPTH,
        true => MAX_DEPTH.min(staging.depth + 1),
        false => staging.depth.saturating_sub(1),
    };
    if !is_ack && !staging.conns.is_empty() {
        staging.pause(parts.config.id, ctx);
    }
    parts.rtt.send_size.limit = if staging.depth > 0 { size } else { u64::MAX };
}

/// Handles the reply to a lookup on `conn`, or the failure of a send that was not completed.
pub(crate) fn handle_reply(
    parts: &mut MirrorFeedComponents,
    ctx: &mut Ctx<'_>,
    conn: ConnId,
    reply: Result<Reply, Failure>,
) -> Flow {
    let created_at = parts.checkpoint.state_entry().downstream_created_at;
    let staging = &mut parts.destination.staging;
    match (staging.conns.get_mut(&conn), reply) {
        (Some(state), Ok(Reply::Topic(Some(topic)))) if topic.created_at == created_at => {
            *state = ConnState::Verified;
        }
        _ => staging.pause(parts.config.id, ctx),
    }
    Flow::Continue(())
}
