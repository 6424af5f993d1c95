//! Keeps the [ledgers](super::uncopied) of a source's topics current, and reports their losses.
//!
//! Rounds supply the lookups. While a pause or the destination holds the rounds up, a *sweep*
//! repeats the upstream lookup of each topic that has an uncopied log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::topic::{ProvisionStep, ProvisionedTopic};
use super::uncopied::{EndedBacklog, UncopiedLogs};
use super::{Provisioner, Side};
use crate::config::TopicPlan;
use crate::iggy_wire::{Polled, TopicInfo, Verify};
use crate::ingest::iggy::ledger::{Ledger, LossCause};
use crate::ingest::iggy::log_identity::Observer;
use crate::shard::mirror::history::shown_log;
use crate::statefile::FeedState;
use crate::statefile::witness::Witness;
use crate::status::losses::Loss;
use crate::time::{Millis, Now, UnixMicros};

/// The pause between two sweeps, and what each topic of a sweep adds to it.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_MILLIS_PER_TOPIC: u64 = 10;

/// A feed that reports its first position this soon after an ending may have copied the ended log.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// An ended backlog that a rename or a feed's report may still show to be no loss.
struct PendingLoss {
    name: TopicPlan,
    backlog: EndedBacklog,
    found_at: Now,
    /// The partitions whose feeds may have had a position that they had not reported yet.
    unreported: BTreeSet<u32>,
    awaits_listing: bool,
}

#[derive(Default)]
pub(super) struct Endings {
    pending: Vec<PendingLoss>,
    /// The topics that the current sweep has yet to look up.
    sweep: Vec<TopicPlan>,
    next_sweep_at: Millis,
    /// The topics with a feed that has stopped before it had a position.
    stopped: BTreeSet<TopicPlan>,
}

impl Endings {
    /// Records that a listing which began at this time has been searched for renames.
    pub fn handle_listed(&mut self, began_at: UnixMicros) {
        for loss in &mut self.pending {
            loss.awaits_listing &= began_at < loss.found_at.wall;
        }
    }

    /// Whether a loss waits for a listing, which may show that the topic was only renamed.
    pub fn awaits_listing(&self) -> bool {
        self.pending.iter().any(|loss| loss.awaits_listing)
    }

    /// Takes the report of a feed that has no position, or that has just got one.
    pub fn handle_feed(&mut self, topic: &ProvisionedTopic, has_stopped: bool) {
        if has_stopped {
            self.stopped.insert(topic.name.clone());
        } else if topic.added.is_subset(&topic.positioned) {
            self.stopped.remove(&topic.name);
        }
    }

    /// Lets a sweep poll the head that the topic's lookup has asked for.
    pub fn continue_sweep(&mut self, topic: &ProvisionedTopic) {
        if matches!(topic.step, ProvisionStep::PollHead { .. }) && topic.uncopied.is_held_up {
            self.sweep.push(topic.name.clone());
        }
    }

    /// When a loss stops waiting for the reports of feeds.
    pub fn next_due(&self, now: Millis) -> Millis {
        let times = self.pending.iter().map(|loss| loss.found_at.mono + REPORT_DELAY);
        times.filter(|at| *at > now).min().unwrap_or(Millis::NEVER)
    }

    /// Records that the feed of a partition has reported its first position. The feed reports the
    /// loss of that partition itself, so the pending loss omits it. That does not hold for a purge
    /// of more messages than the feed has `seen`, because the feed began after that purge, nor if
    /// it began in another topic or after a hold-up.
    pub fn handle_position(&mut self, topic: &ProvisionedTopic, partition: u32, seen: u64) {
        for loss in self.pending.iter_mut().filter(|loss| loss.name == topic.name) {
            let is_unread = loss.backlog.was_held_up
                || topic.bearers.began_elsewhere(loss.backlog.first.topic, partition);
            let is_purged = loss.backlog.first.cause.is_purge();
            let is_unseen = loss.backlog.counts.get(&partition).is_some_and(|count| *count > seen);
            if loss.unreported.remove(&partition) && !(is_purged && is_unseen) && !is_unread {
                loss.backlog.counts.remove(&partition);
            }
        }
    }
}

impl Provisioner {
    /// Takes a lookup of upstream that the provisioner has made itself. The watcher's lookups may
    /// be older than an earlier one, which would look like a purge.
    pub(super) fn count_lookup(&mut self, now: Now, name: &TopicPlan, info: Option<&TopicInfo>) {
        let is_held_up = self.is_held_up(name);
        let Some(topic) = self.topics.get_mut(name) else { return };
        topic.uncopied.is_held_up = is_held_up;
        // Discovery decides when its topics count as deleted.
        if self.deleted.contains(name) || (info.is_none() && topic.is_discovered) {
            return;
        }
        let deleted_created_at = self.deleted.predecessor(name);
        let has_feed = |id: u32| deleted_created_at.is_none() && topic.positioned.contains(&id);
        let uncopied = &mut topic.uncopied;
        if let Some(info) = info {
            uncopied.topic_created_at = info.created_at;
            for row in info.partitions.iter().filter(|row| !has_feed(row.id)) {
                // A feed has counted the log of a retired topic that is back.
                let start =
                    deleted_created_at.map(|it| if it == info.created_at { row.end() } else { 0 });
                let new = || Ledger::unread(row.id, info.created_at, start, 0);
                uncopied.ledgers.entry(row.id).or_insert_with(new);
            }
        }
        let by = Observer::new(&name.upstream, &self.rounds.evidence, self.plan.reset_grace);
        uncopied.ledgers.values_mut().for_each(|ledger| ledger.observe_lookup(info, &by, now));
        self.collect_endings(now, name, info.is_some());
        if let Some(topic) = self.topics.get_mut(name).filter(|_| deleted_created_at.is_none()) {
            topic.uncopied.hand_over_settled(&topic.positioned);
        }
    }

    /// Takes the reply to the poll of a partition's first message.
    pub(super) fn count_head(&mut self, now: Now, name: &TopicPlan, id: u32, polled: &Polled) {
        let ledger = self.topics.get_mut(name).and_then(|it| it.uncopied.ledgers.get_mut(&id));
        let Some(ledger) = ledger else { return };
        let shown = shown_log(0, 0, polled, &polled.scan(Verify::FramingOnly).unwrap_or_default());
        let by = Observer::new(&name.upstream, &self.rounds.evidence, self.plan.reset_grace);
        ledger.observe_reply(shown, Witness::default(), &by, now.mono);
        self.collect_endings(now, name, true);
        self.topics.get_mut(name).into_iter().for_each(|topic| topic.uncopied.handle_head(id));
    }

    /// Whether the copy of this topic cannot begin.
    pub(super) fn is_held_up(&self, name: &TopicPlan) -> bool {
        self.are_all_held_up() || self.endings.stopped.contains(name)
    }

    /// Whether a pause or the destination keeps all copies from beginning.
    fn are_all_held_up(&self) -> bool {
        self.paused.is_some() || self.rounds.link(Side::Downstream).condition.is_some()
    }

    /// Closes the logs of a topic that discovery counts as deleted.
    pub(super) fn close_deleted_logs(&mut self, now: Now, name: &TopicPlan) {
        let Some(topic) = self.topics.get_mut(name) else { return };
        topic.uncopied.ledgers.values_mut().for_each(|ledger| ledger.close_later_logs(now.mono));
        self.collect_endings(now, name, false);
    }

    /// Takes the losses of the topic's ledgers. A topic that `exists` may still get feeds.
    fn collect_endings(&mut self, now: Now, name: &TopicPlan, exists: bool) {
        let Some(topic) = self.topics.get_mut(name) else { return };
        // A cutover reports what it leaves behind, and a skipped copy is not to be copied.
        if topic.is_held || self.is_cut_over || self.rounds.is_skipped(name) {
            topic.uncopied = UncopiedLogs::default();
        }
        // In a group, etcd has a feed's position before the feed sends anything.
        let awaits_feeds = exists && self.rounds.sharing.is_none();
        let has_own_feeds = self.deleted.predecessor(name).is_none();
        for mut backlog in topic.uncopied.take_endings() {
            let cause = backlog.first.cause;
            // Only a purge can have put a feed into another log without its noticing.
            if has_own_feeds && !cause.is_purge() && !backlog.was_held_up {
                let is_begun = |id: u32| {
                    topic.positioned.contains(&id)
                        && !topic.bearers.began_elsewhere(backlog.first.topic, id)
                };
                backlog.counts.retain(|partition, _| !is_begun(*partition));
            }
            // A feed may have copied these messages just before the ending.
            let has_been_released = topic.uncopied.has_been_released();
            if (backlog.was_held_up || has_been_released) && !topic.added.is_empty() {
                backlog.first.certain_end = backlog.first.first;
            }
            topic.uncopied.unreported_endings += 1;
            let unreported = topic.added.difference(&topic.positioned).filter(|_| awaits_feeds);
            let is_replaced = matches!(cause, LossCause::Replaced | LossCause::Displaced);
            if let Some(discovery) = self.discovery.as_mut().filter(|_| is_replaced) {
                self.watched.forget_listing(&name.upstream.stream);
                discovery.list_again(&name.upstream.stream);
                discovery.hurry(now);
            }
            self.endings.pending.push(PendingLoss {
                name: name.clone(),
                found_at: now,
                unreported: unreported.copied().collect(),
                awaits_listing: is_replaced && self.discovery.is_some(),
                backlog,
            });
        }
        self.rounds.records.save_backlogs(topic, false);
    }

    /// Takes a position that some member of the group has saved in etcd.
    pub(super) fn handle_shared_entry(&mut self, name: &TopicPlan, entry: &FeedState) {
        let Some(topic) = self.topics.get_mut(name) else { return };
        let is_first = topic.positioned.insert(entry.partition);
        let is_dormant = self.deleted.has_dormant_feeds(name);
        let is_ahead = topic.uncopied.exceeds(entry.partition, entry.position);
        if !is_dormant && (is_ahead || topic.uncopied.is_unconfirmed(entry.partition)) {
            topic.request_own_lookup(topic.round_at);
        } else if is_first || entry.upstream_created_at == topic.uncopied.topic_created_at {
            topic.uncopied.hand_over(entry.partition);
        }
        topic.bearers.insert(entry.upstream_created_at);
        topic.bearers.set_position(entry.upstream_created_at, entry.partition, entry.position);
        self.find_renames(name);
    }

    /// Returns the losses that have become certain in logs whose copy had not begun.
    pub(crate) fn take_losses(&mut self, now: Now) -> Vec<Loss> {
        let is_renamed = |PendingLoss { name, backlog, .. }: &PendingLoss| {
            let is_renamed = |it: &ProvisionedTopic| it.bearers.is_renamed(backlog.first.topic);
            backlog.first.may_be_renamed() && self.topics.get(name).is_some_and(is_renamed)
        };
        let is_due = |loss: &mut PendingLoss| {
            let is_reported =
                loss.unreported.is_empty() || now.mono >= loss.found_at.mono + REPORT_DELAY;
            is_renamed(loss) || (is_reported && !loss.awaits_listing)
        };
        let due: Vec<_> = self.endings.pending.extract_if(.., is_due).collect();
        let lost = due.iter().filter(|loss| !is_renamed(loss));
        let losses = lost.flat_map(|loss| self.divide_by_names(loss, now.wall)).collect();
        for loss in due {
            let Some(topic) = self.topics.get_mut(&loss.name) else { continue };
            topic.uncopied.unreported_endings = topic.uncopied.unreported_endings.saturating_sub(1);
            self.rounds.records.save_backlogs(topic, false);
        }
        losses
    }

    /// The losses of one ending. A former name of the topic has copied a part of each log, which is
    /// no loss, and gets the report of the backlog that was known under it.
    fn divide_by_names(&self, pending: &PendingLoss, now: UnixMicros) -> Vec<Loss> {
        let PendingLoss { name, backlog, .. } = pending;
        let mut counts = BTreeMap::<&TopicPlan, u64>::new();
        for (partition, count) in &backlog.counts {
            let mut count = *count;
            let former = backlog.ends.get(partition).and_then(|end| {
                let others = self.topics.values().filter(|topic| topic.name != *name);
                let backlogs = others.filter_map(|topic| {
                    let known = topic.bearers.backlog_at_rename(backlog.first.topic, *partition);
                    Some((&topic.name, known.filter(|it| it.start <= *end)?, *end))
                });
                backlogs.max_by_key(|(_, known, _)| known.start)
            });
            if let Some((former_name, known, end)) = former {
                count = count.min(end - known.start);
                let share = count.min(known.end - known.start);
                *counts.entry(former_name).or_default() += share;
                count -= share;
            }
            let own = counts.entry(name).or_default();
            *own = own.saturating_add(count);
        }
        let shared_id = self.rounds.sharing.as_ref().map(|_| backlog.shared_id(name));
        let losses = counts.into_iter().filter(|(_, count)| *count > 0);
        losses
            .map(|(subject, count)| Loss { shared_id, ..backlog.loss(name, subject, count, now) })
            .collect()
    }

    /// Begins the round of the sweep's next topic again, or returns when the next sweep is due.
    pub(super) fn poll_sweep(&mut self, now: Millis) -> Result<TopicPlan, Millis> {
        let is_held_up = self.are_all_held_up() || !self.endings.stopped.is_empty();
        if !is_held_up || self.is_cut_over || self.in_flight.is_full() {
            return Err(Millis::NEVER);
        }
        let retry_at = self.rounds.link(Side::Upstream).retry_at;
        if now < retry_at {
            return Err(retry_at);
        }
        if self.endings.sweep.is_empty() && now >= self.endings.next_sweep_at {
            let due = self.topics.values().filter(|topic| self.needs_sweep(now, topic));
            self.endings.sweep = due.map(|topic| topic.name.clone()).collect();
            let extra = SWEEP_MILLIS_PER_TOPIC * self.endings.sweep.len() as u64;
            self.endings.next_sweep_at = now + SWEEP_INTERVAL + Duration::from_millis(extra);
        }
        while let Some(name) = self.endings.sweep.pop() {
            if self.topics.get(&name).is_some_and(|topic| self.needs_sweep(now, topic)) {
                let topic = self.topics.get_mut(&name);
                let topic = topic.filter(|it| !matches!(it.step, ProvisionStep::PollHead { .. }));
                topic.into_iter().for_each(|it| it.step = ProvisionStep::FindUpstream);
                return Ok(name);
            }
        }
        Err(self.endings.next_sweep_at)
    }

    fn needs_sweep(&self, now: Millis, topic: &ProvisionedTopic) -> bool {
        let listed_count = self.listed(&topic.name).map_or(0, |it| it.partitions as usize);
        let has_uncopied_log = !topic.uncopied.is_empty()
            || (self.lists_now() && topic.positioned.len() < listed_count)
            || self.deleted.predecessor(&topic.name).is_some();
        let is_copied = !topic.is_held
            && self.is_held_up(&topic.name)
            && topic.step != ProvisionStep::Ended
            && !self.rounds.is_skipped(&topic.name)
            && !self.deleted.contains(&topic.name);
        has_uncopied_log && is_copied && !self.in_flight.has(topic) && now >= topic.quiet_until
    }
}
