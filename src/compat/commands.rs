//! Keeps the command-line argument types from earlier releases, for the programs that use them.
//! Tidegate itself parses its arguments with `cli::command`.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::bench::null_sink::NullSinkArgs;
use crate::bench::{self, capture, hop, relay, saves};
use crate::cli::command::log_level;
use crate::cli::loopback::BrokerArgs;
use crate::cli::{Exit, check, route, state};
use crate::demo;

/// Moves messages into Apache Iggy from other Iggy clusters, Postgres, webhooks and files.
#[derive(Debug, Parser)]
#[command(name = "tidegate", version, about, max_term_width = 100)]
pub struct Arguments {
    /// Log level or filter: error, warn, info, debug, trace, or module=level pairs; overrides
    /// the configuration
    #[arg(long, global = true, value_name = "FILTER", value_parser = log_level)]
    pub log_level: Option<String>,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "released, and built once")]
pub enum Command {
    /// Run the configured mirrors, captures and other sources until stopped
    Run(RunArgs),
    /// Run a benchmark; each one starts the servers that it needs
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Check the configuration, the state directory, clusters and databases
    Check(check::CheckArgs),
    /// Mirror a million messages between two built-in brokers, killing the mirror on the way
    Demo(demo::DemoArgs),
    /// Run an in-memory Iggy broker and print the messages that arrive
    Loopback(LoopbackArgs),
    /// Ask where a message of a routed source would go
    #[command(subcommand)]
    Route(RouteCommand),
    /// Show or reset saved positions, or rebuild them from the destination
    #[command(subcommand)]
    State(StateCommand),
}

/// Arguments of `tidegate run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Resume a capture although Postgres no longer has some changes or a table was renamed, and
    /// record the missing changes as a gap. Applies to the named captures, or to all
    #[arg(long)]
    pub accept_gap: bool,
    /// Used only by `tidegate bench`.
    #[command(flatten)]
    pub null_sink: NullSinkArgs,
}

/// Arguments of `tidegate loopback`.
#[derive(Debug, Args)]
pub struct LoopbackArgs {
    /// Port on 127.0.0.1; 0 picks a free one
    #[arg(long, default_value_t = 8090)]
    pub port: u16,
}

/// Serves until SIGTERM or SIGINT.
pub fn run_loopback(args: &LoopbackArgs) -> Exit {
    BrokerArgs { port: args.port, ..BrokerArgs::default() }.run()
}

/// Subcommands of `tidegate bench`.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "released, and built once")]
pub enum BenchCommand {
    /// Drain a Postgres replication slot, compared with pg_recvlogical
    Capture(capture::CaptureArgs),
    /// Mirror between two built-in brokers or real servers, compared with a peer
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
    Route(bench::route::RouteArgs),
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
pub fn run_bench(command: &BenchCommand) -> Exit {
    match command {
        BenchCommand::Capture(args) => capture::run(args),
        BenchCommand::Relay(args) => relay::run(args),
        BenchCommand::Latency(args) => hop::run(args),
        BenchCommand::Commit(args) => saves::run(args),
        BenchCommand::Idle(args) => relay::idle::run(args),
        BenchCommand::Strain(args) => relay::strain::run(args),
        BenchCommand::Copy(args) => relay::run_copy(args),
        BenchCommand::Route(args) => bench::route::run(args),
    }
}

/// Subcommands of `tidegate route`.
#[derive(Debug, Subcommand)]
pub enum RouteCommand {
    /// Say where a message would go, with which payload, and why
    Explain(route::ExplainArgs),
}

impl RouteCommand {
    /// Whether the result is JSON.
    pub fn json(&self) -> bool {
        let RouteCommand::Explain(args) = self;
        args.json
    }
}

/// Runs the subcommand.
pub fn run_route(RouteCommand::Explain(args): &RouteCommand) -> Exit {
    route::print_explanation(args, Default::default())
}

/// `tidegate state …`
#[derive(Debug, Subcommand)]
pub enum StateCommand {
    /// Show the saved position of every partition
    Show(state::ShowArgs),
    /// Make the next start treat a source, a topic or a partition as new. Resetting a whole source
    /// renames its state files
    Reset(state::ResetArgs),
    /// Rebuild positions from the destination after a state file was lost or the two sides
    /// diverged, or set the position of a partition
    Rebuild(state::rebuild::RebuildArgs),
}

impl StateCommand {
    /// Whether the result is to be JSON.
    pub fn json(&self) -> bool {
        match self {
            StateCommand::Show(args) => args.json,
            StateCommand::Reset(args) => args.json,
            StateCommand::Rebuild(args) => args.json,
        }
    }
}

/// Runs the command and reports.
pub fn run_state(command: &StateCommand) -> Exit {
    let result = match command {
        StateCommand::Show(args) => state::show(args),
        StateCommand::Reset(args) => state::reset(args, None),
        StateCommand::Rebuild(args) => state::rebuild::run(args),
    };
    crate::cli::report::exit_or_fail(command.json(), result)
}
