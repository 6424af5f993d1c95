//! Reads the keys with which a capture says which row a change belongs to, `row_headers` and
//! `routing.on_truncate`. It refuses routing that sends a DELETE to another place than its row, and
//! warns of transforms that remove the row's key from it.

use crate::config::reader::{Section, words};
use crate::config::risk::{AcceptedRisks, Risk};
use crate::config::rules::lint::separates_changes;
use crate::config::rules::read::rule_tables;
use crate::config::rules::{RoutingValue, Rule};
use crate::config::{
    AvroType, DeliveryPlan, Dialect, Edit, EnvelopePlan, FieldTransform, OnRowMoved, Operations,
    PayloadEncoding, Selector, Transform,
};

/// The fields of an envelope and the headers whose values differ between the changes of one row.
const PARTS_OF_A_CHANGE: [&str; 7] =
    ["op", "operation_type", "timestamp", "lsn", "xid", "commit_ts", "tidegate_seq"];

/// How a capture identifies and places the changes of a row. Other sources have the default.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeOptions {
    /// Whether each message has headers with its row's key and its number in the transaction.
    pub has_row_headers: bool,
    /// Whether a TRUNCATE is copied to every partition that can hold rows of its table.
    pub truncates_every_partition: bool,
    /// The columns that routing reads in the payload or the headers, as those name them.
    pub route_columns: Vec<String>,
}

impl DeliveryPlan {
    /// Whether the written rules or the `route` transform place a DELETE by the values of the
    /// deleted row.
    pub(crate) fn routes_deletes_by_old_row(&self) -> bool {
        self.on_row_moved == OnRowMoved::DeleteOld
            && self.can_route_by_old_row(self.changes.has_row_headers)
    }

    /// Release 0.4.0 accepts `delete_old` beside a transform that only sets a partition key, and
    /// ignores that key. Such a configuration keeps its messages unless it sets `row_headers`.
    fn can_route_by_old_row(&self, has_row_headers: bool) -> bool {
        let has_key = self.partition_key().is_some() && has_row_headers;
        (self.route().is_some() || has_key || !self.rules.written().is_empty()) && !self.splits()
    }
}

/// Reads the options of the capture `section`, whose other delivery settings are in `plan`.
pub(in crate::config) fn read(
    section: &Section<'_>,
    plan: &DeliveryPlan,
    envelope: &EnvelopePlan,
    operations: Operations,
) -> ChangeOptions {
    let routing = section.table_or_empty("routing");
    let choices = [("one_partition", false), ("every_partition", true)];
    // A TRUNCATE has no `payload_column`, and so no message to copy.
    let sends_truncates = operations.truncate && !matches!(envelope, EnvelopePlan::Column { .. });
    let (word, usual) = choices[usize::from(sends_truncates)];
    routing.record_default("on_truncate", word);
    let has_row_headers = section.boolean_or("row_headers", false);
    let has_rows = section.has("tables");
    let deletes = has_rows && operations.delete;
    if deletes && !has_row_headers && *envelope == EnvelopePlan::Record {
        warn_of_delete_without_row(section, plan);
    }
    ChangeOptions {
        has_row_headers,
        truncates_every_partition: routing.choice("on_truncate", &choices).unwrap_or(usual),
        route_columns: match deletes {
            true => check_route(section, plan, envelope, has_row_headers),
            false => Vec::new(),
        },
    }
}

/// The fields of a record that hold the new row and the old row.
fn row_fields(dialect: Dialect) -> [&'static str; 2] {
    if dialect == Dialect::Debezium { ["after", "before"] } else { ["data", "old_data"] }
}

/// Whether the rules or the `route` transform read something that differs between the changes of
/// one row, such as the operation. A row then has no place of its own that it could leave.
pub(super) fn tells_changes_apart(plan: &DeliveryPlan, envelope: &EnvelopePlan) -> bool {
    let [_, old_row] = row_fields(plan.dialect);
    let differs = |selector: &Selector| match selector {
        Selector::Header(name) => PARTS_OF_A_CHANGE.contains(&name.as_str()),
        // The fields of a flat payload are the columns of the row.
        Selector::Field(_) if *envelope == EnvelopePlan::Flat => false,
        Selector::Field(path) => path
            .first()
            .is_some_and(|name| name == old_row || PARTS_OF_A_CHANGE.contains(&name.as_str())),
    };
    let rules = plan.rules.written();
    let values = rules.iter().flat_map(|rule| rule.values());
    let mut of_rules = values.filter_map(|value| value.name.selector());
    let mut of_transforms = plan.transforms.iter().flat_map(Transform::selectors).flatten();
    rules.iter().any(separates_changes) || of_rules.any(differs) || of_transforms.any(differs)
}

/// Checks that the rules and the `route` transform can send a DELETE after its row. Returns the
/// columns that they read in the payload or the headers, which the replica identity must have.
fn check_route(
    section: &Section<'_>,
    plan: &DeliveryPlan,
    envelope: &EnvelopePlan,
    has_row_headers: bool,
) -> Vec<String> {
    let check = DeleteCheck { section, plan, envelope, has_row_headers };
    let route = section.table_or_empty("transforms").table_or_empty("route");
    let of_rules = |unwrapped: &[&str]| {
        let mut checked = Vec::new();
        let mut columns = Vec::new();
        let mut are_deletes_taken = false;
        for (rule, table) in plan.rules.written().iter().zip(rule_tables(section)) {
            let matches = matches_deletes(rule);
            let reader = match are_deletes_taken || matches == Some(false) {
                true => Reader::RuleWithoutDeletes,
                false => Reader::Rule,
            };
            are_deletes_taken |= matches == Some(true);
            for selector in rule.values().filter_map(|value| value.name.selector()) {
                if !checked.contains(&(selector, reader)) {
                    checked.push((selector, reader));
                    columns.extend(check.column_of(&table, unwrapped, selector, reader));
                }
            }
        }
        columns
    };
    let has_rules = !plan.rules.written().is_empty();
    let mut columns = if has_rules && !plan.splits() { of_rules(&[]) } else { Vec::new() };
    let mut unwrapped = Vec::new();
    for transform in &plan.transforms {
        match transform {
            Transform::Split(path)
            | Transform::Fields(FieldTransform { edit: Edit::Unwrap(path), .. }) => {
                unwrapped.extend(path.iter().map(String::as_str));
            }
            Transform::Rules => columns.extend(of_rules(&unwrapped)),
            _ => {}
        }
        for selector in transform.selectors().into_iter().flatten() {
            let reader = if plan.route().is_some() { Reader::Route } else { Reader::KeyOnly };
            columns.extend(check.column_of(&route, &unwrapped, selector, reader));
        }
    }
    columns
}

/// Whether the rule matches every DELETE, or none. `None` if that depends on more than `op`.
fn matches_deletes(rule: &Rule) -> Option<bool> {
    let mut of_op = rule.conditions.iter().filter(|it| *it.value.name == RoutingValue::Op);
    if of_op.any(|it| !it.holds_for("DELETE")) {
        return Some(false);
    }
    let mut names = rule.name_values();
    let is_certain = rule.conditions.iter().all(|it| *it.value.name == RoutingValue::Op)
        && names.all(|it| *it.name == RoutingValue::Op || it.name.of_table("", "").is_some());
    is_certain.then_some(true)
}

/// The part of the routing that reads a field or a header.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Rule,
    /// A rule that no DELETE can match or reach.
    RuleWithoutDeletes,
    Route,
    /// A `route` transform that only sets a partition key.
    KeyOnly,
}

/// The settings that decide where a capture's DELETE goes.
struct DeleteCheck<'p, 's> {
    section: &'p Section<'s>,
    plan: &'p DeliveryPlan,
    envelope: &'p EnvelopePlan,
    has_row_headers: bool,
}

impl DeleteCheck<'_, '_> {
    /// The column that `selector` reads, if it reads one, in a payload that was `unwrapped` along
    /// this path. If a DELETE would miss its row's place, that is a finding at `table`.
    fn column_of(
        &self,
        table: &Section<'_>,
        unwrapped: &[&str],
        selector: &Selector,
        reader: Reader,
    ) -> Option<String> {
        let DeleteCheck { plan, envelope, .. } = *self;
        let deletes_old = plan.on_row_moved == OnRowMoved::DeleteOld;
        let [new, old] = row_fields(plan.dialect);
        let expected = "one place for all changes of a row";
        let path: Vec<&str> = match selector {
            Selector::Header(name) => vec![name.as_str()],
            Selector::Field(path) => {
                unwrapped.iter().copied().chain(path.iter().map(String::as_str)).collect()
            }
        };
        let is_header = selector.header().is_some();
        let is_record = *envelope == EnvelopePlan::Record && !is_header;
        let is_column = |name: &str| match is_header {
            true => plan.columns.headers.iter().any(|it| it.eq_ignore_ascii_case(name)),
            false => *envelope == EnvelopePlan::Flat,
        };
        match path[..] {
            [name, ..] if is_column(name) => return Some(name.to_owned()),
            // Without metadata, Iggy's envelope nests the row in a second field `data`.
            ["data", "data", column, ..] | ["data", column, ..]
                if is_record && plan.dialect == Dialect::Iggy =>
            {
                return Some(column.to_owned());
            }
            [field, column, ..] if is_record && field == new => {
                if let Some(advice) = self.advice_for_deletes(column, reader) {
                    let seen = format!("a DELETE has no {selector}, and so misses its row's place");
                    table.fail_here(words(seen, expected, advice));
                }
                return Some(column.to_owned());
            }
            [field, ..] if is_record && field == old => {
                let seen = format!("an INSERT has no {selector}, so a DELETE goes elsewhere");
                let advice = format!("read {new}, and set on_row_moved = \"delete_old\"");
                table.warn_here(words(seen, expected, advice));
            }
            [name]
                if PARTS_OF_A_CHANGE.contains(&name)
                    && reader != Reader::KeyOnly
                    && deletes_old =>
            {
                let seen = format!("on_row_moved = \"delete_old\" next to {selector}");
                table.fail_here(words(seen, expected, "remove on_row_moved"));
            }
            _ => {}
        }
        None
    }

    /// What to do if `reader` would look for this column in the new row of a DELETE.
    fn advice_for_deletes(&self, column: &str, reader: Reader) -> Option<String> {
        let DeleteCheck { section, plan, envelope, has_row_headers } = *self;
        let can_route_by_old_row = plan.can_route_by_old_row(has_row_headers);
        if reader == Reader::RuleWithoutDeletes
            || plan.on_row_moved == OnRowMoved::DeleteOld && can_route_by_old_row
            || plan.accepted_risks.has(Risk::UnroutedDelete)
        {
            return None;
        }
        let by_column = format!("read column.{column} in a rule instead");
        let remedy = if plan.splits() {
            "remove split, or leave DELETE out of capture_operations"
        } else if reader == Reader::Rule || tells_changes_apart(plan, envelope) {
            by_column.as_str()
        } else if can_route_by_old_row {
            "set on_row_moved = \"delete_old\" in the source's routing"
        } else {
            "set row_headers = true, and routing.on_row_moved = \"delete_old\""
        };
        Some(AcceptedRisks::advice(Risk::UnroutedDelete, remedy, section))
    }
}

/// Warns if a transform removes the field of the record in which a DELETE has its row.
fn warn_of_delete_without_row(section: &Section<'_>, plan: &DeliveryPlan) {
    let field = row_fields(plan.dialect)[usize::from(plan.dialect != Dialect::Iggy)];
    for transform in &plan.transforms {
        let is_removed = match transform {
            Transform::Fields(FieldTransform { edit: Edit::Unwrap(path), .. }) => {
                if path.first().is_some_and(|first| first == field) {
                    return;
                }
                true
            }
            Transform::Fields(FieldTransform {
                edit: Edit::Object(edit) | Edit::Objects(edit),
                ..
            }) => {
                let is_in = |names: &[String]| names.iter().any(|name| name == field);
                let is_filtered = edit.filter.as_ref().is_some_and(|it| {
                    it.patterns.is_empty() && !it.is_inverted && !is_in(&it.keep_fields)
                });
                is_in(&edit.deleted) || is_filtered && edit.nested.iter().all(|it| it.key != field)
            }
            Transform::Encode(PayloadEncoding::Avro(root)) => {
                matches!(&**root, AvroType::Record(fields) if fields.iter().all(|it| it.0 != field))
            }
            _ => false,
        };
        if is_removed {
            let seen = format!("a DELETE does not name its row, because this removes {field}");
            let advice = "set row_headers = true in the source, or use envelope = \"flat\"";
            let table = section.table_or_empty("transforms").table_or_empty(transform.name());
            return table.warn_here(words(seen, "a DELETE with the row's key", advice));
        }
    }
}
