//! The released entry points of the command line that take a [`Plan`] or a [`ShardSnapshot`].

use super::config::Plan;
use crate::bench::null_sink::{NullSink, NullSinkArgs};
use crate::cli::announce::Announcer;
use crate::cli::report::Finding;
use crate::cli::run::{RunArgs, serve};
use crate::cli::{Exit, check_online, route};
use crate::config::Config;
use crate::shard::snapshot::{ShardSnapshot, SourceFinding};
use crate::statefile::inspect::FoundFile;

/// Runs every source until stopped. Logging must be set up.
pub fn run(plan: &Plan, args: &RunArgs) -> Exit {
    serve(Config { file: Some(args.config.clone()), ..plan.into() }, args, &[])
}

/// What the clusters and databases of the plan say. `running`: a daemon holds the state `files`.
pub fn findings(plan: &Plan, files: &[FoundFile], running: bool) -> Vec<Finding> {
    check_online::check(&plan.into(), &files.to_vec().into(), running)
}

/// Runs the configuration's routing tests.
pub fn test_findings(plan: &Plan) -> Vec<Finding> {
    route::check_assertions(&plan.into())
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
