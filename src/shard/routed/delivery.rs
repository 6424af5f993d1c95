//! The destination side of a routed feed. It sends sealed batches, handles the replies, and keeps
//! the counters and errors for the state file and for status. It never calls the source.

use std::sync::Arc;
use std::time::Duration;

use super::drain::Drain;
use super::routes::FailedWrite;
use super::sender::{self, RequestSender};
use super::{offsets, tails};
use crate::commit::barrier::Barrier;
use crate::config::DeliveryPlan;
use crate::fanout::producer::exactly_once::{ExactlyOnce, ReadBackOffsets};
use crate::fanout::producer::{Notice, Producer, Token};
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::Reply;
use crate::net::error::ConnFailure;
use crate::shard::cluster::dialer::Dialer;
use crate::shard::event::Output;
use crate::shard::message::ShardMessage;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::MAX_DESTINATIONS;
use crate::statefile::routed::{DeliveryState, RoutedState};
use crate::status::reason;
use crate::time::{Millis, Now};

/// How long status keeps showing the note that messages may have been repeated.
const REPEAT_NOTE_DISPLAY_TIME: Duration = Duration::from_secs(3600);

/// The state of a feed's batches from the moment they are sealed until they are acked and saved.
pub(super) struct FeedDelivery {
    pub plan: Arc<DeliveryPlan>,
    pub producer: Producer,
    pub barrier: Barrier,
    pub state: DeliveryState,
    sender: RequestSender,
    /// Whether the feed has an entry in the state file, which it gets once its source has a
    /// position.
    has_state_file_entry: bool,
    last_error: String,
    /// Nothing is sent until the save with this generation is on disk.
    awaited_save_generation: Option<u64>,
    /// When and why `exactly_once` last could not rule out that messages were repeated.
    possible_repeats_note: Option<(Millis, String)>,
    drain: Option<Drain>,
}

impl FeedDelivery {
    pub fn new(
        ctx: &mut Ctx<'_>,
        plan: Arc<DeliveryPlan>,
        dialer: Dialer,
        saved: Option<DeliveryState>,
    ) -> FeedDelivery {
        let mut producer = Producer::new(plan.clone());
        if let Some(saved) = &saved {
            producer.restore_places(ctx.now.mono, &saved.destinations);
        }
        producer.start(ctx.now.mono);
        let sender = RequestSender::new(ctx, dialer, &plan);
        FeedDelivery {
            plan,
            producer,
            barrier: Barrier::new(ctx.now.mono),
            has_state_file_entry: saved.is_some(),
            state: saved.unwrap_or_default(),
            sender,
            last_error: String::new(),
            awaited_save_generation: None,
            possible_repeats_note: None,
            drain: None,
        }
    }

    /// Enables `exactly_once` if the plan asks for it. It continues from the destination offsets in
    /// the saved `entry`, unless those belong to another checkpoint or configuration.
    pub fn restore_exactly_once(&mut self, ctx: &mut Ctx<'_>, entry: Option<&RoutedState>) {
        let saved = entry
            .filter(|_| self.has_state_file_entry)
            .and_then(|entry| offsets::decode_offsets_entry(entry, &self.state));
        let Some(scope) = self.plan.exactly_once else {
            // `exactly_once` was turned off. Remove its saved offsets before the first send,
            // because they would not account for the messages sent from now on.
            self.awaited_save_generation = saved.map(|_| self.request_immediate_save(ctx));
            return;
        };
        let offsets = match saved.filter(|(saved, _)| *saved == scope) {
            Some((_, offsets)) => offsets,
            None => {
                if self.has_state_file_entry && !self.state.clean_stop {
                    let why = "the last run had other settings, and no orderly stop";
                    self.report_possible_repeats(ctx, why.to_owned());
                }
                ReadBackOffsets { tag: ctx.rng.u64(..), ..ReadBackOffsets::default() }
            }
        };
        self.producer.exactly_once = Some(Box::new(ExactlyOnce::new(ctx.now.mono, offsets)));
    }

    /// Tells `exactly_once` that a save begins, and returns the state-file entry with its offsets.
    pub fn begin_offsets_save(&mut self) -> Option<RoutedState> {
        let exactly_once =
            self.producer.exactly_once.as_mut().filter(|_| self.has_state_file_entry)?;
        let saved = exactly_once.begin_save(self.state.clean_stop);
        Some(offsets::encode_offsets_entry(self.plan.exactly_once?, &saved, &self.state))
    }

    /// Schedules a check that the destination still has the acked messages in the saved `entry`.
    pub fn restore_tails(&mut self, now: Now, entry: Option<&RoutedState>) {
        if self.has_state_file_entry {
            let saved = entry.and_then(tails::decode_tails_entry).unwrap_or_default();
            self.producer.restore_tails(now, &saved, &self.state.destinations);
        }
    }

    /// The state-file entry with the last ack of each partition, if there is one to save.
    pub fn tails_entry(&self, now: Now, includes_durable_topics: bool) -> Option<RoutedState> {
        let saved = self.producer.tails_to_save(now, includes_durable_topics);
        (!saved.is_empty()).then(|| tails::encode_tails_entry(&saved, &self.state))
    }

    /// The reason why messages may have been repeated within the last [`REPEAT_NOTE_DISPLAY_TIME`],
    /// if any.
    pub fn possible_repeats_note(&self, now: Millis) -> Option<&str> {
        let recent = self
            .possible_repeats_note
            .as_ref()
            .filter(|(at, _)| now.since(*at) < REPEAT_NOTE_DISPLAY_TIME);
        recent.map(|(_, why)| why.as_str())
    }

    /// Starts a new epoch, which allows the source's position to move backwards.
    pub fn begin_epoch(&mut self, ctx: &mut Ctx<'_>) {
        self.state.epoch += 1;
        self.state.counters.resets += 1;
        let batches = self.producer.batches() + u64::from(self.producer.open_messages() > 0);
        let is_pending = !self.producer.is_empty();
        if let Some(exactly_once) = &mut self.producer.exactly_once {
            exactly_once.renew(ctx.rng.u64(..), batches, is_pending);
        }
    }

    pub fn has_state_file_entry(&self) -> bool {
        self.has_state_file_entry
    }

    pub fn last_error(&self) -> &str {
        &self.last_error
    }

    pub fn cluster_connection_error(&self) -> Option<&ConnFailure> {
        self.sender.cluster_connection_error()
    }

    /// The time since which no connection to the destination cluster has been up.
    pub fn destination_down_since(&self) -> Option<Millis> {
        self.sender.destination_down_since
    }

    /// The error that keeps the feed from reaching the destination cluster, or the primary of one
    /// of its partitions.
    pub fn connection_error(&self) -> Option<&ConnFailure> {
        self.cluster_connection_error().or(self.sender.unreachable_primary_error())
    }

    pub fn failed_write(&self) -> Option<&FailedWrite> {
        self.sender.routes.failed_write.as_ref()
    }

    /// The time at which the next request is due. A request that is overdue sets no timer while it
    /// waits for a connection or for pacing, because those events give the feed a turn.
    pub fn next_request_due_at(&self, now: Millis) -> Option<Millis> {
        let due = self
            .producer
            .wake_at()
            .filter(|at| *at > now || self.destination_down_since().is_none());
        let exactly_once = self.producer.exactly_once.as_ref().and_then(|state| state.wake_at(now));
        due.into_iter()
            .chain(exactly_once)
            .filter(|at| *at > now || !self.sender.waits_for_pacing)
            .min()
    }

    /// Sends the producer's requests that are due, if `may_send`. Nothing is sent while saves fail,
    /// because a restart would repeat all of it.
    pub fn send_due_requests(&mut self, ctx: &mut Ctx<'_>, may_send: bool) {
        self.producer.is_warm(ctx.now.mono);
        self.producer.handle_timeout(ctx.now.mono);
        self.log_notices(ctx);
        self.awaited_save_generation.take_if(|generation| ctx.commit_lane.reached(*generation));
        let may_send =
            may_send && !ctx.commit_lane.failing() && self.awaited_save_generation.is_none();
        self.sender.send_due_requests(ctx, &mut self.producer, may_send);
        if self.producer.exactly_once.is_some() {
            // Messages that it has found at their topics bring no reply.
            self.save_used_topics(ctx);
        }
        self.perform_exactly_once_requests(ctx);
    }

    /// Begins an orderly stop that must end at `until`. Only the first call has an effect.
    pub fn begin_drain(&mut self, now: Millis, until: Millis) {
        let drain = self.drain.get_or_insert(Drain::new(now, until));
        self.producer.drain(drain.send_until);
    }

    /// The time until which an orderly stop waits for its unfinished batches, although no request
    /// may be outstanding. It is `None` if no batch is left, or if waiting cannot help.
    pub fn drain_waits_until(&self, ctx: &Ctx<'_>) -> Option<Millis> {
        let now = ctx.now.mono;
        let drain = self.drain?;
        let is_down = self.cluster_connection_error().is_some_and(ConnFailure::is_dial_failure);
        if is_down || ctx.commit_lane.failing() || !self.producer.has_batches_to_finish(now) {
            return None;
        }
        let down_since = self.destination_down_since();
        // Pacing and saves are waits of the daemon's own, which say nothing about the destination.
        let is_held_here = self.sender.waits_for_pacing || self.awaited_save_generation.is_some();
        let until = match is_held_here && down_since.is_none() {
            true => drain.send_until,
            false => drain.waits_until(down_since),
        };
        (now < until).then_some(until)
    }

    /// Performs what `exactly_once` asks for: saves its offsets, counts the messages that it found
    /// already delivered, and reports possible repeats.
    fn perform_exactly_once_requests(&mut self, ctx: &mut Ctx<'_>) {
        let batches = self.producer.batches();
        let Some(exactly_once) = &mut self.producer.exactly_once else { return };
        exactly_once.handle_timeout(ctx.now.mono, self.barrier.acked_below(), batches);
        let skipped = exactly_once.take_skipped();
        let mut doubts = exactly_once.take_doubts();
        if exactly_once.take_save_request() && (self.has_state_file_entry || batches > 0) {
            self.request_immediate_save(ctx);
        }
        self.state.counters.messages += skipped.unwrap_or(0);
        // Messages that were found at the destination get no ack, so request a turn to move the
        // barrier past them.
        ctx.request_turn_at(skipped.map(|_| ctx.now.mono));
        doubts.dedup();
        doubts.into_iter().for_each(|why| self.report_possible_repeats(ctx, why));
    }

    fn report_possible_repeats(&mut self, ctx: &mut Ctx<'_>, why: String) {
        self.log(ctx, true, format!("{}: {why}", reason::POSSIBLE_REPEATS.code));
        self.possible_repeats_note = Some((ctx.now.mono, why));
    }

    pub fn handle_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        token: Token,
        reply: Result<Reply, Failure>,
    ) {
        if let Some(text) = self.sender.handle_reply(ctx, conn, token, &reply) {
            self.log(ctx, false, text);
        }
        if let (Some(drain), Ok(_)) = (&mut self.drain, &reply) {
            drain.served_at = ctx.now.mono;
        }
        if sender::counts_as_feed_error(&self.producer, token, &reply) {
            self.barrier.record_failure();
            self.state.counters.errors += 1;
        }
        self.producer.outcomes.set_time(ctx.now.wall);
        let before = self.producer.acked_so_far();
        let reply = reply.map_err(|failure| self.sender.to_producer_failure(ctx, token, failure));
        self.producer.answer(ctx.now.mono, token, reply, ctx.rng);
        let (messages, bytes) = self.producer.acked_so_far();
        self.state.counters.messages += messages - before.0;
        self.state.counters.bytes += bytes - before.1;
        self.save_used_topics(ctx);
        self.log_notices(ctx);
    }

    /// Brings the topics in the state file up to date.
    fn save_used_topics(&mut self, ctx: &mut Ctx<'_>) {
        let known = &mut self.state.destinations;
        // If rows reached such a topic before a kill, a later TRUNCATE would miss them.
        let mut found = self.producer.unchecked_topics().into_iter();
        let must_save_first =
            found.any(|(topic, _)| self.plan.must_remember(&topic) && !known.contains_key(&topic));
        if !self.producer.update_saved_topics(ctx.now.mono, known) {
            return;
        }
        self.producer.trim_saved_topics(known, MAX_DESTINATIONS);
        if must_save_first && self.has_state_file_entry {
            self.awaited_save_generation = Some(self.request_immediate_save(ctx));
        } else if self.has_state_file_entry {
            self.request_save(ctx);
        }
    }

    /// Handles the reply to a topic lookup that verifies a node's identity. A node outside the
    /// configured addresses must show in this way that it belongs to the destination cluster.
    pub fn handle_node_identity_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        conn: ConnId,
        reply: Result<Reply, Failure>,
    ) {
        let Some(node) = self.sender.routes.handle_probe(ctx, conn, reply) else { return };
        self.count_error(format!("{} {}", node.address, node.why));
        self.log(ctx, true, format!("{} is left alone for a while: it {}", node.address, node.why));
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        if !matches!(cause, ConnFailure::TooLarge { .. }) {
            self.producer.handle_disconnect();
        }
        let closed_by_us = matches!(cause, ConnFailure::Closed | ConnFailure::TooLarge { .. });
        if !closed_by_us {
            self.count_stalling_error(cause.to_string());
        }
        self.sender.handle_conn_down(
            ctx,
            &mut self.producer,
            conn,
            (!closed_by_us).then_some(cause),
        );
        if self.cluster_connection_error().is_some_and(ConnFailure::is_dial_failure) {
            self.producer.handle_outage();
        }
    }

    /// Drops the batch under construction and every batch that is not acked.
    pub fn discard_unacked_batches(&mut self, ctx: &mut Ctx<'_>) {
        self.sender.return_waiting_requests(ctx, &mut self.producer);
        let last = self.producer.close(ctx.now.mono);
        self.producer.abandon(ctx.now.mono, last);
        self.barrier.discard_unacked();
        self.producer.exactly_once.iter_mut().for_each(|state| state.rewind());
    }

    /// Marks the feed's state-file entry as changed, so that the commit lane includes it in its
    /// next save.
    pub fn request_save(&mut self, ctx: &mut Ctx<'_>) {
        self.state.sequence += 1;
        self.has_state_file_entry = true;
        ctx.commit_lane.mark();
    }

    /// Requests a save without the usual delay. Returns the generation that will contain the
    /// current entry.
    pub fn request_immediate_save(&mut self, ctx: &mut Ctx<'_>) -> u64 {
        self.request_save(ctx);
        ctx.commit_lane.barrier()
    }

    pub fn count_error(&mut self, detail: String) {
        self.state.counters.errors += 1;
        self.last_error = detail;
    }

    /// Counts an error that also prevented progress. Several of these in a row make status report a
    /// stall.
    pub fn count_stalling_error(&mut self, detail: String) {
        self.count_error(detail);
        self.barrier.record_failure();
    }

    pub fn log(&self, ctx: &mut Ctx<'_>, unusual: bool, text: String) {
        let source = self.plan.key.clone();
        ctx.outputs.push(Output::ToControl(ShardMessage::Note { source, unusual, text }));
    }

    fn log_notices(&mut self, ctx: &mut Ctx<'_>) {
        for notice in self.producer.take_notices() {
            match notice {
                Notice::Done(text) => self.log(ctx, false, text),
                Notice::Remark(text) => self.log(ctx, true, text),
                Notice::Unusual(text) => {
                    self.last_error.clone_from(&text);
                    // An unreachable destination is reported by a warning of its own, so during an
                    // outage this line is only informational.
                    self.log(ctx, self.cluster_connection_error().is_none(), text);
                }
            }
        }
    }
}
