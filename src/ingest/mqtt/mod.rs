//! The MQTT source (`kind = "mqtt"`). It subscribes to a broker, and acknowledges a message to the
//! broker only when Iggy or the spool has stored it. The connection goes through these phases:
//!
//! ```text
//! Closed ─▶ Dialing ─▶ Saving ─▶ Connecting ─▶ Open ─▶ Closing ─▶ Closed
//! ```
//!
//! The broker's session records which messages are still unacknowledged, so the source has no
//! position to save before it acknowledges one. This file manages the connection, [`session`] the
//! subscriptions, [`inbox`] and [`backlog`] the messages, and [`in_flight`] their packet ids.
//! [`spool`] talks to the spool's worker, and [`overflow`] knows when the broker may drop messages.
//!
//! The worker uses only the codecs of the MQTT client crates. Their event loops cannot ping without
//! also reading, skip a bad packet, or change the filters of a session that an earlier process
//! made.

mod backlog;
pub(crate) mod decode;
pub(crate) mod encode;
mod headers;
mod in_flight;
mod inbox;
pub(crate) mod io;
mod overflow;
mod refusals;
mod session;
mod spool;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use self::backlog::Backlog;
use self::in_flight::InFlight;
use self::inbox::Inbox;
use self::io::{
    Accepted, ConnectionId, Incoming, MqttEvent, MqttRequest, Outgoing, Publish, READ_BYTES,
};
use self::overflow::{BacklogCause, BacklogPeriod, OverflowRisk};
use self::session::Session;
pub(super) use self::session::{first_checkpoint, forgotten_session};
pub(crate) use self::session::{foreign_session_refusal, owns_session};
use self::spool::SpoolHealth;
use super::io::{Action, SourceCtx, SourceEvent};
use super::reset::ForgottenPosition;
use super::source::{
    BatchId, CheckpointError, Durable, Input, Polled, Source, SourceError, Stop, Unsealed,
};
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::config::{MqttPlan, SourceMode};
use crate::statefile::routed::Checkpoint;
use crate::status::outcomes::MessageOutcome;
use crate::status::reason::{self, Reason};
use crate::status::report::SourceStatus;
use crate::time::Millis;

/// How long a stop waits for the broker to close the connection, which shows that it has read the
/// last acknowledgements.
pub(crate) const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// If Iggy takes this long to store a message, the broker may have sent the message again.
const RESENT_AFTER: Duration = Duration::from_millis(500);
/// If Iggy takes this long to store a message, the broker's queue may have filled behind it.
const BACKLOG_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Closed,
    Dialing,
    /// The checkpoint of [`Session::prepare`] is being saved.
    Saving,
    /// The CONNECT has no answer yet.
    Connecting,
    Open {
        ping_at: Millis,
        ping_every: Duration,
    },
    /// The last commit of an orderly stop waits for the end of the connection.
    Closing {
        until: Millis,
    },
}

/// The MQTT source.
pub(crate) struct Mqtt {
    plan: Arc<MqttPlan>,
    session: Session,
    inbox: Inbox,
    in_flight: InFlight,
    overflow: OverflowRisk,
    backlog: Backlog,
    spool: SpoolHealth,
    connection: ConnectionId,
    phase: Phase,
    /// Sent together at the end of the turn.
    outgoing: Vec<Outgoing>,
    is_reading: bool,
    is_draining: bool,
    /// A commit of an orderly stop waits until the spool has settled.
    is_committing: bool,
}

impl Mqtt {
    pub fn new(plan: Arc<MqttPlan>, saved: Option<&Checkpoint>) -> Result<Mqtt, CheckpointError> {
        Ok(Mqtt {
            session: Session::new(plan.clone(), saved)?,
            inbox: Inbox::new(plan.clone()),
            in_flight: InFlight::default(),
            overflow: OverflowRisk::default(),
            backlog: Backlog::default(),
            spool: SpoolHealth::default(),
            plan,
            connection: 0,
            phase: Phase::Closed,
            outgoing: Vec::new(),
            is_reading: false,
            is_draining: false,
            is_committing: false,
        })
    }

    fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    fn handle_worker(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: MqttEvent,
    ) -> Result<(), SourceError> {
        match (event, self.phase) {
            (MqttEvent::Ended(..), Phase::Closing { .. }) => self.finish_closing(cx),
            (_, Phase::Closed | Phase::Closing { .. }) => {}
            (MqttEvent::Ended(reason, detail), _) => {
                self.session.unconfirm_filters();
                return Err(SourceError::Retry(reason, detail));
            }
            (MqttEvent::Dialed, _) => {
                self.session.prepare();
                self.phase = Phase::Saving;
                cx.request(Action::SaveNow);
            }
            (MqttEvent::Packets(packets), _) => {
                self.is_reading = false;
                let mut arrived = Vec::with_capacity(packets.len());
                let handle = |packet| self.handle_packet(cx, packet, &mut arrived);
                let result = packets.into_iter().try_for_each(handle);
                self.inbox.receive(cx, &arrived, &mut self.backlog);
                return result;
            }
        }
        Ok(())
    }

    /// A message that is to be delivered or acknowledged is added to `arrived`.
    fn handle_packet(
        &mut self,
        cx: &mut SourceCtx<'_>,
        packet: Incoming,
        arrived: &mut Vec<Publish>,
    ) -> Result<(), SourceError> {
        match (packet, self.is_open()) {
            (Incoming::Publish(publish), true) => arrived.extend(self.handle_publish(cx, publish)),
            (Incoming::Refused(reason, detail), _) => {
                return Err(SourceError::Retry(reason, detail));
            }
            (Incoming::Accepted(accepted), false) => return self.handle_connack(cx, &accepted),
            (Incoming::Accepted(_), true) | (_, false) => {
                let detail = "the broker's packets do not begin with exactly one CONNACK";
                return Err(SourceError::Retry(reason::UPSTREAM_PROTOCOL, detail.to_owned()));
            }
            (Incoming::SubAck(id, granted), true) => {
                self.session.handle_suback(cx.now.wall, id, granted);
                cx.request(Action::Save);
                self.report(cx);
            }
            (Incoming::UnsubAck(id, result), true) => {
                match self.session.handle_unsuback(id, result) {
                    Some(warning) => cx.warn(warning),
                    None => cx.request(Action::Save),
                }
            }
            // Its PUBREC followed Iggy's ack, perhaps on an earlier connection.
            (Incoming::PubRel(id), true) => {
                self.in_flight.handle_pubrel(id);
                self.outgoing.push(Outgoing::PubComp(id));
            }
            (Incoming::Pong, true) => self.handle_pong(cx),
        }
        Ok(())
    }

    /// Returns the message, unless it is a copy.
    fn handle_publish(&mut self, cx: &mut SourceCtx<'_>, mut publish: Publish) -> Option<Publish> {
        if !self.in_flight.admit(cx.now.mono, &publish) {
            return None;
        }
        if self.session.handle_publish(&publish) {
            cx.request(Action::Save);
        }
        publish.is_unwanted = self.session.is_unwanted(&publish);
        if !publish.is_retained {
            self.report_overflow_risk(cx);
        }
        Some(publish)
    }

    fn handle_pong(&mut self, cx: &mut SourceCtx<'_>) {
        if self.in_flight.handle_pong() {
            self.overflow.dismiss();
            if self.session.handle_empty_queue() {
                cx.request(Action::Save);
            }
        }
        // A quiet connection that lasts ends a series of failures, too.
        if cx.batch.producer().is_empty() {
            cx.request(Action::Moved);
        }
    }

    /// Reports the period in which the broker is suspected of having dropped messages, if any.
    fn report_overflow_risk(&mut self, cx: &mut SourceCtx<'_>) {
        let is_first = !self.overflow.is_reported();
        if !self.overflow.confirm() {
            return;
        }
        if is_first && let Some(detail) = self.overflow.describe(self.plan.loss_of_unread()) {
            cx.warn(detail);
        }
        self.record_overflow_risk(cx);
        self.report(cx);
    }

    fn record_overflow_risk(&mut self, cx: &mut SourceCtx<'_>) {
        if self.overflow.poll_record(cx.now.mono)
            && let Some(detail) = self.overflow.describe(self.plan.loss_of_unread())
        {
            cx.batch.producer().outcomes.suspect_loss(reason::POSSIBLE_DROPS.code, &detail);
        }
    }

    /// Queues the acknowledgements that are due, and notes whether they have held the broker back.
    fn acknowledge(&mut self, cx: &mut SourceCtx<'_>) {
        for (arrived_at, acks) in self.backlog.take_due() {
            self.session.record_delivery(arrived_at);
            let waited = Duration::from_micros(cx.now.wall.0.saturating_sub(arrived_at.0));
            if waited >= RESENT_AFTER {
                self.in_flight.expect_copies(cx.now.mono);
            }
            let period = |cause| BacklogPeriod { cause, from: arrived_at, to: cx.now.wall };
            if waited >= BACKLOG_AFTER || self.spool.is_obstructed() {
                self.overflow.suspect(period(BacklogCause::SlowDelivery));
            } else if self.in_flight.undelivered() >= self.plan.receive_maximum.into() {
                self.overflow.suspect(period(BacklogCause::FullWindow));
            }
            self.in_flight.acknowledge(cx.now.mono, acks, &mut self.outgoing);
        }
    }

    /// Whether this connection only asks the broker for a foreign session, which the CONNECT of the
    /// plan could end.
    fn only_asks_for_session(&self) -> bool {
        self.session.expects_no_session() && self.plan.can_end_session()
    }

    fn handle_connack(
        &mut self,
        cx: &mut SourceCtx<'_>,
        accepted: &Accepted,
    ) -> Result<(), SourceError> {
        if accepted.has_session && self.session.expects_no_session() {
            let (detail, advice) = foreign_session_refusal(&self.plan);
            let error = SourceError::Fatal(reason::FOREIGN_SESSION, detail);
            return Err(SourceError::Advised(Box::new(error), advice));
        }
        if self.only_asks_for_session() {
            // The CONNECT stays unanswered in the state, so the next connection owns the session
            // that this one has created.
            self.outgoing.push(Outgoing::Disconnect);
            self.close(cx);
            return self.start(cx);
        }
        self.handle_accepted(cx, accepted);
        Ok(())
    }

    fn handle_accepted(&mut self, cx: &mut SourceCtx<'_>, accepted: &Accepted) {
        let ours = self.plan.keep_alive;
        let keep_alive = accepted.keep_alive.filter(|it| *it > 0).map_or(ours, |it| it.min(ours));
        let ping_every = Duration::from_secs(keep_alive.into()) / 2;
        self.phase = Phase::Open { ping_at: cx.now.mono + ping_every, ping_every };
        if let Some(kept) = accepted.session_expiry.filter(|it| *it < self.plan.session_expiry) {
            cx.warn(format!("the broker lowers session_expiry_interval to {kept} s"));
        }
        let delivered_at = self.session.delivered_at();
        if let Some(gap) = self.session.handle_accepted(cx.now.wall, accepted, &mut self.outgoing) {
            cx.record((MessageOutcome::Lost, reason::SESSION_LOST.code), 1, &gap);
            cx.warn(gap.clone());
            cx.request(Action::CountError(gap));
        } else if let Some(from) = delivered_at {
            let cause = BacklogCause::Disconnected;
            self.overflow.suspect(BacklogPeriod { cause, from, to: cx.now.wall });
            // An empty queue proves nothing about messages that the broker does not queue.
            if !self.plan.queues_every_message() {
                self.report_overflow_risk(cx);
            }
        }
        cx.request(Action::SaveNow);
        self.report(cx);
    }

    fn report(&self, cx: &mut SourceCtx<'_>) {
        if !self.is_draining {
            let (reason, detail) = self.condition();
            cx.request(Action::Report(reason, detail));
        }
    }

    /// The condition of a source that is connected.
    fn condition(&self) -> (Reason, String) {
        let (reason, detail) = self.session.condition();
        match self.overflow.describe(self.plan.loss_of_unread()) {
            Some(risk) if reason == reason::RUNNING => (reason::POSSIBLE_DROPS, risk),
            _ => (reason, detail),
        }
    }

    fn flush(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.outgoing.is_empty() {
            ask(cx, MqttRequest::Send(std::mem::take(&mut self.outgoing)));
        }
    }

    /// Ends the connection, and keeps the session with its subscriptions.
    fn close(&mut self, cx: &mut SourceCtx<'_>) {
        if self.is_open() {
            self.acknowledge(cx);
            self.outgoing.push(Outgoing::Disconnect);
        } else if self.phase == Phase::Saving {
            self.session.withdraw();
            cx.request(Action::SaveNow);
        }
        self.flush(cx);
        if !matches!(self.phase, Phase::Closed | Phase::Closing { .. }) {
            ask(cx, MqttRequest::Close);
        }
        self.phase = Phase::Closed;
        self.is_reading = false;
        self.backlog.forget_acks();
        self.in_flight = InFlight::default();
    }

    fn dial(&mut self, cx: &mut SourceCtx<'_>) {
        self.connection += 1;
        ask(cx, MqttRequest::Dial(self.connection));
    }

    /// Answers the commit of an orderly stop, once the next start would not repeat what is spooled.
    fn continue_commit(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.is_committing || !self.backlog.is_settled() {
            return;
        }
        self.is_committing = false;
        if self.is_open() && !self.backlog.owes_acks() {
            self.close(cx);
            self.phase = Phase::Closing { until: cx.now.mono + CLOSE_WAIT };
        } else {
            cx.request(Action::Committed(Ok(())));
        }
    }

    fn finish_closing(&mut self, cx: &mut SourceCtx<'_>) {
        self.phase = Phase::Closed;
        cx.request(Action::Committed(Ok(())));
    }
}

impl Source for Mqtt {
    fn mode(&self) -> SourceMode {
        SourceMode::Cdc
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.inbox.start(cx);
        self.phase = Phase::Dialing;
        self.open_spool_and_dial(cx);
        Ok(())
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        match event {
            SourceEvent::Worker(WorkerEvent::Mqtt(id, event)) if id == self.connection => {
                let result = self.handle_worker(cx, event);
                // A proxy accepts and ends connections for as long as its broker is down.
                if result.is_err() && self.phase == Phase::Connecting {
                    self.session.withdraw();
                    cx.request(Action::SaveNow);
                }
                if result.is_ok() || !self.is_draining {
                    return result;
                }
                self.close(cx);
            }
            SourceEvent::Worker(WorkerEvent::Spool(event)) => return self.handle_spool(cx, event),
            SourceEvent::Saved if self.phase == Phase::Saving => {
                self.phase = Phase::Connecting;
                let connect = match self.only_asks_for_session() {
                    true => Outgoing::ConnectKeepingSession,
                    false => Outgoing::Connect,
                };
                ask(cx, MqttRequest::Send(vec![connect]));
                // It needs no credit, so that a lost session is recorded also with full buffers.
                ask(cx, MqttRequest::ReadFirst);
            }
            SourceEvent::Credit { .. } if self.is_open() => {
                self.is_reading = true;
                ask(cx, MqttRequest::Read);
            }
            _ => {}
        }
        Ok(())
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        if cx.batch.must_wait_for_acks() {
            return Ok(Polled::Idle);
        }
        let polled = self.inbox.poll(cx, &mut self.backlog)?;
        self.read_spool(cx);
        Ok(polled)
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        let now = cx.now.mono;
        self.acknowledge(cx);
        self.drive_spool(cx);
        self.continue_commit(cx);
        match &mut self.phase {
            Phase::Open { ping_at, ping_every } => {
                if *ping_at <= now {
                    *ping_at = now + *ping_every;
                    self.in_flight.ping(&mut self.outgoing);
                    self.session.retry(&mut self.outgoing);
                }
                cx.request(Action::Wake(*ping_at));
                if self.session.awaits_retained() {
                    self.in_flight.probe_queue(&mut self.outgoing);
                }
                self.record_overflow_risk(cx);
                if self.overflow.expire(cx.now.wall) {
                    self.report(cx);
                }
            }
            Phase::Closing { until } if now < *until => cx.request(Action::Wake(*until)),
            Phase::Closing { .. } => self.finish_closing(cx),
            _ => {}
        }
        self.flush(cx);
        Ok(())
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, stop: Stop) {
        self.is_draining = stop == Stop::Drain;
        self.is_committing = false;
        if self.is_draining {
            cx.info(format!("until the source runs again, {}", self.plan.loss_of_unread()));
        }
        if !(self.is_draining && self.is_open()) {
            self.close(cx);
        }
    }

    /// Only a new connection makes the broker send the discarded messages again.
    fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        self.close(cx);
        self.backlog.rewind();
    }

    fn input(&self) -> Input {
        let has_waiting = self.backlog.has_waiting();
        let wants = self.is_open() && !self.is_reading && !has_waiting;
        Input {
            uses_credits: true,
            // The broker's own window limits what a crash repeats.
            ignores_window: true,
            has_local_backlog: self.backlog.is_next_spooled(),
            held: self.backlog.memory(),
            wanted: wants.then_some(READ_BYTES as u64),
            // The feed does not limit the appends of a source that reads, and a read for the spool
            // frees no memory for them.
            reading: (self.is_reading && !has_waiting).then_some(READ_BYTES as u64),
            ..Input::default()
        }
    }

    fn unsealed(&self) -> Unsealed {
        Unsealed { moves_position: self.backlog.has_unsealed(), ..Unsealed::default() }
    }

    fn sealed(&mut self, id: BatchId, _: u64) {
        self.backlog.seal(id);
    }

    fn acked(&mut self, below: BatchId) {
        self.backlog.handle_acked(below);
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.session.checkpoint()
    }

    fn follow_reset(&mut self, position: &ForgottenPosition) {
        self.session.follow_reset(position);
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, _: Durable) {
        if self.is_draining {
            self.is_committing = true;
            self.continue_commit(cx);
        } else {
            cx.request(Action::Committed(Ok(())));
        }
    }

    fn status(&self, now: Millis) -> SourceStatus {
        let position = match self.backlog.spooled_bytes() {
            0 => self.session.position(),
            bytes => format!("{}, {bytes} bytes spooled", self.session.position()),
        };
        let gaps = Some(self.session.gaps());
        let durable_position = position.clone();
        let is_behind = !self.is_open() || self.backlog.obstacle(now).is_some();
        let loss_meanwhile = is_behind.then(|| self.plan.loss_of_unread());
        SourceStatus { position, durable_position, gaps, loss_meanwhile, ..SourceStatus::default() }
    }
}

fn ask(cx: &mut SourceCtx<'_>, request: MqttRequest) {
    cx.request(Action::Worker(WorkerRequest::Mqtt(request)));
}
