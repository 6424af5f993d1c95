//! Shows how a sample message would be transformed and routed, for `tidegate route explain` and the
//! routing tests. It runs the rules, transforms and admission of the daemon, and [`steps`]
//! describes what they did. `ingest::sample` builds the message.

mod steps;

use super::admission::{Disposition, disposition};
use super::dead_letter::{INVALID_PAYLOAD, SET_ASIDE, WITHOUT_PAYLOAD};
use super::partition::PartitionRequest;
use super::producer::Producer;
use super::route::{BoundRoute, Routed};
use super::rules::lossy_name;
use super::transform::{TransformOutcome, TransformedMessage, UNREADABLE_PAYLOAD_REASON};
use super::writer::{PayloadDefect, SourceMessage};
use crate::batch::TopicName;
use crate::config::{
    DeliveryPlan, Expectation, OnMissingDestination, PartitionBy, RoutingPlan, Transform,
};
use crate::status::delivery::Reason;

/// The reason of the verdict for a message that a rule drops.
const DROPPED_BY_RULE: &str = "rule";
/// The most undecided rules that an explanation names.
const MAX_SHOWN_DOUBTS: usize = 8;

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
    /// The payload after the transforms, if the sample has one.
    pub payload: Option<String>,
    /// The number of the rule that matched. The first entry of `[[routing.rules]]` is number 1.
    pub rule: Option<usize>,
}

/// Routes the messages that one sample becomes.
pub(crate) struct Explainer<'a> {
    pub producer: &'a mut Producer,
    /// The names of the row's key columns.
    pub key: &'a [String],
    /// Whether the source reads the sample's table at all.
    pub is_captured: bool,
    /// The steps that have not been reported yet.
    pub why: Vec<String>,
}

impl Explainer<'_> {
    /// Explains a message, or each element of its split, so the list is never empty. It fails if a
    /// rule or a transform needs the payload, and the message cannot give one.
    pub fn explain<M: SourceMessage>(
        mut self,
        route: &BoundRoute,
        message: M,
    ) -> Result<Vec<Explanation>, M::Error> {
        let plan = self.producer.plan.clone();
        let mut buffers = std::mem::take(&mut self.producer.transform_buffers);
        let step =
            |it: &Transform, outcome: TransformOutcome<'_>| steps::of_transform(&plan, it, outcome);
        let mut message = TransformedMessage::untransformed(route, message);
        let why = &mut self.why;
        let ran = message.route_and_transform(&mut buffers, |it, seen| why.push(step(it, seen)));
        let mut explained = Vec::new();
        loop {
            let rendered = match (&ran, message.is_dropped()) {
                (Ok(()), false) => message.render_payload(&mut buffers),
                _ => Ok(()),
            };
            let error = ran.as_ref().err().or(rendered.as_ref().err());
            let defect = error.and_then(|error| message.payload_defect(error));
            if ran.is_err() && defect.is_none() {
                return ran.map(|()| explained);
            }
            explained.push(self.explain_one(&message, defect));
            let why = &mut self.why;
            if !message.advance_to_next_element(&mut buffers, |it, seen| why.push(step(it, seen))) {
                return Ok(explained);
            }
        }
    }

    fn explain_one(
        &mut self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        defect: Option<PayloadDefect>,
    ) -> Explanation {
        let Producer { plan, router, destinations, .. } = &mut *self.producer;
        let routing = &plan.routing;
        let mut why = std::mem::take(&mut self.why);
        let doubts = message.decisions.doubts.iter().take(MAX_SHOWN_DOUBTS);
        why.extend(doubts.map(|doubt| message.describe_doubt(doubt)));
        let partitions = routing.topic_defaults.partitions_count;
        let mut to = None;
        let mut id = None;
        let mut payload = None;
        let (verdict, reason) = if message.is_empty_split() {
            ("drop", Some("empty_array"))
        } else if let Some(unreadable) = message.decisions.unreadable_and_refused {
            (verdict_of_policy(unreadable.disposition(plan)), Some(UNREADABLE_PAYLOAD_REASON))
        } else if message.is_dropped() {
            why.extend(steps::of_rules(message));
            ("drop", Some(DROPPED_BY_RULE))
        } else {
            let intent = message.intent();
            let routed = router.admit(destinations, intent);
            let has_destination = !matches!(
                routed,
                Routed::Unmatched(_) | Routed::SetAside(_) | Routed::Dropped(None)
            );
            to = has_destination.then(|| lossy_name(router.names(intent)));
            why.extend(steps::of_rules(message));
            id = partition(message, partitions, self.key, &mut why);
            why.extend(steps::of_moves(plan, message.route));
            payload = message.payload().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
            let is_outside = intent.partition.resolve_partition(partitions, 0) >= partitions;
            let becomes_letter = defect.as_ref().is_some_and(|it| it.becomes_letter(plan));
            match (defect, becomes_letter) {
                (Some(PayloadDefect::Missing), true) => ("dead_letter", Some(WITHOUT_PAYLOAD)),
                (Some(PayloadDefect::Invalid(_)), true) => ("dead_letter", Some(INVALID_PAYLOAD)),
                (defect, _) => {
                    why.extend(defect.map(steps::of_defect));
                    verdict(plan, routed, is_outside)
                }
            }
        };
        let (verdict, reason) =
            if self.is_captured { (verdict, reason) } else { ("drop", Some("not_captured")) };
        why.push(verdict_words(verdict, reason));
        let is_letter = verdict == "dead_letter";
        let stripped = message.route.columns_read_by_routing();
        let mut stripped = Vec::from_iter(
            stripped.filter(|(index, _)| !is_letter && message.stripped_columns().contains(index)),
        );
        stripped.sort_unstable();
        stripped.dedup();
        Explanation {
            destination: to,
            partition: id,
            partitions,
            verdict,
            reason,
            dead_letter: routing.admission.dead_letter.clone().filter(|_| is_letter),
            stripped: stripped.into_iter().map(|(_, name)| name.to_owned()).collect(),
            why,
            payload,
            rule: message.written_rule_index().map(|it| it + 1),
        }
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

/// The partition of the message, if it asks for one, in a topic of `partitions`.
fn partition(
    message: &TransformedMessage<'_, impl SourceMessage>,
    partitions: u32,
    key: &[String],
    why: &mut Vec<String>,
) -> Option<u32> {
    let routing = &message.route.rules.plan.routing;
    let request = message.intent().partition;
    let decisions = &message.decisions;
    let of_rule = decisions.choice.as_ref().and_then(|choice| choice.key_hash);
    // The steps of a rule and of a transform have named their key already.
    if of_rule.or(decisions.key_hash).is_some() {
        return Some(request.resolve_partition(partitions, 0));
    }
    let by_identity = match routing.partition_by {
        PartitionBy::Identity => true,
        PartitionBy::Auto | PartitionBy::Table => {
            partitions > 1 && message.route.table.name.is_some()
        }
        PartitionBy::Balanced => false,
    };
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
            format!("rows are partitioned by their identity: {words}")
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
        Routed::Unmatched(_)
            if plan.routing.on_missing_destination == OnMissingDestination::DeadLetter =>
        {
            ("dead_letter", Some("no_destination"))
        }
        Routed::Unmatched(_) => ("hold", Some("no_destination")),
        Routed::SetAside(_) => ("dead_letter", Some(SET_ASIDE)),
        Routed::DeadLetter(_, reason) => ("dead_letter", Some(reason.as_str())),
        Routed::Dropped(reason) => ("drop", Some(reason.map_or("no_destination", Reason::as_str))),
    }
}

/// The verdict of a message that is refused for this reason.
fn refusal(routing: &RoutingPlan, reason: Reason) -> &'static str {
    verdict_of_policy(disposition(&routing.admission, reason))
}

fn verdict_of_policy(policy: Disposition) -> &'static str {
    match policy {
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
        "numeric_name" => "Iggy's clients take that name for a numeric id",
        "partition_id_out_of_range" => "the topic has no such partition",
        "not_captured" => return "all that would hold if the table were captured".to_owned(),
        DROPPED_BY_RULE => return "the rule drops it, which is counted and no loss".to_owned(),
        INVALID_PAYLOAD => "payload_column does not have the format of payload_format",
        WITHOUT_PAYLOAD => "payload_column is NULL or empty",
        "empty_array" => return "an empty array makes no message".to_owned(),
        UNREADABLE_PAYLOAD_REASON => "a rule or a transform cannot read it",
        SET_ASIDE => "the rule sets it aside",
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
    use crate::config::{RoutedPlan, Sample, TableName};
    use crate::fanout::fixture::{ROUTING, source as plan};
    use crate::ingest::sample;

    fn routed(lines: &str) -> RoutedPlan {
        plan(&format!("{ROUTING}{lines}"))
    }

    fn explain(
        plan: &RoutedPlan,
        table: &TableName,
        row: &str,
        key: &[String],
    ) -> Result<Explanation, String> {
        let table = Some(table.clone());
        let row = Some(row.to_owned());
        let sample = Sample { table, row, key: key.to_vec(), ..Sample::default() };
        Ok(sample::explain(plan, &sample)?.swap_remove(0))
    }

    fn explained(plan: &RoutedPlan, table: &str, row: &str, key: &[&str]) -> Explanation {
        let key: Vec<String> = key.iter().map(|column| (*column).to_owned()).collect();
        explain(plan, &TableName::parse(table).unwrap(), row, &key).unwrap()
    }

    fn shown(explanation: &Explanation) -> (String, Option<u32>, &'static str, &'static str) {
        let to = explanation.destination.as_ref().map_or("-".to_owned(), TopicName::to_string);
        (to, explanation.partition, explanation.verdict, explanation.reason.unwrap_or_default())
    }

    fn keyed(encoding: &str) -> RoutedPlan {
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
