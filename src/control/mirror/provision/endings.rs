//! Keeps the [ledgers](super::uncopied) of a source's topics current, and reports their losses.
//!
//! Rounds supply the lookups. While a pause or the destination holds the rounds up, a *sweep*
//! repeats the upstream lookup of each topic that has an uncopied log.

use std::collections::BTreeMap;
use std::time::Duration;

use super::topic::{ProvisionStep, ProvisionedTopic};
use super::uncopied::EndedBacklog;
use super::{NewFeed, Provisioner, Side};
use crate::config::TopicPlan;
use crate::iggy_wire::{Polled, TopicInfo, Verify};
use crate::ingest::iggy::ledger::{Ledger, LossCause};
use crate::ingest::iggy::log_identity::Observer;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::mirror::history::shown_log;
use crate::statefile::FeedState;
use crate::statefile::witness::Witness;
use crate::status::losses::Loss;
use crate::time::{Millis, Now, UnixMicros};

/// The pause between two sweeps, and what each topic of a sweep adds to it.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_MILLIS_PER_TOPIC: u64 = 10;

/// An ended backlog that a rename may still show to be no loss.
struct PendingLoss {
    name: TopicPlan,
    backlog: EndedBacklog,
    found_at: UnixMicros,
    awaits_listing: bool,
}

#[derive(Default)]
pub(super) struct Endings {
    pending: Vec<PendingLoss>,
    /// The topics that the current sweep has yet to look up.
    sweep: Vec<TopicPlan>,
    next_sweep_at: Millis,
}

impl Endings {
    /// Records that a listing which began at this time has been searched for renames.
    pub fn handle_listed(&mut self, began_at: UnixMicros) {
        for loss in &mut self.pending {
            loss.awaits_listing &= began_at < loss.found_at;
        }
    }

    /// Whether a loss waits for a listing, which may show that the topic was only renamed.
    pub fn awaits_listing(&self) -> bool {
        self.pending.iter().any(|loss| loss.awaits_listing)
    }

    /// Lets a sweep poll the head that the topic's lookup has asked for.
    pub fn continue_sweep(&mut self, topic: &ProvisionedTopic) {
        if matches!(topic.step, ProvisionStep::PollHead { .. }) && topic.uncopied.is_held_up {
            self.sweep.push(topic.name.clone());
        }
    }
}

impl Provisioner {
    /// Takes a lookup of upstream that the provisioner has made itself. The watcher's lookups may
    /// be older than an earlier one, which would look like a purge.
    pub(super) fn count_lookup(&mut self, now: Now, name: &TopicPlan, info: Option<&TopicInfo>) {
        let is_held_up = self.is_held_up();
        let Some(topic) = self.topics.get_mut(name) else { return };
        topic.uncopied.is_held_up = is_held_up;
        // Discovery decides when its topics count as deleted.
        if self.deleted.contains(name) || (info.is_none() && topic.is_discovered) {
            return;
        }
        let deleted_created_at = self.deleted.predecessor(name);
        let is_local = |id| topic.added.contains(&id) && !topic.remote.contains(&id);
        let has_feed =
            |id| deleted_created_at.is_none() && (is_local(id) || topic.positioned.contains(&id));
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
        self.collect_endings(now, name);
        if let Some(topic) = self.topics.get_mut(name).filter(|_| deleted_created_at.is_none()) {
            let is_needed =
                |id: &u32, it: &mut Ledger| !topic.positioned.contains(id) || it.is_in_doubt();
            topic.uncopied.ledgers.retain(is_needed);
        }
    }

    /// Takes the reply to the poll of a partition's first message.
    pub(super) fn count_head(&mut self, now: Now, name: &TopicPlan, id: u32, polled: &Polled) {
        let ledger = self.topics.get_mut(name).and_then(|it| it.uncopied.ledgers.get_mut(&id));
        let Some(ledger) = ledger else { return };
        let shown = shown_log(0, 0, polled, &polled.scan(Verify::FramingOnly).unwrap_or_default());
        let by = Observer::new(&name.upstream, &self.rounds.evidence, self.plan.reset_grace);
        ledger.observe_reply(shown, Witness::default(), &by, now.mono);
        self.collect_endings(now, name);
    }

    /// Whether a pause or the destination keeps the copies from beginning.
    pub(super) fn is_held_up(&self) -> bool {
        self.paused.is_some() || self.rounds.link(Side::Downstream).condition.is_some()
    }

    /// Moves the ledger of a partition without a position to the feed that is being made.
    pub(crate) fn hand_over(&mut self, feed: &NewFeed) -> Option<MirrorEvent> {
        let (topic, _) = self.topic(feed.topic).filter(|_| feed.saved.is_none())?;
        topic.uncopied.hand_over(feed.partition)
    }

    /// Takes the ledger of a feed that has no position yet, to save it.
    pub(crate) fn handle_feed_ledger(&mut self, (topic, partition): (usize, u32), bytes: Vec<u8>) {
        let Some(topic) = self.topics.get_mut(&self.names[topic]) else { return };
        topic.uncopied.handle_feed_ledger(partition, bytes);
        self.rounds.records.save_backlogs(topic, true);
    }

    /// Closes the logs of a topic that discovery counts as deleted.
    pub(super) fn close_deleted_logs(&mut self, now: Now, name: &TopicPlan) {
        let Some(topic) = self.topics.get_mut(name) else { return };
        topic.uncopied.ledgers.values_mut().for_each(|ledger| ledger.close_later_logs(now.mono));
        self.collect_endings(now, name);
    }

    /// Takes the losses of the topic's ledgers.
    fn collect_endings(&mut self, now: Now, name: &TopicPlan) {
        let Some(topic) = self.topics.get_mut(name) else { return };
        // A cutover reports what it leaves behind, and a skipped copy is not to be copied.
        if topic.is_held || self.is_cut_over || self.rounds.is_skipped(name) {
            topic.uncopied.forget_own();
        }
        let has_own_feeds = self.deleted.predecessor(name).is_none();
        let mut is_replaced = false;
        for mut backlog in topic.uncopied.take_endings() {
            let cause = backlog.first.cause;
            // Only a purge can have put another member into another log without its noticing.
            if has_own_feeds && !cause.is_purge() {
                let is_begun = |id: u32| {
                    topic.positioned.contains(&id)
                        && !topic.bearers.began_elsewhere(backlog.first.topic, id)
                };
                backlog.counts.retain(|partition, _| !is_begun(*partition));
            }
            // The feed of another member may report these messages too.
            if has_own_feeds && backlog.counts.keys().any(|id| topic.remote.contains(id)) {
                backlog.first.certain_end = backlog.first.first;
            }
            topic.uncopied.unreported_endings += 1;
            let may_be_renamed = matches!(cause, LossCause::Replaced | LossCause::Displaced);
            is_replaced |= may_be_renamed;
            self.endings.pending.push(PendingLoss {
                name: name.clone(),
                found_at: now.wall,
                awaits_listing: may_be_renamed && self.discovery.is_some(),
                backlog,
            });
        }
        self.rounds.records.save_backlogs(topic, false);
        if is_replaced {
            self.list_again(now, name);
        }
    }

    /// Takes a position that some member of the group has saved in etcd.
    pub(super) fn handle_shared_entry(&mut self, name: &TopicPlan, entry: &FeedState) {
        let Some(topic) = self.topics.get_mut(name) else { return };
        let is_first = topic.positioned.insert(entry.partition);
        let is_dormant = self.deleted.has_dormant_feeds(name);
        let is_ahead = topic.uncopied.exceeds(entry.partition, entry.position);
        if !is_dormant && is_ahead {
            topic.request_own_lookup();
        } else if is_first || entry.upstream_created_at == topic.uncopied.topic_created_at {
            topic.uncopied.ledgers.remove(&entry.partition);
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
        let is_due = |loss: &mut PendingLoss| is_renamed(loss) || !loss.awaits_listing;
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
        if !self.is_held_up() || self.is_cut_over || self.in_flight.is_full() {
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
            || (self.lists_now() && topic.added.len() < listed_count)
            || self.deleted.predecessor(&topic.name).is_some();
        let is_copied = !topic.is_held
            && topic.step != ProvisionStep::Ended
            && !self.rounds.is_skipped(&topic.name)
            && !self.deleted.contains(&topic.name);
        has_uncopied_log && is_copied && !self.in_flight.has(topic) && now >= topic.quiet_until
    }
}
