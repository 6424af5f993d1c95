//! Decides who has the places under `max_destinations`.
//!
//! * At a start, the topics in the state file get their places back before any new name, if the
//!   configuration can still choose them. They do so even if they exceed the limit.
//! * A deleted topic gives its place up, and the waiting name that came first takes it.
//! * A server that is starting may not show a topic yet. A missing topic therefore stays under
//!   watch, and gets its place back if it appears, even at the limit.
//!
//! The periodic lookups cover the topics that are in use. The others are *probed* while places are
//! scarce, with a lookup that only tells whether the topic exists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Notice, Producer, ProducerRequest, Token};
use crate::batch::TopicName;
use crate::fanout::Failure;
use crate::fanout::admission::{Disposition, disposition};
use crate::fanout::destinations::{DestId, Destination, Destinations};
use crate::iggy_wire::{Reply, Request};
use crate::status::delivery::Reason;
use crate::time::Millis;

/// A topic that this many lookups in a row have not found is deleted beyond doubt.
const CONCLUSIVE_MISSES: u8 = 5;
const MAX_OUTSTANDING_PROBES: usize = 8;
/// How long a start waits at most to learn which of the restored topics still exist.
const MAX_COUNTING_TIME: Duration = Duration::from_secs(5);

/// What a lookup says about a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Found,
    /// The server does not show the topic, but may be starting.
    Missing,
    Deleted,
}

#[derive(Debug, Default)]
pub(super) struct Places {
    /// The entries below this index are those that the configuration names. They keep their places.
    configured_count: usize,
    /// The entries whose messages wait for a place. They get one in the order of their ids.
    waiting: BTreeSet<DestId>,
    /// The entries that are to give their places up.
    leaving: BTreeSet<DestId>,
    /// How many lookups in a row have not found each topic.
    misses: BTreeMap<DestId, u8>,
    due_probes: Vec<DestId>,
    outstanding_probes: BTreeSet<DestId>,
    /// The restored topics whose probes the source waits for, at most until `counting_until`.
    uncounted: BTreeSet<DestId>,
    counting_until: Option<Millis>,
}

impl Places {
    /// `destinations` must have the entries that the configuration names, and no others.
    pub fn new(destinations: &Destinations) -> Places {
        Places { configured_count: destinations.all().count(), ..Places::default() }
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.counting_until
    }

    fn is_configured(&self, dest: DestId) -> bool {
        dest.index() < self.configured_count
    }

    /// Records that a closed batch has a message for this entry.
    pub fn handle_message(&mut self, dest: DestId, entry: &Destination) {
        if entry.lacks_place() {
            self.waiting.insert(dest);
        } else {
            self.leaving.remove(&dest);
            self.misses.remove(&dest);
        }
    }
}

impl Producer {
    /// Gives the topics of earlier runs their places. The topics that the configuration names come
    /// on top, so that a new one displaces none.
    pub(crate) fn restore_places(&mut self, now: Millis, saved: &BTreeMap<TopicName, u64>) {
        let admission = &self.plan.routing.admission;
        let mut established = Vec::new();
        for name in saved.keys() {
            match self.entry_named(name) {
                None if admission.refuses_as_numeric(&name.stream, &name.topic) => {}
                Some(configured) => self.destinations.count_toward_limit(configured),
                None if self.plan.can_choose(name) => established.push(name),
                None => {}
            }
        }
        let limit = admission.max_destinations as usize;
        let count = established.len();
        if count > limit {
            self.notice_log.push(Notice::Remark(format!(
                "the source has used {count} topics, and max_destinations is {limit}: they keep \
                 their places, and no new topic gets one"
            )));
        }
        let restored = established.into_iter().map(|name| self.destinations.restore(name));
        let restored = BTreeSet::from_iter(restored);
        // A message that is made a dead letter cannot take a place that proves free.
        if disposition(admission, Reason::Cap) != Disposition::Keep && !restored.is_empty() {
            self.places.uncounted = restored;
            self.places.counting_until = Some(now + MAX_COUNTING_TIME);
        }
    }

    /// Whether the source must not append yet, because the number of free places is not known.
    pub(crate) fn is_counting_places(&self, now: Millis) -> bool {
        self.places.counting_until.is_some_and(|until| now < until)
    }

    /// Removes topics from `saved` that would take the places of others at the next start, and
    /// then as many as it takes to leave `capacity`.
    pub(crate) fn trim_saved_topics(&self, saved: &mut BTreeMap<TopicName, u64>, capacity: usize) {
        let limit = self.plan.routing.admission.max_destinations as usize;
        if saved.len() <= limit.min(capacity) {
            return;
        }
        saved.retain(|name, _| match self.entry_named(name).map(|it| self.destinations.at(it)) {
            Some(entry) if entry.is_live() => true,
            Some(entry) if entry.is_vacated() => false,
            _ => self.plan.can_choose(name) && self.plan.must_remember(name),
        });
        let is_configured =
            |name| self.entry_named(name).is_some_and(|dest| self.places.is_configured(dest));
        let mut by_rank = Vec::new();
        if saved.len() > capacity {
            by_rank.extend(saved.iter().map(|(name, at)| (is_configured(name), *at, name.clone())));
            by_rank.sort();
        }
        for (.., name) in by_rank.iter().skip(capacity) {
            saved.remove(name);
        }
    }

    /// Describes, for status, how the places are used.
    pub(crate) fn describe_places(&self) -> String {
        let taken = self.destinations.taken_places();
        let waiting = self.places.waiting.iter().filter(|it| self.queues.waits_for(**it)).count();
        let further = match self.destinations.overflow() {
            Some(_) => ", and further ones that continue only after a restart",
            None => "",
        };
        format!("topics with a place: {taken}, names that wait for one: {waiting}{further}")
    }

    fn entry_named(&self, name: &TopicName) -> Option<DestId> {
        self.destinations.find(name.stream.as_bytes(), name.topic.as_bytes())
    }

    fn are_places_scarce(&self) -> bool {
        self.destinations.is_full() || self.places.counting_until.is_some()
    }

    /// Begins a round of probes, unless the last one is unfinished.
    pub(super) fn schedule_probes(&mut self) {
        let is_scarce = self.are_places_scarce();
        let places = &self.places;
        let needs_probe = |(dest, entry): &(DestId, &Destination)| {
            let has_existed = entry.is_restored || entry.created_at.is_some();
            let is_doubtful = || places.misses.get(dest).is_some_and(|it| *it < CONCLUSIVE_MISSES);
            let matters = if entry.is_live() { is_scarce } else { is_doubtful() };
            entry.facts.is_none() && has_existed && matters && !places.is_configured(*dest)
        };
        if places.due_probes.is_empty() {
            let due = self.destinations.all().filter(needs_probe).map(|(dest, _)| dest);
            self.places.due_probes = due.collect();
        }
    }

    pub(super) fn poll_probe(&mut self) -> Option<ProducerRequest> {
        while self.places.outstanding_probes.len() < MAX_OUTSTANDING_PROBES {
            let dest = self.places.due_probes.pop()?;
            let entry = self.destinations.at(dest);
            if entry.facts.is_some() || self.topic_lookups.uses_request_token(dest) {
                continue;
            }
            self.topic_lookups.periodic_refresh.reserve_request_token(dest);
            self.places.outstanding_probes.insert(dest);
            let TopicName { stream, topic } = entry.topic.clone();
            let request = Request::Topic { stream, topic };
            return Some(ProducerRequest { token: Token::Ensure(dest), request, suspect: false });
        }
        None
    }

    /// Handles a reply if it is that of a probe, and returns whether it is.
    pub(super) fn handle_probe(
        &mut self,
        now: Millis,
        token: Token,
        reply: &Result<Reply, Failure>,
    ) -> bool {
        let Token::Ensure(dest) = token else { return false };
        if !self.places.outstanding_probes.remove(&dest) {
            return false;
        }
        self.topic_lookups.periodic_refresh.release_request_token(dest);
        match reply {
            Ok(Reply::Topic(Some(_))) => self.handle_presence(now, dest, Presence::Found),
            Ok(Reply::Topic(None)) => self.handle_presence(now, dest, Presence::Missing),
            Ok(_) | Err(Failure::Refused(_)) => {}
            Err(_) => return true,
        }
        self.places.uncounted.remove(&dest);
        true
    }

    pub(super) fn handle_presence(&mut self, now: Millis, dest: DestId, presence: Presence) {
        if self.places.is_configured(dest) {
            return;
        }
        if presence == Presence::Found {
            self.places.leaving.remove(&dest);
            self.places.misses.remove(&dest);
            if self.destinations.at(dest).is_vacated() {
                self.return_place(now, dest);
            }
            return;
        }
        let step = if presence == Presence::Deleted { CONCLUSIVE_MISSES } else { 1 };
        let misses = self.places.misses.entry(dest).or_default();
        *misses = misses.saturating_add(step);
        if *misses >= CONCLUSIVE_MISSES {
            // A TRUNCATE would create the topic again.
            self.earlier_topics.retain(|it| *it != self.destinations.at(dest).topic);
        }
        if presence == Presence::Deleted || self.are_places_scarce() {
            self.places.leaving.insert(dest);
        }
    }

    /// Gives a topic that was only thought to be deleted its place back.
    fn return_place(&mut self, now: Millis, dest: DestId) {
        self.destinations.give_place(dest);
        self.topic_lookups.save_again(dest);
        if self.places.waiting.remove(&dest) {
            self.release_held_messages(now, dest);
        }
    }

    /// Passes the places of deleted topics to the names that wait. It does so only while the open
    /// batch is empty, because the queues then know every message.
    pub(super) fn reassign_places(&mut self, now: Millis) {
        let Places { counting_until, uncounted, .. } = &mut self.places;
        counting_until.take_if(|until| now >= *until || uncounted.is_empty());
        if !self.open_batch.is_empty() {
            return;
        }
        while let Some(dest) = self.places.leaving.pop_first() {
            self.vacate_if_unused(dest);
        }
        if self.destinations.overflow().is_some_and(|shared| !self.queues.waits_for(shared)) {
            self.destinations.end_overflow();
        }
        while !self.destinations.is_full()
            && let Some(dest) = self.places.waiting.pop_first()
        {
            if self.destinations.at(dest).lacks_place() && self.queues.waits_for(dest) {
                self.destinations.give_place(dest);
                self.release_held_messages(now, dest);
            }
        }
    }

    fn vacate_if_unused(&mut self, dest: DestId) {
        let is_used = self.queues.held_for(dest).0 > 0 || self.topic_lookups.is_pending(dest);
        if is_used || !self.destinations.at(dest).is_live() || !self.destinations.vacate(dest) {
            return;
        }
        // A TRUNCATE must still reach a topic that may exist.
        let topic = &self.destinations.at(dest).topic;
        let may_exist = self.places.misses.get(&dest).is_some_and(|it| *it < CONCLUSIVE_MISSES);
        if may_exist && self.plan.has_tables && !self.earlier_topics.contains(topic) {
            self.earlier_topics.push(topic.clone());
        }
    }

    /// Lets the messages of an entry that has got a place follow the lookup of its topic.
    fn release_held_messages(&mut self, now: Millis, dest: DestId) {
        self.destinations.at_mut(dest).kept.clear();
        self.topic_lookups.schedule_lookup(dest);
        self.forget_metadata(now, dest);
    }
}
