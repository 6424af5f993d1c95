//! Logs in to the broker of an MQTT source, and looks for a session that the source would refuse.

use crate::batch::FeedId;
use crate::config::{MqttPlan, RoutedPlan};
use crate::control::saved::routed_start;
use crate::ingest::mqtt::{foreign_session_refusal, owns_session};
use crate::ops::finding::{Class, Finding};
use crate::statefile::StateFiles;
use crate::status::reason::FOREIGN_SESSION;
use crate::workers::mqtt::{ProbeFailure, probe};

/// What is wrong with the login or the session of the source `routed`, whose settings are `plan`.
pub(super) fn finding(
    routed: &RoutedPlan,
    plan: &MqttPlan,
    files: &StateFiles,
    running: bool,
) -> Option<Finding> {
    let subject = format!("sources.{}", routed.delivery.key);
    let is_owner = starts_as_owner(routed, plan, files);
    let login = if is_owner == Some(true) { plan.clone() } else { plan.keeping_session() };
    if running || is_owner != Some(false) {
        return login_finding(subject, &login, running);
    }
    // Only a login with the source's own id shows whether the broker has a session for it.
    match probe(&login) {
        Ok(false) => None,
        Ok(true) => {
            let (detail, advice) = foreign_session_refusal(plan);
            let seen = format!("{}: {detail}", FOREIGN_SESSION.code);
            let expected = "a session that belongs to this source";
            Some(Finding::new(Class::Risk, subject, seen, expected, advice))
        }
        Err(failure) => Some(failed_login(subject, plan, &failure)),
    }
}

/// Whether the source would use a session that the broker has already. `None` if its state prevents
/// the start, which the offline check reports.
fn starts_as_owner(routed: &RoutedPlan, plan: &MqttPlan, files: &StateFiles) -> Option<bool> {
    let saved = routed_start(routed, files).ok()?;
    let (mut feed, _) = saved.open(FeedId(0), routed, false).ok()?;
    Some(owns_session(plan, &feed.source.checkpoint()))
}

fn login_finding(subject: String, plan: &MqttPlan, running: bool) -> Option<Finding> {
    // The source's own id would disconnect a running daemon, so it is tried only if the broker
    // refuses another and no daemon runs. A clean start would erase the source's session at a
    // broker that derives the id from the user or the certificate.
    let client_id = format!("{}-check", plan.client_id);
    let mut failure = probe(&MqttPlan { client_id: client_id.clone(), ..plan.clone() }).err()?;
    if failure.may_be_client_id && !running {
        failure = probe(plan).err()?;
    }
    let finding = failed_login(subject, plan, &failure);
    if !(failure.may_be_client_id && running) {
        return Some(finding);
    }
    Some(Finding {
        class: Class::Note,
        seen: format!("the login as the client {client_id:?} fails with {}", finding.seen),
        advice: "if the login is bound to the source's client_id, this is no fault; that id was \
                 not tried, because it would disconnect the running daemon, so see the source's \
                 status"
            .into(),
        ..finding
    })
}

fn failed_login(subject: String, plan: &MqttPlan, failure: &ProbeFailure) -> Finding {
    let seen = format!("{}: {}", failure.reason.code, failure.detail);
    let expected = format!("a broker that accepts the client {:?}", plan.client_id);
    let advice = "start the broker, or correct broker_url, protocol, tls or the login";
    Finding::new(Class::Peer, subject, seen, expected, advice)
}
