//! Runs the rules of a source, which are the only code that chooses a destination. The daemon,
//! `route explain` and the replay of dead letters differ only in where they find the values.
//!
//! [`message`] reads the values of a message. [`long_values`] keeps the cost of many patterns
//! proportional to the size of the value.

mod long_values;
pub(super) mod message;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use hashbrown::HashMap;

use self::long_values::{LongValueMatcher, PatternMatches};
use super::admission::LONGEST_NAME;
use super::naming::is_blank;
use crate::batch::TopicName;
use crate::config::rules::{
    Condition, NameTemplate, Rule, RuleSet, RuleValue, TemplatePiece, ValueKind, ValueTest,
};

/// The most bytes that the `contains` and `regex` tests may read for one message. It is the size of
/// the largest message, so that one such test always runs.
pub(crate) const MAX_SEARCHED_BYTES: usize = 64 << 20;
/// Enough for most pairs of names, so that their buffer does not grow.
const USUAL_NAME_BYTES: usize = 64;

/// Gives the rules the values of one message.
pub(super) trait ValueReader {
    /// The value's kind and text. A JSON string has no quotes and no escapes.
    fn read(&mut self, value: &RuleValue) -> Result<(ValueKind, &[u8]), Undecided>;

    /// The value's text as a partition key, if it has one.
    #[inline]
    fn key(&mut self, value: &RuleValue) -> Result<Option<&[u8]>, Undecided> {
        let (kind, text) = self.read(value)?;
        Ok(kind.is_scalar().then_some(text))
    }
}

/// Why the rules cannot say where a message goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Undecided {
    /// A rule needs a value that the reader does not have.
    UnknownValue,
    /// The tests would read more than [`MAX_SEARCHED_BYTES`].
    TooCostly,
}

/// The stream and topic that a rule has made of a message's values. They may be invalid.
#[derive(Clone, Debug, Default)]
pub(super) struct FilledNames {
    bytes: Vec<u8>,
    stream_len: usize,
}

impl FilledNames {
    #[inline]
    pub fn get(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at(self.stream_len)
    }
}

/// The rule that has matched a message.
#[derive(Clone, Debug)]
pub(super) struct RuleMatch {
    /// Its index in [`RuleSet::all`].
    pub rule: usize,
    /// Empty unless the rule's destination contains a value.
    pub names: FilledNames,
}

/// The index of the first rule that asks for each text.
type RulesByText = HashMap<Box<[u8]>, usize>;

/// Some rules of a source, in their order.
#[derive(Debug, Default)]
pub(super) struct RuleList {
    /// The leading rules that each compare the same value with one text, by that text. A mapping
    /// may have many thousands of them.
    by_text: Option<(RuleValue, RulesByText)>,
    others: Vec<usize>,
}

impl RuleList {
    pub fn new(set: &RuleSet, indexes: impl IntoIterator<Item = usize>) -> RuleList {
        let mut list = RuleList::default();
        for index in indexes {
            let comparison = only_comparison(&set.all()[index]).filter(|_| list.others.is_empty());
            let is_looked_up = comparison.is_some_and(|(value, text)| {
                let (key, rules) =
                    list.by_text.get_or_insert_with(|| (value.clone(), HashMap::new()));
                if key == value {
                    rules.entry(text.as_bytes().into()).or_insert(index);
                }
                key == value
            });
            list.others.extend((!is_looked_up).then_some(index));
        }
        list
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_text.is_none() && self.others.is_empty()
    }
}

/// The value and the text, if the rule matches exactly those messages in which the two are equal.
fn only_comparison(rule: &Rule) -> Option<(&RuleValue, &str)> {
    let [Condition { value, tests }] = &rule.conditions[..] else { return None };
    let [ValueTest::Pattern(pattern)] = &tests[..] else { return None };
    Some((value, pattern.as_exact().filter(|_| rule.name_values().next().is_none())?))
}

/// Finds the first rule that matches a message.
#[derive(Debug)]
pub(super) struct RuleMatcher {
    pub set: Arc<RuleSet>,
    /// Whether the destination of each rule contains a value.
    has_template: Vec<bool>,
    long_values: LongValueMatcher,
}

/// The work that the tests have done for one message.
#[derive(Default)]
struct Effort {
    searched_bytes: usize,
    /// The patterns that match each long value, by the value's number.
    long_values: Vec<(usize, PatternMatches)>,
}

impl RuleMatcher {
    pub fn new(set: Arc<RuleSet>) -> RuleMatcher {
        let has_template = set.all().iter().map(|rule| rule.name_values().next().is_some());
        RuleMatcher {
            has_template: has_template.collect(),
            long_values: LongValueMatcher::new(&set),
            set,
        }
    }

    /// The first rule of `list` that matches.
    #[inline]
    pub fn first_match(
        &self,
        list: &RuleList,
        reader: &mut impl ValueReader,
    ) -> Result<Option<RuleMatch>, Undecided> {
        if let Some((value, rules)) = &list.by_text {
            let (kind, text) = reader.read(value)?;
            if let Some(&rule) = rules.get(text).filter(|_| kind.is_scalar()) {
                return Ok(Some(RuleMatch { rule, names: FilledNames::default() }));
            }
        }
        let mut effort = Effort::default();
        for &index in &list.others {
            let rule = &self.set.all()[index];
            if !self.conditions_hold(rule, reader, &mut effort)? {
                continue;
            }
            let names = match self.has_template[index] {
                true => fill_names(rule, reader)?,
                false => Some(FilledNames::default()),
            };
            if let Some(names) = names {
                return Ok(Some(RuleMatch { rule: index, names }));
            }
        }
        Ok(None)
    }

    /// The destination that a match stands for, or `None` if its rule drops the message.
    pub fn destination(&self, found: &RuleMatch) -> Option<TopicName> {
        let template = self.set.all()[found.rule].destination.as_ref()?;
        template.literal().or_else(|| Some(lossy_name(found.names.get())))
    }

    /// A condition that fails decides even if the value of another one is unknown.
    #[inline]
    fn conditions_hold(
        &self,
        rule: &Rule,
        reader: &mut impl ValueReader,
        effort: &mut Effort,
    ) -> Result<bool, Undecided> {
        let mut result = Ok(true);
        for condition in &rule.conditions {
            match reader.read(&condition.value) {
                Ok((kind, text)) if self.holds(condition, kind, text, effort)? => {}
                Ok(_) => return Ok(false),
                Err(why) => result = Err(why),
            }
        }
        result
    }

    #[inline]
    fn holds(
        &self,
        condition: &Condition,
        kind: ValueKind,
        text: &[u8],
        effort: &mut Effort,
    ) -> Result<bool, Undecided> {
        for test in &condition.tests {
            let passes = match test {
                ValueTest::Pattern(pattern)
                    if !pattern.inner_parts().is_empty() && self.long_values.is_long(text) =>
                {
                    let number = condition.value.number;
                    let known = &mut effort.long_values;
                    let at = known.iter().position(|(it, _)| *it == number).unwrap_or(known.len());
                    if at == known.len() {
                        known.push((number, self.long_values.matches(text)));
                    }
                    kind.is_scalar() && self.long_values.has_matched(&known[at].1, pattern)
                }
                _ if test.searches() => {
                    effort.searched_bytes += text.len();
                    if effort.searched_bytes > MAX_SEARCHED_BYTES {
                        return Err(Undecided::TooCostly);
                    }
                    test.holds(kind, text)
                }
                _ => test.holds(kind, text),
            };
            if passes {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The names that `rule` gives the message, or `None` if that lacks one of their values.
#[inline]
fn fill_names(
    rule: &Rule,
    reader: &mut impl ValueReader,
) -> Result<Option<FilledNames>, Undecided> {
    let Some(destination) = &rule.destination else { return Ok(None) };
    let mut bytes = Vec::with_capacity(USUAL_NAME_BYTES);
    let mut fill = |template: &NameTemplate, bytes: &mut Vec<u8>| {
        for piece in &template.0 {
            let text = match piece {
                TemplatePiece::Text(text) => text.as_bytes(),
                TemplatePiece::Value(value) => match reader.read(value)? {
                    (kind, _) if !kind.is_scalar() => return Ok(false),
                    (_, text) if !rule.accepts_blank && is_blank(text) => return Ok(false),
                    // A value that is cut here still makes a name that is too long.
                    (_, text) => &text[..text.len().min(2 * LONGEST_NAME)],
                },
            };
            bytes.extend_from_slice(text);
        }
        Ok(true)
    };
    if !fill(&destination.stream, &mut bytes)? {
        return Ok(None);
    }
    let stream_len = bytes.len();
    Ok(fill(&destination.topic, &mut bytes)?.then_some(FilledNames { bytes, stream_len }))
}

/// A stream and topic as text, with any bytes that are not UTF-8 replaced.
pub(super) fn lossy_name((stream, topic): (&[u8], &[u8])) -> TopicName {
    TopicName::new(&String::from_utf8_lossy(stream), &String::from_utf8_lossy(topic))
}
