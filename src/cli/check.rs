//! `tidegate check`: the arguments and the output. [`crate::ops::check`] does the work.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use super::Exit;
use super::report;
use crate::config::iggy_connectors::unmarked;
use crate::config::{Config, ConfigErrors, MAX_PRINTED_FINDINGS};
use crate::ops::check::{CheckResult, check, check_file};
use crate::ops::finding::{Class, Finding, exit_of};

/// Arguments of `tidegate check`.
#[derive(Debug, Args)]
pub(super) struct CheckArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Print the findings as one JSON object
    #[arg(long)]
    pub json: bool,
    /// Do not connect to clusters and databases, and fetch no mapping_url
    #[arg(long)]
    pub offline: bool,
    /// Check only the file and its routing tests, not the secrets, state directory or ports;
    /// implies --offline
    #[arg(long)]
    file_only: bool,
}

/// Checks and reports.
pub(super) fn run(args: &CheckArgs) -> Exit {
    if args.file_only {
        return match Config::load_file_only(&args.config) {
            Ok(plan) => print_result(args, check_file(&plan)),
            Err(errors) => print_refusal(args, &errors),
        };
    }
    let plan = match crate::ops::state::saved::load_config(&args.config) {
        Ok(plan) if args.offline => plan,
        Ok(plan) => crate::ops::state::saved::without_cut_over(plan),
        Err(errors) => return print_refusal(args, &errors),
    };
    print_result(args, check(plan, args.offline))
}

fn print_refusal(args: &CheckArgs, errors: &ConfigErrors) -> Exit {
    if !args.json {
        return report::fail_config(false, errors);
    }
    let findings = errors.findings().iter().map(report::config_json).collect();
    report::out(&report_json(args, findings, Vec::new()).to_string());
    report::config_exit(errors)
}

fn print_result(args: &CheckArgs, result: CheckResult) -> Exit {
    let CheckResult { findings, sizing } = result;
    let exit = exit_of(&findings);
    if args.json {
        let (wrong, notes) =
            findings.iter().partition::<Vec<_>, _>(|finding| finding.class.is_wrong());
        let json = |list: Vec<&Finding>| list.into_iter().map(Finding::json).collect();
        let mut object = report_json(args, json(wrong), json(notes));
        if let Some(sizing) = sizing {
            object["shards"] = sizing.shards().into();
            object["max_buffered_bytes"] = sizing.buffers.into();
        }
        report::out(&object.to_string());
    } else {
        // Scripts compare the standard output of a check without findings.
        sizing.iter().for_each(|sizing| report::complain(&sizing.to_string()));
        let printed = first_of_each_class(&findings);
        for same_cause in printed.chunk_by(have_one_cause) {
            let Some((last, others)) = same_cause.split_last() else { continue };
            for finding in others {
                let (expected, advice) = Default::default();
                report::out(&Finding { expected, advice, ..finding.clone() }.text());
            }
            report::out(&report::without_default_config(&last.text()));
            if others.iter().any(|other| other.advice != last.advice) {
                report::out("  The topics before this one need the same steps; --json lists them.");
            }
        }
        if printed.len() < findings.len() {
            let more = findings.len() - printed.len();
            report::out(&format!("and {more} more, which --json lists"));
        }
        report::out(&format!("{}: {}", file_of(args).display(), verdict(&findings)));
    }
    exit
}

/// Each class has its own limit, so that many warnings cannot hide an error.
fn first_of_each_class(findings: &[Finding]) -> Vec<Finding> {
    let mut counts = BTreeMap::new();
    let has_room = |finding: &&Finding| {
        let count = counts.entry(finding.class).or_insert(0);
        *count += 1;
        *count <= MAX_PRINTED_FINDINGS
    };
    findings.iter().filter(has_room).cloned().collect()
}

/// Whether the remedies of two findings need to be printed only once. Topics of one source
/// that have the same fault get the commands for the last of them, which stand for the others.
fn have_one_cause(one: &Finding, other: &Finding) -> bool {
    let cause = &one.advice.cause;
    let has_same_fault =
        !cause.is_empty() && *cause == other.advice.cause && one.source() == other.source();
    (one.class, &one.expected) == (other.class, &other.expected)
        && (has_same_fault || one.advice == other.advice)
}

/// The end of the last line, such as `ok`, `ok, 1 warning` or `2 findings, 3 warnings`.
fn verdict(findings: &[Finding]) -> String {
    let counted = |count: usize, noun: &str| match count {
        0 => None,
        1 => Some(format!("1 {noun}")),
        _ => Some(format!("{count} {noun}s")),
    };
    let wrong = findings.iter().filter(|finding| finding.class.is_wrong()).count();
    let warnings = findings.iter().filter(|finding| finding.class == Class::Warning).count();
    let verdict = counted(wrong, "finding").unwrap_or_else(|| "ok".to_owned());
    match counted(warnings, "warning") {
        Some(warnings) => format!("{verdict}, {warnings}"),
        None => verdict,
    }
}

/// The file as the command line names it.
fn file_of(args: &CheckArgs) -> &Path {
    match unmarked(&args.config) {
        Some(file) if file.as_os_str().is_empty() => Path::new("--iggy-connectors"),
        file => file.unwrap_or(&args.config),
    }
}

fn report_json(args: &CheckArgs, findings: Vec<Value>, notes: Vec<Value>) -> Value {
    json!({
        "ok": findings.is_empty(),
        "config": file_of(args).display().to_string(),
        "findings": findings,
        "notes": notes,
    })
}
