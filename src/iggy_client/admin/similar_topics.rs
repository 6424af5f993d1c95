//! Finds the existing topic that a missing one is probably a misspelling of.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ClusterAdmin;
use crate::batch::TopicName;
use crate::config::nearest;
use crate::iggy_wire::{Reply, Request};

/// The most missing topics for which a suggestion is sought. Typos are few, so many missing topics
/// have another cause, and each stream costs a list of its topics.
pub(crate) const MAX_SUGGESTIONS: usize = 16;

/// The nearest existing name for each missing topic that has one. The result only improves advice,
/// so a list that the cluster does not give counts as empty.
pub(crate) async fn similar_topics(
    cluster: &impl ClusterAdmin,
    missing: &[TopicName],
) -> BTreeMap<TopicName, TopicName> {
    let mut similar = BTreeMap::new();
    if missing.is_empty() {
        return similar;
    }
    let streams = match cluster.call(&Request::Streams).await {
        Ok(Reply::Streams(streams)) => streams,
        _ => Vec::new(),
    };
    let streams = Vec::from_iter(streams.iter().map(|stream| &*stream.name));
    let mut by_stream: BTreeMap<&str, Vec<&TopicName>> = BTreeMap::new();
    for name in missing.iter().take(MAX_SUGGESTIONS) {
        let exact = streams.iter().copied().find(|stream| **stream == *name.stream);
        let stream = exact.or_else(|| nearest(&name.stream, &streams));
        // A user may be allowed to list the topics of a stream, but not the streams.
        by_stream.entry(stream.unwrap_or(&name.stream)).or_default().push(name);
    }
    for (stream, names) in by_stream {
        let listed = cluster.call(&Request::Topics { stream: Arc::from(stream) }).await;
        let Ok(Reply::Topics(topics)) = listed else { continue };
        let topics = Vec::from_iter(topics.iter().map(|topic| &*topic.name));
        for name in names {
            let found = nearest(&name.topic, &topics).map(|topic| TopicName::new(stream, topic));
            // The topic itself may have been created since its lookup.
            similar.extend(found.filter(|found| found != name).map(|found| (name.clone(), found)));
        }
    }
    similar
}

/// The end of a sentence which says that a topic does not exist. The name is quoted and escaped,
/// because it comes from the server.
pub(crate) fn topic_suggestion(similar: Option<&TopicName>) -> String {
    similar.map(|name| format!("; did you mean {:?}?", name.to_string())).unwrap_or_default()
}
