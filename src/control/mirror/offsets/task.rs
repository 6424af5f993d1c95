//! The daemon's task that repeats the offset sync of one mirror.

use std::cell::RefCell;
use std::time::Duration;

use super::{Copies, OffsetSyncRounds, Rules, SyncScope};
use crate::batch::SourceKey;
use crate::config::{MirrorPlan, TopicPlan};
use crate::control::Control;
use crate::control::mirror::{provision, readiness};
use crate::iggy_client::admin::{AdminClient, ClusterAdmin};
use crate::status::readiness::RepeatedCheck;
use crate::status::report::{ShardReport, SourceFinding};

/// How often a task without work looks whether it has some.
const IDLE_CHECK: Duration = Duration::from_millis(100);

/// The offset sync of one mirror, shared by its task and the rest of the control thread.
pub(in crate::control) struct OffsetSync {
    copies: RefCell<Copies>,
    rounds: OffsetSyncRounds,
    /// The time from the end of a round to the start of the next.
    interval: Duration,
}

impl OffsetSync {
    /// `None` if the mirror does not sync offsets.
    pub fn new(plan: &MirrorPlan) -> Option<OffsetSync> {
        let rules =
            Rules { follows: plan.follows_history(), awaits_copies: true, ..Rules::default() };
        let rules = rules.with_standalone(&plan.standalone_consumers);
        Some(OffsetSync {
            copies: RefCell::default(),
            rounds: OffsetSyncRounds::new(rules),
            interval: plan.sync_consumer_offsets?,
        })
    }

    /// The pause before the next round. Two members that join a consumer group at the same moment
    /// take each other for a consumer, and after equal pauses they would meet again.
    fn next_pause(&self) -> Duration {
        match self.rounds.figures().groups.active {
            0 => self.interval,
            _ => self.interval.mul_f64(0.25 + 0.75 * fastrand::f64()),
        }
    }

    pub fn checked(&self) -> RepeatedCheck {
        self.rounds.checked()
    }

    /// Takes the source's offset maps from a shard's report, and adds its figures.
    pub fn handle_status(&self, source: &SourceKey, status: &mut ShardReport) {
        let mut copies = self.copies.borrow_mut();
        for feed in status.feeds.iter().filter(|feed| feed.source == *source) {
            copies.handle_feed(feed);
        }
        status.offsets.figures.push((source.clone(), self.rounds.figures()));
    }

    pub fn handle_released(&self, topic: &TopicPlan, partition: u32) {
        self.copies.borrow_mut().remove(topic, partition);
    }

    pub fn finding(&self, source: &SourceKey) -> Option<SourceFinding> {
        let condition = self.rounds.condition()?;
        Some(SourceFinding { source: source.clone(), topic: None, condition })
    }
}

/// Runs rounds until the source is ending, if it syncs offsets.
pub(in crate::control) async fn run(
    control: &Control,
    source: &provision::task::MirrorTask,
    clients: [AdminClient; 2],
) {
    let Some(sync) = &source.offsets else { return };
    let [upstream, destination] = &clients;
    let is_cancelled = &|| source.ending.is_set() || source.is_paused();
    let scope = SyncScope { upstream, destination, copies: &sync.copies, is_cancelled };
    while !source.ending.is_set() {
        if is_cancelled() || sync.copies.borrow().is_empty() {
            source.ending.wait(IDLE_CHECK).await;
            continue;
        }
        upstream.set_outage(control.clusters.missing_majority(upstream.key()));
        let round = sync.rounds.run(&scope, || control.clock.now());
        let news = source.ending.unless(provision::task::REPLY_GRACE, round).await;
        readiness::task::log(&source.plan.key, news.unwrap_or_default());
        source.ending.wait(sync.next_pause()).await;
    }
    // The memberships of a dropped round end with the connection. Other mirrors then dial again.
    if sync.rounds.has_memberships() {
        destination.close().await;
    }
}
