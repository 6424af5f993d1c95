//! Holds the messages of an MQTT source from their arrival until they can be acknowledged to the
//! broker.
//!
//! MQTT requires acknowledgements in the order of arrival, so they are released for one whole batch
//! at a time, oldest batch first. A message that is skipped keeps its place in that order: it is
//! acknowledged with the batch that it would have joined. A message that is held therefore keeps
//! all later ones at the broker, too.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use super::headers::{KIND_BOOL, KIND_RAW, KIND_STRING, KIND_UINT8, encode_in_pieces};
use super::io::{Ack, Defect, Publish};
use crate::config::{MqttPlan, MqttProtocol};
use crate::fanout::admission::Disposition;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::writer::{MessageOrigin, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::{BatchId, Polled, SourceError};
use crate::status::outcomes::MessageOutcome;
use crate::status::reason;
use crate::time::UnixMicros;

/// The bytes of a topic that a log line shows.
const SHOWN_BYTES: usize = 200;

pub(super) struct Inbox {
    plan: Arc<MqttPlan>,
    /// The route of each subscription with a destination, by its position in the plan.
    routes: Vec<(usize, BoundRoute)>,
    /// The route of all other messages. Set at the first start.
    fallback: Option<BoundRoute>,
    /// Messages that are in no batch yet.
    waiting: VecDeque<Publish>,
    waiting_bytes: usize,
    arrived_at: UnixMicros,
    /// The acknowledgements of the batch under construction, and of the sealed ones.
    open: Vec<Ack>,
    sealed: VecDeque<(BatchId, UnixMicros, Vec<Ack>)>,
    sealed_bytes: usize,
    /// MQTT gives a message no lasting identity, so ids count up from a random number.
    last_id: u128,
    skipped: u64,
}

impl Inbox {
    pub fn new(plan: Arc<MqttPlan>) -> Inbox {
        Inbox {
            plan,
            routes: Vec::new(),
            fallback: None,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            arrived_at: UnixMicros(0),
            open: Vec::new(),
            sealed: VecDeque::new(),
            sealed_bytes: 0,
            last_id: 0,
            skipped: 0,
        }
    }

    pub fn start(&mut self, cx: &mut SourceCtx<'_>) {
        let all = self.plan.subscriptions.iter().enumerate();
        let bound = all.filter_map(|(at, it)| {
            Some((at, cx.batch.bind_to_named_destination(it.to.as_ref()?, None)))
        });
        self.routes = bound.collect();
        self.fallback = Some(cx.batch.bind_tableless_route());
        // Iggy replaces the id 0, which this range never reaches.
        self.last_id = cx.rng.u128(..u128::MAX - u128::from(u64::MAX));
    }

    pub fn push(&mut self, now: UnixMicros, publish: Publish) {
        self.waiting_bytes += size_of::<Publish>() + publish.topic.len() + publish.payload.len();
        self.waiting_bytes += publish.property_headers.len();
        self.waiting.push_back(publish);
        self.arrived_at = now;
    }

    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn bytes(&self) -> u64 {
        (self.waiting_bytes + self.sealed_bytes) as u64
    }

    /// A broker sends only so many messages without an acknowledgement, so no batch lingers.
    /// Batches that queue up behind a send are merged into the next one.
    pub fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        if self.waiting.is_empty() || cx.batch.must_wait_for_acks() {
            return Ok(Polled::Idle);
        }
        while let Some(publish) = self.waiting.pop_front() {
            self.append(cx, &publish)?;
            if publish.id != 0 {
                self.open.push(Ack { id: publish.id, qos: publish.qos });
            }
            if cx.batch.should_yield() && self.has_waiting() {
                return Ok(Polled::More);
            }
        }
        self.waiting_bytes = 0;
        Ok(Polled::Seal)
    }

    fn append(&mut self, cx: &mut SourceCtx<'_>, publish: &Publish) -> Result<(), SourceError> {
        let plan = &*self.plan;
        if publish.is_unwanted {
            return Ok(());
        }
        let matches = |at: usize| plan.subscriptions[at].matches(&publish.topic);
        let own = self.routes.iter().find(|(at, _)| matches(*at)).map(|(_, route)| route);
        let route = own.or(self.fallback.as_ref()).expect("a source is polled after its start");
        self.last_id += 1;
        let identity = (self.last_id, self.arrived_at.0);
        let message = Received { publish, protocol: plan.protocol, identity };
        let skipped = match publish.defect.as_deref() {
            None if publish.payload.is_empty() => {
                let name = message.describe();
                let seen =
                    format!("empty_payload: {name} is skipped, as Iggy's clients allow none");
                cx.record((MessageOutcome::Dropped, "empty_payload"), 1, &seen);
                seen
            }
            None => {
                let Ok(()) = cx.batch.append(route, message);
                return Ok(());
            }
            Some(defect) => {
                if cx.batch.drop_unread_by_rule(route, message) {
                    return Ok(());
                }
                skip_or_hold(cx, route, message, defect, plan)?
            }
        };
        self.skipped += 1;
        if self.skipped <= 16 || self.skipped.is_power_of_two() {
            cx.warn(format!("{skipped} (message {} skipped since the start)", self.skipped));
        }
        cx.request(Action::CountError(skipped));
        Ok(())
    }

    /// Whether the batch under construction owes an acknowledgement.
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether any batch does.
    pub fn owes_acks(&self) -> bool {
        self.has_open() || !self.sealed.is_empty()
    }

    pub fn seal(&mut self, id: BatchId) {
        if self.has_open() {
            self.sealed_bytes += booked(&self.open);
            self.sealed.push_back((id, self.arrived_at, std::mem::take(&mut self.open)));
        }
    }

    /// The acknowledgements of the oldest batch if it is `below`, and when its messages arrived.
    pub fn pop_due(&mut self, below: BatchId) -> Option<(UnixMicros, Vec<Ack>)> {
        let (_, arrived_at, acks) = self.sealed.pop_front_if(|(id, ..)| *id < below)?;
        self.sealed_bytes -= booked(&acks);
        Some((arrived_at, acks))
    }

    /// The connection has ended, and its packet ids with it. Its messages are still delivered,
    /// because the broker repeats none of QoS 0 or of a session that it has lost.
    pub fn forget_acks(&mut self) {
        self.waiting.iter_mut().for_each(|publish| publish.id = 0);
        (self.open, self.sealed, self.sealed_bytes) = Default::default();
    }

    pub fn discard_waiting(&mut self) {
        (self.waiting, self.waiting_bytes) = Default::default();
    }
}

/// Handles a message whose payload was not read, and returns the words for the log if it is
/// skipped. A dead letter would lack the payload, so only the policy `"drop"` lets the source
/// acknowledge such a message. A stop cannot save a message that the broker does not keep, which is
/// the case at QoS 0 and under `clean_start`.
#[cold]
fn skip_or_hold(
    cx: &mut SourceCtx<'_>,
    route: &BoundRoute,
    message: Received<'_>,
    defect: &Defect,
    plan: &MqttPlan,
) -> Result<String, SourceError> {
    let max_packet_bytes = plan.max_packet_bytes;
    let name = message.describe();
    let (reason, code, seen) = match defect {
        Defect::TooLarge(size) => {
            let seen = format!("has {size} bytes, and max_packet_bytes is {max_packet_bytes}");
            (reason::PACKET_TOO_LARGE, "too_large", seen)
        }
        Defect::Malformed(why) => {
            (reason::PACKET_MALFORMED, "malformed", format!("cannot be decoded: {why}"))
        }
    };
    let seen = format!("{code}: {name} {seen}");
    let is_kept_by_broker = message.publish.qos > 0 && !plan.clean_start;
    if is_kept_by_broker && !cx.batch.drops_unreadable() {
        return Err(SourceError::BadMessage(reason, seen));
    }
    let is_counted_by_admission = match defect {
        Defect::TooLarge(size) => {
            cx.batch.refuse_oversized_unrouted(route, message, *size) != Disposition::Keep
        }
        Defect::Malformed(_) => false,
    };
    if !is_counted_by_admission {
        cx.record((MessageOutcome::Dropped, code), 1, &seen);
    }
    Ok(seen)
}

/// The memory that a sealed batch takes for its acknowledgements, which a vector may double.
fn booked(acks: &[Ack]) -> usize {
    64 + 2 * size_of_val(acks)
}

#[derive(Clone, Copy)]
struct Received<'a> {
    publish: &'a Publish,
    protocol: MqttProtocol,
    identity: (u128, u64),
}

impl Columns for Received<'_> {
    /// The MQTT topic is the partition key.
    fn text(&self, _: usize) -> Option<&[u8]> {
        Some(&self.publish.topic[..])
    }
}

impl SourceMessage for Received<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        self.identity
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(&self.publish.payload)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(&self.publish.payload);
        Ok(())
    }

    /// The headers of Iggy's MQTT source, in its order, and then those of the properties.
    fn write_headers(&mut self, out: &mut Vec<u8>) {
        let Publish { topic, qos, is_duplicate, is_retained, defect, .. } = self.publish;
        encode_typed(out, "mqtt.dup", KIND_BOOL, &[u8::from(*is_duplicate)]);
        encode_header(out, "mqtt.protocol", self.protocol.name());
        encode_typed(out, "mqtt.qos", KIND_UINT8, &[*qos]);
        encode_typed(out, "mqtt.retain", KIND_BOOL, &[u8::from(*is_retained)]);
        let is_text = defect.is_none() || str::from_utf8(topic).is_ok();
        encode_in_pieces(out, "mqtt.topic", if is_text { KIND_STRING } else { KIND_RAW }, topic);
        out.extend_from_slice(&self.publish.property_headers);
    }

    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::Topic { stream: "", topic: &self.publish.topic }
    }

    fn describe(&self) -> String {
        let topic = &self.publish.topic;
        let shown = String::from_utf8_lossy(&topic[..topic.len().min(SHOWN_BYTES)]);
        format!("a message on the MQTT topic {shown:?}")
    }
}
