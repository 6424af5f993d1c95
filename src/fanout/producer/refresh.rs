//! Looks up the known topics periodically, because no reply to a send shows that partitions were
//! added. A failed lookup has no effect: the sends find every other problem.
//!
//! The checks for a lost tail run here too, one at a time: a destination has only one token.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::tail_check::{TailCheck, Verdict};
use super::topics::LookupCtx;
use super::{Notice, ProducerRequest, Token};
use crate::fanout::Failure;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::ensure::{TopicFacts, durability_problem};
use crate::fanout::queues::{Jump, QueueId};
use crate::iggy_wire::{Reply, Request};
use crate::time::Millis;

/// The time between two lookups of a topic, and what each topic adds to it. A feed therefore makes
/// fewer than 250 lookups a second.
const INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_PER_TOPIC: Duration = Duration::from_millis(4);
/// The most lookups that are outstanding.
const AT_ONCE: usize = 8;
/// The most jumps that wait for their check (I5).
const MAX_CHECKS: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct Refresh {
    next_at: Option<Millis>,
    due: Vec<DestId>,
    outstanding: BTreeSet<DestId>,
    /// Topics with another partition count than the one in use.
    changed: BTreeMap<DestId, TopicFacts>,
    checks: VecDeque<TailCheck>,
    /// The check whose request is outstanding.
    checking: Option<TailCheck>,
    /// Checks that wait for the next round of lookups.
    postponed: Vec<TailCheck>,
}

impl Refresh {
    pub fn next_timeout(&self) -> Option<Millis> {
        self.next_at
    }

    #[inline]
    pub fn handle_timeout(&mut self, now: Millis, table: &Destinations) {
        if self.next_at.is_some_and(|at| now < at) {
            return;
        }
        self.next_at = Some(now + INTERVAL + INTERVAL_PER_TOPIC * table.live());
        self.checks.extend(self.postponed.drain(..));
        if self.due.is_empty() {
            let known = table.all().filter(|(_, record)| record.live_partitions().is_some());
            self.due.extend(known.map(|(dest, _)| dest));
        }
    }

    /// Schedules the check of a jump, if there is one.
    pub fn schedule_check(&mut self, jump: Option<Jump>) {
        if let Some(jump) = jump.filter(|_| self.checks.len() + self.postponed.len() < MAX_CHECKS) {
            self.checks.push_back(TailCheck::new(jump));
        }
    }

    /// The queue whose partition the outstanding check reads.
    pub fn checked_queue(&self) -> Option<QueueId> {
        self.checking.as_ref().map(|check| check.jump.queue)
    }

    /// Drops the checks of a recreated topic, whose loss is reported already.
    pub fn forget_checks(&mut self, dest: DestId) {
        self.checks.retain(|check| check.jump.dest != dest);
        self.postponed.retain(|check| check.jump.dest != dest);
    }

    fn poll_check(&mut self, table: &Destinations) -> Option<ProducerRequest> {
        while self.checking.is_none() {
            let check = self.checks.pop_front()?;
            let (dest, record) = (check.jump.dest, table.at(check.jump.dest));
            if record.facts.is_some() && self.outstanding.insert(dest) {
                let request = self.checking.insert(check).request(&record.topic);
                // A reply above the limit closes its connection.
                return Some(ProducerRequest {
                    token: Token::Ensure(dest),
                    request,
                    suspect: true,
                });
            }
            self.postponed.push(check);
        }
        None
    }

    pub fn poll_request(&mut self, table: &Destinations) -> Option<ProducerRequest> {
        if let Some(request) = self.poll_check(table) {
            return Some(request);
        }
        while self.outstanding.len() < AT_ONCE {
            let dest = self.due.pop()?;
            let record = table.at(dest);
            // A topic without facts is being looked up for its messages.
            if record.facts.is_some() && self.outstanding.insert(dest) {
                let (stream, topic) = (record.topic.stream.clone(), record.topic.topic.clone());
                let (token, request) = (Token::Ensure(dest), Request::Topic { stream, topic });
                return Some(ProducerRequest { token, request, suspect: record.is_suspect() });
            }
        }
        None
    }

    pub fn is_outstanding(&self, dest: DestId) -> bool {
        self.outstanding.contains(&dest)
    }

    /// Lends a destination's token to a request whose reply does not come here.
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
        if let Some(check) = self.checking.take_if(|check| check.jump.dest == dest) {
            return self.handle_check(cx, check, reply);
        }
        let Ok(Reply::Topic(Some(info))) = reply else { return };
        let (partitions, created_at) = (info.partitions_count, info.created_at);
        if partitions > 0 && cx.table.at(dest).partitions().is_some_and(|known| known != partitions)
        {
            let not_durable = durability_problem(&info);
            self.changed.insert(dest, TopicFacts { partitions, created_at, not_durable });
        }
    }

    fn handle_check(
        &mut self,
        cx: &mut LookupCtx<'_>,
        mut check: TailCheck,
        reply: Result<Reply, Failure>,
    ) {
        let (dest, record) = (check.jump.dest, cx.table.at_mut(check.jump.dest));
        let jump = check.describe(&record.topic);
        match check.handle_reply(cx.now, reply) {
            Verdict::Next => self.checks.push_front(check),
            Verdict::Retry => self.postponed.push(check),
            Verdict::Intact => {}
            Verdict::Lost => {
                let text = format!("{jump}, and the last acked message is gone: it lost its tail");
                cx.log.lost_tail(cx.now, dest, record, text);
            }
            Verdict::Unknown(why) => {
                let text = format!("{jump}, and acked messages could not be found again: {why}");
                cx.log.push(Notice::Remark(text));
            }
        }
    }

    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub fn take_changes(&mut self) -> BTreeMap<DestId, TopicFacts> {
        std::mem::take(&mut self.changed)
    }
}
