//! Keeps the control thread's entry points from earlier releases, which take a [`Plan`], so that
//! programs which call them still work.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;

use super::config::{Plan, routed};
use super::shard::snapshot;
use crate::config::selection::Selection;
use crate::config::{CapturePlan, MirrorPlan};
use crate::control::placement::Placement;
use crate::control::saved::{self, SavedRouted, SavedSource};
use crate::control::sizing::Sizing;
use crate::control::{self, ControlOptions, Ended, StartError, placement};
use crate::shard::admin_command::AdminRequest;
use crate::shard::driver::files::FileFaults;
use crate::shard::driver::in_process::MakeBroker;
use crate::shard::driver::runtime::Runtimes;
use crate::shard::driver::signals::StopWaker;
use crate::shard::mailbox::Inbox;
use crate::shard::snapshot::{CaptureSnapshot, FeedSnapshot, ShardSnapshot, SourceFinding};
use crate::statefile::CaptureState;
use crate::statefile::inspect::FoundFile;
use crate::statefile::routed::{Checkpoint, RoutedState};
use crate::time::UnixMicros;

/// Receives the latest snapshot of every shard that has reported, and all current findings. It is
/// called twice a second, and soon after a condition changes.
pub type Publish = Box<dyn FnMut(Vec<ShardSnapshot>, Vec<SourceFinding>)>;

/// The inputs of a run besides the plan.
pub struct RunOptions {
    /// One CPU per shard, see [`plan_shards`].
    pub cpus: Vec<u16>,
    /// Builds the shards' runtimes.
    pub runtimes: Runtimes,
    /// Injected file errors, none in production.
    pub faults: FileFaults,
    /// Any of these asks for an orderly stop.
    pub stop: Vec<StopWaker>,
    /// Receives the status.
    pub publish: Publish,
    /// Admin commands, and the socket that signals them.
    pub orders: Option<(Inbox<AdminRequest>, UnixStream)>,
    /// Captures continue after changes that are lost, and record the gap.
    pub accept_gap: bool,
    /// An in-process broker that replaces every cluster, for benchmarks of captures.
    pub inside: Option<MakeBroker>,
}

/// How a run ended.
#[derive(Debug)]
pub struct RunOutcome {
    /// The reason for the end.
    pub ended: Ended,
    /// Every feed as it was last seen.
    pub feeds: Vec<FeedSnapshot>,
    /// Every capture as it was last seen.
    pub captures: Vec<CaptureSnapshot>,
}

/// How a source starts.
#[derive(Debug, PartialEq)]
pub enum SourceStart {
    /// The source starts with its saved state, which may be empty.
    Ready(SavedSource),
    /// The source does not start: a file is unreadable and the policy is to fail.
    Broken(String),
}

/// How a capture starts.
#[derive(Debug, PartialEq)]
pub enum CaptureStart {
    /// The capture starts with its saved state, which may be empty.
    Ready(Box<SavedCapture>),
    /// The capture does not start: a file is unreadable and the policy is to fail.
    Broken(String),
}

/// Everything saved of one capture.
#[derive(Debug, Default, PartialEq)]
pub struct SavedCapture {
    /// Newest entry of its slot.
    pub entry: Option<CaptureState>,
    /// Newest entries of other slots.
    pub carried: Vec<CaptureState>,
    /// Highest generation of its files (I4).
    pub generation: u64,
    /// Unreadable files to set aside before it starts.
    pub set_aside: Vec<String>,
}

/// Runs the daemon on the calling thread until it is asked to stop or a shard fails.
pub fn run(
    plan: &Plan,
    found: Vec<FoundFile>,
    options: RunOptions,
) -> Result<RunOutcome, StartError> {
    let RunOptions { cpus, runtimes, faults, stop, mut publish, orders, accept_gap, inside } =
        options;
    let publish = Box::new(move |shards: Vec<_>, findings| {
        publish(shards.into_iter().map(snapshot).collect(), findings);
    });
    let accept_gap = plan.captures.iter().filter(|_| accept_gap).map(|it| it.key.clone()).collect();
    let commands = orders;
    let in_process = inside;
    let options = ControlOptions {
        sizing: Sizing { cpus, is_pinned: true, buffers: plan.daemon.max_buffered_bytes },
        runtimes,
        faults,
        blocking_calls: Default::default(),
        stop,
        draining: Default::default(),
        publish,
        publish_group: Box::new(drop),
        make_report: Box::new(|| None),
        commands,
        source_commands: None,
        accept_gap,
        in_process,
        workers: Default::default(),
        failed: Default::default(),
        locked: Default::default(),
        reload: None,
    };
    let (ended, shards) = control::run(&plan.into(), &found.into(), options)?;
    let mut outcome = RunOutcome { ended, feeds: Vec::new(), captures: Vec::new() };
    for shard in shards.into_iter().map(snapshot) {
        outcome.feeds.extend(shard.feeds);
        outcome.captures.extend(shard.captures);
    }
    Ok(outcome)
}

/// One CPU per shard of this plan.
pub fn plan_shards(plan: &Plan, found: &[FoundFile]) -> Result<Vec<u16>, StartError> {
    Sizing::plan(&plan.into(), found).map(|sizing| sizing.cpus)
}

/// The number of each mirror's first topic.
pub fn first_topics(plan: &Plan) -> Vec<usize> {
    placement::first_topics(&plan.into())
}

/// The number of the first capture.
pub fn first_capture(plan: &Plan) -> usize {
    placement::first_routed(&plan.into())
}

/// The feeds that a plan is known to need, as topic number and partition.
pub fn known_feeds(plan: &Plan, found: &[FoundFile]) -> BTreeSet<(usize, u32)> {
    saved::known_feeds(&plan.into(), found)
}

/// Reads the files of the mirror `plan`, whose first topic has the number `first_topic`.
pub fn source_start(
    plan: &MirrorPlan,
    first_topic: usize,
    found: &[FoundFile],
    shards: u16,
    now: UnixMicros,
) -> SourceStart {
    // With this many topics, each begins on the shard of its number, as `place` has it.
    let placement = Placement { topics: usize::MAX, shards };
    let selection = Selection::default();
    let files = found.to_vec().into();
    saved::copy_to_new_shards(plan, &selection, first_topic, &files, placement, now)
        .map_or_else(SourceStart::Broken, SourceStart::Ready)
}

/// Reads the files of a capture.
pub fn capture_start(plan: &CapturePlan, found: &[FoundFile]) -> CaptureStart {
    let slot = |RoutedState { delivery, checkpoint }| match checkpoint {
        Checkpoint::Slot(slot, ..) => Some(delivery.with_slot(*slot)),
        Checkpoint::Opaque(_) => None,
    };
    match saved::routed_start(&routed(plan.clone().into()), &found.to_vec().into()) {
        Ok(SavedRouted { entry, carried, generation, set_aside }) => {
            let entry = entry.and_then(slot);
            let carried = carried.into_iter().filter_map(slot).collect();
            CaptureStart::Ready(Box::new(SavedCapture { entry, carried, generation, set_aside }))
        }
        Err(why) => CaptureStart::Broken(why),
    }
}
