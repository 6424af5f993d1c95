//! Arranges `--help` for someone who does not know the commands yet: it groups them by task, adds
//! examples, and answers the name that another tool has for a command.

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use textwrap::{Options, WordSplitter};

/// The width to which the list of commands is wrapped.
const WIDTH: usize = 80;
const NAME_WIDTH: usize = 16;

/// An entry stands for a command with all its subcommands.
const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["config init", "check", "run", "status"]),
    ("Upgrade Iggy", &["migrate"]),
    ("Look at messages", &["tail", "topics", "dead-letters", "route explain"]),
    ("Operate a running daemon", &["top", "pause", "resume", "restart", "reload", "snapshot"]),
    ("Compare clusters and fail over", &["plan", "verify", "cutover", "failback", "prune"]),
    ("Recover", &["reroute", "state", "abandon-batch", "acknowledge"]),
    (
        "Set up",
        &["config show", "config schema", "config convert", "gateway", "completions", "man"],
    ),
    ("Try it out", &["demo", "loopback", "bench"]),
];

/// The examples of each command, as a purpose and the arguments. The first entry is the program's.
const EXAMPLES: &[(&str, &[(&str, &str)])] = &[
    (
        "",
        &[
            ("Write tidegate.toml for a mirror, and then edit it", "config init --kind mirror"),
            ("Test the file and the servers that it names", "check"),
            ("Start the daemon", "run"),
            ("In another terminal, see what the daemon does", "status"),
        ],
    ),
    (
        "config init",
        &[
            ("Mirror topics from one Iggy cluster to another", "config init --kind mirror"),
            ("Capture the changes of Postgres tables", "config init --kind postgres_cdc"),
            ("Publish the events of an outbox table", "config init --kind outbox"),
        ],
    ),
    (
        "check",
        &[
            ("Test ./tidegate.toml and the servers that it names", "check"),
            ("Test another file without connecting", "check --config new.toml --offline"),
        ],
    ),
    (
        "run",
        &[
            ("Run the sources of ./tidegate.toml until Ctrl-C", "run"),
            ("Run another file, and log more", "run --config dr.toml --log-level debug"),
        ],
    ),
    (
        "status",
        &[
            ("Show all sources", "status"),
            ("Show the partitions of the source dr", "status dr"),
            ("Wait until it has caught up", "status dr --wait-caught-up --timeout 10m"),
        ],
    ),
    (
        "dead-letters replay",
        &[
            ("Send the letters that the configuration now admits", "dead-letters replay"),
            (
                "Send the letters with an invalid topic name to shop/orders",
                "dead-letters replay --reason invalid_name --to shop/orders",
            ),
        ],
    ),
    (
        "dead-letters discard",
        &[("Give up the letters at the offsets 7 to 12", "dead-letters discard --offset 7-12")],
    ),
    (
        "reroute",
        &[
            (
                "See where the rules of the file would send the last hour of shop/other",
                "reroute shop --from shop/other --since 1h --dry-run",
            ),
            ("Send those messages there", "reroute shop --from shop/other --since 1h"),
        ],
    ),
    (
        "route explain",
        &[
            ("Route a row", r#"route explain shop --table public.events --row '{"id":1}'"#),
            ("Route a webhook", r#"route explain hooks --payload '{"type":"signup"}'"#),
        ],
    ),
    (
        "migrate",
        &[
            (
                "Copy a cluster while its clients keep running; repeat at will",
                "migrate --from iggy://user:password@old:8090 --to iggy://user:password@new:8090",
            ),
            ("After the clients have stopped, copy the rest and cut over", "migrate --finish"),
        ],
    ),
    ("plan", &[("See what the mirror dr would create and copy", "plan dr")]),
    (
        "verify",
        &[
            ("Compare every message of the mirror dr with its copy", "verify dr"),
            ("Compare a sample of the last two hours", "verify dr --since 2h --sample 1%"),
        ],
    ),
    (
        "cutover",
        &[
            ("See whether the standby could take over; change nothing", "cutover dr --dry-run"),
            ("Switch to the standby after the producers have stopped", "cutover dr"),
        ],
    ),
    (
        "failback",
        &[
            ("Compare both clusters after a cutover; change nothing", "failback dr --dry-run"),
            ("Make the old primary follow the new one", "failback dr"),
        ],
    ),
    (
        "prune",
        &[
            ("List the copies of deleted topics; change nothing", "prune dr --dry-run"),
            ("Remove one of them", "prune dr --topic shop/export"),
        ],
    ),
    ("snapshot", &[("Send the rows of a table again", "snapshot shop --table public.orders")]),
];

/// Words that other tools use, and what to run instead.
const SYNONYMS: &[(&[&str], &str)] = &[
    (
        &["failover", "fail-over", "switchover", "promote"],
        "`tidegate cutover SOURCE` fails over to a mirror's destination; try --dry-run first",
    ),
    (&["init"], "`tidegate config init --kind KIND` writes a configuration"),
    (&["upgrade"], "`tidegate migrate` moves a cluster to a new one"),
    (&["validate"], "`tidegate check` tests the configuration"),
    (&["start", "serve"], "`tidegate run` starts the daemon"),
];

/// Replaces the program's list of commands by the groups, and adds the examples.
pub(super) fn arrange(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{header}Options:{header:#}\n\
         {{options}}{{after-help}}",
        grouped_commands(&program)
    );
    with_examples(program, "").help_template(template)
}

fn grouped_commands(program: &Command) -> String {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut text = String::new();
    for (title, names) in GROUPS {
        text += &format!("{header}{title}:{header:#}\n");
        for name in *names {
            let Some(about) = find(program, name).and_then(Command::get_about) else { continue };
            let about = wrapped(&about.to_string());
            let padding = " ".repeat(NAME_WIDTH.saturating_sub(name.len()));
            text += &format!("  {literal}{name}{literal:#}{padding}{about}\n");
        }
        text.push('\n');
    }
    text
}

fn find<'c>(program: &'c Command, words: &str) -> Option<&'c Command> {
    words.split(' ').try_fold(program, |command, word| command.find_subcommand(word))
}

/// Wraps a description into the column beside the names.
fn wrapped(about: &str) -> String {
    let indent = 2 + NAME_WIDTH;
    let options = Options::new(WIDTH - indent).word_splitter(WordSplitter::NoHyphenation);
    textwrap::wrap(about, options).join(&format!("\n{}", " ".repeat(indent)))
}

/// `words` is the name of the command after `tidegate`.
fn with_examples(command: Command, words: &str) -> Command {
    let command = command.mut_subcommands(|inner| {
        let words = format!("{words} {}", inner.get_name());
        with_examples(inner, words.trim_start())
    });
    let Some((_, examples)) = EXAMPLES.iter().find(|(name, _)| *name == words) else {
        return command;
    };
    let mut text = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    text += "Examples:";
    for (purpose, arguments) in *examples {
        text += &format!("\n  # {purpose}\n  tidegate {arguments}");
    }
    if words.is_empty() {
        text += "\n\n`tidegate COMMAND --help` describes a command and its options.";
    }
    command.after_help(text)
}

/// Answers a known synonym with our command. Left alone, clap would suggest the nearest spelling,
/// which for `failover` is `failback`, the opposite.
pub(super) fn explain_synonym(error: clap::Error) -> clap::Error {
    let word = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(word)) if error.kind() == ErrorKind::InvalidSubcommand => word,
        _ => return error,
    };
    match SYNONYMS.iter().find(|(words, _)| words.contains(&word.as_str())) {
        Some((_, advice)) => {
            let message = format!("there is no command '{word}'; {advice}\n");
            clap::Error::raw(ErrorKind::InvalidSubcommand, message)
        }
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command::command_line;

    /// The commands below `parent` that no group lists.
    fn ungrouped(parent: &Command, words: &str) -> Vec<String> {
        let mut missing = Vec::new();
        for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = format!("{words}{}", command.get_name());
            if GROUPS.iter().any(|(_, names)| names.contains(&name.as_str())) {
                continue;
            }
            match command.is_subcommand_required_set() {
                true => missing.extend(ungrouped(command, &format!("{name} "))),
                false => missing.push(name),
            }
        }
        missing
    }

    #[test]
    fn every_command_is_in_a_group() {
        let missing = ungrouped(&command_line(), "");
        assert!(missing.is_empty(), "add {missing:?} to GROUPS, or --help does not show them");
    }

    #[test]
    fn the_help_starts_with_the_first_steps() {
        let help = command_line().render_help().to_string();
        let names = help.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
        let names = Vec::from_iter(names.filter(|name| !name.is_empty()).take(4));
        assert_eq!(names, ["config init", "check", "run", "status"], "{help}");
        assert!(help.contains("--log-level") && help.contains("Examples:"), "{help}");
    }

    #[test]
    fn every_example_is_understood_and_shown_by_its_command() {
        let mut program = command_line();
        for (name, examples) in EXAMPLES {
            for (_, arguments) in *examples {
                let words = arguments.split(' ').map(|word| word.trim_matches('\''));
                let parsed =
                    program.try_get_matches_from_mut(["tidegate"].into_iter().chain(words));
                parsed.unwrap_or_else(|error| panic!("{arguments}: {error}"));
                let command = if name.is_empty() { Some(&program) } else { find(&program, name) };
                let shown = command.and_then(Command::get_after_help).expect(name).to_string();
                assert!(arguments.starts_with(name) && shown.contains(arguments), "{shown}");
            }
        }
    }

    #[test]
    fn the_benchmarks_with_many_flags_have_a_short_help() {
        for (name, most_lines) in [("relay", 90), ("live", 70), ("restart", 60)] {
            let program = command_line().term_width(100);
            let shown = program.try_get_matches_from(["tidegate", "bench", name, "--help"]);
            let help = shown.unwrap_err().to_string();
            assert!(help.lines().count() <= most_lines, "{help}");
            assert!(help.contains("\nEmulated link:\n"), "{help}");
        }
    }

    #[test]
    fn failover_points_to_cutover_and_not_to_failback() {
        let error =
            command_line().try_get_matches_from(["tidegate", "failover", "dr"]).unwrap_err();
        let text = explain_synonym(error).to_string();
        assert!(text.contains("`tidegate cutover SOURCE`") && !text.contains("failback"), "{text}");
    }
}
