//! Checks that the manual names every command, and that `--help` describes every option.

use clap::Command;

use super::command::command_line;
use crate::manual;

/// The commands below `parent` that can be run, each with its words.
fn commands<'c>(parent: &'c Command, words: &str) -> Vec<(String, &'c Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands() {
        if !command.is_hide_set() && command.get_name() != "help" {
            let name = format!("{words}{}", command.get_name());
            all.extend(commands(command, &format!("{name} ")));
            all.extend((!command.is_subcommand_required_set()).then_some((name, command)));
        }
    }
    all
}

#[test]
fn the_manual_has_every_command_and_the_help_every_option() {
    let mut program = command_line();
    program.build();
    let page = manual::read("cli.md");
    for (name, command) in commands(&program, "") {
        let is_named = name.starts_with("bench ") || page.contains(&format!("`{name}`"));
        assert!(is_named, "add `{name}` to docs/reference/cli.md");
        assert!(command.get_about().is_some(), "{name} has no help");
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            assert!(arg.get_help().is_some(), "{arg} of {name} has no help");
        }
    }
}
