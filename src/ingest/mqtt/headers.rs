//! Encodes the topic and the MQTT 5 properties of a message as user headers of Iggy.
//!
//! Every name starts with `mqtt.`, and a publisher chooses only what follows `mqtt.user.`. A
//! publisher therefore cannot forge a header that Tidegate writes or reads.

use bytes::Bytes;
use rumqttc_v5::PublishProperties;

use crate::iggy_wire::build::{encode_typed, user_headers};

pub(super) const KIND_RAW: u8 = 1;
pub(super) const KIND_STRING: u8 = 2;
pub(super) const KIND_BOOL: u8 = 3;
pub(super) const KIND_UINT8: u8 = 9;
const KIND_UINT32: u8 = 11;
/// The limit of a header's value.
const MAX_VALUE_BYTES: usize = 255;
/// The most names of user properties that become headers.
const MAX_USER_PROPERTIES: usize = 64;
/// The most bytes of headers that the properties of one message become. Iggy allows 100,000.
const MAX_PROPERTY_BYTES: usize = 16 << 10;

/// Appends a header. A value that is too long for one is split over `key.0`, `key.1` and so on.
/// Returns false if Iggy does not allow the key or the value, which must not be empty.
pub(super) fn encode_in_pieces(out: &mut Vec<u8>, key: &str, kind: u8, value: &[u8]) -> bool {
    if value.len() <= MAX_VALUE_BYTES {
        return encode_typed(out, key, kind, value);
    }
    let mut pieces = value.chunks(MAX_VALUE_BYTES).enumerate();
    pieces.all(|(number, piece)| encode_typed(out, &format!("{key}.{number}"), KIND_RAW, piece))
}

/// The headers for the properties of a message. `mqtt.omitted_properties` counts those that are
/// empty or exceed a limit.
pub(super) fn of_properties(properties: &PublishProperties) -> Bytes {
    let mut headers = PropertyHeaders::default();
    if let Some(content_type) = &properties.content_type {
        headers.add("mqtt.content_type", KIND_STRING, content_type.as_bytes());
    }
    if let Some(topic) = &properties.response_topic {
        headers.add("mqtt.response_topic", KIND_STRING, topic.as_bytes());
    }
    if let Some(data) = &properties.correlation_data {
        headers.add("mqtt.correlation_data", KIND_RAW, data);
    }
    // A name may occur several times, but a header only once. The values are joined as in HTTP.
    let mut by_name: Vec<(&String, Vec<&str>)> = Vec::new();
    for (name, value) in &properties.user_properties {
        match by_name.iter().position(|(known, _)| *known == name) {
            Some(index) => by_name[index].1.push(value),
            None if by_name.len() < MAX_USER_PROPERTIES => by_name.push((name, vec![value])),
            None => headers.omitted += 1,
        }
    }
    for (name, values) in by_name {
        headers.add(&format!("mqtt.user.{name}"), KIND_STRING, values.join(", ").as_bytes());
    }
    let PropertyHeaders { mut encoded, omitted } = headers;
    if omitted > 0 {
        encode_typed(&mut encoded, "mqtt.omitted_properties", KIND_UINT32, &omitted.to_le_bytes());
    }
    encoded.into()
}

#[derive(Default)]
struct PropertyHeaders {
    encoded: Vec<u8>,
    omitted: u32,
}

impl PropertyHeaders {
    fn add(&mut self, key: &str, kind: u8, value: &[u8]) {
        let mut new = Vec::new();
        // The name of a piece, such as `mqtt.user.a.0`, may be that of another property.
        let is_taken = |key: &[u8]| user_headers(&self.encoded).any(|header| header.key == key);
        let fits = value.len() <= MAX_PROPERTY_BYTES
            && encode_in_pieces(&mut new, key, kind, value)
            && self.encoded.len() + new.len() <= MAX_PROPERTY_BYTES
            && !user_headers(&new).any(|header| is_taken(header.key));
        match fits {
            true => self.encoded.extend(new),
            false => self.omitted += 1,
        }
    }
}
