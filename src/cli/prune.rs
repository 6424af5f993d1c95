//! `tidegate prune`: the arguments and the output. [`crate::ops::prune`] does the work.

use std::path::PathBuf;

use clap::Args;

use super::confirm::Terminal;
use super::{Exit, report};
use crate::ops::exit::CommandError;
use crate::ops::prune::{PruneRequest, prune};
use crate::ops::state::saved::load_config;

/// Arguments of `tidegate prune`.
#[derive(Debug, Args)]
pub(super) struct PruneArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The mirror that has made the copies
    #[arg(long, value_name = "NAME")]
    source: String,
    /// Only the copy of this deleted topic; may be repeated
    #[arg(long, value_name = "STREAM/TOPIC")]
    topic: Vec<String>,
    /// List the copies and remove nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &PruneArgs) -> Result<Exit, CommandError> {
    let config = load_config(&args.config).map_err(CommandError::Config)?;
    let request = PruneRequest {
        source: &args.source,
        topics: &args.topic,
        dry_run: args.dry_run,
        is_quiet: args.json,
    };
    let summary = prune(&config, &request, &Terminal { yes: args.yes, json: args.json })?;
    report::summary_failure(args.json, summary.failure.as_ref());
    report::out(&if args.json { summary.json().to_string() } else { summary.text() });
    Ok(summary.exit())
}
