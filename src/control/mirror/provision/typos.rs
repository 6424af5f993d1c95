//! Remembers the listed topics that upstream has never had, and the existing topic that each is
//! probably a misspelling of. Upstream is asked once for each topic.

use std::collections::BTreeMap;

use crate::batch::TopicName;
use crate::iggy_client::admin::{MAX_SUGGESTIONS, topic_suggestion};

#[derive(Default)]
pub(crate) struct TopicTypos {
    similar: BTreeMap<TopicName, Option<TopicName>>,
    unasked: Vec<TopicName>,
}

impl TopicTypos {
    pub fn handle_missing(&mut self, name: &TopicName) {
        if self.similar.len() < MAX_SUGGESTIONS && !self.similar.contains_key(name) {
            self.similar.insert(name.clone(), None);
            self.unasked.push(name.clone());
        }
    }

    pub fn handle_found(&mut self, name: &TopicName) {
        self.similar.remove(name);
    }

    /// The topics for which the caller is to seek similar names.
    pub fn take_unasked(&mut self) -> Vec<TopicName> {
        std::mem::take(&mut self.unasked)
    }

    pub fn handle_similar(&mut self, mut found: BTreeMap<TopicName, TopicName>) {
        for (name, similar) in &mut self.similar {
            *similar = found.remove(name).or(similar.take());
        }
    }

    /// The text to append to the finding about this topic, which may be empty.
    pub fn suggestion(&self, name: &TopicName) -> String {
        topic_suggestion(self.similar.get(name).and_then(Option::as_ref))
    }
}
