//! `tidegate state rebuild`: the arguments and the output. [`crate::ops::rebuild`] does the work.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::cli::confirm::Terminal;
use crate::cli::remote::{DaemonFlags, SourceHandle};
use crate::cli::{Exit, report};
use crate::ops::exit::CommandError;
use crate::ops::rebuild::outcome::RebuildOutcome;
use crate::ops::rebuild::tail::Tail;
use crate::ops::rebuild::{self, RebuildRequest, Rebuilt};

/// Arguments of `tidegate state rebuild`.
#[derive(Debug, Args)]
pub struct RebuildArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The name of the source
    #[arg(long, value_name = "NAME")]
    pub source: String,
    /// Only this upstream topic; the others keep their positions
    #[arg(long, value_name = "STREAM/TOPIC")]
    pub topic: Option<String>,
    /// Only this partition of the topic
    #[arg(long, value_name = "N", requires = "topic")]
    pub partition: Option<u32>,
    /// Do not search for the end of the copy, but resume at this upstream offset, the next one to
    /// copy. Without --partition, prefix each offset with its partition: 0:4711,3:99. With `auto`,
    /// search and accept the offset up to which both sides agree. Offsets need --topic
    #[arg(long, value_name = "[N:]OFFSET", value_delimiter = ',')]
    pub accept_tail: Vec<Tail>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

pub(crate) fn run(args: &RebuildArgs) -> Result<Exit, CommandError> {
    let request = RebuildRequest {
        config: args.config.clone(),
        source: args.source.clone(),
        topic: args.topic.clone(),
        partition: args.partition,
        accept_tail: args.accept_tail.clone(),
        is_quiet: args.json,
    };
    let terminal = Terminal { yes: args.yes, json: args.json };
    let connect = || SourceHandle::connect(&args.source, &args.config, &DaemonFlags::default());
    let rebuilt = rebuild::rebuild(&request, &terminal, &connect)?;
    print(args, &rebuilt);
    Ok(rebuilt.exit())
}

fn print(args: &RebuildArgs, rebuilt: &Rebuilt) {
    let Rebuilt { outcomes, written: names, aside } = rebuilt;
    if args.json {
        let aside: Vec<_> =
            aside.iter().map(|(from, to)| json!({"from": from, "to": to})).collect();
        let partitions: Vec<_> = outcomes.iter().map(RebuildOutcome::json).collect();
        let report = json!({
            "source": args.source,
            "written": names,
            "set_aside": aside,
            "partitions": partitions,
        });
        return report::out(&report.to_string());
    }
    for (from, to) in aside {
        report::out(&format!("{from} is now {to}"));
    }
    let source = &args.source;
    if !names.is_empty() {
        report::out(&format!("{source}: wrote {}", names.join(", ")));
    } else if aside.is_empty() {
        report::out(&format!("{source}: nothing was changed"));
    } else {
        report::out(&format!("{source}: no position was written"));
    }
    if !aside.is_empty() {
        for outcome in outcomes.iter().filter(|outcome| outcome.begins_anew()) {
            report::out(&format!("{}: no position is saved; it begins as new", outcome.name()));
        }
    }
}
