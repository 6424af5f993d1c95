//! The command line. Each subcommand has a file that defines its arguments and prints its result;
//! the logic of the larger ones is in [`crate::ops`].
//!
//! Results go to standard output, and errors and logs to standard error. With `--json`, both
//! results and errors are one JSON object on standard output, except for `tail`, whose output is
//! only messages. A wrong command line exits with 2, like a wrong configuration.

#[cfg(test)]
mod advice_tests;
mod check;
mod command;
mod config_command;
mod confirm;
mod cutover;
mod dead_letters;
mod failback;
mod gateway;
mod help;
mod iggy_connectors;
pub(crate) mod log;
mod log_queue;
mod loopback;
mod manual;
#[cfg(test)]
mod manual_tests;
mod migrate;
mod panics;
mod plan;
mod plugin;
mod prune;
mod remote;
mod report;
mod reroute;
mod route;
mod run;
mod source_argument;
mod state;
mod tail;
mod verify;

use std::ffi::OsString;
use std::process::ExitCode;

#[cfg(any(test, feature = "fuzz"))]
pub(crate) use remote::parse_admin_address;

use self::command::command_line;
use crate::ops::exit::Exit;
use crate::ops::text;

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
    let outcome = parse(&arguments).and_then(|matches| command::run(&matches));
    log_queue::finish();
    let exit =
        outcome.unwrap_or_else(|error| usage(&error, command::reports_errors_as_json(&arguments)));
    let Some(error) = text::take_write_error() else { return exit.into() };
    text::complain(&format!(
        "error: the output is incomplete, because it cannot be written: {error}"
    ));
    if exit == Exit::Ok { Exit::Findings.into() } else { exit.into() }
}

fn parse(arguments: &[OsString]) -> Result<clap::ArgMatches, clap::Error> {
    let program = source_argument::resolve(command_line(), arguments);
    iggy_connectors::parse(program.map_err(help::explain_synonym)?, arguments)
}

/// Prints a usage error, or the output of `--help` or `--version`.
fn usage(error: &clap::Error, json: bool) -> Exit {
    if !error.use_stderr() {
        error.print().unwrap_or_else(text::record_write_error);
        return Exit::Ok;
    }
    if json {
        return report::fail(true, Exit::Usage, error.to_string().trim_end());
    }
    let _ = error.print();
    Exit::Usage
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
        let program = command_line();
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
            "config convert --accept-risk numeric_name",
            "run --iggy-connectors --accept-risk numeric_name --accept-risk row_security",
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
            "dead-letters list --config f --all --limit 5 --json",
            "dead-letters show 7 --partition 1 --source s --topic s/t",
            "dead-letters replay --dry-run",
            "dead-letters replay --to s/t --reason cap --destination s/u",
            "dead-letters discard --partition 1 --offset 7-12 --yes",
            "reroute --source s --from s/t --since 2h --until 5m --dry-run --json",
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
            "run --config f --iggy-connectors f",
            "run --config f --accept-risk numeric_name",
            "run --accept-risk numeric_name",
            "run --iggy-connectors f --accept-risk numeric",
            "status --admin h:1 --iggy-connectors f",
            "run --config f --log-level inof",
            "route explain --config f --source s --table t",
            "dead-letters replay --reason denylst",
            "reroute --source s",
            "reroute --source s --from topic",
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
