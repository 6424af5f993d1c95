//! Assigns feeds to shards.
//!
//! Topics are numbered through the whole plan (sources in key order, their topics as written). The
//! topics begin on shards that are evenly spaced, or round robin if there are more topics than
//! shards, and each further partition runs on the next shard. So a topic's partition counts differ
//! by at most one between shards, a new partition moves no other feed, and a restart with the same
//! plan keeps every placement. After a change of the plan or the shard count a feed may move, and
//! resumes from its entry with the greatest (epoch, sequence).
//!
//! A discovered topic has no place in the plan. Its number is a hash of its name, so that neither
//! the order of discovery nor another topic moves it.

use std::collections::BTreeMap;

use twox_hash::XxHash32;

use crate::batch::TopicName;
use crate::config::selection::Selection;
use crate::config::{Config, MirrorPlan};
use crate::statefile::FeedState;

/// Above the number of every topic of a plan.
const FIRST_DISCOVERED: usize = 1 << 31;

/// The number of a topic that a pattern has added.
pub(crate) fn discovered_number(upstream: &TopicName) -> usize {
    FIRST_DISCOVERED | XxHash32::oneshot(0, upstream.to_string().as_bytes()) as usize
}

/// The numbers of one mirror's topics, for its saved entries.
pub(crate) struct TopicNumbers<'a> {
    listed: BTreeMap<&'a TopicName, (&'a TopicName, usize)>,
    selection: &'a Selection,
}

impl<'a> TopicNumbers<'a> {
    pub fn new(plan: &'a MirrorPlan, first_topic: usize) -> Self {
        let listed = plan.topics.iter().zip(first_topic..);
        let listed = listed.map(|(it, number)| (&it.upstream, (&it.downstream, number))).collect();
        TopicNumbers { listed, selection: &plan.selection }
    }

    /// `None` if the mirror does not copy the entry's topic to that destination.
    pub fn of(&self, FeedState { upstream, downstream, .. }: &FeedState) -> Option<usize> {
        if let Some((listed, number)) = self.listed.get(upstream) {
            return (*listed == downstream).then_some(*number);
        }
        let matching = self.selection.matching(upstream);
        matching.filter(|it| it.downstream == *downstream).map(|_| discovered_number(upstream))
    }
}

/// The number of each mirror's first topic, in the order of `config.mirrors`.
pub(crate) fn first_topics(config: &Config) -> Vec<usize> {
    let counts = config.mirrors.iter().map(|mirror| mirror.topics.len());
    counts.scan(0, |next, count| Some(std::mem::replace(next, *next + count))).collect()
}

/// The number of the first routed source. Each counts as a topic of one partition, after the
/// topics of all mirrors.
pub(crate) fn first_routed(config: &Config) -> usize {
    config.mirrors.iter().map(|mirror| mirror.topics.len()).sum()
}

/// The topics of all mirrors, and the routed sources.
pub(crate) fn topic_count(config: &Config) -> usize {
    first_routed(config) + config.routed.len()
}

/// The placement of one plan's feeds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placement {
    /// See [`topic_count`].
    pub topics: usize,
    pub shards: u16,
}

impl Placement {
    pub fn of(config: &Config, shards: u16) -> Placement {
        Placement { topics: topic_count(config), shards }
    }

    /// The shard of a partition of topic number `topic`.
    pub fn shard(self, topic: usize, partition: u32) -> u16 {
        place(self.start(topic), partition, self.shards)
    }

    /// The number of feeds on the fullest shard, given each feed's topic number and partition.
    pub fn fullest(self, feeds: impl Iterator<Item = (usize, u32)>) -> u32 {
        fullest(feeds.map(|(topic, partition)| (self.start(topic), partition)), self.shards)
    }

    /// Topics that began on neighbouring shards would overlap there and leave the others idle.
    fn start(self, topic: usize) -> usize {
        let shards = usize::from(self.shards);
        if self.topics < shards && topic < FIRST_DISCOVERED {
            topic * shards / self.topics.max(1)
        } else {
            topic
        }
    }
}

/// Shard of partition `partition` of a topic that begins on shard `topic` modulo `shards`.
pub fn place(topic: usize, partition: u32, shards: u16) -> u16 {
    let shards = u64::from(shards.max(1));
    let slot = (topic as u64 % shards + u64::from(partition) % shards) % shards;
    // The value is below `shards`, which is a u16.
    u16::try_from(slot).unwrap_or(0)
}

/// The number of feeds on the fullest shard. `feeds` holds each feed's topic number and partition.
pub fn fullest(feeds: impl IntoIterator<Item = (usize, u32)>, shards: u16) -> u32 {
    let mut counts: BTreeMap<u16, u32> = BTreeMap::new();
    for (topic, partition) in feeds {
        *counts.entry(place(topic, partition, shards)).or_default() += 1;
    }
    counts.into_values().max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn spread(counts: &[u32]) -> u32 {
        counts.iter().max().expect("a shard") - counts.iter().min().expect("a shard")
    }

    fn load(topics: &[u32], shards: u16) -> Vec<u32> {
        let placement = Placement { topics: topics.len(), shards };
        let mut counts = vec![0; usize::from(shards)];
        for (topic, partitions) in topics.iter().enumerate() {
            for partition in 0..*partitions {
                counts[usize::from(placement.shard(topic, partition))] += 1;
            }
        }
        counts
    }

    proptest! {
        #[test]
        fn one_topic_is_even_to_within_one_feed(
            topic in 0_usize..10_000, partitions in 0_u32..1000, shards in 1_u16..200,
        ) {
            let mut counts = vec![0; usize::from(shards)];
            for partition in 0..partitions {
                counts[usize::from(place(topic, partition, shards))] += 1;
            }
            prop_assert!(spread(&counts) <= 1);
        }

        #[test]
        fn topics_of_equal_size_are_even_to_within_one_topic_round(
            topics in 1_usize..200, partitions in 1_u32..20, shards in 1_u16..64,
        ) {
            let counts = load(&vec![partitions; topics], shards);
            prop_assert!(spread(&counts) <= partitions);
        }

        #[test]
        fn up_to_one_equal_topic_per_shard_is_even_to_within_one_feed(
            topics in 1_u16..40, spare in 0_u16..100, partitions in 1_u32..100,
        ) {
            prop_assert!(spread(&load(&vec![partitions; topics.into()], topics + spare)) <= 1);
        }

        #[test]
        fn an_added_partition_moves_no_other_feed(
            topic in 0_usize..10_000, partitions in 1_u32..1000, shards in 1_u16..200,
        ) {
            let before: Vec<u16> = (0..partitions).map(|p| place(topic, p, shards)).collect();
            let after: Vec<u16> = (0..=partitions).map(|p| place(topic, p, shards)).collect();
            prop_assert_eq!(&before[..], &after[..before.len()]);
        }
    }

    #[test]
    fn the_fullest_shard_is_counted_not_guessed() {
        assert_eq!(fullest([], 4), 0);
        let feeds = [(0, 0), (1, 0), (2, 0), (2, 1), (4, 0)];
        assert_eq!(fullest(feeds, 2), 3, "topics 0, 2 and 4 begin on shard 0");
        assert_eq!(fullest(feeds, 1), 5);
    }

    #[test]
    fn discovered_topics_spread_whatever_the_plan_lists() {
        for topics in [0, 1, 50] {
            let placement = Placement { topics, shards: 8 };
            let mut counts = [0; 8];
            for n in 0..1000 {
                let number = discovered_number(&TopicName::new("s", &format!("t{n}")));
                counts[usize::from(placement.shard(number, 0))] += 1;
            }
            assert!(counts.iter().all(|count| (90..160).contains(count)), "{counts:?}");
        }
    }

    #[test]
    fn a_few_topics_use_every_shard() {
        assert_eq!(load(&[8; 4], 32), [1; 32]);
    }

    #[test]
    fn single_partition_topics_go_round_robin() {
        assert_eq!(load(&[1; 8], 4), [2, 2, 2, 2]);
    }
}
