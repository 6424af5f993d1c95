//! Shows how a sample message would be transformed and routed, for `tidegate route explain`. It
//! runs the same transforms and router as the daemon, and describes every step in words.

mod payload;

use std::sync::Arc;

use serde_json::{Map, Value};

use self::payload::ExplainedMessage;
use super::admission::{Disposition, Reason, disposition};
use super::destinations::Destinations;
use super::naming::{Named, of_boolean};
use super::partition::PartitionRequest;
use super::route::{BoundRoute, Columns, Routed, Router};
use super::transform::{
    TransformBuffers, TransformOutcome, TransformedMessage, UNREADABLE_PAYLOAD_REASON,
    json_field_text,
};
use super::writer::SourceMessage as _;
use crate::batch::TopicName;
#[doc(hidden, no_inline)]
#[deprecated]
pub use crate::compat::paths::fanout_explain::*;
use crate::config::{
    DeliveryPlan, Expectation, OnMissingDestination, OnRowMoved, PartitionBy, RoutingPlan,
    RowFormat, Sample, TableName, Transform,
};

/// The routing decision for a row, with its reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The routed destination; `None` if the row has none.
    pub destination: Option<TopicName>,
    /// Which partition of `partitions`; `None`: any.
    pub partition: Option<u32>,
    /// The assumed partition count, which is that of a newly created topic.
    pub partitions: u32,
    /// `send`, `hold`, `drop` or `dead_letter`.
    pub verdict: &'static str,
    /// Why it is not sent to its destination.
    pub reason: Option<&'static str>,
    /// The dead-letter topic, if the row goes there.
    pub dead_letter: Option<TopicName>,
    /// Columns that stay out of the payload.
    pub stripped: Vec<String>,
    /// The steps of the decision.
    pub why: Vec<String>,
}

/// One message, with its payload after the transforms if that is known.
pub(crate) type Explained = (Explanation, Option<String>);

/// Explains a message of any routed source, or each element of its split; the list is never empty.
/// `rows` describes a source that reads tables.
pub(crate) fn explain_sample(
    plan: &Arc<DeliveryPlan>,
    rows: Option<&RowFormat<'_>>,
    sample: &Sample,
) -> Result<Vec<Explained>, String> {
    let (sample, mut why) = payload::without_excluded(plan, sample)?;
    let sample = &sample;
    let routing = &plan.routing;
    let key = &sample.key;
    let row = sample.row.as_deref().unwrap_or("{}");
    let members = parse_row(row, key)?;
    // The order of key columns matters, and a JSON object has no order.
    let names: Vec<&String> =
        key.iter().chain(members.keys().filter(|name| !key.contains(name))).collect();
    let columns: Vec<_> = names.iter().map(|name| (name.as_str(), key.contains(name))).collect();
    let texts: Vec<_> = names.iter().map(|name| text_of(row, name, &members[*name])).collect();
    let mut known = Destinations::new(routing.admission.max_destinations, routing.breaker);
    let mut router = Router::with_plan(plan.clone(), &mut known);
    let table = sample.table.as_ref();
    let (schema, name) = table.map_or(("", ""), |table| (&table.schema, &table.name));
    let bound = router.bind(&mut known, schema, name, &columns).map_err(|why| why.to_string())?;
    let bound =
        bound.with_name_conversions(|at| members[names[at]].is_boolean().then_some(of_boolean));
    let headers = payload::encode_headers(&sample.headers);
    let message = ExplainedMessage { columns: &texts, payload: "", headers: &headers };
    let values = Named::new(&bound, message);
    let partitions = routing.topic_defaults.partitions_count;
    let is_outside = bound.wish(&values).resolve_partition(partitions, 0) >= partitions;
    // A source that strips columns has no route transform, so the payload has no say in this.
    let fate = verdict(plan, router.route(&mut known, &bound, &values), is_outside).0;
    let stripped = Some(bound.stripped_columns_of_row(&values)).filter(|_| fate != "dead_letter");
    let stripped: Vec<String> =
        stripped.unwrap_or_default().as_slice().iter().map(|at| names[*at].clone()).collect();

    let ignored = table.filter(|_| rows.is_some_and(|it| !it.tables.includes(schema, name)));
    why.extend(
        ignored.map(|it| format!("{it} is not in tables: its changes are not captured at all")),
    );
    why.extend(rows.and_then(|rows| payload::not_json(rows, &members)));
    let payload = payload_of(plan, rows, sample, &stripped)?;
    let message = ExplainedMessage { payload: payload.as_deref().unwrap_or_default(), ..message };
    let is_captured = ignored.is_none();
    let mut trial = Trial { plan, sample, router, known, bound: &bound, stripped, is_captured };
    let mut scratch = TransformBuffers::default();
    let mut explained = Vec::new();
    let step = |it: &Transform, outcome: TransformOutcome<'_>| payload::describe(plan, it, outcome);
    let Ok(mut prepared) = TransformedMessage::new(&bound, message, &mut scratch, |it, outcome| {
        why.push(step(it, outcome))
    });
    loop {
        let (explanation, shown) = trial.explain(&mut prepared, &values, std::mem::take(&mut why));
        explained.push((explanation, shown.filter(|_| payload.is_some())));
        if !prepared
            .advance_to_next_element(&mut scratch, |it, outcome| why.push(step(it, outcome)))
        {
            return Ok(explained);
        }
    }
}

/// Routes the messages that one sample becomes.
struct Trial<'a> {
    plan: &'a DeliveryPlan,
    sample: &'a Sample,
    router: Router,
    known: Destinations,
    bound: &'a BoundRoute,
    stripped: Vec<String>,
    is_captured: bool,
}

impl Trial<'_> {
    /// `row` has the columns of the sample, and `why` the steps so far.
    fn explain(
        &mut self,
        message: &mut TransformedMessage<'_, ExplainedMessage<'_>>,
        row: &impl Columns,
        mut why: Vec<String>,
    ) -> Explained {
        let plan = self.plan;
        let routing = &self.plan.routing;
        let route = message.route_after_transforms;
        let partitions = routing.topic_defaults.partitions_count;
        let mut to = None;
        let mut id = None;
        let mut payload = None;
        let (verdict, reason) = if message.is_empty_split() {
            ("drop", Some("empty_array"))
        } else if message.decisions.unreadable_and_refused.is_some() {
            (refusal(routing, Reason::TooLarge), Some(UNREADABLE_PAYLOAD_REASON))
        } else {
            let routed = self.router.route(&mut self.known, route, &message);
            let table = self.sample.table.as_ref();
            to = match (plan.route(), routed) {
                (None, _) => {
                    why.extend(blank_words(self.bound, row));
                    destination(plan, table, names_of(self.bound, row), &mut why)
                }
                (Some(_), Routed::Unmatched(_) | Routed::Dropped(None)) => None,
                (Some(_), _) => Some(lossy(self.router.meant(route, &message))),
            };
            let request = route.wish(&message);
            id = match (plan.partition_key(), request) {
                (Some(_), PartitionRequest::Hash(_)) => {
                    Some(request.resolve_partition(partitions, 0))
                }
                _ => partition(routing, request, partitions, &self.sample.key, &mut why),
            };
            why.extend(move_words(plan, self.bound));
            why.extend(mirror_words(plan));
            payload = message.payload().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
            verdict(plan, routed, request.resolve_partition(partitions, 0) >= partitions)
        };
        let (verdict, reason) =
            if self.is_captured { (verdict, reason) } else { ("drop", Some("not_captured")) };
        why.push(verdict_words(verdict, reason));
        let explanation = Explanation {
            destination: to,
            partition: id,
            partitions,
            verdict,
            reason,
            dead_letter: routing.admission.dead_letter.clone().filter(|_| verdict == "dead_letter"),
            stripped: self.stripped.clone(),
            why,
        };
        (explanation, payload)
    }
}

fn lossy((stream, topic): (&[u8], &[u8])) -> TopicName {
    TopicName::new(&String::from_utf8_lossy(stream), &String::from_utf8_lossy(topic))
}

/// The names of stream and topic that the row's columns give.
fn names_of(route: &BoundRoute, row: &impl Columns) -> [Option<String>; 2] {
    let texts = route.routing_columns.names_in(row);
    texts.map(|text| Some(String::from_utf8_lossy(text?).into_owned()))
}

fn blank_words(route: &BoundRoute, row: &impl Columns) -> Option<String> {
    let columns = &route.routing_columns;
    let has_blank_name = columns.names_in(row) != row.two_texts(columns.name_positions());
    has_blank_name.then(|| "a blank value counts as NULL".to_owned())
}

fn mirror_words(plan: &DeliveryPlan) -> impl Iterator<Item = String> {
    let topic = "the sample counts as a message of the first topic in include";
    let key = match plan.copies.is_empty() {
        true => "a real message has a key, which stands for its file",
        false => "a real message has a key, which is the number of its upstream partition",
    };
    let filter = "the sample has no MQTT topic: a real message goes where its subscription says";
    let has_filters = !plan.has_tables && !plan.by_prefix.is_empty();
    let has_key = plan.is_keyed && plan.partition_key().is_none();
    let steps = [(plan.copies.len() > 1, topic), (has_key, key), (has_filters, filter)];
    steps.into_iter().filter(|(applies, _)| *applies).map(|(_, step)| step.to_owned())
}

fn move_words(plan: &DeliveryPlan, route: &BoundRoute) -> Option<String> {
    let columns: Vec<String> =
        route.columns_read_by_routing().map(|(_, name)| format!("{name:?}")).collect();
    (plan.on_row_moved == OnRowMoved::DeleteOld && !columns.is_empty()).then(|| {
        let columns = columns.join(" or ");
        format!("on_row_moved: an UPDATE that changes {columns} sends a DELETE to this place")
    })
}

fn parse_row(row: &str, key: &[String]) -> Result<Map<String, Value>, String> {
    let members: Map<String, Value> = serde_json::from_str(row)
        .map_err(|error| format!("the row is no JSON object: {error}; expected '{{\"id\": 1}}'"))?;
    match key.iter().find(|column| !members.contains_key(*column)) {
        Some(missing) => {
            Err(format!("key column {missing:?} is not in the row; add it, null if it is NULL"))
        }
        None => Ok(members),
    }
}

/// The payload before the transforms. Without transforms, a sample whose payload cannot be built
/// is still routed.
fn payload_of(
    plan: &DeliveryPlan,
    rows: Option<&RowFormat<'_>>,
    sample: &Sample,
    stripped: &[String],
) -> Result<Option<String>, String> {
    if sample.payload.is_some() {
        return Ok(sample.payload.clone());
    }
    let payload = match (rows, &sample.table, &sample.row) {
        (Some(rows), Some(table), Some(row)) => payload::of_row(rows, table, row, stripped),
        _ => Err("the transforms of the source read the payload; give one".to_owned()),
    };
    match payload {
        Err(_) if plan.transforms.is_empty() => Ok(None),
        payload => payload.map(Some),
    }
}

impl Explanation {
    /// Describes how the result differs from the expectation, if it does.
    pub fn differs(&self, expected: &Expectation) -> Option<String> {
        let stream = self.destination.as_ref().map(|to| &*to.stream);
        let topic = self.destination.as_ref().map(|to| &*to.topic);
        let shown = |value: Option<&str>| value.unwrap_or("none").to_owned();
        let differs = |what: &str, seen: Option<&str>, wanted: Option<&str>| {
            (wanted.is_some() && seen != wanted)
                .then(|| format!("{what} {}, expected {}", shown(seen), shown(wanted)))
        };
        let partition = self.partition.map(|id| id.to_string());
        let wanted = expected.partition.map(|id| id.to_string());
        let usual = expected.reason.is_none().then_some("send");
        differs("stream", stream, expected.stream.as_deref())
            .or_else(|| differs("topic", topic, expected.topic.as_deref()))
            .or_else(|| differs("partition", partition.as_deref(), wanted.as_deref()))
            .or_else(|| {
                differs("verdict", Some(self.verdict), expected.verdict.as_deref().or(usual))
            })
            .or_else(|| differs("reason", self.reason, expected.reason.as_deref()))
    }
}

/// The `value` of the member `name` of `row` in the form the server gives it.
fn text_of(row: &str, name: &String, value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::Bool(yes) => Some(if *yes { "t" } else { "f" }.to_owned()),
        Value::String(text) => Some(text.clone()),
        // The scale of a numeric is part of its text.
        Value::Number(_) => json_field_text(row, name).map(str::to_owned),
        other => Some(other.to_string()),
    }
}

fn destination(
    plan: &DeliveryPlan,
    table: Option<&TableName>,
    [stream, topic]: [Option<String>; 2],
    why: &mut Vec<String>,
) -> Option<TopicName> {
    let routing = &plan.routing;
    if let Some((table, to)) = routing.by_table.iter().find(|(other, _)| Some(other) == table) {
        why.push(format!("by_table sends {table} to {to}"));
        return Some(to.clone());
    }
    if let Some(to) = &routing.bound {
        why.push(format!("everything of the source goes to {to}"));
        return Some(to.clone());
    }
    if let (Some(template), Some(table)) = (&plan.template, table) {
        let to = template.destination(&table.schema, &table.name);
        why.push(format!("the templates send {table} to {to}"));
        return Some(to);
    }
    let default = routing.default.as_ref();
    if routing.topic_column.is_none() && routing.stream_column.is_none() {
        let words = missing_words(plan);
        why.push(format!("by_table does not name {}: {words}", table?));
        let is_default = routing.on_missing_destination == OnMissingDestination::Default;
        return default.filter(|_| is_default).cloned();
    }
    let mut part = |key: &str, column: &Option<String>, own: Option<String>, default: &str| {
        why.push(match (column, &own) {
            (None, _) => format!("default_{key} is {default:?}, and no column says otherwise"),
            (Some(column), Some(text)) => format!("{key}_column {column:?} is {text:?}"),
            (Some(column), None) => {
                format!("{key}_column {column:?} is NULL or missing: default_{key} {default:?}")
            }
        });
        own.unwrap_or_else(|| default.to_owned())
    };
    let default = default?;
    let stream = part("stream", &routing.stream_column, stream, &default.stream);
    let topic = part("topic", &routing.topic_column, topic, &default.topic);
    Some(TopicName::new(&stream, &topic))
}

fn missing_words(plan: &DeliveryPlan) -> String {
    let words = match plan.routing.on_missing_destination {
        _ if plan.dead_letters_unmatched => "becomes a dead letter",
        OnMissingDestination::Default => "goes to the default",
        OnMissingDestination::Drop => "is dropped",
        OnMissingDestination::Error => "waits",
    };
    format!("by on_missing_destination it {words}")
}

fn partition(
    routing: &RoutingPlan,
    request: PartitionRequest,
    partitions: u32,
    key: &[String],
    why: &mut Vec<String>,
) -> Option<u32> {
    let by_identity = routing.partition_by == PartitionBy::Identity;
    let id = request.resolve_partition(partitions, 0);
    why.push(match (request, &routing.partition_key_column) {
        (PartitionRequest::Balanced, Some(column)) => {
            format!("partition key {column:?} is NULL or missing: any partition")
        }
        (PartitionRequest::Balanced, None) if by_identity => {
            let words = if key.is_empty() {
                "name the key columns with --key to see the partition of this row"
            } else {
                "the key is NULL: any partition"
            };
            format!("partition_by = \"identity\": {words}")
        }
        (PartitionRequest::Balanced, None) => return None,
        (PartitionRequest::Hash(_), column) => {
            let what = column.clone().unwrap_or_else(|| key.join(", "));
            format!("the key {what} falls on partition {id} of {partitions}")
        }
        _ if id < partitions => format!("the row asks for partition {id} of {partitions}"),
        _ => format!("the row asks for a partition that {partitions} partitions lack"),
    });
    (request != PartitionRequest::Balanced).then_some(id)
}

fn verdict(
    plan: &DeliveryPlan,
    routed: Routed,
    outside: bool,
) -> (&'static str, Option<&'static str>) {
    match routed {
        Routed::Destination(..) if outside => {
            let reason = Reason::PartitionIdOutOfRange;
            (refusal(&plan.routing, reason), Some(reason.as_str()))
        }
        Routed::Destination(..) => ("send", None),
        Routed::Held(_, _, reason) => ("hold", Some(reason.as_str())),
        Routed::Unmatched(_) if plan.dead_letters_unmatched => {
            ("dead_letter", Some("no_destination"))
        }
        Routed::Unmatched(_) => ("hold", Some("no_destination")),
        Routed::DeadLetter(_, reason) => ("dead_letter", Some(reason.as_str())),
        Routed::Dropped(reason) => ("drop", Some(reason.map_or("no_destination", Reason::as_str))),
    }
}

/// The verdict of a message that is refused for this reason.
fn refusal(routing: &RoutingPlan, reason: Reason) -> &'static str {
    match disposition(&routing.admission, reason) {
        Disposition::Keep => "hold",
        Disposition::Drop => "drop",
        Disposition::DeadLetter => "dead_letter",
    }
}

fn verdict_words(verdict: &str, reason: Option<&str>) -> String {
    let Some(reason) = reason else { return "admission lets it through".to_owned() };
    let words = match reason {
        "unknown" => "the allowlist does not name the destination",
        "denylist" => "the denylist names the destination",
        "invalid_name" => "Iggy has no stream or topic of that name",
        "partition_id_out_of_range" => "the topic has no such partition",
        "not_captured" => return "all that would hold if the table were captured".to_owned(),
        "empty_array" => return "an empty array makes no message".to_owned(),
        UNREADABLE_PAYLOAD_REASON => "a transform refuses its payload",
        "cap" => "max_destinations is reached",
        _ => "nothing names a destination",
    };
    let then = match verdict {
        "hold" => "it waits, and nothing of its destination passes it",
        "drop" => "it is counted and dropped",
        _ => "it goes to the dead-letter topic",
    };
    format!("{words}: {then}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::CapturePlan;
    use crate::fanout::fixture::{plan, routed};

    fn explained(plan: &Arc<CapturePlan>, table: &str, row: &str, key: &[&str]) -> Explanation {
        let key: Vec<String> = key.iter().map(|column| (*column).to_owned()).collect();
        explain(plan, &TableName::parse(table).unwrap(), row, &key).unwrap()
    }

    fn shown(explanation: &Explanation) -> (String, Option<u32>, &'static str, &'static str) {
        let to = explanation.destination.as_ref().map_or("-".to_owned(), TopicName::to_string);
        (to, explanation.partition, explanation.verdict, explanation.reason.unwrap_or_default())
    }

    fn keyed(encoding: &str) -> Arc<CapturePlan> {
        routed(&format!(
            "strip_routing_columns = true\npartition_key_column = \"user\"\n\
             partition_key_encoding = \"{encoding}\"\n[sources.shop.routing.by_table]\n\
             orders = {{ stream = \"commerce\", topic = \"orders\" }}\n\
             [sources.shop.routing.topic_defaults]\npartitions_count = 4\n\
             [sources.shop.routing.admission]\nmode = \"allowlist\"\n\
             allowlist = [{{ stream = \"commerce\", topic = \"*\" }}, \
             {{ stream = \"default\", topic = \"unknown\" }}]"
        ))
    }

    #[test]
    fn a_row_is_explained_step_by_step() {
        let plan = keyed("bytes");
        let row = r#"{"id": 1, "topic": "x", "stream": null, "user": "abc"}"#;
        let seen = explained(&plan, "events", row, &[]);
        assert_eq!(shown(&seen), ("default/x".into(), Some(3), "hold", "unknown"));
        assert_eq!(seen.stripped, ["topic"], "the default stream does not say NULL");
        let why = seen.why.join("\n");
        for piece in [
            "stream_column \"stream\" is NULL",
            "topic_column \"topic\" is \"x\"",
            "the key user falls on partition 3 of 4",
            "the allowlist does not name",
        ] {
            assert!(why.contains(piece), "{piece}:\n{why}");
        }
        let seen = explained(&plan, "orders", row, &[]);
        assert_eq!(shown(&seen), ("commerce/orders".into(), Some(3), "send", ""));
        assert!(seen.stripped.is_empty(), "{:?}", seen.stripped);
        assert!(seen.why[0].contains("by_table sends public.orders"), "{:?}", seen.why);
    }

    #[test]
    fn the_columns_of_a_key_count_in_the_order_they_are_named_in() {
        let plan = routed(
            "partition_by = \"identity\"\n[sources.shop.routing.topic_defaults]\n\
             partitions_count = 1000",
        );
        for (key, texts) in [(["tenant", "id"], ["t", "1"]), (["id", "tenant"], ["1", "t"])] {
            let texts = texts.iter().map(|text| Some(text.as_bytes()));
            let PartitionRequest::Hash(hash) = crate::fanout::partition::identity(2, texts) else {
                panic!()
            };
            let seen = explained(&plan, "events", r#"{"id": 1, "tenant": "t"}"#, &key);
            assert_eq!(seen.partition, Some(hash % 1000));
        }
    }

    #[test]
    fn values_count_in_the_form_the_server_gives_them() {
        let plan = keyed("bytes");
        for (value, text) in [("7", "7"), ("true", "true"), ("1.50", "1.50"), ("\"7\"", "7")] {
            let row = format!("{{\"topic\": {value}, \"stream\": \"commerce\"}}");
            let seen = explained(&plan, "events", &row, &[]);
            assert_eq!(shown(&seen).0, format!("commerce/{text}"));
        }
    }

    #[test]
    fn partitions_are_explained_for_every_kind_of_key() {
        let ids = keyed("partition_id");
        let of = |user: &str| format!("{{\"stream\": \"commerce\", \"user\": {user}}}");
        let seen = explained(&ids, "events", &of("3"), &[]);
        assert_eq!(shown(&seen), ("commerce/unknown".into(), Some(3), "send", ""));
        let seen = explained(&ids, "events", &of("4"), &[]);
        assert_eq!((seen.verdict, seen.reason), ("hold", Some("partition_id_out_of_range")));
        let seen = explained(&ids, "events", &of("null"), &[]);
        assert_eq!((seen.partition, seen.verdict), (None, "send"));
        let identity = routed(
            "partition_by = \"identity\"\n[sources.shop.routing.topic_defaults]\n\
             partitions_count = 4",
        );
        let row = r#"{"id": "abc"}"#;
        assert_eq!(explained(&identity, "events", row, &["id"]).partition, Some(3));
        let seen = explained(&identity, "events", row, &[]);
        assert!(seen.partition.is_none() && seen.why.join(" ").contains("--key"));
    }

    #[test]
    fn missing_destinations_and_bound_sources_are_explained() {
        let bound = plan("stream = \"s\"\ntopic = \"t\"");
        let seen = explained(&bound, "anything", "{}", &[]);
        assert_eq!(shown(&seen), ("s/t".into(), None, "send", ""));
        let by_table = plan(
            "[sources.shop.routing.by_table]\norders = { stream = \"c\", topic = \"o\" }\n\
             [sources.shop.routing.admission]\non_missing_destination = \"drop\"",
        );
        let seen = explained(&by_table, "events", "{}", &[]);
        assert_eq!(shown(&seen), ("-".into(), None, "drop", "no_destination"));
    }

    #[test]
    fn rows_that_are_none_are_refused_in_words() {
        let plan = keyed("bytes");
        let table = TableName::parse("events").unwrap();
        for row in ["", "[1]", "{\"a\": }", "7"] {
            let error = explain(&plan, &table, row, &[]).unwrap_err();
            assert!(error.contains("no JSON object"), "{row}: {error}");
        }
        let error = explain(&plan, &table, "{}", &["id".to_owned()]).unwrap_err();
        assert!(error.contains("key column \"id\" is not in the row"), "{error}");
    }

    #[test]
    fn expectations_name_the_first_difference() {
        let seen = explained(&keyed("bytes"), "orders", r#"{"user": "abc"}"#, &[]);
        let expect = |stream: &str, topic: &str| Expectation {
            stream: Some(stream.to_owned()),
            topic: Some(topic.to_owned()),
            ..Expectation::default()
        };
        assert_eq!(seen.differs(&expect("commerce", "orders")), None);
        let differs = seen.differs(&expect("commerce", "events")).unwrap();
        assert_eq!(differs, "topic orders, expected events");
        let partition = Expectation { partition: Some(0), ..expect("commerce", "orders") };
        assert_eq!(seen.differs(&partition).unwrap(), "partition 3, expected 0");
        let verdict = Expectation { verdict: Some("drop".into()), ..Expectation::default() };
        assert_eq!(seen.differs(&verdict).unwrap(), "verdict send, expected drop");
        let reason = Expectation { reason: Some("cap".into()), ..Expectation::default() };
        assert_eq!(seen.differs(&reason).unwrap(), "reason none, expected cap");
    }
}
