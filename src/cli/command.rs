//! Defines the subcommands of `tidegate`, and calls the one that the command line names.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use super::{
    Exit, check, config_command, cutover, dead_letters, failback, gateway, help, iggy_connectors,
    log, loopback, manual, migrate, plan, plugin, prune, remote, report, reroute, route, run,
    source_argument, state, tail, verify,
};
use crate::config::{self, Config, LogFormat};
use crate::{bench, demo};

#[derive(Debug, Parser)]
#[command(name = "tidegate", version, about, max_term_width = 100)]
struct Program {
    /// Log level or filter: error, warn, info, debug, trace, or module=level pairs; overrides
    /// the configuration
    #[arg(long, global = true, value_name = "FILTER", value_parser = log_level)]
    log_level: Option<String>,
    #[command(subcommand)]
    command: TopLevelCommand,
}

#[derive(Debug, Subcommand)]
enum TopLevelCommand {
    /// Run a benchmark; each one starts the servers that it needs
    #[command(subcommand)]
    Bench(Box<bench::Benchmark>),
    /// Check the configuration, the state directory, clusters and databases
    Check(check::CheckArgs),
    /// Print the completion script for a shell
    Completions(manual::CompletionsArgs),
    /// Write a starter configuration, convert Iggy's, or print the effective one or its schema
    #[command(subcommand)]
    Config(config_command::ConfigCommand),
    /// Fail over to a mirror's destination: wait until the mirror has caught up, sync the consumer
    /// offsets, compare the newest messages, and stop the mirror for good
    Cutover(cutover::CutoverArgs),
    /// List, show, replay or discard the messages in a source's dead-letter topic
    #[command(subcommand)]
    DeadLetters(dead_letters::DeadLetterCommand),
    /// Mirror a million messages between two built-in brokers while a producer writes, kill the
    /// mirror twice, and compare both sides
    Demo(demo::DemoArgs),
    /// Reverse a mirror that was cut over, so that the old primary follows the new one
    Failback(failback::FailbackArgs),
    /// Run a gateway beside a distant cluster, to compress the traffic between that cluster and the
    /// daemons
    Gateway(gateway::GatewayArgs),
    /// Run an in-memory stand-in for Iggy, and print the messages that arrive
    Loopback(loopback::BrokerArgs),
    /// Print the manual page, or write one page for each subcommand
    Man(manual::ManArgs),
    /// Move the topics and consumer offsets of a running cluster to a new one, as for an upgrade of
    /// Iggy; needs no configuration file
    Migrate(migrate::MigrateArgs),
    /// Show what the mirrors would create, change and copy; change nothing
    Plan(plan::PlanArgs),
    /// Run a plug-in for the daemon
    #[command(hide = true)]
    PluginHost(plugin::HostArgs),
    /// List and remove the destination's copies of topics that were deleted upstream
    Prune(prune::PruneArgs),
    #[command(flatten)]
    Remote(remote::RemoteCommand),
    /// Send the messages of a topic to where a source's rules now route them; delete nothing
    Reroute(reroute::RerouteArgs),
    /// Ask where a message of a routed source would go
    #[command(subcommand)]
    Route(route::RouteAction),
    /// Run the configured mirrors, captures and other sources until stopped
    Run(run::DaemonArgs),
    /// Show or reset saved positions, or rebuild them from the destination
    #[command(subcommand)]
    State(state::StateAction),
    /// Print the messages of a topic, on any configured cluster
    Tail(tail::TailArgs),
    /// List the topics of a cluster, with their sizes and retention
    Topics(tail::TopicsArgs),
    /// Compare the topics of mirrors with their copies, message by message
    Verify(verify::VerifyArgs),
}

pub(super) fn command_line() -> clap::Command {
    let program = source_argument::add_both_forms(iggy_connectors::add_flag(Program::command()));
    let program = program.mut_subcommand("bench", bench::help::group_flags);
    // With one position for all, the manual page lists the subcommands by name.
    help::arrange(program).mut_subcommands(|command| command.display_order(0))
}

/// The arguments of the innermost subcommand.
pub(super) fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, next)| innermost(next))
}

/// Whether a command line that cannot be parsed gets its error as JSON on standard output. That is
/// not so for `tail` and for commands without `--json`, because their output is data, which is
/// often redirected to a file.
pub(super) fn reports_errors_as_json(arguments: &[OsString]) -> bool {
    let program = command_line();
    let command = arguments
        .iter()
        .skip(1)
        .fold(&program, |command, word| command.find_subcommand(word).unwrap_or(command));
    let has_flag = command.get_arguments().any(|argument| argument.get_long() == Some("json"));
    let prints_report = command.has_subcommands() || (has_flag && command.get_name() != "tail");
    prints_report && arguments.iter().any(|argument| argument == "--json")
}

/// Runs the parsed command line.
pub(super) fn run(matches: &ArgMatches) -> Result<Exit, clap::Error> {
    let Program { log_level, command } = Program::from_arg_matches(matches)?;
    let level = log_level.as_deref();
    let matches = innermost(matches);
    let json = matches!(matches.try_get_one("json"), Ok(Some(true)));
    let logging = match command {
        // The daemon logs as its configuration says, and a plug-in's host first detaches.
        TopLevelCommand::Run(_) | TopLevelCommand::PluginHost(_) => Ok(()),
        TopLevelCommand::Gateway(_) => {
            log::init_queued(None, level.unwrap_or("info"), Duration::ZERO)
        }
        _ => log::init(json.then_some(LogFormat::Json), level.unwrap_or("warn"))
            .map_err(|why| (Exit::Usage, why)),
    };
    if let Err((exit, error)) = logging {
        let is_report = !matches!(command, TopLevelCommand::Tail(_));
        return Ok(report::fail(json && is_report, exit, &error));
    }
    Ok(match command {
        TopLevelCommand::Bench(benchmark) => report::exit_or_fail(json, benchmark.run(matches)),
        TopLevelCommand::Check(args) => check::run(&args),
        TopLevelCommand::Completions(args) => manual::completions(&args, command_line()),
        TopLevelCommand::Config(command) => command.run(),
        TopLevelCommand::Cutover(args) => cutover::run(&args),
        TopLevelCommand::DeadLetters(command) => command.run(),
        TopLevelCommand::Demo(args) => report::exit_or_fail(json, args.run()),
        TopLevelCommand::Failback(args) => failback::run(&args),
        TopLevelCommand::Gateway(args) => args.run(),
        TopLevelCommand::Loopback(args) => args.run(),
        TopLevelCommand::Man(args) => manual::man(&args, command_line()),
        TopLevelCommand::Migrate(args) => migrate::run(&args),
        TopLevelCommand::Plan(args) => plan::run(&args),
        TopLevelCommand::PluginHost(args) => plugin::host(&args, level),
        TopLevelCommand::Prune(args) => report::exit_or_fail(json, prune::run(&args)),
        TopLevelCommand::Remote(command) => command.run(json),
        TopLevelCommand::Reroute(args) => args.run(),
        TopLevelCommand::Route(route::RouteAction::Explain(args)) => {
            route::print_explanation(&args)
        }
        TopLevelCommand::Run(args) => serve(level, &args),
        TopLevelCommand::State(action) => action.run(json),
        TopLevelCommand::Tail(args) => args.run(),
        TopLevelCommand::Topics(args) => args.run(),
        TopLevelCommand::Verify(args) => verify::run(&args),
    })
}

fn serve(level: Option<&str>, args: &run::DaemonArgs) -> Exit {
    let plan = match Config::load(&args.config) {
        Ok(plan) => plan,
        Err(errors) => return report::fail_config(false, &errors),
    };
    let level = level.unwrap_or(&plan.daemon.log_level);
    match log::init_queued(plan.daemon.log_format, level, Duration::ZERO) {
        Ok(()) => run::serve(plan, args),
        Err((exit, error)) => report::fail(false, exit, &error),
    }
}

fn log_level(filter: &str) -> Result<String, String> {
    config::check_log_level(filter).map(|()| filter.to_owned())
}
