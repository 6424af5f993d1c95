//! The patterns with which an `iggy` source selects upstream topics, such as `orders*`, and the
//! rules that derive the name of each copy from the upstream name.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use super::plan::TopicPlan;
use crate::batch::TopicName;

/// A mirror holds a numeric id for a moment with an object that has this name and then the id.
pub(crate) const PLACEHOLDER_PREFIX: &str = "tidegate.placeholder.";

/// Whether this is the name of a placeholder, which no pattern selects.
pub(crate) fn is_placeholder(name: &str) -> bool {
    name.strip_prefix(PLACEHOLDER_PREFIX).is_some_and(|id| id.parse::<u32>().is_ok())
}

/// The default of `max_topics`.
pub(crate) const DEFAULT_MAX_TOPICS: u32 = 4096;

/// The name of a stream of `tidegate bench` is this prefix and 16 hexadecimal digits.
pub(crate) const BENCH_STREAM_PREFIX: &str = "tidegate-bench-";

fn is_bench_stream(name: &str) -> bool {
    name.strip_prefix(BENCH_STREAM_PREFIX)
        .is_some_and(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// A name in which each `*` stands for any text, including none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamePattern(Arc<str>);

impl NamePattern {
    pub fn new(text: &str) -> NamePattern {
        NamePattern(text.into())
    }

    /// The one name that matches, unless there is a `*`.
    pub fn literal(&self) -> Option<&str> {
        Some(&*self.0).filter(|text| !text.contains('*'))
    }

    /// The stream of a benchmark matches only a pattern that spells out its prefix. A mirror of `*`
    /// would otherwise compete with the benchmark, and stop when that removes the copy.
    pub fn matches(&self, name: &str) -> bool {
        NamePattern::text_matches(&self.0, name)
            && (!is_bench_stream(name) || self.0.starts_with(BENCH_STREAM_PREFIX))
    }

    /// Whether the pattern with this text matches `name`.
    pub fn text_matches(pattern: &str, name: &str) -> bool {
        let mut parts = pattern.split('*');
        let Some(rest) = name.strip_prefix(parts.next().unwrap_or_default()) else { return false };
        let Some(last) = parts.next_back() else { return rest.is_empty() };
        let Some(middle) = rest.strip_suffix(last) else { return false };
        // The earliest place of each part leaves the most room for the following ones.
        parts.try_fold(middle, |rest, part| Some(rest.split_once(part)?.1)).is_some()
    }

    /// Whether this pattern matches every name that `other` does. Only a `*` can match a `*` in the
    /// other's text, so it is enough to match that text.
    fn covers(&self, other: &NamePattern) -> bool {
        self.matches(&other.0)
    }

    /// Whether some name matches both patterns.
    pub fn overlaps(&self, other: &NamePattern) -> bool {
        fn ends(pattern: &NamePattern) -> Option<(&str, &str)> {
            Some((pattern.0.split_once('*')?.0, pattern.0.rsplit_once('*')?.1))
        }
        let (Some((start, end)), Some((other_start, other_end))) = (ends(self), ends(other)) else {
            return self.covers(other) || other.covers(self);
        };
        (start.starts_with(other_start) || other_start.starts_with(start))
            && (end.ends_with(other_end) || other_end.ends_with(end))
    }
}

/// One `{ stream, topic }` of `include` or `exclude`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicPattern {
    pub stream: NamePattern,
    pub topic: NamePattern,
}

impl TopicPattern {
    pub fn matches(&self, name: &TopicName) -> bool {
        self.stream.matches(&name.stream) && self.topic.matches(&name.topic)
    }

    pub fn is_literal(&self) -> bool {
        self.stream.literal().is_some() && self.topic.literal().is_some()
    }

    /// Both parts as they are written.
    pub fn text(&self) -> TopicName {
        TopicName { stream: self.stream.0.clone(), topic: self.topic.0.clone() }
    }
}

impl fmt::Display for TopicPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text().fmt(f)
    }
}

/// An entry of `include`, with the prefixes of its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Include {
    pub pattern: TopicPattern,
    pub stream: Rename,
    pub topic: Rename,
}

impl Include {
    /// The copy of a topic that the entry matches.
    pub fn plan(&self, upstream: &TopicName) -> TopicPlan {
        let stream = self.stream.apply(&upstream.stream);
        let downstream = TopicName::new(&stream, &self.topic.apply(&upstream.topic));
        TopicPlan { upstream: upstream.clone(), downstream }
    }
}

/// How the name of a copy follows from the upstream name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rename {
    Prefix(String),
    /// The reverse of a prefix, after a failback.
    Strip(String),
    To(String),
}

impl Rename {
    pub fn apply(&self, name: &str) -> String {
        match self {
            Rename::Prefix(prefix) => format!("{prefix}{name}"),
            Rename::Strip(prefix) => name.strip_prefix(prefix.as_str()).unwrap_or(name).to_owned(),
            Rename::To(other) => other.clone(),
        }
    }

    /// The name that could have become `copy`, among those of `pattern`.
    pub fn original(&self, pattern: &NamePattern, copy: &str) -> Option<String> {
        let name = self.reversed(pattern).apply(copy);
        (pattern.matches(&name) && self.apply(&name) == copy).then_some(name)
    }

    fn reversed(&self, pattern: &NamePattern) -> Rename {
        match self {
            Rename::Prefix(prefix) => Rename::Strip(prefix.clone()),
            Rename::Strip(prefix) => Rename::Prefix(prefix.clone()),
            Rename::To(_) => Rename::To(pattern.0.to_string()),
        }
    }

    /// A pattern for the copies of those `included` names that `other` matches, if there are any.
    /// No single pattern describes the names that `orders-*` and `*-dlq` have in common, so the
    /// result may also match the copies of further names that `other` matches.
    fn copies(&self, included: &NamePattern, other: &NamePattern) -> Option<NamePattern> {
        let both = if other.covers(included) { included } else { other };
        included.overlaps(other).then(|| NamePattern::new(&self.apply(&both.0)))
    }
}

/// What a source copies besides the topics that it lists by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    /// The entries of `include` that have a `*`, in the order of the file.
    pub patterns: Vec<Include>,
    pub exclude: Vec<TopicPattern>,
    /// The topics that a command leaves out, because they were cut over.
    pub cut_over: BTreeSet<TopicName>,
    /// The limit on the topics that the patterns add.
    pub max_topics: u32,
}

impl Default for Selection {
    fn default() -> Selection {
        let (patterns, exclude, cut_over) = Default::default();
        Selection { patterns, exclude, cut_over, max_topics: DEFAULT_MAX_TOPICS }
    }
}

impl Selection {
    pub fn excludes(&self, upstream: &TopicName) -> bool {
        self.cut_over.contains(upstream)
            || self.exclude.iter().any(|pattern| pattern.matches(upstream))
    }

    /// The upstream topic that a pattern would copy to `downstream`.
    pub fn original_of(&self, downstream: &TopicName) -> Option<TopicName> {
        self.patterns.iter().find_map(|Include { pattern, stream, topic }| {
            let upstream = TopicName::new(
                &stream.original(&pattern.stream, &downstream.stream)?,
                &topic.original(&pattern.topic, &downstream.topic)?,
            );
            (self.matching(&upstream)?.downstream == *downstream).then_some(upstream)
        })
    }

    /// The copy that the first matching pattern makes. A listed topic keeps its own entry, so the
    /// caller looks there first. With a prefix, a name of the copy may be too long for Iggy.
    pub fn matching(&self, upstream: &TopicName) -> Option<TopicPlan> {
        let entry = self.patterns.iter().find(|entry| entry.pattern.matches(upstream))?;
        let copy = (!self.excludes(upstream) && !is_placeholder(&upstream.topic))
            .then(|| entry.plan(upstream));
        // A name that consists of the prefix alone is no copy of anything.
        copy.filter(|it| !it.downstream.stream.is_empty() && !it.downstream.topic.is_empty())
    }

    /// Selects the copies, and gives them the names of their originals.
    pub fn reversed(&self) -> Selection {
        let mut back = Selection { max_topics: self.max_topics, ..Selection::default() };
        for Include { pattern, stream, topic } in &self.patterns {
            let copies = |of: &TopicPattern| {
                let stream = stream.copies(&pattern.stream, &of.stream)?;
                Some(TopicPattern { stream, topic: topic.copies(&pattern.topic, &of.topic)? })
            };
            back.exclude.extend(self.exclude.iter().filter_map(copies));
            back.patterns.extend(copies(pattern).map(|copies| Include {
                pattern: copies,
                stream: stream.reversed(&pattern.stream),
                topic: topic.reversed(&pattern.topic),
            }));
        }
        back
    }
}
