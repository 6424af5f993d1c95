//! Plug-ins on the command line: the hidden `tidegate plugin-host`, and the findings of `check`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::exit::Exit;
use super::log;
use super::report::{self, Class, Finding};
use crate::config::{Abi, RoutedPlan, SourcePlan};
use crate::shard::driver::plugin::{detach, serve};
use crate::workers::plugin::inspect;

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
    if let Err(error) = log::init(None, level.unwrap_or("warn")) {
        return report::fail(false, Exit::Usage, &error);
    }
    match socket.and_then(|socket| serve(socket, &args.path, args.iggy, idle_timeout)) {
        Ok(()) => Exit::Ok,
        Err(error) => {
            report::complain(&format!("error: plugin-host has no daemon to serve: {error}"));
            Exit::Usage
        }
    }
}

/// What a source's library shows without being loaded. Offline, an absent one is only a warning,
/// because the file may be meant for another host.
pub(super) fn findings(source: &RoutedPlan, is_offline: bool) -> Vec<Finding> {
    let SourcePlan::Plugin(plan) = &source.source else { return Vec::new() };
    let note = |key: &str, seen: String| {
        Finding::note(format!("sources.{}.{key}", source.delivery.key), seen)
    };
    let unusable = inspect(plan).err().map(|error| Finding {
        class: if is_offline && !plan.path.exists() { Class::Warning } else { Class::Config },
        advice: "name a library that is built for this ABI, or change abi".into(),
        ..note("path", error.to_string())
    });
    let seen = "Iggy's plug-ins declare no mode: one that deletes upstream data during its poll \
                can lose it in a crash, a stop or a restart";
    let undeclared = (plan.abi == Abi::Iggy).then(|| Finding {
        class: Class::Warning,
        advice: "make sure that the plug-in deletes or marks data only after the ack".into(),
        ..note("abi", seen.into())
    });
    unusable.into_iter().chain(undeclared).collect()
}
