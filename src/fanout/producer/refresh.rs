//! Looks up the known topics periodically, because no reply to a send shows that partitions were
//! added. A failed lookup is ignored, since the sends reveal every other problem.
//!
//! This module also runs the checks of whether a destination has lost acked messages
//! ([`super::tail_check`]), one at a time. A check and a lookup of the same destination must not
//! overlap, because their replies carry the same token and could not be told apart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::tail_check::{TailCheck, TailVerdict};
use super::topics::LookupCtx;
use super::{Notice, ProducerRequest, Token};
use crate::fanout::Failure;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::ensure::{TopicFacts, durability_problem};
use crate::fanout::queues::{DestinationJump, QueueId};
use crate::iggy_wire::{Reply, Request};
use crate::time::Millis;

/// The base interval between two lookups of a topic. Each topic of the feed adds
/// [`INTERVAL_PER_TOPIC`], so a feed makes fewer than 250 lookups a second.
const INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_PER_TOPIC: Duration = Duration::from_millis(4);
/// The most periodic lookups that may be outstanding at once.
const MAX_OUTSTANDING_LOOKUPS: usize = 8;
/// The most checks for lost messages that may be queued (I5). Each jump in a partition's offsets
/// after a lost connection needs one.
const MAX_CHECKS: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct TopicRefresh {
    next_at: Option<Millis>,
    due_lookups: Vec<DestId>,
    outstanding: BTreeSet<DestId>,
    /// The topics whose partition count differs from the one in use, with their new metadata.
    changed_topics: BTreeMap<DestId, TopicFacts>,
    checks: VecDeque<TailCheck>,
    /// The check for lost messages whose request awaits its reply.
    running_check: Option<TailCheck>,
    /// The checks for lost messages that could not proceed, and are retried with the next round of
    /// periodic lookups.
    postponed_checks: Vec<TailCheck>,
}

impl TopicRefresh {
    pub fn next_timeout(&self) -> Option<Millis> {
        self.next_at
    }

    #[inline]
    pub fn handle_timeout(&mut self, now: Millis, destinations: &Destinations) {
        if self.next_at.is_some_and(|at| now < at) {
            return;
        }
        self.next_at = Some(now + INTERVAL + INTERVAL_PER_TOPIC * destinations.live());
        self.checks.extend(self.postponed_checks.drain(..));
        if self.due_lookups.is_empty() {
            let known = destinations.all().filter(|(_, entry)| entry.live_partitions().is_some());
            self.due_lookups.extend(known.map(|(dest, _)| dest));
        }
    }

    /// Schedules a check of whether a jump in offsets has lost acked messages.
    pub fn schedule_check(&mut self, jump: Option<DestinationJump>) {
        if let Some(jump) =
            jump.filter(|_| self.checks.len() + self.postponed_checks.len() < MAX_CHECKS)
        {
            self.checks.push_back(TailCheck::new(jump));
        }
    }

    /// The queue of the partition that is being polled to check for lost messages, if any.
    pub fn checked_queue(&self) -> Option<QueueId> {
        self.running_check.as_ref().map(|check| check.jump.queue)
    }

    /// Cancels the checks for lost messages in a topic that was deleted and created again, because
    /// that loss has been reported already.
    pub fn forget_checks(&mut self, dest: DestId) {
        self.checks.retain(|check| check.jump.dest != dest);
        self.postponed_checks.retain(|check| check.jump.dest != dest);
    }

    fn poll_check(&mut self, destinations: &Destinations) -> Option<ProducerRequest> {
        while self.running_check.is_none() {
            let check = self.checks.pop_front()?;
            let (dest, entry) = (check.jump.dest, destinations.at(check.jump.dest));
            if entry.facts.is_some() && self.outstanding.insert(dest) {
                let request = self.running_check.insert(check).request(&entry.topic);
                // Ask for a separate connection, because a reply that is too large closes the
                // connection.
                return Some(ProducerRequest {
                    token: Token::Ensure(dest),
                    request,
                    suspect: true,
                });
            }
            self.postponed_checks.push(check);
        }
        None
    }

    pub fn poll_request(&mut self, destinations: &Destinations) -> Option<ProducerRequest> {
        if let Some(request) = self.poll_check(destinations) {
            return Some(request);
        }
        while self.outstanding.len() < MAX_OUTSTANDING_LOOKUPS {
            let dest = self.due_lookups.pop()?;
            let entry = destinations.at(dest);
            // Skip a topic without metadata, because it is already being looked up for its waiting
            // messages.
            if entry.facts.is_some() && self.outstanding.insert(dest) {
                let (stream, topic) = (entry.topic.stream.clone(), entry.topic.topic.clone());
                let (token, request) = (Token::Ensure(dest), Request::Topic { stream, topic });
                return Some(ProducerRequest { token, request, suspect: entry.is_suspect() });
            }
        }
        None
    }

    pub fn is_outstanding(&self, dest: DestId) -> bool {
        self.outstanding.contains(&dest)
    }

    /// Reserves a destination's request token for a request of `exactly_once`, so that no periodic
    /// lookup uses it meanwhile.
    pub fn claim(&mut self, dest: DestId) {
        self.outstanding.insert(dest);
    }

    pub fn release(&mut self, dest: DestId) {
        self.outstanding.remove(&dest);
    }

    pub fn handle_reply(
        &mut self,
        cx: &mut LookupCtx<'_>,
        dest: DestId,
        reply: Result<Reply, Failure>,
    ) {
        self.outstanding.remove(&dest);
        if let Some(check) = self.running_check.take_if(|check| check.jump.dest == dest) {
            return self.handle_check(cx, check, reply);
        }
        let Ok(Reply::Topic(Some(info))) = reply else { return };
        let (partitions, created_at) = (info.partitions_count, info.created_at);
        if partitions > 0
            && cx.destinations.at(dest).partitions().is_some_and(|known| known != partitions)
        {
            let not_durable = durability_problem(&info);
            self.changed_topics.insert(dest, TopicFacts { partitions, created_at, not_durable });
        }
    }

    fn handle_check(
        &mut self,
        cx: &mut LookupCtx<'_>,
        mut check: TailCheck,
        reply: Result<Reply, Failure>,
    ) {
        let (dest, entry) = (check.jump.dest, cx.destinations.at_mut(check.jump.dest));
        let jump = check.describe(&entry.topic);
        match check.handle_reply(cx.now, reply) {
            TailVerdict::Next => self.checks.push_front(check),
            TailVerdict::Retry => self.postponed_checks.push(check),
            TailVerdict::Intact => {}
            TailVerdict::Lost => {
                let text = format!("{jump}, and the last acked message is gone: it lost its tail");
                cx.log.lost_tail(cx.now, dest, entry, text);
            }
            TailVerdict::Unknown(why) => {
                let text = format!("{jump}, and acked messages could not be found again: {why}");
                cx.log.push(Notice::Remark(text));
            }
        }
    }

    pub fn has_changes(&self) -> bool {
        !self.changed_topics.is_empty()
    }

    pub fn take_changes(&mut self) -> BTreeMap<DestId, TopicFacts> {
        std::mem::take(&mut self.changed_topics)
    }
}
