//! Finds the rules that a message can match without trying the others.
//!
//! A rule is filed under the texts, prefixes or numbers that one of its conditions asks for. A
//! message then tries only the rules filed under its own values, and those that are filed nowhere.
//! A value is looked up when its first rule is reached, so an earlier rule can spare reading it.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use smallvec::SmallVec;

use super::ValueReader;
use crate::config::number::ComparedNumber;
use crate::config::rules::{Condition, Rule, RuleOrigin, RuleSet, RuleValue, ValueKind, ValueTest};

/// Trying this many rules one by one costs less than a lookup.
const MAX_UNINDEXED_RULES: usize = 4;

/// What a value must be to pass a test.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum IndexKey<'r> {
    Text(&'r str),
    Prefix(&'r str),
    Number(&'r ComparedNumber<'static>),
}

/// The key of each test, if all of them have one.
fn keys_of(condition: &Condition) -> Option<Vec<IndexKey<'_>>> {
    let keys = condition.tests.iter().map(|test| match test {
        ValueTest::Pattern(pattern) if let Some(text) = pattern.as_exact() => {
            Some(IndexKey::Text(text))
        }
        ValueTest::Pattern(pattern) => Some(IndexKey::Prefix(pattern.start())),
        ValueTest::Number(number) => Some(IndexKey::Number(number)),
        _ => None,
    });
    keys.collect()
}

/// The rules that are filed under one value. Each list has ascending indexes of rules.
#[derive(Debug)]
struct ValueIndex {
    value: RuleValue,
    /// The rules to try if the value cannot be looked up. It begins with the first of all.
    fallback: Vec<usize>,
    by_text: HashMap<Box<[u8]>, Vec<usize>>,
    by_prefix: HashMap<Box<[u8]>, Vec<usize>>,
    /// The different lengths of those prefixes.
    prefix_lengths: Vec<usize>,
    /// Sorted by the number.
    by_number: Vec<(ComparedNumber<'static>, Vec<usize>)>,
}

impl ValueIndex {
    fn new(value: &RuleValue) -> ValueIndex {
        ValueIndex {
            value: value.clone(),
            fallback: Vec::new(),
            by_text: HashMap::new(),
            by_prefix: HashMap::new(),
            prefix_lengths: Vec::new(),
            by_number: Vec::new(),
        }
    }

    fn file(&mut self, key: IndexKey<'_>, rule: usize) {
        let rules = match key {
            IndexKey::Text(text) => self.by_text.entry(text.as_bytes().into()).or_default(),
            IndexKey::Prefix(prefix) => {
                if !self.prefix_lengths.contains(&prefix.len()) {
                    self.prefix_lengths.push(prefix.len());
                }
                self.by_prefix.entry(prefix.as_bytes().into()).or_default()
            }
            IndexKey::Number(number) => {
                let at = self.by_number.partition_point(|(known, _)| known < number);
                if self.by_number.get(at).is_none_or(|(known, _)| known != number) {
                    self.by_number.insert(at, (number.clone(), Vec::new()));
                }
                &mut self.by_number[at].1
            }
        };
        if rules.last() != Some(&rule) {
            rules.push(rule);
        }
    }

    fn look_up<'l>(&'l self, reader: &mut impl ValueReader, lists: &mut RuleLists<'l>) {
        let (kind, text) = match reader.read(&self.value) {
            Ok((kind, text)) if kind.is_scalar() => (kind, text),
            Ok((ValueKind::NULL, _)) => return,
            _ => return lists.push(&self.fallback[..]),
        };
        let prefixes = self.prefix_lengths.iter().filter_map(|len| text.get(..*len));
        let of_prefixes = prefixes.filter_map(|prefix| self.by_prefix.get(prefix));
        for rules in self.by_text.get(text).into_iter().chain(of_prefixes) {
            lists.push(rules.as_slice());
        }
        if !self.by_number.is_empty()
            && let Some(number) = kind.number(text)
            && let Ok(at) = self.by_number.binary_search_by(|(known, _)| Ord::cmp(known, &number))
        {
            lists.push(self.by_number[at].1.as_slice());
        }
    }
}

/// Some rules of a source, in their order.
#[derive(Debug, Default)]
pub(in crate::fanout) struct RuleList {
    /// In the order of their first rules.
    indexes: Vec<ValueIndex>,
    unfiled: Vec<usize>,
    /// The rules with a lower index than this only compare the value of the first index with texts.
    end_of_mapping: usize,
}

impl RuleList {
    pub fn new(set: &RuleSet, indexes: impl IntoIterator<Item = usize>) -> RuleList {
        let indexes = Vec::from_iter(indexes);
        if indexes.len() <= MAX_UNINDEXED_RULES {
            return RuleList { unfiled: indexes, ..RuleList::default() };
        }
        let mut uses = BTreeMap::new();
        for condition in indexes.iter().flat_map(|index| &set.all()[*index].conditions) {
            for key in keys_of(condition).unwrap_or_default() {
                *uses.entry((condition.value.number, key)).or_insert(0_usize) += 1;
            }
        }
        let mut list = RuleList::default();
        let mut is_mapping = true;
        for index in indexes {
            let rule = &set.all()[index];
            // The condition that the fewest other rules share leaves the fewest rules to try.
            let shared = rule.conditions.iter().filter_map(|condition| {
                let keys = keys_of(condition)?.into_iter();
                Some((keys.map(|key| uses[&(condition.value.number, key)]).max(), condition))
            });
            match shared.min_by_key(|(uses, _)| *uses) {
                Some((_, condition)) => list.file(condition, index, rule.origin),
                None => list.unfiled.push(index),
            }
            is_mapping &= list.indexes.len() == 1 && only_compares_texts(rule);
            if is_mapping {
                list.end_of_mapping = index + 1;
            }
        }
        list
    }

    fn file(&mut self, condition: &Condition, rule: usize, origin: RuleOrigin) {
        let known = self.indexes.iter().position(|it| it.value.number == condition.value.number);
        let at = known.unwrap_or(self.indexes.len());
        if known.is_none() {
            self.indexes.push(ValueIndex::new(&condition.value));
        }
        let index = &mut self.indexes[at];
        // The many keys of a mapping are all undecided if one is.
        if known.is_none() || !origin.is_transform() {
            index.fallback.push(rule);
        }
        for key in keys_of(condition).unwrap_or_default() {
            index.file(key, rule);
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.indexes.is_empty() && self.unfiled.is_empty()
    }

    /// The first rule that matches, if one lookup proves it.
    #[inline]
    pub(super) fn mapped_rule(&self, reader: &mut impl ValueReader) -> Option<usize> {
        let index = self.indexes.first().filter(|_| self.end_of_mapping > 0)?;
        let (kind, text) = reader.read(&index.value).ok()?;
        let rule = *index.by_text.get(text)?.first()?;
        (kind.is_scalar() && rule < self.end_of_mapping).then_some(rule)
    }

    #[inline]
    pub(super) fn candidates(&self) -> Candidates<'_> {
        Candidates { unread: &self.indexes, unfiled: &self.unfiled, filed: SmallVec::new() }
    }
}

fn only_compares_texts(rule: &Rule) -> bool {
    let [condition] = &rule.conditions[..] else { return false };
    let is_text = |key: &IndexKey<'_>| matches!(key, IndexKey::Text(_));
    rule.name_values().next().is_none()
        && keys_of(condition).is_some_and(|keys| keys.iter().all(is_text))
}

type RuleLists<'l> = SmallVec<[&'l [usize]; 4]>;

/// The rules that one message has yet to try.
pub(super) struct Candidates<'l> {
    unread: &'l [ValueIndex],
    unfiled: &'l [usize],
    filed: RuleLists<'l>,
}

impl Candidates<'_> {
    /// The index of the next rule.
    #[inline]
    pub fn next_rule(&mut self, reader: &mut impl ValueReader) -> Option<usize> {
        if self.unread.is_empty() && self.filed.is_empty() {
            return self.unfiled.split_off_first().copied();
        }
        self.next_of_all_lists(reader)
    }

    #[inline(never)]
    fn next_of_all_lists(&mut self, reader: &mut impl ValueReader) -> Option<usize> {
        loop {
            let filed = self.filed.iter().filter_map(|rules| rules.first());
            let next = filed.chain(self.unfiled.first()).min().copied();
            let unread = self.unread;
            if let Some((index, rest)) = unread.split_first()
                && next.is_none_or(|next| index.fallback[0] < next)
            {
                self.unread = rest;
                index.look_up(reader, &mut self.filed);
                continue;
            }
            let next = next?;
            for rules in self.filed.iter_mut().chain([&mut self.unfiled]) {
                if rules.first() == Some(&next) {
                    *rules = &rules[1..];
                }
            }
            return Some(next);
        }
    }
}
