//! The destination table: the state of every stream and topic that a message was routed to. Lookups
//! use the bytes of the names without copying them.
//!
//! At most `max_destinations` records are live, and none is ever removed, so a record's id stays
//! valid for the life of the table. The default destination counts from its first message, and gets
//! a record even if the limit is reached by then. Refused destinations whose messages are held have
//! separate records: up to the same number, then one shared record for the rest. So their number is
//! bounded for any input, and each destination keeps its order.

mod recent;

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use hashbrown::{DefaultHashBuilder, HashTable};

use self::recent::Recent;
use super::admission::{LONGEST_NAME, Reason};
use super::breaker::Breaker;
use super::ensure::{Ensure, TopicFacts};
use super::transform::UNREADABLE;
use crate::batch::TopicName;
use crate::config::BreakerPlan;
use crate::iggy_wire::SendTo;
use crate::iggy_wire::encode::send_frame_len;
use crate::iggy_wire::frame::MAX_REQUEST;

/// The id of a record in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DestId(pub u32);

impl DestId {
    /// The index in the table.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// The admission status of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Admitted.
    Live,
    /// Refused, with its messages held.
    Refused(Reason),
    /// The messages without a destination.
    Nowhere,
}

/// The counters of a destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DestinationCounters {
    /// Messages acked.
    pub messages: u64,
    /// The bytes of those messages, as records.
    pub bytes: u64,
    /// Sends acked.
    pub sends: u64,
    /// Sends and creations that failed.
    pub errors: u64,
    /// How often the destination assigned an offset for a second time.
    pub lost_tails: u64,
}

/// One record.
#[derive(Debug)]
pub struct Destination {
    /// The name, or a printable form of an invalid one.
    pub topic: TopicName,
    /// The admission status.
    pub standing: Standing,
    /// The topic's metadata, once it was looked up.
    pub facts: Option<TopicFacts>,
    /// The state of the topic's lookup and creation.
    pub ensure: Ensure,
    /// The circuit breaker.
    pub breaker: Breaker,
    /// The counters.
    pub counters: DestinationCounters,
    /// Latest error in words.
    pub last_error: Option<Arc<str>>,
    /// Held rows that need an operator's decision: the first of each batch, with the batch's
    /// number.
    pub kept: VecDeque<(u64, Arc<str>)>,
    /// The creation time of the topic that was seen last. A different time means a recreated topic.
    pub created_at: Option<u64>,
    /// Whether the plan requires durable acks and this topic does not give them.
    pub is_volatile: bool,
    /// The round-robin position among the partitions.
    pub turn: u32,
    /// Largest record that fits a frame with these names.
    pub most_record: usize,
    /// `exactly_once` allows no send until it has read the topic and saved its offsets.
    pub(crate) is_held: bool,
    /// Whether `last_error` is about a missing grant.
    is_denied: bool,
    stream_key: Box<[u8]>,
    topic_key: Box<[u8]>,
}

impl Destination {
    /// Replaces the latest error.
    pub(crate) fn set_error(&mut self, text: &str) {
        (self.last_error, self.is_denied) = (Some(text.into()), false);
    }

    /// Counts a failed request, which becomes the latest error.
    pub(crate) fn count_failure(&mut self, text: &str, is_denied: bool) {
        self.counters.errors += 1;
        (self.last_error, self.is_denied) = (Some(text.into()), is_denied);
    }

    /// Whether the latest error is a request for which the user lacks a grant.
    pub(crate) fn is_denied(&self) -> bool {
        self.is_denied
    }

    /// Partitions, once known.
    pub fn partitions(&self) -> Option<u32> {
        self.facts.as_ref().map(|facts| facts.partitions)
    }

    /// The partition count of an admitted destination, once known.
    pub(crate) fn live_partitions(&self) -> Option<u32> {
        self.partitions().filter(|_| self.is_live())
    }

    /// Admitted.
    pub fn is_live(&self) -> bool {
        self.standing == Standing::Live
    }

    /// Whether the destination failed recently, so that its requests should not share a connection.
    pub fn is_suspect(&self) -> bool {
        self.breaker.failures() > 0
    }
}

/// The table.
#[derive(Debug)]
pub struct Destinations {
    records: Vec<Destination>,
    by_name: HashTable<u32>,
    hasher: DefaultHashBuilder,
    recent: Recent,
    breaker: BreakerPlan,
    most: u32,
    live: u32,
    refused: u32,
    /// The shared record of refused destinations that have no record of their own.
    others: Option<DestId>,
    nowhere: Option<DestId>,
    unreadable: Option<DestId>,
    /// The default destination, until it gets a message.
    unused: Option<DestId>,
}

impl Destinations {
    /// An empty table for at most `most` live records.
    pub fn new(most: u32, breaker: BreakerPlan) -> Destinations {
        Destinations {
            records: Vec::new(),
            by_name: HashTable::new(),
            hasher: DefaultHashBuilder::default(),
            recent: Recent::default(),
            breaker,
            most,
            live: 0,
            refused: 0,
            others: None,
            nowhere: None,
            unreadable: None,
            unused: None,
        }
    }

    /// The record of these names, if there is one.
    #[inline(always)]
    pub fn find(&self, stream: &[u8], topic: &[u8]) -> Option<DestId> {
        self.recent.find(stream, topic, || self.look_up(stream, topic))
    }

    #[inline(never)]
    fn look_up(&self, stream: &[u8], topic: &[u8]) -> Option<DestId> {
        let hash = hash_of(&self.hasher, stream, topic);
        let found = self.by_name.find(hash, |index| {
            let record = self.records.get(*index as usize);
            record
                .is_some_and(|record| *record.topic_key == *topic && *record.stream_key == *stream)
        });
        found.map(|index| DestId(*index))
    }

    /// A live record for names that are admitted; `None`: the table is full.
    pub fn admit(&mut self, stream: &str, topic: &str) -> Option<DestId> {
        if let Some(id) = self.find(stream.as_bytes(), topic.as_bytes()) {
            return self.at(id).is_live().then_some(id);
        }
        if self.live - u32::from(self.unused.is_some()) >= self.most {
            return None;
        }
        self.live += 1;
        Some(self.insert(Standing::Live, stream.as_bytes(), topic.as_bytes()))
    }

    /// Exempts a live record from the limit until [`Destinations::mark_used`].
    pub(super) fn mark_unused(&mut self, id: DestId) {
        self.unused = Some(id);
    }

    /// A message goes to this record.
    pub(super) fn mark_used(&mut self, id: DestId) {
        self.unused.take_if(|unused| *unused == id);
    }

    /// A record for messages that are held because their destination is refused.
    pub fn refuse(&mut self, stream: &[u8], topic: &[u8], reason: Reason) -> DestId {
        if let Some(id) = self.find(stream, topic) {
            return id;
        }
        let is_long = stream.len() > LONGEST_NAME || topic.len() > LONGEST_NAME;
        if is_long || self.refused >= self.most {
            if let Some(id) = self.others {
                return id;
            }
            let id = self.push(TopicName::new("…", "…"), Standing::Refused(reason));
            self.others = Some(id);
            return id;
        }
        self.refused += 1;
        self.insert(Standing::Refused(reason), stream, topic)
    }

    /// The record of messages that have no destination.
    pub fn nowhere(&mut self) -> DestId {
        if let Some(id) = self.nowhere {
            return id;
        }
        let id = self.push(TopicName::new("", ""), Standing::Nowhere);
        self.nowhere = Some(id);
        id
    }

    /// The record of messages that a transform refuses. They have no destination either.
    pub(super) fn unreadable(&mut self) -> DestId {
        let known = self.unreadable;
        let id = known.unwrap_or_else(|| self.push(TopicName::new("", ""), Standing::Nowhere));
        *self.unreadable.insert(id)
    }

    /// Why the messages of a record with [`Standing::Nowhere`] are held.
    pub(super) fn why_nowhere(&self, id: DestId) -> &'static str {
        if self.unreadable == Some(id) { UNREADABLE } else { "no_destination" }
    }

    /// One record.
    pub fn at(&self, id: DestId) -> &Destination {
        &self.records[id.index()]
    }

    /// One record, to change.
    pub fn at_mut(&mut self, id: DestId) -> &mut Destination {
        &mut self.records[id.index()]
    }

    /// Every record.
    pub fn all(&self) -> impl Iterator<Item = (DestId, &Destination)> {
        (0..).map(DestId).zip(&self.records)
    }

    /// Live records.
    pub fn live(&self) -> u32 {
        self.live
    }

    /// Adds a record that [`Destinations::find`] finds by the bytes of its names.
    fn insert(&mut self, standing: Standing, stream: &[u8], topic: &[u8]) -> DestId {
        let text = String::from_utf8_lossy;
        let id = self.push(TopicName::new(&text(stream), &text(topic)), standing);
        let record = self.at_mut(id);
        (record.stream_key, record.topic_key) = (stream.into(), topic.into());
        let hash = hash_of(&self.hasher, stream, topic);
        let (records, hasher) = (&self.records, &self.hasher);
        self.by_name.insert_unique(hash, id.0, |index| {
            let record = &records[*index as usize];
            hash_of(hasher, &record.stream_key, &record.topic_key)
        });
        id
    }

    fn push(&mut self, topic: TopicName, standing: Standing) -> DestId {
        let id = DestId(u32::try_from(self.records.len()).unwrap_or(u32::MAX));
        let around = send_frame_len(&topic.stream, &topic.topic, SendTo::Partition(0), 0);
        self.records.push(Destination {
            topic,
            standing,
            facts: None,
            ensure: Ensure::default(),
            breaker: Breaker::new(self.breaker),
            counters: DestinationCounters::default(),
            last_error: None,
            kept: VecDeque::new(),
            created_at: None,
            is_volatile: false,
            turn: 0,
            most_record: MAX_REQUEST - around,
            is_held: false,
            is_denied: false,
            stream_key: Box::default(),
            topic_key: Box::default(),
        });
        id
    }
}

#[inline(always)] // once for every row
fn hash_of(hasher: &DefaultHashBuilder, stream: &[u8], topic: &[u8]) -> u64 {
    let mut hasher = hasher.build_hasher();
    hasher.write(stream);
    hasher.write(topic);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn table(most: u32) -> Destinations {
        let cool_down = Duration::from_secs(30);
        Destinations::new(most, BreakerPlan { failure_threshold: 5, cool_down })
    }

    #[test]
    fn names_that_differ_anywhere_are_told_apart() {
        let mut table = table(2_000);
        for name in (0..40).map(|length| "a".repeat(length)) {
            let others = (0..name.len()).map(|at| format!("{}b{}", &name[..at], &name[at + 1..]));
            for other in others.chain([name.clone()]) {
                for (stream, topic) in [("s", &*other), (&*other, "s")] {
                    assert_eq!(table.find(stream.as_bytes(), topic.as_bytes()), None);
                    let id = table.admit(stream, topic).unwrap();
                    for _ in 0..2 {
                        assert_eq!(table.find(stream.as_bytes(), topic.as_bytes()), Some(id));
                    }
                }
            }
        }
    }

    #[test]
    fn names_are_found_by_their_bytes() {
        let mut table = table(3);
        let orders = table.admit("commerce", "orders").unwrap();
        let other = table.admit("commerc", "eorders").unwrap();
        assert_ne!(orders, other, "the border between the names counts");
        assert_eq!(table.find(b"commerce", b"orders"), Some(orders));
        assert_eq!(table.admit("commerce", "orders"), Some(orders));
        for (stream, topic) in [("Commerce", "orders"), ("orders", "commerce"), ("", "")] {
            assert_eq!(table.find(stream.as_bytes(), topic.as_bytes()), None);
        }
        assert_eq!(table.live(), 2);
        assert_eq!(table.at(orders).topic, TopicName::new("commerce", "orders"));
    }

    #[test]
    fn the_cap_is_hard_and_nothing_leaves() {
        let mut table = table(2);
        assert!(table.admit("s", "a").is_some() && table.admit("s", "b").is_some());
        assert_eq!(table.admit("s", "c"), None);
        let kept = table.refuse(b"s", b"c", Reason::Cap);
        assert_eq!(table.admit("s", "c"), None, "refused once, refused for good");
        assert_eq!(table.find(b"s", b"c"), Some(kept));
        assert!(table.admit("s", "a").is_some());
        assert_eq!(table.live(), 2);
    }

    #[test]
    fn refused_names_cannot_fill_the_memory() {
        let mut table = table(2);
        let first = table.refuse(b"s", b"a", Reason::Unknown);
        let second = table.refuse(b"s", b"b", Reason::InvalidName);
        let others: Vec<DestId> =
            (0u32..100).map(|n| table.refuse(b"x", &n.to_le_bytes(), Reason::Unknown)).collect();
        assert!(others.iter().all(|id| *id == others[0]));
        assert_eq!(table.refuse(b"s", b"a", Reason::Unknown), first);
        assert_eq!(table.refuse(&[b'x'; 256], b"t", Reason::InvalidName), others[0]);
        assert_eq!(table.refuse(b"s", b"b", Reason::Unknown), second);
        assert_eq!(table.all().count(), 3);
        assert_eq!(table.find(b"", b""), None, "the record of the others has no name");
        assert_eq!((table.nowhere(), table.nowhere()), (DestId(3), DestId(3)));
    }

    #[test]
    fn names_that_end_alike_are_told_apart_in_any_order() {
        let mut table = table(100);
        let names = [("s", "a1"), ("s", "b1"), ("t", "a1"), ("s", "1"), ("s", "a2"), ("s", "")];
        let ids = names.map(|(stream, topic)| table.admit(stream, topic).unwrap());
        for round in 0..50 {
            let at = round * 7 % names.len();
            let (stream, topic) = names[at];
            assert_eq!(table.find(stream.as_bytes(), topic.as_bytes()), Some(ids[at]));
            assert_eq!(table.find(stream.as_bytes(), b"c1"), None);
        }
    }

    #[test]
    fn a_record_of_the_largest_size_fills_a_frame() {
        let mut table = table(1);
        let id = table.admit("stream", "topic").unwrap();
        let most = table.at(id).most_record;
        let frame = |len| send_frame_len("stream", "topic", SendTo::Partition(7), len);
        assert_eq!((frame(most), frame(most + 1)), (MAX_REQUEST, MAX_REQUEST + 1));
    }

    #[test]
    fn many_names_grow_the_table_without_losing_one() {
        let mut table = table(10_000);
        let ids: Vec<DestId> =
            (0..5_000).map(|n| table.admit("s", &n.to_string()).unwrap()).collect();
        for (n, id) in ids.iter().enumerate() {
            assert_eq!(table.find(b"s", n.to_string().as_bytes()), Some(*id));
        }
    }
}
