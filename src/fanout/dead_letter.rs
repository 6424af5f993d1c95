//! Writes the headers that allow a dead letter to be routed again, and routes it during a replay.
//!
//! A dead letter holds its payload as it was after the transforms, which may have removed the
//! values that routed it. Its headers therefore keep those values, and name the settings that read
//! them. A replay uses the saved values if those settings are unchanged, and otherwise reads the
//! payload. Only a letter that a transform refused is transformed again ([`restore`]).

mod restore;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use serde_json::Value;
use twox_hash::XxHash3_64;

pub(crate) use self::restore::{LetterRestorer, RestoredMessage};
use super::admission::{Reason, judge};
use super::naming::is_blank;
use super::partition::{self, PartitionRequest};
use super::route::{BoundRoute, Columns};
use super::transform::{encode_payload, routing_value_text};
use crate::batch::TopicName;
use crate::config::{
    DeliveryPlan, MqttFilter, OnMissingDestination, PartitionBy, RouteTransform, RoutingPlan,
    TableName, Transform,
};
use crate::iggy_wire::build::{UserHeader, encode_header, user_headers};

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
/// The reason for a message that no rule gives a destination.
pub(super) const NO_DESTINATION: &str = "no_destination";
/// The bytes of an unmapped value that a dead letter can record. One more than a header holds, so
/// that a longer value is recorded as a hash, and is never taken for its beginning.
pub(super) const MAX_MATCH_BYTES: usize = 256;
/// The partition for the letters whose messages were meant for one partition by id, or for all.
pub(super) const SHARED_PARTITION: PartitionRequest = PartitionRequest::Hash(0);

/// Why routing makes a dead letter of a message.
#[derive(Clone, Copy, Debug)]
pub(super) enum LetterReason {
    Refused(Reason),
    NoDestination,
}

impl LetterReason {
    pub fn as_str(self) -> &'static str {
        match self {
            LetterReason::Refused(reason) => reason.as_str(),
            LetterReason::NoDestination => NO_DESTINATION,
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

/// What the `route` transform has read when a replay transformed a letter again.
#[derive(Default)]
struct RereadValues {
    topic_value: Option<String>,
    key_hash: Option<u32>,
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
    encode_header(out, SOURCE, &plan.key);
    encode_header(out, ROUTED_BY, &routed_by(plan));
    encode_header(out, KEYED_BY, &keyed_by(plan));
    if reason == Reason::Cap.as_str() {
        encode_header(out, CAP, &plan.routing.admission.max_destinations.to_string());
    }
}

/// Appends the values that routed one message, apart from its stream and topic.
pub(super) fn write_origin(out: &mut Vec<u8>, route: &BoundRoute, row: &impl Columns) {
    match route.dead_letter_origin.as_deref() {
        Some(RouteOrigin::Table(table)) => encode_header(out, TABLE, &table.to_string()),
        Some(RouteOrigin::Mapping(value)) => encode_header(out, MATCH, value),
        Some(RouteOrigin::OldValue(_)) | None => false,
    };
    let partition = match route.wish(row) {
        PartitionRequest::Balanced => "any".to_owned(),
        PartitionRequest::Hash(hash) => format!("hash {hash}"),
        PartitionRequest::Id(id) => format!("id {id}"),
    };
    encode_header(out, PARTITION, &partition);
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
/// no other copy of it. `unmapped` is that value, if the transform has read one. A field that the
/// source may hide is recorded as a hash.
pub(super) fn write_unmapped(
    out: &mut Vec<u8>,
    plan: &DeliveryPlan,
    route: &BoundRoute,
    request_headers: &[u8],
    unmapped: Option<&[u8]>,
) {
    let Some(selector) = plan.route().and_then(|route| route.topic.as_ref()) else { return };
    let is_header = selector.header().is_some();
    // A message that an earlier transform refused has not reached the `route` transform.
    let of_request = (is_header && route.dead_letter_origin.is_none())
        .then(|| routing_value_text(plan, selector, &[], request_headers))
        .flatten();
    let unmapped = match route.dead_letter_origin.as_deref() {
        Some(RouteOrigin::OldValue(value)) => Some(value.as_slice()),
        _ => unmapped,
    };
    let Some(value) = unmapped.or(of_request.as_deref()) else { return };
    let may_show = is_header || !plan.hides_fields();
    if !(may_show && encode_header(out, MATCH, &String::from_utf8_lossy(value))) {
        encode_header(out, MATCH_HASH, &match_hash(value));
    }
}

fn match_hash(value: &[u8]) -> String {
    format!("{:016x}", XxHash3_64::oneshot(&value[..value.len().min(MAX_MATCH_BYTES)]))
}

/// What a route was bound for.
#[derive(Debug)]
pub(super) enum RouteOrigin {
    Table(TableName),
    /// This value in the mapping of the route transform.
    Mapping(String),
    /// This value of a deleted row, which is no key of the mapping.
    OldValue(Vec<u8>),
}

impl RouteOrigin {
    pub fn of_table(schema: &str, name: &str) -> Option<Arc<RouteOrigin>> {
        let table = TableName { schema: schema.to_owned(), name: name.to_owned() };
        (!name.is_empty()).then(|| Arc::new(RouteOrigin::Table(table)))
    }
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
    pub fn route(&self, plan: &DeliveryPlan) -> Result<(TopicName, PartitionRequest), &'a str> {
        self.route_by(plan, &RereadValues::default())
    }

    /// Like [`DeadLetterMessage::route`], but `reread` takes precedence over the letter's headers.
    fn route_by(
        &self,
        plan: &DeliveryPlan,
        reread: &RereadValues,
    ) -> Result<(TopicName, PartitionRequest), &'a str> {
        let reason = self.reason_if_sendable()?;
        let to = match plan.route() {
            Some(route) => match &reread.topic_value {
                Some(value) => route.destination_of(value),
                None => self.by_transform(plan, route),
            },
            None => self.by_subscription(plan).or_else(|| self.by_table(plan)),
        };
        let to = to.ok_or(NO_DESTINATION)?;
        let admission = &plan.routing.admission;
        judge(admission, to.stream.as_bytes(), to.topic.as_bytes()).map_err(Reason::as_str)?;
        // The header has only a valid part of an invalid name.
        let is_invalid =
            reason == Reason::InvalidName.as_str() && self.meant().as_ref() == Some(&to);
        if is_invalid || admission.dead_letter.as_ref() == Some(&to) {
            return Err(reason);
        }
        let is_outside = reason == Reason::PartitionIdOutOfRange.as_str();
        match reread.key_hash.map(PartitionRequest::Hash).or_else(|| self.partition(plan)) {
            Some(request) => Ok((to, request)),
            None if is_outside => Err(reason),
            None => Ok((to, PartitionRequest::Balanced)),
        }
    }

    /// Its partition in a topic that the operator has chosen, to which admission does not apply.
    fn route_to(
        &self,
        to: &TopicName,
        plan: &DeliveryPlan,
        reread: &RereadValues,
    ) -> Result<(TopicName, PartitionRequest), &'a str> {
        self.reason_if_sendable()?;
        let request = reread.key_hash.map(PartitionRequest::Hash).or_else(|| self.partition(plan));
        Ok((to.clone(), request.unwrap_or(PartitionRequest::Balanced)))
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
        self.reason() == Some(NO_DESTINATION)
            || self.is_unencoded()
            || self.untransformed_part().is_some()
    }

    fn by_transform(&self, plan: &DeliveryPlan, route: &RouteTransform) -> Option<TopicName> {
        let Some(selector) = &route.topic else { return route.default.clone() };
        let is_same = self.header(ROUTED_BY) == Some(&*routed_by(plan));
        let recorded = self.header(MATCH).filter(|_| is_same).map(str::to_owned);
        if let Some(hash) = self.header(MATCH_HASH).filter(|_| is_same) {
            return self.by_hash(plan, route, hash);
        }
        if recorded.is_none() && self.untransformed_part().is_some() {
            // The transforms have run again, and have found no value.
            return default(&plan.routing);
        }
        // A letter may lack a request's header, or a field that a later transform has changed.
        let later = || plan.transforms.iter().rev().take_while(|it| it.name() != "route");
        let is_header = selector.header().is_some();
        let may_lack = is_header || later().next().is_some();
        let read = routing_value_text(plan, selector, self.payload, self.own_headers);
        let is_intact = read.is_some() && (is_header || later().all(Transform::is_removal));
        if recorded.is_none() && is_same && may_lack && !is_intact {
            return if self.lacks_destination() { default(&plan.routing) } else { self.meant() };
        }
        match recorded.or_else(|| String::from_utf8(read?).ok()) {
            Some(value) => route.destination_of(&value),
            None if may_lack && self.source().is_none() => self.meant(),
            None if may_lack => None,
            None => default(&plan.routing),
        }
    }

    /// The destination of a letter that has only the hash of its value. Patterns and the template
    /// need the value itself. If the payload lacks it too, the letter keeps the destination that
    /// they once gave it.
    fn by_hash(
        &self,
        plan: &DeliveryPlan,
        route: &RouteTransform,
        hash: &str,
    ) -> Option<TopicName> {
        let read = routing_value_text(plan, route.topic.as_ref()?, self.payload, self.own_headers);
        let read = read.and_then(|text| String::from_utf8(text).ok());
        let mut candidates = read.iter().chain(route.mapping.keys());
        if let Some(value) = candidates.find(|value| match_hash(value.as_bytes()) == hash) {
            return route.destination_of(value);
        }
        let is_derived = |to: &TopicName| {
            plan.can_name_after_value(to) || route.patterns().iter().any(|(_, it)| *it == to)
        };
        self.meant().filter(is_derived).or_else(|| route.default.clone())
    }

    /// The destination of the MQTT subscription that matches the message, if it names one.
    fn by_subscription(&self, plan: &DeliveryPlan) -> Option<TopicName> {
        // A long topic is divided among several headers.
        let pieces = user_headers(self.own_headers).filter(|it| it.key.starts_with(b"mqtt.topic"));
        let topic: Vec<u8> = pieces.flat_map(|it| it.value).copied().collect();
        if topic.is_empty() {
            return None;
        }
        let matches = |filter: &str| MqttFilter::parse(filter).is_ok_and(|it| it.matches(&topic));
        plan.by_prefix.iter().find(|(filter, _)| matches(filter)).map(|(_, to)| to.clone())
    }

    fn by_table(&self, plan: &DeliveryPlan) -> Option<TopicName> {
        let routing = &plan.routing;
        let table = self.table();
        let own = table.as_ref().and_then(|it| plan.destination_of_table(&it.schema, &it.name));
        if let Some(to) = own.or_else(|| routing.bound.clone()) {
            return Some(to);
        }
        if table.is_none() {
            return self.meant().or_else(|| default(routing).filter(|_| self.lacks_destination()));
        }
        if routing.topic_column.is_none() && routing.stream_column.is_none() {
            return default(routing);
        }
        let default = routing.default.as_ref()?;
        let is_same = self.header(ROUTED_BY) == Some(&*routed_by(plan));
        let takes_blank_as_null = routing.admission.takes_blank_as_null();
        let part = |column: &Option<String>, header, default: &str| {
            let own = match column {
                None => None,
                Some(_) if is_same => Some(self.header(header).unwrap_or_default().to_owned()),
                Some(column) => self.column(column)?,
            };
            let own = own.filter(|name| !(takes_blank_as_null && is_blank(name.as_bytes())));
            Some(own.unwrap_or_else(|| default.to_owned()))
        };
        let stream = part(&routing.stream_column, "tidegate_stream", &default.stream)?;
        let topic = part(&routing.topic_column, "tidegate_topic", &default.topic)?;
        Some(TopicName::new(&stream, &topic))
    }

    /// `None` if neither the headers nor the payload have the key.
    fn partition(&self, plan: &DeliveryPlan) -> Option<PartitionRequest> {
        let routing = &plan.routing;
        let recorded = self.header(PARTITION).and_then(|text| match text.split_once(' ') {
            Some(("hash", hash)) => hash.parse().ok().map(PartitionRequest::Hash),
            Some((_, id)) => id.parse().ok().map(PartitionRequest::Id),
            None => Some(PartitionRequest::Balanced),
        });
        let is_same = self.header(KEYED_BY).unwrap_or_default() == keyed_by(plan);
        if let Some(selector) = plan.partition_key().filter(|_| !is_same)
            && let Some(key) = routing_value_text(plan, selector, self.payload, self.own_headers)
        {
            return Some(PartitionRequest::Hash(partition::hash(&key)));
        }
        match (recorded.filter(|_| is_same), &routing.partition_key_column) {
            (Some(request), _) => Some(request),
            (None, Some(column)) => {
                Some(self.column(column)?.map_or(PartitionRequest::Balanced, |text| {
                    partition::wish(routing.partition_key_encoding, text.as_bytes())
                }))
            }
            (None, None) => (!is_same).then_some(PartitionRequest::Balanced),
        }
    }

    fn table(&self) -> Option<TableName> {
        TableName::parse(self.header(TABLE)?).ok()
    }

    /// The text of a column in any layout of a row. `Some(None)` is NULL.
    fn column(&self, name: &str) -> Option<Option<String>> {
        let json: Value = serde_json::from_slice(self.payload).ok()?;
        let rows = ["/data", "/data/data", "/after", "/old_data", "/before", ""];
        Some(match rows.into_iter().find_map(|row| json.pointer(row)?.get(name))? {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        })
    }
}

/// The destination of a message that names none. A replay drops nothing.
fn default(routing: &RoutingPlan) -> Option<TopicName> {
    let applies = routing.on_missing_destination == OnMissingDestination::Default;
    routing.default.clone().filter(|_| applies)
}
