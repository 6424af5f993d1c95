//! Where a daemon that starts now would begin each partition.

use std::collections::BTreeMap;

use super::topic::Topic;
use crate::commit::policy::Backoff;
use crate::config::{InitialOffset, MirrorOptions, MirrorPlan, TopicPlan};
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::statefile::FeedState;
use crate::statefile::control::ControlState;
use crate::time::{Now, UnixMicros};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    Offset(u64),
    /// The first message that was appended at or after this time.
    Time(UnixMicros),
}

pub(crate) struct Preview<'a> {
    plan: &'a MirrorPlan,
    control: &'a ControlState,
    start_time: Option<UnixMicros>,
    /// A saved start that followed from another `initial_offset` is fixed again.
    setting: String,
}

impl<'a> Preview<'a> {
    pub fn new(
        plan: &'a MirrorPlan,
        options: &MirrorOptions,
        control: &'a ControlState,
    ) -> Preview<'a> {
        let micros = |nanos: i64| UnixMicros(u64::try_from(nanos).unwrap_or(0).div_ceil(1000));
        let setting = match (options.start_time, plan.initial_offset) {
            (Some(time), _) => time.to_string(),
            (None, InitialOffset::Earliest) => "earliest".to_owned(),
            (None, InitialOffset::Latest) => "latest".to_owned(),
            (None, InitialOffset::At(offset)) => offset.to_string(),
        };
        Preview { plan, control, start_time: options.start_time.map(|it| micros(it.0)), setting }
    }

    /// The start of each partition of a topic that has these entries and this upstream.
    pub fn starts(
        &self,
        name: &TopicPlan,
        is_discovered: bool,
        entries: &[&FeedState],
        info: &TopicInfo,
    ) -> BTreeMap<u32, Start> {
        let backoff = Backoff::new(self.plan.retry_interval, self.plan.max_retry_interval);
        let mut topic = Topic::new(name.clone(), 0, backoff, Now::default());
        entries.iter().for_each(|entry| topic.resume(entry));
        let known = self.control.starts.get(&(name.upstream.clone(), name.downstream.clone()));
        known.into_iter().for_each(|start| topic.recall(start));
        let first_listing = self.control.first_listing().filter(|_| is_discovered).map(UnixMicros);
        topic.missing_at = topic.missing_at.into_iter().chain(first_listing).min();
        topic.found_upstream(info);
        let initial = |row: &PartitionInfo| match (self.start_time, self.plan.initial_offset) {
            _ if row.id >= topic.first_count() => Start::Offset(0),
            (Some(time), _) => Start::Time(time),
            (None, InitialOffset::Earliest) => Start::Offset(0),
            (None, InitialOffset::Latest) => Start::Offset(row.end()),
            (None, InitialOffset::At(offset)) => Start::Offset(offset),
        };
        let mut starts: BTreeMap<_, _> =
            info.partitions.iter().map(|it| (it.id, initial(it))).collect();
        // An imported start belongs to the topic that is seen first.
        let known =
            known.filter(|it| it.found.is_some_and(|(at, _)| at == info.created_at || at == 0));
        let known = known.filter(|it| it.is_imported() || it.initial_offset == self.setting);
        let fixed = known.into_iter().flat_map(|start| &start.offsets);
        starts.extend(fixed.map(|(partition, offset)| (*partition, Start::Offset(*offset))));
        starts.extend(entries.iter().map(|it| (it.partition, Start::Offset(it.position))));
        starts
    }
}
