//! `tidegate check`: reports the problems that can be found before a start, each with advice.
//!
//! The offline part reads the configuration with its secrets. It reads the state directory without
//! the lock, so it can run beside a daemon. [`online`] adds the checks of clusters and
//! databases.

mod group;
pub(crate) mod online;
pub(crate) mod reload;

use std::io::ErrorKind;

use super::exit::Exit;
use super::finding::{Class, Finding};
use super::route_mapping;
use super::state::saved::{Location, SavedState};
use super::statedir::{self, StateDirError};
use crate::batch::{FeedId, TopicName};
use crate::config::http::listener::TlsFiles;
use crate::config::{
    Abi, Assertion, Config, ConfigError, OnCorruptState, Partitions, RoutedPlan, SourcePlan,
};
use crate::control;
use crate::control::saved::{refuse_routed_entries, routed_start};
use crate::control::sizing::Sizing;
use crate::ingest::sample;
use crate::net::server_tls;
use crate::statefile::StateFiles;
use crate::statefile::inspect::FoundFile;
use crate::status::advice::{AdviceNames, Advisor};
use crate::status::{numeric_names, reason};
use crate::workers::http::{bind, by_address};
use crate::workers::plugin::inspect;

/// The result of a check.
pub(crate) struct CheckResult {
    /// The gravest come first.
    pub findings: Vec<Finding>,
    /// The shards and buffers that a start would use. `None` if a finding says why it cannot.
    pub sizing: Option<Sizing>,
}

/// Checks the configuration and the saved state, and unless `is_offline` also the servers.
pub(crate) fn check(mut plan: Config, is_offline: bool) -> CheckResult {
    let mut findings = if is_offline { Vec::new() } else { route_mapping::fetch_all(&mut plan) };
    let dir = &plan.daemon.state_dir;
    let files = match statedir::read(dir) {
        Err(StateDirError::Missing(_)) if plan.is_translated() => Ok(StateFiles::default()),
        files => files,
    };
    let holder = statedir::holder(dir);
    let mut saved = SavedState::default();
    let files = files.map(|files| {
        if is_offline && plan.coordination.is_some() {
            return files;
        }
        saved = SavedState::with_local(&plan, files);
        std::mem::take(&mut saved.files)
    });
    findings.extend(offline(&plan, &files, holder));
    findings.extend(unavailable_findings(&saved));
    let sizing = Sizing::plan(&plan, files.as_deref().unwrap_or_default());
    if let Err(error) = &sizing {
        // The error already includes advice.
        let note = Finding::note("daemon", error.to_string());
        findings.push(Finding { class: Class::Config, ..note });
    }
    findings.extend(plan.routed.iter().flat_map(|it| plugin_findings(it, is_offline)));
    findings.extend(group::findings(&plan, is_offline));
    if !is_offline {
        let files = files.unwrap_or_default();
        let known = with_known_state(&plan, &saved);
        findings.extend(online::check(&known, &files, holder.is_some() || saved.has_members));
    }
    let advisor = Advisor::new(&plan).running(holder.is_some() || saved.has_members);
    CheckResult { findings: advise_and_sort(findings, &advisor), sizing: sizing.ok() }
}

/// Checks only the servers, for a configuration on which no daemon runs.
pub(crate) fn check_servers(plan: &Config, files: &StateFiles) -> Vec<Finding> {
    advise_and_sort(online::check(plan, files, false), &Advisor::new(plan).running(false))
}

/// Checks only what does not depend on the machine that will run the configuration.
pub(crate) fn check_file(plan: &Config) -> CheckResult {
    let findings = plan_findings(plan);
    CheckResult { findings: advise_and_sort(findings, &Advisor::new(plan)), sizing: None }
}

fn advise_and_sort(mut findings: Vec<Finding>, advisor: &Advisor) -> Vec<Finding> {
    for finding in &mut findings {
        let template = std::mem::take(&mut finding.advice);
        finding.advice = advisor.advise(template, &names_of(finding)).into();
    }
    findings.sort_by_key(|finding| finding.class);
    findings
}

/// The source of a finding whose subject starts with `sources.<key>`.
fn names_of(finding: &Finding) -> AdviceNames {
    let rest = finding.subject.strip_prefix("sources.");
    AdviceNames::default().with_some("source", rest.and_then(|it| it.split([':', '.', ' ']).next()))
}

/// Checks the plan, this machine and the state directory.
fn offline(
    plan: &Config,
    files: &Result<StateFiles, StateDirError>,
    holder: Option<u32>,
) -> Vec<Finding> {
    let mut findings = plan_findings(plan);
    findings.extend(listener_findings(plan, holder.is_some()));
    let dir = &plan.daemon.state_dir;
    if let Some(pid) = holder {
        let seen = format!("in use by process {pid}: a daemon runs on {}", dir.display());
        findings.push(Finding::note("daemon.state_dir", seen));
    }
    match files {
        Ok(files) => {
            // A start creates the directory of a translated configuration.
            let existing = dir.ancestors().find(|it| it.exists()).unwrap_or(dir);
            if let Err(error) = statedir::probe_writable(existing) {
                findings.push(state_finding(&error));
            }
            findings.extend(files.iter().filter_map(|file| file_finding(plan, file)));
            findings.extend(plan.routed.iter().filter_map(|it| checkpoint_finding(it, files)));
            let used = plan.routed.iter().map(|it| (it, used_destinations(it, files)));
            findings.extend(used.filter_map(|(source, used)| numeric_finding(source, &used)));
            findings.extend(import_findings(plan, files));
            findings.extend(plan.mirrors.iter().filter_map(|mirror| {
                let why = refuse_routed_entries(&files.of(&mirror.key)).err()?;
                let note = Finding::note(format!("sources.{}", mirror.key), why);
                Some(Finding { class: Class::State, ..note })
            }));
        }
        Err(error) => findings.push(state_finding(error)),
    }
    findings
}

/// The findings that follow from the configuration alone.
fn plan_findings(plan: &Config) -> Vec<Finding> {
    let mut findings = plan_notes(plan);
    let refusals = plan.refused.iter().flat_map(|source| &source.errors);
    findings.extend(refusals.map(|error| Finding { class: Class::Config, ..warning(plan, error) }));
    findings.extend(plan.warnings.iter().map(|it| warning(plan, it)));
    findings.extend(check_assertions(plan));
    findings
}

/// The destinations that a source has used without naming them, such as those of a `topic_column`,
/// and that it can use again.
fn used_destinations(source: &RoutedPlan, files: &StateFiles) -> Vec<TopicName> {
    let entry = routed_start(source, files).ok().and_then(|saved| saved.entry);
    let named = source.delivery.literals();
    let used = entry.into_iter().flat_map(|entry| entry.delivery.destinations.into_keys());
    used.filter(|topic| source.delivery.can_choose(topic) && !named.contains(topic)).collect()
}

/// Reports those of the used `destinations` that the source refuses for their numeric names.
fn numeric_finding(source: &RoutedPlan, destinations: &[TopicName]) -> Option<Finding> {
    let plan = &source.delivery;
    let is_refused =
        |to: &&TopicName| plan.routing.admission.refuses_as_numeric(&to.stream, &to.topic);
    let numeric = Vec::from_iter(destinations.iter().filter(is_refused));
    let seen = numeric_names::describe(&numeric)?;
    let subject = format!("sources.{}: {}", plan.key, reason::NUMERIC_NAME.code);
    let advice = numeric_names::advice_for(plan, &numeric);
    Some(Finding::new(Class::Risk, subject, seen, numeric_names::EXPECTED, advice))
}

fn plan_notes(plan: &Config) -> Vec<Finding> {
    let mut notes = Vec::new();
    for source in &plan.mirrors {
        if source.partitions == Partitions::Balanced {
            notes.push(Finding::note(
                format!("sources.{}.partitions", source.key),
                "\"balanced\" delivers at least once and unordered; \"preserve\" delivers exactly \
                 once and in order",
            ));
        }
    }
    for (key, cluster) in &plan.clusters {
        let is_mirrored =
            plan.mirrors.iter().any(|s| s.from.key == cluster.key || s.to.key == cluster.key);
        let is_read = plan.routed.iter().filter_map(|it| it.mirror()).any(|it| it.from.key == *key);
        if !is_mirrored
            && !is_read
            && !plan.routed.iter().any(|it| it.delivery.to.key == cluster.key)
        {
            notes.push(Finding::note(format!("clusters.{key}"), "used by no source"));
        }
    }
    notes
}

/// Reports a setting that is valid but probably unintended.
fn warning(plan: &Config, warning: &ConfigError) -> Finding {
    let line = warning.at.map_or_else(String::new, |at| format!(" on line {}", at.line));
    let file = if plan.is_translated() { format!(" in {}", warning.file) } else { String::new() };
    let subject = format!("{}{line}{file}", warning.key);
    let advice = warning.advice.clone();
    Finding::new(Class::Warning, subject.trim_start(), &warning.seen, &warning.expected, advice)
}

/// Leaves out the sources of which only a cache could be compared with the clusters.
fn with_known_state(plan: &Config, saved: &SavedState) -> Config {
    let mut known = plan.clone();
    known.mirrors.retain(|it| saved.require(&it.key).is_ok());
    known.routed.retain(|it| saved.require(&it.delivery.key).is_ok());
    known
}

fn unavailable_findings(saved: &SavedState) -> impl Iterator<Item = Finding> {
    saved.elsewhere.iter().filter_map(|(source, location)| {
        let Location::Unavailable((exit, why)) = location else { return None };
        let class = if *exit == Exit::Peer { Class::Peer } else { Class::State };
        let seen = format!("not checked, because {why}");
        Some(Finding { class, ..Finding::note(format!("sources.{source}"), seen) })
    })
}

// These errors already end with advice.
fn state_finding(error: &StateDirError) -> Finding {
    Finding { class: Class::State, ..Finding::note("daemon.state_dir", error.to_string()) }
}

/// A checkpoint that its source refuses, or a slot that it no longer reads. An unusable file is
/// reported by [`file_finding`].
fn checkpoint_finding(plan: &RoutedPlan, files: &StateFiles) -> Option<Finding> {
    let saved = routed_start(plan, files).ok()?;
    let unused_slot = saved.unused_slot(plan);
    let (class, seen) = match saved.open(FeedId(0), plan, false) {
        Err(why) => (Class::State, why),
        Ok((_, Some(why))) => {
            (Class::Note, format!("{why}; a start discards it (on_corrupt_state = \"reset\")"))
        }
        Ok((_, None)) => (Class::Warning, unused_slot?),
    };
    Some(Finding { class, ..Finding::note(format!("sources.{}", plan.delivery.key), seen) })
}

/// What a start would import, or why it would refuse to.
fn import_findings(plan: &Config, files: &StateFiles) -> impl Iterator<Item = Finding> {
    control::import::pending(plan, files, |_| true).into_iter().map(|(source, import)| {
        let (class, seen) = match import {
            Ok(import) if import.is_passed_over => (Class::Warning, import.text),
            Ok(import) => (Class::Note, import.text),
            Err(why) => (Class::State, why),
        };
        Finding { class, ..Finding::note(format!("sources.{source}.import_state"), seen) }
    })
}

fn file_finding(plan: &Config, file: &FoundFile) -> Option<Finding> {
    let policy = plan.sources().find(|(key, _)| **key == file.source).map(|(_, policy)| policy);
    let seen = match (&file.state, policy) {
        (Err(error), Some(OnCorruptState::Fail)) => {
            let mut note = Finding::note(file.file.clone(), error.to_string());
            let mirror = plan.mirrors.iter().find(|mirror| mirror.key == file.source);
            if let Some(mirror) = mirror.filter(|_| !error.is_newer()) {
                let names = AdviceNames::of(&file.source).with("to", &mirror.to.key);
                note.advice = names.fill_all(reason::STATE_UNREADABLE.advice);
            }
            return Some(Finding { class: Class::State, ..note });
        }
        (Err(error), Some(OnCorruptState::Reset)) => {
            format!("{error}; a start sets it aside (on_corrupt_state = \"reset\")")
        }
        // A bad file of a source that is not configured blocks nothing.
        (Err(error), None) => error.to_string(),
        (Ok(_), None) => {
            format!("no source {:?} in the configuration; kept as it is", file.source)
        }
        (Ok(_), Some(_)) => return None,
    };
    Some(Finding::note(file.file.clone(), seen))
}

/// What a source's library shows without being loaded. Offline, an absent one is only a warning,
/// because the file may be meant for another host.
fn plugin_findings(source: &RoutedPlan, is_offline: bool) -> Vec<Finding> {
    let SourcePlan::Plugin(plan) = &source.source else { return Vec::new() };
    let note = |key: &str, seen: String| {
        Finding::note(format!("sources.{}.{key}", source.delivery.key), seen)
    };
    let unusable = inspect(plan).err().map(|error| Finding {
        class: if is_offline && !plan.path.exists() { Class::Warning } else { Class::Config },
        advice: "name a library that is built for this ABI, or change abi".into(),
        ..note("path", error.to_string())
    });
    let seen = "Iggy's plug-ins declare no mode: one that deletes upstream data during its poll \
                can lose it in a crash, a stop or a restart";
    let undeclared = (plan.abi == Abi::Iggy).then(|| Finding {
        class: Class::Warning,
        advice: "make sure that the plug-in deletes or marks data only after the ack".into(),
        ..note("abi", seen.into())
    });
    unusable.into_iter().chain(undeclared).collect()
}

/// Runs the configuration's routing tests for `tidegate check`.
pub(crate) fn check_assertions(plan: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for source in plan.routed.iter().filter(|source| !source.delivery.tests.is_empty()) {
        if source.delivery.route().is_some_and(|route| route.url.is_some()) {
            let subject = format!("sources.{}.tests", source.delivery.key);
            findings.push(Finding::note(subject, "not run, because mapping_url was not fetched"));
            continue;
        }
        findings.extend(source.delivery.tests.iter().filter_map(|test| {
            let subject = format!("{} on line {}", test.path, test.line);
            let seen = assertion_failure(source, test)?;
            let expected = "what the test expects of the message";
            let advice = "correct the routing or the test";
            Some(Finding::new(Class::Other, subject, seen, expected, advice))
        }));
    }
    findings
}

/// Why a test fails, if it does.
fn assertion_failure(source: &RoutedPlan, test: &Assertion) -> Option<String> {
    let messages = match sample::explain(source, &test.sample) {
        Ok(explained) => explained,
        Err(error) => return Some(error),
    };
    let mut explanations = messages.iter();
    let differs = explanations.find_map(|it| Some((it.differs(&test.expect)?, it)));
    let (difference, explanation) = differs.or_else(|| {
        let payloads: Vec<&str> = messages.iter().filter_map(|it| it.payload.as_deref()).collect();
        let payload = (!payloads.is_empty()).then(|| payloads.join("\n"));
        let expected = test.expect_payload.as_ref().filter(|it| Some(*it) != payload.as_ref())?;
        let seen = payload.as_deref().unwrap_or("none");
        Some((format!("payload {seen}, expected {expected}"), &messages[0]))
    })?;
    Some(format!("{difference}; {}", explanation.why.join("; ")))
}

/// What would refuse a start, and what exposes a source. `running`: a daemon holds the state
/// directory, and therefore the addresses.
fn listener_findings(config: &Config, running: bool) -> Vec<Finding> {
    let mut findings =
        Vec::from_iter(config.admin_tls().and_then(|files| unusable(files, "admin")));
    for sources in by_address(config) {
        let key = &sources[0].key;
        let listener = &sources[0].listener;
        findings
            .extend(listener.tls.as_ref().and_then(|it| unusable(it, &format!("sources.{key}"))));
        if let Err(error) = bind(listener)
            && !(running && error.kind() == ErrorKind::AddrInUse)
        {
            let subject = format!("sources.{key}.listen");
            let seen = format!("cannot listen on {}: {error}", listener.address);
            let expected = "a free port on an address of this machine";
            let advice = "free that address or set another listen";
            findings.push(Finding::new(Class::Config, subject, seen, expected, advice));
        }
    }
    findings
}

fn unusable(files: &TlsFiles, table: &str) -> Option<Finding> {
    let seen = server_tls::load(files).err()?;
    let expected = "a certificate chain and its private key, in PEM files";
    let advice = "correct cert_file and key_file, and let this user read them";
    Some(Finding::new(Class::Config, format!("{table}.tls"), seen, expected, advice))
}
