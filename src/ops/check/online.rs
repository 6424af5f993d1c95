//! The part of `tidegate check` that connects to clusters and databases.
//!
//! [`inventory`] sends each cluster the read-only requests that a daemon sends at its start, and
//! [`database`] does the same for each captured database. [`validate`] and [`routed`] compare the
//! replies with the plan and the saved positions, without I/O. [`alias`] detects one server that is
//! configured as two clusters. [`rights`] compares the user's grants
//! with what each source needs. [`selection`] expands the patterns of mirrors beforehand, and
//! [`second_copies`] finds the topics that would arrive twice.

mod alias;
mod bbr;
mod broker;
mod database;
pub(crate) mod dry_run;
mod files;
mod gateway;
mod host_names;
mod inventory;
mod nodes;
mod number_columns;
mod rights;
mod routed;
mod second_copies;
mod selection;
mod snapshots;
mod validate;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use self::inventory::{Inventory, SavedPositions};
use self::selection::Selected;
use crate::config::{
    Config, DeliveryPlan, MirrorPlan, OnCorruptState, PollerPlan, RoutedPlan, SourcePlan,
};
use crate::control::import::{self, Import};
use crate::control::saved::routed_start;
use crate::ingest::poller::probe;
use crate::ingest::postgres_cdc::membership::PublicationMembers;
use crate::ingest::postgres_cdc::setup::SlotOwnership;
use crate::ingest::postgres_cdc::{publication_change, table_record};
use crate::ingest::source::SourceError;
use crate::net::resolve::{Resolver, ResolverThread};
use crate::ops::check::used_destinations;
use crate::ops::clusters::MirrorClusters;
use crate::ops::finding::{Class, Finding};
use crate::os::runtime::run_on_own_runtime;
use crate::statefile::guarded::GuardedTable;
use crate::statefile::inspect::{FoundFile, newest_feeds};
use crate::statefile::routed::{Checkpoint, RoutedState};
use crate::statefile::{CaptureState, FeedState, StateFiles};
use crate::workers::poller::PollerClient;

/// Up to this many topics get the same note individually.
const LISTED_TOPICS: usize = 3;

/// Checks the plan against its clusters. `running` is true if a daemon holds the state `files`.
pub(crate) fn check(plan: &Config, files: &StateFiles, running: bool) -> Vec<Finding> {
    let mirrors: Vec<Option<Vec<FeedState>>> =
        plan.mirrors.iter().map(|source| saved_of(source, files)).collect();
    let saved = saved_positions(plan, files, mirrors.clone(), running);
    let (selected, inventory) = match run_on_own_runtime(ask(plan, saved)) {
        Ok(answers) => answers,
        Err(error) => {
            let expected = "a socket and a thread to resolve names";
            let advice = "check the limits of this user: ulimit -n, ulimit -u";
            return vec![Finding::new(
                Class::Other,
                "connections",
                error.to_string(),
                expected,
                advice,
            )];
        }
    };
    let mut findings = validate::clusters(&inventory);
    findings.extend(validate::read_only_destinations(plan, &inventory));
    let reached = inventory.clusters().filter(|(_, answers)| answers.is_reached());
    findings.extend(reached.flat_map(|(key, of)| gateway::findings(plan, key, of.round_trip)));
    for ((listed, selected), mut saved) in plan.mirrors.iter().zip(&selected).zip(mirrors) {
        // An unreachable cluster is reported once.
        let is_reached =
            [&listed.from, &listed.to].iter().all(|it| inventory.reached(&it.key).is_some());
        if has_patterns(listed) && (is_reached || selected.failure.is_none()) {
            findings.extend(selected.findings(listed));
        }
        let unused = selected.unused();
        let is_known = |it: &FeedState| {
            let is_listed = || listed.topics.iter().any(|of| of.upstream == it.upstream);
            !listed.selection.cut_over.contains(&it.upstream)
                && (selected.failure.is_none() || is_listed())
        };
        saved
            .iter_mut()
            .for_each(|all| all.retain(|it| is_known(it) && !unused.contains(&it.upstream)));
        let saved = saved.as_deref();
        let control = files.control(&listed.key).without_superseded(saved.unwrap_or(&[]));
        let facts = validate::MirrorFacts { inventory: &inventory, control: &control, running };
        validate::source(&selected.plan, saved, facts, &mut findings);
    }
    for source in &plan.routed {
        findings.extend(upstream_findings(source, files, &inventory, running));
        let used = used_destinations(source, files);
        findings.extend(routed::findings(source, &used, &inventory, running));
        findings.extend(validate::mirrored_destinations(&source.delivery, &inventory));
    }
    findings.extend(bbr::findings(plan, &inventory));
    findings.extend(rights::findings(plan, &selected, &inventory));
    findings.extend(alias::findings(&expanded(plan, &selected), &inventory));
    shorten(join_notes(findings))
}

/// The positions from which a start would continue. `mirrors` has the entries of each mirror.
fn saved_positions(
    plan: &Config,
    files: &StateFiles,
    mirrors: Vec<Option<Vec<FeedState>>>,
    running: bool,
) -> SavedPositions {
    // A running daemon moves the position during the check, so the saved one would not match.
    let captures = plan.routed.iter().filter(|source| source.capture().is_some());
    let captures = captures.map(|plan| {
        let (mut saved, guarded) = saved_slot(plan, files).unzip();
        let publication = plan.capture().map(|it| &it.publication);
        let members =
            saved.as_mut().map(|it| (PublicationMembers::take(&mut it.tables), &it.publication));
        let members = members.filter(|(_, of)| Some(*of) == publication).map(|(it, _)| it);
        saved.iter_mut().for_each(|it| table_record::keep_only_names(&mut it.tables));
        ((saved.filter(|_| !running), members.unwrap_or_default()), guarded.unwrap_or_default())
    });
    let (captures, guarded) = captures.unzip();
    let imports = import::pending(plan, files, |_| true).into_iter();
    let imports = imports.filter(|(_, import)| import.as_ref().is_ok_and(Import::needs_slot));
    let used = plan.routed.iter().map(|source| used_destinations(source, files));
    let imported_slots = imports.map(|(source, _)| source.clone()).collect();
    let owner = |it: &RoutedPlan| Some((it.delivery.key.clone(), slot_ownership(it, files)?));
    let slot_owners = plan.routed.iter().filter_map(owner).collect();
    let used_destinations = used.collect();
    SavedPositions { used_destinations, mirrors, captures, guarded, imported_slots, slot_owners }
}

fn upstream_findings(
    routed: &RoutedPlan,
    state: &StateFiles,
    inventory: &Inventory,
    running: bool,
) -> Vec<Finding> {
    if let Some(risk) = host_names::clear_text_finding(routed) {
        return vec![risk];
    }
    let RoutedPlan { delivery, source, .. } = routed;
    match source {
        SourcePlan::Poller(plan) => Vec::from_iter(poller_finding(delivery, plan)),
        SourcePlan::Mqtt(plan) => Vec::from_iter(broker::finding(routed, plan, state, running)),
        SourcePlan::File(plan) => files::findings(delivery, plan),
        SourcePlan::RoutedMirror(plan) => {
            routed::upstream_cluster_findings(delivery, plan, inventory)
        }
        SourcePlan::PostgresCdc(_) => Vec::from_iter(publication_finding(routed, state, running)),
        // The inventory asks the databases, and the other kinds have no upstream to ask.
        SourcePlan::PostgresPoll(_) => Vec::new(),
        SourcePlan::Http(_) | SourcePlan::Plugin(_) | SourcePlan::Random(_) => Vec::new(),
    }
}

/// The state of a running capture does not show yet whether its stop will be orderly.
fn publication_finding(source: &RoutedPlan, files: &StateFiles, running: bool) -> Option<Finding> {
    let (saved, _) = saved_slot(source, files)?;
    let may_repeat = !running && !saved.clean_stop;
    let found = publication_change::finding(source.capture()?, &saved, may_repeat)?;
    routed::judged(&source.delivery, &found, None)
}

fn has_patterns(mirror: &MirrorPlan) -> bool {
    !mirror.selection.patterns.is_empty()
}

/// Expands the patterns of each mirror, and then takes the inventory of all topics.
async fn ask(config: &Config, saved: SavedPositions) -> io::Result<(Vec<Selected>, Inventory)> {
    let mut selected = Vec::new();
    for mirror in &config.mirrors {
        selected.push(if has_patterns(mirror) {
            let resolver = Resolver::new(ResolverThread::for_clusters(&config.clusters)?)?;
            let clusters = MirrorClusters::new(mirror, &resolver);
            let selected = Selected::ask(config, mirror, &clusters).await;
            clusters.close().await;
            selected
        } else {
            Selected::listed(mirror)
        });
    }
    let inventory = Inventory::take(&expanded(config, &selected), saved).await?;
    Ok((selected, inventory))
}

/// The configuration with these mirrors in place of its own.
fn expanded(config: &Config, selected: &[Selected]) -> Config {
    let mirrors = selected.iter().map(|it| Arc::new(it.plan.clone())).collect();
    Config { mirrors, ..config.clone() }
}

/// Joins the notes that say the same about more than [`LISTED_TOPICS`] topics of one source.
fn join_notes(findings: Vec<Finding>) -> Vec<Finding> {
    let key = |finding: &Finding| {
        let is_of_topic = finding.class == Class::Note && finding.source() != finding.subject;
        is_of_topic.then(|| (finding.source().to_owned(), finding.seen.clone()))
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
fn saved_of(source: &MirrorPlan, files: &[FoundFile]) -> Option<Vec<FeedState>> {
    let ours = || files.iter().filter(|file| file.source == source.key);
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
    slot.has_position().then(|| (delivery.with_slot(*slot), guarded))
}

/// What a start would know about the owner of a capture's slot. `None` for another kind of source,
/// and for a capture that would not start.
fn slot_ownership(plan: &RoutedPlan, files: &StateFiles) -> Option<SlotOwnership> {
    let capture = plan.capture()?;
    let saved = routed_start(plan, files).ok()?;
    let entry = match saved.entry.as_ref().map(|entry| &entry.checkpoint) {
        Some(Checkpoint::Slot(slot, ..)) => Some(&**slot),
        _ => None,
    };
    let has_reset_record = saved.carried.iter().any(RoutedState::is_reset_record);
    let was_reset = entry.is_none() && (has_reset_record || !saved.set_aside.is_empty());
    Some(SlotOwnership::of(capture, entry, was_reset))
}

/// Asks the server of an Elasticsearch or InfluxDB source for its first row.
fn poller_finding(delivery: &DeliveryPlan, plan: &Arc<PollerPlan>) -> Option<Finding> {
    let mut client = PollerClient::new(plan.clone());
    let (class, seen, advice) = match probe(plan, |query| client.fetch(query)) {
        Ok(true) => return None,
        Ok(false) => {
            let advice = "if the server has rows, correct the query and the name of the time field";
            (Class::Note, "the query finds no row".to_owned(), advice)
        }
        Err(SourceError::Retry(reason, detail)) => {
            let advice = "start the server, or correct url, ca_file, the credentials or the query";
            (Class::Peer, format!("{}: {detail}", reason.code), advice)
        }
        Err(error) => {
            let problem = error.into_problem();
            let seen = format!("{}: {}", problem.reason.code, problem.detail);
            (Class::Other, seen, "change the key that is named")
        }
    };
    let subject = format!("sources.{}", delivery.key);
    let expected = "a reply with the first row";
    Some(Finding::new(class, subject, seen, expected, advice))
}

/// A source shows this many findings of one kind, and counts the others.
const FINDINGS_PER_KIND: usize = 10;

/// Keeps the report about a source with many topics short.
/// The findings of one kind share their source, class, expectation and first words.
fn shorten(findings: Vec<Finding>) -> Vec<Finding> {
    let mut kept: Vec<Finding> = Vec::new();
    // The count of each kind, and the place of the last one that is shown.
    let mut kinds = HashMap::new();
    for finding in findings {
        let source = finding.source().to_owned();
        let words = finding.seen.split(' ').filter(|word| word.chars().all(char::is_alphabetic));
        let words: String = words.take(3).collect();
        let kind = (source, finding.class.as_str(), finding.expected.clone(), words);
        let (count, last) = kinds.entry(kind).or_insert((0, 0));
        *count += 1;
        if *count <= FINDINGS_PER_KIND {
            *last = kept.len();
            kept.push(finding);
        }
    }
    for (count, last) in kinds.into_values().filter(|(count, _)| *count > FINDINGS_PER_KIND) {
        kept[last].subject += &format!(" and {} more topics", count - FINDINGS_PER_KIND);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_counted_after_ten_and_hides_no_other() {
        let full =
            |n| Finding::note(format!("sources.a: s/{n}"), format!("partition {n} ends at 7"));
        let other = Finding::note("sources.a: s/x", "does not exist");
        let shown = shorten((0..1000).map(full).chain([other.clone()]).collect());
        assert_eq!((shown.len(), shown.last()), (11, Some(&other)));
        assert_eq!(shown[9].subject, "sources.a: s/9 and 990 more topics");
    }
}
