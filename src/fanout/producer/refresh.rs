//! Looks up the known topics periodically, because no reply to a send shows that partitions were
//! added, or that someone else has recreated the topic. A failed lookup is ignored, since the sends
//! reveal every other problem.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::topics::LookupCtx;
use super::{ProducerRequest, Token};
use crate::fanout::Failure;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::ensure::{TopicFacts, durability_problem};
use crate::iggy_wire::{Reply, Request};
use crate::time::Millis;

/// The base interval between two lookups of a topic. Each topic of the feed adds
/// [`REFRESH_INTERVAL_PER_TOPIC`], so a feed makes fewer than 250 lookups a second.
const BASE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const REFRESH_INTERVAL_PER_TOPIC: Duration = Duration::from_millis(4);
/// The most periodic lookups that may be outstanding at once.
const MAX_OUTSTANDING_LOOKUPS: usize = 8;

#[derive(Debug, Default)]
pub(super) struct TopicRefresh {
    next_refresh_at: Option<Millis>,
    due_lookups: Vec<DestId>,
    destinations_awaiting_reply: BTreeSet<DestId>,
    /// The topics whose partition count differs from the one in use, with their new metadata.
    resized_topics: BTreeMap<DestId, TopicFacts>,
}

impl TopicRefresh {
    pub fn next_timeout(&self) -> Option<Millis> {
        self.next_refresh_at
    }

    /// Begins a round of lookups if one is due, and returns whether it did.
    #[inline]
    pub fn handle_timeout(&mut self, now: Millis, destinations: &Destinations) -> bool {
        if self.next_refresh_at.is_some_and(|at| now < at) {
            return false;
        }
        self.next_refresh_at =
            Some(now + BASE_REFRESH_INTERVAL + REFRESH_INTERVAL_PER_TOPIC * destinations.live());
        if self.due_lookups.is_empty() {
            let known = destinations.all().filter(|(_, entry)| entry.facts.is_some());
            self.due_lookups.extend(known.map(|(dest, _)| dest));
        }
        true
    }

    /// Looks a topic up without waiting for the next round.
    pub fn look_up_now(&mut self, dest: DestId) {
        if !self.due_lookups.contains(&dest) {
            self.due_lookups.push(dest);
        }
    }

    pub fn poll_request(&mut self, destinations: &Destinations) -> Option<ProducerRequest> {
        while self.destinations_awaiting_reply.len() < MAX_OUTSTANDING_LOOKUPS {
            let dest = self.due_lookups.pop()?;
            let entry = destinations.at(dest);
            // Skip a topic without metadata, because it is already being looked up for its waiting
            // messages.
            if entry.facts.is_some() && self.destinations_awaiting_reply.insert(dest) {
                let (stream, topic) = (entry.topic.stream.clone(), entry.topic.topic.clone());
                let token = Token::Ensure(dest);
                let request = Request::Topic { stream, topic };
                return Some(ProducerRequest { token, request, suspect: entry.is_suspect() });
            }
        }
        None
    }

    pub fn has_outstanding_request(&self, dest: DestId) -> bool {
        self.destinations_awaiting_reply.contains(&dest)
    }

    /// Reserves a destination's request token for a probe or a request of `exactly_once`, so that
    /// no lookup uses it meanwhile.
    pub fn reserve_request_token(&mut self, dest: DestId) {
        self.destinations_awaiting_reply.insert(dest);
    }

    pub fn release_request_token(&mut self, dest: DestId) {
        self.destinations_awaiting_reply.remove(&dest);
    }

    pub fn handle_reply(
        &mut self,
        cx: &mut LookupCtx<'_>,
        dest: DestId,
        reply: Result<Reply, Failure>,
    ) {
        self.destinations_awaiting_reply.remove(&dest);
        let Ok(Reply::Topic(Some(info))) = reply else { return };
        let partitions = info.partitions_count;
        let created_at = info.created_at;
        if partitions > 0
            && cx.destinations.at(dest).partitions().is_some_and(|known| known != partitions)
        {
            let not_durable = durability_problem(&info);
            self.resized_topics.insert(dest, TopicFacts { partitions, created_at, not_durable });
        }
    }

    pub fn has_resized_topics(&self) -> bool {
        !self.resized_topics.is_empty()
    }

    pub fn take_resized_topics(&mut self) -> BTreeMap<DestId, TopicFacts> {
        std::mem::take(&mut self.resized_topics)
    }
}
