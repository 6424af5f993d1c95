//! Predicts the offset at which each partition would start if the daemon were started now. It
//! applies the provisioner's own rules, and changes nothing.

use std::collections::BTreeMap;

use super::records::ControlRecords;
use super::start_time::micros;
use super::topic::ProvisionedTopic;
use crate::commit::policy::Backoff;
use crate::config::{MirrorPlan, TopicPlan};
use crate::iggy_wire::TopicInfo;
use crate::statefile::FeedState;
use crate::statefile::control::ControlState;
use crate::time::{Now, UnixMicros};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    Offset(u64),
    /// The first message that was appended at or after this time.
    Time(UnixMicros),
}

pub(crate) struct Preview {
    records: ControlRecords,
    backoff: Backoff,
    start_time: Option<UnixMicros>,
}

impl Preview {
    pub fn new(plan: &MirrorPlan, saved: &[FeedState], control: &ControlState) -> Preview {
        Preview {
            records: ControlRecords::new(control, saved, plan, UnixMicros(u64::MAX)),
            backoff: Backoff::new(plan.retry_interval, plan.max_retry_interval),
            start_time: plan.start_time.map(micros),
        }
    }

    /// The start of each partition of a topic that has these entries and this upstream.
    pub fn starts(
        &mut self,
        name: &TopicPlan,
        is_discovered: bool,
        entries: &[&FeedState],
        info: &TopicInfo,
    ) -> BTreeMap<u32, Start> {
        let records = &mut self.records;
        let now = Now::default();
        let mut topic = ProvisionedTopic::new(name.clone(), 0, self.backoff.clone(), now);
        entries.iter().for_each(|entry| topic.resume(entry));
        records.start_of(name).into_iter().for_each(|start| topic.recall(start));
        let first_listing = records.first_listing().filter(|_| is_discovered);
        topic.missing_at = topic.missing_at.into_iter().chain(first_listing).min();
        if let Some(seen_at) = records.take_replaced(name, info.created_at)
            && entries.is_empty()
        {
            topic.forget_first_sight(seen_at);
        }
        topic.found_upstream(info);
        records.check_recovery(&mut topic, info.created_at);
        records.handle_found(&topic, info, now.wall);
        let timed = self
            .start_time
            .into_iter()
            .flat_map(|time| info.partitions.iter().map(move |row| (row.id, Start::Time(time))));
        let mut starts: BTreeMap<u32, Start> = timed.collect();
        let fixed = records.start_of(name).into_iter().flat_map(|start| &start.offsets);
        starts.extend(fixed.map(|(partition, offset)| (*partition, Start::Offset(*offset))));
        starts.extend(entries.iter().map(|it| (it.partition, Start::Offset(it.position))));
        starts
    }
}
