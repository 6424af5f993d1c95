//! The daemon's task that repeats a [`Check`] for one mirror.
//!
//! Only a mirror that syncs offsets or permissions is treated as a standby, and reports its
//! readiness. Any other mirror runs this task only to copy empty streams.

use std::cell::RefCell;

use super::{Check, Mode, Names};
use crate::config::MirrorPlan;
use crate::control::Control;
use crate::control::mirror::provision::task::{MirrorTask, REPLY_GRACE};
use crate::iggy_client::admin::{AdminClient, ClusterAdmin};
use crate::status::readiness::{ConcernKind, CutoverConcern, ReadinessStatus, RepeatedCheck};

/// The least pause after a check, in multiples of its duration. A check reads every user and lists
/// every stream.
const PAUSE_FACTOR: u32 = 9;

/// What the task shares with the rest of the control thread.
#[derive(Default)]
pub(in crate::control) struct ReadinessWatch {
    checked: RefCell<RepeatedCheck>,
}

impl ReadinessWatch {
    /// The whole report of a standby. `offsets` is the part of the offset sync, if there is one.
    pub fn status(
        &self,
        plan: &MirrorPlan,
        offsets: Option<RepeatedCheck>,
    ) -> Option<ReadinessStatus> {
        let own = is_standby(plan).then(|| self.checked.borrow())?;
        let mut report = offsets.as_ref().map(RepeatedCheck::report).unwrap_or_default();
        report.extend(own.report());
        if offsets.is_none() {
            let detail = "consumer groups are not compared: set sync_consumer_offsets = true";
            report.warn(ConcernKind::OffsetsUnchecked, detail.to_owned());
        }
        Some(ReadinessStatus { checked_at: offsets.map_or(own.at, |it| it.at.min(own.at)), report })
    }
}

fn is_standby(plan: &MirrorPlan) -> bool {
    plan.sync_consumer_offsets.is_some() || plan.sync_permissions
}

/// Logs new entries of the report, apart from those that are normal or have a finding of their own.
pub(in crate::control) fn log(source: &str, new: Vec<CutoverConcern>) {
    let quiet = [
        ConcernKind::StandaloneConsumers,
        ConcernKind::GroupsBehind,
        ConcernKind::Offsets,
        ConcernKind::CheckFailed,
    ];
    for CutoverConcern { kind, detail, .. } in
        new.into_iter().filter(|it| !quiet.contains(&it.kind))
    {
        tracing::warn!(source, kind = kind.to_string(), "before a cutover: {detail}");
    }
}

/// Runs checks until the source is ending.
pub(in crate::control) async fn run(
    control: &Control,
    source: &MirrorTask,
    [up, down]: [AdminClient; 2],
) {
    let plan = &*source.plan;
    let watch = &source.readiness;
    let is_allowed = || !source.is_paused() && !source.ending.is_set();
    let moved_users = &RefCell::default();
    while !source.ending.is_set() {
        let began = control.clock.now().mono;
        if is_allowed() && (is_standby(plan) || source.has_empty_streams()) {
            for cluster in [&up, &down] {
                cluster.set_outage(control.clusters.missing_majority(cluster.key()));
            }
            let others = other_mirrors(control, source);
            let names =
                Names::new(&plan.topics, &plan.selection).without(&source.cut_over_topics());
            let mode = Mode::Apply(&is_allowed);
            let check =
                Check { plan, names: &names, others: &others, moving: None, mode, moved_users };
            let work = async {
                if is_standby(plan) {
                    let (report, is_complete) = check.run(&up, &down).await;
                    let at = is_complete.then(|| control.clock.now().wall.0);
                    log(&plan.key, watch.checked.borrow_mut().update(report, at));
                } else {
                    check.copy_streams(&up, &down).await;
                }
            };
            source.ending.within(REPLY_GRACE, work).await;
        }
        let pause = control.clock.now().mono.since(began) * PAUSE_FACTOR;
        let mut pause = pause.clamp(plan.discovery_interval, longest_pause(source));
        if plan.sync_consumer_offsets.is_some() && !plan.sync_permissions {
            // Such a check only reports the permissions, for which it lists every topic.
            source.with_watched_replies(|replies| pause = pause.max(replies.silent_pause()));
        }
        source.ending.wait(pause).await;
    }
}

/// A check that waited for a silent cluster must not delay the next one for long.
fn longest_pause(source: &MirrorTask) -> std::time::Duration {
    source.plan.max_retry_interval.max(source.plan.discovery_interval)
}

fn other_mirrors(control: &Control, source: &MirrorTask) -> Vec<Names> {
    let mirrors = control.mirrors.borrow();
    let others = mirrors.iter().filter(|it| it.plan.key != source.plan.key);
    let others = others.filter(|it| it.plan.to.key == source.plan.to.key);
    others.map(|it| Names::new(&it.plan.topics, &it.plan.selection)).collect()
}
