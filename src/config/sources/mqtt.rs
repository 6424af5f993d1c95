//! Reads the settings of a `kind = "mqtt"` source: the broker to connect to, the options of the
//! session, and the subscriptions.

mod filter;
#[cfg(test)]
pub(crate) mod tests;

use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::filter::TopicFilter;
use super::{
    LocatedRouted, MAX_BATCH_BYTES, SourcePlan, SourceTable, delivery, policy, read_topic,
};
use crate::batch::TopicName;
use crate::clear_text::CredentialGuard;
use crate::config::access::is_domain;
use crate::config::clusters::canonical_address;
use crate::config::coordination::read_tls;
use crate::config::describe::Used;
use crate::config::login_files::following_files;
use crate::config::reader::{Document, ExpandedText, Section, short, words};
use crate::config::risk::refuse_public_literals;
use crate::config::routing::{DESTINATION_KEYS, check_cap, read_plugin_routing};
use crate::config::value::show_duration;
use crate::config::{
    AcceptedRisks, ClientTls, DeliveryPlan, KeyEncoding, OnAdmissionFailure, OnMissingDestination,
    Risk,
};
use crate::secret::Secret;

const MAX_SUBSCRIPTIONS: usize = 256;
/// The session expiry interval that means "never" in MQTT 5.
const NEVER_EXPIRES: u32 = u32::MAX;
const EXAMPLE: &str = "write subscriptions = [{ filter = \"sensors/+/temperature\" }]";

/// A version of MQTT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MqttVersion {
    V311,
    V5,
}

impl MqttVersion {
    pub fn name(self) -> &'static str {
        match self {
            MqttVersion::V311 => "mqtt311",
            MqttVersion::V5 => "mqtt5",
        }
    }
}

/// How a source connects to its broker, and what it subscribes to.
#[derive(Clone, Debug)]
pub(crate) struct MqttPlan {
    /// A name or an IP address, without brackets.
    pub host: String,
    pub port: u16,
    pub tls: Option<ClientTls>,
    pub guard: CredentialGuard,
    pub protocol: MqttVersion,
    pub client_id: String,
    /// The file names `client_id` or accepts [`Risk::ForeignSession`], so the source may use a
    /// session of which it has no saved state.
    pub adopts_any_session: bool,
    pub username: Option<String>,
    /// Only with a user name.
    pub password: Option<Secret>,
    /// Never empty, and no two overlap.
    pub subscriptions: Vec<Subscription>,
    pub clean_start: bool,
    /// In seconds. 0 with `clean_start`.
    pub session_expiry: u32,
    /// In seconds, at least 1.
    pub keep_alive: u16,
    pub timeout: Duration,
    pub receive_maximum: u16,
    pub max_packet_bytes: usize,
    /// 0 if no message is written to the spool.
    pub max_spool_bytes: u64,
    pub skips_retained: bool,
    pub include_metadata: bool,
    pub property_headers: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub filter: TopicFilter,
    /// [`TopicFilter::with_dots_as_slashes`], unless it has a topic in common with another filter.
    rewritten_filter: Option<TopicFilter>,
    pub qos: u8,
    /// `None`: the destination of the source.
    pub to: Option<TopicName>,
}

impl Subscription {
    /// Whether a message that arrives with this topic belongs to the subscription.
    pub fn matches(&self, topic: &[u8]) -> bool {
        self.filter.matches(topic)
            || self.rewritten_filter.as_ref().is_some_and(|filter| filter.matches(topic))
    }

    fn filters(&self) -> impl Iterator<Item = &TopicFilter> {
        std::iter::once(&self.filter).chain(&self.rewritten_filter)
    }
}

impl MqttPlan {
    /// This plan for a login that can meet the session of another client. Every CONNECT sets the
    /// expiry of its session, and a broker does not tell the former one, so only "never" is safe.
    pub fn keeping_session(&self) -> MqttPlan {
        MqttPlan { clean_start: false, session_expiry: NEVER_EXPIRES, ..self.clone() }
    }

    /// Whether a CONNECT of this plan erases an existing session, or can make it expire.
    pub fn can_end_session(&self) -> bool {
        let expires = self.protocol == MqttVersion::V5 && self.session_expiry != NEVER_EXPIRES;
        self.clean_start || expires
    }

    /// This plan with the login that its files hold now, which blocks while they are read.
    pub fn with_current_login(&self) -> MqttPlan {
        let login = self.password.as_ref().map(Secret::read_login);
        let username = login.as_ref().and_then(|login| login.user.clone());
        let username = username.or_else(|| self.username.clone());
        MqttPlan { username, password: login.map(|login| login.password), ..self.clone() }
    }

    /// `host:port`.
    pub fn address(&self) -> String {
        let MqttPlan { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Whether the broker is asked to keep all messages while the source is not connected.
    pub fn queues_every_message(&self) -> bool {
        !self.clean_start && self.subscriptions.iter().all(|subscription| subscription.qos > 0)
    }

    /// What the broker does with the messages that the source does not read in time, as a clause.
    pub fn loss_of_unread(&self) -> &'static str {
        if self.clean_start {
            "the broker drops without notice what exceeds its queue, and under clean_start every \
             message between two connections"
        } else if self.queues_every_message() {
            "the broker drops without notice what exceeds its queue (1,000 messages by default in \
             most brokers)"
        } else {
            "the broker drops without notice what exceeds its queue, and may drop every message \
             of a filter with qos = 0"
        }
    }
}

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let plan = read_plan(table);
    let keys = [("topic", Some(KeyEncoding::Bytes)), ("balanced", None)];
    let own_key = policy(section, "partition_by", &keys);
    let mut delivery = delivery::read(table, read_plugin_routing(section))?;
    delivery.own_key = own_key;
    let plan = plan?;
    add_destinations(section, &mut delivery, &plan.subscriptions);
    prefer_dead_letters(section, &mut delivery);
    Some((delivery, SourcePlan::Mqtt(Arc::new(plan))))
}

fn read_plan(table: &SourceTable<'_>) -> Option<MqttPlan> {
    let SourceTable { key, section, .. } = *table;
    let broker = read_broker(section);
    let protocol = policy(section, "protocol", &[MqttVersion::V5, MqttVersion::V311].map(named));
    let client_id = read_client_id(key, section);
    let risks = AcceptedRisks::read(section);
    let adopts_any_session = section.has("client_id") || risks.has(Risk::ForeignSession);
    let username = read_name(section, "username");
    let password = read_password(section);
    let password = password.map(|secret| following_files(section, "password", secret));
    if section.has("password") {
        section.require("username", "the user of the password", "add username = \"…\"");
    }
    let clean_start = section.boolean_or("clean_start", false);
    let session_expiry = read_session_expiry(section);
    let include_metadata = section.boolean_or("include_metadata", false);
    if include_metadata && protocol == MqttVersion::V311 {
        let seen = "MQTT 3.1.1 has no properties";
        let advice = "remove one of the two keys";
        section.fail("include_metadata", words(seen, "protocol = \"mqtt5\"", advice));
    }
    let property_headers = section.boolean_or("property_headers", true) && !include_metadata;
    let max_packet_bytes = section.size_in("max_packet_bytes", 1 << 10..=MAX_BATCH_BYTES);
    let max_packet_bytes = section.bytes_or("max_packet_bytes", max_packet_bytes, 1 << 20) as usize;
    let max_spool_bytes = read_max_spool_bytes(table);
    let keep_alive = read_seconds(section, "keep_alive", 30, u16::MAX.into()) as u16;
    let timeout = section.interval_or("timeout", Duration::from_secs(10));
    let receive_maximum = section.count_or("receive_maximum", u16::MAX.into(), 16_384) as u16;
    let skips_retained = policy(section, "retained", &[("deliver", false), ("skip", true)]);
    let subscriptions = read_subscriptions(section)?;
    let (host, port, tls) = broker?;
    let remedy = "enable TLS on the broker, and write broker_url with mqtts://";
    let guard = risks.credential_guard(password.is_some() && tls.is_none(), remedy, section);
    refuse_public_literals(section, "broker_url", &guard, &[host.as_str()]);
    Some(MqttPlan {
        host,
        port,
        tls,
        guard,
        protocol,
        client_id,
        adopts_any_session,
        username,
        password,
        subscriptions,
        clean_start,
        session_expiry: if clean_start { 0 } else { session_expiry },
        keep_alive,
        timeout,
        receive_maximum,
        max_packet_bytes,
        max_spool_bytes,
        skips_retained,
        include_metadata,
        property_headers,
    })
}

fn named(protocol: MqttVersion) -> (&'static str, MqttVersion) {
    (protocol.name(), protocol)
}

fn read_client_id(key: &str, section: &Section<'_>) -> String {
    let default = format!("tidegate-{key}");
    if section.has("client_id") {
        return section.or("client_id", read_name(section, "client_id"), default);
    }
    let note = "if set, the source also uses a session of which it has no saved state";
    section.record("client_id", Used::Implied(default.as_str().into(), note));
    default
}

/// A member of a group spools only on request, because the member that takes the source over could
/// not deliver what lies on another one's disk.
fn read_max_spool_bytes(table: &SourceTable<'_>) -> u64 {
    const KEY: &str = "max_spool_bytes";
    let default = if table.in_group { 0 } else { 1 << 30 };
    table.section.bytes_or(KEY, table.section.size_in(KEY, 0..=1 << 40), default)
}

/// The expiry in seconds, or [`NEVER_EXPIRES`].
fn read_session_expiry(section: &Section<'_>) -> u32 {
    const KEY: &str = "session_expiry_interval";
    let says_never = section.is_text(KEY) && section.text(KEY).is_some_and(|text| text.is("never"));
    if section.has(KEY) && !says_never {
        // The default only stands in for an invalid value, which is an error.
        return read_seconds(section, KEY, 1, u32::MAX);
    }
    section.record(KEY, Used::Value("never".into()));
    NEVER_EXPIRES
}

/// No finding quotes the URL, because it may hold a password.
fn read_broker(section: &Section<'_>) -> Option<(String, u16, Option<ClientTls>)> {
    let tls = section.table("tls").map(|table| read_tls(&table, "mqtt_tls"));
    let expected = "mqtt://HOST[:PORT], or mqtts://HOST[:PORT] for TLS";
    section.require("broker_url", expected, "add broker_url = \"mqtt://localhost\"")?;
    let Some((is_secure, host, port)) = parse_url(&section.text("broker_url")?.value) else {
        let advice = "write no path and no options; a login goes into username and password";
        section.fail("broker_url", words("not the URL of a broker", expected, advice));
        return None;
    };
    if tls.is_some() && !is_secure {
        let advice = "write mqtts:// in broker_url, or remove the table";
        section.fail("tls", words("a tls table next to a URL without TLS", "mqtts://", advice));
    }
    Some((host, port, is_secure.then(|| tls.unwrap_or_default())))
}

/// Whether the URL asks for TLS, its host and its port.
fn parse_url(url: &str) -> Option<(bool, String, u16)> {
    let (scheme, rest) = url.split_once("://")?;
    let (is_secure, usual_port) = match &*scheme.to_ascii_lowercase() {
        "mqtt" | "tcp" => (false, 1883),
        "mqtts" | "ssl" => (true, 8883),
        _ => return None,
    };
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
        Some((host, port)) => (host, port.parse::<u16>().ok().filter(|port| *port > 0)?),
        None => (rest, usual_port),
    };
    let host = match host.strip_prefix('[') {
        Some(inner) => inner.strip_suffix(']').filter(|it| it.parse::<Ipv6Addr>().is_ok())?,
        None => Some(host).filter(|it| is_domain(it) && !it.contains(':'))?,
    };
    Some((is_secure, host.to_owned(), port))
}

fn read_name(section: &Section<'_>, key: &str) -> Option<String> {
    let name = section.text(key)?.value;
    if !(1..=usize::from(u16::MAX)).contains(&name.len()) || name.contains(char::is_control) {
        let expected = "1 to 65535 bytes without control characters";
        section.fail(key, words("not a name that MQTT allows", expected, "correct the name"));
    }
    Some(name)
}

/// It may be a signed token, which is longer than [`Section::credential`] allows.
fn read_password(section: &Section<'_>) -> Option<Secret> {
    const KEY: &str = "password";
    if !section.value(KEY)?.get_ref().is_str() || section.credentials().is_none() {
        return section.credential(KEY);
    }
    section.record(KEY, Used::Secret);
    let ExpandedText { value, shown } = section.text(KEY)?;
    let value = Secret::from(value);
    let _shown = Secret::from(shown);
    let text = value.expose();
    if !(1..=usize::from(u16::MAX)).contains(&text.len()) || text.contains(['\n', '\r', '\0']) {
        let advice = "check the value, or what its reference leads to; it is not shown here";
        section.fail(KEY, words("not a valid password", "1 to 65535 bytes on one line", advice));
    }
    Some(value)
}

/// A duration in whole seconds, from 1 to `max`.
fn read_seconds(section: &Section<'_>, key: &str, default: u64, max: u32) -> u32 {
    let value = section.duration_or(key, Duration::from_secs(default));
    let seconds = u32::try_from(value.as_secs()).ok().filter(|it| (1..=max).contains(it));
    if seconds.is_none() {
        let expected = format!("1s to {max}s");
        let advice = "choose a time in that range";
        section.fail(key, words(show_duration(value), expected, advice));
    }
    seconds.unwrap_or(max)
}

fn read_subscriptions(section: &Section<'_>) -> Option<Vec<Subscription>> {
    section.require("subscriptions", "the topic filters to subscribe to", EXAMPLE)?;
    let entries = section.table_array("subscriptions", EXAMPLE)?;
    if !(1..=MAX_SUBSCRIPTIONS).contains(&entries.len()) {
        let seen = format!("{} subscriptions", entries.len());
        section.fail("subscriptions", words(seen, format!("1 to {MAX_SUBSCRIPTIONS}"), EXAMPLE));
        return None;
    }
    let mut all: Vec<Subscription> = Vec::new();
    for entry in &entries {
        let Some(new) = read_subscription(entry) else { continue };
        if let Some(other) = all.iter().find(|other| other.filter.overlaps(&new.filter)) {
            let [new, earlier] = [&new, other].map(|it| short(it.filter.text()));
            let seen =
                format!("{new:?} overlaps {earlier:?}, so a broker may send a message twice");
            let advice = "narrow or remove one of them, or give it a source of its own";
            entry.fail("filter", words(seen, "filters without a common topic", advice));
        }
        all.push(new);
    }
    remove_ambiguous_rewrites(&mut all);
    (all.len() == entries.len()).then_some(all)
}

/// Most brokers rewrite no topic, so a topic that matches a filter as it is written must belong to
/// that filter alone.
fn remove_ambiguous_rewrites(all: &mut [Subscription]) {
    let written = all.to_vec();
    for (index, subscription) in all.iter_mut().enumerate() {
        let others = written.iter().enumerate().filter(|(other, _)| *other != index);
        let mut filters = others.flat_map(|(_, other)| other.filters());
        subscription.rewritten_filter.take_if(|ours| filters.any(|theirs| theirs.overlaps(ours)));
    }
}

fn read_subscription(entry: &Section<'_>) -> Option<Subscription> {
    entry.refuse_unknown("subscription");
    let qos = entry.or("qos", entry.number("qos", 0..=2).map(|qos| qos as u32), 1) as u8;
    let has_destination = DESTINATION_KEYS.iter().any(|key| entry.has(key));
    let to = if has_destination { read_topic(entry).map(Some) } else { Some(None) };
    entry.require("filter", "a topic filter", EXAMPLE)?;
    let text = entry.text("filter")?;
    let fail = |problem| {
        let seen = format!("{:?} {problem}", short(&text.shown));
        let advice = "write + for one whole level, and # at the end for all further levels";
        entry.fail("filter", words(seen, "a topic filter", advice));
    };
    let filter = TopicFilter::parse(&text.value).map_err(fail).ok()?;
    let rewritten_filter = filter.with_dots_as_slashes();
    Some(Subscription { filter, rewritten_filter, qos, to: to? })
}

/// Checks that each subscription has one destination, and names those in the plan.
fn add_destinations(section: &Section<'_>, delivery: &mut DeliveryPlan, all: &[Subscription]) {
    let routing = &delivery.routing;
    let has_route = delivery.route().is_some();
    let has_rules = delivery.rules.written().iter().any(|rule| rule.destination.is_some());
    let has_fallback =
        has_route || has_rules || routing.bound.is_some() || routing.default.is_some();
    let entries = section.table_array("subscriptions", EXAMPLE).unwrap_or_default();
    for (entry, subscription) in entries.iter().zip(all) {
        match &subscription.to {
            None if has_fallback => {}
            None => entry.fail_here(words(
                "nothing says where its messages go",
                "a destination",
                "add stream and topic to this entry or to the source, or write routing rules",
            )),
            Some(_) if has_route => entry.fail_here(words(
                "stream and topic next to transforms.route",
                "one place that says where messages go",
                "remove the keys, or move the subscription to a source of its own",
            )),
            Some(to) if !routing.admission.admits(&to.stream, &to.topic) => entry.fail_here(words(
                format!("admission refuses {to}"),
                "a destination that is admitted",
                "list it in the allowlist, take it off the denylist, or name another",
            )),
            Some(to) => {
                for filter in subscription.filters() {
                    delivery.by_prefix.push((filter.text().to_owned(), to.clone()));
                }
            }
        }
    }
    if !delivery.by_prefix.is_empty() {
        check_cap(&section.table_or_empty("routing"), routing, delivery.literals().len());
    }
}

/// A held message blocks every later acknowledgement, while the broker's queue fills. So if the
/// source has a dead-letter topic, a policy that the file leaves open sends its messages there.
fn prefer_dead_letters(section: &Section<'_>, delivery: &mut DeliveryPlan) {
    let routing = &mut delivery.routing;
    if routing.admission.dead_letter.is_none() {
        return;
    }
    let admission = section.table_or_empty("routing").table_or_empty("admission");
    if !admission.has("on_admission_failure") {
        routing.admission.on_failure = OnAdmissionFailure::DeadLetter;
        let note =
            "if set, \"dead_letter\" also applies at max_destinations and to an open breaker";
        admission.record("on_admission_failure", Used::Implied("dead_letter".into(), note));
    }
    let holds = routing.on_missing_destination == OnMissingDestination::Error;
    if holds && !admission.has("on_missing_destination") {
        routing.on_missing_destination = OnMissingDestination::DeadLetter;
        admission.record_default("on_missing_destination", "dead_letter");
    }
}

/// Refuses two sources with one client id at one broker.
pub(in crate::config) fn check_client_ids(doc: &Document<'_>, routed: &[LocatedRouted]) {
    let mut sessions: Vec<((String, &str), &LocatedRouted)> = Vec::new();
    for source in routed {
        let SourcePlan::Mqtt(plan) = &source.plan.source else { continue };
        let session = (canonical_address(&plan.address()), plan.client_id.as_str());
        if let Some((_, first)) = sessions.iter().find(|(other, _)| *other == session) {
            let line = doc.line_of(first.at);
            let said = words(
                format!("{} on line {line} has the same broker and client_id", first.path),
                "a client_id for each source: equal ones disconnect each other",
                "give one of them another client_id",
            );
            doc.fail(source.at, source.path.clone(), said);
        }
        sessions.push((session, source));
    }
}
