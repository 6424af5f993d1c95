//! Looks up the known topics periodically, because no reply to a send shows that partitions were
//! added. A failed lookup is ignored, since the sends reveal every other problem.
//!
//! This module also runs the checks of whether a destination has lost acked messages
//! ([`super::tail_check`]), one at a time. A check and a lookup of the same destination must not
//! overlap, because their replies carry the same token and could not be told apart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::tail_check::{LostTailCheck, LostTailVerdict};
use super::topics::LookupCtx;
use super::{Notice, ProducerRequest, Token};
use crate::fanout::Failure;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::ensure::{TopicFacts, durability_problem};
use crate::fanout::queues::{DestinationOffsetJump, QueueId};
use crate::iggy_wire::{Reply, Request};
use crate::time::Millis;

/// The base interval between two lookups of a topic. Each topic of the feed adds
/// [`REFRESH_INTERVAL_PER_TOPIC`], so a feed makes fewer than 250 lookups a second.
const BASE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const REFRESH_INTERVAL_PER_TOPIC: Duration = Duration::from_millis(4);
/// The most periodic lookups that may be outstanding at once.
const MAX_OUTSTANDING_LOOKUPS: usize = 8;
/// The most checks for lost messages that may be queued (I5). Each jump in a partition's offsets
/// after a lost connection needs one.
const MAX_QUEUED_TAIL_CHECKS: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct TopicRefresh {
    next_refresh_at: Option<Millis>,
    due_lookups: Vec<DestId>,
    destinations_awaiting_reply: BTreeSet<DestId>,
    /// The topics whose partition count differs from the one in use, with their new metadata.
    resized_topics: BTreeMap<DestId, TopicFacts>,
    queued_tail_checks: VecDeque<LostTailCheck>,
    /// The check for lost messages whose request awaits its reply.
    running_tail_check: Option<LostTailCheck>,
    /// The checks for lost messages that could not proceed, and are retried with the next round of
    /// periodic lookups.
    postponed_tail_checks: Vec<LostTailCheck>,
}

impl TopicRefresh {
    pub fn next_timeout(&self) -> Option<Millis> {
        self.next_refresh_at
    }

    #[inline]
    pub fn handle_timeout(&mut self, now: Millis, destinations: &Destinations) {
        if self.next_refresh_at.is_some_and(|at| now < at) {
            return;
        }
        self.next_refresh_at =
            Some(now + BASE_REFRESH_INTERVAL + REFRESH_INTERVAL_PER_TOPIC * destinations.live());
        self.queued_tail_checks.extend(self.postponed_tail_checks.drain(..));
        if self.due_lookups.is_empty() {
            let known =
                destinations.all().filter(|(_, entry)| entry.admitted_partition_count().is_some());
            self.due_lookups.extend(known.map(|(dest, _)| dest));
        }
    }

    /// Schedules a check of whether a jump in offsets has lost acked messages.
    pub fn schedule_tail_check(&mut self, jump: Option<DestinationOffsetJump>) {
        if let Some(jump) = jump.filter(|_| {
            self.queued_tail_checks.len() + self.postponed_tail_checks.len()
                < MAX_QUEUED_TAIL_CHECKS
        }) {
            self.queued_tail_checks.push_back(LostTailCheck::new(jump));
        }
    }

    /// The queue of the partition that is being polled to check for lost messages, if any.
    pub fn queue_under_tail_check(&self) -> Option<QueueId> {
        self.running_tail_check.as_ref().map(|check| check.offset_jump.queue)
    }

    /// Cancels the checks for lost messages in a topic that was deleted and created again, because
    /// that loss has been reported already.
    pub fn cancel_tail_checks(&mut self, dest: DestId) {
        self.queued_tail_checks.retain(|check| check.offset_jump.dest != dest);
        self.postponed_tail_checks.retain(|check| check.offset_jump.dest != dest);
    }

    fn next_tail_check_request(&mut self, destinations: &Destinations) -> Option<ProducerRequest> {
        while self.running_tail_check.is_none() {
            let check = self.queued_tail_checks.pop_front()?;
            let (dest, entry) = (check.offset_jump.dest, destinations.at(check.offset_jump.dest));
            if entry.facts.is_some() && self.destinations_awaiting_reply.insert(dest) {
                let request = self.running_tail_check.insert(check).next_request(&entry.topic);
                // Ask for a separate connection, because a reply that is too large closes the
                // connection.
                return Some(ProducerRequest {
                    token: Token::Ensure(dest),
                    request,
                    suspect: true,
                });
            }
            self.postponed_tail_checks.push(check);
        }
        None
    }

    pub fn poll_request(&mut self, destinations: &Destinations) -> Option<ProducerRequest> {
        if let Some(request) = self.next_tail_check_request(destinations) {
            return Some(request);
        }
        while self.destinations_awaiting_reply.len() < MAX_OUTSTANDING_LOOKUPS {
            let dest = self.due_lookups.pop()?;
            let entry = destinations.at(dest);
            // Skip a topic without metadata, because it is already being looked up for its waiting
            // messages.
            if entry.facts.is_some() && self.destinations_awaiting_reply.insert(dest) {
                let (stream, topic) = (entry.topic.stream.clone(), entry.topic.topic.clone());
                let (token, request) = (Token::Ensure(dest), Request::Topic { stream, topic });
                return Some(ProducerRequest { token, request, suspect: entry.is_suspect() });
            }
        }
        None
    }

    pub fn has_outstanding_request(&self, dest: DestId) -> bool {
        self.destinations_awaiting_reply.contains(&dest)
    }

    /// Reserves a destination's request token for a request of `exactly_once`, so that no periodic
    /// lookup uses it meanwhile.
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
        if let Some(check) = self.running_tail_check.take_if(|check| check.offset_jump.dest == dest)
        {
            return self.handle_tail_check_reply(cx, check, reply);
        }
        let Ok(Reply::Topic(Some(info))) = reply else { return };
        let (partitions, created_at) = (info.partitions_count, info.created_at);
        if partitions > 0
            && cx.destinations.at(dest).partitions().is_some_and(|known| known != partitions)
        {
            let not_durable = durability_problem(&info);
            self.resized_topics.insert(dest, TopicFacts { partitions, created_at, not_durable });
        }
    }

    fn handle_tail_check_reply(
        &mut self,
        cx: &mut LookupCtx<'_>,
        mut check: LostTailCheck,
        reply: Result<Reply, Failure>,
    ) {
        let (dest, entry) =
            (check.offset_jump.dest, cx.destinations.at_mut(check.offset_jump.dest));
        let jump = check.describe_offset_jump(&entry.topic);
        match check.handle_reply(cx.now, reply) {
            LostTailVerdict::Next => self.queued_tail_checks.push_front(check),
            LostTailVerdict::Retry => self.postponed_tail_checks.push(check),
            LostTailVerdict::Intact => {}
            LostTailVerdict::Lost => {
                let text = format!("{jump}, and the last acked message is gone: it lost its tail");
                cx.notice_log.record_message_loss(cx.now, dest, entry, text);
            }
            LostTailVerdict::Unknown(why) => {
                let text = format!("{jump}, and acked messages could not be found again: {why}");
                cx.notice_log.push(Notice::Remark(text));
            }
        }
    }

    pub fn has_resized_topics(&self) -> bool {
        !self.resized_topics.is_empty()
    }

    pub fn take_resized_topics(&mut self) -> BTreeMap<DestId, TopicFacts> {
        std::mem::take(&mut self.resized_topics)
    }
}
