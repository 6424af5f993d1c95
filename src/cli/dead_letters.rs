//! `tidegate dead-letters`: the arguments and the output. [`crate::ops::dead_letters`] does the
//! work.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{Exit, report};
use crate::config::Config;
use crate::ops::dead_letters::{DeadLetterAction, DeadLetterOutput, DeadLetterRequest};

#[derive(Debug, Subcommand)]
pub(super) enum DeadLetterCommand {
    /// List the dead letters that have not been replayed
    List(ListArgs),
    /// Print one dead letter with its headers and payload
    Show(ShowLetterArgs),
    /// Route the dead letters by the current configuration, and send the letters that are no longer
    /// refused
    Replay(ReplayArgs),
}

#[derive(Debug, Args)]
struct SourceArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The source; needed if several sources have a dead-letter topic
    #[arg(long, value_name = "SOURCE")]
    source: Option<String>,
    /// The dead-letter topic, if the configuration no longer names it
    #[arg(long, value_name = "STREAM/TOPIC")]
    topic: Option<String>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Include the letters that have been replayed
    #[arg(long)]
    all: bool,
    /// Print at most this many dead letters, but count them all
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: usize,
}

#[derive(Debug, Args)]
pub(super) struct ShowLetterArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The letter's offset, as `list` prints it
    offset: u64,
    /// The letter's partition
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    partition: u32,
}

#[derive(Debug, Args)]
pub(super) struct ReplayArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Only report where the letters would go; change nothing
    #[arg(long)]
    dry_run: bool,
}

impl DeadLetterCommand {
    pub(super) fn run(&self) -> Exit {
        let (args, action) = match *self {
            Self::List(ListArgs { ref source, all, limit }) => {
                (source, DeadLetterAction::List { all, limit })
            }
            Self::Show(ShowLetterArgs { ref source, offset, partition }) => {
                (source, DeadLetterAction::Show { partition, offset })
            }
            Self::Replay(ReplayArgs { ref source, dry_run }) => {
                (source, DeadLetterAction::Replay { dry_run })
            }
        };
        let mut config = match Config::load(&args.config) {
            Ok(config) => config,
            Err(errors) => return report::fail_config(args.json, &errors),
        };
        let request = DeadLetterRequest {
            source: args.source.as_deref(),
            topic: args.topic.as_deref(),
            action,
        };
        match request.perform(&mut config) {
            Ok(DeadLetterOutput { text, json, exit }) => {
                report::out(&if args.json { report::printable_json(&json) } else { text });
                exit
            }
            Err((exit, message)) => report::fail(args.json, exit, &message),
        }
    }
}
