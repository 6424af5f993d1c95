//! The process around a [`Member`]: it offers its sources, runs units, saves and drains them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;

use super::state::{self, Config, Position, Upstream};
use crate::batch::SourceKey;
use crate::coordination::store::Request;
use crate::coordination::{
    EligibilityEvidence, Hold, LocalState, Member, Offer, Output, Profile, Record, SaveId, Unit,
    View,
};
use crate::time::Millis;

/// A `state_dir`.
#[derive(Clone, Default)]
pub struct Disk {
    /// From before the group.
    pub own: BTreeMap<Unit, Position>,
    pub markers: BTreeSet<SourceKey>,
}

/// How a host behaves. Times are in milliseconds.
#[derive(Clone, Copy)]
pub struct Habits {
    pub lease: u64,
    /// The time between two saves of a busy source.
    pub save_interval: u64,
    /// The longest time that a unit takes to drain.
    pub drain: u64,
    /// Saves have all the entries of a shard and not only progress, drains can time out, and
    /// turns can be late.
    pub is_erratic: bool,
}

/// How the sources fare on a host.
#[derive(Clone, Copy)]
pub struct Condition {
    /// The result of the probe.
    pub can_log_in: Option<bool>,
    pub fails: fn(&Unit) -> bool,
    pub is_live: bool,
}

impl Condition {
    pub const SOUND: Condition =
        Condition { can_log_in: Some(true), fails: |_| false, is_live: true };
}

/// What the world has to do or to check.
pub enum Act {
    Request(Request),
    Started(Unit, Position),
    Confirmed(Vec<(Unit, Position)>),
}

pub struct Host {
    pub member: Member,
    pub config: Config,
    pub disk: Disk,
    pub send_until: Millis,
    /// Without one, the member gets no evidence.
    pub condition: Option<Condition>,
    pub sources: BTreeMap<SourceKey, Source>,
    pub feeds: BTreeMap<Unit, Position>,
    pub saves: BTreeMap<SaveId, Vec<(Unit, Position)>>,
    habits: Habits,
    rng: Rng,
    offered: Config,
    wanted_holds: BTreeMap<SourceKey, Hold>,
    /// The entries of partitions that have stopped, which stay in the shard's file.
    former: BTreeMap<Unit, Position>,
    unsaved: BTreeSet<Unit>,
    /// When each unit that stops has drained. [`Millis::NEVER`] during its last save.
    drains: BTreeMap<Unit, Millis>,
    last_save: SaveId,
    save_at: Millis,
}

/// A source that has started.
pub struct Source {
    pub variant: usize,
    pub hold: Hold,
    /// The number of partitions of each topic that it has registered.
    found: u32,
    is_stopping: bool,
}

impl Host {
    pub fn new(home: String, config: Config, disk: Disk, habits: Habits, rng: Rng) -> Host {
        let profile = Profile { name: home.clone(), home, ..Profile::default() };
        Host {
            member: Member::new(profile, Duration::from_millis(habits.lease)),
            config,
            disk,
            send_until: Millis(0),
            condition: None,
            sources: BTreeMap::new(),
            feeds: BTreeMap::new(),
            saves: BTreeMap::new(),
            habits,
            rng,
            offered: Config::new(),
            wanted_holds: BTreeMap::new(),
            former: BTreeMap::new(),
            unsaved: BTreeSet::new(),
            drains: BTreeMap::new(),
            last_save: 0,
            save_at: Millis(0),
        }
    }

    pub fn want_hold(&mut self, source: &SourceKey, hold: Hold) {
        self.member.want_hold(source, Some(hold.clone()));
        self.wanted_holds.insert(source.clone(), hold);
    }

    pub fn is_draining(&self) -> bool {
        !self.drains.is_empty()
    }

    /// Does all that is due. Returns the time of the next turn.
    pub fn turn(&mut self, now: Millis, view: &View, upstream: &Upstream) -> (Vec<Act>, Millis) {
        let mut acts = Vec::new();
        if now >= self.save_at {
            self.save_at = now + Duration::from_millis(self.habits.save_interval);
            self.make_progress(now, upstream);
        }
        self.reload(view, upstream);
        if let Some(Condition { can_log_in, fails, is_live }) = self.condition {
            for source in self.offered.keys() {
                let units = self.feeds.keys().filter(|unit| unit.source == *source && fails(unit));
                let seen = EligibilityEvidence {
                    can_log_in,
                    failing: units.cloned().collect(),
                    ..EligibilityEvidence::default()
                };
                self.member.handle_evidence(now, view, source, seen);
            }
            self.member.handle_liveness(now, view, is_live);
        }
        loop {
            self.register(view, upstream);
            self.save_and_stop(now, upstream);
            let (outputs, next) = self.member.poll(now, view);
            if !self.reload(view, upstream) && outputs.is_empty() {
                return (
                    acts,
                    self.drains.values().copied().fold(next.min(self.save_at), Ord::min),
                );
            }
            acts.extend(outputs.into_iter().filter_map(|output| self.carry_out(now, output)));
        }
    }

    /// Returns whether it has offered a source.
    fn reload(&mut self, view: &View, upstream: &Upstream) -> bool {
        let Host { member, config, offered, disk, .. } = self;
        offered.retain(|source, variant| {
            if config.get(source) != Some(&*variant) {
                member.withdraw(source);
            }
            member.has(source)
        });
        let before = offered.len();
        for (source, variant) in config.iter() {
            if member.has(source) {
                continue;
            }
            let own = disk.own.iter().filter(|(unit, _)| unit.source == *source);
            let own = own.map(|(unit, position)| (unit.clone(), position.record(unit)));
            let local = match disk.markers.contains(source) {
                true => LocalState::Cache,
                false => LocalState::Own(own.collect(), Hold::None),
            };
            let topics = upstream.selector(source, *variant);
            member.offer(Offer::new(source.clone(), format!("{variant:016x}"), topics, local));
            offered.insert(source.clone(), *variant);
        }
        self.wanted_holds.retain(|source, hold| {
            let is_written = view.header(source).is_some_and(|header| header.hold == *hold);
            if is_written {
                member.want_hold(source, None);
            }
            !is_written
        });
        offered.len() > before
    }

    fn register(&mut self, view: &View, upstream: &Upstream) {
        for (key, source) in self.sources.iter_mut().filter(|(_, source)| !source.is_stopping) {
            if std::mem::replace(&mut source.found, upstream.partitions) == upstream.partitions {
                continue;
            }
            for unit in upstream.units(key, source.variant) {
                if unit.topic.is_some() {
                    self.member.register(view, unit, &Record::default());
                }
            }
        }
    }

    fn make_progress(&mut self, now: Millis, upstream: &Upstream) {
        if !upstream.is_busy || now >= self.send_until {
            return;
        }
        for (unit, position) in self.feeds.iter_mut().filter(|(_, position)| !position.is_clean) {
            let is_needed = unit.topic.is_none() || self.habits.is_erratic && self.rng.u8(..8) == 0;
            *position = match is_needed {
                true => position.changed(false),
                false => Position { sequence: position.sequence + 1, ..*position },
            };
            self.unsaved.insert(unit.clone());
        }
    }

    fn save_and_stop(&mut self, now: Millis, upstream: &Upstream) {
        let mut abandoned: Vec<Unit> = Vec::new();
        for (unit, at) in self.drains.iter_mut().filter(|(_, at)| **at <= now) {
            *at = Millis::NEVER;
            self.feeds.entry(unit.clone()).and_modify(|it| *it = it.changed(true));
            self.unsaved.insert(unit.clone());
            abandoned
                .extend((self.habits.is_erratic && self.rng.u8(..8) == 0).then(|| unit.clone()));
        }
        let mut files: BTreeMap<SourceKey, Vec<(Unit, Position)>> = BTreeMap::new();
        for unit in std::mem::take(&mut self.unsaved) {
            let entry = self.feeds.get(&unit).map(|position| (unit.clone(), *position));
            files.entry(unit.source).or_default().extend(entry);
        }
        for (source, mut entries) in files {
            if self.habits.is_erratic {
                entries = self.feeds.iter().map(|(unit, at)| (unit.clone(), *at)).collect();
                entries.retain(|(unit, _)| unit.source == source);
            }
            let former = self.former.iter().filter(|(unit, _)| unit.source == source);
            let former = former.map(|(unit, position)| (unit.clone(), *position));
            let all: Vec<_> = entries.iter().cloned().chain(former).collect();
            self.last_save += 1;
            self.member.save(self.last_save, state::file(&source, &all, upstream.checkpoint_bytes));
            self.saves.insert(self.last_save, entries);
        }
        abandoned.iter().for_each(|unit| self.end_feed(unit));
        let Host { sources, feeds, former, member, .. } = self;
        sources.retain(|key, source| {
            let has_stopped = source.is_stopping && feeds.keys().all(|unit| unit.source != *key);
            if has_stopped {
                former.retain(|unit, _| unit.source != *key);
                member.handle_source_stopped(key);
            }
            !has_stopped
        });
    }

    fn end_feed(&mut self, unit: &Unit) {
        self.drains.remove(unit);
        let position = self.feeds.remove(unit).expect("a unit that runs");
        if unit.topic.is_some() && self.habits.is_erratic {
            self.former.insert(unit.clone(), position);
        }
        if !self.sources[&unit.source].is_stopping {
            self.member.handle_unit_stopped(unit);
        }
    }

    fn carry_out(&mut self, now: Millis, output: Output) -> Option<Act> {
        let drained_at = Millis(now.0 + self.rng.u64(self.habits.drain / 2..=self.habits.drain));
        match output {
            Output::Request(request) => return Some(Act::Request(request)),
            Output::SendUntil(until) => self.send_until = until,
            Output::StartSource { source: key, hold, .. } => {
                let source =
                    Source { variant: self.offered[&key], hold, found: 0, is_stopping: false };
                assert!(self.sources.insert(key.clone(), source).is_none(), "{key} starts twice");
                self.disk.markers.insert(key);
            }
            Output::Hold(key, hold) => self.sources.get_mut(&key).expect("a source").hold = hold,
            Output::StopSource { source: key, has_lease } => {
                self.sources.get_mut(&key).expect("a source").is_stopping = true;
                for unit in self.feeds.keys().filter(|unit| unit.source == key) {
                    let at = if has_lease { drained_at } else { now };
                    self.drains.entry(unit.clone()).or_insert(at);
                }
            }
            Output::StartUnit(unit, record) => {
                assert!(!self.sources[&unit.source].is_stopping, "{unit} starts in a stop");
                let stored = Position::of(&record.expect("a readable record"));
                let mut position = stored;
                if stored.is_clean || stored.sequence == 0 {
                    position = stored.changed(false);
                    self.unsaved.insert(unit.clone());
                }
                self.former.remove(&unit);
                assert!(self.feeds.insert(unit.clone(), position).is_none(), "{unit} starts twice");
                return Some(Act::Started(unit, stored));
            }
            Output::StopUnit(unit) => {
                assert!(self.feeds.contains_key(&unit), "{unit} stops and does not run");
                self.drains.entry(unit).or_insert(drained_at);
            }
            Output::Saved(id, result) => {
                let entries = self.saves.remove(&id).expect("one answer to each save");
                for (unit, position) in entries.iter().filter(|(_, position)| position.is_clean) {
                    if self.feeds.get(unit) == Some(position) {
                        self.end_feed(unit);
                    }
                }
                return result.is_ok().then_some(Act::Confirmed(entries));
            }
        }
        None
    }
}
