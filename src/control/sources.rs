//! Starts sources from their saved state, at the start of the daemon and at a reload.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::group::{SharedPlan, marker};
use super::import::Imports;
use super::mirror::provision;
use super::placement::{Placement, first_routed, first_topics};
use super::saved::{mirror_start, routed_start};
use super::{Control, FeedHome, RoutedSource};
use crate::batch::{FeedId, SourceKey};
use crate::config::{Config, RoutedPlan};
use crate::os::clock::wall;
use crate::shard::message::ShardCommand;
use crate::state_dir::set_aside;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::{StateFiles, names};
use crate::status::condition;
use crate::status::reason::{self, Reason};
use crate::status::report::SourceFinding;
use crate::time::UnixMicros;
use crate::workers::{Workers, mapping};

/// What sources start from.
#[derive(Default)]
pub(super) struct SourceStartInputs {
    pub files: StateFiles,
    pub imports: Imports,
    /// The captures that continue after a gap.
    pub accept_gap: Vec<SourceKey>,
    /// The sources that cannot start for a cause other than their state.
    pub failed: BTreeMap<SourceKey, String>,
    /// The sources whose lock a command held before `files` were read.
    pub locked: BTreeSet<SourceKey>,
}

/// Why a source does not start.
pub(super) type StartFailure = (Reason, String);

impl SourceStartInputs {
    /// Starts the sources of `config` that `control` does not have yet. They are placed as a start
    /// of the daemon with `config` would place them, and the others stay where they are.
    pub fn apply(&self, control: &Rc<Control>, config: &Config, workers: &mut Workers) {
        let placement = Placement::of(config, control.shards.count());
        control.waiting_letters.follow(control, config);
        // A local source may have the key of one that was shared before a reload.
        control.group.iter().for_each(|group| group.send_lease(control));
        for (plan, first_topic) in config.mirrors.iter().zip(first_topics(config)) {
            if control.mirror(&plan.key).is_some() {
                continue;
            }
            let place = (placement, first_topic);
            if config.is_shared(&plan.key) {
                let shared = SharedPlan::Mirror(plan.clone(), place);
                self.share(control, config, &plan.key, shared);
                continue;
            }
            let source = Rc::new(provision::task::MirrorTask::new(plan.clone(), place));
            control.mirrors.borrow_mut().push(source.clone());
            control.commands.restore_pause(control, &plan.key);
            control.local_ledgers.load(&control.state_dir.access(), &plan.key);
            if let Err(failure) = self.start_mirror(control, &source) {
                source.set_findings(vec![finding(control, &plan.key, failure)]);
            }
        }
        for (number, plan) in (first_routed(config)..).zip(&config.routed) {
            let key = &plan.delivery.key;
            if control.routed.borrow().contains_key(key) {
                continue;
            }
            let shard = placement.shard(number, 0);
            if config.is_shared(key) {
                let plan = self.imports.plan(plan);
                let accept_gap = self.accept_gap.contains(key);
                self.share(control, config, key, SharedPlan::Routed { plan, shard, accept_gap });
                continue;
            }
            control.commands.restore_pause(control, key);
            control.local_ledgers.load(&control.state_dir.access(), key);
            let feed = self.start_routed(control, plan, shard, workers);
            let feed = feed.map_err(|failure| finding(control, key, failure));
            control
                .routed
                .borrow_mut()
                .insert(key.clone(), RoutedSource { plan: plan.clone(), feed });
        }
    }

    fn start_mirror(
        &self,
        control: &Rc<Control>,
        source: &Rc<provision::task::MirrorTask>,
    ) -> Result<(), StartFailure> {
        let plan = &source.plan;
        let unreadable = |why| (reason::STATE_UNREADABLE, why);
        self.check_local(control, &plan.key, reason::STATE_UNREADABLE)?;
        let saved = mirror_start(plan, source.first_topic, &self.files, source.placement, wall());
        let saved = saved.map_err(unreadable)?;
        set_all_aside(control, &plan.key, &saved.set_aside).map_err(unreadable)?;
        source.saved_acks.replace(SavedAcks::read(&self.files, &plan.key));
        let file = self.files.control(&plan.key);
        monoio::spawn(provision::task::run(control.clone(), source.clone(), saved, file));
        Ok(())
    }

    fn start_routed(
        &self,
        control: &Control,
        plan: &RoutedPlan,
        shard: u16,
        workers: &mut Workers,
    ) -> Result<FeedId, StartFailure> {
        let key = &plan.delivery.key;
        self.check_local(control, key, reason::CHECKPOINT_UNREADABLE)?;
        let files = &self.files;
        let accept_gap = self.accept_gap.contains(key);
        let start = RoutedStart { files, generation: 0, shard, accept_gap };
        start_routed(control, &self.imports.plan(plan), start, workers)
    }

    /// Hands a source to the group, which starts it when its turn comes.
    fn share(&self, control: &Control, config: &Config, key: &SourceKey, plan: SharedPlan) {
        if let Some(group) = control.group.as_ref().filter(|group| !group.has(key)) {
            let checked = self.check(key, reason::STATE_UNREADABLE);
            let digest = checked.map(|()| config.source_digest(key));
            group.add(control, (key, plan), &self.files, digest);
        }
    }

    fn check_local(
        &self,
        control: &Control,
        source: &str,
        unreadable: Reason,
    ) -> Result<(), StartFailure> {
        if self.locked.contains(source) {
            let file = names::SOURCE_LOCK.path(control.state_dir.path(), source);
            return Err((reason::STATE_LOCKED, format!("a command holds {}", file.display())));
        }
        self.check(source, unreadable)?;
        marker::refuse(&control.state_dir.access(), source)
            .map_err(|why| (reason::STATE_SHARED, why))
    }

    fn check(&self, source: &str, unreadable: Reason) -> Result<(), StartFailure> {
        self.failed.get(source).map_or(Ok(()), |why| Err((reason::START_FAILED, why.clone())))?;
        self.imports.check(source).map_err(|why| (unreadable, why))
    }
}

/// Where and from what a routed source starts.
pub(super) struct RoutedStart<'a> {
    pub files: &'a StateFiles,
    /// The highest generation in `state_dir`, if `files` are not from there (I4).
    pub generation: u64,
    pub shard: u16,
    pub accept_gap: bool,
}

pub(super) fn start_routed(
    control: &Control,
    plan: &RoutedPlan,
    RoutedStart { files, generation, shard, accept_gap }: RoutedStart<'_>,
    workers: &mut Workers,
) -> Result<FeedId, StartFailure> {
    let key = &plan.delivery.key;
    let unreadable = |why| (reason::CHECKPOINT_UNREADABLE, why);
    assert!(mapping::url_of(plan).is_none(), "source {key} would run without its mapping");
    let mut saved = routed_start(plan, files).map_err(unreadable)?;
    saved.generation = saved.generation.max(generation);
    set_all_aside(control, key, &saved.set_aside).map_err(unreadable)?;
    if let Some(text) = saved.unused_slot(plan) {
        tracing::warn!(source = %key, "{text}");
    }
    let id = control.next_feed_id();
    let (spec, refused) = saved.open(id, plan, accept_gap).map_err(unreadable)?;
    if let Some(why) = refused {
        let text = "checkpoint discarded (on_corrupt_state = \"reset\")";
        tracing::warn!(source = %key, why, "{text}");
    }
    let port = control.shards.port(shard, id);
    let worker =
        workers
            .connect(plan, control.state_dir.path(), control.resolver.thread(), port)
            .map_err(|error| (reason::START_FAILED, super::StartError::Io(error).to_string()))?;
    control.shards.send(shard, ShardCommand::AddRouted(Box::new(spec), worker));
    Ok(control.register_feed(FeedHome { shard }))
}

/// The sources that have not started, each with the cause.
pub(super) fn failures(control: &Control) -> BTreeMap<SourceKey, String> {
    let failed = control.source_findings().into_iter().filter(is_failure);
    failed.map(|finding| (finding.source, finding.condition.detail)).collect()
}

/// Those of them whose cause is not their state.
pub(super) fn not_started(control: &Control) -> BTreeSet<SourceKey> {
    control.source_findings().into_iter().filter(may_pass).map(|it| it.source).collect()
}

pub(super) fn may_pass(finding: &SourceFinding) -> bool {
    [reason::START_FAILED.code, reason::STATE_LOCKED.code].contains(&finding.condition.reason)
}

/// Shows the latest cause for which a routed source does not start.
pub(super) fn fail_again(control: &Control, key: &SourceKey, why: String) {
    if let Some(RoutedSource { feed: Err(finding), .. }) = control.routed.borrow_mut().get_mut(key)
    {
        finding.condition.detail = why;
    } else if let Some(group) = &control.group {
        group.fail_again(key, (reason::START_FAILED, why));
    }
}

pub(super) fn is_failure(finding: &SourceFinding) -> bool {
    let reasons = [reason::STATE_UNREADABLE, reason::STATE_SHARED];
    may_pass(finding) || reasons.iter().any(|reason| reason.code == finding.condition.reason)
}

pub(super) fn finding(
    control: &Control,
    source: &SourceKey,
    (reason, why): StartFailure,
) -> SourceFinding {
    let condition = condition(reason, why, control.clock.now());
    SourceFinding { source: source.clone(), topic: None, condition }
}

fn set_all_aside(control: &Control, source: &SourceKey, files: &[String]) -> Result<(), String> {
    let _access = control.state_dir.access();
    let UnixMicros(stamp) = wall();
    for file in files {
        let aside = set_aside(file.as_ref(), stamp)
            .map_err(|error| format!("{file} cannot be set aside: {error}"))?;
        tracing::warn!(
            %source, file, aside = %aside.display(),
            "unreadable state file set aside (on_corrupt_state = \"reset\")"
        );
    }
    Ok(())
}
