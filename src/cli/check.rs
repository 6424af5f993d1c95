//! `tidegate check`: reports the problems that can be found before a start, each with advice.
//!
//! The offline part reads the configuration with its secrets. It reads the state directory without
//! the lock, so it can run beside a daemon. [`check_online`] adds the checks of clusters and
//! databases.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use super::report::{self, Class, Finding, exit_of};
use super::saved_state::{Location, SavedState};
use super::statedir::{self, StateDirError};
use super::{Exit, check_listeners, check_online, check_snapshot, route, route_mapping};
use crate::batch::FeedId;
use crate::config::iggy_connectors::unmarked;
use crate::config::{Config, ConfigError, OnCorruptState, Partitions, RoutedPlan};
use crate::control::sizing::Sizing;
use crate::control::{self, saved::refuse_routed_entries, saved::routed_start};
use crate::statefile::StateFiles;
use crate::statefile::inspect::FoundFile;
use crate::status::advice::{Advisor, Names};
use crate::status::reason;

/// Arguments of `tidegate check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Print the findings as one JSON object
    #[arg(long)]
    pub json: bool,
    /// Do not connect to clusters and databases, and fetch no mapping_url
    #[arg(long)]
    pub offline: bool,
}

/// Checks and reports.
pub fn run(args: &CheckArgs) -> Exit {
    let mut plan = match super::saved_state::load_config(&args.config) {
        Ok(plan) if args.offline => plan,
        Ok(plan) => super::saved_state::without_cut_over(plan),
        Err(errors) if args.json => {
            let findings = errors.findings().iter().map(report::config_json).collect();
            report::out(&report_json(args, findings, Vec::new()).to_string());
            return report::config_exit(&errors);
        }
        Err(errors) => return report::fail_config(false, &errors),
    };
    let mut findings = if args.offline { Vec::new() } else { route_mapping::fetch_all(&mut plan) };
    let dir = &plan.daemon.state_dir;
    let files = match statedir::read(dir) {
        Err(StateDirError::Missing(_)) if plan.is_translated() => Ok(StateFiles::default()),
        files => files,
    };
    let holder = statedir::holder(dir);
    let mut saved = SavedState::default();
    let files = files.map(|files| {
        if args.offline && plan.coordination.is_some() {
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
    findings.extend(plan.routed.iter().flat_map(|it| super::plugin::findings(it, args.offline)));
    findings.extend(super::check_group::findings(&plan, args.offline));
    if !args.offline {
        let (files, known) = (files.unwrap_or_default(), with_known_state(&plan, &saved));
        findings.extend(check_online::check(&known, &files, holder.is_some() || saved.has_members));
    }
    let advisor = Advisor::new(&plan).running(holder.is_some() || saved.has_members);
    for finding in &mut findings {
        finding.advice = advisor.fill(&finding.advice, &names_of(finding));
    }
    findings.sort_by_key(|finding| finding.class);
    let exit = exit_of(&findings);
    if args.json {
        let (wrong, notes) =
            findings.iter().partition::<Vec<_>, _>(|finding| finding.class.is_wrong());
        let json = |list: Vec<&Finding>| list.into_iter().map(Finding::json).collect();
        let mut object = report_json(args, json(wrong), json(notes));
        if let Ok(sizing) = sizing {
            object["shards"] = sizing.shards().into();
            object["max_buffered_bytes"] = sizing.buffers.into();
        }
        report::out(&object.to_string());
    } else {
        // Scripts compare the standard output of a check without findings.
        sizing.iter().for_each(|sizing| report::complain(&sizing.to_string()));
        findings.iter().for_each(|finding| report::out(&finding.text()));
        let wrong = findings.iter().filter(|finding| finding.class.is_wrong()).count();
        let verdict = match wrong {
            0 => "ok".to_owned(),
            1 => "1 finding".to_owned(),
            count => format!("{count} findings"),
        };
        report::out(&format!("{}: {verdict}", file_of(args).display()));
    }
    exit
}

/// The file as the command line names it.
fn file_of(args: &CheckArgs) -> &Path {
    match unmarked(&args.config) {
        Some(file) if file.as_os_str().is_empty() => Path::new("--iggy-connectors"),
        file => file.unwrap_or(&args.config),
    }
}

/// The source of a finding whose subject starts with `sources.<key>`.
fn names_of(finding: &Finding) -> Names {
    let rest = finding.subject.strip_prefix("sources.");
    Names::default().with_some("source", rest.and_then(|it| it.split([':', '.', ' ']).next()))
}

fn report_json(args: &CheckArgs, findings: Vec<Value>, notes: Vec<Value>) -> Value {
    json!({
        "ok": findings.is_empty(),
        "config": file_of(args).display().to_string(),
        "findings": findings,
        "notes": notes,
    })
}

/// Checks the plan, this machine and the state directory.
fn offline(
    plan: &Config,
    files: &Result<StateFiles, StateDirError>,
    holder: Option<u32>,
) -> Vec<Finding> {
    let mut findings = plan_notes(plan);
    let refusals = plan.refused.iter().flat_map(|source| &source.errors);
    findings.extend(refusals.map(|error| Finding { class: Class::Config, ..warning(plan, error) }));
    findings.extend(plan.warnings.iter().map(|it| warning(plan, it)));
    findings.extend(plan.routed.iter().flat_map(connection_warnings));
    findings.extend(plan.routed.iter().filter_map(check_snapshot::created_topics));
    findings.extend(route::check_assertions(plan));
    findings.extend(check_listeners::findings(plan, holder.is_some()));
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
    Finding {
        class: Class::Warning,
        expected: warning.expected.clone(),
        advice: warning.advice.clone(),
        ..Finding::note(subject.trim_start(), warning.seen.clone())
    }
}

/// Warnings about a connection string or its password file.
fn connection_warnings(source: &RoutedPlan) -> impl Iterator<Item = Finding> {
    source.postgres().into_iter().flat_map(|postgres| &postgres.warnings).map(|warning| Finding {
        class: Class::Warning,
        ..Finding::note(format!("sources.{}.connection", source.delivery.key), warning.clone())
    })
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
    control::import::pending(plan, files).into_iter().map(|(source, import)| {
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
            if plan.mirrors.iter().any(|mirror| mirror.key == file.source) && !error.is_newer() {
                note.advice = Names::of(&file.source).fill(reason::STATE_UNREADABLE.advice);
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
