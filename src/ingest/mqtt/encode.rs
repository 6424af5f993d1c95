//! Encodes the packets that are sent to an MQTT broker, using the codecs of the client crates for
//! MQTT 3.1.1 and MQTT 5.

use bytes::{Bytes, BytesMut};
use rumqttc_v4 as v4;
use rumqttc_v5 as v5;

use super::io::{Ack, Outgoing};
use crate::config::{MqttPlan, MqttProtocol};

/// Appends the packet. It fails on a name that MQTT does not allow.
pub(crate) fn encode(plan: &MqttPlan, packet: Outgoing, out: &mut BytesMut) -> Result<(), String> {
    match plan.protocol {
        MqttProtocol::V311 => encode_v4(plan, packet, out).map_err(|error| error.to_string()),
        MqttProtocol::V5 => encode_v5(plan, packet, out).map_err(|error| error.to_string()),
    }
}

fn login(plan: &MqttPlan) -> (Option<String>, Option<Bytes>) {
    let password = plan.password.as_ref().map(|it| it.expose().as_bytes().to_vec());
    (plan.username.clone(), password.map(crate::secret::wiped))
}

fn encode_v4(plan: &MqttPlan, packet: Outgoing, out: &mut BytesMut) -> Result<(), v4::Error> {
    let clean_session = plan.clean_start && !matches!(packet, Outgoing::ConnectKeepingSession);
    let mut write = |packet: v4::Packet| packet.write(out, usize::MAX).map(drop);
    match packet {
        Outgoing::Connect | Outgoing::ConnectKeepingSession => {
            write(v4::Packet::Connect(v4::Connect {
                keep_alive: plan.keep_alive,
                client_id: plan.client_id.clone(),
                clean_session,
                last_will: None,
                auth: match login(plan) {
                    (Some(username), Some(password)) => {
                        v4::ConnectAuth::UsernamePassword { username, password }
                    }
                    (Some(username), None) => v4::ConnectAuth::Username { username },
                    (None, _) => v4::ConnectAuth::None,
                },
            }))
        }
        Outgoing::Subscribe(pkid, index) => {
            let it = &plan.subscriptions[index];
            let subscribe = v4::Subscribe::new(it.filter.text(), v4::qos(it.qos)?);
            write(v4::Packet::Subscribe(v4::Subscribe { pkid, ..subscribe }))
        }
        Outgoing::Unsubscribe(pkid, filter) => {
            write(v4::Packet::Unsubscribe(v4::Unsubscribe { pkid, topics: vec![filter] }))
        }
        Outgoing::Acks(acks) => acks.into_iter().try_for_each(|Ack { id, qos }| match qos {
            1 => write(v4::Packet::PubAck(v4::PubAck::new(id))),
            _ => write(v4::Packet::PubRec(v4::PubRec::new(id))),
        }),
        Outgoing::PubComp(id) => write(v4::Packet::PubComp(v4::PubComp::new(id))),
        Outgoing::Ping => write(v4::Packet::PingReq),
        Outgoing::Disconnect => write(v4::Packet::Disconnect),
    }
}

fn encode_v5(plan: &MqttPlan, packet: Outgoing, out: &mut BytesMut) -> Result<(), v5::Error> {
    let mut write = |packet: v5::Packet| packet.write(out, None).map(drop);
    match packet {
        Outgoing::Connect => write(connect_v5(plan)),
        Outgoing::ConnectKeepingSession => write(connect_v5(&plan.keeping_session())),
        Outgoing::Subscribe(pkid, index) => {
            let it = &plan.subscriptions[index];
            let mut filter = v5::SubscribeFilter::new(it.filter.text(), v5::qos(it.qos)?);
            filter.retain_forward_rule = match plan.skips_retained {
                true => v5::RetainForwardRule::Never,
                false => v5::RetainForwardRule::OnNewSubscribe,
            };
            let filters = vec![filter];
            write(v5::Packet::Subscribe(v5::Subscribe { pkid, filters, properties: None }))
        }
        Outgoing::Unsubscribe(pkid, filter) => {
            let filters = vec![filter];
            write(v5::Packet::Unsubscribe(v5::Unsubscribe { pkid, filters, properties: None }))
        }
        Outgoing::Acks(acks) => acks.into_iter().try_for_each(|Ack { id, qos }| match qos {
            1 => write(v5::Packet::PubAck(v5::PubAck::new(id, None))),
            _ => write(v5::Packet::PubRec(v5::PubRec::new(id, None))),
        }),
        Outgoing::PubComp(id) => write(v5::Packet::PubComp(v5::PubComp::new(id, None))),
        Outgoing::Ping => write(v5::Packet::PingReq),
        Outgoing::Disconnect => {
            let reason = v5::DisconnectReasonCode::NormalDisconnection;
            write(v5::Packet::Disconnect(v5::Disconnect::new(reason)))
        }
    }
}

/// No Maximum Packet Size is announced, because a broker discards what exceeds it without a word.
fn connect_v5(plan: &MqttPlan) -> v5::Packet {
    let properties = v5::ConnectProperties {
        session_expiry_interval: Some(plan.session_expiry),
        receive_maximum: Some(plan.receive_maximum),
        ..v5::ConnectProperties::new()
    };
    let connect = v5::Connect {
        keep_alive: plan.keep_alive,
        client_id: plan.client_id.clone(),
        clean_start: plan.clean_start,
        properties: Some(properties),
    };
    let auth = match login(plan) {
        (Some(username), Some(password)) => {
            v5::ConnectAuth::UsernamePassword { username, password }
        }
        (Some(username), None) => v5::ConnectAuth::Username { username },
        (None, _) => v5::ConnectAuth::None,
    };
    v5::Packet::Connect(connect, None, auth)
}
