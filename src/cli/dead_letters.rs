//! `tidegate dead-letters`: the arguments and the output. [`crate::ops::dead_letters`] does the
//! work.

use std::ops::Range;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::confirm::Terminal;
use super::{Exit, report};
use crate::config::Config;
use crate::ops::dead_letters::{
    DeadLetterAction, DeadLetterOutput, DeadLetterRequest, LetterFilter, parse_offsets,
    parse_reason,
};

#[derive(Debug, Subcommand)]
pub(super) enum DeadLetterCommand {
    /// List the dead letters that are neither replayed nor discarded
    List(ListArgs),
    /// Print one dead letter with its headers and payload
    Show(ShowLetterArgs),
    /// Route the dead letters by the current configuration, and send the letters that are no longer
    /// refused
    Replay(ReplayArgs),
    /// Mark dead letters as discarded, so that no replay sends them; nothing is deleted in Iggy
    Discard(DiscardArgs),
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
struct FilterArgs {
    /// Only the letters with this reason, as `list` prints it, or `expired`
    #[arg(long, value_name = "REASON", value_parser = parse_reason)]
    reason: Option<String>,
    /// Only the letters that were meant for this topic
    #[arg(long, value_name = "STREAM/TOPIC")]
    destination: Option<String>,
    /// Only the letters in this partition of the dead-letter topic
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u32>,
    /// Only the letters at these offsets, such as 7 or 7-12, in --partition (default: 0)
    #[arg(long, value_name = "OFFSETS", value_parser = parse_offsets)]
    offset: Option<Range<u64>>,
}

impl FilterArgs {
    fn filter(&self) -> LetterFilter {
        LetterFilter {
            reason: self.reason.clone(),
            destination: self.destination.clone(),
            partition: self.partition,
            offsets: self.offset.clone(),
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    filter: FilterArgs,
    /// Include the letters that have been replayed or discarded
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
    #[command(flatten)]
    filter: FilterArgs,
    /// Send the letters to this topic, bypassing routing and admission
    #[arg(long, value_name = "STREAM/TOPIC")]
    to: Option<String>,
    /// Only report where the letters would go; change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub(super) struct DiscardArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    filter: FilterArgs,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl DeadLetterCommand {
    pub(super) fn run(&self) -> Exit {
        match self {
            Self::List(ListArgs { source, filter, all, limit }) => {
                source.perform(filter.filter(), DeadLetterAction::List { all: *all, limit: *limit })
            }
            &Self::Show(ShowLetterArgs { ref source, offset, partition }) => source
                .perform(LetterFilter::default(), DeadLetterAction::Show { partition, offset }),
            Self::Replay(ReplayArgs { source, filter, to, dry_run }) => {
                let action = DeadLetterAction::Replay { to: to.as_deref(), dry_run: *dry_run };
                source.perform(filter.filter(), action)
            }
            Self::Discard(DiscardArgs { source, filter, yes }) => {
                let operator = &Terminal { yes: *yes, json: source.json };
                source.perform(filter.filter(), DeadLetterAction::Discard { operator })
            }
        }
    }
}

impl SourceArgs {
    fn perform(&self, filter: LetterFilter, action: DeadLetterAction<'_>) -> Exit {
        let request = DeadLetterRequest {
            source: self.source.as_deref(),
            topic: self.topic.as_deref(),
            filter,
            action,
        };
        perform(&self.config, &request, self.json)
    }
}

/// Carries the request out under this configuration file, and prints the result.
pub(super) fn perform(file: &Path, request: &DeadLetterRequest<'_>, as_json: bool) -> Exit {
    let mut config = match Config::load(file) {
        Ok(config) => config,
        Err(errors) => return report::fail_config(as_json, &errors),
    };
    match request.perform(&mut config) {
        Ok(DeadLetterOutput { text, json, exit }) => {
            report::out(&if as_json { json.to_string() } else { text });
            exit
        }
        Err((exit, message)) => report::fail(as_json, exit, &message),
    }
}
