//! Compares what listings and lookups show of one topic with what was reported before, and reports
//! the difference as a [`TopicChange`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::{WatchRequest, WatcherOutputs};
use crate::batch::TopicName;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::ingest::iggy::reader::ChangeHint;
use crate::time::Millis;

/// A topic that changes twice within this time is *active* for the same time afterwards.
const ACTIVE_PERIOD: Duration = Duration::from_secs(5);
/// A topic that has changed in this many of its latest 16 checks is *hot*. It will probably change
/// again, so it is looked up after every listing, and only its changed partitions are polled. A
/// topic of many partitions becomes hot sooner; see [`WatchedTopic::is_hot`].
const HOT_CHANGE_COUNT: u32 = 12;
/// If a listing shows a change in a distant topic with at most this many partitions, all of them
/// are polled. The polls that find nothing cost as much as a lookup, and save its round trip.
const MAX_PARTITIONS_WITHOUT_LOOKUP: usize = 3;
/// A server's partition counts may trail its topic counts. A topic whose counts do not add up is
/// looked up again for at most this long.
const MAX_COUNT_DELAY: Duration = Duration::from_secs(1);

/// A change of an upstream topic, which makes some of its feeds poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicChange {
    pub topic: TopicName,
    /// The topic's creation time, unless it is missing or could not be looked up.
    pub created_at: Option<u64>,
    /// The topic's number of partitions, unless an earlier change has shown the same.
    pub new_partition_count: Option<u32>,
    /// How many messages and bytes the whole topic has gained.
    pub new_messages: u64,
    pub new_bytes: u64,
    /// The partitions that have changed, or `None` if any may have. Each has its end offset, unless
    /// it has changed without growing, as after a purge.
    pub partitions: Option<BTreeMap<u32, Option<u64>>>,
}

impl TopicChange {
    /// What the change means for the reader of this partition, unless it is not concerned.
    pub fn hint_for(&self, partition: u32) -> Option<ChangeHint> {
        let end = match &self.partitions {
            Some(changed) => *changed.get(&partition)?,
            None => None,
        };
        Some(ChangeHint {
            end,
            messages: self.new_messages,
            bytes: self.new_bytes,
            unseen_since: None,
        })
    }

    pub(super) fn unknown(topic: TopicName) -> TopicChange {
        TopicChange {
            topic,
            created_at: None,
            new_partition_count: None,
            new_messages: 0,
            new_bytes: 0,
            partitions: None,
        }
    }
}

/// What both a listing and a lookup show of a topic. Everything is zero for a missing topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TopicTotals {
    created_at: u64,
    partitions: u32,
    messages: u64,
    bytes: u64,
}

impl TopicTotals {
    fn of(info: Option<&TopicInfo>) -> TopicTotals {
        info.map_or_else(TopicTotals::default, |info| TopicTotals {
            created_at: info.created_at,
            partitions: info.partitions_count,
            messages: info.messages_count,
            bytes: info.size,
        })
    }

    fn is_same_topic(self, other: TopicTotals) -> bool {
        (self.created_at, self.partitions) == (other.created_at, other.partitions)
    }
}

/// A lookup that has been requested and has not ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingLookup {
    pub asked_at: Millis,
    /// Whether a round waits for the reply. It does not wait for a lookup that its listing causes.
    pub is_in_round: bool,
}

#[derive(Debug)]
pub(super) struct WatchedTopic {
    pub name: TopicName,
    /// The totals that the reported changes account for, or `None` before the first lookup.
    reported: Option<TopicTotals>,
    /// The partitions at the latest lookup.
    partitions: Vec<PartitionInfo>,
    pending_lookup: Option<PendingLookup>,
    /// Whether a lookup has been tried, successfully or not.
    was_looked_up: bool,
    /// Since when the lookups have shown counts that do not add up.
    inconsistent_since: Option<Millis>,
    /// Every change before this time has been reported.
    pub seen_at: Option<Millis>,
    /// One bit for each of the latest checks, which is set if that check has found a change.
    recent_changes: u16,
    changed_at: Option<Millis>,
    active_until: Millis,
}

impl WatchedTopic {
    pub fn new(name: TopicName) -> WatchedTopic {
        WatchedTopic {
            name,
            reported: None,
            partitions: Vec::new(),
            pending_lookup: None,
            was_looked_up: false,
            inconsistent_since: None,
            seen_at: None,
            recent_changes: 0,
            changed_at: None,
            active_until: Millis(0),
        }
    }

    pub fn is_new(&self) -> bool {
        !self.was_looked_up
    }

    /// Whether the topic must be kept although it may no longer be wanted.
    pub fn awaits_first_lookup(&self) -> bool {
        self.is_new() || self.pending_lookup.is_some()
    }

    /// Whether every change that a request has shown has also been reported.
    pub fn is_reported(&self) -> bool {
        self.reported.is_some() && self.pending_lookup.is_none_or(|lookup| lookup.is_in_round)
    }

    /// Whether the topic is checked in every round.
    pub fn is_active(&self, now: Millis) -> bool {
        let is_settling = self.inconsistent_since.is_some_and(|at| now < at + MAX_COUNT_DELAY);
        now < self.active_until || is_settling || self.reported.is_none()
    }

    pub fn end_activity(&mut self) {
        self.active_until = Millis(0);
    }

    /// Whether a change that a listing shows needs a lookup to find its partitions.
    fn has_many_partitions(&self) -> bool {
        self.partitions.len() > MAX_PARTITIONS_WITHOUT_LOOKUP
    }

    pub fn is_hot(&self) -> bool {
        // A listing only delays the lookup that each change of a large topic needs, so two changes
        // in a row are enough for such a topic.
        (self.recent_changes.count_ones() >= HOT_CHANGE_COUNT && self.partitions.len() > 1)
            || (self.recent_changes.trailing_ones() >= 2 && self.has_many_partitions())
    }

    /// Makes the current round wait for a lookup, which is requested unless one is pending. Returns
    /// false if the round waits for it already.
    pub fn look_up_in_round(&mut self, now: Millis, outputs: &mut WatcherOutputs) -> bool {
        !std::mem::replace(&mut self.look_up(now, outputs).is_in_round, true)
    }

    fn look_up(&mut self, now: Millis, outputs: &mut WatcherOutputs) -> &mut PendingLookup {
        self.pending_lookup.get_or_insert_with(|| {
            outputs.requests.push_back(WatchRequest::Lookup(self.name.clone()));
            PendingLookup { asked_at: now, is_in_round: false }
        })
    }

    pub fn end_lookup(&mut self) -> Option<PendingLookup> {
        self.was_looked_up = true;
        self.pending_lookup.take()
    }

    /// Handles the topic's entry in a listing that was in flight during `period`. Returns whether
    /// the topic has changed.
    pub fn handle_listed(
        &mut self,
        period: Range<Millis>,
        entry: Option<&TopicInfo>,
        is_distant: bool,
        outputs: &mut WatcherOutputs,
    ) -> bool {
        let totals = TopicTotals::of(entry);
        let has_changed = self.reported.is_some_and(|reported| reported != totals);
        // A hot topic is looked up now instead of with the listing, so that its polls do not share
        // a burst with those of the other topics. Such a burst could overflow a slow link's queue.
        if self.pending_lookup.is_some() || self.is_hot() {
            self.look_up(period.end, outputs);
            return has_changed;
        }
        self.count_check(period.end, has_changed);
        let is_known = self.reported.is_some_and(|reported| reported.is_same_topic(totals));
        let is_settling = self.inconsistent_since.is_some() && self.is_active(period.end);
        let polls_all = self.partitions.len() <= 1 || (is_distant && !self.has_many_partitions());
        if !is_known || is_settling || (has_changed && !polls_all) {
            self.look_up(period.end, outputs);
        } else {
            if has_changed {
                outputs.changes.push(self.change_to(totals, None));
            }
            self.seen_at = Some(period.start);
        }
        has_changed
    }

    /// Handles the reply to a lookup. Returns whether the topic has changed.
    pub fn handle_found(
        &mut self,
        now: Millis,
        lookup: PendingLookup,
        info: Option<TopicInfo>,
        outputs: &mut WatcherOutputs,
    ) -> bool {
        let totals = TopicTotals::of(info.as_ref());
        let partitions = info.map(|info| info.partitions).unwrap_or_default();
        let changed = self.changed_partitions(totals, &partitions);
        let has_news = changed.as_ref().is_none_or(|changed| !changed.is_empty());
        let has_changed = has_news && self.reported.is_some();
        if lookup.is_in_round || self.is_hot() {
            self.count_check(now, has_changed);
        }
        let is_new_total = self.reported != Some(totals);
        let change = self.change_to(totals, changed);
        outputs.changes.extend(has_news.then_some(change));

        let counts = partitions.iter().map(|row| row.messages_count);
        let adds_up = counts.fold(0, u64::saturating_add) == totals.messages;
        let since =
            if has_changed || is_new_total { now } else { self.inconsistent_since.unwrap_or(now) };
        self.inconsistent_since = (!adds_up).then_some(since);
        self.partitions = partitions;
        self.seen_at = Some(lookup.asked_at);
        has_changed
    }

    /// A change that makes all feeds of the topic poll, unless nothing has been reported yet.
    pub fn restate(&mut self) -> Option<TopicChange> {
        let totals = self.reported.take()?;
        Some(self.change_to(totals, None))
    }

    /// The partitions whose feeds may have to poll, in the form of [`TopicChange::partitions`].
    fn changed_partitions(
        &self,
        totals: TopicTotals,
        partitions: &[PartitionInfo],
    ) -> Option<BTreeMap<u32, Option<u64>>> {
        let Some(reported) = self.reported else {
            let ends = partitions.iter().map(|row| (row.id, Some(row.end())));
            return (!partitions.is_empty()).then(|| ends.collect());
        };
        let is_resized = reported.messages == totals.messages && reported.bytes != totals.bytes;
        if is_resized || !reported.is_same_topic(totals) {
            return None;
        }
        let rows = self.partitions.iter().zip(partitions).filter(|(before, after)| before != after);
        let grown_end = |before: &PartitionInfo, end| Some(end).filter(|end| *end > before.end());
        Some(rows.map(|(before, after)| (after.id, grown_end(before, after.end()))).collect())
    }

    /// Records that the topic now has these totals, and describes the change that leads to them.
    fn change_to(
        &mut self,
        totals: TopicTotals,
        partitions: Option<BTreeMap<u32, Option<u64>>>,
    ) -> TopicChange {
        let is_new = self.reported.is_none_or(|it| !it.is_same_topic(totals));
        let before = self.reported.replace(totals).unwrap_or(totals);
        TopicChange {
            new_partition_count: is_new.then_some(totals.partitions),
            topic: self.name.clone(),
            created_at: (totals != TopicTotals::default()).then_some(totals.created_at),
            new_messages: totals.messages.saturating_sub(before.messages),
            new_bytes: totals.bytes.saturating_sub(before.bytes),
            partitions,
        }
    }

    /// Updates what is known of the topic's activity.
    fn count_check(&mut self, now: Millis, has_changed: bool) {
        self.recent_changes = (self.recent_changes << 1) | u16::from(has_changed);
        if !has_changed {
            return;
        }
        if self.changed_at.replace(now).is_some_and(|before| now.since(before) < ACTIVE_PERIOD) {
            self.active_until = now + ACTIVE_PERIOD;
        }
    }
}
