//! Topic lookups that the feeds of a source share, because each reply lists all partitions.
//!
//! A feed queues for memory from the shard's reserve before it looks up a topic. When its turn
//! comes, it uses the latest answer on its connection instead, if that was requested after the feed
//! joined the queue. The answer is from the same node, because a feed leaves the queue when it
//! loses a connection.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::iggy_wire::TopicInfo;
use crate::shard::event::ConnId;
use crate::time::Millis;

/// An answer is shared only up to this age, because the topic may be replaced while a feed is
/// queued.
const MAX_SHARED_LOOKUP_AGE: Duration = Duration::from_secs(1);

/// The answer to a topic lookup.
#[derive(Debug)]
pub(super) struct SharedTopicLookup {
    topic: TopicName,
    requested_at: Millis,
    pub info: Option<TopicInfo>,
    /// Whether every partition ends at offset 0 ([`TopicInfo::is_unwritten`]), as after a purge. It
    /// is computed once, because that examines every partition.
    pub all_partitions_end_at_zero: bool,
}

impl SharedTopicLookup {
    pub fn new(
        topic: TopicName,
        requested_at: Millis,
        info: Option<TopicInfo>,
    ) -> SharedTopicLookup {
        let is_unwritten = info.as_ref().is_some_and(TopicInfo::is_unwritten);
        SharedTopicLookup { topic, requested_at, info, all_partitions_end_at_zero: is_unwritten }
    }
}

/// The latest topic lookup on each connection. Lookups are kept only while other feeds wait for
/// memory to make their own.
#[derive(Debug, Default)]
pub(crate) struct SharedTopicLookups(BTreeMap<ConnId, Arc<SharedTopicLookup>>);

impl SharedTopicLookups {
    pub(super) fn insert(&mut self, conn: ConnId, lookup: Arc<SharedTopicLookup>) {
        self.0.insert(conn, lookup);
    }

    /// Returns the answer on `conn` if it is recent enough for a feed that has waited during
    /// `queued`.
    pub(super) fn get(
        &self,
        conn: ConnId,
        topic: &TopicName,
        queued: Range<Millis>,
    ) -> Option<Arc<SharedTopicLookup>> {
        let lookup = self.0.get(&conn).filter(|lookup| lookup.topic == *topic)?;
        // The comparison is strict, because within one millisecond the request may have been sent
        // before the feed was queued.
        let is_fresh = lookup.requested_at > queued.start
            && queued.end.since(lookup.requested_at) <= MAX_SHARED_LOOKUP_AGE;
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
        let mut lookups = SharedTopicLookups::default();
        lookups
            .insert(ConnId(0), Arc::new(SharedTopicLookup::new(topic.clone(), Millis(10), None)));
        let serves = |conn, topic, asked, now| {
            lookups.get(ConnId(conn), topic, Millis(asked)..Millis(now)).is_some()
        };
        assert!(serves(0, &topic, 9, 1_010));
        assert!(!serves(0, &topic, 9, 1_011));
        assert!(!serves(0, &topic, 10, 20) && !serves(0, &topic, 11, 20));
        assert!(!serves(1, &topic, 9, 20) && !serves(0, &other, 9, 20));
    }
}
