//! Says which topics a mirror is known not to copy, or not in full. No lag counts them, so the loss
//! report of a cutover names them apart.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::batch::TopicName;
use crate::status::Status;
use crate::status::reason::{self, Reason};

/// The reasons of a whole source that mean that topics are not copied.
const OF_UNNAMED_TOPICS: [Reason; 3] =
    [reason::TOO_MANY_TOPICS, reason::LISTING_FAILED, reason::UNAUTHORIZED];
/// The reasons that mean, for a topic that is being copied, that further partitions are not.
const OF_PARTITIONS: [Reason; 3] =
    [reason::WAITING_DESTINATION, reason::CREATE_REFUSED, reason::UNAUTHORIZED];
/// The reasons of a topic that is not meant to be copied.
const INTENDED: [Reason; 2] = [reason::TOPIC_CUT_OVER, reason::CUT_OVER];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LeftOut {
    /// `None` if the detail names the topics, or if they are unknown.
    pub upstream: Option<LeftOutTopic>,
    pub reason: String,
    pub detail: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LeftOutTopic {
    stream: String,
    topic: String,
}

impl LeftOut {
    pub fn new(topic: Option<&TopicName>, reason: &str, detail: &str) -> LeftOut {
        let upstream = topic.map(|name| LeftOutTopic {
            stream: name.stream.to_string(),
            topic: name.topic.to_string(),
        });
        LeftOut { upstream, reason: reason.to_owned(), detail: detail.to_owned() }
    }

    /// What the findings in a source's object in `/status` leave out.
    pub fn of_status(source: &Value) -> Vec<LeftOut> {
        let list = |key: &str| source[key].as_array().into_iter().flatten();
        let name = |value: &Value| {
            Some(TopicName::new(value["stream"].as_str()?, value["topic"].as_str()?))
        };
        let copied: BTreeSet<_> =
            list("feeds").filter_map(|feed| name(&feed["upstream"])).collect();
        let findings =
            list("findings").filter(|finding| finding["status"] != Status::Error.as_str());
        let all = findings.map(|finding| {
            let text = |key: &str| finding[key].as_str().unwrap_or_default();
            LeftOut::new(name(&finding["topic"]).as_ref(), text("reason"), text("detail"))
        });
        all.filter(|finding| finding.applies(|topic| copied.contains(topic))).collect()
    }

    pub fn topic(&self) -> Option<TopicName> {
        self.upstream.as_ref().map(|name| TopicName::new(&name.stream, &name.topic))
    }

    /// Whether a finding with this topic and reason means that something is not copied.
    pub fn applies(&self, has_feeds: impl Fn(&TopicName) -> bool) -> bool {
        let is_among = |reasons: &[Reason]| reasons.iter().any(|known| known.code == self.reason);
        match self.topic() {
            None => is_among(&OF_UNNAMED_TOPICS),
            Some(topic) if has_feeds(&topic) => is_among(&OF_PARTITIONS),
            Some(_) => !is_among(&INTENDED),
        }
    }

    pub fn text(&self) -> String {
        let topic = self.topic().map(|name| name.to_string()).unwrap_or_default();
        let parts = [&topic, &self.reason, &self.detail].map(String::as_str);
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
    }
}

/// Adds those of `more` whose subject `list` does not have yet.
pub(crate) fn merge(list: &mut Vec<LeftOut>, more: impl IntoIterator<Item = LeftOut>) {
    let subject = |entry: &LeftOut| entry.upstream.clone().ok_or_else(|| entry.reason.clone());
    let known: BTreeSet<_> = list.iter().map(subject).collect();
    list.extend(more.into_iter().filter(|entry| !known.contains(&subject(entry))));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_finding_counts_if_it_keeps_topics_or_partitions_from_being_copied() {
        let name = |topic: &str| json!({"stream": "s", "topic": topic});
        let finding = |topic: Option<&str>, reason: Reason| {
            let Reason { status, code, .. } = reason;
            let topic = topic.map(name);
            json!({"topic": topic, "status": status.as_str(), "reason": code, "detail": "d"})
        };
        let findings = [
            finding(None, reason::UPSTREAM_UNREACHABLE),
            finding(None, reason::TOO_MANY_TOPICS),
            finding(None, reason::LISTING_FAILED),
            finding(Some("copied"), reason::WAITING_UPSTREAM),
            finding(Some("copied"), reason::CREATE_REFUSED),
            finding(Some("moved"), reason::TOPIC_CUT_OVER),
            finding(Some("taken"), reason::TOPIC_REFUSED),
            finding(Some("new"), reason::PAUSED),
        ];
        let source = json!({"feeds": [{"upstream": name("copied")}], "findings": findings});
        let lines: Vec<_> = LeftOut::of_status(&source).iter().map(LeftOut::text).collect();
        let expected = [
            "too_many_topics: d",
            "listing_failed: d",
            "s/copied: create_refused: d",
            "s/taken: topic_refused: d",
            "s/new: paused: d",
        ];
        assert_eq!(lines, expected);
    }
}
