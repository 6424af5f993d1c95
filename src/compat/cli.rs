//! Keeps the command-line functions from earlier releases that take a [`Plan`] or a
//! [`ShardSnapshot`], so that programs which call them still compile.

use super::commands::RunArgs;
use super::config::Plan;
use super::finding::Finding;
use crate::bench::null_sink::{NullSink, NullSinkArgs};
use crate::cli::run::{DaemonArgs, EVERY_CAPTURE, serve};
use crate::config::Config;
use crate::daemon::announce::Announcer;
use crate::ops::check::check_assertions;
use crate::ops::check::online;
use crate::ops::exit::Exit;
use crate::shard::snapshot::{ShardSnapshot, SourceFinding};
use crate::statefile::inspect::FoundFile;

/// Runs every source until stopped. Logging must be set up.
pub fn run(plan: &Plan, args: &RunArgs) -> Exit {
    let accept_gap = Vec::from_iter(args.accept_gap.then(|| EVERY_CAPTURE.to_owned()));
    let args =
        DaemonArgs { config: args.config.clone(), accept_gap, null_sink: args.null_sink.clone() };
    serve(Config { file: Some(args.config.clone()), ..plan.into() }, &args)
}

/// What the clusters and databases of the plan say. `running`: a daemon holds the state `files`.
pub fn findings(plan: &Plan, files: &[FoundFile], running: bool) -> Vec<Finding> {
    let found = online::check(&plan.into(), &files.to_vec().into(), running);
    found.into_iter().map(Finding::from).collect()
}

/// Runs the configuration's routing tests.
pub fn test_findings(plan: &Plan) -> Vec<Finding> {
    check_assertions(&plan.into()).into_iter().map(Finding::from).collect()
}

impl NullSink {
    /// Returns `None` without the argument, and an error if the plan does not allow it.
    pub fn admit(args: &NullSinkArgs, plan: &Plan) -> Result<Option<NullSink>, String> {
        NullSink::for_config(args, &plan.into())
    }
}

impl Announcer {
    /// Logs the changes since the last call.
    pub fn announce(&mut self, snapshots: &[ShardSnapshot], findings: &[SourceFinding]) {
        self.log_changes(&snapshots.iter().cloned().map(Into::into).collect::<Vec<_>>(), findings);
    }
}
