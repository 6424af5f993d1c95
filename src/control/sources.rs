//! Starts sources from their saved state, at the start of the daemon and at a reload.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::import::Imports;
use super::placement::{Placement, first_routed, first_topics};
use super::saved::{mirror_start_with, routed_start};
use super::{Control, FeedHome, RoutedSource, provisioning};
use crate::batch::{FeedId, SourceKey};
use crate::config::{Config, RoutedPlan};
use crate::shard::driver::clock::wall;
use crate::shard::driver::files::set_aside;
use crate::shard::mailbox::ShardCommand;
use crate::shard::snapshot::SourceFinding;
use crate::statefile::StateFiles;
use crate::status::condition;
use crate::status::reason::{self, Reason};
use crate::time::UnixMicros;
use crate::workers::Workers;

/// What sources start from.
#[derive(Default)]
pub(super) struct Start {
    pub files: StateFiles,
    pub imports: Imports,
    /// The captures that continue after a gap.
    pub accept_gap: Vec<SourceKey>,
    /// The sources that cannot start for a cause other than their state.
    pub failed: BTreeMap<SourceKey, String>,
}

/// Why a source does not start.
type Failure = (Reason, String);

impl Start {
    /// Starts the sources of `config` that `control` does not have yet. They are placed as a start
    /// of the daemon with `config` would place them, and the others stay where they are.
    pub fn apply(&self, control: &Rc<Control>, config: &Config, workers: &mut Workers) {
        let placement = Placement::of(config, control.shards.count());
        for (plan, first_topic) in config.mirrors.iter().zip(first_topics(config)) {
            if control.mirror(&plan.key).is_some() {
                continue;
            }
            let (options, place) = (config.mirror_options(&plan.key), (placement, first_topic));
            let source = Rc::new(provisioning::Source::new(plan.clone(), options, place));
            control.mirrors.borrow_mut().push(source.clone());
            control.commands.restore_pause(control, &plan.key);
            if let Err(failure) = self.start_mirror(control, &source) {
                source.set_findings(vec![finding(control, &plan.key, failure)]);
            }
        }
        for (number, plan) in (first_routed(config)..).zip(&config.routed) {
            let key = &plan.delivery.key;
            if control.routed.borrow().contains_key(key) {
                continue;
            }
            control.commands.restore_pause(control, key);
            let feed = self.start_routed(control, plan, placement.shard(number, 0), workers);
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
        source: &Rc<provisioning::Source>,
    ) -> Result<(), Failure> {
        let (plan, unreadable) = (&source.plan, |why| (reason::STATE_UNREADABLE, why));
        self.check(&plan.key)?;
        self.imports.check(&plan.key).map_err(unreadable)?;
        let (selection, first) = (&source.options.selection, source.first_topic);
        let saved =
            mirror_start_with(plan, selection, first, &self.files, source.placement, wall());
        let saved = saved.map_err(unreadable)?;
        set_all_aside(&plan.key, &saved.set_aside).map_err(unreadable)?;
        let file = self.files.control(&plan.key);
        monoio::spawn(provisioning::run(control.clone(), source.clone(), saved, file));
        Ok(())
    }

    fn start_routed(
        &self,
        control: &Control,
        plan: &RoutedPlan,
        shard: u16,
        workers: &mut Workers,
    ) -> Result<FeedId, Failure> {
        let (key, unreadable) = (&plan.delivery.key, |why| (reason::CHECKPOINT_UNREADABLE, why));
        self.check(key)?;
        self.imports.check(key).map_err(unreadable)?;
        let saved = routed_start(plan, &self.files).map_err(unreadable)?;
        set_all_aside(key, &saved.set_aside).map_err(unreadable)?;
        if let Some(text) = saved.unused_slot(plan) {
            tracing::warn!(source = %key, "{text}");
        }
        let (id, accept_gap) = (control.next_feed_id(), self.accept_gap.contains(key));
        let opened = saved.open(id, &self.imports.plan(plan), accept_gap);
        let (spec, refused) = opened.map_err(unreadable)?;
        if let Some(why) = refused {
            let text = "checkpoint discarded (on_corrupt_state = \"reset\")";
            tracing::warn!(source = %key, why, "{text}");
        }
        let worker = workers
            .connect(plan, control.shards.port(shard, id))
            .map_err(|error| (reason::START_FAILED, super::StartError::Io(error).to_string()))?;
        control.shards.send(shard, ShardCommand::AddRouted(Box::new(spec), worker));
        Ok(control.register_feed(FeedHome { shard }))
    }

    fn check(&self, source: &str) -> Result<(), Failure> {
        self.failed.get(source).map_or(Ok(()), |why| Err((reason::START_FAILED, why.clone())))
    }
}

/// The sources that have not started, each with the cause.
pub(super) fn failures(control: &Control) -> BTreeMap<SourceKey, String> {
    let failed = control.source_findings().into_iter().filter(is_failure);
    failed.map(|finding| (finding.source, finding.condition.detail)).collect()
}

pub(super) fn is_failure(finding: &SourceFinding) -> bool {
    [reason::STATE_UNREADABLE.code, reason::START_FAILED.code].contains(&finding.condition.reason)
}

fn finding(control: &Control, source: &SourceKey, (reason, why): Failure) -> SourceFinding {
    let condition = condition(reason, why, control.clock.now());
    SourceFinding { source: source.clone(), topic: None, condition }
}

fn set_all_aside(source: &SourceKey, files: &[String]) -> Result<(), String> {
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
