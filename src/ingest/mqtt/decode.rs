//! Decodes the bytes from an MQTT broker into packets, using the codecs of the client crates for
//! MQTT 3.1.1 and MQTT 5.
//!
//! This module finds the packet boundaries itself. It can therefore still read the topic and the
//! packet id of a PUBLISH that is too large or malformed, skip that packet, and keep the
//! connection. The buffer holds at most one packet of `max_packet_bytes` and the data of one read.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, Bytes, BytesMut};
use rumqttc_v4 as v4;
use rumqttc_v5 as v5;
use serde::Serialize;
use twox_hash::XxHash3_64;

use super::headers;
use super::io::{Accepted, Defect, Incoming, Publish, READ_BYTES};
use super::refusals::BrokerReason;
use crate::config::{MqttPlan, MqttProtocol};

/// The limit of every packet but PUBLISH.
const MAX_CONTROL_BYTES: usize = 128 << 10;
const CONNACK: u8 = 2;
const PUBLISH: u8 = 3;
const DISCONNECT: u8 = 14;

/// The fixed header of a packet.
#[derive(Clone, Copy)]
struct Header {
    first: u8,
    /// The size of the header.
    len: usize,
    /// The size of what follows it.
    remaining: usize,
}

impl Header {
    fn parse(bytes: &[u8]) -> Result<Option<Header>, String> {
        let mut remaining = 0;
        for (at, byte) in bytes.iter().skip(1).take(4).enumerate() {
            remaining |= usize::from(byte & 0x7f) << (7 * at);
            if byte & 0x80 == 0 {
                return Ok(Some(Header { first: bytes[0], len: at + 2, remaining }));
            }
        }
        if bytes.len() > 4 { Err("a length of more than four bytes".into()) } else { Ok(None) }
    }

    fn size(self) -> usize {
        self.len + self.remaining
    }

    /// A PUBLISH with the flags of this header.
    fn publish(self, topic: Bytes, id: u16, payload: Bytes) -> Publish {
        let is_duplicate = self.first & 8 != 0;
        let is_retained = self.first & 1 != 0;
        let qos = (self.first >> 1) & 3;
        let digest = XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(&topic), &payload);
        Publish { topic, payload, id, qos, is_duplicate, is_retained, digest, ..Publish::default() }
    }

    /// The topic and the id at the start of `packet`. `None` if they are not there yet.
    fn defective(self, packet: &[u8], defect: Defect) -> Result<Option<Publish>, String> {
        let body = &packet[self.len..packet.len().min(self.size())];
        let number = |at: usize| Some(u16::from_be_bytes(*body.get(at..)?.first_chunk::<2>()?));
        let head = number(0).and_then(|len| {
            let end = 2 + usize::from(len);
            let id = if self.first & 6 == 0 { 0 } else { number(end)? };
            Some(self.publish(Bytes::copy_from_slice(body.get(2..end)?), id, Bytes::new()))
        });
        match head {
            Some(head) if head.qos == 0 || (head.qos < 3 && head.id != 0) => {
                Ok(Some(Publish { defect: Some(Box::new(defect)), ..head }))
            }
            None if body.len() < self.remaining => Ok(None),
            _ => Err("a PUBLISH without a topic, a valid QoS or a packet id".into()),
        }
    }
}

/// The packets of one connection.
pub(crate) struct Decoder {
    protocol: MqttProtocol,
    max_packet_bytes: usize,
    include_metadata: bool,
    property_headers: bool,
    buffer: BytesMut,
    /// The bytes that the packet in the buffer lacks.
    missing: usize,
    /// The bytes of an oversized packet that have yet to be discarded.
    skipping: usize,
}

impl Decoder {
    pub fn new(plan: &MqttPlan) -> Decoder {
        Decoder {
            protocol: plan.protocol,
            max_packet_bytes: plan.max_packet_bytes,
            include_metadata: plan.include_metadata,
            property_headers: plan.property_headers,
            buffer: BytesMut::new(),
            missing: 0,
            skipping: 0,
        }
    }

    /// Where input is appended. It has room for one read.
    pub fn buffer(&mut self) -> &mut BytesMut {
        self.buffer.reserve(std::mem::take(&mut self.missing) + READ_BYTES);
        &mut self.buffer
    }

    /// The next packet, if it has arrived. After an error the connection is unusable.
    pub fn decode(&mut self) -> Result<Option<Incoming>, String> {
        let skipped = self.skipping.min(self.buffer.len());
        self.buffer.advance(skipped);
        self.skipping -= skipped;
        let Some(header) = Header::parse(&self.buffer)? else { return Ok(None) };
        let size = header.size();
        let is_publish = header.first >> 4 == PUBLISH;
        if is_publish && size > self.max_packet_bytes {
            let head = header.defective(&self.buffer, Defect::TooLarge(size))?;
            self.skipping = if head.is_some() { size } else { 0 };
            return Ok(head.map(Incoming::Publish));
        }
        if !is_publish && size > MAX_CONTROL_BYTES {
            return Err(format!("a control packet of {size} bytes"));
        }
        if self.buffer.len() < size {
            self.missing = size - self.buffer.len();
            return Ok(None);
        }
        let mut packet = self.buffer.split_to(size);
        if size > READ_BYTES {
            // The large allocation then ends with its packet.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        if !is_publish {
            return self.control(header, &mut packet).map(Some);
        }
        let packet = packet.freeze();
        match self.publish(header, packet.clone()) {
            Ok(publish) => Ok(Some(Incoming::Publish(publish))),
            Err(why) => {
                Ok(header.defective(&packet, Defect::Malformed(why))?.map(Incoming::Publish))
            }
        }
    }

    /// Decodes any packet but PUBLISH. The code of a refusal is read from the bytes, because a
    /// broker that does not speak the client's version of MQTT refuses it in its own version.
    fn control(&self, header: Header, packet: &mut BytesMut) -> Result<Incoming, String> {
        let kind = header.first >> 4;
        let body = &packet[header.len..];
        match (kind, body, self.protocol) {
            (CONNACK, &[_, code @ 1..=u8::MAX, ..], protocol) => {
                Ok(reason_v5(code, packet).refuses_connection(protocol))
            }
            (DISCONNECT, _, MqttProtocol::V5) => {
                Ok(reason_v5(body.first().copied().unwrap_or(0), packet).ends_connection())
            }
            (_, _, MqttProtocol::V311) => control_v4(kind, packet),
            (_, _, MqttProtocol::V5) => control_v5(kind, packet),
        }
    }

    fn publish(&self, header: Header, packet: Bytes) -> Result<Publish, String> {
        let Header { first, len, remaining } = header;
        if self.protocol == MqttProtocol::V311 {
            let it = v4::Publish::read(v4::FixedHeader::new(first, len - 1, remaining), packet);
            return it.map(|it| header.publish(it.topic, it.pkid, it.payload)).map_err(text);
        }
        let it = v5::Publish::read(v5::FixedHeader::new(first, len - 1, remaining), packet);
        let decoded = it.map_err(text_v5)?;
        let mut publish =
            header.publish(decoded.topic.clone(), decoded.pkid, decoded.payload.clone());
        if self.include_metadata {
            publish.payload = envelope(&decoded).map_err(text)?;
        }
        if let Some(properties) = decoded.properties.as_ref().filter(|_| self.property_headers) {
            publish.property_headers = headers::of_properties(properties);
        }
        Ok(publish)
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// The crate's own text for a violation would show the name of a variant.
fn text_v5(error: v5::mqttbytes::Error) -> String {
    match error {
        v5::mqttbytes::Error::ProtocolViolation(code) => {
            BrokerReason::of_code(code as u8).describe()
        }
        other => other.to_string(),
    }
}

fn unexpected(kind: u8) -> String {
    format!("a packet of type {kind}, which a subscriber does not expect")
}

/// The reason of a CONNACK or a DISCONNECT, with its texts if it is a valid packet of MQTT 5.
fn reason_v5(code: u8, packet: &mut BytesMut) -> BrokerReason {
    let texts = match v5::Packet::read(packet, None) {
        Ok(v5::Packet::ConnAck(connack)) => {
            connack.properties.map(|all| (all.reason_string, all.server_reference))
        }
        Ok(v5::Packet::Disconnect(disconnect)) => {
            disconnect.properties.map(|all| (all.reason_string, all.server_reference))
        }
        _ => None,
    };
    let (reason_string, server_reference) = texts.unwrap_or_default();
    BrokerReason { code, reason_string, server_reference }
}

fn control_v4(kind: u8, packet: &mut BytesMut) -> Result<Incoming, String> {
    Ok(match v4::Packet::read(packet, MAX_CONTROL_BYTES).map_err(text)? {
        v4::Packet::ConnAck(it) => {
            Incoming::Accepted(Accepted { has_session: it.session_present, ..Accepted::default() })
        }
        v4::Packet::SubAck(it) => match it.return_codes[..] {
            [v4::SubscribeReasonCode::Success(qos)] => Incoming::SubAck(it.pkid, Ok(qos as u8)),
            _ => Incoming::SubAck(it.pkid, Err("MQTT 3.1.1 gives no reason".into())),
        },
        v4::Packet::UnsubAck(it) => Incoming::UnsubAck(it.pkid, Ok(())),
        v4::Packet::PubRel(it) => Incoming::PubRel(it.pkid),
        v4::Packet::PingResp => Incoming::Pong,
        _ => return Err(unexpected(kind)),
    })
}

fn control_v5(kind: u8, packet: &mut BytesMut) -> Result<Incoming, String> {
    use v5::UnsubAckReason::{NoSubscriptionExisted, Success as Removed};
    // The source sends one filter at a time, and the answer ends with the code for that filter.
    let code = packet.last().copied().unwrap_or(0);
    let refusal =
        |reason_string| BrokerReason { code, reason_string, server_reference: None }.describe();
    Ok(match v5::Packet::read(packet, None).map_err(text_v5)? {
        v5::Packet::ConnAck(it) => Incoming::Accepted(Accepted {
            has_session: it.session_present,
            session_expiry: it.properties.as_ref().and_then(|it| it.session_expiry_interval),
            keep_alive: it.properties.as_ref().and_then(|it| it.server_keep_alive),
        }),
        v5::Packet::SubAck(it) => match &it.return_codes[..] {
            [v5::SubscribeReasonCode::Success(qos)] => Incoming::SubAck(it.pkid, Ok(*qos as u8)),
            [_] => Incoming::SubAck(
                it.pkid,
                Err(refusal(it.properties.and_then(|all| all.reason_string))),
            ),
            _ => return Err("a SUBACK for several filters".into()),
        },
        v5::Packet::UnsubAck(it) => match &it.reasons[..] {
            [Removed | NoSubscriptionExisted] => Incoming::UnsubAck(it.pkid, Ok(())),
            _ => Incoming::UnsubAck(
                it.pkid,
                Err(refusal(it.properties.and_then(|all| all.reason_string))),
            ),
        },
        v5::Packet::PubRel(it) => Incoming::PubRel(it.pkid),
        v5::Packet::PingResp => Incoming::Pong,
        _ => return Err(unexpected(kind)),
    })
}

/// The payload under `include_metadata`, with the fields of Iggy's MQTT source in their order.
#[derive(Serialize)]
struct Envelope<'a> {
    version: u8,
    topic: &'a str,
    properties: Option<Properties<'a>>,
    payload_base64: String,
}

#[derive(Serialize)]
struct Properties<'a> {
    payload_format_indicator: Option<u8>,
    message_expiry_interval: Option<u32>,
    topic_alias: Option<u16>,
    response_topic: Option<&'a str>,
    correlation_data_base64: Option<String>,
    user_properties: Vec<UserProperty<'a>>,
    subscription_identifiers: &'a [usize],
    content_type: Option<&'a str>,
}

#[derive(Serialize)]
struct UserProperty<'a> {
    key: &'a str,
    value: &'a str,
}

fn envelope(publish: &v5::Publish) -> serde_json::Result<Bytes> {
    let properties = publish.properties.as_ref().map(|it| Properties {
        payload_format_indicator: it.payload_format_indicator,
        message_expiry_interval: it.message_expiry_interval,
        topic_alias: it.topic_alias,
        response_topic: it.response_topic.as_deref(),
        correlation_data_base64: it.correlation_data.as_ref().map(|data| STANDARD.encode(data)),
        user_properties: (it.user_properties.iter())
            .map(|(key, value)| UserProperty { key, value })
            .collect(),
        subscription_identifiers: &it.subscription_identifiers,
        content_type: it.content_type.as_deref(),
    });
    let topic = String::from_utf8_lossy(&publish.topic);
    let payload_base64 = STANDARD.encode(&publish.payload);
    let envelope = Envelope { version: 1, topic: &topic, properties, payload_base64 };
    serde_json::to_vec(&envelope).map(Bytes::from)
}
