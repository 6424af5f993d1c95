//! The part of `tidegate check` that connects to clusters and databases.
//!
//! [`inventory`] sends each cluster the read-only requests that a daemon sends at its start, and
//! [`database`] does the same for each captured database. [`validate`] and [`routed`] compare the
//! replies with the plan and the saved positions, without I/O. [`alias`] detects one server that is
//! configured as two clusters. [`access`] reads the user's grants, and [`rights`] compares them
//! with what each source needs. [`selection`] expands the patterns of mirrors beforehand.

mod access;
mod alias;
mod bbr;
mod brief;
mod database;
pub(crate) mod dry_run;
mod files;
mod gateway;
mod iggy_routed;
mod inventory;
mod mqtt;
mod poller;
mod rights;
mod routed;
mod selection;
mod snapshots;
mod standbys;
mod validate;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use self::inventory::{SavedPositions, Survey};
use self::selection::Selected;
use crate::config::{Config, MirrorPlan, OnCorruptState, RoutedPlan, SourcePlan};
use crate::control::import::{self, Import};
use crate::control::saved::routed_start;
use crate::ingest::postgres_cdc::membership::Membership;
use crate::ingest::postgres_cdc::partitions::Partitions;
use crate::ingest::postgres_cdc::schemas::Roster;
use crate::ops::clusters::Clusters;
use crate::ops::finding::{Class, Finding};
use crate::shard::driver::resolve::{Resolver, ResolverThread};
use crate::shard::driver::runtime::{IoDriver, Runtimes};
use crate::statefile::guarded::GuardedTable;
use crate::statefile::inspect::{FoundFile, newest_feeds};
use crate::statefile::routed::{Checkpoint, RoutedState};
use crate::statefile::{CaptureState, FeedState, StateFiles};

/// Up to this many topics get the same note individually.
const LISTED_TOPICS: usize = 3;

/// Checks the plan against its clusters. `running` is true if a daemon holds the state `files`.
pub(crate) fn check(plan: &Config, files: &StateFiles, running: bool) -> Vec<Finding> {
    let mirrors: Vec<Option<Vec<FeedState>>> =
        plan.mirrors.iter().map(|source| saved_of(&source.key, source, files)).collect();
    // A running daemon moves the position during the check, so the saved one would not match.
    let captures = plan.routed.iter().filter(|source| source.capture().is_some());
    let captures = captures.map(|plan| {
        let (mut saved, guarded) = saved_slot(plan, files).unzip();
        saved.iter_mut().for_each(|it| drop(Roster::take(&mut it.tables)));
        saved.iter_mut().for_each(|it| drop(Partitions::take(&mut it.tables)));
        let publication = plan.capture().map(|it| &it.publication);
        let members = saved.as_mut().map(|it| (Membership::take(&mut it.tables), &it.publication));
        let members = members.filter(|(_, of)| Some(*of) == publication).map(|(it, _)| it);
        ((saved.filter(|_| !running), members.unwrap_or_default()), guarded.unwrap_or_default())
    });
    let (captures, guarded) = captures.unzip();
    let imports = import::pending(plan, files).into_iter();
    let imports = imports.filter(|(_, import)| import.as_ref().is_ok_and(Import::needs_slot));
    let saved = SavedPositions {
        mirrors: mirrors.clone(),
        captures,
        guarded,
        imported_slots: imports.map(|(source, _)| source.clone()).collect(),
    };
    let surveyed = Runtimes::new(IoDriver::Epoll)
        .build()
        .and_then(|(mut runtime, _)| runtime.block_on(ask(plan, saved)));
    let (selected, survey) = match surveyed {
        Ok(answers) => answers,
        Err(error) => {
            return vec![Finding {
                class: Class::Other,
                subject: "connections".to_owned(),
                seen: error.to_string(),
                expected: "a socket and a thread to resolve names".to_owned(),
                advice: "check the limits of this user: ulimit -n, ulimit -u".to_owned(),
            }];
        }
    };
    let mut findings = validate::clusters(&survey);
    let reached = survey.clusters().filter(|(_, answers)| answers.is_reached());
    findings.extend(reached.flat_map(|(key, of)| gateway::findings(plan, key, of.round_trip)));
    for ((listed, selected), mut saved) in plan.mirrors.iter().zip(&selected).zip(mirrors) {
        // An unreachable cluster is reported once.
        let is_reached =
            [&listed.from, &listed.to].iter().all(|it| survey.reached(&it.key).is_some());
        if has_patterns(plan, listed) && (is_reached || selected.failure.is_none()) {
            findings.extend(selected.findings(listed));
        }
        let (unused, options) = (selected.unused(), plan.mirror_options(&listed.key));
        let is_known = |it: &FeedState| {
            let is_listed = || listed.topics.iter().any(|of| of.upstream == it.upstream);
            !options.selection.cut_over.contains(&it.upstream)
                && (selected.failure.is_none() || is_listed())
        };
        saved
            .iter_mut()
            .for_each(|all| all.retain(|it| is_known(it) && !unused.contains(&it.upstream)));
        let control =
            files.control(&listed.key).without_superseded(saved.as_deref().unwrap_or(&[]));
        validate::source(
            &selected.plan,
            &survey,
            saved.as_deref(),
            &control,
            running,
            &mut findings,
        );
    }
    for source in &plan.routed {
        findings.extend(upstream_findings(source, &survey));
        findings.extend(routed::findings(source, &survey, running));
    }
    findings.extend(bbr::findings(plan, &survey));
    findings.extend(rights::findings(plan, &selected, &survey));
    findings.extend(alias::findings(&expanded(plan, &selected), &survey));
    brief::shorten(join_notes(findings))
}

fn upstream_findings(
    RoutedPlan { delivery, source, .. }: &RoutedPlan,
    survey: &Survey,
) -> Vec<Finding> {
    match source {
        SourcePlan::Poller(plan) => Vec::from_iter(poller::finding(delivery, plan)),
        SourcePlan::Mqtt(plan) => Vec::from_iter(mqtt::finding(delivery, plan)),
        SourcePlan::File(plan) => files::findings(delivery, plan),
        SourcePlan::RoutedMirror(plan) => iggy_routed::findings(delivery, plan, survey),
        // The survey asks the databases, and the other kinds have no upstream to ask.
        SourcePlan::PostgresCdc(..) | SourcePlan::PostgresPoll(_) => Vec::new(),
        SourcePlan::Http(_) | SourcePlan::Plugin(_) | SourcePlan::Random(_) => Vec::new(),
    }
}

fn has_patterns(config: &Config, mirror: &MirrorPlan) -> bool {
    !config.mirror_options(&mirror.key).selection.patterns.is_empty()
}

/// Expands the patterns of each mirror, and then surveys all topics.
async fn ask(config: &Config, saved: SavedPositions) -> io::Result<(Vec<Selected>, Survey)> {
    let mut selected = Vec::new();
    for mirror in &config.mirrors {
        selected.push(if has_patterns(config, mirror) {
            let resolver = Resolver::new(ResolverThread::for_clusters(&config.access)?)?;
            let clusters = Clusters::new(mirror, &resolver);
            let selected = Selected::ask(config, mirror, &clusters).await;
            clusters.close().await;
            selected
        } else {
            Selected::listed(mirror)
        });
    }
    let survey = Survey::take(&expanded(config, &selected), saved).await?;
    Ok((selected, survey))
}

/// The configuration with these mirrors in place of its own.
fn expanded(config: &Config, selected: &[Selected]) -> Config {
    let mirrors = selected.iter().map(|it| Arc::new(it.plan.clone())).collect();
    Config { mirrors, ..config.clone() }
}

/// Joins the notes that say the same about more than [`LISTED_TOPICS`] topics of one source.
fn join_notes(findings: Vec<Finding>) -> Vec<Finding> {
    let key = |finding: &Finding| {
        let (source, _) = finding.subject.split_once(": ")?;
        (finding.class == Class::Note).then(|| (source.to_owned(), finding.seen.clone()))
    };
    let mut counts: HashMap<_, usize> = HashMap::new();
    findings.iter().filter_map(key).for_each(|key| *counts.entry(key).or_default() += 1);
    let joined = |mut finding: Finding| {
        let count = key(&finding).and_then(|key| counts.get_mut(&key));
        match count {
            Some(0) => return None,
            Some(count) if *count > LISTED_TOPICS => {
                let others = std::mem::take(count) - 1;
                finding.subject = format!("{} and {others} more topics", finding.subject);
            }
            _ => {}
        }
        Some(finding)
    };
    findings.into_iter().filter_map(joined).collect()
}

/// The newest entries of a source; `None` if an unreadable file would prevent its start.
fn saved_of(key: &str, source: &MirrorPlan, files: &[FoundFile]) -> Option<Vec<FeedState>> {
    let ours = || files.iter().filter(|file| &*file.source == key);
    let broken = ours().any(|file| file.state.is_err());
    if broken && source.on_corrupt_state == OnCorruptState::Fail {
        return None;
    }
    Some(newest_feeds(ours().filter_map(|file| file.state.as_ref().ok())))
}

/// The entry that a capture would continue from. `None` also if it would not start, which the
/// offline check reports.
fn saved_slot(plan: &RoutedPlan, files: &StateFiles) -> Option<(CaptureState, Vec<GuardedTable>)> {
    let RoutedState { delivery, checkpoint } = routed_start(plan, files).ok()?.entry?;
    let Checkpoint::Slot(slot, _, guarded) = checkpoint else { return None };
    Some((delivery.with_slot(*slot), guarded))
}
