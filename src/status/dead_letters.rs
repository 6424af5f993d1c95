//! The number of a source's dead letters that are neither replayed nor discarded, and the advice
//! on them.

use serde::{Deserialize, Serialize};

use crate::batch::TopicName;

/// These are templates of [`super::advice`].
pub(crate) const REPLAY: &str = "once the configuration admits them, send them with `tidegate \
                                 dead-letters replay --config <config> --source <source>`\
                                 <after-replay>";
pub(crate) const REPLAY_TO: &str = "send those that have a payload to a topic of your choice: \
                                    `tidegate dead-letters replay --config <config> --source \
                                    <source> --to STREAM/TOPIC`<after-replay>";
pub(crate) const DISCARD: &str = "give them up, so that they are never delivered: `tidegate \
                                  dead-letters discard --config <config> --source <source>`";
pub(crate) const FORGET_EXPIRED: &str = "restore the expired ones from another copy if you need \
                                         them, remove the topic's message_expiry and \
                                         max_topic_size, and run `tidegate dead-letters discard \
                                         --config <config> --source <source> --reason expired`";

/// One daemon's count for one source. A member of a group reports it to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LetterCount {
    /// The dead-letter topic as `STREAM/TOPIC`, and its creation time.
    pub topic: String,
    pub created_at: u64,
    pub waiting: u64,
    /// The letters that retention removed while they waited. It is 0 in a shared topic, where
    /// nothing tells whose they were.
    pub expired: u64,
    /// The letters that this daemon's state directory records as replayed or discarded.
    pub settled: u64,
    /// Whether the latest round has succeeded, and has left no message unread.
    pub is_exact: bool,
    /// Why the letters cannot be counted, unless the cause is an outage.
    pub error: Option<String>,
}

impl LetterCount {
    pub fn new(topic: &TopicName, created_at: u64) -> LetterCount {
        LetterCount { topic: topic.to_string(), created_at, ..LetterCount::default() }
    }

    /// The count that holds for a group, and its member unless it is this one. Only the member on
    /// which letters are replayed knows of that, so the one that has settled the most is right.
    pub fn of_group<'a>(
        &'a self,
        others: impl Iterator<Item = (&'a str, &'a LetterCount)>,
    ) -> (&'a LetterCount, Option<&'a str>) {
        let knows_more = |other: &LetterCount| {
            other.topic == self.topic
                && other.created_at == self.created_at
                && other.settled > self.settled
        };
        let best = others.filter(|(_, it)| knows_more(it)).max_by_key(|(_, it)| it.settled);
        best.map_or((self, None), |(member, count)| (count, Some(member)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_member_that_has_settled_the_most_letters_of_the_topic_counts_for_the_group() {
        let golden = include_str!("../../tests/golden/state/v1.report_letters");
        let replayer: LetterCount = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&replayer).unwrap(), golden.trim());
        let own = LetterCount { waiting: 137, settled: 0, ..replayer.clone() };
        let behind = LetterCount { waiting: 100, ..own.clone() };
        let recreated = LetterCount { created_at: 1, settled: 900, ..own.clone() };
        let others = [("b", &behind), ("c", &recreated), ("d", &replayer)];
        assert_eq!(own.of_group(others.into_iter()), (&replayer, Some("d")));
        assert_eq!(own.of_group(others.into_iter().take(2)), (&own, None));
    }
}
