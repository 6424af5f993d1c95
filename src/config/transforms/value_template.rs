//! Reads `topic_template` of the `route` transform, which names a topic after the value that the
//! transform has read.

use crate::config::reader::{Section, words};
use crate::config::sources::checked_template;

pub(super) const KEY: &str = "topic_template";
pub(super) const PLACEHOLDER: &str = "{value}";

/// A stream, and the name of a topic with one placeholder for the value.
#[derive(Clone, Debug)]
pub(crate) struct ValueTemplate {
    pub stream: String,
    pub topic: String,
}

impl ValueTemplate {
    /// Reads the key from the table of the transform; `None` if it is absent or has errors.
    pub(super) fn read(table: &Section<'_>, stream: Option<&str>) -> Option<ValueTemplate> {
        let text = checked_template(table, KEY)?;
        let has_other_braces = text.replacen(PLACEHOLDER, "", 1).contains(['{', '}']);
        if has_other_braces || !text.contains(PLACEHOLDER) {
            let seen = "a template without {value}, or with another placeholder";
            let advice = "write \"{value}\" or \"events.{value}\"";
            table.fail(KEY, words(seen, "text with one {value}", advice));
            return None;
        }
        Some(ValueTemplate { stream: stream?.to_owned(), topic: text })
    }
}
