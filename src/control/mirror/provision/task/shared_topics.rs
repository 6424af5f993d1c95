//! Keeps a member's provisioner and the group's records in etcd in agreement about each topic.
//!
//! The two are compared at every listing of upstream, so a write that has failed is repeated.

use super::MirrorTask;
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::Control;
use crate::control::group::GroupTask;
use crate::control::mirror::feeds::MirrorFeeds;
use crate::control::mirror::provision::topic::ProvisionedTopic;
use crate::control::mirror::provision::{Provisioner, copies_of};
use crate::coordination::retirement::{self, SharedTopic};
use crate::coordination::{View, record};
use crate::statefile::control::{FactKind, TopicPair};
use crate::time::Now;

fn pair(name: &TopicPlan) -> TopicPair {
    (name.upstream.clone(), name.downstream.clone())
}

impl MirrorTask {
    fn group<'a>(&self, control: &'a Control) -> Option<&'a GroupTask> {
        control.group.as_ref().filter(|_| self.shared.is_some())
    }

    fn shared_topic<'a>(&'a self, view: &'a View, name: &TopicPlan) -> SharedTopic<'a> {
        SharedTopic { view, source: &self.plan.key, topic: pair(name) }
    }

    /// Gives the group the starts that the provisioner has fixed, in partitions that still exist.
    pub(super) fn share_starts(&self, control: &Control, machine: &mut Provisioner) {
        let (Some(group), Some(sharing)) = (&control.group, machine.sharing()) else { return };
        for name in std::mem::take(&mut sharing.fixed) {
            let topic = machine.topics.get(&name).filter(|_| !machine.deleted.contains(&name));
            let Some((topic, start)) = topic.zip(machine.rounds.records.start_of(&name)) else {
                continue;
            };
            let count = topic.upstream.as_ref().map_or(u32::MAX, |info| info.partitions_count);
            group.register(&self.plan.key, &pair(&name), start, count);
        }
        let key = FactKind::FirstListing.of_source();
        let first_listing = machine.records().state().fact(&key).into_iter();
        group.register_records(first_listing.map(|it| record::of_fact(&self.plan.key, &key, it)));
    }

    /// The number of retired feeds that the group still counts as units.
    pub(super) fn retired_unit_count(
        &self,
        control: &Control,
        machine: &Provisioner,
        feeds: &MirrorFeeds,
    ) -> usize {
        let Some(group) = self.group(control) else { return 0 };
        let view = group.view();
        let names = feeds.retired_topics().map(|topic| machine.name(topic));
        names.filter(|name| !self.shared_topic(&view, name).is_retired()).count()
    }

    /// Tells the provisioner in which uncopied logs of a topic some member has begun to copy.
    pub(super) fn read_shared_positions(
        &self,
        control: &Control,
        machine: &mut Provisioner,
        name: &TopicPlan,
    ) {
        let has_account = machine.topics.get(name).is_some_and(|it| needs_positions(machine, it));
        let Some(group) = self.group(control).filter(|_| has_account) else { return };
        let entries = self.shared_topic(&group.view(), name).entries();
        entries.iter().for_each(|entry| machine.handle_shared_entry(name, entry));
    }

    /// Prepares the provisioner for the result of a listing.
    pub(super) fn read_shared_topics(&self, control: &Control, machine: &mut Provisioner) {
        let Some(group) = self.group(control) else { return };
        let uncopied = machine.topics.values().filter(|topic| needs_positions(machine, topic));
        for name in uncopied.map(|topic| topic.name.clone()).collect::<Vec<_>>() {
            self.read_shared_positions(control, machine, &name);
        }
        let Some(sharing) = machine.sharing() else { return };
        let mut discarding = std::mem::take(&mut sharing.discarding);
        let view = group.view();
        discarding.retain(|name| {
            let shared = self.shared_topic(&view, name);
            shared.is_discarded() || is_obsolete(machine, name, &shared)
        });
        if let Some(sharing) = machine.sharing() {
            sharing.discarding = discarding;
        }
    }

    /// Writes to etcd what a listing has changed.
    pub(super) fn write_shared_topics(&self, control: &Control, machine: &mut Provisioner) {
        let Some(group) = self.group(control) else { return };
        let view = group.view();
        for topic in machine.topics.values_mut() {
            topic.is_retired_in_etcd = self.shared_topic(&view, &topic.name).is_retired();
        }
        let is_current = machine.discovery.as_ref().is_some_and(|it| it.failure().is_none());
        for name in machine.topics.keys().filter(|_| is_current) {
            if let Some(edit) = due_edit(machine, name, &self.shared_topic(&view, name)) {
                group.edit(edit);
            }
        }
        self.share_departures(group, machine);
        self.review_partitions(group, machine);
    }

    /// Shares the latest listing, and what it proves. Members may reach different servers, so each
    /// writes its own server run only once, or they would take turns for ever.
    fn share_departures(&self, group: &GroupTask, machine: &mut Provisioner) {
        let Some(sharing) = &mut machine.rounds.sharing else { return };
        let state = machine.rounds.records.state();
        let has_new_listing = std::mem::take(&mut sharing.has_new_listing);
        let Some(seen) = state.seen_topics().filter(|_| has_new_listing) else { return };
        let is_new_run =
            sharing.shared_server_run.replace(seen.server_run) != Some(seen.server_run);
        let view = group.view();
        let mut edits =
            Vec::from_iter(retirement::share_seen_topics(&view, &self.plan.key, seen, is_new_run));
        for name in machine.topics.keys().filter(|name| !machine.deleted.is_forgotten(name)) {
            let listed = machine.listed(name).map(|it| it.created_at);
            let own = state.departures(&name.upstream);
            edits.extend(self.shared_topic(&view, name).share_departures(&own, listed));
        }
        edits.into_iter().for_each(|edit| group.edit(edit));
    }

    /// Drops what was found of forgotten topics, and resolves the claims of partitions that
    /// upstream has removed, which no round will find.
    fn review_partitions(&self, group: &GroupTask, machine: &mut Provisioner) {
        let Some((partitions, _)) = &self.shared else { return };
        let mut partitions = partitions.borrow_mut();
        for name in machine.sharing().iter_mut().flat_map(|it| it.dropped.drain(..)) {
            partitions.forget_topic(&name);
        }
        for ((name, partition), record) in partitions.unfound() {
            let is_removed = machine.listed(name).is_some_and(|it| it.partitions <= *partition);
            // After a failback, a skipped copy may have a start of the former direction.
            let is_obsolete =
                is_removed || (record.entry().is_none() && machine.rounds.is_skipped(name));
            let Some(topic) = machine.topics.get_mut(name).filter(|_| is_obsolete) else {
                continue;
            };
            match record.entry() {
                Some(entry) if topic.added.insert(*partition) => {
                    let feed = topic.add(
                        *partition,
                        None,
                        entry.upstream_created_at,
                        entry.downstream_created_at,
                    );
                    machine.rounds.outputs.push(feed);
                }
                Some(_) => {}
                None => group.edit(self.shared_topic(&group.view(), name).remove_start(*partition)),
            }
        }
    }

    /// Forgets a topic because some member has begun to discard its records.
    pub(in crate::control) fn handle_discarding(
        &self,
        control: &Control,
        now: Now,
        upstream: &TopicName,
    ) {
        self.update(|machine| {
            let name = copies_of(&machine.topics, upstream).next().map(|it| it.name.clone());
            let Some(name) = name else { return };
            if machine.listed(&name).is_none() {
                machine.close_deleted_logs(now, &name);
            }
            machine.deleted.forget(&machine.topics[&name], &mut machine.rounds);
            self.send_events(control, machine);
        });
    }

    /// Lists upstream now, because the records of a topic are gone and its name is free again.
    pub(in crate::control) fn handle_discarded(&self, now: Now) {
        self.update(|machine| machine.discovery.iter_mut().for_each(|it| it.hurry(now)));
    }
}

/// Whether the topic has an uncopied log, or may just have been renamed to a name that has one.
fn needs_positions(machine: &Provisioner, topic: &ProvisionedTopic) -> bool {
    !topic.uncopied.is_empty()
        || (machine.listed(&topic.name).is_none() && !machine.deleted.contains(&topic.name))
}

/// Whether etcd has records of a forgotten topic. Those of a later copy, which another member has
/// begun, do not count.
fn is_obsolete(machine: &Provisioner, name: &TopicPlan, shared: &SharedTopic<'_>) -> bool {
    let newest_copy = shared.entries().iter().map(|entry| entry.downstream_created_at).max();
    match newest_copy {
        Some(created_at) => created_at == machine.topics[name].downstream_created_at,
        None => shared.has_records() && machine.listed(name).is_none(),
    }
}

/// The write that brings etcd up to date about a topic, if it needs one.
fn due_edit(
    machine: &Provisioner,
    name: &TopicPlan,
    shared: &SharedTopic<'_>,
) -> Option<retirement::Edit> {
    if machine.deleted.is_forgotten(name) {
        shared.discard().filter(|_| is_obsolete(machine, name, shared))
    } else if let Some(since) = machine.deleted.retired_at(name) {
        shared.retire(since.0)
    } else if machine.listed(name).is_some() && !machine.deleted.has_dormant_feeds(name) {
        shared.revive()
    } else {
        None
    }
}
