//! Measures the backlog of partitions that have no feed yet, for example because the destination is
//! down.
//!
//! The provisioner does not look at upstream while it waits for the destination, so these topics
//! get lookups of their own.

use std::collections::HashMap;

use super::estimate::{BacklogHistory, FeedSample, OldestMessage, Retention};
use super::{BacklogProbe, LOOKUP_INTERVAL, READ_INTERVAL};
use crate::batch::TopicName;
use crate::control::mirror::provision::Unstarted;
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::status::lag::{LagFigures, UnstartedLag};
use crate::time::{Millis, Now};

#[derive(Debug, Default)]
pub(super) struct UnstartedBacklogs {
    topics: HashMap<TopicName, UnstartedTopic>,
    /// The topic index, partition and end offset of each partition that was last measured.
    pub ends: Vec<(usize, u32, u64)>,
}

#[derive(Debug)]
struct UnstartedTopic {
    created_at: u64,
    lookup_at: Millis,
    /// The latest lookup of its own.
    latest: Option<TopicInfo>,
    /// Each with the time of its next read.
    partitions: HashMap<u32, (Millis, BacklogHistory)>,
}

impl UnstartedBacklogs {
    /// Returns the lag of `topics`, and reports each due request with its due time.
    pub fn measure<'a>(
        &mut self,
        now: Now,
        topics: impl Iterator<Item = Unstarted<'a>>,
        mut due: impl FnMut(Millis, BacklogProbe),
    ) -> UnstartedLag {
        let mut before = std::mem::take(&mut self.topics);
        let mut lags = Vec::new();
        let mut figures = Vec::new();
        let mut is_partial = false;
        self.ends.clear();
        for Unstarted { index, name, info, starts, is_current } in topics {
            let known = before.remove(name).filter(|it| it.created_at == info.created_at);
            let mut topic = known.unwrap_or_else(|| UnstartedTopic {
                created_at: info.created_at,
                lookup_at: now.mono + LOOKUP_INTERVAL,
                latest: None,
                partitions: HashMap::new(),
            });
            if is_current && topic.lookup_at <= now.mono {
                due(topic.lookup_at, BacklogProbe::Topic(name.clone()));
            }
            let latest = topic.latest.as_ref().unwrap_or(info);
            is_partial |= latest.created_at != info.created_at
                || latest.partitions_count > info.partitions_count;
            let retention = Retention::of(latest);
            for (partition, start) in starts {
                let Some(position) = start.filter(|_| latest.created_at == info.created_at) else {
                    is_partial = true;
                    continue;
                };
                let end = end_of(info, partition).max(end_of(latest, partition));
                let new = || (now.mono + READ_INTERVAL, BacklogHistory::default());
                let (read_at, backlog) = topic.partitions.entry(partition).or_insert_with(new);
                let sample =
                    FeedSample { position, end, is_current, is_running: false, end_seen_at: None };
                backlog.handle_sample(now.mono, sample);
                self.ends.push((index, partition, end));
                lags.push(end.saturating_sub(position));
                figures.push(backlog.figures(now, retention));
                if backlog.can_measure() && backlog.undated().is_some() && *read_at <= now.mono {
                    let topic = name.clone();
                    due(*read_at, BacklogProbe::Oldest { feed: None, topic, partition, position });
                }
            }
            self.topics.insert(name.clone(), topic);
        }
        UnstartedLag {
            messages: lags.iter().copied().reduce(u64::saturating_add),
            largest: lags.iter().copied().max(),
            figures: (!figures.is_empty()).then(|| LagFigures::total(&figures, true)),
            is_partial,
            ..UnstartedLag::default()
        }
    }

    /// A request is being sent.
    pub fn handle_probe(&mut self, now: Millis, probe: &BacklogProbe) {
        match probe {
            BacklogProbe::Topic(name) => {
                if let Some(topic) = self.topics.get_mut(name) {
                    topic.lookup_at = now + LOOKUP_INTERVAL;
                }
            }
            BacklogProbe::Oldest { topic, partition, .. } => {
                if let Some((read_at, _)) = self.partition(topic, *partition) {
                    *read_at = now + READ_INTERVAL;
                }
            }
        }
    }

    pub fn handle_lookup(&mut self, name: &TopicName, info: Option<&TopicInfo>) {
        if let Some((topic, info)) = self.topics.get_mut(name).zip(info) {
            topic.latest = Some(info.clone());
        }
    }

    pub fn handle_oldest(&mut self, name: &TopicName, partition: u32, oldest: OldestMessage) {
        if let Some((_, backlog)) = self.partition(name, partition) {
            backlog.handle_oldest(oldest);
        }
    }

    fn partition(&mut self, name: &TopicName, id: u32) -> Option<&mut (Millis, BacklogHistory)> {
        self.topics.get_mut(name)?.partitions.get_mut(&id)
    }
}

fn end_of(info: &TopicInfo, partition: u32) -> u64 {
    info.partition(partition).map_or(0, PartitionInfo::end)
}
