//! `tidegate failback`: the arguments and the output. [`crate::ops::failback`] does the work.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::remote::{DaemonFlags, SourceHandle};
use super::{Exit, report};
use crate::config::value;
use crate::ops::failback::{FailbackRequest, fail_back};

/// Arguments of `tidegate failback`.
#[derive(Debug, Args)]
pub(super) struct FailbackArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The mirror that was cut over
    #[arg(long, value_name = "NAME")]
    source: String,
    /// Compare the clusters and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Reverse the mirror although some partitions or topics will not be copied
    #[arg(long)]
    force: bool,
    /// Copy deleted topics and purged messages back, even with on_history_changed = "follow"
    #[arg(long)]
    restore_deleted: bool,
    /// How long the old primary must have had no new messages
    #[arg(long, value_name = "DURATION", value_parser = value::duration, default_value = "5s")]
    quiet_period: Duration,
    #[command(flatten)]
    daemon: DaemonFlags,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

pub(super) fn run(args: &FailbackArgs) -> Exit {
    let request = FailbackRequest {
        config: args.config.clone(),
        source: args.source.clone(),
        dry_run: args.dry_run,
        force: args.force,
        restore_deleted: args.restore_deleted,
        quiet_period: args.quiet_period,
        is_quiet: args.json,
        connect: &|| SourceHandle::connect(&args.source, &args.config, &args.daemon),
    };
    let summary = match fail_back(&request) {
        Ok(summary) => summary,
        Err(errors) => return report::fail_config(args.json, &errors),
    };
    // Before the direction is known, there is nothing to report but the error.
    if let (false, None, Some((exit, why))) = (args.json, &summary.direction, &summary.failure) {
        return report::fail(false, *exit, why);
    }
    report::summary_failure(args.json, summary.failure.as_ref());
    report::out(&if args.json { summary.json().to_string() } else { summary.text() });
    summary.exit()
}
