//! The benchmarks of `tidegate bench`. Each starts the servers and processes that it needs, so that
//! anyone can reproduce its figures. Most alternate runs of Tidegate with runs of a *peer*, which
//! is another program that does comparable work. The two are the *sides* of the comparison.
//!
//! `tidegate demo` also uses the helpers [`process`], [`home`], [`wait`] and [`error`].

pub mod capture;
pub(crate) mod client;
mod destination;
mod drain;
pub(crate) mod error;
pub(crate) mod events;
mod figures;
mod file;
mod flags;
mod header;
pub(crate) mod help;
pub(crate) mod home;
pub mod hop;
mod http;
mod latency;
pub(crate) mod null_sink;
mod pace;
mod pack;
mod placement;
mod poll;
pub mod postgres;
pub mod process;
mod procfs;
mod producer;
pub mod relay;
pub mod route;
mod rows;
pub mod saves;
pub(crate) mod scratch;
mod session;
mod snapshot;
mod testbed;
mod verify;
pub(crate) mod wait;
pub(crate) mod webhooks;
mod workload;

use bytes::Bytes;
use clap::{ArgMatches, Subcommand, ValueEnum};
use serde_json::Value;

use self::error::BenchError;
use self::header::header;
use crate::loopback::{Message, Server, ServerOptions};
use crate::ops::exit::{CommandError, Exit};
use crate::ops::text::out;

#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "built once")]
pub(crate) enum Benchmark {
    /// Drain a Postgres replication slot, compared with pg_recvlogical
    Capture(capture::CaptureArgs),
    /// Mirror between two built-in brokers or real servers, compared with a peer
    Relay(relay::RelayArgs),
    /// Measure the latency that a mirror adds at a steady rate
    Latency(hop::LatencyArgs),
    /// Measure the lag, the traffic and the load on upstream of a mirror that has caught up
    Live(relay::live::LiveArgs),
    /// Measure the restarts and the idle traffic of a mirror of many topics, across a link
    Restart(relay::live::restart::RestartArgs),
    /// Measure state file saves, alone and beside a running mirror
    Commit(saves::CommitArgs),
    /// Measure the CPU time and memory of an idle mirror
    Idle(relay::idle::IdleArgs),
    /// Measure the throughput of a mirror under adverse conditions
    Strain(relay::strain::StrainArgs),
    /// The copy-only peer of `bench relay`
    #[command(hide = true)]
    Copy(relay::CopyArgs),
    /// Decode, route and batch rows in memory, for one destination and for many
    Route(route::RouteArgs),
    /// Compress events as a gateway does, at each effort level, compared with zstd alone
    Pack(pack::PackArgs),
    /// Route webhooks, compared with an empty HTTP handler
    Http(http::HttpArgs),
    /// Poll a Postgres table, compared with psql and with a capture
    Poll(poll::PollArgs),
    /// Send the existing rows of a Postgres table, compared with psql
    Snapshot(snapshot::SnapshotArgs),
    /// Route the lines of a file, compared with routing rows as in `bench route`
    File(file::FileArgs),
    /// Mirror two hot partitions on one shard, compared with mirroring them on two shards
    Placement(placement::PlacementArgs),
    /// Verify a copy, and compare the speed with that of the mirror that made it
    Verify(verify::VerifyBenchArgs),
    /// Mirror with and without etcd, and time the takeovers among three daemons
    Coordination(relay::coordination::CoordinationArgs),
}

impl Benchmark {
    /// Runs the benchmark and prints its report. `matches` tells which arguments were given.
    pub fn run(&self, matches: &ArgMatches) -> Result<Exit, CommandError> {
        let report = match self {
            Self::Capture(args) => capture::perform(args),
            Self::Relay(args) => relay::perform(&args.clone().with_omissions(matches)),
            Self::Latency(args) => hop::perform(args),
            Self::Live(args) => relay::live::perform(args),
            Self::Restart(args) => relay::live::restart::perform(args),
            Self::Commit(args) => saves::perform(args),
            Self::Idle(args) => relay::idle::perform(args),
            Self::Strain(args) => relay::strain::perform(args),
            Self::Copy(args) => {
                relay::run_copy(args).map_err(|error| (Exit::Findings, error.to_string()))?;
                return Ok(Exit::Ok);
            }
            Self::Route(args) => route::perform(args),
            Self::Pack(args) => pack::perform(args),
            Self::Http(args) => http::perform(args),
            Self::Poll(args) => poll::perform(args),
            Self::Snapshot(args) => snapshot::perform(args),
            Self::File(args) => file::perform(args),
            Self::Placement(args) => placement::perform(args),
            Self::Verify(args) => verify::perform(args),
            Self::Coordination(args) => relay::coordination::perform(args),
        };
        let has_leftover = relay::take_leftover_flag();
        out(&report?);
        Ok(if has_leftover { Exit::Findings } else { Exit::Ok })
    }
}

/// Prints a progress line, unless the output is JSON.
pub(crate) fn progress(json: bool, line: String) {
    if !json {
        out(&line);
    }
}

/// A message without user headers, for a built-in broker.
pub(crate) fn plain_message(id: u128, origin_timestamp: u64, payload: Bytes) -> Message {
    Message { id, origin_timestamp, payload, user_headers: Bytes::new() }
}

/// The result of a joined thread; its panic is passed on.
pub(crate) fn joined<T>(result: std::thread::Result<T>) -> T {
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The build profile of this program.
fn build() -> &'static str {
    if cfg!(debug_assertions) { "debug" } else { "release" }
}

/// The `machine` object of a report: the host, the build, and the members of `settings`.
fn machine(settings: Value) -> Value {
    let mut machine = procfs::machine();
    machine["build"] = build().into();
    machine["version"] = env!("CARGO_PKG_VERSION").into();
    for (name, value) in settings.as_object().into_iter().flatten() {
        machine[name] = value.clone();
    }
    machine
}

/// The name of an argument's value on the command line.
fn name_of(value: impl ValueEnum) -> Option<String> {
    value.to_possible_value().map(|value| value.get_name().to_owned())
}

/// Starts a built-in broker. With `discard`, it acks messages without storing them.
pub(crate) fn start_broker(discard: bool) -> Result<Server, BenchError> {
    let options = ServerOptions { discard, ..ServerOptions::default() };
    Server::start(options).map_err(BenchError::machine("a broker"))
}
