//! The destination side of a routed feed: it sends sealed batches, takes their replies, and keeps
//! the counters and the condition that are saved or shown. It never calls the source.

use std::sync::Arc;
use std::time::Duration;

use super::offsets;
use super::sender::{self, Sender};
use crate::commit::barrier::Barrier;
use crate::config::DeliveryPlan;
use crate::fanout::producer::exactly_once::{ExactlyOnce, Offsets};
use crate::fanout::producer::{Notice, Producer, Token};
use crate::iggy_wire::Reply;
use crate::shard::cluster::rotation::Dialer;
use crate::shard::event::{ConnFailure, ConnId, Failure, Output};
use crate::shard::mailbox::ShardMessage;
use crate::shard::pipeline::context::Ctx;
use crate::statefile::routed::{DeliveryState, RoutedState, record_destination};
use crate::status::reason;
use crate::time::Millis;

/// How long status shows that messages may have been repeated.
const DOUBT_SHOWN: Duration = Duration::from_secs(3600);

/// Everything between a sealed batch and its ack.
pub(super) struct Delivery {
    pub plan: Arc<DeliveryPlan>,
    pub producer: Producer,
    pub barrier: Barrier,
    pub state: DeliveryState,
    sender: Sender,
    /// The source has a position, so the feed has an entry in the state file.
    has_entry: bool,
    last_error: String,
    /// Nothing is sent until this generation is on disk.
    awaited_save: Option<u64>,
    /// The latest reason for possible repeats, and its time.
    doubt: Option<(Millis, String)>,
}

impl Delivery {
    pub fn new(
        ctx: &mut Ctx<'_>,
        plan: Arc<DeliveryPlan>,
        dialer: Dialer,
        saved: Option<DeliveryState>,
    ) -> Delivery {
        let mut producer = Producer::with_plan(plan.clone());
        producer.start(ctx.now.mono);
        let sender = Sender::new(ctx, dialer, &plan);
        Delivery {
            plan,
            producer,
            barrier: Barrier::new(ctx.now.mono),
            has_entry: saved.is_some(),
            state: saved.unwrap_or_default(),
            sender,
            last_error: String::new(),
            awaited_save: None,
            doubt: None,
        }
    }

    /// Starts `exactly_once` if the plan has it, from the saved `entry` if that still applies.
    pub fn restore_offsets(&mut self, ctx: &mut Ctx<'_>, entry: Option<&RoutedState>) {
        let saved =
            entry.filter(|_| self.has_entry).and_then(|it| offsets::decode(it, &self.state));
        let Some(scope) = self.plan.exactly_once else {
            // The offsets would not account for what is sent without the key.
            self.awaited_save = saved.map(|_| self.save_now(ctx));
            return;
        };
        let offsets = match saved.filter(|(saved, _)| *saved == scope) {
            Some((_, offsets)) => offsets,
            None => {
                if self.has_entry && !self.state.clean_stop {
                    let why = "the last run had other settings, and no orderly stop";
                    self.report_doubt(ctx, why.to_owned());
                }
                Offsets { tag: ctx.rng.u64(..), ..Offsets::default() }
            }
        };
        self.producer.once = Some(Box::new(ExactlyOnce::new(ctx.now.mono, offsets)));
    }

    /// A save begins. Returns the entry of `exactly_once`.
    pub fn offsets(&mut self) -> Option<RoutedState> {
        let once = self.producer.once.as_mut().filter(|_| self.has_entry)?;
        let saved = once.begin_save(self.state.clean_stop);
        Some(offsets::encode(self.plan.exactly_once?, &saved, &self.state))
    }

    /// Why messages may have been repeated lately.
    pub fn doubt(&self, now: Millis) -> Option<&str> {
        let recent = self.doubt.as_ref().filter(|(at, _)| now.since(*at) < DOUBT_SHOWN);
        recent.map(|(_, why)| why.as_str())
    }

    /// The source's position may move back.
    pub fn begin_epoch(&mut self, ctx: &mut Ctx<'_>) {
        self.state.epoch += 1;
        self.state.counters.resets += 1;
        let batches = self.producer.batches() + u64::from(self.producer.open_messages() > 0);
        let is_pending = !self.producer.is_empty();
        if let Some(once) = &mut self.producer.once {
            once.renew(ctx.rng.u64(..), batches, is_pending);
        }
    }

    pub fn has_entry(&self) -> bool {
        self.has_entry
    }

    pub fn last_error(&self) -> &str {
        &self.last_error
    }

    pub fn unreachable(&self) -> Option<&ConnFailure> {
        self.sender.unreachable()
    }

    /// Since when no connection is up.
    pub fn down_since(&self) -> Option<Millis> {
        self.sender.down_since
    }

    /// Why the cluster, or the primary of a partition, cannot be reached.
    pub fn obstacle(&self) -> Option<&ConnFailure> {
        self.unreachable().or(self.sender.no_primary())
    }

    /// When the next request is due. An overdue one waits for the dial or for room on the path.
    pub fn wake_at(&self, now: Millis) -> Option<Millis> {
        let due = self.producer.wake_at().filter(|at| *at > now || self.down_since().is_none());
        let once = self.producer.once.as_ref().and_then(|once| once.wake_at(now));
        due.into_iter().chain(once).filter(|at| *at > now || !self.sender.waits_for_path).min()
    }

    /// Makes the requests that are due, if `may_send`. Nothing is sent while saves fail.
    pub fn send(&mut self, ctx: &mut Ctx<'_>, may_send: bool) {
        self.producer.is_warm(ctx.now.mono);
        self.producer.handle_timeout(ctx.now.mono);
        self.log_notices(ctx);
        self.awaited_save.take_if(|generation| ctx.lane.reached(*generation));
        let may_send = may_send && !ctx.lane.failing() && self.awaited_save.is_none();
        self.sender.send(ctx, &mut self.producer, may_send);
        self.follow_exactly_once(ctx);
    }

    /// Carries out what `exactly_once` has decided.
    fn follow_exactly_once(&mut self, ctx: &mut Ctx<'_>) {
        let batches = self.producer.batches();
        let Some(once) = &mut self.producer.once else { return };
        once.handle_timeout(ctx.now.mono, self.barrier.acked(), batches);
        let (skipped, mut doubts) = (once.take_skipped(), once.take_doubts());
        if once.take_save_request() && (self.has_entry || batches > 0) {
            self.save_now(ctx);
        }
        self.state.counters.messages += skipped.unwrap_or(0);
        // No ack follows that would bring the next turn.
        ctx.wake(skipped.map(|_| ctx.now.mono));
        doubts.dedup();
        doubts.into_iter().for_each(|why| self.report_doubt(ctx, why));
    }

    fn report_doubt(&mut self, ctx: &mut Ctx<'_>, why: String) {
        self.log(ctx, true, format!("{}: {why}", reason::POSSIBLE_REPEATS.code));
        self.doubt = Some((ctx.now.mono, why));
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
        if sender::is_error(&self.producer, token, &reply) {
            self.barrier.record_failure();
            self.state.counters.errors += 1;
        }
        self.producer.outcomes.set_time(ctx.now.wall);
        let before = self.producer.acked_so_far();
        self.producer.answer(ctx.now.mono, token, reply.map_err(sender::send_failure), ctx.rng);
        let (messages, bytes) = self.producer.acked_so_far();
        self.state.counters.messages += messages - before.0;
        self.state.counters.bytes += bytes - before.1;
        let known = &mut self.state.destinations;
        let record = |topic: &_, created_at| record_destination(known, topic, created_at);
        if self.producer.compare_topics(ctx.now.mono, record) && self.has_entry {
            self.save(ctx);
        }
        self.log_notices(ctx);
    }

    /// Takes the reply to the probe of a node that is not configured.
    pub fn handle_probe(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, reply: Result<Reply, Failure>) {
        let Some(node) = self.sender.leaders.handle_probe(ctx, conn, reply) else { return };
        self.count_error(format!("{} {}", node.address, node.why));
        self.log(ctx, true, format!("{} is left alone for a while: it {}", node.address, node.why));
    }

    pub fn handle_conn_down(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, cause: &ConnFailure) {
        if !matches!(cause, ConnFailure::TooLarge { .. }) {
            self.producer.handle_disconnect();
        }
        let closed_by_us = matches!(cause, ConnFailure::Closed | ConnFailure::TooLarge { .. });
        if !closed_by_us {
            self.count_failure(cause.to_string());
        }
        self.sender.handle_conn_down(ctx, conn, (!closed_by_us).then_some(cause));
        if self.unreachable().is_some_and(ConnFailure::is_dial_failure) {
            self.producer.handle_outage();
        }
    }

    /// Drops the batch under construction and every batch that is not acked.
    pub fn discard(&mut self, ctx: &Ctx<'_>) {
        let last = self.producer.close(ctx.now.mono);
        self.producer.abandon(ctx.now.mono, last);
        self.barrier.discard();
        self.producer.once.iter_mut().for_each(|once| once.rewind());
    }

    /// The entry has changed: the lane's next save includes it.
    pub fn save(&mut self, ctx: &mut Ctx<'_>) {
        (self.state.sequence, self.has_entry) = (self.state.sequence + 1, true);
        ctx.lane.mark();
    }

    /// Saves the entry at once. Returns the generation to wait for.
    pub fn save_now(&mut self, ctx: &mut Ctx<'_>) -> u64 {
        self.save(ctx);
        ctx.lane.barrier()
    }

    pub fn count_error(&mut self, detail: String) {
        self.state.counters.errors += 1;
        self.last_error = detail;
    }

    /// Counts an error that also kept the barrier from moving.
    pub fn count_failure(&mut self, detail: String) {
        self.count_error(detail);
        self.barrier.record_failure();
    }

    pub fn log(&self, ctx: &mut Ctx<'_>, unusual: bool, text: String) {
        let source = self.plan.key.clone();
        ctx.out.push(Output::ToControl(ShardMessage::Note { source, unusual, text }));
    }

    fn log_notices(&mut self, ctx: &mut Ctx<'_>) {
        for notice in self.producer.take_notices() {
            match notice {
                Notice::Done(text) => self.log(ctx, false, text),
                Notice::Remark(text) => self.log(ctx, true, text),
                Notice::Unusual(text) => {
                    self.last_error.clone_from(&text);
                    // An unreachable destination has its own warning.
                    self.log(ctx, self.unreachable().is_none(), text);
                }
            }
        }
    }
}
