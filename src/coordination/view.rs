//! A copy of the group's keys as of one revision, kept current by the watch.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::store::{Entry, LeaseId, Revision, Update};
use super::values::{Header, MemberInfo, OfferInfo};
use super::{Eligibility, Key, Unit};
use crate::batch::{SourceKey, TopicName};

#[derive(Debug, Default)]
pub(crate) struct View {
    /// 0 until the keys have been read.
    pub revision: Revision,
    /// Grows with every change other than a report, or a new value of a record.
    pub version: u64,
    pub members: BTreeMap<LeaseId, MemberInfo>,
    pub reports: BTreeMap<LeaseId, (Revision, Bytes)>,
    /// An error says why the value cannot be read.
    pub headers: BTreeMap<SourceKey, (Revision, Result<Header, String>)>,
    /// The holder of each lock.
    pub locks: BTreeMap<SourceKey, String>,
    member_revisions: BTreeMap<LeaseId, Revision>,
    units: BTreeMap<Unit, UnitKeys>,
}

/// The two keys of a unit.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UnitKeys {
    pub record: Option<(Revision, Bytes)>,
    pub owner: Option<(Revision, LeaseId)>,
}

impl View {
    /// Returns the units whose owner may have changed.
    pub fn apply(&mut self, update: Update) -> Vec<Unit> {
        let mut changed = Vec::new();
        if update.is_complete {
            let old =
                std::mem::replace(self, View { version: self.version + 1, ..View::default() });
            changed.extend(old.units.into_iter().filter(|it| it.1.owner.is_some()).map(|it| it.0));
        }
        self.revision = update.revision;
        for entry in update.entries {
            if let Key::Owner(unit) = &entry.key {
                changed.push(unit.clone());
            }
            self.set(entry);
        }
        changed
    }

    fn set(&mut self, Entry { key, revision, value }: Entry) {
        let text = |value: Bytes| String::from_utf8_lossy(&value).into_owned();
        match key {
            // A member whose value cannot be read offers no source.
            Key::Member(id) => {
                let info = value.map(|it| serde_json::from_slice(&it).unwrap_or_default());
                replace(&mut self.member_revisions, id, info.as_ref().map(|_| revision));
                replace(&mut self.members, id, info);
            }
            Key::Report(id) => {
                return replace(&mut self.reports, id, value.map(|value| (revision, value)));
            }
            Key::Source(source) => {
                let read = |it: Bytes| serde_json::from_slice(&it).map_err(|it| it.to_string());
                replace(&mut self.headers, source, value.map(|it| (revision, read(it))));
            }
            Key::Lock(source) => replace(&mut self.locks, source, value.map(text)),
            Key::State(unit) => {
                let record = value.map(|value| (revision, value));
                let slot = self.units.get_mut(&unit).filter(|slot| slot.record.is_some());
                if let Some(slot) = slot.filter(|_| record.is_some()) {
                    slot.record = record;
                    return;
                }
                self.edit(unit, |slot| slot.record = record);
            }
            Key::Owner(unit) => {
                let id = |value| LeaseId::parse(&text(value)).unwrap_or(LeaseId(0));
                self.edit(unit, |slot| slot.owner = value.map(|value| (revision, id(value))));
            }
        }
        self.version += 1;
    }

    fn edit(&mut self, unit: Unit, change: impl FnOnce(&mut UnitKeys)) {
        let slot = self.units.entry(unit.clone()).or_default();
        change(slot);
        if *slot == UnitKeys::default() {
            self.units.remove(&unit);
        }
    }

    pub fn slot(&self, unit: &Unit) -> Option<&UnitKeys> {
        self.units.get(unit)
    }

    /// The revision of a unit's record.
    pub fn record_revision(&self, unit: &Unit) -> Revision {
        self.slot(unit).and_then(|slot| slot.record.as_ref()).map_or(0, |(revision, _)| *revision)
    }

    pub fn units(&self) -> impl Iterator<Item = (&Unit, &UnitKeys)> {
        self.units.iter()
    }

    pub fn units_of(&self, source: &SourceKey) -> impl Iterator<Item = (&Unit, &UnitKeys)> {
        let units = self.units.range(Unit::of_source(source)..);
        units.take_while(move |(unit, _)| unit.source == *source)
    }

    /// The units of a source that have this upstream topic.
    pub fn units_copied_from<'a>(
        &'a self,
        source: &'a SourceKey,
        upstream: TopicName,
    ) -> impl Iterator<Item = (&'a Unit, &'a UnitKeys)> {
        let first = Unit::of_topic(source, (upstream.clone(), TopicName::new("", "")), None);
        self.units.range(first..).take_while(move |(unit, _)| {
            unit.source == *source && unit.topic.as_ref().is_some_and(|it| it.0 == upstream)
        })
    }

    /// The encoded records of a source.
    pub fn records_of(&self, source: &SourceKey) -> impl Iterator<Item = (&Unit, &[u8])> {
        self.units_of(source).filter_map(|(unit, slot)| Some((unit, &*slot.record.as_ref()?.1)))
    }

    pub fn header(&self, source: &str) -> Option<&Header> {
        self.headers.get(source)?.1.as_ref().ok()
    }

    /// Holds until the source's header changes.
    pub fn header_condition(&self, source: &SourceKey) -> (Key, Revision) {
        (Key::Source(source.clone()), self.headers.get(source).map_or(0, |it| it.0))
    }

    /// Holds until the member's key changes.
    pub fn member_condition(&self, id: LeaseId) -> (Key, Revision) {
        (Key::Member(id), self.member_revisions.get(&id).copied().unwrap_or(0))
    }

    /// The member whose configuration of the source applies: the one that has offered it longest.
    pub fn oldest_offer(&self, source: &str) -> Option<(&MemberInfo, &OfferInfo)> {
        let staying = self.members.values().filter(|member| !member.is_leaving);
        let offers = staying.filter_map(|member| Some((member, member.sources.get(source)?)));
        offers.min_by_key(|(_, offer)| offer.since)
    }

    /// Whether this member runs the source, and no member runs it with another digest.
    pub fn may_claim(&self, id: LeaseId, source: &str, digest: &str) -> bool {
        let mut running = self.members.iter().filter_map(|(id, member)| {
            Some((*id, member.sources.get(source).filter(|offer| offer.is_running)?))
        });
        running.clone().any(|(other, _)| other == id)
            && running.all(|(_, offer)| offer.digest == digest)
    }

    /// The members that offer the source with this digest and stay, each with its eligibility.
    pub fn candidates(&self, source: &str, digest: &str) -> Vec<(LeaseId, Eligibility)> {
        let staying = self.members.iter().filter(|(_, member)| !member.is_leaving);
        let offers = staying.filter_map(|(id, member)| Some((*id, member.sources.get(source)?)));
        offers.filter(|(_, it)| it.digest == digest).map(|(id, it)| (id, it.eligibility)).collect()
    }

    /// The members that offer the source with this digest, leaving ones included.
    pub fn agreeing(&self, source: &str, digest: &str) -> Vec<LeaseId> {
        let agrees = |it: &MemberInfo| it.sources.get(source).is_some_and(|it| it.digest == digest);
        self.members.iter().filter(|(_, member)| agrees(member)).map(|(id, _)| *id).collect()
    }
}

fn replace<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
