//! Turns the messages of an MQTT source into entries of its [`Backlog`], and appends those to
//! batches. A message takes the same way whether or not it passes through the spool.
//!
//! MQTT requires acknowledgements in the order of arrival, so a message that is skipped keeps its
//! place in that order: it is acknowledged with the batch that it would have joined.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use super::backlog::{Backlog, Chunk};
use super::headers::{KIND_BOOL, KIND_RAW, KIND_STRING, KIND_UINT8, encode_in_pieces};
use super::io::{Ack, Defect, Publish};
use crate::config::{MqttPlan, MqttProtocol};
use crate::fanout::admission::Disposition;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::writer::{MessageOrigin, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::{Polled, SourceError};
use crate::statefile::spool::{Content, ENTRY_OVERHEAD, Entry};
use crate::status::outcomes::MessageOutcome;
use crate::status::reason;

/// The bytes of a topic that a log line shows.
const SHOWN_BYTES: usize = 200;

pub(super) struct Inbox {
    plan: Arc<MqttPlan>,
    /// The route of each subscription with a destination, by its position in the plan.
    routes: Vec<(usize, BoundRoute)>,
    /// The route of all other messages. Set at the first start.
    fallback: Option<BoundRoute>,
    /// MQTT gives a message no lasting identity, so ids count up from a random number.
    last_id: u128,
    skipped: u64,
}

impl Inbox {
    pub fn new(plan: Arc<MqttPlan>) -> Inbox {
        Inbox { plan, routes: Vec::new(), fallback: None, last_id: 0, skipped: 0 }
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

    /// Adds the messages of one read to the backlog.
    pub fn receive(&mut self, cx: &SourceCtx<'_>, arrived: &[Publish], backlog: &mut Backlog) {
        if arrived.is_empty() {
            return;
        }
        let size = |it: &Publish| {
            ENTRY_OVERHEAD + it.topic.len() + it.property_headers.len() + it.payload.len()
        };
        let mut entries: Vec<u8> = Vec::with_capacity(arrived.iter().map(size).sum());
        let mut acks = VecDeque::with_capacity(arrived.len());
        let mut is_spoolable = true;
        let start = backlog.end();
        let arrived_at = cx.now.wall;
        for publish in arrived {
            if !publish.is_unwanted {
                self.next_entry(publish, arrived_at.0).encode(&mut entries);
                is_spoolable &= publish.defect.is_none() || !self.holds_unread(cx, publish.qos);
            }
            if publish.id != 0 {
                let ack = Ack { id: publish.id, qos: publish.qos };
                acks.push_back((start + entries.len() as u64, ack));
            }
        }
        backlog.push(Chunk { start, entries: entries.into(), arrived_at, acks, is_spoolable });
    }

    fn next_entry<'a>(&mut self, publish: &'a Publish, arrived_at: u64) -> Entry<'a> {
        self.last_id += 1;
        Entry {
            id: self.last_id,
            arrived_at,
            qos: publish.qos,
            is_duplicate: publish.is_duplicate,
            is_retained: publish.is_retained,
            is_mqtt_5: self.plan.protocol == MqttProtocol::V5,
            topic: &publish.topic,
            property_headers: &publish.property_headers,
            content: match publish.defect.as_deref() {
                None => Content::Payload(&publish.payload),
                Some(Defect::TooLarge(size)) => Content::TooLarge(*size as u64),
                Some(Defect::Malformed(why)) => Content::Malformed(why),
            },
        }
    }

    /// Whether a message whose payload was not read must stay at the broker. A dead letter would
    /// lack the payload, so only the policy `"drop"` lets the source acknowledge such a message.
    /// The broker does not keep it anyway at QoS 0 and under `clean_start`.
    fn holds_unread(&self, cx: &SourceCtx<'_>, qos: u8) -> bool {
        qos > 0 && !self.plan.clean_start && !cx.batch.drops_unreadable()
    }

    /// A broker sends only so many messages without an acknowledgement, so no batch lingers.
    /// Batches that queue up behind a send are merged into the next one.
    pub fn poll(
        &mut self,
        cx: &mut SourceCtx<'_>,
        backlog: &mut Backlog,
    ) -> Result<Polled, SourceError> {
        let entries = backlog.next_entries();
        if entries.is_empty() {
            return Ok(if backlog.has_unsealed() { Polled::Seal } else { Polled::Idle });
        }
        let mut rest = &entries[..];
        while !rest.is_empty() {
            let (entry, size) = Entry::decode(rest).expect("the backlog has only intact entries");
            self.append(cx, Received(&entry), backlog.is_next_spooled())?;
            backlog.take(size);
            rest = &rest[size..];
            if cx.batch.should_yield() {
                break;
            }
        }
        Ok(if backlog.has_waiting() { Polled::More } else { Polled::Seal })
    }

    fn append(
        &mut self,
        cx: &mut SourceCtx<'_>,
        message: Received<'_>,
        is_spooled: bool,
    ) -> Result<(), SourceError> {
        let entry = message.0;
        let matches = |at: usize| self.plan.subscriptions[at].matches(entry.topic);
        let own = self.routes.iter().find(|(at, _)| matches(*at)).map(|(_, route)| route);
        let route = own.or(self.fallback.as_ref()).expect("a source is polled after its start");
        let (reason, code, seen) = match entry.content {
            Content::Payload([]) => {
                (None, "empty_payload", "is skipped, as Iggy's clients allow none".to_owned())
            }
            Content::Payload(_) => {
                let Ok(()) = cx.batch.append(route, message);
                return Ok(());
            }
            Content::TooLarge(size) => {
                let limit = self.plan.max_packet_bytes;
                let seen = format!("has {size} bytes, and max_packet_bytes is {limit}");
                (Some(reason::PACKET_TOO_LARGE), "too_large", seen)
            }
            Content::Malformed(why) => {
                (Some(reason::PACKET_MALFORMED), "malformed", format!("cannot be decoded: {why}"))
            }
        };
        let seen = format!("{code}: {} {seen}", message.describe());
        if let Some(reason) = reason {
            if cx.batch.drop_unread_by_rule(route, message) {
                return Ok(());
            }
            // A spooled message was acknowledged under the policy of its time.
            if !is_spooled && self.holds_unread(cx, entry.qos) {
                return Err(SourceError::BadMessage(reason, seen));
            }
        }
        let is_counted_by_admission = match entry.content {
            Content::TooLarge(size) => {
                cx.batch.refuse_oversized_unrouted(route, message, size as usize)
                    != Disposition::Keep
            }
            _ => false,
        };
        if !is_counted_by_admission {
            cx.record((MessageOutcome::Dropped, code), 1, &seen);
        }
        self.skipped += 1;
        if self.skipped <= 16 || self.skipped.is_power_of_two() {
            cx.warn(format!("{seen} (message {} skipped since the start)", self.skipped));
        }
        cx.request(Action::CountError(seen));
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Received<'a>(&'a Entry<'a>);

impl Columns for Received<'_> {
    /// The MQTT topic is the partition key.
    fn text(&self, _: usize) -> Option<&[u8]> {
        Some(self.0.topic)
    }
}

impl SourceMessage for Received<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.0.id, self.0.arrived_at)
    }

    fn payload(&self) -> Option<&[u8]> {
        match self.0.content {
            Content::Payload(payload) => Some(payload),
            Content::TooLarge(_) | Content::Malformed(_) => Some(&[]),
        }
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        if let Content::Payload(payload) = self.0.content {
            out.extend_from_slice(payload);
        }
        Ok(())
    }

    /// The headers of Iggy's MQTT source, in its order, and then those of the properties.
    fn write_headers(&mut self, out: &mut Vec<u8>) {
        let Entry { topic, qos, is_duplicate, is_retained, is_mqtt_5, content, .. } = *self.0;
        let protocol = if is_mqtt_5 { MqttProtocol::V5 } else { MqttProtocol::V311 };
        encode_typed(out, "mqtt.dup", KIND_BOOL, &[u8::from(is_duplicate)]);
        encode_header(out, "mqtt.protocol", protocol.name());
        encode_typed(out, "mqtt.qos", KIND_UINT8, &[qos]);
        encode_typed(out, "mqtt.retain", KIND_BOOL, &[u8::from(is_retained)]);
        let is_text = matches!(content, Content::Payload(_)) || str::from_utf8(topic).is_ok();
        encode_in_pieces(out, "mqtt.topic", if is_text { KIND_STRING } else { KIND_RAW }, topic);
        out.extend_from_slice(self.0.property_headers);
    }

    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::Topic { stream: "", topic: self.0.topic }
    }

    fn describe(&self) -> String {
        let topic = self.0.topic;
        let shown = String::from_utf8_lossy(&topic[..topic.len().min(SHOWN_BYTES)]);
        format!("a message on the MQTT topic {shown:?}")
    }
}
