//! The destination side of a mirror feed: its node, its queue of records, and its latest send.
//!
//! A send that gets no reply may or may not have been appended. This type remembers such a *lost*
//! send until the next resume has read the destination's end, and closes the connection so that no
//! later send can follow it (I2). It also notices when the destination resets the connection
//! because a send is too large; see [`crate::fanout::send_limit`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::copying::read_back::AckedSample;
use super::copying::staging::Staging;
use super::leader::DestinationLeader;
use super::parts::{FeedConfig, FeedTransition};
use crate::batch::SourceKey;
use crate::commit::policy::Backoff;
use crate::config::ClusterPlan;
use crate::fanout::dispatch::Writer;
use crate::fanout::send_limit::{Resets, SMALL_SEND};
use crate::iggy_client::cluster::nodes::Nodes;
use crate::iggy_client::event::ConnId;
use crate::net::error::ConnFailure;
use crate::shard::cluster::dialer::Dialer;
use crate::shard::event::{FeedSpec, Output};
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::conns::Conns;
use crate::shard::pipeline::context::Ctx;
use crate::status::{Condition, Status, reason};
use crate::time::Millis;

/// The first upstream offset of a batch, the offset after it, and its number of messages.
type BatchOffsetsAndCount = (u64, u64, u32);

/// A send that the destination had the chance to answer, but did not.
pub(crate) struct UnansweredSend {
    pub batch: BatchOffsetsAndCount,
    /// When the destination had last acked any feed of the source, at the time of this send.
    pub previous_source_ack_at: Option<Millis>,
}

#[derive(Default)]
struct LatestSend {
    partition: u32,
    frame_len: usize,
    message_count: u32,
    /// When the destination had last acked any feed of the source, at the time of this send.
    previous_source_ack_at: Option<Millis>,
}

pub(crate) struct Destination {
    cluster: Arc<ClusterPlan>,
    leader: DestinationLeader,
    writer: Writer,
    pub staging: Staging,
    latest_send: LatestSend,
    /// The topic's number of partitions at the latest lookup.
    pub partition_count: u32,
    /// The newest acked message of each partition that no read-back has taken as a sample yet.
    pub next_samples: BTreeMap<u32, AckedSample>,
    /// The batch of a send whose outcome is unknown.
    unknown_outcome_batch: Option<BatchOffsetsAndCount>,
    /// Whether the destination had the chance to answer the send whose outcome is unknown. If the
    /// connection ended for another reason, the missing reply is no evidence that a message is bad.
    was_send_left_unanswered: bool,
    /// The connection ended during the latest send, and the shard has not yet said why.
    awaits_disconnect_cause: bool,
    /// The recent connection resets that happened during a send.
    conn_resets_during_sends: Resets,
    /// Whether the destination has accepted no send for a while.
    is_in_outage: bool,
    outage_backoff: Backoff,
}

impl Destination {
    pub fn new(spec: &FeedSpec, ctx: &mut Ctx<'_>, backoff: &Backoff) -> Destination {
        let dialer = Dialer {
            feed: spec.id,
            source: spec.plan.key.clone(),
            cluster: spec.plan.to.clone(),
            backoff: backoff.clone(),
        };
        Destination {
            cluster: spec.plan.to.clone(),
            leader: DestinationLeader::new(
                dialer,
                spec.plan.topics[spec.topic].downstream.clone(),
                ctx,
            ),
            writer: Writer::default(),
            staging: Staging::default(),
            latest_send: LatestSend { partition: spec.partition, ..LatestSend::default() },
            partition_count: 0,
            next_samples: BTreeMap::new(),
            unknown_outcome_batch: None,
            was_send_left_unanswered: false,
            awaits_disconnect_cause: false,
            conn_resets_during_sends: Resets::default(),
            is_in_outage: false,
            outage_backoff: backoff.clone(),
        }
    }

    pub fn leader(&self) -> &DestinationLeader {
        &self.leader
    }

    pub fn leader_mut(&mut self) -> &mut DestinationLeader {
        &mut self.leader
    }

    pub fn writer(&self) -> &Writer {
        &self.writer
    }

    /// The writer, to queue and send with. Only [`Destination::abandon_send`] may give a send up.
    pub fn writer_mut(&mut self) -> &mut Writer {
        &mut self.writer
    }

    /// The connection to the node that the feed currently sends to.
    pub fn conn(&self) -> ConnId {
        self.leader.conn()
    }

    /// Whether the node in use may lag behind others.
    pub fn may_lag(&self, ctx: &Ctx<'_>) -> bool {
        ctx.conns.may_lag(self.conn())
    }

    /// How long the destination may still append a send whose connection was lost.
    pub fn settle_time(&self, ctx: &Ctx<'_>) -> Duration {
        self.cluster.settle.among(ctx.conns.nodes(self.conn()).is_some_and(Nodes::are_several))
    }

    /// Closes the connection. The shard opens a new one.
    pub fn close(&self, ctx: &mut Ctx<'_>) {
        ctx.conns.close_slot(self.conn(), ctx.outputs);
    }

    /// Records a send that is about to go out, in case it gets no reply, and returns its partition.
    /// A balanced feed takes the partitions in turn. It does not leave that to the server, because
    /// it must know where to look for its messages after a crash.
    pub fn begin_send(
        &mut self,
        config: &FeedConfig,
        frame_len: usize,
        message_count: u32,
        previous_source_ack_at: Option<Millis>,
    ) -> u32 {
        let partition = match config.is_balanced() {
            true => self.latest_send.partition.wrapping_add(1) % self.partition_count.max(1),
            false => config.partition,
        };
        self.latest_send =
            LatestSend { partition, frame_len, message_count, previous_source_ack_at };
        partition
    }

    pub fn latest_partition(&self) -> u32 {
        self.latest_send.partition
    }

    pub fn latest_frame_len(&self) -> usize {
        self.latest_send.frame_len
    }

    /// Records that the latest send was acked, which shows that its size and its node are usable.
    pub fn handle_ack(&mut self, ctx: &mut Ctx<'_>, source: &SourceKey) {
        let frame_len = self.latest_send.frame_len;
        self.conn_resets_during_sends.handle_ack(frame_len);
        if let Some((unusual, text)) = ctx.send_limit.handle_ack(frame_len) {
            let source = source.clone();
            ctx.outputs.push(Output::ToControl(ShardMessage::Note { source, unusual, text }));
        }
        self.leader.handle_ack(ctx);
    }

    /// Forgets earlier refusals and ends an outage, because the feed has nothing left to send.
    pub fn handle_caught_up(&mut self) {
        self.leader.forget_refusals();
        self.end_outage();
    }

    /// Records that the node refused a send because it is not the partition's primary. The result
    /// says where to try next. An outage begins once all nodes have refused.
    pub fn handle_not_accepted(
        &mut self,
        ctx: &Ctx<'_>,
        is_balanced: bool,
    ) -> Option<FeedTransition> {
        let has_tried_all = !self.leader.is_in_first_lap();
        let transition = self.leader.handle_refusal(ctx, is_balanced);
        self.is_in_outage |= has_tried_all && transition.is_some();
        transition
    }

    /// Whether a node has refused a send, and none has accepted one since.
    pub fn is_refusing(&self) -> bool {
        self.leader.is_refusing()
    }

    /// Records that the connection ended before the reply to the latest send.
    pub fn handle_lost_reply(&mut self) {
        self.awaits_disconnect_cause = true;
    }

    /// Gives up the send in flight, and closes its connection so that no send can follow it.
    pub fn abandon_send(&mut self, ctx: &mut Ctx<'_>, is_unanswered: bool) {
        self.unknown_outcome_batch = self.writer.outstanding();
        self.was_send_left_unanswered = is_unanswered;
        if is_unanswered {
            ctx.conns.handle_unanswered_write(self.conn(), ctx.now.mono);
        }
        self.writer.lost();
        self.close(ctx);
    }

    pub fn has_lost_send(&self) -> bool {
        self.unknown_outcome_batch.is_some()
    }

    pub fn forget_lost_send(&mut self) {
        self.unknown_outcome_batch = None;
        self.was_send_left_unanswered = false;
    }

    /// Forgets the lost send, now that the destination is known to end at upstream offset
    /// `position`. Returns the send if its messages may be the reason for the missing reply.
    pub fn resolve_lost_send(&mut self, position: u64) -> Option<UnansweredSend> {
        let batch @ (first_offset, ..) = self.unknown_outcome_batch.take()?;
        if first_offset != position {
            // The send was appended, so its size was not at fault.
            self.conn_resets_during_sends = Resets::default();
        }
        let acked_before = self.latest_send.previous_source_ack_at;
        self.was_send_left_unanswered
            .then_some(UnansweredSend { batch, previous_source_ack_at: acked_before })
    }

    /// If the destination reset the connection on a send that is too small to exceed any limit,
    /// counts that send as unanswered: its content may be the cause.
    pub fn count_small_send_unanswered(&mut self, cause: &ConnFailure) {
        let is_small = self.latest_send.frame_len <= SMALL_SEND;
        self.was_send_left_unanswered |=
            self.awaits_disconnect_cause && is_small && matches!(cause, ConnFailure::Lost(_));
    }

    /// Handles the end of the connection, after which the feed may move to another node.
    /// Returns a status detail if the size of the latest send is the likely cause.
    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, cause: &ConnFailure) -> Option<String> {
        let detail = self.count_reset(ctx, cause);
        self.leader.handle_conn_down(ctx, cause);
        detail
    }

    fn count_reset(&mut self, ctx: &mut Ctx<'_>, cause: &ConnFailure) -> Option<String> {
        if cause.is_dial_failure() {
            self.conn_resets_during_sends = Resets::default();
            ctx.send_limit.handle_outage();
        }
        if !std::mem::take(&mut self.awaits_disconnect_cause)
            || !matches!(cause, ConnFailure::Lost(_))
        {
            return None;
        }
        let LatestSend { frame_len, message_count: messages, .. } = self.latest_send;
        self.conn_resets_during_sends.handle_reset(frame_len, messages);
        let is_suspect =
            ctx.send_limit.handle_reset(ctx.now.mono, frame_len, &self.conn_resets_during_sends);
        is_suspect.then(|| {
            format!("the destination closed the connection on a send of {frame_len} bytes")
        })
    }

    /// The frame size of a single message on which the destination keeps resetting the connection.
    pub fn refused_frame_len(&self) -> Option<usize> {
        self.conn_resets_during_sends.refused_message()
    }

    /// While the destination keeps resetting the connection on the message at `position`, returns a
    /// condition that says so in place of the feed's `own`. Otherwise the feed's status would
    /// alternate between connecting and resuming, and hide the cause.
    pub fn condition_for_conn_resets(
        &self,
        conns: &Conns,
        position: u64,
        own: Condition,
    ) -> Condition {
        let Some(frame_len) = self.refused_frame_len() else { return own };
        let is_reset = own.reason == reason::DESTINATION_UNREACHABLE.code
            && matches!(conns.slot(self.conn()).down_cause, None | Some(ConnFailure::Lost(_)));
        let is_attempt = matches!(own.status, Status::Starting | Status::Running)
            || own.reason == reason::STALLED.code;
        if !is_reset && !is_attempt {
            return own;
        }
        let detail = format!(
            "the destination closes the connection on the message at upstream offset {position}, \
             which needs a frame of {frame_len} bytes"
        );
        Condition::new((reason::MIRRORED_TOO_LARGE, detail), own.since)
    }

    /// Forgets the failures that the skipped message at `offset` caused. With `sends_next_alone`,
    /// the message after it gets a send of its own.
    pub fn handle_skipped(&mut self, offset: u64, sends_next_alone: bool) {
        let next = offset + 1;
        self.writer.limit_messages_per_send(next..next + u64::from(sends_next_alone), 1);
        self.conn_resets_during_sends = Resets::default();
        self.end_outage();
    }

    pub fn is_in_outage(&self) -> bool {
        self.is_in_outage
    }

    /// Begins or continues an outage, and returns when to try again. The delay grows each time.
    pub fn back_off(&mut self, ctx: &mut Ctx<'_>) -> Millis {
        self.is_in_outage = true;
        ctx.now.mono + self.outage_backoff.failed(ctx.rng)
    }

    /// Ends the outage, and returns whether there was one.
    pub fn end_outage(&mut self) -> bool {
        self.outage_backoff.reset();
        std::mem::take(&mut self.is_in_outage)
    }
}
