//! Applies what upstream's listings and the reports of the feeds show to a provisioner's topics.

use std::rc::Rc;

use super::topic::{CLOCK_SLACK, ProvisionStep};
use super::watched::WatchedReplies;
use super::{Notice, Output, Provisioner, Side, copies_of};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::mirror::discovery::{
    Destinations, Discovery, DiscoveryChanges, ListedTopic, ListingResult, SharedListings,
    TopicListing,
};
use crate::iggy_wire::TopicInfo;
use crate::iggy_wire::v08::CreationTime;
use crate::status::losses::Loss;
use crate::status::problem::TO_DO;
use crate::status::report::{CopyVerdict, FeedMap, FeedReport};
use crate::status::{Status, reason};
use crate::time::{Millis, Now, UnixMicros};

impl Provisioner {
    /// The listing to refresh upstream, if one is due. [`Provisioner::handle_listed`] must follow.
    pub(crate) fn poll_listing(&mut self, now: Now) -> Option<TopicListing> {
        let mut listing = self.active_discovery()?.poll_listing(now)?;
        // A rename changes no count, so only a new listing shows it.
        let may_wait = |name: &TopicName| {
            !self.rounds.plan.follows_history() && copies_of(&self.topics, name).next().is_some()
        };
        for (stream, valid_at, topics) in self.watched.current_listings(now, may_wait) {
            self.discovery.as_mut()?.antedate_pass(valid_at);
            listing.use_listed(stream, topics);
        }
        Some(listing)
    }

    /// Sets the lists that discovery shares with other mirrors, if there are any.
    pub(super) fn share_listings(&mut self, shared: Option<Rc<SharedListings>>) {
        if let Some(discovery) = &mut self.discovery {
            discovery.shared = shared;
        }
    }

    pub(crate) fn listing_due(&mut self) -> Millis {
        self.active_discovery().map_or(Millis::NEVER, |discovery| discovery.due())
    }

    /// Takes the replies of the mirror's watcher, which replace requests of periodic rounds.
    pub(crate) fn watched_replies(&mut self) -> &mut WatchedReplies {
        &mut self.watched
    }

    /// A paused source still lists once, to fix which topics `initial_offset` applies to.
    fn active_discovery(&mut self) -> Option<&mut Discovery> {
        let records = &self.rounds.records;
        let fixes_start = !records.starts_at_earliest() && records.first_listing().is_none();
        let is_active = self.lists_now() || fixes_start || self.endings.awaits_listing();
        self.discovery.as_mut().filter(|_| is_active)
    }

    /// Whether upstream is listed regularly. A source that follows history does so during a pause
    /// too, because a topic may come and go before the pause ends.
    pub(super) fn lists_now(&self) -> bool {
        self.paused.is_none() || (self.rounds.plan.follows_history() && !self.is_cut_over)
    }

    /// What the latest listing shows under this name.
    pub(super) fn listed(&self, name: &TopicPlan) -> Option<ListedTopic> {
        self.discovery.as_ref()?.listed(&name.upstream)
    }

    /// Lists the topic's stream now if a lookup shows that the topic has left its name.
    pub(super) fn compare_lookup(&mut self, now: Now, name: &TopicPlan, info: Option<&TopicInfo>) {
        let Some(topic) = self.topics.get(name).filter(|it| !it.is_missing) else { return };
        let before = topic.upstream.as_ref().map(|it| it.created_at);
        if before.is_some() && before != info.map(|it| it.created_at) {
            self.list_again(now, name);
        }
    }

    /// Lists the topic's stream now, because the topic may have another name.
    pub(super) fn list_again(&mut self, now: Now, name: &TopicPlan) {
        if let Some(discovery) = &mut self.discovery {
            self.watched.forget_listing(&name.upstream.stream);
            discovery.list_again(&name.upstream.stream);
            discovery.hurry(now);
        }
    }

    /// Begins the round of a topic that the listing shows replaced or with other partitions.
    fn compare_listed(&mut self, now: Now, name: &TopicPlan) {
        let Some((listed, topic)) = self.listed(name).zip(self.topics.get_mut(name)) else {
            return;
        };
        topic.bearers.insert(listed.created_at);
        topic.bearers.set_renamed(listed.created_at, false);
        let differs = topic.upstream.as_ref().is_some_and(|it| ListedTopic::of(it) != listed);
        if differs && topic.awaits_periodic_round() {
            self.watched.forget_listing(&name.upstream.stream);
            self.watched.forget_topic(&name.upstream);
            topic.due = topic.due.min(now.mono);
        }
    }

    /// Adds the topics of a listing, and follows those that are deleted. Returns the result of
    /// [`Provisioner::take_losses`].
    pub(crate) fn handle_listed(
        &mut self,
        now: Now,
        listed: ListingResult,
        destinations: &mut Destinations,
    ) -> Vec<Loss> {
        self.drop_forgotten_topics(destinations);
        let Some(discovery) = self.discovery.as_mut() else { return Vec::new() };
        let connection = discovery.connection();
        discovery.handle_listed(now, listed);
        if discovery.connection() != connection {
            // The watcher's listings may be those of another server.
            self.watched.supersede_listings();
        }
        let Some(changes) = discovery.poll_changes(now, destinations) else {
            // After a failure, the next connection may lead to another server.
            self.rounds.links[Side::Upstream as usize].several = None;
            return Vec::new();
        };
        for (seen, advice) in discovery.take_unmatched_exclusions() {
            let text = format!("{seen}{TO_DO}{advice}");
            self.rounds.outputs.push(Output::Notice(Notice::Unusual(text)));
        }
        let DiscoveryChanges { added, deleted: changed, seen } = changes;
        self.add_topics(now, &added, &[], true);
        if let (Some((began_at, newest)), None) = (seen, self.rounds.records.first_listing()) {
            // A topic that is newer than all of these is a new one, however upstream's clock lags.
            let at = match CreationTime(newest).is_stand_in() {
                true => began_at,
                false => began_at.min(UnixMicros(newest.saturating_add(CLOCK_SLACK))),
            };
            self.rounds.records.handle_first_listing(at);
        }
        for name in self.topics.keys().cloned().collect::<Vec<_>>() {
            self.compare_listed(now, &name);
            self.find_renames(&name);
        }
        if let Some(seen_topics) = self.discovery.as_ref().and_then(Discovery::seen_topics) {
            self.record_departures(seen_topics);
        }
        if let Some((began_at, _)) = seen {
            self.endings.handle_listed(began_at);
            self.prove_renames_of_unlisted_topics();
        }
        for (name, is_deleted) in changed {
            if is_deleted {
                self.close_deleted_logs(now, &name);
            }
            let Some(topic) = self.topics.get_mut(&name) else { continue };
            if is_deleted {
                self.watched.forget_topic(&name.upstream);
                self.deleted.handle_deleted(now, topic, &mut self.rounds);
                continue;
            }
            self.deleted.handle_returned(topic, &mut self.rounds);
            if !self.in_flight.has(topic) && !topic.step.changes_something() {
                topic.go(ProvisionStep::FindUpstream, now.mono);
            }
        }
        let losses = self.take_losses(now);
        self.deleted.retire(now, &self.topics, &mut self.rounds);
        self.drop_forgotten_topics(destinations);
        self.watched.set_topic_count(self.topics.len() - self.deleted.len());
        losses
    }

    /// Drops the forgotten topics that have no feed and no request left.
    fn drop_forgotten_topics(&mut self, destinations: &mut Destinations) {
        let is_unused = |name: &TopicPlan| {
            let topic = &self.topics[name];
            let is_in_etcd =
                self.rounds.sharing.as_ref().is_some_and(|it| it.discarding.contains(name));
            topic.remote == topic.added && !self.in_flight.has(topic) && !is_in_etcd
        };
        for name in self.deleted.take_forgotten(is_unused) {
            self.free_indexes.extend(self.topics.remove(&name).map(|topic| topic.index));
            [&mut self.unseen, &mut self.fresh]
                .into_iter()
                .for_each(|it| it.retain(|it| *it != name));
            self.due.retain(|(_, it)| *it != name);
            self.rounds.records.forget_topic(&name);
            self.rounds.sharing.iter_mut().for_each(|it| it.dropped.push(name.clone()));
            self.rounds.checks.handle_missing(&name);
            self.discovery.iter_mut().for_each(|it| it.forget(&name, destinations));
        }
    }

    /// Takes the report of a feed, whose topic has this index. The feed is retired if its topic is
    /// deleted and its copy has all that it will ever get.
    pub(crate) fn handle_feed(&mut self, now: Now, topic: usize, feed: &FeedReport) {
        let Some(topic) = self.topics.get_mut(&self.names[topic]) else { return };
        let verdict = feed.copy_verdict;
        let is_missing = feed.condition.reason == reason::UPSTREAM_DELETED.code;
        // The feed of a removed partition has the same reason, although its topic exists.
        let is_removed =
            topic.upstream.as_ref().is_some_and(|it| it.partitions_count <= feed.partition);
        if is_missing && !is_removed && !self.deleted.has_dormant_feeds(&topic.name) {
            self.watched.forget_listing(&feed.upstream.stream);
            self.discovery.iter_mut().for_each(|it| it.handle_missing(now, &feed.upstream));
        }
        if let Some(FeedMap { created_at: (upstream_created_at, _), .. }) = &feed.offset_map {
            let position =
                if matches!(verdict, Some(CopyVerdict::InDoubt)) { 0 } else { feed.position };
            topic.bearers.set_position(*upstream_created_at, feed.partition, position);
            // The members of a group must all divide a loss in the same way.
            if feed.knows_end && !is_missing && self.rounds.sharing.is_none() {
                topic.bearers.set_end(*upstream_created_at, feed.partition, feed.upstream_end);
            }
        }
        if is_missing && matches!(verdict, Some(CopyVerdict::CompleteAt(_))) {
            self.deleted.handle_closed(topic, feed.partition, &mut self.rounds);
        }
        let has_position = match verdict {
            None => true,
            Some(CopyVerdict::NotBegun) => false,
            Some(_) => feed.position > 0 || !feed.gaps.is_empty(),
        };
        topic.positioned.extend(has_position.then_some(feed.partition));
        let is_saved = feed.condition.status == Status::Running || feed.durable_position > 0;
        if is_saved && has_position && topic.uncopied.handle_saved_by_feed(feed.partition) {
            self.rounds.records.save_backlogs(topic, false);
        }
    }

    /// Takes the end offset that status shows for a partition that has no feed yet.
    pub(crate) fn handle_shown_end(&mut self, topic: usize, partition: u32, end: u64) {
        self.topic(topic)
            .into_iter()
            .for_each(|(topic, _)| topic.uncopied.record_shown_end(partition, end));
    }

    /// Records that a shard has dropped a feed.
    pub(crate) fn handle_dropped(&mut self, now: Now, topic: usize, partition: u32) {
        self.set_local(topic, partition, false);
        self.topic(topic).into_iter().for_each(|(topic, _)| topic.uncopied.take_back(partition));
        // The next listing ends a forgotten topic, and finds its successor.
        if self.deleted.may_hide_messages() {
            self.discovery.iter_mut().for_each(|discovery| discovery.hurry(now));
        }
    }
}
