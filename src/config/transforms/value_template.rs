//! Reads `topic_template` of the `route` transform, which names a topic after the value that the
//! transform has read.

use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::DestinationPattern;
use crate::config::reader::{Section, words};
use crate::config::selection::NamePattern;
use crate::config::sources::checked_name;

pub(super) const KEY: &str = "topic_template";
pub(super) const PLACEHOLDER: &str = "{value}";

/// A stream, and the text that a topic's name has before and after the value.
#[derive(Clone, Debug)]
pub(crate) struct ValueTemplate {
    pub stream: Arc<str>,
    prefix: String,
    suffix: String,
}

impl ValueTemplate {
    /// Reads the key from the table of the transform; `None` if it is absent or has errors.
    pub(super) fn read(table: &Section<'_>, stream: Option<&str>) -> Option<ValueTemplate> {
        let text = checked_name(table, KEY)?;
        let has_other_braces = text.replacen(PLACEHOLDER, "", 1).contains(['{', '}']);
        let Some((prefix, suffix)) = text.split_once(PLACEHOLDER).filter(|_| !has_other_braces)
        else {
            let seen = "a template without {value}, or with another placeholder";
            let advice = "write \"{value}\" or \"events.{value}\"";
            table.fail(KEY, words(seen, "text with one {value}", advice));
            return None;
        };
        Some(ValueTemplate { stream: stream?.into(), prefix: prefix.into(), suffix: suffix.into() })
    }

    /// The name of the topic for this value. Admission decides whether it is valid and allowed.
    pub fn topic(&self, value: &[u8]) -> Vec<u8> {
        [self.prefix.as_bytes(), value, self.suffix.as_bytes()].concat()
    }

    /// The destination for this value.
    pub fn destination(&self, value: &str) -> TopicName {
        TopicName::new(&self.stream, &format!("{}{value}{}", self.prefix, self.suffix))
    }

    /// Whether some value gives this destination.
    pub fn can_name(&self, to: &TopicName) -> bool {
        let value =
            to.topic.strip_prefix(&self.prefix).and_then(|it| it.strip_suffix(&self.suffix));
        to.stream == self.stream && value.is_some_and(|value| !value.is_empty())
    }

    /// Whether some value gives a destination that this entry of a list matches.
    pub fn can_reach(&self, entry: &DestinationPattern) -> bool {
        let stream = entry.stream.as_deref().unwrap_or("*");
        let topic = NamePattern::new(entry.topic.as_deref().unwrap_or("*"));
        NamePattern::text_matches(stream, &self.stream)
            && topic.overlaps(&NamePattern::new(&self.destination("*").topic))
    }
}
