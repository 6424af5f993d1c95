//! The rules for a provisioner whose source is shared by a group, in which every member runs one.
//!
//! Several members may safely send the same request, with one exception. Adding partitions is not
//! idempotent, so only the owner of the topic's partition 0 does it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::config::TopicPlan;
use crate::time::Millis;

#[derive(Default)]
pub(crate) struct Sharing {
    /// Since when this member owns partition 0 of each such topic.
    led: BTreeMap<TopicPlan, Millis>,
    /// The topics whose starts are fixed, until the host has shared them.
    pub fixed: Vec<TopicPlan>,
    /// The topics that were forgotten, until the host has told the shards.
    pub forgotten: Vec<TopicPlan>,
    /// The forgotten topics whose records may still be in etcd.
    pub discarding: BTreeSet<TopicPlan>,
    /// The forgotten topics that the provisioner no longer has, until the host has dropped them.
    pub dropped: Vec<TopicPlan>,
    /// Whether the saved listing of upstream was renewed, until the host has shared it.
    pub has_new_listing: bool,
    /// The server run of the listing that this member has shared last.
    pub shared_server_run: Option<u64>,
}

impl Sharing {
    pub fn handle_claimed(&mut self, now: Millis, topic: &TopicPlan, partition: u32) {
        if partition == 0 {
            self.led.entry(topic.clone()).or_insert(now);
        }
    }

    pub fn handle_released(&mut self, topic: &TopicPlan, partition: u32) {
        if partition == 0 {
            self.led.remove(topic);
        }
    }

    /// A request of the former owner may take effect for the settle time.
    pub(super) fn may_grow(&self, now: Millis, topic: &TopicPlan, settle: Duration) -> bool {
        self.led.get(topic).is_some_and(|since| now >= *since + settle)
    }
}
