//! Keeps the latest replies that the cluster's watcher has received, so that the provisioner and
//! discovery need not repeat their requests.
//!
//! The watcher's *summary* has the counts of each stream. While they do not change, an earlier
//! listing or lookup in that stream is taken to be still valid. A new partition without messages, a
//! changed option or a new name leaves the counts as they were, and is found only by the watcher's
//! next listing. That delay is accepted only in a mirror of many topics, whose periodic requests
//! would otherwise be most of its idle traffic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::TopicName;
use crate::config::IdlePace;
use crate::iggy_wire::decode::StreamTotals;
use crate::iggy_wire::{Reply, TopicInfo};
use crate::ingest::iggy::watcher::{StreamSummary, WatchRequest, totals_of};
use crate::time::{Millis, Now};

/// A mirror with more topics than this reuses a reply while the counts of its stream are unchanged.
/// A smaller mirror always asks again, which costs it at most 4 kB/s.
const FEW_TOPICS: usize = 16;
/// The oldest lookup that may be reused. The watcher repeats a lookup at once if the topic is
/// recreated or gains partitions, so this limit only delays the detection of a changed option.
const MAX_LOOKUP_AGE: Duration = Duration::from_secs(5);
/// The same limit for a listing. A new topic may be found that much later.
const MAX_LISTING_AGE: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Listing {
    asked_at: Now,
    /// Ordered by name.
    topics: Vec<TopicInfo>,
    /// Whether discovery has made a later listing of its own, so that it must not use this one.
    is_superseded: bool,
}

/// The replies, each with the time of its request.
#[derive(Debug, Default)]
pub(crate) struct WatchedReplies {
    pace: IdlePace,
    discovery_interval: Duration,
    has_many_topics: bool,
    lookups: BTreeMap<TopicName, (Now, TopicInfo)>,
    listings: BTreeMap<Arc<str>, Listing>,
    summarized_at: Now,
    /// The totals of each stream in the latest summary, and the time since which it has had them.
    unchanged_since: BTreeMap<Arc<str>, (StreamTotals, Millis)>,
    /// The latest time at which upstream's present state was wanted.
    renewed_at: Option<Millis>,
}

impl WatchedReplies {
    pub(super) fn new(pace: IdlePace, discovery_interval: Duration) -> WatchedReplies {
        WatchedReplies { pace, discovery_interval, ..WatchedReplies::default() }
    }

    pub(super) fn set_topic_count(&mut self, count: usize) {
        self.has_many_topics = count > FEW_TOPICS;
    }

    pub(super) fn forget_listing(&mut self, stream: &str) {
        self.listings.remove(stream);
    }

    pub(super) fn forget_topic(&mut self, name: &TopicName) {
        self.lookups.remove(name);
    }

    /// For how long the rounds of a silent topic may be left out. It is zero for a few topics, and
    /// if the operator has asked for a shorter `discovery_interval` than the default.
    pub fn silent_pause(&self) -> Duration {
        let is_allowed = self.has_many_topics && self.discovery_interval >= self.pace.discovery();
        if is_allowed { self.pace.poll() } else { Duration::ZERO }
    }

    /// Takes the end of a request, whose `reply` is `None` if it has failed.
    pub fn handle_reply(&mut self, asked_at: Now, request: &WatchRequest, reply: Option<&Reply>) {
        match (request, reply) {
            (WatchRequest::Lookup(name), Some(Reply::Topic(Some(info)))) => {
                self.lookups.insert(name.clone(), (asked_at, info.clone()));
            }
            (WatchRequest::Listing { stream, .. }, Some(Reply::Topics(topics))) => {
                let mut topics = topics.clone();
                topics.sort_unstable_by(|left, right| left.name.cmp(&right.name));
                let is_superseded = Some(asked_at.mono) <= self.renewed_at;
                self.listings.insert(stream.clone(), Listing { asked_at, topics, is_superseded });
            }
            (WatchRequest::Lookup(name), _) => _ = self.lookups.remove(name),
            (WatchRequest::Listing { stream, .. }, _) => _ = self.listings.remove(stream),
        }
    }

    /// Takes the summary that has arrived `now`, or its failure.
    pub fn handle_summary(&mut self, asked_at: Now, now: Millis, summary: Option<&StreamSummary>) {
        let before = std::mem::take(&mut self.unchanged_since);
        for (stream, totals) in summary.into_iter().flatten() {
            let unchanged = before.get(stream).filter(|(earlier, _)| earlier == totals);
            // No summaries are requested while a stream is busy, so its last listing comes first.
            let listed_at = || {
                let listing = self.listings.get(stream)?;
                let listed =
                    StreamTotals { created_at: totals.created_at, ..totals_of(&listing.topics) };
                (listed == *totals).then_some(listing.asked_at.mono)
            };
            let since = unchanged.map(|(_, since)| *since).or_else(listed_at).unwrap_or(now);
            self.unchanged_since.insert(stream.clone(), (*totals, since));
        }
        self.summarized_at = asked_at;
    }

    /// Makes discovery and every topic ask for themselves once, because upstream's present state is
    /// wanted.
    pub fn renew(&mut self, now: Now) {
        self.renewed_at = Some(now.mono);
        self.supersede_listings();
    }

    /// Keeps discovery from using the listings that have arrived so far.
    pub(super) fn supersede_listings(&mut self) {
        self.listings.values_mut().for_each(|listing| listing.is_superseded = true);
    }

    /// The latest time at which a reply about `stream` is known to have been right.
    fn valid_at(&self, now: Now, stream: &str, asked_at: Now) -> Now {
        let pause = self.silent_pause();
        let is_unchanged = !pause.is_zero()
            && now.mono.since(asked_at.mono) < pause + self.discovery_interval
            && self.unchanged_since.get(stream).is_some_and(|(_, since)| *since <= asked_at.mono);
        let is_extended = is_unchanged && self.summarized_at.mono > asked_at.mono;
        if is_extended { self.summarized_at } else { asked_at }
    }

    fn is_recent(&self, now: Now, valid_at: Now, max_age: Duration) -> bool {
        now.mono.since(valid_at.mono) < max_age.min(self.discovery_interval)
    }

    /// Returns what a lookup of the topic would show, and the time for which that holds. Returns
    /// `None` if the topic differs from the `known` one in more than its counts, so that the
    /// provisioner never acts on outdated news. The topic's latest round was at `round_at`.
    pub(super) fn current_lookup<'a>(
        &'a self,
        now: Now,
        (name, known): (&TopicName, &'a TopicInfo),
        round_at: Millis,
    ) -> Option<(Now, &'a TopicInfo)> {
        let lookup = self.lookups.get(name).map(|(asked_at, info)| (*asked_at, info));
        let is_newer =
            |listing: &&Listing| lookup.is_none_or(|(at, _)| at.mono < listing.asked_at.mono);
        let (asked_at, info) = match self.listings.get(&name.stream).filter(is_newer) {
            // A listing lacks the partitions, which an earlier lookup with the same counts has.
            Some(Listing { asked_at, topics, .. }) => {
                let entry =
                    &topics[topics.binary_search_by(|it| (*it.name).cmp(&name.topic)).ok()?];
                let mut earlier = [known].into_iter().chain(lookup.map(|(_, info)| info));
                let is_equal = |info: &&TopicInfo| {
                    has_same_settings(info, entry) && has_same_counts(info, entry)
                };
                (*asked_at, earlier.find(is_equal)?)
            }
            None => lookup?,
        };
        let is_usable = Some(round_at) > self.renewed_at
            && has_same_settings(info, known)
            && info.options == known.options;
        let valid_at = self.valid_at(now, &name.stream, asked_at);
        (is_usable && self.is_recent(now, valid_at, MAX_LOOKUP_AGE)).then_some((valid_at, info))
    }

    /// Returns the listings that discovery can use, each with the time for which it holds.
    ///
    /// Summaries extend a listing only if every topic in it `is_mirrored`. Any other topic could be
    /// renamed to match a pattern, and status would not know that its messages are uncopied.
    pub(super) fn current_listings(
        &mut self,
        now: Now,
        is_mirrored: impl Fn(&TopicName) -> bool,
    ) -> Vec<(Arc<str>, Now, Vec<TopicInfo>)> {
        let mut listings = std::mem::take(&mut self.listings);
        let mut current = Vec::new();
        for (stream, listing) in listings.iter_mut().filter(|(_, it)| !it.is_superseded) {
            let mut names = listing.topics.iter().map(|it| TopicName::new(stream, &it.name));
            let valid_at = match self.has_many_topics && names.all(|name| is_mirrored(&name)) {
                true => self.valid_at(now, stream, listing.asked_at),
                false => listing.asked_at,
            };
            listing.is_superseded = !self.is_recent(now, valid_at, MAX_LISTING_AGE);
            if !listing.is_superseded {
                current.push((stream.clone(), valid_at, listing.topics.clone()));
            }
        }
        self.listings = listings;
        current
    }
}

/// Whether two descriptions show the same topic, with the same number of partitions and the same
/// values of the options that can change.
fn has_same_settings(left: &TopicInfo, right: &TopicInfo) -> bool {
    let settings = |it: &TopicInfo| {
        (it.created_at, it.partitions_count, it.message_expiry, it.compression, it.max_size)
    };
    settings(left) == settings(right)
}

pub(super) fn has_same_counts(left: &TopicInfo, right: &TopicInfo) -> bool {
    (left.messages_count, left.size) == (right.messages_count, right.size)
}
