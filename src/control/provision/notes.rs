//! What the rounds report about topics that need no action: skipped copies and differing options.

use std::collections::BTreeMap;

use crate::batch::SourceKey;
use crate::config::TopicPlan;
use crate::shard::snapshot::SourceFinding;
use crate::status::condition;
use crate::status::reason::Reason;
use crate::time::Now;

/// How many topics a finding describes. The log has a line for each.
const SHOWN: usize = 5;

/// The topics with one reason. A thousand of them are still one finding.
pub(super) struct Notes {
    reason: Reason,
    texts: BTreeMap<TopicPlan, String>,
    since: Now,
}

impl Notes {
    pub fn new(reason: Reason) -> Notes {
        Notes { reason, texts: BTreeMap::new(), since: Now::default() }
    }

    pub fn has(&self, topic: &TopicPlan) -> bool {
        self.texts.contains_key(topic)
    }

    /// Returns whether the text is new.
    pub fn set(&mut self, now: Now, topic: &TopicPlan, text: &str) -> bool {
        if self.texts.is_empty() {
            self.since = now;
        }
        self.texts.insert(topic.clone(), text.to_owned()).is_none_or(|old| old != text)
    }

    /// Returns whether the topic had a text.
    pub fn remove(&mut self, topic: &TopicPlan) -> bool {
        self.texts.remove(topic).is_some()
    }

    pub fn finding(&self, source: &SourceKey) -> Option<SourceFinding> {
        let mut texts: Vec<String> = self.texts.values().take(SHOWN).cloned().collect();
        let more = self.texts.len().saturating_sub(SHOWN);
        texts.extend((more > 0).then(|| format!("and {more} more topics, which the log names")));
        (!texts.is_empty()).then(|| SourceFinding {
            source: source.clone(),
            topic: None,
            condition: condition(self.reason, texts.join("; "), self.since),
        })
    }
}
