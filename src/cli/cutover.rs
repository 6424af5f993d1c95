//! `tidegate cutover`: the arguments and the output. [`crate::ops::cutover`] does the work.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::remote::{DaemonFlags, SourceHandle};
use super::{Exit, report};
use crate::config::value;
use crate::ops::cutover::{self, CutoverRequest};
use crate::ops::exit::CommandError;
use crate::ops::state::saved::load_config;

/// Arguments of `tidegate cutover`.
#[derive(Debug, Args)]
pub(super) struct CutoverArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The mirror to stop for good
    #[arg(long, value_name = "NAME")]
    source: String,
    /// Cut over only this upstream topic, and keep copying the others; repeatable
    #[arg(long, value_name = "STREAM/TOPIC")]
    topic: Vec<String>,
    /// Undo the cutover of the topics given with --topic, so that copying resumes
    #[arg(long, requires = "topic", conflicts_with_all = ["dry_run", "force"])]
    undo: bool,
    /// Run the checks and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Cut over even if upstream still gets messages or is gone, or if the copy is behind or
    /// differs
    #[arg(long)]
    force: bool,
    /// Set the consumer groups that are ahead at the destination back to upstream's position
    #[arg(long)]
    rewind_groups: bool,
    /// Accept that this consumer group is ahead at the destination, and keep its offsets;
    /// repeatable
    #[arg(long, value_name = "NAME")]
    keep_group: Vec<String>,
    /// How long to wait for the mirror to catch up; default: 5m, and 0 with --dry-run
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    timeout: Option<Duration>,
    /// How long upstream must have had no new messages
    #[arg(long, value_name = "DURATION", value_parser = value::duration, default_value = "5s")]
    quiet_period: Duration,
    #[command(flatten)]
    daemon: DaemonFlags,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

pub(super) fn run(args: &CutoverArgs) -> Exit {
    report::exit_or_fail(args.json, perform(args))
}

fn perform(args: &CutoverArgs) -> Result<Exit, CommandError> {
    let config = load_config(&args.config).map_err(CommandError::Config)?;
    let source = &args.source;
    let request = CutoverRequest {
        source: source.clone(),
        topic: args.topic.clone(),
        dry_run: args.dry_run,
        force: args.force,
        rewind_groups: args.rewind_groups,
        keep_group: args.keep_group.clone(),
        timeout: args.timeout,
        quiet_period: args.quiet_period,
        is_quiet: args.json,
        acceptance: None,
        connect: &|| SourceHandle::connect(source, &args.config, &args.daemon),
    };
    if args.undo {
        cutover::undo(&config, &request)?;
        report::out(&match args.json {
            true => json!({"source": source, "result": "undone", "topics": args.topic}).to_string(),
            false => format!("{source}: the cutover of {} is undone", args.topic.join(", ")),
        });
        return Ok(Exit::Ok);
    }
    let summary = cutover::cut_over(&config, &request)?;
    report::summary_failure(args.json, summary.failure.as_ref());
    report::out(&if args.json { summary.json(source).to_string() } else { summary.text(source) });
    Ok(summary.exit())
}
