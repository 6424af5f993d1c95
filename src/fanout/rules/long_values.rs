//! Matches all patterns of a source against a long value in one pass over it.
//!
//! A pattern with text between two stars, such as `*.paid.*`, has to search the value. Hundreds of
//! them would each search a value of many megabytes, and block the shard for seconds.

use std::sync::OnceLock;

use aho_corasick::AhoCorasick;
use hashbrown::HashMap;

use crate::config::rules::{Condition, RuleSet, ValueTest, Wildcard};

/// Up to this many bytes in all, each pattern searches the value by itself.
const MAX_SEPARATE_SEARCH_BYTES: usize = 16 << 10;
/// The estimated time for a byte of the value, and for each part that is found or waited for.
const NANOS_PER_BYTE: usize = 3;
const NANOS_PER_STEP: usize = 15;

/// Whether each pattern matches a value, by the pattern's number.
pub(super) struct PatternMatches(Vec<bool>);

/// The patterns of a source that have inner parts.
#[derive(Debug)]
pub(super) struct LongValueMatcher {
    numbers: HashMap<Wildcard, usize>,
    /// Each pattern, with the numbers of its inner parts.
    patterns: Vec<(Wildcard, Vec<usize>)>,
    parts: Vec<String>,
    /// Finds the parts. It is built when the first long value arrives.
    finder: OnceLock<AhoCorasick>,
    longest_short_value: usize,
}

/// How far one pattern has come in the value.
struct Progress {
    found_parts: usize,
    /// The bytes in which the remaining parts must lie.
    rest: std::ops::Range<usize>,
}

impl LongValueMatcher {
    pub fn new(set: &RuleSet) -> LongValueMatcher {
        let conditions = set.all().iter().flat_map(|rule| &rule.conditions);
        let mut numbers = HashMap::new();
        let mut part_numbers = HashMap::new();
        let mut patterns = Vec::new();
        let mut parts = Vec::new();
        let mut searches = 0;
        for test in conditions.flat_map(Condition::simple_tests) {
            let ValueTest::Pattern(pattern) = test else { continue };
            searches += usize::from(!pattern.inner_parts().is_empty());
            if pattern.inner_parts().is_empty() || numbers.contains_key(pattern) {
                continue;
            }
            let number_of = |part: &String| {
                *part_numbers.entry(part.clone()).or_insert_with(|| {
                    parts.push(part.clone());
                    parts.len() - 1
                })
            };
            numbers.insert(pattern.clone(), patterns.len());
            patterns.push((pattern.clone(), pattern.inner_parts().iter().map(number_of).collect()));
        }
        let longest_short_value = (MAX_SEPARATE_SEARCH_BYTES / searches.max(1)).max(64);
        LongValueMatcher { numbers, patterns, parts, finder: OnceLock::new(), longest_short_value }
    }

    #[inline]
    pub fn is_long(&self, text: &[u8]) -> bool {
        text.len() > self.longest_short_value
    }

    pub fn has_matched(&self, matches: &PatternMatches, pattern: &Wildcard) -> bool {
        matches.0[self.numbers[pattern]]
    }

    /// Each pattern waits for its next part, and takes the first occurrence after the previous one.
    /// Returns `None` if that takes longer than `nanos_left`.
    #[cold]
    pub fn matches(&self, text: &[u8], nanos_left: &mut usize) -> Option<PatternMatches> {
        *nanos_left = nanos_left.checked_sub(text.len() * NANOS_PER_BYTE)?;
        let finder = self.finder.get_or_init(|| {
            AhoCorasick::new(&self.parts).expect("a configuration is too small to overflow it")
        });
        let mut matches = vec![false; self.patterns.len()];
        let mut waiting_for_part: Vec<Vec<(usize, Progress)>> = Vec::new();
        waiting_for_part.resize_with(self.parts.len(), Vec::new);
        for (number, (pattern, parts)) in self.patterns.iter().enumerate() {
            if let Some(rest) = pattern.between_ends(text) {
                waiting_for_part[parts[0]].push((number, Progress { found_parts: 0, rest }));
            }
        }
        for found in finder.find_overlapping_iter(text) {
            let waiting = std::mem::take(&mut waiting_for_part[found.pattern().as_usize()]);
            *nanos_left = nanos_left.checked_sub((1 + waiting.len()) * NANOS_PER_STEP)?;
            for (number, mut progress) in waiting {
                if found.end() > progress.rest.end {
                    continue;
                }
                if found.start() >= progress.rest.start {
                    progress.found_parts += 1;
                    progress.rest.start = found.end();
                }
                match self.patterns[number].1.get(progress.found_parts) {
                    Some(next) => waiting_for_part[*next].push((number, progress)),
                    None => matches[number] = true,
                }
            }
        }
        Some(PatternMatches(matches))
    }
}
