//! Checks a routed source against the replies of its database or upstream cluster, and of its
//! destination cluster. This module does no I/O.

use std::collections::BTreeSet;

use super::database::Database;
use super::inventory::{ClusterAnswers, Inventory, TopicLookup};
use super::validate::refused;
use crate::batch::TopicName;
use crate::config::{
    DeliveryPlan, OnMissingUpstream, RequireDurable, RoutedMirrorPlan, RoutedPlan,
};
use crate::fanout::ensure::{durability_problem, topic_options};
use crate::iggy_wire::TopicInfo;
use crate::ingest::pg_io::{PgConnError, TlsFault};
use crate::ingest::postgres::finding::{Finding as Found, Level};
use crate::ingest::postgres::service::ManagedService;
use crate::ops::finding::{Class, Finding};

/// All findings about one source. `running`: a daemon moves its position during the check.
/// `used` has the destinations that only its saved state names.
pub(super) fn findings(
    source: &RoutedPlan,
    used: &[TopicName],
    inventory: &Inventory,
    running: bool,
) -> Vec<Finding> {
    let plan = &*source.delivery;
    let mut findings = match source.postgres().zip(inventory.database(&plan.key)) {
        None => Vec::new(),
        Some((postgres, Database::Judged(found))) => {
            let daemon = running.then_some(postgres.application_name.as_str());
            found.iter().filter_map(|found| judged(plan, found, daemon)).collect()
        }
        Some((postgres, Database::Unusable(cause))) => {
            let mut finding = unusable(plan, cause);
            let service = ManagedService::of_host(postgres).filter(|_| source.capture().is_some());
            let steps = service.map(|it| format!("on {}, {}", it.name, it.connect));
            finding.advice.remedies.extend(steps.map(Into::into));
            vec![finding]
        }
        Some((postgres, Database::BrokenOff(why))) => vec![Finding {
            class: Class::Peer,
            subject: format!("sources.{}.connection", plan.key),
            seen: format!("{} accepted the login, then failed: {why}", postgres.redacted()),
            expected: "a reply to every query".to_owned(),
            advice: "check again; if the error persists, see the server's log and load".into(),
        }],
    };
    if let Some(answers) = inventory.reached(&plan.to.key) {
        let table = if source.postgres().is_some() { ".routing" } else { "" };
        let named = NamedDestinations { plan, answers, table };
        findings.extend(named.findings());
        findings.extend(used.iter().filter_map(|topic| {
            let TopicLookup::Found(info) = answers.topics.get(topic)? else { return None };
            named.durability(topic, info)
        }));
    }
    findings
}

/// `daemon` is the application name of the daemon, if one runs.
pub(super) fn judged(plan: &DeliveryPlan, found: &Found, daemon: Option<&str>) -> Option<Finding> {
    // The position of a running capture is read from its file, not from here.
    if daemon.is_some() && found.code == "slot_without_position" {
        return None;
    }
    let subject = format!("sources.{}: {}", plan.key, found.code);
    let is_own = |name| [' ', '('].iter().any(|it| found.found.ends_with(&format!("{it}{name})")));
    if found.code == "slot_active" && daemon.is_some_and(is_own) {
        return Some(Finding::note(subject, format!("{}, the running daemon", found.found)));
    }
    let class = match found.level {
        Level::Info => Class::Note,
        Level::Warning => Class::Warning,
        _ if found.is_risk() => Class::Risk,
        Level::Wait | Level::Refusal => Class::Other,
    };
    Some(Finding::new(class, subject, &found.found, &found.wanted, found.fix.for_check()))
}

fn unusable(plan: &DeliveryPlan, cause: &PgConnError) -> Finding {
    let (expected, advice) = match cause {
        PgConnError::Resolve { .. } => (
            "a name that this machine can resolve",
            "correct the host in connection, or the machine's name service",
        ),
        PgConnError::Login { error, .. } => ("a login that is accepted", error.advice()),
        PgConnError::Tls { fault, .. } => ("a TLS session as sslmode asks for it", tls(*fault)),
        PgConnError::Unsuitable { .. } => (
            "a server of the kind that target_session_attrs asks for",
            "name the primary in connection, or change target_session_attrs",
        ),
        PgConnError::Protocol(_) => (
            "a server that speaks the Postgres protocol",
            "check host and port, and whether a proxy in between speaks this protocol",
        ),
        _ => (
            "a server that accepts a connection and a login within connect_timeout",
            "start the database or correct host and port in connection; check firewalls in \
             between and the server's listen_addresses",
        ),
    };
    let subject = format!("sources.{}.connection", plan.key);
    Finding::new(Class::Peer, subject, cause.to_string(), expected, advice)
}

fn tls(fault: TlsFault) -> &'static str {
    match fault {
        TlsFault::NotOffered => "turn on TLS at the server (ssl = on), or choose another sslmode",
        TlsFault::Setup => {
            "correct sslcert, sslkey and sslrootcert: files in PEM, the key not \
                            encrypted"
        }
        TlsFault::WrongAuthority => "name the authority of the server's certificate in sslrootcert",
        TlsFault::WrongName => {
            "connect by the name that the certificate has, or give the server \
                                a certificate for this one"
        }
        TlsFault::WrongTime => "renew the server's certificate; compare the clocks",
        TlsFault::BadCertificate => "give the server another certificate",
        TlsFault::RefusedByServer => {
            "see the server's log; it may require a client certificate (sslcert, sslkey)"
        }
        TlsFault::Handshake => "see the server's log; it may have TLS below version 1.2 only",
    }
}

/// The destinations that the configuration names in full.
struct NamedDestinations<'a> {
    /// The sub-table of the source that holds `topic_defaults`.
    table: &'static str,
    plan: &'a DeliveryPlan,
    answers: &'a ClusterAnswers,
}

impl NamedDestinations<'_> {
    fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut missing = false;
        for topic in self.plan.literals() {
            match self.answers.topics.get(&topic) {
                Some(TopicLookup::Found(info)) => findings.extend(self.durability(&topic, info)),
                Some(TopicLookup::Missing) => {
                    missing = true;
                    findings.push(self.missing(&topic));
                }
                Some(TopicLookup::Refused(error)) => {
                    let cluster = &self.plan.to.key;
                    findings.push(refused(self.subject(&topic), cluster, &topic, *error, true));
                }
                None => {}
            }
        }
        if missing && self.plan.auto_create {
            findings.extend(self.options());
        }
        findings
    }

    /// Reports a topic whose acks do not mean that the message is on disk.
    fn durability(&self, topic: &TopicName, info: &TopicInfo) -> Option<Finding> {
        let (class, advice) = match self.plan.require_durable {
            RequireDurable::Off => return None,
            RequireDurable::Warn => (
                Class::Warning,
                "send to a new topic with durability = \"persisted\", or set require_durable = \
                 \"off\" if that loss is acceptable",
            ),
            RequireDurable::Refuse => (
                Class::Risk,
                "send to a new topic with durability = \"persisted\", because nothing is sent to \
                 this one; or accept the risk with `require_durable = \"warn\"` in \
                 [sources.<source>]",
            ),
        };
        let seen = durability_problem(info)?;
        let expected = "a topic whose acks mean that the message is on disk";
        Some(Finding::new(class, self.subject(topic), seen, expected, advice))
    }

    fn missing(&self, topic: &TopicName) -> Finding {
        let seen = format!("does not exist on cluster {}", self.plan.to.key);
        if self.plan.auto_create {
            let count = self.plan.routing.topic_defaults.partitions_count;
            let seen = format!("{seen}; it will be created, partitions: {count} (auto_create)");
            return Finding::note(self.subject(topic), seen);
        }
        let expected = "a topic to write to, since auto_create = false";
        let advice = "create it, or set auto_create = true; until then its messages wait";
        Finding::new(Class::Other, self.subject(topic), seen, expected, advice)
    }

    /// Reports the options of `topic_defaults` that the cluster does not support.
    fn options(&self) -> Option<Finding> {
        let none = BTreeSet::new();
        let known = self.answers.options.as_ref().unwrap_or(&none);
        let defaults = &self.plan.routing.topic_defaults;
        let (_, left_out) = topic_options(defaults, self.plan.segment_size, known);
        let cluster = &self.plan.to.key;
        let options = left_out.join("; ");
        let seen = format!("cluster {cluster} does not support all of these options: {options}");
        let subject = format!("sources.{}{}.topic_defaults", self.plan.key, self.table);
        let expected = "a cluster that knows these options";
        let advice =
            "nothing if topics may be created without them; otherwise create the topics by hand";
        (!left_out.is_empty())
            .then(|| Finding::new(Class::Warning, subject, seen, expected, advice))
    }

    fn subject(&self, topic: &TopicName) -> String {
        format!("sources.{}: {topic:#}", self.plan.key)
    }
}

pub(super) fn upstream_cluster_findings(
    delivery: &DeliveryPlan,
    plan: &RoutedMirrorPlan,
    inventory: &Inventory,
) -> Vec<Finding> {
    let from = &plan.from.key;
    let look = |cluster: &str, name: &TopicName| inventory.reached(cluster)?.topics.get(name);
    let destinations = delivery.literals();
    let validator = |name: &TopicName| {
        let subject = format!("sources.{}: {name:#}", delivery.key);
        let suggestion = inventory.reached(from)?.suggestion(name);
        let (class, seen, expected, advice) = match look(from, name)? {
            TopicLookup::Refused(error) => {
                return Some(refused(subject, from, name, *error, false));
            }
            TopicLookup::Missing if plan.on_missing_upstream == OnMissingUpstream::Create => {
                let seen = format!(
                    "does not exist on cluster {from}; it will be created with one partition \
                     (on_missing_upstream = \"create\"){suggestion}"
                );
                return Some(Finding::note(subject, seen));
            }
            TopicLookup::Missing => (
                match plan.on_missing_upstream {
                    OnMissingUpstream::Fail => Class::Other,
                    _ => Class::Warning,
                },
                format!("does not exist on cluster {from}{suggestion}"),
                "a topic to read",
                "create it, or correct include",
            ),
            TopicLookup::Found(up) => match look(&delivery.to.key, name)? {
                TopicLookup::Found(down)
                    if down.created_at == up.created_at && destinations.contains(name) =>
                {
                    (
                        Class::Other,
                        "would be copied onto itself: both clusters are the same server".to_owned(),
                        "a destination that the source does not read",
                        "correct the clusters' addresses, or choose another destination",
                    )
                }
                _ => return None,
            },
        };
        Some(Finding::new(class, subject, seen, expected, advice))
    };
    plan.topics.iter().filter_map(|topic| validator(&topic.upstream)).collect()
}
