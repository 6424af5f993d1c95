//! Starts and measures the program that copies messages in one run of `bench relay`, which is
//! either `tidegate run` or a baseline. Each runs in its own process, so that its CPU time can be
//! measured separately from that of the brokers.
#![allow(clippy::disallowed_methods)] // files and processes

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::brokers::{Destination, Upstream};
use super::copy::{DOWN, UP};
use super::gateway::GatewayRoute;
use super::link::Far;
use super::real::{DOWNSTREAM, Tuning, UPSTREAM, lines};
use super::routing::route_tables;
use super::{Setting, Shape};
use crate::bench::error::BenchError;
use crate::bench::home::DaemonHome;
use crate::bench::process::{Ended, Process};
use crate::bench::procfs;
use crate::bench::wait::ConditionWaiter;
use crate::config::budget::LARGEST_BATCH;
use crate::fanout::send_size::size_for;
use crate::state_dir::FAULTS_ENV;

/// The example program that implements the SDK peer.
const SDK_PROGRAM: &str = "sdk_relay";

/// The kinds of copier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopierKind {
    /// The daemon.
    Ours,
    /// The same I/O and nothing else.
    Copy,
    /// The official SDK in a loop.
    Sdk,
}

impl CopierKind {
    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            CopierKind::Ours => "tidegate",
            CopierKind::Copy => "copy",
            CopierKind::Sdk => "sdk",
        }
    }
}

/// The optional keys in the daemon's configuration. A key that is `None` keeps its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overrides {
    pub shards: Option<u16>,
    pub max_batch_bytes: Option<u64>,
    pub max_buffered_bytes: Option<u64>,
    pub gateway: Option<GatewayRoute>,
    /// Makes the source a routed mirror with this many destination topics.
    pub route_topics: Option<u32>,
}

impl Overrides {
    /// Sets every sizing key as in `setting`.
    pub fn all(setting: &Setting) -> Overrides {
        Overrides {
            shards: Some(setting.shards),
            max_batch_bytes: Some(setting.max_batch_bytes),
            max_buffered_bytes: Some(setting.buffers()),
            gateway: None,
            route_topics: None,
        }
    }

    /// Sets only the number of shards.
    pub fn shards(setting: &Setting) -> Overrides {
        Overrides { shards: Some(setting.shards), ..Overrides::default() }
    }

    /// The sizing keys that keep their default.
    pub fn unset(self) -> Vec<&'static str> {
        let keys = [
            ("shards", self.shards.is_none()),
            ("max_batch_bytes", self.max_batch_bytes.is_none()),
            ("max_buffered_bytes", self.max_buffered_bytes.is_none()),
        ];
        keys.into_iter().filter_map(|(key, is_unset)| is_unset.then_some(key)).collect()
    }
}

/// A running copier.
pub struct Side {
    who: CopierKind,
    process: Process,
    // Dropped after the process.
    dir: DaemonHome,
}

impl Side {
    /// Starts a copier from `upstream` to `destination`. `overrides` sizes the daemon.
    pub(crate) fn start(
        who: CopierKind,
        upstream: &Upstream,
        destination: &Destination,
        setting: &Setting,
        overrides: Overrides,
    ) -> Result<Side, BenchError> {
        Side::start_with_tables(who, upstream, destination, (setting, overrides), "")
    }

    /// The same with further tables in the daemon's configuration.
    pub(super) fn start_with_tables(
        who: CopierKind,
        upstream: &Upstream,
        destination: &Destination,
        (setting, overrides): (&Setting, Overrides),
        tables: &str,
    ) -> Result<Side, BenchError> {
        let dir = DaemonHome::create("bench-run")?;
        let command = match who {
            CopierKind::Ours => {
                let text = config(upstream, destination, setting, overrides, &dir.state_dir());
                dir.configure(&(text + tables))?;
                let mut command = dir.command()?;
                if let Some(sync) = setting.sync {
                    command.env(FAULTS_ENV, format!("sync:pause={}", sync.as_millis()));
                }
                command
            }
            CopierKind::Copy => {
                let mut command = Command::new(this_program()?);
                command.args(["bench", "copy"]);
                peer(command, upstream, destination, (setting, overrides))
            }
            CopierKind::Sdk => {
                peer(Command::new(sdk_program()?), upstream, destination, (setting, overrides))
            }
        };
        Ok(Side { who, process: launch(who, command, upstream)?, dir })
    }

    /// Stops the daemon with SIGTERM, or for a crash with SIGKILL, and keeps its state.
    pub(super) fn interrupt(&mut self, is_crash: bool) -> Result<Ended, BenchError> {
        match is_crash {
            true => Ok(self.process.kill()),
            false => self.process.stop(self.who.name(), "an orderly stop"),
        }
    }

    /// Starts the daemon after [`Side::interrupt`], with the same configuration and state.
    pub(super) fn launch_again(&mut self, upstream: &Upstream) -> Result<(), BenchError> {
        self.process = launch(self.who, self.dir.command()?, upstream)?;
        Ok(())
    }

    /// Waits until `done`; fails if the copier exits.
    pub fn until(
        &mut self,
        waiter: &ConditionWaiter,
        what: &str,
        done: impl FnMut() -> Result<bool, BenchError>,
    ) -> Result<(), BenchError> {
        waiter.while_running(what, self.who.name(), &mut self.process, done)
    }

    /// Lets the copier run for `time`; returns the time that really passed.
    pub fn rest(
        &mut self,
        waiter: &ConditionWaiter,
        time: Duration,
    ) -> Result<Duration, BenchError> {
        let begun = Instant::now();
        self.until(waiter, "the time to be over", || Ok(begun.elapsed() >= time))?;
        Ok(begun.elapsed())
    }

    /// Peak resident memory so far, in bytes.
    pub fn peak_memory(&self) -> u64 {
        procfs::peak_memory(self.process.id())
    }

    /// The CPU time so far, in steps of 10 ms.
    pub fn cpu_so_far(&self) -> Duration {
        self.process.cpu_so_far()
    }

    /// Stops the daemon gracefully, or kills a peer.
    pub fn stop(mut self) -> Result<Ended, BenchError> {
        self.interrupt(self.who != CopierKind::Ours)
    }
}

/// Starts a copier, at the near end of the link if there is one.
fn launch(
    who: CopierKind,
    mut command: Command,
    upstream: &Upstream,
) -> Result<Process, BenchError> {
    if let Some(link) = upstream.link() {
        link.near.namespace.confine(&mut command);
    }
    let secrets = upstream.file_settings().into_iter().flat_map(|file| &file.secrets);
    command.envs(secrets.map(|(variable, secret)| (variable, secret.expose())));
    Process::spawn(command).map_err(BenchError::machine(who.name()))
}

fn this_program() -> Result<PathBuf, BenchError> {
    std::env::current_exe().map_err(BenchError::machine("this program"))
}

/// Finds the SDK peer next to this program or in cargo's directory for examples.
pub(super) fn sdk_program() -> Result<PathBuf, BenchError> {
    let own = this_program()?;
    let dir = own.parent().unwrap_or(Path::new("."));
    let places = [dir.to_owned(), dir.join("examples")];
    let found = places.iter().map(|place| place.join(SDK_PROGRAM)).find(|path| path.is_file());
    found.ok_or_else(|| BenchError::NoPeer {
        looked: places.map(|place| place.display().to_string()).join(" or "),
        flags: if cfg!(debug_assertions) { "" } else { "--release " },
    })
}

fn peer(
    mut command: Command,
    upstream: &Upstream,
    destination: &Destination,
    (setting, overrides): (&Setting, Overrides),
) -> Command {
    let Shape { size, record, partitions } = setting.shape;
    // The peer `copy` polls and sends the size that a mirror arrives at.
    let most = overrides.max_batch_bytes.unwrap_or(LARGEST_BATCH.into());
    let batch = size_for(upstream.round_trip()).min(most);
    for (name, value) in [
        ("--partitions", u64::from(partitions)),
        ("--shards", u64::from(setting.shards)),
        ("--size", u64::from(size)),
        ("--record", u64::from(record)),
        ("--max-batch-bytes", batch),
    ] {
        command.arg(name).arg(value.to_string());
    }
    command.args(["--stream", upstream.stream(), "--topic", destination.topic()]);
    command.env(UP, upstream.endpoint().shown());
    command.env(DOWN, destination.endpoint().shown());
    command
}

fn config(
    upstream: &Upstream,
    destination: &Destination,
    setting: &Setting,
    overrides: Overrides,
    state_dir: &Path,
) -> String {
    let text = |value: &str| toml::Value::from(value).to_string();
    let file = upstream.file_settings();
    let Tuning { mut daemon, mut mirror } = file.map(|it| it.tuning.clone()).unwrap_or_default();
    let set = |table: &mut toml::Table, key: &str, value: Option<toml::Value>| {
        table.extend(value.map(|value| (key.to_owned(), value)));
    };
    let size = |bytes: u64| toml::Value::from(bytes.to_string());
    let seconds = |interval: Duration| toml::Value::from(format!("{}s", interval.as_secs()));
    set(&mut daemon, "shards", overrides.shards.map(|shards| i64::from(shards).into()));
    set(&mut daemon, "max_buffered_bytes", overrides.max_buffered_bytes.map(size));
    set(&mut mirror, "verify_checksums", (!setting.verify).then(|| false.into()));
    set(&mut mirror, "max_batch_bytes", overrides.max_batch_bytes.map(size));
    set(&mut mirror, "state_interval", setting.state_interval.map(seconds));

    let state_dir = text(&state_dir.display().to_string());
    let mut config = format!("[daemon]\nstate_dir = {state_dir}\nlog_format = \"text\"\n");
    config += &lines(&daemon);
    let gateway = |cluster| {
        let route = overrides.gateway.filter(|route| route.cluster == cluster);
        route.map(|route| format!("gateway = \"{}\"\n", route.address)).unwrap_or_default()
    };
    if let Some(file) = file {
        config += &file.tables;
    } else {
        config += &upstream.endpoint().config_table(UPSTREAM);
        config += &gateway(Far::Up);
        config += &destination.endpoint().config_table(DOWNSTREAM);
        config += &gateway(Far::Down);
    }
    let from = text(file.map_or(UPSTREAM, |file| &file.from));
    let to = text(file.map_or(DOWNSTREAM, |file| &file.to));
    config += &format!("[sources.bench]\nkind = \"iggy\"\nfrom = {from}\nto = {to}\n");
    config += &lines(&mirror);
    let stream = text(upstream.stream());
    if let Some(count) = overrides.route_topics {
        let topic = text(Upstream::TOPIC);
        // The topics of a loopback broker are created beforehand, and ack from memory.
        config += "require_durable = \"warn\"\n";
        config += &format!("include = [{{ stream = {stream}, topic = {topic} }}]\n");
        return config + &route_tables(upstream.stream(), destination.topic(), count);
    }
    config += "include = [\n";
    for (from, to) in upstream.pairs(destination) {
        let (from, to) = (text(&from), text(&to));
        config += &format!("  {{ stream = {stream}, topic = {from}, to_topic = {to} }},\n");
    }
    config + "]\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::relay::Brokers;
    use crate::config::{self, SystemSecrets};

    #[test]
    fn the_configuration_is_one_the_daemon_accepts() {
        for partitions in [1, 1_024] {
            let setting = Setting {
                shape: Shape { size: 10, record: 1, partitions },
                shards: 2,
                verify: false,
                max_batch_bytes: 1 << 20,
                state_interval: Some(Duration::from_secs(3_600)),
                sync: None,
            };
            let upstream = Upstream::open_on(Brokers::default(), setting.shape.clone()).unwrap();
            let destination = upstream.destination().unwrap();
            let overrides = Overrides::all(&setting);
            let text = config(&upstream, &destination, &setting, overrides, Path::new("/tmp"));
            let plan = config::Config::parse(&text, "tidegate.toml", &SystemSecrets).unwrap();
            assert_eq!(plan.mirrors.len(), 1);
            assert!(!plan.mirrors[0].verify_checksums && plan.warnings.is_empty());
            assert_eq!(plan.mirrors[0].max_batch_bytes, 1 << 20);
            assert_eq!(plan.daemon.max_buffered_bytes, setting.buffers());
        }
    }

    #[test]
    fn without_overrides_the_configuration_tunes_nothing() {
        let setting = Setting::usual();
        let upstream = Upstream::open_on(Brokers::default(), setting.shape.clone()).unwrap();
        let destination = upstream.destination().unwrap();
        let text = config(&upstream, &destination, &setting, Overrides::default(), Path::new("/"));
        let file: toml::Table = text.parse().unwrap();
        let keys = |table: &toml::Value| {
            let mut keys: Vec<_> = table.as_table().unwrap().keys().cloned().collect();
            keys.sort();
            keys
        };
        assert_eq!(keys(&file["daemon"]), ["log_format", "state_dir"]);
        assert_eq!(keys(&file["sources"]["bench"]), ["from", "include", "kind", "to"]);
        let plan = config::Config::parse(&text, "tidegate.toml", &SystemSecrets).unwrap();
        assert!(plan.mirrors[0].verify_checksums);
    }
}
