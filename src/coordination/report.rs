//! Builds the status report of a group: its members, and what each of them owns.

use std::collections::BTreeMap;

use super::retirement::TopicMarks;
use super::store::LeaseId;
use super::{Hold, Member, Unit, View};
use crate::status::group::{GroupStatus, MemberStatus, Owned};

pub(crate) fn report(group: &str, member: &Member, view: &View) -> GroupStatus {
    let marks = TopicMarks::of(view);
    let mut unowned = Vec::new();
    for source in member.sources() {
        let free = member.units(view, source).filter(|(_, owner)| owner.is_none());
        free.filter(|(unit, _)| !marks.has_ended(unit))
            .for_each(|(unit, _)| add(&mut unowned, unit));
    }
    let held =
        view.headers.keys().filter(|key| view.header(key).is_some_and(|it| it.hold != Hold::None));
    GroupStatus {
        name: group.to_owned(),
        member: member.profile().name.clone(),
        has_lease: member.id().is_some(),
        problem: member.problem().map(str::to_owned),
        members: members_of(view, member.id()),
        unowned,
        paused: held.map(ToString::to_string).collect(),
        reports: BTreeMap::new(),
    }
}

pub(crate) fn members_of(view: &View, me: Option<LeaseId>) -> Vec<MemberStatus> {
    let mut owned: BTreeMap<LeaseId, Vec<Owned>> = BTreeMap::new();
    let marks = TopicMarks::of(view);
    for (unit, slot) in view.units().filter(|(unit, _)| !marks.has_ended(unit)) {
        if let Some((_, id)) = slot.owner {
            add(owned.entry(id).or_default(), unit);
        }
    }
    let members = view.members.iter().map(|(id, info)| {
        let differs = |(source, digest): &(&str, &str)| {
            view.oldest_offer(source).is_some_and(|(_, oldest)| oldest.digest != *digest)
        };
        let offers = info.sources.iter().map(|(source, offer)| (&**source, &*offer.digest));
        let owns = owned.remove(id).unwrap_or_default();
        MemberStatus {
            id: id.to_string(),
            name: info.profile.name.clone(),
            home: info.profile.home.clone(),
            admin: info.profile.admin.clone(),
            version: info.profile.version.clone(),
            is_self: me == Some(*id),
            is_leaving: info.is_leaving,
            disagrees: offers.filter(differs).map(|(source, _)| source.to_owned()).collect(),
            units: owns.iter().map(Owned::units).sum(),
            owns,
            sends_reports: info.profile.sends_reports,
        }
    });
    members.collect()
}

/// The units arrive in order.
fn add(list: &mut Vec<Owned>, unit: &Unit) {
    let topic = unit.topic.as_ref().map(|(upstream, _)| upstream.to_string());
    match list.last_mut().filter(|it| *it.source == *unit.source && it.topic == topic) {
        Some(last) => last.partitions.extend(unit.partition),
        None => {
            let source = unit.source.to_string();
            let partitions = unit.partition.into_iter().collect();
            list.push(Owned { source, topic, partitions });
        }
    }
}
