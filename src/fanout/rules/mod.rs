//! Runs the rules of a source, which are the only code that chooses a destination. The daemon,
//! `route explain` and the replay of dead letters differ only in where they find the values.
//!
//! [`message`] reads the values of a message, and [`index`] finds the rules that it can match.
//! [`long_values`] keeps the cost of many patterns proportional to the size of the value.

mod index;
mod long_values;
pub(super) mod message;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

pub(super) use self::index::RuleList;
use self::long_values::{LongValueMatcher, PatternMatches};
use super::admission::LONGEST_NAME;
use super::naming::is_blank;
use crate::batch::TopicName;
use crate::config::rules::{
    Cause, Condition, NameTemplate, RoutingValue, Rule, RuleSet, RuleValue, TemplatePiece, Truth,
    ValueKind, ValueTest,
};

/// The longest that the tests may search the values of one message. The time is estimated from the
/// work, so that a message fares the same on every machine.
const MAX_SEARCH_NANOS: usize = 250_000_000;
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

/// Why the rules cannot be run with a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Undecided {
    /// A rule needs a value that this reader does not have, although the message may.
    UnknownValue,
}

/// A value that routing has needed for a message, and could not read.
#[derive(Clone, Debug)]
pub(crate) struct Doubt {
    /// The index of the rule that is undecided, or `None` for the source's partition key.
    pub rule: Option<usize>,
    pub value: Arc<RoutingValue>,
    pub cause: Cause,
}

impl Doubt {
    pub(super) fn new(rule: usize, value: &RuleValue, cause: Cause) -> Doubt {
        Doubt { rule: Some(rule), value: value.name.clone(), cause }
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot read {}: {}", self.value, self.cause)
    }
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

/// Finds the first rule that matches a message.
#[derive(Debug)]
pub(super) struct RuleMatcher {
    pub set: Arc<RuleSet>,
    /// Whether the destination of each rule contains a value.
    has_template: Vec<bool>,
    long_values: LongValueMatcher,
}

/// The work that the tests have done for one message.
struct Effort {
    nanos_left: usize,
    /// The patterns that match each long value, by the value's number. `None`: that took too long.
    long_values: Vec<(usize, Option<PatternMatches>)>,
}

/// Whether a part of a rule holds. The error has the value that it could not read.
type RuleTruth<'r> = Result<bool, (&'r RuleValue, Cause)>;

impl RuleMatcher {
    pub fn new(set: Arc<RuleSet>) -> RuleMatcher {
        let has_template = set.all().iter().map(|rule| rule.name_values().next().is_some());
        RuleMatcher {
            has_template: has_template.collect(),
            long_values: LongValueMatcher::new(&set),
            set,
        }
    }

    /// The first rule of `list` that certainly matches. Each undecided rule before it is added to
    /// `doubts`, and [`RuleMatcher::refusal`] says whether the match may then be used.
    #[inline]
    pub fn first_match(
        &self,
        list: &RuleList,
        reader: &mut impl ValueReader,
        doubts: &mut Vec<Doubt>,
    ) -> Result<Option<RuleMatch>, Undecided> {
        if let Some(rule) = list.mapped_rule(reader) {
            return Ok(Some(RuleMatch { rule, names: FilledNames::default() }));
        }
        let mut effort = Effort { nanos_left: MAX_SEARCH_NANOS, long_values: Vec::new() };
        let mut candidates = list.candidates();
        while let Some(index) = candidates.next_rule(reader) {
            let rule = &self.set.all()[index];
            let mut truth = self.conditions_hold(rule, reader, &mut effort)?;
            if matches!(truth, Ok(true)) {
                let mut names = FilledNames::default();
                if self.has_template[index] {
                    truth = fill_names(rule, reader, &mut names)?;
                }
                if matches!(truth, Ok(true)) {
                    return Ok(Some(RuleMatch { rule: index, names }));
                }
            }
            if let Err((value, cause)) = truth {
                doubts.push(Doubt::new(index, value, cause));
            }
        }
        Ok(None)
    }

    /// Why a message with these doubts must be held or become a dead letter, if it must. That is so
    /// if it `is_dropped`, if it has passed a rule that may have withheld it, or if it has a value
    /// that routing could not see.
    pub fn refusal(&self, doubts: &[Doubt], is_dropped: bool) -> Option<Cause> {
        let withholds = |rule: usize| self.set.all()[rule].destination.is_none();
        let is_decisive =
            |it: &&Doubt| is_dropped || it.cause.hides_value() || it.rule.is_some_and(withholds);
        doubts.iter().find(is_decisive).map(|doubt| doubt.cause)
    }

    /// The destination that a match stands for, or `None` if its rule sends the message nowhere.
    pub fn destination(&self, found: &RuleMatch) -> Option<TopicName> {
        let template = self.set.all()[found.rule].destination.as_ref()?;
        template.literal().or_else(|| Some(lossy_name(found.names.get())))
    }

    /// A condition that fails decides even if the value of another one is unknown.
    #[inline]
    fn conditions_hold<'r>(
        &self,
        rule: &'r Rule,
        reader: &mut impl ValueReader,
        effort: &mut Effort,
    ) -> Result<RuleTruth<'r>, Undecided> {
        let mut truth = Ok(true);
        let mut is_read = Ok(());
        for condition in &rule.conditions {
            let read = reader.read(&condition.value);
            match read.map(|(kind, text)| self.holds(condition, kind, text, effort)) {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return Ok(Ok(false)),
                Ok(Err(cause)) if truth.is_ok() || cause.hides_value() => {
                    truth = Err((&condition.value, cause));
                }
                Ok(Err(_)) => {}
                Err(why) => is_read = Err(why),
            }
        }
        is_read.map(|()| truth)
    }

    #[inline]
    fn holds(
        &self,
        condition: &Condition,
        kind: ValueKind,
        text: &[u8],
        effort: &mut Effort,
    ) -> Truth {
        match &condition.tests[..] {
            [ValueTest::Pattern(pattern)] if pattern.inner_parts().is_empty() => {
                Ok(kind.has_text()? && pattern.matches(text))
            }
            _ => condition.truth_by(&mut |test: &ValueTest| {
                self.run_test(test, condition.value.number, (kind, text), effort)
            }),
        }
    }

    /// Runs a simple test on the value with this `number`, if there is time left for it.
    fn run_test(
        &self,
        test: &ValueTest,
        number: usize,
        (kind, text): (ValueKind, &[u8]),
        effort: &mut Effort,
    ) -> Truth {
        let Effort { nanos_left, long_values: known } = effort;
        let ValueTest::Pattern(pattern) = test else {
            let nanos = test.search_nanos(kind, text.len());
            *nanos_left = nanos_left.checked_sub(nanos).ok_or(Cause::TooCostly)?;
            return test.truth(kind, text);
        };
        if !kind.has_text()? {
            return Ok(false);
        }
        if pattern.inner_parts().is_empty() || !self.long_values.is_long(text) {
            return Ok(pattern.matches(text));
        }
        let at = known.iter().position(|(it, _)| *it == number).unwrap_or(known.len());
        if at == known.len() {
            known.push((number, self.long_values.matches(text, nanos_left)));
        }
        let matches = known[at].1.as_ref().ok_or(Cause::TooCostly)?;
        Ok(self.long_values.has_matched(matches, pattern))
    }
}

/// Writes the names that `rule` gives the message. That fails if the message lacks one of their
/// values.
#[inline]
fn fill_names<'r>(
    rule: &'r Rule,
    reader: &mut impl ValueReader,
    names: &mut FilledNames,
) -> Result<RuleTruth<'r>, Undecided> {
    let Some(destination) = &rule.destination else { return Ok(Ok(false)) };
    names.bytes = Vec::with_capacity(USUAL_NAME_BYTES);
    for NameTemplate(pieces) in [&destination.stream, &destination.topic] {
        // The topic comes last, so this ends as the place where it begins.
        names.stream_len = names.bytes.len();
        for piece in pieces {
            let text = match piece {
                TemplatePiece::Text(text) => text.as_bytes(),
                TemplatePiece::Value(value) => match reader.read(value)? {
                    (kind, _) if !kind.is_scalar() => {
                        return Ok(kind.has_text().map_err(|cause| (value, cause)));
                    }
                    (_, text) if !rule.accepts_blank && is_blank(text) => return Ok(Ok(false)),
                    // A value that is cut here still makes a name that is too long.
                    (_, text) => &text[..text.len().min(2 * LONGEST_NAME)],
                },
            };
            names.bytes.extend_from_slice(text);
        }
    }
    Ok(Ok(true))
}

/// A stream and topic as text, with any bytes that are not UTF-8 replaced.
pub(super) fn lossy_name((stream, topic): (&[u8], &[u8])) -> TopicName {
    TopicName::new(&String::from_utf8_lossy(stream), &String::from_utf8_lossy(topic))
}
