//! Recognizes a renamed topic by its creation time, which a rename does not change.
//!
//! The topic is copied anew under its new name. If that copy begins at the first message, the
//! backlog under the old name is no loss. If the log ends before that copy has begun, the backlog
//! is reported under the old name after all, because the copy of that name has the rest of the log.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Provisioner;
use crate::config::TopicPlan;
use crate::iggy_wire::TopicInfo;
use crate::shard::mirror::event::MirrorEvent;

/// How many of the topics that have had one name are remembered.
const MAX_BEARERS: usize = 8;

#[derive(Default)]
struct Bearer {
    created_at: u64,
    is_renamed: bool,
    /// Whether it was listed under another name before this one.
    is_renamed_here: bool,
    /// How far each partition has been copied under this name.
    positions: BTreeMap<u32, u64>,
    /// The end offsets that the feeds of this name have seen last.
    ends: BTreeMap<u32, u64>,
}

/// The latest upstream topics that have had one name, the newest first.
#[derive(Default)]
pub(super) struct NameBearers(Vec<Bearer>);

impl NameBearers {
    pub fn insert(&mut self, created_at: u64) {
        if created_at != 0 && self.0.iter().all(|known| known.created_at != created_at) {
            self.0.insert(0, Bearer { created_at, ..Bearer::default() });
            self.0.truncate(MAX_BEARERS);
        }
    }

    pub fn creation_times(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|bearer| bearer.created_at)
    }

    pub fn set_renamed(&mut self, created_at: u64, is_renamed: bool) {
        if let Some(bearer) = self.0.iter_mut().find(|it| it.created_at == created_at) {
            bearer.is_renamed = is_renamed;
            bearer.is_renamed_here &= !is_renamed;
        }
    }

    pub fn set_position(&mut self, created_at: u64, partition: u32, position: u64) {
        self.insert(created_at);
        if let Some(bearer) = self.0.iter_mut().find(|it| it.created_at == created_at) {
            bearer.positions.insert(partition, position);
        }
    }

    /// Whether a partition has had a position in a newer topic only, and none in this one.
    pub fn began_elsewhere(&self, created_at: u64, partition: u32) -> bool {
        let begun = self.0.iter().filter(|it| it.positions.contains_key(&partition));
        begun.map(|it| it.created_at).min() > Some(created_at)
    }

    pub fn set_end(&mut self, created_at: u64, partition: u32, end: u64) {
        if let Some(bearer) = self.0.iter_mut().find(|it| it.created_at == created_at) {
            bearer.ends.insert(partition, end);
        }
    }

    /// The known backlog of a renamed topic under this name. The copy holds what precedes it.
    pub fn backlog_at_rename(&self, created_at: u64, partition: u32) -> Option<Range<u64>> {
        let bearer = self.0.iter().find(|it| it.created_at == created_at && it.is_renamed)?;
        let position = *bearer.positions.get(&partition)?;
        Some(position..bearer.ends.get(&partition).map_or(position, |end| position.max(*end)))
    }

    pub fn is_renamed(&self, created_at: u64) -> bool {
        self.renamed().any(|it| it == created_at)
    }

    /// Records that a topic has come from another name, and returns whether that is news.
    fn set_renamed_here(&mut self, created_at: u64) -> bool {
        self.insert(created_at);
        let bearer = self.0.iter_mut().find(|it| it.created_at == created_at);
        bearer.is_some_and(|it| !std::mem::replace(&mut it.is_renamed_here, true))
    }

    /// What a feed that starts now must know of the renames.
    pub fn events(&self) -> Vec<MirrorEvent> {
        let arrived = self.0.iter().rev().filter(|it| it.is_renamed_here);
        let arrived = arrived.map(|it| MirrorEvent::RenamedHere(it.created_at));
        self.renamed().map(MirrorEvent::Renamed).chain(arrived).collect()
    }

    /// The creation times of those that are copied under another name now.
    fn renamed(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter(|it| it.is_renamed).map(|it| it.created_at)
    }
}

impl Provisioner {
    /// Tells the feeds of `name` which of its topics the latest listing shows under another name.
    pub(super) fn find_renames(&mut self, name: &TopicPlan) {
        let Some((topic, discovery)) = self.topics.get(name).zip(self.discovery.as_ref()) else {
            return;
        };
        let rename = |bearer: &Bearer| {
            let new_name = discovery.name_of(bearer.created_at)?;
            (!bearer.is_renamed && new_name != name).then(|| (bearer.created_at, new_name.clone()))
        };
        let renames: Vec<_> = topic.bearers.0.iter().filter_map(rename).collect();
        let had_feeds = !topic.added.is_empty();
        for (created_at, new_name) in renames {
            if let Some(topic) = self.topics.get_mut(&new_name)
                && topic.bearers.set_renamed_here(created_at)
            {
                self.rounds.tell_feeds(topic, &MirrorEvent::RenamedHere(created_at));
            }
            if self.take_over(&new_name, created_at, had_feeds)
                && let Some(topic) = self.topics.get_mut(name)
            {
                topic.bearers.set_renamed(created_at, true);
                self.rounds.tell_feeds(topic, &MirrorEvent::Renamed(created_at));
                self.unproven_renames.push((name.clone(), created_at));
            }
        }
    }

    /// Tells the feeds of a former name where their logs end at the first lookup after the rename,
    /// because a purge may have come in between. `info` is `None` if the topic is gone by then.
    pub(super) fn prove_rename(&mut self, created_at: u64, info: Option<&TopicInfo>) {
        for (name, _) in self.unproven_renames.extract_if(.., |(_, it)| *it == created_at) {
            let Some(topic) = self.topics.get(&name) else { continue };
            for partition in &topic.added {
                let end =
                    info.and_then(|info| info.partition(*partition)).map_or(0, |row| row.end());
                self.rounds.events.push((
                    (topic.index, *partition),
                    MirrorEvent::EndAfterRename { created_at, end },
                ));
            }
        }
    }

    /// Settles the renames of the topics that the latest listing lacks.
    pub(super) fn prove_renames_of_unlisted_topics(&mut self) {
        for (_, created_at) in self.unproven_renames.clone() {
            if self.discovery.as_ref().is_some_and(|it| it.name_of(created_at).is_none()) {
                self.prove_rename(created_at, None);
            }
        }
    }

    /// Prepares the copy of a topic under its new name. Returns whether that copy begins at the
    /// first message.
    fn take_over(&mut self, name: &TopicPlan, created_at: u64, had_feeds: bool) -> bool {
        let Some(topic) = self.topics.get_mut(name) else { return false };
        if topic.is_held || self.rounds.is_skipped(name) {
            return false;
        }
        topic.was_copied_before_rename |= had_feeds;
        if self.rounds.plan.follows_history() && topic.upstream.is_none() && topic.added.is_empty()
        {
            topic.start_at_earliest();
            self.rounds.records.forget_start(name);
        }
        // `initial_offset` applies only to the first topic that is copied under a name.
        let is_later = topic.bearers.0.last().is_some_and(|first| first.created_at != created_at);
        self.rounds.records.starts_at_earliest()
            || topic.first_count() == 0
            || (is_later && !topic.positioned.is_empty())
    }
}
