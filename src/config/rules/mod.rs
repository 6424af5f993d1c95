//! The ordered rules that choose each message's stream and topic. The first one that matches
//! decides, and `fanout::rules` runs them.
//!
//! A source's list begins with the rules that the file has in `[[routing.rules]]` ([`read`]). Keys
//! such as `topic_column` and the `route` transform become further rules ([`from_keys`]). [`lint`]
//! warns of a rule that can never match, and [`advice`] prints the rule for a misplaced key.

pub(super) mod advice;
mod condition;
mod from_keys;
pub(super) mod lint;
pub(super) mod read;
#[cfg(test)]
pub(crate) mod tests;
mod value;
mod when;

use std::ops::Range;

pub(crate) use self::condition::{Cause, Condition, Truth, ValueKind, ValueTest, Wildcard};
pub(crate) use self::read::OPERATIONS;
pub(super) use self::value::placeholder_in;
pub(crate) use self::value::{
    DestinationTemplate, NameTemplate, RoutingValue, RuleValue, TemplatePiece,
};
use crate::batch::TopicName;

/// The part of the configuration that a rule comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleOrigin {
    /// An entry of `[[routing.rules]]`.
    Written,
    /// The source's `stream` and `topic`.
    Source,
    ByTable,
    /// `stream_template` and `topic_template`.
    TableTemplates,
    /// `stream_column` and `topic_column`, or the defaults in their place.
    Columns,
    /// A key of the `route` transform's mapping that equals the value.
    MappingKey,
    /// A key of that mapping that matches the value as a pattern.
    MappingPattern,
    /// The transform's `topic_template`.
    ValueTemplate,
    /// The transform's `default_topic`.
    TransformDefault,
}

impl RuleOrigin {
    /// Whether the rule is a part of the `route` transform.
    pub fn is_transform(self) -> bool {
        use RuleOrigin::{MappingKey, MappingPattern, TransformDefault, ValueTemplate};
        matches!(self, MappingKey | MappingPattern | ValueTemplate | TransformDefault)
    }
}

/// One rule. It matches if all its conditions hold, and the message has every value that its
/// destination needs.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub origin: RuleOrigin,
    pub conditions: Vec<Condition>,
    /// `None` drops the message, unless the rule `sets_aside`.
    pub destination: Option<DestinationTemplate>,
    /// Whether the message becomes a dead letter.
    pub sets_aside: bool,
    pub partition_key: Option<RuleValue>,
    /// Whether a blank value is filled into the destination, which admission then refuses.
    /// Otherwise the rule does not match, as for NULL.
    pub accepts_blank: bool,
    /// Whether the rule gives a default in place of a missing name. Status counts its messages as
    /// unmatched.
    pub is_default: bool,
}

impl Rule {
    fn new(origin: RuleOrigin, destination: Option<DestinationTemplate>) -> Rule {
        Rule {
            origin,
            conditions: Vec::new(),
            destination,
            sets_aside: false,
            partition_key: None,
            accepts_blank: false,
            is_default: false,
        }
    }

    /// The values in the names of its stream and topic.
    pub fn name_values(&self) -> impl Iterator<Item = &RuleValue> {
        self.destination.iter().flat_map(DestinationTemplate::values)
    }

    /// Every value that it reads, perhaps more than once.
    pub fn values(&self) -> impl Iterator<Item = &RuleValue> {
        let tested = self.conditions.iter().map(|condition| &condition.value);
        tested.chain(self.name_values()).chain(&self.partition_key)
    }

    /// Whether the rule matches all rows of this table, or none. `None` means that it depends on
    /// the row. Both names are empty for a message without a table.
    pub fn matches_table(&self, schema: &str, table: &str) -> Option<bool> {
        self.matches_change(schema, table, None)
    }

    /// The same for the changes with the operation `op`, such as `DELETE`, if that is given.
    pub fn matches_change(&self, schema: &str, table: &str, op: Option<&str>) -> Option<bool> {
        let text_of = |value: &RuleValue| match *value.name {
            RoutingValue::Op => op,
            _ => value.name.of_table(schema, table),
        };
        let passes = |condition: &Condition| {
            let text = text_of(&condition.value)?;
            let kind = if table.is_empty() { ValueKind::NULL } else { ValueKind::Text };
            condition.truth(kind, text.as_bytes()).ok()
        };
        let is_name = |value| {
            let text = text_of(value)?;
            Some(!text.is_empty() && (self.accepts_blank || !text.trim().is_empty()))
        };
        let results = self.conditions.iter().map(passes).chain(self.name_values().map(is_name));
        let mut matches = Some(true);
        for result in results {
            if result == Some(false) {
                return result;
            }
            matches = matches.and(result);
        }
        matches
    }

    /// What the rule does, for status: `drop`, `dead_letter`, or its stream and topic.
    pub fn action(&self) -> String {
        let word = if self.sets_aside { "dead_letter" } else { "drop" };
        self.destination.as_ref().map_or_else(|| word.to_owned(), ToString::to_string)
    }
}

/// All rules of a source, in the order in which they are tried.
#[derive(Clone, Debug, Default)]
pub(crate) struct RuleSet {
    rules: Vec<Rule>,
    /// The values that the rules read, by their number. Those of the written rules come first.
    values: Vec<RuleValue>,
    written_rules: usize,
    written_values: usize,
    /// The `when` of each written rule as the file has it, or empty.
    pub written_conditions: Vec<String>,
    /// A hash of the written rules, by which a dead letter shows whether they have changed.
    pub fingerprint: u64,
    /// The stream of the written rules that name none.
    pub default_stream: Option<String>,
}

impl RuleSet {
    pub fn all(&self) -> &[Rule] {
        &self.rules
    }

    /// The rules of `[[routing.rules]]`. Their indexes are the same as in [`RuleSet::all`].
    pub fn written(&self) -> &[Rule] {
        &self.rules[..self.written_rules]
    }

    /// The indexes of the rules that other keys have become.
    pub fn of_keys(&self) -> Range<usize> {
        self.written_rules..self.rules.len()
    }

    pub fn values(&self) -> &[RuleValue] {
        &self.values
    }

    /// The values that the written rules read.
    pub fn written_values(&self) -> &[RuleValue] {
        &self.values[..self.written_values]
    }

    /// The names of the headers that the written rules read.
    pub fn written_headers(&self) -> impl Iterator<Item = &str> {
        self.written_values().iter().filter_map(|value| value.name.selector()?.header())
    }

    /// Those of these rules that a row of this table can reach and match.
    pub fn for_table(&self, indexes: Range<usize>, schema: &str, table: &str) -> Vec<usize> {
        self.for_change(indexes, schema, table, None)
    }

    /// The same for a change with the operation `op`, if that is given.
    pub fn for_change(
        &self,
        indexes: Range<usize>,
        schema: &str,
        table: &str,
        op: Option<&str>,
    ) -> Vec<usize> {
        let mut reachable = Vec::new();
        for index in indexes {
            let matches = self.rules[index].matches_change(schema, table, op);
            reachable.extend((matches != Some(false)).then_some(index));
            if matches == Some(true) {
                break;
            }
        }
        reachable
    }

    /// The destinations that rows of this table can get, with that table's names filled in.
    pub fn destinations_of_table(&self, schema: &str, table: &str) -> Vec<DestinationTemplate> {
        let rules = self.for_table(0..self.rules.len(), schema, table).into_iter();
        let destinations = rules.filter_map(|index| self.rules[index].destination.as_ref());
        destinations.map(|destination| destination.for_table(schema, table)).collect()
    }

    /// Whether a row of this table may match no rule at all.
    pub fn may_miss_table(&self, schema: &str, table: &str) -> bool {
        self.rules.iter().all(|rule| rule.matches_table(schema, table) != Some(true))
    }

    /// The columns that the written rules read in a row of this table, each once.
    pub fn written_columns_of(&self, schema: &str, table: &str) -> Vec<&str> {
        let rules = self.for_table(0..self.written_rules, schema, table).into_iter();
        let mut values = Vec::from_iter(rules.flat_map(|index| self.rules[index].values()));
        values.sort_by_key(|value| value.number);
        values.dedup();
        values.into_iter().filter_map(|value| value.name.column()).collect()
    }

    /// The destinations that contain a value of the message, each with its rule's origin. The
    /// templates for tables are not among them, because no message can change their result.
    pub fn open_destinations(&self) -> impl Iterator<Item = (RuleOrigin, &DestinationTemplate)> {
        let rules = self.rules.iter().filter(|rule| rule.name_values().next().is_some());
        let open = rules.filter(|rule| rule.origin != RuleOrigin::TableTemplates);
        open.filter_map(|rule| Some((rule.origin, rule.destination.as_ref()?)))
    }

    /// Whether the values of some message give this destination.
    pub fn can_name(&self, to: &TopicName) -> bool {
        self.open_destinations().any(|(_, template)| template.can_name(to))
    }

    /// The destinations that the written rules name without a value.
    pub fn written_literals(&self) -> impl Iterator<Item = TopicName> {
        self.written().iter().filter_map(|rule| rule.destination.as_ref()?.literal())
    }
}
