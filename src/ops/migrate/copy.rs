//! Waits until the daemon has copied what the old cluster had when the wait began.
//!
//! The saved positions show the progress, and cost no request. Only an inventory, as a cutover
//! takes it, can end the wait, because a partition may also end in a hole or be deleted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::MigrationDisplay;
use super::directory::{self, SOURCE};
use super::watchdog::Watchdog;
use crate::batch::TopicName;
use crate::config::Config;
use crate::iggy_client::admin::ClusterAdmin;
use crate::ops::check::online::dry_run::TopicDryRun;
use crate::ops::clusters::MirrorConnections;
use crate::ops::cutover::inventory::UpstreamInventory;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::running_source::RunningSource;
use crate::ops::verify::{self, SavedEntries};

/// The pause between two looks at the saved positions.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two inventories while the positions stand still.
const INVENTORY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct CopyProgress {
    /// Both are estimates from the mean size of each topic's messages.
    pub copied_bytes: u64,
    pub total_bytes: u64,
    /// The daemon's problems, while the copy stands still.
    pub problems: Vec<String>,
}

pub(super) struct BacklogCopy<'a> {
    pub config: &'a Config,
    /// What the plan has found to copy.
    pub topics: &'a [TopicDryRun],
    pub source: &'a dyn RunningSource,
    /// How long the positions may stand still.
    pub timeout: Duration,
    pub watchdog: &'a Watchdog,
}

impl BacklogCopy<'_> {
    pub fn wait(
        &self,
        connections: &mut MirrorConnections,
        display: &mut dyn MigrationDisplay,
    ) -> Result<(), CommandFailure> {
        let first = take_inventory(self.config, connections)?;
        let total_bytes = self.topics.iter().map(|topic| topic.bytes).sum();
        let mut progress = CopyProgress { total_bytes, ..CopyProgress::default() };
        let mut backlog = None;
        let mut moved_at = Instant::now();
        let mut inventory_at = moved_at;
        loop {
            let now = backlog_by_topic(&first, &verify::read_state(self.config, SOURCE)?.1);
            progress.copied_bytes = total_bytes - self.bytes_of(&now);
            if backlog.as_ref() != Some(&now) {
                progress.problems.clear();
                self.watchdog.note_progress();
                moved_at = Instant::now();
                inventory_at =
                    moved_at + if now.is_empty() { Duration::ZERO } else { INVENTORY_INTERVAL };
            }
            backlog = Some(now);
            if Instant::now() >= inventory_at {
                progress.problems = self.source.problems()?;
                if self.is_complete(&first, connections)? {
                    return Ok(());
                }
                inventory_at = Instant::now() + INVENTORY_INTERVAL;
                if moved_at.elapsed() >= self.timeout {
                    let timeout = humantime::format_duration(self.timeout);
                    let why = format!("the copy has stood still for {timeout}");
                    return Err((Exit::Peer, explain(&why, &progress.problems)));
                }
            }
            display.show_copy(&progress);
            std::thread::sleep(PROGRESS_INTERVAL);
        }
    }

    /// Fails if the mirror has stopped. An outage of the old cluster only delays the answer.
    fn is_complete(
        &self,
        first: &UpstreamInventory,
        connections: &mut MirrorConnections,
    ) -> Result<bool, CommandFailure> {
        if !self.source.is_running()? {
            let problems = self.source.problems()?;
            return Err((Exit::Findings, explain("the copy has stopped", &problems)));
        }
        // An empty topic has no offsets that could be behind.
        if self.source.status()?["totals"]["pending_topics_since"].is_string() {
            return Ok(false);
        }
        match take_inventory(self.config, connections) {
            Ok(now) => Ok(now.behind(first).next().is_none()
                && !now.partitions.values().any(|log| log.awaits_verdict())),
            Err((Exit::Peer, _)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// The share of the planned bytes that the backlog still holds.
    fn bytes_of(&self, backlog: &BTreeMap<&TopicName, u64>) -> u64 {
        let of_topic = |topic: &TopicDryRun| {
            let messages = topic.messages.min(*backlog.get(&topic.name.upstream)?);
            let bytes = u128::from(topic.bytes) * u128::from(messages);
            u64::try_from(bytes.checked_div(topic.messages.into())?).ok()
        };
        self.topics.iter().filter_map(of_topic).sum()
    }
}

pub(super) fn take_inventory(
    config: &Config,
    connections: &mut MirrorConnections,
) -> Result<UpstreamInventory, CommandFailure> {
    let mirror = directory::mirror(config)?;
    let (files, saved) = verify::read_state(config, SOURCE)?;
    let inventory = connections.run(async |both| {
        both.up.expire_view();
        let inventory = UpstreamInventory::read(config, mirror, both, &saved, &files).await;
        both.confirm_upstream(|| None).and(inventory)
    });
    inventory.map_err(|error| (Exit::Peer, error.to_string()))
}

/// The number of offsets between the saved positions and the ends of the `first` inventory. A
/// topic is listed as long as one of its partitions is behind, or has no position.
fn backlog_by_topic<'a>(
    first: &'a UpstreamInventory,
    saved: &SavedEntries,
) -> BTreeMap<&'a TopicName, u64> {
    let entries = saved.values().flat_map(BTreeMap::values);
    let positions: BTreeMap<_, _> =
        entries.map(|it| ((&it.upstream, it.partition), it.position)).collect();
    let mut backlog = BTreeMap::new();
    for ((topic, partition), log) in &first.partitions {
        let position = positions.get(&(topic, *partition)).copied();
        if position < Some(log.end) {
            let offsets: &mut u64 = backlog.entry(topic).or_default();
            *offsets = offsets.saturating_add(log.end - position.unwrap_or(0));
        }
    }
    backlog
}

fn explain(what: &str, problems: &[String]) -> String {
    let lines = [what].into_iter().chain(problems.iter().map(String::as_str));
    let lines = lines.chain(["The next pass continues where this one has ended."]);
    Vec::from_iter(lines).join("\n")
}
