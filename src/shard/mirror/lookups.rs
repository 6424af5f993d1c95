//! Topic lookups that the feeds of a source share, because each reply lists all partitions.
//!
//! Feeds queue for the shard's reserve before they look a topic up. A feed whose turn has come
//! takes the latest answer of its own connection, if that was requested after the feed joined the
//! queue. A feed leaves the queue when it loses a connection, so the answer is from the same node.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::iggy_wire::TopicInfo;
use crate::shard::event::ConnId;
use crate::time::Millis;

/// The age up to which an answer is shared. The topic may be replaced while a feed is queued.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The answer to a topic lookup.
#[derive(Debug)]
pub(super) struct Lookup {
    topic: TopicName,
    requested_at: Millis,
    pub info: Option<TopicInfo>,
    /// [`TopicInfo::is_unwritten`], which reads every partition.
    pub is_unwritten: bool,
}

impl Lookup {
    pub fn new(topic: TopicName, requested_at: Millis, info: Option<TopicInfo>) -> Lookup {
        let is_unwritten = info.as_ref().is_some_and(TopicInfo::is_unwritten);
        Lookup { topic, requested_at, info, is_unwritten }
    }
}

/// The latest answer of each connection, while feeds are queued.
#[derive(Debug, Default)]
pub(crate) struct Lookups(BTreeMap<ConnId, Arc<Lookup>>);

impl Lookups {
    pub(super) fn insert(&mut self, conn: ConnId, lookup: Arc<Lookup>) {
        self.0.insert(conn, lookup);
    }

    /// The answer for a feed that has been queued during `queued`.
    pub(super) fn get(
        &self,
        conn: ConnId,
        topic: &TopicName,
        queued: Range<Millis>,
    ) -> Option<Arc<Lookup>> {
        let lookup = self.0.get(&conn).filter(|it| it.topic == *topic)?;
        // Within one millisecond the request may have come first.
        let is_fresh =
            lookup.requested_at > queued.start && queued.end.since(lookup.requested_at) <= MAX_AGE;
        is_fresh.then(|| lookup.clone())
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_serves_only_earlier_askers_of_its_topic_and_connection_for_a_second() {
        let (topic, other) = (TopicName::new("s", "t"), TopicName::new("s", "u"));
        let mut lookups = Lookups::default();
        lookups.insert(ConnId(0), Arc::new(Lookup::new(topic.clone(), Millis(10), None)));
        let serves = |conn, topic, asked, now| {
            lookups.get(ConnId(conn), topic, Millis(asked)..Millis(now)).is_some()
        };
        assert!(serves(0, &topic, 9, 1_010));
        assert!(!serves(0, &topic, 9, 1_011));
        assert!(!serves(0, &topic, 10, 20) && !serves(0, &topic, 11, 20));
        assert!(!serves(1, &topic, 9, 20) && !serves(0, &other, 9, 20));
    }
}
