//! Parses MQTT topic filters such as `sensors/+/temperature`, matches topics against them, and
//! detects whether two filters overlap.

/// The longest filter in bytes, which bounds the checkpoint.
const MAX_BYTES: usize = 512;

/// A valid topic filter.
#[derive(Clone, Debug)]
pub(crate) struct TopicFilter {
    text: String,
    /// The length of the prefix that makes a subscription shared.
    prefix: usize,
}

impl TopicFilter {
    /// The filter, or what is wrong with it.
    pub fn parse(text: &str) -> Result<TopicFilter, &'static str> {
        if text.len() > MAX_BYTES || text.contains(char::is_control) {
            return Err("has more than 512 bytes, or a control character");
        }
        let pattern = match text.strip_prefix("$share/").map(|rest| rest.split_once('/')) {
            Some(Some((group, rest))) if !group.is_empty() && !group.contains(['+', '#']) => rest,
            Some(_) => return Err("is not of the form $share/GROUP/FILTER"),
            // EMQX shares a subscription with this prefix, too.
            None => text.strip_prefix("$queue/").unwrap_or(text),
        };
        if !rumqttc_v5::valid_filter(pattern) {
            return Err("is empty, has a wildcard within a level, or has # before its last level");
        }
        Ok(TopicFilter { text: text.to_owned(), prefix: text.len() - pattern.len() })
    }

    /// The filter as the broker gets it.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn is_shared(&self) -> bool {
        self.prefix > 0
    }

    /// The filter for the topics as RabbitMQ delivers them, if that is another one. RabbitMQ stores
    /// each slash as a dot, and turns every dot into a slash on delivery.
    pub fn with_dots_as_slashes(&self) -> Option<TopicFilter> {
        let pattern = self.pattern();
        pattern.contains('.').then(|| TopicFilter { text: pattern.replace('.', "/"), prefix: 0 })
    }

    fn pattern(&self) -> &str {
        &self.text[self.prefix..]
    }

    /// A wildcard in the first level matches no name that begins with `$`.
    fn excludes(&self, name: &[u8]) -> bool {
        name.starts_with(b"$") && self.pattern().starts_with(['+', '#'])
    }

    pub fn matches(&self, topic: &[u8]) -> bool {
        if self.excludes(topic) {
            return false;
        }
        let mut levels = topic.split(|byte| *byte == b'/');
        for part in self.pattern().as_bytes().split(|byte| *byte == b'/') {
            if part == b"#" {
                return true;
            }
            if !levels.next().is_some_and(|level| part == b"+" || part == level) {
                return false;
            }
        }
        levels.next().is_none()
    }

    /// Whether some topic matches both filters.
    pub fn overlaps(&self, other: &TopicFilter) -> bool {
        if self.excludes(other.pattern().as_bytes()) || other.excludes(self.pattern().as_bytes()) {
            return false;
        }
        let (mut ours, mut theirs) = (self.pattern().split('/'), other.pattern().split('/'));
        loop {
            match (ours.next(), theirs.next()) {
                (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
                (Some(a), Some(b)) if a == b || a == "+" || b == "+" => {}
                _ => return false,
            }
        }
    }
}
