//! Writes and reads the headers that allow a dead letter to be routed again.
//!
//! A dead letter holds its payload as it was after the transforms, which may have removed the
//! values that routed it. Its headers therefore keep those values ([`values`]), and name the
//! settings that read them. A replay runs the present rules on those values ([`reroute`]). Only a
//! letter that a transform refused is transformed again ([`restore`]). A column is taken from the
//! payload only if the letter proves its text ([`proof`]).

mod proof;
mod reroute;
mod restore;
#[cfg(test)]
mod tests;
mod values;

use twox_hash::XxHash3_64;

pub(crate) use self::reroute::{KeyProof, VALUE_NOT_RECORDED};
pub(crate) use self::restore::{DROPPED_BY_RULE, LetterRestorer, RestoredMessage};
pub(crate) use self::values::KeptValues;
pub(super) use self::values::{fields_for_letters, letter_header_bytes};
use super::partition::PartitionRequest;
use super::transform::{
    MessageParts, TransformedMessage, UNREADABLE_PAYLOAD_REASON, encode_payload,
};
use super::writer::SourceMessage;
use crate::batch::TopicName;
use crate::config::rules::{RoutingValue, Rule, RuleOrigin, ValueTest};
use crate::config::{DeliveryPlan, KeyEncoding, PartitionBy, RoutingPlan, TableName, Transform};
use crate::iggy_wire::build::{UserHeader, encode_header, user_headers};
use crate::status::delivery::Reason;

/// The first header that a dead letter adds to those of its message.
const REASON: &str = "tidegate_reason";
const SOURCE: &str = "tidegate_source";
const TABLE: &str = "tidegate_table";
const MATCH: &str = "tidegate_match";
const MATCH_HASH: &str = "tidegate_match_hash";
const PARTITION: &str = "tidegate_partition";
const ROUTED_BY: &str = "tidegate_routed_by";
const KEYED_BY: &str = "tidegate_keyed_by";
const CAP: &str = "tidegate_max_destinations";
const UNENCODED: &str = "tidegate_unencoded";
const UNTRANSFORMED: &str = "tidegate_untransformed";
/// The number of the written rule that has matched, and the hash of all written rules.
const RULE: &str = "tidegate_rule";
const RULES: &str = "tidegate_rules";
/// The reasons for a [`super::writer::PayloadDefect`].
pub(crate) const INVALID_PAYLOAD: &str = "invalid_payload";
pub(crate) const WITHOUT_PAYLOAD: &str = "without_payload";
/// The reason for a message that no rule gives a destination.
pub(super) const NO_DESTINATION: &str = "no_destination";
/// The reason for a message that has matched a rule with `dead_letter = true`.
pub(crate) const SET_ASIDE: &str = "set_aside";
/// The bytes of an unmapped value that a dead letter can record. One more than a header holds, so
/// that a longer value is recorded as a hash, and is never taken for its beginning.
const MAX_MATCH_BYTES: usize = 256;
/// The partition for the letters whose messages were meant for one partition by id, or for all.
pub(super) const SHARED_PARTITION: PartitionRequest = PartitionRequest::Hash(0);

/// Why routing makes a dead letter of a message.
#[derive(Clone, Copy, Debug)]
pub(super) enum LetterReason {
    Refused(Reason),
    NoDestination,
    SetAside,
    Unreadable,
}

impl LetterReason {
    pub fn as_str(self) -> &'static str {
        match self {
            LetterReason::Refused(reason) => reason.as_str(),
            LetterReason::NoDestination => NO_DESTINATION,
            LetterReason::SetAside => SET_ASIDE,
            LetterReason::Unreadable => UNREADABLE_PAYLOAD_REASON,
        }
    }
}

/// What a dead letter holds if `split` or a field transform has refused its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UntransformedPart {
    /// The payload before all transforms.
    Message,
    /// One element of an array, as `split` gave it.
    Element,
}

impl UntransformedPart {
    fn as_str(self) -> &'static str {
        match self {
            UntransformedPart::Message => "message",
            UntransformedPart::Element => "element",
        }
    }
}

/// The partition in the dead-letter topic for a message that has asked for this one. That topic
/// need not have the partition that an id names, so all such letters share one.
pub(super) fn partition_of_letter(request: PartitionRequest) -> PartitionRequest {
    match request {
        PartitionRequest::Id(_) => SHARED_PARTITION,
        other => other,
    }
}

/// Appends the headers that are the same for all letters of a source with this reason.
pub(super) fn write_source(out: &mut Vec<u8>, plan: &DeliveryPlan, reason: &str) {
    write_settings(out, plan, reason, &keyed_by(plan));
}

fn write_settings(out: &mut Vec<u8>, plan: &DeliveryPlan, reason: &str, keyed_by: &str) {
    encode_header(out, SOURCE, &plan.key);
    encode_header(out, ROUTED_BY, &routed_by(plan));
    encode_header(out, KEYED_BY, keyed_by);
    if reason == Reason::Cap.as_str() {
        encode_header(out, CAP, &plan.routing.admission.max_destinations.to_string());
    }
}

/// Appends the settings and the values that routed one message, apart from its stream and topic.
pub(super) fn write_routing(
    out: &mut Vec<u8>,
    message: &TransformedMessage<'_, impl SourceMessage>,
    reason: &str,
) {
    let plan = &message.route.rules.plan;
    // A pinned message has the partition of another one, whose key it need not have itself.
    let has_key = message.decisions.choice.as_ref().is_some_and(|it| it.key_hash.is_some())
        || message.route.is_pinned() && message.intent().partition != PartitionRequest::Balanced;
    let key = message.rule().and_then(|rule| rule.partition_key.as_ref()).filter(|_| has_key);
    let keyed_by = key.map_or_else(|| keyed_by(plan), |key| keyed_by_value(&key.name));
    write_settings(out, plan, reason, &keyed_by);
    write_origin(out, message);
    write_unmapped(out, message);
}

/// Appends the table or the rule that routed one message, and the partition that it asked for.
pub(super) fn write_origin(
    out: &mut Vec<u8>,
    message: &TransformedMessage<'_, impl SourceMessage>,
) {
    let rule = message.rule();
    let is_of_transform = rule.is_some_and(|rule| rule.origin.is_transform());
    if let Some(value) = rule.and_then(mapping_key) {
        encode_header(out, MATCH, value);
    } else if let Some(table) = message.route.table.name.as_ref().filter(|_| !is_of_transform) {
        encode_header(out, TABLE, &table.to_string());
    }
    let partition = match message.intent().partition {
        PartitionRequest::Balanced => "any".to_owned(),
        PartitionRequest::Hash(hash) => format!("hash {hash}"),
        PartitionRequest::Id(id) => format!("id {id}"),
    };
    encode_header(out, PARTITION, &partition);
    let set = &message.route.rules.plan.rules;
    if !set.written().is_empty() {
        encode_header(out, RULES, &format!("{:016x}", set.fingerprint));
        if let Some(index) = message.written_rule_index() {
            encode_header(out, RULE, &(index + 1).to_string());
        }
        values::write_values(out, message);
    }
    values::write_unsent(out, message);
    proof::write(out, &message.route.table, message);
}

/// The key in the mapping of the `route` transform, if the rule stands for one.
fn mapping_key(rule: &Rule) -> Option<&str> {
    match rule.conditions.first()?.tests.first()? {
        ValueTest::Pattern(key) if rule.origin == RuleOrigin::MappingKey => key.as_exact(),
        _ => None,
    }
}

/// Says that the payload has passed every transform except `encode`.
pub(super) fn write_unencoded(out: &mut Vec<u8>) {
    encode_header(out, UNENCODED, "true");
}

/// Says that the payload has yet to pass the transforms.
pub(super) fn write_untransformed(out: &mut Vec<u8>, part: UntransformedPart) {
    encode_header(out, UNTRANSFORMED, part.as_str());
}

/// Appends the value that the mapping of the `route` transform lacks, because the letter may have
/// no other copy of it. A field that the source may hide is recorded as a hash.
fn write_unmapped(out: &mut Vec<u8>, message: &TransformedMessage<'_, impl SourceMessage>) {
    let plan = &message.route.rules.plan;
    let Some(selector) = plan.route().and_then(|route| route.topic.as_ref()) else { return };
    let is_header = selector.header().is_some();
    // A message that an earlier transform refused has not reached the `route` transform.
    let of_request = (is_header && message.rule().and_then(mapping_key).is_none())
        .then(|| MessageParts::of(plan, &[], message.request_headers()).text(selector))
        .flatten();
    let Some(value) = message.kept_values().unmapped().or(of_request.as_deref()) else { return };
    let may_show = is_header || !plan.hides_fields();
    if !(may_show && encode_header(out, MATCH, &String::from_utf8_lossy(value))) {
        encode_header(out, MATCH_HASH, &match_hash(value));
    }
}

fn match_hash(value: &[u8]) -> String {
    format!("{:016x}", XxHash3_64::oneshot(&value[..value.len().min(MAX_MATCH_BYTES)]))
}

/// The settings that read a message's destination.
fn routed_by(plan: &DeliveryPlan) -> String {
    let RoutingPlan { stream_column, topic_column, .. } = &plan.routing;
    let field = plan.route().and_then(|route| route.topic.as_ref()).map(ToString::to_string);
    settings([
        ("topic_field", &field),
        ("stream_column", stream_column),
        ("topic_column", topic_column),
    ])
}

/// The settings that read a message's partition key.
fn keyed_by(plan: &DeliveryPlan) -> String {
    let routing = &plan.routing;
    let chosen = plan.partition_key().map(ToString::to_string);
    let column = &routing.partition_key_column;
    let encoding = column.as_ref().map(|_| format!("{:?}", routing.partition_key_encoding));
    let by = (routing.partition_by == PartitionBy::Identity).then(|| "identity".to_owned());
    settings([("column", column), ("encoding", &encoding), ("partition_by", &by), ("key", &chosen)])
}

/// Like [`keyed_by`], for the `partition_key` of a rule. The text is the same as for the keys that
/// hash the same value, so that a letter keeps its partition when rules replace those.
fn keyed_by_value(value: &RoutingValue) -> String {
    let column = value.column().map(str::to_owned);
    let encoding = column.as_ref().map(|_| format!("{:?}", KeyEncoding::Bytes));
    let other = value.selector().map_or_else(|| format!("{{{value}}}"), ToString::to_string);
    let other = column.is_none().then_some(other);
    settings([("column", &column), ("encoding", &encoding), ("key", &other)])
}

/// At most the length of a header's value.
fn settings<const N: usize>(all: [(&str, &Option<String>); N]) -> String {
    let set = all.iter().filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?)));
    let text = set.collect::<Vec<_>>().join(" ");
    text[..text.floor_char_boundary(255)].to_owned()
}

/// A message of a dead-letter topic.
pub(crate) struct DeadLetterMessage<'a> {
    pub payload: &'a [u8],
    /// The encoded headers that the message had before it became a dead letter.
    pub own_headers: &'a [u8],
    added: Vec<UserHeader<'a>>,
}

impl<'a> DeadLetterMessage<'a> {
    /// Accepts any bytes. A message that was a dead letter before keeps those earlier headers.
    pub fn parse(payload: &'a [u8], headers: &'a [u8]) -> DeadLetterMessage<'a> {
        let mut all: Vec<_> = user_headers(headers).collect();
        let first = all.iter().rposition(|it| it.key == REASON.as_bytes()).unwrap_or(all.len());
        let added = all.split_off(first);
        let own_headers = &headers[..added.first().map_or(headers.len(), |it| it.start)];
        DeadLetterMessage { payload, own_headers, added }
    }

    /// A message of an ordinary topic, all of whose headers are its own.
    pub fn ordinary(payload: &'a [u8], headers: &'a [u8]) -> DeadLetterMessage<'a> {
        DeadLetterMessage { payload, own_headers: headers, added: Vec::new() }
    }

    /// One of the headers that were added.
    pub fn header(&self, key: &str) -> Option<&'a str> {
        str::from_utf8(self.added.iter().find(|it| it.key == key.as_bytes())?.value).ok()
    }

    pub fn reason(&self) -> Option<&'a str> {
        self.header(REASON)
    }

    /// `None` in a letter of a release that did not record it.
    pub fn source(&self) -> Option<&'a str> {
        self.header(SOURCE)
    }

    /// Whether `encode` has refused the payload.
    fn is_unencoded(&self) -> bool {
        self.header(UNENCODED).is_some()
    }

    fn untransformed_part(&self) -> Option<UntransformedPart> {
        let text = self.header(UNTRANSFORMED)?;
        let parts = [UntransformedPart::Message, UntransformedPart::Element];
        parts.into_iter().find(|part| part.as_str() == text)
    }

    /// The payload as `plan` encodes it. `None` if it still does not fit.
    fn encoded(&self, plan: &DeliveryPlan, origin_us: u64) -> Option<Vec<u8>> {
        let Some(Transform::Encode(encoding)) = plan.transforms.last() else {
            return Some(self.payload.to_vec());
        };
        let mut out = Vec::new();
        encode_payload(encoding, self.payload, origin_us, &mut out).ok()?;
        Some(out)
    }

    /// Where the message was meant to go.
    pub fn meant(&self) -> Option<TopicName> {
        Some(TopicName::new(self.header("tidegate_stream")?, self.header("tidegate_topic")?))
    }

    /// Whether it exceeded a `max_destinations` that has not been raised since.
    pub fn exceeds_cap(&self, plan: &DeliveryPlan) -> bool {
        let cap = self.header(CAP).and_then(|it| it.parse::<u32>().ok());
        cap.is_some_and(|cap| cap >= plan.routing.admission.max_destinations)
    }

    /// Its destination and partition under `plan`, or the reason why it has none.
    #[cfg(any(test, feature = "fuzz"))]
    pub fn route(
        &self,
        plan: &std::sync::Arc<DeliveryPlan>,
    ) -> Result<(TopicName, PartitionRequest), &'a str> {
        let routed = reroute::LetterRouter::new(plan).route(self, &Default::default())?;
        routed.ok_or("dropped")
    }

    /// The letter's reason. It is the error if the letter cannot be sent to any topic.
    fn reason_if_sendable(&self) -> Result<&'a str, &'a str> {
        let reason = self.reason().ok_or("not_a_dead_letter")?;
        // A letter with any other reason may lack its payload, or a transform.
        let is_whole =
            Reason::ALL.iter().any(|it| *it != Reason::TooLarge && it.as_str() == reason);
        if is_whole || self.lacks_destination() { Ok(reason) } else { Err(reason) }
    }

    /// Whether the letter has its payload, and either had no destination or was refused by a
    /// transform before `on_missing_destination` could apply to it.
    fn lacks_destination(&self) -> bool {
        matches!(self.reason(), Some(NO_DESTINATION | SET_ASIDE))
            || self.is_unencoded()
            || self.untransformed_part().is_some()
    }

    /// The partition that the message asked for, if the letter records it.
    fn recorded_partition(&self) -> Option<PartitionRequest> {
        match self.header(PARTITION)?.split_once(' ') {
            Some(("hash", hash)) => hash.parse().ok().map(PartitionRequest::Hash),
            Some((_, id)) => id.parse().ok().map(PartitionRequest::Id),
            None => Some(PartitionRequest::Balanced),
        }
    }

    fn table(&self) -> Option<TableName> {
        TableName::parse(self.header(TABLE)?).ok()
    }

    /// One of the headers that the message had itself.
    fn own_header(&self, key: &str) -> Option<&'a [u8]> {
        Some(user_headers(self.own_headers).find(|it| it.key == key.as_bytes())?.value)
    }

    /// The topic of an MQTT message, which is empty for any other.
    fn mqtt_topic(&self) -> Vec<u8> {
        // A long topic is divided among several headers.
        let pieces = user_headers(self.own_headers).filter(|it| it.key.starts_with(b"mqtt.topic"));
        pieces.flat_map(|it| it.value).copied().collect()
    }
}
