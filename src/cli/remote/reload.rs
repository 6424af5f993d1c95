//! `tidegate reload`: asks a running daemon to apply its changed configuration file, and prints
//! what the daemon has changed or why it has refused.

use clap::Args;

use super::Error;
use super::client::DaemonClient;
use super::model::{Source, Text};
use super::target::TargetArgs;
use crate::cli::{Exit, report};
use crate::status::reload::{RESTART_REPEATS, ReloadReport};

/// The arguments of `reload`.
#[derive(Debug, Args)]
pub(in crate::cli) struct ReloadArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) fn run(args: &ReloadArgs) -> Result<Exit, Error> {
    let (outcome, body) = request(&args.target).map_err(|error| match error {
        // The daemon has no admin interface or no token, or this command lacks the token.
        Error::Other(Exit::Usage, why) => Error::usage(format!(
            "{why}\nSIGHUP reloads without the admin interface and its token: run `systemctl \
             reload tidegate` or `kill -HUP PID`, and read the result in the daemon's log"
        )),
        error => error,
    })?;
    match &outcome.error {
        _ if args.json => report::out(String::from_utf8_lossy(&body).trim_end()),
        Some(error) => report::complain(&format!("{}\nnothing was changed", lines(error))),
        None => report::out(&lines(&text(&outcome))),
    }
    Ok(exit(&outcome))
}

fn request(target: &TargetArgs) -> Result<(ReloadReport, Vec<u8>), Error> {
    let client = DaemonClient::new(target)?;
    // A mistaken address gets neither the command nor the token.
    let (status, _) = client.status(None)?;
    status.sources.iter().for_each(warn_of_repeats);
    client.reload()
}

/// Warns, before a command is sent, if a restart of this source may repeat messages.
pub(super) fn warn_of_repeats(source: &Source) {
    if source.routed().is_some_and(|routed| routed.pending.restart_may_repeat) {
        report::complain(&format!("warning: {} holds messages; {RESTART_REPEATS}", source.key));
    }
}

/// What `tidegate status` says if the last reload was refused.
pub(super) fn refusal(last: Option<&ReloadReport>) -> Option<String> {
    let at = &last?.finished_at;
    let error = last?.error.as_ref()?;
    Some(lines(&format!(
        "The reload at {at} was refused, and the daemon runs its earlier configuration:\n{error}"
    )))
}

fn exit(outcome: &ReloadReport) -> Exit {
    match outcome.error {
        Some(_) => Exit::Usage,
        None if outcome.failed.is_empty() && outcome.timed_out.is_empty() => Exit::Ok,
        None => Exit::Findings,
    }
}

fn text(outcome: &ReloadReport) -> String {
    let restarted = outcome.restarted.iter().map(|(source, keys)| match keys.is_empty() {
        true => format!("{source} (had not started)"),
        false => format!("{source} ({})", keys.join(", ")),
    });
    let restarted: Vec<String> = restarted.collect();
    let lists = [
        ("added:    ", &outcome.added),
        ("removed:  ", &outcome.removed),
        ("restarted:", &restarted),
        ("unchanged:", &outcome.unchanged),
    ];
    let lists = lists.into_iter().map(|(label, sources)| match sources.is_empty() {
        true => format!("{label} -"),
        false => format!("{label} {}", sources.join(", ")),
    });
    let failed =
        outcome.failed.iter().map(|(source, why)| match outcome.unchanged.contains(source) {
            true => format!("{source} keeps running as before: {why}"),
            false => format!("{source} cannot start: {why}"),
        });
    let timed_out = outcome.timed_out.iter().map(|source| {
        format!("{source} was stopped at drain_timeout; it starts again as it does after a kill")
    });
    let notes = outcome.notes.iter().map(|note| format!("note: {note}"));
    lists.chain(failed).chain(timed_out).chain(notes).collect::<Vec<_>>().join("\n")
}

/// The text with every line made safe for a terminal.
fn lines(text: &str) -> String {
    let lines = text.lines().map(|line| Text::from(line.to_owned()).to_string());
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_source_is_named_and_a_failure_decides_the_exit_code() {
        let mut outcome = ReloadReport {
            added: vec!["a".into(), "b".into()],
            restarted: [("c".into(), vec!["sources.c.to".into()])].into(),
            unchanged: vec!["d".into()],
            ..ReloadReport::default()
        };
        assert_eq!(exit(&outcome), Exit::Ok);
        outcome.failed.insert("b".into(), "taken\u{1b}[2J".into());
        let expected = "added:     a, b\nremoved:   -\nrestarted: c (sources.c.to)\nunchanged: d\n\
                        b cannot start: taken\\u{1b}[2J";
        assert_eq!((lines(&text(&outcome)).as_str(), exit(&outcome)), (expected, Exit::Findings));
        assert_eq!(refusal(Some(&outcome)), None);
        assert_eq!(exit(&ReloadReport::refused("bad".into())), Exit::Usage);
    }
}
