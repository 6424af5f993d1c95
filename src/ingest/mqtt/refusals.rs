//! Puts the reason codes and reason strings of an MQTT broker into words.

use super::io::Incoming;
use crate::config::MqttProtocol;
use crate::status::reason::{BROKER_LOGIN_REFUSED, BROKER_PROTOCOL_REFUSED, BROKER_UNREACHABLE};

/// The most characters of a broker's own text that a message quotes.
const MAX_QUOTED_CHARS: usize = 200;

/// What a broker says when it refuses a request or ends the connection.
#[derive(Default)]
pub(super) struct BrokerReason {
    /// A reason code of MQTT 5, or a return code of a CONNACK of MQTT 3.1.1.
    pub code: u8,
    pub reason_string: Option<String>,
    pub server_reference: Option<String>,
}

impl BrokerReason {
    pub fn of_code(code: u8) -> BrokerReason {
        BrokerReason { code, ..BrokerReason::default() }
    }

    pub fn describe(&self) -> String {
        let quote = |text: &String| text.chars().take(MAX_QUOTED_CHARS).collect::<String>();
        let mut text = format!("{} (code 0x{:02x})", meaning(self.code), self.code);
        let said = self.reason_string.as_ref().map(quote);
        text.extend(said.map(|said| format!("; the broker says {said:?}")));
        let server = self.server_reference.as_ref().map(quote);
        text.extend(server.map(|server| format!("; it refers to the server {server:?}")));
        text
    }

    /// The event for a CONNACK with this reason, in answer to a CONNECT of `protocol`.
    pub fn refuses_connection(&self, protocol: MqttProtocol) -> Incoming {
        let detail = format!("the broker refuses the connection: {}", self.describe());
        match self.code {
            0x01 | 0x84 => {
                let (version, other) = match protocol {
                    MqttProtocol::V5 => ("5", MqttProtocol::V311.name()),
                    MqttProtocol::V311 => ("3.1.1", MqttProtocol::V5.name()),
                };
                let detail = format!(
                    "{detail}; it does not speak MQTT {version}, so try protocol = \"{other}\""
                );
                Incoming::Refused(BROKER_PROTOCOL_REFUSED, detail)
            }
            0x04 | 0x05 | 0x86 | 0x87 | 0x8a => Incoming::Refused(BROKER_LOGIN_REFUSED, detail),
            _ => Incoming::Refused(BROKER_UNREACHABLE, detail),
        }
    }

    /// The event for a DISCONNECT with this reason.
    pub fn ends_connection(&self) -> Incoming {
        let detail = format!("the broker has ended the connection: {}", self.describe());
        let reason = if self.code == 0x87 { BROKER_LOGIN_REFUSED } else { BROKER_UNREACHABLE };
        Incoming::Refused(reason, detail)
    }
}

/// The codes below 0x80 are those of MQTT 3.1.1. The others are in section 2.4 of MQTT 5.
fn meaning(code: u8) -> &'static str {
    match code {
        0x00 => "a normal disconnection",
        0x01 | 0x84 => "the protocol version is not supported",
        0x02 | 0x85 => "the client_id is not accepted",
        0x03 | 0x88 => "the server is unavailable",
        0x04 | 0x86 => "the user name or the password is wrong",
        0x05 | 0x87 => "the client is not authorized",
        0x80 => "an unspecified error",
        0x81 => "a packet is malformed",
        0x82 => "a protocol error",
        0x83 => "an error that is specific to this broker",
        0x89 => "the server is busy",
        0x8a => "the client is banned",
        0x8b => "the server is shutting down",
        0x8c => "the authentication method is not supported",
        0x8d => "the keep-alive time has passed",
        0x8e => "another client has connected with this client_id",
        0x8f => "the topic filter is not valid",
        0x90 => "the topic name is not valid",
        0x91 => "the packet id is in use",
        0x93 => "the broker's receive maximum is exceeded",
        0x94 => "a topic alias is not valid",
        0x95 => "a packet is too large",
        0x96 => "the message rate is too high",
        0x97 => "a quota is exceeded",
        0x98 => "an administrator has intervened",
        0x99 => "the format of a payload is not valid",
        0x9a => "retained messages are not supported",
        0x9b => "the QoS is not supported",
        0x9c => "the client should use another server for now",
        0x9d => "the server has moved",
        0x9e => "shared subscriptions are not supported",
        0x9f => "the rate of connections is too high",
        0xa0 => "the connection has lasted for the longest time allowed",
        0xa1 => "subscription identifiers are not supported",
        0xa2 => "wildcard subscriptions are not supported",
        _ => "a reason that MQTT does not define",
    }
}
