//! The units that are assigned to this member, and the transactions that write their state to etcd.
//!
//! A save waits for etcd only if a new owner would need its content. That is true of every
//! checkpoint of a routed source, and of every change to a mirror's entry except its progress,
//! which a resume can read from the destination's log. Progress is written when nothing more urgent
//! waits, and when the unit is released.
//!
//! A write is conditional on the owner's key, so a former owner cannot commit. It is also
//! conditional on the record's revision, so a request that timed out cannot overtake a later one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::member::SaveId;
use super::record::{Record, of_entry};
use super::store::{MAX_BYTES, MAX_OPERATIONS, Revision, Txn, Write};
use super::{Key, Unit, View};
use crate::sabotage::Sabotage;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::control::Stop;
use crate::statefile::{FeedState, StateFile};

#[derive(Debug, Default)]
pub(super) struct Assignments {
    units: BTreeMap<Unit, Assignment>,
    /// The units to write or release with the next transactions.
    urgent: BTreeSet<Unit>,
    /// The units with unwritten progress, the oldest first.
    progressed: VecDeque<Unit>,
    /// The units of the transaction in flight, and whether it releases each.
    in_flight: Vec<(Unit, bool)>,
    /// The saves that wait, each with the units that it waits for.
    saves: Vec<(SaveId, BTreeSet<Unit>)>,
}

#[derive(Debug)]
struct Assignment {
    /// The revision of the owner's key.
    claimed_at: Revision,
    /// The revision of the latest write that is known to have succeeded.
    written_at: Revision,
    stage: AssignmentStage,
    /// `None` unless it has run here.
    record: Option<Record>,
    is_unwritten: bool,
    /// It is in `progressed`.
    is_queued: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AssignmentStage {
    Running,
    Stopping,
    /// It waits for its release.
    Stopped,
    /// The view does not show the release yet.
    Released,
}

impl Assignments {
    pub fn stage(&self, unit: &Unit) -> Option<AssignmentStage> {
        self.units.get(unit).map(|it| it.stage)
    }

    pub fn claimed_at(&self, unit: &Unit) -> Option<Revision> {
        self.units.get(unit).map(|it| it.claimed_at)
    }

    pub fn is_empty(&self) -> bool {
        self.units.is_empty()
    }

    pub fn any_runs(&self) -> bool {
        self.units
            .values()
            .any(|it| matches!(it.stage, AssignmentStage::Running | AssignmentStage::Stopping))
    }

    pub fn of<'a>(&'a self, source: &'a str) -> impl Iterator<Item = &'a Unit> {
        let units = self.units.range(Unit::of_source(&source.into())..).map(|(unit, _)| unit);
        units.take_while(move |unit| *unit.source == *source)
    }

    pub fn add(&mut self, unit: Unit, claimed_at: Revision, record: Option<Record>) {
        assert!(!self.units.contains_key(&unit), "{unit} is assigned to this member twice");
        let assignment = Assignment {
            claimed_at,
            written_at: 0,
            stage: AssignmentStage::Running,
            record,
            is_unwritten: false,
            is_queued: false,
        };
        self.units.insert(unit, assignment);
    }

    /// Returns the saves that were waiting for the unit.
    pub fn remove(&mut self, unit: &Unit) -> impl Iterator<Item = SaveId> {
        let stage = self.units.remove(unit).map(|assignment| assignment.stage);
        let is_running =
            matches!(stage, Some(AssignmentStage::Running | AssignmentStage::Stopping));
        assert!(!is_running, "{unit} is forgotten while it still runs on this member");
        self.urgent.remove(unit);
        self.in_flight.retain(|(other, _)| other != unit);
        self.saves.extract_if(.., move |(_, awaited)| awaited.contains(unit)).map(|(id, _)| id)
    }

    /// Returns whether the unit was running.
    pub fn stop(&mut self, unit: &Unit) -> bool {
        let running = self.units.get_mut(unit).filter(|it| it.stage == AssignmentStage::Running);
        running.map(|it| it.stage = AssignmentStage::Stopping).is_some()
    }

    pub fn handle_stopped(&mut self, unit: &Unit) {
        if let Some(assignment) =
            self.units.get_mut(unit).filter(|it| it.stage != AssignmentStage::Released)
        {
            assignment.stage = AssignmentStage::Stopped;
            self.urgent.insert(unit.clone());
        }
    }

    /// Takes a shard's state file. It also has old entries of partitions that ran there earlier.
    /// See [`super::Offer::is_exact`].
    pub fn handle_save(
        &mut self,
        id: SaveId,
        mut file: StateFile,
        is_exact: bool,
    ) -> Result<(), String> {
        let source = file.source.clone();
        let saved_at = file.saved_at;
        let mut awaited = BTreeSet::new();
        let acks = SavedAcks::of_entries(&file.opaque_entries);
        for entry in std::mem::take(&mut file.feeds) {
            let unit = of_entry(&source, &entry);
            // The entry includes what an earlier save still waits for.
            if self.saves.iter().any(|(_, earlier)| earlier.contains(&unit)) {
                awaited.insert(unit.clone());
            }
            let Some(record) = self.record(&unit) else { continue };
            let old = record.entry();
            if old.is_some_and(|old| old.version() >= entry.version()) {
                continue;
            }
            let is_urgent = !is_exact || old.is_none_or(|old| !is_progress(old, &entry));
            record.set_entry(&source, entry, acks.as_ref(), saved_at);
            awaited.extend(is_urgent.then(|| unit.clone()));
            self.mark(unit, is_urgent);
        }
        // The acks are in the records of their partitions now.
        file.opaque_entries.retain(|entry| !entry.checkpoint.is_mirror_acks());
        if !file.captures.is_empty() || !file.opaque_entries.is_empty() {
            let unit = Unit::of_source(&source);
            let new = Record { file: Some(file), ..Record::default() };
            let size = new.encode().len();
            if size > MAX_BYTES {
                return Err(format!(
                    "the checkpoint has {size} bytes, expected at most {MAX_BYTES}"
                ));
            }
            *self.record(&unit).ok_or("this member does not own the source")? = new;
            awaited.insert(unit.clone());
            self.mark(unit, true);
        }
        self.saves.push((id, awaited));
        Ok(())
    }

    pub fn set_stop(&mut self, unit: &Unit, stop: Option<&Stop>) {
        let (Some(record), Some(topic)) = (self.record(unit), &unit.topic) else { return };
        if record.control.stops.values().next() != stop {
            let key = (topic.clone(), unit.partition);
            record.control.stops = stop.map(|stop| (key, stop.clone())).into_iter().collect();
            self.mark(unit.clone(), true);
        }
    }

    fn record(&mut self, unit: &Unit) -> Option<&mut Record> {
        let is_live = |it: &&mut Assignment| {
            matches!(it.stage, AssignmentStage::Running | AssignmentStage::Stopping)
        };
        self.units.get_mut(unit).filter(is_live)?.record.as_mut()
    }

    fn mark(&mut self, unit: Unit, is_urgent: bool) {
        let Some(assignment) = self.units.get_mut(&unit) else { return };
        assignment.is_unwritten = true;
        if is_urgent {
            self.urgent.insert(unit);
        } else if !std::mem::replace(&mut assignment.is_queued, true) {
            self.progressed.push_back(unit);
        }
    }

    /// The next transaction with urgent writes, or `with_progress` alone.
    pub fn poll_txn(&mut self, view: &View, with_progress: bool) -> Option<Txn> {
        let mut txn = Txn::default();
        let mut size = 0;
        while self.in_flight.len() < MAX_OPERATIONS / 2 {
            let next =
                if with_progress { self.progressed.pop_front() } else { self.urgent.pop_first() };
            let Some(unit) = next else { break };
            let Some(assignment) = self.units.get_mut(&unit) else { continue };
            assignment.is_queued &= !with_progress;
            let is_covered =
                with_progress && (!assignment.is_unwritten || self.urgent.contains(&unit));
            if is_covered || assignment.stage == AssignmentStage::Released {
                continue;
            }
            let value =
                assignment.record.as_ref().filter(|_| assignment.is_unwritten).map(Record::encode);
            size += value.as_ref().map_or(0, |value| value.len());
            if size > MAX_BYTES && !txn.writes.is_empty() {
                self.urgent.insert(unit);
                break;
            }
            assignment.is_unwritten = false;
            let revision = assignment.written_at.max(view.record_revision(&unit));
            if !Sabotage::WriteWithoutOwner.is_on() {
                txn.conditions.push((Key::Owner(unit.clone()), assignment.claimed_at));
            }
            if !Sabotage::WriteWithoutRevision.is_on() {
                txn.conditions.push((Key::State(unit.clone()), revision));
            }
            txn.writes.extend(value.map(|value| Write::Put(Key::State(unit.clone()), value, None)));
            let is_release = assignment.stage == AssignmentStage::Stopped;
            txn.writes.extend(is_release.then(|| Write::Delete(Key::Owner(unit.clone()))));
            self.in_flight.push((unit, is_release));
        }
        (!self.in_flight.is_empty()).then_some(txn)
    }

    /// The latest transaction has ended, at this revision if it is known to have succeeded.
    pub fn handle_committed(&mut self, revision: Option<Revision>) {
        for (unit, is_release) in std::mem::take(&mut self.in_flight) {
            let Some(assignment) = self.units.get_mut(&unit) else { continue };
            let Some(revision) = revision else {
                // Only the view can tell the revision of a record that was deleted or restored.
                assignment.written_at = 0;
                self.mark(unit, true);
                continue;
            };
            assignment.written_at = revision;
            if is_release {
                let has_stopped = matches!(
                    assignment.stage,
                    AssignmentStage::Stopped | AssignmentStage::Released
                );
                assert!(has_stopped, "{unit} was released although it had not stopped");
                assignment.stage = AssignmentStage::Released;
            }
            if !self.urgent.contains(&unit) {
                self.saves.iter_mut().for_each(|(_, awaited)| _ = awaited.remove(&unit));
            }
        }
    }

    /// The saves that etcd has all that is needed of.
    pub fn take_saved(&mut self) -> impl Iterator<Item = SaveId> {
        self.saves.extract_if(.., |(_, awaited)| awaited.is_empty()).map(|(id, _)| id)
    }

    /// Forgets every unit. Returns the saves that were waiting.
    pub fn clear(&mut self) -> impl Iterator<Item = SaveId> + use<> {
        std::mem::take(self).saves.into_iter().map(|(id, _)| id)
    }
}

/// Whether `new` differs from `old` only in what resume finds at the destination, and in counters.
fn is_progress(old: &FeedState, new: &FeedState) -> bool {
    let FeedState { sequence, position, last, counters, .. } = *new;
    FeedState { sequence, position, last, counters, ..old.clone() } == *new
}
