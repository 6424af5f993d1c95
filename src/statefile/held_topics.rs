//! The topics that `tidegate cutover --topic` has taken out of a mirror.
//!
//! The same JSON is the content of `<source>.topics`, and a field of a shared source's header.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::batch::TopicName;

/// Why a topic is not copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TopicHold {
    /// The command runs its last checks, or was interrupted in them.
    CuttingOver,
    CutOver,
}

/// By upstream topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<HeldTopicEntry>", into = "Vec<HeldTopicEntry>")]
pub(crate) struct HeldTopics(pub BTreeMap<TopicName, TopicHold>);

#[derive(Serialize, Deserialize)]
struct HeldTopicEntry {
    stream: String,
    topic: String,
    hold: TopicHold,
}

impl HeldTopics {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, upstream: &TopicName) -> Option<TopicHold> {
        self.0.get(upstream).copied()
    }

    pub fn cut_over(&self) -> impl Iterator<Item = &TopicName> {
        self.0.iter().filter(|(_, hold)| **hold == TopicHold::CutOver).map(|(name, _)| name)
    }
}

impl From<Vec<HeldTopicEntry>> for HeldTopics {
    fn from(entries: Vec<HeldTopicEntry>) -> HeldTopics {
        let pair = |it: HeldTopicEntry| (TopicName::new(&it.stream, &it.topic), it.hold);
        HeldTopics(entries.into_iter().map(pair).collect())
    }
}

impl From<HeldTopics> for Vec<HeldTopicEntry> {
    fn from(held: HeldTopics) -> Vec<HeldTopicEntry> {
        let entry = |(name, hold): (TopicName, TopicHold)| HeldTopicEntry {
            stream: name.stream.to_string(),
            topic: name.topic.to_string(),
            hold,
        };
        held.0.into_iter().map(entry).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../tests/golden/state/v1.topics");

    #[test]
    fn the_format_is_frozen() {
        let held = HeldTopics(BTreeMap::from([
            (TopicName::new("a/b", "c*"), TopicHold::CuttingOver),
            (TopicName::new("shop", "orders"), TopicHold::CutOver),
        ]));
        assert_eq!(serde_json::to_string(&held).unwrap(), GOLDEN);
        assert_eq!(serde_json::from_str::<HeldTopics>(GOLDEN).unwrap(), held);
    }
}
