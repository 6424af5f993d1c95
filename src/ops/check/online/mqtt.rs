//! Logs in to the broker of an MQTT source.

use crate::config::{DeliveryPlan, MqttPlan};
use crate::ops::finding::{Class, Finding};
use crate::workers::mqtt::probe;

pub(super) fn finding(delivery: &DeliveryPlan, plan: &MqttPlan) -> Option<Finding> {
    // The source's own id would disconnect a running daemon, and take its messages. A clean start
    // would erase its session at a broker that derives the id from the user or the certificate.
    let client_id = format!("{}-check", plan.client_id);
    let plan = MqttPlan { client_id, ..plan.clone() };
    let (reason, detail) = probe(&plan).err()?;
    Some(Finding {
        class: Class::Peer,
        subject: format!("sources.{}", delivery.key),
        seen: format!("{}: {detail}", reason.code),
        expected: format!("a broker that accepts the client {:?}", plan.client_id),
        advice: "start the broker, or correct broker_url, protocol, tls or the login".to_owned(),
    })
}
