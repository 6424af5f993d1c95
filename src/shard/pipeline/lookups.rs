//! Lets the mirror feeds on one connection share their lookups of a topic. Each reply lists all
//! partitions, so one lookup for each partition would cost the square of their number.
//!
//! A connection has at most one lookup of a topic in flight. A feed never gets the reply to a
//! lookup that was sent before it asked. It waits for the next one, which is sent at the end of the
//! pipeline's step, or when the one in flight has ended.
//!
//! These replies take no memory from the shard's budget. There is one for each topic and
//! connection, of about 100 bytes for each partition, which is little beside the feeds themselves.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::waiter::RequestOrigin;
use crate::batch::TopicName;
use crate::iggy_client::event::{ConnId, Ticket};
use crate::iggy_wire::TopicInfo;

type LookupKey = (ConnId, TopicName);

/// The answer to a topic lookup.
#[derive(Clone, Debug)]
pub(crate) struct SharedTopicLookup {
    pub info: Option<Arc<TopicInfo>>,
    /// Whether every partition ends at offset 0 ([`TopicInfo::is_unwritten`]), as after a purge. It
    /// is computed once, because that examines every partition.
    pub all_partitions_end_at_zero: bool,
}

impl SharedTopicLookup {
    pub fn new(info: Option<TopicInfo>) -> SharedTopicLookup {
        let all_partitions_end_at_zero = info.as_ref().is_some_and(TopicInfo::is_unwritten);
        SharedTopicLookup { info: info.map(Arc::new), all_partitions_end_at_zero }
    }
}

/// The feeds that wait for a lookup.
#[derive(Debug, Default)]
pub(crate) struct SharedTopicLookups {
    /// The feeds whose lookup has not been sent yet. A key stays while a lookup is in flight.
    waiting: BTreeMap<LookupKey, Vec<RequestOrigin>>,
    /// The keys that have waiting feeds and no lookup in flight.
    due: Vec<LookupKey>,
    in_flight: HashMap<Ticket, (LookupKey, Vec<RequestOrigin>)>,
}

impl SharedTopicLookups {
    /// Makes a feed a recipient of the next lookup of `topic` on `conn`.
    pub fn request(&mut self, conn: ConnId, topic: TopicName, recipient: RequestOrigin) {
        let waiting = self.waiting.entry((conn, topic)).or_insert_with_key(|key| {
            self.due.push(key.clone());
            Vec::new()
        });
        waiting.push(recipient);
    }

    /// Calls `send` for each lookup that is due, with its first recipient.
    pub(super) fn send_due(
        &mut self,
        mut send: impl FnMut(ConnId, &TopicName, RequestOrigin) -> Ticket,
    ) {
        for key in self.due.drain(..) {
            let recipients = self.waiting.get_mut(&key).map(std::mem::take).unwrap_or_default();
            match recipients.first() {
                Some(&first) => {
                    _ = self.in_flight.insert(send(key.0, &key.1, first), (key, recipients))
                }
                None => _ = self.waiting.remove(&key),
            }
        }
    }

    /// Ends the lookup with this ticket and returns its recipients, or `None` for another request.
    pub(super) fn end(&mut self, ticket: Ticket) -> Option<Vec<RequestOrigin>> {
        let (key, recipients) = self.in_flight.remove(&ticket)?;
        self.due.push(key);
        Some(recipients)
    }

    /// Removes the feeds whose lookup has not been sent, because the connection has ended.
    pub(super) fn take_unsent(&mut self, conn: ConnId) -> Vec<RequestOrigin> {
        let waiting = self.waiting.iter_mut().filter(|((on, _), _)| *on == conn);
        waiting.flat_map(|(_, recipients)| std::mem::take(recipients)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::FeedId;
    use crate::shard::pipeline::waiter::RequestPurpose;

    #[derive(Default)]
    struct Rig {
        lookups: SharedTopicLookups,
        last_ticket: u64,
    }

    impl Rig {
        fn request(&mut self, feed: u32, conn: u32, topic: &str) {
            let purpose = RequestPurpose::UpstreamTopic;
            let origin = RequestOrigin { feed: FeedId(feed), feed_attempt_number: 0, purpose };
            self.lookups.request(ConnId(conn), TopicName::new("s", topic), origin);
        }

        /// Returns the number of lookups that have been sent so far.
        fn end_step(&mut self) -> u64 {
            self.lookups.send_due(|_, _, _| {
                self.last_ticket += 1;
                Ticket(self.last_ticket)
            });
            self.last_ticket
        }

        fn answer(&mut self, ticket: u64) -> Vec<u32> {
            let recipients = self.lookups.end(Ticket(ticket)).expect("a lookup");
            recipients.iter().map(|origin| origin.feed.0).collect()
        }
    }

    #[test]
    fn a_lookup_serves_the_feeds_of_its_topic_and_connection_that_asked_before_it_was_sent() {
        let mut rig = Rig::default();
        for (feed, conn, topic) in [(1, 0, "a"), (2, 0, "a"), (3, 0, "b"), (4, 1, "a")] {
            rig.request(feed, conn, topic);
        }
        assert_eq!(rig.end_step(), 3);
        for late_feed in [5, 6] {
            rig.request(late_feed, 0, "a");
            assert_eq!(rig.end_step(), 3, "one lookup of a topic is in flight at a time");
        }
        assert_eq!([1, 2, 3].map(|ticket| rig.answer(ticket)), [vec![1, 2], vec![3], vec![4]]);
        assert_eq!(rig.end_step(), 4);
        assert_eq!(rig.answer(4), [5, 6]);
        assert_eq!(rig.end_step(), 4);
        assert!(rig.lookups.waiting.is_empty() && rig.lookups.in_flight.is_empty());
    }

    #[test]
    fn no_lookup_is_sent_for_the_feeds_of_a_connection_that_has_ended() {
        let mut rig = Rig::default();
        rig.request(1, 0, "a");
        rig.end_step();
        rig.request(2, 0, "a");
        rig.request(3, 1, "a");
        rig.answer(1);
        assert_eq!(rig.lookups.take_unsent(ConnId(0)).len(), 1);
        assert_eq!((rig.end_step(), rig.answer(2)), (2, vec![3]));
    }
}
