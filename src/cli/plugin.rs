//! The hidden `tidegate plugin-host`, the child process in which the daemon runs a plug-in's
//! library.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{Exit, log, report};
use crate::plugin_host::{detach, serve};

/// A plug-in may crash right after the line that says why, so it briefly waits for each write.
const LOG_LINE_WAIT: Duration = Duration::from_millis(200);

/// Arguments of `tidegate plugin-host`, which only the daemon runs.
#[derive(Debug, Args)]
pub(super) struct HostArgs {
    /// The shared library
    path: PathBuf,
    /// It is a plug-in of Iggy's connectors runtime
    #[arg(long)]
    iggy: bool,
    /// Fail if such a plug-in sends no batch for this long
    #[arg(long, value_name = "MS")]
    idle_timeout_ms: Option<u64>,
    /// A CPU that a shard is pinned to
    #[arg(long, value_name = "CPU")]
    avoid_cpu: Vec<u16>,
}

pub(super) fn host(args: &HostArgs, level: Option<&str>) -> Exit {
    let socket = detach(&args.avoid_cpu);
    let idle_timeout = args.idle_timeout_ms.map(Duration::from_millis);
    if let Err((exit, error)) = log::init_queued(None, level.unwrap_or("warn"), LOG_LINE_WAIT) {
        return report::fail(false, exit, &error);
    }
    match socket.and_then(|socket| serve(socket, &args.path, args.iggy, idle_timeout)) {
        Ok(()) => Exit::Ok,
        Err(error) => {
            report::complain(&format!("error: plugin-host has no daemon to serve: {error}"));
            Exit::Usage
        }
    }
}
