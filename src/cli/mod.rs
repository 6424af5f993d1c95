//! The command line: arguments, one file per subcommand, exit codes, logging, the state
//! directory.
//!
//! Results go to standard output, errors and logs to standard error; with `--json` both results
//! and errors are one JSON object on standard output. A wrong command line exits with 2 like a
//! wrong configuration.

pub mod announce;
mod authority;
pub mod check;
mod check_group;
mod check_listeners;
pub mod check_online;
mod check_snapshot;
mod clusters;
mod config_command;
mod confirm;
mod cutover;
mod exit;
mod iggy_connectors;
pub mod log;
pub mod loopback;
mod manual;
mod notify;
mod observer;
mod outages;
mod panics;
mod plan;
mod plugin;
mod remote;
pub mod report;
pub mod route;
mod route_mapping;
pub mod run;
mod saved_state;
mod shared_source;
pub mod state;
pub mod statedir;
mod topics;
mod verify;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};

pub use exit::Exit;
#[doc(hidden)]
pub use remote::parse_admin_address;

use self::state::LaterState;
use crate::bench::SourceBench;
pub use crate::compat::paths::cli::*;
use crate::config::{self, Config, LogFormat};
use crate::demo::{DemoCommand, Versions, routing};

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
    Run(run::RunArgs),
    /// Run a benchmark; each one starts the servers that it needs
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Check the configuration, the state directory, clusters and databases
    Check(check::CheckArgs),
    /// Mirror a million messages between two built-in brokers, killing the mirror on the way
    Demo(demo::DemoArgs),
    /// Run an in-memory Iggy broker and print the messages that arrive
    Loopback(loopback::LoopbackArgs),
    /// Ask where a message of a routed source would go
    #[command(subcommand)]
    Route(route::RouteCommand),
    /// Show or reset saved positions, or rebuild them from the destination
    #[command(subcommand)]
    State(state::StateCommand),
}

/// The subcommands that the released [`Command`] lacks.
#[derive(Debug, Subcommand)]
enum LaterCommand {
    /// Write a starter configuration, convert Iggy's, or print the effective one or its schema
    #[command(subcommand)]
    Config(config_command::ConfigCommand),
    /// Print the completion script for a shell
    Completions(manual::CompletionsArgs),
    /// Stop a mirror for good once it has caught up, so that its destination can take over
    Cutover(cutover::CutoverArgs),
    /// Print the manual page, or write one page for each subcommand
    Man(manual::ManArgs),
    /// Show what the mirrors would create, change and copy; change nothing
    Plan(plan::PlanArgs),
    /// Run a plug-in for the daemon
    #[command(hide = true)]
    PluginHost(plugin::HostArgs),
    #[command(flatten)]
    Remote(remote::RemoteCommand),
    /// Compare the topics of mirrors with their copies, message by message
    Verify(verify::VerifyArgs),
}

impl LaterCommand {
    fn run(self, level: Option<&str>) -> ExitCode {
        match self {
            Self::Config(command) => with_logs(level, command.json(), || command.run()),
            Self::Completions(args) => manual::completions(&args, command_line()).into(),
            Self::Cutover(args) => with_logs(level, args.json, || cutover::run(&args)),
            Self::Man(args) => with_logs(level, false, || manual::man(&args, command_line())),
            Self::Plan(args) => with_logs(level, args.json, || plan::run(&args)),
            Self::PluginHost(args) => plugin::host(&args, level),
            Self::Remote(command) => with_logs(level, command.json(), || command.run()),
            Self::Verify(args) => with_logs(level, args.json, || verify::run(&args)),
        }
    }
}

/// Runs the process's command line.
pub fn main() -> ExitCode {
    panics::supervise();
    match main_with(std::env::args_os()) {
        exit if exit == ExitCode::SUCCESS && panics::first().is_some() => Exit::Findings.into(),
        exit => exit,
    }
}

/// Runs a command line; the first item is the program's name.
pub fn main_with(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    match iggy_connectors::parse(command_line(), &arguments).and_then(|it| dispatch_matches(&it)) {
        Ok(exit) => exit,
        Err(error) => usage(&error, arguments.iter().any(|argument| argument == "--json")).into(),
    }
}

/// The released [`Arguments`], with the subcommands that were added since.
fn command_line() -> clap::Command {
    let later = LaterCommand::augment_subcommands(clap::Command::new("tidegate"));
    let released = Arguments::command().mut_subcommand("state", LaterState::augment_subcommands);
    iggy_connectors::add_flag(released.subcommands(later.get_subcommands().cloned()))
        // One position for all lists them by name.
        .mut_subcommands(|it| it.display_order(0))
        .mut_subcommand("run", |it| it.mut_arg("accept_gap", run::accept_gap_argument))
        .mut_subcommand("bench", SourceBench::augment_subcommands)
        .mut_subcommand("bench", crate::bench::add_options)
        .mut_subcommand("loopback", loopback::MoreLoopbackArgs::augment_args)
        .mut_subcommand("demo", |demo| {
            DemoCommand::augment_subcommands(Versions::augment_args(demo))
                .args_conflicts_with_subcommands(true)
        })
}

fn dispatch_matches(matches: &ArgMatches) -> Result<ExitCode, clap::Error> {
    let level = matches.get_one::<String>("log_level").map(String::as_str);
    Ok(match matches.subcommand() {
        Some((name, _)) if LaterCommand::has_subcommand(name) => {
            LaterCommand::from_arg_matches(matches)?.run(level)
        }
        Some(("bench", bench))
            if bench.subcommand_name().is_some_and(SourceBench::has_subcommand) =>
        {
            let command = SourceBench::from_arg_matches(bench)?;
            with_logs(level, command.json(), || command.run())
        }
        Some(("bench", matches)) => {
            let command = bench::BenchCommand::from_arg_matches(matches)?;
            let options = crate::bench::options(matches)?;
            with_logs(level, command.json(), || crate::bench::run_with(&command, options))
        }
        Some(("loopback", matches)) => {
            let args = loopback::LoopbackArgs::from_arg_matches(matches)?;
            let more = loopback::MoreLoopbackArgs::from_arg_matches(matches)?;
            with_logs(level, false, || loopback::run_with(&args, &more))
        }
        Some(("run", matches)) => {
            let (args, accept_gap) = run::arguments(matches)?;
            serve(level, &args, &accept_gap)
        }
        Some(("state", state))
            if state.subcommand_name().is_some_and(LaterState::has_subcommand) =>
        {
            let command = LaterState::from_arg_matches(state)?;
            with_logs(level, command.json(), || command.run())
        }
        Some(("demo", demo)) if demo.subcommand().is_some() => {
            let DemoCommand::Routing(args) = DemoCommand::from_arg_matches(demo)?;
            with_logs(level, args.json, || routing::run(&args))
        }
        Some(("demo", matches)) => {
            let args = demo::DemoArgs::from_arg_matches(matches)?;
            let versions = Versions::from_arg_matches(matches)?;
            with_logs(level, args.json, || crate::demo::run_between(&args, versions))
        }
        _ => dispatch(Arguments::from_arg_matches(matches)?, route::payload_argument(matches)),
    })
}

/// `payload` is the value of `route explain --payload`.
fn dispatch(arguments: Arguments, payload: Option<String>) -> ExitCode {
    let level = arguments.log_level.as_deref();
    match arguments.command {
        Command::Run(args) => serve(level, &args, &[]),
        Command::Bench(command) => with_logs(level, command.json(), || bench::run(&command)),
        Command::Check(args) => with_logs(level, args.json, || check::run(&args)),
        Command::Demo(args) => with_logs(level, args.json, || demo::run(&args)),
        Command::Loopback(args) => with_logs(level, false, || loopback::run(&args)),
        Command::Route(command) => {
            with_logs(level, command.json(), || route::run_with_payload(&command, payload))
        }
        Command::State(command) => with_logs(level, command.json(), || state::run(&command)),
    }
}

/// `tidegate run`, which logs as its configuration says.
fn serve(level: Option<&str>, args: &run::RunArgs, accept_gap: &[String]) -> ExitCode {
    match Config::load(&args.config) {
        Ok(plan) => {
            match log::init(plan.daemon.log_format, level.unwrap_or(&plan.daemon.log_level)) {
                Ok(()) => run::serve(plan, args, accept_gap).into(),
                Err(error) => report::fail(false, Exit::Usage, &error).into(),
            }
        }
        Err(errors) => report::fail_config(false, &errors).into(),
    }
}

/// Runs a command that prints a report. Only warnings are logged unless `--log-level` is given.
fn with_logs<E: Into<ExitCode>>(
    level: Option<&str>,
    json: bool,
    command: impl FnOnce() -> E,
) -> ExitCode {
    let format = json.then_some(LogFormat::Json);
    match log::init(format, level.unwrap_or("warn")) {
        Ok(()) => command().into(),
        Err(error) => report::fail(json, Exit::Usage, &error).into(),
    }
}

/// Prints a usage error, or the output of `--help` or `--version`.
fn usage(error: &clap::Error, json: bool) -> Exit {
    if !error.use_stderr() {
        // Fails only on a closed pipe.
        let _ = error.print();
        return Exit::Ok;
    }
    if json {
        return report::fail(true, Exit::Usage, error.to_string().trim_end());
    }
    let _ = error.print();
    Exit::Usage
}

fn log_level(filter: &str) -> Result<String, String> {
    config::check_log_level(filter).map(|()| filter.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command_line().debug_assert();
    }

    #[test]
    fn the_program_and_its_run_speak_of_both_kinds_of_source() {
        let program = Arguments::command();
        let run = program.find_subcommand("run").expect("run");
        for command in [&program, run] {
            let about = command.get_about().expect("a description").to_string();
            assert!(about.contains("mirror") && about.contains("capture"), "{about}");
        }
    }

    #[test]
    fn exit_codes_are_the_documented_ones() {
        let all = [Exit::Ok, Exit::Findings, Exit::Usage, Exit::State, Exit::Peer, Exit::Killed];
        assert_eq!(all.map(Exit::code), [0, 1, 2, 3, 4, 143]);
    }

    #[test]
    fn the_documented_forms_are_understood() {
        for line in [
            "run --config f",
            "run --config f --log-level debug",
            "run --accept-gap --config f",
            "run --config f --accept-gap a,b --accept-gap=c",
            "check --config f --json --offline",
            "check --iggy-connectors f --offline",
            "run --iggy-connectors",
            "restart --iggy-connectors f s",
            "config convert --iggy-connectors f",
            "bench capture",
            "bench capture --workload toast --rows 1000 --runs 3 --sink null --latency 0 --json",
            "bench relay",
            "bench relay --tls --up h:1?tls=true&tls_domain=d --down h:2",
            "loopback --port 0 --tls-cert c --tls-key k",
            "loopback --server-version 0.10 --nodes 3",
            "bench relay --size 100 --record 1 --partitions 8 --shards 2 --duration 3 --verify off",
            "bench relay --messages 10 --peer sdk --runs 1 --latency 0 --json --round-trip 80",
            "bench relay --up a:b@h:1 --down h:2 --peer none",
            "bench latency --rate 100 --partitions 2 --seconds 1 --runs 1 --json",
            "bench commit --dir /tmp --feeds 3 --seconds 1 --runs 1 --json",
            "bench idle --topics 3 --partitions 2 --seconds 1 --runs 1 --json",
            "bench file --lines 10 --size 100 --runs 1 --json",
            "bench http --requests 10 --size 100 --connections 2,1 --runs 1 --json",
            "bench relay --server-version 0.10 --baseline-version 0.9",
            "bench idle --server-version 0.10",
            "demo",
            "demo --from 0.9 --to 0.10",
            "demo routing --webhooks 100 --json --log-level info",
            "demo --json --keep --messages 10 --partitions 2",
            "route explain --config f --source s --table t --row {}",
            "route explain --config f --source s --payload {}",
            "route explain --config f --source s --row {}",
            "route explain --config f --source s --table a.b --row {} --key id --key x --json",
            "state export --config f --source orders --yes --json",
            "state show --config f",
            "state show --config f --json orders",
            "state reset --config f --source orders --yes --json",
            "state reset --config f --source orders --topic s/t --partition 0",
            "state rebuild --config f --source orders --yes --json",
            "state rebuild --config f --source orders --topic s/t --partition 0 --accept-tail 7",
            "state rebuild --config f --source orders --topic s/t --accept-tail 0:7,3:9",
            "state rebuild --config f --source s --topic s/t --accept-tail 0:7 --accept-tail 3:9",
        ] {
            let words = ["tidegate"].into_iter().chain(line.split(' '));
            command_line()
                .try_get_matches_from(words)
                .unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn wrong_levels_and_numbers_are_usage_errors() {
        for line in [
            "bench",
            "bench capture --rows 0",
            "bench capture --workload huge",
            "bench relay --messages 1 --duration 1",
            "bench relay --record 0",
            "loopback --tls-cert c",
            "loopback --server-version 0.11",
            "loopback --nodes 0",
            "bench relay --up h:1",
            "bench relay --up h:1 --down h:port",
            "bench latency --seconds 100",
            "bench relay --baseline-version 0.9 --peer sdk",
            "demo --to 0.11",
            "demo --messages 0",
            "demo --keep routing",
            "demo --partitions 0",
            "demo --partitions 1001",
            "run",
            "run --config f --iggy-connectors f",
            "status --admin h:1 --iggy-connectors f",
            "run --config f --log-level inof",
            "route explain --config f --source s --table t",
            "state reset --config f",
            "state reset --config f --source orders --partition 0",
            "state rebuild --config f --source orders --topic s/t --accept-tail all",
            "state rebuild --config f --source orders --topic s/t --partition 0 --accept-tail -1",
            "state",
        ] {
            let words = ["tidegate"].into_iter().chain(line.split(' '));
            assert!(command_line().try_get_matches_from(words).is_err(), "{line}");
        }
    }
}
