//! The feeds of one mirror, as the control thread knows them. A topic is named by its index in
//! the source's provisioner.

use std::collections::{BTreeMap, BTreeSet};

use crate::batch::FeedId;
use crate::shard::mirror::event::MirrorEvent;
use crate::status::report::FeedReport;

#[derive(Default)]
pub(crate) struct MirrorFeeds {
    /// The shard and id of each feed, by topic and partition.
    homes: BTreeMap<(usize, u32), (u16, FeedId)>,
    places: BTreeMap<FeedId, (usize, u32)>,
    /// The feeds that no report of a shard has shown yet.
    unreported: BTreeSet<FeedId>,
    /// The feeds of deleted topics that reports leave out.
    retired: BTreeSet<FeedId>,
    /// How often a feed has been added, removed, retired or revived.
    version: u64,
}

impl MirrorFeeds {
    pub fn insert(&mut self, (topic, partition): (usize, u32), shard: u16, id: FeedId) {
        self.homes.insert((topic, partition), (shard, id));
        self.places.insert(id, (topic, partition));
        self.unreported.insert(id);
        self.version += 1;
    }

    /// Returns the topic and partition of the feed.
    pub fn remove(&mut self, feed: FeedId) -> Option<(usize, u32)> {
        let place = self.places.remove(&feed)?;
        self.homes.remove(&place);
        self.unreported.remove(&feed);
        self.retired.remove(&feed);
        self.version += 1;
        Some(place)
    }

    /// The shard and id of the feed of a topic's partition.
    pub fn get(&self, place: (usize, u32)) -> Option<(u16, FeedId)> {
        self.homes.get(&place).copied()
    }

    /// Notes what an event changes about a feed, and returns the shard and id to send it to.
    pub fn address(&mut self, place: (usize, u32), event: &MirrorEvent) -> Option<(u16, FeedId)> {
        let (shard, id) = self.get(place)?;
        let has_changed = match event {
            MirrorEvent::Retire => self.retired.insert(id),
            MirrorEvent::UpstreamDeleted(false) => {
                self.retired.remove(&id) && self.unreported.insert(id)
            }
            _ => false,
        };
        self.version += u64::from(has_changed);
        Some((shard, id))
    }

    pub fn is_retired(&self, feed: FeedId) -> bool {
        self.retired.contains(&feed)
    }

    /// The topic of each retired feed.
    pub fn retired_topics(&self) -> impl Iterator<Item = usize> {
        self.retired.iter().filter_map(|feed| self.topic_of(*feed))
    }

    /// The shard and id of each feed of a topic.
    pub fn of_topic(&self, topic: usize) -> impl Iterator<Item = (u16, FeedId)> {
        self.homes.range((topic, 0)..=(topic, u32::MAX)).map(|(_, home)| *home)
    }

    /// The topic, shard and id of every feed.
    pub fn all(&self) -> impl Iterator<Item = (usize, (u16, FeedId))> {
        self.homes.iter().map(|((topic, _), home)| (*topic, *home))
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// The number of feeds that are not retired.
    pub fn count(&self) -> usize {
        self.places.len() - self.retired.len()
    }

    /// The topic and the partition of a feed.
    pub fn place_of(&self, feed: FeedId) -> Option<(usize, u32)> {
        self.places.get(&feed).copied()
    }

    pub fn topic_of(&self, feed: FeedId) -> Option<usize> {
        self.place_of(feed).map(|(topic, _)| topic)
    }

    /// The topic and partition of each of these feeds that is ours and has copied a message.
    pub fn copied<'a>(&self, feeds: impl Iterator<Item = &'a FeedReport>) -> Vec<(usize, u32)> {
        let feeds = feeds.filter(|feed| feed.counters.messages > 0);
        feeds.filter_map(|feed| Some((self.topic_of(feed.id)?, feed.partition))).collect()
    }

    pub fn handle_report(&mut self, feed: FeedId) {
        self.unreported.remove(&feed);
    }

    /// Whether status shows every feed.
    pub fn are_reported(&self) -> bool {
        self.unreported.is_empty()
    }
}
