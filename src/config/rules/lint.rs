//! Checks the written rules against each other and against the rest of their source. It warns of a
//! rule that can never match, and refuses settings with which a rule cannot work.

use std::cmp::Ordering;
use std::mem::discriminant;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use super::read::{KEY, OPERATIONS, rule_tables};
use super::{Condition, RoutingValue, Rule, RuleValue, ValueKind, ValueTest};
use crate::config::number::ComparedNumber;
use crate::config::reader::{Section, list, short, words};
use crate::config::transforms::lint::record_keys;
use crate::config::{
    DeliveryPlan, FileFormat, OnMissingDestination, OnRowMoved, RoutedPlan, Selector, SourcePlan,
    TableName, ValuePattern,
};

/// The headers that a row has without `header_columns`, apart from those that begin `tidegate_`.
const ROW_HEADERS: [&str; 8] =
    ["lsn", "xid", "commit_ts", "table", "op", "prefix", "message_lsn", "transactional"];

/// Records the findings about the rules of the source `section`.
pub(in crate::config) fn check(section: &Section<'_>, plan: &RoutedPlan) {
    let delivery = &plan.delivery;
    let rules = delivery.rules.written();
    if rules.is_empty() {
        return;
    }
    for (index, (rule, table)) in rules.iter().zip(rule_tables(section)).enumerate() {
        let number = index + 1;
        if let Some((why, advice)) = why_it_never_matches(rule, &rules[..index], plan) {
            let seen = format!("rule {number} can never match: {why}");
            table.warn_here(words(seen, "a rule that some message matches", advice));
        }
        if let Some(pattern) = comparison_as_pattern(rule) {
            let seen = format!("{:?} in rule {number} matches only that text", short(&pattern));
            let advice =
                "to compare numbers, write { greater_than = 1000 }, at_least, less_than or at_most";
            table.warn("when", words(seen, "a pattern, or a test of a number", advice));
        }
        let literal = rule.destination.as_ref().and_then(|it| it.literal());
        let admission = &delivery.routing.admission;
        if let Some(to) = literal.filter(|to| !admission.admits(&to.stream, &to.topic)) {
            let seen = format!("admission refuses {to}: no message of rule {number} gets there");
            let advice = "list it in the allowlist, take it off the denylist, or name another";
            table.warn("topic", words(seen, "a destination that is admitted", advice));
        }
        if delivery.on_row_moved == OnRowMoved::DeleteOld && separates_changes(rule) {
            let seen =
                "on_row_moved = \"delete_old\" next to a rule that tells changes apart by op";
            let advice = "remove on_row_moved, or choose the changes with capture_operations";
            table.fail_here(words(seen, "one place for all changes of a row", advice));
        }
    }
    if holds_truncates(plan) {
        let seen = "a TRUNCATE has no columns, so it matches no rule, and waits for a destination";
        let advice = "add default_stream and default_topic to the routing, or a rule with when = \
                      { op = \"TRUNCATE\" }";
        let routing = section.table_or_empty("routing");
        routing.warn(KEY, words(seen, "a destination for every captured operation", advice));
    }
    if delivery.routing.strip && delivery.splits() {
        let seen = "strip_routing_columns next to rules and split";
        let expected = "a payload that is complete before it is split";
        let routing = section.table_or_empty("routing");
        routing.fail("strip_routing_columns", words(seen, expected, "remove the key"));
    }
}

/// A pattern of the rule that reads like a comparison, such as `> 1000`.
fn comparison_as_pattern(rule: &Rule) -> Option<String> {
    let mut tests = rule.conditions.iter().flat_map(Condition::simple_tests);
    tests.find_map(|test| {
        let ValueTest::Pattern(pattern) = test else { return None };
        let number = pattern.as_exact()?.strip_prefix(['<', '>'])?.trim_start_matches(['=', ' ']);
        number.parse::<f64>().ok().map(|_| pattern.to_string())
    })
}

/// Whether the source captures TRUNCATEs, and nothing gives them a destination.
fn holds_truncates(plan: &RoutedPlan) -> bool {
    let delivery = &plan.delivery;
    let may_match = |rule: &Rule| {
        let is_of_row = |value: &RuleValue| value.name.column().is_some();
        let may_hold = |condition: &Condition| match *condition.value.name {
            RoutingValue::Op => condition.holds_for("TRUNCATE"),
            RoutingValue::Column(_) => {
                condition.tests.iter().any(|it| it.holds(ValueKind::NULL, b""))
            }
            _ => true,
        };
        rule.conditions.iter().all(may_hold) && !rule.name_values().any(is_of_row)
    };
    plan.capture().is_some_and(|capture| capture.operations.truncate)
        && delivery.has_columns_in_payload
        && !delivery.changes.truncates_every_partition
        && delivery.routing.on_missing_destination == OnMissingDestination::Error
        && !delivery.rules.all().iter().any(may_match)
}

/// Whether the INSERT, UPDATE and DELETE of one row, or its copy in a snapshot, can fare
/// differently under this rule.
pub(in crate::config) fn separates_changes(rule: &Rule) -> bool {
    let is_op = |value: &RuleValue| *value.name == RoutingValue::Op;
    let separates = |condition: &Condition| {
        let passing = OPERATIONS[..4].iter().filter(|op| condition.holds_for(op)).count();
        is_op(&condition.value) && (1..4).contains(&passing)
    };
    rule.conditions.iter().any(separates)
        || rule.name_values().chain(&rule.partition_key).any(is_op)
}

/// The reason, and what to do about it.
fn why_it_never_matches(
    rule: &Rule,
    earlier: &[Rule],
    plan: &RoutedPlan,
) -> Option<(String, String)> {
    if let Some(index) = earlier.iter().position(|other| takes_all_of(other, rule)) {
        let why = format!("rule {} takes all its messages first", index + 1);
        return Some((why, format!("move it above rule {}, or remove it", index + 1)));
    }
    let mut needed = rule.name_values().collect::<Vec<_>>();
    for condition in &rule.conditions {
        let passes_null = |test: &ValueTest| test.holds(ValueKind::NULL, b"");
        let is_null = |test: &ValueTest| matches!(test, ValueTest::Form(_)) && passes_null(test);
        if condition.tests.iter().all(is_null) && needed.contains(&&condition.value) {
            let why = format!("its destination needs {}, which must be NULL", condition.value.name);
            return Some((why, "name the destination without that value".to_owned()));
        }
        needed.extend((!condition.tests.iter().any(passes_null)).then_some(&condition.value));
    }
    needed
        .into_iter()
        .find_map(|value| why_absent(&value.name, plan))
        .or_else(|| why_no_table(rule, plan))
        .or_else(|| why_no_operation(rule, plan))
}

/// Whether `earlier` certainly matches every message that `later` would.
fn takes_all_of(earlier: &Rule, later: &Rule) -> bool {
    let tests_of = |value: &RuleValue| {
        let condition = later.conditions.iter().find(|it| it.value == *value);
        condition.map(|condition| &condition.tests)
    };
    let holds = |condition: &Condition| {
        let is_covered = |test| condition.tests.iter().any(|wider| covers(wider, test));
        tests_of(&condition.value).is_some_and(|tests| tests.iter().all(is_covered))
    };
    let has_text = |test: &ValueTest| match test {
        ValueTest::Pattern(pattern) => !pattern.to_string().replace('*', "").trim().is_empty(),
        _ => false,
    };
    let is_present = |value: &RuleValue| {
        later.name_values().any(|it| it == value)
            || tests_of(value).is_some_and(|tests| tests.iter().all(has_text))
            || later.values().any(|it| it.name.column().is_some())
                && value.name.of_table("", "").is_some()
    };
    earlier.conditions.iter().all(holds) && earlier.name_values().all(is_present)
}

/// Whether every value that passes `test` certainly passes `wider`.
fn covers(wider: &ValueTest, test: &ValueTest) -> bool {
    match (wider, test) {
        // Only a star can match a star in the other pattern, so it is enough to match its text.
        (ValueTest::Pattern(wider), ValueTest::Pattern(test)) => {
            wider.matches(test.to_string().as_bytes())
        }
        (ValueTest::Form(ValuePattern::IsNotNull), _) => !test.holds(ValueKind::NULL, b""),
        (ValueTest::Range(lowest, highest), ValueTest::Range(low, high)) => {
            reaches(lowest, low, Ordering::Less) && reaches(highest, high, Ordering::Greater)
        }
        (ValueTest::Number(wider), ValueTest::Number(test)) => wider == test,
        _ if discriminant(wider) != discriminant(test) => false,
        _ => format!("{wider:?}") == format!("{test:?}"),
    }
}

/// Whether the end `wider` of a range lies at least as far `outward` as `end`.
fn reaches<'t>(
    wider: &Bound<ComparedNumber<'t>>,
    end: &Bound<ComparedNumber<'t>>,
    outward: Ordering,
) -> bool {
    match (wider, end) {
        (Unbounded, _) => true,
        (_, Unbounded) => false,
        (Excluded(wider), Included(end)) => wider.cmp(end) == outward,
        (Included(wider) | Excluded(wider), Included(end) | Excluded(end)) => {
            wider.cmp(end) != outward.reverse()
        }
    }
}

/// Why no message of the source has this field or header.
fn why_absent(value: &RoutingValue, plan: &RoutedPlan) -> Option<(String, String)> {
    let delivery = &plan.delivery;
    let advice = match (value.selector()?, &plan.source) {
        (Selector::Field(path), _) => {
            let keys = record_keys(plan).filter(|_| !delivery.splits())?;
            if keys.contains(&path[0].as_str()) {
                return None;
            }
            let name = short(&path[0]);
            format!("for a column, write \"column.{name}\"; the envelope has {}", list(&keys))
        }
        (Selector::Header(name), _) if delivery.has_tables && !is_row_header(name, delivery) => {
            format!("for a column, write \"column.{}\"", short(name))
        }
        (Selector::Header(_), SourcePlan::Poller(_) | SourcePlan::Random(_)) => {
            "name a field of the payload instead".to_owned()
        }
        (Selector::Header(_), SourcePlan::File(file))
            if file.path_header.is_none() && file.format == FileFormat::Lines =>
        {
            "for the name of the file, write \"path\"".to_owned()
        }
        _ => return None,
    };
    Some((format!("no message of the source has {}", short(&value.to_string())), advice))
}

fn is_row_header(name: &str, plan: &DeliveryPlan) -> bool {
    let mut known = ROW_HEADERS.into_iter().chain(plan.columns.headers.iter().map(String::as_str));
    name.starts_with("tidegate_") || known.any(|header| header.eq_ignore_ascii_case(name))
}

fn why_no_table(rule: &Rule, plan: &RoutedPlan) -> Option<(String, String)> {
    let tables = plan.rows()?.tables;
    let may_match = |table: &TableName| {
        let may_hold = |condition: &Condition| {
            let text = condition.value.name.of_table(&table.schema, &table.name);
            // An entry with a pattern may select any name, but hardly one that repeats the schema.
            let qualifier = format!("{}.", table.schema);
            let has_schema = |test: &ValueTest| match test {
                ValueTest::Pattern(pattern) => pattern.start().starts_with(&qualifier),
                _ => false,
            };
            text.is_none_or(|text| match text.contains('*') {
                true => !condition.tests.iter().all(has_schema),
                false => condition.holds_for(text),
            })
        };
        rule.conditions.iter().all(may_hold)
    };
    let entries = tables.entries().filter(|entries| !entries.is_empty())?;
    let has_messages = plan.capture().is_some_and(|it| !it.message_prefixes.is_empty());
    let takes_messages = has_messages && rule.matches_table("", "") != Some(false);
    (!takes_messages && !entries.iter().any(may_match)).then(|| {
        let advice = "write the table's name without its schema, which is the value \"schema\"";
        ("no table of the source passes its conditions".to_owned(), advice.to_owned())
    })
}

fn why_no_operation(rule: &Rule, plan: &RoutedPlan) -> Option<(String, String)> {
    let condition = rule.conditions.iter().find(|it| *it.value.name == RoutingValue::Op)?;
    let has_messages = plan.capture().is_some_and(|it| !it.message_prefixes.is_empty());
    let occurs = match plan.capture().map(|capture| capture.operations) {
        Some(it) => [it.insert, it.update, it.delete, true, it.truncate, has_messages],
        None => OPERATIONS.map(|op| op == "SELECT"),
    };
    let operations = OPERATIONS.into_iter().zip(occurs).filter(|(_, occurs)| *occurs);
    let operations = Vec::from_iter(operations.map(|(op, _)| op));
    (!operations.iter().any(|op| condition.holds_for(op))).then(|| {
        let why = "the source has no such operation".to_owned();
        (why, format!("write one of {}", list(&operations)))
    })
}
