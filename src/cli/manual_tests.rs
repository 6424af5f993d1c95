//! Generates the manual's tables of commands and options from their help.

use std::collections::BTreeMap;

use clap::{Arg, Command};

use super::command::command_line;
use crate::manual::{check, row};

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
    all.sort_by(|one, other| one.0.cmp(&other.0));
    all
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let shown = command.get_arguments().filter(|it| !it.is_hide_set() && it.get_id() != "help");
    let mut shown = Vec::from_iter(shown);
    shown.sort_by_key(|arg| arg.get_index().unwrap_or(usize::MAX));
    shown.into_iter()
}

/// clap shows an argument as optional even if either it or its flag is required.
fn synopsis(command: &Command, arg: &Arg) -> String {
    let mut required = command.get_groups().filter(|group| group.is_required_set());
    if arg.is_positional() && required.any(|group| group.get_args().any(|id| id == arg.get_id())) {
        return arg.to_string().replace('[', "<").replace(']', ">");
    }
    arg.to_string()
}

fn purpose(command: &Command) -> String {
    let about = command.get_about().unwrap_or_else(|| panic!("{command} has no help"));
    let more = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let exit = more.find("Exit code").map_or("", |at| &more[at..]);
    format!("{about}. {}", exit.replace('\n', " ")).trim_end().to_owned()
}

fn meaning(arg: &Arg) -> String {
    let mut text = format!("{}.", arg.get_help().unwrap_or_else(|| panic!("{arg} has no help")));
    let values = arg.get_possible_values();
    if !values.is_empty() {
        let values = Vec::from_iter(values.iter().map(|it| it.get_name()));
        text += &format!(" One of `{}`.", values.join("`, `"));
    }
    if let [default] = arg.get_default_values()
        && arg.get_action().takes_values()
        && !arg.is_hide_default_value_set()
    {
        text += &format!(" Default: `{}`.", default.display());
    }
    text
}

#[test]
fn the_manual_has_every_command_and_option() {
    let mut program = command_line();
    program.build();
    let mut rows = Vec::new();
    let mut options = BTreeMap::<_, Vec<_>>::new();
    for (name, command) in commands(&program, "") {
        let cell = format!("`{name}`");
        let mut needed = Vec::new();
        for arg in arguments(command) {
            let option = (format!("`{}`", synopsis(command, arg)), meaning(arg));
            needed.extend((arg.is_required_set() || arg.is_positional()).then(|| option.0.clone()));
            if arg.is_global_set() {
                options.insert(option, vec!["all".to_owned()]);
            } else if !name.starts_with("bench ") {
                options.entry(option).or_default().push(cell.clone());
            }
        }
        rows.push(row(&[&cell, &needed.join(" "), &purpose(command)]));
    }
    check("cli.md", "commands", &["command", "arguments", "purpose"], |_| rows.clone());
    check("cli.md", "options", &["option", "commands", "meaning"], |_| {
        options.iter().map(|((name, text), of)| row(&[name, &of.join(", "), text])).collect()
    });
}
