//! The destination table, which has an entry for every stream and topic that a message was routed
//! to. Lookups use the bytes of the names without copying them.
//!
//! An entry is *live*, which means admitted, if it has one of the [`places`] under
//! `max_destinations`. No entry is removed once a message is written for it or a route is bound to
//! it, so its id stays valid. The default destination counts toward the limit from its first
//! message on, and is admitted even if the limit is reached by then.
//!
//! A refused destination whose messages are held also gets an entry, so that its messages keep
//! their order. Their number is bounded too, and further refused destinations share an entry.

mod places;
mod recent;

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use hashbrown::{DefaultHashBuilder, HashTable};

pub(super) use self::places::Claims;
use self::places::{OpenClaims, Tally};
use self::recent::Recent;
use super::admission::LONGEST_NAME;
use super::breaker::Breaker;
use super::ensure::{Ensure, TopicFacts};
use crate::batch::TopicName;
use crate::config::BreakerPlan;
use crate::iggy_wire::SendTo;
use crate::iggy_wire::encode::send_frame_len;
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::status::delivery::{DestinationCounters, Reason};

/// Identifies an entry of the destination table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DestId(pub u32);

impl DestId {
    /// The entry's index in the destination table.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// Whether admission accepts the messages of a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The destination is admitted.
    Live,
    /// The destination is refused for this reason, and its messages are held.
    Refused(Reason),
    /// The entry is a placeholder for messages that have no destination.
    Nowhere,
}

/// The entry of one stream and topic in the destination table.
#[derive(Debug)]
pub struct Destination {
    /// The stream and topic. An invalid name is stored in a printable form.
    pub topic: TopicName,
    /// Whether admission accepts the destination's messages.
    pub standing: Standing,
    /// The topic's metadata, once it was looked up.
    pub facts: Option<TopicFacts>,
    /// The state of the topic's lookup and creation.
    pub ensure: Ensure,
    /// The circuit breaker, which pauses requests after repeated failures.
    pub breaker: Breaker,
    /// The counts of acked messages and of errors.
    pub counters: DestinationCounters,
    /// The text of the latest error, for status.
    pub last_error: Option<Arc<str>>,
    /// Descriptions of the rows that cannot be delivered and are held until an operator acts. It
    /// has the first such row of each batch, with the batch number.
    pub kept: VecDeque<(u64, Arc<str>)>,
    /// The topic's creation time at the last lookup. If it changes, the topic was deleted and
    /// created again.
    pub created_at: Option<u64>,
    /// Whether the topic has acked a message, in this run or an earlier one.
    pub(crate) has_acked: bool,
    /// Whether the topic is refused because it acks messages before they are on disk, which
    /// `require_durable` forbids.
    pub is_volatile: bool,
    /// The round-robin counter that selects the partition for messages without a key.
    pub turn: u32,
    /// The size of the largest record that fits a frame together with this stream and topic name.
    pub most_record: usize,
    /// Whether `exactly_once` blocks sends, because it has yet to read the topic back and save its
    /// offsets.
    pub(crate) is_held_by_exactly_once: bool,
    /// Whether the entry was made for a topic of an earlier run.
    pub(crate) is_restored: bool,
    /// Whether the entry has ever given its place up.
    was_vacated: bool,
    /// Whether `last_error` means that the Iggy user lacks a permission.
    is_permission_denied: bool,
    /// False for a placeholder or a shared entry, which cannot be found by name.
    has_names: bool,
    stream_name_bytes: Box<[u8]>,
    topic_name_bytes: Box<[u8]>,
}

impl Destination {
    /// Replaces the latest error.
    pub(crate) fn set_last_error(&mut self, text: &str) {
        self.last_error = Some(text.into());
        self.is_permission_denied = false;
    }

    /// Counts a failed request, which becomes the latest error.
    pub(crate) fn count_failure(&mut self, text: &str, is_denied: bool) {
        self.counters.errors += 1;
        self.last_error = Some(text.into());
        self.is_permission_denied = is_denied;
    }

    /// Whether the latest error means that the Iggy user lacks a permission.
    pub(crate) fn is_permission_denied(&self) -> bool {
        self.is_permission_denied
    }

    /// The topic's partition count, once it has been looked up.
    pub fn partitions(&self) -> Option<u32> {
        self.facts.as_ref().map(|facts| facts.partitions)
    }

    /// The partition count of an admitted destination, once known.
    pub(crate) fn admitted_partition_count(&self) -> Option<u32> {
        self.partitions().filter(|_| self.is_live())
    }

    /// Whether the topic is known to ack messages before they are on disk.
    pub(crate) fn acks_from_memory(&self) -> bool {
        self.facts.as_ref().is_some_and(|facts| facts.not_durable.is_some())
    }

    /// Whether the destination is admitted.
    pub fn is_live(&self) -> bool {
        self.standing == Standing::Live
    }

    /// Whether the destination failed recently. Its requests then get a connection of their own, so
    /// that a timeout does not hurt other destinations.
    pub fn is_suspect(&self) -> bool {
        self.breaker.failures() > 0
    }
}

/// The destination table of one routed source.
#[derive(Debug)]
pub struct Destinations {
    entries: Vec<Destination>,
    entry_index_by_name: HashTable<u32>,
    hasher: DefaultHashBuilder,
    recent_lookup_cache: Recent<DestId>,
    breaker_plan: BreakerPlan,
    max_destinations: u32,
    tally: Tally,
    open_claims: Option<OpenClaims>,
}

impl Destinations {
    /// Creates an empty table that admits at most `max_destinations` destinations.
    pub fn new(max_destinations: u32, breaker: BreakerPlan) -> Destinations {
        Destinations {
            entries: Vec::new(),
            entry_index_by_name: HashTable::new(),
            hasher: DefaultHashBuilder::default(),
            recent_lookup_cache: Recent::new(DestId(0)),
            breaker_plan: breaker,
            max_destinations,
            tally: Tally::default(),
            open_claims: None,
        }
    }

    /// Finds the entry for this stream and topic.
    #[inline(always)]
    pub fn find(&self, stream: &[u8], topic: &[u8]) -> Option<DestId> {
        self.recent_lookup_cache.find((stream, topic), || self.find_by_hash(stream, topic))
    }

    #[inline(never)]
    fn find_by_hash(&self, stream: &[u8], topic: &[u8]) -> Option<DestId> {
        let hash = hash_stream_and_topic(&self.hasher, stream, topic);
        let found = self.entry_index_by_name.find(hash, |index| {
            let entry = self.entries.get(*index as usize);
            entry.is_some_and(|entry| {
                *entry.topic_name_bytes == *topic && *entry.stream_name_bytes == *stream
            })
        });
        found.map(|index| DestId(*index))
    }

    /// Finds or creates the entry for names that passed the admission lists. Returns `None` if no
    /// place is free, or if the names already have a refused entry.
    pub fn admit(&mut self, stream: &str, topic: &str) -> Option<DestId> {
        if let Some(id) = self.find(stream.as_bytes(), topic.as_bytes()) {
            if self.at(id).lacks_place() {
                self.count_toward_limit(id);
            }
            return self.at(id).is_live().then_some(id);
        }
        if self.is_full() || self.tally.is_overflowing {
            return None;
        }
        self.tally.live += 1;
        Some(self.insert_named_entry(Standing::Live, stream.as_bytes(), topic.as_bytes()))
    }

    /// Finds or creates the entry under which the messages of a refused destination are held.
    pub fn refuse(&mut self, stream: &[u8], topic: &[u8], reason: Reason) -> DestId {
        if let Some(id) = self.find(stream, topic) {
            return id;
        }
        let is_long = stream.len() > LONGEST_NAME || topic.len() > LONGEST_NAME;
        if reason == Reason::Cap && !is_long {
            return self.add_waiting_entry(stream, topic);
        }
        if is_long || self.tally.refused >= self.max_destinations {
            let known = self.tally.shared_refused_entry;
            let id = known.unwrap_or_else(|| self.push_shared_entry(reason));
            return *self.tally.shared_refused_entry.insert(id);
        }
        self.tally.refused += 1;
        self.insert_named_entry(Standing::Refused(reason), stream, topic)
    }

    /// The placeholder entry for messages that have no destination.
    pub fn nowhere(&mut self) -> DestId {
        let id = self.tally.nowhere.unwrap_or_else(|| self.push_placeholder());
        *self.tally.nowhere.insert(id)
    }

    /// The placeholder entry for messages that a transform refuses, and that therefore have no
    /// destination.
    pub(super) fn unreadable_placeholder(&mut self) -> DestId {
        let id = self.tally.unreadable_placeholder.unwrap_or_else(|| self.push_placeholder());
        *self.tally.unreadable_placeholder.insert(id)
    }

    pub(super) fn is_unreadable_placeholder(&self, id: DestId) -> bool {
        self.tally.unreadable_placeholder == Some(id)
    }

    /// The entry with this id.
    pub fn at(&self, id: DestId) -> &Destination {
        &self.entries[id.index()]
    }

    /// The entry with this id, or `None` if the id is only claimed by a list that is not appended.
    pub fn get(&self, id: DestId) -> Option<&Destination> {
        self.entries.get(id.index())
    }

    /// The entry with this id, for modification.
    pub fn at_mut(&mut self, id: DestId) -> &mut Destination {
        &mut self.entries[id.index()]
    }

    /// Every entry, with its id.
    pub fn all(&self) -> impl Iterator<Item = (DestId, &Destination)> {
        (0..).map(DestId).zip(&self.entries)
    }

    /// The number of admitted destinations.
    pub fn live(&self) -> u32 {
        self.tally.live
    }

    /// Adds an entry and indexes it by its names, so that [`Destinations::find`] finds it.
    fn insert_named_entry(&mut self, standing: Standing, stream: &[u8], topic: &[u8]) -> DestId {
        let text = String::from_utf8_lossy;
        let id = self.push_unindexed_entry(TopicName::new(&text(stream), &text(topic)), standing);
        let entry = self.at_mut(id);
        entry.stream_name_bytes = stream.into();
        entry.topic_name_bytes = topic.into();
        entry.has_names = true;
        self.index_by_names(id);
        id
    }

    fn index_by_names(&mut self, id: DestId) {
        let hash_of = |index: &u32| {
            let entry = &self.entries[*index as usize];
            hash_stream_and_topic(&self.hasher, &entry.stream_name_bytes, &entry.topic_name_bytes)
        };
        self.entry_index_by_name.insert_unique(hash_of(&id.0), id.0, hash_of);
    }

    fn push_shared_entry(&mut self, reason: Reason) -> DestId {
        self.push_unindexed_entry(TopicName::new("…", "…"), Standing::Refused(reason))
    }

    fn push_placeholder(&mut self) -> DestId {
        self.push_unindexed_entry(TopicName::new("", ""), Standing::Nowhere)
    }

    fn next_id(&self) -> DestId {
        DestId(u32::try_from(self.entries.len()).unwrap_or(u32::MAX))
    }

    fn push_unindexed_entry(&mut self, topic: TopicName, standing: Standing) -> DestId {
        let id = self.next_id();
        let frame_overhead = send_frame_len(&topic.stream, &topic.topic, SendTo::Partition(0), 0);
        self.entries.push(Destination {
            topic,
            standing,
            facts: None,
            ensure: Ensure::default(),
            breaker: Breaker::new(self.breaker_plan),
            counters: DestinationCounters::default(),
            last_error: None,
            kept: VecDeque::new(),
            created_at: None,
            has_acked: false,
            is_volatile: false,
            turn: 0,
            most_record: MAX_REQUEST - frame_overhead,
            is_held_by_exactly_once: false,
            is_restored: false,
            was_vacated: false,
            is_permission_denied: false,
            has_names: false,
            stream_name_bytes: Box::default(),
            topic_name_bytes: Box::default(),
        });
        id
    }
}

#[inline(always)] // once for every row
fn hash_stream_and_topic(hasher: &DefaultHashBuilder, stream: &[u8], topic: &[u8]) -> u64 {
    let mut hasher = hasher.build_hasher();
    hasher.write(stream);
    hasher.write(topic);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn table(max_destinations: u32) -> Destinations {
        let cool_down = Duration::from_secs(30);
        Destinations::new(max_destinations, BreakerPlan { failure_threshold: 5, cool_down })
    }

    #[test]
    fn names_that_differ_anywhere_are_told_apart() {
        let mut table = table(2_000);
        for name in (0..40).map(|length| "a".repeat(length)) {
            let shared_refused =
                (0..name.len()).map(|at| format!("{}b{}", &name[..at], &name[at + 1..]));
            for other in shared_refused.chain([name.clone()]) {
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
    fn the_cap_is_hard() {
        let mut table = table(2);
        assert!(table.admit("s", "a").is_some() && table.admit("s", "b").is_some());
        assert_eq!(table.admit("s", "c"), None);
        let kept = table.refuse(b"s", b"c", Reason::Cap);
        assert_eq!(table.admit("s", "c"), None);
        assert_eq!(table.find(b"s", b"c"), Some(kept));
        assert!(table.admit("s", "a").is_some());
        assert_eq!(table.live(), 2);
    }

    #[test]
    fn withdrawn_claims_leave_nothing_until_they_are_granted() {
        let mut table = table(2);
        let deleted = table.admit("s", "deleted").unwrap();
        assert!(table.vacate(deleted));
        table.begin_claims();
        assert_eq!(table.admit("s", "deleted"), Some(deleted));
        let new = table.admit("s", "new").unwrap();
        assert_eq!(table.find(b"s", b"new"), Some(new));
        let refused = table.refuse(b"s", b"over", Reason::Cap);
        let claims = table.withdraw_claims();
        assert_eq!((table.live(), table.all().count()), (0, 1));
        assert_eq!((table.find(b"s", b"new"), table.at(deleted).is_live()), (None, false));
        table.grant(claims);
        assert_eq!((table.live(), table.at(deleted).is_live()), (2, true));
        assert_eq!(
            (table.find(b"s", b"new"), table.find(b"s", b"over")),
            (Some(new), Some(refused))
        );
    }

    #[test]
    fn no_new_name_overtakes_the_messages_of_names_that_share_an_entry() {
        let mut table = table(1);
        let first = table.admit("s", "first").unwrap();
        for n in 0u32..5_000 {
            table.refuse(b"s", n.to_string().as_bytes(), Reason::Cap);
        }
        assert_eq!(table.all().count(), 1 + 4_096 + 1);
        assert!(table.vacate(first));
        assert_eq!(table.admit("s", "4999"), None);
        assert_eq!(Some(table.refuse(b"s", b"4999", Reason::Cap)), table.overflow());
        table.end_overflow();
        assert!(table.admit("s", "4999").is_some());
    }

    #[test]
    fn refused_names_cannot_fill_the_memory() {
        let mut table = table(2);
        let first = table.refuse(b"s", b"a", Reason::Unknown);
        let second = table.refuse(b"s", b"b", Reason::InvalidName);
        let shared_refused: Vec<DestId> =
            (0u32..100).map(|n| table.refuse(b"x", &n.to_le_bytes(), Reason::Unknown)).collect();
        assert!(shared_refused.iter().all(|id| *id == shared_refused[0]));
        assert_eq!(table.refuse(b"s", b"a", Reason::Unknown), first);
        assert_eq!(table.refuse(&[b'x'; 256], b"t", Reason::InvalidName), shared_refused[0]);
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
        let max_destinations = table.at(id).most_record;
        let frame = |len| send_frame_len("stream", "topic", SendTo::Partition(7), len);
        assert_eq!(
            (frame(max_destinations), frame(max_destinations + 1)),
            (MAX_REQUEST, MAX_REQUEST + 1)
        );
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
