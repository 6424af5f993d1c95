//! Schedules topic lookups: at the start for the topics that the plan names, and otherwise when a
//! batch for a topic is closed. [`crate::fanout::ensure`] runs each lookup and creates the topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::notices::MessageLoss;
use super::refresh::TopicRefresh;
use super::{Notice, NoticeLog, ProducerRequest, Token};
use crate::batch::TopicName;
use crate::commit::policy::{exponential_delay, shorten_by_jitter};
use crate::config::{DeliveryPlan, RequireDurable};
use crate::fanout::Failure;
use crate::fanout::breaker::Permit;
use crate::fanout::destinations::{DestId, Destination, Destinations};
use crate::fanout::ensure::{Ensure, Outcome, TopicFacts, TopicSpec, topic_options};
use crate::fanout::queues::PartitionQueues;
use crate::fanout::verdict::{Circumstances, Evidence, judge};
use crate::iggy_wire::{Reply, ServerError};
use crate::status::delivery::Latency;
use crate::time::Millis;

/// The pause before a failed lookup is retried doubles at most this often.
const MAX_BACKOFF_DOUBLINGS: u32 = 16;
/// A server creates topics one at a time, so more lookups and creations would only wait there.
const MAX_OUTSTANDING_LOOKUPS: usize = 16;
/// The longest delay before a lookup is retried, if it failed for a reason such as a lost
/// connection that says nothing about the topic.
const MAX_TRANSIENT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The shortest delay before a request is repeated that a follower could not serve.
const MIN_REPEAT_DELAY: Duration = Duration::from_millis(20);
/// How long a follower may lack a new topic before that counts as a failure.
pub(crate) const FOLLOWER_PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct TopicLookups {
    plan: Arc<DeliveryPlan>,
    pending_lookups: BTreeMap<DestId, PendingLookup>,
    /// The topic options that the server supports, once queried.
    supported_topic_options: Option<BTreeSet<String>>,
    /// The deadline for the lookups at the feed's start, or `None` once they are over.
    startup_lookups_until: Option<Millis>,
    topic_creation_latency: Latency,
    /// The topics whose creation time has not been compared with the state file yet, each with
    /// whether this is its first lookup.
    unchecked_creation_times: Vec<(DestId, bool)>,
    /// The topics that a lookup has shown since the latest lost connection. If such a topic
    /// disappears, no crash can be the cause.
    pub seen_since_disconnect: BTreeSet<DestId>,
    pub periodic_refresh: TopicRefresh,
    /// Whether the destination is known to have several nodes.
    pub has_followers: bool,
}

#[derive(Debug, Default)]
struct PendingLookup {
    retry_not_before: Millis,
    failures: u32,
    is_outstanding: bool,
    /// Since when the current step has been repeated for the sake of a follower.
    repeated_since: Option<Millis>,
}

impl PendingLookup {
    /// Schedules the same request again if its node is gone, is not the leader, or does not show a
    /// new topic yet. None of these is a fault of the topic. Returns whether it has done so.
    fn repeat_for_follower(
        &mut self,
        now: Millis,
        ensure: &Ensure,
        reply: &Result<Reply, Failure>,
    ) -> bool {
        let since = self.repeated_since.take().unwrap_or(now);
        let waited = now.since(since);
        let repeats = match reply {
            Err(Failure::Refused(ServerError::NOT_ACCEPTED) | Failure::Lost) => true,
            Ok(Reply::Topic(None)) => ensure.confirms_creation() && waited < FOLLOWER_PATIENCE,
            _ => false,
        };
        if repeats {
            self.repeated_since = Some(since);
            self.retry_not_before =
                now + (waited / 4).clamp(MIN_REPEAT_DELAY, MAX_TRANSIENT_RETRY_DELAY);
        }
        repeats
    }
}

/// The parts of the producer that a lookup affects.
pub(super) struct LookupCtx<'a> {
    pub now: Millis,
    pub destinations: &'a mut Destinations,
    pub queues: &'a mut PartitionQueues,
    pub notice_log: &'a mut NoticeLog,
}

impl TopicLookups {
    pub fn new(plan: Arc<DeliveryPlan>) -> TopicLookups {
        let (pending, catalogue, startup_lookups_until, creation_latency, uncompared_topics) =
            Default::default();
        let refresh = TopicRefresh::default();
        TopicLookups {
            plan,
            pending_lookups: pending,
            supported_topic_options: catalogue,
            startup_lookups_until,
            topic_creation_latency: creation_latency,
            unchecked_creation_times: uncompared_topics,
            seen_since_disconnect: BTreeSet::new(),
            periodic_refresh: refresh,
            has_followers: false,
        }
    }

    pub fn start_configured_lookups(&mut self, now: Millis, destinations: &Destinations) {
        self.startup_lookups_until = Some(now + self.plan.routing.startup_prewarm_deadline);
        for name in self.plan.literals() {
            if let Some(dest) = destinations.find(name.stream.as_bytes(), name.topic.as_bytes()) {
                self.schedule_lookup(dest);
            }
        }
    }

    pub fn schedule_lookup(&mut self, dest: DestId) {
        self.pending_lookups.entry(dest).or_default();
    }

    pub fn is_pending(&self, dest: DestId) -> bool {
        self.pending_lookups.contains_key(&dest)
    }

    /// Whether a request with the destination's token is outstanding or due.
    pub fn uses_request_token(&self, dest: DestId) -> bool {
        self.is_pending(dest) || self.periodic_refresh.has_outstanding_request(dest)
    }

    pub fn outstanding_count(&self) -> usize {
        self.pending_lookups.values().filter(|lookup| lookup.is_outstanding).count()
    }

    pub fn topic_creation_latency(&self) -> &Latency {
        &self.topic_creation_latency
    }

    /// Returns whether the topic lookups at the feed's start have finished or timed out. At the
    /// timeout, it logs each topic that is not ready.
    pub fn poll_startup_lookups_done(&mut self, cx: &mut LookupCtx<'_>) -> bool {
        if self
            .startup_lookups_until
            .take_if(|until| self.pending_lookups.is_empty() || cx.now >= *until)
            .is_some()
        {
            self.pending_lookups.retain(|&dest, lookup| {
                let entry = cx.destinations.at(dest);
                if entry.is_volatile {
                    return true;
                }
                let why = entry.last_error.as_deref().unwrap_or("no answer yet");
                let text = format!("{:#} was not ready in time: {why}", entry.topic);
                cx.notice_log.push(Notice::Unusual(text));
                if !lookup.is_outstanding {
                    close_breaker_if_idle(cx.destinations, cx.queues, dest);
                }
                lookup.is_outstanding || cx.queues.waits_for(dest)
            });
        }
        self.startup_lookups_until.is_none()
    }

    pub fn next_timeout(
        &self,
        destinations: &Destinations,
        queues: &PartitionQueues,
    ) -> Option<Millis> {
        let is_draining = queues.is_draining();
        let needed_below = is_draining.then(|| queues.first_batch_left_out(destinations));
        let idle = self.pending_lookups.iter().filter(|(dest, lookup)| {
            !lookup.is_outstanding
                && needed_below.is_none_or(|below| queues.delivered_below(**dest) < below)
                && !self.periodic_refresh.has_outstanding_request(**dest)
        });
        let due = idle.map(|(dest, lookup)| {
            match destinations.at(*dest).breaker.permit(lookup.retry_not_before) {
                Permit::At(until) => until,
                _ => lookup.retry_not_before,
            }
        });
        due.chain(self.startup_lookups_until)
            .chain(self.periodic_refresh.next_timeout().filter(|_| !is_draining))
            .min()
    }

    pub fn poll_request(&mut self, cx: &mut LookupCtx<'_>) -> Option<ProducerRequest> {
        if !cx.queues.is_draining()
            && let Some(request) = self.periodic_refresh.poll_request(cx.destinations)
        {
            return Some(request);
        }
        let configured = self.plan.routing.admission.max_concurrent_destinations as usize;
        if self.outstanding_count() >= configured.min(MAX_OUTSTANDING_LOOKUPS) {
            return None;
        }
        let now = cx.now;
        let below = cx.queues.first_blocked_batch(now, cx.destinations);
        let (&dest, lookup) = self.pending_lookups.iter_mut().find(|(dest, lookup)| {
            let is_needed = !cx.queues.is_draining() || cx.queues.delivered_below(**dest) < below;
            let is_free =
                !lookup.is_outstanding && !self.periodic_refresh.has_outstanding_request(**dest);
            let is_due = is_free && lookup.retry_not_before <= now;
            let permit = cx.destinations.at(**dest).breaker.permit(now);
            is_needed && is_due && matches!(permit, Permit::Yes | Permit::Probe)
        })?;
        lookup.is_outstanding = true;
        let entry = cx.destinations.at_mut(dest);
        entry.breaker.begin_request(now);
        let topic_spec = self.topic_spec(&entry.topic);
        let request = entry.ensure.request_for(now, &topic_spec, &self.plan);
        Some(ProducerRequest { token: Token::Ensure(dest), request, suspect: entry.is_suspect() })
    }

    /// Handles the reply to a lookup or creation. Returns whether the topic has become ready for
    /// messages.
    pub fn handle_reply(
        &mut self,
        cx: &mut LookupCtx<'_>,
        dest: DestId,
        reply: Result<Reply, Failure>,
        rng: &mut fastrand::Rng,
    ) -> bool {
        if self.periodic_refresh.has_outstanding_request(dest) {
            self.periodic_refresh.handle_reply(cx, dest, reply);
            return false;
        }
        let lookup = self.pending_lookups.get_mut(&dest).filter(|lookup| lookup.is_outstanding);
        let Some(lookup) = lookup else { return false };
        lookup.is_outstanding = false;
        let entry = cx.destinations.at_mut(dest);
        if self.has_followers && lookup.repeat_for_follower(cx.now, &entry.ensure, &reply) {
            entry.breaker.handle_failure(cx.now, false);
            return false;
        }
        let outcome = entry.ensure.answer(cx.now, &self.topic_spec(&entry.topic), reply);
        // Only failures are reported to the circuit breaker, because a successful lookup does not
        // show that the topic accepts messages.
        let counts = matches!(outcome, Outcome::Failed { counts: true, .. });
        let opened = entry.breaker.handle_failure(cx.now, counts);
        match outcome {
            Outcome::Next => {}
            Outcome::Catalogue(known) => {
                let defaults = &self.plan.routing.topic_defaults;
                for text in topic_options(defaults, self.plan.segment_size, &known).1 {
                    cx.notice_log.log_remark_once(format!("topics are made without {text}"));
                }
                self.supported_topic_options = Some(known);
            }
            Outcome::Ready(facts, took) => {
                if let Some(took) = took {
                    self.topic_creation_latency.add(took);
                    let topic = &entry.topic;
                    let partitions = facts.partitions;
                    let text = format!("made topic {topic:#} with {partitions} partitions");
                    cx.notice_log.push(Notice::Done(text));
                }
                return self.handle_topic_found(cx, dest, facts);
            }
            Outcome::Failed { why, .. } => {
                if opened {
                    cx.notice_log.log_breaker_opened(&entry.topic, &self.plan, &why);
                }
                entry.count_failure(&why, entry.ensure.was_denied());
                self.schedule_lookup_retry(cx, dest, counts, rng);
            }
        }
        false
    }

    /// Compares the creation time that a lookup has `found` with the known one. Returns whether the
    /// known topic is gone, because it was deleted or recreated. `has_new_acks` tells whether the
    /// topic that was found has already acked messages.
    pub fn handle_creation_time(
        &mut self,
        cx: &mut LookupCtx<'_>,
        dest: DestId,
        found: Option<u64>,
        has_new_acks: bool,
    ) -> bool {
        let may_have_crashed = !self.seen_since_disconnect.contains(&dest);
        self.seen_since_disconnect.extend(found.map(|_| dest));
        let entry = cx.destinations.at_mut(dest);
        let known = entry.created_at;
        // A server that is starting may not show the topic yet.
        if found == known || found.is_none() && may_have_crashed {
            return false;
        }
        entry.created_at = found.or(known);
        self.unchecked_creation_times.push((dest, known.is_none()));
        if known.is_none() {
            return false;
        }
        if std::mem::replace(&mut entry.has_acked, has_new_acks) {
            let event = if found.is_some() { "recreated" } else { "deleted" };
            report_vanished_acks(cx, dest, event, may_have_crashed);
        } else if found.is_some() {
            cx.notice_log.push(Notice::Done(format!("topic {:#} was recreated", entry.topic)));
        }
        true
    }

    /// Adopts the partition counts that the periodic lookups have found. If a topic still has
    /// queued messages that were partitioned before its previous change, the new count waits for
    /// the next lookup.
    pub fn apply_partition_count_changes(&mut self, cx: &mut LookupCtx<'_>) {
        for (dest, facts) in self.periodic_refresh.take_resized_topics() {
            if !cx.queues.uses_current_partition_count(dest) {
                continue;
            }
            let entry = cx.destinations.at_mut(dest);
            let Some(before) = entry.facts.take() else { continue };
            let topic = &entry.topic;
            let before = before.partitions;
            let now = facts.partitions;
            cx.notice_log
                .push(Notice::Done(format!("{topic:#} has {now} partitions now, it had {before}")));
            self.handle_topic_found(cx, dest, facts);
        }
    }

    /// Records that a message has reached its topic. The first one has the topic recorded in the
    /// state file, because it now has a message to lose, and a place to keep.
    pub fn handle_delivery(&mut self, dest: DestId, entry: &mut Destination) {
        if !std::mem::replace(&mut entry.has_acked, true) {
            self.save_again(dest);
        }
    }

    /// Has the topic's record in the state file brought up to date.
    pub fn save_again(&mut self, dest: DestId) {
        self.unchecked_creation_times.push((dest, false));
    }

    pub fn unchecked_topics(&self) -> impl Iterator<Item = DestId> {
        self.unchecked_creation_times.iter().map(|(dest, _)| *dest)
    }

    /// Detects topics that were recreated while the daemon was stopped, and updates `saved`, which
    /// has the creation time of each topic that has acked a message, or that a TRUNCATE could not
    /// find otherwise. Returns whether it changed.
    pub fn detect_recreated_topics(
        &mut self,
        cx: &mut LookupCtx<'_>,
        saved: &mut BTreeMap<TopicName, u64>,
    ) -> bool {
        let mut has_changed = false;
        for (dest, is_first) in self.unchecked_creation_times.drain(..) {
            let entry = cx.destinations.at_mut(dest);
            let Some(created_at) = entry.created_at else { continue };
            let before = saved.get(&entry.topic).copied();
            entry.has_acked |= is_first && before == Some(created_at);
            let is_saved = entry.has_acked || self.plan.must_remember(&entry.topic);
            if is_saved {
                saved.insert(entry.topic.clone(), created_at);
            } else {
                saved.remove(&entry.topic);
            }
            has_changed |= before != is_saved.then_some(created_at);
            if is_first && before.is_some_and(|before| before != created_at) {
                report_vanished_acks(cx, dest, "recreated", true);
            }
        }
        has_changed
    }

    /// Schedules the retry of a failed lookup. Once the feed's start is over, a lookup is retried
    /// only while a message waits for it, or while its topic is refused as volatile.
    fn schedule_lookup_retry(
        &mut self,
        cx: &mut LookupCtx<'_>,
        dest: DestId,
        counts: bool,
        rng: &mut fastrand::Rng,
    ) {
        let lookup = self.pending_lookups.entry(dest).or_default();
        let times = lookup.failures.min(MAX_BACKOFF_DOUBLINGS);
        let wait = exponential_delay(self.plan.retry_interval, self.plan.max_retry_interval, times);
        let wait = if counts { wait } else { wait.min(MAX_TRANSIENT_RETRY_DELAY) };
        lookup.failures = lookup.failures.saturating_add(1);
        lookup.retry_not_before = cx.now + shorten_by_jitter(wait, rng);
        cx.queues.refresh(cx.now, cx.destinations, dest);
        let is_needed = cx.queues.waits_for(dest) || cx.destinations.at(dest).is_volatile;
        if self.startup_lookups_until.is_none() && !is_needed {
            self.pending_lookups.remove(&dest);
            close_breaker_if_idle(cx.destinations, cx.queues, dest);
        }
    }

    /// Records a topic that a lookup has found, and releases its waiting message groups. Returns
    /// false if `require_durable` refuses the topic.
    fn handle_topic_found(
        &mut self,
        cx: &mut LookupCtx<'_>,
        dest: DestId,
        facts: TopicFacts,
    ) -> bool {
        let entry = cx.destinations.at_mut(dest);
        let require = self.plan.require_durable;
        if let Some(why) = facts.not_durable.as_ref().filter(|_| require != RequireDurable::Off) {
            let text = format!("topic {:#} is not durable: {why}", entry.topic);
            cx.notice_log.log_remark_once(text.clone());
            if require == RequireDurable::Refuse {
                entry.set_last_error(&text);
                entry.is_volatile = true;
                let lookup = self.pending_lookups.entry(dest).or_default();
                lookup.retry_not_before = cx.now + self.plan.max_retry_interval;
                return false;
            }
        }
        entry.facts = Some(facts);
        entry.is_volatile = false;
        self.pending_lookups.remove(&dest);
        cx.queues.resolved(cx.now, cx.destinations, dest);
        let entry = cx.destinations.at_mut(dest);
        entry.turn = entry.turn.wrapping_add(1);
        true
    }

    fn topic_spec<'a>(&'a self, topic: &'a TopicName) -> TopicSpec<'a> {
        let defaults = &self.plan.routing.topic_defaults;
        let auto_create = self.plan.auto_create;
        TopicSpec { topic, defaults, auto_create, catalogue: self.supported_topic_options.as_ref() }
    }
}

/// Reports that a topic was deleted or recreated after it had acked messages. That is a loss only
/// if a crash can be the cause.
fn report_vanished_acks(cx: &mut LookupCtx<'_>, dest: DestId, event: &str, may_have_crashed: bool) {
    let topic = cx.destinations.at(dest).topic.clone();
    let text = format!("topic {topic:#} was {event}: the messages it had acked are gone");
    let circumstances = Circumstances { may_have_crashed, ..Circumstances::NO_EXCUSE };
    if judge(Evidence::TopicReplaced, circumstances).is_loss() {
        let text = format!("{text}, because an operator deleted it or the server lost its data");
        let loss = MessageLoss { topic, messages: 1, text };
        cx.notice_log.record_message_loss(cx.now, cx.destinations, loss);
    } else {
        cx.notice_log.push(Notice::Remark(format!("{text}, because an operator deleted it")));
    }
}

/// Closes the circuit breaker of a destination that has no waiting message. Only a successful send
/// would close it otherwise, and there is nothing to send.
pub(super) fn close_breaker_if_idle(
    destinations: &mut Destinations,
    queues: &PartitionQueues,
    dest: DestId,
) {
    if !queues.waits_for(dest) {
        destinations.at_mut(dest).breaker.succeeded();
    }
}
