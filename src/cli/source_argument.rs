//! Lets every command take its source both as an argument and as `--source`, so that
//! `tidegate cutover dr` and `tidegate pause --source dr` both work.
//!
//! A command declares one argument with the id `source`, in either form. This file turns it into
//! the flag, and adds the positional form beside it.

use std::ffi::OsString;

use clap::{Arg, ArgGroup, Command};

use super::command::innermost;

const FLAG: &str = "source";
const POSITIONAL: &str = "source-argument";

/// Gives both forms to every command that has a source.
pub(super) fn add_both_forms(program: Command) -> Command {
    change_commands(program, &|command, declared| {
        let help = declared.get_help().cloned().unwrap_or_default();
        let positional = Arg::new(POSITIONAL).value_name("SOURCE").index(1).help(help);
        let either = ArgGroup::new("source-forms").args([POSITIONAL, FLAG]);
        let mut command = command.mut_arg(FLAG, |flag| {
            let flag = flag.long(FLAG).value_name("SOURCE").required(false);
            flag.help("The same as the argument SOURCE")
        });
        // The source comes first, as in `dead-letters show [SOURCE] OFFSET`.
        let others = Vec::from_iter(command.get_positionals().map(|arg| arg.get_id().clone()));
        for (index, id) in (2..).zip(&others) {
            command = command.mut_arg(id, |arg| arg.index(index));
        }
        command
            .allow_missing_positional(!others.is_empty())
            .arg(positional)
            .group(either.required(declared.is_required_set()))
    })
}

/// Makes the positional source of this command line the default of `--source`, which is the only
/// form that the commands read.
pub(super) fn resolve(program: Command, arguments: &[OsString]) -> Result<Command, clap::Error> {
    let matches = program.clone().try_get_matches_from(arguments)?;
    let Ok(Some(source)) = innermost(&matches).try_get_one::<String>(POSITIONAL) else {
        return Ok(program);
    };
    // clap takes only a static default.
    let source: &'static str = source.clone().leak();
    Ok(change_commands(program, &|command, _| {
        command.mut_arg(FLAG, |flag| flag.default_value(source))
    }))
}

/// Applies `change` to each command that has a source, which it gets as its second argument.
fn change_commands(command: Command, change: &dyn Fn(Command, Arg) -> Command) -> Command {
    let command = command.mut_subcommands(|inner| change_commands(inner, change));
    let source = command.get_arguments().find(|arg| arg.get_id() == FLAG).cloned();
    match source {
        Some(source) => change(command, source),
        None => command,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source_of(line: &str) -> Result<Option<String>, clap::Error> {
        let words = ["tidegate"].into_iter().chain(line.split_whitespace());
        let words = Vec::from_iter(words.chain(["--config", "f"]).map(OsString::from));
        Ok(innermost(&crate::cli::parse(&words)?).get_one::<String>(FLAG).cloned())
    }

    #[test]
    fn every_command_takes_its_source_in_either_form_but_not_in_both() {
        let required = [
            ("abandon-batch", ""),
            ("acknowledge", ""),
            ("cutover", ""),
            ("failback", ""),
            ("prune", ""),
            ("pause", ""),
            ("reroute", "--from s/t"),
            ("restart", ""),
            ("resume", ""),
            ("route explain", "--row {}"),
            ("snapshot", "--table a.b"),
            ("state rebuild", ""),
            ("state reset", ""),
        ];
        let optional = [
            ("dead-letters discard", ""),
            ("dead-letters list", ""),
            ("dead-letters replay", ""),
            ("dead-letters show", "7"),
            ("plan", ""),
            ("state export", ""),
            ("state show", ""),
            ("status", ""),
            ("verify", ""),
        ];
        for (command, rest) in required.into_iter().chain(optional) {
            for form in ["dr", "--source dr", "--source=dr"] {
                let line = format!("{command} {form} {rest}");
                assert_eq!(source_of(&line).expect(&line).as_deref(), Some("dr"), "{line}");
            }
            assert!(source_of(&format!("{command} dr {rest} --source dr")).is_err(), "{command}");
            let expected = optional.contains(&(command, rest)).then_some(None);
            assert_eq!(source_of(&format!("{command} {rest}")).ok(), expected, "{command}");
        }
    }
}
