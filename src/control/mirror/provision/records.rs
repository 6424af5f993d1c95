//! Decides what a mirror saves in its control file. The file holds the offset at which each
//! partition's copy starts, which is fixed when upstream is first seen. It also holds the errors
//! that have stopped a partition until an operator acts, so that a restart does not clear them.
//!
//! A saved position overrules `initial_offset`, even if its topic leaves `include` and returns. A
//! topic that is created or replaced while the mirror waits starts at its first message.

use std::collections::BTreeSet;

use super::start_time::micros;
use super::topic::{ProvisionStep, ProvisionedTopic};
use crate::batch::TopicName;
use crate::config::{InitialOffset, MirrorPlan, TopicPlan};
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::shard::mirror::event::{MirrorEvent, SavedStartOffset};
use crate::statefile::FeedState;
use crate::statefile::control::{ControlState, FactKind, Stop, StopCause, TopicPair, TopicStart};
use crate::statefile::departures::{Departures, SeenTopics};
use crate::statefile::leftover::{Leftover, LeftoverKind};
use crate::statefile::witness::{AppendTime, Witness};
use crate::status::report::FeedReport;
use crate::status::{Condition, Status};
use crate::time::{Timestamp, UnixMicros};

pub(crate) struct ControlRecords {
    state: ControlState,
    initial: InitialOffset,
    /// `initial_offset` as a time, in place of `initial`.
    start_time: Option<Timestamp>,
    /// The file lacks a change of `state` that must precede the next request to the destination.
    is_unsaved: bool,
    /// The file lacks a change that can wait for the next report of a shard.
    is_outdated: bool,
    /// The topics that the source has copied to, by name and creation time.
    destinations: BTreeSet<(TopicName, u64)>,
    /// Upstream has shown one of them. The source then restores a former upstream, which must get
    /// everything, so `initial_offset` does not apply.
    is_recovery: bool,
    started_at: UnixMicros,
}

/// The append times before a topic's starts are read for at most this long after they were fixed.
/// For any other start, upstream's clock is taken to be at most this far ahead of the daemon's.
const DATING_MICROS: u64 = 2_000_000;

/// The time before which the messages below a start were appended, if none of them was read.
fn estimated_append_time(start: &TopicStart) -> u64 {
    start.seen_at.saturating_add(DATING_MICROS)
}

fn witness_of_start(start: &TopicStart, partition: u32) -> Witness {
    let micros =
        start.append_times.get(&partition).copied().unwrap_or(estimated_append_time(start));
    let last_offset = start.offsets.get(&partition).and_then(|offset| offset.checked_sub(1));
    let appended = last_offset.map(|offset| AppendTime { offset, micros });
    Witness { appended, ..Witness::default() }
}

impl ControlRecords {
    /// `entries` are the source's newest positions. A start that followed from another
    /// `initial_offset` is fixed again, because the operator has changed it.
    pub(super) fn new(
        file: &ControlState,
        entries: &[FeedState],
        plan: &MirrorPlan,
        started_at: UnixMicros,
    ) -> ControlRecords {
        let initial = plan.initial_offset;
        let start_time = plan.start_time;
        let mut state = file.clone().without_superseded(entries);
        let setting = setting(initial, start_time);
        let starts = state.starts.values_mut();
        for start in starts.filter(|it| it.initial_offset != setting && !it.is_imported()) {
            let first_count = start.found.map_or(0, |(_, count)| count);
            start.offsets.retain(|partition, _| *partition >= first_count);
            start.append_times.clear();
            start.initial_offset.clone_from(&setting);
        }
        let saved = file.destinations();
        let was_destination =
            |it: &FeedState| saved.contains(&(it.upstream_created_at, it.upstream.clone()));
        let destinations = file.destinations_with(entries).into_iter();
        ControlRecords {
            is_unsaved: state != *file,
            is_outdated: false,
            destinations: destinations.map(|(created_at, name)| (name, created_at)).collect(),
            is_recovery: entries.iter().any(was_destination),
            started_at,
            state,
            initial,
            start_time,
        }
    }

    /// Whether the lookup of this topic may show a recovery, and so should precede the others.
    pub(super) fn may_be_former_destination(&self, name: &TopicPlan) -> bool {
        let all = (name.upstream.clone(), 0)..=(name.upstream.clone(), u64::MAX);
        self.destinations.range(all).next().is_some()
    }

    /// In a recovery, has every partition without a position start at its first message.
    pub(super) fn check_recovery(&mut self, topic: &mut ProvisionedTopic, created_at: u64) {
        self.is_recovery |= self.destinations.contains(&(topic.name.upstream.clone(), created_at));
        if self.is_recovery && topic.first_count() > 0 {
            topic.start_at_earliest();
            self.is_unsaved |= self.state.starts.remove(&pair(&topic.name)).is_some();
        }
    }

    /// The content of the file, if that has to be written.
    pub fn unsaved(&self) -> Option<&ControlState> {
        (self.is_unsaved || self.is_outdated).then_some(&self.state)
    }

    /// Whether that write must precede the next request to the destination.
    pub fn is_urgent(&self) -> bool {
        self.is_unsaved
    }

    pub fn handle_saved(&mut self) {
        self.is_unsaved = false;
        self.is_outdated = false;
    }

    /// See [`ControlState::first_listing`].
    pub(super) fn first_listing(&self) -> Option<UnixMicros> {
        self.state.first_listing().map(UnixMicros)
    }

    pub(super) fn handle_first_listing(&mut self, at: UnixMicros) {
        self.state.set_first_listing(at.0);
        self.is_unsaved = true;
    }

    pub(super) fn starts_at_earliest(&self) -> bool {
        self.initial == InitialOffset::Earliest && self.start_time.is_none()
    }

    pub(super) fn start_of(&self, name: &TopicPlan) -> Option<&TopicStart> {
        self.state.starts.get(&pair(name))
    }

    /// What the feed of a partition must know before it starts, if anything.
    pub fn recall(&self, name: &TopicPlan, partition: u32) -> Option<MirrorEvent> {
        self.event(self.start_of(name), name, partition)
    }

    /// The same for a partition that was on another member, with its part of the shared records.
    pub fn adopt(
        &mut self,
        name: &TopicPlan,
        partition: u32,
        shared: &ControlState,
    ) -> Option<MirrorEvent> {
        let key = (pair(name), Some(partition));
        self.state.stops.remove(&key);
        self.state.stops.extend(shared.stops.get(&key).map(|stop| (key.clone(), stop.clone())));
        let setting = setting(self.initial, self.start_time);
        let start = shared.starts.get(&key.0);
        let start = start.filter(|it| it.initial_offset == setting || it.is_imported());
        self.event(start.or(self.start_of(name)), name, partition)
    }

    pub fn state(&self) -> &ControlState {
        &self.state
    }

    fn event(
        &self,
        start: Option<&TopicStart>,
        name: &TopicPlan,
        partition: u32,
    ) -> Option<MirrorEvent> {
        let start = start.and_then(|start| {
            let offset = *start.offsets.get(&partition)?;
            Some(SavedStartOffset {
                topic_created_at: start.found?.0,
                offset,
                forgotten_position: self.state.forgotten_position(
                    &name.upstream,
                    start.found?.0,
                    partition,
                ),
                recopy: self.state.recopy(&name.upstream, partition),
                witness: witness_of_start(start, partition),
                is_from_iggy_connector: start.is_imported(),
                is_from_timestamp: self.start_time.is_some() && !start.is_imported(),
            })
        });
        let stop = self.state.stops.get(&(pair(name), Some(partition)));
        let stop = stop.and_then(|stop| Some((stop.cause?, stop.detail.clone())));
        let start = start.map(Box::new);
        (start.is_some() || stop.is_some()).then_some(MirrorEvent::Recalled { start, stop })
    }

    /// Forgets the starts in a topic that was replaced. Returns when that one was first seen.
    pub(super) fn take_replaced(
        &mut self,
        name: &TopicPlan,
        created_at: u64,
    ) -> Option<UnixMicros> {
        let start = self.state.starts.get_mut(&pair(name))?;
        let is_imported = start.is_imported();
        let (known, _) = start.found.as_mut().filter(|(known, _)| *known != created_at)?;
        self.is_unsaved = true;
        // Imported offsets belong to the topic that is seen first.
        if is_imported && *known == 0 {
            *known = created_at;
            return None;
        }
        self.state.starts.remove(&pair(name)).map(|start| UnixMicros(start.seen_at))
    }

    /// Upstream lacks a topic that has no feeds.
    pub(super) fn handle_missing(&mut self, name: &TopicPlan, now: UnixMicros) {
        self.start_mut(name, now);
    }

    /// Fixes the start of each partition that has neither a feed nor a start.
    pub(super) fn handle_found(
        &mut self,
        topic: &ProvisionedTopic,
        info: &TopicInfo,
        now: UnixMicros,
    ) {
        if let Some(leftover) = self.leftover(topic) {
            return self.start_after(&leftover, topic, info, now);
        }
        let known = self.start_of(&topic.name);
        let first_count = topic.first_count();
        let is_fixed = |id| known.is_some_and(|start| start.offsets.contains_key(id));
        let rows = info.partitions.iter();
        let rows = rows.filter(|row| !topic.added.contains(&row.id) && !is_fixed(&row.id));
        let is_recopied = |id| self.state.recopy(&topic.name.upstream, id).is_some();
        let is_timed = |row: &&PartitionInfo| {
            self.start_time.is_some() && row.id < first_count && !is_recopied(row.id)
        };
        let (timed, rows): (Vec<_>, Vec<&PartitionInfo>) = rows.partition(is_timed);
        let is_first_sight = !timed.is_empty() && known.is_none_or(|start| start.found.is_none());
        let offsets = rows.into_iter().map(|row| {
            // Too high if the log has holes. The feed takes the lower of this and what it polls.
            let earliest = row.end().saturating_sub(row.messages_count);
            let offset = match self.initial {
                // It was not there at the first lookup, so all its messages came after the start.
                _ if row.id >= first_count && known.is_some() => 0,
                _ if row.id >= first_count && !is_recopied(row.id) && self.is_new(topic, row) => 0,
                _ if row.id >= first_count || is_recopied(row.id) => earliest,
                InitialOffset::Earliest => earliest,
                InitialOffset::Latest => row.end(),
                InitialOffset::At(offset) => offset.max(earliest),
            };
            (row.id, offset)
        });
        let offsets: Vec<_> = offsets.collect();
        if !offsets.is_empty() || is_first_sight {
            self.fix_starts(topic, &offsets, now);
        }
    }

    /// Whether a partition is younger than the mirror, which then owes it from offset 0. That does
    /// not hold for one that it has copied before, or that a recovery finds at its start.
    fn is_new(&self, topic: &ProvisionedTopic, row: &PartitionInfo) -> bool {
        let since = topic.missing_at.filter(|_| topic.added.is_empty());
        let since = since.max(self.is_recovery.then_some(self.started_at));
        !topic.was_copied_before_rename
            && self.state.fact(&FactKind::Forgotten.of(&topic.name.upstream)).is_none()
            && since.map_or(!topic.added.is_empty(), |since| row.created_at >= since.0)
    }

    /// The leftover in the topic's latest lookup, as long as it decides where some copy starts. A
    /// deleted topic that `include` lists is copied whole.
    pub(super) fn leftover(&self, topic: &ProvisionedTopic) -> Option<Leftover> {
        let info = topic.upstream.as_ref()?;
        let unstarted = info.partitions.iter().find(|row| !topic.added.contains(&row.id))?;
        let leftover = self.state.leftover(&topic.name.upstream)?;
        let applies = leftover.created_at == info.created_at
            && leftover.ends.range(unstarted.id..).next().is_some()
            && (topic.is_discovered || leftover.kind == LeftoverKind::Messages);
        applies.then_some(leftover)
    }

    /// Lets each partition without a feed start after the leftover.
    pub(super) fn start_after(
        &mut self,
        leftover: &Leftover,
        topic: &ProvisionedTopic,
        info: &TopicInfo,
        now: UnixMicros,
    ) {
        let mut offsets = leftover.starts(info);
        offsets.retain(|partition, _| !topic.added.contains(partition));
        if self.start_of(&topic.name).is_some_and(|it| it.is_imported() && it.offsets == offsets) {
            return;
        }
        let start = TopicStart {
            found: Some((info.created_at, 0)),
            ..TopicStart::imported(offsets, now.0)
        };
        self.state.starts.insert(pair(&topic.name), start);
        self.is_unsaved = true;
    }

    /// The next partition whose start has to be found by this time.
    pub(super) fn unresolved<'a>(
        &self,
        topic: &'a ProvisionedTopic,
    ) -> Option<(&'a PartitionInfo, UnixMicros)> {
        let time = micros(self.start_time?);
        let known = self.start_of(&topic.name);
        let is_fixed = |id| known.is_some_and(|start| start.offsets.contains_key(&id));
        let is_open = |id| id < topic.first_count() && !topic.added.contains(&id) && !is_fixed(id);
        Some((topic.upstream.as_ref()?.partitions.iter().find(|row| is_open(row.id))?, time))
    }

    /// The partition and the offset of the next message that is to date a start. Only a start that
    /// skips messages needs that, because it would skip those of a new log too.
    pub(super) fn undated_start(
        &self,
        topic: &ProvisionedTopic,
        now: UnixMicros,
    ) -> Option<(u32, u64)> {
        let skips = self.skips_messages();
        let start = self.start_of(&topic.name).filter(|it| skips && !it.is_imported())?;
        let is_undated = |id| !start.append_times.contains_key(id) && !topic.added.contains(id);
        let (id, offset) =
            start.offsets.iter().find(|(id, offset)| **offset > 0 && is_undated(id))?;
        (now.0 < estimated_append_time(start)).then_some((*id, offset - 1))
    }

    /// Whether a copy begins after the messages that its log has already.
    fn skips_messages(&self) -> bool {
        self.initial == InitialOffset::Latest || self.start_time.is_some()
    }

    /// Records the append time of that message, or `None` if it could not be read.
    pub(super) fn date_start(&mut self, name: &TopicPlan, partition: u32, time: Option<u64>) {
        if let Some(start) = self.state.starts.get_mut(&pair(name)) {
            start.append_times.insert(partition, time.unwrap_or(estimated_append_time(start)));
            self.is_unsaved = true;
        }
    }

    /// Records the first offset to copy of these partitions of the topic's latest lookup.
    pub(super) fn fix_starts(
        &mut self,
        topic: &ProvisionedTopic,
        offsets: &[(u32, u64)],
        now: UnixMicros,
    ) {
        let start = self.start_mut(&topic.name, now);
        start.found = topic.upstream.as_ref().map(|info| (info.created_at, topic.first_count()));
        // The messages below a start must be older than `seen_at`, or they show a purge.
        if offsets.iter().any(|(_, offset)| *offset > 0) {
            start.seen_at = now.0;
        }
        start.offsets.extend(offsets.iter().copied());
        self.is_unsaved = true;
    }

    /// The topic is not copied.
    pub(super) fn forget_start(&mut self, name: &TopicPlan) {
        self.is_outdated |= self.state.starts.remove(&pair(name)).is_some();
    }

    /// Drops all that is saved about a topic.
    pub(super) fn forget_topic(&mut self, name: &TopicPlan) {
        self.forget_start(name);
        self.is_outdated |= self.state.remove_fact(&FactKind::Ledgers.of(&name.upstream));
        self.set_retired(&name.upstream, None);
        self.set_departures(&name.upstream, Departures::default());
        self.state.cancel_recopies(|upstream, _| *upstream == name.upstream);
        let key = pair(name);
        self.is_unsaved |= self.state.stops.extract_if(.., |(it, _), _| *it == key).count() > 0;
    }

    /// Saves the ledgers of a topic whose copy `is_held_up`, and keeps saved ones current. They
    /// stay as they were until the loss in a log that has ended is reported.
    pub(super) fn save_backlogs(&mut self, topic: &ProvisionedTopic, is_held_up: bool) {
        if topic.uncopied.unreported_endings > 0 {
            return;
        }
        let upstream = &topic.name.upstream;
        let is_saved =
            self.state.ledgers(upstream).is_some() || self.state.known_ends(upstream).is_some();
        if is_held_up || is_saved {
            self.is_outdated |= self.state.set_ledgers(upstream, topic.uncopied.to_save());
        }
    }

    /// Records since when a topic is retired, or with `None` that it is not.
    pub(super) fn set_retired(&mut self, upstream: &TopicName, since: Option<UnixMicros>) {
        self.is_outdated |= self.state.set_retired(upstream, since.map(|time| time.0));
    }

    /// An outdated listing in the file proves less, but nothing wrong, so this save can wait.
    pub(super) fn set_seen_topics(&mut self, seen: SeenTopics) {
        self.is_outdated |= self.state.set_seen_topics(seen);
    }

    pub(super) fn set_departures(&mut self, upstream: &TopicName, departures: Departures) {
        self.is_outdated |= self.state.set_departures(upstream, departures);
    }

    fn start_mut(&mut self, name: &TopicPlan, now: UnixMicros) -> &mut TopicStart {
        self.state.starts.entry(pair(name)).or_insert_with(|| {
            self.is_unsaved = true;
            let initial_offset = setting(self.initial, self.start_time);
            TopicStart { seen_at: now.0, found: None, initial_offset, ..TopicStart::default() }
        })
    }

    /// Records the stop of a whole topic, or its end.
    pub(super) fn handle_topic(&mut self, topic: &ProvisionedTopic) {
        let key = (pair(&topic.name), None);
        if topic.step == ProvisionStep::Ended {
            self.stop(key, &topic.condition, None, (0, 0));
        } else if topic.condition.status == Status::Running {
            self.is_unsaved |= self.state.stops.remove(&key).is_some();
        }
    }

    /// Records a feed's stop. A feed that runs has a position on disk and no open stop.
    pub fn handle_feed(&mut self, feed: &FeedReport) {
        let status = feed.condition.status;
        if status != Status::Error && self.state.is_empty() {
            return;
        }
        let key = ((feed.upstream.clone(), feed.downstream.clone()), Some(feed.partition));
        if status == Status::Running || feed.durable_position > 0 {
            self.is_unsaved |= self.state.remove_start(&key.0, feed.partition);
        }
        match status {
            Status::Running => self.is_unsaved |= self.state.stops.remove(&key).is_some(),
            Status::Error => {
                let cause = feed.stop_cause.as_ref().copied();
                self.stop(key, &feed.condition, cause, (feed.epoch, feed.position));
            }
            _ => {}
        }
    }

    /// A stop with a cause is not replaced by one without, which would hide it from the next start.
    fn stop(
        &mut self,
        key: (TopicPair, Option<u32>),
        condition: &Condition,
        cause: Option<StopCause>,
        at: (u64, u64),
    ) {
        let stays = self.state.stops.get(&key).is_some_and(|old| {
            let is_same = (old.reason.as_str(), old.cause) == (condition.reason, cause);
            at <= (old.epoch, old.position) && (is_same || old.cause.is_some() && cause.is_none())
        });
        if !stays {
            let reason = condition.reason.to_owned();
            let detail = condition.detail.clone();
            let since = condition.since;
            let (epoch, position) = at;
            self.state.stops.insert(key, Stop { reason, detail, since, epoch, position, cause });
            self.is_unsaved = true;
        }
    }
}

fn pair(name: &TopicPlan) -> TopicPair {
    (name.upstream.clone(), name.downstream.clone())
}

fn setting(initial: InitialOffset, start_time: Option<Timestamp>) -> String {
    if let Some(time) = start_time {
        return time.to_string();
    }
    match initial {
        InitialOffset::Earliest => "earliest".to_owned(),
        InitialOffset::Latest => "latest".to_owned(),
        InitialOffset::At(offset) => offset.to_string(),
    }
}
