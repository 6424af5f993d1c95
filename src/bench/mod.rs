//! `tidegate bench`: reproducible benchmarks. Each starts the servers and processes that it needs.
//!
//! `tidegate demo` shares the harness: [`process`], [`scratch`], [`wait`] and [`error`].

pub mod capture;
pub(crate) mod client;
mod destination;
mod drain;
pub(crate) mod error;
mod figures;
mod file;
mod flags;
pub mod hop;
mod http;
mod latency;
pub(crate) mod null_sink;
mod pace;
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

use clap::{ArgMatches, Args, FromArgMatches, Subcommand, ValueEnum};
use serde_json::Value;

use self::error::BenchError;
use self::relay::{Brokers, RelayOptions};
use crate::cli::{Exit, report};

/// Subcommands of `tidegate bench`.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "released, and built once")]
pub enum BenchCommand {
    /// Drain a Postgres replication slot, side by side with pg_recvlogical
    Capture(capture::CaptureArgs),
    /// Mirror between two built-in brokers or real servers, side by side with a peer
    Relay(relay::RelayArgs),
    /// Measure the latency that a mirror adds at a steady rate
    Latency(hop::LatencyArgs),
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
}

impl BenchCommand {
    /// Whether the result is JSON.
    pub fn json(&self) -> bool {
        match self {
            BenchCommand::Capture(args) => args.json,
            BenchCommand::Relay(args) => args.json,
            BenchCommand::Latency(args) => args.json,
            BenchCommand::Commit(args) => args.json,
            BenchCommand::Idle(args) => args.json,
            BenchCommand::Strain(args) => args.json,
            BenchCommand::Copy(_) => false,
            BenchCommand::Route(args) => args.json,
        }
    }
}

/// Runs the chosen benchmark.
pub fn run(command: &BenchCommand) -> Exit {
    run_with(command, RelayOptions::default())
}

/// Adds the arguments that the released structs cannot hold.
pub(crate) fn add_options(bench: clap::Command) -> clap::Command {
    // `augment_args` would replace the descriptions of the subcommands.
    let arguments = |with: fn(clap::Command) -> clap::Command| -> Vec<_> {
        with(clap::Command::new("")).get_arguments().cloned().collect()
    };
    bench
        .mut_subcommand("relay", |it| it.args(arguments(RelayOptions::augment_args)))
        .mut_subcommand("idle", |it| it.args(arguments(Brokers::augment_args)))
        .mut_subcommand("latency", |it| it.args(arguments(Brokers::augment_args)))
}

/// The values of those arguments.
pub(crate) fn options(bench: &ArgMatches) -> Result<RelayOptions, clap::Error> {
    Ok(match bench.subcommand() {
        Some(("relay", matches)) => RelayOptions::read(matches)?,
        Some(("idle" | "latency", matches)) => {
            RelayOptions { brokers: Brokers::from_arg_matches(matches)?, ..RelayOptions::default() }
        }
        _ => RelayOptions::default(),
    })
}

pub(crate) fn run_with(command: &BenchCommand, options: RelayOptions) -> Exit {
    match command {
        BenchCommand::Capture(args) => capture::run(args),
        BenchCommand::Relay(args) => relay::run_with(args, options),
        BenchCommand::Latency(args) => hop::run_with(args, options.brokers),
        BenchCommand::Commit(args) => saves::run(args),
        BenchCommand::Idle(args) => relay::idle::run_with(args, options.brokers),
        BenchCommand::Strain(args) => relay::strain::run(args),
        BenchCommand::Copy(args) => relay::run_copy(args),
        BenchCommand::Route(args) => route::run(args),
    }
}

// Further subcommands of `tidegate bench`, since the released `BenchCommand` cannot grow. A doc
// comment here would replace the description of `bench`.
#[derive(Debug, Subcommand)]
pub(crate) enum SourceBench {
    /// Route webhooks, side by side with an empty HTTP handler
    Http(http::HttpArgs),
    /// Poll a Postgres table, side by side with psql and with a capture
    Poll(poll::PollArgs),
    /// Send the existing rows of a Postgres table, side by side with psql
    Snapshot(snapshot::SnapshotArgs),
    /// Route the lines of a file, side by side with the rows of `bench route`
    File(file::FileArgs),
    /// Mirror two hot partitions on one shard, side by side with the same on two shards
    Placement(placement::PlacementArgs),
    /// Compare a copy with its original, side by side with the mirror that made it
    Verify(verify::VerifyArgs),
    /// Mirror with and without etcd, and time the takeovers among three daemons
    Coordination(relay::coordination::CoordinationArgs),
}

impl SourceBench {
    /// Whether the result is JSON.
    pub fn json(&self) -> bool {
        match self {
            SourceBench::Http(args) => args.json,
            SourceBench::Poll(args) => args.json,
            SourceBench::Snapshot(args) => args.json,
            SourceBench::File(args) => args.json,
            SourceBench::Placement(args) => args.json,
            SourceBench::Verify(args) => args.json,
            SourceBench::Coordination(args) => args.json,
        }
    }

    pub fn run(&self) -> Exit {
        match self {
            SourceBench::Http(args) => http::run(args),
            SourceBench::Poll(args) => poll::run(args),
            SourceBench::Snapshot(args) => snapshot::run(args),
            SourceBench::File(args) => file::run(args),
            SourceBench::Placement(args) => placement::run(args),
            SourceBench::Verify(args) => verify::run(args),
            SourceBench::Coordination(args) => relay::coordination::run(args),
        }
    }
}

/// Prints the report or the error.
fn finish(json: bool, outcome: Result<String, BenchError>) -> Exit {
    match outcome {
        Ok(text) => {
            report::out(&text);
            Exit::Ok
        }
        Err(error) => report::fail(json, Exit::Findings, &error.to_string()),
    }
}

/// Prints a progress line, unless the output is JSON.
pub(crate) fn progress(json: bool, line: String) {
    if !json {
        report::out(&line);
    }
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

/// An object's members on one line.
fn listed(object: &Value) -> String {
    let members = object.as_object().into_iter().flatten();
    let shown = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    members.map(|(key, value)| format!("{key} {}", shown(value))).collect::<Vec<_>>().join(", ")
}
