//! Reads where a source's messages go: either the `[sources.<key>.routing]` table, or the keys
//! `stream` and `topic` of a source that has a single destination.
//!
//! [`admission`] reads which destinations are allowed and how they are created. [`reachability`]
//! warns about destinations that no message can reach.

pub(super) mod admission;
pub(super) mod changes;
pub(super) mod moves;
pub(super) mod prefixes;
mod reachability;
pub(super) mod segment_size;
pub(super) mod template;

use self::admission::{read_admission, read_breaker, read_prewarm, read_topic_defaults};
use super::capture_plan::{TableName, TableSelection};
use super::reader::{ExpandedText, Section, words};
use super::routed::DeliveryPlan;
use super::routing_plan::{
    AdmissionPlan, KeyEncoding, OnMissingDestination, PartitionBy, RoutingPlan, TopicDefaults,
};
use super::rules::read::has_rules;
use super::sources::postgres_cdc::{column, parse_table};
use super::sources::{checked_name, read_topic};
use super::transforms::route_table;
use crate::batch::TopicName;

pub(super) const DESTINATION_KEYS: &[&str] = &["stream", "topic"];

/// Keys that derive a destination from the row.
const DERIVING_KEYS: &[&str] = &[
    "topic_column",
    "stream_column",
    "default_topic",
    "default_stream",
    "strip_routing_columns",
    "partition_key_column",
    "partition_key_encoding",
    "partition_by",
    "by_table",
    "by_prefix",
    "stream_template",
    "topic_template",
];
/// Keys that name a stream or topic. They conflict with a source's own `stream` and `topic`.
pub(super) const NAMING_KEYS: &[&str] = &[
    "topic_column",
    "stream_column",
    "default_topic",
    "default_stream",
    "strip_routing_columns",
    "by_table",
    "by_prefix",
    "stream_template",
    "topic_template",
];
const BOUND_EXAMPLE: &str = "write stream = \"…\" and topic = \"…\" in the source, or a table \
                             [sources.<name>.routing] with topic_column, by_table or rules";
const ROUTE_EXAMPLE: &str = "[[sources.<name>.routing.rules]] with topic = \"{field.type}\"";

/// The routing of a source whose messages have neither a table nor columns; `None` if it has
/// errors.
pub(super) fn read_payload_routing(section: &Section<'_>) -> Option<RoutingPlan> {
    let routing = routing_table(section)?;
    if route_table(section).is_some() {
        return read_table(section, &routing, None);
    }
    let expected = "stream and topic for one destination, or rules";
    let has_rules = has_rules(section);
    let mut of_rows =
        DERIVING_KEYS.iter().filter(|key| !(has_rules && key.starts_with("default_")));
    if let Some(key) = of_rows.find(|key| routing.has(key)) {
        let advice = format!("remove the key; to route by a field, write {ROUTE_EXAMPLE}");
        routing.fail(key, words("the source has no columns or tables", expected, advice));
        return None;
    }
    if !has_rules && !DESTINATION_KEYS.iter().any(|key| section.has(key)) {
        let advice = format!("write stream = \"…\" and topic = \"…\", or {ROUTE_EXAMPLE}");
        section.fail("stream", words("no destination is configured", expected, advice));
        return None;
    }
    read_table(section, &routing, None)
}

/// The routing of a plug-in, whose messages name their destinations unless the file does.
pub(super) fn read_plugin_routing(section: &Section<'_>) -> Option<RoutingPlan> {
    if route_table(section).is_some() || DESTINATION_KEYS.iter().any(|key| section.has(key)) {
        return read_payload_routing(section);
    }
    let routing = routing_table(section)?;
    let mut of_rows = DERIVING_KEYS.iter().filter(|key| !key.starts_with("default_"));
    if let Some(key) = of_rows.find(|key| routing.has(key)) {
        let expected = "messages that name their own destination and partition";
        routing.fail(key, words("the source has no columns or tables", expected, "remove the key"));
        return None;
    }
    let default = read_defaults(&routing, has_rules(section));
    let topic_defaults = read_topic_defaults(&routing);
    let admission = read_admission(section, &routing);
    let missing = read_missing(&routing, &routing);
    let plan = RoutingPlan {
        bound: None,
        topic_column: None,
        stream_column: None,
        strip: false,
        partition_key_column: None,
        partition_key_encoding: KeyEncoding::Bytes,
        partition_by: PartitionBy::Balanced,
        by_table: Vec::new(),
        topic_defaults,
        breaker: read_breaker(&routing),
        startup_prewarm_deadline: read_prewarm(&routing),
        default: default?,
        admission: admission?,
        on_missing_destination: missing?,
    };
    check_missing(&routing, &plan, "the routing");
    check_admitted(section, &routing, &plan);
    check_cap(&routing, &plan, plan.literals().len());
    Some(plan)
}

/// The routing of a source with `tables`; `None` if it has errors.
pub(super) fn read_routing(
    section: &Section<'_>,
    tables: Option<&TableSelection>,
) -> Option<RoutingPlan> {
    read_table(section, &routing_table(section)?, tables)
}

/// Derives the source's rules from its keys, and checks their destinations against admission.
pub(super) fn complete(section: &Section<'_>, plan: &mut DeliveryPlan) {
    plan.update_rules();
    let has_key = plan.routing.partition_key_column.is_some() || plan.partition_key().is_some();
    if has_key && plan.routing.partition_by == PartitionBy::Auto {
        plan.routing.partition_by = PartitionBy::Balanced;
    }
    if has_rules(section) && plan.route().is_none() {
        check_cap(&section.table_or_empty("routing"), &plan.routing, plan.literals().len());
    }
    let (Some(route), Some(table)) = (plan.route(), route_table(section)) else { return };
    let routing = section.table_or_empty("routing");
    plan.routing.default = route.default.clone();
    check_missing(&routing, &plan.routing, "transforms.route");
    check_admitted(section, &table, &plan.routing);
    check_cap(&routing, &plan.routing, plan.literals().len());
    reachability::warn_route(&routing, &table, plan);
}

/// The table `routing`, which may be absent; `None` if the key has another type.
fn routing_table<'t>(section: &Section<'t>) -> Option<Section<'t>> {
    let routing = match section.table("routing") {
        Some(routing) => routing,
        None if section.has("routing") => return None,
        None => section.empty_table("routing"),
    };
    routing.refuse_unknown("routing");
    Some(routing)
}

/// Reads the `routing` table of the source `section`.
fn read_table(
    section: &Section<'_>,
    routing: &Section<'_>,
    tables: Option<&TableSelection>,
) -> Option<RoutingPlan> {
    let route = route_table(section);
    let has_rows = tables.is_some();
    let bound = match route {
        Some(_) => refuse_next_to_route(section, routing, has_rows).map(|()| Some(None))?,
        None => read_bound(section, routing),
    };
    let names_topics = prefixes::is_listed(section) || has_rules(section);
    let defaults = read_defaults(routing, names_topics);
    let topic_defaults = read_topic_defaults(routing);
    let keys = read_partitioning(routing, &topic_defaults, has_rows);
    let by_table = read_by_table(routing);
    let breaker = read_breaker(routing);
    let prewarm = read_prewarm(routing);
    let admission = read_admission(section, routing);
    let missing = read_missing(routing, route.as_ref().unwrap_or(routing));
    let strip = routing.boolean("strip_routing_columns").unwrap_or(false);
    let [topic_column, stream_column] =
        ["topic_column", "stream_column"].map(|key| optional(routing, key));
    let bound = bound?;
    let defaults = defaults?;
    let admission = admission?;
    let by_table = by_table?;
    let plan = RoutingPlan {
        bound,
        topic_column: topic_column?,
        stream_column: stream_column?,
        default: defaults,
        strip,
        partition_key_column: optional(routing, "partition_key_column")?,
        partition_key_encoding: keys.0,
        partition_by: keys.1,
        by_table: by_table.iter().map(|entry| (entry.table.clone(), entry.to.clone())).collect(),
        topic_defaults,
        admission,
        breaker,
        on_missing_destination: missing?,
        startup_prewarm_deadline: prewarm,
    };
    // The destinations of a route transform are checked by `complete`.
    if route.is_none() {
        if has_rows {
            record_row_defaults(routing, &plan);
        }
        check_strip(routing, &plan);
        check_missing(routing, &plan, "the routing");
        check_admitted(section, routing, &plan);
        if !has_rules(section) {
            check_cap(routing, &plan, plan.literals().len());
        }
        let is_open_ended = names_topics || template::is_set(routing);
        reachability::warn(routing, &plan, &by_table, tables, is_open_ended);
    }
    Some(plan)
}

/// Records the defaults of the keys that only rows have, where the file could state them.
fn record_row_defaults(routing: &Section<'_>, plan: &RoutingPlan) {
    if plan.topic_column.is_some() || plan.stream_column.is_some() {
        routing.record_default("strip_routing_columns", plan.strip);
    }
    if plan.partition_key_column.is_some() {
        routing.record_default("partition_key_encoding", "bytes");
    }
}

/// A route transform gives each message its whole destination, so any other key that names or
/// derives one is a mistake. `None`: there is such a key. Rows that the transform gives no key are
/// placed by `partition_by`.
fn refuse_next_to_route(
    section: &Section<'_>,
    routing: &Section<'_>,
    has_rows: bool,
) -> Option<()> {
    let expected = "one place that says where messages go";
    let mut refused = DERIVING_KEYS.iter().filter(|key| !(has_rows && **key == "partition_by"));
    if let Some(key) = refused.find(|key| routing.has(key)) {
        let seen = format!("transforms.route next to routing.{key}");
        let advice = "keep the routing keys, or the transform; admission, circuit_breaker and \
                      topic_defaults serve both";
        routing.fail(key, words(seen, expected, advice));
        return None;
    }
    let Some(key) = DESTINATION_KEYS.iter().find(|key| section.has(key)) else { return Some(()) };
    let seen = format!("transforms.route next to {key} of the source");
    let advice = "a bound source refuses messages that carry a destination; remove the transform, \
                  or move stream and topic into it as default_stream and default_topic";
    section.fail(key, words(seen, expected, advice));
    None
}

/// One entry of `by_table` and its position in the file.
pub(super) struct TableEntry<'t> {
    pub table: TableName,
    pub to: TopicName,
    pub entry: Section<'t>,
}

/// `Some(None)`: absent; `None`: a finding.
fn optional(section: &Section<'_>, key: &str) -> Option<Option<String>> {
    if section.has(key) { column(section, key).map(Some) } else { Some(None) }
}

fn read_bound(section: &Section<'_>, routing: &Section<'_>) -> Option<Option<TopicName>> {
    let [stream, topic] = DESTINATION_KEYS else { return None };
    let naming = NAMING_KEYS.iter().find(|key| routing.has(key));
    match (section.has(stream), section.has(topic), naming) {
        (false, false, Some(_)) => Some(None),
        (false, false, None) if has_rules(section) => Some(None),
        (false, false, None) => {
            let seen = "no destination is configured";
            let expected = "stream and topic for one destination, or a routing";
            section.fail(stream, words(seen, expected, BOUND_EXAMPLE));
            None
        }
        (true, true, None) => read_topic(section).map(Some),
        (has_stream, _, Some(naming)) => {
            let key = if has_stream { stream } else { topic };
            let seen = format!("{key} of the source next to routing.{naming}");
            let expected = "one place that says where messages go";
            let advice = "remove stream and topic, or the routing; what has no destination of its \
                          own goes to routing.default_stream and default_topic";
            section.fail(key, words(seen, expected, advice));
            None
        }
        (has_stream, _, None) => {
            let (there, missing) = if has_stream { (stream, topic) } else { (topic, stream) };
            let seen = format!("{there} without {missing}");
            let advice = format!("add {missing} = \"…\"");
            section.fail(missing, words(seen, "both of them", advice));
            None
        }
    }
}

/// A routing column needs a default for rows that have no value in it. Logical messages and rules
/// name their topics, so a source with `names_topics` may have only a default stream.
fn read_defaults(routing: &Section<'_>, names_topics: bool) -> Option<Option<TopicName>> {
    let has = |key| routing.has(key);
    let column = ["topic_column", "stream_column"].into_iter().find(|key| has(key));
    let mut complete = true;
    for (key, own) in [("default_topic", "topic_column"), ("default_stream", "stream_column")] {
        let needed_by = match column {
            _ if has(key) => continue,
            Some(_) if has(own) => format!("{own} without {key}"),
            Some(column) => format!("{column} without {key}, and no {own} either"),
            None if has("default_topic") || has("default_stream") && !names_topics => {
                let other = if key == "default_topic" { "default_stream" } else { "default_topic" };
                format!("{other} without {key}")
            }
            None => continue,
        };
        let expected = format!("{key}, for rows whose column is NULL or missing");
        routing.fail(key, words(needed_by, expected, format!("add {key} = \"…\"")));
        complete = false;
    }
    let [stream, topic] = ["default_stream", "default_topic"].map(|key| checked_name(routing, key));
    if !complete {
        return None;
    }
    if !has("default_topic") {
        return Some(None);
    }
    Some(Some(TopicName::new(&stream?, &topic?)))
}

fn read_partitioning(
    routing: &Section<'_>,
    topic_defaults: &TopicDefaults,
    has_rows: bool,
) -> (KeyEncoding, PartitionBy) {
    let encodings = [
        ("bytes", KeyEncoding::Bytes),
        ("key_u32", KeyEncoding::KeyU32),
        ("partition_id", KeyEncoding::PartitionId),
    ];
    let by = [
        ("auto", PartitionBy::Auto),
        ("balanced", PartitionBy::Balanced),
        ("identity", PartitionBy::Identity),
    ];
    let encoding = routing.choice("partition_key_encoding", &encodings);
    let by = routing.choice("partition_by", &by);
    let has_column = routing.has("partition_key_column");
    if routing.has("partition_key_encoding") && !has_column {
        let seen = "partition_key_encoding without partition_key_column";
        let advice = "add partition_key_column, or remove the encoding";
        routing.fail("partition_key_encoding", words(seen, "both or neither", advice));
    }
    if has_column && by == Some(PartitionBy::Identity) {
        let seen = "partition_by = \"identity\" next to partition_key_column";
        let advice = "keep the column, or let the primary key decide";
        routing.fail("partition_by", words(seen, "one key", advice));
    }
    if encoding == Some(KeyEncoding::PartitionId) && topic_defaults.partitions_count < 2 {
        let seen = format!(
            "\"partition_id\" with topic_defaults.partitions_count = {}",
            topic_defaults.partitions_count
        );
        let advice = "set partitions_count in [….routing.topic_defaults] to the number of \
            partitions that the column's values refer to";
        routing.fail("partition_key_encoding", words(seen, "a count above 1", advice));
    }
    if has_rows && !has_column {
        routing.record_default("partition_by", "auto");
    }
    let usual = if has_rows { PartitionBy::Auto } else { PartitionBy::Balanced };
    (encoding.unwrap_or(KeyEncoding::Bytes), by.unwrap_or(usual))
}

fn read_by_table<'t>(routing: &Section<'t>) -> Option<Vec<TableEntry<'t>>> {
    let Some(section) = routing.table("by_table") else {
        return (!routing.has("by_table")).then(Vec::new);
    };
    let mut entries: Vec<TableEntry<'t>> = Vec::new();
    let mut good = true;
    let mut sections = section.tables();
    let wrong_type = section.keys() != sections.len();
    // In the order of the file.
    sections.sort_by_key(|(_, entry)| entry.at());
    for (key, entry) in sections {
        let text = ExpandedText { value: key.to_owned(), shown: key.to_owned() };
        let table = match parse_table(&text) {
            Ok(table) => table,
            Err(said) => {
                entry.fail_here(said);
                good = false;
                continue;
            }
        };
        if entries.iter().any(|other| other.table == table) {
            let seen = format!("{table} has a destination already");
            entry.fail_here(words(seen, "each table once", "remove one of the two"));
            good = false;
        }
        match read_destination(&entry) {
            Some(to) => entries.push(TableEntry { table, to, entry }),
            None => good = false,
        }
    }
    (good && !wrong_type).then_some(entries)
}

/// `{ stream = …, topic = … }`, both literal.
pub(super) fn read_destination(entry: &Section<'_>) -> Option<TopicName> {
    entry.refuse_unknown("destination");
    read_topic(entry)
}

/// Without the key, messages go to the default destination if the table `defaults` has one.
fn read_missing(routing: &Section<'_>, defaults: &Section<'_>) -> Option<OnMissingDestination> {
    let has_default = defaults.has("default_topic") && defaults.has("default_stream");
    let choices = [
        ("default", OnMissingDestination::Default),
        ("drop", OnMissingDestination::Drop),
        ("error", OnMissingDestination::Error),
        ("dead_letter", OnMissingDestination::DeadLetter),
    ];
    let admission = routing.table_or_empty("admission");
    if !admission.has("on_missing_destination") {
        let [default, _, error, _] = choices;
        let (word, usual) = if has_default { default } else { error };
        admission.record_default("on_missing_destination", word);
        return Some(usual);
    }
    admission.choice("on_missing_destination", &choices)
}

fn check_strip(routing: &Section<'_>, plan: &RoutingPlan) {
    if plan.strip && plan.topic_column.is_none() && plan.stream_column.is_none() {
        let expected = "topic_column or stream_column, which it leaves out of the payload";
        let advice = "name a column, or remove the key";
        let seen = "strip_routing_columns without a routing column";
        routing.fail("strip_routing_columns", words(seen, expected, advice));
    }
}

/// `place` names the table that has the default destination.
fn check_missing(routing: &Section<'_>, plan: &RoutingPlan, place: &str) {
    if plan.on_missing_destination == OnMissingDestination::Default && plan.default.is_none() {
        let Some(admission) = routing.peek_table("admission") else { return };
        let expected = format!("default_stream and default_topic in {place}");
        let advice = "add both, or set on_missing_destination = \"drop\" or \"error\"";
        let seen = "\"default\" without a default destination";
        admission.fail("on_missing_destination", words(seen, expected, advice));
    }
}

/// The default and the bound destination must be admitted. `defaults` has the default's keys.
fn check_admitted(section: &Section<'_>, defaults: &Section<'_>, plan: &RoutingPlan) {
    let refused = |to: &&TopicName| !plan.admission.admits(&to.stream, &to.topic);
    let refusal = |to: &TopicName, what: &str| {
        words(
            format!("admission refuses {to}, which is the {what}"),
            format!("a {what} that is admitted"),
            "list it in the allowlist, take it off the denylist, or name another",
        )
    };
    if let Some(to) = plan.default.as_ref().filter(refused) {
        defaults.fail("default_topic", refusal(to, "default destination"));
    }
    if let Some(to) = plan.bound.as_ref().filter(refused) {
        section.fail("topic", refusal(to, "destination of the source"));
    }
}

/// The `known` destinations that the file names must fit into `max_destinations`.
pub(super) fn check_cap(routing: &Section<'_>, plan: &RoutingPlan, known: usize) {
    let AdmissionPlan { max_destinations, .. } = plan.admission;
    if known > usize::try_from(max_destinations).unwrap_or(usize::MAX) {
        let admission = routing.table_or_empty("admission");
        let seen = format!("{max_destinations}, but the file names {known} destinations");
        let advice = "raise max_destinations; every destination in use counts toward it";
        let expected = format!("{known} or more");
        admission.fail("max_destinations", words(seen, expected, advice));
    }
}
